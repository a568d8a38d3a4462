//! Checks and repairs a repository, and deletes what no snapshot needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use rustic_core::jiff::Span;
use rustic_core::repofile::{BlobType, IndexFile, IndexPack};
use rustic_core::{FileType, Id, KeyOptions, LimitOption, PruneOptions, RepairIndexOptions};

use super::{Damage, Object, Repository, Result, Snapshot, VITAL_GROUP};

/// In the order of their names.
const KINDS: [FileType; 5] = [FileType::Config, FileType::Pack, FileType::Index, FileType::Key, FileType::Snapshot];

/// A minimum age that every pack has, even one that a wrong clock has dated in the future.
const ANY_AGE_YEARS: i64 = -5000;

/// Number of repairs that wait for [`Repository::repair`]. The log has all of them.
const REPAIRS_MAX: usize = 1000;

/// The packs that the snapshots need.
#[derive(Default)]
struct Usage {
    packs: BTreeMap<Id, UsedPack>,
    /// Whether a snapshot or a tree cannot be read, so that unknown packs may be needed too.
    lacks_trees: bool,
    /// Whether the index lacks a blob of a file.
    lacks_data: bool,
}

struct UsedPack {
    bytes: u64,
    needs_copy: bool,
}

impl Repository {
    /// Returns all files of the repository, sorted by name.
    pub fn objects(&self) -> Result<Vec<Object>> {
        self.ensure_present()?;
        let mut objects = Vec::new();
        for kind in KINDS {
            objects.extend(self.backend.objects(kind)?);
        }
        Ok(objects)
    }

    /// Reads each copy of `object`. A file that was deleted since the listing counts as intact.
    pub fn check(&self, object: &Object) -> Result<Option<Damage>> {
        self.backend.examine(object)?;
        Ok(self.backend.damage_of(object))
    }

    /// Returns the damage that this handle has met, and has not repaired.
    pub fn damage(&self) -> Vec<Damage> {
        self.backend.damage().into_iter().map(|(_, damage)| damage).collect()
    }

    /// Repairs [`Self::damage`] and all that a listing shows. Also returns what writing and pruning have repaired.
    ///
    /// Data without a good copy is dropped. The next snapshot stores it again, which also heals the older ones.
    pub fn repair(&self) -> Result<Vec<Damage>> {
        self.reconcile()?;
        Ok(self.repairs.lock().drain(..).collect())
    }

    /// Deletes `snapshots`, but not yet their data. This needs no free space.
    pub fn forget(&self, snapshots: &[Snapshot]) -> Result<()> {
        self.ensure_writable()?;
        snapshots.iter().try_for_each(|snapshot| self.backend.delete(&Object::new(FileType::Snapshot, snapshot.file)))
    }

    /// Marks the data that no snapshot needs, and deletes the data that the call before has marked.
    ///
    /// The time between two calls is what a reader of a forgotten snapshot has to finish.
    pub fn prune(&self) -> Result<()> {
        let usage = self.reconcile()?;
        if usage.lacks_trees || usage.lacks_data {
            // rustic_core refuses to prune until the last snapshot with a lost file is forgotten.
            return self.free_space();
        }
        self.backend.delete_unfinished()?;
        let options = PruneOptions::default()
            .keep_pack(Span::new().years(ANY_AGE_YEARS))
            .keep_marked(Span::new().years(ANY_AGE_YEARS))
            .repack_cacheable_only(true)
            .max_repack(LimitOption::Unlimited)
            .no_resize(true);
        let pruned = self.backend.run(|| self.library.prune(&options, self.library.prune_plan(&options)?));
        self.is_consistent.store(pruned.is_ok(), Ordering::Relaxed);
        pruned
    }

    /// Deletes the data that no snapshot needs at once. Unlike rustic_core, it does so before it writes a new index.
    pub fn free_space(&self) -> Result<()> {
        self.ensure_writable()?;
        self.backend.delete_unfinished()?;
        let mut usage = self.usage()?;
        if usage.lacks_trees {
            usage = self.reconcile()?;
        }
        self.is_consistent.store(false, Ordering::Relaxed);
        for pack in self.backend.objects(FileType::Pack)? {
            if !usage.packs.contains_key(&pack.id) {
                self.backend.delete(&pack)?;
            }
        }
        self.reconcile().map(drop)
    }

    /// Repairs the repository if this handle is new, has failed, or has met damage.
    pub(super) fn ensure_consistent(&self) -> Result<()> {
        if !self.is_consistent.load(Ordering::Relaxed) || !self.damage().is_empty() {
            self.reconcile()?;
        }
        Ok(())
    }

