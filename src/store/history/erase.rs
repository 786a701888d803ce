//! Erases a session, so that neither its events nor its name remain in the database or its write-ahead log.
//!
//! One commit deletes the session's row, which hides it from every query, and records the rest of the work in the table
//! `erasure`. Later events of the same name begin a session with another id. The old events are then overwritten in
//! steps.
//!
//! `secure_delete` alone is not enough: when SQLite moves rows between pages, it leaves copies in their unused space.
//! Rows of a retained segment never move, because they are only appended, and overwritten with zeros of the same
//! length. Retention reuses their space later (`erased_space.rs`).
//!
//! After a crash, the next start finishes the erasure.

use rusqlite::{Connection, OptionalExtension, params};

use super::checksum::ERASED_SUM;
use super::erased_space::OverwrittenBytes;
use super::index::{EventIndex, session_row};
use super::index_blocks::IndexBlock;
use super::limits::STEP_BYTES;
use super::rows::{
    HistoryResult, RemovedAmount, ScanOrder, SessionRowId, StoredSession, clamp_to_i64, read_u64_column,
};
use super::schema::PAGE_BYTES;
use super::segments::next_rows_to_remove;

/// How many unconfirmed erasures are recorded.
const HALF_ERASED_MAX: usize = 16;
/// What saving an erasure's progress counts towards [`STEP_BYTES`], so that sessions without events fill a step too.
const PROGRESS_BYTES: u64 = 1 << 10;

/// Identifies a core of one process, and so an entry of that process's cursors: the first key of the hash that assigned
/// sessions to cores, and the core's number.
pub(crate) type OwnerId = (u64, u16);

/// What this process knows about erasures beyond the file's contents. A rollback changes none of it.
#[derive(Debug)]
pub(super) struct Erasure {
    /// Whether the files may hold remains of sessions that retention has removed.
    has_remains: bool,
    /// Whether the write-ahead log may hold remains of erased sessions.
    has_remains_in_log: bool,
    /// The rounds of scrubbing that this process has committed.
    finished_scrubs: u64,
    /// The latest sessions whose erasure has failed, so that a repeated request reports them as erased.
    half_erased: Vec<Box<str>>,
}

impl Erasure {
    /// Assumes that an earlier process has left remains.
    pub(super) fn new() -> Self {
        Self { has_remains: true, has_remains_in_log: true, finished_scrubs: 0, half_erased: Vec::new() }
    }

    /// Notes that retention is removing events or sessions, of which the files can keep remains.
    pub(super) fn on_retention_removal(&mut self) {
        self.has_remains = true;
    }

    /// Returns whether the files may hold anything of a name, given its session.
    pub(super) fn is_needed(&self, session: Option<&StoredSession>) -> bool {
        // The name of a session that retention has removed may be left too.
        session.is_some() || self.has_remains
    }

    /// Notes that [`hide_session`] has been committed.
    pub(super) fn on_session_hidden(&mut self) {
        self.has_remains = false;
        self.has_remains_in_log = true;
    }

    pub(super) fn on_scrub_step_committed(&mut self, index: &EventIndex) {
        self.finished_scrubs += u64::from(!index.names().is_scrubbing());
    }

    pub(super) fn finished_scrubs(&self) -> u64 {
        self.finished_scrubs
    }

    pub(super) fn has_remains_in_log(&self) -> bool {
        self.has_remains_in_log
    }

    /// Notes that the write-ahead log is empty. An unfinished erasure will write remains to it again.
    pub(super) fn on_log_truncated(&mut self, is_erasing: bool) {
        self.has_remains_in_log = is_erasing;
    }

    /// Makes the next erasure of a session report its events again, because the client was told to repeat this one.
    pub(super) fn remember_erasure_for_retry(&mut self, name: &str) {
        self.half_erased.insert(0, name.into());
        self.half_erased.truncate(HALF_ERASED_MAX);
    }

    /// Returns whether a client was told to repeat the erasure of a session, and forgets that.
    pub(super) fn take_retry(&mut self, name: &str) -> bool {
        self.half_erased.extract_if(.., |other| **other == *name).count() > 0
    }
}

