//! Implements [`LaneSink`] for a bucket that several processes share.
//!
//! ```text
//! _checkpoints/SUBSCRIPTION/LANE/commit-N   the changed rows (see `shared`), and the file with the commit's events
//! _checkpoints/SUBSCRIPTION/LANE/full-N     says that commit N has all rows, so that earlier ones can be deleted
//! LANE/DAY/NAME.ndjson.zst                  the same file, for readers
//! ```
//! A process reads all commits, and then creates the next one on the condition that it does not exist. That write is
//! the commit, so a former owner of a partition finds its successor's rows first. Only then is the file published.
//! Whoever reads a commit publishes its file if that is missing.
//!
//! A process that was paused may create a commit whose number is free only because it was deleted. A commit therefore
//! counts only if no later full one exists after it was written or read.

use std::collections::BTreeMap;
use std::time::Duration;

use ring::digest::{SHA256, digest};

use super::bucket::{BucketError, object_key};
use super::files::{EXTENSION, file_name};
use super::s3::S3Client;
use super::shared::{Row, RowChange, SharedCheckpoint};
use super::{CommitStats, Event, LaneSink, OpenOutcome, SinkError};
use crate::checkpoint::Checkpoint;
use tidegate_cloud_config::FilesSink;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::fields::FieldReader;
use tidegate_common::sys::random;

/// Maximum time that an event waits for its commit. A shorter one makes more objects, and a longer one delays the
/// audit.
pub const COMMIT_AFTER_MAX: Duration = Duration::from_secs(30);

/// Range of the number of commits between two full ones. A start reads that many, and a full one costs all rows.
const FULL_EVERY_MIN: u64 = 16;
const FULL_EVERY_MAX: u64 = 512;

/// Number of attempts to create a commit while other processes take its number.
const ATTEMPTS_MAX: usize = 16;

/// Number of old objects that one commit deletes.
const DELETES_MAX: usize = 8;

/// Number of concurrent writes that test whether the server lets only one create an object.
const PROBES: usize = 4;

const FORMAT_VERSION: u8 = 1;

struct BucketSink {
    client: S3Client,
    config: FilesSink,
    clock: Clock,
    lane: String,
    /// The start of the keys of the commits, ending in `/`.
    dir: String,
    /// The numbers of the last known commit, and of the last full one, or 0.
    last: u64,
    full: u64,
    rows: BTreeMap<String, Row>,
    /// The rows of other processes that are not in the checkpoint yet.
    news: BTreeMap<String, Row>,
    shared: SharedCheckpoint,
    lines: Vec<u8>,
    garbage: Vec<String>,
}

#[derive(Debug, PartialEq)]
struct Commit {
    rows: Vec<Row>,
    /// The file's key and content, which are empty if the commit has no events.
    key: String,
    file: Vec<u8>,
}

pub fn open(config: &FilesSink, subscription: &str, lane: &str, clock: &Clock) -> Result<OpenOutcome, BucketError> {
    let mut sink = BucketSink {
        client: S3Client::new(config.bucket.as_deref().unwrap_or_default(), config)?,
        config: config.clone(),
        clock: clock.clone(),
        lane: lane.to_owned(),
        dir: format!("_checkpoints/{subscription}/{lane}/"),
        last: 0,
        full: 0,
        rows: BTreeMap::new(),
        news: BTreeMap::new(),
        shared: SharedCheckpoint::new(random::bits()),
        lines: Vec::new(),
        garbage: Vec::new(),
    };
    sink.probe()?;
    // Listed first, because another process may write the very first commit at any time.
    let has_commits = !sink.list("commit")?.is_empty();
    let mut checkpoint = Checkpoint::default();
    sink.merge(&mut checkpoint)?;
    if has_commits && sink.last == 0 {
        return Err(BucketError::Checkpoint { bucket: sink.client.url, name: sink.dir });
    }
    Ok(OpenOutcome::Owned(Box::new(sink), checkpoint))
}

impl BucketSink {
    fn key(&self, kind: &str, number: u64) -> String {
        format!("{}{kind}-{number:020}", self.dir)
    }

    fn list(&self, kind: &str) -> Result<Vec<u64>, BucketError> {
        self.client.list_numbers(&format!("{}{kind}-", self.dir))
    }

    fn changed(&self) -> BucketError {
        BucketError::Changed { bucket: self.client.url.clone() }
    }

