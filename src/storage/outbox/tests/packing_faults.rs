//! Tests packing under kills, failing file calls, damage, eviction and a full disk, with and without encryption.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::process::{Signal, getpid, kill_process};

use super::damage::copied;
use super::encoded_events::{Sealing, sealed};
use super::*;
use crate::native::faults;
use crate::testing::Mount;

/// This many commits of this size are about the fewest that make a segment worth packing.
pub(super) const LONE_EVENTS: u64 = 150;
pub(super) const LONE_BYTES: usize = 3500;

/// Packing writes, syncs and renames its copy, syncs the directory, and then writes the summary.
const PACKING_CALLS: u64 = 7;

const PATIENCE: Duration = Duration::from_secs(120);

/// Returns the data of the event `number`. A third is random, so that a packed copy takes a good part of the budget.
pub(super) fn lone_data(number: u64) -> Bytes {
    let mut random = Seeded(number);
    let mut data = format!("{number} ").into_bytes();
    data.resize_with(LONE_BYTES / 3, || u8::try_from(random.below(128)).unwrap());
    data.resize(LONE_BYTES, b'x');
    data.into()
}

/// Returns the key file in `dir`, if the test has made one.
pub(super) fn key_in(dir: &Path) -> Option<PathBuf> {
    Some(dir.join("outbox.key")).filter(|file| file.exists())
}

/// Leaves a stopped outbox with one segment, which the next start packs.
async fn write_lone_events(config: &EdgeConfig) {
    let outbox = open(config);
    for seq in 1..=LONE_EVENTS {
        outbox.writer("a").unwrap().append(vec![ours(lone_data(seq))]).await.unwrap();
    }
    // Otherwise a last pass of maintenance could pack the segment while the outbox closes.
    outbox.set_budget(0);
}

/// Checks that each event is either intact or reported as lost, and returns the number of lost ones.
async fn count_lost(outbox: &Outbox, what: &str) -> u64 {
    let read = read_all(&mut outbox.reader("a").unwrap(), 1).await;
    assert!(read.iter().all(|(seq, data)| *data == lone_data(*seq)), "{what}: an event has changed");
    let status = outbox.status().remove(0);
    let lost: u64 = status.lost.iter().map(|(_, events)| events).sum();
    assert_eq!(read.len() as u64 + lost, status.last, "{what}: {status:?}");
    lost
}

/// Appends the event that follows those of [`write_lone_events`].
async fn append_next(outbox: &Outbox, what: &str) {
    let next = LONE_EVENTS + 1;
    let durable = outbox.writer("a").unwrap().append(vec![ours(lone_data(next))]).await.unwrap();
    assert_eq!(durable.first, next, "{what}");
}

fn copy_path(config: &EdgeConfig) -> PathBuf {
    files::staged(&stores(config, "a")[0].join(block_index::FILE))
}

