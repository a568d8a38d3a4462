//! Saves the state of the rollout log in Pulsar, so that a start reads only the events after that.
//!
//! The leader saves the snapshots. It also limits the log's size, so Pulsar deletes the oldest events. From then on,
//! the log alone no longer gives the whole state.
//!
//! A snapshot names its last event by position and by that event's random ID. A start finds one of two cases:
//! - The event is at that position. The snapshot is restored, and the log is read from the next event on.
//! - The event is not there, because the log is a copy with other positions, as after a migration. The log is read from
//!   its start. When the reader comes to the event with that ID, the snapshot replaces the state built so far.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinError;

use super::progress::ReaderId;
use super::replica::{Replica, SharedState};
use super::report_snapshot::{decode, encode};
use crate::state::formats::log_snapshot::{Snapshot, Versioned};
use crate::state::recent_changes::RecentChanges;
use crate::state::rollout::{Rollouts, UnixMs};
use tidegate_cloud_config::Pulsar;
use tidegate_cloud_migrations as migrations;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_provision::desired::Retention;
use tidegate_pulsar::admin::{Change, Verb};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_topics::{Bookmark, Entry, EntryId, OutgoingMessage, Start, TopicError, WriteError, Writer};

/// A snapshot is split into messages of at most [`PART_BYTES`]. Each has this property, which holds a [`Part`].
const PART: &str = "tg_part";
const PART_BYTES: usize = 512 << 10;

/// A snapshot is due after this many bytes of events per gateway (about ten pushes), but not before [`BYTES_MIN`].
const BYTES_PER_GATEWAY: usize = 1 << 10;
const BYTES_MIN: usize = 256 << 10;

/// Retention of the log, in MiB. The events after the newest snapshot must fit. In the largest fleet, the next snapshot
/// is due after 400,000 gateways × [`BYTES_PER_GATEWAY`] = 391 MiB, about a fifth of this.
const LOG_MB: i64 = 2048;
/// Retention of the snapshots, in MiB.
const SNAPSHOTS_MB: i64 = 256;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(60);

pub struct LogSnapshot {
    /// The position and the ID of the last event that it covers.
    last: (EntryId, String),
    rollouts: Rollouts,
    recent: RecentChanges,
    aborted_ms: UnixMs,
}

/// The events that were read after the last snapshot.
#[derive(Default)]
pub struct UnsavedEvents {
    bytes: usize,
    /// The position and the ID of the newest event.
    last: Option<(EntryId, String)>,
    /// Whether the newest snapshot could not be decoded, so that the log is read from its start.
    pub has_unreadable_snapshot: bool,
}

/// The place at which the reader of the log starts.
#[derive(Default)]
pub struct LogStart {
    /// The last event of the snapshot that was restored. Without one, the log is read from its start.
    pub after: Option<Bookmark>,
    /// A snapshot whose last event is not at its position. The reader restores it after applying that event.
    pub awaited: Option<LogSnapshot>,
}

