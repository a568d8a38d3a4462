//! Adds the topics that hold the fleet's state to a snapshot. Every function blocks.
//!
//! A copy only grows, so an entry that the broker loses later stays in it. Only a topic whose entries expire is copied
//! anew now and then, and only while it has no hole.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::BackupError;
use super::draft::{DATA_MODE, Draft, SMALL_PIECES_MAX};
use super::lane_copy::part_of;
use super::repository::{Entry, Repository, Source};
use super::snapshot::{self, TopicCopy};
use super::topics::put_entry;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::files;
use tidegate_pulsar::admin::encode;
use tidegate_pulsar::names::{self, Shard};
use tidegate_pulsar::wire::Payload;
use tidegate_store::checkpoint::fingerprint;
use tidegate_store::stored::FileError;
use tidegate_topics::{Cluster, Continuity, EntryId, RawEntry, Start, TopicRange};

/// A piece ends with the entry that reaches this size.
const PIECE_BYTES: usize = 4 << 20;

/// The file in `cloud.data_dir` where full pieces wait for the snapshot. It loses its name as soon as it is open.
const SPOOL_FILE: &str = "backup.spool";

struct TopicCopier<'c, 'p> {
    cluster: Cluster,
    runtime: &'c Handle,
    repository: &'c Repository,
    draft: &'c mut Draft<'p>,
    /// The topics that never lose an entry.
    permanent: [String; 4],
    spool_path: PathBuf,
    spool: Option<Arc<File>>,
}

/// The copy of one topic while it is written.
struct OpenCopy {
    path: String,
    copy: TopicCopy,
    piece: Vec<u8>,
}

/// The result of reading a whole topic.
#[derive(Default)]
struct Survey {
    /// The position and the fingerprint of the entry with which the copy ends.
    last: Option<(EntryId, u32)>,
    has_hole: bool,
}

pub fn add_all(
    draft: &mut Draft<'_>,
    config: &CloudConfig,
    runtime: &Handle,
    repository: &Repository,
) -> Result<(), BackupError> {
    let admin = config.pulsar.admin_client()?;
    let tenant = &config.pulsar.tenant;
    let catalog = names::catalog_topic(tenant);
    let permanent =
        [names::keys_topic(tenant), names::descriptions_topic(tenant), names::documents_topic(tenant), catalog.clone()];
    let cluster = Cluster::of(&config.pulsar)?;
    let spool_path = config.cloud.data_dir.join(SPOOL_FILE);
    let mut copier = TopicCopier { cluster, runtime, repository, draft, permanent, spool_path, spool: None };
    // A topic comes before those that it refers to, so that those have all that it needs.
    for topic in names::fleet_topics(tenant) {
        copier.add(&topic)?;
    }

    // A pack is complete before the catalog lists it, and then never changes.
    let has_new_catalog = copier.draft.description.topics.get(&catalog) != copier.known(&catalog).as_ref();
    let listed: BTreeSet<String> =
        admin.get(&format!("persistent/{}/{}", encode(tenant), names::MODELS))?.unwrap_or_default();
    for topic in listed.into_iter().filter(|topic| names::is_pack_topic(topic)) {
        match copier.known(&topic) {
            Some(known) if !has_new_catalog => {
                copier.draft.keep_all(&snapshot::pieces_prefix(&snapshot::topic_path(&topic)));
                copier.draft.description.topics.insert(topic, known);
            }
            _ => copier.add(&topic)?,
        }
    }
    let namespaces: Option<Vec<String>> = admin.get(&format!("namespaces/{}", encode(tenant)))?;
    copier.draft.description.last_shard = Shard::last_in(&namespaces.unwrap_or_default());
    Ok(())
}

impl TopicCopier<'_, '_> {
    /// Returns the last copy, if the repository still has all of it.
    fn known(&self, topic: &str) -> Option<TopicCopy> {
        let parent = self.draft.parent;
        let bytes: u64 = parent.pieces(&snapshot::topic_path(topic)).iter().map(|piece| piece.bytes).sum();
        parent.description.topics.get(topic).filter(|copy| copy.bytes == bytes).cloned()
    }

