//! Handles the signals that shut the relay down or reload its settings.
//!
//! The first SIGTERM or SIGINT starts a drain. Another one exits at once with status 1, unless it follows the first
//! within [`REPEAT_WINDOW`]. SIGHUP starts a reload, unless the process inherited it as ignored, as under `nohup`.
//! That exception applies only on Linux.
//!
//! The drain and the reload each run on their own thread, because they may wait for startup or for a file. Any number
//! of SIGHUPs that arrive during a reload cause one more reload.
//!
//! A signal during startup ends any wait for NATS, and takes effect when startup ends. Before it drains, a relay waits
//! for the device relay's pending database queries (up to `--device-drain-time`) and queued pushes (one second), and
//! releases its lease.

use std::io;
use std::process;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::signal_name;

use crate::ops::log;
use crate::ops::platform::{is_signal_ignored, read_proc};

/// A signal that follows the first within this time is the same request. `timeout`, for example, signals its child and
/// then the whole process group.
const REPEAT_WINDOW: Duration = Duration::from_millis(250);

/// Returns whether the process ignores SIGHUP, as under `nohup`, or `None` if the system does not say.
pub(crate) fn is_sighup_ignored() -> Option<bool> {
    read_proc("self/status").map(|status| is_signal_ignored(&status, SIGHUP))
}

/// Installs the signal handlers. `drain` runs once and `reload` after SIGHUP, each on a dedicated thread.
///
/// Call this early: until then, a signal kills the process.
///
/// # Errors
/// The handlers or a thread could not be set up.
pub(crate) fn install_signal_handlers(
    drain: impl Fn() + Send + 'static,
    reload: impl Fn() + Send + 'static,
) -> io::Result<()> {
    let is_ignored = is_sighup_ignored() == Some(true);
    let mut signals = Signals::new([SIGHUP, SIGTERM, SIGINT].iter().skip(usize::from(is_ignored)))?;
    let drain = spawn_worker_run_per_trigger("drain", drain)?;
    let reload = spawn_worker_run_per_trigger("reload", reload)?;

    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut first_at: Option<Instant> = None;
        for signal in signals.forever() {
            let name = signal_name(signal).unwrap_or("a signal");
            if signal == SIGHUP {
                // A reload that is already queued will read the latest files.
                let _waits_already = reload.try_send(());
            } else if first_at.is_none() {
                tracing::info!("{name} received");
                let _only_once = drain.try_send(());
                first_at = Some(Instant::now());
            } else if first_at.is_some_and(|at| at.elapsed() >= REPEAT_WINDOW) {
                tracing::warn!("{name} received during shutdown: exiting immediately");
                log::flush();
                process::exit(1);
            }
        }
    })?;
    Ok(())
}

/// Starts a thread that runs `work` for each message. At most one message is queued.
fn spawn_worker_run_per_trigger(name: &str, work: impl Fn() + Send + 'static) -> io::Result<Sender<()>> {
    let (demand, demands) = bounded(1);
    thread::Builder::new().name(name.to_owned()).spawn(move || demands.iter().for_each(|()| work()))?;
    Ok(demand)
}
