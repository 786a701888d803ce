//! Applies a store's retention to the table. The age limit ends a question. The size limit removes only its request from
//! the store, so the question stays until the relay restarts or the age limit would have removed it.

use super::{QuestionTable, StoreRemoval};
use crate::relay::event::Event;
use crate::store::history::{QuestionChange, QuestionLoss};

impl QuestionTable {
    /// Handles the removal of the stored events up to an arrival number.
    pub(crate) fn apply_store_removal(&mut self, arrival: u64, removal: StoreRemoval) {
        if !removal.is_for_size {
            // A purge in NATS must not end the questions whose requests the size limit removed before it.
            let removed = self.entries.questions_by_arrival().range(..=arrival);
            let ended = removed.filter(|(_, question)| question.aged_out_ms.is_none());
            self.close_questions(ended.map(|(arrival, _)| *arrival).collect());
            self.losses.retain(|loss| !(1..=arrival).contains(&loss.arrival));
        }

        self.is_changed |= self.entries.limit_age_up_to_arrival(arrival, removal.aged_out_ms);
        self.losses.retain(|loss| {
            if loss.arrival <= arrival {
                *loss = QuestionLoss::removed_for_size(loss.until_ms.min(removal.aged_out_ms));
            }
            true
        });
    }

    /// Handles the removal of events that this table has never seen.
    #[cfg(feature = "cluster")]
    pub(crate) fn record_unread_removal(&mut self, removal: StoreRemoval) {
        if removal.is_for_size {
            self.add_loss_for_unknown_sessions(QuestionLoss::removed_for_size(removal.aged_out_ms));
        }
    }

    /// Closes the question of a request that `history.db` has stored again, so that the new copy opens it.
    ///
    /// The history passes a repeated request on only if it has lost the first copy. A restart can find only the new one.
    pub(super) fn close_question_stored_again(&mut self, session: &str, request: &Event<'_>) {
        if self.journal.is_none() {
            return;
        }

        let is_copy = |event: Event<'_>| {
            event.id() == request.id() && event.source() == request.source() && event.position() == request.position()
        };
        let replaced = self.entries.for_session(session).filter(|(_, open)| open.all_events().all(is_copy));
        self.close_questions(replaced.map(|(arrival, _)| arrival).collect());
    }

    /// Records that `history.db` may have lost the request of an open question.
    pub(crate) fn record_unrecovered_question(&mut self, arrival: u64) {
        let loss = QuestionLoss::with_unknown_deadline(arrival);
        self.add_loss_for_unknown_sessions(loss);
        self.record_change(QuestionChange::Lost(loss));
        self.close_question(arrival);
    }
}
