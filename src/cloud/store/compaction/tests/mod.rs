//! Tests that readers get each event once, in every state that a conversion, a merge or a restore can leave.

use std::collections::BTreeSet;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use proptest::prelude::*;

use super::erase::{FileEraseError, FileEraser};
use super::*;
use crate::checkpoint::{Checkpoint, Position};
use crate::erasure::ErasureSet;
use crate::sinks::files::LaneFiles;
use crate::sinks::open_files;
use crate::stored::follow::{Bookmark, Consumer, LaneFollower};
use crate::stored::loss::Loss;
use crate::stored::scan::{Scan, Selection, StoredEvents};
use crate::stored::{FileKind, StoredEvent};
use tidegate_api::erasures::Erasure;
use tidegate_audit::EventArrival;
use tidegate_common::event::Timestamp;
use tidegate_common::testing::size;
use tidegate_topics::EntryId;

mod damage;

const START_MS: i64 = 1_798_000_000_000;
const HOUR_MS: i64 = 3_600_000;

/// A lane, and the lines that it has committed.
struct Lane {
    sink: tempfile::TempDir,
    config: FilesSink,
    lines: Vec<String>,
    now: Instant,
}

type Backup = Vec<(PathBuf, Vec<u8>)>;

/// Keeps only the lines up to its last bookmark, and breaks off after a number of bookmarks.
#[derive(Default)]
struct Reader {
    bookmark: String,
    lines: Vec<String>,
    unsaved: Vec<String>,
    bookmarks_left: usize,
}

