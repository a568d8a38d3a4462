//! Runs outbox maintenance off the commit path: prepares the next segments, syncs confirmed positions and removes
//! drained segments.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use super::lane::{Book, Lane, Store};
use super::meter::Meters;
use super::notes::Seal;
use super::segment::{self, EVENTS_MAX, Spare};
use super::store::{self, SPARE};
use super::wear::Scale;
use tidegate_common::sys::pulse::Work;
use tidegate_common::sys::tasks::panic_message;

/// Interval between maintenance passes, short enough that a fast lane's next segment is ready in time.
const TICK: Duration = Duration::from_millis(100);

/// Maximum delay until a confirmed position is on disk. After a power cut, events confirmed within it are sent again,
/// and the broker drops them as duplicates.
const SYNC_EVERY: Duration = Duration::from_secs(1);

/// Delay before retrying to prepare a segment, so that a full disk is not kept busy.
const PREPARE_AGAIN: Duration = Duration::from_secs(1);

/// Maximum bytes of drained segments kept per lane, for deduplication after a restart and for redelivery after a
/// failover.
pub const KEEP_BYTES_MAX: u64 = 64 << 20;

/// Wakes or stops the outbox's maintenance thread.
#[derive(Debug, Default)]
pub struct Bell {
    rung: Mutex<Rung>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Rung {
    look: bool,
    stop: bool,
}

impl Bell {
    /// Starts a maintenance pass immediately instead of at the next tick.
    pub fn ring(&self) {
        self.rung.lock().unwrap_or_else(PoisonError::into_inner).look = true;
        self.changed.notify_all();
    }

    /// Stops the maintenance thread after its current pass.
    pub fn stop(&self) {
        self.rung.lock().unwrap_or_else(PoisonError::into_inner).stop = true;
        self.changed.notify_all();
    }

    fn wait(&self, at_most: Duration) -> bool {
        let rung = self.rung.lock().unwrap_or_else(PoisonError::into_inner);
        let quiet = |r: &mut Rung| !r.look && !r.stop;
        let (mut rung, _) =
            self.changed.wait_timeout_while(rung, at_most, quiet).unwrap_or_else(PoisonError::into_inner);
        rung.look = false;
        rung.stop
    }
}

/// Runs maintenance passes over all lanes until the thread is told to stop.
pub fn run(lanes: &RwLock<Vec<Arc<Lane>>>, meters: &Meters, bell: &Bell, scale: &Scale) {
    let (work, mut turns, mut weighed) = (Work::new("outbox maintenance"), Vec::<Turn>::new(), scale.turns());
    loop {
        let piece = work.begin();
        // Lanes are only ever appended, so their indexes are stable.
        let lanes = lanes.read().unwrap_or_else(PoisonError::into_inner).clone();
        turns.resize_with(lanes.len(), || Turn { synced: Instant::now(), unprepared: None });
        for (lane, turn) in lanes.iter().zip(&mut turns) {
            // sled can panic on its assertions. If this thread died, disk space would never be freed again.
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| look_after(lane, turn))) {
                tracing::error!(lane = lane.name, reason = panic_message(panic.as_ref()), "outbox maintenance panicked");
            }
        }
        if let Some(lane) = lanes.first() {
            meters.room.set(lane.budget.room_ratio());
        }
        meters.count_fsyncs();
        scale.turn(&mut weighed, &lanes, meters);
        drop(piece);
        if bell.wait(TICK) {
            return;
        }
    }
}

/// The maintenance thread's timers for one lane.
struct Turn {
    /// When the confirmed position was last synced.
    synced: Instant,
    /// When preparing the next segment last failed.
    unprepared: Option<Instant>,
}

fn look_after(lane: &Lane, Turn { synced, unprepared }: &mut Turn) {
    lane.drop_retired();
    if unprepared.is_none_or(|at| at.elapsed() >= PREPARE_AGAIN) {
        prepare(lane, unprepared);
    }
    seal(lane);
    let pressed = lane.budget.is_pressed();
    if lane.book().cursor.unsynced().is_some() && (pressed || synced.elapsed() >= SYNC_EVERY) {
        *synced = Instant::now();
        sync_position(lane);
    }
    tidy(lane, pressed);
    lane.meter.show(&lane.status(), lane.clock.unix_ms());
}

/// Creates the next segment shortly before it is needed, and reserves its sequence numbers.
fn prepare(lane: &Lane, unprepared: &mut Option<Instant>) {
    let (soon, last, first) = {
        let book = lane.book();
        let growing = book.stores.back().filter(|_| book.active);
        let soon = (growing.is_none() || book.half_full) && book.refusing.is_none();
        (soon, book.last, growing.map_or(book.last + 1, |s| s.first))
    };
    let mut spare = lane.spare.lock().unwrap_or_else(PoisonError::into_inner);
    if !soon || spare.is_some() {
        return;
    }
    let dir = lane.settings.dir.join(SPARE);
    let made = store::reserve(lane, last.max(first + EVENTS_MAX) + EVENTS_MAX)
        .and_then(|()| Spare::create(&dir, lane.settings.durable));
    match made {
        Ok(made) => {
            lane.budget.add(made.disk_bytes());
            *spare = Some(made);
            *unprepared = None;
        }
        Err(e) => {
            // Log only the first of consecutive failures.
            if unprepared.replace(Instant::now()).is_none() {
                tracing::warn!(lane = lane.name, error = %e, "cannot prepare the next outbox segment; retrying");
            }
        }
    }
}

