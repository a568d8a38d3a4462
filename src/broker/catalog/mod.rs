//! Keeps everything but the messages: a table of JSON values in memory, with every change in two journals.
//!
//! A later release can add fields to a value. The broker does not start with a higher version, an unknown kind of row,
//! or a value that it cannot read.

mod journals;

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::sync::RwLock;

use crate::cursor::Cursor;
use crate::refusal::Refusal;
use crate::store::lock;
use crate::topic::{Action, TopicRow};
use tidegate_common::sys::fair_share::FairShare;
use tidegate_storage::journal::{Journal, OpenError};

/// The version of the catalog and of the segment files.
pub const VERSION: u32 = 2;

/// Size in bytes at which nothing new may be created. It is enough for about 100,000 topics with a subscription each.
const BYTES_MAX: u64 = 32 << 20;

/// A role may use at most as much of the catalog as remains free.
const SHARE: FairShare = FairShare(1);

/// Estimated size of the row of a topic, subscription or schema, without its name or the schema itself.
const CHARGE_BYTES: usize = 100;

/// Estimated size of a row in the journal, without its names and value.
const ROW_BYTES: usize = 40;

/// The kinds of rows, with the owner and item of their [`Key`]. The names are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// No owner: a ledger ID above those of all deleted topics and lost files.
    NextLedger,
    /// Tenant: its settings, as in the admin API.
    Tenant,
    /// Namespace: its policies, as in the admin API.
    Namespace,
    /// Partitioned topic: its number of partitions.
    Partitions,
    /// Topic or partition: a `TopicRow`.
    Topic,
    /// Topic: its own size limit for messages.
    MessageMax,
    /// Namespace or topic, and role: the permitted actions.
    Grant,
    /// Topic ID and subscription: a `Cursor`.
    Cursor,
    /// Topic and version: the schema in protobuf and Base64.
    Schema,
    /// Topic ID: the topic is deleted, but its files may still exist.
    Trash,
    /// Topic ID and ledger: the bytes of each role that has many in the segment.
    Usage,
    /// No owner: the [`VERSION`].
    Version,
    /// No owner: the number of changes so far, which tells the newer of the two journals.
    Serial,
}

/// The kind, owner and item of a row. The journal stores them as a JSON array.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key(Kind, String, String);

impl Kind {
    pub fn of(self, owner: &str) -> Key {
        self.item(owner, "")
    }

    pub fn item(self, owner: &str, item: &str) -> Key {
        Key(self, owner.to_owned(), item.to_owned())
    }

    /// Fails if `value` is not a row of this kind. The broker would take such a row for a missing one.
    fn check(self, value: &RawValue) -> serde_json::Result<()> {
        fn parse<T: DeserializeOwned>(value: &RawValue) -> serde_json::Result<()> {
            serde_json::from_str::<T>(value.get()).map(drop)
        }
        match self {
            Self::NextLedger | Self::Partitions | Self::MessageMax | Self::Version | Self::Serial => {
                parse::<u64>(value)
            }
            Self::Topic => parse::<TopicRow>(value),
            Self::Grant => parse::<Vec<Action>>(value),
            Self::Cursor => parse::<Cursor>(value),
            Self::Schema => parse::<String>(value),
            Self::Usage => parse::<BTreeMap<String, u64>>(value),
            // These hold any JSON.
            Self::Tenant | Self::Namespace | Self::Trash => Ok(()),
        }
    }
}

/// A row's new value, or `None` to remove the row.
pub type Change = (Key, Option<Box<RawValue>>);

impl Key {
    fn kind(&self) -> Kind {
        self.0
    }

    fn owner(&self) -> &str {
        &self.1
    }

    fn item(&self) -> &str {
        &self.2
    }
    pub fn set(self, value: &impl Serialize) -> Change {
        (self, serde_json::value::to_raw_value(value).ok())
    }

    pub fn remove(self) -> Change {
        (self, None)
    }

