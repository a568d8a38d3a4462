//! Scans a lane's directory without changing it. Used by startup recovery and by `tidegate outbox status`.
//!
//! The scan finds no event lost because of a read error, which may be passing. Such a segment stays in its lane with
//! every sequence number that it may hold. The reader retries when it gets there, and records what is really lost.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::Seq;
use super::block::BlockHeader;
use super::block_index::{BlockIndex, FILE};
use super::checkpoint;
use super::cursor::{Cursor, SeqRange};
use super::loss_log::LossLog;
use super::metadata::{SegmentSummary, is_damage, read_loss_log, read_reserve};
use super::segment;
use crate::bad_sectors::is_unreadable;

#[derive(Clone, Debug)]
pub struct ScannedSegment {
    pub first: Seq,
    /// The segment's summary, or `None` if it has no valid block.
    pub summary: Option<SegmentSummary>,
    /// Whether the summary was read from disk rather than rebuilt.
    pub sealed: bool,
    pub disk: u64,
}

#[derive(Clone, Debug, Default)]
pub struct LaneScan {
    /// The lane's segments, oldest first.
    pub segments: Vec<ScannedSegment>,
    /// The highest sequence number that may have been used. The next one is safe to assign.
    pub last: Seq,
    /// Sequence number up to which Pulsar has confirmed all events.
    pub confirmed: Seq,
    /// The block with the first unconfirmed event, unless that event starts its segment or cannot be read.
    pub backlog_start: Option<BlockHeader>,
    /// Ranges of events that the scan found missing and that are not yet recorded as lost, each with a reason.
    pub lost: Vec<(SeqRange, &'static str)>,
    /// The log of lost events, and the corrupt lines that were skipped while reading it.
    pub loss_log: (LossLog, Vec<String>),
    /// Upper limit of the sequence numbers that the previous run could have assigned, as saved on disk.
    pub reserved: Seq,
    /// Whether the machine went down while the lane was open.
    pub after_power_cut: bool,
    /// Whether the previous run acknowledged events without syncing them.
    pub lax: bool,
}

impl LaneScan {
    /// Returns the lane's delivery progress as found on disk: the last event that Pulsar confirmed, and the lost ranges
    /// to skip.
    pub fn cursor(&self) -> Cursor {
        let mut cursor = Cursor::at(self.confirmed);
        self.loss_log.0.gaps().for_each(|gap| cursor.lose(gap));
        cursor
    }

