//! A session's state is the same in its row, in a search and in the open session, whatever the page has loaded.
//!
//! The environment variable `STATES_SEED` chooses other random sessions.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{fs, thread};

use serde_json::json;

use super::session_summary::open_on_phone;
use super::{permission_data, question_asked_now, wait_for_element_count};
use crate::support::devtools::Page;
use crate::support::random::{Random, number_from_env};
use crate::support::*;

const ACCEPTS: &str = r#"{"control":{"accepts":["control.pause","control.resume","control.cancel"]}}"#;
const WAITING: &str = "1 question waiting";
/// The page lists 200 sessions at a time.
const SESSIONS: usize = 230;

/// The expected state of each session.
type States = BTreeMap<String, &'static str>;

/// An agent's connection, and that of an operator who sends commands to it.
struct Agent {
    ws: Ws,
    operator: Ws,
    session: String,
    seq: u64,
}

impl Agent {
    fn connect(relay: &Relay, name: &str) -> Self {
        let ws = Ws::connect_with_capabilities(relay, "emitter", name, ACCEPTS);
        Self { ws, operator: Ws::connect_with_role(relay, "consumer", "operator"), session: String::new(), seq: 0 }
    }

    /// Keeps the agent's connection alive until the returned sender is dropped, and closes the operator's. The relay
    /// suspends the claims of an agent that ignores its pings for 90 seconds, and the page then shows it as disconnected.
    fn stay_connected(self) -> Sender<()> {
        let (sender, dropped) = mpsc::channel();
        let mut ws = self.ws;
        thread::spawn(move || {
            while dropped.recv_timeout(Duration::from_secs(5)) == Err(RecvTimeoutError::Timeout) {
                ws.sync_with_ping();
            }
        });
        sender
    }

    fn begin_session(&mut self, name: &str) {
        (self.session, self.seq) = (name.to_owned(), 0);
        self.emit("session.started", "");
    }

    fn next_event(&mut self, kind: &str) -> EventBuilder {
        self.seq += 1;
        question_asked_now(&self.session, self.seq - 1).kind(kind)
    }

    fn emit(&mut self, kind: &str, run: &str) {
        let data = if kind == "attention.requested" { permission_data("May I?") } else { json!({}) };
        let event = self.next_event(kind).string_field("run", run).data(&data.to_string());
        self.ws.send_text(event.build());
    }

    /// Receives a command, and replies with `control.accepted` or `control.rejected`.
    fn reply_to(&mut self, command: &str, reply: &str) {
        self.ws.sync_with_ping();
        self.operator.send_text(command_event(command, &self.session).build());

        let command = self.ws.read_json();
        let reply = self.next_event(reply).string_field("cause", command["id"].as_str().unwrap());
        self.ws.send_text(reply.build());
    }

    /// Publishes a run that ends, and returns the state after it.
    fn random_run(&mut self, random: &mut Random, run: &str) -> &'static str {
        self.emit("run.started", run);
        match random.number_below(12) {
            0 => ["control.pause", "control.resume"].into_iter().for_each(|one| self.reply_to(one, "control.accepted")),
            1 => ["run.started", "run.failed"].into_iter().for_each(|kind| self.emit(kind, &format!("beside {run}"))),
            2 => self.emit("attention.requested", run),
            _ => ["tool.requested", "tool.completed"].into_iter().for_each(|kind| self.emit(kind, run)),
        }

        let end = random.pick(&["run.finished", "run.finished", "run.failed", "run.cancelled"]);
        if end == "run.cancelled" {
            self.reply_to("control.cancel", "control.accepted");
        }
        self.emit(end, run);
        if end == "run.failed" { "failed" } else { "idle" }
    }

    /// Publishes a random session, and returns its state while the agent lives.
    fn random_session(&mut self, random: &mut Random, name: &str) -> &'static str {
        self.begin_session(name);
        let runs = if random.chance_one_in(20) { 30 + random.number_below(30) } else { random.number_below(4) };
        let mut state = "idle";
        for run in 0..runs {
            state = self.random_run(random, &format!("r{run}"));
        }

        let ending = random.number_below(14);
        if ending < 7 {
            self.emit("run.started", "last");
            state = "working";
        }
        match ending {
            0 => ["run.started", "run.finished"].into_iter().for_each(|kind| self.emit(kind, "beside")),
            1 => self.reply_to("control.pause", "control.rejected"),
            2 => self.reply_to("control.cancel", "control.accepted"),
            3 => {
                self.reply_to("control.pause", "control.accepted");
                self.emit("tool.completed", "last");
                state = "paused";
            }
            4 => {
                self.reply_to("control.pause", "control.accepted");
                ["tool.requested", "tool.completed"].into_iter().for_each(|kind| self.emit(kind, "last"));
            }
            5 => {
                self.emit("attention.requested", "last");
                state = WAITING;
            }
            7 => {
                self.emit("tool.requested", "unannounced");
                state = "working";
            }
            8 => {
                self.emit("session.ended", "");
                state = "ended";
            }
            _ => {}
        }

        // The latest event of a session may say nothing about its state.
        if random.chance_one_in(2) {
            self.emit("memory.fact.added", "");
        }
        self.ws.sync_with_ping();
        state
    }
}

