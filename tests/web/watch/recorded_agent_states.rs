//! The state that the watch page shows after each hook in the recordings of real agents.
//!
//! The states mean:
//!
//! - *1 question waiting*: a question is open.
//! - *Waiting in the terminal*: the page cannot answer, and the card shows the `terminal_reason`.
//! - *Silent*: the session has had no event for 12 hours, is not in the roster, and has no deadline to come.
//!   Its questions appear once it is selected.
//! - *Working*: a run or subagent is in progress, or the latest event is a tool call or progress.
//! - *Failed*: the latest run failed.
//! - *Ended*: the agent published `session.ended`.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};

use super::wait_for_element_count;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::temp_home::{PATIENT, TOKEN, TempHome};
use crate::support::*;

/// Each recording's agent and name, and the state after each of its lines: **i**dle, **w**orking, waiting in the
/// **t**erminal or **e**nded. A dash stands for a session without events. Spaces separate the turns.
const RECORDINGS: &[(&str, &str, &str)] = &[
    ("codex", "codex", "i wwtwi e -i i"),
    ("codex", "codex-subagent", "i wi wi wii wwi wwwi wwwi wwti wwwwwwwtwi"),
    ("gemini-cli", "gemini-cli", "i wwwwwi e i wwwtwwi wwwwi eee"),
    ("qwen-code", "qwen-code", "i wtwwwii wtwii wttwwwii wwi e"),
];

/// Runs the hook for one payload, and returns all events of its session.
pub(super) fn run_hook(home: &TempHome, relay: &Relay, agent: &str, payload: &str) -> Vec<Value> {
    let url = format!("--url=http://{}", relay.address());
    let mut command = home.aep_relay_command(&["hook", agent, &url, PATIENT, "--wait=0s", "--capture=redacted"]);
    let mut hook = command.env("AEP_TOKEN", TOKEN).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    hook.stdin.take().unwrap().write_all(payload.as_bytes()).unwrap();
    assert!(hook.wait().unwrap().success());
    let session = serde_json::from_str::<Value>(payload).unwrap()["session_id"].take();
    let path = format!("/history?limit=1000&session={}", session.as_str().unwrap());
    serde_json::from_value(relay.get(&path).json()["events"].take()).unwrap()
}

#[test]
#[ignore = "needs unpublished test data"]
fn the_page_shows_the_expected_session_state_after_every_recorded_hook() {
    let program = Chromium::find_headless_shell();
    let home = TempHome::new();
    let source = Relay::start(|options| _ = options.token(TOKEN));
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    // The page reads the states of the rows that are on the screen.
    page.resize(1280, 12_000);

    // The events up to each line become a session of their own, so that one page shows every state.
    let mut expected = BTreeMap::new();
    let mut total = 0;
    for (agent, name, states) in RECORDINGS {
        let lines = require::test_data_text(&format!("agent-hooks/{name}-recorded.jsonl"));
        let states = states.replace(' ', "");
        assert_eq!(lines.lines().count(), states.len(), "{name}");
        for ((payload, state), number) in lines.lines().zip(states.chars()).zip(1..) {
            let session = format!("{name} {number}");
            let copy = |mut event: Value| {
                event["session"] = json!(session);
                event.to_string()
            };
            let events: Vec<String> = run_hook(&home, &source, agent, payload).into_iter().map(copy).collect();
            assert_eq!(events.is_empty(), state == '-', "{session}");
            total += events.len();
            let status = match state {
                'i' => "idle",
                'w' => "working",
                't' => "Waiting in the terminal",
                'e' => "ended",
                _ => continue,
            };
            relay.publish(&events);
            expected.insert(session, status);
        }
    }
    let count = page.evaluate_js(&format!("({total}).toLocaleString('en')"));
    page.wait_for_text("#loaded", &format!("{} loaded", count.as_str().unwrap()));
    let waiting = expected.values().filter(|status| status.starts_with("Waiting")).count();
    for source in ["live", "from history"] {
        wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
        wait_for_element_count(&mut page, "#questions .terminal", waiting);
        let shown = page.evaluate_js(
            "Object.fromEntries([...document.querySelectorAll('#sessions button')]
               .map((row) => [row.dataset.session, row.querySelector('.activity').textContent]))",
        );
        assert_eq!(shown, json!(expected), "{source}");
        assert_eq!(page.evaluate_js("document.title"), format!("({waiting}) aep-relay"));
        page.reload();
    }

    // The subagent's run ends with the subagent, and a run that is stopped twice has one row.
    page.click_element_with_text("#sessions button[data-session='codex-subagent 33']", "project");
    wait_for_element_count(&mut page, "#spans .run.done", 8);
    wait_for_element_count(&mut page, "#spans .run", 9);
    wait_for_element_count(&mut page, "#spans .open", 0);
    assert_eq!(page.evaluate_js(r"/[\da-f]{8}-[\da-f]{4}-/.test(document.querySelector('#line').innerText)"), false);
}
