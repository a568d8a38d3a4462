//! Builds the API's JSON responses for nodes, documents, rollouts and history.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Control;
use super::documents::DocumentInfo;
use super::gate_monitor::measurements;
use super::history::{Change, HistoryEntry};
use super::membership::{Gateway, Machine, Standing};
use super::node_filter::NodeFilter;
use super::number_conflicts::{ConflictGroup, NumberConflict};
use super::registry::{RejectedMessage, ReportedModel, ReportedState};
use super::rollout::{Assignment, Audience, NodeId, Progress, RolloutId, RolloutPlan, TargetDigest as Target, Verdict};
use super::state::{ControlState, artifact, target};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::duration::millis;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{ModelAssignment, Sha256Digest};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::report::{LaneBacklog, ModelOutcome, ModelStatus, Outcome, RunningConfig};

/// Maximum in-memory size of one page of nodes, in bytes. Its JSON is at most twice as large, and clients accept 10 MB.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Estimated size of a node's view without its reported state, in bytes.
const NODE_BASE_BYTES: usize = 1024;

/// Estimated size of a machine's view, in bytes.
const MACHINE_BYTES: usize = 256;

/// Maximum number of pending nodes listed by name in a rollout's view.
const WAITING_SHOWN: usize = 50;

pub(super) fn time(ms: u64) -> String {
    Timestamp::from_unix_ms(i64::try_from(ms).unwrap_or(i64::MAX)).to_string()
}

#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "DocumentVersion"))]
pub struct NamedDocument {
    sha256: Option<Sha256Digest>,
    /// Version of the configuration document. Null if the document is unknown or the gateway uses its local
    /// configuration.
    version: Option<u64>,
}

impl NamedDocument {
    fn of(state: &ControlState, target: Option<Target>) -> Self {
        Self { sha256: target.map(artifact), version: state.version_of(target) }
    }
}

/// One node in the response of `/v1/nodes`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Node"))]
pub struct NodeView {
    node: String,
    present: bool,
    /// Time of the last report, or null if the node has never reported.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    last_seen_at: Option<String>,
    stopped: bool,
    standing: Standing,
    groups: Vec<String>,
    labels: BTreeMap<String, String>,
    /// The machines that have used the key of a joined gateway. All but the first are clones.
    machines: Vec<MachineView>,
    /// ID of another key that has shown a receipt for this name. Approval gives it the name.
    claimed_by: Option<String>,
    software: Option<String>,
    incarnation: Option<String>,
    uptime_s: Option<u64>,
    /// Maximum time between the gateway's heartbeats, in seconds. It counts as online for at least twice as long.
    heartbeat_interval_s: Option<u64>,
    lanes: Vec<LaneBacklog>,
    /// The configuration that the node has adopted permanently, as opposed to one that it is still testing.
    committed: Option<RunningView>,
    trial: Option<RunningView>,
    /// The node's desired state.
    assignment: Option<AssignmentView>,
    /// The active rollout that includes the node.
    rollout: Option<String>,
    /// The last document that the node ran successfully before the current one.
    previous: Option<NamedDocument>,
    decided: Option<AssignmentResultView>,
    /// The last cloud message that the gateway rejected. Cleared when the gateway is assigned a new configuration.
    refused: Option<RejectionView>,
    /// ID of the key with which the gateway signs its status reports.
    key: Option<String>,
    /// Whether a second gateway is trying to deliver events under the same identity, for example from a cloned disk.
    duplicate_identity: bool,
    /// Set if status reports with this gateway's name were rejected because they were not signed with its registered
    /// key.
    key_conflict: Option<KeyConflictView>,
    /// Sequence number of the last configuration assignment that the gateway accepted, if the gateway reports it.
    accepted: Option<AssignmentNumber>,
    /// Set if the gateway rejects updates as outdated. This happens when it has seen a higher update number than this
    /// cloud has issued.
    ahead: Option<NumberConflict>,
    /// The node's assigned models, installed models and reported results.
    #[serde(skip_serializing_if = "ModelsView::is_empty")]
    models: ModelsView,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Machine"))]
struct MachineView {
    hardware: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    first_seen_at: String,
    /// The name that it takes at its next contact.
    new_name: Option<String>,
}

impl MachineView {
    fn all(state: &ControlState, gateway: Option<&Gateway>, now_ms: u64) -> Vec<Self> {
        let Some(registration) = gateway.and_then(|gateway| gateway.registration.as_ref()) else { return Vec::new() };
        let view = |machine: &Machine| Self {
            hardware: machine.hardware.clone(),
            first_seen_at: time(machine.first_seen_ms),
            new_name: state.members.rename_of(registration, &machine.hardware, now_ms).map(|(to, _)| to.to_string()),
        };
        registration.machines.iter().map(view).collect()
    }
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "NodeModels"))]
struct ModelsView {
    assigned: Vec<ModelAssignment>,
    present: Vec<ModelStatus>,
    reported: Vec<ModelResultView>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ModelResult"))]
struct ModelResultView {
    name: ModelName,
    version: u64,
    number: u64,
    outcome: ModelOutcome,
    reason: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

impl ModelsView {
    fn of(assigned: Option<&Assignment>, seen: Option<&ReportedState>) -> Self {
        let result_view = |told: &ReportedModel| ModelResultView {
            name: told.name.clone(),
            version: told.version,
            number: told.at.0.n,
            outcome: told.outcome,
            reason: told.reason.clone(),
            at: time(told.received_ms),
        };
        let reported: Vec<_> =
            seen.map(|seen| seen.model_results.iter().map(result_view).collect()).unwrap_or_default();
        Self {
            assigned: assigned.map(|assigned| assigned.models.clone()).unwrap_or_default(),
            present: seen.map(|seen| seen.models.clone()).unwrap_or_default(),
            reported,
        }
    }

