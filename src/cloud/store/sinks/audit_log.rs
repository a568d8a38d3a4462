//! Saves the audit of a files sink in increments, so that a commit costs only what it changes.
//!
//! The log is a series of stream states, each of which updates the one before. The state file names the log and its
//! committed length. A log that has doubled is replaced by a new one.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use super::state::LogExtent;
use tidegate_audit::{IncrementWriter, LaneAudit};
use tidegate_common::sys::{files, quarantine, random};

const PREFIX: &str = "state.log-";

/// Up to this many streams are in the state file itself, which saves a sync.
const INLINE_STREAMS_MAX: usize = 32;

/// Size in bytes below which a log is never replaced.
const BYTES_MIN: u64 = 1 << 20;

#[derive(Default)]
pub struct AuditLog {
    open: Option<(File, LogExtent)>,
    writer: IncrementWriter,
    /// Length at which the open log is replaced.
    bytes_max: u64,
    /// Whether no other log is left in the directory.
    is_alone: bool,
}

impl AuditLog {
    /// Makes the changes of `audit` durable. Returns `None` if the state file must hold the audit itself.
    pub fn append(&mut self, dir: &Path, audit: &LaneAudit) -> io::Result<Option<LogExtent>> {
        if audit.stream_count() <= INLINE_STREAMS_MAX {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        let (mut file, mut extent) = match self.open.take().filter(|(_, extent)| extent.length < self.bytes_max) {
            Some(open) => {
                self.writer.write_changed(audit, &mut bytes);
                open
            }
            None => {
                self.writer = IncrementWriter::begin(audit, &mut bytes);
                self.bytes_max = BYTES_MIN.max(2 * bytes.len() as u64);
                self.is_alone = false;
                let name = format!("{PREFIX}{}", random::hex16());
                let file = File::create_new(dir.join(&name))?;
                files::sync_dir(dir)?;
                (file, LogExtent { name, length: 0, crc: 0 })
            }
        };
        // Repeated failures must not fill the disk with logs that no state names.
        let discard = |_: &io::Error| _ = (extent.length == 0).then(|| fs::remove_file(dir.join(&extent.name)));
        file.write_all(&bytes).and_then(|()| file.sync_data()).inspect_err(discard)?;
        let mut crc = crc32fast::Hasher::new_with_initial(extent.crc);
        crc.update(&bytes);
        extent.length += bytes.len() as u64;
        extent.crc = crc.finalize();
        self.open = Some((file, extent.clone()));
        Ok(Some(extent))
    }

    /// Removes the earlier logs. Call it once the state file names the open one.
    pub fn remove_others(&mut self, dir: &Path) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_alone, true) {
            remove_all_but(dir, self.open.as_ref().map(|(_, extent)| extent))?;
        }
        Ok(())
    }
}

pub fn remove_all_but(dir: &Path, kept: Option<&LogExtent>) -> io::Result<()> {
    for name in names(dir)? {
        if kept.is_none_or(|kept| kept.name != name) {
            files::remove_if_exists(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Keeps the logs of a state file that cannot be read.
pub fn quarantine_all(dir: &Path) -> io::Result<()> {
    for name in names(dir)? {
        quarantine::keep(&dir.join(name), "its state file cannot be read");
    }
    Ok(())
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with(PREFIX) && !quarantine::is_quarantined(Path::new(&name)) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns the committed bytes of a log, or `None` if they are missing or damaged.
pub fn read(dir: &Path, extent: &LogExtent) -> io::Result<Option<Vec<u8>>> {
    let bytes = match files::read_prefix(&dir.join(&extent.name), extent.length) {
        Err(e) if e.kind() == io::ErrorKind::NotFound || files::is_bad_sector(&e) => return Ok(None),
        bytes => bytes?,
    };
    Ok((bytes.len() as u64 == extent.length && crc32fast::hash(&bytes) == extent.crc).then_some(bytes))
}
