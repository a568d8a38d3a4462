//! Defines the keys of `cloud.toml` for history.
//!
//! History is derived from the event files of a sink. If no configured sink keeps all events in local files, a files
//! sink is added for that purpose. It is called the *copy*. With history off, it has only the episodes, for the alerts.

use std::path::PathBuf;
use std::time::Duration;

use super::{CloudConfig, FilesSink, Lane, Sink};
use tidegate_config::shared::EPISODES_LANE;
use tidegate_config::syntax::reader::{ConfigReader, KeyPath};
use tidegate_config::syntax::table::{key, section};
use tidegate_config::syntax::units::{DAY, GIB, MIB, TIB};
use tidegate_config::syntax::value_types::{FilePath, Flag, Optional, Size, Time};

/// Name of the sink that is the copy.
pub const COPY: &str = "history";
/// Time for which the copy keeps events.
const COPY_KEPT_FOR: Duration = Duration::from_secs(7 * 86_400);
/// Maximum size of the copy, unless `history.max_bytes` is set.
const COPY_BYTES_DEFAULT: u64 = 2 * GIB;

section! {
    /// `[history]`: the last values and the charts of devices, derived from the stored events. See
    /// docs/reference/history.md.
    "history" => History {
        /// Whether the control process keeps history, for which it reads every event. Alerts also work without it.
        enabled: bool = true, key(Flag);
        /// Directory for the history and the state of alerts.
        dir: Option<PathBuf> = None, key(Optional(FilePath))
            .default_note("`history` in `cloud.data_dir`")
            .example("\"/srv/history\"");
        /// How long the hourly values are kept. Quarter hours are kept for 31 days, and minutes for two.
        keep_for: Duration = 1830 * DAY, key(Time(DAY, 7300 * DAY));
        /// Maximum size of the history. It never takes more than a quarter of the disk space that nothing else uses. At
        /// its limit, the gateways that use most of it lose their oldest values.
        max_bytes: Option<u64> = None, key(Optional(Size(MIB, TIB)))
            .default_note("a quarter of the free disk space")
            .example("\"20GiB\"");
    }
}

impl CloudConfig {
    /// Returns the first sink that keeps all its events in local files. History reads that one.
    pub fn local_files(&self) -> Option<&FilesSink> {
        self.sinks.iter().find_map(|sink| match sink {
            Sink::Files(files) if files.bucket.is_none() => Some(files),
            _ => None,
        })
    }

    /// Returns the directory of history and alerts. A worker has none.
    pub fn history_dir(&self) -> Option<PathBuf> {
        self.local_files().map(|_| self.configured_history_dir())
    }

    pub fn stores(&self, sink: &Sink, lane: &Lane) -> bool {
        self.history.enabled || sink.name() != COPY || lane.name == EPISODES_LANE
    }

    /// Returns those of [`Self::all_lanes`] that `sink` stores.
    pub fn lanes_of(&self, sink: &Sink) -> Vec<Lane> {
        self.all_lanes().into_iter().filter(|lane| self.stores(sink, lane)).collect()
    }

    fn configured_history_dir(&self) -> PathBuf {
        self.history.dir.clone().unwrap_or_else(|| self.cloud.data_dir.join("history"))
    }
}

/// Adds the sink [`COPY`] if history or alerts need it.
pub(crate) fn add_copy(config: &mut CloudConfig, reader: &mut ConfigReader<'_>) {
    if let Some(index) = config.sinks.iter().position(|sink| sink.name() == COPY) {
        let text = "is the name of the copy that history keeps; choose another";
        reader.error(KeyPath::in_table::<FilesSink>(index, "name"), text);
        return;
    }
    if config.cloud.is_worker() || config.local_files().is_some() {
        return;
    }
    config.sinks.push(Sink::Files(FilesSink {
        name: COPY.into(),
        dir: config.configured_history_dir().join("events"),
        keep_for: Some(COPY_KEPT_FOR),
        max_bytes: Some(config.history.max_bytes.unwrap_or(COPY_BYTES_DEFAULT)),
        ..FilesSink::default()
    }));
}
