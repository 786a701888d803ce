//! Defines the Prometheus metrics.
//!
//! `metrics/table.rs` lists them. A core counts through `Outbox::metrics` or [`Metrics::core`], and another thread
//! through [`Metrics::thread`].
//!
//! Each core and each named thread is the only writer of its own [`CoreMetrics`], so counting is a plain load and store
//! without contention. A scrape sums the sets. Connections and busy time are reported per core, to show the balance
//! between cores.
//!
//! Labels are enums, never client text, so clients cannot add series. `metrics/limit_usage.rs` reports the usage of
//! limits, and `metrics/process.rs` the `process_` metrics. `metrics/metrics_doc_tests.rs` generates
//! `docs/reference/metrics.md` from the exposition.

mod exposition;
mod labels;
mod limit_usage;
#[cfg(all(test, target_os = "linux"))]
mod metrics_doc_tests;
mod process;
mod table;
mod value;

use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) use exposition::Format;
pub(crate) use labels::{
    AdminAction, AdminOutcome, CommandOutcome, ConnectionKind, EvictionCause, Label, LaggingOver, LeaseRole,
    PushOutcome, RejectionCode, ReloadOutcome, RemovalReason, StatusClass, TokenRefusal,
};
pub use labels::{Ending, Endpoint};
pub(crate) use table::CoreMetrics;
pub(crate) use value::{Counter, Histogram};

use crate::base::write_status::WriteStatuses;
use crate::limits::Limits;
use crate::ops::principals::PrincipalTable;
use limit_usage::LimitRow;

/// The usage of one limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LimitUsage {
    /// The name of the limit's setting.
    pub what: &'static str,
    /// The current usage.
    pub used: u64,
    /// The limit.
    pub max: u64,
}

/// The metrics of all cores and named threads.
#[derive(Debug, Clone)]
pub struct Metrics {
    /// The cores' sets, then the threads'.
    sets: Arc<[Arc<CoreMetrics>]>,
    cores: usize,
    threads: Arc<[&'static str]>,
    limit_rows: Arc<[LimitRow]>,
    /// `AEP_HISTORY_BYTES`, or 0 without a stored history.
    history_bytes_max: u64,
    principals: Arc<PrincipalTable>,
    write_statuses: Arc<WriteStatuses>,
}

impl Metrics {
    /// Creates zeroed metrics for `cores` cores.
    #[must_use]
    pub fn new(cores: usize) -> Self {
        Self::with_threads(cores, &[])
    }

