//! Brings the value of an episode up to date, from history. `[pure]`
//!
//! A gateway sends nothing about an alert that does not change. History has the newer readings, but it can lag behind
//! the episode, as with summaries, and it lacks the tables of a local rule.

use tidegate_common::sys::text::escape;
use tidegate_config::units::rough_duration;
use tidegate_history::course::Course;
use tidegate_readings::rules::{ObservedValue, rounded_quantity};

/// The value with which an alert has fired, and the course of its series since then.
pub struct ValueUpdate<'u> {
    pub observed: &'u ObservedValue,
    pub course: &'u Course,
}

impl ValueUpdate<'_> {
    /// Returns whether history has the observed value too, in the same unit.
    pub fn is_in_history(&self) -> bool {
        let Some(number) = self.observed.number() else { return true };
        self.course.newest.unit == self.observed.unit
            && self.course.extremes.is_some_and(|[lowest, highest]| (lowest..=highest).contains(&number))
    }

    /// Returns whether the newest reading is bad in the same way.
    pub fn is_confirmed(&self) -> bool {
        if self.has_precondition() {
            return self.has_same_value();
        }
        let newest = self.course.newest.number.filter(|_| self.course.extremes.is_some());
        match (newest, self.observed.upper_limit(), self.observed.lower_limit()) {
            (Some(number), Some(limit), _) => number > limit,
            (Some(number), _, Some(limit)) => number < limit,
            _ => self.has_same_value(),
        }
    }

    pub fn adds_only_age(&self) -> bool {
        self.has_same_value() && self.worst().is_none()
    }

    /// Returns the words that follow the series' name.
    pub fn describe(&self, now_ms: i64) -> String {
        let age = ago(self.course.newest.at_ms, now_ms);
        let state = self.newest_value().map_or_else(|| "has no value".to_owned(), |value| format!("is {value}"));
        let limit = self.observed.describe_limit();
        if self.is_confirmed() {
            let worst = self.worst().map(|worst| format!("; the worst so far is {worst}")).unwrap_or_default();
            format!("{state}{limit} ({age}){worst}")
        } else {
            let worst = self.worst().map(|worst| format!(", and reached {worst}")).unwrap_or_default();
            format!("{state} ({age}); it fired at {}{limit}{worst}", self.observed.quantity())
        }
    }

    fn newest_value(&self) -> Option<String> {
        let newest = &self.course.newest;
        let is_boolean = matches!(newest.text.as_str(), "true" | "false");
        match newest.number {
            _ if !newest.has_value => None,
            Some(number) if !is_boolean => {
                Some(rounded_quantity(number, newest.unit.as_deref(), &self.observed.limits()))
            }
            _ => Some(escape(&newest.text).into_owned()),
        }
    }

    /// History also has the readings of a standstill, which such a rule does not judge.
    fn has_precondition(&self) -> bool {
        self.observed.precondition.is_some()
    }

    fn has_same_value(&self) -> bool {
        self.newest_value() == Some(self.observed.quantity())
    }

    /// Returns the extreme on the side of the limit, unless that is both the first and the newest value.
    fn worst(&self) -> Option<String> {
        let [lowest, highest] = self.course.extremes.filter(|_| !self.has_precondition())?;
        let first = self.observed.number()?;
        let worst = match (&self.observed.above, &self.observed.below) {
            (Some(_), _) => highest.max(first),
            (_, Some(_)) => lowest.min(first),
            (None, None) => return None,
        };
        if worst == first && (self.course.newest.number == Some(first) || !self.is_confirmed()) {
            return None;
        }
        Some(self.observed.worst_quantity(worst, self.course.newest.unit.as_deref()))
    }
}

pub fn ago(at_ms: i64, now_ms: i64) -> String {
    format!("{} ago", duration(now_ms.saturating_sub(at_ms)))
}

pub fn duration(ms: i64) -> String {
    rough_duration(ms.max(0).unsigned_abs() / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::history::SeriesView;

    fn course(number: Option<f64>, extremes: [f64; 2]) -> Course {
        let newest = SeriesView { number, has_value: number.is_some(), ..SeriesView::default() };
        Course { newest, extremes: Some(extremes) }
    }

    #[test]
    fn limit_is_claimed_only_for_a_value_that_breaks_it() {
        let observed = ObservedValue { value: "4".into(), below: Some(5.into()), ..ObservedValue::default() };
        let updated =
            |number| ValueUpdate { observed: &observed, course: &course(number, [1.0, 5.5]) }.describe(180_000);
        assert_eq!(updated(Some(2.0)), "is 2, below 5 (3 min ago); the worst so far is 1");
        assert_eq!(updated(Some(5.5)), "is 5.5 (3 min ago); it fired at 4, below 5, and reached 1");
        assert_eq!(updated(None), "has no value (3 min ago); it fired at 4, below 5, and reached 1");
    }

    #[test]
    fn zero_of_a_standstill_is_neither_bad_nor_the_worst() {
        let precondition = Some("running is true".to_owned());
        let observed = ObservedValue { value: "1".into(), below: Some(2.into()), precondition, ..Default::default() };
        let update = ValueUpdate { observed: &observed, course: &course(Some(0.0), [0.0, 1.0]) };
        assert_eq!(update.describe(180_000), "is 0 (3 min ago); it fired at 1, below 2 while running is true");
    }

    #[test]
    fn history_with_another_scale_or_unit_lacks_the_reported_value() {
        let is_in_history = |value: &str, unit: Option<&str>| {
            let observed =
                ObservedValue { value: value.into(), unit: unit.map(Into::into), ..ObservedValue::default() };
            ValueUpdate { observed: &observed, course: &course(None, [40.0, 50.0]) }.is_in_history()
        };
        assert!(is_in_history("40", None));
        assert!(!is_in_history("4", None));
        assert!(!is_in_history("40", Some("K")));
    }
}