    fn add(&mut self, topic: &str) -> Result<(), BackupError> {
        let path = snapshot::topic_path(topic);
        let pieces = self.draft.parent.pieces(&path);
        let mut copy = self.known(topic).unwrap_or_default();
        let is_scattered = pieces.len() > SMALL_PIECES_MAX + copy.bytes as usize / PIECE_BYTES;
        if is_scattered && !self.is_permanent(topic) && !self.survey(topic, &copy)?.has_hole {
            copy = TopicCopy::default();
        }
        let mut range = self.open_after(topic, &mut copy)?;
        let mut open = OpenCopy { path, copy, piece: Vec::new() };
        if open.copy.bytes > 0 && is_scattered {
            open.copy.bytes = 0;
            for piece in pieces {
                self.repository.read(piece, &mut open.piece)?;
                self.spool_if_full(&mut open)?;
            }
        } else if open.copy.bytes > 0 {
            self.draft.keep_all(&snapshot::pieces_prefix(&open.path));
        }
        while let Some((position, entry)) = self.next(&mut range)? {
            // The readers of the fleet's state report a hole.
            let Ok(entry) = entry else { continue };
            open.copy.last = Some((position, fingerprint(&entry)));
            open.copy.last_hash = hash(&entry);
            put_entry(&entry, &mut open.piece);
            self.spool_if_full(&mut open)?;
        }
        if !open.piece.is_empty() {
            let source = Source::Bytes(open.piece.clone().into());
            self.end_piece(&mut open, source);
        }
        self.draft.description.topics.insert(topic.to_owned(), open.copy);
        Ok(())
    }

    /// Returns the entries that `copy` lacks. Empties `copy` if its end has expired.
    fn open_after(&self, topic: &str, copy: &mut TopicCopy) -> Result<TopicRange, BackupError> {
        let Some((position, known)) = copy.last else { return self.open(topic, Start::First) };
        let mut range = self.open(topic, Start::At(position))?;
        if let Some((found, entry)) = self.next(&mut range)?
            && found == position
            && entry.ok().is_none_or(|entry| fingerprint(&entry) == known)
        {
            return Ok(range);
        }
        // The entries have other positions after a move to another broker.
        copy.last = self.survey(topic, copy)?.last;
        if let Some((position, _)) = copy.last {
            range = self.open(topic, Start::At(position))?;
            self.next(&mut range)?;
            return Ok(range);
        }
        if self.is_permanent(topic) {
            return Err(BackupError::WentBack { what: topic.to_owned() });
        }
        *copy = TopicCopy::default();
        self.open(topic, Start::First)
    }

    fn survey(&self, topic: &str, copy: &TopicCopy) -> Result<Survey, BackupError> {
        let mut range = self.open(topic, Start::First)?;
        let mut survey = Survey::default();
        let mut continuity = Continuity::default();
        let mut previous = None;
        while let Some((position, entry)) = self.next(&mut range)? {
            survey.has_hole |= entry.is_err() || previous.is_some_and(|previous| position.skipped_since(previous) > 0);
            previous = Some(position);
            let Ok(entry) = entry else { continue };
            survey.has_hole |= continuity.lost_before(&entry.metadata) > 0;
            if hash(&entry) == copy.last_hash {
                survey.last = Some((position, fingerprint(&entry)));
            }
        }
        Ok(survey)
    }

    /// Moves a full piece to the disk, because a topic can be larger than the memory.
    fn spool_if_full(&mut self, open: &mut OpenCopy) -> Result<(), FileError> {
        if open.piece.len() >= PIECE_BYTES {
            let source = self.spool(&open.piece).map_err(FileError::at(&self.spool_path))?;
            self.end_piece(open, source);
        }
        Ok(())
    }

    fn spool(&mut self, piece: &[u8]) -> io::Result<Source> {
        let mut file = if let Some(file) = &self.spool {
            file.clone()
        } else {
            files::remove_if_exists(&self.spool_path)?;
            let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&self.spool_path)?;
            files::remove_if_exists(&self.spool_path)?;
            self.spool.insert(Arc::new(file)).clone()
        };
        let offset = file.stream_position()?;
        file.write_all(piece)?;
        Ok(part_of(file, offset..offset + piece.len() as u64))
    }

    fn end_piece(&mut self, open: &mut OpenCopy, source: Source) {
        let path = snapshot::piece_path(&open.path, open.copy.bytes);
        self.draft.add(Entry { path, mode: DATA_MODE, modified_ms: None, is_vital: true, source });
        open.copy.bytes += open.piece.len() as u64;
        open.piece.clear();
    }

    fn is_permanent(&self, topic: &str) -> bool {
        self.permanent.iter().any(|permanent| permanent == topic)
    }

    fn open(&self, topic: &str, start: Start) -> Result<TopicRange, BackupError> {
        Ok(self.runtime.block_on(TopicRange::open(&self.cluster, topic, start))?)
    }

    fn next(&self, range: &mut TopicRange) -> Result<Option<RawEntry>, BackupError> {
        Ok(self.runtime.block_on(range.next())?)
    }
}

fn hash(entry: &Payload) -> String {
    let id = entry.metadata.properties.iter().find(|property| property.key == "tg_id");
    let id = id.map_or("", |property| property.value.as_str());
    blake3::Hasher::new().update(id.as_bytes()).update(&entry.data).finalize().to_string()
}
