//! The relay under test: a child process on a free port.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use serde_json::Value;

use super::certificate::Certificate;
use super::http::{Http, Response, request_bytes};
use super::tcp_or_tls::TLS_RELAYS;
use super::wait::{DEADLINE, wait_until};

/// The settings of one relay. It does not inherit the test process's `AEP_*` variables.
#[derive(Debug, Default)]
pub struct Options {
    environment: Vec<(String, String)>,
    token: Option<String>,
    /// Shell commands to run before `exec` starts the relay.
    before: Vec<String>,
    unread: bool,
    /// A listener to pass to the relay by socket activation.
    port: Option<TcpListener>,
}

impl Options {
    pub fn env(&mut self, name: &str, value: impl ToString) -> &mut Self {
        self.environment.push((name.to_owned(), value.to_string()));
        self
    }

    /// Sets the relay's token, which the test clients then send by default.
    pub fn token(&mut self, token: &str) -> &mut Self {
        self.token = Some(token.to_owned());
        self.env("AEP_TOKEN", token)
    }

    /// Shortens a timeout that the relay reads with `ops::test_timeouts::test_override_or_default`. A release build ignores this.
    pub fn override_timeout_ms(&mut self, name: &str, milliseconds: u64) -> &mut Self {
        self.env(&format!("TEST_AEP_{name}_MS"), milliseconds)
    }

    /// Turns TLS on. The clients then use it too.
    pub fn tls(&mut self, certificate: &Certificate) -> &mut Self {
        self.env("AEP_TLS_CERT", certificate.cert.display()).env("AEP_TLS_KEY", certificate.key.display())
    }

    /// Adds a command to run in the shell that then starts the relay with `exec`.
    pub fn run_shell_before_start(&mut self, command: &str) -> &mut Self {
        self.before.push(command.to_owned());
        self
    }

    /// Lowers the process's limit of file descriptors, soft and hard.
    pub fn descriptor_limit(&mut self, count: u32) -> &mut Self {
        self.run_shell_before_start(&format!("ulimit -n {count}"))
    }

    /// Starts the relay with SIGHUP ignored, as `nohup` does.
    pub fn ignore_sighup(&mut self) -> &mut Self {
        self.run_shell_before_start("trap '' HUP")
    }

    /// Passes a listener to the relay, as systemd's socket activation does.
    pub fn inherit_listener(&mut self, port: &TcpListener) -> &mut Self {
        self.port = Some(port.try_clone().unwrap());
        // The relay replaces the shell, so `$$` is also the relay's process id.
        self.run_shell_before_start("exec 3<&0 0</dev/null; export LISTEN_FDS=1 LISTEN_PID=$$")
    }

    /// Leaves stderr unread until [`Relay::start_reading_stderr`] is called.
    pub fn leave_stderr_unread(&mut self) -> &mut Self {
        self.unread = true;
        self
    }

    /// Builds the command that starts the relay. It uses two cores (or `TEST_CORES`), so that the inter-core paths are
    /// tested on every machine.
    pub fn build_command(&self) -> Command {
        super::program::restore_signals_for_children();
        let binary = Relay::binary_path();
        let mut command = if self.before.is_empty() {
            Command::new(binary)
        } else {
            // `exec` keeps the process id, so that signals reach the relay.
            let mut shell = Command::new("sh");
            shell.arg("-c").arg(format!("{}; exec \"$0\" \"$@\"", self.before.join("; "))).arg(binary);
            shell
        };
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_aep_variable(name)) {
            command.env_remove(name);
        }
        let cores = std::env::var("TEST_CORES").unwrap_or_else(|_| "2".to_owned());
        command.env("AEP_PORT", "0").env("AEP_CORES", cores);
        command.envs(std::env::var_os("TEST_IO_URING").map(|mode| ("AEP_IO_URING", mode)));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        let port = self.port.as_ref().map(|port| OwnedFd::from(port.try_clone().unwrap()));
        command.stdin(port.map_or_else(Stdio::null, Stdio::from)).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// A running relay, killed when dropped.
#[derive(Debug)]
pub struct Relay {
    child: Child,
    boot_line: String,
    address: SocketAddr,
    token: Option<String>,
    stdout: Arc<Mutex<Vec<u8>>>,
    stderr: Arc<Mutex<Vec<u8>>>,
    unread: Option<ChildStderr>,
}

impl Relay {
    /// Returns the program under test: `AEP_TEST_RELAY`, or else the one that Cargo built.
    pub fn binary_path() -> PathBuf {
        std::env::var_os("AEP_TEST_RELAY").map_or_else(|| env!("CARGO_BIN_EXE_aep-relay").into(), PathBuf::from)
    }

