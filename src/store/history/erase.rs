//! Erases a session, so that neither its events nor its name remain in the database or its write-ahead log.
//!
//! One commit deletes the session's row, which hides it from every query, and records the rest of the work in the table
//! `erasure`. Later events of the same name begin a session with another id. The old events are then overwritten in
//! steps.
//!
//! `secure_delete` alone is not enough: when SQLite moves rows between pages, it leaves copies in their unused space.
//! Rows of a retained segment never move, because they are only appended, and overwritten with zeros of the same
//! length.

use rusqlite::{OptionalExtension, params};

use super::HistoryDatabase;
use super::checksum::ERASED_SUM;
use super::index_blocks::IndexBlock;
use super::maintenance::STEP_BYTES;
use super::rows::{HistoryResult, RemovalCause, RemovedAmount, ScanOrder, clamp_to_i64, read_u64_column};
use super::schema::PAGE_BYTES;

/// How many unconfirmed erasures are remembered.
const HALF_ERASED_MAX: usize = 16;

/// Identifies a core of one process, and so an entry of that process's cursors: the first key of the hash that assigned
/// sessions to cores, and the core's number.
pub(crate) type OwnerId = (u64, u16);

/// An unfinished row of `erasure`.
#[derive(Debug, Clone, Copy)]
struct PendingErasure {
    session: u64,
    /// The events that have not been found yet. If the index lacks some, the segments are searched.
    remaining: u64,
    /// The arrival number that this search has reached.
    searched: u64,
    last_arrival: u64,
}

impl HistoryDatabase {
    /// Hides a session from all queries. Returns whether it had stored events. They stay in the files while
    /// [`HistoryDatabase::is_erasing`]. `owner_at` returns the session's owner at an arrival number.
    pub(crate) fn begin_session_erasure(
        &mut self,
        name: &str,
        owner_at: impl Fn(u64) -> OwnerId,
    ) -> HistoryResult<bool> {
        let session = self.in_read_transaction(|database| database.session(name))?;
        // The name of a session that retention has removed may be left too.
        if session.is_some() || self.has_remains {
            self.commit_removal(|database| {
                database.index_session(name)?;
                if let Some(session) = database.session_row(name)? {
                    let (key, core) = owner_at(session.last_arrival());
                    let values = [session.id, session.digest.event_count(), session.last_arrival(), key, core.into()];
                    let replace = "REPLACE INTO erasure VALUES (?1, ?2, ?1 - 1, ?3, ?4, ?5)";
                    database.connection.execute(replace, values.map(u64::cast_signed))?;
                    database.delete_session(&session)?;
                }
                database.needs_scrub = true;
                Ok(())
            })?;
            self.cache.get_mut().clear();
            self.has_remains = false;
            self.has_remains_in_log = true;
        }
        let is_repeated = self.half_erased.extract_if(.., |other| **other == *name).count() > 0;
        Ok(is_repeated || session.is_some_and(|session| session.has_events()))
    }

    /// Returns whether [`HistoryDatabase::run_removal_step`] has work left for an erasure.
    pub(crate) fn is_erasing(&self) -> bool {
        self.name_scrub_rounds_left() > 0
    }

    fn name_scrub_rounds_left(&self) -> u64 {
        // After a rollback, one round may be in progress and another needed, whatever the fields say.
        if self.is_stale { 2 } else { u64::from(self.scrub.is_some()) + u64::from(self.needs_scrub) }
    }

    /// Returns the round of scrubbing that covers all erasures that have begun.
    pub(crate) fn scrub_round_covering_all_erasures(&self) -> u64 {
        self.finished_scrubs + self.name_scrub_rounds_left()
    }

    /// Returns whether the erasures that `round` covers need only [`HistoryDatabase::finish_erasures`].
    pub(crate) fn is_scrub_round_finished(&self, round: u64) -> bool {
        round <= self.finished_scrubs || !self.is_erasing()
    }

    /// Takes the last step of the erasures that have been scrubbed.
    pub(crate) fn finish_erasures(&mut self) -> HistoryResult<()> {
        if self.has_remains_in_log {
            self.truncate_wal()?;
            self.has_remains_in_log = self.is_erasing();
        }
        Ok(())
    }

    /// Makes the next erasure of a session report its events again, because the client was told to repeat this one.
    pub(crate) fn remember_erasure_for_retry(&mut self, name: &str) {
        self.half_erased.insert(0, name.into());
        self.half_erased.truncate(HALF_ERASED_MAX);
    }

    /// Returns whether the session with this id was erased. Its row in `erasure` stays until its events expire.
    pub(super) fn is_erased(&self, id: u64) -> rusqlite::Result<bool> {
        self.connection.prepare_cached("SELECT 1 FROM erasure WHERE session = ?1")?.exists([id.cast_signed()])
    }

    /// Returns whether a forgotten session may have had an event above both `lowest` and its owner's `read_until`.
    pub(crate) fn may_have_dropped_unread_events(
        &self,
        lowest: u64,
        read_until: &dyn Fn(OwnerId) -> u64,
    ) -> HistoryResult<bool> {
        // Only the sessions that retention has removed are forgotten without a row in `erasure`.
        if self.bounds.removed.max(self.thinned.until) > lowest {
            return Ok(true);
        }
        let select = "SELECT last_arrival, owner_key, owner_core FROM erasure WHERE last_arrival > ?1";
        let mut statement = self.connection.prepare_cached(select)?;
        let mut rows = statement.query([clamp_to_i64(lowest)])?;
        let mut newest = 0;
        while let Some(row) = rows.next()? {
            let arrival = read_u64_column(row, 0)?;
            newest = arrival.max(newest);
            let owner = read_u64_column(row, 1).ok().zip(row.get(2).ok());
            if arrival > owner.map_or(lowest, read_until) {
                return Ok(true);
            }
        }
        Ok(self.bounds.forgotten > newest.max(lowest))
    }

