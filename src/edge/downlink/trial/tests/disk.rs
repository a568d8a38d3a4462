//! Tests trials on real files: corruption is detected, and `kill -9` at any moment leaves a loadable configuration.

use std::assert_matches;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use proptest::prelude::*;

use super::{nth, place_of};
use crate::trial::slots::{DOCUMENT_BYTES_MAX, SlotError, Slots};
use crate::trial::{
    Action, AssignmentNumber, ConfigSource, DocumentDigest, Input, Machine, OfferedConfig, Slot, SlotContents, Status,
    TrialPolicy, TrialRecord,
};
use tidegate_common::testing::{child_argument, child_process, size};

fn document(number: u64) -> (DocumentDigest, Vec<u8>) {
    let mut digest = [7; 32];
    digest[..8].copy_from_slice(&number.to_le_bytes());
    // Lengths vary so that leftover bytes of a longer document would be detected.
    (digest, format!("number = {number}\n").repeat(1 + (number % 97) as usize * 40).into_bytes())
}

#[test]
fn new_config_trial_directory_is_read_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    let slots = Slots::open(&dir.path().join("config")).unwrap();
    assert_eq!(slots.scan().unwrap(), SlotContents { record: Ok(None), slots: [None, None] });
    assert_matches!(slots.read(Slot::A, &[0; 32]), Err(SlotError::Io { .. }));
}

#[test]
fn config_trial_store_reads_back_the_last_written_documents_and_state() {
    let dir = tempfile::tempdir().unwrap();
    let slots = Slots::open(dir.path()).unwrap();
    let ((one, text), (two, other)) = (document(3), document(4));
    slots.write(Slot::A, 3.into(), one, &text).unwrap();
    assert_eq!(slots.scan().unwrap().record, Ok(Some(TrialRecord::default())), "a slot without a record is a loss");
    slots.write(Slot::B, AssignmentNumber::new(1, 4), two, &other).unwrap();
    // A partial file left by a power loss.
    fs::write(dir.path().join("slot-a.new"), b"half of").unwrap();
    assert_eq!(slots.read(Slot::A, &one).unwrap(), text);
    assert_matches!(slots.read(Slot::A, &two), Err(SlotError::WrongDocument(_)));
    slots.write(Slot::A, AssignmentNumber::new(2, 5), two, &other).unwrap();
    let found = slots.scan().unwrap().slots.map(|stored| stored.map(|stored| stored.number));
    assert_eq!(found, [Some(AssignmentNumber::new(2, 5)), Some(AssignmentNumber::new(1, 4))]);
    let record = TrialRecord { settled: AssignmentNumber::new(2, 5), ..TrialRecord::default() };
    slots.persist(&record).unwrap();
    assert_eq!(slots.scan().unwrap().record, Ok(Some(record)));
}

#[test]
fn config_trial_store_refuses_to_write_or_read_oversized_document() {
    let dir = tempfile::tempdir().unwrap();
    let slots = Slots::open(dir.path()).unwrap();
    let largest = vec![b'#'; DOCUMENT_BYTES_MAX];
    slots.write(Slot::A, AssignmentNumber::new(u64::MAX, u64::MAX), [1; 32], &largest).unwrap();
    assert_eq!(slots.read(Slot::A, &[1; 32]).unwrap(), largest);
    assert!(slots.write(Slot::A, 1.into(), [1; 32], &[&largest[..], b"#"].concat()).is_err());
    fs::write(dir.path().join("slot-b"), vec![b'x'; 4 * DOCUMENT_BYTES_MAX]).unwrap();
    assert_matches!(slots.read(Slot::B, &[1; 32]), Err(SlotError::Damaged(_)));
}

proptest! {
    #![proptest_config(tidegate_common::cases!(500))]

    #[test]
    fn stored_pushed_document_with_altered_or_missing_bytes_is_reported_damaged(
        at in any::<prop::sample::Index>(),
        flip in 1..=255u8,
        noise in prop::collection::vec(any::<u8>(), 0..300)
    ) {
        let dir = tempfile::tempdir().unwrap();
        let slots = Slots::open(dir.path()).unwrap();
        let (digest, text) = document(12);
        slots.write(Slot::B, nth(12), digest, &text[..100]).unwrap();
        let path = dir.path().join("slot-b");
        let whole = fs::read(&path).unwrap();
        let mut altered = whole.clone();
        *at.get_mut(&mut altered) ^= flip;
        for bytes in [&altered[..], &whole[..at.index(whole.len())], &noise] {
            fs::write(&path, bytes).unwrap();
            prop_assert!(matches!(slots.read(Slot::B, &digest), Err(SlotError::Damaged(_))));
        }
    }
}

/// Returns false for every third document, which fails to apply.
fn works(number: u64) -> bool {
    !number.is_multiple_of(3)
}

fn say(line: &str) {
    std::io::stdout().lock().write_all(format!("\n{line}\n").as_bytes()).unwrap();
}

