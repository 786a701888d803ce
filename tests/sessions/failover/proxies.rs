//! The nginx and HAProxy recipes in `docs/guide/proxies.md`, applied to the generated files and run.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use ureq::Agent;

use super::{TOKEN, await_active, database_url, event_ids, start_active_relay, start_relay, stored_pending_ids};
use crate::harness::{ack_event, at_least_once_subscription, new_event, new_task_event, to_ndjson, with_json_member};
use crate::support::port::{free_address, free_port};
use crate::support::postgres::{Certificates, Postgres};
use crate::support::{self, DEADLINE, Options, Sse, require, wait_until};

const MANUAL: &str = include_str!("../../../docs/guide/proxies.md");

/// Returns the generated configuration for `program`, edited as the manual's code block in that language says.
fn documented_balancer_config(program: &str) -> String {
    let generated = Options::default().build_command().args(["generate", program]).output().unwrap();
    let mut site = String::from_utf8(generated.stdout).unwrap();
    let (_, section) = MANUAL.split_once("## Route to the active relay").unwrap();
    let block = section.split("```").find_map(|block| block.strip_prefix(&format!("{program}\n"))).unwrap();
    for edit in block.split("# Replace \"").skip(1) {
        let (old, new) = edit.split_once("\" with:\n").unwrap();
        assert_eq!(site.matches(old).count(), 1, "{old}");
        site = site.replace(old, new.trim());
    }
    site
}

/// A running nginx or HAProxy, killed when dropped.
pub struct Balancer {
    child: Child,
    files: Certificates,
    pub address: SocketAddr,
}

impl Balancer {
    /// Runs the recipe for two relays, without TLS and with the given replacements.
    pub fn start(program: &str, relays: [SocketAddr; 2], changes: &[(&str, &str)]) -> Self {
        let mut command = Command::new(require::program_path(program));
        let files = Certificates::new();
        let address = free_address();
        let mut site = documented_balancer_config(program);
        let directory = files.file_path("");
        let path = files.file_path("site.conf");
        let mut edits = vec![("10.0.0.1:8787", relays[0].to_string()), ("10.0.0.2:8787", relays[1].to_string())];
        edits.extend(changes.iter().map(|(old, new)| (*old, (*new).to_owned())));
        if program == "nginx" {
            edits.extend([
                ("listen 443 ssl http2;", format!("listen {address};")),
                ("listen [::]:443 ssl http2;", String::new()),
                ("/etc/ssl/certs/relay.example.pem", files.file_path("server.crt")),
                ("/etc/ssl/private/relay.example.key", files.file_path("server.key")),
                ("/var/log/nginx/", directory.clone()),
            ]);
            let spools = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|of| format!("{of}_temp_path {of};"));
            site =
                format!("daemon off; master_process off; pid pid; events {{}} http {{ {}\n{site} }}", spools.concat());
            command.args(["-p", &directory, "-c", &path, "-e", "stderr"]);
        } else {
            edits.push((":443 ssl crt /etc/haproxy/relay.example.pem alpn h2,http/1.1", address.to_string()));
            command.args(["-db", "-f", &path]);
        }
        for (old, new) in edits {
            assert!(site.contains(old), "{old} is not in\n{site}");
            site = site.replace(old, &new);
        }
        fs::write(&path, site).unwrap();
        let log = File::create(files.file_path("log")).unwrap();
        let child = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let balancer = Self { child, files, address };
        wait_until("the balancer listens", || TcpStream::connect(address).is_ok());
        balancer
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
        if std::thread::panicking() {
            eprintln!("── balancer ──\n{}", fs::read_to_string(self.files.file_path("log")).unwrap_or_default());
        }
    }
}

/// An HTTP client that returns `None` where the strict clients would fail the test.
#[derive(Clone)]
pub struct Client {
    agent: Agent,
    base: String,
}

impl Client {
    /// `timeout` limits the wait for the head of each response.
    pub fn new(address: SocketAddr, timeout: Duration) -> Self {
        let config = Agent::config_builder().proxy(None).http_status_as_error(false).max_idle_connections(0);
        let config = config.timeout_connect(Some(timeout)).timeout_recv_response(Some(timeout));
        Self { agent: config.build().new_agent(), base: format!("http://{address}") }
    }

    pub fn get(&self, target: &str) -> Option<ureq::http::Response<ureq::Body>> {
        self.agent.get(format!("{}{target}", self.base)).header("Authorization", format!("Bearer {TOKEN}")).call().ok()
    }

    /// Returns the body of a 202 response.
    pub fn post(&self, target: &str, body: &str) -> Option<Value> {
        let request = self.agent.post(format!("{}{target}", self.base)).content_type("application/x-ndjson");
        let mut response = request.header("Authorization", format!("Bearer {TOKEN}")).send(body).ok()?;
        let body = response.body_mut().read_to_string().ok()?;
        if response.status() != 202 {
            return None;
        }
        serde_json::from_str(&body).ok()
    }

