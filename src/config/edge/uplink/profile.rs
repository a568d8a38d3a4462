//! Applies `uplink.profile`, which chooses the defaults of the keys that decide what a link costs. `[pure]`

use std::time::Duration;

use crate::edge::{Profile, Uplink};
use crate::syntax::reader::{ConfigReader, KeyPath};

/// Gives the profile's values to the keys that no file, document or variable sets.
pub(crate) fn apply(uplink: &mut Uplink, reader: &ConfigReader<'_>) {
    if uplink.profile != Profile::Metered {
        return;
    }
    let set_default = |key, value: &mut Duration, seconds| {
        if !reader.is_set(KeyPath::of::<Uplink>(key)) {
            *value = Duration::from_secs(seconds);
        }
    };
    set_default("linger", &mut uplink.linger, 60);
    // Carriers forget an idle TCP connection after four minutes or more.
    set_default("keep_alive", &mut uplink.keep_alive, 200);
    set_default("retry_max", &mut uplink.retry_max, 900);
    set_default("heartbeat_interval", &mut uplink.heartbeat_interval, 1800);
}
