//! Tests that damage costs only the damaged blocks, is reported, and leaves no trace once it is healed.

use std::assert_matches;
use std::io::Write as _;

use parquet::file::reader::{FileReader as _, SerializedFileReader};

use super::*;
use crate::stored::inventory::{ExpectedFile, PutBack, Verdict};
use tidegate_common::testing::seed;

/// Replaces the file by one in which a bit differs. Returns the intact content.
fn flip(path: &Path, offset: usize) -> Vec<u8> {
    let intact = fs::read(path).unwrap();
    let mut bytes = intact.clone();
    bytes[offset] ^= 1 << (offset % 8);
    fs::write(path, bytes).unwrap();
    intact
}

/// Returns the offset of a row group, as another tool finds it.
fn group_start(path: &Path, group: usize) -> usize {
    let reader = SerializedFileReader::new(fs::File::open(path).unwrap()).unwrap();
    reader.metadata().row_group(group).column(0).data_page_offset() as usize
}

fn put_back(file: &ExpectedFile, bytes: &[u8]) -> PutBack {
    inventory::put_back(file, &mut |out| out.write_all(bytes)).unwrap()
}

fn converted_lane(events: u64) -> Lane {
    let mut lane = Lane::new();
    lane.commit(events, true);
    lane.compact(usize::MAX);
    lane
}

impl Lane {
    fn largest_file(&self) -> ExpectedFile {
        inventory::list(&self.dir()).unwrap().files.into_iter().max_by_key(|file| file.events).unwrap()
    }

    /// Erases the device `d1`, and returns why that is not done yet.
    fn erase(&self, healing_time: Duration) -> Option<FileEraseError> {
        let mut set = ErasureSet::default();
        let device = Some("d1".to_owned());
        set.add(Erasure { id: "e".into(), device, to_ms: START_MS + 1, at_ms: START_MS + 1, ..Erasure::default() });
        let lock = LaneLock::default();
        open_files(&self.config, &lock, "lane", &Clock::set_to(START_MS).0).unwrap();
        let list = self.sink.path().join("clean");
        let mut eraser = FileEraser::new(&self.config.dir, vec![("lane", lock)], list, CancellationToken::new());
        eraser.healing_time = healing_time;
        let pass = eraser.erase(&set, &|_, _| {}).unwrap();
        assert_eq!(pass.pending.contains("e"), pass.error.is_some());
        pass.error
    }

    #[track_caller]
    fn assert_whole(&self, reader: &mut Reader) {
        assert_eq!(inventory::damaged(&self.dir()).unwrap(), []);
        reader.follow(self, usize::MAX);
        assert!(sorted(reader.lines.clone()) == sorted(self.lines.clone()), "{} lines", reader.lines.len());
        assert!(self.scan(Selection::default()).unwrap() == sorted(self.lines.clone()));
    }
}

#[test]
fn no_flipped_bit_changes_an_answer_in_silence() {
    let lane = converted_lane(30);
    let file = lane.largest_file();
    let range_ms = START_MS - 60 * HOUR_MS..START_MS;
    let selection =
        Selection { gateways: None, devices: Some(&["d1"]), ranges_ms: Some(std::slice::from_ref(&range_ms)) };
    let expected = lane.scan(selection).unwrap();
    let step = size(61, 13, 1);
    for offset in (seed() as usize % step..file.file.bytes as usize).step_by(step) {
        let intact = flip(&file.file.path(), offset);
        let (lines, losses) = lane.scan_with_losses(selection);
        assert!(lines.iter().all(|line| expected.contains(line)), "byte {offset}");
        assert_eq!(losses.is_empty(), lines == expected, "byte {offset}");
        assert_ne!(inventory::verify(&file, &mut |_| Ok(())).unwrap(), Verdict::Intact, "byte {offset}");
        fs::write(file.file.path(), intact).unwrap();
    }
    assert_eq!(inventory::verify(&file, &mut |_| Ok(())).unwrap(), Verdict::Intact);
    lane.assert_whole(&mut Reader::default());
}

#[test]
fn damaged_row_group_is_skipped_and_read_once_healed() {
    let mut lane = converted_lane(13_000);
    let file = lane.largest_file();
    let intact = flip(&file.file.path(), group_start(&file.file.path(), 0));
    let (lines, losses) = lane.scan_with_losses(Selection::default());
    assert!(file.events > Some(4096));
    assert_eq!((lines.len(), losses.len(), losses[0].events), (13_000 - 4096, 1, Some(4096)));
    let mut reader = Reader::default();
    reader.follow(&lane, 35);
    reader.follow(&lane, usize::MAX);
    assert!(sorted(reader.lines.clone()) == lines);

    assert_eq!(put_back(&file, &fs::read(file.file.path()).unwrap()), PutBack::WrongCopy);
    assert_eq!(put_back(&file, &intact), PutBack::Done);
    lane.commit(60, true);
    lane.compact(usize::MAX);
    assert_eq!(put_back(&file, &intact), PutBack::NotExpected, "the file has been merged");
    lane.assert_whole(&mut reader);
}

