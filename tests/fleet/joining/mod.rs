//! Gateways that join with a token: set-up, renewal, revocation, clones and forged events.

mod gateway;
mod nodes;
mod server;
