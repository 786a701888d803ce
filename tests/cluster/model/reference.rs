//! The model: one list of all published events, and the rules of `docs/reference/protocol-activity.md` as searches of
//! it.

use super::operation::{Event, Position, Token, View};
use super::store_deployment::Store;

/// `AEP_BUFFER` and `AEP_MAX_SESSIONS` of the relay that has only memory.
pub const MEMORY_EVENTS: usize = 25;
pub const MEMORY_SESSIONS: usize = 8;

/// Whether a consumer gets a notice. It is optional only where the relay may have forgotten what it lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedNotice {
    Required,
    Optional,
    Forbidden,
}

impl ExpectedNotice {
    fn new(has_missed: bool, is_in_doubt: bool) -> Self {
        match (has_missed, is_in_doubt) {
            (true, _) => Self::Required,
            (false, true) => Self::Optional,
            (false, false) => Self::Forbidden,
        }
    }

    pub fn is_consistent_with_sent(self, was_sent: bool) -> bool {
        self != if was_sent { Self::Forbidden } else { Self::Required }
    }
}

pub struct Record {
    pub event: Event,
    pub text: String,
    /// The record's index in the list.
    pub arrival: usize,
    /// The event's position, or the one that it follows.
    placement: Option<Position>,
    is_duplicate: bool,
    pub is_lost: bool,
}

impl Record {
    pub fn is_after_position(&self, position: Position) -> bool {
        self.placement > Some(position) || (self.placement == Some(position) && self.event.position.is_none())
    }
}

pub struct Model {
    store: Store,
    records: Vec<Record>,
    /// The sessions, least recently written first.
    recency: Vec<String>,
    /// The numbers of records that have expired, that came before today, and that came before the last restart.
    expired: Option<usize>,
    before_today: Option<usize>,
    before_start: Option<usize>,
    /// The number of records that came before the last crash of a cluster's only relay.
    unvouched: Option<usize>,
}

impl Model {
    pub fn new(store: Store) -> Self {
        Self {
            store,
            records: Vec::new(),
            recency: Vec::new(),
            expired: None,
            before_today: None,
            before_start: None,
            unvouched: None,
        }
    }

    /// Returns the model's equivalent of a cursor.
    pub fn cursor_at_end(&self) -> usize {
        self.records.len()
    }

    /// Adds a batch, and returns the number of sessions that got a new event.
    pub fn publish(&mut self, batch: &[Event]) -> usize {
        let mut written = std::collections::BTreeSet::new();
        for event in batch {
            let held = self.retained_records(&event.session);
            let is_duplicate = held.iter().any(|record| record.event.id == event.id);
            let placement = event.position.or_else(|| self.highest_position(&event.session));
            let text = event.to_json_text();
            let arrival = self.cursor_at_end();
            self.records.push(Record { event: event.clone(), text, arrival, placement, is_duplicate, is_lost: false });
            if !is_duplicate {
                written.insert(&event.session);
                self.mark_session_most_recent(&event.session);
            }
            if self.store == Store::Memory {
                self.evict_oldest_session_events(&event.session, MEMORY_EVENTS);
            }
        }
        if self.store == Store::Memory {
            self.sessions()
                .iter()
                .rev()
                .skip(MEMORY_SESSIONS)
                .for_each(|session| self.evict_oldest_session_events(session, 0));
        }
        written.len()
    }

    pub fn mark_session_most_recent(&mut self, session: &str) {
        self.recency.retain(|other| other != session);
        self.recency.push(session.to_owned());
    }

    fn evict_oldest_session_events(&mut self, session: &str, kept: usize) {
        let evicted: Vec<usize> =
            self.retained_records(session).iter().rev().skip(kept).map(|record| record.arrival).collect();
        evicted.into_iter().for_each(|arrival| self.records[arrival].is_lost = true);
    }

    pub fn advance_day_and_expire_events(&mut self) {
        if self.store != Store::Memory {
            (self.expired, self.before_today) = (self.before_today, Some(self.cursor_at_end()));
            self.records[..self.expired.unwrap_or(0)].iter_mut().for_each(|record| record.is_lost = true);
        }
    }

    pub fn record_restart(&mut self) {
        self.before_start = Some(self.cursor_at_end());
    }

    pub fn record_crash(&mut self) {
        if self.store == Store::Nats {
            self.unvouched = Some(self.cursor_at_end());
        }
    }

    /// Returns whether a cluster cannot tell that `from` arrived after its only relay last crashed.
    fn is_position_unvouched(&self, session: &str, from: Position) -> bool {
        let held = self.retained_records(session);
        let record_at = |position| held.iter().find(|record| record.event.position == Some(position));
        let record = record_at(from).or_else(|| record_at((from.0, from.1 + 1)));
        self.unvouched.is_some() && record.is_none_or(|record| Some(record.arrival) < self.unvouched)
    }

    /// Returns the number of lost records that a cluster relay may never have seen. It can be 0, because the stream also
    /// holds heartbeats.
    fn records_expired_before_restart_count(&self) -> Option<usize> {
        if self.store == Store::Nats { self.expired.min(self.before_start) } else { None }
    }

    pub fn has_records_expired_before_restart(&self, session: &str) -> bool {
        self.all_session_records(session)
            .any(|record| Some(record.arrival) < self.records_expired_before_restart_count())
    }

    /// Returns the events after a cursor in order of arrival, including the lost ones.
    pub fn records_after_cursor(&self, cursor: usize) -> impl Iterator<Item = &Record> {
        self.records[cursor..].iter().filter(|record| !record.is_duplicate)
    }

