//! End-to-end tests of the built binary against real brokers, databases, MQTT clients and browsers.
//!
//! Each module below covers one area, and `support` is the harness that they share. Three folders are not modules:
//! `journeys` is a test program of its own, `data` holds input files, and `clients` holds scripts that check
//! third-party clients and are run by hand.
//!
//! Each test uses free ports and its own directories, so the tests run in parallel.

#![allow(clippy::unwrap_used)] // tests fail by panicking
#![allow(clippy::disallowed_methods)] // tests have clocks, threads and tasks of their own

mod alerts;
mod broker;
mod cli;
mod clocks;
mod cloud;
mod disks;
mod five_years;
mod fleet;
mod ingest;
mod models;
mod mqtt;
mod security;
mod summaries;
// A module here, and not the crate, because the areas add their own methods to its types.
#[allow(dead_code)] // some parts serve only the journeys and the benchmarks
mod support;
mod upgrades;
mod uplink;
