//! Seeded random numbers. Each subsystem has its own generator, so that an extra draw in one does not affect the
//! others.

/// The simulator's seeded pseudo-random number generator. It uses SplitMix64 (Steele, Lea and Flood, 2014), which has
/// 64 bits of state and a period of 2⁶⁴.
pub(super) struct Random(u64);

impl Random {
    /// Derives an independent generator from `seed`. `name` is an arbitrary constant that identifies the stream.
    pub(super) fn stream(seed: u64, name: u64) -> Random {
        let mut random = Random(seed ^ name.wrapping_mul(0xd1b5_4a32_d192_ed03));
        random.next();
        random.0 ^= name.rotate_left(32);
        random
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number in `0..bound`. `bound` must not be zero.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a random number in `low..=high`.
    pub(super) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with probability `p`. Does not advance the generator if `p` is zero.
    pub(super) fn with_probability(&mut self, p: f64) -> bool {
        p > 0.0 && ((self.next() >> 11) as f64) < p * (1u64 << 53) as f64
    }

    pub(super) fn coin(&mut self) -> bool {
        self.next() >> 63 == 1
    }
}
