//! Reads the standard Prometheus `process_` metrics from `/proc`, omitting unreadable ones.
//!
//! A scrape blocks a core, so the work must stay bounded however many connections are open.

use std::fs;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::ops::platform::{is_linux, read_proc};

/// The unit of times in `/proc`, whatever the kernel's tick rate.
const TICKS_PER_SECOND: f64 = 100.0;
/// Above this many connections, descriptors are estimated: listing them takes a microsecond each.
const COUNTED_MAX: u64 = 1000;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct ProcessMetric {
    /// The name without `process_`.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) is_counter: bool,
    pub(super) value: f64,
}

pub(super) fn process_metrics(connections: u64) -> Vec<ProcessMetric> {
    let read = |file| read_proc(file).unwrap_or_default();
    let stat = read("self/stat");
    let status = read("self/status");
    let row =
        |name, help, is_counter, value: Option<f64>| value.map(|value| ProcessMetric { name, help, is_counter, value });
    let rows = [
        row("cpu_seconds", "User and system CPU time used.", true, cpu_seconds(&stat)),
        row("resident_memory_bytes", "Resident memory.", false, status_bytes(&status, "VmRSS:")),
        row("virtual_memory_bytes", "Virtual memory.", false, status_bytes(&status, "VmSize:")),
        row("open_fds", "Open file descriptors.", false, open_descriptors(connections).map(|count| count as f64)),
        row("max_fds", "Maximum number of open file descriptors.", false, descriptors_max()),
        row("threads", "Threads.", false, status_field(&status, "Threads:")),
        row(
            "start_time_seconds",
            "Process start time, in seconds since the Unix epoch.",
            false,
            start_time_seconds(&stat),
        ),
    ];
    rows.into_iter().flatten().collect()
}

/// Returns a field of `/proc/self/stat` by its number in `proc(5)`, which must be at least 3. Field 2, the process
/// name, may contain any character.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(number - 3)?.parse().ok()
}

fn cpu_seconds(stat: &str) -> Option<f64> {
    Some((stat_field(stat, 14)? + stat_field(stat, 15)?) / TICKS_PER_SECOND)
}

fn status_field(status: &str, name: &str) -> Option<f64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

fn status_bytes(status: &str, name: &str) -> Option<f64> {
    status_field(status, name).map(|kib| kib * 1024.0)
}

fn descriptors_max() -> Option<f64> {
    rlimit::Resource::NOFILE.get_soft().ok().map(|max| max as f64)
}

/// Counts open descriptors. Since Linux 6.2, the count is the size of `/proc/self/fd`. On older kernels, this lists
/// that directory. Above [`COUNTED_MAX`] connections it estimates instead: `connections` plus the number of other
/// descriptors in the last listing.
fn open_descriptors(connections: u64) -> Option<u64> {
    static OTHERS: AtomicU64 = AtomicU64::new(0);
    if !is_linux() {
        return None;
    }
    let reported = fs::metadata("/proc/self/fd").ok()?.len();
    if reported > 0 {
        return Some(reported);
    }
    if connections > COUNTED_MAX {
        return Some(connections + OTHERS.load(Ordering::Relaxed));
    }
    // The listing itself uses one descriptor.
    let all = (fs::read_dir("/proc/self/fd").ok()?.count() as u64).saturating_sub(1);
    OTHERS.store(all.saturating_sub(connections), Ordering::Relaxed);
    Some(all)
}

/// Returns the start time in Unix seconds. It is cached, so that setting the clock does not move it.
fn start_time_seconds(stat: &str) -> Option<f64> {
    static STARTED: OnceLock<Option<f64>> = OnceLock::new();
    *STARTED.get_or_init(|| {
        let uptime: f64 = read_proc("uptime")?.split(' ').next()?.parse().ok()?;
        let age = (uptime - stat_field(stat, 22)? / TICKS_PER_SECOND).max(0.0);
        let start = SystemTime::now().checked_sub(Duration::try_from_secs_f64(age).ok()?)?;
        start.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs_f64())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_whatever_the_process_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 3 0 4242 1000 10 18446744073709551615";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(stat_field(stat, 22), Some(4242.0));
        assert_eq!(cpu_seconds("7 (a) S 1"), None);
    }

    #[test]
    fn memory_is_reported_in_bytes() {
        let status = "Name:\taep-relay\nVmSize:\t    2048 kB\nVmRSS:\t    1024 kB\nThreads:\t3\n";
        assert_eq!(status_bytes(status, "VmRSS:"), Some(1_048_576.0));
        assert_eq!(status_field(status, "Threads:"), Some(3.0));
        assert_eq!(status_field("", "Threads:"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_has_all_metrics_and_a_recent_start_time() {
        let process_metrics = process_metrics(0);
        let value = |name| process_metrics.iter().find(|metric| metric.name == name).map_or(0.0, |metric| metric.value);
        assert_eq!(process_metrics.len(), 7);
        assert!(value("resident_memory_bytes") > 100_000.0 && value("open_fds") >= 3.0 && value("threads") >= 1.0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        assert!((now - 86_400.0..=now).contains(&value("start_time_seconds")), "{process_metrics:?}");
    }
}
