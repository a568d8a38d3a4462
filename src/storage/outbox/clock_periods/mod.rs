//! Remembers which setting of the clock a lane's events were accepted under, and how wrong it was. `[pure]`
//!
//! A setting is identified by the time of boot that it implies: the wall clock minus the running time. That changes
//! only when the clock is set. The true time of boot therefore corrects every event of this boot.
//!
//! Architecture invariant: nothing changes the time or the marks of an event that may have been sent.

use serde::{Deserialize, Serialize};

use super::Seq;
use tidegate_common::sys::clock::{DRIFT_MS_MAX, EARLIEST_MS, SKEW_MS_MAX};

/// Maximum number of periods. Beyond it, the events of an old one share the estimate of its predecessor.
pub const PERIODS_MAX: usize = 36;

/// Maximum number of earlier periods whose events were sent, and are still on disk. That is one boot a day for years.
pub const ARCHIVED_MAX: usize = 4096;

/// Maximum number of settings that are remembered from the previous boot.
pub const FORMER_SETTINGS_MAX: usize = 8;

/// A smaller change of the clock begins no period. With [`ERROR_MS_MAX`], events stay within 2 s of the true time.
const STEP_MS_MAX: u64 = 500;
/// A smaller error of the clock is not corrected.
const ERROR_MS_MAX: u64 = 1500;

/// What the clocks show at one moment.
#[derive(Clone, Copy, Debug)]
pub struct TimeSample {
    pub wall_ms: i64,
    pub running_ms: i64,
    /// When the machine booted according to a trusted clock, if one has told the time.
    pub true_boot_ms: Option<i64>,
    /// How far the wall clock is ahead of the server's, which may be wrong too.
    pub ahead_of_server_ms: Option<i64>,
}

/// Consecutive events whose times are equally wrong. A period ends where the next one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    pub first: Seq,
    /// The wall clock minus the running time, or `None` if the machine has booted since.
    pub boot_ms: Option<i64>,
    /// How far the clock was moved to reach this setting.
    pub step_ms: i64,
    /// The amount to add to a time of this clock.
    pub shift_ms: i64,
    pub certainty: Certainty,
    /// Whether the gateway had joined a fleet.
    pub is_joined: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Certainty {
    /// A trusted clock gave the shift, which is 0 if the clock was right.
    Known,
    /// Nothing speaks for or against the clock.
    Unconfirmed,
    /// The server's clock showed another time, and neither was synchronized.
    Disputed,
    /// The clock may have been wrong, but there is no better time.
    Doubtful,
    /// The clock was wrong, and the shift is the best estimate.
    Estimated,
}

/// When an event was accepted, without the steps of the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acceptance {
    /// The time since the boot, to within [`STEP_MS_MAX`]. It is known only for this boot and the previous one.
    pub running_ms: Option<i64>,
    pub is_this_boot: bool,
    /// The true time if it is known, and otherwise that of the wall clock, in Unix milliseconds.
    pub unix_ms: i64,
}

/// The last settings of the clock in the previous boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FormerBoot {
    /// The first event of each setting, and the time of boot that it implied.
    settings: Vec<(Seq, i64)>,
    /// The last event of that boot.
    last: Seq,
}

/// The periods of one lane, oldest first. The last one is that of new events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SavedPeriods", into = "SavedPeriods")]
pub struct Periods {
    periods: Vec<Period>,
    /// The periods before those. They no longer change, and are saved on their own.
    archived: Vec<Period>,
    boot: Boot,
    former: FormerBoot,
    /// No later event has been sent. It is [`Seq::MAX`] while the lane sends, so that sending needs no writes.
    sent_max: Seq,
    /// The best estimate of the time at which this was saved.
    saved_ms: i64,
    /// Whether this machine's clock was ever seen to be wrong.
    has_been_wrong: bool,
    /// The last event that may have been sent.
    sent: Seq,
    /// The sequence number of the next event.
    next: Seq,
    is_joined: bool,
    /// Whether the last sample had the true time.
    is_told: bool,
    /// Counts the changes that must be saved.
    version: u64,
}

/// The part of [`Periods`] that is saved. Its format is frozen, like those of the types in it.
#[derive(Serialize, Deserialize)]
struct SavedPeriods {
    periods: Vec<Period>,
    boot: Boot,
    former: FormerBoot,
    sent_max: Seq,
    saved_ms: i64,
    has_been_wrong: bool,
    version: u64,
}

