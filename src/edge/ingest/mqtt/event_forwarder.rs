//! Forwards MQTT messages to the outbox: maps them, and builds their events.
//!
//! Both the MQTT listener and the bridges use this module.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use crate::device_activity::DeviceActivity;
use crate::hubs::{HubMessage, HubTopics, Hubs};
use crate::retained::{self, Age, Arrival, LastValues};
use crate::router::{Router, Table};
use crate::traffic::{Outcome, TrafficTap};
use crate::{replaced, trace};
use parking_lot::RwLock;
use tidegate_common::event::{ATTRIBUTE_BYTES_MAX, Event, Timestamp, topic};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::event_ids;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Payload;
use tidegate_decode::attributes::{End, mark_end};
use tidegate_decode::mapping::{self, FallbackId, Mapper, MessageView, Route, Sender, properties};
use tidegate_decode::payload::sparkplug::Sparkplug;
use tidegate_decode::payload::{self, Decoders, MessageContext};
use tidegate_decode::permits::{DecodePermits, off_runtime};
use tidegate_fleet::problem::Problem;
use tidegate_fleet::traffic::{self, SenderProtocol};
use tidegate_identity::{AcceptedAction, Authenticator, Identity};
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::broker::{Authority as _, EventId};
use tidegate_mqtt::packet::{Properties, QoS, Version};
use tidegate_storage::outbox::{OutboxWriter, busy_retry};

pub use super::forward_error::{ForwardError, ForwardErrorKind};

/// Maximum time to retry an append while the outbox's write queue is full. After that the message is rejected.
pub const BUSY_MAX: Duration = Duration::from_secs(5);

/// Converts MQTT messages into outbox events under the current configuration. Cheap to clone, and all clones see
/// updates.
#[derive(Clone)]
pub struct EventForwarder(Arc<RwLock<Arc<ForwardingRules>>>);

/// A snapshot of the mappings, lanes and models used to turn messages into events.
pub struct ForwardingRules {
    mapper: Mapper,
    lanes: Arc<Table>,
    gateway: String,
    clock: Clock,
    device_activity: DeviceActivity,
    last_values: LastValues,
    decoders: Arc<Decoders>,
    tap: TrafficTap,
    hubs: Arc<Hubs>,
    hub_topics: HubTopics,
}

pub struct MessageEvents<'r> {
    pub writer: &'r OutboxWriter,
    /// Never empty. If there are several, each fits the lane, so a batch takes either all of them or none.
    pub events: Vec<Event>,
    /// Whether a retry must reuse these events, because a later Sparkplug birth would change how the message decodes.
    pub depends_on_order: bool,
}

/// The MQTT client or bridge that sent a message. Created once per connection.
///
/// Determines the `source` and the allowed subjects of the resulting CloudEvents.
#[derive(Clone, Debug)]
pub struct MessageOrigin {
    device: String,
    client: String,
    user_hash: String,
    /// The default CloudEvent `source`, or an error message if the client ID is too long to form one.
    source: Result<String, mapping::ClientIdError>,
    subject_rule: SubjectRule,
    age: Age,
}

/// How to treat a CloudEvent whose subject differs from the one that its topic maps to.
#[derive(Clone, Debug)]
enum SubjectRule {
    /// Use the subject derived from the MQTT topic.
    UseTopic,
    /// Use the subject derived from the MQTT topic. The client is disconnected, so its permissions are looked up by
    /// name.
    Will(Authenticator),
    /// Use the event's subject. This applies to bridges, which carry the events of another broker's clients.
    Trust,
    /// Keep the event's subject if the client is permitted to use it. Otherwise, reject the message.
    ///
    /// MQTT 3.1.1 and QoS 0 have no way to report a rejection, so the subject derived from the topic is used instead.
    Authorize(Authenticator, Identity, Version),
}

impl MessageOrigin {
    pub fn client(&self) -> &str {
        &self.client
    }

    /// Returns the name under which this sender's outbox disk usage is tracked: the device name, the bridge name, or a
    /// shared name for anonymous clients.
    pub fn sender(&self) -> &str {
        match (&*self.device, &self.subject_rule) {
            ("", SubjectRule::Trust) => &self.client,
            ("", _) => "clients without an identity",
            (device, _) => device,
        }
    }

