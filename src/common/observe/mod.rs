//! Observability: logging, metrics and link status.

pub mod diagnosis;
pub mod limit;
pub mod log_throttle;
pub mod logs;
pub mod metrics;
pub mod process;
pub mod refusals;
pub mod status;
