//! Decides whether an event shows that its device is alive. `[pure]`
//!
//! Any event does, even one without readings, unless somebody else wrote it to say that the device is gone.
//! A hint is enough here, because doubt must not end a silence. Only a [`crate::series::Death`] also ends values.

use super::sample::Sample;
use crate::series::{Definition, EventView, Value};

/// The states with which wills and hubs announce a device's end, as Zigbee2MQTT, Tasmota and Homie do.
const GONE_STATES: [&str; 5] = ["offline", "lost", "disconnected", "unavailable", "dead"];
/// The ends of the event types that do the same, in Sparkplug and ThingsBoard.
const GONE_TYPES: [&str; 2] = ["death", "disconnect"];

/// `samples` are the event's readings, each with the name of its series.
pub(super) fn is_sign_of_life<'s>(
    event: &EventView<'_>,
    mut samples: impl ExactSizeIterator<Item = (&'s str, &'s Sample)>,
) -> bool {
    if event.is_modbus_poll() {
        return samples.any(|(_, sample)| sample.value(&Definition::default()) != Value::Missing);
    }
    let ty = event.ty.to_ascii_lowercase();
    if GONE_TYPES.iter().any(|end| ty.ends_with(end)) {
        return false;
    }
    samples.len() == 0 || !samples.all(|(series, sample)| says_gone(series, sample))
}

fn says_gone(series: &str, sample: &Sample) -> bool {
    // Shelly's will is `false` on the topic `online`.
    let is_not_online = series.ends_with("online") && sample.text == "false";
    is_not_online || GONE_STATES.iter().any(|state| sample.text.eq_ignore_ascii_case(state))
}
