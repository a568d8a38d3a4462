//! Mirrors waiting commands and device configurations as retained MQTT messages.
//!
//! A command is published when it is added and cleared when it finishes. The journal is the source of truth, so the
//! broker need not store these messages: they are retained again at every start. The journal also records that a
//! message was published, because publishing it again would queue another copy for every offline session.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Commands;
use super::command::{Command, Config, Millis};
use super::core::{CommandQueue, CommandState};
use super::record::CommandRecord;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::BoxError;

/// Retry delay after a message could not be published.
const RETRY: Duration = Duration::from_secs(1);

/// Maximum number of changes published concurrently, so that they share one disk sync.
const BATCH_MAX: usize = 256;

/// Payload published for a command that has no data. It cannot be empty, because that would clear the retained message
/// (MQTT 5.0 §3.3.1.3).
const NO_DATA: Bytes = Bytes::from_static(b"null");

/// An MQTT message to publish with QoS 1 and the retain flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retained {
    pub topic: String,
    /// The message body. It must not be empty, because an empty payload clears the topic's retained message.
    pub payload: Bytes,
    pub content_type: Option<String>,
    /// The MQTT 5.0 user properties.
    pub user: Vec<(String, String)>,
    /// Message expiry in milliseconds, or `None` if the message never expires.
    pub expires_in_ms: Option<u64>,
}

/// Publishes retained messages to the embedded MQTT broker. The retained messages need not survive a restart.
pub trait Publisher: Send + Sync + 'static {
    /// Publishes a message and replaces the topic's retained message. Returns once the persistent sessions of
    /// subscribers have it on disk.
    fn publish(&self, message: Retained) -> BoxFuture<'_, Result<(), BoxError>>;
    /// Restores a retained message after a restart, without sending it to subscribers a second time.
    fn retain(&self, message: Retained) -> Result<(), BoxError>;
    /// Removes the retained message of a topic.
    fn clear(&self, topic: String) -> BoxFuture<'_, Result<(), BoxError>>;
}

/// A command or device configuration whose retained message may be out of date.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DirtyItem {
    Command(Arc<str>, Arc<str>),
    Config(Arc<str>),
}

enum MirroredItem {
    Command(Arc<Command>),
    Config(Arc<Config>),
}

impl DirtyItem {
    fn current(&self, core: &CommandQueue) -> Option<MirroredItem> {
        match self {
            Self::Command(device, id) => match core.state(device, id)? {
                CommandState::Waiting(command) => Some(MirroredItem::Command(command)),
                CommandState::Closed(_) => None,
            },
            Self::Config(device) => core.config(device).map(MirroredItem::Config),
        }
    }
}

/// The commands and device configurations whose retained MQTT messages still need to be published or cleared. Each is
/// listed at most once.
#[derive(Debug, Default)]
pub struct Changes {
    /// Items whose retained MQTT message needs an update. `None` until [`start`] has been called.
    todo: Mutex<Option<BTreeSet<DirtyItem>>>,
    wake: Notify,
}

impl Changes {
    /// Queues an update of a command's retained MQTT message, after the command was added or has finished.
    pub fn command(&self, device: &Arc<str>, id: &Arc<str>) {
        self.add(|| DirtyItem::Command(device.clone(), id.clone()));
    }

    /// Queues an update of the retained MQTT message for a device's configuration, after it was set, changed or
    /// removed.
    pub fn config(&self, device: &Arc<str>) {
        self.add(|| DirtyItem::Config(device.clone()));
    }

    fn add(&self, change: impl FnOnce() -> DirtyItem) {
        if let Some(todo) = self.lock().as_mut() {
            todo.insert(change());
            self.wake.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<BTreeSet<DirtyItem>>> {
        self.todo.lock()
    }

    fn take(&self) -> Vec<DirtyItem> {
        let mut todo = self.lock();
        std::iter::from_fn(|| todo.as_mut()?.pop_first()).take(BATCH_MAX).collect()
    }
}

/// Keeps the retained MQTT messages in sync with the commands and device configurations until `stopping` is canceled.
/// Call [`start`] first.
pub async fn run(commands: &Commands, publisher: &dyn Publisher, stopping: &CancellationToken) {
    let mut failing = false;
    while !stopping.is_cancelled() {
        let changes = commands.0.mirror.take();
        if changes.is_empty() {
            tokio::select! {
                () = stopping.cancelled() => return,
                () = commands.0.mirror.wake.notified() => continue,
            }
        }
        match publish_all(commands, publisher, changes).await {
            Ok(()) => failing = false,
            Err(reason) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%reason, "cannot publish commands over MQTT; retrying");
                }
                tokio::select! {
                    () = stopping.cancelled() => return,
                    () = tokio::time::sleep(RETRY) => {}
                }
            }
        }
    }
}

