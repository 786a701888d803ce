//! Stops the monitors and listeners of releases up to 0.8.0, which would keep the flags of a replaced command.
//!
//! They get `SIGUSR1`, which those of later releases ignore. The session's next prompt starts a new monitor.

use std::io;
use std::process::{Command, Stdio};
use std::sync::Arc;

use signal_hook::consts::SIGUSR1;

use super::installation_record::RecordedCommand;
use super::process;

/// Signals the monitors and listeners that the `restricted` commands have started.
pub(super) fn stop_background_processes(restricted: &[RecordedCommand]) {
    if restricted.is_empty() {
        return;
    }

    for (pid, arguments) in process::command_lines() {
        let is_service =
            arguments.iter().any(|word| word.starts_with("--monitor=") || word.starts_with("--listen-for="));
        if is_service && restricted.iter().any(|entry| entry.arguments.is_some() && entry.matches(&arguments)) {
            let _may_have_exited =
                Command::new("/bin/sh").args(["-c", &format!("kill -USR1 {pid}")]).stderr(Stdio::null()).status();
        }
    }
}

/// Keeps this process alive when [`stop_background_processes`] signals it.
pub(super) fn ignore_stop_signal() -> io::Result<()> {
    signal_hook::flag::register(SIGUSR1, Arc::default()).map(drop)
}
