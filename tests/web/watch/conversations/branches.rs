//! The page shows the messages that a chat's user sees, and marks those that are removed or replaced.

use serde_json::json;

use super::rows::*;

#[test]
#[ignore = "needs Chromium"]
fn edits_regenerations_and_removals_mark_all_that_the_user_no_longer_sees() {
    let (relay, mut page) = watch_chat();
    let seed = [answer("hi", "Welcome"), question("q1", "Capital?"), answer("a1", "Of what?"), finished()];
    publish_turn(&relay, 1, &seed);
    publish_turn(&relay, 2, &[question("q2", "Of Peru"), answer("a2", "Quito"), finished()]);
    let seeded = ["Agent: Welcome", "User: Capital?", "Agent: Of what?", "User: Of Peru"];

    // A regeneration hides the answer only while it runs.
    let mut turn = publish_turn(&relay, 3, &[regeneration("q2")]);
    relay.publish(&turn.begin_answer("Li"));
    let running = ["Agent: Quito | being regenerated", "Agent: Li | live text | regeneration | in progress"];
    expect_rows_live_and_reloaded(&mut page, &[&seeded[..], &running].concat());
    let error = ("x.aisdk.ui.error", "", json!({"errorText": "<b>Overloaded</b>"}));
    publish_more(&relay, &mut turn, &[error, ("run.failed", "", json!({"reason": "error"}))]);
    let failure = "Agent: | regeneration | failed: error | This regeneration has replaced nothing. \
                   The user got this error: <b>Overloaded</b>";
    expect_rows_live_and_reloaded(&mut page, &[&seeded[..], &["Agent: Quito", failure]].concat());

    publish_turn(&relay, 4, &[regeneration("q2"), (AGENT, "a3", json!({"text": "Lima", "parent": "q2"})), finished()]);
    let edit = (USER, "q1", json!({"text": "Capital of Chile?", "parent": "hi"}));
    publish_turn(&relay, 5, &[edit, answer("a4", "Santiago"), finished()]);
    let removal = (USER, "q3", json!({"text": "Thanks", "removes": ["hi"]}));
    publish_turn(&relay, 6, &[removal, answer("a5", "Gladly"), finished()]);
    expect_rows_live_and_reloaded(
        &mut page,
        &[
            "Agent: Welcome | removed",
            "User: Capital? | replaced by an edit",
            "Agent: Of what? | replaced by an edit",
            "User: Of Peru | replaced by an edit",
            "Agent: Quito | replaced by a regeneration",
            failure,
            "Agent: Lima | regeneration | replaced by an edit",
            "User: Capital of Chile?",
            "Agent: Santiago",
            "User: Thanks",
            "Agent: Gladly",
        ],
    );
    page.screenshot_and_check_accessibility("watch-conversation-branches");
}

#[test]
#[ignore = "needs Chromium"]
fn a_salvaged_answer_stands_for_its_turn_until_the_worker_stores_its_own() {
    let (relay, mut page) = watch_chat();
    let mut silent = publish_turn(&relay, 1, &[question("q1", "Count")]);
    relay.publish(&silent.begin_answer("One"));
    wait_for_rows(&mut page, &["User: Count", "Agent: One | live text | in progress"]);

    let salvage = (AGENT, "a1", json!({"text": "One", "salvages": "r1"}));
    let mut turn = publish_turn(&relay, 2, &[salvage, question("q2", "Go on")]);
    relay.publish(&turn.begin_answer("Three"));
    let salvaged = "Agent: One | not finished | salvaged from live text";
    let running = "Agent: Three | live text | in progress";
    expect_rows_live_and_reloaded(&mut page, &["User: Count", salvaged, "User: Go on", running]);

    publish_more(&relay, &mut silent, &[answer("a1", "One, two"), ("run.cancelled", "", json!({"by": "policy"}))]);
    // No turn salvages the second answer, so its user sees nothing of it.
    publish_turn(&relay, 3, &[question("q3", "Stop"), answer("a3", "Done"), finished()]);
    let own = "Agent: One, two | cancelled";
    let rows = ["User: Count", own, "User: Go on", "Agent: | not finished", "User: Stop", "Agent: Done"];
    expect_rows_live_and_reloaded(&mut page, &rows);
}

