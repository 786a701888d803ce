//! `GET /principals`: the principals and shared limits that publish, read or hold the most.
//!
//! `bytes` and `events` include invalid POSTs. The rates are moving averages, like those of sessions. `history_bytes`
//! omits the newest events, and is known only for the heaviest principals (`REPORTED_MAX` in
//! `store/history/retention/principal_usage.rs`). A JWT subject is listed once it has presented a token to this
//! process, or has sessions in the snapshot.

use serde::Serialize;

use super::list_collector::{bad_request, parse_page_size, query_parameter};
use super::relay_handles::RelayHandles;
use crate::engine::service::Response;
use crate::ops::principals::{UsageMeasure, UsageReport, top_usage_reports};
use crate::wire::http1::response_value::json_response;
use crate::wire::url::Target;

pub(super) const PATH: &str = "/principals";

/// The values of `sort`. The first is the default.
const SORT_KEYS: [(&str, UsageMeasure); 13] = [
    ("bytes", |report| report.bytes),
    ("events", |report| report.events),
    ("bytes_per_second", |report| report.bytes_per_second),
    ("events_per_second", |report| report.events_per_second),
    ("sent_bytes", |report| report.sent_bytes),
    ("sent_bytes_per_second", |report| report.sent_bytes_per_second),
    ("rate_limited", |report| report.rate_limited),
    ("read_limited", |report| report.read_limited),
    ("connections", |report| report.connections),
    ("sessions", |report| report.sessions),
    ("buffer_bytes", |report| report.buffer_bytes),
    ("history_bytes", |report| report.history_bytes),
    ("evictions", |report| report.evictions),
];

#[derive(Serialize)]
struct PrincipalList<'a> {
    principals: &'a [UsageReport],
}

/// Builds the list, or the refusal of an invalid parameter.
pub(super) fn list_response(watched: &RelayHandles, target: Target<'_>) -> Result<Response, Response> {
    let sort = query_parameter(target, "sort")?;
    let search = query_parameter(target, "q")?;
    let count = parse_page_size(target)?;
    let Some((_, measure)) = SORT_KEYS.iter().find(|(name, _)| sort.as_ref().is_none_or(|sort| sort == name)) else {
        return Err(bad_request(format!("sort: must be one of {}", SORT_KEYS.map(|(name, _)| name).join(", "))));
    };

    let mut reports = watched.metrics.principal_table().usage_reports(watched.engine.now());
    reports.retain(|report| search.as_ref().is_none_or(|search| report.principal.contains(search)));
    let list = PrincipalList { principals: top_usage_reports(&mut reports, *measure, count) };
    Ok(json_response(200, Vec::new(), simd_json::to_vec(&list).expect("a report has only strings and integers")))
}
