//! Phones' leases on the sessions that they watch, and the desktop's notifications about them (protocol §5).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::harness::{
    DeviceConnection, Server, expect_error, expect_no_pending_frames, new_device_id, phone_register_frame,
    register_frame, with_json_member,
};

/// Returns the milliseconds since the Unix epoch.
fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_millis()).unwrap()
}

fn lease_expiry_ms(received: &Value) -> u64 {
    received["expiresAt"].as_u64().expect("epoch ms")
}

#[track_caller]
fn authorization_generation(received: &Value) -> String {
    received["authorizationGeneration"].as_str().expect("text").to_owned()
}

#[test]
fn a_lease_is_reported_with_its_deadline_and_keeps_its_generation_on_renewal() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let before = now_ms();
    phone.watch_session("s");
    let granted = desktop.expect_interest_update("s", true);
    assert_eq!(granted["relayInstanceId"], desktop.response["relayInstanceId"]);
    assert!((before + 59_900..=now_ms() + 60_100).contains(&lease_expiry_ms(&granted)), "60 s: {granted}");
    phone.watch_session("s");
    let renewed = desktop.expect_interest_update("s", true);
    assert_eq!(authorization_generation(&renewed), authorization_generation(&granted));
    assert!(lease_expiry_ms(&renewed) >= lease_expiry_ms(&granted));
    let revision = |received: &Value| received["revision"].as_u64().expect("a revision");
    assert!(revision(&renewed) > revision(&granted));
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn a_lease_ends_when_the_phone_releases_it_or_watches_another_session() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("a");
    let first = desktop.expect_interest_update("a", true);
    phone.send_event("chat:timeline-interest", json!({"appSessionId": "another", "active": false}));
    expect_no_pending_frames(&mut phone, &mut desktop);
    phone.send_event("chat:timeline-interest", json!({"appSessionId": "a", "active": false}));
    desktop.expect_interest_update("a", false);
    phone.watch_session("a");
    assert_ne!(
        authorization_generation(&desktop.expect_interest_update("a", true)),
        authorization_generation(&first),
        "from no lease to one"
    );
    phone.watch_session("b");
    let mut received = [(); 2].map(|()| desktop.expect_event("chat:timeline-interest-updated"));
    received.sort_by_key(|received| received["appSessionId"].to_string());
    let state = |received: &Value| (received["appSessionId"].clone(), received["active"].clone());
    assert_eq!(received.each_ref().map(state), [(json!("a"), json!(false)), (json!("b"), json!(true))]);
}

#[test]
fn a_session_is_watched_while_any_phone_watches_it() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let [mut one, mut two] = [ann.connect_new_phone(&desktop.id), ann.connect_new_phone(&desktop.id)];
    one.watch_session("s");
    let first = desktop.expect_interest_update("s", true);
    two.watch_session("s");
    let both = desktop.expect_interest_update("s", true);
    assert_eq!(authorization_generation(&both), authorization_generation(&first));
    two.close();
    let left = desktop.expect_interest_update("s", true);
    assert_eq!(
        (authorization_generation(&left), lease_expiry_ms(&left)),
        (authorization_generation(&first), lease_expiry_ms(&first)),
        "the latest that is left"
    );
    one.close();
    desktop.expect_interest_update("s", false);
}

#[test]
fn a_session_id_is_trimmed_and_stripped_of_its_alias_suffix() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    let longest = "s".repeat(1024);
    for (written, base) in [
        ("s", "s"),
        (" \t s:skills-agent\n", "s"),
        ("\u{e9}:skills-agent", "\u{e9}"),
        ("s:skills-agents", "s:skills-agents"),
        (&*longest, &*longest),
    ] {
        phone.watch_session(written);
        desktop.expect_interest_update(base, true);
        phone.send_event("chat:timeline-interest", json!({"appSessionId": written, "active": false}));
        desktop.expect_interest_update(base, false);
    }
    for written in ["", "  ", ":skills-agent", " :skills-agent ", &(longest + "s")] {
        phone.watch_session(written);
        expect_error(&mut phone, "invalidPayload");
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn a_lease_without_a_desktop_is_an_invalid_payload() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut phone = ann.register("mobile", &register_frame(&ann.add_device("mobile")));
    phone.watch_session("s");
    expect_error(&mut phone, "invalidPayload");
}

#[test]
fn a_lease_on_another_accounts_desktop_does_not_notify_that_desktop() {
    let server = Server::start_default();
    let [ann, bob] = ["ann", "bob"].map(|name| server.create_account(name));
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    for target in [&desktop.id, &new_device_id()] {
        let mut stranger = bob.connect_new_phone(target);
        stranger.watch_session("s");
        stranger.send_call("barrier");
        stranger.expect_call_error("barrier", -32010, true);
    }
    expect_no_pending_frames(&mut phone, &mut desktop);
}

#[test]
fn a_desktop_that_registers_gets_the_leases_of_its_phones() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phones = ["a", "b"].map(|session| {
        let mut phone = ann.connect_new_phone(&desktop.id);
        phone.watch_session(session);
        desktop.expect_interest_update(session, true);
        phone
    });
    let receive_interest_updates = |desktop: &mut DeviceConnection| {
        let mut received = [(); 2].map(|()| desktop.expect_event("chat:timeline-interest-updated"));
        received.sort_by_key(|received| received["appSessionId"].to_string());
        assert!(received.iter().all(|received| received["active"] == true), "{received:?}");
        received.map(|received| (authorization_generation(&received), lease_expiry_ms(&received)))
    };
    let mut resumed = ann.register("desktop", &desktop.register_frame_with_resume_token());
    let first = receive_interest_updates(&mut resumed);
    let mut fresh = ann.register("desktop", &register_frame(&desktop.id));
    assert_eq!(receive_interest_updates(&mut fresh), first, "the leases are the phones'");
    for phone in &mut phones {
        phone.expect_device_status(&desktop.id, "connected");
        phone.expect_device_status(&desktop.id, "connected");
        expect_no_pending_frames(phone, &mut fresh);
    }
}

#[test]
fn repeated_resumes_do_not_extend_a_lease() {
    let server = Server::start_default();
    let ann = server.create_account("ann");
    let mut desktop = ann.connect_new_desktop();
    let mut phone = ann.connect_new_phone(&desktop.id);
    phone.watch_session("s");
    let first = desktop.expect_interest_update("s", true);
    let resume = with_json_member(phone.register_frame_with_resume_token(), "targetDesktopDeviceId", &*desktop.id);
    for round in 0..200 {
        phone = ann.register("mobile", &resume);
        if round == 0 {
            desktop.expect_interest_update("s", false);
        }
    }
    phone.watch_session("s");
    let last = desktop.expect_interest_update("s", true);
    assert_ne!(authorization_generation(&last), authorization_generation(&first));
    let longest = now_ms() + u64::try_from(Duration::from_secs(60).as_millis()).unwrap() + 100;
    assert!(lease_expiry_ms(&last) <= longest, "60 s from now at most: {last}");
    let mut silent = ann.register("mobile", &phone_register_frame(&phone.id, &desktop.id));
    desktop.expect_interest_update("s", false);
    expect_no_pending_frames(&mut silent, &mut desktop);
}
