//! Operating system utilities: clock, randomness, files, tasks and shutdown. This module depends on no other Tidegate
//! code.

pub mod backoff;
pub mod blocking;
pub mod clock;
pub mod clock_steps;
pub mod command;
pub mod crc32c;
pub mod digest;
pub mod duration;
pub mod event_ids;
pub mod fair_share;
pub mod fields;
pub mod file_watch;
pub mod files;
pub mod hex;
mod kernel_clock;
pub mod limits;
pub mod machine;
pub mod per_sender;
pub mod polls;
pub mod quarantine;
pub mod random;
pub mod retention_clock;
mod retry;
pub mod run;
pub mod sd_notify;
pub mod service;
pub mod state_file;
pub mod tasks;
pub mod text;
pub mod token_bucket;
pub mod watchdog;

/// An error of any type, for a trait whose implementations live in other crates and whose caller only shows it.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
