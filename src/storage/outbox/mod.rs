//! The durable event queue between ingest and Pulsar. Events are acknowledged once they are on disk, and kept at least
//! until Pulsar confirms them. Other modules see only `append`, `read`, `confirm` and `status`.
//!
//! ```text
//! outbox/identity, identity.copy      incarnation and format of this outbox
//! outbox/<lane>/<first sequence>/     a segment: one small sled database, or its packed copy; removed whole
//! outbox/<lane>/next/                 the segment prepared to follow the active one
//! outbox/<lane>/mark                  checkpoint: last acknowledged and confirmed sequence number
//! outbox/<lane>/reserve, ledger       sequence numbers never to reuse; the loss log
//! outbox/<lane>/runs, routes          the latest runs; where the uplink delivers the lane
//! outbox/<lane>/clock, clock-archive  how wrong the clock was, by sequence number
//! outbox/dead_letters/                events that Pulsar rejects permanently
//! outbox/wear                         bytes written to disk by the last run
//! outbox/imported_events              hashes of imported events
//! ```
//! An event is written through `OutboxWriter` → [`commit_queue`] → [`commit`] (one thread per lane, one flush per
//! group) → [`segment_writer`] → [`segment`] (sled). It is read back through [`reader`] → [`block_index`], which reads
//! segment files without sled. [`codec`] optionally compresses and encrypts. A [`follower`] reads all lanes
//! beside the uplink. The [`raw`] lane has the events that summaries stand for, and [`range_scan`] reads them again.
//! An [`annotator`] adds scores to the events of a commit. Followers can also get the [`unstored`] events.
//!
//! At startup, [`lane_scan`] and [`recovery`] rebuild each lane. [`maintenance`] runs in the background, and
//! [`delivered`] decides how long confirmed events stay. When the disk budget is exhausted, [`eviction`] removes the
//! events that [`eviction_policy`] chooses, and [`loss_log`] records them. [`usage`] tracks disk usage per sender and
//! device. [`lane_clock`] corrects the times that a wrong clock gave. [`packing`] compresses segments of small commits.
//! `[pure]`: [`block`], [`cursor`], [`eviction_policy`], [`loss_log`], [`dedup_window`], [`runs`], [`clock_periods`],
//! [`restamp`].
//!
//! Architecture invariants:
//! - Only the outbox creates an [`AppendReceipt`], and a sender is acknowledged only with one. On the event path, only
//!   the commit syncs the disk.
//! - An event leaves the outbox only when it is confirmed, or after its entry in the loss log is on disk. Events in
//!   flight to Pulsar are never evicted.
//! - A read error loses events only if [`crate::bad_sectors`] finds the sector bad, and never at startup.
//! - A sequence number is never reused, even if the newest segment is lost: `reserve` is always ahead of every
//!   acknowledged number. With `durability = "os"`, a power cut therefore uses up all reserved numbers.
//! - Data that must survive a power cut is synced before anything relies on it. `tests::power_cuts` covers a new kind
//!   of file by itself, if the outbox in that test uses the file.
//! - An outbox of another format is refused and stays untouched. The encryption keys that stored data needs are checked
//!   at startup, so none is found missing later.
//! - Lanes are never closed while the process runs. A lane that was removed from the configuration has only readers.
//! - No sender can take the disk space that others need: each must leave an eighth free.
//! - A repeated event is recognized by key, source, ID and content. Without the key, a device could use up the IDs of
//!   another device. Without the content, it could use up its own.
//! - A caller that appends batches without waiting gives each a `PipelinePosition`. Once one batch is rejected, so are
//!   all later ones, which would otherwise overtake it.

