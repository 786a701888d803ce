//! Applies edits to `delivery.db` in transactions, and runs queries.
//!
//! Invariant: a failed transaction changes neither the file nor the dead letter counters.

mod dead_letters;
mod disk_space;
mod letter_table;
mod restart_state;

use std::collections::BTreeMap;
use std::ops::Range;

use rusqlite::types::{FromSqlError, ValueRef};
use rusqlite::{Connection, OptionalExtension, Result, Row, ToSql, params};

use crate::store::letter_limits::LetterLimits;
use crate::store::query::{QueryResult, StoreQuery};
use crate::store::row_reader::{FromRow, RowReader};
use crate::store::rows::no_subscriber::LetterOutcome;
use crate::store::rows::{DeadLetterRow, Edit, EventRow, PendingRow, SessionRow, SubscriptionRow};
use letter_table::SqliteLetters;

/// The SQLite connection, with the counters and cleanup work that are tracked in memory.
#[derive(Debug)]
pub(super) struct Database {
    connection: Connection,
    letters: LetterLimits,
    /// Whether dead letters have been dropped since the file last had few free pages.
    has_dropped_dead_letters: bool,
    /// Ended sessions that may still have events.
    ended: Vec<i64>,
    /// The highest sequence that the current transaction has settled, by session and subscription.
    settled: BTreeMap<(u64, u32), u64>,
}

/// The most events of an ended session that one cleanup step deletes. A session may have a million.
const SWEPT_EVENTS: i64 = 1000;
/// Events of these sizes would leave up to half of each 4 KiB page empty, so they are stored in two parts.
const SPLIT_BYTES: Range<usize> = 1200..2800;
/// The size of the first part. Four such rows fill a page.
const HEAD_BYTES: usize = 900;

