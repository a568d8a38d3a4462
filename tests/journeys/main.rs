//! One short test for each promise of README.md and CHANGELOG.md.
//!
//! A journey runs real processes and the documented commands, and checks what the person finally gets. It uses the
//! default settings. Only ports, directories and waiting times differ. Edge cases belong to the other tests.
//!
//! Some promises take minutes to check, so they have no journey. `tests/fleet` has the standby cluster and the
//! renewal of certificates. `tests/cloud` has the console in a browser and the size limit of stored events.
//! `scripts/checks` has the installer and the packages.

#![allow(clippy::unwrap_used)] // tests fail by panicking
#![allow(clippy::disallowed_methods)] // tests have clocks, threads and tasks of their own

mod ages;
mod alerts;
mod changes;
mod confirmations;
mod counters;
mod coverage;
mod deaths;
mod delivery;
mod devices;
mod exports;
mod first_event;
mod fleet_state;
#[cfg(feature = "inference")]
mod foreign_models;
mod guides;
mod healing;
mod imports;
mod labels;
mod laptop;
mod late_readings;
mod links;
mod losses;
mod messages;
mod models;
mod names;
mod pages;
mod plant;
mod problems;
mod random_devices;
mod records;
mod rollouts;
mod security;
mod series;
mod server;
mod sinks;
mod sites;
#[cfg(feature = "inference")]
mod slow_devices;
mod tenants;
mod units;
mod unjudged;
