//! Builds the API's responses and the gauges from the state. Nothing here writes to a topic.

mod audit;
mod device_configs;
mod documents;
mod gateway;
pub mod gateway_filter;
mod in_use;
pub(super) mod metrics;
pub(super) mod models;
pub mod problems;
mod rollouts;
pub mod rules;
mod sites;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use self::gateway::gateway_view;
use self::gateway_filter::GatewayFilter;
use self::problems::GatewayCondition;
use super::joining::JoinSecrets;
use super::joining::permissions::Permissions;
use super::rollouts::fence::Fence;
use super::state::ControlState;
use super::state::descriptions::UnknownFormatError;
use super::state::reports::ReportedState;
use super::state::rollout::{GatewayName, RolloutId};
use super::topics::{ControlTopics, Replica, Trust};
use tidegate_api::Page;
use tidegate_api::audit::{OfflineGateways, StreamView};
use tidegate_api::device_configs::GatewayConfigsView;
use tidegate_api::documents::DocumentPage;
use tidegate_api::gateways::GatewayView;
use tidegate_api::rollouts::{RolloutLogView, RolloutView};
use tidegate_api::sites::Site;
use tidegate_api::status::{ControlStatus, Failure};
use tidegate_fleet::artifact::Sha256Digest;

/// Maximum in-memory size of one page of gateways, in bytes. Its JSON is at most twice as large, and clients accept 10
/// MB.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Estimated size of a gateway's view without its reported state, in bytes.
const GATEWAY_BASE_BYTES: usize = 1024;

/// Estimated size of a machine's view, in bytes.
const MACHINE_BYTES: usize = 256;

/// The service that answers questions about the fleet.
pub struct Views {
    replica: Arc<Replica>,
    trust: Arc<Trust>,
    fence: Fence,
    permissions: Arc<Permissions>,
    secrets: Option<Arc<JoinSecrets>>,
    /// The problems in the last status.
    problems: Mutex<Vec<Failure>>,
}

impl Views {
    pub(super) fn new(
        topics: &ControlTopics,
        fence: Fence,
        permissions: Arc<Permissions>,
        secrets: Option<Arc<JoinSecrets>>,
    ) -> Self {
        Self {
            replica: topics.replica.clone(),
            trust: topics.trust.clone(),
            fence,
            permissions,
            secrets,
            problems: Mutex::default(),
        }
    }

    /// Returns a page of the gateways that have reported, have an assignment or are listed in the keys topic,
    /// ordered by name.
    pub fn gateways(&self, filter: &GatewayFilter, after: Option<&str>, limit: usize) -> Page<GatewayView> {
        self.trust.follow_bundle();
        let now_ms = self.replica.now_ms();
        let present_ms = self.replica.present_ms;
        let after = after.map(GatewayName::from);
        self.replica.with(|state| {
            let reporting = state.fleet.after(after.as_ref()).map(|(name, _)| name);
            let assigned = state.rollouts.assigned_after(after.as_ref());
            let listed = state.members.after(after.as_ref()).filter(|(_, gateway)| gateway.is_listed());
            let known = merge(reporting, merge(assigned, listed.map(|(name, _)| name)));
            // One name beyond the limit shows whether there is another page.
            let mut names: Vec<_> =
                known.filter(|name| filter.matches(state, name, now_ms, present_ms)).take(limit + 1).collect();
            let count = page_length(state, &names, limit);
            let has_more = names.len() > count;
            names.truncate(count);
            let next = if has_more { names.last().map(ToString::to_string) } else { None };
            Page { items: names.into_iter().map(|name| gateway_view(state, name, now_ms, present_ms)).collect(), next }
        })
    }

    pub fn gateway(&self, name: &str) -> Option<GatewayView> {
        self.trust.follow_bundle();
        let name = GatewayName::from(name);
        let now_ms = self.replica.now_ms();
        self.replica
            .with(|state| state.is_known(&name).then(|| gateway_view(state, &name, now_ms, self.replica.present_ms)))
    }

    /// Gives each of `streams` its dated backlog.
    pub fn date_backlogs(&self, streams: &mut [StreamView]) {
        let now_ms = self.replica.now_ms();
        self.replica.with(|state| {
            for stream in streams {
                stream.backlog = audit::backlog(state, stream, now_ms, self.replica.present_ms);
            }
        });
    }

    /// Returns the joined gateways that are offline, and whose IDs `selects` returns `true` for.
    pub fn offline(&self, selects: impl Fn(&str) -> bool) -> OfflineGateways {
        let now_ms = self.replica.now_ms();
        self.replica.with(|state| audit::offline(state, selects, now_ms, self.replica.present_ms))
    }

    /// Returns the sites without their alerts, devices and state.
    pub fn sites(&self) -> Vec<Site> {
        let now_ms = self.replica.now_ms();
        self.replica.with(|state| sites::all(state, now_ms, self.replica.present_ms))
    }

    /// Returns a page of the gateways whose devices have configurations, or of just the gateway `only`.
    pub fn device_configs(&self, only: Option<&str>, after: Option<&str>, limit: usize) -> Page<GatewayConfigsView> {
        let now_ms = self.replica.now_ms();
        self.replica.with(|state| {
            let all = state.device_configs.gateways_after(after);
            let gateways = all.filter(|gateway| only.is_none_or(|only| only == *gateway));
            device_configs::page(state, gateways, limit, now_ms, self.replica.present_ms)
        })
    }

