//! Recognizes retained messages that another broker replays, so that they are marked and stored only once.
//!
//! | sender | replay | evidence |
//! |---|---|---|
//! | a `[[bridge]]` | for each new subscription or session | Only replays have the retain flag (MQTT 3.1.1 §3.3.1.3). |
//! | another broker's bridge | on each connection | Live messages have the flag too, but replays come in the first burst. |
//!
//! The messages of all other clients are live, whatever their flag. A sensor may well report the same value again.

mod table;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use tidegate_common::event::content::RETAINED;
use tidegate_common::event::{EXTENSIONS_MAX, Event};
use tidegate_common::sys::files;
use tidegate_mqtt::broker::record::AppMessage;

pub use table::{Age, Arrival};
use table::{Evidence, FILE_BYTES_MAX, Table, Unsaved, Value};

/// Name of the table's file in the data directory.
const FILE: &str = "bridge-values";

/// Interval at which the table is checked for changes. Replays are saved at the next check.
const SAVE_CHECK: Duration = Duration::from_secs(1);

/// Minimum time between two saves of live values. Together with [`SAVE_BYTES_PER_S`], it limits the wear of the disk.
const SAVE_PAUSE: Duration = Duration::from_secs(60);
const SAVE_BYTES_PER_S: usize = 256;

/// A pause of this length ends the first burst of another broker's bridge.
const BURST_GAP: Duration = Duration::from_secs(1);

/// Maximum duration of that burst, for a bridge that never pauses.
const BURST_MAX: Duration = Duration::from_secs(60);

/// The last value of each bridged topic. It survives restarts. Cheap to clone.
#[derive(Clone)]
pub struct LastValues(Arc<Shared>);

struct Shared {
    path: PathBuf,
    table: Mutex<Table>,
    next_reader: AtomicU64,
}

impl LastValues {
    /// Reads the table, or starts an empty one if its file is missing or damaged. Performs blocking I/O.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let table = match files::read_prefix(&path, FILE_BYTES_MAX as u64) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Table::default(),
            read => read.ok().and_then(|file| Table::decode(&file)).unwrap_or_else(|| {
                let path = path.display();
                tracing::warn!(%path, "cannot read the last values of bridges; retained messages may be stored again");
                Table::default()
            }),
        };
        Self(Arc::new(Shared { path, table: Mutex::new(table), next_reader: AtomicU64::new(1) }))
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the detector for the `[[bridge]]` called `name`.
    pub fn of_bridge(&self, name: &str) -> ReplayDetector {
        self.detector(format!("\0{name}\0"))
    }

    /// Returns the detector for a new connection from another broker's bridge.
    pub fn of_incoming_bridge(&self, device: &str, client: &str) -> IncomingBridge {
        let now = Instant::now();
        let detector = self.detector(format!("\u{1}{device}\0{client}\0"));
        IncomingBridge { detector, connected_at: now, burst_end: now + BURST_GAP }
    }

    fn detector(&self, sender: String) -> ReplayDetector {
        ReplayDetector { values: self.clone(), sender, reader: self.0.next_reader.fetch_add(1, Ordering::Relaxed) }
    }

    /// Records that these messages have reached the outbox.
    pub fn stored<'a>(&self, arrivals: impl IntoIterator<Item = &'a Arrival>) {
        let mut table = self.table();
        arrivals.into_iter().for_each(|arrival| table.stored(arrival));
    }

    /// Saves changes until `stopping` is canceled.
    pub async fn keep_saved(self, stopping: CancellationToken) {
        let mut live_values_due = Instant::now();
        while stopping.run_until_cancelled(sleep(SAVE_CHECK)).await.is_some() {
            let unsaved = self.table().unsaved;
            if unsaved == Unsaved::Replays || unsaved == Unsaved::LiveValues && Instant::now() >= live_values_due {
                let bytes = self.save().await;
                let pause = Duration::from_secs((bytes / SAVE_BYTES_PER_S) as u64);
                live_values_due = Instant::now() + pause.max(SAVE_PAUSE);
            }
        }
    }

    /// Writes the table if it has changed, and returns its size in bytes. A failure is logged.
    pub async fn save(&self) -> usize {
        let file = {
            let mut table = self.table();
            if std::mem::take(&mut table.unsaved) == Unsaved::Nothing {
                return 0;
            }
            table.encode()
        };
        let (path, bytes) = (self.0.path.clone(), file.len());
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || files::replace(&path, &file)).await {
            let path = self.0.path.display();
            tracing::warn!(%path, %error, "cannot save the last values of bridges; retained messages may be stored again");
            let mut table = self.table();
            table.unsaved = table.unsaved.max(Unsaved::LiveValues);
        }
        bytes
    }
}