/// Writes the summaries of full segments, so that the next startup does not have to scan them.
pub fn seal(lane: &Lane) {
    // The lock keeps eviction from replacing a segment while it is being sealed.
    let _alone = lane.tidying.lock().unwrap_or_else(PoisonError::into_inner);
    let unsealed: Vec<_> = {
        let book = lane.book();
        let growing = usize::from(book.active);
        let full = book.stores.len().saturating_sub(growing);
        let sealed = |s: &Store| {
            s.held.forget_small();
            Seal { holdings: s.held.holdings(), ..s.seal.clone() }
        };
        book.stores.iter().take(full).filter(|s| !s.sealed).map(|s| (s.first, sealed(s))).collect()
    };
    for (first, seal) in unsealed {
        if let Err(e) = seal.write(&lane.store_dir(first), lane.settings.codec.encrypts()) {
            tracing::debug!(lane = lane.name, error = %e, "cannot write a segment's summary; the next startup will scan the segment instead");
            return;
        }
        if let Some(store) = lane.book().stores.iter_mut().find(|s| s.first == first) {
            store.sealed = true;
        }
    }
}

/// Measures the last segment's disk usage again, because a failed commit may have written an unknown amount.
pub fn recount(lane: &Lane) {
    let mut book = lane.book();
    if let Some(store) = book.stores.back_mut() {
        let disk = segment::disk_bytes(&lane.store_dir(store.first));
        lane.budget.add(disk.saturating_sub(store.disk));
        lane.budget.release(store.disk.saturating_sub(disk));
        store.disk = disk;
    }
}

/// Frees space by removing drained segments, even those still kept for deduplication.
pub fn reclaim(lane: &Lane) {
    if lane.book().cursor.unsynced().is_some() {
        sync_position(lane);
    }
    tidy(lane, true);
}

fn sync_position(lane: &Lane) {
    if let Err(e) = lane.sync_mark(false) {
        let line = format!("cannot write the confirmed position: {e}");
        if lane.news.is_new(&line) {
            tracing::warn!(lane = lane.name, "{line}");
        }
    }
}

/// Removes drained segments that are no longer needed.
fn tidy(lane: &Lane, pressed: bool) {
    let _alone = lane.tidying.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || next_to_go(lane, &mut lane.book(), pressed);
    let mut stuck = Vec::new();
    while let Some(store) = next() {
        lane.close(store.first);
        let dir = lane.store_dir(store.first);
        if segment::remove(&dir) {
            lane.budget.release(store.disk);
            lane.book().stuck.remove(&store.first);
        } else {
            // Log only the first failure for each segment.
            if lane.book().stuck.insert(store.first) {
                tracing::warn!(dir = %dir.display(), "cannot remove a drained outbox segment; retrying");
            }
            stuck.push(store);
        }
    }
    // Keep the segments that could not be removed, for example on a read-only file system. They still use space, and
    // the next pass retries.
    let mut book = lane.book();
    stuck.into_iter().rev().for_each(|store| book.stores.push_front(store));
}

/// Removes the oldest segment from the lane's state and returns it, if it is drained and no longer needed.
fn next_to_go(lane: &Lane, book: &mut Book, pressed: bool) -> Option<Store> {
    let confirmed = book.cursor.synced();
    let growing = usize::from(book.active);
    let full = book.stores.len().saturating_sub(growing);
    let drained = book.stores.iter().take(full).take_while(|s| s.seal.last <= confirmed);
    let kept: u64 = drained.map(|s| s.disk).sum();
    let oldest = book.stores.front().filter(|s| full > 0 && s.seal.last <= confirmed)?;
    let in_window = oldest.seal.named && oldest.newest.elapsed() < lane.settings.window;
    if (in_window || book.again.needs(oldest.seal.last)) && kept <= KEEP_BYTES_MAX && !pressed {
        return None;
    }
    book.stores.pop_front()
}

#[cfg(test)]
mod tests {
    use super::super::cursor::Cursor;
    use super::super::ledger::Ledger;
    use super::super::testing::Hung;
    use super::*;

    /// After a power failure only the cursor on disk counts, and missing events after it would be reported as lost.
    #[test]
    fn a_store_goes_only_when_its_confirmation_is_on_disk() {
        let lane = Hung::new("a").writer().lane;
        let seal = Seal { last: 9, ..Seal::default() };
        let store = Store { first: 1, seal, disk: 1, sealed: true, newest: Instant::now(), held: Arc::default() };
        let mut book = Book::new([store].into(), 9, Cursor::default(), Ledger::default());
        book.cursor.raise(9, 9);
        assert!(next_to_go(&lane, &mut book, true).is_none(), "space is short, and yet");
        book.cursor.mark_synced(9);
        assert!(next_to_go(&lane, &mut book, true).is_some());
    }
}
