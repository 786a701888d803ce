//! Reads and deletes dead letters for their limits (`letter_limits/`).

use std::collections::HashMap;

use rusqlite::{Connection, Params, Result, params};
use tracing::error;

use super::{to_signed, to_unsigned};
use crate::store::letter_limits::{
    LetterLimits, LetterRange, LetterSelection, LetterSummary, LetterTable, SUMMARY_COLUMNS, SessionTotal, Tenant,
    TenantTotals, letter_bytes_sql,
};
use crate::store::row_reader::FromRow;
use crate::store::rows::DeadLetterRow;
use crate::store::rows::no_subscriber::NO_SUBSCRIBER_SQL;

/// The table `dead_letter`.
pub(super) struct SqliteLetters<'a>(pub(super) &'a Connection);

impl SqliteLetters<'_> {
    /// Counts what each tenant holds.
    pub(super) fn load_limits(&self, letters_max: u64) -> Result<LetterLimits> {
        let letters = self.sum_by_tenant("SELECT tenant, letters FROM dead_letter_count")?;

        // The index spares the rows of all other letters.
        let bytes = format!(
            "SELECT tenant, {} FROM dead_letter INDEXED BY dead_letter_by_event WHERE {NO_SUBSCRIBER_SQL}",
            letter_bytes_sql()
        );
        // A damaged dead letter must not keep the queues from starting.
        let bytes = self.sum_by_tenant(&bytes).unwrap_or_else(|error| {
            error!("cannot read the dead letters in delivery.db, so only new ones are limited: {error}");
            HashMap::new()
        });

        let totals = letters.into_iter().map(|(tenant, letters)| {
            let bytes = bytes.get(&tenant).copied().unwrap_or(0);
            TenantTotals { tenant, letters, bytes }
        });
        Ok(LetterLimits::new(letters_max, totals.collect()))
    }

    /// Adds up the rows of a query that selects a tenant and a number. `GROUP BY` would copy every column that the
    /// number depends on, such as the payload, into a temporary file.
    fn sum_by_tenant(&self, query: &str) -> Result<HashMap<Tenant, u64>> {
        let mut sums = HashMap::new();
        let mut statement = self.0.prepare(query)?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            *sums.entry(row.get(0)?).or_default() += to_unsigned(row.get(1)?);
        }
        Ok(sums)
    }

    /// Returns the id of a tenant's letter without a subscriber that has this key.
    ///
    /// The index of the keys begins with the session. If `session` does not have the letter, this reads all letters of
    /// a small tenant, or else searches the tenant's sessions one by one.
    pub(super) fn find_by_key(&self, session: &str, tenant: Option<&str>, key: &str) -> Result<Option<String>> {
        let query = "SELECT coalesce(
                         (SELECT id FROM dead_letter INDEXED BY dead_letter_by_event
                          WHERE session = ?1 AND event_id = ?3 AND tenant IS ?2 AND subscription_id = ''),
                         iif((SELECT 1 FROM dead_letter WHERE tenant IS ?2 LIMIT 1 OFFSET 64) IS NULL,
                             (SELECT id FROM dead_letter INDEXED BY dead_letter_by_tenant
                              WHERE tenant IS ?2 AND event_id = ?3 AND subscription_id = ''),
                             (SELECT id FROM dead_letter_count holder
                              CROSS JOIN dead_letter letter INDEXED BY dead_letter_by_event USING (session)
                              WHERE holder.tenant IS ?2 AND event_id = ?3 AND letter.tenant IS ?2
                                  AND subscription_id = ''))
                     )";
        self.0.prepare_cached(query)?.query_row(params![session, tenant, key], |row| row.get(0))
    }

    fn query<T: FromRow>(&self, query: &str, values: impl Params) -> Result<Vec<T>> {
        self.0.prepare_cached(query)?.query_map(values, |row| T::from_row(row))?.collect()
    }
}

impl LetterTable for SqliteLetters<'_> {
    type Error = rusqlite::Error;

    fn has_same_keys(&mut self, rows: &[&DeadLetterRow]) -> Result<Vec<bool>> {
        let find = |row: &DeadLetterRow| self.find_by_key(&row.session, row.tenant.as_deref(), &row.event_id);
        rows.iter().map(|row| Ok(find(row)?.is_some())).collect()
    }

    fn oldest_letters(&mut self, ranges: &[LetterRange]) -> Result<Vec<LetterSummary>> {
        let mut letters = Vec::new();
        for LetterRange { tenant, selection, count } in ranges {
            let (index, condition, value) = match selection {
                LetterSelection::All => ("tenant", "id > ?2".to_owned(), ""),
                LetterSelection::OfSession(session) => ("session", "session = ?2".to_owned(), session.as_str()),
                LetterSelection::NoSubscriberAfter(id) => {
                    ("tenant", format!("id > ?2 AND {NO_SUBSCRIBER_SQL}"), id.as_str())
                }
            };
            let query = format!(
                "SELECT {SUMMARY_COLUMNS} FROM dead_letter INDEXED BY dead_letter_by_{index}
                 WHERE tenant IS ?1 AND {condition} ORDER BY id LIMIT ?3 + 0"
            );
            letters.append(&mut self.query(&query, params![tenant.as_deref(), value, to_signed(*count)])?);
        }
        Ok(letters)
    }

    fn largest_sessions(&mut self, count: u64) -> Result<Vec<SessionTotal>> {
        // SQLite compiles a statement again for each value of a limit that is a bare parameter.
        self.query("SELECT * FROM dead_letter_count ORDER BY letters DESC LIMIT ?1 + 0", [to_signed(count)])
    }

    fn delete_letters(&mut self, ids: &[&str]) -> Result<Vec<LetterSummary>> {
        let mut deleted = Vec::new();
        for id in ids {
            deleted.append(&mut self.query(&format!("SELECT {SUMMARY_COLUMNS} FROM dead_letter WHERE id = ?1"), [id])?);
            self.0.prepare_cached("DELETE FROM dead_letter WHERE id = ?1")?.execute([id])?;
        }
        Ok(deleted)
    }
}
