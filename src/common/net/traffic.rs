//! Counts what a carrier counts: the IP packets of outgoing connections in both directions, with headers,
//! acknowledgments, retransmissions, failed attempts and name lookups.
//!
//! The kernel counts a socket's packets. What it cannot tell is estimated: lookups, and the packets that follow the
//! closing of a socket. `tests/uplink/data_limits.rs` compares the sum with the counters of a network interface.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpSocket;

use super::progress::Socket;
use super::{ByteCounter, DialedAddress, Path, Progress, tcp_info};

/// The largest TCP segment in both directions, which makes a packet of at most 1,280 bytes.
///
/// Carriers drop larger packets without an ICMP message, while the modem claims an MTU of 1,500. Small events then
/// pass, and a backlog never does. Every IPv6 link carries this size (RFC 8200, section 5).
const SEGMENT_BYTES_MAX: u32 = 1220;

/// A read or write fetches the kernel's counters once this much time has passed, or [`SAMPLE_BYTES`].
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const SAMPLE_BYTES: u64 = 512 << 10;

/// Bytes of TCP options in a SYN, and in every later packet if both ends use timestamps.
const SYN_OPTIONS_BYTES: u64 = 20;
const TIMESTAMPS_BYTES: u64 = 12;

/// From Linux's `tcp.h` and `tcp_states.h`.
const TCPI_OPT_TIMESTAMPS: u8 = 1;
const TCP_CLOSE: u8 = 7;
const TCP_CLOSE_WAIT: u8 = 8;
const TCP_LAST_ACK: u8 = 9;

/// A lookup that is faster than this was answered on this machine or in its local network.
const LOCAL_LOOKUP_MAX: Duration = Duration::from_millis(5);

/// Bytes of a DNS lookup without the host name. The name is in all four packets: query and answer, for IPv4 and IPv6.
const LOOKUP_BYTES: usize = 280;

/// A TCP stream that adds its IP bytes to a [`ByteCounter`].
///
/// The count lags by the packets since the last read or write, until the stream is dropped.
#[derive(Debug)]
pub struct CountingStream {
    socket: Arc<Mutex<Socket>>,
    /// The name and address that were dialed, unless that needed no DNS.
    pub dialed: Option<DialedAddress>,
    traffic: ByteCounter,
    /// Bytes of the IP and TCP headers of one packet, without options.
    header: u64,
    read: u64,
    written: u64,
    /// Number of reads and writes.
    calls: u64,
    /// IP bytes added to `traffic`.
    counted: u64,
    sample: Sample,
}

/// What the kernel's counters said when they were last fetched.
#[derive(Debug)]
struct Sample {
    at: Instant,
    /// Bytes read and written until then.
    payload: u64,
    /// IP bytes beyond `payload`.
    overhead: u64,
    /// Bytes of headers and options per packet.
    per_packet: u64,
    /// Payload of a full packet, in bytes.
    segment: u64,
    /// The kernel's packet counters, which wrap, and their true sum.
    segments: u32,
    packets: u64,
}

/// Resolves `host`, and counts an estimate for it even if the future is dropped.
pub(super) async fn lookup(host: &str, port: u16, traffic: &ByteCounter) -> io::Result<Vec<SocketAddr>> {
    let _guard =
        needs_name_server(host).then(|| LookupGuard { started: Instant::now(), name_bytes: host.len(), traffic });
    Ok(tokio::net::lookup_host((host, port)).await?.collect())
}

/// A busy machine can be slow to resolve `localhost`, but asks no server for it (RFC 6761, section 6.3).
pub(super) fn needs_name_server(host: &str) -> bool {
    host.parse::<IpAddr>().is_err() && !host.eq_ignore_ascii_case("localhost")
}

/// Keeps the packets of both directions within [`SEGMENT_BYTES_MAX`], unless `address` is a loopback address.
///
/// The handshake announces the size, so call this before `socket` connects to `address`, or listens on it.
pub(crate) fn limit_segments(socket: &socket2::Socket, address: SocketAddr) {
    if !address.ip().is_loopback() {
        // A kernel without the option can still connect.
        let _ = socket.set_tcp_mss(SEGMENT_BYTES_MAX);
    }
}

