//! Keeps a move from `delivery.db` to PostgreSQL from losing tasks or delivering them twice.
//!
//! `copy-sessions` leaves a mark beside the file, and a relay does not start on a marked file. A relay also does not
//! begin a new store in PostgreSQL while the file has pending tasks.

use std::error::Error;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{self, Path, PathBuf};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};

use super::StoreError;
use super::data_directory::{DATABASE, create_private_file_if_missing};

/// The empty file that marks a `delivery.db` as copied.
const MARK: &str = "delivery.db.copied";

/// The `delivery.db` of a data directory.
pub(crate) struct DeliveryFile {
    path: PathBuf,
    mark: PathBuf,
}

impl DeliveryFile {
    /// Returns the file in `directory`, if it exists.
    pub(crate) fn find(directory: &Path) -> Option<Self> {
        let path = directory.join(DATABASE);
        path.exists().then(|| Self { path, mark: directory.join(MARK) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether `copy-sessions` has marked the file. Versions up to 0.9.0 left no mark.
    pub(crate) fn is_copied(&self) -> bool {
        self.mark.exists()
    }

    /// Fails if the file is marked, because its tasks may have been acknowledged in PostgreSQL since.
    pub(crate) fn check_not_copied(&self) -> Result<(), StoreError> {
        if self.is_copied() { Err(StoreError::Copied(self.path.clone(), self.mark.clone())) } else { Ok(()) }
    }

    /// Fails if the file has pending tasks, or cannot be read. The error follows the name of a new store.
    pub(super) fn check_no_pending_tasks(&self) -> Result<(), String> {
        let problem = match self.has_pending_tasks() {
            Ok(false) => return Ok(()),
            Ok(true) => "has pending tasks".to_owned(),
            Err(error) => format!("may have pending tasks ({error})"),
        };
        let remedy = if self.is_copied() {
            "it was copied to another store, so check the URL and --store-name"
        } else {
            "copy them with aep-relay copy-sessions"
        };
        // After a crash, the tasks may be in `delivery.db-wal`.
        Err(format!("{} {problem}; {remedy}, or move {DATABASE}* away to start without them", self.path.display()))
    }

    /// Reads a file of any schema, without changing it or locking its directory.
    fn has_pending_tasks(&self) -> Result<bool, Box<dyn Error>> {
        let has_log = self.path.with_extension("db-wal").exists();
        // A read-only connection would leave new `-wal` and `-shm` files behind.
        let file = Connection::open_with_flags(path::absolute(&self.path)?, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        file.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, has_log)?;
        Ok(file.table_exists(None, "pending")? && file.prepare("SELECT 1 FROM pending")?.exists([])?)
    }
}

/// Marks the `delivery.db` in a locked directory as copied, and waits for the disk.
pub(super) fn mark_as_copied(directory: &Path) -> Result<(), StoreError> {
    create_private_file_if_missing(&directory.join(MARK))?;
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.map_err(|error| StoreError::Directory(directory.to_owned(), error))
}

/// Fails if the `delivery.db` in a locked directory is marked. If that file is gone, removes its mark, which would
/// otherwise apply to the next one.
pub(super) fn check_or_clear_mark(directory: &Path) -> Result<(), StoreError> {
    if let Some(file) = DeliveryFile::find(directory) {
        return file.check_not_copied();
    }
    let mark = directory.join(MARK);
    match fs::remove_file(&mark) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(StoreError::Directory(mark, error)),
        _ => Ok(()),
    }
}
