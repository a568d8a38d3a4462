//! Records which program runs, and how far an upgrade has come. `[pure]`
//!
//! ```text
//! Ready ─► Trial ─┬─► committed
//!            ▲    ├─► Failed ◄───────┐
//!            │    └─► Checking ──────┤
//!            └─────── Waiting ◄──────┘
//! ```
//!
//! The diagram shows the stages of a *candidate*: a release that is not committed yet. The *installed program* is the
//! file that the service manager starts. As the *launcher*, it starts the release that this state names.
//!
//! Architecture invariant: the installed program of 0.3.0 rewrites this state at every start, for the life of the
//! gateway. A later release may only add fields to [`UpgradeState`] itself: no stage, and no new version.

use serde::{Deserialize, Serialize};

use tidegate_fleet::artifact::model::COUNTED_VERSION_MAX;
use tidegate_fleet::artifact::{KeyId, Role, Sha256Digest, TrustStore};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::release::Build;

/// Number of starts that a candidate gets per trial, and that the committed program gets before an earlier one runs.
pub const STARTS_MAX: u32 = 3;
/// Number of trials that an upgrade gets if the link is down during each.
pub const TRIALS_MAX: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeState {
    /// The build of the installed program when the last upgrade began. If it has changed, somebody has installed a
    /// package, and that one runs.
    pub installed: Option<Build>,
    pub committed: Option<Program>,
    /// The release that was committed before, which runs if the committed one cannot.
    pub previous: Option<Program>,
    /// The highest [`Program::number`] that was ever committed, up to [`COUNTED_VERSION_MAX`].
    pub number_max: u64,
    /// Starts since a program last ran well.
    pub failed_starts: u32,
    pub candidate: Option<Candidate>,
    /// The fields of later releases, which must survive the launcher.
    #[serde(flatten)]
    later_fields: serde_json::Map<String, serde_json::Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The release's place in the order of publication.
    pub number: u64,
    #[serde(rename = "version")]
    pub build: Build,
    /// The hash that names the file, or `None` for the installed program.
    pub blake3: Option<Hash>,
    /// The release key that signed it.
    pub signer: Option<KeyId>,
    /// The digest of the release's manifest.
    pub digest: Option<Sha256Digest>,
}

impl Program {
    /// Returns whether this is the installed program, or one whose release key or manifest is still trusted.
    pub fn is_trusted(&self, trust: &TrustStore) -> bool {
        self.blake3.is_none()
            || self.signer.is_some_and(|signer| trust.trusts(Role::Release, signer))
            || self.digest.is_some_and(|digest| trust.keeps(digest))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    pub program: Program,
    /// The envelope of the release's manifest.
    pub manifest: String,
    /// The JSON that the manifest signs.
    pub release: String,
    pub stage: Stage,
    /// Starts in this trial.
    pub starts: u32,
    /// The trials that have begun.
    pub trials: u32,
    /// Whether devices were sending events before the trial.
    pub has_devices: bool,
}

impl Candidate {
    /// Returns a candidate that is ready for its first trial.
    pub fn new(program: Program, manifest: String, release: String) -> Self {
        Self { program, manifest, release, stage: Stage::Ready, starts: 0, trials: 0, has_devices: false }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The program is on disk, and has had no trial yet.
    Ready,
    /// The launcher starts the candidate instead of the committed program.
    Trial {
        /// Whether the candidate has seen the broker confirm an event, and has not locked the devices out.
        is_proven: bool,
    },
    /// The candidate got no event confirmed, so the old program runs again and tests the link. If the old program can
    /// deliver, the candidate fails. If not, the candidate waits, unless it has had [`TRIALS_MAX`] trials.
    Checking { detail: String },
    /// The old program cannot deliver either, so the link was down. The next trial begins when it is back.
    Waiting { detail: String },
    /// The old program reports `detail` to the cloud.
    Failed { detail: String },
}

/// The program that a start outside a trial tries first.
#[derive(Clone, Copy)]
enum Turn {
    Committed,
    Previous,
    Installed,
}

impl Turn {
    /// The turns that follow the [`STARTS_MAX`] starts of the committed program. Each is one start.
    const FALLBACKS: [Self; 2] = [Self::Previous, Self::Installed];

