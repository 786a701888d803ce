//! The rate and the latency of each second of a run.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::Report;
use crate::load::latencies::Latencies;
use crate::load::unit_format::{format_micros, format_number};

/// The times that a scenario measures, such as delivery latency.
#[derive(Debug)]
pub(crate) struct Timings {
    pub(super) title: &'static str,
    pub(super) whole: Histogram<u64>,
    /// By the second of the run in which the event was due.
    pub(super) seconds: BTreeMap<u64, Histogram<u64>>,
}

impl Timings {
    pub(super) fn new(title: &'static str, latencies: &Latencies) -> Self {
        let seconds = (0..).zip(latencies.histograms_per_second().iter().cloned()).collect();
        Self { title, whole: latencies.merged_histogram(), seconds }
    }
}

/// One second of a run.
#[derive(Debug, Default, Serialize)]
pub(super) struct SecondStats {
    pub(super) second: u64,
    /// Events sent and deliveries made in this second.
    events: Option<u64>,
    deliveries: Option<u64>,
    /// The number of latencies of events that were due in this second.
    samples: u64,
    pub(super) p50_us: Option<f64>,
    pub(super) p99_us: Option<f64>,
    max_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dashboard_p50_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dashboard_p99_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dashboard_max_us: Option<f64>,
}

impl Report {
    pub(super) fn per_second_stats(&self) -> Vec<SecondStats> {
        let counted = (0..).zip(&self.counts_by_second).map(|(second, &[events, deliveries])| {
            (
                second,
                SecondStats { second, events: Some(events), deliveries: Some(deliveries), ..SecondStats::default() },
            )
        });
        let mut seconds: BTreeMap<u64, SecondStats> = counted.collect();
        for (&second, times) in self.times.iter().flat_map(|times| &times.seconds) {
            let row = seconds.entry(second).or_insert_with(|| SecondStats { second, ..SecondStats::default() });
            row.samples = times.len();
            [row.p50_us, row.p99_us, row.max_us] =
                [50.0, 99.0, 100.0].map(|percentile| percentile_micros(times, percentile));
        }
        for (&second, times) in self.dashboard_times.iter().flat_map(|times| &times.seconds) {
            let row = seconds.entry(second).or_insert_with(|| SecondStats { second, ..SecondStats::default() });
            [row.dashboard_p50_us, row.dashboard_p99_us, row.dashboard_max_us] =
                [50.0, 99.0, 100.0].map(|percentile| percentile_micros(times, percentile));
        }
        seconds.into_values().collect()
    }

    /// Returns the seconds for a table or chart, which shows the dashboards' latencies if there are no others.
    pub(super) fn displayed_seconds(&self) -> Vec<SecondStats> {
        let mut seconds = self.per_second_stats();
        if self.has_only_dashboards() {
            for row in &mut seconds {
                [row.p50_us, row.p99_us, row.max_us] =
                    [row.dashboard_p50_us, row.dashboard_p99_us, row.dashboard_max_us];
            }
        }
        seconds
    }

    pub(super) fn has_only_dashboards(&self) -> bool {
        self.times.is_none() && self.dashboard_times.is_some()
    }
}

impl SecondStats {
    pub(super) const HEADINGS: [&str; 6] = ["Second", "Events", "Deliveries", "p50", "p99", "Longest"];

    pub(super) fn table_cells(&self) -> [String; 6] {
        let count = |count: Option<u64>| count.map_or("–".into(), |count| format_number(count as f64));
        let [p50, p99, max] =
            [self.p50_us, self.p99_us, self.max_us].map(|micros| micros.map_or("–".into(), format_micros));
        [self.second.to_string(), count(self.events), count(self.deliveries), p50, p99, max]
    }
}

/// Returns a percentile of a histogram of nanoseconds, unless the histogram is empty.
pub(super) fn percentile_micros(times: &Histogram<u64>, percentile: f64) -> Option<f64> {
    (!times.is_empty()).then(|| times.value_at_percentile(percentile) as f64 / 1e3)
}
