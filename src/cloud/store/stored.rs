//! Reads the events that a files sink has committed, while the sink goes on writing.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Take};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::value::RawValue;

use super::sinks::files::{self, PARTIAL};
use super::sinks::state;
use tidegate_common::event::Timestamp;
use tidegate_readings::series::{EventView, Extensions, Text, text};

/// Maximum length of a line. A message of the largest size fits even if every byte is escaped.
const LINE_BYTES_MAX: u64 = 400 << 20;

/// The fields of a stored line that history and exports use.
#[derive(Debug, Deserialize)]
#[serde(bound(deserialize = "'de: 'l"))]
pub struct StoredEvent<'l> {
    #[serde(alias = "node")] // in files from before 0.3.0
    gateway: Option<Text<'l>>,
    run: Option<Text<'l>>,
    lane: Option<Text<'l>>,
    source: Option<Text<'l>>,
    subject: Option<Text<'l>>,
    #[serde(rename = "type")]
    ty: Option<Text<'l>>,
    time: Text<'l>,
    datacontenttype: Option<Text<'l>>,
    #[serde(default)]
    extensions: Extensions<'l>,
    data: Option<&'l RawValue>,
}

impl<'l> StoredEvent<'l> {
    /// Returns the event and its time, or `None` if the line is not an event.
    pub fn parse(line: &'l [u8]) -> Option<(Self, Timestamp)> {
        let event: Self = serde_json::from_str(std::str::from_utf8(line).ok()?).ok()?;
        let time = Timestamp::parse(&event.time.0).ok()?;
        Some((event, time))
    }

    /// Returns the parts from which readings are made. `time` is the event's time, as [`Self::parse`] returned it.
    pub fn view(&self, time: Timestamp) -> EventView<'_> {
        EventView {
            ty: self.ty(),
            source: self.source(),
            device: self.device(),
            time,
            content_type: text(&self.datacontenttype),
            extensions: &self.extensions,
            data: self.data.map(RawValue::get),
        }
    }

    /// Returns the gateway, which is empty for an event of another producer.
    pub fn gateway(&self) -> &str {
        text(&self.gateway)
    }

    /// Returns when the gateway received the event. Without `tgreceived`, that is within minutes of the event's `time`.
    pub fn arrival(&self, time: Timestamp) -> Timestamp {
        self.extensions.tgreceived.unwrap_or(time)
    }

    pub fn run(&self) -> &str {
        text(&self.run)
    }

    pub fn lane(&self) -> &str {
        text(&self.lane)
    }

    pub fn source(&self) -> &str {
        text(&self.source)
    }

    /// Returns the subject, or the source if there is none.
    pub fn device(&self) -> &str {
        self.subject.as_ref().map_or(self.source(), |subject| &subject.0)
    }

    pub fn ty(&self) -> &str {
        text(&self.ty)
    }
}

/// A completed file, or the committed part of an open one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredFile {
    /// The name that it has once it is completed.
    pub name: String,
    /// The lane's directory.
    pub dir: PathBuf,
    pub bytes: u64,
    /// When it was last written, in Unix milliseconds.
    pub written_ms: i64,
    pub is_open: bool,
}

impl StoredFile {
    /// Returns `LANE/NAME`, which identifies the file within its sink.
    pub fn key(&self) -> String {
        format!("{}/{}", self.dir.file_name().unwrap_or_default().to_string_lossy(), self.name)
    }

    /// Returns the time in a name such as `2026-12-23T05-00-00Z-000017.ndjson.zst`.
    pub fn begun_ms(&self) -> Option<i64> {
        let (date, time) = self.name.get(..20)?.split_once('T')?;
        Timestamp::parse(&format!("{date}T{}", time.replace('-', ":"))).ok().map(Timestamp::unix_ms)
    }

    /// Returns `false` if the file has other bytes at `offset` than those that begin a frame (RFC 8878, 3.1.1).
    pub fn has_frame_at(&self, offset: u64) -> bool {
        let mut magic = [0; 4];
        let read =
            by_either_name(&self.dir, &self.name, File::open).and_then(|file| file.read_exact_at(&mut magic, offset));
        read.is_err() || magic == 0xFD2F_B528_u32.to_le_bytes()
    }

    /// Opens the bytes from `start` to `end`, which must be ends of frames.
    pub fn frames(&self, start: u64, end: u64) -> io::Result<Frames> {
        let mut file = by_either_name(&self.dir, &self.name, File::open)?;
        file.seek(SeekFrom::Start(start))?;
        let reader = BufReader::with_capacity(128 << 10, file.take(end.saturating_sub(start)));
        Ok(Frames { reader, end, context: zstd::zstd_safe::DCtx::create(), line: Vec::new() })
    }
}

/// Returns the number at the end of a file's name, which rises within a lane.
pub fn file_number(name: &str) -> Option<u64> {
    name.strip_suffix(files::EXTENSION)?.rsplit('-').next()?.parse().ok()
}

