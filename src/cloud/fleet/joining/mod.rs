//! Answers gateways that join or renew their credentials. `tidegate_fleet::join` describes the exchange.
//!
//! A request goes through three steps: register the key, grant the permissions, create the token. Each step first
//! looks whether it is done, so the gateway's next request completes one that a crash has interrupted.

pub(crate) mod approval;
mod broker_tokens;
mod bundle_file;
pub(crate) mod gateway_changes;
pub(super) mod permissions;
mod rate_limits;
pub mod seal;
pub(crate) mod tag_secrets;
pub mod unknown_keys;

use std::hash::RandomState;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use self::broker_tokens::BrokerTokens;
use self::bundle_file::BundleFile;
pub(crate) use self::bundle_file::SignedBundle;
use self::gateway_changes::name_token;
use self::permissions::GrantFailure;
use self::rate_limits::{Client, RateLimits};
use self::seal::{Receipt, Seal};
use self::unknown_keys::UnknownKeys;
use crate::fleet::rollouts::operator_requests::RequestError;
use crate::fleet::state::ControlState;
use crate::fleet::state::membership::record::{Change, Generation, Join, Permit};
use crate::fleet::state::membership::{Refused, Standing};
use crate::fleet::state::rollout::GatewayName;
use crate::fleet::{Control, LOG, SetupError};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::random;
use tidegate_config::CloudConfig;
use tidegate_fleet::join::{Credentials, Greeting, JoinRefusal, JoinReply, JoinRequest, JoinToken, SharedSecret};
use tidegate_pulsar::names::Shard;
use tidegate_pulsar::token;

/// Time after which a gateway renews again if its permissions could not be checked. It renews earlier by itself if a
/// broker denies it.
const GRANT_RETRY: Duration = Duration::from_secs(6 * 3600);

/// Shortest and longest interval at which a machine asks whether an operator has decided about it.
const ASK_MIN: Duration = Duration::from_secs(2);
const ASK_MAX: Duration = Duration::from_secs(3600);

/// Time for which the gateway of a standalone waits while its cloud reads the topics, and the interval of its checks.
const START_WAIT_MAX: Duration = Duration::from_secs(60);
const START_POLL: Duration = Duration::from_millis(20);

/// The settings and secrets of `[join]`.
pub struct Joining {
    bundle: BundleFile,
    seal: Seal,
    tokens: Option<BrokerTokens>,
    generation: Generation,
    token_lifetime: Duration,
    limits: Mutex<RateLimits>,
    unknown_keys: Mutex<UnknownKeys>,
    started: Instant,
    log: LogThrottle,
}

/// Why a request gets no [`JoinReply`].
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("gateways cannot join this cloud, because join.bundle_file is not set; \"tidegate init\" sets it up")]
    Off,
    #[error("{0}")]
    Invalid(String),
    #[error("too many requests to join or renew; try again later")]
    TooMany(Duration),
    /// The reason names addresses and files, so only the log has it.
    #[error("the cloud cannot hand out credentials right now, and its log has the reason; try again later")]
    Unavailable(String),
}

/// What a registered key gets.
pub enum Verdict {
    Reply(JoinReply),
    /// The keys topic lacks something that the request shows.
    Record(Change),
    Credentials {
        receipt: Receipt,
        role: String,
        is_clone: bool,
        renew_in: Duration,
    },
}

impl Joining {
    /// Reads the files of `[join]`. Returns `None` if gateways cannot join.
    pub fn of(config: &CloudConfig) -> Result<Option<Self>, SetupError> {
        let (Some(bundle), Some(secret)) = (&config.join.bundle_file, &config.join.secret_file) else {
            return Ok(None);
        };
        let failed = |key, path: &Path, why| SetupError::File { key, path: path.to_owned(), why };
        let bundle = BundleFile::open(bundle).map_err(|why| failed("join.bundle_file", bundle, why))?;
        let seal =
            Seal::new(&token::read_secret(secret).map_err(|why| failed("join.secret_file", secret, why.to_string()))?);
        let tokens = BrokerTokens::of(config)?;
        Ok(Some(Self {
            bundle,
            generation: seal.generation(tokens.as_ref().and_then(BrokerTokens::key_fingerprint)),
            seal,
            tokens,
            token_lifetime: config.join.token_lifetime,
            limits: Mutex::new(RateLimits::new(RandomState::new())),
            unknown_keys: Mutex::default(),
            started: Instant::now(),
            log: LogThrottle::default(),
        }))
    }

    /// Returns the last valid content of `join.bundle_file`.
    pub(crate) fn bundle(&self) -> Arc<SignedBundle> {
        self.bundle.current()
    }

    pub fn has_broker_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    /// Returns the string for `tidegate join`, with the address, CA and root key of the current trust bundle.
    pub fn token(&self, secret: SharedSecret, gateway: Option<&GatewayName>) -> JoinToken {
        self.bundle.current().token(secret, gateway.map(GatewayName::to_string))
    }

