//! Stores dead letters: undeliverable events, kept in one file each until an operator handles them.
//!
//! ```text
//! outbox/dead_letters/<number>-<sequence>-<lane>         a dead letter (lane names cannot contain `_`)
//! outbox/dead_letters/<number>-<sequence>-<lane>.again   a retry is requested; `.taken`: the retry is running
//! ```
//! A file is written once and removed as a whole, and the directory is the only state. Anyone with write access can
//! therefore list, read, drop and mark dead letters, whether or not the gateway is running. The gateway picks up
//! changes at its next scan.
//!
//! An event has left its lane once its file, and then its entry in the loss log, are on disk. After a crash between the
//! two, `recovery` adds the missing entry at the next start, so that the event is not sent.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Serialize};

use super::codec::{self, Codec};
use super::disk_budget::PAGE_BYTES;
use super::keys::KeyId;
use super::{DIR, Seq, StoredEvent};
use tidegate_common::event::{EventRef, record};
use tidegate_common::sys::files;
use tidegate_common::sys::state_file::StateFormat;

/// Name of the dead letter directory, next to the lane directories.
pub(super) const DEAD_LETTER_DIR: &str = "dead_letters";

/// Maximum size in bytes of a dead letter's header, which holds the reason and a few numbers.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEAD_FORMAT: StateFormat = StateFormat::new("dead-letter", 1, HEAD_BYTES_MAX as u64);

/// Maximum length of the stored reason, in characters.
const REASON_CHARS_MAX: usize = 1000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetryMark {
    /// The dead letter waits for an operator's decision.
    #[default]
    None,
    /// An operator asked for the event to be appended to its lane again.
    Requested,
    /// The retry has started. If it was interrupted, the event may already be in its lane.
    Started,
}

impl RetryMark {
    fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Requested => ".again",
            Self::Started => ".taken",
        }
    }
}

/// A directory listing entry for an undeliverable event. All fields come from the file's name and size, so the file
/// need not be opened.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeadLetter {
    /// Counter that orders dead letters from oldest to newest.
    number: u64,
    pub lane: String,
    /// The event's sequence number in its lane.
    pub seq: Seq,
    pub mark: RetryMark,
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterInfo {
    pub reason: String,
    /// When the event became a dead letter, in Unix milliseconds.
    pub at_ms: i64,
    /// When the gateway accepted the event, in Unix milliseconds.
    pub accepted_ms: i64,
    /// The compression and encryption flags and the record's original size; `None` for a plain record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sealed: Option<(u8, usize)>,
}

#[derive(Clone, Debug)]
pub struct DeadLetterContent {
    pub info: DeadLetterInfo,
    /// The event's record, as it was stored in the lane.
    pub record: Bytes,
}

impl DeadLetterContent {
    pub fn event(&self) -> Result<EventRef<'_>, record::RecordError> {
        record::decode(&self.record).map(|(event, _)| event)
    }
}

impl DeadLetter {
    /// Returns the ID that operators use: `lane/sequence`.
    pub fn id(&self) -> String {
        format!("{}/{}", self.lane, self.seq)
    }

    fn file(&self) -> String {
        format!("{:016}-{}-{}{}", self.number, self.seq, self.lane, self.mark.suffix())
    }

    fn parse(name: &str, bytes: u64) -> Option<Self> {
        let marked = [RetryMark::Requested, RetryMark::Started]
            .into_iter()
            .find_map(|m| Some((name.strip_suffix(m.suffix())?, m)));
        let (name, mark) = marked.unwrap_or((name, RetryMark::None));
        let mut parts = name.splitn(3, '-');
        let number = parts.next()?.parse().ok()?;
        let seq = parts.next()?.parse().ok()?;
        let lane = parts.next()?;
        let named = !lane.is_empty() && !lane.contains('.'); // skips unfinished `.new` files
        named.then(|| Self { number, lane: lane.to_owned(), seq, mark, bytes })
    }

    fn disk(&self) -> u64 {
        self.bytes.div_ceil(PAGE_BYTES) * PAGE_BYTES
    }
}

/// The directory of dead letters. Usable with or without a running gateway.
#[derive(Clone, Debug)]
pub struct DeadLetterDir {
    dir: PathBuf,
    codec: Codec,
}

impl DeadLetterDir {
    /// Creates a handle to the dead letter directory under `data_dir`, which need not exist yet. `codec` encodes and
    /// decodes the events.
    pub fn of(data_dir: &Path, codec: Codec) -> Self {
        Self { dir: data_dir.join(DIR).join(DEAD_LETTER_DIR), codec }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Lists all dead letters, oldest first.
    pub fn list(&self) -> io::Result<Vec<DeadLetter>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut letters = Vec::new();
        for entry in entries {
            let entry = entry?;
            // Another process may have dropped the dead letter in the meantime.
            let Ok(meta) = entry.metadata() else { continue };
            letters.extend(DeadLetter::parse(&entry.file_name().to_string_lossy(), meta.len()));
        }
        letters.sort();
        Ok(letters)
    }