mod annotator;
mod block;
mod block_index;
pub mod busy_retry;
mod checkpoint;
mod clock_periods;
mod codec;
mod commit;
mod commit_queue;
mod cursor;
mod dead_letter_retry;
mod dead_letter_writer;
pub mod dead_letters;
mod dedup_window;
mod delivered;
mod disk_budget;
mod eviction;
mod eviction_policy;
mod follower;
mod free_space;
mod import;
mod inspect;
mod keys;
mod lane;
mod lane_clock;
mod lane_scan;
mod lane_windows;
mod loss_log;
mod maintenance;
mod metadata;
mod metrics;
mod offline;
mod packing;
mod range_scan;
mod raw;
mod reader;
mod recovery;
mod redelivery;
mod restamp;
mod room;
mod runs;
mod segment;
mod segment_writer;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod unstored;
mod usage;
mod wear;
mod writer;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use annotator::AnnotatorSlot;
use bytes::Bytes;
use dead_letters::{DeadLetterDir, DeadLetters};
use dedup_window::Fingerprints;
use disk_budget::DiskBudget;
use eviction::Evictor;
use eviction_policy::EvictionPolicy;
use follower::Followers;
use lane::{OutboxLane, Settings};
use lane_windows::LaneWindows;
use metadata::Identity;
use metrics::OutboxMetrics;
use parking_lot::{Mutex, MutexGuard, RwLock};
use raw::RawRoute;
use recovery::RecoveredLane;
use wear::WearTracker;

use crate::bad_sectors;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files::{self, DirLock};
use tidegate_common::sys::tasks;
use tidegate_config::edge::{self, Durability, OnFull};
use tidegate_config::{EPISODES_LANE, EdgeConfig, RAW_LANE};

pub use annotator::{Annotations, Annotator, NewEvents};
pub use clock_periods::Acceptance;
pub use codec::{Codec, UnsealError};
pub use commit_queue::PipelinePosition;
pub use dead_letter_retry::SCAN_INTERVAL;
pub use dead_letter_writer::{DeadLetterError, DeadLetterWriter};
pub use dedup_window::RecoveredIds;
pub use follower::{FollowedEvent, HoldGuard, OutboxFollower, Positions};
pub use import::Import;
pub use inspect::{InspectedLane, Inspection, delivered_as, inspect};
pub use keys::{KeyId, Keys, add_key};
pub use loss_log::{Loss, LossReason};
pub use metadata::RoutesFile;
pub use offline::{Damage, EventSelection, OfflineOutbox, VerifyReport};
pub use raw::{RawLane, RawSelector};
pub use reader::OutboxReader;
pub use room::Room;
pub use runs::{Run, RunId, Runs};
pub use wear::Wear;
pub use writer::{Batch, OutboxWriter, PendingAppend};

/// Sequence number of an event in its lane: 1, 2, 3 and so on, without gaps.
pub type Seq = u64;

/// Name of the outbox's directory within the data directory.
const DIR: &str = "outbox";

/// Minimum and maximum segment size in bytes. 8 MB can be freed soon and read quickly; below 1 MB, creating segments
/// would dominate. A small budget is split into eight segments per lane.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 8 << 20;
const SEGMENTS_PER_LANE: u64 = 8;

/// Maximum number of open lanes, each of which has a thread. The configuration's own limit may be lower.
const OPEN_MAX: usize = 64;

/// Maximum time to wait for the disk when closing the outbox.
const CLOSE_MAX: Duration = Duration::from_secs(10);

/// Proof that a batch of events is on disk. Only the outbox creates it, and a device may be acknowledged only with one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendReceipt {
    /// Number of events in the append, including duplicates. All of them are on disk.
    pub accepted: u64,
    /// Number of duplicates: events already stored by an earlier append, or earlier in this one.
    pub repeated: u64,
    /// Sequence number of the first new event. If all are duplicates, the lowest of their original numbers.
    pub first: Seq,
    /// Sequence number of the last new event. If all are duplicates, the highest of their original numbers.
    pub last: Seq,
    /// The lane that the numbers belong to, if it is not the writer's. That is the raw lane if all events went there, or
    /// the lane of the originals.
    pub other_lane: Option<Arc<str>>,
}

/// The reason why a batch was not appended. No event of the batch is stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The disk budget, the lane's limit or the file system is full.
    #[error("lane {lane} is full: {reason}")]
    Full {
        lane: String,
        /// The limit that was reached, and the remedy.
        reason: String,
    },
    /// The sender has exceeded its fair share of the disk. The rest is reserved for other senders.
    #[error("lane {lane} rejected the events: {reason}")]
    OverShare {
        lane: String,
        /// The sender's usage, and the remedy.
        reason: String,
    },
    /// The commit queue is full. The sender should retry shortly.
    #[error("lane {lane} has too many events waiting for the disk")]
    Busy { lane: String },
    #[error("event {index} is {bytes} bytes when stored, but the limit is {max}")]
    TooLarge {
        /// Zero-based index of the event in the batch.
        index: usize,
        bytes: usize,
        max: u64,
    },
    /// A write or sync failed. The lane tries to recover automatically.
    #[error("lane {lane}: the disk failed: {reason}")]
    Disk { lane: String, reason: String },
    #[error("the gateway is shutting down")]
    Closed,
}

