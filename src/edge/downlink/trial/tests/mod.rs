//! Tests configuration trials with random histories, crashes at every step, and a real disk.

mod disk;
mod examples;
mod histories;
mod oracle;
mod world;

use super::Number;

/// Returns the nth assignment number, with four numbers per epoch. 0 means no assignment.
fn nth(n: u64) -> Number {
    n.checked_sub(1).map_or(Number::default(), |n| Number::new(n / 4, 1 + n % 4))
}

/// Returns the index of `number`; the inverse of [`nth`].
fn place_of(number: Number) -> u64 {
    number.epoch * 4 + number.n
}
