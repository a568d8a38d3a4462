//! What a gateway knows about its membership, and how a token, a trust bundle or a reply changes it. `[pure]`
//!
//! A join token starts an *application*, which ends when the cloud *grants* the first credentials. Later requests
//! renew them. An operator may *move* the machine to another ID, as a replacement or because it is a clone.
//! It then asks with a new identity, the *successor*. Once that is granted, the old identity becomes a *predecessor*.
//! If the cloud does not know the current key, as after a restore, the predecessors ask in turn, newest first.
//!
//! A *tag secret* proves which gateway has sent a batch. A gateway that delivers without having joined is *on its own*,
//! and its batches are untagged.

mod forgotten;
mod saved;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::saved::SavedState;
use tidegate_common::observe::status::MembershipStatus;
use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::text::truncate;
use tidegate_config::edge::{RETRY_MIN_MAX, Uplink};
use tidegate_config::joined::{Joined, LocalNames};
use tidegate_config::{gateway_name, to_gateway_name};
use tidegate_fleet::artifact::chain::ChainVerdict;
use tidegate_fleet::artifact::keys::KeyError;
use tidegate_fleet::artifact::{
    BundleChain, CaCertificate, PublicKey, Rejection, SecretKey, Sha256Digest, TrustBundle,
};
use tidegate_fleet::join::{
    Credentials, Fingerprint, JoinRefusal, JoinReply, JoinRequest, JoinToken, SharedSecret, TokenError, TokenKind,
};

/// Number of addresses that are kept besides those of the newest bundle. Each costs an attempt while the cloud is down.
const FALLBACKS_MAX: usize = 3;

/// Number of tokens that are remembered, so that a token file that cannot be deleted is used only once.
const TOKENS_MAX: usize = 8;

/// Number of former keys that are kept. Later ones are dropped, so that a stolen server cannot push the owner's out.
pub const PREDECESSORS_MAX: usize = 4;

/// Maximum length of the cloud's explanation of a refusal, in bytes.
const DETAIL_BYTES_MAX: usize = 512;

/// The part of a generated name that the host name may take: 64, less a hyphen and 8 characters of the key ID.
const HOST_BYTES_MAX: usize = 55;

/// The state in the membership file. It has secrets, and therefore no `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SavedState", into = "SavedState")]
pub struct State {
    pub identity: Identity,
    pub standing: Standing,
    /// Present until the first credentials arrive.
    application: Option<Application>,
    /// The identity that replaces this one after a move, with its one-use secret, until the cloud has granted it.
    successor: Option<(Identity, SharedSecret)>,
    /// The identities from before moves, oldest first.
    predecessors: Vec<Predecessor>,
    /// The index of the predecessor that asks in this contact, because the cloud does not know the later keys.
    asking_predecessor: Option<usize>,
    /// The tag secrets of earlier IDs whose events may still wait.
    former: BTreeMap<String, SharedSecret>,
    /// See [`Joined::forgotten_ids`].
    forgotten_ids: BTreeSet<String>,
    /// The generation of the tag secrets that the running lanes use, or empty.
    pub lanes_generation: String,
    /// The digests of the latest tokens, oldest first.
    tokens: Vec<Sha256Digest>,
    /// `None` until the first trust bundle has arrived.
    pub fleet: Option<Fleet>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub gateway: String,
    /// The gateway key in PEM format.
    pub key: String,
    grant: Option<Grant>,
}

/// An identity that a move has replaced.
///
/// A stolen server can move a gateway, and grant the new key too. That key has therefore only proved to work once a
/// server with another CA has granted it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Predecessor {
    identity: Identity,
    /// The CA at the time of the move.
    ca: Option<Fingerprint>,
}

/// Who signs a request. A number is an index into `State::predecessors`.
#[derive(Clone, Copy)]
enum Asker {
    /// The gateway's current identity, which applies or renews.
    Current,
    /// The identity to which the cloud has moved the current one.
    Successor,
    Predecessor(usize),
    /// The identity to which the cloud has moved a predecessor that asked.
    SuccessorOfPredecessor(usize),
}