/// A failure to open the outbox. The message names the path, the cause and the remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct OpenError(pub String);

#[derive(Debug, Clone, thiserror::Error)]
#[error("lane {lane}: cannot read back stored events: {reason}")]
pub struct ReadError {
    pub lane: String,
    pub reason: String,
}

/// An event read back from the outbox, with its sequence number.
#[derive(Clone, Debug)]
pub struct StoredEvent {
    pub seq: Seq,
    /// When the event was accepted, in Unix milliseconds by this machine's clock.
    pub accepted_ms: i64,
    /// The encoded event, with a verified checksum. See `record::decode`.
    pub record: Bytes,
}

/// A snapshot of a lane's positions, backlog and disk usage.
#[derive(Clone, Debug, Default)]
pub struct LaneStatus {
    pub lane: String,
    /// The run of new events, or `None` if the outbox is not open.
    pub run: Option<RunId>,
    /// Sequence number of the last event on disk, or 0 if there is none yet.
    pub last: Seq,
    /// Sequence number up to which Pulsar has confirmed all events.
    pub confirmed: Seq,
    /// Number of events on disk that Pulsar has not confirmed yet.
    pub backlog_events: u64,
    /// Size of the unconfirmed events, in bytes.
    pub backlog_bytes: u64,
    /// When the oldest unconfirmed event was accepted, in Unix milliseconds.
    pub oldest_ms: Option<i64>,
    /// Disk space used by the lane's segments, in bytes.
    pub disk_bytes: u64,
    pub dead_letters: u64,
    /// The devices that use the most disk space in this lane, with their bytes.
    pub largest_devices: Vec<(Box<str>, u64)>,
    /// The reason why the lane currently rejects events, if it does.
    pub refusing: Option<String>,
    /// The reason why it has refused a sender within its share, until that append would fit. Smaller ones may fit now.
    pub refused_sender: Option<String>,
    /// Number of acknowledged events that will never be delivered, by reason.
    pub lost: Vec<(LossReason, u64)>,
}

/// A handle to the gateway's outbox and all its lanes. Cheap to clone. Dropping the last handle stops the threads and
/// closes the files.
#[derive(Clone)]
pub struct Outbox(Arc<Inner>);

struct Inner {
    context: OutboxContext,
    lanes: Lanes,
    /// The open lanes that [`Outbox::retire`] has taken out of use.
    retired: Mutex<BTreeSet<String>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    recovered_ids: Mutex<RecoveredIds>,
    lock: DirLock,
}

/// The open lanes: configured ones in configuration order, then removed ones that still have a backlog.
type Lanes = Arc<RwLock<Vec<Arc<OutboxLane>>>>;

/// The settings and services that all lanes of an outbox share.
struct OutboxContext {
    dir: PathBuf,
    identity: Identity,
    gateway: String,
    tagged_names: Option<Vec<String>>,
    forgotten_ids: Vec<String>,
    durable: bool,
    record_bytes_max: u64,
    window: Duration,
    keep_delivered: Duration,
    fingerprints: Fingerprints,
    lane_windows: LaneWindows,
    budget: Arc<DiskBudget>,
    maintenance: Arc<maintenance::MaintenanceSignal>,
    evictor: Arc<Evictor>,
    followers: Arc<Followers>,
    raw_route: Arc<RawRoute>,
    annotator: Arc<AnnotatorSlot>,
    metrics: Arc<OutboxMetrics>,
    dead_letters: Arc<DeadLetters>,
    codec: Codec,
    commit_wait: Duration,
    wear_tracker: Arc<WearTracker>,
    clock: Clock,
}

