//! The watch page agrees with `GET /questions` through gaps, restarts, overflows and events that arrive out of order.

use std::fs;

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, permission_data, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;

const PROMPTS: &str = "[...document.querySelectorAll('#questions pre')].map((one) => one.textContent).sort()";

/// A script that keeps the timer of the list's periodic check from firing until [`run_periodic_check`] is called.
const HOLD_PERIODIC_CHECK: &str = "const later = setTimeout;
    window.setTimeout = (action, ms) => {
        if (!String(action).includes('#update')) return later(action, ms);
        window.periodicCheck = ms > 20000 && action;
        return periodicCheck ? 0 : later(action, ms);
    };";

fn run_periodic_check(page: &mut Page) {
    page.wait_until_true("a check is scheduled", "periodicCheck && (periodicCheck(), periodicCheck = null, true)");
}

/// Returns a question whose id and prompt are `id`.
fn question_event(session: &str, seq: u64, id: &str) -> EventBuilder {
    question_asked_now(session, seq).id(id).data(&permission_data(id).to_string())
}

/// Returns an event that names a question, and whose time is now.
fn outcome_event(session: &str, seq: u64, kind: &str, id: &str) -> EventBuilder {
    question_asked_now(session, seq).kind(kind).string_field("subject", id)
}

/// Waits until the page is live, and has exactly the cards with these prompts.
#[track_caller]
fn expect_cards(page: &mut Page, prompts: &[&str]) {
    let is_settled = "document.querySelector('#link').textContent === 'live' && document.querySelector('#sessions').ariaBusy === 'false'";
    let expected = Value::from(json!(prompts).to_string());
    page.wait_until_true(
        &format!("the cards {prompts:?}"),
        &format!("{is_settled} && JSON.stringify({PROMPTS}) === {expected}"),
    );
}

