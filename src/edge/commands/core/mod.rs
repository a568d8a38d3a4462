//! State machine for the commands and configurations of all devices. `[pure]`
//!
//! ```text
//! add ─► waiting ─┬─ claim ─► (result event stored) ─► end(answer) ─► closed, remembered for a while ─► forgotten
//!                 └─ tick (expired), cancel ─► closed, unreported ─► reported ─┘
//! ```
//! Each method takes an input and the time, updates the state immediately, and returns the records for the journal. The
//! caller must wait until all earlier records are durable before it exposes the state or responds. Records are written
//! in order, so every prefix of the journal restores a state that once existed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::command::{Command, Config, FinishedCommand, Millis, Outcome, Status};
use super::record::CommandRecord;
use tidegate_storage::journal::timeline::TimelineState;

mod compact;
mod marks;
#[cfg(test)]
mod tests;

pub use compact::CompactionCursor;

/// Minimum time for which a finished command is remembered, to detect duplicates.
///
/// A command that expires later is remembered until then. Senders retry within hours if at all, but a new subscription
/// (for example on another cluster) redelivers all commands.
pub const REMEMBERED_MS: Millis = 24 * 3600 * 1000;

/// Maximum number of finished commands remembered across all devices (about 2 MB, including IDs and names).
pub const REMEMBERED_MAX: usize = 4096;

/// Maximum number of commands that one [`CommandQueue::tick`] expires, which limits how long the lock is held.
pub const TICK_MAX: usize = 256;

/// Limits from the `[commands]` section.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of waiting commands per device.
    pub waiting_max: usize,
    /// Maximum total size of all commands and configurations, in bytes.
    pub bytes_max: u64,
    /// Maximum payload size of one command or configuration, in bytes.
    pub payload_bytes_max: u64,
}

/// A command to add, with its device, ID and name already validated.
#[derive(Clone, Debug)]
pub struct NewCommand {
    pub device: Arc<str>,
    /// Command ID, unique per device.
    pub id: Arc<str>,
    pub name: String,
    pub content_type: Option<String>,
    pub payload: Bytes,
    /// Time until the command expires.
    pub expires_in: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandState {
    Waiting(Arc<Command>),
    Closed(Arc<FinishedCommand>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddResult {
    /// The command was added and now waits for the device.
    New(Arc<Command>),
    /// The same command was added earlier. Contains its current state.
    Repeated(CommandState),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandRejection {
    #[error("device {device:?} already has a different command with ID {id:?}; use another ID, or omit it")]
    Conflict { device: Arc<str>, id: Arc<str> },
    #[error(
        "device {device:?} has {waiting} waiting commands, and the limit is {max} (commands.max_waiting); wait until \
         the device answers, or cancel some"
    )]
    DeviceFull { device: Arc<str>, waiting: usize, max: usize },
    #[error(
        "stored device commands and configurations use {bytes} bytes, and the limit is {max} (commands.max_bytes); \
         wait until devices answer, or cancel some commands"
    )]
    Full { bytes: u64, max: u64 },
    #[error("the payload is {bytes} bytes, but the limit is {max}; send less data, or raise commands.max_bytes")]
    TooLarge { bytes: u64, max: u64 },
    #[error(
        "device {device:?} is polled over Modbus, and Tidegate never writes to a machine; if a program of yours does, \
         address it under a name of its own"
    )]
    ReadOnly { device: Arc<str> },
}

/// The action to take after a device has responded to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerDecision {
    /// The device's response must be stored as an event for the cloud.
    ///
    /// Call [`CommandQueue::end`] once it is stored, and [`CommandQueue::release`] in any case. The outcome is that of
    /// the first answer. Answers that arrive while it is being stored, or after a store with an uncertain result, do
    /// not change it.
    Report(CommandRef, Outcome),
    /// The device has already answered this command.
    Closed(Arc<FinishedCommand>),
    /// The command does not exist or has been forgotten.
    Unknown,
}

/// Identifies the command that a result belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandRef {
    pub device: Arc<str>,
    pub id: Arc<str>,
    pub name: String,
}

