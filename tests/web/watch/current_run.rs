//! The latest message and the outcome of a cancellation belong to the current run.
//!
//! Cancelling stops the main agent's run, or else a subagent's run, or else the session. Until the next run, the page
//! shows whether the run has stopped, or why cancelling failed (`error.raised` with the `code` `cancel-failed`).

use serde_json::{Value, json};

use super::question_asked_now;
use super::session_summary::{CANCELS, assert_on_first_screen, open_on_phone, run_event};
use crate::support::devtools::Page;
use crate::support::*;

fn commentary(seq: u64, run: &str, message: &str) -> String {
    run_event(seq, "progress.status", run, &json!({"phase": "commentary", "message": message}))
}

#[track_caller]
fn wait_for_message(page: &mut Page, title: &str, text: &str) {
    page.wait_for_text("#message-box h3", title);
    page.wait_for_text("#message", text);
}

#[test]
#[ignore = "needs Chromium"]
fn the_latest_message_is_the_commentary_of_the_current_turn() {
    let relay = Relay::start_default();
    relay.publish(&[run_event(0, "run.started", "a", &json!({})), commentary(1, "a", "Looking for the typo")]);
    let mut page = open_on_phone(&relay, "session=s");
    wait_for_message(&mut page, "Latest message", "Looking for the typo");

    // Older hooks report no start for a turn without a prompt.
    relay.publish(&[
        run_event(2, "run.finished", "a", &json!({"summary": "Fixed the typo"})),
        commentary(3, "a", "Late"),
        run_event(4, "tool.requested", "b", &json!({})),
    ]);
    wait_for_message(&mut page, "Earlier message", "Fixed the typo");

    relay.publish(&[
        run_event(5, "run.started", "c", &json!({})),
        run_event(6, "run.cancelled", "c", &json!({})),
        run_event(7, "run.started", "d", &json!({"prompt": "/goal Move all users"})),
        commentary(8, "c", "Interrupted"),
    ]);
    wait_for_message(&mut page, "Earlier message", "Interrupted");

    // Neither further input, a subagent nor a notification displaces the commentary.
    relay.publish(&[
        commentary(9, "d", "Copying the rows"),
        run_event(10, "run.started", "d", &json!({"prompt": "faster"})),
        run_event(11, "delegation.subagent.started", "sub", &json!({})),
        run_event(12, "run.started", "sub", &json!({})),
        commentary(13, "sub", "Searching"),
        run_event(14, "progress.status", "d", &json!({"phase": "auth_success", "message": "Signed in"})),
    ]);
    page.reload();
    wait_for_message(&mut page, "Latest message", "Copying the rows");

    // The commentary precedes the newest page of events.
    relay.publish(&Vec::from_iter((15..530).map(|seq| run_event(seq, "tool.completed", "d", &json!({})))));
    page.reload();
    wait_for_message(&mut page, "Latest message", "Copying the rows");
}

/// Cancels the run on the page, and accepts that command as the agent.
fn cancel_and_accept(page: &mut Page, agent: &mut Ws, seq: u64) {
    page.click_element_with_text("#commands button", "Cancel run");
    page.click_element_with_text("#commands button", "Really cancel?");

    let command = agent.read_json();
    let accepted = question_asked_now("s", seq).agent("codex").kind("control.accepted");
    agent.send_text(accepted.string_field("cause", command["id"].as_str().unwrap()).build());
    page.wait_for_text("#told", "accepted, but the run has not stopped yet");
}

fn cancel_failure(message: Option<&str>) -> Value {
    json!({"code": "cancel-failed", "error": {"type": "daemon_error", "message": message}})
}

#[test]
#[ignore = "needs Chromium"]
fn the_outcome_of_a_cancellation_is_shown_until_the_next_run() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "codex", CANCELS);
    agent.send_text(run_event(0, "run.started", "a", &json!({"prompt": "/goal Move all users"})));
    agent.send_text(commentary(1, "a", "Copying the rows"));
    agent.sync_with_ping();
    let mut page = open_on_phone(&relay, "token=sesame&session=s");

    cancel_and_accept(&mut page, &mut agent, 2);
    let reason = "Codex's daemon did not interrupt the run";
    agent.send_text(run_event(3, "error.raised", "a", &cancel_failure(Some(reason))));
    page.wait_for_text("#told.failure", reason);

    page.reload();
    page.wait_for_text("#told.failure", reason);
    page.wait_for_text("#commands button", "Cancel run");
    assert_on_first_screen(&mut page, "#told");
    page.screenshot_and_check_accessibility("watch-cancel-failed");

    cancel_and_accept(&mut page, &mut agent, 4);
    agent.send_text(run_event(5, "run.cancelled", "a", &json!({"by": "control"})));
    page.wait_for_text("#told", "✓ The run was cancelled.");
    agent.send_text(run_event(6, "error.raised", "a", &cancel_failure(None)));
    page.wait_for_text("#told.failure", "cancelled only in part");

    agent.send_text(run_event(7, "run.started", "b", &json!({"prompt": "go on"})));
    page.wait_for_text("#follow-up", "go on");
    assert_eq!(page.evaluate_js("document.querySelector('#told').textContent"), "");

    cancel_and_accept(&mut page, &mut agent, 8);
    agent.send_text(run_event(9, "run.finished", "b", &json!({})));
    page.wait_for_text("#told", "The run has finished.");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