/// Deletes a session's row, and records the rest of the work. Returns that row, if there was one.
pub(super) fn hide_session(
    connection: &Connection,
    index: &mut EventIndex,
    name: &str,
    owner_at: impl Fn(u64) -> OwnerId,
) -> HistoryResult<Option<StoredSession>> {
    index.index_session(connection, name)?;
    let hidden = session_row(connection, name)?;
    if let Some(session) = &hidden {
        let (key, core) = owner_at(session.last_arrival());
        let [remaining, last_arrival, key] =
            [session.digest.event_count(), session.last_arrival(), key].map(u64::cast_signed);
        let replace = "REPLACE INTO erasure VALUES (?1, ?2, ?1 - 1, ?3, ?4, ?5)";
        connection.execute(replace, params![session.id, remaining, last_arrival, key, core])?;
        index.delete_session(connection, session)?;
    }

    index.names_mut().request_scrub();
    Ok(hidden)
}

/// Returns whether an erased session may have had an event above both `lowest` and its owner's `read_until`.
pub(super) fn may_have_erased_unread_events(
    connection: &Connection,
    index: &EventIndex,
    lowest: u64,
    read_until: &dyn Fn(OwnerId) -> u64,
) -> HistoryResult<bool> {
    let select = "SELECT last_arrival, owner_key, owner_core FROM erasure WHERE last_arrival > ?1";
    let mut statement = connection.prepare_cached(select)?;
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
    Ok(index.bounds().forgotten > newest.max(lowest))
}

/// Deletes the rows of the finished erasures whose events have expired.
pub(super) fn delete_expired_erasures(connection: &Connection, index: &EventIndex) -> rusqlite::Result<()> {
    let delete = "DELETE FROM erasure WHERE remaining IS NULL AND last_arrival <= ?1";
    connection.prepare_cached(delete)?.execute([index.bounds().removed.cast_signed()]).map(drop)
}

/// An unfinished row of `erasure`.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingErasure {
    session: SessionRowId,
    /// The events that have not been found yet. If the index lacks some, the segments are searched.
    remaining: u64,
    /// The arrival number that this search has reached.
    searched: u64,
    last_arrival: u64,
}

impl PendingErasure {
    /// Returns the first unfinished erasure of a session whose id is at least `lowest`.
    pub(super) fn load_next(connection: &Connection, lowest: Option<SessionRowId>) -> rusqlite::Result<Option<Self>> {
        let select = "SELECT session, remaining, searched, last_arrival FROM erasure \
                      WHERE session >= coalesce(?1, 0) AND remaining IS NOT NULL";
        let pending = connection.prepare_cached(select)?.query_row([lowest], |row| {
            let number = |column| read_u64_column(row, column);
            Ok(Self { session: row.get(0)?, remaining: number(1)?, searched: number(2)?, last_arrival: number(3)? })
        });
        pending.optional()
    }

    /// Overwrites some events. Short sessions share a step, because each step waits for the disk.
    pub(super) fn run_step(
        mut self,
        connection: &Connection,
        index: &mut EventIndex,
        overwritten: &mut OverwrittenBytes,
    ) -> HistoryResult<RemovedAmount> {
        let (mut amount, mut step_bytes) = (RemovedAmount::default(), 0);
        loop {
            amount = amount + self.overwrite_next_events(connection, index, overwritten, &mut step_bytes)?;
            step_bytes += PROGRESS_BYTES;
            match Self::load_next(connection, Some(self.session))? {
                Some(next) if self.remaining == 0 && step_bytes < STEP_BYTES => self = next,
                _ => return Ok(amount),
            }
        }
    }

