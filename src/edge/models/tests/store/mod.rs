//! Tests that after any interruption, the store holds either the complete new model or the old one.

mod budget;
mod damage;
mod files;
mod power_cuts;
mod simulated_disk;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use self::simulated_disk::Sim;
use super::round_trips::file;
use super::*;
use crate::store::{Disk, ModelStore, PartialVersion, StoreError, VerifiedVersion, Version};
use tidegate_fleet::pack::{Body, PackPiece};

pub const DIR: &str = "/models";
pub const ROOMY: u64 = 1 << 30;

pub fn name() -> ModelName {
    ModelName::parse("anomaly").unwrap()
}

pub const FAMILIES: usize = 16;

/// Returns a series of versions, each sharing most of its content with the previous one.
pub fn family_of(number: usize) -> &'static [Published] {
    static PUBLISHED: [OnceLock<Vec<Published>>; FAMILIES] = [const { OnceLock::new() }; FAMILIES];
    PUBLISHED[number].get_or_init(|| {
        let seed = number as u64;
        let mut bytes = file(seed * 7919 + 1, 1000 + (number * 613) % 1500, number * 100 % 900);
        let mut versions = vec![publish(1, &bytes, &[])];
        for version in 2..=4 {
            let at = (number * 131 + version as usize * 977) % bytes.len();
            bytes.splice(at..at, file(seed + version, 200, 0));
            let end = (at / 2 + 150).min(bytes.len());
            bytes.drain(at / 2..end);
            let kept: Vec<&Published> = versions.iter().collect();
            versions.push(publish(version, &bytes, &kept));
        }
        versions
    })
}

pub fn all(family: &[Published]) -> BTreeSet<Version> {
    family.iter().map(|published| (name(), published.signed.manifest().version)).collect()
}

pub fn sim_store(sim: &Sim, bytes_max: u64) -> ModelStore<Sim> {
    sim.create_dir(Path::new(DIR)).unwrap();
    sim.sync_dir(Path::new("/")).unwrap();
    ModelStore::start(sim.clone(), Path::new(DIR), bytes_max, None).unwrap().0
}

pub fn begin<D: Disk>(
    store: &mut ModelStore<D>,
    of: &Published,
    keep: &BTreeSet<Version>,
) -> Result<Option<PartialVersion<D>>, StoreError> {
    store.prepare(&of.signed, &Arc::new(of.index.clone()), keep)
}

pub fn piece(family: &[Published], version: u64, place: u32) -> PackPiece {
    let message = &family[version as usize - 1].messages[place as usize];
    let Body::Piece(piece) = pack::decode(message).unwrap().body else { panic!("place {place} is a piece") };
    piece
}

/// Returns the pack and position of each missing piece.
pub fn lacking<D: Disk>(assembling: &PartialVersion<D>) -> Vec<(u64, u32)> {
    let plan = assembling.plan();
    plan.packs.iter().flat_map(|(version, wanted)| wanted.positions.iter().map(|place| (*version, *place))).collect()
}

/// Downloads the missing pieces and finishes the version. Also returns the number of pieces downloaded.
pub fn fetch<D: Disk>(
    store: &mut ModelStore<D>,
    family: &[Published],
    version: u64,
) -> Result<(VerifiedVersion, usize), StoreError> {
    let Some(mut assembling) = begin(store, &family[version as usize - 1], &all(family))? else {
        return Ok((store.verify(&name(), version, &trust())?, 0));
    };
    let places = lacking(&assembling);
    for (pack, place) in &places {
        assert!(assembling.write(&piece(family, *pack, *place)).unwrap() > 0);
    }
    assembling.commit().unwrap();
    Ok((store.finish(assembling)?, places.len()))
}

pub fn version_dir(version: u64) -> PathBuf {
    Path::new(DIR).join("anomaly").join(version.to_string())
}
