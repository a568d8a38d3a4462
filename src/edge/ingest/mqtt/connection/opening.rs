//! Turns an accepted socket into a session: TLS handshake, WebSocket upgrade, CONNECT and authentication, all within
//! `mqtt.connect_timeout`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use hyper::{HeaderMap, Method};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};

use super::appends::InFlightAppends;
use super::command_results::InFlightResults;
use super::final_read::FINAL_READ_MAX;
use super::holding::InFlightRefusals;
use super::output::Output;
use super::{Connection, TIMER_IDLE, closing, reading, replies};
use crate::memory_budget::MemoryReservation;
use crate::mqtt::MqttServerState;
use crate::mqtt::shared_broker::{ConnectionEffects, ConnectionHandle};
use crate::mqtt::transport::{Transport, TransportKind};
use crate::mqtt::websocket;
use crate::port::Port;
use crate::traffic::handshakes;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_common::security::cross_site::{CrossSiteError, RequestSource};
use tidegate_common::security::login_throttle;
use tidegate_identity::{ConnectionGuard, Denied, Identity, PresentedCredentials, log_cross_site};
use tidegate_mqtt::broker::ClientIdentity;
use tidegate_mqtt::packet::{Connack, Connect, Decoder, Packet, PacketError, ReasonCode, Version, encode};

/// Maximum size of a CONNECT packet in bytes.
///
/// The sender is not authenticated yet, so the limit just allows for a maximum-size will, user name, password and
/// client ID.
const CONNECT_BYTES_MAX: u32 = 256 << 10;

/// Maximum time that CONNACK is delayed while the client's previous connection processes its remaining input. Slightly
/// longer than [`FINAL_READ_MAX`].
const PREVIOUS_MAX: Duration = FINAL_READ_MAX.saturating_add(Duration::from_millis(500));

/// A connection whose transport is established but whose CONNECT has not been accepted yet.
struct PendingConnection {
    stream: Transport,
    local_address: Option<SocketAddr>,
    certificate: Option<Vec<u8>>,
    /// Set if a page of another site may have opened the WebSocket.
    foreign_page: Option<CrossSiteError>,
    decoder: Decoder,
    input: BytesMut,
    /// Memory reserved for a large CONNECT packet.
    reservation: MemoryReservation,
}

/// The reason why a connection ended before an MQTT session was established. The client has already been notified where
/// possible.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the client sent no CONNECT within mqtt.connect_timeout")]
    Timeout,
    #[error("the gateway is shutting down")]
    ShuttingDown,
    #[error("the listener is closed")]
    PortClosed,
    #[error("the first packet is not CONNECT")]
    NotConnect,
    #[error("{0}")]
    Violation(PacketError),
    #[error("too many large packets are being received concurrently")]
    NoMemory,
    #[error("{0}")]
    Denied(Denied),
    #[error("the journal cannot store the session: {0}")]
    JournalFailing(Arc<str>),
    #[error("the journal cannot store the session")]
    NotStored,
    /// The broker has closed the connection, with these words.
    #[error("{0}")]
    Closed(&'static str),
}

/// Performs the handshake with a new client. Returns `None` if no session was established.
pub async fn open(
    shared: Arc<MqttServerState>,
    kind: TransportKind,
    stream: TcpStream,
    peer: SocketAddr,
    port: Port,
) -> Option<Box<Connection>> {
    let until = Instant::now() + shared.mqtt.connect_timeout;
    let opened = tokio::select! {
        biased;
        () = port.closed_for(peer) => Err(OpenError::PortClosed),
        () = shared.tasks.stopping().cancelled() => Err(OpenError::ShuttingDown),
        opened = timeout_at(until, handshake(shared.clone(), kind, stream, peer)) => {
            opened.unwrap_or(Err(OpenError::Timeout))
        }
    };
    match opened {
        Ok(connection) => Some(connection),
        Err(reason) => {
            // The TLS handshake has the same timeout, and may notice it first.
            if Instant::now() >= until {
                refusals::report(Limit::MqttConnectTime, peer.ip().to_canonical());
            }
            shared.counters.connect_refused();
            tracing::debug!(%peer, %reason, "MQTT connection closed before a session was established");
            None
        }
    }
}

