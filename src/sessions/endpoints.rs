//! The session transport's routes and request validation (protocol §2, §6).
//!
//! The gateway has checked the path, method and token. This module checks tenant grants, query parameters, and the
//! body's type, encoding and size.
//!
//! The first of repeated query values applies.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use crate::engine::service::{HttpError, Response};
use crate::ops::metrics;
use crate::protocol::body::{BodyKind, BodyRejection};
use crate::protocol::principal::{Principal, TenantGrant};
use crate::protocol::routes::{Auth, Path};
use crate::protocol::{AccessRefusal, Refused, Request};
use crate::wire::url::Target;

use super::admin::lists::AdminList;
use super::error;
use super::event::EnvelopeVersion;
use super::mail::{SessionName, StreamOptions};

/// The maximum length of a session, tenant or worker name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 256;
/// The name of the default session.
pub(crate) const LOCAL: &str = "local";
/// The shortest and longest heartbeat interval. A request for 0 gets the longest.
const HEARTBEAT_RANGE_MS: [u64; 2] = [1000, 60_000];

/// A route of the session transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionRoute {
    /// `GET /aep/events`
    Stream,
    /// `POST /aep/events`
    Publish,
    /// `GET /aep/api/stats`
    Stats,
    /// `GET /aep/api/pending`, `/aep/api/subscriptions`, `/aep/api/dlq`
    List(AdminList),
    /// `POST /aep/api/dlq/{id}/redrive`
    Redrive,
    /// `DELETE /aep/api/dlq/{id}`
    Drop,
    /// `DELETE /aep/api/subscriptions/{id}`
    Unsubscribe,
}

pub(crate) const ROUTES: &[Path<SessionRoute>] = &[
    Path {
        pattern: "/aep/events",
        label: metrics::Endpoint::SessionEvents,
        methods: &[("GET", Auth::Token, SessionRoute::Stream), ("POST", Auth::Token, SessionRoute::Publish)],
    },
    admin_route_entry("/aep/api/stats", &[("GET", Auth::Token, SessionRoute::Stats)]),
    admin_route_entry("/aep/api/pending", &[("GET", Auth::Token, SessionRoute::List(AdminList::Pending))]),
    admin_route_entry("/aep/api/subscriptions", &[("GET", Auth::Token, SessionRoute::List(AdminList::Subscriptions))]),
    admin_route_entry("/aep/api/subscriptions/{}", &[("DELETE", Auth::TokenOrForbidden, SessionRoute::Unsubscribe)]),
    admin_route_entry("/aep/api/dlq", &[("GET", Auth::Token, SessionRoute::List(AdminList::DeadLetters))]),
    admin_route_entry("/aep/api/dlq/{}/redrive", &[("POST", Auth::TokenOrForbidden, SessionRoute::Redrive)]),
    admin_route_entry("/aep/api/dlq/{}", &[("DELETE", Auth::TokenOrForbidden, SessionRoute::Drop)]),
];

const fn admin_route_entry(
    pattern: &'static str,
    methods: &'static [(&'static str, Auth, SessionRoute)],
) -> Path<SessionRoute> {
    Path { pattern, label: metrics::Endpoint::SessionAdmin, methods }
}

/// Returns the session that the query names, or a 400 response if a name is invalid.
pub(super) fn parse_session_name(target: Target<'_>) -> Result<SessionName, Response> {
    let name = parse_name_parameter(target, "session_id")?;
    Ok(SessionName {
        name: name.unwrap_or_else(|| Arc::from(LOCAL)),
        tenant: parse_name_parameter(target, "tenant_id")?,
    })
}

/// Returns the name that a query parameter gives, or a response with status 400 if it is not a valid name.
pub(super) fn parse_name_parameter(target: Target<'_>, parameter: &'static str) -> Result<Option<Arc<str>>, Response> {
    match target.first(parameter) {
        None => Ok(None),
        Some(Ok(name)) if is_valid_name(&name) => Ok(Some(Arc::from(name.as_ref()))),
        Some(_) => Err(error::error_response(
            400,
            format!("{parameter}: must be 1 to {NAME_BYTES_MAX} bytes of UTF-8 without control characters"),
        )),
    }
}

/// Returns a stream's options, or a 400 response if one is invalid.
pub(super) fn parse_stream_options(target: Target<'_>) -> Result<StreamOptions, Response> {
    let worker = parse_name_parameter(target, "worker_id")?;
    let resume_list = if worker.is_some() { target.first("resume") } else { None };
    let resumed = resume_list.map(|list| {
        let sequences = list.ok().and_then(|list| parse_sorted_sequences(&list));
        sequences.ok_or_else(|| error::error_response(400, "resume: must list sequences separated by commas"))
    });
    let version = target.first("spec_version").map(|number| {
        number
            .ok()
            .and_then(|number| EnvelopeVersion::parse(&number))
            .ok_or_else(|| error::error_response(400, "spec_version: must be 0.1 or 0.2"))
    });
    let own_reports_only = match target.first("worker_events") {
        None => false,
        Some(Ok(which)) if which == "own" && worker.is_some() => true,
        Some(_) => return Err(error::error_response(400, "worker_events: must be own, and needs a worker_id")),
    };
    Ok(StreamOptions { worker, version: version.transpose()?, resumed: resumed.transpose()?, own_reports_only })
}

fn parse_sorted_sequences(list: &str) -> Option<Vec<u64>> {
    let mut sequences: Vec<_> = list.split_terminator(',').map(|one| one.parse().ok()).collect::<Option<_>>()?;
    sequences.sort_unstable();
    Some(sequences)
}