impl From<Periods> for SavedPeriods {
    fn from(Periods { periods, boot, former, sent_max, saved_ms, has_been_wrong, version, .. }: Periods) -> Self {
        Self { periods, boot, former, sent_max, saved_ms, has_been_wrong, version }
    }
}

impl From<SavedPeriods> for Periods {
    fn from(SavedPeriods { periods, boot, former, sent_max, saved_ms, has_been_wrong, version }: SavedPeriods) -> Self {
        Self { periods, boot, former, sent_max, saved_ms, has_been_wrong, version, ..Self::default() }
    }
}

/// What is known about the current boot. The times of boot are in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Boot {
    id: String,
    true_ms: Option<i64>,
    /// The time of boot by the last plausible clock, or else by the last known time.
    believed_ms: i64,
    /// A clock that implies an earlier boot is behind the last known time.
    earliest_ms: i64,
    /// The time that a clock which was set back must reach before it is plausible again.
    set_back_from_ms: Option<i64>,
}

/// The state of a lane and its machine when the outbox is opened.
#[derive(Clone, Debug)]
pub struct Start {
    /// Empty if the kernel does not tell it, which counts as a reboot.
    pub boot_id: String,
    pub last: Seq,
    /// When the event `last` was accepted, if it is still on disk.
    pub last_accepted_ms: Option<i64>,
    /// A time that is known to have passed.
    pub known_ms: i64,
    pub is_joined: bool,
}

impl TimeSample {
    fn boot_ms(&self) -> i64 {
        self.wall_ms.saturating_sub(self.running_ms)
    }
}

impl Certainty {
    pub fn is_uncertain(self) -> bool {
        matches!(self, Self::Disputed | Self::Doubtful | Self::Estimated)
    }
}

impl Periods {
    /// Continues saved periods in a new process.
    pub fn resume(&mut self, start: Start, sample: TimeSample) {
        self.is_joined = start.is_joined;
        self.sent_max = if self.periods.is_empty() { start.last } else { self.sent_max.min(start.last) };
        self.sent = self.sent_max;
        self.set_next(start.last + 1);
        if start.boot_id.is_empty() || start.boot_id != self.boot.id {
            self.begin_boot(start, sample);
        } else if let Some(current) = self.periods.last().copied().filter(|period| period.is_joined != self.is_joined) {
            self.push(Period { first: self.next, is_joined: self.is_joined, ..current });
        }
        self.observe(sample);
        self.version += 1;
    }

    /// Takes note of a step of the clock, and of the true time.
    pub fn observe(&mut self, sample: TimeSample) {
        if let Some(true_ms) = sample.true_boot_ms
            && self.boot.true_ms.is_none_or(|old_ms| old_ms.abs_diff(true_ms) > STEP_MS_MAX)
        {
            self.learn(true_ms);
        }
        if self.is_told && sample.true_boot_ms.is_none() {
            self.unlearn(sample.boot_ms());
        }
        self.is_told = sample.true_boot_ms.is_some();
        if self.has_stepped(sample) {
            self.begin_setting(sample);
        } else if self.boot.set_back_from_ms.take_if(|from_ms| sample.wall_ms >= *from_ms).is_some()
            && let Some(current) = self.periods.last().copied().filter(|period| period.certainty == Certainty::Doubtful)
        {
            self.boot.earliest_ms = self.boot.believed_ms;
            self.push(Period { first: self.next, certainty: Certainty::Unconfirmed, ..current });
        }
        if let Some(ahead_ms) = sample.ahead_of_server_ms {
            self.compare_with_server(ahead_ms);
        }
    }

    /// Returns whether the clock was set since the current period began.
    pub fn has_stepped(&self, sample: TimeSample) -> bool {
        self.current_boot_ms().is_none_or(|boot_ms| boot_ms.abs_diff(sample.boot_ms()) > STEP_MS_MAX)
    }

    /// Sets the number of the next event. It moves back if a commit has failed.
    pub fn set_next(&mut self, next: Seq) {
        self.next = next;
        if let Some(current) = self.periods.last().copied().filter(|period| period.first > next) {
            self.push(Period { first: next, ..current });
        }
    }

    /// Declares that the events up to `last` are about to be sent.
    pub fn mark_sent(&mut self, last: Seq) {
        self.sent = self.sent.max(last);
        if self.sent > self.sent_max {
            self.sent_max = Seq::MAX;
            self.version += 1;
        }
    }

