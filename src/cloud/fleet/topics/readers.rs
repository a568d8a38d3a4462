//! Reads the control topics into the state, starting from the snapshots.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::report_snapshot::{self, Snapshot};
use crate::fleet::state::documents::UploadInfo;
use crate::fleet::state::membership::record::{Record, RecordError};
use crate::fleet::state::reports::rejection::ReportRejection;
use crate::fleet::{BY, Control, DOCUMENTS, KEYS, LOG, REPORTS, SharedState, TopicProgress};
use crate::topics::{self, Bookmark, Entry, TopicEvent};
use tidegate_common::sys::files;
use tidegate_fleet::artifact::TrustStore;
use tidegate_pulsar::{names, shard};

/// Minimum interval between log lines about reports that were rejected for the same reason.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// One reading of all topics.
struct Session {
    control: Control,
    /// Canceled if the broker has lost what was read.
    stop: CancellationToken,
    /// Notified when a topic has been read, or gateways have joined.
    changed: Notify,
}

impl Session {
    async fn run(&self) {
        let (control, tenant) = (&self.control, &self.control.0.tenant);
        let documents = self.follow(names::documents_topic(tenant), DOCUMENTS, None, |entry| {
            entry.into_iter().for_each(|entry| control.handle_document(entry));
        });
        let keys = self.follow(names::keys_topic(tenant), KEYS, None, |entry| {
            entry.map_or_else(|| control.0.permissions.changed.notify_one(), |entry| control.handle_keys(entry));
            control.0.keys_changed.notify_one();
            self.changed.notify_one();
        });
        tokio::join!(Box::pin(keys), Box::pin(self.read_log()), Box::pin(documents), Box::pin(self.read_reports()));
    }

    async fn read_log(&self) {
        let (control, topic) = (&self.control, names::rollouts_topic(&self.control.0.tenant));
        let (last, mut awaited) = control.start_from_snapshot().await;
        let take = |entry: Option<Entry>| match entry {
            Some(entry) => {
                control.handle_event(&entry);
                if let Some(snapshot) = awaited.take_if(|snapshot| snapshot.ends_with(&entry)) {
                    snapshot.restore(&mut control.lock());
                }
            }
            None => {
                awaited = None;
                self.changed.notify_one();
            }
        };
        self.follow(topic, LOG, last, take).await;
    }

    /// Reports are checked against the log and the keys, so those come first. The keys also say which partitions exist.
    async fn read_reports(&self) {
        let mut partitions = FuturesUnordered::new();
        loop {
            let count = self.control.lock().add_report_partitions();
            partitions.extend((partitions.len()..count).map(|partition| self.read_partition(partition)));
            tokio::select! {
                () = self.changed.notified() => {}
                Some(()) = partitions.next() => return,
            }
        }
    }

    async fn read_partition(&self, partition: usize) {
        let (control, path) = (&self.control, report_snapshot::path(&self.control.0.snapshot_dir, partition));
        let snapshot = spawn_blocking(move || Snapshot::load(&path)).await.unwrap_or_default();
        let mut snapshot = snapshot.filter(|snapshot| control.with(|state| snapshot.fits(state)));
        let last = snapshot.as_ref().map(|snapshot| snapshot.last_report);
        let mut newest = None;
        let handle = |event| match event {
            // The reports may just have expired, which is no reason to read the other topics again.
            TopicEvent::Rewound => snapshot = None,
            TopicEvent::Message(entry) if Some(entry.position) < newest => self.stop.cancel(),
            event => self.handle(REPORTS + partition, event, |entry| {
                // The reader has found the snapshot's last report by now.
                if let Some(found) = snapshot.take() {
                    newest = Some(found.last_report.position);
                    found.restore(&mut control.lock().state);
                }
                if let Some(entry) = entry {
                    newest = Some(entry.position);
                    control.handle_report(partition, entry);
                }
                control.forward_progress();
            }),
        };
        let topic = shard::reports_topic(&control.0.tenant, partition);
        topics::tail_after(control.0.cluster.clone(), topic, last, self.stop.clone(), handle).await;
    }

