//! Divides a connection list's size limit fairly among the connections (protocol §4, §6.7).
//!
//! Every connection gets the same byte limit, the highest at which the list fits. Only the connections with the most
//! entries are truncated, so none can crowd out the others.
//!
//! Sizes are counted in power-of-two buckets, so that the message has a fixed size. The computed limit may therefore be
//! too low, but never too high.
//!
//! A truncated connection loses its newest sessions.

/// A histogram of the sizes of connections' list entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SizeHistogram {
    /// The count and the sum of the sizes, indexed by their bit length.
    buckets: [(u64, u64); 65],
}

impl Default for SizeHistogram {
    fn default() -> Self {
        Self { buckets: [(0, 0); 65] }
    }
}

impl SizeHistogram {
    /// Adds one connection's size in bytes.
    pub(crate) fn add(&mut self, bytes: usize) {
        let bytes = bytes as u64;
        if let Some((count, sum)) = self.buckets.get_mut((u64::BITS - bytes.leading_zeros()) as usize) {
            *count += 1;
            *sum = sum.saturating_add(bytes);
        }
    }

    /// Adds another core's histogram.
    pub(crate) fn merge(&mut self, other: &Self) {
        for ((count, sum), (more, bytes)) in self.buckets.iter_mut().zip(&other.buckets) {
            *count += more;
            *sum = sum.saturating_add(*bytes);
        }
    }

    /// Returns the highest per-connection limit that keeps the total within `bytes_max`, or `bytes_max` if everything
    /// fits.
    #[must_use]
    pub(crate) fn per_connection_limit(&self, bytes_max: usize) -> usize {
        let bytes_max = bytes_max as u64;
        let mut fits = 0;
        let mut over = bytes_max + 1;
        while over - fits > 1 {
            let middle = fits + (over - fits) / 2;
            *(if self.total_bytes_with_limit(middle) <= bytes_max { &mut fits } else { &mut over }) = middle;
        }
        usize::try_from(fits).unwrap_or(usize::MAX)
    }

    /// Returns an upper bound of the total size if each connection is limited to `share` bytes.
    fn total_bytes_with_limit(&self, share: u64) -> u64 {
        let costs = self.buckets.iter().map(|(count, sum)| (*sum).min(count.saturating_mul(share)));
        costs.fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn histogram_from_sizes(all: &[usize]) -> SizeHistogram {
        let mut sizes = SizeHistogram::default();
        all.iter().for_each(|bytes| sizes.add(*bytes));
        sizes
    }

    #[test]
    fn only_the_largest_connections_are_limited() {
        assert_eq!(histogram_from_sizes(&[]).per_connection_limit(100), 100);
        assert_eq!(histogram_from_sizes(&[40, 60]).per_connection_limit(100), 100, "everything should fit");
        assert_eq!(histogram_from_sizes(&[10, 10, 1000]).per_connection_limit(100), 80);
        assert_eq!(histogram_from_sizes(&[10, 500, 1000]).per_connection_limit(100), 45);
        assert_eq!(histogram_from_sizes(&[1000; 7]).per_connection_limit(100), 14);
        assert_eq!(histogram_from_sizes(&[1000; 200]).per_connection_limit(100), 0);
    }

    proptest! {
        #[test]
        fn per_connection_limits_fit_the_total_and_truncate_only_when_needed(
            all in prop::collection::vec(0usize..5000, 0..40),
            others in prop::collection::vec(0usize..5000, 0..40),
            bytes_max in 0usize..50_000,
        ) {
            let mut both = histogram_from_sizes(&all);
            both.merge(&histogram_from_sizes(&others));
            let share = both.per_connection_limit(bytes_max);
            let total: usize = all.iter().chain(&others).map(|bytes| *bytes.min(&share)).sum();
            prop_assert!(total <= bytes_max);
            if all.iter().chain(&others).sum::<usize>() <= bytes_max {
                prop_assert_eq!(share, bytes_max);
            }
        }
    }
}
