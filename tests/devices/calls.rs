//! Calls from a phone to its desktop, and their replies (protocol §4).

use serde_json::{Value, json};

use crate::harness::{
    Account, Server, call_frame, expect_error, expect_no_pending_frames, new_device_id, phone_register_frame,
    register_frame, reply_frame, with_json_member,
};
use crate::support::wait_until;

#[test]
fn a_call_and_its_reply_are_passed_on_as_written() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let written = r#""params":{ "n":1.50, "big":18446744073709551616, "\u00e9":[1e300,"€"] }"#;
    phone.send_text(format!(r#"{{"type":"rpc.request","id":"a","method":"m","route":"mine",{written},"more":null}}"#));
    let request = desktop.read_text();
    assert!(request.contains(written), "{request}");
    let parsed: Value = serde_json::from_str(&request).unwrap();
    let route = parsed["route"].as_str().expect("a route of the relay's");
    assert_eq!((&parsed["more"], request.matches("route").count()), (&Value::Null, 1), "{request}");
    assert_ne!(route, "mine");
    let written = written.replace("params", "result");
    let route = json!(route);
    desktop.send_text(format!(r#"{{"type":"rpc.response","id":"a","route":{route},"final":true,{written}}}"#));
    let reply = phone.read_text();
    assert!(reply.contains(&written) && !reply.contains("route"), "{reply}");
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn partial_replies_are_forwarded_until_the_final_one_and_final_defaults_to_true() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.send_call(1);
    let request = desktop.expect_call();
    for part in 0..3 {
        desktop.send_text(with_json_member(reply_frame(&request, part), "final", false).to_string());
        let received = phone.read_json();
        assert_eq!((&received["final"], &received["result"]), (&json!(false), &json!(part)));
    }
    let mut last = reply_frame(&request, 3);
    let members = last.as_object_mut().unwrap();
    members.remove("final");
    members.remove("route");
    desktop.send_text(last.to_string());
    assert_eq!(phone.read_json()["result"], 3, "the route may be left out");
    desktop.send_reply(&request, "late");
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn string_and_integer_call_ids_are_distinct_and_forwarded_unchanged() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let ids = [json!(1), json!("1"), json!(i64::MAX), json!(i64::MIN), json!("x".repeat(128)), json!("\u{e9}\n")];
    let requests = ids.each_ref().map(|id| {
        phone.send_call(id.clone());
        desktop.expect_call()
    });
    for (id, request) in ids.iter().zip(&requests).rev() {
        assert_eq!(&request["id"], id);
        desktop.send_reply(request, "r");
        phone.expect_reply(id.clone());
    }
}

#[test]
fn a_call_with_an_invalid_id_or_non_string_method_is_an_invalid_frame() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let long = format!("\"{}\"", "x".repeat(129));
    for id in [&*long, "\"\"", "1.0", "1e3", "9223372036854775808", "-9223372036854775809", "null", "true", "[1]"] {
        phone.send_text(format!(r#"{{"type":"rpc.request","id":{id},"method":"m"}}"#));
        expect_error(&mut phone, "invalidFrame");
    }
    for rest in [r#""id":1,"method":7"#, r#""id":1"#, r#""method":"m""#, r#""id":1,"id":2,"method":"m""#] {
        phone.send_text(format!(r#"{{"type":"rpc.request",{rest}}}"#));
        expect_error(&mut phone, "invalidFrame");
    }
    phone.send_call(1);
    let request = desktop.expect_call();
    assert_eq!(request["id"], 1, "nothing was recorded or passed on");
    desktop.send_reply(&request, "r");
    phone.expect_reply(1);
}

#[test]
fn a_call_id_is_rejected_while_in_flight_and_reusable_after_its_reply() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let [mut phone, mut other] = [ann.connect_new_phone(&desktop.id), ann.connect_new_phone(&desktop.id)];
    phone.send_call(1);
    let request = desktop.expect_call();
    for phone in [&mut phone, &mut other] {
        // Call ids are tracked per desktop, so another phone cannot reuse the id either.
        phone.send_call(1);
        let refusal = phone.read_json();
        assert_eq!((&refusal["id"], &refusal["error"]["code"]), (&json!(1), &json!(-32600)), "{refusal}");
    }
    desktop.send_reply(&request, "r");
    phone.expect_reply(1);
    other.send_call(1);
    let request = desktop.expect_call();
    desktop.send_reply(&request, "again");
    assert_eq!(other.expect_reply(1), "again");
}

#[test]
fn calls_to_an_absent_unknown_or_other_accounts_desktop_fail_as_offline() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let mut foreign = bob.connect_new_desktop();
    let mut watcher = bob.connect_new_phone(&foreign.id);
    let phone = ann.add_device("mobile");
    for target in [ann.add_device("desktop"), new_device_id(), foreign.id.clone(), phone.clone(), "x".to_owned()] {
        let mut phone = ann.register("mobile", &phone_register_frame(&phone, &target));
        phone.send_call(1);
        phone.expect_call_error(1, -32010, true);
    }
    let mut aimless = ann.register("mobile", &register_frame(&phone));
    aimless.send_call(1);
    aimless.expect_call_error(1, -32010, true);
    expect_no_pending_frames(&mut watcher, &mut foreign);
}

#[test]
fn forged_duplicate_and_wrong_sender_replies_are_ignored() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let [mut desktop, mut sibling, mut stranger] =
        [ann.connect_new_desktop(), ann.connect_new_desktop(), bob.connect_new_desktop()];
    desktop.expect_device_status(&sibling.id, "connected");
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.send_call(1);
    let request = desktop.expect_call();
    for forger in [&mut sibling, &mut stranger] {
        forger.send_reply(&request, "forged");
        forger.send_text(r#"{"type":"heartbeat"}"#);
        assert_eq!(forger.read_json()["type"], "pong", "it stays connected");
    }
    desktop.send_reply(&with_json_member(request.clone(), "route", "forged"), "foreign route");
    desktop.send_reply(&call_frame("never asked"), "unknown");
    desktop.send_reply(&request, "true");
    desktop.send_reply(&request, "double");
    assert_eq!(phone.expect_reply(1), "true");
    expect_no_pending_frames(&mut phone, &mut desktop);

    // The stranger's account may belong to another core, and a pong does not wait for that core.
    let ignored = || server.metric_sum("device_replies_ignored_total", "");
    wait_until("every wrong reply is counted", || ignored() >= 5);
    assert_eq!(ignored(), 5);
}

#[test]
fn a_final_reply_to_a_disconnected_phone_is_dropped_and_ends_the_call() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let [mut phone, mut witness] = [ann.connect_new_phone(&desktop.id), ann.connect_new_phone(&desktop.id)];
    phone.watch_session("s");
    desktop.expect_interest_update("s", true);
    phone.send_call(1);
    let request = desktop.expect_call();
    let first = phone_register_frame(&phone.id, &desktop.id);
    phone.close();
    desktop.expect_interest_update("s", false);
    desktop.send_reply(&request, "after disconnect");
    expect_no_pending_frames(&mut witness, &mut desktop);
    let mut phone = ann.register("mobile", &first);
    phone.send_call(1);
    let request = desktop.expect_call();
    desktop.send_reply(&request, "after reconnect");
    assert_eq!(phone.expect_reply(1), "after reconnect");
}

#[test]
fn an_open_call_is_still_answered_after_the_phone_switches_desktops() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let [mut called, mut later] = [ann.connect_new_desktop(), ann.connect_new_desktop()];
    called.expect_device_status(&later.id, "connected");
    let mut phone = ann.connect_new_phone(&called.id);
    phone.send_call(1);
    let request = called.expect_call();
    let mut phone = ann.register("mobile", &phone_register_frame(&phone.id, &later.id));
    expect_no_pending_frames(&mut phone, &mut later);
    called.send_reply(&request, "r");
    assert_eq!(phone.expect_reply(1), "r");
}

#[test]
fn only_the_newest_1024_unanswered_calls_stay_open() {
    const CALLS: u64 = 10_000;
    const KEPT: u64 = 1024;
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_RATE", 1_000_000).env("AEP_DEVICE_BURST", 1_000_000);
    });
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let mut requests = Vec::new();
    for first in (0..CALLS).step_by(500) {
        (first..first + 500).for_each(|id| phone.send_call(id));
        requests.extend((0..500).map(|_| desktop.expect_call()));
    }
    for request in &requests[..(CALLS - KEPT) as usize] {
        desktop.send_reply(request, "late");
    }
    for request in &requests[(CALLS - KEPT) as usize..] {
        desktop.send_reply(request, "in time");
        assert_eq!(phone.expect_reply(request["id"].clone()), "in time");
    }
}

