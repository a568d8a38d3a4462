//! Answers gateways that join or renew their credentials. `tidegate_fleet::join` describes the exchange.
//!
//! A request goes through three steps: register the key, grant the permissions, create the token. Each step first
//! looks whether it is done, so the gateway's next request completes one that a crash has interrupted.
//!
//! The credentials include a *receipt*, the gateway's sealed copy of its registration. The gateway shows it in each
//! later request, so that a cloud which was restored from an older backup can register the key again.
//!
//! Operators decide who may join with `tokens`, `approval` and `gateway_changes`.

mod admission;
pub mod approval;
pub mod broker_tokens;
pub mod gateway_changes;
pub mod operators;
pub(super) mod permissions;
mod rate_limits;
pub mod refused;
pub mod restores;
pub mod seal;
mod secrets;
pub(super) mod tag_secrets;
pub mod tokens;
pub mod unknown_keys;

use std::hash::RandomState;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub use self::admission::{Verdict, admit};
use self::approval::KeyApprovals;
use self::broker_tokens::RENEWALS_PER_LIFETIME;
use self::permissions::{GrantFailure, Permissions};
use self::rate_limits::{Client, RateLimits};
use self::seal::Receipt;
pub(super) use self::secrets::JoinSecrets;
use self::tokens::name_token;
use super::state::membership::Refused;
use super::state::membership::record::{Change, Join, Permit};
use super::topics::{ControlTopics, KeysTopic, Replica, RequestError, Topic};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_fleet::join::{Credentials, Greeting, JoinRefusal, JoinReply, JoinRequest, JoinRequestError, ServerTime};

/// Time after which a gateway renews again if its permissions could not be checked. It renews earlier by itself if a
/// broker denies it.
const GRANT_RETRY: Duration = Duration::from_secs(6 * 3600);

/// Maximum number of records that one request adds for a registered key: a new machine, and a forgotten approval.
const RECORDS_MAX: usize = 2;

/// Time for which the gateway of a standalone waits while its cloud reads the topics, and the interval of its checks.
const START_WAIT_MAX: Duration = Duration::from_secs(60);
const START_POLL: Duration = Duration::from_millis(20);

/// The author of a record in the keys topic that no operator has asked for.
const NO_OPERATOR: &str = "";

/// The service behind `/v1/join`.
pub struct Joining {
    replica: Arc<Replica>,
    keys: Arc<KeysTopic>,
    /// `None` if gateways cannot join.
    secrets: Option<Arc<JoinSecrets>>,
    permissions: Arc<Permissions>,
    approvals: Arc<KeyApprovals>,
    limits: Mutex<RateLimits>,
    started: Instant,
    log: LogThrottle,
}