    /// Deletes the rows of the finished erasures whose events have expired.
    pub(super) fn delete_expired_erasures(&self) -> rusqlite::Result<()> {
        let delete = "DELETE FROM erasure WHERE remaining IS NULL AND last_arrival <= ?1";
        self.connection.prepare_cached(delete)?.execute([self.bounds.removed.cast_signed()]).map(drop)
    }

    /// Overwrites some events of an erased session. Returns whether there was work.
    pub(super) fn overwrite_next_erased_events(&mut self) -> HistoryResult<bool> {
        let select = "SELECT session, remaining, searched, last_arrival FROM erasure WHERE remaining IS NOT NULL";
        let pending = self.connection.prepare_cached(select)?.query_row([], |row| {
            let number = |column| read_u64_column(row, column);
            Ok(PendingErasure {
                session: number(0)?,
                remaining: number(1)?,
                searched: number(2)?,
                last_arrival: number(3)?,
            })
        });
        let Some(mut erasure) = pending.optional()? else { return Ok(false) };
        let amount = self.commit_removal(|database| {
            let amount = match database.first_index_block(erasure.session, ScanOrder::After(None))? {
                Some(block) => Some(database.overwrite_indexed_events(&mut erasure, &block)?),
                None if erasure.remaining == 0 || erasure.searched >= erasure.last_arrival => None,
                None => Some(database.overwrite_unindexed_events(&mut erasure)?),
            };
            let values = [Some(erasure.session), amount.map(|_| erasure.remaining), Some(erasure.searched)];
            let update = "UPDATE erasure SET remaining = ?2, searched = ?3 WHERE session = ?1";
            database.connection.prepare_cached(update)?.execute(values.map(|value| value.map(u64::cast_signed)))?;
            database.delete_expired_erasures()?;
            Ok(amount.unwrap_or_default())
        })?;
        self.add_removed_amount(RemovalCause::Erasure, amount);
        Ok(true)
    }

    fn overwrite_indexed_events(
        &mut self,
        erasure: &mut PendingErasure,
        block: &IndexBlock,
    ) -> rusqlite::Result<RemovedAmount> {
        let mut places = self.delete_block_and_return_entries(erasure.session, block)?;
        let mut amount = RemovedAmount::default();
        let mut other_bytes = 0;
        let mut previous = 0;
        while amount.bytes + other_bytes < STEP_BYTES
            && let Some(place) = places.pop()
        {
            // An expired event goes with its segment, for which the erasure waits.
            let mut found = 1;
            if place.arrival > self.bounds.removed {
                let own = self.overwrite_event(erasure.session, place.arrival, Some(place.identity))?;
                amount = amount + own;
                found = own.events;
                // The rows of other sessions on the same page are written too.
                let between = place.arrival.abs_diff(previous).saturating_sub(1);
                other_bytes += PAGE_BYTES.min(between.saturating_mul(own.bytes));
                previous = place.arrival;
            }
            erasure.remaining = erasure.remaining.wrapping_sub(found);
            self.labels.on_event_removed(place.label);
        }
        self.store_entries_as_blocks(erasure.session, &places)?;
        Ok(amount)
    }

    /// Continues the search for the events of a session whose index is damaged.
    fn overwrite_unindexed_events(&self, erasure: &mut PendingErasure) -> rusqlite::Result<RemovedAmount> {
        let next = erasure.searched.max(self.bounds.removed) + 1;
        let mut amount = RemovedAmount::default();
        erasure.searched = self.segments.keys().find(|first| **first > next).map_or(u64::MAX, |first| first - 1);
        if let Some((first, _)) = self.segments.range(..=next).next_back() {
            for (arrival, _) in self.next_rows_to_remove(&format!("event_{first}"), next.cast_signed())? {
                erasure.searched = arrival.cast_unsigned();
                amount = amount + self.overwrite_event(erasure.session, erasure.searched, None)?;
            }
        }
        Ok(amount)
    }

    fn overwrite_event(&self, session: u64, arrival: u64, identity: Option<i64>) -> rusqlite::Result<RemovedAmount> {
        let Some((first, _)) = self.segments.range(..=arrival).next_back() else { return Ok(RemovedAmount::default()) };
        // A damaged index must not erase another event, and one damaged column must not save this one.
        let update = format!(
            "UPDATE event_{first} SET json = zeroblob(length(json)), text_sum = ?2 \
             WHERE arrival = ?1 AND (session = ?3 OR identity = ?4) AND json != zeroblob(length(json))"
        );
        let values = params![arrival.cast_signed(), ERASED_SUM, session.cast_signed(), identity];
        if self.connection.prepare_cached(&update)?.execute(values)? == 0 {
            return Ok(RemovedAmount::default());
        }
        let select = format!("SELECT length(json) FROM event_{first} WHERE arrival = ?1");
        let bytes = self
            .connection
            .prepare_cached(&select)?
            .query_row([arrival.cast_signed()], |row| read_u64_column(row, 0))?;
        Ok(RemovedAmount { events: 1, bytes })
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
