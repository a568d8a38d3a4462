//! End-to-end tests of the built binary against real brokers, databases, MQTT clients and browsers.
//!
//! Each module uses free ports and its own directories, so the tests run in parallel.

#![allow(clippy::unwrap_used)] // tests fail by panicking
#![allow(clippy::disallowed_methods)] // tests have clocks, threads and tasks of their own

mod access;
mod bad_input;
mod boundaries;
mod bridge;
mod cloud_api;
mod cloud_broker;
mod cloud_bucket;
mod cloud_clickhouse;
mod cloud_joint;
mod cloud_pair;
mod cloud_restore;
mod cloud_stream;
mod cluster_lost;
mod clusters_chaos;
mod commands_http;
mod commands_mqtt;
mod config_commands;
mod console;
mod control;
mod copies;
mod copies_model;
mod dapr;
mod decoders;
mod downlink_link;
mod downlink_places;
mod downlink_trial;
mod embedded;
mod fleet;
mod geo;
mod geo_edge;
mod hostile_configs;
mod identity;
#[cfg(feature = "inference")]
mod inference;
mod ingest_http;
mod kill_nine;
mod link_chaos;
mod migrate;
mod models_cloud;
mod models_edge;
mod models_fleet;
mod mqtt_clients;
mod mqtt_hostile;
mod mqtt_kill_nine;
mod mqtt_listener;
mod mqtt_packet_fuzz;
mod payloads;
mod presets;
mod provision;
mod pulsar_operations;
mod reload;
mod service_manager;
mod standalone;
mod support;
mod tools;
mod traces;
mod uplink_clusters;
mod uplink_delivery;
mod uplink_drain;
mod uplink_faults;
mod uplink_key_shared;
mod uplink_link;
mod uplink_tls;
mod uplink_trap;
mod uplink_words;
