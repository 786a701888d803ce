//! Opens `history.db` for a backup, and prepares the copy for being restored.

use std::error::Error;
use std::path::Path;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, OptionalExtension};

/// Opens the database that is to be copied, in a way that deletes none of its files.
pub(in crate::store) fn open_source_database(file: &Path, flags: OpenFlags) -> Result<Connection, Box<dyn Error>> {
    // Opening an emptied database would delete its log.
    super::is_empty_database_file(file)?;
    // Closing the last connection deletes the `-shm` file. The history needs that file to start on a full disk.
    let keeps_files = file.with_extension("db-shm").exists();
    let connection = Connection::open_with_flags(file, flags)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, keeps_files)?;
    Ok(connection)
}

/// Makes every cursor of the original get a gap notice from the copy, which lacks whatever the original stores later.
pub(in crate::store) fn force_gap_notices_in_backup(copy: &Connection) -> rusqlite::Result<()> {
    // A first start that failed leaves a file without tables.
    if !copy.column_exists(None, "state", "last_arrival")? {
        return Ok(());
    }
    super::unclean_stop::delete_running_relay(copy)?;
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
