//! One core of the relay hangs: another program holds its thread, as a debugger does. The admin listener says so.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::support::*;

/// Holds a thread until its input ends. `PTRACE_SEIZE` and `PTRACE_INTERRUPT` stop it alone, where a signal would stop
/// the whole process.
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

/// The number of the relay's thread of that name, which it gives itself when it begins.
fn find_thread_id(relay: &Relay, name: &str) -> String {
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

#[test]
#[ignore = "needs python3"]
fn the_admin_listener_reports_a_hung_core() {
    let python = require::program_path("python3");
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_HOSTS", "relay.test").env("AEP_CORES", 2);
    });
    let admin = relay.admin_address();
    let status = |target| {
        let mut http = Http::connect_to(admin);
        http.send(request_bytes("GET", target, &[], b""));
        http.read_response().status
    };
    assert_eq!((status("/livez"), status("/readyz")), (200, 200));
    let mut hold = Command::new(python);
    hold.args(["-c", HOLD, &find_thread_id(&relay, "core-1")]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut hold = hold.spawn().unwrap();
    let mut line = String::new();
    BufReader::new(hold.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "held\n", "the thread can be held");
    // Something wakes it, which it cannot answer.
    assert_eq!(status("/connections"), 200, "the others are told of");
    wait_until("it says so", || status("/livez") == 503);
    assert_eq!(status("/readyz"), 503);
    let metrics = || {
        let mut http = Http::connect_to(admin);
        http.send(request_bytes("GET", "/metrics", &[], b""));
        http.read_response().text()
    };
    wait_until("an alert can tell", || metrics().contains("aep_relay_hanging_cores 1"));
    wait_until("the log says so, too", || relay.stderr().contains("an event-loop thread is stuck"));
    drop(hold.stdin.take());
    assert!(hold.wait().unwrap().success());
    wait_until("it goes on", || status("/readyz") == 200);
}
