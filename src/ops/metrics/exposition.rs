//! Encodes the metrics with `prometheus-client`, using a new registry for each scrape.
//!
//! That crate writes OpenMetrics. The older text format is derived from it by adding `_total` to the counters' `HELP`
//! and `TYPE` lines and removing `# EOF`.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge};
use prometheus_client::registry::Registry;

use super::process::process_metrics;
use super::table::{MetricRow, ROWS};
use super::value::{BUCKETS, MetricKind, Sample};
use super::{CoreMetrics, Metrics};
use crate::base::time::Now;
use crate::ops::log;
use crate::ops::principals::{UsageMeasure, UsageReport, top_usage_reports};

/// Each metric by principal has series for at most this many, those with the highest values. The help texts name it.
const PRINCIPALS_MAX: usize = 10;

/// The name, type, help and value of a metric with the label `principal`.
type UsageMetric = (&'static str, MetricType, &'static str, UsageMeasure);

const PRINCIPAL_METRICS: [UsageMetric; 6] = [
    ("principal_connections", Gauge, "Streams and WebSockets, for the top 10 principals.", |report| report.connections),
    ("principal_sessions", Gauge, "Sessions in memory, for the top 10 principals.", |report| report.sessions),
    ("principal_buffer_bytes", Gauge, "Replay buffer bytes, for the top 10 principals.", |report| report.buffer_bytes),
    ("principal_history_bytes", Gauge, "Stored history bytes, for the top 10 principals.", |report| {
        report.history_bytes
    }),
    (
        "principal_published_bytes",
        Counter,
        "Bytes published with scoped tokens, for the top 10 principals.",
        |report| report.bytes,
    ),
    (
        "principal_sent_bytes",
        Counter,
        "Bytes sent to scoped or anonymous clients, for the top 10 principals.",
        |report| report.sent_bytes,
    ),
];

/// These have one series for each `[[auth.limit]]` entry that ends in `*`.
const SHARED_LIMIT_METRICS: [UsageMetric; 3] = [
    ("shared_limit_connections", Gauge, "Streams and WebSockets of the principals that share a limit.", |report| {
        report.connections
    }),
    ("shared_limit_published_bytes", Counter, "Bytes published by the principals that share a limit.", |report| {
        report.bytes
    }),
    ("shared_limit_sent_bytes", Counter, "Bytes sent to the principals that share a limit.", |report| {
        report.sent_bytes
    }),
];

/// The only row of the table that is reported per core.
const BY_CORE: &str = "connections";

const COMMIT: &str = match option_env!("AEP_COMMIT") {
    Some(commit) => commit,
    None => "unknown",
};

/// An exposition format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// Prometheus text format 0.0.4, which every scraper reads.
    Text,
    /// OpenMetrics 1.0.0.
    OpenMetrics,
}

impl Format {
    /// Chooses OpenMetrics if an `Accept` header names it, whatever its weight, and text otherwise.
    pub(crate) fn from_accept_headers<'a>(accept: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut types = accept.into_iter().flat_map(|value| value.split(|byte| *byte == b','));
        let is_asked = types.any(|media| {
            let name = media.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
            name.eq_ignore_ascii_case(b"application/openmetrics-text")
        });
        if is_asked { Self::OpenMetrics } else { Self::Text }
    }

    /// Returns the media type.
    #[must_use]
    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

pub(super) fn encode(metrics: &Metrics, format: Format) -> String {
    let mut relay = Registry::with_prefix("aep_relay");
    relay.register_collector(Box::new(RelayCollector(metrics.clone())));
    let mut process = Registry::with_prefix("process");
    process.register_collector(Box::new(ProcessCollector { connections: metrics.sum(CoreMetrics::open_connections) }));
    let mut exposition = String::new();
    // Writing to a string cannot fail, and a test checks the table's names.
    let encoded = text::encode_registry(&mut exposition, &relay)
        .and_then(|()| text::encode_registry(&mut exposition, &process))
        .and_then(|()| text::encode_eof(&mut exposition));
    debug_assert!(encoded.is_ok());
    if format == Format::Text { to_prometheus_text(&exposition) } else { exposition }
}