    pub(crate) fn to_sampled(&self) -> traffic::Sender {
        let is_bridge = matches!(self.subject_rule, SubjectRule::Trust);
        let protocol = if is_bridge { SenderProtocol::Bridge } else { SenderProtocol::Mqtt };
        traffic::Sender { protocol, device: self.device.clone(), client: self.client.clone() }
    }

    /// Adds the attributes that say how `message` has arrived: as a replay, as a will, or without a payload.
    fn mark_arrival(&self, event: &mut Event, message: &AppMessage, format: Payload) {
        if self.age == Age::Replay {
            retained::mark(event);
        }
        // A CloudEvent without data says all in its attributes.
        let is_cloud_event =
            || message.properties.iter().flat_map(|all| &all.user).any(|(name, _)| name == "specversion");
        match self.subject_rule {
            // Sparkplug has its own rules for both.
            _ if format == Payload::SparkplugB => {}
            SubjectRule::Will(_) => mark_end(event, End::Will),
            _ if message.payload.is_empty() && (message.retain || !is_cloud_event()) => mark_end(event, End::Emptied),
            _ => {}
        }
    }

    /// Lets the client set its own CloudEvent `subject`, checked against the permissions of `identity`. By default, the
    /// MQTT topic determines the subject.
    #[must_use]
    pub fn authorized_by(self, authenticator: &Authenticator, identity: &Identity, version: Version) -> Self {
        Self { subject_rule: SubjectRule::Authorize(authenticator.clone(), identity.clone(), version), ..self }
    }

    /// Accepts any CloudEvent `subject` from this sender without a permission check. Used for MQTT bridges.
    #[must_use]
    pub fn trusted(self) -> Self {
        Self { subject_rule: SubjectRule::Trust, ..self }
    }

    /// Marks the sender as the disconnected owner of a will.
    #[must_use]
    pub fn of_will(self, authenticator: &Authenticator) -> Self {
        Self { subject_rule: SubjectRule::Will(authenticator.clone()), ..self }
    }

    /// Sets the [`mapping::user_hash`] of the client's user name.
    #[must_use]
    pub fn with_user_hash(self, user_hash: String) -> Self {
        Self { user_hash, ..self }
    }

    /// Remembers that a client has published on `topic`. `subject` is that of the event, if the message gives one.
    fn record_accepted(&self, topic: &str, subject: Option<&str>) {
        if let SubjectRule::Authorize(authenticator, identity, _) = &self.subject_rule
            && let Some(working_devices) = authenticator.working_devices()
        {
            let device = subject.unwrap_or_else(|| identity.name_or(topic));
            working_devices.record_accepted(identity, device, AcceptedAction::Publish(topic));
        }
    }

    /// Prefixes a `subject` from `topic` or its payload with the sender's name if the sender may not use that subject.
    ///
    /// This keeps the event and its order, without mixing it with another device's events. Returns the replaced
    /// subject.
    fn confine(&self, subject: &mut String, topic: &str) -> Option<String> {
        let (authenticator, identity) = match &self.subject_rule {
            _ if self.device.is_empty() || self.device == *subject => return None,
            SubjectRule::Trust => return None,
            SubjectRule::Will(authenticator) if authenticator.may_speak_for(&self.device, subject) => return None,
            SubjectRule::Authorize(_, identity, _) if identity.may_speak_for(subject) => return None,
            SubjectRule::UseTopic => (None, None),
            SubjectRule::Will(authenticator) => (Some(authenticator), None),
            SubjectRule::Authorize(authenticator, identity, _) => (Some(authenticator), Some(identity)),
        };
        // Only operators publish commands, and the event belongs to the device that receives the command.
        if authenticator.is_some_and(|authenticator| authenticator.is_operator_topic(topic)) {
            return None;
        }
        let prefixed = format!("{}/{subject}", self.device);
        // Device names may contain `/`, so the prefixed subject can be the name of yet another device.
        let is_usable = prefixed.len() <= ATTRIBUTE_BYTES_MAX && !authenticator.is_some_and(|a| a.is_listed(&prefixed));
        let claimed = std::mem::replace(subject, if is_usable { prefixed } else { self.device.clone() });
        if let Some((authenticator, identity)) = authenticator.zip(identity) {
            let text = format!("{claimed}; used the subject {subject} instead");
            authenticator.record_denied_action(identity, &tidegate_identity::DeniedAction::Subject(&text));
        }
        Some(claimed)
    }

