//! Tells which raw events of a stopped gateway have no summary yet, so that an export can save them.

use std::path::Path;

use super::state::State;
use super::worker::{FILE, FORMAT};
use crate::sealed_file::SealedFile;
use tidegate_common::event::EventRef;
use tidegate_config::RAW_LANE;
use tidegate_readings::series::with_view;
use tidegate_readings::summaries::windows_of;
use tidegate_storage::outbox::{Codec, OfflineOutbox, ReadError, Seq};

/// How far the summaries had come when the gateway stopped.
pub struct SummaryProgress {
    /// All raw events up to this one have their summaries. Some later ones have too, if their windows were shorter.
    confirmed: Seq,
    state: State,
}

impl SummaryProgress {
    /// Changes nothing on disk. Without a readable state file, only the confirmed events count as summed up.
    pub fn read(data_dir: &Path, codec: Codec, outbox: &OfflineOutbox) -> Result<Self, ReadError> {
        let saved: Option<State> = SealedFile::new(data_dir.join(FILE), FORMAT, codec).read();
        let state = saved.filter(|state| state.incarnation == outbox.incarnation()).unwrap_or_default();
        Ok(Self { confirmed: outbox.confirmed(RAW_LANE)?, state })
    }

    /// Returns whether the raw event `seq` has a reading that no summary has.
    pub fn lacks_summary(&self, seq: Seq, event: &EventRef<'_>) -> bool {
        if seq <= self.confirmed {
            return false;
        }
        let windows = with_view(event, windows_of);
        let mut open = self.state.open.iter().filter(|open| windows.contains(&open.window));
        seq > self.state.indexed || open.any(|open| open.new.first().is_some_and(|first| first <= seq))
    }
}