    /// Declares that the lane has stopped sending, so that the next process can still correct the waiting events.
    pub fn mark_paused(&mut self) {
        if self.sent_max != self.sent {
            self.sent_max = self.sent;
            self.version += 1;
        }
    }

    /// Returns whether the true time could still change the event `seq`.
    pub fn is_correctable(&self, seq: Seq) -> bool {
        seq > self.sent && self.boot.true_ms.is_none()
    }

    /// Returns whether something suggests that an event which is not yet sent has a wrong time.
    pub fn is_in_doubt(&self) -> bool {
        // A dispute does not count, because the server has already answered.
        let is_doubted = |period: &Period| matches!(period.certainty, Certainty::Doubtful | Certainty::Estimated);
        self.has_been_wrong || self.periods_from(self.sent + 1).iter().any(is_doubted)
    }

    /// Returns the period of the event `from`, if it has one, and all later periods.
    pub fn periods_from(&self, from: Seq) -> &[Period] {
        starting_with(&self.periods, from)
    }

    /// Like [`Self::periods_from`], with the archived periods.
    pub fn all_from(&self, from: Seq) -> Vec<Period> {
        if self.periods.first().is_some_and(|oldest| oldest.first <= from) {
            return self.periods_from(from).to_vec();
        }
        [starting_with(&self.archived, from), &self.periods].concat()
    }

    pub fn archived(&self) -> &[Period] {
        &self.archived
    }

    /// Takes the saved archive. After a crash, it may have periods that these still have too.
    pub fn set_archived(&mut self, mut archived: Vec<Period>) {
        archived.retain(|period| self.periods.first().is_some_and(|oldest| period.first < oldest.first));
        self.archived = archived;
    }

    /// Returns what the clock that accepted the event `seq` would show now, had nobody set it.
    pub fn now_ms_for(&self, seq: Seq, sample: TimeSample) -> i64 {
        let boot_ms = period_of(&self.periods, seq).and_then(|period| period.boot_ms);
        boot_ms.map_or(sample.wall_ms, |boot_ms| boot_ms.saturating_add(sample.running_ms))
    }

    /// `accepted_ms` is the time that the wall clock showed when the event `seq` was accepted.
    pub fn acceptance(&self, seq: Seq, accepted_ms: i64) -> Acceptance {
        let period = period_of(&self.periods, seq);
        let boot_ms = period.and_then(|period| period.boot_ms);
        let former = self.former.settings.iter().rfind(|(first, _)| (*first..=self.former.last).contains(&seq));
        let shift_ms = period.filter(|period| period.certainty == Certainty::Known).map_or(0, |period| period.shift_ms);
        Acceptance {
            running_ms: boot_ms.or(former.map(|(_, boot_ms)| *boot_ms)).map(|ms| accepted_ms.saturating_sub(ms)),
            is_this_boot: boot_ms.is_some(),
            unix_ms: accepted_ms.saturating_add(shift_ms),
        }
    }

