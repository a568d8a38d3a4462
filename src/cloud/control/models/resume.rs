//! Checks whether an interrupted publication can be resumed from the contents of its pack topic, and where. `[pure]`
//!
//! The pack header describes the layout, so resuming needs only the file and the topic. Existing pieces are verified
//! against the file's chunks, and the remaining ones follow from the same layout.
//!
//! A *pack* is the topic of one model version. Its first messages, the *heads*, carry the header in parts. The others,
//! the *pieces*, carry chunks of the file.

use std::collections::BTreeSet;

use tidegate_fleet::artifact::TrustStore;
use tidegate_fleet::chunks::ChunkedFile;
use tidegate_fleet::delta::PackLayout;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{ManifestError, SignedManifest};
use tidegate_fleet::pack::{self, Body, PackError, PackHeader, PackHeaderReader};

/// Finds the point at which an interrupted model upload to Pulsar can resume.
///
/// It checks that the messages already in the topic match the model file being published.
pub struct PackResumer<'p> {
    signed: &'p SignedManifest,
    chunked: &'p ChunkedFile,
    trust: &'p TrustStore,
    /// The versions of this model that are completely stored in Pulsar.
    published: &'p BTreeSet<u64>,
    head: PackHeaderReader,
    /// The length of the whole pack according to its first message. Every later message must state the same.
    message_count: Option<u32>,
    stored: PartialPack,
}

/// The messages that an interrupted model publication already stored, and the point at which to resume writing.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PartialPack {
    /// Index of the first message that still has to be written.
    pub next: u32,
    /// Total size of the stored messages, in bytes.
    pub bytes: u64,
    /// Publish time of the first message, or `None` if the topic is empty.
    ///
    /// Message N of a pack gets the publish time `base_ms + N`. The times therefore rise with the position, even if a
    /// process with another clock resumes the pack.
    pub base_ms: Option<u64>,
    /// Layout of the model file, parsed from the header messages. `None` if the header is incomplete.
    pub layout: Option<PackLayout>,
    /// The header messages written so far, if the upload was interrupted partway through the header.
    pub parts: Vec<Vec<u8>>,
}

/// The way in which the stored messages differ from the model that is being published.
#[derive(Debug, thiserror::Error)]
pub enum ResumeError {
    #[error(transparent)]
    Pack(#[from] PackError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("its pack has message {position} of {count} where message {expected} was expected")]
    OutOfPlace { position: u32, count: u32, expected: u32 },
    #[error("its pack has a piece before the end of the header")]
    EarlyPiece,
    #[error("the piece at position {position} has other chunks than the pack header lists")]
    OtherPiece { position: u32 },
    #[error("its pack has two headers")]
    TwoHeaders,
    #[error("it was started with another file or manifest")]
    OtherFile,
    #[error("it split the file into different chunks")]
    OtherChunks,
    #[error("it needs the pack of version {version}, which is not published")]
    MissingBase { version: u64 },
    #[error("its pack header does not locate all chunks")]
    IncompleteIndex,
    #[error("its pack header is incomplete and differs from this one")]
    OtherPartialHeader,
}

impl<'p> PackResumer<'p> {
    pub fn new(
        signed: &'p SignedManifest,
        chunked: &'p ChunkedFile,
        trust: &'p TrustStore,
        published: &'p BTreeSet<u64>,
    ) -> Self {
        Self {
            signed,
            chunked,
            trust,
            published,
            head: PackHeaderReader::default(),
            message_count: None,
            stored: PartialPack::default(),
        }
    }