/// The classifier for the messages of one `[[bridge]]`.
pub struct ReplayDetector {
    values: LastValues,
    /// The prefix that separates this sender's topics from those of others.
    sender: String,
    reader: u64,
}

impl ReplayDetector {
    /// Classifies a message. Call it once per message, in order of arrival.
    pub fn arrive(&self, message: &AppMessage) -> Arrival {
        self.classify(message, if message.retain { Evidence::Replay } else { Evidence::Live })
    }

    fn classify(&self, message: &AppMessage, evidence: Evidence) -> Arrival {
        let value = Value::new(self.sender.as_bytes(), message);
        self.values.table().arrive(self.reader, value, evidence)
    }
}

/// The classifier for one connection from another broker's bridge.
pub struct IncomingBridge {
    detector: ReplayDetector,
    connected_at: Instant,
    burst_end: Instant,
}

impl IncomingBridge {
    /// Classifies a message that was read at `now`. Returns `None` if it lacks the retain flag.
    pub fn arrive(&mut self, message: &AppMessage, now: Instant) -> Option<Arrival> {
        let is_in_burst = self.extend_burst(now, now);
        // An empty message deletes a retained one, so it is never a replay.
        let evidence = if is_in_burst && !message.payload.is_empty() { Evidence::Unclear } else { Evidence::Live };
        message.retain.then(|| self.detector.classify(message, evidence))
    }

    /// Continues the burst from `now` if a message that was read at `read_at` belongs to it. Returns whether it does.
    ///
    /// Call this for each commit too, because the bridge pauses while it waits for acknowledgments.
    pub fn extend_burst(&mut self, read_at: Instant, now: Instant) -> bool {
        let is_in_burst = read_at < self.burst_end;
        if is_in_burst {
            self.burst_end = (now + BURST_GAP).min(self.connected_at + BURST_MAX);
        }
        is_in_burst
    }
}

/// Marks an event as a replay, unless it has no room for another attribute.
pub fn mark(event: &mut Event) {
    event.extensions.retain(|(name, _)| name != RETAINED);
    if event.extensions.len() < EXTENSIONS_MAX {
        event.extensions.push((RETAINED.to_owned(), "true".to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_mqtt::packet::QoS;

    #[tokio::test(start_paused = true)]
    async fn the_first_burst_ends_at_a_pause_or_at_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let replays = |times_ms: Vec<u64>| {
            let mut bridge = LastValues::open(dir.path()).of_incoming_bridge("", "b");
            let is_replay = |ms: &u64| {
                let message = AppMessage::new(ms.to_string().into(), QoS::AtLeastOnce, true, "1".into());
                bridge.arrive(&message, Instant::now() + Duration::from_millis(*ms)).unwrap().age == Age::Replay
            };
            times_ms.into_iter().filter(is_replay).collect::<Vec<_>>()
        };
        assert_eq!(replays(vec![900, 1800, 2900, 3000]), [900, 1800]);
        assert_eq!(replays((0..100_000).step_by(500).collect()).last(), Some(&59_500));
    }
}
