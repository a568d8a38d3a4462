//! Declares the devices behind a hub dead when that hub has stopped. docs/reference/presets.md has the behavior.
//!
//! The will of Zigbee2MQTT or Home Assistant names no devices. The gateway remembers them, and stores an ordinary death
//! for each. History, rules and models therefore know nothing about hubs.
//!
//! A hub that starts repeats old states. Their events get a type that has no readings.
//!
//! Architecture invariant: no task wakes unless a message has arrived, and readings cause at most one write in ten
//! minutes.

mod repeats;
mod table;
mod topics;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::table::{DEVICES_MAX, GRACE_MS, HUBS_MAX, Hub, HubState, NAME_BYTES_MAX, Table};
use self::topics::HubTopic;
use crate::retained::Age;
use crate::router::Router;
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::{event_ids, files};
use tidegate_config::EdgeConfig;
use tidegate_decode::attributes::TOPIC_EXTENSION;
use tidegate_fleet::problem::{Problem, ProblemCode};
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_storage::outbox::AppendError;

pub(crate) use self::topics::HubTopics;

const FILE: &str = "hubs";
const FORMAT: StateFormat = StateFormat::new("hubs", 1, 16 << 20);
/// The type by which `tidegate_readings` recognizes these deaths.
const DEATH_TYPE: &str = "hub.disconnect";
/// The type of the events that a hub may repeat, and that of a repeat.
const STATE_TYPE: &str = "zigbee2mqtt.state";
const REPEAT_TYPE: &str = "tidegate.repeat";
/// Zigbee2MQTT listens here, whichever presets the gateway has.
const HOME_ASSISTANT_STATUS: &str = "homeassistant/status";
/// Maximum number of deaths in one append, so that they leave room in the lane's write queue.
const DEATHS_PER_APPEND: usize = 256;
/// Time after which a failed append or save is tried again.
const RETRY_MS: i64 = 60_000;
/// Delay before a save, so that the devices of a starting hub share one write.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// The average rate to which pauses limit the saves.
const SAVE_BYTES_PER_S: u64 = 1024;
/// A longer payload does not count as a will, even if it contains the word `offline`.
const WILL_BYTES_MAX: usize = 48;

pub struct Hubs {
    path: PathBuf,
    source: String,
    router: Router,
    clock: Clock,
    table: Mutex<Table>,
    unsaved: Notify,
    deadline_changed: Notify,
}

/// A message on a [`HubTopic`].
pub(crate) struct HubMessage<'m> {
    pub sender: &'m str,
    pub topic: HubTopic<'m>,
    pub payload: &'m [u8],
    pub age: Age,
    /// The message's events, which are none if it stays local, and their lane.
    pub events: &'m [Event],
    pub lane: &'m str,
}

impl Hubs {
    /// Reads the table, or starts an empty one if its file is missing or damaged. Blocks on disk I/O.
    pub(crate) fn open(config: &EdgeConfig, router: Router, clock: Clock) -> Self {
        let path = config.gateway.data_dir.join(FILE);
        let mut table: Table = FORMAT.load(&path).unwrap_or_default();
        // No hub could return while the gateway was down.
        for hub in &mut table.hubs {
            hub.due_ms = clock.running_ms() + GRACE_MS;
        }
        Self {
            path,
            source: format!("/gateways/{}/hubs", config.gateway.id),
            router,
            clock,
            table: Mutex::new(table),
            unsaved: Notify::new(),
            deadline_changed: Notify::new(),
        }
    }

    pub fn start(self: Arc<Self>, tasks: &Tasks) {
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("hub table", self.clone().keep_saved(stopping.clone()));
        tasks.spawn_contained("hub deaths", async move {
            stopping.run_until_cancelled(self.follow_deadlines()).await;
        });
    }

