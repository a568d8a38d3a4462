//! Serializes the audit of one stream. Numbers are LEB128, and texts and lists start with their length. `[pure]`

use prost::encoding::encode_varint;

use super::balance::Balance;
use super::intervals::Intervals;
use super::lineage::Origin;
use super::losses::{self, Loss};
use super::retired::{Delivery, RETIRED_MAX, RetiredRun, RetiredRuns};
use super::run::{Acceptance, RunAudit, RunKey};
use super::stream::{DiskState, RUNS_MAX, StreamAudit};
use tidegate_common::sys::fields::FieldReader;

/// Flag of a stream or a retired run.
const CLOSED: u64 = 1;
/// Flag of a stream: its retired runs follow the tracked ones.
const HAS_RETIRED: u64 = 2;
/// Flag of a stream: only its last tracked run follows. Its *past*, the other runs, is that of its previous record.
const KEEPS_PAST: u64 = 4;
/// Flag of a retired run: its number of lost events follows.
const PARTIAL: u64 = 2;
/// Flag of a retired run: its predecessor is the run before it in the list.
const AFTER_PREVIOUS: u64 = 4;
/// Flag of a retired run: the key of its predecessor follows.
const AFTER_OTHER: u64 = 8;

/// A decoded stream. It is either complete, or needs the earlier runs from its previous record.
#[derive(Debug, PartialEq, Eq)]
pub enum Record {
    Whole(StreamAudit),
    WithoutPast(StreamAudit),
}

pub fn write(stream: &StreamAudit, out: &mut Vec<u8>) {
    let has_retired = stream.retired.count() > 0 || stream.retired.forgotten_through > 0;
    write_tracked(stream, flag(HAS_RETIRED, has_retired), &stream.runs, out);
    if has_retired {
        write_retired(&stream.retired, out);
    }
}

pub fn write_without_past(stream: &StreamAudit, out: &mut Vec<u8>) {
    write_tracked(stream, KEEPS_PAST, &stream.runs[stream.runs.len().saturating_sub(1)..], out);
}

/// Returns a digest of all that [`write_without_past`] leaves out.
pub fn digest_of_past(stream: &StreamAudit) -> blake3::Hash {
    let mut past = Vec::new();
    write_numbers([stream.runs.len() as u64], &mut past);
    stream.runs.iter().rev().skip(1).for_each(|run| write_run(run, &mut past));
    write_retired(&stream.retired, &mut past);
    blake3::hash(&past)
}

/// Completes a stream that was read without its past. `previous` loses that past.
pub fn take_past(stream: &mut StreamAudit, previous: &mut StreamAudit) {
    previous.runs.pop();
    previous.runs.append(&mut stream.runs);
    previous.retired.totals = stream.retired.totals;
    stream.runs = std::mem::take(&mut previous.runs);
    stream.retired = std::mem::take(&mut previous.retired);
}

fn write_tracked(stream: &StreamAudit, flags: u64, runs: &[RunAudit], out: &mut Vec<u8>) {
    let Balance { delivered, lost, accepted, .. } = stream.retired.totals;
    let flags = flags | flag(CLOSED, stream.closed);
    write_text(&stream.name, out);
    write_numbers([stream.duplicates, stream.violations, stream.unchecked, delivered, lost, accepted], out);
    write_numbers([stream.first_ms.cast_unsigned(), stream.last_ms.cast_unsigned(), flags], out);
    let disk = stream.disk.as_ref();
    write_id(disk.map(|disk| disk.run), out);
    write_numbers(disk.map_or([0, 0], |disk| [disk.last, disk.confirmed]), out);
    write_numbers([runs.len() as u64], out);
    runs.iter().for_each(|run| write_run(run, out));
}

