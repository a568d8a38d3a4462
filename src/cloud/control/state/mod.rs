//! Builds the control plane's state from the rollout log, the documents, the keys topic, the descriptions and the
//! gateway reports. `[pure]`
//!
//! A gateway is *fresh* while the leader has yet to look at it. A report makes it fresh, and so does a change that may
//! call for another assignment or part.

mod ahead;
pub mod alert_rules;
pub mod descriptions;
pub mod device_configs;
pub mod documents;
pub mod formats;
pub mod layers;
pub mod membership;
pub mod operators;
pub mod parts;
pub mod recent_changes;
pub mod reports;
pub mod rollout;
pub mod staged;
mod trust_check;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;

use self::ahead::AheadCheck;
use self::alert_rules::{AlertRuleCheck, SelectionCache};
use self::descriptions::{ChangeOrigin, Descriptions, DescriptionsError};
use self::device_configs::{ConfigsError, ConfigsRecord, DeviceConfigs};
use self::documents::{DocumentUpdate, Documents, UploadInfo};
use self::layers::Layers;
use self::membership::record::{Change, Record};
use self::membership::{Gateway, Members, Refused, Standing};
use self::parts::PartCheck;
use self::recent_changes::RecentChanges;
use self::reports::answers::Answers;
use self::reports::keys::Keys;
use self::reports::rejection::ReportRejection;
use self::reports::{Fleet, LogContext};
use self::rollout::{
    Audience, Author, Event, EventKind, EventRejection, GatewayName, Revision, Rollouts, TargetDigest, UnixMs,
};
use self::staged::{StagedChanges, StagedRecord};
use self::trust_check::TrustCheck;
use tidegate_api::descriptions::DescriptionsChange;
use tidegate_api::directories::Directories;
use tidegate_cloud_migrations as migrations;
use tidegate_common::event::Timestamp;
use tidegate_fleet::artifact::assignment::GATEWAY_BYTES_MAX;
use tidegate_fleet::artifact::{Rejection, Sha256Digest, TrustStore};
use tidegate_fleet::parts::RecordId;
use tidegate_fleet::report::{GatewayReport, LaneProgress, REPORT_BYTES_MAX, ReportBody, UnverifiedReport};
use tidegate_pulsar::names::Shard;

/// The control plane's state, as read from the control topics.
#[derive(Default)]
pub struct ControlState {
    /// All rollouts and every gateway's assignment.
    pub rollouts: Rollouts,
    pub recent: RecentChanges,
    pub documents: Documents,
    pub descriptions: Descriptions,
    pub staged: StagedChanges,
    pub device_configs: DeviceConfigs,
    pub directories: Directories,
    pub fleet: Fleet,
    pub members: Members,
    pub keys: Keys,
    /// Number of records that were read from the keys topic.
    pub records: u64,
    /// For each gateway that was revoked, replaced or removed, the value of `records` at the last such record.
    pub excluded_at: BTreeMap<GatewayName, u64>,
    pub answers: Answers,
    /// Gateways whose parts may differ from those of the cloud.
    pub parts_to_check: BTreeSet<GatewayName>,
    /// All records from which this cloud may have made a part.
    part_records: BTreeSet<RecordId>,
    /// Set while reports may be read before the documents and descriptions. Every gateway would seem to be ahead.
    pub is_reading_parts: bool,
    selections: SelectionCache,
    /// Set if the keys topic has a record that only another Tidegate version can read.
    pub unsupported_record: Option<String>,
    /// The progress that gateways have reported, with their names, waiting to be passed to the delivery audit.
    pub progress: Vec<(String, LaneProgress)>,
    /// Gateways that have not yet been sent their current configuration assignment. Used only by the leader.
    pub to_send: BTreeSet<GatewayName>,
    /// When the leader last aborted a rollout, in Unix milliseconds, or 0 if never. Rollouts that reached no gateway
    /// are ignored.
    pub aborted_ms: UnixMs,
    /// Log position of an event written by a newer Tidegate version, if any. This process cannot interpret such an
    /// event, so it must not act as the leader. The position is 0 if the log's snapshot is what it cannot read.
    pub unknown_event: Option<u64>,
}

pub struct ApplyResult {
    /// Index of the event in the log.
    pub index: u64,
    pub is_readable: bool,
    /// `Err` with the reason if the event had no effect.
    pub result: Result<(), EventRejection>,
}

