//! Tests the choice of partitions and the tags in sequence IDs.

use super::*;
use tidegate_common::formats::{Sample, Unknown};
use tidegate_storage::outbox::{RoutesFile, RunId};

/// Returns the IDs of a lane whose run 1 ended at event `last`, followed by the run `then`.
fn ids(last: Seq, then: u64) -> SequenceIds {
    let first = Runs::start(Vec::new(), &[], 0, RunId(1), "a", &[]);
    SequenceIds::new(Arc::new(Runs::start(first.to_save(false), &[], last, RunId(then), "a", &[])), last)
}

#[test]
fn uplink_detects_pulsar_sequence_id_written_by_a_cloned_outbox() {
    let (original, restored, clone) = (ids(250, 2), ids(50, 3), ids(50, 4));
    assert_eq!(restored.verify(original.id(50)), Ok(50));
    assert_eq!(restored.verify(original.id(51)), Err(CopyTrace(51)));
    assert_eq!(restored.verify(clone.id(51)), Err(CopyTrace(51)));
    assert_eq!(original.verify(restored.id(51)), Err(CopyTrace(51)));
    assert_eq!(restored.verify(restored.id(51)), Ok(51));
}

#[test]
fn pulsar_sequence_ids_increase_and_fit_signed_64_bit_integers() {
    for last in [9, (1 << 42) - 1, 1 << 42, (1 << 43) + 5, 1 << 62] {
        let ids = ids(last, u64::MAX);
        let seqs = [last - 8, last, last + 1, last + (1 << 40)];
        assert!(seqs.map(|seq| ids.id(seq)).is_sorted_by(|a, b| a < b && i64::try_from(*b).is_ok()));
        assert_eq!(seqs.map(|seq| ids.verify(ids.id(seq))), seqs.map(Ok));
    }
    assert_eq!([9, 1 << 42].map(|last| ids(last, 2).name("i", "l", "c")), ["a.i.l@c", "a.i.l@c+1"]);
}

#[test]
fn stream_keeps_its_partition_when_partitions_are_added() {
    let mut moved = 0;
    for gateway in (0..50).map(|n| format!("press-{n}")) {
        let mut route = Route::default();
        let chosen = route.partition(&gateway, 2);
        assert_eq!(route.partition(&gateway, 8), chosen);
        moved += usize::from(Route::default().partition(&gateway, 8) != chosen);
        assert_eq!(route.partition(&gateway, 1), 0, "the topic was created anew");
    }
    assert!(moved > 25, "only {moved} of 50 new streams use the new partitions");
}

#[test]
fn uplink_tracks_per_cluster_the_first_event_not_yet_stored_there() {
    let mut routes = Routes::default();
    assert_eq!(routes.select("east", 1).first_absent(Some(50)), Some(51));
    assert_eq!(routes.select("east", 251).first_absent(None), Some(1));
    routes.select("west", 251);
    let east = routes.select("east", 900);
    assert_eq!(east.first_absent(Some(250)), Some(900));
    east.is_dedup_off = true;
    assert_eq!(east.first_absent(None), None);
}

#[test]
fn routes_file_and_sequence_ids_keep_their_formats() {
    Sample::named("routes.json").check_state_file::<Routes>(RoutesFile::FORMAT, Unknown::Ignored);
    // The broker remembers these across an upgrade, and removes duplicates by them.
    let ids = ids(250, 2);
    assert_eq!((ids.name("0123", "alarms", "east").as_str(), ids.id(251)), ("a.0123.alarms@east", 251 << 20 | 2));
}
