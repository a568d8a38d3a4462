//! Decodes Sparkplug B, in which a birth message defines the names and data types of the metrics in later messages.
//!
//! | message | effect on the known births |
//! |---|---|
//! | NBIRTH | replaces the node's birth, and removes those of its devices |
//! | DBIRTH, DDEATH | replaces or removes the device's birth |
//! | NDEATH with the `bdSeq` of the NBIRTH | removes the node, because its next session may use other aliases |
//! | NDATA or DDATA that needs an unknown birth | none, but a local node is asked to repeat its births |
//! | any whose `seq` shows that a message is missing | the same |

mod births;
mod proto;
mod render;
mod saved;
mod topic;

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use super::error::Result;
use super::{MessageContext, error_extension, set_extension, with_json};
use births::{Birth, Births, Node, Progress};
use saved::SavedBirths;
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::fair_share::FairShare;
use tidegate_common::sys::tasks::Tasks;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::packet::QoS;
use topic::Topic;

pub use render::may_be_compressed;

/// Subdirectory of the data directory in which Sparkplug birth messages are saved.
const DIR: &str = "sparkplug";

/// Maximum average rate of saving Sparkplug birth messages, in bytes per second. Limits flash wear when a node keeps
/// reconnecting.
const SAVE_BYTES_PER_S: usize = 64 << 10;

/// Minimum interval between Sparkplug rebirth requests to one edge node, in milliseconds. Birth messages can be large.
const REBIRTH_INTERVAL_MS: u64 = 30_000;

/// Maximum number of edge nodes that are asked for a rebirth within [`REBIRTH_INTERVAL_MS`].
const REBIRTHS_MAX: usize = 1024;

/// Keeps one sender from causing more than three quarters of [`REBIRTHS_MAX`].
const REBIRTH_SHARE: FairShare = FairShare(3);

const LACKS_BIRTH: &str =
    "no known birth message defines the name or data type of a metric; make the edge node send its births again";

/// The end of the JSON of a will that belongs to an earlier session.
const OUTDATED_END: &[u8] = br#","is_outdated":true}"#;

#[derive(Default)]
pub struct Sparkplug {
    births: Mutex<Births>,
    changed: Notify,
    saved: Mutex<Option<SavedBirths>>,
    save_errors: LogThrottle,
    gaps: Counter,
    /// The time of the last rebirth request, in Unix milliseconds, and the sender that caused it, by command topic.
    rebirths: Mutex<HashMap<String, (i64, String)>>,
    publish: OnceLock<Box<dyn Fn(AppMessage) + Send + Sync>>,
}

/// The facts about an NDEATH that follow from the earlier messages of its node.
struct Will {
    /// Whether the node has begun another session, and so is not dead.
    is_outdated: bool,
    /// The arrival by the node's clock, so that the death lies between the last values and the next birth. The will's
    /// own timestamp is the time at which the node connected.
    time: Option<Timestamp>,
}

impl Will {
    fn mark(&self, mut json: Vec<u8>) -> Vec<u8> {
        if self.is_outdated {
            json.pop();
            json.extend_from_slice(OUTDATED_END);
        }
        json
    }
}

impl Sparkplug {
    /// Loads saved Sparkplug birth messages with blocking I/O, and starts the task that saves changes.
    ///
    /// Rebirth requests are published by calling `publish`, which must not block.
    pub fn start(
        self: &Arc<Self>,
        tasks: &Tasks,
        data_dir: &Path,
        publish: impl Fn(AppMessage) + Send + Sync + 'static,
    ) {
        let saved = SavedBirths::load(data_dir.join(DIR), &mut lock(&self.births));
        *lock(&self.saved) = Some(saved);
        let _ = self.publish.set(Box::new(publish));
        let this = self.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("sparkplug births", async move {
            let saving = async {
                loop {
                    this.changed.notified().await;
                    let seconds = 1 + this.save().await / SAVE_BYTES_PER_S;
                    tokio::time::sleep(Duration::from_secs(seconds as u64)).await;
                }
            };
            tokio::select! {
                () = saving => {}
                () = stopping.cancelled() => {}
            }
        });
    }

    pub fn gap_count(&self) -> u64 {
        self.gaps.get()
    }

    pub fn register(&self, metrics: &Metrics) {
        let help = "Gaps in the sequence numbers of Sparkplug edge nodes";
        metrics.register(|registry| registry.register("sparkplug_gaps", help, self.gaps.clone()));
    }

