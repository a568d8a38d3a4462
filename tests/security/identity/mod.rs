//! Tests authentication and authorization over HTTP, MQTT and TLS with the real binary, including file reloads.

mod first_setup;
pub mod harness;
pub mod http;
mod mqtt;
mod quotas;
mod reload;
mod revocation;
mod tls;
