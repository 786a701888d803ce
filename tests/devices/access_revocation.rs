//! Access ends when it should. `postgres.rs` runs the public scenarios on PostgreSQL too.

use serde_json::{Value, json};

use crate::harness::{
    Account, DeviceConnection, Server, expect_error_and_close, expect_no_pending_frames, phone_register_frame,
    register_frame,
};
use crate::mock_push_server::PushServer;
use crate::push::{add_phone_with_push_token, request_notification};

#[track_caller]
fn delete_device(owner: &Account<'_>, id: &str) {
    assert_eq!(owner.request("DELETE", &format!("/api/devices/{id}"), &Value::Null).status, 204);
}

/// Adds a phone with this id and returns the status.
pub fn add_phone(account: &Account<'_>, id: &str) -> u16 {
    account.request("POST", "/api/devices", &json!({"id": id, "type": "mobile", "name": "again"})).status
}

/// Sends an alert and returns the sorted tokens that it is pushed to.
pub fn send_alert_and_list_recipients(desktop: &mut DeviceConnection, pushes: &PushServer) -> Vec<String> {
    request_notification(desktop, "t", "b");
    let mut tokens: Vec<String> = serde_json::from_value(pushes.next_alert()["tokens"].take()).unwrap();
    tokens.sort();
    tokens
}

pub fn check_pushes_stop_when_access_ends(server: &Server, pushes: &PushServer) {
    let ann = server.create_account("pushes");
    let mut desktop = ann.connect_new_desktop();
    let [logged_out, revoked, old, new] = [(); 4].map(|()| ann.with_new_token());
    add_phone_with_push_token(&logged_out, "ios", "logged-out");
    add_phone_with_push_token(&revoked, "ios", "revoked");
    let disabled = format!("/api/devices/{}", add_phone_with_push_token(&ann, "ios", "disabled"));
    let _rotated = new.register("mobile", &register_frame(&add_phone_with_push_token(&old, "ios", "rotated")));
    assert_eq!(send_alert_and_list_recipients(&mut desktop, pushes), ["disabled", "logged-out", "revoked", "rotated"]);

    logged_out.request("POST", "/api/logout", &Value::Null);
    server.run_command(&["token", "revoke", &revoked.id]);
    server.run_command(&["token", "revoke", &old.id]);
    ann.request("PATCH", &disabled, &json!({"relayEnabled": false}));
    assert_eq!(send_alert_and_list_recipients(&mut desktop, pushes), ["rotated"]);

    ann.request("PATCH", &disabled, &json!({"relayEnabled": true}));
    new.request("POST", "/api/logout", &Value::Null);
    assert_eq!(send_alert_and_list_recipients(&mut desktop, pushes), ["disabled"]);
}

pub fn check_deleted_phones_need_newer_credentials(server: &Server) {
    let owner = server.create_account("owner");
    let exclusive = owner.with_new_token();
    let shared = owner.with_new_token();
    let desktop = shared.register("desktop", &register_frame(&owner.add_device("desktop")));
    let mut lost = exclusive.connect_new_phone(&desktop.id);
    delete_device(&owner, &lost.id);
    lost.expect_event("device-unlinked");
    lost.expect_close(4003);
    assert_eq!(add_phone(&exclusive, &lost.id), 401, "a token that only the phone used is revoked");

    let id = shared.add_device("mobile");
    delete_device(&owner, &id);
    assert_eq!(add_phone(&shared, &id), 409, "the desktop keeps its token, but that cannot restore the phone");
    let renewed = owner.with_new_token();
    assert_eq!(add_phone(&renewed, &id), 200);
    expect_error_and_close(shared.connect_and_send("mobile", &register_frame(&id)), "desktopDeviceForgotten", 1008);
    let push = json!({"deviceId": id, "platform": "ios", "token": "t"});
    assert_eq!(shared.request("PUT", "/api/devices/push-token", &push).status, 404);
    renewed.register("mobile", &register_frame(&id));
}

pub fn check_deleted_ids_are_reusable_by_other_accounts(server: &Server) {
    let [seller, buyer] = ["seller", "buyer"].map(|name| server.create_account(name));
    let mut desktop = seller.connect_new_desktop();
    let mut witness = seller.connect_new_phone(&desktop.id);
    desktop.send_event("project-directory-updated", json!({"projectDirectory": "/private"}));
    witness.expect_event("project-directory-updated");
    let id = &desktop.id;
    assert_eq!(add_phone(&buyer, id), 409);
    delete_device(&seller, id);
    assert_eq!(add_phone(&buyer, id), 201);
    let _phone = buyer.register("mobile", &register_frame(id));
    let row = buyer.fetch_device(id);
    assert_eq!((&row["projectDirectory"], &row["status"]), (&Value::Null, &json!("connected")));
    delete_device(&buyer, id);
    assert_eq!(add_phone(&seller, id), 409, "a detour through another account does not undo the deletion");
}

#[test]
fn a_phone_that_is_logged_out_revoked_or_disabled_gets_no_push() {
    let pushes = PushServer::start(&[]);
    check_pushes_stop_when_access_ends(&Server::start_with_admin_api("", &pushes.url), &pushes);
}

#[test]
fn a_deleted_phone_needs_a_newer_credential_to_return() {
    check_deleted_phones_need_newer_credentials(&Server::start_default());
}

#[test]
fn another_account_can_use_a_deleted_devices_id() {
    check_deleted_ids_are_reusable_by_other_accounts(&Server::start_default());
}

#[test]
fn an_api_key_without_all_scopes_can_only_receive_broadcasts() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    for scopes in ["read", "read,rpc", "read,write"] {
        let key = ann.with_new_api_key(scopes);
        let mut as_desktop = key.register("desktop", &register_frame(&desktop.id));
        let mut as_phone = key.register("mobile", &phone_register_frame(&phone.id, &desktop.id));
        expect_no_pending_frames(&mut phone, &mut desktop);
        desktop.send_event("marker", json!({}));
        for route in [&mut phone, &mut as_desktop, &mut as_phone] {
            route.expect_event("marker");
        }
    }
    assert_eq!(ann.register("mobile", &phone.register_frame_with_resume_token()).response["type"], "resumed");

    let offline = ann.add_device("desktop");
    let mut listener = ann.with_new_api_key("read").register("desktop", &register_frame(&offline));
    let mut caller = ann.connect_new_phone(&offline);
    caller.send_call(1);
    caller.expect_call_error(1, -32010, true);
    assert_eq!(ann.fetch_device(&offline)["status"], "offline");
    delete_device(&ann, &offline);
    listener.expect_event("device-unlinked");
    listener.expect_close(4003);
}

#[test]
fn an_expired_token_loses_its_connection_and_its_pushes() {
    let pushes = PushServer::start(&[]);
    let server = Server::start_with_admin_api("", &pushes.url);
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    add_phone_with_push_token(&ann, "ios", "stays");
    let brief = server.issue_credential("ann", &["token", "issue", "ann", "--expires-in", "1h"]);
    let mut phone = brief.register("mobile", &register_frame(&add_phone_with_push_token(&brief, "ios", "expires")));
    let database = rusqlite::Connection::open(server.directory().join("accounts.db")).unwrap();
    database.execute_batch("UPDATE credential SET expires_at_ms = expires_at_ms - 3600000").unwrap();
    phone.expect_close(4004);
    assert_eq!(brief.request("GET", "/api/devices", &Value::Null).status, 401);
    assert_eq!(send_alert_and_list_recipients(&mut desktop, &pushes), ["stays"]);
    assert!(!server.run_command(&["token", "list", "ann"]).contains(&brief.id));
}
