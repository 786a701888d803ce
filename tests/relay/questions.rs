//! `GET /questions` on one relay: what it lists, whether that can be answered, and what survives a restart.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::cursor::client::{CursorStream, expected_replay};
use crate::support::command_routing::expect_routed;
use crate::support::fake_clock::FakeClock;
use crate::support::*;

const TERMINAL: &str = r#"{"respond_via":["oob"]}"#;
const BACK_TO_SCHEMA_5: &str =
    "DROP TABLE question; DROP TABLE question_state; DROP TABLE spent_call; PRAGMA user_version = 5";

/// How a relay's events reach the next one.
#[derive(Debug, Clone, Copy, PartialEq)]
enum RestartStorage {
    Snapshot,
    History,
    Crash,
}

const RESTARTS: [RestartStorage; 3] = [RestartStorage::Snapshot, RestartStorage::History, RestartStorage::Crash];

/// Starts relays, one after another, on the same files. Their buffers hold two sessions.
struct RelayLauncher {
    directory: PathBuf,
    restart: RestartStorage,
}

impl RelayLauncher {
    fn new(restart: RestartStorage) -> Self {
        Self { directory: scratch_directory("questions"), restart }
    }

    fn start(&self, cores: usize, configure: impl FnOnce(&mut Options)) -> Relay {
        Relay::start(|options| {
            options.token("sesame").env("AEP_CORES", cores).env("AEP_MAX_SESSIONS", 2);
            options.env("AEP_DATA_DIR", self.directory.display());
            match self.restart {
                RestartStorage::Snapshot => options.env("AEP_SNAPSHOT", self.directory.join("snapshot").display()),
                RestartStorage::History | RestartStorage::Crash => options.env("AEP_HISTORY", "on"),
            };
            configure(options);
        })
    }

    fn stop(&self, mut relay: Relay) {
        match self.restart {
            RestartStorage::Crash => relay.kill(),
            RestartStorage::Snapshot | RestartStorage::History => assert!(relay.terminate().success()),
        }
    }

    fn open_history_database(&self) -> rusqlite::Connection {
        rusqlite::Connection::open(self.directory.join("history.db")).unwrap()
    }
}

fn start_relay_with_cores(cores: usize) -> Relay {
    Relay::start(|options| _ = options.token("sesame").env("AEP_CORES", cores))
}

/// Builds a question whose id is its session's name.
fn question_event(session: &str) -> EventBuilder {
    event(session, 1).kind("attention.requested").id(session)
}

fn question_outcome_event(kind: &str, session: &str) -> EventBuilder {
    event(session, 2).kind(kind).string_field("subject", session)
}

#[track_caller]
fn fetch_page(relay: &Relay, parameters: &[(&str, &str)]) -> Value {
    let response = relay.get(&path_with_query("/questions", parameters));
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

/// Returns the items of all pages.
#[track_caller]
fn fetch_all_questions(relay: &Relay, parameters: &[(&str, &str)]) -> Vec<Value> {
    let mut items = Vec::new();
    let mut before = Some(String::new());
    while let Some(token) = before {
        let page = fetch_page(relay, &[parameters, &[("before", &token)]].concat());
        items.extend(page["questions"].as_array().unwrap().iter().cloned());
        before = page["next"].as_str().map(str::to_owned);
    }
    items
}

#[track_caller]
fn question_ids(relay: &Relay, parameters: &[(&str, &str)]) -> Vec<String> {
    fetch_all_questions(relay, parameters).iter().map(|item| item["event"]["id"].as_str().unwrap().to_owned()).collect()
}

/// Returns why a session's question cannot be answered, or "".
#[track_caller]
fn unanswerable_reason(relay: &Relay, session: &str) -> String {
    let item = &fetch_all_questions(relay, &[("session", session)])[0];
    assert_eq!(item["answerable"], item["reason"].is_null());
    item["reason"].as_str().unwrap_or_default().to_owned()
}

fn publish_one_by_one(relay: &Relay, events: &[EventBuilder]) {
    events.iter().for_each(|event| relay.publish(&[event.build()]));
}

fn connect_agent_with_question(relay: &Relay, session: &str) -> Ws {
    let mut agent = Ws::connect_with_role(relay, "emitter", session);
    agent.send_text(question_event(session).build());
    agent.sync_with_ping();
    agent
}

#[test]
fn questions_outlive_the_eviction_of_their_sessions() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CORES", 4).env("AEP_MAX_SESSIONS", 500));
    let sessions: Vec<String> = (0..5000).map(|number| format!("session-{number}")).collect();
    for (number, hundred) in sessions.chunks(100).enumerate() {
        let mut events: Vec<String> = hundred.iter().map(|session| question_event(session).build()).collect();
        events.extend(
            hundred.iter().skip(1).map(|session| question_outcome_event("attention.resolved", session).build()),
        );
        relay.publish(&events);
        assert_eq!(question_ids(&relay, &[]).len(), number + 1);
    }
    let waiting: Vec<String> = sessions.iter().step_by(100).rev().cloned().collect();
    assert_eq!(question_ids(&relay, &[]), waiting);
    assert_eq!(question_ids(&relay, &[("limit", "7")]), waiting);
    assert_eq!(relay.healthz_counter("sessions"), 500);
    assert_eq!(fetch_page(&relay, &[]).get("incomplete"), None);
    publish_one_by_one(
        &relay,
        &[event("session-0", 0).epoch(1), question_outcome_event("attention.answered", "session-100")],
    );
    assert_eq!(question_ids(&relay, &[]), waiting[..48]);
}

