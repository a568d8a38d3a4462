//! Tests that for any file and edit, downloading the missing pieces reproduces the file.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;
use crate::plan::FetchPlan;
use tidegate_fleet::pack::{Body, PackHeaderReader};

#[derive(Clone, Debug)]
pub enum Edit {
    Overwrite(prop::sample::Index, Vec<u8>),
    Insert(prop::sample::Index, Vec<u8>),
    Remove(prop::sample::Index, usize),
    /// Copies a range of the file to another position.
    Copy(prop::sample::Index, usize, prop::sample::Index),
}

impl Edit {
    pub fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Overwrite(at, bytes) => {
                let at = at.index(file.len() + 1);
                let end = (at + bytes.len()).min(file.len());
                file[at..end].copy_from_slice(&bytes[..end - at]);
            }
            Self::Insert(at, bytes) => {
                let at = at.index(file.len() + 1);
                file.splice(at..at, bytes.iter().copied());
            }
            Self::Remove(at, length) => {
                let at = at.index(file.len() + 1);
                file.drain(at..(at + length).min(file.len()));
            }
            Self::Copy(from, length, to) => {
                let from = from.index(file.len() + 1);
                let part = file[from..(from + length).min(file.len())].to_vec();
                let to = to.index(file.len() + 1);
                file.splice(to..to, part);
            }
        }
        if file.is_empty() {
            file.push(0); // a model has at least one byte
        }
    }
}

pub fn edit() -> impl Strategy<Value = Edit> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..300);
    let at = any::<prop::sample::Index>;
    prop_oneof![
        (at(), bytes()).prop_map(|(at, bytes)| Edit::Overwrite(at, bytes)),
        (at(), bytes()).prop_map(|(at, bytes)| Edit::Insert(at, bytes)),
        (at(), 0_usize..2000).prop_map(|(at, length)| Edit::Remove(at, length)),
        (at(), 0_usize..2000, at()).prop_map(|(from, length, to)| Edit::Copy(from, length, to)),
    ]
}

/// Generates `length` random bytes that include a run of one repeated byte.
pub fn file(seed: u64, length: usize, flat: usize) -> Vec<u8> {
    let mut state = seed | 1;
    let mut noise = std::iter::repeat_with(move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    });
    let mut file: Vec<u8> = noise.by_ref().take(length.max(1)).collect();
    let flat = flat.min(file.len());
    file[..flat].fill(seed as u8);
    file
}

/// Assembles a version from the local versions in `here` and from `packs`. Returns the file and the number of messages
/// read.
fn assemble(index: &ChunkIndex, here: &[&Published], packs: &[Published]) -> (Vec<u8>, usize) {
    let mut chunks: HashMap<Hash, Vec<u8>> = HashMap::new();
    for published in here {
        for (offset, entry) in published.index.entries_with_offsets() {
            chunks.insert(entry.hash, published.file[offset as usize..][..entry.length as usize].to_vec());
        }
    }
    let has: Vec<bool> = index.entries().iter().map(|entry| chunks.contains_key(&entry.hash)).collect();
    let plan = FetchPlan::of(index, |number| has[number as usize]);
    for (version, wanted) in &plan.packs {
        let pack = packs.iter().find(|p| p.signed.manifest().version == *version).unwrap();
        assert_eq!(wanted.message_count as usize, pack.messages.len());
        for place in &wanted.positions {
            let message = pack::decode(&pack.messages[*place as usize]).unwrap();
            assert_eq!((message.position, message.message_count), (*place, wanted.message_count));
            let Body::Piece(piece) = message.body else { panic!("place {place} is a piece") };
            chunks.extend(piece.chunks().map(|(hash, bytes)| (hash, bytes.to_vec())));
        }
    }
    let whole = index.entries().iter().flat_map(|entry| chunks[&entry.hash].clone()).collect();
    (whole, plan.messages())
}

