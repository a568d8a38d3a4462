//! Judges the Modbus devices and bridges whose tables a document on trial adds or changes. Both are *sources*.
//!
//! Silence alone says nothing about a document, because the source may be switched off.
//!
//! | before the trial, the source | the trial fails if it |
//! |---|---|
//! | worked | does not work |
//! | did not work | never |
//! | had no table | answers, and refuses what the table asks for |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::agents::config::gateway::{FeatureError, FeatureState};
use tidegate_config::EdgeConfig;
use tidegate_ingest::bridge::{BridgeStatus, BridgeStatuses};
use tidegate_ingest::modbus::{ModbusDevices, ModbusStatus};

/// Maximum time for which a trial waits to learn whether a source works. It waits only if that has just been started.
const FIRST_ATTEMPT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Modbus(String),
    Bridge(String),
}

/// The sources of the running gateway.
pub(super) struct Sources {
    pub modbus: ModbusDevices,
    pub bridges: BridgeStatuses,
}

/// What a trial asks of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expectation {
    Works,
    DoesNotRefuse,
}

/// The result of the last poll or attempt to connect.
enum Contact {
    Pending,
    Working,
    Failed { reason: String, is_refusal: bool },
}

impl Sources {
    /// Returns the sources that work with the `running` configuration, among those that `new` changes.
    pub async fn working(&self, running: &EdgeConfig, new: &EdgeConfig) -> BTreeSet<Source> {
        let deadline = Instant::now() + FIRST_ATTEMPT_MAX;
        let changed = changed_sources(new, running);
        loop {
            let mut contacts = self.contacts();
            contacts.retain(|source, _| changed.contains(source));
            let is_pending = contacts.values().any(|contact| matches!(contact, Contact::Pending));
            if !is_pending || Instant::now() >= deadline {
                contacts.retain(|_, contact| matches!(contact, Contact::Working));
                return contacts.into_keys().collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub fn check(&self, expectations: &BTreeMap<Source, Expectation>) -> Result<FeatureState, FeatureError> {
        let mut state = FeatureState::Working;
        for (source, contact) in self.contacts() {
            let Some(expectation) = expectations.get(&source) else { continue };
            match (contact, expectation) {
                (Contact::Working, _) | (Contact::Failed { is_refusal: false, .. }, Expectation::DoesNotRefuse) => {}
                (Contact::Pending, Expectation::DoesNotRefuse) => state = FeatureState::AwaitingAnswer,
                (Contact::Pending, Expectation::Works) => return Err(source.error(None)),
                (Contact::Failed { reason, .. }, _) => return Err(source.error(Some(reason))),
            }
        }
        Ok(state)
    }

    fn contacts(&self) -> BTreeMap<Source, Contact> {
        let mut contacts = BTreeMap::new();
        for (name, status) in self.modbus.statuses() {
            contacts.insert(Source::Modbus(name), Contact::of_device(status));
        }
        for (name, status) in self.bridges.snapshot() {
            contacts.insert(Source::Bridge(name), Contact::of_bridge(status));
        }
        contacts
    }
}

impl Source {
    fn error(self, problem: Option<String>) -> FeatureError {
        match self {
            Self::Modbus(name) => FeatureError::Modbus { name, problem },
            Self::Bridge(name) => FeatureError::Bridge { name, problem },
        }
    }

    fn is_in(&self, config: &EdgeConfig) -> bool {
        match self {
            // A table without values is not polled.
            Self::Modbus(name) => config.modbus.iter().any(|device| device.name == *name && !device.values.is_empty()),
            Self::Bridge(name) => config.bridges.iter().any(|bridge| bridge.name == *name),
        }
    }
}

impl Contact {
    fn of_device(status: ModbusStatus) -> Self {
        if status.answering {
            return Self::Working;
        }
        status.problem.map_or(Self::Pending, |reason| Self::Failed { reason, is_refusal: status.refuses_table })
    }

    fn of_bridge(status: BridgeStatus) -> Self {
        if status.connected {
            return Self::Working;
        }
        status.last_error.map_or(Self::Pending, |reason| Self::Failed { reason, is_refusal: status.refuses_table })
    }
}

/// Returns what the trial of `new` asks of the sources. `worked` is the result of [`Sources::working`].
pub(super) fn expectations(
    new: &EdgeConfig,
    committed: &EdgeConfig,
    worked: &BTreeSet<Source>,
) -> BTreeMap<Source, Expectation> {
    let mut expectations = BTreeMap::new();
    for source in changed_sources(new, committed) {
        if worked.contains(&source) {
            expectations.insert(source, Expectation::Works);
        } else if !source.is_in(committed) {
            expectations.insert(source, Expectation::DoesNotRefuse);
        }
    }
    expectations
}

/// Returns the sources whose tables `new` adds or changes.
fn changed_sources(new: &EdgeConfig, old: &EdgeConfig) -> BTreeSet<Source> {
    let devices = super::changed_sections(&new.modbus, &old.modbus).map(|device| Source::Modbus(device.name.clone()));
    let bridges = super::changed_sections(&new.bridges, &old.bridges).map(|bridge| Source::Bridge(bridge.name.clone()));
    devices.chain(bridges).collect()
}
