//! What the command remembers of the events that it has read, in place of their text.

use std::collections::{BTreeMap, HashMap};

use siphasher::sip::SipHasher13;

use crate::client::event_attributes::{EventAttributes, EventPosition};

/// The hash of one event of each session.
pub(super) type SessionHashes = HashMap<String, u64>;
pub(super) type Summaries = BTreeMap<String, SessionSummary>;
pub(super) type Losses = BTreeMap<String, SessionLoss>;

/// An event's session and id. The list of questions may have left out its payload.
pub(super) type EventKey = (String, String);

pub(super) fn event_key(event: &EventAttributes<'_>) -> EventKey {
    (event.session.to_string(), event.id.to_string())
}

/// An event as a replay delivers it.
pub(super) struct ReplayedEvent<'a> {
    pub(super) text: &'a str,
    pub(super) attributes: EventAttributes<'a>,
    pub(super) hash: u64,
}

impl<'a> ReplayedEvent<'a> {
    pub(super) fn read(text: &'a str) -> Self {
        Self { text, attributes: EventAttributes::read(text), hash: SipHasher13::new().hash(text.as_bytes()) }
    }

    /// Adds the event to its session's summary.
    pub(super) fn add_to(&self, sessions: &mut Summaries) {
        let Self { attributes, hash, .. } = self;
        let summary = sessions.entry(attributes.session.to_string()).or_default();
        if summary.events == 0 {
            (summary.first_hash, summary.begins_without_seq) = (*hash, attributes.position.is_none());
        }
        summary.events += 1;
        summary.digest = SipHasher13::new_with_keys(summary.digest, *hash).hash(&[]);
        summary.last_hash = *hash;
        summary.first_position = summary.first_position.or_else(|| position_after_losses(attributes));
        summary.last_position = summary.last_position.max(attributes.position);
    }
}

/// The hashes of the events that a cell has. A session can have the same event several times.
pub(super) struct EventHashes {
    sorted: Vec<u64>,
    is_taken: Vec<bool>,
}

impl EventHashes {
    pub(super) fn new(mut hashes: Vec<u64>) -> Self {
        hashes.sort_unstable();
        Self { is_taken: vec![false; hashes.len()], sorted: hashes }
    }

    pub(super) fn contains(&self, hash: u64) -> bool {
        self.sorted.binary_search(&hash).is_ok()
    }

    /// Returns whether the cell has this event once more than earlier calls have asked for it.
    pub(super) fn take(&mut self, hash: u64) -> bool {
        let start = self.sorted.partition_point(|other| *other < hash);
        let end = self.sorted.partition_point(|other| *other <= hash);
        let copies = &mut self.is_taken[start..end];
        let next = copies.partition_point(|is_taken| *is_taken);
        copies.get_mut(next).map(|is_taken| *is_taken = true).is_some()
    }
}

/// Returns an event's position if the session has all later events. An earlier move may have restored an event of a
/// question without those that followed it.
pub(super) fn position_after_losses(event: &EventAttributes<'_>) -> Option<EventPosition> {
    event.position.filter(|_| !event.kind.starts_with("attention."))
}

/// Stands for a session's events in a comparison.
#[derive(Clone, Copy, Default)]
pub(super) struct SessionSummary {
    pub(super) events: u64,
    /// Covers the events' bytes and their order.
    pub(super) digest: u64,
    pub(super) first_hash: u64,
    pub(super) last_hash: u64,
    /// The first result of [`position_after_losses`].
    pub(super) first_position: Option<EventPosition>,
    pub(super) last_position: Option<EventPosition>,
    pub(super) begins_without_seq: bool,
}

/// The position up to which a session has lost events.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct LossEnd {
    pub(super) position: EventPosition,
    /// Whether a resume from that position misses events too, which have no `seq`.
    pub(super) is_unsequenced: bool,
}

/// What a cell knows of a session that has lost events.
pub(super) struct SessionLoss {
    /// The highest position that the session has had.
    pub(super) last: Option<EventPosition>,
    /// The position below which a resume misses an event. Events before that can still be stored.
    pub(super) lost: Option<EventPosition>,
}

impl SessionLoss {
    /// Returns where the losses end, given the events that the session still has.
    pub(super) fn end(&self, kept: &SessionSummary) -> LossEnd {
        let before_kept = kept.first_position.map(|EventPosition { epoch, seq }| match seq {
            0 if epoch > 0 => EventPosition { epoch: epoch - 1, seq: i64::MAX.cast_unsigned() },
            _ => EventPosition { epoch, seq: seq.saturating_sub(1) },
        });
        // The destination sorts such an event before all positions, so a resume there does not get it.
        let after_misplaced = kept.first_position.filter(|_| kept.begins_without_seq);
        let ends_misplaced = kept.first_position.is_none() && kept.begins_without_seq && self.last.is_some();

        let position = before_kept.or(self.last).max(self.lost.min(self.last)).max(after_misplaced);
        let position = position.unwrap_or(EventPosition { epoch: 0, seq: 0 });
        LossEnd { position, is_unsequenced: ends_misplaced || self.lost > self.last }
    }
}
