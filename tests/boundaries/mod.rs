//! Tests who can reach what: the boundaries that `docs/security.md` describes.

mod browsers;
mod documents;
mod limits;
mod lockout;
mod logs;
mod root;
mod strangers;
mod subjects;
pub mod table;
mod upgrade;

/// Returns the address at which a test plays another machine.
fn network() -> std::net::IpAddr {
    crate::support::ports::address_in_network().expect("a network interface with a default route")
}
