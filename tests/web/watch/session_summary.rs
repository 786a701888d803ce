//! What a selected session shows first: its task, its agent's latest message, and the button that cancels its run.
//!
//! A session opens with its task and its agent's latest message, as plain text. Both need the capture level `redacted`
//! or `full`, and leave out subagents' runs. The list shows the same task. A card shows the task for which its agent
//! asked.
//!
//! The latest message is the `summary` of `run.finished`, the error of `run.failed`, the `message` of `progress.status`
//! (such as Codex's commentary), or Codex's `send_message_to_user_async`. Until the latest run has a message, the
//! previous one appears as *Earlier message*. A task or message shows 40,000 characters, and the rest is in its event.
//!
//! On a small screen, only the session's commands and its own questions come before the task and the message.
//!
//! In the timeline, *no end* means that the agent reported no result.

use std::fs;

use serde_json::{Value, json};

use super::layout::HookedProject;
use super::recorded_agent_states::run_hook;
use super::{permission_data, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::temp_home::{TOKEN, TempHome};
use crate::support::*;

const TASK: &str = "The login test fails since we upgraded Django. Find out why, fix it, and run the whole suite.";
const MESSAGE: &str = "The test failed because change_password() saved the raw password instead of its hash.\n\n\
                       - accounts/views.py now calls set_password().\n- All 214 tests pass.\n\n\
                       Shall I also add a migration that rehashes the affected accounts?";
pub(super) const CANCELS: &str = r#"{"control":{"accepts":["control.cancel","control.attention.respond"]}}"#;

/// Returns an event of a run of Codex in the session `s`.
pub(super) fn run_event(seq: u64, kind: &str, run: &str, data: &Value) -> String {
    let event = question_asked_now("s", seq).agent("codex").kind(kind).string_field("run", run);
    event.string_field("capture", "redacted").data(&data.to_string()).build()
}

pub(super) fn open_on_phone(relay: &Relay, link: &str) -> Page {
    let mut page = Page::open(&Chromium::find_headless_shell(), relay, "about:blank");
    page.resize(390, 664);
    page.navigate_to(&format!("http://{}/#{link}", relay.address()));
    page
}

/// Checks that all of an element is visible without scrolling.
#[track_caller]
pub(super) fn assert_on_first_screen(page: &mut Page, selector: &str) {
    let is_whole = page.evaluate_js(&format!(
        "((one) => one.checkVisibility() && scrollY === 0 && one.getBoundingClientRect().bottom <= innerHeight
           && one.scrollHeight <= one.clientHeight && one.scrollWidth <= one.clientWidth)
         (document.querySelector('{selector}'))"
    ));
    assert_eq!(is_whole, true, "{selector}");
}

