//! Reads and deletes a store's dead letters, for their limits (`letter_limits/`) and for late acks.

use std::collections::HashSet;

use tokio_postgres::Row;

use super::change_statements::{ChangeKind, NO_SUBSCRIBER_LETTER};
use super::connection::{SqlCell, StoreConnection, cells};
use crate::store::backend::ack_matches_dead_letter;
use crate::store::error::{SqlError, SqlResult};
use crate::store::letter_limits::{
    LetterLimits, LetterRange, LetterSelection, LetterSummary, LetterTable, SUMMARY_COLUMNS, SessionTotal,
    letter_bytes_sql,
};
use crate::store::row_reader::{FromRow, RowReader};
use crate::store::rows::DeadLetterRow;
use crate::store::rows::no_subscriber::{KEY_RANGE, NO_SUBSCRIBER_SQL};

/// The keys that one query loads at a takeover.
const LOADED_KEYS: u64 = if cfg!(test) { 3 } else { 50_000 };

/// Counts what each tenant holds. A takeover waits for this, so it reads only the letters without a subscriber.
pub(super) fn load_limits(connection: &mut StoreConnection, letters_max: u64) -> SqlResult<LetterLimits> {
    // The counts of the sessions do not tell no tenant from the tenant with the empty name, so that one is recounted.
    let totals = format!(
        "WITH unnamed AS (SELECT count(*) AS letters FROM delivery_dead_letter WHERE store = $1 AND tenant = '')
         SELECT tenant, sum(letters)::bigint AS letters, sum(bytes)::bigint AS bytes FROM (
             SELECT nullif(tenant, '') AS tenant, letters, 0 AS bytes FROM delivery_dead_letter_count WHERE store = $1
             UNION ALL SELECT NULL, -letters, 0 FROM unnamed
             UNION ALL SELECT '', letters, 0 FROM unnamed
             UNION ALL SELECT tenant, 0, {} FROM delivery_dead_letter WHERE store = $1 AND {NO_SUBSCRIBER_SQL}
         ) parts GROUP BY tenant",
        letter_bytes_sql()
    );
    Ok(LetterLimits::new(letters_max, connection.query_all(&totals, Vec::new())?))
}

/// Handles the rows that a statement of `kind` has returned.
pub(super) fn apply_statement_result(
    connection: &mut StoreConnection,
    letters: &mut LetterLimits,
    kind: ChangeKind,
    rows: &[Row],
) -> SqlResult<()> {
    match kind {
        ChangeKind::SaveDeadLetter => summaries(rows)?.iter().for_each(|letter| letters.on_added(letter)),
        ChangeKind::DropDeadLetter | ChangeKind::DropNoSubscriberLetter => {
            summaries(rows)?.iter().for_each(|letter| letters.on_dropped(letter));
        }
        ChangeKind::AcknowledgeDeadLetters => {
            let mut ids = Vec::new();
            for row in rows {
                if ack_matches_dead_letter(row.bytes("payload")?, row.optional_number("sequence")?) {
                    ids.push(cells![row.bytes("id")?]);
                }
            }
            let deleted = delete_dead_letters_by_id(connection, &ids)?;
            summaries(&deleted)?.iter().for_each(|letter| letters.on_acknowledged(letter));
        }
        _ => {}
    }
    Ok(())
}

fn summaries(rows: &[Row]) -> SqlResult<Vec<LetterSummary>> {
    rows.iter().map(LetterSummary::from_row).collect()
}

impl LetterTable for StoreConnection {
    type Error = SqlError;

    fn has_same_keys(&mut self, rows: &[&DeadLetterRow]) -> SqlResult<Vec<bool>> {
        let query = format!(
            "SELECT place FROM unnest($2, $3, $4) e (tenant, event_id, place), LATERAL ({NO_SUBSCRIBER_LETTER}) matches"
        );
        let keys = rows.iter().zip(0_u64..).map(|(row, place)| cells![row.tenant.as_deref(), &*row.event_id, place]);

        let found = self.run_with_column_arrays(&query, &keys.collect::<Vec<_>>())?;
        let places: HashSet<usize> = found.iter().map(|row| row.number("place")).collect::<SqlResult<_>>()?;
        Ok((0..rows.len()).map(|place| places.contains(&place)).collect())
    }

    fn oldest_letters(&mut self, ranges: &[LetterRange]) -> SqlResult<Vec<LetterSummary>> {
        let mut rows = Vec::new();
        for LetterRange { tenant, selection, count } in ranges {
            let (session, after, only_no_subscriber) = match selection {
                LetterSelection::All => (None, "", false),
                LetterSelection::OfSession(session) => (Some(session.as_str()), "", false),
                LetterSelection::NoSubscriberAfter(id) => (None, id.as_str(), true),
            };
            rows.push(cells![tenant.as_deref(), session, after, only_no_subscriber, *count]);
        }

        // Each range meets the condition of one branch. Neither `IS NULL` nor `ANY` makes the tenant a constant for the
        // planner, so only the index by tenant has the order, and the primary key is never searched for a rare tenant.
        let of_tenant = format!(
            "e.name IS NULL AND t.store = $1 AND t.id > e.after AND (e.only_no_subscriber = 0 OR {NO_SUBSCRIBER_SQL})
             ORDER BY t.tenant, t.id LIMIT e.quota"
        );
        let query = format!(
            "SELECT letters.* FROM unnest($2, $3, $4, $5, $6) e (owner, name, after, only_no_subscriber, quota),
             LATERAL (
                 (SELECT {SUMMARY_COLUMNS} FROM delivery_dead_letter t
                  WHERE e.owner IS NOT NULL AND t.tenant = ANY (ARRAY[e.owner]) AND {of_tenant})
                 UNION ALL
                 (SELECT {SUMMARY_COLUMNS} FROM delivery_dead_letter t
                  WHERE e.owner IS NULL AND t.tenant IS NULL AND {of_tenant})
                 UNION ALL
                 (SELECT {SUMMARY_COLUMNS} FROM delivery_dead_letter t
                  WHERE e.name IS NOT NULL AND t.session = ANY (ARRAY[e.name]) AND t.store = $1
                      AND coalesce(t.tenant, '') = coalesce(e.owner, '')
                  ORDER BY t.session, t.id LIMIT e.quota)
             ) letters"
        );
        summaries(&self.run_with_column_arrays(&query, &rows)?)
    }

    fn largest_sessions(&mut self, count: u64) -> SqlResult<Vec<SessionTotal>> {
        let query = "SELECT session, nullif(tenant, '') AS tenant, letters FROM delivery_dead_letter_count
                     WHERE store = $1 ORDER BY letters DESC LIMIT $2";
        self.query_all(query, cells![count])
    }

    fn delete_letters(&mut self, ids: &[&str]) -> SqlResult<Vec<LetterSummary>> {
        summaries(&delete_dead_letters_by_id(self, &ids.iter().map(|id| cells![*id]).collect::<Vec<_>>())?)
    }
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

/// Deletes dead letters by id, and returns the summary of each that existed.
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
