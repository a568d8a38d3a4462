//! Gives property tests their seed and their number of cases.

use std::cell::Cell;

use super::size;

const QUICK_CASES_MAX: u32 = 32;
const LONG_CASES: u32 = 5000;
/// A test with few cases has slow ones, so its long run has at most this many times more.
const LONG_FACTOR_MAX: u32 = 50;

thread_local! {
    // proptest runs all cases on the test's own thread.
    static CASES_RUN: Cell<u64> = const { Cell::new(0) };
}

/// Returns the configuration that every `proptest!` starts with. The argument is the number of cases at size `full`.
///
/// A failed case is saved beside its test in `NAME.regressions`, and runs first from then on. proptest's default place
/// would be outside the crate. This is a macro, so that no library depends on proptest.
#[macro_export]
macro_rules! cases {
    ($full:expr) => {
        ::proptest::test_runner::Config {
            cases: $crate::testing::properties::case_count($full),
            rng_seed: ::proptest::test_runner::RngSeed::Fixed($crate::testing::seed()),
            max_shrink_iters: 20_000,
            // Milliseconds. A test with slow cases must report its failure before the test runner kills it.
            max_shrink_time: 60_000,
            failure_persistence: Some(Box::new(::proptest::test_runner::FileFailurePersistence::WithSource(
                "regressions",
            ))),
            ..Default::default()
        }
    };
}

/// Returns the number of cases to run, for a test that has `full` cases at size `full`.
pub fn case_count(full: u32) -> u32 {
    size(full.div_ceil(2).min(QUICK_CASES_MAX), full, LONG_CASES.clamp(full, full * LONG_FACTOR_MAX))
}

/// Counts one test case. Call it at the start of each case.
pub fn count_case() {
    CASES_RUN.set(CASES_RUN.get() + 1);
}

/// Runs a property test that has `full` cases at size `full`, asserts that none was left out, and prints the count.
pub fn count(test: &str, full: u32, run_test: fn()) {
    CASES_RUN.set(0);
    run_test();
    let cases_run = CASES_RUN.get();
    let expected = case_count(full);
    println!("{test}: {cases_run} histories");
    assert!(cases_run >= expected.into(), "{test} ran {cases_run} cases, expected at least {expected}");
}
