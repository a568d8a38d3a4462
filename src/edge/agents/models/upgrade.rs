//! The steps of an assigned release. They span several processes, which go on from the state in `upgrade::state`.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::steps::{StepContext, StepOutcome};
use crate::agents::config::witness::Witness;
use crate::blocking::run_blocking;
use crate::upgrade::programs::{Programs, hash_of};
use crate::upgrade::running_version;
use crate::upgrade::state::{Candidate, Program, Stage, TRIALS_MAX, UpgradeState};
use tidegate_common::sys::run::{SUPERVISED_VARIABLE, installed_program};
use tidegate_common::sys::{command, files, machine};
use tidegate_config::edge::EdgeConfig;
use tidegate_downlink::link::Settings;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::SignedManifest;
use tidegate_fleet::release::{self, Release, Version};
use tidegate_fleet::report::ModelStatus;
use tidegate_models::desired::{DesiredVersion, Step};
use tidegate_models::fetch::run::FetchError;
use tidegate_models::store;
use tidegate_models::store::model_dir::MANIFEST;

/// Time in which the old program must deliver to show that the link was not the reason for a failed trial.
const CHECK_TIME: Duration = Duration::from_secs(35);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for `--version`, on a slow card.
const VERSION_WAIT_MAX: Duration = Duration::from_secs(30);
/// Disk space that must be left for events after a program was written.
const FREE_BYTES_MIN: u64 = 32 << 20;
/// Reason codes.
const NOT_ALLOWED: &str = "not-allowed";
const BAD_PROGRAM: &str = "bad-program";
const FAILED: &str = "upgrade-failed";

/// The versions that a download must not evict.
type Kept = BTreeSet<store::Version>;
type Source = (Option<Settings>, Kept);

/// What the model agent needs for releases. Cheap to clone.
#[derive(Clone)]
pub struct Upgrades {
    programs: Programs,
    /// Why this gateway takes no release, if it does not.
    refusal: Option<&'static str>,
    trial: Duration,
    witness: Witness,
    restart: Arc<dyn Fn() + Send + Sync>,
    /// Whether the cloud has withdrawn the release that is on trial.
    pub(super) is_superseded: watch::Sender<bool>,
}

impl Upgrades {
    /// `has_launcher` says whether a restart of this process goes through [`crate::upgrade::launcher`].
    pub fn new(
        config: &EdgeConfig,
        has_launcher: bool,
        witness: Witness,
        restart: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let refusal = match () {
            () if !has_launcher => {
                Some("this gateway is part of a standalone; install the new package on that machine")
            }
            () if machine::is_main_program_of_container() => {
                Some("this gateway runs in a container, whose image decides the version; deploy the new image")
            }
            () if !config.downlink.upgrades => {
                Some("the local configuration does not allow upgrades; set downlink.upgrades = true on the gateway")
            }
            () => None,
        };
        let (programs, trial) = (Programs::of(&config.gateway.data_dir), config.downlink.upgrade_trial);
        Self { programs, refusal, trial, witness, restart: Arc::new(restart), is_superseded: watch::Sender::new(false) }
    }

    /// Returns the committed release if it runs, as the model that it was assigned as.
    pub(super) async fn status(&self) -> Option<ModelStatus> {
        let committed = self.state().await.committed.filter(|own| own.version == running_version())?;
        let name = ModelName::parse(release::NAME)?;
        Some(ModelStatus {
            name,
            version: Some(committed.number),
            previous: None,
            shadow: None,
            fetching: None,
            scores: None,
        })
    }

    async fn state(&self) -> UpgradeState {
        self.on_disk(|programs| Ok(programs.state())).await.unwrap_or_default()
    }

    async fn update(&self, change: impl FnOnce(&mut UpgradeState) + Send + 'static) -> Result<(), FetchError> {
        self.on_disk(|programs| programs.update(change).map(drop)).await
    }

    async fn prune(&self) {
        let programs = self.programs.clone();
        let _ = tokio::task::spawn_blocking(move || programs.prune()).await;
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Programs) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, FetchError> {
        let programs = self.programs.clone();
        let done = run_blocking(move || work(&programs)).await;
        done.map_err(|why| FetchError::Transient { detail: format!("cannot store the release: {why}") })
    }

