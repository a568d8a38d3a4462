//! Collects the summaries from which one series of a chart is drawn.
//!
//! A drawing starts from the hourly buckets. A bucket is *split* if it is approximate, or if a bound of the chart's steps
//! lies between its samples. The buckets of the next finer level take its place, and in the end the stored readings.
//! Every split checks that no sample is lost, so a chart has the same readings as an export. A gateway's summary
//! is split only if its raw events were fetched. A counter's bucket is also split if it hides numbers that decide a rise.
//!
//! A change of unit splits a bucket too, and the time of each unit is summed up apart.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use super::axis::{self, Axis};
use super::database::Database;
use super::database::blocks::{Blocks, Side};
use super::database::catalog::{DeviceRow, SeriesOutline, SeriesRow};
use super::level::{DAY_MS, Level};
use super::paces::{DeadlineFinder, HeldValues};
use super::reread::{Found, Request};
use super::windows;
use tidegate_api::history::SeriesView;
use tidegate_readings::series::{Definition, SeriesTables, Value};
use tidegate_readings::steps::{self, Activity, Deadlines, Deaths, MIXED_UNITS, Steps, Summary, TimeSpan, UnitPeriods};
use tidegate_readings::summaries::Window;

/// The hours with numbers on each side of a range that can decide whether a counter's reading in it is a stray.
const DECIDING_HOURS: usize = 4;
/// A drawing with this many pieces no longer sets a counter's falls apart, and marks them. The pieces take about 10 MB.
const COUNTER_PIECES_MAX: usize = 60_000;

pub struct Drawing<'d> {
    device: &'d DeviceRow,
    series: &'d SeriesRow,
    definition: Definition<'d>,
    axis: Axis,
    /// In order. The first ones can lie before the range, if their values reach into it. A counter has some on both
    /// sides.
    pieces: Vec<Piece>,
    /// The hours whose pieces should be exact. The others only show a counter's usual pace.
    exact_slots: Range<i64>,
    /// The times in which the pieces hide numbers that decide a counter's rise, in order.
    unclear_ms: Vec<RangeInclusive<i64>>,
    /// The start of the range, if history no longer keeps buckets for it. The events may still be stored.
    expired_ms: Option<Range<i64>>,
    activity: Activity,
    deaths: Deaths,
    /// Set if there are too many deaths to read the earlier ones.
    deaths_known_from_ms: Option<i64>,
    units: UnitPeriods,
}

/// A summary that was taken from a bucket, or else from stored events.
struct Piece {
    summary: Summary,
    level: Option<Level>,
}

/// The hours that affect a range.
struct NeededSlots {
    exact: Range<i64>,
    all: Range<i64>,
}

impl<'d> Drawing<'d> {
    /// Reads all that the database knows about `series` in the range of `axis`.
    pub fn load(
        database: &Database,
        device: &'d DeviceRow,
        series: &'d SeriesRow,
        tables: &'d SeriesTables,
        axis: Axis,
    ) -> rusqlite::Result<Self> {
        let definition = tables.definition(device.key(&series.name));
        let range_ms = axis.bounds.range_ms();
        let hours = database.blocks(series.id, Level::HOURS);
        let slots = Level::HOURS.slots_in(&range_ms);
        let needed = needed_slots(&hours, &slots, &definition)?;
        let loaded_ms = needed.exact.start * Level::HOURS.step_ms..slots.end * Level::HOURS.step_ms;

        let kept_from_ms = database.hours_kept_from_ms(&device.gateway)?;
        let has_expired = series.first_ms < kept_from_ms && range_ms.start < kept_from_ms;
        // Without buckets, nothing says where a counter's next readings are.
        let margin_ms = if definition.is_counter { 2 * DAY_MS } else { 0 };
        let buckets = hours.read(needed.all)?;
        let (deaths, deaths_known_from_ms) = database.deaths(device.id).read(&series.name, &loaded_ms)?;
        let mut drawing = Self {
            deaths,
            deaths_known_from_ms,
            device,
            series,
            definition,
            axis,
            units: database.catalog().unit_periods(series.id)?,
            pieces: buckets.into_iter().map(|(_, summary)| Piece::of(summary, Level::HOURS)).collect(),
            exact_slots: needed.exact,
            unclear_ms: Vec::new(),
            expired_ms: has_expired.then(|| loaded_ms.start - margin_ms..kept_from_ms.min(loaded_ms.end + margin_ms)),
            activity: database.activity(device.id).read(loaded_ms)?,
        };
        drawing.find_unclear_times();
        drawing.split_into(database, Level::QUARTER_HOURS, Level::HOURS)?;
        drawing.split_into(database, Level::MINUTES, Level::QUARTER_HOURS)?;
        if drawing.limiting_level().is_some_and(|level| axis::has_enough_points(&range_ms, level)) {
            drawing.widen_steps();
        }
        Ok(drawing)
    }

