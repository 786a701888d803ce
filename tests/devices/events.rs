//! The routing of each event type, and which devices may send it (protocol §5).

use serde_json::{Value, json};

use crate::harness::{
    Account, DeviceConnection, Server, event_frame, expect_error, expect_no_pending_frames, new_device_id,
    phone_register_frame, register_frame,
};

fn connect_desktop_and_two_phones<'a>(ann: &Account<'a>) -> (DeviceConnection, DeviceConnection, DeviceConnection) {
    let desktop = ann.connect_new_desktop();
    let [phone, other] = [ann.connect_new_phone(&desktop.id), ann.connect_new_phone(&desktop.id)];
    (desktop, phone, other)
}

/// Asserts that the event type is rejected with `code`, even if the payload is invalid or missing.
#[track_caller]
fn expect_event_type_rejected(route: &mut DeviceConnection, event_type: &str, code: &str) {
    for payload in [json!({}), json!(7)] {
        route.send_event(event_type, payload);
        expect_error(route, code);
    }
    route.send_text(json!({"type": "event", "eventType": event_type}).to_string());
    expect_error(route, code);
}

#[test]
fn unknown_event_types_are_broadcast_unchanged_to_the_accounts_other_devices() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let (mut desktop, mut phone, mut other) = connect_desktop_and_two_phones(&ann);
    let (mut stranger, mut strange_phone, _other) = connect_desktop_and_two_phones(&bob);
    let written = r#"{"type":"event","eventType":"x:y","payload":{ "n":1.50, "n":2 }}"#;
    phone.send_text(written);
    assert_eq!([desktop.read_text(), other.read_text()], [written; 2]);
    desktop.send_text(written);
    assert_eq!([phone.read_text(), other.read_text()], [written; 2]);
    expect_no_pending_frames(&mut phone, &mut desktop);
    expect_no_pending_frames(&mut strange_phone, &mut stranger);
}

