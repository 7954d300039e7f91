//! Deterministic random numbers for tests: one stream per seed and purpose, independent of the simulator's generator.

/// SplitMix64 (Steele, Lea and Flood, 2014).
#[derive(Clone)]
pub struct TestRng(u64);

impl TestRng {
    /// Creates the generator for stream number `stream` of `seed`.
    pub fn new(seed: u64, stream: u64) -> TestRng {
        // Mix the seed first. Successive states differ by a constant, so unmixed seeds could yield overlapping streams.
        TestRng(mix(mix(seed) ^ stream))
    }

    /// Returns the next 64 random bits.
    #[expect(clippy::should_implement_trait, reason = "the stream never ends")]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a number in `0..bound`. `bound` must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with probability 1/`n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns a roughly log-uniform number below 2 to the power of `bits`.
    pub fn log_below(&mut self, bits: u64) -> u64 {
        let magnitude = self.below(bits) + 1;
        self.below(1 << magnitude)
    }

    /// Returns a random element of `from`, which must not be empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }
}

fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
