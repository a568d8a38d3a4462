//! The `[cloud]` section: the data directory, and the directories that are in it by default.

use std::path::PathBuf;

use super::{Broker, CloudConfig, FilesSink, Sink};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::value_types::FilePath;

section! {
    /// `[cloud]`: the data directory of this process.
    "cloud" => Cloud {
        /// Directory for all persistent data: the file `local.token`, snapshots that speed up a start, and by default
        /// the stored events, the history and the embedded broker's messages. Models are here while they are uploaded
        /// and verified, so allow space for eight of `models.max_bytes`.
        data_dir: PathBuf = "./tidegate-cloud-data".into(), key(FilePath);
    }
}

impl Cloud {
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
    let broker_key = KeyPath::of::<Broker>("dir");
    if !reader.is_set(broker_key) {
        config.broker.dir = config.cloud.broker_dir();
    }
    for (index, sink) in config.sinks.iter_mut().enumerate() {
        let sink_key = KeyPath::in_table::<FilesSink>(index, "dir");
        if reader.is_set(sink_key) {
            continue;
        }
        match sink {
            Sink::Files(files) => files.dir = config.cloud.events_dir(),
            Sink::Mqtt(mqtt) => mqtt.dir = config.cloud.checkpoint_dir(&mqtt.name),
            Sink::Postgres(_) | Sink::ClickHouse(_) => {}
        }
    }
}
