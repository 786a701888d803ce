//! What an account asks over HTTP: its devices, push tokens and sign-out, and who is let in (contract §1).

use serde_json::{Value, json};

use crate::server::{Account, Server, expect_error, new_id, register, upgrade, with};
use crate::support::{Http, Response, Ws, request, wait_until};

/// The body that gives a device its row.
fn device(id: &str, device_type: &str) -> Value {
    json!({"id": id, "type": device_type, "name": "d"})
}

/// A body that gives a new device of this name its row.
fn named(name: &str) -> Value {
    with(device(&new_id(), "desktop"), "name", name)
}

/// A request as it is given, without a bearer unless one is among the fields.
fn send(server: &Server, method: &str, target: &str, fields: &[(&str, &str)], body: &str) -> Response {
    Http::exchange(server, request(method, target, fields, body.as_bytes())).1
}

#[test]
fn a_device_is_added_renamed_listed_and_forgotten() {
    let server = Server::plain();
    let ann = server.account("ann");
    let id = new_id();
    let added = ann.ask("POST", "/api/devices", &device(&id.to_uppercase(), "desktop"));
    assert_eq!(added.status, 201);
    let row = json!({
        "id": id, "type": "desktop", "name": "d", "relayEnabled": true, "visible": added.json()["visible"],
        "projectDirectory": null, "status": "offline", "lastSeenAt": null,
    });
    assert_eq!(added.json(), row, "in lower case, whatever was written");
    assert_eq!(ann.ask("POST", "/api/devices", &with(device(&id, "desktop"), "name", "e")).status, 200);
    let changed = ann.ask("PATCH", &format!("/api/devices/{id}"), &json!({"name": "f", "relayEnabled": false}));
    assert_eq!((changed.status, changed.json()), (200, with(with(row, "name", "f"), "relayEnabled", false)));
    assert_eq!(ann.devices(), [changed.json()]);
    let path = format!("/api/devices/{id}");
    assert_eq!(ann.ask("DELETE", &path, &Value::Null).status, 204);
    ann.ask("DELETE", &path, &Value::Null).expect_refusal(404, "not-found");
    ann.ask("PATCH", &path, &json!({"name": "g"})).expect_refusal(404, "not-found");
    assert_eq!(ann.devices(), [] as [Value; 0], "a forgotten device is as if there were none");
    assert!(ann.again().ask("POST", "/api/devices", &device(&id, "desktop")).status < 300, "until it is added again");
    assert_eq!(ann.devices().len(), 1);
}

#[test]
fn a_device_keeps_its_type_and_its_account() {
    let server = Server::plain();
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    let id = ann.add("desktop");
    ann.ask("POST", "/api/devices", &device(&id, "mobile")).expect_refusal(409, "conflict");
    bob.ask("POST", "/api/devices", &device(&id, "desktop")).expect_refusal(409, "conflict");
    assert_eq!((ann.device(&id)["type"].clone(), bob.devices().len()), (json!("desktop"), 0));
}

#[test]
fn a_device_of_another_account_is_as_if_there_were_none() {
    let server = Server::plain();
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    let phone = ann.add("mobile");
    let path = format!("/api/devices/{phone}");
    let push = json!({"deviceId": phone, "platform": "ios", "token": "t"});
    for who in [&phone, &new_id()] {
        let path = format!("/api/devices/{who}");
        bob.ask("PATCH", &path, &json!({"name": "mine"})).expect_refusal(404, "not-found");
        bob.ask("DELETE", &path, &Value::Null).expect_refusal(404, "not-found");
        bob.ask("PUT", "/api/devices/push-token", &with(push.clone(), "deviceId", &**who))
            .expect_refusal(404, "not-found");
    }
    assert_eq!(ann.device(&phone)["name"], "d");
    assert_eq!(ann.ask("PUT", "/api/devices/push-token", &push).status, 204);
    assert_eq!(ann.ask("DELETE", &path, &Value::Null).status, 204);
}

