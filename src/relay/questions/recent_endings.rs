//! Remembers the latest events that end questions, so that a late or repeated request does not open one.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::closing_rules::{EventRole, event_run_id, non_empty_attribute, referenced_question_ids};
use crate::protocol::core_ownership::cluster_session_hash;
use crate::relay::buffer::agent_hash;
use crate::relay::event::{Attribute, Event, Position};

/// The endings that one owner remembers. The oldest are forgotten first.
const ENDINGS_MAX: usize = 1024;

/// What has ended within a session.
#[derive(Clone, Copy)]
enum EndedItem<'a> {
    Question(&'a str),
    Run(&'a str),
    Session,
    /// The wait of a question that named no call, by the call with this [`hash_tool_call_id`].
    Wait(u64),
}

impl EndedItem<'_> {
    /// Returns a hash that is the same in every process.
    fn hash(self) -> u64 {
        let (kind, number, text) = match self {
            Self::Question(id) => (0, 0, id),
            Self::Run(id) => (1, 0, id),
            Self::Session => (2, 0, ""),
            Self::Wait(call) => (3, call, ""),
        };
        SipHasher13::new_with_keys(kind, number).hash(text.as_bytes())
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct EndingRecord {
    /// The hash of the session's name.
    session: u64,
    /// The hash of an [`EndedItem`].
    what: u64,
    at: Option<Position>,
}

/// Returns a hash of a tool event's id that is the same in every process.
pub(super) fn hash_tool_call_id(id: &str) -> u64 {
    agent_hash(id)
}

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(super) struct RecentEndings {
    entries: VecDeque<EndingRecord>,
}

impl RecentEndings {
    /// Remembers what an event ends, if anything.
    pub(super) fn record_if_ending_event(&mut self, event: &Event<'_>, role: EventRole) {
        match role {
            EventRole::Outcome => {
                referenced_question_ids(event).for_each(|id| self.push_ending_for_event(event, EndedItem::Question(id)))
            }
            EventRole::RunEnd => self.push_ending_for_event(event, EndedItem::Run(event_run_id(event))),
            EventRole::SessionEnd => self.push_ending_for_event(event, EndedItem::Session),
            EventRole::Request | EventRole::Dismissal | EventRole::Other => {}
        }
    }

    /// Remembers that a request was dismissed. A request with the same id at a later position is a new question.
    pub(super) fn record_dismissed_request(&mut self, request: &Event<'_>) {
        self.push_ending_for_event(request, EndedItem::Question(request.id()));
    }

    /// Returns whether an event at a later position has already ended a request's question.
    pub(super) fn has_question_already_ended(&self, request: &Event<'_>) -> bool {
        let ends = [EndedItem::Question(request.id()), EndedItem::Run(event_run_id(request)), EndedItem::Session];
        self.find_matching_endings(request, ends).any(|ending| ending.at >= request.position())
    }

    /// Records that a tool event ends a wait. Returns false if an event of the same call has already ended one.
    pub(super) fn record_wait_ending_tool_call(&mut self, event: &Event<'_>) -> bool {
        let cause = non_empty_attribute(event, Attribute::Cause).unwrap_or(event.id());
        let waits = [event.id(), cause].map(|id| EndedItem::Wait(hash_tool_call_id(id)));
        let is_spent = self.find_matching_endings(event, waits).next().is_some();
        if !is_spent {
            self.push_ending_for_event(event, waits[0]);
        }
        !is_spent
    }

    /// Remembers a call that ended a wait before a restart.
    pub(super) fn restore_wait_ending_tool_call(&mut self, session: &str, key: u64) {
        self.push_ending_at_position(Some(session), None, EndedItem::Wait(key));
    }

    /// Collects the latest endings of several owners, for the sessions whose hash passes `is_wanted`.
    pub(super) fn merged<'a>(all: impl Iterator<Item = &'a Self>, is_wanted: impl Fn(u64) -> bool) -> Self {
        let with_age = all.flat_map(|endings| endings.entries.iter().rev().enumerate());
        let mut wanted: Vec<_> = with_age.filter(|(_, ending)| is_wanted(ending.session)).collect();
        wanted.sort_by_key(|(age, _)| *age);

        Self { entries: wanted.into_iter().take(ENDINGS_MAX).rev().map(|(_, ending)| ending.clone()).collect() }
    }

    pub(super) fn remove_session(&mut self, session: &str) {
        let session = cluster_session_hash(session);
        self.entries.retain(|ending| ending.session != session);
    }

    fn push_ending_for_event(&mut self, event: &Event<'_>, what: EndedItem<'_>) {
        self.push_ending_at_position(event.session(), event.position(), what);
    }

    fn push_ending_at_position(&mut self, session: Option<&str>, at: Option<Position>, what: EndedItem<'_>) {
        if self.entries.len() == ENDINGS_MAX {
            self.entries.pop_front();
        }
        let session = session.map_or(0, cluster_session_hash);
        self.entries.push_back(EndingRecord { session, what: what.hash(), at });
    }

    fn find_matching_endings<const N: usize>(
        &self,
        event: &Event<'_>,
        wanted: [EndedItem<'_>; N],
    ) -> impl Iterator<Item = &EndingRecord> {
        let session = event.session().map_or(0, cluster_session_hash);
        let wanted = wanted.map(EndedItem::hash);
        self.entries.iter().filter(move |ending| ending.session == session && wanted.contains(&ending.what))
    }
}
