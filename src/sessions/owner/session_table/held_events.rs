//! The end of a session's log that streams may not read yet (protocol §5).
//!
//! A tracked event is sent only after its commit, and the events after it wait too, to keep the log's order. Streams
//! read the log up to the first held event, and `routing/live_streams.rs` sends the held ones when the commit has finished.
//! The tasks of work queues do not follow the log, so they hold nothing back.

use std::collections::{BTreeSet, VecDeque};

use super::SessionTable;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{AttemptStamp, SessionEvent};
use crate::sessions::mail::SessionRef;

/// The copies of held events may take a core's session memory divided by this number. Streams read any further held
/// events from the log.
const COPIES_DIVISOR: usize = 8;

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
}

impl LoggedDelivery {
    pub(crate) const fn untracked(sequence: u64) -> Self {
        Self {
            sequence,
            mode: DeliveryMode::BestEffort,
            subscriptions: Vec::new(),
            is_attempt_stored: false,
            attempt: None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct HeldEvents {
    /// In log order. An entry without a copy also stands for the untracked events that directly follow it.
    entries: VecDeque<(LoggedDelivery, Option<Box<SessionEvent>>)>,
    /// The sequences in the log whose commit failed. No stream gets them.
    withdrawn: BTreeSet<u64>,
}

impl HeldEvents {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the first held event's sequence, and its copy if one was kept.
    pub(crate) fn first_held_event(&self) -> Option<(u64, Option<&SessionEvent>)> {
        self.entries.front().map(|(delivery, copy)| (delivery.sequence, copy.as_deref()))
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

impl SessionTable {
    /// Keeps an event that has just been logged from the streams, until [`Self::take_held_event`].
    pub(crate) fn hold_event_back_from_streams(
        &mut self,
        of: SessionRef,
        event: &SessionEvent,
        delivery: LoggedDelivery,
    ) {
        let bytes_max = self.shared.limits.session_bytes_max / self.shared.owners.cores() / COPIES_DIVISOR;
        let Some(session) = self.sessions.get_mut(of) else { return };
        let entries = &mut session.held.entries;
        if !session.viewers.is_empty() && self.held_bytes < bytes_max {
            self.held_bytes += event.weight();
            entries.push_back((delivery, Some(Box::new(event.clone_with_empty_receipt()))));
        } else if delivery.mode.is_tracked() || entries.back().is_none_or(|(_, copy)| copy.is_some()) {
            entries.push_back((delivery, None));
        }
    }

    /// Makes a session's first held event readable. Returns it if a copy was kept.
    pub(crate) fn take_held_event(&mut self, of: SessionRef) -> Option<(LoggedDelivery, Box<SessionEvent>)> {
        let (delivery, copy) = self.sessions.get_mut(of)?.held.entries.pop_front()?;
        let copy = copy?;
        self.held_bytes -= copy.weight();
        Some((delivery, copy))
    }
}
