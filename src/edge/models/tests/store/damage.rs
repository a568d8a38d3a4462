//! Tests the model store with corrupt disks and inconsistent packs.

use std::assert_matches;

use proptest::prelude::*;

use super::*;
use crate::store::StartupFinding;

fn in_use(family: &[Published], versions: &[u64]) -> (Sim, ModelStore<Sim>) {
    let sim = Sim::new();
    let mut store = sim_store(&sim, ROOMY);
    for version in versions {
        let (proven, _) = fetch(&mut store, family, *version).unwrap();
        store.activate(&proven).unwrap();
    }
    (sim, store)
}

fn restart(sim: &Sim) -> (ModelStore<Sim>, Vec<StartupFinding>) {
    ModelStore::start(sim.clone(), Path::new(DIR), ROOMY, None).unwrap()
}

#[test]
fn damaged_model_is_detected_and_only_bad_chunks_are_refetched() {
    let family = family_of(9);
    let (sim, _) = in_use(family, &[1, 2]);
    sim.damage(&version_dir(2).join("model"), 700);
    let (mut store, found) = restart(&sim);
    assert_eq!(found, [], "its size is right: that is all that a start looks at");
    assert_matches!(store.verify(&name(), 2, &trust()), Err(StoreError::Damaged { .. }));
    assert_eq!(store.rollback(&name(), &trust()).unwrap(), 1);
    let whole = family[1].messages.len();
    let (proven, pieces) = fetch(&mut store, family, 2).unwrap();
    assert!(pieces <= 1 && whole > 1, "{pieces} of {whole}");
    store.activate(&proven).unwrap();
    assert_eq!(sim.look(&version_dir(2).join("model")).unwrap(), family[1].file);
}

#[test]
fn damaged_active_model_is_unavailable_during_repair() {
    let family = family_of(9);
    let (sim, _) = in_use(family, &[1, 2]);
    sim.damage(&version_dir(2).join("model"), 5);
    let (mut store, _) = restart(&sim);
    assert!(store.verify(&name(), 2, &trust()).is_err());
    let Some(_) = begin(&mut store, &family[1], &all(family)).unwrap() else { panic!("it is damaged") };
    assert_eq!(sim.look(&store.current_path(&name())).unwrap(), family[0].file);
    // Corrupt the only stored version.
    let (sim, _) = in_use(family, &[3]);
    sim.damage(&version_dir(3).join("model"), 5);
    let (mut store, _) = restart(&sim);
    assert!(store.verify(&name(), 3, &trust()).is_err());
    drop(begin(&mut store, &family[2], &all(family)).unwrap());
    assert!(sim.look(&store.current_path(&name())).is_err());
    let (proven, _) = fetch(&mut store, family, 3).unwrap();
    store.activate(&proven).unwrap();
}

#[test]
fn truncated_model_falls_back_to_previous_version_at_startup() {
    let family = family_of(9);
    let (sim, _) = in_use(family, &[1, 2]);
    sim.create(&version_dir(2).join("model")).unwrap();
    let (mut store, found) = restart(&sim);
    assert_eq!(found, [StartupFinding::Damaged { name: name(), version: 2, now: Some(1) }]);
    assert_eq!(sim.look(&store.current_path(&name())).unwrap(), family[0].file);
    let (proven, _) = fetch(&mut store, family, 2).unwrap();
    store.activate(&proven).unwrap();
}

#[test]
fn model_store_recovers_active_version_when_its_state_file_is_corrupted() {
    let family = family_of(9);
    let (sim, _) = in_use(family, &[1, 2]);
    sim.damage(&Path::new(DIR).join("anomaly/active"), 25);
    let (mut store, found) = restart(&sim);
    assert_eq!(found, [StartupFinding::RecordDamaged { name: name(), now: Some(2) }]);
    assert!(!sim.look(&Path::new(DIR).join("anomaly/active.quarantined-1")).unwrap().is_empty());
    assert_eq!(sim.look(&store.current_path(&name())).unwrap(), family[1].file);
    assert_matches!(store.rollback(&name(), &trust()), Err(StoreError::NoPreviousVersion { .. }));
    assert_eq!(restart(&sim).1, []);
}