impl Outbox {
    /// Opens or creates the outbox under `config.gateway.data_dir`.
    pub fn open(config: &EdgeConfig, clock: &Clock, metrics: &Metrics) -> Result<Self, OpenError> {
        Self::open_for_followers(config, clock, metrics).map(|(outbox, _hold)| outbox)
    }

    /// Sets what sees, and may change, the events of every later commit.
    pub fn set_annotator(&self, annotator: Option<Weak<dyn Annotator>>) {
        self.0.context.annotator.set(annotator);
    }

    /// Like [`Self::open`]. The guard keeps all delivered events on disk, until the followers have been created.
    pub fn open_for_followers(
        config: &EdgeConfig,
        clock: &Clock,
        metrics: &Metrics,
    ) -> Result<(Self, HoldGuard), OpenError> {
        let data = &config.gateway.data_dir;
        let dir = data.join(DIR);
        let durable = config.outbox.durability == Durability::Disk;
        let lock = prepare_dirs(data, &dir)?;
        let codec = Codec::new(&config.outbox)?;
        let letters = DeadLetterDir::of(data, codec.clone());
        let mut identity = Identity::open(&dir)?;
        inspect::prepare_keys(&dir, &mut identity, &codec, &letters)?;
        let meters = OutboxMetrics::new(metrics);
        let dead = DeadLetters::new(
            letters,
            tidegate_config::edge::Outbox::DEAD_LETTER_BYTES_MAX,
            meters.dead_letters_dropped.clone(),
        );
        let lanes = Lanes::default();
        let context = OutboxContext {
            identity,
            gateway: config.gateway.id.clone(),
            tagged_names: config.joined.as_ref().map(|joined| joined.tag_secrets.keys().cloned().collect()),
            forgotten_ids: config.joined.iter().flat_map(|joined| joined.forgotten_ids.clone()).collect(),
            durable,
            record_bytes_max: config.outbox.max_event.min(block::RECORD_BYTES_MAX as u64),
            window: config.outbox.dedup_window,
            keep_delivered: config.outbox.keep_delivered,
            fingerprints: Fingerprints::default(),
            lane_windows: LaneWindows::default(),
            budget: Arc::new(DiskBudget::new(dir.clone(), config.outbox.max_bytes)),
            maintenance: Arc::default(),
            evictor: Arc::new(Evictor::new(&lanes)),
            followers: Arc::default(),
            raw_route: Arc::default(),
            annotator: Arc::default(),
            metrics: Arc::new(meters),
            dead_letters: Arc::new(dead),
            codec,
            commit_wait: config.outbox.commit_wait,
            wear_tracker: Arc::new(WearTracker::new(dir.clone())),
            clock: clock.clone(),
            dir,
        };
        let mut names: Vec<_> = config.lanes.iter().map(|l| l.name.clone()).collect();
        // No configuration names a built-in lane. It is open once it exists.
        let is_built_in = |name: &String| [EPISODES_LANE, RAW_LANE].contains(&name.as_str()) && !names.contains(name);
        names.extend(Vec::from_iter(inspect::lane_names(&context.dir).into_iter().filter(is_built_in)));
        names.extend(inspect::abandoned(&context.dir, &context.identity, &names)?);
        // Drained lanes that are no longer configured keep their small files.
        let closed = inspect::lane_names(&context.dir).into_iter().filter(|name| !names.contains(name)).count();
        context.budget.add(metadata::OUTBOX_BYTES + metadata::LANE_BYTES * closed as u64);
        let opened: Vec<_> = names.iter().map(|name| context.open(name, names.len())).collect::<Result<_, _>>()?;
        if durable {
            // A killed process may have created these directories without syncing their entries.
            for path in [&context.dir, data] {
                files::sync_dir(path).map_err(|e| dir_error("sync", path, &e))?;
            }
        }
        let mut opened = opened;
        let last = opened.iter_mut().flat_map(|opened| std::mem::take(&mut opened.last));
        let recovered_ids = Mutex::new(RecoveredIds::new(context.fingerprints.clone(), last));
        let hold = context.followers.hold(Positions::new());
        let outbox =
            Inner { context, lanes, retired: Mutex::default(), threads: Mutex::default(), recovered_ids, lock };
        // Set the retention before the first maintenance pass can remove confirmed segments.
        opened.iter().for_each(|opened| opened.lane.state().redelivery.set_retention(config.uplink.resend_window()));
        let started = opened
            .into_iter()
            .try_for_each(|lane| outbox.spawn_committer(lane, &mut outbox.threads()))
            .and_then(|()| outbox.spawn_maintenance());
        started.map_err(|e| thread_error(&e))?;
        let outbox = Self(Arc::new(outbox));
        outbox.set_policies(&config.lanes);
        Ok((outbox, hold))
    }