    /// Returns this origin, flagged if the bridged message is a retained message that the remote broker sent again.
    ///
    /// Events from such replays are marked. They are not forwarded if they are duplicates or their mapping skips them.
    pub fn of_arrival(&self, arrival: Option<&Arrival>) -> Cow<'_, Self> {
        match arrival {
            Some(arrival) if arrival.age != Age::Live => Cow::Owned(Self { age: arrival.age, ..self.clone() }),
            _ => Cow::Borrowed(self),
        }
    }

    /// Checks a subject that `event` has stated itself. `claimed` is the topic's subject before it was confined.
    fn check_subject(
        &self,
        event: &mut Event,
        topic_subject: String,
        claimed: Option<&str>,
        qos: QoS,
    ) -> Result<(), ForwardError> {
        if claimed.is_some() && event.subject.as_deref() == claimed {
            // A CloudEvent that only repeats its topic's subject is stored like any other message on that topic.
            event.subject = Some(topic_subject);
        } else if event.subject.as_ref() != Some(&topic_subject) {
            self.apply_subject_rule(event, topic_subject, qos)?;
        }
        Ok(())
    }

    fn apply_subject_rule(&self, event: &mut Event, topic_subject: String, qos: QoS) -> Result<(), ForwardError> {
        match &self.subject_rule {
            SubjectRule::UseTopic | SubjectRule::Will(_) => event.subject = Some(topic_subject),
            SubjectRule::Trust => {}
            SubjectRule::Authorize(_, identity, _) if identity.may_speak_for(event.key()) => {}
            SubjectRule::Authorize(gate, identity, Version::V5) if qos != QoS::AtMostOnce => {
                let subject = event.key();
                gate.record_denied_action(identity, &tidegate_identity::DeniedAction::Subject(subject));
                let text = format!(
                    "{:?} may not send events of subject {subject:?}; omit the subject to use the topic's, \
                     {topic_subject:?}",
                    identity.name()
                );
                return Err(ForwardError::new(ForwardErrorKind::Subject, text));
            }
            SubjectRule::Authorize(gate, identity, _) => {
                let text = format!("{}; used the topic's subject {topic_subject} instead", event.key());
                gate.record_denied_action(identity, &tidegate_identity::DeniedAction::Subject(&text));
                event.subject = Some(topic_subject);
            }
        }
        Ok(())
    }
}

impl EventForwarder {
    pub fn new(config: &EdgeConfig, router: &Router, clock: Clock) -> Self {
        let last_values = LastValues::open(&config.gateway.data_dir);
        let hubs = Arc::new(Hubs::open(config, router.clone(), clock.clone()));
        let rules = ForwardingRules::new(config, router, clock, last_values, Arc::default(), hubs);
        Self(Arc::new(RwLock::new(Arc::new(rules))))
    }

    /// Switches to the mappings of `config` and the current lanes of `router`.
    pub fn set(&self, config: &EdgeConfig, router: &Router) {
        let before = self.rules();
        let decoders = before.decoders.clone();
        let rules =
            ForwardingRules::new(config, router, before.clock.clone(), self.last_values(), decoders, self.hubs());
        *self.0.write() = Arc::new(rules);
    }

    /// Removes the devices that the rules `before` have named, and that the present ones replace.
    pub async fn remove_replaced(&self, before: &ForwardingRules, router: &Router, authenticator: &Authenticator) {
        let rules = self.rules();
        let devices = replaced::find(&before.mapper, &rules.mapper, router, authenticator.working_devices());
        devices.iter().for_each(|device| rules.hubs.forget_device(device));
        let stored = replaced::store(&devices, router, &rules.gateway, rules.clock.unix_ms());
        if !matches!(tokio::time::timeout(BUSY_MAX, stored).await, Ok(Ok(()))) {
            tracing::warn!("cannot store that new mappings replace devices; use `tidegate devices remove` for them");
        }
    }

    /// Returns a snapshot of the forwarding rules. Use the same snapshot for all messages from one socket read.
    pub fn rules(&self) -> Arc<ForwardingRules> {
        self.0.read().clone()
    }

    pub fn sparkplug(&self) -> Arc<Sparkplug> {
        self.rules().decoders.sparkplug.clone()
    }

    pub fn hubs(&self) -> Arc<Hubs> {
        self.rules().hubs.clone()
    }

    pub(crate) fn hub_problems(&self) -> Vec<Problem> {
        let rules = self.rules();
        rules.hubs.problems(&rules.hub_topics)
    }

