//! The `[commands]` section: commands and configuration for devices.

use std::time::Duration;

use crate::syntax::names::TopicFilter;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::units::{GIB, KIB, MIB, SECOND};
use crate::syntax::value_types::{Count, Size, Time};

section! {
    /// `[commands]`: commands and configuration for devices. The gateway stores them until the device receives them.
    "commands" => Commands {
        /// MQTT topic under which a device receives commands, with one subtopic per command. Must contain the level
        /// {device}.
        topic: String = "devices/{device}/commands".into(), key(TopicFilter);
        /// MQTT topic on which a device's configuration is published as a retained message. Must contain the level
        /// {device}.
        config_topic: String = "devices/{device}/config".into(), key(TopicFilter);
        /// Maximum number of pending commands per device.
        max_waiting: usize = 100, key(Count(1, 10_000));
        /// Maximum size of the pending commands of all devices together. They take up to six times as much disk space
        /// in gateway.data_dir/commands. One command may have 64 KiB, or 1/256 of this value if that is more.
        max_bytes: u64 = 16 * MIB, key(Size(64 * KIB, GIB));
        /// Maximum time that an HTTP long poll is held open.
        max_wait: Duration = Duration::from_secs(60), key(Time(SECOND, Duration::from_secs(3600)));
    }
}

impl Commands {
    /// Returns the maximum size of one command, which grows with `max_bytes` from 64 KiB to 4 MiB.
    pub fn max_command(&self) -> u64 {
        (self.max_bytes / 256).max(64 * KIB)
    }
}

/// Checks that each device has its own topics, and that the two topics do not overlap.
pub(super) fn check(commands: &Commands, reader: &mut ConfigReader<'_>) {
    for (key, topic) in [("topic", &commands.topic), ("config_topic", &commands.config_topic)] {
        if !topic.split('/').any(|level| level == "{device}") || topic.contains(['+', '#']) || topic.starts_with('$') {
            let text = format!("{topic:?} must have {{device}} as a level, no + or #, and not begin with $");
            reader.error(KeyPath::of::<Commands>(key), text);
        }
    }
    let after_command_topic = commands.config_topic.strip_prefix(commands.topic.as_str());
    let overlaps = after_command_topic.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    if overlaps {
        let text =
            format!("is below commands.topic, {:?}, where each level is a command; choose another", commands.topic);
        reader.error(KeyPath::of::<Commands>("config_topic"), text);
    }
}