    /// Returns the condition of each gateway that has joined, or `None` while this process does not get all reports.
    pub fn conditions(&self) -> Option<BTreeMap<String, GatewayCondition>> {
        let now_ms = self.replica.now_ms();
        let shared = self.replica.lock();
        if !shared.progress.is_all_read() || shared.progress.problems().next().is_some() {
            return None;
        }
        let mut conditions = BTreeMap::new();
        for (name, _) in shared.state.members.after(None) {
            if let Some(condition) = GatewayCondition::of(&shared.state, name, now_ms, self.replica.present_ms) {
                conditions.insert(name.to_string(), condition);
            }
        }
        Some(conditions)
    }

    /// Like [`Self::conditions`], for some gateways. It needs only the keys and the descriptions to have been read once.
    pub fn conditions_of<'n>(
        &self,
        names: impl IntoIterator<Item = &'n str>,
    ) -> Option<BTreeMap<String, GatewayCondition>> {
        let now_ms = self.replica.now_ms();
        let shared = self.replica.lock();
        if !shared.progress.keys.is_read || !shared.progress.descriptions.is_read {
            return None;
        }
        let condition = |name: &str| GatewayCondition::of(&shared.state, &name.into(), now_ms, self.replica.present_ms);
        Some(names.into_iter().filter_map(|name| Some((name.to_owned(), condition(name)?))).collect())
    }

    /// Returns a page of documents, newest first.
    pub fn documents(&self, after: Option<Sha256Digest>, limit: usize) -> DocumentPage {
        self.replica.with(|state| documents::page(&state.documents, after, limit))
    }

    /// Returns all rollouts, newest first. There are few enough to need no paging.
    pub fn rollouts(&self) -> Vec<RolloutView> {
        let ids: Vec<RolloutId> = self.replica.with(|state| state.rollouts.ids().cloned().collect());
        let mut all: Vec<RolloutView> = ids.iter().filter_map(|id| self.rollout(id.as_str(), 0)).collect();
        all.sort_by_key(|rollout| std::cmp::Reverse(rollout.number));
        all
    }

    /// Returns a rollout with at most `shown` of the gateways that it waits for.
    pub fn rollout(&self, id: &str, shown: usize) -> Option<RolloutView> {
        let now_ms = self.replica.now_ms();
        self.replica.with(|state| rollouts::rollout_view(state, &id.into(), shown, now_ms, self.replica.present_ms))
    }

    /// Returns the events of the rollout log, newest first, optionally for one gateway.
    pub fn rollout_log(&self, gateway: Option<&str>, limit: usize) -> RolloutLogView {
        let gateway = gateway.map(GatewayName::from);
        self.replica.with(|state| rollouts::log_view(state, gateway.as_ref(), limit))
    }

    pub fn status(&self) -> ControlStatus {
        self.trust.follow_bundle();
        let key_problem = self.trust.check_controller_key().err();
        let now_ms = self.replica.now_ms();
        let shared = self.replica.lock();
        let state = &shared.state;
        let is_read = shared.progress.is_all_read();

        let mut problems: Vec<String> = shared.progress.problems().cloned().collect();
        problems.extend(self.fence.problem());
        problems.extend(self.permissions.problem());
        problems.extend(self.secrets.as_deref().and_then(JoinSecrets::problem));
        problems.extend(state.unsupported_record.clone());
        if state.descriptions.has_unknown_format {
            problems.push(UnknownFormatError.to_string());
        }
        problems.extend(key_problem.map(|problem| problem.to_string()));
        problems.extend(state.trust_check().untrusted_documents());
        problems.extend(state.trust_check().untrusted_device_lists());
        if is_read {
            problems.extend(state.ahead().problem(state.fleet.after(None).map(|(gateway, _)| gateway), now_ms));
        }
        let mut known = self.problems.lock();
        *known = Failure::with_times(problems, &known, self.replica.clock.unix_ms());

        let (leader_term, _) = state.rollouts.leader();
        ControlStatus {
            has_controller_key: self.trust.controller_key().is_some(),
            is_leader: shared.is_leader,
            leader_term,
            gateways: state.fleet.len(),
            unreported: state.unreported().count(),
            present: state.fleet.count_online(now_ms, self.replica.present_ms),
            documents: state.documents.newest_first().count(),
            bundle: state.documents.trust().bundle_version().map(str::to_owned),
            log: state.rollouts.index(),
            to_send: state.to_send.len(),
            log_id: state.rollouts.log().map(str::to_owned),
            bundle_epoch: state.documents.trust().epoch(),
            problems: known.clone(),
            reading: !is_read,
        }
    }
}

/// Returns how many of `names` fit into a page. The first always does.
fn page_length(state: &ControlState, names: &[&GatewayName], limit: usize) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for name in names.iter().take(limit) {
        bytes += GATEWAY_BASE_BYTES + state.fleet.get(name).map_or(0, ReportedState::bytes);
        if let Some(gateway) = state.members.get(name) {
            bytes += gateway.profile.bytes() + gateway.clones() * MACHINE_BYTES;
        }
        if bytes > PAGE_BYTES_MAX {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Merges two sorted iterators into one, without duplicates.
fn merge<'n>(
    left: impl Iterator<Item = &'n GatewayName>,
    right: impl Iterator<Item = &'n GatewayName>,
) -> impl Iterator<Item = &'n GatewayName> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    std::iter::from_fn(move || {
        let smallest = *left.peek().into_iter().chain(right.peek()).min()?;
        left.next_if_eq(&smallest);
        right.next_if_eq(&smallest);
        Some(smallest)
    })
}
