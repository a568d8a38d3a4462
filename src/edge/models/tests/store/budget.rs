//! Tests the disk budget: the oldest unused version is evicted, active versions stay, and one that does not fit is
//! rejected before download.

use proptest::prelude::*;

use super::*;
use crate::store::active::ActiveRecord;

fn store(bytes_max: u64) -> (Sim, ModelStore<Sim>) {
    let sim = Sim::new();
    let store = sim_store(&sim, bytes_max);
    (sim, store)
}

/// Returns a version's size on disk in bytes.
fn bytes(published: &Published) -> u64 {
    (published.file.len() + published.index.encode().len() + published.signed.envelope().encode().len()) as u64
}

fn none() -> BTreeSet<Version> {
    BTreeSet::new()
}

fn install(store: &mut ModelStore<Sim>, family: &[Published], version: u64) -> Result<VerifiedVersion, StoreError> {
    let Some(mut assembling) = begin(store, &family[version as usize - 1], &none())? else {
        return store.verify(&name(), version, &trust());
    };
    for (pack, place) in lacking(&assembling) {
        assembling.write(&piece(family, pack, place)).unwrap();
    }
    store.finish(assembling)
}

#[test]
fn oversized_model_is_rejected_before_any_write() {
    let family = family_of(3);
    let (sim, mut store) = store(bytes(&family[0]) - 1);
    let before = sim.bytes();
    let Err(StoreError::NoSpace { needed, staying, .. }) = begin(&mut store, &family[0], &none()) else {
        panic!("it fits")
    };
    assert_eq!((needed, staying, sim.bytes()), (bytes(&family[0]), 0, before));
}

#[test]
fn model_store_keeps_active_previous_and_assigned_versions() {
    let family = family_of(3);
    let room = bytes(&family[0]) + bytes(&family[1]) + bytes(&family[2]) + 1000;
    let (_, mut store) = store(room);
    for version in [1, 2] {
        let proven = install(&mut store, family, version).unwrap();
        store.activate(&proven).unwrap();
    }
    install(&mut store, family, 3).unwrap();
    let keep = BTreeSet::from([(name(), 1), (name(), 3)]);
    assert!(matches!(begin(&mut store, &family[3], &keep), Err(StoreError::NoSpace { .. })));
    let versions = |store: &ModelStore<Sim>| store.model_dir(&name()).unwrap().versions.into_keys().collect::<Vec<_>>();
    assert_eq!(versions(&store), [1, 2, 3]);
    let proven = install(&mut store, family, 4).unwrap();
    assert_eq!(versions(&store), [1, 2, 4], "the candidate that nobody wants went");
    store.activate(&proven).unwrap();
    assert_eq!(store.rollback(&name(), &trust()).unwrap(), 2);
    // The version before that is still on disk, although nothing protected it from eviction.
    assert_eq!(store.rollback(&name(), &trust()).unwrap(), 1);
    assert!(matches!(store.rollback(&name(), &trust()), Err(StoreError::NoPreviousVersion { .. })));
    let gone = VerifiedVersion::clone(&proven);
    install(&mut store, family, 1).unwrap();
    store.activate(&gone).unwrap();
}

#[test]
fn model_rollback_fails_after_previous_version_is_evicted() {
    let family = family_of(3);
    let (_, mut store) = store(bytes(&family[1]) + bytes(&family[2]) + bytes(&family[3]) + 1000);
    for version in [1, 2, 3] {
        let proven = install(&mut store, family, version).unwrap();
        store.activate(&proven).unwrap();
    }
    install(&mut store, family, 4).unwrap();
    assert!(!store.model_dir(&name()).unwrap().versions.contains_key(&1), "it is not kept for its own sake");
    assert_eq!(store.rollback(&name(), &trust()).unwrap(), 2);
    assert_eq!(store.model_dir(&name()).unwrap().active().previous, None);
    assert!(matches!(store.rollback(&name(), &trust()), Err(StoreError::NoPreviousVersion { .. })));
}

#[test]
fn model_store_with_space_for_two_versions_can_always_update() {
    let family = family_of(3);
    let most = family.windows(2).map(|pair| bytes(&pair[0]) + bytes(&pair[1])).max().unwrap();
    let (_, mut store) = store(most + 10);
    for version in 1..=4 {
        let proven = install(&mut store, family, version).unwrap();
        let active = store.model_dir(&name()).unwrap().active();
        assert_eq!(active.current, (version > 1).then(|| version - 1), "it is in use until the next one is");
        store.activate(&proven).unwrap();
    }
    assert_eq!(store.model_dir(&name()).unwrap().versions.into_keys().collect::<Vec<_>>(), [3, 4]);
    assert_eq!(store.rollback(&name(), &trust()).unwrap(), 3);
    // With space for one and a half versions, the rollback version is not evicted needlessly.
    let (_, mut store) = self::store(bytes(&family[0]) + bytes(&family[1]) + 10);
    for version in [1, 2] {
        let proven = install(&mut store, family, version).unwrap();
        store.activate(&proven).unwrap();
    }
    let large = publish(3, &vec![7; 2 * (family[0].file.len() + family[1].file.len())], &[]);
    assert!(matches!(begin(&mut store, &large, &none()), Err(StoreError::NoSpace { .. })));
    assert_eq!(store.rollback(&name(), &trust()).unwrap(), 1);
}

