//! The errors of the stores. Each is displayed as one line for the operator.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// The reason why a store cannot be opened or used.
#[derive(Debug)]
pub enum StoreError {
    /// The data directory, or a file in it, cannot be created or used.
    Directory(PathBuf, io::Error),
    /// Another process has locked the directory. The string is its address, which is empty until it serves.
    Locked(PathBuf, String),
    /// A newer relay wrote the file. The numbers are the file's schema version and the newest supported one.
    Newer(PathBuf, i64, i64),
    /// The file is damaged, and was left unchanged. The string describes the first problem found.
    Damaged(PathBuf, String),
    /// The file was copied to PostgreSQL. The second path is the mark that says so.
    Copied(PathBuf, PathBuf),
    /// SQLite cannot open, read or write the file.
    File(PathBuf, rusqlite::Error),
    /// The account database cannot be used, for the given reason.
    Accounts(SqlError),
    /// A thread cannot be started.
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
            Self::Copied(path, mark) => write!(
                f,
                "{} was copied to PostgreSQL, so it may hold tasks that are done; set AEP_SESSION_DATABASE_URL, or \
                 delete {} to use the file anyway",
                path.display(),
                mark.display()
            ),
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
    /// The URL requires TLS, and the server has none or an untrusted certificate. This stops a start, but a running
    /// relay tries again, as with an unreachable database.
    Untrusted(String),
    /// The statement failed.
    Failed(String),
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Unreachable(why) | Self::Untrusted(why) | Self::Failed(why)) = self;
        f.write_str(why)
    }
}

impl std::error::Error for SqlError {}