async fn handshake(
    shared: Arc<MqttServerState>,
    kind: TransportKind,
    stream: TcpStream,
    peer: SocketAddr,
) -> Result<Box<Connection>, OpenError> {
    let mut pending = open_transport(&shared, kind, stream, peer).await?;
    let mut connect = first_packet(&shared, &mut pending, peer.ip().to_canonical()).await?;
    let version = connect.version;
    let (identity, guard) = match authenticate(&shared, &pending, &mut connect, peer).await {
        Ok(known) => known,
        Err(denied) => {
            send_refusal(&mut pending.stream, refused(reason_of(&denied)), version).await;
            return Err(OpenError::Denied(denied));
        }
    };
    let client = connect.client_id.clone();
    let sends_reason_strings = connect.request_problem_information;
    let requested_keep_alive_s = connect.keep_alive_s;
    let packet_max = connect.maximum_packet_size.unwrap_or(u32::MAX);
    if let Err(error) = check_journal(&shared, &connect, identity.name()).await {
        send_refusal(&mut pending.stream, refused(ReasonCode::SERVER_UNAVAILABLE), version).await;
        return Err(error);
    }
    let user_hash = anonymous_user_hash(&connect, &identity);
    let (handle, effects) = register(&shared, connect, &identity).await;
    let Some(connack) = accepted(&effects) else {
        let (answer, error) = rejected(&shared, &identity, &client, effects);
        send_refusal(&mut pending.stream, answer, version).await;
        return Err(error);
    };
    let client = connack.assigned_client_id.clone().unwrap_or(client);
    let keep_alive_s = connack.server_keep_alive_s.unwrap_or(requested_keep_alive_s);
    let PendingConnection { stream, decoder, input, .. } = pending;
    let origin = shared.forwarder.origin(identity.name(), &client).with_user_hash(user_hash.clone());
    let mut connection = Box::new(Connection {
        unacked_reservation: shared.inbound.reserve_for(identity.sender()),
        origin: origin.authorized_by(&shared.authenticator, &identity, version),
        user_hash: user_hash.into(),
        handle,
        stream,
        decoder,
        sends_reason_strings,
        revoked: Box::pin(identity.revoked().child_token().cancelled_owned()),
        identity,
        guard: Some(guard),
        keep_alive_timeout: (keep_alive_s > 0).then(|| Duration::from_secs(keep_alive_s.into()) * 3 / 2),
        last_seen: Instant::now(),
        input,
        input_reservation: None,
        packet_since: None,
        paused: None,
        undecoded: false,
        appends: InFlightAppends::default(),
        results: InFlightResults::default(),
        unsaved: InFlightRefusals::default(),
        is_out_of_memory: false,
        output: Output::new(version, packet_max, &shared.outbound),
        required_position: None,
        durable: None,
        journal_capacity: None,
        costly: None,
        reason_strings: Vec::new(),
        may_have_output: true,
        delivered: false,
        timer: Box::pin(sleep(TIMER_IDLE)),
        final_read: None,
        closing: None,
        write_closed: false,
        shared,
    });
    start(&mut connection, effects);
    Ok(connection)
}

/// Registers the connection with the broker, and passes its CONNECT on.
async fn register(
    shared: &MqttServerState,
    connect: Connect,
    identity: &Identity,
) -> (ConnectionHandle, ConnectionEffects) {
    let handle = shared.broker.register_connection();
    let who = ClientIdentity { owner: identity.name().into(), rules: Arc::new(identity.clone()) };
    // Stay well below the connect timeout, or the client would be cut off, reconnect and wait again.
    let max_wait = PREVIOUS_MAX.min(shared.mqtt.connect_timeout / 2);
    let effects = handle.connect(connect, who, Instant::now() + max_wait).await;
    (handle, effects)
}

/// Sends the CONNACK, and handles the packets that arrived together with the CONNECT.
fn start(connection: &mut Connection, effects: ConnectionEffects) {
    connection.apply_effects(effects);
    connection.decode();
    // Shutdown may have signaled all connections before this one was registered.
    if connection.shared.tasks.stopping().is_cancelled() {
        connection.start_final_read(Some(ReasonCode::SERVER_SHUTTING_DOWN));
    }
}

/// Returns the hash of an anonymous client's user name, or an empty text.
fn anonymous_user_hash(connect: &Connect, identity: &Identity) -> String {
    let user_name = connect.user_name.as_deref().filter(|name| !name.is_empty() && identity.name().is_empty());
    user_name.map(tidegate_decode::mapping::user_hash).unwrap_or_default()
}

/// Replaces a client ID that is the device's token with the device's name, because client IDs appear in logs and
/// events. Some ThingsBoard clients send the token as both user name and client ID.
fn without_token_as_client_id(shared: &MqttServerState, connect: Connect) -> Connect {
    let token = connect.user_name.as_deref().filter(|user| *user == connect.client_id);
    match token.and_then(|token| shared.authenticator.token_owner(token)) {
        Some(client_id) => Connect { client_id, ..connect },
        None => connect,
    }
}