#[test]
fn chat_timeline_updated_from_a_phone_is_forbidden() {
    let server = Server::start_default();
    let (mut desktop, mut phone, _other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    expect_event_type_rejected(&mut phone, "chat:timeline-updated", "forbidden");
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn chat_timeline_interest_is_never_forwarded_and_forbidden_to_a_desktop() {
    let server = Server::start_default();
    let (mut desktop, mut phone, mut other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    expect_event_type_rejected(&mut desktop, "chat:timeline-interest", "forbidden");
    phone.watch_session("s");
    desktop.expect_interest_update("s", true);
    expect_no_pending_frames(&mut other, &mut desktop);
}

#[test]
fn only_the_relay_may_send_chat_timeline_interest_updated() {
    let server = Server::start_default();
    let (mut desktop, mut phone, _other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    for route in [&mut desktop, &mut phone] {
        expect_event_type_rejected(route, "chat:timeline-interest-updated", "reservedEventType");
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn only_the_relay_may_send_device_status() {
    let server = Server::start_default();
    let (mut desktop, mut phone, _other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    for route in [&mut desktop, &mut phone] {
        expect_event_type_rejected(route, "device-status", "reservedEventType");
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn only_the_relay_sends_device_unlinked_and_broadcasts_it_before_closing_the_device() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let (mut desktop, mut phone, mut other) = connect_desktop_and_two_phones(&ann);
    for route in [&mut desktop, &mut phone] {
        expect_event_type_rejected(route, "device-unlinked", "reservedEventType");
    }
    assert_eq!(ann.request("DELETE", &format!("/api/devices/{}", phone.id), &Value::Null).status, 204);
    let id = phone.id.clone();
    for route in [&mut desktop, &mut phone, &mut other] {
        assert_eq!(route.expect_event("device-unlinked"), json!({"deviceId": id}));
    }
    phone.expect_close(4003);
    expect_no_pending_frames(&mut other, &mut desktop);
}

#[test]
fn device_visibility_updated_is_saved_and_broadcast_and_closes_a_hidden_desktop() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let (mut desktop, mut phone, mut other) = connect_desktop_and_two_phones(&ann);
    phone.send_event("device-visibility-updated", json!({"visible": false}));
    for route in [&mut desktop, &mut other] {
        assert_eq!(route.expect_event("device-visibility-updated")["visible"], false);
    }
    assert_eq!(
        (&ann.fetch_device(&phone.id)["visible"], &ann.fetch_device(&other.id)["visible"]),
        (&json!(false), &json!(true))
    );
    let hidden = json!({"deviceId": desktop.id, "visible": false});
    desktop.send_event("device-visibility-updated", hidden.clone());
    assert_eq!(
        [phone.expect_event("device-visibility-updated"), other.expect_event("device-visibility-updated")],
        [&hidden; 2].map(Value::clone)
    );
    desktop.expect_close(1000);
    assert_eq!(ann.fetch_device(&desktop.id)["visible"], false);
}

#[test]
fn project_directory_updated_is_saved_and_broadcast() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let (mut desktop, mut phone, mut other) = connect_desktop_and_two_phones(&ann);
    let longest = "d".repeat(4096);
    for directory in ["/home/'; DROP TABLE devices; --/é\"\\", &longest] {
        let payload = json!({"deviceId": desktop.id, "projectDirectory": directory});
        phone.send_event("project-directory-updated", payload.clone());
        for route in [&mut desktop, &mut other] {
            assert_eq!(route.expect_event("project-directory-updated"), payload);
        }
        assert_eq!(ann.fetch_device(&desktop.id)["projectDirectory"], directory);
    }
    phone.send_event("project-directory-updated", json!({"projectDirectory": longest + "d"}));
    expect_error(&mut phone, "invalidPayload");
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn agent_notification_requested_is_broadcast() {
    let server = Server::start_default();
    let (mut desktop, mut phone, mut other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    let payload = json!({"sessionId": "s", "title": "t", "body": "b"});
    desktop.send_event("agent-notification-requested", payload.clone());
    assert_eq!(
        [phone.expect_event("agent-notification-requested"), other.expect_event("agent-notification-requested")],
        [payload.clone(), payload]
    );
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn an_event_naming_a_device_outside_its_account_is_forbidden() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let (mut desktop, mut phone, _other) = connect_desktop_and_two_phones(&ann);
    let foreign = bob.add_device("desktop");
    for device in [&*foreign, &new_device_id(), "x"] {
        phone.send_event("device-visibility-updated", json!({"deviceId": device, "visible": false}));
        expect_error(&mut phone, "forbidden");
        phone.send_event("project-directory-updated", json!({"deviceId": device, "projectDirectory": "/"}));
        expect_error(&mut phone, "forbidden");
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
    let row = bob.fetch_device(&foreign);
    assert_eq!((&row["visible"], &row["projectDirectory"]), (&json!(true), &Value::Null));
}

#[test]
fn payloads_with_missing_duplicate_or_mistyped_members_are_rejected() {
    let server = Server::start_default();
    let (mut desktop, mut phone, _other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    for (event_type, payload) in [
        ("device-visibility-updated", r#"{"visible":1}"#),
        ("device-visibility-updated", r#"{"visible":true,"visible":true}"#),
        ("device-visibility-updated", "{}"),
        ("device-visibility-updated", "[]"),
        ("device-visibility-updated", r#"{"deviceId":7,"visible":true}"#),
        ("project-directory-updated", r#"{"projectDirectory":7}"#),
        ("project-directory-updated", r#"{"projectDirectory":"/","\u0070rojectDirectory":"/"}"#),
        ("chat:timeline-interest", r#"{"appSessionId":"s","active":"yes"}"#),
        ("chat:timeline-interest", r#"{"appSessionId":"s","active":true,"active":true}"#),
        ("chat:timeline-interest", r#"{"active":true}"#),
    ] {
        phone.send_text(format!(r#"{{"type":"event","eventType":"{event_type}","payload":{payload}}}"#));
        expect_error(&mut phone, "invalidPayload");
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn an_event_without_a_string_type_is_an_invalid_frame() {
    let server = Server::start_default();
    let (mut desktop, mut phone, _other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    for frame in [r#"{"type":"event","payload":{}}"#, r#"{"type":"event","eventType":7,"payload":{}}"#] {
        phone.send_text(frame);
        expect_error(&mut phone, "invalidFrame");
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn an_api_key_needs_all_scopes_to_send_any_event() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let (mut desktop, mut other, _) = connect_desktop_and_two_phones(&ann);
    let id = ann.add_device("mobile");
    for scopes in ["read", "rpc,read", "read,write"] {
        let mut phone = ann.with_new_api_key(scopes).register("mobile", &phone_register_frame(&id, &desktop.id));
        for event_type in ["x:y", "chat:timeline-interest", "device-visibility-updated"] {
            phone.send_text(
                event_frame(event_type, json!({"appSessionId": "s", "active": true, "visible": true})).to_string(),
            );
            expect_error(&mut phone, "forbidden");
        }
    }
    let mut phone = ann.with_new_api_key("rpc,read,write").register("mobile", &phone_register_frame(&id, &desktop.id));
    phone.send_event("x:y", json!({}));
    for route in [&mut desktop, &mut other] {
        route.expect_event("x:y");
    }
}

#[test]
fn broadcasts_about_the_sender_name_its_device_id() {
    let server = Server::start_default();
    let (mut desktop, mut phone, _other) = connect_desktop_and_two_phones(&server.create_account("ann"));
    for (event_type, mut payload) in [
        ("device-visibility-updated", json!({"visible": true})),
        ("device-visibility-updated", json!({"deviceId": null, "visible": true})),
        ("project-directory-updated", json!({"projectDirectory": null, "more": {"deviceId": 1}})),
    ] {
        desktop.send_text(format!(" {:#} ", event_frame(event_type, payload.clone())));
        payload["deviceId"] = json!(desktop.id);
        assert_eq!(phone.expect_event(event_type), payload);
    }
}

#[test]
fn invalid_payload_names_the_field() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let mut without_target = ann.register("mobile", &register_frame(&ann.add_device("mobile")));
    let expect = |route: &mut DeviceConnection, event_type: &str, payload: Value, field: &str| {
        route.send_event(event_type, payload);
        let error = expect_error(route, "invalidPayload");
        assert!(error["field"] == field && error["message"].as_str().unwrap().starts_with(field), "{field}: {error}");
    };
    let update = json!({
        "appSessionId": "s", "threadId": null, "authorizationGeneration": "a", "settlementEpoch": 0, "revision": 1,
        "snapshot": "x".repeat(300 << 10),
    });
    let interest = json!({"appSessionId": "s", "active": true});
    for (event_type, valid) in [
        ("chat:timeline-updated", update),
        ("chat:timeline-interest", interest.clone()),
        ("agent-notification-requested", json!({"sessionId": "s", "title": "t", "body": "b"})),
        ("device-visibility-updated", json!({"visible": true})),
        ("project-directory-updated", json!({"projectDirectory": "/"})),
    ] {
        let route = if valid == interest { &mut phone } else { &mut desktop };
        expect(route, event_type, json!([]), "payload");
        for field in valid.as_object().unwrap().keys() {
            let mut payload = valid.clone();
            payload.as_object_mut().unwrap().remove(field);
            expect(route, event_type, payload, field);
        }
    }
    expect(&mut desktop, "device-visibility-updated", json!({"visible": true, "deviceId": 5}), "deviceId");
    expect(&mut desktop, "device-visibility-updated", json!({"visible": true, "x": "x".repeat(64 << 10)}), "payload");
    expect(&mut without_target, "chat:timeline-interest", interest, "targetDesktopDeviceId");
}
