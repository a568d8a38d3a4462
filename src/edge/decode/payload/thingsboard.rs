//! Splits a message of ThingsBoard's gateway API into one event for each device that it names. [pure]
//!
//! Telemetry and attributes are a JSON object with one member for each device. The topics `connect` and `disconnect`
//! name one device, in the member `device`.

use serde::de::{self, Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::json::{Result, too_large};
use super::{EVENTS_MAX, MessageContext, with_json};
use tidegate_common::event::{Event, record};

pub(super) fn events(raw: &Event, context: &MessageContext<'_>, bytes_max: usize) -> Result<Vec<Event>> {
    let mut parser = serde_json::Deserializer::from_slice(&raw.data);
    let members = parser.deserialize_map(Members).and_then(|members| parser.end().map(|()| members));
    let mut devices = members.map_err(|e| format!("{e}; send a JSON object with at most {EVENTS_MAX} devices"))?;
    if matches!(context.message.topic.rsplit('/').next(), Some("connect" | "disconnect")) {
        let member = devices.iter().find(|(name, _)| name == "device");
        let name: Option<String> = member.and_then(|(_, json)| serde_json::from_slice(json).ok());
        devices = name.map(|name| (name, &raw.data[..])).into_iter().collect();
    }
    let (mut events, mut bytes) = (Vec::new(), 0);
    for (mut device, json) in devices {
        (context.confine)(&mut device);
        let id = format!("{}.{}", raw.id, events.len() + 1);
        let event = Event { id, subject: Some(device), ..with_json(raw, json.to_vec(), None) };
        event.check()?;
        bytes += record::encoded_len(&event);
        if bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
        events.push(event);
    }
    // The last event keeps the message's ID, by which the broker finds a stored QoS 2 message after a restart.
    events.last_mut().ok_or("the message names no device; name at least one")?.id.clone_from(&raw.id);
    Ok(events)
}

/// Reads the names and JSON texts of an object's members, in their order and with repeated names.
struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Vec<(String, &'de [u8])>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> std::result::Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &'de RawValue>()? {
            if members.len() == EVENTS_MAX {
                return Err(de::Error::custom("too many devices"));
            }
            members.push((name, value.get().as_bytes()));
        }
        Ok(members)
    }
}
