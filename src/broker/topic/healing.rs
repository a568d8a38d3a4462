//! Checks a topic's segments, heals those that are kept twice, and reports to the process's list of damage.

use std::io;
use std::path::Path;

use super::Topic;
use crate::entry::Offset;
use crate::log::{Inspection, Segment};
use crate::store::lock;
use tidegate_api::damage;
use tidegate_pulsar::names;

/// Returns the ledgers of the segments that match the predicate.
pub fn ledgers(topic: &Topic, is_wanted: impl Fn(&Segment) -> bool) -> Vec<u64> {
    topic.lock().log.segments.iter().filter(|segment| is_wanted(segment)).map(|segment| segment.ledger).collect()
}

/// Reads and heals one segment of a loaded topic, and returns the number of bytes that it has read. Blocks.
pub fn check_segment(topic: &Topic, ledger: u64) -> io::Result<u64> {
    // Only healing must exclude commits, so a lane's events never wait for the reading.
    let healing = topic.name.is_kept_twice().then(|| lock(&topic.files));
    let Some((segment, end)) = segment_of(topic, ledger) else { return Ok(0) };
    let found = Inspection::of(&segment, end)?;
    segment.set_suspect(false);
    let _files = healing.unwrap_or_else(|| lock(&topic.files));
    // Retention may have deleted the segment meanwhile.
    if segment_of(topic, ledger).is_none() {
        return Ok(0);
    }
    for path in segment.paths() {
        let healed = found.heal(&path);
        if found.lost > 0 && path == segment.path() {
            report_loss(topic, &path, found.lost);
        } else if let Err(error) = healed {
            let text = format!("only the other copy of {} is whole, and healing failed: {error}", topic.name);
            damage::report(&path, text, damage::REPAIR);
        } else if found.is_damaged(&path) {
            let text = format!("messages of {} were damaged or missing, and came from the other copy", topic.name);
            damage::healed(&path, text);
        } else {
            damage::clear(&path);
        }
    }
    Ok(segment.disk_bytes())
}

/// Returns the segment with the offset at which it ends.
fn segment_of(topic: &Topic, ledger: u64) -> Option<(Segment, Offset)> {
    let log = &topic.lock().log;
    let index = log.segments.binary_search_by_key(&ledger, |segment| segment.ledger).ok()?;
    Some((log.segments[index].clone(), log.end_of(index)))
}

pub(super) fn report_loss(topic: &Topic, file: &Path, entries: u64) {
    let text = format!("the broker has lost {entries} of the entries of {}", topic.name);
    let namespace = topic.name.namespace().rsplit('/').next().unwrap_or_default();
    if namespace == names::TELEMETRY && topic.name.index() >= 0 {
        let effect = "replays lack them, and gateways send again what \"tidegate audit\" counts as missing";
        let remedy = "check the disk and the audit, and then run \"tidegate backup repair --accept-loss\"";
        damage::report(file, format!("{text}; {effect}"), remedy);
    } else if namespace == names::REPORTS || namespace.starts_with(names::CONTROL) {
        let effect = "state is sent again, but a command or its answer may be lost";
        let remedy = "check the disk, and then run \"tidegate backup repair --accept-loss\"";
        damage::report(file, format!("{text}; {effect}"), remedy);
    } else {
        damage::report(file, text, crate::ACCEPT_LOSS);
    }
}
