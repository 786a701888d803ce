//! Saves and loads the state that keeps a restart invisible: session status, leases, nacks, recent events and the
//! age of replayable history.

use rusqlite::{Result, params};

use super::{Database, to_signed};
use crate::store::delivery_edit::DeliveryEdit;
use crate::store::recent_events::RecentEventsRow;
use crate::store::recovered_state::RecoveredState;
use crate::store::row_reader::FromRow;
use crate::store::rows::{ENDED_KEPT_MS, EndedSessionRow, RejectionRow, SessionStateRow};

impl Database {
    /// Loads the state, with about `recent_max` recent events.
    pub(in crate::store) fn load_state(&self, recent_max: usize) -> Result<RecoveredState> {
        // The index has all these columns, so the events themselves are not read.
        let spans = "SELECT session, max(sequence) AS newest, max(arrived_at_ms) AS arrived, count(*) AS events
                     FROM event INDEXED BY event_by_id WHERE replayable
                     GROUP BY session, sequence / 16384, arrived_at_ms / 900000 ORDER BY newest";
        let leases = "SELECT * FROM pending WHERE leased_attempt = attempts ORDER BY last_attempt_at_ms, sequence";
        let arrivals = "SELECT session, max(sequence) AS newest, max(arrived_at_ms) AS arrived, count(*) AS events
                        FROM pending CROSS JOIN event USING (session, sequence) WHERE attempts = 0
                        GROUP BY session, arrived_at_ms / 1000";
        Ok(RecoveredState {
            sessions: self.query_all("SELECT * FROM session")?,
            ended: self.query_all("SELECT * FROM ended_session ORDER BY ended_at_ms")?,
            rejections: self.query_all("SELECT * FROM pending WHERE rejected_attempt = attempts")?,
            leases: self.query_all(leases)?,
            suspects: self.query_all("SELECT * FROM pending WHERE worker_failures > 0")?,
            recent: self.load_recent_events(recent_max)?,
            arrivals: self.query_all(arrivals)?,
            history: self.query_all(spans)?,
        })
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

    pub(super) fn apply_delivery_edit(&mut self, edit: &DeliveryEdit) -> Result<()> {
        match edit {
            DeliveryEdit::SaveLease(row) => self.execute(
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
            ),
            DeliveryEdit::ReleaseLease(row) => self.execute(
                "UPDATE pending SET leased_attempt = NULL, worker = NULL, worker_failures = ?4
                 WHERE session = ?1 AND sequence = ?2 AND subscription = ?3",
                params![to_signed(row.session), to_signed(row.sequence), row.subscription, row.worker_failures],
            ),
            DeliveryEdit::AcknowledgeDeadLetter { session, tenant, event_id, sequence } => {
                self.delete_acknowledged_dead_letters(session, tenant.as_deref(), event_id, Some(*sequence))
            }
            DeliveryEdit::SaveRecentEvents(row) => {
                let insert = "INSERT INTO recent_events (accepted_at_ms, fingerprints) VALUES (?1, ?2)";
                self.execute(insert, params![to_signed(row.accepted_at_ms()), row.encoded_records()])?;
                // Each new row deletes a few of the oldest, which keeps up with any rate and needs no index.
                self.execute(
                    "DELETE FROM recent_events WHERE id IN (SELECT id FROM recent_events ORDER BY id LIMIT 8)
                     AND (accepted_at_ms < ?1 - ?2 OR accepted_at_ms > ?1 + ?2)",
                    params![to_signed(row.accepted_at_ms()), to_signed(row.window_ms())],
                )
            }
        }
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