    fn after(failed_starts: u32) -> Self {
        let starts_per_round = STARTS_MAX + Self::FALLBACKS.len() as u32;
        let start_in_round = failed_starts % starts_per_round;
        if start_in_round < STARTS_MAX {
            return Self::Committed;
        }
        Self::FALLBACKS[(start_in_round - STARTS_MAX) as usize]
    }
}

impl UpgradeState {
    /// Forgets the releases if the installed program is no longer the one that they were started by.
    pub fn follow_installation(&mut self, installed: Build) {
        if self.installed.is_some_and(|known| known != installed) {
            *self = Self { number_max: self.number_max, ..Self::default() };
        }
    }

    /// Returns the candidate if the next start belongs to it.
    pub fn on_trial(&self) -> Option<&Candidate> {
        self.candidate.as_ref().filter(|candidate| matches!(candidate.stage, Stage::Trial { .. }))
    }

    /// Returns the programs to try at a start outside a trial, best first. The installed one follows them.
    ///
    /// While starts fail, the programs take turns, and then begin again with the committed one. A fault that hits all
    /// of them, such as a port in use, therefore undoes no upgrade.
    pub fn choices(&self) -> impl Iterator<Item = Program> + use<> {
        let choices = match Turn::after(self.failed_starts) {
            Turn::Committed => [self.committed, self.previous],
            Turn::Previous => [self.previous, None],
            // Without any release to try, the launcher runs the installed program.
            Turn::Installed => [None, None],
        };
        choices.into_iter().flatten()
    }

    pub fn set_stage(&mut self, stage: Stage) {
        if let Some(candidate) = &mut self.candidate {
            candidate.stage = stage;
        }
    }

    /// Fails the candidate. One that has already failed keeps its reason.
    pub fn fail(&mut self, detail: &str) {
        if let Some(candidate) = &mut self.candidate
            && !matches!(candidate.stage, Stage::Failed { .. })
        {
            candidate.stage = Stage::Failed { detail: detail.to_owned() };
        }
    }

    pub fn begin_trial(&mut self, has_devices: bool) {
        if let Some(candidate) = &mut self.candidate {
            candidate.stage = Stage::Trial { is_proven: false };
            candidate.starts = 0;
            candidate.trials += 1;
            candidate.has_devices |= has_devices;
        }
    }

    pub fn count_candidate_start(&mut self) {
        if let Some(candidate) = &mut self.candidate {
            candidate.starts += 1;
        }
    }

    /// Makes `program` the one that runs from now on.
    pub fn commit(&mut self, program: Program) {
        if self.committed.is_none_or(|before| before.blake3 != program.blake3) {
            self.previous = self.committed;
        }
        self.committed = Some(program);
        self.candidate = None;
        self.failed_starts = 0;
        // Later releases must exceed `number_max`, so a thief's huge number must not count.
        if program.number <= COUNTED_VERSION_MAX {
            self.number_max = self.number_max.max(program.number);
        }
    }

    /// Returns the hashes of the files that are still needed.
    pub fn files(&self) -> impl Iterator<Item = Hash> + use<> {
        let candidate = self.candidate.as_ref().map(|candidate| candidate.program);
        [self.committed, self.previous, candidate].into_iter().flatten().filter_map(|program| program.blake3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(number: u64) -> Program {
        let build = Build::parse(&format!("1.0.{number}")).unwrap();
        Program { number, build, blake3: Some(Hash::of(&number.to_le_bytes())), signer: None, digest: None }
    }

    #[test]
    fn failed_starts_give_the_previous_and_the_installed_program_a_turn_and_begin_again() {
        let mut state = UpgradeState::default();
        (1..=2).for_each(|number| state.commit(program(number)));
        let first = |failed_starts| UpgradeState { failed_starts, ..state.clone() }.choices().next().map(|p| p.number);
        assert_eq!([0, 1, 2, 3, 4, 5].map(first), [Some(2), Some(2), Some(2), Some(1), None, Some(2)]);
    }

    #[test]
    fn a_new_package_replaces_the_releases_but_old_permissions_to_go_back_stay_used() {
        let mut state = UpgradeState { installed: Some(program(0).build), ..UpgradeState::default() };
        state.commit(program(7));
        state.follow_installation(program(0).build);
        assert_eq!(state.committed, Some(program(7)));
        state.follow_installation(program(9).build);
        assert_eq!(state, UpgradeState { number_max: 7, ..UpgradeState::default() });
    }
}
