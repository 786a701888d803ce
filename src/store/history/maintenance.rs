//! Schedules indexing and removal. Each step is one short commit, so that new events are stored between the steps.

use super::HistoryDatabase;
use super::index::INDEX_LAG;
use super::limits::STEP_BYTES;
use super::rows::{HistoryResult, RemovalCause, RemovedAmount, read_u64_column};
use super::schema::PAGE_BYTES;

impl HistoryDatabase {
    /// Returns the size of the database file, and the bytes of it that are in use.
    pub(crate) fn file_and_used_bytes(&self) -> HistoryResult<(u64, u64)> {
        let pages = |pragma| self.connection.pragma_query_value(None, pragma, |row| read_u64_column(row, 0));
        let all = pages("page_count")?;
        let free = pages("freelist_count")?;
        Ok((all * PAGE_BYTES, all.saturating_sub(free) * PAGE_BYTES))
    }

    /// Does the work that must keep pace with new events, in proportion to them: updates the index, and keeps a
    /// database that has reached its size limit from growing.
    pub(crate) fn run_urgent_maintenance(&mut self) -> HistoryResult<()> {
        self.reload_if_stale()?;
        while self.index.is_indexing_due(INDEX_LAG) {
            self.in_write_transaction(|database| database.index.index_longest_waiting_sessions(&database.connection))?;
        }

        if let Some(allowed) = self.retention.begin_size_check(self.limits) {
            let mut used = self.file_and_used_bytes()?.1;
            while used > allowed && self.retention.has_work_budget(self.limits) && self.run_retention_step()? {
                used = self.file_and_used_bytes()?.1;
            }
            self.retention.end_size_check(used, allowed);
        }
        Ok(())
    }

    /// Takes one step of deleting expired and erased events. Returns whether there was any work.
    pub(crate) fn run_removal_step(&mut self) -> HistoryResult<bool> {
        self.reload_if_stale()?;
        if self.is_erasing() {
            // An expired segment may hold events of an erased session, and the labels must be released before a scrub.
            // Overwriting comes first, because a full history under load nearly always has an expired segment.
            if self.index.names().is_scrubbing()
                || !(self.run_partial_eviction_step()?
                    || self.overwrite_next_erased_events()?
                    || self.delete_expired()?)
            {
                self.commit_removal(|database| database.index.run_name_scrub_step(&database.connection))?;
                self.erasure.on_scrub_step_committed(&self.index);
            }
            return Ok(true);
        }
        Ok(self.run_retention_step()?
            || (self.file_and_used_bytes()?.0 > self.limits.file_bytes_max() && self.vacuum(0)?))
    }

    /// Takes one step towards the limits. Returns whether there was any work.
    fn run_retention_step(&mut self) -> HistoryResult<bool> {
        let lag = INDEX_LAG.min((self.index.bounds().last - self.index.bounds().removed) / 8);
        Ok(self.run_partial_eviction_step()?
            || self.delete_expired()?
            // The space of erased events can be reused only after they have been overwritten.
            || (self.is_erasing() && self.overwrite_next_erased_events()?)
            || self.sweep_expired_entries(lag)?
            || self.drop_tombstones_over_limit()?
            || self.measure_next_segment_usage()?
            || self.expire_by_size()?
            || self.measure_next_outdated_segment()?)
    }

    /// Does one step of the work that can wait until no events arrive. Returns whether there was any.
    pub(crate) fn run_idle_maintenance(&mut self) -> HistoryResult<bool> {
        Ok(self.run_indexing_step()?
            || self.sweep_expired_entries(0)?
            || self.vacuum(2 * self.limits.target_segment_bytes())?)
    }

    /// Writes some waiting index entries. Returns whether there were any.
    pub(crate) fn run_indexing_step(&mut self) -> HistoryResult<bool> {
        self.reload_if_stale()?;
        if self.index.is_fully_written() {
            Ok(false)
        } else {
            self.commit_removal(|database| database.index.index_longest_waiting_sessions(&database.connection))
                .map(|()| true)
        }
    }

    /// Shrinks the file if more than `kept_bytes` are free. Returns whether it did.
    pub(super) fn vacuum(&mut self, kept_bytes: u64) -> HistoryResult<bool> {
        let (before, used) = self.file_and_used_bytes()?;
        if before - used <= kept_bytes {
            return Ok(false);
        }
        self.in_write_transaction(|database| {
            let pages = STEP_BYTES / PAGE_BYTES;
            let mut statement = database.connection.prepare(&format!("PRAGMA incremental_vacuum({pages})"))?;
            let mut steps = statement.query([])?;
            while steps.next()?.is_some() {}
            Ok(())
        })?;
        Ok(self.file_and_used_bytes()?.0 < before)
    }

    /// Commits a step of a removal, which must also succeed on a nearly full disk.
    pub(super) fn commit_removal<T>(
        &mut self,
        changes: impl FnOnce(&mut Self) -> HistoryResult<T>,
    ) -> HistoryResult<T> {
        self.truncate_wal_if_disk_low();
        self.index.save_bounds_with_next_commit();
        self.in_write_transaction(changes)
    }

    pub(super) fn add_removed_amount(&mut self, cause: RemovalCause, amount: RemovedAmount) {
        self.removals[cause as usize] = self.removals[cause as usize] + amount;
    }

    /// Returns what has been deleted or overwritten for a cause since the last call.
    pub(crate) fn take_removed_amount(&mut self, cause: RemovalCause) -> RemovedAmount {
        std::mem::take(&mut self.removals[cause as usize])
    }

    /// Takes all steps of retention.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn enforce_limits(&mut self, now_ms: u64) -> HistoryResult<()> {
        self.expire_by_age(now_ms)?;
        while self.run_removal_step()? {}
        Ok(())
    }
}
