//! Detects stalled operations and distinguishes a deadlock from a hung disk.
//!
//! A restart fixes a deadlock, but not a hung disk. In that case the process blocks in the kernel and cannot be killed,
//! its successor cannot get the ports or the data directory, and nothing reports the problem in the meantime. A restart
//! is therefore only requested if no thread is waiting for the disk.

use std::collections::HashMap;
use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use crate::sys::duration::millis;
use parking_lot::Mutex;

/// Threshold for detecting a hung or very slow disk, in context switches of a blocked thread per check.
///
/// At or below it, each disk wait took at least 50 ms (with checks 5 s apart). A healthy SD card causes thousands of
/// switches.
const SLOW_WAITS_MAX: u64 = 100;

/// Registry of all operations that the watchdog monitors for stalls. It is global because the watchdog restarts the
/// process as a whole.
static ALL: Mutex<Vec<Weak<Inner>>> = Mutex::new(Vec::new());

/// Reference instant for the millisecond timestamps in this module.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A recurring operation of one thread or task that the watchdog monitors for stalls.
#[derive(Debug)]
pub struct WatchedWork(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    /// Start time of the running operation in ms since [`ORIGIN`], or 0 if idle.
    since: AtomicU64,
}

/// Marks an operation as running until the guard is dropped, including by a panic.
#[derive(Debug)]
pub struct WorkGuard<'a>(&'a AtomicU64);

impl WatchedWork {
    /// Registers an operation with the watchdog, initially idle. `name` appears in stall reports.
    pub fn new(name: impl Into<String>) -> Self {
        let work = Arc::new(Inner { name: name.into(), since: AtomicU64::new(0) });
        let mut all = ALL.lock();
        all.retain(|work| work.strong_count() > 0);
        all.push(Arc::downgrade(&work));
        Self(work)
    }

    /// Marks the start of an operation. Only one may run at a time.
    pub fn start(&self) -> WorkGuard<'_> {
        self.0.since.store(now_ms(), Ordering::Relaxed);
        WorkGuard(&self.0.since)
    }
}

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

fn now_ms() -> u64 {
    millis(ORIGIN.elapsed()).saturating_add(1)
}

/// Returns the name and age of the longest-running operation, if any.
pub fn oldest() -> Option<(String, Duration)> {
    let all = ALL.lock();
    let start_times = all.iter().filter_map(Weak::upgrade).map(|work| (work.since.load(Ordering::Relaxed), work));
    let (since, work) = start_times.filter(|(since, _)| *since > 0).min_by_key(|(since, _)| *since)?;
    Some((work.name.clone(), Duration::from_millis(now_ms().saturating_sub(since))))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Liveness {
    Healthy,
    /// An operation is stalled on disk I/O. Contains its name and how long it has been running.
    DiskStalled(String, Duration),
    /// An operation is stalled for a reason other than disk I/O, such as a deadlock. Only a restart helps.
    ///
    /// Contains its name and how long it has been running.
    Stuck(String, Duration),
}

/// Distinguishes a hung disk from a deadlocked process. [`Self::check`] must be called periodically.
#[derive(Debug)]
pub struct StallDetector {
    /// An operation that runs longer than this is considered stalled.
    timeout: Duration,
    waits: DiskWaiters,
    /// The last time a thread was seen waiting for a hung or slow disk.
    disk: Option<Instant>,
}

/// Voluntary context switch counts, by thread ID, of the threads in uninterruptible sleep.
type DiskWaiters = HashMap<u32, u64>;

impl StallDetector {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, waits: DiskWaiters::new(), disk: None }
    }

    /// Reports whether the process is healthy, stalled on disk I/O or stuck for another reason.
    pub fn check(&mut self) -> Liveness {
        self.evaluate(oldest(), waits_for_disk, Instant::now())
    }

    fn evaluate(
        &mut self,
        oldest: Option<(String, Duration)>,
        waits: impl Fn() -> DiskWaiters,
        now: Instant,
    ) -> Liveness {
        // Start sampling at a quarter of the timeout, so that several samples precede the verdict.
        let Some((name, age)) = oldest.filter(|(_, age)| *age >= self.timeout / 4) else {
            self.waits.clear();
            return Liveness::Healthy;
        };
        let waits = waits();
        // A busy but healthy disk does not explain a stall.
        let slow = |before: u64, now: u64| now.saturating_sub(before) <= SLOW_WAITS_MAX;
        if waits.iter().any(|(thread, now)| self.waits.get(thread).is_some_and(|before| slow(*before, *now))) {
            self.disk = Some(now);
        }
        self.waits = waits;
        let is_disk_stalled = self.disk.is_some_and(|at| now.saturating_duration_since(at) < self.timeout);
        if is_disk_stalled {
            Liveness::DiskStalled(name, age)
        } else if age >= self.timeout {
            Liveness::Stuck(name, age)
        } else {
            Liveness::Healthy
        }
    }
}

