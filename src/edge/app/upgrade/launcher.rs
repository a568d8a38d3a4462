//! The first thing that the installed program does on a gateway: it starts the release that should run instead of it.
//!
//! The *installed program* is the file that the service manager starts. A *candidate* is a release on trial, and a
//! *committed* release has passed its trial. A committed release replaces this process. For a candidate, this process
//! becomes the *supervisor*. Its child is the installed program once more, which arranges to die with the supervisor,
//! and then replaces itself with the candidate.
//!
//! The local configuration may have keys that only a later release knows, so the launcher reads just its known settings.

use std::io;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, set_parent_process_death_signal};

use super::own_build;
use super::programs::Programs;
use super::state::{Candidate, Program, STARTS_MAX, Stage, UpgradeState};
use super::supervisor::{self, Ending};
use tidegate_common::sys::run::{
    LAUNCHER_VARIABLE, RELEASE_VARIABLE, SUPERVISED_VARIABLE, again, installed_program, restart,
};
use tidegate_common::sys::sd_notify;
use tidegate_config::edge::EdgeConfig;
use tidegate_config::{ConfigErrors, Env, LocalConfig};
use tidegate_fleet::artifact::{KeyError, TrustStore};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{ManifestError, SignedManifest};
use tidegate_fleet::release::{self, Release, ReleaseError, Version};

/// The variable with the path of a candidate, for the copy of the installed program that becomes the child.
const CANDIDATE_VARIABLE: &str = "CANDIDATE_OF_TIDEGATE";

/// The exit code of a shell for a file that cannot be executed.
const EXIT_NOT_EXECUTABLE: i32 = 126;

