//! The first frame of a socket: every refusal of the handbook's table under its name, their order, and the two answers
//! (contract §2).

use std::fs;
use std::net::TcpListener;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::server::{
    Route, Server, call, closing, expect_error, expect_quiet, expect_refused, new_id, register, register_phone,
    scratch, with,
};
use crate::support::{frame_bytes, opcode, wait_until};

/// With this first frame the device is refused.
#[track_caller]
fn refused(server: &Server, secret: &str, device_type: &str, first: &Value, code: &str) {
    expect_refused(server.bearer(secret).says(device_type, first), code, 1008);
}

#[test]
fn invalid_client_type_is_neither_desktop_nor_mobile() {
    let server = Server::plain();
    let ann = server.account("ann");
    let first = register(&ann.add("desktop"));
    refused(&server, &ann.secret, "tablet", &first, "invalidClientType");
    refused(&server, &ann.secret, "", &first, "invalidClientType");
    let mut ws = ann.socket(&[]);
    ws.text(first.to_string());
    expect_refused(ws, "invalidClientType", 1008);
}

#[test]
fn invalid_device_id_is_not_a_uuid() {
    let server = Server::plain();
    let ann = server.account("ann");
    for id in [json!(""), json!("desk"), json!(new_id().replace('-', "g")), json!(7), json!(null)] {
        refused(&server, &ann.secret, "desktop", &with(register(""), "deviceId", id), "invalidDeviceId");
    }
}

#[test]
fn device_not_found_was_not_registered_over_http() {
    let server = Server::plain();
    refused(&server, &server.account("ann").secret, "desktop", &register(&new_id()), "deviceNotFound");
}

#[test]
fn device_ownership_failed_is_another_accounts_row() {
    let server = Server::plain();
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    refused(&server, &bob.secret, "desktop", &register(&ann.add("desktop")), "deviceOwnershipFailed");
}

#[test]
fn device_type_mismatch_differs_from_the_row() {
    let server = Server::plain();
    let ann = server.account("ann");
    refused(&server, &ann.secret, "mobile", &register(&ann.add("desktop")), "deviceTypeMismatch");
    refused(&server, &ann.secret, "desktop", &register(&ann.add("mobile")), "deviceTypeMismatch");
}

#[test]
fn desktop_relay_disabled_is_not_eligible_until_it_is_enabled_again() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let path = format!("/api/devices/{}", desktop.id);
    assert_eq!(ann.ask("PATCH", &path, &json!({"relayEnabled": false})).status, 200);
    desktop.expect_close(4005);
    refused(&server, &ann.secret, "desktop", &register(&desktop.id), "desktopRelayDisabled");
    assert_eq!(ann.ask("PATCH", &path, &json!({"relayEnabled": true})).status, 200);
    ann.register("desktop", &register(&desktop.id));
}

#[test]
fn desktop_device_forgotten_until_it_is_added_again() {
    let server = Server::plain();
    let ann = server.account("ann");
    let id = ann.add("desktop");
    assert_eq!(ann.ask("DELETE", &format!("/api/devices/{id}"), &Value::Null).status, 204);
    refused(&server, &ann.secret, "desktop", &register(&id), "desktopDeviceForgotten");
    let ann = ann.again();
    ann.ask("POST", "/api/devices", &json!({"id": id, "type": "desktop", "name": "d"}));
    ann.register("desktop", &register(&id));
}

#[test]
fn protocol_update_required_is_a_version_missing_or_below_the_floor() {
    let server = Server::plain();
    let ann = server.account("ann");
    let first = register(&ann.add("desktop"));
    let mut without = first.clone();
    without.as_object_mut().unwrap().remove("relayProtocolVersion");
    refused(&server, &ann.secret, "desktop", &without, "protocolUpdateRequired");
    let below = with(first.clone(), "relayProtocolVersion", "0.9");
    refused(&server, &ann.secret, "desktop", &below, "protocolUpdateRequired");
    ann.register("desktop", &with(first, "relayProtocolVersion", "1.10"));
}

