//! Calculates a container's memory limit that covers what a relay reserves in its memory budget.
//!
//! The sizes are upper bounds for those in `Limits::memory_budget`.

use aep_relay::internals::Limits;

const KIB: f64 = 1024.0;
const MIB: f64 = 1024.0 * KIB;
/// The part of a container's limit that the relay takes as its default budget.
const BUDGET_SHARE: f64 = 0.75;
const PROCESS_BYTES: f64 = 16.0 * MIB;
const CORE_BYTES: f64 = 2.0 * MIB;
/// The budget for each connection of the default limit. It includes the totals that grow along with that limit.
const CONNECTION_BYTES: f64 = 64.0 * KIB;
const CONNECTION_BYTES_PER_CORE: f64 = KIB;
const CONNECTION_BYTES_FOR_TLS: f64 = 24.0 * KIB;
/// For each feature with a fixed reserve, a metric that is positive only with that feature, and the reserve.
const FEATURES: [(&str, f64); 4] = [
    ("aep_relay_history_bytes", 64.0 * MIB),
    (r#"aep_relay_limit{what="store-bytes"}"#, 256.0 * MIB),
    (r#"aep_relay_limit{what="device-max-questions"}"#, 512.0 * MIB),
    ("aep_relay_cluster_members", 64.0 * MIB),
];

/// Returns a limit with which a relay admits `connections`, and does not warn that it can exceed its budget. Its other
/// memory limits must have their defaults. `is_positive` tests one of its metrics.
pub(super) fn container_limit(
    cores: usize,
    buffer_bytes: f64,
    connections: f64,
    is_positive: impl Fn(&str) -> bool,
) -> f64 {
    let features: f64 = FEATURES.iter().filter(|(metric, _)| is_positive(metric)).map(|(_, bytes)| bytes).sum();
    let tls = if is_positive("aep_relay_tls_certificate_expiry_seconds") { CONNECTION_BYTES_FOR_TLS } else { 0.0 };
    let per_connection = CONNECTION_BYTES + CONNECTION_BYTES_PER_CORE * cores as f64 + tls;
    let reserved = buffer_bytes + PROCESS_BYTES + CORE_BYTES * cores as f64 + features + connections * per_connection;

    // The relay gives up to half of its budget to buffers for the largest request bodies, before more connections.
    let bodies = (Limits::bodies_min(cores) * Limits::default().body_bytes_max) as f64;
    (reserved + bodies.min(reserved)) / BUDGET_SHARE
}
