//! Lists the stored requests whose questions may still be open, so that a start need not search the history for them.
//!
//! A request gets its row in the commit that stores it, and loses it once its question has closed. A crash can leave
//! the row of a closed question, so the caller checks each one against the events that follow it. Rows hold no text of
//! an event, so an erasure need not scrub them.

use std::ops::ControlFlow::Continue;
use std::sync::Arc;

use rusqlite::params;

use super::HistoryDatabase;
use super::index::ScannedEvent;
use super::query::IndexQuery;
use super::rows::{HistoryResult, IndexEntry, SessionRowId, SortPosition, clamp_to_i64, read_u64_column};

/// The rows that `spent_call` keeps. The oldest are deleted first.
const SPENT_CALLS_MAX: i64 = 1024;

/// Describes why a store has removed its oldest events. The default stands for the age limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StoreRemoval {
    pub(crate) is_for_size: bool,
    /// By when the age limit would have removed all of them, in milliseconds since 1970.
    pub(crate) aged_out_ms: u64,
}

/// Summarizes the open questions that a table has dropped. The default stands for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct QuestionLoss {
    /// The highest of their arrival numbers, or 0 once the store's size limit has removed their requests.
    pub(crate) arrival: u64,
    /// When all of them will have expired, in milliseconds since 1970.
    pub(crate) until_ms: u64,
}

impl QuestionLoss {
    /// Returns the loss of questions up to an arrival number, whose deadlines are unknown.
    pub(crate) fn with_unknown_deadline(arrival: u64) -> Self {
        Self { arrival, until_ms: u64::MAX }
    }

    /// Returns the loss of questions whose requests the store's size limit has removed.
    pub(crate) fn removed_for_size(until_ms: u64) -> Self {
        Self { arrival: 0, until_ms }
    }

    pub(crate) fn merged(self, other: Self) -> Self {
        Self { arrival: self.arrival.max(other.arrival), until_ms: self.until_ms.max(other.until_ms) }
    }
}

/// A change to the list. A question is identified by its request's arrival number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum QuestionChange {
    Closed(u64),
    /// The client with this key has claimed the question's session.
    Claimed(u64, Arc<str>),
    /// The rows of the question's session reflect the tool event with the arrival number `call`. Such an event closes
    /// only one of several questions, so it must not be applied to the others again.
    CallApplied {
        question: u64,
        call: u64,
    },
    /// A tool call has closed a question of this question's session, so its result must close none. `key` is a hash
    /// of the call's id. This must precede the `Closed` of `question`.
    CallSpent {
        question: u64,
        key: u64,
    },
    Lost(QuestionLoss),
}

/// A request whose question may be open.
#[derive(Debug)]
pub(crate) struct QuestionRow {
    pub(crate) arrival: u64,
    /// `None` if the session is gone.
    pub(crate) session: Option<Arc<str>>,
    pub(crate) placement: SortPosition,
    pub(crate) principal: u64,
    pub(crate) client: Option<String>,
    /// The highest value among a session's rows is its latest [`QuestionChange::CallApplied`], or 0.
    pub(crate) applied_call: u64,
}

impl HistoryDatabase {
    pub(super) fn insert_question(
        &self,
        session: SessionRowId,
        place: &IndexEntry,
        principal: u64,
    ) -> rusqlite::Result<()> {
        let (epoch, seq) = place.placement;
        let values = [place.arrival.cast_signed(), session.to_stored(), epoch, seq, principal.cast_signed()];
        let insert = "INSERT OR IGNORE INTO question VALUES (?1, ?2, ?3, ?4, ?5, NULL, 0)";
        self.connection.prepare_cached(insert)?.execute(values).map(drop)
    }

