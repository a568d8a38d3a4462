//! The `[[summary]]` tables of `edge.toml`. `tidegate_readings` has the meaning of a summary.

use std::time::Duration;

use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::units::format_duration;
use crate::syntax::value_types::{Text, Time};
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::duration::signed_millis;
use tidegate_readings::summaries::Window;

section! {
    /// `[[summary]]`: keeps the events of some devices on the gateway, and delivers one summary per device and window in
    /// their place. The first table that matches a device applies. See docs/reference/summaries.md.
    "summary" => Summary {
        /// The devices to sum up. `*` matches any characters.
        device: String = "*".into(), key(Text(256));
        /// The length of a window, in whole seconds that divide an hour. Windows start on the clock's boundaries.
        every: Duration = Duration::from_secs(900), key(Time(Duration::from_secs(1), Duration::from_secs(3600)));
    }
}

impl Summary {
    /// Returns the table's line for `tidegate config check`.
    pub(super) fn describe(&self) -> String {
        format!("summary of {}: every {}", self.device, format_duration(self.every))
    }
}

pub(super) fn check(tables: &[Summary], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Summary>() {
        return;
    }
    for (index, table) in tables.iter().enumerate() {
        if !Window::is_valid_length(signed_millis(table.every)) {
            let text = "does not divide an hour into whole seconds; write one such as 10s, 1min, 5min, 15min or 1h";
            reader.error(KeyPath::in_table::<Summary>(index, "every"), text);
        }
        // A `*` in the later pattern can only be matched by another `*`.
        if let Some(earlier) = tables[..index].iter().find(|earlier| matches(&earlier.device, &table.device)) {
            let text = format!(
                "can never match: the earlier table for {:?} takes all of its devices; move this one before it",
                earlier.device
            );
            reader.error(KeyPath::in_table::<Summary>(index, "device"), text);
        }
    }
}
