//! Derives what to provision from a measured phase and from the relay's metrics.

use std::time::Duration;

use super::container_limit::container_limit;
use crate::load::arguments::ServerKind;
use crate::load::failure::Failure;
use crate::load::phase_stats::PhaseStats;
use crate::load::report::{Amount, Provision};
use crate::load::server_usage::{CPU_METRIC, MEMORY_METRIC, START_METRIC};
use crate::load::target_server::{Target, metric_samples, metric_total};
use crate::load::unit_format::{format_bytes, format_number};

/// The CPUs to provision for each CPU in use, so that bursts and reconnects find idle time.
const CPU_HEADROOM: f64 = 2.0;
/// The same factor for connections, because a client can reconnect before its old connection is closed.
const CONNECTION_HEADROOM: f64 = 1.2;
/// The same factor for memory. It leaves space for the history's index and the kernel's socket buffers.
const MEMORY_HEADROOM: f64 = 1.5;
/// The relay updates the size of its history once a second, so a shorter phase cannot measure its growth.
const HISTORY_SECONDS_MIN: f64 = 10.0;
const SECONDS_PER_HOUR: f64 = 3600.0;
const BUFFER_BYTES: &str = r#"aep_relay_limit{what="buffer-bytes"}"#;

/// The metrics of all targets at one time, or the reason why there are none.
pub(super) type Scrape = Result<String, &'static str>;

pub(super) fn scrape_metrics(target: &Target) -> Scrape {
    if target.kind != ServerKind::Aep {
        return Err("this kind of server has no metrics that aep-load reads");
    }
    let metrics: Result<String, _> = target.servers().map(Target::fetch_metrics).collect();
    metrics.map_err(|failure| match failure {
        Failure::Unauthorized { .. } | Failure::Refused { status: 403, .. } => {
            "cannot read the relay's /metrics, which a scoped token needs the inspect grant for"
        }
        Failure::WrongProtocol(_) => "the relay has --metrics off, or a proxy does not forward /metrics",
        _ => "the request for the relay's /metrics failed",
    })
}

/// The metrics of the same processes before and after a phase.
struct Metrics {
    before: String,
    after: String,
}

impl Metrics {
    fn new(before: Scrape, after: Scrape) -> Result<Self, &'static str> {
        let metrics = Self { before: before?, after: after? };
        if metrics.growth(START_METRIC).is_some_and(|seconds| seconds != 0.0) {
            return Err("/metrics came from different processes, as after a restart or behind a load balancer");
        }
        Ok(metrics)
    }

    fn latest(&self, name: &str) -> Option<f64> {
        metric_total(&self.after, name)
    }

    fn growth(&self, name: &str) -> Option<f64> {
        Some(self.latest(name)? - metric_total(&self.before, name)?)
    }
}

/// Returns what the load of `span` needs. `published_bytes` is the size of its events. If `span` lacks the
/// server's CPU time or memory, this adds them from the metrics.
pub(super) fn estimate(span: &mut PhaseStats, published_bytes: u64, before: Scrape, after: Scrape) -> Provision {
    let metrics = Metrics::new(before, after);
    let missing = metrics.as_ref().err().copied().unwrap_or("the relay's metrics lack this figure");
    let metrics = metrics.ok();
    let metrics = metrics.as_ref();

    let cpu = span.server_cpu.or_else(|| Duration::try_from_secs_f64(metrics?.growth(CPU_METRIC)?).ok());
    span.server_cpu = span.server_cpu.or(cpu.filter(|cpu| !cpu.is_zero()));
    span.server_memory = span.server_memory.or_else(|| Some(metrics?.latest(MEMORY_METRIC)? as u64));

    let remedy = "give the relay's admin listener as --metrics-url, or a server on this machine as --pid";
    let unknown = || Amount::Unknown(format!("{missing}; {remedy}"));
    let cpus = cpu.map_or_else(unknown, |cpu| cpus(cpu.as_secs_f64() / span.seconds));
    let memory = memory(span, metrics).unwrap_or_else(unknown);

    let mbit_per_s = span.wire_bytes as f64 * 8.0 / 1e6 / span.seconds;
    let outgoing = Amount::Measured(mbit_per_s, "read by all consumers, without TCP and IP headers".into());

    let hourly = |bytes: f64| bytes / span.seconds * SECONDS_PER_HOUR;
    let published = published_bytes as f64;
    let growth = metrics.ok_or(missing).and_then(|metrics| history_growth(metrics, span.seconds, published));
    let disk = match growth {
        Ok(bytes) => Amount::Calculated(hourly(bytes), format!("from a measured growth of {}", format_bytes(bytes))),
        Err(why) => Amount::Unknown(format!("{why}; the events alone take {}", format_bytes(hourly(published)))),
    };

    let inputs = [
        ("unused_buffer_bytes", metrics.and_then(unused_buffer_bytes)),
        ("history_growth_bytes", growth.ok()),
        ("published_bytes_per_hour", Some(hourly(published))),
    ];
    let inputs = inputs.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    Provision { events_per_s: span.totals().events_per_s(), amounts: [cpus, memory, outgoing, disk], inputs }
}

/// Returns the CPUs to provision for a server that keeps `used` CPUs busy.
fn cpus(used: f64) -> Amount {
    if used == 0.0 {
        return Amount::Unknown("the run was too short to measure the CPU use".into());
    }
    let how = format!("{CPU_HEADROOM} × the measured use of {}, rounded up", format_number(used));
    Amount::Calculated((used * CPU_HEADROOM).ceil().max(1.0), how)
}

