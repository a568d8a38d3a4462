//! The parts of an event from which its readings are made, and the time at which each reading lies. `[pure]`
//!
//! A reading lies at the time that its device states. It lies at its arrival on the gateway only if the stated time
//! cannot be right: before 2001, or later than that arrival.

use std::borrow::Cow;

use serde::{Deserialize, Deserializer};

use super::death::{END, End};
use super::json::{Text, text};
use tidegate_common::event::data::{DECODE_ERROR, Data, Readable};
use tidegate_common::event::time::{CLOCK_CORRECTED, CLOCK_UNCERTAIN};
use tidegate_common::event::{EventRef, Timestamp};
use tidegate_common::sys::clock::SKEW_MS_MAX;

/// The start of 2001, in Unix milliseconds. An earlier time comes from a clock that was never set.
pub const SET_CLOCK_MS_MIN: i64 = 978_307_200_000;

/// The attribute that marks the events of an import. See [`EventView::is_imported`].
pub const IMPORTED: &str = "tgimported";

/// An event, wherever it is stored. An attribute that it lacks is empty.
#[derive(Clone, Copy, Debug)]
pub struct EventView<'e> {
    pub ty: &'e str,
    pub source: &'e str,
    /// The subject, or the source if there is none.
    pub device: &'e str,
    pub time: Timestamp,
    pub content_type: &'e str,
    pub extensions: &'e Extensions<'e>,
    /// The data as JSON text, or `None` if it is binary.
    pub data: Option<&'e str>,
}

/// The extension attributes that affect readings. docs/reference/history.md describes them.
#[derive(Debug, Default, Deserialize)]
#[serde(bound(deserialize = "'de: 'e"))]
pub struct Extensions<'e> {
    /// The component of an Azure device that has sent the event.
    pub component: Option<Text<'e>>,
    pub decodeerror: Option<Text<'e>>,
    pub mqtttopic: Option<Text<'e>>,
    pub tgclock: Option<Text<'e>>,
    /// The name of an [`End`].
    pub tgend: Option<Text<'e>>,
    pub tgheld: Option<Text<'e>>,
    pub tgimported: Option<Text<'e>>,
    pub tgmodel: Option<Text<'e>>,
    /// The time that the gateway's clock showed, if it was corrected.
    pub tgoriginaltime: Option<Text<'e>>,
    /// When the gateway received the event, if that was far from the event's own time.
    #[serde(default, deserialize_with = "time_or_none")]
    pub tgreceived: Option<Timestamp>,
    pub tgscore: Option<Text<'e>>,
    /// The name that a mapping has given to the event's series.
    pub tgseries: Option<Text<'e>>,
    pub tgshadowmodel: Option<Text<'e>>,
    pub tgshadowscore: Option<Text<'e>>,
    /// A JSON object with the units of some of the event's values.
    pub tgunits: Option<Text<'e>>,
    /// A JSON array of pointers to the fields from which a mapping has taken names or the time.
    pub tgusedfields: Option<Text<'e>>,
    /// The length of the windows in seconds, on a summary and on the raw events that it stands for.
    pub tgwindow: Option<Text<'e>>,
}

/// The effect that a wrong clock has had on the time of a reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeQuality {
    /// The gateway's clock was wrong, and the gateway has corrected the time.
    Corrected,
    /// The time comes from a wrong clock, and nobody knows the right one.
    Uncertain,
    /// The device's clock was wrong, so the reading lies at its arrival on the gateway.
    Arrival,
}

/// Decides where the readings of one event lie.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placement {
    event_time: Timestamp,
    received: Option<Timestamp>,
    gateway_quality: Option<TimeQuality>,
}

/// Passes an event on a gateway to `visit`, as the cloud will read it.
pub fn with_view<T>(event: &EventRef<'_>, visit: impl FnOnce(&EventView<'_>) -> T) -> T {
    let readable = Readable::new(event.datacontenttype, event.data);
    let data = match readable.data() {
        Data::Json(json) => Some(Cow::Borrowed(json)),
        Data::Text(text) => Some(Cow::Owned(serde_json::Value::from(text).to_string())),
        Data::Empty | Data::Binary(_) => None,
    };
    visit(&EventView {
        ty: event.ty,
        source: event.source,
        device: event.key(),
        time: event.time,
        content_type: event.datacontenttype.unwrap_or_default(),
        extensions: &event.extensions().collect::<Extensions<'_>>(),
        data: data.as_deref(),
    })
}