#[test]
fn evicted_model_version_cannot_be_activated() {
    let family = family_of(3);
    let (_, mut store) = store(bytes(&family[0]).max(bytes(&family[1])) + 200);
    let first = install(&mut store, family, 1).unwrap();
    install(&mut store, family, 2).unwrap();
    assert!(matches!(store.activate(&first), Err(StoreError::Missing { .. })));
}

#[test]
fn model_store_evicts_abandoned_partial_downloads_when_another_begins() {
    let hashes = |published: &Published| published.index.entries().iter().map(|e| e.hash).collect::<BTreeSet<Hash>>();
    let family =
        (0..FAMILIES).map(family_of).find(|family| !hashes(&family[0]).is_disjoint(&hashes(&family[2]))).unwrap();
    let (_, mut store) = store(ROOMY);
    let Some(mut first) = begin(&mut store, &family[0], &none()).unwrap() else { panic!("it is here") };
    assert!(matches!(begin(&mut store, &family[0], &none()), Err(StoreError::Busy { .. })));
    for (pack, place) in lacking(&first) {
        first.write(&piece(family, pack, place)).unwrap();
    }
    first.commit().unwrap();
    let committed = hashes(&family[0]);
    // A second partial version can exist while the first is being assembled.
    drop(begin(&mut store, &family[1], &none()).unwrap());
    assert_eq!(store.model_dir(&name()).unwrap().partials.len(), 2);
    drop(first);
    let Some(third) = begin(&mut store, &family[2], &none()).unwrap() else { panic!("it is here") };
    assert_eq!(store.model_dir(&name()).unwrap().partials.into_keys().collect::<Vec<_>>(), [3]);
    let wanted = hashes(&family[2]);
    for (pack, place) in lacking(&third) {
        let piece = piece(family, pack, place);
        assert!(piece.chunks().any(|(hash, _)| wanted.contains(&hash) && !committed.contains(&hash)));
    }
}

#[test]
fn model_version_number_cannot_be_reused_for_other_content() {
    let family = family_of(5);
    let (_, mut store) = store(ROOMY);
    install(&mut store, family, 1).unwrap();
    let other = publish(1, b"another model of the same version", &[]);
    assert!(matches!(begin(&mut store, &other, &none()), Err(StoreError::VersionReused { .. })));
    // An index of another version.
    let wrong = store.prepare(&family[1].signed, &Arc::new(family[2].index.clone()), &none());
    assert!(matches!(wrong, Err(StoreError::Index(_))));
}

proptest! {
    #![proptest_config(tidegate_common::cases!(100))]

    #[test]
    fn model_store_stays_within_disk_limit_and_never_evicts_active_version(
        family in 0_usize..16,
        room in 2000_u64..16_000,
        steps in prop::collection::vec((1_u64..=4, any::<bool>(), any::<bool>()), 1..10),
    ) {
        let family = family_of(family);
        let (sim, mut store) = store(room);
        for (version, whole, activate) in steps {
            let before = store.model_dir(&name()).unwrap().active();
            let done = if whole {
install(&mut store, family, version).map(Some)
} else {
begin(&mut store, &family[version as usize - 1], &none()).map(|_| None)
};
            match done {
                Ok(Some(proven)) if activate => store.activate(&proven).unwrap(),
                Ok(_) => {
                    let active = store.model_dir(&name()).unwrap().active();
                    // The rollback version is evicted only as a last resort.
                    let alone = ActiveRecord { previous: None, before: None, ..before };
                    prop_assert!(active == before || active == alone, "{:?} after {:?}", active, before);
                }
                Err(StoreError::NoSpace { staying, needed, .. }) => {
                    let in_use = before.current.map_or(0, |version| bytes(&family[version as usize - 1]));
                    prop_assert_eq!(staying, in_use, "only what is in use stays");
                    prop_assert!(staying + needed > room);
                }
                Err(e) => panic!("{e}"),
            }
            let record = 200;
            prop_assert!(sim.bytes() <= room + record, "{} of {room}", sim.bytes());
            let shelf = store.model_dir(&name()).unwrap();
            let in_use = [shelf.active().current, shelf.active().previous].into_iter().flatten();
            prop_assert!(in_use.into_iter().all(|version| shelf.versions[&version].has_expected_size));
        }
    }
}
