//! Builds the API's JSON responses for lists of gateways, documents, rollouts and the rollout log.

pub mod gateway;
pub(crate) mod gateway_filter;
pub mod in_use;
pub(super) mod metrics;

use self::gateway::{current_rejection, gateway_view};
use self::gateway_filter::GatewayFilter;
use crate::fleet::Control;
use crate::fleet::rollouts::gate_monitor::measurements;
use crate::fleet::state::documents::DocumentInfo;
use crate::fleet::state::recent_changes::{Change, LogEntry};
use crate::fleet::state::reports::{ReportedModel, ReportedState};
use crate::fleet::state::rollout::{GatewayName, RolloutId, Stack, TargetDigest as Target};
use crate::fleet::state::{ControlState, artifact};
use tidegate_api::Page;
use tidegate_api::documents::{DocumentPage, DocumentView, LayerView, NamedDocument};
use tidegate_api::gateways::GatewayView;
use tidegate_api::rollouts::{ChangeView, RolloutLogEntryView, RolloutLogView, RolloutView, WaitingView};
use tidegate_api::status::ControlStatus;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::duration::millis;
use tidegate_config::layers::Layer;
use tidegate_fleet::artifact::Sha256Digest;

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

pub(crate) fn named_document(state: &ControlState, target: Option<Target>) -> NamedDocument {
    NamedDocument { sha256: target.map(artifact), version: state.version_of(target), layers: Vec::new() }
}

pub(crate) fn named_stack(state: &ControlState, stack: &Stack) -> NamedDocument {
    let layers: Vec<_> = stack.layers().iter().map(|(layer, of)| layer_view(state, layer, Some(*of))).collect();
    let version = layers.iter().filter_map(|layer| layer.version).max();
    NamedDocument { sha256: stack.digest().map(artifact), version, layers }
}

pub(crate) fn layer_view(state: &ControlState, layer: &Layer, target: Option<Target>) -> LayerView {
    LayerView { layer: layer.clone(), sha256: target.map(artifact), version: state.version_of(target) }
}

fn document_view(known: &DocumentInfo) -> DocumentView {
    DocumentView {
        sha256: known.sha256,
        version: known.version,
        layer: known.scope.layer.clone(),
        gateways: known.scope.gateways.clone(),
        expires: known.expires.map(|expires| expires.to_string()),
        bytes: known.bytes,
        signer: known.signer.to_string(),
        by: known.by.clone(),
        at: time(known.at_ms),
        sets: known.sets.clone(),
    }
}

fn change_view(state: &ControlState, change: &Change) -> ChangeView {
    let outcome = change.outcome.as_ref();
    ChangeView {
        number: change.number,
        at: time(change.at_ms),
        document: named_stack(state, &change.target),
        rollout: change.rollout.clone().map(String::from),
        outcome: outcome.map(|(verdict, ..)| *verdict),
        reason: outcome.map(|(_, reason, _)| reason.clone()),
        outcome_at: outcome.map(|(.., at)| time(*at)),
    }
}

impl Control {
    pub(crate) fn present_ms(&self) -> u64 {
        millis(self.0.config.present_for())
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
            Page { items: found.into_iter().map(|name| gateway_view(state, name, now, present)).collect(), next }
        })
    }

    pub fn gateway(&self, name: &str) -> Option<GatewayView> {
        self.follow_bundle();
        let gateway = GatewayName::from(name);
        self.with(|state| {
            state.is_known(&gateway).then(|| gateway_view(state, &gateway, self.now_ms(), self.present_ms()))
        })
    }

    /// Returns a page of documents, newest first.
    pub fn documents(&self, after: Option<Sha256Digest>, limit: usize) -> DocumentPage {
        self.with(|state| {
            let all = state.documents.newest_first();
            let from = all.skip_while(|known| after.is_some_and(|after| known.sha256 != after));
            let mut found: Vec<&DocumentInfo> = from.skip(usize::from(after.is_some())).take(limit + 1).collect();
            let next = (found.len() > limit).then(|| found.truncate(limit)).and_then(|()| found.last());
            let next = next.map(|known| known.sha256.to_string());
            let version_max = state.documents.version_max();
            DocumentPage { items: found.into_iter().map(document_view).collect(), next, version_max }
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
                document: named_document(state, created.target),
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
                document: line.target.map(|target| named_document(state, Some(target))),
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
                    .map(|change| change_view(state, change))
                    .collect(),
            }
        })
    }

    pub fn status(&self) -> ControlStatus {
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
        ControlStatus {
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
