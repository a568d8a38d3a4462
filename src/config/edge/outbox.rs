//! The `[outbox]` section: the disk queue of the gateway.

use std::path::PathBuf;
use std::time::Duration;

use crate::syntax::table::{key, section};
use crate::syntax::units::{GIB, KIB, MIB, TIB};
use crate::syntax::value_types::{FilePath, Flag, OneOf, Optional, Size, Time};

section! {
    /// `[outbox]`: the disk queue that holds events until the broker has confirmed them.
    "outbox" => Outbox {
        /// Maximum disk space for all lanes together. Each lane's `on_full` decides what happens when it is used up.
        max_bytes: u64 = 2 * GIB, key(Size(16 * MIB, 64 * TIB));
        /// When an event is acknowledged to its sender.
        /// "disk": after fdatasync has returned. Acknowledged events survive a power cut.
        /// "os": once the operating system has the data. Events survive kill -9 but not a power cut. After a power
        /// cut the real loss is unknown, so up to 200,000 events are reported as lost for each lane that received
        /// events since startup.
        durability: Durability = Durability::Disk,
            key(OneOf(&[("disk", Durability::Disk), ("os", Durability::Os)]));
        /// Maximum size of one event as stored on disk. The broker accepts messages of up to 5 MiB by default. If
        /// Pulsar's `maxMessageSize` is lower, events that exceed it become dead letters.
        max_event: u64 = 4 * MIB, key(Size(KIB, 4 * MIB));
        /// Compress events on disk with zstd. Similar readings shrink to a fifth or less, which also reduces flash
        /// wear.
        compress: bool = false, key(Flag);
        /// File with the keys for encrypting events on disk (ChaCha20-Poly1305). `tidegate keys outbox FILE` creates
        /// the file or adds a key. Keep a backup: the events cannot be read without it. See docs/how-to/operations.md
        /// for what is encrypted.
        key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/tls/outbox.key\"");
        /// How long a commit waits for more events before it writes to disk. Every commit writes several disk blocks,
        /// so if events arrive one at a time, a wait of one second avoids most of the wear on an SD card.
        /// Acknowledgments to devices are delayed by the same time. It also applies to MQTT sessions and retained
        /// messages. See docs/explanation/sizing.md.
        commit_wait: Duration = Duration::ZERO, key(Time(Duration::ZERO, Duration::from_secs(10)));
        /// How long duplicates are detected. An event with the same subject, source, ID and content as an earlier one
        /// is not stored again, and gets the same response. "0s" disables deduplication.
        dedup_window: Duration = Duration::from_secs(600), key(Time(Duration::ZERO, Duration::from_secs(86_400)));
        /// How long events stay on disk after their delivery, so that a server that has lost them gets them again. They
        /// use at most half of `max_bytes`, and yield to anything that needs the space. Whoever steals the disk can read
        /// them unless `key_file` is set. With "0s", only the newest few megabytes stay.
        keep_delivered: Duration = Duration::from_secs(7 * 86_400),
            key(Time(Duration::ZERO, Duration::from_secs(3650 * 86_400)));
    }
}

impl Outbox {
    /// Disk space for dead letters, in addition to `max_bytes`. It holds four events of the largest size, and the
    /// operator retries or drops them long before it is used up.
    pub const DEAD_LETTER_BYTES_MAX: u64 = 16 * MIB;
}

/// The point at which an event is acknowledged to its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After fdatasync has returned. The event survives a power cut.
    Disk,
    /// Once the operating system has the data. The event survives kill -9 but not a power cut.
    Os,
}