#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error(transparent)]
    Encode(#[from] io::Error),
    #[error(transparent)]
    Canceled(#[from] JoinError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl UnsavedEvents {
    pub fn add(&mut self, entry: &Entry) {
        self.bytes += entry.payload.as_ref().map_or(0, Vec::len);
        self.last = entry.id().map(|id| (entry.position, id.to_owned()));
    }
}

impl LogSnapshot {
    pub fn ends_with(&self, entry: &Entry) -> bool {
        let (_, last_id) = &self.last;
        entry.id() == Some(last_id)
    }

    pub fn restore(self, shared: &mut SharedState) {
        shared.state.rollouts = self.rollouts;
        shared.state.recent = self.recent;
        shared.state.aborted_ms = self.aborted_ms;
        shared.unsaved_events.bytes = 0;
    }

    fn from_format(Versioned::V1(saved): Versioned) -> Self {
        Self {
            last: saved.last,
            rollouts: saved.rollouts.into(),
            recent: saved.history.into(),
            aborted_ms: saved.aborted_ms,
        }
    }

    fn into_format(self) -> Versioned {
        Versioned::V1(Snapshot {
            last: self.last,
            rollouts: self.rollouts.into(),
            history: self.recent.into(),
            aborted_ms: self.aborted_ms,
        })
    }

    /// Returns a snapshot if one is due, with the size of the unsaved events that it covers.
    fn if_due(shared: &SharedState) -> Option<(Self, usize)> {
        let SharedState { state, unsaved_events: unsaved, .. } = shared;
        let is_due = unsaved.bytes >= BYTES_MIN.max(state.rollouts.gateway_count() * BYTES_PER_GATEWAY);
        if !is_due || !shared.is_leader || state.unknown_event.is_some() {
            return None;
        }
        let snapshot = Self {
            last: unsaved.last.clone()?,
            rollouts: state.rollouts.clone(),
            recent: state.recent.clone(),
            aborted_ms: state.aborted_ms,
        };
        Some((snapshot, unsaved.bytes))
    }
}

/// Restores the newest snapshot into `replica`. Retries until the broker answers.
pub async fn load(replica: &Replica) -> LogStart {
    let mut backoff = Backoff::default();
    loop {
        match Box::pin(try_load(replica)).await {
            Ok(start) => return start,
            Err(error) => replica.set_problem(ReaderId::Log, error.to_string()),
        }
        backoff.wait().await;
    }
}

async fn try_load(replica: &Replica) -> Result<LogStart, TopicError> {
    let Some(bytes) = read_newest(replica).await? else { return Ok(LogStart::default()) };
    let read = move || decode(&bytes, migrations::rollouts::snapshot).map(LogSnapshot::from_format);
    let Ok(Ok(snapshot)) = spawn_blocking(read).await else {
        replica.lock().unsaved_events.has_unreadable_snapshot = true;
        return Ok(LogStart::default());
    };
    let (position, _) = snapshot.last;
    let payload =
        tidegate_topics::entry_at(&replica.cluster, &names::rollouts_topic(&replica.tenant), position).await?;
    match payload.map(|payload| Entry::new(position, payload)) {
        Some(entry) if snapshot.ends_with(&entry) => {
            snapshot.restore(&mut replica.lock());
            Ok(LogStart { after: Some(entry.bookmark()), awaited: None })
        }
        // The log is a copy, or has lost the event.
        _ => Ok(LogStart { after: None, awaited: Some(snapshot) }),
    }
}

/// Returns the bytes of the newest complete snapshot. Reads the whole topic only if its last ledger has none.
async fn read_newest(replica: &Replica) -> Result<Option<Vec<u8>>, TopicError> {
    let topic = names::snapshots_topic(&replica.tenant);
    let Some(newest) = tidegate_topics::newest(&replica.cluster, &topic).await? else { return Ok(None) };
    let mut joiner = PartJoiner::default();
    let last_ledger = Start::At(EntryId { entry: 0, ..newest });
    for start in [last_ledger, Start::First] {
        if joiner.complete.is_none() {
            tidegate_topics::read_from(&replica.cluster, &topic, start, |entry| joiner.push(entry)).await?;
        }
    }
    Ok(joiner.complete)
}

/// The place of one message in a snapshot. Its text is `ID/INDEX/COUNT`.
#[derive(PartialEq, Eq)]
struct Part {
    /// The random ID that all parts of one snapshot share.
    id: String,
    /// Counts from 0, and is less than `count`.
    index: usize,
    count: usize,
}

impl Part {
    fn parse(text: &str) -> Option<Self> {
        let [id, index, count] = text.split('/').collect::<Vec<_>>()[..] else { return None };
        let part = Self { id: id.to_owned(), index: index.parse().ok()?, count: count.parse().ok()? };
        (part.index < part.count).then_some(part)
    }

    /// Returns `None` for the last part.
    fn successor(self) -> Option<Self> {
        let index = self.index + 1;
        if index < self.count { Some(Self { index, ..self }) } else { None }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.id, self.index, self.count)
    }
}

/// Joins the parts of snapshots, and keeps the last snapshot whose parts are complete and in order.
#[derive(Default)]
struct PartJoiner {
    /// The part that continues `bytes`, or `None` between snapshots.
    expected: Option<Part>,
    /// The payloads of the unfinished snapshot.
    bytes: Vec<u8>,
    complete: Option<Vec<u8>>,
}

impl PartJoiner {
    fn push(&mut self, entry: Entry) {
        let Some(part) = entry.property(PART).and_then(Part::parse) else { return };
        if part.index == 0 {
            // The snapshot before may have been interrupted.
            self.bytes.clear();
        } else if self.expected.as_ref() != Some(&part) {
            return;
        }
        self.bytes.extend(entry.payload.iter().flatten());
        self.expected = part.successor();
        if self.expected.is_none() {
            self.complete = Some(std::mem::take(&mut self.bytes));
        }
    }
}

/// Saves a snapshot whenever one is due and this process is the leader, until `tasks` stops.
pub async fn save_log_snapshots(replica: Arc<Replica>, pulsar: Pulsar, tasks: Tasks) {
    let stop = tasks.stopping();
    let topic = names::snapshots_topic(&replica.tenant);
    let (writer, work) = Writer::new(replica.cluster.clone(), topic, replica.clock.clone(), stop.clone());
    tasks.spawn_contained("control snapshot writer", work);
    let log = LogThrottle::default();
    let mut pause = CHECK_INTERVAL;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        pause = CHECK_INTERVAL;
        let Some((snapshot, bytes)) = LogSnapshot::if_due(&replica.lock()) else { continue };
        let index = snapshot.rollouts.index();
        if let Err(error) = save(&writer, snapshot).await {
            if log.should_log("") {
                tracing::warn!(error = error.to_string(), "cannot save a snapshot of the rollout log; retrying");
            }
            pause = RETRY_PAUSE;
            continue;
        }
        // The events that were read during the save stay unsaved.
        let mut shared = replica.lock();
        shared.unsaved_events.bytes = shared.unsaved_events.bytes.saturating_sub(bytes);
        tracing::info!(index, "saved a snapshot of the rollout log");
        let pulsar = pulsar.clone();
        spawn_blocking(move || {
            // The embedded broker and Pulsar 2.10 have no policies per topic.
            if let Err(reason) = limit_retention(&pulsar) {
                tracing::info!(%reason, "the rollout log is kept whole");
            }
        });
    }
}

