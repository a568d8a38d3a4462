//! TLS setup for clients and servers, certificate expiry, the local token, login throttling and connection limits.

pub mod certificates;
pub mod local_token;
mod patient;
pub mod places;
pub mod server;
pub mod throttle;
pub mod tls;
