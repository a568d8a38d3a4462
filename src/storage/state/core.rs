//! Implements the key-value store's transactions, revisions and limits. `[pure]`
//!
//! Every stored value gets a revision that no value of any key has had before. Programs see it as the ETag. A key that
//! is deleted and set again can therefore never match an old ETag.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::record::{Change, StateRecord, changes_len};
use crate::journal::RECORD_BYTES_MAX;
use crate::journal::running_timeline::Millis;
use crate::journal::timeline::TimeSample;
use crate::persisted::JournaledState;
use tidegate_common::sys::fair_share::FairShare;

/// Fixed overhead in bytes that each key counts toward the size limit, on top of its name and value. Approximates its
/// cost in memory and in the journal.
pub const KEY_BYTES: u64 = 256;

/// Per-client quota that keeps one client from filling the store.
///
/// A client may use at most three times the capacity that is still free, both in keys and in bytes.
const SHARE: FairShare = FairShare(3);

/// Maximum number of expired keys deleted in one cleanup pass. The rest are hidden from reads until the next pass.
const SWEEP_MAX: usize = 1000;

/// The full key of a stored value: the client application that owns it, the store's name and the key's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The name of the credential that owns the value.
    pub app: Arc<str>,
    pub store: Arc<str>,
    pub name: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub bytes: Bytes,
    /// A number that starts at 1 and increases with every write to any key.
    pub revision: u64,
    /// The expiry time in milliseconds on the store's monotonic clock, or `None` if the value never expires.
    pub expires: Option<Millis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// No precondition: the last write wins.
    Always,
    /// The key must not exist.
    Absent,
    /// The key's value must have this revision.
    Revision(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sets the value, with an optional time to live.
    Set(Bytes, Option<Millis>),
    Delete,
}

/// A conditional write to one key, as part of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Key,
    pub condition: Condition,
    pub action: Action,
}

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of keys.
    pub keys_max: usize,
    /// Maximum size of one value in bytes.
    pub value_bytes_max: u64,
    /// Maximum total size of all keys and values in bytes (`state.max_bytes`).
    pub bytes_max: u64,
}

/// The reason why a transaction was rejected. None of its writes were applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("key {name:?} has changed since it was read; read it again, and write with its new ETag")]
    Changed { name: Arc<str> },
    #[error(
        "key {name:?} already exists, and concurrency mode \"first-write\" can only overwrite a key if its ETag is \
         given"
    )]
    Exists { name: Arc<str> },
    #[error("the value of {name:?} is {bytes} bytes, but the limit is {max}; split it, or raise state.max_bytes")]
    ValueTooLarge { name: Arc<str>, bytes: u64, max: u64 },
    #[error("the transaction is {bytes} bytes, but the limit is {max}; split it into several transactions")]
    TooLarge { bytes: u64, max: u64 },
    #[error("the state store would have more than {max} keys; delete some, let them expire, or raise state.max_bytes")]
    TooManyKeys { max: usize },
    #[error("the state store would exceed {max} bytes; delete some keys, or raise state.max_bytes")]
    Full { max: u64 },
    #[error(
        "this client would exceed its fair share of the state store (the rest is reserved for other clients); delete \
         some keys, let them expire, or raise {limit}"
    )]
    ShareUsed { limit: &'static str },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub keys: usize,
    /// Bytes that count toward `state.max_bytes`.
    pub bytes: u64,
}

#[derive(Debug)]
pub struct StateTable {
    limits: Limits,
    /// The owner name used for all unauthenticated clients. The per-client quota does not apply to it.
    anonymous: Arc<str>,
    values: BTreeMap<Key, Value>,
    /// Key and byte usage per program.
    apps: BTreeMap<Arc<str>, Counts>,
    deadlines: BTreeSet<(Millis, Key)>,
    bytes: u64,
    /// The highest revision assigned so far.
    revision: u64,
}

impl StateTable {
    pub fn new(limits: Limits) -> Self {
        let values = BTreeMap::new();
        let apps = BTreeMap::new();
        let deadlines = BTreeSet::new();
        Self { limits, anonymous: "".into(), values, apps, deadlines, bytes: 0, revision: 0 }
    }