#[test]
fn invalid_relay_protocol_version_cannot_be_parsed() {
    let server = Server::plain();
    let ann = server.account("ann");
    let first = register(&ann.add("desktop"));
    for version in ["", "1", "1.", ".1", "one.two", "1.0.0", "-1.0", " 1.0", "1.99999999999999999999"] {
        let first = with(first.clone(), "relayProtocolVersion", version);
        refused(&server, &ann.secret, "desktop", &first, "invalidRelayProtocolVersion");
    }
}

#[test]
fn invalid_resume_is_a_token_unknown_or_of_another_device() {
    let server = Server::plain();
    let ann = server.account("ann");
    let [desktop, other] = [ann.desktop(), ann.desktop()];
    let token = &desktop.answer["resumeToken"];
    for (id, token) in [(&desktop.id, &json!("unknown")), (&desktop.id, &json!("")), (&other.id, token)] {
        refused(&server, &ann.secret, "desktop", &with(register(id), "resumeToken", token.clone()), "invalidResume");
    }
    let newer = ann.register("desktop", &register(&desktop.id));
    refused(&server, &ann.secret, "desktop", &desktop.resume(), "invalidResume");
    assert_eq!(ann.register("desktop", &newer.resume()).answer["type"], "resumed", "one token per device");
}

#[test]
fn invalid_resume_is_a_token_that_expired() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_RESUME_TIME", 0.05);
    });
    let ann = server.account("ann");
    let desktop = ann.desktop();
    let expires = Duration::from_millis(desktop.answer["expiresAt"].as_u64().unwrap() + 10);
    wait_until("the session expires", || SystemTime::now().duration_since(UNIX_EPOCH).unwrap() > expires);
    refused(&server, &ann.secret, "desktop", &desktop.resume(), "invalidResume");
}

#[test]
fn a_sign_out_ends_the_resume_sessions_of_its_token_alone() {
    let server = Server::plain();
    let ann = server.account("ann");
    let leaving = ann.again();
    let [left, kept] = [leaving.desktop(), ann.desktop()];
    assert_eq!(leaving.ask("POST", "/api/logout", &Value::Null).status, 204);
    refused(&server, &ann.secret, "desktop", &left.resume(), "invalidResume");
    assert_eq!(ann.register("desktop", &kept.resume()).answer["type"], "resumed");
}

#[test]
fn a_protocol_policy_that_is_unavailable_or_invalid_is_the_servers_fault() {
    let policy = scratch("policy");
    let saved = "\u{feff}{\r\n  \"minimumVersion\": \"2.9\"\r\n}\r\n\r\n";
    fs::write(&policy, saved).unwrap();
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_POLICY", policy.display());
    });
    let ann = server.account("ann");
    let first = with(register(&ann.add("desktop")), "relayProtocolVersion", "2.9");
    fs::remove_file(&policy).unwrap();
    expect_refused(ann.says("desktop", &first), "relayProtocolPolicyUnavailable", 1011);
    for text in ["", "{}", r#"{"minimumVersion":2.9}"#, r#"{"minimumVersion":"2"}"#] {
        fs::write(&policy, text).unwrap();
        expect_refused(ann.says("desktop", &first), "invalidRelayProtocolPolicy", 1011);
    }
    fs::write(&policy, r#"{"minimumVersion":"2.10"}"#).unwrap();
    expect_refused(ann.says("desktop", &first), "protocolUpdateRequired", 1008);
    fs::write(&policy, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    ann.register("desktop", &first);
    fs::remove_file(&policy).unwrap();
}

/// Whoever comes is upgraded and refused: nobody can say who it is.
#[track_caller]
fn expect_unavailable(database: &str) {
    let server = Server::start(|options| {
        options.env("AEP_DATABASE_URL", database).env("AEP_DEVICE_VALIDATION_TIME", 0.1);
    });
    let somebody = server.bearer("somebody");
    expect_refused(somebody.says("desktop", &register(&new_id())), "deviceValidationUnavailable", 1011);
    somebody.ask("GET", "/api/devices", &Value::Null).expect_refusal(503, "busy");
    // What needs no database is told first.
    expect_refused(somebody.says("tablet", &register("")), "invalidClientType", 1008);
    expect_refused(somebody.says("desktop", &register("")), "invalidDeviceId", 1008);
    let without_version = json!({"type": "register", "deviceId": new_id()});
    expect_refused(somebody.says("desktop", &without_version), "protocolUpdateRequired", 1008);
}

#[test]
fn device_validation_unavailable_is_a_database_out_of_reach() {
    expect_unavailable("postgres://nobody@127.0.0.1:1/none");
}

#[test]
fn device_validation_unavailable_is_a_database_that_never_answers() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    expect_unavailable(&format!("postgres://nobody@{}/none", silent.local_addr().unwrap()));
}