    /// Checks the next stored message against the model file.
    pub fn push(&mut self, bytes: &[u8], published_ms: u64) -> Result<(), ResumeError> {
        let message = pack::decode(bytes)?;
        let first_count = *self.message_count.get_or_insert(message.message_count);
        if message.position != self.stored.next || message.message_count != first_count {
            return Err(ResumeError::OutOfPlace {
                position: message.position,
                count: message.message_count,
                expected: self.stored.next,
            });
        }
        match message.body {
            Body::Head(part) if self.stored.layout.is_none() => {
                let head = self.head.push(message.position, part)?;
                self.stored.parts.push(bytes.to_vec());
                if let Some(head) = head {
                    self.stored.layout = Some(self.layout_of(&head, message.message_count)?);
                    self.stored.parts.clear();
                }
            }
            Body::Piece(piece) => {
                let layout = self.stored.layout.as_ref().ok_or(ResumeError::EarlyPiece)?;
                let wanted = layout.pieces.get(message.position.saturating_sub(layout.heads) as usize);
                let wanted: Vec<Hash> = wanted.into_iter().flatten().map(|chunk| chunk.hash).collect();
                if !piece.chunks().map(|(hash, _)| hash).eq(wanted) {
                    return Err(ResumeError::OtherPiece { position: message.position });
                }
            }
            Body::Head(_) => return Err(ResumeError::TwoHeaders),
        }
        self.stored.base_ms.get_or_insert(published_ms.saturating_sub(u64::from(message.position)));
        self.stored.next += 1;
        self.stored.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Returns the layout that a stored header describes. Fails unless the header belongs to this manifest and file.
    fn layout_of(&self, head: &PackHeader, message_count: u32) -> Result<PackLayout, ResumeError> {
        let stored = SignedManifest::verify(&head.manifest, self.trust)?;
        if stored.digest() != self.signed.digest() || head.index.check_manifest(self.signed.manifest()).is_err() {
            return Err(ResumeError::OtherFile);
        }
        let chunked = self.chunked.chunks.iter().map(|chunk| (chunk.hash, chunk.length));
        if !head.index.entries().iter().map(|entry| (entry.hash, entry.length)).eq(chunked) {
            return Err(ResumeError::OtherChunks);
        }
        let current = self.signed.manifest().version;
        let is_available = |version: u64| version == current || self.published.contains(&version);
        if let Some(pack) = head.index.packs().iter().find(|pack| !is_available(pack.version)) {
            return Err(ResumeError::MissingBase { version: pack.version });
        }
        let layout = PackLayout::from_index(&head.index).filter(|layout| layout.message_count() == message_count);
        layout.ok_or(ResumeError::IncompleteIndex)
    }

    /// Returns the resume point, after all stored messages have been validated.
    pub fn finish(self) -> PartialPack {
        self.stored
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use tidegate_config::edge::Downlink;
    use tidegate_fleet::artifact::SecretKey;
    use tidegate_fleet::chunks::{self, ChunkSizes};
    use tidegate_fleet::index::ChunkIndex;
    use tidegate_fleet::manifest::{Format, Manifest, ModelName};

    const SMALL: ChunkSizes = ChunkSizes { min: 64, avg: 256, max: 1024 };

    fn key(n: u8) -> SecretKey {
        SecretKey::from_seed(&[n; 32]).unwrap()
    }

    fn trust(n: u8) -> TrustStore {
        let artifact_keys = vec![key(n).public().to_string()];
        TrustStore::new(&Downlink { artifact_keys, ..Downlink::default() }).unwrap()
    }

    struct Version {
        signed: SignedManifest,
        chunked: ChunkedFile,
        layout: PackLayout,
        messages: Vec<Vec<u8>>,
    }

    fn version(version: u64, file: &[u8], kept: &[&ChunkIndex]) -> Version {
        let manifest = Manifest {
            name: ModelName::parse("press").unwrap(),
            version,
            format: Format::Opaque,
            size: file.len() as u64,
            blake3: Hash::of(file),
            parent: None,
            metadata: Default::default(),
            inputs: None,
            self_test: None,
        };
        let signed = SignedManifest::verify(manifest.sign(&key(1)).unwrap().encode().as_bytes(), &trust(1)).unwrap();
        let chunked = chunks::split(file, SMALL).unwrap();
        let layout = PackLayout::of(&signed, &chunked, kept, 2048).unwrap();
        let mut messages = layout.head(&signed);
        for (place, piece) in (layout.heads..).zip(&layout.pieces) {
            let piece: Vec<&[u8]> = piece.iter().map(|c| &file[c.offset as usize..][..c.length as usize]).collect();
            messages.push(pack::encode_piece(place, layout.message_count(), &piece).unwrap());
        }
        Version { signed, chunked, layout, messages }
    }

    /// Returns how much of `there` the publisher of `of` can reuse.
    fn resumed(
        of: &Version,
        there: &[Vec<u8>],
        trust: &TrustStore,
        published: &[u64],
    ) -> Result<PartialPack, ResumeError> {
        let published = published.iter().copied().collect();
        let mut resume = PackResumer::new(&of.signed, &of.chunked, trust, &published);
        for (place, message) in (0_u64..).zip(there) {
            resume.push(message, 1_000 + place)?;
        }
        Ok(resume.finish())
    }

    fn file(seed: u64, length: usize) -> Vec<u8> {
        let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
        let noise = std::iter::repeat_with(move || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 32) as u8
        });
        noise.take(length).collect()
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// The same publisher resumes after an interruption at any point, keeping the original layout.
        #[test]
        fn model_publication_resumes_after_interruption_at_any_point(
            seed: u64, length in 1_usize..20_000, at: prop::sample::Index,
        ) {
            let bytes = file(seed, length);
            let first = version(1, &bytes[..length / 2 + 1], &[]);
            let began = version(2, &bytes, &[&first.layout.index]);
            // The resuming publisher knows no earlier version and would choose a different layout.
            let goes_on = version(2, &bytes, &[]);
            let there = at.index(began.messages.len() + 1);
            let begun = resumed(&goes_on, &began.messages[..there], &trust(1), &[1]).unwrap();
            prop_assert_eq!(begun.next as usize, there);
            prop_assert_eq!(begun.bytes as usize, began.messages[..there].iter().map(Vec::len).sum::<usize>());
            prop_assert_eq!(begun.base_ms, (there > 0).then_some(1_000));
            prop_assert_eq!(begun.layout, (there > 0).then_some(began.layout));
        }

        /// Modified messages are rejected unless the change leaves the decoded content intact.
        #[test]
        fn model_publication_does_not_resume_from_corrupted_pulsar_messages(
            seed: u64, at: prop::sample::Index, bit in 0..8_u32,
        ) {
            let began = version(2, &file(seed, 5_000), &[]);
            let mut there = began.messages.clone();
            let total: usize = there.iter().map(Vec::len).sum();
            let mut at = at.index(total);
            let changed = there.iter_mut().find_map(|message| {
                let found = at < message.len();
                if found { Some((message, at)) } else { at -= message.len(); None }
            });
            if let Some((message, at)) = changed {
                message[at] ^= 1 << bit;
            }
            match resumed(&began, &there, &trust(1), &[]) {
                Err(_) => {}
                // Compressed data has unused bits that do not affect the content.
                Ok(begun) => prop_assert_eq!(begun.layout, Some(began.layout)),
            }
        }
    }

    #[test]
    fn model_publication_refuses_to_resume_with_other_file_or_key_or_missing_base() {
        let bytes = file(7, 9_000);
        let first = version(1, &bytes[..5_000], &[]);
        let began = version(2, &bytes, &[&first.layout.index]);
        let whole = &began.messages;
        assert!(resumed(&began, whole, &trust(1), &[1]).is_ok());
        let other = version(2, &file(8, 9_000), &[]);
        assert!(resumed(&other, whole, &trust(1), &[1]).unwrap_err().to_string().contains("another file"));
        assert!(resumed(&began, whole, &trust(2), &[1]).unwrap_err().to_string().contains("signed by"));
        assert!(
            resumed(&began, whole, &trust(1), &[])
                .unwrap_err()
                .to_string()
                .contains("version 1, which is not published")
        );
        assert!(
            resumed(&began, &whole[1..], &trust(1), &[1])
                .unwrap_err()
                .to_string()
                .contains("where message 0 was expected")
        );
        let twice = [&whole[..], &whole[whole.len() - 1..]].concat();
        assert!(resumed(&began, &twice, &trust(1), &[1]).is_err());
        assert!(resumed(&began, &[b"x".to_vec()], &trust(1), &[1]).is_err());
    }
}
