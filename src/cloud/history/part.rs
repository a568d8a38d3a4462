//! Reads events from a part of a stored file, for queries and exports.

use std::io;

use memchr::memmem::Finder;

use crate::store::stored::{StoredEvent, StoredFile};
use tidegate_common::event::Timestamp;
use tidegate_readings::steps::TimeSpan;

/// Consecutive frames of a stored file.
#[derive(Clone, Debug)]
pub struct Part {
    pub file: StoredFile,
    /// Offsets in the file. The end is exclusive.
    pub start: u64,
    pub end: u64,
    /// The times that its events and readings can have.
    pub times: TimeSpan,
    /// Whether history has read it.
    pub is_read: bool,
}

impl Part {
    /// Returns the part from `start` to the end of `file`. History has not read it, so it can have any time.
    pub fn unread(file: StoredFile, start: u64) -> Self {
        Self { start, end: file.bytes, file, times: TimeSpan::ALL_TIME, is_read: false }
    }

    /// Returns the compressed size.
    pub fn bytes(&self) -> u64 {
        self.end - self.start
    }

    /// Passes each line to `visit`. A file that has been deleted in the meantime has no lines.
    pub fn for_each_line(&self, mut visit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut frames = match self.file.frames(self.start, self.end) {
            Ok(frames) => frames,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };
        while frames.next(&mut visit)? {}
        Ok(())
    }

    /// Passes each event of `device` to `visit`, with its time and its line. Without a `gateway`, any gateway matches.
    pub(super) fn for_each_event_of(
        &self,
        gateway: Option<&str>,
        device: &str,
        mut visit: impl FnMut(&StoredEvent<'_>, Timestamp, &[u8]),
    ) -> io::Result<()> {
        let prefilter = DevicePrefilter::new(device);
        self.for_each_line(|line| {
            if prefilter.may_match(line)
                && let Some((event, time)) = StoredEvent::parse(line)
                && event.device() == device
                && gateway.is_none_or(|gateway| gateway == event.gateway())
            {
                visit(&event, time, line);
            }
            Ok(())
        })
    }
}

/// A fast search for a device's name in a line. It saves parsing most lines of other devices.
pub struct DevicePrefilter(Finder<'static>);

impl DevicePrefilter {
    pub fn new(device: &str) -> Self {
        // JSON may escape the other characters, so the search uses the longest piece of the name without any of them.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
        let longest_piece = device.split(|c| !is_plain(c)).max_by_key(|piece| piece.len());
        Self(Finder::new(longest_piece.unwrap_or_default()).into_owned())
    }

    pub fn may_match(&self, line: &[u8]) -> bool {
        self.0.find(line).is_some()
    }
}
