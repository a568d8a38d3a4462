//! Stores commands and configurations for devices, and delivers them over HTTP and MQTT. A command is on disk before
//! the operator gets a response, and waits until the device answers.
//!
//! ```text
//! operator ─► add ─► core [pure] ─► journal (fdatasync) ─► 201
//!                      │ watch                ┌─► Server-Sent Events, long poll
//!                      └──────────────────────┴─► retained messages (mqtt_mirror)
//! device ──► answer ─► claim ─► result event (outbox, fdatasync) ─► end ─► journal ─► 200
//! ```
//! Delivery is at least once: a command is redelivered until it is answered. Devices detect duplicates by the command
//! ID.
//!
//! Architecture invariants:
//! - A command is finished only after its result is durable in the outbox.
//! - Only the gateway issues commands. `Identity::may_publish` checks `Topics::owner`, and `LocalPublisher` never
//!   publishes on command topics.

pub mod command;
pub mod core;
mod fleet_configs;
mod maintenance;
pub mod metrics;
mod mqtt_mirror;
pub mod record;
pub mod result;
mod topics;
mod watch;

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use command::{Command, Config, FinishedCommand, Millis, Outcome};
use core::{AnswerDecision, CommandQueue, CommandRef, Limits, NewCommand};
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use record::{CommandRecord, RecordError};
use result::event;

use tidegate_common::event::{Event, Timestamp};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;
use tidegate_storage::journal::running_timeline::RunningTimeline;
use tidegate_storage::journal::{
    AppendError, Journal, JournalError, JournalMetrics, OpenError as JournalOpenError, Position,
};
use tidegate_storage::persisted::{self, ChangeOutcome, PersistentState};

pub use core::{AddResult, CommandRejection, CommandState, Counts};
pub use fleet_configs::{FleetConfigs, FleetConfigsChange, StampedConfigs};
pub use mqtt_mirror::{Publisher, Retained};
pub use topics::{TopicOwner, Topics};
pub use watch::DeviceWatcher;

/// Time after which a command expires unless it sets its own. A device that is off for a week still gets it.
const EXPIRY: Duration = Duration::from_secs(7 * 86_400);

#[cfg(test)]
mod tests;

const DIR: &str = "commands";
/// Number of commands that [`Commands::unqueued`] remembers.
const UNQUEUED_MAX: usize = 64;

/// Stores command result events in the outbox for delivery to Pulsar.
pub trait EventStore: Send + Sync + 'static {
    /// Stores `event` and completes once it is on disk. Dropping the future does not cancel the write.
    fn store(&self, event: Event) -> BoxFuture<'_, Result<(), EventStoreError>>;
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EventStoreError {
    #[error("cannot store the command result: {0}; send it again later")]
    Full(String),
    #[error("cannot store the command result: {0}; send it again in a moment")]
    Busy(String),
    #[error("cannot store the command result: {0}; send less detail")]
    TooLarge(String),
    #[error("the command result may not have been stored: {0}; send it again")]
    Disk(String),
    #[error("cannot store the command result: {0}; send it again after the gateway has restarted")]
    Closed(String),
}

