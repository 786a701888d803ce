//! The HTTP API for accounts: devices, push tokens, sign-out and authentication (protocol §1).

use serde_json::{Value, json};

use crate::harness::{Account, Server, expect_error, new_device_id, register_frame, upgrade_request, with_json_member};
use crate::support::{Http, Response, Ws, request_bytes, wait_until};

/// Builds a body for `POST /api/devices`.
fn device_body(id: &str, device_type: &str) -> Value {
    json!({"id": id, "type": device_type, "name": "d"})
}

fn named_device_body(name: &str) -> Value {
    with_json_member(device_body(&new_device_id(), "desktop"), "name", name)
}

/// Sends a request without adding an `Authorization` header.
fn send_request(server: &Server, method: &str, target: &str, fields: &[(&str, &str)], body: &str) -> Response {
    Http::send_on_new_connection(server, request_bytes(method, target, fields, body.as_bytes())).1
}

#[test]
fn a_device_is_added_renamed_listed_and_deleted() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let id = new_device_id();
    let added = ann.request("POST", "/api/devices", &device_body(&id.to_uppercase(), "desktop"));
    assert_eq!(added.status, 201);
    let row = json!({
        "id": id, "type": "desktop", "name": "d", "relayEnabled": true, "visible": added.json()["visible"],
        "projectDirectory": null, "status": "offline", "lastSeenAt": null,
    });
    assert_eq!(added.json(), row, "in lower case, whatever was written");
    assert_eq!(
        ann.request("POST", "/api/devices", &with_json_member(device_body(&id, "desktop"), "name", "e")).status,
        200
    );
    let changed = ann.request("PATCH", &format!("/api/devices/{id}"), &json!({"name": "f", "relayEnabled": false}));
    assert_eq!(
        (changed.status, changed.json()),
        (200, with_json_member(with_json_member(row, "name", "f"), "relayEnabled", false))
    );
    assert_eq!(ann.list_devices(), [changed.json()]);
    let path = format!("/api/devices/{id}");
    assert_eq!(ann.request("DELETE", &path, &Value::Null).status, 204);
    ann.request("DELETE", &path, &Value::Null).expect_error(404, "not-found");
    ann.request("PATCH", &path, &json!({"name": "g"})).expect_error(404, "not-found");
    assert_eq!(ann.list_devices(), [] as [Value; 0], "a forgotten device is as if there were none");
    assert!(
        ann.with_new_token().request("POST", "/api/devices", &device_body(&id, "desktop")).status < 300,
        "until it is added again"
    );
    assert_eq!(ann.list_devices().len(), 1);
}

#[test]
fn adding_a_device_again_with_another_type_or_account_gets_409() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let id = ann.add_device("desktop");
    ann.request("POST", "/api/devices", &device_body(&id, "mobile")).expect_error(409, "conflict");
    bob.request("POST", "/api/devices", &device_body(&id, "desktop")).expect_error(409, "conflict");
    assert_eq!((ann.fetch_device(&id)["type"].clone(), bob.list_devices().len()), (json!("desktop"), 0));
}

#[test]
fn another_accounts_device_is_treated_as_not_found() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let phone = ann.add_device("mobile");
    let path = format!("/api/devices/{phone}");
    let push = json!({"deviceId": phone, "platform": "ios", "token": "t"});
    for device_id in [&phone, &new_device_id()] {
        let path = format!("/api/devices/{device_id}");
        bob.request("PATCH", &path, &json!({"name": "mine"})).expect_error(404, "not-found");
        bob.request("DELETE", &path, &Value::Null).expect_error(404, "not-found");
        bob.request("PUT", "/api/devices/push-token", &with_json_member(push.clone(), "deviceId", &**device_id))
            .expect_error(404, "not-found");
    }
    assert_eq!(ann.fetch_device(&phone)["name"], "d");
    assert_eq!(ann.request("PUT", "/api/devices/push-token", &push).status, 204);
    assert_eq!(ann.request("DELETE", &path, &Value::Null).status, 204);
}

