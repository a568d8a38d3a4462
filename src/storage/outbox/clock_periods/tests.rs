//! Tests the periods on a simulated machine, whose true time is known.

use proptest::prelude::*;

use super::Certainty::{Disputed, Doubtful, Estimated, Known, Unconfirmed};
use super::*;

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
const START_MS: i64 = EARLIEST_MS + 400 * DAY_MS;

#[derive(Default)]
struct Machine {
    periods: Periods,
    saved: String,
    boots: u32,
    true_ms: i64,
    running_ms: i64,
    error_ms: i64,
    is_told: bool,
    /// The true time and the clock's time of each event.
    events: Vec<(i64, i64)>,
}

impl Machine {
    fn boot_at(wall_ms: i64) -> Self {
        let mut machine = Self { true_ms: START_MS, ..Self::default() };
        machine.reboot(wall_ms);
        machine
    }

    fn sample(&self) -> TimeSample {
        let true_boot_ms = self.is_told.then_some(self.true_ms - self.running_ms);
        TimeSample {
            wall_ms: self.true_ms + self.error_ms,
            running_ms: self.running_ms,
            true_boot_ms,
            ahead_of_server_ms: None,
        }
    }

    /// Saves only after a change, as the lane does.
    fn change(&mut self, change: impl FnOnce(&mut Periods)) {
        let version = self.periods.version();
        change(&mut self.periods);
        if self.periods.version() != version {
            self.saved = serde_json::to_string(&self.periods.to_save(self.running_ms)).unwrap();
        }
    }

    fn reboot(&mut self, wall_ms: i64) {
        self.boots += 1;
        self.running_ms = 0;
        self.error_ms = wall_ms - self.true_ms;
        self.kill();
    }

    fn kill(&mut self) {
        self.is_told = false;
        self.periods = serde_json::from_str(&self.saved).unwrap_or_default();
        let start = Start {
            boot_id: self.boots.to_string(),
            last: self.events.len() as Seq,
            last_accepted_ms: self.events.last().map(|(_, wall_ms)| *wall_ms),
            known_ms: 0,
            is_joined: true,
        };
        let sample = self.sample();
        self.change(|periods| periods.resume(start, sample));
    }

    fn set_error(&mut self, error_ms: i64) {
        self.error_ms = error_ms;
    }

    fn tell(&mut self) {
        self.is_told = true;
        let sample = self.sample();
        self.change(|periods| periods.observe(sample));
    }

    /// Accepts an event an hour later.
    fn accept(&mut self) {
        self.true_ms += HOUR_MS;
        self.running_ms += HOUR_MS;
        let sample = self.sample();
        self.change(|periods| periods.observe(sample));
        self.events.push((self.true_ms, sample.wall_ms));
        self.periods.set_next(self.events.len() as Seq + 1);
    }

    fn send(&mut self, last: usize) {
        self.change(|periods| periods.mark_sent(last as Seq));
    }

    /// Returns the certainty of each event, and how far its shifted time is from the true one.
    fn outcomes(&self) -> Vec<(Certainty, i64)> {
        let periods = self.periods.all_from(0);
        let outcome = |(seq, (true_ms, wall_ms)): (Seq, &(i64, i64))| {
            let period = period_of(&periods, seq).unwrap();
            (period.certainty, wall_ms + period.shift_ms - true_ms)
        };
        (1..).zip(&self.events).map(outcome).collect()
    }
}

#[test]
fn unsent_events_are_uncertain_while_the_server_shows_another_time() {
    let mut machine = Machine::boot_at(START_MS);
    let hear_server = |machine: &mut Machine, ahead_ms| {
        let sample = TimeSample { ahead_of_server_ms: Some(ahead_ms), ..machine.sample() };
        machine.change(|periods| periods.observe(sample));
    };
    machine.accept();
    machine.send(1);
    machine.accept();
    hear_server(&mut machine, -2 * HOUR_MS);
    machine.send(2);
    machine.accept();
    assert_eq!(machine.outcomes(), [(Unconfirmed, 0), (Disputed, 0), (Disputed, 0)]);
    hear_server(&mut machine, 90_000);
    assert_eq!(machine.outcomes(), [(Unconfirmed, 0), (Disputed, 0), (Unconfirmed, 0)]);
}

#[test]
fn true_time_corrects_every_setting_of_this_boot() {
    let mut machine = Machine::boot_at(0);
    for error_ms in [-START_MS, -30 * DAY_MS, 400 * DAY_MS, -3000, 0] {
        machine.set_error(error_ms);
        machine.accept();
        machine.kill();
    }
    machine.tell();
    machine.set_error(DAY_MS);
    machine.accept();
    machine.kill();
    machine.accept();
    assert_eq!(machine.outcomes(), [(Known, 0); 7]);
}

#[test]
fn stale_or_unset_clock_continues_from_the_last_known_time() {
    for wall_ms in [0, START_MS - 30 * DAY_MS] {
        let mut machine = Machine::boot_at(START_MS);
        machine.accept();
        machine.true_ms += DAY_MS;
        machine.reboot(wall_ms);
        machine.accept();
        machine.accept();
        machine.reboot(wall_ms);
        machine.accept();
        machine.tell();
        assert_eq!(machine.outcomes(), [(Doubtful, 0), (Estimated, -DAY_MS), (Estimated, -DAY_MS), (Known, 0)]);
    }
}

