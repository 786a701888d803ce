//! Runs the steps of an erasure (`erase.rs`), each in its own commit, and reports their progress.
//!
//! An erasure takes up to about 5 µs for each session in the stored history, or half a second with 100,000 sessions.

use super::HistoryDatabase;
use super::erase::{OwnerId, PendingErasure, hide_session, may_have_erased_unread_events};
use super::erased_space::OverwrittenBytes;
use super::rows::{HistoryResult, RemovalCause};

impl HistoryDatabase {
    /// Hides a session from all queries. Returns whether it had stored events. They stay in the files while
    /// [`HistoryDatabase::is_erasing`]. `owner_at` returns the session's owner at an arrival number.
    pub(crate) fn begin_session_erasure(
        &mut self,
        name: &str,
        owner_at: impl Fn(u64) -> OwnerId,
    ) -> HistoryResult<bool> {
        let session = self.in_read_transaction(|database| database.reader().session(name))?;

        if self.erasure.is_needed(session.as_ref()) {
            let hidden = self
                .commit_removal(|database| hide_session(&database.connection, &mut database.index, name, owner_at))?;
            if let Some(hidden) = hidden {
                self.retention.on_session_hidden(&hidden);
            }
            self.index.clear_row_cache();
            self.erasure.on_session_hidden();
        }
        let is_repeated = self.erasure.take_retry(name);
        Ok(is_repeated || session.is_some_and(|session| session.has_events()))
    }

    /// Returns whether [`HistoryDatabase::run_removal_step`] has work left for an erasure.
    pub(crate) fn is_erasing(&self) -> bool {
        self.name_scrub_rounds_left() > 0
    }

    fn name_scrub_rounds_left(&self) -> u64 {
        // After a rollback, one round may be in progress and another needed, whatever the fields say.
        if self.is_stale {
            2
        } else {
            u64::from(self.index.names().is_scrubbing()) + u64::from(self.index.names().needs_scrub())
        }
    }

    /// Returns the round of scrubbing that covers all erasures that have begun.
    pub(crate) fn scrub_round_covering_all_erasures(&self) -> u64 {
        self.erasure.finished_scrubs() + self.name_scrub_rounds_left()
    }

    /// Returns whether the erasures that `round` covers need only [`HistoryDatabase::finish_erasures`].
    pub(crate) fn is_scrub_round_finished(&self, round: u64) -> bool {
        round <= self.erasure.finished_scrubs() || !self.is_erasing()
    }

    /// Takes the last step of the erasures that have been scrubbed.
    pub(crate) fn finish_erasures(&mut self) -> HistoryResult<()> {
        if self.erasure.has_remains_in_log() {
            self.truncate_wal()?;
            self.erasure.on_log_truncated(self.is_erasing());
        }
        Ok(())
    }

    pub(crate) fn remember_erasure_for_retry(&mut self, name: &str) {
        self.erasure.remember_erasure_for_retry(name)
    }

    /// Returns whether a forgotten session may have had an event above both `lowest` and its owner's `read_until`.
    pub(crate) fn may_have_dropped_unread_events(
        &self,
        lowest: u64,
        read_until: &dyn Fn(OwnerId) -> u64,
    ) -> HistoryResult<bool> {
        // Only the sessions that retention has removed are forgotten without a row in `erasure`.
        if self.index.bounds().removed.max(self.partly_evicted_range().until) > lowest {
            return Ok(true);
        }
        may_have_erased_unread_events(&self.connection, &self.index, lowest, read_until)
    }

    /// Overwrites some events of erased sessions. Returns whether there was work.
    pub(super) fn overwrite_next_erased_events(&mut self) -> HistoryResult<bool> {
        let Some(erasure) = PendingErasure::load_next(&self.connection, None)? else {
            self.retention.forget_hidden_sessions();
            return Ok(false);
        };
        let (amount, deductions) = self.commit_removal(|Self { connection, index, retention, .. }| {
            let mut overwritten = OverwrittenBytes::default();
            let amount = erasure.run_step(connection, index, &mut overwritten)?;
            let group_of = |session| retention.group_of_hidden_session(session);
            Ok((amount, overwritten.move_to_erased_shares(connection, group_of)?))
        })?;
        self.add_removed_amount(RemovalCause::Erasure, amount);
        self.retention.on_erased_events_overwritten(&deductions);
        Ok(true)
    }

    #[cfg(any(test, fuzzing))]
    pub(crate) fn begin_erasure_with_default_owner(&mut self, name: &str) -> HistoryResult<bool> {
        self.begin_session_erasure(name, |_| OwnerId::default())
    }

    /// Takes all steps of an erasure.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn erase_session_to_completion(&mut self, name: &str) -> HistoryResult<bool> {
        let had_events = self.begin_erasure_with_default_owner(name)?;
        while self.run_removal_step()? {}
        let result = self.finish_erasures();
        if result.is_err() && had_events {
            self.remember_erasure_for_retry(name);
        }
        result.map(|()| had_events)
    }
}
