//! What the watch page does with a rejected filter, a double click, a blank answer and an unusual session name.

use serde_json::json;

use super::session_summary::open_on_phone;
use super::{ANSWERS_ONLY, CAPABILITIES, permission_data, question_asked_now, wait_for_element_count};
use crate::support::*;

#[test]
#[ignore = "needs Chromium"]
fn questions_arrive_although_the_filter_is_rejected() {
    let relay = Relay::start_default();
    let ask =
        |session| relay.publish(&[question_asked_now(session, 0).data(&permission_data(session).to_string()).build()]);
    ask("first");

    // The relay rejects the first filter, and the page itself the second.
    let mut page = open_on_phone(&relay, "filter=session%3Dq*");
    page.wait_for_text("#wrong", "This filter was rejected, so no filter applies");
    page.wait_for_text(".question pre", "first");
    page.navigate_to(&format!("http://{}/?again#filter=severity>warning", relay.address()));
    page.wait_for_text("#wrong", "not a valid condition");
    page.wait_for_text(".question pre", "first");

    page.evaluate_js("document.querySelector('#query').focus()");
    page.type_and_submit("session=q*");
    page.wait_for_text("#wrong", "rejected");
    ask("second");
    page.wait_for_text(".question pre", "second");

    page.type_and_submit("session=second");
    wait_for_element_count(&mut page, "#wrong:empty, #log summary", 2);
}

#[test]
#[ignore = "needs Chromium"]
fn a_double_click_on_pause_sends_one_command_and_a_later_click_another() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", CAPABILITIES);
    agent.send_text(question_asked_now("s", 0).kind("run.started").build());
    let mut page = open_on_phone(&relay, "token=sesame&session=s");
    page.wait_for_text("#commands button", "Pause agent");
    page.evaluate_js(
        "window.sent = 0;
         const { send } = WebSocket.prototype;
         WebSocket.prototype.send = function (text) { sent += text.includes('control.pause'); send.call(this, text); };
         window.press = (detail) => document.querySelector('#commands button').dispatchEvent(new MouseEvent('click', { detail })); 0",
    );

    for seq in [1, 2] {
        // The keyboard repeats the press before the reply, and the double click ends after it.
        page.evaluate_js("press(1); press(0)");
        let command = agent.read_json();
        page.wait_for_text("#told", "waiting for the agent");
        let reply = question_asked_now("s", seq).kind("control.rejected");
        agent.send_text(reply.string_field("cause", command["id"].as_str().unwrap()).build());
        page.wait_for_text("#told", "rejected");
        assert_eq!(page.evaluate_js("press(2); new Promise(requestAnimationFrame).then(() => sent)"), seq);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn enter_denies_a_permission_with_its_reason_and_says_why_it_sends_no_blank_text() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "asker", ANSWERS_ONLY);
    let mut page = open_on_phone(&relay, "token=sesame");
    let offering = |ids: [&str; 2]| {
        let options = ids.map(|id| json!({"id": id, "label": id}));
        json!({"kind": "permission", "prompt": "Use Bash?", "options": options})
    };

    for (session, data, answer) in [
        // Enter never chooses an option that does more than refuse this request.
        ("once", offering(["reject_always", "reject_once"]), json!({"option": "reject_once", "text": "not today"})),
        ("always", offering(["allow", "deny-always"]), json!({"text": "not today"})),
        ("permission", permission_data("Use Bash?"), json!({"option": "deny", "text": "not today"})),
        ("input", json!({"kind": "input", "prompt": "Which branch?"}), json!({"text": "not today"})),
    ] {
        agent.send_text(question_asked_now(session, 0).agent("asker").data(&data.to_string()).build());
        wait_for_element_count(&mut page, "#questions textarea:enabled", 1);

        for text in ["   ", "not today"] {
            page.fill_input("#questions textarea:enabled", text);
            if session == "input" {
                page.click_element_with_text("#questions button:enabled", "Send answer");
            } else {
                page.type_and_submit(text);
            }
            if text.trim().is_empty() {
                page.wait_for_text("#questions .status", "Nothing was sent, because the text is blank.");
            }
        }
        assert_eq!(agent.read_json()["data"]["answer"], answer);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_download_keeps_the_letters_of_any_script_and_no_path() {
    let relay = Relay::start_default();
    let mut page = open_on_phone(&relay, "");
    page.resize(1280, 800);
    page.wait_for_text("#link", "live");
    page.evaluate_js("HTMLAnchorElement.prototype.click = function () { window.saved = this.download; }; 0");

    for (session, name) in [
        ("大きい/会話".to_owned(), "大きい_会話".to_owned()),
        ("../हिंदी\u{202e}exe".to_owned(), "_हिंदी_exe".to_owned()),
        ("語".repeat(100), "語".repeat(66)),
    ] {
        relay.publish(&[event(&session, 0).build()]);
        page.click_element_with_text(&format!("[data-session='{session}']"), "");
        page.click_element_with_text("#download:enabled", "Download");
        page.wait_until_true(&name, &format!("saved === '{name}.jsonl'"));
    }
}