fn read_head(published: &Published) -> pack::PackHeader {
    let mut reader = PackHeaderReader::default();
    loop {
        let message = pack::decode(&published.messages[reader.next_position() as usize]).unwrap();
        let Body::Head(part) = message.body else { panic!("a head") };
        if let Some(head) = reader.push(message.position, part).unwrap() {
            return head;
        }
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(300))]

    #[test]
    fn edited_model_is_reassembled_from_missing_pieces(
        seed: u64,
        length in 0_usize..5000,
        flat in 0_usize..3000,
        edits in prop::collection::vec(prop::collection::vec(edit(), 0..3), 1..3),
        here in 0_usize..3,
        kept in 1_usize..4,
    ) {
        let mut packs: Vec<Published> = Vec::new();
        let mut bytes = file(seed, length, flat);
        packs.push(publish(1, &bytes, &[]));
        for edits in edits {
            edits.iter().for_each(|edit| edit.apply(&mut bytes));
            let before: Vec<&Published> = packs.iter().rev().take(kept).collect();
            packs.push(publish(packs.len() as u64 + 1, &bytes, &before));
        }
        let newest = packs.last().unwrap();
        let head = read_head(newest);
        prop_assert_eq!(&head.index, &newest.index);
        let signed = SignedManifest::verify(&head.manifest, &trust()).unwrap();
        prop_assert_eq!(head.index.check_manifest(signed.manifest()), Ok(()));
        let here: Vec<&Published> = packs.iter().take(here.min(packs.len() - 1)).collect();
        let (whole, _) = assemble(&head.index, &here, &packs);
        prop_assert!(whole == bytes);
        // A gateway with the previous version reads only this pack, unless a chunk has reappeared from an older pack.
        let before = &packs[packs.len() - 2];
        let (whole, messages) = assemble(&head.index, &[before], &packs);
        prop_assert!(whole == bytes);
        prop_assert!(kept > 1 || messages < newest.messages.len());
    }
}

#[test]
fn in_place_model_edit_transfers_only_affected_chunks() {
    let mut bytes = file(7, 200_000, 0);
    let first = publish(1, &bytes, &[]);
    bytes[100_000..100_100].fill(0);
    let second = publish(2, &bytes, &[&first]);
    let travels: usize = second.messages.iter().skip(1).map(Vec::len).sum();
    assert!(travels < 6 * SMALL.max, "{travels}");
    let (whole, messages) = assemble(&second.index, &[&first], &[first.clone(), second.clone()]);
    assert!(whole == bytes && messages <= 3);
}

#[test]
fn model_version_with_unchanged_content_transfers_only_a_header_message() {
    let bytes = file(7, 50_000, 0);
    let first = publish(1, &bytes, &[]);
    let second = publish(2, &bytes, &[&first]);
    assert_eq!(second.messages.len(), 1);
    // This also works when the middle version is no longer retained.
    let third = publish(3, &bytes, &[&second]);
    assert_eq!(assemble(&third.index, &[], &[first, second, third.clone()]).0, bytes);
}

#[test]
fn publishing_model_file_that_differs_from_its_manifest_fails() {
    let cut = chunks::split(&b"other weights"[..], SMALL).unwrap();
    assert!(PackLayout::of(&signed(1, b"weights"), &cut, &[], SMALL_PIECE).is_err());
}

#[test]
fn model_reusing_chunks_of_many_versions_stays_within_version_reference_limit() {
    use tidegate_fleet::index::PACKS_MAX;
    let mut bytes = file(9, 600 * 300, 0);
    let mut packs = vec![publish(1, &bytes, &[])];
    for version in 2..PACKS_MAX as u64 + 20 {
        let at = (version as usize * 600) % bytes.len();
        bytes[at..at + 8].copy_from_slice(&version.to_le_bytes());
        let before = packs.last().unwrap();
        packs.push(publish(version, &bytes, &[before]));
    }
    let newest = packs.last().unwrap();
    assert!(newest.index.packs().len() <= PACKS_MAX);
    assert_eq!(ChunkIndex::decode(&newest.index.encode()).as_ref(), Ok(&newest.index));
    assert!(assemble(&newest.index, &[], &packs).0 == bytes);
}