    fn bytes(&self, value: &RawValue) -> u64 {
        (ROW_BYTES + self.owner().len() + self.item().len() + value.get().len()) as u64
    }
}

#[derive(Default)]
struct Table {
    rows: BTreeMap<Key, Box<RawValue>>,
    bytes: u64,
    /// The number of each role's [`Kind::Grant`] rows that permit something.
    grants: BTreeMap<String, usize>,
}

impl Table {
    fn apply(&mut self, changes: &[Change]) {
        for (key, value) in changes {
            let old = self.rows.remove(key);
            self.bytes -= old.as_ref().map_or(0, |old| key.bytes(old));
            if key.kind() == Kind::Grant {
                self.count_grant(key.item(), old.as_deref(), value.as_deref());
            }
            if let Some(value) = value {
                self.bytes += key.bytes(value);
                self.rows.insert(key.clone(), value.clone());
            }
        }
    }

    /// Updates the number of grants of `role` for a row that changes from `old` to `new`.
    fn count_grant(&mut self, role: &str, old: Option<&RawValue>, new: Option<&RawValue>) {
        let permits = |row: Option<&RawValue>| usize::from(row.is_some_and(|actions| actions.get() != "[]"));
        let count = self.grants.remove(role).unwrap_or(0) + permits(new) - permits(old);
        if count > 0 {
            self.grants.insert(role.to_owned(), count);
        }
    }

    fn serial(&self) -> u64 {
        self.rows.get(&Kind::Serial.of("")).and_then(|serial| serial.get().parse().ok()).unwrap_or(0)
    }

    /// Returns the changes that turn `other` into this table. The serial number comes last.
    fn changes_since(&self, other: &Self) -> Vec<Change> {
        let removed = other.rows.keys().filter(|key| !self.rows.contains_key(key));
        let mut changes: Vec<Change> = removed.map(|key| key.clone().remove()).collect();
        for (key, value) in &self.rows {
            if other.rows.get(key).is_none_or(|old| old.get() != value.get()) {
                changes.push((key.clone(), Some(value.clone())));
            }
        }
        changes.sort_by_key(|(key, _)| key.kind() == Kind::Serial);
        changes
    }

    /// Returns about `bytes_max` bytes of the rows after `from` as records, and the last key unless the table ends.
    fn live_records(&self, from: Option<&Key>, bytes_max: usize) -> (Vec<Vec<u8>>, Option<Key>) {
        let mut records = Vec::new();
        let mut bytes = 0;
        for (key, value) in self.rows.range((from.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)) {
            records.push(encode(&[(key.clone(), Some(value.clone()))]));
            bytes += key.bytes(value);
            if bytes >= bytes_max as u64 {
                return (records, Some(key.clone()));
            }
        }
        (records, None)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    #[error(transparent)]
    Journal(#[from] OpenError),
    #[error(
        "the broker's catalog in {} has a record that this Tidegate does not know: {reason}; run the Tidegate that \
         wrote it", dir.display()
    )]
    UnknownRecord { dir: PathBuf, reason: serde_json::Error },
    #[error(
        "the broker's files in {} have format version {found}, but this Tidegate reads only {VERSION}; run the \
         Tidegate that wrote them", dir.display()
    )]
    OtherVersion { dir: PathBuf, found: u32 },
}

pub struct Catalog {
    table: Mutex<Table>,
    dirs: [PathBuf; 2],
    /// Locked after `table`, whose lock gives both journals the same order.
    journals: Mutex<[Journal; 2]>,
    /// Locked for writing while a journal is closed for its check.
    is_open: RwLock<bool>,
    /// The bytes that each role has added to the table since the start.
    added_by_role: Mutex<HashMap<String, u64>>,
}

impl Catalog {
    pub fn get<T: DeserializeOwned>(&self, key: &Key) -> Option<T> {
        serde_json::from_str(self.table.lock().rows.get(key)?.get()).ok()
    }

    pub fn contains(&self, key: &Key) -> bool {
        self.table.lock().rows.contains_key(key)
    }