    pub fn rename_secret(&self, nonce: &str) -> SharedSecret {
        self.seal.rename_secret(nonce)
    }
}

impl Verdict {
    /// Decides about a request that [`admit`] has let through. `shown` is its receipt.
    pub fn of(
        seal: &Seal,
        token_lifetime: Duration,
        state: &ControlState,
        request: &JoinRequest,
        shown: Option<&Receipt>,
        now_ms: u64,
    ) -> Self {
        let JoinRequest { key, hardware, .. } = request;
        let ask_in = |since_ms| (Duration::from_millis(now_ms.saturating_sub(since_ms)) / 4).clamp(ASK_MIN, ASK_MAX);
        let pending = |since_ms| Verdict::Reply(JoinReply::Pending { retry_in_s: ask_in(since_ms).as_secs() });
        let Some((gateway_name, gateway, registration)) = state.members.of_key(key) else {
            let claim = shown.and_then(|receipt| state.members.claim(&receipt.gateway, key));
            return claim.map_or_else(|| Verdict::Reply(Refused::revoked().into()), |own| pending(own.first_seen_ms));
        };
        if let Some((name, mover)) = state.members.rename_of(registration, hardware, now_ms) {
            let (secret, retires_key) = (seal.rename_secret(&mover.nonce), mover.hardware.is_none());
            return Verdict::Reply(JoinReply::Renamed { gateway: name.to_string(), secret, retires_key });
        }
        if gateway.standing == Standing::Retired {
            return Verdict::Reply(Refused::revoked().into());
        }
        let machine = registration.machine(hardware);
        if registration.lacks(hardware) {
            return Verdict::Record(Change::MachineSeen { key: key.clone(), hardware: hardware.clone() });
        }
        let Some(role) = gateway.role(gateway_name) else {
            // Only an approved key has learned its tag secret, so the backup is older than the approval.
            return match shown.is_some_and(|receipt| receipt.tag_secret.digest() == registration.tag_secret.digest()) {
                true => Verdict::Record(Change::Approved { key: key.clone(), machine: None, cut: None }),
                false => pending(registration.joined_ms),
            };
        };
        let (is_clone, usual) = (registration.is_clone(hardware), token_lifetime / 3);
        let renew_in = if is_clone { ask_in(machine.map_or(0, |own| own.first_seen_ms)).min(usual) } else { usual };
        let receipt = Receipt {
            gateway: gateway_name.clone(),
            key: key.clone(),
            profile: gateway.profile.clone(),
            tag_secret: registration.tag_secret.clone(),
            hardware: registration.machines.first().map(|first| first.hardware.clone()).unwrap_or_default(),
            joined_ms: registration.joined_ms,
            token: gateway.token,
        };
        Verdict::Credentials { receipt, role, is_clone, renew_in }
    }
}

impl Control {
    /// Answers `GET /v1/join` from a client that has version `known` of the trust bundle.
    pub fn greet(&self, known: &str) -> Result<Greeting, JoinError> {
        let joining = self.0.joining.as_ref().ok_or(JoinError::Off)?;
        let signed = joining.bundle();
        let bundle = (signed.bundle.full_version() != known).then(|| signed.chain.encode());
        Ok(Greeting { challenge: joining.seal.challenge(self.now_ms()), bundle })
    }

    /// Answers `POST /v1/join`.
    pub async fn join(&self, body: &[u8], from: IpAddr) -> Result<JoinReply, JoinError> {
        self.respond(body, Some(from)).await
    }

    /// `from` is `None` for the gateway in this process.
    async fn respond(&self, body: &[u8], from: Option<IpAddr>) -> Result<JoinReply, JoinError> {
        let joining = self.0.joining.as_ref().ok_or(JoinError::Off)?;
        let answer = self.answer(joining, body, from).await;
        self.0.metrics.join_answered(&answer);
        match &answer {
            Err(JoinError::Unavailable(reason)) if joining.log.should_log(reason) => {
                tracing::warn!(reason, "cannot hand out credentials to a gateway; it will try again");
            }
            _ => {}
        }
        answer
    }

    /// Like [`Self::join`], for the gateway in this process. It needs no operator, so any token is valid for its name.
    pub async fn join_in_process(&self, body: &[u8]) -> Result<JoinReply, JoinError> {
        let started = Instant::now();
        while self.is_starting() && started.elapsed() < START_WAIT_MAX {
            tokio::time::sleep(START_POLL).await;
        }
        let request = JoinRequest::verify(body).map_err(|e| JoinError::Invalid(e.to_string()))?;
        if let Some(secret) = &request.secret {
            self.catch_up_with_keys().await.map_err(unavailable)?;
            let token = name_token(secret, &request.gateway.as_str().into());
            drop(self.record("standalone", Change::TokenCreated(token)).await.map_err(unavailable)?);
        }
        self.respond(body, None).await
    }

