//! Simulates a disk in memory. After a power loss, unsynced writes survive in any part and any order.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Component, Path};
use std::sync::Arc;

use crate::store::Disk;
use parking_lot::{Mutex, MutexGuard};

/// A write that is not durable yet.
#[derive(Clone, Debug)]
enum Write {
    Bytes(u64, Vec<u8>),
    Length(u64),
}

#[derive(Clone, Debug)]
enum Entry {
    Put(String, usize),
    Gone(String),
    Renamed(String, String),
}

#[derive(Clone, Debug)]
enum Object {
    File { now: Vec<u8>, durable: Vec<u8>, pending: Vec<Write>, since_ms: i64 },
    Dir { now: BTreeMap<String, usize>, durable: BTreeMap<String, usize>, pending: Vec<Entry> },
    Link(String),
}

/// A fault injected at a later disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    /// The process is killed or the power fails.
    Stop,
    /// One operation fails. A failed sync never persists its data, although readers still see it.
    Refuse,
}

/// An injected bug that turns one kind of call into a no-op.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    Nothing,
    NoSync,
    NoDirSync,
    NoForget,
}

#[derive(Default)]
struct SimState {
    planted: Option<Planted>,
    objects: Vec<Object>,
    fault: Option<(u64, InjectedFault)>,
    stopped: bool,
    changes: u64,
    refused_sync: bool,
}

#[derive(Clone, Default)]
pub struct Sim(Arc<Mutex<SimState>>);

impl Sim {
    pub fn new() -> Self {
        let sim = Self::default();
        sim.lock().objects.push(empty_dir());
        sim
    }

    pub fn plant(&self, planted: Planted) {
        self.lock().planted = Some(planted);
    }

    /// Schedules `fault` after `changes` more operations.
    pub fn fail(&self, changes: u64, fault: InjectedFault) {
        let mut state = self.lock();
        state.fault = Some((state.changes + changes, fault));
    }

    /// Returns whether the scheduled fault has occurred.
    pub fn has_failed(&self) -> bool {
        self.lock().fault.is_none()
    }

    /// Returns whether a file sync has failed since the last call.
    pub fn has_refused_a_sync(&self) -> bool {
        std::mem::take(&mut self.lock().refused_sync)
    }

    /// Restarts the machine. After a power loss, `luck` decides which unsynced writes survive.
    pub fn start(&self, power_cut: bool, luck: &mut dyn FnMut() -> u64) {
        let mut state = self.lock();
        (state.fault, state.stopped) = (None, false);
        if power_cut {
            state.objects.iter_mut().for_each(|object| cut(object, luck));
        }
    }

    /// Returns the total size of all reachable files.
    pub fn bytes(&self) -> u64 {
        let state = self.lock();
        let (mut bytes, mut open) = (0, vec![0]);
        while let Some(object) = open.pop() {
            match &state.objects[object] {
                Object::File { now, .. } => bytes += now.len() as u64,
                Object::Dir { now, .. } => open.extend(now.values()),
                Object::Link(_) => {}
            }
        }
        bytes
    }

    /// Flips a stored bit, as a failing disk does.
    pub fn damage(&self, path: &Path, at: usize) {
        let mut state = self.lock();
        let object = find(&state, path).unwrap();
        let Object::File { now, durable, .. } = &mut state.objects[object] else { panic!("a file") };
        for bytes in [now, durable] {
            let at = at % bytes.len().max(1);
            bytes[at] ^= 4;
        }
    }

    /// Reads a file and follows symlinks, as any program would.
    pub fn look(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.lock();
        let Object::File { now, .. } = &state.objects[find(&state, path)?] else {
            return Err(ErrorKind::IsADirectory.into());
        };
        Ok(now.clone())
    }

    fn lock(&self) -> MutexGuard<'_, SimState> {
        self.0.lock()
    }

    /// Locks the state for one more operation, which may hit the scheduled fault.
    fn change(&self) -> io::Result<MutexGuard<'_, SimState>> {
        let mut state = self.lock();
        if state.stopped {
            return Err(io::Error::other("the machine has stopped"));
        }
        state.changes += 1;
        if let Some((_, fault)) = state.fault.filter(|(at, _)| state.changes > *at) {
            state.fault = None;
            state.stopped = fault == InjectedFault::Stop;
            return Err(io::Error::other(format!("the test's {fault:?}")));
        }
        Ok(state)
    }

    fn change_dir(&self, path: &Path, entry: impl FnOnce(&mut SimState, &str) -> io::Result<Entry>) -> io::Result<()> {
        let mut state = self.change()?;
        let name = name(path);
        let entry = entry(&mut state, &name)?;
        let parent = find(&state, path.parent().unwrap())?;
        let Object::Dir { now, pending, .. } = &mut state.objects[parent] else {
            return Err(ErrorKind::NotADirectory.into());
        };
        apply_entry(now, &entry);
        pending.push(entry);
        Ok(())
    }
}

