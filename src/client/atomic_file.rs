//! Replaces files atomically, so that a reader or a killed process finds either the old or the new content.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{self, Path, PathBuf};
use std::process;

use super::user_files::create_directory;

/// What a file holds, which decides how it is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    /// Settings or a token, which several processes may write at once. A symbolic link is followed, missing directories
    /// are created, and the content is synced to disk. Without a `mode`, the file keeps its permissions, and a new one
    /// is private.
    Settings { mode: Option<u32> },
    /// Progress, which one process at a time writes often. It is not synced to disk, because hooks and streams would
    /// wait for that. A symbolic link is replaced, and the umask decides the permissions.
    Progress,
    /// [`Self::Progress`] that only the user may read.
    PrivateProgress,
}

/// Replaces or creates the file at `path`.
pub(crate) fn replace_atomically(path: &Path, content: impl AsRef<[u8]>, kind: FileKind) -> io::Result<()> {
    let (path, temporary) = prepare_paths(path, kind)?;

    // A file that a killed process has left would keep its permissions.
    let _usually_missing = fs::remove_file(&temporary);

    write_temporary(&temporary, &path, content.as_ref(), kind)
        .and_then(|()| fs::rename(&temporary, &path))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Describes a failure to write a progress file that the user has named.
pub(crate) fn progress_error(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot save progress to {}: {error}; its directory must be writable", path.display()))
}

/// Returns the file to replace and the temporary file beside it.
fn prepare_paths(path: &Path, kind: FileKind) -> io::Result<(PathBuf, PathBuf)> {
    if !matches!(kind, FileKind::Settings { .. }) {
        // With a fixed name, repeated kills leave at most one temporary file.
        return Ok((path.to_owned(), path.with_added_extension("next")));
    }

    let path = fs::canonicalize(path).or_else(|_| path::absolute(path))?;
    path.parent().map_or(Ok(()), create_directory)?;

    let temporary = path.with_added_extension(format!("{}.next", process::id()));
    Ok((path, temporary))
}

fn write_temporary(temporary: &Path, replaced: &Path, content: &[u8], kind: FileKind) -> io::Result<()> {
    let initial_mode = if kind == FileKind::Progress { 0o666 } else { 0o600 };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(initial_mode).open(temporary)?;
    file.write_all(content)?;

    let FileKind::Settings { mode } = kind else { return Ok(()) };
    let old_permissions = || fs::metadata(replaced).ok().map(|old| old.permissions());
    if let Some(permissions) = mode.map(Permissions::from_mode).or_else(old_permissions) {
        file.set_permissions(permissions)?;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const SETTINGS: FileKind = FileKind::Settings { mode: None };

    fn in_new_directory(test: impl FnOnce(&Path)) {
        let directory = std::env::temp_dir().join(format!("aep-atomic-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&directory).unwrap();
        test(&directory);
        fs::remove_dir_all(directory).unwrap();
    }

    fn mode_of(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn each_kind_gets_its_permissions_despite_a_leftover_temporary_file() {
        in_new_directory(|directory| {
            let path = directory.join("file");
            fs::write(&path, "").unwrap();

            for (kind, expected) in [
                (FileKind::Progress, mode_of(&path)),
                (FileKind::PrivateProgress, 0o600),
                (FileKind::Settings { mode: Some(0o750) }, 0o750),
                (SETTINGS, 0o750),
            ] {
                let (_, leftover) = prepare_paths(&path, kind).unwrap();
                fs::write(&leftover, "left by a killed process").unwrap();
                fs::set_permissions(&leftover, Permissions::from_mode(0o777)).unwrap();

                replace_atomically(&path, "new", kind).unwrap();
                assert_eq!(mode_of(&path), expected, "{kind:?}");
                assert_eq!(fs::read(&path).unwrap(), b"new");
            }
        });
    }

    #[test]
    fn only_settings_create_directories_and_follow_symbolic_links() {
        in_new_directory(|directory| {
            let target = directory.join("missing/target");
            assert!(replace_atomically(&target, "first", FileKind::Progress).is_err());
            replace_atomically(&target, "first", SETTINGS).unwrap();
            assert_eq!(mode_of(&target), 0o600);

            let link = directory.join("link");
            symlink(&target, &link).unwrap();
            replace_atomically(&link, "settings", SETTINGS).unwrap();
            replace_atomically(&link, "progress", FileKind::Progress).unwrap();
            assert_eq!(fs::read(&target).unwrap(), b"settings");
        });
    }

    #[test]
    fn a_failed_replacement_leaves_no_temporary_file() {
        in_new_directory(|directory| {
            let occupied = directory.join("occupied");
            fs::create_dir(&occupied).unwrap();

            assert!(replace_atomically(&occupied, "new", FileKind::Progress).is_err());
            assert_eq!(fs::read_dir(directory).unwrap().count(), 1);
        });
    }
}
