//! TCP listener for the HTTP and MQTT servers. It binds early, accepts connections up to a limit, and backs off when
//! the process runs out of file descriptors.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener as StdListener};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::net::limit_segments;
use crate::observe::limit::Limit;
use crate::observe::refusals;
use crate::security::connection_limit::{ConnectionLimit, ConnectionPermit};
use crate::security::strangers::StrangerGuard;
use crate::sys::limits;
use crate::sys::watchdog::WatchedWork;

/// Number of connections the kernel queues while the connection limit is reached. Linux caps the value at
/// `net.core.somaxconn` (4096 by default).
const BACKLOG: i32 = 4096;

/// File descriptors reserved for everything except client connections: outbox segments (about 20 per lane), the uplink,
/// logs and the runtime.
const FILES_RESERVED: u64 = 512;

/// Initial backoff after a persistent `accept` error. The delay doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Time for which all connection slots must be taken before a waiting client counts as refused.
const FULL_FOR: Duration = Duration::from_millis(10);

/// Minimum interval between two log lines about `accept` errors.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Idle time before the first TCP keepalive probe.
///
/// With these keepalive settings, a dead peer is detected after about two minutes, even if it never sends data.
/// The probes also keep a carrier's NAT from forgetting an idle gateway.
const PROBE_AFTER: Duration = Duration::from_secs(60);
const PROBE_EVERY: Duration = Duration::from_secs(15);
const PROBES: u32 = 4;

/// `TCP_USER_TIMEOUT`: the connection is closed if sent data stays unacknowledged for this long. Without it, Linux
/// retransmits for about 15 minutes.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(60);

/// Socket send buffer size, enough for 20 Mbit/s at 100 ms of round-trip time.
///
/// By default Linux buffers up to 4 MB (`tcp_wmem`) for a client that does not read. That memory is shared by all
/// connections on the machine, including those to Pulsar.
const SEND_BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
#[error("cannot listen for {protocol} on {listen}: {reason}; {remedy}")]
pub struct BindError {
    pub protocol: &'static str,
    pub listen: SocketAddr,
    pub reason: io::Error,
    pub remedy: String,
}

/// A connection with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection that one server has accepted and decrypted, and that another server in the process answers.
pub struct SharedConnection {
    pub stream: Box<dyn Io>,
    pub peer: SocketAddr,
    /// The time that the peer's link needs beyond the usual limits.
    pub slack: Duration,
    pub permit: ConnectionPermit,
    pub stranger: StrangerGuard,
}

/// A bound TCP socket. Clients can already connect, and wait in the kernel's backlog until [`Self::accept`] runs.
#[derive(Debug)]
pub struct BoundListener {
    socket: StdListener,
    local: SocketAddr,
    protocol: &'static str,
}

impl BoundListener {
    /// Binds `address`, the value of the configuration key `key`. Needs no async runtime, so a port conflict is
    /// reported before the slow parts of startup.
    pub fn bind(protocol: &'static str, key: &str, address: SocketAddr) -> Result<Self, BindError> {
        let bound = listen(address).and_then(|socket| Ok((socket.local_addr()?, socket)));
        let (local, socket) = bound.map_err(|reason| {
            let advice = remedy(&reason, key);
            BindError { protocol, listen: address, reason, remedy: advice }
        })?;
        Ok(Self { socket, local, protocol })
    }

    /// Returns the bound address, including the port that the OS chose if port 0 was configured.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Accepts connections until `stopping` is canceled. Passes each one to the `connection` callback, with a permit
    /// that counts it toward `limit`. Clients that must wait or are turned away are reported under `reported_as`.
    pub async fn accept(
        self,
        limit: Arc<ConnectionLimit>,
        reported_as: Limit,
        stopping: &CancellationToken,
        mut connection: impl FnMut(TcpStream, SocketAddr, ConnectionPermit),
    ) -> io::Result<()> {
        let socket = TcpListener::from_std(self.socket)?;
        let work = WatchedWork::new(format!("accepting {}", self.protocol));
        let mut backoff = AcceptBackoff::default();
        let next = || async {
            // Acquire the permit first, so that a connection that cannot be served stays in the kernel's backlog.
            let free = tokio::select! {
                biased;
                free = limit.acquire() => free,
                Ok(()) = client_waits(&socket) => {
                    refusals::report(reported_as, format_args!("clients that wait at {}", self.local));
                    limit.acquire().await
                }
            };
            (free, socket.accept().await)
        };
        loop {
            let next = tokio::select! {
                () = stopping.cancelled() => return Ok(()),
                next = next() => next,
            };
            match next {
                (Ok(free), Ok((stream, peer))) => {
                    let peer = canonical(peer);
                    backoff.reset();
                    let _guard = work.start();
                    match limit.assign(free, peer.ip()) {
                        Some(permit) => {
                            tune(&stream);
                            connection(stream, peer, permit);
                        }
                        None => {
                            refusals::report(reported_as, peer.ip());
                        }
                    }
                }
                // Unreachable in practice: the semaphore is never closed.
                (Err(_), _) => return Ok(()),
                (_, Err(e)) => {
                    if let Some(pause) = backoff.pause_after(&e, self.protocol) {
                        tokio::time::sleep(pause).await;
                    }
                }
            }
        }
    }
}

