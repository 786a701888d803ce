//! Removes expired events from their sessions' indexes, and keeps what each session has lost.
//!
//! Entries are deleted late and in bulk, for the reason that they are written in bulk. Until then, a query corrects a
//! session's summary itself. The row of a session without events stays as its *tombstone*.
//!
//! Invariant: a query sees the same losses before and after the entries are deleted. For example, a session has the
//! events 3, 8 and 12, and all events up to 10 expire. Its row still begins at 3, which shows that it is out of date.
//! Both a query and the sweep then subtract 3 and 8, and get a session that begins at 12 with a `removed_arrival` of 8.
//! A consumer that had read up to 8 has missed nothing of it.
//!
//! A tombstone lets `pub` continue the session's `seq`, and spares consumers of other sessions a gap notice. Tombstones
//! survive restarts. Each takes about 200 bytes of `RetentionLimits::tombstone_bytes_max` (`history/limits.rs`).
//! Erasing a session removes its tombstone too.

use std::ops::ControlFlow::{self, Break, Continue};

use rusqlite::Connection;

use super::EventIndex;
use super::read::IndexReader;
use super::sessions::query_first_session;
use crate::store::history::event_digest::EventDigest;
use crate::store::history::index_blocks::IndexBlock;
use crate::store::history::query::{IndexQuery, PATTERNS_MAX};
use crate::store::history::rows::{HistoryResult, IndexEntry, ScanOrder, StoredSession, clamp_to_i64, select_sessions};

/// The sessions and blocks that one commit rewrites.
const STEP_ROWS: usize = if cfg!(test) { 3 } else { 32 };

/// What a sweep deletes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Sweep {
    /// The expired entries of the sessions whose first arrival number is at most `until`.
    ExpiredEntries { until: u64 },
    /// The oldest tombstones, while all of them take more than `bytes_max`.
    Tombstones { bytes_max: u64 },
}

/// Blocks of one session that each have at least one expired entry.
struct ExpiredBlocks {
    blocks: Vec<IndexBlock>,
    /// The first arrival number in the session's other blocks, or [`EventDigest::NO_ARRIVAL`] if there are none. If
    /// those have expired entries too, it may be the number of any such entry.
    first_in_others: u64,
}

/// Takes an expired event out of its session's summary.
fn subtract_expired_event(session: &mut StoredSession, place: &IndexEntry) {
    session.digest.subtract_from_label_count(place.label, 1);
    session.removed = session.removed.max(Some((place.placement, !place.is_sequenced)));
    session.removed_arrival = session.removed_arrival.max(place.arrival);
}