impl Database {
    /// Counts the dead letters, and finds the ended sessions that still have events.
    pub(super) fn new(connection: Connection, dead_letters_max: u64) -> Result<Self> {
        connection.set_prepared_statement_cache_capacity(64);
        let letters = SqliteLetters(&connection).load_limits(dead_letters_max)?;
        // Reads one index entry per session instead of scanning all events.
        let ended = "WITH RECURSIVE holder (session) AS (
                         SELECT min(session) FROM event
                         UNION ALL
                         SELECT (SELECT min(session) FROM event WHERE session > holder.session) FROM holder
                         WHERE holder.session IS NOT NULL
                     )
                     SELECT session FROM holder
                     WHERE session IS NOT NULL AND session NOT IN (SELECT incarnation FROM session)";
        let ended = connection.prepare(ended)?.query_map([], |row| row.get(0))?.collect::<Result<_>>()?;
        Ok(Self { connection, letters, has_dropped_dead_letters: false, ended, settled: BTreeMap::new() })
    }

    /// Discards the state in memory, as a restart does.
    #[cfg(test)]
    pub(super) fn reopen(self) -> Self {
        Self::new(self.connection, crate::store::DEAD_LETTERS_MAX).unwrap()
    }

    /// Returns the connection, for reading whole tables.
    pub(super) const fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(super) const fn letter_limits(&mut self) -> &mut LetterLimits {
        &mut self.letters
    }

    /// Loads all sessions and subscriptions, deletes orphaned pending deliveries, and reserves each session's next
    /// `block` sequences. The returned rows have the values from before the reservation.
    fn recover_sessions(&self, block: u64) -> Result<(Vec<SessionRow>, Vec<SubscriptionRow>)> {
        let transaction = self.connection.unchecked_transaction()?;
        self.connection.execute("DELETE FROM pending WHERE session NOT IN (SELECT incarnation FROM session)", [])?;
        let sessions = self.query_all("SELECT * FROM session ORDER BY incarnation")?;
        let subscriptions = self.query_all("SELECT * FROM subscription ORDER BY session, number")?;
        let reserve = "UPDATE session SET sequence_reserved = sequence_reserved + ?1";
        self.connection.execute(reserve, [to_signed(block)])?;
        transaction.commit()?;
        Ok((sessions, subscriptions))
    }

    fn query_all<T: FromRow>(&self, query: &str) -> Result<Vec<T>> {
        self.connection.prepare(query)?.query_map([], |row| T::from_row(row))?.collect()
    }

    /// Passes every pending delivery to `take`, ordered by session and sequence.
    pub(super) fn for_each_pending_delivery(&self, mut take: impl FnMut(PendingRow)) -> Result<()> {
        let query = "SELECT * FROM pending ORDER BY session, sequence, subscription";
        let mut statement = self.connection.prepare(query)?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            take(PendingRow::from_row(row)?);
        }
        Ok(())
    }

    /// Applies `edits` in one transaction.
    pub(super) fn apply_edits<'a>(&mut self, edits: impl Iterator<Item = &'a Edit>) -> Result<()> {
        let result = self.try_apply_edits(&edits.collect::<Vec<_>>());
        if result.is_ok() {
            self.letters.on_commit();
        } else {
            self.letters.on_rollback();
        }
        result
    }

    fn try_apply_edits(&mut self, edits: &[&Edit]) -> Result<()> {
        self.execute_counting_rows("BEGIN IMMEDIATE", &[])?;
        let applied = self
            .letters
            .admit(&mut SqliteLetters(&self.connection), edits)
            .and_then(|()| edits.iter().try_for_each(|edit| self.apply_edit(edit)))
            .and_then(|()| self.letters.evict(&mut SqliteLetters(&self.connection)));
        // A subscription's cursor must outlive its last pending row.
        let settled = std::mem::take(&mut self.settled).into_iter();
        let mut cursors =
            settled.map(|((session, subscription), sequence)| Edit::Reach { session, subscription, sequence });
        let applied = applied.and_then(|()| cursors.try_for_each(|edit| self.apply_edit(&edit)));
        let result = applied.and_then(|()| self.execute_counting_rows("COMMIT", &[]));
        if result.is_err() && !self.connection.is_autocommit() {
            self.execute_counting_rows("ROLLBACK", &[])?;
        }
        result.map(|_| ())
    }

    /// Runs a cached statement, and returns the number of changed rows.
    fn execute_counting_rows(&self, statement: &str, values: &[&dyn ToSql]) -> Result<usize> {
        self.connection.prepare_cached(statement)?.execute(values)
    }

    fn apply_edit(&mut self, edit: &Edit) -> Result<()> {
        match edit {
            Edit::SaveSession(row) => self.save_session(row),
            Edit::EndSession(session) => self.end_session(*session),
            Edit::SaveSubscription(row) => self.save_subscription(row),
            Edit::Reach { session, subscription, sequence } => self.execute(
                "UPDATE subscription SET last_sequence = ?3 WHERE session = ?1 AND number = ?2 AND last_sequence < ?3",
                params![to_signed(*session), subscription, to_signed(*sequence)],
            ),
            Edit::DropSubscription { session, subscription } => {
                let key = params![to_signed(*session), subscription];
                self.execute("DELETE FROM subscription WHERE session = ?1 AND number = ?2", key)?;
                self.execute("DELETE FROM pending WHERE session = ?1 AND subscription = ?2", key)
            }
            Edit::SaveEvent(row) => self.save_event(row),
            Edit::DropEvents { session, sequences } => self.drop_events(*session, sequences),
            Edit::Track(row) => self.save_pending_delivery(row),
            Edit::Attempt { session, sequence, subscription, attempts, at_ms } => self.execute(
                "UPDATE pending SET attempts = ?4, last_attempt_at_ms = ?5
                 WHERE session = ?1 AND sequence = ?2 AND subscription = ?3",
                params![to_signed(*session), to_signed(*sequence), subscription, attempts, to_signed(*at_ms)],
            ),
            Edit::Settle { session, sequence, subscription } => {
                let highest = self.settled.entry((*session, *subscription)).or_default();
                *highest = (*highest).max(*sequence);
                self.execute(
                    "DELETE FROM pending WHERE session = ?1 AND sequence = ?2 AND subscription = ?3",
                    params![to_signed(*session), to_signed(*sequence), subscription],
                )
            }
            Edit::SaveSessionState(row) => self.save_session_state(row),
            Edit::SaveEndedSession(row) => self.save_ended_session(row),
            Edit::SaveLease(row) => self.save_lease(row),
            Edit::ReleaseLease(row) => self.release_lease(row),
            Edit::SaveRecentEvents(row) => self.save_recent_events(row),
            Edit::Reject(row) => self.save_nack(row),
            Edit::AcknowledgeDeadLetters { session, tenant, event_id, sequence } => {
                self.delete_acknowledged_dead_letters(session, tenant.as_deref(), event_id, *sequence)
            }
            Edit::SaveDeadLetter(row) => self.save_dead_letter(row),
            Edit::DropDeadLetter(id) => self.drop_dead_letter(id),
            Edit::SaveNoSubscriberLetter { row, outcome, .. } => match outcome.get() {
                LetterOutcome::Added => self.save_dead_letter(row),
                LetterOutcome::Known | LetterOutcome::Refused => Ok(()),
            },
            Edit::DropNoSubscriberLetter { session, tenant, key } => {
                let found = SqliteLetters(&self.connection).find_by_key(session, tenant.as_deref(), key)?;
                found.map_or(Ok(()), |id| self.drop_dead_letter(&id))
            }
        }
    }

    /// Runs a cached statement, and ignores the number of changed rows.
    fn execute(&self, statement: &str, values: &[&dyn ToSql]) -> Result<()> {
        self.execute_counting_rows(statement, values).map(|_| ())
    }

    fn save_session(&self, row: &SessionRow) -> Result<()> {
        let SessionRow { name, tenant, .. } = row;
        // Kept edits run after posted ones, so an older row may follow a newer one. It must not clear
        // `replayable_since`.
        self.execute(
            "INSERT INTO session VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, 1, NULL)
             ON CONFLICT DO UPDATE SET name = ?2, tenant = ?3, heartbeat_ms = ?4, sequence_reserved = ?5,
                 replayable_since = coalesce(?6, replayable_since), created_at_ms = ?7",
            params![
                to_signed(row.incarnation),
                name,
                tenant,
                to_signed(row.heartbeat_ms),
                to_signed(row.sequence_reserved),
                row.replayable_since.map(to_signed),
                to_signed(row.created_at_ms),
            ],
        )
    }

    fn end_session(&mut self, session: u64) -> Result<()> {
        let key = params![to_signed(session)];
        self.execute("DELETE FROM session WHERE incarnation = ?1", key)?;
        self.execute("DELETE FROM subscription WHERE session = ?1", key)?;
        self.ended.push(to_signed(session));
        self.execute("DELETE FROM pending WHERE session = ?1", key)
    }

    fn save_subscription(&self, row: &SubscriptionRow) -> Result<()> {
        let SubscriptionRow { number, id, source, filter, mode, .. } = row;
        let created = to_signed(row.created_at_ms);
        let last = to_signed(row.last_sequence);
        self.execute(
            "INSERT OR REPLACE INTO subscription VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)",
            params![to_signed(row.session), number, id, source, filter, mode, created, last],
        )
    }

    fn save_event(&self, row: &EventRow) -> Result<()> {
        let arrived = to_signed(row.arrived_at_ms);
        let expires = row.expires_at_ms.map(to_signed);
        let split = SPLIT_BYTES.contains(&row.posted.len()).then(|| std::str::from_utf8(&row.posted).ok()).flatten();
        let (head, tail) =
            row.posted.split_at(split.map_or(row.posted.len(), |text| text.floor_char_boundary(HEAD_BYTES)));

        let mut tail_id = None;
        if !tail.is_empty() {
            self.execute("INSERT INTO event_tail (tail) VALUES (?1)", params![ValueRef::Text(tail)])?;
            tail_id = Some(self.connection.last_insert_rowid());
        }

        let added = self.execute_counting_rows(
            "INSERT OR IGNORE INTO event VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)",
            params![
                to_signed(row.session),
                to_signed(row.sequence),
                row.event_id,
                row.mode,
                arrived,
                expires,
                row.replayable,
                tail_id,
                ValueRef::Text(head)
            ],
        )?;
        if added == 0 { self.execute("DELETE FROM event_tail WHERE id = ?1", params![tail_id]) } else { Ok(()) }
    }

    /// Deletes the events in a range that are not pending, and their tails. A trigger would slow down every ack.
    fn drop_events(&self, session: u64, sequences: &Range<u64>) -> Result<()> {
        let range = params![to_signed(session), to_signed(sequences.start), to_signed(sequences.end)];
        let one = "DELETE FROM event WHERE session = ?1 AND sequence = ?2 AND tail_id IS NULL AND NOT EXISTS
                   (SELECT 1 FROM pending WHERE session = ?1 AND sequence = ?2)";
        if sequences.start + 1 == sequences.end && self.execute_counting_rows(one, &range[..2])? == 1 {
            return Ok(());
        }
        self.execute(
            "DELETE FROM event_tail WHERE id IN
             (SELECT tail_id FROM event WHERE session = ?1 AND sequence >= ?2 AND sequence < ?3 AND NOT EXISTS
              (SELECT 1 FROM pending WHERE pending.session = ?1 AND pending.sequence = event.sequence))",
            range,
        )?;
        self.execute(
            "DELETE FROM event WHERE session = ?1 AND sequence >= ?2 AND sequence < ?3 AND NOT EXISTS
             (SELECT 1 FROM pending WHERE pending.session = ?1 AND pending.sequence = event.sequence)",
            range,
        )
    }

    fn save_pending_delivery(&self, row: &PendingRow) -> Result<()> {
        let PendingRow { subscription, event_id, attempts, policy, .. } = row;
        self.execute(
            "INSERT OR REPLACE INTO pending
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, NULL, NULL, NULL, NULL,
                     NULL, NULL, NULL, NULL, NULL)",
            params![
                to_signed(row.session),
                to_signed(row.sequence),
                subscription,
                event_id,
                to_signed(row.previous_sequence),
                attempts,
                row.last_attempt_at_ms.map(to_signed),
                row.expires_at_ms.map(to_signed),
                policy.map(|policy| policy.max_attempts),
                policy.map(|policy| to_signed(policy.backoff_ms)),
                policy.map(|policy| policy.backoff_multiplier),
                policy.map(|policy| to_signed(policy.max_backoff_ms)),
                policy.map(|policy| to_signed(policy.ack_timeout_ms)),
            ],
        )
    }

    fn save_dead_letter(&mut self, row: &DeadLetterRow) -> Result<()> {
        let DeadLetterRow { id, session, tenant, subscription_id, event_id, payload, .. } = row;
        let incarnation = to_signed(row.incarnation);
        let created = to_signed(row.created_at_ms);
        let added = self.execute_counting_rows(
            "INSERT OR IGNORE INTO dead_letter VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)",
            params![id, session, tenant, incarnation, subscription_id, event_id, created, ValueRef::Text(payload)],
        )?;
        if added > 0 {
            self.letters.on_added(&row.into());
        }
        Ok(())
    }

    /// Does one step of cleanup: deletes events of an ended session, or shrinks the file. Returns whether more may
    /// remain.
    pub(super) fn run_cleanup_step(&mut self, free_disk_bytes: impl FnOnce() -> Option<u64>) -> Result<bool> {
        if let Some(session) = self.ended.last() {
            // The session still exists if its end was rolled back, and then keeps its events.
            let tails = "DELETE FROM event_tail WHERE ?1 NOT IN (SELECT incarnation FROM session) AND
                         id IN (SELECT tail_id FROM event WHERE session = ?1 ORDER BY sequence LIMIT ?2)";
            self.execute(tails, &[session, &SWEPT_EVENTS])?;
            let some = "DELETE FROM event WHERE session = ?1 AND ?1 NOT IN (SELECT incarnation FROM session) AND
                        sequence IN (SELECT sequence FROM event WHERE session = ?1 ORDER BY sequence LIMIT ?2)";
            if self.execute_counting_rows(some, &[session, &SWEPT_EVENTS])? == 0 {
                self.ended.pop();
            }
            return Ok(true);
        }
        self.run_shrink_step(free_disk_bytes)
    }

    pub(super) fn query(&self, query: &StoreQuery) -> Result<QueryResult> {
        match query {
            StoreQuery::SessionLetters(page) => self.dead_letter_page(page),
            StoreQuery::SessionLetterCount(page) => Ok(QueryResult::Count(
                self.dead_letter_counts_by_tenant(page)?.iter().map(|(_, letters)| letters).sum(),
            )),
            StoreQuery::Events { session, sequences, bytes_max, .. } => {
                let query = "SELECT * FROM whole_event
                             WHERE session = ?1 AND sequence >= ?2 AND sequence < ?3 ORDER BY sequence";
                let values = params![to_signed(*session), to_signed(sequences.start), to_signed(sequences.end)];
                let (rows, more) =
                    self.query_page(query, values, EventRow::approximate_bytes, usize::MAX, *bytes_max)?;
                Ok(QueryResult::Events { rows, more })
            }
            StoreQuery::SequenceOf { session, event_id } => {
                let query = "SELECT sequence FROM event WHERE session = ?1 AND event_id = ?2 AND replayable
                             ORDER BY sequence LIMIT 1";
                let mut statement = self.connection.prepare_cached(query)?;
                let found = statement.query_row(params![to_signed(*session), event_id], |row| row.get::<_, i64>(0));
                Ok(QueryResult::Sequence(found.optional()?.map(to_unsigned)))
            }
            StoreQuery::DeadLetters { tenant, after, limit, bytes_max } => {
                let after = after.as_deref().unwrap_or_default();
                let (query, values): (_, &[&dyn ToSql]) = match tenant {
                    None => ("SELECT * FROM dead_letter WHERE id > ?1 ORDER BY id", &[&after]),
                    Some(tenant) => {
                        ("SELECT * FROM dead_letter WHERE id > ?1 AND tenant = ?2 ORDER BY id", &[&after, tenant])
                    }
                };
                let (rows, more) =
                    self.query_page(query, values, DeadLetterRow::approximate_bytes, *limit, *bytes_max)?;
                Ok(QueryResult::DeadLetters { rows, more })
            }
            StoreQuery::DeadLetterCount(tenant) => {
                let mut count = self.connection.prepare_cached("SELECT count(*) FROM dead_letter WHERE tenant = ?1")?;
                Ok(QueryResult::Count(to_unsigned(count.query_row([tenant], |row| row.get(0))?)))
            }
            StoreQuery::DeadLetter(id) => {
                let query = "SELECT * FROM dead_letter WHERE id = ?1";
                let (rows, more) = self.query_page(query, &[id], DeadLetterRow::approximate_bytes, 1, usize::MAX)?;
                Ok(QueryResult::DeadLetters { rows, more })
            }
        }
    }

    /// Returns up to `limit` rows that fit in `bytes_max`, and whether there are more. The first row may exceed
    /// `bytes_max`.
    fn query_page<T: FromRow>(
        &self,
        query: &str,
        values: &[&dyn ToSql],
        weight: fn(&T) -> usize,
        limit: usize,
        bytes_max: usize,
    ) -> Result<(Vec<T>, bool)> {
        let mut statement = self.connection.prepare_cached(query)?;
        let mut found = statement.query(values)?;

        let mut rows = Vec::new();
        let mut bytes = 0;
        while let Some(row) = found.next()? {
            if rows.len() == limit {
                return Ok((rows, true));
            }
            let row = T::from_row(row)?;
            bytes += weight(&row);
            if bytes > bytes_max && !rows.is_empty() {
                return Ok((rows, true));
            }
            rows.push(row);
        }
        Ok((rows, false))
    }
}

/// Reinterprets the bits, because SQLite has only signed integers.
const fn to_signed(number: u64) -> i64 {
    number.cast_signed()
}

const fn to_unsigned(number: i64) -> u64 {
    number.cast_unsigned()
}

impl RowReader for Row<'_> {
    type Error = rusqlite::Error;

    fn optional_number(&self, column: &str) -> Result<Option<u64>> {
        self.get::<_, Option<i64>>(column).map(|number| number.map(to_unsigned))
    }

    fn optional_bytes(&self, column: &str) -> Result<Option<&[u8]>> {
        Ok(self.get_ref(column)?.as_bytes_or_null()?)
    }

    fn read_f64(&self, column: &str) -> Result<f64> {
        self.get(column)
    }

    fn invalid_column_error(column: &str) -> rusqlite::Error {
        FromSqlError::Other(format!("the column {column} has an invalid value").into()).into()
    }
}
