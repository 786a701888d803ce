//! How `notify` stays silent about a question while its user is at the desk.

use super::open_questions::Scene;
use super::*;

const PRESENCE: &str = "x.aep-relay.attention.presence";

fn presence(session: &str, seq: u64, at_desk: bool) -> String {
    let more = json!({"subject": format!("{session}-0"), "capture": "metadata", "data": {"at_desk": at_desk}});
    agent_says(session, seq, PRESENCE, more)
}

fn old_question(session: &str) -> String {
    let time = humantime::format_rfc3339(SystemTime::now() - Duration::from_secs(7200)).to_string();
    agent_says(session, 0, "attention.requested", json!({"time": time}))
}

#[test]
fn a_silenced_question_survives_a_restart_and_a_list_and_is_reported_once_after_the_user_leaves() {
    let mut scene = Scene::new();
    let notify = scene.start_webhook_notify();
    scene.proxy.down_during(|| scene.relay.publish(&[question("s", 0), presence("s", 1, true)]));
    wait_until("notify reconnects", || notify.log().matches("watching the relay").count() == 2);
    assert!(scene.posted_ids().is_empty());
    notify.stop();

    // Only the state file still has the presence, and the gap makes notify read the list.
    scene.publish_and_evict(agent_says("s", 2, "state.delta", json!({})));
    let notify = scene.start_webhook_notify();
    assert!(notify.log().contains("gap"), "{}", notify.log());
    assert!(scene.posted_ids().is_empty());
    scene.relay.publish(&[presence("s", 200, false)]);
    assert_eq!(scene.posted_ids(), ["s-0"]);
    scene.relay.publish(&[presence("s", 201, true), presence("s", 202, false)]);
    assert!(scene.posted_ids().is_empty());
}

#[test]
fn a_first_start_reads_the_presence_of_the_listed_questions() {
    let mut scene = Scene::new();
    scene.relay.publish(&[question("present", 0), presence("present", 1, true)]);
    scene.relay.publish(&[old_question("left"), presence("left", 1, true), presence("left", 2, false)]);
    scene.relay.publish(&[old_question("unknown")]);
    let notify = scene.start_webhook_notify();
    assert_eq!(scene.posted_ids(), ["left-0"]);
    for session in ["present", "unknown"] {
        scene.relay.publish(&[presence(session, 2, false)]);
        assert_eq!(next(&scene.posts, "200 OK").json()["id"], format!("{session}-0"));
    }
    assert!(!notify.log().contains("dropped"), "{}", notify.log());
}

#[test]
fn a_silenced_question_is_not_logged_as_dropped() {
    let mut scene = Scene::new();
    scene.relay.publish(&[old_question("s"), presence("s", 1, true)]);
    // Different flags discard the saved questions.
    for capture in ["--capture=metadata", "--capture=full"] {
        let notify = scene.start_notify(&["--format=json", "--after=0", capture]);
        assert!(scene.posted_ids().is_empty());
        assert!(!notify.log().contains("dropped"), "{}", notify.log());
        notify.stop();
    }
}

#[test]
fn a_filter_receives_a_silenced_question_and_its_presence() {
    let mut scene = Scene::new();
    let _notify = scene.start_notify(&["--format=json", "--filter={}"]);
    scene.relay.publish(&[question("s", 0), presence("s", 1, true)]);
    assert_eq!(scene.posted_ids(), ["s-0", "s-1"]);
}
