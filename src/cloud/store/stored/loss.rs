//! Collects what a reader has skipped, and records the damage so that it is reported and healed.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;

use super::row_range::RowRange;
use super::{FileKind, StoredFile, manifest};
use crate::sinks::state_check;
use tidegate_common::event::Timestamp;
use tidegate_readings::steps::TimeSpan;

/// Number of losses that a result names.
const NAMED_MAX: usize = 20;

/// Events of one file that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub file: StoredFile,
    pub reason: String,
    pub events: Option<u64>,
    /// The times of their readings.
    pub times: TimeSpan,
    pub rows: RowRange,
}

/// The losses of one piece of work. Clones share them.
#[derive(Clone, Default)]
pub struct Losses(Rc<RefCell<Vec<Loss>>>);

impl Loss {
    /// Returns the loss of an unknown part of `file`.
    pub fn within(file: &StoredFile, reason: String) -> Self {
        Self { file: file.clone(), reason, events: None, times: TimeSpan::ALL_TIME, rows: RowRange::default() }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let events = describe_events(&self.file, self.events, self.times);
        write!(f, "{events}, in {}: {}", self.file.path().display(), self.reason)
    }
}

impl Losses {
    /// Blocks on disk I/O. The caller must not hold the manifest's lock.
    pub fn add(&self, loss: Loss) {
        if loss.file.is_open() {
            state_check::request_recovery(&loss.file.dir);
        } else if let Err(error) = manifest::mark(&loss.file, &loss.reason) {
            tracing::warn!(%error, %loss, "cannot record the damage of a stored file");
        }
        self.0.borrow_mut().push(loss);
    }

    /// Returns the losses since the last call.
    pub fn take(&self) -> Vec<Loss> {
        self.0.take()
    }
}

/// Returns the first few different texts, and one that counts the rest.
pub fn summarize(losses: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    let mut texts: Vec<String> = losses.into_iter().map(|loss| loss.to_string()).collect();
    texts.sort_unstable();
    texts.dedup();
    if let more @ 1.. = texts.len().saturating_sub(NAMED_MAX) {
        texts.truncate(NAMED_MAX);
        texts.push(format!("events in {more} more places, which \"tidegate doctor\" lists"));
    }
    texts
}

pub(super) fn describe_events(file: &StoredFile, events: Option<u64>, times: TimeSpan) -> String {
    let lane = file.dir.file_name().unwrap_or_default().display();
    let span = |span: TimeSpan| {
        format!("from {} to {}", Timestamp::from_unix_ms(span.min_ms), Timestamp::from_unix_ms(span.max_ms))
    };
    let has_times =
        matches!(file.kind, FileKind::Parquet(_)) && ![TimeSpan::ALL_TIME, TimeSpan::EMPTY].contains(&times);
    let when = if has_times { span(times) } else { format!("that were stored {}", span(file.stored_during())) };
    match events {
        Some(events) => format!("{events} events of lane {lane} {when}"),
        None => format!("events of lane {lane} {when}"),
    }
}
