//! Notifications show a session's task where they may include content.

use super::*;

/// Returns the text of the first ntfy message about `events`.
fn first_message(capture: &str, events: &[String]) -> String {
    let relay = start_relay();
    let (address, posts) = start_webhook_receiver();
    let flags = ["--format=ntfy", "--after=0", "--finished", &format!("--capture={capture}")];
    let _notify = NotifyProcess::start(&relay, &format!("http://{address}/agents"), &flags);

    relay.publish(events);
    respond_to_next_post(&posts, "200 OK").json()["message"].as_str().unwrap().to_owned()
}

#[test]
fn a_blocker_of_codex_is_reported_with_its_task_only_above_metadata() {
    let data = json!({"kind": "input", "respond_via": ["oob"], "prompt": "I need a key", "prompt.task": "Fix\nit"});
    let more = json!({"subject": "send_message_to_user_async", "data": data});
    let blocker = [agent_event("s", 0, "attention.requested", more)];

    let line = "coder in s is waiting in the terminal";
    assert_eq!(first_message("metadata", &blocker), line);
    assert_eq!(first_message("redacted", &blocker), format!("{line}\nI need a key\nTask: Fix ↵ it"));
}

#[test]
fn a_summary_shows_the_start_of_each_task_only_above_metadata() {
    let events = [
        agent_event("s", 0, "run.failed", json!({"run": "a", "data": {"error.message.task": "語".repeat(99)}})),
        agent_event("s", 1, "run.finished", json!({"run": "b", "data": {"summary.task": "Fix it"}})),
        agent_event("s", 2, "run.finished", json!({"run": "c", "data": {"summary.task": {"id": 7}}})),
    ];

    assert_eq!(first_message("metadata", &events), "coder in s failed\ncoder in s finished\ncoder in s finished");
    let expected =
        format!("coder in s failed ({}…)\ncoder in s finished (Fix it)\ncoder in s finished", "語".repeat(26));
    assert_eq!(first_message("redacted", &events), expected);
}
