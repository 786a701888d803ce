//! Delivery latencies, split into the same parts as a [`Span`](crate::load::span::Span) to estimate their variation.

use hdrhistogram::Histogram;

use super::add_histogram;
use crate::load::span::{PARTS, SLICE, nanoseconds};

/// Nanoseconds from each event's timestamp to its receipt, by part.
#[derive(Debug)]
pub(crate) struct Latencies([Histogram<u64>; PARTS]);

impl Latencies {
    pub(super) fn new() -> Self {
        Self(std::array::from_fn(|_| nanoseconds()))
    }

    /// Records a latency for an event stamped `stamped` after measurement began. Both are in nanoseconds.
    pub(super) fn record(&mut self, stamped: u64, latency: u64) {
        let slice = u128::from(stamped) / SLICE.as_nanos();
        if let Some(part) = self.0.get_mut((slice % PARTS as u128) as usize) {
            // The histogram resizes automatically, so this cannot fail.
            let recorded = part.record(latency);
            debug_assert!(recorded.is_ok());
        }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(sum, other)| add_histogram(sum, other));
    }

    /// Returns all parts merged.
    pub(crate) fn whole(&self) -> Histogram<u64> {
        let mut whole = nanoseconds();
        self.0.iter().for_each(|part| add_histogram(&mut whole, part));
        whole
    }

    /// Returns the parts. Some are empty after a short run.
    pub(crate) fn parts(&self) -> &[Histogram<u64>] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_go_to_the_part_of_their_slice() {
        let mut latencies = Latencies::new();
        let slice = SLICE.as_nanos() as u64;
        for stamped in [0, slice - 1, slice, 5 * slice] {
            latencies.record(stamped, 1000);
        }
        let counts: Vec<u64> = latencies.parts().iter().map(Histogram::len).collect();
        assert_eq!((counts, latencies.whole().len()), (vec![3, 1, 0, 0, 0], 4));
    }
}
