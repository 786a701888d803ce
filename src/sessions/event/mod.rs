//! Parses a [`SessionEvent`] (protocol §1) and serializes it for delivery (§3).
//!
//! An event is parsed by the core that receives it, and serialized for every session that gets it. One allocation holds
//! the event as posted, followed by its unescaped strings and the publisher's own `delivery` members. The other fields
//! are byte ranges in that text.
//!
//! Invariants: the event is one JSON object on one line. Every range lies inside the text. An absent member has a range
//! that starts at 0, where no value can be. The appended text is no longer than the event, so 32-bit offsets suffice
//! for [`MESSAGE_BYTES_MAX`](crate::limits::MESSAGE_BYTES_MAX).

mod delivery_stamp;
mod parse;
pub(crate) mod receipt;
mod types;
mod version;

pub(crate) use delivery_stamp::DeliveryStamp;
pub(crate) use parse::{EventReader, LineError};
pub(crate) use types::TypeRule;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use crate::sessions::pending::lease::LeaseTerms;
use crate::sessions::pending::retry::RetryPolicy;
use crate::wire::json::{Kind, MemberSpan, Value};

pub(crate) use delivery_stamp::AttemptStamp;
use delivery_stamp::DeliveryStampRanges;
use receipt::TrackingReceipt;
pub(crate) use version::EnvelopeVersion;

/// A byte range in an event's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct TextRange {
    start: u32,
    end: u32,
}

impl TextRange {
    const fn from_member_value(member: &MemberSpan) -> Self {
        Self { start: member.value_start, end: member.value_end }
    }

    fn slice(self, text: &str) -> &str {
        let found = text.get(self.start as usize..self.end as usize);
        debug_assert!(found.is_some(), "{self:?} is outside the event's text");
        found.unwrap_or_default()
    }
}

/// The envelope's string members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub(crate) enum EventMember {
    /// `aep_version`, or else `spec_version`
    Version,
    /// `id`
    Id,
    /// `type`
    Type,
    /// `source`
    Source,
    /// `created_at`
    CreatedAt,
    /// `target`
    Target,
    /// `topic`
    Topic,
    /// `session_id`
    SessionId,
    /// `conversation_id`
    ConversationId,
    /// `task_id`
    TaskId,
    /// `correlation_id`
    CorrelationId,
    /// `causation_id`
    CausationId,
    /// `tenant_id`
    TenantId,
    /// `payload_schema`
    PayloadSchema,
    /// `expires_at`
    ExpiresAt,
}

const MEMBERS: usize = 15;

const _: () = assert!(EventMember::ExpiresAt as usize + 1 == MEMBERS);

/// The receiver without which a posted event becomes a dead letter (protocol §5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum RequiredReceiver {
    #[default]
    None,
    /// A tracked subscription, or a stream of the posting session or of a subscribed one.
    Any,
    /// A tracked subscription, or a stream of a subscribed session.
    Subscriber,
    TrackedSubscription,
}

/// An event with a valid envelope. Its tenant has not been checked.
#[derive(Debug, Default)]
pub(crate) struct SessionEvent {
    text: Box<str>,
    /// The length of the event itself, at the start of `text`.
    json_bytes: u32,
    members: [TextRange; MEMBERS],
    payload: TextRange,
    splice: DeliveryStampRanges,
    /// The `expires_at` member, in Unix milliseconds.
    expires_at: Option<i64>,
    /// How long backpressure kept the event in its POST, in milliseconds.
    intake_delay_ms: AtomicU32,
    /// The hash of the name of the session that posted it, if it counts for its publisher (`waiting_events.rs`).
    publisher_session: OnceLock<u32>,
    /// Boxed because it is rare.
    retry: Option<Box<RetryPolicy>>,
    /// The publisher asked for tracked delivery, and no core has found a tracked subscription for it yet.
    lacks_subscriber: AtomicBool,
    required_receiver: RequiredReceiver,
    /// Whether `delivery.retry` has its own `ack_timeout_ms`.
    sets_ack_timeout: bool,
    version: EnvelopeVersion,
    receipt: TrackingReceipt,
}

impl SessionEvent {
    /// Returns the event as posted, or compacted if it had line breaks.
    #[must_use]
    pub(crate) fn json(&self) -> &str {
        TextRange { start: 0, end: self.json_bytes }.slice(&self.text)
    }

    /// Returns an unescaped member, or `None` if it is absent or null.
    #[must_use]
    pub(crate) fn member(&self, member: EventMember) -> Option<&str> {
        let place = self.members[member as usize];
        (place.start > 0).then(|| place.slice(&self.text))
    }

    /// Returns `id`: 1 to 256 bytes without control characters.
    #[must_use]
    pub(crate) fn id(&self) -> &str {
        self.member(EventMember::Id).unwrap_or_default()
    }

    /// Returns `type`, which has no control characters.
    #[must_use]
    pub(crate) fn kind(&self) -> &str {
        self.member(EventMember::Type).unwrap_or_default()
    }

