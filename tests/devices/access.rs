//! Access ends when it should. `postgres.rs` runs the public scenarios on PostgreSQL too.

use serde_json::{Value, json};

use crate::gorush::PushServer;
use crate::push::{notify, reachable};
use crate::server::{Account, Route, Server, expect_quiet, expect_refused, register, register_phone};

#[track_caller]
fn delete(owner: &Account<'_>, id: &str) {
    assert_eq!(owner.ask("DELETE", &format!("/api/devices/{id}"), &Value::Null).status, 204);
}

/// Adds a phone with this id and returns the status.
pub fn add_phone(account: &Account<'_>, id: &str) -> u16 {
    account.ask("POST", "/api/devices", &json!({"id": id, "type": "mobile", "name": "again"})).status
}

/// Sends an alert and returns the sorted tokens that it is pushed to.
pub fn recipients(desktop: &mut Route, pushes: &PushServer) -> Vec<String> {
    notify(desktop, "t", "b");
    let mut tokens: Vec<String> = serde_json::from_value(pushes.next_alert()["tokens"].take()).unwrap();
    tokens.sort();
    tokens
}

pub fn pushes_end_with_access(server: &Server, pushes: &PushServer) {
    let ann = server.account("pushes");
    let mut desktop = ann.desktop();
    let [logged_out, revoked, old, new] = [(); 4].map(|()| ann.again());
    reachable(&logged_out, "ios", "logged-out");
    reachable(&revoked, "ios", "revoked");
    let disabled = format!("/api/devices/{}", reachable(&ann, "ios", "disabled"));
    let _rotated = new.register("mobile", &register(&reachable(&old, "ios", "rotated")));
    assert_eq!(recipients(&mut desktop, pushes), ["disabled", "logged-out", "revoked", "rotated"]);

    logged_out.ask("POST", "/api/logout", &Value::Null);
    server.command(&["token", "revoke", &revoked.id]);
    server.command(&["token", "revoke", &old.id]);
    ann.ask("PATCH", &disabled, &json!({"relayEnabled": false}));
    assert_eq!(recipients(&mut desktop, pushes), ["rotated"]);

    ann.ask("PATCH", &disabled, &json!({"relayEnabled": true}));
    new.ask("POST", "/api/logout", &Value::Null);
    assert_eq!(recipients(&mut desktop, pushes), ["disabled"]);
}

pub fn deleted_phones_stay_out(server: &Server) {
    let owner = server.account("owner");
    let (exclusive, shared) = (owner.again(), owner.again());
    let desktop = shared.register("desktop", &register(&owner.add("desktop")));
    let mut lost = exclusive.phone(&desktop.id);
    delete(&owner, &lost.id);
    lost.told("device-unlinked");
    lost.expect_close(4003);
    assert_eq!(add_phone(&exclusive, &lost.id), 401, "a token that only the phone used is revoked");

    let id = shared.add("mobile");
    delete(&owner, &id);
    assert_eq!(add_phone(&shared, &id), 409, "the desktop keeps its token, but that cannot restore the phone");
    let renewed = owner.again();
    assert_eq!(add_phone(&renewed, &id), 200);
    expect_refused(shared.says("mobile", &register(&id)), "desktopDeviceForgotten", 1008);
    let push = json!({"deviceId": id, "platform": "ios", "token": "t"});
    assert_eq!(shared.ask("PUT", "/api/devices/push-token", &push).status, 404);
    renewed.register("mobile", &register(&id));
}

pub fn deleted_ids_change_accounts(server: &Server) {
    let [seller, buyer] = ["seller", "buyer"].map(|name| server.account(name));
    let mut desktop = seller.desktop();
    let mut witness = seller.phone(&desktop.id);
    desktop.tell("project-directory-updated", json!({"projectDirectory": "/private"}));
    witness.told("project-directory-updated");
    let id = &desktop.id;
    assert_eq!(add_phone(&buyer, id), 409);
    delete(&seller, id);
    assert_eq!(add_phone(&buyer, id), 201);
    let _phone = buyer.register("mobile", &register(id));
    let row = buyer.device(id);
    assert_eq!((&row["projectDirectory"], &row["status"]), (&Value::Null, &json!("connected")));
    delete(&buyer, id);
    assert_eq!(add_phone(&seller, id), 409, "a detour through another account does not undo the deletion");
}

#[test]
fn a_phone_that_is_logged_out_revoked_or_disabled_gets_no_push() {
    let pushes = PushServer::start(&[]);
    pushes_end_with_access(&Server::managed("", &pushes.url), &pushes);
}

#[test]
fn a_deleted_phone_needs_a_newer_credential_to_return() {
    deleted_phones_stay_out(&Server::plain());
}

#[test]
fn another_account_can_use_a_deleted_devices_id() {
    deleted_ids_change_accounts(&Server::plain());
}

#[test]
fn a_key_without_all_scopes_only_listens_to_broadcasts() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    for scopes in ["read", "read,rpc", "read,write"] {
        let key = ann.key(scopes);
        let mut as_desktop = key.register("desktop", &register(&desktop.id));
        let mut as_phone = key.register("mobile", &register_phone(&phone.id, &desktop.id));
        expect_quiet(&mut phone, &mut desktop);
        desktop.tell("marker", json!({}));
        for route in [&mut phone, &mut as_desktop, &mut as_phone] {
            route.told("marker");
        }
    }
    assert_eq!(ann.register("mobile", &phone.resume()).answer["type"], "resumed");

    let offline = ann.add("desktop");
    let mut listener = ann.key("read").register("desktop", &register(&offline));
    let mut caller = ann.phone(&offline);
    caller.ask(1);
    caller.refused(1, -32010, true);
    assert_eq!(ann.device(&offline)["status"], "offline");
    delete(&ann, &offline);
    listener.told("device-unlinked");
    listener.expect_close(4003);
}

#[test]
fn an_expired_token_loses_its_connection_and_its_pushes() {
    let pushes = PushServer::start(&[]);
    let server = Server::managed("", &pushes.url);
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    reachable(&ann, "ios", "stays");
    let brief = server.issue("ann", &["token", "issue", "ann", "--expires-in", "1h"]);
    let mut phone = brief.register("mobile", &register(&reachable(&brief, "ios", "expires")));
    let database = rusqlite::Connection::open(server.directory().join("accounts.db")).unwrap();
    database.execute_batch("UPDATE credential SET expires_at_ms = expires_at_ms - 3600000").unwrap();
    phone.expect_close(4004);
    assert_eq!(brief.ask("GET", "/api/devices", &Value::Null).status, 401);
    assert_eq!(recipients(&mut desktop, &pushes), ["stays"]);
    assert!(!server.command(&["token", "list", "ann"]).contains(&brief.id));
}