/// The data format that a report has shown. Only the episodes in it differ.
#[derive(PartialEq, Eq)]
enum Spelling {
    Current,
    DataFormat1,
}

impl ControlState {
    /// Creates an empty state that accepts documents signed by the keys in `trust`.
    pub fn new(trust: TrustStore) -> Self {
        Self { documents: Documents::new(trust), ..Self::default() }
    }

    pub fn layers(&self) -> Layers<'_> {
        Layers { members: &self.members, documents: &self.documents, rollouts: &self.rollouts, staged: &self.staged }
    }

    pub fn parts<'s>(&'s self, gateway: &'s GatewayName) -> PartCheck<'s> {
        PartCheck { state: self, gateway }
    }

    pub fn alert_rules(&self) -> AlertRuleCheck<'_> {
        AlertRuleCheck(self)
    }

    pub fn ahead(&self) -> AheadCheck<'_> {
        AheadCheck { state: self }
    }

    pub fn trust_check(&self) -> TrustCheck<'_> {
        TrustCheck { documents: &self.documents, rollouts: &self.rollouts, recent: &self.recent, fleet: &self.fleet }
    }

    /// Applies the next message of the rollout log. Unreadable messages are counted too, so that all processes agree on
    /// event numbers.
    pub fn apply_event(&mut self, payload: Option<&[u8]>) -> ApplyResult {
        let converted = payload.and_then(|bytes| migrations::apply(bytes, migrations::rollouts::event).ok());
        let Some(event) = converted.and_then(|bytes| serde_json::from_slice::<Event>(&bytes).ok()) else {
            if payload.is_some_and(is_from_newer_version) {
                self.unknown_event = Some(self.rollouts.index() + 1);
            }
            return self.skip_unreadable();
        };
        let result = self.rollouts.apply(&event);
        self.recent.apply(&event, &result, &self.rollouts);
        let result = result.map(|changed| self.follow_event(&event, changed));
        ApplyResult { index: self.rollouts.index(), is_readable: true, result }
    }

    /// Updates the other parts after an event that has changed the assignments of `changed`.
    fn follow_event(&mut self, event: &Event, changed: Vec<GatewayName>) {
        match &event.what {
            EventKind::Departed { gateways } => {
                for gateway in gateways {
                    self.fleet.forget(gateway);
                }
            }
            // The members are now free to join other rollouts, so the leader must look at them again.
            EventKind::Completed { .. } => self.fleet.mark_all_fresh(),
            // Gateways whose layers stay get the staged rules now.
            EventKind::Started { .. } if self.staged.running(&self.rollouts).is_some() => self.fleet.mark_all_fresh(),
            EventKind::Aborted { .. } => {
                self.fleet.mark_all_fresh();
                if matches!(event.by, Author::Controller { .. }) && !changed.is_empty() {
                    self.aborted_ms = event.at_ms;
                }
            }
            _ => {}
        }
        self.to_send.extend(changed);
    }

    /// Skips an unreadable message of the rollout log but still counts it, so that all processes agree on the event
    /// indexes.
    fn skip_unreadable(&mut self) -> ApplyResult {
        let nothing = Event {
            at_ms: 0,
            by: Author::Operator { name: "unreadable".to_owned() },
            what: EventKind::Reported { reports: Vec::new() },
            based_on: None,
        };
        let result = self.rollouts.apply(&nothing);
        self.recent.apply(&nothing, &result, &self.rollouts);
        ApplyResult { index: self.rollouts.index(), is_readable: false, result: result.map(|_| ()) }
    }

    /// Stores an uploaded configuration document or device list, and queues the affected gateways for an update.
    ///
    /// New signatures on a document affect the gateways assigned to it,
    /// which may have rejected the old signatures.
    pub fn apply_document(&mut self, payload: Option<&[u8]>, origin: UploadInfo) -> Result<DocumentUpdate, Rejection> {
        let stored = self.documents.apply(payload.unwrap_or_default(), origin)?;
        match stored {
            DocumentUpdate::NewSignatures(sha256) => {
                let has_document = |gateway: &&GatewayName| {
                    let Some(assigned) = self.rollouts.assignment(gateway) else { return false };
                    assigned.stack.documents().any(|document| document == target(sha256))
                };
                self.to_send.extend(self.rollouts.assigned().filter(has_document).cloned());
            }
            DocumentUpdate::DeviceList(record) => {
                self.part_records.insert(record);
                self.fleet.mark_all_fresh();
            }
            DocumentUpdate::Document(_) => {}
        }
        Ok(stored)
    }

    /// Applies a change of the descriptions, and queues the gateways whose alert rules it may affect.
    pub fn apply_descriptions(
        &mut self,
        change: &DescriptionsChange,
        origin: ChangeOrigin,
    ) -> Result<(), DescriptionsError> {
        let record = origin.record;
        self.descriptions.apply(change, origin)?;
        self.staged.forget_results();
        // A gateway may name a change that has no effect any more, because a migration has removed its rule.
        self.part_records.insert(record);
        if change.rules.is_some() || change.series.is_some() {
            self.selections = SelectionCache::default();
            self.parts_to_check.extend(self.fleet.after(None).map(|(gateway, _)| gateway.clone()));
        }
        for gateway in change.labels.keys().map(|gateway| GatewayName::from(gateway.as_str())) {
            self.selections.forget(&gateway);
            if self.fleet.get(&gateway).is_some() {
                self.parts_to_check.insert(gateway);
            }
        }
        Ok(())
    }

    pub fn apply_staged(&mut self, record: StagedRecord) -> Result<(), DescriptionsError> {
        self.staged.add(record, &self.descriptions)
    }

    /// Applies a change of the devices' configurations. Returns the number of devices that it has changed.
    pub fn apply_device_configs(&mut self, record: &ConfigsRecord) -> Result<usize, ConfigsError> {
        let (gateways, changed) = self.device_configs.apply(record)?;
        self.part_records.insert(record.id);
        self.parts_to_check.extend(gateways.iter().map(|gateway| GatewayName::from(gateway.as_str())));
        Ok(changed)
    }

    /// Applies a record of the keys topic, and returns the gateways that it has changed. If the record takes a
    /// gateway's key away, as a revocation does, what that gateway has reported is discarded.
    pub fn apply_record(&mut self, record: Record) -> Result<Vec<GatewayName>, Refused> {
        self.records += 1;
        let is_admission = matches!(
            record.change,
            Change::Joined(_) | Change::Approved { .. } | Change::ClaimApproved { .. } | Change::KeyApproved { .. }
        );
        let effects = self.members.apply(record)?;
        // Until a gateway joins, its assignment goes to the first shard. In another shard, it must be sent again.
        let has_moved = |gateway: &&GatewayName| {
            is_admission && self.members.shard(gateway) != Shard::FIRST && self.rollouts.assignment(gateway).is_some()
        };
        self.to_send.extend(effects.changed.iter().filter(has_moved).cloned());
        for gateway in &effects.excluded {
            self.keys.forget(gateway);
            self.fleet.forget(gateway);
            self.excluded_at.insert(gateway.clone(), self.records);
        }
        for gateway in &effects.changed {
            // New groups may bring a rollout, or other alert rules.
            self.selections.forget(gateway);
            let member = self.members.get(gateway);
            self.part_records.extend(member.map(|member| parts::profile_record(gateway, &member.profile)));
            self.fleet.mark_fresh(gateway);
        }
        Ok(effects.changed)
    }

    /// Returns whether the gateway has reported, has an assignment, or is listed in the keys topic.
    pub fn is_known(&self, gateway: &GatewayName) -> bool {
        self.fleet.get(gateway).is_some()
            || self.rollouts.assignment(gateway).is_some()
            || self.members.get(gateway).is_some_and(Gateway::is_listed)
    }

    /// Returns whether the machine that had the name before a restore has reported its progress since.
    pub fn has_returned(&self, gateway: &GatewayName) -> bool {
        let machine = self.members.unheard().get(gateway);
        machine.and_then(|machine| machine.key.as_ref()).is_some_and(|key| self.members.key(gateway) == Some(key))
            && self.fleet.get(gateway).is_some_and(|reported| reported.health.is_some())
    }

    /// Returns the gateways in `audience` that have reported.
    pub fn audience(&self, audience: &Audience) -> impl Iterator<Item = &GatewayName> {
        self.fleet
            .after(None)
            .map(|(gateway, _)| gateway)
            .filter(|gateway| audience.includes(self.members.groups(gateway)))
    }

    /// Returns why `rollout` must not reach `gateways`, if it would undo a forgotten change on any of them.
    pub fn rollout_obstacle<'n>(
        &self,
        rollout: &rollout::RolloutId,
        gateways: impl IntoIterator<Item = &'n GatewayName>,
    ) -> Option<String> {
        let spec = self.rollouts.created(rollout).filter(|spec| !spec.revision.is_some_and(Revision::is_local))?;
        self.ahead().obstacle(gateways, spec.revision, spec.model)
    }

    /// Verifies a gateway's status report and records it. `key` is the Pulsar message key.
    ///
    /// The rollout log and the keys topic must be read first, because the report is checked against them.
    pub fn apply_report(
        &mut self,
        key: Option<&str>,
        payload: Option<&[u8]>,
        received_ms: u64,
    ) -> Result<(), ReportRejection> {
        let payload = payload.filter(|bytes| bytes.len() <= REPORT_BYTES_MAX).ok_or(ReportRejection::Unreadable)?;
        let signed = UnverifiedReport::parse(payload);
        // A payload without a signature is parsed too, to tell an unsigned report from an unreadable message.
        let json = signed.as_ref().map_or(payload, |signed| signed.report);
        let (mut report, spelling) = parse_report(json).ok_or(ReportRejection::Unreadable)?;
        if !is_gateway(&report.gateway) || key.is_some_and(|key| key != report.gateway) {
            return Err(ReportRejection::Unreadable);
        }
        let signed = signed.ok_or(ReportRejection::Unsigned)?;
        let gateway = GatewayName::from(&*report.gateway);
        // No report is accepted unverified. If it names the key with which the gateway has joined, its signature is
        // verified here. If it names any other key, `keys.check` rejects it below, whatever its signature.
        let names_joined_key = self.members.key(&gateway) == Some(&signed.key);
        if names_joined_key && !signed.has_valid_signature() {
            return Err(ReportRejection::Forged);
        }
        self.keys.check(&self.members, &gateway, &signed.key, received_ms)?;
        if let ReportBody::Answer { id, part } = report.what {
            self.answers.add(gateway, id, part);
            return Ok(());
        }
        let assigned = self.rollouts.assignment(&gateway).map(|assigned| assigned.number);
        report.progress.retain(LaneProgress::is_valid);
        self.progress.extend(report.progress.iter().map(|lane| (report.gateway.clone(), lane.clone())));
        self.fleet.apply(report, received_ms, LogContext { assigned, index: self.rollouts.index() })?;
        if spelling == Spelling::DataFormat1 {
            self.fleet.mark_too_old(&gateway);
        }
        // If one of several machines under this name stops, the others may still run.
        if self.members.is_shared(&gateway, received_ms) {
            self.fleet.ignore_stop(&gateway);
        }
        Ok(())
    }

    /// Returns the next rollout steps for the leader to record, such as starting a new wave.
    ///
    /// No wave ends until all gateway reports have been read (`reports_current`). Gateways may have reported failures
    /// while there was no leader.
    pub fn decide(&self, leader_ms: UnixMs, reports_current: bool) -> Vec<EventKind> {
        let mut due = self.rollouts.decide(leader_ms);
        if !reports_current {
            due.retain(|event| !matches!(event, EventKind::Advanced { .. } | EventKind::Completed { .. }));
        }
        due
    }

    pub fn version_of(&self, target: Option<TargetDigest>) -> Option<u64> {
        self.documents.get(artifact(target?)).map(|known| known.version)
    }

    /// Returns the gateways that have joined, but of which no report is known.
    pub fn unreported(&self) -> impl Iterator<Item = &GatewayName> {
        let joined = self.members.after(None).filter(|(_, gateway)| gateway.standing == Standing::Joined);
        joined.map(|(name, _)| name).filter(|name| self.fleet.get(name).is_none())
    }

    /// Evicts the oldest unused configuration documents once the limit is exceeded. Call this only after reading the
    /// rollout log, which shows which are in use.
    pub fn trim_documents(&mut self) {
        if self.documents.is_over_limit() {
            let in_use = self.documents_in_use();
            self.documents.forget_oldest(|sha256| in_use.contains(&target(sha256)));
        }
    }

    /// Returns the documents that are assigned to gateways, are rollback targets, or belong to a rollout.
    pub fn documents_in_use(&self) -> BTreeSet<TargetDigest> {
        let rolled_out =
            self.rollouts.ids().filter_map(|id| self.rollouts.created(id)?.revision).flat_map(Revision::documents);
        self.recent.gateway_documents(&self.rollouts).chain(rolled_out).collect()
    }
}