    pub fn open(&self, letter: &DeadLetter) -> io::Result<DeadLetterContent> {
        let bytes = Bytes::from(fs::read(self.path(letter))?);
        let (info, stored) = split_head(&bytes).ok_or_else(|| damaged(letter))?;
        let stored = bytes.slice_ref(stored);
        let record = match info.sealed {
            None => stored,
            Some((form, opened)) => match self.codec.open(form, opened, letter.id().as_bytes(), &stored) {
                Err(why) => return Err(io::Error::other(format!("cannot read dead letter {}: {why}", letter.id()))),
                Ok(record) => record.into(),
            },
        };
        Ok(DeadLetterContent { info, record })
    }

    fn encode(&self, id: &str, stored: &StoredEvent, reason: String, at_ms: i64) -> Vec<u8> {
        let mut sealer = self.codec.sealer();
        let small = sealer.compress(&stored.record);
        let form = sealer.form(small.is_some());
        let sealed = (form > 0).then_some((form, stored.record.len()));
        let mut bytes =
            HEAD_FORMAT.encode_json(&DeadLetterInfo { reason, at_ms, accepted_ms: stored.accepted_ms, sealed });
        // The ID is authenticated with the event but not stored, because the file name contains it.
        let mut body = id.as_bytes().to_vec();
        sealer.put(small.as_deref().unwrap_or(&stored.record), &mut body, 0);
        bytes.extend_from_slice(&body[id.len()..]);
        bytes
    }

    /// Reads a dead letter's header without decoding its event.
    pub fn info(&self, letter: &DeadLetter) -> io::Result<DeadLetterInfo> {
        self.read_header(letter).map(|(info, _)| info)
    }

    /// Returns the ID of the key that a dead letter's event is encrypted with, if any.
    pub fn key(&self, letter: &DeadLetter) -> io::Result<Option<KeyId>> {
        let (info, stored) = self.read_header(letter)?;
        Ok(info.sealed.and_then(|(form, _)| codec::key_of(form, &stored)))
    }

    /// Reads a dead letter's header and the first bytes of its stored event.
    fn read_header(&self, letter: &DeadLetter) -> io::Result<(DeadLetterInfo, Vec<u8>)> {
        let head = files::read_prefix(&self.path(letter), HEAD_BYTES_MAX as u64)?;
        let (info, stored) = split_head(&head).ok_or_else(|| damaged(letter))?;
        Ok((info, stored.to_vec()))
    }

    /// Deletes a dead letter and syncs the directory.
    pub fn remove(&self, letter: &DeadLetter) -> io::Result<()> {
        fs::remove_file(self.path(letter))?;
        files::sync_dir(&self.dir)
    }

    /// Sets whether a dead letter is to be retried. The gateway picks up [`RetryMark::Requested`] within
    /// [`super::SCAN_INTERVAL`], or at its next start.
    pub fn mark(&self, letter: &DeadLetter, mark: RetryMark) -> io::Result<DeadLetter> {
        let marked = DeadLetter { mark, ..letter.clone() };
        fs::rename(self.path(letter), self.path(&marked))?;
        files::sync_dir(&self.dir)?;
        Ok(marked)
    }

    fn path(&self, letter: &DeadLetter) -> PathBuf {
        self.dir.join(letter.file())
    }
}

/// Splits a dead letter's file into its header and its stored event. Returns `None` if the header is damaged.
fn split_head(file: &[u8]) -> Option<(DeadLetterInfo, &[u8])> {
    let (json, stored) = HEAD_FORMAT.decode_start(file).ok()?;
    Some((serde_json::from_slice(json).ok()?, stored))
}

fn damaged(letter: &DeadLetter) -> io::Error {
    io::Error::other(format!("dead letter {} is damaged", letter.id()))
}

/// The dead letters of a running gateway, with a size limit and a cached listing.
#[derive(Debug)]
pub struct DeadLetters {
    letters: DeadLetterDir,
    /// Maximum total size on disk, in bytes. The newest dead letter is kept even if it is larger.
    bytes_max: u64,
    /// Counts dead letters that were evicted to make space for newer ones.
    dropped: Counter,
    /// Serializes the creation of dead letter files.
    writing: Mutex<()>,
    /// The directory listing from the last scan.
    cached: Mutex<Vec<DeadLetter>>,
    added: tokio::sync::Notify,
}

impl DeadLetters {
    pub fn new(letters: DeadLetterDir, bytes_max: u64, dropped: Counter) -> Self {
        let (writing, cached, added) = Default::default();
        let dead = Self { letters, bytes_max, dropped, writing, cached, added };
        dead.scan();
        dead
    }