    /// Returns the stored readings that would make the drawing exact.
    pub fn request(&self) -> Request<'d> {
        let mut ranges_ms = Vec::from_iter(self.expired_ms.clone());
        for piece in self.pieces.iter().filter(|piece| self.must_split(piece)) {
            let Some(range_ms) = piece.bucket_range_ms() else { continue };
            if ranges_ms.last().is_none_or(|last| last.end <= range_ms.start) {
                ranges_ms.push(range_ms);
            }
        }
        Request { key: self.device.key(&self.series.name), definition: self.definition, ranges_ms }
    }

    /// Replaces the pieces in `range_ms` with the stored readings there, unless some have been deleted.
    pub fn replace(&mut self, range_ms: &Range<i64>, found: &Found) {
        let readings = found.within(range_ms);
        let first = self.pieces.partition_point(|piece| piece.summary.first_ms < range_ms.start);
        let end = self.pieces.partition_point(|piece| piece.summary.first_ms < range_ms.end);
        let known_samples: i64 = self.pieces[first..end].iter().map(|piece| piece.summary.samples).sum();
        if readings.count() < known_samples {
            return;
        }
        // No summary may be longer than an hour, because a value holds within it. No number ever falls, so their
        // sum changes whenever one of them does.
        let group_of = |at_ms: i64| {
            Level::HOURS.slot_at(at_ms)
                + self.axis.bounds.position(at_ms)
                + self.deaths.position(at_ms) as i64
                + self.units.position(at_ms) as i64
        };
        let mut summaries = if self.definition.is_counter && self.pieces.len() < COUNTER_PIECES_MAX {
            readings.interleave(|samples| steps::summarize_counter(samples, group_of))
        } else {
            readings.interleave(|samples| steps::summarize(samples, group_of))
        };
        if self.pieces[first..end].iter().any(|piece| piece.summary.has_outdated_markers) {
            windows::outdate_markers(&mut summaries);
        }
        let pieces: Vec<Piece> = summaries.into_iter().map(|summary| Piece { summary, level: None }).collect();
        for Piece { summary, .. } in &pieces {
            self.activity.add(TimeSpan { min_ms: summary.first_ms, max_ms: summary.last_ms });
        }
        self.pieces.splice(first..end, pieces);
    }

    /// Takes longer steps if some buckets could not be split into the present ones.
    pub fn widen_steps(&mut self) {
        if let Some(level) = self.limiting_level() {
            self.axis = Axis::of_level(&self.axis.bounds.range_ms(), level);
        }
    }

    /// Returns steps of whole windows, if the present ones divide a gateway's summary and are not fixed.
    pub fn axis_of_windows(&self) -> Option<Axis> {
        let range_ms = self.axis.bounds.range_ms();
        let stored = self.pieces.iter().filter(|piece| piece.level.is_none()).map(|piece| &piece.summary);
        let summaries = stored.filter(|summary| is_summarized_in(summary, &range_ms));
        let is_divided =
            |summary: &Summary| self.axis.step_ms % summary.window_ms != 0 && self.axis.bounds.cuts(summary);
        if self.axis.is_fixed || !summaries.clone().any(is_divided) {
            return None;
        }
        let lengths_ms: BTreeSet<i64> = summaries.map(|summary| summary.window_ms).collect();
        let longest_ms = *lengths_ms.last()?;
        // Every length divides an hour, so the search ends at the next whole hour.
        let mut steps_ms = (self.axis.step_ms / longest_ms..).map(|windows| windows * longest_ms);
        let fits =
            |step_ms: &i64| *step_ms >= self.axis.step_ms && lengths_ms.iter().all(|length| step_ms % length == 0);
        Some(Axis::every(&range_ms, steps_ms.find(fits)?))
    }

    /// Returns the times at which the values of the pieces stop holding. No piece may be replaced afterward.
    pub fn deadlines(
        &self,
        database: &Database,
        finder: &mut DeadlineFinder,
        now_ms: i64,
    ) -> rusqlite::Result<Deadlines> {
        let range_ms = self.axis.bounds.range_ms();
        let summaries = self.pieces.iter().map(|piece| &piece.summary);
        let ends_ms = summaries.clone().skip(1).map(|next| next.first_ms).chain([now_ms]);
        let gaps_ms = summaries.zip(ends_ms).map(|(summary, end_ms)| summary.last_ms..end_ms.min(range_ms.end));
        let SeriesRow { id, first_ms, ref last, .. } = *self.series;
        let values = HeldValues {
            device: self.device,
            series: SeriesOutline { id, first_ms, last_ms: last.at_ms },
            definition: &self.definition,
            activity: &self.activity,
            gaps_ms: gaps_ms.filter(|gap_ms| gap_ms.end > range_ms.start).collect(),
            shown_from_ms: range_ms.start,
        };
        finder.find(database, values)
    }

    /// Returns the series in its present unit, and then once for each earlier period of a unit that the range has.
    pub fn finish(mut self, deadlines: &Deadlines, now_ms: i64) -> Vec<SeriesView> {
        self.end_values_at_deaths(now_ms);
        let periods = self.units.periods();
        if periods.len() <= 1 {
            return vec![self.view_of(&self.pieces, deadlines, now_ms)];
        }
        let mut present = self.view_of(&[], deadlines, now_ms);
        let mut views = Vec::new();
        for pieces in self.pieces.chunk_by(|one, next| self.period_of(one) == self.period_of(next)) {
            let last_ms = pieces[pieces.len() - 1].summary.last_ms;
            let next_piece =
                self.pieces.iter().map(|piece| piece.summary.first_ms).find(|first_ms| *first_ms > last_ms);
            let next_period = periods.get(self.units.position(last_ms) + 1).map(|next| next.first_ms);
            let until_ms = next_piece.or(next_period);
            let unit = self.period_of(&pieces[0]).map_or(MIXED_UNITS, |index| periods[index].unit.as_str());
            let mut view = self.view_of(pieces, deadlines, until_ms.map_or(now_ms, |until_ms| until_ms.min(now_ms)));
            self.mark_changes_of_unit(&mut view, unit);
            if until_ms.is_none() && self.series.unit.as_deref().is_none_or(|stated| stated == unit) {
                present = view;
            } else if view.readings > 0 || !view.points.is_empty() || !view.increases.is_empty() {
                views.push(SeriesView {
                    unit: Some(self.shown_unit(unit)),
                    unit_until_ms: Some(until_ms.unwrap_or(last_ms)),
                    text: String::new(),
                    number: None,
                    has_value: false,
                    ..view
                });
            }
        }
        if let Some(unit) = self.series.unit.as_deref().filter(|_| !views.is_empty()) {
            present.unit = Some(self.shown_unit(unit));
        }
        views.insert(0, present);
        views
    }

    /// Returns the index of the unit's period, or `None` if the unit changes within `piece`.
    fn period_of(&self, piece: &Piece) -> Option<usize> {
        let index = self.units.position(piece.summary.first_ms);
        (index == self.units.position(piece.summary.last_ms)).then_some(index)
    }

    /// A table's unit can be right for only one of the `stated` units, so both are shown.
    fn shown_unit(&self, stated: &str) -> String {
        match self.definition.unit.filter(|unit| !unit.is_empty()) {
            Some(unit) => format!("{unit}, sent as {stated}"),
            None => stated.to_owned(),
        }
    }

    /// Marks the steps that mix units, and those that lack a counter's rise from one unit to the next.
    fn mark_changes_of_unit(&self, view: &mut SeriesView, unit: &str) {
        let step_at = |time_ms| self.axis.bounds.position(time_ms);
        let has_change = |start_ms| {
            let mut changes = self.units.periods().windows(2);
            changes.any(|pair| (step_at(pair[0].last_ms)..=step_at(pair[1].first_ms)).contains(&step_at(start_ms)))
        };
        let starts_ms = view.points.iter().map(|point| point.0).chain(view.increases.iter().map(|increase| increase.0));
        for start_ms in starts_ms {
            if unit == MIXED_UNITS || (view.is_counter && has_change(start_ms)) {
                view.approximate.push(start_ms);
            }
        }
        view.approximate.sort_unstable();
        view.approximate.dedup();
    }

    /// Sums up `pieces`. Their last value holds until `now_ms` at most.
    fn view_of(&self, pieces: &[Piece], deadlines: &Deadlines, now_ms: i64) -> SeriesView {
        let summaries = pieces.iter().map(|piece| &piece.summary);
        let steps = steps::sum_up(summaries, &self.axis.bounds, &self.definition, deadlines, now_ms);
        let mut view = SeriesView { step_ms: self.axis.step_ms, ..last_value(self.series, &self.definition) };
        add_steps(&mut view, steps);
        view.summarized = self.summarized_spans();
        view
    }

    /// Adds "no value" at each death, and marks the pieces that could not be split at one.
    fn end_values_at_deaths(&mut self, now_ms: i64) {
        // Copying the pieces is a large part of a long chart's time.
        if self.deaths.position(i64::MAX) == 0 && self.deaths_known_from_ms.is_none() {
            return;
        }
        let mut pieces = std::mem::take(&mut self.pieces).into_iter().peekable();
        self.pieces.reserve(pieces.len());
        while let Some(mut piece) = pieces.next() {
            if self.spans_death(&piece) || Some(piece.summary.first_ms) < self.deaths_known_from_ms {
                piece.summary.is_approximate = true;
            }
            let until_ms = pieces.peek().map_or(now_ms, |next| next.summary.first_ms);
            let end = self.deaths.end_of(&piece.summary, until_ms);
            self.pieces.push(piece);
            self.pieces.extend(end.map(|summary| Piece { summary, level: None }));
        }
    }

    /// A counter goes on counting while its device is away, so its pieces stay whole.
    fn spans_death(&self, piece: &Piece) -> bool {
        !self.definition.is_counter
            && self.deaths.cuts(&piece.summary)
            && piece.summary.last_ms >= self.axis.bounds.range_ms().start
    }

    fn summarized_spans(&self) -> Vec<(i64, i64, i64)> {
        let range_ms = self.axis.bounds.range_ms();
        let mut spans: Vec<(i64, i64, i64)> = Vec::new();
        for Piece { summary, .. } in self.pieces.iter().filter(|piece| is_summarized_in(&piece.summary, &range_ms)) {
            let earliest_ms = spans.last().map_or(range_ms.start, |(_, end_ms, _)| *end_ms);
            let from_ms = Window::at(summary.first_ms, summary.window_ms).start_ms.max(earliest_ms);
            let to_ms = Window::at(summary.last_ms, summary.window_ms).end_ms().min(range_ms.end);
            match spans.last_mut() {
                _ if from_ms >= to_ms => {}
                Some((_, end_ms, window_ms)) if *end_ms == from_ms && *window_ms == summary.window_ms => {
                    *end_ms = to_ms
                }
                _ => spans.push((from_ms, to_ms, summary.window_ms)),
            }
        }
        spans
    }

    fn find_unclear_times(&mut self) {
        if self.definition.is_counter {
            self.unclear_ms = steps::unclear_times_ms(self.pieces.iter().map(|piece| &piece.summary), &self.definition);
        }
    }

    fn is_unclear(&self, summary: &Summary) -> bool {
        let index = self.unclear_ms.partition_point(|times_ms| *times_ms.end() < summary.first_ms);
        summary.samples > 1 && self.unclear_ms.get(index).is_some_and(|times_ms| *times_ms.start() <= summary.last_ms)
    }

    fn must_split(&self, piece: &Piece) -> bool {
        if !self.exact_slots.contains(&Level::HOURS.slot_at(piece.summary.first_ms)) {
            return false;
        }
        self.is_unclear(&piece.summary)
            || piece.summary.is_approximate
            || self.spans_death(piece)
            || self.axis.bounds.cuts(&piece.summary)
            || self.period_of(piece).is_none()
    }

    /// Replaces the pieces of the level `coarser` that must be split with their buckets of `level`, where it has all.
    fn split_into(&mut self, database: &Database, level: Level, coarser: Level) -> rusqlite::Result<()> {
        let first = self.pieces.iter().position(|piece| piece.level == Some(coarser) && self.must_split(piece));
        let Some(first) = first else { return Ok(()) };
        let mut pieces = Vec::with_capacity(2 * self.pieces.len());
        let mut old_pieces = std::mem::take(&mut self.pieces).into_iter();
        pieces.extend(old_pieces.by_ref().take(first));
        for piece in old_pieces {
            if piece.level == Some(coarser) && self.must_split(&piece) {
                let range_ms = coarser.range_ms(coarser.slot_at(piece.summary.first_ms));
                let finer = database.blocks(self.series.id, level).read(level.slots_in(&range_ms))?;
                if finer.iter().map(|(_, bucket)| bucket.samples).sum::<i64>() == piece.summary.samples {
                    pieces.extend(finer.into_iter().map(|(_, summary)| Piece::of(summary, level)));
                    continue;
                }
            }
            pieces.push(piece);
        }
        self.pieces = pieces;
        self.find_unclear_times();
        Ok(())
    }

    /// Returns the coarsest level of a bucket that reaches over several steps, unless the steps are fixed.
    fn limiting_level(&self) -> Option<Level> {
        if self.axis.is_fixed {
            return None;
        }
        // A bucket that fits into a step is cut only by an end of the range, and longer steps would not help.
        let is_limiting = |piece: &&Piece| {
            piece.level.is_some_and(|level| self.axis.step_ms % level.step_ms != 0)
                && self.axis.bounds.cuts(&piece.summary)
        };
        self.pieces.iter().filter(is_limiting).filter_map(|piece| piece.level).max_by_key(|level| level.step_ms)
    }
}

