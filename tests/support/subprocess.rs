//! Runs the current test again in a child process, for code that ends, limits or isolates its process.

use std::process::Command;
use std::{env, thread};

const CHILD_VARIABLE: &str = "TEST_SUBPROCESS";

/// Returns whether [`current_test_command`] started this process.
pub fn is_child_process() -> bool {
    env::var_os(CHILD_VARIABLE).is_some()
}

/// Returns a command that runs only the current test. The words of `wrapper` precede the test program.
/// Call this on the test's own thread, which has the test's name.
pub fn current_test_command(wrapper: &[&str]) -> Command {
    assert!(!is_child_process(), "the child process must not start the test again");
    let mut command = Command::new("env");
    command.args(wrapper).arg(env::current_exe().unwrap());
    command.args(["--exact", thread::current().name().unwrap()]);
    command.args(env::args().filter(|argument| argument == "--ignored" || argument == "--include-ignored"));
    command.env(CHILD_VARIABLE, "1");
    command
}

/// Runs `body` in a child process, where it must succeed. This must be the test's last statement.
#[track_caller]
pub fn run_in_child_process(wrapper: &[&str], body: impl FnOnce()) {
    if is_child_process() {
        return body();
    }
    let output = current_test_command(wrapper).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && printed.contains(" 1 passed;"), "{}: {printed}", output.status);
}

/// Runs `body` in a child process, which must fail and print `message`. This must be the test's last statement.
#[track_caller]
pub fn expect_failure_in_child_process(message: &str, body: impl FnOnce()) {
    if is_child_process() {
        return body();
    }
    let output = current_test_command(&[]).arg("--nocapture").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains(message), "{}: {stderr}", output.status);
}