    /// Some servers ignore the condition, and some check it before they write.
    fn probe(&self) -> Result<(), BucketError> {
        let client = &self.client;
        let key = self.key("probe", random::bits());
        let create = || client.put_bytes(&key, b"probe", true);
        let created: Result<Vec<bool>, _> = std::thread::scope(|scope| {
            let writers = [(); PROBES].map(|()| scope.spawn(create));
            writers.into_iter().map(|writer| writer.join().unwrap_or(Ok(false))).collect()
        });
        let created = created?.into_iter().filter(|is_created| *is_created).count();
        client.delete(&key)?;
        if created > 1 { Err(BucketError::Unconditional { bucket: client.url.clone() }) } else { Ok(()) }
    }

    /// Fails if the commit `number` may have been deleted before it was written.
    fn confirm(&self, number: u64) -> Result<(), BucketError> {
        if self.list("full")?.into_iter().any(|full| full > number) { Err(self.changed()) } else { Ok(()) }
    }

    /// Reads the commits of other processes, and publishes their files.
    fn catch_up(&mut self) -> Result<(), BucketError> {
        self.full = self.list("full")?.into_iter().max().unwrap_or(0);
        let needed = self.last.max(self.full);
        if needed > 0 && !self.client.exists(&self.key("commit", needed))? {
            return Err(self.changed());
        }
        let first = self.full.max(self.last + 1);
        self.last = first - 1;
        while let Some(bytes) = self.client.get(&self.key("commit", self.last + 1))? {
            self.last += 1;
            let commit = Commit::decode(&bytes).ok_or_else(|| self.damaged())?;
            if !commit.key.is_empty() && !self.client.exists(&commit.key)? {
                self.confirm(first)?;
                self.client.put_bytes(&commit.key, &commit.file, false)?;
            }
            for row in commit.rows {
                if self.rows.insert(row.name.clone(), row.clone()).is_none_or(|known| known.version != row.version) {
                    self.news.insert(row.name.clone(), row);
                }
            }
        }
        if self.last >= first || self.last < self.full { self.confirm(first) } else { Ok(()) }
    }

    fn damaged(&self) -> BucketError {
        BucketError::Checkpoint { bucket: self.client.url.clone(), name: self.key("commit", self.last) }
    }

    fn merge(&mut self, checkpoint: &mut Checkpoint) -> Result<Vec<String>, BucketError> {
        // Temporary credentials change.
        self.client = S3Client::new(&self.client.url, &self.config)?;
        self.catch_up()?;
        self.shared
            .merge(std::mem::take(&mut self.news).into_values().collect(), checkpoint)
            .map_err(|_| self.damaged())
    }

    /// Creates the next commit, unless another process is faster.
    fn try_commit(&mut self, changes: &[RowChange], commit: &mut Commit) -> Result<bool, BucketError> {
        self.catch_up()?;
        let news: Vec<Row> = self.news.values().cloned().collect();
        if SharedCheckpoint::conflicts(&news, changes) {
            return Err(self.changed());
        }
        let number = self.last + 1;
        let version = self.shared.version_after(self.shared.newest(&news));
        let every = (self.rows.len() / changes.len().max(1)) as u64;
        let is_full = number - self.full >= every.clamp(FULL_EVERY_MIN, FULL_EVERY_MAX);
        let changed_rows =
            changes.iter().map(|change| Row { name: change.name.clone(), version, state: change.state.clone() });
        let mut rows = if is_full { self.rows.clone() } else { BTreeMap::new() };
        rows.extend(changed_rows.clone().map(|row| (row.name.clone(), row)));
        commit.rows = rows.into_values().collect();
        if !commit.file.is_empty() {
            let name = file_name(self.clock.unix_ms(), number);
            let day = name.split('T').next().unwrap_or_default();
            commit.key = object_key(&self.lane, day, &name, EXTENSION, digest(&SHA256, &commit.file).as_ref());
        }
        if !self.client.put_bytes(&self.key("commit", number), &commit.encode(), true)? {
            return Ok(false);
        }
        self.confirm(number)?;
        self.last = number;
        self.shared.record(changes, version);
        self.rows.extend(changed_rows.map(|row| (row.name.clone(), row)));
        if !commit.file.is_empty() {
            self.client.put_bytes(&commit.key, &commit.file, false)?;
        }
        if is_full {
            self.client.put_bytes(&self.key("full", number), b"full", false)?;
            self.garbage.clear();
            for kind in ["commit", "full"] {
                let old: Vec<_> = self.list(kind)?.into_iter().filter(|old| *old < number).collect();
                self.garbage.append(&mut old.into_iter().map(|old| self.key(kind, old)).collect());
            }
        }
        Ok(true)
    }
}

