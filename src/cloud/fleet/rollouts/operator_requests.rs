//! Validates operator requests, writes them to the control topics, and waits to read them back. All requests are
//! idempotent.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::fleet::state::rollout::{
    Audience, Author, BATCH_MAX, EventKind, EventRejection, GatewayName, RolloutId, Stage,
};
use crate::fleet::state::{is_gateway, target};
use crate::fleet::{AppendError, BY, Control, DOCUMENTS, LOG, REPORTS, TopicState};
use crate::topics::OutgoingMessage;
pub use tidegate_api::rollouts::{RolloutActionRequest, RolloutRequest};
use tidegate_common::event::Timestamp;
use tidegate_common::observe::limit::Limit;
use tidegate_fleet::artifact::acceptance::verify_document;
use tidegate_fleet::artifact::{Envelope, Rejection, Sha256Digest};

/// Maximum number of gateways named in one request, equal to the maximum size of a rollout.
pub const NAMED_MAX: usize = crate::fleet::state::rollout::MEMBERS_MAX;

/// Maximum number of gateways named in the message about gateways that are busy with another rollout.
const BUSY_SHOWN: usize = 5;

/// Poll interval while waiting to see a change made by another cloud process.
///
/// Changes normally arrive within milliseconds, unless the Pulsar connection is down.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(100);
const WAIT_POLLS_MAX: u32 = 30;

#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The request is invalid, and retrying it unchanged cannot succeed (HTTP 422).
    #[error("{0}")]
    Invalid(String),
    /// The request refers to something that does not exist (HTTP 404).
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with the current state (HTTP 409).
    #[error("{0}")]
    Conflict(String),
    /// The request would exceed a limit on what runs at the same time (HTTP 409).
    #[error("{1}")]
    OverLimit(Limit, String),
    /// The request cannot be handled right now (HTTP 503).
    #[error("{0}")]
    Unavailable(String),
    /// The request is stored, but its result is not known yet (HTTP 202).
    #[error("{0}")]
    Pending(String),
}

impl From<AppendError> for RequestError {
    fn from(e: AppendError) -> Self {
        match e {
            AppendError::Write(_) => Self::Unavailable(e.to_string()),
            AppendError::NotReadBack => Self::Pending(e.to_string()),
        }
    }
}

#[derive(Debug)]
pub struct UploadResult {
    /// SHA-256 of the document's text, which identifies it.
    pub sha256: Sha256Digest,
    /// The version from the `[document]` section.
    pub version: u64,
    /// Whether the document was already stored with the same signatures.
    pub already_stored: bool,
    pub warnings: Vec<String>,
}

fn created_event(request: &RolloutRequest) -> EventKind {
    EventKind::Created {
        rollout: RolloutId::from(request.id.as_str()),
        target: request.document.map(target),
        layer: request.layer.clone(),
        model: request.model.clone(),
        plan: request.plan.clone(),
        reason: request.reason.clone(),
        audience: request.audience(),
        rollback: request.rollback,
    }
}

struct ResolvedGateways {
    /// The selected gateways that can take part, because no other active rollout includes them.
    gateways: Vec<GatewayName>,
    warnings: Vec<String>,
}

/// Valid values of `{action}` in `POST /v1/rollouts/{id}/{action}`.
pub const ACTIONS: [&str; 7] = ["start", "pause", "resume", "abort", "approve", "pass", "retire"];

fn check_rollout(request: &RolloutRequest) -> Result<(), RequestError> {
    let refused = |text: String| Err(RequestError::Invalid(text));
    created_event(request).check().map_err(|e| RequestError::Invalid(e.to_string()))?;
    if request.id.chars().any(|c| !(c.is_ascii_alphanumeric() || "-_.".contains(c))) {
        return refused(format!("invalid rollout ID {:?}; use only letters, digits and -_.", request.id));
    }
    if request.gateways.len() > NAMED_MAX {
        return refused(format!(
            "the request names {} gateways, the limit for a rollout is {NAMED_MAX}",
            request.gateways.len()
        ));
    }
    if let Some(name) = request.gateways.iter().find(|name| !is_gateway(name)) {
        let shown: String = name.chars().take(64).collect();
        return refused(format!("invalid gateway name {shown:?}; use 1 to 64 letters, digits, - and _"));
    }
    if request.gateways.is_empty() && request.groups.is_empty() && !request.all {
        return refused("the request selects no gateway; specify gateways, groups, or all".to_owned());
    }
    Ok(())
}

