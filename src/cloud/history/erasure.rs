//! Carries out the fleet's erasures in history. Neither the follower nor a repair reads an erased event afterward.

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
        pending.iter().try_for_each(|erasure| erase(history, erasure))?;

        erasure::remove_clean_copy(&history.dir)?;
        if let Err(error) = history.with_database(|database| ErasureWriter::new(database).write_clean_copy()) {
            let problem = format!("{error}; make sure that its disk has room for a copy of it");
            tracing::warn!(problem, "cannot remove the bytes of erased values from history; retrying");
            erasures.update_progress(HISTORY, |progress| progress.problem = Some(problem));
            self.failed_at = Some(Instant::now());
            return Ok(erasure::remove_clean_copy(&history.dir)?);
        }
        replace_database(history)?;
        erasures.update_progress(HISTORY, |progress| progress.problem = None);
        history.with_database(|database| {
            pending.iter().try_for_each(|erasure| ErasureWriter::new(database).record_erasure(&erasure.id))?;
            database.commit()
        })
    }
}

fn erase(history: &History, erasure: &Erasure) -> Result<(), HistoryError> {
    // Slots are computed from these times, which must not overflow.
    let range_ms = range_ms(erasure);
    let [from_ms, to_ms] = [range_ms.start, range_ms.end].map(|ms| Timestamp::from_unix_ms(ms).unix_ms());
    if from_ms >= to_ms {
        return Ok(());
    }
    for device in history.with_database(|database| ErasureWriter::new(database).devices_named_by(erasure))? {
        history.with_database(|database| ErasureWriter::new(database).erase(&device, &(from_ms..to_ms)))?;
    }
    Ok(())
}

/// Keeps the lock throughout, so that a query waits instead of failing.
fn replace_database(history: &History) -> Result<(), HistoryError> {
    let mut database = history.lock_database();
    *database = None;
    erasure::install_clean_copy(&history.dir)?;
    *database = Some(Database::open(&history.dir, &history.settings, &history.clock)?);
    Ok(())
}
