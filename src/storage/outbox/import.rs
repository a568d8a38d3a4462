//! Imports events exported from another outbox. Skips events that are already stored, were imported earlier, or occur
//! twice.

use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::offline::{EventSelection, OfflineOutbox};
use super::{AppendError, Codec, DIR, OpenError, Outbox};
use tidegate_common::event::content::Content;
use tidegate_common::event::{Event, record};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_config::EdgeConfig;

/// Name of the file that lists the hashes of all imported events.
const FILE: &str = "imported_events";

/// Files in which earlier releases listed the hashes of imported events. They are read only to resume an unfinished
/// import. Their hashes cover only key, source and ID, or source and ID, so different events can collide.
const LEGACY_FILES: [&str; 2] = ["imported_names", "imported"];

/// Maximum age of an import progress file left by an earlier release. An older file is ignored and deleted.
const LEGACY_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

const HASH_BYTES: usize = 16;

/// Maximum number of hashes kept (16 MiB). The oldest are dropped first.
const HASHES_MAX: usize = 1 << 20;

/// A 128-bit hash of an event's content, used to skip events that were already imported. It covers the same fields as
/// normal deduplication.
type EventHash = [u8; HASH_BYTES];

fn event_hash(content: &Content<'_>) -> EventHash {
    let mut hasher = blake3::Hasher::new();
    content.feed(|part| {
        hasher.update(part);
    });
    finalize_hash(&hasher)
}

fn legacy_hashes(event: &Event) -> [EventHash; 2] {
    let (key, source) = (event.key(), event.source.as_str());
    [&[key, source][..], &[source]].map(|parts| {
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part.as_bytes());
        }
        hasher.update(event.id.as_bytes());
        finalize_hash(&hasher)
    })
}

fn finalize_hash(hasher: &blake3::Hasher) -> EventHash {
    let mut name = [0; HASH_BYTES];
    hasher.finalize_xof().fill(&mut name);
    name
}

pub struct Import {
    pub outbox: Outbox,
    /// Number of events skipped because an earlier release appears to have imported them.
    ///
    /// The match compares at most subject, source and ID, so it is not exact.
    pub legacy_matches: u64,
    seen: HashSet<EventHash>,
    legacy_seen: HashSet<EventHash>,
    hash_file: File,
    legacy_paths: [PathBuf; 2],
}

impl Import {
    /// Opens or creates the outbox of `config` exclusively. Eviction is disabled during the import.
    pub fn start(config: &EdgeConfig) -> Result<Self, OpenError> {
        let data = &config.node.data_dir;
        let mut seen = HashSet::new();
        if let Some(stopped) = OfflineOutbox::open(data, Codec::new(&config.outbox)?)? {
            for lane in stopped.lanes() {
                let note = |stored: &super::StoredEvent| {
                    if let Ok((event, _)) = record::decode(&stored.record) {
                        seen.extend(Content::of_stored(&event).each_ref().map(event_hash));
                    }
                    ControlFlow::Continue(())
                };
                stopped.read(&lane, 1, EventSelection::All, note).map_err(|e| OpenError(e.to_string()))?;
            }
        }
        let clock = Clock::system();
        let outbox = Outbox::open(config, &clock, &Metrics::default())?;
        outbox.set_policies(&[]);
        let dir = data.join(DIR);
        let (path, legacy_paths) = (dir.join(FILE), LEGACY_FILES.map(|file| dir.join(file)));
        let failed = |path: &Path, e: io::Error| OpenError(format!("cannot open {}: {e}", path.display()));
        let hash_file = open(&path, &mut seen).map_err(|e| failed(&path, e))?;
        let mut legacy_seen = HashSet::new();
        for path in &legacy_paths {
            legacy_seen.extend(read_legacy(path, clock.unix_ms()).map_err(|e| failed(path, e))?);
        }
        Ok(Self { outbox, legacy_matches: 0, seen, legacy_seen, hash_file, legacy_paths })
    }

    /// Returns whether `event` has not been seen before, and records it as seen.
    pub fn is_new(&mut self, event: &Event) -> bool {
        let is_new = self.seen.insert(event_hash(&Content::of(event)));
        let was_before = is_new && legacy_hashes(event).iter().any(|name| self.legacy_seen.contains(name));
        self.legacy_matches += u64::from(was_before);
        is_new && !was_before
    }

    /// Appends `events` to `lane` atomically and durably.
    pub async fn append(&mut self, lane: &str, events: Vec<Event>) -> Result<(), AppendError> {
        let disk = |reason: String| AppendError::Disk { lane: lane.to_owned(), reason };
        let names: Vec<u8> = events.iter().flat_map(|event| event_hash(&Content::of(event))).collect();
        let writer = self.outbox.writer(lane).ok_or_else(|| disk("the lane does not exist".into()))?;
        writer.append(events).await?;
        // The hashes can be written second: the outbox itself identifies these events until the gateway runs and
        // delivers them.
        let noted = self.hash_file.write_all(&names).and_then(|()| self.hash_file.sync_data());
        noted.map_err(|e| disk(format!("{FILE}: {e}")))
    }

