//! Handles the operators' requests about join tokens and about which machine has which name.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::{JoinError, Joining};
use crate::audit::AuditAction;
use crate::fleet::rollouts::operator_requests::RequestError;
use crate::fleet::state::membership::record::{
    Change, Exclusion, ExclusionKind, Mover, Profile, Record, TokenSpec, token_id,
};
use crate::fleet::state::membership::{Gateway, Refused, Registration, Standing, Token};
use crate::fleet::state::rollout::{EventKind, GatewayName};
use crate::fleet::views::time;
use crate::fleet::{AppendError, Control, KEYS};
use crate::store::lane_monitor::GatewayPattern;
use crate::topics::{Cut, OutgoingMessage};
use tidegate_api::members::{
    ApproveRequest, GatewayChange, JoinTokenRequest, ReplaceRequest, SetRequest, TokenRevocation, TokenView,
};
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::random;
use tidegate_config::gateway_name;
use tidegate_config::units::parse_duration;
use tidegate_fleet::join::SharedSecret;

const DAY: Duration = Duration::from_secs(86_400);

/// Default and maximum lifetime of a join token.
const EXPIRES_IN: Duration = DAY.saturating_mul(30);
const EXPIRES_IN_MAX: Duration = DAY.saturating_mul(3650);

/// Time for which a request waits for the broker. The work then goes on in the background.
const CLEANUP_WAIT_MAX: Duration = Duration::from_secs(20);

/// Time for which a removal waits until the sinks have closed the gateway's streams.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(3);

fn token_view(token: &Token, now_ms: u64) -> TokenView {
    let spec = &token.spec;
    TokenView {
        id: spec.id(),
        token: None,
        state: token.state(now_ms),
        groups: spec.profile.groups.clone(),
        labels: spec.profile.labels.clone(),
        uses: token.uses,
        uses_max: spec.uses_max,
        expires_at: spec.expires_ms.map(time),
        require_approval: spec.needs_approval,
        gateway: spec.gateway.as_ref().map(GatewayName::to_string),
        by: token.by.clone(),
        at: time(token.created_ms),
    }
}

fn gateway_change(gateway: &GatewayName, warnings: Vec<String>) -> GatewayChange {
    GatewayChange { gateway: gateway.to_string(), token: None, warnings }
}

impl Control {
    pub async fn create_token(&self, request: &JoinTokenRequest, by: &str) -> Result<TokenView, RequestError> {
        let invalid = |text: &str| Err(RequestError::Invalid(text.to_owned()));
        let expires_in = match request.expires_in.as_deref().map(parse_duration) {
            None => EXPIRES_IN,
            Some(Ok(time)) if !time.is_zero() && time <= EXPIRES_IN_MAX => time,
            _ => return invalid("invalid time until the token expires; use one such as 12h, of at most 3650d"),
        };
        if request.uses == Some(0) {
            return invalid("a token with 0 uses is useless; allow at least 1");
        }
        let profile = Profile::default().changed(Some(&request.groups), &request.labels);
        profile.check().map_err(RequestError::Invalid)?;
        let (joining, secret) = (self.joining()?, SharedSecret::new(random::bytes()));
        let spec = TokenSpec {
            digest: secret.digest(),
            profile,
            uses_max: request.uses,
            expires_ms: Some(self.now_ms() + millis(expires_in)),
            needs_approval: request.require_approval,
            gateway: None,
            mover: None,
        };
        self.catch_up_with_keys().await?;
        self.change(by, Change::TokenCreated(spec.clone())).await?;
        let view = token_view(&self.token(&spec.id())?, self.now_ms());
        Ok(TokenView { token: Some(joining.token(secret, None).reveal()), ..view })
    }

    /// Returns all join tokens, newest first.
    pub async fn tokens(&self) -> Result<Vec<TokenView>, RequestError> {
        self.catch_up_with_keys().await?;
        Ok(self.with(|state| {
            let mut all: Vec<&Token> = state.members.tokens().collect();
            all.sort_by_key(|token| std::cmp::Reverse(token.created_ms));
            all.into_iter().map(|token| token_view(token, self.now_ms())).collect()
        }))
    }

