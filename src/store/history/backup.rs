//! Prepares a copy of `history.db` for being restored.

use rusqlite::{Connection, OptionalExtension};

/// Makes every cursor of the original get a gap notice from the copy, which lacks whatever the original stores later.
pub(in crate::store) fn mark_copy(copy: &Connection) -> rusqlite::Result<()> {
    // A first start that failed leaves a file without tables.
    if !copy.column_exists(None, "state", "last_arrival")? {
        return Ok(());
    }
    let select = "SELECT first_arrival FROM segment ORDER BY first_arrival DESC LIMIT 1";
    if let Some(first) = copy.query_row(select, [], |row| row.get::<_, i64>(0)).optional()? {
        let newest = format!("(SELECT coalesce(max(arrival), 0) FROM event_{first})");
        copy.execute(&format!("UPDATE state SET last_arrival = max(last_arrival, {newest})"), [])?;
    }
    // The extra process ends the original's here, for later cursors. The lost number follows all earlier ones.
    copy.execute_batch(
        "INSERT INTO process SELECT NULL, 0, 1, 0, 0, last_arrival, 0 FROM state;
         UPDATE state SET last_arrival = last_arrival + 1, erased_until = last_arrival + 1;",
    )
}