/// Returns the tenant that a request with a scoped token is confined to, or `None` if it may use all tenants.
pub(super) fn tenant_required_by_token<'a>(
    route: SessionRoute,
    target: Target<'_>,
    principal: &'a Principal,
) -> Result<Option<&'a str>, AccessRefusal> {
    // A tenant's dead letters hold only events that its clients could have subscribed to.
    let needs_inspect = match route {
        SessionRoute::List(list) => list != AdminList::DeadLetters,
        SessionRoute::Stats | SessionRoute::Unsubscribe => true,
        SessionRoute::Stream | SessionRoute::Publish | SessionRoute::Redrive | SessionRoute::Drop => false,
    };
    if needs_inspect && !principal.inspect {
        return Err(AccessRefusal::NO_INSPECT);
    }

    let TenantGrant::Listed(tenants) = &principal.tenants else { return Ok(None) };
    let tenant = match target.first("tenant_id") {
        Some(named) => named
            .ok()
            .and_then(|named| tenants.get(&*named))
            .ok_or("tenant_id: the token does not grant access to this tenant"),
        None if tenants.len() > 1 => Err("tenant_id: required, because the token grants several tenants"),
        None => tenants.first().ok_or("the token does not grant access to any tenant"),
    };
    tenant.map(|tenant| Some(tenant.as_str())).map_err(AccessRefusal::NotGranted)
}

/// Returns the session that the query names, within the granted tenant if there is one.
pub(super) fn parse_session_in_tenant(target: Target<'_>, tenant: Option<&str>) -> Result<SessionName, Response> {
    let named = parse_session_name(target)?;
    Ok(SessionName { tenant: tenant.map(Arc::from).or(named.tenant), ..named })
}

pub(super) fn is_redrive_to_all_subscriptions(target: Target<'_>) -> Result<bool, Response> {
    match target.first("to") {
        None => Ok(false),
        Some(Ok(to)) if to == "all" => Ok(true),
        Some(_) => Err(error::error_response(
            400,
            "to: use to=all to resend the dead letter to every matching subscription, or omit the parameter to resend \
             it to its original session",
        )),
    }
}

/// Returns whether `text` is a valid session, tenant or worker name.
pub(super) fn is_valid_name(text: &str) -> bool {
    !text.is_empty() && text.len() <= NAME_BYTES_MAX && !text.chars().any(char::is_control)
}

/// Returns the query's heartbeat interval, or a 400 response if it is not a whole number.
pub(super) fn parse_heartbeat_parameter(target: Target<'_>) -> Result<Option<Duration>, Response> {
    let Some(asked) = target.first("heartbeat_interval_ms") else { return Ok(None) };
    let interval = asked.ok().as_deref().and_then(parse_heartbeat_interval);
    interval
        .map(Some)
        .ok_or_else(|| error::error_response(400, "heartbeat_interval_ms: must be a whole number of milliseconds"))
}

/// Parses a heartbeat interval and clamps it to `HEARTBEAT_RANGE_MS`.
pub(super) fn parse_heartbeat_interval(milliseconds: &str) -> Option<Duration> {
    let digits = !milliseconds.is_empty() && milliseconds.bytes().all(|byte| byte.is_ascii_digit());
    let [least, most] = HEARTBEAT_RANGE_MS;
    let asked = digits.then(|| milliseconds.parse().unwrap_or(u64::MAX))?;
    Some(Duration::from_millis(if asked == 0 { most } else { asked.clamp(least, most) }))
}

/// Checks the content type, encoding and size of a POST body. Fails with 415 or 413.
pub(super) fn check_body_headers(request: &Request<'_>, bytes_max: usize) -> Result<BodyKind, Response> {
    BodyKind::from_headers(request.head, bytes_max).map_err(|refusal| match refusal {
        BodyRejection::Unsupported(rule) => error::error_response(415, Cow::Borrowed(rule)),
        BodyRejection::TooLarge => error::rejection_response(Refused::Http(HttpError::BodyTooLarge(bytes_max))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_target_with_query(query: &str) -> Target<'_> {
        Target { path: "/aep/events", query }
    }

    #[test]
    fn session_name_comes_from_the_first_session_id_parameter_or_defaults_to_local() {
        let name = |query: &str| parse_session_name(request_target_with_query(query)).map_err(|refused| refused.status);
        let expected =
            |name: &str, tenant: Option<&str>| Ok(SessionName { name: name.into(), tenant: tenant.map(Arc::from) });
        assert_eq!(name(""), expected("local", None));
        assert_eq!(name("session_id=a%20b&session_id=c&tenant_id=t"), expected("a b", Some("t")));
        let long = "x".repeat(NAME_BYTES_MAX);
        let query = format!("session_id={long}");
        assert_eq!(name(&query), expected(&long, None));
        for query in
            ["session_id=", "session_id=%0A", "session_id=%C2%85", "session_id=%7F", "tenant_id=%zz", "tenant_id"]
        {
            assert_eq!(name(query), Err(400), "{query}");
        }
        assert_eq!(name(&format!("session_id={long}x")), Err(400));
    }

    #[test]
    fn heartbeat_interval_is_clamped() {
        let asked = |text: &str| parse_heartbeat_interval(text).map(|interval| interval.as_millis());
        let expected =
            [("0", 60_000), ("1", 1000), ("1500", 1500), ("60001", 60_000), ("99999999999999999999999", 60_000)];
        for (text, milliseconds) in expected {
            assert_eq!(asked(text), Some(milliseconds), "{text}");
        }
        for text in ["", "-1", "+1", "1.5", "1e3", " 1", "x"] {
            assert_eq!(asked(text), None, "{text}");
        }
    }
}