    pub fn letters(&self) -> &DeadLetterDir {
        &self.letters
    }

    /// Returns the number of dead letters of `lane`, as of the last scan.
    pub fn count(&self, lane: &str) -> u64 {
        self.cached().iter().filter(|l| l.lane == lane).count() as u64
    }

    /// Returns the sequence numbers of the dead letters of `lane`, as of the last scan.
    pub fn sequences(&self, lane: &str) -> Vec<Seq> {
        self.cached().iter().filter(|l| l.lane == lane).map(|l| l.seq).collect()
    }

    /// Waits until there may be a dead letter. Only one task may wait. Cancel-safe.
    pub async fn wait_for_any(&self) {
        if self.cached().is_empty() {
            self.added.notified().await;
        }
    }

    /// Rescans the directory for external changes, and returns the dead letters that are marked for a retry. Performs
    /// blocking I/O.
    pub fn scan(&self) -> Vec<DeadLetter> {
        match self.letters.list() {
            Ok(letters) => {
                let again = letters.iter().filter(|l| l.mark == RetryMark::Requested).cloned().collect();
                *self.cached() = letters;
                again
            }
            Err(e) => {
                tracing::debug!(dir = %self.letters.dir().display(), error = %e, "cannot list the dead letters");
                Vec::new()
            }
        }
    }

    /// Durably writes a dead letter. Does nothing if the event already has one, as can happen after a crash.
    pub fn put(&self, lane: &str, stored: &StoredEvent, reason: &str, now_ms: i64) -> io::Result<()> {
        let _alone = self.writing.lock();
        let mut letters = self.letters.list()?;
        if letters.iter().any(|l| l.lane == lane && l.seq == stored.seq) {
            // A killed process may not have synced the letter's name, and the outbox is about to drop the event.
            return files::sync_dir(self.letters.dir());
        }
        files::create_dir_durable(self.letters.dir())?;
        let reason = reason.chars().take(REASON_CHARS_MAX).collect();
        let bytes = self.letters.encode(&format!("{lane}/{}", stored.seq), stored, reason, now_ms);
        let number = letters.last().map_or(0, |l| l.number) + 1;
        let letter = DeadLetter {
            number,
            lane: lane.to_owned(),
            seq: stored.seq,
            mark: RetryMark::None,
            bytes: bytes.len() as u64,
        };
        while !letters.is_empty() && letters.iter().map(DeadLetter::disk).sum::<u64>() + letter.disk() > self.bytes_max
        {
            self.drop_oldest(&mut letters)?;
        }
        loop {
            match files::replace(&self.letters.path(&letter), &bytes) {
                Err(e) if files::is_full(&e) && !letters.is_empty() => self.drop_oldest(&mut letters)?,
                written => break written?,
            }
        }
        letters.push(letter);
        *self.cached() = letters;
        self.added.notify_one();
        Ok(())
    }

    fn drop_oldest(&self, letters: &mut Vec<DeadLetter>) -> io::Result<()> {
        let oldest = letters.remove(0);
        files::remove_if_exists(&self.letters.path(&oldest))?;
        self.dropped.inc();
        tracing::error!(
            lane = oldest.lane,
            seq = oldest.seq,
            "deleted the oldest dead letter to make space for a new one"
        );
        Ok(())
    }

    fn cached(&self) -> MutexGuard<'_, Vec<DeadLetter>> {
        self.cached.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::super::codec::tests::codec;
    use super::super::keys::add_key;
    use super::*;
    use crate::native::faults;
    use tidegate_common::formats::{Sample, Unknown};

    fn stored(seq: Seq, bytes: usize) -> StoredEvent {
        StoredEvent { seq, accepted_ms: 7, record: vec![b'x'; bytes].into() }
    }

    fn dead_in(dir: &Path, bytes_max: u64, dropped: Counter) -> DeadLetters {
        DeadLetters::new(DeadLetterDir::of(dir, Codec::default()), bytes_max, dropped)
    }

    fn ids(dead: &DeadLetters) -> Vec<String> {
        dead.letters().list().unwrap().iter().map(DeadLetter::id).collect()
    }

