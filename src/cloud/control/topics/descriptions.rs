//! Appends changes of tables, labels, alert rules and receivers to their topic, and applies those that are read.
//!
//! The topic has the receivers' secrets. Like the keys topic, it is in a namespace that no gateway may read.
//!
//! A message's key says what it holds, and all kinds share one version. A reader reports and skips an unknown key. After
//! a message of an unknown version, it accepts no further changes.

use std::sync::Arc;

use serde::Serialize;

use super::error::{AppendError, RequestError};
use super::progress::Topic;
use super::replica::{Replica, SharedState};
use crate::coverage::{CoverageInputs, CoveredGateway};
use crate::state::alert_rules::RuleTargets;
use crate::state::descriptions::{ChangeOrigin, Descriptions, DescriptionsError, UnknownFormatError};
use crate::state::membership::Standing;
use crate::state::parts::record_id;
use crate::state::reports::ReportedState;
use crate::state::staged::StagedRecord;
use tidegate_api::descriptions::DescriptionsChange;
use tidegate_api::gateways::Names;
use tidegate_cloud_migrations as migrations;
use tidegate_common::sys::random;
use tidegate_fleet::alerts::LocalRules;
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::problem;
use tidegate_topics::{Entry, OutgoingMessage, ReadBackWriter, Writer};

/// Message property with the name of the operator who made the change.
pub(super) const BY: &str = "tg_by";
/// Message property with the version of the topic's format. A Tidegate raises it for a message that no reader may skip,
/// and for a new field of a table, a rule or a receiver.
const FORMAT: &str = "tg_format";
const FORMAT_VERSION: &str = "3";
/// Message property with [`ChangeOrigin::record`].
const RECORD: &str = "tg_record";

/// The content of a message of the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum MessageKind {
    Change,
    Erasure,
    DeviceConfigs,
    Operator,
    Staged,
}

impl MessageKind {
    /// Returns `None` for a kind that a later release has added.
    pub(super) fn of(entry: &Entry) -> Result<Option<Self>, UnknownFormatError> {
        let kind = entry.key.as_deref().and_then(|key| key.parse().ok());
        match (entry.property(FORMAT), kind) {
            (Some(FORMAT_VERSION), _) | (None, None) => Ok(kind),
            _ => Err(UnknownFormatError),
        }
    }

    pub(super) fn message(
        self,
        content: &impl Serialize,
        mut properties: Vec<(&'static str, String)>,
    ) -> Result<OutgoingMessage, RequestError> {
        properties.push((FORMAT, FORMAT_VERSION.to_owned()));
        let payload = serde_json::to_vec(content).map_err(RequestError::invalid)?.into();
        Ok(OutgoingMessage { key: self.key().to_owned(), properties, payload })
    }

    fn key(self) -> &'static str {
        self.into()
    }
}

pub struct DescriptionsTopic {
    replica: Arc<Replica>,
    pub(super) writer: ReadBackWriter<Result<Descriptions, DescriptionsError>>,
}

impl DescriptionsTopic {
    pub(super) fn new(replica: Arc<Replica>, writer: Writer) -> Self {
        Self { replica, writer: ReadBackWriter::new(writer) }
    }

    /// Fails like [`require_understood`].
    pub fn current(&self) -> Result<Descriptions, RequestError> {
        let shared = self.replica.lock();
        require_understood(&shared)?;
        Ok(shared.state.descriptions.clone())
    }

    /// Fails like [`Self::current`], and until this process knows the gateways.
    pub fn rule_targets(&self) -> Result<RuleTargets, RequestError> {
        self.current()?;
        self.replica.require_read(Topic::Keys)?;
        let now_ms = self.replica.now_ms();
        let is_current =
            |reported: &ReportedState| reported.is_online(now_ms, self.replica.present_ms) && !reported.has_backlog();
        Ok(self.replica.with(|state| state.alert_rules().targets(|name| state.fleet.get(name).is_some_and(is_current))))
    }

    /// Returns the rules in the configuration of `gateway`, as far as it has reported them.
    pub fn local_rules(&self, gateway: &str) -> Option<LocalRules> {
        let json =
            self.replica.with(|state| state.fleet.get(&gateway.into())?.alerts.as_ref()?.status.local_rules.clone());
        LocalRules::parse(&json?)
    }