    /// Takes the trial of release `number` one step further. Returns `None` to be called again.
    async fn advance(&self, number: u64) -> Result<Option<StepOutcome>, FetchError> {
        let state = self.state().await;
        let failing = |detail| Ok(Some(StepOutcome::Failing { reason: FAILED, detail }));
        let Some(candidate) = state.candidate.filter(|own| own.program.number == number) else {
            return match state.committed.is_some_and(|own| own.number == number) {
                true => {
                    self.prune().await;
                    Ok(Some(StepOutcome::Done))
                }
                false => failing("the gateway has lost the state of the upgrade, or got a new package".to_owned()),
            };
        };
        let is_candidate = is_supervised() && running_version() == candidate.program.version;
        let next = match candidate.stage {
            // The old program reports the failure.
            Stage::Failed { .. } if is_candidate => return self.restart().await,
            Stage::Failed { detail } => return failing(detail),
            Stage::Ready => return self.begin_trial().await,
            Stage::Trial { .. } if !is_candidate => {
                Stage::Failed { detail: "the installed program did not start the release".to_owned() }
            }
            Stage::Trial { is_proven: true } => {
                sleep(POLL_INTERVAL).await;
                return Ok(None);
            }
            Stage::Trial { is_proven: false } => self.prove(candidate.has_devices).await,
            Stage::Checking { detail } => match self.witness.checks().await.delivery(CHECK_TIME).await {
                Ok(()) => Stage::Failed { detail },
                Err(_) if candidate.trials >= TRIALS_MAX => {
                    Stage::Failed { detail: format!("the link was down during {TRIALS_MAX} trials; {detail}") }
                }
                Err(why) => {
                    tracing::warn!(why, "this version cannot deliver either; the upgrade is tried again once it can");
                    Stage::Waiting { detail }
                }
            },
            Stage::Waiting { .. } => match self.witness.checks().await.delivery(Duration::MAX).await {
                Ok(()) => return self.begin_trial().await,
                Err(_) => return Ok(None),
            },
        };
        self.update(|state| state.set_stage(next)).await.map(|()| None)
    }

    /// Collects the candidate's evidence. The supervisor ends a trial in which there is none.
    async fn prove(&self, has_devices: bool) -> Stage {
        let checks = self.witness.checks().await;
        let access = has_devices.then(|| checks.device_access(self.trial * 3 / 4));
        let access = async { futures_util::future::OptionFuture::from(access).await.unwrap_or(Ok(())) };
        match tokio::try_join!(checks.delivery(Duration::MAX), access) {
            Ok(_) => Stage::Trial { is_proven: true },
            Err(why) => Stage::Failed { detail: format!("version {}: {why}", running_version()) },
        }
    }

    async fn begin_trial(&self) -> Result<Option<StepOutcome>, FetchError> {
        let has_devices = self.witness.checks().await.was_busy;
        self.update(move |state| state.begin_trial(has_devices)).await?;
        tracing::info!("restarting to try a new release");
        self.restart().await
    }

    async fn restart<T>(&self) -> T {
        (self.restart)();
        std::future::pending().await
    }

    async fn run_trial(&self, number: u64) -> Result<StepOutcome, FetchError> {
        let (mut superseded, mut is_withdrawn) = (self.is_superseded.subscribe(), false);
        loop {
            tokio::select! {
                biased;
                () = async { drop(superseded.wait_for(|is| *is).await) }, if !is_withdrawn => {
                    is_withdrawn = true;
                    self.update(|state| {
                        if state.candidate.as_ref().is_some_and(|own| !matches!(own.stage, Stage::Failed { .. })) {
                            state.set_stage(Stage::Failed { detail: "the rollout was stopped".to_owned() });
                        }
                    }).await?;
                }
                step = self.advance(number) => if let Some(outcome) = step? {
                    return Ok(outcome);
                },
            }
        }
    }
}

impl StepContext {
    pub(super) async fn upgrade(
        &self,
        desired: &DesiredVersion,
        link: Option<Settings>,
        keep: Kept,
    ) -> Result<StepOutcome, FetchError> {
        match (&desired.step, desired.assigned.mode) {
            (Step::Fetch, Mode::Active) => self.prepare_release(&desired.assigned, (link, keep)).await,
            (Step::Trial, _) => self.upgrades.run_trial(desired.assigned.version).await,
            (Step::Reverting { .. }, _) => {
                self.upgrades.update(|state| state.candidate = None).await?;
                self.upgrades.prune().await;
                Ok(StepOutcome::Reverted)
            }
            // An aborted rollout turns the release off. Only the release key can undo what is committed.
            _ => Ok(StepOutcome::Done),
        }
    }

