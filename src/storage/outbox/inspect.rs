//! Inspects an outbox that is not in use, and prepares its keys for startup.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::block_index::BlockIndex;
use super::codec::Codec;
use super::dead_letters::DeadLetterDir;
use super::keys::KeyId;
use super::lane::TOP_DEVICES;
use super::lane_scan::{LaneScan, scan_lane};
use super::loss_log::{Loss, LossReason};
use super::metadata::{Identity, RoutesFile, is_damage, read_runs};
use super::segment::SPARE;
use super::usage::{LaneUsage, SegmentUsage};
use super::{DIR, LaneStatus, OpenError, Wear, segment};
use tidegate_common::sys::files::{DirLock, LockHolder};
use tidegate_common::sys::quarantine;
use tidegate_config::RAW_LANE;

#[derive(Clone, Debug)]
pub struct Inspection {
    /// The random ID that the outbox was given when it was created, or `None` if there is no outbox yet.
    pub incarnation: Option<String>,
    pub lanes: Vec<InspectedLane>,
    /// Disk write statistics of the gateway's last run.
    pub wear: Option<Wear>,
}

#[derive(Clone, Debug)]
pub struct InspectedLane {
    pub status: LaneStatus,
    /// Number of segments (sled databases) on disk.
    pub segments: usize,
    /// Number of lost events in the part of the lane that Pulsar has not confirmed yet.
    pub lost: u64,
}

/// Returns whether `data_dir` contains an outbox. Fails if this user cannot read the directory.
pub(super) fn exists(data_dir: &Path) -> Result<bool, OpenError> {
    match fs::metadata(data_dir.join(DIR)) {
        Ok(found) => Ok(found.is_dir()),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        Err(e) => {
            let remedy = "run this as root or as the gateway's user";
            Err(OpenError(format!("cannot read {}: {e}; {remedy}", data_dir.display())))
        }
    }
}

/// Summarizes the outbox under `data_dir` without changing it. Fails if a running process owns it.
pub fn inspect(data_dir: &Path) -> Result<Inspection, OpenError> {
    let dir = data_dir.join(DIR);
    let none = Inspection { incarnation: None, lanes: Vec::new(), wear: None };
    if !exists(data_dir)? {
        return Ok(none);
    }
    // Reading needs no lock, but concurrent changes by a running process would make the result wrong.
    let _lock = if data_dir.join("lock").exists() { claim(data_dir)? } else { None };
    let Some(identity) = Identity::read(&dir)? else {
        return Ok(none);
    };
    let letters = DeadLetterDir::of(data_dir, Codec::default()).list().unwrap_or_default();
    let mut lanes = Vec::new();
    for name in lane_names(&dir) {
        let mut found = lane(&name, &scan_named_lane(&dir, &name, &identity)?);
        found.status.dead_letters = letters.iter().filter(|l| l.lane == name).count() as u64;
        lanes.push(found);
    }
    Ok(Inspection { incarnation: Some(identity.incarnation), lanes, wear: Wear::of_last_run(data_dir) })
}

/// Returns the gateway's latest name if it was ever connected to a broker. The gateway may be running.
pub fn delivered_as(data_dir: &Path) -> Option<String> {
    let dir = data_dir.join(DIR);
    let connected =
        lane_names(&dir).into_iter().map(|name| dir.join(name)).filter(|lane| RoutesFile::in_lane(lane).exists());
    connected.filter_map(|lane| read_runs(&lane).pop()).map(|run| run.gateway).next()
}

/// Locks `data_dir` against other processes. Returns `None` if no process is using it but this user cannot write to it,
/// as with a read-only copy.
fn claim(data_dir: &Path) -> Result<Option<DirLock>, OpenError> {
    let lock = DirLock::claim(data_dir);
    let is_taken = match &lock {
        Ok(lock) => lock.is_none(),
        // A user who cannot take the lock can still see which process holds it.
        Err(_) => matches!(LockHolder::of(data_dir), Ok(LockHolder::Process(_))),
    };
    if is_taken {
        let remedy = "to query that process, pass its configuration file with --config and omit --data-dir";
        return Err(OpenError(format!("{} is in use by another running process; {remedy}", data_dir.display())));
    }
    Ok(lock.ok().flatten())
}