    pub(crate) fn observe(&self, message: HubMessage<'_>) {
        let HubMessage { sender, topic, payload, age, events, lane } = message;
        let says_offline = payload.len() <= WILL_BYTES_MAX && memchr::memmem::find(payload, b"offline").is_some();
        self.change(|table| {
            if topic.is_will_topic && says_offline {
                table.record_will(sender, topic, self.clock.running_ms());
            } else if topic.is_will_topic {
                table.record_life(sender, topic);
            } else {
                for event in events.iter().filter(|event| event.ty != REPEAT_TYPE) {
                    table.add_device(sender, topic, event.key(), lane);
                }
                // The hub's `online` can get lost, and the will of its last connection can arrive after it.
                if !events.is_empty() && age == Age::Live && !says_offline {
                    table.record_life(sender, topic);
                }
            }
        });
    }

    /// Changes the type of the `events` of a message that only repeats an old state. `hub` is that of its topic.
    pub(crate) fn mark_repeats(&self, hub: Option<HubTopic<'_>>, message: &AppMessage, events: &mut [Event]) {
        let AppMessage { topic, payload, .. } = message;
        let is_status = hub.is_some_and(|hub| hub.is_will_topic) || **topic == *HOME_ASSISTANT_STATUS;
        if is_status && payload.len() <= WILL_BYTES_MAX && memchr::memmem::find(payload, b"online").is_some() {
            self.table.lock().last_states.record_start(self.clock.running_ms());
        }
        // With `last_seen`, a repeat has its old time.
        for event in events.iter_mut().filter(|event| event.ty == STATE_TYPE && event.time_is_ours) {
            let now_ms = self.clock.running_ms();
            self.change(|table| {
                if table.last_states.record(topic, payload, now_ms) {
                    REPEAT_TYPE.clone_into(&mut event.ty);
                }
                table.is_unsaved |= table.last_states.take_due_save(now_ms);
            });
        }
    }

    /// Forgets a device that was removed, because a death would make rules watch it again.
    pub fn forget_device(&self, device: &str) {
        self.change(|table| table.forget_device(device));
    }

    /// Returns the problems of the hubs whose preset is still among `topics`.
    pub(crate) fn problems(&self, topics: &HubTopics) -> Vec<Problem> {
        let table = self.table.lock();
        let mut problems = Vec::new();
        for Hub { will_topic, sender, state, .. } in &table.hubs {
            if *state == HubState::Down && topics.find(will_topic).is_some() {
                // Two senders can use one topic.
                let subject = format!("{will_topic} {sender}");
                let summary = format!("The hub on {will_topic} has stopped ({sender})");
                let detail = "its devices have no values; start the hub, or publish an empty retained message on that \
                              topic if it is gone for good";
                problems.push(Problem::warning(ProblemCode::HubDown, summary, detail).about(subject));
            }
        }
        if table.is_incomplete {
            let detail = format!(
                "the limits are {HUBS_MAX} hubs, {DEVICES_MAX} devices and {NAME_BYTES_MAX} bytes per name; keep \
                 unneeded topics local"
            );
            problems.push(Problem::warning(
                ProblemCode::HubsLimited,
                "Some devices keep their values if their hub stops",
                detail,
            ));
        }
        problems
    }

    /// Writes the table if it has changed, and returns the pause before the next save. A failure is logged.
    pub async fn save(&self) -> Duration {
        let file = {
            let mut table = self.table.lock();
            if !table.is_unsaved && !table.last_states.is_unsaved {
                return Duration::ZERO;
            }
            table.is_unsaved = false;
            table.last_states.is_unsaved = false;
            FORMAT.encode_json(&*table)
        };
        let pause = Duration::from_secs(file.len() as u64 / SAVE_BYTES_PER_S);
        let path = self.path.clone();
        if let Ok(Err(error)) = spawn_blocking(move || files::replace(&path, &file)).await {
            tracing::warn!(%error, "cannot save which devices are behind hubs; retrying");
            self.change(|table| table.is_unsaved = true);
            return pause.max(Duration::from_millis(RETRY_MS.unsigned_abs()));
        }
        pause
    }

