//! Serializes the audit of one stream. Numbers are LEB128, and texts and lists start with their length. [pure]

use prost::encoding::encode_varint;

use super::balance::Balance;
use super::intervals::Intervals;
use super::losses::{self, Loss};
use super::run::{Acceptance, RunAudit};
use super::stream::{DiskState, RUNS_MAX, StreamAudit};
use tidegate_common::sys::fields::FieldReader;

pub fn write(stream: &StreamAudit, out: &mut Vec<u8>) {
    let Balance { delivered, lost, accepted, .. } = stream.retired;
    write_text(&stream.name, out);
    write_numbers([stream.duplicates, stream.violations, stream.unchecked, delivered, lost, accepted], out);
    write_numbers([stream.first_ms.cast_unsigned(), stream.last_ms.cast_unsigned(), stream.closed.into()], out);
    let disk = stream.disk.as_ref();
    write_text(disk.map_or("", |disk| &disk.run), out);
    write_numbers(disk.map_or([0, 0], |disk| [disk.last, disk.confirmed]), out);
    write_numbers([stream.runs.len() as u64], out);
    stream.runs.iter().for_each(|run| write_run(run, out));
}

pub fn read(fields: &mut FieldReader<'_>) -> Option<StreamAudit> {
    let name = read_text(fields)?.into();
    let [duplicates, violations, unchecked, delivered, lost, accepted] = read_numbers(fields)?;
    let [first_ms, last_ms, closed] = read_numbers(fields)?;
    let (run, [last, confirmed, runs]) = (read_text(fields)?, read_numbers(fields)?);
    Some(StreamAudit {
        name,
        runs: (0..runs.min(RUNS_MAX as u64)).map(|_| read_run(fields)).collect::<Option<_>>()?,
        disk: (!run.is_empty()).then(|| DiskState { run: run.into(), last, confirmed }),
        retired: Balance { delivered, lost, accepted, ..Balance::default() },
        duplicates,
        violations,
        unchecked,
        first_ms: first_ms.cast_signed(),
        last_ms: last_ms.cast_signed(),
        closed: closed != 0,
        changed: false,
    })
}

fn write_run(run: &RunAudit, out: &mut Vec<u8>) {
    write_text(&run.id, out);
    write_text(run.after.as_deref().unwrap_or_default(), out);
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
    let (id, after) = (read_text(fields)?, read_text(fields)?);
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
        first,
        after: (!after.is_empty() && first > 0).then(|| after.into()),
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

fn write_text(text: &str, out: &mut Vec<u8>) {
    write_numbers([text.len() as u64], out);
    out.extend_from_slice(text.as_bytes());
}

fn read_text<'a>(fields: &mut FieldReader<'a>) -> Option<&'a str> {
    let [length] = read_numbers(fields)?;
    std::str::from_utf8(fields.take(usize::try_from(length).ok()?)?).ok()
}