    fn is_empty(&self) -> bool {
        self.assigned.is_empty() && self.present.is_empty() && self.reported.is_empty()
    }
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "KeyConflict"))]
struct KeyConflictView {
    key: String,
    reports: u64,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "RunningConfig"))]
struct RunningView {
    number: u64,
    #[serde(flatten)]
    document: NamedDocument,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Assignment"))]
struct AssignmentView {
    number: u64,
    #[serde(flatten)]
    document: NamedDocument,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
    rollout: Option<String>,
    /// The rollout that installed this configuration document, either as an update or by rolling back to it.
    document_rollout: Option<String>,
    /// Whether the gateway has not yet reported success or failure for this configuration.
    outstanding: bool,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "AssignmentResult"))]
struct AssignmentResultView {
    number: u64,
    outcome: Outcome,
    reason: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Rejection"))]
struct RejectionView {
    reason: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

impl NodeView {
    fn of(state: &ControlState, node: &NodeId, now_ms: u64, present_ms: u64) -> Self {
        let (seen, gateway) = (state.fleet.get(node), state.members.get(node));
        let assigned = state.rollouts.assignment(node);
        let running = |running: &RunningConfig| RunningView {
            number: running.number,
            document: NamedDocument::of(state, running.sha256.map(target)),
        };
        let accepted = seen.and_then(|seen| seen.accepted).map(|(accepted, _)| accepted);
        let is_past = accepted.is_some_and(|accepted| accepted.epoch < state.documents.trust().epoch());
        let text = |of: fn(&ReportedState) -> &String| seen.map(|seen| of(seen).clone());
        let last_seen_at = seen.map(|seen| time(seen.last_seen_ms));
        let stopped = seen.is_some_and(|seen| seen.stopped);
        let duplicate_identity = seen.is_some_and(|seen| seen.has_duplicate_identity(now_ms));
        let key_conflict = state.keys.conflict(node).map(|s| KeyConflictView {
            key: s.key.id().to_string(),
            reports: s.reports,
            at: time(s.last_seen_ms),
        });
        Self {
            node: node.as_str().to_owned(),
            present: seen.is_some_and(|seen| seen.is_present(now_ms, present_ms)),
            standing: gateway.map(|gateway| gateway.standing).unwrap_or_default(),
            groups: state.members.groups(node).to_vec(),
            labels: gateway.map(|gateway| gateway.profile.labels.clone()).unwrap_or_default(),
            machines: MachineView::all(state, gateway, now_ms),
            claimed_by: gateway.and_then(|gateway| Some(gateway.claim.as_ref()?.join.key.id().to_string())),
            software: text(|seen| &seen.software),
            incarnation: text(|seen| &seen.incarnation),
            uptime_s: seen.map(|seen| seen.uptime_s),
            heartbeat_interval_s: seen.map(|seen| seen.next_s).filter(|seconds| *seconds > 0),
            lanes: seen.map(|seen| seen.lanes.clone()).unwrap_or_default(),
            committed: seen.map(|seen| running(&seen.committed)),
            trial: seen.and_then(|seen| seen.trial.as_ref()).map(running),
            models: ModelsView::of(assigned.as_ref(), seen),
            assignment: assigned.map(|assigned| AssignmentView {
                number: assigned.number,
                document: NamedDocument::of(state, assigned.target),
                at: time(assigned.at_ms),
                rollout: assigned.rollout.map(String::from),
                document_rollout: assigned.document_rollout.map(String::from),
                // After an epoch increase, the node must accept the assignment again.
                outstanding: state.rollouts.is_outstanding(node) || is_past,
            }),
            rollout: state.rollouts.rollout_of(node).cloned().map(String::from),
            previous: state.history.previous(node).map(|target| NamedDocument::of(state, target)),
            decided: seen.and_then(|seen| seen.decided.as_ref()).map(|d| AssignmentResultView {
                number: d.number,
                outcome: d.outcome,
                reason: d.reason.clone(),
                at: time(d.received_ms),
            }),
            refused: current_rejection(state, node)
                .map(|r| RejectionView { reason: r.reason.clone(), at: time(r.received_ms) }),
            key: state.keys.of(&state.members, node).map(|key| key.id().to_string()),
            last_seen_at,
            stopped,
            duplicate_identity,
            key_conflict,
            accepted,
            ahead: state.number_conflict(node, now_ms).map(|(how, _)| how),
        }
    }
}

/// Returns the last message that the gateway rejected, unless the gateway has been assigned a new configuration since
/// then.
pub(super) fn current_rejection<'s>(state: &'s ControlState, node: &NodeId) -> Option<&'s RejectedMessage> {
    let since = state.rollouts.assignment(node).map_or(0, |assigned| assigned.at_ms);
    state.fleet.get(node)?.rejected.as_ref().filter(|refused| refused.received_ms >= since)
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
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "PendingNode"))]
struct WaitingView {
    node: String,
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

/// One entry in the response of `/v1/history`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "HistoryEntry"))]
pub struct HistoryEntryView {
    number: u64,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
    by: String,
    what: &'static str,
    rollout: Option<String>,
    document: Option<NamedDocument>,
    wave: Option<usize>,
    reason: String,
    nodes: usize,
    /// The reason why the event had no effect, if it was rejected.
    rejected: Option<String>,
}

/// Response body of `/v1/history`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "History"))]
pub struct HistoryView {
    lines: Vec<HistoryEntryView>,
    /// Whether older entries exist only in the rollout log.
    truncated: bool,
    /// The node's recent assignments, if the request has a `node` parameter.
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
            document: NamedDocument::of(state, change.target),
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
    nodes: usize,
    /// Number of nodes that are online.
    present: usize,
    documents: usize,
    keyring: u64,
    /// Number of events read from the rollout log.
    ///
    /// No update sent to a gateway has a higher sequence number.
    log: u64,
    /// Random ID of the rollout log, or null if its first event is missing.
    log_id: Option<String>,
    keyring_epoch: u64,
    /// Gateways that reject updates as outdated, because they have seen a higher update number than this cloud has
    /// issued.
    ahead: Vec<ConflictGroup>,
    /// Number of gateways that have not yet been sent their current configuration assignment.
    to_send: usize,
    problems: Vec<String>,
    reading: bool,
}

impl Control {
    pub(super) fn present_ms(&self) -> u64 {
        millis(self.0.config.present_for)
    }