#[test]
fn model_with_revoked_key_is_unusable_until_signed_again() {
    let family = family_of(9);
    let (sim, _) = in_use(family, &[1]);
    let (mut store, _) = restart(&sim);
    let downlink = Downlink { artifact_keys: vec![key(5).public().to_string()], ..Downlink::default() };
    let other = TrustStore::new(&downlink).unwrap();
    assert_matches!(store.verify(&name(), 1, &other), Err(StoreError::Manifest { .. }));
    let again = family[0].signed.manifest().sign(&key(5)).unwrap();
    let signed = SignedManifest::verify(again.encode().as_bytes(), &other).unwrap();
    let begun = store.prepare(&signed, &Arc::new(family[0].index.clone()), &all(family)).unwrap();
    assert!(begun.is_none());
    assert!(store.verify(&name(), 1, &other).is_ok());
}

/// Every chunk matches the index, but the index belongs to a different model.
#[test]
fn model_download_with_forged_chunk_index_fails_and_leaves_no_files() {
    let family = family_of(9);
    let mut lying = family[0].clone();
    lying.index.parts().entries.swap(0, 1);
    assert_eq!(lying.index.check_manifest(lying.signed.manifest()), Ok(()));
    let sim = Sim::new();
    let mut store = sim_store(&sim, ROOMY);
    assert_matches!(fetch(&mut store, &[lying], 1), Err(StoreError::ManifestMismatch { .. }));
    assert_eq!(sim.bytes(), 0);
    assert!(fetch(&mut store, family, 1).is_ok());
}

/// The index overstates a chunk's length; nothing may be written beyond the chunk's range.
#[test]
fn model_chunk_with_wrong_length_is_not_written() {
    let family = family_of(9);
    let mut lying = family[0].clone();
    let (first, second) = (lying.index.parts().entries[0].length, lying.index.parts().entries[1].length);
    (lying.index.parts().entries[0].length, lying.index.parts().entries[1].length) = (first - 1, second + 1);
    let sim = Sim::new();
    let mut store = sim_store(&sim, ROOMY);
    let Some(mut assembling) = begin(&mut store, &lying, &all(family)).unwrap() else { panic!("here") };
    for (pack, place) in lacking(&assembling) {
        assembling.write(&piece(family, pack, place)).unwrap();
    }
    let left = lacking(&assembling);
    assert_eq!(left.len(), 1, "the two stay lacking, in one piece");
    assert_eq!(
        assembling.write(&piece(family, left[0].0, left[0].1)).unwrap(),
        0,
        "so the fetcher sees that it is bad"
    );
}

#[test]
fn stray_files_in_model_store_do_not_prevent_startup() {
    let family = family_of(9);
    let (sim, _) = in_use(family, &[1]);
    for path in
        ["/models/lock", "/models/readme", "/models/anomaly/7", "/models/anomaly/partial-9", "/models/anomaly/x"]
    {
        sim.create(Path::new(path)).unwrap();
    }
    let (mut store, found) = restart(&sim);
    assert_eq!(found, []);
    assert!(store.verify(&name(), 7, &trust()).is_err());
    assert!(fetch(&mut store, family, 2).is_ok());
}

proptest! {
    #![proptest_config(tidegate_common::cases!(150))]

    /// A flipped bit is either detected or harmless, and every version can be downloaded again.
    #[test]
    fn any_model_store_damage_is_detected_and_repaired(
        family in 0_usize..16,
        partial: bool,
        what in prop::sample::select(vec!["model", "index", "manifest"]),
        at: usize,
    ) {
        let family = family_of(family);
        let (sim, mut store) = in_use(family, &[1, 2]);
        let dir = if partial {
            let Some(mut assembling) = begin(&mut store, &family[2], &all(family)).unwrap() else { panic!("here") };
            if let Some((pack, place)) = lacking(&assembling).first() {
                assembling.write(&piece(family, *pack, *place)).unwrap();
            }
            Path::new(DIR).join("anomaly/partial-3")
        } else {
            version_dir(2)
        };
        sim.damage(&dir.join(if partial && what == "model" { "data" } else { what }), at);
        let (mut store, _) = restart(&sim);
        for version in [2, 3] {
            match store.verify(&name(), version, &trust()) {
                Ok(_) => prop_assert!(sim.look(&version_dir(version).join("model")).unwrap() == family[version as usize - 1].file),
                Err(e) => prop_assert!(!e.to_string().is_empty()),
            }
            let (proven, _) = fetch(&mut store, family, version).unwrap();
            store.activate(&proven).unwrap();
            prop_assert!(sim.look(&store.current_path(&name())).unwrap() == family[version as usize - 1].file);
        }
    }
}
