//! The first thing that the installed program does on a gateway: it starts the release that should run instead of it.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, set_parent_process_death_signal};

use super::programs::Programs;
use super::state::{Candidate, Program, STARTS_MAX, Stage, UpgradeState};
use super::supervisor::{self, Ending};
use tidegate_common::sys::run::{
    LAUNCHER_VARIABLE, RELEASE_VARIABLE, SUPERVISED_VARIABLE, again, installed_program, restart,
};
use tidegate_common::sys::sd_notify;
use tidegate_config::edge::{Downlink, EdgeConfig};
use tidegate_config::joined::Joined;
use tidegate_config::{Env, LocalConfig};
use tidegate_fleet::artifact::TrustStore;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::SignedManifest;
use tidegate_fleet::release::{self, Release, Version};

/// The variable with the path of a candidate, for the copy of the installed program that becomes the child.
const CANDIDATE_VARIABLE: &str = "CANDIDATE_OF_TIDEGATE";

/// Runs the committed release or the one on trial, and ends the process with it. Returns if this program must run the
/// gateway itself. Call it before any thread starts.
pub fn launch(config_file: Option<&Path>) {
    if let Some(candidate) = std::env::var_os(CANDIDATE_VARIABLE) {
        // Whatever the candidate does, it must not outlive its supervisor. The setting survives `exec`.
        let _ = set_parent_process_death_signal(Some(Signal::KILL));
        // The signal is not sent for a parent that has died already.
        if std::env::var(SUPERVISED_VARIABLE) != Ok(std::os::unix::process::parent_id().to_string()) {
            std::process::exit(1);
        }
        let error = again(Path::new(&candidate)).env_remove(CANDIDATE_VARIABLE).exec();
        eprintln!("cannot execute the program: {error}");
        std::process::exit(126);
    }
    let data_dir =
        std::env::var_os(LAUNCHER_VARIABLE).is_none().then(|| LocalConfig::data_dir(config_file, &Env::of_process()));
    let Some(programs) = data_dir.flatten().map(|dir| Programs::of(&dir)).filter(Programs::is_own) else { return };
    let mut state = change(&programs, |state| state.follow_installation(Version::own()));
    if let Some(candidate) = state.on_trial().cloned() {
        sd_notify::alive();
        let stage = match try_candidate(&programs, &state, &candidate, config_file) {
            Ending::Exit(code) => std::process::exit(code),
            Ending::Restart => {
                eprintln!("tidegate: {}", restart());
                std::process::exit(1)
            }
            Ending::Unconfirmed(detail) => Stage::Checking { detail },
            Ending::Failed(detail) => Stage::Failed { detail },
        };
        state = change(&programs, |state| state.set_stage(stage.clone()));
    }
    if state.committed.is_none() {
        return;
    }
    change(&programs, |state| state.failed_starts = state.failed_starts.wrapping_add(1));
    let Some(trust) = release_trust(config_file, programs.data_dir()) else {
        return eprintln!("tidegate: downlink.upgrades is off; starting the installed program");
    };
    for program in state.choices() {
        let Some(hash) = program.blake3 else { return };
        let error = if !program.is_trusted(&trust) {
            "the key that signed it is no longer trusted".to_owned()
        } else if !programs.is_intact(hash) {
            "its file is damaged".to_owned()
        } else {
            command(&programs.path(hash), program).exec().to_string()
        };
        eprintln!("tidegate: cannot start version {}: {error}; starting an earlier one", program.version);
    }
}

/// Returns the keys whose releases may run, or `None` if the local configuration allows only the installed program.
fn release_trust(config_file: Option<&Path>, data_dir: &Path) -> Option<TrustStore> {
    let trust = match LocalConfig::load(config_file, Env::of_process()) {
        Ok(local) if !local.config().downlink.upgrades => return None,
        Ok(local) => TrustStore::new(&local.config().downlink),
        // The file may have keys that only the release knows.
        Err(_) => {
            let Joined { release_keys, kept_manifests, .. } = Joined::read(data_dir).unwrap_or_default();
            TrustStore::new(&Downlink { release_keys, kept_manifests, ..Downlink::default() })
        }
    };
    Some(trust.unwrap_or_default())
}

/// Changes the state. On a disk that takes no write, the change holds for this start only.
fn change(programs: &Programs, change: impl Fn(&mut UpgradeState)) -> UpgradeState {
    programs.update(&change).unwrap_or_else(|_| {
        let mut state = programs.state();
        change(&mut state);
        state
    })
}

fn try_candidate(
    programs: &Programs,
    state: &UpgradeState,
    candidate: &Candidate,
    config_file: Option<&Path>,
) -> Ending {
    if candidate.starts >= STARTS_MAX {
        return Ending::Failed(format!("the gateway was started more than {STARTS_MAX} times during the trial"));
    }
    let local = match LocalConfig::load(config_file, Env::of_process()) {
        Ok(local) => local,
        Err(errors) => return Ending::Failed(format!("the installed program cannot read the configuration: {errors}")),
    };
    match verify(programs, state, candidate, local.config()) {
        Ok(file) => {
            let mut child = command(&installed_program(), candidate.program);
            child.env(CANDIDATE_VARIABLE, file);
            supervisor::watch(child, programs, candidate.program, local.config())
        }
        Err(detail) => Ending::Failed(detail),
    }
}

/// Checks that a release key has signed the candidate, and that it may follow what is committed. Returns its file.
fn verify(
    programs: &Programs,
    state: &UpgradeState,
    candidate: &Candidate,
    config: &EdgeConfig,
) -> Result<PathBuf, String> {
    if !config.downlink.upgrades {
        return Err("downlink.upgrades is off".to_owned());
    }
    let trust = TrustStore::new(&config.downlink).map_err(|e| e.to_string())?;
    let signed = SignedManifest::verify(candidate.manifest.as_bytes(), &trust).map_err(|e| e.to_string())?;
    let (manifest, Program { number, version, blake3, .. }) = (signed.manifest(), candidate.program);
    let release = Release::parse(candidate.release.as_bytes()).map_err(|e| e.to_string())?;
    let is_signed = (manifest.name.as_str(), manifest.version, manifest.blake3, release.version)
        == (release::NAME, number, Hash::of(candidate.release.as_bytes()), version);
    let committed = state.committed.filter(|own| own.is_trusted(&trust));
    release
        .check_follows(committed.map_or_else(Version::own, |own| own.version), number, state.number_max)
        .map_err(|e| e.to_string())?;
    match blake3 {
        None if is_signed && version == Version::own() => Ok(installed_program()),
        Some(hash)
            if is_signed && release.programs.iter().any(|own| own.blake3 == hash) && programs.is_intact(hash) =>
        {
            Ok(programs.path(hash))
        }
        _ => Err("the program on disk is not the signed one".to_owned()),
    }
}

fn command(file: &Path, program: Program) -> Command {
    let mut command = again(file);
    command.env(LAUNCHER_VARIABLE, installed_program()).env(RELEASE_VARIABLE, program.version.to_string());
    command
}
