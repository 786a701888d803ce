//! Runs and signals other programs.

use std::process::{Command, Output};
use std::sync::{Arc, Once};

use signal_hook::consts::{SIGHUP, SIGINT};

/// Gives later child processes the default action for SIGHUP and SIGINT, which `nohup` and a shell's `&` ignore.
///
/// A child inherits an ignored signal, but not a handler. This process therefore gets a handler that does nothing.
pub fn restore_signals_for_children() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = mask.map_or(0, |mask| u64::from_str_radix(mask.trim(), 16).unwrap());
        for signal in [SIGHUP, SIGINT] {
            if ignored & (1 << (signal - 1)) != 0 {
                signal_hook::flag::register(signal, Arc::default()).unwrap();
            }
        }
    });
}

/// Runs a command that must succeed. Returns its standard output, followed by its standard error.
#[track_caller]
pub fn expect_success(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");
    printed
}

/// Returns the message of an `aep-relay` command that failed with status 1 and printed only one line.
#[track_caller]
pub fn expect_single_error_line(arguments: &[&str], output: Output) -> String {
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0), "{arguments:?}: {output:?}");
    let line = String::from_utf8(output.stderr).unwrap();
    assert!(line.ends_with('\n') && line.lines().count() == 1, "{line:?}");
    line.strip_prefix("aep-relay: ").expect("the line should name the program").trim_end().to_owned()
}

/// Sends a signal by name, such as `TERM`. Uses the shell's `kill`, which every machine has.
#[track_caller]
pub fn send_signal(pid: u32, name: &str) {
    let status = Command::new("sh").arg("-c").arg(format!("kill -{name} {pid}")).status();
    assert!(status.expect("a shell").success(), "the signal could not be sent");

    // `kill` returns before a thread has taken the signal, and until then the other threads still answer requests.
    if name == "STOP" {
        super::wait_until("the process has stopped", || !is_running(pid));
    }
}

/// Returns false if the process is stopped or has ended, or if the system has no `/proc`.
fn is_running(pid: u32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else { return false };
    !["(stopped)", "(tracing stop)", "(zombie)"].iter().any(|state| status.contains(state))
}

/// Sends SIGSTOP, and waits until the process has stopped. Fails if it has ended instead.
#[track_caller]
pub fn pause_process(pid: u32) {
    send_signal(pid, "STOP");

    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(status.contains("(stopped)"), "{status}");
}
