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
#[path = "../boundaries/upgrade/mod.rs"]
mod upgrade;

use crate::support::ports::address_in_network;

/// Returns whether a test can play another machine. That needs a network interface with a default route.
fn has_network() -> bool {
    let found = address_in_network().is_some();
    if !found {
        println!("this machine is in no network: not tried");
    }
    found
}

/// Returns the address at which a test plays another machine.
fn network() -> std::net::IpAddr {
    address_in_network().expect("the test has checked has_network")
}
