//! What a start finds on disk: the trial record and the documents in the two slots. `[pure]`

use super::record::{ConfigSource, RecordError, Slot, TrialRecord};
use super::{AssignmentNumber, DocumentDigest};

/// Identifies an undamaged configuration document found on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredDocument {
    /// Sequence number under which the cloud assigned this configuration.
    pub number: AssignmentNumber,
    pub digest: DocumentDigest,
}

/// The state file and the two stored configurations from the cloud, as read from disk at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotContents {
    /// The parsed state file, or `Ok(None)` if the file does not exist.
    pub record: Result<Option<TrialRecord>, RecordError>,
    /// The documents in the two configuration files, A and B. An entry is `None` if the file is missing or damaged.
    pub slots: [Option<StoredDocument>; 2],
}

impl SlotContents {
    pub(super) fn holds(&self, source: &ConfigSource) -> bool {
        match *source {
            ConfigSource::Local => true,
            ConfigSource::Slot { slot, digest } => {
                let [a, b] = &self.slots;
                let stored = if slot == Slot::A { a } else { b };
                stored.is_some_and(|s| s.digest == digest)
            }
        }
    }
}