    /// Sets the owner name used for all unauthenticated clients, which are exempt from the per-client quota.
    #[must_use]
    pub fn with_anonymous(self, anonymous: &str) -> Self {
        Self { anonymous: anonymous.into(), ..self }
    }

    /// Returns the value of `key`, unless it is missing or expired.
    pub fn get(&self, now: Millis, key: &Key) -> Option<&Value> {
        self.values.get(key).filter(|value| value.expires.is_none_or(|at| at > now))
    }

    pub fn counts(&self) -> Counts {
        Counts { keys: self.values.len(), bytes: self.bytes }
    }

    /// Returns the time at which the next key expires.
    pub fn next_deadline(&self) -> Option<Millis> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Applies `writes` atomically and in order. All must belong to one program. Returns the record to persist, or
    /// `None` if nothing changed.
    pub fn write(&mut self, now: Millis, writes: Vec<Write>) -> Result<Option<StateRecord>, WriteError> {
        while self.sweep(now) {}
        let mut staged: BTreeMap<Key, Option<Value>> = BTreeMap::new();
        let mut revision = self.revision;
        for Write { key, condition, action } in writes {
            let current = staged.get(&key).map_or_else(|| self.values.get(&key), Option::as_ref);
            check_condition(&key, condition, current)?;
            let value = match action {
                Action::Delete => None,
                Action::Set(bytes, ttl) => {
                    self.check_value(&key, &bytes)?;
                    revision += 1;
                    Some(Value { bytes, revision, expires: ttl.map(|ttl| now.saturating_add(ttl)) })
                }
            };
            staged.insert(key, value);
        }
        staged.retain(|key, value| value.is_some() || self.values.contains_key(key));
        self.check_capacity(&staged)?;
        let changes: Vec<Change> = staged.into_iter().map(|(key, set)| Change { key, set }).collect();
        changes.iter().cloned().for_each(|change| self.apply(change));
        // Values that were overwritten within the transaction have also consumed revisions.
        self.revision = revision;
        Ok((!changes.is_empty()).then_some(StateRecord::Changes(changes)))
    }

    fn check_value(&self, key: &Key, value: &Bytes) -> Result<(), WriteError> {
        let bytes = value.len() as u64;
        let max = self.limits.value_bytes_max;
        if bytes <= max { Ok(()) } else { Err(WriteError::ValueTooLarge { name: key.name.clone(), bytes, max }) }
    }

    /// Checks the staged changes against the limits. Changes that reduce usage always pass, because the limits may have
    /// been lowered.
    fn check_capacity(&self, staged: &BTreeMap<Key, Option<Value>>) -> Result<(), WriteError> {
        let weight = |(key, value): (&Key, &Option<Value>)| value.as_ref().map_or(0, |value| weight(key, value));
        let old = |key: &Key| self.values.get(key).map_or(0, |value| self::weight(key, value));
        let (more, less): (u64, u64) = (staged.iter().map(weight).sum(), staged.keys().map(old).sum());
        // Deletions also take space in the record, for their key names.
        let value_len = |value: &Option<Value>| value.as_ref().map(|value| value.bytes.len());
        let record = changes_len(staged.iter().map(|(key, value)| (key, value_len(value))));
        if record > RECORD_BYTES_MAX {
            return Err(WriteError::TooLarge { bytes: record as u64, max: RECORD_BYTES_MAX as u64 });
        }
        let Limits { keys_max, bytes_max, .. } = self.limits;
        if more > less && self.bytes - less + more > bytes_max {
            return Err(WriteError::Full { max: bytes_max });
        }
        let made = staged.iter().filter(|(key, value)| value.is_some() && !self.values.contains_key(*key)).count();
        let gone = staged.values().filter(|value| value.is_none()).count();
        if made > gone && self.values.len() + made - gone > keys_max {
            return Err(WriteError::TooManyKeys { max: keys_max });
        }
        let app = staged.keys().next().map(|key| &key.app);
        let Some(app) = app.filter(|app| **app != self.anonymous) else { return Ok(()) };
        let usage = self.apps.get(app).copied().unwrap_or_default();
        if more > less && !SHARE.allows(usage.bytes + more - less, bytes_max + less - self.bytes - more) {
            return Err(WriteError::ShareUsed { limit: "state.max_bytes" });
        }
        let keys_left = (keys_max + gone).saturating_sub(self.values.len() + made);
        if made > gone && !SHARE.allows((usage.keys + made - gone) as u64, keys_left as u64) {
            return Err(WriteError::ShareUsed { limit: "state.max_bytes" });
        }
        Ok(())
    }

