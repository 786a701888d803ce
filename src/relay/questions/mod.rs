//! The table of one owner's open questions (`docs/reference/protocol-activity.md` §12).
//!
//! The table sees every event that its owner orders, and keeps its own copy of each request, so a question outlives its
//! session's buffer. The same table is rebuilt from a snapshot (`snapshot.rs`), from `history.db`
//! (`relay/archive/question_recovery.rs`) or from the NATS stream (`cluster/node/questions.rs`).
//!
//! A principal may fill half of the bytes that the others leave. Beyond that, a new question replaces the principal's own
//! questions, and never those of another. Those that have been unclaimed for longest go first, and then the oldest
//! claimed ones.
//!
//! `history.db` lists the requests that may be open, so a starting relay reads only those and the events that can close
//! them. A clustered relay can copy the tables from another relay. If a store removes a request for size, its question
//! stays until the age limit would have ended it (`store_removals.rs`).

pub(crate) mod closing_rules;
mod dropped_questions;
mod entries;
pub(crate) mod peer_copy;
mod recent_endings;
pub(crate) mod snapshot;
mod store_removals;
#[cfg(test)]
mod tests;
pub(crate) mod unclaimed_sessions;

pub(crate) use crate::store::history::StoreRemoval;

use std::sync::Arc;

use crate::limits::Limits;
use crate::relay::capture::{self, Lowered};
use crate::relay::event::{Batch, Capture, Event, Fingerprinter, Parser};
use crate::relay::filter::grants::GrantList;
use crate::store::history::{QuestionChange, QuestionLoss};
use closing_rules::{EventEffect, EventRole, LOSS_MS, Question, QuestionStage};
use dropped_questions::QuestionLosses;
use entries::{QuestionEntries, question_bytes};
use recent_endings::{RecentEndings, hash_tool_call_id};
use unclaimed_sessions::{SessionClaim, UnclaimedSessions};

/// The tables of all owners together have `AEP_BUFFER_BYTES` divided by this. The memory budget excludes them, because
/// counting them would lower the other limits of existing configurations.
const BUFFER_SHARE: usize = 32;
const TABLE_BYTES_MIN: usize = 128 << 10;
/// An event that exceeds its principal's limit divided by this is kept without its payload.
const EVENT_SHARE: usize = 4;
/// Maximum questions of one session, which limits the work for each of its events. Above it, the oldest is dropped.
const SESSION_QUESTIONS_MAX: usize = 200;
/// Checking an event against this many questions takes about as long as buffering one.
const CHECKS_PER_EVENT: usize = 8;
/// How long an expired question is kept out of sight, because its timeout may still move it to the terminal.
const EXPIRED_MS: u64 = 60 * 60 * 1000;

/// A number of questions, and the earliest readable `time` among them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct QuestionCount {
    pub(crate) count: u64,
    pub(crate) oldest_ms: Option<u64>,
}

impl QuestionCount {
    fn including(self, question: &Question) -> Self {
        let oldest_ms = self.oldest_ms.into_iter().chain(u64::try_from(question.asked_ms).ok()).min();
        Self { count: self.count + 1, oldest_ms }
    }
}

/// The result of [`QuestionTable::remove_expired_and_summarize`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct QuestionSummary {
    pub(crate) open: QuestionCount,
    /// The open questions of claimed sessions that do not wait in a terminal.
    pub(crate) answerable: QuestionCount,
    /// When a question next expires or can be removed.
    pub(crate) next_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum TablePhase {
    /// A snapshot or `history.db` fills the table before the relay runs. No question expires meanwhile.
    Restoring,
    /// Events come in their order of arrival, the latest at this time of day.
    Running { now_ms: u64 },
}

impl TablePhase {
    fn now_ms(self) -> Option<u64> {
        match self {
            Self::Restoring => None,
            Self::Running { now_ms } => Some(now_ms),
        }
    }
}