/// The page reloads the questions after a gap, and checks every 30 seconds whether they have changed.
#[test]
#[ignore = "needs Chromium"]
fn after_a_gap_the_page_closes_and_adds_the_questions_whose_events_were_evicted() {
    let program = Chromium::find_headless_shell();
    let mut browser = None;
    for link in ["", "filter=type%3Derror.*"] {
        let relay = Relay::start(|options| _ = options.env("AEP_BUFFER", 2));
        relay.publish(&["answered", "moved", "stays"].map(|name| question_event(name, 0, name).build()));
        let wire = Proxy::forward_to(relay.address());
        let page = browser.get_or_insert_with(|| Page::open(&program, &relay, "about:blank"));
        page.navigate_to(&format!("http://{}/#{link}", wire.address));
        expect_cards(page, &["answered", "moved", "stays"]);
        wire.simulate_outage(|| {
            relay.publish(&[
                outcome_event("answered", 1, "attention.answered", "answered").build(),
                outcome_event("moved", 1, "attention.timeout", "moved").agent("codex").build(),
                question_event("new", 1, "new").build(),
            ]);
            for name in ["answered", "moved", "new"] {
                relay.publish(&[2, 3].map(|seq| event(name, seq).kind("progress.status").build()));
            }
        });
        expect_cards(page, &["moved", "new", "stays"]);
        page.wait_for_text("#questions .terminal", "moved");
        page.wait_for_text("#answered", "no longer waits");
        // With a filter, the page does not receive this event.
        relay.publish(&[event("moved", 4).kind("tool.completed").build()]);
        expect_cards(page, &["new", "stays"]);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn after_a_restart_the_page_shows_the_questions_that_the_relay_has_kept() {
    let program = Chromium::find_headless_shell();
    let mut browser = None;
    // Each case has the setting, and whether the relay finds its data again.
    for (history, is_kept) in [("off", false), ("on", true), ("on", false)] {
        let directories = [scratch_directory("page-restart"), scratch_directory("page-restart-empty")];
        let start = |port: u16, directory: usize| {
            Relay::start(|options| {
                options.env("AEP_PORT", port).env("AEP_HISTORY", history);
                options.env("AEP_DATA_DIR", directories[directory].display());
            })
        };
        let mut relay = start(0, 0);
        let first = question_event("s", 0, "first").build();
        relay.publish(&[&first]);
        let page = browser.get_or_insert_with(|| Page::open(&program, &relay, "about:blank"));
        page.navigate_to(&format!("http://{}/", relay.address()));
        expect_cards(page, &["first"]);
        relay.kill();
        let relay = start(relay.address().port(), usize::from(!is_kept));
        relay.publish(&[question_event("t", 0, "second").build()]);
        expect_cards(page, if is_kept { &["first", "second"] } else { &["second"] });
        // The agent repeats its request.
        relay.publish(&[first, question_event("u", 0, "third").build()]);
        expect_cards(page, &["first", "second", "third"]);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_goes_live_only_with_the_question_list_and_applies_earlier_answers() {
    let relay = Relay::start_default();
    relay.publish(&["answered", "stays"].map(|name| question_event(name, 0, name).build()));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, "about:blank");
    // The first request fails, and the response to the second is held back.
    let source = "const direct = fetch;
        const held = new Promise((resolve) => (window.release = resolve));
        window.lists = 0;
        window.fetch = async (url, options) => {
            if (!String(url).includes('/questions')) return direct(url, options);
            const body = await (await direct(url, options)).text();
            return ++lists === 1 ? new Response('', { status: 503 }) : held.then(() => new Response(body));
        };";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
    page.navigate_to(&format!("http://{}/", relay.address()));
    page.wait_until_true("the second request", "lists === 2");
    relay.publish(&[outcome_event("answered", 1, "attention.answered", "answered").build()]);
    page.wait_for_text("#log .type", "attention.answered");
    page.wait_for_text("#link", "loading");
    page.evaluate_js("release()");
    expect_cards(&mut page, &["stays"]);
}

/// The page differs from the relay in one rule: it reads an `expires_at` without a zone in the browser's zone.
#[test]
#[ignore = "needs Chromium"]
fn live_events_open_and_close_the_same_questions_as_on_the_relay() {
    let relay = Relay::start_default();
    let repeated = question_event("repeated", 0, "repeated").build();
    let expired = json!({"prompt": "expired", "expires_at": "2020-01-01T00:00:00Z"});
    relay.publish(&[
        repeated.clone(),
        outcome_event("repeated", 1, "attention.answered", "repeated").build(),
        event("late", 5).kind("run.finished").build(),
        question_event("expired", 0, "expired").data(&expired.to_string()).build(),
        question_event("moved", 0, "moved").build(),
        outcome_event("moved", 1, "attention.timeout", "moved").agent("codex").build(),
    ]);
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.address()));
    expect_cards(&mut page, &["moved"]);
    relay.publish(&[
        repeated,
        question_event("late", 3, "after its run").build(),
        question_event("late", 4, "of another run").string_field("run", "other").build(),
        outcome_event("expired", 1, "attention.timeout", "expired").agent("claude-code").build(),
        outcome_event("moved", 2, "attention.resolved", "moved").build(),
    ]);
    for _ in ["live", "from the list"] {
        expect_cards(&mut page, &["expired", "of another run"]);
        page.wait_for_text("#questions .terminal", "expired");
        assert_eq!(page.evaluate_js("document.querySelector('#answered').textContent.includes('its run')"), false);
        page.reload();
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_token_that_reads_only_requests_sees_that_a_question_waits_in_the_terminal() {
    let directory = scratch_directory("page-requests-only");
    let config = directory.join("relay.toml");
    let token_file = directory.join("phone.token");
    fs::write(&token_file, "phone-token-0123456789").unwrap();
    let grants = "read = [{ filter = { type = 'attention.requested' } }]";
    fs::write(&config, format!("[[auth.token]]\nname = 'phone'\nfile = '{}'\n{grants}", token_file.display())).unwrap();
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CONFIG", config.display()));
    for name in ["announced", "moved"] {
        relay.publish(&[
            question_event(name, 0, name).build(),
            outcome_event(name, 1, "attention.timeout", name).agent("codex").build(),
        ]);
    }
    relay.publish(&[
        question_asked_now("announced", 2).data(r#"{"prompt":"Claude waits","respond_via":["oob"]}"#).build(),
        question_event("answered", 0, "answered").build(),
        outcome_event("answered", 1, "attention.answered", "answered").build(),
    ]);
    let link = format!("http://{}/#token=phone-token-0123456789&session=answered&question=answered", relay.address());
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, "about:blank");
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": HOLD_PERIODIC_CHECK }));
    page.navigate_to(&link);
    expect_cards(&mut page, &["announced", "moved"]);
    wait_for_element_count(&mut page, "#questions .terminal", 2);
    page.wait_for_text("#missing", "The linked question has closed.");

    // The token may not read this event, so only the periodic reload closes the card.
    relay.publish(&[outcome_event("moved", 2, "attention.resolved", "moved").build()]);
    run_periodic_check(&mut page);
    expect_cards(&mut page, &["announced"]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_link_to_a_closed_question_shows_the_open_ones_while_its_history_fails() {
    let relay = Relay::start_default();
    relay.publish(&["answered", "stays"].map(|name| question_event(name, 0, name).build()));
    relay.publish(&[outcome_event("answered", 1, "attention.answered", "answered").build()]);
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, "about:blank");
    let source = "const direct = fetch;
        window.isFailing = true;
        window.fetch = async (url, options) => isFailing && String(url).includes('/history?session=')
            ? new Response('', { status: 503 }) : direct(url, options);";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
    page.navigate_to(&format!("http://{}/#session=answered&question=answered", relay.address()));
    page.wait_for_text("#questions", "stays");
    page.wait_for_text("#missing", "Loading the linked question");
    page.evaluate_js("isFailing = false");
    page.wait_for_text("#missing", "The linked question has closed.");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_loads_a_truncated_request_and_warns_of_an_overflow() {
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER_BYTES", "4MiB").env("AEP_MAX_BODY", "128KiB").env("AEP_BUFFER", 2);
        options.env("AEP_CORES", 2);
    });
    let large = |name: &str| {
        let data = permission_data(&format!("{} end of {name}", "x".repeat(50_000)));
        question_event(name, 0, name).data(&data.to_string()).build()
    };
    relay.publish(&[large("kept"), large("evicted")]);
    relay.publish(&[1, 2].map(|seq| event("evicted", seq).kind("progress.status").build()));
    let items = relay.get("/questions").json()["questions"].take();
    assert_eq!([&items[0]["truncated"], &items[1]["truncated"]], [true, true]);
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    page.wait_for_text("#questions", "end of kept");
    page.wait_for_text("#questions .status", "no longer has the text");
    wait_for_element_count(&mut page, ".choices button", 2);

    relay.publish(&Vec::from_iter((0..201).map(|seq| question_event("many", seq, &format!("q{seq}")).build())));
    page.reload();
    page.wait_for_text("#missing", "Open questions may be missing");
    page.wait_for_text("#link", "incomplete");
    page.wait_for_text("#questions", "q200");
    page.screenshot_and_check_accessibility("watch-incomplete");
}

#[test]
#[ignore = "needs Chromium"]
fn sessions_beyond_the_first_page_get_their_state_and_their_name_in_a_notification() {
    let relay = Relay::start_default();
    relay.publish(&[
        event("named", 0).kind("session.started").data(r#"{"label":"Nightly audit"}"#).build(),
        // The question is old enough for a silent session, but its agent has published since.
        question_event("active", 0, "old").string_field("time", "2020-01-01T00:00:00Z").build(),
        question_asked_now("active", 1).kind("progress.status").build(),
    ]);
    relay.publish(&Vec::from_iter(
        (0..300).map(|number| question_asked_now(&format!("s{number}"), 0).kind("run.started").build()),
    ));
    let mut page = Page::open(&Chromium::find_executable(), &relay, &format!("http://{}/", relay.address()));
    page.call_browser_devtools_method("Browser.grantPermissions", json!({"permissions": ["notifications"]}));
    expect_cards(&mut page, &["old"]);
    page.click_element_with_text("#notify", "Notify me");
    page.wait_for_text("#notify[aria-pressed=true]", "Notify me");
    // A background tab draws no frames.
    page.evaluate_js(
        "window.raised = [];
         window.requestAnimationFrame = () => 0;
         window.Notification = class { constructor(title) { raised.push(title); } close() {} }; 0",
    );
    relay.publish(&[question_event("named", 1, "new").build()]);
    page.wait_until_true("a notification", "raised.length");
    assert_eq!(page.evaluate_js("raised"), json!(["coder asks: Nightly audit"]));
}

/// Starts a relay with the main token `sesame` and the read-only token `viewer`. Returns the latter's file too.
fn start_relay_with_viewer() -> (Relay, std::path::PathBuf) {
    let directory = scratch_directory("viewer");
    let [file, config] = ["token", "relay.toml"].map(|name| directory.join(name));
    fs::write(&file, "viewer").unwrap();
    fs::write(&config, format!("[[auth.token]]\nname = 'viewer'\nfile = {file:?}\nread = true\n")).unwrap();
    (Relay::start(|options| _ = options.token("sesame").env("AEP_CONFIG", config.display())), file)
}

/// **Dismiss** asks for confirmation. If a proxy refuses `POST /events` while the user is signed in, it hides the
/// question on that page only.
#[test]
#[ignore = "needs Chromium"]
fn dismiss_closes_a_question_on_every_page_unless_the_token_may_not_answer() {
    let (relay, _) = start_relay_with_viewer();
    let open = |link: &str| {
        Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/#{link}", relay.address()))
    };
    let dismiss = |page: &mut Page| {
        wait_for_element_count(page, "#questions .question:not(.moving) .dismiss:not([hidden])", 1);
        page.click_element_with_text("#questions .dismiss", "Dismiss");
        page.click_element_with_text("#questions .dismiss", "Dismiss for everybody?");
    };
    let mut approver = open("token=sesame&session=s");
    let mut viewer = open("token=viewer&filter=type%3Derror.*");
    expect_cards(&mut approver, &[]);
    expect_cards(&mut viewer, &[]);

    relay.publish(&[
        question_event("s", 0, "first").build(),
        dismissal_event("s", "first").without_field("relaydismiss").build(),
    ]);
    expect_cards(&mut viewer, &["first"]);
    dismiss(&mut approver);
    viewer.wait_for_text("#answered .status", "Dismissed.");
    wait_for_element_count(&mut approver, "#spans .closed", 1);
    assert_eq!(relay.get("/questions").json()["questions"], json!([]));

    relay.publish(&[question_event("s", 1, "second").build()]);
    dismiss(&mut viewer);
    viewer.wait_for_text("#answered .status", "Dismissed only in this browser.");
    approver.navigate_to(&format!("http://{}/?again#session=s&question=first", relay.address()));
    approver.wait_for_text("#missing", "The linked question has closed. Dismissed.");
    expect_cards(&mut approver, &["second"]);

    // A proxy may fail for a moment, or refuse every POST.
    for (status, element, text) in
        [(502, "#questions .status", "Not dismissed"), (405, "#answered", "Dismissed only in this browser.")]
    {
        approver.evaluate_js(&format!(
            "window.direct ??= fetch;
             window.fetch = async (url, init) =>
               init?.method === 'POST' ? new Response('', {{ status: {status} }}) : direct(url, init); 0"
        ));
        dismiss(&mut approver);
        approver.wait_for_text(element, text);
    }
}

/// A deadline is near when less than 15 minutes are left.
#[test]
#[ignore = "needs Chromium"]
fn a_card_shows_how_long_it_has_waited_until_its_deadline_is_near() {
    let relay = Relay::start_default();
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.address()));
    let mut in_minutes =
        |minutes: i32| page.evaluate_js(&format!("new Date(Date.now() + {minutes} * 60_000).toISOString()"));
    for (name, minutes) in [("near", 10), ("far", 23 * 60)] {
        let mut data = permission_data(name);
        data["expires_at"] = in_minutes(minutes);
        let asked = question_event(name, 0, name).json_field("time", &in_minutes(-70).to_string());
        relay.publish(&[asked.data(&data.to_string()).build()]);
    }

    page.wait_for_text("#questions .question:first-child .left:not(.dim)", "min left");
    page.wait_for_text("#questions .question:last-child .left.dim", "waiting 1 h");
    page.screenshot_and_check_accessibility("watch-waited");
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_whose_token_is_no_longer_accepted_changes_its_title_and_notifies_once() {
    let (relay, token_file) = start_relay_with_viewer();
    relay.publish(&[question_event("s", 0, "q").build()]);
    let mut page =
        Page::open(&Chromium::find_executable(), &relay, &format!("http://{}/#token=viewer", relay.address()));
    page.call_browser_devtools_method("Browser.grantPermissions", json!({"permissions": ["notifications"]}));
    expect_cards(&mut page, &["q"]);
    page.click_element_with_text("#notify", "Notify me");
    page.wait_for_text("#notify[aria-pressed=true]", "Notify me");
    let record = "window.raised = [];
        window.Notification = class { static permission = 'granted'; constructor(title) { raised.push(title); } };";
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({"source": record}));

    fs::write(token_file, "renewed").unwrap();
    page.wait_for_new_document(|_| relay.reload());
    page.wait_until_true("the title changes", "document.title === 'Signed out · aep-relay'");
    page.type_and_submit("wrong");
    page.wait_for_text("#denied", "rejected this token");
    page.type_and_submit("renewed");
    page.wait_until_true("the title counts again", "document.title === '(1) aep-relay'");
    assert_eq!(page.evaluate_js("raised"), json!(["Signed out · aep-relay"]));
}

/// Opens a page whose requests for questions return `window.list` while that is set, as another relay of a cluster may.
fn open_page_with_replaceable_list(relay: &Relay) -> Page {
    let mut page =
        Page::open(&Chromium::find_headless_shell(), relay, &format!("http://{}/#token=sesame", relay.address()));
    expect_cards(&mut page, &[]);
    page.evaluate_js(
        "const direct = fetch;
         window.fetch = async (url, options) =>
           window.list && String(url).includes('/questions') ? Response.json(await list) : direct(url, options); 0",
    );
    page
}

#[test]
#[ignore = "needs Chromium"]
fn a_card_keeps_its_typed_text_while_the_list_stalls_lags_or_is_incomplete() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = open_page_with_replaceable_list(&relay);
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);

    // Live events enable and disable cards although no list arrives.
    page.evaluate_js("window.list = new Promise((resolve) => (window.release = resolve)); 0");
    agent.send_text(event("s", 0).build());
    agent.send_text(question_event("s", 1, "stays").build());
    agent.send_text(question_event("s", 2, "answered").build());
    wait_for_element_count(&mut page, ".reply:enabled", 2);
    agent.send_text(outcome_event("s", 3, "attention.answered", "answered").build());
    wait_for_element_count(&mut page, ".reply:enabled", 1);
    page.fill_input(".reply:enabled", "draft");

    page.evaluate_js("release({ questions: [], next: null })");
    expect_cards(&mut page, &["stays"]);

    page.evaluate_js("list = null");
    agent.send_text(question_event("s", 4, "then").build());
    expect_cards(&mut page, &["stays", "then"]);

    page.evaluate_js("list = { questions: [], next: null, incomplete: true }; 0");
    agent.send_text(outcome_event("s", 5, "attention.timeout", "then").build());
    page.wait_for_text("#answered", "timed out");
    page.wait_for_text("#link", "incomplete");
    assert_eq!(page.evaluate_js("document.querySelector('.reply:enabled').value"), "draft");
}

