//! Tests the state store's core against a reference model with random restarts and compactions, and the whole store on
//! disk.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use proptest::prelude::*;

use super::core::{KEY_BYTES, Limits, StateTable, WriteError};
use super::record::StateRecord;
use super::*;
use crate::journal::running_timeline::Millis;
use crate::journal::{JournalMetricsFamily, RECORD_BYTES_MAX, faults};
use crate::persisted::JournaledState as _;
use tidegate_common::observe::metrics::Metrics;

const LIMITS: Limits = Limits { keys_max: 5, value_bytes_max: 6, bytes_max: 5 * KEY_BYTES + 25 };

/// Returns a key owned by programs without a credential, which may use the entire budget.
fn key(name: u8) -> Key {
    Key { app: "".into(), store: "s".into(), name: name.to_string().into() }
}

/// A write: key, condition, and the value's length and lifetime (`None` deletes the key).
type Wish = (u8, If, Option<(usize, Option<Millis>)>);

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<Wish>),
    Wait(Millis),
    Restart,
    /// Runs one compaction step, starting a compaction if none is running.
    Tidy,
}

#[derive(Clone, Copy, Debug)]
enum If {
    Always,
    Absent,
    /// The key's current revision.
    Current,
    /// A revision from this many writes ago.
    Older(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let condition = prop_oneof![
        3 => Just(If::Always),
        1 => Just(If::Absent),
        2 => Just(If::Current),
        1 => (1..4_u64).prop_map(If::Older)
    ];
    let value = prop::option::weighted(0.7, (0..8_usize, prop::option::of(1..50_u64)));
    let write = (0..7_u8, condition, value);
    let step = prop_oneof![
        8 => prop::collection::vec(write, 0..4).prop_map(Step::Write),
        2 => (0..40_u64).prop_map(Step::Wait),
        1 => Just(Step::Restart),
        3 => Just(Step::Tidy),
    ];
    prop::collection::vec(step, 1..60)
}

/// Placeholder revision for a value that is being written.
const NEW: u64 = u64::MAX;

/// Each key's value length, revision and expiry time.
type Model = BTreeMap<u8, (usize, u64, Option<Millis>)>;

struct World {
    core: StateTable,
    model: Model,
    now: Millis,
    /// The simulated journal.
    log: Vec<Vec<u8>>,
    /// The records that the running compaction has written, and the key at which it resumes.
    tidying: Option<(Vec<Vec<u8>>, Option<Key>)>,
    given: HashSet<u64>,
}

impl World {
    fn new() -> Self {
        let (core, model, given) = (StateTable::new(LIMITS), Model::new(), HashSet::new());
        Self { core, model, now: 1000, log: Vec::new(), tidying: None, given }
    }

    fn append(&mut self, record: &StateRecord) {
        self.log.push(record.encode());
        if let Some((log, _)) = &mut self.tidying {
            log.push(record.encode());
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Wait(ms) => self.now += ms,
            Step::Restart => {
                self.core = StateTable::new(LIMITS);
                self.log.iter().for_each(|record| self.core.restore(StateRecord::decode(record).unwrap()));
                self.tidying = None;
            }
            Step::Tidy => self.tidy(),
            Step::Write(writes) => self.write(&writes),
        }
        let now = self.now;
        self.model.retain(|_, (_, _, end)| end.is_none_or(|end| end > now));
        self.compare();
    }

    fn tidy(&mut self) {
        let (mut log, cursor) = self.tidying.take().unwrap_or_default();
        let (records, next) = self.core.live_records(cursor.as_ref(), 1);
        log.extend(records.iter().map(StateRecord::encode));
        if next.is_some() {
            self.tidying = Some((log, next));
        } else {
            self.log = log;
        }
    }

    fn write(&mut self, writes: &[Wish]) {
        let highest = self.given.iter().max().copied().unwrap_or(0);
        let revision = |condition, current: Option<&(usize, u64, _)>| match condition {
            If::Always => Condition::Always,
            If::Absent => Condition::Absent,
            If::Current => Condition::Revision(current.map_or(NEW - 1, |(_, revision, _)| *revision)),
            If::Older(back) => Condition::Revision(highest.saturating_sub(back)),
        };
        let asked: Vec<Write> = writes
            .iter()
            .map(|(name, condition, value)| Write {
                key: key(*name),
                condition: revision(*condition, self.model.get(name)),
                action: match value {
                    None => Action::Delete,
                    Some((len, ttl)) => Action::Set(vec![*name; *len].into(), *ttl),
                },
            })
            .collect();
        let expected = self.expect(writes, &asked);
        let done = self.core.write(self.now, asked);
        match (expected, done) {
            (Some(model), Ok(record)) => {
                record.iter().for_each(|record| self.append(record));
                self.take(model);
            }
            (None, Err(_)) => {}
            (expected, done) => panic!("{writes:?}: expected {expected:?}, was {done:?}"),
        }
    }

