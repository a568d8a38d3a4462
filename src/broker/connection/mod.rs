//! Serves one connection of Pulsar's binary protocol: the handshake, the keep-alive, and the loops that read and write.
//!
//! Requests that may wait (for the disk, or for another client) run beside the loop, so they delay no other request.

mod consumer;
mod input;
mod lookup;
mod newer;
mod session;

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use input::Input;
use pulsar::message::proto::{
    AuthData, CommandAuthChallenge, CommandAuthResponse, CommandConnect, CommandPing, ServerError, base_command::Type,
};
use session::Session;
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::{sleep_until, timeout};

use crate::auth::Identity;
use crate::broker::{Broker, PADDING_BYTES};
use crate::frame::{self, COMMAND_BYTES_MAX, Request};
use crate::listener::{Client, HANDSHAKE_TIMEOUT, Stream};
use crate::peer::{OUTPUT_BYTES_MAX, Peer, UNASKED};
use crate::refusal::Refusal;
use crate::roles::Permit;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_pulsar::wire::connection::VERSION;
use tidegate_pulsar::wire::keep_alive::{Announcement, Check, KeepAlive};

/// The longest keep-alive interval that a client may announce.
const ANNOUNCED_MAX: Duration = Duration::from_secs(1800);

/// The last protocol version before cluster migration and topic watchers.
const PROTOCOL_VERSION: i32 = 19;

/// Maximum size of the first frame, which arrives before the client is authenticated.
const CONNECT_BYTES_MAX: usize = 16 << 10;

/// Reading pauses when unanswered requests reach this many bytes. Each counts as at least [`REQUEST_BYTES_MIN`].
const WAITING_BYTES_MAX: usize = 1 << 20;
const REQUEST_BYTES_MIN: usize = 1 << 10;

/// Time in which a client must replace its expired token.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a paused connection checks whether it can read again.
const PAUSE: Duration = Duration::from_millis(100);

pub async fn serve(broker: &Broker, mut stream: Stream, client: &Client) -> io::Result<()> {
    let mut input = Input::new(&broker.receive_memory);
    let (Admitted { identity, peer, _permit, .. }, connect) =
        timeout(HANDSHAKE_TIMEOUT + client.slack, handshake(broker, &mut stream, &mut input, client)).await??;
    input.share = Some(broker.store.roles.account(&identity.role).receive_memory.clone());
    let announced = Announcement::parse(&connect.client_version);
    let session = Session::new(broker, client, peer.clone());
    let (reader, mut writer) = tokio::io::split(stream);
    let can_refresh = connect.feature_flags.is_some_and(|flags| flags.supports_auth_refresh());
    let client_pings_after = announced.keep_alive.unwrap_or_default().min(ANNOUNCED_MAX);
    let login = Login { expires: expiry(&identity), can_refresh, is_challenged: false };
    let ended = tokio::select! {
        ended = read(&session, reader, input, login, client_pings_after) => ended,
        ended = write(&session, &mut writer) => return ended,
        () = peer.close.cancelled() => Err(io::Error::other("the client was replaced, or has lost its permissions")),
    };
    if ended.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::FileTooLarge) {
        refusals::report(Limit::BrokerMessage, client.address.ip());
    }
    ended
}

struct Admitted {
    identity: Identity,
    peer: Arc<Peer>,
    /// Whether the role has no permissions, so that the client only learns the reason.
    is_denied: bool,
    _permit: Option<Permit>,
}

