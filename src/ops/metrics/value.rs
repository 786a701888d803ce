//! Counters, gauges and histograms.
//!
//! An update is a relaxed load and store, without a locked instruction. Each value must therefore have a single writer,
//! or updates are lost. Any thread may read a value, but several reads do not form a consistent snapshot.

use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::labels::Label;

/// A count that only rises; wraps at 2^64.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Adds 1.
    pub(crate) fn increment(&self) {
        self.add(1);
    }

    /// Adds `n`.
    pub(crate) fn add(&self, n: u64) {
        self.0.store(self.value().wrapping_add(n), Ordering::Relaxed);
    }

    /// Returns the count.
    #[must_use]
    pub(crate) fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A level that rises and falls, never below 0.
#[derive(Debug, Default)]
pub(crate) struct Gauge(AtomicU64);

impl Gauge {
    /// Raises the level by `n`.
    pub(crate) fn raise(&self, n: u64) {
        self.set(self.value().saturating_add(n));
    }

    /// Lowers the level by `n`, which must not exceed it.
    pub(crate) fn lower(&self, n: u64) {
        debug_assert!(self.value() >= n, "a gauge must not fall below zero");
        self.set(self.value().saturating_sub(n));
    }

    /// Sets the level.
    pub(crate) fn set(&self, level: u64) {
        self.0.store(level, Ordering::Relaxed);
    }

    /// Returns the level.
    #[must_use]
    pub(crate) fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A [`Counter`] for each member of a label.
pub(crate) struct Counters<L>(PerLabelValue<Counter, L>);

impl<L: Label> Counters<L> {
    /// Adds 1 to the member's count.
    pub(crate) fn increment(&self, member: L) {
        self.add(member, 1);
    }

    /// Adds `n` to the member's count.
    pub(crate) fn add(&self, member: L, n: u64) {
        self.0.with_value(member, |counter| counter.add(n));
    }

    /// Returns the member's count.
    #[must_use]
    pub(crate) fn value(&self, member: L) -> u64 {
        self.0.with_value(member, Counter::value)
    }
}

/// A [`Gauge`] for each member of a label.
pub(crate) struct Gauges<L>(PerLabelValue<Gauge, L>);

impl<L: Label> Gauges<L> {
    /// Raises the member's level by 1.
    pub(crate) fn raise(&self, member: L) {
        self.0.with_value(member, |gauge| gauge.raise(1));
    }

    /// Lowers the member's level by 1.
    pub(crate) fn lower(&self, member: L) {
        self.0.with_value(member, |gauge| gauge.lower(1));
    }

    /// Sets the member's level.
    pub(crate) fn set(&self, member: L, level: u64) {
        self.0.with_value(member, |gauge| gauge.set(level));
    }

    /// Returns the member's level.
    #[must_use]
    pub(crate) fn value(&self, member: L) -> u64 {
        self.0.with_value(member, Gauge::value)
    }
}

/// The upper bounds of a [`Histogram`]'s buckets, in seconds. One more bucket holds longer durations.
pub(super) const BUCKETS: [f64; 15] =
    [0.0001, 0.0003, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];
/// [`BUCKETS`] in microseconds.
const BUCKETS_US: [u64; BUCKETS.len()] = [
    100, 300, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000, 1_000_000, 2_000_000, 5_000_000,
    10_000_000,
];

/// A histogram of durations.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    counts: [Counter; BUCKETS.len() + 1],
    sum_us: Counter,
}

impl Histogram {
    /// Records one duration.
    pub(crate) fn observe(&self, time: Duration) {
        self.observe_each(time, 1);
    }

    /// Records a duration `times` times.
    pub(crate) fn observe_each(&self, time: Duration, times: u64) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKETS_US.iter().position(|end| us <= *end).unwrap_or(BUCKETS_US.len());
        if let Some(count) = self.counts.get(bucket) {
            count.add(times);
        }
        self.sum_us.add(us.saturating_mul(times));
    }

    /// Returns the sum in seconds.
    pub(super) fn sum(&self) -> f64 {
        self.sum_us.value() as f64 / 1e6
    }

    /// The buckets' upper bounds, in microseconds. One more bucket holds longer durations.
    pub(crate) const ENDS_US: [u64; BUCKETS.len()] = BUCKETS_US;

    /// Returns each bucket's count, not cumulative.
    pub(crate) fn counts(&self) -> impl Iterator<Item = u64> + '_ {
        self.counts.iter().map(Counter::value)
    }

    /// Returns the sum in microseconds.
    #[must_use]
    pub(crate) fn total_us(&self) -> u64 {
        self.sum_us.value()
    }
}

/// One value per member of a label, in the order of [`Label::members`].
struct PerLabelValue<V, L> {
    values: Box<[V]>,
    label: PhantomData<fn(L)>,
}

impl<V: Default, L: Label> PerLabelValue<V, L> {
    fn new() -> Self {
        Self { values: L::members().map(|_| V::default()).collect(), label: PhantomData }
    }
}

impl<V, L: Label> PerLabelValue<V, L> {
    /// Applies `act` to the member's value, which always exists.
    fn with_value<T: Default>(&self, member: L, act: impl FnOnce(&V) -> T) -> T {
        let value = self.values.get(member.index());
        debug_assert!(value.is_some(), "the label's index is out of range");
        value.map(act).unwrap_or_default()
    }
}

