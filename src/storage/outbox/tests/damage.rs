//! Tests segments that were damaged while the gateway was off.

use std::fs::OpenOptions;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use super::encoded_events::{Sealing, sealed};
use super::*;
use crate::native::faults;

const EVENTS: u64 = 300;

fn data(i: u64) -> Bytes {
    format!("{i}:{}", "x".repeat(usize::try_from(i * 31 % 900).unwrap_or(0))).into()
}

/// Creates a stopped outbox with [`EVENTS`] events in one segment. `clean` selects a clean shutdown.
async fn stopped(clean: bool) -> (tempfile::TempDir, EdgeConfig) {
    stopped_with(clean, config(&["a"])).await
}

async fn stopped_with(clean: bool, (dir, config): (tempfile::TempDir, EdgeConfig)) -> (tempfile::TempDir, EdgeConfig) {
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    for i in 1..=EVENTS {
        writer.append(vec![ours(data(i))]).await.unwrap();
    }
    drop(outbox);
    if !clean {
        fs::remove_file(stores(&config, "a")[0].join("seal")).unwrap();
    }
    (dir, config)
}

/// Discards some events of a stopped outbox so that its loss log has entries.
async fn with_ledger((dir, config): (tempfile::TempDir, EdgeConfig)) -> (tempfile::TempDir, EdgeConfig) {
    let outbox = open(&config);
    let reader = outbox.reader("a").unwrap();
    for seq in [3, 40, 41, 250] {
        reader.discard(seq, LossReason::Full).unwrap();
    }
    outbox.close().await;
    (dir, config)
}

/// Checks that the remaining events are intact, the others are in the loss log, and no sequence number is reused.
/// Returns the number of lost events.
async fn check(config: &EdgeConfig, what: &str) -> u64 {
    let outbox = open(config);
    let first = outbox.writer("a").unwrap().append(vec![ours("next")]).await.unwrap().first;
    assert!(first > EVENTS, "{what}: sequence {first} is used again");
    let mut read = read_all(&mut outbox.reader("a").unwrap(), 1).await;
    assert_eq!(read.pop(), Some((first, Bytes::from("next"))), "{what}");
    for (seq, found) in &read {
        assert_eq!(*found, data(*seq), "{what}");
    }
    let ledger = || metadata::read_loss_log(&config.gateway.data_dir.join("outbox/a")).0;
    let lost = || ledger().losses().iter().map(|loss| loss.events).sum::<u64>();
    let lost_first = lost();
    assert_eq!(read.len() as u64 + lost_first, first - 1, "{what}: {:?}", ledger());
    assert_eq!(outbox.status()[0].backlog_events, read.len() as u64 + 1, "{what}");
    drop(outbox);
    // The second start finds nothing new.
    let outbox = open(config);
    assert_eq!(read_all(&mut outbox.reader("a").unwrap(), 1).await.len(), read.len() + 1, "{what}, second start");
    assert_eq!(lost(), lost_first, "{what}, second start");
    EVENTS - read.len() as u64
}

#[tokio::test]
async fn flipped_outbox_byte_loses_at_most_one_block() {
    let steps: u64 = size(16, 32, 32);
    let mut hit = 0;
    // Covers plain, compressed, encrypted and both, each with a clean and an unclean shutdown.
    let mut originals = Vec::new();
    for kind in 0..8 {
        let made =
            if kind < 2 { config(&["a"]) } else { sealed(Sealing { compress: kind / 2 % 2 == 1, encrypt: kind > 3 }) };
        originals.push(stopped_with(kind % 2 == 0, made).await);
    }
    for (step, (_, original)) in (0..steps).zip(originals.iter().cycle()) {
        let (_dir, config) = copied(original);
        let path = stores(&config, "a")[0].join("db");
        let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        let at = file.metadata().unwrap().len() * step / steps + step;
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[!byte[0]], at).unwrap();
        let lost = check(&config, &format!("byte {at} flipped")).await;
        assert!(lost <= 1, "byte {at} cost {lost} events");
        hit += lost;
    }
    assert!(hit > 5 * steps / 32, "most bytes are events' bytes");
}

/// A copy of the outbox of `config`.
pub(super) fn copied(config: &EdgeConfig) -> (tempfile::TempDir, EdgeConfig) {
    let dir = tempfile::tempdir().unwrap();
    let mut copy = config.clone();
    copy.gateway.data_dir = dir.path().join("data");
    let done = Command::new("cp").arg("-a").args([&config.gateway.data_dir, &copy.gateway.data_dir]).status();
    assert!(done.unwrap().success());
    (dir, copy)
}

fn files_below(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files_below(&path, out) } else { out.push(path) }
    }
}

