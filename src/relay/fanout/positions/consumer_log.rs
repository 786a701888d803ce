//! The position log of a WebSocket with per-event delivery.
//!
//! `log` follows the frames pushed to this consumer alone. When the consumer stops being a class member, its positions
//! are copied from the class's log: those already sent into `log`, and those still queued into `carried`.
//!
//! Invariants: entries of `log` up to `carried_at` are older than those of `carried`, and later entries are newer.
//! `pushed` starts at 1, because positions adopted before the first push need an offset above 0.

use std::sync::Arc;

use crate::relay::event::Position;
use crate::relay::fanout::positions::log::LogOrder;
use crate::relay::fanout::positions::log::PositionLog;
use crate::relay::fanout::positions::{OWN_MARK, PositionKey, PositionSource, SentOffsets};
use crate::relay::mail::SubRef;

#[derive(Debug)]
pub(crate) struct ConsumerPositionLog {
    /// The current offset in the stream that `log` follows.
    pushed: u64,
    log: PositionLog<PositionKey>,
    /// Uses the offsets of the class's stream.
    carried: PositionLog<PositionKey>,
    /// The value of `pushed` when `carried` was filled.
    carried_at: u64,
    counted: usize,
    sessions_max: usize,
    /// Whether a class's log had dropped positions before they were copied.
    has_incomplete_copy: bool,
}

impl ConsumerPositionLog {
    /// Creates an empty log for `sessions_max` sessions across all subscriptions.
    #[must_use]
    pub(crate) fn new(sessions_max: usize) -> Self {
        let log = PositionLog::new(sessions_max);
        let carried = PositionLog::new(sessions_max);
        Self { pushed: 1, log, carried, carried_at: 0, counted: 0, sessions_max, has_incomplete_copy: false }
    }

    /// Advances the offset for a push of `len` bytes, and returns the mark for its queue entry.
    pub(crate) fn advance_offset_for_push(&mut self, len: u32) -> u64 {
        self.pushed += u64::from(len);
        OWN_MARK | self.pushed
    }

    /// Undoes [`ConsumerPositionLog::advance_offset_for_push`] after a failed push.
    pub(crate) fn undo_offset_for_failed_push(&mut self, len: u32) {
        self.pushed -= u64::from(len);
    }

    /// Records that the last `len` bytes counted are the frame of an event for each of `subs`.
    pub(crate) fn record_position(
        &mut self,
        subs: impl Iterator<Item = SubRef>,
        len: u32,
        name: &Arc<str>,
        position: Position,
    ) {
        for sub in subs {
            self.log.push(self.pushed - u64::from(len)..self.pushed, (sub, Arc::clone(name)), position);
        }
    }

    /// Compacts the log if that is due. All logged frames must have been pushed, and at most `queued` bytes be unsent.
    /// Returns the memory used before and after.
    pub(crate) fn compact(&mut self, queued: impl FnOnce() -> usize) -> (usize, usize) {
        if self.log.needs_compaction(1) {
            // Queued bytes from other sources only make the log keep more records than needed.
            self.log.compact(self.pushed.saturating_sub(queued() as u64));
        }
        let now = self.log.footprint() + self.carried.footprint();
        (std::mem::replace(&mut self.counted, now), now)
    }

    #[must_use]
    pub(crate) fn charged_bytes(&self) -> usize {
        self.counted
    }

    /// Copies the positions of `sub`, which was a member from the offset `joined` to `before`, from its class's log.
    /// `sent` separates the sent frames from the queued ones.
    pub(crate) fn copy_from_class_log(
        &mut self,
        sub: SubRef,
        class: &PositionLog<Arc<str>>,
        joined: u64,
        before: u64,
        sent: SentOffsets,
    ) {
        self.has_incomplete_copy |= class.may_lack_keys_after(joined);
        let sent_to = before.min(sent.class);
        // Adopt before any own frames that are still queued, or the sent positions would count as unsent.
        let adopted_at = self.pushed.min(sent.own);
        self.merge_positions_from_class_log();
        let of_class = class.sent_positions(joined, sent_to).into_iter();
        self.log.import_sent_positions(adopted_at, of_class.map(|(session, at)| ((sub, session), at)));
        self.carried_at = self.pushed;
        // Queued frames from an earlier membership may put `sent_to` below `joined`.
        let queued = class.unsent_records(sent_to.max(joined)).take_while(|(frame, ..)| frame.end <= before);
        for (frame, session, position) in queued {
            self.carried.push(frame, (sub, Arc::clone(session)), position);
        }
    }

    /// Merges `carried` into `log`. The consumer has been a member since, so both are fully sent and older than what
    /// follows.
    fn merge_positions_from_class_log(&mut self) {
        self.log.compact(u64::MAX);
        let carried = std::mem::replace(&mut self.carried, PositionLog::new(self.sessions_max));
        self.log.import_sent_positions(self.carried_at, carried.sent_positions(0, u64::MAX));
    }

    pub(super) fn may_lack_sessions(&self) -> bool {
        self.has_incomplete_copy || self.log.may_lack_keys_after(0)
    }

    /// Passes the latest positions sent up to the offsets `to` to `visit`.
    pub(super) fn visit_sent_positions(
        &self,
        to: SentOffsets,
        visit: &mut dyn FnMut(PositionKey, PositionSource, (LogOrder, Position)),
    ) {
        for (key, at) in self.log.sent_positions(0, to.own) {
            let rank = if at.0.end <= self.carried_at { PositionSource::Before } else { PositionSource::Own };
            visit(key, rank, at);
        }
        for (key, at) in self.carried.sent_positions(0, to.class) {
            visit(key, PositionSource::Carried, at);
        }
    }
}
