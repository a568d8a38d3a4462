//! Creates, writes and syncs the segment files of a journal.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::frame::{self, HEADER_LEN, Header};
use super::metrics::JournalMetrics;
use crate::preallocation;
use tidegate_common::sys::{files, random};

/// The open journal segment that receives new records.
#[derive(Debug)]
pub struct Segment {
    pub(super) number: u64,
    path: PathBuf,
    file: File,
    salt: u64,
    /// Size of the header and the frames, in bytes.
    pub(super) len: u32,
    /// Offset of the end of the preallocated zeros, if it is beyond `len`.
    zeros_end: u64,
    /// Offset of the end of the last record. A sync marker may follow it.
    records_end: u32,
    /// Number of bytes at the start of the file that are treated as safely on disk.
    pub(super) durable_len: u32,
    /// The value of `durable_len` that was last written to the file.
    ///
    /// Recovery uses it to tell corruption from a torn write.
    marked_durable: u32,
}

impl Segment {
    /// Creates a segment file with its header and any frames copied from the previous segment (`carried`), and syncs it
    /// if `sync` is set. After an error the file may still exist.
    pub fn create(dir: &Path, header: Header, carried: &mut [u8], sync: bool) -> io::Result<Self> {
        let path = dir.join(name(header.number));
        let bytes = u32::try_from(carried.len()).map_err(io::Error::other)?;
        let header = Header { salt: random::bits(), carried: bytes, ..header };
        frame::seal(carried, header.salt, HEADER_LEN as u32, HEADER_LEN as u32);
        let mut file = OpenOptions::new().write(true).create_new(true).open(&path)?;
        faults::check(&path, faults::FileOperation::Write)?;
        file.write_all(&header.encode())?;
        file.write_all(carried)?;
        if sync {
            faults::check(&path, faults::FileOperation::Sync)?;
            file.sync_all()?;
            files::sync_dir(dir)?;
        }
        let len = HEADER_LEN as u32 + bytes;
        faults::synced(&path, len);
        Ok(Self {
            number: header.number,
            path,
            file,
            salt: header.salt,
            len,
            zeros_end: 0,
            records_end: len,
            durable_len: len,
            marked_durable: HEADER_LEN as u32,
        })
    }

    pub fn remaining(&self, max: u64) -> usize {
        usize::try_from(max.saturating_sub(u64::from(self.len))).unwrap_or(usize::MAX)
    }

    pub fn is_empty(&self) -> bool {
        self.len as usize == HEADER_LEN
    }

    /// Fills in the frames' checksums and appends them with a single write. After an error the segment must not be
    /// written again.
    pub fn write(&mut self, frames: &mut [u8]) -> io::Result<()> {
        let bytes = u32::try_from(frames.len()).map_err(io::Error::other)?;
        frame::seal(frames, self.salt, self.len, self.durable_len);
        faults::check(&self.path, faults::FileOperation::Write)?;
        self.file.write_all(frames)?;
        self.len += bytes;
        self.records_end = self.len;
        self.marked_durable = self.durable_len;
        Ok(())
    }

    /// Writes a sync marker, which records how many bytes are durable. The marker itself does not need a sync.
    pub fn write_sync_marker(&mut self) -> io::Result<()> {
        let records_end = self.records_end;
        self.write(&mut frame::sync_marker())?;
        self.records_end = records_end;
        Ok(())
    }

    /// Extends the file by up to `bytes_max` zeros, if small appends have grown it since the last sync.
    pub fn preallocate(&mut self, bytes_max: u64) {
        let len = u64::from(self.len);
        if len > self.zeros_end {
            let ahead = preallocation::bytes_ahead(len, u64::from(self.len - self.durable_len), bytes_max);
            self.zeros_end = preallocation::extend(&self.file, len, ahead);
        }
    }

    /// Frees the preallocated zeros that were not used. If that fails, they stay until the segment is deleted.
    pub fn trim(&mut self) {
        if self.zeros_end > u64::from(self.len) && self.file.set_len(self.len.into()).is_ok() {
            self.zeros_end = 0;
        }
    }

    /// Returns the size of the file in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.zeros_end.max(self.len.into())
    }

    pub fn has_unsynced_records(&self) -> bool {
        self.durable_len < self.records_end
    }

    /// Syncs all writes to disk. After an error the segment must not be written again, because the kernel may have
    /// dropped the dirty pages.
    pub fn sync(&mut self, metrics: &JournalMetrics) -> io::Result<()> {
        let start = Instant::now();
        faults::check(&self.path, faults::FileOperation::Sync)?;
        self.file.sync_data()?;
        metrics.sync_seconds.observe(start.elapsed().as_secs_f64());
        faults::synced(&self.path, self.len);
        self.durable_len = self.len;
        Ok(())
    }

    /// Treats all written bytes as durable without syncing them, for journals with `durable = false`.
    pub fn assume_durable(&mut self) {
        self.durable_len = self.len;
    }

    /// Returns whether the synced length has grown since it was last recorded in the file.
    pub fn needs_sync_marker(&self) -> bool {
        self.marked_durable < self.durable_len
    }
}

pub fn name(number: u64) -> String {
    format!("{number:010}.log")
}

/// Returns the file name under which a damaged segment is kept for inspection.
pub fn damaged_name(number: u64) -> String {
    format!("{number:010}.damaged")
}

/// Returns the sorted numbers of the regular segments in `dir`, and those of the damaged segments.
pub fn list(dir: &Path) -> io::Result<(Vec<u64>, Vec<u64>)> {
    let mut segments = Vec::new();
    let mut damaged = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let Some((number, kind)) = name.to_str().and_then(|n| n.split_once('.')) else { continue };
        match (number.parse(), kind) {
            (Ok(number), "log") => segments.push(number),
            (Ok(number), "damaged") => damaged.push(number),
            _ => {}
        }
    }
    segments.sort_unstable();
    damaged.sort_unstable();
    Ok((segments, damaged))
}

#[cfg(not(test))]
mod faults {
    //! No-op fault injection for builds without tests.
    use std::io;
    use std::path::Path;

    pub enum FileOperation {
        Write,
        Sync,
    }

    pub fn check(_: &Path, _: FileOperation) -> io::Result<()> {
        Ok(())
    }

    pub fn synced(_: &Path, _: u32) {}
}

#[cfg(test)]
pub mod faults;