impl LaneSink for BucketSink {
    fn needs_lines(&self) -> bool {
        true
    }

    fn is_local(&self) -> bool {
        false
    }

    fn has_keys(&self) -> bool {
        false
    }

    fn add(&mut self, event: &Event<'_>) -> Result<u64, SinkError> {
        event.write_to_file(&mut self.lines);
        Ok(event.line.len() as u64)
    }

    fn is_full(&self) -> bool {
        false
    }

    fn refresh(&mut self, checkpoint: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        Ok(self.merge(checkpoint)?)
    }

    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<Option<CommitStats>, SinkError> {
        let changes = self.shared.take_changes(checkpoint);
        let lines = std::mem::take(&mut self.lines);
        if changes.is_empty() && lines.is_empty() {
            return Ok(Some(CommitStats::default()));
        }
        let failed = |source| BucketError::Io { action: "compress events of", path: self.lane.clone().into(), source };
        let file = if lines.is_empty() { lines } else { compress(&lines, super::COMPRESSION_LEVEL).map_err(failed)? };
        let mut commit = Commit { rows: Vec::new(), key: String::new(), file };
        for _ in 0..ATTEMPTS_MAX {
            if self.try_commit(&changes, &mut commit)? {
                // The next full commit finds what is left.
                let old = self.garbage.split_off(self.garbage.len().saturating_sub(DELETES_MAX));
                let _ = old.iter().try_for_each(|key| self.client.delete(key));
                let bytes = commit.file.len() as u64;
                let files = u64::from(!commit.file.is_empty());
                return Ok(Some(CommitStats { bytes, files, ..CommitStats::default() }));
            }
        }
        Err(self.changed().into())
    }
}

fn compress(bytes: &[u8], level: i32) -> std::io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(level)?;
    compressor.include_checksum(true)?;
    compressor.compress(bytes)
}

/// `version u8 · key · file · { name · version i64 · state } · crc32`. Texts and bytes start with their length as
/// `u32`.
impl Commit {
    fn encode(&self) -> Vec<u8> {
        let sized = |bytes: &[u8]| [&(bytes.len() as u32).to_le_bytes(), bytes].concat();
        let mut out = [vec![FORMAT_VERSION], sized(self.key.as_bytes()), sized(&self.file)].concat();
        for Row { name, version, state } in &self.rows {
            out.extend([&sized(name.as_bytes()), &version.to_le_bytes()[..], &sized(state)].concat());
        }
        out.extend(crc32fast::hash(&out).to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        fn sized(fields: &mut FieldReader<'_>) -> Option<Vec<u8>> {
            let length = fields.u32()?;
            fields.take(length as usize).map(<[u8]>::to_vec)
        }
        let (body, crc) = bytes.split_last_chunk()?;
        let mut fields = FieldReader(body);
        if crc32fast::hash(body) != u32::from_le_bytes(*crc) || fields.u8()? != FORMAT_VERSION {
            return None;
        }
        let key = String::from_utf8(sized(&mut fields)?).ok()?;
        let file = sized(&mut fields)?;
        let mut rows = Vec::new();
        while !fields.0.is_empty() {
            let name = String::from_utf8(sized(&mut fields)?).ok()?;
            rows.push(Row { name, version: fields.u64()?.cast_signed(), state: sized(&mut fields)? });
        }
        Some(Self { rows, key, file })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    #[test]
    fn commit_is_read_back_unless_it_is_cut() {
        let rows = vec![Row { name: "#0".into(), version: 7, state: vec![1, 2] }];
        let commit = Commit { rows, key: "lane/day/file".into(), file: vec![3; 40] };
        let bytes = commit.encode();
        assert_eq!(Commit::decode(&bytes), Some(commit));
        assert!((0..bytes.len()).all(|length| Commit::decode(&bytes[..length]).is_none()));
    }

    #[test]
    fn commit_matches_its_sample_and_later_version_is_refused() {
        let rows = vec![Row { name: "#0".into(), version: 7, state: b"state".to_vec() }];
        let commit = Commit { rows, key: "lane/day/file".into(), file: b"events".to_vec() };
        let mut bytes = Sample::named("bucket-commit.bin").check_bytes(commit.encode());
        assert_eq!(Commit::decode(&bytes), Some(commit));

        bytes[0] += 1;
        let (body, crc) = bytes.split_last_chunk_mut().unwrap();
        *crc = crc32fast::hash(body).to_le_bytes();
        assert_eq!(Commit::decode(&bytes), None);
    }
}
