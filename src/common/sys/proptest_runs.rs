//! Helpers that set and verify the number of cases that a property test runs.

#![allow(clippy::unwrap_used)] // for tests

use std::cell::Cell;

thread_local! {
    // proptest runs all cases on the test's own thread.
    static CASES_RUN: Cell<u64> = const { Cell::new(0) };
}

/// Returns the number of cases to run: `PROPTEST_CASES` if it is set, otherwise `default`.
pub fn cases(default: u32) -> u32 {
    std::env::var("PROPTEST_CASES").ok().and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// Counts one test case. Call it at the start of each case.
pub fn count_case() {
    CASES_RUN.set(CASES_RUN.get() + 1);
}

/// Runs a property test, asserts that it executed at least `min_cases` cases, and prints the count (visible with
/// `--nocapture`).
pub fn count(test: &str, min_cases: u32, run_test: fn()) {
    CASES_RUN.set(0);
    run_test();
    let cases_run = CASES_RUN.get();
    println!("{test}: {cases_run} histories");
    assert!(cases_run >= min_cases.into(), "{test} ran {cases_run} cases, expected at least {min_cases}");
}
