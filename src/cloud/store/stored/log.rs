//! Reads the lines of a log, frame by frame.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Take};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{FileError, FrameId, StoredFile};

/// Maximum length of a line. A message of the largest size fits even if every byte is escaped.
const LINE_BYTES_MAX: u64 = 400 << 20;
const BUFFER_BYTES: usize = 128 << 10;
/// The bytes with which a frame begins (RFC 8878, 3.1.1).
const MAGIC: [u8; 4] = 0xFD2F_B528_u32.to_le_bytes();

/// The end of a frame, or the start of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    pub bytes: u64,
    pub frames: u64,
}

pub struct LogReader {
    reader: BufReader<Take<File>>,
    path: PathBuf,
    number: u64,
    /// The offset at which the committed bytes end.
    end: u64,
    position: LogPosition,
    context: zstd::zstd_safe::DCtx<'static>,
    line: Vec<u8>,
}

impl LogReader {
    /// Opens `log` at `start`. It starts at the beginning instead if no frame ends there, as in a replaced file.
    pub fn open(log: &StoredFile, start: LogPosition) -> Result<Self, FileError> {
        let path = log.path();
        // The open log may have been closed since it was listed.
        let opened = File::open(&path).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => File::open(log.dir.join(&log.name)),
            _ => Err(error),
        });
        let mut file = opened.map_err(FileError::at(&path))?;
        let mut magic = [0; 4];
        let has_other_bytes = file.read_exact_at(&mut magic, start.bytes).is_ok() && magic != MAGIC;
        let is_replaced = start.bytes > log.bytes || (start.bytes < log.bytes && has_other_bytes);
        let position = if is_replaced { LogPosition::default() } else { start };
        file.seek(SeekFrom::Start(position.bytes)).map_err(FileError::at(&path))?;
        Ok(Self {
            reader: BufReader::with_capacity(BUFFER_BYTES, file.take(log.bytes - position.bytes)),
            path,
            number: log.first_log(),
            end: log.bytes,
            position,
            context: zstd::zstd_safe::DCtx::create(),
            line: Vec::new(),
        })
    }

    /// Returns the end of the last frame that was read completely.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Passes each line of the next frame to `visit`, with its newline. Returns `false` if no frame was left.
    pub fn read_frame<E: From<FileError>>(
        &mut self,
        mut visit: impl FnMut(&[u8], FrameId) -> Result<(), E>,
    ) -> Result<bool, E> {
        let unreadable = FileError::at(&self.path);
        if self.reader.fill_buf().map_err(&unreadable)?.is_empty() {
            return Ok(false);
        }
        let id = FrameId { log: self.number, frame: self.position.frames };
        let mut lines = BufReader::new(zstd::Decoder::with_context(&mut self.reader, &mut self.context).single_frame());
        loop {
            self.line.clear();
            if lines.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line).map_err(&unreadable)? == 0 {
                break;
            }
            visit(&self.line, id)?;
        }
        drop(lines);
        let unread_bytes = self.reader.get_ref().limit() + self.reader.buffer().len() as u64;
        self.position = LogPosition { bytes: self.end - unread_bytes, frames: id.frame + 1 };
        Ok(true)
    }
}