fn admit(broker: &Broker, client: &Client, connect: &CommandConnect) -> Result<Admitted, Refusal> {
    let token = connect.auth_data.as_deref().filter(|token| !token.is_empty());
    let identity = broker.authenticator.authenticate(token, client.certificate.as_deref())?;
    let account = broker.store.roles.account(&identity.role);
    let instance = Announcement::parse(&connect.client_version).instance;
    let peer = Arc::new(Peer::new(client.address, &account, broker.is_any_admin(&identity.role), instance));
    // The peer exists first, so that a revocation either fails this check or closes the connection.
    let is_denied = match broker.authorize_connection(&identity.role) {
        Err(refusal) if connect.client_version.starts_with("Tidegate-") => return Err(refusal),
        authorized => authorized.is_err(),
    };
    if !is_denied {
        client.stranger.trust();
    }
    // The slots of strangers count as free, because strangers give way.
    let free = (client.permit.free() + client.stranger.others()).checked_sub(client.capacity.reserved);
    // A broker without tokens takes every client for an admin, but gateways announce themselves.
    if free.is_none() && (peer.account.is_some() || instance.is_some()) {
        refusals::report(Limit::BrokerConnections, client.address.ip());
        let message = format!(
            "the embedded broker is full: it serves at most {} gateways; move to Pulsar with `tidegate broker migrate`",
            client.capacity.shared
        );
        return Err(Refusal::new(ServerError::TooManyRequests, message));
    }
    let permit = peer.account.as_ref().map(|account| account.connect(free.unwrap_or(0) as u64)).transpose()?;
    Ok(Admitted { identity, peer, is_denied, _permit: permit })
}

/// Answers the lookups of a role without permissions, until the time for the handshake ends. Pulsar's C++ client 4.2
/// ignores a refusal of the connection, and would report only a timeout.
async fn deny(session: &Session<'_>, stream: &mut Stream, input: &mut Input<'_>) -> io::Result<Infallible> {
    loop {
        match input.next(CONNECT_BYTES_MAX)? {
            Some(request) if [Type::Lookup as i32, Type::PartitionedMetadata as i32].contains(&request.kind) => {
                session.handle(&request).map_err(io::Error::other)?;
                stream.write_all(&session.peer.take_output().await.concat()).await?;
                stream.flush().await?;
            }
            Some(_) => return Err(io::Error::other("the client's role has no permissions")),
            None => input.read(stream).await?,
        }
    }
}

/// Authenticates the client. Also returns its request.
async fn handshake(
    broker: &Broker,
    stream: &mut Stream,
    input: &mut Input<'_>,
    client: &Client,
) -> io::Result<(Admitted, CommandConnect)> {
    let request = loop {
        match input.next(CONNECT_BYTES_MAX)? {
            Some(request) if request.kind == Type::Connect as i32 => break request,
            Some(_) => return Err(io::Error::other("the first command is not CONNECT")),
            None => input.read(stream).await?,
        }
    };
    let connect: CommandConnect = request.decode().map_err(io::Error::other)?;
    let admitted = admit(broker, client, &connect);
    let connected = newer::Connected {
        server_version: VERSION.to_owned(),
        protocol_version: Some(connect.protocol_version().min(PROTOCOL_VERSION)),
        max_message_size: i32::try_from(crate::broker::MESSAGE_BYTES_MAX).ok(),
        features: newer::Features { partitions_without_creation: true },
    };
    let response = match &admitted {
        Ok(_) => frame::encode(Type::Connected, &connected),
        Err(refusal) => frame::error(UNASKED, refusal.clone()),
    };
    stream.write_all(&response).await?;
    stream.flush().await?;
    let admitted = admitted.map_err(|refusal| io::Error::other(refusal.message))?;
    if admitted.is_denied {
        deny(&Session::new(broker, client, admitted.peer.clone()), stream, input).await?;
    }
    Ok((admitted, connect))
}