/// A device's response to a command, tracked while the event that reports it is being written to disk.
#[derive(Debug)]
struct PendingResult {
    outcome: Outcome,
    /// Number of concurrent attempts to write this result to disk, for example because the device responded twice.
    active: u32,
    /// Whether an earlier write that reported an error might still have stored the result event.
    maybe_stored: bool,
}

type Key = (Arc<str>, Arc<str>);

#[derive(Debug, Default)]
struct Device {
    waiting: BTreeMap<u64, Arc<Command>>,
    closed: BTreeMap<u64, Arc<FinishedCommand>>,
    ids: BTreeMap<Arc<str>, u64>,
    config: Option<Arc<Config>>,
    /// Sequence numbers of the waiting commands that have been published over MQTT.
    published: BTreeSet<u64>,
    /// Sender of each waiting command that was submitted locally rather than by the cloud.
    senders: BTreeMap<u64, Arc<str>>,
    /// Whether the current configuration has been published over MQTT.
    config_published: bool,
    /// Whether the device has fetched the current configuration.
    config_fetched: bool,
}

impl Device {
    fn is_empty(&self) -> bool {
        self.ids.is_empty() && self.config.is_none()
    }
}

/// Size statistics of the command queue, for metrics and the status page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub waiting: usize,
    /// Number of finished commands that are still remembered.
    pub closed: usize,
    /// Number of finished commands whose result has not been queued for delivery to the cloud yet.
    pub unreported: usize,
    pub configs: usize,
    /// Number of devices that have a command or a configuration.
    pub devices: usize,
    /// Total bytes charged to `commands.max_bytes`.
    pub bytes: u64,
}

/// In-memory state of all device commands and configurations.
#[derive(Debug)]
pub struct CommandQueue {
    limits: Limits,
    devices: BTreeMap<Arc<str>, Device>,
    /// The devices that take no command and no configuration.
    read_only: BTreeSet<String>,
    /// Waiting commands, ordered by expiry time.
    deadlines: BTreeMap<(Millis, u64), Key>,
    /// Finished commands with their expiry times, oldest first. Kept to detect duplicates and answer status queries.
    remembered: BTreeMap<(Millis, u64), (Millis, Key)>,
    /// Finished commands whose result has not been queued for delivery to the cloud yet.
    unreported: BTreeMap<u64, Key>,
    claims: BTreeMap<Key, PendingResult>,
    next_seq: u64,
    /// The sequence number of the first command that was added after this start.
    first_new_seq: u64,
    configs: usize,
    bytes: u64,
    /// Saved state of the clock used for command expiry, so that it never goes backward after a restart.
    time: TimelineState,
}