/// The reason why a request gets no [`JoinReply`].
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("gateways cannot join this server, because join.bundle_file is not set; \"tidegate init\" sets it up")]
    Off,
    #[error(transparent)]
    Invalid(#[from] InvalidRequestError),
    #[error("too many requests to join or renew; try again later")]
    TooMany(Duration),
    /// The reason names addresses and files, so only the log has it.
    #[error("the server cannot hand out credentials right now, and its log has the reason; try again later")]
    Unavailable(String),
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidRequestError {
    /// The body is no request, or its signature is wrong.
    #[error(transparent)]
    Unverified(JoinRequestError),
    #[error("the challenge is outdated; get a new one from GET /v1/join")]
    OutdatedChallenge,
    #[error("the gateway trusts a CA that the trust bundle does not list; get the bundle from GET /v1/join")]
    UnlistedCa,
}

impl Joining {
    pub(super) fn new(
        topics: &ControlTopics,
        secrets: Option<Arc<JoinSecrets>>,
        permissions: Arc<Permissions>,
        approvals: Arc<KeyApprovals>,
    ) -> Self {
        Self {
            replica: topics.replica.clone(),
            keys: topics.keys.clone(),
            secrets,
            permissions,
            approvals,
            limits: Mutex::new(RateLimits::new(RandomState::new())),
            started: Instant::now(),
            log: LogThrottle::default(),
        }
    }

    /// Returns the host under which gateways reach this server, if they can join it.
    pub fn server_host(&self) -> Option<String> {
        let signed = self.secrets.as_ref()?.bundle_file.current();
        let (host, _port) = signed.bundle.addresses.first()?.rsplit_once(':')?;
        Some(host.to_owned())
    }

    /// Answers `GET /v1/join` from a client that has version `known` of the trust bundle.
    pub fn greet(&self, known: &str) -> Result<Greeting, JoinError> {
        let secrets = self.secrets.as_ref().ok_or(JoinError::Off)?;
        let signed = secrets.bundle_file.current();
        let bundle = (signed.bundle.full_version() != known).then(|| signed.chain.encode());
        let clock = &self.replica.clock;
        let time = ServerTime { unix_ms: clock.unix_ms(), is_synchronized: clock.is_synchronized() };
        Ok(Greeting { challenge: secrets.seal.challenge(self.replica.now_ms()), bundle, time: Some(time) })
    }

    /// Answers `POST /v1/join`.
    pub async fn join(&self, body: &[u8], from: IpAddr) -> Result<JoinReply, JoinError> {
        self.respond(body, Some(from)).await
    }

    /// `from` is `None` for the gateway in this process.
    async fn respond(&self, body: &[u8], from: Option<IpAddr>) -> Result<JoinReply, JoinError> {
        let secrets = self.secrets.as_ref().ok_or(JoinError::Off)?;
        let answer = self.answer(secrets, body, from).await;
        if let Err(JoinError::Unavailable(reason)) = &answer
            && self.log.should_log(reason)
        {
            tracing::warn!(reason, "cannot hand out credentials to a gateway; it will try again");
        }
        answer
    }

    /// Like [`Self::join`], for the gateway in this process. It needs no operator, so any token is valid for its ID.
    pub async fn join_in_process(&self, body: &[u8]) -> Result<JoinReply, JoinError> {
        let started = Instant::now();
        while self.replica.is_starting() && started.elapsed() < START_WAIT_MAX {
            tokio::time::sleep(START_POLL).await;
        }
        let request = JoinRequest::verify(body).map_err(InvalidRequestError::Unverified)?;
        if let Some(secret) = &request.secret {
            self.keys.catch_up().await.map_err(unavailable)?;
            let token = name_token(secret, &request.gateway.as_str().into());
            self.keys.offer("standalone", Change::TokenCreated(token)).await.map_err(unavailable)?;
        }
        self.respond(body, None).await
    }

    async fn answer(&self, secrets: &JoinSecrets, body: &[u8], from: Option<IpAddr>) -> Result<JoinReply, JoinError> {
        let request = JoinRequest::verify(body).map_err(InvalidRequestError::Unverified)?;
        if !secrets.seal.is_fresh(&request.challenge, self.replica.now_ms()) {
            return Err(InvalidRequestError::OutdatedChallenge.into());
        }
        // A gateway that still trusts a former CA may be talking to a thief of that CA's key. The thief could relay
        // the request, and read the new tag secret in the reply.
        let cas = &secrets.bundle_file.current().bundle.cas;
        let is_listed = |fingerprint| cas.iter().any(|ca| ca.fingerprint() == fingerprint);
        if from.is_some() && !request.cas.iter().copied().all(is_listed) {
            return Err(InvalidRequestError::UnlistedCa.into());
        }
        let from = from.unwrap_or(Ipv4Addr::LOCALHOST.into());
        self.keys.require_read().map_err(unavailable)?;
        if request.secret.is_some() {
            self.replica.require_read(Topic::Log).map_err(unavailable)?;
        }
        let receipt = request.receipt.as_ref().and_then(|text| secrets.seal.open_receipt(text, &request.key));
        let admit = || self.replica.with(|state| admit(state, &request, receipt.as_ref(), self.replica.now_ms()));
        // This first decision only selects the rate limit, before the request causes any work in the broker.
        let client = match admit() {
            Ok(None) => Client::Registered(request.key.id()),
            Ok(Some(_)) | Err(Refused { reason: JoinRefusal::NameTaken, .. }) => Client::Invited(from),
            Err(_) => Client::Stranger(from),
        };
        self.charge(client)?;
        // The reader of the keys may be behind, as after a lost connection.
        self.keys.catch_up().await.map_err(unavailable)?;
        let reply = match admit() {
            Ok(None) => self.reply(secrets, &request, receipt.as_ref(), false).await?,
            Ok(Some(join)) => match self.register(join, from).await? {
                Ok(()) => self.reply(secrets, &request, receipt.as_ref(), true).await?,
                Err(refused) => refused.into(),
            },
            Err(refused) => refused.into(),
        };
        self.approvals.note(&request, &reply, from);
        if let JoinReply::Refused { detail: reason, .. } = &reply
            && self.log.should_log(&format!("{} {reason}", request.gateway))
        {
            tracing::warn!(gateway = request.gateway, key = %request.key.id(), %from, reason, "refused a gateway");
        }
        Ok(reply)
    }

    fn charge(&self, client: Client) -> Result<(), JoinError> {
        let mut limits = self.limits.lock();
        limits.charge(client, self.started.elapsed()).map_err(JoinError::TooMany)
    }

    /// Appends `join` to the keys topic. The inner error says why the record had no effect.
    async fn register(&self, mut join: Join, from: IpAddr) -> Result<Result<(), Refused>, JoinError> {
        // The cut marks the current end of the lanes. Events before it stay valid without a tag.
        if self.keys.may_have_untagged_events(&join.gateway) {
            join.cut = Some(self.keys.cut().await.map_err(unavailable)?);
        }
        join.shard = self.permissions.choose_shard().await.map_err(unavailable)?;
        let gateway = join.gateway.clone();
        let key = join.key.clone();
        let by_receipt = matches!(join.permit, Permit::Receipt { .. });
        let result = self.keys.append(NO_OPERATOR, Change::Joined(join)).await.map_err(unavailable)?;
        if self.replica.with(|state| state.members.claim(&gateway, &key).is_some()) {
            tracing::warn!(%gateway, key = %key.id(), %from, "another key claims this name, and waits for approval");
        } else if result.is_ok() {
            tracing::info!(%gateway, key = %key.id(), %from, by_receipt, "registered a gateway");
        }
        Ok(result)
    }

    /// Ends the replaced tag secrets of a gateway whose `request` shows that it uses the new one.
    async fn end_replaced_tag_secrets(&self, request: &JoinRequest) -> Result<(), RequestError> {
        let JoinRequest { key, tag_generation, .. } = request;
        let is_due = self.replica.with(|state| {
            let Some((_, _, registration)) = state.members.of_key(key) else { return false };
            registration.can_end_replaced_secrets() && *tag_generation == state.members.tag_generation()
        });
        if is_due {
            let cut = self.keys.cut().await?;
            let taken = Change::TagSecretTaken { key: key.clone(), generation: tag_generation.clone(), cut };
            self.keys.offer(NO_OPERATOR, taken).await?;
            tracing::info!(gateway = request.gateway, "ended a gateway's replaced tag secret");
        }
        Ok(())
    }

    /// Answers a key that is registered. `shown` is its receipt, and `is_new` says whether this request registered it.
    async fn reply(
        &self,
        secrets: &JoinSecrets,
        request: &JoinRequest,
        shown: Option<&Receipt>,
        is_new: bool,
    ) -> Result<JoinReply, JoinError> {
        let verdict =
            || self.replica.with(|state| Verdict::of(&secrets.seal, state, request, shown, self.replica.now_ms()));
        for _ in 0..RECORDS_MAX {
            let Verdict::Record(change) = verdict() else { break };
            self.keys.offer(NO_OPERATOR, change).await.map_err(unavailable)?;
        }

        // The gateway can work without the next two steps. If one fails, an early renewal repeats it.
        let mut renew_max = Duration::MAX;
        if let Err(error) = self.end_replaced_tag_secrets(request).await {
            if self.log.should_log(&error.to_string()) {
                tracing::warn!(%error, "cannot end a gateway's replaced tag secret; retrying at its next renewal");
            }
            renew_max = GRANT_RETRY;
        }
        if let Verdict::Credentials { receipt, role, .. } = verdict()
            && let Err(failure) = self.permissions.grant(&receipt.gateway, &role, is_new).await
        {
            let is_renewal = shown.is_some();
            self.tolerate_grant_failure(failure, is_renewal)?;
            renew_max = GRANT_RETRY;
        }

        // Read the generation before the tag secret. If both change in between, the gateway gets an outdated
        // generation and asks again.
        let tag_generation = self.replica.with(|state| state.members.tag_generation());
        // The key may have been revoked meanwhile.
        let (receipt, role, is_clone, clone_max) = match verdict() {
            Verdict::Reply(reply) => return Ok(reply),
            Verdict::Record(_) => return Err(unavailable("an operator changed the gateway during its request")),
            Verdict::Credentials { receipt, role, is_clone, renew_max } => (receipt, role, is_clone, renew_max),
        };
        let (token, renew_in) = self.broker_token(secrets, &role).await?;
        let shard = self.replica.with(|state| state.members.shard(&receipt.gateway));
        let gateways = self.replica.with(|state| state.members.registered());
        Ok(JoinReply::Granted(Credentials {
            shard: shard.0,
            retry_min_ms: retry_min_ms(gateways),
            is_metered: receipt.profile.is_metered,
            gateway: receipt.gateway.to_string(),
            token,
            receipt: secrets.seal.seal_receipt(&receipt),
            tag_secret: receipt.tag_secret,
            tag_generation,
            renew_in_s: renew_in.min(renew_max).min(clone_max).as_secs(),
            is_clone,
        }))
    }

    /// Logs a failed grant, or fails if a gateway that joins would have no permissions in the cloud's own cluster.
    ///
    /// A renewal goes on, because a gateway that delivers must not lose its token while the admin API is down.
    fn tolerate_grant_failure(&self, failure: GrantFailure, is_renewal: bool) -> Result<(), JoinError> {
        let reason = format!("cannot grant permissions in the broker: {}", failure.reason);
        if failure.is_own_cluster && !is_renewal {
            return Err(JoinError::Unavailable(reason));
        }
        if self.log.should_log(&reason) {
            tracing::warn!(reason, "gave a gateway its token without checking all of its permissions");
        }
        Ok(())
    }

    /// Returns a token for `role`, unless the cloud creates no broker tokens, and the time until its renewal.
    async fn broker_token(&self, secrets: &JoinSecrets, role: &str) -> Result<(Option<String>, Duration), JoinError> {
        let Some(tokens) = &secrets.broker_tokens else {
            return Ok((None, secrets.token_lifetime / RENEWALS_PER_LIFETIME));
        };
        // The embedded broker judges tokens by this time, which does not fall back to 1970.
        let now_ms = u64::try_from(self.replica.clock.own_ms()).unwrap_or(0);
        let token = tokens.create(role, secrets.token_lifetime, now_ms).await.map_err(unavailable)?;
        Ok((Some(token.secret.reveal().to_owned()), token.renew_in))
    }
}

/// Returns the time over which a fleet spreads its reconnects, so that 500 to 1,000 gateways connect per second.
///
/// The time is 1 ms per gateway. The number of gateways is first rounded up to 800, 1,600, 3,200 and so on, so that
/// the time rarely changes. A fleet of up to 800 needs no spreading, and gets 0.
fn retry_min_ms(gateways: usize) -> u64 {
    const SMALL_FLEET: u64 = 800;
    let rounded_up = (gateways as u64).div_ceil(SMALL_FLEET).next_power_of_two() * SMALL_FLEET;
    if rounded_up > SMALL_FLEET { rounded_up } else { 0 }
}

fn unavailable(reason: impl ToString) -> JoinError {
    JoinError::Unavailable(reason.to_string())
}