    /// Returns whether `role` has a permission on any namespace or topic.
    pub fn has_grants(&self, role: &str) -> bool {
        self.table.lock().grants.contains_key(role)
    }

    /// Like [`Self::has_grants`], for any role that starts with `prefix`.
    pub fn has_grants_under(&self, prefix: &str) -> bool {
        self.table.lock().grants.range(prefix.to_owned()..).next().is_some_and(|(role, _)| role.starts_with(prefix))
    }

    /// Returns the items of `owner` with their values.
    pub fn items<T: DeserializeOwned>(&self, kind: Kind, owner: &str) -> Vec<(String, T)> {
        let table = self.table.lock();
        let rows = table.rows.range(kind.of(owner)..).take_while(|(key, _)| key.kind() == kind && key.owner() == owner);
        rows.filter_map(|(key, value)| Some((key.item().to_owned(), serde_json::from_str(value.get()).ok()?))).collect()
    }

    /// Returns the owners whose names start with `prefix`.
    pub fn owners(&self, kind: Kind, prefix: &str) -> Vec<String> {
        let table = self.table.lock();
        let keys = table.rows.range(kind.of(prefix)..).map(|(key, _)| key);
        keys.take_while(|key| key.kind() == kind && key.owner().starts_with(prefix))
            .map(|key| key.owner().to_owned())
            .collect()
    }

    /// Returns the changes that remove all rows of `owner` of these kinds.
    pub fn removals(&self, kinds: &[Kind], owner: &str) -> Vec<Change> {
        let items = |kind: &Kind| {
            let items = self.items::<serde::de::IgnoredAny>(*kind, owner);
            items.iter().map(|(item, _)| kind.item(owner, item).remove()).collect::<Vec<_>>()
        };
        kinds.iter().flat_map(items).collect()
    }

    /// Applies `changes` at once. A crash keeps all or none of them, and [`Self::settle`] makes them durable.
    pub fn change(&self, mut changes: Vec<Change>) {
        let mut table = self.table.lock();
        changes.push(Kind::Serial.of("").set(&(table.serial() + 1)));
        table.apply(&changes);
        let record = encode(&changes);
        for journal in self.journals.lock().iter() {
            // If the append fails, the journal is later rewritten from memory. Until then, `settle` returns an error.
            let _ = journal.append(&[&record]);
        }
    }

    /// Like [`Self::change`], for changes that add rows.
    pub fn create(&self, changes: Vec<Change>) -> Result<(), Refusal> {
        if self.table.lock().bytes > BYTES_MAX {
            return Err(Refusal::not_allowed(format!(
                "topics, subscriptions and schemas have reached the broker's limit of {} MiB; delete unused ones",
                BYTES_MAX >> 20
            )));
        }
        self.change(changes);
        Ok(())
    }

    /// Counts a new row with a name or schema of `bytes` against the share of `role`. Fails if that is used up.
    pub fn charge(&self, role: &str, bytes: usize) -> Result<(), Refusal> {
        let total = self.table.lock().bytes;
        let mut roles = lock(&self.added_by_role);
        let added = roles.entry(role.to_owned()).or_default();
        // Deletions are not counted by role, but no role holds more than the total.
        let held = total.min(*added) + (CHARGE_BYTES + bytes) as u64;
        if !SHARE.allows(held, BYTES_MAX.saturating_sub(total)) {
            return Err(Refusal::not_allowed(format!(
                "the role {role} has used its share of the broker's {} MiB for topics, subscriptions and schemas; \
                 delete unused ones",
                BYTES_MAX >> 20
            )));
        }
        *added = held;
        Ok(())
    }

    /// Returns whether usage and the gaps between acknowledgments may be saved. They must not fill the journal.
    pub fn has_room_for_details(&self) -> bool {
        self.table.lock().bytes < BYTES_MAX / 4 * 3
    }
}

fn encode(changes: &[Change]) -> Vec<u8> {
    // Serializing strings and JSON cannot fail.
    serde_json::to_vec(changes).unwrap_or_default()
}
