//! Builds the events that the relay itself emits (protocol §2, §4, §5). They use the same parser as posted events.
//!
//! Invariant: ids ascend on each core, even if the wall clock goes back, and are unique across cores.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::base::time::whole_ms;
use crate::engine::service::CoreId;
use crate::wire::json::ObjectWriter;

use super::delivery_mode::DeliveryMode;
use super::error::SessionProtocolError;
use super::event::{EnvelopeVersion, EventMember, EventReader, SessionEvent, TypeRule};
use super::mail::SessionRef;
use crate::protocol::moment::{format_rfc3339, unix_millis};

/// The `source` of the relay's own events.
pub(crate) const SOURCE: &str = "harness:aep-relay";
/// How far back the log of a `replayable` subscription can be replayed.
pub(crate) const REPLAY_WINDOW: Duration = Duration::from_secs(86_400);
/// The most events that a replayable log retains.
pub(crate) const RETENTION_EVENTS_MAX: u64 = 1_000_000;

/// Precedes the cursor in the id of an event that is sent outside the log.
const CURSOR_MARK: &str = "_at_";

/// Returns the cursor in an id made by [`Announcer::build_event_outside_log`].
pub(crate) fn cursor_from_event_id(id: &str) -> Option<&str> {
    Some(id.strip_prefix("evt_")?.split_once(CURSOR_MARK)?.1)
}

/// Generates ids that sort by time.
#[derive(Debug)]
pub(crate) struct IdMaker {
    core: CoreId,
    /// A random number that distinguishes this process.
    process: u32,
    last_ms: u64,
    /// The number of ids made since `last_ms` changed.
    made: u32,
}

impl IdMaker {
    /// Creates the generator of `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId) -> Self {
        // The hasher is only a source of random bits.
        Self { core, process: RandomState::new().hash_one(core.0) as u32, last_ms: 0, made: 0 }
    }

    /// Returns a new id, `{kind}_{time}{count}{core}{process}`.
    pub(crate) fn next(&mut self, kind: &str, time: SystemTime) -> String {
        let ms = unix_millis(time);
        if ms > self.last_ms {
            self.last_ms = ms;
            self.made = 0;
        }
        self.made = self.made.wrapping_add(1);
        format!("{kind}_{:012x}{:08x}{:02x}{:08x}", self.last_ms, self.made, self.core.0, self.process)
    }
}

/// Builds and queues the relay's own events.
#[derive(Debug)]
pub(crate) struct Announcer {
    ids: IdMaker,
    reader: EventReader,
    /// Events that wait to be routed.
    queued: VecDeque<QueuedRelayEvent>,
}

/// An event from the relay that waits to be routed.
#[derive(Debug)]
pub(crate) struct QueuedRelayEvent {
    /// The session that it belongs to.
    pub session: SessionRef,
    /// The event.
    pub event: Arc<SessionEvent>,
    /// Whether it is appended to that session's log.
    pub(crate) is_logged: bool,
}

impl Announcer {
    /// Creates the announcer of `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId) -> Self {
        Self { ids: IdMaker::new(core), reader: EventReader::new(TypeRule::Standard), queued: VecDeque::new() }
    }

    /// Returns a new id with the prefix `kind`.
    pub(crate) fn id(&mut self, kind: &str, time: SystemTime) -> String {
        self.ids.next(kind, time)
    }

    /// Builds an event of `session`, as a reply to `cause` if one is given.
    pub(crate) fn event(
        &mut self,
        kind: &str,
        session: &str,
        cause: Option<&SessionEvent>,
        payload: &[u8],
        time: SystemTime,
    ) -> SessionEvent {
        let id = self.ids.next("evt", time);
        self.build_event_with_id(&id, kind, session, cause, payload, time)
    }

    /// Makes an event that is sent outside the log. Its id ends with the stream's `cursor`, because some clients resume
    /// from the id inside the last event that they received.
    pub(crate) fn build_event_outside_log(
        &mut self,
        kind: &str,
        session: &str,
        cursor: &str,
        payload: &[u8],
        time: SystemTime,
    ) -> SessionEvent {
        let id = format!("{}{CURSOR_MARK}{cursor}", self.ids.next("evt", time));
        self.build_event_with_id(&id, kind, session, None, payload, time)
    }

    fn build_event_with_id(
        &mut self,
        id: &str,
        kind: &str,
        session: &str,
        cause: Option<&SessionEvent>,
        payload: &[u8],
        time: SystemTime,
    ) -> SessionEvent {
        let mut event = ObjectWriter::with_capacity(payload.len() + 384);
        event.string("aep_version", "0.1");
        event.string("id", id);
        event.string("type", kind);
        event.string("source", SOURCE);
        event.string("created_at", &format_rfc3339(unix_millis(time)));
        event.string("session_id", session);
        if let Some(cause) = cause {
            event.string("target", cause.source());
            event.string("causation_id", cause.id());
            event.optional("correlation_id", cause.member(EventMember::CorrelationId));
        }
        event.raw("payload", payload);

        let event = self.parse_without_json_validation(&event.finish());
        debug_assert!(event.is_some(), "an event that the relay generates must be valid");
        event.unwrap_or_default()
    }

    /// Queues an event for routing.
    pub(crate) fn enqueue(&mut self, session: SessionRef, event: Arc<SessionEvent>, is_logged: bool) {
        self.queued.push_back(QueuedRelayEvent { session, event, is_logged });
    }

    /// Takes the oldest queued event.
    pub(crate) fn dequeue(&mut self) -> Option<QueuedRelayEvent> {
        self.queued.pop_front()
    }

    /// Returns whether no event is queued.
    #[cfg(test)]
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Parses an event that the relay built or has already accepted.
    pub(crate) fn parse_without_json_validation(&mut self, json: &[u8]) -> Option<SessionEvent> {
        self.reader.parse_without_json_validation(json)
    }
}

