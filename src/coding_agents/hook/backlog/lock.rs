//! The lock that lets one process at a time send a session's events, which keeps them in order.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use super::EventBacklog;
use crate::coding_agents::hook::content_filter::short_hash;
use crate::coding_agents::hook::private_files;

/// The right to publish one session's events. It ends when this value is dropped or the process exits.
pub(in crate::coding_agents::hook) struct SendingLock {
    pub(in crate::coding_agents::hook) session: String,
    path: PathBuf,
    _file: File,
}

impl SendingLock {
    /// Locks the file at `path` with `lock`. Starts again if the previous holder has removed the file meanwhile.
    fn acquire_with_lock_fn(
        session: &str,
        path: PathBuf,
        lock: impl Fn(&Path) -> io::Result<Option<File>>,
    ) -> io::Result<Option<Self>> {
        while let Some(file) = lock(&path)? {
            let inode = file.metadata()?.ino();
            if path.metadata().is_ok_and(|current| current.ino() == inode) {
                return Ok(Some(Self { session: session.to_owned(), path, _file: file }));
            }
        }
        Ok(None)
    }

    fn acquire(session: &str, path: PathBuf) -> io::Result<Self> {
        Self::acquire_with_lock_fn(session, path, |path| private_files::lock(path).map(Some))?
            .ok_or_else(|| io::ErrorKind::WouldBlock.into())
    }
}

impl Drop for SendingLock {
    /// Removes the file while it is still locked, so that ended sessions leave none behind.
    fn drop(&mut self) {
        let _reused_later = fs::remove_file(&self.path);
    }
}

impl EventBacklog {
    fn sending_lock_path(&self, session: &str) -> PathBuf {
        self.path.with_extension(format!("{}.sender", short_hash(session.as_bytes())))
    }

    /// Waits until no other process is sending the session's events.
    pub(in crate::coding_agents::hook) fn acquire_sending_lock(&self, session: &str) -> io::Result<SendingLock> {
        SendingLock::acquire(session, self.sending_lock_path(session))
    }

    /// Returns `None` if another process is sending the session's events.
    pub(super) fn try_acquire_sending_lock(&self, session: &str) -> io::Result<Option<SendingLock>> {
        SendingLock::acquire_with_lock_fn(session, self.sending_lock_path(session), private_files::try_lock)
    }

    /// Waits like [`Self::acquire_sending_lock`], but fails after `timeout`.
    pub(in crate::coding_agents::hook) fn acquire_sending_lock_with_timeout(
        &self,
        session: &str,
        timeout: Duration,
    ) -> io::Result<SendingLock> {
        // A thread waits in the lock's queue, where polling would lose to every hook that does.
        let path = self.sending_lock_path(session);
        let session = session.to_owned();
        let (sender, locked) = mpsc::channel();
        let wait = move || drop(sender.send(SendingLock::acquire(&session, path)));
        thread::Builder::new().name("lock".to_owned()).spawn(wait)?;
        locked.recv_timeout(timeout).map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, "earlier events are still being sent; see --timeout")
        })?
    }
}
