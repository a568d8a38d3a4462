//! The resources that all topics share: the catalog, disk space, and threads for disk work.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, mpsc};

use parking_lot::{Mutex, MutexGuard};
use pulsar::message::proto::ServerError;
use tokio::sync::{Notify, oneshot};

use crate::catalog::Catalog;
use crate::refusal::Refusal;
use crate::roles::Roles;
use crate::topic::CommitTimer;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::retention_clock::RetentionClock;
use tidegate_common::sys::{files, tasks};

/// Size at which a segment is full, in bytes. A topic's last segment is read when the topic is first used.
const SEGMENT_BYTES_MAX: u64 = 32 << 20;

/// Upper limit of the disk space reserved for the catalog, so that acknowledgments can be saved on a full disk.
const FREE_BYTES_MAX: u64 = 256 << 20;

/// Keeps segments and margins usable after a start on a full disk.
const SCALE_MIN: u64 = 16 << 20;

pub struct Store {
    pub catalog: Catalog,
    /// The directory of all segment files.
    pub dir: Arc<Path>,
    /// The directory of the copies of those that are kept twice.
    pub copy_dir: Arc<Path>,
    pub next_ledger: AtomicU64,
    pub space: Space,
    pub roles: Roles,
    /// Threads that write and sync. Several, because the file system merges concurrent syncs.
    pub writers: Pool,
    /// Threads that read, so that consumers with a backlog never delay a receipt.
    pub readers: Pool,
    pub commit_timer: CommitTimer,
    pub clock: Clock,
    pub retention_clock: RetentionClock,
    pub disk_errors: LogThrottle,
    pub gateway_observer: OnceLock<GatewayObserver>,
}

/// A function that is called with a topic and `true` when a gateway subscribes to it. It gets `false` when the topic's
/// last consumer was a gateway whose connection has ended before it closed that consumer.
///
/// The topic is locked meanwhile, so the calls are in order and must be short.
pub type GatewayObserver = Box<dyn Fn(&str, bool) + Send + Sync>;

impl Store {
    /// Logs a disk error, and returns it for the client.
    pub fn disk_error(&self, what: &str, error: &io::Error) -> Refusal {
        if self.disk_errors.should_log(&format!("{what} {error}")) {
            tracing::error!(dir = %self.dir.display(), %error, "the broker cannot {what} a segment file; retrying");
        }
        if files::is_full(error) { Space::refusal("the broker's disk is full") } else { Refusal::disk(error) }
    }
}

/// Locks a mutex even after a panic, which must cost only the connection that caused it.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Counts the bytes of segment files against `broker.disk_max` and against the free space of their disk.
pub struct Space {
    max: u64,
    /// What the broker can use at most: `max`, or less on a small disk. Margins are a share of it.
    scale: u64,
    used: AtomicI64,
    /// Bytes of accepted entries that are not written yet.
    reserved: AtomicI64,
    /// The last measurement of the free space, adjusted by our own writes and deletions.
    free: AtomicI64,
    /// The last count of the bytes that may be deleted for space, adjusted by deletions.
    deletable: AtomicI64,
    /// Notified when space gets short.
    pub pressure: Notify,
}

impl Space {
    pub fn new(max: u64, used: u64, free: u64) -> Self {
        let scale = max.min(used.saturating_add(free).max(SCALE_MIN));
        let [used, reserved, free, deletable] = [used, 0, free, 0].map(|bytes| AtomicI64::new(signed(bytes)));
        Self { max, scale, used, reserved, free, deletable, pressure: Notify::new() }
    }

    pub fn segment_bytes(&self) -> u64 {
        (self.scale / 16).min(SEGMENT_BYTES_MAX)
    }

    fn margin(&self) -> i64 {
        signed((self.scale / 16).min(FREE_BYTES_MAX))
    }

    /// Returns the room below `broker.disk_max`, and the room on the disk.
    fn rooms(&self) -> (i64, i64) {
        let reserved = self.reserved.load(Relaxed);
        (signed(self.max) - self.used.load(Relaxed) - reserved, self.free.load(Relaxed) - self.margin() - reserved)
    }

    /// Returns the bytes that are free, or can be freed by deleting acknowledged entries.
    pub fn available(&self) -> u64 {
        let (below_max, on_disk) = self.rooms();
        (below_max.min(on_disk) + self.deletable.load(Relaxed).max(0)).max(0).cast_unsigned()
    }