/// Returns the threads that `/proc` shows as blocked on disk I/O. All threads are checked, because sled does its writes
/// on background threads.
fn waits_for_disk() -> DiskWaiters {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let wait = |thread: fs::DirEntry| {
        let id = thread.file_name().to_str()?.parse().ok()?;
        Some((id, wait_of(&fs::read_to_string(thread.path().join("status")).ok()?)?))
    };
    threads.filter_map(wait).collect()
}

/// Parses `/proc/…/status` and returns the thread's voluntary context switches if it is in disk wait (state `D`).
fn wait_of(status: &str) -> Option<u64> {
    let value = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
    value("State:")?.starts_with('D').then(|| value("voluntary_ctxt_switches:")?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    /// Checks stalled work every 5 s. `wait` returns the ID of the disk wait that each check finds, if any.
    fn course(wait: impl Fn(u64) -> Option<u64>) -> Vec<Liveness> {
        let (mut judge, start) = (StallDetector::new(PATIENCE), Instant::now());
        let look = |i: u64| {
            let age = Duration::from_secs(5 * i);
            judge.evaluate(Some(("commit".into(), age)), || wait(i).map(|n| (7, n)).into_iter().collect(), start + age)
        };
        (1..=20).map(look).collect()
    }

    #[test]
    fn watchdog_reports_deadlock_after_its_timeout() {
        let seen = course(|_| None);
        assert!(seen[..5].iter().all(|health| *health == Liveness::Healthy));
        assert!(seen[5..].iter().all(|health| matches!(health, Liveness::Stuck(name, _) if name == "commit")));
    }

    #[test]
    fn watchdog_reports_long_disk_wait_as_disk_stall_not_deadlock() {
        let seen = course(|_| Some(1));
        assert!(seen[2..].iter().all(|health| matches!(health, Liveness::DiskStalled(..))), "{seen:?}");
        // The disk wait ends, but the work stays stuck on something else.
        let seen = course(|i| (i < 8).then_some(1));
        assert!(matches!(seen[7], Liveness::DiskStalled(..)) && matches!(seen[19], Liveness::Stuck(..)), "{seen:?}");
    }

    #[test]
    fn watchdog_detects_deadlock_despite_busy_disk() {
        assert_matches!(course(|i| Some(i * 1000))[6], Liveness::Stuck(..));
        assert_matches!(
            course(|i| Some(i * 40))[6],
            Liveness::DiskStalled(..),
            "a card that takes 100 ms for each write"
        );
    }

    #[test]
    fn watchdog_sees_work_as_in_progress_until_its_guard_is_dropped() {
        let work = WatchedWork::new("of the test");
        let is_oldest = || {
            ALL.lock()
                .iter()
                .filter_map(Weak::upgrade)
                .any(|w| w.name == "of the test" && w.since.load(Ordering::Relaxed) > 0)
        };
        assert!(!is_oldest());
        let piece = work.start();
        assert!(is_oldest() && oldest().is_some());
        drop(piece);
        assert!(!is_oldest());
    }

    #[test]
    fn watchdog_recognizes_disk_sleep_in_proc_thread_status() {
        let status = |state| {
            format!(
                "Name:\tD \
                 (x)\nState:\t{state}\nTgid:\t1\nvoluntary_ctxt_switches:\t41\nnonvoluntary_ctxt_switches:\t5\n"
            )
        };
        assert_eq!(wait_of(&status("D (disk sleep)")), Some(41));
        assert_eq!(wait_of(&status("S (sleeping)")), None);
        assert_eq!(wait_of(""), None);
        // The calling thread is running, so it is not waiting for the disk.
        let thread_id: u32 =
            fs::read_link("/proc/thread-self").unwrap().file_name().unwrap().to_str().unwrap().parse().unwrap();
        assert!(!waits_for_disk().contains_key(&thread_id));
    }
}
