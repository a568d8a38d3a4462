//! Publishes a model file from the local disk: writes its pack and adds the version to the catalog.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use pulsar::message::proto::ProducerAccessMode;
use tokio::sync::mpsc;

use super::catalog::{CatalogEventKind, CatalogRejection, Event, Pack, Version};
use super::resume::{PackResumer, PartialPack};
use super::{Models, PUBLISH_LOCKS, PublishError, PublishProgress, format};
use crate::topics::{OutgoingMessage, PipelinedWriter, TopicError, read_all};
use tidegate_fleet::artifact::TrustStore;
use tidegate_fleet::chunks::{self, ChunkSizes, ChunkedFile, FileChunk};
use tidegate_fleet::delta::PackLayout;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::{Manifest, ModelName, SignedManifest};
use tidegate_fleet::pack::{self, Body, PIECE_BYTES_MAX, PackHeader, PackHeaderReader};
use tidegate_pulsar::names;

/// Maximum number of earlier model versions that a new version can reuse chunks from, not counting its parent.
///
/// Each one requires reading a header from Pulsar. More would not help, because a gateway keeps only the last one or
/// two versions.
const DELTA_BASES_MAX: usize = 8;

/// Maximum number of compressed messages queued for sending. Together they take at most 2 MiB.
const AHEAD: usize = 8;

const PERMITS: u32 = 64;

#[derive(Debug)]
pub struct PublishResult {
    pub version: Version,
    /// Whether the same version had already been published.
    pub already_published: bool,
}

impl Models {
    /// Verifies a manifest before its file is read. Also returns the existing version if the same one is already
    /// published.
    pub(super) fn check_manifest(
        &self,
        manifest: &[u8],
    ) -> Result<(SignedManifest, Option<PublishResult>), PublishError> {
        self.require_read()?;
        let trust = self.0.control.trust();
        let signed = SignedManifest::verify(manifest, &trust)?;
        let Manifest { name, version, size, .. } = signed.manifest();
        if *size > self.0.config.max_bytes {
            return Err(PublishError::TooLarge { size: *size, max: self.0.config.max_bytes });
        }
        let existing = self.published(&signed)?;
        if let Some(PublishResult { version: known, .. }) = &existing
            && known.is_revoked(&trust)
        {
            // The existing pack contains the manifest with the old signature, and gateways read only that one.
            let (name, version, signer) = (name.clone(), *version, known.signer.clone());
            return Err(PublishError::SignedBefore { name, version, signer });
        }
        tracing::debug!(%name, version, is_there = existing.is_some(), "verified a model manifest");
        Ok((signed, existing))
    }