    /// Revokes a token, and `with_gateways` also every gateway that came with it.
    pub async fn revoke_token(&self, id: &str, with_gateways: bool, by: &str) -> Result<TokenRevocation, RequestError> {
        self.catch_up_with_keys().await?;
        // A restored cloud knows a later token only from the receipts of its gateways.
        let named = self.with(|state| {
            state.members.after(None).filter_map(|(_, gateway)| gateway.token).find(|token| token_id(token) == id)
        });
        let token = named.map_or_else(|| self.token(id).map(|token| token.spec.digest), Ok)?;
        let gateways = self.with(|state| state.members.of_token(&token)).iter().map(GatewayName::to_string).collect();
        if !with_gateways {
            self.change(by, Change::TokenRevoked(token)).await?;
            return Ok(TokenRevocation { gateways, warnings: Vec::new() });
        }
        self.change(by, Change::GatewaysRevoked { token, cut: self.cut().await? }).await?;
        Ok(TokenRevocation { gateways, warnings: self.wait_for_cleanup().await })
    }

    pub async fn set_gateway(
        &self,
        gateway: &GatewayName,
        request: SetRequest,
        by: &str,
    ) -> Result<GatewayChange, RequestError> {
        let SetRequest { groups, labels } = request;
        Profile::default().changed(groups.as_deref(), &labels).check().map_err(RequestError::Invalid)?;
        self.catch_up_with_keys().await?;
        let mut warnings = self.unknown_name_warning(gateway);
        self.change(by, Change::Described { gateway: gateway.clone(), groups, labels }).await?;
        let problem = self.with(|state| state.layer_change(gateway).err());
        warnings.extend(problem.map(|why| format!("{gateway} keeps its configuration, because {why}")));
        Ok(gateway_change(gateway, warnings))
    }

    pub async fn approve(
        &self,
        name: &GatewayName,
        request: &ApproveRequest,
        by: &str,
    ) -> Result<GatewayChange, RequestError> {
        self.catch_up_with_keys().await?;
        if let Some(id) = &request.key {
            if request.machine.is_some() || request.new_name.is_some() {
                return Err(RequestError::Invalid("key excludes machine and as; send only one of them".to_owned()));
            }
            let mut warnings = self.unknown_name_warning(name);
            self.change(by, self.approval_of_key(name, id).await?).await?;
            if self.with(|state| state.members.groups(name).is_empty()) {
                warnings.push(format!(
                    "{name} is in no group, so it refuses the devices of its former groups; add it to them with \
                     \"tidegate gateways set {name} --group GROUP\""
                ));
            }
            warnings.extend(self.wait_for_cleanup().await);
            return Ok(gateway_change(name, warnings));
        }
        let claimant = self.with(|state| {
            let gateway = state.members.get(name).filter(|gateway| gateway.standing != Standing::Pending)?;
            Some(gateway.claim.as_ref()?.join.key.clone())
        });
        if let (Some(key), None, None) = (claimant, &request.machine, &request.new_name) {
            let mut warnings = vec![format!("{name} now has the key {}, and its former key is revoked", key.id())];
            self.change(by, Change::ClaimApproved { gateway: name.clone(), key, cut: self.cut().await? }).await?;
            warnings.extend(self.wait_for_cleanup().await);
            return Ok(gateway_change(name, warnings));
        }
        let (gateway, registration) = self.registered(name)?;
        let has_clones = registration.machines.len() > 1;
        if has_clones
            && request.machine.is_none()
            && (request.new_name.is_some() || gateway.standing == Standing::Joined)
        {
            let text = format!(
                "{name} has several machines; choose one with --machine (see \"tidegate gateways show {name}\")"
            );
            return Err(RequestError::Conflict(text));
        }
        let Some(new_name) = &request.new_name else {
            let cut = if self.may_have_untagged_events(name) { Some(self.cut().await?) } else { None };
            self.change(by, Change::Approved { key: registration.key, machine: request.machine.clone(), cut }).await?;
            return Ok(gateway_change(name, Vec::new()));
        };
        let new_name = GatewayName::from(gateway_name(new_name).map_err(|e| RequestError::Invalid(e.to_string()))?);
        let is_only = |hardware: &String| !has_clones && registration.machine(hardware).is_some();
        let hardware = request.machine.clone().filter(|hardware| !is_only(hardware));
        let keeps_key = hardware.as_ref().map(|_| {
            format!(
                "that machine has had the key of {name}, and can go on using a copy; unless you trust it, run \
                 \"tidegate gateways replace {name}\" once it has its new name"
            )
        });
        if let Some(spec) = self.move_token(name, &registration, hardware, &new_name)? {
            self.change(by, Change::Renamed(spec)).await?;
        }
        Ok(gateway_change(name, keeps_key.into_iter().chain(self.wait_for_cleanup().await).collect()))
    }

