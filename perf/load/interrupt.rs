//! Handles the signals that stop a run. The first ends it with partial results, and a later one exits immediately.
//!
//! SIGINT and SIGTERM stop a run. On Linux, so do SIGHUP, SIGQUIT, SIGALRM, SIGUSR1, SIGUSR2 and SIGXCPU, unless they
//! are ignored, as under `nohup`. A second Ctrl-C exits at once, and so does a SIGTERM that is repeated after a second.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGXCPU};
use signal_hook::iterator::Signals;

use super::process_stats::is_signal_ignored;

/// A signal that follows the first within this time is the same request. `timeout`, for example, signals its child and
/// then the whole process group.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);
/// The window for SIGINT, which is shorter than a person's double press of Ctrl-C.
const SIGINT_REPEAT_WINDOW: Duration = Duration::from_millis(100);

/// Makes signals set `interrupted`. A repeated request exits with `status`.
pub(crate) fn install_signal_handlers(interrupted: &Arc<AtomicBool>, status: u8) -> io::Result<()> {
    // A handler would undo `nohup`, so it is installed only if the signal is known to kill the process.
    let others = [SIGHUP, SIGQUIT, SIGALRM, SIGUSR1, SIGUSR2, SIGXCPU].into_iter();
    let handled: Vec<i32> =
        others.filter(|signal| is_signal_ignored(*signal) == Some(false)).chain([SIGINT, SIGTERM]).collect();
    for &signal in &handled {
        signal_hook::flag::register(signal, Arc::clone(interrupted))?;
    }

    let mut signals = Signals::new(handled)?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let mut first_at = None;
        for signal in signals.forever() {
            let window = if signal == SIGINT { SIGINT_REPEAT_WINDOW } else { REPEAT_WINDOW };
            let is_repeated = first_at.get_or_insert_with(Instant::now).elapsed() >= window;
            if is_repeated && matches!(signal, SIGINT | SIGTERM | SIGQUIT) {
                signal_hook::low_level::exit(status.into());
            }
        }
    })?;
    Ok(())
}