impl Control {
    /// Verifies a signed configuration document as a gateway would, and stores it.
    ///
    /// Uploading it again with new signatures replaces the stored copy. This is needed after a key is revoked.
    pub async fn upload(&self, bytes: &[u8], by: &str) -> Result<UploadResult, RequestError> {
        self.require_read(DOCUMENTS, "the documents topic")?;
        let envelope = Envelope::decode(bytes).map_err(|e| {
            RequestError::Invalid(format!(
                "the request body is not a signed document: {e}; create one with \"tidegate config sign\""
            ))
        })?;
        let now = Timestamp::from_unix_ms(self.0.clock.unix_ms());
        let trust = self.trust();
        let document = verify_document(envelope.clone(), &trust, Some(now)).map_err(refused)?;
        let warnings = self.check_alone(document.text.clone()).await?;
        let same_version = self.with(|state| {
            let same = |known: &&crate::fleet::state::documents::DocumentInfo| known.version == document.version;
            let other = state.documents.newest_first().find(|k| same(k) && k.sha256 != document.sha256);
            other.map(|known| known.sha256)
        });
        let already_stored = self.envelope(document.sha256).await.is_ok_and(|held| *held == envelope);
        let mut uploaded =
            UploadResult { sha256: document.sha256, version: document.version, already_stored, warnings };
        uploaded.warnings.extend(same_version.map(|other| {
            format!(
                "another document ({other}) also has version {}; refer to this one by its SHA-256",
                document.version
            )
        }));
        if !already_stored {
            self.store_envelope(document.sha256.to_string(), by, &envelope).await?;
        }
        Ok(uploaded)
    }

    /// Writes a signed document or device list to the documents topic, and waits until this process has read it back.
    pub(crate) async fn store_envelope(&self, key: String, by: &str, envelope: &Envelope) -> Result<(), RequestError> {
        let message = OutgoingMessage { key, properties: vec![(BY, by.to_owned())], payload: envelope.encode().into() };
        self.0.documents.write(message, AppendError::NotReadBack).await?.map_err(RequestError::Conflict)
    }

    /// Creates a draft rollout, enrolls its gateways, and starts it if requested. Returns whether it is new, and any
    /// warnings.
    pub async fn create(&self, request: &RolloutRequest, by: &str) -> Result<(bool, Vec<String>), RequestError> {
        self.require_read(LOG, "the rollout log")?;
        check_rollout(request)?;
        let id = RolloutId::from(request.id.as_str());
        let is_finished = |state: &crate::fleet::state::ControlState| {
            state.rollouts.progress(&id).is_some_and(|p| !p.stage.is_active())
        };
        let ResolvedGateways { gateways, warnings } = match self.with(is_finished) {
            true => ResolvedGateways { gateways: Vec::new(), warnings: Vec::new() },
            false => self.resolve_gateways(request)?,
        };
        let request = &mut request.clone();
        if let Some(sha256) = request.document {
            if !self.wait_for(|state| state.documents.get(sha256).is_some()).await {
                let text = format!("there is no document {sha256}; upload it first (POST /v1/documents)");
                return Err(RequestError::NotFound(text));
            }
            request.layer = self.with(|state| Some(state.documents.get(sha256)?.scope.layer.clone()));
        }
        if request.model.is_none() {
            self.check_audience(request)?;
            self.prepare_targets(&gateways, (request.layer.clone(), request.document.map(target)), by).await?;
        }
        let is_new = self.draft(&id, request, by).await?;
        if !self.with(|state| state.rollouts.progress(&id)).is_some_and(|p| p.stage.is_active()) {
            return Ok((is_new, warnings));
        }
        let started = self.enroll_and_start(request, &gateways, by).await;
        if request.start
            && let Err(RequestError::Conflict(why) | RequestError::Invalid(why)) = &started
        {
            // The start failed because of a concurrent change. Abort the draft, so that it does not keep its gateways
            // busy.
            let reason = crate::fleet::state::reports::sanitize(format!("not started: {why}"));
            let _ = self.append_as_operator(by, EventKind::Aborted { rollout: id, reason }).await;
        }
        started.map(|()| (is_new, warnings))
    }

    /// Enrolls gateways in a draft or running rollout, and starts it if requested.
    async fn enroll_and_start(
        &self,
        request: &RolloutRequest,
        gateways: &[GatewayName],
        by: &str,
    ) -> Result<(), RequestError> {
        let id = RolloutId::from(request.id.as_str());
        let is_in = |gateway: &GatewayName| self.with(|state| state.rollouts.rollout_of(gateway) == Some(&id));
        let gateways: Vec<GatewayName> = gateways.iter().filter(|gateway| !is_in(gateway)).cloned().collect();
        for gateways in gateways.chunks(BATCH_MAX) {
            let enrolled = self
                .append_as_operator(by, EventKind::Enrolled { rollout: id.clone(), gateways: gateways.to_vec() })
                .await?;
            enrolled.map_err(rejection_error)?;
        }
        if request.start { self.act(&request.id, "start", &RolloutActionRequest::default(), by).await } else { Ok(()) }
    }