#[test]
fn a_search_through_thousands_of_questions_finds_every_match() {
    let relay = start_relay_with_cores(1);
    let agent_of = |number: usize| if number.is_multiple_of(1500) { "rare" } else { "common" };
    let events: Vec<String> =
        (0..4000).map(|number| question_event(&format!("s{number}")).agent(agent_of(number)).build()).collect();
    relay.publish(&events);
    assert_eq!(question_ids(&relay, &[("filter", r#"{"agent":"rare"}"#)]), ["s3000", "s1500", "s0"]);
    assert_eq!(question_ids(&relay, &[("limit", "1000")]).len(), 4000);
}

#[test]
fn parameters_select_questions_and_lower_their_capture_level() {
    let relay = start_relay_with_cores(3);
    let secret = question_event("a").capture("full").data(r#"{"kind":"permission","prompt":"secret"}"#);
    publish_one_by_one(&relay, &[secret.clone(), question_event("b").string_field("time", "2026-03-02T00:00:00Z")]);
    assert_eq!(fetch_all_questions(&relay, &[("session", "a")])[0]["event"], secret.build().parse::<Value>().unwrap());
    assert!(!fetch_page(&relay, &[("capture", "metadata")]).to_string().contains("secret"));
    assert_eq!(question_ids(&relay, &[("filter", r#"{"session":"b"}"#)]), ["b"]);
    assert_eq!(question_ids(&relay, &[("since", "2026-03-01T13:00:00Z")]), ["b"]);
    assert_eq!(question_ids(&relay, &[("until", "2026-03-01T13:00:00Z")]), ["a"]);
    assert_eq!(question_ids(&relay, &[("limit", "0")]), [""; 0]);
    for invalid in ["limit=x", "before=x", "before=1-1", "since=x"] {
        relay.get(&format!("/questions?{invalid}")).expect_error(400, "bad-request");
    }
    relay.get("/questions?filter=x").expect_error(400, "invalid-filter");
    assert_eq!(relay.get("/events").json()["capabilities"]["experimental"]["questions"]["endpoint"], "/questions");
}

#[test]
fn a_stream_from_the_first_pages_cursor_has_every_later_change() {
    let relay = start_relay_with_cores(4);
    publish_one_by_one(&relay, &[question_event("a"), question_event("b")]);
    let first = fetch_page(&relay, &[("limit", "1")]);
    let later =
        [question_outcome_event("attention.resolved", "a").build(), event("a", 3).kind("attention.requested").build()];
    relay.publish(&later);
    assert_eq!(fetch_page(&relay, &[("before", first["next"].as_str().unwrap())])["questions"], json!([]));
    assert_eq!(
        CursorStream::resume(&relay, "{}", first["cursor"].as_str().unwrap()).read_replay(),
        expected_replay(&[], &later)
    );
}

#[test]
fn unanswerable_reason_matches_the_error_that_an_answer_would_get() {
    let relay = start_relay_with_cores(3);
    publish_one_by_one(&relay, &[question_event("posted"), question_event("local").data(TERMINAL)]);
    let _agent = connect_agent_with_question(&relay, "connected");
    let mut deaf =
        Ws::connect_with_capabilities(&relay, "emitter", "deaf", r#"{"control":{"accepts":["control.cancel"]}}"#);
    deaf.send_text(question_event("deaf").build());
    deaf.sync_with_ping();
    let reasons = ["posted", "local", "connected", "deaf"].map(|session| unanswerable_reason(&relay, session));
    assert_eq!(reasons, ["no-route", "terminal", "", "unsupported"]);
    deaf.send_text(event("connected", 2).build());
    deaf.sync_with_ping();
    assert_eq!(unanswerable_reason(&relay, "connected"), "ambiguous");

    let without_token = Relay::start_default();
    let _agent = connect_agent_with_question(&without_token, "connected");
    assert_eq!(unanswerable_reason(&without_token, "connected"), "unauthorized");
}

#[test]
fn a_request_that_arrives_after_a_later_epoch_is_not_listed() {
    let relay = start_relay_with_cores(2);
    publish_one_by_one(&relay, &[event("s", 0).epoch(1), question_event("s"), question_event("other")]);
    assert_eq!(question_ids(&relay, &[]), ["other"]);
}

#[test]
fn metrics_follow_the_questions_and_their_expiry_without_a_request() {
    let relay = start_relay_with_cores(2);
    let now = SystemTime::now();
    let time = |at: SystemTime| humantime::format_rfc3339_millis(at).to_string();
    let gauges = || (relay.metric_sum("open_questions", ""), relay.metric_sum("oldest_question_seconds", "") / 3600);
    let expires_at = now + Duration::from_secs(1);
    let expiry = json!({"expires_at": time(expires_at)}).to_string();
    let hours_ago = |hours: u64| time(now - Duration::from_secs(hours * 3600));
    publish_one_by_one(
        &relay,
        &[
            question_event("a").string_field("time", &hours_ago(5)).data(&expiry),
            question_event("b").string_field("time", &hours_ago(2)),
        ],
    );
    // Each core updates its own gauges, so they can have these values before they include the first question.
    wait_until("only the question without an expiry counts", || SystemTime::now() > expires_at && gauges() == (1, 2));
    assert_eq!(question_ids(&relay, &[]), ["b"]);
    publish_one_by_one(&relay, &[question_outcome_event("attention.answered", "b")]);
    wait_until("no question counts", || gauges() == (0, 0));
}

#[test]
fn open_and_terminal_questions_survive_a_restart_with_another_core_count() {
    for restart in RESTARTS {
        let site = RelayLauncher::new(restart);
        let mut relay = site.start(3, |_| {});
        let moved = |session| question_outcome_event("attention.timeout", session).data(TERMINAL);
        let announcement = event("announced", 3).kind("attention.requested").data(TERMINAL);
        let sessions = ["open", "answered", "restarted", "moved", "continued", "announced", "erased"];
        publish_one_by_one(&relay, &sessions.map(question_event));
        publish_one_by_one(&relay, &[moved("moved"), moved("continued"), moved("announced"), announcement]);
        publish_one_by_one(&relay, &[event("open", 2).kind("tool.requested"), event("restarted", 0).epoch(1)]);
        publish_one_by_one(
            &relay,
            &[question_outcome_event("attention.answered", "answered"), event("continued", 3).kind("tool.requested")],
        );
        assert_eq!(relay.request("DELETE", "/history?session=erased", &[], b"").json()["erased"], true);
        assert_eq!(question_ids(&relay, &[]), ["announced", "moved", "open"]);
        let before = fetch_all_questions(&relay, &[]);
        for cores in [5, 1] {
            site.stop(relay);
            relay = site.start(cores, |_| {});
            assert_eq!(fetch_all_questions(&relay, &[]), before, "{restart:?}");
            wait_until("the metric counts them", || relay.metric_sum("open_questions", "") == 3);
        }
        publish_one_by_one(&relay, &[event("moved", 3).kind("tool.completed"), event("open", 0).epoch(1)]);
        assert_eq!(question_ids(&relay, &[]), ["announced"]);
    }
}

#[test]
fn a_waiting_agent_that_reconnects_after_a_restart_can_be_answered() {
    for restart in RESTARTS {
        let site = RelayLauncher::new(restart);
        let relay = site.start(3, |_| {});
        let _connected = connect_agent_with_question(&relay, "socket");
        // This agent takes commands on its WebSocket, but posts its question.
        let mut poster = Ws::connect_with_role(&relay, "emitter", "posted");
        poster.send_text(event("posted", 0).build());
        poster.sync_with_ping();
        publish_one_by_one(&relay, &[question_event("posted")]);
        if restart == RestartStorage::Crash {
            let claimed =
                || site.open_history_database().query_row("SELECT count(client) FROM question", [], |row| row.get(0));
            wait_until("the claims are stored", || claimed() == Ok(2));
        }
        site.stop(relay);
        let relay = site.start(2, |_| {});
        let _stranger = Ws::connect_with_role(&relay, "emitter", "stranger");
        let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
        for session in ["socket", "posted"] {
            assert_eq!(unanswerable_reason(&relay, session), "no-route");
            let mut agent = Ws::connect_with_role(&relay, "emitter", session);
            wait_until("the question can be answered", || unanswerable_reason(&relay, session).is_empty());
            expect_routed(&mut sender, session, &mut agent);
        }
    }
}

#[test]
#[ignore = "needs other programs"]
fn an_agent_regains_its_claim_after_hours_but_its_question_expires_with_the_history_age() {
    let site = RelayLauncher::new(RestartStorage::History);
    let clock = FakeClock::new();
    let configure = |options: &mut Options| {
        clock.apply_to_relay_options(options).env("AEP_HISTORY_AGE", "1d").override_timeout_ms("CLOCK_CONFIRMATION", 0);
    };
    let relay = site.start(2, configure);
    drop(connect_agent_with_question(&relay, "s"));
    wait_until("the agent is gone", || unanswerable_reason(&relay, "s") == "no-route");
    clock.set_offset_seconds(5 * 3600);
    let _agent = Ws::connect_with_role(&relay, "emitter", "s");
    wait_until("the question can be answered", || unanswerable_reason(&relay, "s").is_empty());
    publish_one_by_one(&relay, &[question_event("later")]);
    clock.set_offset_seconds(26 * 3600);
    wait_until("the older question has expired", || question_ids(&relay, &[]) == ["later"]);
    site.stop(relay);
    let relay = site.start(2, configure);
    assert_eq!(question_ids(&relay, &[]), ["later"]);
}

#[test]
fn a_question_table_overflow_is_reported_also_after_a_restart() {
    for restart in RESTARTS {
        let site = RelayLauncher::new(restart);
        let small = |options: &mut Options| _ = options.env("AEP_MAX_BODY", "256KiB").env("AEP_BUFFER_BYTES", "4MiB");
        let relay = site.start(1, small);
        let large = question_event("large").capture("full").data(&json!({"prompt": "x".repeat(100_000)}).to_string());
        publish_one_by_one(&relay, &[large]);
        let listed = fetch_page(&relay, &[]);
        assert_eq!((&listed["questions"][0]["truncated"], listed.get("incomplete")), (&json!(true), None));
        assert!(listed.to_string().len() < 1000);
        relay.publish(&(0..100).map(|number| question_event(&format!("s{number}")).build()).collect::<Vec<_>>());
        let kept = question_ids(&relay, &[]);
        assert_eq!((&*kept[0], &fetch_page(&relay, &[])["incomplete"]), ("s99", &json!(true)));
        wait_until("the loss is counted", || relay.metric_sum("questions_dropped", "") as usize == 101 - kept.len());
        site.stop(relay);
        let relay = site.start(1, small);
        assert_eq!(
            (question_ids(&relay, &[]), &fetch_page(&relay, &[])["incomplete"]),
            (kept, &json!(true)),
            "{restart:?}"
        );
    }
}

#[test]
fn questions_are_recovered_from_a_history_written_before_the_question_list_existed() {
    let site = RelayLauncher::new(RestartStorage::History);
    let relay = site.start(2, |_| {});
    publish_one_by_one(
        &relay,
        &[
            question_event("open"),
            question_event("closed"),
            question_outcome_event("attention.resolved", "closed"),
            question_event("moved"),
        ],
    );
    publish_one_by_one(&relay, &[question_outcome_event("attention.timeout", "moved").agent("codex")]);
    let before = fetch_all_questions(&relay, &[]);
    site.stop(relay);
    site.open_history_database().execute_batch(BACK_TO_SCHEMA_5).unwrap();
    for _restart in 0..2 {
        let relay = site.start(3, |_| {});
        assert_eq!((fetch_all_questions(&relay, &[]), before.len()), (before.clone(), 2));
        let rows = || site.open_history_database().query_row("SELECT count(*) FROM question", [], |row| row.get(0));
        wait_until("only the open questions have a row", || rows() == Ok(2));
        site.stop(relay);
    }
}

#[test]
fn questions_are_recovered_from_a_snapshot_written_before_the_question_list_existed() {
    let site = RelayLauncher::new(RestartStorage::Snapshot);
    let open = question_event("open").build();
    let closed =
        [question_event("closed").build(), question_outcome_event("attention.resolved", "closed").build()].join("\n");
    let sessions = format!("{{\"session\":\"open\"}}\n{open}\n\n{{\"session\":\"closed\"}}\n{closed}\n\n");
    let content = format!("{{\"aep-relay-snapshot\":1}}\n{sessions}");
    let sum = crc32fast::hash(content.as_bytes());
    let last_line = format!("{{\"sessions\":2,\"events\":3,\"crc32\":\"{sum:08x}\"}}\n");
    fs::write(site.directory.join("snapshot"), content + &last_line).unwrap();
    assert_eq!(question_ids(&site.start(2, |_| {}), &[]), ["open"]);
}

#[test]
fn further_sockets_of_an_agent_do_not_take_its_restored_claim() {
    let relay = start_relay_with_cores(3);
    drop(connect_agent_with_question(&relay, "s"));
    wait_until("the agent is gone", || unanswerable_reason(&relay, "s") == "no-route");
    let mut agent = Ws::connect_with_role(&relay, "emitter", "s");
    wait_until("the claim is restored", || unanswerable_reason(&relay, "s").is_empty());
    Ws::connect_with_role(&relay, "emitter", "s").close();
    wait_until("the second socket is gone", || relay.healthz_counter("connections") == 1);
    let mut third = Ws::connect_with_role(&relay, "emitter", "s");
    third.sync_with_ping();
    expect_routed(&mut Ws::connect_with_role(&relay, "consumer", "page"), "s", &mut agent);
}

/// Asks a question in the session `s` that names no call, and moves it to the terminal.
fn ask_and_move_to_terminal(relay: &Relay, seq: u64, id: &str) {
    let timeout = event("s", seq + 1).kind("attention.timeout").string_field("subject", id).agent("codex");
    publish_one_by_one(relay, &[event("s", seq).kind("attention.requested").id(id), timeout]);
}

/// Lets a call close the first of two moved questions.
fn close_first_of_two_questions(relay: &Relay) {
    ask_and_move_to_terminal(relay, 1, "first");
    ask_and_move_to_terminal(relay, 3, "second");
    publish_one_by_one(relay, &[event("s", 5).kind("tool.requested").id("call")]);
    assert_eq!(question_ids(relay, &[]), ["second"]);
}

#[test]
fn a_tool_call_that_closed_one_terminal_question_closes_no_other_after_a_restart() {
    for restart in RESTARTS {
        let site = RelayLauncher::new(restart);
        let relay = site.start(2, |_| {});
        close_first_of_two_questions(&relay);
        site.stop(relay);
        let relay = site.start(2, |_| {});
        assert_eq!(question_ids(&relay, &[]), ["second"], "{restart:?}");
        publish_one_by_one(&relay, &[event("s", 6).kind("tool.completed").string_field("cause", "call")]);
        assert_eq!(question_ids(&relay, &[]), ["second"], "{restart:?}");
        publish_one_by_one(&relay, &[event("s", 7).kind("tool.requested")]);
        assert_eq!(question_ids(&relay, &[]), [""; 0]);
    }
}

#[test]
fn the_result_of_a_call_that_closed_a_question_closes_no_later_one_after_a_restart() {
    let site = RelayLauncher::new(RestartStorage::History);
    let relay = site.start(2, |_| {});
    close_first_of_two_questions(&relay);
    ask_and_move_to_terminal(&relay, 6, "third");
    publish_one_by_one(&relay, &[event("s", 8).kind("tool.completed").string_field("cause", "call")]);
    publish_one_by_one(&relay, &[event("s", 9).kind("attention.resolved").string_field("subject", "second")]);
    site.stop(relay);
    assert_eq!(question_ids(&site.start(2, |_| {}), &[]), ["third"]);
}

#[test]
fn the_result_of_a_call_that_closed_the_only_question_closes_no_new_one_after_a_restart() {
    let site = RelayLauncher::new(RestartStorage::History);
    let relay = site.start(2, |_| {});
    ask_and_move_to_terminal(&relay, 1, "first");
    publish_one_by_one(&relay, &[event("s", 3).kind("tool.requested").id("call")]);
    site.stop(relay);
    let relay = site.start(3, |_| {});
    ask_and_move_to_terminal(&relay, 4, "second");
    publish_one_by_one(&relay, &[event("s", 6).kind("tool.completed").string_field("cause", "call")]);
    assert_eq!(question_ids(&relay, &[]), ["second"]);
}

#[test]
fn a_terminal_question_closed_by_a_tool_call_stays_closed_if_the_closure_was_not_stored() {
    for cause in ["upgrade", "import", "failed write"] {
        let site =
            RelayLauncher::new(if cause == "import" { RestartStorage::Snapshot } else { RestartStorage::History });
        let relay = site.start(2, |_| {});
        if cause == "failed write" {
            let refusal = "CREATE TRIGGER refusal BEFORE DELETE ON question BEGIN SELECT RAISE(ABORT, 'refused'); END";
            site.open_history_database().execute_batch(refusal).unwrap();
        }
        close_first_of_two_questions(&relay);
        site.stop(relay);
        match cause {
            "upgrade" => site.open_history_database().execute_batch(BACK_TO_SCHEMA_5).unwrap(),
            "failed write" => site.open_history_database().execute_batch("DROP TRIGGER refusal").unwrap(),
            _ => {}
        }
        for start in 0..3 {
            let relay = site.start(2, |options| _ = options.env("AEP_HISTORY", "on"));
            assert_eq!(question_ids(&relay, &[]), ["second"], "{cause}, start {start}");
            site.stop(relay);
        }
    }
}

#[test]
fn a_history_that_imports_a_snapshot_reports_the_questions_that_its_table_had_dropped() {
    let site = RelayLauncher::new(RestartStorage::Snapshot);
    let relay = site.start(1, |options| _ = options.env("AEP_BUFFER", 200));
    relay.publish(&Vec::from_iter((0..201).map(|seq| event("s", seq).kind("attention.requested").build())));
    site.stop(relay);
    let relay = site.start(1, |options| _ = options.env("AEP_HISTORY", "on"));
    assert_eq!((question_ids(&relay, &[]).len(), &fetch_page(&relay, &[])["incomplete"]), (200, &json!(true)));
}

#[test]
fn a_history_that_imports_a_snapshot_keeps_the_questions_whose_events_were_evicted() {
    for is_history_in_use in [false, true] {
        let site = RelayLauncher::new(RestartStorage::Snapshot);
        let with_history = |options: &mut Options| _ = options.env("AEP_HISTORY", "on");
        if is_history_in_use {
            let relay = site.start(2, with_history);
            publish_one_by_one(&relay, &[event("earlier", 0)]);
            site.stop(relay);
        }

        let relay = site.start(2, |options| _ = options.env("AEP_BUFFER", 2));
        let moved = |session| question_outcome_event("attention.timeout", session).data(TERMINAL);
        publish_one_by_one(&relay, &["evicted", "moved", "dismissed"].map(question_event));
        publish_one_by_one(&relay, &[moved("moved"), dismissal_event("dismissed", "dismissed")]);
        publish_one_by_one(&relay, &[question_event("half"), moved("half"), event("half", 3).kind("progress.step")]);
        publish_one_by_one(&relay, &[question_event("trimmed")]);
        relay.publish(&numbered_events("trimmed", 2..9));
        assert_eq!(question_ids(&relay, &[]), ["trimmed", "half", "moved", "evicted"]);
        let before = fetch_all_questions(&relay, &[]);
        site.stop(relay);

        for cores in [3, 1] {
            let relay = site.start(cores, with_history);
            assert_eq!(fetch_all_questions(&relay, &[]), before);
            assert_eq!(fetch_page(&relay, &[]).get("incomplete"), None);
            let resumed = Sse::replay(&relay, &[("from", r#"[{"session":"trimmed","epoch":0,"seq":1}]"#)]);
            assert!(format!("{resumed:?}").contains("replay-exhausted"), "{resumed:?}");
            assert_eq!(relay.get("/history?session=evicted").json()["last"]["seq"], 1);
            site.stop(relay);
        }
    }
}

#[test]
fn importing_a_snapshot_does_not_reopen_an_expired_question_that_lacks_its_payload() {
    let site = RelayLauncher::new(RestartStorage::Snapshot);
    let relay = site.start(1, |options| _ = options.env("AEP_BUFFER", 2).env("AEP_BUFFER_BYTES", "64MiB"));
    for (session, year) in [("expired", 2020), ("open", 2099)] {
        let data = json!({"prompt": "x".repeat(300_000), "expires_at": format!("{year}-01-01T00:00:00Z")});
        publish_one_by_one(&relay, &[question_event(session).data(&data.to_string())]);
        relay.publish(&numbered_events(session, 2..9));
    }
    site.stop(relay);

    let relay = site.start(1, |options| _ = options.env("AEP_HISTORY", "on"));
    assert_eq!(question_ids(&relay, &[]), ["open"]);
}

fn large_question_event(session: &str) -> EventBuilder {
    question_event(session).data(&json!({"prompt": "x".repeat(8000)}).to_string())
}

#[test]
fn a_full_table_drops_the_questions_of_crashed_agents_before_that_of_a_connected_one() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CORES", 1).env("AEP_MEMORY", "768MiB"));
    let agent = connect_agent_with_question(&relay, "waiting");
    for number in 0..500 {
        let session = format!("crashed-{number}");
        let mut crashed = Ws::connect_with_role(&relay, "emitter", &session);
        crashed.send_text(large_question_event(&session).build());
        crashed.sync_with_ping();
    }
    assert_eq!(question_ids(&relay, &[("session", "crashed-0")]), [""; 0]);
    assert_eq!(unanswerable_reason(&relay, "waiting"), "");

    // An agent that has only just disconnected may return, so its question is not the next to be dropped.
    drop(agent);
    wait_until("the agent is gone", || unanswerable_reason(&relay, "waiting") == "no-route");
    let posted = Vec::from_iter((0..500).map(|number| large_question_event(&format!("posted-{number}"))));
    publish_one_by_one(&relay, &posted[..10]);
    assert_eq!(question_ids(&relay, &[("session", "waiting")]), ["waiting"]);
    publish_one_by_one(&relay, &posted[10..]);
    assert_eq!(question_ids(&relay, &[("session", "waiting")]), [""; 0]);
}

/// Publishes to another session until the history's size limit has removed the events of `session`.
fn fill_history_until_removed(relay: &Relay, session: &str) {
    let data = json!({"text": "x".repeat(100_000)}).to_string();
    let mut seqs = 0..;
    wait_until("the session's events are removed", || {
        publish_one_by_one(relay, &[event("filler", seqs.next().unwrap()).data(&data)]);
        relay.get(&format!("/history?session={session}")).json()["events"] == json!([])
    });
}

#[test]
fn a_question_outlives_the_history_size_limit_and_a_restart_reports_its_loss() {
    for (restart, is_closed) in
        [(RestartStorage::History, false), (RestartStorage::Crash, false), (RestartStorage::History, true)]
    {
        let site = RelayLauncher::new(restart);
        let small = |options: &mut Options| _ = options.env("AEP_HISTORY_BYTES", "1MiB");
        let mut relay = site.start(2, small);
        publish_one_by_one(&relay, &[question_event("posted")]);
        let mut agent = connect_agent_with_question(&relay, "waiting");
        fill_history_until_removed(&relay, "waiting");
        assert_eq!(question_ids(&relay, &[]), ["waiting", "posted"]);
        assert_eq!(fetch_page(&relay, &[]).get("incomplete"), None);
        expect_routed(&mut Ws::connect_with_role(&relay, "consumer", "page"), "waiting", &mut agent);

        if is_closed {
            publish_one_by_one(&relay, &[dismissal_event("posted", "posted")]);
            assert_eq!(relay.request("DELETE", "/history?session=waiting", &[], b"").status, 200);
            assert_eq!(question_ids(&relay, &[]), [""; 0]);
        }
        drop(agent);

        for marker in ["first", "second"] {
            site.stop(relay);
            relay = site.start(2, small);
            publish_one_by_one(&relay, &[event(marker, 0)]);
            fill_history_until_removed(&relay, marker);
            assert_eq!(fetch_page(&relay, &[])["incomplete"] == true, !is_closed, "{restart:?}, {marker} restart");
        }
    }
}

#[test]
fn a_request_that_is_repeated_after_the_size_limit_has_removed_it_survives_a_restart() {
    let site = RelayLauncher::new(RestartStorage::History);
    let small = |options: &mut Options| _ = options.env("AEP_HISTORY_BYTES", "1MiB");
    let relay = site.start(2, small);
    publish_one_by_one(&relay, &[question_event("s")]);
    fill_history_until_removed(&relay, "s");

    publish_one_by_one(&relay, &[question_event("s")]);
    assert_eq!(question_ids(&relay, &[]), ["s"]);

    site.stop(relay);
    let relay = site.start(2, small);
    assert_eq!(question_ids(&relay, &[]), ["s"]);
    assert_eq!(fetch_page(&relay, &[]).get("incomplete"), None);
}

#[test]
#[ignore = "needs other programs"]
fn the_age_limit_ends_a_question_whose_request_the_size_limit_has_removed() {
    let clock = FakeClock::new();
    let relay = RelayLauncher::new(RestartStorage::History).start(1, |options| {
        clock.apply_to_relay_options(options).env("AEP_HISTORY_AGE", "1d").env("AEP_HISTORY_BYTES", "1MiB");
        options.override_timeout_ms("CLOCK_CONFIRMATION", 0);
    });
    publish_one_by_one(&relay, &[question_event("old")]);
    fill_history_until_removed(&relay, "old");

    // From here on, the history has no event that the age limit could remove.
    clock.set_offset_seconds(20 * 3600);
    publish_one_by_one(&relay, &[event("clock", 0), question_event("young")]);
    fill_history_until_removed(&relay, "young");
    assert_eq!(question_ids(&relay, &[]), ["young", "old"]);

    clock.set_offset_seconds(26 * 3600);
    publish_one_by_one(&relay, &[question_event("new")]);
    wait_until("the oldest question has ended", || question_ids(&relay, &[]) == ["new", "young"]);
    assert_eq!(fetch_page(&relay, &[]).get("incomplete"), None);
}

#[test]
fn a_dismissal_survives_restarts_and_neither_reaches_the_agent_nor_takes_a_position() {
    for restart in RESTARTS {
        let site = RelayLauncher::new(restart);
        let relay = site.start(2, |options| _ = options.env("AEP_VALIDATE", "strict"));
        if restart == RestartStorage::Crash {
            // The next start must find the dismissal among the events.
            let refusal = "CREATE TRIGGER refusal BEFORE DELETE ON question BEGIN SELECT RAISE(ABORT, 'refused'); END";
            site.open_history_database().execute_batch(refusal).unwrap();
        }
        publish_one_by_one(&relay, &[event("late", 5), dismissal_event("late", "late"), question_event("late")]);
        let mut agent = connect_agent_with_question(&relay, "s");
        let plain = dismissal_event("s", "s").without_field("relaydismiss");
        publish_one_by_one(&relay, &[plain, dismissal_event("s", "other").epoch(9), dismissal_event("late", "s")]);
        assert_eq!(question_ids(&relay, &[]), ["s", "late"]);

        publish_one_by_one(&relay, &[dismissal_event("s", "s")]);
        assert_eq!(question_ids(&relay, &[]), ["late"]);
        assert_eq!(relay.get("/history?session=s").json()["last"], json!({"epoch": 0, "seq": 1}));
        // The agent's next message is this command.
        expect_routed(&mut Ws::connect_with_role(&relay, "consumer", "page"), "s", &mut agent);
        drop(agent);

        site.stop(relay);
        let relay = site.start(3, |_| {});
        publish_one_by_one(&relay, &[question_event("s")]);
        assert_eq!(question_ids(&relay, &[]), ["late"], "{restart:?}");
    }
}

#[test]
fn the_answerable_gauges_count_only_the_questions_that_a_connected_agent_takes_answers_for() {
    let relay = start_relay_with_cores(1);
    let gauges = || {
        let hours = relay.metric_sum("oldest_answerable_question_seconds", "") / 3600;
        (relay.metric_sum("open_questions", ""), relay.metric_sum("answerable_questions", ""), hours)
    };
    let asked_hours_ago = |session, hours: u64| {
        let time = humantime::format_rfc3339_millis(SystemTime::now() - Duration::from_secs(hours * 3600));
        question_event(session).string_field("time", &time.to_string())
    };
    publish_one_by_one(&relay, &[asked_hours_ago("abandoned", 9)]);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
    agent.send_text(asked_hours_ago("terminal", 5).data(TERMINAL).build());
    agent.send_text(asked_hours_ago("waiting", 2).build());
    wait_until("one question is answerable", || gauges() == (3, 1, 2));

    drop(agent);
    wait_until("none is answerable", || gauges() == (3, 0, 0));
    let _returned = Ws::connect_with_role(&relay, "emitter", "coder");
    wait_until("it is answerable again", || gauges() == (3, 1, 2));
}
