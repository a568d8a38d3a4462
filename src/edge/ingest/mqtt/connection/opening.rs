//! Turns an accepted socket into a session: TLS handshake, WebSocket upgrade, CONNECT and authentication, all within
//! `mqtt.connect_timeout`.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};

use super::final_read::FINAL_READ_MAX;
use super::flights::Flights;
use super::output::Output;
use super::results::Results;
use super::{Connection, TIMER_IDLE, answers, ending, reading};
use crate::ingest::http::budget::Lease;
use crate::ingest::identity::{ConnectionGuard, Denied, Identity, Presented};
use crate::ingest::mqtt::Shared;
use crate::ingest::mqtt::hub::Effects;
use crate::ingest::mqtt::transport::{Kind, Transport};
use crate::ingest::mqtt::websocket;
use tidegate_common::security::throttle;
use tidegate_mqtt::broker::Who;
use tidegate_mqtt::packet::{Connack, Connect, Decoder, Packet, Reason, Version, encode};

/// Maximum size of a CONNECT packet in bytes, whose sender is still unauthenticated. Allows a maximum-size will, user
/// name, password and client ID.
const CONNECT_BYTES_MAX: u32 = 256 << 10;

/// Maximum time that CONNACK waits for the final read of the client's previous connection. Slightly longer than
/// [`FINAL_READ_MAX`].
const PREVIOUS_MAX: Duration = FINAL_READ_MAX.saturating_add(Duration::from_millis(500));

/// A connection whose transport is established but whose CONNECT has not been accepted yet.
struct Arrival {
    stream: Transport,
    certificate: Option<Vec<u8>>,
    /// Whether a page of another site opened the WebSocket.
    foreign_page: bool,
    decoder: Decoder,
    input: BytesMut,
    /// Memory reserved for a large CONNECT packet.
    lease: Lease,
}

/// The reason why a connection did not reach a session. The client has already been notified where possible.
#[derive(Debug, thiserror::Error)]
enum Unopened {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no CONNECT within mqtt.connect_timeout")]
    Late,
    #[error("{0}")]
    Refused(String),
}

/// Performs the handshake with a new client. Returns `None` if no session was established.
pub async fn open(shared: Arc<Shared>, kind: Kind, stream: TcpStream, peer: SocketAddr) -> Option<Box<Connection>> {
    let until = Instant::now() + shared.mqtt.connect_timeout;
    let opened = tokio::select! {
        opened = timeout_at(until, enter(shared.clone(), kind, stream, peer)) => opened.unwrap_or(Err(Unopened::Late)),
        () = shared.tasks.stopping().cancelled() => Err(Unopened::Refused("the gateway is shutting down".to_owned())),
    };
    match opened {
        Ok(connection) => Some(connection),
        Err(reason) => {
            shared.counters.connect_refused();
            tracing::debug!(%peer, %reason, "MQTT connection closed before a session was established");
            None
        }
    }
}

