//! Turns the summaries of a series into steps, and fills the time between them with the values that hold. `[pure]`

use std::ops::Range;

use super::counter::{self, Rise};
use super::deadlines::Deadlines;
use super::summary::{Numbers, StateChange, Summary, set_state};
use crate::series::Definition;

/// The start of each step and the end of the last one, in Unix milliseconds. Steps may differ in length, as local days
/// do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds(Vec<i64>);

/// A series over a range of time. Its numbers are scaled.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Steps {
    pub steps: Vec<Step>,
    /// The state that holds at the start, and then for each step the first change to each state, and the last change.
    pub changes: Vec<StateChange>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Step {
    pub start_ms: i64,
    /// The number of readings of any kind.
    pub readings: i64,
    /// `None` if no number arrived or held.
    pub numbers: Option<StepNumbers>,
    /// How much a counter rose. A step between two numbers has its share of their rise, even if no number held in it.
    pub increase: Option<f64>,
    pub has_uncertain_time: bool,
    /// Whether it has an approximate summary, or one that reaches into another step, or its increase is a guess.
    pub is_approximate: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StepNumbers {
    /// The numbers that arrived. It is 0 if an earlier one only held.
    pub count: i64,
    /// The extremes are those of the numbers that arrived. Without any, both are the number that held.
    pub min: f64,
    /// Weighted by time, so it includes the number from before the step. If no number held for any time, it is the last
    /// one.
    pub mean: f64,
    pub max: f64,
    /// The time for which a number held, in milliseconds.
    pub held_ms: i64,
    /// Whether the step rests on the number from before it: that has most of the time, or pulls the mean beyond the
    /// extremes.
    pub is_carried: bool,
}

impl Bounds {
    /// Divides `range_ms`, which must not be empty, at the ascending `cuts_ms`. Cuts outside the range are ignored.
    pub fn new(range_ms: Range<i64>, cuts_ms: impl IntoIterator<Item = i64>) -> Self {
        let inner = cuts_ms.into_iter().skip_while(|cut| *cut <= range_ms.start).take_while(|cut| *cut < range_ms.end);
        Self([range_ms.start].into_iter().chain(inner).chain([range_ms.end]).collect())
    }

    /// Divides `range_ms` at the multiples of `step_ms`. The first and the last step can be shorter.
    pub fn every(range_ms: Range<i64>, step_ms: i64) -> Self {
        let first_slot = range_ms.start.div_euclid(step_ms);
        Self::new(range_ms, (first_slot..).map(|slot| slot * step_ms))
    }

    pub fn range_ms(&self) -> Range<i64> {
        self.0[0]..self.0[self.step_count()]
    }

    pub fn step_count(&self) -> usize {
        self.0.len() - 1
    }

    /// Returns the index of the step at `time_ms`. It is -1 before the range, and the number of steps after it.
    pub fn position(&self, time_ms: i64) -> i64 {
        // Most steps are as long as the second one, and a chart asks this a dozen times for each summary.
        if let [_, second_ms, third_ms, ..] = self.0[..]
            && time_ms >= second_ms
            && let Some(steps) = time_ms.abs_diff(second_ms).checked_div(third_ms.abs_diff(second_ms))
            && steps < self.0.len() as u64 - 2
        {
            let guess = steps as usize + 1;
            if self.0[guess] <= time_ms && time_ms < self.0[guess + 1] {
                return guess as i64;
            }
        }
        self.0.partition_point(|bound| *bound <= time_ms) as i64 - 1
    }

    /// Returns whether a bound lies between the samples of `summary`.
    pub fn cuts(&self, summary: &Summary) -> bool {
        self.position(summary.first_ms) != self.position(summary.last_ms)
    }

    /// Returns the index of the step at `time_ms`, or of the nearest one.
    fn nearest_step(&self, time_ms: i64) -> usize {
        self.position(time_ms).clamp(0, self.step_count() as i64 - 1) as usize
    }
}

/// Returns the steps of a series.
///
/// `summaries` are in order, do not overlap, and are not scaled. They include the last one before the range, and for a
/// counter the [`counter::COMPARED_HOURS`] on both sides.
/// The last value holds until `now_ms` at most.
pub fn sum_up<'s>(
    summaries: impl Iterator<Item = &'s Summary> + Clone,
    bounds: &Bounds,
    definition: &Definition<'_>,
    deadlines: &Deadlines,
    now_ms: i64,
) -> Steps {
    let mut sum = Sum {
        bounds,
        totals: vec![Total::default(); bounds.step_count()],
        has_states: summaries.clone().any(|summary| !summary.changes.is_empty()),
    };
    if definition.is_counter {
        let is_divided = |rise: &Rise| bounds.position(rise.from_ms) < bounds.position(rise.to_ms - 1);
        for rise in counter::rises(summaries.clone(), definition, is_divided) {
            sum.spread(&rise);
        }
    }
    let mut summaries = summaries.peekable();
    while let Some(summary) = summaries.next() {
        sum.add(summary);
        let until_ms = summaries.peek().map_or(now_ms, |next| next.first_ms).min(bounds.range_ms().end);
        for held_ms in deadlines.held_ms(summary.last_ms, until_ms) {
            sum.hold(summary, &held_ms, until_ms);
        }
    }
    let steps = sum.totals.iter().zip(&bounds.0).map(|(total, start_ms)| total.to_step(*start_ms, definition));
    let steps = steps.collect();
    let changes = sum.totals.into_iter().flat_map(|total| total.changes);
    let mut changes: Vec<StateChange> = changes.skip_while(|change| change.state.is_none()).collect();
    changes.dedup_by(|later, earlier| later.state == earlier.state);
    Steps { steps, changes }
}