    fn change(&self, change: impl FnOnce(&mut Table)) {
        let mut table = self.table.lock();
        let was_unsaved = std::mem::take(&mut table.is_unsaved);
        change(&mut table);
        if table.is_unsaved {
            self.unsaved.notify_one();
            self.deadline_changed.notify_one();
        }
        table.is_unsaved |= was_unsaved;
    }

    async fn keep_saved(self: Arc<Self>, stopping: CancellationToken) {
        while stopping.run_until_cancelled(self.unsaved.notified()).await.is_some() {
            stopping.run_until_cancelled(sleep(SAVE_DELAY)).await;
            let pause = self.save().await;
            stopping.run_until_cancelled(sleep(pause)).await;
        }
    }

    async fn follow_deadlines(&self) {
        loop {
            if let Err(error) = self.store_due_deaths().await {
                tracing::warn!(%error, "cannot store that the devices of a stopped hub are dead; retrying");
            }
            let next_ms = self.table.lock().hubs.iter().filter_map(Hub::deadline_ms).min();
            let left_ms = next_ms.map(|due_ms| u64::try_from(due_ms - self.clock.running_ms()).unwrap_or(0));
            tokio::select! {
                () = self.deadline_changed.notified() => {}
                Some(()) = OptionFuture::from(left_ms.map(Duration::from_millis).map(sleep)) => {}
            }
        }
    }

    /// Stores the next deaths of one hub whose time is up.
    async fn store_due_deaths(&self) -> Result<(), AppendError> {
        let now_ms = self.clock.running_ms();
        let (sender, will_topic, devices, pending) = {
            let mut guard = self.table.lock();
            let table = &mut *guard;
            let Some(hub) = table.hubs.iter_mut().find(|hub| hub.deadline_ms().is_some_and(|ms| ms <= now_ms)) else {
                return Ok(());
            };
            if hub.state == HubState::Away {
                tracing::warn!(topic = %hub.will_topic, "a hub has stopped; its devices count as dead");
                hub.state = HubState::Down;
                table.is_unsaved = true;
                self.unsaved.notify_one();
            }
            let devices: Vec<String> = hub.devices.iter().take(DEATHS_PER_APPEND).cloned().collect();
            if devices.is_empty() {
                return Ok(());
            }
            hub.due_ms = now_ms + RETRY_MS;
            let deaths: Vec<Event> = devices.iter().map(|device| self.death(device, &hub.will_topic)).collect();
            let writer = self.router.table().choose(Some(hub.lane.as_str()), DEATH_TYPE).sent_by(&hub.sender);
            // The lock is still held, so the readings of a hub that returns now follow these deaths.
            let pending = writer.submit(deaths)?;
            (hub.sender.clone(), hub.will_topic.clone(), devices, pending)
        };
        pending.await?;
        self.change(|table| {
            let hub = table.hubs.iter_mut().find(|hub| hub.sender == sender && hub.will_topic == will_topic);
            // A hub that has returned meanwhile keeps its devices.
            if let Some(hub) = hub.filter(|hub| hub.state == HubState::Down) {
                hub.devices.retain(|device| devices.binary_search(device).is_err());
                hub.due_ms = now_ms;
            }
            table.is_unsaved = true;
        });
        Ok(())
    }

    fn death(&self, device: &str, will_topic: &str) -> Event {
        Event {
            id: event_ids::next(),
            id_is_ours: true,
            source: self.source.clone(),
            ty: DEATH_TYPE.to_owned(),
            subject: Some(device.to_owned()),
            time: Timestamp::from_unix_ms(self.clock.unix_ms()),
            time_is_ours: true,
            datacontenttype: None,
            dataschema: None,
            extensions: vec![(TOPIC_EXTENSION.to_owned(), will_topic.to_owned())],
            data: Bytes::new(),
        }
    }
}

#[cfg(test)]
mod tests;
