//! Waits for conditions with a timeout, so that tests need no fixed sleeps.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

/// The default timeout for reads and waits. It is generous, because the machine may be busy.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// Polls until `condition` holds. Panics after [`DEADLINE`], with `what` in the message.
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    wait_with_timeout(DEADLINE, what, condition);
}

/// Polls until `condition` holds, and fails after `timeout`.
#[track_caller]
pub fn wait_with_timeout(timeout: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < end, "did not happen within {timeout:?}: {what}");
        thread::park_timeout(Duration::from_millis(5));
    }
}

/// Repeats a read that a signal has interrupted. The kernel does not restart one on a socket with a timeout.
pub fn retry_on_interrupt<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
