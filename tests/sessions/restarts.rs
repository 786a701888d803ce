//! What a restart or an upgrade must leave unchanged (protocol §5).

use std::fs;

use rusqlite::Connection;
use rusqlite::types::Value as Column;
use serde_json::json;

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, expect_error_response, new_event, new_task_event,
    with_json_member,
};
use crate::support::wait_until;

#[test]
fn a_restart_keeps_status_cursor_and_sequence() {
    for is_clean in [true, false] {
        let mut server = Server::start_default();
        let mut stream = Stream::open_for_new_session(&server, "s");
        server.subscribe("s", &mut stream, at_least_once_subscription());
        server.post_expecting_accepted(
            "closed",
            &[new_event("session.opened", json!({})), new_event("session.closed", json!({}))],
        );
        server
            .post_expecting_accepted("opened", &[new_event("session.opened", json!({"heartbeat_interval_ms": 2000}))]);
        let sent = [new_task_event(), new_task_event()];
        server.post_from_publisher_session(&sent);
        server.post_expecting_accepted("s", &sent.each_ref().map(ack_event));
        let before = server.list_subscriptions();
        assert_eq!(before[0]["last_sequence"], 4);
        if is_clean {
            assert!(server.terminate().success());
        }
        server.crash_and_restart();
        assert_eq!(server.list_subscriptions(), before);
        expect_error_response(&server.get("/aep/events?session_id=closed"), 410, "session_closed");
        let ready = Stream::open(&server, "opened").expect_event("session.ready");
        assert_eq!(ready["payload"]["capabilities"]["heartbeat_interval_ms"], 2000);
        server.post_expecting_accepted("publisher", &[new_task_event()]);
        // The new `session.ready` is number 5. A crash skips the numbers that untracked events may have had.
        let next = server.list_subscriptions()[0]["last_sequence"].as_u64().unwrap();
        assert!(if is_clean { next == 6 } else { next > 6 }, "{next}");
    }
}

#[test]
fn events_past_the_replay_window_expire_across_a_restart_unless_they_are_pending() {
    let mut server = Server::start_default();
    let replayable = with_json_member(at_least_once_subscription(), "delivery_mode", "replayable");
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, replayable.clone());
    let sent = [(); 4].map(|()| new_task_event());
    server.post_from_publisher_session(&sent);
    let cursors = sent.each_ref().map(|_| stream.expect_event("task.submitted")["delivery"]["cursor"].clone());
    server.post_expecting_accepted("s", &[0, 2, 3].map(|n| ack_event(&sent[n])));
    server.kill();
    let file = Connection::open(server.data_directory().join("delivery.db")).unwrap();
    file.execute("UPDATE event SET arrived_at_ms = arrived_at_ms - 30 * 86400000 WHERE sequence <= 5", []).unwrap();
    server.crash_and_restart();
    let mut stream = Stream::resume(&server, "s", sent[0]["id"].as_str().unwrap());
    stream.expect_tasks(&[sent[1].clone(), sent[3].clone()]);
    server.open_session_and_subscribe("s", with_json_member(replayable, "from_cursor", cursors[0].clone()));
    assert_eq!(
        stream.skip_to_event_type("subscription.rejected")["payload"]["error"]["details"]["earliest_cursor"],
        cursors[2]
    );
    let old = || file.query_row("SELECT count(*) FROM event WHERE sequence <= 5", [], |row| row.get::<_, u32>(0));
    wait_until("only the pending event is left", || old().unwrap() == 1);
}

/// Returns a stopped relay whose data directory is a copy of the fixture of that release.
pub fn stopped_relay_with_fixture(release: &str) -> Server {
    let mut server = Server::start_default();
    server.kill();
    fs::remove_dir_all(server.data_directory()).unwrap();
    fs::create_dir(server.data_directory()).unwrap();
    for entry in fs::read_dir(format!("{}/tests/sessions/data/{release}", env!("CARGO_MANIFEST_DIR"))).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), server.data_directory().join(entry.file_name())).unwrap();
    }
    server
}

