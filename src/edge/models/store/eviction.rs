//! Chooses which model versions to evict to make space for a new one. `[pure]`

/// A model version on disk, as seen by the eviction policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredVersion<I> {
    pub id: I,
    pub bytes: u64,
    /// Time at which the version was stored, in milliseconds since the Unix epoch.
    pub since_ms: i64,
    /// Whether the version is incomplete. Incomplete versions are evicted only after all unused complete ones.
    pub partial: bool,
    /// Whether the version is in use or assigned, and so must not be evicted.
    pub pinned: bool,
}

/// Error returned when deleting every unused model version would still not free enough space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoSpace {
    /// Total size in bytes of the versions that cannot be evicted.
    pub pinned_bytes: u64,
}

/// Selects the model versions to delete, oldest first, so that another `bytes` bytes can be stored without exceeding
/// `bytes_max`.
pub fn select_evictions<I: Clone + Ord>(
    items: &[StoredVersion<I>],
    bytes: u64,
    bytes_max: u64,
) -> Result<Vec<I>, NoSpace> {
    let mut used: u64 = items.iter().fold(0, |sum, item| sum.saturating_add(item.bytes));
    let mut candidates: Vec<&StoredVersion<I>> = items.iter().filter(|item| !item.pinned).collect();
    candidates.sort_by(|a, b| (a.partial, a.since_ms, &a.id).cmp(&(b.partial, b.since_ms, &b.id)));
    let mut evicted = Vec::new();
    let mut candidates = candidates.into_iter();
    while used.saturating_add(bytes) > bytes_max {
        let Some(item) = candidates.next() else { return Err(NoSpace { pinned_bytes: used }) };
        used -= item.bytes;
        evicted.push(item.id.clone());
    }
    Ok(evicted)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(tidegate_common::cases!(2_000))]

        #[test]
        fn model_eviction_frees_just_enough_oldest_unpinned_versions(
            items in prop::collection::vec((0_u64..100, 0_i64..5, any::<bool>(), any::<bool>()), 0..8),
            bytes in 0_u64..200,
            bytes_max in 0_u64..500,
        ) {
            let items: Vec<StoredVersion<usize>> = items.into_iter().enumerate()
                .map(|(id, (bytes, since_ms, partial, pinned))| StoredVersion { id, bytes, since_ms, partial, pinned }).collect();
            let sum = |keep: &dyn Fn(&StoredVersion<usize>) -> bool| items.iter().filter(|i| keep(i)).map(|i| i.bytes).sum::<u64>();
            match select_evictions(&items, bytes, bytes_max) {
                Err(no) => {
                    prop_assert_eq!(no.pinned_bytes, sum(&|i| i.pinned));
                    prop_assert!(no.pinned_bytes + bytes > bytes_max);
                }
                Ok(gone) => {
                    prop_assert!(gone.iter().all(|id| !items[*id].pinned));
                    prop_assert!(sum(&|i| !gone.contains(&i.id)) + bytes <= bytes_max);
                    let age = |i: &StoredVersion<usize>| (i.partial, i.since_ms, i.id);
                    if let Some(last) = gone.last() {
                        prop_assert!(sum(&|i| !gone.contains(&i.id) || i.id == *last) + bytes > bytes_max);
                        prop_assert!(items.iter().filter(|i| !i.pinned && !gone.contains(&i.id)).all(|i| age(i) > age(&items[*last])));
                    }
                }
            }
        }
    }
}
