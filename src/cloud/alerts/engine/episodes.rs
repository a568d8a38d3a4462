//! Turns the episodes of gateways into alerts, and heals them from the status in their reports. `[pure]`
//!
//! The lane `episodes` is the source of truth. A status only fills in for events that were lost or are stuck.
//!
//! A siren needs a local rule, and the fleet usually has one for the same series. While the fleet's alert says all that
//! the siren's would, it *stands for* it, so that people get one alert.

use std::mem::discriminant;

use super::record::{Cause, EpisodeSource, Record};
use super::table::GatewayTable;
use super::unjudged::{gather, is_routed_to};
use super::{Engine, Gateways, Now, SavedState};
use tidegate_api::alerts::{Alert, Facts, Key, State};
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_config::receivers::Receiver;
use tidegate_control::views::problems::GatewayCondition;
use tidegate_fleet::problem::ProblemCode;
use tidegate_readings::rules::{CloseReason, Episode, EpisodeState, Rule, Severity};
use tidegate_readings::series::SET_CLOCK_MS_MIN;

/// Time for which a new alert waits for others to be sent with, and for its own end.
pub const GROUP_WAIT_MS: i64 = 500;
/// An episode that arrives this late belongs to a backlog. It waits longer, because its end may be right behind it.
const LATE_MS: i64 = 60_000;
const LATE_WAIT_MS: i64 = 3000;
/// Time that the events get to arrive, before a status opens or ends an episode in their place.
pub const OPEN_AFTER_MS: i64 = 5000;
pub const CLOSE_AFTER_MS: i64 = 60_000;
/// Under a wrong clock, the events wait up to 30 s for the true time. A status does not, and may say "since 1970".
const OPEN_WITH_WRONG_CLOCK_AFTER_MS: i64 = 60_000;

/// One event of the lane `episodes`, whose sender has proved to be `gateway`.
#[derive(Clone, Debug)]
pub struct Transition {
    pub gateway: String,
    pub seq: u64,
    /// The time of the event, in Unix milliseconds.
    pub at_ms: i64,
    /// Whether the gateway's clock was wrong. A time from long before the event may then be corrected wrongly.
    pub has_wrong_clock: bool,
    pub episode: Episode,
}

/// An episode whose texts are bounded and printable.
struct CheckedEpisode {
    id: u64,
    key: Key,
    episode: Episode,
}

impl CheckedEpisode {
    fn of(gateway: &str, episode: &Episode) -> Option<Self> {
        let id = u64::from_str_radix(&episode.id, 16).ok()?;
        if episode.rule.is_empty() {
            return None;
        }
        let episode = episode.bounded();
        Some(Self { id, key: Key::of_episode(gateway, &episode), episode })
    }

    fn facts(&self) -> Facts {
        Facts::Episode { episode: Box::new(self.episode.clone()) }
    }
}

impl Engine {
    /// Applies a start or an end. One that comes again changes nothing.
    pub fn apply(&mut self, transition: &Transition, gateway: &GatewayCondition, now: Now) {
        self.wording.follow_name(&transition.gateway, gateway.name.as_deref());
        let Some(checked) = CheckedEpisode::of(&transition.gateway, &transition.episode) else { return };
        let table = self.saved.tables.entry(transition.gateway.clone()).or_default();
        if firing_record(table, &checked).is_none() {
            if table.ended.contains(checked.id) || is_sent_again(table, &checked) {
                return;
            }
            if table.abandoned.contains(checked.id) {
                if !checked.episode.is_open() {
                    table.ended.insert(checked.id, now.elapsed_ms);
                }
                return;
            }
            if checked.episode.is_open() && !table.has_room_to_fire(&checked.key.device) {
                table.count_drop(now);
                return;
            }
            // The fleet's episode for the same reading may be right behind a siren's.
            let should_wait = now.unix_ms - transition.at_ms > LATE_MS || checked.episode.is_switch;
            let wait_ms = if should_wait { LATE_WAIT_MS } else { GROUP_WAIT_MS };
            if !self.open_episode(&checked, transition.seq, gateway, wait_ms, now) {
                return;
            }
        }
        self.revise_start(&checked, transition);
        if !checked.episode.is_open() {
            self.end_episode(&checked, transition.at_ms, now);
        }
    }

