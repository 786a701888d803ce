//! The user sees, in the card's place, whether the agent has received an answer.

use serde_json::{Value, json};

use super::{ACCEPTS_ALL, Agent, BUTTONS, open_session_page, permission_data, wait_for_enabled_button_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;
use crate::watch::{STOP_CLOCK, wait_for_element_count};

/// Reports that the answer in the command `cause` has been applied.
fn report_answer(agent: &mut Agent, question: &str, cause: &str, answer: &Value) {
    agent.seq += 1;
    let answered = event("s1", agent.seq).kind("attention.answered").string_field("subject", question);
    agent.ws.send_text(answered.string_field("cause", cause).data(&json!({ "answer": answer }).to_string()).build());
}

/// Waits until the card at this position shows `text` in its status line, and all of that is in the window.
#[track_caller]
fn expect_in_place(page: &mut Page, position: usize, text: &str) {
    let shows = format!(
        "((status, box = status.getBoundingClientRect()) => status.textContent.includes({}) && box.top >= 0 &&
            box.bottom <= innerHeight + 1)(document.querySelector('#questions > :nth-child({position}) .status'))",
        json!(text)
    );
    page.wait_until_true(text, &shows);
}

/// Scrolls until a card's buttons are at the bottom of the window, and presses Deny.
fn deny(page: &mut Page, position: usize) {
    page.evaluate_js(&format!(
        "{{ const button = document.querySelector('#questions > :nth-child({position}) .refuse');
            button.scrollIntoView({{ block: 'end' }}); button.focus(); button.click() }}"
    ));
}

