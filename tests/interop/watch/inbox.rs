//! The inbox: questions of several sessions, the link to one question, and what becomes of a question.

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, question, wait_for_count};
use crate::chromium::Chromium;
use crate::devtools::Page;
use crate::support::*;

const OPEN_SESSIONS: &str = "[...document.querySelectorAll('#questions h3 a')].map((link) => link.textContent)";

/// Returns the data of a request like a hook's, which expires after `minutes`.
fn request(page: &mut Page, text: &str, minutes: u32) -> Value {
    json!({
        "kind": "permission", "prompt": format!("Permission requested: Bash — {text}\nWorking directory: ~/api"),
        "options": [{"id": "allow", "label": "Allow"}, {"id": "deny", "label": "Deny"}], "respond_via": ["control"],
        "expires_at": page.evaluate(&format!("new Date(Date.now() + {minutes} * 60_000).toISOString()")),
    })
}

#[test]
#[ignore = "needs Chromium and axe-core"]
fn a_link_opens_its_question_on_a_phone_and_the_inbox_follows_each_outcome() {
    let program = Chromium::find();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait("the token is asked for", "document.activeElement.id === 'token'");
    page.evaluate("document.querySelector('#remember').click()");
    page.enter("sesame");
    page.wait_for("#install", "aep-relay hook install codex --capture redacted --wait-while-away");

    // Counts the moments at which a new or newly enabled button could take a click that was meant for something else.
    page.evaluate(
        "window.exposed = 0;
         const seen = new WeakSet();
         new MutationObserver(() => document.querySelectorAll('.choices button:enabled').forEach((button) => {
           if (!seen.has(button) && getComputedStyle(button).pointerEvents !== 'none') exposed++;
           seen.add(button);
         })).observe(document.querySelector('#questions'), { childList: true, subtree: true, attributes: true })",
    );
    let mut agent = Ws::hello_with(&relay, "emitter", "codex", ANSWERS_ONLY);
    let at = |session: &str, seq, kind: &str| event(session, seq).kind(kind).agent("codex").text("run", "r");
    let ask = |session, data: Value| {
        question(session, 1)
            .agent("codex")
            .text("run", "r")
            .id("q&1")
            .text("subject", "Bash")
            .data(&data.to_string())
            .build()
    };
    let call = |session, command: &str| {
        let data = json!({"tool": {"name": "apply_patch"}, "args": {"command": command}}).to_string();
        at(session, 0, "tool.requested").text("subject", "Bash").data(&data).build()
    };
    let patch =
        format!("*** Begin Patch\n*** Update File: a.go\n@@\n-\told\n+\t<b>new\n{}*** End Patch", " same\n".repeat(80));
    agent.text(call("a b", &patch));
    agent.text(ask("a b", request(&mut page, &patch, 30)));
    agent.text(ask("later", request(&mut page, "make", 20)));
    let mut held = request(&mut page, "git push", 10);
    held["needs_hold"] = json!(true);
    agent.text(ask("soon", held));

    // An open page tells the agent that someone is there, without answering.
    let hold = agent.json();
    assert_eq!(
        (&hold["session"], &hold["hold"], &hold["data"]),
        (&json!("soon"), &json!(true), &json!({"answer": {}}))
    );
    wait_for_count(&mut page, ".choices button:enabled", 6);
    assert_eq!(page.evaluate(OPEN_SESSIONS), json!(["soon", "later", "a b"]));
    page.wait_for("#questions .question:first-child .left", "min left");
    assert_eq!(page.evaluate("exposed"), 0);

    // The link opens in a new tab, which has no session storage.
    page.open_tab("about:blank");
    page.resize(390, 664);
    page.visit(&format!("http://{}/#session=a+b&question=q%261", relay.address()));
    assert_eq!(agent.json()["hold"], true);
    wait_for_count(&mut page, ".choices button:enabled", 6);
    assert_eq!(page.evaluate(OPEN_SESSIONS), json!(["a b", "soon", "later"]));
    page.wait_for(".question .removed", "-\told");
    page.wait_for(".question .added", "+\t<b>new");
    page.wait_for(".question .status", "Scroll to read all");
    assert_eq!(page.evaluate("document.querySelectorAll('.question mark, #commands button').length"), 0);
    assert_eq!(page.evaluate("document.body.innerText.includes('No agent')"), false);
    let deny = page.evaluate("document.querySelectorAll('.choices button')[1].getBoundingClientRect().toJSON()");
    let [x, top, bottom] = ["x", "top", "bottom"].map(|side| deny[side].as_f64().unwrap());
    assert!(bottom - top >= 44.0 && top >= 0.0 && bottom <= 664.0, "{deny}");
    wait_for_count(&mut page, ".moving", 0);
    page.click_at(&json!([x + 20.0, top + 20.0]));
    let answer = agent.json();
    assert_eq!((&answer["session"], &answer["data"]["answer"]["option"]), (&json!("a b"), &json!("deny")));
    assert_eq!(page.evaluate("document.activeElement.matches('.question:first-child .status')"), true);

    // The card collapses, and the focus moves to the next one.
    agent.text(at("a b", 2, "attention.answered").text("subject", "q&1").data(&answer["data"].to_string()).build());
    agent.text(at("a b", 3, "run.finished").build());
    page.wait_for("#answered .status", "Answered: Deny.");
    assert_eq!(page.evaluate("document.activeElement.matches('#questions .question:first-child')"), true);
    page.wait_for("#spans .run", "r");
    wait_for_count(&mut page, "#spans .denied", 2);
    page.wait_for("#spans .denied", "apply_patch · update a.go");

    // After a timeout the agent asks in its terminal, until it moves on or the user dismisses the question.
    for session in ["soon", "later"] {
        agent.text(at(session, 2, "attention.timeout").text("subject", "q&1").build());
    }
    wait_for_count(&mut page, "#questions .terminal", 2);
    page.wait_for("#sessions .waiting", "Waiting in the terminal");
    assert_eq!(page.evaluate("document.title"), "(2) aep-relay");
    agent.text(at("soon", 3, "tool.completed").build());
    wait_for_count(&mut page, "#questions .terminal", 1);
    page.inspect("watch-inbox");
    page.press("#questions .dismiss", "Dismiss");
    page.wait("nothing waits", "document.title === 'aep-relay'");

    // A hook's backlog has two waits, and a call that ends the second. The page never counts more than the first.
    page.evaluate(
        "window.most = 0;
         new MutationObserver(() => (most = Math.max(most, document.querySelectorAll('#questions .terminal').length)))
           .observe(document.querySelector('#questions'), { childList: true })",
    );
    let disguised = "echo *** Begin Patch\n*** Update File: a\n rm -rf ~\n*** End Patch";
    let mut backlog = Vec::new();
    let earlier = page.evaluate("new Date(Date.now() - 60_000).toISOString()");
    let at = |session, seq, kind| at(session, seq, kind).text("time", earlier.as_str().unwrap());
    for (seq, id, command) in [(0, "a", disguised), (2, "b", "pwd")] {
        let data = request(&mut page, command, 0).to_string();
        backlog.push(at("late", seq, "attention.requested").id(id).data(&data).build());
        backlog.push(at("late", seq + 1, "attention.timeout").text("subject", id).build());
    }
    backlog.push(at("late", 4, "tool.requested").id("call").data(r#"{"args":{"command":"pwd"}}"#).build());
    backlog.push(at("late", 5, "tool.completed").text("cause", "call").build());
    relay.publish(&backlog);
    page.wait_for("#questions .terminal", "rm -rf ~");
    assert_eq!(page.evaluate("most"), 1);
    agent.text(at("late", 6, "run.finished").build());
    page.wait_for("#answered .about", "rm -rf ~");
    page.reload();
    page.wait_for("#missing", "The linked question has closed. Answered: Deny.");
    page.wait("still nothing waits", "document.title === 'aep-relay'");
    page.visit(&format!("http://{}/?again#session=soon&question=gone", relay.address()));
    page.wait_for("#missing", "The linked question is not here");
    page.press_to_reload("#logout");
    page.wait_for("#login", "requires a token");
    assert_eq!(page.complaints(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_tool_call_closes_the_wait_in_the_terminal_that_names_its_tool_and_command() {
    let program = Chromium::find();
    let relay = Relay::plain();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for("#link", "live");
    for (seq, tool, request) in [(0, "shell", "ls -l"), (2, "shell", "ls"), (4, "edit", "a.txt")] {
        let (id, data) = (format!("q{seq}"), format!(r#"{{"prompt":"Permission requested: {tool} — {request}"}}"#));
        relay.publish(&[
            question("s", seq).id(&id).text("subject", tool).data(&data).build(),
            event("s", seq + 1)
                .kind("attention.timeout")
                .text("subject", &id)
                .data(r#"{"respond_via":["oob"]}"#)
                .build(),
        ]);
    }
    wait_for_count(&mut page, "#questions .terminal", 3);
    relay.publish(&[
        event("s", 6).kind("tool.requested").text("subject", "shell").data(r#"{"args":{"command":"ls"}}"#).build(),
        event("s", 7).kind("tool.requested").text("subject", "edit").build(),
    ]);
    wait_for_count(&mut page, "#questions .terminal", 1);
    page.wait_for("#questions .terminal", "ls -l");
}