    /// Returns a page of the nodes that have reported, have an assignment or are listed in the keys topic,
    /// ordered by name.
    pub fn nodes(&self, filter: &NodeFilter, after: Option<&str>, limit: usize) -> Page<NodeView> {
        let (now, present) = (self.now_ms(), self.present_ms());
        let after = after.map(NodeId::from);
        self.with(|state| {
            let reported = state.fleet.after(after.as_ref()).map(|(node, _)| node);
            let assigned = state.rollouts.assigned_after(after.as_ref());
            let listed = state.members.after(after.as_ref()).filter(|(_, gateway)| gateway.is_listed());
            let silent = merge(assigned, listed.map(|(node, _)| node));
            let fits = |node: &&NodeId| filter.matches(state, node, now, present);
            let mut found = merge(reported, silent).filter(fits).take(limit + 1).collect::<Vec<_>>();
            let mut bytes = 0;
            let fits = |node: &&&NodeId| {
                bytes += NODE_BASE_BYTES + state.fleet.get(node).map_or(0, ReportedState::bytes);
                bytes += state.members.get(node).map_or(0, |own| own.profile.bytes() + own.clones() * MACHINE_BYTES);
                bytes <= PAGE_BYTES_MAX
            };
            let whole = found.iter().take(limit).take_while(fits).count().max(1);
            let next = (found.len() > whole).then(|| found.truncate(whole)).and_then(|()| found.last());
            let next = next.map(|node| node.as_str().to_owned());
            Page {
                items: found.into_iter().map(|node| NodeView::of(state, node, now, present)).collect(),
                next,
                version_max: None,
            }
        })
    }

