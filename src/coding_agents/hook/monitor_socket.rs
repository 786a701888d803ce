//! The Unix socket through which hooks with `--send-in-background` ask their session's monitor to send the backlog.
//!
//! A connection is the whole request, and the monitor closes it after its next attempt to send. The hook that starts a
//! monitor binds the socket and passes it on as standard output, so requests can queue before the monitor runs.
//! The monitor's lock file holds the digest of its credentials.
//!
//! `Stop`, `StopFailure`, `Interrupt` and `SessionEnd` still wait for delivery, and report an outage or a refused
//! token. Each hook sends its own event if its session has no monitor, or began without the flag or with another
//! `--token-file`.

use std::fs::{self, File};
use std::io::{self, ErrorKind, PipeReader};
use std::iter;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use super::session::SessionFiles;
use crate::ops::platform::is_linux;

/// The most requests that one attempt serves, which limits the monitor's open files. The others stay queued.
const REQUESTS_MAX: usize = 128;

/// A request that a running monitor has queued.
pub(super) struct SendRequest(UnixStream);

impl SendRequest {
    /// Wakes the session's monitor. Fails if there is none, or if it lacks the flag or has other `credentials`.
    pub(super) fn submit(files: &SessionFiles, credentials: &str) -> io::Result<Self> {
        if fs::read(files.monitor_lock_path())? != credentials.as_bytes() {
            return Err(ErrorKind::PermissionDenied.into());
        }
        with_socket_path(files, UnixStream::connect).map(Self)
    }

    /// Waits until the monitor has tried to send, or has exited.
    pub(super) fn wait(mut self) {
        let _closed_or_reset = io::copy(&mut self.0, &mut io::sink());
    }
}

/// Creates the socket for a new monitor with these `credentials`. The caller holds the monitor's lock.
pub(super) fn bind(files: &SessionFiles, credentials: &str) -> io::Result<OwnedFd> {
    remove(files);
    fs::write(files.monitor_lock_path(), credentials)?;
    with_socket_path(files, UnixListener::bind).map(OwnedFd::from)
}

/// Makes later hooks send their own events. The caller holds the monitor's lock.
pub(super) fn remove(files: &SessionFiles) {
    let _missing = fs::remove_file(files.monitor_socket_path());
}

/// Calls `send` for each batch of requests, until the other end of `stop` is closed.
pub(super) fn serve(stop: &PipeReader, mut send: impl FnMut()) -> io::Result<()> {
    let listener = UnixListener::from(io::stdout().as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;

    loop {
        let mut sources = [PollFd::new(&listener, PollFlags::IN), PollFd::new(stop, PollFlags::IN)];
        retry_on_intr(|| poll(&mut sources, None))?;

        match listener.accept() {
            Ok(_first) => {
                let _others: Vec<_> = iter::from_fn(|| listener.accept().ok()).take(REQUESTS_MAX - 1).collect();
                send();
            }
            // Some systems report a hook that has already exited in this way.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => send(),
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            Err(_) if !sources[1].revents().is_empty() => return Ok(()),
            Err(_) => {}
        }
    }
}

/// Calls `open` with the socket's path. On Linux, a path that is too long for an address is replaced by a short one.
fn with_socket_path<T>(files: &SessionFiles, open: impl Fn(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let path = files.monitor_socket_path();

    match (open(path.clone()), path.parent().zip(path.file_name())) {
        (Err(error), Some((directory, name))) if error.kind() == ErrorKind::InvalidInput && is_linux() => {
            let directory = File::open(directory)?;
            open(Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name))
        }
        (opened, _) => opened,
    }
}
