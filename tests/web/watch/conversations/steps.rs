//! An answer shows its tool calls with their outcomes, and is one message even if each step has its own event.

use serde_json::{Value, json};

use super::open_on_phone;
use super::rows::*;
use crate::support::*;
use crate::watch::wait_for_element_count;

fn text(length: usize) -> Value {
    json!({"type": "text", "length": length})
}

/// Returns a call of the tool `refund` with these further fields.
fn refund(order: u64, state: &str, fields: Value) -> Value {
    let call = json!({"type": "tool-refund", "toolCallId": format!("c{order}"), "state": state, "input": order});
    merged(call, fields)
}

fn paid(order: u64) -> Value {
    refund(order, "output-available", json!({"output": "paid"}))
}

fn merged(mut object: Value, fields: Value) -> Value {
    object.as_object_mut().unwrap().extend(serde_json::from_value::<serde_json::Map<_, _>>(fields).unwrap());
    object
}

/// Returns an event with a text and then a paid refund. The step at index 0 begins the message, and the others continue it.
fn step(id: &'static str, index: u64, words: &str, fields: Value) -> Stored {
    let data = merged(json!({"text": words, "parts": [text(words.len()), paid(index)]}), fields);
    match index {
        0 => (AGENT, id, data),
        _ => (AGENT, format!("{id}-{index}").leak(), merged(data, json!({"continues": id, "keep": 2 * index}))),
    }
}