#[test]
fn a_request_with_two_errors_reports_the_one_checked_first() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let reader = ann.with_new_api_key("read");
    let [good, reads, wrong] =
        [&ann.secret, &reader.secret, "wrong"].map(|secret| ("Authorization", format!("Bearer {secret}")));
    let json_type = ("Content-Type", "application/json");
    let text_type = ("Content-Type", "text/plain");
    let large = format!("{}{{}}", " ".repeat((64 << 10) - 1));
    let absent = format!("/api/devices/{}", new_device_id());
    let taken = json!({"id": ann.add_device("desktop"), "type": "mobile"}).to_string();
    let field = |(name, value): &(&'static str, String)| (*name, value.clone());
    let cases: [(&str, &str, Option<_>, _, &str, u16); 11] = [
        ("PUT", "/api/nothing", None, text_type, "", 404),
        ("PUT", "/api/devices", None, text_type, "", 405),
        ("POST", "/api/devices", None, text_type, &large, 401),
        ("POST", "/api/devices", Some(&wrong), text_type, &large, 415),
        ("POST", "/api/devices", Some(&wrong), json_type, &large, 413),
        ("POST", "/api/devices", Some(&wrong), json_type, "{", 401),
        ("POST", "/api/devices", Some(&reads), json_type, "{", 403),
        ("PATCH", &absent, Some(&reads), json_type, r#"{"name":"n"}"#, 403),
        ("PATCH", &absent, Some(&good), json_type, "{", 400),
        ("PATCH", &absent, Some(&good), json_type, r#"{"name":"n"}"#, 404),
        ("POST", "/api/devices", Some(&good), json_type, &taken, 400),
    ];
    for (method, target, bearer, content_type, body, status) in cases {
        let bearer = bearer.map(field);
        let mut fields = vec![content_type];
        fields.extend(bearer.as_ref().map(|(name, value)| (*name, value.as_str())));
        let response = send_request(&server, method, target, &fields, body);
        assert_eq!(response.status, status, "{method} {target} {fields:?} {:.20}", body);
    }
}

#[test]
fn an_api_key_is_limited_to_its_scopes() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let id = ann.add_device("mobile");
    let path = format!("/api/devices/{id}");
    let push = json!({"deviceId": id, "platform": "android", "token": "t"});
    let statuses_for = |caller: &Account<'_>| {
        [
            caller.request("GET", "/api/devices", &Value::Null).status,
            caller.request("POST", "/api/devices", &device_body(&id, "mobile")).status,
            caller.request("PATCH", &path, &json!({"name": "n"})).status,
            caller.request("PUT", "/api/devices/push-token", &push).status,
            caller.request("POST", "/api/logout", &Value::Null).status,
        ]
    };
    assert_eq!(statuses_for(&ann.with_new_api_key("rpc")), [403, 403, 403, 403, 403]);
    assert_eq!(statuses_for(&ann.with_new_api_key("read")), [200, 403, 403, 403, 403]);
    assert_eq!(statuses_for(&ann.with_new_api_key("write")), [403, 200, 200, 403, 403]);
    assert_eq!(
        statuses_for(&ann.with_new_api_key("rpc,read,write")),
        [200, 200, 200, 403, 403],
        "only a signed-in user may do the rest"
    );
    assert_eq!(statuses_for(&ann), [200, 200, 200, 204, 204]);
    assert_eq!(statuses_for(&ann), [401; 5], "signed out");
}

#[test]
fn fields_are_validated_with_inclusive_limits_and_sql_text_is_stored_literally() {
    let server = Server::start_default();
    let ann = server.create_account("Robert'); DROP TABLE devices;--");
    let phone = ann.add_device("mobile");
    let push = |token: &str| {
        let body = json!({"deviceId": phone, "platform": "ios", "token": token});
        ann.request("PUT", "/api/devices/push-token", &body).status
    };
    let post = |body: &Value| ann.request("POST", "/api/devices", body).status;
    assert_eq!([post(&named_device_body(&"é".repeat(128))), post(&named_device_body(&"n".repeat(257)))], [201, 400]);
    assert_eq!([push(&"t".repeat(4096)), push(&"t".repeat(4097)), push("'; DELETE FROM devices; --")], [204, 400, 204]);
    let name = r#"'"; DROP TABLE devices; -- \ $1 ? %s"#;
    assert_eq!(post(&named_device_body(name)), 201);
    assert!(ann.list_devices().iter().any(|device| device["name"] == name), "{:?}", ann.list_devices());
    for body in [
        json!([]),
        json!({}),
        device_body("no uuid", "desktop"),
        device_body(&new_device_id(), "tablet"),
        with_json_member(device_body(&new_device_id(), "desktop"), "name", 7),
    ] {
        ann.request("POST", "/api/devices", &body).expect_error(400, "bad-request");
    }
    let platform = json!({"deviceId": phone, "platform": "web", "token": "t"});
    ann.request("PUT", "/api/devices/push-token", &platform).expect_error(400, "bad-request");
}

#[test]
fn an_upgrade_without_a_valid_token_gets_401() {
    let server = Server::start(|options| {
        options.token("sesame");
    });
    let ann = server.create_account("ann");
    let revoked = ann.with_new_token();
    server.run_command(&["token", "revoke", &revoked.id]);
    for secret in ["", "unknown", "sesame", &revoked.secret] {
        assert_eq!(Ws::expect_upgrade_rejected(&server, upgrade_request(secret, &[])).status, 401, "{secret}");
        assert_eq!(
            server.account_with_secret(secret).request("GET", "/api/devices", &Value::Null).status,
            401,
            "{secret}"
        );
    }
    let fields = [("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Version", "13")];
    assert_eq!(send_request(&server, "GET", "/devices/socket", &fields, "").status, 401, "no bearer");
    assert_eq!(send_request(&server, "GET", "/devices/socket", &[], "").status, 401, "and no upgrade");
    let bearer = format!("Bearer {}", ann.secret);
    assert_eq!(send_request(&server, "GET", "/devices/socket", &[("Authorization", &bearer)], "").status, 426);
}

