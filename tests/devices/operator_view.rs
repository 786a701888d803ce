//! What the log and the admin API show of devices and the account database.

use serde_json::json;

use crate::access_revocation::add_phone;
use crate::harness::{Server, new_device_id, upgrade_request};
use crate::support::operator_view::{admin_list, await_failing_stores, await_log_line};
use crate::support::{Ws, wait_until};
use crate::updates::timeline_update_frame;

#[test]
fn refusals_name_the_forwarded_client() {
    let server = Server::start(|options| _ = options.env("AEP_TRUSTED_PROXIES", "127.0.0.1"));
    let forwarded = [("X-Forwarded-For", "203.0.113.7")];

    Ws::expect_upgrade_rejected(&server, upgrade_request("unknown", &forwarded));
    await_log_line(&server, &["refused a device's request", "client=203.0.113.7"]);

    let mut ws = server.create_account("ann").open_websocket(&forwarded);
    ws.send_text(json!({"type": "heartbeat"}).to_string());
    await_log_line(&server, &["refused a device's registration", "client=203.0.113.7"]);
}

#[test]
fn a_phone_is_found_by_its_session_and_listed_when_it_loses_updates() {
    let server = Server::start(|options| _ = options.env("AEP_ADMIN", 0).env("AEP_DEVICE_FLUSH_INTERVAL", 10));
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("wanted");

    let generation = desktop.expect_interest_update("wanted", true)["authorizationGeneration"].take();
    for thread in 0..20 {
        desktop.send_text(timeline_update_frame(&generation, "wanted", &thread.to_string(), (0, 1), "1"));
    }

    await_log_line(&server, &["dropping events", &phone.id]);
    wait_until("all drops are listed", || admin_list(&server, "slow", "")[0]["dropped"] == 4);
    let found = admin_list(&server, "connections", "q=wanted");
    assert!(found.len() == 1 && found[0]["agent"].as_str().unwrap().contains(&phone.id), "{found:?}");
}

#[test]
fn a_database_that_can_only_be_read_is_reported_until_a_write_succeeds() {
    let server = Server::start(|options| _ = options.env("AEP_ADMIN", 0).env("AEP_DEVICE_LOOK_INTERVAL", 0.1));
    let ann = server.create_account("ann");
    let database = rusqlite::Connection::open(server.directory().join("accounts.db")).unwrap();

    database
        .execute_batch("CREATE TRIGGER refuse BEFORE INSERT ON device BEGIN SELECT RAISE(FAIL, 'full'); END")
        .unwrap();
    assert!(add_phone(&ann, &new_device_id()) >= 500);
    await_log_line(&server, &["the account database is available again"]);
    assert!(ann.list_devices().is_empty());
    await_failing_stores(&server, &["accounts"]);

    database.execute_batch("DROP TRIGGER refuse").unwrap();
    ann.add_device("desktop");
    await_failing_stores(&server, &[]);
}

#[test]
fn a_conflict_is_logged_with_its_client() {
    let server = Server::start(|_| {});
    let id = new_device_id();

    assert_eq!(["ann", "bob"].map(|name| add_phone(&server.create_account(name), &id)), [201, 409]);
    await_log_line(&server, &["refused to add a device", "client=127.0.0.1"]);
}
