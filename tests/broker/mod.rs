//! Tests the embedded broker, standalone mode, and the provisioning and migration of Pulsar clusters.

mod embedded;
mod geo_replication;
mod migration;
mod operations;
mod provisioning;
mod standalone;