#[test]
#[ignore = "needs Chromium"]
fn a_list_that_keeps_a_question_overrules_its_ending_but_not_its_dismissal() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = open_page_with_replaceable_list(&relay);
    relay.publish(&["dismissed", "kept"].map(|name| question_event(name, 0, name).build()));
    expect_cards(&mut page, &["dismissed", "kept"]);

    page.evaluate_js(&format!("window.list = {}; 0", relay.get("/questions").text()));
    relay.publish(&[outcome_event("kept", 1, "attention.resolved", "kept").build()]);
    page.wait_for_text("#log .type", "attention.resolved");
    relay.publish(&[dismissal_event("dismissed", "dismissed").build()]);
    page.wait_for_text("#answered", "Dismissed.");

    page.wait_until_true("the kept question counts again", "document.title === '(1) aep-relay'");
    expect_cards(&mut page, &["kept"]);
}

/// Opens a page that runs `body` in place of each request for questions. There, `read()` makes the request.
/// The page makes no periodic reads.
fn open_page_with_intercepted_list(relay: &Relay, body: &str) -> Page {
    let mut page = Page::open(&Chromium::find_headless_shell(), relay, "about:blank");
    let source = format!(
        "const direct = fetch;
         window.fetch = async (url, options) => {{
           const read = () => direct(url, options);
           if (!String(url).includes('/questions')) return read();
           {body}
         }};
         {HOLD_PERIODIC_CHECK}
         window.setInterval = () => 0;"
    );
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));
    page.navigate_to(&format!("http://{}/", relay.address()));
    page
}

