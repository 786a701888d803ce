//! Repeatable choices for the seeded tests.

/// Reads a seed or a number of rounds from the environment.
pub fn number_from_env(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn number_below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    pub fn chance_one_in(&mut self, count: u64) -> bool {
        self.number_below(count) == 0
    }

    pub fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.number_below(items.len() as u64) as usize].clone()
    }
}

/// Returns `len` letters that the replay buffers cannot compress, unless a neighbouring event has the same `seed`.
pub fn incompressible_text(seed: u64, len: usize) -> String {
    let mut random = Random::new(seed);
    (0..len).map(|_| char::from(b'a' + random.number_below(26) as u8)).collect()
}
