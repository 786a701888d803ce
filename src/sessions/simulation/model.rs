//! The record of clients' requests and their responses.
//!
//! Times are milliseconds since the run began. No request starts in the same millisecond as a response.

use super::sse_client::ParsedCursor;
use crate::store::{DeadLetterRow, Edit};

/// The outcome of a posted event, as its client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PostOutcome {
    /// No response has arrived.
    Unknown,
    /// It was accepted, and stored if necessary.
    Accepted,
    Rejected,
    /// It was refused because the tracked subscriptions were full. Others may have received it.
    Full,
    Failed,
}

/// A posted event. Its id is `e` and its index.
#[derive(Debug)]
pub(super) struct PostedEvent {
    pub(super) session: usize,
    pub(super) kind: &'static str,
    pub(super) begun: u64,
    pub(super) answered: u64,
    pub(super) outcome: PostOutcome,
    /// Whether it has `expires_at`.
    pub(super) expires: bool,
    /// Whether it has `delivery.retry`, and so needs a tracked subscription.
    pub(super) wants_retries: bool,
    /// Whether the response named a full subscription, which got a dead letter instead.
    pub(super) has_overflowed: bool,
}

impl PostedEvent {
    pub(super) fn is_logged(&self) -> bool {
        self.is_trackable() || self.kind == "session.closed"
    }

    /// Returns whether the response guarantees that the event is logged. A subscription request is confirmed on the
    /// stream instead, and `session.closed` is routed only after the session has ended.
    pub(super) fn is_guaranteed_logged(&self) -> bool {
        self.outcome == PostOutcome::Accepted && !["subscription.requested", "session.closed"].contains(&self.kind)
    }

    /// Returns whether it is an application event rather than a control event.
    pub(super) fn is_trackable(&self) -> bool {
        !["session.", "event.", "subscription."].iter().any(|own| self.kind.starts_with(own))
    }
}

#[derive(Debug)]
pub(super) struct SimulatedSession {
    pub(super) name: String,
    pub(super) tenant: Option<&'static str>,
    /// The index of the posted event that closed the session.
    pub(super) closed: Option<usize>,
}

impl SimulatedSession {
    pub(super) fn new(name: String, tenant: Option<&'static str>) -> Self {
        Self { name, tenant, closed: None }
    }

    /// Returns whether this is the default session, which reopens after it is closed.
    pub(super) fn is_default_session(&self) -> bool {
        self.name == "local"
    }

    pub(super) fn query_string(&self) -> String {
        let tenant = self.tenant.map_or(String::new(), |tenant| format!("&tenant_id={tenant}"));
        format!("session_id={}{tenant}", self.name)
    }
}

/// Returns the index of the posted event with this id.
pub(super) fn event_index_from_id(id: &str) -> Option<usize> {
    id.strip_prefix('e')?.parse().ok()
}

#[derive(Debug)]
pub(super) struct Subscription {
    /// The index of the request event.
    pub(super) request: usize,
    pub(super) session: usize,
    pub(super) types: &'static str,
    pub(super) mode: &'static str,
    /// Whether it is shared or has `max_in_flight`, so that its events do not follow the log.
    pub(super) is_queued: bool,
    /// Its `from_cursor`.
    pub(super) after: Option<ParsedCursor>,
    /// Its id, from `subscription.created`. `created` is that event's cursor.
    pub(super) id: Option<String>,
    pub(super) created: Option<ParsedCursor>,
    /// The index of the posted event that cancelled the subscription.
    pub(super) cancelled: Option<usize>,
}

impl Subscription {
    pub(super) fn is_tracked(&self) -> bool {
        self.mode != "best_effort"
    }

    pub(super) fn matches(&self, kind: &str) -> bool {
        self.types.strip_suffix('*').map_or(self.types == kind, |prefix| kind.starts_with(prefix))
    }
}

/// A client's ack or nack of a received event.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) session: usize,
    pub(super) event: String,
    pub(super) sequence: u64,
    /// When the process that sent the event began.
    pub(super) process: u64,
    /// Whether the posted reply names the sequence.
    pub(super) is_exact: bool,
    /// `None` for an ack. For a nack, whether it is retryable.
    pub(super) refuses: Option<bool>,
    /// The index of the reply event, once posted.
    pub(super) sent: Option<usize>,
}

/// Returns the dead letter of a posted event that an edit stores, with the event's index.
pub(super) fn saved_dead_letter(edit: &Edit) -> Option<(&DeadLetterRow, usize)> {
    match edit {
        Edit::SaveDeadLetter(row) => Some((row, event_index_from_id(&row.event_id)?)),
        Edit::SaveNoSubscriberLetter { row, .. } => {
            let payload: serde_json::Value = serde_json::from_slice(&row.payload).unwrap();
            Some((row, event_index_from_id(payload["original_event_id"].as_str()?)?))
        }
        _ => None,
    }
}

/// Returns whether a dead letter was made because its subscription was full.
pub(super) fn is_overflow_dead_letter(letter: &DeadLetterRow) -> bool {
    let payload: serde_json::Value = serde_json::from_slice(&letter.payload).unwrap();
    payload["sequence"].is_null()
}
