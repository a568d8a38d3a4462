//! Saves and restores snapshots of the reported state, so that a start verifies only the reports after that.
//!
//! Each partition of the reports has a file. A process reads all retained reports if it is missing or damaged, or if
//! the broker no longer has what it was made from. Only the file has the last report of a gateway that is long dead.

use std::io::{self, BufReader, BufWriter};
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::progress::Topic;
use super::replica::SharedState;
use crate::state::ControlState;
use crate::state::formats::report_snapshot::{Gateway, Snapshot};
use crate::state::reports::ReportedState;
use crate::state::rollout::GatewayName;
use tidegate_cloud_migrations::{self as migrations, Migration};
use tidegate_common::sys::state_file::{FormatError, StateFormat};
use tidegate_common::sys::{files, quarantine};
use tidegate_topics::Bookmark;

/// A snapshot is due after as many reports as a partition has gateways, but at least this many. Saving it then costs
/// about a tenth as much as verifying those reports.
const REPORTS_MIN: usize = 1000;

/// A snapshot is also due once a report has been unsaved for this long, so that it is saved long before it expires.
const UNSAVED_MAX: Duration = Duration::from_secs(3600);

/// The body is the output of [`encode`].
const FORMAT: StateFormat = StateFormat::new("reports", 1, u32::MAX as u64);

/// The reports of one partition that were read after its last snapshot.
#[derive(Clone, Copy)]
pub struct UnsavedReports {
    pub count: usize,
    pub last: Bookmark,
    /// When the first of them was read.
    pub since: Instant,
}

impl Snapshot {
    /// Takes a snapshot of the due partition with the most unsaved reports, and returns it with that partition.
    pub fn take_if_due(shared: &mut SharedState) -> Option<(usize, Self)> {
        // A process that cannot read the log or the keys has misjudged reports.
        let has_misjudged = shared.state.unknown_event.is_some() || shared.state.unsupported_record.is_some();
        if has_misjudged || !shared.progress.of(Topic::Reports).is_read {
            return None;
        }
        // In a fleet with several shards, new gateways never report to partition 0, so the gateways are in the others.
        let other_partitions = shared.progress.reports.len() - 1;
        let gateways_per_partition = shared.state.fleet.len() / other_partitions.max(1);
        let due = shared.unsaved_reports.iter().filter(|(_, unsaved)| {
            unsaved.count >= REPORTS_MIN.max(gateways_per_partition) || unsaved.since.elapsed() >= UNSAVED_MAX
        });
        let (&partition, &unsaved) = due.max_by_key(|(_, unsaved)| unsaved.count)?;
        shared.unsaved_reports.remove(&partition);
        Some((partition, Self::of(&shared.state, partition, unsaved.last)))
    }

    fn of(state: &ControlState, partition: usize, last_report: Bookmark) -> Self {
        let is_in_partition = |name: &GatewayName| state.members.shard(name).reports_partition() == partition;
        let gateway = |(name, reported): (&GatewayName, &ReportedState)| {
            let key = state.members.key(name)?.clone();
            let conflict = state.keys.conflict(name).cloned().map(Into::into);
            Some(Gateway { name: name.clone(), key, conflict, reported: reported.clone().into() })
        };
        Self {
            last_report,
            log: state.rollouts.log().map(str::to_owned),
            log_index: state.rollouts.index(),
            records: state.records,
            since_ms: state.fleet.since_ms(),
            gateways: state.fleet.after(None).filter(|(name, _)| is_in_partition(name)).filter_map(gateway).collect(),
            answers: state.answers.all().into_iter().filter(|(name, ..)| is_in_partition(name)).collect(),
        }
    }

    /// Returns whether the rollout log and the keys in `state` continue those that the snapshot was made with.
    pub fn fits(&self, state: &ControlState) -> bool {
        let is_same_log = self.log.is_none() || self.log.as_deref() == state.rollouts.log();
        is_same_log && self.log_index <= state.rollouts.index() && self.records <= state.records
    }

