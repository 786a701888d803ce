//! Builds the indexes of schema 3 from the events of schema 2, which stay where they are.
//!
//! The migration commits in steps, so it needs little memory and log space, and continues after a crash. It is
//! unfinished while the table `place` exists. Schema 2 did not record whose events it removed, so those losses are
//! unattributed.

use std::ops::ControlFlow::{Break, Continue};

use rusqlite::{Connection, OptionalExtension, Row};

use super::EventIndex;
use super::unindexed::INDEX_LAG;
use crate::store::history::checksum::{SegmentRowHead, StoredText};
use crate::store::history::rows::{
    HistoryResult, IndexEntry, NO_PLACEMENT, SessionRowId, StoredSession, read_u64_column,
};
use crate::store::history::segments::SegmentItem;
use crate::store::history::transaction::execute_statement;

/// The sessions or events of one commit.
const STEP_ROWS: usize = if cfg!(test) { 7 } else { 4096 };

/// Returns the label of an event, given its JSON text.
pub(crate) type EventLabeller<'a> = dyn FnMut(&[u8]) -> String + 'a;

/// An event of schema 2 that must be indexed.
struct LegacyEvent {
    session: SessionRowId,
    place: IndexEntry,
    label: String,
}

impl LegacyEvent {
    /// Creates an event whose text cannot be read, so that its label is unknown.
    fn damaged(session: SessionRowId, place: IndexEntry) -> Self {
        Self { session, place, label: String::new() }
    }
}

impl EventIndex {
    /// Returns the arrival number that an unfinished migration has reached.
    pub(crate) fn migration_progress(&self) -> Option<u64> {
        self.migrated_until
    }

    /// Takes one step of a migration that has reached the arrival number `done`.
    pub(crate) fn migrate_next_rows(
        &mut self,
        connection: &Connection,
        done: u64,
        label_of: &mut EventLabeller<'_>,
    ) -> HistoryResult<()> {
        if connection.table_exists(None, "old_session")? {
            self.migrate_sessions(connection)?;
        } else if self.is_indexing_due(INDEX_LAG) || !self.migrate_events(connection, done, label_of)? {
            if self.unindexed.is_empty() {
                return Ok(self.end_migration(connection)?);
            }
            self.index_longest_waiting_sessions(connection)?;
        }
        Ok(())
    }

    /// Moves some sessions to the new tables, as they were before their first retained event.
    fn migrate_sessions(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let select = "SELECT id, name, agent, lowest_epoch, lowest_seq, removed_epoch, removed_seq, \
                      removed_unsequenced FROM old_session ORDER BY id LIMIT 1";
        for _ in 0..STEP_ROWS {
            let next = connection
                .prepare_cached(select)?
                .query_row([], |row| self.decode_legacy_session(connection, row))
                .optional()?;
            let Some(mut session) = next else { return connection.execute_batch("DROP TABLE old_session") };
            self.create_session(connection, &mut session)?;
            let delete = "DELETE FROM old_session WHERE id = ?1";
            connection.prepare_cached(delete)?.execute([session.id])?;
        }
        Ok(())
    }

    fn decode_legacy_session(&self, connection: &Connection, row: &Row<'_>) -> rusqlite::Result<StoredSession> {
        let mut session = StoredSession::new(row.get(0)?, row.get(1)?, read_u64_column(row, 2)?);
        session.lowest = (row.get(3)?, row.get(4)?);
        session.removed = row.get::<_, Option<i64>>(5)?.zip(row.get(6)?).zip(row.get(7)?);
        if session.id.began_at() <= self.bounds.removed {
            let select = format!("SELECT {} FROM place WHERE session = ?1 AND arrival <= ?2", IndexEntry::COLUMNS);
            let mut statement = connection.prepare_cached(&select)?;
            let values = (session.id, self.bounds.removed.cast_signed());
            for place in statement.query_map(values, IndexEntry::from_row)? {
                let place = place?;
                session.removed = session.removed.max(Some((place.placement, !place.is_sequenced)));
            }
            session.removed_arrival = self.bounds.removed;
        }
        session.highest = session.removed.map_or(NO_PLACEMENT, |(placement, _)| placement);
        Ok(session)
    }

    /// Indexes some events after `done`. Returns whether there were any.
    fn migrate_events(
        &mut self,
        connection: &Connection,
        mut done: u64,
        label_of: &mut EventLabeller<'_>,
    ) -> rusqlite::Result<bool> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let begun = done;
        self.segments.scan_segments(connection, done, u64::MAX, &mut |item| {
            match item {
                SegmentItem::Row(row) => {
                    let SegmentRowHead { session, place, .. } = row.head;
                    match row.verified_text() {
                        StoredText::Erased => {}
                        StoredText::Damaged => events.push(LegacyEvent::damaged(session, place)),
                        StoredText::Intact(json, _) => {
                            bytes += json.len();
                            events.push(LegacyEvent { session, place, label: label_of(json) });
                        }
                    }
                }
                SegmentItem::Missing { until } => {
                    events.extend(self.entries_for_damaged_rows(connection, done, until)?);
                }
            }
            done = item.last_arrival();

            let is_step_full = events.len() >= STEP_ROWS || bytes >= STEP_ROWS << 10;
            Ok(if is_step_full { Break(()) } else { Continue(()) })
        })?;

        for LegacyEvent { session, place, label } in events {
            self.chunk.start_new_chunk_if_full(connection)?;
            let label = self.labels.intern(&label);
            if let Some(full) = self.reindex_event(connection, session, IndexEntry { label, ..place })? {
                self.index_session(connection, &full)?;
            }
        }

        self.bounds.last = self.bounds.last.max(done);
        self.migrated_until = Some(done);
        Ok(done > begun)
    }

    /// Returns entries for the damaged rows in `(after, until]`, so that reads continue to report them.
    fn entries_for_damaged_rows(
        &self,
        connection: &Connection,
        after: u64,
        until: u64,
    ) -> rusqlite::Result<Vec<LegacyEvent>> {
        // Only a damaged file needs this index.
        execute_statement(connection, "CREATE INDEX IF NOT EXISTS place_by_arrival ON place (arrival)")?;
        let mut statement = connection.prepare_cached(&format!(
            "SELECT {}, session FROM place INDEXED BY place_by_arrival \
             WHERE arrival > ?1 AND arrival <= ?2 ORDER BY arrival",
            IndexEntry::COLUMNS
        ))?;
        let listed = statement.query_map([after, until].map(u64::cast_signed), |row| {
            Ok(LegacyEvent::damaged(row.get(6)?, IndexEntry::from_row(row)?))
        })?;

        // The old index may lack the rows too. This entry makes a read by arrival report them even then.
        let end = IndexEntry { arrival: until, ..IndexEntry::default() };
        listed.chain([Ok(LegacyEvent::damaged(SessionRowId::UNKNOWN, end))]).collect()
    }

    fn end_migration(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        self.migrated_until = None;
        self.chunk.write_chunk_row(connection)?;
        // The table holds no text, and overwriting it would pass all of its pages through the log at once.
        connection.execute_batch("PRAGMA secure_delete = FAST; DROP TABLE place; PRAGMA secure_delete = ON")
    }
}
