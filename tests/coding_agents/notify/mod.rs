//! `aep-relay notify` with the real ntfy server, the `standardwebhooks` verifier and a mock of Slack.

mod open_questions;
mod presence;
mod tasks;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use crate::hooks::{TOKEN, TempHome};
use crate::support::tool::Program;
use crate::support::wait::wait_with_timeout;
use crate::support::*;

const SECRET: &str = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
const NEXT_SECRET: &str = "whsec_ZmVkY2JhOTg3NjU0MzIxMGZlZGNiYTk4NzY1NDMyMTA=";

/// A running `aep-relay notify`, which is killed when dropped.
pub struct NotifyProcess {
    child: Child,
    log: PathBuf,
}

impl NotifyProcess {
    /// Starts the command, and waits until it is subscribed.
    pub fn start(relay: &Relay, to: &str, arguments: &[&str]) -> Self {
        let log = scratch_path("notify.log");
        let mut command = Command::new(env!("CARGO_BIN_EXE_aep-relay"));
        command.env_clear().env("AEP_URL", format!("http://{}", relay.address())).env("AEP_NOTIFY_TO", to);
        command.env("AEP_TOKEN", relay.token().unwrap()).env("AEP_NOTIFY_SECRET", format!("{SECRET} {NEXT_SECRET}"));
        let child = command.arg("notify").args(arguments).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let mut this = Self { child, log };
        wait_until("notify subscribes", || {
            assert!(this.child.try_wait().unwrap().is_none(), "{}", this.read_log());
            this.read_log().contains("watching the relay")
        });
        this
    }

    pub fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Stops the command as a service manager does.
    fn stop(mut self) {
        crate::support::program::send_signal(self.child.id(), "TERM");
        assert_eq!(self.child.wait().unwrap().code(), Some(143));
    }
}

impl Drop for NotifyProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The real ntfy server on loopback, with no upstream server.
pub struct Ntfy {
    pub address: SocketAddr,
    seen: usize,
    _server: Program,
}

impl Ntfy {
    pub fn start(address: SocketAddr) -> Self {
        let config = scratch_path("ntfy.yml");
        let settings = json!({
            "listen-http": address.to_string(),
            "log-level": "error",
            "visitor-request-limit-burst": 100_000,
            // With its cache in memory, ntfy answers 500 if a poll and a message come at the same time.
            "cache-file": scratch_path("ntfy.db"),
            "cache-startup-queries": "pragma journal_mode = WAL; pragma busy_timeout = 15000;",
        });
        fs::write(&config, settings.to_string()).unwrap();
        let mut command = Command::new(require::program_path("ntfy"));
        let server = Program::start(command.env_clear().args(["serve", "--config"]).arg(config));
        wait_until("ntfy listens", || TcpStream::connect(address).is_ok());
        Self { address, seen: 0, _server: server }
    }

    /// Waits for the next message of the topic `agents`.
    pub fn next_message(&mut self) -> Value {
        self.seen += 1;
        self.wait_for_event("message", self.seen - 1)
    }

    /// Waits for the topic's event of this `kind` that has `index` others before it.
    fn wait_for_event(&self, kind: &str, index: usize) -> Value {
        let mut found = None;
        wait_with_timeout(DEADLINE * 2, &format!("ntfy has {kind} number {index}"), || {
            found = self.cached_events().into_iter().filter(|event| event["event"] == kind).nth(index);
            found.is_some()
        });
        found.unwrap()
    }

    /// Polls the topic, because a subscription may get a new event before the cached ones, and then again among them.
    fn cached_events(&self) -> Vec<Value> {
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(b"GET /agents/json?poll=1 HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.0 200"), "{response}");
        body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

struct ReceivedPost {
    line: String,
    headers: BTreeMap<String, String>,
    body: String,
    time: Instant,
    connection: TcpStream,
}

impl ReceivedPost {
    /// Responds with a status, which further header lines may follow.
    fn respond(&mut self, status: &str) {
        write!(self.connection, "HTTP/1.1 {status}\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok").unwrap();
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }
}

/// Starts a webhook receiver whose requests the test answers.
fn start_webhook_receiver() -> (SocketAddr, Receiver<ReceivedPost>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, posts) = mpsc::channel();
    thread::spawn(move || {
        for connection in listener.incoming().map(Result::unwrap) {
            let mut reader = BufReader::new(&connection);
            let mut head = reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let line = head.next().unwrap();
            let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.into()));
            let headers: BTreeMap<String, String> = head.filter_map(header).collect();
            let mut body = String::new();
            reader.take(headers["content-length"].parse().unwrap()).read_to_string(&mut body).unwrap();
            let _ = sender.send(ReceivedPost { line, headers, body, time: Instant::now(), connection });
        }
    });
    (address, posts)
}

