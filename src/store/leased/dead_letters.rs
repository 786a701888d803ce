//! Counts a store's dead letters, and deletes those that were acknowledged late or exceed the limit.

use std::collections::BinaryHeap;

use tokio_postgres::Row;

use super::change_statements::ChangeKind;
use super::connection::{SqlCell, StoreConnection, cells};
use crate::store::backend::{DeadLetterCount, ack_matches_dead_letter};
use crate::store::error::SqlResult;
use crate::store::row_reader::RowReader;
use crate::store::rows::no_subscriber::KEY_RANGE;

/// The keys that one query loads at a takeover.
const LOADED_KEYS: u64 = if cfg!(test) { 3 } else { 50_000 };

/// The numbers of dead letters. A transaction changes a copy, which replaces the original after the commit.
#[derive(Debug, Clone)]
pub(super) struct DeadLetterTally {
    count: DeadLetterCount,
    max: u64,
    last_evicted: String,
}

impl DeadLetterTally {
    pub(super) fn load(connection: &mut StoreConnection, max: u64) -> SqlResult<Self> {
        let held = "SELECT sum(letters)::bigint AS value FROM delivery_dead_letter_count WHERE store = $1";
        let held = connection.query_value(held, Vec::new())?.unwrap_or(0);
        Ok(Self { count: DeadLetterCount { held, ..DeadLetterCount::default() }, max, last_evicted: String::new() })
    }

    pub(super) const fn count(&self) -> DeadLetterCount {
        self.count
    }

    pub(super) fn last_evicted_session(&self) -> &str {
        &self.last_evicted
    }

    /// Handles the rows that a statement of `kind` has returned.
    pub(super) fn apply_statement_result(
        &mut self,
        connection: &mut StoreConnection,
        kind: ChangeKind,
        rows: &[Row],
    ) -> SqlResult<()> {
        match kind {
            ChangeKind::SaveDeadLetter | ChangeKind::SaveNoSubscriberLetter => self.count.held += rows.len() as u64,
            ChangeKind::DropDeadLetter | ChangeKind::DropNoSubscriberLetter => {
                self.count.held = self.count.held.saturating_sub(rows.len() as u64)
            }
            ChangeKind::AcknowledgeDeadLetters => {
                let mut ids = Vec::new();
                for row in rows {
                    if ack_matches_dead_letter(row.bytes("payload")?, row.optional_number("sequence")?) {
                        ids.push(cells![row.bytes("id")?]);
                    }
                }
                let deleted = delete_dead_letters_by_id(connection, &ids)?.len() as u64;
                self.count.held = self.count.held.saturating_sub(deleted);
                self.count.acknowledged += deleted;
            }
            _ => {}
        }
        Ok(())
    }

    /// Deletes the dead letters above the limit, always the oldest of the session that has the most.
    pub(super) fn evict_over_limit(&mut self, connection: &mut StoreConnection) -> SqlResult<()> {
        let excess = self.count.held.saturating_sub(self.max);
        if excess == 0 {
            return Ok(());
        }

        let largest = "SELECT * FROM delivery_dead_letter_count WHERE store = $1 ORDER BY letters DESC LIMIT $2";
        let owners = connection.run_statement(largest, cells![excess])?;
        let counts: Vec<u64> = owners.iter().map(|owner| owner.number("letters")).collect::<SqlResult<_>>()?;

        let mut quotas = Vec::new();
        for (owner, quota) in
            owners.iter().zip(eviction_counts_per_session(&counts, excess)).filter(|(_, quota)| *quota > 0)
        {
            quotas.push(cells![owner.bytes("session")?, owner.bytes("tenant")?, quota]);
            self.last_evicted = owner.text("session")?;
        }

        let oldest = "DELETE FROM delivery_dead_letter WHERE ctid = ANY (ARRAY (
                          SELECT found FROM unnest($2, $3, $4) e (session, tenant, quota), LATERAL (
                              SELECT ctid AS found FROM delivery_dead_letter t
                              WHERE t.session = e.session AND t.store = $1 AND coalesce(t.tenant, '') = e.tenant
                              ORDER BY id LIMIT e.quota
                          ) oldest
                      )) RETURNING store";
        let deleted = connection.run_with_column_arrays(oldest, &quotas)?.len() as u64;
        self.count.held -= deleted;
        self.count.evictions += deleted;
        Ok(())
    }
}

/// Returns how many dead letters each session loses if `excess` are taken, one at a time, from whichever has the most.
fn eviction_counts_per_session(counts: &[u64], excess: u64) -> Vec<u64> {
    let mut quotas = vec![0; counts.len()];
    let mut remaining: BinaryHeap<(u64, usize)> = counts.iter().copied().zip(0..).collect();
    for _ in 0..excess {
        let Some((count @ 1.., index)) = remaining.pop() else { break };
        quotas[index] += 1;
        remaining.push((count - 1, index));
    }
    quotas
}

/// Passes the key of every dead letter that had no subscriber to `take`.
pub(super) fn for_each_no_subscriber_key(
    connection: &mut StoreConnection,
    take: &mut dyn FnMut(&str),
) -> SqlResult<()> {
    let query = "SELECT event_id FROM delivery_dead_letter WHERE event_id > $2 AND event_id < $3 AND store = $1
                 ORDER BY event_id LIMIT $4";
    connection.force_index_scans()?;
    let mut after = KEY_RANGE.start.to_owned();
    loop {
        let rows = connection.run_statement(query, cells![&*after, KEY_RANGE.end, LOADED_KEYS])?;
        if rows.is_empty() {
            return Ok(());
        }
        for row in rows {
            after = row.text("event_id")?;
            take(&after);
        }
    }
}

/// Deletes dead letters by id, and returns the `id` of each that existed.
pub(super) fn delete_dead_letters_by_id(
    connection: &mut StoreConnection,
    ids: &[Vec<SqlCell<'_>>],
) -> SqlResult<Vec<Row>> {
    let mut deleted = Vec::new();
    for statement in ChangeKind::DropDeadLetter.statements() {
        deleted.extend(connection.run_with_column_arrays(&statement, ids)?);
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_takes_from_the_sessions_with_the_most_dead_letters_first() {
        assert_eq!(eviction_counts_per_session(&[10, 7, 2], 3), [3, 0, 0]);
        assert_eq!(eviction_counts_per_session(&[10, 7, 2], 7), [5, 2, 0]);
        assert_eq!(eviction_counts_per_session(&[2, 1], 9), [2, 1]);
    }
}
