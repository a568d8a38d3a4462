//! Starts the server's process, and prepares the brokers that it uses.

pub mod clusters;
pub mod original_server;
pub mod process;
pub mod pulsar_args;
