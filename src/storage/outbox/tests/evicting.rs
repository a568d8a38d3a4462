//! Tests eviction when the disk budget is used up. Every lost event is in the loss log, and no stored or delivered
//! event is.

use std::assert_matches;
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Stdio;

use super::disk_budget::PAGE_BYTES;
use super::*;
use crate::testing::Mount;
use tidegate_config::edge::Lane as Lanes;

const DEVICES: u64 = 7;

/// Returns an event of varying length that should get sequence number `n`.
fn event(n: u64) -> Event {
    let mut data = format!("{n} ");
    data += &"x".repeat(500 + usize::try_from(n * 7919 % 1000).unwrap() - data.len());
    Event { subject: Some(format!("dev-{}", n % DEVICES)), ..ours(data) }
}

fn number(data: &[u8]) -> u64 {
    std::str::from_utf8(data).unwrap().split(' ').next().unwrap().parse().unwrap()
}

fn small(on_full: OnFull) -> (tempfile::TempDir, EdgeConfig) {
    let (dir, mut config) = config(&["a"]);
    config.outbox.max_bytes = 6 << 20;
    config.lanes[0].on_full = on_full;
    (dir, config)
}

async fn fill(writer: &OutboxWriter, from: u64, events: u64) -> u64 {
    for first in (from..from + events).step_by(100) {
        let durable = writer.append((first..first + 100).map(event).collect()).await.unwrap();
        assert_eq!((durable.first, durable.last), (first, first + 99));
    }
    from + events
}

/// Returns the readable sequence numbers and checks that their events are intact.
async fn present(outbox: &Outbox) -> BTreeSet<Seq> {
    let mut reader = outbox.reader("a").unwrap();
    let from = reader.first_unconfirmed();
    let events = read_all(&mut reader, from).await;
    reader.release();
    assert!(events.iter().all(|(seq, data)| number(data) == *seq));
    events.into_iter().map(|(seq, _)| seq).collect()
}

fn lost(outbox: &Outbox) -> u64 {
    outbox.status()[0].lost.iter().map(|(_, events)| events).sum()
}

#[tokio::test]
async fn drop_oldest_policy_evicts_old_events_and_accepts_new_ones() {
    let (_dir, config) = small(OnFull::DropOldest);
    let mut outbox = open(&config);
    let next = fill(&outbox.writer("a").unwrap(), 1, 15_000).await;
    for _ in 0..2 {
        let there = present(&outbox).await;
        let first = *there.first().unwrap();
        assert!(there.into_iter().eq(first..next), "one piece, up to the end");
        assert!((2_000..14_000).contains(&first), "{first}");
        assert_eq!(outbox.status()[0].lost, [(LossReason::Full, first - 1)]);
        assert_eq!(outbox.status()[0].backlog_events, next - first);
        assert!(outbox.status()[0].disk_bytes < 6 << 20);
        outbox = open_again(outbox, &config).await;
    }
}

async fn open_again(outbox: Outbox, config: &EdgeConfig) -> Outbox {
    outbox.close().await;
    drop(outbox);
    open(config)
}

#[tokio::test]
async fn thin_policy_thins_old_events_evenly_across_devices() {
    let (_dir, config) = small(OnFull::Thin);
    let outbox = open(&config);
    let next = fill(&outbox.writer("a").unwrap(), 1, 12_000).await;
    let there = present(&outbox).await;
    let in_part = |from: u64, to: u64| there.range(from..to).count() as u64;
    let (old, new) = (in_part(1, 3_000), in_part(next - 1_000, next));
    assert!(old > 100 && old < 2_000 && new == 1_000, "{old} of the oldest 3,000, {new} of the newest 1,000");
    for device in 0..DEVICES {
        let its = there.range(..3_000).filter(|seq| **seq % DEVICES == device).count() as u64;
        assert!(its.abs_diff(old / DEVICES) <= 8, "device {device} has {its} of {old}");
    }
    let status = &outbox.status()[0];
    assert_eq!(there.len() as u64 + lost(&outbox), next - 1);
    assert_eq!(status.backlog_events, there.len() as u64);
    let lost = status.lost.clone();
    let outbox = open_again(outbox, &config).await;
    assert_eq!(present(&outbox).await, there, "after a restart");
    outbox.close().await;
    drop(outbox);
    let stopped = &inspect(&config.gateway.data_dir).unwrap().lanes[0].status;
    assert_eq!((&stopped.lost, stopped.backlog_events), (&lost, there.len() as u64), "looked at from outside");
}

