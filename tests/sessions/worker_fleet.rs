//! A relay with example workers, which reach it through a proxy that can cut their connections.

use std::fs;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::harness::{Server, new_task_event, task_with_retry_policy, with_json_member};
use crate::support::proxy::Proxy;
use crate::support::{Options, program, require, wait_until};

/// Runs the worker with a `handle` that records each run, and can crash, post a result or wait until the
/// test creates a file. It also records each progress report.
const DRIVER: &str = r#"
import os, sys, time
sys.dont_write_bytecode = True
sys.path.insert(0, sys.argv[1])
import worker

def handle(task):
    name = task["payload"]["do"]
    with open("runs", "a") as runs:
        runs.write(f"{name} {task['delivery']['attempt']} {os.getpid()}\n")
    if "broken" in sys.argv:
        raise OSError("the disk is full")
    if name.startswith("failing"):
        raise OSError("the dependency is down")
    if name == "poison":
        os._exit(9)
    if name.startswith("result"):
        worker.post(worker.envelope("task.completed", {"of": name}))
    if size := {"oversized": 70_000, "huge": 65 << 20}.get(name):
        worker.post(worker.envelope("task.completed", {"text": "x" * size}))
    if name == "undecodable":
        (b"\xff" * 70_000).decode()
    while name.startswith(("long", "checked")) and not os.path.exists("finish"):
        if name.startswith("checked"):
            worker.check_lease(task)
        time.sleep(0.01)

def send(*events, send=getattr(worker, "send", None)):
    outcome = send(*events)
    with open("renewals", "a") as renewals:
        renewals.writelines(event["causation_id"] + "\n" for event in events if event["type"] == "task.progress")
    return outcome

if "broken" in sys.argv:
    worker.LAST_PAUSE_SECONDS = 0
if "patient" in sys.argv:
    worker.FIRST_PAUSE_SECONDS = worker.LAST_PAUSE_SECONDS = 600
if "hasty" in sys.argv:
    worker.pause = lambda task, seconds: None
    sys.stderr = sys.stdout
if "wider" in sys.argv:
    worker.SUBSCRIPTION["types"] = ["task.submitted", "tool.call.requested"]
worker.handle, worker.send = handle, send
worker.main()
"#;

pub const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples");
/// The ack timeout of tasks that wait for the test. A renewal may be two thirds of this late.
const LEASE_MS: u64 = 6000;

type Settings = &'static [(&'static str, &'static str)];

/// A relay on a port that survives restarts, and its worker processes.
pub struct Fleet {
    pub workers: Vec<Child>,
    pub server: Server,
    port: TcpListener,
    settings: Settings,
    proxy: Proxy,
    python: String,
}

fn set_relay_options(options: &mut Options, port: &TcpListener, settings: Settings) {
    options.token("sesame").inherit_listener(port);
    settings.iter().for_each(|(name, value)| _ = options.env(name, value));
}

impl Fleet {
    pub fn start(settings: Settings) -> Self {
        let python = require::python_with_modules(&[]).display().to_string();
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Server::start(|options| set_relay_options(options, &port, settings));
        let proxy = Proxy::forward_to(server.address()).without_half_close();
        Self { workers: Vec::new(), server, port, settings, proxy, python }
    }

    /// Kills the relay, if it is running, and starts another.
    pub fn restart_relay(&mut self) {
        self.server.crash_and_restart_with(|options| set_relay_options(options, &self.port, self.settings));
    }

    /// Closes the workers' connections, and refuses new ones until [`Self::restore_connections`].
    pub fn disconnect_workers(&self) {
        self.proxy.disconnect_all_and_reject_new();
    }

    pub fn restore_connections(&self) {
        self.proxy.resume_accepting();
    }

    /// Returns the number of open event streams.
    pub fn open_stream_count(&self) -> u64 {
        self.server.metric_sum("connections", "kind=\"sse\"")
    }

    /// Sends a signal, such as `TERM`, to a worker.
    pub fn signal_worker(&self, worker: usize, name: &str) {
        program::send_signal(self.workers[worker].id(), name);
    }

    pub fn spawn_python_worker(&mut self, arguments: &[&str]) {
        let mut command = Command::new(&self.python);
        command.args(arguments).current_dir(self.server.data_directory()).stdout(Stdio::piped()).stderr(Stdio::null());
        command.env("AEP_URL", format!("http://{}", self.proxy.address)).env("AEP_TOKEN", "sesame");
        self.workers.push(command.env("no_proxy", "*").spawn().unwrap());
        wait_until("a worker subscribes", || !self.server.list_subscriptions().is_empty());
    }

    pub fn add_worker(&mut self) {
        self.add_worker_variant("plain");
    }

    /// Adds a worker. A `broken` one rejects every task at once, and a `wider` one also subscribes to tool calls. After
    /// a failure, a `patient` one pauses for ten minutes, and a `hasty` one only reports the pause on standard output.
    pub fn add_worker_variant(&mut self, variant: &str) {
        self.spawn_python_worker(&["-c", DRIVER, EXAMPLES, variant]);
    }

    /// Returns each run so far as its task, attempt and process id.
    pub fn recorded_task_runs(&self) -> Vec<(String, u32, u32)> {
        let runs = fs::read_to_string(self.server.data_directory().join("runs")).unwrap_or_default();
        let read = |line: &str| {
            let words: Vec<_> = line.split(' ').collect();
            (words[0].to_owned(), words[1].parse().unwrap(), words[2].parse().unwrap())
        };
        runs.lines().map(read).collect()
    }

    /// Waits for five more progress reports on a long task, which outlast its ack timeout and backoff together.
    #[track_caller]
    pub fn await_lease_renewals(&self, task: &Value) {
        let count = || {
            let renewals = fs::read_to_string(self.server.data_directory().join("renewals")).unwrap_or_default();
            renewals.lines().filter(|id| task["id"] == *id).count()
        };
        let before = count();
        (1..=5).for_each(|more| wait_until("the worker reports progress", || count() >= before + more));
    }

    pub fn finish_long_tasks(&self) {
        fs::write(self.server.data_directory().join("finish"), "").unwrap();
    }

    /// Waits until nothing is pending, and checks that each task ran once, as its first attempt.
    #[track_caller]
    pub fn expect_each_task_ran_once(&self, tasks: &[Value]) {
        wait_until("all tasks are done", || self.server.fetch_stats_counter("pending") == 0);
        let mut runs: Vec<_> =
            self.recorded_task_runs().into_iter().map(|(name, attempt, _)| (name, attempt)).collect();
        let mut expected: Vec<_> =
            tasks.iter().map(|task| (task["payload"]["do"].as_str().unwrap().to_owned(), 1)).collect();
        runs.sort();
        expected.sort();
        assert_eq!((runs, self.server.fetch_stats_counter("deadLettered")), (expected, 0));
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            let _ = worker.kill();
            let _ = worker.wait();
        }
    }
}

pub fn named_task(name: &str) -> Value {
    let is_long = name.starts_with("long") || name.starts_with("checked");
    with_json_member(
        if is_long { task_with_retry_policy(json!({"ack_timeout_ms": LEASE_MS})) } else { new_task_event() },
        "payload",
        json!({"do": name}),
    )
}

/// Returns the job `first` and `count` short ones.
pub fn named_task_and_short_tasks(first: &str, count: usize) -> Vec<Value> {
    std::iter::once(named_task(first)).chain((0..count).map(|number| named_task(&format!("short{number}")))).collect()
}