    /// Returns the inputs without the devices, which history adds.
    pub fn coverage_inputs(&self) -> Result<CoverageInputs, RequestError> {
        let descriptions = self.current()?;
        self.replica.require_read(Topic::Keys)?;
        let mut joined = Vec::new();
        self.replica.with(|state| {
            for (id, member) in state.members.after(None).filter(|(_, member)| member.standing == Standing::Joined) {
                let alerts = state.fleet.get(id).and_then(|reported| reported.alerts.as_ref());
                let reported = alerts.map(|alerts| (alerts.status.local_checksum, alerts.status.local_rules.clone()));
                joined.push((id.to_string(), member.profile.clone(), reported));
            }
        });
        let mut inputs = CoverageInputs { descriptions, names: self.gateway_names(), ..CoverageInputs::default() };
        // Parsing is too slow for the state's lock.
        for (id, profile, reported) in joined {
            let local = reported.and_then(|(checksum, json)| match checksum {
                Some(_) => LocalRules::parse(&json?),
                None => Some(LocalRules::default()),
            });
            let (local, switching) = local.map(|local| (Arc::new(local.set), local.switching)).unzip();
            inputs.gateways.insert(id, CoveredGateway { profile, local, switching: switching.unwrap_or_default() });
        }
        Ok(inputs)
    }

    pub fn gateway_names(&self) -> Names {
        self.replica.with(|state| state.members.names())
    }

    /// Returns the gateways whose last report has a critical problem, such as a disk that stores nothing.
    pub fn failed_gateways(&self) -> Vec<String> {
        let has_failed = |reported: &ReportedState| {
            let mut problems = reported.health.iter().flat_map(|health| &health.problems);
            problems.any(|problem| problem.severity == problem::Severity::Critical)
        };
        self.replica.with(|state| {
            let failed = state.fleet.after(None).filter(|(_, reported)| has_failed(reported));
            failed.map(|(name, _)| name.to_string()).collect()
        })
    }

    /// Returns the devices that are expected to send, by their device list.
    pub fn listed_devices(&self) -> Vec<(ListOwner, Arc<[String]>)> {
        self.replica.with(|state| {
            state.documents.device_lists().map(|(owner, list)| (owner.clone(), list.senders.clone())).collect()
        })
    }

    /// Returns the gateways that have joined or reported, and are not online now. A restored server has no reports, and
    /// those of a removed gateway are forgotten.
    ///
    /// Each has the Unix milliseconds until which it was connected, or 0.
    pub fn offline_gateways(&self) -> Vec<(String, u64)> {
        let now_ms = self.replica.now_ms();
        let is_online = |reported: &ReportedState| reported.is_online(now_ms, self.replica.present_ms);
        self.replica.with(|state| {
            let offline = state.fleet.after(None).filter(|(_, reported)| !is_online(reported));
            let joined = state
                .members
                .after(None)
                .filter(|(_, gateway)| gateway.standing == Standing::Joined || !gateway.excluded_by.is_empty());
            let unreported = joined.map(|(name, _)| name).filter(|name| state.fleet.get(name).is_none());
            let until_ms = |reported: &ReportedState| reported.disconnected_ms.unwrap_or(0).max(reported.last_seen_ms);
            let offline = offline.map(|(name, reported)| (name.to_string(), until_ms(reported)));
            offline.chain(unreported.map(|name| (name.to_string(), 0))).collect()
        })
    }

    /// Appends `change` unless it has no effect, and waits until this process has read it back. Returns the result.
    pub async fn change(&self, change: &DescriptionsChange, by: &str) -> Result<Descriptions, RequestError> {
        let current = self.current()?;
        let origin = ChangeOrigin { by: by.to_owned(), record: record_id(&random::bytes::<16>()) };
        match current.effect_of(change) {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(current),
            Err(error) => return Err(error.into()),
        }
        let message = MessageKind::Change.message(change, properties_of(origin))?;
        Ok(self.writer.write(message, AppendError::NotReadBack).await??)
    }

    /// Appends the part of a revision that waits for its rollout, and waits until this process has read it back.
    pub async fn stage(&self, record: &StagedRecord) -> Result<(), RequestError> {
        let message = MessageKind::Staged.message(record, Vec::new())?;
        self.writer.write(message, AppendError::NotReadBack).await??;
        Ok(())
    }

    pub(super) fn apply_staged(&self, entry: &Entry) {
        let Ok(record) = serde_json::from_slice(entry.payload.as_deref().unwrap_or_default()) else {
            // The error's text can quote a secret.
            return self.writer.report_unusable(entry, "it is not the staged change of a revision");
        };
        let state = &mut self.replica.lock().state;
        self.writer.notify(entry, state.apply_staged(record).map(|()| state.descriptions.clone()));
    }

