//! Saves the state of the rollout log in Pulsar, so that a start reads only the events after that.
//!
//! A snapshot names its last event by a random ID. In a copy of the log, as after a migration, that event has another
//! position. The log is then read from its start, and the snapshot replaces the state once the event has passed.
//!
//! Pulsar deletes the old events itself: the leader limits the log's size, to far more than follows a snapshot.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::report_snapshot::{decode, encode};
use crate::fleet::state::recent_changes::RecentChanges;
use crate::fleet::state::rollout::{Rollouts, UnixMs};
use crate::fleet::{Control, LOG, SharedState};
use crate::topics::{self, Bookmark, Entry, EntryId, OutgoingMessage, Start, TopicError, Writer};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::cloud::Pulsar;
use tidegate_pulsar::admin::{Admin, Change, Verb};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_pulsar::provision::desired::Retention;

/// Message property `ID/INDEX/COUNT` of each part of a snapshot.
const PART: &str = "tg_part";
const PART_BYTES: usize = 512 << 10;

/// A snapshot is due after this many bytes of events per gateway, which are about ten pushes, but at least the minimum.
const BYTES_PER_GATEWAY: usize = 1 << 10;
const BYTES_MIN: usize = 256 << 10;

/// Retention of the log and of the snapshots, in MiB. At most 400 MiB of events follow a snapshot.
const LOG_MB: i64 = 2048;
const SNAPSHOTS_MB: i64 = 256;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The name of the variant is the version of the format.
#[derive(Serialize, Deserialize)]
enum Versioned {
    V1(LogSnapshot),
}

#[derive(Serialize, Deserialize)]
pub struct LogSnapshot {
    /// The position and the ID of the last event that it covers.
    last: (EntryId, String),
    rollouts: Rollouts,
    #[serde(rename = "history")]
    recent: RecentChanges,
    aborted_ms: UnixMs,
}

/// The events that were read after the last snapshot.
#[derive(Default)]
pub struct UnsavedEvents {
    bytes: usize,
    last: Option<(EntryId, String)>,
    pub has_unreadable_snapshot: bool,
}

impl UnsavedEvents {
    pub fn add(&mut self, entry: &Entry) {
        self.bytes += entry.payload.as_ref().map_or(0, Vec::len);
        self.last = entry.id().map(|id| (entry.position, id.to_owned()));
    }
}

impl LogSnapshot {
    pub fn ends_with(&self, entry: &Entry) -> bool {
        entry.id() == Some(&self.last.1)
    }

    pub(crate) fn restore(self, SharedState { state, unsaved_events, .. }: &mut SharedState) {
        (state.rollouts, state.recent, state.aborted_ms) = (self.rollouts, self.recent, self.aborted_ms);
        unsaved_events.bytes = 0;
    }

    fn if_due(shared: &SharedState) -> Option<(Self, usize)> {
        let (state, unsaved) = (&shared.state, &shared.unsaved_events);
        let is_due = unsaved.bytes >= BYTES_MIN.max(state.rollouts.gateway_count() * BYTES_PER_GATEWAY);
        let last = unsaved.last.clone().filter(|_| is_due && shared.is_leader && state.unknown_event.is_none())?;
        let (rollouts, recent) = (state.rollouts.clone(), state.recent.clone());
        Some((Self { last, rollouts, recent, aborted_ms: state.aborted_ms }, unsaved.bytes))
    }
}

impl Control {
    /// Restores the newest snapshot and returns its last event. Returns the snapshot instead if that event is elsewhere.
    pub(crate) async fn start_from_snapshot(&self) -> (Option<Bookmark>, Option<LogSnapshot>) {
        let mut backoff = Backoff::default();
        loop {
            match Box::pin(self.find_snapshot()).await {
                Ok(Some((snapshot, Some(last)))) if snapshot.ends_with(&last) => {
                    snapshot.restore(&mut self.lock());
                    return (Some(last.bookmark()), None);
                }
                Ok(found) => return (None, found.map(|(snapshot, _)| snapshot)),
                Err(e) => self.set_problem(LOG, e.to_string()),
            }
            backoff.wait().await;
        }
    }

    /// Returns the newest snapshot, and the log's entry at its position.
    async fn find_snapshot(&self) -> Result<Option<(LogSnapshot, Option<Entry>)>, TopicError> {
        let (cluster, topic) = (&self.0.cluster, names::snapshots_topic(&self.0.tenant));
        let Some(newest) = topics::newest(cluster, &topic).await? else { return Ok(None) };
        let mut joiner = PartJoiner::default();
        for start in [Start::At(EntryId { entry: 0, ..newest }), Start::First] {
            if joiner.complete.is_none() {
                topics::read_from(cluster, &topic, start, |entry| joiner.push(entry)).await?;
            }
        }
        let Some(bytes) = joiner.complete else { return Ok(None) };
        let Ok(Ok(Versioned::V1(snapshot))) = spawn_blocking(move || decode(&bytes[..])).await else {
            self.lock().unsaved_events.has_unreadable_snapshot = true;
            return Ok(None);
        };
        let (log, position) = (names::rollouts_topic(&self.0.tenant), snapshot.last.0);
        let last = topics::entry_at(cluster, &log, position).await?.map(|payload| Entry::new(position, payload));
        Ok(Some((snapshot, last)))
    }
}

