//! Returns the free pages of `delivery.db` to the file system.
//!
//! Shrinking the file moves pages, which slows commits, and new events would reuse the free ones anyway. The file
//! therefore shrinks only if it is mostly empty, if dead letters were dropped, or if the disk is nearly full.

use rusqlite::Result;

use super::Database;

/// The file is mostly empty when its free pages exceed both this number and half of all pages.
const FREE_PAGES: i64 = 4096;
/// The pages that one step frees. Fewer free pages stay in the file.
const STEP_PAGES: i64 = 256;
/// The steps of one attempt to recover from a full disk.
const RECOVERY_STEPS: usize = 16;
/// A disk with less free space is nearly full. The stored history refuses events only well below this.
const LOW_DISK_BYTES: u64 = 256 << 20;

impl Database {
    /// Takes one step of shrinking the file, if that is due. Returns whether it did.
    pub(in crate::store) fn run_shrink_step(&mut self, free_disk_bytes: impl FnOnce() -> Option<u64>) -> Result<bool> {
        let free = self.count_pages("PRAGMA freelist_count")?;
        if free < STEP_PAGES {
            self.has_dropped_dead_letters = false;
            return Ok(false);
        }

        if self.has_dropped_dead_letters || free_disk_bytes().is_some_and(|bytes| bytes < LOW_DISK_BYTES) {
            return self.vacuum_and_truncate();
        }

        let is_mostly_empty = free > FREE_PAGES && free > self.count_pages("PRAGMA page_count")? / 2;
        Ok(is_mostly_empty && self.vacuum()?)
    }

    /// Checks for free space by writing and deleting 1 MiB. Then returns free pages and the write-ahead log's space to
    /// the file system, which may be nearly full.
    pub(in crate::store) fn check_free_disk_space(&self) -> Result<()> {
        self.connection.execute_batch(
            "CREATE TABLE IF NOT EXISTS room AS SELECT zeroblob(1048576) AS bytes;
             DROP TABLE room;",
        )?;

        for _ in 0..RECOVERY_STEPS {
            self.vacuum_and_truncate()?;
        }
        self.connection.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")
    }

    /// Gives one step's pages to the file system at once. Returns false if a reader, such as a backup, prevents that.
    /// Moving pages would then only make the write-ahead log grow.
    fn vacuum_and_truncate(&self) -> Result<bool> {
        if !self.checkpoint()? {
            return Ok(false);
        }

        Ok(self.vacuum()? && self.checkpoint()?)
    }

    /// Removes one step's free pages from the database. The file shrinks at the next complete checkpoint.
    /// Returns whether it removed any. It cannot in a file that was rebuilt from an SQL dump, which lacks `auto_vacuum`.
    fn vacuum(&self) -> Result<bool> {
        let pages_before = self.count_pages("PRAGMA page_count")?;
        let mut statement = self.connection.prepare_cached(&format!("PRAGMA incremental_vacuum({STEP_PAGES})"))?;

        // Each row frees one page, and the last one commits.
        let mut rows = statement.query([])?;
        while rows.next()?.is_some() {}
        Ok(self.count_pages("PRAGMA page_count")? < pages_before)
    }

    /// Copies the write-ahead log into the file without waiting for readers. Returns whether it copied all of it.
    fn checkpoint(&self) -> Result<bool> {
        self.connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| {
            Ok(row.get::<_, i64>("log")? == row.get::<_, i64>("checkpointed")?)
        })
    }

    fn count_pages(&self, pragma: &str) -> Result<i64> {
        self.connection.prepare_cached(pragma)?.query_row([], |row| row.get(0))
    }
}
