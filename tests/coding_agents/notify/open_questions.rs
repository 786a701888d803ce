//! How `notify` uses `/questions` at its start and after a gap, and how it works without that route.

use std::sync::{Arc, Mutex};

use super::*;
use crate::support::proxy::{Proxy, read_http_head};

/// A status and a body.
type FixedResponse = (&'static str, &'static str);

/// A relay that keeps two events per session, behind a proxy that can answer for a path itself.
pub(super) struct NotifyFixture {
    pub(super) relay: Relay,
    pub(super) proxy: Proxy,
    overrides: Arc<Mutex<BTreeMap<&'static str, FixedResponse>>>,
    to: String,
    pub(super) posts: Receiver<ReceivedPost>,
    state: PathBuf,
    failures: u64,
}

impl NotifyFixture {
    pub(super) fn new() -> Self {
        let relay_address = free_address();
        let overrides: Arc<Mutex<BTreeMap<&str, FixedResponse>>> = Arc::default();
        let shared = Arc::clone(&overrides);
        let proxy = Proxy::with_handler(move |mut client| {
            let head = read_http_head(&mut client.reader)?;
            let fixed = shared.lock().unwrap().get(head.split([' ', '?']).nth(1).unwrap()).copied();
            let Some((status, body)) = fixed else {
                // Each request must pass through this handler.
                return client.forward_to_server(
                    relay_address,
                    head.replacen("\r\n", "\r\nConnection: close\r\n", 1).as_bytes(),
                );
            };
            let length = body.len();
            client.respond_and_close(&format!(
                "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
            ))
        });
        let (address, posts) = start_webhook_receiver();
        let to = format!("http://{address}/agents");
        let relay = Self::start_relay(relay_address);
        Self { relay, proxy, overrides, to, posts, state: scratch_path("state"), failures: 0 }
    }

    fn start_relay(address: SocketAddr) -> Relay {
        Relay::start(|options| {
            options.token(TOKEN).env("AEP_PORT", address.port()).env("AEP_BUFFER", 2).env("AEP_CORES", 1);
        })
    }

    /// Replaces the relay with one that knows nothing, while the proxy is down. `events` are its first.
    fn replace_with_empty_relay(&mut self, events: &[String]) {
        self.proxy.refuse_connections();
        self.relay.kill();
        self.relay = Self::start_relay(self.relay.address());
        self.relay.publish(events);
        self.proxy.resume_accepting();
    }

    pub(super) fn start_notify(&self, flags: &[&str]) -> NotifyProcess {
        let url = format!("--url=http://{}", self.proxy.address);
        let state = format!("--state={}", self.state.display());
        NotifyProcess::start(&self.relay, &self.to, &[flags, &[&url, &state]].concat())
    }

    pub(super) fn start_webhook_notify(&self) -> NotifyProcess {
        self.start_notify(&["--format=json", "--after=0"])
    }

    fn override_proxy_response(&self, path: &'static str, response: FixedResponse) {
        self.overrides.lock().unwrap().insert(path, response);
    }

    /// Publishes an event, and two more that evict it.
    pub(super) fn publish_and_evict(&self, event: String) {
        let parsed: Value = serde_json::from_str(&event).unwrap();
        let filler = |seq| agent_event(parsed["session"].as_str().unwrap(), seq, "state.delta", json!({}));
        self.relay.publish(&[event, filler(100), filler(101)]);
    }

    /// Returns the ids of the events that the webhook receives before a failure that is published now.
    pub(super) fn collect_notified_event_ids(&mut self) -> Vec<String> {
        self.failures += 1;
        self.relay.publish(&[run_failed_event("last", self.failures)]);
        let ids = std::iter::repeat_with(|| {
            respond_to_next_post(&self.posts, "200 OK").json()["id"].as_str().unwrap().to_owned()
        });
        ids.take_while(|id| *id != format!("last-{}", self.failures)).collect()
    }

    /// Leaves a state file in which a question is still to be reported.
    fn save_unsent_question(&self, session: &str) {
        let notify = self.start_webhook_notify();
        self.relay.publish(&[question_event(session, 0)]);
        respond_to_next_post(&self.posts, "503 Busy\r\nRetry-After: 120");
        notify.stop();
    }

    fn read_state_file(&self) -> Value {
        serde_json::from_str(&fs::read_to_string(&self.state).unwrap()).unwrap()
    }
}

fn moved_to_terminal_event(session: &str) -> String {
    let more = json!({"subject": format!("{session}-0"), "data": {"respond_via": ["oob"]}});
    agent_event(session, 1, "attention.timeout", more)
}