#[test]
fn the_upgrade_takes_its_token_from_the_query_too() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let target = format!("/devices/socket?access_token={}", ann.secret);
    let bytes = String::from_utf8(upgrade_request("x", &[("X-Client-Type", "desktop")])).unwrap();
    let bytes = bytes.replace("/devices/socket", &target).replace("Authorization: Bearer x\r\n", "");
    let mut http = Http::connect(&server);
    http.send(bytes);
    let mut ws = Ws::from_pending_upgrade(http);
    ws.send_text(register_frame(&new_device_id()).to_string());
    expect_error(&mut ws, "deviceNotFound");
}

#[test]
fn an_upgrade_from_a_foreign_origin_gets_403() {
    let server = Server::start(|options| {
        options.env("AEP_ORIGINS", "https://good.example");
    });
    let ann = server.create_account("ann");
    for origin in ["https://evil.test", "https://good.example.evil.test", "http://good.example", "null"] {
        assert_eq!(
            Ws::expect_upgrade_rejected(&server, upgrade_request(&ann.secret, &[("Origin", origin)])).status,
            403,
            "{origin}"
        );
    }
    ann.open_websocket(&[("Origin", "https://good.example")]).close();
    ann.open_websocket(&[]).close();
}

#[test]
fn cors_preflight_succeeds_for_any_origin_without_a_token() {
    let server = Server::start_default();
    for (method, target) in [("POST", ""), ("PATCH", "/x"), ("DELETE", "/x"), ("PUT", "/push-token")] {
        let fields = [
            ("Origin", "https://any.example"),
            ("Access-Control-Request-Method", method),
            ("Access-Control-Request-Headers", "authorization,content-type"),
        ];
        let response = send_request(&server, "OPTIONS", &format!("/api/devices{target}"), &fields, "");
        assert!(response.status < 300, "no token is needed: {response:?}");
        assert!(
            response.comma_separated_header_values("access-control-allow-methods").contains(&method.to_lowercase()),
            "{response:?}"
        );
        let allowed = response.comma_separated_header_values("access-control-allow-headers");
        assert!(["authorization", "content-type"].iter().all(|name| allowed.iter().any(|a| a == name)), "{allowed:?}");
    }
}

#[test]
fn revoking_a_token_closes_only_its_own_connections() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_LOOK_INTERVAL", 0.05);
    });
    let ann = server.create_account("ann");
    let [signed_out, revoked, key] = [ann.with_new_token(), ann.with_new_token(), ann.with_new_api_key("read,write")];
    let mut other = ann.connect_new_desktop();
    let mut routes = [&signed_out, &revoked, &key].map(|bearer| bearer.connect_new_phone(&other.id));
    assert_eq!(signed_out.request("POST", "/api/logout", &Value::Null).status, 204);
    routes[0].expect_close(4004);
    server.run_command(&["token", "revoke", &revoked.id]);
    routes[1].expect_close(4004);
    server.run_command(&["key", "revoke", &key.id]);
    routes[2].expect_close(4004);
    other.send_text(r#"{"type":"heartbeat"}"#);
    assert_eq!(other.read_json(), json!({"type": "pong"}));
}

#[test]
fn logout_does_not_affect_a_pending_registration_with_another_token() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_REGISTER_INTERVAL", 0.5);
    });
    let ann = server.create_account("ann");
    let renewed = ann.with_new_token();
    let desktop = ann.connect_new_desktop();
    let mut waiting = renewed.connect_and_send("desktop", &register_frame(&desktop.id));
    assert_eq!(ann.request("POST", "/api/logout", &Value::Null).status, 204);
    assert_eq!(waiting.read_json()["type"], "registered");
}

#[test]
fn health_reports_the_device_connection_count_to_authorized_callers() {
    let server = Server::start(|options| {
        options.token("sesame");
    });
    let ann = server.create_account("ann");
    let desktop = ann.connect_new_desktop();
    let phone = ann.connect_new_phone(&desktop.id);
    assert_eq!(server.fetch_healthz()["devices"], json!({"routes": 2, "draining": false}));
    phone.close();
    wait_until("the phone's route is gone", || server.fetch_healthz()["devices"]["routes"] == 1);
    let stranger = send_request(&server, "GET", "/healthz", &[], "");
    assert_eq!((stranger.status, &stranger.json()["devices"]), (200, &Value::Null));
}
