//! Tests who can reach what: the boundaries that `docs/reference/security.md` describes.

pub mod access_table;
mod anonymous_clients;
mod browsers;
mod documents;
pub mod identity;
mod impersonation;
mod limits;
mod lockout;
mod logs;
mod pulsar_roles;
mod root;
mod server_keys;
mod sessions;
use crate::support::ports::address_in_network;

/// Returns the address at which a test plays another machine.
fn network() -> std::net::IpAddr {
    address_in_network().expect("this machine has no default route")
}