/// The reason why the candidate is not started.
#[derive(Debug, thiserror::Error)]
enum CandidateError {
    #[error("the gateway was started more than {STARTS_MAX} times during the trial")]
    TooManyStarts,
    #[error("the installed program cannot read the configuration: {0}")]
    Config(ConfigErrors),
    #[error("downlink.upgrades is off")]
    UpgradesOff,
    #[error(transparent)]
    Keys(#[from] KeyError),
    #[error(transparent)]
    Unsigned(#[from] ManifestError),
    #[error(transparent)]
    Release(#[from] ReleaseError),
    #[error("the program on disk is not the signed one")]
    OtherProgram,
}

/// The reason why a committed release is not started.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("the key that signed it is no longer trusted")]
    Untrusted,
    #[error("its file is damaged")]
    Damaged,
    #[error(transparent)]
    Exec(io::Error),
}

/// Runs the committed release or the one on trial, and ends the process with it. Returns if this program must run the
/// gateway itself. Call it before any thread starts.
pub fn launch(config_file: Option<&Path>) {
    if let Some(candidate) = std::env::var_os(CANDIDATE_VARIABLE) {
        become_candidate(Path::new(&candidate));
    }
    // A launcher has already chosen this program.
    if std::env::var_os(LAUNCHER_VARIABLE).is_some() {
        return;
    }
    let Some(data_dir) = LocalConfig::data_dir(config_file, &Env::of_process()) else { return };
    let programs = Programs::of(&data_dir);
    if !programs.is_owned_by_this_user() {
        return;
    }
    // On an unwritable disk, each `update` rereads the old state and so loses the earlier changes. A new installation
    // is safe from that: it clears the candidate and the committed release, so no other `update` follows.
    let mut state = update(&programs, |state| state.follow_installation(own_build()));
    if let Some(candidate) = state.on_trial() {
        let stage = run_trial(&programs, &state, candidate, config_file);
        state = update(&programs, |state| state.set_stage(stage.clone()));
    }
    if state.committed.is_some() {
        run_committed(&programs, &state, config_file);
    }
}

/// Replaces this child of the supervisor with the candidate in `file`.
fn become_candidate(file: &Path) -> ! {
    // Whatever the candidate does, it must not outlive its supervisor. The setting survives `exec`.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    // The signal is not sent for a parent that has died already.
    if std::env::var(SUPERVISED_VARIABLE) != Ok(parent_id().to_string()) {
        std::process::exit(1);
    }
    let error = again(file).env_remove(CANDIDATE_VARIABLE).exec();
    eprintln!("cannot execute the program: {error}");
    std::process::exit(EXIT_NOT_EXECUTABLE)
}

/// Runs the candidate, and ends the process with it. Returns its next stage if it does not pass its trial.
fn run_trial(programs: &Programs, state: &UpgradeState, candidate: &Candidate, config_file: Option<&Path>) -> Stage {
    sd_notify::alive();
    match supervise(programs, state, candidate, config_file) {
        Ok(Ending::Exit(code)) => std::process::exit(code),
        Ok(Ending::Restart) => {
            // `restart` returns only with an error.
            eprintln!("tidegate: {}", restart());
            std::process::exit(1)
        }
        Ok(Ending::Unconfirmed(detail)) => Stage::Checking { detail },
        Ok(Ending::Failed(detail)) => Stage::Failed { detail },
        Err(error) => Stage::Failed { detail: error.to_string() },
    }
}

/// Replaces this process with the best release that can be started. Returns if the installed program must run.
fn run_committed(programs: &Programs, state_before_start: &UpgradeState, config_file: Option<&Path>) {
    // On an unwritable disk, `update` rereads the old state. Its result also counts this start, while `choices` needs
    // the count of the earlier ones. So the result is discarded.
    // The start counts as failed until the gateway has run for a while.
    update(programs, |state| state.failed_starts = state.failed_starts.wrapping_add(1));
    // The installed program reports why the file cannot be read.
    let Ok(config) = LocalConfig::known_settings(config_file, &Env::of_process()) else { return };
    if !config.downlink.upgrades {
        eprintln!("tidegate: downlink.upgrades is off; starting the installed program");
        return;
    }
    let trust = TrustStore::new(&config.downlink).unwrap_or_default();
    for program in state_before_start.choices() {
        // A release without a file is the installed program.
        let Some(hash) = program.blake3 else { return };
        let error = if !program.is_trusted(&trust) {
            StartError::Untrusted
        } else if !programs.is_intact(hash) {
            StartError::Damaged
        } else {
            StartError::Exec(command(&programs.path(hash), program).exec())
        };
        eprintln!("tidegate: cannot start version {}: {error}; starting an earlier one", program.build);
    }
}

/// Changes the state. On a disk that takes no write, the change holds for this start only.
fn update(programs: &Programs, change: impl Fn(&mut UpgradeState)) -> UpgradeState {
    programs.update(&change).unwrap_or_else(|_| {
        let mut state = programs.state();
        change(&mut state);
        state
    })
}

/// Verifies the candidate, and watches it as a child process.
fn supervise(
    programs: &Programs,
    state: &UpgradeState,
    candidate: &Candidate,
    config_file: Option<&Path>,
) -> Result<Ending, CandidateError> {
    if candidate.starts >= STARTS_MAX {
        return Err(CandidateError::TooManyStarts);
    }
    let config = LocalConfig::known_settings(config_file, &Env::of_process()).map_err(CandidateError::Config)?;
    let file = verify(programs, state, candidate, &config)?;
    let mut child = command(&installed_program(), candidate.program);
    child.env(CANDIDATE_VARIABLE, file);
    Ok(supervisor::watch(child, programs, candidate.program, &config))
}

/// Checks that a release key has signed the candidate, and that it may follow what is committed. Returns its file.
fn verify(
    programs: &Programs,
    state: &UpgradeState,
    candidate: &Candidate,
    config: &EdgeConfig,
) -> Result<PathBuf, CandidateError> {
    if !config.downlink.upgrades {
        return Err(CandidateError::UpgradesOff);
    }
    let trust = TrustStore::new(&config.downlink)?;
    let signed = SignedManifest::verify(candidate.manifest.as_bytes(), &trust)?;
    let release = Release::parse(candidate.release.as_bytes())?;
    let program = candidate.program;
    let current_version = match state.committed {
        Some(committed) if committed.is_trusted(&trust) => committed.build.version,
        _ => Version::own(),
    };
    release.check_follows(current_version, program.number, state.number_max)?;
    let manifest = signed.manifest();
    let is_signed_release = manifest.name.as_str() == release::NAME
        && manifest.version == program.number
        && manifest.blake3 == Hash::of(candidate.release.as_bytes())
        && release.version == program.build.version;
    if !is_signed_release {
        return Err(CandidateError::OtherProgram);
    }
    let is_in_release = |hash: Hash| release.programs.iter().any(|listed| listed.blake3 == hash);
    match program.blake3 {
        None if program.build == own_build() => Ok(installed_program()),
        Some(hash) if is_in_release(hash) && programs.is_intact(hash) => Ok(programs.path(hash)),
        _ => Err(CandidateError::OtherProgram),
    }
}

/// Returns the command that runs `file` with this process's arguments, as the release `program`.
fn command(file: &Path, program: Program) -> Command {
    let mut command = again(file);
    command.env(LAUNCHER_VARIABLE, installed_program()).env(RELEASE_VARIABLE, program.build.to_string());
    command
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;
    use tidegate_common::sys::run::EXIT_RESTART;

    #[test]
    fn launcher_and_release_keep_their_protocol() {
        let programs = Programs::of(Path::new("data"));
        let protocol = format!(
            "installed program: {LAUNCHER_VARIABLE}\nversion: {RELEASE_VARIABLE}\nsupervisor: {SUPERVISED_VARIABLE}\n\
         restart: exit {EXIT_RESTART}\nprogram: {}\nmembership: {:?}\nmodels: {} {}\n",
            programs.path(Hash::of(b"")).display(),
            tidegate_config::joined::FILES,
            release::NAME,
            release::FILES,
        );
        Sample::named("launcher.txt").check_bytes(protocol);
    }
}