    /// Removes the legacy hash files after all events were imported.
    pub fn complete(&self) -> io::Result<()> {
        self.legacy_paths.iter().try_for_each(|path| files::remove_if_exists(path))
    }

    pub async fn close(self) {
        self.outbox.close().await;
    }
}

fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some),
    }
}

/// Reads the hashes in one of the [`LEGACY_FILES`]. Deletes the file instead if it is too old.
fn read_legacy(path: &Path, now_ms: i64) -> io::Result<HashSet<EventHash>> {
    let Some(bytes) = read(path)? else { return Ok(HashSet::new()) };
    let written = fs::metadata(path)?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = Duration::from_millis(u64::try_from(now_ms).unwrap_or_default());
    if now.saturating_sub(written) > LEGACY_AGE_MAX {
        files::remove_if_exists(path)?;
        return Ok(HashSet::new());
    }
    Ok(bytes.as_chunks::<HASH_BYTES>().0.iter().copied().collect())
}

fn open(path: &Path, known: &mut HashSet<EventHash>) -> io::Result<File> {
    let bytes = match read(path)? {
        Some(bytes) => bytes,
        None => {
            files::replace(path, &[])?; // makes the directory entry durable
            Vec::new()
        }
    };
    let (names, torn) = bytes.as_chunks::<HASH_BYTES>();
    let kept = &names[names.len().saturating_sub(HASHES_MAX)..];
    known.extend(kept);
    if kept.len() < names.len() || !torn.is_empty() {
        files::replace(path, kept.as_flattened())?;
    }
    OpenOptions::new().append(true).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::super::testing::config;
    use super::*;
    use crate::native::faults;
    use tidegate_common::event::testing::sample;

    /// After a power failure, the next run knows every imported event except those of the last group.
    #[tokio::test]
    async fn the_names_of_each_group_are_on_the_disk_before_the_next() {
        let (_dir, config) = config(&["a"]);
        let mut import = Import::start(&config).unwrap();
        faults::watch(import.hash_file.metadata().unwrap().ino());
        for group in 1..=3_u64 {
            import.append("a", vec![sample(&group.to_string())]).await.unwrap();
            assert!(faults::syncs() >= group, "group {group}");
        }
        import.close().await;
    }

    /// The outbox acknowledged both events in each case: from two devices, and from one device that restarts its IDs at
    /// 1.
    #[tokio::test]
    async fn different_events_with_one_source_and_id_are_all_taken() {
        different_events(|device| Event { subject: Some(device.to_owned()), ..sample("1") }).await;
        different_events(|reading| Event { data: reading.as_bytes().to_vec().into(), ..sample("1") }).await;
    }

    async fn different_events(of: impl Fn(&str) -> Event) {
        let (_dir, config) = config(&["a"]);
        let mut import = Import::start(&config).unwrap();
        assert_eq!(["x", "y", "x"].map(|event| import.is_new(&of(event))), [true, true, false]);
        import.append("a", vec![of("x"), of("y")]).await.unwrap();
        import.close().await;
        // The next run recognizes the events from the lane, and after delivery from the hash file.
        for _ in 0..2 {
            let mut import = Import::start(&config).unwrap();
            assert_eq!(["x", "y", "z"].map(|event| import.is_new(&of(event))), [false, false, true]);
            import.close().await;
            let _ = fs::remove_dir_all(config.node.data_dir.join(DIR).join("a"));
        }
    }

    #[tokio::test]
    async fn what_an_earlier_version_imported_is_known() {
        let (_dir, config) = config(&["a"]);
        Import::start(&config).unwrap().close().await;
        let of_sample_1 = 0xd1ff_45bd_1056_0747_3ec7_37ea_1c55_34f1_u128;
        fs::write(config.node.data_dir.join(DIR).join("imported"), of_sample_1.to_be_bytes()).unwrap();
        let mut import = Import::start(&config).unwrap();
        assert_eq!(["1", "2"].map(|id| import.is_new(&sample(id))), [false, true]);
        import.close().await;
    }

    /// The hashes of the earlier release are ambiguous: different events can have the same one.
    #[tokio::test]
    async fn what_an_earlier_version_imported_counts_for_a_week_and_until_an_import_is_complete() {
        let (_dir, config) = config(&["a"]);
        Import::start(&config).unwrap().close().await;
        let is_new = async |complete: bool| {
            let mut import = Import::start(&config).unwrap();
            let is_new = import.is_new(&sample("1"));
            assert_eq!(import.legacy_matches, u64::from(!is_new));
            if complete {
                import.complete().unwrap();
            }
            import.close().await;
            is_new
        };
        for ((file, name), days) in
            LEGACY_FILES.into_iter().zip(legacy_hashes(&sample("1"))).flat_map(|before| [(before, 6), (before, 8)])
        {
            let path = config.node.data_dir.join(DIR).join(file);
            fs::write(&path, name).unwrap();
            let file = File::options().write(true).open(&path).unwrap();
            let written = file.metadata().unwrap().modified().unwrap() - Duration::from_secs(days * 86_400);
            file.set_modified(written).unwrap();
            assert_eq!([is_new(false).await, is_new(true).await, is_new(false).await], [days > 7, days > 7, true]);
            assert!(!path.exists());
        }
    }
}