async fn enter(
    shared: Arc<Shared>,
    kind: Kind,
    stream: TcpStream,
    peer: SocketAddr,
) -> Result<Box<Connection>, Unopened> {
    let mut arrival = arrive(&shared, kind, stream, peer).await?;
    let connect = match first_packet(&shared, &mut arrival).await? {
        Ok(connect) => connect,
        Err((answer, reason)) => return Err(refuse(&mut arrival.stream, answer, reason).await),
    };
    let version = connect.version;
    let (identity, guard) = match identify(&shared, &arrival, &connect, peer).await {
        Ok(known) => known,
        Err((reason, why)) => return Err(refuse(&mut arrival.stream, Some((refused(reason), version)), why).await),
    };
    let (client, explains) = (connect.client_id.clone(), connect.request_problem_information);
    let (asked, packet_max) = (connect.keep_alive_s, connect.maximum_packet_size.unwrap_or(u32::MAX));
    if let Some(why) = unkeepable(&shared, &connect, identity.name()).await {
        let answer = refused(Reason::SERVER_UNAVAILABLE);
        return Err(refuse(&mut arrival.stream, Some((answer, version)), why).await);
    }
    let seat = shared.hub.enter();
    let who = Who { owner: identity.name().into(), rules: Arc::new(identity.clone()) };
    // Stay well below the connect timeout, or the client would be cut off, reconnect and wait again.
    let patience = PREVIOUS_MAX.min(shared.mqtt.connect_timeout / 2);
    let effects = seat.connect(connect, who, Instant::now() + patience).await;
    let Some(connack) = accepted(&effects) else {
        let (answer, why) = rejected(&shared, &identity, &client, effects);
        return Err(refuse(&mut arrival.stream, Some((answer, version)), why).await);
    };
    let client = connack.assigned_client_id.clone().unwrap_or(client);
    let keep_alive_s = connack.server_keep_alive_s.unwrap_or(asked);
    let Arrival { stream, decoder, input, .. } = arrival;
    let unanswered = shared.coming.lease_of(&identity.sender());
    let mut connection = Box::new(Connection {
        origin: shared.upstream.origin(identity.name(), &client).judged(&shared.gate, &identity, version),
        seat,
        stream,
        decoder,
        explains,
        revoked: Box::pin(identity.revoked().child_token().cancelled_owned()),
        identity,
        guard: Some(guard),
        silence_max: (keep_alive_s > 0).then(|| Duration::from_secs(keep_alive_s.into()) * 3 / 2),
        heard: Instant::now(),
        input,
        input_lease: None,
        packet_since: None,
        paused: None,
        undecoded: false,
        flights: Flights::default(),
        results: Results::default(),
        unanswered,
        is_crowded: false,
        output: Output::new(version, packet_max, &shared.going),
        promised: None,
        durable: None,
        room: None,
        refused: Vec::new(),
        wanting: true,
        delivered: false,
        timer: Box::pin(sleep(TIMER_IDLE)),
        final_read: None,
        end: None,
        gone: false,
        shared,
    });
    connection.take_effect(effects);
    connection.decode();
    // Shutdown may have signaled all connections before this one was registered.
    if connection.shared.tasks.stopping().is_cancelled() {
        connection.read_finally(Some(Reason::SERVER_SHUTTING_DOWN));
    }
    Ok(connection)
}

/// Audits a CONNECT that the broker rejected, and returns the CONNACK to send and the reason.
fn rejected(shared: &Shared, identity: &Identity, client: &str, effects: Effects) -> (Packet, String) {
    answers::note(&shared.gate, identity, &effects.denied);
    if let Some((_, why)) = effects.close.filter(|_| effects.denied.is_empty()) {
        answers::note_closed(&shared.gate, identity, client, why);
    }
    let why = effects.close.map_or("the journal cannot store the session", |(_, why)| why).to_owned();
    // If the journal rejected the session, do not send the broker's CONNACK, which would imply that it is stored.
    let answer = effects.replies.into_iter().next().filter(|_| effects.unkept.is_none());
    (answer.unwrap_or_else(|| refused(Reason::SERVER_UNAVAILABLE)), why)
}

fn refused(reason: Reason) -> Packet {
    Packet::Connack(Box::new(Connack::refused(reason)))
}

async fn arrive(shared: &Shared, kind: Kind, stream: TcpStream, peer: SocketAddr) -> Result<Arrival, Unopened> {
    let no_tls = || io::Error::other("no certificate is configured");
    let (mut certificate, mut foreign_page) = (None, false);
    let stream = match kind {
        Kind::Tcp => Transport::Tcp(stream),
        Kind::Ws => {
            let (socket, foreign) = websocket::accept(stream).await?;
            foreign_page = foreign;
            Transport::Ws(Box::new(socket))
        }
        Kind::Tls | Kind::Wss => {
            let tls = shared.tls.as_ref().ok_or_else(no_tls)?;
            let (stream, shown) = tls.accept(stream, shared.mqtt.connect_timeout).await?;
            certificate = shown.map(|c| c.to_vec());
            if kind == Kind::Wss {
                let (socket, foreign) = websocket::accept(stream).await?;
                foreign_page = foreign;
                Transport::Wss(Box::new(socket))
            } else {
                Transport::Tls(Box::new(stream))
            }
        }
    };
    let decoder = Decoder::new(shared.max_packet().min(CONNECT_BYTES_MAX));
    // The client is not authenticated yet, so charge the memory to its address.
    let lease = shared.coming.lease_of(&throttle::source(peer.ip()).to_string());
    Ok(Arrival { stream, certificate, foreign_page, decoder, input: BytesMut::new(), lease })
}

type Answer = Option<(Packet, Version)>;

