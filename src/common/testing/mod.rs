//! Gives all tests one size and one seed, and starts tests as child processes.

pub mod properties;

use std::ops::Range;
use std::process::Command;
use std::sync::LazyLock;

use crate::sys::random;

const SIZE_VARIABLE: &str = "TIDEGATE_TEST_SIZE";
const SEED_VARIABLE: &str = "TIDEGATE_TEST_SEED";
/// The environment variable that passes its argument to a [`child_process`].
pub const CHILD_VARIABLE: &str = "TIDEGATE_TEST_CHILD";

/// Returns the value for the size that `TIDEGATE_TEST_SIZE` names. The default is `quick`.
pub fn size<T>(quick: T, full: T, long: T) -> T {
    match variable(SIZE_VARIABLE).as_deref() {
        None | Some("quick") => quick,
        Some("full") => full,
        Some("long") => long,
        Some(other) => panic!("{SIZE_VARIABLE} is {other:?}; set it to quick, full or long"),
    }
}

/// Returns `TIDEGATE_TEST_SEED`, or else a number from 1 to 2³² that is the same for the whole process. It is random,
/// except at the size `full`, so that CI judges each commit by the same cases.
///
/// Prints the seed, so that the output of a failed test shows it.
pub fn seed() -> u64 {
    static RANDOM: LazyLock<u64> = LazyLock::new(|| 1 + (random::bits() >> 32));
    let seed = match variable(SEED_VARIABLE) {
        Some(text) => text.parse().unwrap_or_else(|_| panic!("{SEED_VARIABLE} is {text:?}; set it to a whole number")),
        None => size(*RANDOM, 1, *RANDOM),
    };
    println!("{SIZE_VARIABLE}={} {SEED_VARIABLE}={seed} repeats this test's choices", size("quick", "full", "long"));
    seed
}

/// Returns the seeds of `count` histories. They begin at 1, so that each run of CI covers the same steps. At the long
/// size, or with `TIDEGATE_TEST_SEED`, they begin at [`seed`].
pub fn seeds(count: u64) -> Range<u64> {
    let is_fixed = size(true, true, false) && variable(SEED_VARIABLE).is_none();
    let first = if is_fixed { 1 } else { seed() };
    first..first + count
}

/// Returns a command that runs one ignored test of this test program. `test` is its path without the crate.
pub fn child_process(test: &str, argument: &str) -> Command {
    assert!(test.ends_with("_child_process"), "end the name of {test} with _child_process, so that filters exclude it");
    let mut command = Command::new(std::env::current_exe().expect("the test program has a path"));
    command.args(["--exact", test, "--ignored", "--nocapture", "--test-threads=1"]).env(CHILD_VARIABLE, argument);
    command
}

/// Returns the argument of this [`child_process`], or `None` if no test has started this process.
pub fn child_argument() -> Option<String> {
    std::env::var(CHILD_VARIABLE).ok()
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}
