//! Fills in the topic template. `[pure]`
//!
//! Senders choose the names. A name must neither reach another level of the topic, nor make the broker disconnect.

use percent_encoding::percent_encode_byte;

use tidegate_cloud_config::MqttSink;
use tidegate_common::event::ATTRIBUTE_BYTES_MAX;

/// Stands for a name that the event lacks.
const NO_NAME: &str = "-";

/// The values of [`MqttSink::PLACEHOLDERS`].
pub struct Names<'n> {
    pub gateway: &'n str,
    pub lane: &'n str,
    pub device: &'n str,
    pub ty: &'n str,
}

pub fn fill(template: &str, Names { gateway, lane, device, ty }: Names<'_>) -> String {
    let mut topic = template.to_owned();
    for (placeholder, name) in MqttSink::PLACEHOLDERS.into_iter().zip([gateway, lane, device, ty]) {
        topic = topic.replace(placeholder, &escape(name));
    }
    topic
}

/// Cuts a name that is longer than any of a gateway, so that the topic stays below MQTT's 64 KiB.
fn escape(name: &str) -> String {
    if name.is_empty() {
        return NO_NAME.to_owned();
    }
    let mut escaped = String::new();
    for (_, character) in name.char_indices().take_while(|(offset, _)| *offset < ATTRIBUTE_BYTES_MAX) {
        let is_syntax = matches!(character, '/' | '$' | '%' | '{' | '}') || name == NO_NAME;
        if is_syntax || MqttSink::is_forbidden_in_topic(character) {
            escaped.extend(character.encode_utf8(&mut [0; 4]).bytes().map(percent_encode_byte));
        } else {
            escaped.push(character);
        }
    }
    escaped
}