    /// Forgets the periods that end before the event `oldest`.
    pub fn prune(&mut self, oldest: Seq) {
        let unused = self.periods.len() - self.periods_from(oldest).len();
        self.periods.drain(..unused);
        let is_archive_used = self.periods.first().is_some_and(|period| oldest < period.first);
        let used = if is_archive_used { starting_with(&self.archived, oldest).len() } else { 0 };
        self.archived.drain(..self.archived.len() - used);
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns a value that is greater for a state that was saved later.
    pub fn order(&self) -> (u64, i64) {
        (self.version, self.saved_ms)
    }

    /// Returns the state to save at the running time `running_ms`.
    pub fn to_save(&self, running_ms: i64) -> Self {
        let boot_ms = self.boot.true_ms.unwrap_or(self.boot.believed_ms);
        Self { saved_ms: boot_ms.saturating_add(running_ms), ..self.clone() }
    }

    fn current_boot_ms(&self) -> Option<i64> {
        self.periods.last()?.boot_ms
    }

    fn begin_boot(&mut self, start: Start, sample: TimeSample) {
        // An event of an older period may have been sent with a time that has since proven wrong.
        let last_period = self.periods.last().filter(|period| period.first <= start.last);
        let last_event_ms =
            last_period.zip(start.last_accepted_ms).map(|(period, ms)| ms.saturating_add(period.shift_ms));
        let known_ms = self.saved_ms.max(start.known_ms).max(last_event_ms.unwrap_or(0)).max(EARLIEST_MS);
        let is_plausible = sample.wall_ms >= EARLIEST_MS.max(known_ms - SKEW_MS_MAX);
        let believed_ms = if is_plausible { sample.boot_ms() } else { known_ms - sample.running_ms };
        self.boot = Boot { id: start.boot_id, believed_ms, earliest_ms: believed_ms, ..Boot::default() };
        let mut settings = Vec::new();
        for period in &mut self.periods {
            settings.extend(period.boot_ms.take().map(|boot_ms| (period.first, boot_ms)));
        }
        settings.dedup_by_key(|(_, boot_ms)| *boot_ms);
        settings.drain(..settings.len().saturating_sub(FORMER_SETTINGS_MAX));
        self.former = FormerBoot { settings, last: start.last };
        self.push(Period {
            first: self.next,
            boot_ms: Some(sample.boot_ms()),
            step_ms: 0,
            shift_ms: believed_ms - sample.boot_ms(),
            certainty: if is_plausible { Certainty::Unconfirmed } else { Certainty::Estimated },
            is_joined: self.is_joined,
        });
        // A trusted clock may yet show that the last known time was the wrong one.
        if self.has_been_wrong || !is_plausible && sample.true_boot_ms.is_none() {
            self.distrust_earlier_boots();
        }
    }

    /// Corrects the unsent events of this boot, and the events to come.
    fn learn(&mut self, true_ms: i64) {
        self.boot.true_ms = Some(true_ms);
        self.version += 1;
        let error_ms = |period: &Period| period.boot_ms.map_or(0, |boot_ms| boot_ms.abs_diff(true_ms));
        if self.periods.iter().any(|period| error_ms(period) > SKEW_MS_MAX.unsigned_abs()) {
            self.distrust_earlier_boots();
        }
        // A known time stays: the running time drifts, and stands still in a paused virtual machine.
        self.revise_unsent(|period| match period.boot_ms {
            Some(boot_ms) if period.certainty != Certainty::Known => corrected(period, boot_ms, true_ms),
            _ => period,
        });
        if let Some(current) = self.periods.last().copied()
            && let Some(boot_ms) = current.boot_ms
            && boot_ms.saturating_add(current.shift_ms).abs_diff(true_ms) > ERROR_MS_MAX
        {
            self.push(corrected(Period { first: self.next, ..current }, boot_ms, true_ms));
        }
    }

    /// Begins or ends the dispute about the current setting of the clock.
    fn compare_with_server(&mut self, ahead_ms: i64) {
        let (old, new) = if ahead_ms.unsigned_abs() > DRIFT_MS_MAX {
            (Certainty::Unconfirmed, Certainty::Disputed)
        } else {
            (Certainty::Disputed, Certainty::Unconfirmed)
        };
        let Some(current) = self.periods.last().copied().filter(|period| period.certainty == old) else { return };
        self.revise_unsent(|period| {
            let is_affected = period.boot_ms == current.boot_ms && period.certainty == old;
            if is_affected { Period { certainty: new, ..period } } else { period }
        });
    }

    /// Returns to the gateway's own clock, because the server has taken its time back.
    fn unlearn(&mut self, believed_ms: i64) {
        let id = std::mem::take(&mut self.boot.id);
        self.boot = Boot { id, believed_ms, earliest_ms: believed_ms, ..Boot::default() };
        self.revise_unsent(|period| match period.boot_ms {
            Some(boot_ms) if boot_ms.abs_diff(believed_ms) <= STEP_MS_MAX => {
                Period { shift_ms: 0, certainty: Certainty::Unconfirmed, ..period }
            }
            Some(boot_ms) => {
                Period { shift_ms: believed_ms.saturating_sub(boot_ms), certainty: Certainty::Estimated, ..period }
            }
            None => period,
        });
    }

    /// Begins the period of a clock that has just been set.
    fn begin_setting(&mut self, sample: TimeSample) {
        let boot_ms = sample.boot_ms();
        let period = Period {
            first: self.next,
            boot_ms: Some(boot_ms),
            step_ms: self.current_boot_ms().map_or(0, |old_ms| boot_ms.saturating_sub(old_ms)),
            shift_ms: 0,
            certainty: Certainty::Unconfirmed,
            is_joined: self.is_joined,
        };
        if let Some(true_ms) = self.boot.true_ms {
            self.push(corrected(period, boot_ms, true_ms));
        } else if sample.wall_ms < EARLIEST_MS {
            let shift_ms = self.boot.believed_ms.saturating_sub(boot_ms);
            self.push(Period { shift_ms, certainty: Certainty::Estimated, ..period });
        } else {
            let certainty = self.believe(sample);
            self.push(Period { certainty, ..period });
        }
    }

    /// Follows a clock that somebody has set to a plausible date, and returns the certainty of its events.
    ///
    /// A clock that was set back is followed too, or nobody could fix it by hand on a gateway without a time service.
    fn believe(&mut self, sample: TimeSample) -> Certainty {
        let believed_ms = sample.boot_ms();
        let known_ms = self.boot.earliest_ms.saturating_add(sample.running_ms);
        let is_set_back = sample.wall_ms < known_ms - SKEW_MS_MAX;
        self.boot.believed_ms = believed_ms;
        self.boot.set_back_from_ms = is_set_back.then_some(known_ms);
        self.revise_unsent(|period| match (period.boot_ms, period.certainty) {
            (Some(boot_ms), Certainty::Estimated) if !is_set_back => {
                Period { shift_ms: believed_ms.saturating_sub(boot_ms), ..period }
            }
            (Some(boot_ms), Certainty::Unconfirmed) if boot_ms.abs_diff(believed_ms) > SKEW_MS_MAX.unsigned_abs() => {
                Period { certainty: Certainty::Doubtful, ..period }
            }
            _ => period,
        });
        if is_set_back { Certainty::Doubtful } else { Certainty::Unconfirmed }
    }

    fn distrust_earlier_boots(&mut self) {
        self.has_been_wrong = true;
        self.revise_unsent(|period| match (period.boot_ms, period.certainty) {
            (None, Certainty::Unconfirmed) => Period { certainty: Certainty::Doubtful, ..period },
            _ => period,
        });
    }

    /// Replaces each period with `revise` of it, but only for the events that cannot have been sent.
    fn revise_unsent(&mut self, revise: impl Fn(Period) -> Period) {
        let unsent = self.sent + 1;
        let mut old = std::mem::take(&mut self.periods).into_iter().peekable();
        while let Some(period) = old.next() {
            if period.first < unsent {
                self.push(period);
            }
            if old.peek().is_none_or(|later| later.first > unsent) {
                self.push(revise(Period { first: period.first.max(unsent), ..period }));
            }
        }
    }

    /// Makes `period` the current one. It replaces those that start at its first event or later.
    fn push(&mut self, period: Period) {
        self.version += 1;
        self.periods.retain(|earlier| earlier.first < period.first);
        if self.periods.last().is_some_and(|last| Period { first: period.first, ..*last } == period) {
            return;
        }
        self.periods.push(period);
        if self.periods.len() > PERIODS_MAX {
            self.drop_one();
        }
    }

    /// Archives the oldest period if all its events were sent. Otherwise, merges the two oldest without sent events.
    fn drop_one(&mut self) {
        if self.periods[1].first <= self.sent + 1 {
            self.archived.push(self.periods.remove(0));
            self.archived.drain(..self.archived.len().saturating_sub(ARCHIVED_MAX));
        } else {
            let unsent = self.periods.partition_point(|period| period.first <= self.sent);
            self.periods.remove(unsent + 1);
            let merged = &mut self.periods[unsent];
            merged.boot_ms = None;
            merged.certainty = Certainty::Doubtful;
        }
    }
}

/// Returns the period of the event `seq`. An event has none if the clock's file was lost.
pub fn period_of(periods: &[Period], seq: Seq) -> Option<&Period> {
    periods.get(periods.partition_point(|period| period.first <= seq).checked_sub(1)?)
}

fn starting_with(periods: &[Period], seq: Seq) -> &[Period] {
    &periods[periods.partition_point(|period| period.first <= seq).saturating_sub(1)..]
}

fn corrected(period: Period, boot_ms: i64, true_ms: i64) -> Period {
    let shift_ms = if boot_ms.abs_diff(true_ms) > ERROR_MS_MAX { true_ms.saturating_sub(boot_ms) } else { 0 };
    Period { shift_ms, certainty: Certainty::Known, ..period }
}

#[cfg(test)]
mod tests;