/// `data/0d44905` is the data directory of that release after `kill -9`, without `reserve` and `delivery.db-shm`.
///
/// In tenant `acme`, the tasks `t1` to `t4` went to two sessions. `worker` (`at_least_once`) acknowledged `t1` and
/// rejected `t2` for good. `audit` (`replayable`) acknowledged all four. `t4` has 2,000 bytes of payload.
#[test]
fn a_data_directory_of_the_first_release_loads_without_data_loss() {
    let mut server = stopped_relay_with_fixture("0d44905");
    let file = Connection::open(server.data_directory().join("delivery.db")).unwrap();
    // Moves the history into the replay window, whenever this test runs.
    file.execute("UPDATE event SET arrived_at_ms = unixepoch() * 1000", []).unwrap();
    let events = || {
        let query = "SELECT session, sequence, event_id, mode, arrived_at_ms, expires_at_ms, replayable, posted
                     FROM event WHERE sequence < 100 ORDER BY session, sequence";
        let columns = |row: &rusqlite::Row<'_>| (0..8).map(|n| row.get(n)).collect();
        file.prepare(query).unwrap().query_map([], columns).unwrap().map(Result::unwrap).collect::<Vec<Vec<Column>>>()
    };
    let before = events();
    server.crash_and_restart_with(|options| _ = options.token("sesame"));
    assert_eq!(events(), before);
    assert_eq!(
        (
            server.list_subscriptions().len(),
            server.fetch_stats_counter("pending"),
            server.fetch_stats_counter("deadLettered")
        ),
        (2, 2, 1)
    );
    Stream::resume(&server, "audit", "t1").expect_tasks(&["t2", "t3", "t4"].map(|id| json!({"id": id})));
    let mut worker = Stream::open_with(&server, &[("session_id", "worker"), ("tenant_id", "acme")], &[]);
    assert_eq!(worker.skip_to_event_type("task.submitted")["id"], "t3");
    assert_eq!(worker.skip_to_event_type("task.submitted")["payload"], "é".repeat(1000));
    let letter = server.get("/aep/api/dlq").json()["records"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(server.request("POST", &format!("/aep/api/dlq/{letter}/redrive"), &[], b"").status, 202);
    assert_eq!(worker.skip_to_event_type("task.submitted")["id"], "t2");
}

/// `data/ae8b413` is the data directory of that release (schema 2) after `kill -9`, with its write-ahead log merged.
///
/// In tenant `acme`, the tasks `t1` to `t6` went to three sessions. `worker` (shared, `max_in_flight` 2) acknowledged
/// `t1`, rejected `t2` for good and `t3` with an hour's backoff, and held `t4`. `audit` (`replayable`) acknowledged all
/// six. `absent` had timed out, and has two subscriptions that differ only in their options. One of them has a
/// `prefetch` that is not a number. `t4` has 2,000 bytes of payload.
#[test]
fn a_data_directory_with_schema_2_loads_without_data_loss() {
    let mut server = stopped_relay_with_fixture("ae8b413");
    let file = Connection::open(server.data_directory().join("delivery.db")).unwrap();
    // Makes the recorded times recent, whenever this test runs.
    file.execute_batch(
        "UPDATE event SET arrived_at_ms = unixepoch() * 1000;
         UPDATE pending SET rejected_at_ms = unixepoch() * 1000 WHERE rejected_at_ms IS NOT NULL;
         UPDATE session SET dormant_since_ms = unixepoch() * 1000 WHERE dormant_since_ms IS NOT NULL;",
    )
    .unwrap();
    let tables = [("whole_event WHERE sequence < 100", 8), ("pending", 17), ("subscription", 8), ("dead_letter", 8)];
    let rows = || {
        tables.map(|(table, width)| {
            let mut query = file.prepare(&format!("SELECT * FROM {table} ORDER BY 1, 2, 3")).unwrap();
            let rows = query.query_map([], |row| (0..width).map(|column| row.get(column)).collect()).unwrap();
            rows.map(Result::unwrap).collect::<Vec<Vec<Column>>>()
        })
    };
    let before = rows();
    server.crash_and_restart_with(|options| _ = options.token("sesame"));
    assert_eq!(rows(), before);
    assert_eq!((server.list_subscriptions().len(), server.fetch_stats_counter("pending")), (4, 16));
    let tasks = |ids: &[&str]| ids.iter().map(|id| json!({"id": id})).collect::<Vec<_>>();
    Stream::resume(&server, "audit", "t1").expect_tasks(&tasks(&["t2", "t3", "t4", "t5", "t6"]));

    let mut worker = Stream::open(&server, "worker");
    let held = worker.skip_to_event_type("task.submitted");
    assert_eq!((&held["payload"], &held["delivery"]["attempt"]), (&json!("é".repeat(1000)), &json!(1)));
    worker.expect_tasks(&tasks(&["t5"]));
    let letters = server.get("/aep/api/dlq?session_id=worker").json();
    assert_eq!(letters["deadLettered"], 1);
    let redrive = format!("/aep/api/dlq/{}/redrive", letters["records"][0]["id"].as_str().unwrap());
    assert_eq!(server.request("POST", &redrive, &[], b"").status, 202);
    server.post_expecting_accepted("worker", &tasks(&["t4", "t5"]).iter().map(ack_event).collect::<Vec<_>>());
    worker.expect_tasks(&tasks(&["t6", "t2"]));

    Stream::open(&server, "absent").expect_tasks(&tasks(&["t1", "t1", "t2"]));
    assert_eq!(server.list_subscriptions().len(), 4);
}
