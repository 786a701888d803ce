//! Creates and locks the private files that hook processes share.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{env, io};

use super::{HookResult, directory_from_env_or_home};
use crate::client::user_files::create_directory;

/// Returns the directory `name` among the user's state files, and creates it if it is missing.
pub(super) fn state_directory(name: &str) -> HookResult<PathBuf> {
    let directory = directory_from_env_or_home("XDG_STATE_HOME", ".local/state")?.join("aep-relay").join(name);
    create_directory(&directory).map_err(|error| {
        format!("cannot create {}: {error}; set XDG_STATE_HOME to a writable directory", directory.display())
    })?;
    Ok(directory)
}

/// Returns the directories that record the changes of an installation. The first ignores `XDG_STATE_HOME`, in which a
/// shell and a running agent can differ. The second serves if the home directory is read-only.
pub(super) fn record_directories() -> Vec<PathBuf> {
    let usual = env::home_dir().map(|home| home.join(".local/state"));
    let chosen = directory_from_env_or_home("XDG_STATE_HOME", ".local/state").ok();

    let mut directories: Vec<_> =
        usual.into_iter().chain(chosen).map(|state| state.join("aep-relay/installed")).collect();
    directories.dedup();
    directories
}

/// Opens a file for reading and writing. A new file is private.
pub(super) fn open_or_create_private(path: &Path) -> io::Result<File> {
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
    opened.map_err(|error| io::Error::other(format!("cannot open {}: {error}", path.display())))
}

/// Opens a file and waits for its lock.
pub(super) fn lock(path: &Path) -> io::Result<File> {
    let file = open_or_create_private(path)?;
    file.lock()?;
    Ok(file)
}

/// Opens and locks a file, or returns `None` if another process holds its lock.
pub(super) fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = open_or_create_private(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