/// Events removed by thinning do not count as damage.
#[tokio::test]
async fn damaged_metadata_of_thinned_outbox_segment_reports_no_additional_lost_events() {
    let (_dir, config) = small(OnFull::Thin);
    let outbox = open(&config);
    fill(&outbox.writer("a").unwrap(), 1, 12_000).await;
    let (there, lost) = (present(&outbox).await, outbox.status()[0].lost.clone());
    outbox.close().await;
    drop(outbox);
    for store in stores(&config, "a") {
        fs::write(store.join("seal"), "x").unwrap();
    }
    let outbox = open(&config);
    assert_eq!(outbox.status()[0].lost, lost);
    assert_eq!(present(&outbox).await, there);
}

/// Unread segments are corrupted and then evicted.
#[tokio::test]
async fn evicted_damaged_events_are_recorded_in_the_loss_log() {
    for on_full in [OnFull::Thin, OnFull::DropOldest] {
        let (_dir, config) = small(on_full);
        let outbox = open(&config);
        let writer = outbox.writer("a").unwrap();
        let mut next = fill(&writer, 1, 4_000).await;
        for damaged in [1, 2] {
            let lane = config.gateway.data_dir.join("outbox/a");
            let names = fs::read_dir(lane).unwrap().map(|entry| entry.unwrap().path());
            let mut stores: Vec<_> = names.filter(|path| path.join(block_index::FILE).is_file()).collect();
            stores.sort();
            let file = OpenOptions::new().write(true).open(stores[damaged].join(block_index::FILE)).unwrap();
            file.write_all_at(&[0x55; 64], file.metadata().unwrap().len() / 2).unwrap();
            next = fill(&writer, next, 4_000).await;
        }
        let there = present(&outbox).await;
        assert_eq!(there.len() as u64 + lost(&outbox), next - 1, "{on_full:?}: {:?}", outbox.status()[0].lost);
    }
}

#[tokio::test]
async fn low_priority_lanes_are_evicted_and_rejecting_lane_loses_nothing() {
    let (_dir, mut config) = config(&["alarms", "bulk", "log"]);
    config.outbox.max_bytes = 12 << 20;
    let lane = |name: &str, on_full, priority| Lanes { name: name.into(), on_full, priority, ..Lanes::default() };
    config.lanes = vec![
        lane("alarms", OnFull::Refuse, 1),
        lane("bulk", OnFull::DropOldest, 5),
        lane("log", OnFull::DropOldest, 9),
    ];
    let outbox = open(&config);
    let [alarms, bulk, log] = ["alarms", "bulk", "log"].map(|name| outbox.writer(name).unwrap());
    fill(&log, 1, 7_000).await;
    fill(&bulk, 1, 5_000).await;
    let lost = |lane: usize| outbox.status()[lane].lost.iter().map(|(_, events)| events).sum::<u64>();
    assert_eq!((lost(1), lost(2) > 0), (0, true), "the log gives way");
    let mut taken = 0;
    while alarms.append((1..=100).map(event).collect()).await.is_ok() {
        taken += 100;
        assert!(taken < 20_000);
    }
    assert!(taken > 4_000 && lost(1) > 0, "{taken} alarms; all others give way to them");
    assert_eq!((lost(0), outbox.status()[0].backlog_events), (0, taken));
}

