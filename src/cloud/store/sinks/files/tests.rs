//! Tests that a lane's files survive every kind of crash, damage and restore.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use proptest::prelude::*;

use super::*;
use crate::checkpoint::Position;
use tidegate_audit::{EventArrival, Verdict};
use tidegate_common::testing::size;
use tidegate_topics::EntryId;

struct LaneFixture {
    dir: tempfile::TempDir,
    config: FilesSink,
    clock: Clock,
    hand: Arc<AtomicI64>,
}

type Backup = BTreeMap<String, Vec<u8>>;

impl LaneFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = FilesSink { dir: dir.path().to_owned(), ..FilesSink::default() };
        let (clock, hand) = Clock::set_to(1_795_413_600_500); // 2026-11-23T06:00:00.5Z
        Self { dir, config, clock, hand }
    }

    fn open(&self) -> (LaneFiles, Checkpoint) {
        LaneFiles::open(&self.config, "lane", &self.clock).unwrap()
    }

    /// Returns the number of events in the checkpoint after a start.
    fn counted(&self) -> u64 {
        let (_, checkpoint) = self.open();
        checkpoint.without_stream + checkpoint.audit.summaries().map(|(_, stream)| stream.delivered).sum::<u64>()
    }

    /// Reads a topic of `last` entries from the checkpoint on, commits, and then simulates a crash.
    fn store(&self, last: u64) {
        let (mut files, mut checkpoint) = self.open();
        write(&mut files, &mut checkpoint, last);
        files.commit(&checkpoint).unwrap();
    }

    /// Like [`Self::store`], but completes the file.
    fn complete(&mut self, last: u64) {
        let before = std::mem::replace(&mut self.config.rotate_bytes, 1);
        self.store(last);
        self.config.rotate_bytes = before;
    }

    fn backup(&self) -> Backup {
        let entries = fs::read_dir(self.path("")).unwrap().map(Result::unwrap);
        entries.map(|e| (e.file_name().into_string().unwrap(), fs::read(e.path()).unwrap())).collect()
    }

    fn lay_over(&self, backup: &Backup) {
        backup.iter().for_each(|(name, bytes)| fs::write(self.path(name), bytes).unwrap());
    }

    fn names(&self) -> Vec<String> {
        self.backup().into_keys().filter(|name| name.contains(EXTENSION)).collect()
    }

    fn set_aside(&self) -> Vec<Vec<u8>> {
        self.backup().into_iter().filter(|(name, _)| name.ends_with(".damaged")).map(|(_, bytes)| bytes).collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("lane").join(name)
    }

    fn newest(&self) -> PathBuf {
        self.path(self.names().last().unwrap())
    }

    /// The events of all files, in order.
    fn content(&self) -> Vec<u64> {
        let all = self.names().into_iter().flat_map(|n| zstd::decode_all(File::open(self.path(&n)).unwrap()).unwrap());
        let event = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["data"].as_u64().unwrap();
        String::from_utf8(all.collect()).unwrap().lines().map(event).collect()
    }
}

