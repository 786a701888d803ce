//! The publishers' measurements of one phase, and whether there were too few publishers for its rate.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::load::latencies::{Latencies, add_histogram};
use crate::load::phase_stats::nanosecond_histogram;
use crate::load::process_stats::ThreadTime;
use crate::load::schedule_stats::p99;
use crate::load::unit_format::format_duration;

/// With a shorter round trip, waiting for it cannot be told apart from the server's work.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(1);
/// The round trips for which a reconnect holds a publisher up: the close, TCP, TLS and the repeated requests.
const RECONNECT_ROUND_TRIPS: u32 = 4;
/// Reconnects can explain the p99 if they delay this fraction of the batches.
const DELAYED_SHARE_MIN: f64 = 0.005;

#[derive(Debug)]
pub(crate) struct PublisherStats {
    /// Nanoseconds from when a scheduled batch could be sent until it was sent.
    pub(crate) send_delay: Histogram<u64>,
    /// The times from when a batch was due until its response.
    pub(crate) response_times: Latencies,
    /// Nanoseconds between two responses on a connection, if the second request was in flight at the first.
    pub(super) response_gaps: Histogram<u64>,
    /// The ages of the deliveries that were outstanding when the server was found to be silent.
    pub(crate) unanswered_deliveries: Latencies,
    pub(crate) unanswered_dashboard_deliveries: Latencies,
    /// The time between two batches of one publisher, at a fixed rate.
    pub(super) period: Option<Duration>,
    /// Bytes of events sent.
    pub(crate) bytes: u64,
    /// Events that were due but never sent.
    pub(crate) not_sent: u64,
    pub(crate) reconnects: u64,
    /// The CPU times of the publishing threads.
    pub(crate) thread_times: Vec<ThreadTime>,
}

impl PublisherStats {
    pub(super) fn new() -> Self {
        Self {
            send_delay: nanosecond_histogram(),
            response_times: Latencies::new(),
            response_gaps: nanosecond_histogram(),
            unanswered_deliveries: Latencies::new(),
            unanswered_dashboard_deliveries: Latencies::new(),
            period: None,
            bytes: 0,
            not_sent: 0,
            reconnects: 0,
            thread_times: Vec::new(),
        }
    }

    /// Adds the counts and latencies of one thread.
    pub(super) fn add(&mut self, other: &Self) {
        add_histogram(&mut self.send_delay, &other.send_delay);
        add_histogram(&mut self.response_gaps, &other.response_gaps);
        self.response_times.add(&other.response_times);
        self.unanswered_deliveries.add(&other.unanswered_deliveries);
        self.unanswered_dashboard_deliveries.add(&other.unanswered_dashboard_deliveries);
        self.bytes += other.bytes;
        self.not_sent = self.not_sent.saturating_add(other.not_sent);
        self.reconnects += other.reconnects;
    }

    /// Returns the median time between a busy connection's responses, if that is too long for the rate.
    fn response_interval_if_too_slow(&self) -> Option<Duration> {
        let period = self.period?;
        let gap = Duration::from_nanos(self.response_gaps.value_at_percentile(50.0));
        (gap > period.mul_f64(1.05)).then_some(gap)
    }

    /// If the publishers fell behind, returns how many times as many would keep up at the current response rate. That
    /// is 1 if only their reconnects were too slow.
    pub(crate) fn publisher_multiplier_to_keep_up(&self, round_trip: Duration) -> Option<f64> {
        let lag =
            self.response_interval_if_too_slow().zip(self.period).map(|(gap, period)| gap.div_duration_f64(period));
        lag.or(self.diagnose_publisher_shortage(round_trip).map(|_| 1.0))
    }

    /// Returns the p99 response time and an explanation, if more publishers would have avoided that delay.
    pub(crate) fn diagnose_publisher_shortage(&self, round_trip: Duration) -> Option<(Duration, String)> {
        if round_trip < ROUND_TRIP_MIN {
            return None;
        }

        let period = self.period?;
        let responses = self.response_times.merged_histogram();
        let gap = self.response_interval_if_too_slow().unwrap_or_default();
        let is_serialized = (round_trip.mul_f64(0.9)..round_trip.mul_f64(1.5)).contains(&gap);
        let pause = round_trip * RECONNECT_ROUND_TRIPS;
        let delayed = self.reconnects as f64 * pause.div_duration_f64(period).max(1.0);
        let cause = if is_serialized {
            format!(
                "a publisher got only one response every {}, as behind a proxy that does not pipeline",
                format_duration(gap)
            )
        } else if delayed > responses.len() as f64 * DELAYED_SHARE_MIN && p99(&responses) <= pause * 2 {
            "events waited while their publisher reconnected".to_owned()
        } else {
            return None;
        };
        Some((p99(&responses), format!("{cause}; more --publishers will probably help")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: u64 = 1_000_000;

    /// Returns the stats of 4,000 batches at 500 per second, of which 3 % take `slow_ms`.
    fn sample_stats(reconnects: u64, slow_ms: u64) -> PublisherStats {
        let mut stats = PublisherStats { period: Some(Duration::from_millis(2)), reconnects, ..PublisherStats::new() };
        stats.response_times.record_many(0, 21 * MILLISECOND, 3880);
        stats.response_times.record_many(0, slow_ms * MILLISECOND, 120);
        stats
    }

    #[test]
    fn a_send_delay_is_blamed_on_reconnects_only_if_it_is_a_few_round_trips() {
        let explains = |stats: PublisherStats| stats.diagnose_publisher_shortage(Duration::from_millis(20)).is_some();
        assert_eq!(
            [sample_stats(4, 80), sample_stats(0, 80), sample_stats(4, 2000)].map(explains),
            [true, false, false]
        );
    }
}