/// The steps while they are being filled.
struct Sum<'b> {
    bounds: &'b Bounds,
    totals: Vec<Total>,
    /// Whether any summary has a state. Most series have none.
    has_states: bool,
}

#[derive(Clone, Default)]
struct Total {
    readings: i64,
    /// Only the count, the extremes, the last number and the integral are kept up to date.
    numbers: Option<Numbers>,
    /// The lowest and the highest number that arrived. The extremes of `numbers` include the one from before the step.
    arrived: Option<[f64; 2]>,
    /// The time for which the number from before the step held.
    carried_ms: i64,
    increase: Option<f64>,
    changes: Vec<StateChange>,
    has_uncertain_time: bool,
    is_approximate: bool,
}

impl Sum<'_> {
    /// Adds the samples of `summary`, and the time between them.
    fn add(&mut self, summary: &Summary) {
        let range_ms = self.bounds.range_ms();
        if summary.last_ms < range_ms.start || summary.first_ms >= range_ms.end {
            return;
        }
        let total = &mut self.totals[self.bounds.nearest_step(summary.first_ms)];
        total.readings += summary.samples;
        total.has_uncertain_time |= summary.has_uncertain_time;
        total.is_approximate |= summary.is_approximate;
        if let Some(numbers) = summary.numbers {
            let [min, max] = total.arrived.unwrap_or([numbers.min, numbers.max]);
            total.arrived = Some([min.min(numbers.min), max.max(numbers.max)]);
            total.add(numbers);
        }
        if self.has_states {
            summary.add_changes_to(&mut total.changes);
        }
        if self.bounds.cuts(summary) {
            let steps = self.bounds.nearest_step(summary.first_ms)..=self.bounds.nearest_step(summary.last_ms);
            for total in &mut self.totals[steps] {
                total.is_approximate = true;
            }
        }
    }

    /// Gives each step its share of the time of `rise`.
    fn spread(&mut self, rise: &Rise) {
        // Two numbers can have the same time.
        let to_ms = rise.to_ms.max(rise.from_ms + 1);
        for index in self.bounds.nearest_step(rise.from_ms)..=self.bounds.nearest_step(to_ms - 1) {
            let shared_ms = to_ms.min(self.bounds.0[index + 1]) - rise.from_ms.max(self.bounds.0[index]);
            if shared_ms > 0 {
                let total = &mut self.totals[index];
                *total.increase.get_or_insert(0.0) += rise.amount * (shared_ms as f64 / (to_ms - rise.from_ms) as f64);
                total.is_approximate |= rise.is_guess;
            }
        }
    }

    /// Lets the last value of `summary` hold in `time_ms`. An end before `until_ms` leaves a gap.
    fn hold(&mut self, summary: &Summary, time_ms: &Range<i64>, until_ms: i64) {
        let from_ms = time_ms.start.max(self.bounds.range_ms().start);
        let to_ms = time_ms.end;
        if from_ms >= to_ms {
            return;
        }
        if let Some(state) = summary.held_state() {
            set_state(&mut self.totals[self.bounds.nearest_step(from_ms)].changes, from_ms, Some(state));
            if to_ms < until_ms {
                set_state(&mut self.totals[self.bounds.nearest_step(to_ms)].changes, to_ms, None);
            }
        }
        let Some(number) = summary.held_number() else { return };
        for index in self.bounds.nearest_step(from_ms)..=self.bounds.nearest_step(to_ms - 1) {
            let held_ms = to_ms.min(self.bounds.0[index + 1]) - from_ms.max(self.bounds.0[index]);
            let total = &mut self.totals[index];
            total.is_approximate |= summary.is_approximate;
            if summary.last_ms < self.bounds.0[index] {
                total.carried_ms += held_ms;
            }
            total.add(Numbers { count: 0, held_ms, integral: number * held_ms as f64, ..Numbers::of(number) });
        }
    }
}

impl Total {
    fn add(&mut self, added: Numbers) {
        let Some(numbers) = &mut self.numbers else {
            self.numbers = Some(added);
            return;
        };
        numbers.count += added.count;
        numbers.min = numbers.min.min(added.min);
        numbers.max = numbers.max.max(added.max);
        numbers.last = added.last;
        numbers.held_ms += added.held_ms;
        numbers.integral += added.integral;
    }

    fn to_step(&self, start_ms: i64, definition: &Definition<'_>) -> Step {
        let numbers = self.numbers.map(|numbers| {
            let mean = if numbers.held_ms > 0 { numbers.integral / numbers.held_ms as f64 } else { numbers.last };
            // The integral is rounded and can overflow, which could put the mean outside the extremes.
            let mean = mean.max(numbers.min).min(numbers.max);
            let [min, max] = self.arrived.unwrap_or([numbers.min, numbers.max]);
            // A negative scale swaps the extremes.
            let [one_end, other_end] = [min, max].map(|extreme| definition.scaled(extreme));
            StepNumbers {
                count: numbers.count,
                min: one_end.min(other_end),
                mean: definition.scaled(mean),
                max: one_end.max(other_end),
                held_ms: numbers.held_ms,
                is_carried: 2 * self.carried_ms > numbers.held_ms || !(min..=max).contains(&mean),
            }
        });
        let increase = self.increase.or((definition.is_counter && numbers.is_some()).then_some(0.0));
        // Sums of the largest numbers can overflow in both directions.
        let increase =
            increase.map(|increase| if increase.is_nan() { 0.0 } else { definition.scaled_difference(increase) });
        let Self { readings, has_uncertain_time, is_approximate, .. } = *self;
        Step { start_ms, readings, numbers, increase, has_uncertain_time, is_approximate }
    }
}
