//! Lists the limits whose usage is exported.
//!
//! Usage and limit share one label, the setting's name, so one alert covers them all:
//! `aep_relay_limit_used / aep_relay_limit > 0.9`.

use std::sync::atomic::AtomicUsize;

use super::CoreMetrics;
use crate::limits::{Limits, STORE_BYTES};

#[derive(Debug)]
pub(super) struct LimitRow {
    /// The setting's flag, or a name in that style.
    pub(super) what: &'static str,
    /// Reads the usage of one core or thread.
    pub(super) used: fn(&CoreMetrics) -> u64,
    /// The process-wide limit. A reload may change it.
    pub(super) max: AtomicUsize,
}

pub(super) fn exported_limit_rows(limits: &Limits, cores: usize) -> Vec<LimitRow> {
    let row = |what, used, max| LimitRow { what, used, max: AtomicUsize::new(max) };
    let mut rows = vec![
        row("max-connections", CoreMetrics::open_connections, limits.connections_max),
        row("max-sessions", |core| core.sessions.value(), limits.sessions_max),
        row("buffer-bytes", |core| core.replay_bytes.value(), limits.replay_bytes_max),
        row("delivery-bytes", |core| core.delivery_block_bytes.value(), limits.delivery_bytes_max * cores),
        row("backlog-bytes", |core| core.backlog_bytes.value(), limits.backlog_bytes_max),
        row("receive-bytes", |core| core.receiving_bytes.value(), limits.receiving_bytes_max),
        row("subscription-bytes", |core| core.subscription_bytes.value(), limits.subscription_bytes_max),
    ];
    if limits.sessions {
        // The budget is twice the size at which the store refuses new events.
        rows.push(row("store-bytes", |core| core.store_queue_bytes.value(), STORE_BYTES / 2));
    }
    if limits.devices.on {
        rows.push(row("device-max-questions", |core| core.account_queries.value(), limits.devices.queries_max));
    }
    rows
}
