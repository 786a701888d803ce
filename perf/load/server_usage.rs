//! Reads the server's CPU time and memory: from `/proc` with `--pid`, or from its metrics with `--metrics-url`.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Duration;

use super::arguments::{CommonArgs, ServerKind};
use super::client_settings::read_token;
use super::failure::Failure;
use super::process_stats::{self, MetricsSource};
use super::target_server::{Target, metric_total};
use super::url::canonical_list;

pub(crate) const CPU_METRIC: &str = "process_cpu_seconds_total";
pub(crate) const MEMORY_METRIC: &str = "process_resident_memory_bytes";
pub(crate) const START_METRIC: &str = "process_start_time_seconds";

/// The listeners that `--metrics-url` names.
#[derive(Debug)]
pub(crate) struct MetricsEndpoints {
    target: Target,
    /// The sum of the processes' start times, which changes if one restarts.
    started: Option<f64>,
    /// Why the first reading that failed did so.
    problem: OnceLock<String>,
}

impl MetricsEndpoints {
    /// Checks that each endpoint serves the metrics of a process. Returns `None` without `--metrics-url`.
    pub(crate) fn connect(common: &CommonArgs) -> Result<Option<Self>, Failure> {
        let Some(target) = parse_metrics_target(common)? else { return Ok(None) };
        let started = metric_total(&scrape(&target).map_err(usage)?, START_METRIC);
        Ok(Some(Self { target, started, problem: OnceLock::new() }))
    }
}

impl MetricsSource for MetricsEndpoints {
    fn find_measurement_problem(&self) -> Option<String> {
        self.problem.get().map(|why| format!("--metrics-url did not measure the server: {why}"))
    }

    fn read(&self, name: &str) -> Option<f64> {
        if self.problem.get().is_some() {
            return None;
        }
        let problem = match scrape(&self.target) {
            Ok(metrics) if metric_total(&metrics, START_METRIC) == self.started => return metric_total(&metrics, name),
            Ok(_) => "the metrics came from different processes, as after a restart or behind a load balancer".into(),
            Err(why) => why,
        };
        self.problem.get_or_init(|| problem);
        None
    }
}

/// Reads `--metrics-token-file`, if it is given. Call this once, because the file may be a pipe.
pub(crate) fn read_metrics_token(common: &CommonArgs) -> Result<Option<String>, Failure> {
    let Some(path) = &common.metrics_token_file else { return Ok(None) };
    if common.metrics_url.is_none() {
        return Err(Failure::Usage("--metrics-token-file needs --metrics-url".into()));
    }
    read_token(path).map(Some).map_err(|error| Failure::Usage(format!("--metrics-token-file: {error}")))
}

/// Returns the listeners that `--metrics-url` names, if it is given.
pub(crate) fn parse_metrics_target(common: &CommonArgs) -> Result<Option<Target>, Failure> {
    let Some(urls) = &common.metrics_url else { return Ok(None) };
    let urls = canonical_list(urls).map_err(usage)?;
    let urls = BTreeSet::from_iter(urls.iter().map(|url| match url.strip_suffix("/metrics") {
        Some(base) if url.starts_with("http") => base,
        _ => url,
    }));

    let token = common.metrics_token.clone();
    let given_target = Some(Vec::from_iter(urls).join(","));
    let settings = CommonArgs { given_target, token, kind: ServerKind::Aep, source: Vec::new(), ..common.clone() };
    Target::parse_list(&settings).map(Some).map_err(|failure| usage(failure.to_string()))
}

fn usage(why: String) -> Failure {
    Failure::Usage(format!("--metrics-url: {}", why.trim_start_matches("--target: ")))
}

/// Returns the metrics of all endpoints.
fn scrape(target: &Target) -> Result<String, String> {
    let fetch = |server: &Target| match server.fetch_metrics() {
        Ok(metrics) if metrics.contains(CPU_METRIC) => Ok(metrics),
        Ok(_) => Err(format!("the metrics at {} have no {CPU_METRIC}", server.address)),
        Err(Failure::Unauthorized { .. } | Failure::Refused { status: 403, .. }) => Err(format!(
            "{} refused GET /metrics; give the admin token, or one that may inspect, in --metrics-token-file",
            server.address
        )),
        Err(Failure::WrongProtocol(_)) => Err(format!("{} does not serve a relay's /metrics", server.address)),
        Err(failure) => Err(failure.to_string()),
    };
    target.servers().map(fetch).collect()
}

/// Returns the CPU time that the server has used since it started, if that is known.
pub(crate) fn cpu_time(common: &CommonArgs) -> Option<Duration> {
    match &common.metrics {
        Some(metrics) => Duration::try_from_secs_f64(metrics.read(CPU_METRIC)?).ok(),
        None => (!common.pid.is_empty()).then(|| process_stats::cpu_time(&common.pid)),
    }
}

/// Returns the CPU time that the server has used since [`cpu_time`] returned `before`, if that is known.
pub(crate) fn cpu_time_since(common: &CommonArgs, before: Option<Duration>) -> Option<Duration> {
    let used = cpu_time(common)?.saturating_sub(before?);
    // The metrics count in steps of 10 ms, so 0 means that the phase was too short to measure.
    (common.metrics.is_none() || !used.is_zero()).then_some(used)
}

/// Returns the server's memory use in bytes, if that is known.
pub(crate) fn memory_bytes(common: &CommonArgs) -> Option<u64> {
    match &common.metrics {
        Some(metrics) => metrics.read(MEMORY_METRIC).map(|bytes| bytes as u64),
        None => Some(process_stats::memory_bytes(&common.pid)).filter(|bytes| *bytes > 0),
    }
}
