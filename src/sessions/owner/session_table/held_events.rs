//! The end of a session's log that streams may not read yet (protocol §5).
//!
//! A tracked event is sent only after its commit, and the events after it wait too, to keep the log's order. Streams
//! read the log up to the first held event, and `routing/live_streams.rs` sends the held ones when the commit has finished.
//! The tasks of work queues do not follow the log, so they hold nothing back. A large event for many sessions is also
//! held until its session gets an output turn (`output_turns.rs`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};

use super::SessionTable;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{AttemptStamp, SessionEvent};
use crate::sessions::mail::SessionRef;
use crate::sessions::waiting_events::WaitingMark;

/// The copies of held events may take a core's session memory divided by this number. Streams read any further held
/// events from the log.
const COPIES_DIVISOR: usize = 8;
/// The memory that each session needs to hold a shared copy, including the unused capacity of its queue.
const ENTRY_BYTES: usize = 128;

/// How a logged event is sent to live streams.
#[derive(Debug)]
pub(crate) struct LoggedDelivery {
    pub(crate) sequence: u64,
    pub(crate) mode: DeliveryMode,
    /// The numbers of the subscriptions that track it.
    pub(crate) subscriptions: Vec<u32>,
    /// Whether the rows of its pending deliveries already count the first attempt.
    pub(crate) is_attempt_stored: bool,
    /// Its first attempt, if that began while it was held.
    pub(crate) attempt: Option<AttemptStamp>,
    /// Whether it must wait while the output window is full.
    pub(crate) is_paced: bool,
}

impl LoggedDelivery {
    pub(crate) const fn untracked(sequence: u64) -> Self {
        Self {
            sequence,
            mode: DeliveryMode::BestEffort,
            subscriptions: Vec::new(),
            is_attempt_stored: false,
            attempt: None,
            is_paced: false,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct HeldEvents {
    /// In log order. An entry without a copy also stands for the untracked events that directly follow it.
    entries: VecDeque<(LoggedDelivery, Option<Arc<SessionEvent>>)>,
    /// The sequences in the log whose commit failed. No stream gets them.
    withdrawn: BTreeSet<u64>,
}

impl HeldEvents {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the first held event, and its copy if one was kept.
    pub(crate) fn first_held_event(&self) -> Option<(&LoggedDelivery, Option<&SessionEvent>)> {
        self.entries.front().map(|(delivery, copy)| (delivery, copy.as_deref()))
    }

    /// Returns the held event with this sequence, if a copy was kept.
    pub(crate) fn get_mut(&mut self, sequence: u64) -> Option<(&mut LoggedDelivery, &SessionEvent)> {
        let index = self.entries.binary_search_by_key(&sequence, |(delivery, _)| delivery.sequence).ok()?;
        let (delivery, copy) = &mut self.entries[index];
        Some((delivery, copy.as_deref()?))
    }

    pub(crate) fn mark_commit_failed(&mut self, sequence: u64) {
        self.withdrawn.insert(sequence);
    }

    pub(crate) fn has_commit_failed(&self, sequence: u64) -> bool {
        self.withdrawn.contains(&sequence)
    }

    /// Frees unused memory, and forgets the withdrawn events below `first`, which have left the log.
    pub(crate) fn shrink_and_forget_before(&mut self, first: u64) {
        while self.withdrawn.first().is_some_and(|sequence| *sequence < first) {
            self.withdrawn.pop_first();
        }
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }
}

/// Counts the memory of one core's held events. Sessions that hold the same event share one copy.
#[derive(Debug, Default)]
pub(super) struct HeldCopies {
    /// How many sessions hold the copy at each address.
    holders: BTreeMap<usize, usize>,
    /// The copies that may wait for an output turn, by address.
    marks: BTreeMap<usize, WaitingMark>,
    bytes: usize,
}

impl HeldCopies {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    fn contains(&self, copy: &Arc<SessionEvent>) -> bool {
        self.holders.contains_key(&Arc::as_ptr(copy).addr())
    }

    fn add_holder(&mut self, copy: &Arc<SessionEvent>) {
        let holders = self.holders.entry(Arc::as_ptr(copy).addr()).or_default();
        *holders += 1;
        self.bytes += ENTRY_BYTES;
        if *holders == 1 {
            self.bytes += copy.weight();
        }
    }

    fn remove_holder(&mut self, copy: &Arc<SessionEvent>) {
        let Entry::Occupied(mut holders) = self.holders.entry(Arc::as_ptr(copy).addr()) else { return };
        *holders.get_mut() -= 1;
        self.bytes -= ENTRY_BYTES;
        if *holders.get() == 0 {
            self.marks.remove(holders.key());
            holders.remove();
            self.bytes -= copy.weight();
        }
    }
}

impl SessionTable {
    fn held_bytes_max(&self) -> usize {
        self.shared.limits.session_bytes_max / self.shared.owners.cores() / COPIES_DIVISOR
    }

    /// Returns the limit for the copies of paced events: an eighth of the core's session memory, plus `AEP_MAX_BODY` so
    /// that the largest event fits. At this limit, sessions get their turns without waiting for slow streams.
    pub(crate) fn paced_held_bytes_max(&self) -> usize {
        self.held_bytes_max() + self.shared.limits.body_bytes_max
    }

    /// Returns the memory of the held events, or 0 if all of them wait only for a commit.
    pub(crate) fn held_bytes_awaiting_turns(&self) -> usize {
        if self.has_sessions_awaiting_turn() { self.held.bytes() } else { 0 }
    }

    /// Keeps an event that has just been logged from the streams, until [`Self::take_held_event`]. `copy` is the copy
    /// that sessions share, which is made when the first one needs it.
    pub(crate) fn hold_event_back_from_streams(
        &mut self,
        of: SessionRef,
        event: &SessionEvent,
        copy: &OnceLock<Arc<SessionEvent>>,
        delivery: LoggedDelivery,
    ) {
        let bytes_max = if delivery.is_paced { self.paced_held_bytes_max() } else { self.held_bytes_max() };
        // The log may lose the event during a wait for turns, so backpressure bounds the copies then (`owner/pacing.rs`).
        let keeps_copy = self.held.bytes() < bytes_max
            || self.has_sessions_awaiting_turn()
            || copy.get().is_some_and(|copy| self.held.contains(copy));

        let Some(session) = self.sessions.get_mut(of) else { return };
        let may_await_turn = delivery.is_paced || session.awaits_output_turn();
        let entries = &mut session.held.entries;
        if keeps_copy && !session.viewers.is_empty() {
            let copy = copy.get_or_init(|| Arc::new(event.clone_with_empty_receipt()));
            self.held.add_holder(copy);
            if may_await_turn {
                let mark = || self.shared.waiting_events.mark(session.tenant.as_deref(), event);
                self.held.marks.entry(Arc::as_ptr(copy).addr()).or_insert_with(mark);
            }
            entries.push_back((delivery, Some(Arc::clone(copy))));
        } else if delivery.mode.is_tracked() || entries.back().is_none_or(|(_, copy)| copy.is_some()) {
            entries.push_back((delivery, None));
        }
    }

    /// Makes a session's first held event readable. Returns it if a copy was kept.
    pub(crate) fn take_held_event(&mut self, of: SessionRef) -> Option<(LoggedDelivery, Arc<SessionEvent>)> {
        let (delivery, copy) = self.sessions.get_mut(of)?.held.entries.pop_front()?;
        let copy = copy?;
        self.held.remove_holder(&copy);
        Some((delivery, copy))
    }
}
