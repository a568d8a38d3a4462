//! Formats that gateways, the cloud and its operators exchange: documents, assignments, reports, models with their
//! packs, and rollout plans.

pub mod alerts;
pub mod artifact;
pub mod assignment_number;
pub mod chunks;
pub mod delta;
pub mod device_configs;
pub mod gates;
pub mod hash;
pub mod health;
pub mod index;
pub mod inputs;
pub mod join;
pub mod manifest;
pub mod model_layout;
pub mod names;
pub mod pack;
pub mod parts;
pub mod plan;
pub mod problem;
pub mod raw;
pub mod reason;
pub mod refused;
pub mod release;
pub mod report;
pub mod self_test;
pub mod syntax_error;
pub mod traffic;

#[cfg(test)]
mod format_tests;