fn scan_named_lane(dir: &Path, name: &str, identity: &Identity) -> Result<LaneScan, OpenError> {
    let path = dir.join(name);
    scan_lane(&path, identity.tag(name))
        .map_err(|e| OpenError(format!("cannot read lane {name} in {}: {e}", path.display())))
}

fn lane(name: &str, found: &LaneScan) -> InspectedLane {
    let mut cursor = found.cursor();
    let mut loss_log = found.loss_log.0.clone();
    for (gap, _) in &found.lost {
        cursor.lose(*gap);
        loss_log.add(Loss::all(*gap, LossReason::Damaged, 0));
    }
    let lane_usage = LaneUsage::default();
    let seals = found.segments.iter().filter_map(|segment| segment.summary.as_ref());
    let _held: Vec<SegmentUsage> =
        seals.map(|summary| SegmentUsage::restore(&lane_usage, summary.holdings.clone())).collect();
    let waiting = found.segments.iter().filter_map(|s| s.summary.as_ref().map(|summary| (s.first, summary)));
    let waiting: Vec<_> = waiting.filter(|(_, summary)| summary.last > cursor.confirmed()).collect();
    let absent: u64 = waiting.iter().map(|(first, summary)| summary.absent_after(*first, cursor.confirmed())).sum();
    let disk_bytes = found.segments.iter().map(|s| s.disk).sum();
    let mut status = LaneStatus {
        lane: name.to_owned(),
        run: None,
        last: found.last,
        confirmed: cursor.confirmed(),
        backlog_events: cursor.waiting(found.last).saturating_sub(absent),
        backlog_bytes: waiting.iter().map(|(first, summary)| summary.payload_after(*first, cursor.confirmed())).sum(),
        oldest_ms: waiting
            .first()
            .map(|(_, summary)| found.backlog_start.map_or(summary.oldest_ms, |start| start.accepted_ms)),
        disk_bytes,
        dead_letters: 0,
        largest_devices: lane_usage.top_devices(TOP_DEVICES, disk_bytes),
        refusing: None,
        refused_sender: None,
        lost: loss_log.totals(),
    };
    let lost = found.last.saturating_sub(cursor.confirmed()) - status.backlog_events;
    if name == RAW_LANE {
        // Raw events wait for no delivery.
        status = LaneStatus { backlog_events: 0, backlog_bytes: 0, oldest_ms: None, ..status };
    }
    InspectedLane { status, segments: found.segments.len(), lost }
}

/// Records which encryption keys the outbox uses.
///
/// Fails if `codec` cannot decrypt the undelivered events or the dead letters.
pub fn prepare_keys(
    dir: &Path,
    identity: &mut Identity,
    codec: &Codec,
    letters: &DeadLetterDir,
) -> Result<(), OpenError> {
    if codec.is_plain() && identity.keys.is_empty() {
        return Ok(());
    }
    let known: Vec<KeyId> = codec.keys().collect();
    let gone: Vec<KeyId> = identity.keys.iter().copied().filter(|key| !known.contains(key)).collect();
    if !gone.is_empty() {
        let mut delivered = Vec::new();
        for name in lane_names(dir) {
            delivered.extend(check_keys(&dir.join(&name), identity.tag(&name), &known)?);
        }
        check_letters(letters, &gone)?;
        // Delete only after all checks have passed. If a key is missing by mistake and is restored, these segments are
        // useful again.
        for segment in &delivered {
            if !segment::remove(segment) {
                return Err(OpenError(format!(
                    "cannot remove {}, a delivered segment whose key is no longer in outbox.key_file",
                    segment.display()
                )));
            }
        }
        identity.keys.retain(|key| known.contains(key));
    }
    let new = known.first().copied().filter(|key| !identity.keys.contains(key));
    identity.keys.extend(new);
    identity.save(dir)
}

