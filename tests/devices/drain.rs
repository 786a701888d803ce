//! Graceful shutdown on SIGTERM: which requests are still served, and how connections close (protocol §8).

use std::thread;

use rusqlite::Connection;
use serde_json::{Value, json};

use crate::harness::{Server, expect_error_and_close, new_device_id, register_frame};
use crate::support::wait_until;

/// Blocks the relay's database writes until the returned connection is dropped.
fn lock_database(server: &Server) -> Connection {
    let file = Connection::open(server.directory().join("accounts.db")).unwrap();
    file.execute_batch("BEGIN IMMEDIATE").unwrap();
    file
}

/// Starts a relay with a drain timeout of one hour, so that a drain that waits needlessly fails the test.
fn server_with_long_timeouts() -> Server {
    Server::start(|options| {
        options.env("AEP_DEVICE_DRAIN_TIME", 3600);
    })
}

#[test]
fn an_idle_drain_closes_every_device_with_1012_and_exits_with_0() {
    let mut server = server_with_long_timeouts();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let mut unregistered = ann.open_websocket(&[("X-Client-Type", "mobile")]);
    server.signal("TERM");
    for ws in [&mut *desktop, &mut *phone, &mut unregistered] {
        ws.expect_close(1012);
    }
    assert!(server.wait_for_exit().success());
}

#[test]
fn a_drain_neither_waits_for_nor_answers_open_calls_and_leases() {
    let mut server = server_with_long_timeouts();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("s");
    desktop.expect_interest_update("s", true);
    phone.send_call(1);
    desktop.expect_call();
    server.signal("TERM");
    phone.expect_close(1012);
    desktop.expect_close(1012);
    assert!(server.wait_for_exit().success());
}

#[test]
fn devices_are_notified_of_the_drain_while_it_waits_for_a_stalled_database() {
    let mut server = server_with_long_timeouts();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let path = format!("/api/devices/{}", desktop.id);
    let locked = lock_database(&server);
    thread::scope(|scope| {
        let change = scope.spawn(|| ann.request("PATCH", &path, &json!({"name": "changed"})).status);
        wait_until("the change is under way", || server.metric_sum("account_questions", "") > 0);
        server.signal("TERM");
        wait_until("the relay drains", || server.fetch_healthz()["devices"]["draining"] == true);
        for first in [register_frame(&new_device_id()), json!({})] {
            expect_error_and_close(ann.connect_and_send("desktop", &first), "relayDraining", 1012);
        }
        for target in ["/api/devices", "/connections", "/metrics"] {
            assert_eq!(ann.request("GET", target, &Value::Null).status, 503, "{target}");
        }
        assert!(!change.is_finished(), "nothing is promised that is not stored");
        locked.execute_batch("ROLLBACK").unwrap();
        assert_eq!(change.join().unwrap(), 200);
    });
    desktop.expect_close(1012);
    assert!(server.wait_for_exit().success());
}

#[test]
fn a_drain_ends_at_its_timeout_even_if_the_database_is_stalled() {
    let mut server = Server::start(|options| {
        options.env("AEP_DEVICE_DRAIN_TIME", 0.2);
    });
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let _locked = lock_database(&server);
    desktop.send_event("project-directory-updated", json!({"projectDirectory": "/"}));
    wait_until("the change is under way", || server.metric_sum("account_questions", "") > 0);
    server.signal("TERM");
    desktop.expect_close(1012);
    assert!(server.wait_for_exit().success());
}
