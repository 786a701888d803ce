//! The measurements of one phase: totals, rates over time and their variation.
//!
//! A phase is sampled in slices. To estimate a figure's variation, the slices are assigned round-robin to [`PARTS`]
//! parts, so that each part covers the whole phase, and the figure is computed for each part.

use std::time::{Duration, Instant, SystemTime};

use hdrhistogram::Histogram;

use super::process_stats;
use super::schedule_stats::ScheduleStats;

/// The sampling interval.
pub(crate) const SLICE: Duration = Duration::from_millis(250);
pub(crate) const PARTS: usize = 5;

/// A figure's minimum and maximum.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct ValueRange {
    pub(crate) least: f64,
    pub(crate) greatest: f64,
}

impl ValueRange {
    /// Returns the range of the finite values, if there are at least two.
    pub(crate) fn from_values(values: impl Iterator<Item = f64>) -> Option<Self> {
        let values: Vec<f64> = values.filter(|value| value.is_finite()).collect();
        let fold = |first, better: fn(f64, f64) -> f64| values.iter().copied().fold(first, better);
        (values.len() > 1).then(|| Self { least: fold(f64::MAX, f64::min), greatest: fold(f64::MIN, f64::max) })
    }
}

/// The totals of one or more sampling intervals.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IntervalStats {
    /// Seconds from the span's beginning to the slice's end.
    pub(crate) at: f64,
    pub(crate) seconds: f64,
    pub(crate) sent: u64,
    pub(crate) delivered: u64,
    /// The server's CPU time; zero without `--pid`.
    pub(crate) server_cpu: Duration,
}

impl IntervalStats {
    pub(crate) fn events_per_s(&self) -> f64 {
        self.sent as f64 / self.seconds
    }

    pub(crate) fn deliveries_per_s(&self) -> f64 {
        self.delivered as f64 / self.seconds
    }

    pub(crate) fn cpu_us_per_event(&self) -> f64 {
        self.server_cpu.as_secs_f64() * 1e6 / self.sent as f64
    }

    pub(crate) fn cpu_us_per_delivery(&self) -> f64 {
        self.server_cpu.as_secs_f64() * 1e6 / self.delivered as f64
    }
}

/// The totals and timeline of one phase.
#[derive(Debug, Default)]
pub(crate) struct PhaseStats {
    pub(crate) began: Option<SystemTime>,
    pub(crate) seconds: f64,
    /// Events sent.
    pub(crate) sent: u64,
    /// The value of `--events`, if it was given.
    pub(crate) events_limit: Option<u64>,
    /// Deliveries made.
    pub(crate) delivered: u64,
    /// Bytes that consumers read from their sockets.
    pub(crate) wire_bytes: u64,
    /// Bytes of the delivered events, before framing and compression.
    pub(crate) event_bytes: u64,
    /// Bytes of the events that came from other publishers.
    pub(crate) foreign_bytes: u64,
    /// The part of `delivered` that a `dropped` or `gap` notice accounted for, rather than a received event.
    pub(crate) excused: u64,
    /// The server's CPU time, if it is known.
    pub(crate) server_cpu: Option<Duration>,
    /// The server's memory use in bytes at the end, if it is known.
    pub(crate) server_memory: Option<u64>,
    /// The CPU use of the generator's busiest thread, as a fraction of one CPU.
    pub(crate) busiest_thread: f64,
    /// The largest fraction of the time in which one of the generator's threads ran or waited for a CPU.
    pub(crate) runnable: f64,
    /// The same for the server's threads, if `--pid` was given.
    pub(crate) server_runnable: Option<f64>,
    /// The generator's CPU use, as a fraction of all available CPUs.
    pub(crate) generator: f64,
    pub(crate) timeline: Vec<IntervalStats>,
    /// Set if events were due at set times.
    pub(crate) schedule: Option<ScheduleStats>,
}

impl PhaseStats {
    /// Returns the totals as one slice.
    pub(crate) fn totals(&self) -> IntervalStats {
        let Self { seconds, sent, delivered, .. } = *self;
        IntervalStats { at: seconds, seconds, sent, delivered, server_cpu: self.server_cpu.unwrap_or_default() }
    }

    /// Returns whether the slices have the server's CPU time. Only `--pid` is cheap enough to read for each.
    pub(crate) fn has_cpu_timeline(&self) -> bool {
        self.timeline.iter().any(|slice| !slice.server_cpu.is_zero())
    }

    /// Sums the slices round-robin into parts. A short span has fewer parts, or none.
    pub(crate) fn round_robin_subsamples(&self) -> Vec<IntervalStats> {
        let mut parts = vec![IntervalStats::default(); PARTS.min(self.timeline.len())];
        for (slice, place) in self.timeline.iter().zip((0..parts.len()).cycle()) {
            if let Some(part) = parts.get_mut(place) {
                part.seconds += slice.seconds;
                part.sent += slice.sent;
                part.delivered += slice.delivered;
                part.server_cpu += slice.server_cpu;
            }
        }
        parts
    }