/// The second append would fit, but the sender retries the first one, which would reorder the events on the topic.
#[tokio::test]
async fn outbox_rejects_appends_pipelined_behind_a_rejected_append() {
    let (_dir, config) = small(OnFull::Refuse);
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let submit = |place: &PipelinePosition, events: &[Event]| {
        let mut batch = writer.batch();
        events.iter().for_each(|event| batch.push(event).unwrap());
        batch.submit_in(place).unwrap()
    };
    let (before, elsewhere) = (PipelinePosition::default(), PipelinePosition::default());
    let (first, second) = (before.next(), before.next().next());
    let earlier = submit(&before, &[ours("0")]);
    let large = submit(&first, &vec![ours(vec![0_u8; 500_000]); 20]);
    let small = submit(&second, &[ours("2")]);
    let others = submit(&elsewhere, &[ours("x")]);
    assert_matches!(large.await, Err(AppendError::Full { .. }));
    assert_matches!(small.await, Err(AppendError::Busy { .. }));
    assert!(earlier.await.is_ok() && others.await.is_ok());
    let stored: Vec<_> =
        read_all(&mut outbox.reader("a").unwrap(), 1).await.into_iter().map(|(_, data)| data).collect();
    assert_eq!(stored, ["0", "x"]);
}

/// Returns events from one sender whose device has the sender's name.
fn of_device(device: &str, events: u64) -> Vec<Event> {
    (0..events).map(|n| Event { subject: Some(device.into()), ..ours(format!("{n} ").repeat(200)) }).collect()
}

/// Appends until the outbox rejects this sender for lack of space.
async fn flood(writer: &OutboxWriter, device: &str) -> AppendError {
    for _ in 0..1000 {
        if let Err(e) = writer.append(of_device(device, 50)).await {
            return e;
        }
    }
    panic!("50,000 events were taken");
}

#[tokio::test]
async fn flooding_sender_leaves_outbox_capacity_for_others() {
    let (_dir, config) = small(OnFull::Refuse);
    let mut outbox = open(&config);
    for restart in ["", "after a restart", "after a crash"] {
        let [loud, quiet] = ["loud", "quiet"].map(|name| outbox.writer("a").unwrap().sent_by(name));
        let refused = flood(&loud, "loud").await;
        assert_matches!(&refused, AppendError::OverShare { reason, .. } if reason.starts_with("loud "), "{refused}");
        let status = &outbox.status()[0];
        assert!(status.disk_bytes > (6 << 20) / 4 * 3, "alone it has most of the disk: {status:?}");
        assert_eq!((&*status.largest_devices[0].0, &status.refusing), ("loud", &None), "{restart}");
        for _ in 0..5 {
            assert_eq!(quiet.append(of_device("quiet", 20)).await.unwrap().accepted, 20, "{restart}");
        }
        outbox.close().await;
        drop(loud);
        drop(quiet);
        drop(outbox);
        if restart == "after a restart" {
            stores(&config, "a").iter().for_each(|store| fs::remove_file(store.join("seal")).unwrap());
        }
        outbox = open(&config);
    }
    let last = outbox.status()[0].last;
    outbox.reader("a").unwrap().confirm(last);
    let loud = outbox.writer("a").unwrap().sent_by("loud");
    assert!(loud.append(of_device("loud", 50)).await.is_ok(), "what it held is delivered");
}

#[tokio::test]
async fn only_the_refusal_of_a_sender_within_its_share_is_reported_until_it_would_fit() {
    let (_dir, config) = small(OnFull::Refuse);
    let outbox = open(&config);
    let [loud, quiet] = ["loud", "quiet"].map(|name| outbox.writer("a").unwrap().sent_by(name));
    let large = || vec![ours(vec![7; 900_000])];
    let refusals = || {
        outbox.room().end_refusals(&outbox.0.lanes());
        let status = outbox.status().remove(0);
        (status.refusing.is_some(), status.refused_sender.is_some())
    };
    flood(&loud, "loud").await;
    assert_matches!(loud.append(large()).await, Err(AppendError::Full { .. }));
    assert_eq!(refusals(), (false, false));

    assert_matches!(quiet.append(large()).await, Err(AppendError::Full { .. }));
    quiet.append(of_device("quiet", 1)).await.unwrap();
    assert_eq!(refusals(), (false, true), "a small event that fits ends nothing");

    outbox.reader("a").unwrap().confirm(outbox.status()[0].last);
    assert_eq!(refusals(), (false, false));
}

