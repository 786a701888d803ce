//! Latencies over the course of a phase: in the same parts as a [`PhaseStats`](super::phase_stats::PhaseStats), to estimate their
//! variation, and for each second.

use hdrhistogram::Histogram;

use super::phase_stats::{PARTS, SLICE, nanosecond_histogram};

const SECOND_NS: u64 = 1_000_000_000;

/// Latencies in nanoseconds, filed under the time at which their event was due.
#[derive(Debug)]
pub(crate) struct Latencies {
    parts: [Histogram<u64>; PARTS],
    seconds: Vec<Histogram<u64>>,
}

impl Latencies {
    pub(crate) fn new() -> Self {
        Self { parts: std::array::from_fn(|_| nanosecond_histogram()), seconds: Vec::new() }
    }

    /// Records a latency for an event that was due at `due` after measurement began. Both are in nanoseconds.
    pub(crate) fn record(&mut self, due: u64, latency: u64) {
        self.record_many(due, latency, 1);
    }

    /// Records the same latency `count` times.
    pub(crate) fn record_many(&mut self, due: u64, latency: u64, count: u64) {
        let slice = due / SLICE.as_nanos() as u64;
        // The histograms resize automatically, so this cannot fail.
        let in_part = self.parts[(slice % PARTS as u64) as usize].record_n(latency, count);
        let in_second = self.histogram_for_second((due / SECOND_NS) as usize).record_n(latency, count);
        debug_assert!(in_part.and(in_second).is_ok());
    }

    fn histogram_for_second(&mut self, index: usize) -> &mut Histogram<u64> {
        if self.seconds.len() <= index {
            self.seconds.resize_with(index + 1, compact_histogram);
        }
        &mut self.seconds[index]
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.parts.iter_mut().zip(&other.parts).for_each(|(sum, other)| add_histogram(sum, other));
        for (index, second) in other.seconds.iter().enumerate() {
            add_histogram(self.histogram_for_second(index), second);
        }
    }

    /// Returns all parts merged.
    pub(crate) fn merged_histogram(&self) -> Histogram<u64> {
        let mut whole = nanosecond_histogram();
        self.parts.iter().for_each(|part| add_histogram(&mut whole, part));
        whole
    }

    /// Returns the parts. Some are empty after a short run.
    pub(crate) fn interleaved_histograms(&self) -> &[Histogram<u64>] {
        &self.parts
    }

    /// Returns the latencies of each second, up to the last second that has any.
    pub(crate) fn histograms_per_second(&self) -> &[Histogram<u64>] {
        &self.seconds
    }
}

/// Creates a histogram that is accurate to 1 % or 1 µs. It takes about 10 KiB, so a long run can keep one per second.
pub(crate) fn compact_histogram() -> Histogram<u64> {
    let mut histogram = Histogram::new_with_bounds(1000, 2000, 2).expect("these bounds are allowed");
    histogram.auto(true);
    histogram
}

pub(crate) fn record_nanoseconds(histogram: &mut Histogram<u64>, nanoseconds: u64) {
    // The histograms resize automatically, so this cannot fail.
    let recorded = histogram.record(nanoseconds);
    debug_assert!(recorded.is_ok());
}

pub(crate) fn add_histogram(sum: &mut Histogram<u64>, other: &Histogram<u64>) {
    // The histograms resize automatically, so this cannot fail.
    let added = sum.add(other);
    debug_assert!(added.is_ok());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_counts(histograms: &[Histogram<u64>]) -> Vec<u64> {
        histograms.iter().map(Histogram::len).collect()
    }

    #[test]
    fn latencies_are_bucketed_by_the_time_their_event_was_due() {
        let mut latencies = Latencies::new();
        let slice = SLICE.as_nanos() as u64;
        for due in [0, slice - 1, slice, 10 * slice] {
            latencies.record(due, 1000);
        }
        assert_eq!(
            (sample_counts(latencies.interleaved_histograms()), latencies.merged_histogram().len()),
            (vec![3, 1, 0, 0, 0], 4)
        );
        assert_eq!(sample_counts(latencies.histograms_per_second()), [3, 0, 1]);

        let mut sum = Latencies::new();
        sum.record(0, 60 * SECOND_NS);
        sum.add(&latencies);
        assert_eq!(sample_counts(sum.histograms_per_second()), [4, 0, 1]);
        assert!(sum.histograms_per_second()[0].max().abs_diff(60 * SECOND_NS) < SECOND_NS * 6 / 10);
    }
}
