//! The `[[sink]]` table that publishes events to an MQTT broker, and its rules.

use std::path::PathBuf;

use super::Cloud;
use tidegate_config::shared::rules::check_readable;
use tidegate_config::syntax::names::LANE_NAME;
use tidegate_config::syntax::reader::{ConfigReader, KeyPath};
use tidegate_config::syntax::table::{key, section};
use tidegate_config::syntax::urls::{MQTT_URL, is_loopback};
use tidegate_config::syntax::value_error::ValueError;
use tidegate_config::syntax::value_types::{FilePath, Optional, Text, ValueType};

const TEMPLATE_BYTES_MAX: usize = 256;

section! {
    /// `[[sink]]`: publishes each event to an existing MQTT 5.0 broker, at least once and in order. It keeps no events,
    /// so add it after another sink. See docs/reference/sinks.md.
    "sink" => MqttSink {
        /// Unique name of the sink. A renamed sink starts over with the events that Pulsar still retains.
        name: String = NAME.into(), key(LANE_NAME);
        /// Address of the MQTT broker: `mqtt://host:port`, or `mqtts://host:port` for TLS.
        url: String = String::new(), key(MQTT_URL).required().example("\"mqtt://127.0.0.1:1883\"");
        /// Template for the topic. It can contain {gateway}, {lane}, {device} and {type}.
        topic: String = "tidegate/{gateway}/{device}/{type}".into(), key(TopicTemplate);
        /// User name for logging in to the MQTT broker.
        user_name: Option<String> = None, key(Optional(Text(1024))).example("\"tidegate\"");
        /// File that contains the password, reread for every connection.
        password_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/mqtt\"");
        /// PEM file with the CA certificates used to verify an `mqtts://` broker. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// PEM file with the TLS client certificate to present to the MQTT broker.
        certificate_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/mqtt.pem\"");
        /// PEM file with the private key for `certificate_file`.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/mqtt.key\"");
        /// Directory for the checkpoint.
        dir: PathBuf = Cloud::default().checkpoint_dir(NAME),
            key(FilePath).default_note("`sink-NAME` in `cloud.data_dir`").example("\"/srv/mqtt-checkpoint\"");
    }
}

/// Default name of the sink, and its `kind`.
pub(super) const NAME: &str = "mqtt";

/// Value type for a topic name with placeholders.
struct TopicTemplate;

impl MqttSink {
    pub const PLACEHOLDERS: [&str; 4] = ["{gateway}", "{lane}", "{device}", "{type}"];

    /// Returns whether MQTT 5.0 §1.5.4 and §4.7.1 let a broker reject a topic name that has `character`.
    pub fn is_forbidden_in_topic(character: char) -> bool {
        let code = u32::from(character);
        let is_noncharacter = (0xFDD0..=0xFDEF).contains(&code) || code & 0xFFFE == 0xFFFE;
        matches!(character, '+' | '#') || character.is_control() || is_noncharacter
    }
}

impl ValueType for TopicTemplate {
    type Value = String;

    fn expected(&self) -> String {
        "a topic such as \"plant/{gateway}/{device}\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        if text.is_empty() || text.len() > TEMPLATE_BYTES_MAX {
            return Err(self.invalid(text, &format!("does not have 1 to {TEMPLATE_BYTES_MAX} bytes")));
        }
        if let Some(character) = text.chars().find(|character| MqttSink::is_forbidden_in_topic(*character)) {
            return Err(self.invalid(text, &format!("has {character:?}, which a topic name cannot have")));
        }
        let rest = MqttSink::PLACEHOLDERS.iter().fold(text.to_owned(), |rest, known| rest.replacen(known, "", 1));
        if rest.contains(['{', '}']) {
            let remedy = "use {gateway}, {lane}, {device} and {type}, each at most once";
            return Err(ValueError::quoting(text, "has an unknown or repeated placeholder", remedy));
        }
        Ok(text.to_owned())
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

pub(super) fn check(sink: &MqttSink, index: usize, reader: &mut ConfigReader<'_>) {
    let key = |name| KeyPath::in_table::<MqttSink>(index, name);
    check_readable(key("password_file"), sink.password_file.as_deref(), reader);
    check_readable(key("ca_file"), sink.ca_file.as_deref(), reader);
    check_readable(key("certificate_file"), sink.certificate_file.as_deref(), reader);
    check_readable(key("key_file"), sink.key_file.as_deref(), reader);
    let is_plain = sink.url.starts_with("mqtt://");
    if sink.password_file.is_some() && sink.user_name.is_none() {
        reader.error(key("password_file"), "has no user; write user_name as well");
    }
    if sink.password_file.is_some() && is_plain && !is_loopback(&sink.url) {
        reader.warn(key("password_file"), format!("goes to {} unencrypted; write mqtts:// to use TLS", sink.url));
    }
    if sink.certificate_file.is_some() != sink.key_file.is_some() {
        let given = if sink.key_file.is_some() { "key_file" } else { "certificate_file" };
        reader.error(key(given), "certificate_file and key_file belong together; write both");
    }
    if is_plain && (sink.ca_file.is_some() || sink.certificate_file.is_some()) {
        reader.error(key("url"), "has no TLS, but files for it are given; write mqtts://");
    }
    if index == 0 {
        let text = "makes MQTT the first sink, which the audit and the live stream follow, although it keeps no \
                    events; put a [[sink]] with kind = \"files\" before it";
        reader.warn(key("kind"), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_template_has_known_placeholders_and_no_wildcards() {
        assert!(TopicTemplate.parse_text("Kühlhaus 1/{lane}/{gateway}-{device}/{type}").is_ok());
        for text in ["", "a/+", "a/#", "a\n", "a\u{ffff}", "{site}", "{device", "{device}/{device}"] {
            assert!(TopicTemplate.parse_text(text).is_err(), "{text:?}");
        }
    }
}
