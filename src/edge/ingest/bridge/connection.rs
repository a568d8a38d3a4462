//! A bridge's connection to the remote broker: connects with a timeout, reads, writes and sends pings.
//!
//! Reads and writes are cancel safe, so the caller can use them in `select!`.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep_until};
use tokio_rustls::TlsConnector;

use super::codec::{Codec, CodecError, ConnectOptions, Incoming, IncomingPublish};
use super::error::BridgeError;
use super::window::AckWindow;
use crate::mqtt::transport::Stream;
use tidegate_common::net::{ByteCounter, CountingStream, DialError, ProxyRule};
use tidegate_mqtt::packet::Oversized;

/// Timeout for DNS, the TCP and TLS handshakes, and the CONNACK together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Output buffer size at which the bridge stops processing incoming packets.
///
/// This keeps acknowledgments from piling up if the broker stops reading. Acknowledgments for messages that were
/// already received may exceed the limit.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// Free space reserved in the input buffer before each read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// Maximum bytes buffered from the remote broker while message processing is paused, so that a briefly slow disk does
/// not fill the broker's queue.
///
/// The buffer may reach twice this size.
const READ_AHEAD_BYTES_MAX: usize = 4 << 20;

/// Number of QoS 0 messages received between the pings that measure the remote broker's backlog.
///
/// A ping response queues behind all pending messages. No ping is sent while one is outstanding.
const PING_EVERY: u32 = 100;

/// Backlog at the remote broker, in QoS 0 messages, that triggers a warning.
///
/// The backlog is the number of messages that arrive ahead of a ping response. mosquitto drops packets beyond
/// `max_queued_messages`, which is 1000 by default.
const BEHIND_MAX: u32 = 800;

/// Minimum ping round-trip time that indicates a backlog at the remote broker.
///
/// If the ping is answered sooner, the messages that preceded the response were in transit, not queued.
const BEHIND_TIME: Duration = Duration::from_secs(1);

/// Time after which a ping response is assumed to have been dropped by the broker, if other packets keep arriving.
const PING_TIMEOUT: Duration = Duration::from_secs(30);

/// `TCP_USER_TIMEOUT` of the socket. It detects a dead link even while reading is paused.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Target {
    /// The configured `bridge.url`, used in error messages.
    pub url: String,
    /// Host name or IP address. An IPv6 address has no brackets.
    pub host: String,
    pub port: u16,
    /// TLS configuration, or `None` for plain TCP.
    pub tls: Option<Arc<ClientConfig>>,
    pub codec: Codec,
    pub login: ConnectOptions,
}

/// An established MQTT client connection to the remote broker.
pub struct Connection {
    url: String,
    codec: Codec,
    reader: ReadHalf<Box<dyn Stream>>,
    input: BytesMut,
    /// The oversized PUBLISH that is currently being discarded, if any.
    oversized: Option<Oversized>,
    writer: Writer,
    /// Whether the broker resumed an existing session.
    pub session_present: bool,
    keep_alive: Option<Duration>,
    ping_due: Instant,
    /// Time of the last activity on the connection, from which the keep-alive timeout is measured.
    ///
    /// Receiving data, processing a packet and pausing reads all count as activity.
    last_activity: Instant,
    pings_outstanding: u32,
    ping_sent: Instant,
    /// Number of QoS 0 messages since the last ping or ping response.
    qos0_count: u32,
    /// Set when the broker may have dropped packets, because a ping response is missing or the read-ahead buffer filled
    /// up.
    pub stalled: bool,
    /// Whether the remote broker may be dropping packets because the bridge has fallen behind.
    pub fell_behind: bool,
}

struct Writer {
    half: WriteHalf<Box<dyn Stream>>,
    output: BytesMut,
}

impl Writer {
    /// Writes all buffered output. Cancel safe.
    async fn flush(&mut self) -> std::io::Result<()> {
        while !self.output.is_empty() {
            self.half.write_buf(&mut self.output).await?;
        }
        self.half.flush().await
    }
}