#[test]
fn of_two_faults_the_one_that_is_checked_first_is_told() {
    let server = Server::plain();
    let ann = server.account("ann");
    let reader = ann.key("read");
    let [good, reads, wrong] =
        [&ann.secret, &reader.secret, "wrong"].map(|secret| ("Authorization", format!("Bearer {secret}")));
    let json_type = ("Content-Type", "application/json");
    let text_type = ("Content-Type", "text/plain");
    let large = format!("{}{{}}", " ".repeat((64 << 10) - 1));
    let absent = format!("/api/devices/{}", new_id());
    let taken = json!({"id": ann.add("desktop"), "type": "mobile"}).to_string();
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
        let response = send(&server, method, target, &fields, body);
        assert_eq!(response.status, status, "{method} {target} {fields:?} {:.20}", body);
    }
}

#[test]
fn a_key_does_what_its_scopes_name() {
    let server = Server::plain();
    let ann = server.account("ann");
    let id = ann.add("mobile");
    let path = format!("/api/devices/{id}");
    let push = json!({"deviceId": id, "platform": "android", "token": "t"});
    let ask = |who: &Account<'_>| {
        [
            who.ask("GET", "/api/devices", &Value::Null).status,
            who.ask("POST", "/api/devices", &device(&id, "mobile")).status,
            who.ask("PATCH", &path, &json!({"name": "n"})).status,
            who.ask("PUT", "/api/devices/push-token", &push).status,
            who.ask("POST", "/api/logout", &Value::Null).status,
        ]
    };
    assert_eq!(ask(&ann.key("rpc")), [403, 403, 403, 403, 403]);
    assert_eq!(ask(&ann.key("read")), [200, 403, 403, 403, 403]);
    assert_eq!(ask(&ann.key("write")), [403, 200, 200, 403, 403]);
    assert_eq!(ask(&ann.key("rpc,read,write")), [200, 200, 200, 403, 403], "only a signed-in user may do the rest");
    assert_eq!(ask(&ann), [200, 200, 200, 204, 204]);
    assert_eq!(ask(&ann), [401; 5], "signed out");
}

#[test]
fn bounds_are_inclusive_and_text_is_text() {
    let server = Server::plain();
    let ann = server.account("Robert'); DROP TABLE devices;--");
    let phone = ann.add("mobile");
    let push = |token: &str| {
        let body = json!({"deviceId": phone, "platform": "ios", "token": token});
        ann.ask("PUT", "/api/devices/push-token", &body).status
    };
    let post = |body: &Value| ann.ask("POST", "/api/devices", body).status;
    assert_eq!([post(&named(&"é".repeat(128))), post(&named(&"n".repeat(257)))], [201, 400]);
    assert_eq!([push(&"t".repeat(4096)), push(&"t".repeat(4097)), push("'; DELETE FROM devices; --")], [204, 400, 204]);
    let name = r#"'"; DROP TABLE devices; -- \ $1 ? %s"#;
    assert_eq!(post(&named(name)), 201);
    assert!(ann.devices().iter().any(|device| device["name"] == name), "{:?}", ann.devices());
    for body in [
        json!([]),
        json!({}),
        device("no uuid", "desktop"),
        device(&new_id(), "tablet"),
        with(device(&new_id(), "desktop"), "name", 7),
    ] {
        ann.ask("POST", "/api/devices", &body).expect_refusal(400, "bad-request");
    }
    let platform = json!({"deviceId": phone, "platform": "web", "token": "t"});
    ann.ask("PUT", "/api/devices/push-token", &platform).expect_refusal(400, "bad-request");
}

#[test]
fn an_upgrade_without_a_bearer_that_is_known_is_401_before_101() {
    let server = Server::start(|options| {
        options.token("sesame");
    });
    let ann = server.account("ann");
    let revoked = ann.again();
    server.command(&["token", "revoke", &revoked.id]);
    for secret in ["", "unknown", "sesame", &revoked.secret] {
        assert_eq!(Ws::refused(&server, upgrade(secret, &[])).status, 401, "{secret}");
        assert_eq!(server.bearer(secret).ask("GET", "/api/devices", &Value::Null).status, 401, "{secret}");
    }
    let fields = [("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Version", "13")];
    assert_eq!(send(&server, "GET", "/devices/socket", &fields, "").status, 401, "no bearer");
    assert_eq!(send(&server, "GET", "/devices/socket", &[], "").status, 401, "and no upgrade");
    let bearer = format!("Bearer {}", ann.secret);
    assert_eq!(send(&server, "GET", "/devices/socket", &[("Authorization", &bearer)], "").status, 426);
}

