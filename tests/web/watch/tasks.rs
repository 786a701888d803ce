//! The list, its search, the cards and the summary agree on a session's task.
//!
//! The task is the latest `prompt` of `run.started` that has at least 30 bytes or starts with `/goal` or `/review`, or
//! else the first. A coding agent's prompt that starts with `<` does not replace it. The task that a hook quotes in a
//! later event takes precedence. Any other prompt after it appears below. The search for the task covers about 1,000
//! starts and ends of runs and subagents, so an older task is not found.

use serde_json::{Value, json};

use super::session_summary::open_on_phone;
use super::{question_asked_now, wait_for_element_count};
use crate::support::devtools::Page;
use crate::support::*;

const FIRST: &str = "Fix the typo";
const GOAL: &str = "/goal Move all users";
const TASK: &str = "Move all users to the new accounts table";
const DELEGATED: &str = "Search the repository for uses of passwords";

/// An event's type, run and data.
type Step = (&'static str, &'static str, Value);

fn start(run: &'static str, prompt: &str) -> Step {
    ("run.started", run, json!({ "prompt": prompt }))
}

fn finish(run: &'static str) -> Step {
    ("run.finished", run, json!({}))
}

fn ask(run: &'static str, quote: Option<&str>) -> Step {
    ("attention.requested", run, json!({"prompt": "drop table", "prompt.task": quote}))
}

/// Returns each session's name, its task, and what follows its first run.
fn sessions() -> Vec<(&'static str, &'static str, Vec<Step>)> {
    let spawn = || ("delegation.subagent.started", "sub", json!({}));
    let notice = "<task-notification>The build has finished</task-notification>";
    let unprompted = ("run.started", "c", json!({"trigger": "agent"}));
    vec![
        ("goal", GOAL, vec![start("b", GOAL), ask("b", Some(GOAL))]),
        ("later-turn", GOAL, vec![start("b", GOAL), finish("b"), unprompted]),
        ("only-quoted", "Move users", vec![ask("b", Some("Move users"))]),
        ("finished", TASK, vec![start("b", TASK), finish("b")]),
        ("continued", TASK, vec![start("b", TASK), finish("b"), start("c", "go on"), ask("c", None)]),
        ("steered", TASK, vec![start("b", TASK), start("b", "faster")]),
        ("notified*", TASK, vec![start("b", TASK), finish("b"), start("c", notice)]),
        (
            "delegating",
            TASK,
            vec![start("b", TASK), spawn(), start("sub", DELEGATED), finish("sub"), start("again", DELEGATED)],
        ),
        ("after-subagent", TASK, vec![spawn(), start("sub", DELEGATED), finish("sub"), start("b", TASK)]),
        ("unchanged", FIRST, vec![start("b", "go on")]),
    ]
}

fn publish_session(relay: &Relay, name: &str, later: Vec<Step>) {
    let opening = [("session.started", "a", json!({ "label": name })), start("a", FIRST), finish("a")];
    let events = opening.into_iter().chain(later).zip(0..).map(|((kind, run, data), seq)| {
        let event = question_asked_now(name, seq).agent("codex").kind(kind).string_field("run", run);
        event.string_field("capture", "redacted").data(&data.to_string()).build()
    });
    relay.publish(&events.collect::<Vec<_>>());
}

/// Checks the search, the rows and the cards before any session is opened, and then the summaries.
fn assert_tasks(page: &mut Page) {
    page.wait_for_text("#total", &sessions().len().to_string());
    page.fill_input("#find", "move users");
    wait_for_element_count(page, "#sessions li", sessions().len() - 1);
    wait_for_element_count(page, "#sessions[aria-busy=false]", 1);
    page.fill_input("#find", FIRST);

    for (name, task, steps) in sessions() {
        page.wait_for_text(&format!("[data-session='{name}'] .prompt"), task);
        if steps.iter().any(|(kind, ..)| *kind == "attention.requested") {
            page.wait_for_text(&format!(".question[aria-label^='{name}:'] .task"), task);
        }
    }

    for (name, task, _) in sessions() {
        page.click_element_with_text(&format!("[data-session='{name}']"), task);
        page.wait_for_text("#task", task);
        page.wait_for_text("#sessions [aria-pressed=true] .prompt", task);
    }
    page.click_element_with_text("#shut", "✕");
}

#[test]
#[ignore = "needs Chromium"]
fn every_place_shows_the_current_task_live_after_a_reload_and_from_stored_history() {
    let directory = scratch_directory("page-tasks");
    let start_relay =
        || Relay::start(|options| _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()));
    let mut relay = start_relay();
    let mut page = open_on_phone(&relay, "");
    page.wait_for_text("#first", "Nothing has been published yet");

    for (name, _, steps) in sessions() {
        publish_session(&relay, name, steps);
    }
    assert_tasks(&mut page);

    page.reload();
    assert_tasks(&mut page);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    page.navigate_to("about:blank");
    assert_eq!(relay.terminate().code(), Some(0));
    let relay = start_relay();
    page.navigate_to(&format!("http://{}/", relay.address()));
    assert_tasks(&mut page);
}

#[test]
#[ignore = "needs Chromium"]
fn a_card_never_shows_the_task_of_a_later_run() {
    let relay = Relay::start_default();
    let mut page = open_on_phone(&relay, "");
    page.wait_for_text("#first", "Nothing has been published yet");

    for (name, task, steps) in [
        ("quoted", GOAL, vec![start("b", GOAL), ask("b", Some(GOAL)), start("c", TASK)]),
        ("replaced", "", vec![start("b", GOAL), ask("b", None), start("c", TASK)]),
        ("parallel", "", vec![start("b", GOAL), start("c", TASK), ask("b", None)]),
    ] {
        publish_session(&relay, name, steps);
        let card = format!(".question[aria-label^='{name}:']");
        page.wait_for_text(&card, "drop table");
        page.wait_for_text(&format!("[data-session={name}] .prompt"), TASK);

        let shown = page.evaluate_js(&format!("document.querySelector(`{card} .task`).textContent"));
        assert_eq!(shown, task, "{name}");
    }
}

/// **Find a session** searches all names, ids, directories, tasks, first prompts and states. Only a task that a short
/// prompt or a subagent has followed takes requests of its own.
#[test]
#[ignore = "needs Chromium"]
fn a_search_finds_the_tasks_of_unlisted_sessions_without_a_request_for_each() {
    let relay = Relay::start_default();
    for number in 0..400 {
        let mut steps = vec![start("b", &format!("{TASK} of shop{number}.")), finish("b")];
        // A short last prompt hides the task from a request for many sessions.
        if (1..130).contains(&number) {
            steps.push(start("c", "go on"));
        }
        publish_session(&relay, &format!("s{number}"), steps);
    }
    let mut page = open_on_phone(&relay, "");
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    page.evaluate_js("const load = fetch; window.requests = 0; fetch = (...all) => (requests++, load(...all)); 0");

    page.evaluate_js(
        "const coverage = document.querySelector('#coverage');
         window.notices = [];
         new MutationObserver(() => notices.push(coverage.textContent)).observe(coverage, { childList: true })",
    );

    page.fill_input("#find", "shop0.");
    page.wait_for_text("#sessions[aria-busy=false] .prompt", "shop0.");
    assert_eq!(page.evaluate_js("notices"), json!(["Still searching…", ""]));
    let requests = page.evaluate_js("requests").as_u64().unwrap();
    assert!((1..400).contains(&requests), "{requests} requests");

    page.fill_input("#find", "shop1.");
    page.wait_for_text("#sessions[aria-busy=false] .prompt", "shop1.");
}
