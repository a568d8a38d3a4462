//! Checks the journal against a reference model. After a crash, the recovered state must match a prefix of the changes
//! that includes all those confirmed as durable, with no invented or duplicate records.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use proptest::prelude::*;

use super::*;
use crate::journal::frame::HEADER_LEN;
use crate::journal::segment::{self, faults};

const KEYS: u8 = 6;

/// A key and its new value, or `None` for a removal. Values are never reused.
type Change = (u8, Option<u32>);
type Alive = BTreeMap<u8, u32>;

/// A fraction in units of 1/65,536.
type Fraction = u16;

/// The largest fraction, treated as the whole.
const ALL: Fraction = Fraction::MAX;

fn part_of(part: Fraction, whole: usize) -> usize {
    whole * usize::from(part) / 65_536
}

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<(u8, bool)>, usize),
    Durable,
    Written,
    /// A compaction with changes between its batches, which either finishes or is abandoned.
    Tidy(Vec<(u8, bool)>, bool),
    /// Closes and reopens the journal.
    Restart,
    /// A kill -9 and power failure that leaves this fraction of the unsynced data, optionally with one corrupt byte.
    Kill(Fraction, Option<(Fraction, u8)>),
    /// The number of disk calls that succeed, and the number that then fail.
    Refuse(u32, u32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let changes = || prop::collection::vec((0..KEYS, prop::bool::weighted(0.8)), 1..5);
    let size = prop_oneof![8 => 1..50usize, 1 => 10_000..30_000usize];
    let flip = prop::option::of((any::<Fraction>(), 1..=255u8));
    let step = prop_oneof![
        10 => (changes(), size).prop_map(|(c, s)| Step::Append(c, s)),
        4 => Just(Step::Durable),
        3 => Just(Step::Written),
        3 => (changes(), prop::bool::weighted(0.8)).prop_map(|(c, f)| Step::Tidy(c, f)),
        1 => Just(Step::Restart),
        3 => (any::<Fraction>(), flip).prop_map(|(i, f)| Step::Kill(i, f)),
        1 => Just(Step::Kill(ALL, None)),
        1 => (0..6u32, 1..4u32).prop_map(|(g, b)| Step::Refuse(g, b)),
    ];
    prop::collection::vec(step, 1..60)
}

fn record(key: u8, value: Option<u32>, size: usize) -> Vec<u8> {
    let mut out = vec![key];
    out.extend(value.unwrap_or(0).to_le_bytes());
    out.extend((0..size as u32).map(|i| (i.wrapping_mul(31) ^ value.unwrap_or(7)) as u8));
    out
}

/// Decodes a change, or returns `None` if the test never wrote these bytes.
fn read(bytes: &[u8]) -> Option<Change> {
    let (head, _) = bytes.split_at_checked(5)?;
    let value = Some(u32::from_le_bytes(head[1..].try_into().ok()?)).filter(|v| *v > 0);
    (record(head[0], value, bytes.len() - 5) == bytes).then_some((head[0], value))
}

fn fold(changes: &[Change]) -> Alive {
    let mut alive = Alive::new();
    for (key, value) in changes {
        match value {
            Some(value) => drop(alive.insert(*key, *value)),
            None => drop(alive.remove(key)),
        }
    }
    alive
}

struct ModelRun {
    dir: PathBuf,
    settings: Settings,
    journal: Journal,
    changes: Vec<Change>,
    /// Number of changes confirmed as durable.
    answered: usize,
    /// Number of changes reported as written.
    written: usize,
    /// Position of the last accepted append, and the number of changes including it.
    last: (Position, usize),
    next: u32,
    /// Whether a new segment's header was torn, which is indistinguishable from corruption.
    torn_header: bool,
}

impl ModelRun {
    fn append(&mut self, changes: &[(u8, bool)], size: usize) {
        let mut records = Vec::new();
        for (key, set) in changes {
            self.next += 1;
            let value = set.then_some(self.next);
            self.changes.push((*key, value));
            records.push(record(*key, value, size));
        }
        if let Ok(position) = self.journal.append(&records) {
            self.last = (position, self.changes.len());
        }
    }

    /// Waits for the last append. On a failed journal, the wait returns the error until a compaction runs.
    async fn wait_durable(&mut self) {
        let (position, changes) = self.last;
        if self.journal.durable(position).await.is_ok() {
            self.answered = self.answered.max(changes);
        }
    }

    /// Attempts one compaction. Returns `true` if all live records are durable in new segments.
    async fn tidy(&mut self, meanwhile: &[(u8, bool)], finish: bool) -> bool {
        self.journal.0.shared.lock().damaged = true; // forces a compaction to be due
        let Some(tidy) = self.journal.compact(0) else { return false };
        for key in 0..KEYS {
            if let Some(value) = fold(&self.changes).get(&key)
                && tidy.append(&[record(key, Some(*value), 9)]).is_err()
            {
                return false;
            }
            if let Some(change) = meanwhile.get(usize::from(key)) {
                self.append(&[*change], 5);
            }
        }
        if !finish {
            return false;
        }
        let changes = self.changes.len();
        let Ok(position) = tidy.finish() else { return false };
        self.last = (position, changes);
        let done = self.journal.durable(position).await.is_ok();
        self.torn_header &= !done;
        self.answered = if done { self.answered.max(changes) } else { self.answered };
        done
    }