    async fn answer(&self, joining: &Joining, body: &[u8], from: Option<IpAddr>) -> Result<JoinReply, JoinError> {
        let request = JoinRequest::verify(body).map_err(|e| JoinError::Invalid(e.to_string()))?;
        if !joining.seal.is_fresh(&request.challenge, self.now_ms()) {
            return Err(JoinError::Invalid("the challenge is outdated; get a new one from GET /v1/join".to_owned()));
        }
        // The thief of a former CA's key could have passed the request on, to read the new tag secret.
        let signed = joining.bundle();
        if from.is_some() && !request.cas.iter().all(|ca| signed.bundle.cas.iter().any(|own| own.fingerprint() == *ca))
        {
            let text = "the gateway trusts a CA that the trust bundle does not list; get the bundle from GET /v1/join";
            return Err(JoinError::Invalid(text.to_owned()));
        }
        let from = from.unwrap_or(Ipv4Addr::LOCALHOST.into());
        self.require_keys().map_err(unavailable)?;
        if request.secret.is_some() {
            self.require_read(LOG, "the rollout log").map_err(unavailable)?;
        }
        let receipt = request.receipt.as_ref().and_then(|text| joining.seal.open_receipt(text, &request.key));
        let admit = || self.with(|state| admit(state, &request, receipt.as_ref(), self.now_ms()));
        let client = match admit() {
            Ok(None) => Client::Registered(request.key.id()),
            Ok(Some(_)) | Err(Refused { reason: JoinRefusal::NameTaken, .. }) => Client::Invited(from),
            Err(_) => Client::Stranger(from),
        };
        let charged =
            joining.limits.lock().unwrap_or_else(PoisonError::into_inner).charge(client, joining.started.elapsed());
        charged.map_err(JoinError::TooMany)?;
        // Another process may just have created the token, or revoked the key.
        self.catch_up_with_keys().await.map_err(unavailable)?;
        let registered = match admit() {
            Ok(Some(join)) => self.register(join, from).await?.map(|()| true),
            known => known.map(|_| false),
        };
        let reply = match registered {
            Ok(is_new) => self.reply(joining, &request, receipt.as_ref(), is_new).await?,
            Err(refused) => refused.into(),
        };
        joining.unknown_keys().note(&request, &reply, from, self.now_ms());
        if let JoinReply::Refused { detail: reason, .. } = &reply
            && joining.log.should_log(&format!("{} {reason}", request.gateway))
        {
            tracing::warn!(gateway = request.gateway, key = %request.key.id(), %from, reason, "refused a gateway");
        }
        Ok(reply)
    }

    async fn register(&self, mut join: Join, from: IpAddr) -> Result<Result<(), Refused>, JoinError> {
        if self.may_have_untagged_events(&join.gateway) {
            join.cut = Some(self.cut().await.map_err(unavailable)?);
        }
        join.shard = self.choose_shard().await.map_err(unavailable)?;
        let (gateway, key, by_receipt) =
            (join.gateway.clone(), join.key.clone(), matches!(join.permit, Permit::Receipt { .. }));
        let result = self.record("", Change::Joined(join)).await.map_err(unavailable)?;
        if self.with(|state| state.members.claim(&gateway, &key).is_some()) {
            tracing::warn!(%gateway, key = %key.id(), %from, "another key claims this name, and waits for approval");
        } else if result.is_ok() {
            tracing::info!(%gateway, key = %key.id(), %from, by_receipt, "registered a gateway");
        }
        Ok(result)
    }

    /// Returns whether a gateway on its own may have delivered under the name. Joining must not make those events forged.
    pub(crate) fn may_have_untagged_events(&self, gateway: &GatewayName) -> bool {
        !self.0.is_join_required
            && self.with(|state| state.members.get(gateway).is_none_or(|known| !known.has_joined()))
    }

    async fn choose_shard(&self) -> Result<Shard, RequestError> {
        let last = self.0.permissions.last_shard().await.map_err(|e| RequestError::Unavailable(e.to_string()))?;
        Ok(self.with(|state| state.members.choose_shard(last, random::bits())))
    }