/// Connects to `address`, and counts the attempt even if it fails or the future is dropped.
pub(super) async fn connect(address: SocketAddr, traffic: &ByteCounter) -> io::Result<CountingStream> {
    let (socket, header) = if address.is_ipv4() { (TcpSocket::new_v4()?, 40) } else { (TcpSocket::new_v6()?, 60) };
    limit_segments(&SockRef::from(&socket), address);
    let mut attempt = AttemptGuard { socket: Some(socket.as_fd().try_clone_to_owned()?), header, traffic };
    let socket = Arc::new(Mutex::new(Socket::new(socket.connect(address).await?)));
    attempt.socket = None;
    let sample =
        Sample { at: Instant::now(), payload: 0, overhead: 0, per_packet: header, segment: 1, segments: 0, packets: 0 };
    let traffic = traffic.clone();
    let mut stream =
        CountingStream { socket, dialed: None, traffic, header, read: 0, written: 0, calls: 0, counted: 0, sample };
    stream.fetch_sample();
    stream.count();
    Ok(stream)
}

struct LookupGuard<'a> {
    started: Instant,
    name_bytes: usize,
    traffic: &'a ByteCounter,
}

impl Drop for LookupGuard<'_> {
    fn drop(&mut self) {
        if self.started.elapsed() > LOCAL_LOOKUP_MAX {
            self.traffic.add(LOOKUP_BYTES + 4 * self.name_bytes);
        }
    }
}

/// Counts the SYNs and the reset of an attempt that did not become a stream.
struct AttemptGuard<'a> {
    /// A second descriptor, because a failed attempt closes the first.
    socket: Option<OwnedFd>,
    header: u64,
    traffic: &'a ByteCounter,
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        let Some(info) = self.socket.as_ref().map(tcp_info::read) else { return };
        let sent = u64::from(info.tcpi_segs_out);
        let received = u64::from(info.tcpi_segs_in);
        self.traffic.add((sent * (self.header + SYN_OPTIONS_BYTES) + received * self.header) as usize);
    }
}

impl CountingStream {
    pub fn progress(&self) -> Progress {
        Progress(Arc::downgrade(&self.socket))
    }

    pub fn path(&self) -> Option<Path> {
        Path::of(&self.socket.lock().stream)
    }

    pub fn peer_ip(&self) -> Option<IpAddr> {
        self.socket.lock().stream.peer_addr().ok().map(|peer| peer.ip())
    }

    /// Sets how long sent data may stay unacknowledged on an ordinary link, before the kernel closes the connection.
    pub fn set_unacknowledged_max(&self, limit: Duration) {
        self.socket.lock().set_unacknowledged_max(limit);
    }

    /// Fetches the kernel's counters, and returns the state of the connection.
    fn fetch_sample(&mut self) -> u8 {
        let info = self.socket.lock().observe();
        let sample = &mut self.sample;
        let options = if info.tcpi_options & TCPI_OPT_TIMESTAMPS == 0 { 0 } else { TIMESTAMPS_BYTES };
        sample.at = Instant::now();
        sample.payload = self.read + self.written;
        sample.per_packet = self.header + options;
        sample.segment = u64::from(info.tcpi_snd_mss).max(536);
        let segments = info.tcpi_segs_out.wrapping_add(info.tcpi_segs_in);
        sample.packets += u64::from(segments.wrapping_sub(std::mem::replace(&mut sample.segments, segments)));
        // Linux before 4.2 counts no packets. Assume the handshake, and an acknowledgment for every second packet.
        let estimate = 3 + (self.calls + sample.payload / sample.segment) * 3 / 2;
        let packets = if sample.packets == 0 { estimate } else { sample.packets };
        let unsent_packets = u64::from(info.tcpi_notsent_bytes) / sample.segment;
        // Linux before 4.19 counts retransmitted packets, but not their bytes.
        let retransmitted = match info.tcpi_bytes_sent {
            0 => u64::from(info.tcpi_total_retrans) * (sample.payload / self.calls.max(1)).min(sample.segment),
            _ => info.tcpi_bytes_retrans,
        };
        let unread = info.tcpi_bytes_received.saturating_sub(self.read);
        let headers = (packets + unsent_packets) * sample.per_packet + 2 * (SYN_OPTIONS_BYTES - options);
        sample.overhead = headers + retransmitted;
        // Unread bytes become payload later, so they must not stay in the overhead.
        let total = sample.payload + sample.overhead + unread;
        self.raise_to(total);
        info.tcpi_state
    }