    /// Opens the lane `name`, unless it is already open. Performs blocking I/O.
    pub fn add(&self, name: &str) -> Result<(), OpenError> {
        let inner = &*self.0;
        // Hold the lock throughout, so that two callers cannot open the same directory.
        let mut threads = inner.threads();
        inner.retired().remove(name);
        let open = inner.lanes();
        if open.iter().any(|l| l.name == name) {
            return Ok(());
        }
        if threads.is_empty() {
            return Err(OpenError(format!("cannot open lane {name}: the gateway is shutting down")));
        }
        if open.len() >= OPEN_MAX {
            return Err(OpenError(format!(
                "cannot open lane {name}: {OPEN_MAX} lanes are open already, including those removed from the \
                 configuration; restart the gateway once the removed lanes are drained"
            )));
        }
        let opened = inner.context.open(name, open.len() + 1)?;
        if inner.context.durable {
            files::sync_dir(&inner.context.dir).map_err(|e| dir_error("sync", &inner.context.dir, &e))?;
        }
        inner.spawn_committer(opened, &mut threads).map_err(|e| thread_error(&e))
    }

    /// Hides an empty lane from readers and status until it is added again. Nobody may write to it meanwhile.
    pub fn retire(&self, name: &str) {
        if self.0.lane(name).is_some_and(|lane| lane.status().backlog_events == 0) {
            self.0.retired().insert(name.to_owned());
        }
    }

    /// Applies a new `outbox.max_bytes`. Open lanes keep their segment size until the next start.
    pub fn set_budget(&self, max_bytes: u64) {
        self.0.context.budget.set(max_bytes);
        self.0.context.maintenance.schedule();
    }

    /// Sets the eviction policy of each open lane. Lanes that are not in `lanes` never evict.
    pub fn set_policies(&self, lanes: &[edge::Lane]) {
        let lanes_open = self.0.lanes();
        // Maintenance prepares each lane's next segment without a reservation. An empty segment takes little more than
        // its overhead.
        let next_stores = lanes_open.len() as u64 * 2 * segment::OVERHEAD_BYTES;
        let mut rest = 0;
        for lane in lanes_open {
            let unconfigured = edge::Lane::unconfigured(&lane.name);
            let policy = EvictionPolicy::from(lanes.iter().find(|l| l.name == lane.name).unwrap_or(&unconfigured));
            let segment_bytes = lane.settings.segment_bytes_max;
            rest = rest.max(match policy.on_full {
                OnFull::Refuse => 0,
                // Headroom for the smaller segment that replaces an old one: see `OutboxLane::thin_segment`.
                OnFull::DropOldest => segment_bytes / 2 + next_stores,
                OnFull::Thin => segment_bytes,
            });
            lane.set_policy(policy);
        }
        self.0.context.budget.set_headroom(rest);
        self.0.context.maintenance.schedule();
    }

    /// Returns a lane's losses, merged into about the given number of ranges. Only ranges with the same reason are
    /// merged, so there may be a few more.
    pub fn losses(&self, lane: &str, max: usize) -> Vec<Loss> {
        let loss_log = self.0.lane(lane).map(|lane| lane.state().loss_log.clone());
        let mut loss_log = loss_log.unwrap_or_default();
        loss_log.merge_closest(Seq::MAX, max);
        loss_log.losses().to_vec()
    }

    /// Returns the outbox's random ID, as 16 hexadecimal characters. A replaced disk gets a new one.
    pub fn incarnation(&self) -> &str {
        &self.0.context.identity.incarnation
    }

    /// Takes the IDs of the events stored last before this start. Only the first call returns any.
    ///
    /// They cover ten minutes or `outbox.dedup_window`, within the window's size limits. They are available even after
    /// a downtime longer than the deduplication window.
    pub fn take_recovered_ids(&self) -> RecoveredIds {
        std::mem::take(&mut *self.0.recovered_ids.lock())
    }

