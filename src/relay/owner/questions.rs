//! Feeds the owner's table of open questions, and reports its changes to the metrics and the history thread.

use std::time::Duration;

use tracing::warn;

use super::Owner;
use crate::base::log_throttle::LogThrottle;
use crate::base::time::{Deadline, Now};
use crate::engine::service::Outbox;
use crate::protocol::moment::unix_millis;
use crate::relay::event::{Event, Position};
use crate::relay::filter::Filter;
use crate::relay::mail::history::EventListing;
use crate::relay::questions::QuestionTable;
use crate::relay::questions::unclaimed_sessions::SessionClaim;

/// The shortest time between two sweeps, each of which visits all questions.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for an expiry, because the wall clock can jump.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The times of the table's sweeps.
#[derive(Debug, Default)]
pub(super) struct SweepSchedule {
    due: Option<Deadline>,
    earliest: Option<Deadline>,
    overflow_log: LogThrottle,
}

impl Owner {
    pub(in crate::relay) fn questions(&self) -> &QuestionTable {
        &self.questions
    }

    pub(in crate::relay) fn questions_mut(&mut self) -> &mut QuestionTable {
        &mut self.questions
    }

    /// Applies the event that has just been buffered. `publisher` is the key of its principal.
    #[inline(never)]
    pub(super) fn track_question(&mut self, session: &str, event: &Event<'_>, publisher: u64) {
        if let Some(time) = self.time_of_day {
            self.questions.set_time(unix_millis(time));
        }
        self.questions.apply_event(event, self.arrival, publisher);
        // A request can arrive after the first event of a later epoch.
        if let Some(highest) =
            self.directory.find_buffer_or_tombstone(session).and_then(|kept| kept.watermarks().highest_admitted())
        {
            self.questions.close_before_epoch(session, highest.epoch);
        }
    }

    /// Tells the table about a session's claimants. In a cluster, the cluster thread does that instead.
    #[inline(never)]
    pub(super) fn update_question_table_claimant(&mut self, session: &str) {
        if !self.store.tracks_claims() {
            let claimants = self.commands.claimants(session);
            let client = claimants.last().and_then(|newest| newest.control.client_key());
            self.questions.set_claim(session, SessionClaim { client, is_held: !claimants.is_empty() });
        }
    }

    /// Returns the highest position that a client may see among a session's questions. The store may have forgotten the
    /// session, and an event at a lower position would not close them.
    pub(super) fn last_question_position(&self, listing: &EventListing, filter: &Filter) -> Option<Position> {
        let is_visible = |event: &Event<'_>| {
            filter.grants().is_none_or(|read| read.allows_event(event))
                || listing.publish.as_ref().is_some_and(|publish| publish.allows_event(event))
        };

        let last = self.questions.session_events(&listing.session).max_by_key(Event::position);
        last.filter(is_visible)?.position()
    }

    /// Returns when [`Owner::maintain_questions`] is next due.
    #[inline]
    pub(crate) fn question_maintenance_deadline(&self) -> Option<Deadline> {
        if self.questions.is_changed() { Some(Deadline(0)) } else { self.sweeps.due }
    }

    /// Sends the table's changes to the history thread, and sweeps the table if that is due.
    #[cold]
    pub(crate) fn maintain_questions(&mut self, out: &dyn Outbox) {
        let now = out.now();
        if self.sweeps.earliest.is_none_or(|earliest| earliest.is_due(now)) {
            self.sweep_expired_questions(out);
        } else {
            self.sweeps.due = self.sweeps.earliest;
        }
        let changes = self.questions.take_journal_changes();
        if !changes.is_empty() {
            self.store.save_question_changes(self.core, changes);
        }
    }

    fn sweep_expired_questions(&mut self, out: &dyn Outbox) {
        let now = out.now();
        let now_ms = unix_millis(out.time_of_day());
        let summary = self.questions.remove_expired_and_summarize(now_ms);
        let wait = summary.next_ms.map(|next_ms| Duration::from_millis(next_ms - now_ms));
        self.sweeps.due = wait.map(|wait| now.after(wait.clamp(SWEEP_INTERVAL, WAIT_MAX)));
        self.sweeps.earliest = Some(now.after(SWEEP_INTERVAL));
        let metrics = out.extra_metrics();
        metrics.open_questions.set(summary.open.count);
        metrics.oldest_question_seconds.set_start_time(summary.open.oldest_ms);
        metrics.answerable_questions.set(summary.answerable.count);
        metrics.oldest_answerable_question_seconds.set_start_time(summary.answerable.oldest_ms);
        let dropped = self.questions.take_dropped_count();
        metrics.questions_dropped.add(dropped);
        self.log_dropped_questions(dropped, now);
    }

    fn log_dropped_questions(&self, dropped: u64, now: Now) {
        if dropped > 0 && self.sweeps.overflow_log.record_and_count_if_due(now).is_some() {
            warn!(
                dropped,
                "a principal or a session has too many open questions, so /questions omits some; to prevent \
                 that, dismiss abandoned questions, give questions an expires_at or raise AEP_BUFFER_BYTES"
            );
        }
    }
}
