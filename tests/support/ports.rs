//! Allocates free ports for test servers, so that tests in different processes never get the same one.
//!
//! The ports lie outside Linux's ephemeral range (32768 to 60999 by default), so no outgoing connection takes one
//! before its server binds.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

const FIRST: u16 = 10_000;
const BLOCKS: u16 = 440;
const BLOCK_PORTS: u16 = 50;

/// The unused ports of this process's newest block.
static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);

/// Returns a port that was free a moment ago.
pub fn free_port() -> u16 {
    let mut unused = UNUSED.lock();
    loop {
        match unused.find(|port| probe(*port).is_some()) {
            Some(port) => return port,
            None => *unused = reserve_block(),
        }
    }
}

/// Binds to `port`, unless a server has it.
///
/// The socket must not listen: a child that another thread is starting has a copy of it until its `exec`, and a
/// listening copy would keep the port's real server out.
fn probe(port: u16) -> Option<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into()).ok()?;
    Some(socket)
}

/// Reserves a block of ports by listening on its first port until the process ends.
fn reserve_block() -> Range<u16> {
    let start = u16::try_from(RandomState::new().hash_one(()) % u64::from(BLOCKS)).unwrap();
    for first in (0..BLOCKS).map(|n| FIRST + (start + n) % BLOCKS * BLOCK_PORTS) {
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", first)) {
            std::mem::forget(listener);
            return first + 1..first + BLOCK_PORTS;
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

#[test]
fn probe_that_is_still_open_lets_a_server_in_and_a_server_keeps_probes_out() {
    let port = free_port();
    let _copy_in_a_child = probe(port).unwrap();
    let _server = TcpListener::bind(("127.0.0.1", port)).unwrap();
    assert!(probe(port).is_none());
}
