//! Copies the SQLite databases of a data directory, whether or not a relay is using them, and puts such copies
//! back.
//!
//! `VACUUM INTO` reads one consistent snapshot and does not block the writer. SQLite's backup API instead restarts at
//! every write by another process, so it may never finish on a busy relay.

use std::error::Error;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{self, Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags};

use super::data_directory::{self, DataDirectory};
use super::history::{self, HISTORY_FILE};
use super::move_to_postgres::{DeliveryFile, mark_as_copied};
use super::temporary_files::ensure_temporary_directory;
use super::{LOCK, StoreError, accounts, schema};

/// The session transport's database in a data directory.
pub(crate) const DELIVERY_FILE: &str = "delivery.db";
/// The device relay's database in a data directory.
pub(crate) const ACCOUNTS_FILE: &str = "accounts.db";
const DATABASES: [&str; 3] = [DELIVERY_FILE, ACCOUNTS_FILE, HISTORY_FILE];

/// How long to wait for a database that is locked, as during recovery after a crash.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies the databases in `source` to `target`, which becomes a data directory. Returns the paths of the copies.
///
/// The copies get their final names only after all of them are complete and on disk.
pub(crate) fn copy_databases(source: &Path, target: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let names = find_databases(source, "back up", "set --data-dir to the relay's data directory")?;
    check_target_has_no_database(target)?;
    // The lock keeps relays and other backups out of the target.
    let _lock = DataDirectory::create_and_lock(target, LOCK)?;
    check_target_has_no_database(target)?;
    write_partial_copies(&names, source, target, data_directory::create_for_current_user)
        .map_err(|error| format!("{error}; no backup was made"))?;
    let finished = rename_partial_copies(&names, source, target)
        .map_err(|error| format!("cannot finish the backup in {}: {error}; do not use this backup", target.display()));
    Ok(finished?)
}

/// Replaces the databases in the data directory `target` with those in `source`, which may be the same directory.
/// Returns the paths of the replaced databases.
///
/// Each restore gives the databases new cursors, so a backup can be restored any number of times.
pub(crate) fn restore(source: &Path, target: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let names = find_databases(source, "restore", "name a directory that `aep-relay backup` has written")?;
    let is_used = |name: &&str| names.contains(name) || target.join(lock_file_name(name)).exists();
    let locks =
        DATABASES.into_iter().filter(is_used).map(|name| DataDirectory::create_and_lock(target, lock_file_name(name)));
    let _locks = locks.collect::<Result<Vec<_>, _>>().map_err(|error| match error {
        StoreError::Locked(path, _) => format!("a relay is using {}; stop it first", path.display()),
        error => error.to_string(),
    })?;
    for name in &names {
        let database = source.join(name);
        check_restorable(&database, name)
            .map_err(|error| format!("cannot use {}: {error}; nothing was restored", database.display()))?;
    }
    write_partial_copies(&names, source, target, data_directory::create_new_private_file)
        .map_err(|error| format!("{error}; nothing was restored"))?;
    let finished = rename_partial_copies(&names, source, target).map_err(|error| {
        format!("cannot finish the restore in {}: {error}; repeat it before you start the relay", target.display())
    });
    Ok(finished?)
}

/// Checks that a file is the kind of database that its name says, in a schema that this version can open.
fn check_restorable(database: &Path, name: &str) -> Result<(), Box<dyn Error>> {
    let (table, select_version, newest) = match name {
        ACCOUNTS_FILE => ("accounts_schema", accounts::SELECT_SCHEMA, accounts::NEWEST_SCHEMA),
        HISTORY_FILE => ("segment", "PRAGMA user_version", history::NEWEST_SCHEMA),
        _ => ("dead_letter", "PRAGMA user_version", schema::NEWEST_SCHEMA),
    };
    let connection = open_source_database(&path::absolute(database)?)?;
    if !connection.table_exists(None, table)? {
        return Err(format!("the file is empty or is not a {name}").into());
    }
    if connection.query_row(select_version, [], |row| row.get::<_, u32>(0))? as usize > newest {
        return Err("a newer version of aep-relay has written the file".into());
    }
    Ok(())
}

fn lock_file_name(database: &str) -> &'static str {
    match database {
        ACCOUNTS_FILE => accounts::LOCK,
        HISTORY_FILE => history::LOCK,
        _ => LOCK,
    }
}

