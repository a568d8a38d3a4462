//! Builds the late events of held messages.
//!
//! These messages say nothing about the present. So, unlike live ones, they change neither the state of hubs nor the
//! Sparkplug births, and do not show that their device is active.

use bytes::Bytes;

use super::BOOT_ID;
use super::record::{Arrival, HeldMessage};
use crate::device_times::{DeviceTimes, sent_time};
use crate::mqtt::event_forwarder::ForwardingRules;
use tidegate_common::event::time::{CLOCK, CLOCK_UNCERTAIN};
use tidegate_common::event::{ATTRIBUTE_BYTES_MAX, EXTENSIONS_MAX, Event, Timestamp};
use tidegate_common::sys::clock::{Clock, agree};
use tidegate_config::edge::Payload;
use tidegate_decode::attributes::HELD;
use tidegate_decode::mapping::{self, FallbackId, MessageView, Route, Sender, TopicProperties};
use tidegate_decode::payload::{Decoders, MessageContext};
use tidegate_decode::permits::off_runtime;
use tidegate_identity::Authenticator;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::packet::QoS;
use tidegate_storage::outbox::OutboxWriter;

/// Room for the attributes that are added after decoding.
const MARKS_BYTES: u64 = 64;

/// Builds the events of one sender, whose messages must come in their order.
pub struct LateEvents<'a> {
    rules: &'a ForwardingRules,
    authenticator: &'a Authenticator,
    clock: &'a Clock,
    gateway: &'a str,
    decoders: Decoders,
}

/// The permissions or the mappings still refuse the message.
pub struct RefusedError;

impl<'a> LateEvents<'a> {
    pub fn new(
        rules: &'a ForwardingRules,
        authenticator: &'a Authenticator,
        clock: &'a Clock,
        gateway: &'a str,
    ) -> Self {
        Self { rules, authenticator, clock, gateway, decoders: Decoders::default() }
    }

    /// Returns the lane and the events of `held`, or `None` if its topic is local only.
    pub fn of(&self, held: &HeldMessage) -> Result<Option<(&'a OutboxWriter, Vec<Event>)>, RefusedError> {
        if !self.authenticator.may_release(&held.device, &held.topic) {
            return Err(RefusedError);
        }
        let payload = Bytes::copy_from_slice(&held.payload);
        let message = AppMessage::new(held.topic.as_str().into(), QoS::AtLeastOnce, false, payload);
        let (now, is_certain) = arrival_time(&held.arrival, self.clock);
        let mut built = off_runtime(self.rules.cost(&message), || self.decode(held, &message, now))?;
        for event in built.iter_mut().flat_map(|(_, events)| events) {
            // The outbox would correct a time of the gateway as if the message had arrived now.
            let is_arrival_time = std::mem::take(&mut event.time_is_ours);
            event.extensions.truncate(EXTENSIONS_MAX - 2);
            event.extensions.push((HELD.to_owned(), "true".to_owned()));
            if is_arrival_time && !is_certain {
                event.extensions.push((CLOCK.to_owned(), CLOCK_UNCERTAIN.to_owned()));
            }
        }
        Ok(built)
    }

