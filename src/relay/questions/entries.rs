//! Holds one owner's questions, with indexes by session and by principal.
//!
//! Invariant: each question is listed under its session and its principal, and neither has an entry without questions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::closing_rules::Question;
use super::unclaimed_sessions::{SessionClaim, UnclaimedEntry, UnclaimedSessions};
use crate::base::filter_buckets::shrink_if_sparse;
use crate::base::memory_footprint;

/// The memory of a question's entries in the tables, if it is the only one of its session and of its principal.
const ENTRY_BYTES: usize = 1 << 10;
/// The number of counters in [`QuestionEntries::buckets`] is 2 to this power.
const BUCKET_BITS: u32 = 12;
/// The value of [`WaitingSession::claimed_until`] while a connection claims the session.
const CLAIMED: u64 = u64::MAX;

#[derive(Debug, Default)]
struct WaitingSession {
    /// The arrival numbers of its questions, in ascending order.
    arrivals: Vec<u64>,
    /// The key of the client that claimed it last.
    client: Option<Arc<str>>,
    unclaimed: Option<UnclaimedEntry>,
    /// [`CLAIMED`], or the arrival number of the table's newest question when the last claim ended, or 0.
    claimed_until: u64,
}

impl WaitingSession {
    /// Returns a question's entry in [`PrincipalShare::drop_order`].
    fn drop_key(&self, arrival: u64) -> (u64, u64) {
        (arrival.max(self.claimed_until), arrival)
    }
}

#[derive(Debug, Default)]
struct PrincipalShare {
    /// The questions, by how long they have been unclaimed. An agent that is only reconnecting is therefore not first.
    drop_order: BTreeSet<(u64, u64)>,
    /// The deadline and the arrival number of each question that expires.
    deadlines: BTreeSet<(u64, u64)>,
    bytes: usize,
}

/// Questions by the arrival number of their request.
#[derive(Debug, Default)]
pub(super) struct QuestionEntries {
    by_arrival: BTreeMap<u64, Question>,
    sessions: HashMap<Arc<str>, WaitingSession>,
    /// The number of `sessions` for each value of [`session_name_bucket`]. It spares most events the keyed hash of `sessions`.
    buckets: Vec<u32>,
    shares: HashMap<u64, PrincipalShare>,
    bytes: usize,
}

impl QuestionEntries {
    /// Returns false only if the session has no question.
    #[inline]
    pub(super) fn may_have_questions(&self, session: &str) -> bool {
        !self.sessions.is_empty() && self.buckets[session_name_bucket(session)] > 0
    }

    pub(super) fn questions_by_arrival(&self) -> &BTreeMap<u64, Question> {
        &self.by_arrival
    }

