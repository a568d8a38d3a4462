//! Recovers a lane at startup: scans its segments, records losses, removes leftovers and rebuilds the deduplication
//! window.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::block_index::{self, BlockIndex};
use super::checkpoint::CheckpointFile;
use super::dedup_window::{DedupWindow, ENTRIES_MAX, Fingerprint, Fingerprints, age_ms};
use super::delivered::RECENT_BYTES_MAX;
use super::disk_budget::DiskBudget;
use super::eviction;
use super::lane::{LaneState, OutboxLane, SegmentInfo, Settings};
use super::lane_clock::LaneClock;
use super::lane_scan::{LaneScan, scan_lane};
use super::loss_log::{Loss, LossReason};
use super::metadata::{LANE_BYTES, SegmentSummary, is_damage, quarantine_unreadable_files, read_runs, write_loss_log};
use super::metrics::LaneMetrics;
use super::runs::{RunId, Runs};
use super::segment;
use super::segment::SPARE;
use super::usage::{Sampler, SegmentUsage};
use super::{OpenError, Seq, packing};
use tidegate_common::event::content::Content;
use tidegate_common::event::record;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::{files, random};

/// Name prefix of a segment without a valid block. One per lane is kept for inspection.
const DAMAGED: &str = "damaged-";

/// Minimum time span of event IDs that are reloaded at startup to detect duplicates.
///
/// It is measured back from the newest event, and applies even if the deduplication window is shorter.
const ID_RECOVERY_MIN: Duration = Duration::from_secs(600);

pub struct RecoveredLane {
    pub lane: Arc<OutboxLane>,
    pub window: DedupWindow,
    /// Hashes of the IDs of the most recently stored events, regardless of their age, for detecting redeliveries after
    /// a restart.
    pub last: Vec<Fingerprint>,
}

/// Opens the lane `name` and rebuilds its deduplication window.
pub fn open_lane(
    name: &str,
    settings: Settings,
    clock: &Clock,
    budget: &Arc<DiskBudget>,
    metrics: LaneMetrics,
    fingerprints: &Fingerprints,
) -> Result<RecoveredLane, OpenError> {
    let dir = settings.dir.clone();
    let failed = |what: &str, e: io::Error| OpenError(format!("lane {name}: cannot {what} {}: {e}", dir.display()));
    files::create_dir_durable(&dir).map_err(|e| failed("create", e))?;
    remove_leftovers(&dir).and_then(|()| eviction::recover_thinning(&dir)).map_err(|e| failed("clean up", e))?;
    quarantine_unreadable_files(&dir);
    let mut found = scan_lane(&dir, settings.tag).map_err(|e| failed("read", e))?;
    remove_evicted(&dir, &mut found);
    if settings.durable {
        sync_unsealed(&dir, &found);
    }
    let (checkpoint, _) = CheckpointFile::open(&dir).map_err(|e| failed("write the checkpoint in", e))?;
    budget.add(quarantine_destroyed(&dir, &found).map_err(|e| failed("move a damaged segment aside in", e))?);
    // A lost checkpoint does not tell the durability mode, so the current setting counts too.
    if found.after_power_cut && (found.lax || !settings.durable) {
        found.skip_reserved();
    }
    let now_ms = clock.unix_ms();
    metrics.lose(LossReason::Damaged, record_losses(name, &dir, &mut found, now_ms));
    let mut state = build_state(&found);
    let lane_clock = LaneClock::open(&dir, clock, &state, settings.tagged_names.is_some());
    for segment in &mut state.segments {
        segment.newest = instant_ago(age_ms(segment.summary.newest_ms, lane_clock.now_ms_for(segment.summary.last)));
    }
    budget.add(LANE_BYTES + state.segments.iter().map(|s| s.disk).sum::<u64>());
    let (window, last) = rebuild_window(&state, &settings, &lane_clock, fingerprints);
    let runs = start_run(&settings, &mut state).map_err(|e| failed("read", e))?;
    // The file exists twice while it is replaced.
    budget.add(2 * runs.old_bytes());
    let clock = clock.clone();
    let loss_log_lines = found.loss_log.0.losses().len();
    let reserved = found.reserved;
    let lane = OutboxLane::new(
        name.to_owned(),
        settings,
        runs,
        clock,
        lane_clock,
        budget.clone(),
        metrics,
        checkpoint,
        state,
        loss_log_lines,
        reserved,
    );
    restore_usage(&lane);
    lane.reconcile_dead_letters().map_err(|e| failed("write the log of lost events in", e))?;
    lane.sync_initial_checkpoint().map_err(|e| failed("write the checkpoint in", e))?;
    lane.save_runs(false);
    if lane.settings.durable {
        files::sync_dir(&dir).map_err(|e| failed("sync", e))?;
    }
    Ok(RecoveredLane { lane: Arc::new(lane), window, last })
}

