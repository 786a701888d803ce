//! Tests a relay on Unix sockets, with its own subcommands as clients.

mod fallbacks;

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use crate::support::*;

/// A relay whose main and admin listeners are Unix sockets in a temporary directory.
struct UnixSocketRelay {
    directory: PathBuf,
    relay: Child,
    lines: Vec<String>,
}

impl UnixSocketRelay {
    #[track_caller]
    fn start(name: &str) -> Self {
        let directory = crate::support::system_scratch_path(&format!("sockets-{name}"));
        fs::create_dir_all(&directory).unwrap();
        let (relay, lines) = Self::spawn_process(&directory);
        Self { directory, relay, lines }
    }

    fn spawn_process(directory: &std::path::Path) -> (Child, Vec<String>) {
        let mut options = Options::default();
        options.env("AEP_LISTEN", format!("unix:{}/relay", directory.display()));
        options.env("AEP_ADMIN", format!("unix:{}/admin", directory.display()));
        let mut relay = options.build_command().stderr(Stdio::null()).spawn().unwrap();
        let lines = BufReader::new(relay.stdout.take().unwrap()).lines().take(2).map(Result::unwrap).collect();
        (relay, lines)
    }

    fn socket_url(&self, name: &str) -> String {
        format!("unix:{}/{name}", self.directory.display())
    }

    /// Runs a subcommand against this relay, and returns its stdout.
    #[track_caller]
    fn run_for_stdout(&self, arguments: &[&str]) -> String {
        let mut options = Options::default();
        options.env("AEP_URL", self.socket_url("relay")).env("AEP_ADMIN_URL", self.socket_url("admin"));
        options.env("XDG_STATE_HOME", scratch_path("state").display());
        let output: Output = options.build_command().args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for UnixSocketRelay {
    fn drop(&mut self) {
        let _ = self.relay.kill();
        let _ = self.relay.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

#[test]
fn commands_reach_a_relay_through_its_unix_socket() {
    let mut local = UnixSocketRelay::start("spoken");
    assert!(local.lines[0].starts_with(&format!("aep-relay on {} (", local.socket_url("relay"))), "{:?}", local.lines);
    assert_eq!(local.lines[1], format!("admin on {}", local.socket_url("admin")));
    let mode = |name: &str| fs::metadata(local.directory.join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("relay"), mode("admin")), (0o666, 0o600), "operators are this user alone");

    // These commands cover POST, SSE and WebSocket.
    local.run_for_stdout(&["check"]);
    local.run_for_stdout(&["pub", "--type=run.started", "--session=s1"]);
    let filter = ["tail", "--session=s1", "--from=all", "-n1"];
    assert!(local.run_for_stdout(&filter).contains("run.started"));
    assert!(local.run_for_stdout(&["sessions", "--find=s1"]).contains("\"highest\":\"0:0\""));

    // A new relay replaces a stale socket file, but not one that is in use.
    let second = Options::default().build_command().env("AEP_LISTEN", local.socket_url("relay")).output().unwrap();
    assert!(!second.status.success() && String::from_utf8(second.stderr).unwrap().contains("cannot listen on unix:"));
    local.relay.kill().unwrap();
    local.relay.wait().unwrap();
    (local.relay, local.lines) = UnixSocketRelay::spawn_process(&local.directory);
    assert_eq!(local.run_for_stdout(&["sessions"]), "");
}

#[test]
fn a_socket_that_a_service_manager_has_opened_keeps_its_mode() {
    let path = crate::support::system_scratch_path("given");
    let socket = UnixListener::bind(&path).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o660)).unwrap();
    let mut options = Options::default();
    options.run_shell_before_start("exec 3<&0 0</dev/null; export LISTEN_FDS=1 LISTEN_PID=$$");
    let mut command = options.build_command();
    let mut relay = command.stdin(std::os::fd::OwnedFd::from(socket)).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(relay.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.starts_with(&format!("aep-relay on unix:{} (", path.display())), "{line}");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
    let mut check = Command::new(Relay::binary_path());
    check.arg("check").arg(format!("unix:{}", path.display()));
    assert!(check.output().unwrap().status.success());
    relay.kill().unwrap();
    relay.wait().unwrap();
    fs::remove_file(path).unwrap();
}