    /// Overwrites some of the session's events, and saves the progress. Adds the bytes written to `step_bytes`.
    fn overwrite_next_events(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        overwritten: &mut OverwrittenBytes,
        step_bytes: &mut u64,
    ) -> HistoryResult<RemovedAmount> {
        let amount = match index.blocks(connection).first_index_block(self.session, ScanOrder::After(None))? {
            Some(block) => Some(self.overwrite_indexed_events(connection, index, &block, overwritten, step_bytes)?),
            None if self.remaining == 0 || self.searched >= self.last_arrival => None,
            None => Some(self.overwrite_unindexed_events(connection, index, overwritten)?),
        };

        // NULL marks the erasure as finished.
        let remaining = if amount.is_some() { Some(self.remaining.cast_signed()) } else { None };
        let update = "UPDATE erasure SET remaining = ?2, searched = ?3 WHERE session = ?1";
        connection.prepare_cached(update)?.execute(params![self.session, remaining, self.searched.cast_signed()])?;
        delete_expired_erasures(connection, index)?;
        Ok(amount.unwrap_or_default())
    }

    fn overwrite_indexed_events(
        &mut self,
        connection: &Connection,
        index: &mut EventIndex,
        block: &IndexBlock,
        overwritten: &mut OverwrittenBytes,
        step_bytes: &mut u64,
    ) -> rusqlite::Result<RemovedAmount> {
        let mut places = index.blocks(connection).delete_block_and_return_entries(self.session, block)?;
        let (mut amount, mut previous) = (RemovedAmount::default(), 0);
        while *step_bytes < STEP_BYTES
            && let Some(place) = places.pop()
        {
            // An expired event goes with its segment, for which the erasure waits.
            let mut found = 1;
            if place.arrival > index.bounds().removed {
                let own = self.overwrite_event(connection, index, place.arrival, Some(place.identity), overwritten)?;
                amount = amount + own;
                found = own.events;
                // The rows of other sessions on the same page are written too.
                let between = place.arrival.abs_diff(previous).saturating_sub(1);
                *step_bytes += own.bytes + PAGE_BYTES.min(between.saturating_mul(own.bytes));
                previous = place.arrival;
            }

            self.remaining = self.remaining.wrapping_sub(found);
            index.on_entry_deleted(&place);
        }

        index.blocks(connection).store_entries_as_blocks(self.session, &places)?;
        Ok(amount)
    }

    /// Continues the search for the events of a session whose index is damaged.
    fn overwrite_unindexed_events(
        &mut self,
        connection: &Connection,
        index: &EventIndex,
        overwritten: &mut OverwrittenBytes,
    ) -> rusqlite::Result<RemovedAmount> {
        let next = self.searched.max(index.bounds().removed) + 1;
        let mut amount = RemovedAmount::default();
        self.searched =
            index.segments().tables().keys().find(|first| **first > next).map_or(u64::MAX, |first| first - 1);
        if let Some((first, _)) = index.segments().tables().range(..=next).next_back() {
            for row in next_rows_to_remove(connection, &format!("event_{first}"), next.cast_signed())? {
                self.searched = row.row_id.cast_unsigned();
                amount = amount + self.overwrite_event(connection, index, self.searched, None, overwritten)?;
            }
        }
        Ok(amount)
    }

    fn overwrite_event(
        &self,
        connection: &Connection,
        index: &EventIndex,
        arrival: u64,
        identity: Option<i64>,
        overwritten: &mut OverwrittenBytes,
    ) -> rusqlite::Result<RemovedAmount> {
        let Some((first, _)) = index.segments().tables().range(..=arrival).next_back() else {
            return Ok(RemovedAmount::default());
        };
        // A damaged index must not erase another event, and one damaged column must not save this one.
        let update = format!(
            "UPDATE event_{first} SET json = zeroblob(length(json)), text_sum = ?2 \
             WHERE arrival = ?1 AND (session = ?3 OR identity = ?4) AND json != zeroblob(length(json))"
        );
        let values = params![arrival.cast_signed(), ERASED_SUM, self.session, identity];
        if connection.prepare_cached(&update)?.execute(values)? == 0 {
            return Ok(RemovedAmount::default());
        }
        let select = format!("SELECT length(json) FROM event_{first} WHERE arrival = ?1");
        let bytes =
            connection.prepare_cached(&select)?.query_row([arrival.cast_signed()], |row| read_u64_column(row, 0))?;
        overwritten.add_event(*first, self.session, bytes);
        Ok(RemovedAmount { events: 1, bytes })
    }
}
