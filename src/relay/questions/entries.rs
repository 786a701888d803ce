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

#[derive(Debug, Default)]
struct WaitingSession {
    /// The arrival numbers of its questions, in ascending order.
    arrivals: Vec<u64>,
    /// The key of the client that claimed it last.
    client: Option<Arc<str>>,
    unclaimed: Option<UnclaimedEntry>,
}

#[derive(Debug, Default)]
struct PrincipalShare {
    arrivals: BTreeSet<u64>,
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

    /// Returns the question that a principal loses first: one that has expired, or else its oldest.
    pub(super) fn first_question_to_drop(&self, publisher: u64, now_ms: u64) -> Option<u64> {
        let share = self.shares.get(&publisher)?;
        let expired = share.deadlines.first().filter(|(deadline, _)| *deadline <= now_ms);
        expired.map(|(_, arrival)| arrival).or(share.arrivals.first()).copied()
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
        waiting.unclaimed = waiting.client.as_ref().filter(|_| !claim.is_held).map(|client| list.add(client, session));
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
        let arrivals = &mut self.sessions.entry(session.into()).or_default().arrivals;
        if let Err(index) = arrivals.binary_search(&arrival) {
            arrivals.insert(index, arrival);
        }
        let share = self.shares.entry(question.publisher).or_default();
        share.arrivals.insert(arrival);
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
        let share = self.shares.get_mut(&question.publisher)?;
        share.bytes -= bytes;
        share.arrivals.remove(&arrival);
        share.deadlines.remove(&(question.deadline_ms.unwrap_or(0), arrival));
        if share.arrivals.is_empty() {
            self.shares.remove(&question.publisher);
            shrink_if_sparse(&mut self.shares);
        }
        let session = question.request_event().session().unwrap_or_default();
        let waiting = self.sessions.get_mut(session)?;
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
