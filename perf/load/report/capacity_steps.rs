//! The runs of a search for the capacity.

use std::time::Duration;

use serde::Serialize;

use super::per_second::{Timings, percentile_micros};
use super::{Report, Verdict};
use crate::load::schedule_stats::Bottleneck;
use crate::load::unit_format::{format_micros, format_number};

/// All runs of a search, in order.
#[derive(Debug)]
pub(crate) struct SearchSteps {
    /// What the loads count.
    pub(crate) unit: &'static str,
    /// The latency limit.
    pub(crate) p99: Duration,
    pub(crate) steps: Vec<SearchStep>,
}

/// One run at one load.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct SearchStep {
    pub(crate) load: u32,
    publishers: u32,
    /// Whether this is one of the longer runs.
    pub(crate) confirms: bool,
    /// Whether this run repeats the lowest load that failed, after a confirmation.
    rechecks: bool,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dashboard_p50_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dashboard_p99_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    viewer_p99_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    join_p99_us: Option<f64>,
    /// Why the load was too much, if it was.
    pub(crate) miss: Option<String>,
    pub(crate) bottleneck: Option<Bottleneck>,
}

impl SearchStep {
    /// Summarizes a run that has been [judged](Report::evaluate_schedule_and_latency).
    pub(crate) fn from_report(load: u32, publishers: u32, confirms: bool, rechecks: bool, report: &Report) -> Self {
        let percentile = |times: Option<&Timings>, percentile| percentile_micros(&times?.whole, percentile);
        let miss = match report.verdict() {
            Verdict::Sound if report.dropped > 0 => Some(format!("the server dropped {} events", report.dropped)),
            Verdict::Sound => None,
            Verdict::Incomplete(why) => Some(why),
            Verdict::Failed | Verdict::TooSlow => Some(report.verdict_text().1),
        };
        let bottleneck = miss.as_ref().map(|_| report.bottleneck.as_ref().map_or(Bottleneck::Unknown, |found| found.0));
        Self {
            load,
            publishers,
            confirms,
            rechecks,
            p50_us: percentile(report.times.as_ref(), 50.0),
            p99_us: percentile(report.times.as_ref(), 99.0),
            dashboard_p50_us: percentile(report.dashboard_times.as_ref(), 50.0),
            dashboard_p99_us: percentile(report.dashboard_times.as_ref(), 99.0),
            viewer_p99_us: report.figure_value("viewer_latency_p99_us"),
            join_p99_us: report.figure_value("join_p99_us"),
            miss,
            bottleneck,
        }
    }

    /// Returns the median latency of the consumers or of the dashboards, whichever is higher.
    pub(crate) fn worst_p50_us(&self) -> Option<f64> {
        self.p50_us.into_iter().chain(self.dashboard_p50_us).reduce(f64::max)
    }

    /// Returns the p99 latency of the consumers, the dashboards or the viewers, whichever is highest.
    pub(crate) fn worst_p99_us(&self) -> Option<f64> {
        self.p99_us.into_iter().chain(self.dashboard_p99_us).chain(self.viewer_p99_us).reduce(f64::max)
    }

    pub(super) fn table_cells(&self) -> [String; 4] {
        let [p50, p99] =
            [self.worst_p50_us(), self.worst_p99_us()].map(|micros| micros.map_or("–".into(), format_micros));
        let publishers =
            if self.publishers > 1 { format!(" with {} publishers", self.publishers) } else { String::new() };
        let recheck = if self.rechecks { " on a recheck" } else { "" };
        let run = format!("{}{publishers}{recheck}", if self.confirms { " in a longer run" } else { "" });
        let result = match self.miss.as_ref().zip(self.bottleneck) {
            Some((miss, bottleneck)) => format!("failed{run}: {miss} ({})", bottleneck.name()),
            None => format!("passed{run}"),
        };
        [format_number(self.load.into()), p50, p99, result]
    }

    /// Returns the step as one line of text.
    pub(crate) fn format_line(&self, unit: &str) -> String {
        let [load, _, p99, result] = self.table_cells();
        format!("{load:>9} {unit}  p99 {p99:>8}  {result}")
    }
}