/// Waits until the list has exactly these rows.
#[track_caller]
fn wait_for_rows(page: &mut Page, expected: &States) {
    let rows = "[...document.querySelectorAll('#sessions[aria-busy=false] button')]
        .map((row) => `${row.dataset.session} ${row.querySelector('.activity').textContent}`).sort().join()";
    let expected = Vec::from_iter(expected.iter().map(|(name, state)| format!("{name} {state}"))).join(",");
    page.wait_until_true(&expected, &format!("{rows} === '{expected}'"));
}

#[track_caller]
fn check_searches(page: &mut Page, model: &States) {
    for state in ["failed", "working", "paused", "disconnected", "idle", "ended", WAITING] {
        let mut expected = model.clone();
        expected.retain(|_, actual| *actual == state);
        page.fill_input("#find", state);
        wait_for_rows(page, &expected);
    }
    page.fill_input("#find", "");
}

#[track_caller]
fn check_rows(page: &mut Page, model: &States) {
    page.click_element_with_text("#more", "Show more");
    page.resize(1280, 20_000);
    wait_for_rows(page, model);
    page.resize(1280, 800);
}

/// Opens a session of each state.
#[track_caller]
fn check_open_sessions(page: &mut Page, model: &States) {
    for (state, name) in BTreeMap::from_iter(model.iter().rev().map(|(name, state)| (state, name))) {
        page.evaluate_js(&format!(
            "history.pushState({{}}, '', '#session={name}');
             dispatchEvent(new HashChangeEvent('hashchange', {{ oldURL: location.href }}))"
        ));
        page.wait_for_text("#line-title", &format!("{name}{state} ·"));
    }
    page.click_element_with_text("#shut", "✕");
}

fn reload(page: &mut Page) {
    page.reload();
    page.wait_for_text("#link", "live");
}

#[test]
#[ignore = "needs Chromium"]
fn rows_searches_and_open_sessions_agree_with_a_model_before_and_after_a_reload() {
    let mut random = Random::new(number_from_env("STATES_SEED", 1));
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agents = ["survivor", "victim"].map(|name| Agent::connect(&relay, name));
    let mut page = open_on_phone(&relay, "token=sesame");
    page.resize(1280, 800);
    page.wait_for_text("#link", "live");

    let mut model = States::new();
    let mut doomed = Vec::new();
    for number in 0..SESSIONS {
        // The page reads the first half from the history, and follows the second.
        if number == SESSIONS / 2 {
            reload(&mut page);
        }

        let name = format!("s{number:03}");
        let dies = random.chance_one_in(3);
        let state = agents[usize::from(dies)].random_session(&mut random, &name);
        if dies && ["working", "paused"].contains(&state) {
            doomed.push(name.clone());
        }
        model.insert(name, state);
    }
    let [_survivor, victim] = agents.map(Agent::stay_connected);
    check_searches(&mut page, &model);

    let seen = format!("{}.every((name) => Object.values(sessionStorage).join().includes(name))", json!(doomed));
    page.wait_until_true("the page has seen the agent connected", &seen);
    drop(victim);
    model.extend(doomed.into_iter().map(|name| (name, "disconnected")));

    let checks = [check_searches, check_open_sessions, check_rows];
    for check in checks {
        check(&mut page, &model);
    }
    for check in checks {
        reload(&mut page);
        check(&mut page, &model);
    }
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

/// Publishes 300 sessions with this many runs each. The oldest has failed, and one in five is working.
fn publish_sessions(relay: &Relay, runs: u64) -> States {
    let mut model = States::new();
    for number in 0..300 {
        let name = format!("s{number:03}");
        let at = |seq: u64, kind| question_asked_now(&name, seq).kind(kind).string_field("run", &(seq / 2).to_string());
        let mut events =
            Vec::from_iter((0..2 * runs).map(|seq| at(seq, ["run.started", "run.finished"][seq as usize % 2])));

        let state = if number == 0 { "failed" } else { ["idle", "working", "idle", "idle", "idle"][number % 5] };
        if state != "idle" {
            events.pop();
        }
        if state == "failed" {
            events.push(at(2 * runs - 1, "run.failed"));
        }
        relay.publish(&Vec::from_iter(events.iter().map(EventBuilder::build)));
        model.insert(name, state);
    }
    model
}

/// Returns the number of requests for history since the previous call.
fn take_request_count(page: &mut Page) -> u64 {
    page.evaluate_js("requests.splice(0).filter((url) => /history/.test(url)).length").as_u64().unwrap()
}

#[test]
#[ignore = "needs Chromium"]
fn only_a_search_for_a_state_costs_a_request_for_each_session_with_several_runs() {
    for (runs, budget) in [(1, 60), (2, 360)] {
        let relay = Relay::start_default();
        let model = publish_sessions(&relay, runs);
        let mut page = open_on_phone(&relay, "");
        let source =
            "window.requests = []; const load = fetch; fetch = (url, init) => (requests.push(url), load(url, init))";
        page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));

        reload(&mut page);
        wait_for_element_count(&mut page, "#sessions[aria-busy=false] li", 200);
        let requests = take_request_count(&mut page);
        assert!(requests < 90, "{requests} requests for the list");
        page.click_element_with_text("#more", "Show more");

        page.fill_input("#find", "s002");
        wait_for_rows(&mut page, &States::from([("s002".to_owned(), "idle")]));
        let requests = take_request_count(&mut page);
        assert!(requests < 60, "{requests} requests for a name");

        check_searches(&mut page, &model);
        let requests = take_request_count(&mut page);
        assert!(requests < budget, "{requests} requests for the states of sessions with {runs} runs");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_session_that_is_cancelled_after_many_runs_is_idle_after_a_reload() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Agent::connect(&relay, "coder");
    let mut model = States::new();
    for runs in [31, 32, 33, 34, 120] {
        agent.begin_session(&format!("s{runs}"));
        for run in 1..runs {
            ["run.started", "run.finished"].into_iter().for_each(|kind| agent.emit(kind, &run.to_string()));
        }
        agent.emit("run.started", "last");
        agent.reply_to("control.cancel", "control.accepted");
        agent.emit("run.cancelled", "last");
        model.insert(agent.session.clone(), "idle");
    }
    agent.ws.sync_with_ping();

    let mut page = open_on_phone(&relay, "token=sesame");
    wait_for_rows(&mut page, &model);
}