/// Completes when a connection is in the kernel's backlog, without accepting it.
async fn client_waits(socket: &TcpListener) -> io::Result<()> {
    tokio::time::sleep(FULL_FOR).await;
    // Tokio's listener cannot wait without accepting, so a copy of its descriptor is watched as a stream.
    TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?.readable().await
}

/// Sets the socket options of an accepted connection. Errors are ignored because the options only affect timing.
fn tune(stream: &TcpStream) {
    // Responses are small and clients wait for them, so disable Nagle's algorithm.
    let _ = stream.set_nodelay(true);
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_EVERY).with_retries(PROBES);
    let _ = socket.set_tcp_keepalive(&probes);
    let _ = socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX));
    let _ = socket.set_send_buffer_size(SEND_BUFFER_BYTES);
}

/// Returns an IPv4 address as such, also if it comes from a socket that listens on both versions.
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Listens on `address`. `[::]` stands for all addresses of both IP versions, also on a machine without IPv6.
pub fn listen(address: SocketAddr) -> io::Result<StdListener> {
    match listen_exactly(address) {
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && is_ipv6_missing(&error) => {
            listen_exactly((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        result => result,
    }
}

fn is_ipv6_missing(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EPROTONOSUPPORT | libc::EADDRNOTAVAIL))
}

fn listen_exactly(address: SocketAddr) -> io::Result<StdListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // The default depends on `net.ipv6.bindv6only`.
        socket.set_only_v6(false)?;
    }
    // Lets a restarted gateway bind while connections of the previous process are still in TIME_WAIT.
    socket.set_reuse_address(true)?;
    // Browsers, commands and devices can be behind a carrier too, and do not limit their packets themselves.
    limit_segments(&socket, address);
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

fn remedy(reason: &io::Error, key: &str) -> String {
    match reason.kind() {
        io::ErrorKind::AddrInUse => {
            format!("stop the program that uses this address (possibly another tidegate), or change {key}")
        }
        io::ErrorKind::AddrNotAvailable => {
            format!("set {key} to an address that belongs to this machine")
        }
        io::ErrorKind::PermissionDenied => {
            format!("set {key} to port 1024 or higher, or grant CAP_NET_BIND_SERVICE")
        }
        _ => format!("check the value of {key}"),
    }
}

/// Tries to raise the open file limit and returns how many of the `wanted` connections fit within it.
///
/// `key` is the configuration key that sets `wanted`. `others` is the number of connections that the other listeners
/// need.
pub fn connections_max(key: &str, wanted: usize, others: usize) -> usize {
    let all = wanted as u64 + others as u64;
    let files = all + FILES_RESERVED;
    let limit = limits::raise_open_files(files).unwrap_or_else(|reason| {
        tracing::warn!(%reason, "cannot raise the open file limit");
        // The default soft limit of a Linux process.
        1024
    });
    let possible = share(limit, wanted, all);
    if possible < wanted {
        tracing::warn!(
            key,
            wanted,
            possible,
            limit,
            "the open file limit allows fewer connections than configured; raise the hard limit (LimitNOFILE=, \
             ulimit -Hn)"
        );
    }
    possible
}

/// Returns one listener's connection limit, scaled down proportionally if there are too few file descriptors for all
/// listeners.
fn share(limit: u64, wanted: usize, all: u64) -> usize {
    if limit >= all + FILES_RESERVED {
        return wanted;
    }
    // Use at least half of a very small limit, so that the gateway still accepts some connections.
    let possible = limit.saturating_sub(FILES_RESERVED).max(limit / 2);
    let possible = u128::from(possible) * wanted as u128 / u128::from(all.max(1));
    usize::try_from(possible).unwrap_or(wanted).max(1)
}