#[test]
fn the_upgrade_takes_its_token_from_the_query_too() {
    let server = Server::plain();
    let ann = server.account("ann");
    let target = format!("/devices/socket?access_token={}", ann.secret);
    let bytes = String::from_utf8(upgrade("x", &[("X-Client-Type", "desktop")])).unwrap();
    let bytes = bytes.replace("/devices/socket", &target).replace("Authorization: Bearer x\r\n", "");
    let mut http = Http::connect(&server);
    http.send(bytes);
    let mut ws = Ws::accept(http);
    ws.text(register(&new_id()).to_string());
    expect_error(&mut ws, "deviceNotFound");
}

#[test]
fn a_foreign_origin_is_403_before_101() {
    let server = Server::start(|options| {
        options.env("AEP_ORIGINS", "https://good.example");
    });
    let ann = server.account("ann");
    for origin in ["https://evil.test", "https://good.example.evil.test", "http://good.example", "null"] {
        assert_eq!(Ws::refused(&server, upgrade(&ann.secret, &[("Origin", origin)])).status, 403, "{origin}");
    }
    ann.socket(&[("Origin", "https://good.example")]).close();
    ann.socket(&[]).close();
}

#[test]
fn a_page_of_any_origin_may_ask_whether_it_may_ask() {
    let server = Server::plain();
    for (method, target) in [("POST", ""), ("PATCH", "/x"), ("DELETE", "/x"), ("PUT", "/push-token")] {
        let fields = [
            ("Origin", "https://any.example"),
            ("Access-Control-Request-Method", method),
            ("Access-Control-Request-Headers", "authorization,content-type"),
        ];
        let response = send(&server, "OPTIONS", &format!("/api/devices{target}"), &fields, "");
        assert!(response.status < 300, "no token is needed: {response:?}");
        assert!(response.list("access-control-allow-methods").contains(&method.to_lowercase()), "{response:?}");
        let allowed = response.list("access-control-allow-headers");
        assert!(["authorization", "content-type"].iter().all(|name| allowed.iter().any(|a| a == name)), "{allowed:?}");
    }
}

#[test]
fn a_token_that_ends_closes_its_routes_and_no_others() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_LOOK_INTERVAL", 0.05);
    });
    let ann = server.account("ann");
    let [signed_out, revoked, key] = [ann.again(), ann.again(), ann.key("read,write")];
    let mut other = ann.desktop();
    let mut routes = [&signed_out, &revoked, &key].map(|bearer| bearer.phone(&other.id));
    assert_eq!(signed_out.ask("POST", "/api/logout", &Value::Null).status, 204);
    routes[0].expect_close(4004);
    server.command(&["token", "revoke", &revoked.id]);
    routes[1].expect_close(4004);
    server.command(&["key", "revoke", &key.id]);
    routes[2].expect_close(4004);
    other.text(r#"{"type":"heartbeat"}"#);
    assert_eq!(other.json(), json!({"type": "pong"}));
}

#[test]
fn a_token_that_ends_does_not_touch_who_is_about_to_register_with_another() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_REGISTER_INTERVAL", 0.5);
    });
    let ann = server.account("ann");
    let renewed = ann.again();
    let desktop = ann.desktop();
    let mut waiting = renewed.says("desktop", &register(&desktop.id));
    assert_eq!(ann.ask("POST", "/api/logout", &Value::Null).status, 204);
    assert_eq!(waiting.json()["type"], "registered");
}

#[test]
fn health_tells_the_authorized_how_many_routes_there_are() {
    let server = Server::start(|options| {
        options.token("sesame");
    });
    let ann = server.account("ann");
    let desktop = ann.desktop();
    let phone = ann.phone(&desktop.id);
    assert_eq!(server.health()["devices"], json!({"routes": 2, "draining": false}));
    phone.close();
    wait_until("the phone's route is gone", || server.health()["devices"]["routes"] == 1);
    let stranger = send(&server, "GET", "/healthz", &[], "");
    assert_eq!((stranger.status, &stranger.json()["devices"]), (200, &Value::Null));
}