/// Does what the lane writer does. Odd events have a stream, and even ones have none.
fn write(files: &mut LaneFiles, checkpoint: &mut Checkpoint, last: u64) {
    for n in checkpoint.through.get(&0).map_or(1, |at| at.resume.entry)..=last {
        let at = Position::new(EntryId { ledger: 1, entry: n }, 0, 7);
        let seq = n.div_ceil(2);
        checkpoint.through.insert(0, at);
        let arrival = EventArrival { partition: 0, at_ms: 5, is_redelivery: false };
        let identity = if n % 2 == 0 {
            checkpoint.without_stream += 1;
            format!(r#""position":"{}","gateway":null,"run":null,"seq":null"#, at.name(0))
        } else if checkpoint.audit.observe("a.b.lane", seq, arrival) == Verdict::New {
            format!(r#""gateway":"a","run":"b","seq":{seq}"#)
        } else {
            continue;
        };
        files.write(format!("{{{identity},\"lane\":\"lane\",\"data\":{n}}}\n").as_bytes()).unwrap();
    }
}

/// History takes the time for the one at which the log's devices were last seen.
#[test]
fn recovered_log_keeps_the_time_of_its_last_event() {
    for (is_closed, tail) in [(false, ""), (false, "\x28"), (true, "damage")] {
        let mut lane = LaneFixture::new();
        if is_closed {
            lane.complete(3);
        } else {
            lane.store(3);
        }
        let written = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
        let mut log = File::options().append(true).open(lane.newest()).unwrap();
        log.write_all(tail.as_bytes()).unwrap();
        log.set_modified(written).unwrap();
        assert_eq!(lane.counted(), 3);
        assert_eq!(fs::metadata(lane.newest()).unwrap().modified().unwrap(), written, "{tail:?}");
    }
}

#[test]
fn file_of_an_unsupported_format_stops_the_sink_and_stays_untouched() {
    for line in [r#"{"gateway":"a","lane":"lane","seq":1}"#, r#"{"run":"b","lane":"lane","seq":1}"#] {
        let mut lane = LaneFixture::new();
        lane.complete(1);
        let name = lane.names().remove(0);
        lane.backup().keys().for_each(|name| fs::remove_file(lane.path(name)).unwrap());
        let file = zstd::encode_all(line.as_bytes(), 1).unwrap();
        fs::write(lane.path(&name), &file).unwrap();
        let error = LaneFiles::open(&lane.config, "lane", &lane.clock).err().unwrap().to_string();
        assert!(error.contains(&name) && error.ends_with("out of the sink's directory"), "{error}");
        assert_eq!(fs::read(lane.path(&name)).unwrap(), file);
    }
}

#[test]
fn file_sink_reads_back_committed_events_with_their_checkpoint() {
    let lane = LaneFixture::new();
    assert_eq!(lane.open().1, Checkpoint::default());
    lane.store(1);
    lane.store(2);
    assert_eq!((lane.content(), lane.counted()), (vec![1, 2], 2));
    assert_eq!(lane.names(), ["2026-11-23T06-00-00Z-000001.ndjson.zst.partial"]);
}

#[test]
fn log_is_closed_by_the_size_of_its_lines_too() {
    let lane = LaneFixture::new();
    let (mut files, checkpoint) = lane.open();
    files.write(&vec![b'\n'; LOG_LINE_BYTES as usize]).unwrap();
    assert!(files.commit(&checkpoint).unwrap().rotated);
}

#[test]
fn file_sink_commit_is_atomic_across_crashes() {
    let lane = LaneFixture::new();
    lane.store(1);
    let path = lane.newest();
    let before = lane.backup();
    let old = lane.open().1;
    let committed = fs::read(&path).unwrap();
    lane.store(3);
    let longer = fs::read(&path).unwrap();
    let staged = fs::read(lane.path("state")).unwrap();
    let new = lane.open().1;
    for length in committed.len()..=longer.len() {
        lane.lay_over(&before);
        fs::write(lane.path("state.new"), &staged).unwrap();
        fs::write(&path, &longer[..length]).unwrap();
        let expected = if length < longer.len() { (&old, &committed) } else { (&new, &longer) };
        assert_eq!((&lane.open().1, &fs::read(&path).unwrap()), expected, "cut at {length}");
    }
    lane.store(4);
    assert_eq!((lane.content(), lane.names().len(), lane.set_aside().len()), (vec![1, 2, 3, 4], 1, 0));
}

#[test]
fn file_sink_keeps_events_written_after_its_outdated_state_file() {
    let mut lane = LaneFixture::new();
    lane.store(1);
    let old = fs::read(lane.path("state")).unwrap();
    for (last, completes) in [(4, false), (7, true), (10, false)] {
        if completes {
            lane.complete(last)
        } else {
            lane.store(last)
        }
        fs::write(lane.path("state"), &old).unwrap();
        assert_eq!(lane.counted(), last);
    }
    lane.store(11);
    assert!(lane.content().into_iter().eq(1..=11));
}

#[test]
fn file_sink_stores_each_event_once_after_backup_is_copied_over_its_files() {
    let mut lane = LaneFixture::new();
    lane.store(2);
    let backup = lane.backup();
    lane.complete(5);
    lane.complete(8);
    lane.store(11);
    lane.lay_over(&backup);
    assert_eq!(lane.counted(), 11);
    lane.store(12);
    assert!(lane.content().into_iter().eq(1..=12) && lane.set_aside().is_empty());
}

#[test]
fn audit_counts_all_events_after_file_sink_is_restored_from_two_backups() {
    let mut lane = LaneFixture::new();
    lane.complete(2);
    let first = lane.backup();
    lane.complete(4);
    let second = lane.backup();
    fs::remove_file(lane.newest()).unwrap();
    lane.lay_over(&first);
    lane.hand.fetch_add(1000, Ordering::Relaxed);
    lane.complete(8);
    lane.complete(10);
    lane.lay_over(&second);
    lane.store(10);
    assert_eq!(lane.counted(), 10);
}

#[test]
fn file_sink_removes_file_without_any_commit() {
    let lane = LaneFixture::new();
    let (mut files, mut checkpoint) = lane.open();
    write(&mut files, &mut checkpoint, 10_000);
    drop(files);
    assert!(fs::metadata(lane.newest()).unwrap().len() > 0);
    assert_eq!((lane.counted(), lane.names().len(), lane.set_aside().len()), (0, 0, 0));
}

#[test]
fn full_sink_file_is_renamed_and_next_file_is_numbered() {
    let mut lane = LaneFixture::new();
    lane.complete(1);
    assert_eq!(lane.names(), ["2026-11-23T06-00-00Z-000001.ndjson.zst"]);
    lane.hand.fetch_add(3_600_000, Ordering::Relaxed);
    lane.complete(2);
    assert_eq!(lane.names()[1], "2026-11-23T07-00-00Z-000002.ndjson.zst");
    assert_eq!(lane.content(), [1, 2]);
}

#[test]
fn old_sink_file_is_rotated_after_downtime() {
    let mut lane = LaneFixture::new();
    lane.config.rotate_after = Duration::from_secs(60);
    lane.store(1);
    assert!(lane.names()[0].ends_with(PARTIAL));
    lane.hand.fetch_add(60_000, Ordering::Relaxed);
    let (mut files, checkpoint) = lane.open();
    assert!(files.rotate_at().unwrap() <= Instant::now());
    assert!(files.commit(&checkpoint).unwrap().rotated);
    assert!(!lane.names()[0].ends_with(PARTIAL));
}

#[test]
fn file_sink_repairs_crash_before_move_of_full_file() {
    let mut lane = LaneFixture::new();
    lane.complete(2);
    fs::rename(lane.newest(), lane.path(&(lane.names().remove(0) + PARTIAL))).unwrap();
    lane.store(3);
    assert_eq!((lane.content(), lane.counted(), lane.names().len()), (vec![1, 2, 3], 3, 2));
}

#[test]
fn audit_still_counts_events_of_completed_sink_file_after_its_removal() {
    let mut lane = LaneFixture::new();
    lane.complete(2);
    fs::remove_file(lane.newest()).unwrap();
    lane.store(3);
    assert_eq!((lane.content(), lane.counted()), (vec![3], 3));
}

#[test]
fn missing_or_damaged_sink_state_is_rebuilt_from_the_files() {
    for names in [&["state"][..], &["state.base"], &["state", "state.base"]] {
        for is_missing in [true, false] {
            let mut lane = LaneFixture::new();
            lane.complete(3);
            lane.store(5);
            for path in names.iter().map(|name| lane.path(name)) {
                if is_missing { fs::remove_file(path) } else { fs::write(path, "nonsense") }.unwrap();
            }
            assert_eq!(lane.counted(), 5);
            lane.store(6);
            assert!(lane.content().into_iter().eq(1..=6) && lane.names()[2].contains("-000003."), "{names:?}");
        }
    }
}

#[test]
fn file_sink_refuses_state_file_of_another_version_and_suggests_removal() {
    let lane = LaneFixture::new();
    lane.store(1);
    let later = tidegate_common::sys::state_file::StateFormat::new("file-sink", 2, 0);
    fs::write(lane.path("state"), later.encode(b"{}\n")).unwrap();
    let error = LaneFiles::open(&lane.config, "lane", &lane.clock).err().unwrap().to_string();
    assert!(error.contains("another version") && error.contains("remove it"), "{error}");
}

#[test]
fn damaged_open_sink_file_is_kept_and_events_are_stored_again() {
    let mut lane = LaneFixture::new();
    lane.complete(2);
    lane.store(4);
    let first_frame = fs::read(lane.newest()).unwrap().len();
    lane.store(6);
    let path = lane.newest();
    let backup = lane.backup();
    let good = fs::read(lane.newest()).unwrap();
    for at in [0, 3, first_frame - 1, first_frame + 1, good.len() - 9] {
        for filler in [vec![0; good.len() - at], vec![0xff]] {
            fs::remove_dir_all(lane.path("")).and_then(|()| fs::create_dir(lane.path(""))).unwrap();
            lane.lay_over(&backup);
            let bad = [&good[..at], &filler].concat();
            fs::write(&path, &bad).unwrap();
            assert_eq!(lane.counted(), if at < first_frame { 2 } else { 4 }, "at {at}");
            lane.store(7);
            assert_eq!((lane.content(), lane.set_aside()), ((1..=7).collect(), vec![bad]), "at {at}");
        }
    }
}

#[test]
fn damage_to_open_sink_file_is_detected_before_rotation() {
    let lane = LaneFixture::new();
    lane.store(2);
    let (mut files, checkpoint) = lane.open();
    fs::write(lane.newest(), vec![0; fs::read(lane.newest()).unwrap().len()]).unwrap();
    files.config.rotate_bytes = 1;
    assert_matches!(files.commit(&checkpoint), Err(FilesError::Changed { .. }));
    assert_eq!(lane.counted(), 0);
}

#[test]
fn file_sink_detects_removal_of_its_open_file() {
    let lane = LaneFixture::new();
    for name in ["2026-11-23T06-00-00Z-000001.ndjson.zst.partial", "state"] {
        lane.store(2);
        let (files, _) = lane.open();
        files.ensure_unchanged().unwrap();
        fs::remove_file(lane.path(name)).unwrap();
        assert_matches!(files.ensure_unchanged(), Err(FilesError::Changed { .. }), "{name}");
    }
}

#[test]
fn read_only_directory_points_to_the_limits_of_the_service() {
    let error = failed("cannot create directory", Path::new("/srv/events"))(io::ErrorKind::ReadOnlyFilesystem.into());
    assert!(error.to_string().contains("ReadWritePaths="), "{error}");
}

#[test]
fn failed_sink_write_or_sync_keeps_the_previous_commit() {
    let lane = LaneFixture::new();
    lane.store(1);
    // A file opened for reading refuses writes, as a full disk does. `/dev/null` accepts them but cannot be synced.
    let null = OpenOptions::new().append(true).open("/dev/null");
    for (file, failure) in [(File::open(lane.newest()), "cannot write"), (null, "cannot sync")] {
        let (mut files, mut checkpoint) = lane.open();
        files.open.as_mut().unwrap().file = file.unwrap();
        write(&mut files, &mut checkpoint, 2);
        let error = files.commit(&checkpoint).unwrap_err().to_string();
        assert!(error.contains(failure) && error.contains("the broker keeps"), "{error}");
        assert_eq!((lane.counted(), lane.content()), (1, vec![1]));
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(40))]

    #[test]
    fn file_sink_loses_no_event_across_restores_and_damage(
        steps in prop::collection::vec((0..9u8, 0..400usize), 0..14),
    ) {
        let mut lane = LaneFixture::new();
        let mut last = 1;
        lane.store(last);
        let mut backup = lane.backup();
        let mut may_repeat = false;
        for (step, at) in steps {
            lane.hand.fetch_add(1000, Ordering::Relaxed);
            let partial = lane.names().pop().filter(|name| name.ends_with(PARTIAL)).map(|name| lane.path(&name));
            match (step, partial) {
                (0, _) => backup = lane.backup(),
                (1 | 2, _) => {
                    if step == 1 {
                        fs::remove_dir_all(lane.path("")).and_then(|()| fs::create_dir(lane.path(""))).unwrap();
                    }
                    lane.lay_over(&backup);
                    // The files of the backup and of the directory may hold the same events.
                    may_repeat |= step == 2;
                }
                (3, _) => fs::remove_file(lane.path(["state", "state.base"][at % 2])).unwrap(),
                (4, Some(partial)) => File::options().write(true).open(partial).unwrap().set_len(at as u64).unwrap(),
                (5, Some(partial)) => fs::remove_file(partial).unwrap(),
                _ => {}
            }
            last += 1 + at as u64 % 3;
            if at % 5 == 0 { lane.complete(last) } else { lane.store(last) }
            let mut content = lane.content();
            if may_repeat {
                content.sort_unstable();
                content.dedup();
            }
            prop_assert_eq!(content, (1..=last).collect::<Vec<_>>());
        }
    }
}

/// Commits one event of each of `streams`, and returns the bytes that the commit adds for the state.
fn commit_streams(lane: &LaneFixture, open: &mut (LaneFiles, Checkpoint), streams: usize, seq: u64) -> u64 {
    let logs = || {
        let entries = fs::read_dir(lane.path("")).unwrap().flatten();
        let logs = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("state.log"));
        let logs = logs.filter(|entry| !tidegate_common::sys::quarantine::is_quarantined(&entry.path()));
        logs.map(|entry| (entry.file_name(), entry.metadata().unwrap().len())).collect::<BTreeMap<_, _>>()
    };
    let ((files, checkpoint), before) = (open, logs());
    for n in 0..streams {
        let arrival = EventArrival { partition: 0, at_ms: 5, is_redelivery: false };
        checkpoint.audit.observe(&format!("gw-{n}.b.lane"), seq, arrival);
        let line = format!(r#"{{"gateway":"gw-{n}","run":"b","seq":{seq},"lane":"lane"}}"#) + "\n";
        files.write(line.as_bytes()).unwrap();
    }
    files.commit(checkpoint).unwrap();
    let _ = checkpoint.audit.take_changed();
    assert!(logs().len() <= 1);
    let added = logs().into_iter().map(|(name, bytes)| bytes - before.get(&name).unwrap_or(&0));
    added.sum::<u64>() + fs::metadata(lane.path("state")).unwrap().len()
}

#[test]
fn commit_writes_only_the_streams_that_have_changed() {
    let [alone, among_many] = [1, size(2000, 10_000, 100_000)].map(|known| {
        let lane = LaneFixture::new();
        let mut open = lane.open();
        commit_streams(&lane, &mut open, known, 1);
        let bytes = (2..12).map(|seq| commit_streams(&lane, &mut open, 1, seq)).sum::<u64>();
        assert_eq!(lane.counted(), known as u64 + 10);
        bytes
    });
    assert!(among_many <= 2 * alone, "{among_many} and {alone} bytes");
}

#[test]
fn audit_log_is_replaced_when_it_has_grown() {
    let lane = LaneFixture::new();
    let mut open = lane.open();
    let written: u64 = (1..=40).map(|seq| commit_streams(&lane, &mut open, 2000, seq)).sum();
    let kept: usize = lane.backup().iter().filter(|(name, _)| name.starts_with("state")).map(|(_, b)| b.len()).sum();
    assert!(written > 2 << 20 && kept < 5 << 18, "{written} and {kept} bytes");
    assert_eq!(lane.counted(), 80_000);
}

#[test]
fn damaged_outdated_or_longer_audit_log_costs_no_event() {
    let lane = LaneFixture::new();
    let mut open = lane.open();
    commit_streams(&lane, &mut open, 100, 1);
    let (name, outdated) = lane.backup().into_iter().find(|(name, _)| name.starts_with("state.log")).unwrap();
    commit_streams(&lane, &mut open, 10, 2);
    let backup = lane.backup();
    let good = &backup[&name];
    for bad in [outdated, Vec::new(), vec![0; good.len()], [good, &b"torn"[..]].concat()] {
        fs::remove_dir_all(lane.path("")).and_then(|()| fs::create_dir(lane.path(""))).unwrap();
        lane.lay_over(&backup);
        fs::write(lane.path(&name), bad).unwrap();
        commit_streams(&lane, &mut lane.open(), 1, 3);
        assert_eq!(lane.counted(), 111);
    }
}

/// `/dev/null` accepts every write and fails every sync, so this test also notices a missing sync.
#[test]
fn files_commit_fails_unless_its_events_are_synced() {
    let lane = LaneFixture::new();
    let (mut files, mut checkpoint) = lane.open();
    write(&mut files, &mut checkpoint, 2);
    files.commit(&checkpoint).unwrap();
    files.open.as_mut().unwrap().file = File::options().write(true).open("/dev/null").unwrap();
    write(&mut files, &mut checkpoint, 4);
    let Err(error) = files.commit(&checkpoint) else { panic!("the commit succeeded without a sync") };
    assert!(error.to_string().contains("cannot sync"), "{error}");
    drop(files);
    assert_eq!(lane.counted(), 2);
}

#[test]
fn unchanged_state_is_written_again_without_a_new_file() {
    let dir = tempfile::tempdir().unwrap();
    let config = FilesSink { dir: dir.path().to_owned(), ..FilesSink::default() };
    let (mut lane, checkpoint) = LaneFiles::open(&config, "episodes", &Clock::system()).unwrap();
    let path = lane.dir.join(state::FILE);
    lane.commit(&checkpoint).unwrap();
    let content = fs::read(&path).unwrap();
    let first = File::open(&path).unwrap();
    first.set_modified(std::time::UNIX_EPOCH).unwrap();

    lane.commit(&checkpoint).unwrap();
    lane.ensure_unchanged().unwrap();
    assert_eq!(fs::read(&path).unwrap(), content);
    assert_ne!(first.metadata().unwrap().mtime(), 0, "the same file was written");

    lane.commit(&Checkpoint { without_stream: 1, ..Checkpoint::default() }).unwrap();
    assert_eq!(first.metadata().unwrap().nlink(), 0, "a new state replaces the file");
}
