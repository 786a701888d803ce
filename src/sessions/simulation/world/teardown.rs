//! Ends a run: completes all requests and deliveries, and checks that nothing remains.

use std::collections::{BTreeMap, BTreeSet};

use super::World;
use crate::protocol::Protocol;
use crate::sessions::simulation::model::is_overflow_dead_letter;
use crate::store::Edit;

impl World {
    /// Runs the cores and a working store until all are idle.
    pub(super) fn run_until_idle(&mut self) {
        self.store.set_failing(false);
        for _ in 0..100 {
            (0..self.machine.cores.len()).for_each(|core| self.advance_core_clock(core));
            self.machine.run_until_idle(&mut self.random);
            self.sync_clock();
            self.receive_all();
            if self.store.is_idle() {
                return;
            }
            self.step_store(usize::MAX);
        }
        panic!("the store never became idle");
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.machine.cores.iter().filter_map(|core| core.protocol.next_deadline()).min().map(|next| self.began + next.0)
    }

    /// Advances to the next timer. Returns whether there was one.
    pub(super) fn advance_to_next_timer(&mut self) -> bool {
        let next = self.next_deadline();
        self.clock = self.clock.max(next.unwrap_or(0));
        self.run_until_idle();
        next.is_some()
    }

    /// Runs until every POST is answered. Some must wait for a timer after a store failure.
    pub(super) fn complete_all_posts(&mut self) {
        self.run_until_idle();
        for _ in 0..20 {
            if self.posts.is_empty() {
                return;
            }
            self.advance_to_next_timer();
        }
        let left: Vec<_> = self.posts.iter().map(|post| &post.events).collect();
        panic!("POSTs without a response: {left:?}");
    }

    /// Completes all POSTs, reads every session from its start, and runs until nothing is pending.
    pub(in crate::sessions::simulation) fn finish_all_work(&mut self) {
        self.complete_all_posts();
        self.check_accepted_events_stored();
        self.check_events_without_subscriber_stored();
        // A `session.closed` that was lost in a crash is repeated. Otherwise its session would wait for a week.
        let stored = self.store.query_strings("SELECT name FROM session");
        let open = self.open_session_indexes();
        for session in (0..self.sessions.len()).filter(|session| !open.contains(session)) {
            if stored.contains(&self.sessions[session].name) {
                self.close_session(session);
            }
        }
        self.complete_all_posts();
        if self.is_steady {
            self.run_until_nothing_pending();
        }
        for session in self.open_session_indexes() {
            self.open_session_stream(session, Some("never".to_owned()));
        }
        self.run_until_idle();
        self.run_until_nothing_pending();
    }

    /// Runs until nothing is pending, reconnecting the streams that close.
    pub(super) fn run_until_nothing_pending(&mut self) {
        // A worker that answers nothing gets its tasks one at a time.
        for _ in 0..5000 {
            if self.store.count_rows("pending") == 0 {
                return;
            }
            for session in self.open_session_indexes() {
                if self.listeners.iter().all(|listener| listener.session != session) {
                    let last = self.gone.iter().rfind(|listener| listener.session == session);
                    self.open_session_stream(session, last.and_then(|listener| listener.last_id.clone()));
                }
            }
            // The next deadline is the short idle timeout, far before the ack timeouts.
            self.clock += if self.has_short_timeouts { self.random.number_below(30_000) } else { 0 };
            self.advance_to_next_timer();
        }
        let stuck = self.store.query_strings("SELECT name FROM pending JOIN session ON incarnation = session");
        panic!("deliveries remain pending in {stuck:?} of {:?}", self.sessions);
    }

    /// Closes every session or lets it time out, and checks that nothing remains.
    pub(in crate::sessions::simulation) fn end_all_sessions(&mut self) {
        let is_left = self.random.is_true_with_odds(1, 2);
        for session in self.open_session_indexes() {
            if !is_left || self.sessions[session].is_default_session() {
                self.close_session(session);
            }
        }
        self.complete_all_posts();
        assert!(is_left || self.listeners.is_empty(), "streams should end with their session");

        (0..self.listeners.len()).rev().for_each(|listener| self.disconnect_sse_client(listener));
        self.run_until_idle();
        while self.advance_to_next_timer() {}
        for table in ["session", "subscription", "pending", "event"] {
            assert_eq!(self.store.count_rows(table), 0, "rows remain in {table}");
        }

        let mut letters = BTreeMap::new();
        let mut acked = BTreeSet::new();
        for edit in self.store.received_edits() {
            match edit {
                Edit::SaveDeadLetter(row) => _ = letters.insert(&row.id, row),
                Edit::AcknowledgeDeadLetters { session, event_id, .. } => _ = acked.insert((&**session, event_id)),
                Edit::DropDeadLetter(id) => _ = letters.remove(id),
                _ => {}
            }
        }

        let held = self.store.query_strings("SELECT id FROM dead_letter");
        assert!(held.is_disjoint(&self.removed_letters), "a deleted dead letter is still there");
        // The commit of an overflow's dead letter may fail. `check_accepted_events_stored` covers the events that were accepted.
        letters.retain(|id, row| {
            !held.contains(*id) && !acked.contains(&(&*row.session, &row.event_id)) && !is_overflow_dead_letter(row)
        });
        assert!(letters.is_empty(), "dead letters are lost: {letters:?}");

        self.machine.protocols().for_each(|protocol| protocol.assert_empty());
    }
}
