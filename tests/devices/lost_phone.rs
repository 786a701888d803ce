//! An operator finds and deletes a lost phone. `jwt.rs` covers phones that sign in with JWTs.

use serde_json::{Value, json};

use crate::access_revocation::add_phone;
use crate::harness::{
    Server, expect_error_and_close, expect_no_pending_frames, new_device_id, phone_register_frame, register_frame,
    upgrade_request,
};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::{Options, Ws, program, wait_until};

#[track_caller]
fn line_with<'a>(text: &'a str, part: &str) -> &'a str {
    text.lines().find(|line| line.contains(part)).unwrap_or_else(|| panic!("no {part} in {text}"))
}

fn check_deletion_with_each_kind_of_credential(server: &Server) {
    let shared = server.create_account("ann");
    let [own, unused] = [(); 2].map(|()| shared.with_new_token());
    let key = shared.with_new_api_key("read,rpc,write");
    let mut desktop = shared.connect_new_desktop();
    let mut remaining = shared.connect_new_phone(&desktop.id);

    for (credential, report, status) in
        [(&own, "revoked token", 401), (&shared, "another device uses it", 409), (&key, "stays valid", 409)]
    {
        let mut phone = credential.connect_new_phone(&desktop.id);
        let id = phone.id.clone();
        let listed = server.run_command(&["token", "list", "ann"]);
        assert_eq!(listed.contains(&id), credential.id != key.id, "{listed}");

        let printed = server.run_command(&["device", "delete", "ann", &id]);
        assert!(line_with(&printed, &credential.id).contains(report), "{printed}");
        assert!(line_with(&printed, &unused.id).contains("stays valid"), "{printed}");

        for device in [&mut phone, &mut desktop, &mut remaining] {
            assert_eq!(device.expect_event("device-unlinked")["deviceId"], id);
        }
        phone.expect_close(4003);
        assert_eq!(add_phone(credential, &id), status);
        expect_no_pending_frames(&mut remaining, &mut desktop);
        wait_until("the deletion is logged", || server.stderr().contains(&id));
    }
    assert_eq!(unused.list_devices().len(), 2);

    for refusal in ["refused a device's request", "refused to add a device: this device was deleted"] {
        wait_until("the refusal is logged", || server.stderr().contains(refusal));
    }
}

#[test]
fn device_delete_disconnects_only_that_device_and_names_what_stays_valid() {
    check_deletion_with_each_kind_of_credential(&Server::start_with_admin_api("", ""));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn device_delete_works_on_postgresql() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain");
    check_deletion_with_each_kind_of_credential(&Server::start_with_admin_api(&url, ""));
}

#[test]
fn token_list_names_up_to_20_devices_per_token_as_plain_text() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let [unused, crowded] = [(); 2].map(|()| ann.with_new_token());
    let id = new_device_id();
    ann.request("POST", "/api/devices", &json!({"id": id, "type": "mobile", "name": "a\n\u{1b}[2J"}));
    for _ in 0..22 {
        crowded.add_device("mobile");
    }

    let escaped = format!("{id} (a\\n\\u001b[2J)");
    let listed = server.run_command(&["token", "list", "ann"]);
    for (token, end) in [(&ann, &*escaped), (&unused, "none"), (&crowded, "(d) and 2 more")] {
        assert!(line_with(&listed, &token.id).ends_with(end), "{listed}");
    }

    let printed = server.run_command(&["device", "delete", "ann", &ann.add_device("mobile")]);
    assert!(line_with(&printed, &ann.id).ends_with(&escaped), "{printed}");
}

#[test]
fn a_device_that_is_restored_before_the_next_poll_loses_only_its_old_connection() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_LOOK_INTERVAL", 3600);
    });
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut old = ann.connect_new_phone(&desktop.id);

    server.run_command(&["device", "delete", "ann", &old.id]);
    let renewed = ann.with_new_token();
    assert_eq!(add_phone(&renewed, &old.id), 200);
    desktop.expect_event("device-unlinked");
    old.expect_event("device-unlinked");
    old.expect_close(4003);

    let mut restored = renewed.register("mobile", &phone_register_frame(&old.id, &desktop.id));
    assert_eq!(add_phone(&renewed, &old.id), 200);
    expect_no_pending_frames(&mut restored, &mut desktop);
}

#[test]
fn a_device_that_is_deleted_while_the_relay_is_down_stays_deleted() {
    let mut server = Server::start_default();
    let ann = server.create_account("ann");
    let [lost, remaining] = [(); 2].map(|()| ann.add_device("mobile"));
    let secret = ann.secret;

    server.kill();
    server.run_command(&["device", "delete", "ann", &lost]);
    server.crash_and_restart();

    let ann = server.account_with_secret(&secret);
    expect_error_and_close(ann.connect_and_send("mobile", &register_frame(&lost)), "desktopDeviceForgotten", 1008);
    ann.register("mobile", &register_frame(&remaining));
}

#[test]
fn device_delete_refuses_an_id_that_the_account_does_not_have() {
    let server = Server::start_default();
    let [ann, _] = ["ann", "bob"].map(|name| server.create_account(name));
    let id = ann.add_device("mobile");

    for (name, id, error) in
        [("bob", &*id, "no such device"), ("ann", "x", "no such device"), ("x", &id, "no such account")]
    {
        let arguments = ["device", "delete", name, id];
        let mut command = Options::default().env("AEP_DATA_DIR", server.directory().display()).build_command();
        let line = program::expect_single_error_line(&arguments, command.args(arguments).output().unwrap());
        assert!(line.contains(error), "{line}");
    }
    assert_eq!(ann.list_devices().len(), 1);
}

#[test]
fn a_delete_request_is_logged_and_repeated_refusals_are_logged_once() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let [lost, last] = [(); 2].map(|()| ann.add_device("mobile"));
    let owner = ann.with_new_token();
    let delete = |id| assert_eq!(owner.request("DELETE", &format!("/api/devices/{id}"), &Value::Null).status, 204);

    delete(&lost);
    for _ in 0..5 {
        for (id, code) in [(&new_device_id(), "deviceNotFound"), (&lost, "desktopDeviceForgotten")] {
            expect_error_and_close(ann.connect_and_send("mobile", &register_frame(id)), code, 1008);
        }
        Ws::expect_upgrade_rejected(&server, upgrade_request("wrong", &[]));
    }
    delete(&last);
    wait_until("the last deletion is logged", || server.stderr().contains(&last));

    let log = server.stderr();
    assert!(line_with(&log, "deleted a device").contains(&lost), "{log}");
    assert!(line_with(&log, "stay valid").contains(&ann.id), "{log}");
    assert!(line_with(&log, "desktopDeviceForgotten").contains(&lost), "{log}");
    assert_eq!(log.matches("refused a device's").count(), 3, "{log}");
}