    /// Saves changed Sparkplug birth messages to disk, and returns the number of bytes written. Call it once more at
    /// shutdown, after the last message is decoded.
    pub async fn save(self: &Arc<Self>) -> usize {
        let this = self.clone();
        let save = move || {
            let mut saved = lock(&this.saved);
            let nodes = lock(&this.births).snapshot();
            saved.as_mut().map_or(Ok(0), |saved| saved.save(nodes)).unwrap_or_else(|reason| {
                if this.save_errors.should_log(&reason.to_string()) {
                    tracing::warn!(%reason, "cannot save Sparkplug birth messages to disk; retrying every second");
                }
                this.changed.notify_one();
                0
            })
        };
        spawn_blocking(save).await.unwrap_or(0)
    }

    /// Converts the event of a Sparkplug message into one whose data is JSON of at most `bytes_max` bytes.
    pub(super) fn decode(&self, raw: &Event, context: &MessageContext<'_>, bytes_max: usize) -> Result<Event> {
        if topic::is_host_state(&context.message.topic) {
            return Ok(raw.clone());
        }
        let topic = Topic::parse(&context.message.topic);
        let payload = render::inflate(&raw.data, bytes_max);
        let will =
            topic.filter(|topic| topic.message == "NDEATH").map(|topic| self.read_will(topic, &payload, context));
        let birth = topic.map(|topic| self.birth_for(topic, &payload, context, bytes_max)).transpose()?;
        let payload = payload?;
        let message = topic.map(|topic| topic.message);
        let is_counted = !context.message.retain && !matches!(message, Some("NCMD" | "DCMD" | "NDEATH"));
        let key = topic.filter(|_| is_counted).map(|topic| cache_key(topic, context)).unwrap_or_default();
        let seq = proto::decode::<proto::Payload>(&payload)?.seq;
        let advance = |node: &mut Progress| (node.advance(seq, message == Some("NBIRTH")), *node);
        let (expected, progress) = lock(&self.births).progress(&key).map(advance).unwrap_or_default();
        let room = if will.is_some() { bytes_max.saturating_sub(OUTDATED_END.len()) } else { bytes_max };
        let rendered = render::render(&payload, topic, &birth.unwrap_or_default(), progress.reverses_bits, room)?;
        if rendered.reverses_bits
            && let Some(node) = lock(&self.births).progress(&key)
        {
            node.reverses_bits = true;
        }
        let time_ms = rendered.time_ms.filter(|ms| *ms != 0);
        let time = time_ms.and_then(|ms| Timestamp::event_time(i64::try_from(ms).ok()?, 1_000_000));
        if let Some(time) = time
            && let Some(node) = lock(&self.births).progress(&key)
        {
            node.note_time(time.unix_ms(), context.now.unix_ms());
        }
        let mut event = match will {
            Some(will) => with_json(raw, will.mark(rendered.json), will.time),
            None => with_json(raw, rendered.json, time),
        };
        let gap = expected
            .zip(seq)
            .map(|(expected, seq)| format!("messages are missing: seq is {seq} instead of {expected}"));
        if gap.is_some() {
            self.gaps.inc();
        }
        let reasons = [gap.as_deref(), rendered.lacks_birth.then_some(LACKS_BIRTH), rendered.flaw.as_deref()];
        if reasons.iter().any(Option::is_some) {
            let reasons: Vec<&str> = reasons.into_iter().flatten().collect();
            set_extension(&mut event, error_extension(&reasons.join("; ")), context);
        }
        // Nodes report only changes, so nothing but a new birth brings a lost value back.
        let needs_birth = progress.has_gap || rendered.lacks_birth && matches!(message, Some("NDATA" | "DDATA"));
        if let Some(topic) = topic.filter(|_| needs_birth && !context.is_bridged) {
            self.request_rebirth(topic.node_commands(), context.sender, context.now.unix_ms());
        }
        Ok(event)
    }

    fn read_will(&self, topic: Topic<'_>, payload: &Result<Bytes>, context: &MessageContext<'_>) -> Will {
        let key = cache_key(topic, context);
        let ended = payload.as_ref().ok().and_then(births::session_number);
        let mut known = lock(&self.births);
        let is_outdated = known.session(&key).zip(ended).is_some_and(|(present, ended)| present != ended);
        let time_ms = known.progress(&key).and_then(|node| node.node_time_ms(context.now.unix_ms()));
        Will { is_outdated, time: time_ms.and_then(|ms| Timestamp::event_time(ms, 1_000_000)) }
    }