/// The lasting part of [`Credentials`]. The broker token has a file of its own.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Grant {
    tag_secret: SharedSecret,
    tag_generation: String,
    /// The registration, sealed by the cloud. A cloud that was restored from a backup accepts it in place of a token.
    receipt: String,
    /// Whether the credentials came with a token for the broker.
    has_token: bool,
    is_clone: bool,
    shard: u16,
    /// The time over which the fleet spreads its reconnects, or 0 if the uplink's default is long enough.
    retry_min_ms: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_metered: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    Joining,
    Pending,
    Joined,
    Refused { reason: JoinRefusal, detail: String },
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Application {
    token: String,
    /// The machine that the key belongs to. On another one, the disk is an image, which needs its own key.
    hardware: String,
    name: NameChoice,
    host: String,
    /// Whether a request was sent and not refused, so that the cloud may have registered the key.
    has_asked: bool,
    /// The ID under which the gateway has delivered without ever joining.
    delivered_as: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NameChoice {
    Fixed(String),
    /// This ID, or a generated one if it is taken.
    Preferred(String),
    /// The host name and the start of the key ID.
    Generated,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fleet {
    pub bundle: TrustBundle,
    /// Earlier addresses, in case those of the bundle do not work here.
    fallbacks: Vec<String>,
}

/// What a gateway brings along with a token.
pub struct Applicant<'a> {
    pub name: NameChoice,
    pub names: &'a LocalNames,
    pub hardware: &'a str,
    pub delivered_as: Option<String>,
    pub new_key: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The gateway should renew after this time.
    Granted(Duration),
    /// The gateway should ask again after this time.
    Pending(Duration),
    Refused(String),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BundleError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("the gateway has no root key; join again")]
    NoRoot,
    #[error("{0} sent no trust bundle; check the server")]
    NotSent(String),
    #[error("the trust bundle is unusable: {0}")]
    Unusable(String),
}

impl State {
    /// Starts to join with `token`. The key of `before` is kept if it is still waiting for its first credentials,
    /// because the cloud may have registered it.
    pub fn apply(before: Option<Self>, token: &JoinToken, applicant: Applicant<'_>) -> Self {
        let Applicant { name, names, hardware, delivered_as, new_key } = applicant;
        let reusable_key = before.as_ref().and_then(|before| before.reusable_key(hardware));
        let (key, has_asked) = reusable_key.unwrap_or((new_key, false));
        // The outbox knows the ID only for the first token. A gateway that has joined once was not on its own.
        let delivered_as = match &before {
            Some(before) => before.application.as_ref().and_then(|application| application.delivered_as.clone()),
            None => delivered_as,
        };
        let application = Application {
            token: token.reveal(),
            hardware: hardware.to_owned(),
            name,
            host: names.host.clone().unwrap_or_else(|| "edge".to_owned()),
            has_asked,
            delivered_as,
        };
        let forgotten_ids = before.as_ref().map(|before| before.ids_forgotten_by(token.root)).unwrap_or_default();
        // The earlier key may be revoked, so its tag secret is dropped. The outbox gives its events the new ID.
        let (mut tokens, fleet) = before.map(|before| (before.tokens, before.fleet)).unwrap_or_default();
        tokens.retain(|digest| *digest != token.secret.digest());
        tokens.push(token.secret.digest());
        tokens.drain(..tokens.len().saturating_sub(TOKENS_MAX));
        let fleet = fleet.filter(|fleet| fleet.has_root(token.root));
        Self {
            identity: application.identity(key),
            standing: Standing::Joining,
            application: Some(application),
            successor: None,
            predecessors: Vec::new(),
            asking_predecessor: None,
            former: BTreeMap::new(),
            forgotten_ids,
            lanes_generation: String::new(),
            tokens,
            fleet,
        }
    }

    /// Returns the key of an application that may go on, and whether a request has named it.
    fn reusable_key(&self, hardware: &str) -> Option<(String, bool)> {
        let application = self.application.as_ref().filter(|application| application.is_for(hardware))?;
        let is_revoked = matches!(self.standing, Standing::Refused { reason: JoinRefusal::Revoked, .. });
        (!is_revoked).then(|| (self.identity.key.clone(), application.has_asked))
    }

    /// Replaces a key that has not joined yet if it was made on another machine.
    pub fn move_to(&mut self, hardware: &str, new_key: String) {
        let Some(application) = &mut self.application else { return };
        if hardware.is_empty() {
            return;
        }
        if !application.is_for(hardware) {
            application.has_asked = false;
            self.identity = application.identity(new_key);
            self.successor = None;
            self.standing = Standing::Joining;
        }
        hardware.clone_into(&mut application.hardware);
    }

    /// Returns whether the gateway has delivered on its own, still has that ID, and has never joined.
    pub fn was_on_its_own(&self) -> bool {
        let Some(application) = &self.application else { return false };
        application.delivered_as.as_ref() == Some(&self.identity.gateway)
    }

