//! Tracks one rollout: the order of its members, the counters of its waves, and the soak. `[pure]`
//!
//! A *member* is a gateway in the rollout. It waits until a wave *exposes* it, which assigns it the rollout's target.
//! An exposed member is pending, succeeded, failed or *absent* (offline, so that the rollout does not wait for it).
//! The *soak* is the time for which enough members must stay successful before the next wave starts. A wave that
//! exposes nobody has nothing to watch, and does not soak.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::event::{Audience, GatewayName, GatewayVerdict, RolloutId, Verdict};
use super::gateway::{Gateway, GatewayTarget};
use super::{ALL_PPM, FAILURES_KEPT, GROUPS_MAX, Revision, RolloutPlan, UnixMs, Wave};
use tidegate_api::rollouts::{Progress, Stage};
use tidegate_config::layers::Layer;
use tidegate_fleet::artifact::ModelAssignment;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::plan::share_of;
use tidegate_fleet::release;

/// The end time of a soak that needs no more waiting. It is in the past on every clock.
const ALREADY_SOAKED_MS: UnixMs = 0;

/// Sort key that determines the order in which a rollout updates gateways.
///
/// The number is a hash of the rollout ID and the gateway name.
pub(super) type QueuePosition = (u64, GatewayName);

/// The document or model version that a rollout delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RolloutTarget {
    Document(Arc<Revision>),
    Model(Arc<ModelAssignment>),
}

impl RolloutTarget {
    pub fn for_gateway(&self, name: &GatewayName, gateway: &Gateway) -> Option<GatewayTarget> {
        match self {
            Self::Document(revision) => {
                let stack = gateway.next_stack(name, revision, &gateway.groups);
                Some(match revision.whole_fleet() {
                    Some(_) => GatewayTarget::Stack(stack),
                    None => GatewayTarget::Document(stack, revision.layer().cloned()),
                })
            }
            Self::Model(model) => gateway.with(model),
        }
    }

    pub fn revision(&self) -> Option<&Revision> {
        match self {
            Self::Document(revision) => Some(revision),
            Self::Model(_) => None,
        }
    }

    pub fn layer(&self) -> Option<&Layer> {
        self.revision()?.layer()
    }

    pub fn is_whole_fleet(&self) -> bool {
        self.revision().and_then(Revision::whole_fleet).is_some()
    }

    pub fn model(&self) -> Option<&ModelAssignment> {
        match self {
            Self::Document(..) => None,
            Self::Model(model) => Some(model),
        }
    }

