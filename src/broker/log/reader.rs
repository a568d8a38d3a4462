//! Reads the valid records of a segment. Each comes from the file or from its copy, whichever has it intact.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;

use super::Segment;
use super::record::{self, HEAD_BYTES, Head};
use tidegate_storage::bad_sectors;

/// Minimum size of a read from the file, in bytes.
const BLOCK_BYTES: u64 = 128 << 10;

pub struct Record {
    pub head: Head,
    pub body: Bytes,
    pub position: u64,
    /// Whether invalid bytes precede this record.
    pub follows_gap: bool,
    /// The one of the segment's two files that lacks this record.
    pub missing_in: Option<PathBuf>,
}

pub struct Records<'s> {
    segment: &'s Segment,
    files: Vec<BlockReader>,
    /// The size of the longer file.
    size: u64,
    position: u64,
}

struct BlockReader {
    path: PathBuf,
    /// `None` if the file is missing.
    file: Option<File>,
    size: u64,
    /// The bytes read last.
    block: Bytes,
    /// The position of `block` in the file.
    block_start: u64,
}

impl<'s> Records<'s> {
    pub(super) fn open(segment: &'s Segment, bytes: Range<u64>) -> io::Result<Self> {
        let files = segment.paths().map(|path| BlockReader::open(path, bytes.end)).collect::<io::Result<Vec<_>>>()?;
        let size = files.iter().map(|file| file.size).max().unwrap_or(0);
        Ok(Self { segment, files, size, position: bytes.start })
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.files.iter().filter_map(|reader| reader.file.as_ref()).try_for_each(File::sync_data)
    }

    pub fn next(&mut self) -> io::Result<Option<Record>> {
        let start = self.position;
        while self.position + HEAD_BYTES as u64 <= self.size {
            let position = self.position;
            let Some(head) = self.head()? else {
                self.position += 1;
                continue;
            };
            self.position += HEAD_BYTES as u64 + u64::from(head.length);
            let mut body = None;
            let mut missing_in = None;
            for file in &mut self.files {
                match file.body(head, self.segment.salt(), position)? {
                    Some(intact) => body = Some(intact),
                    None => missing_in = Some(file.path.clone()),
                }
            }
            let follows_gap = position > start;
            if follows_gap || missing_in.is_some() {
                self.segment.set_suspect(true);
            }
            if let Some(body) = body {
                self.segment.remember(head.entry, position);
                return Ok(Some(Record { head, body, position, follows_gap, missing_in }));
            }
        }
        Ok(None)
    }

    /// Returns the head of the record at the reader's position. After a crash, one copy of the segment may have a
    /// marker where the other has an entry.
    fn head(&mut self) -> io::Result<Option<Head>> {
        let mut marker = None;
        for file in &mut self.files {
            match file.head(self.segment.salt(), self.position)? {
                Some(head) if head.is_marker() => marker = Some(head),
                Some(head) => return Ok(Some(head)),
                None => {}
            }
        }
        Ok(marker)
    }
}

impl BlockReader {
    fn open(path: PathBuf, size_max: u64) -> io::Result<Self> {
        let (size, file) = match bad_sectors::open_retrying(&path, path.parent().unwrap_or(&path)) {
            Ok(file) => (file.metadata()?.len().min(size_max), Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (0, None),
            Err(error) => return Err(error),
        };
        Ok(Self { path, file, size, block: Bytes::new(), block_start: 0 })
    }

    fn head(&mut self, salt: u64, position: u64) -> io::Result<Option<Head>> {
        Ok(self.fetch(position, HEAD_BYTES as u64)?.and_then(|bytes| Head::decode(&bytes, salt, position)))
    }

    /// Returns the body of the record with `head`, if the whole record is intact in this file.
    fn body(&mut self, head: Head, salt: u64, position: u64) -> io::Result<Option<Bytes>> {
        if self.head(salt, position)? != Some(head) {
            return Ok(None);
        }
        let body = self.fetch(position + HEAD_BYTES as u64, head.length.into())?;
        Ok(body.filter(|body| record::crc(&[body]) == head.body_crc))
    }

    fn fetch(&mut self, position: u64, length: u64) -> io::Result<Option<Bytes>> {
        let Some(file) = self.file.as_ref().filter(|_| position + length <= self.size) else { return Ok(None) };
        if position < self.block_start || position + length > self.block_start + self.block.len() as u64 {
            let mut block = vec![0; (length + HEAD_BYTES as u64).max(BLOCK_BYTES).min(self.size - position) as usize];
            if bad_sectors::read_retrying(file, &self.path, &mut block, position)?.len < block.len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.block = block.into();
            self.block_start = position;
        }
        let start = (position - self.block_start) as usize;
        Ok(Some(self.block.slice(start..start + length as usize)))
    }
}
