//! Turns the properties of an MQTT 5.0 message into attributes of its event. `[pure]`
//!
//! A property never makes an event invalid or too large, and never sets an attribute that the gateway owns.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::attributes::free_name;
use tidegate_common::event::content::{CORRELATION_BASE64, CORRELATION_DATA, OMITTED, RESPONSE_TOPIC};
use tidegate_common::event::{ATTRIBUTE_BYTES_MAX, EXTENSIONS_MAX, Event, record, trace};
use tidegate_mqtt::packet::Properties;

/// Maximum number of user properties of one message that become attributes.
pub const USER_PROPERTIES_MAX: usize = 16;

/// Number of CloudEvent attributes reserved for the gateway when MQTT properties are converted to attributes.
///
/// They are [`OMITTED`], `retained`, four attributes for model results, and the lane of an exported event.
const ATTRIBUTES_KEPT_FREE: usize = 7;

/// Size in bytes of the lengths that precede an attribute's name and value in an event record.
const LENGTHS_BYTES: usize = 4;

/// Maximum size in bytes of [`OMITTED`] in an event record. A packet of 16 MiB holds fewer than ten million properties.
const OMITTED_BYTES_MAX: usize = LENGTHS_BYTES + OMITTED.len() + 7;

/// Returns the content type that the Payload Format Indicator implies (MQTT 5.0 §3.3.2.3.2), or `None` if the payload's
/// bytes decide.
///
/// JSON is both text and bytes, and clients send it with either value. So the indicator does not apply to a payload
/// that starts like a JSON object or array.
pub fn indicated_content_type(properties: &Properties, payload: &[u8]) -> Option<&'static str> {
    let is_utf8 = properties.payload_is_utf8?;
    if payload.is_empty() || matches!(payload.trim_ascii_start().first(), Some(b'{' | b'[')) {
        return None;
    }
    Some(if is_utf8 { "text/plain; charset=utf-8" } else { "application/octet-stream" })
}

/// Adds the response topic, the correlation data and the user properties to `event`. Those that would make it larger
/// than `bytes_max` are left out, and counted in the attribute [`OMITTED`].
///
/// `is_described` means that the event was built from the user properties, in the binary mode of CloudEvents.
pub fn attach(event: &mut Event, properties: &Properties, is_described: bool, bytes_max: u64) {
    let bytes_free = usize::try_from(bytes_max).unwrap_or(usize::MAX).saturating_sub(record::encoded_len(event));
    let mut writer = AttributeWriter { event, bytes_free, omitted: 0 };
    if let Some(topic) = &properties.response_topic {
        writer.push(RESPONSE_TOPIC.to_owned(), topic);
    }
    if let Some(data) = &properties.correlation_data {
        match std::str::from_utf8(data).ok().filter(|text| !text.contains(char::is_control)) {
            Some(text) => writer.push(CORRELATION_DATA.to_owned(), text),
            None => writer.push(CORRELATION_BASE64.to_owned(), &STANDARD.encode(data)),
        }
    }
    let is_attribute =
        |name: &str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let is_handled = |name: &str| trace::is_trace_attribute(name) || name == VIA || is_described && is_attribute(name);
    let mut user = properties.user.iter().filter(|(name, _)| !is_handled(name));
    for (name, value) in user.by_ref().take(USER_PROPERTIES_MAX) {
        let name = free_name(&writer.event.extensions, name);
        writer.push(name, value);
    }
    writer.omitted += user.count() + lost_trace_properties(writer.event, properties);
    writer.finish();
}

/// Counts the trace properties that `event` did not get, because they are invalid, repeated or too large.
fn lost_trace_properties(event: &Event, properties: &Properties) -> usize {
    let sent = |key: &'static str| {
        properties.user.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    };
    let stored = |key: &str| event.extensions.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str());
    // The gateway may have started a trace of its own instead.
    let parent = stored(trace::TRACEPARENT).and_then(trace::TraceParent::parse);
    let is_kept = |value: &str| {
        Some(value) == stored(trace::TRACEPARENT)
            || parent.is_some() && trace::TraceParent::parse(value.trim()) == parent
    };
    let lost_states = if stored(trace::TRACESTATE).is_some() { 0 } else { sent(trace::TRACESTATE).count() };
    sent(trace::TRACEPARENT).filter(|value| !is_kept(value)).count() + lost_states
}

/// MQTT user property that names the gateway that republished a bridged message. It does not become an attribute.
pub const VIA: &str = "tidegate-via";

struct AttributeWriter<'a> {
    event: &'a mut Event,
    /// Number of bytes by which the event's record may still grow.
    bytes_free: usize,
    omitted: usize,
}

impl AttributeWriter<'_> {
    fn push(&mut self, name: String, value: &str) {
        let value = escape_controls(value);
        let bytes = LENGTHS_BYTES + name.len() + value.len();
        let fits = value.len() <= ATTRIBUTE_BYTES_MAX
            && bytes + OMITTED_BYTES_MAX <= self.bytes_free
            && self.event.extensions.len() + ATTRIBUTES_KEPT_FREE < EXTENSIONS_MAX;
        if fits {
            self.bytes_free -= bytes;
            self.event.extensions.push((name, value));
        } else {
            self.omitted += 1;
        }
    }

    fn finish(self) {
        if self.omitted == 0 || self.bytes_free < OMITTED_BYTES_MAX {
            return;
        }
        // The properties in the topic may have left a count already.
        if let Some((_, count)) = self.event.extensions.iter_mut().find(|(name, _)| name == OMITTED) {
            *count = (count.parse().unwrap_or(0_usize) + self.omitted).to_string();
        } else if self.event.extensions.len() < EXTENSIONS_MAX {
            self.event.extensions.push((OMITTED.to_owned(), self.omitted.to_string()));
        }
    }
}