fn start_run(settings: &Settings, state: &mut LaneState) -> io::Result<Runs> {
    let mut segments = Vec::new();
    for segment in &state.segments {
        let head = match block_index::any_header(&settings.dir.join(segment::dir_name(segment.first)), settings.tag) {
            Err(e) if is_damage(&e) => None,
            head => head?,
        };
        segments.extend(head.map(|head| (segment.first, head.run)));
    }
    let saved = read_runs(&settings.dir);
    // A joined gateway can deliver only under the IDs whose tag secrets it has.
    let known: Vec<String> = match &settings.tagged_names {
        Some(names) => names.clone(),
        None => saved.iter().map(|run| &run.gateway).chain([&settings.gateway]).cloned().collect(),
    };
    let id = RunId::new(random::bits(), &settings.gateway);
    let mut runs = Runs::start(saved, &segments, state.last, id, &settings.gateway, &known);
    let confirmed = state.cursor.confirmed();
    if let Some(first) = runs.reclaim(&settings.forgotten_ids) {
        // The cloud asks for what it misses, but its request reaches only one of several clones.
        let first = first.max(state.oldest());
        state.redelivery.rewind_to(first, confirmed);
    }
    if let Some(names) = &settings.tagged_names {
        runs.adopt(confirmed + 1, names);
    }
    Ok(runs)
}

/// Removes the leftovers of segment removals, preparations and packing that a crash interrupted.
fn remove_leftovers(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(segment::REMOVING_PREFIX) {
            segment::clear(&entry.path());
        } else if name == SPARE && !segment::clear(&entry.path()) {
            // Move it out of the way, because the next prepared segment needs this name.
            segment::remove(&entry.path());
        } else if segment::parse_dir_name(&name).is_some() {
            packing::remove_unfinished_copy(&entry.path());
        }
    }
    Ok(())
}

/// Removes segments whose eviction was recorded but not completed before the process stopped.
fn remove_evicted(dir: &Path, found: &mut LaneScan) {
    let cursor = found.cursor();
    let confirmed = found.confirmed;
    found.segments.retain(|segment| {
        let discarded =
            |summary: &SegmentSummary| summary.last > confirmed && cursor.covers((segment.first, summary.last));
        !segment.summary.as_ref().is_some_and(discarded)
            || !segment::remove(&dir.join(segment::dir_name(segment.first)))
    });
}

/// Syncs the segments that a killed process may have been writing.
///
/// Their last commit may be only in the page cache. From now on its events count as stored: they are delivered, and a
/// sender that repeats them is acknowledged. No later commit syncs them, because each run starts a new segment.
fn sync_unsealed(dir: &Path, found: &LaneScan) {
    for unsealed in found.segments.iter().filter(|s| !s.sealed && s.summary.is_some()) {
        files::sync_inherited(&dir.join(segment::dir_name(unsealed.first)).join(block_index::FILE));
    }
}

