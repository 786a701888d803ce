//! Remembers the latest events that end questions, so that a late or repeated request does not open one.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};

use super::rules::{EventRole, given, named_ids, run_of};
use crate::relay::buffer::agent_hash;
use crate::relay::event::{Attribute, Event, Position};

/// The endings that one owner remembers. The oldest are forgotten first.
const ENDINGS_MAX: usize = 1024;

/// What has ended within a session.
#[derive(Clone, Copy, Hash)]
enum Ended<'a> {
    Question(&'a str),
    Run(&'a str),
    Session,
    /// The wait of a question that named no call, by the call with this [`call_key`].
    Wait(u64),
}

#[derive(Debug)]
struct Ending {
    /// The hash of the session's name.
    session: u64,
    /// The hash of an [`Ended`].
    what: u64,
    at: Option<Position>,
}

/// Returns a hash of a tool event's id that is the same in every process.
pub(super) fn call_key(id: &str) -> u64 {
    agent_hash(id)
}

#[derive(Debug, Default)]
pub(super) struct RecentEndings {
    hasher: RandomState,
    entries: VecDeque<Ending>,
}

impl RecentEndings {
    /// Remembers what an event ends, if anything.
    pub(super) fn record(&mut self, event: &Event<'_>, role: EventRole) {
        match role {
            EventRole::Outcome => named_ids(event).for_each(|id| self.push(event, Ended::Question(id))),
            EventRole::RunEnd => self.push(event, Ended::Run(run_of(event))),
            EventRole::SessionEnd => self.push(event, Ended::Session),
            EventRole::Request | EventRole::Other => {}
        }
    }

    /// Returns whether an event at a later position has already ended a request's question.
    pub(super) fn has_ended(&self, request: &Event<'_>) -> bool {
        let ends = [Ended::Question(request.id()), Ended::Run(run_of(request)), Ended::Session];
        self.matching(request, ends).any(|ending| ending.at >= request.position())
    }

    /// Records that a tool event ends a wait. Returns false if an event of the same call has already ended one.
    pub(super) fn spend_call(&mut self, event: &Event<'_>) -> bool {
        let cause = given(event, Attribute::Cause).unwrap_or(event.id());
        let waits = [event.id(), cause].map(|id| Ended::Wait(call_key(id)));
        let is_spent = self.matching(event, waits).next().is_some();
        if !is_spent {
            self.push(event, waits[0]);
        }
        !is_spent
    }

    /// Remembers a call that ended a wait before a restart.
    pub(super) fn restore_call(&mut self, session: &str, key: u64) {
        self.push_at(Some(session), None, Ended::Wait(key));
    }

    pub(super) fn forget(&mut self, session: &str) {
        let session = self.hasher.hash_one(Some(session));
        self.entries.retain(|ending| ending.session != session);
    }

    fn push(&mut self, event: &Event<'_>, what: Ended<'_>) {
        self.push_at(event.session(), event.position(), what);
    }

    fn push_at(&mut self, session: Option<&str>, at: Option<Position>, what: Ended<'_>) {
        if self.entries.len() == ENDINGS_MAX {
            self.entries.pop_front();
        }
        let session = self.hasher.hash_one(session);
        self.entries.push_back(Ending { session, what: self.hasher.hash_one(what), at });
    }

    fn matching<const N: usize>(&self, event: &Event<'_>, wanted: [Ended<'_>; N]) -> impl Iterator<Item = &Ending> {
        let session = self.hasher.hash_one(event.session());
        let wanted = wanted.map(|what| self.hasher.hash_one(what));
        self.entries.iter().filter(move |ending| ending.session == session && wanted.contains(&ending.what))
    }
}
