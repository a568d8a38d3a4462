//! Connects to a Pulsar broker (TCP, TLS, handshake) and exchanges frames with it.

use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BytesMut};
use pulsar::message::proto::{
    AuthData, BaseCommand, CommandAuthResponse, CommandConnect, FeatureFlags, ServerError, base_command,
};
use rustls_pki_types::ServerName;
use tokio::io::AsyncWrite as _;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::io::poll_read_buf;

use super::address::Address;
use super::error::{LinkError, TlsFault, refused};
use super::frame::{self, Frame, Frames};
use super::keep_alive::{Announcement, Check, KeepAlive};
use super::multiplex::Multiplexer;
use super::requests;
use crate::credentials::Credentials;
pub use tidegate_common::listen::Io;
use tidegate_common::net::{ByteCounter, CountingStream, DialError, Path, Progress, ProxyRule, TimeoutError};
use tidegate_common::security::tls::{self, CaSource};
use tidegate_config::edge;

/// The name and version of our client, and of the embedded broker.
pub const VERSION: &str = concat!("Tidegate-", env!("CARGO_PKG_VERSION"));

/// The Pulsar protocol version announced in the handshake. From 20 on, brokers announce cluster migrations.
const PROTOCOL_VERSION: i32 = 20;

/// Maximum message size in bytes if the broker does not announce a limit (Pulsar's default).
const MESSAGE_MAX_DEFAULT: usize = 5 << 20;

/// Timeout for a lookup or for opening a producer. The broker may have to load the topic from disk first.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Time without incoming bytes after which a ping is sent.
pub const PING_AFTER: Duration = Duration::from_secs(5);

/// Time without incoming bytes after which the connection is closed. Brokers answer pings immediately, except during a
/// long garbage collection.
pub const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Maximum number of unsent bytes before reading pauses. Without this limit, a broker that stops reading could exhaust
/// our memory.
pub(super) const OUTPUT_BYTES_MAX: usize = 2 << 20;

/// Default number of bytes to read from the socket while the next frame's size is unknown. Kept small so that idle
/// connections use little memory.
const READ_BYTES: usize = 2 << 10;

/// Maximum capacity of an empty buffer, in bytes. A larger buffer is freed.
const IDLE_BUFFER_BYTES_MAX: usize = 4 << 10;

/// Credentials, TLS settings and timeout for connections to brokers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connector {
    pub credentials: Credentials,
    /// File with the trusted CA certificates.
    pub ca_file: Option<PathBuf>,
    pub ca_source: CaSource,
    /// Paths of the client certificate and its key. Without a token, the broker uses the certificate's name as the
    /// client's role.
    pub identity: Option<(PathBuf, PathBuf)>,
    pub proxy: ProxyRule,
    /// Time limit for each step of connecting: the lookup, TCP, TLS and the login. A slow link extends the last two.
    pub connect_timeout: Duration,
    /// Counts the bytes sent and received on all connections of this connector.
    pub traffic: ByteCounter,
    /// Idle time after which the user of a connection pings the broker, if it is not [`PING_AFTER`].
    pub keep_alive: Option<Duration>,
    /// If set, connections are channels of its shared connections.
    pub multiplexer: Option<Multiplexer>,
    /// See [`Announcement::instance`]. [`Connector::dedicated`] takes it from the multiplexer.
    pub instance: Option<u64>,
}

#[derive(Debug)]
pub enum Event {
    /// Bytes were read from the socket, though not necessarily a complete frame.
    Received,
    Frame(Frame),
    Lost(LinkError),
}