/// Restores the retained MQTT messages for commands and device configurations at startup, and queues any that were
/// never published.
///
/// Must run before clients can subscribe, because restored messages are not sent to existing subscribers.
pub fn start(commands: &Commands, publisher: &dyn Publisher) {
    let now = commands.0.queue.timeline().now();
    let topics = &commands.0.topics;
    let core = commands.0.lock();
    let mut todo = BTreeSet::new();
    for command in core.all_waiting() {
        let device = &command.device;
        let id = &command.id;
        let shown =
            || command_message(command, topics.command(device, id), now, commands.to_timestamp(command.expires));
        let known = command.expires > now && core.is_published(device, id);
        if !known || publisher.retain(shown()).is_err() {
            todo.insert(DirtyItem::Command(device.clone(), id.clone()));
        }
    }
    for config in core.all_configs() {
        let known = core.is_config_published(&config.device);
        if !known || publisher.retain(config_message(config, topics.config(&config.device))).is_err() {
            todo.insert(DirtyItem::Config(config.device.clone()));
        }
    }
    *commands.0.mirror.lock() = Some(todo);
}

/// Publishes `changes` in order. Items that fail are queued again, and the last error is returned.
async fn publish_all(commands: &Commands, publisher: &dyn Publisher, changes: Vec<DirtyItem>) -> Result<(), BoxError> {
    let read_current =
        |core: &CommandQueue, _: Millis| changes.iter().map(|change| change.current(core)).collect::<Vec<_>>();
    let current = match commands.0.read(read_current).await {
        Ok(current) => current,
        Err(error) => {
            for change in changes {
                commands.0.mirror.add(|| change);
            }
            return Err(error.into());
        }
    };
    let each = changes.iter().zip(current);
    let results = join_all(each.map(|(change, current)| publish_one(commands, publisher, change, current))).await;
    let mut outcome = Ok(());
    for (change, result) in changes.into_iter().zip(results) {
        if let Err(reason) = result {
            commands.0.mirror.add(|| change);
            outcome = Err(reason);
        }
    }
    outcome
}

async fn publish_one(
    commands: &Commands,
    publisher: &dyn Publisher,
    change: &DirtyItem,
    current: Option<MirroredItem>,
) -> Result<(), BoxError> {
    let topics = &commands.0.topics;
    let now = commands.0.queue.timeline().now();
    match current {
        Some(MirroredItem::Command(command)) if command.expires > now => {
            let device = &command.device;
            let id = &command.id;
            let message =
                command_message(&command, topics.command(device, id), now, commands.to_timestamp(command.expires));
            if commands.0.lock().is_published(device, id) {
                return publisher.retain(message);
            }
            publisher.publish(message).await?;
            record_published(commands, |core| core.mark_published(device, id));
            Ok(())
        }
        Some(MirroredItem::Config(config)) => {
            let device = &config.device;
            let message = config_message(&config, topics.config(device));
            if commands.0.lock().is_config_published(device) {
                return publisher.retain(message);
            }
            publisher.publish(message).await?;
            record_published(commands, |core| core.mark_config_published(device, config.version));
            Ok(())
        }
        _ => {
            let topic = match change {
                DirtyItem::Command(device, id) => topics.command(device, id),
                DirtyItem::Config(device) => topics.config(device),
            };
            publisher.clear(topic).await
        }
    }
}

/// Records in the journal that a command or configuration was published over MQTT. Does not wait for the disk, because
/// a lost record only causes a duplicate message.
fn record_published(commands: &Commands, mark: impl FnOnce(&mut CommandQueue) -> Option<CommandRecord>) {
    if let (_, Err(reason)) = commands.0.change(|core, _| ((), mark(core).into_iter().collect())) {
        tracing::debug!(%reason, "cannot record in the journal that a command was published");
    }
}

fn property(name: &str, value: impl Into<String>) -> (String, String) {
    (name.to_owned(), value.into())
}

fn command_message(command: &Command, topic: String, now: Millis, expires: Timestamp) -> Retained {
    Retained {
        topic,
        payload: if command.payload.is_empty() { NO_DATA } else { command.payload.clone() },
        content_type: command.content_type.clone(),
        user: vec![
            property("id", &*command.id),
            property("name", &*command.name),
            property("expires", expires.to_string()),
        ],
        expires_in_ms: Some(command.expires.saturating_sub(now)),
    }
}

fn config_message(config: &Config, topic: String) -> Retained {
    Retained {
        topic,
        payload: config.payload.clone(),
        content_type: config.content_type.clone(),
        user: vec![property("version", config.version.to_string()), property("etag", config.tag())],
        expires_in_ms: None,
    }
}
