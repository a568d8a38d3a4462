//! Publishes each event to an MQTT broker, at least once and in order.
//!
//! A commit publishes its events, waits for the broker's acknowledgments, and only then saves the checkpoint. After any
//! failure, the lane starts again at the saved checkpoint. The broker keeps nothing for us, so the checkpoint is in a
//! directory, with the lock and the state file of a files sink.

mod connection;
mod topic;

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::connection::{ClientError, Connection, IN_FLIGHT_MAX, Message};
use self::topic::Names;
use super::audit_log::AuditLog;
use super::files::{FilesError, failed};
use super::state::{self, FileSinkState, StateError};
use super::{CommitStats, Event, LaneLock, LaneSink, OpenOutcome, RejectedEvents, SinkError, recovery};
use crate::checkpoint::Checkpoint;
use tidegate_audit::gateway_of;
use tidegate_cloud_config::MqttSink;
use tidegate_common::sys::{files, quarantine};

/// Subscribers wait this long for an event. Each commit costs a sync of the disk.
pub const COMMIT_AFTER: Duration = Duration::from_millis(200);

/// Number of events that triggers a commit. About this many are repeated after a failure.
const BATCH_EVENTS: usize = 1000;

#[derive(Debug, thiserror::Error)]
pub enum MqttError {
    #[error(
        "cannot connect to the MQTT broker at {url}: {source}; check that it runs and speaks MQTT 5.0, and the \
         credentials and certificates in the [[sink]]"
    )]
    Connect { url: String, source: ClientError },
    #[error(
        "cannot publish to {topic:?} at {url}: {source}; check that broker and the user's permissions, while the \
         events wait"
    )]
    Publish { url: String, topic: String, source: ClientError },
    #[error("cannot load {}: it is from another version of Tidegate; run that version, or remove the file to publish \
         all retained events again", path.display())]
    Checkpoint { path: PathBuf },
}

struct Publisher {
    config: MqttSink,
    /// The lane's directory.
    dir: PathBuf,
    audit_log: AuditLog,
    /// `None` after an error.
    connection: Option<Connection>,
    batch: Vec<Message>,
    runtime: Handle,
    stopping: CancellationToken,
}

/// Checks that the broker is reachable and accepts the credentials.
pub async fn check(config: &MqttSink) -> Result<(), MqttError> {
    connect(config, &CancellationToken::new()).await.map(drop)
}

/// Loads the checkpoint from which to resume publishing `lane`, and connects.
pub fn open(
    config: &MqttSink,
    lane_lock: &LaneLock,
    lane: &str,
    runtime: &Handle,
    stopping: &CancellationToken,
) -> Result<OpenOutcome, SinkError> {
    let dir = config.dir.join(lane);
    lane_lock.acquire(&dir)?;
    let path = dir.join(state::FILE);
    files::sync_inherited(&path);
    let checkpoint = match recovery::read_state(&path) {
        Ok(saved) => saved.unwrap_or_default().1,
        Err(FilesError::State { reason: StateError::Damaged, .. }) => {
            quarantine::keep(&path, "it is damaged, so the retained events are published again");
            Checkpoint::default()
        }
        Err(FilesError::State { .. }) => return Err(MqttError::Checkpoint { path }.into()),
        Err(error) => return Err(error.into()),
    };
    let publisher = Publisher {
        config: config.clone(),
        dir,
        audit_log: AuditLog::default(),
        connection: Some(runtime.block_on(connect(config, stopping))?),
        batch: Vec::new(),
        runtime: runtime.clone(),
        stopping: stopping.clone(),
    };
    Ok(OpenOutcome::Owned(Box::new(publisher), checkpoint))
}

async fn connect(config: &MqttSink, stopping: &CancellationToken) -> Result<Connection, MqttError> {
    Connection::open(config, stopping).await.map_err(|source| MqttError::Connect { url: config.url.clone(), source })
}

impl Publisher {
    fn take_connection(&mut self) -> Result<Connection, MqttError> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => self.runtime.block_on(connect(&self.config, &self.stopping)),
        }
    }

    /// Publishes `messages` together. If the broker refuses one, publishes them again singly, to find out which.
    fn publish(&mut self, messages: &[Message], stats: &mut CommitStats) -> Result<(), MqttError> {
        let Some(first) = messages.first() else { return Ok(()) };
        let mut connection = self.take_connection()?;
        let result = if messages.iter().all(|message| connection.can_carry(message)) {
            let result = self.runtime.block_on(connection.publish(messages));
            self.connection = result.is_ok().then_some(connection);
            result
        } else {
            self.connection = Some(connection);
            Err(ClientError::TooLarge)
        };
        let Err(error) = result else {
            stats.bytes += messages.iter().map(|message| message.payload.len() as u64).sum::<u64>();
            return Ok(());
        };

        let is_refusal = error.is_about_content() || matches!(error, ClientError::Refused(_));
        if is_refusal && messages.len() > 1 {
            return messages.chunks(1).try_for_each(|single| self.publish(single, stats));
        }
        if !error.is_about_content() {
            return Err(MqttError::Publish { url: self.config.url.clone(), topic: first.topic.clone(), source: error });
        }
        let rejected = stats.rejected.get_or_insert_with(|| RejectedEvents {
            events: 0,
            location: "the other sinks only".to_owned(),
            reason: format!("{error} ({} bytes for {:?})", first.payload.len(), first.topic),
        });
        rejected.events += 1;
        Ok(())
    }

    fn save(&mut self, checkpoint: &Checkpoint) -> Result<(), FilesError> {
        let path = self.dir.join(state::FILE);
        let log =
            self.audit_log.append(&self.dir, &checkpoint.audit).map_err(failed("cannot write the log of", &path))?;
        let state = state::encode(&FileSinkState { log, ..FileSinkState::default() }, checkpoint);
        files::replace(&path, &state).map_err(failed("cannot replace", &path))?;
        self.audit_log.remove_others(&self.dir).map_err(failed("cannot remove old logs in", &self.dir))
    }
}

impl LaneSink for Publisher {
    fn needs_lines(&self) -> bool {
        true
    }

    fn is_local(&self) -> bool {
        false
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn add(&mut self, event: &Event<'_>) -> Result<u64, SinkError> {
        let subject = event.attributes.device(event.payload);
        let names = Names {
            gateway: event.place.stream.map(gateway_of).unwrap_or_default(),
            lane: event.place.lane,
            device: subject.as_deref().or(event.attributes.source).unwrap_or_default(),
            ty: event.attributes.ty.unwrap_or_default(),
        };
        let mut line = Vec::new();
        event.write_to_file(&mut line);
        let payload = Bytes::copy_from_slice(line.trim_ascii_end());
        self.batch.push(Message { topic: topic::fill(&self.config.topic, names), payload });
        Ok(line.len() as u64)
    }

    fn is_full(&self) -> bool {
        self.batch.len() >= BATCH_EVENTS
    }

    fn refresh(&mut self, _: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        let mut connection = self.take_connection()?;
        if self.runtime.block_on(connection.keep_alive()).is_err() {
            // Nothing was in flight, so only a failure to connect again is a problem.
            connection = self.take_connection()?;
        }
        self.connection = Some(connection);
        Ok(Vec::new())
    }

    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<Option<CommitStats>, SinkError> {
        let mut stats = CommitStats::default();
        for messages in std::mem::take(&mut self.batch).chunks(IN_FLIGHT_MAX.into()) {
            self.publish(messages, &mut stats)?;
        }
        self.save(checkpoint)?;
        Ok(Some(stats))
    }
}