    /// Returns the episodes that fire, with their alerts.
    pub fn firing_episodes(&self) -> impl Iterator<Item = (&Episode, &Alert)> {
        let records = self.saved.tables.values().flat_map(GatewayTable::records);
        records.filter(|record| record.is_firing()).filter_map(|record| match &record.alert.facts {
            Facts::Episode { episode } => Some((&**episode, &record.alert)),
            _ => None,
        })
    }

    /// Compares the alerts with each gateway's last status. `has_read_lane` says whether this process receives the
    /// episodes, and has read all that are stored.
    pub fn heal(&mut self, gateways: &Gateways, has_read_lane: bool, now: Now) {
        for (name, gateway) in gateways {
            let listed = gateway.alerts.iter().flat_map(|reported| &reported.status.open);
            let listed: Vec<_> = listed.filter_map(|episode| CheckedEpisode::of(name, episode)).collect();
            self.close_missing(name, gateway, &listed, has_read_lane, now);
            self.open_listed(name, gateway, listed, now);
        }
    }

    /// Returns `false` if another alert stands for it. A status opens it once that alert has ended.
    fn open_episode(
        &mut self,
        checked: &CheckedEpisode,
        seq: u64,
        gateway: &GatewayCondition,
        wait_ms: i64,
        now: Now,
    ) -> bool {
        let CheckedEpisode { id, key, episode } = checked;
        let mut alert =
            self.new_alert(key.clone(), episode.severity, checked.facts(), Some(gateway), episode.since.unix_ms());
        if episode.is_late {
            alert.labels.insert(Alert::LATE_LABEL.to_owned(), "true".to_owned());
        }
        if episode.is_unjudged {
            alert.labels.insert(Alert::UNJUDGED_LABEL.to_owned(), "true".to_owned());
            alert.severity = alert.severity.min(Severity::Warning);
        }
        let receivers = &self.saved.destinations;
        let table = self.saved.tables.entry(key.gateway.clone()).or_default();
        if table.of_device(&key.device).iter().any(|record| stands_for(&record.alert, &alert, receivers)) {
            table.abandoned.insert(*id, now.elapsed_ms);
            return false;
        }
        self.withdraw_sirens(&alert, now);
        let source = EpisodeSource {
            id: *id,
            is_local: episode.is_local,
            seq,
            incarnation: gateway.incarnation.clone(),
            worst: None,
            missing_since_ms: None,
        };
        self.fire(alert, Cause::Episode(source), wait_ms, now);
        if let Some(table) = self.saved.tables.get_mut(&key.gateway) {
            gather(table, *id, episode, now);
        }
        true
    }

    /// Forgets the alerts for which `alert` stands, unless somebody has heard of them.
    fn withdraw_sirens(&mut self, alert: &Alert, now: Now) {
        let SavedState { tables, destinations, recent, .. } = &mut self.saved;
        let Some(table) = tables.get_mut(&alert.key.gateway) else { return };
        let Some(records) = table.devices.get_mut(&alert.key.device) else { return };
        let is_withdrawn = |record: &mut Record| {
            let is_unheard = record.deliveries.is_empty() && record.alert.acknowledged_by.is_none();
            is_unheard && record.alert.episodes == 1 && stands_for(alert, &record.alert, destinations)
        };
        for record in records.extract_if(.., is_withdrawn) {
            if let Cause::Episode(source) = &record.cause {
                table.abandoned.insert(source.id, now.elapsed_ms);
            }
            table.firing = table.firing.saturating_sub(1);
            table.size = table.size.saturating_sub(1);
            recent.retain(|noted| noted.key != record.alert.key || noted.since_ms != record.alert.since_ms);
        }
    }

