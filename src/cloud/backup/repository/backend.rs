//! Gives rustic_core the files of one repository, and keeps their second copies.
//!
//! A file's name is the SHA-256 of its content, and every read checks that. The first copy is written first and deleted
//! last. So a missing first copy is damage, while a missing second one may only be unfinished work.
//!
//! rustic_core 0.14 logs some errors and goes on, for example with a snapshot that lacks a file. So the backend keeps
//! the place's first error for [`Backend::run`], and changes nothing after it.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};

use super::{Damage, Place, RepositoryError, Result};

/// The folder with the second copies. restic ignores it.
const COPIES: &str = "copies";

/// Memory for snapshots, indexes and trees, which each round reads.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// A file of the repository, with both of its copies.
#[derive(Clone, Debug)]
pub struct Object {
    /// The path within the repository.
    pub name: String,
    /// The size of one copy.
    pub bytes: u64,
    pub(super) kind: FileType,
    pub(super) id: Id,
    /// The size of each copy that was listed.
    pub(super) first_bytes: Option<u64>,
    pub(super) second_bytes: Option<u64>,
}

pub(super) struct Backend {
    place: Place,
    pub name: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The content of `config`, the only file whose name is no checksum.
    config: Bytes,
    failure: Option<RepositoryError>,
    /// The snapshot that rustic_core takes to be written.
    uncommitted: Option<(Object, Bytes)>,
    damage: BTreeMap<String, (Object, Damage)>,
    /// The files that are known to have a second copy.
    copied: BTreeSet<Id>,
    cache: BTreeMap<Id, Bytes>,
    cache_bytes: usize,
}

enum Condition {
    Intact(Bytes),
    Damaged,
    Missing,
}

impl Object {
    pub(super) fn new(kind: FileType, id: Id) -> Self {
        let hex = id.to_hex();
        let name = match kind {
            FileType::Config => kind.dirname().to_owned(),
            FileType::Pack => format!("{}/{}/{}", kind.dirname(), &hex[..2], hex.as_str()),
            _ => format!("{}/{}", kind.dirname(), hex.as_str()),
        };
        Self { name, bytes: 0, kind, id, first_bytes: None, second_bytes: None }
    }

    pub(super) fn config() -> Self {
        Self::new(FileType::Config, Id::default())
    }
}

impl Backend {
    pub fn new(place: &Place, name: &str) -> Self {
        Self { place: place.clone(), name: name.to_owned(), state: Mutex::default() }
    }

    /// Calls rustic_core. An error of the place wins over whatever the call returns.
    pub fn run<T>(&self, call: impl FnOnce() -> RusticResult<T>) -> Result<T> {
        let result = catch_unwind(AssertUnwindSafe(call));
        if let Some(failure) = self.state.lock().failure.take() {
            return Err(failure);
        }
        match result {
            Ok(result) => result.map_err(|error| RepositoryError::Library { reason: error.display_log() }),
            Err(_) => Err(RepositoryError::Library { reason: "rustic_core has panicked".to_owned() }),
        }
    }

    /// Like [`Self::run`], for a call that only reads. Returns `None` if the content is damaged or missing.
    pub fn try_read<T>(&self, call: impl FnOnce() -> RusticResult<T>) -> Result<Option<T>> {
        self.run(|| Ok(call().ok()))
    }

    pub fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// Returns the copies of `config` that exist, unchecked.
    pub fn read_configs(&self) -> Result<Vec<Vec<u8>>> {
        self.keys(&Object::config().name).iter().filter_map(|key| self.place.read(key).transpose()).collect()
    }

    pub fn set_config(&self, config: Bytes) {
        self.state.lock().config = config;
    }

    pub fn has_config(&self) -> Result<bool> {
        let [first, second] = self.keys(&Object::config().name);
        Ok(self.place.has(&first)? || self.place.has(&second)?)
    }

    /// Returns the files of which any copy exists, sorted by name.
    pub fn objects(&self, kind: FileType) -> Result<Vec<Object>> {
        if kind == FileType::Config {
            return Ok(vec![Object::config()]);
        }
        let [first, second] = self.keys(kind.dirname());
        let first = self.list_folder(&first)?;
        let second = self.list_folder(&second)?;
        let ids: BTreeSet<&Id> = first.keys().chain(second.keys()).collect();
        let describe = |id: &Id| {
            let first_bytes = first.get(id).copied();
            let second_bytes = second.get(id).copied();
            let bytes = first_bytes.max(second_bytes).unwrap_or_default();
            Object { bytes, first_bytes, second_bytes, ..Object::new(kind, *id) }
        };
        Ok(ids.into_iter().map(describe).collect())
    }