    pub fn used(&self) -> u64 {
        self.used.load(Relaxed).max(0).cast_unsigned()
    }

    /// Returns what would give more room.
    pub fn remedy(&self) -> &'static str {
        let (below_max, on_disk) = self.rooms();
        if below_max <= on_disk { "raise broker.disk_max" } else { "free up disk space, or give the sinks a limit" }
    }

    /// Returns whether acknowledged entries should be deleted early, so that producers need not be refused.
    pub fn is_short(&self) -> bool {
        let (below_max, on_disk) = self.rooms();
        below_max.min(on_disk) < 2 * self.margin()
    }

    fn check(&self, bytes: u64) -> Result<(), Refusal> {
        match self.rooms() {
            (below_max, _) if below_max < signed(bytes) => Err(Self::refusal(&format!(
                "the stored messages have reached broker.disk_max, {} bytes; check for a subscription that is not \
                 consuming",
                self.max
            ))),
            (_, on_disk) if on_disk < signed(bytes) => {
                Err(Self::refusal(&format!("the broker's disk is full, and {} bytes must stay free", self.margin())))
            }
            _ => Ok(()),
        }
    }

    /// Fails unless there is room for more than a few entries, so that refused producers do not return too early.
    pub fn check_for_producer(&self, spare: u64) -> Result<(), Refusal> {
        self.check(self.segment_bytes() / 2 + spare)
    }

    /// Returns the reason and the remedy if the lanes take no producer, even once acknowledged entries are deleted.
    pub fn refusal_of_lanes(&self) -> Option<String> {
        let is_full = self.available() < self.segment_bytes();
        is_full.then(|| format!("the broker has no room, so the gateways keep their events; {}", self.remedy()))
    }

    /// Reserves `bytes`, if that leaves room for `spare` more.
    pub fn reserve(&self, bytes: u64, spare: u64) -> Result<(), Refusal> {
        if self.is_short() {
            self.pressure.notify_one();
        }
        self.check(bytes + spare)?;
        self.reserved.fetch_add(signed(bytes), Relaxed);
        Ok(())
    }

    /// Reserves `bytes` for zeros that are written ahead. Returns how many it has reserved: none if space is short.
    pub fn reserve_zeros(&self, bytes: u64) -> u64 {
        let granted = if self.is_short() { 0 } else { bytes };
        self.reserved.fetch_add(signed(granted), Relaxed);
        granted
    }

    pub fn release(&self, reserved: u64) {
        self.reserved.fetch_sub(signed(reserved), Relaxed);
    }

    /// Counts bytes that were written, or deleted if negative.
    pub fn count(&self, bytes: i64) {
        self.used.fetch_add(bytes, Relaxed);
        self.free.fetch_sub(bytes, Relaxed);
        if bytes < 0 {
            self.deletable.fetch_add(bytes, Relaxed);
        }
    }

    pub fn set_deletable(&self, bytes: u64) {
        self.deletable.store(signed(bytes), Relaxed);
    }

    pub fn set_free(&self, bytes: u64) {
        self.free.store(signed(bytes), Relaxed);
    }

    /// Returns the error of Pulsar's backlog quota `producer_request_hold`, after which clients retry.
    pub fn refusal(reason: &str) -> Refusal {
        Refusal::new(ServerError::ProducerBlockedQuotaExceededError, reason)
    }
}

/// Converts a size to `i64`, capped so that sums cannot overflow.
fn signed(bytes: u64) -> i64 {
    bytes.min(1 << 60).cast_signed()
}

type Job = Box<dyn FnOnce() + Send>;

/// A fixed number of threads, which end when the pool is dropped.
///
/// The queue is bounded by its users: each topic, subscription and request has at most one job in it.
pub struct Pool(mpsc::Sender<Job>);

impl Pool {
    pub fn new(name: &str, threads: usize) -> io::Result<Self> {
        let (sender, jobs) = mpsc::channel::<Job>();
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..threads {
            let jobs = jobs.clone();
            let next = move || lock(&jobs).recv();
            tasks::thread(name, move || {
                while let Ok(job) = next() {
                    // The panic hook has logged it.
                    let _ = catch_unwind(AssertUnwindSafe(job));
                }
            })?;
        }
        Ok(Self(sender))
    }

    pub fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        let _ = self.0.send(Box::new(job));
    }

    pub async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        self.spawn(move || drop(sender.send(job())));
        result.await.map_err(io::Error::other)?
    }
}