    /// Returns the events sent and the deliveries made in each second. A slice that spans two seconds is divided
    /// between them in proportion.
    pub(crate) fn counts_by_second(&self) -> Vec<[u64; 2]> {
        let mut totals = vec![(0.0, [0.0; 2])];
        let mut sums = [0.0; 2];
        for slice in &self.timeline {
            sums = [sums[0] + slice.sent as f64, sums[1] + slice.delivered as f64];
            totals.push((slice.at, sums));
        }
        let whole = [self.sent, self.delivered];
        totals.push((self.seconds, whole.map(|count| count as f64)));
        let total_at = |second: u64| {
            let after = totals.partition_point(|(at, _)| *at <= second as f64);
            let Some(&[(from, before), (to, then)]) = totals.get(after - 1..=after) else { return whole };
            let share = (second as f64 - from) / (to - from);
            [0, 1].map(|which| (before[which] + (then[which] - before[which]) * share).round() as u64)
        };
        let count = |second| [0, 1].map(|which| total_at(second + 1)[which].saturating_sub(total_at(second)[which]));
        (0..self.seconds.ceil() as u64).map(count).collect()
    }

    /// Returns a figure's range over the parts.
    pub(crate) fn value_range_over_subsamples(&self, figure: impl Fn(&IntervalStats) -> f64) -> Option<ValueRange> {
        ValueRange::from_values(self.round_robin_subsamples().iter().map(figure))
    }
}

/// A sampler that records slices.
#[derive(Debug)]
pub(crate) struct TimelineSampler<'a> {
    /// The server's process ids.
    pids: &'a [u32],
    start: Instant,
    last: (Instant, u64, u64, Duration),
    pub(crate) slices: Vec<IntervalStats>,
}

impl<'a> TimelineSampler<'a> {
    /// Starts sampling from these initial counter values.
    pub(crate) fn new(pids: &'a [u32], start: Instant, sent: u64, delivered: u64, cpu: Duration) -> Self {
        Self { pids, start, last: (start, sent, delivered, cpu), slices: Vec::new() }
    }

    /// Records a slice if `SLICE` has passed since the last one, given the counters' current values.
    pub(crate) fn sample(&mut self, sent_now: u64, delivered_now: u64) {
        let (then, sent, delivered, cpu) = self.last;
        let passed = then.elapsed();
        if passed < SLICE {
            return;
        }
        self.last = (then + passed, sent_now, delivered_now, process_stats::cpu_time(self.pids));
        self.slices.push(IntervalStats {
            at: self.start.elapsed().as_secs_f64(),
            seconds: passed.as_secs_f64(),
            sent: sent_now - sent,
            // The counter can decrease; see `RunState::subtract_delivered`.
            delivered: delivered_now.saturating_sub(delivered),
            server_cpu: self.last.3.saturating_sub(cpu),
        });
    }
}

/// Creates an auto-resizing histogram of durations in nanoseconds, with three significant digits.
pub(crate) fn nanosecond_histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three digits are allowed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_intervals_are_summed_round_robin_into_subsamples() {
        let slice = |sent| IntervalStats {
            seconds: 0.5,
            sent,
            server_cpu: Duration::from_micros(60),
            ..IntervalStats::default()
        };
        let span = PhaseStats { timeline: [10, 10, 10, 10, 10, 30, 10].map(slice).into(), ..PhaseStats::default() };
        let sent: Vec<u64> = span.round_robin_subsamples().iter().map(|part| part.sent).collect();
        assert_eq!(sent, [40, 20, 10, 10, 10]);
        assert_eq!(
            span.value_range_over_subsamples(IntervalStats::events_per_s),
            Some(ValueRange { least: 20.0, greatest: 40.0 })
        );
        assert_eq!(
            span.value_range_over_subsamples(IntervalStats::cpu_us_per_event),
            Some(ValueRange { least: 3.0, greatest: 6.0 })
        );
    }

    #[test]
    fn per_second_counts_add_up_to_the_totals_and_show_a_stall() {
        let slice = |at, sent| IntervalStats { at, sent, delivered: 2 * sent, ..IntervalStats::default() };
        let timeline = vec![slice(0.6, 60), slice(1.2, 60), slice(3.1, 0)];
        let span = PhaseStats { seconds: 3.2, sent: 130, delivered: 260, timeline, ..PhaseStats::default() };
        assert_eq!(span.counts_by_second(), [[100, 200], [20, 40], [0, 0], [10, 20]]);
        assert!(PhaseStats::default().counts_by_second().is_empty());
    }

    #[test]
    fn a_range_needs_two_finite_values() {
        let one = IntervalStats { seconds: 0.25, sent: 1, ..IntervalStats::default() };
        assert_eq!(
            PhaseStats { timeline: vec![one], ..PhaseStats::default() }
                .value_range_over_subsamples(IntervalStats::events_per_s),
            None
        );
        assert_eq!(
            PhaseStats { timeline: vec![one, one], ..PhaseStats::default() }
                .value_range_over_subsamples(IntervalStats::cpu_us_per_delivery),
            None
        );
        assert_eq!(PhaseStats::default().value_range_over_subsamples(IntervalStats::events_per_s), None);
    }
}
