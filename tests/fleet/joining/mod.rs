//! Gateways that join with a token: set-up, renewal, revocation, clones and forged events.

mod addresses;
mod boards;
mod company_pulsar;
mod forged;
mod gateway;
mod gateways;
mod kill_nine;
mod pulsar;
mod recovery;
mod restores;
mod server;
mod theft;

use crate::support::gateway::Gateway;
use crate::support::web;

/// Posts `count` events, each of which the gateway must accept.
fn post(gateway: &Gateway, count: u64) {
    for n in 0..count {
        let request = web::post(format!("{}/v1/devices/sensor-1/events", gateway.url()));
        request.header("content-type", "application/json").send(format!("{{\"n\":{n}}}")).unwrap();
    }
}