    /// Reads both copies, and records any damage. Returns the content if a copy is intact.
    pub fn examine(&self, object: &Object) -> Result<Option<Bytes>> {
        let [first, second] = self.keys(&object.name);
        let first = self.read_copy(object, &first)?;
        let second = self.read_copy(object, &second)?;
        let damaged = match (&first, &second) {
            (Condition::Intact(_), Condition::Damaged) => Some(format!("{COPIES}/{}", object.name)),
            (Condition::Intact(_), _) | (Condition::Missing, Condition::Missing) => None,
            _ => Some(object.name.clone()),
        };
        let content = match (first, second) {
            (Condition::Intact(content), _) | (_, Condition::Intact(content)) => Some(content),
            _ => None,
        };
        let mut state = self.state.lock();
        state.damage.remove(&object.name);
        if let Some(damaged) = damaged {
            let damage = Damage { object: damaged, has_good_copy: content.is_some() };
            state.damage.insert(object.name.clone(), (object.clone(), damage));
        }
        Ok(content)
    }

    pub fn damage(&self) -> Vec<(Object, Damage)> {
        self.state.lock().damage.values().cloned().collect()
    }

    pub fn damage_of(&self, object: &Object) -> Option<Damage> {
        self.state.lock().damage.get(&object.name).map(|(_, damage)| damage.clone())
    }

    pub fn is_lost(&self, object: &Object) -> bool {
        self.damage_of(object).is_some_and(|damage| !damage.has_good_copy)
    }

    /// Replaces a bad copy with the good one, or deletes a file that has none. Returns the damage, if there was any.
    pub fn mend(&self, object: &Object) -> Result<Option<Damage>> {
        let content = self.examine(object)?;
        let Some(damage) = self.damage_of(object) else { return Ok(None) };
        let config = self.state.lock().config.clone();
        match content {
            Some(content) => self.place.write(&format!("{}/{}", self.name, damage.object), &content)?,
            None if object.kind == FileType::Config => self.write_twice(object, &config)?,
            // A network disk that is away can fail every read like a bad sector.
            None if self.examine(&Object::config())?.is_none() => {
                return Err(RepositoryError::Missing { repository: self.location() });
            }
            None => self.delete(object)?,
        }
        self.state.lock().damage.remove(&object.name);
        Ok(Some(damage))
    }

    /// Replaces the knowledge of which files have a second copy.
    pub fn set_copied(&self, listed: &[Object]) {
        let copied = listed.iter().filter(|object| object.second_bytes.is_some());
        self.state.lock().copied = copied.map(|object| object.id).collect();
    }

    /// Writes the second copy if it is missing. Returns `false` if there is nothing intact to copy.
    pub fn ensure_copy(&self, object: &Object) -> Result<bool> {
        if self.state.lock().copied.contains(&object.id) {
            return Ok(true);
        }
        let [_, second] = self.keys(&object.name);
        if !self.place.has(&second)? {
            let Some(content) = self.fetch(object)? else { return Ok(false) };
            self.place.write(&second, &content)?;
        }
        self.state.lock().copied.insert(object.id);
        Ok(true)
    }

    /// Writes the snapshot that rustic_core has made last.
    pub fn commit_snapshot(&self) -> Result<()> {
        let Some((object, content)) = self.state.lock().uncommitted.take() else { return Ok(()) };
        self.write_twice(&object, &content).inspect_err(|_| {
            // The caller takes the snapshot to be absent. If it stays all the same, it is complete.
            let _ = self.delete(&object);
        })
    }

    pub fn delete(&self, object: &Object) -> Result<()> {
        let [first, second] = self.keys(&object.name);
        self.place.delete(&second)?;
        self.place.delete(&first)?;
        let mut state = self.state.lock();
        state.damage.remove(&object.name);
        state.copied.remove(&object.id);
        if let Some(cached) = state.cache.remove(&object.id) {
            state.cache_bytes -= cached.len();
        }
        Ok(())
    }

    /// Deletes the files that a crash has left half written.
    pub fn delete_unfinished(&self) -> Result<()> {
        let listed = self.place.list(&self.name)?;
        listed.iter().filter(|(key, _)| key.ends_with(".new")).try_for_each(|(key, _)| self.place.delete(key))
    }