/// An established connection to a broker. Its futures are cancel-safe: the next call resumes a partial read or write.
pub struct Connection {
    io: Box<dyn Io>,
    pub(super) is_tls: bool,
    /// Whether the peer is Tidegate's embedded broker.
    pub(super) is_embedded: bool,
    /// `None` for a channel of a shared connection, which its multiplexer keeps alive.
    pub path: Option<Path>,
    /// Counts the reads from a shared connection's socket. They show a channel that the broker is alive, even while
    /// its own answer waits behind another channel's large frame.
    pub shared_reads: Arc<AtomicU64>,
    /// Of a channel, this is the progress of its shared connection.
    pub progress: Progress,
    /// Bytes read and not yet decoded.
    input: BytesMut,
    /// Encoded frames that have not been written to the socket yet.
    output: BytesMut,
    /// Whether the stream may still buffer written bytes, as TLS does.
    is_unflushed: bool,
    frames: Frames,
    /// Number of bytes to read from the socket at a time while the next frame's size is unknown.
    read_bytes: usize,
    /// The broker's `host:port`, for logs and error messages.
    pub broker: String,
    /// Maximum message size that the broker accepts, in bytes.
    pub message_max: usize,
    credentials: Credentials,
    /// Whether the broker has sent an auth challenge that still needs a response.
    is_challenged: bool,
    /// Whether the broker serves this connection's Failover consumer. It may say so before it confirms the
    /// subscription.
    pub is_active_consumer: bool,
    keep_alive: KeepAlive,
    last_request: u64,
}

impl From<&edge::Uplink> for Connector {
    fn from(uplink: &edge::Uplink) -> Self {
        let is_from_bundle =
            uplink.ca_file.as_ref().is_some_and(|file| file.ends_with(tidegate_config::joined::CA_FILE));
        Self {
            credentials: Credentials::from(uplink),
            ca_file: uplink.ca_file.clone(),
            ca_source: if is_from_bundle { CaSource::TrustBundle } else { CaSource::Configuration },
            identity: uplink.certificate_file.clone().zip(uplink.key_file.clone()),
            proxy: uplink.pulsar_proxy_rule(),
            connect_timeout: edge::Uplink::CONNECT_TIMEOUT,
            keep_alive: Some(uplink.keep_alive),
            ..Self::default()
        }
    }
}

/// Connects without credentials, and allows 10 s for each step.
impl Default for Connector {
    fn default() -> Self {
        Self {
            credentials: Credentials::None,
            ca_file: None,
            ca_source: CaSource::Configuration,
            identity: None,
            connect_timeout: Duration::from_secs(10),
            traffic: ByteCounter::default(),
            keep_alive: None,
            multiplexer: None,
            instance: None,
            proxy: ProxyRule::default(),
        }
    }
}

impl Connector {
    /// Connects to `address`. If that is a proxy, `proxied` names the broker behind it.
    pub async fn connect(&self, address: &Address, proxied: Option<&str>) -> Result<Connection, LinkError> {
        // Boxed, because these futures are large and short-lived. Otherwise every caller's future would keep space.
        match &self.multiplexer {
            Some(multiplexer) => Box::pin(multiplexer.connect(self, address, proxied)).await,
            None => Box::pin(self.connect_alone(address, proxied)).await,
        }
    }

    /// Returns a connector whose connections are not shared.
    pub fn dedicated(&self) -> Self {
        Self { multiplexer: None, instance: self.multiplexer.as_ref().map(|shared| shared.instance), ..self.clone() }
    }

    pub(super) async fn connect_alone(
        &self,
        address: &Address,
        proxied: Option<&str>,
    ) -> Result<Connection, LinkError> {
        let broker = address.authority();
        let limit = self.connect_timeout;
        let timed_out = |_: TimeoutError| LinkError::Timeout { broker: address.authority(), step: "connecting", limit };
        let dialed = self.proxy.dial(&address.host, address.port, &self.traffic, limit).await;
        let mut stream = dialed.map_err(|error| match error {
            DialError::Proxy(error) => LinkError::Proxy { broker: broker.clone(), error },
            DialError::Dns(e) => LinkError::Dns { host: address.host.clone(), reason: e.to_string() },
            DialError::Connect(e) => LinkError::Connect { broker: broker.clone(), reason: e.to_string() },
            DialError::Timeout(e) => timed_out(e),
        })?;
        let path = stream.path();
        let progress = stream.progress();
        let dialed_address = stream.dialed.take();
        let io: Box<dyn Io> = if address.tls {
            progress.timeout(limit, self.secure(stream, address)).await.map_err(timed_out)??
        } else {
            Box::new(stream)
        };
        let mut connection = Connection::new(io, broker, self.credentials.clone());
        connection.is_tls = address.tls;
        connection.path = path;
        progress.timeout(limit, connection.handshake(self, proxied)).await.map_err(timed_out)??;
        connection.progress = progress;
        if let Some(address) = dialed_address {
            address.remember();
        }
        Ok(connection)
    }

