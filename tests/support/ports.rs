//! Allocates free ports for test servers, each once per process.
//!
//! The ports lie outside Linux's ephemeral range (32768 to 60999 by default), so no outgoing connection takes one
//! before its server binds.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST: u16 = 10_000;
const COUNT: u16 = 22_000;

/// Next port offset. Starts at random, so that concurrent test processes rarely collide. deploy/tests.py keeps its
/// processes apart with `TIDEGATE_TEST_PORT_OFFSET`.
static NEXT: LazyLock<AtomicU32> = LazyLock::new(|| {
    let given = std::env::var("TIDEGATE_TEST_PORT_OFFSET").ok().map(|offset| offset.parse().unwrap());
    let begin = given.unwrap_or_else(|| RandomState::new().hash_one(std::process::id())) % u64::from(COUNT);
    AtomicU32::new(u32::try_from(begin).unwrap())
});

/// Returns a port that was free a moment ago.
pub fn free_port() -> u16 {
    for _ in 0..COUNT {
        let turn = NEXT.fetch_add(1, Ordering::Relaxed) % u32::from(COUNT);
        let port = FIRST + u16::try_from(turn).unwrap();
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
    panic!("no free port from {FIRST} on")
}

pub fn free_ports<const N: usize>() -> [u16; N] {
    std::array::from_fn(|_| free_port())
}

/// Returns this machine's network address, which a server does not treat as local.
pub fn address_in_network() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    // Only looks up the route; no packet is sent.
    socket.connect("203.0.113.1:9").ok()?;
    Some(socket.local_addr().unwrap().ip())
}
