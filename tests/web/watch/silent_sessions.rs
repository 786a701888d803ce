//! The state of a session whose agent stopped without closing its questions and runs, or whose subagent has ended.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, permission_data, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);
const STATES: &str = "Object.fromEntries([...document.querySelectorAll('#sessions button')]
    .map((row) => [row.dataset.session, row.querySelector('.activity').textContent]))";

/// Returns the events of a session that asked a question during a subagent's run, `hours` ago.
fn session_with_old_question(session: &str, hours: u32, data: &Value) -> Vec<String> {
    let time = humantime::format_rfc3339(SystemTime::now() - hours * HOUR).to_string();
    let at = |seq, kind| event(session, seq).kind(kind).string_field("time", &time).string_field("run", "r");
    vec![
        at(0, "run.started").build(),
        at(1, "delegation.subagent.started").build(),
        at(2, "attention.requested").data(&data.to_string()).build(),
    ]
}

#[test]
#[ignore = "needs Chromium"]
fn the_end_of_a_run_leaves_the_state_of_an_overlapping_run_unchanged() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let now = humantime::format_rfc3339(SystemTime::now()).to_string();
    let start = "run.started";
    let finish = "run.finished";
    let fail = "run.failed";
    let spawn = "delegation.subagent.started";
    let join = "delegation.subagent.stopped";
    let begun = [(start, "main"), (spawn, "sub"), (start, "sub")];
    let done = [&begun[..], &[(finish, "sub"), (join, "sub")]].concat();
    let both = [(start, "a"), (start, "b")];
    let cases: [(&[_], &[_], _); 12] = [
        (&both, &[(finish, "a")], "working"),
        (&both, &[(fail, "b")], "working"),
        (&both, &[(finish, "b"), (finish, "a")], "idle"),
        (&both, &[(finish, "")], "idle"),
        (&done, &[], "working"),
        (&done, &[(finish, "main")], "idle"),
        (&done, &[(start, "again"), (fail, "again")], "working"),
        (&done, &[(start, "again"), (join, "again"), (finish, "main")], "idle"),
        (&begun, &[(fail, "sub")], "working"),
        (&begun, &[(finish, "main"), (fail, "sub")], "idle"),
        (&begun, &[(fail, "main"), (finish, "sub"), (join, "sub")], "failed"),
        // These subagents have no run of their own, and further input repeats the main run's start.
        (&[], &[(start, "main"), (spawn, "main"), (start, "main"), (join, "main"), (finish, "main")], "idle"),
    ];
    let mut expected = json!({});
    for (number, (first, rest, state)) in cases.into_iter().enumerate() {
        let session = format!("case {number}");
        relay.publish(&Vec::from_iter(first.iter().chain(rest).zip(0..).map(|((kind, run), seq)| {
            event(&session, seq)
                .kind(kind)
                .string_field("time", &now)
                .string_field("run", run)
                .string_field("subject", "helper")
                .build()
        })));
        expected[session] = json!(state);
    }

    // A hook may report the end of an interrupted run late, or never.
    for (session, ended, state) in [("late", "a", "working"), ("never", "b", "idle")] {
        relay.publish(&Vec::from_iter(both.iter().chain(&[(finish, ended)]).zip(0..).map(|((kind, run), seq)| {
            event(session, seq).agent("codex").kind(kind).string_field("time", &now).string_field("run", run).build()
        })));
        expected[session] = json!(state);
    }

    let mut page = Page::open(&program, &relay, "about:blank");
    page.resize(1280, 1200);
    page.navigate_to(&format!("http://{}/", relay.address()));
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    assert_eq!(page.evaluate_js(STATES), expected);

    page.click_element_with_text("[data-session='case 1']", "working");
    wait_for_element_count(&mut page, "#spans .run.open", 1);
}

#[test]
#[ignore = "needs Chromium"]
fn a_silent_session_is_no_longer_shown_as_waiting_unless_its_question_is_answerable() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let in_terminal = json!({"prompt": "May I, at the desk?", "respond_via": ["oob"]});
    let mut held = permission_data("May I, later?");
    held["expires_at"] = json!(humantime::format_rfc3339(SystemTime::now() + HOUR).to_string());
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    session_with_old_question("connected", 480, &permission_data("May I?"))
        .into_iter()
        .for_each(|event| agent.send_text(event));
    agent.sync_with_ping();
    for (session, hours, data) in [
        ("closed terminal", 13, &in_terminal),
        ("killed", 480, &permission_data("May I?")),
        ("recent", 11, &in_terminal),
        ("held", 13, &held),
        ("ended", 0, &held),
    ] {
        relay.publish(&session_with_old_question(session, hours, data));
    }
    relay.publish(&[
        event("ended", 3).kind("session.ended").build(),
        event("ended", 4).kind("run.cancelled").string_field("run", "other").build(),
    ]);

    let mut page = Page::open(&program, &relay, &format!("http://{}/#token=sesame&session=ended", relay.address()));
    page.wait_for_text("#link", "live");
    wait_for_element_count(&mut page, "#questions .question", 3);
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    let expected = json!({
        "connected": "1 question waiting", "held": "1 question waiting", "recent": "Waiting in the terminal",
        "closed terminal": "silent", "killed": "silent", "ended": "ended",
    });
    assert_eq!(page.evaluate_js(STATES), expected);
    assert_eq!(page.evaluate_js("document.title"), "(3) aep-relay");
    wait_for_element_count(&mut page, "#spans .lost", 3);

    // The question of a silent session appears while that session is selected.
    page.click_element_with_text("#sessions button[data-session='closed terminal']", "silent");
    page.wait_for_text("#questions .status", "No event for 13 h");
    page.wait_for_text("#waiting", "3 waiting");
    wait_for_element_count(&mut page, "#spans .lost", 3);
    page.click_element_with_text("#shut", "✕");

    // The state follows the agents as they leave and return.
    agent.close();
    page.wait_for_text("#sessions button[data-session=connected]", "silent");
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    agent.send_text(event("killed", 3).kind("progress.status").build());
    page.wait_for_text(".question button:enabled", "Allow");
    page.wait_for_text("#sessions button[data-session=killed]", "1 question waiting");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