    /// Starts a relay on a free loopback port, and waits for its startup message. `TEST_TLS=1` enables TLS, and
    /// `TEST_HISTORY=1` preloads a stored history with thousands of sessions.
    #[track_caller]
    pub fn start(configure: impl FnOnce(&mut Options)) -> Self {
        let mut options = Options::default();
        if std::env::var_os("TEST_TLS").is_some() {
            options.tls(Certificate::shared_for_all_tests());
        }
        if super::preloaded_history::is_preloading_enabled_by_env() {
            options.with_preloaded_history();
        }
        configure(&mut options);
        Self::spawn(options)
    }

    #[track_caller]
    pub(super) fn spawn(options: Options) -> Self {
        let mut command = options.build_command();
        let mut child = command.spawn().expect("the relay's binary starts");

        let stderr = Arc::default();
        let mut unread = child.stderr.take();
        if !options.unread {
            spawn_output_collector(unread.take().unwrap(), &stderr);
        }
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let stdout = Arc::new(Mutex::new(Vec::new()));
        let (boot, booted) = mpsc::channel();
        let rest = Arc::clone(&stdout);
        thread::spawn(move || {
            let mut line = String::new();
            let _ = output.read_line(&mut line);
            let _ = boot.send(line);
            copy_into_shared_buffer(output, &rest);
        });
        let boot_line = booted.recv_timeout(DEADLINE).unwrap_or_default();
        let address = boot_line
            .strip_prefix("aep-relay on http://")
            .or_else(|| boot_line.strip_prefix("aep-relay on https://"))
            .and_then(|rest| rest.split(' ').next())
            .and_then(|address| address.parse().ok());
        let Some(address) = address else {
            let _ = child.kill();
            let _ = child.wait();
            panic!("no boot line: {boot_line:?}; stderr: {}", collected_text(&stderr));
        };
        let relay = Self { child, boot_line, address, token: options.token, stdout, stderr, unread };
        let mut tls_relays = TLS_RELAYS.lock().unwrap();
        if relay.uses_tls() {
            tls_relays.insert(address, relay.pid())
        } else {
            tls_relays.remove(&address)
        };
        relay
    }

    pub fn uses_tls(&self) -> bool {
        self.boot_line.starts_with("aep-relay on https://")
    }

    #[track_caller]
    pub fn start_default() -> Self {
        Self::start(|_| {})
    }

    /// Starts a relay that validates events against the full schema.
    #[track_caller]
    pub fn start_with_strict_validation() -> Self {
        Self::start(|options| {
            options.env("AEP_VALIDATE", "strict");
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn startup_message(&self) -> &str {
        &self.boot_line
    }

    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns what the relay has written to stdout since its startup message.
    pub fn stdout(&self) -> String {
        collected_text(&self.stdout)
    }

    pub fn stderr(&self) -> String {
        collected_text(&self.stderr)
    }

    /// Starts collecting the stderr of a relay that was started with [`Options::leave_stderr_unread`].
    pub fn start_reading_stderr(&mut self) {
        spawn_output_collector(self.unread.take().expect("nobody reads it"), &self.stderr);
    }

    pub fn resident_kib(&self) -> u64 {
        self.proc_status_kib("VmRSS:")
    }

    pub fn peak_resident_kib(&self) -> u64 {
        self.proc_status_kib("VmHWM:")
    }

    fn proc_status_kib(&self, name: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("the relay lives");
        let line = status.lines().find(|line| line.starts_with(name)).expect("resident memory is listed");
        line.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).expect("a number of KiB")
    }

    /// Counts the open descriptors whose target in `/proc` starts with `prefix`, such as `socket:`.
    pub fn descriptor_count(&self, prefix: &str) -> usize {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("the relay lives");
        let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        targets.filter(|target| target.to_string_lossy().starts_with(prefix)).count()
    }

    /// Sends a signal by name, such as `TERM`.
    pub fn signal(&self, name: &str) {
        super::program::send_signal(self.pid(), name);
    }

    /// Sends SIGHUP, and waits until the relay logs a successful reload.
    #[track_caller]
    pub fn reload(&self) {
        let reloads = || self.stderr().matches("reloaded: ").count();
        let before = reloads();
        self.signal("HUP");
        wait_until("the reload is logged", || reloads() > before);
    }

    /// Waits until the relay prints the address of its admin listener, which must not use TLS.
    #[track_caller]
    pub fn admin_address(&self) -> SocketAddr {
        wait_until("the admin address is printed", || self.stdout().ends_with('\n'));
        self.stdout().trim_end().strip_prefix("admin on http://").unwrap().parse().unwrap()
    }

    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let child = &mut self.child;
        let mut status = None;
        wait_until("the relay exits", || {
            status = child.try_wait().expect("the child can be waited for");
            status.is_some()
        });
        status.unwrap()
    }

    /// Repeats SIGTERM during a drain until the process ends. The relay ignores a signal that closely follows the first.
    #[track_caller]
    pub fn repeat_sigterm_until_exit(&mut self) -> ExitStatus {
        wait_until("a repeated signal ends the relay", || {
            self.signal("TERM");
            !self.is_running()
        });
        self.wait_for_exit()
    }

    /// Sends SIGTERM, and waits for the relay to exit.
    #[track_caller]
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait_for_exit()
    }

