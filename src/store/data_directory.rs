//! The data directory. Its lock file admits one process at a time, and holds that process's address. A `reserve` file
//! sets disk space aside, so that acks can still be written when the disk is full.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::store::error::StoreError;

/// The size of the reserve. It must hold SQLite's write-ahead log twice, because a checkpoint copies the log into the
/// database and the log then fills again.
const RESERVE_BYTES: u64 = 16 << 20;
/// The space that must be free in addition to the reserve. With less, the reserve would be needed again at once.
const SPARE_BYTES: u64 = 8 << 20;

/// The file name of the session transport's database.
pub(super) const DATABASE: &str = "delivery.db";

/// The path of [`DataDirectory::in_memory_placeholder`], which has no reserve.
#[cfg(any(test, fuzzing))]
const PLACEHOLDER: &str = "/dev/null";

/// Creates an empty file with mode 0600, unless it exists. A file that root creates is given to the directory's owner,
/// so that the service can write it. SQLite copies a database's mode and owner to its `-wal` and `-shm` files.
pub(super) fn create_private_file_if_missing(path: &Path) -> Result<(), StoreError> {
    match create_new_private_file(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(StoreError::Directory(path.to_owned(), error))
        }
        _ => Ok(()),
    }
}

/// Creates a file that only this process's user can read. Fails if it exists.
pub(super) fn create_for_current_user(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Creates a file like [`create_private_file_if_missing`], but fails if it exists.
pub(super) fn create_new_private_file(path: &Path) -> io::Result<File> {
    let file = create_for_current_user(path)?;
    let directory = fs::metadata(path.with_file_name("."))?;
    if file.metadata()?.uid() == 0 && directory.uid() != 0 {
        // Root may lack CAP_CHOWN in a container. The file is still usable by this process.
        if let Err(error) = fchown(&file, Some(directory.uid()), Some(directory.gid())) {
            tracing::warn!(
                "cannot give {} the same owner as its directory, so the file still belongs to root: {error}",
                path.display()
            );
        }
    }
    Ok(file)
}

/// Fails unless `path` exists. Commands call this so that a mistyped `--data-dir` creates nothing.
pub(super) fn require_exists(path: &Path) -> Result<(), StoreError> {
    fs::metadata(path).map(drop).map_err(|error| {
        let advice = match error.kind() {
            io::ErrorKind::PermissionDenied => "run the command as root or as the relay's user",
            _ => "set --data-dir to the relay's data directory",
        };
        StoreError::Directory(path.to_owned(), io::Error::new(error.kind(), format!("{error}; {advice}")))
    })
}

/// Opens a file, and returns the result of writing it through to the disk. Closing the file releases this process's
/// POSIX locks on it, so it must not be a database or its `-shm` file.
pub(super) fn try_sync_file(path: &Path) -> io::Result<io::Result<()>> {
    File::open(path).map(|file| file.sync_data())
}

/// Returns whether a process holds the lock file at `path`.
pub(super) fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Returns the device and inode numbers of a file.
fn device_and_inode(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

/// Returns when a file was created, in an unspecified form. The standard library cannot tell with musl.
fn creation_time(path: &Path) -> Option<impl std::fmt::Debug> {
    cfg_select! {
        target_os = "linux" => {
            use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
            let created = statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME).ok()?.stx_btime;
            Some((created.tv_sec, created.tv_nsec))
        }
        _ => { fs::metadata(path).ok()?.created().ok() }
    }
}

/// The size of a file system, and the part that the relay may still write.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskSpace {
    pub(crate) size_bytes: u64,
    pub(crate) free_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `path`. Returns `None` if it reports no size.
    pub(crate) fn measure(path: &Path) -> Option<Self> {
        let space = rustix::fs::statvfs(path).ok().filter(|space| space.f_blocks > 0)?;
        Some(Self {
            size_bytes: space.f_blocks.saturating_mul(space.f_frsize),
            free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
        })
    }
}

/// A locked data directory. The lock is released on drop, or when the process exits.
#[derive(Debug)]
pub(super) struct DataDirectory {
    lock: File,
    path: PathBuf,
    /// Open files that must stay in place, each with its [`device_and_inode`].
    watched: Vec<(PathBuf, (u64, u64))>,
}