    pub(super) fn tls_config(&self) -> Result<Arc<rustls::ClientConfig>, LinkError> {
        let identity = self.identity.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        Ok(tls::client_trusting(self.ca_source, self.ca_file.as_deref(), identity)?)
    }

    async fn secure(&self, stream: CountingStream, address: &Address) -> Result<Box<dyn Io>, LinkError> {
        let config = self.tls_config()?;
        let name = ServerName::try_from(address.host.clone()).map_err(|_| LinkError::Url {
            url: address.host.clone(),
            reason: "the host name is not a valid TLS server name",
        })?;
        let secured = TlsConnector::from(config).connect(name, stream).await.map_err(|reason| LinkError::Tls {
            broker: address.authority(),
            fault: tls_fault(&reason),
            is_rejection: matches!(
                reason.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()),
                Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_))
            ),
            reason: reason.to_string(),
        })?;
        Ok(Box::new(secured))
    }
}

fn tls_fault(error: &std::io::Error) -> TlsFault {
    use rustls::CertificateError as C;
    match error.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(why)) => match why {
            // A different CA with the same name results in `BadSignature`.
            C::UnknownIssuer | C::BadSignature => TlsFault::UnknownCa,
            C::NotValidForName | C::NotValidForNameContext { .. } => TlsFault::OtherHost,
            C::Expired | C::ExpiredContext { .. } => TlsFault::Expired,
            C::NotValidYet | C::NotValidYetContext { .. } => TlsFault::NotValidYet,
            _ => TlsFault::InvalidCertificate,
        },
        _ => TlsFault::Other,
    }
}

impl Connection {
    pub(super) fn new(io: Box<dyn Io>, broker: String, credentials: Credentials) -> Self {
        Self {
            io,
            is_tls: false,
            is_embedded: false,
            path: None,
            shared_reads: Arc::default(),
            progress: Progress::default(),
            input: BytesMut::new(),
            output: BytesMut::new(),
            is_unflushed: false,
            frames: Frames::default(),
            read_bytes: READ_BYTES,
            broker,
            message_max: MESSAGE_MAX_DEFAULT,
            credentials,
            is_challenged: false,
            is_active_consumer: false,
            keep_alive: KeepAlive::new(now()),
            last_request: 0,
        }
    }

    /// Wraps `io` in a connection that skips the handshake.
    #[cfg(any(test, feature = "testing"))]
    pub fn from_io(io: impl Io + 'static) -> Self {
        Self::new(Box::new(io), "broker".to_owned(), Credentials::None)
    }

    async fn handshake(&mut self, connector: &Connector, proxied: Option<&str>) -> Result<(), LinkError> {
        let token = self.credentials.token().await?;
        let method = if token.is_some() { Some("token") } else { connector.identity.is_some().then_some("tls") };
        let connect = CommandConnect {
            client_version: Announcement { keep_alive: connector.keep_alive, instance: connector.instance }
                .append_to(VERSION),
            protocol_version: Some(PROTOCOL_VERSION),
            auth_method_name: method.map(str::to_owned),
            auth_data: token.map(|t| t.reveal().as_bytes().to_vec()),
            proxy_to_broker_url: proxied.map(str::to_owned),
            feature_flags: Some(FeatureFlags { supports_auth_refresh: Some(true), ..FeatureFlags::default() }),
            ..CommandConnect::default()
        };
        self.queue(&BaseCommand {
            r#type: base_command::Type::Connect as i32,
            connect: Some(connect),
            ..BaseCommand::default()
        });
        loop {
            let Frame::Command(answer) = self.next_frame().await? else { continue };
            if let Some(connected) = answer.connected {
                self.is_embedded = connected.server_version.starts_with("Tidegate-");
                if let Some(max) = connected.max_message_size.and_then(|m| usize::try_from(m).ok()).filter(|m| *m > 0) {
                    self.message_max = max;
                }
                return Ok(());
            }
            if let Some(error) = answer.error {
                return Err(refused(&self.broker, "the connection", error.error, error.message));
            }
        }
    }

