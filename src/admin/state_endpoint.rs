//! `GET /state`: the process's identity, resource usage, limits and settings.

use crate::base::time::Now;
use crate::ops::metrics::{CoreMetrics, Histogram};
use crate::protocol::moment::{format_rfc3339, unix_millis};
use crate::wire::json::{ObjectWriter, array};

use super::relay_handles::RelayHandles;
use super::store_failures::StoreFailures;

/// Builds the JSON body. `busy_percent` holds each core's utilization during the last second.
pub(super) fn state_json(watched: &RelayHandles, failures: &StoreFailures, now: Now, busy_percent: &[u64]) -> Vec<u8> {
    let health = &watched.health;
    let mut members = ObjectWriter::with_capacity(4096);
    members.string("version", env!("CARGO_PKG_VERSION"));
    members.number("pid", u64::from(watched.pid));
    members.string("address", &watched.address.to_string());
    members.raw("tls", if watched.engine.uses_tls() { b"true" } else { b"false" });
    members.string("started", &format_rfc3339(unix_millis(watched.started)));
    members.number("uptime_s", now.0 / 1000);

    members.string("phase", health.phase().as_str());
    members.raw("ready", if health.is_ready() { b"true" } else { b"false" });
    failures.write_json(&mut members, watched, now);
    if let Some(cluster) = health.cluster_status().and_then(|cluster| simd_json::to_vec(&cluster).ok()) {
        members.raw("cluster", &cluster);
    }
    if let Some(lease) = health.lease_status().and_then(|lease| simd_json::to_vec(&lease).ok()) {
        members.raw("lease", &lease);
    }

    members.raw("hanging", &array(health.stuck_cores().map(|core| core.to_string())));
    let cores = busy_percent.iter().enumerate().map(|(index, busy)| {
        let metrics = watched.metrics.core(index);
        let mut members = begin_core_json(&metrics, *busy);
        members.number("turns", metrics.iterations.value());
        members.number("replay_bytes", metrics.replay_bytes.value());
        members.number("delivery_bytes", metrics.delivery_block_bytes.value());
        members.finish()
    });
    members.raw("cores", &array(cores));

    members.raw("budget", &limit_usage_json(watched));
    members.raw("delivery_ends_us", &array(Histogram::ENDS_US.iter().map(u64::to_string)));
    members.raw("settings", &array(watched.steering.settings()));
    members.raw("reloads", &array(watched.steering.reloads()));
    members.finish()
}

/// Starts the JSON object for one core.
pub(super) fn begin_core_json(metrics: &CoreMetrics, busy_percent: u64) -> ObjectWriter {
    let mut members = ObjectWriter::with_capacity(192);
    members.number("busy_percent", busy_percent);
    members.number("connections", metrics.open_connections());
    members.number("sessions", metrics.sessions.value());
    members.number("mailbox_bytes", metrics.mailbox_bytes.value());
    members.number("backlog_bytes", metrics.backlog_bytes.value());
    members
}

/// Returns the usage and maximum of each process-wide limit and of the disk, as a JSON array.
///
/// `history-bytes` is the size of `history.db` against `AEP_HISTORY_BYTES`. With any database in the data directory,
/// `disk-bytes` describes its file system, measured every five seconds: `max` less `used` is the free space. With a
/// stored history, `reserved` is the part of the free space that new events may not use.
pub(super) fn limit_usage_json(watched: &RelayHandles) -> Vec<u8> {
    let disk_reserve = watched.metrics.sum(|set| set.history_disk_reserve_bytes.value());
    array(watched.metrics.limit_usage().chain(watched.metrics.storage_usage()).map(|level| {
        let mut members = ObjectWriter::with_capacity(64);
        members.string("what", level.what);
        members.number("used", level.used);
        members.number("max", level.max);
        if level.what == "disk-bytes" && disk_reserve > 0 {
            members.number("reserved", disk_reserve);
        }
        members.finish()
    }))
}
