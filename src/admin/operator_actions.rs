//! Operator actions: POST requests with a JSON body, which are logged and counted.
//!
//! An empty body counts as `{}`. A disconnect closes a connection as a shutdown does.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::engine::service::Response;
use crate::gateway::admin_queries::ConnectionFilter;
use crate::ops::config::ReloadError;
use crate::ops::health::LifePhase;
use crate::ops::log;
use crate::ops::metrics::{AdminAction, AdminOutcome};
use crate::wire::http1::RequestHead;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{self, Kind, ObjectWriter, Value, array, quoted};

use super::endpoints::ActionKind;
use super::list_collector::{ListCollector, bad_request, parse_connection_kind};
use super::relay_handles::RelayHandles;

/// The longest duration of a temporary log filter, in seconds.
const LOG_SECONDS_MAX: u64 = 3600;

/// An action that is waiting for its request body.
#[derive(Debug)]
pub(super) struct Action {
    kind: ActionKind,
    /// The connection id in the path, if any.
    id: String,
}

/// The work that remains for the listener after [`Action::parse_and_start`].
#[derive(Debug)]
pub(super) enum ActionStep {
    Disconnect(ListCollector),
    Reload,
    /// Respond, and restore the log filter after this duration.
    Log(Duration, Response),
    /// The action is complete.
    Answer(Response),
}

/// Returns whether the content type is JSON. This prevents CSRF: a cross-origin page needs a preflight to send that
/// type, and the admin listener allows none.
pub(super) fn has_json_content_type(head: &RequestHead<'_>) -> bool {
    let media_type = head.field("content-type").unwrap_or_default().split(|byte| *byte == b';').next();
    media_type.is_some_and(|media_type| media_type.trim_ascii().eq_ignore_ascii_case(b"application/json"))
}

/// Builds the response to `POST /reload`.
pub(super) fn reload_response(outcome: Result<Vec<&'static str>, ReloadError>) -> Response {
    let mut body = ObjectWriter::default();
    let status = match outcome {
        Ok(changed) => {
            body.raw("changed", &array(changed.into_iter().map(quoted)));
            200
        }
        Err(ReloadError::NeedsRestart(settings)) => {
            body.raw("needs_restart", &array(settings.into_iter().map(quoted)));
            409
        }
        Err(error) => {
            body.raw("errors", &array(error.to_string().lines().map(quoted)));
            409
        }
    };
    json_response(status, Vec::new(), body.finish())
}

impl Action {
    pub(super) fn new(kind: ActionKind, segment: Option<&str>) -> Self {
        Self { kind, id: segment.unwrap_or_default().to_owned() }
    }

    /// Parses the body, and performs the part of the action that needs no other thread.
    pub(super) fn parse_and_start(self, body: &[u8], watched: &RelayHandles) -> Result<ActionStep, Response> {
        let body = if body.trim_ascii().is_empty() { b"{}" } else { body };
        let document = json::scan(body).map_err(|_| bad_request("body: must be a JSON object"))?;
        let members = document.root;
        if members.kind != Kind::Object {
            return Err(bad_request("body: must be a JSON object"));
        }

        match self.kind {
            ActionKind::DisconnectOne => {
                Ok(ActionStep::Disconnect(ListCollector::for_disconnect_by_id(&self.id, watched.cores)?))
            }
            ActionKind::Disconnect => {
                let word = |name| members.member(name).and_then(Value::string).map(std::borrow::Cow::into_owned);
                let kind = word("kind").map(|kind| parse_connection_kind(&kind)).transpose()?;
                let text = word("q").filter(|text| !text.is_empty());
                if kind.is_none() && text.is_none() {
                    return Err(bad_request("body: set kind or q (search text) to select the connections to close"));
                }
                let max = members.member("max").map_or(Some(usize::MAX), |max| max.text.parse().ok());
                let max = max.filter(|max| *max > 0).ok_or_else(|| bad_request("max: must be a positive integer"))?;

                let filter = ConnectionFilter { kind, text, ..ConnectionFilter::default() };
                Ok(ActionStep::Disconnect(ListCollector::for_disconnect(filter, max, watched.cores)))
            }
            ActionKind::Drain => {
                let spread = parse_seconds(members, "spread_s", 0..=86_400)?.map(Duration::from_secs);
                watched.record_action(AdminAction::Drain, "the process", AdminOutcome::Done);
                watched.steering.drain(spread);
                Ok(ActionStep::Answer(json_response(202, Vec::new(), &b"{\"draining\":true}"[..])))
            }
            ActionKind::Reload => Ok(ActionStep::Reload),
            ActionKind::Log => set_temporary_log_filter(members, watched),
            ActionKind::Ready => {
                let ready = match members.member("ready").map(|ready| ready.kind) {
                    Some(Kind::True) => true,
                    Some(Kind::False) => false,
                    _ => return Err(bad_request("ready: must be true or false")),
                };
                if watched.health.phase() == LifePhase::Draining && ready {
                    watched.record_action(AdminAction::Ready, "true, during shutdown", AdminOutcome::Refused);
                    return Err(json_response(409, Vec::new(), &b"{\"error\":\"draining\"}"[..]));
                }

                watched.health.set_operator_ready(ready);
                watched.record_action(AdminAction::Ready, if ready { "true" } else { "false" }, AdminOutcome::Done);
                let body = format!("{{\"ready\":{}}}", watched.health.is_ready());
                Ok(ActionStep::Answer(json_response(200, Vec::new(), body.into_bytes())))
            }
        }
    }
}

/// Parses an optional member as a number of seconds within `range`.
fn parse_seconds(members: Value<'_>, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, Response> {
    let Some(member) = members.member(name) else { return Ok(None) };
    let seconds = member.text.parse().ok().filter(|seconds| range.contains(seconds));
    let rule = || bad_request(format!("{name}: must be an integer from {} to {}", range.start(), range.end()));
    seconds.map(Some).ok_or_else(rule)
}

/// Sets a temporary log filter. It lasts at most an hour, so that verbose logging cannot be left on by mistake.
fn set_temporary_log_filter(members: Value<'_>, watched: &RelayHandles) -> Result<ActionStep, Response> {
    let filter = members.member("filter").and_then(Value::string).filter(|filter| log::is_filter(filter));
    let filter = filter.ok_or_else(|| bad_request(format!("filter: must be {}", log::FILTER_ACCEPTED)))?;
    let seconds = parse_seconds(members, "for_s", 1..=LOG_SECONDS_MAX)?.unwrap_or(log::TEMPORARY_FILTER_TIME.as_secs());
    watched.record_action(AdminAction::Log, &filter, AdminOutcome::Done);
    watched.steering.log_through(Some(&filter));
    let mut body = ObjectWriter::default();
    body.string("filter", &filter);
    body.number("for_s", seconds);
    Ok(ActionStep::Log(Duration::from_secs(seconds), json_response(200, Vec::new(), body.finish())))
}
