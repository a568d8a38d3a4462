//! Builds the API's JSON responses for lists of gateways, documents, rollouts and the rollout log.

pub mod gateway;
pub(crate) mod gateway_filter;
pub mod in_use;
pub(super) mod metrics;

use serde::Serialize;

use self::gateway::{GatewayView, current_rejection};
use self::gateway_filter::GatewayFilter;
use crate::fleet::Control;
use crate::fleet::rollouts::gate_monitor::measurements;
use crate::fleet::state::documents::DocumentInfo;
use crate::fleet::state::recent_changes::{Change, LogEntry};
use crate::fleet::state::reports::{ReportedModel, ReportedState};
use crate::fleet::state::rollout::{
    Audience, GatewayName, Progress, RolloutId, RolloutPlan, Stack, TargetDigest as Target, Verdict,
};
use crate::fleet::state::{ControlState, artifact};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::duration::millis;
use tidegate_config::layers::Layer;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::report::ModelOutcome;

/// Maximum in-memory size of one page of gateways, in bytes. Its JSON is at most twice as large, and clients accept 10
/// MB.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Estimated size of a gateway's view without its reported state, in bytes.
const GATEWAY_BASE_BYTES: usize = 1024;

/// Estimated size of a machine's view, in bytes.
const MACHINE_BYTES: usize = 256;

/// Maximum number of pending gateways listed by name in a rollout's view.
const WAITING_SHOWN: usize = 50;

pub(crate) fn time(ms: u64) -> String {
    Timestamp::from_unix_ms(i64::try_from(ms).unwrap_or(i64::MAX)).to_string()
}

#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "DocumentVersion"))]
pub struct NamedDocument {
    sha256: Option<Sha256Digest>,
    /// Version of the configuration document, or the highest of several layers. Null if the document is unknown or the
    /// gateway uses its local configuration.
    version: Option<u64>,
    /// The documents of a gateway, in the order in which they apply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    layers: Vec<LayerView>,
}

/// The document in one layer. Its digest and version are null if the layer is empty.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Layer"))]
pub struct LayerView {
    /// `fleet`, `group:NAME` or `gateway`.
    layer: String,
    sha256: Option<Sha256Digest>,
    version: Option<u64>,
}

impl NamedDocument {
    pub(crate) fn of(state: &ControlState, target: Option<Target>) -> Self {
        Self { sha256: target.map(artifact), version: state.version_of(target), layers: Vec::new() }
    }

    pub(crate) fn of_stack(state: &ControlState, stack: &Stack) -> Self {
        let layers: Vec<_> = stack.layers().iter().map(|(layer, of)| LayerView::of(state, layer, Some(*of))).collect();
        let version = layers.iter().filter_map(|layer| layer.version).max();
        Self { sha256: stack.digest().map(artifact), version, layers }
    }
}

impl LayerView {
    pub(crate) fn of(state: &ControlState, layer: &Layer, target: Option<Target>) -> Self {
        Self { layer: layer.to_string(), sha256: target.map(artifact), version: state.version_of(target) }
    }
}

#[derive(Debug, Serialize)]
pub struct Page<T> {
    items: Vec<T>,
    /// The value to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
    /// The highest document version across all pages. Only set when listing configuration documents.
    #[serde(skip_serializing_if = "Option::is_none")]
    version_max: Option<u64>,
}

/// One document in the response of `/v1/documents`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Document"))]
pub struct DocumentView {
    sha256: Sha256Digest,
    version: u64,
    /// `fleet`, `group:NAME` or `gateway`.
    layer: String,
    /// The gateways that a document of the gateway layer is for.
    gateways: Vec<String>,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    expires: Option<String>,
    bytes: usize,
    signer: String,
    by: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
    sets: Vec<String>,
}

impl DocumentView {
    fn of(known: &DocumentInfo) -> Self {
        Self {
            sha256: known.sha256,
            version: known.version,
            layer: known.scope.layer.to_string(),
            gateways: known.scope.gateways.clone(),
            expires: known.expires.map(|expires| expires.to_string()),
            bytes: known.bytes,
            signer: known.signer.to_string(),
            by: known.by.clone(),
            at: time(known.at_ms),
            sets: known.sets.clone(),
        }
    }
}