    pub fn last_values(&self) -> LastValues {
        self.rules().last_values.clone()
    }

    /// Creates the [`MessageOrigin`] for an MQTT client ID or bridge name. `device` is empty for an anonymous client.
    ///
    /// By default, the topic determines each event's subject.
    pub fn origin(&self, device: &str, client: &str) -> MessageOrigin {
        MessageOrigin {
            device: device.to_owned(),
            client: client.to_owned(),
            user_hash: String::new(),
            source: mapping::source(&self.rules().gateway, client),
            subject_rule: SubjectRule::UseTopic,
            age: Age::Live,
        }
    }

    /// Returns the default CloudEvent `source` and `id` for a QoS 2 message from `client`, or `None` if the client ID
    /// does not yield a valid `source`.
    pub fn event_source_and_id(&self, client: &str, name: EventId) -> Option<(String, String)> {
        Some((mapping::source(&self.rules().gateway, client).ok()?, format_event_id(name)))
    }

    /// Stores one message in the outbox. Returns `false` if its topic is local only.
    ///
    /// Retries for up to [`BUSY_MAX`] while the write queue is full. Dropping the future does not undo the append.
    pub async fn store(
        &self,
        origin: &MessageOrigin,
        message: &AppMessage,
        name: Option<EventId>,
    ) -> Result<bool, ForwardError> {
        let rules = self.rules();
        // Waiting for a permit would reorder the wills. They share one task, so they take only one thread.
        let built = off_runtime(rules.cost(message), || rules.events(origin, message, name))?;
        let Some(MessageEvents { writer, events, .. }) = built else { return Ok(false) };
        let mut batch = writer.sent_by(origin.sender()).batch();
        events.iter().try_for_each(|event| batch.push(event))?;
        let receipt = busy_retry::submit(&mut batch, tokio::time::Instant::now() + BUSY_MAX).await?;
        receipt.await?;
        Ok(true)
    }
}

impl ForwardingRules {
    fn new(
        config: &EdgeConfig,
        router: &Router,
        clock: Clock,
        last_values: LastValues,
        decoders: Arc<Decoders>,
        hubs: Arc<Hubs>,
    ) -> Self {
        let mapper = Mapper::new(&config.mappings, &config.lanes, config.mqtt.unmapped);
        let lanes = router.table();
        let device_activity = router.device_activity().clone();
        let gateway = config.gateway.id.clone();
        let hub_topics = HubTopics::new(&config.mappings);
        let tap = router.tap().clone();
        Self { mapper, lanes, gateway, clock, device_activity, last_values, decoders, tap, hubs, hub_topics }
    }

    pub fn mapper(&self) -> &Mapper {
        &self.mapper
    }

    pub fn lanes(&self) -> &Table {
        &self.lanes
    }

    pub(crate) fn decode_permits(&self) -> &Arc<DecodePermits> {
        &self.decoders.permits
    }

    /// Returns the cost of [`Self::events`] for `message`, which decides whether it needs a decode permit.
    pub fn cost(&self, message: &AppMessage) -> usize {
        let (format, searches) = self.mapper.payload(&message.topic);
        payload::cost(format, message).saturating_add(searches.saturating_mul(message.payload.len()))
    }

    /// Returns the number of bytes by which decoding can enlarge `message`.
    pub fn growth_bytes_max(&self, message: &AppMessage) -> usize {
        payload::growth_bytes_max(self.mapper.payload(&message.topic).0, message.payload.len())
    }

