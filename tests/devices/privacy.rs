//! Checks that the device relay leaks no private data, has a fixed set of metric series, and can be disabled.

use std::fs;

use serde_json::{Value, json};

use crate::harness::{
    Server, call_frame, expect_error, new_device_id, register_frame, scratch_path, upgrade_request, with_json_member,
};
use crate::support::{Relay, Ws};

#[test]
fn no_secret_and_no_payload_is_in_a_log_a_metric_or_an_error() {
    const MARK: &str = "marker-6d1f";
    let server = Server::start(|options| {
        options.env("AEP_LOG", "trace");
    });
    let ann = server.create_account("ann");
    let key = ann.with_new_api_key("rpc,read,write");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = key.connect_new_phone(&desktop.id);
    let mut responses = String::new();
    let push = json!({"deviceId": phone.id, "platform": "ios", "token": MARK});
    responses += &ann.request("PUT", "/api/devices/push-token", &push).text();
    responses += &ann.request("PUT", "/api/devices/push-token", &with_json_member(push, "platform", "web")).text();
    responses += &ann.request("POST", "/api/devices", &json!({"id": MARK, "secret": MARK})).text();
    responses += &Ws::expect_upgrade_rejected(&server, upgrade_request(MARK, &[])).text();
    let mut request = with_json_member(call_frame(1), "params", MARK);
    phone.send_text(request.to_string());
    assert_eq!(desktop.expect_call()["params"], MARK);
    phone.send_event("x:y", json!(MARK));
    desktop.expect_event("x:y");
    for (member, value) in [("id", json!([MARK])), ("type", json!("register"))] {
        request[member] = value;
        phone.send_text(request.to_string());
        responses += &expect_error(&mut phone, "invalidFrame").to_string();
    }
    let mut refused =
        ann.connect_and_send("desktop", &with_json_member(register_frame(&desktop.id), "resumeToken", MARK));
    responses += &expect_error(&mut refused, "invalidResume").to_string();
    let received =
        [responses, server.fetch_metrics_text(), server.fetch_healthz().to_string(), server.stdout(), server.stderr()]
            .concat();
    let resume = desktop.response["resumeToken"].as_str().unwrap();
    for secret in [MARK, &ann.secret, &key.secret, resume, phone.response["resumeToken"].as_str().unwrap()] {
        assert!(!received.contains(secret), "{secret} in {received}");
    }
}

#[test]
fn device_activity_does_not_add_metric_lines() {
    let server = Server::start_default();
    let before = server.fetch_metrics_text().lines().count();
    for account in ["ann", "bob"] {
        let ann = server.create_account(account);
        let mut desktop = ann.connect_new_desktop();
        for round in 0..20 {
            let mut phone = ann.connect_new_phone(&desktop.id);
            phone.watch_session(&new_device_id());
            desktop.expect_event("chat:timeline-interest-updated");
            phone.send_event(&new_device_id(), json!({}));
            desktop.read_json();
            phone.send_call(&*new_device_id());
            desktop.expect_call();
            expect_error(&mut ann.connect_and_send("tablet", &register_frame(&new_device_id())), "invalidClientType");
            ann.request("GET", &format!("/api/{round}"), &Value::Null);
            phone.close();
            desktop.expect_event("chat:timeline-interest-updated");
        }
    }
    assert_eq!(server.fetch_metrics_text().lines().count(), before);
}

#[test]
fn a_disabled_device_relay_has_no_endpoints_files_or_threads() {
    let threads = |relay: &Relay| fs::read_dir(format!("/proc/{}/task", relay.pid())).unwrap().count();
    let directory = scratch_path("off");
    let off = Relay::start(|options| {
        options.env("AEP_DATA_DIR", directory.display()).env("AEP_PUSH_URL", "http://127.0.0.1:1");
    });
    for (method, target) in [
        ("GET", "/api/devices"),
        ("POST", "/api/devices"),
        ("PUT", "/api/devices/push-token"),
        ("POST", "/api/logout"),
        ("GET", "/devices/socket"),
    ] {
        off.request(method, target, &[], b"").expect_error(404, "not-found");
    }
    assert_eq!(Ws::expect_upgrade_rejected(&off, upgrade_request("any", &[])).status, 404);
    assert!(off.get("/api/devices").text().contains("--devices"));
    assert_eq!(off.fetch_healthz()["devices"], Value::Null);
    assert!(!directory.exists(), "no directory, and so no file");
    assert_eq!(threads(&off), threads(&Relay::start_default()));
    assert!(threads(&off) < threads(&Server::start_default()));
}
