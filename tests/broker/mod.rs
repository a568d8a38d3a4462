//! Tests the embedded broker, standalone mode, and the provisioning and migration of Pulsar clusters.

mod embedded;
mod geo_replication;
mod migration;
mod operations;
pub mod provision;
mod provisioning;
mod standalone;
