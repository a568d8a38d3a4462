//! Observability: logging, metrics, trace spans and link status.

pub mod logs;
pub mod metrics;
pub mod news;
pub mod process;
pub mod spans;
mod renamed;
pub mod status;
