//! Forwards MQTT messages to the outbox: maps them, builds their events, and turns failures into MQTT reason codes.
//!
//! Both the MQTT listener and the bridges use this module.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use crate::inference::Inference;
use crate::ingest::heard::Heard;
use crate::ingest::identity::{self, Gate, Identity};
use crate::ingest::mapping::{self, Id, Mapper, MessageView, Route, Sender, Unfit};
use crate::ingest::router::{Router, Table};
use crate::ingest::scoring::Scoring;
use crate::ingest::trace;
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_config::EdgeConfig;
use tidegate_mqtt::broker::record::Message;
use tidegate_mqtt::broker::{EventName, Unstored};
use tidegate_mqtt::packet::{QoS, Reason, Version};
use tidegate_storage::journal::JournalError;
use tidegate_storage::outbox::{AppendError, Writer};

/// Retry interval for an append while the outbox's write queue is full.
pub const BUSY_RETRY: Duration = Duration::from_millis(5);

/// Maximum time to retry an append while the outbox's write queue is full. After that the message is rejected.
pub const BUSY_MAX: Duration = Duration::from_secs(5);

/// Converts MQTT messages into outbox events under the current configuration. Cheap to clone, and all clones see
/// updates.
#[derive(Clone)]
pub struct Upstream(Arc<RwLock<Arc<Rules>>>);

/// A snapshot of the mappings, lanes and models used to turn messages into events.
pub struct Rules {
    mapper: Mapper,
    lanes: Arc<Table>,
    node: String,
    clock: Clock,
    scoring: Scoring,
    heard: Heard,
}

/// Describes the sender of a connection's messages. Created once per connection.
#[derive(Clone, Debug)]
pub struct Origin {
    device: String,
    client: String,
    /// The default event `source`, or the reason why this client cannot have one.
    source: Result<String, String>,
    named: Named,
}

/// How to treat a CloudEvent whose subject differs from the one that its topic maps to.
#[derive(Clone, Debug)]
enum Named {
    /// Use the topic's subject. This applies to wills, whose sender's permissions are no longer known.
    Ignored,
    /// Use the event's subject. This applies to bridges, which carry the events of another broker's clients.
    Taken,
    /// Use the event's subject if the identity may speak for it. Otherwise reject the message, or use the topic's
    /// subject if the client cannot be told (MQTT 3.1.1 or QoS 0).
    Judged(Gate, Identity, Version),
}

/// The reason why a message was not stored in the outbox.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refused {
    /// MQTT 5.0 reason code for the acknowledgment.
    pub reason: Reason,
    /// Human-readable message, used as the reason string and in logs.
    pub text: String,
    /// The category under which the error is counted in the metrics.
    pub why: Why,
}

/// The category of a [`ForwardError`], used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// The message cannot be converted into a valid event.
    Unfit,
    /// The message exceeds `outbox.max_event` or `mqtt.max_packet`.
    TooLarge,
    /// The lane's disk budget or the disk itself is full.
    Full,
    /// Too many events are waiting to be written to disk.
    Busy,
    /// A disk write or sync failed.
    Disk,
    /// The gateway is shutting down.
    Closed,
    /// The sender exceeded its quota.
    Quota,
    /// The event has a subject that the sender may not use.
    Subject,
}

impl Why {
    pub const ALL: [Self; 8] =
        [Self::Unfit, Self::TooLarge, Self::Full, Self::Busy, Self::Disk, Self::Closed, Self::Quota, Self::Subject];

    /// Returns the value of the `reason` metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unfit => "unfit",
            Self::TooLarge => "too-large",
            Self::Full => "full",
            Self::Busy => "busy",
            Self::Disk => "disk",
            Self::Closed => "closed",
            Self::Quota => "quota",
            Self::Subject => "subject",
        }
    }
}

impl From<Unfit> for Refused {
    fn from(unfit: Unfit) -> Self {
        Self { reason: unfit.reason(), text: unfit.to_string(), why: Why::Unfit }
    }
}

impl From<AppendError> for Refused {
    fn from(e: AppendError) -> Self {
        // PUBACK and PUBREC have no reason code for an oversized message (MQTT 5.0 §3.4.2.1).
        let (why, reason, way_out) = match &e {
            AppendError::Full { .. } | AppendError::OverShare { .. } => {
                (Why::Full, Reason::QUOTA_EXCEEDED, "nothing was stored, retry later")
            }
            AppendError::Busy { .. } => {
                (Why::Busy, Reason::QUOTA_EXCEEDED, "nothing was stored, retry shortly")
            }
            AppendError::TooLarge { .. } => {
                (Why::TooLarge, Reason::QUOTA_EXCEEDED, "split the message, or raise outbox.max_event")
            }
            AppendError::Disk { .. } => {
                (Why::Disk, Reason::IMPLEMENTATION_SPECIFIC, "the message is not acknowledged, retry later")
            }
            AppendError::Closed => (Why::Closed, Reason::IMPLEMENTATION_SPECIFIC, "retry after the gateway has restarted"),
        };
        Self { reason, text: format!("{e}; {way_out}"), why }
    }
}

