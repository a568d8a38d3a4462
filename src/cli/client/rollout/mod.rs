//! Starts, describes and follows rollouts, for `tidegate config`, `model` and `rollout`.

pub mod request;
pub mod status;
pub mod wait;