/// Checks that the backlog of the lane at `dir` is unencrypted or uses a `known` key.
///
/// Returns the fully delivered segments that use other keys. If kept, they would block the lane when it rewinds after a
/// failover (see `redelivery`).
fn check_keys(dir: &Path, tag: u64, known: &[KeyId]) -> Result<Vec<PathBuf>, OpenError> {
    let failed = |e| OpenError(format!("cannot read {}: {e}", dir.display()));
    let found = scan_lane(dir, tag).map_err(failed)?;
    let mut delivered = Vec::new();
    for segment in &found.segments {
        let Some(summary) = &segment.summary else { continue };
        let path = dir.join(segment::dir_name(segment.first));
        let waits = summary.last > found.confirmed;
        let key = BlockIndex::salvage(&path, tag).and_then(|index| index.key());
        match key {
            Err(e) if waits && !is_damage(&e) => return Err(failed(e)),
            Ok(Some(key)) if waits && !known.contains(&key) => {
                return Err(OpenError(format!(
                    "undelivered events in {} are encrypted with the key {key}, which is missing from \
                     outbox.key_file; put that key back into the file, below the new one, until they are delivered",
                    dir.display()
                )));
            }
            Ok(Some(key)) if !known.contains(&key) => delivered.push(path),
            _ => {}
        }
    }
    Ok(delivered)
}

/// Fails if any dead letter is encrypted with one of the removed keys in `gone`.
fn check_letters(letters: &DeadLetterDir, gone: &[KeyId]) -> Result<(), OpenError> {
    let all = letters.list().map_err(|e| OpenError(format!("cannot read {}: {e}", letters.dir().display())))?;
    for letter in &all {
        // A damaged dead letter no longer needs its key.
        if let Some(key) = letters.key(letter).ok().flatten().filter(|key| gone.contains(key)) {
            return Err(OpenError(format!(
                "the dead letter {} is encrypted with the key {key}, which is missing from outbox.key_file; put that \
                 key back into the file, below the new one, until you have retried or dropped such events with \
                 `tidegate outbox dead-letters`",
                letter.id()
            )));
        }
    }
    Ok(())
}

/// Returns the sorted names of the lanes in the outbox at `dir`.
pub fn lane_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
    let mut names: Vec<_> = dirs.map(|e| e.file_name().to_string_lossy().into_owned()).collect();
    names.retain(|name| !quarantine::is_quarantined(Path::new(name)) && dir.join(name).join("mark").exists());
    names.sort();
    names
}

/// Returns the lanes that are no longer configured (not in `known`) but still hold undelivered events, so that those
/// can be sent.
///
/// Deletes the segments of drained unknown lanes, which nothing would count or clean up otherwise. A lane that is
/// configured again continues its sequence numbers.
pub fn abandoned(dir: &Path, identity: &Identity, known: &[String]) -> Result<Vec<String>, OpenError> {
    let mut abandoned = Vec::new();
    for name in lane_names(dir).into_iter().filter(|name| !known.contains(name)) {
        let found = scan_named_lane(dir, &name, identity)?;
        let events = lane(&name, &found).status.backlog_events;
        if events > 0 {
            tracing::warn!(
                lane = name,
                events,
                "this lane is no longer configured, but the events left in its outbox will still be delivered"
            );
            abandoned.push(name);
        } else if found.confirmed >= found.last {
            let segments = found.segments.iter().map(|segment| segment::dir_name(segment.first));
            for segment in segments.chain([SPARE.to_owned()]) {
                segment::remove(&dir.join(&name).join(segment));
            }
        }
    }
    Ok(abandoned)
}
