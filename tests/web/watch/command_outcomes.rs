//! What the watch page says after a command, when the agent replies late, pauses, exits or ends its session.

use std::fs;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::session_summary::{assert_on_first_screen, open_on_phone};
use super::{STOP_CLOCK, permission_data, question_asked_now, wait_for_element_count};
use crate::support::devtools::Page;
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
#[ignore = "needs Chromium"]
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

    for link in ["?list", "?filtered#filter=type%3Drun.*"] {
        page.navigate_to(&format!("http://{}/{link}", relay.address()));
        page.wait_for_text("#sessions .activity", "disconnected");
    }
    page.navigate_to(&format!("http://{}/#session=s", relay.address()));
    wait_for_activity(&mut page, "disconnected");

    let mut agent = SlowAgent::start_run(&relay, 10, "b");
    wait_for_activity(&mut page, "working");
    agent.receive_from(&mut page, "Cancel run");
    drop(agent);
    page.wait_for_text("#told", "disconnected without confirming");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_paused_session_is_disconnected_in_the_list_once_its_agent_has_gone() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = SlowAgent::start_run(&relay, 0, "a");
    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    agent.reply_late(&mut page, "Pause agent", "control.accepted");

    page.navigate_to(&format!("http://{}/?list", relay.address()));
    page.wait_for_text("#sessions[aria-busy=false] .activity", "paused");
    drop(agent);
    page.wait_for_text("#sessions .activity", "disconnected");

    // The accepted pause shows that the agent was connected, even to a tab that has never seen it.
    page.open_tab(&format!("http://{}/#token=sesame&session=s", relay.address()));
    wait_for_activity(&mut page, "disconnected");
    page.wait_for_text("#told", "The agent has disconnected");
}

#[test]
#[ignore = "needs Chromium"]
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

#[test]
#[ignore = "needs Chromium"]
fn a_filter_does_not_change_the_state_of_a_session() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = SlowAgent::start_run(&relay, 0, "a");
    let long_ago = humantime::format_rfc3339(SystemTime::now() - Duration::from_secs(3600)).to_string();
    agent.ws.send_text(question_asked_now("s", 2).kind("tool.failed").severity("error").build());
    agent.seq = 2;
    relay.publish(&[event("quiet", 0).kind("run.started").severity("error").string_field("time", &long_ago).build()]);

    let mut page = open_on_phone(&relay, "token=sesame&session=s&filter=severity>%3Dwarning");
    page.resize(1280, 800);
    agent.reply_late(&mut page, "Pause agent", "control.accepted");
    page.wait_for_text("[data-session=s] .activity", "paused");
    page.wait_for_text("[data-session=quiet] .activity", "idle");
    page.click_element_with_text("#shut", "✕");

    // The filter hides these events, and the latest of `s` would not end its pause.
    agent.emit("tool.requested", "run", "a");
    agent.emit("tool.completed", "run", "a");
    relay.publish(&[question_asked_now("quiet", 1).kind("tool.completed").build()]);
    wait_for_element_count(&mut page, "#sessions .working", 2);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    // On a slow link, the page shows no guess.
    let source = "const load = fetch;
        const released = new Promise((resolve) => (window.release = resolve));
        fetch = async (url, init) => (/control.pause/.test(url) && await released, load(url, init));";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
    page.reload();
    page.wait_for_text("[data-session=s] .activity", "…");
    page.evaluate_js("release()");
    page.wait_for_text("[data-session=s] .activity", "working");
}

#[test]
#[ignore = "needs Chromium"]
fn a_token_gets_only_the_buttons_that_it_may_use() {
    let directory = scratch_directory("button-tokens");
    let tokens = [
        ("viewer", "false", json!([]), false),
        ("elsewhere", "[{ session = 'other' }]", json!([]), false),
        ("canceller", "[{ session = 's', type = 'control.cancel' }]", json!(["Cancel run"]), false),
        ("approver", "[{ type = 'control.attention.respond' }]", json!([]), true),
        ("operator", "true", json!(["Pause agent", "Cancel run"]), true),
    ];
    let entries = tokens.each_ref().map(|(name, command, ..)| {
        let file = directory.join(name);
        fs::write(&file, format!("token-for-{name}")).unwrap();
        format!("[[auth.token]]\nname = '{name}'\nfile = {file:?}\nread = true\ncommand = {command}\n")
    });
    let config = directory.join("relay.toml");
    fs::write(&config, entries.concat()).unwrap();
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CONFIG", config.display()));

    let control = r#"{"control":{"accepts":["control.pause","control.cancel","control.attention.respond"]}}"#;
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", control);
    agent.send_text(question_asked_now("s", 0).kind("run.started").string_field("run", "a").build());
    agent.send_text(question_asked_now("s", 1).data(&permission_data("May I push?").to_string()).build());
    agent.sync_with_ping();

    let mut page = open_on_phone(&relay, "");
    for (name, _, commands, may_answer) in tokens {
        page.navigate_to(&format!("http://{}/?{name}#token=token-for-{name}&session=s", relay.address()));
        page.wait_for_text("#spans", "May I push?");
        wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);

        if !may_answer {
            page.wait_for_text("#questions .status", "Your token may not answer");
        }
        wait_for_element_count(&mut page, ".choices button:enabled", if may_answer { 2 } else { 0 });

        let shown = "JSON.stringify([...document.querySelectorAll('#commands button')].map((one) => one.innerText))";
        page.wait_until_true(name, &format!("{shown} === JSON.stringify({commands})"));

        if name == "viewer" {
            page.screenshot_and_check_accessibility("watch-read-only");
        }
    }
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