impl EventStoreError {
    /// Returns whether the event may have been stored despite the error.
    fn may_be_stored(&self) -> bool {
        matches!(self, Self::Disk(_))
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum CommandError {
    #[error(transparent)]
    Rejected(#[from] CommandRejection),
    #[error("{0}; the request may have taken effect anyway, so repeat it with the same ID")]
    Unwritten(#[from] AppendError),
    #[error("{0}; the request may have taken effect anyway, so repeat it with the same ID")]
    NotDurable(#[from] JournalError),
    #[error(transparent)]
    NotStored(#[from] EventStoreError),
    #[error("device {device:?} has no command {id:?}, or the command finished too long ago")]
    Unknown { device: String, id: String },
    #[error(
        "the configuration of device {device:?} does not match the request's precondition; read it again before \
         retrying"
    )]
    Changed { device: String },
    #[error(
        "the center has set the configuration of device {device:?}; change or unset it with \"tidegate devices config\""
    )]
    SetByCenter { device: String },
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot open the command journal: {0}")]
    Journal(#[from] JournalOpenError),
    #[error(
        "cannot read the command journal in {dir}: {reason}; run the newer Tidegate version that wrote it, or move \
         the directory away"
    )]
    Version { dir: PathBuf, reason: RecordError },
}

/// A request to add a command. The caller must validate its fields with the `command::check_…` functions.
#[derive(Clone, Debug)]
pub struct Request {
    pub device: String,
    /// Command ID, unique per device. A UUIDv7 is generated if this is `None`.
    pub id: Option<String>,
    pub name: String,
    pub content_type: Option<String>,
    pub payload: Bytes,
    /// Time until the command expires. Defaults to seven days.
    pub expires_in: Option<Duration>,
    /// Name of the sending identity: empty for an anonymous sender, `None` for a signed command from the cloud.
    pub sender: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerResult {
    /// The result event is stored and the command is finished. If several answers arrived concurrently, the first one's
    /// outcome applies.
    Accepted(Outcome),
    /// The device had already answered this command.
    Duplicate(Arc<FinishedCommand>),
}

/// Handle to the gateway's device commands and configurations. Cheap to clone.
#[derive(Clone)]
pub struct Commands(Arc<Inner>);

struct Inner {
    queue: PersistentState<CommandQueue>,
    clock: Clock,
    gateway: String,
    expiry: Duration,
    wait_max: Duration,
    payload_bytes_max: u64,
    event_store: Arc<dyn EventStore>,
    topics: Topics,
    watchers: watch::Watchers,
    mirror: mqtt_mirror::Changes,
    fleet: fleet_configs::FleetState,
    metrics: metrics::CommandMetrics,
    /// The newest commands that ended before they were queued, oldest first.
    unqueued: Mutex<VecDeque<(CommandRef, Outcome)>>,
}

impl Commands {
    /// Opens or creates the command journal in `config.gateway.data_dir`. Blocks on disk I/O.
    pub fn open(
        config: &EdgeConfig,
        clock: &Clock,
        metrics: &Metrics,
        journal: JournalMetrics,
        event_store: Arc<dyn EventStore>,
    ) -> Result<Self, OpenError> {
        let commands = &config.commands;
        let limits = Limits {
            waiting_max: commands.max_waiting,
            bytes_max: commands.max_bytes,
            payload_bytes_max: commands.max_command(),
        };
        let settings = persisted::settings(config.outbox.durability == Durability::Disk, commands.max_bytes);
        let dir = config.gateway.data_dir.join(DIR);
        let mut core = CommandQueue::new(limits);
        let mut newer = None;
        let journal = Journal::open(&dir, settings, journal, |bytes| match CommandRecord::decode(bytes) {
            Ok(record) => core.restore(record),
            Err(reason @ RecordError::Version(_)) => newer = Some(reason),
            // The checksum was valid, so the writer had a bug. Skip this record to save the others.
            Err(reason) => tracing::error!(%reason, "skipping a malformed record in the command journal"),
        })?;
        if let Some(reason) = newer {
            return Err(OpenError::Version { dir, reason });
        }
        let timeline = RunningTimeline::resume(core.time(), clock);
        core.finish_restore(timeline.now());
        let command_metrics = metrics::CommandMetrics::new(metrics);
        command_metrics.export(&core.counts());
        Ok(Self(Arc::new(Inner {
            queue: PersistentState::new(core, journal, timeline),
            clock: clock.clone(),
            gateway: config.gateway.id.clone(),
            expiry: EXPIRY,
            wait_max: commands.max_wait,
            payload_bytes_max: commands.max_command(),
            event_store,
            topics: Topics::new(config),
            watchers: watch::Watchers::default(),
            mirror: mqtt_mirror::Changes::default(),
            fleet: fleet_configs::FleetState::open(&config.gateway.data_dir),
            metrics: command_metrics,
            unqueued: Mutex::default(),
        })))
    }

    /// Spawns the maintenance task, which expires commands, reports their results, compacts the journal, and stores
    /// the configurations from the center.
    pub fn start(&self, tasks: &Tasks) {
        let commands = self.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn("commands", async move {
            let fleet_configs = commands.fleet_configs();
            tokio::select! {
                () = maintenance::run(&commands, &stopping) => {}
                () = fleet_configs.maintain() => {}
            }
            Ok::<(), std::convert::Infallible>(())
        });
    }

