//! The broker's periodic work: delayed commits, saving cursors, retention, healing, and freeing disk space.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::broker::Broker;
use crate::catalog::Kind;
use crate::log::Segment;
use crate::store::lock;
use crate::topic::{Trim, healing};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::Tasks;

/// Interval for saving cursors. After a crash, the entries acknowledged in this time are delivered again.
const TICK: Duration = Duration::from_millis(500);

const RETENTION_EVERY: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 5 });

const HEALING_EVERY: Duration = Duration::from_secs(2);

/// Minimum pause between two searches for space, each of which looks at all topics.
const RECLAIM_PAUSE: Duration = Duration::from_millis(10);

pub fn start(broker: &Arc<Broker>, tasks: &Tasks) {
    spawn(tasks, "broker catalog", maintain_catalog(broker.clone()));
    spawn(tasks, "broker retention", retain(broker.clone()));
    spawn(tasks, "broker cursors", save_cursors(broker.clone()));
    spawn(tasks, "broker commits", start_delayed_commits(broker.clone()));
    spawn(tasks, "broker healing", check_suspects(broker.clone()));
}

/// Checks the segments in which a read has missed something. After an error, the segment stays suspect.
async fn check_suspects(broker: Arc<Broker>) {
    loop {
        tokio::time::sleep(HEALING_EVERY).await;
        for topic in broker.topics("") {
            for ledger in healing::ledgers(&topic, Segment::is_suspect) {
                let topic = topic.clone();
                if topic.load().await.is_ok()
                    && let Err(error) = broker.store.readers.run(move || healing::check_segment(&topic, ledger)).await
                {
                    broker.store.disk_error("read", &error);
                }
            }
        }
    }
}

async fn start_delayed_commits(broker: Arc<Broker>) {
    broker.store.commit_timer.run().await;
}

async fn maintain_catalog(broker: Arc<Broker>) {
    broker.store.catalog.maintain().await;
}

async fn save_cursors(broker: Arc<Broker>) {
    loop {
        broker.tick();
        tokio::time::sleep(TICK).await;
    }
}

fn spawn(tasks: &Tasks, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let stopping = tasks.stopping().clone();
    tasks.spawn(name, async move {
        stopping.run_until_cancelled(work).await;
        Ok::<(), Infallible>(())
    });
}

/// Deletes files. Errors are logged where they occur, and the next round tries again.
async fn retain(broker: Arc<Broker>) {
    let store = &broker.store;
    let log = LogThrottle::default();
    let mut last_trim = Instant::now();
    let mut has_logged_jump = false;
    loop {
        let _ = tokio::time::timeout(TICK, store.space.pressure.notified()).await;
        empty_trash(&broker).await;
        let dir = store.dir.clone();
        if let Ok(free) = store.readers.run(move || files::free_bytes(&dir)).await {
            store.space.set_free(free);
        }
        let shared_store = store.clone();
        if let Ok(jump) = store.readers.run(move || Ok(shared_store.retention_clock.jump())).await {
            if let Some(jump) = jump.filter(|_| !has_logged_jump) {
                tracing::warn!("{jump}");
            }
            has_logged_jump = jump.is_some();
        }
        if last_trim.elapsed() >= RETENTION_EVERY {
            for topic in broker.topics("") {
                while topic.trim(Trim::Expired).await == Ok(true) {}
            }
            last_trim = Instant::now();
        }
        while store.space.is_short() && reclaim(&broker).await {
            if log.should_log("") {
                tracing::warn!(
                    "the broker is short of disk space and deletes acknowledged messages early, so replays reach \
                     less far back; {}",
                    store.space.remedy()
                );
            }
        }
        tokio::time::sleep(RECLAIM_PAUSE).await;
    }
}

/// Deletes the oldest eligible segment to free disk space, and returns whether there was one.
async fn reclaim(broker: &Broker) -> bool {
    let topics = broker.topics("").into_iter();
    let mut candidates: Vec<_> = topics.filter_map(|topic| Some((topic.trimmable(Trim::ForSpace)?, topic))).collect();
    candidates.sort_by_key(|(modified_ms, _)| *modified_ms);
    for (_, topic) in candidates {
        if topic.trim(Trim::ForSpace).await == Ok(true) {
            return true;
        }
    }
    false
}

/// Removes the files of deleted topics, once their deletion is durable.
async fn empty_trash(broker: &Broker) {
    let store = &broker.store;
    let topics = lock(&broker.trash).clone();
    if topics.is_empty() || store.catalog.settle().await.is_err() {
        return;
    }
    for topic in topics {
        let id = topic.id;
        match store.writers.run(move || topic.purge()).await {
            Ok(()) => {
                store.catalog.change(vec![Kind::Trash.of(&id.to_string()).remove()]);
                lock(&broker.trash).retain(|topic| topic.id != id);
            }
            Err(error) => {
                // This logs the error. No client waits for the refusal.
                store.disk_error("delete", &error);
            }
        }
    }
}