#[test]
#[ignore = "needs Chromium"]
fn live_events_open_move_and_close_cards_while_the_list_fails() {
    let relay = Relay::start_default();
    let mut page =
        open_page_with_intercepted_list(&relay, "return window.isBack ? read() : new Response('', { status: 403 });");
    page.wait_for_text("#link", "loading");
    relay.publish(&["answered", "moved"].map(|name| question_event(name, 0, name).build()));
    wait_for_element_count(&mut page, "#questions .question", 2);

    relay.publish(&[
        outcome_event("answered", 1, "attention.answered", "answered").build(),
        outcome_event("moved", 1, "attention.timeout", "moved").data(r#"{"respond_via":["oob"]}"#).build(),
        question_asked_now("new", 0).data(r#"{"prompt":"new","respond_via":["oob"]}"#).build(),
    ]);
    page.wait_for_text("#answered .status", "Answered.");
    wait_for_element_count(&mut page, "#questions .terminal", 2);

    page.evaluate_js("window.isBack = true");
    expect_cards(&mut page, &["moved", "new"]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_list_from_before_an_answer_does_not_move_its_question_to_the_terminal() {
    let relay = Relay::start_default();
    relay.publish(&[question_event("s", 0, "q").build()]);
    let mut page = open_page_with_intercepted_list(
        &relay,
        "const text = await (await read()).text();
         if (text.includes('attention.timeout') && !window.release) await new Promise((go) => (window.release = go));
         return new Response(text);",
    );
    expect_cards(&mut page, &["q"]);

    relay.publish(&[outcome_event("s", 1, "attention.timeout", "q").data(r#"{"respond_via":["oob"]}"#).build()]);
    page.wait_until_true("a list with the move", "!!window.release");
    relay.publish(&[outcome_event("s", 2, "attention.answered", "q").build()]);
    page.wait_for_text("#log .type", "attention.answered");
    page.evaluate_js("release()");

    expect_cards(&mut page, &[]);
    page.wait_for_text("#answered .status", "Answered.");
}

#[test]
#[ignore = "needs Chromium"]
fn a_long_list_appears_page_by_page_and_is_not_read_again_when_many_sessions_change() {
    let relay = Relay::start_default();
    let name = |number: u32| format!("{number:036}");
    for numbers in [0..550, 550..1100] {
        relay.publish(&Vec::from_iter(numbers.map(|number| question_event(&name(number), 0, "q").build())));
    }
    let mut page = open_page_with_intercepted_list(
        &relay,
        "if (String(url).includes('before=')) await new Promise((go) => (window.release = go));
         if (String(url).includes('filter=')) await window.held;
         (window.urls ??= []).push(String(url));
         return read();",
    );
    page.wait_for_text("#waiting", "1,000 waiting");
    page.evaluate_js("window.held = new Promise((go) => (window.resume = go)); release()");
    page.wait_for_text("#link", "live");

    relay.publish(&Vec::from_iter((0..60).map(|n| outcome_event(&name(n), 1, "attention.answered", "q").build())));
    page.wait_until_true("all answers", "document.title === '(1040) aep-relay'");
    page.evaluate_js("resume()");

    page.wait_until_true("a read of each session", r"new Set(urls.join().match(/%22\d{36}%22/g)).size === 60");
}

#[test]
#[ignore = "needs Chromium"]
fn an_answer_closes_its_card_without_a_read_and_a_lagging_list_does_not_reopen_it() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = open_page_with_replaceable_list(&relay);
    relay.publish(&["page", "stays", "terminal"].map(|name| question_event(name, 0, name).build()));
    expect_cards(&mut page, &["page", "stays", "terminal"]);
    let lagging = relay.get("/questions").text();

    // No read returns, and the timer that gives up on a read never fires.
    page.evaluate_js(
        "window.list = new Promise((resolve) => (window.release = resolve));
         const later = setTimeout;
         window.setTimeout = (action, ms) => (String(action).includes('presume') ? 0 : later(action, ms)); 0",
    );
    let in_terminal = r#"{"resolution":"answered","via":"oob"}"#;
    relay.publish(&[
        outcome_event("page", 1, "attention.answered", "page").build(),
        outcome_event("terminal", 1, "attention.resolved", "terminal").data(in_terminal).build(),
    ]);
    wait_for_element_count(&mut page, "#answered .question", 2);

    page.evaluate_js(&format!("release({lagging})"));
    expect_cards(&mut page, &["stays"]);
}

#[test]
#[ignore = "needs Chromium"]
fn an_idle_page_downloads_its_questions_only_once() {
    let relay = Relay::start_default();
    relay.publish(&Vec::from_iter((0..1000).map(|number| question_event(&format!("s{number}"), 0, "q").build())));
    let mut page = open_page_with_intercepted_list(
        &relay,
        "const list = await (await read()).json();
         (window.counts ??= []).push(list.questions?.length ?? 0);
         return Response.json(list);",
    );
    page.wait_for_text("#waiting", "1,000 waiting");

    for _ in 0..3 {
        run_periodic_check(&mut page);
    }
    page.wait_until_true("the last check has ended", "window.periodicCheck");
    assert_eq!(page.evaluate_js("counts.reduce((sum, count) => sum + count)"), 1000);
}

#[test]
#[ignore = "needs Chromium"]
fn dismiss_asks_first_and_withdraws_its_question_when_the_agent_returns() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    relay.publish(&[question_event("s", 0, "q").build()]);
    let mut page =
        Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/#token=sesame", relay.address()));
    page.click_element_with_text(".dismiss", "Dismiss");
    page.evaluate_js("document.querySelector('.dismiss').dispatchEvent(new MouseEvent('click', { detail: 2 }))");
    page.wait_for_text(".dismiss", "Dismiss for everybody?");
    page.wait_for_text(".question .status", "may still be waiting");
    page.screenshot_and_check_accessibility("watch-dismiss");

    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    agent.send_text(event("s", 1).kind("progress.status").build());
    page.wait_for_text(".question button:enabled", "Allow");
    assert_eq!(page.evaluate_js("document.querySelector('.dismiss[hidden]').textContent"), "Dismiss");
    assert_eq!(relay.get("/questions").json()["questions"][0]["answerable"], true);
}
