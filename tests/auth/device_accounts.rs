//! Signing in to the device relay with a JWT.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const DEVICE: &str = "7f0c3a52-6a0e-4d0b-9b53-0c1f6f1d2a11";

#[test]
fn a_jwt_signs_in_to_its_subjects_account_until_it_is_revoked() {
    let config = format!("devices = true\n{HS256}");
    let server = AuthRelay::start(&config);
    let [first, second, bob] =
        [("ann", "1"), ("ann", "2"), ("bob", "3")].map(|(sub, jti)| signed_token(json!({"sub": sub, "jti": jti})));
    assert_eq!(server.request_status(&first, "GET /api/devices"), 401, "signing in is off by default");
    server.reload(&format!("{config}devices = true"));

    let device = json!({"id": DEVICE, "type": "desktop", "name": "desk"});
    assert_eq!(server.request_and_read_response(&first, "POST /api/devices", &device.to_string()).status, 201);
    assert_eq!(server.request_and_read_response(&second, "GET /api/devices", "").json()["devices"][0]["id"], DEVICE);
    assert_eq!(server.request_and_read_response(&bob, "GET /api/devices", "").json()["devices"], json!([]));
    for token in [first.rsplit_once('.').unwrap().0, &signed_token(json!({"sub": null}))] {
        assert_eq!(server.request_status(token, "GET /api/devices"), 401);
    }
    assert_eq!(server.request_status(&first, "POST /api/logout"), 204);
    assert_eq!(server.request_status(&first, "GET /api/devices"), 401);

    let mut ws = Ws::from_pending_upgrade(server.send_request(
        &second,
        "GET /devices/socket",
        &[("X-Client-Type", "desktop")],
        "",
    ));
    ws.send_text(json!({"type": "register", "deviceId": DEVICE, "relayProtocolVersion": "1.0"}).to_string());
    assert_eq!(ws.read_json()["type"], "registered");
    server.reload(&format!("{config}devices = true\nrevoked-subs = ['ann']"));
    assert_eq!(ws.expect_frame().payload, b"\x03\xf0token-revoked");

    server.reload(&config);
    assert_eq!(server.request_status(&bob, "GET /api/devices"), 401);
}
