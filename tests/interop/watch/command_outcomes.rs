//! What the watch page says after a command, when the agent replies late, pauses, exits or ends its session.

use serde_json::Value;

use super::session_summary::{assert_on_first_screen, open_on_phone};
use super::{STOP_CLOCK, question_asked_now, wait_for_element_count};
use crate::devtools::Page;
use crate::support::*;

/// The agent of the session `s`. The page waits only 100 ms for its acknowledgements.
struct SlowAgent {
    ws: Ws,
    seq: u64,
}

impl SlowAgent {
    fn start_run(relay: &Relay, seq: u64, run: &str) -> Self {
        let control =
            r#"{"control":{"ack_window_ms":100,"accepts":["control.pause","control.resume","control.cancel"]}}"#;
        let mut agent = Self { ws: Ws::connect_with_capabilities(relay, "emitter", "coder", control), seq };
        agent.emit("run.started", "run", run);
        agent
    }

    fn emit(&mut self, kind: &str, attribute: &str, value: &str) {
        self.seq += 1;
        self.ws.send_text(question_asked_now("s", self.seq).kind(kind).string_field(attribute, value).build());
        self.ws.sync_with_ping();
    }

    /// Presses a button, and returns its command once the page has stopped waiting for the reply.
    fn receive_from(&mut self, page: &mut Page, button: &str) -> Value {
        page.evaluate_js(&format!("addEventListener('click', {STOP_CLOCK}, true)"));
        page.click_element_with_text("#commands button", button);
        if button.starts_with("Cancel") {
            page.click_element_with_text("#commands button", "Really cancel?");
        }

        page.wait_for_text("#told", &format!("{button}: not confirmed"));
        self.ws.read_json()
    }

    fn reply_late(&mut self, page: &mut Page, button: &str, reply: &str) {
        let command = self.receive_from(page, button);
        self.emit(reply, "cause", command["id"].as_str().unwrap());
    }
}

#[track_caller]
fn wait_for_activity(page: &mut Page, activity: &str) {
    page.wait_for_text("#sessions[aria-busy=false] .activity", activity);
    page.wait_for_text("#line-title", activity);
}

#[test]
#[ignore = "needs Chromium and axe-core"]
fn a_cancellation_reports_a_late_reply_and_an_agent_that_has_gone() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = SlowAgent::start_run(&relay, 0, "a");
    let mut page = open_on_phone(&relay, "token=sesame&session=s");

    agent.reply_late(&mut page, "Cancel run", "control.rejected");
    page.wait_for_text("#told", "Cancel run: rejected by coder");
    agent.reply_late(&mut page, "Cancel run", "control.accepted");
    page.wait_for_text("#told", "has not stopped yet");
    drop(agent);
    page.wait_for_text("#told", "accepted. The agent has disconnected without reporting the run's end.");
    assert_on_first_screen(&mut page, "#told");
    wait_for_activity(&mut page, "disconnected");
    page.wait_for_text("#spans .run", "no end");
    page.screenshot_and_check_accessibility("watch-cancel-abandoned");

    let mut agent = SlowAgent::start_run(&relay, 10, "b");
    wait_for_activity(&mut page, "working");
    agent.receive_from(&mut page, "Cancel run");
    drop(agent);
    page.wait_for_text("#told", "disconnected without confirming");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_session_that_was_paused_long_ago_is_idle_in_the_list_once_its_agent_has_gone() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = SlowAgent::start_run(&relay, 0, "a");
    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    agent.reply_late(&mut page, "Pause agent", "control.accepted");

    page.navigate_to(&format!("http://{}/?list", relay.address()));
    page.wait_for_text("#sessions[aria-busy=false] .activity", "paused");
    drop(agent);
    page.evaluate_js("const now = Date.now; Date.now = () => now() + 13 * 3_600_000; 0");
    page.wait_for_text("#sessions .activity", "idle");
}

#[test]
#[ignore = "needs Chromium and axe-core"]
fn a_session_is_paused_from_the_acceptance_until_it_resumes_and_has_no_buttons_once_ended() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = SlowAgent::start_run(&relay, 0, "a");
    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    let expect_live_and_reloaded = |page: &mut Page, activity: &str| {
        wait_for_activity(page, activity);
        // Without a selected session, the row has only what the list reads.
        page.navigate_to(&format!("http://{}/?list", relay.address()));
        page.wait_for_text("#sessions[aria-busy=false] .activity", activity);
        page.navigate_to(&format!("http://{}/#session=s", relay.address()));
    };

    agent.reply_late(&mut page, "Pause agent", "control.rejected");
    page.wait_for_text("#told", "rejected");
    wait_for_activity(&mut page, "working");

    // A call that was in progress still reports its result.
    agent.reply_late(&mut page, "Pause agent", "control.accepted");
    agent.emit("tool.completed", "run", "a");
    page.wait_for_text("#spans", "tool");
    expect_live_and_reloaded(&mut page, "paused");

    agent.reply_late(&mut page, "Resume agent", "control.accepted");
    expect_live_and_reloaded(&mut page, "working");

    // The user resumes the agent in its own interface.
    agent.reply_late(&mut page, "Pause agent", "control.accepted");
    wait_for_activity(&mut page, "paused");
    page.screenshot_and_check_accessibility("watch-paused");
    agent.emit("tool.requested", "run", "a");
    agent.emit("tool.completed", "run", "a");
    expect_live_and_reloaded(&mut page, "working");

    wait_for_element_count(&mut page, "#commands button", 3);
    agent.emit("session.ended", "subject", "exit");
    wait_for_activity(&mut page, "ended");
    wait_for_element_count(&mut page, "#commands button", 0);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