/// Response body of `/v1/rollouts/{id}`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Rollout"))]
pub struct RolloutView {
    id: String,
    document: NamedDocument,
    reason: String,
    audience: Audience,
    /// Gateway groups whose new members are no longer added to this rollout automatically.
    retired: Audience,
    rollback: bool,
    plan: RolloutPlan,
    /// Log index of the event that created the rollout.
    number: u64,
    #[serde(flatten)]
    progress: Progress,
    /// The first few gateways that were sent the update but have not reported success or failure.
    waiting: Vec<WaitingView>,
    /// Total number of gateways that were sent the update but have not reported success or failure.
    waiting_for: usize,
    /// Explanations of why gateways cannot accept this rollout or its rollback, each with a suggested fix.
    problems: Vec<String>,
}

/// A gateway that was sent a rollout's update but has not reported success or failure.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "PendingGateway"))]
struct WaitingView {
    gateway: String,
    present: bool,
    /// The reason why the gateway rejected a message from the cloud, if it has done so since the update was sent.
    refused: Option<String>,
    /// The latest outcome that the gateway reported for the model being rolled out.
    model: Option<ModelOutcome>,
    /// Number of events that the new model has scored on this gateway. Only set if the rollout has quality checks for
    /// the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    scored: Option<u64>,
}

/// One entry in the response of `/v1/rollout-log`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "RolloutLogEntry"))]
pub struct RolloutLogEntryView {
    number: u64,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
    by: String,
    what: String,
    rollout: Option<String>,
    document: Option<NamedDocument>,
    wave: Option<usize>,
    reason: String,
    gateways: usize,
    /// The reason why the event had no effect, if it was rejected.
    rejected: Option<String>,
}

/// Response body of `/v1/rollout-log`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "RolloutLog"))]
pub struct RolloutLogView {
    lines: Vec<RolloutLogEntryView>,
    /// Whether older entries exist only in the rollout log.
    truncated: bool,
    /// The gateway's recent assignments, if the request has a `gateway` parameter.
    assignments: Vec<ChangeView>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "AssignmentChange"))]
struct ChangeView {
    number: u64,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
    document: NamedDocument,
    rollout: Option<String>,
    outcome: Option<Verdict>,
    reason: Option<String>,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    outcome_at: Option<String>,
}

impl ChangeView {
    fn of(state: &ControlState, change: &Change) -> Self {
        let outcome = change.outcome.as_ref();
        Self {
            number: change.number,
            at: time(change.at_ms),
            document: NamedDocument::of_stack(state, &change.target),
            rollout: change.rollout.clone().map(String::from),
            outcome: outcome.map(|(verdict, ..)| *verdict),
            reason: outcome.map(|(_, reason, _)| reason.clone()),
            outcome_at: outcome.map(|(.., at)| time(*at)),
        }
    }
}

/// The control plane section of `/v1/status`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ControlStatus"))]
pub struct StatusView {
    has_controller_key: bool,
    is_leader: bool,
    /// Name of the cloud process that most recently became the leader.
    leader: Option<String>,
    epoch: u64,
    gateways: usize,
    /// Number of gateways that are online.
    present: usize,
    documents: usize,
    /// Version of the trust bundle, or null if gateways cannot join.
    bundle: Option<String>,
    /// Number of events read from the rollout log.
    ///
    /// No update sent to a gateway has a higher sequence number.
    log: u64,
    /// Random ID of the rollout log, or null if its first event is missing.
    log_id: Option<String>,
    bundle_epoch: u64,
    /// Number of gateways that have not yet been sent their current configuration assignment.
    to_send: usize,
    problems: Vec<String>,
    reading: bool,
}

impl Control {
    pub(crate) fn present_ms(&self) -> u64 {
        millis(self.0.config.present_for)
    }

