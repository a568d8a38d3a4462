//! Tests that a downloaded model matches the published one, and that a partial model is never visible.

mod fetching;
mod hostile;
mod round_trips;
mod signing;
mod store;
mod transfer_sizes;

use std::collections::BTreeMap;

use tidegate_config::edge::Downlink;
use tidegate_fleet::artifact::{SecretKey, TrustStore};
use tidegate_fleet::chunks::{self, ChunkSizes, ChunkedFile};
use tidegate_fleet::delta::PackLayout;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::{Format, Manifest, ModelName, SignedManifest};
use tidegate_fleet::pack;

/// The smallest chunk sizes that FastCDC allows, so that small files have many chunks.
pub const SMALL: ChunkSizes = ChunkSizes { min: 64, avg: 256, max: 1024 };

/// Piece size in bytes for small files.
pub const SMALL_PIECE: usize = 2048;

pub fn key(n: u8) -> SecretKey {
    SecretKey::from_seed(&[n; 32]).unwrap()
}

pub fn trust() -> TrustStore {
    let artifact_keys = vec![key(1).public().to_string(), key(2).public().to_string()];
    let controller_keys = vec![key(3).public().to_string()];
    let revoked = vec![key(2).public().id().to_string()];
    TrustStore::new(&Downlink { artifact_keys, controller_keys, revoked, ..Downlink::default() }).unwrap()
}

pub fn manifest(version: u64, file: &[u8]) -> Manifest {
    Manifest {
        name: ModelName::parse("anomaly").unwrap(),
        version,
        format: Format::Opaque,
        size: file.len() as u64,
        blake3: Hash::of(file),
        parent: version.checked_sub(1).filter(|parent| *parent > 0),
        metadata: BTreeMap::new(),
        inputs: None,
        self_test: None,
    }
}

pub fn signed(version: u64, file: &[u8]) -> SignedManifest {
    let envelope = manifest(version, file).sign(&key(1)).unwrap();
    SignedManifest::verify(envelope.encode().as_bytes(), &trust()).unwrap()
}

#[derive(Clone)]
pub struct Published {
    pub file: Vec<u8>,
    pub signed: SignedManifest,
    pub index: ChunkIndex,
    /// The messages of this version's pack.
    pub messages: Vec<Vec<u8>>,
}

pub fn publish(version: u64, file: &[u8], kept: &[&Published]) -> Published {
    publish_as(version, file, kept, SMALL, SMALL_PIECE)
}

pub fn publish_as(version: u64, file: &[u8], kept: &[&Published], sizes: ChunkSizes, piece: usize) -> Published {
    let signed = signed(version, file);
    let cut: ChunkedFile = chunks::split(file, sizes).unwrap();
    let kept: Vec<&ChunkIndex> = kept.iter().map(|published| &published.index).collect();
    let layout = PackLayout::of(&signed, &cut, &kept, piece).unwrap();
    assert_eq!(PackLayout::from_index(&layout.index).as_ref(), Some(&layout));
    let mut messages = layout.head(&signed);
    assert_eq!(messages.len(), layout.heads as usize);
    for (place, chunks) in (layout.heads..).zip(&layout.pieces) {
        let chunks: Vec<&[u8]> = chunks.iter().map(|c| &file[c.offset as usize..][..c.length as usize]).collect();
        messages.push(pack::encode_piece(place, layout.message_count(), &chunks).unwrap());
    }
    assert_eq!(messages.len(), layout.message_count() as usize);
    Published { file: file.to_vec(), signed, index: layout.index, messages }
}