    /// Returns `source`, which is not empty.
    #[must_use]
    pub(crate) fn source(&self) -> &str {
        self.member(EventMember::Source).unwrap_or_default()
    }

    /// Returns `payload`, which may be any JSON value.
    #[must_use]
    pub(crate) fn payload(&self) -> Value<'_> {
        let text = self.payload.slice(&self.text);
        let kind = text.bytes().next().and_then(Kind::from_first_byte).unwrap_or(Kind::Null);
        Value { kind, text, start: self.payload.start as usize }
    }

    /// Returns `expires_at` in Unix milliseconds.
    #[must_use]
    pub(crate) fn expires_at(&self) -> Option<i64> {
        self.expires_at
    }

    /// Returns how long backpressure kept the event in its POST.
    pub(crate) fn intake_delay(&self) -> Duration {
        Duration::from_millis(self.intake_delay_ms.load(Ordering::Relaxed).into())
    }

    pub(crate) fn set_intake_delay_ms(&self, delay_ms: u64) {
        self.intake_delay_ms.store(u32::try_from(delay_ms).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    pub(super) fn publisher_session(&self) -> Option<u32> {
        self.publisher_session.get().copied()
    }

    pub(super) fn set_publisher_session(&self, name_hash: u32) {
        _ = self.publisher_session.set(name_hash);
    }

    /// Returns `delivery.retry`.
    #[must_use]
    pub(crate) fn retry(&self) -> Option<RetryPolicy> {
        self.retry.as_deref().copied()
    }

    /// Returns whether the publisher asked for tracked delivery and no tracked subscription has matched so far.
    pub(crate) fn lacks_tracked_subscriber(&self) -> bool {
        self.lacks_subscriber.load(Ordering::Relaxed)
    }

    pub(crate) const fn version(&self) -> EnvelopeVersion {
        self.version
    }

    pub(crate) fn mark_subscriber_matched(&self) {
        self.lacks_subscriber.store(false, Ordering::Relaxed);
    }

    pub(crate) const fn required_receiver(&self) -> RequiredReceiver {
        self.required_receiver
    }

    /// Returns whether the event must become a dead letter, once every core has routed it.
    pub(crate) fn lacks_required_receiver(&self) -> bool {
        let receipt = &self.receipt;
        self.required_receiver != RequiredReceiver::None
            && !(receipt.is_accepted() || receipt.has_receiver() || receipt.has_subscription_at_capacity())
            && self.is_trackable()
    }

    /// Returns what the tracked subscriptions of all cores did with this event.
    pub(crate) const fn tracking_receipt(&self) -> &TrackingReceipt {
        &self.receipt
    }

    /// Returns a copy with an empty receipt.
    pub(crate) fn clone_with_empty_receipt(&self) -> Self {
        Self {
            text: self.text.clone(),
            intake_delay_ms: self.intake_delay_ms.load(Ordering::Relaxed).into(),
            publisher_session: self.publisher_session.clone(),
            retry: self.retry.clone(),
            lacks_subscriber: AtomicBool::new(false),
            receipt: TrackingReceipt::default(),
            ..*self
        }
    }

    pub(crate) fn lease_terms(&self) -> LeaseTerms<'_> {
        let own_policy = if self.sets_ack_timeout { self.retry.as_deref() } else { None };
        LeaseTerms {
            json: self.json(),
            task_id: self.member(EventMember::TaskId),
            ack_timeout_ms: own_policy.map(|policy| policy.ack_timeout_ms),
        }
    }

    /// Returns whether this event renews the lease on the task that it names.
    pub(crate) fn is_progress_event(&self) -> bool {
        self.kind().ends_with(".progress")
    }

    /// Returns whether the event's deliveries may be tracked. Control events (`capabilities.*`, `event.*`, `session.*`
    /// and `subscription.*`) are never tracked, because every ack would then need another. The exception is
    /// `event.dead_lettered`, whose own dead letter causes no further notice, so that notices cannot loop.
    #[must_use]
    pub(crate) fn is_trackable(&self) -> bool {
        let family = self.kind().split('.').next();
        !matches!(family, Some("capabilities" | "event" | "session" | "subscription"))
            || self.kind() == "event.dead_lettered"
    }

    /// Appends the event as it is delivered, on one line, with the attempt that this transmission belongs to.
    pub(crate) fn write_delivered(&self, out: &mut Vec<u8>, stamp: &DeliveryStamp<'_>, attempt: Option<AttemptStamp>) {
        self.splice.write_stamped_event(out, &self.text, self.json_bytes, stamp, attempt);
    }

    /// Returns the event's memory use in bytes.
    #[must_use]
    pub(crate) fn weight(&self) -> usize {
        size_of::<Self>() + self.text.len() + self.retry.as_deref().map_or(0, size_of_val)
    }
}

#[cfg(test)]
mod tests;