/// Converts OpenMetrics to text format 0.0.4.
fn to_prometheus_text(exposition: &str) -> String {
    let mut text = String::with_capacity(exposition.len());
    let mut lines = exposition.lines();
    while let Some(line) = lines.next() {
        let Some(help) = line.strip_prefix("# HELP ") else {
            if line != "# EOF" {
                let _never_fails = writeln!(text, "{line}");
            }
            continue;
        };
        // The next line is `TYPE`, which decides the suffix.
        let (name, help) = help.split_once(' ').unwrap_or((help, ""));
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).unwrap_or("untyped");
        let suffix = if kind == "counter" { "_total" } else { "" };
        let _never_fails = writeln!(text, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}");
    }
    text
}

/// Collects the `aep_relay_` metrics.
#[derive(Debug)]
struct RelayCollector(Metrics);

impl Collector for RelayCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let Self(metrics) = self;
        for row in ROWS {
            encode_metric_family(&mut encoder, row, metrics)?;
        }
        encode_busy_seconds(&mut encoder, metrics)?;
        encode_limits(&mut encoder, metrics)?;
        encode_principals(&mut encoder, metrics)?;

        let labels = [("version", env!("CARGO_PKG_VERSION")), ("commit", COMMIT)];
        encoder
            .encode_descriptor(
                "build_info",
                "Version and commit of the relay. Always 1. AEP_COMMIT sets the commit at build time.",
                None,
                Gauge,
            )?
            .encode_family(&labels)?
            .encode_gauge(&1u64)?;

        // This count is global, because any thread may log.
        encoder
            .encode_descriptor(
                "log_lines_dropped",
                "Log lines dropped by the rate limit or a full buffer.",
                None,
                Counter,
            )?
            .encode_counter::<NoLabelSet, u64, u64>(&log::dropped_lines(), None)
    }
}

/// Collects the `process_` metrics.
#[derive(Debug)]
struct ProcessCollector {
    connections: u64,
}

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for stat in process_metrics(self.connections) {
            let kind = if stat.is_counter { Counter } else { Gauge };
            let mut metric = encoder.encode_descriptor(stat.name, stat.help, None, kind)?;
            if stat.is_counter {
                metric.encode_counter::<NoLabelSet, f64, f64>(&stat.value, None)?;
            } else {
                metric.encode_gauge(&stat.value)?;
            }
        }
        Ok(())
    }
}

/// Encodes each core's sum of `iteration_seconds`.
fn encode_busy_seconds(encoder: &mut DescriptorEncoder<'_>, metrics: &Metrics) -> fmt::Result {
    let help = "Time each core spent working. Its rate is the core's utilization, from 0 to 1.";
    let mut metric = encoder.encode_descriptor("core_busy_seconds", help, None, Counter)?;
    for (core, set) in metrics.per_core_metrics().enumerate() {
        let labels = [("core", core.to_string())];
        metric.encode_family(&labels)?.encode_counter::<NoLabelSet, f64, f64>(&set.iteration_seconds.sum(), None)?;
    }
    Ok(())
}

/// Encodes the usage of the heaviest principals, and of every shared limit.
fn encode_principals(encoder: &mut DescriptorEncoder<'_>, metrics: &Metrics) -> fmt::Result {
    // No metric is a rate, so the time does not matter.
    let reports = metrics.principal_table().usage_reports(Now(0));
    let (mut totals, mut principals): (Vec<_>, Vec<_>) = reports.into_iter().partition(|report| report.shared);
    principals.retain(|report| report.has_series);

    for metric @ (.., measure) in PRINCIPAL_METRICS {
        // Principals at zero tie for the last places, and would add new series as they come and go.
        let top = top_usage_reports(&mut principals, measure, PRINCIPALS_MAX).iter();
        encode_usage(encoder, metric, top.filter(|report| measure(report) > 0))?;
    }
    totals.sort_unstable_by(|one, other| one.principal.cmp(&other.principal));
    SHARED_LIMIT_METRICS.into_iter().try_for_each(|metric| encode_usage(encoder, metric, totals.iter()))
}

fn encode_usage<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    (name, kind, help, measure): UsageMetric,
    reports: impl Iterator<Item = &'a UsageReport>,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
    for report in reports {
        let labels = [("principal", &*report.principal)];
        let mut series = metric.encode_family(&labels)?;
        match kind {
            Counter => series.encode_counter::<NoLabelSet, u64, u64>(&measure(report), None)?,
            _ => series.encode_gauge(&measure(report))?,
        }
    }
    Ok(())
}

