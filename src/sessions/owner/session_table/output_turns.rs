//! Makes sessions take turns at sending large events while the output window (`output_window.rs`) is full.
//!
//! A session that finds no room joins a FIFO queue. Its new events are then held (`held_events.rs`), and its reads of the
//! log wait as they do for the database. No attempt begins before its event is sent, and other sessions continue.
//!
//! Sessions whose copies all fit in the free write queues (`core_output.rs`) get their turns at once.
//!
//! Invariant: a session is in `waiting` exactly while its `wait_clock` runs, unless it has been removed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::SessionTable;
use crate::base::time::{Deadline, Now};
use crate::engine::service::CoreId;
use crate::limits::{HEAVY_BYTES, READING_TIME};
use crate::protocol::core_ownership::CoreMask;
use crate::sessions::event::SessionEvent;
use crate::sessions::mail::SessionRef;
use crate::sessions::output_window::LARGE_BYTES;

/// A turn ends with the event that reaches this many bytes.
const TURN_BYTES: usize = 64 << 10;

/// Returns whether the copies of a new event for this core's `subscriptions` must fit in the output window.
/// Backpressure on publishers is enough if the further copies take less than [`HEAVY_BYTES`].
pub(crate) fn needs_pacing(event: &SessionEvent, subscriptions: usize) -> bool {
    let bytes = event.json().len();
    bytes >= LARGE_BYTES && bytes * subscriptions.saturating_sub(1) >= HEAVY_BYTES
}

/// A session's permission to send ahead of the queue.
#[derive(Debug)]
struct OutputTurn {
    /// The room that is set aside for it.
    bytes: usize,
    /// A stalled database must not keep that room from other sessions.
    expires_at: Deadline,
    room: TurnRoom,
}

/// The memory that a turn uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TurnRoom {
    /// The output window, which leaves a margin for the turn's last event to exceed it.
    Window,
    /// A claim beyond the window, which the turn must not exceed.
    Claim,
}

#[derive(Debug, Default)]
pub(super) struct OutputTurns {
    /// Each session with the size of the event that it waits to send.
    waiting: VecDeque<(SessionRef, usize)>,
    /// The sessions at the front of `waiting` whose event could be evicted before an ordinary turn.
    urgent: BTreeSet<SessionRef>,
    running: BTreeMap<SessionRef, OutputTurn>,
    /// The bytes of `running`, and those that were admitted but not sent yet. The window counts neither.
    reserved_bytes: usize,
    /// The cores and bytes that the turns of the last iteration have claimed.
    claims: Vec<(CoreMask, usize)>,
}

impl SessionTable {
    pub(crate) fn has_output_room(&self) -> bool {
        // Every other core may be about to send as much as this one.
        self.turns.reserved_bytes * self.shared.owners.cores() < self.shared.output_window.free_bytes()
    }

    pub(crate) fn has_sessions_awaiting_turn(&self) -> bool {
        !self.turns.waiting.is_empty()
    }

    pub(crate) fn has_output_turn(&self, of: SessionRef) -> bool {
        self.turns.running.contains_key(&of)
    }

    /// Returns whether a session may send `bytes` now. Otherwise it is queued for a turn.
    pub(crate) fn admit_output(&mut self, of: SessionRef, bytes: usize, now: Now) -> bool {
        if self.turns.running.get(&of).is_some_and(|turn| turn.room == TurnRoom::Claim && bytes > turn.bytes) {
            self.turns.running.remove(&of);
        }

        if let Some(turn) = self.turns.running.get_mut(&of) {
            self.turns.reserved_bytes += bytes.saturating_sub(turn.bytes);
            turn.bytes = turn.bytes.saturating_sub(bytes);
            if turn.bytes == 0 {
                self.turns.running.remove(&of);
            }
            return true;
        }

        let has_room = !self.has_sessions_awaiting_turn() && self.has_output_room();
        if has_room || self.fits_in_output_reserve(of, bytes) {
            self.turns.reserved_bytes += bytes;
            return true;
        }

        if let Some(session) = self.sessions.get_mut(of)
            && !session.awaits_output_turn()
        {
            session.wait_clock.start(now);
            self.turns.waiting.push_back((of, bytes));
        }
        false
    }

    /// Returns whether an event may pass the waiting sessions, so that slow readers of a huge event do not stall the
    /// ordinary tasks of unrelated sessions.
    fn fits_in_output_reserve(&self, of: SessionRef, bytes: usize) -> bool {
        let reserved_bytes = self.turns.reserved_bytes * self.shared.owners.cores();
        let window = &self.shared.output_window;
        let Some(session) = self.get(of).filter(|session| bytes <= TURN_BYTES && !session.awaits_output_turn()) else {
            return false;
        };

        reserved_bytes < window.free_bytes_with_reserve()
            || (self.could_write_queues_hold(bytes)
                && window.by_core().fits_with_reserve(session.viewers.cores(), reserved_bytes + bytes))
    }

