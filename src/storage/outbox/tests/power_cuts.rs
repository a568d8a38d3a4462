//! Tests that the outbox opens after a simulated power cut, and contains every event acknowledged before it.

use std::collections::HashMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::faults::{event, number};
use super::packing_faults::{LONE_EVENTS, key_in, lone_data};
use super::*;
use crate::native::faults;
use crate::testing::power_cuts::{self, Disk, Recording};
use tidegate_common::sys::BoxError;

/// The child runs until the disk's write log reaches this size.
const LOG_BYTES: u64 = 24 << 20;

/// The child's actions, each with the length of the disk's write log after an acknowledgment or before a confirmation.
#[derive(Default)]
struct AckHistory {
    /// Write log length, sequence number and event number.
    acknowledged: Vec<(u64, Seq, u64)>,
    confirmed: Vec<(u64, Seq)>,
    /// The lengths of the write log before and after a segment was packed.
    packing: Option<RangeInclusive<u64>>,
}

impl AckHistory {
    fn read(path: &Path) -> Self {
        let mut account = Self::default();
        for line in fs::read_to_string(path).unwrap().lines() {
            if let Some((start, end)) = line.split_once(" packing ") {
                account.packing = Some(start.parse().unwrap()..=end.parse().unwrap());
                continue;
            }
            let numbers: Vec<u64> = line.split(' ').map(|n| n.parse().unwrap()).collect();
            match numbers[..] {
                [at, first, number, events] => {
                    account.acknowledged.extend((0..events).map(|i| (at, first + i, number + i)));
                }
                [at, seq] => account.confirmed.push((at, seq)),
                _ => panic!("{line}"),
            }
        }
        account
    }
}

/// Returns the outbox configuration for both the child and the checks after a power failure.
fn settings(dir: &Path, seed: u64) -> EdgeConfig {
    let (_dir, mut config) = config(&["a"]);
    config.gateway.data_dir = dir.join("data");
    config.outbox.durability = Durability::Disk;
    config.outbox.max_bytes = 16 << 20; // segments of 2 MiB
    config.outbox.compress = seed.is_multiple_of(2);
    config.outbox.key_file = key_in(dir.parent().unwrap());
    config
}

/// Fills a segment with lone events, and packs it.
async fn pack_a_segment(disk: Disk<'_>, mut config: EdgeConfig, numbers: &AtomicU64) {
    // Packing would gain too little on events that are compressed already.
    config.outbox.compress = false;
    let mut account = fs::File::create(disk.0.join("account")).unwrap();
    let outbox = open(&config);
    for _ in 0..LONE_EVENTS {
        let number = numbers.fetch_add(1, Ordering::Relaxed);
        let durable = outbox.writer("a").unwrap().append(vec![ours(lone_data(number))]).await.unwrap();
        writeln!(account, "{} {} {number} 1", disk.moment(), durable.first).unwrap();
    }
    drop(outbox);
    let outbox = open(&config);
    let start = disk.moment();
    testing::pack(&outbox);
    assert!(testing::is_packed(&stores(&config, "a")[0]));
    writeln!(account, "{start} packing {}", disk.moment()).unwrap();
}

/// Entry point of the child process; not a test itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the child process of the power cuts"]
async fn recorded_child_process() {
    let Some(text) = child_argument() else { return };
    let [dir, seed, without] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
    faults::skip_syncs(without);
    let (dir, seed) = (Path::new(dir), seed.parse().unwrap());
    let (config, numbers) = (settings(&Disk(dir).root(), seed), AtomicU64::new(1));
    let logged = || Disk(dir).moment();
    let mut random = Seeded(seed);
    if without == "nothing" {
        pack_a_segment(Disk(dir), config.clone(), &numbers).await;
    }
    // Every second run has only short events, whose commits go into preallocated space.
    for is_short in [true, false].into_iter().cycle().take_while(|_| logged() < LOG_BYTES) {
        let event = |n| if is_short { ours(format!("{n} {:300}", "")) } else { event(n) };
        let outbox = open(&config);
        let account = OpenOptions::new().create(true).append(true).open(dir.join("account")).unwrap();
        let lives = (0..4).map(|task| {
            let (writer, reader) = (outbox.writer("a").unwrap(), (task == 0).then(|| outbox.reader("a").unwrap()));
            let mut random = Seeded(random.below(u64::from(u32::MAX)));
            let (numbers, mut account) = (&numbers, &account);
            async move {
                for _ in 0..random.below(200) {
                    let events = 1 + random.below(12);
                    let first = numbers.fetch_add(events, Ordering::Relaxed);
                    let answer = writer.append((first..first + events).map(event).collect()).await;
                    if let Ok(durable) = &answer {
                        writeln!(account, "{} {} {first} {events}", logged(), durable.first).unwrap();
                    }
                    // Confirms events occasionally, and whenever the outbox is full.
                    if let Some(reader) = reader.as_ref().filter(|_| answer.is_err() || random.below(8) == 0) {
                        let seq = reader.last_durable().saturating_sub(random.below(300));
                        writeln!(account, "{} {seq}", logged()).unwrap();
                        reader.confirm(seq);
                    }
                }
            }
        });
        futures_util::future::join_all(lives).await;
        if random.below(2) == 0 {
            outbox.close().await;
        }
    }
}