    /// Returns the keys of the first and the second copy.
    fn keys(&self, name: &str) -> [String; 2] {
        [format!("{}/{name}", self.name), format!("{}/{COPIES}/{name}", self.name)]
    }

    fn list_folder(&self, folder: &str) -> Result<BTreeMap<Id, u64>> {
        let parse = |(key, bytes): (String, u64)| Some((key.rsplit('/').next()?.parse().ok()?, bytes));
        Ok(self.place.list(folder)?.into_iter().filter_map(parse).collect())
    }

    fn read_copy(&self, object: &Object, key: &str) -> Result<Condition> {
        let Some(content) = self.place.read(key)? else { return Ok(Condition::Missing) };
        let is_intact = match object.kind {
            FileType::Config => self.state.lock().config == content,
            _ => id_of(&content) == object.id,
        };
        Ok(if is_intact { Condition::Intact(content.into()) } else { Condition::Damaged })
    }

    /// Reads the second copy only if the first is bad.
    fn fetch(&self, object: &Object) -> Result<Option<Bytes>> {
        if let Some(cached) = self.state.lock().cache.get(&object.id) {
            return Ok(Some(cached.clone()));
        }
        let [first, _] = self.keys(&object.name);
        match self.read_copy(object, &first)? {
            Condition::Intact(content) => Ok(Some(content)),
            _ => self.examine(object),
        }
    }

    fn serve(&self, object: &Object, is_metadata: bool) -> RusticResult<Bytes> {
        let content = self.attempt(|| self.fetch(object)).flatten().ok_or_else(unreadable)?;
        let mut state = self.state.lock();
        let has_capacity = state.cache_bytes + content.len() <= CACHE_BYTES_MAX;
        if is_metadata && has_capacity && state.cache.insert(object.id, content.clone()).is_none() {
            state.cache_bytes += content.len();
        }
        Ok(content)
    }

    fn write_twice(&self, object: &Object, content: &[u8]) -> Result<()> {
        self.keys(&object.name).iter().try_for_each(|key| self.place.write(key, content))
    }

    /// Runs `step` unless the place has failed, and keeps its error.
    fn attempt<T>(&self, step: impl FnOnce() -> Result<T>) -> Option<T> {
        if self.has_failed() {
            return None;
        }
        match step() {
            Ok(value) => Some(value),
            Err(error) => {
                self.state.lock().failure.get_or_insert(error);
                None
            }
        }
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        format!("{}/{}", self.place, self.name)
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let mut objects = self.attempt(|| self.objects(kind)).ok_or_else(unreadable)?;
        objects.retain(|object| kind == FileType::Config || !self.is_lost(object));
        Ok(objects.iter().map(|object| (object.id, object.bytes.try_into().unwrap_or(u32::MAX))).collect())
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        match kind {
            FileType::Config => Ok(self.state.lock().config.clone()),
            _ => self.serve(&Object::new(kind, *id), kind != FileType::Pack),
        }
    }

    /// Reads the whole pack, because only that has a checksum. A pack has one blob of data, or is cached.
    fn read_partial(&self, kind: FileType, id: &Id, is_tree: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        let pack = self.serve(&Object::new(kind, *id), is_tree)?;
        let part = pack.get(offset as usize..).and_then(|rest| rest.get(..length as usize));
        Ok(pack.slice_ref(part.ok_or_else(unreadable)?))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        Object::new(kind, *id).name
    }
}

/// No change returns an error, so that rustic_core's threads have all finished when its call returns.
impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, is_tree: bool, content: BytesList) -> RusticResult<()> {
        let object = Object::new(kind, *id);
        let content = content.slice().concat();
        match kind {
            FileType::Snapshot => self.state.lock().uncommitted = Some((object, content.into())),
            FileType::Pack if !is_tree => {
                let [first, _] = self.keys(&object.name);
                self.attempt(|| self.place.write(&first, &content));
            }
            _ => {
                self.attempt(|| self.write_twice(&object, &content));
            }
        }
        Ok(())
    }

    fn remove(&self, kind: FileType, id: &Id, _is_cacheable: bool) -> RusticResult<()> {
        self.attempt(|| self.delete(&Object::new(kind, *id)));
        Ok(())
    }
}

pub(super) fn id_of(content: &[u8]) -> Id {
    Id::new(digest(&SHA256, content).as_ref().try_into().unwrap_or_default())
}

fn unreadable() -> Box<RusticError> {
    RusticError::new(ErrorKind::Backend, "a file cannot be read")
}
