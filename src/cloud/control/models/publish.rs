//! Publishes a model file from the local disk: writes its pack and adds the version to the catalog.
//!
//! A *pack* is the topic of one version: a header, then the chunks of the file that it cannot reuse from earlier
//! versions.

use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::catalog::{CatalogEventKind, CatalogRejection, Event, Pack, Version};
use super::catalog_topic::{CatalogTopic, PublishProgress};
use super::metrics::CatalogMetrics;
use super::resume::{PackResumer, PartialPack, ResumeError};
use super::{PublishError, format, packs};
use crate::topics::{ControlTopics, Replica, Trust};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_fleet::chunks::{self, ChunkSizes, ChunkedFile, FileChunk};
use tidegate_fleet::delta::PackLayout;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::{Format, Manifest, SignedManifest};
use tidegate_fleet::pack::{self, PIECE_BYTES_MAX};
use tidegate_pulsar::names;
use tidegate_topics::{Entry, OutgoingMessage, PipelinedWriter, read_all};

/// Maximum number of earlier model versions that a new version can reuse chunks from, not counting its parent.
///
/// Each one requires reading a header from Pulsar. More would not help, because a gateway keeps only the last one or
/// two versions.
const DELTA_BASES_MAX: usize = 8;

/// Maximum number of compressed messages queued for sending. Together they take at most 2 MiB.
const AHEAD: usize = 8;

/// Number of messages that the broker may send ahead when the stored part of a pack is read.
const PERMITS: u32 = 64;

/// Number of locks that prevent concurrent publishing of the same model.
///
/// A hash of the model name selects the lock, so up to this many models can be published in parallel.
const PUBLISH_LOCKS: usize = 16;

#[derive(Debug)]
pub struct PublishResult {
    pub version: Version,
    /// Whether the same version had already been published.
    pub already_published: bool,
}

/// The service that turns a verified file into a published version.
pub struct Publisher {
    pub(super) replica: Arc<Replica>,
    trust: Arc<Trust>,
    catalog: Arc<CatalogTopic>,
    pub(super) config: tidegate_cloud_config::Models,
    /// The directory for the unnamed files that hold models while they are verified.
    pub(super) data_dir: PathBuf,
    pub(super) metrics: CatalogMetrics,
    locks: [tokio::sync::Mutex<()>; PUBLISH_LOCKS],
}

impl Publisher {
    pub(super) fn new(
        topics: &ControlTopics,
        catalog: Arc<CatalogTopic>,
        config: &CloudConfig,
        metrics: &Metrics,
    ) -> Self {
        Self {
            replica: topics.replica.clone(),
            trust: topics.trust.clone(),
            catalog,
            config: config.models.clone(),
            data_dir: config.cloud.data_dir.clone(),
            metrics: CatalogMetrics::new(metrics),
            locks: [const { tokio::sync::Mutex::const_new(()) }; PUBLISH_LOCKS],
        }
    }

    /// Verifies a manifest before its file is read. Also returns the existing version if the same one is already
    /// published.
    pub(super) fn check_manifest(
        &self,
        manifest: &[u8],
    ) -> Result<(SignedManifest, Option<PublishResult>), PublishError> {
        self.catalog.require_read()?;
        let trust = self.trust.keys();
        let signed = SignedManifest::verify(manifest, &trust)?;
        let Manifest { name, version, size, .. } = signed.manifest();
        if *size > self.config.max_bytes {
            return Err(PublishError::TooLarge { size: *size, max: self.config.max_bytes });
        }
        let existing = self.published(&signed)?;
        if let Some(PublishResult { version: known, .. }) = &existing
            && known.is_revoked(&trust)
        {
            // The existing pack contains the manifest with the old signature, and gateways read only that one.
            return Err(PublishError::SignedBefore {
                name: name.clone(),
                version: *version,
                signer: known.signer.clone(),
            });
        }
        tracing::debug!(%name, version, is_there = existing.is_some(), "verified a model manifest");
        Ok((signed, existing))
    }

    /// Returns the catalog entry if this exact version is published. Fails if the version number can no longer be used.
    fn published(&self, signed: &SignedManifest) -> Result<Option<PublishResult>, PublishError> {
        let Manifest { name, version, .. } = signed.manifest();
        let shared = self.catalog.lock();
        match shared.catalog.get(name, *version) {
            Some(known) if known.digest == signed.digest() => {
                Ok(Some(PublishResult { version: known.clone(), already_published: true }))
            }
            _ => {
                shared.catalog.check_next(name, *version)?;
                Ok(None)
            }
        }
    }

