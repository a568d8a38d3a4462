//! Holds the messages that the gateway refuses but cannot say so, until they are allowed.
//!
//! MQTT 3.1.1 has no negative acknowledgment, and a client that is disconnected sends the same message again, ahead of
//! all others. So the gateway acknowledges it. A permission or a mapping that comes later can still make it an event.
//!
//! ```text
//! connection ─► table [pure]: shares, totals ─► journal (fdatasync) ─► PUBACK, PUBREC
//!                 ├─► release ─► events ─► outbox
//!                 └─► heartbeat ─► audit
//! ```
//! Architecture invariant: a refused message is acknowledged only once it is held or counted on disk. Nothing here
//! passes a message to a subscriber.

mod events;
mod record;
mod release;
mod table;

use std::path::PathBuf;
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::losses::{self, LossKind};
use record::{Arrival, Record, SinceBoot};
use table::{HeldTable, Key, Recovery};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::machine;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;
use tidegate_fleet::refused::RefusedStatus;
use tidegate_storage::journal::running_timeline::RunningTimeline;
use tidegate_storage::journal::timeline::{TimeSample, TimelineState};
use tidegate_storage::journal::{AppendError, Journal, JournalError, JournalMetrics, OpenError, Position, Settings};
use tidegate_storage::outbox::Codec;
use tidegate_storage::persisted::{self, JournaledState, PersistentState};

pub(crate) use record::HeldMessage;
pub use release::ReleaseContext;
pub(crate) use table::DropReason;

/// The name of the journal, and of its directory within the data directory.
pub const JOURNAL: &str = "refused";

/// Pause between attempts to open or compact the journal, which a full disk can prevent.
const DISK_RETRY: Duration = Duration::from_secs(10);

static BOOT_ID: LazyLock<String> = LazyLock::new(|| machine::boot_id().unwrap_or_default());

/// The store of this process, so that a bridge can count here as it does in [`losses`].
static OF_PROCESS: Mutex<Weak<Inner>> = Mutex::new(Weak::new());

/// A handle to the gateway's refused messages. Cheap to clone.
#[derive(Clone)]
pub struct RefusedMessages(Arc<Inner>);

