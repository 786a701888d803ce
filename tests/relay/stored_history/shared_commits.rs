//! Which events wait for a shared commit, and what ends the wait. The interval is an hour here, so an event that
//! arrives did not wait for it.

use super::*;

const HOUR_MS: u64 = 3_600_000;

/// Starts a relay whose history has just made a commit.
fn start_after_commit(directory: &Path, cores: usize, settings: &[(&str, &str)]) -> Relay {
    let relay = start_history_relay_with(directory, cores, settings, |options| {
        options.override_timeout_ms("COMMIT_INTERVAL", HOUR_MS);
    });
    relay.publish(&[event("first", 0).build()]);
    relay
}

fn delta(session: &str, seq: u64) -> String {
    event(session, seq).severity("debug").build()
}

/// Sends an event, and returns once the relay has read it: the error for a later message needs no commit.
fn send_without_confirmation(agent: &mut Ws, event: &str) {
    agent.send_text(event);
    agent.send_text("{");
    agent.expect_error("invalid-json");
}

#[test]
fn debug_events_wait_until_anything_else_needs_a_commit() {
    for cores in [1, 4] {
        let relay = start_after_commit(&scratch_path("history"), cores, &[]);
        let mut viewer = Sse::subscribe(&relay, &[("filter", r#"{"session":"s"}"#)]);
        let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
        let mut other = Ws::connect_with_role(&relay, "emitter", "other");

        for trigger in 0..5 {
            let deltas = [delta("s", 2 * trigger), delta("s", 2 * trigger + 1)];
            deltas.iter().for_each(|delta| send_without_confirmation(&mut agent, delta));
            match trigger {
                0 => agent.sync_with_ping(),
                1 => other.send_text(event("other", 0).build()),
                2 => relay.publish(&[delta("posted", 0)]),
                3 => {
                    let page = relay.get("/history?session=s").json();
                    assert_eq!(page["events"].as_array().unwrap().len(), 8, "the query overtook the commit: {page}");
                }
                _ => other.send_text(event("other", 1).kind("attention.cleared").severity("debug").build()),
            }
            viewer.expect_events(&deltas);
        }
    }
}

#[test]
fn a_ping_commits_the_events_at_every_owner() {
    let relay = start_after_commit(&scratch_path("history"), 8, &[]);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    for seq in 0..200 {
        agent.send_text(delta(&format!("s{seq}"), 0));
        agent.sync_with_ping();
    }
    assert_eq!(relay.metric_sum("history_events", ""), 201);
}

#[test]
fn a_ping_causes_no_commit_if_another_pong_has_covered_its_events() {
    let relay = start_after_commit(&scratch_path("history"), 1, &[]);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    let mut other = Ws::connect_with_role(&relay, "emitter", "other");
    send_without_confirmation(&mut agent, &delta("s", 0));
    other.send_text(delta("other", 0));
    other.sync_with_ping();

    send_without_confirmation(&mut other, &delta("other", 1));
    agent.sync_with_ping();
    assert_eq!(relay.metric_sum("history_events", ""), 3, "the last delta still waits");
    other.sync_with_ping();
    assert_eq!(relay.metric_sum("history_events", ""), 4);
}

#[test]
fn waiting_events_are_neither_stored_nor_delivered_and_a_drain_does_both() {
    let delayed = [("AEP_WRITE_DELAY", "0.001")];
    for (settings, waiting) in [(&[][..], delta("s", 0)), (&delayed[..], event("s", 0).build())] {
        let directory = scratch_path("history");
        let mut relay = start_after_commit(&directory, 1, settings);
        let mut viewer = Sse::subscribe(&relay, &[]);
        let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");

        send_without_confirmation(&mut agent, &waiting);
        assert_eq!((relay.metric_sum("history_events", ""), relay.metric_sum("events_in", "")), (1, 1));

        assert!(relay.terminate().success());
        viewer.expect_events(&[&waiting]);
        let relay = start_history_relay(&directory, 1, &[]);
        assert_eq!(replay_events(&relay, &[("filter", r#"{"session":"s"}"#)]), [waiting]);
    }
}

#[test]
fn a_fast_publisher_of_debug_events_is_not_paced() {
    let relay = start_after_commit(&scratch_path("history"), 2, &[]);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    let padding = format!(r#"{{"text":"{}"}}"#, "x".repeat(10_000));

    // Backpressure would block these writes if the events waited.
    (0..2000).for_each(|seq| agent.send_text(event("s", seq).severity("debug").data(&padding).build()));
    agent.sync_with_ping();
    assert_eq!(relay.metric_sum("history_events", ""), 2001);
}

#[test]
fn debug_events_arrive_in_order_without_a_confirmation_by_default() {
    let relay = start_history_relay(&scratch_path("history"), 2, &[]);
    let mut viewer = Sse::subscribe(&relay, &[]);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    for seq in 0..50 {
        let deltas = [delta("s", 2 * seq), delta("s", 2 * seq + 1)];
        deltas.iter().for_each(|delta| agent.send_text(delta));
        viewer.expect_events(&deltas);
    }
}