    /// Counts the payload since the last sample as full packets. The next sample adds what that misses.
    fn count(&mut self) {
        let Sample { payload: sampled, overhead, per_packet, segment, .. } = self.sample;
        let payload = self.read + self.written;
        self.raise_to(payload + overhead + (payload - sampled) * per_packet / segment);
    }

    fn raise_to(&mut self, total: u64) {
        self.traffic.add(total.saturating_sub(self.counted) as usize);
        self.counted = self.counted.max(total);
    }

    fn record(&mut self, read: usize, written: usize) {
        self.read += read as u64;
        self.written += written as u64;
        self.calls += 1;
        let unsampled = self.read + self.written - self.sample.payload;
        if unsampled >= SAMPLE_BYTES || self.sample.at.elapsed() >= SAMPLE_INTERVAL {
            self.fetch_sample();
        } else {
            self.count();
        }
    }
}

impl Drop for CountingStream {
    fn drop(&mut self) {
        let closing_packets = match self.fetch_sample() {
            TCP_CLOSE => 0,
            TCP_LAST_ACK => 1,
            TCP_CLOSE_WAIT => 2,
            _ => 3,
        };
        self.traffic.add((closing_packets * self.sample.per_packet) as usize);
    }
}

impl AsyncRead for CountingStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.socket.lock().stream).poll_read(cx, buffer));
        self.record(buffer.filled().len() - before, 0);
        Poll::Ready(read)
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket.lock().stream).poll_write(cx, bytes))?;
        self.record(0, written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket.lock().stream).poll_write_vectored(cx, slices))?;
        self.record(0, written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket.lock().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket.lock().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    fn bound() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    }

    #[test]
    fn slow_lookup_of_localhost_counts_nothing() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let traffic = ByteCounter::default();
        // The lookup waits for this thread.
        runtime.spawn_blocking(|| std::thread::sleep(LOCAL_LOOKUP_MAX * 10));
        runtime.block_on(lookup("localhost", 6650, &traffic)).unwrap();
        assert_eq!(traffic.bytes(), 0);
    }

    /// Tidegate's own listeners limit their packets, but a Pulsar cluster does not.
    #[tokio::test]
    async fn connection_to_another_machine_asks_for_small_segments() {
        let listener = bound().listen(1).unwrap();
        // This address reaches the listener, and is no loopback address.
        let address = SocketAddr::from(([0, 0, 0, 0], listener.local_addr().unwrap().port()));
        let _stream = connect(address, &ByteCounter::default()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert!(SockRef::from(&accepted).tcp_mss().unwrap() <= SEGMENT_BYTES_MAX);
    }

    #[tokio::test]
    async fn refused_attempt_counts_its_syn_and_the_reset() {
        let (closed, traffic) = (bound(), ByteCounter::default());
        connect(closed.local_addr().unwrap(), &traffic).await.unwrap_err();
        assert_eq!(traffic.bytes(), 60 + 40);
    }

    #[tokio::test]
    async fn abandoned_attempt_counts_its_syn() {
        let (listener, mut streams) = (bound().listen(1).unwrap(), Vec::new());
        loop {
            // The kernel ignores connection attempts once the accept queue is full.
            let traffic = ByteCounter::default();
            match timeout(Duration::from_millis(300), connect(listener.local_addr().unwrap(), &traffic)).await {
                Ok(stream) => streams.push(stream.unwrap()),
                Err(_) => break assert!(traffic.bytes() > 0 && traffic.bytes() % 60 == 0, "{traffic:?}"),
            }
        }
    }
}