#[test]
#[ignore = "needs Chromium"]
fn each_outcome_appears_in_the_place_of_its_card_on_a_phone() {
    let (relay, mut page) = open_session_page();
    page.resize(390, 664);
    let mut agent = Agent::connect(&relay, ACCEPTS_ALL, 0);
    for id in ["a", "b", "c", "d", "e", "f", "g", "h", "i"] {
        agent.emit_event(
            "attention.requested",
            ("id", id),
            permission_data(&format!("Run {id}?\n\nIt takes a minute.")),
        );
    }
    wait_for_enabled_button_count(&mut page, 18);

    // A colleague's Allow is reported before the user's Deny is rejected.
    deny(&mut page, 3);
    let late = agent.receive_command();
    report_answer(&mut agent, "c", "colleague", &json!({"option": "allow"}));
    expect_in_place(&mut page, 3, "Answered: Allow. ✕ Deny: not used, because another answer came first.");
    agent.emit_event("control.rejected", ("cause", late["id"].as_str().unwrap()), json!({"reason": "invalid"}));
    page.screenshot_and_check_accessibility("watch-late-answer");
    page.resize(390, 664);
    page.click_element_with_text(".unsettled button", "Close");
    page.wait_for_text("#answered", "Deny: not used");

    // An acknowledgement does not outweigh the report of another answer.
    deny(&mut page, 3);
    let accepted = agent.receive_command();
    agent.acknowledge_command(&accepted);
    expect_in_place(&mut page, 3, "Deny: accepted by coder");
    agent.emit_event("attention.resolved", ("subject", "d"), json!({"resolution": "answered", "via": "oob"}));
    expect_in_place(&mut page, 3, "Answered in the terminal. ✕ Deny: not used");

    // Text that was never sent can be copied, also if its question continues in the terminal.
    page.fill_input("#questions > :nth-child(2) .reply", "a long reason");
    agent.emit_event("attention.timeout", ("subject", "b"), json!({"respond_via": ["oob"]}));
    wait_for_element_count(&mut page, ".terminal", 1);
    expect_in_place(&mut page, 2, "What you entered was not sent.");
    let kept = page.evaluate_js("document.querySelector('.unsettled .reply:read-only:enabled').value");
    assert_eq!(kept, "a long reason");
    wait_for_element_count(&mut page, ".unsettled .choices button:enabled", 0);

    // A success leaves by itself.
    deny(&mut page, 4);
    let used = agent.receive_command();
    agent.acknowledge_command(&used);
    report_answer(&mut agent, "e", used["id"].as_str().unwrap(), &used["data"]["answer"]);
    expect_in_place(&mut page, 4, "Answered: Deny. ✓ The agent has your answer.");
    page.wait_for_text("#answered", "The agent has your answer.");
    wait_for_element_count(&mut page, ".unsettled", 2);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_result_redirects_no_tap_and_is_a_success_only_if_the_report_agrees() {
    let (relay, mut page) = open_session_page();
    page.resize(390, 664);
    let mut agent = Agent::connect(&relay, ACCEPTS_ALL, 0);
    let fields = json!([
        {"id": "n", "type": "number"}, {"id": "sure", "type": "boolean"},
        {"id": "note", "type": "string"}, {"id": "more", "type": "string"},
        {"id": "env", "type": "select", "choices": ["staging", "prod"]},
    ]);
    let form = json!({"kind": "form", "fields": fields});
    let send_form = |agent: &mut Agent, page: &mut Page, id: &str| {
        agent.emit_event("attention.requested", ("id", id), form.clone());
        wait_for_element_count(page, ".question .main:enabled", 1);
        page.fill_input(".field input", "5");
        page.fill_input(".field textarea", "secret");
        page.click_element_with_text(".choices label", "Yes");
        page.click_element_with_text(".choices label", "staging");
        page.click_element_with_text(".question .main", "Send answer");
        agent.receive_command()["id"].as_str().unwrap().to_owned()
    };
    for id in ["p1", "p2", "p3", "p4", "p5"] {
        agent.emit_event("attention.requested", ("id", id), permission_data(id));
    }
    let command = send_form(&mut agent, &mut page, "form");

    // The user scrolls back, and aims at a button while the form's first field is still in the window.
    wait_for_element_count(&mut page, ".moving", 0);
    page.evaluate_js("document.querySelector('.field').scrollIntoView({ block: 'end' })");
    let aimed = page.evaluate_js(BUTTONS)[6].take();
    agent.emit_event("control.accepted", ("cause", &command), json!({}));
    page.wait_for_text("#questions > :last-child .status", "accepted by coder");
    assert_eq!(page.evaluate_js(BUTTONS)[6], aimed);
    wait_for_element_count(&mut page, ".moving", 0);
    page.click_at(&aimed);
    assert_eq!(agent.receive_command()["subject"], "p4");

    // A press at the window's edge scrolls, and no button takes a second tap in that frame.
    page.evaluate_js("document.querySelectorAll('.grant')[2].scrollIntoView({ block: 'end' })");
    wait_for_element_count(&mut page, ".moving", 0);
    page.evaluate_js(
        "{ const start = scrollY;
           new MutationObserver(() => {
             if (scrollY !== start) window.unguarded ??= document.querySelectorAll('.question:not(.moving)').length;
           }).observe(document.body, { subtree: true, childList: true, attributes: true }) }",
    );
    let edge = page.evaluate_js(BUTTONS)[4].take();
    page.click_at(&edge);
    assert_eq!(agent.receive_command()["subject"], "p3");
    page.wait_until_true("every card is guarded", "window.unguarded === 0");

    // A notice that appears between two drawings moves the cards too.
    page.evaluate_js("scrollTo(0, 0)");
    wait_for_element_count(&mut page, ".moving", 0);
    let unguarded = page.evaluate_js(
        "new Promise((resolve) => requestAnimationFrame(() => {
           document.querySelector('#notify-problem').textContent = 'A notice';
           const count = () => resolve(document.querySelectorAll('.question:not(.moving)').length);
           new ResizeObserver(count).observe(document.body);
         }))",
    );
    assert_eq!(unguarded, 0);
    wait_for_element_count(&mut page, ".moving", 0);

    // Close appears where the user may have aimed at the next card.
    page.evaluate_js(
        "new MutationObserver(([{ target }]) => (window.closeEvents ??= getComputedStyle(target).pointerEvents))
           .observe(document.querySelector('#questions > :last-child .acknowledge'), { attributeFilter: ['hidden'] })",
    );
    report_answer(&mut agent, "form", "form", &json!({"values": {"n": 50, "sure": true}}));
    page.wait_for_text(".unsettled .status", "not used, because another answer came first");
    assert_eq!(page.evaluate_js("closeEvents"), "none");
    page.click_element_with_text(".unsettled button", "Close");
    wait_for_element_count(&mut page, ".field", 0);

    for (id, cause, values, result) in [
        ("boolean", "question", json!({"n": 5, "sure": false}), "not used"),
        ("choice", "question", json!({"n": 5, "env": "prod"}), "not used"),
        ("changed", "command", json!({"n": 4}), "the agent reports a different answer"),
        (
            "redacted",
            "question",
            json!({"n": 5.0, "sure": true, "env": "staging", "note": "[REDACTED]"}),
            "✓ Your answer: accepted",
        ),
        ("chained", "acknowledgement", json!({"n": 5}), "✓ The agent has your answer."),
    ] {
        let command = send_form(&mut agent, &mut page, id);
        let ack = format!("ack-{id}");
        agent.seq += 1;
        let accepted = event("s1", agent.seq).kind("control.accepted").id(&ack);
        agent.ws.send_text(accepted.string_field("cause", &command).build());
        page.wait_for_text(".question:has(.field) .status", "accepted by coder");
        page.evaluate_js("window.card = document.querySelector('.question:has(.field)'); 0");
        let cause = match cause {
            "question" => id,
            "command" => &command,
            _ => &ack,
        };
        report_answer(&mut agent, id, cause, &json!({ "values": values }));
        let status = "card.querySelector('.status').textContent";
        page.wait_until_true(id, &format!("{status}.startsWith('Answered.') && {status}.includes('{result}')"));
        page.evaluate_js("card.querySelector('.acknowledge')?.click()");
        wait_for_element_count(&mut page, ".field", 0);
    }
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_form_that_is_sent_as_the_connection_drops_says_whose_answer_was_used() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let wire = Proxy::forward_to(relay.address());
    let url = format!("http://{}/#token=sesame&session=s1", wire.address);
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &url);
    page.resize(390, 844);
    let mut agent = Agent::connect(&relay, &ACCEPTS_ALL.replace("60000", "1000"), 0);
    let form =
        json!({"kind": "form", "prompt": "Where?", "fields": [{"id": "zone", "type": "string", "label": "Zone"}]});
    let ids = ["lost", "used", "unknown"];
    for id in ids {
        agent.emit_event("attention.requested", ("id", id), form.clone());
    }
    wait_for_enabled_button_count(&mut page, 3);
    for position in 1..=3 {
        page.fill_input(&format!("#questions > :nth-child({position}) textarea"), "eu");
    }
    page.evaluate_js(&format!(
        "{STOP_CLOCK}(); document.querySelectorAll('.question .main').forEach((one) => one.click())"
    ));
    let commands = ids.map(|_| agent.receive_command());

    // At the capture level `metadata`, a report has no text.
    wire.simulate_outage(|| {
        page.wait_for_text(".question .status", "not confirmed");
        report_answer(&mut agent, "lost", "colleague", &json!({"values": {}}));
        report_answer(&mut agent, "used", commands[1]["id"].as_str().unwrap(), &json!({"values": {}}));
        agent.emit_event("attention.resolved", ("subject", "unknown"), json!({"resolution": "answered"}));
    });

    page.wait_for_text(
        ".unsettled:first-child",
        "Answered. ✕ Your answer: not used, because another answer came first.",
    );
    page.wait_for_text(".closed", "Answered. ✓ The agent has your answer.");
    page.wait_for_text(".unsettled:last-child", "Answered. Your answer: not confirmed.");
    let kept = page.evaluate_js("[...document.querySelectorAll('.unsettled textarea')].map((box) => box.value)");
    assert_eq!(kept, json!(["eu", "eu"]));
}

