//! Reduces sled's pool of I/O threads to one.
//!
//! sled 0.34.7 starts seven threads and wakes all of them for every write. It has no setting for that. One thread is
//! enough here, because it only copies to the page cache: the committers sync their files themselves.

use std::pin::pin;
use std::sync::{Arc, Once};
use std::task::{Context, Wake, Waker};

/// sled's `DESIRED_WAITING_THREADS`, minus the thread that keeps working.
const SURPLUS_THREADS: usize = 6;

/// A waker that never returns. sled calls it on the I/O thread that finishes a task.
struct ParkForever;

impl Wake for ParkForever {
    fn wake(self: Arc<Self>) {
        loop {
            std::thread::park();
        }
    }
}

/// Parks the surplus threads for the rest of the process. Only the first call has an effect, and `db` is not changed.
pub fn park_surplus(db: &sled::Db) {
    static PARKED: Once = Once::new();
    PARKED.call_once(|| {
        let waker = Waker::from(Arc::new(ParkForever));
        // A transaction blocks all flushes, so that none can finish before it has the waker.
        let _aborted = db.transaction(|_| {
            for _ in 0..SURPLUS_THREADS {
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
    use std::process::Command;

    use super::*;

    /// Returns how often each of sled's threads has gone to sleep, by thread name.
    fn sleeps() -> HashMap<String, String> {
        let statuses = fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path().join("status"));
        let statuses = statuses.filter_map(|path| fs::read_to_string(path).ok());
        let field = |status: &str, key| status.lines().find(|line| line.starts_with(key)).unwrap().to_owned();
        let all = statuses.map(|status| (field(&status, "Name:"), field(&status, "voluntary_ctxt_switches:")));
        all.filter(|(name, _)| name.contains("sled-io")).collect()
    }

    #[test]
    #[ignore = "runs in its own process, because the outboxes of other tests can make sled start more threads"]
    fn child() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::Config::new().path(dir.path()).flush_every_ms(None).open().unwrap();
        park_surplus(&db);
        let woken_by_writes = |round: u8| {
            let before = sleeps();
            for key in 0..100_u8 {
                db.insert([round, key], "value").and_then(|_| db.flush()).unwrap();
            }
            sleeps().iter().filter(|(name, count)| before.get(*name) != Some(count)).count()
        };
        // The threads may still be on their way to sleep in the first rounds.
        assert!((0..100).any(|round| woken_by_writes(round) == 1), "{:?}", sleeps());
        assert_eq!(sleeps().len(), SURPLUS_THREADS + 1);
    }

    #[test]
    fn writes_wake_only_one_thread() {
        let arguments = ["--exact", "outbox::sled_threads::tests::child", "--ignored"];
        let child = Command::new(std::env::current_exe().unwrap()).args(arguments).output().unwrap();
        assert!(String::from_utf8_lossy(&child.stdout).contains("1 passed"), "{child:?}");
    }
}