impl Connection {
    /// Connects and completes the MQTT handshake. Each step may take [`CONNECT_TIMEOUT`], or more on a slow link.
    pub async fn open(target: Target, proxy: &ProxyRule) -> Result<Self, BridgeError> {
        let url = target.url.clone();
        let late = || unreachable(&url, format!("timed out after {} s", CONNECT_TIMEOUT.as_secs()));
        let dialed = proxy.dial(&target.host, target.port, &ByteCounter::default(), CONNECT_TIMEOUT).await;
        let mut tcp = dialed.map_err(|error| match error {
            DialError::Proxy(error) => BridgeError::Proxy(error),
            DialError::Timeout(_) => late(),
            other => unreachable(&url, other.to_string()),
        })?;
        tcp.set_unacknowledged_max(TCP_USER_TIMEOUT);
        let address = tcp.dialed.take();
        let opened = tcp.progress().timeout(CONNECT_TIMEOUT, Self::log_in(target, tcp)).await;
        let connection = opened.map_err(|_| late())??;
        if let Some(address) = address {
            address.remember();
        }
        Ok(connection)
    }

    async fn log_in(target: Target, tcp: CountingStream) -> Result<Self, BridgeError> {
        let Target { url, host, tls, codec, login, .. } = target;
        let handshake = |reason: String| BridgeError::Handshake { url: url.clone(), reason };
        let stream: Box<dyn Stream> = match tls {
            None => Box::new(tcp),
            Some(config) => {
                let name = ServerName::try_from(host).map_err(|e| handshake(e.to_string()))?;
                let secure = TlsConnector::from(config).connect(name, tcp).await;
                Box::new(secure.map_err(|e| handshake(e.to_string()))?)
            }
        };
        let requested_keep_alive = Duration::from_secs(u64::from(login.keep_alive_s));
        let mut connection = Self::new(url, codec, stream);
        codec.connect(login, &mut connection.writer.output).map_err(|bad| connection.codec_error(bad))?;
        match connection.read_connack().await {
            Ok(Incoming::Connected { session_present, keep_alive_s }) => {
                let keep_alive = keep_alive_s.map_or(requested_keep_alive, |s| Duration::from_secs(u64::from(s)));
                connection.session_present = session_present;
                connection.keep_alive = Some(keep_alive).filter(|k| !k.is_zero());
                connection.schedule_ping();
                Ok(connection)
            }
            Ok(Incoming::Rejected(reason, remedy)) => {
                Err(BridgeError::Rejected { url: connection.url, reason, remedy })
            }
            Ok(other) => Err(connection.lost(format!("unexpected response to CONNECT: {other:?}"))),
            Err(e) => Err(e),
        }
    }

    /// Wraps a stream on which CONNECT has not been sent yet.
    pub fn new(url: String, codec: Codec, stream: Box<dyn Stream>) -> Self {
        let (reader, half) = tokio::io::split(stream);
        let now = Instant::now();
        Self {
            url,
            codec,
            reader,
            input: BytesMut::new(),
            oversized: None,
            writer: Writer { half, output: BytesMut::new() },
            session_present: false,
            keep_alive: None,
            ping_due: now,
            last_activity: now,
            pings_outstanding: 0,
            ping_sent: now,
            qos0_count: 0,
            stalled: false,
            fell_behind: false,
        }
    }

    /// Sends the buffered CONNECT and reads the response. I/O errors are reported as a failure to connect, not as a
    /// lost connection.
    async fn read_connack(&mut self) -> Result<Incoming, BridgeError> {
        let url = self.url.clone();
        let failed = |error: std::io::Error| {
            // In TLS 1.3, a rejected client certificate is only reported after the handshake.
            if is_tls(&error) {
                BridgeError::Handshake { url: url.clone(), reason: error.to_string() }
            } else {
                unreachable(&url, error.to_string())
            }
        };
        self.writer.flush().await.map_err(failed)?;
        loop {
            if let Some(packet) = self.codec.read(&mut self.input).map_err(|bad| self.codec_error(bad))? {
                return Ok(packet);
            }
            self.input.reserve(READ_BYTES);
            if self.reader.read_buf(&mut self.input).await.map_err(failed)? == 0 {
                return Err(unreachable(&url, "the broker closed the connection before sending CONNACK".to_owned()));
            }
        }
    }