    /// Returns a session's questions, oldest first.
    pub(super) fn for_session(&self, session: &str) -> impl Iterator<Item = (u64, &Question)> {
        let arrivals = self.sessions.get(session).map(|waiting| &waiting.arrivals);
        arrivals.into_iter().flatten().map(|arrival| (*arrival, &self.by_arrival[arrival]))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn bytes_used_by_publisher(&self, publisher: u64) -> usize {
        self.shares.get(&publisher).map_or(0, |share| share.bytes)
    }

    /// Returns the question that a principal loses first: one that has expired, or else the first in its drop order.
    /// The question `newest` is spared, because the table learns of its session's claim only later.
    pub(super) fn first_question_to_drop(&self, publisher: u64, now_ms: u64, newest: u64) -> Option<u64> {
        let share = self.shares.get(&publisher)?;
        let expired = share.deadlines.first().filter(|(deadline, _)| *deadline <= now_ms);
        let next = share.drop_order.iter().find(|(_, arrival)| *arrival != newest);
        expired.or(next).map(|(_, arrival)| *arrival)
    }

    /// Returns whether a session has questions and a connection claims it.
    pub(super) fn is_claimed(&self, session: &str) -> bool {
        self.sessions.get(session).is_some_and(|waiting| waiting.claimed_until == CLAIMED)
    }

    /// Moves a session's questions in the drop order if a claim has begun or ended. Returns whether it did.
    pub(super) fn set_claimed(&mut self, session: &str, is_claimed: bool) -> bool {
        let Some(waiting) = self.sessions.get_mut(session) else { return false };
        if is_claimed == (waiting.claimed_until == CLAIMED) {
            return false;
        }

        let old_keys: Vec<_> = waiting.arrivals.iter().map(|arrival| waiting.drop_key(*arrival)).collect();
        let newest = self.by_arrival.last_key_value().map_or(0, |(arrival, _)| *arrival);
        waiting.claimed_until = if is_claimed { CLAIMED } else { newest };

        for old_key @ (_, arrival) in old_keys {
            if let Some(share) = self.shares.get_mut(&self.by_arrival[&arrival].publisher) {
                share.drop_order.remove(&old_key);
                share.drop_order.insert(waiting.drop_key(arrival));
            }
        }
        true
    }

    /// Lowers [`Question::aged_out_ms`] of the questions up to an arrival number. Returns whether any has changed.
    pub(super) fn limit_age_up_to_arrival(&mut self, arrival: u64, aged_out_ms: u64) -> bool {
        let mut is_changed = false;
        for (_, question) in self.by_arrival.range_mut(..=arrival) {
            if question.aged_out_ms.is_none_or(|known| known > aged_out_ms) {
                question.aged_out_ms = Some(aged_out_ms);
                is_changed = true;
            }
        }
        is_changed
    }

    /// Returns the key of the client that last claimed a session with questions.
    pub(super) fn last_claimant(&self, session: &str) -> Option<&Arc<str>> {
        self.sessions.get(session)?.client.as_ref()
    }

    /// Updates the claim on a session, if that has questions. Returns its client's key if that has changed.
    pub(super) fn set_claim(
        &mut self,
        session: &str,
        claim: SessionClaim<'_>,
        list: &UnclaimedSessions,
    ) -> Option<Arc<str>> {
        let waiting = self.sessions.get_mut(session)?;
        let new = claim.client.filter(|client| waiting.client.as_deref() != Some(client)).map(Arc::from);
        waiting.client = new.clone().or(waiting.client.take());
        // The earlier entry must go first, because it may equal the next.
        waiting.unclaimed = None;
        if let Some(client) = &waiting.client
            && !claim.is_held
        {
            waiting.unclaimed = Some(list.add(client, session));
        }
        new
    }

    /// Records when a question was first found to have expired.
    pub(super) fn mark_expired(&mut self, now_ms: u64) {
        for question in self.by_arrival.values_mut().filter(|question| question.has_expired(now_ms)) {
            question.expired_ms.get_or_insert(now_ms);
        }
    }

    /// Adds a question, or replaces the one with the same arrival number by its next stage.
    pub(super) fn insert(&mut self, arrival: u64, question: Question) {
        let session = question.request_event().session().unwrap_or_default();
        if !self.sessions.contains_key(session) {
            self.buckets.resize(1 << BUCKET_BITS, 0);
            self.buckets[session_name_bucket(session)] += 1;
        }
        let waiting = self.sessions.entry(session.into()).or_default();
        if let Err(index) = waiting.arrivals.binary_search(&arrival) {
            waiting.arrivals.insert(index, arrival);
        }
        let share = self.shares.entry(question.publisher).or_default();
        share.drop_order.insert(waiting.drop_key(arrival));
        let deadline = question.deadline_ms;
        let added = question_bytes(&question);
        let earlier = self.by_arrival.insert(arrival, question);
        if let Some(deadline) = earlier.as_ref().and_then(|earlier| earlier.deadline_ms) {
            share.deadlines.remove(&(deadline, arrival));
        }
        share.deadlines.extend(deadline.map(|deadline| (deadline, arrival)));
        let replaced = earlier.as_ref().map_or(0, question_bytes);
        share.bytes = share.bytes + added - replaced;
        self.bytes = self.bytes + added - replaced;
    }

    pub(super) fn remove(&mut self, arrival: u64) -> Option<Question> {
        let question = self.by_arrival.remove(&arrival)?;
        let bytes = question_bytes(&question);
        self.bytes -= bytes;
        let session = question.request_event().session().unwrap_or_default();
        let waiting = self.sessions.get_mut(session)?;
        let share = self.shares.get_mut(&question.publisher)?;
        share.bytes -= bytes;
        share.drop_order.remove(&waiting.drop_key(arrival));
        share.deadlines.remove(&(question.deadline_ms.unwrap_or(0), arrival));
        if share.drop_order.is_empty() {
            self.shares.remove(&question.publisher);
            shrink_if_sparse(&mut self.shares);
        }
        waiting.arrivals.retain(|other| *other != arrival);
        if waiting.arrivals.is_empty() {
            self.sessions.remove(session);
            shrink_if_sparse(&mut self.sessions);
            self.buckets[session_name_bucket(session)] -= 1;
        }
        Some(question)
    }
}

/// Returns the memory that a question takes in the table.
pub(super) fn question_bytes(question: &Question) -> usize {
    let name = memory_footprint::arc_str_bytes(question.request_event().session().map_or(0, str::len));
    ENTRY_BYTES + question.events.weight() + question.prompt_start.len() + 2 * name
}

/// Hashes a name's length and both of its ends. A collision costs only a lookup, so the hash needs no key.
#[inline]
fn session_name_bucket(session: &str) -> usize {
    const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
    let name = session.as_bytes();
    let ends = match name.first_chunk().zip(name.last_chunk()) {
        Some((first, last)) => u64::from_le_bytes(*first).wrapping_mul(SPREAD) ^ u64::from_be_bytes(*last),
        None => name.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    };
    (ends.wrapping_add(name.len() as u64).wrapping_mul(SPREAD) >> (u64::BITS - BUCKET_BITS)) as usize
}