    /// Stops the writer thread as a crash would, and discards unsynced data.
    async fn kill(&mut self, cut: Fraction, flip: Option<(Fraction, u8)>) {
        {
            let mut state = self.journal.0.shared.lock();
            state.killed = true;
        }
        self.journal.close().await;
        let (numbers, _) = segment::list(&self.dir).unwrap();
        for number in numbers {
            let path = self.dir.join(segment::name(number));
            let bytes = fs::read(&path).unwrap();
            let synced = faults::synced_len(&path) as usize;
            let zeros =
                if synced > 0 { bytes[synced..].iter().rev().take_while(|byte| **byte == 0).count() } else { 0 };
            let mut left = bytes[..synced + part_of(cut, bytes.len() - zeros - synced + 1)].to_vec();
            if let Some((place, flip)) = flip
                && left.len() > synced
            {
                let at = synced + part_of(place, left.len() - synced);
                left[at] ^= flip;
                self.torn_header |= at < HEADER_LEN && left.len() > HEADER_LEN;
            }
            // In a preallocated file, lost writes leave zeros.
            if synced > 0 && cut % 2 == 1 {
                left.resize(bytes.len(), 0);
            }
            fs::write(&path, left).unwrap();
        }
    }

    /// Reopens the journal and checks that at least `kept` changes survived.
    async fn reopen(&mut self, kept: usize) -> Result<(), TestCaseError> {
        self.journal.close().await;
        faults::refuse(&self.dir, 0, 0);
        let mut restored = Vec::new();
        let mut foreign = 0;
        self.journal = Journal::open(&self.dir, self.settings.clone(), meter(), |bytes| match read(bytes) {
            Some(change) => restored.push(change),
            None => foreign += 1,
        })
        .unwrap();
        prop_assert_eq!(foreign, 0, "nothing is invented");
        prop_assert!(self.torn_header || !self.journal.0.shared.lock().damaged, "a torn end is not damage");
        let alive = fold(&restored);
        let fits = (kept..=self.changes.len()).rev().find(|n| fold(&self.changes[..*n]) == alive);
        prop_assert!(
            fits.is_some(),
            "after {kept} of {} changes were answered, the state is {alive:?}, and should be {:?} or a later one",
            self.changes.len(),
            fold(&self.changes[..kept])
        );
        self.changes.truncate(fits.unwrap_or(0));
        self.written = 0;
        self.last = (Position::default(), 0);
        Ok(())
    }

    async fn step(&mut self, step: &Step) -> Result<(), TestCaseError> {
        match step {
            Step::Append(changes, size) => self.append(changes, *size),
            Step::Durable => self.wait_durable().await,
            Step::Written => {
                if self.journal.written(self.last.0).await.is_ok() {
                    self.written = self.written.max(self.last.1);
                }
            }
            Step::Tidy(meanwhile, finish) => drop(self.tidy(meanwhile, *finish).await),
            Step::Restart => {
                self.journal.close().await;
                if self.journal.durable(self.last.0).await.is_ok() {
                    self.answered = self.answered.max(self.last.1);
                }
                self.reopen(self.answered).await?;
            }
            Step::Kill(cut, flip) => {
                self.kill(*cut, *flip).await;
                // Without a power failure, written data survives in the page cache.
                let kept = if (*cut, *flip) == (ALL, None) { self.written } else { 0 };
                self.reopen(kept.max(self.answered)).await?;
            }
            Step::Refuse(good, bad) => faults::refuse(&self.dir, *good, *bad),
        }
        let on_disk: u64 =
            fs::read_dir(&self.dir).unwrap().flatten().map(|e| e.metadata().map_or(0, |m| m.len())).sum();
        prop_assert!(on_disk <= self.settings.total_bytes_max + 64 * HEADERS, "{on_disk} bytes on disk");
        Ok(())
    }

    /// Checks that the journal accepts appends again once the disk works, and that all changes are recovered.
    async fn ends_well(&mut self) -> Result<(), TestCaseError> {
        faults::refuse(&self.dir, 0, 0);
        let start = Instant::now();
        while !self.tidy(&[], true).await {
            prop_assert!(start.elapsed().as_secs() < 60, "it does not recover");
            tokio::task::yield_now().await;
        }
        self.append(&[(0, true)], 10);
        prop_assert_eq!(self.journal.durable(self.last.0).await, Ok(()));
        self.answered = self.changes.len();
        self.kill(if self.settings.durable { 0 } else { ALL }, None).await;
        self.reopen(self.answered).await
    }
}

/// Allowance in bytes for headers, which are not counted before an append.
const HEADERS: u64 = 64;

fn play(steps: &[Step], settings: Settings) -> Result<(), TestCaseError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let memory = Path::new("/dev/shm"); // syncs are simulated, so no real disk is needed
    let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.unwrap();
    runtime.block_on(async {
        let (journal, _) = open(dir.path(), settings.clone());
        let (dir, last) = (dir.path().to_owned(), (Position::default(), 0));
        let mut run = ModelRun {
            dir,
            settings,
            journal,
            changes: Vec::new(),
            answered: 0,
            written: 0,
            last,
            next: 0,
            torn_header: false,
        };
        for step in steps {
            run.step(step).await?;
        }
        run.ends_well().await
    })
}

proptest! {
    #![proptest_config(tidegate_common::cases!(100))]

    #[test]
    fn journal_crash_recovery_keeps_all_acknowledged_records(steps in steps()) {
        play(&steps, small())?;
    }

    /// Only compaction syncs in this mode, so confirmed records may be in the page cache only.
    #[test]
    fn journal_without_syncs_keeps_acknowledged_records_after_kill(steps in steps()) {
        let without_power_cuts: Vec<Step> =
            steps.into_iter().map(|s| if matches!(s, Step::Kill(..)) { Step::Kill(ALL, None) } else { s }).collect();
        play(&without_power_cuts, Settings { durable: false, ..small() })?;
    }
}
