//! Reads the lines of a log, frame by frame. No line is passed on before the checksum of its frame has been verified.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::os::unix::fs::FileExt as _;

use serde::{Deserialize, Serialize};
use zstd::zstd_safe::{DCtx, ResetDirective};

use super::loss::{Loss, Losses};
use super::{FileError, FrameId, StoredFile, manifest};
use tidegate_common::sys::files;

/// Maximum length of a line. A message of the largest size fits even if every byte is escaped.
const LINE_BYTES_MAX: u64 = 400 << 20;
/// A frame with more text than this is decompressed twice, instead of being kept in memory.
const KEPT_BYTES_MAX: u64 = 4 << 20;
const BUFFER_BYTES: usize = 128 << 10;
const SECTOR_BYTES: u64 = 512;
/// The bytes with which a frame begins (RFC 8878, 3.1.1). They are not UTF-8, so no line has them.
const MAGIC: [u8; 4] = 0xFD2F_B528_u32.to_le_bytes();

/// The end of a frame, or the start of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    pub bytes: u64,
    pub frames: u64,
}

pub struct LogReader {
    reader: BufReader<CommittedBytes>,
    log: StoredFile,
    position: LogPosition,
    context: DCtx<'static>,
    text: Vec<u8>,
    losses: Losses,
}

/// A file from `offset` to `end`.
struct CommittedBytes {
    /// `None` if the disk cannot even open it.
    file: Option<File>,
    offset: u64,
    end: u64,
}