    /// Updates the cache of Sparkplug birth messages, and returns the one that defines this message's metrics.
    fn birth_for(
        &self,
        topic: Topic<'_>,
        payload: &Result<Bytes>,
        context: &MessageContext<'_>,
        bytes_max: usize,
    ) -> Result<Arc<Birth>> {
        let key = cache_key(topic, context);
        let any_sender = &key[..key.len() - context.sender.len()];
        // Retained messages come in any order, so they say nothing about other messages.
        let is_live = !context.message.retain;
        let session = || payload.as_ref().ok().and_then(births::session_number);
        if matches!(topic.message, "NBIRTH" | "DBIRTH") {
            let birth = payload.clone().and_then(|payload| Birth::read(&payload, bytes_max)).map(Arc::new);
            let session = topic.device.is_empty().then(session);
            self.change(&key, |node| {
                if let Some(session) = session {
                    if is_live {
                        *node = Node::default();
                    }
                    node.session = session;
                }
                context.sender.clone_into(&mut node.owner);
                // Even a birth that cannot be read makes the previous one invalid.
                node.set(topic.device, birth.clone().ok());
            });
            return birth;
        }
        let birth = match topic.message {
            // A command comes from a host application, and uses the aliases of the node that receives it.
            "NCMD" | "DCMD" if !context.is_bridged => lock(&self.births).last_used(any_sender, topic.device),
            _ => lock(&self.births).get(&key, topic.device),
        };
        match topic.message {
            "DDEATH" if is_live => self.change(&key, |node| node.set(topic.device, None)),
            "NDEATH" if is_live => {
                let ended = session();
                self.change(&key, |node| {
                    if node.session.is_none() || node.session == ended {
                        *node = Node::default();
                    }
                });
            }
            _ => {}
        }
        Ok(birth.unwrap_or_default())
    }

    fn change(&self, key: &str, change: impl FnOnce(&mut Node)) {
        lock(&self.births).change(key, change);
        self.changed.notify_one();
    }

    fn request_rebirth(&self, topic: String, sender: &str, now_ms: i64) {
        let mut asked = lock(&self.rebirths);
        let is_recent = |at_ms: &i64| now_ms.abs_diff(*at_ms) < REBIRTH_INTERVAL_MS;
        if asked.get(&topic).is_some_and(|(at_ms, _)| is_recent(at_ms)) {
            return;
        }
        asked.retain(|_, (at_ms, _)| is_recent(at_ms));
        let held = asked.values().filter(|(_, cause)| cause == sender).count();
        let has_share = REBIRTH_SHARE.allows(held as u64 + 1, REBIRTHS_MAX.saturating_sub(asked.len()) as u64);
        let Some(publish) = self.publish.get().filter(|_| has_share) else { return };
        let command = proto::rebirth_command(u64::try_from(now_ms).unwrap_or(0));
        let message = AppMessage::new(topic.as_str().into(), QoS::AtMostOnce, false, command);
        asked.insert(topic, (now_ms, sender.to_owned()));
        drop(asked);
        publish(message);
    }
}

/// Each device and bridge has its own births, so that none can rename or remove the metrics of another.
fn cache_key(topic: Topic<'_>, context: &MessageContext<'_>) -> String {
    format!("{}\0{}\0{}", topic.node_commands(), if context.is_bridged { "bridge" } else { "local" }, context.sender)
}

/// Returns the retained messages with which the primary host application `id` tells edge nodes whether to send, for
/// Sparkplug 3.0 (§5.2) and 2.2.
pub fn host_state(id: &str, is_online: bool, now_ms: i64) -> [AppMessage; 2] {
    let current = (format!("spBv1.0/STATE/{id}"), format!(r#"{{"online":{is_online},"timestamp":{now_ms}}}"#));
    let earlier = (format!("STATE/{id}"), if is_online { "ONLINE" } else { "OFFLINE" }.to_owned());
    [current, earlier]
        .map(|(topic, payload)| AppMessage::new(topic.as_str().into(), QoS::AtLeastOnce, true, payload.into()))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
