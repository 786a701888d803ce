//! Saves and loads the state that keeps a restart invisible: session status, leases, nacks, recent events and the
//! age of replayable history.

use std::collections::BTreeMap;

use rusqlite::{Result, params};

use super::{Database, to_signed, to_unsigned};
use crate::store::recent_events::RecentEventsRow;
use crate::store::recovered_state::{HistorySpanRow, RecoveredState};
use crate::store::row_reader::FromRow;
use crate::store::rows::{ENDED_KEPT_MS, EndedSessionRow, LeaseRow, RejectionRow, ReleaseRow, SessionStateRow};

impl Database {
    /// Loads the state, with about `recent_max` recent events, and reserves each session's next `sequence_block`
    /// sequences.
    pub(in crate::store) fn recover(&self, sequence_block: u64, recent_max: usize) -> Result<RecoveredState> {
        let (sessions, subscriptions) = self.recover_sessions(sequence_block)?;

        // The index has all these columns, so the events themselves are not read.
        let replayable = "SELECT session, sequence, arrived_at_ms FROM event INDEXED BY event_by_id WHERE replayable";
        let leases = "SELECT * FROM pending WHERE leased_attempt = attempts ORDER BY last_attempt_at_ms, sequence";
        let waiting = "SELECT session, sequence, arrived_at_ms
                       FROM pending CROSS JOIN event USING (session, sequence) WHERE attempts = 0";

        Ok(RecoveredState {
            sessions,
            subscriptions,
            session_states: self.query_all("SELECT * FROM session")?,
            ended: self.query_all("SELECT * FROM ended_session ORDER BY ended_at_ms")?,
            rejections: self.query_all("SELECT * FROM pending WHERE rejected_attempt = attempts")?,
            leases: self.query_all(leases)?,
            suspects: self.query_all("SELECT * FROM pending WHERE worker_failures > 0")?,
            recent: self.load_recent_events(recent_max)?,
            arrivals: self.load_spans(waiting, u64::MAX, 1000)?,
            history: self.load_spans(replayable, 16_384, 900_000)?,
        })
    }

    /// Groups a query's events by session, by blocks of `span_sequences` and by periods of `span_ms`. Returns the groups
    /// in order of sequence. `GROUP BY` would sort all events in a temporary file, for which a full disk has no space.
    fn load_spans(&self, query: &str, span_sequences: u64, span_ms: u64) -> Result<Vec<HistorySpanRow>> {
        let mut statement = self.connection.prepare(query)?;
        let mut rows = statement.query([])?;

        let mut spans = BTreeMap::new();
        while let Some(row) = rows.next()? {
            let [session, sequence, arrived_ms] = [row.get(0)?, row.get(1)?, row.get(2)?].map(to_unsigned);
            let empty = HistorySpanRow { session, last_sequence: 0, last_arrived_at_ms: 0, events: 0 };
            let span = spans.entry((session, sequence / span_sequences, arrived_ms / span_ms)).or_insert(empty);

            span.last_sequence = span.last_sequence.max(sequence);
            span.last_arrived_at_ms = span.last_arrived_at_ms.max(arrived_ms);
            span.events += 1;
        }

        let mut spans: Vec<_> = spans.into_values().collect();
        spans.sort_unstable_by_key(|span| span.last_sequence);
        Ok(spans)
    }

    /// Loads the newest rows of recent events, until they hold at least `most` events.
    fn load_recent_events(&self, most: usize) -> Result<Vec<RecentEventsRow>> {
        let mut statement = self.connection.prepare("SELECT * FROM recent_events ORDER BY id DESC")?;
        let mut found = statement.query([])?;
        let mut rows = Vec::new();
        let mut events = 0;
        while events < most
            && let Some(row) = found.next()?
        {
            let row = RecentEventsRow::from_row(row)?;
            events += row.sessions_and_fingerprints().len();
            rows.push(row);
        }
        rows.reverse();
        Ok(rows)
    }

    pub(super) fn save_lease(&self, row: &LeaseRow) -> Result<()> {
        self.execute(
            "UPDATE pending SET leased_attempt = ?4, worker = ?5, task_hash = ?6, lease_ms = ?7
             WHERE session = ?1 AND sequence = ?2 AND subscription = ?3",
            params![
                to_signed(row.session),
                to_signed(row.sequence),
                row.subscription,
                row.attempt,
                &*row.worker,
                row.task_hash,
                to_signed(row.timeout_ms)
            ],
        )
    }

    pub(super) fn release_lease(&self, row: &ReleaseRow) -> Result<()> {
        self.execute(
            "UPDATE pending SET leased_attempt = NULL, worker = NULL, worker_failures = ?4
             WHERE session = ?1 AND sequence = ?2 AND subscription = ?3",
            params![to_signed(row.session), to_signed(row.sequence), row.subscription, row.worker_failures],
        )
    }

    pub(super) fn save_recent_events(&self, row: &RecentEventsRow) -> Result<()> {
        let insert = "INSERT INTO recent_events (accepted_at_ms, fingerprints) VALUES (?1, ?2)";
        self.execute(insert, params![to_signed(row.accepted_at_ms()), row.encoded_records()])?;
        // Each new row deletes a few of the oldest, which keeps up with any rate and needs no index.
        self.execute(
            "DELETE FROM recent_events WHERE id IN (SELECT id FROM recent_events ORDER BY id LIMIT 8)
             AND (accepted_at_ms < ?1 - ?2 OR accepted_at_ms > ?1 + ?2)",
            params![to_signed(row.accepted_at_ms()), to_signed(row.window_ms())],
        )
    }

    pub(super) fn save_session_state(&self, row: &SessionStateRow) -> Result<()> {
        self.execute(
            "UPDATE session SET is_ready = ?2, dormant_since_ms = ?3 WHERE incarnation = ?1",
            params![to_signed(row.session), row.is_ready, row.dormant_since_ms.map(to_signed)],
        )
    }

    pub(super) fn save_ended_session(&self, row: &EndedSessionRow) -> Result<()> {
        let oldest = to_signed(row.ended_at_ms.saturating_sub(ENDED_KEPT_MS));
        self.execute("DELETE FROM ended_session WHERE ended_at_ms < ?1", params![oldest])?;
        self.execute(
            "INSERT OR REPLACE INTO ended_session VALUES (?1, ?2, ?3)",
            params![row.name, row.is_closed, to_signed(row.ended_at_ms)],
        )
    }

    pub(super) fn save_nack(&self, row: &RejectionRow) -> Result<()> {
        self.execute(
            "UPDATE pending SET rejected_attempt = ?4, rejected_at_ms = ?5, rejection = ?6, retryable = ?7
             WHERE session = ?1 AND sequence = ?2 AND subscription = ?3",
            params![
                to_signed(row.session),
                to_signed(row.sequence),
                row.subscription,
                row.attempt,
                to_signed(row.at_ms),
                row.error,
                row.retryable
            ],
        )
    }
}