#[test]
#[ignore = "needs Chromium"]
fn a_phone_shows_the_task_and_the_message_first_and_folds_the_events_away() {
    let home = TempHome::new();
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    let shop = HookedProject::start(&home, &relay, "claude-code", "shop", "fix-login", TASK);
    let call = json!({"tool_name": "Bash", "tool_use_id": "1", "tool_input": {"command": "pytest accounts"}});
    shop.run_hook("PreToolUse", call.clone());
    shop.run_hook("PostToolUse", call);
    shop.run_hook("Stop", json!({ "last_assistant_message": MESSAGE }));
    shop.run_hook("Notification", json!({"notification_type": "idle_prompt", "message": "Claude is waiting"}));
    let mut other = HookedProject::start(&home, &relay, "codex", "infra", "main", "Clean up the staging cluster");
    other.ask_permission("Bash", &json!({"command": "kubectl delete pod gateway-0 --namespace staging"}), "10m");

    let mut page = open_on_phone(&relay, &format!("token={TOKEN}"));
    page.wait_for_text(".question .task", "Clean up the staging cluster");
    page.evaluate_js("scrollTo(0, 9999)");
    page.click_element_with_text("#sessions button", "shop");
    page.wait_for_text("#task", TASK);
    page.wait_for_text("#message", MESSAGE);
    assert_on_first_screen(&mut page, "#task");
    assert_on_first_screen(&mut page, "#message");

    // The other session's buttons must not appear to belong to this message.
    page.wait_for_text("#others", "of other sessions");
    assert_eq!(page.evaluate_js("getComputedStyle(document.querySelector('.pinned')).position"), "static");

    let visible = "['query', 'search', 'log'].map((id) => document.getElementById(id).checkVisibility())";
    assert_eq!(page.evaluate_js(visible), json!([false, false, false]));
    page.click_element_with_text("#fold", "Filter and events");
    assert_eq!(page.evaluate_js(visible), json!([true, true, true]));
    page.click_element_with_text("#fold", "Filter and events");

    shop.run_hook("UserPromptSubmit", json!({"prompt": "Yes, go ahead"}));
    page.wait_for_text("#follow-up", "Yes, go ahead");
    page.wait_for_text("#task", TASK);
    page.wait_for_text("#message-time", "from an earlier run");
    wait_for_element_count(&mut page, ".moving", 0);
    page.screenshot_and_check_accessibility("watch-summary");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs unpublished test data"]
fn each_recorded_turn_shows_the_prompt_and_the_message_of_the_main_agent() {
    let home = TempHome::new();
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    let mut page = open_on_phone(&relay, &format!("token={TOKEN}"));
    for (agent, name) in [("codex", "codex-subagent"), ("gemini-cli", "gemini-cli"), ("qwen-code", "qwen-code")] {
        let mut prompt = String::new();
        for line in require::test_data_text(&format!("agent-hooks/{name}-recorded.jsonl")).lines() {
            run_hook(&home, &relay, agent, line);
            let payload: Value = serde_json::from_str(line).unwrap();
            let text = |name: &str| payload[name].as_str().unwrap_or_default().trim().to_owned();
            let message = match text("hook_event_name").as_str() {
                "UserPromptSubmit" | "BeforeAgent" if text("agent_id").is_empty() && !text("prompt").is_empty() => {
                    prompt = text("prompt");
                    continue;
                }
                "Stop" => text("last_assistant_message"),
                "AfterAgent" => text("prompt_response"),
                _ => continue,
            };

            let row = format!("document.querySelector('[data-session=\"{}\"]')", text("session_id"));
            page.wait_until_true("the session is selected", &format!("{row}.ariaPressed === 'true' || {row}.click()"));
            page.wait_for_text("#task, #follow-up", &prompt);
            page.wait_for_text("#message", &message);
        }
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_long_run_with_subagents_shows_its_own_task_and_is_the_one_that_is_cancelled() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_BUFFER", 2000));
    let delegated = json!({"prompt": "Search the repository for uses of passwords", "summary": "Found three"});
    let mut events = vec![
        run_event(0, "run.started", "first", &json!({"prompt": "Explain how this project is organized"})),
        run_event(1, "run.finished", "first", &json!({"summary": "<b>Two</b>\r\napps\u{202e}"})),
        run_event(2, "run.started", "main", &json!({ "prompt": TASK })),
    ];
    for number in 1..=200 {
        let run = format!("sub{number}");
        events.push(run_event(3 * number, "delegation.subagent.started", &run, &json!({})));
        events.push(run_event(3 * number + 1, "run.started", &run, &delegated));
        events.push(run_event(3 * number + 2, "run.finished", &run, &delegated));
    }
    events.push(run_event(603, "run.started", "a subagent's second run", &delegated));
    relay.publish(&events);

    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    page.wait_for_text("#task", TASK);
    page.wait_for_text("#message", "<b>Two</b>\napps⟨U+202E⟩");

    // The claim comes later than the run, and the session's own long question does not push the button away.
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "codex", CANCELS);
    agent.send_text(run_event(604, "attention.requested", "main", &permission_data(&"line\n".repeat(60))));
    page.wait_for_text(".question button:enabled", "Allow");
    page.click_element_with_text("#commands button", "Cancel run");
    assert_on_first_screen(&mut page, "#commands button");
    page.click_element_with_text("#commands button", "Really cancel?");
    assert_eq!(agent.read_json()["run"], "main");

    agent.send_text(run_event(605, "run.cancelled", "main", &json!({})));
    page.wait_for_text("#task-time", "cancelled");
    drop(agent);
    wait_for_element_count(&mut page, "#commands button", 0);
}

#[test]
#[ignore = "needs Chromium"]
fn a_run_whose_start_was_evicted_shows_the_quoted_task_and_can_be_cancelled() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "codex", CANCELS);
    agent.send_text(run_event(900, "tool.requested", "main", &json!({})));
    agent.send_text(run_event(901, "attention.requested", "main", &json!({"prompt": "Go?", "prompt.task": TASK})));
    agent.sync_with_ping();

    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    page.wait_for_text("#task", TASK);
    page.wait_for_text(".question .task", TASK);
    wait_for_element_count(&mut page, ".question dl", 0);
    page.wait_for_text("#commands button", "Cancel run");
    page.screenshot_and_check_accessibility("watch-cancel");
    page.click_element_with_text("#commands button", "Cancel run");
    page.click_element_with_text("#commands button", "Really cancel?");
    assert_eq!(agent.read_json()["run"], "main");

    agent.send_text(run_event(902, "run.failed", "main", &json!({"error": {"message": "Out of credit"}})));
    page.wait_for_text("#message.failure", "Out of credit");
}

