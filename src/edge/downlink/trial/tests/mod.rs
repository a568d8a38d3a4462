//! Tests configuration trials with random histories, crashes at every step, and a real disk.

mod disk;
mod examples;
mod histories;
mod oracle;
mod world;

use super::AssignmentNumber;

/// Returns the nth assignment number, with four numbers per epoch. 0 means no assignment.
fn nth(n: u64) -> AssignmentNumber {
    n.checked_sub(1).map_or(AssignmentNumber::default(), |n| AssignmentNumber::new(n / 4, 1 + n % 4))
}

/// Returns the index of `number`; the inverse of [`nth`].
fn place_of(number: AssignmentNumber) -> u64 {
    number.epoch * 4 + number.n
}
