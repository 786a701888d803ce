//! Calls from a phone to its desktop, and their replies (contract §4).

use serde_json::{Value, json};

use crate::server::{Account, Server, call, expect_error, expect_quiet, new_id, register, register_phone, reply, with};
use crate::support::wait_until;

#[test]
fn a_call_and_its_reply_are_passed_on_as_written() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    let written = r#""params":{ "n":1.50, "big":18446744073709551616, "\u00e9":[1e300,"€"] }"#;
    phone.text(format!(r#"{{"type":"rpc.request","id":"a","method":"m","route":"mine",{written},"more":null}}"#));
    let request = desktop.message();
    assert!(request.contains(written), "{request}");
    let parsed: Value = serde_json::from_str(&request).unwrap();
    let route = parsed["route"].as_str().expect("a route of the relay's");
    assert_eq!((&parsed["more"], request.matches("route").count()), (&Value::Null, 1), "{request}");
    assert_ne!(route, "mine");
    let written = written.replace("params", "result");
    let route = json!(route);
    desktop.text(format!(r#"{{"type":"rpc.response","id":"a","route":{route},"final":true,{written}}}"#));
    let reply = phone.message();
    assert!(reply.contains(&written) && !reply.contains("route"), "{reply}");
    expect_quiet(&mut phone, &mut desktop);
}

#[test]
fn partial_replies_come_until_the_final_one_and_a_missing_final_is_true() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    phone.ask(1);
    let request = desktop.asked();
    for part in 0..3 {
        desktop.text(with(reply(&request, part), "final", false).to_string());
        let told = phone.json();
        assert_eq!((&told["final"], &told["result"]), (&json!(false), &json!(part)));
    }
    let mut last = reply(&request, 3);
    let members = last.as_object_mut().unwrap();
    members.remove("final");
    members.remove("route");
    desktop.text(last.to_string());
    assert_eq!(phone.json()["result"], 3, "the route may be left out");
    desktop.reply(&request, "late");
    expect_quiet(&mut phone, &mut desktop);
}

#[test]
fn an_id_is_a_string_or_an_integer_as_it_is_written() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    let ids = [json!(1), json!("1"), json!(i64::MAX), json!(i64::MIN), json!("x".repeat(128)), json!("\u{e9}\n")];
    let requests = ids.each_ref().map(|id| {
        phone.ask(id.clone());
        desktop.asked()
    });
    for (id, request) in ids.iter().zip(&requests).rev() {
        assert_eq!(&request["id"], id);
        desktop.reply(request, "r");
        phone.replied(id.clone());
    }
}

#[test]
fn another_id_or_a_method_that_is_no_string_is_an_invalid_frame() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    let long = format!("\"{}\"", "x".repeat(129));
    for id in [&*long, "\"\"", "1.0", "1e3", "9223372036854775808", "-9223372036854775809", "null", "true", "[1]"] {
        phone.text(format!(r#"{{"type":"rpc.request","id":{id},"method":"m"}}"#));
        expect_error(&mut phone, "invalidFrame");
    }
    for rest in [r#""id":1,"method":7"#, r#""id":1"#, r#""method":"m""#, r#""id":1,"id":2,"method":"m""#] {
        phone.text(format!(r#"{{"type":"rpc.request",{rest}}}"#));
        expect_error(&mut phone, "invalidFrame");
    }
    phone.ask(1);
    let request = desktop.asked();
    assert_eq!(request["id"], 1, "nothing was recorded or passed on");
    desktop.reply(&request, "r");
    phone.replied(1);
}

#[test]
fn an_id_that_is_under_way_is_refused_and_may_be_used_again_after_its_reply() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let [mut phone, mut other] = [ann.phone(&desktop.id), ann.phone(&desktop.id)];
    phone.ask(1);
    let request = desktop.asked();
    for phone in [&mut phone, &mut other] {
        // The record is the account's and the desktop's, whoever asks.
        phone.ask(1);
        let refusal = phone.json();
        assert_eq!((&refusal["id"], &refusal["error"]["code"]), (&json!(1), &json!(-32600)), "{refusal}");
    }
    desktop.reply(&request, "r");
    phone.replied(1);
    other.ask(1);
    let request = desktop.asked();
    desktop.reply(&request, "again");
    assert_eq!(other.replied(1), "again");
}

#[test]
fn a_desktop_that_is_absent_unknown_or_another_accounts_is_offline() {
    let server = Server::plain();
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    let mut foreign = bob.desktop();
    let mut watcher = bob.phone(&foreign.id);
    let phone = ann.add("mobile");
    for target in [ann.add("desktop"), new_id(), foreign.id.clone(), phone.clone(), "x".to_owned()] {
        let mut phone = ann.register("mobile", &register_phone(&phone, &target));
        phone.ask(1);
        phone.refused(1, -32010, true);
    }
    let mut aimless = ann.register("mobile", &register(&phone));
    aimless.ask(1);
    aimless.refused(1, -32010, true);
    expect_quiet(&mut watcher, &mut foreign);
}

#[test]
fn replies_that_are_forged_double_or_from_elsewhere_are_ignored() {
    let server = Server::plain();
    let [ann, bob] = ["ann", "bob"].map(|name| server.account(name));
    let [mut desktop, mut sibling, mut stranger] = [ann.desktop(), ann.desktop(), bob.desktop()];
    desktop.told_status(&sibling.id, "connected");
    let mut phone = ann.phone(&desktop.id);
    phone.ask(1);
    let request = desktop.asked();
    for forger in [&mut sibling, &mut stranger] {
        forger.reply(&request, "forged");
        forger.text(r#"{"type":"heartbeat"}"#);
        assert_eq!(forger.json()["type"], "pong", "it stays connected");
    }
    desktop.reply(&with(request.clone(), "route", "forged"), "foreign route");
    desktop.reply(&call("never asked"), "unknown");
    desktop.reply(&request, "true");
    desktop.reply(&request, "double");
    assert_eq!(phone.replied(1), "true");
    expect_quiet(&mut phone, &mut desktop);
    assert_eq!(server.metric("device_replies_ignored_total", ""), 5);
}

#[test]
fn a_final_reply_while_the_phone_is_away_is_dropped_and_ends_the_call() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let [mut phone, mut witness] = [ann.phone(&desktop.id), ann.phone(&desktop.id)];
    phone.watch("s");
    desktop.told_interest("s", true);
    phone.ask(1);
    let request = desktop.asked();
    let first = register_phone(&phone.id, &desktop.id);
    phone.close();
    desktop.told_interest("s", false);
    desktop.reply(&request, "to nobody");
    expect_quiet(&mut witness, &mut desktop);
    let mut phone = ann.register("mobile", &first);
    phone.ask(1);
    let request = desktop.asked();
    desktop.reply(&request, "anew");
    assert_eq!(phone.replied(1), "anew");
}

#[test]
fn a_call_stays_with_its_desktop_whatever_the_phones_target_is_later() {
    let server = Server::plain();
    let ann = server.account("ann");
    let [mut asked, mut later] = [ann.desktop(), ann.desktop()];
    asked.told_status(&later.id, "connected");
    let mut phone = ann.phone(&asked.id);
    phone.ask(1);
    let request = asked.asked();
    let mut phone = ann.register("mobile", &register_phone(&phone.id, &later.id));
    expect_quiet(&mut phone, &mut later);
    asked.reply(&request, "r");
    assert_eq!(phone.replied(1), "r");
}

#[test]
fn ten_thousand_calls_that_nobody_answers_leave_the_newest_1024() {
    const CALLS: u64 = 10_000;
    const KEPT: u64 = 1024;
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_RATE", 1_000_000).env("AEP_DEVICE_BURST", 1_000_000);
    });
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    let mut requests = Vec::new();
    for first in (0..CALLS).step_by(500) {
        (first..first + 500).for_each(|id| phone.ask(id));
        requests.extend((0..500).map(|_| desktop.asked()));
    }
    for request in &requests[..(CALLS - KEPT) as usize] {
        desktop.reply(request, "late");
    }
    for request in &requests[(CALLS - KEPT) as usize..] {
        desktop.reply(request, "in time");
        assert_eq!(phone.replied(request["id"].clone()), "in time");
    }
}

#[test]
fn a_call_is_forgotten_after_its_time_without_a_word() {
    let server = Server::start(|options| {
        options.env("AEP_DEVICE_RECORD_TIME", 0.1).env("AEP_DEVICE_RATE", 1_000_000);
    });
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    phone.ask(1);
    desktop.asked();
    wait_until("the id is free again", || {
        phone.ask(1);
        phone.ask("barrier");
        // The desktop gets the second call, and the first one too if its id is free.
        let next = desktop.asked();
        let free = next["id"] == 1;
        let barrier = if free { desktop.asked() } else { next };
        desktop.reply(&barrier, "r");
        if !free {
            assert_eq!(phone.json()["error"]["code"], -32600);
        }
        phone.replied("barrier");
        free
    });
}

#[test]
fn a_key_needs_all_scopes_to_call() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let id = ann.add("mobile");
    let phone = |bearer: &Account<'_>| bearer.register("mobile", &register_phone(&id, &desktop.id));
    for scopes in ["read", "read,write", "rpc,read"] {
        let mut phone = phone(&ann.key(scopes));
        phone.ask("mine");
        assert_eq!(expect_error(&mut phone, "forbidden")["id"], "mine");
    }
    let mut phone = phone(&ann.key("rpc,read,write"));
    expect_quiet(&mut phone, &mut desktop);
}

