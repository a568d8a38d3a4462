//! Tracks recently confirmed events for redelivery after a failover. A cluster may fail after confirming events but
//! before passing them on. `[pure]`

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Seq;

/// Number of times per retention period that delivery progress is sampled.
///
/// The samples determine which delivered events are old enough to delete.
const POSITIONS: u32 = 16;

/// Tracks which delivered events stay on disk so that they can be sent again after a Pulsar failover. By default, none
/// do.
#[derive(Debug, Default)]
pub struct RedeliveryWindow {
    /// How long delivered events are kept, measured back from Pulsar's latest confirmation.
    retention: Duration,
    /// Samples of delivery progress as (time, last confirmed sequence number), oldest first.
    ///
    /// At most one is older than the retention period.
    positions: VecDeque<(Instant, Seq)>,
    /// The last event that was confirmed before the oldest sample, at a time that is not known.
    unsampled: Seq,
    last: Option<Instant>,
    /// First sequence number of the running redelivery.
    from: Seq,
    /// Last sequence number of the running redelivery, or 0 if none is running.
    until: Seq,
}

impl RedeliveryWindow {
    /// Returns the window of a lane whose events up to `confirmed` were delivered before this process started.
    pub fn after(confirmed: Seq) -> Self {
        Self { unsampled: confirmed, ..Self::default() }
    }

    pub fn set_retention(&mut self, keep: Duration) {
        self.retention = keep;
    }

    /// Records that Pulsar had stored all events up to sequence number `confirmed` at time `now`, which starts their
    /// retention period.
    pub fn confirmed(&mut self, confirmed: Seq, now: Instant) {
        self.last = Some(now);
        if self.positions.back().is_none_or(|(at, _)| now - *at >= self.retention / POSITIONS) {
            self.positions.push_back((now, confirmed));
        }
        while self.positions.get(1).is_some_and(|(at, _)| now - *at >= self.retention)
            && let Some((_, through)) = self.positions.pop_front()
        {
            self.unsampled = through;
        }
    }

    /// Returns the highest sequence number known to be past its retention period, or 0 if there is none.
    fn expired_through(&self) -> Seq {
        let counts = |at: Instant| self.last.is_some_and(|last| last - at < self.retention);
        // Events confirmed before this process started may still be within the period.
        self.positions.front().filter(|(at, _)| !counts(*at)).map_or(0, |(_, through)| *through)
    }

    /// Returns whether confirmed events up to `last` must stay on disk.
    pub fn needs(&self, last: Seq) -> bool {
        // Events of a running redelivery stay even if retention was switched off.
        self.until > 0 && last >= self.from || !self.retention.is_zero() && last > self.expired_through()
    }

    /// Starts redelivering the retained events up to `confirmed`. Returns the sequence number at which reading resumes.
    ///
    /// Of the events whose time of confirmation is not known, those from `recent_start` on are sent.
    pub fn rewind(&mut self, confirmed: Seq, recent_start: Seq) -> Seq {
        if !self.retention.is_zero() {
            let from = match self.expired_through() {
                0 => recent_start.min(self.unsampled + 1),
                expired => expired + 1,
            };
            self.rewind_to(from, confirmed);
        }
        self.read_start(confirmed + 1)
    }

    /// Starts redelivering the events from `from` up to `confirmed`.
    pub fn rewind_to(&mut self, from: Seq, confirmed: Seq) {
        self.from = self.read_start(confirmed + 1).min(from);
        self.until = confirmed;
    }

    /// Records that redelivered events up to `through` are confirmed.
    pub fn arrived(&mut self, through: Seq) {
        if through >= self.until {
            self.until = 0;
        }
    }

    /// Returns the sequence number at which reading starts. `first` is that of the first unconfirmed event.
    ///
    /// While events are being resent, reading starts at the beginning of the redelivery if that is earlier.
    pub fn read_start(&self, first: Seq) -> Seq {
        if self.until > 0 { self.from.min(first) } else { first }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEEP: Duration = Duration::from_secs(60);

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// Everything confirmed within the redelivery window is kept and read again, and little else.
        #[test]
        fn redelivery_window_keeps_and_rereads_recently_confirmed_events(
            steps in prop::collection::vec((0..20_000u64, 1..50u64), 1..60)
        ) {
            let (start, mut ms, mut through) = (Instant::now(), 0, 0);
            let mut again = RedeliveryWindow::default();
            again.set_retention(KEEP);
            let mut all: Vec<(u64, Seq)> = Vec::new();
            for (pause, events) in steps {
                (ms, through) = (ms + pause, through + events);
                again.confirmed(through, start + Duration::from_millis(ms));
                all.push((ms, through));
                let keep = KEEP.as_millis() as u64;
                // The last position that is certainly too old, and the first event behind it.
                let due = all.iter().rev().find(|(at, _)| ms - at >= keep).map_or(1, |(_, seq)| seq + 1);
                let slack = all.iter().rev().find(|(at, _)| ms - at >= keep + keep / 8 + 20_000).map_or(1, |(_, seq)| seq + 1);
                let mut now = RedeliveryWindow { positions: again.positions.clone(), ..again };
                let from = now.rewind(through, 1);
                prop_assert!((slack..=due).contains(&from), "{from}, not {slack} to {due}");
                prop_assert!(now.needs(from.max(1)) && now.read_start(through + 1) == from);
                now.arrived(through - 1);
                prop_assert_eq!(now.read_start(through + 1), from);
                now.arrived(through);
                prop_assert_eq!(now.read_start(through + 1), through + 1);
            }
        }
    }

    #[test]
    fn outbox_keeps_no_confirmed_events_for_redelivery_by_default() {
        let mut again = RedeliveryWindow::default();
        again.confirmed(10, Instant::now());
        assert!(!again.needs(10));
        assert_eq!((again.rewind(10, 1), again.read_start(11)), (11, 11));
    }

    #[test]
    fn outbox_redelivery_in_progress_continues_when_retention_is_set_to_zero() {
        let mut again = RedeliveryWindow::default();
        again.set_retention(KEEP);
        again.confirmed(10, Instant::now());
        assert_eq!(again.rewind(10, 1), 1);
        again.set_retention(Duration::ZERO);
        assert!(again.needs(10) && again.read_start(11) == 1);
        again.arrived(10);
        assert!(!again.needs(10));
    }

    /// Confirmation times from before the restart are unknown, so all recent events are within the window.
    #[test]
    fn outbox_redelivery_after_restart_begins_at_oldest_recent_event() {
        let mut again = RedeliveryWindow::after(500);
        again.set_retention(KEEP);
        assert!(again.needs(1));
        assert_eq!(again.rewind(500, 400), 400);
        assert_eq!(again.rewind(500, 1), 1);
    }
}