    /// Returns a new ID for a request, producer or consumer.
    pub fn next_id(&mut self) -> u64 {
        self.last_request += 1;
        self.last_request
    }

    /// Allows incoming frames to carry Pulsar messages or batches of up to `bytes_max` bytes. Must be called before
    /// opening a consumer.
    pub fn accept_entries(&mut self, bytes_max: usize) {
        self.frames = Frames::with_entries(bytes_max);
    }

    /// Sets how many bytes are read from the socket per call. Larger reads are faster for many small entries.
    pub fn set_read_size(&mut self, bytes: usize) {
        self.read_bytes = bytes;
    }

    /// Sends the request that `make` builds from a new ID and returns the response. `step` describes the request in
    /// errors.
    pub async fn request(
        &mut self,
        step: &'static str,
        make: impl FnOnce(u64) -> BaseCommand,
    ) -> Result<BaseCommand, LinkError> {
        let id = self.next_id();
        let broker = self.broker.clone();
        let progress = self.progress.clone();
        // Boxed, because a `BaseCommand` is large and callers are already deep in the stack.
        let request = Box::new(make(id));
        let exchange = Box::pin(async {
            self.queue(&request);
            loop {
                // Entries belong to a consumer that was opened earlier; the broker sends them again.
                let Frame::Command(answer) = self.next_frame().await? else { continue };
                if let Some(closed) = closed_error(&self.broker, &answer, &request) {
                    return Err(closed);
                }
                if response_id(&answer) == Some(id) {
                    return Ok(*answer);
                }
            }
        });
        let outcome = progress.timeout(REQUEST_TIMEOUT, exchange).await;
        outcome.map_err(|_| LinkError::Timeout { broker, step, limit: REQUEST_TIMEOUT })?
    }

