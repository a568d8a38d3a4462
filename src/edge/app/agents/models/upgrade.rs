//! The gateway's part in the trial of a release.
//!
//! A trial spans several processes: the old program begins it, the candidate proves itself, and the old program reports
//! a failure. Each goes on from the state in [`crate::upgrade::state`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::steps::StepOutcome;
use crate::agents::config::device_access::LockoutError;
use crate::agents::config::witness::{DeliveryError, Witness};
use crate::upgrade::programs::Programs;
use crate::upgrade::running_build;
use crate::upgrade::state::{Candidate, Stage, TRIALS_MAX, UpgradeState};
use tidegate_common::sys::blocking::{run_blocking, spawn_blocking};
use tidegate_common::sys::machine;
use tidegate_common::sys::run::SUPERVISED_VARIABLE;
use tidegate_config::edge::EdgeConfig;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::release;
use tidegate_fleet::report::ModelStatus;
use tidegate_models::fetch::run::FetchError;

/// Time in which the old program must deliver to show that the link was not the reason for a failed trial.
const CHECK_TIME: Duration = Duration::from_secs(35);
/// Interval at which a proven candidate looks whether the supervisor has committed it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The reason code of a failed trial.
const FAILED: &str = "upgrade-failed";

/// The model agent's means to try a release. Cheap to clone.
#[derive(Clone)]
pub struct Upgrades {
    programs: Programs,
    refusal: Option<Refusal>,
    trial_time: Duration,
    witness: Witness,
    request_restart: Arc<dyn Fn() + Send + Sync>,
    /// Whether the cloud has withdrawn the release that is on trial.
    is_superseded: watch::Sender<bool>,
}

/// The reason why this gateway takes no release.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("this gateway is part of a standalone; install the new package on that machine")]
    Standalone,
    #[error("this gateway runs in a container, whose image decides the version; deploy the new image")]
    Container,
    #[error("the local configuration does not allow upgrades; set downlink.upgrades = true on the gateway")]
    TurnedOff,
}

/// Evidence against the candidate.
#[derive(Debug, thiserror::Error)]
enum ProofError {
    #[error(transparent)]
    Delivery(DeliveryError),
    #[error(transparent)]
    Lockout(LockoutError),
}

impl Upgrades {
    /// `has_launcher` says whether a restart of this process goes through [`crate::upgrade::launcher`].
    pub fn new(
        config: &EdgeConfig,
        has_launcher: bool,
        witness: Witness,
        request_restart: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let refusal = if !has_launcher {
            Some(Refusal::Standalone)
        } else if machine::is_main_program_of_container() {
            Some(Refusal::Container)
        } else if !config.downlink.upgrades {
            Some(Refusal::TurnedOff)
        } else {
            None
        };
        Self {
            programs: Programs::of(&config.gateway.data_dir),
            refusal,
            trial_time: config.downlink.upgrade_trial,
            witness,
            request_restart: Arc::new(request_restart),
            is_superseded: watch::Sender::new(false),
        }
    }

    pub(super) fn refusal(&self) -> Option<Refusal> {
        self.refusal
    }

    pub(super) fn programs(&self) -> &Programs {
        &self.programs
    }

    /// Tells a running trial whether the cloud has withdrawn its release.
    pub(super) fn set_superseded(&self, is_superseded: bool) {
        self.is_superseded.send_replace(is_superseded);
    }

    /// Returns the committed release if it runs, as the model that it was assigned as.
    pub(super) async fn status(&self) -> Option<ModelStatus> {
        let committed = self.state().await.committed?;
        if committed.build != running_build() {
            return None;
        }
        Some(ModelStatus {
            name: ModelName::parse(release::NAME)?,
            version: Some(committed.number),
            previous: None,
            shadow: None,
            fetching: None,
            scores: None,
        })
    }

    /// Takes the trial of release `number` to its end. Never completes if it needs a restart before that.
    pub(super) async fn run_trial(&self, number: u64) -> Result<StepOutcome, FetchError> {
        tokio::select! {
            biased;
            () = self.superseded() => {}
            outcome = self.advance_to_end(number) => return outcome,
        }
        self.update(|state| state.fail("the rollout was stopped")).await?;
        self.advance_to_end(number).await
    }

    /// Forgets the candidate of a failed trial, and deletes its program.
    pub(super) async fn discard_candidate(&self) -> Result<(), FetchError> {
        self.update(|state| state.candidate = None).await?;
        self.prune().await;
        Ok(())
    }

    pub(super) async fn state(&self) -> UpgradeState {
        self.on_disk(|programs| Ok(programs.state())).await.unwrap_or_default()
    }

    pub(super) async fn update(
        &self,
        change: impl FnOnce(&mut UpgradeState) + Send + 'static,
    ) -> Result<(), FetchError> {
        self.on_disk(|programs| programs.update(change)).await?;
        Ok(())
    }