    async fn follow(
        &self,
        topic: String,
        which: usize,
        last: Option<Bookmark>,
        mut take: impl FnMut(Option<Entry>) + Send,
    ) {
        let handle = |event| self.handle(which, event, &mut take);
        topics::tail_after(self.control.0.cluster.clone(), topic, last, self.stop.clone(), handle).await;
    }

    /// Passes an entry to `take`, and `None` when the reader has caught up.
    fn handle(&self, which: usize, event: TopicEvent, take: impl FnOnce(Option<Entry>)) {
        match event {
            TopicEvent::Rewound => self.stop.cancel(),
            TopicEvent::Message(entry) => take(Some(entry)),
            TopicEvent::CaughtUp => {
                take(None);
                self.control.caught_up(which);
            }
            TopicEvent::Problem(why) => self.control.set_problem(which, why),
        }
    }
}

impl Control {
    /// Builds the state from the control topics until `stop` is canceled. Starts over, like a new process, if the
    /// broker has lost what was read.
    pub(crate) async fn read_topics(self, trust: TrustStore, stop: CancellationToken) {
        loop {
            self.follow_bundle();
            let session = Session { control: self.clone(), stop: stop.child_token(), changed: Notify::new() };
            session.stop.run_until_cancelled(session.run()).await;
            if stop.is_cancelled() {
                return;
            }
            let before = std::mem::replace(&mut *self.lock(), SharedState::new(&trust));
            for partition in 0..before.topics.len() - REPORTS {
                let _ = files::remove_if_exists(&report_snapshot::path(&self.0.snapshot_dir, partition));
            }
        }
    }

    pub(crate) fn caught_up(&self, which: usize) {
        let mut shared = self.lock();
        let rollouts = &shared.state.rollouts;
        let is_headless = which == LOG && rollouts.index() > 0 && rollouts.log().is_none();
        let Some(topic) = shared.topics.get_mut(which) else { return };
        let since = topic.since.or_else(|| Some(Instant::now()));
        let now = TopicProgress { is_read: true, is_current: true, since, problem: None };
        let was_read = std::mem::replace(topic, now).is_read;
        if is_headless && shared.unsaved_events.has_unreadable_snapshot {
            tracing::error!("the rollout log's snapshot is from a newer Tidegate version; upgrade this process");
            shared.state.unknown_event = Some(0);
        } else if is_headless && !was_read {
            tracing::warn!(
                "the oldest events of the rollout log are missing, possibly deleted by the broker's retention; \
                 gateways may reject new configurations as outdated, so check them with `tidegate gateways list`"
            );
        }
    }

    pub(crate) fn set_problem(&self, which: usize, why: String) {
        let mut shared = self.lock();
        let Some(topic) = shared.topics.get_mut(which) else { return };
        topic.is_current = false;
        // Log each distinct reason once, because the reader retries every few seconds.
        if topic.problem.as_ref() != Some(&why) {
            tracing::warn!(reason = why, "cannot read a control topic; retrying");
            topic.problem = Some(why);
        }
    }

    fn handle_event(&self, entry: &Entry) {
        let mut shared = self.lock();
        shared.topics[LOG].problem = None;
        let previous_unknown = shared.state.unknown_event;
        let applied = shared.state.apply_event(entry.payload.as_deref());
        if shared.state.unknown_event != previous_unknown {
            tracing::error!(
                index = applied.index,
                "the rollout log has an event from a newer Tidegate version, so this process cannot manage rollouts; \
                 upgrade it"
            );
        }
        if !shared.is_leader {
            // A new leader sends all outstanding assignments anyway.
            shared.state.to_send.clear();
        }
        shared.unsaved_events.add(entry);
        self.0.log.notify(entry, applied);
    }

    fn handle_document(&self, entry: Entry) {
        let mut shared = self.lock();
        shared.topics[DOCUMENTS].problem = None;
        let by = entry.property(BY).unwrap_or_default().to_owned();
        let origin = UploadInfo { position: entry.position, by, at_ms: entry.published_ms };
        let stored = shared.state.apply_document(entry.payload.as_deref(), origin);
        if shared.topics[LOG].is_read {
            shared.state.trim_documents();
        }
        if let Err(refusal) = &stored {
            tracing::warn!(reason = %refusal, "skipping an invalid document or device list read from the broker");
        }
        if !shared.is_leader {
            shared.state.to_send.clear();
        }
        self.0.documents.notify(&entry, stored.map(|_| ()).map_err(|refusal| refusal.to_string()));
    }