    /// Returns the model after the writes, with [`NEW`] for new revisions, or `None` if they must be rejected.
    fn expect(&self, writes: &[Wish], asked: &[Write]) -> Option<Model> {
        let mut model = self.model.clone();
        for ((name, _, value), Write { condition, .. }) in writes.iter().zip(asked) {
            let holds = match condition {
                Condition::Always => true,
                Condition::Absent => !model.contains_key(name),
                Condition::Revision(wanted) => model.get(name).is_some_and(|(_, revision, _)| revision == wanted),
            };
            if !holds || value.is_some_and(|(len, _)| len as u64 > LIMITS.value_bytes_max) {
                return None;
            }
            match value {
                None => drop(model.remove(name)),
                Some((len, ttl)) => drop(model.insert(*name, (*len, NEW, ttl.map(|ttl| self.now + ttl)))),
            }
        }
        let bytes = |model: &Model| model.values().map(|(len, ..)| *len as u64 + 2 + KEY_BYTES).sum::<u64>();
        let grows = bytes(&model) > bytes(&self.model) && bytes(&model) > LIMITS.bytes_max;
        let more = model.len() > self.model.len() && model.len() > LIMITS.keys_max;
        (!grows && !more).then_some(model)
    }

    /// Fills in the new revisions and asserts that none was used before.
    fn take(&mut self, mut model: Model) {
        for (name, (_, revision, _)) in model.iter_mut().filter(|(_, (_, revision, _))| *revision == NEW) {
            *revision = self.core.get(self.now, &key(*name)).expect("it was set").revision;
            assert!(self.given.insert(*revision), "revision {revision} was given before");
        }
        self.model = model;
    }

    fn compare(&self) {
        for name in 0..7 {
            let held = self.core.get(self.now, &key(name)).map(|v| (v.bytes.len(), v.revision, v.expires));
            assert_eq!(held, self.model.get(&name).copied(), "key {name}");
        }
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(500))]

    #[test]
    fn key_value_store_agrees_with_simple_model_under_random_operations(steps in steps()) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
    }
}

#[test]
fn overfull_key_value_store_still_allows_deletes_and_smaller_values() {
    let mut core = StateTable::new(Limits { keys_max: 9, bytes_max: 1 << 20, ..LIMITS });
    let set = |name, len: usize| Write {
        key: key(name),
        condition: Condition::Always,
        action: Action::Set(vec![0; len].into(), None),
    };
    let record = core.write(0, (0..9).map(|name| set(name, 6)).collect()).unwrap().unwrap();
    let mut core = StateTable::new(LIMITS);
    core.restore(record);
    assert_eq!(core.write(0, vec![set(9, 0)]), Err(WriteError::Full { max: LIMITS.bytes_max }));
    assert!(core.write(0, vec![set(1, 5)]).is_ok());
    assert!(core.write(0, vec![Write { action: Action::Delete, ..set(1, 0) }]).is_ok());
    assert_eq!(core.counts().keys, 8);
}

#[test]
fn one_program_cannot_fill_the_whole_key_value_store() {
    let write = |app: &str, name: usize| Write {
        key: Key { app: app.into(), store: "s".into(), name: name.to_string().into() },
        condition: Condition::Always,
        action: Action::Set(vec![0; 700].into(), None),
    };
    let few_keys = Limits { keys_max: 100, value_bytes_max: 700, bytes_max: 1 << 20 };
    let few_bytes = Limits { keys_max: 1000, value_bytes_max: 700, bytes_max: 100_000 };
    for limits in [few_keys, few_bytes] {
        let mut core = StateTable::new(limits);
        let at_once = core.write(0, (0..90).map(|n| write("greedy", n)).collect());
        assert!(matches!(at_once, Err(WriteError::ShareUsed { .. })), "{at_once:?}");
        let kept = (0..100).filter(|n| core.write(0, vec![write("greedy", *n)]).is_ok()).count();
        assert!((75..=78).contains(&kept), "{kept}");
        // The usage still counts after a restart.
        let (records, _) = core.live_records(None, usize::MAX);
        let mut core = StateTable::new(limits);
        records.into_iter().for_each(|record| core.restore(record));
        assert!(core.write(0, vec![write("greedy", 99)]).is_err());
        for n in 0..10 {
            core.write(0, vec![write("modest", n)]).unwrap();
        }
        // The program can still update and delete its existing keys.
        core.write(0, vec![write("greedy", 1)]).unwrap();
        core.write(0, vec![Write { action: Action::Delete, ..write("greedy", 1) }]).unwrap();
    }
}