    /// Adds the gateways whose keys still count to `state`, and queues their progress for the audit.
    pub fn restore(self, state: &mut ControlState) {
        let mut gateways = Vec::new();
        for Gateway { name, key, conflict, reported } in self.gateways {
            let is_excluded_since = state.excluded_at.get(&name).is_some_and(|record| *record > self.records);
            if is_excluded_since || state.members.key(&name) != Some(&key) {
                continue;
            }
            if state.keys.check(&state.members, &name, &key, reported.last_seen_ms).is_ok() {
                if let Some(conflict) = conflict {
                    state.keys.restore_conflict(name.clone(), conflict.into());
                }
                state.progress.extend(reported.progress.iter().map(|lane| (name.to_string(), lane.clone())));
                gateways.push((name, reported.into()));
            }
        }
        state.fleet.restore(gateways, self.since_ms);
        for (gateway, id, part) in self.answers {
            if state.fleet.get(&gateway).is_some() {
                state.answers.add(gateway, id, part);
            }
        }
    }

    /// Adds the gateways that are offline, and of which the broker no longer has any report. For a snapshot whose own
    /// last report is gone.
    pub fn restore_expired(mut self, state: &mut ControlState, now_ms: u64, present_ms: u64) {
        self.gateways.retain(|Gateway { name, reported, .. }| {
            state.fleet.get(name).is_none() && now_ms.saturating_sub(reported.last_seen_ms) > present_ms
        });
        // The broker may have been restored, and the audit must not wait for events that it has lost.
        for gateway in &mut self.gateways {
            gateway.reported.progress.clear();
        }
        Self { since_ms: None, answers: Vec::new(), ..self }.restore(state);
    }

    /// Blocks on disk I/O.
    pub fn load(path: &Path) -> Option<Self> {
        // A file that cannot be used is kept. It may hold a report that the broker no longer retains.
        quarantine::load(path, FORMAT.file_bytes_max(), |file| {
            decode(FORMAT.decode(file)?, migrations::reports::snapshot).map_err(|_| FormatError::UnknownContent)
        })
    }

    /// The file is private, because answers hold the logs of gateways.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        if let Some(dir) = path.parent() {
            files::create_dir_durable(dir)?;
        }
        files::replace_private(path, &FORMAT.encode(&encode(self)?), 0o600)
    }
}

/// Returns compressed JSON with a checksum.
pub fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1)?;
    encoder.include_checksum(true)?;
    let mut json = BufWriter::new(encoder);
    serde_json::to_writer(&mut json, value)?;
    json.into_inner().map_err(io::IntoInnerError::into_error)?.finish()
}

/// Reads the output of [`encode`]. Only a snapshot that needs its `migration` is ever in memory as JSON.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], migration: Migration) -> io::Result<T> {
    match serde_json::from_reader(BufReader::new(zstd::Decoder::new(bytes)?)) {
        Ok(value) => Ok(value),
        Err(_) => Ok(migrations::read(&zstd::decode_all(bytes)?, migration)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::reports::keys::KeyConflict;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn snapshot_matches_its_sample() {
        let sample = Sample::named("report-snapshot.json");
        let mut snapshot = sample.check_state_file::<Snapshot>(FORMAT, Unknown::FieldsIgnored).remove(0);
        let restore = |gateway: Gateway| Gateway {
            conflict: gateway.conflict.map(|conflict| KeyConflict::from(conflict).into()),
            reported: ReportedState::from(gateway.reported).into(),
            ..gateway
        };
        snapshot.gateways = snapshot.gateways.into_iter().map(restore).collect();

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("reports");
        snapshot.save(&path).unwrap();
        assert_eq!(serde_json::to_value(Snapshot::load(&path)).unwrap(), sample.values()[1]);
    }

    #[test]
    fn snapshot_of_data_format_1_has_its_codes_and_episodes() {
        let old = &Sample::named("format-1/report-snapshot.json").values()[1];
        let snapshot: Snapshot = decode(&encode(old).unwrap(), migrations::reports::snapshot).unwrap();
        assert_eq!(snapshot.gateways.len(), old["gateways"].as_array().unwrap().len());
        let reported = &snapshot.gateways[0].reported;
        assert_eq!(reported.rejected.as_ref().unwrap().code, "outdated");
        assert_eq!(reported.decided.as_ref().unwrap().code, "", "a reason without a code");
        assert!(reported.is_too_old);
    }
}