pub fn read(fields: &mut FieldReader<'_>) -> Option<Record> {
    let name = read_text(fields)?.into();
    let [duplicates, violations, unchecked, delivered, lost, accepted] = read_numbers(fields)?;
    let [first_ms, last_ms, flags] = read_numbers(fields)?;
    let run = read_text(fields)?;
    let [last, confirmed, runs] = read_numbers(fields)?;
    let runs = (0..runs.min(RUNS_MAX as u64)).map(|_| read_run(fields)).collect::<Option<_>>()?;
    let mut retired = if flags & HAS_RETIRED == 0 { RetiredRuns::default() } else { read_retired(fields)? };
    retired.totals = Balance { delivered, lost, accepted, ..Balance::default() };
    let stream = StreamAudit {
        name,
        runs,
        disk: (!run.is_empty()).then(|| DiskState { run: RunKey::of(run), last, confirmed }),
        retired,
        duplicates,
        violations,
        unchecked,
        first_ms: first_ms.cast_signed(),
        last_ms: last_ms.cast_signed(),
        closed: flags & CLOSED != 0,
        changed: false,
    };
    Some(if flags & KEEPS_PAST == 0 { Record::Whole(stream) } else { Record::WithoutPast(stream) })
}

/// Writes each run relative to the one before it, which is usually its predecessor. That takes about 13 bytes.
fn write_retired(retired: &RetiredRuns, out: &mut Vec<u8>) {
    write_numbers([retired.forgotten_through, retired.count() as u64], out);
    let mut previous_key = None;
    let mut previous_last = 0;
    for (key, run) in retired.iter() {
        let other = run.origin.after.filter(|after| Some(*after) != previous_key);
        let flags = flag(CLOSED, run.closed)
            | flag(PARTIAL, run.delivery != Delivery::Complete)
            | flag(AFTER_PREVIOUS, run.origin.after.is_some() && other.is_none())
            | flag(AFTER_OTHER, other.is_some());
        out.extend_from_slice(&key.0.to_le_bytes());
        write_numbers([flags, run.origin.first.wrapping_sub(previous_last), run.last - run.origin.first], out);
        if let Delivery::Partial { lost } = run.delivery {
            write_numbers([lost], out);
        }
        if let Some(other) = other {
            out.extend_from_slice(&other.0.to_le_bytes());
        }
        previous_key = Some(key);
        previous_last = run.last;
    }
}

fn read_retired(fields: &mut FieldReader<'_>) -> Option<RetiredRuns> {
    let mut retired = RetiredRuns::default();
    let [forgotten_through, count] = read_numbers(fields)?;
    retired.forgotten_through = forgotten_through;
    let mut previous_key = None;
    let mut previous_last = 0_u64;
    for _ in 0..count.min(RETIRED_MAX as u64) {
        let key = RunKey(fields.u64()?);
        let [flags, distance, length] = read_numbers(fields)?;
        let first = Some(previous_last.wrapping_add(distance)).filter(|first| *first > 0)?;
        let last = first.checked_add(length)?;
        let delivery = if flags & PARTIAL == 0 {
            Delivery::Complete
        } else {
            let [lost] = read_numbers(fields)?;
            Delivery::Partial { lost }
        };
        let after = if flags & AFTER_OTHER == 0 {
            previous_key.filter(|_| flags & AFTER_PREVIOUS != 0)
        } else {
            Some(RunKey(fields.u64()?))
        };
        retired
            .insert(key, RetiredRun { origin: Origin { first, after }, last, closed: flags & CLOSED != 0, delivery });
        previous_key = Some(key);
        previous_last = last;
    }
    Some(retired)
}

fn flag(bit: u64, is_set: bool) -> u64 {
    if is_set { bit } else { 0 }
}

fn write_run(run: &RunAudit, out: &mut Vec<u8>) {
    write_text(&run.id, out);
    write_id(run.after, out);
    write_numbers([run.first, run.reported, run.succeeded_at, run.closed.into()], out);
    write_numbers([run.accepted.through, run.accepted.reported, run.latest.0.into(), run.latest.1], out);
    write_numbers([run.seen.floor(), run.seen.count(), run.seen.interval_count() as u64, run.losses.len() as u64], out);
    let mut before = run.seen.floor();
    for (start, end) in run.seen.iter() {
        write_numbers([start - before, end - start], out);
        before = end;
    }
    for loss in &run.losses {
        write_numbers([loss.first, loss.last, loss.events], out);
        write_text(&loss.reason, out);
    }
}

