//! Accepts documents and rollouts from operators, and runs the rollouts in the leader.

pub(super) mod controller;
pub(super) mod document_checks;
pub(super) mod gate_monitor;
mod inbox_retries;
pub(crate) mod operator_requests;
pub mod policy;
pub(super) mod sender;