    /// Returns whether the gateway delivers as it did before it got a token. That ends with a request, because the
    /// cloud may ask for tags from then on, and starts again with a refusal.
    pub fn delivers_untagged(&self) -> bool {
        self.was_on_its_own() && self.application.as_ref().is_some_and(|application| !application.has_asked)
    }

    /// Records that a request is about to be sent, after which the cloud may have registered the key.
    pub fn ask(&mut self) {
        if let Some(application) = &mut self.application {
            application.has_asked = true;
        }
    }

    /// Returns whether the gateway got credentials since its last token.
    pub fn has_joined(&self) -> bool {
        self.application.is_none()
    }

    pub fn is_refused(&self) -> bool {
        matches!(self.standing, Standing::Refused { .. })
    }

    pub fn has_seen(&self, token: &JoinToken) -> bool {
        self.tokens.contains(&token.secret.digest())
    }

    /// Returns whether a gateway that finds `token` in a file starts to join with it.
    pub fn needs(&self, token: &JoinToken) -> bool {
        !self.has_seen(token) && (!self.has_joined() || self.is_refused())
    }

    fn token(&self) -> Option<JoinToken> {
        JoinToken::parse(&self.application.as_ref()?.token, TokenKind::Gateway).ok()
    }

    /// Returns the addresses of the cloud in the order in which they are tried.
    pub fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::from_iter(self.token().map(|token| token.address));
        if let Some(Fleet { bundle, fallbacks }) = &self.fleet {
            for list in [&bundle.addresses, &bundle.spare_addresses, fallbacks] {
                addresses.extend_from_slice(list);
            }
        }
        without_repeats(addresses.into_iter())
    }

    /// Returns where to look for a bundle of the spare root key, which overrides those of a stolen everyday root key.
    /// `answered` is the server that has answered. It may be the thief's, unless it is one of these addresses.
    pub fn spare_addresses(&self, answered: &str) -> Vec<String> {
        let addresses = self.fleet.as_ref().map(|fleet| fleet.bundle.spare_addresses.clone()).unwrap_or_default();
        if addresses.iter().any(|address| address == answered) { Vec::new() } else { addresses }
    }

    /// Returns the version of the trust bundle, or "0" if there is none.
    pub fn bundle_version(&self) -> String {
        self.fleet.as_ref().map_or_else(|| "0".to_owned(), |fleet| fleet.bundle.full_version())
    }

    /// Keeps the newest bundle of `chain` that follows from the known one, or else from the token. `sender` is the
    /// address that has sent it. After an error, an earlier bundle of the chain may have been kept.
    pub fn accept_bundles(&mut self, chain: &BundleChain, sender: Option<&str>) -> Result<(), BundleError> {
        let ChainVerdict { bundle, rejection } = match (&self.fleet, self.token()) {
            (Some(fleet), _) => fleet.bundle.follow(chain),
            (None, Some(token)) => ChainVerdict { bundle: token.verify(chain)?, rejection: None },
            (None, None) => return Err(BundleError::NoRoot),
        };
        if self.fleet.as_ref().is_none_or(|fleet| fleet.bundle != bundle) {
            let earlier = sender.map(str::to_owned).into_iter().chain(self.addresses());
            let mut fallbacks = without_repeats(earlier.filter(|address| !bundle.addresses.contains(address)));
            fallbacks.truncate(FALLBACKS_MAX);
            let fleet = Fleet { bundle, fallbacks };
            let settings = Joined { gateway: self.identity.gateway.clone(), ..fleet.settings() };
            settings.check().map_err(|problem| BundleError::Unusable(problem.to_string()))?;
            self.fleet = Some(fleet);
        }
        rejection.map_or(Ok(()), |rejection| Err(rejection.into()))
    }

    /// Returns `false` if the token, or else the trust bundle, is from a cloud without TLS.
    pub fn expects_tls(&self) -> bool {
        let ca = self.token().map(|token| token.ca).or_else(|| self.ca());
        ca != Some(Fingerprint::NO_CA)
    }

    fn ca(&self) -> Option<Fingerprint> {
        self.fleet.as_ref().map(|fleet| fleet.bundle.ca())
    }

    /// Returns the CAs that may vouch for the server at `address`.
    pub fn trusted_cas(&self, address: &str) -> Result<&[CaCertificate], BundleError> {
        let fleet = self.fleet.as_ref().ok_or_else(|| BundleError::NotSent(address.to_owned()))?;
        if let Some(token) = self.token() {
            token.check_ca(&fleet.bundle)?;
        }
        Ok(&fleet.bundle.cas)
    }

    /// Returns whether the next request names a key that the cloud may not know yet.
    pub fn registers_key(&self) -> bool {
        self.application.is_some() || self.successor.is_some()
    }

    fn asker(&self) -> Asker {
        match (&self.successor, self.asking_predecessor) {
            (None, None) => Asker::Current,
            (Some(_), None) => Asker::Successor,
            (None, Some(index)) => Asker::Predecessor(index),
            (Some(_), Some(index)) => Asker::SuccessorOfPredecessor(index),
        }
    }

    /// Returns the identity that signs the next request.
    fn asking_identity(&self) -> &Identity {
        match (&self.successor, self.asking_predecessor) {
            (Some((successor, _)), _) => successor,
            (None, Some(index)) => &self.predecessors[index].identity,
            (None, None) => &self.identity,
        }
    }

    /// Returns the signed body of the next request.
    pub fn request(&self, challenge: String, hardware: &str) -> Result<String, KeyError> {
        let identity = self.asking_identity();
        let secret = match &self.successor {
            Some((_, secret)) => Some(secret.clone()),
            None => self.token().map(|token| token.secret),
        };
        let key = SecretKey::from_pem(identity.key.as_bytes())?;
        let request = JoinRequest {
            challenge,
            key: key.public().clone(),
            gateway: identity.gateway.clone(),
            hardware: hardware.to_owned(),
            secret,
            receipt: identity.grant.as_ref().map(|grant| grant.receipt.clone()),
            cas: self.fleet.iter().flat_map(|fleet| &fleet.bundle.cas).map(CaCertificate::fingerprint).collect(),
            tag_generation: self.lanes_generation.clone(),
        };
        Ok(request.signed_by(&key))
    }

    /// Handles the reply to [`Self::request`]. Returns `None` if another request must follow at once.
    pub fn handle(&mut self, reply: JoinReply, new_key: String) -> Option<Outcome> {
        match reply {
            JoinReply::Granted(Credentials { gateway, .. }) | JoinReply::Moved { gateway, .. }
                if gateway_name(&gateway).is_err() =>
            {
                Some(Outcome::Refused("the server sent an invalid name; check its log".to_owned()))
            }
            JoinReply::Granted(credentials) => Some(self.granted(credentials)),
            JoinReply::Pending { retry_in_s } => {
                if matches!(self.asker(), Asker::Current) {
                    self.standing = Standing::Pending;
                }
                Some(Outcome::Pending(Duration::from_secs(retry_in_s)))
            }
            JoinReply::Moved { gateway, secret, retires_key } => {
                let key = if retires_key { successor_key(&self.asking_identity().key, &secret) } else { new_key };
                self.successor = Some((Identity { gateway, key, grant: None }, secret));
                None
            }
            JoinReply::Refused { reason, detail } => self.refused(reason, truncate(&detail, DETAIL_BYTES_MAX)),
        }
    }

    fn granted(&mut self, credentials: Credentials) -> Outcome {
        let Credentials {
            gateway,
            token,
            tag_secret,
            tag_generation,
            receipt,
            renew_in_s,
            is_clone,
            shard,
            retry_min_ms,
            is_metered,
        } = credentials;
        let asker = self.asker();
        let key = self.asking_identity().key.clone();
        // These read the state from before the grant, which is only replaced below.
        self.update_forgotten_ids(asker, &gateway);
        self.update_former_secrets(asker, &gateway, &tag_generation);
        self.update_predecessors(asker);
        let grant = Some(Grant {
            tag_secret,
            tag_generation,
            receipt,
            has_token: token.is_some(),
            is_clone,
            shard,
            retry_min_ms: limit_retry_min_ms(retry_min_ms),
            is_metered,
        });
        self.identity = Identity { gateway, key, grant };
        self.standing = Standing::Joined;
        self.application = None;
        self.successor = None;
        self.asking_predecessor = None;
        Outcome::Granted(Duration::from_secs(renew_in_s))
    }

    /// Keeps the tag secrets of earlier IDs that still work, now that the cloud grants the ID `gateway`.
    fn update_former_secrets(&mut self, asker: Asker, gateway: &str, tag_generation: &str) {
        // The cloud may not know the tags of a key that it has refused, or of an ID that came without a move. The
        // outbox gives such events the new ID.
        if self.is_refused() {
            self.former.clear();
        } else if matches!(asker, Asker::Successor | Asker::SuccessorOfPredecessor(_)) {
            self.former = self.tag_secrets();
        }
        self.former.remove(gateway);
        if tag_generation != self.tag_generation() {
            self.former.clear();
        }
    }

    /// Keeps the identities that may still be needed, now that the cloud has granted `asker`.
    fn update_predecessors(&mut self, asker: Asker) {
        let ca = self.ca();
        if let Asker::Predecessor(index) | Asker::SuccessorOfPredecessor(index) = asker {
            // This predecessor, or its successor, becomes the identity. The cloud knows none of the later ones.
            self.predecessors.truncate(index);
        }
        // A grant under another CA proves that the key works, so the predecessors from before that CA can go.
        self.predecessors.retain(|predecessor| predecessor.ca == ca);
        if matches!(asker, Asker::Successor) && self.predecessors.len() < PREDECESSORS_MAX {
            self.predecessors.push(Predecessor { identity: self.identity.clone(), ca });
        }
    }

    /// Handles a refusal, whose meaning depends on who has asked. Returns `None` if another request must follow.
    fn refused(&mut self, reason: JoinRefusal, detail: &str) -> Option<Outcome> {
        let asker = self.asker();
        // A refusal ends a move, so the old key asks from now on.
        self.successor = None;
        match asker {
            Asker::Current => self.current_refused(reason, detail),
            Asker::Successor => Some(self.record_refusal(reason, detail)),
            Asker::Predecessor(index) | Asker::SuccessorOfPredecessor(index) => self.ask_predecessor_before(index),
        }
    }

    /// Handles a refusal of the current identity. Returns `None` if another ID or a predecessor asks next.
    fn current_refused(&mut self, reason: JoinRefusal, detail: &str) -> Option<Outcome> {
        if let Some(application) = &mut self.application {
            application.has_asked = false;
            if reason == JoinRefusal::NameTaken && matches!(application.name, NameChoice::Preferred(_)) {
                application.name = NameChoice::Generated;
                self.identity = application.identity(self.identity.key.clone());
                return None;
            }
        } else if reason == JoinRefusal::UnknownKey {
            // The cloud has forgotten a key that has joined. This refusal stands unless it grants a predecessor.
            self.standing = Standing::Refused { reason, detail: detail.to_owned() };
            return self.ask_predecessor_before(self.predecessors.len());
        }
        Some(self.record_refusal(reason, detail))
    }

    /// Lets the predecessor before `index` ask next. If there is none, returns the refusal of the current key.
    fn ask_predecessor_before(&mut self, index: usize) -> Option<Outcome> {
        self.asking_predecessor = index.checked_sub(1);
        match &self.standing {
            Standing::Refused { detail, .. } if self.asking_predecessor.is_none() => {
                Some(Outcome::Refused(detail.clone()))
            }
            _ => None,
        }
    }

    fn record_refusal(&mut self, reason: JoinRefusal, detail: &str) -> Outcome {
        // `Other` is a reason that only a later release knows. It does not stop delivery.
        if reason != JoinRefusal::Other {
            self.standing = Standing::Refused { reason, detail: detail.to_owned() };
        }
        Outcome::Refused(detail.to_owned())
    }

    /// Deletes the secrets of former IDs for which `has_events` is false.
    pub fn forget_former(&mut self, has_events: impl Fn(&str) -> bool) {
        self.former.retain(|gateway, _| has_events(gateway));
        self.forgotten_ids.retain(|gateway| has_events(gateway));
    }

    /// Returns the generation of the saved tag secrets, or an empty string if there are none.
    pub fn tag_generation(&self) -> &str {
        self.identity.grant.as_ref().map_or("", |grant| &grant.tag_generation)
    }

    fn tag_secrets(&self) -> BTreeMap<String, SharedSecret> {
        let current = self.identity.grant.iter().map(|grant| (self.identity.gateway.clone(), grant.tag_secret.clone()));
        self.former.clone().into_iter().chain(current).collect()
    }

    /// Returns what the configuration takes from this state.
    pub fn settings(&self) -> Joined {
        let gateway = self.identity.gateway.clone();
        let key = self.identity.key.clone();
        if self.delivers_untagged() {
            return Joined { gateway, key, is_admitted: true, ..Joined::default() };
        }
        Joined {
            gateway,
            key,
            is_admitted: self.standing == Standing::Joined,
            shard: self.identity.grant.as_ref().map_or(0, |grant| grant.shard),
            retry_min_ms: self.identity.grant.as_ref().map_or(0, |grant| grant.retry_min_ms),
            is_metered: self.identity.grant.as_ref().is_some_and(|grant| grant.is_metered),
            tag_secrets: self.tag_secrets().into_iter().map(|(gateway, secret)| (gateway, secret.reveal())).collect(),
            forgotten_ids: self.forgotten_ids.clone(),
            tag_generation: self.tag_generation().to_owned(),
            has_token: self.identity.grant.as_ref().is_none_or(|grant| grant.has_token),
            ..self.fleet.as_ref().map(Fleet::settings).unwrap_or_default()
        }
    }

    /// Returns the status. `failure` says why the last attempt failed, if it did.
    pub fn status(&self, hardware: &str, failure: Option<String>) -> MembershipStatus {
        let gateway = &self.identity.gateway;
        let (state, problem) = match &self.standing {
            Standing::Joining => ("joining", failure),
            Standing::Joined => ("joined", failure),
            Standing::Pending => (
                "pending",
                failure.or(Some(format!("{gateway} waits for approval; run: tidegate gateways approve {gateway}"))),
            ),
            Standing::Refused { reason: JoinRefusal::Revoked, detail } => ("revoked", Some(detail.clone())),
            Standing::Refused { detail, .. } => ("refused", Some(detail.clone())),
        };
        let is_clone = self.identity.grant.as_ref().is_some_and(|grant| grant.is_clone);
        MembershipStatus { state, key: key_id(&self.identity.key), hardware: hardware.to_owned(), is_clone, problem }
    }
}