    pub(super) fn record_newer_change(&self) {
        tracing::error!("{UnknownFormatError}");
        self.replica.lock().state.descriptions.has_unknown_format = true;
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let payload = entry.payload.as_deref().unwrap_or_default();
        let change = migrations::read::<DescriptionsChange>(payload, migrations::rules::convert);
        let mut shared = self.replica.lock();
        shared.progress.descriptions.problem = None;
        let state = &mut shared.state;
        match change {
            Ok(mut change) => {
                let dropped = state.descriptions.bridge_lost_changes(&mut change);
                if !dropped.is_empty() {
                    let reason = format!("the secrets of the receivers {dropped:?} are lost; the rest of it applies");
                    self.writer.report_unusable(entry, &reason);
                }
                let applied = state.apply_descriptions(&change, origin_of(entry));
                match &applied {
                    // Of two concurrent changes, the second is refused, and its author is told.
                    Ok(()) | Err(DescriptionsError::Outdated { .. } | DescriptionsError::LabelsTooLarge(_)) => {}
                    Err(_) if change.version.is_some_and(|version| version < state.descriptions.version) => {}
                    Err(error) => self.writer.report_unusable(entry, &error.to_string()),
                }
                self.writer.notify(entry, applied.map(|()| state.descriptions.clone()));
            }
            // The error's text can quote a secret.
            Err(_) => self.writer.report_unusable(entry, "it is not a change of tables, labels, rules or receivers"),
        }
    }
}

/// Fails unless this process has read the topic once, and understood all of it.
pub(super) fn require_understood(shared: &SharedState) -> Result<(), RequestError> {
    shared.progress.require_read(Topic::Descriptions)?;
    if shared.state.descriptions.has_unknown_format {
        return Err(RequestError::unavailable(UnknownFormatError));
    }
    Ok(())
}

fn properties_of(origin: ChangeOrigin) -> Vec<(&'static str, String)> {
    vec![(BY, origin.by), (RECORD, origin.record.to_string())]
}

fn origin_of(entry: &Entry) -> ChangeOrigin {
    ChangeOrigin {
        by: entry.property(BY).unwrap_or_default().to_owned(),
        record: entry.property(RECORD).and_then(|text| text.parse().ok()).unwrap_or_default(),
    }
}

impl From<DescriptionsError> for RequestError {
    fn from(error: DescriptionsError) -> Self {
        match error {
            DescriptionsError::Outdated { .. } => Self::conflict(error),
            _ => Self::invalid(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use strum::VariantArray as _;

    use super::*;
    use serde_json::json;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_topics::EntryId;

    fn entry(key: &str, properties: &[(&str, String)]) -> Entry {
        let properties = properties.iter().map(|(name, value)| (name.to_string(), value.clone())).collect();
        let position = EntryId { ledger: 1, entry: 1 };
        Entry { position, key: Some(key.to_owned()), properties, published_ms: 0, sequence_id: 0, payload: None }
    }

    #[test]
    fn change_matches_its_sample() {
        Sample::named("descriptions.json").check_json::<DescriptionsChange>(Unknown::Refused);
    }

    #[test]
    fn keys_and_properties_match_their_sample() {
        let origin = ChangeOrigin { by: "ada".to_owned(), record: 5 };
        let mut lines = String::new();
        for &kind in MessageKind::VARIANTS {
            let properties = if kind == MessageKind::Change { properties_of(origin.clone()) } else { Vec::new() };
            let message = kind.message(&(), properties).unwrap();
            assert_eq!(MessageKind::of(&entry(&message.key, &message.properties)), Ok(Some(kind)));
            lines += &format!("{}\n", json!([message.key, message.properties]));
        }
        Sample::named("descriptions-messages.json").check_bytes(lines);
        let ChangeOrigin { by, record } = origin_of(&entry("change", &properties_of(origin.clone())));
        assert_eq!((by, record), (origin.by, origin.record));
    }

    #[test]
    fn unknown_key_is_skipped_but_unknown_version_never_is() {
        let kind_of = |key, version: &str| MessageKind::of(&entry(key, &[(FORMAT, version.to_owned())]));
        assert_eq!(kind_of("later", FORMAT_VERSION), Ok(None));
        assert_eq!(MessageKind::of(&entry("change", &[])), Err(UnknownFormatError));
        for key in MessageKind::VARIANTS.iter().map(|kind| kind.key()).chain(["later"]) {
            assert_eq!(kind_of(key, "2"), Err(UnknownFormatError));
            assert_eq!(kind_of(key, "4"), Err(UnknownFormatError));
        }
    }
}