/// Reads the CONNECT packet. The inner error holds the reply for a client that violated the protocol.
async fn first_packet(shared: &Shared, arrival: &mut Arrival) -> Result<Result<Connect, (Answer, String)>, Unopened> {
    let mut counted = reading::INPUT_FREE_BYTES;
    loop {
        match arrival.decoder.next(&mut arrival.input) {
            Ok(Some(packet)) => {
                shared.counters.packet_in(&packet);
                return match packet {
                    Packet::Connect(connect) => {
                        arrival.decoder.set_max_packet(shared.max_packet());
                        Ok(Ok(*connect))
                    }
                    // Unreachable in practice, because the decoder accepts only CONNECT as the first packet.
                    _ => Ok(Err((None, "the first packet is not CONNECT".to_owned()))),
                };
            }
            Ok(None) => {}
            Err(fault) => return Ok(Err((fault.answer_packet(), fault.to_string()))),
        }
        let Arrival { stream, input, .. } = &mut *arrival;
        let n = std::future::poll_fn(|cx| reading::poll_read(stream, cx, input)).await?;
        if n == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        shared.counters.bytes_in(n);
        if let Some(more) = input.len().checked_sub(counted).filter(|more| *more > 0) {
            let busy = |_| Unopened::Refused("too many large packets are being received concurrently".to_owned());
            arrival.lease.grow(more).map_err(busy)?;
            counted += more;
        }
    }
}

async fn identify(
    shared: &Shared,
    arrival: &Arrival,
    connect: &Connect,
    peer: SocketAddr,
) -> Result<(Identity, ConnectionGuard), (Reason, String)> {
    let denied = |denied: Denied| (reason_of(&denied), denied.to_string());
    let presented = Presented {
        peer: peer.ip(),
        // Ignore the certificate for cross-site requests, because a browser presents it on behalf of any page.
        certificate: arrival.certificate.as_deref().filter(|_| !arrival.foreign_page),
        user: connect.user_name.as_deref(),
        secret: connect.password.as_deref(),
        bearer: None,
        foreign_page: arrival.foreign_page,
    };
    let identity = shared.gate.identify(presented).await.map_err(denied)?;
    let instead = shared.hub.takes_over(&connect.client_id, identity.name());
    let guard = shared.gate.enter(&identity, instead).map_err(denied)?;
    Ok((identity, guard))
}

/// Waits for journal capacity for a new session, and returns the reason if the session cannot be persisted.
///
/// This runs before any change, so that on failure the old connection, its session and its will are untouched.
async fn unkeepable(shared: &Shared, connect: &Connect, owner: &str) -> Option<String> {
    let (new, kept) = (connect.session_expiry_s.is_some_and(|s| s > 0), shared.hub.keeps(&connect.client_id, owner));
    let journal = shared.hub.journal();
    if new && !kept {
        // Only new sessions wait. Resuming a session drains its queue, which shrinks the live state.
        journal.room().await;
    }
    let reason = journal.trouble().filter(|_| new || kept)?;
    Some(format!("the journal cannot store the session: {reason}"))
}

/// Maps a denied login to a CONNACK reason code (MQTT 5.0 §3.2.2.2, table 3-1).
fn reason_of(denied: &Denied) -> Reason {
    match denied {
        Denied::NoCredential => Reason::NOT_AUTHORIZED,
        Denied::BadCredential | Denied::NotTaken(_) => Reason::BAD_USER_NAME_OR_PASSWORD,
        Denied::Disabled => Reason::BANNED,
        Denied::LockedOut { .. } => Reason::CONNECTION_RATE_EXCEEDED,
        Denied::TooManyConnections { .. } => Reason::QUOTA_EXCEEDED,
        Denied::Busy { .. } | Denied::NotReady { .. } => Reason::SERVER_BUSY,
    }
}

/// Returns the CONNACK if the broker accepted the client.
fn accepted(effects: &Effects) -> Option<&Connack> {
    if effects.unkept.is_some() || effects.close.is_some() {
        return None;
    }
    effects.replies.iter().find_map(|reply| match reply {
        Packet::Connack(connack) if !connack.reason.is_error() => Some(&**connack),
        _ => None,
    })
}

async fn refuse(stream: &mut Transport, answer: Answer, why: String) -> Unopened {
    if let Some((packet, version)) = answer {
        let mut bytes = BytesMut::new();
        if encode(&packet, version, &mut bytes).is_ok() {
            let told = async {
                stream.write_all(&bytes).await?;
                stream.flush().await?;
                ending::linger(stream).await
            };
            let _ = Pin::from(Box::new(told)).await;
        }
    }
    Unopened::Refused(why)
}