fn respond_to_next_post(posts: &Receiver<ReceivedPost>, status: &str) -> ReceivedPost {
    let mut post = posts.recv_timeout(DEADLINE).expect("notify posts");
    post.respond(status);
    post
}

fn start_relay() -> Relay {
    Relay::start(|options| {
        options.token(TOKEN);
    })
}

/// Builds an event of the present time, with the id `SESSION-SEQ`. `more` adds or replaces attributes.
fn agent_event(session: &str, seq: u64, kind: &str, more: Value) -> String {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    let mut event = json!({
        "aep": "0.1", "id": format!("{session}-{seq}"), "type": kind, "time": time, "source": "aep://test/agent",
        "agent": "coder", "session": session, "seq": seq, "capture": "redacted",
    });
    event.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    event.to_string()
}

fn question_event(session: &str, seq: u64) -> String {
    agent_event(session, seq, "attention.requested", json!({"data": {"kind": "permission", "prompt": "rm -r build"}}))
}

fn run_failed_event(session: &str, seq: u64) -> String {
    agent_event(session, seq, "run.failed", json!({"run": "r", "data": {"reason": "error"}}))
}

#[test]
#[ignore = "needs other programs"]
fn ntfy_receives_an_open_question_once_and_a_summary_after_a_restart() {
    require::program_path("ntfy");
    let relay = start_relay();
    let ntfy_address = free_address();
    let started = agent_event("a b", 0, "session.started", json!({"data": {"label": "api\r\nX-Email: a@b.example"}}));
    relay.publish(&[
        started,
        question_event("earlier", 0),
        answered_event("earlier", 1),
        run_failed_event("earlier", 2),
    ]);
    let file = scratch_path("state");
    let to = format!("http://{ntfy_address}/agents");
    let state = format!("--state={}", file.display());
    let arguments = ["--format=ntfy", "--link=https://relay.example/aep/", "--after=0", &state];
    let notify = NotifyProcess::start(&relay, &to, &arguments);

    // ntfy is down, and one of the two questions is answered before it is up.
    relay.publish(&[question_event("a b", 1), question_event("quick", 0)]);
    wait_until("the post fails", || notify.read_log().contains("cannot reach the destination"));
    wait_until("notify has the question", || fs::read_to_string(&file).unwrap().contains("quick-0"));
    relay.publish(&[agent_event("quick", 1, "attention.answered", json!({"subject": "quick-0"}))]);
    wait_until("notify has the answer", || !fs::read_to_string(&file).unwrap().contains("quick-0"));
    let mut ntfy = Ntfy::start(ntfy_address);
    let message = ntfy.next_message();
    assert_eq!((&message["title"], &message["priority"]), (&json!("1 question is waiting"), &json!(4)));
    assert_eq!(message["message"], "coder in api\\r ↵ X-Email: a@b.example is waiting for an answer");
    assert_eq!(message["click"], "https://relay.example/aep/#session=a%20b&question=a%20b-1");
    assert!(!notify.read_log().contains("agents"), "{}", notify.read_log());
    notify.stop();

    let old = agent_event("old", 0, "attention.requested", json!({"time": "2020-01-01T00:00:00Z"}));
    let resolved = agent_event("resolved", 1, "attention.resolved", json!({"subject": "resolved-0"}));
    let finished = agent_event("fine", 0, "run.finished", json!({}));
    relay.publish(&[old, question_event("resolved", 0), resolved, finished, question_event("missed", 0)]);
    relay.publish(&(0..30).map(|seq| run_failed_event("burst", seq)).collect::<Vec<_>>());
    let _notify = NotifyProcess::start(&relay, &to, &arguments);
    let summary = ntfy.next_message();
    assert_eq!(summary["title"], "1 question is waiting, 30 runs failed");
    let lines = format!("coder in missed is waiting for an answer\n{}and 21 more", "coder in burst failed\n".repeat(9));
    assert_eq!(summary["message"], lines);
    assert_eq!(summary["sequence_id"], Value::Null, "an answer must not clear the failures");
}