fn encode_limits(encoder: &mut DescriptorEncoder<'_>, metrics: &Metrics) -> fmt::Result {
    let levels: Vec<_> = metrics.limit_usage().collect();
    let used = "Current usage of each limit, in the same unit as aep_relay_limit.";
    let mut metric = encoder.encode_descriptor("limit_used", used, None, Gauge)?;
    for level in &levels {
        metric.encode_family(&[("what", level.what)])?.encode_gauge(&level.used)?;
    }
    let max = "Configured limits, by setting. The unit is connections, sessions, database queries or bytes.";
    let mut metric = encoder.encode_descriptor("limit", max, None, Gauge)?;
    for level in &levels {
        metric.encode_family(&[("what", level.what)])?.encode_gauge(&level.max)?;
    }
    Ok(())
}

/// Encodes one metric.
fn encode_metric_family(encoder: &mut DescriptorEncoder<'_>, row: &MetricRow, metrics: &Metrics) -> fmt::Result {
    let sets = &metrics.sets;
    let Some(first) = sets.first() else { return Ok(()) };
    let kind = (row.value)(first).kind();
    let metric_type = match kind {
        MetricKind::Counter => Counter,
        MetricKind::Gauge => Gauge,
        MetricKind::Histogram => MetricType::Histogram,
    };
    let mut metric = encoder.encode_descriptor(row.name, row.help.trim_start(), None, metric_type)?;

    if kind == MetricKind::Histogram {
        let mut values: Vec<u64> = combine_samples(row, sets).iter().map(|sample| sample.value).collect();
        let seconds = values.pop().unwrap_or(0) as f64 / 1e6;
        let ends = BUCKETS.into_iter().chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = ends.zip(values.iter().copied()).collect();
        return metric.encode_histogram::<NoLabelSet>(seconds, values.iter().sum(), &buckets, None);
    }

    let mut line = |labels: &[(&str, String)], value: u64| {
        let labels = labels.iter().map(|(name, member)| (*name, member.as_str())).collect::<Vec<_>>();
        let mut metric = metric.encode_family(&labels)?;
        match kind {
            MetricKind::Counter => metric.encode_counter::<NoLabelSet, u64, u64>(&value, None),
            MetricKind::Gauge | MetricKind::Histogram => metric.encode_gauge(&value),
        }
    };

    if row.name == BY_CORE {
        for (core, set) in metrics.per_core_metrics().enumerate() {
            for sample in (row.value)(set).samples() {
                let mut labels = owned_labels(&sample);
                labels.push(("core", core.to_string()));
                line(&labels, sample.value)?;
            }
        }
        return Ok(());
    }

    for sample in &combine_samples(row, sets) {
        line(&owned_labels(sample), sample.value)?;
    }
    Ok(())
}

/// Combines each of the row's samples over all sets.
fn combine_samples(row: &MetricRow, sets: &[Arc<CoreMetrics>]) -> Vec<Sample> {
    let mut values = sets.iter().map(|set| (row.value)(set));
    let mut total = values.next().map(|value| value.samples()).unwrap_or_default();
    for value in values {
        for (sum, sample) in total.iter_mut().zip(value.samples()) {
            sum.value = value.combine_thread_values(sum.value, sample.value);
        }
    }
    total
}

fn owned_labels(sample: &Sample) -> Vec<(&'static str, String)> {
    sample.labels.iter().map(|(name, member)| (*name, (*member).to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openmetrics_is_chosen_only_if_accept_names_it() {
        let accepted = |values: &[&str]| Format::from_accept_headers(values.iter().map(|value| value.as_bytes()));
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.1";
        assert_eq!(accepted(&[prometheus]), Format::OpenMetrics);
        assert_eq!(accepted(&["text/plain", " Application/OpenMetrics-Text "]), Format::OpenMetrics);
        for other in [&[][..], &["*/*"], &["text/plain;version=0.0.4"], &["text/html,*/*"], &["application/*"]] {
            assert_eq!(accepted(other), Format::Text, "{other:?}");
        }
    }

    #[test]
    fn text_format_uses_sample_names_for_counters_and_omits_the_eof_marker() {
        let openmetrics =
            "# HELP a_b Of b.\n# TYPE a_b counter\na_b_total 1\n# HELP c C is.\n# TYPE c gauge\nc 2\n# EOF\n";
        let text =
            "# HELP a_b_total Of b.\n# TYPE a_b_total counter\na_b_total 1\n# HELP c C is.\n# TYPE c gauge\nc 2\n";
        assert_eq!(to_prometheus_text(openmetrics), text);
    }
}
