//! Seeded randomness, so that failing tests can be reproduced.

/// xorshift64*: enough for schedules of faults.
pub struct Random {
    seed: u64,
    state: u64,
}

impl Random {
    /// The seed is `TIDEGATE_TEST_SEED`, or new at every run and printed.
    pub fn from_environment() -> Self {
        let seed = tidegate_common::testing::seed().max(1);
        Self { seed, state: seed }
    }

    /// Creates a deterministic generator. Similar seeds give unrelated sequences.
    pub fn seeded(seed: u64) -> Self {
        // Mix with the splitmix64 finalizer, because xorshift alone starts similarly for seeds 1 and 2.
        let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        Self { seed, state: (mixed ^ (mixed >> 31)).max(1) }
    }

    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// A number from 0 to `bound` - 1.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.state ^= self.state >> 12;
        self.state ^= self.state << 25;
        self.state ^= self.state >> 27;
        (self.state.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 16) % bound.max(1)
    }
}
