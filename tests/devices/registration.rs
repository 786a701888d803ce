//! Registration: each error code, the order of the checks, and the `registered` and `resumed` responses (protocol §2).

use std::fs;
use std::net::TcpListener;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::harness::{
    DeviceConnection, Server, call_frame, expect_error, expect_error_and_close, expect_no_pending_frames,
    new_device_id, phone_register_frame, read_close_frame, register_frame, scratch_path, with_json_member,
};
use crate::support::{frame_bytes, opcode, wait_until};

#[track_caller]
fn expect_registration_rejected(server: &Server, secret: &str, device_type: &str, first: &Value, code: &str) {
    expect_error_and_close(server.account_with_secret(secret).connect_and_send(device_type, first), code, 1008);
}

#[test]
fn a_client_type_other_than_desktop_or_mobile_is_rejected() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let first = register_frame(&ann.add_device("desktop"));
    expect_registration_rejected(&server, &ann.secret, "tablet", &first, "invalidClientType");
    expect_registration_rejected(&server, &ann.secret, "", &first, "invalidClientType");
    let mut ws = ann.open_websocket(&[]);
    ws.send_text(first.to_string());
    expect_error_and_close(ws, "invalidClientType", 1008);
}

#[test]
fn a_device_id_that_is_not_a_uuid_is_rejected() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    for id in [json!(""), json!("desk"), json!(new_device_id().replace('-', "g")), json!(7), json!(null)] {
        expect_registration_rejected(
            &server,
            &ann.secret,
            "desktop",
            &with_json_member(register_frame(""), "deviceId", id),
            "invalidDeviceId",
        );
    }
}

#[test]
fn a_device_not_added_over_http_gets_device_not_found() {
    let server = Server::start_default();
    expect_registration_rejected(
        &server,
        &server.create_account("ann").secret,
        "desktop",
        &register_frame(&new_device_id()),
        "deviceNotFound",
    );
}

#[test]
fn another_accounts_device_gets_device_ownership_failed() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    expect_registration_rejected(
        &server,
        &bob.secret,
        "desktop",
        &register_frame(&ann.add_device("desktop")),
        "deviceOwnershipFailed",
    );
}

#[test]
fn a_type_different_from_the_stored_one_gets_device_type_mismatch() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    expect_registration_rejected(
        &server,
        &ann.secret,
        "mobile",
        &register_frame(&ann.add_device("desktop")),
        "deviceTypeMismatch",
    );
    expect_registration_rejected(
        &server,
        &ann.secret,
        "desktop",
        &register_frame(&ann.add_device("mobile")),
        "deviceTypeMismatch",
    );
}

#[test]
fn a_disabled_desktop_is_rejected_until_it_is_enabled_again() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let path = format!("/api/devices/{}", desktop.id);
    assert_eq!(ann.request("PATCH", &path, &json!({"relayEnabled": false})).status, 200);
    desktop.expect_close(4005);
    expect_registration_rejected(&server, &ann.secret, "desktop", &register_frame(&desktop.id), "desktopRelayDisabled");
    assert_eq!(ann.request("PATCH", &path, &json!({"relayEnabled": true})).status, 200);
    ann.register("desktop", &register_frame(&desktop.id));
}

#[test]
fn a_deleted_desktop_is_rejected_until_it_is_added_again() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let id = ann.add_device("desktop");
    assert_eq!(ann.request("DELETE", &format!("/api/devices/{id}"), &Value::Null).status, 204);
    expect_registration_rejected(&server, &ann.secret, "desktop", &register_frame(&id), "desktopDeviceForgotten");
    let ann = ann.with_new_token();
    ann.request("POST", "/api/devices", &json!({"id": id, "type": "desktop", "name": "d"}));
    ann.register("desktop", &register_frame(&id));
}

#[test]
fn a_missing_or_too_old_version_gets_protocol_update_required() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let first = register_frame(&ann.add_device("desktop"));
    let mut without = first.clone();
    without.as_object_mut().unwrap().remove("relayProtocolVersion");
    expect_registration_rejected(&server, &ann.secret, "desktop", &without, "protocolUpdateRequired");
    let below = with_json_member(first.clone(), "relayProtocolVersion", "0.9");
    expect_registration_rejected(&server, &ann.secret, "desktop", &below, "protocolUpdateRequired");
    ann.register("desktop", &with_json_member(first, "relayProtocolVersion", "1.10"));
}