    /// Returns a writer for `lane`, or `None` if the lane is not open.
    pub fn writer(&self, lane: &str) -> Option<OutboxWriter> {
        Some(OutboxWriter::new(self.0.lane(lane)?, self.0.context.fingerprints.clone()))
    }

    /// Returns a reader for `lane`, or `None` if the lane is not open. Use only one reader per lane.
    pub fn reader(&self, lane: &str) -> Option<OutboxReader> {
        self.0.lane(lane).map(OutboxReader::new)
    }

    /// Returns a reader for every open lane, including unconfigured lanes that still have a backlog.
    pub fn readers(&self) -> Vec<OutboxReader> {
        self.0.lanes_in_use().into_iter().map(OutboxReader::new).collect()
    }

    /// Returns the status of all open lanes, starting with those configured at startup, in their order.
    pub fn status(&self) -> Vec<LaneStatus> {
        self.0.lanes_in_use().iter().map(|l| l.status()).collect()
    }

    /// Returns a codec with the outbox's keys.
    pub fn codec(&self) -> Codec {
        self.0.context.codec.clone()
    }

    pub fn room(&self) -> Room {
        Room::measure(&self.0.context.budget, &self.0.lanes())
    }

    /// Shows followers the events in and behind each commit that has been in flight since the previous call.
    pub fn pass_on_hanging_events(&self) {
        self.0.lanes().iter().for_each(|lane| unstored::check_commit(lane));
    }

    /// Returns the number of commits that have taken well over a second.
    pub fn slow_commits(&self) -> u64 {
        self.0.lanes().iter().map(|lane| lane.slow_commits.get()).sum()
    }

    /// Returns how much was written to disk since the outbox was opened.
    pub fn wear(&self) -> Wear {
        self.0.context.wear_tracker.read(&self.0.lanes())
    }

    /// Commits the queued appends and closes the files. Later appends fail with [`AppendError::Closed`].
    pub async fn close(&self) {
        let inner = self.0.clone();
        let ended = spawn_blocking(move || inner.stop());
        if tokio::time::timeout(CLOSE_MAX, ended).await.is_err() {
            tracing::error!("timed out after {CLOSE_MAX:?} while writing the outbox to disk; continuing to shut down");
        }
    }
}

impl OutboxContext {
    /// Opens the lane `name`. `lanes` is the number of lanes that share the budget.
    fn open(&self, name: &str, lanes: usize) -> Result<RecoveredLane, OpenError> {
        let store_share = self.budget.max() / (SEGMENTS_PER_LANE * lanes.max(1) as u64);
        let settings = Settings {
            dir: self.dir.join(name),
            tag: self.identity.tag(name),
            gateway: self.gateway.clone(),
            tagged_names: self.tagged_names.clone(),
            forgotten_ids: self.forgotten_ids.clone(),
            codec: Arc::new(self.codec.clone()),
            durable: self.durable,
            record_bytes_max: self.record_bytes_max,
            segment_bytes_max: store_share.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX),
            window: self.window,
            keep_delivered: if name == RAW_LANE { Duration::MAX } else { self.keep_delivered },
            // Raw events have waited in their ordinary lane.
            commit_wait: if name == RAW_LANE { Duration::ZERO } else { self.commit_wait },
            maintenance: self.maintenance.clone(),
            dead_letters: self.dead_letters.clone(),
            evictor: self.evictor.clone(),
            followers: self.followers.clone(),
            raw_route: self.raw_route.clone(),
            annotator: self.annotator.clone(),
        };
        recovery::open_lane(name, settings, &self.clock, &self.budget, self.metrics.lane(name), &self.fingerprints)
    }
}

impl Inner {
    fn lanes(&self) -> Vec<Arc<OutboxLane>> {
        self.lanes.read().clone()
    }

    fn retired(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.retired.lock()
    }

    /// Returns the lanes that an uplink delivers.
    fn lanes_in_use(&self) -> Vec<Arc<OutboxLane>> {
        let retired = self.retired();
        self.lanes().into_iter().filter(|lane| lane.name != RAW_LANE && !retired.contains(&lane.name)).collect()
    }

