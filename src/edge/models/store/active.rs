//! On-disk record of a model's active version and its predecessors. `[pure]`

use serde::{Deserialize, Serialize};

use tidegate_common::sys::state_file::{FormatError, StateFormat};

const FORMAT: StateFormat = StateFormat::new("active-model", 1, 128);

/// Maximum size in bytes of an encoded [`ActiveRecord`], which limits how much of its file is read.
pub const ACTIVE_BYTES_MAX: usize = FORMAT.file_bytes_max() as usize;

/// The active version of a model and the two versions that were active before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveRecord {
    /// The active version, which the `current` symlink points to.
    pub current: Option<u64>,
    /// The version that a rollback restores.
    pub previous: Option<u64>,
    /// The model version that was active before `previous`, kept for a second rollback.
    ///
    /// It replaces `previous` after an automatic rollback, but may be deleted to free space.
    pub before: Option<u64>,
}

impl ActiveRecord {
    /// Returns a copy in which `version` is the active model version and the formerly active one is the rollback
    /// target.
    pub fn with(self, version: u64) -> Self {
        match self.current {
            Some(current) if current == version => self,
            current => Self { current: Some(version), previous: current, before: self.previous }.deduplicated(),
        }
    }

    /// Returns a copy in which the previous model version is active again. The replaced version is forgotten, so that a
    /// second rollback cannot restore it.
    pub fn rolled_back(self) -> Option<Self> {
        self.previous.map(|previous| Self { current: Some(previous), previous: self.before, before: None })
    }

    /// Returns the record without the versions for which `exists` returns `false`.
    pub fn restricted(self, exists: impl Fn(u64) -> bool) -> Self {
        let mut left =
            [self.current, self.previous, self.before].into_iter().flatten().filter(|version| exists(*version));
        Self { current: left.next(), previous: left.next(), before: left.next() }
    }

    /// Returns whether `version` is the current or previous one, and so must stay on disk.
    pub fn pins(self, version: u64) -> bool {
        self.current == Some(version) || self.previous == Some(version)
    }

    fn deduplicated(self) -> Self {
        let before = self.before.filter(|_| self.before != self.current && self.before != self.previous);
        Self { before, ..self }
    }

    pub fn encode(self) -> Vec<u8> {
        FORMAT.encode_json(&self)
    }

    pub fn decode(file: &[u8]) -> Result<Self, FormatError> {
        FORMAT.decode_json(file)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    proptest! {
        #![proptest_config(tidegate_common::cases!(2_000))]

        #[test]
        fn active_model_version_file_decodes_only_when_undamaged(
            current in prop::option::of(1_u64..),
            previous in prop::option::of(1_u64..),
            before in prop::option::of(1_u64..),
            at in any::<prop::sample::Index>(),
            flip in 1_u8..,
            noise in prop::collection::vec(any::<u8>(), 0..100),
        ) {
            let active = ActiveRecord { current, previous, before };
            let mut bytes = active.encode();
            prop_assert!(bytes.len() <= ACTIVE_BYTES_MAX);
            prop_assert_eq!(ActiveRecord::decode(&bytes), Ok(active));
            prop_assert_eq!(ActiveRecord::decode(&bytes[..at.index(bytes.len())]), Err(FormatError::Damaged));
            prop_assert_eq!(ActiveRecord::decode(&noise), Err(FormatError::Damaged));
            *at.get_mut(&mut bytes) ^= flip;
            prop_assert_eq!(ActiveRecord::decode(&bytes), Err(FormatError::Damaged));
        }
    }

    #[test]
    fn repeated_model_rollback_never_returns_to_newer_version() {
        let two = ActiveRecord::default().with(1).with(2).with(2);
        assert_eq!(two, ActiveRecord { current: Some(2), previous: Some(1), before: None });
        let one = two.rolled_back().unwrap();
        assert_eq!((one.current, one.rolled_back()), (Some(1), None));
        assert_eq!(one.with(2), two);
        assert_eq!(two.restricted(|version| version == 1), one);
        assert_eq!(two.restricted(|_| false), ActiveRecord::default());
        // Reverting a version restores the rollback target from before it.
        let three = two.with(3);
        assert_eq!(
            (three.rolled_back(), three.rolled_back().and_then(ActiveRecord::rolled_back)),
            (Some(two), Some(one))
        );
        assert_eq!(
            three.restricted(|version| version != 2),
            ActiveRecord { current: Some(3), previous: Some(1), before: None }
        );
        // Each version appears once, and only versions that may be needed are kept.
        assert_eq!(one.with(2).with(1), ActiveRecord { current: Some(1), previous: Some(2), before: None });
        assert!(three.pins(3) && three.pins(2) && !three.pins(1));
        let written = FORMAT.encode(br#"{"current":2,"previous":1,"before":null}"#);
        assert_eq!(ActiveRecord::decode(&written), Ok(two), "every later release must read it");
    }

    #[test]
    fn active_record_keeps_its_format() {
        Sample::named("active-model.json").check_state_file::<ActiveRecord>(FORMAT, Unknown::Ignored);
    }
}