/// Damages any file, including metadata, by flipping a byte, truncating it or zeroing 512 bytes.
#[tokio::test]
async fn outbox_opens_with_any_damaged_file_and_keeps_the_rest() {
    let cases = size(30, 100, 5000);
    let seed = seed();
    let mut random = Seeded(seed);
    let mut below = |n| random.below(n);
    let plain = with_ledger(stopped(true).await).await;
    let sealed =
        with_ledger(stopped_with(true, super::encoded_events::sealed(Sealing { compress: true, encrypt: true })).await)
            .await;
    for case in 0..cases {
        let (_dir, config) = copied(if case % 2 == 0 { &plain.1 } else { &sealed.1 });
        let mut files = Vec::new();
        files_below(&config.gateway.data_dir, &mut files);
        files.sort();
        let path = &files[usize::try_from(below(files.len() as u64)).unwrap()];
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        let len = file.metadata().unwrap().len();
        if len == 0 {
            continue;
        }
        let (at, kind) = (below(len), below(4));
        let mut bytes = vec![0; 512.min(usize::try_from(len - at).unwrap())];
        match kind {
            0 => file.set_len(at).unwrap(),
            1 => file.write_all_at(&bytes, at).unwrap(),
            _ => {
                file.read_exact_at(&mut bytes, at).unwrap();
                bytes[0] ^= 1 << below(8);
                file.write_all_at(&bytes, at).unwrap();
            }
        }
        let what = format!(
            "{}, {} at {at} of {len}, seed {seed}",
            path.display(),
            ["cut", "zeroed"].get(kind as usize).unwrap_or(&"flipped")
        );
        let lost = check(&config, &what).await;
        assert!(kind == 0 || lost <= 40, "{what}: {lost} events lost");
    }
}

#[tokio::test]
async fn corrupted_range_in_loss_log_does_not_mark_intact_events_as_lost() {
    let (_dir, config) = with_ledger(stopped(true).await).await;
    let path = config.gateway.data_dir.join("outbox/a/ledger");
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains("\"last\":40,"), "{text}");
    fs::write(&path, text.replace("\"last\":40,", "\"last\":240,")).unwrap();
    assert_eq!(check(&config, "an entry that says too much").await, 3);
}

#[tokio::test]
async fn loss_log_entry_without_checksum_hides_no_event() {
    let (_dir, config) = stopped(true).await;
    let entry = r#"{"first":5,"last":6,"events":2,"reason":"full","at_ms":5}"#;
    fs::write(config.gateway.data_dir.join("outbox/a/ledger"), format!("\n{entry}\n")).unwrap();
    assert_eq!(check(&config, "an entry without a checksum").await, 0);
}

#[tokio::test]
async fn truncated_zeroed_or_missing_segment_never_causes_sequence_reuse() {
    for clean in [true, false] {
        let (_dir, original) = stopped(clean).await;
        for part in 0..5 {
            let (_dir, config) = copied(&original);
            let path = stores(&config, "a")[0].join("db");
            let file = OpenOptions::new().write(true).open(&path).unwrap();
            let len = file.metadata().unwrap().len();
            file.set_len(len * part / 5).unwrap();
            let lost = check(&config, &format!("cut to {part}/5, clean {clean}")).await;
            assert!(lost > 0);
        }
        let (_dir, config) = copied(&original);
        let path = stores(&config, "a")[0].join("db");
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[0; 4096], 20_000).unwrap();
        let lost = check(&config, "a zeroed page").await;
        assert!((1..40).contains(&lost), "{lost}");
        let (_dir, config) = copied(&original);
        fs::remove_dir_all(&stores(&config, "a")[0]).unwrap();
        assert_eq!(check(&config, "the whole store is gone").await, EVENTS);
    }
}

/// After a power failure the checkpoint may be stale, so only the reserved sequence range bounds what a damaged segment
/// held.
#[tokio::test]
async fn outbox_reuses_no_sequence_numbers_with_damaged_segment_and_missing_checkpoint() {
    for damage in ["cut", "missing", "emptied"] {
        let (_dir, config) = stopped(false).await;
        let store = &stores(&config, "a")[0];
        fs::remove_file(store.with_file_name("mark")).unwrap();
        match damage {
            "cut" => OpenOptions::new().write(true).open(store.join("db")).unwrap().set_len(30_000).unwrap(),
            "emptied" => OpenOptions::new().write(true).open(store.join("db")).unwrap().set_len(0).unwrap(),
            _ => fs::remove_file(store.join("db")).unwrap(),
        }
        check(&config, damage).await;
    }
}