/// Adds the losses found by the scan to the loss log, and returns the number of lost events. Writes once, because there
/// may be thousands of gaps.
fn record_losses(lane: &str, dir: &Path, found: &mut LaneScan, now_ms: i64) -> u64 {
    let (loss_log, damaged) = &mut found.loss_log;
    for line in damaged.iter() {
        tracing::error!(lane, entry = line.as_str(), "ignoring a damaged entry in the log of lost events");
    }
    let before = loss_log.lost(LossReason::Damaged);
    for (gap, reason) in &found.lost {
        tracing::error!(lane, first = gap.0, last = gap.1, reason, "stored events are lost and will not be delivered");
        loss_log.add(Loss::all(*gap, LossReason::Damaged, now_ms));
    }
    // The events are gone even if the loss log cannot be written.
    if let Err(e) = write_loss_log(dir, loss_log) {
        tracing::error!(lane, error = %e, "cannot write the log of lost events");
    }
    loss_log.lost(LossReason::Damaged) - before
}

/// Removes the segments without a valid block, but keeps the newest for inspection. Returns its disk space.
fn quarantine_destroyed(dir: &Path, found: &LaneScan) -> io::Result<u64> {
    let destroyed = || found.segments.iter().filter(|s| s.summary.is_none());
    // These segments are empty because the process stopped before their first commit.
    for unused in destroyed().filter(|s| s.first > found.last) {
        segment::remove(&dir.join(segment::dir_name(unused.first)));
    }
    let damaged = || destroyed().filter(|s| s.first <= found.last);
    let newest = damaged().next_back();
    let mut kept = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(DAMAGED) {
            continue;
        }
        if newest.is_none() || !segment::clear(&entry.path()) {
            kept += segment::disk_bytes(&entry.path());
        }
    }
    let Some(newest) = newest else { return Ok(kept) };
    for segment in damaged() {
        let name = segment::dir_name(segment.first);
        if segment.first == newest.first {
            let aside = dir.join(format!("{DAMAGED}{name}"));
            if let Err(error) = fs::rename(dir.join(&name), &aside) {
                tracing::warn!(dir = %dir.join(&name).display(), %error, "cannot rename a damaged segment; it stays");
                kept += segment.disk;
            } else {
                kept += segment::disk_bytes(&aside);
            }
        } else {
            segment::remove(&dir.join(name));
        }
    }
    Ok(kept)
}

fn build_state(found: &LaneScan) -> LaneState {
    let segments = found.segments.iter().filter_map(|s| s.summary.clone().map(|seal| (s, seal)));
    let segments = segments.map(|(s, summary)| SegmentInfo {
        first: s.first,
        disk: s.disk,
        sealed: s.sealed,
        version: 0,
        newest: Instant::now(),
        delivered_ms: None,
        summary,
        usage: Arc::default(),
    });
    let mut state = LaneState::new(segments.collect(), found.last, found.cursor(), found.loss_log.0.clone());
    state.backlog_start = found.backlog_start;
    state
}

/// Restores the disk usage per sender and device from the segment summaries. Those of encrypted segments have no such
/// data.
fn restore_usage(lane: &OutboxLane) {
    let mut unsealed = Vec::new();
    let confirmed = lane.state().cursor.confirmed();
    for segment in &mut lane.state().segments {
        let holdings = std::mem::take(&mut segment.summary.holdings);
        if segment.summary.last <= confirmed {
            continue;
        }
        segment.usage = Arc::new(SegmentUsage::restore(&lane.usage, holdings));
        if !segment.sealed {
            unsealed.push((segment.first, segment.summary.last));
        }
    }
    for (first, last) in unsealed {
        if let Err(e) = charge_devices(lane, first, last) {
            tracing::warn!(
                lane = lane.name,
                store = first,
                error = %e,
                "cannot read a segment to compute the disk usage per device"
            );
        }
    }
}

/// Rebuilds the per-device disk usage of a segment by reading its events. Needed if the process stopped before writing
/// the segment's summary.
fn charge_devices(lane: &OutboxLane, first: Seq, last: Seq) -> io::Result<()> {
    let mut index = BlockIndex::salvage(&lane.segment_dir(first), lane.settings.tag)?;
    index.restrict(first..=last);
    let mut sampler = Sampler::new(lane.settings.segment_bytes_max);
    for events in index.batches(first, &lane.settings.codec) {
        for stored in &events? {
            let bytes = sampler.advance(stored.record.len() as u64);
            if bytes > 0
                && let Ok((event, _)) = record::decode(&stored.record)
            {
                // The sender is not stored, so assume that each device sends its own events.
                lane.charge(stored.seq, Some(event.key()), event.key(), bytes);
            }
        }
    }
    Ok(())
}