/// The open questions of one owner's sessions.
#[derive(Debug)]
pub(crate) struct QuestionTable {
    entries: QuestionEntries,
    endings: RecentEndings,
    unclaimed: UnclaimedSessions,
    bytes_max: usize,
    phase: TablePhase,
    /// The questions that events were checked against since [`QuestionTable::take_work_cost_in_events`].
    checks: usize,
    losses: QuestionLosses,
    /// The open questions that were dropped since [`QuestionTable::take_dropped_count`].
    dropped: u64,
    is_changed: bool,
    /// The changes that `history.db` must record. `None` without it.
    journal: Option<Vec<QuestionChange>>,
}

impl QuestionTable {
    pub(crate) fn new(limits: &Limits, cores: usize, unclaimed: UnclaimedSessions) -> Self {
        Self {
            entries: QuestionEntries::default(),
            endings: RecentEndings::default(),
            unclaimed,
            phase: TablePhase::Restoring,
            checks: 0,
            bytes_max: (limits.replay_bytes_max / BUFFER_SHARE / cores).max(TABLE_BYTES_MIN),
            losses: QuestionLosses::default(),
            dropped: 0,
            is_changed: true,
            journal: None,
        }
    }

    /// Raises the table's size to that of a relay whose `AEP_BUFFER_BYTES` is `replay_bytes`.
    pub(crate) fn grow_for_buffer_bytes(&mut self, replay_bytes: usize, cores: usize) {
        self.bytes_max = self.bytes_max.max(replay_bytes / BUFFER_SHARE / cores);
    }

    /// Returns false only if [`QuestionTable::apply_event`] would ignore an event of this session.
    #[inline]
    pub(crate) fn may_be_affected_by(&self, session: &str, event: &Event<'_>) -> bool {
        EventRole::from_event(event) != EventRole::Other || self.entries.may_have_questions(session)
    }