#[test]
fn validation_db_error_is_a_query_that_fails() {
    let server = Server::plain();
    let ann = server.account("ann");
    let first = register(&ann.add("desktop"));
    let mut ws = ann.socket(&[("X-Client-Type", "desktop")]);
    let file = rusqlite::Connection::open(server.directory().join("accounts.db")).unwrap();
    let mut tables = file.prepare("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'");
    let tables: Vec<String> =
        tables.as_mut().unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    let drop: String = tables.iter().map(|table| format!("DROP TABLE {table};")).collect();
    file.execute_batch(&format!("PRAGMA foreign_keys = OFF; {drop}")).unwrap();
    ws.text(first.to_string());
    expect_refused(ws, "validation_db_error", 1011);
}

#[test]
fn a_key_without_read_is_forbidden() {
    let server = Server::plain();
    let ann = server.account("ann");
    let first = register(&ann.add("desktop"));
    refused(&server, &ann.key("rpc,write").secret, "desktop", &first, "forbidden");
    ann.key("read").register("desktop", &first);
}

#[test]
fn of_two_faults_the_earlier_in_the_order_is_told() {
    let server = Server::plain();
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    let forgotten = ann.add("mobile");
    ann.ask("DELETE", &format!("/api/devices/{forgotten}"), &Value::Null);
    let disabled = ann.add("desktop");
    ann.ask("PATCH", &format!("/api/devices/{disabled}"), &json!({"relayEnabled": false}));
    let versioned = |id: &str, version: Value| with(register(id), "relayProtocolVersion", version);
    let blind = ann.key("write").secret;
    let ann = &*ann.secret;
    for (secret, device_type, first, code) in [
        (&*blind, "tablet", register(""), "invalidClientType"),
        (&blind, "desktop", versioned("", json!("x")), "forbidden"),
        (ann, "desktop", versioned("", json!("x")), "invalidRelayProtocolVersion"),
        (ann, "desktop", versioned("", json!("0.1")), "protocolUpdateRequired"),
        (ann, "desktop", with(register("x"), "resumeToken", "x"), "invalidDeviceId"),
        (ann, "desktop", register(&bob.add("mobile")), "deviceOwnershipFailed"),
        (ann, "desktop", register(&forgotten), "desktopDeviceForgotten"),
        (ann, "mobile", register(&disabled), "deviceTypeMismatch"),
        (ann, "desktop", with(register(&disabled), "resumeToken", "x"), "desktopRelayDisabled"),
    ] {
        refused(&server, secret, device_type, &first, code);
    }
}

#[test]
fn registration_required_is_another_first_frame_or_none_in_time() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_REGISTER_TIME", 0.2);
    });
    let ann = server.account("ann");
    for first in [r#"{"type":"heartbeat"}"#, r#"{"type":"rpc.request","id":1,"method":"m"}"#, "{}", "[]", "register"] {
        let mut ws = ann.socket(&[("X-Client-Type", "desktop")]);
        ws.text(first);
        expect_refused(ws, "registrationRequired", 1008);
    }
    expect_refused(ann.socket(&[("X-Client-Type", "desktop")]), "registrationRequired", 1008);
}