/// Senders get a fair share of a lane's limit, as they do of the disk.
#[tokio::test]
async fn flooding_sender_cannot_use_up_the_size_limit_of_a_lane() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.max_bytes = 64 << 20;
    config.lanes[0].max_bytes = Some(8 << 20);
    let outbox = open(&config);
    let [loud, quiet] = ["loud", "quiet"].map(|name| outbox.writer("a").unwrap().sent_by(name));
    let refused = flood(&loud, "loud").await;
    assert_matches!(refused, AppendError::OverShare { .. }, "{refused}");
    assert!(quiet.append(of_device("quiet", 100)).await.is_ok());
}

/// A lane that accepts every event by evicting old ones also fills the disk.
#[tokio::test]
async fn lane_that_evicts_when_full_leaves_outbox_space_for_other_lanes() {
    let (_dir, mut config) = config(&["alarms", "bulk"]);
    config.outbox.max_bytes = 12 << 20;
    config.lanes[1].on_full = OnFull::DropOldest;
    let outbox = open(&config);
    let bulk = outbox.writer("bulk").unwrap().sent_by("loud");
    for _ in 0..400 {
        bulk.append(of_device("loud", 50)).await.unwrap();
    }
    assert!(outbox.status()[1].lost.iter().any(|(_, events)| *events > 0));
    let alarms = outbox.writer("alarms").unwrap().sent_by("quiet");
    assert!(alarms.append(of_device("quiet", 100)).await.is_ok());
}

#[tokio::test]
async fn eviction_removes_events_of_busy_device_and_spares_quiet_one() {
    for on_full in [OnFull::DropOldest, OnFull::Thin] {
        let (_dir, config) = small(on_full);
        let mut outbox = open(&config);
        let mut quiet: BTreeSet<Seq> = BTreeSet::new();
        for round in 0..size(2, 2, 4) {
            let writer = outbox.writer("a").unwrap();
            let first = writer.append(of_device("quiet", 100)).await.unwrap().first;
            quiet.extend(first..first + 100);
            for _ in 0..250 {
                writer.append(of_device("loud", 50)).await.unwrap();
            }
            let mut reader = outbox.reader("a").unwrap();
            let there = read_all(&mut reader, 1).await;
            reader.release();
            let there: BTreeSet<Seq> = there.into_iter().map(|(seq, _)| seq).collect();
            let status = &outbox.status()[0];
            let missing = quiet.difference(&there).count();
            assert!(
                missing == 0,
                "{on_full:?}, round {round}: {missing} of {}; {} are there; {status:?}",
                quiet.len(),
                there.len()
            );
            let status = &outbox.status()[0];
            assert_eq!(there.len() as u64 + lost(&outbox), status.last, "{on_full:?}, round {round}: {status:?}");
            assert!(lost(&outbox) > 0 && there.contains(&status.last));
            outbox = open_again(outbox, &config).await;
        }
    }
}