impl Refused {
    /// Converts the error into the [`StoreFailure`] that the broker expects.
    pub fn unstored(&self) -> Unstored {
        Unstored {
            reason: self.reason,
            for_good: matches!(self.why, Why::Unfit | Why::TooLarge),
            // `Full` is definite: the outbox checks for a duplicate ID first, and a duplicate needs no space.
            unsure: matches!(self.why, Why::Busy | Why::Disk | Why::Closed),
        }
    }

    /// Returns the error for a message whose packet of `bytes` bytes exceeds `max` (`mqtt.max_packet`).
    pub fn oversized(bytes: usize, max: u32) -> Self {
        let text =
            format!("the packet has {bytes} bytes, the limit is {max}; split the message, or raise mqtt.max_packet");
        Self { reason: Reason::QUOTA_EXCEEDED, text, why: Why::TooLarge }
    }

    /// Returns the error for a QoS 2 message whose event ID could not be made durable in the journal.
    pub fn unnamed(e: &JournalError) -> Self {
        Self { reason: Reason::IMPLEMENTATION_SPECIFIC, text: format!("{e}; retry later"), why: Why::Disk }
    }
}

impl Origin {
    pub fn client(&self) -> &str {
        &self.client
    }

    /// Returns the name whose disk share is charged for messages from a bridge or from a client that has disconnected.
    pub fn sender(&self) -> &str {
        match (&*self.device, &self.named) {
            ("", Named::Taken) => &self.client,
            ("", _) => "clients without an identity",
            (device, _) => device,
        }
    }

    /// Allows events to have any subject that `identity` may speak for.
    #[must_use]
    pub fn judged(self, gate: &Gate, identity: &Identity, version: Version) -> Self {
        Self { named: Named::Judged(gate.clone(), identity.clone(), version), ..self }
    }

    /// Allows events to have any subject.
    #[must_use]
    pub fn trusted(self) -> Self {
        Self { named: Named::Taken, ..self }
    }

    /// Applies the [`SubjectRule`] to an event whose subject differs from `of_topic`, the subject that its topic maps
    /// to.
    fn judge(&self, event: &mut Event, of_topic: String, qos: QoS) -> Result<(), Refused> {
        match &self.named {
            Named::Ignored => event.subject = Some(of_topic),
            Named::Taken => {}
            Named::Judged(_, identity, _) if identity.may_speak_for(event.key()) => {}
            Named::Judged(gate, identity, Version::V5) if qos != QoS::AtMostOnce => {
                let subject = event.key();
                gate.refused(identity, &identity::Refused::Subject(subject));
                let text = format!(
                    "{:?} may not send events of subject {subject:?}; omit the subject to use the topic's, \
                     {of_topic:?}",
                    identity.name()
                );
                return Err(Refused { reason: Reason::NOT_AUTHORIZED, text, why: Why::Subject });
            }
            Named::Judged(gate, identity, _) => {
                let text = format!("{}; used the topic's subject {of_topic} instead", event.key());
                gate.refused(identity, &identity::Refused::Subject(&text));
                event.subject = Some(of_topic);
            }
        }
        Ok(())
    }
}

impl Upstream {
    /// Creates a forwarder with the mappings of `config` and the current lanes of `router`.
    pub fn new(config: &EdgeConfig, router: &Router, clock: Clock, inference: Inference) -> Self {
        let scoring = Scoring::new(inference, router.clone());
        Self(Arc::new(RwLock::new(Arc::new(Rules::new(config, router, clock, scoring)))))
    }

    /// Switches to the mappings of `config` and the current lanes of `router`.
    pub fn set(&self, config: &EdgeConfig, router: &Router) {
        let before = self.rules();
        let rules = Rules::new(config, router, before.clock.clone(), before.scoring.clone());
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(rules);
    }

