//! The activity relay's HTTP routes and request validation (protocol §4).
//!
//! The gateway has already checked the path, method and token. This module checks the protocol version, content type,
//! body size, query parameters and WebSocket handshake.

use std::borrow::Cow;
use std::sync::Arc;

use crate::base::time::Now;
use crate::engine::service::{ConnId, HttpError, Liveness, Response, Verdict, WebSocketRules, WebSocketUpgrade};
use crate::limits::{FRAGMENTS_MAX, Limits, PEER_SILENCE_MAX, PING_INTERVAL};
use crate::ops::metrics::{self, CoreMetrics, RejectionCode};
use crate::protocol::body::{BodyKind, BodyRejection};
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::protocol::routes::{Auth, Path};
use crate::protocol::shares::ACTIVITY;
use crate::protocol::transport_binding::accept_websocket;
use crate::protocol::{AccessRefusal, Refused, Request};
use crate::relay::event::Capture;
use crate::relay::filter::Filter;
use crate::relay::filter::grants::{ActivityGrants, NO_READ};
use crate::relay::filter::partial_attribute_match::{GroupMatch, KnownAttributes};
use crate::wire::http1::RequestHead;
use crate::wire::http1::response_value::json_response;

use super::stream_params;
use crate::relay::fanout::consumers::{Consumers, SubscriptionSpec};
use crate::relay::shared::{SUBSCRIPTION_MEMORY_FULL, Shared};
use crate::relay::stream_params::SubscriptionLimits;

/// An HTTP endpoint of the activity relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ActivityEndpoint {
    /// `GET /events`, `GET /.well-known/aep`
    Discovery,
    /// `POST /events`
    Publish,
    /// `GET /stream`
    Stream,
    /// `GET /socket`
    Socket,
    /// `GET /connections`
    Connections,
    /// `GET /history`
    History,
    /// `DELETE /history`
    Erase,
    /// `GET /questions`
    Questions,
    /// `GET /viewers`
    Viewers,
}

pub(crate) const PATHS: &[Path<ActivityEndpoint>] = &[
    Path {
        pattern: "/events",
        label: metrics::Endpoint::Events,
        methods: &[
            ("GET", Auth::TokenOrAnonymous, ActivityEndpoint::Discovery),
            ("HEAD", Auth::TokenOrAnonymous, ActivityEndpoint::Discovery),
            ("POST", Auth::Token, ActivityEndpoint::Publish),
        ],
    },
    Path {
        pattern: "/.well-known/aep",
        label: metrics::Endpoint::Discovery,
        methods: &[
            ("GET", Auth::TokenOrAnonymous, ActivityEndpoint::Discovery),
            ("HEAD", Auth::TokenOrAnonymous, ActivityEndpoint::Discovery),
        ],
    },
    Path {
        pattern: "/stream",
        label: metrics::Endpoint::Stream,
        methods: &[("GET", Auth::TokenOrAnonymous, ActivityEndpoint::Stream)],
    },
    Path {
        pattern: "/socket",
        label: metrics::Endpoint::Socket,
        methods: &[("GET", Auth::TokenOrAnonymous, ActivityEndpoint::Socket)],
    },
    Path {
        pattern: "/connections",
        label: metrics::Endpoint::Connections,
        methods: &[("GET", Auth::Token, ActivityEndpoint::Connections)],
    },
    Path {
        pattern: "/history",
        label: metrics::Endpoint::History,
        methods: &[
            ("GET", Auth::TokenOrAnonymous, ActivityEndpoint::History),
            ("DELETE", Auth::Token, ActivityEndpoint::Erase),
        ],
    },
    Path {
        pattern: "/questions",
        label: metrics::Endpoint::Questions,
        methods: &[("GET", Auth::Token, ActivityEndpoint::Questions)],
    },
    Path {
        pattern: "/viewers",
        label: metrics::Endpoint::Viewers,
        methods: &[("GET", Auth::TokenOrAnonymous, ActivityEndpoint::Viewers)],
    },
];

/// Refuses a scoped token that lacks the grant for an endpoint. Published events are checked later, one by one.
pub(super) fn refusal_if_grant_missing(endpoint: ActivityEndpoint, principal: &Principal) -> Option<AccessRefusal> {
    let grants = ActivityGrants::for_principal(principal);
    match endpoint {
        ActivityEndpoint::Discovery | ActivityEndpoint::Publish => None,
        // The grants that these need depend on the query, so their handlers check them.
        ActivityEndpoint::History | ActivityEndpoint::Erase | ActivityEndpoint::Viewers => None,
        ActivityEndpoint::Stream | ActivityEndpoint::Questions => {
            grants.read.is_empty().then_some(AccessRefusal::NotGranted(NO_READ))
        }
        ActivityEndpoint::Socket => grants
            .is_empty()
            .then_some(AccessRefusal::NotGranted("the token has no permission to publish, read or send commands")),
        ActivityEndpoint::Connections => (!principal.inspect).then_some(AccessRefusal::NO_INSPECT),
    }
}

