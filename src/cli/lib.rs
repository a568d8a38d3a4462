//! The `tidegate` command line.
//!
//! Each module uses only those before it in this order: `terminal`, `installation`, `credentials`, `client`, `server`,
//! `commands`. Without the feature `cloud`, the program has only the commands that are of use on a gateway.

// The linker leaves out what only the other commands use.
#![cfg_attr(not(feature = "cloud"), allow(dead_code))]

/// Shadows the standard macro in this crate and escapes control characters in every message.
macro_rules! eprintln {
    ($($argument:tt)+) => { $crate::terminal::output::print_error(&(format!($($argument)+) + "\n")) };
}

mod client;
pub mod commands;
mod credentials;
mod installation;
#[cfg(feature = "cloud")]
mod server;
mod terminal;

pub use commands::main;