/// Every fifth event is from another producer, and every seventh from 1970. The others spread over three days.
fn line(n: u64) -> String {
    let time_ms = if n.is_multiple_of(7) { n as i64 } else { START_MS - (n * 13 % 60) as i64 * HOUR_MS };
    let time = Timestamp::from_unix_ms(time_ms);
    let origin = if n.is_multiple_of(5) {
        format!(r#""position":"{}","gateway":null,"run":null,"lane":"lane","seq":null"#, position(n).name(0))
    } else {
        format!(r#""gateway":"g{}","run":"r","lane":"lane","seq":{}"#, n % 5, n / 5 + 1)
    };
    let device = n % 3;
    let rest = format!(r#""source":"/s","type":"t","subject":"d{device}","time":"{time}","late":false,"data":{n}"#);
    format!("{{{origin},\"id\":\"{n}\",{rest}}}\n")
}

fn position(n: u64) -> Position {
    Position::new(EntryId { ledger: 1, entry: n }, 0, 7)
}

fn sorted(mut lines: Vec<String>) -> Vec<String> {
    lines.sort_unstable();
    lines
}

fn text(event: &StoredEvent<'_>) -> String {
    String::from_utf8(event.line().into_owned()).unwrap()
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

impl Lane {
    fn new() -> Self {
        let sink = tempfile::tempdir().unwrap();
        let config = FilesSink { dir: sink.path().to_owned(), ..FilesSink::default() };
        let mut lane = Self { sink, config, lines: Vec::new(), now: Instant::now() };
        lane.commit(0, false);
        lane
    }

    fn dir(&self) -> PathBuf {
        self.sink.path().join("lane")
    }

    fn open(&self, closes_log: bool) -> (LaneFiles, Checkpoint) {
        let config = FilesSink { rotate_bytes: if closes_log { 1 } else { u64::MAX }, ..self.config.clone() };
        LaneFiles::open(&config, "lane", &Clock::set_to(START_MS).0).unwrap()
    }

    fn commit(&mut self, events: u64, closes_log: bool) {
        let (mut files, mut checkpoint) = self.open(closes_log);
        for _ in 0..events {
            let n = self.lines.len() as u64 + 1;
            if n.is_multiple_of(5) {
                checkpoint.without_stream += 1;
                checkpoint.through.insert(0, position(n));
            } else {
                let arrival = EventArrival { partition: 0, at_ms: 5, is_redelivery: false };
                checkpoint.audit.observe(&format!("g{}.r.lane", n % 5), n / 5 + 1, arrival);
            }
            files.write(line(n).as_bytes()).unwrap();
            self.lines.push(line(n));
        }
        files.commit(&checkpoint).unwrap();
    }

    /// Starts a compaction, and lets it do up to `steps` pieces of work. Returns a file that is known as damaged.
    fn compact(&mut self, steps: usize) -> Option<String> {
        let lock = LaneLock::default();
        let clock = Clock::set_to(START_MS).0;
        open_files(&self.config, &lock, "lane", &clock).unwrap();
        let mut compaction = Compaction::new(&self.config, "lane", lock, clock, CancellationToken::new());
        let mut pauses = 0;
        let mut done = 0;
        while done < steps && pauses < 4 {
            let has_worked = match compaction.step(self.now) {
                Err(CompactionError::Interrupted) => true,
                has_worked => has_worked.unwrap(),
            };
            if has_worked {
                done += 1;
            } else {
                pauses += 1;
                self.now += QUIET_AFTER;
            }
        }
        inventory::damaged(&self.dir()).unwrap().first().map(|file| file.name())
    }

    fn backup(&self) -> Backup {
        files_below(&self.dir()).into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    }

    fn lay_over(&self, backup: &Backup) {
        for (path, bytes) in backup {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }

    fn scan(&self, selection: Selection<'_>) -> Result<Vec<String>, String> {
        let (lines, losses) = self.scan_with_losses(selection);
        losses.first().map_or(Ok(lines), |loss| Err(loss.to_string()))
    }

    fn scan_with_losses(&self, selection: Selection<'_>) -> (Vec<String>, Vec<Loss>) {
        let mut lines = Vec::new();
        let losses = StoredEvents::new(self.config.dir.clone()).scan(Scan::new(selection), |found| {
            lines.push(text(found.event));
            Ok(())
        });
        (sorted(lines), losses.unwrap())
    }

    fn parquet_files(&self) -> Vec<StoredFile> {
        listing::all_parquet_files(&self.dir()).unwrap()
    }

    /// Counts rows as another tool would.
    fn rows(&self) -> usize {
        let rows = |file| crate::stored::parquet_reader::ParquetFile::open(file).unwrap().rows() as usize;
        self.parquet_files().iter().map(rows).sum()
    }

    fn counted(&self) -> usize {
        let (_, checkpoint) = self.open(false);
        let delivered: u64 = checkpoint.audit.summaries().map(|(_, stream)| stream.delivered).sum();
        (checkpoint.without_stream + delivered) as usize
    }
}

impl Reader {
    fn follow(&mut self, lane: &Lane, bookmarks: usize) {
        self.bookmarks_left = bookmarks;
        self.unsaved.clear();
        let mut bookmark = serde_json::from_str(&self.bookmark).unwrap_or_default();
        let _ = LaneFollower::new(lane.dir()).poll(&mut bookmark, self).unwrap();
    }
}

impl Consumer for Reader {
    type Error = FileError;

    fn take(&mut self, event: &StoredEvent<'_>, _: Timestamp, _: i64) -> Result<(), FileError> {
        self.unsaved.push(text(event));
        Ok(())
    }

    fn reach(&mut self, bookmark: &Bookmark, _: u64) -> Result<ControlFlow<()>, FileError> {
        if self.bookmarks_left == 0 {
            return Ok(ControlFlow::Break(()));
        }
        self.bookmarks_left -= 1;
        self.bookmark = serde_json::to_string(bookmark).unwrap();
        self.lines.append(&mut self.unsaved);
        Ok(ControlFlow::Continue(()))
    }
}

#[derive(Clone, Debug)]
enum Step {
    Commit {
        events: u64,
        closes_log: bool,
    },
    Compact(usize),
    /// A kill after the outputs of a step are in place, and before all its inputs are deleted.
    CutOff {
        steps: usize,
        deleted: usize,
    },
    Follow(usize),
    Backup,
    LayBackupOver,
    LoseState,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..15_u64, any::<bool>()).prop_map(|(events, closes_log)| Step::Commit { events, closes_log }),
        2 => (1..9_usize).prop_map(Step::Compact),
        2 => (0..6_usize, 0..3_usize).prop_map(|(steps, deleted)| Step::CutOff { steps, deleted }),
        4 => (0..12_usize).prop_map(Step::Follow),
        1 => Just(Step::Backup),
        1 => Just(Step::LayBackupOver),
        1 => Just(Step::LoseState),
    ]
}

proptest! {
    #![proptest_config(tidegate_common::cases!(12))]

    #[test]
    fn readers_get_each_event_once_through_kills_and_restores(steps in proptest::collection::vec(step(), 1..30)) {
        let mut lane = Lane::new();
        let mut reader = Reader::default();
        let mut backup = Backup::new();
        for step in steps {
            match step {
                Step::Commit { events, closes_log } => lane.commit(events, closes_log),
                Step::Compact(steps) => prop_assert_eq!(lane.compact(steps), None),
                Step::CutOff { steps, deleted } => {
                    lane.compact(0);
                    let mut inputs = lane.backup();
                    lane.compact(steps);
                    inputs.retain(|(path, _)| !path.exists() && !path.to_string_lossy().contains("manifest-"));
                    lane.lay_over(&inputs.split_off(deleted.min(inputs.len())));
                }
                Step::Follow(bookmarks) => reader.follow(&lane, bookmarks),
                Step::Backup => backup = lane.backup(),
                Step::LayBackupOver => {
                    // A log that is still open would get shorter, and only the broker would have its later events.
                    let is_open_log = |path: &PathBuf| path.exists() && path.to_string_lossy().contains(".ndjson");
                    lane.lay_over(&backup.iter().filter(|(path, _)| !is_open_log(path)).cloned().collect());
                }
                Step::LoseState => {
                    for name in ["state", "state.base"] {
                        fs::remove_file(lane.dir().join(name)).unwrap();
                    }
                }
            }
            prop_assert_eq!(lane.counted(), lane.lines.len());
            prop_assert_eq!(lane.scan(Selection::default()).unwrap(), sorted(lane.lines.clone()));
        }
        lane.commit(1, true);
        lane.compact(usize::MAX);
        prop_assert_eq!(lane.rows(), lane.lines.len());
        let days: BTreeSet<_> = lane.parquet_files().iter().map(|file| file.path().parent().unwrap().to_owned()).collect();
        prop_assert_eq!(lane.parquet_files().len(), days.len());
        reader.follow(&lane, usize::MAX);
        prop_assert_eq!(sorted(reader.lines), sorted(lane.lines));
    }
}

#[test]
fn scan_finds_a_device_and_a_time_across_row_groups() {
    let mut lane = Lane::new();
    lane.commit(15_000, true);
    lane.compact(usize::MAX);
    assert_eq!(lane.rows(), 15_000);

    let range_ms = START_MS - 30 * HOUR_MS..START_MS - 3 * HOUR_MS;
    let selection = Selection {
        gateways: Some(&["", "g4"]),
        devices: Some(&["d1"]),
        ranges_ms: Some(std::slice::from_ref(&range_ms)),
    };
    let is_selected = |line: &&String| {
        let (event, time) = StoredEvent::parse(line.as_bytes()).unwrap();
        ["", "g4"].contains(&event.gateway()) && event.device() == "d1" && range_ms.contains(&time.unix_ms())
    };
    let expected = sorted(lane.lines.iter().filter(is_selected).cloned().collect());
    assert!(expected.len() > 125);
    assert!(lane.scan(selection).unwrap() == expected);
}

#[test]
fn scan_loses_nothing_to_a_compaction_that_runs_meanwhile() {
    let mut lane = Lane::new();
    (0..3).for_each(|_| lane.commit(20, true));
    lane.compact(1);
    (0..3).for_each(|_| lane.commit(20, true));
    let backup = lane.backup();
    for moment in (0..120).step_by(size(27, 9, 1)) {
        fs::remove_dir_all(lane.dir()).unwrap();
        lane.lay_over(&backup);
        let mut lines = Vec::new();
        let events = StoredEvents::new(lane.config.dir.clone());
        let scanned = events.scan(Scan::new(Selection::default()), |found| {
            if lines.len() == moment {
                lane.compact(usize::MAX);
            }
            lines.push(text(found.event));
            Ok(())
        });
        assert_eq!(scanned.unwrap(), []);
        assert_eq!(sorted(lines), sorted(lane.lines.clone()), "after {moment} events");
    }
}

#[test]
fn follower_reads_the_logs_whose_numbers_a_restored_sink_uses_again() {
    let mut lane = Lane::new();
    lane.commit(5, true);
    let backup = lane.backup();
    (0..3).for_each(|_| lane.commit(5, true));
    let mut reader = Reader::default();
    reader.follow(&lane, usize::MAX);

    fs::remove_dir_all(lane.dir()).unwrap();
    lane.lay_over(&backup);
    lane.commit(5, false);
    reader.follow(&lane, usize::MAX);
    assert_eq!(reader.lines, lane.lines);
}

#[test]
fn file_is_uploaded_only_once_its_duplicates_are_merged() {
    let mut lane = Lane::new();
    lane.config.bucket = Some("http://127.0.0.1:1/events".to_owned());
    lane.commit(30, true);
    let before = lane.backup();
    lane.compact(usize::MAX);
    assert!(!lane.parquet_files().iter().any(StoredFile::is_ready), "the files are too young");

    lane.lay_over(&before);
    lane.config.rotate_after = Duration::ZERO;
    lane.compact(usize::MAX);
    assert!(lane.parquet_files().iter().all(StoredFile::is_ready));
    assert_eq!(lane.rows(), 30);
}

#[test]
fn backlog_is_converted_in_steps_of_the_size_limit() {
    let mut lane = Lane::new();
    for _ in 0..6 {
        lane.commit(50, true);
    }
    let largest_log = listing::closed_logs(&lane.dir()).unwrap().iter().map(|log| log.bytes).max().unwrap();
    lane.config.max_bytes = Some(largest_log * u64::from(retention::STEPS));
    assert_eq!(lane.compact(1), None);
    assert_eq!(lane.rows(), 50);
}