fn terminal_prompt_event(session: &str) -> String {
    agent_event(session, 2, "attention.requested", json!({"data": {"respond_via": ["oob"]}}))
}

#[test]
fn a_first_start_reports_each_open_question_once() {
    let mut scene = NotifyFixture::new();
    scene.publish_and_evict(question_event("evicted", 0));
    scene.relay.publish(&[
        question_event("answered", 0),
        answered_event("answered", 1),
        agent_event("old", 0, "attention.requested", json!({"time": "2020-01-01T00:00:00Z"})),
        agent_event("other", 0, "attention.requested", json!({"agent": "other"})),
        run_failed_event("failed", 0),
        question_event("terminal", 0),
        moved_to_terminal_event("terminal"),
        terminal_prompt_event("terminal"),
    ]);
    let flags = ["--format=json", "--after=0", "--agent=coder"];
    let notify = scene.start_notify(&flags);
    assert_eq!(scene.collect_notified_event_ids(), ["evicted-0", "terminal-0"]);
    notify.stop();

    // The gap makes the next process read the list again.
    scene.publish_and_evict(question_event("missed", 0));
    let _notify = scene.start_notify(&flags);
    assert_eq!(scene.collect_notified_event_ids(), ["missed-0"]);
}

#[test]
fn the_delay_for_a_listed_question_counts_from_its_timestamp() {
    let mut scene = NotifyFixture::new();
    let time = humantime::format_rfc3339(SystemTime::now() - Duration::from_secs(1200)).to_string();
    scene
        .relay
        .publish(&[question_event("new", 0), agent_event("due", 0, "attention.requested", json!({"time": time}))]);
    let _notify = scene.start_notify(&["--format=json", "--after=10m"]);
    assert_eq!(scene.collect_notified_event_ids(), ["due-0"]);
}

#[test]
fn after_a_gap_notify_skips_closed_questions_and_reports_missed_ones_and_run_failures() {
    let mut scene = NotifyFixture::new();
    scene.save_unsent_question("closed");
    scene.publish_and_evict(answered_event("closed", 1));
    scene.publish_and_evict(question_event("missed", 0));
    scene.relay.publish(&[run_failed_event("failed", 0)]);
    let _notify = scene.start_webhook_notify();
    assert_eq!(scene.collect_notified_event_ids(), ["failed-0", "missed-0"]);
}