#[test]
fn earlier_boot_is_doubted_only_if_the_clock_proves_wrong() {
    for (error_ms, expected) in [(0, Unconfirmed), (-HOUR_MS, Doubtful)] {
        let mut machine = Machine::boot_at(START_MS);
        machine.accept();
        machine.true_ms += DAY_MS;
        machine.reboot(machine.true_ms + error_ms);
        machine.tell();
        assert_eq!(machine.outcomes(), [(expected, 0)]);
    }
}

#[test]
fn clock_that_is_set_by_hand_is_followed() {
    let mut machine = Machine::boot_at(0);
    machine.accept();
    machine.set_error(0);
    machine.accept();
    assert_eq!(machine.outcomes(), [(Estimated, 0), (Unconfirmed, 0)]);

    let mut machine = Machine::boot_at(START_MS + HOUR_MS / 2);
    machine.accept();
    machine.set_error(0);
    machine.accept();
    machine.accept();
    assert_eq!(machine.outcomes(), [(Doubtful, HOUR_MS / 2), (Doubtful, 0), (Unconfirmed, 0)]);
}

#[test]
fn time_that_the_server_takes_back_no_longer_shifts_events() {
    let mut machine = Machine::boot_at(START_MS);
    let misled = TimeSample { true_boot_ms: Some(START_MS + DAY_MS), ..machine.sample() };
    machine.periods.observe(misled);
    machine.accept();
    assert_eq!(machine.outcomes(), [(Unconfirmed, 0)]);
}

#[test]
fn events_after_a_pause_stay_correctable_across_a_kill() {
    let mut machine = Machine::boot_at(START_MS - DAY_MS);
    machine.accept();
    machine.send(1);
    machine.accept();
    machine.change(Periods::mark_paused);
    machine.kill();
    machine.tell();
    assert_eq!(machine.outcomes(), [(Unconfirmed, -DAY_MS), (Known, 0)]);
}

#[test]
fn plausible_clock_needs_no_write_after_the_first_event() {
    let mut machine = Machine::boot_at(START_MS);
    machine.accept();
    machine.send(1);
    let version = machine.periods.version();
    for last in 2..100 {
        machine.accept();
        machine.send(last);
    }
    assert_eq!((machine.periods.version(), machine.periods.is_in_doubt()), (version, false));
}

#[test]
fn merged_periods_are_uncertain_and_the_newest_stay_correctable() {
    let mut machine = Machine::boot_at(0);
    for day in 0..100 {
        machine.set_error(day * DAY_MS);
        machine.accept();
    }
    machine.tell();
    assert_eq!(machine.periods.periods.len(), PERIODS_MAX);
    let outcomes = machine.outcomes();
    let (merged, newest) = outcomes.split_at(100 - (PERIODS_MAX - 1));
    assert!(merged.iter().all(|(certainty, _)| certainty.is_uncertain()));
    assert!(newest.iter().all(|outcome| *outcome == (Known, 0)));
}

#[test]
fn periods_of_sent_events_yield_before_any_are_merged() {
    let mut machine = Machine::boot_at(START_MS);
    machine.tell();
    for day in 0..70 {
        machine.set_error(day * DAY_MS);
        machine.accept();
        if day < 40 {
            machine.send(machine.events.len());
        }
    }
    assert_eq!(machine.outcomes(), [(Known, 0); 70]);
}

#[test]
fn largest_state_fits_its_slot() {
    let min = i64::MIN;
    let period = Period {
        first: Seq::MAX,
        boot_ms: Some(min),
        step_ms: min,
        shift_ms: min,
        certainty: Unconfirmed,
        is_joined: false,
    };
    let former = FormerBoot { settings: vec![(Seq::MAX, i64::MIN); FORMER_SETTINGS_MAX], last: Seq::MAX };
    let state = Periods { periods: vec![period; PERIODS_MAX], former, ..Periods::default() };
    // The rest is for the header, and for the values that are empty here.
    assert!(serde_json::to_vec(&state).unwrap().len() + 512 < crate::outbox::lane_clock::SLOT_BYTES);
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn sent_event_never_changes_and_known_time_is_true(
        steps in prop::collection::vec((0..8, -500..500_i64, any::<prop::sample::Index>()), 1..30),
    ) {
        let mut machine = Machine::boot_at(START_MS);
        let mut sent = Vec::new();
        for (step, days, index) in steps {
            match step {
                0 => machine.set_error(days * DAY_MS),
                1 => machine.reboot(machine.true_ms + days * DAY_MS),
                2 => machine.kill(),
                3 => machine.tell(),
                4 => machine.change(Periods::mark_paused),
                5 => {
                    let last = index.index(machine.events.len() + 1).max(sent.len());
                    machine.send(last);
                    sent = machine.outcomes()[..last].to_vec();
                }
                _ => machine.accept(),
            }
            let outcomes = machine.outcomes();
            prop_assert_eq!(&outcomes[..sent.len()], &sent[..]);
            prop_assert!(outcomes.iter().all(|(certainty, error_ms)| *certainty != Known || *error_ms == 0));
        }
    }
}
