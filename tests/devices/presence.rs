//! The status events that phones receive when a desktop disconnects, and timeouts of silent connections (protocol §3).

use serde_json::{Value, json};

use crate::harness::{
    Account, Server, expect_error_and_close, expect_no_pending_frames, register_frame, with_json_member,
};
use crate::support::wait_until;

/// Waits until `GET /api/devices` reports `status` for the device.
#[track_caller]
fn await_listed_status(ann: &Account<'_>, id: &str, status: &str) {
    wait_until(&format!("{id} is listed as {status}"), || ann.fetch_device(id)["status"] == status);
}

#[test]
fn a_desktop_disconnect_fails_open_calls_and_rejects_new_ones_as_reconnecting() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let id = desktop.id.clone();
    let mut phone = ann.connect_new_phone(&id);
    for call in 0..3 {
        phone.send_call(call);
        desktop.expect_call();
    }
    desktop.close();
    let mut received: Vec<Value> = (0..4).map(|_| phone.read_json()).collect();
    let status = received.iter().position(|received| received["eventType"] == "device-status").expect("a status");
    assert_eq!(received.remove(status)["payload"]["status"], "reconnecting");
    received.sort_by_key(|response| response["id"].as_u64());
    for (id, response) in received.iter().enumerate() {
        let error = json!({"code": -32011, "message": "Desktop is reconnecting", "retryable": false});
        assert_eq!((&response["id"], &response["error"]), (&json!(id), &error), "it may have run");
    }
    phone.send_call(3);
    phone.expect_call_error(3, -32011, true);
    await_listed_status(&ann, &id, "reconnecting");
    let mut back = ann.register("desktop", &register_frame(&id));
    assert_eq!(phone.expect_device_status(&id, "connected"), Value::Null);
    expect_no_pending_frames(&mut phone, &mut back);
    await_listed_status(&ann, &id, "connected");
}

#[test]
fn after_the_grace_period_a_desktop_is_reported_disconnected_and_calls_fail_as_offline() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_GRACE_TIME", 0.05);
    });
    let ann = server.create_account("ann");
    let desktop = ann.connect_new_desktop();
    let id = desktop.id.clone();
    let mut phone = ann.connect_new_phone(&id);
    drop(desktop);
    assert_eq!(phone.expect_device_status(&id, "reconnecting"), Value::Null);
    assert_eq!(phone.expect_device_status(&id, "disconnected"), "reconnect_timeout");
    phone.send_call(1);
    phone.expect_call_error(1, -32010, true);
    await_listed_status(&ann, &id, "offline");
}

#[test]
fn a_phone_disconnect_ends_its_lease_but_keeps_its_open_call() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("s");
    desktop.expect_interest_update("s", true);
    phone.send_call(1);
    let request = desktop.expect_call();
    let resume = phone.register_frame_with_resume_token();
    let id = phone.id.clone();
    phone.close();
    desktop.expect_interest_update("s", false);
    await_listed_status(&ann, &id, "offline");
    let mut phone = ann.register("mobile", &with_json_member(resume, "targetDesktopDeviceId", &*desktop.id));
    desktop.send_reply(&request, "kept");
    assert_eq!(phone.expect_reply(1), "kept");
}

#[test]
fn a_deleted_desktop_goes_offline_without_a_grace_period() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    assert_eq!(ann.request("DELETE", &format!("/api/devices/{}", desktop.id), &Value::Null).status, 204);
    for payload in [desktop.expect_event("device-unlinked"), phone.expect_event("device-unlinked")] {
        assert_eq!(payload, json!({"deviceId": desktop.id}));
    }
    desktop.expect_close(4003);
    phone.send_call(1);
    phone.expect_call_error(1, -32010, true);
}

#[test]
fn all_devices_are_offline_after_a_restart() {
    let mut server = Server::start_default();
    let ann = server.create_account("ann");
    let secret = ann.secret.clone();
    let desktop = ann.connect_new_desktop();
    await_listed_status(&ann, &desktop.id, "connected");
    server.crash_and_restart();
    let ann = server.account_with_secret(&secret);
    assert_eq!(ann.fetch_device(&desktop.id)["status"], "offline");
    expect_error_and_close(
        ann.connect_and_send("desktop", &desktop.register_frame_with_resume_token()),
        "invalidResume",
        1008,
    );
    let back = ann.register("desktop", &register_frame(&desktop.id));
    assert_eq!(back.response["generation"], 1);
    assert_ne!(back.response["relayInstanceId"], desktop.response["relayInstanceId"]);
}

#[test]
fn a_silent_connection_is_closed_unless_it_answers_pings() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_PING_INTERVAL", 0.2).env("AEP_DEVICE_SILENCE_TIME", 1);
        options.env("AEP_DEVICE_GRACE_TIME", 0.05);
    });
    let ann = server.create_account("ann");
    let desktop = ann.connect_new_desktop();
    // The phone answers pings while it reads. The desktop never reads, and so times out.
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.expect_device_status(&desktop.id, "reconnecting");
    phone.expect_device_status(&desktop.id, "disconnected");
    phone.send_call(1);
    phone.expect_call_error(1, -32010, true);
}

#[test]
fn a_heartbeat_is_answered_by_a_pong() {
    let server = Server::start_default();
    let mut desktop = server.create_account("ann").connect_new_desktop();
    desktop.send_text(r#"{"type":"heartbeat"}"#);
    assert_eq!(desktop.read_text(), r#"{"type":"pong"}"#);
}