    /// Returns the next frame that the connection does not handle itself, or `None` if none arrived for [`PING_AFTER`].
    /// Fails if the broker does not answer pings.
    pub async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        if let Ok(frame) = timeout(PING_AFTER, self.next_frame()).await {
            return frame.map(Some);
        }
        self.keep_alive.grace = self.progress.grace();
        match self.keep_alive.check(now(), PING_AFTER, SILENCE_MAX) {
            Check::Dead(silence) => return Err(LinkError::Silent { broker: self.broker.clone(), silence }),
            Check::Ping => self.queue(&requests::ping()),
            // The broker's ping waits behind this frame, and a broker closes a connection on which nothing arrives.
            Check::Alive if self.is_receiving() => self.queue(&requests::pong()),
            Check::Alive => {}
        }
        Ok(None)
    }

    async fn next_frame(&mut self) -> Result<Frame, LinkError> {
        loop {
            if self.is_challenged {
                let answer = auth_response(&self.credentials).await?;
                self.queue(&answer);
                self.is_challenged = false;
            }
            match poll_fn(|cx| self.poll(cx)).await {
                Event::Received => self.keep_alive.received(now()),
                Event::Lost(error) => return Err(error),
                Event::Frame(Frame::Command(command)) if command.ping.is_some() => self.queue(&requests::pong()),
                Event::Frame(Frame::Command(command)) if command.pong.is_some() => {
                    self.keep_alive.pong(now());
                }
                Event::Frame(Frame::Command(command)) if command.auth_challenge.is_some() => self.is_challenged = true,
                Event::Frame(frame) => {
                    if let Frame::Command(command) = &frame
                        && let Some(change) = &command.active_consumer_change
                    {
                        self.is_active_consumer = change.is_active();
                    }
                    return Ok(frame);
                }
            }
        }
    }

    pub fn last_received(&self) -> Instant {
        self.keep_alive.last_received()
    }

    /// Returns whether a partially received frame is buffered.
    pub fn is_receiving(&self) -> bool {
        !self.input.is_empty()
    }

    /// Appends a command to the output; it is sent by the next read or write.
    pub fn queue(&mut self, command: &BaseCommand) {
        frame::command(&mut self.output, command);
    }

    pub fn output(&mut self) -> &mut BytesMut {
        &mut self.output
    }

    pub async fn send(&mut self, command: &BaseCommand) -> Result<(), LinkError> {
        self.queue(command);
        self.flush().await
    }

    /// Writes all queued frames to the socket. Fails if that takes longer than [`SILENCE_MAX`].
    pub async fn flush(&mut self) -> Result<(), LinkError> {
        let progress = self.progress.clone();
        let written = progress.timeout(SILENCE_MAX, poll_fn(|cx| self.poll_write(cx))).await;
        let taken_nothing = || std::io::Error::other(format!("the write timed out after {} s", SILENCE_MAX.as_secs()));
        written.unwrap_or_else(|_| Err(taken_nothing())).map_err(|e| self.lost(&e))
    }

    /// Writes as much queued output as possible, then polls for the next incoming frame.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        if let Poll::Ready(Err(e)) = self.poll_write(cx) {
            return Poll::Ready(Event::Lost(self.lost(&e)));
        }
        if self.output.len() > OUTPUT_BYTES_MAX {
            return Poll::Pending;
        }
        match self.frames.next(&mut self.input) {
            Ok(Some(Frame::Migrated(notice))) => {
                // The client sends its token as soon as it connects, so the new cluster must first be verified by TLS.
                let needs_tls = self.is_tls || self.credentials != Credentials::None;
                return Poll::Ready(Event::Lost(notice.into_error(&self.broker, needs_tls)));
            }
            Ok(Some(frame)) => return Poll::Ready(Event::Frame(frame)),
            Ok(None) => {}
            Err(e) => return Poll::Ready(Event::Lost(LinkError::protocol(&self.broker, e))),
        }
        if self.input.is_empty() && self.input.capacity() > self.read_bytes.max(IDLE_BUFFER_BYTES_MAX) {
            self.input = BytesMut::new();
        }
        self.input.reserve(self.frames.missing(&self.input).max(self.read_bytes));
        Poll::Ready(match ready!(poll_read_buf(Pin::new(&mut self.io), cx, &mut self.input)) {
            Ok(0) => Event::Lost(LinkError::closed_by_peer(&self.broker)),
            Ok(_) => Event::Received,
            Err(e) => Event::Lost(self.lost(&e)),
        })
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        poll_send(&mut self.io, cx, &mut self.output, &mut self.is_unflushed)
    }

    /// Sends the remaining output, closes our side, and waits until the broker closes its side. By then the broker has
    /// processed everything. `is_closed` keeps the progress between calls.
    pub fn poll_close(&mut self, cx: &mut Context<'_>, is_closed: &mut bool) -> Poll<()> {
        if !*is_closed {
            if ready!(self.poll_write(cx)).is_err() || ready!(Pin::new(&mut self.io).poll_shutdown(cx)).is_err() {
                return Poll::Ready(());
            }
            *is_closed = true;
        }
        loop {
            self.input.clear();
            self.input.reserve(IDLE_BUFFER_BYTES_MAX);
            if ready!(poll_read_buf(Pin::new(&mut self.io), cx, &mut self.input)).unwrap_or(0) == 0 {
                return Poll::Ready(());
            }
        }
    }

    /// Returns the stream, the bytes that were read but not decoded, and the broker's name.
    pub fn into_parts(self) -> (Box<dyn Io>, BytesMut, String) {
        (self.io, self.input, self.broker)
    }

    fn lost(&self, error: &std::io::Error) -> LinkError {
        LinkError::from_io(&self.broker, error)
    }
}