/// Runs the child on a new disk. Prints the reason and returns `None` if that is not possible here.
fn record(seed: u64, without: &str) -> (Recording, AckHistory) {
    Recording::of(seed, |Disk(dir)| {
        if seed % 2 == 1 {
            add_key(&dir.join("outbox.key")).unwrap();
        }
        let run = child_process(
            "outbox::tests::power_cuts::recorded_child_process",
            &format!("{} {seed} {without}", dir.display()),
        )
        .output()
        .unwrap();
        assert!(run.status.success(), "seed {seed}: {run:?}");
        AckHistory::read(&dir.join("account"))
    })
}

/// Simulates `cuts` power failures at different moments and returns the first problem found.
async fn cut(recording: &Recording, account: &AckHistory, cuts: u64) -> Result<(), BoxError> {
    for cut in recording.cuts_with_focus(cuts, account.packing.clone()) {
        judge(account, &cut.root, recording.seed, cut.moment).await.map_err(|e| format!("{}: {e}", cut.name))?;
    }
    Ok(())
}

/// Opens and checks the outbox as it was left when the write log had length `cut`.
async fn judge(account: &AckHistory, place: &Path, seed: u64, cut: u64) -> Result<(), BoxError> {
    let opened = Outbox::open(&settings(place, seed), &Clock::system(), &Metrics::default());
    let outbox = opened.map_err(|e| format!("it does not start: {e}"))?;
    let mut reader = outbox.reader("a").unwrap();
    let from = reader.first_unconfirmed();
    let stored: HashMap<Seq, u64> =
        read_all(&mut reader, from).await.iter().map(|(seq, data)| (*seq, number(data))).collect();
    let confirmed = account.confirmed.iter().filter(|(at, _)| *at <= cut).map(|(_, seq)| *seq).max();
    let acknowledged = || account.acknowledged.iter().filter(|(at, ..)| *at <= cut);
    let missing = acknowledged().filter(|(_, seq, n)| *seq >= from && stored.get(seq) != Some(n)).count();
    // The outbox may be full, so confirm what was read to free space.
    reader.confirm(reader.last_durable());
    let next = outbox.writer("a").unwrap().append(vec![event(1)]).await?.first;
    let lost = outbox.status().remove(0).lost;
    outbox.close().await;
    if missing > 0 {
        return Err(format!("{missing} of {} acknowledged events are missing; {lost:?}", acknowledged().count()).into());
    }
    if from > confirmed.unwrap_or(0) + 1 {
        return Err(format!("{from} is taken for the first unconfirmed one, and {confirmed:?} was confirmed").into());
    }
    if let Some((_, seq, _)) = acknowledged().find(|(_, seq, _)| *seq >= next) {
        return Err(format!("sequence {next} is used again, {seq} was acknowledged").into());
    }
    if !lost.is_empty() {
        return Err(format!("nothing was damaged, and {lost:?} is reported").into());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn outbox_keeps_acknowledged_events_after_power_cut_at_any_moment() {
    for (seed, cuts) in power_cuts::plan(size(8, 8, 2000)) {
        let (recording, account) = record(seed, "nothing");
        println!("seed {seed}: {} events acknowledged", account.acknowledged.len());
        cut(&recording, &account, cuts).await.unwrap();
    }
}

/// Verifies that the simulation detects bugs by skipping each of these syncs once. Missing directory syncs go
/// undetected, because ext4 commits a file's name when the file is synced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn power_cut_simulation_detects_a_skipped_sync() {
    for without in ["events", "notes"] {
        let (recording, account) = record(2, without);
        let found = cut(&recording, &account, 60).await;
        println!("without syncs of {without}: {found:?}");
        assert!(found.is_err(), "nobody misses syncs of {without}");
    }
}
