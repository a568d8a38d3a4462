//! Tracks which run of the gateway accepted which sequence numbers of a lane. `[pure]`
//!
//! Two copies of a directory assign the same numbers to different events. So every start begins a run with a random
//! ID, and an event is identified by its run and its number. Each block carries the ID of its run.

use std::collections::HashSet;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::Seq;

/// Number of newest runs that a lane keeps and reports. It keeps an older one only as long as that has a segment.
const RECENT_MAX: usize = 32;

/// Upper bound for the size of a saved run without its gateway's ID, in bytes.
const SAVED_BYTES_MAX: usize = 120;

/// Number of random bits in a run's ID. They are the low ones, which the uplink uses as a tag.
const RANDOM_BITS: u32 = 48;

/// The ID of a run, written as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RunId(pub u64);

impl RunId {
    /// Returns an ID whose high bits are a checksum of `gateway`. Recovery uses it to find the gateway of a run that
    /// is missing from the saved runs.
    pub(super) fn new(random: u64, gateway: &str) -> Self {
        let checksum = u64::from(crc32fast::hash(gateway.as_bytes()));
        Self((checksum << RANDOM_BITS) | (random % (1 << RANDOM_BITS)))
    }

    /// Returns the gateway ID under which the run started, if that is in `known`, and otherwise `default`.
    fn gateway<'a>(self, known: &'a [String], default: &'a str) -> &'a str {
        let mut candidates = std::iter::once(default).chain(known.iter().map(String::as_str));
        candidates.find(|gateway| Self::new(self.0, gateway) == self).unwrap_or(default)
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The events that a lane accepted between one start of the gateway and the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub id: RunId,
    /// The gateway's ID during the run. The events keep it, so that copies with other IDs deliver the same events.
    pub gateway: String,
    /// Sequence number of the run's first event.
    pub first: Seq,
    /// The run that holds the event before `first`, if the gateway had the same ID then.
    pub after: Option<RunId>,
    /// Whether the outbox was closed cleanly. Otherwise this may be a copy, and the run may have continued elsewhere.
    pub closed: bool,
}

/// The runs of a lane, oldest first. Each ends where the next one starts, and the last one is the current run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Runs(Vec<Run>);

impl Runs {
    /// Starts the run `id` of the gateway `gateway` after the event `last`.
    ///
    /// `segments` has the first sequence number and the run of each segment, oldest first. They overrule `saved`,
    /// which is stale if a backup was laid over a newer directory. A run that `saved` lacks keeps its gateway ID if
    /// that is in `known`. Under another ID, the sinks would store its events again.
    pub fn start(
        saved: Vec<Run>,
        segments: &[(Seq, RunId)],
        last: Seq,
        id: RunId,
        gateway: &str,
        known: &[String],
    ) -> Self {
        let saved_from = saved.first().map_or(Seq::MAX, |oldest| oldest.first);
        let (older, newer) = segments.split_at(segments.partition_point(|(first, _)| *first < saved_from));
        let mut runs = Self(Vec::new());
        let older_gateway = saved.first().map_or(gateway, |oldest| &oldest.gateway).to_owned();
        older.iter().for_each(|&(first, id)| runs.insert(first, id, id.gateway(known, &older_gateway)));
        runs.0.extend(saved);
        newer.iter().for_each(|&(first, id)| runs.insert(first, id, id.gateway(known, gateway)));
        runs.insert(last + 1, id, gateway);
        // An old run with a segment must still name its predecessor, or the audit would not expect the evicted events
        // before it.
        let stored: HashSet<RunId> = segments.iter().map(|(_, id)| *id).collect();
        let recent_from = runs.0[runs.0.len().saturating_sub(RECENT_MAX)].first;
        runs.0.retain(|run| run.first >= recent_from || stored.contains(&run.id));
        runs
    }

    /// Returns the disk space that the runs before the newest ones take when they are saved, in bytes.
    pub(super) fn old_bytes(&self) -> u64 {
        let old = self.0.iter().rev().skip(RECENT_MAX);
        old.map(|run| (SAVED_BYTES_MAX + run.gateway.len()) as u64).sum()
    }

