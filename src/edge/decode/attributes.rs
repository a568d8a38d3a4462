//! Keeps senders from setting the attributes that only the gateway sets, on every protocol. `[pure]`
//!
//! Such an attribute is renamed, so that its event is still stored and no value is lost.

use tidegate_common::event::data::DECODE_ERROR;
use tidegate_common::event::time::{CLOCK, ORIGINAL_TIME, RECEIVED_TIME, SENT_TIME, WINDOW};
use tidegate_common::event::{EXTENSIONS_MAX, Event, RESERVED_NAMES, content, trace};
use tidegate_readings::series::{END, IMPORTED};

pub use tidegate_readings::series::End;

/// Name of the extension attribute that holds the MQTT topic of the original message.
pub const TOPIC_EXTENSION: &str = "mqtttopic";

/// Name of the extension attribute that lists the fields from which a mapping takes names or the time, as a JSON array
/// of pointers. These fields give no readings.
pub const USED_FIELDS: &str = "tgusedfields";

/// Name of the extension attribute that marks the event of a message that was refused at first, and held.
pub const HELD: &str = "tgheld";

/// Attributes that only the gateway sets.
const GATEWAY_ATTRIBUTES: [&str; 25] = [
    HELD,
    TOPIC_EXTENSION,
    USED_FIELDS,
    IMPORTED,
    END,
    content::SERIES,
    content::RESPONSE_TOPIC,
    content::CORRELATION_DATA,
    content::CORRELATION_BASE64,
    content::OMITTED,
    content::MODEL,
    content::SCORE,
    content::SHADOW_MODEL,
    content::SHADOW_SCORE,
    content::RETAINED,
    SENT_TIME,
    CLOCK,
    ORIGINAL_TIME,
    RECEIVED_TIME,
    WINDOW,
    DECODE_ERROR,
    "tglane",
    "commandid",
    "commandname",
    "commandstatus",
];

/// Attributes with a defined meaning. A CloudEvent may set them, but a property with the same name may mean anything.
const DEFINED_ATTRIBUTES: [&str; 3] = [trace::TRACEPARENT, trace::TRACESTATE, content::EXPIRATION];

/// Maximum number of letters and digits taken from an MQTT property name for a CloudEvent attribute name.
///
/// This leaves room for [`USER_PREFIX`] and a number.
const NAME_CHARS_MAX: usize = 56;

/// Prefix for a name that is reserved or has no letters and digits.
const USER_PREFIX: &str = "user";

/// Says why `event` ends values, if it has room for one more attribute.
pub fn mark_end(event: &mut Event, end: End) {
    if event.extensions.len() < EXTENSIONS_MAX {
        event.extensions.push((END.to_owned(), end.name().to_owned()));
    }
}

/// Renames those of a sender's extension attributes that only the gateway may set.
pub fn rename_gateway_attributes(extensions: &mut [(String, String)]) {
    for at in 0..extensions.len() {
        if GATEWAY_ATTRIBUTES.contains(&extensions[at].0.as_str()) {
            let name = free_name(extensions, &extensions[at].0);
            extensions[at].0 = name;
        }
    }
}

/// Returns a valid attribute name for a property, which is not reserved and not yet in `extensions`.
pub fn free_name(extensions: &[(String, String)], property: &str) -> String {
    let letters = property.chars().filter(char::is_ascii_alphanumeric).take(NAME_CHARS_MAX);
    let mut stem: String = letters.map(|c| c.to_ascii_lowercase()).collect();
    let mut reserved = RESERVED_NAMES.iter().chain(&GATEWAY_ATTRIBUTES).chain(&DEFINED_ATTRIBUTES);
    if stem.is_empty() || reserved.any(|name| *name == stem) {
        stem.insert_str(0, USER_PREFIX);
    }
    let mut name = stem.clone();
    let mut number = 1;
    while GATEWAY_ATTRIBUTES.contains(&name.as_str()) || extensions.iter().any(|(taken, _)| *taken == name) {
        number += 1;
        name = format!("{stem}{number}");
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cloudevent_cannot_set_reserved_gateway_attributes() {
        let pairs = |first: &str| [(first, "1"), ("usertgscore", "2")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        let mut extensions = pairs("tgscore");
        rename_gateway_attributes(&mut extensions);
        assert_eq!(extensions, pairs("usertgscore2"));
    }
}