    pub fn node(&self, name: &str) -> Option<NodeView> {
        let node = NodeId::from(name);
        self.with(|state| {
            let is_known = state.fleet.get(&node).is_some()
                || state.rollouts.assignment(&node).is_some()
                || state.members.get(&node).is_some_and(Gateway::is_listed);
            is_known.then(|| NodeView::of(state, &node, self.now_ms(), self.present_ms()))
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
            let waiting = |node: &NodeId| {
                let seen = state.fleet.get(node);
                let refused = current_rejection(state, node);
                WaitingView {
                    node: node.as_str().to_owned(),
                    present: seen.is_some_and(|seen| seen.is_present(now, present)),
                    refused: refused.map(|refused| refused.reason.clone()),
                    model: created.model.and_then(|model| {
                        let is_same_version =
                            |told: &&ReportedModel| told.name == model.name && told.version == model.version;
                        seen?.model_results.iter().find(is_same_version).map(|told| told.outcome)
                    }),
                    scored: state
                        .rollouts
                        .gates_of(node)
                        .and_then(|(model, _)| Some(measurements(seen?, model).scored)),
                }
            };
            let silent = || state.rollouts.pending_nodes(&id);
            let shown = shown.min(WAITING_SHOWN);
            let mut problems = state.explain_all(silent().take(shown), now);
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

    /// Returns the history of changes, newest first, optionally for one node.
    pub fn history(&self, node: Option<&str>, limit: usize) -> HistoryView {
        let node = node.map(NodeId::from);
        self.with(|state| {
            let line = |line: &HistoryEntry| HistoryEntryView {
                number: line.index,
                at: time(line.at_ms),
                by: line.by.clone(),
                what: line.what,
                rollout: line.rollout.clone().map(String::from),
                document: line.target.map(|target| NamedDocument::of(state, Some(target))),
                wave: line.wave,
                reason: line.reason.clone(),
                nodes: line.nodes,
                rejected: line.rejection.clone(),
            };
            HistoryView {
                lines: state.history.lines(node.as_ref()).take(limit).map(line).collect(),
                truncated: state.history.is_truncated(),
                assignments: node
                    .iter()
                    .flat_map(|node| state.history.changes(node))
                    .map(|change| ChangeView::of(state, change))
                    .collect(),
            }
        })
    }

    pub fn status(&self) -> StatusView {
        let (now, present_ms) = (self.now_ms(), self.present_ms());
        let shared = self.lock();
        let (epoch, lead) = shared.state.rollouts.leader();
        let is_read = shared.topics.iter().all(|topic| topic.is_read);
        let ahead = if is_read { shared.state.number_conflicts(now) } else { Vec::new() };
        let problems = shared.topics.iter().filter_map(|topic| topic.problem.clone());
        let problems = problems.chain(
            [&shared.election_problem, &shared.cleanup_problem, &shared.state.newer_record]
                .into_iter()
                .flatten()
                .cloned(),
        );
        let (has_controller_key, is_leader) = (self.0.key.is_some(), shared.is_leader);
        let leader = Some(lead.to_owned()).filter(|lead| !lead.is_empty());
        StatusView {
            has_controller_key,
            is_leader,
            leader,
            epoch,
            nodes: shared.state.fleet.len(),
            present: shared.state.fleet.after(None).filter(|(_, seen)| seen.is_present(now, present_ms)).count(),
            documents: shared.state.documents.newest_first().count(),
            keyring: shared.state.documents.trust().keyring_version(),
            log: shared.state.rollouts.index(),
            to_send: shared.state.to_send.len(),
            log_id: shared.state.rollouts.log().map(str::to_owned),
            keyring_epoch: shared.state.documents.trust().epoch(),
            problems: problems.chain(ahead.iter().map(|group| shared.state.explain(group))).collect(),
            ahead,
            reading: !is_read,
        }
    }
}

/// Merges two sorted iterators into one, without duplicates.
fn merge<'n>(
    a: impl Iterator<Item = &'n NodeId>,
    b: impl Iterator<Item = &'n NodeId>,
) -> impl Iterator<Item = &'n NodeId> {
    let (mut a, mut b) = (a.peekable(), b.peekable());
    std::iter::from_fn(move || match (a.peek(), b.peek()) {
        (Some(x), Some(y)) if x == y => b.next().and(a.next()),
        (Some(x), Some(y)) if x < y => a.next(),
        (_, Some(_)) => b.next(),
        _ => a.next(),
    })
}
