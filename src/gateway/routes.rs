//! The gateway's own routes (`docs/reference/protocol-activity.md` §4). `/healthz` and `/metrics` are served even at
//! the connection limit.

use crate::ops::metrics;
use crate::protocol::routes::{self, Auth, Match, Path};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnEndpoint {
    /// `GET /healthz`, which gives more detail to an authorized client.
    Health,
    /// `GET /metrics`
    Metrics,
    /// The watch page or its client script. It has a separate route table, because `/` is served only to requests that
    /// accept HTML.
    Page,
    /// `GET /openapi.json`
    OpenApi,
    /// `GET /cells`, which only a relay with a map has.
    Cells,
}

const HEALTH: Path<OwnEndpoint> = Path {
    pattern: "/healthz",
    label: metrics::Endpoint::Health,
    methods: &[("GET", Auth::Open, OwnEndpoint::Health), ("HEAD", Auth::Open, OwnEndpoint::Health)],
};

const METRICS: Path<OwnEndpoint> = Path {
    pattern: "/metrics",
    label: metrics::Endpoint::Metrics,
    methods: &[("GET", Auth::Token, OwnEndpoint::Metrics)],
};

pub(super) const CELLS: &[Path<OwnEndpoint>] = &[Path {
    pattern: "/cells",
    label: metrics::Endpoint::Discovery,
    methods: &[("GET", Auth::Token, OwnEndpoint::Cells)],
}];

/// Returns the error detail for an unknown path. A disabled protocol has no routes, so the detail names its flag.
pub(super) fn not_found_detail(path: &str) -> &'static str {
    if path.starts_with("/aep/") {
        "no such path; check the spelling, and that the relay was started with --sessions"
    } else if path.starts_with("/api/") || path.starts_with("/devices/") {
        "no such path; check the spelling, and that the relay was started with --devices"
    } else {
        "no such path"
    }
}

/// Returns the route table, which includes `/metrics` only if metrics are enabled.
pub(super) const fn route_table(metrics: bool) -> &'static [Path<OwnEndpoint>] {
    if metrics { &[HEALTH, METRICS] } else { &[HEALTH] }
}

pub(super) fn find_route<'a>(path: &'a str, method: &str, metrics: bool) -> Option<Match<'a, OwnEndpoint>> {
    routes::find(route_table(metrics), path, method)
}

pub(super) fn metric_label(path: &str, metrics: bool) -> Option<metrics::Endpoint> {
    routes::metric_label(route_table(metrics), path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_route_exists_only_if_enabled() {
        assert!(find_route("/metrics", "GET", false).is_none() && metric_label("/metrics", false).is_none());
        assert!(find_route("/metrics", "GET", true).is_some() && metric_label("/metrics", true).is_some());
        assert!(find_route("/healthz", "GET", false).is_some());
    }
}
