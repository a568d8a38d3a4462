//! Computes flow permits the same way as the broker counts them. `[pure]`
//!
//! The broker charges an entry as many permits as its producer declared messages, which can be any number, and its sums
//! wrap around (Pulsar 4.0.7, `Consumer.sendMessages`, `flowPermits`). A consumer that counts differently eventually
//! stops receiving messages, without any error.

/// Splits `count` permits into amounts that each fit one FLOW command. The broker reads an amount above `i32::MAX` as
/// negative and rejects it.
pub fn requests(count: i32) -> impl Iterator<Item = u32> {
    let mut left = count.cast_unsigned(); // a negative count is reached by wrapping around
    std::iter::from_fn(move || {
        let more = left.min(i32::MAX.cast_unsigned());
        left -= more;
        (more > 0).then_some(more)
    })
}
