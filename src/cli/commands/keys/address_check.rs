//! Tries the addresses that a trust bundle adds, before it is signed.
//!
//! A failure only warns. The server may be stopped, or unable to reach its own public address.

use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use crate::client::http_agent;
use tidegate_fleet::artifact::TrustBundle;
use tidegate_fleet::artifact::bundle::{is_loopback, split_address};
use tidegate_fleet::join::{Greeting, PATH};
use tidegate_pulsar::wire::Address;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("this machine cannot resolve the name; check its spelling")]
    UnknownHost,
    #[error("this machine cannot connect to it; check the host and the port")]
    Unreachable,
    #[error("no server with this fleet's trust bundle answers there")]
    OtherServer,
    #[error("gateways on other machines cannot reach a loopback address")]
    Loopback,
}

/// Returns a line for each address that `new` adds or drops. The text is empty if there is none.
pub fn describe_changes(previous: &TrustBundle, new: &TrustBundle) -> String {
    let before = addresses_and_urls(previous);
    let after = addresses_and_urls(new);
    let mut text = String::new();
    for address in before.iter().filter(|address| !after.contains(address)) {
        text += &format!("  - {address}\n");
    }
    for address in after.iter().filter(|address| !before.contains(address)) {
        match check(address, previous) {
            Ok(()) if Address::parse(address).is_ok() => text += &format!("  + {address} has an open port\n"),
            Ok(()) => text += &format!("  + {address} answers\n"),
            Err(error) => text += &format!("  + {address} MAY BE WRONG: {error}\n"),
        }
    }
    text
}

fn addresses_and_urls(bundle: &TrustBundle) -> Vec<&str> {
    let standby = bundle.broker.standby.iter().filter_map(|named| named.split(' ').next_back());
    bundle.addresses.iter().chain(&bundle.broker.pulsar).map(String::as_str).chain(standby).collect()
}

/// `address` is a broker's service URL, or the server's `host:port`.
fn check(address: &str, previous: &TrustBundle) -> Result<(), AddressError> {
    let host_and_port = address.split_once("://").map_or(address, |(_, rest)| rest);
    if is_local(host_and_port) && !previous.addresses.iter().all(|known| is_local(known)) {
        return Err(AddressError::Loopback);
    }
    if let Ok(broker) = Address::parse(address) {
        return connect(&broker.host, broker.port);
    }
    let (host, port) = split_address(address).ok_or(AddressError::UnknownHost)?;
    connect(host, port)?;
    // A server leaves the bundle out if it has the version that the client names.
    match greet(address, previous) {
        Some(Greeting { bundle: None, .. }) => Ok(()),
        _ => Err(AddressError::OtherServer),
    }
}

fn is_local(address: &str) -> bool {
    is_loopback(address) || address.starts_with("localhost:")
}

fn connect(host: &str, port: u16) -> Result<(), AddressError> {
    let mut sockets = (host, port).to_socket_addrs().map_err(|_| AddressError::UnknownHost)?;
    let is_reached = sockets.any(|socket| TcpStream::connect_timeout(&socket, ANSWER_TIMEOUT).is_ok());
    if is_reached { Ok(()) } else { Err(AddressError::Unreachable) }
}

/// Checks no certificate, because that gets a new host only when the bundle is saved.
fn greet(address: &str, known: &TrustBundle) -> Option<Greeting> {
    let scheme = if known.cas.is_empty() { "http" } else { "https" };
    let url = format!("{scheme}://{address}{PATH}?bundle={}", known.full_version());
    let mut response = http_agent::unverified(ANSWER_TIMEOUT).build().new_agent().get(url).call().ok()?;
    serde_json::from_str(&response.body_mut().read_to_string().ok()?).ok()
}