impl CommandQueue {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            devices: BTreeMap::new(),
            read_only: BTreeSet::new(),
            deadlines: BTreeMap::new(),
            remembered: BTreeMap::new(),
            unreported: BTreeMap::new(),
            claims: BTreeMap::new(),
            next_seq: 1,
            first_new_seq: 0,
            configs: 0,
            bytes: 0,
            time: TimelineState::default(),
        }
    }

    /// Adds a command. A command with the same ID and content as an earlier one is a duplicate, even if its expiry
    /// differs.
    pub fn add(
        &mut self,
        now: Millis,
        new: NewCommand,
    ) -> Result<(AddResult, Option<CommandRecord>), CommandRejection> {
        self.prune(now);
        let bytes = new.payload.len() as u64;
        if bytes > self.limits.payload_bytes_max {
            return Err(CommandRejection::TooLarge { bytes, max: self.limits.payload_bytes_max });
        }
        let command = Arc::new(Command {
            device: new.device,
            id: new.id,
            seq: self.next_seq,
            name: new.name,
            content_type: new.content_type,
            payload: new.payload,
            created: now,
            expires: now.saturating_add(new.expires_in),
        });
        if let Some(state) = self.state(&command.device, &command.id) {
            let digest = match &state {
                CommandState::Waiting(earlier) => earlier.digest(),
                CommandState::Closed(earlier) => earlier.digest,
            };
            return if digest == command.digest() {
                Ok((AddResult::Repeated(state), None))
            } else {
                Err(CommandRejection::Conflict { device: command.device.clone(), id: command.id.clone() })
            };
        }
        self.check_writable(&command.device)?;
        let waiting = self.devices.get(&command.device).map_or(0, |d| d.waiting.len());
        if waiting >= self.limits.waiting_max {
            let max = self.limits.waiting_max;
            return Err(CommandRejection::DeviceFull { device: command.device.clone(), waiting, max });
        }
        self.ensure_capacity(now, command.cost())?;
        self.insert(command.clone());
        Ok((AddResult::New(command.clone()), Some(CommandRecord::Added(command))))
    }

    /// Returns the unexpired waiting commands of `device` with a sequence number above `after`, in order.
    pub fn waiting(&self, now: Millis, device: &str, after: u64) -> impl Iterator<Item = &Arc<Command>> {
        let all = self.devices.get(device).into_iter();
        all.flat_map(move |d| d.waiting.range(after.saturating_add(1)..))
            .map(|(_, c)| c)
            .filter(move |c| c.expires > now)
    }

    /// Returns a command's sequence number, for use with [`CommandQueue::waiting`]. Returns 0 (the start) if the
    /// command is unknown.
    pub fn position(&self, device: &str, id: &str) -> u64 {
        self.devices.get(device).and_then(|d| d.ids.get(id)).copied().unwrap_or(0)
    }

    pub fn state(&self, device: &str, id: &str) -> Option<CommandState> {
        let device = self.devices.get(device)?;
        let seq = device.ids.get(id)?;
        let waiting = device.waiting.get(seq).cloned().map(CommandState::Waiting);
        waiting.or_else(|| device.closed.get(seq).cloned().map(CommandState::Closed))
    }

    /// Returns the waiting commands of all devices, for republishing over MQTT.
    pub fn all_waiting(&self) -> impl Iterator<Item = &Arc<Command>> {
        self.devices.values().flat_map(|d| d.waiting.values())
    }

    pub fn all_configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.devices.values().filter_map(|d| d.config.as_ref())
    }

    /// Registers a device's answer. An answer to an expired or canceled command still counts, because the device did
    /// execute it.
    pub fn claim(&mut self, device: &str, id: &str, outcome: &Outcome) -> AnswerDecision {
        let subject = match self.state(device, id) {
            None => return AnswerDecision::Unknown,
            Some(CommandState::Closed(closed)) if closed.outcome.status.is_answer() => {
                return AnswerDecision::Closed(closed);
            }
            Some(CommandState::Closed(c)) => {
                CommandRef { device: c.device.clone(), id: c.id.clone(), name: c.name.clone() }
            }
            Some(CommandState::Waiting(c)) => {
                CommandRef { device: c.device.clone(), id: c.id.clone(), name: c.name.clone() }
            }
        };
        let key = (subject.device.clone(), subject.id.clone());
        let new = || PendingResult { outcome: outcome.clone(), active: 0, maybe_stored: false };
        let claimed = self.claims.entry(key).or_insert_with(new);
        claimed.active += 1;
        AnswerDecision::Report(subject, claimed.outcome.clone())
    }

    /// Ends one attempt to store a command's result, as started by [`CommandQueue::claim`]. Set `maybe_stored` if the
    /// write failed but might still have reached the disk.
    pub fn release(&mut self, subject: &CommandRef, maybe_stored: bool) {
        let key = (subject.device.clone(), subject.id.clone());
        if let Some(claimed) = self.claims.get_mut(&key) {
            claimed.active = claimed.active.saturating_sub(1);
            claimed.maybe_stored |= maybe_stored;
            if claimed.active == 0 && !claimed.maybe_stored {
                self.claims.remove(&key);
            }
        }
    }

    /// Marks a command as finished after the device's answer has been stored as a result event.
    pub fn end(&mut self, now: Millis, subject: &CommandRef, outcome: &Outcome) -> Option<CommandRecord> {
        self.claims.remove(&(subject.device.clone(), subject.id.clone()));
        match self.state(&subject.device, &subject.id)? {
            CommandState::Closed(closed) if closed.outcome.status.is_answer() => None,
            _ => Some(self.close(now, (subject.device.clone(), subject.id.clone()), outcome, true)),
        }
    }

    /// Cancels a waiting command. Returns `None` if no such command is waiting.
    pub fn cancel(&mut self, now: Millis, device: &str, id: &str) -> Option<CommandRecord> {
        match self.state(device, id)? {
            CommandState::Waiting(c) => {
                let key = (c.device.clone(), c.id.clone());
                Some(self.close(now, key, &Outcome::plain(Status::Cancelled), false))
            }
            CommandState::Closed(_) => None,
        }
    }

    /// Expires up to [`TICK_MAX`] commands and forgets old finished ones. Skips commands whose answer is being stored.
    pub fn tick(&mut self, now: Millis) -> Vec<CommandRecord> {
        self.prune(now);
        self.expire(now, now, u64::MAX)
    }

    /// Expires up to [`TICK_MAX`] commands from before this start whose deadline is at most `due_at`.
    pub fn expire_restored(&mut self, now: Millis, due_at: Millis) -> Vec<CommandRecord> {
        self.expire(now, due_at, self.first_new_seq)
    }

    /// Returns `true` if a command from before this start is still waiting.
    pub fn has_restored(&self) -> bool {
        self.deadlines.keys().any(|(_, seq)| *seq < self.first_new_seq)
    }

    fn expire(&mut self, now: Millis, due_at: Millis, below_seq: u64) -> Vec<CommandRecord> {
        let due =
            self.deadlines.range(..=(due_at, u64::MAX)).filter(|((_, seq), _)| *seq < below_seq).map(|(_, key)| key);
        let due: Vec<Key> =
            due.filter(|key| self.claims.get(key).is_none_or(|c| c.active == 0)).take(TICK_MAX).cloned().collect();
        due.into_iter().map(|key| self.close(now, key, &Outcome::plain(Status::Expired), false)).collect()
    }

    /// Returns the next time at which [`CommandQueue::tick`] has work to do.
    pub fn next_deadline(&self) -> Option<Millis> {
        let expires = self.deadlines.first_key_value().map(|((at, _), _)| *at);
        let old = self.remembered.iter().map(|((at, _), (expires, _))| at.saturating_add(REMEMBERED_MS).max(*expires));
        expires.into_iter().chain(old).min()
    }

    /// Returns up to `max` expired or canceled commands whose result event is not stored yet.
    pub fn unreported(&self, max: usize) -> Vec<Arc<FinishedCommand>> {
        let closed = |(seq, (device, _)): (&u64, &Key)| self.devices.get(device)?.closed.get(seq).cloned();
        self.unreported.iter().take(max).filter_map(closed).collect()
    }

    /// Records that the event telling the cloud about an expired or canceled command is now on disk.
    pub fn mark_reported(&mut self, closed: &FinishedCommand) -> Option<CommandRecord> {
        let (device, id) = self.unreported.remove(&closed.seq)?;
        let entry = self.devices.get_mut(&device)?.closed.get_mut(&closed.seq)?;
        Arc::make_mut(entry).reported = true;
        self.remembered.insert((entry.closed, entry.seq), (entry.expires, (device.clone(), id.clone())));
        Some(CommandRecord::Reported { device, id })
    }

    pub fn config(&self, device: &str) -> Option<Arc<Config>> {
        self.devices.get(device)?.config.clone()
    }

    /// Sets a device's configuration. Returns the record to write to disk, unless the configuration is unchanged.
    pub fn configure(
        &mut self,
        now: Millis,
        device: Arc<str>,
        content_type: Option<String>,
        payload: Bytes,
    ) -> Result<(Arc<Config>, Option<CommandRecord>), CommandRejection> {
        self.check_writable(&device)?;
        let bytes = payload.len() as u64;
        if bytes > self.limits.payload_bytes_max {
            return Err(CommandRejection::TooLarge { bytes, max: self.limits.payload_bytes_max });
        }
        let earlier = self.config(&device);
        if let Some(same) = earlier.as_ref().filter(|c| c.payload == payload && c.content_type == content_type) {
            return Ok((same.clone(), None));
        }
        let version = earlier.as_ref().map_or(1, |c| c.version + 1);
        let config = Arc::new(Config { device, version, content_type, payload, updated: now });
        self.ensure_capacity(now, config.cost().saturating_sub(earlier.map_or(0, |c| c.cost())))?;
        self.set_config(config.clone());
        Ok((config.clone(), Some(CommandRecord::Config(config))))
    }

    /// Removes a device's configuration. Returns `None` if the device had none.
    pub fn remove_config(&mut self, device: &str) -> Option<CommandRecord> {
        let config = self.take_config(device)?;
        Some(CommandRecord::NoConfig { device: config.device.clone() })
    }

    /// Replays one journal record at startup. Records must be passed in the order in which they were written.
    pub fn restore(&mut self, record: CommandRecord) {
        match record {
            CommandRecord::Added(command) => {
                self.drop_command(&command.device, &command.id);
                self.insert(command);
            }
            CommandRecord::Ended { device, id, outcome, closed, reported } => {
                if self.state(&device, &id).is_some() {
                    self.close(closed, (device, id), &outcome, reported);
                }
            }
            CommandRecord::Reported { device, id } => {
                if let Some(CommandState::Closed(closed)) = self.state(&device, &id) {
                    self.mark_reported(&closed);
                }
            }
            CommandRecord::Closed(closed) => {
                self.drop_command(&closed.device, &closed.id);
                self.next_seq = self.next_seq.max(closed.seq.saturating_add(1));
                self.remember(closed);
            }
            CommandRecord::Config(config) => self.set_config(config),
            CommandRecord::NoConfig { device } => drop(self.take_config(&device)),
            CommandRecord::Time(reading) => self.time.add_sample(reading),
            CommandRecord::Published { device, id } => drop(self.mark_published(&device, &id)),
            CommandRecord::ConfigPublished { device, version } => drop(self.mark_config_published(&device, version)),
            CommandRecord::ConfigFetched { device, version } => drop(self.mark_config_fetched(&device, version)),
            CommandRecord::Sender { device, id, sender } => drop(self.set_sender(&device, &id, &sender)),
        }
    }

    /// Drops old finished commands after the last journal record has been replayed.
    pub fn finish_restore(&mut self, now: Millis) {
        self.first_new_seq = self.next_seq;
        self.prune(now);
        // The limits may have been lowered, but waiting commands are never dropped.
        let _ = self.ensure_capacity(now, 0);
    }

    pub fn time(&self) -> &TimelineState {
        &self.time
    }

    pub fn counts(&self) -> Counts {
        Counts {
            waiting: self.deadlines.len(),
            closed: self.remembered.len() + self.unreported.len(),
            unreported: self.unreported.len(),
            configs: self.configs,
            devices: self.devices.len(),
            bytes: self.bytes,
        }
    }

    fn insert(&mut self, command: Arc<Command>) {
        self.bytes += command.cost();
        self.next_seq = self.next_seq.max(command.seq.saturating_add(1));
        self.time.at_least(command.created);
        let key = (command.device.clone(), command.id.clone());
        self.deadlines.insert((command.expires, command.seq), key);
        let device = self.devices.entry(command.device.clone()).or_default();
        device.ids.insert(command.id.clone(), command.seq);
        device.waiting.insert(command.seq, command);
    }

    /// Finishes a waiting command, or replaces the outcome of a finished one.
    fn close(&mut self, now: Millis, key: Key, outcome: &Outcome, reported: bool) -> CommandRecord {
        let (device, id) = key;
        if let Some(state) = self.drop_command(&device, &id) {
            let (seq, name, digest, created, expires) = match &state {
                CommandState::Waiting(c) => (c.seq, c.name.clone(), c.digest(), c.created, c.expires),
                CommandState::Closed(c) => (c.seq, c.name.clone(), c.digest, c.created, c.expires),
            };
            let device = device.clone();
            let id = id.clone();
            let outcome = outcome.for_storage();
            let closed =
                FinishedCommand { device, id, seq, name, digest, created, expires, outcome, closed: now, reported };
            self.remember(Arc::new(closed));
        }
        CommandRecord::Ended { device, id, outcome: outcome.for_storage(), closed: now, reported }
    }

    fn remember(&mut self, closed: Arc<FinishedCommand>) {
        self.bytes += closed.cost();
        self.time.at_least(closed.closed);
        let key = (closed.device.clone(), closed.id.clone());
        if closed.reported {
            self.remembered.insert((closed.closed, closed.seq), (closed.expires, key));
        } else {
            self.unreported.insert(closed.seq, key);
        }
        let device = self.devices.entry(closed.device.clone()).or_default();
        device.ids.insert(closed.id.clone(), closed.seq);
        device.closed.insert(closed.seq, closed);
    }

    /// Removes a command from all indexes and returns its last state.
    fn drop_command(&mut self, device: &str, id: &str) -> Option<CommandState> {
        let entry = self.devices.get_mut(device)?;
        let seq = entry.ids.remove(id)?;
        entry.published.remove(&seq);
        entry.senders.remove(&seq);
        let state = match (entry.waiting.remove(&seq), entry.closed.remove(&seq)) {
            (Some(command), _) => {
                self.bytes -= command.cost();
                self.deadlines.remove(&(command.expires, seq));
                Some(CommandState::Waiting(command))
            }
            (None, Some(closed)) => {
                self.bytes -= closed.cost();
                self.remembered.remove(&(closed.closed, seq));
                self.unreported.remove(&seq);
                Some(CommandState::Closed(closed))
            }
            (None, None) => None,
        };
        if entry.is_empty() {
            self.devices.remove(device);
        }
        state
    }

    fn set_config(&mut self, config: Arc<Config>) {
        self.take_config(&config.device.clone());
        self.bytes += config.cost();
        self.configs += 1;
        self.time.at_least(config.updated);
        let device = config.device.clone();
        self.devices.entry(device).or_default().config = Some(config);
    }

    fn take_config(&mut self, device: &str) -> Option<Arc<Config>> {
        let entry = self.devices.get_mut(device)?;
        let config = entry.config.take()?;
        entry.config_published = false;
        entry.config_fetched = false;
        if entry.is_empty() {
            self.devices.remove(device);
        }
        self.bytes -= config.cost();
        self.configs -= 1;
        Some(config)
    }

    /// Returns the finished commands that can be evicted to free memory, oldest first.
    ///
    /// Expired commands come before all others, because they would not be accepted again anyway.
    fn eviction_order(&self, now: Millis) -> impl Iterator<Item = (u64, &Key)> {
        let (expired, others): (Vec<_>, Vec<_>) = self.remembered.iter().partition(|(_, (expires, _))| *expires <= now);
        expired.into_iter().chain(others).map(|((_, seq), (_, key))| (*seq, key))
    }

    /// Makes room for `cost` bytes by forgetting finished commands whose result event is already stored.
    fn ensure_capacity(&mut self, now: Millis, cost: u64) -> Result<(), CommandRejection> {
        let max = self.limits.bytes_max;
        let needed = self.bytes.saturating_add(cost).saturating_sub(max);
        if needed == 0 {
            return Ok(());
        }
        let mut freed = 0;
        let mut victims = Vec::new();
        for (seq, (device, id)) in self.eviction_order(now) {
            if freed >= needed {
                break;
            }
            freed += self.devices.get(device).and_then(|d| d.closed.get(&seq)).map_or(0, |c| c.cost());
            victims.push((device.clone(), id.clone()));
        }
        if freed < needed {
            return Err(CommandRejection::Full { bytes: self.bytes, max });
        }
        victims.iter().for_each(|key| self.evict(key));
        Ok(())
    }

    /// Forgets finished commands that are too old or exceed [`REMEMBERED_MAX`]. A command is kept until its result has
    /// been queued for delivery to the cloud.
    fn prune(&mut self, now: Millis) {
        let old = self.remembered.iter().take_while(|((closed, _), _)| closed.saturating_add(REMEMBERED_MS) <= now);
        let old = old.filter(|(_, (expires, _))| *expires <= now);
        let old: Vec<Key> = old.map(|(_, (_, key))| key.clone()).collect();
        old.iter().for_each(|key| self.evict(key));
        let excess = self.remembered.len().saturating_sub(REMEMBERED_MAX);
        if excess > 0 {
            let first: Vec<Key> = self.eviction_order(now).take(excess).map(|(_, key)| key.clone()).collect();
            first.iter().for_each(|key| self.evict(key));
        }
    }

    fn evict(&mut self, key: &Key) {
        self.claims.remove(key);
        self.drop_command(&key.0, &key.1);
    }
}