#[test]
fn a_question_missing_from_an_incomplete_list_is_not_dropped() {
    for (page, cause) in [
        (r#"{"questions":[],"next":null,"cursor":"c","incomplete":true}"#, "a limit or its store may have lost"),
        (
            r#"{"questions":[],"next":null,"cursor":"c","incomplete":true,"lost_at":"2026-02-10T10:00:00.000Z"}"#,
            "an unclean stop or a restore before 2026-02-10T10:00:00.000Z",
        ),
    ] {
        let mut scene = NotifyFixture::new();
        scene.save_unsent_question("unlisted");
        scene.publish_and_evict(agent_event("other", 0, "run.started", json!({})));
        scene.override_proxy_response("/questions", ("200 OK", page));
        let notify = scene.start_webhook_notify();
        assert_eq!(scene.collect_notified_event_ids(), ["unlisted-0"]);
        assert!(notify.read_log().contains(cause), "{}", notify.read_log());
    }
}

#[test]
fn a_message_is_cleared_if_its_answer_was_lost_in_a_gap() {
    let scene = NotifyFixture::new();
    scene.relay.publish(&[agent_event("s", 0, "attention.requested", json!({}))]);
    let flags = ["--format=ntfy", "--after=0"];
    let notify = scene.start_notify(&flags);
    let id = respond_to_next_post(&scene.posts, "200 OK").json()["sequence_id"].as_str().unwrap().to_owned();
    notify.stop();
    scene.publish_and_evict(answered_event("s", 1));
    let _notify = scene.start_notify(&flags);
    assert_eq!(respond_to_next_post(&scene.posts, "200 OK").line, format!("PUT /agents/{id}/clear HTTP/1.1"));
}

#[test]
fn a_relay_that_has_lost_its_events_closes_no_question() {
    let mut scene = NotifyFixture::new();
    scene.save_unsent_question("unsent");
    scene.replace_with_empty_relay(&[]);
    scene.publish_and_evict(question_event("missed", 0));
    let _notify = scene.start_webhook_notify();
    assert_eq!(scene.collect_notified_event_ids(), ["unsent-0", "missed-0"]);
}

#[test]
fn a_question_that_the_relay_lost_stays_pending_until_the_relay_lists_it_again() {
    let mut scene = NotifyFixture::new();
    let notify = scene.start_webhook_notify();
    let [lost, repeated] = [question_event("lost", 0), question_event("repeated", 0)];
    scene.relay.publish(&[&lost, &repeated]);
    respond_to_next_post(&scene.posts, "503 Busy\r\nRetry-After: 120");
    wait_until("notify has both", || scene.read_state_file().to_string().contains("repeated-0"));
    scene.replace_with_empty_relay(&[repeated]);
    wait_until("notify reads the new relay", || notify.read_log().matches("watching the relay").count() == 2);
    notify.stop();

    scene.publish_and_evict(answered_event("repeated", 1));
    let notify = scene.start_webhook_notify();
    assert_eq!(scene.collect_notified_event_ids(), ["lost-0"]);
    assert!(notify.read_log().contains("no longer retained"), "{}", notify.read_log());
}

#[test]
fn a_question_that_is_published_again_after_a_crash_is_reported_once() {
    let mut scene = NotifyFixture::new();
    let notify = scene.start_webhook_notify();
    let [reported, refused] = [question_event("reported", 0), question_event("refused", 0)];
    scene.relay.publish(&[&reported, &refused]);
    assert_eq!(respond_to_next_post(&scene.posts, "200 OK").json()["id"], "reported-0");
    let mut in_flight = scene.posts.recv_timeout(DEADLINE).unwrap();

    // After a power failure, a history lacks the questions, but its gap has the reason `evicted`.
    scene.override_proxy_response("/questions", ("200 OK", r#"{"questions":[],"next":null,"cursor":"c"}"#));
    scene.proxy.simulate_outage(|| scene.publish_and_evict(agent_event("other", 0, "run.started", json!({}))));
    wait_until("notify drops the question", || !scene.read_state_file().to_string().contains("refused-0"));
    in_flight.respond("503 Busy");
    assert!(scene.collect_notified_event_ids().is_empty());
    scene.override_proxy_response("/questions", ("404 Not Found", ""));
    scene.replace_with_empty_relay(&[reported, refused]);
    wait_until("notify reads the new relay", || notify.read_log().matches("watching the relay").count() == 3);
    assert_eq!(scene.collect_notified_event_ids(), ["refused-0"]);
}

#[test]
fn without_a_state_file_questions_from_before_the_start_are_reported_once() {
    let mut scene = NotifyFixture::new();
    scene.relay.publish(&[
        question_event("earlier", 0),
        question_event("terminal", 0),
        moved_to_terminal_event("terminal"),
        terminal_prompt_event("terminal"),
    ]);
    let url = format!("--url=http://{}", scene.proxy.address);
    let notify = NotifyProcess::start(&scene.relay, &scene.to, &["--format=json", "--after=0", &url]);
    assert_eq!(scene.collect_notified_event_ids(), ["earlier-0", "terminal-0"]);
    scene.proxy.simulate_outage(|| scene.publish_and_evict(question_event("missed", 0)));
    wait_until("notify reconnects", || notify.read_log().matches("watching the relay").count() == 2);
    assert_eq!(scene.collect_notified_event_ids(), ["missed-0"]);
}

#[test]
fn an_old_question_is_reported_while_its_agent_waits_unless_max_age_is_given() {
    let old = |session, data| {
        agent_event(session, 0, "attention.requested", json!({"time": "2020-01-01T00:00:00Z", "data": data}))
    };

    for (flags, expected) in [(&[][..], &["answerable-0", "unexpired-0"][..]), (&["--max-age=1h"], &[])] {
        let mut scene = NotifyFixture::new();
        let accepts = r#"{"control":{"accepts":["control.attention.respond"]}}"#;
        let mut agent = Ws::connect_with_capabilities(&scene.relay, "emitter", "coder", accepts);
        agent.send_text(old("answerable", json!({})));
        agent.sync_with_ping();
        scene
            .relay
            .publish(&[old("abandoned", json!({})), old("unexpired", json!({"expires_at": "2200-01-01T00:00:00Z"}))]);

        let flags = [&["--format=json", "--after=0"], flags].concat();
        let notify = scene.start_notify(&flags);
        assert_eq!(scene.collect_notified_event_ids(), expected);
        notify.stop();

        let _notify = scene.start_notify(&flags);
        assert!(scene.collect_notified_event_ids().is_empty(), "a restart repeats none");
    }
}

#[test]
fn a_token_that_may_only_hold_questions_reports_an_old_one_whose_agent_waits() {
    let directory = scratch_directory("notifier");
    let (token, config) = (directory.join("token"), directory.join("relay.toml"));
    let grants = "read = [{ capture = 'redacted' }]\ncommand = [{ type = 'control.attention.respond', hold = true }]";
    fs::write(&token, "notifier-secret").unwrap();
    fs::write(&config, format!("[[auth.token]]\nname = 'notifier'\nfile = '{}'\n{grants}", token.display())).unwrap();
    let relay = Relay::start(|options| _ = options.token(TOKEN).env("AEP_CONFIG", config.display()));

    let accepts = r#"{"control":{"accepts":["control.attention.respond"]}}"#;
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", accepts);
    agent.send_text(agent_event("s", 0, "attention.requested", json!({"time": "2020-01-01T00:00:00Z"})));
    agent.sync_with_ping();

    let (address, posts) = start_webhook_receiver();
    let flags = ["--format=json", "--after=0", &format!("--token-file={}", token.display())];
    let _notify = NotifyProcess::start(&relay, &format!("http://{address}/agents"), &flags);
    assert_eq!(respond_to_next_post(&posts, "200 OK").json()["id"], "s-0");
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_request_that_is_too_large_for_the_list_is_reported_with_its_payload() {
    let relay = Relay::start(|options| {
        options.token(TOKEN).env("AEP_MAX_BODY", "256KiB").env("AEP_BUFFER_BYTES", "4MiB").env("AEP_CORES", 1);
    });
    let (address, posts) = start_webhook_receiver();
    let data = json!({"prompt": "x".repeat(100_000)});
    relay.publish(&[agent_event("s", 0, "attention.requested", json!({"data": data}))]);
    assert!(String::from_utf8_lossy(relay.request("GET", "/questions", &[], b"").body.as_ref()).contains("truncated"));
    let state = format!("--state={}", scratch_path("state").display());
    let flags = ["--format=json", "--after=0", "--capture=redacted", &state];
    let _notify = NotifyProcess::start(&relay, &format!("http://{address}/"), &flags);
    assert_eq!(respond_to_next_post(&posts, "200 OK").json()["data"], data);
}

#[test]
fn new_questions_are_reported_through_a_proxy_without_the_questions_route() {
    for response in [
        ("404 Not Found", r#"{"error":"not-found"}"#),
        ("403 Forbidden", "denied"),
        ("200 OK", "<h1>Welcome</h1>"),
        ("503 Service Unavailable", "no server"),
    ] {
        let mut scene = NotifyFixture::new();
        scene.override_proxy_response("/questions", response);
        scene.relay.publish(&[question_event("earlier", 0)]);
        scene.save_unsent_question("saved");
        scene.publish_and_evict(question_event("missed", 0));
        scene.relay.publish(&[question_event("replayed", 0)]);
        let notify = scene.start_webhook_notify();
        assert_eq!(scene.collect_notified_event_ids(), ["saved-0", "replayed-0"], "{response:?}");
        assert_eq!(notify.read_log().matches("open questions").count(), 1, "{}", notify.read_log());
    }
}

#[test]
fn a_failed_open_questions_request_is_retried_after_notify_restarts() {
    let mut scene = NotifyFixture::new();
    scene.start_webhook_notify().stop();
    scene.publish_and_evict(question_event("missed", 0));
    scene.override_proxy_response("/questions", ("503 Service Unavailable", r#"{"error":"busy"}"#));
    let notify = scene.start_webhook_notify();
    assert!(scene.collect_notified_event_ids().is_empty());
    notify.stop();
    scene.overrides.lock().unwrap().clear();
    let notify = scene.start_webhook_notify();
    assert_eq!(scene.collect_notified_event_ids(), ["missed-0"]);
    assert!(!notify.read_log().contains("gap"), "{}", notify.read_log());
}

#[test]
fn a_session_is_named_through_a_proxy_that_forwards_only_the_stream() {
    let scene = NotifyFixture::new();
    for path in ["/questions", "/history"] {
        scene.override_proxy_response(path, ("404 Not Found", ""));
    }
    scene.relay.publish(&[agent_event("s", 0, "session.started", json!({"data": {"label": "api"}}))]);
    let _notify = scene.start_notify(&["--format=ntfy"]);
    scene.relay.publish(&[run_failed_event("s", 1)]);
    assert_eq!(respond_to_next_post(&scene.posts, "200 OK").json()["message"], "coder in api failed");
}

#[test]
fn a_dismissed_question_is_not_reported() {
    for (marker, expected) in [("true", &[][..]), ("false", &["s-0"])] {
        let mut scene = NotifyFixture::new();
        scene.save_unsent_question("s");
        // Only the event can show the dismissal.
        scene.override_proxy_response("/questions", ("404 Not Found", ""));
        scene.relay.publish(&[dismissal_event("s", "s-0").capture("full").json_field("relaydismiss", marker).build()]);

        let _notify = scene.start_webhook_notify();
        assert_eq!(scene.collect_notified_event_ids(), expected);
    }
}