    /// Improves a start that came from a status, or from a clock that was corrected only later.
    fn revise_start(&mut self, checked: &CheckedEpisode, transition: &Transition) {
        let Some(table) = self.saved.tables.get_mut(&checked.key.gateway) else { return };
        let Some(record) = firing_record(table, checked).filter(|record| record.alert.episodes == 1) else { return };
        let since_ms = checked.episode.since.unix_ms();
        let plausible_ms = SET_CLOCK_MS_MIN..=transition.at_ms.saturating_add(SKEW_MS_MAX);
        let is_reliable = checked.episode.is_open() || !transition.has_wrong_clock;
        if (is_reliable && plausible_ms.contains(&since_ms)) || !plausible_ms.contains(&record.alert.since_ms) {
            record.alert.since_ms = since_ms;
        }
    }

    fn end_episode(&mut self, checked: &CheckedEpisode, at_ms: i64, now: Now) {
        let CheckedEpisode { id, key, episode } = checked;
        let Some(table) = self.saved.tables.get_mut(&key.gateway) else { return };
        table.ended.insert(*id, now.elapsed_ms);
        table.firing = table.firing.saturating_sub(1);
        let Some(record) = firing_record(table, checked) else { return };
        let state = if episode.state == EpisodeState::Resolved { State::Resolved } else { State::Unwatched };
        let until_ms = episode.until.map_or(at_ms, |until| until.unix_ms()).max(record.alert.since_ms);
        record.end(state, until_ms, now);
        record.alert.facts = checked.facts();
        record.alert.is_rule_changed =
            state == State::Unwatched && episode.close_reason == Some(CloseReason::RuleChanged);
        add_worst(record, episode);
        let ended = record.alert.clone();
        gather(table, *id, episode, now);
        self.note_change(ended);
    }

    fn open_listed(&mut self, name: &str, gateway: &GatewayCondition, mut listed: Vec<CheckedEpisode>, now: Now) {
        let rules = &self.saved.rules;
        listed.retain(|checked| checked.episode.is_local || is_watched(rules, &checked.key, gateway));
        if listed.is_empty() && !self.saved.tables.contains_key(name) {
            return;
        }
        let table = self.saved.tables.entry(name.to_owned()).or_default();
        listed.retain(|checked| {
            checked.episode.is_open() && firing_record(table, checked).is_none() && !table.ended.contains(checked.id)
        });
        if listed.is_empty() {
            table.unknown_since_ms = None;
            return;
        }
        let has_wrong_clock = gateway.problems.iter().any(|problem| problem.code == ProblemCode::ClockWrong);
        let wait_ms = if has_wrong_clock { OPEN_WITH_WRONG_CLOCK_AFTER_MS } else { OPEN_AFTER_MS };
        if now.elapsed_ms - *table.unknown_since_ms.get_or_insert(now.elapsed_ms) < wait_ms {
            return;
        }
        let seq = gateway.alerts.as_ref().map_or(0, |reported| reported.status.last_seq);
        for checked in listed {
            let table = self.saved.tables.entry(name.to_owned()).or_default();
            // A status may list an episode twice.
            if table.has_room_to_fire(&checked.key.device) && firing_record(table, &checked).is_none() {
                self.open_episode(&checked, seq, gateway, 0, now);
            }
        }
    }

    fn close_missing(
        &mut self,
        name: &str,
        gateway: &GatewayCondition,
        listed: &[CheckedEpisode],
        has_read_lane: bool,
        now: Now,
    ) {
        let Some(table) = self.saved.tables.get_mut(name) else { return };
        let mut closed = Vec::new();
        for record in table.records_mut().filter(|record| record.is_firing()) {
            let Cause::Episode(source) = &mut record.cause else { continue };
            let id = source.id;
            let is_listed = listed.iter().any(|checked| checked.id == id);
            if is_listed || source.incarnation.is_empty() {
                source.incarnation.clone_from(&gateway.incarnation);
            }
            let Some(reason) = reason_to_close(source, gateway).filter(|_| has_read_lane && !is_listed) else {
                source.missing_since_ms = None;
                continue;
            };
            if now.elapsed_ms - *source.missing_since_ms.get_or_insert(now.elapsed_ms) >= CLOSE_AFTER_MS {
                record.end_unwatched(reason, now);
                closed.push((id, record.alert.clone()));
            }
        }
        for (id, _) in &closed {
            table.abandoned.insert(*id, now.elapsed_ms);
        }
        for (_, alert) in closed {
            self.note_change(alert);
        }
    }
}

