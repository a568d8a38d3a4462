//! Tells links when it is worth trying again early: the machine has a new address or route, or the configuration was
//! reloaded. Like the network itself, this state exists once per process.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep_until;

use super::outage::{Failure, Outage, RetrySchedule};
use crate::sys::random;

static CHANGES: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Notifies every [`Changes`].
pub fn announce_change() {
    CHANGES.send_replace(());
}

/// Receives the changes that happen after it was created.
#[derive(Debug)]
pub struct Changes(watch::Receiver<()>);

impl Default for Changes {
    fn default() -> Self {
        Self(CHANGES.subscribe())
    }
}

impl Changes {
    /// Waits for the next change, or returns at once if one was missed. Cancel-safe.
    pub async fn next(&mut self) {
        // The sender is never dropped.
        let _ = self.0.changed().await;
    }
}

impl RetrySchedule {
    /// Returns the schedule that all links of this process have in common, with waits from `min` to `max`.
    pub fn between(min: Duration, max: Duration) -> Self {
        static START: LazyLock<(Instant, Duration)> =
            LazyLock::new(|| (Instant::now(), Duration::from_millis(random::bits() >> 32)));
        Self { min, max, origin: START.0, phase: START.1 }
    }
}

/// Waits between the attempts of one link.
#[derive(Debug)]
pub struct Retry {
    pub outage: Outage,
    changes: Changes,
}

impl Retry {
    pub fn new(schedule: RetrySchedule) -> Self {
        Self { outage: Outage::new(schedule), changes: Changes::default() }
    }

    /// Records a failed attempt, and sleeps until the next one is due.
    pub async fn wait(&mut self, failure: Failure) {
        let due = self.outage.failed(failure, Instant::now());
        loop {
            tokio::select! {
                () = sleep_until(due.into()) => return,
                () = self.changes.next() => if self.outage.hurry(Instant::now()) { return },
            }
        }
    }
}

/// The two ends of a TCP connection.
#[derive(Clone, Copy, Debug)]
pub struct Path {
    local: SocketAddr,
    peer: SocketAddr,
}

impl Path {
    pub(super) fn of(stream: &TcpStream) -> Option<Self> {
        Some(Self { local: stream.local_addr().ok()?, peer: stream.peer_addr().ok()? })
    }

    /// Returns whether the system now reaches the peer from another address, as after a modem has reconnected. The
    /// connection is then dead, although nothing reports that.
    pub fn is_obsolete(&self) -> bool {
        let any: SocketAddr =
            if self.peer.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
        // Connecting a UDP socket selects the source address, and sends nothing.
        let source = UdpSocket::bind(any).and_then(|socket| socket.connect(self.peer).and(socket.local_addr()));
        source.is_ok_and(|source| source.ip() != self.local.ip())
    }
}

/// Announces a change whenever the kernel's routing tables change. Returns only if they cannot be watched.
///
/// A new address always brings a route. Address notifications are not used, because IPv6 routers refresh addresses
/// every few seconds (rtnetlink(7)).
#[cfg(target_os = "linux")]
pub async fn watch_routes() -> io::Result<std::convert::Infallible> {
    use rustix::net::netlink::SocketAddrNetlink;
    use rustix::net::{AddressFamily, SocketFlags, SocketType};

    const RTMGRP_IPV4_ROUTE: u32 = 0x40;
    const RTMGRP_IPV6_ROUTE: u32 = 0x400;
    /// One change of the network causes several notifications within this time.
    const SETTLE: Duration = Duration::from_millis(100);

    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, RTMGRP_IPV4_ROUTE | RTMGRP_IPV6_ROUTE))?;
    // tokio has no type for netlink, but any datagram socket is read in the same way.
    let socket = tokio::net::UdpSocket::from_std(socket.into())?;
    // The content does not matter, and neither does an overflow of the socket's buffer.
    let ignore_overflow = |read: io::Result<usize>| match read {
        Err(e) if e.raw_os_error() == Some(rustix::io::Errno::NOBUFS.raw_os_error()) => Ok(0),
        other => other,
    };
    loop {
        ignore_overflow(socket.recv(&mut [0]).await)?;
        tokio::time::sleep(SETTLE).await;
        while ignore_overflow(socket.try_recv(&mut [0])).is_ok() {}
        announce_change();
    }
}

#[cfg(not(target_os = "linux"))]
pub async fn watch_routes() -> io::Result<std::convert::Infallible> {
    Err(io::ErrorKind::Unsupported.into())
}
