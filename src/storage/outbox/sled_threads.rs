//! Reduces sled's pool of I/O threads to one per lane.
//!
//! sled 0.34.7 starts seven threads, and wakes all of them for every write and once a second. It has no setting for
//! that. Each lane gets a thread, so that a blocked write in one lane does not hold up the others.

use std::pin::pin;
use std::sync::{Arc, Once};
use std::task::{Context, Wake, Waker};

use parking_lot::{Condvar, Mutex};

/// sled's `DESIRED_WAITING_THREADS`.
const THREADS: usize = 7;

/// Number of threads that may work.
static ALLOWED: Mutex<usize> = Mutex::new(1);
static RAISED: Condvar = Condvar::new();

/// A waker that blocks until this many threads may work. sled calls it on the I/O thread that finishes a task.
struct Park(usize);

impl Wake for Park {
    fn wake(self: Arc<Self>) {
        RAISED.wait_while(&mut ALLOWED.lock(), |allowed| *allowed < self.0);
    }
}

/// Lets sled use at least `threads` of its threads for the rest of the process.
pub fn allow(threads: usize) {
    let mut allowed = ALLOWED.lock();
    *allowed = threads.max(*allowed);
    RAISED.notify_all();
}

/// Parks the threads that are not allowed to work. Only the first call has an effect. `db` is not changed.
pub fn park_surplus(db: &sled::Db) {
    static PARKED: Once = Once::new();
    PARKED.call_once(|| {
        // A transaction blocks all flushes, so that none can finish before it has the waker.
        let _aborted = db.transaction(|_| {
            for thread in 2..=THREADS {
                let waker = Waker::from(Arc::new(Park(thread)));
                let _pending = pin!(db.flush_async()).poll(&mut Context::from_waker(&waker));
            }
            sled::transaction::abort::<(), ()>(())
        });
    });
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::fs;

    use super::*;
    use crate::outbox::testing;
    use tidegate_common::testing::child_process;

    /// Returns how often each of sled's threads has gone to sleep, by thread name.
    fn sleeps() -> HashMap<String, String> {
        let statuses = fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path().join("status"));
        let statuses = statuses.filter_map(|path| fs::read_to_string(path).ok());
        let field = |status: &str, key| status.lines().find(|line| line.starts_with(key)).unwrap().to_owned();
        let all = statuses.map(|status| (field(&status, "Name:"), field(&status, "voluntary_ctxt_switches:")));
        all.filter(|(name, _)| name.contains("sled-io")).collect()
    }

    #[test]
    #[ignore = "runs in its own process, because the outboxes of other tests release the threads"]
    fn thread_counting_child_process() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::Config::new().path(dir.path()).flush_every_ms(None).open().unwrap();
        park_surplus(&db);
        let (_dir, one_lane) = testing::config(&["a"]);
        let _outbox = testing::open(&one_lane);
        let woken_by_writes = |round: u8| {
            let before = sleeps();
            for key in 0..100_u8 {
                db.insert([round, key], "value").and_then(|_| db.flush()).unwrap();
            }
            sleeps().iter().filter(|(name, count)| before.get(*name) != Some(count)).count()
        };
        // The threads may still be on their way to sleep in the first rounds.
        assert!((0..100).any(|round| woken_by_writes(round) == 1), "{:?}", sleeps());
        let (_dir, two_lanes) = testing::config(&["a", "b"]);
        let _outbox = testing::open(&two_lanes);
        assert!((100..200).any(|round| woken_by_writes(round) == 2), "{:?}", sleeps());
    }

    #[test]
    fn outbox_wakes_one_database_thread_per_lane_for_writes() {
        let child = child_process("outbox::sled_threads::tests::thread_counting_child_process", "").output().unwrap();
        assert!(String::from_utf8_lossy(&child.stdout).contains("1 passed"), "{child:?}");
    }
}