impl LogReader {
    /// Opens `log` at `start`. It starts at the beginning instead if no frame ends there, as in a replaced file.
    pub fn open(log: &StoredFile, start: LogPosition, losses: &Losses) -> Result<Self, FileError> {
        let path = log.path();
        // The open log may have been closed since it was listed.
        let opened = File::open(&path).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => File::open(log.dir.join(&log.name)),
            _ => Err(error),
        });
        let file = match opened {
            Err(error) if files::is_bad_sector(&error) => None,
            opened => Some(opened.map_err(FileError::at(&path))?),
        };
        // Only the manifest shows that a closed log has lost whole frames at its end.
        let listed = if log.is_open() { None } else { manifest::entry(log)? };
        let end = log.bytes.max(listed.map_or(0, |entry| entry.bytes));
        let mut reader = Self::new(file, log, end, losses.clone());
        if start.bytes <= end && !reader.is_within_frame(start.bytes) {
            reader.position = start;
        }
        Ok(reader)
    }

    /// Goes on at `start` in `content`, the original of `log`. Returns `None` unless the rest is intact.
    pub fn resume(content: File, log: &StoredFile, start: LogPosition) -> Option<Self> {
        let mut reader = Self::new(Some(content), log, log.bytes, Losses::default());
        reader.position = start;
        reader.seek(start.bytes);
        reader.verify_rest().ok()?;
        Some(reader)
    }

    /// Fails unless `content` consists of intact frames.
    pub fn verify(content: File, log: &StoredFile) -> io::Result<()> {
        let end = content.metadata()?.len();
        Self::new(Some(content), log, end, Losses::default()).verify_rest()
    }

    fn verify_rest(&mut self) -> io::Result<()> {
        while self.offset() < self.reader.get_ref().end {
            self.decompress(self.offset())?;
        }
        Ok(())
    }

    fn new(file: Option<File>, log: &StoredFile, end: u64, losses: Losses) -> Self {
        Self {
            reader: BufReader::with_capacity(BUFFER_BYTES, CommittedBytes { file, offset: 0, end }),
            log: log.clone(),
            position: LogPosition::default(),
            context: DCtx::create(),
            text: Vec::new(),
            losses,
        }
    }

    /// Returns the end of the last frame that was read completely.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    pub fn is_at_end(&self) -> bool {
        self.position.bytes >= self.reader.get_ref().end
    }

    /// Passes the lines of all intact frames to `visit`.
    pub fn read_all<E: From<FileError>>(
        &mut self,
        mut visit: impl FnMut(&[u8], FrameId) -> Result<(), E>,
    ) -> Result<(), E> {
        while !self.is_at_end() {
            if !self.read_frame(&mut visit)? {
                let bytes = self.find_frame(self.position.bytes + 1).map_err(FileError::at(&self.log.path()))?;
                self.position = LogPosition { bytes, frames: self.position.frames + 1 };
            }
        }
        Ok(())
    }

    /// Passes each line of the next frame to `visit`, with its newline. Returns `false` at the end, and before a
    /// damaged frame.
    pub fn read_frame<E: From<FileError>>(
        &mut self,
        mut visit: impl FnMut(&[u8], FrameId) -> Result<(), E>,
    ) -> Result<bool, E> {
        if self.is_at_end() {
            return Ok(false);
        }
        let start = self.position.bytes;
        let text_bytes = match self.decompress(start).map_err(|source| FileError { path: self.log.path(), source }) {
            Err(error) if error.is_damage() => {
                let reason = format!("the frame at byte {start} is damaged ({})", error.source);
                self.losses.add(Loss::within(&self.log, reason));
                return Ok(false);
            }
            text_bytes => text_bytes?,
        };
        let id = FrameId { log: self.log.first_log(), frame: self.position.frames };
        if text_bytes > KEPT_BYTES_MAX {
            self.read_large_frame(start, |line| visit(line, id))?;
        } else {
            let mut rest = &self.text[..];
            while !rest.is_empty() {
                let (line, later) = rest.split_at(memchr::memchr(b'\n', rest).map_or(rest.len(), |index| index + 1));
                visit(line, id)?;
                rest = later;
            }
        }
        self.position = LogPosition { bytes: self.offset(), frames: id.frame + 1 };
        Ok(true)
    }

    fn read_large_frame<E: From<FileError>>(
        &mut self,
        start: u64,
        mut visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let path = self.log.path();
        self.seek(start);
        let mut lines = BufReader::new(zstd::Decoder::with_context(&mut self.reader, &mut self.context).single_frame());
        loop {
            self.text.clear();
            if lines.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut self.text).map_err(FileError::at(&path))? == 0
            {
                return Ok(());
            }
            visit(&self.text)?;
        }
    }

    /// Verifies the frame at `start`, and keeps the beginning of its text. Returns the size of the whole text.
    fn decompress(&mut self, start: u64) -> io::Result<u64> {
        self.seek(start);
        self.text.clear();
        if self.reader.fill_buf()?.is_empty() {
            return Err(io::Error::other("the file ends early"));
        }
        // This cannot fail. It forgets the damaged frame that may have come before.
        let _ = self.context.reset(ResetDirective::SessionOnly);
        let mut decoder = zstd::Decoder::with_context(&mut self.reader, &mut self.context).single_frame();
        let kept_bytes = decoder.by_ref().take(KEPT_BYTES_MAX).read_to_end(&mut self.text)?;
        Ok(kept_bytes as u64 + io::copy(&mut decoder, &mut io::sink())?)
    }

    /// Returns whether an intact frame spans `offset`. The lack of a frame's first bytes there can also be damage.
    fn is_within_frame(&mut self, offset: u64) -> bool {
        self.seek(offset);
        if self.reader.fill_buf().is_ok_and(|bytes| bytes.is_empty() || bytes.starts_with(&MAGIC)) {
            return false;
        }
        let mut end = 0;
        while end < offset && self.decompress(end).is_ok() {
            end = self.offset();
        }
        end > offset
    }

    /// Returns where the first intact frame from `offset` on begins, or else the end.
    fn find_frame(&mut self, mut offset: u64) -> io::Result<u64> {
        loop {
            self.seek(offset);
            let skipped_bytes = match self.reader.fill_buf() {
                Ok([]) => return Ok(self.reader.get_ref().end),
                Ok(bytes) => {
                    let may_be_magic = |index: &usize| bytes[*index..].iter().zip(&MAGIC).all(|(a, b)| a == b);
                    memchr::memchr_iter(MAGIC[0], bytes).find(may_be_magic).unwrap_or(bytes.len()) as u64
                }
                Err(error) if files::is_bad_sector(&error) => SECTOR_BYTES - offset % SECTOR_BYTES,
                Err(error) => return Err(error),
            };
            if skipped_bytes == 0 && self.decompress(offset).is_ok() {
                return Ok(offset);
            }
            offset += skipped_bytes.max(1);
        }
    }

    fn offset(&self) -> u64 {
        self.reader.get_ref().offset - self.reader.buffer().len() as u64
    }

    fn seek(&mut self, offset: u64) {
        if offset != self.offset() {
            self.reader.consume(self.reader.buffer().len());
            self.reader.get_mut().offset = offset;
        }
    }
}

impl Read for CommittedBytes {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.end.saturating_sub(self.offset).min(buffer.len() as u64);
        let Some(file) = self.file.as_ref().filter(|_| length > 0) else { return Ok(0) };
        let read = match file.read_at(&mut buffer[..length as usize], self.offset) {
            // A bad sector further on must not cost this one.
            Err(error) if files::is_bad_sector(&error) => {
                let length = length.min(SECTOR_BYTES - self.offset % SECTOR_BYTES);
                file.read_at(&mut buffer[..length as usize], self.offset)?
            }
            read => read?,
        };
        self.offset += read as u64;
        Ok(read)
    }
}
