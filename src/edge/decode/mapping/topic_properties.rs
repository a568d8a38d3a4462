//! Turns URL-encoded properties at the end of a topic into attributes of its event. `[pure]`
//!
//! The device SDKs of Azure IoT Hub send such a "property bag", because MQTT 3.1.1 has no properties.

use percent_encoding::percent_decode_str;

use super::properties;
use tidegate_common::event::{Event, Timestamp};
use tidegate_mqtt::packet::Properties;

/// Maximum length of a content type, the same as for `mapping.content_type`.
const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// Azure's system properties and the names of their attributes.
const SYSTEM_NAMES: [(&str, &str); 6] = [
    // Not the event's `id`: IoT Hub does not deduplicate by it, so devices may use one value for different readings.
    ("$.mid", "messageid"),
    ("$.cid", "correlationid"),
    ("$.uid", "userid"),
    ("$.ce", "contentencoding"),
    ("$.sub", "component"),
    ("$.on", "outputname"),
];

#[derive(Debug, Default)]
pub struct TopicProperties {
    pub content_type: Option<String>,
    time: Option<Timestamp>,
    others: Properties,
}

impl TopicProperties {
    /// Parses a text such as `%24.ct=text%2Fplain&a=1`. Returns `None` if it is empty.
    pub fn parse(text: &str) -> Option<Self> {
        // Some SDKs write `?` before the properties, or `/` behind them.
        let text = Some(text.trim_start_matches('?').trim_end_matches('/')).filter(|text| !text.is_empty())?;
        let mut parsed = Self::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let [name, value] = [name, value].map(|text| percent_decode_str(text).decode_utf8_lossy().into_owned());
            let is_time = name == "$.ctime" || name == "iothub-creation-time-utc";
            if let Some(time) = is_time.then(|| Timestamp::parse_event_time(&value).ok().flatten()).flatten() {
                parsed.time = Some(time);
            } else if name == "$.ct" && (1..=CONTENT_TYPE_BYTES_MAX).contains(&value.len()) && is_printable(&value) {
                parsed.content_type = Some(value);
            } else {
                let system = SYSTEM_NAMES.iter().find(|(known, _)| *known == name);
                parsed.others.user.push((system.map_or(name, |(_, long)| (*long).to_owned()), value));
            }
        }
        Some(parsed)
    }

    /// Copies the properties encoded in an MQTT topic to `event`, using [`properties::attach`].
    ///
    /// A creation time in the topic becomes the event's time, unless the sender already set one.
    pub fn attach(&self, event: &mut Event, bytes_max: u64) {
        if let Some(time) = self.time.filter(|_| event.time_is_ours) {
            event.time = time;
            event.time_is_ours = false;
        }
        properties::attach(event, &self.others, false, bytes_max);
    }
}

fn is_printable(text: &str) -> bool {
    !text.contains(char::is_control)
}
