//! Chooses the configuration to run at startup from the trial record, before any other component starts.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io;

use super::inbox::{Inbox, accepted_after_loss};
use super::store::{self, ConfigStore};
use crate::trial::{Action, AssignmentNumber, ConfigSource, Input, Machine, TrialPolicy};
use tidegate_config::{EdgeConfig, LocalConfig, Warning};
use tidegate_fleet::artifact::{KeyError, TrustStore};

/// The configuration chosen at startup, along with the state needed to resume testing a pushed configuration after a
/// restart.
#[derive(Debug)]
pub struct StartupConfig {
    pub machine: Machine,
    /// The configuration to start with.
    ///
    /// If a restart interrupted a test, this is the last good configuration. The new one is applied once the gateway is
    /// running.
    pub config: EdgeConfig,
    pub source: ConfigSource,
    /// Whether the configuration from `source` is still being tested and can be reverted.
    pub on_trial: bool,
    /// Identifies this configuration load. Pass it back to the state machine once the configuration has been applied.
    pub generation: u64,
    /// Non-fatal problems found while loading the configuration.
    pub warnings: Vec<Warning>,
    /// Queued inputs for the configuration state machine, such as disk writes completed during startup.
    pub inputs: VecDeque<Input>,
    /// Actions that the configuration state machine requested during startup. Perform them before passing it `inputs`.
    pub actions: VecDeque<Action>,
    /// Sequence number of the first configuration report created since startup. Lower numbers are from an earlier run.
    pub decided_from: u64,
}

impl StartupConfig {
    /// Uses only the local configuration, regardless of what is on disk.
    pub fn local(machine: Machine, local: &LocalConfig) -> Self {
        Self {
            machine,
            config: local.config().clone(),
            source: ConfigSource::Local,
            on_trial: false,
            // Applying the local configuration is the state machine's first action.
            generation: 1,
            warnings: Vec::new(),
            inputs: VecDeque::new(),
            actions: VecDeque::new(),
            decided_from: 1,
        }
    }
}

/// Picks the configuration to start with, trying those pushed from the cloud in order and falling back to the local
/// file.
///
/// `check` tests whether a valid configuration can be started on this machine. Blocks on disk I/O, because a start must
/// be counted in the trial record before a configuration under test is loaded. Fails if the disk cannot be read, in
/// which case the last good configuration is unknown.
pub fn choose_startup_config<E: Display>(
    local: &LocalConfig,
    store: &ConfigStore,
    policy: TrialPolicy,
    check: impl Fn(&EdgeConfig) -> Result<(), E>,
) -> io::Result<StartupConfig> {
    let found = store.slots().scan()?;
    store.slots().quarantine_unusable(&found);
    let decided_from = found.record.as_ref().ok().and_then(Option::as_ref).map_or(1, |record| record.next_report);
    let (mut machine, actions) = Machine::start(policy, &found, 0);
    let mut actions = VecDeque::from(actions);
    let mut inputs = VecDeque::new();
    let mut later = VecDeque::new();
    loop {
        while let Some(action) = actions.pop_front() {
            match action {
                Action::Persist { write, record } => inputs.push_back(match store.persist(&record) {
                    Ok(()) => Input::Persisted { write },
                    Err(reason) => {
                        tracing::error!(
                        %reason,
                        dir = %store.dir().display(),
                        "cannot save the state file that tracks whether a pushed configuration is kept or rolled back"
                        );
                        Input::NotPersisted { write }
                    }
                }),
                Action::Apply { generation, source } => {
                    // The local configuration is the last resort, so it is not checked here.
                    let check_pushed =
                        |config: &EdgeConfig| if source == ConfigSource::Local { Ok(()) } else { check(config) };
                    match load_checked(local, store, &source, check_pushed) {
                        Ok((config, warnings)) => {
                            later.append(&mut actions);
                            let on_trial =
                                machine.record().candidate.as_ref().is_some_and(|c| c.config.source == source);
                            let before = on_trial.then(|| committed(local, store, &machine, &check));
                            return Ok(StartupConfig {
                                machine,
                                config: before.unwrap_or(config),
                                source,
                                on_trial,
                                generation,
                                warnings,
                                inputs,
                                actions: later,
                                decided_from,
                            });
                        }
                        Err(error) => {
                            let detail = error.to_string();
                            tracing::error!(reason = detail, "cannot load a pushed configuration at startup");
                            inputs.push_back(Input::NotApplied { generation, detail });
                        }
                    }
                }
                // No other action is expected before a configuration runs. If one occurs, the config agent performs it.
                other => later.push_back(other),
            }
        }
        let Some(input) = inputs.pop_front() else {
            return Err(io::Error::other("the trial record contains no configuration that can be started"));
        };
        actions.extend(machine.handle(0, input));
    }
}