    /// Builds the events for `message` and selects their lane. Returns `None` if the topic is local only.
    ///
    /// `name` is an ID that stays the same when the message is retransmitted.
    pub fn events(
        &self,
        origin: &MessageOrigin,
        message: &AppMessage,
        name: Option<EventId>,
    ) -> Result<Option<MessageEvents<'_>>, ForwardError> {
        let built = self.route(origin, message, name);
        if self.tap.wants(&message.topic) {
            let outcome = match &built {
                Ok(Some(built)) => Outcome::Stored { events: &built.events, now_ms: self.clock.unix_ms() },
                Ok(None) if origin.age == Age::Live => Outcome::Local,
                Ok(None) => Outcome::Replayed,
                Err(refused) => Outcome::Refused(&refused.text),
            };
            self.tap.record(origin.to_sampled(), &message.topic, &message.payload, outcome);
        }
        built
    }

    pub(crate) fn tap(&self) -> &TrafficTap {
        &self.tap
    }

    fn route(
        &self,
        origin: &MessageOrigin,
        message: &AppMessage,
        name: Option<EventId>,
    ) -> Result<Option<MessageEvents<'_>>, ForwardError> {
        if topic::is_reserved(&message.topic) {
            let text = "$SYS, $share and $dapr are reserved for the gateway; remove the filter from bridge.topics";
            return Err(ForwardError::new(ForwardErrorKind::Topic, text.to_owned()));
        }
        if origin.age == Age::Known || origin.age == Age::Replay && self.mapper.skips_retained(&message.topic) {
            return Ok(None);
        }
        // A sender that gets no answer cannot correct invalid properties, so its payload is stored as plain data.
        let is_answered = matches!(origin.subject_rule, SubjectRule::Authorize(..)) && message.qos != QoS::AtMostOnce;
        let mut built = match self.build_events(origin, message, name, message.properties.as_deref()) {
            Err(refused)
                if refused.kind == ForwardErrorKind::Invalid && message.properties.is_some() && !is_answered =>
            {
                self.build_events(origin, message, name, None).map_err(|_| refused)
            }
            built => built,
        }?;
        let hub_topic = self.hub_topics.find(&message.topic);
        self.hubs.mark_repeats(hub_topic, message, built.as_mut().map_or(&mut [], |built| &mut built.events));
        if let Some(topic) = hub_topic {
            self.hubs.observe(HubMessage {
                sender: origin.sender(),
                topic,
                payload: &message.payload,
                age: origin.age,
                events: built.as_ref().map(|built| built.events.as_slice()).unwrap_or_default(),
                lane: built.as_ref().map_or("", |built| built.writer.lane()),
            });
        }
        Ok(built)
    }

    /// Converts an MQTT message into CloudEvents.
    ///
    /// MQTT properties can set the content type or mark the message as a CloudEvent only if they are in `describing`.
    fn build_events(
        &self,
        origin: &MessageOrigin,
        message: &AppMessage,
        name: Option<EventId>,
        describing: Option<&Properties>,
    ) -> Result<Option<MessageEvents<'_>>, ForwardError> {
        let sender = Sender { device: &origin.device, client: &origin.client, user_hash: &origin.user_hash };
        let Route::Upstream(mut route) = self.mapper.route(&message.topic, sender) else {
            origin.record_accepted(&message.topic, None);
            return Ok(None);
        };
        let claimed = if route.verify_subject { origin.confine(&mut route.subject, &message.topic) } else { None };
        let (topic, encoded) = message.topic.split_at(message.topic.len() - route.property_bytes);
        let in_topic = mapping::TopicProperties::parse(encoded);
        route.content_type = in_topic.as_ref().and_then(|p| p.content_type.as_deref()).or(route.content_type);
        let indicated = describing.and_then(|p| properties::indicated_content_type(p, &message.payload));
        route.content_type = route.content_type.or(indicated);
        let source =
            origin.source.as_ref().map_err(|error| ForwardError::new(ForwardErrorKind::Invalid, error.to_string()))?;
        let view = MessageView {
            topic,
            payload: &message.payload,
            content_type: describing.and_then(|p| p.content_type.as_deref()),
            user: describing.map_or(&[], |p| &p.user),
        };
        let id =
            name.map_or_else(|| FallbackId::New(event_ids::next()), |name| FallbackId::Stable(format_event_id(name)));
        let lane = route.lane;
        let topic_subject = route.subject.clone();
        let format = route.payload;
        let precision = route.precision;
        let time_fields = route.time_fields;
        let verify_subject = route.verify_subject;
        let confine = &|subject: &mut String| {
            if verify_subject {
                origin.confine(subject, topic);
            }
        };
        let names = route.names.take().map(|names| (names, route.subject.clone()));
        let mut names = names.as_ref().map(|(names, default_subject)| (&**names, default_subject.as_str()));
        let now = Timestamp::from_unix_ms(self.clock.unix_ms());
        let mut event = mapping::event(route, view, source, now, id)?;
        origin.check_subject(&mut event, topic_subject, claimed.as_deref(), message.qos)?;
        origin.mark_arrival(&mut event, message, format);
        // Data that needs no decoding is named here, so that its type can choose the lane.
        let is_decoded = !matches!(format, Payload::Data | Payload::CloudEvents);
        if let Some((names, default_subject)) = names.take_if(|_| !is_decoded) {
            names.apply(&mut event, Some(default_subject), confine);
        }
        if names.is_none() {
            self.device_activity.record(event.key());
        }
        origin.record_accepted(&message.topic, Some(event.key()));
        let writer = self.lanes.choose(lane, &event.ty);
        let bytes_max = writer.record_bytes_max();
        attach_properties(&mut event, message.properties.as_deref(), in_topic.as_ref(), view, bytes_max);
        let is_bridged = matches!(origin.subject_rule, SubjectRule::Trust);
        let is_will = matches!(origin.subject_rule, SubjectRule::Will(_));
        let context = MessageContext {
            message,
            sender: origin.sender(),
            is_bridged,
            is_will,
            confine,
            names,
            now,
            precision,
            time_fields,
            event_bytes_max: bytes_max,
        };
        let events = self.decode(format, event, &context);
        Ok(Some(MessageEvents { writer, events, depends_on_order: format == Payload::SparkplugB }))
    }

    /// Decodes the payload of `raw`, and dates the resulting events.
    fn decode(&self, format: Payload, raw: Event, context: &MessageContext<'_>) -> Vec<Event> {
        let mut events = self.decoders.decode(format, raw, context);
        for event in &mut events {
            if format == Payload::ThingsBoardGateway || context.names.is_some() {
                self.device_activity.record(event.key());
            }
            // A will was written when its device connected.
            if !context.is_will {
                self.device_activity.date(event, !context.time_fields.is_empty());
            }
        }
        events
    }
}

