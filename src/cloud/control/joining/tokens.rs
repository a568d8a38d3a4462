//! Creates, lists and revokes join tokens.

use std::sync::Arc;
use std::time::Duration;

use super::permissions::Permissions;
use super::{JoinError, JoinSecrets};
use crate::state::membership::record::{Change, Profile, TokenSpec, token_id};
use crate::state::membership::{Token, name};
use crate::state::rollout::GatewayName;
use crate::state::time;
use crate::topics::{ControlTopics, KeysTopic, Replica, RequestError};
use tidegate_api::members::{JoinTokenRequest, TokenRevocation, TokenView};
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::random;
use tidegate_config::units::parse_duration;
use tidegate_fleet::join::SharedSecret;

const DAY: Duration = Duration::from_secs(86_400);

/// Default and maximum lifetime of a join token.
pub(super) const EXPIRES_IN: Duration = DAY.saturating_mul(30);
const EXPIRES_IN_MAX: Duration = DAY.saturating_mul(3650);

/// The service behind `/v1/join-tokens`.
pub struct JoinTokens {
    replica: Arc<Replica>,
    keys: Arc<KeysTopic>,
    secrets: Option<Arc<JoinSecrets>>,
    permissions: Arc<Permissions>,
}

impl JoinTokens {
    pub fn new(topics: &ControlTopics, secrets: Option<Arc<JoinSecrets>>, permissions: Arc<Permissions>) -> Self {
        Self { replica: topics.replica.clone(), keys: topics.keys.clone(), secrets, permissions }
    }

    pub async fn create(&self, request: &JoinTokenRequest, by: &str) -> Result<TokenView, RequestError> {
        let invalid = |text: &str| Err(RequestError::Invalid(text.to_owned()));
        let expires_in = match request.expires_in.as_deref().map(parse_duration) {
            None => EXPIRES_IN,
            Some(Ok(time)) if !time.is_zero() && time <= EXPIRES_IN_MAX => time,
            _ => return invalid("invalid time until the token expires; use one such as 12h, of at most 3650d"),
        };
        if request.uses == Some(0) {
            return invalid("a token with 0 uses is useless; allow at least 1");
        }
        name::check_request(request.name.as_deref(), &request.labels).map_err(RequestError::invalid)?;
        let uses_max = match (&request.name, request.uses) {
            (None, uses) => uses,
            (Some(_), None | Some(1)) => Some(1),
            (Some(_), Some(_)) => return invalid("a name is for one gateway; allow 1 use, or leave out the name"),
        };
        let mut profile = Profile::default().changed(Some(&request.groups), &request.labels);
        profile.is_metered = request.metered;
        profile.check().map_err(RequestError::invalid)?;
        let secrets = self.secrets.as_ref().ok_or_else(|| RequestError::conflict(JoinError::Off))?;
        let secret = SharedSecret::new(random::bytes());
        let spec = TokenSpec {
            digest: secret.digest(),
            profile,
            name: request.name.clone(),
            uses_max,
            expires_ms: Some(self.replica.now_ms() + millis(expires_in)),
            needs_approval: request.require_approval,
            gateway: None,
            mover: None,
        };
        self.keys.catch_up().await?;
        self.keys.change(by, Change::TokenCreated(spec.clone())).await?;
        let view = token_view(&self.token(&spec.id())?, self.replica.now_ms());
        Ok(TokenView { token: Some(secrets.join_token(secret, None).reveal()), ..view })
    }

    /// Returns all join tokens, newest first.
    pub async fn list(&self) -> Result<Vec<TokenView>, RequestError> {
        self.keys.catch_up().await?;
        Ok(self.replica.with(|state| {
            let mut all: Vec<&Token> = state.members.tokens().collect();
            all.sort_by_key(|token| std::cmp::Reverse(token.created_ms));
            all.into_iter().map(|token| token_view(token, self.replica.now_ms())).collect()
        }))
    }

    /// Revokes a token, and `with_gateways` also every gateway that came with it.
    pub async fn revoke(&self, id: &str, with_gateways: bool, by: &str) -> Result<TokenRevocation, RequestError> {
        self.keys.catch_up().await?;
        // A cloud that was restored from a backup lacks the tokens that were created since. It still finds their
        // digests at the gateways that joined with them.
        let used = self.replica.with(|state| {
            state.members.after(None).filter_map(|(_, gateway)| gateway.token).find(|token| token_id(token) == id)
        });
        let token = match used {
            Some(digest) => digest,
            None => self.token(id)?.spec.digest,
        };
        let gateways =
            self.replica.with(|state| state.members.of_token(&token)).iter().map(GatewayName::to_string).collect();
        if !with_gateways {
            self.keys.change(by, Change::TokenRevoked(token)).await?;
            return Ok(TokenRevocation { gateways, clusters: Vec::new(), warnings: Vec::new() });
        }
        // The cut is the current end of the lanes. The gateways' events before it stay valid.
        self.keys.change(by, Change::GatewaysRevoked { token, cut: self.keys.cut().await? }).await?;
        Ok(TokenRevocation { gateways, clusters: Vec::new(), warnings: self.permissions.wait_for_cleanup().await })
    }

    fn token(&self, id: &str) -> Result<Token, RequestError> {
        // The text does not quote `id`, which may be a whole token.
        let unknown = "there is no join token with this ID; \"tidegate gateways token list\" shows the IDs";
        let known = self.replica.with(|state| state.members.tokens().find(|token| token.spec.id() == id).cloned());
        known.ok_or_else(|| RequestError::NotFound(unknown.to_owned()))
    }
}

/// Returns a token for one use under the ID `gateway`, which never expires.
pub(super) fn name_token(secret: &SharedSecret, gateway: &GatewayName) -> TokenSpec {
    TokenSpec {
        digest: secret.digest(),
        profile: Profile::default(),
        name: None,
        uses_max: Some(1),
        expires_ms: None,
        needs_approval: false,
        gateway: Some(gateway.clone()),
        mover: None,
    }
}

fn token_view(token: &Token, now_ms: u64) -> TokenView {
    let spec = &token.spec;
    TokenView {
        id: spec.id(),
        token: None,
        state: token.state(now_ms),
        name: spec.name.clone(),
        groups: spec.profile.groups.clone(),
        labels: spec.profile.labels.clone(),
        metered: spec.profile.is_metered,
        uses: token.uses,
        uses_max: spec.uses_max,
        expires_at: spec.expires_ms.map(time),
        require_approval: spec.needs_approval,
        gateway: spec.gateway.as_ref().map(GatewayName::to_string),
        by: token.by.clone(),
        at: time(token.created_ms),
    }
}
