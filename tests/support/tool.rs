//! Runs third-party programs with a timeout.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use crate::support::{Relay, wait_until};

/// The timeout for one line of output. Interpreters and browsers start slowly on a busy machine.
const LINE_DEADLINE: Duration = Duration::from_secs(60);

/// Returns the only code block in `language` on a page of the manual.
#[track_caller]
pub fn manual_code_block(page: &str, language: &str) -> String {
    let text = std::fs::read_to_string(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("docs").join(page)).unwrap();
    let fence = format!("```{language}\n");
    let blocks: Vec<&str> = text.split(&fence).skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert_eq!(blocks.len(), 1, "{page} has one {language} block");
    blocks[0].to_owned()
}

/// Builds a command with `RELAY_URL` and any `RELAY_TOKEN` set, and the proxy variables removed.
pub fn command_with_relay_env(program: impl AsRef<std::ffi::OsStr>, relay: &Relay) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().to_lowercase().ends_with("_proxy") {
            command.env_remove(name);
        }
    }
    command.env("RELAY_URL", format!("http://{}", relay.address()));
    if let Some(token) = relay.token() {
        command.env("RELAY_TOKEN", token);
    }
    command
}

/// A running program whose standard output is read line by line; killed when dropped.
#[derive(Debug)]
pub struct Program {
    child: Child,
    lines: Receiver<String>,
}

impl Program {
    #[track_caller]
    pub fn start(command: &mut Command) -> Self {
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?} starts: {error}"));
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self { child, lines }
    }

    /// Returns the next line, or `None` at the end of the output.
    #[track_caller]
    pub fn next_line(&mut self) -> Option<String> {
        match self.lines.recv_timeout(LINE_DEADLINE) {
            Ok(line) => Some(line),
            Err(mpsc::RecvTimeoutError::Disconnected) => None,
            Err(mpsc::RecvTimeoutError::Timeout) => panic!("no line within {LINE_DEADLINE:?}"),
        }
    }

    #[track_caller]
    pub fn expect_line(&mut self) -> String {
        self.next_line().expect("a line before the program ends")
    }

    /// Returns the lines that have been printed, without waiting.
    pub fn lines_printed_so_far(&mut self) -> impl Iterator<Item = String> {
        self.lines.try_iter()
    }

    /// Reads the remaining output, and asserts that the program exits successfully.
    #[track_caller]
    pub fn read_remaining_lines(mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some(line) = self.next_line() {
            lines.push(line);
        }
        let mut status: Option<ExitStatus> = None;
        wait_until("the program ends", || {
            status = self.child.try_wait().expect("the child can be waited for");
            status.is_some()
        });
        assert!(status.is_some_and(|status| status.success()), "{status:?} after {lines:?}");
        lines
    }

    /// Sends SIGTERM, without waiting for the program to end.
    pub fn terminate(&self) {
        crate::support::program::send_signal(self.child.id(), "TERM");
    }

    /// Sends the signal of Ctrl-C.
    pub fn interrupt(&self) {
        crate::support::program::send_signal(self.child.id(), "INT");
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}
