//! Tracks the last position of each session that a WebSocket was sent, for its `closing` frame (protocol §6.6).
//!
//! To avoid a map update per delivery, each event is logged with its offset in a byte stream. How much of that stream
//! has been sent is determined only when the frame is built.
//!
//! The members of a class receive the same bytes, so they share one [`PositionLog`], and each stores only the offset at
//! which it joined. Any other consumer has its own log ([`ConsumerPositionLog`]), to which it copies its part of the
//! class's log when it stops being a member:
//!
//! ```text
//! class log   ──[a:1]──[b:7]──[a:2]──▶
//!                 ▲ joins       │ leaves, and copies the positions pushed so far
//! own log                       └─[a:3]──[b:8]──▶
//! ```
//!
//! Each write queue entry is marked with its end offset in the class's stream or, with [`OWN_MARK`], in the consumer's
//! own stream. The unsent entries therefore show how much of each stream was sent ([`SentOffsets`]), and
//! [`LastSentPositions`] merges the logs up to those offsets.
//!
//! Invariant: the last position sent is reported for each session, whichever log has it. Otherwise the frame says
//! that it is truncated.

mod consumer_log;
mod log;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use crate::engine::service::{ConnId, Outbox, Unsent};
use crate::limits::CLOSING_NAME_BYTES_MAX;
use crate::relay::event::Position;
use crate::relay::frames::message::{self, ClosingNotice};
use crate::relay::mail::SubRef;
use log::LogOrder;

pub(crate) use consumer_log::ConsumerPositionLog;
pub(crate) use log::PositionLog;

/// The bit that marks an offset as belonging to the consumer's own stream, not its class's.
pub(crate) const OWN_MARK: u64 = 1 << 63;

type PositionKey = (SubRef, Arc<str>);

/// The stream offsets up to which a consumer's bytes have been written to its socket. An offset is `u64::MAX` if none
/// of that stream's bytes are queued.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentOffsets {
    class: u64,
    own: u64,
}

impl SentOffsets {
    /// Treats all queued bytes as sent.
    pub(crate) const EVERYTHING: Self = Self { class: u64::MAX, own: u64::MAX };

    /// Derives the offsets from a connection's unsent queue entries.
    #[must_use]
    pub(crate) fn for_connection(out: &dyn Outbox, conn: ConnId) -> Self {
        let mut handed = Self::EVERYTHING;
        out.unsent(conn, &mut |Unsent { mark, bytes }| {
            // The engine's pings and pongs have no offset, and neither do frames pushed before the log existed.
            if mark & !OWN_MARK != 0 {
                let at = (mark & !OWN_MARK).saturating_sub(bytes as u64);
                let first = if mark & OWN_MARK == 0 { &mut handed.class } else { &mut handed.own };
                *first = (*first).min(at);
            }
        });
        handed
    }
}

/// The log that a position comes from. Positions from a later variant were sent later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PositionSource {
    /// The consumer's own log, from before it last stopped being a member.
    Before,
    /// The class's frames that were still queued when it stopped being a member.
    Carried,
    /// The consumer's own log since then.
    Own,
    /// The log of the class that it is now a member of.
    Class,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SentPosition {
    /// The order in which positions were sent.
    order: (PositionSource, LogOrder),
    position: Position,
}

#[derive(Debug)]
pub(crate) struct LastSentPositions {
    to: SentOffsets,
    newest: HashMap<PositionKey, SentPosition>,
    /// Whether a log may have dropped a session that was sent.
    is_incomplete: bool,
}

impl LastSentPositions {
    /// Creates an empty set that counts frames up to the offsets `to` as sent.
    #[must_use]
    pub(crate) fn new(to: SentOffsets) -> Self {
        Self { to, newest: HashMap::new(), is_incomplete: false }
    }

    pub(crate) fn add_from_consumer_log(&mut self, positions: &ConsumerPositionLog) {
        self.is_incomplete |= positions.may_lack_sessions();
        positions.visit_sent_positions(self.to, &mut |key, rank, at| self.record_if_later(key, rank, at));
    }

    /// Adds the positions from a class's log, within the offsets `pushed` during which `sub` was a member.
    pub(crate) fn add_from_class_log(&mut self, sub: SubRef, log: &PositionLog<Arc<str>>, pushed: Range<u64>) {
        self.is_incomplete |= log.may_lack_keys_after(pushed.start);
        for (session, at) in log.sent_positions(pushed.start, self.to.class.min(pushed.end)) {
            self.record_if_later((sub, session), PositionSource::Class, at);
        }
    }

    /// Records a position, unless a later one is known for the key.
    fn record_if_later(&mut self, key: PositionKey, rank: PositionSource, (when, position): (LogOrder, Position)) {
        let handed = SentPosition { order: (rank, when), position };
        self.newest.entry(key).and_modify(|known| *known = (*known).max(handed)).or_insert(handed);
    }

    /// Builds the `closing` frame with up to `sessions_max` of each subscription's most recent sessions. `id_of` gives
    /// the client's id for a subscription.
    #[must_use]
    pub(crate) fn build_closing_frame<'a>(
        &self,
        notice: ClosingNotice<'_>,
        sessions_max: usize,
        id_of: impl Fn(SubRef) -> Option<&'a str>,
    ) -> Vec<u8> {
        let mut latest: Vec<(&PositionKey, &SentPosition)> = self.newest.iter().collect();
        // One event may count for several subscriptions. Breaking ties by key keeps the order deterministic.
        latest.sort_unstable_by(|(key, handed), (other, then)| {
            then.order.cmp(&handed.order).then_with(|| key.cmp(other))
        });
        let mut counts: HashMap<SubRef, usize> = HashMap::new();
        let mut named = Vec::new();
        let mut is_truncated = self.is_incomplete;
        for ((sub, session), handed) in latest {
            let Some(id) = id_of(*sub) else { continue };
            let count = counts.entry(*sub).or_insert(0);
            if *count < sessions_max && session.len() <= CLOSING_NAME_BYTES_MAX {
                *count += 1;
                named.push((id, &**session, handed.position));
            } else {
                is_truncated = true;
            }
        }
        message::encode_closing(notice, &named, is_truncated)
    }
}