/// Audits a CONNECT that the broker rejected, and returns the CONNACK to send and the reason.
fn rejected(
    shared: &MqttServerState,
    identity: &Identity,
    client: &str,
    effects: ConnectionEffects,
) -> (Packet, OpenError) {
    replies::audit_denied(&shared.authenticator, identity, &effects.denied);
    if let Some((_, why)) = effects.close.filter(|_| effects.denied.is_empty()) {
        replies::audit_closed(&shared.authenticator, identity, client, why);
    }
    let error = effects.close.map_or(OpenError::NotStored, |(_, reason)| OpenError::Closed(reason));
    // If the journal rejected the session, do not send the broker's CONNACK, which would imply that it is stored.
    let answer = effects.replies.into_iter().next().filter(|_| effects.journal_error.is_none());
    (answer.unwrap_or_else(|| refused(ReasonCode::SERVER_UNAVAILABLE)), error)
}

fn refused(reason: ReasonCode) -> Packet {
    Packet::Connack(Box::new(Connack::with_reason(reason)))
}

async fn open_transport(
    shared: &MqttServerState,
    kind: TransportKind,
    stream: TcpStream,
    peer: SocketAddr,
) -> Result<PendingConnection, OpenError> {
    let local_address = stream.local_addr().ok();
    let no_tls = || io::Error::other("no certificate is configured");
    let mut certificate = None;
    let mut foreign_page = None;
    let check_page = |headers: &HeaderMap, is_encrypted| {
        let source = RequestSource { method: &Method::GET, headers, peer: peer.ip(), is_encrypted };
        source.check_websocket(&shared.http.current().allowed_hosts).err()
    };
    let refusals = shared.authenticator.refusals();
    let note_upgrade = |error: &io::Error| handshakes::note_websocket(refusals, peer, error);
    let stream = match kind {
        TransportKind::Tcp => Transport::Tcp(stream),
        TransportKind::Ws => {
            let (socket, headers) = websocket::accept(stream).await.inspect_err(note_upgrade)?;
            foreign_page = check_page(&headers, false);
            Transport::Ws(Box::new(socket))
        }
        TransportKind::Tls | TransportKind::Wss => {
            let tls = shared.tls.as_ref().ok_or_else(no_tls)?;
            let accepted = tls.accept(stream, shared.mqtt.connect_timeout).await;
            let (stream, presented) = accepted.inspect_err(|error| handshakes::note_tls(refusals, peer, error))?;
            certificate = presented.map(|c| c.to_vec());
            if kind == TransportKind::Wss {
                let (socket, headers) = websocket::accept(stream).await.inspect_err(note_upgrade)?;
                foreign_page = check_page(&headers, true);
                Transport::Wss(Box::new(socket))
            } else {
                Transport::Tls(Box::new(stream))
            }
        }
    };
    let decoder = Decoder::new(shared.max_packet().min(CONNECT_BYTES_MAX));
    // The client is not authenticated yet, so charge the memory to its address.
    let reservation = shared.inbound.reserve_for(&login_throttle::source(peer.ip()).to_string());
    Ok(PendingConnection {
        stream,
        local_address,
        certificate,
        foreign_page,
        decoder,
        input: BytesMut::new(),
        reservation,
    })
}

/// Reads the CONNECT packet. A client that violates the protocol is told so.
async fn first_packet(
    shared: &MqttServerState,
    pending: &mut PendingConnection,
    peer: IpAddr,
) -> Result<Connect, OpenError> {
    let mut counted = reading::INPUT_FREE_BYTES;
    let mut first_byte = None;
    loop {
        first_byte = first_byte.or(pending.input.first().copied());
        match pending.decoder.next(&mut pending.input) {
            Ok(Some(packet)) => {
                shared.counters.packet_in(&packet);
                return match packet {
                    Packet::Connect(connect) => {
                        pending.decoder.set_max_packet(shared.max_packet());
                        Ok(without_token_as_client_id(shared, *connect))
                    }
                    // Unreachable in practice, because the decoder accepts only CONNECT as the first packet.
                    _ => Err(OpenError::NotConnect),
                };
            }
            Ok(None) => {}
            Err(fault) => {
                let size = if shared.max_packet() < CONNECT_BYTES_MAX { Limit::MqttPacket } else { Limit::MqttFields };
                closing::report_violation(&fault, size, peer);
                handshakes::note_no_connect(shared.authenticator.refusals(), peer, first_byte, &fault);
                if let Some((reply, version)) = fault.reply_packet() {
                    send_refusal(&mut pending.stream, reply, version).await;
                }
                return Err(OpenError::Violation(fault));
            }
        }
        let PendingConnection { stream, input, reservation, .. } = &mut *pending;
        let n = std::future::poll_fn(|cx| reading::poll_read(stream, cx, input)).await?;
        if n == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        shared.counters.bytes_in(n);
        if input.len() > counted {
            if reservation.grow(input.len() - counted).is_err() {
                refusals::report(Limit::MqttMemory, peer);
                return Err(OpenError::NoMemory);
            }
            counted = input.len();
        }
    }
}

