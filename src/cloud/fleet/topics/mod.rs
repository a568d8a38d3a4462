//! Reads the control topics into the state, and saves snapshots of it.

pub(super) mod log_snapshot;
mod readers;
pub(super) mod report_snapshot;
