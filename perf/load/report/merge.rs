//! Merges the histogram logs of several generators, and points out logs that do not add up to one load.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::Report;
use super::histogram_log::{HistogramLog, Interval, read_log};
use super::per_second::Timings;
use super::verdict::headline;
use crate::load::failure::Failure;
use crate::load::input_file::MemoryShare;
use crate::load::latencies::{add_histogram, compact_histogram};
use crate::load::unit_format::format_number;

/// The report warns if all generators ran together for less than this fraction of the time.
const OVERLAP_MIN: f64 = 0.8;

impl Report {
    /// Creates the report of the latencies in these logs, aligned by their clocks.
    pub(crate) fn from_histogram_logs(files: &[PathBuf]) -> Result<Self, Failure> {
        let mut report = Self::new("merge");
        let logs = report.read_distinct_logs(files)?;
        report.add_total_rates(&logs);

        let intervals = || logs.iter().flat_map(|log| &log.intervals);
        let first = intervals().map(|interval| interval.start).min().unwrap_or_default();
        let (dashboards, consumers): (Vec<_>, Vec<_>) = intervals().partition(|interval| interval.is_of_dashboards);
        let times = merge_intervals(&consumers, first);
        let dashboard_times = merge_intervals(&dashboards, first);
        let count = if consumers.is_empty() { &dashboard_times } else { &times }.whole.len();
        report.began = UNIX_EPOCH.checked_add(first);
        if !consumers.is_empty() {
            report.add_figure("latencies", count as f64);
            report.set_main_timings("latency", times);
        }
        report.set_dashboard_timings(dashboard_times);

        if count == 0 {
            report.incomplete.get_or_insert_with(|| "the logs hold no latencies".into());
        }
        report.conclusion = Some(format!("merged {count} latencies; the logs hold no delivery checks"));
        Ok(report)
    }

    /// Reads the logs without their copies. Adds a note for each copy, and applies each run's verdict.
    fn read_distinct_logs(&mut self, files: &[PathBuf]) -> Result<Vec<HistogramLog>, Failure> {
        let mut logs: Vec<(&PathBuf, HistogramLog)> = Vec::new();
        let mut memory = MemoryShare::new();
        for path in files {
            let name = path.display();
            let log =
                read_log(path, &mut memory).map_err(|why| Failure::Usage(format!("cannot read {name}: {why}")))?;
            if let Some((original, _)) = logs.iter().find(|(_, other)| other.intervals == log.intervals) {
                self.notes.push(format!("{name} holds the same run as {}, which is counted once", original.display()));
                continue;
            }

            if let Some(problem) = &log.summary.problem {
                self.add_verdict_of_log(path, problem);
            }
            if log.latency_count() < log.summary.latencies {
                self.notes.push(format!("{name} is truncated: it lacks some of its run's latencies"));
                self.incomplete.get_or_insert_with(|| format!("{name} is truncated"));
            }
            logs.push((path, log));
        }
        Ok(logs.into_iter().map(|(_, log)| log).collect())
    }

    /// Makes the verdict no better than that of a log's run. `problem` starts with that verdict, unless it is a warning.
    fn add_verdict_of_log(&mut self, path: &Path, problem: &str) {
        let name = path.display();
        self.notes.push(format!("{name} reports: {problem}"));

        let finding = |what: &str| format!("the run in {name} {what}");
        let stated = problem.split(':').next().unwrap_or_default();
        match stated {
            headline::INCOMPLETE | headline::INCOMPLETE_AND_FAILED => {
                self.incomplete.get_or_insert(finding("was incomplete"));
            }
            headline::TOO_SLOW => self.mark_too_slow(finding("was too slow")),
            headline::FAILED => {}
            _ => self.add_warning(&finding("had a warning")),
        }
        if matches!(stated, headline::FAILED | headline::INCOMPLETE_AND_FAILED) {
            self.add_error(finding("failed"));
        }
    }

    /// Adds the mean rates over the time in which any generator ran, and the time in which all of them ran.
    fn add_total_rates(&mut self, logs: &[HistogramLog]) {
        let mut spans: Vec<Range<Duration>> = logs.iter().map(HistogramLog::span).collect();
        spans.sort_by_key(|span| span.start);
        let mut seconds = 0.0;
        let mut counted_until = Duration::ZERO;
        for span in &spans {
            seconds += span.end.saturating_sub(span.start.max(counted_until)).as_secs_f64();
            counted_until = counted_until.max(span.end);
        }

        let last_start = spans.iter().map(|span| span.start).max().unwrap_or_default();
        let first_end = spans.iter().map(|span| span.end).min().unwrap_or_default();
        let overlap = first_end.saturating_sub(last_start).as_secs_f64();
        self.add_figure("measured_s", seconds);
        self.add_figure("overlap_s", overlap);
        if overlap < seconds * OVERLAP_MIN {
            let what = if overlap > 0.0 {
                format!("overlapped for only {} of {} s", format_number(overlap), format_number(seconds))
            } else {
                "never all overlapped".to_owned()
            };
            self.add_warning(&format!("the runs {what}"));
            self.notes.push(format!(
                "the runs {what}, so the latencies do not show their combined load; start the generators together, \
                 and check their clocks"
            ));
        }

        let events: Option<f64> = logs.iter().map(|log| Some(log.summary.events_per_s? * log.summary.seconds?)).sum();
        if let Some(events) = events {
            self.add_figure("events_per_s", events / seconds);
        }
        self.add_figure("latencies_per_s", logs.iter().map(|log| log.latency_count() as f64).sum::<f64>() / seconds);
    }
}

impl HistogramLog {
    fn latency_count(&self) -> u64 {
        self.intervals.iter().map(|interval| interval.times.len()).fold(0, u64::saturating_add)
    }

    /// Returns when the run began and ended, since the Unix epoch.
    fn span(&self) -> Range<Duration> {
        let start = self.intervals.iter().map(|interval| interval.start).min().unwrap_or_default();
        // The last interval counts as a whole second, so the summary is more precise.
        if let Some(Ok(length)) = self.summary.seconds.map(Duration::try_from_secs_f64) {
            return start..start.saturating_add(length);
        }
        let ends = self.intervals.iter().map(|interval| interval.start.saturating_add(interval.length));
        start..ends.max().unwrap_or(start)
    }
}

/// Sums histograms, in total and for each second after `first`.
fn merge_intervals(intervals: &[&Interval], first: Duration) -> Timings {
    let mut whole = compact_histogram();
    let mut seconds = BTreeMap::new();
    for Interval { start, times, .. } in intervals {
        add_histogram(&mut whole, times);
        let second = start.saturating_sub(first).as_secs_f64().round() as u64;
        add_histogram(seconds.entry(second).or_insert_with(compact_histogram), times);
    }
    Timings { title: "Latency", whole, seconds }
}