/// Authenticates the client and masks a credential in its client ID.
async fn authenticate(
    shared: &MqttServerState,
    pending: &PendingConnection,
    connect: &mut Connect,
    peer: SocketAddr,
) -> Result<(Identity, ConnectionGuard), Denied> {
    let presented = PresentedCredentials {
        peer: peer.ip(),
        local_address: pending.local_address,
        // Ignore the certificate for cross-site requests, because a browser presents it on behalf of any page.
        certificate: pending.certificate.as_deref().filter(|_| pending.foreign_page.is_none()),
        user: connect.user_name.as_deref(),
        secret: connect.password.as_deref(),
        bearer: None,
        foreign_page: pending.foreign_page.is_some(),
    };
    let identity = shared.authenticator.authenticate(presented).await;
    if let (Err(Denied::NoCredential), Some(error)) = (&identity, &pending.foreign_page) {
        log_cross_site(peer.ip(), error);
    }
    let identity = identity?;
    if let Some(masked) = shared.authenticator.mask_client_id(&connect.client_id, identity.name(), &presented) {
        connect.client_id = masked;
    }
    let is_takeover = shared.broker.takes_over(&connect.client_id, identity.name());
    if is_takeover {
        let cause = format!(
            "it has ended another connection with the client ID {:?}; if that repeats, give each device its own ID",
            connect.client_id
        );
        shared.authenticator.refusals().record(identity.refused("takeover", &cause));
    }
    let guard = shared.authenticator.open_connection(&identity, is_takeover)?;
    Ok((identity, guard))
}

/// Waits until the journal can store a new persistent session. Fails if it cannot store the session.
///
/// This runs before any change, so that on failure the old connection, its session and its will are untouched.
async fn check_journal(shared: &MqttServerState, connect: &Connect, owner: &str) -> Result<(), OpenError> {
    let wants_session = connect.session_expiry_s.is_some_and(|seconds| seconds > 0);
    let has_session = shared.broker.has_persistent_session(&connect.client_id, owner);
    let journal = shared.broker.journal();
    if wants_session && !has_session {
        // Only new sessions wait. Resuming a session drains its queue, which shrinks the live state.
        journal.wait_for_capacity().await;
    }
    match journal.failure() {
        Some(reason) if wants_session || has_session => Err(OpenError::JournalFailing(reason)),
        _ => Ok(()),
    }
}

/// Maps a denied login to a CONNACK reason code (MQTT 5.0 §3.2.2.2, table 3-1).
fn reason_of(denied: &Denied) -> ReasonCode {
    match denied {
        Denied::NoCredential => ReasonCode::NOT_AUTHORIZED,
        Denied::BadCredential | Denied::Rejected(_) => ReasonCode::BAD_USER_NAME_OR_PASSWORD,
        Denied::Disabled => ReasonCode::BANNED,
        Denied::LockedOut { .. } => ReasonCode::CONNECTION_RATE_EXCEEDED,
        Denied::TooManyConnections { .. } => ReasonCode::QUOTA_EXCEEDED,
        Denied::Busy { .. } | Denied::NotReady { .. } => ReasonCode::SERVER_BUSY,
    }
}

/// Returns the CONNACK if the broker accepted the client.
fn accepted(effects: &ConnectionEffects) -> Option<&Connack> {
    if effects.journal_error.is_some() || effects.close.is_some() {
        return None;
    }
    effects.replies.iter().find_map(|reply| match reply {
        Packet::Connack(connack) if !connack.reason.is_error() => Some(&**connack),
        _ => None,
    })
}

/// Sends the last packet to a client that gets no session, and gives it time to read that.
async fn send_refusal(stream: &mut Transport, packet: Packet, version: Version) {
    let mut bytes = BytesMut::new();
    if encode(&packet, version, &mut bytes).is_err() {
        return;
    }
    let send = async {
        stream.write_all(&bytes).await?;
        stream.flush().await?;
        closing::linger(stream).await
    };
    // The client may be gone already.
    let _ = Box::pin(send).await;
}