    fn handle_keys(&self, entry: Entry) {
        let mut shared = self.lock();
        shared.topics[KEYS].problem = None;
        match Record::decode(entry.payload.as_deref().unwrap_or_default()) {
            Ok(record) => {
                let state = &mut shared.state;
                let applied = state.apply_record(record);
                for name in applied.iter().flatten() {
                    match state.members.get(name).and_then(|gateway| gateway.sender(self.0.is_join_required)) {
                        Some(sender) => self.0.senders.set(name.as_str(), sender),
                        None => self.0.senders.remove(name.as_str()),
                    }
                }
                if let Some(joining) = &self.0.joining {
                    self.0.senders.set_lacks_generation(joining.has_to_replace_tag_secrets(&state.members));
                }
                if !state.members.cleanups().is_empty() {
                    self.0.permissions.changed.notify_one();
                }
                if !shared.is_leader {
                    shared.state.to_send.clear();
                }
                self.0.keys.notify(&entry, applied.map(drop));
            }
            Err(newer @ RecordError::Newer(_)) => {
                tracing::error!("{newer}");
                shared.state.newer_record = Some(newer.to_string());
            }
            Err(reason) => tracing::warn!(%reason, "skipping a message"),
        }
        // An incomplete table would make genuine events look forged.
        if shared.state.newer_record.is_none() {
            self.0.senders.set_read_through(entry.position);
        }
    }

    pub(crate) fn handle_report(&self, partition: usize, entry: Entry) {
        let mut shared = self.lock();
        shared.topics[REPORTS + partition].problem = None;
        let TopicProgress { is_read, is_current, .. } = shared.topics[REPORTS + partition];
        let unsaved = shared.unsaved_reports.get(&partition).map_or(0, |(reports, _)| *reports);
        shared.unsaved_reports.insert(partition, (unsaved + 1, entry.bookmark()));
        let now = self.now_ms();
        // For backlog reports use the sender's timestamp, capped at now in case the gateway's clock runs ahead.
        let received_ms = if is_current { now } else { entry.published_ms.min(now) };
        shared.state.fleet.is_live = is_current;
        if let Err(dropped) = shared.state.apply_report(entry.key.as_deref(), entry.payload.as_deref(), received_ms) {
            // Reports from before this process started were counted and logged when they arrived.
            if is_read {
                self.0.metrics.dropped(dropped.code());
                shared.log_rejected_report(entry.key.as_deref(), &dropped);
            }
        }
    }

    /// Passes the progress that gateways have reported to the audits.
    fn forward_progress(&self) {
        let progress = std::mem::take(&mut self.lock().state.progress);
        for (gateway, progress) in progress {
            let lanes = self.0.lanes.iter().filter(|lane| **lane.lane() == *progress.lane);
            lanes.for_each(|lane| lane.report(&gateway, progress.clone()));
        }
    }
}

impl SharedState {
    /// Returns the number of partitions of the reports that are to be read now.
    fn add_report_partitions(&mut self) -> usize {
        if !self.topics[LOG].is_read || !self.topics[KEYS].is_read {
            return 0;
        }
        // A partition that is added later has no earlier reports.
        let new = TopicProgress { is_read: self.progress(REPORTS).is_read, ..TopicProgress::default() };
        self.topics.resize(REPORTS + self.state.members.last_shard().reports_partition() + 1, new);
        self.topics.len() - REPORTS
    }

    fn log_rejected_report(&mut self, key: Option<&str>, dropped: &ReportRejection) {
        let now = Instant::now();
        let logged_at = self.rejection_logged_at.get(dropped.code());
        if logged_at.is_none_or(|told| now.duration_since(*told) >= REJECTION_LOG_INTERVAL) {
            self.rejection_logged_at.insert(dropped.code(), now);
            tracing::warn!(gateway = key, reason = %dropped, "rejected a gateway report; further rejections for the same \
                 reason are counted but not logged");
        }
    }
}