    /// Posts `session.opened` and `events`. Returns whether the response was 202, which must then accept all of them.
    pub fn open_session_and_post(&self, session: &str, events: &[Value]) -> bool {
        let body = to_ndjson(&[&[new_event("session.opened", json!({}))], events].concat());
        let outcome = self.post(&format!("/aep/events?session_id={session}"), &body);
        outcome.inspect(|outcome| assert_eq!(outcome["accepted"], events.len() + 1, "{outcome}")).is_some()
    }

    /// Opens a session's stream and returns its tasks until it ends.
    pub fn open_task_stream(&self, parameters: &str) -> Option<impl Iterator<Item = Value> + use<>> {
        let response = self.get(&format!("/aep/events?{parameters}")).filter(|response| response.status() == 200)?;
        let lines = BufReader::new(response.into_body().into_reader()).lines().map_while(Result::ok);
        // A quiet stream ends after a few heartbeats, so that a missing task fails the test instead of hanging it.
        let mut heartbeats = 0;
        let lines = lines.take_while(move |line| {
            heartbeats += usize::from(line == ": heartbeat");
            heartbeats < 4
        });
        let events = lines.filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
        Some(events.filter(|event| event["delivery"]["attempt"].is_u64()))
    }
}

fn expect_balancer_routes_to_active_relay(program: &str) {
    require::program_path(program);
    let postgres = Postgres::start();
    let mut first = start_active_relay(&database_url(postgres.port), |_| {});
    let second = start_relay(&database_url(postgres.port), |_| {});
    // The standby is listed first, so it gets the activity events.
    let balancer = Balancer::start(program, [second.address(), first.address()], &[]);
    let client = Client::new(balancer.address, DEADLINE);
    let await_routing = || {
        let is_served = |_| client.get("/aep/api/stats").is_some_and(|response| response.status() == 200);
        wait_until("the balancer finds the active relay", || (0..4).all(is_served));
    };
    await_routing();
    assert!(client.open_session_and_post("s", &[new_event("subscription.requested", at_least_once_subscription())]));
    let mut stream = client.open_task_stream("session_id=s").unwrap();
    // nginx must be able to resend a body that does not fit in its memory buffers.
    let tasks = [(); 4].map(|()| with_json_member(new_task_event(), "payload", "x".repeat(100_000)));
    for task in &tasks {
        assert!(client.open_session_and_post("boss", std::slice::from_ref(task)));
        assert_eq!(stream.next().unwrap()["id"], task["id"]);
    }
    let mut consumer = Sse::open(&second, "/stream");
    for activity in [1, 2].map(|seq| support::event("agent", seq).build()) {
        assert_eq!(client.post("/events", &activity), Some(json!({"accepted": 1})));
        consumer.expect_events(&[activity]);
    }

    assert!(first.terminate().success());
    assert_eq!(stream.next(), None);
    await_active(&second);
    await_routing();
    assert_eq!(
        event_ids(&client.open_task_stream("session_id=s").unwrap().take(4).collect::<Vec<_>>()),
        event_ids(&tasks)
    );
    assert!(client.open_session_and_post("s", &tasks.each_ref().map(ack_event)));
    assert!(stored_pending_ids(&postgres).is_empty());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_haproxy_recipe_sends_sessions_to_the_active_relay() {
    // The recipe also moves activity traffic to the second relay while the first is down. When the first returns,
    // HAProxy disconnects those clients, so that they reconnect to it.
    expect_balancer_routes_to_active_relay("haproxy");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_nginx_recipe_sends_sessions_to_the_active_relay() {
    // nginx has no active health checks, so it repeats a request on the other relay after a standby's 503. Repeating a
    // POST is safe, because the events keep their ids. nginx may try the standby first, which takes a second while that
    // machine is down.
    expect_balancer_routes_to_active_relay("nginx");
}

#[test]
#[ignore = "needs other programs"]
fn both_recipes_answer_503_with_retry_after_while_no_relay_is_active() {
    let relays = [(); 2].map(|()| start_relay(&database_url(free_port()), |_| {}));
    for program in ["haproxy", "nginx"] {
        let addresses = relays.each_ref().map(|server| server.address());
        let balancer = Balancer::start(program, addresses, &[]);
        if program == "haproxy" {
            let log = || fs::read_to_string(balancer.files.file_path("log")).unwrap();
            wait_until("both checks have failed", || log().contains("'aep_active' has no server available"));
        }
        let response = Client::new(balancer.address, DEADLINE).get("/aep/events").unwrap();
        assert!(response.status() == 503 && response.headers()["retry-after"] == "1", "{program}: {response:?}");
    }
}
