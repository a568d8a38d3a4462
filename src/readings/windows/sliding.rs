//! A sliding window whose statistics cost the same whatever its length. `[pure]`
//!
//! It never subtracts a value that leaves, because the error of a huge one would stay for good. It is a queue of two
//! stacks instead: see Tangwongsan, Hirzel and Schneider, "General Incremental Sliding-Window Aggregation" (2015).
//! Moments are combined as in Chan, Golub and LeVeque, "Algorithms for Computing the Sample Variance" (1983).

use super::input::{Extent, Function, READINGS_MAX};

/// The memory that one value takes at most, with the spare capacity of its lists.
pub const VALUE_BYTES: usize = size_of::<Moments>() + 2 * size_of::<(i64, f64)>();

#[derive(Clone, Debug, Default)]
pub struct SlidingWindow {
    /// For each of the older values, the moments from it to the newest of them. The oldest value is last.
    older: Vec<Moments>,
    /// The newer values with their times, oldest first.
    newer: Vec<(i64, f64)>,
    newer_moments: Option<Moments>,
    /// The moments of all values.
    moments: Option<Moments>,
    /// Whether a value has left because of its age.
    has_spanned: bool,
    /// The time of a value that belongs in the window, but had to leave because there are too many.
    displaced_ms: Option<i64>,
}

/// The statistics of consecutive values. Times are milliseconds since `first_ms`.
#[derive(Clone, Copy, Debug)]
struct Moments {
    count: f64,
    first_ms: i64,
    first: f64,
    min: f64,
    max: f64,
    mean: f64,
    mean_time: f64,
    /// The sums of squared deviations of the values and the times, and of the products of both deviations.
    squares: f64,
    time_squares: f64,
    products: f64,
}

impl SlidingWindow {
    /// Adds a value that is not older than any other.
    pub fn push(&mut self, at_ms: i64, value: f64, extent: Extent) {
        let added = Moments::of(at_ms, value);
        self.newer.push((at_ms, value));
        self.newer_moments = Some(self.newer_moments.map_or(added, |newer| newer.followed_by(&added)));
        match extent {
            Extent::Count { max, .. } if self.len() > max => self.pop_oldest(),
            Extent::Count { .. } => {}
            Extent::Time(span_ms) => {
                let is_expired = |time_ms: i64| time_ms <= at_ms - span_ms;
                while self.oldest_ms().is_some_and(is_expired) {
                    self.pop_oldest();
                    self.has_spanned = true;
                }
                self.has_spanned |= self.displaced_ms.take_if(|time_ms| is_expired(*time_ms)).is_some();
                if self.len() > READINGS_MAX {
                    self.displaced_ms = self.oldest_ms();
                    self.pop_oldest();
                }
            }
        }
        self.moments = match (self.older.last(), &self.newer_moments) {
            (Some(older), Some(newer)) => Some(older.followed_by(newer)),
            (older, newer) => older.copied().or(*newer),
        };
    }

    pub fn len(&self) -> usize {
        self.older.len() + self.newer.len()
    }

    pub fn is_full(&self, extent: Extent) -> bool {
        match extent {
            Extent::Count { min, .. } => self.len() >= min,
            Extent::Time(_) => self.has_spanned && !self.is_overfull(),
        }
    }

    pub fn is_overfull(&self) -> bool {
        self.displaced_ms.is_some()
    }

    /// Returns `None` if the function needs more values, or different times.
    pub fn value(&self, function: Function) -> Option<f64> {
        let moments = self.moments.as_ref()?;
        match function {
            Function::Lag => Some(moments.first),
            Function::Mean => Some(moments.mean),
            Function::Min => Some(moments.min),
            Function::Max => Some(moments.max),
            Function::Std => (moments.count > 1.0).then(|| (moments.squares / (moments.count - 1.0)).sqrt()),
            Function::Slope => (moments.time_squares > 0.0).then(|| 1000.0 * moments.products / moments.time_squares),
        }
    }

    fn oldest_ms(&self) -> Option<i64> {
        self.older.last().or(self.newer_moments.as_ref()).map(|moments| moments.first_ms)
    }

    fn pop_oldest(&mut self) {
        if self.older.is_empty() {
            // A window over time may have been far longer, and must not keep that memory.
            self.older = Vec::with_capacity(self.newer.len());
            for (at_ms, value) in std::mem::take(&mut self.newer).into_iter().rev() {
                let moments = Moments::of(at_ms, value);
                self.older.push(self.older.last().map_or(moments, |later| moments.followed_by(later)));
            }
            self.newer_moments = None;
        }
        self.older.pop();
        if self.older.capacity() > 4 * self.len() {
            self.older.shrink_to_fit();
        }
    }
}

impl Moments {
    fn of(at_ms: i64, value: f64) -> Self {
        Self {
            count: 1.0,
            first_ms: at_ms,
            first: value,
            min: value,
            max: value,
            mean: value,
            mean_time: 0.0,
            squares: 0.0,
            time_squares: 0.0,
            products: 0.0,
        }
    }

    fn followed_by(&self, later: &Self) -> Self {
        let count = self.count + later.count;
        let share = later.count / count;
        let weight = self.count * share;
        let step = later.mean - self.mean;
        let time_step = (later.first_ms - self.first_ms) as f64 + later.mean_time - self.mean_time;
        Self {
            count,
            first_ms: self.first_ms,
            first: self.first,
            min: self.min.min(later.min),
            max: self.max.max(later.max),
            mean: self.mean + step * share,
            mean_time: self.mean_time + time_step * share,
            squares: self.squares + later.squares + step * step * weight,
            time_squares: self.time_squares + later.time_squares + time_step * time_step * weight,
            products: self.products + later.products + step * time_step * weight,
        }
    }
}
