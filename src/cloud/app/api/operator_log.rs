//! Records who requested which change, when, and with what result.
//!
//! The operator log is a Pulsar topic. The API responds to a change only after writing
//! its entry.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use warp::reply::Response;

use super::Request;
use super::response::{ApiError, RequestSummary};
use tidegate_alerts::EpisodeIds;
use tidegate_api::alerts::{Acknowledgment, EpisodeList, EpisodeView};
use tidegate_api::damage;
use tidegate_api::operators::{OperatorLogEntry, OperatorLogView};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, OutgoingMessage, TopicError, TopicEvent, Writer, tail};

/// Maximum number of operator log entries cached in memory. The complete log is stored in a Pulsar topic.
const LINES_MAX: usize = 10_000;

/// Maximum number of acknowledged episodes in memory. They take about 20 MB.
const ACKNOWLEDGMENTS_MAX: usize = 100_000;

/// Maximum length of a text field in an entry, in characters.
const TEXT_MAX: usize = 300;

/// Time limit for writing an operator log entry to Pulsar.
///
/// On timeout, the API responds anyway. The change may then appear only in the process log.
const WRITE_MAX: Duration = Duration::from_secs(5);

const LOSS_TEXT: &str = "the broker has lost the record of at least one request, but not the change itself";
const LOSS_REMEDY: &str =
    "look for the request in the server's own log, and run \"tidegate backup repair --accept-loss\"";

/// Writes the operator log and caches its newest entries. Cheap to clone.
#[derive(Clone)]
pub struct OperatorLog(Arc<Inner>);

struct Inner {
    writer: Writer,
    clock: Clock,
    cache: Mutex<EntryCache>,
}

#[derive(Default)]
struct EntryCache {
    lines: VecDeque<OperatorLogEntry>,
    is_read: bool,
    problem: Option<String>,
    /// Oldest first. They are kept for longer than the lines, because records need them.
    acknowledgments: VecDeque<AcknowledgedEpisode>,
    /// The time of the newest acknowledgment that was dropped.
    dropped_ms: Option<i64>,
    has_lost_entries: bool,
}

struct AcknowledgedEpisode {
    gateway: String,
    id: String,
    acknowledgment: Acknowledgment,
}

/// The episodes that a request has acknowledged. It is attached to the response.
#[derive(Clone)]
pub struct AcknowledgedEpisodes(pub EpisodeIds);

/// A message of the log's topic.
#[derive(Serialize, Deserialize)]
struct StoredEntry {
    #[serde(flatten)]
    line: OperatorLogEntry,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    acknowledged: EpisodeIds,
}

impl EntryCache {
    fn add(&mut self, StoredEntry { line, acknowledged }: StoredEntry) {
        let at_ms = Timestamp::parse(&line.at).ok().map(Timestamp::unix_ms);
        for (gateway, ids) in acknowledged {
            for id in ids {
                let acknowledgment = Acknowledgment { by: line.by.clone(), at_ms };
                self.acknowledgments.push_back(AcknowledgedEpisode { gateway: gateway.clone(), id, acknowledgment });
            }
        }
        let surplus = self.acknowledgments.len().saturating_sub(ACKNOWLEDGMENTS_MAX);
        for dropped in self.acknowledgments.drain(..surplus) {
            self.dropped_ms = self.dropped_ms.max(dropped.acknowledgment.at_ms);
        }
        self.lines.push_back(line);
        if self.lines.len() > LINES_MAX {
            self.lines.pop_front();
        }
    }
}

impl OperatorLog {
    /// Starts the background tasks that write the operator log to its Pulsar topic and read it back. They run until
    /// `tasks` stops.
    pub fn start(tasks: &Tasks, config: &CloudConfig, clock: &Clock) -> Result<Self, TopicError> {
        let cluster = Cluster::of_fleet(config)?;
        let topic = names::operator_log_topic(&config.pulsar.tenant);
        let stop = tasks.stopping();
        let (writer, work) = Writer::new(cluster.clone(), topic.clone(), clock.clone(), stop.clone());
        let log = Self(Arc::new(Inner { writer, clock: clock.clone(), cache: Mutex::default() }));
        let reader = log.clone();
        tasks.spawn_contained("operator log writer", work);
        let reads = tail(cluster, topic, stop.clone(), move |event| reader.handle(event));
        tasks.spawn_contained("operator log reader", reads);
        Ok(log)
    }