    /// Mirrors waiting commands and configurations as retained MQTT messages until `tasks` stops. Call this before
    /// clients can subscribe.
    pub fn publish_to(&self, tasks: &Tasks, publisher: Arc<dyn Publisher>) {
        mqtt_mirror::start(self, publisher.as_ref());
        let commands = self.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn("commands to MQTT", async move {
            mqtt_mirror::run(&commands, publisher.as_ref(), &stopping).await;
            Ok::<(), std::convert::Infallible>(())
        });
    }

    /// Adds a command and returns once it is on disk. Dropping the future does not undo the change.
    pub async fn add(&self, request: Request) -> Result<AddResult, CommandError> {
        let new = NewCommand {
            device: request.device.into(),
            id: request.id.unwrap_or_else(random::uuid_v7).into(),
            name: request.name,
            content_type: request.content_type,
            payload: request.payload,
            expires_in: millis(request.expires_in.unwrap_or(self.0.expiry)),
        };
        let sender = request.sender.map(Arc::from);
        let add = |core: &mut CommandQueue, now: Millis| {
            let (added, record) = core.add(now, new)?;
            let sender = match (&added, &sender) {
                (AddResult::New(command), Some(sender)) => core.set_sender(&command.device, &command.id, sender),
                _ => None,
            };
            Ok((added, record.into_iter().chain(sender).collect()))
        };
        self.0.change_durably(add).await
    }

    /// Reports the result of a command from the cloud that ended before it was queued. Ignores an ID in use.
    pub async fn end_unqueued(&self, subject: CommandRef, outcome: Outcome) -> Result<(), CommandError> {
        if self.state(&subject.device, &subject.id).await?.is_some() {
            return Ok(());
        }
        let reported = self.0.report(&subject, &outcome).await;
        let mut unqueued = self.0.unqueued.lock();
        if unqueued.len() >= UNQUEUED_MAX {
            unqueued.pop_front();
        }
        unqueued.push_back((subject, outcome));
        Ok(reported?)
    }

    /// Returns what was recently passed to [`Self::end_unqueued`] for this command.
    pub fn unqueued(&self, device: &str, id: &str) -> Option<(CommandRef, Outcome)> {
        let unqueued = self.0.unqueued.lock();
        unqueued.iter().rfind(|(subject, _)| (&*subject.device, &*subject.id) == (device, id)).cloned()
    }

    /// Returns the reason why the journal is currently unavailable, if it is.
    pub fn journal_failure(&self) -> Option<Arc<str>> {
        self.0.queue.journal().failure()
    }

    /// Returns the waiting commands of `device` after position `after` (0 for all), in order. Payloads total at most
    /// `bytes_max`, except that the first command is always included.
    pub async fn waiting(&self, device: &str, after: u64, bytes_max: usize) -> Result<Vec<Arc<Command>>, CommandError> {
        self.0
            .read(|core, now| {
                let mut bytes = 0;
                let mut count = 0;
                let fits = |c: &&Arc<Command>| {
                    bytes += c.payload.len();
                    count += 1;
                    count == 1 || bytes <= bytes_max
                };
                core.waiting(now, device, after).take_while(fits).cloned().collect()
            })
            .await
    }

    /// Returns the position of command `id`, after which [`Commands::waiting`] resumes for a device that has seen it.
    pub fn position(&self, device: &str, id: &str) -> u64 {
        self.0.lock().position(device, id)
    }

    pub async fn state(&self, device: &str, id: &str) -> Result<Option<CommandState>, CommandError> {
        self.0.read(|core, _| core.state(device, id)).await
    }

    /// Returns a watcher that wakes when the commands or the configuration of `device` change.
    pub fn subscribe(&self, device: &str) -> DeviceWatcher {
        watch::DeviceWatcher::new(self.0.clone(), device)
    }

    /// Handles a device's answer, and returns once both the result event and the finished command are on disk.
    ///
    /// The future may be dropped at any time. The answer may then have been recorded or not, and it is safe to repeat.
    pub async fn answer(&self, device: &str, id: &str, outcome: &Outcome) -> Result<AnswerResult, CommandError> {
        let claim = self.0.lock().claim(device, id, outcome);
        let (subject, outcome) = match claim {
            AnswerDecision::Report(subject, outcome) => (subject, outcome),
            AnswerDecision::Closed(closed) => {
                // Respond only after the record that finished the command is on disk.
                self.0.read(|_, _| ()).await?;
                return Ok(AnswerResult::Duplicate(closed));
            }
            AnswerDecision::Unknown => {
                return Err(CommandError::Unknown { device: device.to_owned(), id: id.to_owned() });
            }
        };
        let mut claimed = ClaimGuard { inner: &self.0, subject, maybe_stored: true };
        if let Err(e) = self.0.report(&claimed.subject, &outcome).await {
            claimed.maybe_stored = e.may_be_stored();
            return Err(e.into());
        }
        self.0
            .change_durably(|core, now| Ok(((), core.end(now, &claimed.subject, &outcome).into_iter().collect())))
            .await?;
        Ok(AnswerResult::Accepted(outcome))
    }

