//! After a failed write, nothing later from the same connection is stored, so resent events keep their order.

use super::*;

/// Starts a relay, and locks its database until the returned connection is dropped.
fn start_with_locked_database(cores: usize) -> (Relay, rusqlite::Connection) {
    let directory = scratch_path("history");
    // With these limits, a large POST's later batches wait for its first.
    let relay = start_history_relay(&directory, cores, &[("AEP_MAX_BODY", "1MiB")]);

    let lock = rusqlite::Connection::open(directory.join("history.db")).unwrap();
    lock.execute_batch("BEGIN IMMEDIATE").unwrap();
    (relay, lock)
}

fn has_refused_events(relay: &Relay) -> bool {
    relay.metric_sum("history_events_refused", "") > 0
}

#[track_caller]
fn expect_recovery_with_empty_history(relay: &Relay) {
    let probe = event("probe", 0).build();
    wait_until("the relay accepts events again", || relay.post_event(&probe).status == 202);

    assert_eq!(replay_events(relay, &[]).len(), 1, "events have overtaken the failed write");
}

#[test]
fn websocket_events_after_a_failed_write_are_stored_only_when_resent() {
    for cores in [1, 4] {
        let (relay, lock) = start_with_locked_database(cores);
        let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
        let mut rounds = 0;
        wait_until("a write fails", || {
            for event in events_for_six_sessions(rounds..rounds + 1) {
                agent.send_if_open(frame_bytes(true, opcode::TEXT, event.as_bytes()));
            }
            agent.send_if_open(frame_bytes(true, opcode::TEXT, br#"{"type":"ping"}"#));
            rounds += 1;
            has_refused_events(&relay)
        });
        drop(lock);

        assert_eq!(agent.read_json()["type"], "closing");
        expect_recovery_with_empty_history(&relay);

        let events = events_for_six_sessions(0..rounds);
        let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
        events.iter().for_each(|event| agent.send_text(event));
        agent.sync_with_ping();
        assert_eq!(replay_events(&relay, &[]).len(), events.len() + 1);
    }
}

#[test]
fn the_rest_of_a_post_is_not_stored_after_a_failed_write() {
    for cores in [1, 4] {
        let (relay, lock) = start_with_locked_database(cores);
        let events: Vec<_> = (0..96).map(|index| large_event(&format!("s{}", index % 6), index / 6)).collect();
        std::thread::scope(|scope| {
            scope.spawn(|| relay.post_ndjson(events.join("\n")).expect_error(503, "busy"));
            wait_until("a write fails", || has_refused_events(&relay));
            drop(lock);
        });
        expect_recovery_with_empty_history(&relay);

        relay.publish(&events);
        assert_eq!(replay_events(&relay, &[]).len(), events.len() + 1);
    }
}

#[test]
fn a_post_that_is_pipelined_after_a_failed_write_is_not_stored() {
    let (relay, lock) = start_with_locked_database(2);
    let authorization = format!("Bearer {TOKEN}");
    let headers = [("Authorization", &*authorization), ("Content-Type", "application/json")];
    let posts = [1, 2].map(|seq| request_bytes("POST", "/events", &headers, event("s", seq).build().as_bytes()));

    let (mut http, response) = Http::send_on_new_connection(&relay, posts.concat());
    response.expect_error(503, "busy");
    drop(lock);

    expect_recovery_with_empty_history(&relay);
    http.expect_clean_close();
}