/// Keeps the last snapshot of which all parts have followed each other.
#[derive(Default)]
struct PartJoiner {
    /// The property that the next part must have, and the bytes so far.
    open: (String, Vec<u8>),
    complete: Option<Vec<u8>>,
}

impl PartJoiner {
    fn push(&mut self, entry: Entry) {
        let name = entry.property(PART).unwrap_or_default();
        let [id, index, count] = name.split('/').collect::<Vec<_>>()[..] else { return };
        if index == "0" {
            self.open.1.clear();
        } else if name != self.open.0 {
            return;
        }
        let next = index.parse::<u64>().map_or(0, |index| index.saturating_add(1)).to_string();
        self.open.0 = format!("{id}/{next}/{count}");
        self.open.1.extend(entry.payload.iter().flatten());
        if next == count {
            self.complete = Some(std::mem::take(&mut self.open).1);
        }
    }
}

/// Saves a snapshot whenever one is due and this process is the leader, until `tasks` stops.
pub async fn run(control: Control, tasks: Tasks) {
    let (stop, topic) = (tasks.stopping(), names::snapshots_topic(&control.0.tenant));
    let (writer, work) = Writer::new(control.0.cluster.clone(), topic, control.0.clock.clone(), stop.clone());
    tasks.spawn_contained("control snapshot writer", work);
    let (log, mut pause) = (LogThrottle::default(), CHECK_INTERVAL);
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        pause = CHECK_INTERVAL;
        let Some((snapshot, bytes)) = LogSnapshot::if_due(&control.lock()) else { continue };
        let index = snapshot.rollouts.index();
        if let Err(error) = save(&writer, snapshot).await {
            if log.should_log("") {
                tracing::warn!(error, "cannot save a snapshot of the rollout log; retrying");
            }
            pause = RETRY_PAUSE;
            continue;
        }
        let mut shared = control.lock();
        shared.unsaved_events.bytes = shared.unsaved_events.bytes.saturating_sub(bytes);
        tracing::info!(index, "saved a snapshot of the rollout log");
        let pulsar = control.0.pulsar.clone();
        spawn_blocking(move || {
            // The embedded broker and Pulsar 2.10 have no policies per topic.
            limit_retention(&pulsar).unwrap_or_else(|reason| tracing::info!(%reason, "the rollout log is kept whole"));
        });
    }
}

async fn save(writer: &Writer, snapshot: LogSnapshot) -> Result<(), String> {
    let encoded = spawn_blocking(move || encode(&Versioned::V1(snapshot))).await.map_err(|e| e.to_string())?;
    let (bytes, id) = (encoded.map_err(|e| e.to_string())?, random::hex16());
    for (index, part) in bytes.chunks(PART_BYTES).enumerate() {
        let properties = vec![(PART, format!("{id}/{index}/{}", bytes.len().div_ceil(PART_BYTES)))];
        let message = OutgoingMessage { key: "snapshot".to_owned(), properties, payload: part.to_vec().into() };
        writer.write(message).await.map_err(|e| e.to_string())?;
    }
    Ok(())
}

fn limit_retention(pulsar: &Pulsar) -> Result<(), AdminError> {
    let (admin, tenant) = (Admin::of(pulsar)?, &pulsar.tenant);
    for (topic, megabytes) in [(names::rollouts_topic(tenant), LOG_MB), (names::snapshots_topic(tenant), SNAPSHOTS_MB)]
    {
        let path = format!("{}/retention", topic.replacen("://", "/", 1));
        let body = serde_json::to_value(Retention { minutes: -1, megabytes }).ok();
        admin.change(&Change { verb: Verb::Post, path, body })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_snapshot_leaves_the_previous_one() {
        let mut joiner = PartJoiner::default();
        for name in ["z/1/2", "a/0/2", "a/1/2", "b/0/3", "b/1/3", "c/0/2", "b/2/3", "odd"] {
            let (position, properties) = (EntryId { ledger: 1, entry: 1 }, vec![(PART.to_owned(), name.to_owned())]);
            let payload = Some(name.as_bytes().to_vec());
            joiner.push(Entry { position, key: None, properties, published_ms: 0, sequence_id: 0, payload });
        }
        assert_eq!(joiner.complete.unwrap(), b"a/0/2a/1/2");
    }
}