/// Child process of the kill test. Runs one trial after another on real files until it is killed.
#[test]
#[ignore = "the child process of trial_state_is_loadable_after_kill_at_any_moment"]
fn trials_child_process() {
    let Some(dir) = child_argument() else { return };
    let slots = Slots::open(Path::new(&dir)).unwrap();
    let (mut machine, mut actions) = Machine::start(TrialPolicy::default(), &slots.scan().unwrap(), 0);
    for _ in 0..1_000_000 {
        if actions.is_empty() {
            assert_eq!(machine.status(), Status::Settled);
            let (committed, settled) =
                (place_of(machine.record().committed.number), place_of(machine.record().settled));
            say(&format!("C {committed} {settled}"));
            let digest = Some(document(settled + 1).0);
            actions = machine.handle(0, Input::Offered(OfferedConfig { number: nth(settled + 1), digest }));
        }
        for action in std::mem::take(&mut actions) {
            for input in answer(&slots, action) {
                actions.extend(machine.handle(0, input));
            }
        }
    }
}

fn answer(slots: &Slots, action: Action) -> Vec<Input> {
    match action {
        Action::WriteSlot { slot, number, digest } => {
            slots.write(slot, number, digest, &document(place_of(number)).1).unwrap();
            vec![Input::SlotWritten { number }]
        }
        Action::Persist { write, record } => {
            slots.persist(&record).unwrap();
            vec![Input::Persisted { write }]
        }
        Action::Apply { generation, source: ConfigSource::Slot { slot, digest } } => {
            let number = u64::from_le_bytes(digest[..8].try_into().unwrap());
            assert_eq!(slots.read(slot, &digest).unwrap(), document(number).1);
            if !works(number) {
                return vec![Input::NotApplied { generation, detail: "not this one".into() }];
            }
            vec![Input::Applied { generation }, Input::Connected { generation }]
        }
        Action::Apply { generation, source: ConfigSource::Local } => {
            vec![Input::Applied { generation }, Input::Connected { generation }]
        }
        Action::Probe { probe } => vec![Input::ProbeAcknowledged { probe }],
        Action::CheckHealth { check } => vec![Input::Healthy { check }],
        Action::Report(report) => vec![Input::ReportAcknowledged { seq: report.seq }],
        // No probing is needed: the committed configuration is connected, or has not been offline long enough.
        Action::TryFallbackLink { .. } => Vec::new(),
    }
}

/// Runs the child and returns the committed and decided numbers that it printed.
///
/// After three documents, waits `moment` thousandths of the last one's duration and kills the child, so the kill lands
/// inside the next trial at any disk speed.
fn run_child(dir: &Path, moment: u32) -> Vec<(u64, u64)> {
    let mut child = child_process("trial::tests::disk::trials_child_process", dir.to_str().unwrap())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let mut out = lines.filter(|line| line.starts_with("C "));
    let mut said: Vec<String> = out.by_ref().take(2).collect();
    let begun = Instant::now();
    said.extend(out.next());
    std::thread::sleep(begun.elapsed() * moment / 1000);
    child.kill().unwrap(); // SIGKILL
    said.extend(out);
    child.wait().unwrap();
    // The last line may be truncated.
    said.pop();
    let settled = said.iter().filter_map(|line| line.strip_prefix("C ")?.split_once(' '));
    settled.map(|(committed, settled)| (committed.parse().unwrap(), settled.parse().unwrap())).collect()
}

#[test]
fn trial_state_is_loadable_after_kill_at_any_moment() {
    let dir = tempfile::tempdir().unwrap();
    let slots = Slots::open(dir.path()).unwrap();
    let (mut committed, mut settled, mut trials) = (0, 0, 0);
    let rounds = size(18, 60, 600);
    for round in 0..rounds * 10 {
        // On a busy machine, all kills of a short run can miss the trials.
        if round >= rounds && trials > 0 {
            break;
        }
        for (c, s) in run_child(dir.path(), round * 997 % 1300) {
            (committed, settled) = (committed.max(c), settled.max(s));
        }
        let found = slots.scan().unwrap();
        let record = found.record.clone().unwrap().unwrap_or_default();
        trials += u64::from(record.candidate.is_some());
        let is = (place_of(record.committed.number), place_of(record.settled));
        assert!(is.0 == 0 || works(is.0));
        assert!(is.0 >= committed && is.1 >= settled, "round {round}: {record:?}");
        let (_, actions) = Machine::start(TrialPolicy::default(), &found, 0);
        // The start is either counted before loading, or the document is loaded directly.
        for action in &actions {
            if let Action::Apply { source: ConfigSource::Slot { slot, digest }, .. } = action {
                assert!(slots.read(*slot, digest).is_ok(), "round {round}: {action:?}");
            }
        }
        assert!(!actions.is_empty());
        let told: Vec<AssignmentNumber> = record.reports.iter().map(|r| r.number).collect();
        assert!(told.iter().all(|n| *n <= record.settled), "{told:?}");
    }
    assert!(settled > 0 && trials > 0, "the children did something: {settled}, killed in a trial: {trials}");
}