macro_rules! per_member_traits {
    ($($kind:ident),+) => {$(
        impl<L: Label> Default for $kind<L> {
            fn default() -> Self {
                Self(PerLabelValue::new())
            }
        }

        impl<L: Label> fmt::Debug for $kind<L> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_list().entries(L::members().map(|member| self.value(member))).finish()
            }
        }
    )+};
}
per_member_traits!(Counters, Gauges);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricKind {
    Counter,
    Gauge,
    /// The samples are each bucket's count, then the sum in microseconds.
    Histogram,
}

pub(super) struct Sample {
    /// Label names and values.
    pub(super) labels: Vec<(&'static str, &'static str)>,
    pub(super) value: u64,
}

/// A metric that can be encoded. It must always return the same series in the same order.
pub(super) trait MetricValue {
    fn kind(&self) -> MetricKind;
    fn samples(&self) -> Vec<Sample>;

    /// Combines the values of two threads.
    fn combine_thread_values(&self, one: u64, other: u64) -> u64 {
        one.wrapping_add(other)
    }
}

/// The seconds since a point in time. The highest value of all threads is reported.
#[derive(Debug, Default)]
pub(crate) struct AgeGauge(Gauge);

impl AgeGauge {
    /// Sets the point in time, in Unix milliseconds. Without one, the age is 0.
    pub(crate) fn set_start_time(&self, start_ms: Option<u64>) {
        self.0.set(start_ms.unwrap_or(0));
    }
}

impl MetricValue for AgeGauge {
    fn kind(&self) -> MetricKind {
        MetricKind::Gauge
    }

    fn samples(&self) -> Vec<Sample> {
        let start_ms = Some(self.0.value()).filter(|start_ms| *start_ms > 0);
        let age_ms = start_ms.map_or(0, |start_ms| crate::ops::clock::now_ms().saturating_sub(start_ms));
        vec![Sample { labels: Vec::new(), value: age_ms / 1000 }]
    }

    fn combine_thread_values(&self, one: u64, other: u64) -> u64 {
        one.max(other)
    }
}

impl MetricValue for Counter {
    fn kind(&self) -> MetricKind {
        MetricKind::Counter
    }

    fn samples(&self) -> Vec<Sample> {
        vec![Sample { labels: Vec::new(), value: self.value() }]
    }
}

impl MetricValue for Gauge {
    fn kind(&self) -> MetricKind {
        MetricKind::Gauge
    }

    fn samples(&self) -> Vec<Sample> {
        vec![Sample { labels: Vec::new(), value: self.value() }]
    }
}

impl MetricValue for Histogram {
    fn kind(&self) -> MetricKind {
        MetricKind::Histogram
    }

    fn samples(&self) -> Vec<Sample> {
        let values = self.counts.iter().chain([&self.sum_us]).map(Counter::value);
        values.map(|value| Sample { labels: Vec::new(), value }).collect()
    }
}

impl<L: Label> MetricValue for Counters<L> {
    fn kind(&self) -> MetricKind {
        MetricKind::Counter
    }

    fn samples(&self) -> Vec<Sample> {
        L::members().map(|member| Sample { labels: member.labels(), value: self.value(member) }).collect()
    }
}

impl<L: Label> MetricValue for Gauges<L> {
    fn kind(&self) -> MetricKind {
        MetricKind::Gauge
    }

    fn samples(&self) -> Vec<Sample> {
        L::members().map(|member| Sample { labels: member.labels(), value: self.value(member) }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::labels::ConnectionKind;
    use super::*;

    #[test]
    fn a_gauge_raised_and_lowered_equally_reads_zero() {
        let gauge = Gauge::default();
        gauge.raise(7);
        gauge.lower(3);
        gauge.lower(4);
        assert_eq!(gauge.value(), 0);
        let gauges = Gauges::<ConnectionKind>::default();
        gauges.raise(ConnectionKind::WebSocket);
        assert_eq!(gauges.value(ConnectionKind::WebSocket), 1);
        assert_eq!(gauges.value(ConnectionKind::Http), 0);
        gauges.lower(ConnectionKind::WebSocket);
        assert_eq!(gauges.value(ConnectionKind::WebSocket), 0);
    }

    #[test]
    fn a_duration_is_counted_in_the_first_bucket_that_fits() {
        for (seconds, us) in BUCKETS.into_iter().zip(BUCKETS_US) {
            assert_eq!(Duration::from_secs_f64(seconds), Duration::from_micros(us));
        }
        let histogram = Histogram::default();
        for us in [0, 100, 101, 10_000, 10_000_001] {
            histogram.observe(Duration::from_micros(us));
        }
        histogram.observe_each(Duration::from_micros(400), 3);
        let values: Vec<u64> = histogram.samples().iter().map(|sample| sample.value).collect();
        assert_eq!(values, [2, 1, 3, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 10_011_402]);
    }

    #[test]
    fn each_label_member_has_its_own_value() {
        let counters = Counters::<ConnectionKind>::default();
        for (times, member) in ConnectionKind::members().enumerate() {
            counters.add(member, times as u64 + 1);
        }
        let values: Vec<u64> = counters.samples().iter().map(|sample| sample.value).collect();
        assert_eq!(values, [1, 2, 3]);
    }
}