fn parse_report(json: &[u8]) -> Option<(GatewayReport, Spelling)> {
    if let Ok(report) = tidegate_common::json::from_slice(json) {
        return Some((report, Spelling::Current));
    }
    let converted = migrations::apply(json, migrations::reports::report).ok()?;
    Some((tidegate_common::json::from_slice(&converted).ok()?, Spelling::DataFormat1))
}

/// Returns whether `name` is a valid gateway name, by the same rule as `gateway.id`.
pub fn is_gateway(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    !name.is_empty() && name.len() <= GATEWAY_BYTES_MAX && name.chars().all(is_allowed)
}

pub fn timestamp(unix_ms: u64) -> Timestamp {
    Timestamp::from_unix_ms(i64::try_from(unix_ms).unwrap_or(i64::MAX))
}

/// Formats a time for the API.
pub fn time(unix_ms: u64) -> String {
    timestamp(unix_ms).to_string()
}

/// Converts a document's digest from the type of the rollout log to that of signed artifacts.
pub fn artifact(digest: TargetDigest) -> Sha256Digest {
    Sha256Digest::from_bytes(digest.0)
}

/// The inverse of [`artifact`].
pub fn target(digest: Sha256Digest) -> TargetDigest {
    TargetDigest(digest.bytes())
}