    fn apply(&mut self, Change { key, set }: Change) {
        if let Some(old) = self.values.remove(&key) {
            let bytes = weight(&key, &old);
            self.bytes -= bytes;
            if let Some(usage) = self.apps.get_mut(&key.app) {
                *usage = Counts { keys: usage.keys - 1, bytes: usage.bytes - bytes };
                if usage.keys == 0 {
                    self.apps.remove(&key.app);
                }
            }
            if let Some(at) = old.expires {
                self.deadlines.remove(&(at, key.clone()));
            }
        }
        let Some(value) = set else { return };
        self.revision = self.revision.max(value.revision);
        let bytes = weight(&key, &value);
        self.bytes += bytes;
        let usage = self.apps.entry(key.app.clone()).or_default();
        *usage = Counts { keys: usage.keys + 1, bytes: usage.bytes + bytes };
        if let Some(at) = value.expires {
            self.deadlines.insert((at, key.clone()));
        }
        self.values.insert(key, value);
    }

    /// Removes expired keys, and returns `true` if more may remain. Nothing is journaled, because the keys simply
    /// expire again after a restart.
    pub fn sweep(&mut self, now: Millis) -> bool {
        for _ in 0..SWEEP_MAX {
            match self.deadlines.first() {
                Some((at, key)) if *at <= now => {
                    let key = key.clone();
                    self.apply(Change { key, set: None });
                }
                _ => return false,
            }
        }
        true
    }

    /// Applies a record from the journal. Records must be passed in order.
    pub fn restore(&mut self, record: StateRecord) {
        match record {
            StateRecord::Changes(changes) => changes.into_iter().for_each(|change| self.apply(change)),
            StateRecord::Revision(given) => self.revision = self.revision.max(given),
            StateRecord::Time(_) => {}
        }
    }
}

impl JournaledState for StateTable {
    type JournalRecord = StateRecord;
    type Cursor = Key;

    fn encode(record: &StateRecord) -> Vec<u8> {
        record.encode()
    }

    fn time_record(sample: TimeSample) -> StateRecord {
        StateRecord::Time(sample)
    }

    fn live_bytes(&self) -> u64 {
        self.bytes
    }

    fn live_records(&self, from: Option<&Key>, bytes_max: usize) -> (Vec<StateRecord>, Option<Key>) {
        let from = from.map_or(Bound::Unbounded, Bound::Excluded);
        let mut changes = Vec::new();
        let mut size = 0;
        for (key, value) in self.values.range((from, Bound::Unbounded)) {
            if size >= bytes_max as u64 {
                let last = changes.last().map(|change: &Change| change.key.clone());
                return (vec![StateRecord::Changes(changes)], last);
            }
            size += weight(key, value);
            changes.push(Change { key: key.clone(), set: Some(value.clone()) });
        }
        // Revisions of deleted keys are never used again.
        (vec![StateRecord::Changes(changes), StateRecord::Revision(self.revision)], None)
    }
}

fn check_condition(key: &Key, condition: Condition, current: Option<&Value>) -> Result<(), WriteError> {
    let name = || key.name.clone();
    match condition {
        Condition::Always => Ok(()),
        Condition::Absent if current.is_none() => Ok(()),
        Condition::Absent => Err(WriteError::Exists { name: name() }),
        Condition::Revision(expected) if current.is_some_and(|value| value.revision == expected) => Ok(()),
        Condition::Revision(_) => Err(WriteError::Changed { name: name() }),
    }
}

/// Returns the bytes that a key and its value count toward the limits.
fn weight(key: &Key, value: &Value) -> u64 {
    let bytes = key.app.len() + key.store.len() + key.name.len() + value.bytes.len();
    bytes as u64 + KEY_BYTES
}
