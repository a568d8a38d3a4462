//! Fair share of a limited resource: one holder may have at most a fixed multiple of what is still free. `[pure]`
//!
//! No holder can take everything, and the number of holders does not have to be known.

/// A limit that keeps one client from exhausting a shared resource.
///
/// With `FairShare(3)`, a client may hold three times as much as is still free. That is at most 75% of the total.
#[derive(Clone, Copy, Debug)]
pub struct FairShare(pub u64);

impl FairShare {
    /// Returns whether a client that holds `held` units is within its fair share while `left` units are free.
    pub const fn allows(self, held: u64, left: u64) -> bool {
        held <= left.saturating_mul(self.0)
    }

    pub const fn min_free(self, held: u64) -> u64 {
        held.div_ceil(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_client_limit_stops_one_client_from_taking_a_whole_shared_resource() {
        let taken = |share: FairShare| (1..=100_u64).take_while(|held| share.allows(*held, 100 - held)).count();
        assert_eq!((taken(FairShare(3)), taken(FairShare(7))), (75, 87));
        assert_eq!((FairShare(7).min_free(700), FairShare(7).min_free(701), FairShare(7).min_free(0)), (100, 101, 0));
    }
}
