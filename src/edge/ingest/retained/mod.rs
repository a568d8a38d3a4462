//! Recognizes retained messages that another broker replays, so that they are marked and stored only once.
//!
//! On the connection of a `[[bridge]]`, only replays have the retain flag (MQTT 3.1.1 §3.3.1.3).
//!
//! The messages of all clients are live, also those of another broker's bridge. Mosquitto 2.0.11 sets the flag on
//! queued, live and replayed messages alike, so dropping a repeated value could lose an acknowledged reading.

mod table;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use tidegate_common::event::content::RETAINED;
use tidegate_common::event::{EXTENSIONS_MAX, Event};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::{files, quarantine};
use tidegate_mqtt::broker::record::AppMessage;

pub use table::{Age, Arrival};
use table::{Evidence, FILE_BYTES_MAX, Table, Unsaved, Value};

/// Name of the file in the data directory that records the last value of each bridged MQTT topic.
const FILE: &str = "bridge-values";

/// Delay before the last values of bridged topics are saved, so that a burst of replayed messages shares one write.
const SAVE_DELAY: Duration = Duration::from_secs(1);

/// Minimum interval between saves of the last values of bridged topics. Limits disk wear, together with
/// [`SAVE_BYTES_PER_S`].
///
/// It applies only to changes from live messages.
const SAVE_PAUSE: Duration = Duration::from_secs(60);
const SAVE_BYTES_PER_S: usize = 256;

/// The last value of each bridged topic. It survives restarts. Cheap to clone.
#[derive(Clone)]
pub struct LastValues(Arc<Shared>);

struct Shared {
    path: PathBuf,
    table: Mutex<Table>,
    /// Notified when saving the table has become more urgent.
    changed: Notify,
    next_reader: AtomicU64,
}

impl LastValues {
    /// Reads the table, or starts an empty one if its file is missing or damaged. Performs blocking I/O.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let table = quarantine::load(&path, FILE_BYTES_MAX as u64, Table::decode).unwrap_or_default();
        Self(Arc::new(Shared {
            path,
            table: Mutex::new(table),
            changed: Notify::new(),
            next_reader: AtomicU64::new(1),
        }))
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table();
        let before = table.unsaved;
        let result = change(&mut table);
        if table.unsaved > before {
            self.0.changed.notify_one();
        }
        result
    }

    pub fn of_bridge(&self, name: &str) -> ReplayDetector {
        let reader = self.0.next_reader.fetch_add(1, Ordering::Relaxed);
        ReplayDetector { values: self.clone(), sender: format!("\0{name}\0"), reader }
    }

    /// Records that these messages have reached the outbox.
    pub fn stored<'a>(&self, arrivals: impl IntoIterator<Item = &'a Arrival>) {
        self.change(|table| arrivals.into_iter().for_each(|arrival| table.stored(arrival)));
    }

    /// Saves changes until `stopping` is canceled.
    pub async fn keep_saved(self, stopping: CancellationToken) {
        let mut live_values_due = Instant::now();
        while stopping.run_until_cancelled(self.save_due(live_values_due)).await.is_some() {
            let bytes = self.save().await;
            let pause = Duration::from_secs((bytes / SAVE_BYTES_PER_S) as u64);
            live_values_due = Instant::now() + pause.max(SAVE_PAUSE);
        }
    }

    async fn save_due(&self, live_values_due: Instant) {
        loop {
            let unsaved = self.table().unsaved;
            match unsaved {
                Unsaved::Nothing => self.0.changed.notified().await,
                Unsaved::LiveValues if Instant::now() < live_values_due => {
                    let _ = timeout_at(live_values_due, self.0.changed.notified()).await;
                }
                Unsaved::LiveValues | Unsaved::Replays => return sleep(SAVE_DELAY).await,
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
        let path = self.0.path.clone();
        let bytes = file.len();
        if let Ok(Err(error)) = spawn_blocking(move || files::replace(&path, &file)).await {
            let path = self.0.path.display();
            tracing::warn!(
                %path,
                %error,
                "cannot save the file used to deduplicate retained messages from MQTT bridges; some may be stored \
                 twice"
            );
            let mut table = self.table();
            table.unsaved = table.unsaved.max(Unsaved::LiveValues);
        }
        bytes
    }
}

/// Detects retained messages that the remote broker of one `[[bridge]]` replays when the bridge subscribes.
pub struct ReplayDetector {
    values: LastValues,
    /// The prefix that separates this sender's topics from those of others.
    sender: String,
    reader: u64,
}

impl ReplayDetector {
    /// Determines whether a bridged message is new or a replayed retained message. Call it once per message, in order
    /// of arrival.
    pub fn arrive(&self, message: &AppMessage) -> Arrival {
        let value = Value::new(self.sender.as_bytes(), message);
        let evidence = if message.retain { Evidence::Replay } else { Evidence::Live };
        self.values.change(|table| table.arrive(self.reader, value, evidence))
    }
}

/// Adds the attribute that marks an event as coming from a replayed retained message, if the event has room for it.
pub fn mark(event: &mut Event) {
    event.extensions.retain(|(name, _)| name != RETAINED);
    if event.extensions.len() < EXTENSIONS_MAX {
        event.extensions.push((RETAINED.to_owned(), "true".to_owned()));
    }
}
