//! Why a store does not open: one line for the operator.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// See the module. Nothing has been changed or deleted when it is returned.
#[derive(Debug)]
pub enum StoreError {
    /// The directory, or the lock in it, cannot be made or written.
    Directory(PathBuf, io::Error),
    /// Another process has the directory; with the address it serves on, once it does.
    Locked(PathBuf, String),
    /// The file was written by a newer version of the relay: its schema, and the newest one known.
    Newer(PathBuf, i64, i64),
    /// The file is damaged: the first thing that is wrong.
    Damaged(PathBuf, String),
    /// SQLite cannot open, read or write the file.
    File(PathBuf, rusqlite::Error),
    /// The accounts' database cannot be used, and why.
    Accounts(String),
    /// There is no thread to be had.
    Thread(io::Error),
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path, error) => write!(f, "cannot use {}: {error}", path.display()),
            Self::Locked(path, address) if address.is_empty() => {
                write!(f, "{} is in use by another process that is starting; try again shortly", path.display())
            }
            Self::Locked(path, address) => {
                write!(
                    f,
                    "{} is in use by the process that serves on {address}; stop it or use another --data-dir",
                    path.display()
                )
            }
            Self::Newer(path, schema, known) => {
                let path = path.display();
                write!(
                    f,
                    "{path} was written by a newer version (schema {schema}, this version supports up to {known}); upgrade aep-relay"
                )
            }
            Self::Damaged(path, what) => {
                write!(f, "{} is damaged and was left as it is: {what}; restore a backup", path.display())
            }
            Self::File(path, error) => write!(f, "cannot use {}: {error}", path.display()),
            Self::Accounts(why) => write!(f, "cannot use the account database: {why}"),
            Self::Thread(error) => write!(f, "cannot start a thread for the databases or push notifications: {error}"),
        }
    }
}

impl std::error::Error for StoreError {}

pub(crate) type SqlResult<T> = Result<T, SqlError>;

/// A database error. The message contains no statement parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SqlError {
    /// The database is unreachable, busy or too slow.
    Unreachable(String),
    /// The statement failed.
    Failed(String),
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Unreachable(why) | Self::Failed(why)) = self;
        f.write_str(why)
    }
}

impl std::error::Error for SqlError {}
