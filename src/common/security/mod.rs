//! TLS setup for clients and servers, certificate expiry, the local token, login throttling and connection limits.

pub mod certificates;
mod clock_skew;
pub mod connection_limit;
pub mod local_token;
pub mod login_throttle;
pub mod server;
pub mod tls;
