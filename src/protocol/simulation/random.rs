//! A seeded random number generator (SplitMix64).

#[derive(Debug)]
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `bound`, which must be at least 1.
    pub(crate) fn number_below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    pub(crate) fn index_below(&mut self, len: usize) -> usize {
        usize::try_from(self.number_below(len as u64)).unwrap()
    }

    pub(crate) fn is_true_with_odds(&mut self, part: u64, of: u64) -> bool {
        self.number_below(of) < part
    }

    pub(crate) fn pick_one<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index_below(from.len())]
    }
}