/// Writes control characters as `\n`, `\t` or `\u{1b}`, because attributes must not contain them (CloudEvents 1.0,
/// "Type System"). Stops once the text is too long for an attribute.
fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len().min(ATTRIBUTE_BYTES_MAX));
    for c in text.chars().take(ATTRIBUTE_BYTES_MAX + 1) {
        if c.is_control() {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use tidegate_common::event::testing::sample;

    fn bare() -> Event {
        Event { extensions: Vec::new(), ..sample("1") }
    }

    fn user(pairs: &[(&str, &str)]) -> Properties {
        let user = pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Properties { user, ..Properties::default() }
    }

    fn attached(properties: &Properties, is_described: bool) -> Vec<String> {
        let mut event = bare();
        attach(&mut event, properties, is_described, u64::MAX);
        event.extensions.iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn user_properties_become_valid_unique_attribute_names() {
        let sent = [("unit", "°C"), ("Device_ID", "7"), ("tag", "a"), ("tag", "b\n"), ("温度", "c"), (VIA, "gate")];
        assert_eq!(attached(&user(&sent), false), ["unit=°C", "deviceid=7", "tag=a", "tag2=b\\n", "user=c"]);
    }

    #[test]
    fn user_property_cannot_set_a_reserved_attribute() {
        let sent = [("type", "a"), ("data", "b"), ("tg-score", "c"), ("retained", "d"), ("TraceParent", "e")];
        let expected = ["usertype=a", "userdata=b", "usertgscore=c", "userretained=d", "usertraceparent=e"];
        assert_eq!(attached(&user(&sent), false), expected);
        let sent = [("decode-error", "a"), ("tgsenttime", "b")];
        assert_eq!(attached(&user(&sent), false), ["userdecodeerror=a", "usertgsenttime=b"]);
    }

    #[test]
    fn invalid_mqtt_trace_context_properties_are_dropped_and_counted() {
        assert_eq!(attached(&user(&[("traceparent", "bad"), ("tracestate", "a=1")]), false), ["mqttomitted=2"]);
        let sent =
            user(&[("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"), ("tracestate", "a=1")]);
        let mut event = Event { extensions: sent.user.clone(), ..bare() };
        attach(&mut event, &sent, false, u64::MAX);
        assert_eq!(event.extensions, sent.user);
    }

    #[test]
    fn mqtt_binary_mode_cloudevent_does_not_get_user_properties_twice() {
        let sent = user(&[("specversion", "1.0"), ("site", "south"), ("Trace-Id", "7")]);
        assert_eq!(attached(&sent, true), ["traceid=7"]);
    }

    #[test]
    fn correlation_data_becomes_text_or_base64_attribute() {
        let with = |data: &'static [u8]| Properties { correlation_data: Some(data.into()), ..Properties::default() };
        assert_eq!(attached(&with(b"req-7"), false), ["mqttcorrelationdata=req-7"]);
        assert_eq!(attached(&with(b"\0\x01"), false), ["mqttcorrelationbase64=AAE="]);
    }

    #[test]
    fn user_properties_beyond_the_limits_are_counted_as_omitted() {
        let long = "x".repeat(ATTRIBUTE_BYTES_MAX + 1);
        assert_eq!(attached(&user(&[("a", &long), ("b", "1")]), false), ["b=1", "mqttomitted=1"]);
        let many = attached(&user(&[("n", "1"); 100]), false);
        assert_eq!(many[USER_PROPERTIES_MAX - 1..], ["n16=1", "mqttomitted=84"]);
    }

    #[test]
    fn mqtt_payload_format_indicator_sets_content_type_except_for_json_objects_and_arrays() {
        let of = |payload_is_utf8, payload: &str| {
            indicated_content_type(&Properties { payload_is_utf8, ..Properties::default() }, payload.as_bytes())
        };
        assert_eq!(of(Some(true), "42"), Some("text/plain; charset=utf-8"));
        assert_eq!(of(Some(false), "ON"), Some("application/octet-stream"));
        assert_eq!([of(None, "ON"), of(Some(true), " {}"), of(Some(false), "[1]"), of(Some(true), "")], [None; 4]);
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn event_with_user_properties_stays_valid_and_within_size(
            user in prop::collection::vec(("(?s).{0,4}|[a-z]{50,80}|id|tgscore", "(?s).{0,40}|x{1000,1050}"), 0..40),
            data in prop::collection::vec(any::<u8>(), 0..900),
            attributes in 0..=EXTENSIONS_MAX,
            bytes_free in 0..4000_usize,
        ) {
            let extensions = (0..attributes).map(|n| (format!("e{n}"), String::new())).collect();
            let mut event = Event { extensions, ..bare() };
            let bytes_max = record::encoded_len(&event) + bytes_free;
            let properties = Properties { user, correlation_data: Some(data.into()), ..Properties::default() };
            attach(&mut event, &properties, false, bytes_max as u64);
            prop_assert_eq!(event.check(), Ok(()));
            prop_assert!(record::encoded_len(&event) <= bytes_max);
            prop_assert!(event.extensions.iter().all(|(name, _)| name != "id" && name != "tgscore"));
        }
    }
}
