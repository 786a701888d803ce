//! What is never told, what never grows, and a relay that joins no devices.

use std::fs;

use serde_json::{Value, json};

use crate::server::{Server, call, expect_error, new_id, register, scratch, upgrade, with};
use crate::support::{Relay, Ws};

#[test]
fn no_secret_and_no_payload_is_in_a_log_a_metric_or_an_error() {
    const MARK: &str = "marker-6d1f";
    let server = Server::start(|options| {
        options.env("AEP_LOG", "trace");
    });
    let ann = server.account("ann");
    let key = ann.key("rpc,read,write");
    let mut desktop = ann.desktop();
    let mut phone = key.phone(&desktop.id);
    let mut answers = String::new();
    let push = json!({"deviceId": phone.id, "platform": "ios", "token": MARK});
    answers += &ann.ask("PUT", "/api/devices/push-token", &push).text();
    answers += &ann.ask("PUT", "/api/devices/push-token", &with(push, "platform", "web")).text();
    answers += &ann.ask("POST", "/api/devices", &json!({"id": MARK, "secret": MARK})).text();
    answers += &Ws::refused(&server, upgrade(MARK, &[])).text();
    let mut request = with(call(1), "params", MARK);
    phone.text(request.to_string());
    assert_eq!(desktop.asked()["params"], MARK);
    phone.tell("x:y", json!(MARK));
    desktop.told("x:y");
    for (member, value) in [("id", json!([MARK])), ("type", json!("register"))] {
        request[member] = value;
        phone.text(request.to_string());
        answers += &expect_error(&mut phone, "invalidFrame").to_string();
    }
    let mut refused = ann.says("desktop", &with(register(&desktop.id), "resumeToken", MARK));
    answers += &expect_error(&mut refused, "invalidResume").to_string();
    let told = [answers, server.metrics(), server.health().to_string(), server.stdout(), server.stderr()].concat();
    let resume = desktop.answer["resumeToken"].as_str().unwrap();
    for secret in [MARK, &ann.secret, &key.secret, resume, phone.answer["resumeToken"].as_str().unwrap()] {
        assert!(!told.contains(secret), "{secret} in {told}");
    }
}

#[test]
fn metrics_keep_a_fixed_number_of_lines() {
    let server = Server::plain();
    let before = server.metrics().lines().count();
    for account in ["ann", "bob"] {
        let ann = server.account(account);
        let mut desktop = ann.desktop();
        for round in 0..20 {
            let mut phone = ann.phone(&desktop.id);
            phone.watch(&new_id());
            desktop.told("chat:timeline-interest-updated");
            phone.tell(&new_id(), json!({}));
            desktop.json();
            phone.ask(&*new_id());
            desktop.asked();
            expect_error(&mut ann.says("tablet", &register(&new_id())), "invalidClientType");
            ann.ask("GET", &format!("/api/{round}"), &Value::Null);
            phone.close();
            desktop.told("chat:timeline-interest-updated");
        }
    }
    assert_eq!(server.metrics().lines().count(), before);
}

#[test]
fn without_devices_there_is_no_path_no_file_and_no_thread() {
    let threads = |relay: &Relay| fs::read_dir(format!("/proc/{}/task", relay.pid())).unwrap().count();
    let directory = scratch("off");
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
        off.request(method, target, &[], b"").expect_refusal(404, "not-found");
    }
    assert_eq!(Ws::refused(&off, upgrade("any", &[])).status, 404);
    assert!(off.get("/api/devices").text().contains("--devices"));
    assert_eq!(off.health()["devices"], Value::Null);
    assert!(!directory.exists(), "no directory, and so no file");
    assert_eq!(threads(&off), threads(&Relay::plain()));
    assert!(threads(&off) < threads(&Server::plain()));
}