#[test]
fn damaged_or_missing_file_is_reported_until_it_is_back() {
    let faults: [fn(&Path); 3] =
        [|path| drop(flip(path, 100)), |path| fs::write(path, "").unwrap(), |path| fs::remove_file(path).unwrap()];
    for (fault, is_log) in faults.into_iter().flat_map(|fault| [(fault, true), (fault, false)]) {
        let mut lane = converted_lane(20);
        lane.commit(20, false);
        let mut reader = Reader::default();
        reader.follow(&lane, usize::MAX);
        lane.commit(20, true);
        let file = if is_log {
            inventory::list(&lane.dir()).unwrap().files.remove(0)
        } else {
            lane.compact(usize::MAX);
            lane.largest_file()
        };
        assert_eq!(file.file.kind == FileKind::ClosedLog, is_log);
        let intact = fs::read(file.file.path()).unwrap();
        fault(&file.file.path());
        let damaged = fs::read(file.file.path()).ok();
        lane.commit(20, true);

        assert_eq!(lane.compact(usize::MAX), Some(file.name()));
        assert_eq!(fs::read(file.file.path()).ok(), damaged);
        assert!(lane.scan(Selection::default()).unwrap_err().contains(&file.name()));
        reader.follow(&lane, usize::MAX);
        assert!(lane.lines[60..].iter().all(|line| reader.lines.contains(line)));

        assert_eq!(put_back(&file, &intact), PutBack::Done);
        lane.compact(usize::MAX);
        lane.assert_whole(&mut reader);
    }
}

#[test]
fn accepted_loss_costs_only_the_damaged_frame() {
    let mut lane = Lane::new();
    lane.commit(10, false);
    let first_frame = listing::logs(&lane.dir()).unwrap()[0].bytes as usize;
    lane.commit(10, false);
    lane.commit(10, true);
    let log = lane.largest_file();
    flip(&log.file.path(), first_frame + 100);
    lane.lines.drain(10..20);
    let (lines, losses) = lane.scan_with_losses(Selection::default());
    assert_eq!((lines, losses.len()), (sorted(lane.lines.clone()), 1));
    let mut reader = Reader::default();
    reader.follow(&lane, usize::MAX);

    inventory::accept_loss(&log).unwrap();
    lane.assert_whole(&mut reader);
}

#[test]
fn follower_gets_the_events_of_a_damaged_open_log_once() {
    for is_deleted in [true, false] {
        let mut lane = converted_lane(5);
        lane.commit(2, false);
        lane.commit(2, false);
        let mut reader = Reader::default();
        reader.follow(&lane, usize::MAX);
        let log = listing::logs(&lane.dir()).unwrap().remove(0);
        flip(&log.path(), log.bytes as usize - 1);
        if is_deleted {
            fs::remove_file(log.path()).unwrap();
        }
        assert!(lane.scan(Selection::default()).unwrap_err().contains(&log.name));
        assert!(inventory::check_state(&lane.dir()).unwrap().is_some());
        reader.follow(&lane, usize::MAX);

        // The broker delivers the lost events again.
        lane.lines.truncate(lane.counted());
        lane.commit(10, false);
        assert_eq!(inventory::check_state(&lane.dir()).unwrap(), None);
        lane.assert_whole(&mut reader);
    }
}

#[test]
fn follower_that_is_behind_in_a_damaged_open_log_gets_each_event_once() {
    for damaged_frame in 0..4 {
        let mut lane = converted_lane(5);
        let mut reader = Reader::default();
        let mut logs = Vec::new();
        for frame in 0..4 {
            lane.commit(1, false);
            logs.append(&mut listing::logs(&lane.dir()).unwrap());
            if frame < 2 {
                reader.follow(&lane, usize::MAX);
            }
        }
        flip(&logs[damaged_frame].path(), logs[damaged_frame].bytes as usize - 1);

        // The broker delivers the lost events again.
        lane.lines.truncate(lane.counted());
        lane.commit(10, false);
        reader.follow(&lane, 1);
        lane.assert_whole(&mut reader);
    }
}