    /// Publishes a version. If this is canceled, the messages written so far remain, and a retry resumes after them.
    pub(super) async fn publish(
        &self,
        signed: SignedManifest,
        file: File,
        by: &str,
    ) -> Result<PublishResult, PublishError> {
        let Manifest { name, version, size, format, .. } = signed.manifest().clone();
        let hash = usize::from(Hash::of(name.as_str().as_bytes()).bytes()[0]);
        let _guard = self.locks[hash % PUBLISH_LOCKS].lock().await;
        // Another request may have published the version while this one waited for the lock.
        if let Some(stored) = self.published(&signed)? {
            return Ok(stored);
        }
        let file = Arc::new(file);
        let started = std::time::Instant::now();
        let chunked = check_and_split(file.clone(), format, size).await?;
        let bases = self.base_indexes(signed.manifest()).await?;
        let layout = PackLayout::of(&signed, &chunked, &bases.iter().collect::<Vec<_>>(), PIECE_BYTES_MAX)?;
        let progress = PublishProgress { version, written: 0, total: layout.message_count() };
        let _progress = ProgressGuard::new(&self.catalog, signed.manifest(), progress);
        let pack = self.write_pack(&signed, &chunked, layout, file).await?;
        let what = CatalogEventKind::Published {
            manifest: signed.envelope().encode(),
            signer: signed.signer().to_string(),
            pack,
        };
        let at_ms = self.replica.now_ms();
        let appended = match self.catalog.append(&Event { at_ms, by: by.to_owned(), what }).await {
            // If two processes append the same version, the first entry counts as success for both.
            Err(PublishError::Rejected(CatalogRejection::NotHigher { .. })) => match self.published(&signed)? {
                Some(stored) => return Ok(stored),
                None => return Err(PublishError::Busy),
            },
            done => done?,
        };
        self.metrics.published.inc();
        self.catalog.published.notify_one();
        let ms = started.elapsed().as_millis();
        tracing::info!(
            %name,
            version,
            by,
            bytes = pack.bytes,
            size,
            ms,
            "published a model version"
        );
        Ok(PublishResult { version: appended, already_published: false })
    }

    /// Reads from Pulsar the chunk indexes of the earlier model versions whose chunks the new version can reuse.
    async fn base_indexes(&self, manifest: &Manifest) -> Result<Vec<ChunkIndex>, PublishError> {
        let bases = self.catalog.lock().catalog.delta_bases(manifest, DELTA_BASES_MAX);
        let mut indexes = Vec::with_capacity(bases.len());
        for version in bases {
            let name = &version.manifest.name;
            let number = version.manifest.version;
            let header = packs::read_header(&self.replica, name, number, version.pack.heads).await?;
            match header.map(|header| header.index) {
                Some(index) if Hash::of(&index.encode()) == version.pack.index => indexes.push(index),
                // The only consequence is that more chunks are transferred.
                _ => tracing::error!(
                    %name,
                    version = number,
                    "cannot compute a delta against an earlier model version because its metadata in the broker is \
                     missing or corrupt; gateways may have to download more data"
                ),
            }
        }
        Ok(indexes)
    }

    /// Writes the model file to the version's topic, resuming after any messages that an interrupted attempt left
    /// there.
    async fn write_pack(
        &self,
        signed: &SignedManifest,
        chunked: &ChunkedFile,
        new_layout: PackLayout,
        file: Arc<File>,
    ) -> Result<Pack, PublishError> {
        let Manifest { name, version, .. } = signed.manifest();
        let topic = names::pack_topic(&self.replica.tenant, name.as_str(), *version);
        let opened = PipelinedWriter::open_alone(&self.replica.cluster, &topic).await;
        let mut writer = opened.map_err(|e| if e.is_taken() { PublishError::Busy } else { e.into() })?;
        let PartialPack { next, bytes, base_ms, layout: stored_layout, .. } =
            self.partial_pack(signed, chunked, &new_layout, &topic).await?;
        // A complete header in the topic has fixed the layout.
        let layout = Arc::new(stored_layout.unwrap_or(new_layout));
        if next > 0 {
            let of = layout.message_count();
            tracing::info!(%name, version, place = next, of, "resuming an interrupted model publication");
        }
        let base_ms = base_ms.unwrap_or_else(|| self.replica.now_ms());
        let head = layout.head(signed);
        let (sender, mut encoded) = mpsc::channel(AHEAD);
        // The task exits when the receiver is dropped.
        let encoder = spawn_blocking({
            let layout = layout.clone();
            move || encode_messages(&layout, &head, next, &file, &sender)
        });
        let mut position = next;
        let mut sent = bytes;
        while let Some(payload) = encoded.recv().await {
            let size = payload.len();
            if size > writer.message_max() {
                return Err(PublishError::Message { bytes: size, max: writer.message_max() });
            }
            let message = OutgoingMessage { key: name.to_string(), properties: Vec::new(), payload: payload.into() };
            // The first argument is the publish time. See `PartialPack::base_ms`.
            writer.write(base_ms.saturating_add(u64::from(position)), &message).await?;
            position += 1;
            sent += size as u64;
            self.metrics.bytes.inc_by(size as u64);
            if let Some(publishing) = self.catalog.lock().publishing.get_mut(name) {
                publishing.written = position;
            }
        }
        encoder.await.map_err(|e| PublishError::Disk(io::Error::other(e)))??;
        writer.wait_until_confirmed().await?;
        Ok(Pack {
            heads: layout.heads,
            pieces: u32::try_from(layout.pieces.len()).unwrap_or(u32::MAX),
            bytes: sent,
            chunks: u32::try_from(layout.index.entries().len()).unwrap_or(u32::MAX),
            index: Hash::of(&layout.index.encode()),
        })
    }