async fn read(
    session: &Session<'_>,
    mut stream: ReadHalf<Stream>,
    mut input: Input<'_>,
    mut login: Login,
    client_pings_after: Duration,
) -> io::Result<()> {
    let peer = &session.peer;
    let settings = &session.broker.settings;
    let frame_max = crate::broker::MESSAGE_BYTES_MAX + PADDING_BYTES + COMMAND_BYTES_MAX;
    let ping_after = client_pings_after + settings.keep_alive;
    let silence_max = ping_after + settings.keep_alive + session.client.slack;
    let mut keep_alive = KeepAlive::new(Instant::now());
    let mut requests = FuturesUnordered::new();
    let mut waiting_bytes = 0;
    loop {
        // The output only reaches this size if the client does not read its responses.
        let has_capacity =
            |waiting: usize| waiting < WAITING_BYTES_MAX && peer.queued_bytes() < OUTPUT_BYTES_MAX + frame_max;
        let mut needs_bytes = false;
        while !needs_bytes && has_capacity(waiting_bytes) {
            match input.next(frame_max)? {
                None => needs_bytes = true,
                Some(request) if request.kind == Type::Send as i32 => session.send(request).await?,
                Some(request) if request.kind == Type::AuthResponse as i32 => login.refresh(session, &request)?,
                Some(request) if request.kind == Type::Pong as i32 => {
                    keep_alive.pong(Instant::now());
                    peer.pong.notify_waiters();
                }
                Some(request) => {
                    let Some(later) = session.handle(&request).map_err(io::Error::other)? else { continue };
                    let bytes = request.command.len().max(REQUEST_BYTES_MIN);
                    waiting_bytes += bytes;
                    requests.push(later.map(move |()| bytes));
                }
            }
        }
        let mut deadline = keep_alive.deadline(ping_after, silence_max);
        if let Some(expires) = login.expires {
            deadline = deadline.min(expires);
        }
        if !needs_bytes {
            deadline = deadline.min(Instant::now() + PAUSE);
        }
        tokio::select! {
            biased;
            Some(bytes) = requests.next() => {
                waiting_bytes -= bytes;
                continue;
            }
            read = input.read(&mut stream), if needs_bytes => {
                read?;
                keep_alive.received(Instant::now());
                peer.reads.fetch_add(1, SeqCst);
            }
            () = sleep_until(deadline.into()) => {}
        }
        login.check(peer)?;
        match keep_alive.check(Instant::now(), ping_after, silence_max) {
            Check::Alive => {}
            Check::Ping => peer.send(Type::Ping, &CommandPing {}),
            Check::Dead(_) => return Err(io::Error::other("the client does not answer pings")),
        }
    }
}

async fn write(session: &Session<'_>, stream: &mut WriteHalf<Stream>) -> io::Result<()> {
    let mut turn = 0_usize;
    loop {
        let parts = session.peer.take_output().await;
        let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            match stream.write_vectored(rest).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut rest, written),
            }
        }
        stream.flush().await?;
        if session.peer.written(parts.iter().map(|part| part.len()).sum()) {
            turn = turn.wrapping_add(1);
            session.resume_consumers(turn);
        }
    }
}

/// The validity of a connection's token.
struct Login {
    expires: Option<Instant>,
    can_refresh: bool,
    is_challenged: bool,
}

impl Login {
    /// Asks for a new token when the current one expires, and fails if none arrives.
    fn check(&mut self, peer: &Peer) -> io::Result<()> {
        if self.expires.is_none_or(|expires| Instant::now() < expires) {
            return Ok(());
        }
        if self.is_challenged || !self.can_refresh {
            return Err(io::Error::other("the client's token has expired"));
        }
        self.expires = Some(Instant::now() + REFRESH_TIMEOUT);
        self.is_challenged = true;
        let refresh = AuthData { auth_method_name: Some("token".into()), auth_data: Some(b"PulsarAuthRefresh".into()) };
        let challenge = CommandAuthChallenge {
            server_version: Some(VERSION.to_owned()),
            challenge: Some(refresh),
            protocol_version: Some(PROTOCOL_VERSION),
        };
        peer.send(Type::AuthChallenge, &challenge);
        Ok(())
    }

    fn refresh(&mut self, session: &Session<'_>, request: &Request) -> io::Result<()> {
        let response: CommandAuthResponse = request.decode().map_err(io::Error::other)?;
        let token = response.response.and_then(|data| data.auth_data).unwrap_or_default();
        let identity = session.broker.authenticator.authenticate(Some(&token), None);
        let identity = identity.map_err(|refusal| io::Error::other(refusal.message))?;
        if identity.role != *session.peer.role {
            return Err(io::Error::other("the client's new token has another role"));
        }
        self.expires = expiry(&identity);
        self.is_challenged = false;
        Ok(())
    }
}

fn expiry(identity: &Identity) -> Option<Instant> {
    Instant::now().checked_add(identity.valid_for?)
}