/// Returns the instant `ms` milliseconds ago, or the current one if that cannot be represented.
fn instant_ago(ms: i64) -> Instant {
    let now = Instant::now();
    now.checked_sub(Duration::from_millis(u64::try_from(ms).unwrap_or(0))).unwrap_or(now)
}

/// Rebuilds the deduplication window from the newest segments.
///
/// Also returns the IDs of the most recently stored events, even after a downtime longer than the window.
fn rebuild_window(
    state: &LaneState,
    settings: &Settings,
    lane_clock: &LaneClock,
    fingerprints: &Fingerprints,
) -> (DedupWindow, Vec<Fingerprint>) {
    let mut window = DedupWindow::new(settings.window, ENTRIES_MAX);
    let span_ms = signed_millis(settings.window);
    let recall_ms = span_ms.max(signed_millis(ID_RECOVERY_MIN));
    let last_ms = state.segments.back().map_or(0, |segment| segment.summary.newest_ms);
    let mut seen: Vec<Vec<IdentifiedEvent>> = Vec::new();
    let mut bytes = 0;
    let mut events = 0;
    for segment in state.segments.iter().rev() {
        let old = |now_ms| age_ms(segment.summary.newest_ms, now_ms);
        let is_needed = old(lane_clock.now_ms_for(segment.summary.last)) < span_ms || old(last_ms) < recall_ms;
        if bytes >= RECENT_BYTES_MAX || events >= ENTRIES_MAX || !is_needed {
            break;
        }
        if segment.summary.named {
            match identified_events(settings, segment, lane_clock, fingerprints) {
                Ok(names) => {
                    events += names.len();
                    seen.push(names);
                }
                Err(e) => {
                    tracing::warn!(
                        store = segment.first,
                        error = %e,
                        "cannot read the IDs of stored events; resent events may be stored twice"
                    )
                }
            }
            bytes += segment.disk;
        }
    }
    let mut last = Vec::new();
    for IdentifiedEvent { ago_ms, seq, events, id } in seen.into_iter().rev().flatten() {
        if ago_ms < span_ms {
            events.into_iter().for_each(|event| window.insert(event, seq, -ago_ms));
        }
        last.push(id);
    }
    (window, last)
}

/// A stored event whose sender gave it an ID.
struct IdentifiedEvent {
    ago_ms: i64,
    seq: Seq,
    /// The event's hashes for duplicate detection, with and without its `time` attribute.
    events: [Fingerprint; 2],
    id: Fingerprint,
}

/// Reads the events of a segment that have sender-assigned IDs.
fn identified_events(
    settings: &Settings,
    segment: &SegmentInfo,
    lane_clock: &LaneClock,
    fingerprints: &Fingerprints,
) -> io::Result<Vec<IdentifiedEvent>> {
    let mut index = BlockIndex::salvage(&settings.dir.join(segment::dir_name(segment.first)), settings.tag)?;
    index.restrict(segment.first..=segment.summary.last);
    let mut names = Vec::new();
    for events in index.batches(segment.first, &settings.codec) {
        for stored in &events? {
            if let Ok((event, _)) = record::decode(&stored.record)
                && !event.id_is_ours
            {
                // The sender is not stored, so assume that each device sends its own events.
                let sender = fingerprints.sender(event.key());
                names.push(IdentifiedEvent {
                    ago_ms: age_ms(stored.accepted_ms, lane_clock.now_ms_for(stored.seq)),
                    seq: stored.seq,
                    events: Content::of_stored(&event).map(|content| fingerprints.of_event(&content).by(sender)),
                    id: fingerprints.of(event.source, event.id),
                });
            }
        }
    }
    Ok(names)
}