fn read_run(fields: &mut FieldReader<'_>) -> Option<RunAudit> {
    let id = read_text(fields)?;
    let after = read_text(fields)?;
    let [first, reported, succeeded_at, closed] = read_numbers(fields)?;
    let [through, accepted_reported, partition, highest] = read_numbers(fields)?;
    let [floor, count, intervals, losses] = read_numbers(fields)?;
    let mut end = floor;
    let mut read_interval = |_| {
        let [gap, length] = read_numbers(fields)?;
        let start = end.checked_add(gap)?;
        end = start.checked_add(length)?;
        Some((start, end))
    };
    let intervals: Vec<_> = (0..intervals).map(&mut read_interval).collect::<Option<_>>()?;
    let mut read_loss = |_| {
        let [first, last, events] = read_numbers(fields)?;
        Some(Loss { first, last, events, reason: read_text(fields)?.into() })
    };
    Some(RunAudit {
        id: id.into(),
        key: RunKey::of(id),
        first,
        after: (!after.is_empty() && first > 0).then(|| RunKey::of(after)),
        seen: Intervals::from_parts(floor, count, intervals)?,
        reported,
        succeeded_at,
        closed: closed != 0,
        losses: losses::sorted((0..losses).map(&mut read_loss).collect::<Option<Vec<_>>>()?),
        accepted: Acceptance { through, reported: accepted_reported },
        latest: (u32::try_from(partition).ok()?, highest),
    })
}

pub fn write_numbers<const N: usize>(numbers: [u64; N], out: &mut Vec<u8>) {
    numbers.into_iter().for_each(|number| encode_varint(number, out));
}

pub fn read_numbers<const N: usize>(fields: &mut FieldReader<'_>) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = prost::encoding::decode_varint(&mut fields.0).ok()?;
    }
    Some(numbers)
}

/// Writes the ID of a run as text, which is empty if there is none.
fn write_id(key: Option<RunKey>, out: &mut Vec<u8>) {
    write_text(&key.map(|key| key.to_string()).unwrap_or_default(), out);
}

fn write_text(text: &str, out: &mut Vec<u8>) {
    write_numbers([text.len() as u64], out);
    out.extend_from_slice(text.as_bytes());
}

fn read_text<'a>(fields: &mut FieldReader<'a>) -> Option<&'a str> {
    let [length] = read_numbers(fields)?;
    std::str::from_utf8(fields.take(usize::try_from(length).ok()?)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    fn retired_runs() -> RetiredRuns {
        let mut retired = RetiredRuns::default();
        retired.forgotten_through = 4;
        retired.totals = Balance { delivered: 31, lost: 5, accepted: 2, ..Balance::default() };
        let runs = [
            (None, false, Delivery::Complete),
            (Some(RunKey(1)), true, Delivery::Partial { lost: 5 }),
            (Some(RunKey(9)), false, Delivery::Complete),
        ];
        for (number, (after, closed, delivery)) in (1..).zip(runs) {
            let origin = Origin { first: 10 * number, after };
            retired.insert(RunKey(number), RetiredRun { origin, last: 10 * number + 8, closed, delivery });
        }
        retired
    }

    #[test]
    fn stream_matches_its_sample() {
        let run = RunAudit {
            id: "0000000000000004".into(),
            key: RunKey(4),
            first: 40,
            after: Some(RunKey(3)),
            seen: Intervals::from_parts(50, 18, [(60, 62), (70, 73)]).unwrap(),
            reported: 300,
            succeeded_at: 301,
            closed: true,
            losses: vec![Loss { first: 52, last: 58, events: 6, reason: "evicted".into() }],
            accepted: Acceptance { through: 64, reported: 65 },
            latest: (7, 73),
        };
        let stream = StreamAudit {
            name: "press-7.telemetry".into(),
            runs: vec![run],
            disk: Some(DiskState { run: RunKey::of("not hexadecimal"), last: 302, confirmed: 74 }),
            retired: retired_runs(),
            duplicates: 11,
            violations: 12,
            unchecked: 13,
            first_ms: 1_798_000_000_000,
            last_ms: 1_798_000_060_000,
            closed: true,
            changed: false,
        };
        let mut written = Vec::new();
        write(&stream, &mut written);
        let sample = Sample::named("audit-stream.bin").check_bytes(written);
        assert_eq!(read(&mut FieldReader(&sample)), Some(Record::Whole(stream)));
    }
}