/// Backoff and log rate limiting for `accept` errors.
#[derive(Default)]
struct AcceptBackoff {
    pause: Option<Duration>,
    logged: Option<Instant>,
    suppressed: u64,
}

impl AcceptBackoff {
    fn reset(&mut self) {
        self.pause = None;
    }

    fn pause_after(&mut self, e: &io::Error, protocol: &str) -> Option<Duration> {
        use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
        // The peer disconnected before the connection was accepted, which is harmless.
        if matches!(e.kind(), ConnectionAborted | ConnectionReset | Interrupted) {
            return None;
        }
        self.suppressed += 1;
        if self.logged.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
            tracing::warn!(reason = %e, times = self.suppressed, "cannot accept {protocol} connections; retrying");
            self.logged = Some(Instant::now());
            self.suppressed = 0;
        }
        // Out of descriptors or memory (EMFILE, ENFILE, ENOBUFS, ENOMEM). The connection stays in the backlog, so
        // without a delay `accept` would fail in a busy loop.
        let pause = self.pause.map_or(PAUSE_MIN, |p| (p * 2).min(PAUSE_MAX));
        self.pause = Some(pause);
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_error_names_address_and_remedy() {
        let bind = |address| BoundListener::bind("HTTP", "http.listen", address);
        let first = bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let e = bind(first.local_addr()).unwrap_err().to_string();
        let remedy = "stop the program that uses this address (possibly another tidegate), or change http.listen";
        assert!(e.contains(&first.local_addr().to_string()) && e.contains(remedy), "{e}");
        let e = bind(SocketAddr::from(([203, 0, 113, 1], 0))).unwrap_err().to_string();
        assert!(e.contains("belongs to this machine"), "{e}");
    }

    /// A client that loses its link reconnects without closing its old connections, which must not hold its slots for
    /// long.
    #[tokio::test]
    async fn accepted_connections_time_out_when_peer_disappears() {
        let bound = BoundListener::bind("HTTP", "http.listen", SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let (address, stopping) = (bound.local_addr(), CancellationToken::new());
        let mut given_up = None;
        let accepted = |stream: TcpStream, _, _| {
            let socket = SockRef::from(&stream);
            given_up = Some((socket.tcp_user_timeout().unwrap(), socket.keepalive().unwrap()));
            stopping.cancel();
        };
        let accepting = bound.accept(ConnectionLimit::new(1), Limit::HttpConnections, &stopping, accepted);
        let (client, ended) = tokio::join!(TcpStream::connect(address), accepting);
        assert!(client.is_ok() && ended.is_ok());
        assert_eq!(given_up, Some((Some(Duration::from_secs(60)), true)));
    }

    #[test]
    fn listener_connection_limits_shrink_proportionally_under_low_open_file_limit() {
        assert_eq!(share(100_000, 10_240, 20_480), 10_240);
        assert_eq!(share(4096, 10_000, 10_000), 4096 - 512);
        assert_eq!(share(4096, 10_000, 20_000), (4096 - 512) / 2);
        assert_eq!(share(600, 10_000, 20_000), 150, "half of a tiny limit, and of that a half");
        assert_eq!(share(0, 10, 20), 1);
    }

    #[test]
    fn listener_backs_off_up_to_a_cap_when_out_of_file_descriptors() {
        let mut trouble = AcceptBackoff::default();
        let out_of_files = io::Error::from(rustix::io::Errno::MFILE);
        assert_eq!(trouble.pause_after(&out_of_files, "HTTP"), Some(PAUSE_MIN));
        for _ in 0..20 {
            assert!(trouble.pause_after(&out_of_files, "HTTP").is_some());
        }
        assert_eq!(trouble.pause_after(&out_of_files, "HTTP"), Some(PAUSE_MAX));
        assert_eq!(trouble.suppressed, 21, "one line was logged, the rest counted for the next");
        assert_eq!(trouble.pause_after(&io::ErrorKind::ConnectionAborted.into(), "HTTP"), None);
        trouble.reset();
        assert_eq!(trouble.pause_after(&out_of_files, "HTTP"), Some(PAUSE_MIN));
    }
}
