//! Fails the outbox's nth file operation (write, sync, rename or create), for n = 1, 2, … until a run needs fewer than
//! n.

use super::*;
use crate::native::faults;

pub(super) fn event(n: u64) -> Event {
    let mut data = format!("{n} ");
    let len = if n.is_multiple_of(5) { 70_000 } else { 300 };
    data += &"x".repeat(len - data.len());
    ours(data)
}

pub(super) fn number(data: &[u8]) -> u64 {
    std::str::from_utf8(data).unwrap().split(' ').next().unwrap().parse().unwrap()
}

/// Runs a short gateway workload and returns the sequence and event number of each acknowledged event.
async fn live(config: &EdgeConfig) -> Vec<(Seq, u64)> {
    let mut acknowledged = Vec::new();
    // If opening fails, nothing has been acknowledged yet.
    let Ok(outbox) = Outbox::open(config, &Clock::system(), &Metrics::default()) else { return acknowledged };
    let (writer, reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    for n in (1..=90).step_by(3) {
        if let Ok(durable) = writer.append((n..n + 3).map(event).collect()).await {
            acknowledged.extend((durable.first..).zip(n..n + 3));
        }
        if n == 31 {
            reader.confirm(10);
        }
    }
    // The broker can reject only events that were sent to it.
    let refused = acknowledged.iter().position(|(seq, _)| *seq == 25);
    if let Some(refused) = refused
        && reader.discard(25, LossReason::DeadLetter).is_ok()
    {
        acknowledged.remove(refused);
    }
    outbox.close().await;
    acknowledged
}

/// Entry point of the child process; not a test itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the child process of no_failing_file_call_loses_acknowledged_events"]
async fn failing_file_calls_child_process() {
    let Some(text) = child_argument() else { return };
    let (from, step) = text.split_once('+').unwrap();
    let (from, step): (u64, u64) = (from.parse().unwrap(), step.parse().unwrap());
    for errno in [libc::EIO, libc::ENOSPC] {
        for n in (from..).step_by(usize::try_from(step).unwrap()) {
            let (_dir, mut config) = config(&["a"]);
            config.outbox.durability = Durability::Disk;
            config.outbox.max_bytes = 16 << 20;
            faults::arm(n, errno);
            let acknowledged = live(&config).await;
            let Some(call) = faults::disarm() else {
                println!("\n{errno}: {n} calls were tried");
                break;
            };
            let what = format!("{call}, call {n}, errno {errno}");
            let opened = Outbox::open(&config, &Clock::system(), &Metrics::default());
            let outbox = opened.map_err(|e| format!("{what}: it does not start: {e}")).unwrap();
            let mut reader = outbox.reader("a").unwrap();
            let from = reader.first_unconfirmed();
            let stored: Vec<(Seq, u64)> =
                read_all(&mut reader, from).await.iter().map(|(seq, data)| (*seq, number(data))).collect();
            for event in acknowledged.iter().filter(|(seq, _)| *seq >= from) {
                assert!(stored.contains(event), "{what}: {event:?} was acknowledged and is not there: {stored:?}");
            }
            let next = outbox.writer("a").unwrap().append(vec![event(1)]).await;
            let next = next.map_err(|e| format!("{what}: it takes nothing: {e}")).unwrap().first;
            let last = acknowledged.iter().map(|(seq, _)| *seq).max().unwrap_or(0);
            assert!(next > last, "{what}: sequence {next} is used again");
            let lost = outbox.status().remove(0).lost;
            let damaged = lost.iter().find(|(reason, _)| *reason == LossReason::Damaged);
            assert!(damaged.is_none() || last == 0, "{what}: nothing was damaged, and {lost:?} is reported");
        }
    }
}

#[test]
fn no_failing_file_call_loses_acknowledged_events() {
    // The shorter sizes fail only some of the calls, at a different offset in each run.
    let step = size(48, 24, 1);
    let from = 1 + seed() % step;
    let run = child_process("outbox::tests::faults::failing_file_calls_child_process", &format!("{from}+{step}"))
        .output()
        .unwrap();
    let text = format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    let tail = &text[text.len().saturating_sub(3000)..];
    assert!(run.status.success() && text.contains("calls were tried"), "from call {from} in steps of {step}: {tail}");
}