/// The journal limits the record size, and keys deleted only in memory would return after a restart.
#[test]
fn key_value_store_rejects_oversized_bulk_delete_and_keeps_every_key() {
    let (keys, long) = (11_000, Arc::<str>::from("n".repeat(NAME_BYTES_MAX)));
    let write = |n: usize, action| Write {
        key: Key { app: long.clone(), store: long.clone(), name: format!("{n:05}{}", &long[5..]).into() },
        condition: Condition::Always,
        action,
    };
    let delete = |range: Range<usize>| range.map(|n| write(n, Action::Delete)).collect::<Vec<_>>();
    let mut core = StateTable::new(Limits { keys_max: 2 * keys, value_bytes_max: 0, bytes_max: 1 << 30 });
    for half in [0..keys / 2, keys / 2..keys] {
        core.write(0, half.map(|n| write(n, Action::Set(Bytes::new(), None))).collect()).unwrap();
    }
    let refused = core.write(0, delete(0..keys));
    assert!(matches!(refused, Err(WriteError::TooLarge { .. })), "{:?}", refused.map(|_| "done"));
    assert_eq!(core.counts().keys, keys);
    for half in [0..keys / 2, keys / 2..keys] {
        let record = core.write(0, delete(half)).unwrap().unwrap();
        assert!(record.encode().len() <= RECORD_BYTES_MAX);
    }
    assert_eq!(core.counts().keys, 0);
}

fn open(dir: &std::path::Path, max_bytes: u64) -> StateStore {
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = dir.into();
    config.state.max_bytes = max_bytes;
    let metrics = Metrics::default();
    StateStore::open(&config, &Clock::system(), JournalMetricsFamily::new(&metrics).of("state")).unwrap()
}

fn set(name: u8, value: Vec<u8>, ttl: Option<Millis>) -> Write {
    Write { key: key(name), condition: Condition::Always, action: Action::Set(value.into(), ttl) }
}

#[tokio::test]
async fn acknowledged_state_writes_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(dir.path(), 1 << 20);
    state.write(vec![set(1, b"1".to_vec(), None), set(2, b"2".to_vec(), Some(1))]).await.unwrap();
    state.write(vec![Write { action: Action::Delete, ..set(3, Vec::new(), None) }]).await.unwrap();
    let before = state.read(&[key(1)]).await.unwrap();
    state.close().await;
    assert!(matches!(
        state.write(vec![set(1, Vec::new(), None)]).await,
        Err(StateError::Unwritten(AppendError::Closed))
    ));
    let state = open(dir.path(), 1 << 20);
    assert_eq!(state.read(&[key(1), key(2), key(3)]).await.unwrap(), [before[0].clone(), None, None]);
    assert_eq!(state.counts().keys, 1);
}

/// A completed write is not enough, because the power may fail before the sync.
#[tokio::test]
async fn key_value_store_write_is_neither_acknowledged_nor_readable_if_sync_fails() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(dir.path(), 1 << 20);
    state.write(vec![set(1, b"1".to_vec(), None)]).await.unwrap();
    faults::refuse(&dir.path().join(DIR), 1, 1); // the write succeeds, the sync does not
    let keys = [key(1)];
    let (written, read) = tokio::join!(state.write(vec![set(1, b"2".to_vec(), None)]), state.read(&keys));
    assert!(matches!(written, Err(StateError::NotDurable(_))), "{written:?}");
    assert!(read.is_err(), "{read:?}");
}

#[tokio::test]
async fn frequently_updated_state_key_uses_bounded_disk_space() {
    let dir = tempfile::tempdir().unwrap();
    let max_bytes = 256 << 10;
    let state = open(dir.path(), max_bytes);
    let tasks = Tasks::new();
    state.start(&tasks);
    for round in 0..400_u32 {
        let value = vec![b'x'; 15_000 + round as usize];
        state.write(vec![set(1, value, None)]).await.unwrap();
    }
    let files = std::fs::read_dir(dir.path().join(DIR)).unwrap();
    let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!(bytes <= max_bytes * persisted::DISK_FACTOR, "{bytes}");
    assert!(tasks.stop(Duration::from_secs(20)).await);
    state.close().await;
    let state = open(dir.path(), max_bytes);
    assert_eq!(state.read(&[key(1)]).await.unwrap()[0].as_ref().unwrap().bytes.len(), 15_399);
}

#[tokio::test]
async fn expired_state_key_stays_expired_after_start_with_unset_clock() {
    const WRITTEN_MS: i64 = 1_800_000_000_000;
    let (dir, mut config) = (tempfile::tempdir().unwrap(), EdgeConfig::default());
    config.gateway.data_dir = dir.path().into();
    for (wall_ms, is_there) in [(WRITTEN_MS, true), (WRITTEN_MS + 7_200_000, false), (0, false)] {
        let metrics = Metrics::default();
        let journal = JournalMetricsFamily::new(&metrics).of("state");
        let store = StateStore::open(&config, &Clock::set_to(wall_ms).0, journal).unwrap();
        if wall_ms == WRITTEN_MS {
            store.write(vec![set(1, vec![1], Some(3_600_000))]).await.unwrap();
        }
        assert_eq!(store.read(&[key(1)]).await.unwrap()[0].is_some(), is_there, "{wall_ms}");
        store.close().await;
    }
}