/// A deleted file occupies space until its last descriptor is closed.
#[tokio::test]
async fn evicted_segments_leave_no_open_file_descriptors() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.max_bytes = 16 << 20;
    config.lanes[0].on_full = OnFull::DropOldest;
    let outbox = open(&config);
    let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    let mut next = fill(&writer, 1, 10_000).await;
    let read = reader.read(reader.first_unconfirmed(), 1000).await.unwrap();
    reader.confirm(read.last().unwrap().seq);
    // The link is down, so the partly read segment may be evicted too.
    reader.release();
    let place = config.gateway.data_dir.display().to_string();
    let held = || {
        let open = fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
        let mut open = open.map(|path| path.display().to_string());
        open.find(|path| path.starts_with(&place) && path.ends_with("(deleted)"))
    };
    let before = lost(&outbox);
    while lost(&outbox) == before {
        next = fill(&writer, next, 1000).await;
    }
    // The databases of full segments are closed shortly afterward.
    let start = Instant::now();
    while let Some(path) = held() {
        assert!(start.elapsed() < Duration::from_secs(60), "{path}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Samples usage every 10 ms on a dedicated file system that counts every page.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and mounts"]
async fn smallest_disk_budget_holds_under_overload() {
    const BUDGET: u64 = 16 << 20;
    const EVENTS: u64 = 30_000;
    let mount = Mount::tmpfs(8 * BUDGET);
    let (_dir, mut config) = config(&["refuse", "drop", "thin"]);
    config.gateway.data_dir = mount.path().join("data");
    config.outbox.max_bytes = BUDGET;
    for (lane, on_full) in config.lanes.iter_mut().zip([OnFull::Refuse, OnFull::DropOldest, OnFull::Thin]) {
        lane.on_full = on_full;
    }
    let free = || files::free_bytes(mount.path()).unwrap();
    let (empty, start) = (free(), Instant::now());
    let outbox = open(&config);
    let until = Duration::from_secs(size(2, 2, 120));
    // A busy machine needs more time to reach `EVENTS` and to take enough samples.
    let total = || outbox.status().iter().map(|lane| lane.last).sum::<u64>();
    let samples = std::cell::Cell::new(0_u64);
    let is_enough = || total() > EVENTS && samples.get() > 100;
    let goes_on = || start.elapsed() < until || (!is_enough() && start.elapsed() < until + Duration::from_secs(60));
    let lanes = ["refuse", "drop", "thin"].map(|name| {
        let (writer, mut reader) = (outbox.writer(name).unwrap(), outbox.reader(name).unwrap());
        async move {
            let (mut taken, mut refused) = (0, 0);
            while goes_on() {
                match writer.append((1..=50).map(event).collect()).await {
                    Ok(durable) => taken = durable.last,
                    Err(_) => refused += 1,
                }
                let from = reader.first_unconfirmed();
                if refused % 50 == 49 && from <= reader.last_durable() {
                    // The link is briefly up.
                    let read = reader.read(from, 500_000).await.unwrap();
                    reader.confirm(read.last().unwrap().seq);
                    refused += 1;
                }
                tokio::task::yield_now().await;
            }
            taken
        }
    });
    let sampled = async {
        let mut most = 0;
        while goes_on() {
            most = most.max(empty - free());
            samples.set(samples.get() + 1);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        (most, samples.get())
    };
    let (taken, (most, samples)) = tokio::join!(futures_util::future::join_all(lanes), sampled);
    println!("{taken:?} events in {:?}; at most {most} bytes in {samples} samples", start.elapsed());
    assert!(taken.iter().sum::<u64>() > EVENTS && samples > 100, "{taken:?}, {samples}");
    assert!((BUDGET / 2..=BUDGET).contains(&most), "{most} bytes of {BUDGET}");
    outbox.close().await;
}

/// Returns the recursive size of `dir` with each file and directory rounded up to whole pages, as on ext4.
fn pages(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => pages(&entry.path()),
        Ok(meta) => meta.len().div_ceil(PAGE_BYTES) * PAGE_BYTES,
        Err(_) => 0, // removed meanwhile
    };
    PAGE_BYTES + entries.map(of).sum::<u64>()
}

#[tokio::test]
async fn disk_budget_includes_directories_and_small_files() {
    for on_full in [OnFull::Refuse, OnFull::DropOldest] {
        let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let (_dir, mut config) = config(&names);
        config.outbox.max_bytes = 16 << 20;
        config.lanes.iter_mut().for_each(|lane| lane.on_full = on_full);
        let outbox = open(&config);
        let mut most = 0;
        for round in 0..300 {
            let writer = outbox.writer(names[round % names.len()]).unwrap();
            // Small batches at the end fill the remaining space.
            let events = if round < 200 { 100 } else { 1 };
            let _ = writer.append((0..events).map(|_| ours(vec![7; 1000])).collect()).await;
            most = most.max(pages(&config.gateway.data_dir.join(DIR)));
        }
        assert!((12 << 20..=16 << 20).contains(&most), "{on_full:?}: {most} of {} bytes", 16 << 20);
    }
}

#[tokio::test]
async fn lane_with_own_limit_evicts_only_its_own_events() {
    let (_dir, mut config) = config(&["a", "b"]);
    config.outbox.max_bytes = 24 << 20;
    (config.lanes[0].on_full, config.lanes[0].max_bytes) = (OnFull::DropOldest, Some(4 << 20));
    config.lanes[1].on_full = OnFull::DropOldest;
    let outbox = open(&config);
    fill(&outbox.writer("b").unwrap(), 1, 3_000).await;
    fill(&outbox.writer("a").unwrap(), 1, 9_000).await;
    let status = outbox.status();
    assert!(status[0].disk_bytes <= 5 << 20 && lost(&outbox) > 3_000, "{:?}", status[0]);
    assert_eq!(status[1].lost, []);
}

#[tokio::test]
async fn dead_lettered_event_is_skipped_and_counted_once() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    fill(&outbox.writer("a").unwrap(), 1, 100).await;
    let mut reader = outbox.reader("a").unwrap();
    reader.discard(5, LossReason::DeadLetter).unwrap();
    reader.confirm(4);
    assert_eq!(reader.first_unconfirmed(), 6);
    reader.discard(6, LossReason::DeadLetter).unwrap();
    reader.discard(50, LossReason::DeadLetter).unwrap();
    assert_eq!(reader.read(1, 1).await.unwrap()[0].seq, 7, "nothing that is confirmed or gone");
    drop(reader);
    let outbox = open_again(outbox, &config).await;
    let there = present(&outbox).await;
    assert!(there.into_iter().eq((7..50).chain(51..=100)));
    assert_eq!(outbox.status()[0].lost, [(LossReason::DeadLetter, 3)]);
}

