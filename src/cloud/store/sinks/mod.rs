//! Stores events permanently in files, PostgreSQL or ClickHouse, or publishes them to an MQTT broker.
//!
//! Each `[[sink]]` has its own Pulsar subscription and, per lane, its own thread, checkpoint and position. A sink that
//! is down, slow or full therefore does not delay the others.

mod audit_log;
pub mod bucket;
pub mod clickhouse;
mod converted;
mod file_sink;
pub mod files;
#[cfg(test)]
mod format_tests;
pub mod http;
pub mod mqtt;
pub mod postgres;
mod recovery;
pub mod s3;
mod shared;
pub mod state;
pub(crate) mod state_check;
mod unlikely_time;

use std::time::{Duration, Instant};

use futures_util::future::{LocalBoxFuture, ready};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::clickhouse::ClickHouseError;
pub use self::file_sink::{LaneLock, open as open_files};
use self::files::FilesError;
use self::mqtt::MqttError;
use self::postgres::PostgresError;
use super::checkpoint::{Checkpoint, Position};
use super::ndjson::{self, Attributes, EventOrigin};
use tidegate_cloud_config::{Pulsar, Sink};
use tidegate_common::sys::clock::Clock;
use tidegate_pulsar::wire::Payload;

/// Zstandard's default level. Higher ones cost several times the CPU, and save little on readings.
const COMPRESSION_LEVEL: i32 = 3;

/// A deduplicated event, ready to be written to a sink.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    /// Partition index and the event's position within that partition.
    pub at: (u32, Position),
    /// Lane, stream and sequence number of the event.
    pub place: EventOrigin<'a>,
    /// Attributes parsed from the properties of the Pulsar message.
    pub attributes: &'a Attributes<'a>,
    pub payload: &'a Payload,
    /// The event as a newline-terminated NDJSON line, if the sink needs lines.
    pub line: &'a [u8],
}