/// What becomes of one refused message.
pub(crate) enum Disposal {
    Hold {
        message: HeldMessage,
        /// Whether its ID stays the same if the sender transmits it again.
        may_be_repeat: bool,
    },
    Drop(DropReason),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HoldError {
    #[error("the journal of refused messages cannot be opened")]
    NotOpen,
    #[error(transparent)]
    Append(#[from] AppendError),
    #[error(transparent)]
    Journal(#[from] JournalError),
}

struct Inner {
    dir: PathBuf,
    settings: Settings,
    metrics: JournalMetrics,
    codec: Arc<Codec>,
    clock: Clock,
    state: OnceLock<PersistentState<State>>,
}

struct State {
    table: HeldTable,
    codec: Arc<Codec>,
}

impl RefusedMessages {
    /// Opens the journal with blocking I/O. If that fails, the gateway still starts, but acknowledges no refused message.
    pub fn open(config: &EdgeConfig, codec: Codec, clock: &Clock, metrics: JournalMetrics) -> Self {
        let inner = Inner {
            dir: config.gateway.data_dir.join(JOURNAL),
            settings: persisted::settings(config.outbox.durability == Durability::Disk, table::BYTES_MAX as u64),
            metrics,
            codec: Arc::new(codec),
            clock: clock.clone(),
            state: OnceLock::new(),
        };
        if let Err(error) = inner.open() {
            tracing::error!(%error, "cannot hold refused MQTT messages; their senders are disconnected meanwhile");
        }
        let store = Self(Arc::new(inner));
        *OF_PROCESS.lock() = Arc::downgrade(&store.0);
        store
    }

    /// Compacts the journal, and stores the messages that are allowed, until `tasks` stops.
    pub fn start(&self, tasks: &Tasks, context: ReleaseContext) {
        let inner = self.0.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("refused messages", async move {
            let work = async {
                let state = wait_until_open(&inner).await;
                tokio::join!(compact(state), release::run(state, &inner.clock, context));
            };
            stopping.run_until_cancelled(work).await;
        });
    }

    /// Returns `None` if no acknowledged message is held or was dropped.
    pub fn status(&self) -> Option<RefusedStatus> {
        self.0.state.get()?.lock().table.status()
    }

    pub async fn close(&self) {
        if let Some(state) = self.0.state.get() {
            state.close("refused messages").await;
        }
    }

    /// Returns the time of a message that arrives now.
    pub(crate) fn arrival(&self) -> Arrival {
        let clock = &self.0.clock;
        if let Some(unix_ms) = clock.trusted_ms() {
            return Arrival { unix_ms, since_boot: None };
        }
        let since_boot = SinceBoot { boot_id: BOOT_ID.clone(), running_ms: clock.running_ms() };
        Arrival { unix_ms: clock.unix_ms(), since_boot: Some(since_boot) }
    }

    /// Holds or counts messages, without waiting for the disk. Returns the position for [`Self::confirm`], and the
    /// number of messages that found no room or had to make some.
    pub(crate) fn record(&self, refusals: Vec<Disposal>) -> Result<(Position, u64), HoldError> {
        let state = self.0.state.get().ok_or(HoldError::NotOpen)?;
        // The table would keep each retransmission that a failing journal causes.
        if let Some(reason) = state.journal().failure() {
            return Err(AppendError::Failing { reason }.into());
        }
        let changed = state.change(|state, _| {
            let mut records = Vec::new();
            let mut evicted = 0;
            for refusal in refusals {
                match refusal {
                    Disposal::Hold { message, may_be_repeat } => {
                        evicted += state.table.hold(message, may_be_repeat, &mut records);
                    }
                    Disposal::Drop(reason) => records.push(state.table.drop_messages(reason, 1)),
                }
            }
            (evicted, state.with_codec(records))
        });
        Ok((changed.position?, changed.result))
    }

    /// Waits until the records up to `position` are on disk, and the journal can take more.
    pub(crate) async fn confirm(&self, position: Position) -> Result<(), HoldError> {
        let journal = self.0.state.get().ok_or(HoldError::NotOpen)?.journal();
        journal.durable(position).await?;
        journal.wait_for_capacity().await;
        Ok(())
    }

    /// Returns whether the journal keeps up. If not, messages with QoS 0 are not held.
    pub(crate) fn has_capacity(&self) -> bool {
        self.0.state.get().is_some_and(|state| state.journal().has_capacity())
    }
}

/// Counts messages that a bridge acknowledges and cannot store. The future completes once that is on disk.
///
/// A journal that fails keeps the count in memory until it works again, so it does not stop the bridge.
pub(crate) fn count_bridged(count: u64) -> impl Future<Output = ()> {
    let store = OF_PROCESS.lock().upgrade().map(RefusedMessages).filter(|_| count > 0);
    let position = store.as_ref().and_then(|store| store.0.state.get()).and_then(|state| {
        let changed = state.change(|state, _| {
            let record = state.table.drop_messages(DropReason::Bridged, count);
            ((), state.with_codec(vec![record]))
        });
        changed.position.ok().inspect(|position| state.journal().request_sync(*position))
    });
    async move {
        if let Some((store, position)) = store.zip(position)
            && let Err(error) = store.confirm(position).await
        {
            tracing::debug!(%error, "cannot save the count of rejected bridged messages yet");
        }
    }
}

impl Inner {
    fn open(&self) -> Result<(), OpenError> {
        let mut recovery = Recovery::default();
        let mut unreadable = 0;
        let apply = |bytes: &[u8]| match Record::decode(bytes, &self.codec) {
            Ok(record) => recovery.apply(record),
            Err(error) => {
                if unreadable == 0 {
                    tracing::error!(%error, "skipping unreadable records in the journal of refused messages");
                }
                unreadable += 1;
            }
        };
        let journal = Journal::open(&self.dir, self.settings.clone(), self.metrics.clone(), apply)?;
        losses::record(LossKind::JournalDamaged, JOURNAL, self.metrics.damaged.get());
        let state = State { table: recovery.finish(), codec: self.codec.clone() };
        let timeline = RunningTimeline::resume(&TimelineState::default(), &self.clock);
        self.state.get_or_init(|| PersistentState::new(state, journal, timeline));
        Ok(())
    }
}

async fn wait_until_open(inner: &Arc<Inner>) -> &PersistentState<State> {
    loop {
        if let Some(state) = inner.state.get() {
            return state;
        }
        tokio::time::sleep(DISK_RETRY).await;
        let opening = inner.clone();
        if let Ok(Err(error)) = spawn_blocking(move || opening.open()).await {
            tracing::debug!(%error, "cannot open the journal of refused messages; retrying");
        }
    }
}

async fn compact(state: &PersistentState<State>) {
    while state.journal().compaction_due().await {
        if let Err(error) = state.compact().await {
            tracing::debug!(%error, "cannot compact the journal of refused messages; retrying");
            tokio::time::sleep(DISK_RETRY).await;
        }
    }
}

impl State {
    fn with_codec(&self, records: Vec<Record>) -> Vec<(Record, Arc<Codec>)> {
        records.into_iter().map(|record| (record, self.codec.clone())).collect()
    }
}

impl JournaledState for State {
    type JournalRecord = (Record, Arc<Codec>);
    type Cursor = Key;

    fn encode((record, codec): &Self::JournalRecord) -> Vec<u8> {
        record.encode(codec)
    }

    fn time_record(_: TimeSample) -> Self::JournalRecord {
        (Record::Time, Arc::default())
    }

    fn live_bytes(&self) -> u64 {
        self.table.bytes() as u64
    }

    fn live_records(&self, from: Option<&Key>, bytes_max: usize) -> (Vec<Self::JournalRecord>, Option<Key>) {
        let (records, next) = self.table.live_records(from, bytes_max);
        (self.with_codec(records), next)
    }
}