#[tokio::test]
async fn segment_damaged_during_reading_is_skipped_and_logged_as_lost() {
    let (_dir, config) = stopped(true).await;
    let outbox = open(&config);
    let mut reader = outbox.reader("a").unwrap();
    assert_eq!(reader.read(1, 100).await.unwrap()[0].seq, 1);
    let store = &stores(&config, "a")[0];
    OpenOptions::new().write(true).open(store.join("db")).unwrap().set_len(1000).unwrap();
    assert!(reader.read(200, 300_000).await.is_err(), "its index says there is something");
    outbox.writer("a").unwrap().append(vec![ours("after")]).await.unwrap();
    assert_eq!(reader.read(200, 100).await.unwrap()[0].seq, EVENTS + 1, "the index is made again");
    let (ledger, _) = metadata::read_loss_log(&config.gateway.data_dir.join("outbox/a"));
    assert_eq!(ledger.losses()[0].gap(), (200, EVENTS));
    // Earlier events stay unconfirmed, and the cursor skips the gap when it gets there.
    reader.confirm(199);
    assert_eq!(reader.first_unconfirmed(), EVENTS + 1);
}

/// An offline export gets every event except those on an unreadable page, and reports which ones are missing.
#[tokio::test]
async fn export_reads_around_unreadable_page_and_lists_missing_events() {
    for clean in [true, false] {
        let (_dir, config) = stopped(clean).await;
        let db = fs::metadata(stores(&config, "a")[0].join(block_index::FILE)).unwrap();
        faults::make_unreadable(db.ino(), 5 * 4096);
        let outbox = OfflineOutbox::open(&config.gateway.data_dir, Codec::default()).unwrap().unwrap();
        let mut read = Vec::new();
        let note = |stored: &StoredEvent| {
            read.push(stored.seq);
            ControlFlow::Continue(())
        };
        let damaged = outbox.read("a", 1, EventSelection::Waiting, note).unwrap();
        let verified = outbox.verify("a").unwrap();
        faults::make_unreadable(0, 0);
        assert_eq!((&verified.damaged, verified.events), (&damaged, read.len() as u64), "clean {clean}");
        assert!((EVENTS - 40..EVENTS).contains(&verified.events), "{verified:?}");
        read.extend(damaged.iter().flat_map(|damage| damage.gap.0..=damage.gap.1));
        read.sort_unstable();
        assert!(read.into_iter().eq(1..=EVENTS), "clean {clean}: {damaged:?}");
    }
}

/// Shows why segments are read without sled: sled treats the first unreadable message as the end of its log and
/// overwrites the rest.
#[tokio::test]
async fn sled_database_recovery_fails_or_discards_data_after_one_corrupted_byte() {
    let (_dir, config) = stopped(true).await;
    let store = stores(&config, "a")[0].clone();
    let tag = metadata::Identity::open(&config.gateway.data_dir.join(DIR)).unwrap().tag("a");
    let count = || block_index::BlockIndex::build(&store, tag).unwrap().headers().count() as u64;
    assert_eq!(count(), EVENTS);
    let file = OpenOptions::new().read(true).write(true).open(store.join("db")).unwrap();
    let at = file.metadata().unwrap().len() / 3;
    file.write_all_at(b"!", at).unwrap();
    assert!(count() >= EVENTS - 1);
    let opened = std::panic::catch_unwind(|| sled::Config::new().path(&store).flush_every_ms(None).open().map(drop));
    assert!(!matches!(opened, Ok(Ok(()))) || count() < EVENTS / 2, "sled mended itself: {} blocks left", count());
}

#[tokio::test]
async fn undeletable_leftover_files_do_not_prevent_outbox_startup() {
    let (_dir, config) = stopped(true).await;
    let lane = config.gateway.data_dir.join("outbox/a");
    // Plain files simulate corrupted directories, because removing them as directories fails.
    let left = ["gone-00000000000000000001", "next", "thinned-", "damaged-00000000000000000001"];
    left.iter().for_each(|name| fs::write(lane.join(name), "").unwrap());
    assert_eq!(check(&config, "with leftovers").await, 0);
}

#[tokio::test]
async fn temporarily_unopenable_segment_is_not_treated_as_damaged() {
    let (_dir, config) = stopped(false).await;
    let db = stores(&config, "a")[0].join("db");
    // A symlink loop simulates "permission denied" and "too many open files", which the test's user may be unable to
    // trigger.
    fs::rename(&db, db.with_extension("away")).unwrap();
    std::os::unix::fs::symlink(&db, &db).unwrap();
    let error = Outbox::open(&config, &Clock::system(), &Metrics::default()).err().unwrap();
    assert!(error.0.contains("cannot read") && error.0.contains("the segment"), "{error}");
    fs::rename(db.with_extension("away"), &db).unwrap();
    assert_eq!(check(&config, "opened again").await, 0);
}
