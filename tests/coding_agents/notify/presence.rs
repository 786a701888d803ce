//! How `notify` stays silent about a question while its user is at the desk.

use super::open_questions::NotifyFixture;
use super::*;

const PRESENCE: &str = "x.aep-relay.attention.presence";

fn presence_event(session: &str, seq: u64, at_desk: bool) -> String {
    let more = json!({"subject": format!("{session}-0"), "capture": "metadata", "data": {"at_desk": at_desk}});
    agent_event(session, seq, PRESENCE, more)
}

fn two_hour_old_question(session: &str) -> String {
    let time = humantime::format_rfc3339(SystemTime::now() - Duration::from_secs(7200)).to_string();
    agent_event(session, 0, "attention.requested", json!({"time": time}))
}

#[test]
fn a_question_silenced_at_the_desk_survives_a_restart_and_notifies_once_the_user_leaves() {
    let mut scene = NotifyFixture::new();
    let notify = scene.start_webhook_notify();
    scene.proxy.simulate_outage(|| scene.relay.publish(&[question_event("s", 0), presence_event("s", 1, true)]));
    wait_until("notify reconnects", || notify.read_log().matches("watching the relay").count() == 2);
    assert!(scene.collect_notified_event_ids().is_empty());
    notify.stop();

    // Only the state file still has the presence, and the gap makes notify read the list.
    scene.publish_and_evict(agent_event("s", 2, "state.delta", json!({})));
    let notify = scene.start_webhook_notify();
    assert!(notify.read_log().contains("gap"), "{}", notify.read_log());
    assert!(scene.collect_notified_event_ids().is_empty());
    scene.relay.publish(&[presence_event("s", 200, false)]);
    assert_eq!(scene.collect_notified_event_ids(), ["s-0"]);
    scene.relay.publish(&[presence_event("s", 201, true), presence_event("s", 202, false)]);
    assert!(scene.collect_notified_event_ids().is_empty());
}

#[test]
fn a_first_start_reads_the_user_presence_for_each_open_question() {
    let mut scene = NotifyFixture::new();
    scene.relay.publish(&[question_event("present", 0), presence_event("present", 1, true)]);
    scene.relay.publish(&[
        two_hour_old_question("left"),
        presence_event("left", 1, true),
        presence_event("left", 2, false),
    ]);
    scene.relay.publish(&[two_hour_old_question("unknown")]);
    let notify = scene.start_webhook_notify();
    assert_eq!(scene.collect_notified_event_ids(), ["left-0"]);
    for session in ["present", "unknown"] {
        scene.relay.publish(&[presence_event(session, 2, false)]);
        assert_eq!(respond_to_next_post(&scene.posts, "200 OK").json()["id"], format!("{session}-0"));
    }
    assert!(!notify.read_log().contains("dropped"), "{}", notify.read_log());
}

#[test]
fn a_silenced_question_is_not_logged_as_dropped() {
    let mut scene = NotifyFixture::new();
    scene.relay.publish(&[two_hour_old_question("s"), presence_event("s", 1, true)]);
    // Different flags discard the saved questions.
    for capture in ["--capture=metadata", "--capture=full"] {
        let notify = scene.start_notify(&["--format=json", "--after=0", capture]);
        assert!(scene.collect_notified_event_ids().is_empty());
        assert!(!notify.read_log().contains("dropped"), "{}", notify.read_log());
        notify.stop();
    }
}

#[test]
fn with_a_custom_filter_a_question_and_its_at_desk_event_are_both_posted() {
    let mut scene = NotifyFixture::new();
    let _notify = scene.start_notify(&["--format=json", "--filter={}"]);
    scene.relay.publish(&[question_event("s", 0), presence_event("s", 1, true)]);
    assert_eq!(scene.collect_notified_event_ids(), ["s-0", "s-1"]);
}