#[test]
fn an_unparsable_protocol_version_is_rejected() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let first = register_frame(&ann.add_device("desktop"));
    for version in ["", "1", "1.", ".1", "one.two", "1.0.0", "-1.0", " 1.0", "1.99999999999999999999"] {
        let first = with_json_member(first.clone(), "relayProtocolVersion", version);
        expect_registration_rejected(&server, &ann.secret, "desktop", &first, "invalidRelayProtocolVersion");
    }
}

#[test]
fn an_unknown_or_other_devices_resume_token_is_rejected() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let [desktop, other] = [ann.connect_new_desktop(), ann.connect_new_desktop()];
    let token = &desktop.response["resumeToken"];
    for (id, token) in [(&desktop.id, &json!("unknown")), (&desktop.id, &json!("")), (&other.id, token)] {
        expect_registration_rejected(
            &server,
            &ann.secret,
            "desktop",
            &with_json_member(register_frame(id), "resumeToken", token.clone()),
            "invalidResume",
        );
    }
    let newer = ann.register("desktop", &register_frame(&desktop.id));
    expect_registration_rejected(
        &server,
        &ann.secret,
        "desktop",
        &desktop.register_frame_with_resume_token(),
        "invalidResume",
    );
    assert_eq!(
        ann.register("desktop", &newer.register_frame_with_resume_token()).response["type"],
        "resumed",
        "one token per device"
    );
}

#[test]
fn an_expired_resume_token_is_rejected() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_RESUME_TIME", 0.05);
    });
    let ann = server.create_account("ann");
    let desktop = ann.connect_new_desktop();
    let expires = Duration::from_millis(desktop.response["expiresAt"].as_u64().unwrap() + 10);
    wait_until("the session expires", || SystemTime::now().duration_since(UNIX_EPOCH).unwrap() > expires);
    expect_registration_rejected(
        &server,
        &ann.secret,
        "desktop",
        &desktop.register_frame_with_resume_token(),
        "invalidResume",
    );
}

#[test]
fn a_sign_out_ends_only_the_resume_sessions_of_its_token() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let leaving = ann.with_new_token();
    let [left, kept] = [leaving.connect_new_desktop(), ann.connect_new_desktop()];
    assert_eq!(leaving.request("POST", "/api/logout", &Value::Null).status, 204);
    expect_registration_rejected(
        &server,
        &ann.secret,
        "desktop",
        &left.register_frame_with_resume_token(),
        "invalidResume",
    );
    assert_eq!(ann.register("desktop", &kept.register_frame_with_resume_token()).response["type"], "resumed");
}

#[test]
fn a_missing_or_invalid_policy_file_rejects_registration_with_1011() {
    let policy = scratch_path("policy");
    let saved = "\u{feff}{\r\n  \"minimumVersion\": \"2.9\"\r\n}\r\n\r\n";
    fs::write(&policy, saved).unwrap();
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_POLICY", policy.display());
    });
    let ann = server.create_account("ann");
    let first = with_json_member(register_frame(&ann.add_device("desktop")), "relayProtocolVersion", "2.9");
    fs::remove_file(&policy).unwrap();
    expect_error_and_close(ann.connect_and_send("desktop", &first), "relayProtocolPolicyUnavailable", 1011);
    for text in ["", "{}", r#"{"minimumVersion":2.9}"#, r#"{"minimumVersion":"2"}"#] {
        fs::write(&policy, text).unwrap();
        expect_error_and_close(ann.connect_and_send("desktop", &first), "invalidRelayProtocolPolicy", 1011);
    }
    fs::write(&policy, r#"{"minimumVersion":"2.10"}"#).unwrap();
    expect_error_and_close(ann.connect_and_send("desktop", &first), "protocolUpdateRequired", 1008);
    fs::write(&policy, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    ann.register("desktop", &first);
    fs::remove_file(&policy).unwrap();
}

/// Asserts that a relay that cannot use its database accepts upgrades, but rejects registrations.
#[track_caller]
fn expect_validation_unavailable(database: &str) {
    let server = Server::start(|options| {
        options.env("AEP_DATABASE_URL", database).env("AEP_DEVICE_VALIDATION_TIME", 0.1);
    });
    let somebody = server.account_with_secret("somebody");
    expect_error_and_close(
        somebody.connect_and_send("desktop", &register_frame(&new_device_id())),
        "deviceValidationUnavailable",
        1011,
    );
    somebody.request("GET", "/api/devices", &Value::Null).expect_error(503, "busy");
    // The checks that need no database come first.
    expect_error_and_close(somebody.connect_and_send("tablet", &register_frame("")), "invalidClientType", 1008);
    expect_error_and_close(somebody.connect_and_send("desktop", &register_frame("")), "invalidDeviceId", 1008);
    let without_version = json!({"type": "register", "deviceId": new_device_id()});
    expect_error_and_close(somebody.connect_and_send("desktop", &without_version), "protocolUpdateRequired", 1008);
}

#[test]
fn an_unreachable_database_causes_device_validation_unavailable() {
    expect_validation_unavailable("postgres://nobody@127.0.0.1:1/none");
}

#[test]
fn an_unresponsive_database_causes_device_validation_unavailable() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    expect_validation_unavailable(&format!("postgres://nobody@{}/none", silent.local_addr().unwrap()));
}