impl Application {
    /// Returns whether the key belongs to the machine with the ID `hardware`.
    ///
    /// An empty ID matches, because a driver that loads late may hide the ID for one start. A key that was made
    /// without an ID stays if the cloud may know it.
    fn is_for(&self, hardware: &str) -> bool {
        hardware.is_empty() || self.hardware == hardware || (self.hardware.is_empty() && self.has_asked)
    }

    fn identity(&self, key: String) -> Identity {
        let gateway = match &self.name {
            NameChoice::Fixed(gateway) | NameChoice::Preferred(gateway) => gateway.clone(),
            NameChoice::Generated => {
                to_gateway_name(&format!("{}-{:.8}", truncate(&self.host, HOST_BYTES_MAX), key_id(&key)))
            }
        };
        Identity { gateway, key, grant: None }
    }
}

impl Fleet {
    fn has_root(&self, root: Fingerprint) -> bool {
        self.bundle.root_keys.iter().any(|key| Fingerprint::of_key(key) == root)
    }

    fn settings(&self) -> Joined {
        let TrustBundle { broker, root_keys, artifact_keys, controller_keys, release_keys, revoked, .. } = &self.bundle;
        Joined {
            pulsar: broker.pulsar.clone(),
            tenant: broker.tenant.clone(),
            cluster: broker.cluster.clone(),
            standby: broker.standby.clone(),
            broker_cas: broker.cas.iter().map(|ca| ca.fingerprint().into()).collect(),
            bundle_version: Some(self.bundle.full_version()),
            epoch: self.bundle.epoch,
            revoked: revoked.iter().map(|key| key.id().to_string()).collect(),
            kept_manifests: self.bundle.kept_manifests.iter().map(ToString::to_string).collect(),
            root_keys: texts(root_keys),
            artifact_keys: texts(artifact_keys),
            controller_keys: texts(controller_keys),
            release_keys: texts(release_keys),
            ..Joined::default()
        }
    }
}

/// Limits the time that the cloud names for spreading reconnects. Returns 0 if the uplink's default is long enough.
fn limit_retry_min_ms(named_ms: u64) -> u64 {
    let default_ms = millis(Uplink::default().retry_min());
    if named_ms > default_ms { named_ms.min(millis(RETRY_MIN_MAX)) } else { 0 }
}

fn texts(keys: &[PublicKey]) -> Vec<String> {
    keys.iter().map(ToString::to_string).collect()
}

/// Derives the key after a move, so that a restored disk finds the same one. Every release must derive it this way.
fn successor_key(pem: &str, secret: &SharedSecret) -> String {
    SecretKey::pem_of_seed(&sha256(format!("tidegate successor {} {pem}", secret.reveal()).as_bytes())).to_string()
}

fn key_id(pem: &str) -> String {
    SecretKey::from_pem(pem.as_bytes()).map(|key| key.public().id().to_string()).unwrap_or_default()
}

fn without_repeats(addresses: impl Iterator<Item = String>) -> Vec<String> {
    let mut all = Vec::new();
    for address in addresses {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all
}