/// Returns the discovery document's header from which the watch page learns which buttons a scoped token can use.
///
/// It lists the standard commands that the token's grants may allow for the query's `session`, or is `none`.
pub(super) fn granted_commands_header(
    request: &Request<'_>,
    principal: &Principal,
) -> (&'static str, Cow<'static, str>) {
    let mut commands = Filter::everything();
    ActivityGrants::for_principal(principal).command.restrict_filter_and_ceiling(&mut commands, &mut Capture::None);

    let session = request.target.first_query_value_lossy("session");
    let mut granted = vec!["control.attention.respond", "control.cancel", "control.pause", "control.resume"];
    granted.retain(|kind| {
        let known = KnownAttributes { session: session.as_deref(), kind: Some(*kind), ..KnownAttributes::default() };
        commands.match_known_attributes(known) != GroupMatch::None
    });

    // Some proxies remove a header without a value.
    ("aep-granted-commands", if granted.is_empty() { "none".into() } else { granted.join(",").into() })
}

/// Checks the version, content type and size of `POST /events`, and asks the engine to read the body.
pub(super) fn check_publish_request(metrics: &CoreMetrics, bytes_max: usize, head: &RequestHead<'_>) -> Verdict {
    if !head.field("aep-version").is_none_or(is_known_version) {
        return Verdict::Respond(json_response(426, Vec::new(), &b"{\"versions\":[\"0.1\"]}"[..]));
    }
    match BodyKind::from_headers(head, bytes_max) {
        Ok(kind) => Verdict::ReadBody { tag: kind.to_body_callback_tag(), bytes_max },
        Err(BodyRejection::Unsupported(rule)) => {
            Verdict::Respond(Refusal::new(HttpCode::UnsupportedMediaType, rule).response(Vec::new()))
        }
        Err(BodyRejection::TooLarge) => {
            Verdict::Respond(reject_request(metrics, Refused::Http(HttpError::BodyTooLarge(bytes_max))))
        }
    }
}

/// Builds the subscription for `GET /stream`, restricted to the token's grants, or the response that refuses it.
pub(super) fn build_subscription(
    shared: &Shared,
    consumers: &Consumers,
    conn: ConnId,
    now: Now,
    request: &Request<'_>,
    principal: Option<&Principal>,
) -> Result<SubscriptionSpec, Response> {
    let last_event_id = request.head.field("last-event-id");
    let spec = stream_params::parse_subscription(
        request.target,
        last_event_id,
        SubscriptionLimits::from_limits(&shared.limits),
        principal,
    )
    .map_err(|refusal| refusal.response(Vec::new()))?;

    let prefix = request.target.first_query_value_lossy("prefix");
    let spec = spec.restricted(principal, prefix.as_deref(), shared.cell.is_some());

    if consumers.exceeds_memory_budget(&spec, consumers.subscription_footprint(conn, &spec), now) {
        if spec.uses_cursors() {
            return Err(stream_params::retry_later_response(false));
        }
        return Err(Refusal::new(HttpCode::Busy, SUBSCRIPTION_MEMORY_FULL).response(refusal::retry_after_header()));
    }

    Ok(spec)
}

pub(super) fn websocket_rules(limits: &Limits) -> WebSocketRules {
    WebSocketRules {
        message_bytes_max: limits.body_bytes_max,
        first_message_bytes_max: limits.hello_bytes_max,
        fragments_max: FRAGMENTS_MAX,
        queue_bytes_max: limits.write_queue_bytes_max,
        liveness: Liveness::Silence { ping_after: PING_INTERVAL, silence_max: PEER_SILENCE_MAX },
        slows: true,
    }
}

pub(super) fn upgrade_to_websocket(
    rules: &Arc<WebSocketRules>,
    request: &Request<'_>,
) -> Result<WebSocketUpgrade, Response> {
    let accept = accept_websocket(request)?;
    Ok(WebSocketUpgrade { group: ACTIVITY.group, accept, rules: Arc::clone(rules) })
}

fn is_known_version(version: &[u8]) -> bool {
    version.strip_prefix(b"0.").is_some_and(|minor| !minor.is_empty() && minor.iter().all(u8::is_ascii_digit))
}

/// Builds the response for a refused request, and counts the request as a rejected batch if its body is too large.
pub(super) fn reject_request(metrics: &CoreMetrics, refused: Refused) -> Response {
    if matches!(refused, Refused::Http(HttpError::BodyTooLarge(_))) {
        metrics.rejected.increment(RejectionCode::PayloadTooLarge);
    }

    // Only `POST /events` has a body that can time out.
    if matches!(refused, Refused::Http(HttpError::Timeout)) {
        let detail = "AEP_BODY_TIME: timed out while receiving the request, so none of its events was published; \
                      a POST must end, so pipe a continuous stream into `aep-relay pub` instead";
        return Refusal::new(HttpCode::Timeout, detail).response(Vec::new());
    }

    refusal::rejection_response(refused)
}
