//! Imports events exported from another outbox. Skips events that are already stored, were imported earlier, or occur
//! twice.

use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::path::Path;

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

/// Lists of imported events in formats that this Tidegate cannot read. Ignoring one could import events twice.
const UNSUPPORTED_FILES: [&str; 2] = ["imported_names", "imported"];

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
    let mut name = [0; HASH_BYTES];
    hasher.finalize_xof().fill(&mut name);
    name
}

pub struct Import {
    pub outbox: Outbox,
    seen: HashSet<EventHash>,
    hash_file: File,
}

impl Import {
    /// Opens or creates the outbox of `config` exclusively. Eviction is disabled during the import.
    pub fn start(config: &EdgeConfig) -> Result<Self, OpenError> {
        let data = &config.gateway.data_dir;
        let dir = data.join(DIR);
        if let Some(path) = UNSUPPORTED_FILES.map(|file| dir.join(file)).iter().find(|path| path.exists()) {
            return Err(OpenError(format!(
                "{} lists imported events in an unsupported format; finish that import with the Tidegate that \
                 started it, then delete the file",
                path.display()
            )));
        }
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
        let path = dir.join(FILE);
        let hash_file =
            open(&path, &mut seen).map_err(|e| OpenError(format!("cannot open {}: {e}", path.display())))?;
        Ok(Self { outbox, seen, hash_file })
    }

    /// Returns whether `event` has not been seen before, and records it as seen.
    pub fn is_new(&mut self, event: &Event) -> bool {
        self.seen.insert(event_hash(&Content::of(event)))
    }

    /// Appends `events` to `lane` atomically and durably.
    pub async fn append(&mut self, lane: &str, events: Vec<Event>) -> Result<(), AppendError> {
        let disk = |reason: String| AppendError::Disk { lane: lane.to_owned(), reason };
        let names: Vec<u8> = events.iter().flat_map(|event| event_hash(&Content::of(event))).collect();
        let writer = self.outbox.writer(lane).ok_or_else(|| disk("the lane does not exist".into()))?;
        let mut batch = writer.batch();
        events.iter().try_for_each(|event| batch.push(event))?;
        batch.settle_times();
        if !batch.is_empty() {
            batch.submit()?.await?;
        }
        // The hashes can be written second: the outbox itself identifies these events until the gateway runs and
        // delivers them.
        let noted = self.hash_file.write_all(&names).and_then(|()| self.hash_file.sync_data());
        noted.map_err(|e| disk(format!("{FILE}: {e}")))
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

fn open(path: &Path, known: &mut HashSet<EventHash>) -> io::Result<File> {
    files::sync_inherited(path);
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
    use tidegate_common::formats::Sample;

    /// After a power failure, the next run knows every imported event except those of the last group.
    #[tokio::test]
    async fn outbox_import_syncs_its_list_of_imported_events_after_each_batch() {
        let (_dir, config) = config(&["a"]);
        let mut import = Import::start(&config).unwrap();
        let inode = import.hash_file.metadata().unwrap().ino();
        faults::watch(inode);
        for group in 1..=3_u64 {
            import.append("a", vec![sample(&group.to_string())]).await.unwrap();
            assert!(faults::syncs(inode) >= group, "group {group}");
        }
        import.close().await;
    }

    #[test]
    fn hashes_of_a_killed_import_are_synced_before_they_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        fs::write(&path, [1_u8; HASH_BYTES]).unwrap();
        let inode = fs::metadata(&path).unwrap().ino();
        faults::watch(inode);
        open(&path, &mut HashSet::new()).unwrap();
        assert!(faults::syncs(inode) > 0);
    }

    /// The outbox acknowledged both events in each case: from two devices, and from one device that restarts its IDs at
    /// 1.
    #[tokio::test]
    async fn import_keeps_different_events_with_same_source_and_id() {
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
            let _ = fs::remove_dir_all(config.gateway.data_dir.join(DIR).join("a"));
        }
    }

    #[tokio::test]
    async fn outbox_import_refuses_to_start_if_import_history_has_unknown_format() {
        let (_dir, config) = config(&["a"]);
        Import::start(&config).unwrap().close().await;
        fs::write(config.gateway.data_dir.join(DIR).join("imported"), [0; HASH_BYTES]).unwrap();
        let error = Import::start(&config).err().unwrap().to_string();
        assert!(error.ends_with("then delete the file"), "{error}");
    }

    #[test]
    fn hash_of_an_imported_event_never_changes() {
        Sample::named("imported-events.hex").check_records([event_hash(&Content::of(&sample("1")))]);
    }
}