impl IndexReader<'_> {
    /// Returns up to `count` of a session's blocks with an entry up to `until`.
    fn blocks_with_expired_entries(
        &self,
        session: &StoredSession,
        until: u64,
        count: usize,
    ) -> rusqlite::Result<ExpiredBlocks> {
        let mut expired = Vec::new();
        let mut first = EventDigest::NO_ARRIVAL;
        _ = self.blocks().visit_index_blocks(session.id, ScanOrder::After(None), &mut |block| {
            if block.digest.first_arrival() <= until && expired.len() < count {
                expired.push(block);
                return Ok(Continue(()));
            }
            first = first.min(block.digest.first_arrival());
            // A later block of a disordered session can have earlier events. Once an expired block is left over, the
            // session needs another sweep anyway.
            Ok(if session.is_disordered && first > until { Continue(()) } else { Break(()) })
        })?;
        Ok(ExpiredBlocks { blocks: expired, first_in_others: first })
    }

    /// Corrects a session's summary for the expired events that are still in its index.
    pub(super) fn session_without_expired_events(&self, mut session: StoredSession) -> rusqlite::Result<StoredSession> {
        let removed = self.index.bounds.removed;
        if session.digest.first_arrival() > removed {
            return Ok(session);
        }

        let ExpiredBlocks { blocks, first_in_others: mut first } =
            self.blocks_with_expired_entries(&session, removed, usize::MAX)?;
        let mut correct = |session: &mut StoredSession, places: &[IndexEntry]| {
            for place in places {
                if place.arrival <= removed {
                    subtract_expired_event(session, place);
                } else {
                    first = first.min(place.arrival);
                }
            }
        };

        let is_fully_expired = |block: &IndexBlock| block.digest.last_arrival() <= removed;
        for (index, block) in blocks.iter().enumerate() {
            // Entries are decoded only to find the first retained event and the highest removed placement. For a block
            // that has neither, the digest is enough.
            let is_higher_placement_removed = blocks
                .get(index + 1)
                .is_some_and(|next| is_fully_expired(next) && next.last.placement != block.last.placement);
            if is_fully_expired(block) && is_higher_placement_removed {
                for (label, count) in block.digest.label_counts() {
                    session.digest.subtract_from_label_count(*label, *count);
                }
                session.removed_arrival = session.removed_arrival.max(block.digest.last_arrival());
            } else {
                correct(&mut session, &self.blocks().block_entries(block)?);
            }
        }

        let waiting = self.index.unindexed_entries(&session);
        correct(&mut session, waiting);
        session.digest.set_first_arrival(first);
        Ok(session)
    }

    /// Visits the wanted sessions that have lost an event above `after` to retention, until `visit` breaks.
    pub(crate) fn visit_sessions_with_losses(
        &self,
        after: u64,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(&StoredSession) -> HistoryResult<ControlFlow<()>>,
    ) -> HistoryResult<()> {
        let removed = self.index.bounds.removed;
        let mut offer = |session: &StoredSession| {
            let may_have_lost = session.removed_arrival > after || session.digest.first_arrival() <= removed;
            if !may_have_lost || session.last_arrival() <= after || query.last_wanted_arrival(&session.name).is_none() {
                return Ok(Continue(()));
            }
            let session = self.session_without_expired_events(session.clone())?;
            if session.removed_arrival > after { visit(&session) } else { Ok(Continue(())) }
        };

        let mut selected = self.sessions_named_by_query(query)?;
        if selected.is_none() && query.session_patterns(PATTERNS_MAX).is_some() {
            // Read the wanted sessions or those with a loss, whichever are fewer. Counting reads only an index.
            let count = "SELECT count(*) FROM session WHERE removed_arrival > ?1 AND removed_arrival > 0";
            let lossy: u32 =
                self.connection.prepare_cached(count)?.query_row([clamp_to_i64(after)], |row| row.get(0))?;
            selected = self.sessions_named_by_query_up_to(lossy as usize, query)?;
        }

        let candidates = match &selected {
            Some(selected) => Vec::from_iter(selected),
            None => self.sessions_with_waiting_entries().collect(),
        };
        for session in candidates {
            if offer(session)?.is_break() {
                return Ok(());
            }
        }
        if selected.is_some() {
            return Ok(());
        }

        // A swept row records its loss. An unswept row only shows that it begins among the expired events. The unary
        // `+` keeps SQLite from choosing that column's index.
        let swept = select_sessions!("removed_arrival > ?1 AND removed_arrival > 0 AND +first_arrival > ?2");
        let unswept = select_sessions!("first_arrival <= ?2 AND +last_arrival > ?1");
        for select in [swept, unswept] {
            let mut statement = self.connection.prepare_cached(select)?;
            for session in statement.query_map([after, removed].map(clamp_to_i64), StoredSession::from_row)? {
                let session = session?;
                let was_offered_from_memory = self.index.has_waiting_entries(&session);
                if !was_offered_from_memory && offer(&session)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

impl EventIndex {
    pub(crate) fn next_session_to_sweep(
        &self,
        connection: &Connection,
        sweep: Sweep,
    ) -> rusqlite::Result<Option<StoredSession>> {
        match sweep {
            Sweep::ExpiredEntries { until } => {
                // A damaged, negative number does not show that anything has expired.
                let select = select_sessions!("first_arrival BETWEEN 0 AND ?1 ORDER BY first_arrival LIMIT 1");
                query_first_session(connection, select, [until.cast_signed()])
            }
            Sweep::Tombstones { bytes_max } if self.tombstone_bytes > bytes_max => {
                let select =
                    select_sessions!("last_arrival = 0 AND removed_arrival > 0 ORDER BY removed_arrival LIMIT 1");
                query_first_session(connection, select, [])
            }
            Sweep::Tombstones { .. } => Ok(None),
        }
    }

    /// Sweeps one commit's worth of sessions.
    pub(crate) fn sweep_sessions(&mut self, connection: &Connection, sweep: Sweep) -> HistoryResult<()> {
        let mut rows = 0;
        while rows < STEP_ROWS
            && let Some(session) = self.next_session_to_sweep(connection, sweep)?
        {
            rows += match sweep {
                _ if self.has_waiting_entries(&session) => self.index_session(connection, &session.name).map(|_| 1)?,
                Sweep::ExpiredEntries { .. } => {
                    self.delete_expired_session_entries(connection, session, self.bounds.removed)?
                }
                Sweep::Tombstones { .. } => self.delete_session(connection, &session).map(|()| 1)?,
            };
        }
        Ok(())
    }

    /// Deletes some of a session's entries up to `until`. Returns the rows that it wrote.
    pub(crate) fn delete_expired_session_entries(
        &mut self,
        connection: &Connection,
        mut session: StoredSession,
        until: u64,
    ) -> rusqlite::Result<usize> {
        let ExpiredBlocks { blocks, first_in_others: mut first } =
            self.reader(connection).blocks_with_expired_entries(&session, until, STEP_ROWS)?;
        for block in &blocks {
            let mut places = self.blocks(connection).delete_block_and_return_entries(session.id, block)?;
            for place in places.extract_if(.., |place| place.arrival <= until) {
                subtract_expired_event(&mut session, &place);
                self.labels.on_event_removed(place.label);
            }
            first = places.iter().map(|place| place.arrival).fold(first, u64::min);
            self.blocks(connection).store_entries_as_blocks(session.id, &places)?;
        }
        session.digest.set_first_arrival(first);
        session.is_disordered &= session.has_events();
        self.save_session(connection, &mut session)?;
        Ok(1 + blocks.len())
    }
}
