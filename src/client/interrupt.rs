//! Ends a command on SIGINT or SIGTERM (status 128 plus the signal's number), or when its output is closed (status 0).
//!
//! The exit waits for work that must not be split, such as printing an event and saving its position. A second signal
//! exits at once, because that work may be blocked on output that is not being read.

use std::io;
use std::process;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::retry_on_intr;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use crate::ops::platform::is_linux;
use crate::ops::shutdown::is_sighup_ignored;

/// How long SIGHUP waits for the cleanup, which blocked output can delay for ever.
const HANGUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Work that is still to be done before the exit.
type PendingCleanup = Option<Box<dyn FnOnce() + Send>>;

static EXIT_LOCK: Mutex<PendingCleanup> = Mutex::new(None);

/// Delays the exit for a first signal or closed output until the guard is dropped.
pub(crate) fn defer_exit() -> MutexGuard<'static, PendingCleanup> {
    EXIT_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs the command's cleanup when it is dropped.
pub(crate) struct CleanupGuard;

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        run_cleanup(&mut defer_exit());
    }
}

/// Sets the command's cleanup. It runs once: at a first signal, when the output closes or when the guard is dropped.
pub(crate) fn clean_up_at_exit(cleanup: impl FnOnce() + Send + 'static) -> io::Result<CleanupGuard> {
    *defer_exit() = Some(Box::new(cleanup));
    if is_sighup_ignored() == Some(false) {
        clean_up_at_hangup()?;
    }
    Ok(CleanupGuard)
}

/// Runs the cleanup before SIGHUP ends the process, as when its terminal is closed.
fn clean_up_at_hangup() -> io::Result<()> {
    let mut signals = Signals::new([SIGHUP])?;
    let end_process = || drop(emulate_default_handler(SIGHUP));

    thread::Builder::new().name("hangup".to_owned()).spawn(move || {
        signals.forever().next();
        thread::spawn(move || {
            let mut deferred = defer_exit();
            run_cleanup(&mut deferred);
            end_process();
        });

        thread::sleep(HANGUP_TIMEOUT);
        end_process();
    })?;
    Ok(())
}

fn run_cleanup(pending: &mut PendingCleanup) {
    if let Some(cleanup) = pending.take() {
        cleanup();
    }
}

fn clean_up_and_exit(status: i32) -> ! {
    let mut deferred = defer_exit();
    run_cleanup(&mut deferred);
    process::exit(status)
}

/// Exits as soon as the reader of standard output is gone. A command that waits for events would otherwise notice
/// only at its next write, and `tail | head -1` would hang until then.
pub(crate) fn exit_when_output_closes() -> io::Result<()> {
    // macOS also reports a hangup for a socket whose peer has stopped sending but still reads.
    if !is_linux() && FileType::from_raw_mode(fstat(io::stdout())?.st_mode) == FileType::Socket {
        return Ok(());
    }
    thread::Builder::new().name("output".to_owned()).spawn(|| {
        let stdout = io::stdout();
        // Linux reports errors and hangups without a request, but macOS watches only what is requested. On a file, the
        // call never reports either.
        let mut watched = [PollFd::new(&stdout, PollFlags::HUP)];
        let polled = retry_on_intr(|| poll(&mut watched, None));
        if polled.is_ok() && watched[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            clean_up_and_exit(0);
        }
    })?;
    Ok(())
}

/// Installs the SIGINT and SIGTERM handlers.
pub(crate) fn install_signal_handlers() -> io::Result<()> {
    let again = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&again))?;
        flag::register(signal, Arc::clone(&again))?;
    }
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        if let Some(signal) = signals.forever().next() {
            clean_up_and_exit(128 + signal);
        }
    })?;
    Ok(())
}
