//! Recognizes the events that declare a device dead, such as its MQTT will. `[pure]`
//!
//! A *death* ends the values of its device, as a null in each series would. Each series has a value again from its next
//! reading on. A reading with the same time as the death counts as earlier.

use super::json::{Object, text};
use super::{EventView, SCORE_PREFIX, SHADOW_SCORE_PREFIX, for_each_reading, prefix_from_attributes};

/// The states that declare a death. `disconnected` is not among them, because a charger says that about its cable.
const DEAD_STATES: [&str; 4] = ["offline", "unavailable", "lost", "dead"];
/// The types of the events that only say that their device is gone. A gateway writes the second when a hub has stopped.
const DISCONNECT_TYPES: [&str; 2] = ["thingsboard.disconnect", "hub.disconnect"];
/// The series that describe the whole device. `printer.status` describes only a part of it.
const PRESENCE_SERIES: [&str; 8] =
    ["lwt", "will", "state", "$state", "status", "availability", "availability.state", "connection"];
/// The series that is `false` or 0 in many wills, such as Shelly's. Behind a bridge, nothing else shows a will.
const ONLINE_SERIES: &str = "online";
/// How the IDs of Shelly's battery models start. They sleep between readings, so their will declares no death.
const SLEEPING_SHELLYS: [&str; 7] =
    ["shellyht", "shellyplusht", "shellyflood", "shellydw", "shellysmoke", "shellyplussmoke", "shellybutton"];
/// Longer data says more than that a device is gone.
const NOTICE_BYTES_MAX: usize = 48;

/// The attribute with the name of an [`End`].
pub const END: &str = "tgend";

/// The reason why an event ends values. Only the gateway knows it, because the data does not show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The event is an MQTT will (MQTT 5.0 §3.1.2.5), so its device is dead, whatever the payload says.
    Will,
    /// The event is an empty MQTT message, which may clear a retained one (MQTT 5.0 §3.3.1.3). It is a null in the series of its topic.
    Emptied,
    /// A new mapping stores the device's topics under another name, so the device is removed.
    Replaced,
}

impl End {
    pub fn name(self) -> &'static str {
        match self {
            Self::Will => "will",
            Self::Emptied => "emptied",
            Self::Replaced => "replaced",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Death {
    pub at_ms: i64,
    /// The name prefix of the series that lose their values. It is empty if the whole device has died.
    pub prefix: String,
    /// The series that has announced the death, if any. Its value holds.
    pub notice: Option<String>,
}

impl Death {
    /// The `notice` of a death that also removes its device.
    pub const REMOVAL: &str = "(removed)";

    /// Returns the death that `event` declares. Other events are ruled out without parsing their data.
    pub fn of(event: &EventView<'_>) -> Option<Self> {
        let data = event.data.unwrap_or_default();
        // A mapping can give a Sparkplug message another type.
        let message = event.ty.strip_prefix("sparkplug.").or_else(|| data.strip_prefix(r#"{"message":""#)?.get(..6));
        let (prefix, notice) = match message {
            Some("NDEATH") if is_outdated(data) => return None,
            Some("NDEATH") => (String::new(), None),
            Some("DDEATH") => (sparkplug_device_prefix(event)?, None),
            _ if event.end() == Some(End::Replaced) => (String::new(), Some(Self::REMOVAL.to_owned())),
            _ if event.end() == Some(End::Will) && !is_sleeping_model(event) => (String::new(), will_series(event)),
            _ if DISCONNECT_TYPES.contains(&event.ty) => (String::new(), None),
            _ if data == "{}" && event.is_modbus_poll() => (String::new(), None),
            _ if may_be_notice(event, data) => (String::new(), Some(notice_series(event)?)),
            _ => return None,
        };
        event.is_about_device().then(|| Self { at_ms: event.placed_time().unix_ms(), prefix, notice })
    }

    /// Returns the end of the fields of `object`, which was set to null. The device itself stays alive.
    pub fn of_object(object: &str, at_ms: i64) -> Self {
        Self { at_ms, prefix: format!("{object}."), notice: None }
    }

    /// Returns whether the death ends the value of `series`.
    pub fn ends(&self, series: &str) -> bool {
        series.starts_with(&self.prefix) && self.notice.as_deref() != Some(series)
    }
}

/// Returns whether the gateway has found that a Sparkplug will belongs to an earlier session of its node.
fn is_outdated(data: &str) -> bool {
    Object::parse(data).is_some_and(|message| message.get("is_outdated") == Some("true"))
}

fn sparkplug_device_prefix(event: &EventView<'_>) -> Option<String> {
    let decoded = event.data.and_then(Object::parse).and_then(|message| message.get_string("device"));
    // An empty payload is not decoded.
    let device = decoded.as_deref().or_else(|| Some(text(&event.extensions.mqtttopic).rsplit_once('/')?.1))?;
    let outer = prefix_from_attributes(event);
    let prefix = if outer.is_empty() { format!("{device}/") } else { format!("{outer}.{device}/") };
    (prefix.len() <= super::NAME_BYTES_MAX).then_some(prefix)
}

fn may_be_notice(event: &EventView<'_>, data: &str) -> bool {
    if data == "0" {
        return text(&event.extensions.mqtttopic).ends_with(ONLINE_SERIES);
    }
    if data.len() > NOTICE_BYTES_MAX || data.as_bytes().last().is_some_and(u8::is_ascii_digit) {
        return false;
    }
    let until_value = data.trim_end_matches(['}', '"', ' ', '\r', '\n']);
    let before_word = until_value.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let word = &until_value[before_word.len()..];
    if word == "false" {
        return [data, event.ty, text(&event.extensions.mqtttopic)].iter().any(|part| part.contains(ONLINE_SERIES));
    }
    is_one_of(word, &DEAD_STATES)
}

/// Returns the series of the event's only reading besides scores, if that says that the device is gone.
fn notice_series(event: &EventView<'_>) -> Option<String> {
    let mut readings = 0;
    let mut notice = None;
    for_each_reading(event, &mut |reading| {
        readings +=
            usize::from(![SCORE_PREFIX, SHADOW_SCORE_PREFIX].iter().any(|start| reading.series.starts_with(start)));
        let is_not_online =
            reading.series == ONLINE_SERIES && matches!(reading.text, "false" | "0") && !is_sleeping_model(event);
        if is_not_online || (is_one_of(reading.series, &PRESENCE_SERIES) && is_one_of(reading.text, &DEAD_STATES)) {
            notice = Some(reading.series.to_owned());
        }
    });
    notice.filter(|_| readings == 1)
}

/// Returns the series in which a will says that its device is gone. Scores come first, so it is the last one.
fn will_series(event: &EventView<'_>) -> Option<String> {
    let mut last = None;
    for_each_reading(event, &mut |reading| last = Some(reading.series.to_owned()));
    last
}

fn is_sleeping_model(event: &EventView<'_>) -> bool {
    let topic = text(&event.extensions.mqtttopic);
    SLEEPING_SHELLYS.iter().any(|model| topic.contains(model))
}

fn is_one_of(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}
