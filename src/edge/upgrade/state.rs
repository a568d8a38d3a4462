//! Which program runs, and how far an upgrade has come. Unknown fields from later releases are ignored. [pure]
//!
//! ```text
//! Ready ─► Trial ─┬─► committed
//!            ▲    ├─► Failed ◄───────┐ the old program delivers
//!            │    └─► Checking ──────┤ nothing was confirmed
//!            └─────── Waiting ◄──────┘ it does not either: the link was down
//! ```

use serde::{Deserialize, Serialize};

use tidegate_fleet::artifact::model::COUNTED_VERSION_MAX;
use tidegate_fleet::artifact::{KeyId, Role, Sha256Digest, TrustStore};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::release::Version;

/// Number of starts that a candidate gets per trial, and that the committed program gets before an earlier one runs.
pub const STARTS_MAX: u32 = 3;
/// Number of trials that an upgrade gets if the link is down during each.
pub const TRIALS_MAX: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeState {
    /// The version of the installed program when the last upgrade began. If it has changed, somebody has installed a
    /// package, and that one runs.
    pub installed: Option<Version>,
    pub committed: Option<Program>,
    pub previous: Option<Program>,
    /// The highest [`Program::number`] that was ever committed, up to [`COUNTED_VERSION_MAX`].
    pub number_max: u64,
    /// Starts since a program last ran well.
    pub failed_starts: u32,
    pub candidate: Option<Candidate>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The release's place in the order of publication.
    pub number: u64,
    pub version: Version,
    /// The hash that names the file, or `None` for the installed program.
    pub blake3: Option<Hash>,
    /// The release key that signed it.
    #[serde(default)]
    pub signer: Option<KeyId>,
    /// The digest of the release's manifest.
    #[serde(default)]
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
    /// The envelope of the release's manifest, and the JSON that it signs.
    pub manifest: String,
    pub release: String,
    pub stage: Stage,
    /// Starts in this trial.
    pub starts: u32,
    pub trials: u32,
    /// Whether devices were sending events before the trial.
    pub has_devices: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    Ready,
    Trial {
        /// Whether the candidate has seen the broker confirm an event, and has not locked the devices out.
        is_proven: bool,
    },
    Checking {
        detail: String,
    },
    Waiting {
        detail: String,
    },
    Failed {
        detail: String,
    },
}

impl UpgradeState {
    /// Forgets the releases if the installed program is no longer the one that they were started by.
    pub fn follow_installation(&mut self, installed: Version) {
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
    /// After [`STARTS_MAX`] failed starts, the previous and the installed program get one each, and then it begins
    /// again. A fault that hits all of them, such as a port in use, therefore undoes no upgrade.
    pub fn choices(&self) -> impl Iterator<Item = Program> + use<> {
        let skipped = (self.failed_starts % (STARTS_MAX + 2)).saturating_sub(STARTS_MAX - 1);
        [self.committed, self.previous].into_iter().skip(skipped as usize).flatten()
    }

    pub fn set_stage(&mut self, stage: Stage) {
        if let Some(candidate) = &mut self.candidate {
            candidate.stage = stage;
        }
    }

    pub fn begin_trial(&mut self, has_devices: bool) {
        if let Some(candidate) = &mut self.candidate {
            (candidate.stage, candidate.starts) = (Stage::Trial { is_proven: false }, 0);
            (candidate.trials, candidate.has_devices) = (candidate.trials + 1, candidate.has_devices || has_devices);
        }
    }

    /// Makes `program` the one that runs from now on.
    pub fn commit(&mut self, program: Program) {
        if self.committed.is_none_or(|before| before.blake3 != program.blake3) {
            self.previous = self.committed;
        }
        (self.committed, self.candidate, self.failed_starts) = (Some(program), None, 0);
        if program.number <= COUNTED_VERSION_MAX {
            self.number_max = self.number_max.max(program.number);
        }
    }

    /// Returns the hashes of the files that are still needed.
    pub fn files(&self) -> impl Iterator<Item = Hash> + use<> {
        let candidate = self.candidate.as_ref().map(|candidate| candidate.program);
        [self.committed, self.previous, candidate].into_iter().filter_map(|program| program?.blake3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(number: u64) -> Program {
        let version = Version::parse(&format!("1.0.{number}")).unwrap();
        Program { number, version, blake3: Some(Hash::of(&number.to_le_bytes())), signer: None, digest: None }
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
        let mut state = UpgradeState { installed: Some(program(0).version), ..UpgradeState::default() };
        state.commit(program(7));
        state.follow_installation(program(0).version);
        assert_eq!(state.committed, Some(program(7)));
        state.follow_installation(program(9).version);
        assert_eq!(state, UpgradeState { number_max: 7, ..UpgradeState::default() });
    }
}