/// Writes and flushes `output`. `is_unflushed` keeps the progress between calls.
pub(super) fn poll_send(
    io: &mut Box<dyn Io>,
    cx: &mut Context<'_>,
    output: &mut BytesMut,
    is_unflushed: &mut bool,
) -> Poll<std::io::Result<()>> {
    while !output.is_empty() {
        let written = ready!(Pin::new(&mut *io).poll_write(cx, output))?;
        if written == 0 {
            return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()));
        }
        output.advance(written);
        *is_unflushed = true;
    }
    if output.capacity() > IDLE_BUFFER_BYTES_MAX {
        *output = BytesMut::new();
    }
    if *is_unflushed {
        ready!(Pin::new(&mut *io).poll_flush(cx))?;
        *is_unflushed = false;
    }
    Poll::Ready(Ok(()))
}

/// Fails if the system no longer uses the local address of `path`.
pub fn check_path(path: Option<Path>, broker: &str) -> Result<(), LinkError> {
    if path.is_some_and(|path| path.is_obsolete()) {
        return Err(LinkError::Lost { broker: broker.to_owned(), reason: "this machine has a new address".to_owned() });
    }
    Ok(())
}

/// Returns `true` if this Pulsar send error code proves that the message was not stored and affects no later messages.
///
/// Other codes mean that the write may still complete, or that the broker rejects everything until the producer is
/// reopened.
pub fn is_final(code: i32) -> bool {
    use ServerError as E;
    matches!(
        ServerError::try_from(code),
        Ok(E::ChecksumError | E::NotAllowedError | E::MetadataError | E::IncompatibleSchema | E::AuthorizationError)
    )
}

/// Returns the ID of the request that `command` responds to, if any.
pub fn response_id(command: &BaseCommand) -> Option<u64> {
    let c = command;
    c.partition_metadata_response
        .as_ref()
        .map(|a| a.request_id)
        .or(c.lookup_topic_response.as_ref().map(|a| a.request_id))
        // If the producer is not ready yet, the broker sends a second response.
        .or(c.producer_success.as_ref().filter(|a| a.producer_ready.unwrap_or(true)).map(|a| a.request_id))
        .or(c.success.as_ref().map(|a| a.request_id))
        .or(c.get_last_message_id_response.as_ref().map(|a| a.request_id))
        .or(c.error.as_ref().map(|a| a.request_id))
}

/// Returns an error if the broker's `command` closes a producer or consumer used by one of `requests`.
///
/// This happens when a topic moves, for example. The request may still get a response, or have one already, but the
/// broker would silently ignore anything sent afterward.
fn closed_error(broker: &str, command: &BaseCommand, request: &BaseCommand) -> Option<LinkError> {
    let error = |what, topic: &str| LinkError::Closed { broker: broker.to_owned(), what, topic: topic.to_owned() };
    if let (Some(closed), Some(opened)) = (&command.close_producer, &request.producer) {
        return (closed.producer_id == opened.producer_id).then(|| error("producer", &opened.topic));
    }
    let closed = command.close_consumer.as_ref()?.consumer_id;
    let opened = request.subscribe.as_ref().map(|opened| (opened.consumer_id, opened.topic.as_str()));
    let asked = request.get_last_message_id.as_ref().map(|asked| (asked.consumer_id, "the topic"));
    opened.or(asked).filter(|(consumer, _)| *consumer == closed).map(|(_, topic)| error("consumer", topic))
}

/// Builds the response to an auth challenge. Loads the token again, because the previous one has expired.
pub async fn auth_response(credentials: &Credentials) -> Result<BaseCommand, LinkError> {
    let token = credentials.token().await?;
    let response = CommandAuthResponse {
        client_version: Some(VERSION.to_owned()),
        response: Some(AuthData {
            auth_method_name: Some("token".to_owned()),
            auth_data: token.map(|t| t.reveal().as_bytes().to_vec()),
        }),
        protocol_version: Some(PROTOCOL_VERSION),
    };
    Ok(BaseCommand {
        r#type: base_command::Type::AuthResponse as i32,
        auth_response: Some(response),
        ..BaseCommand::default()
    })
}

/// Returns the time from tokio's clock, which tests can advance.
pub(super) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

#[cfg(test)]
mod tests;