    /// Returns the next packet, while also writing pending output, sending pings and reading ahead. Cancel safe.
    ///
    /// If `take` is `false`, no packet is processed and the call returns only on an error.
    pub async fn next(&mut self, take: bool) -> Result<Incoming, BridgeError> {
        loop {
            let take = take && self.writer.output.len() < OUTPUT_BYTES_MAX;
            if !take && !self.input.is_empty() {
                // The ping response may be in the unprocessed input, so restart its timer.
                self.ping_sent = Instant::now();
            }
            if take && let Some(packet) = self.read()? {
                self.last_activity = Instant::now();
                self.track_backlog(&packet)?;
                if let Incoming::Released(packet_id) = packet {
                    self.codec.complete(packet_id, &mut self.writer.output).map_err(|bad| self.codec_error(bad))?;
                }
                return Ok(packet);
            }
            let read = take || self.input.len() < READ_AHEAD_BYTES_MAX;
            if !read {
                self.stalled = true;
                // While reading is paused, silence does not mean that the broker is dead.
                self.last_activity = Instant::now();
            }
            if self.input.is_empty() && self.input.capacity() > 4 * READ_BYTES {
                // Release a buffer that grew for a large message or during read-ahead.
                self.input = BytesMut::new();
            }
            self.input.reserve(READ_BYTES);
            let silent = self.silent_at().filter(|_| read);
            tokio::select! {
                got = self.reader.read_buf(&mut self.input), if read => match got {
                    Ok(0) => return Err(self.lost("closed by the broker".to_owned())),
                    Ok(_) => self.last_activity = Instant::now(),
                    Err(e) => return Err(self.lost(e.to_string())),
                },
                written = self.writer.flush(), if !self.writer.output.is_empty() => {
                    written.map_err(|e| self.lost(e.to_string()))?;
                }
                () = sleep_until(self.ping_due), if self.keep_alive.is_some() => {
                    self.ping()?;
                    self.schedule_ping();
                }
                () = until(silent) => {
                    let seconds = self.last_activity.elapsed().as_secs();
                    return Err(BridgeError::Timeout { url: self.url.clone(), seconds });
                }
            }
        }
    }

    fn ping(&mut self) -> Result<(), BridgeError> {
        if self.pings_outstanding == 0 {
            self.ping_sent = Instant::now();
            self.qos0_count = 0;
        }
        self.pings_outstanding += 1;
        self.codec.ping(&mut self.writer.output).map_err(|bad| self.codec_error(bad))
    }

    /// Estimates the remote broker's backlog by counting the messages that arrive before each ping response.
    ///
    /// mosquitto silently drops packets when its backlog grows too large.
    fn track_backlog(&mut self, packet: &Incoming) -> Result<(), BridgeError> {
        match packet {
            Incoming::PingResponse => {
                self.fell_behind |= self.qos0_count >= BEHIND_MAX && self.ping_sent.elapsed() >= BEHIND_TIME;
                self.pings_outstanding = self.pings_outstanding.saturating_sub(1);
                self.qos0_count = 0;
            }
            Incoming::Message(delivery) if delivery.handle.is_none() => {
                self.qos0_count = self.qos0_count.saturating_add(1);
            }
            _ => {}
        }
        if self.pings_outstanding == 0 && self.qos0_count >= PING_EVERY {
            return self.ping();
        }
        self.stalled |= self.pings_outstanding > 0 && self.ping_sent.elapsed() >= PING_TIMEOUT;
        Ok(())
    }

    fn read(&mut self) -> Result<Option<Incoming>, BridgeError> {
        self.codec.read_or_discard(&mut self.input, &mut self.oversized).map_err(|bad| {
            // After a decoding error, the rest of the input cannot be trusted.
            self.input.clear();
            self.oversized = None;
            self.codec_error(bad)
        })
    }