    /// Skips all sequence numbers that the previous run could have assigned, and records them as lost.
    ///
    /// They must not be reused: after a power cut, Pulsar may hold events that never reached the local disk.
    pub fn skip_reserved(&mut self) {
        if self.reserved > self.last {
            let why = "the power was cut, and any events in this range had not reached the disk (outbox.durability = \
                 \"os\")";
            self.lost.push(((self.last + 1, self.reserved), why));
            self.last = self.reserved;
        }
    }
}

/// Scans the lane in `dir`, whose blocks are marked with `tag`, without changing anything.
pub fn scan_lane(dir: &Path, tag: u64) -> io::Result<LaneScan> {
    let read = checkpoint::CheckpointFile::peek(dir)?;
    let firsts = list_segments(dir)?;
    let checkpoint = read.map(|r| r.checkpoint).unwrap_or_default();
    let exact = read.is_some_and(|r| r.exact);
    let reserved = read_reserve(dir).unwrap_or(0);
    let mut out = LaneScan { reserved, after_power_cut: !exact, lax: checkpoint.lax, ..LaneScan::default() };
    // The checkpoint is on disk before any reservation. If it is missing, any reserved sequence number may be in use.
    let mut damaged = read.is_none() && (!firsts.is_empty() || out.reserved > 0);
    let possible = if exact { checkpoint.last } else { checkpoint.last.max(reserved) };
    for (i, &first) in firsts.iter().enumerate() {
        let path = dir.join(segment::dir_name(first));
        let end = firsts.get(i + 1).map(|next| next - 1);
        let (found, whole) = scan_segment(&path, first, end, tag, checkpoint.last, possible)?;
        // Damage to older segments is detected below, by their missing sequence numbers.
        damaged |= !whole && end.is_none();
        out.segments.push(found);
    }
    let kept = out.segments.iter().filter_map(|s| s.summary.as_ref()).map(|s| s.last).max().unwrap_or(0);
    out.last = kept.max(checkpoint.last).max(checkpoint.confirmed);
    damaged |= kept < checkpoint.last && !exact && checkpoint.last > checkpoint.confirmed;
    if damaged && !exact {
        out.last = out.last.max(out.reserved);
    }
    out.confirmed = match read {
        Some(read) => read.checkpoint.confirmed,
        // Without a checkpoint, assume that everything before the oldest segment was delivered.
        None => firsts.first().map_or(0, |first| first.saturating_sub(1)),
    };
    out.loss_log = read_loss_log(dir);
    // Never reuse sequence numbers in the loss log, even if the process stopped before updating the checkpoint.
    out.last = out.loss_log.0.losses().iter().map(|loss| loss.last).fold(out.last, Seq::max);
    out.lost = find_lost(&out, checkpoint.last, dir, tag);
    out.backlog_start = find_backlog_start(&out, dir, tag);
    Ok(out)
}

/// A quiet lane's segment spans months, so its summary does not tell when an event in its middle was accepted.
fn find_backlog_start(scan: &LaneScan, dir: &Path, tag: u64) -> Option<BlockHeader> {
    let confirmed = scan.cursor().confirmed();
    let is_half_confirmed = |segment: &&ScannedSegment| {
        segment.summary.as_ref().is_some_and(|summary| (segment.first..summary.last).contains(&confirmed))
    };
    let segment = scan.segments.iter().find(is_half_confirmed)?;
    let index = BlockIndex::salvage(&dir.join(segment::dir_name(segment.first)), tag).ok()?;
    index.headers().find(|head| head.last > confirmed).copied()
}

/// Returns the sorted first sequence numbers of all segments in `dir`.
pub fn list_segments(dir: &Path) -> io::Result<Vec<Seq>> {
    let mut firsts = Vec::new();
    match fs::read_dir(dir) {
        Ok(entries) => {
            for entry in entries {
                firsts.extend(segment::parse_dir_name(&entry?.file_name().to_string_lossy()));
            }
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(e),
    }
    firsts.sort_unstable();
    Ok(firsts)
}

/// Scans one segment directory, and also returns whether the segment's file is intact.
///
/// The lane's last sequence number is at least `acknowledged`, and at most `possible`.
fn scan_segment(
    path: &Path,
    first: Seq,
    end: Option<Seq>,
    tag: u64,
    acknowledged: Seq,
    possible: Seq,
) -> io::Result<(ScannedSegment, bool)> {
    let disk = segment::disk_bytes(path);
    if let Some(seal) = SegmentSummary::read(path).filter(|s| s.last >= first && end.is_none_or(|end| s.last <= end)) {
        return Ok((ScannedSegment { first, summary: Some(seal), sealed: true, disk }, true));
    }
    let nothing = ScannedSegment { first, summary: None, sealed: false, disk };
    // A segment is renamed only after its file was written, so an empty file was truncated.
    let has_file = fs::metadata(path.join(FILE)).is_ok_and(|m| m.len() > 0);
    let unreadable = |last, index| {
        let summary = (last >= first).then(|| estimate_summary(path, last, index));
        Ok((ScannedSegment { first, summary, sealed: false, disk }, true))
    };
    let mut index = match BlockIndex::salvage(path, tag) {
        Ok(index) => index,
        Err(e) if is_unreadable(&e) => return unreadable(end.unwrap_or(possible), None),
        Err(e) if is_damage(&e) => return Ok((nothing, false)),
        Err(e) => return Err(io::Error::new(e.kind(), format!("cannot read the segment {}: {e}", path.display()))),
    };
    index.restrict(first..=end.unwrap_or(Seq::MAX));
    if index.has_unreadable_pages() {
        let known = index.headers().map(|head| head.group.1).fold(acknowledged, Seq::max);
        let newest = if index.may_hide_newer_blocks() { known.max(possible) } else { known };
        return unreadable(end.unwrap_or(newest), Some(&index));
    }
    let last = end.unwrap_or_else(|| newest_end(&index, first, acknowledged));
    index.restrict(first..=last);
    let (Some(oldest), Some(newest)) = (index.headers().next(), index.headers().next_back()) else {
        return Ok((nothing, has_file));
    };
    let whole = index.missing(first..=newest.last).is_empty();
    let payload = index.payload_bytes();
    let times = (oldest.accepted_ms, newest.accepted_ms);
    let starts_commit = |head: &&BlockHeader| !head.scattered && head.first == head.group.0 && head.part.0 == 0;
    let seal = SegmentSummary {
        last: newest.last,
        payload,
        oldest_ms: times.0,
        newest_ms: times.1,
        unpacked_commits: index.headers().filter(starts_commit).count() as u64,
        named: true,
        ..SegmentSummary::default()
    };
    Ok((ScannedSegment { first, summary: Some(seal), sealed: false, disk }, has_file && whole))
}

/// Returns a summary for the segment at `path`, of which only the blocks in `index` are readable.
fn estimate_summary(path: &Path, last: Seq, index: Option<&BlockIndex>) -> SegmentSummary {
    let created_ms = fs::metadata(path).map_or(0, |metadata| metadata.mtime().saturating_mul(1000));
    let times = || index.into_iter().flat_map(BlockIndex::headers).map(|head| head.accepted_ms);
    SegmentSummary {
        last,
        payload: index.map_or(0, BlockIndex::payload_bytes),
        oldest_ms: times().next().unwrap_or(created_ms),
        newest_ms: times().next_back().unwrap_or(created_ms),
        named: true,
        ..SegmentSummary::default()
    }
}

/// Returns the last sequence number of the newest segment.
///
/// Commits are sequential, so all but the last were acknowledged. The last counts in full if it is complete, and
/// otherwise only up to `acknowledged`. If it began in the previous segment, that part was on disk before this segment
/// was renamed.
fn newest_end(index: &BlockIndex, first: Seq, acknowledged: Seq) -> Seq {
    let newest_group = index.headers().map(|h| h.group).max();
    let Some((group_first, group_last)) = newest_group else { return acknowledged };
    let floor = acknowledged.max(group_first.max(first) - 1);
    let is_complete = group_last > floor && index.missing(floor + 1..=group_last).is_empty();
    if is_complete { group_last } else { floor }
}

/// Finds events that have disappeared from disk: those that are not delivered, not in any segment and not already
/// recorded as lost.
fn find_lost(scan: &LaneScan, acknowledged: Seq, dir: &Path, tag: u64) -> Vec<(SeqRange, &'static str)> {
    let mut lost = Vec::new();
    let mut next = scan.confirmed + 1;
    for segment in &scan.segments {
        let Some(summary) = &segment.summary else { continue };
        if segment.first > next {
            lost.push(((next, segment.first - 1), "the segment that held the events is damaged or missing"));
        }
        if !segment.sealed
            && summary.last >= next
            && let Ok(mut index) = BlockIndex::salvage(&dir.join(segment::dir_name(segment.first)), tag)
            && !index.has_unreadable_pages()
        {
            index.restrict(segment.first..=summary.last);
            let holes = index.missing(next.max(segment.first)..=summary.last);
            lost.extend(holes.into_iter().map(|gap| (gap, "the blocks that held the events are damaged")));
        }
        next = next.max(summary.last + 1);
    }
    if acknowledged >= next {
        lost.push(((next, acknowledged), "the events were acknowledged but are no longer on disk"));
        next = acknowledged + 1;
    }
    if scan.last >= next {
        lost.push((
            (next, scan.last),
            "the newest segment is damaged, or the checkpoint `mark` is, so these sequence numbers may have been used \
             and will not be reused",
        ));
    }
    let known = scan.cursor();
    lost.into_iter().flat_map(|(gap, why)| known.unknown(gap).into_iter().map(move |gap| (gap, why))).collect()
}