impl Event<'_> {
    /// Appends the event as a line of a file. An event without a stream gets its position, because nothing else
    /// identifies it.
    fn write_to_file(&self, out: &mut Vec<u8>) {
        match self.place.stream {
            Some(_) => out.extend_from_slice(self.line),
            None => self.write_line_with("position", &self.at.1.name(self.at.0), out),
        }
    }

    /// Appends the event's line with one more field at its start.
    fn write_line_with(&self, name: &str, value: &str, out: &mut Vec<u8>) {
        out.push(b'{');
        ndjson::string(out, name);
        out.push(b':');
        ndjson::string(out, value);
        out.push(b',');
        // Drop the line's opening brace: a line is always a non-empty JSON object.
        out.extend_from_slice(self.line.get(1..).unwrap_or_default());
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitStats {
    pub bytes: u64,
    /// Number of output files that this commit closed because they reached their size or age limit.
    pub files: u64,
    /// Number of events that the sink already contained.
    pub duplicates: u64,
    /// Events that the sink rejected because of their content and stored separately.
    pub rejected: Option<RejectedEvents>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the sink rejected {events} event(s) and saved them in {location}; first error: {reason}")]
pub struct RejectedEvents {
    pub events: u64,
    /// Human-readable location of the rejected events, such as `table events_rejected`.
    pub location: String,
    /// Error message for the first rejected event.
    pub reason: String,
}

/// Error from a sink. Uncommitted events stay unacknowledged, so Pulsar redelivers them after the sink is reopened.
#[derive(Debug, thiserror::Error)]
pub enum SinkError {
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error(transparent)]
    Postgres(#[from] PostgresError),
    #[error(transparent)]
    ClickHouse(#[from] ClickHouseError),
    #[error(transparent)]
    Mqtt(#[from] MqttError),
}

impl SinkError {
    /// Returns whether the write failed only because another process has written the same part of the checkpoint, or
    /// the sink was restored.
    pub fn is_overtaken(&self) -> bool {
        matches!(
            self,
            Self::Files(FilesError::Changed { .. })
                | Self::Postgres(PostgresError::Changed { .. })
                | Self::ClickHouse(ClickHouseError::Overtaken { .. })
        )
    }
}

pub enum OpenOutcome {
    /// This process may write, and resumes from the given checkpoint.
    Owned(Box<dyn LaneSink>, Checkpoint),
    /// A process of another Pulsar cluster has the lease in PostgreSQL. Contains that process's checkpoint.
    ///
    /// The caller should retry later, in case the other process exits.
    OwnedByOther(Checkpoint),
}

/// Destination for the events of one lane in one sink.
pub trait LaneSink {
    /// Returns whether the sink needs [`Event::line`] to be filled in.
    fn needs_lines(&self) -> bool;

    /// Returns whether the sink is on this machine, in which case a stalled commit indicates a local fault.
    fn is_local(&self) -> bool;

    /// Returns whether the sink is a database. Processes then divide the lane's partitions among themselves, and an
    /// event that is written again replaces its earlier copy.
    fn is_shared(&self) -> bool {
        !self.is_local()
    }

    /// Adds an event to the next commit and returns its size in bytes.
    fn add(&mut self, event: &Event<'_>) -> Result<u64, SinkError>;

    /// Returns whether the batch is full and should be committed now.
    fn is_full(&self) -> bool;

    /// Returns the time at which a commit is required even if no events arrive.
    fn due(&self) -> Option<Instant> {
        None
    }

    /// Makes the next commit close the open log, so that events can be erased from it.
    fn close_log_soon(&mut self) -> Result<(), SinkError> {
        Ok(())
    }

    /// Checks that the sink is still reachable, and was not restored from a backup. Adds the commits of other processes
    /// to `checkpoint`, which must be committed, and returns the streams that they have changed.
    fn refresh(&mut self, checkpoint: &mut Checkpoint) -> Result<Vec<String>, SinkError>;

    /// Atomically stores the buffered events together with the checkpoint.
    ///
    /// A sink without transactions stores the events first, and an event that is written again replaces its earlier
    /// copy.
    ///
    /// Returns `None` if the commit continues in the background. Events for the next commit may be added meanwhile, but
    /// [`LaneSink::finish_commit`] must be called before that commit.
    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<Option<CommitStats>, SinkError>;

    fn is_busy(&self) -> bool {
        false
    }

    /// Waits until the background commit ends. Cancel safe. [`LaneSink::finish_commit`] returns the result.
    fn wait_for_commit(&mut self) -> LocalBoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Blocks until the background commit ends and returns its result.
    fn finish_commit(&mut self) -> Result<CommitStats, SinkError> {
        Ok(CommitStats::default())
    }
}

/// Opens a writer that stores the events of `lane` in `sink`, and loads the checkpoint from which
/// `pulsar.subscription` resumes.
///
/// Only a sink with a directory uses `lane_lock`. Waiting for a server ends when `stopping` is canceled.
pub fn open(
    sink: &Sink,
    lane_lock: &LaneLock,
    pulsar: &Pulsar,
    lane: &str,
    clock: &Clock,
    runtime: &Handle,
    stopping: &CancellationToken,
) -> Result<OpenOutcome, SinkError> {
    match sink {
        Sink::Files(config) => open_files(config, lane_lock, lane, clock),
        Sink::Postgres(config) => postgres::open(config, pulsar, lane, clock, runtime, stopping),
        Sink::ClickHouse(config) => clickhouse::open(config, &pulsar.subscription, lane, clock),
        Sink::Mqtt(config) => mqtt::open(config, lane_lock, lane, runtime, stopping),
    }
}

/// Returns the last checkpoint of a sink that cannot be opened, if it can still be read, as on a full disk.
pub fn last_checkpoint(sink: &Sink, lane: &str) -> Option<Checkpoint> {
    match sink {
        Sink::Files(config) => file_sink::read_checkpoint(&config.dir.join(lane)).ok()?,
        Sink::Postgres(_) | Sink::ClickHouse(_) | Sink::Mqtt(_) => None,
    }
}

/// Returns whether several processes can store one lane in `sink` at the same time.
pub fn is_shared(sink: &Sink) -> bool {
    match sink {
        Sink::Postgres(_) | Sink::ClickHouse(_) => true,
        Sink::Files(_) | Sink::Mqtt(_) => false,
    }
}

/// Returns the maximum time that an event may wait for its commit.
pub fn commit_after(sink: &Sink) -> Duration {
    match sink {
        Sink::Files(config) => config.commit_after,
        Sink::Postgres(config) => config.commit_after,
        Sink::ClickHouse(config) => config.commit_after,
        Sink::Mqtt(_) => mqtt::COMMIT_AFTER,
    }
}