#[test]
fn an_unanswered_call_expires_silently_after_its_timeout() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_RECORD_TIME", 0.1).env("AEP_DEVICE_RATE", 1_000_000);
    });
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.send_call(1);
    desktop.expect_call();
    wait_until("the id is free again", || {
        phone.send_call(1);
        phone.send_call("barrier");
        // The desktop gets the second call, and the first one too if its id is free.
        let next = desktop.expect_call();
        let free = next["id"] == 1;
        let barrier = if free { desktop.expect_call() } else { next };
        desktop.send_reply(&barrier, "r");
        if !free {
            assert_eq!(phone.read_json()["error"]["code"], -32600);
        }
        phone.expect_reply("barrier");
        free
    });
}

#[test]
fn an_api_key_needs_all_scopes_to_call() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let id = ann.add_device("mobile");
    let phone = |bearer: &Account<'_>| bearer.register("mobile", &phone_register_frame(&id, &desktop.id));
    for scopes in ["read", "read,write", "rpc,read"] {
        let mut phone = phone(&ann.with_new_api_key(scopes));
        phone.send_call("mine");
        assert_eq!(expect_error(&mut phone, "forbidden")["id"], "mine");
    }
    let mut phone = phone(&ann.with_new_api_key("rpc,read,write"));
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn only_phones_may_call_and_only_desktops_may_reply() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    desktop.send_call(1);
    expect_error(&mut desktop, "forbidden");
    phone.send_reply(&call_frame(1), "r");
    expect_error(&mut phone, "forbidden");
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn null_optional_members_are_accepted_in_register_call_and_reply_frames() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let first = json!({"type": "register", "deviceId": ann.add_device("desktop"), "relayProtocolVersion": "1.0",
                       "clientType": null, "targetDesktopDeviceId": null, "resumeToken": null});
    let mut desktop = ann.register("desktop", &first);
    let mut phone = ann.connect_new_phone(&desktop.id);
    // The id is free again, so a null `final` has ended the first call.
    for _ in 0..2 {
        phone.send_text(r#"{"type":"rpc.request","id":1,"method":"m","params":null,"traceparent":null,"route":null}"#);
        desktop.expect_call();
        desktop.send_text(r#"{"type":"rpc.response","id":1,"final":null,"route":null,"error":null,"result":7}"#);
        assert_eq!(
            phone.read_json(),
            json!({"type": "rpc.response", "id": 1, "final": null, "error": null, "result": 7})
        );
    }
}