    pub(super) async fn prune(&self) {
        let programs = self.programs.clone();
        let _ = spawn_blocking(move || programs.prune()).await;
    }

    /// Runs `work` on a blocking thread. Its failure counts as temporary.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Programs) -> io::Result<T> + Send + 'static,
    ) -> Result<T, FetchError> {
        let programs = self.programs.clone();
        let result = run_blocking(move || work(&programs)).await;
        result.map_err(|error| FetchError::Transient { detail: format!("cannot store the release: {error}") })
    }

    /// Completes once the cloud has withdrawn the release on trial.
    async fn superseded(&self) {
        // This cannot fail, because `self` has the sender.
        let _ = self.is_superseded.subscribe().wait_for(|is_superseded| *is_superseded).await;
    }

    async fn advance_to_end(&self, number: u64) -> Result<StepOutcome, FetchError> {
        loop {
            let state = self.state().await;
            if let Some(candidate) = state.candidate
                && candidate.program.number == number
            {
                if let Some(outcome) = self.advance(candidate).await? {
                    return Ok(outcome);
                }
            } else if state.committed.is_some_and(|committed| committed.number == number) {
                self.prune().await;
                return Ok(StepOutcome::Done);
            } else {
                let detail = "the gateway has lost the state of the upgrade, or got a new package";
                return Ok(StepOutcome::failing(FAILED, detail));
            }
        }
    }

    /// Takes the trial of `candidate` one step further. Returns its outcome if it has ended.
    async fn advance(&self, candidate: Candidate) -> Result<Option<StepOutcome>, FetchError> {
        let is_this_process = is_supervised() && running_build() == candidate.program.build;
        match candidate.stage {
            Stage::Ready => self.begin_trial().await?,
            Stage::Trial { .. } if !is_this_process => {
                let detail = "the installed program did not start the release".to_owned();
                self.set_stage(Stage::Failed { detail }).await?;
            }
            Stage::Trial { is_proven: false } => self.set_stage(self.prove(candidate.has_devices).await).await?,
            // The supervisor commits the candidate when the trial's time is over.
            Stage::Trial { is_proven: true } => sleep(POLL_INTERVAL).await,
            Stage::Checking { detail } => self.set_stage(self.check_link(candidate.trials, detail).await).await?,
            Stage::Waiting { .. } => {
                if self.witness.checks().await.delivery(Duration::MAX).await.is_ok() {
                    self.begin_trial().await?;
                }
            }
            // The old program reports the failure.
            Stage::Failed { .. } if is_this_process => self.restart().await,
            Stage::Failed { detail } => return Ok(Some(StepOutcome::failing(FAILED, detail))),
        }
        Ok(None)
    }

    /// Restarts the gateway as the candidate. Returns only if the state cannot be saved.
    async fn begin_trial(&self) -> Result<(), FetchError> {
        let has_devices = self.witness.checks().await.was_busy;
        self.update(move |state| state.begin_trial(has_devices)).await?;
        tracing::info!("restarting to try a new release");
        self.restart().await;
        Ok(())
    }

    /// Collects the candidate's evidence, and returns its next stage. The supervisor ends a trial without evidence.
    async fn prove(&self, has_devices: bool) -> Stage {
        let checks = self.witness.checks().await;
        let access_check = checks.device_access(self.trial_time * 3 / 4);
        let access = async {
            if has_devices {
                access_check.await.map_err(ProofError::Lockout)?;
            }
            Ok(())
        };
        let delivery = checks.delivery(Duration::MAX).map_err(ProofError::Delivery);
        match tokio::try_join!(delivery, access) {
            Ok(_) => Stage::Trial { is_proven: true },
            Err(error) => Stage::Failed { detail: format!("version {}: {error}", running_build()) },
        }
    }

    /// Finds out whether the link is to blame for a trial without delivery, and returns the candidate's next stage.
    ///
    /// The candidate has had this many `trials`, and `detail` describes the last one.
    async fn check_link(&self, trials: u32, detail: String) -> Stage {
        let Err(error) = self.witness.checks().await.delivery(CHECK_TIME).await else {
            return Stage::Failed { detail };
        };
        if trials >= TRIALS_MAX {
            return Stage::Failed { detail: format!("the link was down during {TRIALS_MAX} trials; {detail}") };
        }
        tracing::warn!(
            why = error.to_string(),
            "this version cannot deliver either; the upgrade is tried again once it can"
        );
        Stage::Waiting { detail }
    }

    async fn set_stage(&self, stage: Stage) -> Result<(), FetchError> {
        self.update(|state| state.set_stage(stage)).await
    }

    /// Requests a restart, and never completes.
    async fn restart(&self) {
        (self.request_restart)();
        std::future::pending().await
    }

    #[cfg(test)]
    pub(in crate::agents) fn off(config: &EdgeConfig) -> Self {
        Self::new(config, false, Witness::new().0, || ())
    }
}

fn is_supervised() -> bool {
    std::env::var_os(SUPERVISED_VARIABLE).is_some()
}