#[test]
fn damaged_footer_hides_no_row_group() {
    let lane = converted_lane(13_000);
    let file = lane.largest_file();
    let intact = flip(&file.file.path(), file.file.bytes as usize - 100);
    assert!(lane.scan(Selection::default()).unwrap() == sorted(lane.lines.clone()));
    assert_ne!(inventory::verify(&file, &mut |_| Ok(())).unwrap(), Verdict::Intact);

    fs::write(file.file.path(), &intact[..intact.len() - 100]).unwrap();
    inventory::accept_loss(&file).unwrap();
    lane.assert_whole(&mut Reader::default());
}

#[test]
fn cut_file_keeps_the_row_groups_before_the_cut() {
    for is_merged in [false, true] {
        let mut lane = converted_lane(13_000);
        if is_merged {
            lane.commit(60, true);
            lane.compact(usize::MAX);
        }
        let file = lane.largest_file();
        let path = file.file.path();
        let intact = fs::read(&path).unwrap();
        fs::write(&path, &intact[..group_start(&path, 1)]).unwrap();
        let lost = file.events.unwrap() - 4096;
        let (lines, losses) = lane.scan_with_losses(Selection::default());
        assert_eq!((lines.len(), losses.len(), losses[0].events), (lane.lines.len() - lost as usize, 1, Some(lost)));
        let mut reader = Reader::default();
        reader.follow(&lane, usize::MAX);
        assert!(sorted(reader.lines.clone()) == lines);

        assert_eq!(put_back(&file, &intact), PutBack::Done);
        lane.assert_whole(&mut reader);
    }
}

#[test]
fn damaged_spare_footer_costs_nothing_and_is_found() {
    let lane = converted_lane(13_000);
    let file = lane.largest_file();
    flip(&file.file.path(), 100);
    assert!(lane.scan(Selection::default()).unwrap() == sorted(lane.lines.clone()));
    assert_ne!(inventory::verify(&file, &mut |_| Ok(())).unwrap(), Verdict::Intact);
}

#[test]
fn one_fault_in_manifest_or_state_hides_no_missing_file() {
    let lane = converted_lane(30);
    let file = lane.largest_file();
    fs::remove_file(file.file.path()).unwrap();
    for name in ["manifest-2026-12", "manifest-2026-12.copy", "state", "state.base"] {
        for is_deleted in [true, false] {
            let path = lane.dir().join(name);
            let intact = flip(&path, 90);
            if is_deleted {
                fs::remove_file(&path).unwrap();
            }
            assert!(lane.scan(Selection::default()).unwrap_err().contains(&file.name()), "{name}");
            inventory::check_state(&lane.dir()).unwrap();
            assert_eq!(lane.counted(), 30, "{name}");
            assert_eq!(fs::read(&path).unwrap(), intact, "{name}");
        }
    }
}

#[test]
fn file_that_no_manifest_lists_is_adopted() {
    let mut lane = converted_lane(30);
    let before = inventory::list(&lane.dir()).unwrap();
    before.manifests.iter().for_each(|(name, _)| fs::remove_file(lane.dir().join(name)).unwrap());
    assert_eq!(lane.compact(usize::MAX), None);
    assert_eq!(inventory::list(&lane.dir()).unwrap().files, before.files);
}

#[test]
fn erasure_is_pending_while_a_log_or_a_damaged_file_can_have_its_events() {
    let mut lane = Lane::new();
    lane.commit(60, true);
    assert_matches!(lane.erase(Duration::MAX), Some(FileEraseError::Log(_)));

    lane.compact(usize::MAX);
    let file = lane.largest_file();
    let intact = flip(&file.file.path(), 100);
    assert_matches!(lane.erase(Duration::MAX), Some(FileEraseError::Damaged(_)));
    fs::remove_file(file.file.path()).unwrap();
    assert_matches!(lane.erase(Duration::MAX), Some(FileEraseError::Damaged(_)));

    assert_eq!(put_back(&file, &intact), PutBack::Done);
    assert!(lane.erase(Duration::MAX).is_none());
    assert_eq!(put_back(&file, &intact), PutBack::NotExpected);
    let others = lane.lines.iter().filter(|line| !line.contains(r#""subject":"d1""#)).cloned().collect();
    assert_eq!(lane.scan(Selection::default()).unwrap(), sorted(others));
    assert_eq!(lane.counted(), 60);
}

#[test]
fn erasure_gives_up_unhealed_events_and_says_so() {
    let lane = converted_lane(60);
    let file = lane.largest_file();
    let intact = flip(&file.file.path(), 100);
    assert!(lane.erase(Duration::ZERO).is_none());
    assert_eq!(put_back(&file, &intact), PutBack::NotExpected);
    assert!(!file.file.path().exists());
    assert!(lane.scan(Selection::default()).unwrap_err().contains("given up"));

    inventory::accept_loss(&file).unwrap();
    lane.scan(Selection::default()).unwrap();
}