    /// Returns a page of the gateways that have reported, have an assignment or are listed in the keys topic,
    /// ordered by name.
    pub fn gateways(&self, filter: &GatewayFilter, after: Option<&str>, limit: usize) -> Page<GatewayView> {
        self.follow_bundle();
        let (now, present) = (self.now_ms(), self.present_ms());
        let after = after.map(GatewayName::from);
        self.with(|state| {
            let reported = state.fleet.after(after.as_ref()).map(|(name, _)| name);
            let assigned = state.rollouts.assigned_after(after.as_ref());
            let listed = state.members.after(after.as_ref()).filter(|(_, gateway)| gateway.is_listed());
            let silent = merge(assigned, listed.map(|(name, _)| name));
            let fits = |name: &&GatewayName| filter.matches(state, name, now, present);
            let mut found = merge(reported, silent).filter(fits).take(limit + 1).collect::<Vec<_>>();
            let mut bytes = 0;
            let fits = |name: &&&GatewayName| {
                bytes += GATEWAY_BASE_BYTES + state.fleet.get(name).map_or(0, ReportedState::bytes);
                bytes += state.members.get(name).map_or(0, |own| own.profile.bytes() + own.clones() * MACHINE_BYTES);
                bytes <= PAGE_BYTES_MAX
            };
            let whole = found.iter().take(limit).take_while(fits).count().max(1);
            let next = (found.len() > whole).then(|| found.truncate(whole)).and_then(|()| found.last());
            let next = next.map(|name| name.as_str().to_owned());
            Page {
                items: found.into_iter().map(|name| GatewayView::of(state, name, now, present)).collect(),
                next,
                version_max: None,
            }
        })
    }

    pub fn gateway(&self, name: &str) -> Option<GatewayView> {
        self.follow_bundle();
        let gateway = GatewayName::from(name);
        self.with(|state| {
            state.is_known(&gateway).then(|| GatewayView::of(state, &gateway, self.now_ms(), self.present_ms()))
        })
    }

    /// Returns a page of documents, newest first.
    pub fn documents(&self, after: Option<Sha256Digest>, limit: usize) -> Page<DocumentView> {
        self.with(|state| {
            let all = state.documents.newest_first();
            let from = all.skip_while(|known| after.is_some_and(|after| known.sha256 != after));
            let mut found: Vec<&DocumentInfo> = from.skip(usize::from(after.is_some())).take(limit + 1).collect();
            let next = (found.len() > limit).then(|| found.truncate(limit)).and_then(|()| found.last());
            let next = next.map(|known| known.sha256.to_string());
            let version_max = Some(state.documents.version_max());
            Page { items: found.into_iter().map(DocumentView::of).collect(), next, version_max }
        })
    }

    /// Returns all rollouts, newest first. There are few enough to need no paging.
    pub fn rollouts(&self) -> Vec<RolloutView> {
        let ids: Vec<RolloutId> = self.with(|state| state.rollouts.ids().cloned().collect());
        let mut all: Vec<RolloutView> = ids.iter().filter_map(|id| self.rollout(id.as_str(), 0)).collect();
        all.sort_by_key(|rollout| std::cmp::Reverse(rollout.number));
        all
    }

    pub fn rollout(&self, id: &str, shown: usize) -> Option<RolloutView> {
        let id = RolloutId::from(id);
        let (now, present) = (self.now_ms(), self.present_ms());
        self.with(|state| {
            let created = state.rollouts.created(&id)?;
            let waiting = |gateway: &GatewayName| {
                let seen = state.fleet.get(gateway);
                let refused = current_rejection(state, gateway);
                WaitingView {
                    gateway: gateway.as_str().to_owned(),
                    present: seen.is_some_and(|seen| seen.is_present(now, present)),
                    refused: refused.map(|refused| refused.reason.clone()),
                    model: created.model.and_then(|model| {
                        let is_same_version =
                            |told: &&ReportedModel| told.name == model.name && told.version == model.version;
                        seen?.model_results.iter().find(is_same_version).map(|told| told.outcome)
                    }),
                    scored: state
                        .rollouts
                        .gates_of(gateway)
                        .and_then(|(model, _)| Some(measurements(seen?, model).scored)),
                }
            };
            let silent = || state.rollouts.pending_gateways(&id);
            let shown = shown.min(WAITING_SHOWN);
            let mut problems = Vec::from_iter(state.ahead_problem(silent().take(shown), now));
            if shown > 0 {
                problems.extend(
                    state.rejected_in_rollout(&id, Timestamp::from_unix_ms(i64::try_from(now).unwrap_or(i64::MAX))),
                );
            }
            Some(RolloutView {
                id: id.as_str().to_owned(),
                document: NamedDocument::of(state, created.target),
                reason: created.reason.to_owned(),
                audience: created.audience.clone(),
                retired: created.retired.clone(),
                rollback: created.rollback,
                plan: created.plan.clone(),
                number: created.index,
                progress: state.rollouts.progress(&id)?,
                waiting: silent().take(shown).map(waiting).collect(),
                waiting_for: silent().count(),
                problems,
            })
        })
    }

