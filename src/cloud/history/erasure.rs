//! Carries out the fleet's erasures in history. Neither the follower nor a repair reads an erased event afterward.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::database::Database;
use super::database::erasure::{self, ErasureWriter};
use super::{History, HistoryError};
use tidegate_api::erasures::Erasure;
use tidegate_common::event::Timestamp;
use tidegate_store::erasure::HISTORY;
use tidegate_store::erasure::set::range_ms;

/// Pause after the database could not be copied, as on a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The state of one follower. Only the follower may erase, because nothing may be added meanwhile.
#[derive(Default)]
pub struct Eraser {
    /// The version of the erasures of which none is pending.
    finished_version: u64,
    failed_at: Option<Instant>,
}

impl Eraser {
    pub fn run_if_due(&mut self, history: &History) -> Result<(), HistoryError> {
        let erasures = &history.stored.erasures;
        let set = erasures.current();
        if set.version == self.finished_version || self.failed_at.is_some_and(|at| at.elapsed() < RETRY_PAUSE) {
            return Ok(());
        }
        let recorded = history.with_database(|database| ErasureWriter::new(database).recorded_erasures())?;
        let pending: Vec<&Erasure> = set.all().iter().filter(|erasure| !recorded.contains(&erasure.id)).collect();
        erasures.update_progress(HISTORY, |progress| progress.done = recorded);
        if pending.is_empty() {
            self.finished_version = set.version;
            return Ok(());
        }
        if history.safekeeper().is_frozen() {
            return Ok(());
        }
        pending.iter().try_for_each(|erasure| erase(history, erasure))?;

        erasure::remove_clean_copy(&history.dir)?;
        // Each commit frees the room of the file that was replaced.
        while history.with_database(|database| database.closer().purge_next())?.is_some() {
            history.with_database(Database::commit)?;
        }
        history.with_database(Database::commit)?;
        let problem = if history.with_database(|database| database.closer().has_deletions())? {
            Some("the disk of history has no room to write a file anew; free some space".to_owned())
        } else {
            let written = history.with_database(|database| ErasureWriter::new(database).write_clean_copy());
            written.err().map(|error| format!("{error}; make sure that its disk has room for a copy of it"))
        };
        if let Some(problem) = problem {
            tracing::warn!(problem, "cannot remove the bytes of erased values from history; retrying");
            erasures.update_progress(HISTORY, |progress| progress.problem = Some(problem));
            self.failed_at = Some(Instant::now());
            return Ok(erasure::remove_clean_copy(&history.dir)?);
        }
        history.reopen_database(erasure::install_clean_copy)?;
        erasures.update_progress(HISTORY, |progress| progress.problem = None);
        history.with_database(|database| {
            pending.iter().try_for_each(|erasure| ErasureWriter::new(database).record_erasure(&erasure.id))?;
            database.commit()
        })
    }
}

/// Removes the values of pending erasures before any query can see them. The [`Eraser`] removes their bytes later.
pub fn hide_pending(history: &History, database: &mut Database) -> rusqlite::Result<()> {
    let mut writer = ErasureWriter::new(database);
    let recorded = writer.recorded_erasures()?;
    for erasure in history.stored.erasures.current().all().iter().filter(|erasure| !recorded.contains(&erasure.id)) {
        let Some(range_ms) = erased_ms(erasure) else { continue };
        for device in writer.devices_named_by(erasure)? {
            writer.erase(&device, &range_ms)?;
        }
    }
    Ok(())
}

fn erase(history: &History, erasure: &Erasure) -> Result<(), HistoryError> {
    let Some(range_ms) = erased_ms(erasure) else { return Ok(()) };
    for device in history.with_database(|database| ErasureWriter::new(database).devices_named_by(erasure))? {
        history.with_database(|database| ErasureWriter::new(database).erase(&device, &range_ms))?;
    }
    Ok(())
}

/// Returns `None` for an empty range.
fn erased_ms(erasure: &Erasure) -> Option<Range<i64>> {
    // Slots are computed from these times, which must not overflow.
    let range_ms = range_ms(erasure);
    let [from_ms, to_ms] = [range_ms.start, range_ms.end].map(|ms| Timestamp::from_unix_ms(ms).unix_ms());
    (from_ms < to_ms).then_some(from_ms..to_ms)
}
