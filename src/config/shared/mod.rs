//! The sections and rules that `edge.toml` and `cloud.toml` have in common.

pub(crate) mod collector;
pub mod labels;
pub mod log;
pub(crate) mod rules;
pub mod series;
pub(crate) mod tls;