/// Returns the payload of `session.ready`, `capabilities.declared` and `capabilities.changed`.
pub(crate) fn capabilities_payload(
    version: EnvelopeVersion,
    session: &str,
    heartbeat: Duration,
    body_bytes_max: usize,
) -> Vec<u8> {
    let modes = DeliveryMode::ALL.map(|mode| format!("\"{}\"", mode.wire_name())).join(",");
    let modes = format!("[{modes}]");
    let mut delivery = ObjectWriter::default();
    delivery.raw("modes", modes.as_bytes());
    delivery.number("replay_window_ms", REPLAY_WINDOW.as_secs() * 1000);
    delivery.number("max_retention_events", RETENTION_EVENTS_MAX);
    delivery.raw("dead_letter_support", b"true");

    let mut capabilities = ObjectWriter::default();
    capabilities.string("protocol", "aep");
    capabilities.string(version.version_member_name(), version.version_string());
    capabilities.raw("transports", br#"["sse"]"#);
    capabilities.raw("features", br#"["subscriptions","ack","replay","dead_letter"]"#);
    capabilities.number("max_payload_size", body_bytes_max as u64);
    capabilities.number("heartbeat_interval_ms", whole_ms(heartbeat));
    capabilities.raw("delivery_modes", modes.as_bytes());
    capabilities.raw("delivery", &delivery.finish());

    let mut payload = ObjectWriter::with_capacity(512);
    payload.string("session_id", session);
    payload.raw("capabilities", &capabilities.finish());
    payload.finish()
}

/// Begins the payload of `subscription.created`.
pub(crate) fn subscription_created_members(subscription: &str, filter: &[u8], created_at: &str) -> ObjectWriter {
    let mut payload = ObjectWriter::with_capacity(filter.len() + 128);
    payload.string("subscription_id", subscription);
    payload.raw("filter", filter);
    payload.string("created_at", created_at);
    payload.raw("expires_at", b"null");
    payload
}

/// Begins the payload of `subscription.rejected`.
pub(crate) fn subscription_rejected_members(filter: &[u8], error: &SessionProtocolError) -> ObjectWriter {
    let mut payload = ObjectWriter::with_capacity(filter.len() + 256);
    payload.raw("subscription_id", b"null");
    payload.raw("filter", filter);
    payload.raw("error", &error.to_json());
    payload
}

/// Returns the payload of `event.rejected`, for an event that the relay failed to handle.
#[must_use]
pub(crate) fn event_rejected_payload(event: &str, error: &SessionProtocolError) -> Vec<u8> {
    let mut payload = ObjectWriter::with_capacity(192);
    payload.string("acknowledged_event_id", event);
    payload.raw("error", &error.to_json());
    payload.finish()
}

/// Returns the payload of `event.redelivered`.
#[must_use]
pub(crate) fn redelivered_payload(event: &str, subscription: &str, attempt: u32) -> Vec<u8> {
    let mut payload = ObjectWriter::with_capacity(160);
    payload.string("original_event_id", event);
    payload.string("subscription_id", subscription);
    payload.number("attempt", u64::from(attempt));
    payload.finish()
}

/// Returns the payload of `event.replayed`. If `earliest` is given, the payload reports a gap that ends at that cursor.
pub(crate) fn replayed_payload(from: &str, to: &str, events: u64, earliest: Option<&str>) -> Vec<u8> {
    let mut payload = ObjectWriter::with_capacity(160);
    payload.string("from_cursor", from);
    payload.string("to_cursor", to);
    payload.number("events_replayed", events);
    if let Some(earliest) = earliest {
        payload.raw("gap", b"true");
        payload.string("earliest_cursor", earliest);
    }
    payload.finish()
}

pub(crate) fn subscription_expired_payload(subscription: &str) -> Vec<u8> {
    let mut payload = ObjectWriter::default();
    payload.string("subscription_id", subscription);
    payload.finish()
}

/// Returns the payload of `session.error`, and of the relay's own `session.closed`.
#[must_use]
pub(crate) fn session_error(session: &str, error: &SessionProtocolError) -> Vec<u8> {
    let mut payload = ObjectWriter::with_capacity(256);
    payload.string("session_id", session);
    payload.raw("error", &error.to_json());
    payload.finish()
}

/// The contents of an `event.dead_lettered`.
#[derive(Debug)]
pub(crate) struct DeadLetterNotice<'a> {
    /// The event's id.
    pub event: &'a str,
    /// The subscription's id.
    pub subscription: &'a str,
    /// The subscriber's `source`.
    pub target: &'a str,
    /// Attempts made.
    pub attempts: u32,
    /// The start of the last attempt, in Unix milliseconds.
    pub(crate) last_attempt_ms: Option<u64>,
    /// The last error, as JSON.
    pub error: &'a [u8],
    /// The event as posted.
    pub(crate) original: &'a str,
}

impl DeadLetterNotice<'_> {
    /// Returns the payload of `event.dead_lettered`, with the event's sequence if the session's log has the event.
    pub(crate) fn payload(&self, sequence: Option<u64>) -> Vec<u8> {
        let mut payload = ObjectWriter::with_capacity(self.original.len() + 2 * self.error.len() + 384);
        payload.string("original_event_id", self.event);
        payload.string("subscription_id", self.subscription);
        payload.string("target", self.target);
        if let Some(sequence) = sequence {
            payload.number("sequence", sequence);
        }
        payload.number("attempts", u64::from(self.attempts));
        payload.nullable("last_attempt_at", self.last_attempt_ms.map(format_rfc3339).as_deref());
        payload.raw("last_error", self.error);
        payload.raw("error", self.error);
        payload.raw("original_event", self.original.as_bytes());
        payload.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn ids_ascend_regardless_of_clock_changes() {
        let mut ids = IdMaker::new(CoreId(3));
        let at = |ms| UNIX_EPOCH + Duration::from_millis(ms);
        let made: Vec<String> = [5, 5, 9, 2, 9, 1_000_000].map(|ms| ids.next("evt", at(ms))).to_vec();
        assert!(made.is_sorted() && made.windows(2).all(|pair| pair[0] != pair[1]), "{made:?}");
        assert!(made[0].starts_with("evt_0000000000050000000103"), "{}", made[0]);
    }

    #[test]
    fn reply_event_refers_to_its_cause() {
        let mut announcer = Announcer::new(CoreId(0));
        let cause = br#"{"aep_version":"0.1","id":"q","type":"task.started","source":"a\"b","created_at":"2026-01-01T00:00:00Z","correlation_id":"c","payload":1}"#;
        let cause = EventReader::new(TypeRule::Standard).read(cause).unwrap();
        let payload = capabilities_payload(EnvelopeVersion::V01, "s", Duration::from_secs(15), 100);
        let event = announcer.event("capabilities.declared", "s", Some(&cause), &payload, UNIX_EPOCH);
        assert_eq!((event.source(), event.kind()), (SOURCE, "capabilities.declared"));
        let members = [EventMember::Target, EventMember::CausationId, EventMember::CorrelationId];
        assert_eq!(members.map(|member| event.member(member)), [Some("a\"b"), Some("q"), Some("c")]);
        let json: serde_json::Value = serde_json::from_str(event.json()).unwrap();
        assert_eq!(json["payload"]["capabilities"]["heartbeat_interval_ms"], 15_000);
        assert_eq!(json["payload"]["capabilities"]["delivery"]["modes"][1], "at_least_once");
        assert_eq!(json["created_at"], "1970-01-01T00:00:00.000Z");
    }

    #[test]
    fn dead_letter_contains_its_event_and_error() {
        let notice = DeadLetterNotice {
            event: "e",
            subscription: "sub",
            target: "me",
            attempts: 0,
            last_attempt_ms: None,
            error: br#"{"code":"x"}"#,
            original: r#"{"id":"e"}"#,
        };
        let json: serde_json::Value = serde_json::from_slice(&notice.payload(None)).unwrap();
        assert_eq!(json["last_attempt_at"], serde_json::Value::Null);
        assert_eq!((&json["error"], &json["original_event"]["id"]), (&json["last_error"], &"e".into()));
    }
}
