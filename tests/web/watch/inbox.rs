//! The inbox: questions of several sessions, the link to one question, and what becomes of a question.
//!
//! The selected session's questions come first, then those that expire soonest.

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

const OPEN_SESSIONS: &str = "[...document.querySelectorAll('#questions h3 a')].map((link) => link.textContent)";

/// Returns the data of a request like a hook's, which expires after `minutes`.
fn permission_request_data(page: &mut Page, text: &str, minutes: u32) -> Value {
    json!({
        "kind": "permission", "prompt": format!("Permission requested: Bash — {text}\nWorking directory: ~/api"),
        "options": [{"id": "allow", "label": "Allow"}, {"id": "deny", "label": "Deny"}], "respond_via": ["control"],
        "expires_at": page.evaluate_js(&format!("new Date(Date.now() + {minutes} * 60_000).toISOString()")),
    })
}

#[test]
#[ignore = "needs Chromium"]
fn a_link_opens_its_question_on_a_phone_and_the_inbox_follows_each_outcome() {
    let program = Chromium::find_executable();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.evaluate_js("document.querySelector('#remember').click()");
    page.type_and_submit("sesame");
    page.wait_for_text("#install", "aep-relay hook install codex --capture redacted --wait-while-away");

    // Counts the moments at which a new or newly enabled button could take a click that was meant for something else.
    page.evaluate_js(
        "window.exposed = 0;
         const seen = new WeakSet();
         new MutationObserver(() => document.querySelectorAll('.choices button:enabled').forEach((button) => {
           if (!seen.has(button) && getComputedStyle(button).pointerEvents !== 'none') exposed++;
           seen.add(button);
         })).observe(document.querySelector('#questions'), { childList: true, subtree: true, attributes: true })",
    );
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "codex", ANSWERS_ONLY);
    let at = |session: &str, seq, kind: &str| event(session, seq).kind(kind).agent("codex").string_field("run", "r");
    let ask = |session, data: Value| {
        question_asked_now(session, 1)
            .agent("codex")
            .string_field("run", "r")
            .id("q&1")
            .string_field("subject", "Bash")
            .data(&data.to_string())
            .build()
    };
    let call = |session, command: &str| {
        let data = json!({"tool": {"name": "apply_patch"}, "args": {"command": command}}).to_string();
        at(session, 0, "tool.requested").string_field("subject", "Bash").data(&data).build()
    };
    let patch =
        format!("*** Begin Patch\n*** Update File: a.go\n@@\n-\told\n+\t<b>new\n{}*** End Patch", " same\n".repeat(80));
    agent.send_text(call("a b", &patch));
    agent.send_text(ask("a b", permission_request_data(&mut page, &patch, 30)));
    agent.send_text(ask("later", permission_request_data(&mut page, "make", 20)));
    let mut held = permission_request_data(&mut page, "git push", 10);
    held["needs_hold"] = json!(true);
    agent.send_text(ask("soon", held));

    // An open page tells the agent that someone is there, without answering.
    let hold = agent.read_json();
    assert_eq!(
        (&hold["session"], &hold["hold"], &hold["data"]),
        (&json!("soon"), &json!(true), &json!({"answer": {}}))
    );
    wait_for_element_count(&mut page, ".choices button:enabled", 6);
    assert_eq!(page.evaluate_js(OPEN_SESSIONS), json!(["soon", "later", "a b"]));
    page.wait_for_text("#questions .question:first-child .left", "min left");
    assert_eq!(page.evaluate_js("exposed"), 0);

    // The link opens in a new tab, which has no session storage.
    page.open_tab("about:blank");
    page.resize(390, 664);
    page.navigate_to(&format!("http://{}/#session=a+b&question=q%261", relay.address()));
    assert_eq!(agent.read_json()["hold"], true);
    wait_for_element_count(&mut page, ".choices button:enabled", 6);
    assert_eq!(page.evaluate_js(OPEN_SESSIONS), json!(["a b", "soon", "later"]));
    page.wait_for_text(".question .removed", "-\told");
    page.wait_for_text(".question .added", "+\t<b>new");
    page.wait_for_text(".question .status", "Scroll to read all");
    assert_eq!(page.evaluate_js("document.querySelectorAll('.question mark, #commands button').length"), 0);
    assert_eq!(page.evaluate_js("document.body.innerText.includes('No agent')"), false);
    let deny = page.evaluate_js("document.querySelectorAll('.choices button')[1].getBoundingClientRect().toJSON()");
    let [x, top, bottom] = ["x", "top", "bottom"].map(|side| deny[side].as_f64().unwrap());
    assert!(bottom - top >= 44.0 && top >= 0.0 && bottom <= 664.0, "{deny}");
    wait_for_element_count(&mut page, ".moving", 0);
    page.click_at(&json!([x + 20.0, top + 20.0]));
    let answer = agent.read_json();
    assert_eq!((&answer["session"], &answer["data"]["answer"]["option"]), (&json!("a b"), &json!("deny")));
    assert_eq!(page.evaluate_js("document.activeElement.matches('.question:first-child .status')"), true);

    // The card collapses, and the focus moves to the next one.
    agent.send_text(
        at("a b", 2, "attention.answered").string_field("subject", "q&1").data(&answer["data"].to_string()).build(),
    );
    agent.send_text(at("a b", 3, "run.finished").build());
    page.wait_for_text("#answered .status", "Answered: Deny.");
    assert_eq!(page.evaluate_js("document.activeElement.matches('#questions .question:first-child')"), true);
    page.wait_for_text("#spans .run", "r");
    wait_for_element_count(&mut page, "#spans .denied", 2);
    page.wait_for_text("#spans .denied", "apply_patch · update a.go");

    // After a timeout the agent asks in its terminal, until it moves on or the user dismisses the question.
    for session in ["soon", "later"] {
        agent.send_text(at(session, 2, "attention.timeout").string_field("subject", "q&1").build());
    }
    wait_for_element_count(&mut page, "#questions .terminal", 2);
    page.wait_for_text("#sessions .waiting", "Waiting in the terminal");
    assert_eq!(page.evaluate_js("document.title"), "(2) aep-relay");
    agent.send_text(at("soon", 3, "tool.completed").build());
    wait_for_element_count(&mut page, "#questions .terminal", 1);
    page.screenshot_and_check_accessibility("watch-inbox");
    page.click_element_with_text("#questions .dismiss", "Dismiss");
    page.click_element_with_text("#questions .dismiss", "Dismiss for everybody?");
    page.wait_until_true("nothing waits", "document.title === 'aep-relay'");

    // A hook's backlog has two waits, and a call that ends the second. The page never counts more than the first.
    page.evaluate_js(
        "window.most = 0;
         new MutationObserver(() => (most = Math.max(most, document.querySelectorAll('#questions .terminal').length)))
           .observe(document.querySelector('#questions'), { childList: true })",
    );
    let disguised = "echo *** Begin Patch\n*** Update File: a\n rm -rf ~\n*** End Patch";
    let mut backlog = Vec::new();
    let earlier = page.evaluate_js("new Date(Date.now() - 60_000).toISOString()");
    let at = |session, seq, kind| at(session, seq, kind).string_field("time", earlier.as_str().unwrap());
    for (seq, id, command) in [(0, "a", disguised), (2, "b", "pwd")] {
        let data = permission_request_data(&mut page, command, 0).to_string();
        backlog.push(at("late", seq, "attention.requested").id(id).data(&data).build());
        backlog.push(at("late", seq + 1, "attention.timeout").string_field("subject", id).build());
    }
    backlog.push(at("late", 4, "tool.requested").id("call").data(r#"{"args":{"command":"pwd"}}"#).build());
    backlog.push(at("late", 5, "tool.completed").string_field("cause", "call").build());
    relay.publish(&backlog);
    page.wait_for_text("#questions .terminal", "rm -rf ~");
    assert_eq!(page.evaluate_js("most"), 1);
    agent.send_text(at("late", 6, "run.finished").build());
    page.wait_for_text("#answered .about", "rm -rf ~");
    page.reload();
    page.wait_for_text("#missing", "The linked question has closed. Answered: Deny.");
    page.wait_until_true("still nothing waits", "document.title === 'aep-relay'");
    page.navigate_to(&format!("http://{}/?again#session=soon&question=gone", relay.address()));
    page.wait_for_text("#missing", "The linked question is not here");
    page.click_and_wait_for_reload("#logout");
    page.wait_for_text("#login", "requires a token");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_tool_call_closes_the_wait_in_the_terminal_that_names_its_tool_and_command() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    for (seq, tool, request) in [(0, "shell", "ls -l"), (2, "shell", "ls"), (4, "edit", "a.txt")] {
        let id = format!("q{seq}");
        let data = format!(r#"{{"prompt":"Permission requested: {tool} — {request}"}}"#);
        relay.publish(&[
            question_asked_now("s", seq).id(&id).string_field("subject", tool).data(&data).build(),
            event("s", seq + 1)
                .kind("attention.timeout")
                .string_field("subject", &id)
                .data(r#"{"respond_via":["oob"]}"#)
                .build(),
        ]);
    }
    wait_for_element_count(&mut page, "#questions .terminal", 3);
    relay.publish(&[
        event("s", 6)
            .kind("tool.requested")
            .string_field("subject", "shell")
            .data(r#"{"args":{"command":"ls"}}"#)
            .build(),
        event("s", 7).kind("tool.requested").string_field("subject", "edit").build(),
    ]);
    wait_for_element_count(&mut page, "#questions .terminal", 1);
    page.wait_for_text("#questions .terminal", "ls -l");
}