/// Returns whether one of the fleet's `rules`, or one that a restore has lost, can still raise the alert `key`.
pub fn is_watched(rules: &[Rule], key: &Key, gateway: &GatewayCondition) -> bool {
    let can_raise = |rule: &Rule| rule.name == key.rule && rule.when.is_about_readings();
    gateway.has_unknown_rules
        || rules.iter().any(|rule| can_raise(rule) && rule.selects_gateway(&key.gateway, &gateway.groups))
}

/// Returns whether the fleet's alert tells everybody what the siren's would, and at least as urgently.
pub(super) fn stands_for(fleet: &Alert, siren: &Alert, receivers: &[Receiver]) -> bool {
    let (Facts::Episode { episode: wide }, Facts::Episode { episode: local }) = (&fleet.facts, &siren.facts) else {
        return false;
    };
    let is_live = |alert: &Alert| alert.state == State::Firing && !alert.is_late();
    let has_same_finding = wide.series == local.series
        && wide.is_unjudged == local.is_unjudged
        && discriminant(&wide.observation) == discriminant(&local.observation);
    local.is_switch
        && !wide.is_local
        && has_same_finding
        && is_live(fleet)
        && is_live(siren)
        && fleet.severity >= siren.severity
        && receivers.iter().all(|receiver| is_routed_to(fleet, receiver) || !is_routed_to(siren, receiver))
}

/// Returns why an episode that the gateway's status does not list is gone, or `None` if that proves nothing.
fn reason_to_close(source: &EpisodeSource, gateway: &GatewayCondition) -> Option<&'static str> {
    if gateway.has_duplicate_identity || gateway.incarnation.is_empty() {
        return None;
    }
    if source.incarnation != gateway.incarnation {
        return Some("the gateway has a new disk");
    }
    let status = &gateway.alerts.as_ref()?.status;
    if status.omitted > 0 || status.undelivered > 0 || status.last_seq < source.seq {
        return None;
    }
    Some("the gateway no longer reports it, and its end has not arrived")
}

/// Returns whether a late episode equals a recent alert. Some devices repeat their last readings in each message.
fn is_sent_again(table: &mut GatewayTable, checked: &CheckedEpisode) -> bool {
    let CheckedEpisode { key, episode, .. } = checked;
    let times_ms = (episode.since.unix_ms(), episode.until.map(|until| until.unix_ms()));
    let worst = episode.worst_number().map(|worst| [worst; 2]);
    let is_equal = |record: &Record| {
        record.alert.key == *key
            && (record.alert.since_ms, record.alert.until_ms) == times_ms
            && matches!(&record.cause, Cause::Episode(source) if source.worst == worst)
    };
    episode.is_late && table.of_device(&key.device).iter().any(is_equal)
}

fn firing_record<'t>(table: &'t mut GatewayTable, checked: &CheckedEpisode) -> Option<&'t mut Record> {
    let has_id = |record: &Record| matches!(&record.cause, Cause::Episode(source) if source.id == checked.id);
    table.of_device(&checked.key.device).iter_mut().find(|record| record.is_firing() && has_id(record))
}

fn add_worst(record: &mut Record, episode: &Episode) {
    let Cause::Episode(source) = &mut record.cause else { return };
    let Some(worst) = episode.worst_number() else { return };
    let [low, high] = source.worst.map_or([worst; 2], |[low, high]| [low.min(worst), high.max(worst)]);
    source.worst = Some([low, high]);
}