    /// Sets the time of day for the events that follow, which ends a restore.
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        self.phase = TablePhase::Running { now_ms };
    }

    /// Returns the work of applying events since the last call, counted in events.
    #[inline]
    pub(crate) fn take_work_cost_in_events(&mut self) -> usize {
        std::mem::take(&mut self.checks) / CHECKS_PER_EVENT
    }

    /// Applies an event that the principal with the key `publisher` has published.
    pub(crate) fn apply_event(&mut self, event: &Event<'_>, arrival: u64, publisher: u64) {
        let is_update = self.apply_event_to_open_questions(event, arrival, true);
        if EventRole::from_event(event) != EventRole::Request {
            return;
        }
        let session = event.session().unwrap_or_default();
        self.close_question_stored_again(session, event);

        let is_repeated = self.entries.for_session(session).any(|(_, open)| open.has_event_with_id(event.id()));
        if is_update || is_repeated || event.position().is_none() || self.endings.has_question_already_ended(event) {
            return self.record_change(QuestionChange::Closed(arrival));
        }
        let mut question = Question::from_request(event, publisher);
        question.is_truncated = self.append_event_to_question(&mut question, event);
        let arrival = self.next_unused_arrival(arrival);
        self.insert_question_within_quota(arrival, question);
        if self.entries.for_session(session).nth(SESSION_QUESTIONS_MAX).is_some() {
            let oldest = self.entries.for_session(session).min_by_key(|(_, open)| !self.has_expired(open));
            oldest.map(|(arrival, _)| arrival).into_iter().for_each(|arrival| self.evict_question(arrival));
        }
        if let Some(client) = self.entries.last_claimant(session).cloned() {
            self.record_change(QuestionChange::Claimed(arrival, client));
        }
    }

    /// Applies an event to the questions that are already open. Returns whether it has become an update of one.
    ///
    /// `is_new` is false if the event is applied again, to only those questions that it has left open. A tool call that
    /// closes one of several questions then closes none.
    pub(crate) fn apply_event_to_open_questions(
        &mut self,
        event: &Event<'_>,
        event_arrival: u64,
        is_new: bool,
    ) -> bool {
        if event.is_dismissal() {
            self.dismiss_question(event, event_arrival);
        }

        let Some(session) = event.session() else { return false };
        if event.position().is_none() {
            return false;
        }

        let role = EventRole::from_event(event);
        let is_for_terminal = closing_rules::moves_question_to_terminal(event);
        self.endings.record_if_ending_event(event, role);
        let effect_on =
            |(arrival, open): (u64, &Question)| (arrival, open.effect_of_event(event, role, is_for_terminal));
        let effects: Vec<_> = self.entries.for_session(session).map(effect_on).collect();
        self.checks += effects.len();
        let mut is_update = false;
        let mut candidates = Vec::new();
        for (arrival, effect) in effects {
            match effect {
                EventEffect::None => {}
                EventEffect::Closes => self.close_question(arrival),
                EventEffect::MayClose => candidates.push(arrival),
                // A request announces only one question.
                EventEffect::Updates(QuestionStage::Terminal) if is_update => {}
                EventEffect::Updates(stage) => {
                    self.advance_question_stage(arrival, event, stage);
                    is_update = true;
                }
            }
        }
        if let Some(&question) = candidates.first() {
            self.record_change(QuestionChange::CallApplied { question, call: event_arrival });
            if self.endings.record_wait_ending_tool_call(event) && is_new {
                self.record_change(QuestionChange::CallSpent { question, key: hash_tool_call_id(event.id()) });
                self.close_best_match_for_tool_call(&candidates, event);
            }
        }
        is_update
    }

    /// Closes the question that a dismissal names, unless the request arrived after it.
    fn dismiss_question(&mut self, dismissal: &Event<'_>, dismissal_arrival: u64) {
        let mut named = Vec::new();
        for (arrival, open) in self.entries.for_session(dismissal.session().unwrap_or_default()) {
            self.checks += 1;
            let effect = open.effect_of_event(dismissal, EventRole::Dismissal, false);
            if effect == EventEffect::Closes && arrival < dismissal_arrival {
                open.all_events().for_each(|event| self.endings.record_dismissed_request(&event));
                named.push(arrival);
            }
        }

        self.close_questions(named);
    }

    /// Remembers a [`QuestionChange::CallSpent`] from before a restart.
    pub(crate) fn restore_wait_ending_tool_call(&mut self, session: &str, key: u64) {
        self.endings.restore_wait_ending_tool_call(session, key);
    }

    /// Closes the candidate that fits a tool call best.
    fn close_best_match_for_tool_call(&mut self, candidates: &[u64], call: &Event<'_>) {
        let quotations = closing_rules::texts_that_quote_tool_call(call);
        let likeness = |arrival: &&u64| {
            self.entries.questions_by_arrival().get(arrival).map(|open| open.tool_call_match_score(call, &quotations))
        };
        if let Some(arrival) = candidates.iter().rev().max_by_key(likeness) {
            self.close_question(*arrival);
        }
    }

    fn advance_question_stage(&mut self, arrival: u64, event: &Event<'_>, stage: QuestionStage) {
        let Some(earlier) = self.entries.questions_by_arrival().get(&arrival) else { return };
        let events = earlier.events.clone();
        let prompt_start = closing_rules::prompt_prefix(&earlier.request_event());
        let mut question = Question { events, stage, deadline_ms: None, expired_ms: None, prompt_start, ..*earlier };
        self.append_event_to_question(&mut question, event);
        self.insert_question_within_quota(arrival, question);
    }

    /// Appends a copy of an event to a question. Returns whether it had to leave out the payload.
    fn append_event_to_question(&self, question: &mut Question, event: &Event<'_>) -> bool {
        let mut lowered = Vec::new();
        let is_truncated = event.raw().len() > self.publisher_bytes_max(question.publisher) / EVENT_SHARE
            && matches!(capture::lower(event, Capture::None, &mut lowered), Lowered::Rewritten(_));
        let mut events: Batch = std::mem::take(&mut question.events);
        match is_truncated {
            true => events.push(Parser::lenient(Fingerprinter::new()).parse(&lowered).unwrap_or(*event)),
            false => events.push(*event),
        }
        // A clone has no spare capacity.
        question.events = events.clone();
        is_truncated
    }

    /// Returns the bytes that a principal may hold. It keeps what it has if the others' share has grown since.
    fn publisher_bytes_max(&self, publisher: u64) -> usize {
        let own = self.entries.bytes_used_by_publisher(publisher);
        let others = self.entries.bytes() - own;
        let left = self.bytes_max.saturating_sub(others);
        own.max(match self.phase {
            // A restore does not repeat the order in which the principals asked. Any of them may have been the first.
            TablePhase::Restoring => left.min(self.bytes_max / 2),
            TablePhase::Running { .. } => left / 2,
        })
    }

    /// Returns the first unused number from `arrival` on. In an old snapshot, different owners used the same numbers.
    fn next_unused_arrival(&self, arrival: u64) -> u64 {
        (arrival..u64::MAX).find(|number| !self.entries.questions_by_arrival().contains_key(number)).unwrap_or(arrival)
    }

    /// Stores a question, and then drops other questions of its principal until that is within its limit.
    fn insert_question_within_quota(&mut self, arrival: u64, question: Question) {
        let publisher = question.publisher;
        let limit = self.publisher_bytes_max(publisher);
        let fits = question_bytes(&question) <= limit;
        // A restore has no clock, but what had expired before this question was asked is expired now.
        let now_ms = self.phase.now_ms().unwrap_or(question.asked_ms.max(0).unsigned_abs());
        self.entries.insert(arrival, question);
        self.is_changed = true;
        if !fits {
            self.evict_question(arrival);
        }
        while self.entries.bytes_used_by_publisher(publisher) > limit
            && let Some(next) = self.entries.first_question_to_drop(publisher, now_ms, arrival)
        {
            self.evict_question(next);
        }
    }

    fn has_expired(&self, question: &Question) -> bool {
        self.phase.now_ms().is_some_and(|now_ms| question.has_expired(now_ms))
    }

    /// Drops a question for lack of capacity.
    fn evict_question(&mut self, arrival: u64) {
        if let Some(question) =
            self.entries.questions_by_arrival().get(&arrival).filter(|question| !self.has_expired(question))
        {
            let loss = QuestionLoss { arrival, until_ms: question.loss_warning_deadline_ms(self.phase.now_ms()) };
            self.losses.add(question.publisher, question.request_event().session().unwrap_or_default(), loss);
            self.dropped += 1;
            self.record_change(QuestionChange::Lost(loss));
        }
        self.close_question(arrival);
    }

    /// Removes the question with this arrival number, if there is one, and its row in `history.db`.
    fn close_question(&mut self, arrival: u64) {
        self.entries.remove(arrival);
        self.record_change(QuestionChange::Closed(arrival));
    }

    fn close_questions(&mut self, arrivals: Vec<u64>) {
        arrivals.into_iter().for_each(|arrival| self.close_question(arrival));
    }

    /// Closes a session's questions from before `epoch`.
    pub(crate) fn close_before_epoch(&mut self, session: &str, epoch: u64) {
        let earlier = self.entries.for_session(session).filter(|(_, open)| open.epoch() < epoch);
        self.close_questions(earlier.map(|(arrival, _)| arrival).collect());
    }

    /// Removes all questions and losses.
    fn clear(&mut self) {
        self.close_questions(self.entries.questions_by_arrival().keys().copied().collect());
        self.losses = QuestionLosses::default();
    }

    /// Forgets a session. Returns whether it had questions.
    pub(crate) fn erase_session(&mut self, session: &str) -> bool {
        self.endings.remove_session(session);
        self.losses.erase_session_name(session);
        let arrivals: Vec<u64> = self.entries.for_session(session).map(|(arrival, _)| arrival).collect();
        let had_questions = !arrivals.is_empty();
        self.close_questions(arrivals);
        had_questions
    }

    /// Updates the claim on a session, if that has questions.
    pub(crate) fn set_claim(&mut self, session: &str, claim: SessionClaim<'_>) {
        self.is_changed |= self.entries.set_claimed(session, claim.is_held);

        let Some(client) = self.entries.set_claim(session, claim, &self.unclaimed) else { return };
        let arrivals: Vec<u64> = self.entries.for_session(session).map(|(arrival, _)| arrival).collect();
        for arrival in arrivals {
            self.record_change(QuestionChange::Claimed(arrival, Arc::clone(&client)));
        }
    }

    /// Returns the questions below an arrival number, newest first. They may have expired.
    pub(crate) fn questions_before_arrival(&self, arrival: u64) -> impl Iterator<Item = (u64, &Question)> {
        self.entries.questions_by_arrival().range(..arrival).rev().map(|(arrival, question)| (*arrival, question))
    }

    /// Returns the requests and updates of a session's questions.
    pub(crate) fn session_events(&self, session: &str) -> impl Iterator<Item = Event<'_>> {
        self.entries.for_session(session).flat_map(|(_, open)| open.all_events())
    }

    /// Returns whether the agent's next step can end one of a session's questions.
    pub(crate) fn is_waiting_for_agent_step(&self, session: &str) -> bool {
        self.entries.for_session(session).any(|(_, open)| open.stage == QuestionStage::Moved)
    }

    /// Returns until when the table may lack an open question that a client with these grants could read.
    pub(crate) fn may_lack_questions_until_ms(&self, grants: Option<&GrantList>) -> u64 {
        self.losses.loss_visible_to_grants(grants).until_ms
    }

    /// Records a loss of questions whose sessions are unknown.
    pub(crate) fn add_loss_for_unknown_sessions(&mut self, loss: QuestionLoss) {
        self.losses.add_for_unknown_session(loss);
        self.is_changed = true;
    }

    /// Removes the questions that expired long ago, and summarizes the others.
    pub(crate) fn remove_expired_and_summarize(&mut self, now_ms: u64) -> QuestionSummary {
        self.losses.retain(|loss| {
            loss.until_ms = loss.until_ms.min(now_ms + LOSS_MS);
            loss.until_ms > now_ms
        });
        // A restore has no clock, so the losses that it has found have no end yet.
        for change in self.journal.iter_mut().flatten() {
            if let QuestionChange::Lost(loss) = change {
                loss.until_ms = loss.until_ms.min(now_ms + LOSS_MS);
            }
        }

        self.entries.mark_expired(now_ms);
        let mut summary = QuestionSummary::default();
        let mut over = Vec::new();
        for (arrival, question) in self.entries.questions_by_arrival() {
            if question.aged_out_ms.is_some_and(|end| end <= now_ms) {
                over.push(*arrival);
                continue;
            }

            let mut next_ms = question.deadline_ms;
            if question.has_expired(now_ms) {
                next_ms = question.expired_ms.map(|since| since + EXPIRED_MS).filter(|end| *end > now_ms);
                over.extend(next_ms.is_none().then_some(*arrival));
            } else {
                summary.open = summary.open.including(question);
                let session = question.request_event().session().unwrap_or_default();
                if !question.has_moved_to_terminal() && self.entries.is_claimed(session) {
                    summary.answerable = summary.answerable.including(question);
                }
            }
            summary.next_ms = summary.next_ms.into_iter().chain(next_ms).chain(question.aged_out_ms).min();
        }
        self.close_questions(over);
        summary
    }

    #[inline]
    pub(crate) fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Makes [`QuestionTable::take_journal_changes`] return what `history.db` must record.
    pub(crate) fn enable_journal(&mut self) {
        self.journal = Some(Vec::new());
    }

    /// Resets [`QuestionTable::is_changed`], and returns the journal's entries since the last call.
    pub(crate) fn take_journal_changes(&mut self) -> Vec<QuestionChange> {
        self.is_changed = false;
        self.journal.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns how many open questions were dropped since the last call.
    pub(crate) fn take_dropped_count(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    fn record_change(&mut self, change: QuestionChange) {
        self.is_changed = true;
        if let Some(journal) = &mut self.journal {
            journal.push(change);
        }
    }
}
