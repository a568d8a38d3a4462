//! Observability: logging, metrics, trace spans and link status.

pub mod log_throttle;
pub mod logs;
pub mod metrics;
pub mod process;
mod renamed;
pub mod spans;
pub mod status;
