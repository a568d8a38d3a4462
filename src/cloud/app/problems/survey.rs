//! Collects the problems of one moment, and gives each its age, and the severity that follows from that. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use tidegate_alerts::ProblemList;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};

/// A start takes less than this time, also on a busy machine.
const QUIET_MS: i64 = 30_000;
/// A restart of the broker, a database or a receiver takes less than this time, and should wake nobody.
const CRITICAL_AFTER_MS: i64 = 60_000;

/// The way in which a problem begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Onset {
    /// It has its severity from the start.
    AtOnce,
    /// It may pass by itself, and becomes critical if it does not.
    Growing,
    /// Like `Growing`, but every start has it too. At first it therefore counts as unknown.
    Quiet,
}

#[derive(Debug, Default)]
pub struct Survey {
    found: Vec<(Problem, Onset)>,
    unknown: BTreeSet<String>,
}

impl Survey {
    pub fn add(&mut self, problem: Problem, onset: Onset) {
        self.found.push((problem, onset));
    }

    /// Notes that this problem was not ruled out, so that its alert does not end.
    pub fn add_unknown(&mut self, code: &ProblemCode, subject: &str) {
        self.unknown.insert(code.id(subject));
    }

    /// Returns the list, the worst first. `starts` keeps the time at which each problem began, by its ID.
    pub fn finish(self, starts: &mut BTreeMap<String, i64>, now_ms: i64) -> ProblemList {
        let former_starts = std::mem::take(starts);
        let mut list = ProblemList { problems: Vec::new(), unknown: self.unknown };
        for (mut problem, onset) in self.found {
            let id = problem.id();
            let start_ms = former_starts.get(&id).copied().unwrap_or(now_ms);
            starts.insert(id.clone(), start_ms);
            let lasted_ms = now_ms - start_ms;
            if onset == Onset::Quiet && lasted_ms < QUIET_MS {
                list.unknown.insert(id);
                continue;
            }
            if onset != Onset::AtOnce && lasted_ms >= CRITICAL_AFTER_MS {
                problem.severity = Severity::Critical;
            }
            problem.lasted_s = u64::try_from(lasted_ms / 1000).ok();
            list.problems.push(problem);
        }
        list.problems.sort_by_key(|problem| problem.severity);
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_problem_is_unknown_then_an_error_then_critical_and_begins_anew() {
        let mut starts = BTreeMap::new();
        let mut look = |is_found: bool, now_ms| {
            let mut survey = Survey::default();
            if is_found {
                survey.add(Problem::error(ProblemCode::NotStoring, "", ""), Onset::Quiet);
            }
            let list = survey.finish(&mut starts, now_ms);
            (list.problems.first().map(|problem| (problem.severity, problem.lasted_s.unwrap())), list.unknown.len())
        };
        assert_eq!(look(true, 1000), (None, 1));
        assert_eq!(look(true, 31_000), (Some((Severity::Error, 30)), 0));
        assert_eq!(look(true, 61_000), (Some((Severity::Critical, 60)), 0));
        assert_eq!(look(false, 62_000), (None, 0));
        assert_eq!(look(true, 63_000), (None, 1));
    }
}