    pub async fn revoke_gateway(&self, gateway: &GatewayName, by: &str) -> Result<GatewayChange, RequestError> {
        self.catch_up_with_keys().await?;
        self.exclude(gateway, ExclusionKind::Revoke, by).await
    }

    pub async fn remove_gateway(&self, gateway: &GatewayName, by: &str) -> Result<GatewayChange, RequestError> {
        self.catch_up_with_keys().await?;
        let change = self.exclude(gateway, ExclusionKind::Remove, by).await?;
        // A stream that stays open shows in the audit, where the operator can close it.
        let lanes = self.0.lanes.iter().filter(|lane| !lane.is_standby() && lane.unavailable_reason().is_none());
        let closed = lanes.map(|lane| lane.request(AuditAction::CloseIfComplete, GatewayPattern(gateway.to_string())));
        let _ = tokio::time::timeout(CLOSE_WAIT_MAX, join_all(closed)).await;
        Ok(change)
    }

    pub async fn replace(
        &self,
        gateway: &GatewayName,
        request: &ReplaceRequest,
        by: &str,
    ) -> Result<GatewayChange, RequestError> {
        self.catch_up_with_keys().await?;
        if let Some(other) = &request.with {
            let other = GatewayName::from(gateway_name(other).map_err(|e| RequestError::Invalid(e.to_string()))?);
            return match self.move_token(&other, &self.registered(&other)?.1, None, gateway)? {
                Some(spec) => {
                    self.renumber_above(gateway, &other, by).await?;
                    self.exclude(gateway, ExclusionKind::Replace(Some(spec.into())), by).await
                }
                None => Ok(gateway_change(gateway, self.wait_for_cleanup().await)),
            };
        }
        let secret = SharedSecret::new(random::bytes());
        let spec = TokenSpec { expires_ms: Some(self.now_ms() + millis(EXPIRES_IN)), ..name_token(&secret, gateway) };
        let token = self.0.joining.as_ref().map(|joining| joining.token(secret, Some(gateway)).reveal());
        let change = self.exclude(gateway, ExclusionKind::Replace(token.is_some().then(|| spec.into())), by).await?;
        Ok(GatewayChange { token, ..change })
    }

    /// Assigns `gateway` its document again if `other` got a later assignment. The machine of `other` would otherwise
    /// reject the assignment of `gateway` as outdated.
    async fn renumber_above(&self, gateway: &GatewayName, other: &GatewayName, by: &str) -> Result<(), RequestError> {
        let target = self.with(|state| {
            let (own, others) = (state.rollouts.assignment(gateway)?, state.rollouts.assignment(other)?);
            (others.number >= own.number).then(|| state.rollouts.kept_document(gateway, None).unwrap_or(own.stack))
        });
        let Some(target) = target else { return Ok(()) };
        self.append_as_operator(by, EventKind::Assigned { gateways: vec![gateway.clone()], target }).await.map(drop)
    }

    async fn exclude(
        &self,
        gateway: &GatewayName,
        kind: ExclusionKind,
        by: &str,
    ) -> Result<GatewayChange, RequestError> {
        let mut warnings = self.unknown_name_warning(gateway);
        let exclusion = Exclusion { gateway: gateway.clone(), kind, cut: self.cut().await? };
        self.change(by, Change::Excluded(Box::new(exclusion))).await?;
        warnings.extend(self.wait_for_cleanup().await);
        Ok(gateway_change(gateway, warnings))
    }

    /// Returns the token with which a machine of `from` takes the name `to`, or `None` if it has one already.
    fn move_token(
        &self,
        from: &GatewayName,
        registration: &Registration,
        hardware: Option<String>,
        to: &GatewayName,
    ) -> Result<Option<TokenSpec>, RequestError> {
        let is_moving = self.with(|state| {
            let mut renames = state.members.renames(registration, self.now_ms());
            renames.any(|(name, mover)| name == to && mover.hardware == hardware)
        });
        let mover = Mover { gateway: from.clone(), key: registration.key.clone(), hardware, nonce: random::hex16() };
        let secret = self.joining()?.rename_secret(&mover.nonce);
        Ok((!is_moving).then(|| TokenSpec { mover: Some(mover), ..name_token(&secret, to) }))
    }

