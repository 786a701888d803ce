//! Parses the control events that clients post, such as acks, nacks and subscription requests (protocol §2, §4, §5).

use std::borrow::Cow;
use std::time::Duration;

use crate::wire::json::{Kind, ObjectWriter, Value};

use crate::sessions::endpoints;
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::event::{EventMember, SessionEvent};
use crate::sessions::pending::Nack;
use crate::sessions::pending::lease::AckTarget;

/// A nack's error code and message are truncated to these lengths, in bytes.
const CODE_BYTES_MAX: usize = 64;
const MESSAGE_BYTES_MAX: usize = 1024;

/// What a posted event asks the relay to do.
#[derive(Debug)]
pub(super) enum ControlAction<'a> {
    /// An ordinary event, which is only delivered.
    Nothing,
    /// `session.heartbeat`, which keeps the session alive, with the name of the worker that sent it.
    Heartbeat(Option<Cow<'a, str>>),
    /// `session.heartbeat` with `"draining":true`: the worker with this name takes no more tasks.
    Drain(Cow<'a, str>),
    /// A progress event: it is delivered, and renews the lease on the task that it names.
    Renew,
    /// `event.acknowledged`, with the id of the acknowledged event.
    Acknowledge(Cow<'a, str>),
    /// `event.rejected` or an event that counts as a nack, with the id of the failed event.
    Reject(Cow<'a, str>, Nack),
    Subscribe,
    /// `subscription.cancelled`, with the subscription's id if given.
    Cancel(Option<Cow<'a, str>>),
    Capabilities,
    /// `session.opened`, with the requested heartbeat interval.
    Open(Option<Duration>),
    /// An event that is delivered, and offers a heartbeat interval among its sender's capabilities.
    Offer(Duration),
    Close,
}

impl<'a> ControlAction<'a> {
    /// Classifies an event.
    ///
    /// # Errors
    /// An ack or nack names no event, or a heartbeat interval is invalid.
    pub(super) fn from_event(event: &'a SessionEvent) -> Result<Self, SessionProtocolError> {
        let payload = event.payload();
        Ok(match event.kind() {
            "event.acknowledged" => Self::Acknowledge(referenced_event_id(event, "acknowledged_event_id")?),
            "event.rejected" => {
                Self::Reject(referenced_event_id(event, "acknowledged_event_id")?, parse_nack(payload.member("error")))
            }
            "event.redelivered" | "event.dead_lettered" => {
                let Some(about) = payload.non_null_member("original_event_id").and_then(Value::string) else {
                    return Ok(Self::Nothing);
                };
                let is_over = event.kind() == "event.dead_lettered";
                let error = payload.non_null_member("error").or(payload.non_null_member("last_error"));
                Self::Reject(about, Nack { retryable: !is_over, ..parse_nack(error) })
            }
            "subscription.requested" => Self::Subscribe,
            "subscription.cancelled" => {
                Self::Cancel(payload.non_null_member("subscription_id").and_then(Value::string))
            }
            "capabilities.requested" => Self::Capabilities,
            "session.opened" => {
                Self::Open(parse_heartbeat_interval(payload)?.or_else(|| offered_heartbeat_interval(payload)))
            }
            "session.ready" | "capabilities.declared" | "capabilities.changed" => {
                offered_heartbeat_interval(payload).map_or(Self::Nothing, Self::Offer)
            }
            "session.heartbeat" => {
                let is_draining = payload.non_null_member("draining").is_some_and(|value| value.kind == Kind::True);
                match worker_name(event) {
                    Some(worker) if is_draining => Self::Drain(worker),
                    worker => Self::Heartbeat(worker),
                }
            }
            "session.closed" => Self::Close,
            _ if event.is_progress_event() => Self::Renew,
            _ => Self::Nothing,
        })
    }

    #[must_use]
    pub(super) fn is_appended_to_session_log(&self, event: &SessionEvent) -> bool {
        match self {
            Self::Nothing | Self::Renew | Self::Offer(_) => true,
            Self::Reject(..) => event.kind() != "event.rejected",
            _ => false,
        }
    }
}

/// Returns the id of the event that an ack or nack refers to.
fn referenced_event_id<'a>(event: &'a SessionEvent, name: &str) -> Result<Cow<'a, str>, SessionProtocolError> {
    let named = event.payload().non_null_member(name).and_then(Value::string);
    named.or_else(|| event.member(EventMember::CausationId).map(Cow::Borrowed)).ok_or_else(|| {
        SessionProtocolError::new(
            ErrorCode::ProtocolError,
            "set acknowledged_event_id or causation_id to the id of the event that you acknowledge or reject",
        )
    })
}

/// Returns the delivery that an ack or nack of `event_id` names.
pub(super) fn parse_ack_target<'a>(answer: &SessionEvent, event_id: &'a str) -> AckTarget<'a> {
    // In `event.redelivered`, `attempt` is the attempt that comes next.
    let attempt = matches!(answer.kind(), "event.rejected" | "event.acknowledged")
        .then(|| parse_attempt_number(answer))
        .flatten();
    let sequence = answer.payload().non_null_member("sequence").and_then(|value| value.text.parse().ok());
    AckTarget { event_id, sequence, attempt }
}

/// Returns the `attempt` in an event's payload.
pub(super) fn parse_attempt_number(event: &SessionEvent) -> Option<u32> {
    event.payload().non_null_member("attempt")?.text.parse().ok()
}

/// Returns the `worker_id` in an event's payload.
pub(super) fn worker_name(event: &SessionEvent) -> Option<Cow<'_, str>> {
    event.payload().non_null_member("worker_id")?.string()
}

/// Parses a nack's error. Its strings are truncated, because it is kept with the delivery.
fn parse_nack(error: Option<Value<'_>>) -> Nack {
    let text = |name, most: usize| {
        let text = error.and_then(|error| error.non_null_member(name)).and_then(Value::string_lossy);
        text.map(|text| text[..text.floor_char_boundary(most)].to_owned())
    };
    let retryable = error.and_then(|error| error.member("retryable")).is_none_or(|value| value.kind != Kind::False);
    let mut kept = ObjectWriter::default();
    kept.string("code", text("code", CODE_BYTES_MAX).as_deref().unwrap_or("session_error"));
    kept.string("message", text("message", MESSAGE_BYTES_MAX).as_deref().unwrap_or("rejected by the consumer"));
    kept.raw("retryable", if retryable { b"true" } else { b"false" });
    let error = String::from_utf8(kept.finish()).unwrap_or_default().into();
    Nack { error, retryable }
}

/// Returns the interval under `capabilities`. An invalid one is ignored, because earlier versions accepted it.
fn offered_heartbeat_interval(payload: Value<'_>) -> Option<Duration> {
    parse_heartbeat_interval(payload.non_null_member("capabilities")?).ok()?
}

fn parse_heartbeat_interval(payload: Value<'_>) -> Result<Option<Duration>, SessionProtocolError> {
    let Some(asked) = payload.non_null_member("heartbeat_interval_ms") else { return Ok(None) };
    let interval = (asked.kind == Kind::Number).then(|| endpoints::parse_heartbeat_interval(asked.text)).flatten();
    interval.map(Some).ok_or_else(|| {
        SessionProtocolError::new(
            ErrorCode::InvalidEnvelope,
            "heartbeat_interval_ms must be a whole number of milliseconds",
        )
    })
}
