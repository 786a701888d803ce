//! Which POSTs backpressure holds because earlier events of their publisher wait for an output grant (protocol §3).

use serde_json::{Value, json};

use super::{LARGE, SMALL, Scenario};
use crate::limits::HEAVY_BYTES;

/// One event of this size starts backpressure when it waits.
const HUGE: usize = HEAVY_BYTES;
/// The session `reader` subscribes to all of these.
const TYPES: [&str; 5] = [
    "context.updated",
    "context.invalidated",
    "context.retrieval.started",
    "context.retrieval.completed",
    "context.retrieval.failed",
];
const SESSIONS: [&str; 5] = ["a", "b", "c", "d", "e"];
/// Only the events of the first source can begin a wait.
const SOURCES: [&str; 5] = ["test", "second", "third", "fourth", "fifth"];

fn event(kind: &str, source: &str, bytes: usize) -> Value {
    json!({"type": kind, "source": source, "payload": "x".repeat(bytes)})
}

/// Returns a scenario in which the next large event for `reader` waits.
fn with_full_window() -> Scenario {
    let mut scenario = Scenario::new();
    scenario.pace_new_events();
    for session in SESSIONS.into_iter().chain(["other&tenant_id=blue"]) {
        scenario.post(session, json!({"type": "session.opened", "payload": {}}));
    }
    scenario.fill_output_window();
    scenario
}

/// Posts an event of each type, from the matching session and source. Returns how many pass before one is held.
fn count_passing_posts(scenario: &mut Scenario, sessions: [&str; 5], sources: [&str; 5], bytes: usize) -> usize {
    let passes = |index: &usize| {
        scenario.post(sessions[*index], event(TYPES[*index], sources[*index], bytes));
        !scenario.has_held_post()
    };
    (0..TYPES.len()).take_while(passes).count()
}

#[test]
fn publisher_that_rotates_types_is_held_although_it_changes_its_source_or_session() {
    for (sessions, sources, bytes, passing) in [
        (["a"; 5], ["test"; 5], HUGE, 1),
        (["local"; 5], ["test"; 5], HUGE, 1),
        // Backpressure starts with the fourth of these.
        (["a"; 5], ["test"; 5], HUGE / 4, 4),
        (["a"; 5], SOURCES, HUGE, 2),
        (SESSIONS, ["test"; 5], HUGE, 2),
        // These are five unrelated publishers.
        (SESSIONS, SOURCES, HUGE, 5),
    ] {
        let count = count_passing_posts(&mut with_full_window(), sessions, sources, bytes);
        assert_eq!(count, passing, "{sessions:?}, {sources:?}, {bytes} bytes");
    }
}

#[test]
fn batch_that_rotates_types_is_held_until_the_wait_ends() {
    let mut scenario = with_full_window();
    let ids = scenario.post_batch("a", vec![event(TYPES[0], "test", HUGE), event(TYPES[1], "test", HUGE * 3 / 5)]);
    assert!(scenario.has_held_post());

    scenario.end_wait();
    scenario.run();
    assert!(!scenario.has_held_post());
    assert_eq!([scenario.received_ids(TYPES[0]), scenario.received_ids(TYPES[1])].concat(), ids);
}

#[test]
fn publisher_is_held_only_for_events_that_would_add_much_to_its_waiting_ones() {
    for (waiting, bytes, is_held) in
        [(1, 5 * LARGE, false), (1, 6 * LARGE, true), (2, 2 * LARGE, false), (2, 3 * LARGE, true)]
    {
        let mut scenario = with_full_window();
        for kind in &TYPES[..waiting] {
            scenario.post("a", event(kind, "test", HUGE / waiting));
        }
        assert!(!scenario.has_held_post());

        scenario.post("a", event("task.submitted", "test", bytes));
        assert_eq!(scenario.has_held_post(), is_held, "{waiting} waiting, {bytes} bytes");
    }
}

#[test]
fn waiting_events_hold_no_other_publisher_or_tenant() {
    let mut scenario = with_full_window();
    scenario.post("a", event(TYPES[0], "test", HUGE));
    // A small event that is stuck behind another publisher's does not count.
    scenario.post("b", event(TYPES[1], "second", SMALL));

    for (session, source) in [("a", "second"), ("b", "test"), ("b", "second")] {
        scenario.post(session, event("task.submitted", source, HUGE));
        assert!(!scenario.has_held_post(), "{source} in {session}");
    }

    // The source now has waiting events in two sessions, which holds it throughout its own tenant.
    scenario.post("b", event(TYPES[2], "test", HUGE));
    scenario.post("other", event(TYPES[0], "test", HUGE));
    assert!(!scenario.has_held_post());

    scenario.post("c", event("task.submitted", "test", HUGE));
    assert!(scenario.has_held_post());
}

#[test]
fn waiting_results_do_not_hold_their_workers() {
    let tracked = json!({"types": "task.submitted", "delivery_mode": "at_least_once"});
    let mut queue = tracked.clone();
    queue["prefetch"] = json!(1);

    for (subscription, has_task, passing) in [(&queue, false, 5), (&tracked, true, 5), (&tracked, false, 1)] {
        let mut scenario = with_full_window();
        scenario.post("a", json!({"type": "subscription.requested", "payload": subscription}));
        if has_task {
            scenario.post("b", event("task.submitted", "test", SMALL));
        }

        let count = count_passing_posts(&mut scenario, ["a"; 5], ["test"; 5], HUGE);
        assert_eq!(count, passing, "{subscription}, with a task: {has_task}");
    }
}

#[test]
fn reports_on_tasks_pass_their_publishers_waiting_events_in_any_session() {
    let ack = json!({"type": "event.acknowledged", "payload": {"acknowledged_event_id": "e0"}});
    let nack = json!({"type": "event.rejected", "payload": {"rejected_event_id": "e0"}});
    let large = |kind| event(kind, "test", HUGE * 3 / 5);

    for session in ["a", "local"] {
        for (events, is_held) in [
            (vec![large("task.completed")], false),
            (vec![large("task.failed")], false),
            (vec![large("task.progress")], false),
            (vec![large("tool.call.progress")], false),
            (vec![large(TYPES[1]), nack.clone()], false),
            (vec![large("task.output")], true),
            (vec![ack.clone(), large(TYPES[1])], false),
            (vec![large(TYPES[1]), ack.clone()], false),
            (vec![large(TYPES[1])], true),
            (vec![large("task.submitted")], true),
        ] {
            let mut scenario = with_full_window();
            scenario.post(session, event(TYPES[0], "test", HUGE));

            let case = format!("{} of {} events in {session}", events[0]["type"], events.len());
            scenario.post_batch(session, events);
            assert_eq!(scenario.has_held_post(), is_held, "{case}");
        }
    }
}