#[test]
fn a_failing_query_causes_validation_db_error() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let first = register_frame(&ann.add_device("desktop"));
    let mut ws = ann.open_websocket(&[("X-Client-Type", "desktop")]);
    let file = rusqlite::Connection::open(server.directory().join("accounts.db")).unwrap();
    let mut tables = file.prepare("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'");
    let tables: Vec<String> =
        tables.as_mut().unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    let drop: String = tables.iter().map(|table| format!("DROP TABLE {table};")).collect();
    file.execute_batch(&format!("PRAGMA foreign_keys = OFF; {drop}")).unwrap();
    ws.send_text(first.to_string());
    expect_error_and_close(ws, "validation_db_error", 1011);
}

#[test]
fn an_api_key_without_the_read_scope_is_forbidden() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let first = register_frame(&ann.add_device("desktop"));
    expect_registration_rejected(&server, &ann.with_new_api_key("rpc,write").secret, "desktop", &first, "forbidden");
    ann.with_new_api_key("read").register("desktop", &first);
}

#[test]
fn a_registration_with_two_errors_reports_the_one_checked_first() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let forgotten = ann.add_device("mobile");
    ann.request("DELETE", &format!("/api/devices/{forgotten}"), &Value::Null);
    let disabled = ann.add_device("desktop");
    ann.request("PATCH", &format!("/api/devices/{disabled}"), &json!({"relayEnabled": false}));
    let versioned = |id: &str, version: Value| with_json_member(register_frame(id), "relayProtocolVersion", version);
    let blind = ann.with_new_api_key("write").secret;
    let ann = &*ann.secret;
    for (secret, device_type, first, code) in [
        (&*blind, "tablet", register_frame(""), "invalidClientType"),
        (&blind, "desktop", versioned("", json!("x")), "forbidden"),
        (ann, "desktop", versioned("", json!("x")), "invalidRelayProtocolVersion"),
        (ann, "desktop", versioned("", json!("0.1")), "protocolUpdateRequired"),
        (ann, "desktop", with_json_member(register_frame("x"), "resumeToken", "x"), "invalidDeviceId"),
        (ann, "desktop", register_frame(&bob.add_device("mobile")), "deviceOwnershipFailed"),
        (ann, "desktop", register_frame(&forgotten), "desktopDeviceForgotten"),
        (ann, "mobile", register_frame(&disabled), "deviceTypeMismatch"),
        (ann, "desktop", with_json_member(register_frame(&disabled), "resumeToken", "x"), "desktopRelayDisabled"),
    ] {
        expect_registration_rejected(&server, secret, device_type, &first, code);
    }
}