    /// Returns a snapshot of the current rules. Use one snapshot for all messages of a read.
    pub fn rules(&self) -> Arc<Rules> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Creates the origin for messages of `client` (a client ID or bridge name), authenticated as `device` (empty if
    /// anonymous).
    ///
    /// By default, the topic determines each event's subject.
    pub fn origin(&self, device: &str, client: &str) -> Origin {
        Origin {
            device: device.to_owned(),
            client: client.to_owned(),
            source: mapping::source(&self.rules().node, client),
            named: Named::Ignored,
        }
    }

    /// Returns the `source` and `id` of the event for a QoS 2 message of `client` that has none of its own, or `None`
    /// if no such event can exist.
    pub fn named(&self, client: &str, name: EventName) -> Option<(String, String)> {
        Some((mapping::source(&self.rules().node, client).ok()?, text_of(name)))
    }

    /// Stores one message in the outbox. Returns `false` if its topic is local only.
    ///
    /// Retries for up to [`BUSY_MAX`] while the write queue is full. Dropping the future does not undo the append.
    pub async fn store(&self, origin: &Origin, message: &Message, name: Option<EventName>) -> Result<bool, Refused> {
        let rules = self.rules();
        let Some((writer, event)) = rules.event(origin, message, name)? else { return Ok(false) };
        let (mut batch, wanted) = (writer.sent_by(origin.sender()).batch(), rules.scoring.wants(&event.ty));
        batch.push(&event)?;
        if wanted {
            batch = rules.scoring.of_batch(batch, vec![(0, event)]).await;
        }
        let give_up = tokio::time::Instant::now() + BUSY_MAX;
        loop {
            match batch.submit() {
                Ok(receipt) => return Ok(receipt.await.map(|_| true)?),
                Err(AppendError::Busy { .. }) if tokio::time::Instant::now() < give_up => {
                    tokio::time::sleep(BUSY_RETRY).await;
                }
                Err(e) => return Err(e.into()),
            }
        }
    }
}

impl Rules {
    fn new(config: &EdgeConfig, router: &Router, clock: Clock, scoring: Scoring) -> Self {
        let mapper = Mapper::new(&config.mappings, &config.lanes, config.mqtt.unmapped);
        let (lanes, heard) = (router.table(), router.heard().clone());
        Self { mapper, lanes, node: config.node.id.clone(), clock, scoring, heard }
    }

    pub fn mapper(&self) -> &Mapper {
        &self.mapper
    }

    pub fn scoring(&self) -> &Scoring {
        &self.scoring
    }

    /// Builds the event for `message` and selects its lane. Returns `None` if the topic is local only.
    ///
    /// `name` is an ID that stays the same when the message is retransmitted.
    pub fn event(
        &self,
        origin: &Origin,
        message: &Message,
        name: Option<EventName>,
    ) -> Result<Option<(&Writer, Event)>, Refused> {
        let sender = Sender { device: &origin.device, client: &origin.client };
        let Route::Upstream(route) = self.mapper.route(&message.topic, sender) else { return Ok(None) };
        let source = origin.source.as_ref().map_err(|text| Refused {
            reason: Reason::IMPLEMENTATION_SPECIFIC,
            text: text.clone(),
            why: Why::Unfit,
        })?;
        let properties = message.properties.as_deref();
        let view = MessageView {
            topic: &message.topic,
            payload: &message.payload,
            content_type: properties.and_then(|p| p.content_type.as_deref()),
            user: properties.map_or(&[], |p| &p.user),
        };
        let id = name.map_or_else(|| Id::Ours(random::uuid_v7()), |name| Id::Name(text_of(name)));
        let (lane, of_topic) = (route.lane, route.subject.clone());
        let mut event = mapping::event(route, view, source, Timestamp::from_unix_ms(self.clock.unix_ms()), id)?;
        if event.subject.as_ref() != Some(&of_topic) {
            origin.judge(&mut event, of_topic, message.qos)?;
        }
        self.heard.note(event.key());
        let writer = self.lanes.choose(lane, &event.ty);
        trace::give(trace::of_properties(view.user).as_ref(), &mut event, writer.record_bytes_max());
        Ok(Some((writer, event)))
    }
}

/// Formats the event ID of a QoS 2 message, which is the same for every retransmission.
fn text_of(name: EventName) -> String {
    format!("{:016x}-{}", name.session, name.number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_mqtt::packet::Properties;
    use tidegate_storage::outbox::testing;

    /// A disconnected client's right to publish for another device cannot be checked. A bridged broker has already
    /// authorized its clients.
    #[tokio::test]
    async fn a_will_is_an_event_of_its_topics_subject_and_a_bridge_brings_anybodys() {
        let (_dir, config) = testing::config(&["telemetry"]);
        let (outbox, inference) = (testing::open(&config), Inference::new(&config, &Metrics::default()));
        let router = Router::new(&config.lanes, &outbox).unwrap();
        let upstream = Upstream::new(&config, &router, Clock::system(), inference);
        let content_type = Some("application/cloudevents+json".to_owned());
        let will = Message {
            topic: "devices/press-7/gone".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            payload: r#"{"specversion":"1.0","id":"1","source":"s","type":"t","subject":"press-8"}"#.into(),
            properties: Some(Box::new(Properties { content_type, ..Properties::default() })),
            expires_at: None,
            publisher: None,
        };
        let subject = |origin: &Origin| upstream.rules().event(origin, &will, None).unwrap().unwrap().1.subject;
        let origin = upstream.origin("press-7", "c");
        assert_eq!(subject(&origin).as_deref(), Some("press-7"));
        assert_eq!(subject(&origin.trusted()).as_deref(), Some("press-8"));
    }
}