    /// Returns the duplicates that a cluster may take for new events.
    pub fn duplicates_a_cluster_may_redeliver(&self, cursor: usize) -> impl Iterator<Item = &Record> {
        self.records[cursor..].iter().filter(|record| record.is_duplicate && self.store == Store::Nats)
    }

    pub fn all_session_records(&self, session: &str) -> impl Iterator<Item = &Record> {
        self.records_after_cursor(0).filter(move |record| record.event.session == session)
    }

    /// Returns the events that a session still has, by position.
    pub fn retained_records(&self, session: &str) -> Vec<&Record> {
        let mut held: Vec<_> = self.all_session_records(session).filter(|record| !record.is_lost).collect();
        held.sort_by_key(|record| record.placement);
        held
    }

    /// Returns the sessions that have events, least recently written first.
    pub fn sessions(&self) -> Vec<String> {
        self.recency.iter().filter(|session| !self.retained_records(session).is_empty()).cloned().collect()
    }

    pub fn highest_position(&self, session: &str) -> Option<Position> {
        self.all_session_records(session).filter_map(|record| record.event.position).max()
    }

    pub fn expected_gap_notice(&self, view: &View, cursor: usize) -> ExpectedNotice {
        let is_missed = |record: &Record| record.is_lost && view.allows_session(&record.event.session);
        let is_beyond_memory = Some(cursor) <= self.records_expired_before_restart_count();
        // A cluster relay does not know which of a session's records was the last that NATS discarded.
        let is_partly_lost =
            |record: &Record| is_missed(record) && !self.retained_records(&record.event.session).is_empty();
        let is_unplaced = self.store == Store::Nats
            && Some(cursor) <= self.expired
            && self.records_after_cursor(0).any(is_partly_lost);
        // A gap that depended on the names in the filter would let such a token confirm that a session exists.
        let names_hidden_session = view.filter.allowed_values("session").unwrap_or_default().iter().any(|name| {
            view.allows_session(name)
                && (!self.is_session_visible(view.token, name)
                    || (view.token == Token::Agent && self.has_records_expired_before_restart(name)))
        });
        let is_masked =
            names_hidden_session && self.expected_gap_notice(&View::default(), cursor) != ExpectedNotice::Forbidden;
        let is_in_doubt = is_beyond_memory
            || Some(cursor) == self.unvouched
            || is_masked
            || is_unplaced
            || self.duplicates_a_cluster_may_redeliver(cursor).any(is_missed);
        let is_unvouched = Some(cursor) < self.unvouched;
        ExpectedNotice::new(is_unvouched || self.records_after_cursor(cursor).any(is_missed), is_in_doubt)
    }

    /// Returns whether a resume gets `replay-exhausted`. `gets_events` says whether it gets an event of the session.
    pub fn expected_exhausted_notice(
        &self,
        token: Token,
        session: &str,
        from: Position,
        gets_events: bool,
    ) -> ExpectedNotice {
        let lowest = self.all_session_records(session).filter_map(|record| record.event.position).min();
        // If the consumer's position or the next arrived after the forgotten events, nothing suggests their loss.
        let is_known = |record: &Record| Some(record.arrival) >= self.records_expired_before_restart_count();
        let is_adjacent = |record: &Record| [Some(from), Some((from.0, from.1 + 1))].contains(&record.event.position);
        let knows_position = self.all_session_records(session).any(|record| is_known(record) && is_adjacent(record));
        let is_noticeable = |record: &Record| record.is_lost && (is_known(record) || !knows_position);
        let has_missed = lowest > Some((from.0, from.1 + 1))
            || self.all_session_records(session).any(|record| is_noticeable(record) && record.is_after_position(from));
        let is_forgotten = self.has_records_expired_before_restart(session);
        // An earlier relay may have had a position that no record has. Marks keep only some of the lost ones.
        let is_unknown = !self.all_session_records(session).any(is_adjacent);
        let is_unconfirmed = !self.retained_records(session).into_iter().any(is_adjacent)
            && Some(from) != self.highest_position(session);
        let is_in_doubt = is_forgotten || is_unconfirmed || self.is_position_unvouched(session, from);
        let notice = ExpectedNotice::new(has_missed || is_unknown, is_in_doubt);
        match token {
            _ if gets_events => notice,
            Token::Agent if is_forgotten => ExpectedNotice::Optional,
            _ if self.is_session_visible(token, session) => notice,
            _ => ExpectedNotice::Forbidden,
        }
    }

    /// Returns whether a token may learn of a session without receiving one of its events.
    pub fn is_session_visible(&self, token: Token, session: &str) -> bool {
        match token {
            Token::Main | Token::Prefix | Token::Named => token.read_grant_rules().allows_value("session", session),
            Token::Agent => self
                .all_session_records(session)
                .next()
                .is_some_and(|first| token.read_grant_rules().allows_value("agent", first.event.agent)),
            Token::Kind | Token::Approver => false,
        }
    }

    /// Returns the position that `replay-exhausted` names, or `None` if the relay may have to guess it.
    pub fn position_in_exhausted_notice(&self, session: &str, from: Position) -> Option<Position> {
        let (epoch, seq) = self.highest_position(session).filter(|highest| from <= *highest)?;
        let has_lost = self.all_session_records(session).any(|record| record.is_lost && record.is_after_position(from));
        if !has_lost && self.is_position_unvouched(session, from) {
            return None;
        }
        let lowest_held = self.retained_records(session).iter().find_map(|record| record.event.position);
        lowest_held.or((!self.has_records_expired_before_restart(session)).then_some((epoch, seq + 1)))
    }
}