async fn save(writer: &Writer, snapshot: LogSnapshot) -> Result<(), SaveError> {
    let bytes = spawn_blocking(move || encode(&snapshot.into_format())).await??;
    let id = random::hex16();
    let count = bytes.len().div_ceil(PART_BYTES);
    for (index, chunk) in bytes.chunks(PART_BYTES).enumerate() {
        let part = Part { id: id.clone(), index, count };
        let properties = vec![(PART, part.to_string())];
        let message = OutgoingMessage { key: "snapshot".to_owned(), properties, payload: chunk.to_vec().into() };
        writer.write(message).await?;
    }
    Ok(())
}

fn limit_retention(pulsar: &Pulsar) -> Result<(), AdminError> {
    let admin = pulsar.admin_client()?;
    let tenant = &pulsar.tenant;
    for (topic, megabytes) in [(names::rollouts_topic(tenant), LOG_MB), (names::snapshots_topic(tenant), SNAPSHOTS_MB)]
    {
        let path = format!("{}/retention", topic.replacen("://", "/", 1));
        // For Pulsar, -1 minutes means no limit on the age.
        let body = serde_json::to_value(Retention { minutes: -1, megabytes }).ok();
        admin.change(&Change { verb: Verb::Post, path, body })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn interrupted_snapshot_leaves_the_previous_one() {
        let mut joiner = PartJoiner::default();
        for name in ["z/1/2", "a/0/2", "a/1/2", "b/0/3", "b/1/3", "c/0/2", "b/2/3", "odd"] {
            let position = EntryId { ledger: 1, entry: 1 };
            let properties = vec![(PART.to_owned(), name.to_owned())];
            let payload = Some(name.as_bytes().to_vec());
            joiner.push(Entry { position, key: None, properties, published_ms: 0, sequence_id: 0, payload });
        }
        assert_eq!(joiner.complete.unwrap(), b"a/0/2a/1/2");
    }

    #[test]
    fn snapshot_matches_its_sample() {
        let sample = Sample::named("rollout-snapshot.json").except(&[
            "Audience refuses unknown fields",
            "Gates refuses unknown fields",
            "ModelAssignment refuses unknown fields",
            "RolloutPlan refuses unknown fields",
            "Stack refuses unknown fields",
            "Wave refuses unknown fields",
        ]);
        let saved = sample.check_json::<Versioned>(Unknown::FieldsIgnored).remove(0);
        let snapshot = LogSnapshot::from_format(saved);
        let assignment = snapshot.rollouts.assignment(&"press-7".into()).unwrap();
        assert_eq!(
            (snapshot.rollouts.index(), snapshot.rollouts.leader(), assignment.number),
            (90, (3, "cloud-a"), 81)
        );

        let stored = encode(&snapshot.into_format()).unwrap();
        let json: Value = serde_json::from_slice(&zstd::decode_all(&stored[..]).unwrap()).unwrap();
        assert_eq!(json, sample.values()[0]);
        let later = encode(&json!({ "V2": json["V1"] })).unwrap();
        assert!(decode::<Versioned>(&later, migrations::rollouts::snapshot).is_err());
    }

    #[test]
    fn snapshot_of_data_format_1_keeps_its_targets() {
        let old = Sample::named("format-1/rollout-snapshot.json").values().remove(0);
        let saved: Versioned = decode(&encode(&old).unwrap(), migrations::rollouts::snapshot).unwrap();
        let new = serde_json::to_value(saved).unwrap();
        let target = |id: &str| &new["V1"]["rollouts"]["rollouts"][id]["target"]["Document"];
        assert_eq!(target("a"), &json!({ "layer": old["V1"]["rollouts"]["rollouts"]["a"]["target"]["Document"] }));
        assert_eq!(target("c"), &json!({ "all": {} }));
        let gateway = &new["V1"]["rollouts"]["gateways"]["press-7"];
        assert!(gateway["intended"]["last"].is_object());
        assert_eq!(gateway["intended"]["last"], gateway["document"]["target"]);
    }

    #[test]
    fn part_is_stored_as_id_index_and_count() {
        let part = Part { id: "a".to_owned(), index: 1, count: 2 };
        assert_eq!((PART, part.to_string().as_str()), ("tg_part", "a/1/2"));
    }
}
