//! A reading as the evaluator remembers it, and its comparison with a rule's limits. `[pure]`

use super::evaluator::Arrival;
use super::rule::Rule;
use crate::series::{Death, Definition, EventView, Reading, SET_CLOCK_MS_MIN, Value};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::text::truncate;

/// Longer texts are truncated. No rule names a longer state.
const TEXT_BYTES_MAX: usize = 257;
const UNIT_BYTES_MAX: usize = 24;

/// When a reading was taken, and when it arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Moment {
    /// See [`Arrival::event`].
    pub event: u64,
    /// The reading's place among those of its event.
    pub index: u16,
    /// See [`Arrival::elapsed_ms`].
    pub elapsed_ms: i64,
    /// The time that the event states, in Unix milliseconds.
    pub stated_ms: i64,
    /// Whether the device's own clock gave `stated_ms`.
    pub is_own_time: bool,
    /// The time that people see, in Unix milliseconds.
    pub shown_ms: i64,
}

/// A reading before any table applies, so that a new table can apply to it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Sample {
    pub at: Moment,
    pub text: String,
    pub number: Option<f64>,
    pub is_state: bool,
    pub unit: Option<String>,
    /// The unit that the limits of the rules were set for, if the device has changed to another one since.
    pub former_unit: Option<Box<str>>,
}

/// The result of comparing a value with a rule's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Violated,
    /// The value is within the limits, but by less than the hysteresis.
    Marginal,
    Normal,
    /// There is no value that the rule can compare.
    Unknown,
}

impl Moment {
    pub fn of_arrival(arrival: Arrival) -> Self {
        let Arrival { event, elapsed_ms, unix_ms, .. } = arrival;
        Self { event, index: 0, elapsed_ms, stated_ms: unix_ms, is_own_time: false, shown_ms: unix_ms }
    }

    pub fn of_reading(reading: &Reading<'_>, index: u16, event: &EventView<'_>, arrival: Arrival) -> Self {
        let stated_ms = reading.time.unix_ms();
        let is_own_time = arrival.has_sender_time || reading.time != event.time;
        let is_ahead = arrival.unix_ms >= SET_CLOCK_MS_MIN && stated_ms > arrival.unix_ms + SKEW_MS_MAX;
        let is_credible = is_own_time && stated_ms >= SET_CLOCK_MS_MIN && !is_ahead;
        let shown_ms = if is_credible { stated_ms } else { arrival.unix_ms };
        Self { index, stated_ms, is_own_time, shown_ms, ..Self::of_arrival(arrival) }
    }

    /// Returns whether people see the device's time. Otherwise they see the gateway's.
    pub fn shows_own_time(&self) -> bool {
        self.is_own_time && self.shown_ms == self.stated_ms
    }

    /// Returns the end, in Unix milliseconds, that this moment gives to an episode from `since`.
    pub fn end_ms(&self, since: Timestamp) -> i64 {
        // A clock may have been set back in between. A time of the gateway's stays, because it can still be corrected.
        if self.shows_own_time() { self.shown_ms.max(since.unix_ms()) } else { self.shown_ms }
    }

    /// Returns the time since `earlier`: by the device's own times if they rise, and otherwise by the arrivals.
    pub fn since_ms(&self, earlier: &Self) -> i64 {
        let has_same_clock = self.event == earlier.event || (self.is_own_time && earlier.is_own_time);
        // A clock that is set for the first time leaps by decades.
        let was_set = earlier.stated_ms < SET_CLOCK_MS_MIN && self.stated_ms >= SET_CLOCK_MS_MIN;
        if has_same_clock && !was_set && self.stated_ms > earlier.stated_ms {
            self.stated_ms - earlier.stated_ms
        } else {
            self.elapsed_ms - earlier.elapsed_ms
        }
    }
}

impl Sample {
    pub fn new(reading: &Reading<'_>, at: Moment) -> Self {
        Self {
            at,
            text: truncate(reading.text, TEXT_BYTES_MAX).to_owned(),
            number: reading.value.number(),
            is_state: reading.value == Value::State,
            unit: reading.unit.map(|unit| truncate(unit, UNIT_BYTES_MAX).to_owned()),
            former_unit: None,
        }
    }

    /// Returns the sample of the series without a name, which stands for the whole device.
    pub fn sign_of_life(at: Moment) -> Self {
        Self { at, text: String::new(), number: None, is_state: true, unit: None, former_unit: None }
    }