impl EventView<'_> {
    /// Returns `false` for Tidegate's own events, such as probes. Rules, charts and exports skip them.
    ///
    /// A model's alarm is about its device, whatever its type. The databases' `readings.sql` have the same rule.
    pub fn is_about_device(&self) -> bool {
        !self.ty.starts_with("tidegate.") || self.is_alarm()
    }

    /// Returns whether a gateway's model has raised this event as an alarm.
    pub fn is_alarm(&self) -> bool {
        let origin = self.source.strip_prefix("/gateways/").and_then(|rest| rest.split('/').nth(1));
        self.extensions.tgmodel.is_some() && origin == Some("models")
    }

    /// Returns the name of the model that has scored the event or raised it, or an empty text.
    pub(crate) fn model_name(&self) -> &str {
        text(&self.extensions.tgmodel).split('@').next().unwrap_or_default()
    }

    /// Returns whether the gateway has written this event for a poll. It does so also if the device does not answer.
    pub(crate) fn is_modbus_poll(&self) -> bool {
        self.source.strip_prefix("/gateways/").is_some_and(|rest| rest.split('/').nth(1) == Some("modbus"))
    }

    /// Returns whether a Modbus device with `may_sleep` has not answered. Any other poll without values names an error.
    pub(crate) fn is_sleep(&self) -> bool {
        self.data == Some("{}") && self.is_modbus_poll() && self.extensions.decodeerror.is_none()
    }

    /// Returns whether the event comes from a file of old readings. Charts and exports have those, but they say nothing
    /// about the present. They never pass through a gateway.
    pub fn is_imported(&self) -> bool {
        self.extensions.tgimported.is_some()
    }

    /// Returns whether the gateway has held the event's message before it was allowed. It is no sign of life.
    pub fn is_held(&self) -> bool {
        self.extensions.tgheld.is_some()
    }

    /// Returns what the gateway has said that this event ends.
    pub fn end(&self) -> Option<End> {
        let Text(name) = self.extensions.tgend.as_ref()?;
        [End::Will, End::Emptied, End::Replaced].into_iter().find(|end| end.name() == name)
    }

    /// Returns the time by which the event is selected. Its readings lie there too, unless its data has other times.
    pub fn placed_time(&self) -> Timestamp {
        Placement::of(self).place(self.time).0
    }
}

impl<'e> FromIterator<(&'e str, &'e str)> for Extensions<'e> {
    /// Picks the attributes from pairs of name and value.
    fn from_iter<I: IntoIterator<Item = (&'e str, &'e str)>>(attributes: I) -> Self {
        let attributes: Vec<(&str, &str)> = attributes.into_iter().collect();
        let value = |name| attributes.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
        let text = |name| value(name).map(|value| Text(value.into()));
        Self {
            component: text("component"),
            decodeerror: text(DECODE_ERROR),
            mqtttopic: text("mqtttopic"),
            tgclock: text("tgclock"),
            tgend: text(END),
            tgheld: text("tgheld"),
            tgimported: text(IMPORTED),
            tgmodel: text("tgmodel"),
            tgoriginaltime: text("tgoriginaltime"),
            tgreceived: value("tgreceived").and_then(|time| Timestamp::parse(time).ok()),
            tgscore: text("tgscore"),
            tgseries: text("tgseries"),
            tgshadowmodel: text("tgshadowmodel"),
            tgshadowscore: text("tgshadowscore"),
            tgunits: text("tgunits"),
            tgusedfields: text("tgusedfields"),
            tgwindow: text("tgwindow"),
        }
    }
}

impl TimeQuality {
    /// Returns the word that exports use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Corrected => CLOCK_CORRECTED,
            Self::Uncertain => CLOCK_UNCERTAIN,
            Self::Arrival => "arrival",
        }
    }
}

impl Placement {
    pub(super) fn of(event: &EventView<'_>) -> Self {
        let gateway_quality = match text(&event.extensions.tgclock) {
            CLOCK_CORRECTED => Some(TimeQuality::Corrected),
            CLOCK_UNCERTAIN => Some(TimeQuality::Uncertain),
            _ => None,
        };
        Self { event_time: event.time, received: event.extensions.tgreceived, gateway_quality }
    }

    /// Returns the time of a reading for which the event states the time `stated`.
    pub(super) fn place(&self, stated: Timestamp) -> (Timestamp, Option<TimeQuality>) {
        if self.can_be_right(stated) {
            return (stated, self.gateway_quality);
        }
        let arrival = self.received.unwrap_or(self.event_time);
        if arrival.unix_ms() < SET_CLOCK_MS_MIN {
            return (stated, Some(TimeQuality::Uncertain));
        }
        // The readings of one event keep their distances, because the same clock has timed them.
        let distance_ns = stated.unix_ns().saturating_sub(self.event_time.unix_ns());
        let shifted = Timestamp::from_unix_ns(arrival.unix_ns().saturating_add(distance_ns));
        let time = if self.can_be_right(shifted) { shifted } else { arrival };
        match self.gateway_quality {
            Some(TimeQuality::Uncertain) => (time, self.gateway_quality),
            _ => (time, Some(TimeQuality::Arrival)),
        }
    }

    fn can_be_right(&self, time: Timestamp) -> bool {
        let is_ahead = self.received.is_some_and(|received| time.unix_ms() > received.unix_ms() + SKEW_MS_MAX);
        time.unix_ms() >= SET_CLOCK_MS_MIN && !is_ahead
    }
}

/// Another producer can put any text into the attribute, and that must not cost the event its readings.
fn time_or_none<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Timestamp>, D::Error> {
    let Text(time) = Text::deserialize(deserializer)?;
    Ok(Timestamp::parse(&time).ok())
}
