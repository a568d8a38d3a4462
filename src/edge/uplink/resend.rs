//! Holds the delivered events that the cloud has asked for, until a lane has sent them.
//!
//! Nothing is saved. The cloud asks again for whatever its audit still misses.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use tokio::sync::watch;

use super::resume::Seq;
use tidegate_common::sys::random;
use tidegate_fleet::artifact::request::RunRange;
use tidegate_storage::outbox::OutboxReader;

/// The open request of each lane. Cheap to clone.
#[derive(Clone, Default)]
pub struct Requests(watch::Sender<BTreeMap<String, Resend>>);

/// The rest of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resend {
    /// The end of the producer's name. Under the lane's own name, Pulsar would drop the events as duplicates.
    pub suffix: String,
    /// Sorted by their start. They may overlap.
    pub ranges: Vec<RangeInclusive<Seq>>,
}

impl Requests {
    pub fn set(&self, lane: &str, resend: Resend) {
        self.0.send_modify(|requests| {
            requests.insert(lane.to_owned(), resend);
        });
    }

    pub fn get(&self, lane: &str) -> Option<Resend> {
        self.0.borrow().get(lane).filter(|resend| !resend.ranges.is_empty()).cloned()
    }

    pub fn update(&self, lane: &str, change: impl FnOnce(&mut Resend)) {
        self.0.send_modify(|requests| requests.get_mut(lane).map_or((), change));
    }

    /// Waits until `lane` has something to send again.
    pub async fn wait(&self, lane: &str) {
        let is_open = |resend: &Resend| !resend.ranges.is_empty();
        // Cannot fail, because `self` has the sender.
        let _ = self.0.subscribe().wait_for(|requests| requests.get(lane).is_some_and(is_open)).await;
    }
}

impl Resend {
    /// Returns the parts of `ranges` that this outbox has delivered under its current name, may still have, and is not
    /// sending again anyway. A copy of the outbox gives the same numbers to other events, so the run must match too.
    pub fn of(reader: &OutboxReader, ranges: &[RunRange]) -> Self {
        let runs = reader.runs();
        let of_run = |range: &RunRange| {
            let numbers = runs.numbers_of(&range.run)?;
            Some(range.first.max(*numbers.start())..=range.last.min(*numbers.end()))
        };
        let mut ranges: Vec<_> = ranges.iter().filter_map(of_run).collect();
        ranges.sort_by_key(|range| *range.start());
        let mut resend = Self { suffix: format!("~r{:08x}", random::bits() as u32), ranges };
        resend.drop_before(reader.oldest());
        resend.drop_from(reader.read_start());
        resend
    }

    pub fn drop_before(&mut self, first: Seq) {
        self.keep(first..=Seq::MAX);
    }

    pub fn drop_from(&mut self, end: Seq) {
        self.keep(0..=end.saturating_sub(1));
    }

    fn keep(&mut self, kept: RangeInclusive<Seq>) {
        for range in &mut self.ranges {
            *range = *range.start().max(kept.start())..=*range.end().min(kept.end());
        }
        self.ranges.retain(|range| !range.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::event::testing::sample;
    use tidegate_storage::outbox::testing;

    #[tokio::test]
    async fn request_covers_only_delivered_events_of_the_named_run() {
        let (_dir, config) = testing::config(&["a"]);
        let mut runs = Vec::new();
        for start in [0, 10] {
            let outbox = testing::open(&config);
            let events = (start..start + 10).map(|n| sample(&n.to_string())).collect();
            outbox.writer("a").unwrap().append(events).await.unwrap();
            runs.push(outbox.reader("a").unwrap().runs().current().id.to_string());
            outbox.close().await;
        }
        let outbox = testing::open(&config);
        let reader = outbox.reader("a").unwrap();
        reader.confirm(15);
        let range = |run: &str, first, last| RunRange { run: run.to_owned(), first, last };
        let asked =
            [range(&runs[1], 13, u64::MAX), range(&runs[0], 0, 12), range("of-a-clone", 1, 20), range(&runs[1], 9, 2)];
        assert_eq!(Resend::of(&reader, &asked).ranges, [1..=10, 13..=15]);
    }
}