    /// Gives a row to each request that was stored before the list existed. Does nothing once that has succeeded.
    pub(crate) fn backfill_questions(&mut self, requests: &dyn IndexQuery) -> HistoryResult<()> {
        if self.connection.query_row("SELECT is_listed FROM question_state", [], |row| row.get(0))? {
            return Ok(());
        }
        self.in_write_transaction(|database| {
            let mut found = Vec::new();
            _ = database.reader().scan_events_by_arrival(0, requests, &mut |event| {
                if let ScannedEvent::Wanted(name, place, _) = event {
                    found.push((Box::<str>::from(name), place));
                }
                Continue(())
            })?;
            for (name, place) in found {
                if let Some(session) = database.reader().session(&name)? {
                    database.insert_question(session.id, &place, session.principal)?;
                }
            }
            Ok(database.connection.execute_batch("UPDATE question_state SET is_listed = 1")?)
        })
    }

    pub(crate) fn question_rows(&self) -> HistoryResult<Vec<QuestionRow>> {
        let select = "SELECT arrival, session, epoch, seq, principal, client, applied_call FROM question";
        let mut select = self.connection.prepare(select)?;
        let rows = select.query_map([], |row| {
            Ok(QuestionRow {
                arrival: read_u64_column(row, 0)?,
                session: self.index.names().session_name(&self.connection, row.get(1)?)?,
                placement: (row.get(2)?, row.get(3)?),
                principal: read_u64_column(row, 4)?,
                client: row.get(5)?,
                applied_call: read_u64_column(row, 6)?,
            })
        })?;
        Ok(rows.collect::<rusqlite::Result<_>>()?)
    }

    /// Returns the session and key of each recent [`QuestionChange::CallSpent`], oldest first, unless it was erased.
    pub(crate) fn tool_calls_that_closed_questions(&self) -> HistoryResult<Vec<(Arc<str>, u64)>> {
        let mut select = self.connection.prepare("SELECT session, call FROM spent_call ORDER BY number")?;
        let rows = select.query_map([], |row| {
            Ok(self.index.names().session_name(&self.connection, row.get(0)?)?.zip(Some(read_u64_column(row, 1)?)))
        })?;
        Ok(rows.filter_map(Result::transpose).collect::<rusqlite::Result<_>>()?)
    }

    pub(crate) fn recorded_question_loss(&self) -> HistoryResult<QuestionLoss> {
        let loss = self.connection.query_row("SELECT lost_arrival, lost_until_ms FROM question_state", [], |row| {
            Ok(QuestionLoss { arrival: read_u64_column(row, 0)?, until_ms: read_u64_column(row, 1)? })
        })?;
        Ok(loss)
    }

    /// Applies a change. This must run inside [`HistoryDatabase::in_write_transaction`].
    pub(crate) fn apply_question_change(&self, change: &QuestionChange) -> HistoryResult<()> {
        match change {
            QuestionChange::Closed(arrival) => {
                let delete = "DELETE FROM question WHERE arrival = ?1";
                self.connection.prepare_cached(delete)?.execute([arrival.cast_signed()])?;
            }
            QuestionChange::Claimed(arrival, client) => {
                let update = "UPDATE question SET client = ?2 WHERE arrival = ?1";
                self.connection.prepare_cached(update)?.execute(params![arrival.cast_signed(), &**client])?;
            }
            QuestionChange::CallApplied { question, call } => {
                let update = "UPDATE question SET applied_call = ?2 WHERE arrival = ?1 AND applied_call < ?2";
                self.connection.prepare_cached(update)?.execute([question.cast_signed(), call.cast_signed()])?;
            }
            QuestionChange::CallSpent { question, key } => {
                let insert = "INSERT INTO spent_call SELECT NULL, session, ?2 FROM question WHERE arrival = ?1";
                self.connection.prepare_cached(insert)?.execute([question.cast_signed(), key.cast_signed()])?;
                let delete = "DELETE FROM spent_call WHERE number <= (SELECT max(number) FROM spent_call) - ?1";
                self.connection.prepare_cached(delete)?.execute([SPENT_CALLS_MAX])?;
            }
            QuestionChange::Lost(loss) => {
                let loss = loss.merged(self.recorded_question_loss()?);
                let values = [loss.arrival, loss.until_ms].map(clamp_to_i64);
                let update = "UPDATE question_state SET lost_arrival = ?1, lost_until_ms = ?2";
                self.connection.prepare_cached(update)?.execute(values)?;
            }
        }
        Ok(())
    }
}