    fn decode(
        &self,
        held: &HeldMessage,
        message: &AppMessage,
        now: Timestamp,
    ) -> Result<Option<(&'a OutboxWriter, Vec<Event>)>, RefusedError> {
        let sender = Sender { device: &held.device, client: &held.client, user_hash: &held.user_hash };
        let Route::Upstream(mut route) = self.rules.mapper().route(&message.topic, sender) else { return Ok(None) };
        let verify_subject = route.verify_subject;
        let confine = &|subject: &mut String| {
            if verify_subject {
                self.confine(&held.device, subject);
            }
        };
        confine(&mut route.subject);
        let (topic, encoded) = message.topic.split_at(message.topic.len() - route.property_bytes);
        let in_topic = TopicProperties::parse(encoded);
        route.content_type = in_topic.as_ref().and_then(|p| p.content_type.as_deref()).or(route.content_type);
        let lane = route.lane;
        let topic_subject = route.subject.clone();
        let format = route.payload;
        let precision = route.precision;
        let time_fields = route.time_fields;
        let names = route.names.take();
        let mut names = names.as_ref().map(|names| (&**names, topic_subject.as_str()));

        let source = mapping::source(self.gateway, &held.client).map_err(|_| RefusedError)?;
        let view = MessageView { topic, payload: &message.payload, content_type: None, user: &[] };
        let id = FallbackId::Stable(held.id.clone());
        let mut event = mapping::event(route, view, &source, now, id).map_err(|_| RefusedError)?;
        if !self.authenticator.may_speak_for(&held.device, event.key()) {
            event.subject = Some(topic_subject.clone());
        }
        if let Some((names, subject)) = names.take_if(|_| matches!(format, Payload::Data | Payload::CloudEvents)) {
            names.apply(&mut event, Some(subject), confine);
        }
        let writer = self.rules.lanes().choose(lane, &event.ty);
        let event_bytes_max = writer.record_bytes_max().saturating_sub(MARKS_BYTES);
        if let Some(in_topic) = &in_topic {
            in_topic.attach(&mut event, event_bytes_max);
        }
        let context = MessageContext {
            message,
            sender: &held.device,
            is_bridged: false,
            is_will: false,
            confine,
            names,
            now,
            precision,
            time_fields,
            event_bytes_max,
        };
        let mut events = self.decoders.decode(format, event, &context);
        for event in &mut events {
            let sent = sent_time(event, !time_fields.is_empty());
            if let Some(time) = sent.and_then(|sent| DeviceTimes::default().date(sent, now, 0)) {
                event.time = time;
                event.time_is_ours = false;
            }
        }
        Ok(Some((writer, events)))
    }

    /// Prefixes a `subject` that `device` may not use with its name, as for a live message.
    fn confine(&self, device: &str, subject: &mut String) {
        if device.is_empty() || device == subject || self.authenticator.may_speak_for(device, subject) {
            return;
        }
        let prefixed = format!("{device}/{subject}");
        let is_usable = prefixed.len() <= ATTRIBUTE_BYTES_MAX && !self.authenticator.is_listed(&prefixed);
        *subject = if is_usable { prefixed } else { device.to_owned() };
    }
}

/// Returns when a message has arrived by today's knowledge, and whether that is as good as the time of a live one.
fn arrival_time(arrival: &Arrival, clock: &Clock) -> (Timestamp, bool) {
    let noted = Timestamp::from_unix_ms(arrival.unix_ms);
    let Some(since_boot) = &arrival.since_boot else { return (noted, true) };
    if since_boot.boot_id != *BOOT_ID {
        return (noted, false);
    }
    let boot_ms = clock.trusted_ms().and(clock.trusted_boot_ms()).unwrap_or_else(|| clock.wall_boot_ms());
    let corrected_ms = boot_ms.saturating_add(since_boot.running_ms);
    (if agree(corrected_ms, arrival.unix_ms) { noted } else { Timestamp::from_unix_ms(corrected_ms) }, true)
}

#[cfg(test)]
mod tests {
    use super::super::record::SinceBoot;
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    #[test]
    fn arrival_by_an_unset_clock_is_corrected_within_its_boot() {
        let (clock, _) = Clock::set_to(NOW_MS);
        let hour_ago = |boot_id: &str| {
            let since_boot = SinceBoot { boot_id: boot_id.to_owned(), running_ms: clock.running_ms() - 3_600_000 };
            arrival_time(&Arrival { unix_ms: 5000, since_boot: Some(since_boot) }, &clock)
        };
        let (time, is_certain) = hour_ago(&BOOT_ID);
        assert!(is_certain && agree(time.unix_ms(), NOW_MS - 3_600_000), "{time}");
        assert_eq!(hour_ago("earlier"), (Timestamp::from_unix_ms(5000), false));
    }
}