#[test]
#[ignore = "needs Chromium"]
fn notifications_stay_off_and_say_why_in_a_browser_that_throws() {
    let (relay, mut page) = open_session_page();
    page.resize(390, 664);
    page.evaluate_js(
        "window.throws = true;
         window.Notification = class {
           static permission = 'granted';
           static requestPermission = async () => 'granted';
           constructor() { if (throws) throw new TypeError('Illegal constructor'); }
           close() {}
         }; 0",
    );
    let expect_refusal = |page: &mut Page| {
        page.wait_for_text("#notify-problem", "lets no page show notifications");
        wait_for_element_count(page, "#notify[aria-pressed=false]", 1);
        assert_eq!(
            page.evaluate_js("document.querySelector('#notify-problem').getBoundingClientRect().bottom < 150"),
            true
        );
    };
    page.click_element_with_text("#notify", "Notify me");
    expect_refusal(&mut page);

    // The choice may have been stored without a trial.
    page.evaluate_js("throws = false");
    page.click_element_with_text("#notify", "Notify me");
    wait_for_element_count(&mut page, "#notify[aria-pressed=true]", 1);
    page.evaluate_js("throws = true");
    relay.publish(&[super::question_asked_now("other", 0).data(&permission_data("May I?").to_string()).build()]);
    expect_refusal(&mut page);
}