    /// Returns the catalog entry if this exact version is published. Fails if the version number can no longer be used.
    fn published(&self, signed: &SignedManifest) -> Result<Option<PublishResult>, PublishError> {
        let Manifest { name, version, .. } = signed.manifest();
        let shared = self.lock();
        match shared.catalog.get(name, *version) {
            Some(known) if known.digest == signed.digest() => {
                Ok(Some(PublishResult { version: known.clone(), already_published: true }))
            }
            _ => Ok(shared.catalog.check_next(name, *version).map(|()| None)?),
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
        let turn = usize::from(Hash::of(name.as_str().as_bytes()).bytes()[0]) % PUBLISH_LOCKS;
        let _turn = self.0.publish_locks.get(turn).ok_or(PublishError::Busy)?.lock().await;
        // Another request may have published the version while this one waited for the lock.
        if let Some(stored) = self.published(&signed)? {
            return Ok(stored);
        }
        let file = Arc::new(file);
        let (reads, started) = (file.clone(), std::time::Instant::now());
        let cut = blocking(move || {
            format::check(format, &*reads, size)?;
            (&*reads).rewind()?;
            Ok(chunks::split(BufReader::new(&*reads), ChunkSizes::STANDARD)?)
        });
        let cut = cut.await?;
        let kept = self.base_indexes(signed.manifest()).await?;
        let layout = PackLayout::of(&signed, &cut, &kept.iter().collect::<Vec<_>>(), PIECE_BYTES_MAX)?;
        let progress = PublishProgress { version, written: 0, total: layout.message_count() };
        let _shown = ProgressGuard::new(self, signed.manifest(), progress);
        let pack = self.write_pack(&signed, &cut, layout, file).await?;
        let what = CatalogEventKind::Published {
            manifest: signed.envelope().encode(),
            signer: signed.signer().to_string(),
            pack,
        };
        let at_ms = self.0.clock.unix_ms_or_zero();
        let version = match self.append(&Event { at_ms, by: by.to_owned(), what }).await {
            // If two processes append the same version, the first entry counts as success for both.
            Err(PublishError::Rejected(CatalogRejection::NotHigher { .. })) => match self.published(&signed)? {
                Some(stored) => return Ok(stored),
                None => return Err(PublishError::Busy),
            },
            done => done?,
        };
        self.0.metrics.published.inc();
        self.0.published.notify_one();
        let ms = started.elapsed().as_millis();
        tracing::info!(%name, version = version.manifest.version, by, bytes = pack.bytes, size, ms, "published a model version");
        Ok(PublishResult { version, already_published: false })
    }

    /// Reads from Pulsar the chunk indexes of the earlier model versions whose chunks the new version can reuse.
    async fn base_indexes(&self, manifest: &Manifest) -> Result<Vec<ChunkIndex>, PublishError> {
        let kept = self.lock().catalog.delta_bases(manifest, DELTA_BASES_MAX);
        let mut indexes = Vec::with_capacity(kept.len());
        for version in kept {
            let (name, number) = (&version.manifest.name, version.manifest.version);
            match self.read_index(name, number, version.pack.heads).await? {
                Some(index) if Hash::of(&index.encode()) == version.pack.index => indexes.push(index),
                // The only consequence is that more chunks are transferred.
                _ => {
                    tracing::error!(%name, version = number, "cannot compute a delta against an earlier model version because its metadata in the broker is \
                         missing or corrupt; gateways may have to download more data")
                }
            }
        }
        Ok(indexes)
    }

    /// Reads the chunk index from the header of a pack, which has at most `heads` messages.
    pub(super) async fn read_index(
        &self,
        name: &ModelName,
        version: u64,
        heads: u32,
    ) -> Result<Option<ChunkIndex>, TopicError> {
        Ok(self.read_header(name, version, heads).await?.map(|header| header.index))
    }

    pub(super) async fn read_header(
        &self,
        name: &ModelName,
        version: u64,
        heads: u32,
    ) -> Result<Option<PackHeader>, TopicError> {
        let (mut reader, mut found) = (PackHeaderReader::default(), None);
        let take = |entry: crate::topics::Entry| {
            let message = pack::decode(entry.payload.as_deref().unwrap_or_default());
            match message.map(|message| (message.position, message.body)) {
                Ok((place, Body::Head(part))) => found = reader.push(place, part).ok().flatten(),
                _ => return ControlFlow::Break(()),
            }
            if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        read_all(&self.0.cluster, &names::pack_topic(&self.0.tenant, name.as_str(), version), heads, take).await?;
        Ok(found)
    }

    /// Writes the model file to the version's topic, resuming after any messages that an interrupted attempt left
    /// there.
    async fn write_pack(
        &self,
        signed: &SignedManifest,
        cut: &ChunkedFile,
        layout: PackLayout,
        file: Arc<File>,
    ) -> Result<Pack, PublishError> {
        let Manifest { name, version, .. } = signed.manifest();
        let topic = names::pack_topic(&self.0.tenant, name.as_str(), *version);
        let opened = PipelinedWriter::open(&self.0.cluster, &topic, ProducerAccessMode::Exclusive).await;
        let mut writer = opened.map_err(|e| if e.is_taken() { PublishError::Busy } else { e.into() })?;
        let PartialPack { next, bytes, base_ms, layout, .. } = self.partial_pack(signed, cut, layout, &topic).await?;
        // Always `Some`: `partial_pack` falls back to the new layout if the topic has none.
        let layout = Arc::new(layout.ok_or(PublishError::Busy)?);
        if next > 0 {
            tracing::info!(%name, version, place = next, of = layout.message_count(), "resuming an interrupted model publication");
        }
        let base_ms = base_ms.unwrap_or_else(|| self.0.clock.unix_ms_or_zero());
        let head = layout.head(signed);
        let (made, mut ready) = mpsc::channel(AHEAD);
        let (making, whole) = (layout.clone(), head);
        // The task exits when the receiver is dropped.
        let maker = tokio::task::spawn_blocking(move || encode_messages(&making, &whole, next, &file, &made));
        let (mut position, mut sent) = (next, bytes);
        while let Some(payload) = ready.recv().await {
            let size = payload.len();
            if size > writer.message_max() {
                return Err(PublishError::Message { bytes: size, max: writer.message_max() });
            }
            let message = OutgoingMessage { key: name.to_string(), properties: Vec::new(), payload: payload.into() };
            writer.write(base_ms.saturating_add(u64::from(position)), &message).await?;
            (position, sent) = (position + 1, sent + size as u64);
            self.0.metrics.bytes.inc_by(size as u64);
            if let Some(publishing) = self.lock().publishing.get_mut(name) {
                publishing.written = position;
            }
        }
        maker.await.map_err(|e| PublishError::Disk(io::Error::other(e)))??;
        writer.wait_until_confirmed().await?;
        Ok(Pack {
            heads: layout.heads,
            pieces: u32::try_from(layout.pieces.len()).unwrap_or(u32::MAX),
            bytes: sent,
            chunks: u32::try_from(layout.index.entries().len()).unwrap_or(u32::MAX),
            index: Hash::of(&layout.index.encode()),
        })
    }

    /// Reads the messages that an interrupted publication left in the version's topic. The caller is the exclusive
    /// producer, so the topic cannot grow meanwhile.
    async fn partial_pack(
        &self,
        signed: &SignedManifest,
        cut: &ChunkedFile,
        layout: PackLayout,
        topic: &str,
    ) -> Result<PartialPack, PublishError> {
        let trust: TrustStore = self.0.control.trust();
        let Manifest { name, version, .. } = signed.manifest();
        let published: BTreeSet<u64> = {
            let shared = self.lock();
            shared.catalog.versions(name).into_iter().flatten().map(|known| known.manifest.version).collect()
        };
        let mut resume = PackResumer::new(signed, cut, &trust, &published);
        let mut wrong = None;
        let take = |entry: crate::topics::Entry| {
            let payload = entry.payload.as_deref().unwrap_or_default();
            wrong = resume.push(payload, entry.published_ms).err();
            if wrong.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        read_all(&self.0.cluster, topic, PERMITS, take).await?;
        let other = |why: String| PublishError::CannotResume { name: name.clone(), version: *version, why };
        if let Some(why) = wrong {
            return Err(other(why));
        }
        let mut partial = resume.finish();
        if partial.layout.is_none() {
            let head = layout.head(signed);
            if !partial.parts.iter().zip(&head).all(|(there, own)| there == own) {
                return Err(other("its pack header is incomplete and differs from this one".to_owned()));
            }
            partial.layout = Some(layout);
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
    made: &mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let pieces = (layout.heads..).zip(&layout.pieces);
    for message in head.iter().skip(next as usize) {
        if made.blocking_send(message.clone()).is_err() {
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
        if made.blocking_send(pack::encode_piece(position, layout.message_count(), &chunks)?).is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Runs `work` on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, PublishError> + Send + 'static,
) -> Result<T, PublishError> {
    tokio::task::spawn_blocking(work).await.map_err(|e| PublishError::Disk(io::Error::other(e)))?
}

/// Makes a publication's progress visible in the API until it is dropped.
struct ProgressGuard<'m> {
    models: &'m Models,
    manifest: &'m Manifest,
}

impl<'m> ProgressGuard<'m> {
    fn new(models: &'m Models, manifest: &'m Manifest, progress: PublishProgress) -> Self {
        models.lock().publishing.insert(manifest.name.clone(), progress);
        Self { models, manifest }
    }
}

impl Drop for ProgressGuard<'_> {
    fn drop(&mut self) {
        self.models.lock().publishing.remove(&self.manifest.name);
    }
}