#[test]
fn a_wrong_or_late_first_frame_gets_registration_required() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_REGISTER_TIME", 0.2);
    });
    let ann = server.create_account("ann");
    for first in [r#"{"type":"heartbeat"}"#, r#"{"type":"rpc.request","id":1,"method":"m"}"#, "{}", "[]", "register"] {
        let mut ws = ann.open_websocket(&[("X-Client-Type", "desktop")]);
        ws.send_text(first);
        expect_error_and_close(ws, "registrationRequired", 1008);
    }
    expect_error_and_close(ann.open_websocket(&[("X-Client-Type", "desktop")]), "registrationRequired", 1008);
}

#[test]
fn registering_issues_a_resume_token_and_resuming_keeps_the_session() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let first = ann.connect_new_desktop();
    let response = first.response.clone();
    let members: Vec<&String> = response.as_object().unwrap().keys().collect();
    assert_eq!(members, ["expiresAt", "generation", "relayInstanceId", "resumeToken", "sessionId", "type"]);
    assert_eq!(response["generation"], 1);
    // Device ids are case-insensitive.
    let resume = with_json_member(first.register_frame_with_resume_token(), "deviceId", first.id.to_uppercase());
    for generation in 2..5 {
        let DeviceConnection { response: resumed, .. } = ann.register("desktop", &resume);
        let expected = json!({
            "type": "resumed", "sessionId": response["sessionId"], "expiresAt": resumed["expiresAt"],
            "relayInstanceId": response["relayInstanceId"], "generation": generation,
        });
        assert_eq!(resumed, expected);
        assert!(resumed["expiresAt"].as_u64() >= response["expiresAt"].as_u64(), "{resumed}");
    }
    let fresh = ann.register("desktop", &register_frame(&first.id));
    assert_eq!(fresh.response["generation"], 5);
    assert_ne!(fresh.response["sessionId"], response["sessionId"]);
}

#[test]
fn each_registration_takes_its_target_desktop_from_the_frame_or_else_the_header() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let [mut framed, mut headed] = [ann.connect_new_desktop(), ann.connect_new_desktop()];
    framed.expect_device_status(&headed.id, "connected");
    let id = ann.add_device("mobile");
    let fields = [("X-Client-Type", "mobile"), ("X-Target-Desktop-Device-ID", &*headed.id)];
    let mut ws = ann.open_websocket(&fields);
    ws.send_text(phone_register_frame(&id, &framed.id).to_string());
    let response = ws.read_json();
    ws.send_text(call_frame("to the frame's").to_string());
    assert_eq!(framed.expect_call()["id"], "to the frame's");
    let mut ws = ann.open_websocket(&fields);
    ws.send_text(with_json_member(register_frame(&id), "resumeToken", response["resumeToken"].clone()).to_string());
    assert_eq!(ws.read_json()["type"], "resumed");
    ws.send_text(call_frame("to the header's").to_string());
    assert_eq!(headed.expect_call()["id"], "to the header's");
}

#[test]
fn frames_sent_after_register_wait_until_registration_completes() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let id = ann.add_device("mobile");
    let mut ws = ann.open_websocket(&[("X-Client-Type", "mobile")]);
    let frames = [phone_register_frame(&id, &desktop.id), json!({"type": "heartbeat"}), call_frame(1)];
    let frame = |frame: &Value| frame_bytes(true, opcode::TEXT, frame.to_string().as_bytes());
    ws.send(frames.iter().flat_map(frame).collect::<Vec<u8>>());
    assert_eq!(ws.read_json()["type"], "registered");
    assert_eq!(ws.read_json()["type"], "pong");
    assert_eq!(desktop.expect_call()["id"], 1);
}

#[test]
fn a_second_register_is_an_invalid_frame_and_changes_nothing() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let [mut desktop, other] = [ann.connect_new_desktop(), ann.connect_new_desktop()];
    desktop.expect_device_status(&other.id, "connected");
    let mut phone = ann.connect_new_phone(&desktop.id);
    let second = phone_register_frame(&phone.id, &other.id);
    phone.send_text(second.to_string());
    expect_error(&mut phone, "invalidFrame");
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn a_replaced_connection_receives_a_close_code_and_reason() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut first = ann.connect_new_desktop();
    let _second = ann.register("desktop", &register_frame(&first.id));
    assert_eq!(read_close_frame(&mut first), (4001, "replaced".to_owned()));
}