    /// Downloads and checks a release, and makes it the candidate.
    async fn prepare_release(&self, assigned: &ModelAssignment, source: Source) -> Result<StepOutcome, FetchError> {
        let rejected = |reason| move |detail| FetchError::Rejected { reason, detail };
        if let Some(why) = self.upgrades.refusal {
            return Err(rejected(NOT_ALLOWED)(why.to_owned()));
        }
        let [manifest, text] =
            self.download(assigned, source.clone()).await?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let release = Release::parse(text.as_bytes()).map_err(|e| rejected(BAD_PROGRAM)(e.to_string()))?;
        let (state, number, version) = (self.upgrades.state().await, assigned.version, release.version);
        let trust = Arc::clone(&self.trust.borrow());
        let signed = SignedManifest::verify(manifest.as_bytes(), &trust);
        let signer = signed.map_err(|error| rejected(BAD_PROGRAM)(error.to_string()))?.signer();
        // The version of a thief must not keep the owner's releases out.
        let committed = state.committed.filter(|own| own.is_trusted(&trust));
        let current = committed.map_or_else(running_version, |own| own.version);
        release.check_follows(current, number, state.number_max).map_err(|e| rejected("older")(e.to_string()))?;
        let installed = version_of(&installed_program()).await.map_err(|detail| FetchError::Transient { detail })?;
        let blake3 = match committed {
            _ if version == installed => None,
            Some(own) if own.version == version && version == running_version() => own.blake3,
            _ => Some(self.obtain_program(&release, &state, source).await?),
        };
        let program = Program { number, version, blake3, signer: Some(signer), digest: Some(assigned.digest) };
        let candidate = Candidate {
            program,
            manifest,
            release: text,
            stage: Stage::Ready,
            starts: 0,
            trials: 0,
            has_devices: false,
        };
        let stage = move |state: &mut UpgradeState| {
            state.installed = Some(installed);
            match version == running_version() {
                true => state.commit(program),
                false => state.candidate = Some(candidate),
            }
        };
        self.upgrades.update(stage).await.map(|()| StepOutcome::Fetched)
    }

    /// Puts this processor's program of `release` on disk, and checks that it runs here.
    async fn obtain_program(
        &self,
        release: &Release,
        state: &UpgradeState,
        source: Source,
    ) -> Result<Hash, FetchError> {
        let bad = |detail| FetchError::Rejected { reason: BAD_PROGRAM, detail };
        let (version, processor) = (release.version, release::processor());
        let program = release.programs.iter().find(|program| program.processor == processor).cloned();
        let program =
            program.ok_or_else(|| bad(format!("version {version} has no program for {processor}; publish one")))?;
        let (hash, programs) = (program.blake3, &self.upgrades.programs);
        if !self.upgrades.on_disk(move |programs| Ok(programs.is_intact(hash))).await? {
            let own =
                state.committed.and_then(|own| own.blake3).map_or_else(installed_program, |own| programs.path(own));
            let (base, base_file) = self.upgrades.on_disk(move |_| Ok((hash_of(&own).ok(), own))).await?;
            let file =
                program.smallest_file(base).ok_or_else(|| bad(format!("version {version} has no file to download")))?;
            let name = ModelName::parse(release::FILES).ok_or_else(|| bad(String::new()))?;
            let wanted =
                ModelAssignment { name: name.clone(), version: file.version, digest: file.digest, mode: Mode::Active };
            let ([_, frame], is_patch) = (self.download(&wanted, source).await?, file.base.is_some());
            let unpack = move |programs: &Programs| {
                programs.prune();
                if files::free_bytes(programs.data_dir())? < program.size + FREE_BYTES_MIN {
                    return Ok(Err(format!("the disk has no room for {} bytes", program.size)));
                }
                let base = if is_patch { std::fs::read(base_file)? } else { Vec::new() };
                match program.unpack(&frame, &base) {
                    Ok(bytes) => programs.add(hash, &bytes).map(Ok),
                    Err(error) => Ok(Err(format!("cannot unpack version {version}: {error}"))),
                }
            };
            let unpacked = self.upgrades.on_disk(unpack).await?;
            self.store.with(move |store| store.discard(&name)).await?;
            unpacked.map_err(bad)?;
        }
        let why = match version_of(&programs.path(hash)).await {
            Ok(found) if found == version => return Ok(hash),
            Ok(found) => format!("it calls itself {found}"),
            Err(why) => why.replace(&programs.path(hash).display().to_string(), "it"),
        };
        self.upgrades.prune().await;
        Err(bad(format!("version {version} does not run on this {processor} gateway: {why}")))
    }

    /// Fetches a version like a model, and returns its manifest and its file.
    async fn download(&self, wanted: &ModelAssignment, (link, mut keep): Source) -> Result<[Vec<u8>; 2], FetchError> {
        keep.insert((wanted.name.clone(), wanted.version));
        let verified = self.fetch_version(wanted, link, keep).await?;
        let file = self.store.with(move |store| Ok(store.version_path(verified.name(), verified.version()))).await?;
        let read = move |_: &Programs| Ok([std::fs::read(file.with_file_name(MANIFEST))?, std::fs::read(file)?]);
        self.upgrades.on_disk(read).await
    }
}

fn is_supervised() -> bool {
    std::env::var_os(SUPERVISED_VARIABLE).is_some()
}

/// Runs `program --version`.
async fn version_of(program: &Path) -> Result<Version, String> {
    let line = [program.display().to_string(), "--version".to_owned()];
    let output = command::secret_output(&line, VERSION_WAIT_MAX, "--version").await.map_err(|e| e.to_string())?;
    Version::parse(String::from_utf8_lossy(&output).split_whitespace().nth(1).unwrap_or_default())
        .map_err(|e| e.to_string())
}

#[cfg(test)]
impl Upgrades {
    pub(in crate::agents) fn off(config: &EdgeConfig) -> Self {
        Self::new(config, false, Witness::new().0, || ())
    }
}