fn answered_event(session: &str, seq: u64) -> String {
    agent_event(session, seq, "attention.answered", json!({"subject": format!("{session}-0")}))
}

#[test]
#[ignore = "needs other programs"]
fn ntfy_clears_a_message_once_all_of_its_questions_are_closed_even_after_a_restart() {
    require::program_path("ntfy");
    let relay = start_relay();
    let ntfy_address = free_address();
    let file = scratch_path("state");
    let mut ntfy = Ntfy::start(ntfy_address);
    let to = format!("http://{ntfy_address}/agents");
    let state = format!("--state={}", file.display());
    let start = || NotifyProcess::start(&relay, &to, &["--format=ntfy", "--after=0", &state]);
    let notify = start();
    relay.publish(&[question_event("single", 0)]);
    let single = ntfy.next_message()["sequence_id"].as_str().unwrap().to_owned();
    notify.stop();

    relay.publish(&[question_event("a", 0), question_event("moved", 0)]);
    let notify = start();
    let summary = ntfy.next_message();
    assert_eq!(summary["title"], "2 questions are waiting");
    let is_saved = |id: &str| fs::read_to_string(&file).unwrap().contains(&format!(r#""message_id":"{id}""#));
    wait_until("the summary is saved", || is_saved(summary["sequence_id"].as_str().unwrap()));
    // If the newer summary counted as closed, it would be cleared first.
    let in_terminal = json!({"subject": "moved-0", "data": {"respond_via": ["oob"]}});
    relay.publish(&[answered_event("a", 1), agent_event("moved", 1, "attention.timeout", in_terminal)]);
    relay.publish(&[answered_event("single", 1)]);
    assert_eq!(ntfy.wait_for_event("message_clear", 0)["sequence_id"], single);
    wait_until("the clear is saved", || !fs::read_to_string(&file).unwrap().contains(&single));
    notify.stop();

    relay.publish(&[agent_event("moved", 2, "tool.requested", json!({}))]);
    let _notify = start();
    assert_eq!(ntfy.wait_for_event("message_clear", 1)["sequence_id"], summary["sequence_id"]);
}

#[test]
#[ignore = "slow"]
fn a_hung_or_failed_clear_request_delays_no_message_and_a_rejected_one_is_dropped() {
    let relay = start_relay();
    let (address, posts) = start_webhook_receiver();
    let file = scratch_path("state");
    let to = format!("http://:key@{address}/ntfy/hush?a=1");
    let state = format!("--state={}", file.display());
    let start = || NotifyProcess::start(&relay, &to, &["--format=ntfy", "--after=0", &state]);
    let notify = start();
    relay.publish(&[question_event("s", 0)]);
    // The answer arrives while the message is in flight.
    let mut message = posts.recv_timeout(DEADLINE).unwrap();
    relay.publish(&[answered_event("s", 1)]);
    wait_until("notify has the answer", || fs::read_to_string(&file).unwrap().contains(r#""alerts":[]"#));
    message.respond("200 OK");
    let id = message.json()["sequence_id"].as_str().unwrap().to_owned();
    let mut clear = posts.recv_timeout(DEADLINE).unwrap();
    assert_eq!(clear.line, format!("PUT /ntfy/hush/{id}/clear?a=1 HTTP/1.1"));
    assert_eq!(clear.headers["authorization"], message.headers["authorization"]);

    relay.publish(&[run_failed_event("s", 2)]);
    assert_eq!(respond_to_next_post(&posts, "200 OK").json()["title"], "1 run failed");
    clear.respond("503 Busy");
    wait_until("the failure is logged", || notify.read_log().contains("status 503"));
    notify.stop();

    let notify = start();
    assert_eq!(respond_to_next_post(&posts, "404 Not Found").line, clear.line);
    wait_until("the clear is dropped", || !fs::read_to_string(&file).unwrap().contains(&id));
    assert!(notify.read_log().contains("version 2.16") && !notify.read_log().contains("hush"), "{}", notify.read_log());

    relay.publish(&[question_event("denied", 0)]);
    respond_to_next_post(&posts, "200 OK");
    relay.publish(&[answered_event("denied", 1)]);
    respond_to_next_post(&posts, "403 Forbidden");
    wait_until("the refusal is logged without blaming the version", || notify.read_log().contains("status 403\n"));
}

#[test]
fn a_state_file_from_an_earlier_release_still_loads() {
    let relay = start_relay();
    let (address, posts) = start_webhook_receiver();
    let file = scratch_path("state");
    let to = format!("http://{address}/agents");
    let state = format!("--state={}", file.display());
    let start = || NotifyProcess::start(&relay, &to, &["--format=ntfy", &state]);
    relay.publish(&[agent_event("s", 0, "attention.requested", json!({"id": "q"}))]);
    start().stop();
    let saved: Value = serde_json::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
    let now = u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    let alert = json!({
        "key": "msg_1", "kind": "question", "id": "q", "session": "s", "run": "", "call": "", "epoch": 0,
        "who": "saved in s", "detail": "", "event": "", "began_ms": now, "due_ms": 0, "expires_ms": null,
        "needs_hold": false, "is_reported": false,
    });
    let settings =
        r#"Ntfy metadata {"type":["attention.*","run.*","session.*","tool.*","delegation.subagent.stopped"]}"#;
    let old = json!({"version": 1, "cursor": saved["cursor"], "settings": settings, "alerts": [alert]});
    fs::write(&file, old.to_string()).unwrap();
    let _notify = start();
    assert_eq!(respond_to_next_post(&posts, "200 OK").json()["message"], "saved in s is waiting for an answer");
}

#[test]
fn slack_gets_agent_text_as_plain_text_after_its_retry_delay() {
    let relay = start_relay();
    let (address, posts) = start_webhook_receiver();
    let to = format!("http://ada:p%40ss+@{address}/services/T0/B0/hush?key=1");
    let arguments = ["--format=slack", "--link=https://relay.example", "--capture=redacted", "--finished"];
    let mut notify = NotifyProcess::start(&relay, &to, &arguments);
    let summary = json!({"data": {"summary": "*done* & <https://evil.example|click>"}});
    relay.publish(&[agent_event("<!channel>", 0, "run.finished", summary)]);

    let mut refused = posts.recv_timeout(DEADLINE).unwrap();
    refused.respond("429 Too Many Requests\r\nRetry-After: 2");
    let post = respond_to_next_post(&posts, "410 Gone");
    assert!((post.time - refused.time).as_secs() >= 2, "the retry came before Retry-After");
    assert_eq!(post.line, "POST /services/T0/B0/hush?key=1 HTTP/1.1");
    assert_eq!(post.headers["authorization"], "Basic YWRhOnBAc3Mr");
    assert_eq!(post.headers["content-type"], "application/json");
    let heading = "*<https://relay.example/#session=%3C%21channel%3E|1 run finished>*";
    let body = "coder in &lt;!channel&gt; finished\n*done* &amp; &lt;https://evil.example|click&gt;";
    let blocks = json!([
        {"type": "section", "text": {"type": "mrkdwn", "text": heading, "verbatim": true}},
        {"type": "section", "text": {"type": "plain_text", "text": body, "emoji": false}},
    ]);
    let expected = json!({"text": "1 run finished", "unfurl_links": false, "unfurl_media": false, "blocks": blocks});
    assert_eq!(post.json(), expected);
    assert_eq!(notify.child.wait().unwrap().code(), Some(1));
    assert!(notify.read_log().contains("status 410") && !notify.read_log().contains("hush"), "{}", notify.read_log());
}

#[test]
#[ignore = "needs Python"]
fn webhooks_are_signed_and_resume_in_order() {
    let python = require::python_with_sdk();
    let relay = start_relay();
    let (address, posts) = start_webhook_receiver();
    let to = format!("http://{address}/hook");
    let state = format!("--state={}", scratch_path("state").display());

    let notify = NotifyProcess::start(&relay, &to, &["--format=json", "--after=0"]);
    relay.publish(&[agent_event("s", 0, "run.started", json!({})), question_event("s", 1)]);
    let asked = respond_to_next_post(&posts, "200 OK");
    assert!(asked.json()["id"] == "s-1" && !asked.body.contains("rm -r"), "{}", asked.body);
    drop(notify);

    let arguments = ["--format=json", r#"--filter={"type":"tool.*"}"#, "--capture=full", &state];
    let events = [2, 3, 4].map(|seq| agent_event("s", seq, "tool.requested", json!({"data": {"args": "ü.\n"}})));
    let notify = NotifyProcess::start(&relay, &to, &arguments);
    relay.publish(&events[..2]);
    let [refused, first] = ["400 Bad", "204 No Content"].map(|status| respond_to_next_post(&posts, status));
    // The delay prevents a second attempt before the kill.
    let unfinished = respond_to_next_post(&posts, "503 Busy\r\nRetry-After: 120");
    assert_eq!([&refused.body, &first.body, &unfinished.body], [&events[0], &events[0], &events[1]]);
    drop(notify);
    relay.publish(&[events[2].clone(), run_failed_event("s", 5)]);
    let (_notify, [second, third]) = thread::scope(|scope| {
        // The replay ends only after its events have been delivered.
        let starting = scope.spawn(|| NotifyProcess::start(&relay, &to, &arguments));
        let received = [(); 2].map(|()| respond_to_next_post(&posts, "200 OK"));
        (starting.join().unwrap(), received)
    });
    assert_eq!([&second.body, &third.body], [&events[1], &events[2]]);
    assert_eq!(second.headers["webhook-id"], unfinished.headers["webhook-id"]);
    assert_ne!(second.headers["webhook-id"], third.headers["webhook-id"]);

    let script = "import json, sys, standardwebhooks\n\
                  for secret in sys.argv[2:]:\n  for body, headers in json.loads(sys.argv[1]):\n    \
                  print(standardwebhooks.Webhook(secret).verify(body, headers)['id'])";
    let received = json!([asked, first, second, third].map(|post| (post.body, post.headers))).to_string();
    let verified = Program::start(Command::new(python).args(["-c", script, &received, SECRET, NEXT_SECRET]))
        .read_remaining_lines();
    assert_eq!(verified, ["s-1", "s-2", "s-3", "s-4"].repeat(2));
}

#[test]
fn a_question_is_reported_after_the_relay_restarts_behind_a_proxy_that_answers_404() {
    let relay_address = free_address();
    let (address, posts) = start_webhook_receiver();
    let start = || {
        Relay::start(|options| {
            options.token(TOKEN).env("AEP_PORT", relay_address.port());
        })
    };
    let mut relay = start();
    let _notify = NotifyProcess::start(&relay, &format!("http://{address}/"), &["--format=slack", "--after=0"]);
    relay.kill();
    let proxy = TcpListener::bind(relay_address).unwrap();
    // On Linux, the read timeout also limits `accept`.
    socket2::SockRef::from(&proxy).set_read_timeout(Some(DEADLINE)).unwrap();
    let (mut request, _) = proxy.accept().expect("notify reconnects");
    drop(proxy);
    BufReader::new(&request).lines().find(|line| line.as_ref().unwrap().is_empty());
    write!(request, "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").unwrap();
    let relay = start();
    relay.publish(&[question_event("s", 0)]);
    assert_eq!(
        respond_to_next_post(&posts, "200 OK").json()["blocks"][1]["text"]["text"],
        "coder in s is waiting for an answer"
    );
}

#[test]
fn an_event_that_the_webhook_refuses_does_not_hold_up_later_ones() {
    let relay = start_relay();
    let (address, posts) = start_webhook_receiver();
    let _notify = NotifyProcess::start(&relay, &format!("http://{address}/"), &["--format=json", "--after=0"]);
    relay.publish(&[run_failed_event("s", 0), question_event("s", 1)]);
    let ids = ["422 Unprocessable", "200 OK", "200 OK"]
        .map(|status| respond_to_next_post(&posts, status).json()["id"].clone());
    assert_eq!(ids, ["s-0", "s-1", "s-0"]);
}

#[test]
fn a_message_is_sent_again_if_a_firewall_or_a_web_page_has_answered_for_the_destination() {
    for (format, response) in [
        ("--format=json", "202 Accepted\r\nx-amzn-waf-action: challenge"),
        ("--format=ntfy", "200 OK\r\nContent-Type: text/html"),
    ] {
        let relay = start_relay();
        let (address, posts) = start_webhook_receiver();
        let _notify = NotifyProcess::start(&relay, &format!("http://{address}/agents"), &[format]);
        relay.publish(&[run_failed_event("s", 0)]);

        let first = respond_to_next_post(&posts, response);
        assert_eq!(respond_to_next_post(&posts, "200 OK").body, first.body);
    }
}

#[test]
fn after_a_failed_notification_no_question_is_held_until_a_notification_succeeds() {
    let relay = start_relay();
    let (address, posts) = start_webhook_receiver();
    let file = scratch_path("state");
    let state = format!("--state={}", file.display());
    let arguments = ["--format=slack", "--link=https://relay.example", "--after=0", &state];
    let notify = NotifyProcess::start(&relay, &format!("http://{address}/"), &arguments);
    let mut agent = Ws::connect_with_capabilities(
        &relay,
        "emitter",
        "coder",
        r#"{"control":{"accepts":["control.attention.respond"]}}"#,
    );
    let ask = |seq| agent_event("s", seq, "attention.requested", json!({"data": {"needs_hold": true}}));
    agent.send_text(ask(0));
    assert_eq!(agent.read_json()["subject"], "s-0");
    let mut refused = posts.recv_timeout(DEADLINE).unwrap();
    agent.send_text(agent_event("s", 1, "attention.resolved", json!({"subject": "s-0"})));
    wait_until("notify has the answer", || fs::read_to_string(&file).unwrap().contains(r#""alerts":[]"#));
    refused.respond("403 Forbidden");
    wait_until("the failure is logged", || notify.read_log().contains("status 403"));
    // The retry's delay passes, and notify finds nothing left to send.
    thread::sleep(Duration::from_secs(3));
    agent.send_text(ask(2));
    respond_to_next_post(&posts, "200 OK");
    wait_until("notify recovers", || notify.read_log().contains("accepts messages again"));
    agent.send_text(ask(3));
    assert_eq!(agent.read_json()["subject"], "s-3");
}

#[test]
fn invalid_settings_are_explained_without_showing_secrets() {
    let home = TempHome::new();
    fs::write(home.0.join("url"), "http://127.0.0.1:1/hush\n").unwrap();
    fs::write(home.0.join("secret"), "whsec_hush\n").unwrap();
    fs::write(home.0.join("valid"), SECRET).unwrap();
    for (arguments, expected) in [
        ("--format=ntfy", "the destination is missing"),
        ("--format=slack --to=ftp://127.0.0.1/hush", "not a valid URL"),
        ("--format=ntfy --to=http://127.0.0.1:1/hush.hush", "must end in a topic"),
        (r#"--format=json --to-file=url --secret-file=valid --filter={"a""#, "--filter"),
        ("--format=json --to-file=url", "needs a signing secret"),
        ("--format=json --to-file=url --secret-file=secret", "24 to 64 bytes"),
        ("--format=slack --to-file=url --filter={}", "--filter needs --format json"),
    ] {
        let output = home.aep_relay_command(&["notify"]).args(arguments.split(' ')).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && printed.contains(expected) && !printed.contains("hush"),
            "{printed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_notification_names_a_stored_session_without_replaying_the_history() {
    let relay = Relay::start(|options| _ = options.token(TOKEN).with_preloaded_history().env("AEP_CORES", 1));
    let (address, posts) = start_webhook_receiver();
    let started = |seq, data| agent_event("s", seq, "session.started", json!({ "data": data }));
    relay.publish(&[
        started(0, json!({"label": "first"})),
        started(1, json!({"cwd": "/src/api"})),
        started(2, json!({})),
    ]);
    for first in (0..101_000).step_by(1000) {
        relay.publish(&numbered_events("busy", first..first + 1000));
    }
    let before = relay.metric_sum("history_pages", "");
    let _notify = NotifyProcess::start(&relay, &format!("http://{address}/agents"), &["--format=ntfy"]);
    let pages = relay.metric_sum("history_pages", "") - before;
    assert!(pages <= 2, "{pages} pages were read from disk");
    // The second message has the name although the relay no longer does.
    for seq in [3, 4] {
        relay.publish(&[run_failed_event("s", seq)]);
        assert_eq!(respond_to_next_post(&posts, "200 OK").json()["message"], "coder in api failed");
        assert_eq!(relay.request("DELETE", "/history?session=s", &[], b"").status, 200);
    }
}

#[test]
fn a_notification_uses_the_session_label_after_its_start_event_is_erased() {
    let relay = Relay::start(|options| _ = options.token(TOKEN).with_preloaded_history());
    let (address, posts) = start_webhook_receiver();
    relay.publish(&[agent_event("s", 0, "session.started", json!({"data": {"label": "api"}}))]);
    let _notify = NotifyProcess::start(&relay, &format!("http://{address}/agents"), &["--format=ntfy"]);
    assert_eq!(relay.request("DELETE", "/history?session=s", &[], b"").status, 200);
    relay.publish(&[run_failed_event("s", 1)]);
    assert_eq!(respond_to_next_post(&posts, "200 OK").json()["message"], "coder in api failed");
}