    /// Sends SIGKILL, and waits for the relay to exit.
    pub fn kill(&mut self) {
        self.child.kill().expect("the relay can be killed");
        self.child.wait().expect("the child can be waited for");
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("the child can be waited for").is_none()
    }

    pub fn authorization_header(&self) -> Option<(&'static str, String)> {
        self.token.as_ref().map(|token| ("Authorization", format!("Bearer {token}")))
    }

    /// Sends a request on a new connection, with the relay's token if it has one.
    #[track_caller]
    pub fn request(&self, method: &str, target: &str, fields: &[(&str, &str)], body: &[u8]) -> Response {
        let authorization = self.authorization_header();
        let mut all = fields.to_vec();
        all.extend(authorization.as_ref().map(|(name, value)| (*name, value.as_str())));
        let mut http = Http::connect(self);
        http.send(request_bytes(method, target, &all, body));
        if method == "HEAD" { http.read_response_to_head_request() } else { http.read_response() }
    }

    #[track_caller]
    pub fn get(&self, target: &str) -> Response {
        self.request("GET", target, &[], b"")
    }

    #[track_caller]
    pub fn post_event(&self, body: impl AsRef<[u8]>) -> Response {
        self.request("POST", "/events", &[("Content-Type", "application/json")], body.as_ref())
    }

    #[track_caller]
    pub fn post_ndjson(&self, body: impl AsRef<[u8]>) -> Response {
        self.request("POST", "/events", &[("Content-Type", "application/x-ndjson")], body.as_ref())
    }

    /// Publishes events in one batch that must be accepted.
    #[track_caller]
    pub fn publish(&self, events: &[impl AsRef<str>]) {
        let lines: Vec<&str> = events.iter().map(AsRef::as_ref).collect();
        let response = self.post_ndjson(lines.join("\n"));
        let accepted = format!("{{\"accepted\":{}}}", events.len());
        assert_eq!((response.status, response.text()), (202, accepted), "the batch is accepted");
    }

    /// Returns the body of an authenticated `GET /healthz`.
    #[track_caller]
    pub fn fetch_healthz(&self) -> Value {
        let response = self.get("/healthz");
        assert_eq!(response.status, 200);
        response.json()
    }

    #[track_caller]
    pub fn healthz_counter(&self, member: &str) -> u64 {
        self.fetch_healthz()[member].as_u64().unwrap_or_else(|| panic!("/healthz tells {member}"))
    }
}

impl Relay {
    #[track_caller]
    pub fn fetch_metrics_text(&self) -> String {
        let response = self.get("/metrics");
        assert_eq!(response.status, 200, "metrics are served");
        response.text()
    }

    /// Sums the samples of `aep_relay_{name}` whose labels contain `label`. `name` may omit the `_total` suffix.
    #[track_caller]
    pub fn metric_sum(&self, name: &str, label: &str) -> u64 {
        let metrics = self.fetch_metrics_text();
        let samples: Vec<u64> = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("aep_relay_")?.strip_prefix(name))
            .map(|rest| rest.strip_prefix("_total").unwrap_or(rest))
            .filter(|rest| rest.starts_with([' ', '{']) && rest.contains(label))
            .map(|rest| rest.rsplit(' ').next().and_then(|value| value.parse().ok()).expect("a number"))
            .collect();
        assert!(!samples.is_empty(), "no sample of {name} with {label:?} in\n{metrics}");
        samples.iter().sum()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        TLS_RELAYS.lock().unwrap().retain(|_, pid| *pid != self.pid());
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            // Captured by the test harness and shown with the failure.
            #[allow(clippy::print_stderr, reason = "the relay's own log explains a failed test")]
            {
                eprintln!("── stderr of the relay ──\n{}", self.stderr());
            }
        }
    }
}

fn is_aep_variable(name: &OsStr) -> bool {
    name.to_string_lossy().starts_with("AEP_")
}

fn spawn_output_collector(output: impl Read + Send + 'static, to: &Arc<Mutex<Vec<u8>>>) {
    let sink = Arc::clone(to);
    thread::spawn(move || copy_into_shared_buffer(output, &sink));
}

fn copy_into_shared_buffer(mut from: impl Read, to: &Mutex<Vec<u8>>) {
    let mut chunk = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut chunk) {
        to.lock().unwrap().extend_from_slice(&chunk[..count]);
    }
}

fn collected_text(collected: &Mutex<Vec<u8>>) -> String {
    String::from_utf8_lossy(&collected.lock().unwrap()).into_owned()
}