#[test]
#[ignore = "needs Chromium"]
fn a_working_agent_that_dies_is_disconnected_until_it_returns_and_one_without_a_connection_works() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    relay.publish(&[question_asked_now("http", 0).kind("run.started").build()]);
    let mut agent = Agent::connect(&relay, "coder");
    agent.begin_session("s");
    agent.emit("run.started", "a");
    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    wait_for_element_count(&mut page, "#commands button", 3);
    page.wait_until_true("the page has seen the agent", r#"Object.values(sessionStorage).join().includes('"s"')"#);

    drop(agent);
    for _ in ["live", "reloaded"] {
        page.wait_for_text("#line-title", "disconnected");
        page.wait_for_text("#told", "The agent has disconnected, so it cannot receive commands.");
        page.wait_for_text("[data-session=http] .activity", "working");
        reload(&mut page);
    }

    let mut agent = Agent { session: "s".to_owned(), seq: 2, ..Agent::connect(&relay, "coder") };
    agent.emit("tool.requested", "a");
    page.wait_for_text("#line-title", "working");
    wait_for_element_count(&mut page, "#commands button, #told:empty", 4);
}

#[test]
#[ignore = "needs Chromium"]
fn a_scoped_token_shows_an_agent_as_disconnected_only_if_its_roster_has_listed_it() {
    let directory = scratch_directory("roster-token");
    let (file, config) = (directory.join("token"), directory.join("relay.toml"));
    fs::write(&file, "token-for-viewer").unwrap();
    // The roster lists only the session that a filter names.
    let read = "[{ filter = { session = 'listed' } }, { filter = { type = ['session.*', 'run.*', 'control.*'] } }]";
    fs::write(&config, format!("[[auth.token]]\nname = 'viewer'\nfile = {file:?}\nread = {read}\n")).unwrap();
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CONFIG", config.display()));

    let [_unlisted, listed] = ["unlisted", "listed"].map(|name| {
        let mut agent = Agent::connect(&relay, name);
        agent.begin_session(name);
        agent.emit("run.started", "a");
        agent.reply_to("control.pause", "control.accepted");
        agent.ws.sync_with_ping();
        agent
    });
    let mut page = open_on_phone(&relay, "token=token-for-viewer");
    page.resize(1280, 800);
    page.wait_until_true("the page has seen the agent", r#"Object.values(sessionStorage).join().includes('"listed"')"#);

    drop(listed);
    wait_for_rows(&mut page, &States::from([("listed".to_owned(), "disconnected"), ("unlisted".to_owned(), "paused")]));
}