    /// Creates a draft rollout, unless an identical earlier request already did. Returns whether it is new.
    async fn draft(&self, id: &RolloutId, request: &RolloutRequest, by: &str) -> Result<bool, RequestError> {
        let is_same = self.with(|state| {
            let known = state.rollouts.created(id)?;
            let brings = (known.target, known.layer, known.model)
                == (request.document.map(target), request.layer.as_ref(), request.model.as_ref());
            let is_same = brings && known.rollback == request.rollback;
            Some(is_same && *known.plan == request.plan && *known.audience == request.audience())
        });
        match is_same {
            Some(true) => return Ok(false),
            Some(false) => return Err(rejection_error(EventRejection::Exists(id.clone()))),
            None => {}
        }
        match self.append_as_operator(by, created_event(request)).await? {
            Ok(()) => Ok(true),
            Err(EventRejection::Stage(_)) => Ok(false),
            Err(void) => Err(rejection_error(void)),
        }
    }

    /// Returns the gateways that a rollout request selects.
    ///
    /// A request to start immediately fails if it selects no gateways or too many rollouts are active. This check runs
    /// before anything is stored.
    fn resolve_gateways(&self, request: &RolloutRequest) -> Result<ResolvedGateways, RequestError> {
        let (id, audience) = (RolloutId::from(request.id.as_str()), request.audience());
        if !audience.is_empty() {
            self.require_read(REPORTS, "the reports topic")?;
        }
        self.with(|state| {
            let named: BTreeSet<GatewayName> = request.gateways.iter().map(|name| GatewayName::from(name.as_str())).collect();
            let never_reported = named.iter().filter(|gateway| state.fleet.get(gateway).is_none()).count();
            let members = state.audience(&audience);
            let all: BTreeSet<GatewayName> = members.cloned().chain(named.iter().cloned()).collect();
            let other = |gateway: &GatewayName| state.rollouts.rollout_of(gateway).filter(|other| **other != id);
            let (busy, gateways): (Vec<GatewayName>, Vec<GatewayName>) = all.into_iter().partition(|gateway| other(gateway).is_some());
            let mut warnings = Vec::new();
            if never_reported > 0 {
                warnings.push(format!("{never_reported} of the named gateways have never reported; check their names, or whether they are \
                     installed"));
            }
            let in_words = |gateways: &[&GatewayName]| {
                let one = |gateway: &&GatewayName| Some(format!("{gateway} in {}", other(gateway)?));
                let shown: Vec<String> = gateways.iter().take(BUSY_SHOWN).filter_map(one).collect();
                let more = gateways.len().saturating_sub(shown.len());
                shown.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() }
            };
            let busy_named: Vec<&GatewayName> = busy.iter().filter(|gateway| named.contains(*gateway)).collect();
            if !busy_named.is_empty() && !request.skip_busy {
                return Err(RequestError::Conflict(format!(
                    "some gateways are in active rollouts: {}; abort those rollouts (\"tidegate rollout abort\"), \
                     wait for them, or skip these gateways with --skip-busy",
                    in_words(&busy_named)
                )));
            }
            if !busy.is_empty() {
                warnings.push(format!(
                    "skipped gateways that are in active rollouts: {}; push to them later",
                    in_words(&busy.iter().collect::<Vec<_>>())
                ));
            }
            if request.start && gateways.is_empty() {
                let none = "the rollout has no gateways, because none of the selected ones has reported yet; \"tidegate \
                     gateways list\" lists the known ones";
                let why = if busy.is_empty() { none.to_owned() } else { warnings.join("\n") };
                return Err(RequestError::Conflict(why));
            }
            if request.start && state.rollouts.progress(&id).is_none_or(|p| p.stage == Stage::Draft) {
                state.rollouts.check_capacity(request.rollback).map_err(rejection_error)?;
            }
            Ok(ResolvedGateways { gateways, warnings })
        })
    }

    /// Applies one of the [`ACTIONS`] to a rollout. Succeeds without a change if the action has already taken effect.
    pub async fn act(&self, id: &str, action: &str, act: &RolloutActionRequest, by: &str) -> Result<(), RequestError> {
        self.require_read(LOG, "the rollout log")?;
        let rollout = RolloutId::from(id);
        self.wait_for(|state| state.rollouts.progress(&rollout).is_some()).await;
        let before = self.with(|state| state.rollouts.progress(&rollout));
        let Some(before) = before else { return Err(rejection_error(EventRejection::Unknown(rollout))) };
        let reason = act.reason.clone();
        let (what, is_done) = match action {
            "start" => (EventKind::Started { rollout: rollout.clone() }, before.stage != Stage::Draft),
            "pause" => (EventKind::Paused { rollout: rollout.clone(), reason }, before.paused.is_some()),
            "resume" => (EventKind::Resumed { rollout: rollout.clone() }, before.paused.is_none()),
            "abort" => {
                (EventKind::Aborted { rollout: rollout.clone(), reason }, matches!(before.stage, Stage::Aborted { .. }))
            }
            "approve" => {
                let wave = act.wave.unwrap_or(before.wave + 1);
                (EventKind::Approved { rollout: rollout.clone(), wave }, wave <= before.wave && before.exposed > 0)
            }
            "pass" => {
                let wave = act.wave.unwrap_or(before.wave);
                (EventKind::Passed { rollout: rollout.clone(), wave }, wave < before.wave)
            }
            "retire" => {
                let audience = Audience { all: false, groups: act.groups.clone() };
                (
                    EventKind::Retired { rollout: rollout.clone(), audience },
                    matches!(before.stage, Stage::Aborted { .. }),
                )
            }
            other => {
                let text = format!("unknown action {other:?}; the actions are {}", ACTIONS.join(", "));
                return Err(RequestError::NotFound(text));
            }
        };
        let is_finished = !before.stage.is_active() && action != "retire";
        if is_done && (!is_finished || matches!(action, "start" | "abort")) {
            return Ok(());
        }
        if is_finished {
            let stage = if before.stage == Stage::Completed { "completed" } else { "aborted" };
            let text = format!("rollout {id} is {stage} and cannot be changed; create a new one");
            return Err(RequestError::Conflict(text));
        }
        what.check().map_err(|e| RequestError::Invalid(e.to_string()))?;
        let draft = self.with(|state| {
            let spec = state.rollouts.created(&rollout).filter(|spec| action == "start" && spec.model.is_none())?;
            Some((state.rollouts.members(&rollout), (spec.layer.cloned(), spec.target)))
        });
        if let Some((members, change)) = draft {
            // Keys, labels and the policy may have changed since the draft was made.
            self.prepare_targets(&members, change, by).await?;
        }
        match self.append_as_operator(by, what).await? {
            // A stage error means that a concurrent request did the same.
            Ok(()) | Err(EventRejection::Stage(_)) => Ok(()),
            Err(void) => Err(rejection_error(void)),
        }
    }

    pub(crate) async fn append_as_operator(
        &self,
        by: &str,
        what: EventKind,
    ) -> Result<Result<(), EventRejection>, RequestError> {
        Ok(self.append_at(self.now_ms(), Author::Operator { name: by.to_owned() }, what).await?.result)
    }

    /// Waits briefly for `condition` to hold. An operator's previous request may have gone to another cloud process and
    /// not have reached this one yet.
    async fn wait_for(&self, condition: impl Fn(&crate::fleet::state::ControlState) -> bool) -> bool {
        for _ in 0..WAIT_POLLS_MAX {
            if self.with(&condition) {
                return true;
            }
            tokio::time::sleep(WAIT_POLL_INTERVAL).await;
        }
        self.with(condition)
    }

    pub(crate) fn require_read(&self, which: usize, what: &str) -> Result<(), RequestError> {
        match self.topic_state(which) {
            TopicState::Read => Ok(()),
            TopicState::Reading => {
                Err(RequestError::Unavailable(format!("the cloud is starting, and still reads {what}")))
            }
            TopicState::Problem(why) => Err(RequestError::Unavailable(format!("{what} cannot be read: {why}"))),
        }
    }

    pub async fn document(&self, sha256: Sha256Digest) -> Result<String, RequestError> {
        if self.with(|state| state.documents.get(sha256).is_none()) {
            return Err(RequestError::NotFound(format!("there is no document {sha256}")));
        }
        Ok(self.envelope(sha256).await.map_err(RequestError::Unavailable)?.encode())
    }
}

/// Converts a signature verification error to an API error.
///
/// The message is adjusted to name the cloud's `[control]` section instead of the gateway's `[downlink]`.
pub(crate) fn refused(refusal: Rejection) -> RequestError {
    let words =
        refusal.to_string().replace("downlink.", "control.").replace("this gateway does not", "this cloud does not");
    RequestError::Invalid(format!("{}: {words}", refusal.code()))
}

pub(crate) fn rejection_error(rejection: EventRejection) -> RequestError {
    match rejection {
        EventRejection::Unknown(_) => RequestError::NotFound(rejection.to_string()),
        EventRejection::Malformed(_) | EventRejection::Author => RequestError::Invalid(rejection.to_string()),
        EventRejection::TooMany(_) => RequestError::OverLimit(Limit::Rollouts, rejection.to_string()),
        _ => RequestError::Conflict(rejection.to_string()),
    }
}
