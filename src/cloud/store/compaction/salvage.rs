//! Replaces a damaged file by its readable events. Only the operator and an erasure may do that.

use std::slice;

use tokio_util::sync::CancellationToken;

use super::staging::Replacement;
use super::{CompactionError, convert, merge};
use crate::stored::inventory::{self, ExpectedFile, Verdict};
use crate::stored::loss::Loss;
use crate::stored::manifest::{self, Entry, ManifestGuard};
use crate::stored::{FileError, FileKind, StoredFile, listing};
use tidegate_readings::steps::TimeSpan;

/// Gives up the unreadable events of a file for good. A file that proves intact stays as it is. Blocks on disk I/O.
pub fn accept_loss(expected: &ExpectedFile) -> Result<(), FileError> {
    salvage(&expected.file, |_, _| None).map_err(|error| match error {
        CompactionError::File(error) => error,
        CompactionError::Interrupted => listing::too_busy(&expected.file.path()),
    })
}

/// Like [`accept_loss`], but the events are reported as missing until the operator accepts that.
pub(super) fn give_up(file: &StoredFile) -> Result<(), CompactionError> {
    salvage(file, |entry, losses| {
        let mut times = TimeSpan::EMPTY;
        losses.iter().for_each(|loss| times.include(loss.times));
        Some(Entry {
            crc: None,
            events: losses.iter().map(|loss| loss.events).sum(),
            times_ms: Some((times.min_ms, times.max_ms)),
            damage: Some(format!("{}, and an erasure has given up these events", losses.first()?.reason)),
            is_given_up: true,
            ..entry
        })
    })
}

/// `record` returns the entry that stays for the file.
fn salvage(file: &StoredFile, record: impl FnOnce(Entry, &[Loss]) -> Option<Entry>) -> Result<(), CompactionError> {
    let Verdict::Damaged(reason) = inventory::verify_file(file, &mut |_| Ok(()))? else { return Ok(()) };
    let Some(entry) = manifest::entry(file)? else { return Ok(()) };
    let present = file.locate();
    let never = CancellationToken::new();
    // Whatever has damaged the file may have changed its time too.
    let replacement = match present.clone().map(|file| StoredFile { written_ms: entry.written_ms, ..file }) {
        Some(log) if log.kind == FileKind::ClosedLog => convert::convert(&[log], 0, &never)?,
        Some(file) => merge::merge(slice::from_ref(&file), &|_| true, &never)?,
        None => {
            let loss = Loss { events: entry.events, times: entry.times(), ..Loss::within(file, reason) };
            Replacement { outputs: Vec::new(), inputs: vec![file.clone()], losses: vec![loss] }
        }
    };
    let guard = ManifestGuard::lock(&file.dir)?;
    // A good copy may have been put back meanwhile.
    if file.locate() != present || manifest::entry(file)?.as_ref() != Some(&entry) {
        return Err(CompactionError::Interrupted);
    }
    for loss in &replacement.losses {
        tracing::warn!(%loss, "giving up stored events that cannot be read");
    }
    Ok(replacement.swap(&guard, record(entry, &replacement.losses))?)
}