    /// Visits the packs of each readable index file, except those that are marked for deletion.
    pub(super) fn for_each_pack(&self, mut visit: impl FnMut(&IndexPack) -> Result<()>) -> Result<()> {
        for object in self.backend.objects(FileType::Index)? {
            if let Some(file) = self.backend.try_read(|| self.library.get_file::<IndexFile>(&object.id.into()))? {
                file.packs.iter().try_for_each(&mut visit)?;
            }
        }
        Ok(())
    }

    /// Mends the files, makes the index list exactly the packs that exist, and writes the missing second copies.
    fn reconcile(&self) -> Result<Usage> {
        let password = self.ensure_writable()?;
        self.is_consistent.store(false, Ordering::Relaxed);
        self.mend_files()?;
        self.backend.run(|| self.library.repair_index(&RepairIndexOptions::default(), false))?;
        if self.backend.objects(FileType::Key)?.is_empty() {
            // The key file is plain text, and so tells the name of a repository whose folder was renamed.
            let options = KeyOptions::default().hostname(password.repository().to_owned());
            self.backend.run(|| self.library.add_key(password.as_str(), &options))?;
        }
        let usage = self.usage()?;
        let objects = self.objects()?;
        self.backend.set_copied(&objects);
        for object in &objects {
            if object.kind != FileType::Pack || usage.packs.get(&object.id).is_some_and(|pack| pack.needs_copy) {
                self.backend.ensure_copy(object)?;
            }
        }
        self.is_consistent.store(true, Ordering::Relaxed);
        Ok(usage)
    }

    fn mend_files(&self) -> Result<()> {
        let mut expected = self.usage()?.packs;
        for object in self.objects()? {
            let bytes = expected.remove(&object.id).map_or(object.bytes, |pack| pack.bytes);
            if object.first_bytes != Some(bytes) || object.second_bytes.is_some_and(|second| second != bytes) {
                self.backend.examine(&object)?;
            }
        }
        for (object, _) in self.backend.damage() {
            if let Some(damage) = self.backend.mend(&object)? {
                self.record_repair(damage);
            }
        }
        for id in expected.into_keys() {
            self.record_repair(Damage { object: Object::new(FileType::Pack, id).name, has_good_copy: false });
        }
        Ok(())
    }

    fn record_repair(&self, damage: Damage) {
        let mut repairs = self.repairs.lock();
        if repairs.contains(&damage) {
            return;
        }
        let Damage { object, has_good_copy } = &damage;
        tracing::warn!(object, has_good_copy, "a file of the backup is damaged or gone; copying its content again");
        if repairs.len() == REPAIRS_MAX {
            repairs.pop_front();
        }
        repairs.push_back(damage);
    }

    fn usage(&self) -> Result<Usage> {
        let snapshots = self.snapshots()?;
        let index = self.index()?;
        let has_lost_index = self.backend.objects(FileType::Index)?.iter().any(|file| self.backend.is_lost(file));
        let mut usage = Usage { lacks_trees: has_lost_index || !snapshots.damaged.is_empty(), ..Usage::default() };
        let mut pending: Vec<_> = snapshots.intact.iter().map(|kept| kept.tree).chain(snapshots.foreign).collect();
        let mut trees = BTreeSet::<Id>::new();
        let mut data = BTreeSet::<Id>::new();
        let mut vital = BTreeSet::<Id>::new();
        while let Some(id) = pending.pop() {
            if !trees.insert(*id) {
                continue;
            }
            let tree = self.backend.try_read(|| index.library.get_tree(&id))?;
            usage.lacks_trees |= tree.is_none();
            for node in tree.unwrap_or_default().nodes {
                pending.extend(node.subtree);
                for blob in node.content.iter().flatten() {
                    usage.lacks_data |= index.library.get_index_entry(blob).is_err();
                    data.insert(**blob);
                    if node.meta.group.as_deref() == Some(VITAL_GROUP) {
                        vital.insert(**blob);
                    }
                }
            }
        }
        self.for_each_pack(|pack| {
            let has_any = |ids: &BTreeSet<Id>| pack.blobs.iter().any(|blob| ids.contains(&blob.id));
            if has_any(&trees) || has_any(&data) {
                let needs_copy = pack.blob_type() == BlobType::Tree || has_any(&vital);
                usage.packs.insert(*pack.id, UsedPack { bytes: pack.pack_size().into(), needs_copy });
            }
            Ok(())
        })?;
        // A disk that was unmounted meanwhile would make everything look unused.
        self.ensure_present()?;
        Ok(usage)
    }
}