#[test]
fn registered_has_a_token_and_resumed_has_the_same_session_and_none() {
    let server = Server::plain();
    let ann = server.account("ann");
    let first = ann.desktop();
    let answer = first.answer.clone();
    let members: Vec<&String> = answer.as_object().unwrap().keys().collect();
    assert_eq!(members, ["expiresAt", "generation", "relayInstanceId", "resumeToken", "sessionId", "type"]);
    assert_eq!(answer["generation"], 1);
    // In upper case it is the same device.
    let resume = with(first.resume(), "deviceId", first.id.to_uppercase());
    for generation in 2..5 {
        let Route { answer: resumed, .. } = ann.register("desktop", &resume);
        let expected = json!({
            "type": "resumed", "sessionId": answer["sessionId"], "expiresAt": resumed["expiresAt"],
            "relayInstanceId": answer["relayInstanceId"], "generation": generation,
        });
        assert_eq!(resumed, expected);
        assert!(resumed["expiresAt"].as_u64() >= answer["expiresAt"].as_u64(), "{resumed}");
    }
    let fresh = ann.register("desktop", &register(&first.id));
    assert_eq!(fresh.answer["generation"], 5);
    assert_ne!(fresh.answer["sessionId"], answer["sessionId"]);
}

#[test]
fn the_target_is_the_frames_else_the_headers_at_every_registration() {
    let server = Server::plain();
    let ann = server.account("ann");
    let [mut framed, mut headed] = [ann.desktop(), ann.desktop()];
    framed.told_status(&headed.id, "connected");
    let id = ann.add("mobile");
    let fields = [("X-Client-Type", "mobile"), ("X-Target-Desktop-Device-ID", &*headed.id)];
    let mut ws = ann.socket(&fields);
    ws.text(register_phone(&id, &framed.id).to_string());
    let answer = ws.json();
    ws.text(call("to the frame's").to_string());
    assert_eq!(framed.asked()["id"], "to the frame's");
    let mut ws = ann.socket(&fields);
    ws.text(with(register(&id), "resumeToken", answer["resumeToken"].clone()).to_string());
    assert_eq!(ws.json()["type"], "resumed");
    ws.text(call("to the header's").to_string());
    assert_eq!(headed.asked()["id"], "to the header's");
}

#[test]
fn frames_behind_the_first_wait_for_its_answer() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let id = ann.add("mobile");
    let mut ws = ann.socket(&[("X-Client-Type", "mobile")]);
    let frames = [register_phone(&id, &desktop.id), json!({"type": "heartbeat"}), call(1)];
    let frame = |frame: &Value| frame_bytes(true, opcode::TEXT, frame.to_string().as_bytes());
    ws.send(frames.iter().flat_map(frame).collect::<Vec<u8>>());
    assert_eq!(ws.json()["type"], "registered");
    assert_eq!(ws.json()["type"], "pong");
    assert_eq!(desktop.asked()["id"], 1);
}

#[test]
fn a_second_register_is_an_invalid_frame_and_changes_nothing() {
    let server = Server::plain();
    let ann = server.account("ann");
    let [mut desktop, other] = [ann.desktop(), ann.desktop()];
    desktop.told_status(&other.id, "connected");
    let mut phone = ann.phone(&desktop.id);
    let second = register_phone(&phone.id, &other.id);
    phone.text(second.to_string());
    expect_error(&mut phone, "invalidFrame");
    expect_quiet(&mut phone, &mut desktop);
}

#[test]
fn a_closed_socket_is_told_why() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut first = ann.desktop();
    let _second = ann.register("desktop", &register(&first.id));
    assert_eq!(closing(&mut first), (4001, "replaced".to_owned()));
}