    /// Creates zeroed metrics for the cores and the named threads.
    #[must_use]
    pub(crate) fn with_threads(cores: usize, threads: &[&'static str]) -> Self {
        let sets = (0..cores + threads.len()).map(|_| Arc::default()).collect();
        Self {
            sets,
            cores,
            threads: threads.into(),
            limit_rows: Arc::default(),
            history_bytes_max: 0,
            principals: Arc::default(),
            write_statuses: Arc::default(),
        }
    }

    /// Also reports the usage of `limits`.
    #[must_use]
    pub(crate) fn with_limits(self, limits: &Limits) -> Self {
        Self { limit_rows: limit_usage::exported_limit_rows(limits, self.cores).into(), ..self }
    }

    /// Sets the limit that [`Self::storage_usage`] reports for the stored history.
    pub(crate) fn with_history_limit(self, history_bytes_max: u64) -> Self {
        Self { history_bytes_max, ..self }
    }

    /// Returns a named thread's set. The values of an unknown thread are not reported.
    #[must_use]
    pub fn thread(&self, name: &str) -> Arc<CoreMetrics> {
        let place = self.threads.iter().position(|thread| *thread == name);
        place.and_then(|place| self.sets.get(self.cores + place)).cloned().unwrap_or_default()
    }

    /// Returns a core's set. The values of an unknown core are not reported.
    #[must_use]
    pub fn core(&self, index: usize) -> Arc<CoreMetrics> {
        self.sets.get(..self.cores).and_then(|cores| cores.get(index)).cloned().unwrap_or_default()
    }

    pub(crate) fn principal_table(&self) -> &Arc<PrincipalTable> {
        &self.principals
    }

    pub(crate) fn write_statuses(&self) -> &WriteStatuses {
        &self.write_statuses
    }

    /// Encodes all metrics for a scrape.
    #[must_use]
    pub(crate) fn exposition(&self, format: Format) -> String {
        exposition::encode(self, format)
    }

    /// Updates the reported limits after a reload.
    pub(crate) fn set_limits(&self, limits: &Limits) {
        let new = limit_usage::exported_limit_rows(limits, self.cores);
        for (row, new) in self.limit_rows.iter().zip(new) {
            row.max.store(new.max.into_inner(), Ordering::Relaxed);
        }
    }

    /// Returns the usage of each limit given to [`Self::with_limits`].
    pub(crate) fn limit_usage(&self) -> impl Iterator<Item = LimitUsage> {
        self.limit_rows.iter().map(|row| LimitUsage {
            what: row.what,
            used: self.sum(row.used),
            max: row.max.load(Ordering::Relaxed) as u64,
        })
    }

    /// Returns the last measured usage of the stored history and of the disk, if the relay has them.
    ///
    /// These are not among the exported limits, whose alert would fire for a history that has reached its normal size.
    pub(crate) fn storage_usage(&self) -> impl Iterator<Item = LimitUsage> {
        let history_bytes = self.sum(|set| set.history_bytes.value());
        let size = self.sum(|set| set.disk_size_bytes.value());
        let free = self.sum(|set| set.disk_free_bytes.value());

        let history = LimitUsage { what: "history-bytes", used: history_bytes, max: self.history_bytes_max };
        let disk = LimitUsage { what: "disk-bytes", used: size.saturating_sub(free), max: size };
        [history, disk].into_iter().filter(|usage| usage.max > 0)
    }

    fn per_core_metrics(&self) -> impl Iterator<Item = &CoreMetrics> {
        self.sets.iter().take(self.cores).map(Arc::as_ref)
    }

    /// Sums one value over all sets: `metrics.sum(|core| core.sessions.value())`.
    #[must_use]
    pub fn sum(&self, value: impl Fn(&CoreMetrics) -> u64) -> u64 {
        self.sets.iter().map(|set| value(set)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::time::Duration;

    /// Returns the exposition without the `process_` metrics, which vary.
    fn exposition_without_process_metrics(metrics: &Metrics) -> String {
        let text = metrics.exposition(Format::Text);
        text.lines().filter(|line| !line.contains("process_")).map(|line| format!("{line}\n")).collect()
    }

    #[test]
    fn counts_are_summed_and_connections_are_reported_per_core() {
        let metrics = Metrics::new(2);
        let first = metrics.core(0);
        let second = metrics.core(1);
        first.events_in.add(3);
        second.events_in.add(4);
        second.connections.raise(ConnectionKind::EventStream);
        second.endings.increment(Ending::SlowConsumer);
        first.requests.increment((Endpoint::Events, StatusClass::from_status(202)));
        first.iteration_seconds.observe(Duration::from_millis(7));
        second.iteration_seconds.observe(Duration::from_millis(1500));
        first.sessions.set(5);
        second.sessions.set(6);

        let text = metrics.exposition(Format::OpenMetrics);
        for line in [
            "# HELP aep_relay_events_in Activity events accepted, duplicates included.",
            "# TYPE aep_relay_events_in counter",
            "aep_relay_events_in_total 7",
            "aep_relay_connections{kind=\"sse\",core=\"1\"} 1",
            "aep_relay_connections{kind=\"sse\",core=\"0\"} 0",
            "aep_relay_endings_total{reason=\"slow-consumer\"} 1",
            "aep_relay_requests_total{endpoint=\"events\",status=\"2xx\"} 1",
            "aep_relay_sessions 11",
            "aep_relay_turn_seconds_bucket{le=\"0.005\"} 0",
            "aep_relay_turn_seconds_bucket{le=\"0.01\"} 1",
            "aep_relay_turn_seconds_bucket{le=\"1.0\"} 1",
            "aep_relay_turn_seconds_bucket{le=\"+Inf\"} 2",
            "aep_relay_turn_seconds_count 2",
            "aep_relay_turn_seconds_sum 1.507",
            "aep_relay_core_busy_seconds_total{core=\"0\"} 0.007",
            "aep_relay_core_busy_seconds_total{core=\"1\"} 1.5",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
        assert_eq!(metrics.sum(|core| core.sessions.value()), 11);
    }

    #[test]
    fn a_limit_and_its_usage_have_the_same_label() {
        let limits = Limits { connections_max: 4, delivery_bytes_max: 10, ..Limits::default() };
        let metrics = Metrics::new(2).with_limits(&limits);
        metrics.core(0).connections.raise(ConnectionKind::WebSocket);
        metrics.core(1).connections.raise(ConnectionKind::Http);
        metrics.core(1).delivery_block_bytes.set(7);
        let text = exposition_without_process_metrics(&metrics);
        for line in [
            "aep_relay_limit_used{what=\"max-connections\"} 2",
            "aep_relay_limit{what=\"max-connections\"} 4",
            "aep_relay_limit_used{what=\"delivery-bytes\"} 7",
            "aep_relay_limit{what=\"delivery-bytes\"} 20",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }

    #[test]
    fn exposition_line_count_is_independent_of_metric_values() {
        let metrics = Metrics::new(3);
        let before = exposition_without_process_metrics(&metrics).lines().count();
        let core = metrics.core(1);
        core.requests.increment((Endpoint::Other, StatusClass::from_status(777)));
        core.rejected.increment(RejectionCode::InvalidEvent);
        core.network_transmit_bytes.add(u64::MAX);
        core.network_transmit_bytes.add(u64::MAX);
        assert_eq!(exposition_without_process_metrics(&metrics).lines().count(), before);
    }

    #[test]
    fn every_metric_name_and_help_text_is_valid_in_the_exposition() {
        let mut names = HashSet::new();
        for table::MetricRow { name, help, .. } in table::ROWS {
            assert!(names.insert(name), "{name} is defined twice");
            assert!(help.starts_with(' ') && help.ends_with('.'), "{name}: {help:?}");
            assert!(!name.ends_with("_total"), "{name}: the _total suffix is added automatically");
        }
    }

    #[test]
    fn an_unknown_core_is_not_reported() {
        let metrics = Metrics::new(1);
        let before = exposition_without_process_metrics(&metrics);
        metrics.core(1).iterations.increment();
        assert_eq!(exposition_without_process_metrics(&metrics), before);
    }

    #[test]
    fn a_named_thread_is_summed_but_not_listed_as_a_core() {
        let metrics = Metrics::with_threads(1, &["first", "second"]);
        let lines = exposition_without_process_metrics(&Metrics::new(1));
        assert_eq!(exposition_without_process_metrics(&metrics), lines);
        metrics.core(0).events_in.add(1);
        metrics.thread("first").events_in.add(2);
        metrics.thread("second").events_in.add(4);
        metrics.thread("third").events_in.add(8);
        metrics.core(1).events_in.add(16);
        assert_eq!(metrics.sum(|set| set.events_in.value()), 7);
        assert_eq!(metrics.thread("second").events_in.value(), 4);
        assert!(exposition_without_process_metrics(&metrics).contains("aep_relay_events_in_total 7\n"));
        assert_eq!(exposition_without_process_metrics(&metrics).lines().count(), lines.lines().count());
    }
}
