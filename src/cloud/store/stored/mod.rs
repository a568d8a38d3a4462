//! Reads the events that a files sink has committed, while the sink and its compaction go on.
//!
//! ```text
//! LANE/2026-12-23T05-00-00Z-000017.ndjson.zst.partial                        the open log
//! LANE/2026-12-23T04-00-00Z-000016.ndjson.zst                                a closed log, about to be converted
//! LANE/date=2026-12-23/2026-12-23T00-00-00Z-000001-000015-RANDOM.parquet     that day's events from the logs 1 to 15
//! LANE/manifest-2026-12                                                      the files that the month should have
//! ```
//! A log has one zstd *frame* per commit. Each row of a Parquet file names the log and the frame that it came from, so
//! a reader can go on where it was, whatever has been converted and merged since. [`scan`] answers questions by device
//! and time, and [`follow`] reads each event once.
//!
//! Architecture invariants:
//! - An event is written to its new file before the old one is deleted. So it can be in two files, but never in none.
//! - While a log exists, readers take its events from it. Parquet files whose logs overlap are read together, without
//!   duplicates.
//! - A file's name alone never causes a deletion, because a restored directory uses numbers again.
//! - No byte is used before its checksum is verified. A reader skips a damaged row group or frame, and its caller gets a
//!   [`loss::Loss`] for it.

use std::io;
use std::path::{Path, PathBuf};

pub use self::event::{FrameId, StoredEvent};
pub use self::listing::{FileKind, StoredFile, all_files, sort_by_time};
use tidegate_common::sys::files;

pub mod day;
mod event;
pub mod follow;
mod gap;
pub mod inventory;
pub mod listing;
pub mod log;
pub mod loss;
pub(crate) mod manifest;
pub mod merge;
pub mod parquet_reader;
pub mod parquet_writer;
pub mod row;
pub mod row_range;
pub mod scan;
pub mod sealed;

/// A file or folder that cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
pub struct FileError {
    pub path: PathBuf,
    pub source: io::Error,
}

impl FileError {
    /// Returns a function for `map_err` that adds `path` to an error.
    pub fn at<E: Into<io::Error>>(path: &Path) -> impl Fn(E) -> Self {
        move |source| Self { path: path.to_owned(), source: source.into() }
    }

    /// Returns whether the file's content is bad. Other errors may pass, as that of a later version does with an upgrade.
    pub fn is_damage(&self) -> bool {
        let may_pass = matches!(self.source.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::Unsupported);
        let is_from_content = self.source.raw_os_error().is_none() && !may_pass;
        is_from_content || files::is_bad_sector(&self.source)
    }

    /// Returns whether the file was converted, merged or deleted after it was listed.
    pub fn is_gone(&self) -> bool {
        self.source.kind() == io::ErrorKind::NotFound
    }
}

/// Returns what the operator should do about an `error` of a file. Under systemd, a healthy disk can look read-only.
pub fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            "check the disk, and restart the service: systemd lets it write only to those directories of its \
             ReadWritePaths= that exist at its start"
        }
        _ => "check the path, the disk and the permissions",
    }
}

impl From<FileError> for io::Error {
    fn from(error: FileError) -> Self {
        Self::new(error.source.kind(), error)
    }
}
