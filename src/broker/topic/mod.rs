//! A topic or partition: its log, producers and subscriptions behind one lock, which is never held during I/O.

mod consume;
mod grouping;
pub mod healing;
mod publish;
mod retention;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, OnceCell};

pub use consume::{Start, Subscriber, no_consumer};
pub use grouping::CommitTimer;
pub use retention::Trim;

use crate::catalog::{Change, Kind};
use crate::cursor::Cursor;
use crate::dedup::Dedup;
use crate::log::{self, Log, Recovered, Segment};
use crate::name::TopicName;
use crate::peer::{Link, Peer};
use crate::producers::Producers;
use crate::refusal::Refusal;
use crate::roles::{PROTECTED_MS, Stage, Usage};
use crate::store::{Store, lock};
use crate::subscription::Volume;
use grouping::Grouping;
use publish::Pending;
use tidegate_api::damage;
use tidegate_common::sys::files;
use tidegate_provision::desired::Retention;

/// A role's bytes in a segment are saved in steps of this fraction of a segment. Gateways with little data thus cost no
/// rows and no writes.
const SAVED_STEPS: u64 = 16;

/// Age at which a segment is closed if retention has a time limit, so that old entries can expire (Pulsar's default).
const OPEN_MS_MAX: u64 = 4 * 3600 * 1000;

/// A topic's row in the catalog.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TopicRow {
    /// A random number that names the topic's files. A topic that is created again gets another one.
    pub id: u64,
    pub fencing_token: Option<u64>,
    pub is_terminated: bool,
}

/// The policies of a topic and its namespace.
#[derive(Clone, Copy, Debug)]
pub struct Policies {
    pub deduplicates: bool,
    pub retention: Retention,
    /// Maximum size of an entry with its metadata, in bytes.
    pub message_max: usize,
    /// The same for a chunk, to which a topic's own limit does not apply. Consumers cannot read a larger entry.
    pub chunk_max: usize,
}

/// What a role may do with a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Produce,
    Consume,
}

pub struct Topic {
    pub name: TopicName,
    pub id: u64,
    /// The number of files that each segment has.
    copies: u64,
    store: Arc<Store>,
    state: Mutex<State>,
    loaded: OnceCell<()>,
    /// Held while the topic's files are written or deleted, before `state`.
    files: Mutex<()>,
    /// Number of this topic's catalog changes. `settled` counts those that are on disk.
    changes: AtomicU64,
    settled: AtomicU64,
    /// Notified when a producer leaves, for those that wait for exclusive access.
    pub vacancy: Notify,
}

pub struct State {
    pub log: Log,
    pub producers: Producers<Link>,
    pub subscriptions: BTreeMap<String, Subscriber>,
    pub is_terminated: bool,
    /// Messages and bytes received since the start.
    pub received: Volume,
    /// Messages and bytes sent since the start.
    pub sent: Volume,
    policies: Policies,
    dedup: Dedup,
    /// The segments that count toward the shares of roles, by ledger.
    usage: BTreeMap<u64, Usage>,
    /// Entries and responses for the next commit, in order.
    queue: Vec<Pending>,
    grouping: Grouping,
    is_committing: bool,
    /// Whether the next commit must start a segment even without entries, so that the previous ones can be deleted.
    needs_snapshot: bool,
    is_deleted: bool,
}

