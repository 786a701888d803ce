//! A viewer of a crowd: a consumer that joins during the measured phase, and may be on a slow link.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::load::join_check::JoinCheck;
use crate::load::latencies::add_histogram;
use crate::load::phase_stats::nanosecond_histogram;

/// A slow link reads in this many parts per second.
const READS_PER_SECOND: usize = 20;
/// A slow link's receive buffer holds the bytes of this many reads, and at least [`RECEIVE_BYTES_MIN`].
const BUFFERED_READS: usize = 4;
const RECEIVE_BYTES_MIN: usize = 4096;

/// When and how a viewer joins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JoinPlan {
    /// The time from the start of the measured phase.
    pub(crate) at: Duration,
    /// The N of `cursor=last-N`, or 0 for `cursor=now`.
    pub(crate) last: u64,
    pub(crate) slow_link: Option<SlowLink>,
}

/// A limit on how fast a viewer reads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SlowLink {
    pub(crate) bytes_per_s: usize,
    /// The time from the start of the measured phase at which the limit ends, so that a backlog cannot prolong the run.
    pub(crate) until: Duration,
}

impl SlowLink {
    pub(super) fn bytes_per_read(self) -> usize {
        self.bytes_per_s / READS_PER_SECOND
    }

    /// Returns the size of the socket's receive buffer, which is small so that a backlog stays in the server.
    pub(super) fn receive_buffer_bytes(self) -> usize {
        (self.bytes_per_read() * BUFFERED_READS).max(RECEIVE_BYTES_MIN)
    }

    /// Returns how many nanoseconds the link needs for `bytes`.
    pub(super) fn transfer_ns(self, bytes: usize) -> u64 {
        (bytes as f64 / self.bytes_per_s as f64 * 1e9) as u64
    }
}

/// A viewer's progress.
#[derive(Debug, Default)]
pub(super) struct ViewerState {
    /// Set from connecting with `last-N` until the first cursor.
    pub(super) join_check: Option<JoinCheck>,
    /// When it became live, in nanoseconds of the run.
    pub(super) live_since: Option<u64>,
}

/// The combined results of viewers. Times are in nanoseconds.
#[derive(Debug)]
pub(crate) struct ViewerStats {
    pub(crate) fast: ViewerTimes,
    pub(crate) slow: ViewerTimes,
    /// From when a viewer was due to connect until it did.
    pub(crate) connect_delay: Histogram<u64>,
    /// Events that viewers received before they were live.
    pub(crate) replayed: u64,
    /// Joins that did not start with the newest events.
    pub(crate) wrong_joins: u64,
}

/// The times of the viewers on one kind of link, in nanoseconds.
#[derive(Debug)]
pub(crate) struct ViewerTimes {
    /// From connecting to being live.
    pub(crate) joins: Histogram<u64>,
    /// The latency of the events that were due after their viewer was live.
    pub(crate) latency: Histogram<u64>,
}

impl ViewerStats {
    pub(super) fn new() -> Self {
        let times = || ViewerTimes { joins: nanosecond_histogram(), latency: nanosecond_histogram() };
        Self { fast: times(), slow: times(), connect_delay: nanosecond_histogram(), replayed: 0, wrong_joins: 0 }
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (sum, other) in [(&mut self.fast, &other.fast), (&mut self.slow, &other.slow)] {
            add_histogram(&mut sum.joins, &other.joins);
            add_histogram(&mut sum.latency, &other.latency);
        }
        add_histogram(&mut self.connect_delay, &other.connect_delay);
        self.replayed += other.replayed;
        self.wrong_joins += other.wrong_joins;
    }

    pub(super) fn times_of_link(&mut self, is_slow: bool) -> &mut ViewerTimes {
        if is_slow { &mut self.slow } else { &mut self.fast }
    }
}
