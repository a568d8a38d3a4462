//! On-disk record of a model's active version and its predecessors. [pure]

/// Maximum size in bytes of an encoded [`ActiveRecord`], which limits how much of its file is read.
pub const ACTIVE_BYTES_MAX: usize = 160;

/// The active version of a model and the two versions that were active before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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

    /// Encodes the version numbers as one line of text, with 0 standing for `None`.
    ///
    /// Uses file format 2 only if `before` is set.
    pub fn encode(self) -> Vec<u8> {
        let (current, previous) = (self.current.unwrap_or(0), self.previous.unwrap_or(0));
        let line = match self.before {
            None => format!("tidegate-model 1 current={current} previous={previous}"),
            Some(before) => format!("tidegate-model 2 current={current} previous={previous} before={before}"),
        };
        let crc = crc32fast::hash(line.as_bytes());
        format!("{line} crc={crc:08x}\n").into_bytes()
    }

    /// Decodes a record. Returns `None` if it is malformed or the checksum does not match.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let mut fields = text.trim_end().split(' ').skip(1);
        let has_before = fields.next()? == "2";
        let mut version = |name: &str| fields.next()?.strip_prefix(name)?.parse::<u64>().ok();
        let (current, previous) = (version("current=")?, version("previous=")?);
        let before = if has_before { version("before=")? } else { 0 };
        let some = |version| if version == 0 { None } else { Some(version) };
        let read = Self { current: some(current), previous: some(previous), before: some(before) };
        (read.encode() == bytes).then_some(read)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::tests::cases(2_000)))]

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
            prop_assert_eq!(ActiveRecord::decode(&bytes), Some(active));
            prop_assert_eq!(ActiveRecord::decode(&bytes[..at.index(bytes.len())]), None);
            prop_assert_eq!(ActiveRecord::decode(&noise), None);
            *at.get_mut(&mut bytes) ^= flip;
            prop_assert_eq!(ActiveRecord::decode(&bytes), None);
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
        let written = b"tidegate-model 1 current=2 previous=1 crc=";
        assert!(two.encode().starts_with(written), "a gateway of the version before reads it");
    }
}