fn memory(span: &PhaseStats, metrics: Option<&Metrics>) -> Option<Amount> {
    let used = span.server_memory? as f64;
    let measured = || Amount::Measured(used, "after the load; it grows until any replay buffers are full".into());
    Some(metrics.and_then(|metrics| container_memory(used, metrics)).unwrap_or_else(measured))
}

fn unused_buffer_bytes(metrics: &Metrics) -> Option<f64> {
    Some((metrics.latest(BUFFER_BYTES)? - metrics.latest(r#"aep_relay_limit_used{what="buffer-bytes"}"#)?).max(0.0))
}

/// Returns the sum of the containers' limits for relays that use `used` bytes in all, and are set up alike.
fn container_memory(used: f64, metrics: &Metrics) -> Option<Amount> {
    let samples = |name| metric_samples::<f64>(&metrics.after, name).count();
    let buffers_max = metrics.latest(BUFFER_BYTES)?;
    let unused = unused_buffer_bytes(metrics)?;
    let connections = metrics.latest(r#"aep_relay_limit_used{what="max-connections"}"#)?;

    let relays = samples(BUFFER_BYTES);
    let cores = samples("aep_relay_core_busy_seconds_total").div_ceil(relays);
    let [buffers_max, connections] = [buffers_max, connections * CONNECTION_HEADROOM].map(|all| all / relays as f64);
    let is_positive = |name: &str| metrics.latest(name).is_some_and(|value| value > 0.0);
    let reserved = container_limit(cores, buffers_max, connections, is_positive) * relays as f64;
    let bytes = reserved.max(used * MEMORY_HEADROOM + unused).ceil();

    let [reserve, used, unused] = [bytes - used - unused, used, unused].map(format_bytes);
    let how = format!(
        "{used} measured + {unused} of buffer-bytes still unused + {reserve} for headroom and the relay's reserves"
    );
    Some(Amount::Calculated(bytes, how))
}

/// Returns by how many bytes the stored history grew, or why that does not show what its events take.
fn history_growth(metrics: &Metrics, seconds: f64, published_bytes: f64) -> Result<f64, &'static str> {
    let name = "aep_relay_history_bytes";
    let has_history = metrics.latest(name).is_some_and(|bytes| bytes > 0.0);
    let growth = metrics.growth(name).filter(|_| has_history).ok_or("the relay has no stored history")?;
    if seconds.round() < HISTORY_SECONDS_MIN {
        return Err("the run took less than 10 s");
    }

    let has_removed = metrics.growth("aep_relay_history_events_removed_total").is_some_and(|events| events > 0.0);
    if has_removed || growth < published_bytes / 2.0 {
        return Err("the history removed events or reused free space");
    }
    Ok(growth)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the metrics of a relay that has run for `seconds` at 1.1 CPUs, and stores 500 bytes per second.
    fn relay_metrics(seconds: f64) -> String {
        format!(
            "process_start_time_seconds 7.5\nprocess_cpu_seconds_total {}\nprocess_resident_memory_bytes 1073741824\n\
             aep_relay_limit{{what=\"buffer-bytes\"}} 268435456\naep_relay_limit_used{{what=\"buffer-bytes\"}} 0\n\
             aep_relay_limit_used{{what=\"max-connections\"}} 9\naep_relay_core_busy_seconds_total{{core=\"0\"}} 1\n\
             aep_relay_history_bytes {}\naep_relay_history_events_removed_total{{reason=\"size\"}} 0\n",
            seconds * 1.1,
            seconds * 500.0
        )
    }

    /// Returns the amounts for a phase that publishes 300 bytes and delivers 2 Mbit per second.
    fn amounts(seconds: u32, before: String, after: String) -> [Result<f64, String>; 4] {
        let wire_bytes = u64::from(seconds) * 250_000;
        let mut span = PhaseStats { seconds: seconds.into(), wire_bytes, ..PhaseStats::default() };
        estimate(&mut span, u64::from(seconds) * 300, Ok(before), Ok(after)).amounts.map(|amount| match amount {
            Amount::Measured(value, _) | Amount::Calculated(value, _) => Ok(value),
            Amount::Unknown(why) => Err(why),
        })
    }

    #[test]
    fn amounts_follow_from_the_metrics_and_are_totals_for_a_cluster() {
        let [before, after] = [100.0, 120.0].map(relay_metrics);
        // 1.5 times the measured GiB, and the unused buffers.
        let memory = f64::from((1536 + 256) << 20);
        assert_eq!(amounts(20, before.repeat(2), after.repeat(2)), [5.0, 2.0 * memory, 2.0, 3_600_000.0].map(Ok));
        assert_eq!(amounts(20, before, after), [3.0, memory, 2.0, 1_800_000.0].map(Ok));
    }

    #[test]
    fn the_cpus_are_unknown_if_the_relays_cpu_time_did_not_advance() {
        let [cpus, ..] = amounts(1, relay_metrics(100.0), relay_metrics(100.0));
        assert!(cpus.unwrap_err().contains("too short"));
    }

    #[test]
    fn the_disk_figure_is_unknown_if_the_growth_does_not_show_what_events_take() {
        for (seconds, after, expected) in [
            (5, relay_metrics(105.0), "less than 10 s"),
            (20, relay_metrics(101.0), "reused free space"),
            (20, relay_metrics(120.0).replace("size\"} 0", "size\"} 1"), "removed events"),
            (20, relay_metrics(120.0).replace("7.5", "9.5"), "different processes"),
        ] {
            let [.., disk] = amounts(seconds, relay_metrics(100.0), after);
            let why = disk.unwrap_err();
            assert!(why.contains(expected) && why.ends_with("the events alone take 1.03 MiB"), "{why}");
        }
    }
}