/// Returns whether a message that failed to parse looks like an event from a newer Tidegate version. The rollout log
/// and the model catalog have events of this shape.
pub fn is_from_newer_version(bytes: &[u8]) -> bool {
    #[derive(Deserialize)]
    #[allow(dead_code)] // only the presence of the fields is checked
    struct EventShape {
        at_ms: u64,
        by: IgnoredAny,
        what: IgnoredAny,
    }
    serde_json::from_slice::<EventShape>(bytes).is_ok()
}

#[cfg(test)]
impl ControlState {
    /// Registers the key of `seed` under the name `gateway`.
    pub fn join_for_test(&mut self, gateway: &str, seed: u8) {
        use crate::state::membership::record::{Join, Permit};
        let join = Join {
            gateway: gateway.into(),
            key: tidegate_fleet::artifact::SecretKey::from_seed(&[seed; 32]).unwrap().public().clone(),
            hardware: String::new(),
            tag_secret: tidegate_fleet::join::SharedSecret::new([0; 32]),
            permit: Permit::Receipt { profile: Default::default(), joined_ms: 1, token: None, has_moved: false },
            cut: None,
            is_assigned: false,
            shard: Shard::FIRST,
        };
        self.apply_record(Record::new(1, "", Change::Joined(join))).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::state::rollout::{GatewayVerdict, RolloutId, RolloutPlan, Verdict};
    use tidegate_fleet::artifact::SecretKey;
    use tidegate_fleet::report::RunningConfig;

    fn state() -> ControlState {
        ControlState::new(TrustStore::default())
    }

    #[test]
    fn control_log_skips_garbage_and_flags_events_of_newer_versions() {
        let mut state = state();
        for (i, garbage) in [None, Some(&b"x"[..]), Some(b"{}")].into_iter().enumerate() {
            let applied = state.apply_event(garbage);
            assert_eq!((applied.index, applied.result), (i as u64 + 1, Ok(())));
        }
        assert_eq!(state.unknown_event, None);
        let event = r#"{"at_ms":1,"by":{"controller":{"term":1,"name":"a"}},"what":"claimed"}"#;
        assert_eq!(state.apply_event(Some(event.as_bytes())).index, 4);
        assert_eq!(state.rollouts.leader(), (1, "a"));
        state.apply_event(Some(br#"{"at_ms":1,"by":{"operator":{"name":"a"}},"what":{"dissolved":{}}}"#));
        assert_eq!((state.unknown_event, state.rollouts.index()), (Some(5), 5));
    }

    #[test]
    fn wave_does_not_advance_before_all_reports_are_read() {
        let id = RolloutId::from("r");
        let gateway = GatewayName::from("press-7");
        for verdict in [Verdict::Success, Verdict::Failure] {
            let mut state = state();
            let mut plan = RolloutPlan::default();
            plan.waves.iter_mut().for_each(|wave| wave.soak_ms = 0);
            let rollout = id.clone();
            let reason = String::new();
            let audience = Audience::default();
            let report = GatewayVerdict {
                gateway: gateway.clone(),
                number: 3,
                model: None,
                verdict,
                code: String::new(),
                reason: String::new(),
            };
            for what in [
                EventKind::Created {
                    rollout,
                    revision: None.into(),
                    model: None,
                    plan,
                    reason,
                    audience,
                    rollback: false,
                },
                EventKind::Enrolled { rollout: id.clone(), gateways: vec![gateway.clone()] },
                EventKind::Started { rollout: id.clone() },
                EventKind::Reported { reports: vec![report] },
            ] {
                let event = Event { at_ms: 1, by: Author::Operator { name: "anna".into() }, what, based_on: None };
                state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
            }
            let [before, after] = [false, true].map(|is_heard| state.decide(1, is_heard));
            if verdict == Verdict::Success {
                assert_eq!((before, after), (vec![], vec![EventKind::Advanced { rollout: id.clone(), wave: 1 }]));
            } else {
                assert!(
                    before == after && matches!(&before[..], [EventKind::Aborted { .. }]),
                    "what has failed does not wait"
                );
            }
        }
    }

    fn report(gateway: &str, key: Option<u8>) -> Vec<u8> {
        let report = GatewayReport {
            gateway: gateway.to_owned(),
            incarnation: "0".into(),
            process: String::new(),
            at_ms: None,
            software: "1".into(),
            committed: RunningConfig { epoch: 0, number: 0, sha256: None },
            trial: None,
            accepted: None,
            progress: Vec::new(),
            what: ReportBody::Leaving,
        };
        report.message(key.map(|n| SecretKey::from_seed(&[n; 32]).unwrap()).as_ref())
    }

    /// Returns a state in which each gateway has joined with the key of its last digit.
    fn joined(gateways: &[&str]) -> ControlState {
        let mut state = state();
        for gateway in gateways {
            state.join_for_test(gateway, seed_of(gateway));
        }
        state
    }

    fn seed_of(gateway: &str) -> u8 {
        gateway.bytes().last().unwrap_or_default() & 0xf
    }

    #[test]
    fn gateway_report_is_accepted_only_under_its_own_name() {
        let mut state = joined(&["press-7", "press-8", "press-9"]);
        let mut take = |key: Option<&str>, gateway: &str| {
            state.apply_report(key, Some(&report(gateway, Some(seed_of(gateway)))), 1).is_ok()
        };
        assert!(take(Some("press-7"), "press-7") && take(None, "press-8"));
        assert!(!take(Some("press-7"), "press-9") && !take(None, "press 7") && !take(None, "../x") && !take(None, ""));
        for payload in [Some(&b"[]"[..]), None] {
            assert_eq!(state.apply_report(None, payload, 1), Err(ReportRejection::Unreadable));
        }
        assert_eq!(state.fleet.len(), 2);
    }

    #[test]
    fn gateway_report_requires_signature_by_its_registered_key() {
        let mut state = joined(&["press-7"]);
        let mut take = |message: &[u8]| state.apply_report(None, Some(message), 1);
        assert_eq!(take(&report("press-7", None)), Err(ReportRejection::Unsigned));
        assert_eq!(take(&report("press-7", Some(7))), Ok(()));
        assert_matches!(take(&report("press-7", Some(2))), Err(ReportRejection::KeyConflict { .. }));
        assert_eq!(take(&report("invented", Some(3))), Err(ReportRejection::NotJoined));
        // The proof of another report.
        let genuine = String::from_utf8(report("press-7", Some(7))).unwrap();
        let forged = genuine.replace("\"0\"", "\"1\"");
        assert_eq!(take(forged.as_bytes()), Err(ReportRejection::Forged));
        assert_eq!(state.fleet.get(&GatewayName::from("press-7")).unwrap().incarnation, "0");
    }
}