#[test]
#[ignore = "needs Chromium"]
fn a_continued_answer_is_one_message_that_has_each_text_once() {
    let (relay, mut page) = watch_chat();
    let text = |length: usize| json!({"type": "text", "length": length});
    let call = json!({"type": "tool-pay"});
    let first = (AGENT, "a1", json!({"text": "I pay. Approve it. ", "parts": [text(7), call, text(12)]}));
    publish_turn(&relay, 1, &[question("q1", "Pay"), first, finished()]);

    // The call has changed, so the text after it is stored again.
    let rest = json!({"continues": "a1", "keep": 1, "text": "Approve it. Paid.", "parts": [call, text(12), text(5)]});
    publish_turn(&relay, 2, &[(AGENT, "c1", rest), ("run.cancelled", "", json!({}))]);
    wait_for_rows(
        &mut page,
        &["User: Pay", "Agent: I pay. [pay() no result]Approve it. Paid. | continued | cancelled"],
    );

    let mut silent = publish_turn(&relay, 3, &[("x.aisdk.ui.update", "", json!({"continues": "a1", "keep": 4}))]);
    let more = |words: &str| json!({"continues": "a1", "keep": 4, "text": words, "parts": [text(words.len())]});
    let mut salvage = more(" By");
    salvage["salvages"] = json!("r3");
    publish_turn(&relay, 4, &[(AGENT, "c2", salvage), question("q2", "Good"), answer("a2", "Yes"), finished()]);
    let salvaged =
        "Agent: I pay. [pay() no result]Approve it. Paid. By | continued | not finished | salvaged from live text";
    expect_rows_live_and_reloaded(&mut page, &["User: Pay", salvaged, "User: Good", "Agent: Yes"]);

    publish_more(&relay, &mut silent, &[(AGENT, "c3", more(" Bye.")), finished()]);
    publish_turn(&relay, 5, &[(USER, "q3", json!({"text": "Forget it", "removes": ["a1"]})), finished()]);
    let removed = "Agent: I pay. [pay() no result]Approve it. Paid. Bye. | continued | removed";
    expect_rows_live_and_reloaded(&mut page, &["User: Pay", removed, "User: Good", "Agent: Yes", "User: Forget it"]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_message_that_is_stored_again_appears_once_in_its_current_place() {
    let (relay, mut page) = watch_chat();
    // Version 0.10.0 regenerates by storing the question again, and may send a stored question again after its edit.
    let asked = |text: &str, submission: &str| (USER, "q1", json!({"text": text, "submission": submission}));
    let resent = (USER, "q1", json!({"text": "Draft", "submission": "s1", "resent": true}));
    publish_turn(&relay, 1, &[asked("Draft", "s1"), answer("a1", "First"), finished()]);
    publish_turn(&relay, 2, &[asked("Draft", "s2"), answer("a2", "Second"), finished()]);
    publish_turn(&relay, 3, &[asked("Edited", "s3"), answer("a3", "Third"), finished()]);
    publish_turn(&relay, 4, &[resent, question("q2", "Next"), answer("a4", "Fourth"), finished()]);
    publish_turn(&relay, 5, &[answer("a3", "Corrected"), finished()]);
    let past = [
        "User: Draft | replaced by an edit",
        "Agent: First | replaced by a regeneration",
        "Agent: Second | replaced by an edit",
    ];
    let rows = ["User: Edited", "Agent: Third | replaced", "Agent: Corrected", "User: Next", "Agent: Fourth"];
    expect_rows_live_and_reloaded(&mut page, &[&past[..], &rows].concat());

    let oldest = (AGENT, "hi", json!({"text": "Welcome", "parent": null, "restores": 3}));
    publish_turn(&relay, 6, &[oldest, question("q1", "Edited"), answer("a3", "Corrected"), finished()]);
    let rows = [
        "Agent: Third | replaced",
        "User: Next | replaced by the application's record",
        "Agent: Fourth | replaced by the application's record",
        "Agent: Welcome",
        "User: Edited",
        "Agent: Corrected",
    ];
    expect_rows_live_and_reloaded(&mut page, &[&past[..], &rows].concat());
}

#[test]
#[ignore = "needs Chromium"]
fn older_events_are_loaded_only_if_they_decide_what_the_user_sees() {
    let (relay, mut page) = watch_chat();
    // These fill the first page of events.
    let notes = || vec![("x.test.note", "", json!({})); 600];
    let beginning = [question("q1", "First"), answer("a1", "One"), question("q2", "Second"), answer("a2", "Two")];
    publish_turn(&relay, 1, &[&beginning[..], &notes(), &[finished()]].concat());
    publish_turn(&relay, 2, &[question("q3", "Third"), answer("a3", "Three"), finished()]);
    page.reload();
    expect_rows_live_and_reloaded(&mut page, &["User: Third", "Agent: Three"]);

    let edit = (USER, "q2", json!({"text": "Other", "parent": "a1"}));
    publish_turn(&relay, 3, &[&[edit, answer("a4", "Four")][..], &notes(), &[finished()]].concat());
    let mut rows = vec![
        "User: First",
        "Agent: One",
        "User: Second | replaced by an edit",
        "Agent: Two | replaced by an edit",
        "User: Third | replaced by an edit",
        "Agent: Three | replaced by an edit",
        "User: Other",
        "Agent: Four",
    ];
    wait_for_rows(&mut page, &rows);

    // The answer that wins over its salvaged copy is on an older page, and so is the start of a continued one.
    let salvage = (AGENT, "a4", json!({"text": "Fo", "salvages": "r3"}));
    publish_turn(&relay, 4, &[salvage, question("q5", "Fifth"), finished()]);
    rows.push("User: Fifth");
    expect_rows_live_and_reloaded(&mut page, &rows);

    publish_turn(&relay, 5, &[&[answer("a5", "Five")][..], &notes(), &[finished()]].concat());
    publish_turn(&relay, 6, &[(AGENT, "c5", json!({"continues": "a5", "keep": 1, "text": ", six"})), finished()]);
    rows.push("Agent: Five, six | continued");
    expect_rows_live_and_reloaded(&mut page, &rows);
}
