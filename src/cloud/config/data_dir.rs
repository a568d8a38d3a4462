//! The `[cloud]` section: the role, the data directory, and the directories that are in it by default.

use std::path::PathBuf;

use super::time_zone::ZoneName;
use super::{Broker, CloudConfig, FilesSink, Sink};
use tidegate_config::syntax::reader::{ConfigReader, KeyPath};
use tidegate_config::syntax::table::{key, section};
use tidegate_config::syntax::value_types::{FilePath, OneOf, Optional};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Control,
    Worker,
}

const ROLES: OneOf<Role> = OneOf(&[("control", Role::Control), ("worker", Role::Worker)]);

section! {
    /// `[cloud]`: the role, the data directory and the time zone of this process.
    "cloud" => Cloud {
        /// A fleet has one control process, which does everything. A worker only helps it to store into PostgreSQL or
        /// ClickHouse, and serves health, metrics and the live stream. See docs/how-to/large-fleets.md.
        role: Role = Role::Control, key(ROLES);
        /// Directory for all persistent data: the file `local.token`, snapshots that speed up a start, and by default
        /// the stored events, the history and the embedded broker's messages. Models are here while they are uploaded
        /// and verified, so allow space for eight of `models.max_bytes`.
        data_dir: PathBuf = "./tidegate-cloud-data".into(), key(FilePath);
        /// Time zone of the times in notifications. If not set, it is that of this machine.
        time_zone: Option<String> = None, key(Optional(ZoneName)).example("\"Europe/Berlin\"");
    }
}

impl Cloud {
    pub fn is_worker(&self) -> bool {
        self.role == Role::Worker
    }

    pub(super) fn broker_dir(&self) -> PathBuf {
        self.data_dir.join("broker")
    }

    pub(super) fn events_dir(&self) -> PathBuf {
        self.data_dir.join("events")
    }

    pub(super) fn checkpoint_dir(&self, sink: &str) -> PathBuf {
        self.data_dir.join(format!("sink-{sink}"))
    }
}

/// Gives the directories that are not set their default place in the data directory.
pub(super) fn resolve(config: &mut CloudConfig, reader: &ConfigReader<'_>) {
    if !reader.is_set(KeyPath::of::<Broker>("dir")) {
        config.broker.dir = config.cloud.broker_dir();
    }
    for (index, sink) in config.sinks.iter_mut().enumerate() {
        if reader.is_set(KeyPath::in_table::<FilesSink>(index, "dir")) {
            continue;
        }
        match sink {
            Sink::Files(files) => files.dir = config.cloud.events_dir(),
            Sink::Mqtt(mqtt) => mqtt.dir = config.cloud.checkpoint_dir(&mqtt.name),
            Sink::Postgres(_) | Sink::ClickHouse(_) => {}
        }
    }
}