/// Tries the partial name first, because a file is renamed only in the other direction.
fn by_either_name<T>(dir: &Path, name: &str, open: impl Fn(PathBuf) -> io::Result<T>) -> io::Result<T> {
    open(dir.join(format!("{name}{PARTIAL}"))).or_else(|_| open(dir.join(name)))
}

/// Reads a file frame by frame. Each frame is one commit.
pub struct Frames {
    reader: BufReader<Take<File>>,
    end: u64,
    context: zstd::zstd_safe::DCtx<'static>,
    line: Vec<u8>,
}

impl Frames {
    /// Returns the offset of the next frame in the file.
    pub fn position(&self) -> u64 {
        self.end - self.reader.get_ref().limit() - self.reader.buffer().len() as u64
    }

    /// Passes each line of the next frame to `take`. Returns `false` if no frame was left.
    pub fn next<E: From<io::Error>>(&mut self, mut take: impl FnMut(&[u8]) -> Result<(), E>) -> Result<bool, E> {
        if self.reader.fill_buf()?.is_empty() {
            return Ok(false);
        }
        let mut lines = BufReader::new(zstd::Decoder::with_context(&mut self.reader, &mut self.context).single_frame());
        loop {
            self.line.clear();
            if lines.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line)? == 0 {
                return Ok(true);
            }
            take(&self.line)?;
        }
    }
}

fn lanes(sink: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(sink)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    Ok(entries.into_iter().filter(|dir| dir.is_dir() && !dir.ends_with("lost+found")).collect())
}

/// Returns the file that the lane in `dir` has last committed to.
pub fn open_file(dir: &Path) -> Option<StoredFile> {
    let current = state::peek(File::open(dir.join(state::FILE)).ok()?)?.current?;
    let written_ms = written_ms(&by_either_name(dir, &current.name, fs::metadata).ok()?);
    let is_open = !dir.join(&current.name).exists();
    Some(StoredFile { name: current.name, dir: dir.to_owned(), bytes: current.committed, written_ms, is_open })
}

/// Returns the file that each lane of the sink in `sink` has last committed to.
pub fn open_files(sink: &Path) -> io::Result<Vec<StoredFile>> {
    let mut found: Vec<_> = lanes(sink)?.iter().filter_map(|dir| open_file(dir)).collect();
    found.sort_unstable();
    Ok(found)
}

/// Returns all files of the lane in `dir`, oldest first.
pub fn lane_files(dir: &Path) -> io::Result<Vec<StoredFile>> {
    // A listing can miss a file that is being renamed, so the open one is looked up first.
    let mut found = Vec::from_iter(open_file(dir));
    for name in files::completed(dir)? {
        let Ok(file) = fs::metadata(dir.join(&name)) else { continue };
        let written_ms = written_ms(&file);
        found.push(StoredFile { name, dir: dir.to_owned(), bytes: file.len(), written_ms, is_open: false });
    }
    found.sort_by_cached_key(|file| (file_number(&file.name), file.name.clone(), Reverse(file.bytes)));
    found.dedup_by(|a, b| a.name == b.name);
    Ok(found)
}

/// Returns all files of the sink in `sink`, oldest first.
pub fn all_files(sink: &Path) -> io::Result<Vec<StoredFile>> {
    let mut found = Vec::new();
    for dir in lanes(sink)? {
        found.append(&mut lane_files(&dir)?);
    }
    Ok(sort_by_time(found, |file| file.begun_ms().unwrap_or(file.written_ms)))
}

/// Merges the lanes by `time_ms`. Each lane's files are in the order of their numbers, because a clock can be wrong.
pub fn sort_by_time(mut all: Vec<StoredFile>, time_ms: impl Fn(&StoredFile) -> i64) -> Vec<StoredFile> {
    all.sort_by_cached_key(|file| (file.dir.clone(), file_number(&file.name)));
    let mut timed: Vec<(i64, StoredFile)> = Vec::with_capacity(all.len());
    for file in all.into_iter().rev() {
        let next_in_lane = timed.last().filter(|(_, next)| next.dir == file.dir);
        let next_ms = next_in_lane.map_or(i64::MAX, |(next_ms, _)| *next_ms);
        timed.push((time_ms(&file).min(next_ms), file));
    }
    timed.reverse();
    timed.sort_by_key(|(time_ms, _)| *time_ms);
    timed.into_iter().map(|(_, file)| file).collect()
}

fn written_ms(file: &fs::Metadata) -> i64 {
    file.mtime().saturating_mul(1000).saturating_add(file.mtime_nsec() / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_from_before_the_first_release_keeps_its_gateway() {
        let line = br#"{"node":"press-7","lane":"telemetry","time":"2026-01-31T12:00:00Z"}"#;
        assert_eq!(StoredEvent::parse(line).unwrap().0.gateway(), "press-7");
    }
}