#[test]
#[ignore = "needs Chromium"]
fn each_tool_call_stands_in_its_message_with_its_outcome() {
    let (relay, mut page) = watch_chat();
    let approval = |approved: bool| json!({"approval": {"id": "p", "approved": approved}});
    let long = "x".repeat(300);
    let calls = [
        (paid(1), r#"refund(1) returned "paid""#.to_owned()),
        (refund(2, "output-denied", approval(false)), "refund(2) denied".into()),
        (refund(3, "output-error", json!({"errorText": "<b>Closed</b>"})), r#"refund(3) error "<b>Closed</b>""#.into()),
        (refund(4, "approval-requested", json!({"approval": {"id": "p"}})), "refund(4) not approved".into()),
        (refund(5, "approval-responded", approval(true)), "refund(5) approved, no result".into()),
        (refund(6, "approval-responded", approval(false)), "refund(6) denied".into()),
        (refund(7, "input-available", json!({})), "refund(7) no result".into()),
        (refund(8, "output-available", json!({"output": 0, "preliminary": true})), "refund(8) no result".into()),
        (
            json!({"type": "dynamic-tool", "toolName": "find\u{202e}", "state": "output-available", "input": long}),
            format!("find⟨U+202E⟩(\"{}…) returned nothing", &long[..199]),
        ),
    ];
    let parts =
        Vec::from_iter([text(7)].into_iter().chain(calls.iter().map(|(part, _)| part.clone())).chain([text(5)]));
    let reply = (AGENT, "a1", json!({"text": "I will.Done.", "parts": parts}));
    publish_turn(&relay, 1, &[question("q1", "Refund"), reply, finished()]);
    let malformed =
        json!({"text": "Odd", "parts": [null, 7, {"type": "tool-x", "approval": 1}], "changed": [null, {}]});
    publish_turn(&relay, 2, &[(AGENT, "a2", malformed), finished()]);

    let shown = String::from_iter(calls.iter().map(|(_, shown)| format!("[{shown}]")));
    let row = format!("Agent: I will.{shown}Done.");
    expect_rows_live_and_reloaded(&mut page, &["User: Refund", &row, "Agent: [x() no result]Odd"]);
    wait_for_element_count(&mut page, "#passages .call.done", 2);
    page.screenshot_and_check_accessibility("watch-tool-calls");

    page.fill_input("#search", "denied");
    wait_for_rows(&mut page, &[&row]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_decision_shows_before_its_turn_has_stored_an_answer() {
    let (relay, mut page) = watch_chat();
    let asking = [1, 2].map(|order| refund(order, "approval-requested", json!({})));
    let reply = (AGENT, "a1", json!({"text": "", "parts": asking}));
    publish_turn(&relay, 1, &[question("q1", "Refund"), reply, finished()]);
    wait_for_rows(&mut page, &["User: Refund", "Agent: [refund(1) not approved][refund(2) not approved]"]);

    let decided = [(1, true), (2, false)]
        .map(|(order, approved)| refund(order, "approval-responded", json!({"approval": {"approved": approved}})));
    publish_turn(&relay, 2, &[("x.aisdk.ui.update", "", json!({"continues": "a1", "keep": 0, "parts": decided}))]);
    publish_turn(&relay, 3, &[question("q2", "Well?"), finished()]);
    let answer = "Agent: [refund(1) approved, no result][refund(2) denied]";
    expect_rows_live_and_reloaded(&mut page, &["User: Refund", answer, "Agent: | not finished", "User: Well?"]);
}

#[test]
#[ignore = "needs Chromium"]
fn an_answer_in_steps_is_one_message_while_it_runs_and_after_any_end() {
    let (relay, mut page) = watch_chat();
    let mut turn = publish_turn(&relay, 1, &[question("q1", "Go")]);
    // The first step's live events are evicted, and the second step streams before the first is stored.
    turn.begin_answer("One");
    let second = [
        turn.live("stream.started", "second", &json!({"kind": "message"})),
        turn.live("stream.delta", "second", &json!({"text": "Two"})),
    ];
    relay.publish(&second);
    let first = json!({"text": "One", "parts": [text(3), refund(0, "input-available", json!({}))]});
    publish_more(&relay, &mut turn, &[(AGENT, "a1", merged(first, json!({"partial": true, "live_events": 2})))]);
    let running = ["User: Go", "Agent: One[refund(0) no result]", "Agent: Two | live text | in progress"];
    expect_rows_live_and_reloaded(&mut page, &running);

    let fields = json!({"partial": true, "live_events": 4, "changed": [{"index": 1, "part": paid(0)}]});
    publish_more(&relay, &mut turn, &[step("a1", 1, "Two", fields)]);
    let two_steps = r#"Agent: One[refund(0) returned "paid"]Two[refund(1) returned "paid"]"#;
    expect_rows_live_and_reloaded(&mut page, &["User: Go", &format!("{two_steps} | in progress")]);

    let last = json!({"continues": "a1", "keep": 4, "text": "Thr", "parts": [text(3)], "cut_off": true});
    publish_more(&relay, &mut turn, &[(AGENT, "last", last), finished()]);
    // The servers of the next two turns die, and only the first leaves live text.
    let partial = || json!({"partial": true});
    publish_turn(&relay, 2, &[question("q2", "Again"), step("a2", 0, "One", partial())]);
    let salvage = step("a2", 1, "Two", json!({"salvages": "r2"}));
    publish_turn(&relay, 3, &[salvage, question("q3", "More"), step("a3", 0, "One", partial())]);
    publish_turn(&relay, 4, &[question("q4", "Stop"), finished()]);
    let rows = [
        "User: Go",
        &format!("{two_steps}Thr | cut off"),
        "User: Again",
        &format!("{two_steps} | not finished | salvaged from live text"),
        "User: More",
        r#"Agent: One[refund(0) returned "paid"] | not finished"#,
        "User: Stop",
    ];
    expect_rows_live_and_reloaded(&mut page, &rows);
    page.screenshot_and_check_accessibility("watch-answer-in-steps");
}

#[test]
#[ignore = "needs Chromium"]
fn messages_in_several_events_are_restored_once_and_say_what_has_replaced_them() {
    let (relay, mut page) = watch_chat();
    let pieces = |id, first: &str, ending| [step(id, 0, first, json!({"partial": true})), step(id, 1, "B", ending)];
    let row = |first: &str, marks: &str| {
        format!(r#"Agent: {first}[refund(0) returned "paid"]B[refund(1) returned "paid"]{marks}"#)
    };
    let whole = pieces("a1", "A", json!({}));
    publish_turn(&relay, 1, &[&[question("q1", "Go")][..], &whole, &[finished()]].concat());
    let oldest = (USER, "q1", json!({"text": "Go", "restores": 3}));
    publish_turn(&relay, 2, &[&[oldest][..], &whole, &[finished()]].concat());
    expect_rows_live_and_reloaded(&mut page, &["User: Go", &row("A", "")]);

    let again = pieces("a2", "C", json!({"removes": ["a1"]}));
    publish_turn(&relay, 3, &[&[regeneration("q1")][..], &again, &[finished()]].concat());
    publish_turn(&relay, 4, &[question("q2", "Next"), step("a3", 0, "", json!({})), finished()]);
    // A new answer under the same id must not hide the refund.
    let same_id = (AGENT, "a3", json!({"text": "No", "parent": "q2", "removes": ["a3"]}));
    publish_turn(&relay, 5, &[regeneration("q2"), same_id, finished()]);
    let edit = (USER, "q2", json!({"text": "Other", "parent": "a2-1", "removes": ["a3"]}));
    publish_turn(&relay, 6, &[edit, finished()]);
    let rows = [
        "User: Go",
        &row("A", " | replaced by a regeneration"),
        &row("C", " | regeneration"),
        "User: Next | replaced by an edit",
        r#"Agent: [refund(0) returned "paid"] | replaced by a regeneration"#,
        "Agent: No | regeneration | replaced by an edit",
        "User: Other",
    ];
    expect_rows_live_and_reloaded(&mut page, &rows);
}

#[test]
#[ignore = "needs Chromium"]
fn a_step_in_fragments_shows_once_all_have_arrived() {
    let (relay, mut page) = watch_chat();
    let json = json!({"parts": [text(3), paid(1)]}).to_string();
    let slices = [("Two", ""), ("", &json[..20]), ("", &json[20..])];
    let fragments = [0, 1, 2].map(|number| {
        let (words, json) = slices[number];
        let fragment = json!({"number": number, "count": 3, "json": json});
        let data = json!({"continues": "a1", "keep": 2, "text": words, "parts": [], "fragment": fragment});
        (AGENT, ["f0", "f1", "f2"][number], merged(data, json!({"partial": true})))
    });
    let first = step("a1", 0, "One", json!({"partial": true}));
    let mut turn = publish_turn(&relay, 1, &[&[question("q1", "Go"), first][..], &fragments[..2]].concat());
    expect_rows_live_and_reloaded(&mut page, &["User: Go", r#"Agent: One[refund(0) returned "paid"] | in progress"#]);

    let last = (AGENT, "last", json!({"continues": "a1", "keep": 4, "text": "", "parts": []}));
    publish_more(&relay, &mut turn, &[fragments[2].clone(), last, finished()]);
    let whole = r#"Agent: One[refund(0) returned "paid"]Two[refund(1) returned "paid"]"#;
    expect_rows_live_and_reloaded(&mut page, &["User: Go", whole]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_regeneration_keeps_the_call_that_has_run_and_replaces_from_its_first_step() {
    let (relay, mut page) = watch_chat();
    let stopped = json!({"text": "OneTw", "parts": [text(3), paid(0), text(2)], "cut_off": true});
    publish_turn(&relay, 1, &[question("q1", "Go"), (AGENT, "a1", stopped), finished()]);
    let again = step("a1", 1, "Two", json!({"parent": "a1", "removes": []}));
    publish_turn(&relay, 2, &[regeneration("q1"), again, finished()]);
    publish_turn(&relay, 3, &[question("q2", "Next"), answer("a2", "No"), finished()]);
    let running = step("a3", 0, "Yes", json!({"parent": "q2", "removes": ["a2"], "partial": true}));
    publish_turn(&relay, 4, &[regeneration("q2"), running]);

    let rows = [
        "User: Go",
        r#"Agent: One[refund(0) returned "paid"]Two[refund(1) returned "paid"] | continued | regeneration"#,
        "User: Next",
        "Agent: No | replaced by a regeneration",
        r#"Agent: Yes[refund(0) returned "paid"] | regeneration | in progress"#,
    ];
    expect_rows_live_and_reloaded(&mut page, &rows);
}

#[test]
#[ignore = "needs Chromium"]
fn replaced_messages_stay_marked_after_their_parent_is_evicted() {
    let relay = Relay::start(|options| _ = options.env("AEP_BUFFER", 8));
    publish_turn(&relay, 1, &[question("q1", "First"), answer("a1", "One"), finished()]);
    publish_turn(&relay, 2, &[question("q2", "Second"), answer("a2", "Two"), finished()]);
    publish_turn(&relay, 3, &[regeneration("q1"), (AGENT, "a3", json!({"text": "Uno", "parent": "q1"})), finished()]);

    let rows = [
        "User: Second | replaced by a regeneration",
        "Agent: Two | replaced by a regeneration",
        "Agent: Uno | regeneration",
    ];
    wait_for_rows(&mut open_on_phone(&relay, "session=chat"), &rows);
}