    /// Reads the messages that an interrupted publication left in the version's topic. The caller is the only
    /// producer, so the topic cannot grow meanwhile.
    async fn partial_pack(
        &self,
        signed: &SignedManifest,
        chunked: &ChunkedFile,
        new_layout: &PackLayout,
        topic: &str,
    ) -> Result<PartialPack, PublishError> {
        let trust = self.trust.keys();
        let Manifest { name, version, .. } = signed.manifest();
        let published = self.catalog.lock().catalog.numbers(name);
        let mut resume = PackResumer::new(signed, chunked, &trust, &published);
        let mut mismatch = None;
        let take = |entry: Entry| {
            let payload = entry.payload.as_deref().unwrap_or_default();
            mismatch = resume.push(payload, entry.published_ms).err();
            if mismatch.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        read_all(&self.replica.cluster, topic, PERMITS, take).await?;
        let cannot_resume = |mismatch| PublishError::CannotResume { name: name.clone(), version: *version, mismatch };
        if let Some(mismatch) = mismatch {
            return Err(cannot_resume(mismatch));
        }
        let partial = resume.finish();
        // Without a complete stored header, the new layout applies. The stored parts must be the start of its header.
        if partial.layout.is_none() {
            let head = new_layout.head(signed);
            if !partial.parts.iter().zip(&head).all(|(stored, new)| stored == new) {
                return Err(cannot_resume(ResumeError::OtherPartialHeader));
            }
        }
        Ok(partial)
    }
}

/// Encodes the model file as Pulsar messages, starting with message `next`. Stops early if the receiver is dropped.
fn encode_messages(
    layout: &PackLayout,
    head: &[Vec<u8>],
    next: u32,
    file: &File,
    sender: &mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let pieces = (layout.heads..).zip(&layout.pieces);
    for message in head.iter().skip(next as usize) {
        if sender.blocking_send(message.clone()).is_err() {
            return Ok(());
        }
    }
    for (position, chunks) in pieces.skip_while(|(place, _)| *place < next) {
        let read = |chunk: &FileChunk| {
            let mut bytes = vec![0; chunk.length as usize];
            file.read_exact_at(&mut bytes, chunk.offset).map(|()| bytes)
        };
        let chunks = chunks.iter().map(read).collect::<io::Result<Vec<_>>>()?;
        let chunks: Vec<&[u8]> = chunks.iter().map(Vec::as_slice).collect();
        if sender.blocking_send(pack::encode_piece(position, layout.message_count(), &chunks)?).is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Checks that `file` has the declared format, and splits it into chunks. Runs on the blocking thread pool.
async fn check_and_split(file: Arc<File>, declared: Format, size: u64) -> Result<ChunkedFile, PublishError> {
    let work = move || -> Result<ChunkedFile, PublishError> {
        format::check(declared, &*file, size)?;
        (&*file).rewind()?;
        Ok(chunks::split(BufReader::new(&*file), ChunkSizes::STANDARD)?)
    };
    spawn_blocking(work).await.map_err(|e| PublishError::Disk(io::Error::other(e)))?
}

/// Makes a publication's progress visible in the API until it is dropped.
struct ProgressGuard<'m> {
    catalog: &'m CatalogTopic,
    manifest: &'m Manifest,
}

impl<'m> ProgressGuard<'m> {
    fn new(catalog: &'m CatalogTopic, manifest: &'m Manifest, progress: PublishProgress) -> Self {
        catalog.lock().publishing.insert(manifest.name.clone(), progress);
        Self { catalog, manifest }
    }
}

impl Drop for ProgressGuard<'_> {
    fn drop(&mut self) {
        self.catalog.lock().publishing.remove(&self.manifest.name);
    }
}
