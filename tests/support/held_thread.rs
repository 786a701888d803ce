//! Stops one of a relay's threads, as a stalled disk or a debugger does. Needs python3.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use super::{Relay, require, wait_until};

/// A script that suspends a thread until the script's stdin closes. `PTRACE_SEIZE` and `PTRACE_INTERRUPT` stop only
/// that thread, whereas a signal would stop the whole process.
const HOLD: &str = r#"
import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
thread = int(sys.argv[1])
for request in (0x4206, 0x4207):
    if libc.ptrace(request, thread, None, None) != 0:
        sys.exit(os.strerror(ctypes.get_errno()))
os.waitpid(thread, 0x40000000)
print("held", flush=True)
sys.stdin.read()
"#;

/// Waits until a thread has given itself this name, and returns its id.
pub fn find_thread_id(relay: &Relay, name: &str) -> String {
    let mut found = None;
    wait_until("the thread is there", || {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", relay.pid())).unwrap().map(|task| task.unwrap());
        let is_called =
            |path: &std::path::Path| std::fs::read_to_string(path.join("comm")).is_ok_and(|comm| comm.trim() == name);
        found = tasks.into_iter().find(|task| is_called(&task.path())).map(|task| task.file_name());
        found.is_some()
    });
    found.unwrap().into_string().unwrap()
}

/// A thread that stays stopped until this value is dropped.
pub struct HeldThread(Child);

impl HeldThread {
    /// Stops the thread once it is asleep, so that it holds no lock that other threads need.
    pub fn hold(relay: &Relay, name: &str) -> Self {
        let thread = find_thread_id(relay, name);
        let stat = format!("/proc/{}/task/{thread}/stat", relay.pid());
        wait_until("the thread sleeps", || std::fs::read_to_string(&stat).unwrap().contains(") S "));

        let mut command = Command::new(require::program_path("python3"));
        command.args(["-c", HOLD, &thread]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut held = Self(command.spawn().unwrap());

        let mut line = String::new();
        BufReader::new(held.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "held\n", "the thread can be held");
        held
    }
}

impl Drop for HeldThread {
    fn drop(&mut self) {
        // Waiting closes the holder's input.
        let status = self.0.wait();

        // A second panic would abort the whole test binary.
        if !std::thread::panicking() {
            assert!(status.unwrap().success(), "the process that held the thread failed");
        }
    }
}
