//! Converts Dapr publish and state calls into events and state writes, for apps written against a Dapr sidecar.
//!
//! The behavior follows Dapr's HTTP reference and its runtime (1.16). docs/reference/dapr.md lists the differences.

pub mod envelope;
pub mod metadata;
pub mod requests;