    fn lane(&self, name: &str) -> Option<Arc<OutboxLane>> {
        self.lanes().into_iter().find(|l| l.name == name)
    }

    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.lock()
    }

    /// Starts the lane's committer thread and adds the lane to the open lanes.
    fn spawn_committer(&self, opened: RecoveredLane, threads: &mut Vec<JoinHandle<()>>) -> std::io::Result<()> {
        let RecoveredLane { lane, window, .. } = opened;
        lane.set_policy(EvictionPolicy::from(&edge::Lane::unconfigured(&lane.name)));
        let window = self.context.lane_windows.add(&lane.name, window);
        let committer = lane.clone();
        threads.push(tasks::thread(&format!("commit-{}", lane.name), move || commit::run(&committer, window))?);
        self.lanes.write().push(lane);
        self.context.maintenance.schedule();
        Ok(())
    }

    fn spawn_maintenance(&self) -> std::io::Result<()> {
        let lanes = self.lanes.clone();
        let metrics = self.context.metrics.clone();
        let signal = self.context.maintenance.clone();
        let wear_tracker = self.context.wear_tracker.clone();
        // The first heartbeat may come before the first pass, and would report a full outbox.
        metrics.room.set(Room::measure(&self.context.budget, &self.lanes()).ratio);
        self.threads()
            .push(tasks::thread("outbox-keeper", move || maintenance::run(&lanes, &metrics, &signal, &wear_tracker))?);
        Ok(())
    }

    /// Stops the threads and writes the final checkpoints. Safe to call more than once.
    fn stop(&self) {
        let mut threads = self.threads(); // locked first, so that no lane can be added
        let was_running = !threads.is_empty();
        self.lanes().iter().for_each(|l| l.queue.close());
        self.context.maintenance.stop();
        for thread in threads.drain(..) {
            if let Err(panic) = thread.join() {
                tracing::error!(reason = tasks::panic_message(panic.as_ref()), "a thread of the outbox panicked");
            }
        }
        for lane in self.lanes() {
            lane.discard_spare();
            lane.drop_retired();
            if let Err(e) = lane.sync_checkpoint(true) {
                tracing::warn!(lane = lane.name, error = %e, "cannot write the lane's checkpoint");
            }
            if was_running {
                lane.lane_clock.close();
            }
            if was_running && lane.state().last >= lane.runs.current().first {
                lane.save_runs(true);
            }
            lane.metrics.export(&lane.status(), lane.clock.unix_ms());
        }
        self.context.wear_tracker.save(&self.lanes());
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop();
        tracing::debug!(lock = ?self.lock, "outbox closed");
    }
}

fn thread_error(error: &std::io::Error) -> OpenError {
    OpenError(format!("cannot start the outbox's threads: {error}; check the system's thread and memory limits"))
}

fn dir_error(what: &str, dir: &Path, error: &std::io::Error) -> OpenError {
    let remedy = if bad_sectors::is_unreadable(error) || bad_sectors::is_disk_down(error) {
        "the disk is damaged, so run fsck on it, or use a new disk and \"tidegate gateways replace\""
    } else {
        "set gateway.data_dir to a directory on a writable disk that this user can write to"
    };
    OpenError(format!("cannot {what} {}: {error}; {remedy}", dir.display()))
}

/// Creates and locks the data directory with the outbox `dir`, and quarantines the unreadable directories in both.
fn prepare_dirs(data: &Path, dir: &Path) -> Result<DirLock, OpenError> {
    let create = || {
        let made = files::create_data_dir(data).and_then(|()| files::create_dir_durable(dir));
        made.map_err(|e| dir_error("create", dir, &e))
    };
    create()?;
    let lock = lock(data)?;
    for parent in [data, dir] {
        bad_sectors::quarantine_unreadable_dirs_in(parent).map_err(|e| dir_error("read", parent, &e))?;
    }
    create()?;
    Ok(lock)
}

/// Locks the data directory against other processes.
fn lock(data: &Path) -> Result<DirLock, OpenError> {
    DirLock::claim(data).map_err(|e| dir_error("lock", data, &e))?.ok_or_else(|| {
        OpenError(format!(
            "{} is in use by another running process; stop that process, or use a different gateway.data_dir",
            data.display()
        ))
    })
}