    /// Records that the event `first` belongs to the run `id`. If the list disagrees, its runs from `first` on are
    /// dropped.
    fn insert(&mut self, first: Seq, id: RunId, gateway: &str) {
        if self.at(first).is_none_or(|run| run.id != id) {
            self.0.retain(|run| run.first < first);
            let after = self.0.last().filter(|before| before.gateway == gateway).map(|before| before.id);
            self.0.push(Run { id, gateway: gateway.to_owned(), first, after, closed: false });
        }
    }

    /// Gives the current gateway ID to the events from `from` on, unless theirs is in `kept`. A run that also has
    /// earlier events is split, so that neither ID has a gap.
    pub fn adopt(&mut self, from: Seq, kept: &[String]) {
        let gateway = self.current().gateway.clone();
        let is_adopted = |run: &Run| run.gateway != gateway && !kept.contains(&run.gateway);
        let start = self.0.partition_point(|run| run.first < from);
        if let Some(rest) = self.at(from).filter(|run| run.first < from && is_adopted(run)).cloned() {
            self.0.insert(start, Run { first: from, ..rest });
        }
        self.relabel(start, is_adopted);
    }

    /// Gives the current gateway ID to all events of the `forgotten` IDs, also to delivered ones. If there are any,
    /// returns the event since which the gateway has had no other ID.
    pub fn reclaim(&mut self, forgotten: &[String]) -> Option<Seq> {
        let gateway = self.current().gateway.clone();
        let is_forgotten = |run: &Run| run.gateway != gateway && forgotten.contains(&run.gateway);
        if !self.0.iter().any(is_forgotten) {
            return None;
        }
        self.relabel(0, is_forgotten);
        self.0.iter().rev().take_while(|run| run.gateway == gateway).last().map(|run| run.first)
    }

    /// Gives the current gateway ID to the adopted runs from the index `start` on, and links them anew.
    fn relabel(&mut self, start: usize, is_adopted: impl Fn(&Run) -> bool) {
        let gateway = self.current().gateway.clone();
        let Some(first) = (start..self.0.len()).find(|index| is_adopted(&self.0[*index])) else { return };
        for index in first..self.0.len() {
            if is_adopted(&self.0[index]) {
                self.0[index].gateway.clone_from(&gateway);
            }
            let before = self.0[..index].last().filter(|before| before.gateway == self.0[index].gateway);
            self.0[index].after = before.map(|before| before.id);
        }
        // The two parts of a split run may have the same gateway again.
        self.0.dedup_by(|later, earlier| later.id == earlier.id && later.gateway == earlier.gateway);
    }

    /// Returns whether a run of `gateway` holds the event `from` or a later one.
    pub fn has_name_from(&self, gateway: &str, from: Seq) -> bool {
        let start = self.0.partition_point(|run| run.first <= from).saturating_sub(1);
        self.0[start..].iter().any(|run| run.gateway == gateway)
    }

    /// Returns the run of the event `seq`, or `None` if the event is older than all known runs.
    pub fn at(&self, seq: Seq) -> Option<&Run> {
        self.0.get(self.0.partition_point(|run| run.first <= seq).checked_sub(1)?)
    }

    /// Returns the sequence numbers of the run `id` under the gateway's current ID. Those of the current run have no
    /// end.
    pub fn numbers_of(&self, id: &str) -> Option<RangeInclusive<Seq>> {
        let index = self.0.iter().rposition(|run| run.id.to_string() == id && run.gateway == self.current().gateway)?;
        Some(self.0[index].first..=self.0.get(index + 1).map_or(Seq::MAX, |next| next.first - 1))
    }

    pub fn current(&self) -> &Run {
        &self.0[self.0.len() - 1]
    }