    fn could_write_queues_hold(&self, bytes: usize) -> bool {
        let backlog_bytes = self.shared.metrics.sum(|core| core.backlog_bytes.value());
        self.shared.output_window.by_core().could_hold(bytes, backlog_bytes as usize)
    }

    fn queued_bytes_on(&self, core: CoreId) -> usize {
        let metrics = self.shared.metrics.core(usize::from(core.0));
        (metrics.delivery_block_bytes.value() + metrics.backlog_bytes.value()) as usize
    }

    /// Claims memory beyond the window for a turn of `bytes`, if that much could fit for every waiting session.
    pub(crate) fn claim_output(&mut self, of: SessionRef, bytes: usize, now: Now) -> bool {
        if !self.could_write_queues_hold(bytes.saturating_mul(self.turns.waiting.len())) {
            return false;
        }

        // Earlier turns may still wait for the database, and their streams may be on the same cores.
        let bytes = if self.turns.claims.is_empty() { bytes + self.turns.reserved_bytes } else { bytes };
        let cores = self.get(of).map_or(CoreMask::NONE, |session| session.viewers.cores());

        let is_claimed = self.shared.output_window.by_core().try_claim(cores, bytes, |core| self.queued_bytes_on(core));
        if is_claimed {
            self.turns.claims.push((cores, bytes));
            self.shared.output_window.on_claimed(now);
        }
        is_claimed
    }

    /// Releases the claims of the previous iteration, whose texts the window counts by now.
    pub(crate) fn release_output_claims(&mut self) {
        while let Some((cores, bytes)) = self.turns.claims.pop() {
            self.shared.output_window.by_core().release_claim(cores, bytes);
        }
    }

    /// Moves a waiting session ahead of those whose events cannot be lost.
    pub(crate) fn hasten_output_turn(&mut self, of: SessionRef) {
        let OutputTurns { waiting, urgent, .. } = &mut self.turns;
        if !urgent.contains(&of)
            && let Some(index) = waiting.iter().rposition(|(other, _)| *other == of)
            && let Some(entry) = waiting.remove(index)
        {
            waiting.insert(urgent.len(), entry);
            urgent.insert(of);
        }
    }

    /// Does what [`Self::admit_output`] does, for events that go only to live streams.
    pub(crate) fn admit_live_output(&mut self, of: SessionRef, bytes: usize, now: Now) -> bool {
        // An ended session's streams close right after its final event, which therefore cannot wait.
        let may_wait = self.get(of).is_some_and(|session| session.viewers.has_live() && !session.has_ended());
        !may_wait || self.admit_output(of, bytes, now)
    }

    /// Removes the first waiting session if there is room for its turn. Returns it with the turn's size and room.
    pub(crate) fn take_session_for_output_turn(&mut self, now: Now) -> Option<(SessionRef, usize, TurnRoom)> {
        let &(of, bytes) = self.turns.waiting.front()?;
        let bytes = bytes.max(TURN_BYTES);

        // A full owner takes no acks or progress while its leases run out, so it must not wait for slow streams.
        let is_full = self.held.bytes() >= self.paced_held_bytes_max();
        let room = if is_full || self.has_output_room() { TurnRoom::Window } else { TurnRoom::Claim };
        if room == TurnRoom::Claim && !self.claim_output(of, bytes, now) {
            return None;
        }

        self.turns.waiting.pop_front();
        self.turns.urgent.remove(&of);
        if let Some(session) = self.sessions.get_mut(of) {
            session.wait_clock.stop(now);
        }
        Some((of, bytes, room))
    }

    /// Lets a session send `bytes`, unless it already has a turn.
    pub(crate) fn begin_output_turn(&mut self, of: SessionRef, bytes: usize, room: TurnRoom, now: Now) {
        if !self.has_output_turn(of) {
            self.turns.running.insert(of, OutputTurn { bytes, expires_at: now.after(READING_TIME), room });
            self.turns.reserved_bytes += bytes;
        }
    }

    /// Ends the turns that do not wait for the database. Call it after the iteration's text has been flushed.
    pub(crate) fn end_output_turns(&mut self, now: Now) {
        if self.turns.reserved_bytes == 0 {
            return;
        }

        self.turns.running.retain(|of, turn| {
            let is_loading = self.sessions.get(*of).is_some_and(|session| session.fetched.is_coming);
            is_loading && !turn.expires_at.is_due(now)
        });
        self.turns.reserved_bytes = self.turns.running.values().map(|turn| turn.bytes).sum();
    }
}
