//! Counts a store's dead letters, and deletes those that were acknowledged late or exceed the limit.

use tokio_postgres::Row;

use super::changes::ChangeKind;
use super::connection::{SqlCell, StoreConnection, cells};
use crate::store::backend::{DeadLetterCount, is_acknowledged};
use crate::store::decode::RowReader;
use crate::store::error::SqlResult;

/// The numbers of dead letters. A transaction changes a copy, which replaces the original after the commit.
#[derive(Debug, Clone)]
pub(super) struct LetterTally {
    count: DeadLetterCount,
    max: u64,
    last_evicted: String,
}

impl LetterTally {
    pub(super) fn load(connection: &mut StoreConnection, max: u64) -> SqlResult<Self> {
        let held = "SELECT sum(letters)::bigint AS value FROM delivery_dead_letter_count WHERE store = $1";
        let held = connection.value(held, Vec::new())?.unwrap_or(0);
        Ok(Self { count: DeadLetterCount { held, ..DeadLetterCount::default() }, max, last_evicted: String::new() })
    }

    pub(super) const fn count(&self) -> DeadLetterCount {
        self.count
    }

    pub(super) fn last_evicted(&self) -> &str {
        &self.last_evicted
    }

    /// Handles the rows that a statement of `kind` has returned.
    pub(super) fn record(&mut self, connection: &mut StoreConnection, kind: ChangeKind, rows: &[Row]) -> SqlResult<()> {
        match kind {
            ChangeKind::SaveDeadLetter => self.count.held += rows.len() as u64,
            ChangeKind::DropDeadLetter => self.count.held = self.count.held.saturating_sub(rows.len() as u64),
            ChangeKind::AcknowledgeDeadLetters => {
                let mut ids = Vec::new();
                for row in rows {
                    if is_acknowledged(row.bytes("payload")?, row.optional_number("sequence")?) {
                        ids.push(cells![row.bytes("id")?]);
                    }
                }
                let deleted = delete(connection, &ids)?;
                self.count.held = self.count.held.saturating_sub(deleted);
                self.count.acknowledged += deleted;
            }
            _ => {}
        }
        Ok(())
    }

    /// Deletes the dead letters above the limit, always the oldest of the session that has the most.
    pub(super) fn evict(&mut self, connection: &mut StoreConnection) -> SqlResult<()> {
        let excess = self.count.held.saturating_sub(self.max);
        if excess == 0 {
            return Ok(());
        }
        // `remaining` is how many dead letters the session has when this one is its oldest.
        let oldest = "SELECT id, session FROM (
                          SELECT * FROM delivery_dead_letter_count WHERE store = $1 ORDER BY letters DESC LIMIT $2
                      ) owner, LATERAL (
                          SELECT id, owner.letters + 1 - row_number() OVER (ORDER BY id) AS remaining
                          FROM delivery_dead_letter t
                          WHERE t.session = owner.session AND t.store = $1 AND coalesce(t.tenant, '') = owner.tenant
                          ORDER BY id LIMIT $2
                      ) candidates
                      ORDER BY remaining DESC, id LIMIT $2";
        let rows = connection.run(oldest, cells![excess])?;
        let ids: SqlResult<Vec<_>> = rows.iter().map(|row| Ok(cells![row.bytes("id")?])).collect();
        let deleted = delete(connection, &ids?)?;
        self.count.held -= deleted;
        self.count.evictions += deleted;
        if let Some(row) = rows.last() {
            self.last_evicted = row.text("session")?;
        }
        Ok(())
    }
}

/// Deletes dead letters by id, and returns how many there were.
pub(super) fn delete(connection: &mut StoreConnection, ids: &[Vec<SqlCell<'_>>]) -> SqlResult<u64> {
    let mut deleted = 0;
    for statement in ChangeKind::DropDeadLetter.statements() {
        deleted += connection.run_for_rows(&statement, ids)?.len() as u64;
    }
    Ok(deleted)
}