    #[test]
    fn dead_letter_is_written_once_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let dead = dead_in(dir.path(), 1 << 20, Counter::default());
        assert_eq!(ids(&dead), [""; 0]);
        dead.put("a-1", &stored(12, 5000), "too large\nby far", 9).unwrap();
        dead.put("a-1", &stored(12, 5000), "again", 10).unwrap();
        dead.put("b", &stored(3, 0), "", 10).unwrap();
        assert_eq!((ids(&dead), dead.count("a-1")), (vec!["a-1/12".to_owned(), "b/3".to_owned()], 1));
        let letter = &dead.letters().list().unwrap()[0];
        let about = DeadLetterInfo { reason: "too large\nby far".into(), at_ms: 9, accepted_ms: 7, sealed: None };
        let opened = dead.letters().open(letter).unwrap();
        assert_eq!((opened.info, opened.record.len()), (about.clone(), 5000));
        assert_eq!(dead.letters().info(letter).unwrap(), about);
    }

    #[test]
    fn existing_dead_letter_is_synced_before_it_counts() {
        let dir = tempfile::tempdir().unwrap();
        let dead = dead_in(dir.path(), 1 << 20, Counter::default());
        dead.put("a", &stored(1, 10), "r", 0).unwrap();
        let inode = fs::metadata(dead.letters().dir()).unwrap().ino();
        faults::watch(inode);
        dead.put("a", &stored(1, 10), "r", 0).unwrap();
        assert!(faults::syncs(inode) > 0);
    }

    #[test]
    fn dead_letter_scan_detects_external_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let dead = dead_in(dir.path(), 1 << 20, Counter::default());
        (1..=3).for_each(|seq| dead.put("a", &stored(seq, 10), "r", 0).unwrap());
        let letters = DeadLetterDir::of(dir.path(), Codec::default());
        let all = letters.list().unwrap();
        letters.remove(&all[0]).unwrap();
        let marked = letters.mark(&all[2], RetryMark::Requested).unwrap();
        // A partial file left by a crash is not a dead letter.
        fs::write(letters.dir().join("0000000000000009-9-a.new"), "").unwrap();
        assert_eq!(dead.scan(), std::slice::from_ref(&marked));
        assert_eq!(dead.count("a"), 2);
        // Writing a marked dead letter again creates no duplicate.
        dead.put("a", &stored(3, 10), "r", 0).unwrap();
        assert_eq!(dead.count("a"), 2);
        let taken = letters.mark(&marked, RetryMark::Started).unwrap();
        assert_eq!((dead.scan(), dead.count("a")), (vec![], 2));
        assert_eq!(letters.list().unwrap()[1], taken);
    }

    #[test]
    fn dead_letter_limit_evicts_oldest_but_keeps_at_least_one() {
        let dir = tempfile::tempdir().unwrap();
        let dropped = Counter::default();
        let dead = dead_in(dir.path(), 4 * PAGE_BYTES, dropped.clone());
        (1..=6).for_each(|seq| dead.put("a", &stored(seq, 10), "r", 0).unwrap());
        assert_eq!(ids(&dead), ["a/3", "a/4", "a/5", "a/6"]);
        dead.put("a", &stored(7, 5000), "r", 0).unwrap();
        assert_eq!((ids(&dead), dropped.get()), (vec!["a/5".to_owned(), "a/6".into(), "a/7".into()], 4));
        dead.put("a", &stored(8, 100_000), "r", 0).unwrap();
        assert_eq!(ids(&dead), ["a/8"]);
    }

    #[test]
    fn encrypted_dead_letter_requires_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        add_key(&key).unwrap();
        for compress in [false, true] {
            let letters = DeadLetterDir::of(dir.path(), codec(compress, Some(&key)));
            let dead = DeadLetters::new(letters, 1 << 20, Counter::default());
            dead.put("a", &stored(1 + u64::from(compress), 5000), "r", 0).unwrap();
            let letter = dead.letters().list().unwrap().pop().unwrap();
            assert!(letter.bytes < if compress { 300 } else { 5300 });
            assert_eq!(dead.letters().open(&letter).unwrap().record, stored(1, 5000).record);
            assert!(!fs::read(dead.letters().path(&letter)).unwrap().windows(20).any(|bytes| bytes == [b'x'; 20]));
            let error = DeadLetterDir::of(dir.path(), Codec::default()).open(&letter).unwrap_err().to_string();
            assert!(error.contains("missing from outbox.key_file"), "{error}");
        }
    }

    #[test]
    fn damaged_dead_letter_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let dead = dead_in(dir.path(), 1 << 20, Counter::default());
        dead.put("a", &stored(1, 10), "r", 0).unwrap();
        let letter = &dead.letters().list().unwrap()[0];
        let path = dead.letters().path(letter);
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(dead.letters().open(letter).unwrap_err().to_string().contains("a/1 is damaged"));
    }

    #[test]
    fn dead_letter_keeps_its_format_and_its_name() {
        Sample::named("dead-letter.json").check_state_file::<DeadLetterInfo>(HEAD_FORMAT, Unknown::Ignored);
        for name in ["0000000000000003-7-alarms", "0000000000000003-7-alarms.again", "0000000000000003-7-alarms.taken"]
        {
            let letter = DeadLetter::parse(name, 0).unwrap();
            assert_eq!((letter.id().as_str(), letter.file().as_str()), ("alarms/7", name));
        }
    }
}