fn find_databases(source: &Path, action: &str, advice: &str) -> Result<Vec<&'static str>, String> {
    let unreadable = |error| format!("cannot read {}: {error}; {advice}, and check its permissions", source.display());
    let mut names = Vec::new();
    for name in DATABASES {
        names.extend(source.join(name).try_exists().map_err(unreadable)?.then_some(name));
    }
    if names.is_empty() {
        return Err(format!("no database to {action} in {}; {advice}", source.display()));
    }
    Ok(names)
}

fn partial_copy_path(target: &Path, name: &str) -> PathBuf {
    target.join(format!("{name}.partial"))
}

/// Creates the file for a copy. It decides who owns the copy.
type CreateFile = fn(&Path) -> std::io::Result<File>;

/// Copies every database to a temporary name in `target`, or none of them.
fn write_partial_copies(names: &[&str], source: &Path, target: &Path, create: CreateFile) -> Result<(), String> {
    let remove_all = || names.iter().for_each(|name| drop(fs::remove_file(partial_copy_path(target, name))));
    remove_all();
    names.iter().try_for_each(|name| {
        let database = source.join(name);
        vacuum_into(&database, &partial_copy_path(target, name), create).map_err(|error| {
            remove_all();
            format!("cannot copy {} to {}: {error}", database.display(), target.display())
        })
    })
}

/// Gives the copies their final names, and returns their paths. The copy of a marked `delivery.db` is marked too.
fn rename_partial_copies(names: &[&str], source: &Path, target: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    if DeliveryFile::find(source).is_some_and(|file| file.is_copied()) {
        mark_as_copied(target)?;
    }
    let directory = File::open(target)?;
    for name in names {
        // SQLite would apply the replaced database's log to the copy, so the log must be gone first.
        for suffix in ["-wal", "-shm", "-journal"] {
            match fs::remove_file(target.join(format!("{name}{suffix}"))) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        directory.sync_all()?;
        fs::rename(partial_copy_path(target, name), target.join(name))?;
    }
    directory.sync_all()?;
    Ok(names.iter().map(|name| target.join(name)).collect())
}

/// Refuses a target that holds a database, or a leftover journal that SQLite would apply to the copy.
fn check_target_has_no_database(target: &Path) -> Result<(), String> {
    let files = |name| ["", "-wal", "-journal"].map(|suffix| target.join(format!("{name}{suffix}")));
    match DATABASES.into_iter().flat_map(files).find(|path| path.exists()) {
        Some(path) => Err(format!("{} already exists; back up to a new directory", path.display())),
        None => Ok(()),
    }
}

fn vacuum_into(database: &Path, copy: &Path, create: CreateFile) -> Result<(), Box<dyn Error>> {
    // SQLite would read a relative path that starts with `file:` as a URI.
    let database = path::absolute(database)?;
    let copy = path::absolute(copy)?;
    ensure_temporary_directory(&copy);
    let connection = open_source_database(&database)?;
    // SQLite accepts an empty file and keeps its mode.
    let file = create(&copy)?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    // Otherwise the copy has stale rows in the unused space of its pages, which an erasure cannot reach.
    connection.pragma_update(None, "secure_delete", true)?;
    connection.execute("VACUUM INTO ?1", [copy.to_str().ok_or("the backup directory's path is not valid UTF-8")?])?;
    if database.ends_with(DELIVERY_FILE) {
        advance_sequences_in_copy(&open_target_database(&copy)?)?;
    } else if database.ends_with(HISTORY_FILE) {
        history::force_gap_notices_in_backup(&open_target_database(&copy)?)?;
    }
    Ok(file.sync_all()?)
}

fn open_source_database(database: &Path) -> Result<Connection, Box<dyn Error>> {
    // A read-only connection would leave `-wal` and `-shm` files behind. SQLite falls back to one if it must.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE;
    if database.ends_with(HISTORY_FILE) {
        history::open_source_database(database, flags)
    } else {
        Ok(Connection::open_with_flags(database, flags)?)
    }
}

fn open_target_database(copy: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags(copy, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // An incomplete copy is discarded, so it needs no journal.
    connection.pragma_update(None, "journal_mode", "OFF")?;
    Ok(connection)
}

/// Moves each session's next sequence in a copy far ahead, so that a restored relay reuses no cursor that the original
/// has given out since. The distance is random, because the original may have been restored from an earlier copy.
fn advance_sequences_in_copy(connection: &Connection) -> rusqlite::Result<()> {
    if connection.column_exists(None, "session", "sequence_reserved")? {
        let skip = "UPDATE session SET sequence_reserved = sequence_reserved + (1 << 40) + abs(random() % (1 << 40))";
        connection.execute(skip, [])?;
    }
    Ok(())
}
