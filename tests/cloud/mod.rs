//! Tests the cloud process: sinks, audit, live stream, console, and restores from backups.

mod api;
mod backups;
mod bucket;
mod clickhouse;
mod console;
mod contiguity;
mod crashes;
mod erasure;
mod failover;
mod files;
pub mod history;
mod live_stream;
mod mqtt_sink;
mod partitioned_tables;
mod pooler;
mod postgres_setup;
mod readings_view;
mod restore;
mod roles;
mod single_faults;
mod traces;
mod workers;