/// Loads the last known good configuration, falling back to the local one if that fails.
fn committed<E: Display>(
    local: &LocalConfig,
    store: &ConfigStore,
    machine: &Machine,
    check: impl Fn(&EdgeConfig) -> Result<(), E>,
) -> EdgeConfig {
    match load_checked(local, store, &machine.record().committed.source, check) {
        Ok((config, _)) => config,
        Err(reason) => {
            tracing::error!(
                %reason,
                "cannot load the last committed configuration from the server; falling back to the local configuration"
            );
            local.config().clone()
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum UnusableConfigError<E> {
    #[error("{0}")]
    Load(store::LoadError),
    #[error("{0}")]
    Check(E),
}

fn load_checked<E>(
    local: &LocalConfig,
    store: &ConfigStore,
    source: &ConfigSource,
    check: impl Fn(&EdgeConfig) -> Result<(), E>,
) -> Result<(EdgeConfig, Vec<Warning>), UnusableConfigError<E>> {
    let (config, warnings) = store::load(local, store.slots(), source).map_err(UnusableConfigError::Load)?;
    check(&config).map_err(UnusableConfigError::Check)?;
    Ok((config, warnings))
}

/// Builds the verifier for control messages from the cloud, restoring its replay protection state from disk.
pub fn inbox(local: &EdgeConfig, store: Option<&ConfigStore>, settled: AssignmentNumber) -> Result<Inbox, KeyError> {
    let accepted = store.and_then(ConfigStore::accepted).unwrap_or_else(|| accepted_after_loss(settled));
    Ok(Inbox::new(&local.gateway.id, TrustStore::new(&local.downlink)?, accepted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trial::{
        AssignmentNumber, Candidate, Config, ConfigFailureReason, Outcome, STARTS_MAX, Slot, Stage, TrialRecord,
    };
    use tidegate_config::Env;
    use tidegate_fleet::artifact::Sha256Digest;

    const GOOD: &str = "[uplink]\nbatch_events = 7\n";
    const OTHER: &str = "[uplink]\nbatch_events = 8\n";
    const WRONG: &str = "[uplink]\nbatch_evnts = 9\n";

    struct Fixture {
        dir: tempfile::TempDir,
        local: LocalConfig,
    }

    impl Fixture {
        fn new() -> Self {
            let local = LocalConfig::load(None, Env::empty()).unwrap();
            Self { dir: tempfile::tempdir().unwrap(), local }
        }

        fn store(&self) -> ConfigStore {
            ConfigStore::open(self.dir.path()).unwrap()
        }

        fn put(&self, slot: Slot, number: u64, text: &str) -> Config {
            let number = AssignmentNumber::from(number);
            let digest = Sha256Digest::of(text.as_bytes()).bytes();
            self.store().slots().write(slot, number, digest, text.as_bytes()).unwrap();
            Config { number, source: ConfigSource::Slot { slot, digest } }
        }

        fn record(&self, committed: Config, candidate: Option<Config>, starts: u8) {
            let candidate = candidate.map(|config| Candidate {
                config,
                stage: Stage::OnTrial,
                starts,
                attempts: 1,
                offline_attempts: 0,
                grounded: true,
                used_ms: 0,
                failure: None,
            });
            let settled = candidate.as_ref().map_or(committed.number, |c| c.config.number);
            let record = TrialRecord { committed, candidate, settled, ..TrialRecord::default() };
            self.store().slots().persist(&record).unwrap();
        }

        fn begin(&self) -> (usize, StartupConfig) {
            let check = |config: &EdgeConfig| match config.uplink.batch_events {
                8 => Err(io::Error::other("its certificate is gone")),
                _ => Ok(()),
            };
            let begun = choose_startup_config(&self.local, &self.store(), TrialPolicy::default(), check).unwrap();
            (begun.config.uplink.batch_events, begun)
        }
    }

    fn last(begun: &StartupConfig) -> (Outcome, Option<ConfigFailureReason>) {
        let report = begun.machine.record().reports.back().unwrap();
        (report.outcome, report.failure.as_ref().map(|f| f.reason))
    }

    #[test]
    fn startup_without_document_runs_local_configuration_and_writes_nothing() {
        let gateway = Fixture::new();
        let (events, begun) = gateway.begin();
        assert_eq!((events, begun.source), (gateway.local.config().uplink.batch_events, ConfigSource::Local));
        assert!(!gateway.dir.path().join("downlink/trial").exists());
    }

    #[test]
    fn startup_runs_committed_document_or_falls_back_to_local_configuration() {
        let gateway = Fixture::new();
        gateway.record(gateway.put(Slot::A, 3, GOOD), None, 0);
        assert_eq!(gateway.begin().0, 7);
        for text in [WRONG, OTHER] {
            gateway.record(gateway.put(Slot::A, 4, text), None, 0);
            let (events, begun) = gateway.begin();
            assert_eq!(
                (events, begun.source),
                (gateway.local.config().uplink.batch_events, ConfigSource::Local),
                "{text}"
            );
            assert_eq!(last(&begun), (Outcome::Fallback, Some(ConfigFailureReason::NotApplied)));
        }
    }

    #[test]
    fn document_on_trial_is_reverted_after_too_many_starts() {
        let gateway = Fixture::new();
        let committed = gateway.put(Slot::A, 3, GOOD);
        let other = gateway.put(Slot::B, 4, "[uplink]\nbatch_events = 9\n");
        gateway.record(committed, Some(other), 0);
        for start in 1..=STARTS_MAX {
            let (events, begun) = gateway.begin();
            assert_eq!((events, begun.source, begun.on_trial), (7, other.source, true));
            let record = gateway.store().slots().scan().unwrap().record.unwrap().unwrap();
            assert_eq!(record.candidate.unwrap().starts, start);
        }
        let (events, begun) = gateway.begin();
        assert_eq!((events, begun.source, begun.on_trial), (7, committed.source, false));
        assert_eq!(last(&begun), (Outcome::Reverted, Some(ConfigFailureReason::TooManyStarts)));

        // A candidate that cannot be loaded is reverted immediately.
        gateway.record(committed, Some(gateway.put(Slot::B, 5, WRONG)), 0);
        let (events, begun) = gateway.begin();
        assert_eq!((events, last(&begun)), (7, (Outcome::Reverted, Some(ConfigFailureReason::NotApplied))));
    }

    #[test]
    fn trial_does_not_start_when_its_record_cannot_be_written() {
        let gateway = Fixture::new();
        let committed = gateway.put(Slot::A, 3, GOOD);
        let candidate = gateway.put(Slot::B, 4, "[uplink]\nbatch_events = 9\n");
        gateway.record(committed, Some(candidate), 0);
        // Make the write fail: a directory occupies the name of the record's temporary file.
        std::fs::create_dir(gateway.dir.path().join("downlink/trial.new")).unwrap();
        let (events, begun) = gateway.begin();
        assert_eq!((events, begun.on_trial), (7, false));
    }

    #[test]
    fn config_trial_resumes_at_startup_even_if_committed_document_cannot_load() {
        let gateway = Fixture::new();
        let candidate = gateway.put(Slot::B, 4, GOOD);
        gateway.record(gateway.put(Slot::A, 3, OTHER), Some(candidate), 0);
        let (events, begun) = gateway.begin();
        assert_eq!((events, begun.on_trial), (gateway.local.config().uplink.batch_events, true));
    }
}