/// Returns the size of all files below `dir`, which may change meanwhile.
fn file_bytes(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => file_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

/// Entry point of the child process; not a test itself.
#[tokio::test]
#[ignore = "the child process of kill_or_failure_at_any_step_of_packing_loses_nothing"]
async fn interrupted_child_process() {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let Some(text) = child_argument() else { return };
    let [dir, call, fault] = text.split('#').collect::<Vec<_>>()[..] else { panic!("{text}") };
    let call: u64 = call.parse().unwrap();
    let errno: Option<i32> = fault.parse().ok();
    let (_dir, mut config) = config(&["a"]);
    config.gateway.data_dir = dir.into();
    config.outbox.key_file = key_in(Path::new(dir));
    let copy = copy_path(&config);
    faults::observe(move |_| {
        let has_begun = CALLS.load(Ordering::Acquire) > 0 || copy.exists();
        if has_begun && CALLS.fetch_add(1, Ordering::AcqRel) == call {
            match errno {
                Some(errno) => faults::arm(1, errno),
                None => kill_process(getpid(), Signal::KILL).unwrap(),
            }
        }
    });
    let outbox = open(&config);
    let start = Instant::now();
    while CALLS.load(Ordering::Acquire) == 0 {
        assert!(start.elapsed() < PATIENCE, "packing does not begin");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(count_lost(&outbox, "while packing").await, 0);
    let budget = outbox.0.context.budget.clone();
    drop(outbox);
    assert!(faults::disarm().is_some(), "no call has failed");
    assert!(!copy_path(&config).exists());
    let expected = metadata::OUTBOX_BYTES + metadata::LANE_BYTES + segment::disk_bytes(&stores(&config, "a")[0]);
    let used = budget.used();
    assert!(used.abs_diff(expected) < disk_budget::PAGE_BYTES, "the budget counts {used} bytes, not {expected}");
}

#[tokio::test]
async fn kill_or_failure_at_any_step_of_packing_loses_nothing() {
    for (encrypt, errno) in [(false, libc::EIO), (true, libc::ENOSPC)] {
        let (_dir, original) = sealed(Sealing { compress: false, encrypt });
        write_lone_events(&original).await;
        let mut unfinished_copies = 0;
        let mut finished_copies = 0;
        for (call, fault) in (0..PACKING_CALLS).flat_map(|call| [(call, "kill".to_owned()), (call, errno.to_string())])
        {
            let (_dir, config) = copied(&original);
            let what = format!("{}#{call}#{fault}", config.gateway.data_dir.display());
            let run =
                child_process("outbox::tests::packing_faults::interrupted_child_process", &what).output().unwrap();
            if fault == "kill" {
                assert_eq!(run.status.signal(), Some(libc::SIGKILL), "{what}: {run:?}");
                unfinished_copies += u32::from(copy_path(&config).exists());
                finished_copies += u32::from(testing::is_packed(&stores(&config, "a")[0]));
            } else {
                assert!(run.status.success(), "{what}: {run:?}");
            }
            let outbox = open(&config);
            testing::pack(&outbox);
            append_next(&outbox, &what).await;
            assert_eq!(count_lost(&outbox, &what).await, 0, "{what}");
            assert!(!copy_path(&config).exists(), "{what}");
            // After an I/O error, a segment stays as it is.
            assert!(testing::is_packed(&stores(&config, "a")[0]) || fault == libc::EIO.to_string(), "{what}");
        }
        assert!(unfinished_copies > 0 && finished_copies > 0, "{unfinished_copies} and {finished_copies}");
    }
}

#[tokio::test]
async fn damage_before_or_after_packing_costs_only_its_blocks() {
    let seed = seed();
    let mut random = Seeded(seed);
    for encrypt in [false, true] {
        let (_dir, unpacked) = sealed(Sealing { compress: false, encrypt });
        write_lone_events(&unpacked).await;
        let (_packed_dir, packed) = copied(&unpacked);
        testing::pack(&open(&packed));
        assert!(testing::is_packed(&stores(&packed, "a")[0]));
        for case in 0..size(6_u64, 12, 600) {
            let is_packed = case % 2 == 0;
            let (_dir, config) = copied(if is_packed { &packed } else { &unpacked });
            let segment = stores(&config, "a").remove(0);
            let mut bytes = fs::read(segment.join(block_index::FILE)).unwrap();
            let at = usize::try_from(random.below(bytes.len() as u64 - 512)).unwrap();
            let blocks_hit = match case % 3 {
                0 => {
                    bytes[at] ^= 1 << random.below(8);
                    1
                }
                1 => {
                    bytes[at..at + 512].fill(0);
                    2
                }
                _ => {
                    bytes.truncate(at);
                    LONE_EVENTS
                }
            };
            fs::write(segment.join(block_index::FILE), bytes).unwrap();
            if random.below(2) == 0 {
                fs::remove_file(segment.join("seal")).unwrap();
            }
            let what = format!("seed {seed}, case {case}, byte {at}, encrypted: {encrypt}");
            let outbox = open(&config);
            testing::pack(&outbox);
            append_next(&outbox, &what).await;
            let lost = count_lost(&outbox, &what).await;
            let block_events = if is_packed { (block::VALUE_BYTES_MAX / LONE_BYTES) as u64 } else { 1 };
            assert!((u64::from(is_packed)..=blocks_hit * block_events).contains(&lost), "{what}: {lost} are lost");
            drop(outbox);
            assert_eq!(count_lost(&open(&config), &what).await, lost, "{what}, second start");
        }
    }
}

/// Entry point of the child process; not a test itself.
#[tokio::test]
#[ignore = "the child process of budget_holds_while_packing_races_with_reading_and_eviction"]
async fn overfilled_child_process() {
    const MAX_BYTES: u64 = 3 << 20;
    static IS_EXCEEDED: AtomicBool = AtomicBool::new(false);
    let Some(on_full) = child_argument() else { return };
    let (_dir, mut config) = sealed(Sealing { compress: false, encrypt: on_full == "thin" });
    config.outbox.max_bytes = MAX_BYTES;
    config.lanes[0].on_full = if on_full == "thin" { OnFull::Thin } else { OnFull::DropOldest };
    let dir = config.gateway.data_dir.join(DIR);
    // Only a rename leads to freed space, so the files are largest just before one.
    faults::observe(move |call| {
        // A single count could add a file that was deleted meanwhile to the one that got its space.
        if call == "rename" && (0..3).all(|_| file_bytes(&dir) > MAX_BYTES) {
            IS_EXCEEDED.store(true, Ordering::Release);
        }
    });
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let mut reader = outbox.reader("a").unwrap();
    for round in 0..size(18_u64, 24, 400) {
        let handle = outbox.clone();
        let packer = tasks::thread("packer", move || testing::pack(&handle)).unwrap();
        for seq in round * LONE_EVENTS + 1..=(round + 1) * LONE_EVENTS {
            writer.append(vec![ours(lone_data(seq))]).await.unwrap();
            assert!(outbox.0.context.budget.used() <= MAX_BYTES);
            if seq % 30 == 0 {
                // This event has just left the cache, and is usually in the newest closed segment.
                let stored = reader.read(seq.saturating_sub(2 * LONE_EVENTS), 1).await.unwrap().remove(0);
                assert!(lone_data(stored.seq) == record::decode(&stored.record).unwrap().0.data);
                reader.release();
            }
        }
        packer.join().unwrap();
    }
    assert!(writer.lane.metrics.packed_segments.get() > 0);
    assert!(count_lost(&outbox, &on_full).await > 0, "nothing was evicted");
    assert!(outbox.status()[0].lost.iter().all(|(reason, _)| *reason != LossReason::Damaged));
    assert!(!IS_EXCEEDED.load(Ordering::Acquire), "the files took more than the budget");
}

#[test]
fn budget_holds_while_packing_races_with_reading_and_eviction() {
    for on_full in ["drop-oldest", "thin"] {
        let run = child_process("outbox::tests::packing_faults::overfilled_child_process", on_full).output().unwrap();
        assert!(run.status.success() && String::from_utf8_lossy(&run.stdout).contains("1 passed"), "{run:?}");
    }
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn packing_waits_for_room_on_a_full_disk() {
    for encrypt in [false, true] {
        let mount = Mount::tmpfs(8 << 20);
        let (_dir, mut config) = sealed(Sealing { compress: false, encrypt });
        config.gateway.data_dir = mount.path().join("data");
        config.outbox.max_bytes = 16 << 20;
        write_lone_events(&config).await;
        let filler = mount.path().join("filler");
        assert!(fs::write(&filler, vec![0; 8 << 20]).is_err());
        let outbox = open(&config);
        let segment = stores(&config, "a").remove(0);
        testing::pack(&outbox);
        assert!(!testing::is_packed(&segment));
        assert_eq!(count_lost(&outbox, "on the full disk").await, 0);

        fs::remove_file(filler).unwrap();
        let start = Instant::now();
        while !testing::is_packed(&segment) {
            assert!(start.elapsed() < PATIENCE, "packing does not resume");
            tokio::time::sleep(Duration::from_millis(20)).await;
            testing::pack(&outbox);
        }
        append_next(&outbox, "with room").await;
        assert_eq!(count_lost(&outbox, "with room").await, 0);
    }
}