/// Under random appends, deliveries, outages and restarts, acknowledged = delivered + lost + stored.
#[tokio::test]
async fn every_acknowledged_event_is_stored_delivered_or_logged_as_lost() {
    let seed = seed();
    let mut dice = Seeded(seed);
    let (_dir, mut config) = small(OnFull::Thin);
    let mut outbox = open(&config);
    let (mut next, mut delivered) = (1, BTreeSet::new());
    for step in 0..150 {
        match dice.below(12) {
            0 => {
                config.lanes[0].on_full = if dice.below(2) == 0 { OnFull::Thin } else { OnFull::DropOldest };
                outbox = open_again(outbox, &config).await;
            }
            1..4 => {
                // One uplink session: some events are delivered, and some in flight stay unconfirmed.
                let mut reader = outbox.reader("a").unwrap();
                let (mut from, lives) = (reader.first_unconfirmed(), dice.below(6));
                for _ in 0..lives {
                    if from >= next {
                        break;
                    }
                    let read = reader.read(from, 100_000).await.unwrap();
                    next = fill(&outbox.writer("a").unwrap(), next, 100).await;
                    let last = read.last().unwrap().seq;
                    if dice.below(5) > 0 {
                        reader.confirm(last);
                        delivered.extend(read.iter().map(|stored| stored.seq));
                        from = last + 1;
                    }
                }
                reader.release();
            }
            _ => next = fill(&outbox.writer("a").unwrap(), next, 100 * (1 + dice.below(6))).await,
        }
        if step % 10 == 9 {
            let there = present(&outbox).await;
            assert!(there.is_disjoint(&delivered), "seed {seed}");
            let sum = (there.len() + delivered.len()) as u64 + lost(&outbox);
            let status = &outbox.status()[0];
            assert_eq!(sum, next - 1, "seed {seed}, step {step}: {status:?}");
        }
    }
    assert!(lost(&outbox) > 0 && !delivered.is_empty(), "seed {seed}: the test did something");
}

