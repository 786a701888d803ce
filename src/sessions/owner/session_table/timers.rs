//! Orders a core's sessions by their next timer, and by how long their oldest ready task has waited.
//!
//! Invariant: `due` holds each session at most once, under its `wakes_at`. Unlike a timer wheel, a set keeps no stale
//! entry when a deadline moves.

use std::collections::BTreeSet;

use super::session::OpenSession;
use crate::base::slab::Slab;
use crate::base::time::Deadline;
use crate::limits::Limits;
use crate::sessions::mail::SessionRef;

#[derive(Debug, Default)]
pub(super) struct SessionTimers {
    due: BTreeSet<(Deadline, SessionRef)>,
    /// The sessions with ready tasks, under their `waiting_since_ms`.
    waiting: BTreeSet<(u64, SessionRef)>,
    /// The sessions with work queues whose entries in `due` and `waiting` may be out of date.
    stale: BTreeSet<SessionRef>,
}

impl SessionTimers {
    /// Returns the earliest timer and its session.
    pub(super) fn first(&self) -> Option<(Deadline, SessionRef)> {
        self.due.first().copied()
    }

    pub(super) fn oldest_task_waiting_since_ms(&self) -> Option<u64> {
        self.waiting.first().map(|(since, _)| *since)
    }

    /// Updates the entries of a changed session. A session with work queues waits for [`Self::refresh_stale`].
    #[inline]
    pub(super) fn on_session_changed(&mut self, at: SessionRef, session: &mut OpenSession, limits: &Limits) {
        if session.deliveries.queues().is_empty() {
            self.refresh(at, session, limits);
        } else {
            self.stale.insert(at);
        }
    }

    pub(super) fn refresh_stale(&mut self, sessions: &mut Slab<SessionRef, OpenSession>, limits: &Limits) {
        while let Some(at) = self.stale.pop_first() {
            if let Some(session) = sessions.get_mut(at) {
                self.refresh(at, session, limits);
            }
        }
    }

    #[inline]
    fn refresh(&mut self, at: SessionRef, session: &mut OpenSession, limits: &Limits) {
        let next = session.next_at(limits);
        if next != session.recorded.wakes_at {
            if let Some(before) = std::mem::replace(&mut session.recorded.wakes_at, next) {
                self.due.remove(&(before, at));
            }
            self.due.extend(next.map(|next| (next, at)));
        }

        let since =
            if session.deliveries.queues().is_empty() { None } else { session.deliveries.oldest_queued_since_ms() };
        if since != session.recorded.waiting_since_ms {
            self.waiting.remove(&(std::mem::replace(&mut session.recorded.waiting_since_ms, since).unwrap_or(0), at));
            self.waiting.extend(since.map(|since| (since, at)));
        }
    }

    pub(super) fn remove(&mut self, at: SessionRef, gone: &OpenSession) {
        self.waiting.remove(&(gone.recorded.waiting_since_ms.unwrap_or(0), at));
        if let Some(deadline) = gone.recorded.wakes_at {
            self.due.remove(&(deadline, at));
        }
    }
}