    fn cache(&self) -> MutexGuard<'_, EntryCache> {
        self.0.cache.lock()
    }

    fn handle(&self, event: TopicEvent) {
        let mut cache = self.cache();
        match event {
            TopicEvent::Message(entry) => {
                // Skip unreadable entries, such as those of a newer version. No decision depends on them.
                if let Some(entry) = entry.payload.and_then(|payload| serde_json::from_slice(&payload).ok()) {
                    cache.add(entry);
                }
            }
            TopicEvent::CaughtUp => {
                cache.is_read = true;
                cache.problem = None;
            }
            TopicEvent::Skipped => {
                cache.has_lost_entries = true;
                let place = cache.lines.back().map_or("at its start".to_owned(), |line| format!("after {}", line.at));
                damage::report(format!("the operator log {place}"), LOSS_TEXT, LOSS_REMEDY);
            }
            TopicEvent::Rewound => *cache = EntryCache::default(),
            TopicEvent::Problem(reason) => cache.problem = Some(reason),
        }
    }

    /// Appends `request` and its result to the operator log.
    pub(super) async fn write(&self, request: &Request, by: &str, answer: &Result<Response, ApiError>) {
        let (status, details) = match answer {
            Ok(response) => {
                (response.status(), response.extensions().get::<RequestSummary>().map_or("", |about| &about.0))
            }
            Err(problem) => (problem.status(), problem.detail()),
        };
        let cut = |text: &str| text.chars().take(TEXT_MAX).collect::<String>();
        let line = OperatorLogEntry {
            at: Timestamp::from_unix_ms(self.0.clock.unix_ms()).to_string(),
            by: by.to_owned(),
            from: request.peer.from,
            request: cut(&format!("{} {}", request.method, request.path.as_str())),
            status: status.as_u16(),
            what: cut(details),
        };
        tracing::info!(
            by,
            from = %line.from,
            request = line.request,
            status = line.status,
            what = line.what,
            "an operator requested a change"
        );
        let acknowledged =
            answer.as_ref().ok().and_then(|response| response.extensions().get::<AcknowledgedEpisodes>());
        let entry = StoredEntry { line, acknowledged: acknowledged.map(|ids| ids.0.clone()).unwrap_or_default() };
        // Serializing strings and numbers cannot fail.
        let payload = serde_json::to_vec(&entry).unwrap_or_default().into();
        let message = OutgoingMessage { key: "request".to_owned(), properties: Vec::new(), payload };
        match tokio::time::timeout(WRITE_MAX, self.0.writer.write(message)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::error!(
                    %error,
                    "cannot record an operator's request in the operator log in the broker; it is recorded only in \
                     this process's log"
                );
            }
            Err(_) => tracing::error!(
                "timed out recording an operator's request in the operator log in the broker; it might be recorded \
                 only in this process's log"
            ),
        }
    }

    /// Gives each episode its first acknowledgment.
    pub(super) fn add_acknowledgments(&self, list: &mut EpisodeList) {
        let cache = self.cache();
        let mut first = BTreeMap::new();
        for AcknowledgedEpisode { gateway, id, acknowledgment } in &cache.acknowledgments {
            first.entry((id, gateway)).or_insert(acknowledgment);
        }
        list.has_all_acknowledgments = true;
        for EpisodeView { id, key, since_ms, acknowledgment, .. } in &mut list.items {
            if let Some(logged) = first.get(&(&*id, &key.gateway)) {
                *acknowledgment = Some(Acknowledgment::clone(logged));
            } else if !cache.is_read || cache.has_lost_entries || cache.dropped_ms >= Some(*since_ms) {
                list.has_all_acknowledgments = false;
            }
        }
    }

    /// Returns up to `limit` entries, newest first.
    pub(super) fn newest(&self, limit: usize) -> Result<OperatorLogView, ApiError> {
        let cache = self.cache();
        if !cache.is_read {
            let reason = cache.problem.as_deref().unwrap_or("its topic is still being read; try again in a moment");
            return Err(ApiError::unavailable(format!("the operator log is not available: {reason}")));
        }
        let items = cache.lines.iter().rev().take(limit).cloned().collect();
        let truncated = cache.lines.len() >= LINES_MAX;
        Ok(OperatorLogView { items, truncated, has_lost_entries: cache.has_lost_entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn entry_matches_its_sample() {
        Sample::named("operator-log.json").check_json::<StoredEntry>(Unknown::FieldsIgnored);
    }
}
