//! Ends a hook on time, and starts the background processes that outlive it.

use std::os::unix::process::CommandExt;
use std::process::{self, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{env, io, thread};

use super::inherited_resources;
use crate::client::print_notice;

/// The start of the argument that makes a process a session's monitor.
pub(super) const MONITOR_FLAG: &str = "--monitor=";

/// Explains a failure and exits with the status that lets the agent continue.
pub(super) fn log_and_exit(reason: &str) -> ! {
    print_notice(&format!("hook: {reason}"));
    process::exit(0)
}

/// Starts this command again with one more `argument`.
///
/// The new process must not hold the pipes that the agent reads to their end, and must survive when the agent kills
/// this hook's process group.
pub(super) fn respawn_self_in_background(argument: &str, input: Stdio) -> io::Result<()> {
    let mut child = background_command(argument)?.stdin(input).spawn()?;
    // A monitor outlives its children, which would remain as zombies.
    let _reaped_at_exit = thread::Builder::new().spawn(move || child.wait());
    Ok(())
}

/// Returns the command that [`respawn_self_in_background`] starts, without its input.
pub(super) fn background_command(argument: &str) -> io::Result<Command> {
    inherited_resources::withhold_descriptors_from_children();

    let mut command = Command::new(env::current_exe()?);
    let inherited = env::args_os().skip(1).filter(|own| !own.to_string_lossy().starts_with(MONITOR_FLAG));
    command.args(inherited).arg(argument);
    command.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    Ok(command)
}

/// Starts a process that sends the backlog once the relay takes it.
pub(super) fn send_backlog_in_background() {
    let _left_to_later_hooks = respawn_self_in_background("--send-backlog", Stdio::null());
}

/// A thread that ends the process when its time is up, whatever the process is blocked on.
pub(super) struct HookWatchdog {
    limits: Sender<(Duration, String)>,
    has_stored_events: Arc<AtomicBool>,
}

impl HookWatchdog {
    pub(super) fn start(time: Duration, reason: String) -> io::Result<Self> {
        let (sender, limits) = mpsc::channel();
        let watchdog = Self { limits: sender, has_stored_events: Arc::default() };
        let has_stored_events = Arc::clone(&watchdog.has_stored_events);
        thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            let mut limit = (time, reason);
            loop {
                match limits.recv_timeout(limit.0) {
                    Ok(next) => limit = next,
                    Err(RecvTimeoutError::Timeout) => break,
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
            if has_stored_events.load(Ordering::Relaxed) {
                send_backlog_in_background();
                limit.1 += "; unsent events are kept";
            }
            log_and_exit(&limit.1)
        })?;
        Ok(watchdog)
    }

    /// Replaces the limit with one that starts now.
    pub(super) fn reset_timeout(&self, time: Duration, reason: String) {
        let _already_exiting = self.limits.send((time, reason));
    }

    /// Makes a timeout leave the backlog to a background process. Without that, a relay that always takes longer than
    /// a hook may would receive the same first events again and again.
    pub(super) fn hand_over_backlog_on_timeout(&self) {
        self.has_stored_events.store(true, Ordering::Relaxed);
    }
}