    /// Returns the newest runs that have events under the gateway's current ID, oldest first, each with its last
    /// sequence number. `last` is that of the lane.
    pub fn recent(&self, last: Seq) -> Vec<(&Run, Seq)> {
        let mut end = last;
        let mut recent = Vec::new();
        for run in self.0.iter().rev().take(RECENT_MAX).take_while(|run| run.gateway == self.current().gateway) {
            recent.extend((run.first <= end).then_some((run, end)));
            end = run.first - 1;
        }
        recent.reverse();
        recent
    }

    /// Returns the runs to save for the next start. `closed` declares that the current run accepts no more events.
    pub fn to_save(&self, closed: bool) -> Vec<Run> {
        let mut saved = self.0.clone();
        saved.last_mut().into_iter().for_each(|current| current.closed = closed);
        saved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outline(runs: &Runs) -> Vec<(u64, Seq, Option<u64>)> {
        runs.0.iter().map(|run| (run.id.0, run.first, run.after.map(|id| id.0))).collect()
    }

    /// Returns runs 1 and 2, which start at events 1 and 51.
    fn two_runs() -> Runs {
        let first = Runs::start(Vec::new(), &[], 0, RunId(1), "a", &[]);
        Runs::start(first.to_save(true), &[(1, RunId(1))], 50, RunId(2), "a", &[])
    }

    #[test]
    fn outbox_links_each_gateway_run_to_the_previous_run() {
        let runs = two_runs();
        assert_eq!(outline(&runs), [(1, 1, None), (2, 51, Some(1))]);
        assert_eq!([0, 50, 51].map(|seq| runs.at(seq).map(|run| run.id.0)), [None, Some(1), Some(2)]);
        let ends = |last| runs.recent(last).iter().map(|(run, last)| (run.closed, *last)).collect::<Vec<_>>();
        assert_eq!((ends(50), ends(60)), (vec![(true, 50)], vec![(true, 50), (false, 60)]));
    }

    #[test]
    fn outbox_omits_runs_without_events_from_its_run_history() {
        let runs = Runs::start(two_runs().to_save(true), &[], 50, RunId(3), "a", &[]);
        assert_eq!(outline(&runs), [(1, 1, None), (3, 51, Some(1))]);
    }

    #[test]
    fn outbox_prefers_run_ids_in_segments_over_outdated_saved_run_history() {
        let segments = [(1, RunId(1)), (51, RunId(7)), (90, RunId(7)), (120, RunId(8))];
        let runs = Runs::start(two_runs().to_save(false), &segments, 130, RunId(9), "a", &[]);
        assert_eq!(outline(&runs), [(1, 1, None), (7, 51, Some(1)), (8, 120, Some(7)), (9, 131, Some(8))]);
    }

    #[test]
    fn waiting_events_keep_their_gateway_id_after_a_move() {
        let runs = Runs::start(two_runs().to_save(false), &[(51, RunId(2))], 60, RunId(3), "b", &[]);
        assert_eq!([60, 61].map(|seq| &*runs.at(seq).unwrap().gateway), ["a", "b"]);
        assert_eq!((runs.current().after, runs.recent(61).len()), (None, 1));
        assert_eq!([60, 61].map(|from| runs.has_name_from("a", from)), [true, false]);
    }

    #[test]
    fn runs_keep_their_gateway_ids_when_saved_history_is_stale_or_lost() {
        let accepted = [(1, "a"), (2, "a"), (3, "b"), (4, "c"), (5, "unknown")];
        let segments = accepted.map(|(seq, gateway)| (seq, RunId::new(u64::MAX - seq, gateway)));
        let stale = Runs::start(Vec::new(), &[], 0, segments[0].1, "a", &[]).to_save(false);
        let known = ["a", "b"].map(str::to_owned);
        for saved in [stale, Vec::new()] {
            let runs = Runs::start(saved, &segments, 5, RunId::new(6, "c"), "c", &known);
            assert_eq!([1, 2, 3, 4, 5].map(|seq| runs.at(seq).unwrap().gateway.as_str()), ["a", "a", "b", "c", "c"]);
            assert_eq!([2, 3].map(|seq| runs.at(seq).unwrap().after), [Some(segments[0].1), None]);
        }
    }

    #[test]
    fn partly_delivered_run_is_split_when_its_rest_is_adopted() {
        let segments = [(1, RunId(1)), (51, RunId(2))];
        let mut runs = Runs::start(two_runs().to_save(false), &segments, 60, RunId(3), "b", &[]);
        let unchanged = runs.clone();
        runs.adopt(21, &["a".to_owned()]);
        assert_eq!(runs, unchanged);
        runs.adopt(21, &[]);
        assert_eq!(outline(&runs), [(1, 1, None), (1, 21, None), (2, 51, Some(1)), (3, 61, Some(2))]);
        assert_eq!([20, 21].map(|seq| runs.at(seq).unwrap().gateway.as_str()), ["a", "b"]);
        let mut again = Runs::start(runs.to_save(false), &segments, 60, RunId(3), "b", &[]);
        again.adopt(30, &[]);
        assert_eq!(again, runs);
    }

    #[test]
    fn adopted_runs_have_the_new_name_and_form_one_chain() {
        let mut runs = Runs::start(two_runs().to_save(false), &[(51, RunId(2))], 60, RunId(3), "b", &[]);
        runs.adopt(1, &[]);
        assert_eq!(outline(&runs), [(1, 1, None), (2, 51, Some(1)), (3, 61, Some(2))]);
        assert!(!runs.has_name_from("a", 1));
    }

    #[test]
    fn delivered_events_of_a_forgotten_id_join_the_current_chain() {
        let mut moved = Runs::start(two_runs().to_save(true), &[], 60, RunId(3), "b", &[]);
        moved.adopt(55, &[]);
        let mut runs = Runs::start(moved.to_save(true), &[], 80, RunId(4), "a", &[]);
        let forgotten = ["b".to_owned()];
        assert_eq!(runs.reclaim(&forgotten), Some(1));
        assert_eq!(outline(&runs), [(1, 1, None), (2, 51, Some(1)), (3, 61, Some(2)), (4, 81, Some(3))]);
        assert_eq!(runs.recent(80).len(), 3);
        assert_eq!(runs.reclaim(&forgotten), None);
    }

    /// Returns the saved runs and the segments after 100 runs with one event each.
    fn hundred_runs() -> (Vec<Run>, Vec<(Seq, RunId)>) {
        let (mut saved, mut segments) = (Vec::new(), Vec::new());
        for n in 1..=100 {
            saved = Runs::start(saved, &segments, n - 1, RunId(n), "a", &[]).to_save(false);
            segments.push((n, RunId(n)));
        }
        (saved, segments)
    }

    #[test]
    fn outbox_recovers_run_ids_missing_from_saved_history_from_its_segments() {
        let (saved, segments) = hundred_runs();
        let runs = Runs::start(saved[68..].to_vec(), &segments, 100, RunId(101), "a", &[]);
        assert_eq!(outline(&runs), (1..=101).map(|n| (n, n, (n > 1).then(|| n - 1))).collect::<Vec<_>>());
    }

    #[test]
    fn old_run_names_its_evicted_predecessor_until_it_is_delivered() {
        let (saved, _) = hundred_runs();
        let runs = Runs::start(saved, &[(10, RunId(10)), (20, RunId(20))], 100, RunId(101), "a", &[]);
        assert_eq!(outline(&runs)[..3], [(10, 10, Some(9)), (20, 20, Some(19)), (70, 70, Some(69))]);
        let delivered = Runs::start(runs.to_save(false), &[], 100, RunId(102), "a", &[]);
        assert_eq!((delivered.0.len(), delivered.old_bytes()), (RECENT_MAX, 0));
    }

    #[test]
    fn saved_run_fits_its_share_of_the_disk_budget() {
        let id = RunId(u64::MAX);
        let largest = Run { id, gateway: String::new(), first: Seq::MAX, after: Some(id), closed: false };
        assert!(serde_json::to_vec(&largest).unwrap().len() < SAVED_BYTES_MAX);
    }
}