fn child_config(dir: &Path, on_full: OnFull) -> EdgeConfig {
    let (_unused, mut config) = small(on_full);
    config.gateway.data_dir = dir.to_owned();
    config
}

/// Entry point of the child process; not a test itself. Appends and prints its progress until it is killed.
#[tokio::test]
#[ignore = "the child process of kill_during_eviction_leaves_every_event_stored_or_logged_as_lost"]
async fn overfilling_child_process() {
    let Some(dir) = child_argument() else { return };
    let (dir, thins) = dir.rsplit_once('#').unwrap();
    let on_full = if thins == "1" { OnFull::Thin } else { OnFull::DropOldest };
    let outbox = open(&child_config(Path::new(dir), on_full));
    let writer = outbox.writer("a").unwrap();
    let mut next = outbox.status()[0].last + 1;
    loop {
        next = fill(&writer, next, 100).await;
        std::io::stdout().lock().write_all(format!("\nA {}\n", next - 1).as_bytes()).unwrap();
    }
}

#[tokio::test]
async fn kill_during_eviction_leaves_every_event_stored_or_logged_as_lost() {
    let dir = tempfile::tempdir().unwrap();
    let seed = seed();
    let mut dice = Seeded(seed);
    let mut acknowledged = 0;
    let mut round = 0;
    // A busy machine needs more and longer rounds before anything is evicted.
    while round < size(4, 6, 100) || acknowledged <= 10_000 {
        round += 1;
        assert!(round < 200, "seed {seed}: only {acknowledged} events; nothing was evicted");
        let thins = dice.below(2);
        let mut child = child_process(
            "outbox::tests::evicting::overfilling_child_process",
            &format!("{}#{thins}", dir.path().display()),
        )
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let told = tasks::thread("child-output", move || {
            let lines = out.lines().map_while(Result::ok);
            lines.filter_map(|line| line.strip_prefix("A ")?.parse::<u64>().ok()).max()
        });
        let extra_ms = if acknowledged <= 10_000 { 25 * round } else { 0 };
        std::thread::sleep(Duration::from_millis(150 + extra_ms + dice.below(400)));
        child.kill().unwrap(); // SIGKILL
        child.wait().unwrap();
        acknowledged = told.unwrap().join().unwrap().unwrap_or(0).max(acknowledged);
        let outbox = open(&child_config(dir.path(), OnFull::Refuse));
        let (there, status) = (present(&outbox).await, &outbox.status()[0]);
        assert!(status.last >= acknowledged, "seed {seed}, round {round}: {acknowledged} was acknowledged");
        assert_eq!(there.len() as u64 + lost(&outbox), status.last, "seed {seed}, round {round}: {status:?}");
    }
}

#[tokio::test]
async fn room_follows_the_limit_of_a_lane_and_counts_delivered_events_as_free() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.max_bytes = 16 << 20;
    config.lanes[0].on_full = OnFull::Refuse;
    config.lanes[0].max_bytes = Some(6 << 20);
    let outbox = open(&config);
    let reader = outbox.reader("a").unwrap();
    reader.retain_confirmed(Duration::from_secs(3600));
    assert!(outbox.room().ratio > 0.9, "{:?}", outbox.room());
    let writer = outbox.writer("a").unwrap();
    while writer.append((0..100).map(event).collect()).await.is_ok() {}
    assert!(outbox.room().ratio < 0.1, "{:?}", outbox.room());
    reader.confirm(reader.last_durable());
    assert!(outbox.room().ratio > 0.6, "{:?}", outbox.room());
}