/// Adds the trace context and the properties of a message and its topic, as far as `event` stays within `bytes_max`.
fn attach_properties(
    event: &mut Event,
    sent: Option<&Properties>,
    in_topic: Option<&mapping::TopicProperties>,
    view: MessageView<'_>,
    bytes_max: u64,
) {
    trace::attach(sent.and_then(|p| trace::from_properties(&p.user)).as_ref(), event, bytes_max);
    if let Some(in_topic) = in_topic {
        in_topic.attach(event, bytes_max);
    }
    if let Some(sent) = sent {
        properties::attach(event, sent, view.user.iter().any(|(name, _)| name == "specversion"), bytes_max);
    }
}

/// Formats the event ID of a QoS 2 message, which is the same for every retransmission.
fn format_event_id(name: EventId) -> String {
    format!("{:016x}-{}", name.session, name.number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_storage::outbox::testing;

    /// A disconnected client's right to publish for another device cannot be checked. A bridged broker has already
    /// authorized its clients.
    #[tokio::test]
    async fn will_and_bridged_events_take_subject_from_their_topic() {
        let (_dir, config) = testing::config(&["telemetry"]);
        let outbox = testing::open(&config);
        let router = Router::new(&config.lanes, &outbox).unwrap();
        let upstream = EventForwarder::new(&config, &router, Clock::system());
        let content_type = Some("application/cloudevents+json".to_owned());
        let will = AppMessage {
            topic: "devices/press-7/gone".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            payload: r#"{"specversion":"1.0","id":"1","source":"s","type":"t","subject":"press-8"}"#.into(),
            properties: Some(Box::new(Properties { content_type, ..Properties::default() })),
            expires_at: None,
            publisher: None,
        };
        let subject = |origin: &MessageOrigin| {
            upstream.rules().events(origin, &will, None).unwrap().unwrap().events.remove(0).subject
        };
        let origin = upstream.origin("press-7", "c");
        assert_eq!(subject(&origin).as_deref(), Some("press-7"));
        assert_eq!(subject(&origin.trusted()).as_deref(), Some("press-8"));
    }

    #[tokio::test]
    async fn mqtt_mapping_reserves_extra_memory_only_if_it_decodes_payloads() {
        let (_dir, mut config) = testing::config(&["telemetry"]);
        let lines =
            tidegate_config::edge::Mapping { topic: "lines".into(), payload: Payload::Influx, ..Default::default() };
        config.mappings = vec![lines];
        let outbox = testing::open(&config);
        let router = Router::new(&config.lanes, &outbox).unwrap();
        let rules = EventForwarder::new(&config, &router, Clock::system()).rules();
        let growth = |topic: &str| {
            rules.growth_bytes_max(&AppMessage::new(topic.into(), QoS::AtMostOnce, false, vec![0_u8; 60_000].into()))
        };
        assert_eq!([growth("lines"), growth("other")], [payload::DECODED_BYTES_MAX, 0]);
    }
}