impl Piece {
    fn of(summary: Summary, level: Level) -> Self {
        Self { summary, level: Some(level) }
    }

    fn bucket_range_ms(&self) -> Option<Range<i64>> {
        self.level.map(|level| level.range_ms(level.slot_at(self.summary.first_ms)))
    }
}

/// Returns whether a gateway has summed up samples of `summary`, and it reaches into `range_ms`.
fn is_summarized_in(summary: &Summary, range_ms: &Range<i64>) -> bool {
    summary.window_ms > 0 && summary.first_ms < range_ms.end && summary.last_ms >= range_ms.start
}

/// Returns the view of a series without any steps.
pub fn last_value(series: &SeriesRow, definition: &Definition<'_>) -> SeriesView {
    let SeriesRow { name, unit, last, .. } = series;
    let value = definition.unless_marker(last.value(), &last.text);
    SeriesView {
        name: name.clone(),
        label: definition.label.map(str::to_owned),
        unit: definition.unit.or(unit.as_deref()).filter(|unit| !unit.is_empty()).map(str::to_owned),
        is_counter: definition.is_counter,
        is_hidden: definition.is_hidden,
        first_ms: series.first_ms,
        at_ms: last.at_ms,
        text: last.text.clone(),
        number: value.number().map(|number| definition.scaled(number)),
        has_value: value != Value::Missing,
        silent_after_ms: definition.silent_after_ms,
        ..SeriesView::default()
    }
}