    /// Cancels a command if it is still waiting, and returns its state, or `None` if it is unknown. The device may
    /// already have started executing it.
    pub async fn cancel(&self, device: &str, id: &str) -> Result<Option<CommandState>, CommandError> {
        let cancel = |core: &mut CommandQueue, now: Millis| {
            let records = core.cancel(now, device, id).into_iter().collect();
            Ok((core.state(device, id), records))
        };
        self.0.change_durably(cancel).await
    }

    /// Cancels the waiting commands of senders for which `may_send` returns `false`. An empty name means anonymous.
    ///
    /// Does not wait for the disk. If a power cut loses the change, the commands are canceled again at the next start.
    pub fn withdraw(&self, may_send: impl Fn(&str) -> bool) {
        let (count, _) = self.0.change(|core, now| {
            let records = core.withdraw(now, may_send);
            (records.len(), records)
        });
        if count > 0 {
            tracing::warn!(count, "canceled waiting device commands because their senders are no longer operators");
        }
    }

    /// Refuses commands and configurations for `devices` from now on, and rejects their waiting commands.
    ///
    /// Does not wait for the disk. If a power cut loses the change, the commands are rejected again at the next start.
    pub fn set_read_only(&self, devices: BTreeSet<String>) {
        let (count, _) = self.0.change(|core, now| {
            let records = core.set_read_only(now, devices);
            (records.len(), records)
        });
        if count > 0 {
            tracing::warn!(count, "rejected waiting device commands because their devices are polled over Modbus");
        }
    }

    /// Sets a device's configuration if the precondition `expects` accepts the current one. Returns once it is on disk,
    /// with `true` if it changed.
    pub async fn configure(
        &self,
        device: &str,
        content_type: Option<String>,
        payload: Bytes,
        expects: impl FnOnce(Option<&Config>) -> bool,
    ) -> Result<(Arc<Config>, bool), CommandError> {
        self.0.fleet.check_local_change(device)?;
        let configure = |core: &mut CommandQueue, now: Millis| {
            if !expects(core.config(device).as_deref()) {
                return Err(CommandError::Changed { device: device.to_owned() });
            }
            let (config, record) = core.configure(now, device.into(), content_type, payload)?;
            Ok(((config, record.is_some()), record.into_iter().collect()))
        };
        self.0.change_durably(configure).await
    }

    pub async fn config(&self, device: &str) -> Result<Option<Arc<Config>>, CommandError> {
        self.0.read(|core, _| core.config(device)).await
    }

    /// Removes a device's configuration if the precondition `expects` accepts it. Returns `false` if the device had
    /// none.
    pub async fn remove_config(
        &self,
        device: &str,
        expects: impl FnOnce(&Config) -> bool,
    ) -> Result<bool, CommandError> {
        self.0.fleet.check_local_change(device)?;
        let remove = |core: &mut CommandQueue, _: Millis| {
            if core.config(device).is_some_and(|config| !expects(&config)) {
                return Err(CommandError::Changed { device: device.to_owned() });
            }
            let record = core.remove_config(device);
            Ok((record.is_some(), record.into_iter().collect()))
        };
        self.0.change_durably(remove).await
    }

    pub fn fleet_configs(&self) -> FleetConfigs {
        FleetConfigs(self.0.clone())
    }

    /// Records that `device` has the configuration `payload`, if that is still its own.
    ///
    /// Does not wait for the disk. If a power cut loses the record, the device counts again at its next request.
    pub fn note_fetch(&self, device: &str, payload: &[u8]) {
        let core = self.0.lock();
        let config = core.config(device).filter(|config| !core.is_config_fetched(device) && config.payload == payload);
        drop(core);
        let Some(config) = config else { return };
        let mark = |core: &mut CommandQueue| core.mark_config_fetched(&config.device, config.version);
        if let (_, Err(reason)) = self.0.change(|core, _| ((), mark(core).into_iter().collect())) {
            tracing::debug!(%reason, "cannot record in the journal that a device has fetched its configuration");
        }
        self.0.fleet.note_fetch(device);
    }

