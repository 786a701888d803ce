//! Makes sure that SQLite has a directory for its temporary files.
//!
//! A large sort needs such a file, and so does a statement that changes many rows. Both grow with the database, so
//! keeping them in memory would break the memory budget. The system's directory is preferred, because it lets the relay
//! start and delete rows while the data directory's disk is full.

use std::error::Error;
use std::path::{self, Path};

use rusqlite::Connection;

/// Puts SQLite's temporary files beside `database`, if they cannot be written elsewhere, as in a read-only container.
/// This applies to the whole process. SQLite unlinks each file at once, so a crash leaves none behind.
pub(super) fn ensure_temporary_directory(database: &Path) {
    if write_temporary_file().is_err()
        && let Err(error) = set_temporary_directory(database)
    {
        tracing::warn!(%error, "SQLite has no temporary directory, so large changes can fail; set TMPDIR");
    }
}

fn write_temporary_file() -> rusqlite::Result<()> {
    // A database without a name moves to a temporary file when it outgrows its cache.
    Connection::open("")?.execute_batch("PRAGMA cache_size = 1; CREATE TABLE probe AS SELECT zeroblob(65536)")
}

fn set_temporary_directory(database: &Path) -> Result<(), Box<dyn Error>> {
    let database = path::absolute(database)?;
    let directory = database.parent().and_then(Path::to_str).ok_or("the database's path is not valid UTF-8")?;

    // The alternative, `SQLITE_TMPDIR`, cannot be set safely while other threads run. A mutex guards this value.
    Ok(Connection::open_in_memory()?.pragma_update(None, "temp_store_directory", directory)?)
}