    /// Takes over the unit of the `previous` sample if this one states none, and notes a change of unit.
    pub fn follow_unit(&mut self, previous: &Self, definition: &Definition<'_>) {
        // Modbus devices state a unit only now and then.
        if self.unit.is_none() {
            self.unit.clone_from(&previous.unit);
        }
        let Some(unit) = self.unit.as_deref() else { return };
        let Some(former) = previous.former_unit.as_deref().or(previous.unit.as_deref()) else { return };
        if unit == former || unit.is_empty() || former.is_empty() {
            return;
        }
        let is_declared = definition.unit == Some(unit) && !definition.converts();
        if !is_declared {
            self.former_unit = Some(former.into());
        }
    }

    /// Returns the unit that the limits of `rule` were set for, if this is a number in another one.
    pub fn missed_unit(&self, rule: &Rule) -> Option<&str> {
        self.former_unit.as_deref().filter(|_| self.number.is_some() && (rule.above.is_some() || rule.below.is_some()))
    }

    /// Returns the "no value" that follows this sample at `death`.
    pub fn ended_by(&self, death: &Death, arrival: Arrival) -> Self {
        // A will has the gateway's time. Against that, the next reading of a slow clock would look late.
        let stated_ms = if arrival.has_sender_time { death.at_ms.max(self.at.stated_ms) } else { self.at.stated_ms };
        let at = Moment { stated_ms, is_own_time: self.at.is_own_time, ..Moment::of_arrival(arrival) };
        Self { at, text: "null".to_owned(), number: None, is_state: false, unit: None, former_unit: None }
    }

    /// Returns whether the device has sent null, or a death has ended the value.
    pub fn is_null(&self) -> bool {
        self.text == "null"
    }

    /// Returns whether this sample has the time and the value of `last`, which a death may have ended since.
    pub fn repeats(&self, last: &Self) -> bool {
        let has_same_time = self.at.shows_own_time() && last.at.is_own_time && self.at.stated_ms == last.at.stated_ms;
        has_same_time && (self.text == last.text || last.is_null())
    }

    /// Returns the value with the markers and the scale applied.
    pub fn value(&self, definition: &Definition<'_>) -> Value {
        let sent = match self.number {
            Some(number) => Value::Number(number),
            None if self.is_state => Value::State,
            None => Value::Missing,
        };
        match definition.unless_marker(sent, &self.text) {
            Value::Number(number) => Value::Number(definition.scaled(number)),
            other => other,
        }
    }

    pub fn judge(&self, rule: &Rule, definition: &Definition<'_>) -> Verdict {
        let value = self.value(definition);
        if value == Value::Missing {
            // A rule may ask for the very word, as in `equals = "unavailable"`, unless a table says what it means.
            let is_marker = definition.unless_marker(Value::State, &self.text) == Value::Missing;
            let is_word = self.number.is_none() && !self.is_null() && !is_marker;
            let is_asked_for = is_word && rule.equals.as_ref() == Some(&self.text);
            return if is_asked_for { Verdict::Violated } else { Verdict::Unknown };
        }
        if self.missed_unit(rule).is_some() {
            // The rule can no longer tell a good value from a bad one, and somebody must learn that.
            return Verdict::Violated;
        }
        let is_equal = |state: &String| *state == self.text || state.parse().is_ok_and(|n| value == Value::Number(n));
        if rule.equals.as_ref().is_some_and(is_equal) {
            return Verdict::Violated;
        }
        let Some(number) = value.number() else {
            // A word says nothing about a limit, even if it is not the word in `equals`.
            let has_limit = rule.above.is_some() || rule.below.is_some();
            return if has_limit { Verdict::Unknown } else { Verdict::Normal };
        };
        let excess = excess(rule, number);
        // In binary, 0.3 - 0.1 is a little less than 0.2. The factor lets 0.2 count as back within the limit.
        let hysteresis = rule.hysteresis.unwrap_or(0.0) * (1.0 - 1e-9);
        if excess > 0.0 {
            Verdict::Violated
        } else if excess > -hysteresis {
            Verdict::Marginal
        } else {
            Verdict::Normal
        }
    }
}

/// Returns how far `number` is beyond the nearer limit. It is negative within the limits.
pub(super) fn excess(rule: &Rule, number: f64) -> f64 {
    let over = rule.above.map_or(f64::NEG_INFINITY, |limit| number - limit);
    let under = rule.below.map_or(f64::NEG_INFINITY, |limit| limit - number);
    over.max(under)
}