impl Topic {
    pub fn new(
        name: TopicName,
        row: TopicRow,
        policies: Policies,
        mut segments: Vec<Segment>,
        store: Arc<Store>,
    ) -> Self {
        // These segments have lost their copy.
        for segment in segments.iter_mut().filter(|segment| segment.copy_dir.is_none() && name.is_kept_twice()) {
            segment.copy_dir = Some(store.copy_dir.clone());
            segment.set_suspect(true);
            store.space.count(segment.file_bytes.cast_signed());
        }
        let cursors = store.catalog.items::<Cursor>(Kind::Cursor, &row.id.to_string()).into_iter();
        let subscriptions = cursors.map(|(key, cursor)| (key, Subscriber::new(cursor, name.index(), true))).collect();
        let state = State {
            log: Log { end: segments.last().map_or(0, |last| last.base), segments, ..Log::default() },
            producers: Producers::new(row.fencing_token),
            subscriptions,
            is_terminated: row.is_terminated,
            received: Volume::default(),
            sent: Volume::default(),
            policies,
            dedup: Dedup::default(),
            usage: retention::restore_usage(&store, row.id),
            queue: Vec::new(),
            grouping: Grouping::default(),
            is_committing: false,
            needs_snapshot: false,
            is_deleted: false,
        };
        Self {
            copies: if name.is_kept_twice() { 2 } else { 1 },
            name,
            id: row.id,
            store,
            state: Mutex::new(state),
            loaded: OnceCell::new(),
            files: Mutex::new(()),
            // Even a row that was read at startup may be only in the page cache.
            changes: AtomicU64::new(1),
            settled: AtomicU64::new(0),
            vacancy: Notify::new(),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Locks a topic that a client is about to join or change.
    fn lock_existing(&self) -> Result<MutexGuard<'_, State>, Refusal> {
        let state = self.lock();
        if state.is_deleted { Err(Refusal::not_found(format!("Topic {} was deleted", self.name))) } else { Ok(state) }
    }

    /// Reads the end of the log, once. The topic must not be used before.
    pub async fn load(&self) -> Result<(), Refusal> {
        let load = || async {
            let segments = self.lock().log.segments.clone();
            let Recovered { dedup, last, end, snapshot_ledger } = if segments.is_empty() {
                Recovered::default()
            } else {
                self.store.readers.run(move || log::recover(&segments)).await?
            };
            let state = &mut *self.lock();
            // If damage has shortened the log, new entries must not get offsets that count as acknowledged.
            let acknowledged = state.subscriptions.values().map(|s| s.subscription.cursor().top());
            state.log.end = acknowledged.fold(state.log.end.max(end), u64::max);
            if state.log.end > end {
                match state.log.segments.last() {
                    Some(newest) => newest.set_suspect(true),
                    None => healing::report_loss(self, self.name.to_string().as_ref(), state.log.end),
                }
            }
            state.dedup = dedup;
            state.log.last = last;
            state.log.snapshot_ledger = snapshot_ledger.unwrap_or(0);
            Ok(())
        };
        self.loaded.get_or_try_init(load).await.map(drop).map_err(|e| self.store.disk_error("read", &e))
    }

    /// Notes a catalog change that was just made, for [`Self::settle`].
    fn mark_changed(&self) {
        self.changes.fetch_add(1, SeqCst);
    }

    /// Waits until the topic, its fencing token and its subscriptions are on disk.
    pub async fn settle(&self) -> Result<(), Refusal> {
        let changes = self.changes.load(SeqCst);
        if self.settled.load(SeqCst) < changes {
            self.store.catalog.settle().await?;
            self.settled.fetch_max(changes, SeqCst);
        }
        Ok(())
    }

    fn save_row(&self, state: &State) {
        let row =
            TopicRow { id: self.id, fencing_token: state.producers.fencing_token, is_terminated: state.is_terminated };
        self.store.catalog.change(vec![Kind::Topic.of(self.name.path()).set(&row)]);
        self.mark_changed();
    }

    pub fn set_policies(&self, policies: Policies) {
        self.lock().policies = policies;
    }

    pub fn has_clients(&self) -> bool {
        let state = self.lock();
        let has_consumers = state.subscriptions.values().any(|s| !s.subscription.consumers().is_empty());
        has_consumers || state.producers.iter().next().is_some()
    }

    /// Closes the producers and consumers that match the predicate. Their clients then reopen them.
    pub fn disconnect(self: &Arc<Self>, should_close: impl Fn(&Peer, Action) -> bool) {
        let state = &mut *self.lock();
        self.close_producers(state, |link| should_close(&link.peer, Action::Produce));
        self.close_consumers(state, |link| should_close(&link.peer, Action::Consume));
    }

    /// Disconnects all clients and ends the current ledger, as Pulsar does when a topic moves.
    pub fn unload(self: &Arc<Self>) {
        self.disconnect(|_, _| true);
        self.lock().log.open_since_ms = None;
    }

    /// Refuses all further entries.
    pub fn terminate(self: &Arc<Self>) -> Result<(), Refusal> {
        let state = &mut *self.lock_existing()?;
        state.is_terminated = true;
        self.save_row(state);
        self.close_producers(state, |_| true);
        Ok(())
    }

    /// Disconnects all clients for good, and returns the changes that delete the topic from the catalog. Call
    /// [`Self::purge`] once they are durable.
    pub fn delete(self: &Arc<Self>) -> Vec<Change> {
        self.lock().is_deleted = true;
        self.lock().usage.clear();
        self.disconnect(|_, _| true);
        let id = self.id.to_string();
        let mut changes = self.store.catalog.removals(&[Kind::Cursor, Kind::Usage], &id);
        changes.extend([Kind::Topic.of(self.name.path()).remove(), Kind::Trash.of(&id).set(&true)]);
        changes
    }

    /// Returns the time of the last write to the oldest segment, if that segment may be deleted.
    pub fn trimmable(&self, reason: Trim) -> Option<i64> {
        let state = &mut *self.lock();
        let now_ms = self.store.clock.unix_ms_or_zero();
        if state.policies.retention.minutes >= 0 {
            state.log.open_since_ms.take_if(|since_ms| now_ms.abs_diff(*since_ms) > OPEN_MS_MAX);
        }
        let ages = self.store.retention_clock.ages();
        state.restamp_future_segments(&ages);
        let oldest = state.log.segments.first()?;
        state.may_trim(self, reason, &ages).then(|| ages.written_ms(oldest.stamp_ms()))
    }

    /// Deletes the oldest segment if that is allowed, and returns whether it did.
    pub async fn trim(self: &Arc<Self>, reason: Trim) -> Result<bool, Refusal> {
        if self.trimmable(reason).is_none() {
            return Ok(false);
        }
        self.load().await?;
        let topic = self.clone();
        self.store
            .writers
            .run(move || topic.delete_oldest(reason))
            .await
            .map_err(|e| self.store.disk_error("delete", &e))
    }

    fn delete_oldest(self: &Arc<Self>, reason: Trim) -> io::Result<bool> {
        let ages = self.store.retention_clock.ages();
        let holds_snapshot = |state: &State| state.log.segments[0].ledger >= state.log.snapshot_ledger;
        let mut state = self.lock();
        // First save the deduplication state and the highest ledger ID in a newer segment.
        let needs_snapshot = state.may_trim(self, reason, &ages) && holds_snapshot(&state);
        state.needs_snapshot |= needs_snapshot;
        drop(state);
        if needs_snapshot {
            self.commit();
        }
        let _files = lock(&self.files);
        let mut state = self.lock();
        if !state.may_trim(self, reason, &ages) || holds_snapshot(&state) {
            return Ok(false);
        }
        let oldest = state.log.segments.remove(0);
        drop(state);
        self.remove_files(&oldest)?;
        Ok(true)
    }

    fn remove_files(&self, segment: &Segment) -> io::Result<()> {
        for path in segment.paths() {
            files::remove_if_exists(&path)?;
            damage::clear(&path);
        }
        self.store.space.count(-segment.disk_bytes().cast_signed());
        Ok(())
    }

    /// Deletes all files of a deleted topic. Blocks.
    pub fn purge(&self) -> io::Result<()> {
        let _files = lock(&self.files);
        let next = || self.lock().log.segments.last().cloned();
        while let Some(segment) = next() {
            self.remove_files(&segment)?;
            self.lock().log.segments.pop();
        }
        files::sync_dir(&self.store.copy_dir)?;
        files::sync_dir(&self.store.dir)
    }

    /// Updates and saves the roles' usage. Returns the bytes that may be deleted for space.
    pub fn recount(&self) -> u64 {
        let state = &mut *self.lock();
        let store = &self.store;
        let subscribers = state.subscriptions.values().filter(|s| s.is_durable);
        let needed = subscribers.map(|s| s.needs_from()).min().unwrap_or(u64::MAX);
        let log = &state.log;
        let now_ms = store.clock.unix_ms_or_zero();
        // The end of the last segment is unknown until the topic is loaded.
        let known_segments = log.segments.len().saturating_sub(usize::from(!self.loaded.initialized()));
        let has_time_limit = state.policies.retention.minutes >= 0;
        let deletable = (0..known_segments).take_while(|index| has_time_limit && log.end_of(*index) <= needed).count();
        let unit = store.space.segment_bytes() / SAVED_STEPS;
        let mut changes = Vec::new();
        state.usage.retain(|ledger, usage| {
            let stage = match log.segments.binary_search_by_key(ledger, |segment| segment.ledger) {
                Ok(index) if index >= deletable => Some(Stage::Backlog),
                Ok(index) if now_ms.abs_diff(log.segments[index].modified_ms) < PROTECTED_MS => Some(Stage::Recent),
                _ => None,
            };
            if let Some(stage) = stage {
                usage.set_stage(stage);
                if !std::mem::take(&mut usage.is_dirty) {
                    return true;
                }
            }
            let rounded = stage.map(|_| usage.rounded(unit)).unwrap_or_default();
            if rounded != usage.saved && (rounded.is_empty() || store.catalog.has_room_for_details()) {
                let key = Kind::Usage.item(&self.id.to_string(), &ledger.to_string());
                changes.push(if rounded.is_empty() { key.remove() } else { key.set(&rounded) });
                usage.saved = rounded;
            }
            stage.is_some()
        });
        if !changes.is_empty() && !state.is_deleted {
            store.catalog.change(changes);
        }
        log.segments[..deletable].iter().map(Segment::disk_bytes).sum()
    }
}