    /// Returns the next buffered message after the connection has ended.
    ///
    /// Other packets are skipped. The broker resends a PUBREL that got no PUBCOMP.
    pub fn read_ahead(&mut self) -> Option<IncomingPublish> {
        while let Ok(Some(packet)) = self.read() {
            if let Incoming::Message(delivery) = packet {
                return Some(*delivery);
            }
        }
        None
    }

    /// Returns whether all input is processed and nothing has arrived for `span`.
    pub fn is_idle(&self, span: Duration) -> bool {
        self.input.is_empty() && self.last_activity.elapsed() >= span
    }

    /// Queues all acknowledgments that are due in `window`, in order. [`Connection::next`] writes them.
    pub fn acknowledge(&mut self, window: &mut AckWindow) -> Result<(), BridgeError> {
        while let Some(handle) = window.next_ack() {
            self.codec.ack(handle, &mut self.writer.output).map_err(|bad| self.codec_error(bad))?;
            window.acked();
        }
        Ok(())
    }

    /// Queues a SUBSCRIBE. `filters` must not be empty.
    pub fn subscribe(&mut self, filters: &[String], exactly_once: bool) -> Result<(), BridgeError> {
        self.codec.subscribe(filters, exactly_once, &mut self.writer.output).map_err(|bad| self.codec_error(bad))
    }

    /// Queues an UNSUBSCRIBE, unless `filters` is empty.
    pub fn unsubscribe(&mut self, filters: Vec<String>) -> Result<(), BridgeError> {
        if filters.is_empty() {
            return Ok(());
        }
        self.codec.unsubscribe(filters, &mut self.writer.output).map_err(|bad| self.codec_error(bad))
    }

    /// Flushes pending output, sends DISCONNECT and waits for the broker to close the connection. The session persists.
    pub async fn close(mut self) -> Result<(), BridgeError> {
        self.codec.disconnect(&mut self.writer.output).map_err(|bad| self.codec_error(bad))?;
        self.writer.flush().await.map_err(|e| self.lost(e.to_string()))?;
        self.writer.half.shutdown().await.map_err(|e| self.lost(e.to_string()))?;
        // Closing a socket with unread data sends a TCP reset, which could discard the last acknowledgments.
        let _ = io::copy(&mut self.reader, &mut io::sink()).await;
        Ok(())
    }

    fn schedule_ping(&mut self) {
        self.ping_due = Instant::now() + self.keep_alive.unwrap_or_default();
    }

    /// Returns the time at which a silent broker counts as dead. A ping is sent every keep-alive interval, and its
    /// response is due within the next one.
    fn silent_at(&self) -> Option<Instant> {
        self.keep_alive.map(|k| self.last_activity + k * 2 + Duration::from_secs(5))
    }

    pub fn lost(&self, reason: String) -> BridgeError {
        BridgeError::Lost { url: self.url.clone(), reason }
    }

    fn codec_error(&self, error: CodecError) -> BridgeError {
        match error {
            CodecError::TooLarge(bytes) => {
                self.lost(format!("the broker sent an oversized packet of {bytes} bytes that is not a PUBLISH"))
            }
            CodecError::Malformed(reason) => self.lost(format!("MQTT protocol violation: {reason}")),
        }
    }
}

fn unreachable(url: &str, reason: String) -> BridgeError {
    BridgeError::Unreachable { url: url.to_owned(), reason }
}

fn is_tls(e: &std::io::Error) -> bool {
    e.get_ref().is_some_and(|inner| inner.is::<rustls::Error>())
}

/// Sleeps until `at`, or forever if it is `None`.
pub async fn until(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use tidegate_config::edge::BridgeVersion;

    #[tokio::test(start_paused = true)]
    async fn bridge_detects_hung_broker_during_backpressure() {
        let (ours, _theirs) = io::duplex(READ_BYTES);
        let mut connection = Connection::new("mqtt://old".to_owned(), Codec(BridgeVersion::V311), Box::new(ours));
        connection.keep_alive = Some(Duration::from_secs(5));
        let ended = tokio::time::timeout(Duration::from_secs(60), connection.next(false)).await.unwrap();
        assert_matches!(ended, Err(BridgeError::Timeout { .. }));
    }
}
