//! Reads all control topics into the replica, starting from the snapshots.
//!
//! Each reader has an `apply` function. It gets `Some` for each entry, and `None` whenever the reader has caught up.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::descriptions::MessageKind;
use super::progress::ReaderId;
use super::{ControlTopics, log_snapshot};
use crate::state::formats::report_snapshot::Snapshot;
use tidegate_pulsar::{names, shard};
use tidegate_topics::{Bookmark, Entry, EntryId, LossWatch, TopicEvent};

/// Builds the state from the control topics until `stop` is canceled. Starts over, like a new process, if the broker
/// has lost what was read.
pub async fn read(topics: ControlTopics, stop: CancellationToken) {
    loop {
        topics.trust.follow_bundle();
        let session = Session { topics: topics.clone(), stop: stop.child_token(), changed: Notify::new() };
        session.stop.run_until_cancelled(session.run()).await;
        if stop.is_cancelled() {
            return;
        }
        // Empty the replica. The snapshots of the reports were made from the lost state, so they go too.
        let outdated = std::mem::take(&mut *topics.replica.lock());
        topics.reports.remove_snapshots(outdated.progress.reports.len());
    }
}

/// One reading of all topics.
struct Session {
    topics: ControlTopics,
    /// Canceled if the broker has lost what was read.
    stop: CancellationToken,
    /// Notified when a topic has been read, or gateways have joined.
    changed: Notify,
}

impl Session {
    async fn run(&self) {
        tokio::join!(
            Box::pin(self.read_keys()),
            Box::pin(self.read_log()),
            Box::pin(self.read_documents()),
            Box::pin(self.read_descriptions()),
            Box::pin(self.read_reports()),
        );
    }

    async fn read_keys(&self) {
        let losses = self.topics.keys.writer.loss_watch();
        self.follow(ReaderId::Keys, None, losses, |entry| self.apply_keys(entry)).await;
    }

    fn apply_keys(&self, entry: Option<Entry>) {
        let keys = &self.topics.keys;
        match entry {
            Some(entry) => {
                keys.apply(&entry);
                keys.changed.notify_one();
                self.changed.notify_one();
            }
            None => keys.caught_up(),
        }
    }

    async fn read_log(&self) {
        let replica = &self.topics.replica;
        let log_snapshot::LogStart { after, mut awaited } = log_snapshot::load(replica).await;
        let apply = |entry: Option<Entry>| match entry {
            Some(entry) => {
                self.topics.log.apply(&entry);
                if let Some(snapshot) = awaited.take_if(|snapshot| snapshot.ends_with(&entry)) {
                    snapshot.restore(&mut replica.lock());
                }
            }
            // The whole log is read, so the snapshot's last event will not come any more.
            None => awaited = None,
        };
        self.follow(ReaderId::Log, after, LossWatch::new(self.topic_of(ReaderId::Log)), apply).await;
    }

    async fn read_documents(&self) {
        let apply = |entry: Option<Entry>| {
            if let Some(entry) = entry {
                self.topics.documents.apply(&entry);
            }
        };
        self.follow(ReaderId::Documents, None, self.topics.documents.writer.loss_watch(), apply).await;
    }

    async fn read_descriptions(&self) {
        let apply = |entry: Option<Entry>| match entry {
            Some(entry) => match MessageKind::of(&entry) {
                Ok(Some(MessageKind::Change)) => self.topics.descriptions.apply(&entry),
                Ok(Some(MessageKind::Staged)) => self.topics.descriptions.apply_staged(&entry),
                Ok(Some(MessageKind::Erasure)) => self.topics.erasures.apply(&entry),
                Ok(Some(MessageKind::DeviceConfigs)) => self.topics.device_configs.apply(&entry),
                Ok(Some(MessageKind::Operator)) => self.topics.operators.apply(&entry),
                Ok(None) if entry.key.as_deref() == Some(super::directories::KEY) => {
                    self.topics.directories.apply(&entry);
                }
                Ok(None) => self.topics.descriptions.writer.report_unusable(&entry, "its kind is unknown"),
                Err(_) => self.topics.descriptions.record_newer_change(),
            },
            None => self.topics.erasures.erasures.set_known(),
        };
        self.follow(ReaderId::Descriptions, None, self.topics.descriptions.writer.loss_watch(), apply).await;
    }

    /// Reads all partitions of the reports, and adds a reader whenever there is a new partition.
    async fn read_reports(&self) {
        let mut partitions = FuturesUnordered::new();
        loop {
            let count = self.topics.reports.open_partitions();
            partitions.extend((partitions.len()..count).map(|partition| self.read_partition(partition)));
            tokio::select! {
                () = self.changed.notified() => {}
                Some(()) = partitions.next() => return,
            }
        }
    }