fn empty_dir() -> Object {
    Object::Dir { now: BTreeMap::new(), durable: BTreeMap::new(), pending: Vec::new() }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().to_owned()
}

/// Resolves a path to its object, following symlinks except in the last component.
fn find_last(state: &SimState, path: &Path) -> io::Result<usize> {
    let mut at = 0;
    let parts = path.components().filter_map(|part| match part {
        Component::Normal(name) => name.to_str(),
        _ => None,
    });
    let mut parent = 0;
    for part in parts {
        if let Object::Link(target) = &state.objects[at] {
            at = child(state, parent, target)?;
        }
        (parent, at) = (at, child(state, at, part)?);
    }
    Ok(at)
}

fn find(state: &SimState, path: &Path) -> io::Result<usize> {
    let found = find_last(state, path)?;
    match &state.objects[found] {
        Object::Link(_) => Err(ErrorKind::NotFound.into()),
        _ => Ok(found),
    }
}

fn child(state: &SimState, dir: usize, name: &str) -> io::Result<usize> {
    match &state.objects[dir] {
        Object::Dir { now, .. } => now.get(name).copied().ok_or(ErrorKind::NotFound.into()),
        _ => Err(ErrorKind::NotADirectory.into()),
    }
}

fn apply_entry(names: &mut BTreeMap<String, usize>, entry: &Entry) {
    match entry {
        Entry::Put(name, object) => drop(names.insert(name.clone(), *object)),
        Entry::Gone(name) => drop(names.remove(name)),
        Entry::Renamed(from, to) => {
            if let Some(object) = names.remove(from) {
                names.insert(to.clone(), object);
            }
        }
    }
}

fn apply_write(bytes: &mut Vec<u8>, write: &Write) {
    match write {
        Write::Length(length) => bytes.resize(*length as usize, 0),
        Write::Bytes(offset, new) => {
            let end = *offset as usize + new.len();
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[*offset as usize..end].copy_from_slice(new);
        }
    }
}

/// Applies a power loss to `object`.
fn cut(object: &mut Object, luck: &mut dyn FnMut() -> u64) {
    match object {
        Object::File { now, durable, pending, .. } => {
            if !luck().is_multiple_of(4) {
                // Writes land in any order, each complete, torn or lost.
                let mut writes = std::mem::take(pending);
                while !writes.is_empty() {
                    let mut write = writes.remove(luck() as usize % writes.len());
                    let kept = luck();
                    if let Write::Bytes(_, bytes) = &mut write
                        && kept.is_multiple_of(3)
                    {
                        bytes.truncate(luck() as usize % (bytes.len() + 1));
                    }
                    if kept % 3 < 2 {
                        apply_write(durable, &write);
                    }
                }
            }
            pending.clear();
            now.clone_from(durable);
        }
        Object::Dir { now, durable, pending } => {
            let all = luck() % 3;
            for entry in std::mem::take(pending) {
                if all == 0 || (all == 1 && luck().is_multiple_of(2)) {
                    apply_entry(durable, &entry);
                }
            }
            now.clone_from(durable);
        }
        Object::Link(_) => {}
    }
}