impl DataDirectory {
    /// Creates the directory with mode 0700, unless it exists.
    pub(super) fn create(path: &Path) -> Result<(), StoreError> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.map_err(|error| StoreError::Directory(path.to_owned(), error))
    }

    /// Creates the directory and the lock file named `lock` if they are missing, and takes the lock. Each database has
    /// its own lock file.
    pub(super) fn create_and_lock(path: &Path, lock: &str) -> Result<Self, StoreError> {
        Self::create(path)?;
        create_private_file_if_missing(&path.join(lock))?;
        Self::lock(path, lock)
    }

    /// Locks the existing file named `lock`, and clears the address in it. If another process holds the lock, the error
    /// has that process's address.
    pub(super) fn lock(path: &Path, lock: &str) -> Result<Self, StoreError> {
        let store_error = |error| StoreError::Directory(path.to_owned(), error);
        let mut lock = OpenOptions::new().read(true).write(true).open(path.join(lock)).map_err(store_error)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut address = String::new();
                lock.read_to_string(&mut address).map_err(store_error)?;
                return Err(StoreError::Locked(path.to_owned(), address.trim_end().to_owned()));
            }
            Err(TryLockError::Error(error)) => return Err(store_error(error)),
        }
        lock.set_len(0).map_err(store_error)?;
        Ok(Self { lock, path: path.to_owned(), watched: Vec::new() })
    }

    /// Returns a placeholder for an in-memory store.
    #[cfg(any(test, fuzzing))]
    pub(super) fn in_memory_placeholder() -> Self {
        let lock = File::open(PLACEHOLDER).expect("the null device is readable");
        Self { lock, path: PathBuf::from(PLACEHOLDER), watched: Vec::new() }
    }

    pub(super) fn database_path(&self) -> PathBuf {
        self.path.join(DATABASE)
    }

    /// Writes the relay's address to the lock file, where other processes read it.
    pub(super) fn write_address_to_lock_file(&self, address: &str) -> Result<(), StoreError> {
        let written: io::Result<()> = writeln!(&self.lock, "{address}");
        written.map_err(|error| StoreError::Directory(self.path.clone(), error))
    }

    /// Makes [`Self::check_files_not_removed_or_replaced`] cover an open SQLite database and its write-ahead log.
    pub(super) fn watch_database_files(&mut self, database: &Path) {
        let mut log = database.as_os_str().to_owned();
        log.push("-wal");
        for path in [database.to_owned(), log.into()] {
            self.watched.extend(device_and_inode(&path).map(|identity| (path, identity)));
        }
    }

    /// Checks that the lock and the watched files are still in place.
    ///
    /// # Errors
    /// A file was removed or replaced, so further writes would be lost when the process exits.
    pub(super) fn check_files_not_removed_or_replaced(&self) -> Result<(), StoreError> {
        let removed = |path: &Path, what: &str| {
            let why =
                format!("{what} while the relay was running; stop the relay, restore a backup and start it again");
            Err(StoreError::Directory(path.to_owned(), io::Error::other(why)))
        };
        if self.lock.metadata().map_err(|error| StoreError::Directory(self.path.clone(), error))?.nlink() == 0 {
            return removed(&self.path, "the lock file has been removed");
        }
        match self.watched.iter().find(|(path, opened)| device_and_inode(path) != Some(*opened)) {
            Some((path, _)) => removed(path, "the file has been removed or replaced"),
            None => Ok(()),
        }
    }

    /// Returns the bytes that the relay may still write, or `None` if the file system does not say.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        #[cfg(any(test, fuzzing))]
        if self.path == Path::new(PLACEHOLDER) {
            return None;
        }
        DiskSpace::measure(&self.path).map(|space| space.free_bytes)
    }

    /// Returns the size of a file in the directory, or 0 if it is missing.
    pub(super) fn file_bytes(&self, name: &str) -> u64 {
        fs::metadata(self.path.join(name)).map_or(0, |file| file.len())
    }

    /// Returns a text that differs for a copy of a file in the directory. A copy can reuse a deleted file's inode.
    pub(super) fn file_identity(&self, name: &str) -> String {
        let path = self.file_path(name);
        format!("{:?} {:?}", device_and_inode(&path), creation_time(&path))
    }

    pub(super) fn file_path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Calls [`try_sync_file`] for a file in the directory.
    pub(super) fn sync_file(&self, name: &str) -> Result<(), StoreError> {
        #[cfg(any(test, fuzzing))]
        if self.path == Path::new(PLACEHOLDER) {
            return Ok(());
        }
        let path = self.file_path(name);
        try_sync_file(&path).flatten().map_err(|error| StoreError::Directory(path, error))
    }

    /// Creates the reserve. Fails unless [`SPARE_BYTES`] remain free after that.
    pub(super) fn reserve_disk_space(&self) -> io::Result<()> {
        #[cfg(any(test, fuzzing))]
        if self.path == Path::new(PLACEHOLDER) {
            return Ok(());
        }
        let take = || {
            self.release_reserved_disk_space();
            let mut file = create_new_private_file(&self.path.join("reserve"))?;
            io::copy(&mut io::repeat(0).take(RESERVE_BYTES + SPARE_BYTES), &mut file)?;
            file.set_len(RESERVE_BYTES)
        };
        take().inspect_err(|_| self.release_reserved_disk_space())
    }

    /// Deletes the reserve, which frees its space for the next writes.
    pub(super) fn release_reserved_disk_space(&self) {
        let _none = fs::remove_file(self.path.join("reserve"));
    }
}