#[test]
fn only_phones_ask_and_only_desktops_reply() {
    let server = Server::plain();
    let ann = server.account("ann");
    let mut desktop = ann.desktop();
    let mut phone = ann.phone(&desktop.id);
    desktop.ask(1);
    expect_error(&mut desktop, "forbidden");
    phone.reply(&call(1), "r");
    expect_error(&mut phone, "forbidden");
    expect_quiet(&mut phone, &mut desktop);
}

#[test]
fn optional_members_may_be_null() {
    let server = Server::plain();
    let ann = server.account("ann");
    let first = json!({"type": "register", "deviceId": ann.add("desktop"), "relayProtocolVersion": "1.0",
                       "clientType": null, "targetDesktopDeviceId": null, "resumeToken": null});
    let mut desktop = ann.register("desktop", &first);
    let mut phone = ann.phone(&desktop.id);
    // The id is free again, so a null `final` has ended the first call.
    for _ in 0..2 {
        phone.text(r#"{"type":"rpc.request","id":1,"method":"m","params":null,"traceparent":null,"route":null}"#);
        desktop.asked();
        desktop.text(r#"{"type":"rpc.response","id":1,"final":null,"route":null,"error":null,"result":7}"#);
        assert_eq!(phone.json(), json!({"type": "rpc.response", "id": 1, "final": null, "error": null, "result": 7}));
    }
}