    /// Returns whether `report` is about the configuration or model version that this rollout delivers.
    fn matches(&self, report: &GatewayVerdict) -> bool {
        match (self, &report.model) {
            (Self::Document(..), None) => true,
            (Self::Model(model), Some(reported)) => reported.concerns(model),
            _ => false,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Member {
    /// The number of the assignment that exposed the member, or 0 while it waits.
    pub number: u64,
    pub verdict: Option<Verdict>,
    pub absent: bool,
}

impl Member {
    pub fn is_exposed(&self) -> bool {
        self.number != 0
    }

    /// Returns whether the rollout has sent its update, and waits for the result.
    fn is_pending(&self) -> bool {
        self.is_exposed() && self.verdict.is_none() && !self.absent
    }
}

/// Timer for the waiting period between two rollout waves. It runs only while enough gateways report success.
///
/// Each leader adds time from its own clock, so clocks are never compared.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Soak {
    /// Whether enough gateways have succeeded.
    pub enough: bool,
    /// Time already spent waiting between rollout waves under previous leaders, in milliseconds.
    pub before_ms: UnixMs,
    /// Time at which the current leader started or resumed the wait between rollout waves, on its own clock.
    pub since_ms: Option<UnixMs>,
}

#[derive(Clone, Debug)]
pub(super) struct Rollout {
    pub id: RolloutId,
    /// Log index of the event that created the rollout.
    pub created: u64,
    pub target: RolloutTarget,
    pub plan: RolloutPlan,
    pub reason: String,
    /// The gateways that are added automatically when they appear.
    pub audience: Audience,
    /// Gateway groups whose new members are no longer added to this rollout automatically.
    pub retired: Audience,
    pub rollback: bool,
    /// Creation time, used to expire rollouts that are never started.
    ///
    /// If the creator's clock and the leader's clock differ, the later time is used.
    pub created_ms: UnixMs,
    pub stage: Stage,
    /// The reason for the pause, while the rollout is paused.
    pub paused: Option<String>,
    /// Index of the current wave in the plan.
    pub wave: usize,
    /// Whether the current wave has exposed no member so far.
    pub is_wave_empty: bool,
    /// The waves whose start an operator has approved.
    pub approved: BTreeSet<usize>,
    /// The last wave that an operator has let pass without its successes and its soak.
    pub passed: Option<usize>,
    /// Emptied when the rollout ends. The counters below remain.
    pub members: BTreeMap<QueuePosition, Member>,
    /// The members that are not exposed yet.
    pub waiting: BTreeSet<QueuePosition>,
    pub member_count: usize,
    /// Number of gateways that could not become members, because they were in another rollout or a limit was reached.
    /// It includes those of [`Self::skip_if_newer`].
    pub skipped: usize,
    /// Number of gateways exposed in all waves so far. `succeeded`, `failed` and `absent` are separate parts of it.
    pub exposed: usize,
    pub succeeded: usize,
    pub failed: usize,
    /// The part of `failed` that an operator has forgiven by resuming the rollout. It does not count toward the limits.
    pub forgiven: usize,
    pub absent: usize,
    pub soak: Soak,
    /// The first [`FAILURES_KEPT`] failures, with their reasons.
    pub failures: Vec<(GatewayName, String)>,
}

impl Rollout {
    pub fn new(id: RolloutId, created: u64, target: RolloutTarget, plan: RolloutPlan) -> Self {
        Self {
            id,
            created,
            target,
            plan,
            reason: String::new(),
            audience: Audience::default(),
            retired: Audience::default(),
            rollback: false,
            created_ms: 0,
            stage: Stage::Draft,
            paused: None,
            wave: 0,
            is_wave_empty: false,
            approved: BTreeSet::new(),
            passed: None,
            members: BTreeMap::new(),
            waiting: BTreeSet::new(),
            member_count: 0,
            skipped: 0,
            exposed: 0,
            succeeded: 0,
            failed: 0,
            forgiven: 0,
            absent: 0,
            soak: Soak::default(),
            failures: Vec::new(),
        }
    }

    fn position(&self, gateway: &GatewayName) -> QueuePosition {
        let mut hasher = blake3::Hasher::new();
        hasher.update(self.id.as_str().as_bytes()).update(&[0]).update(gateway.as_str().as_bytes());
        let [a, b, c, d, e, f, g, h, ..] = *hasher.finalize().as_bytes();
        (u64::from_be_bytes([a, b, c, d, e, f, g, h]), gateway.clone())
    }

    pub fn member_count(&self) -> usize {
        self.member_count
    }

    /// Returns whether `report` would change the rollout's counts of succeeded, failed or unreachable gateways.
    pub fn would_count(&self, report: &GatewayVerdict) -> bool {
        self.members.get(&self.position(&report.gateway)).is_some_and(|member| {
            self.target.matches(report)
                && member.is_exposed()
                && member.number == report.number
                && (member.absent || member.verdict < Some(report.verdict))
        })
    }

    /// Adds a gateway to the rollout and queues it for the update. Does nothing if the gateway is already included.
    pub fn enroll(&mut self, gateway: &GatewayName) {
        let position = self.position(gateway);
        if self.members.contains_key(&position) {
            return;
        }
        self.members.insert(position.clone(), Member { number: 0, verdict: None, absent: false });
        self.waiting.insert(position);
        self.member_count += 1;
    }

    /// Takes the gateways for the current wave from the queue and returns them.
    ///
    /// `number` is recorded as the sequence number of their update.
    pub fn expose(&mut self, number: u64) -> Vec<GatewayName> {
        let mut gateways = Vec::new();
        if self.stage != Stage::Running || self.paused.is_some() {
            return gateways;
        }
        let allowed = self.allowed();
        while self.exposed < allowed {
            let Some(position) = self.waiting.pop_first() else { break };
            if let Some(member) = self.members.get_mut(&position) {
                member.number = number;
                self.exposed += 1;
                self.is_wave_empty = false;
                gateways.push(position.1);
            }
        }
        gateways
    }

    /// Returns the cumulative number of gateways that may be updated up to and including the current wave.
    fn allowed(&self) -> usize {
        let share = self.plan.waves.get(self.wave).map_or(ALL_PPM, |wave| wave.share_ppm);
        // Unlike `member_count`, this includes the failed gateways that were removed. They stay in `exposed`, and would
        // otherwise take the places of waiting members.
        let total = self.exposed + self.waiting.len();
        share_of(share, total).max(1)
    }

    /// Counts the success or failure that a gateway reported. Ignores results for other assignments, documents or
    /// models.
    pub fn report(&mut self, report: &GatewayVerdict) {
        let position = self.position(&report.gateway);
        let Some(member) = self.members.get_mut(&position) else { return };
        if !member.is_exposed() || member.number != report.number || !self.target.matches(report) {
            return;
        }
        if std::mem::take(&mut member.absent) {
            self.absent -= 1;
        }
        // A failure replaces a success, but not the reverse.
        if member.verdict >= Some(report.verdict) {
            return;
        }
        let before = member.verdict.replace(report.verdict);
        match report.verdict {
            Verdict::Success => self.succeeded += 1,
            Verdict::Failure => {
                self.failed += 1;
                self.succeeded -= usize::from(before == Some(Verdict::Success));
                if self.failures.len() < FAILURES_KEPT {
                    self.failures.push((report.gateway.clone(), report.reason.clone()));
                }
            }
        }
    }

    /// Removes a member that refuses a release because it runs a newer one, and returns whether it did.
    ///
    /// That says nothing about the release, so it must not stop the others. Only the last member fails.
    pub fn skip_if_newer(&mut self, report: &GatewayVerdict) -> bool {
        let is_release = self.target.model().is_some_and(|model| model.name.as_str() == release::NAME);
        let runs_newer = is_release && report.verdict == Verdict::Failure && report.code == release::OLDER;
        if !runs_newer || self.member_count == 1 || !self.would_count(report) {
            return false;
        }
        self.remove_gateway(&report.gateway);
        self.skipped += 1;
        true
    }

    /// Marks a gateway as unreachable, so that the rollout stops waiting for its result.
    pub fn mark_absent(&mut self, gateway: &GatewayName) {
        let position = self.position(gateway);
        let Some(member) = self.members.get_mut(&position) else { return };
        if member.is_pending() {
            member.absent = true;
            self.absent += 1;
        }
    }

    /// Removes a gateway from the rollout. If it failed, it stays counted as exposed and as failed.
    pub fn remove_gateway(&mut self, gateway: &GatewayName) {
        let position = self.position(gateway);
        let Some(member) = self.members.remove(&position) else { return };
        self.waiting.remove(&position);
        self.member_count -= 1;
        if member.is_exposed() && member.verdict != Some(Verdict::Failure) {
            self.exposed -= 1;
            self.succeeded -= usize::from(member.verdict == Some(Verdict::Success));
            self.absent -= usize::from(member.absent);
        }
    }

    /// Returns whether a newly appeared gateway in `groups` should be added to this rollout.
    pub fn accepts(&self, groups: &[String]) -> bool {
        matches!(self.stage, Stage::Running | Stage::Completed)
            && self.audience.includes(groups)
            && !self.retired.includes(groups)
    }

    /// Stops adding new gateways to the rollout automatically, for the groups in `from` or for all if `from` is empty.
    /// Returns `false` if nothing changed.
    pub fn retire(&mut self, from: &Audience) -> bool {
        if matches!(self.stage, Stage::Aborted { .. }) || self.audience.is_empty() || self.retired.all {
            return false;
        }
        if from.all || from.is_empty() {
            self.retired = Audience { all: true, groups: Vec::new() };
            return true;
        }
        let before = self.retired.groups.len();
        let groups =
            from.groups.iter().filter(|group| !self.retired.groups.contains(group)).cloned().collect::<Vec<_>>();
        self.retired.groups.extend(groups);
        // The list must stay bounded, so too many groups retire the rollout for all.
        if self.retired.groups.len() > GROUPS_MAX {
            self.retired = Audience { all: true, groups: Vec::new() };
        }
        self.retired.all || self.retired.groups.len() > before
    }

    pub fn approve(&mut self, wave: usize) -> bool {
        wave < self.plan.waves.len() && self.approved.insert(wave)
    }

    /// Marks the running `wave` as passed, so that the rollout does not wait for its results. Returns `false` if
    /// nothing changed.
    pub fn pass(&mut self, wave: usize) -> bool {
        if self.stage != Stage::Running || self.wave != wave || self.passed == Some(wave) {
            return false;
        }
        self.passed = Some(wave);
        true
    }

    /// Returns `false` if the rollout is paused already.
    pub fn pause(&mut self, reason: &str) -> bool {
        if self.paused.is_some() {
            return false;
        }
        self.paused = Some(reason.to_owned());
        true
    }

    /// Ends the pause, and forgives the failures so far. Returns `false` if the rollout was not paused.
    pub fn resume(&mut self) -> bool {
        self.forgiven = self.failed;
        self.paused.take().is_some()
    }

    pub fn start_wave(&mut self, wave: usize) {
        self.stage = Stage::Running;
        self.wave = wave;
        self.is_wave_empty = true;
        self.soak = Soak::default();
    }

    /// Resets the wait between rollout waves if too few gateways have reported success.
    ///
    /// Must be called whenever the rollout's counters change. Once enough have succeeded, the timer starts at the
    /// leader's next event.
    pub fn update_soak(&mut self) {
        let enough = self.stage == Stage::Running && self.succeeded >= self.needed();
        if !enough {
            self.soak = Soak::default();
        }
        self.soak.enough = enough;
    }

    /// Starts the soak's timer at `at_ms` if it is due.
    pub fn on_leader_event(&mut self, at_ms: UnixMs) {
        if self.soak.enough && self.soak.since_ms.is_none() {
            self.soak.since_ms = Some(at_ms);
        }
    }

    /// Pauses the timer between rollout waves when the leader changes, keeping the elapsed time.
    ///
    /// `at_ms` is the time of the outgoing leader's last event.
    pub fn on_leader_change(&mut self, at_ms: UnixMs) {
        if let Some(since_ms) = self.soak.since_ms.take() {
            self.soak.before_ms = self.soak.before_ms.saturating_add(at_ms.saturating_sub(since_ms));
        }
    }

    /// Returns whether the timer for the wait between two rollout waves is due to be started.
    ///
    /// It is due once enough gateways have succeeded. The leader starts it by appending a timestamped event.
    pub fn needs_soak_start(&self) -> bool {
        self.soak.enough && self.soak.since_ms.is_none() && self.stage == Stage::Running
    }

    /// Returns the number of successes that the current wave needs.
    fn needed(&self) -> usize {
        let counted = self.exposed.saturating_sub(self.absent + self.forgiven);
        let by_share = share_of(self.plan.successes_share_min_ppm, counted).max(1);
        if self.plan.wait_for_all { by_share.max(self.possible_successes()) } else { by_share }
    }

    /// Returns the number of exposed gateways that have succeeded or are pending.
    fn possible_successes(&self) -> usize {
        self.exposed.saturating_sub(self.failed + self.absent)
    }

    fn unforgiven_failures(&self) -> usize {
        self.failed.saturating_sub(self.forgiven)
    }

    /// Returns whether an operator has accepted the failure of each exposed gateway that is not absent. No success can
    /// end such a wave.
    fn has_only_forgiven_failures(&self) -> bool {
        self.forgiven > 0 && self.unforgiven_failures() == 0 && self.possible_successes() == 0
    }

    /// Returns whether the rollout was resumed although no member is left that could succeed.
    pub fn is_hopeless(&self) -> bool {
        let is_awaited = self.paused.is_some() || self.absent > 0 || self.soaked_at_ms().is_some();
        self.has_only_forgiven_failures() && !is_awaited
    }

    /// Returns whether failures exceed the plan's limits, or leave too few gateways to reach the required successes.
    pub fn is_past_threshold(&self) -> bool {
        let has_too_few_left = self.unforgiven_failures() > 0 && self.possible_successes() < self.needed();
        has_too_few_left || self.exceeds_failure_limits()
    }

    /// Returns whether more gateways have failed than the plan allows, by number or by share.
    pub fn exceeds_failure_limits(&self) -> bool {
        let failed = u64::try_from(self.unforgiven_failures()).unwrap_or(u64::MAX);
        let exposed = u64::try_from(self.exposed).unwrap_or(u64::MAX);
        // Compares `failed / exposed` with the limit, without a division.
        let exceeds_share =
            failed.saturating_mul(ALL_PPM.into()) > exposed.saturating_mul(self.plan.failures_share_max_ppm.into());
        exceeds_share || self.unforgiven_failures() > usize::try_from(self.plan.failures_max).unwrap_or(usize::MAX)
    }

    /// Returns when the wave's soak ends on the leader's clock, or `None` if it has not started.
    pub fn soaked_at_ms(&self) -> Option<UnixMs> {
        let can_try_others = self.has_only_forgiven_failures() && !self.waiting.is_empty();
        if self.passed == Some(self.wave) || can_try_others {
            return Some(ALREADY_SOAKED_MS);
        }
        let left_ms = self.plan.waves.get(self.wave)?.soak_ms.saturating_sub(self.soak.before_ms);
        if !self.soak.enough {
            return None;
        }
        if left_ms == 0 || self.is_wave_empty {
            return Some(ALREADY_SOAKED_MS);
        }
        Some(self.soak.since_ms?.saturating_add(left_ms))
    }

    /// Returns whether the rollout is running, within its failure limits, and not waiting for approval.
    pub fn can_advance(&self) -> bool {
        self.stage == Stage::Running && self.paused.is_none() && !self.is_past_threshold() && !self.waits_for_approval()
    }

    pub fn next_wave(&self) -> Option<(usize, &Wave)> {
        let next = self.wave + 1;
        self.plan.waves.get(next).map(|wave| (next, wave))
    }

    fn waits_for_approval(&self) -> bool {
        self.next_wave().is_some_and(|(next, wave)| wave.approval && !self.approved.contains(&next))
    }

    /// Ends the rollout and releases its gateways. Returns (all gateways, gateways that were sent the update).
    pub fn end(&mut self, stage: Stage) -> (Vec<GatewayName>, Vec<GatewayName>) {
        self.stage = stage;
        self.paused = None;
        self.waiting.clear();
        let members = std::mem::take(&mut self.members);
        let exposed =
            members.iter().filter(|(_, member)| member.is_exposed()).map(|((_, gateway), _)| gateway.clone()).collect();
        (members.into_keys().map(|(_, gateway)| gateway).collect(), exposed)
    }

    pub fn pending_gateways(&self) -> impl Iterator<Item = &GatewayName> {
        self.members.iter().filter(|(_, member)| member.is_pending()).map(|((_, gateway), _)| gateway)
    }

    pub fn progress(&self) -> Progress {
        let document = self.target.revision().and_then(Revision::only_document);
        Progress {
            stage: self.stage.clone(),
            target: document.map(|digest| Sha256Digest::from_bytes(digest.0)),
            layer: self.target.layer().cloned(),
            model: self.target.model().cloned(),
            paused: self.paused.clone(),
            wave: self.wave,
            waves: self.plan.waves.len(),
            members: self.member_count,
            held: self.skipped,
            exposed: self.exposed,
            succeeded: self.succeeded,
            failed: self.failed,
            absent: self.absent,
            needed: self.needed(),
            soaks_until_ms: self.soaked_at_ms().filter(|_| self.stage == Stage::Running),
            waits_for_approval: self.stage == Stage::Running && self.waits_for_approval(),
            failures: self.failures.iter().map(|(gateway, reason)| (gateway.to_string(), reason.clone())).collect(),
        }
    }
}