    async fn reply(
        &self,
        joining: &Joining,
        request: &JoinRequest,
        shown: Option<&Receipt>,
        is_new: bool,
    ) -> Result<JoinReply, JoinError> {
        let verdict = || {
            self.with(|state| Verdict::of(&joining.seal, joining.token_lifetime, state, request, shown, self.now_ms()))
        };
        // A request can show a new machine and an approval.
        for _ in 0..2 {
            let Verdict::Record(change) = verdict() else { break };
            drop(self.record("", change).await.map_err(unavailable)?);
        }
        let mut renew_max = Duration::MAX;
        if let Err(error) = self.end_replaced_tag_secrets(request).await {
            if joining.log.should_log(&error.to_string()) {
                tracing::warn!(%error, "cannot end a gateway's replaced tag secret; retrying at its next renewal");
            }
            renew_max = GRANT_RETRY;
        }
        if let Verdict::Credentials { receipt, role, .. } = verdict()
            && let Err(GrantFailure { reason, is_own_cluster }) = self.grant(&receipt.gateway, &role, is_new).await
        {
            let reason = format!("cannot grant permissions in the broker: {reason}");
            // A gateway that delivers must not lose its token because the admin API is down.
            if is_own_cluster && shown.is_none() {
                return Err(JoinError::Unavailable(reason));
            }
            if joining.log.should_log(&reason) {
                tracing::warn!(reason, "gave a gateway its token without checking all of its permissions");
            }
            renew_max = GRANT_RETRY;
        }
        // Read before the secret, so that a change in between makes the gateway ask again.
        let tag_generation = self.with(|state| state.members.tag_generation());
        // The key may have been revoked meanwhile.
        let (receipt, role, is_clone, renew_in) = match verdict() {
            Verdict::Reply(reply) => return Ok(reply),
            Verdict::Record(_) => return Err(unavailable("an operator changed the gateway during its request")),
            Verdict::Credentials { receipt, role, is_clone, renew_in } => (receipt, role, is_clone, renew_in),
        };
        let token = match &joining.tokens {
            Some(tokens) => {
                Some(tokens.create(&role, joining.token_lifetime, self.now_ms()).await.map_err(unavailable)?)
            }
            None => None,
        };
        let (shard, gateways) =
            self.with(|state| (state.members.shard(&receipt.gateway).0, state.members.registered()));
        Ok(JoinReply::Granted(Credentials {
            shard,
            retry_min_ms: retry_min_ms(gateways),
            gateway: receipt.gateway.to_string(),
            token,
            receipt: joining.seal.seal_receipt(&receipt),
            tag_secret: receipt.tag_secret,
            tag_generation,
            renew_in_s: renew_in.min(renew_max).as_secs(),
            is_clone,
        }))
    }
}

/// Returns the registration that `request` asks for, or `None` if the keys topic has it. Cut and shard are
/// placeholders.
pub fn admit(
    state: &ControlState,
    request: &JoinRequest,
    receipt: Option<&Receipt>,
    now_ms: u64,
) -> Result<Option<Join>, Refused> {
    let (members, key) = (&state.members, &request.key);
    if members.is_revoked(key) {
        return Err(Refused::revoked());
    }
    if members.of_key(key).is_some() {
        return Ok(None);
    }
    let join = |gateway: GatewayName, hardware: &str, permit| {
        let tag_secret = receipt.map_or_else(|| SharedSecret::new(random::bytes()), |own| own.tag_secret.clone());
        let is_assigned =
            state.rollouts.assignment(&gateway).is_some() || state.rollouts.rollout_of(&gateway).is_some();
        let (key, hardware, shard) = (key.clone(), hardware.to_owned(), Default::default());
        let join = Join { gateway, key, hardware, tag_secret, permit, cut: None, is_assigned, shard };
        members.check_join(&join, now_ms).map(|()| join)
    };
    match (receipt, &request.secret) {
        // A token does not help a refused receipt. A gateway that gets a new token sends none.
        (Some(Receipt { gateway, hardware, profile, joined_ms, token, .. }), _) => {
            let permit = Permit::Receipt { profile: profile.clone(), joined_ms: *joined_ms, token: *token };
            Ok(Some(join(gateway.clone(), hardware, permit)?).filter(|_| members.claim(gateway, key).is_none()))
        }
        (None, Some(secret)) => {
            join(request.gateway.as_str().into(), &request.hardware, Permit::Token(secret.digest())).map(Some)
        }
        (None, None) => {
            let text =
                "this cloud does not know the gateway's key; approve the key that \"tidegate gateways list\" lists";
            Err(Refused::new(JoinRefusal::UnknownKey, text))
        }
    }
}

/// Returns the time in which a fleet reconnects at 500 to 1,000 gateways per second. It doubles in steps, like the
/// waits of a gateway, so that it rarely changes.
fn retry_min_ms(gateways: usize) -> u64 {
    const STEP: u64 = 800;
    let steps = (gateways as u64).div_ceil(STEP).next_power_of_two();
    if steps > 1 { steps * STEP } else { 0 }
}

fn unavailable(reason: impl ToString) -> JoinError {
    JoinError::Unavailable(reason.to_string())
}

impl From<Refused> for JoinReply {
    fn from(Refused { reason, detail }: Refused) -> Self {
        Self::Refused { reason, detail }
    }
}