    /// Returns warnings about the work in the broker that is not done.
    async fn wait_for_cleanup(&self) -> Vec<String> {
        let reason = match tokio::time::timeout(CLEANUP_WAIT_MAX, self.clean_up()).await {
            Ok(Ok(remarks)) => return remarks,
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("it took more than {} s", CLEANUP_WAIT_MAX.as_secs()),
        };
        vec![format!(
            "the permissions and topics in the broker are not changed yet, and the cloud keeps trying: {reason}"
        )]
    }

    fn unknown_name_warning(&self, gateway: &GatewayName) -> Vec<String> {
        let is_known = self.with(|state| {
            state.members.get(gateway).is_some()
                || state.fleet.get(gateway).is_some()
                || state.rollouts.assignment(gateway).is_some()
        });
        let text =
            format!("the cloud did not know the name {gateway}, and has applied the change to it; check the spelling");
        if is_known { Vec::new() } else { vec![text] }
    }

    fn registered(&self, name: &GatewayName) -> Result<(Gateway, Registration), RequestError> {
        let known = self.with(|state| state.members.get(name).cloned());
        known.and_then(|mut gateway| gateway.registration.take().map(|own| (gateway, own))).ok_or_else(|| {
            let unknown = format!("no gateway has joined as {name}; \"tidegate gateways list\" lists the gateways");
            RequestError::NotFound(self.revoked_key_hint(name).unwrap_or(unknown))
        })
    }

    fn token(&self, id: &str) -> Result<Token, RequestError> {
        // The text does not quote `id`, which may be a whole token.
        let unknown = "there is no join token with this ID; \"tidegate gateways token list\" shows the IDs";
        let known = self.with(|state| state.members.tokens().find(|token| token.spec.id() == id).cloned());
        known.ok_or_else(|| RequestError::NotFound(unknown.to_owned()))
    }

    fn joining(&self) -> Result<&Joining, RequestError> {
        self.0.joining.as_ref().ok_or_else(|| RequestError::Conflict(JoinError::Off.to_string()))
    }

    async fn change(&self, by: &str, change: Change) -> Result<(), RequestError> {
        let conflict = |refused: Refused| RequestError::Conflict(refused.detail);
        self.with(|state| state.members.check(&change, self.now_ms())).map_err(conflict)?;
        self.record(by, change).await?.map_err(conflict)
    }

    /// Appends a record to the keys topic, and returns its result once this process has read it back.
    pub(crate) async fn record(&self, by: &str, change: Change) -> Result<Result<(), Refused>, AppendError> {
        let payload = Record::new(self.now_ms(), by, change).encode().into();
        let message = OutgoingMessage { key: "record".to_owned(), properties: Vec::new(), payload };
        self.0.keys.write(message, AppendError::NotReadBack).await
    }

    /// Fails unless this process has read the keys topic once, and understood all of it.
    pub(crate) fn require_keys(&self) -> Result<(), RequestError> {
        self.require_read(KEYS, "the keys topic")?;
        self.with(|state| state.newer_record.clone()).map_or(Ok(()), |why| Err(RequestError::Unavailable(why)))
    }

    /// Waits until this process has applied all records that were stored before now, and the topic has the
    /// generation of its join secret.
    pub(crate) async fn catch_up_with_keys(&self) -> Result<(), RequestError> {
        self.require_keys()?;
        let caught_up = Box::pin(self.0.senders.catch_up(Instant::now())).await;
        caught_up.map_err(|e| RequestError::Unavailable(format!("the keys topic cannot be read: {e}")))?;
        self.require_keys()?;
        match &self.0.joining {
            Some(joining) => self.begin_generation(joining).await,
            None => Ok(()),
        }
    }

    /// Returns the current end of all lanes.
    pub(crate) async fn cut(&self) -> Result<Cut, RequestError> {
        let cut = Box::pin(Cut::now(&self.0.cluster, &self.0.lane_topics, self.now_ms())).await;
        cut.map_err(|e| RequestError::Unavailable(format!("cannot find the end of the lanes: {e}")))
    }
}

/// Returns a token for one use under the name `gateway`, which never expires.
pub(crate) fn name_token(secret: &SharedSecret, gateway: &GatewayName) -> TokenSpec {
    TokenSpec {
        digest: secret.digest(),
        profile: Profile::default(),
        uses_max: Some(1),
        expires_ms: None,
        needs_approval: false,
        gateway: Some(gateway.clone()),
        mover: None,
    }
}