/// Returns the hours that affect those in `slots`.
///
/// The last value before them holds into them. A counter's rises also depend on its numbers on both sides.
fn needed_slots(hours: &Blocks<'_>, slots: &Range<i64>, definition: &Definition<'_>) -> rusqlite::Result<NeededSlots> {
    let held_slot = hours.last_before(slots.start, |_| true)?.map_or(slots.start, |(slot, _)| slot);
    if !definition.is_counter {
        return Ok(NeededSlots { exact: held_slot..slots.end, all: held_slot..slots.end });
    }
    let count = DECIDING_HOURS + steps::COMPARED_HOURS;
    let earlier = hours.slots_with_numbers(Side::Before, slots.start, count)?;
    let later = hours.slots_with_numbers(Side::After, slots.end - 1, count)?;
    let with_nearest = |count: usize| {
        let start = earlier.iter().take(count).min().map_or(held_slot, |slot| *slot);
        start..later.iter().take(count).max().map_or(slots.end, |slot| slot + 1)
    };
    Ok(NeededSlots { exact: with_nearest(DECIDING_HOURS), all: with_nearest(count) })
}

fn add_steps(view: &mut SeriesView, Steps { steps, changes }: Steps) {
    view.states = changes.into_iter().map(|change| (change.at_ms, change.state)).collect();
    let is_bit = |number: &f64| *number == 0.0 || *number == 1.0;
    for step in steps {
        view.readings += step.readings;
        if let Some(numbers) = step.numbers {
            view.points.push((step.start_ms, numbers.min, numbers.mean, numbers.max, numbers.count));
            if numbers.is_carried {
                view.carried.push(step.start_ms);
            }
            let has_only_bits = [numbers.min, numbers.max].iter().all(is_bit) && (0.0..=1.0).contains(&numbers.mean);
            if matches!(view.text.as_str(), "true" | "false") && has_only_bits {
                view.true_ms.push((step.start_ms, (numbers.mean * numbers.held_ms as f64).round() as i64));
            }
        }
        if let Some(increase) = step.increase {
            view.increases.push((step.start_ms, increase));
        }
        if step.is_approximate {
            view.approximate.push(step.start_ms);
        }
        if step.has_uncertain_time {
            view.uncertain.push(step.start_ms);
        }
    }
}