    /// Returns the events of the rollout log, newest first, optionally for one gateway.
    pub fn rollout_log(&self, gateway: Option<&str>, limit: usize) -> RolloutLogView {
        let gateway = gateway.map(GatewayName::from);
        self.with(|state| {
            let line = |line: &LogEntry| RolloutLogEntryView {
                number: line.index,
                at: time(line.at_ms),
                by: line.by.clone(),
                what: line.what.to_string(),
                rollout: line.rollout.clone().map(String::from),
                document: line.target.map(|target| NamedDocument::of(state, Some(target))),
                wave: line.wave,
                reason: line.reason.clone(),
                gateways: line.gateways,
                rejected: line.rejection.clone(),
            };
            RolloutLogView {
                lines: state.recent.lines(gateway.as_ref()).take(limit).map(line).collect(),
                truncated: state.recent.is_truncated(),
                assignments: gateway
                    .iter()
                    .flat_map(|gateway| state.recent.changes(gateway))
                    .map(|change| ChangeView::of(state, change))
                    .collect(),
            }
        })
    }

    pub fn status(&self) -> StatusView {
        self.follow_bundle();
        let key_problem = self.controller_key_problem();
        let (now, present_ms) = (self.now_ms(), self.present_ms());
        let shared = self.lock();
        let (epoch, lead) = shared.state.rollouts.leader();
        let is_read = shared.topics.iter().all(|topic| topic.is_read);
        let gateways = shared.state.fleet.after(None).map(|(gateway, _)| gateway);
        let ahead = if is_read { shared.state.ahead_problem(gateways, now) } else { None };
        let problems = shared.topics.iter().filter_map(|topic| topic.problem.clone());
        let problems = problems.chain(
            [&shared.election_problem, &shared.cleanup_problem, &shared.state.newer_record]
                .into_iter()
                .flatten()
                .cloned(),
        );
        let problems = problems
            .chain(key_problem)
            .chain(shared.state.untrusted_documents())
            .chain(shared.state.untrusted_device_lists());
        let (has_controller_key, is_leader) = (self.controller_key().is_some(), shared.is_leader);
        let leader = Some(lead.to_owned()).filter(|lead| !lead.is_empty());
        StatusView {
            has_controller_key,
            is_leader,
            leader,
            epoch,
            gateways: shared.state.fleet.len(),
            present: shared.state.fleet.after(None).filter(|(_, seen)| seen.is_present(now, present_ms)).count(),
            documents: shared.state.documents.newest_first().count(),
            bundle: shared.state.documents.trust().bundle_version().map(str::to_owned),
            log: shared.state.rollouts.index(),
            to_send: shared.state.to_send.len(),
            log_id: shared.state.rollouts.log().map(str::to_owned),
            bundle_epoch: shared.state.documents.trust().epoch(),
            problems: problems.chain(ahead).collect(),
            reading: !is_read,
        }
    }
}

/// Merges two sorted iterators into one, without duplicates.
fn merge<'n>(
    a: impl Iterator<Item = &'n GatewayName>,
    b: impl Iterator<Item = &'n GatewayName>,
) -> impl Iterator<Item = &'n GatewayName> {
    let (mut a, mut b) = (a.peekable(), b.peekable());
    std::iter::from_fn(move || match (a.peek(), b.peek()) {
        (Some(x), Some(y)) if x == y => b.next().and(a.next()),
        (Some(x), Some(y)) if x < y => a.next(),
        (_, Some(_)) => b.next(),
        _ => a.next(),
    })
}
