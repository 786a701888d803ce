//! Lists and deletes dead letters.
//!
//! The table `dead_letter_count` has the number of dead letters of each session. Triggers keep it up to date.

use rusqlite::{Result, Row, params};

use super::Database;
use super::letter_table::SqliteLetters;
use crate::store::backend::ack_matches_dead_letter;
use crate::store::letter_limits::LetterTable;
use crate::store::query::{QueryResult, SessionDeadLetterQuery};
use crate::store::row_reader::RowReader;
use crate::store::rows::DeadLetterRow;
use crate::store::rows::no_subscriber::KEY_RANGE;

impl Database {
    pub(super) fn drop_dead_letter(&mut self, id: &str) -> Result<()> {
        self.has_dropped_dead_letters = true;
        for letter in SqliteLetters(&self.connection).delete_letters(&[id])? {
            self.letters.on_dropped(&letter);
        }
        Ok(())
    }

    /// Passes the key of every dead letter that had no subscriber to `take`. Reads only an index.
    pub(in crate::store) fn for_each_no_subscriber_key(&self, take: &mut dyn FnMut(&str)) -> Result<()> {
        let query = "SELECT event_id FROM dead_letter WHERE event_id > ?1 AND event_id < ?2";
        let mut statement = self.connection.prepare(query)?;
        let mut rows = statement.query([KEY_RANGE.start, KEY_RANGE.end])?;
        while let Some(row) = rows.next()? {
            take(&row.text("event_id")?);
        }
        Ok(())
    }

    /// Deletes the dead letters of a session that a late ack settles.
    pub(super) fn delete_acknowledged_dead_letters(
        &mut self,
        session: &str,
        tenant: Option<&str>,
        event_id: &str,
        sequence: Option<u64>,
    ) -> Result<()> {
        let sent_id = |row: &Row<'_>| {
            ack_matches_dead_letter(row.bytes("payload")?, sequence).then(|| row.text("id")).transpose()
        };
        let query = "SELECT id, payload FROM dead_letter WHERE session = ?1 AND event_id = ?2 AND tenant IS ?3";
        let mut statement = self.connection.prepare_cached(query)?;
        let ids: Vec<_> = statement.query_map(params![session, event_id, tenant], sent_id)?.collect::<Result<_>>()?;
        drop(statement);

        let ids: Vec<_> = ids.iter().filter_map(Option::as_deref).collect();
        for letter in SqliteLetters(&self.connection).delete_letters(&ids)? {
            self.letters.on_acknowledged(&letter);
        }
        Ok(())
    }

    /// Returns the tenant and the number of dead letters of each session that `wanted` selects.
    pub(super) fn dead_letter_counts_by_tenant(
        &self,
        wanted: &SessionDeadLetterQuery,
    ) -> Result<Vec<(Option<String>, u64)>> {
        let query = "SELECT tenant, letters FROM dead_letter_count WHERE session = ?1 AND (?2 IS NULL OR tenant = ?2)";
        let read = |row: &Row<'_>| Ok((row.get("tenant")?, row.number("letters")?));
        self.connection.prepare_cached(query)?.query_map(params![wanted.session, wanted.tenant], read)?.collect()
    }

    /// Returns a page of a session's dead letters, oldest first.
    pub(super) fn dead_letter_page(&self, wanted: &SessionDeadLetterQuery) -> Result<QueryResult> {
        let SessionDeadLetterQuery { session, after, limit, bytes_max, .. } = wanted;
        let read = |query, values| self.query_page(query, values, DeadLetterRow::approximate_bytes, *limit, *bytes_max);
        let holders = self.dead_letter_counts_by_tenant(wanted)?;
        let tenant = holders.first().and_then(|(tenant, _)| tenant.as_deref());
        let count = i64::try_from(*limit).unwrap_or(i64::MAX).saturating_add(1);
        let of_one = params![session, after, tenant];
        let of_several = params![session, after, count];
        let (rows, more) = match holders.len() {
            0 => (Vec::new(), false),
            1 => read("SELECT * FROM dead_letter WHERE session = ?1 AND id > ?2 AND tenant IS ?3 ORDER BY id", of_one)?,
            // The index does not have the ids of several tenants in one order, so they are sorted before any row is
            // read.
            _ => read(
                "SELECT * FROM dead_letter
                 WHERE id IN (SELECT id FROM dead_letter WHERE session = ?1 AND id > ?2 ORDER BY id LIMIT ?3)
                 ORDER BY id",
                of_several,
            )?,
        };
        Ok(QueryResult::DeadLetters { rows, more })
    }
}
