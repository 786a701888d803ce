//! Inspects a `history.db` that remains in the data directory while the history is off.

use std::error::Error;
use std::path::{self, Path};

use rusqlite::OpenFlags;

use super::{HISTORY_FILE, LOCK, open_source_database};
use crate::store::data_directory;

/// Returns whether `data_dir` has a history that no relay is using.
pub(crate) fn has_unused_history(data_dir: &Path) -> bool {
    data_dir.join(HISTORY_FILE).exists() && !data_directory::is_locked(&data_dir.join(LOCK))
}

/// Returns whether an unused history holds a session's events or name. The file is not migrated.
pub(crate) fn unused_history_has_session(data_dir: &Path, session: &str) -> Result<bool, Box<dyn Error>> {
    if !has_unused_history(data_dir) {
        return Ok(false);
    }

    let file = path::absolute(data_dir.join(HISTORY_FILE))?;
    let connection = open_source_database(&file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;

    // Schema 2 has the names in `session`. A first start that failed leaves no table.
    for table in ["name_order", "session"] {
        if connection.table_exists(None, table)? {
            return Ok(connection.prepare(&format!("SELECT 1 FROM {table} WHERE name = ?1"))?.exists([session])?);
        }
    }
    Ok(false)
}