impl Disk for Sim {
    type File = usize;

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.lock();
        match &state.objects[find(&state, dir)?] {
            Object::Dir { now, .. } => Ok(now.keys().cloned().collect()),
            _ => Err(ErrorKind::NotADirectory.into()),
        }
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if self.names(dir).is_ok() {
            return Ok(());
        }
        self.change_dir(dir, |state, name| {
            state.objects.push(empty_dir());
            Ok(Entry::Put(name.to_owned(), state.objects.len() - 1))
        })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.change()?;
        if state.planted == Some(Planted::NoDirSync) {
            return Ok(());
        }
        let object = find(&state, dir)?;
        let Object::Dir { durable, pending, .. } = &mut state.objects[object] else {
            return Err(ErrorKind::NotADirectory.into());
        };
        std::mem::take(pending).iter().for_each(|entry| apply_entry(durable, entry));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_eq!(from.parent(), to.parent(), "names move within a directory only");
        self.change_dir(to, |state, name| {
            let object = find_last(state, from)?;
            if let (Object::Dir { .. }, Ok(there)) = (&state.objects[object], find(state, to))
                && let Object::Dir { now, .. } = &state.objects[there]
                && !now.is_empty()
            {
                return Err(ErrorKind::DirectoryNotEmpty.into());
            }
            Ok(Entry::Renamed(self::name(from), name.to_owned()))
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.change_dir(path, |state, name| {
            find_last(state, path)?;
            Ok(Entry::Gone(name.to_owned()))
        })
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.change_dir(dir, |state, name| match &state.objects[find(state, dir)?] {
            Object::Dir { now, .. } if now.is_empty() => Ok(Entry::Gone(name.to_owned())),
            _ => Err(ErrorKind::DirectoryNotEmpty.into()),
        })
    }

    fn symlink(&self, target: &str, link: &Path) -> io::Result<()> {
        self.change_dir(link, |state, name| {
            if find_last(state, link).is_ok() {
                return Err(ErrorKind::AlreadyExists.into());
            }
            state.objects.push(Object::Link(target.to_owned()));
            Ok(Entry::Put(name.to_owned(), state.objects.len() - 1))
        })
    }

    fn read_link(&self, link: &Path) -> io::Result<String> {
        let state = self.lock();
        match &state.objects[find_last(&state, link)?] {
            Object::Link(target) => Ok(target.clone()),
            _ => Err(ErrorKind::InvalidInput.into()),
        }
    }

    fn create(&self, path: &Path) -> io::Result<usize> {
        let mut made = 0;
        self.change_dir(path, |state, name| {
            // Replace the old file immediately, which is the worst ordering of truncation and directory update.
            let since_ms = state.changes as i64;
            state.objects.push(Object::File { now: Vec::new(), durable: Vec::new(), pending: Vec::new(), since_ms });
            made = state.objects.len() - 1;
            Ok(Entry::Put(name.to_owned(), made))
        })?;
        Ok(made)
    }

    fn open(&self, path: &Path) -> io::Result<usize> {
        let state = self.lock();
        find(&state, path)
    }

    fn open_to_write(&self, path: &Path) -> io::Result<usize> {
        self.open(path)
    }

    fn length(&self, file: &usize) -> io::Result<u64> {
        match &self.lock().objects[*file] {
            Object::File { now, .. } => Ok(now.len() as u64),
            _ => Ok(0),
        }
    }

    fn allocate(&self, file: &usize, bytes: u64) -> io::Result<()> {
        self.write(*file, Write::Length(bytes))
    }

    fn read_at(&self, file: &usize, offset: u64, to: &mut [u8]) -> io::Result<()> {
        let state = self.lock();
        let Object::File { now, .. } = &state.objects[*file] else { return Err(ErrorKind::IsADirectory.into()) };
        let from = now.get(offset as usize..).and_then(|rest| rest.get(..to.len()));
        to.copy_from_slice(from.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, file: &usize, offset: u64, from: &[u8]) -> io::Result<()> {
        self.write(*file, Write::Bytes(offset, from.to_vec()))
    }

    fn sync(&self, file: &usize) -> io::Result<()> {
        let mut state = match self.change() {
            Ok(state) if state.planted == Some(Planted::NoSync) => return Ok(()),
            Ok(state) => state,
            Err(e) => {
                let mut state = self.lock();
                if !state.stopped {
                    state.refused_sync = true;
                    let Object::File { pending, .. } = &mut state.objects[*file] else { return Err(e) };
                    pending.clear();
                }
                return Err(e);
            }
        };
        let Object::File { durable, pending, .. } = &mut state.objects[*file] else {
            return Err(ErrorKind::InvalidInput.into());
        };
        std::mem::take(pending).iter().for_each(|write| apply_write(durable, write));
        Ok(())
    }

    fn drop_cache(&self, file: &usize) -> io::Result<()> {
        let mut state = self.lock();
        let planted = state.planted == Some(Planted::NoForget);
        let Object::File { now, durable, pending, .. } = &mut state.objects[*file] else { return Ok(()) };
        if planted {
            return Ok(());
        }
        now.clone_from(durable);
        pending.iter().for_each(|write| apply_write(now, write));
        Ok(())
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        let state = self.lock();
        match &state.objects[find(&state, path)?] {
            Object::File { since_ms, .. } => Ok(*since_ms),
            _ => Ok(0),
        }
    }
}

impl Sim {
    fn write(&self, file: usize, write: Write) -> io::Result<()> {
        let mut state = self.change()?;
        let Object::File { now, pending, .. } = &mut state.objects[file] else {
            return Err(ErrorKind::InvalidInput.into());
        };
        apply_write(now, &write);
        pending.push(write);
        Ok(())
    }
}