    /// Returns the device if `topic` is the topic of a configuration.
    pub fn config_topic<'t>(&self, topic: &'t str) -> Option<&'t str> {
        self.0.topics.configured_device(topic)
    }

    /// Returns the device and command ID if `topic` is a command result topic.
    pub fn result_topic(&self, topic: &str) -> Option<(String, String)> {
        self.0.topics.result(topic)
    }

    pub fn counts(&self) -> Counts {
        self.0.lock().counts()
    }

    /// Converts a time on the commands' timeline to wall-clock time.
    pub fn to_timestamp(&self, at: Millis) -> Timestamp {
        self.0.queue.timeline().to_timestamp(at)
    }

    /// Returns the maximum duration of a long poll (`commands.max_wait`).
    pub fn wait_max(&self) -> Duration {
        self.0.wait_max
    }

    /// Returns the maximum payload size (see `commands.max_bytes`).
    pub fn payload_bytes_max(&self) -> u64 {
        self.0.payload_bytes_max
    }

    /// Flushes and closes the journal.
    pub async fn close(&self) {
        self.0.queue.close("commands").await;
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, CommandQueue> {
        self.queue.lock()
    }

    /// Changes the state, appends the resulting records to the journal, and notifies watchers. The returned position
    /// covers all changes so far, even if this one produced no record.
    fn change<T>(
        &self,
        work: impl FnOnce(&mut CommandQueue, Millis) -> (T, Vec<CommandRecord>),
    ) -> (T, Result<Position, AppendError>) {
        let ChangeOutcome { result, records, position } = self.queue.change(|core, now| {
            let changed = work(core, now);
            self.metrics.export(&core.counts());
            changed
        });
        records.iter().for_each(|record| self.notify(record));
        (result, position)
    }

    /// Like [`Inner::change`], but returns once the change is on disk. An error from `work` is returned immediately.
    async fn change_durably<T>(
        &self,
        work: impl FnOnce(&mut CommandQueue, Millis) -> Result<(T, Vec<CommandRecord>), CommandError>,
    ) -> Result<T, CommandError> {
        let (result, position) = self.change(|core, now| match work(core, now) {
            Ok((result, records)) => (Ok(result), records),
            Err(error) => (Err(error), Vec::new()),
        });
        let result = result?;
        self.queue.journal().durable(position?).await?;
        Ok(result)
    }

    fn notify(&self, record: &CommandRecord) {
        match record {
            CommandRecord::Added(command) => {
                self.mirror.command(&command.device, &command.id);
                self.watchers.notify(&command.device);
            }
            CommandRecord::Ended { device, id, outcome, .. } => {
                self.metrics.ended(outcome.status);
                self.mirror.command(device, id);
                self.watchers.notify(device);
            }
            CommandRecord::Config(config) => {
                self.mirror.config(&config.device);
                self.watchers.notify(&config.device);
            }
            CommandRecord::NoConfig { device } => {
                self.mirror.config(device);
                self.watchers.notify(device);
            }
            CommandRecord::Reported { .. }
            | CommandRecord::Closed(_)
            | CommandRecord::Time(_)
            | CommandRecord::Published { .. }
            | CommandRecord::Sender { .. }
            | CommandRecord::ConfigFetched { .. }
            | CommandRecord::ConfigPublished { .. } => {}
        }
    }

    /// Reads the state, and returns once everything that was read is on disk.
    async fn read<T>(&self, work: impl FnOnce(&CommandQueue, Millis) -> T) -> Result<T, CommandError> {
        self.queue.read_durable(work).await
    }

    /// Stores the result event of a command in the outbox.
    async fn report(&self, subject: &CommandRef, outcome: &Outcome) -> Result<(), EventStoreError> {
        let now = Timestamp::from_unix_ms(self.clock.unix_ms());
        self.event_store.store(event(&self.gateway, subject, outcome, now)).await
    }
}

/// Releases the claim on a command's result when dropped. If dropped while storing, the result is marked as possibly
/// stored.
struct ClaimGuard<'a> {
    inner: &'a Inner,
    subject: CommandRef,
    maybe_stored: bool,
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        self.inner.lock().release(&self.subject, self.maybe_stored);
    }
}