    /// Reads one partition of the reports, starting after its snapshot if it has one.
    ///
    /// The snapshot is restored only when the reader has confirmed that the broker still has its last report.
    async fn read_partition(&self, partition: usize) {
        let ControlTopics { replica, reports, .. } = &self.topics;
        let reader = ReaderId::Reports { partition };
        let mut snapshot = reports.load_snapshot(partition).await;
        let after = snapshot.as_ref().map(|snapshot| snapshot.last_report);
        // The snapshot, if the broker no longer has its last report.
        let mut outdated: Option<Snapshot> = None;
        // The position of the newest report that the state includes.
        let mut newest: Option<EntryId> = None;
        let handle = |event| match event {
            // The reader has not found its last report, and goes back to the first. Reports expire, so this alone is no
            // reason to read the other topics again.
            TopicEvent::Rewound => outdated = snapshot.take().or(outdated.take()),
            // An older report follows a newer one, so the broker has lost reports that the state includes. Start over.
            TopicEvent::Message(entry) if newest.is_some_and(|position| entry.position < position) => {
                self.stop.cancel()
            }
            event => self.handle(reader, event, |entry| {
                // The reader passes nothing on before it has found the snapshot's last report. So the snapshot fits.
                if let Some(snapshot) = snapshot.take() {
                    newest = Some(snapshot.last_report.position);
                    snapshot.restore(&mut replica.lock().state);
                }
                if let Some(entry) = entry {
                    newest = Some(entry.position);
                    reports.apply(partition, &entry);
                } else if let Some(outdated) = outdated.take() {
                    outdated.restore_expired(&mut replica.lock().state, replica.now_ms(), replica.present_ms);
                }
                reports.forward_progress();
            }),
        };
        tidegate_topics::tail_after(replica.cluster.clone(), self.topic_of(reader), after, self.stop.clone(), handle)
            .await;
    }

    /// Passes each entry to `apply`, and `None` whenever the reader has caught up.
    async fn follow(
        &self,
        reader: ReaderId,
        after: Option<Bookmark>,
        mut losses: LossWatch,
        mut apply: impl FnMut(Option<Entry>) + Send,
    ) {
        let cluster = self.topics.replica.cluster.clone();
        let handle = |event: TopicEvent| {
            losses.observe(&event);
            self.handle(reader, event, &mut apply);
        };
        tidegate_topics::tail_after(cluster, self.topic_of(reader), after, self.stop.clone(), handle).await;
    }

    fn handle(&self, reader: ReaderId, event: TopicEvent, apply: impl FnOnce(Option<Entry>)) {
        match event {
            TopicEvent::Rewound => self.stop.cancel(),
            TopicEvent::Message(entry) => apply(Some(entry)),
            TopicEvent::Skipped => {}
            TopicEvent::CaughtUp => {
                apply(None);
                self.topics.replica.caught_up(reader);
                // A task that is woken before the topic counts as read would go back to sleep, and miss its work.
                self.changed.notify_one();
                if reader == ReaderId::Keys {
                    self.topics.keys.announce_read();
                }
            }
            TopicEvent::Problem(reason) => {
                if reader == ReaderId::Descriptions {
                    self.topics.erasures.handle_read_failure();
                }
                self.topics.replica.set_problem(reader, reason);
            }
        }
    }

    fn topic_of(&self, reader: ReaderId) -> String {
        let tenant = &self.topics.replica.tenant;
        match reader {
            ReaderId::Log => names::rollouts_topic(tenant),
            ReaderId::Documents => names::documents_topic(tenant),
            ReaderId::Keys => names::keys_topic(tenant),
            ReaderId::Descriptions => names::descriptions_topic(tenant),
            ReaderId::Reports { partition } => shard::reports_topic(tenant, partition),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::{Arc, OnceLock};
    use std::task::{Context, Wake, Waker};

    use super::*;
    use crate::topics::{KeysTopic, TopicInputs};
    use tidegate_cloud_config::CloudConfig;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_common::sys::tasks::Tasks;

    /// Stands for a task that another thread runs as soon as it is woken.
    struct PromptTask {
        keys: Arc<KeysTopic>,
        found_topic_read: OnceLock<bool>,
    }

    impl Wake for PromptTask {
        fn wake(self: Arc<Self>) {
            self.found_topic_read.get_or_init(|| self.keys.require_read().is_ok());
        }
    }

    #[tokio::test]
    async fn tasks_are_woken_only_once_the_keys_topic_counts_as_read() {
        let (config, metrics) = (CloudConfig::default(), Metrics::default());
        let topics = ControlTopics::open(&Tasks::new(), &config, TopicInputs::default(), &Clock::system(), &metrics);
        let session = Session { topics: topics.unwrap(), stop: CancellationToken::new(), changed: Notify::new() };
        let keys = &session.topics.keys;
        let waits =
            [pin!(keys.changed.notified()), pin!(keys.cleanups_due.notified()), pin!(session.changed.notified())];
        let tasks = waits.map(|wait| {
            let task = Arc::new(PromptTask { keys: keys.clone(), found_topic_read: OnceLock::new() });
            assert!(wait.poll(&mut Context::from_waker(&Waker::from(task.clone()))).is_pending());
            task
        });

        session.handle(ReaderId::Keys, TopicEvent::CaughtUp, |entry| session.apply_keys(entry));
        assert_eq!(tasks.map(|task| task.found_topic_read.get().copied()), [Some(true); 3]);
    }
}