#[test]
#[ignore = "needs Chromium"]
fn a_token_limited_to_metadata_sees_why_there_is_no_task() {
    let directory = scratch_directory("page-summary-ceiling");
    let [file, config] = ["token", "relay.toml"].map(|name| directory.join(name));
    fs::write(&file, "viewer").unwrap();
    let grants = "read = [{ capture = 'metadata' }]";
    fs::write(&config, format!("[[auth.token]]\nname = 'viewer'\nfile = {file:?}\n{grants}\n")).unwrap();
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CONFIG", config.display()));
    let mut asked = permission_data("private");
    asked["prompt.task"] = json!("private");
    relay.publish(&[
        run_event(0, "run.started", "a", &json!({"prompt": "private"})),
        run_event(1, "run.finished", "a", &json!({"summary": "private", "summary.task": "private"})),
        run_event(2, "attention.requested", "b", &asked),
    ]);

    let mut page = open_on_phone(&relay, "token=viewer&session=s");
    page.wait_for_text("#summary", "not captured, or your token may not read them");
    wait_for_element_count(&mut page, ".reply[placeholder^=Deny]", 1);
    assert_eq!(page.evaluate_js("document.querySelector('main').innerHTML.includes('private')"), false);
}

/// Times are shown in the browser's zone. A `time` without a zone is read as UTC.
#[test]
#[ignore = "needs Chromium"]
fn a_time_has_no_date_until_its_day_has_ended() {
    let relay = Relay::start_default();
    let mut page =
        Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/#session=s", relay.address()));
    page.wait_for_text("#link", "live");
    page.evaluate_js("Date.now = () => Date.parse('2026-03-15T12:00:00Z'); 0");
    let started = event("s", 0).kind("run.started").string_field("time", "2026-03-15T12:00:00Z");
    relay.publish(&[started.data(r#"{"prompt":"Tidy up"}"#).build()]);
    page.wait_for_text("#task", "Tidy up");
    assert_eq!(page.evaluate_js("document.body.innerText.includes('2026-03')"), false);

    page.evaluate_js("Date.now = () => Date.parse('2026-03-16T12:00:00Z'); 0");
    for selector in ["#task-time", "#spans .day", "#log .day"] {
        page.wait_for_text(selector, "2026-03");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn cancel_names_the_successor_of_a_run_that_had_a_subagent_and_no_end() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "codex", CANCELS);
    let events = [
        ("run.started", "abandoned"),
        ("tool.requested", "abandoned"),
        ("delegation.subagent.started", "sub1"),
        ("run.started", "sub1"),
        ("run.finished", "sub1"),
        ("run.started", "main"),
        ("tool.requested", "main"),
        ("delegation.subagent.started", "sub2"),
        ("run.started", "sub2"),
    ];
    for ((kind, run), seq) in events.into_iter().zip(0..) {
        agent.send_text(run_event(seq, kind, run, &json!({})));
    }
    agent.sync_with_ping();

    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    page.click_element_with_text("#commands button", "Cancel run");
    page.click_element_with_text("#commands button", "Really cancel?");
    assert_eq!(agent.read_json()["run"], "main");
}

#[test]
#[ignore = "needs Chromium"]
fn an_agent_that_reports_only_tool_calls_can_have_its_session_cancelled() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", CANCELS);
    agent.send_text(question_asked_now("s", 0).kind("tool.requested").string_field("run", "r").build());
    agent.sync_with_ping();

    open_on_phone(&relay, "token=sesame&session=s").wait_for_text("#commands button", "Cancel session");
}

#[test]
#[ignore = "needs Chromium"]
fn an_unfinished_call_ends_with_the_subagent_that_its_run_is_named_after() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let subagent = |seq, kind| {
        question_asked_now("s", seq).kind(kind).string_field("run", "a1").string_field("subject", "a1").build()
    };
    relay.publish(&[subagent(0, "delegation.subagent.started"), run_event(1, "tool.requested", "a1", &json!({}))]);
    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    page.wait_for_text("#spans", "▸");

    relay.publish(&[subagent(2, "delegation.subagent.stopped")]);
    page.wait_for_text("#spans", "no end");
}
