//! Tests of resource limits, on one core with a simulated clock.

use serde_json::{Value, json};

use super::times::{DESKTOP, PHONE, Times, WITNESS};
use crate::engine::service::CoreId;
use crate::protocol::simulation::machine::At;
use crate::store::accounts::ids::{CredentialId, DeviceId};
use crate::store::accounts::question::{AccountFault, AccountQuestion};
use crate::store::accounts::secret::SecretHash;

fn event(kind: &str, payload: Value) -> Value {
    json!({"type": "event", "eventType": kind, "payload": payload})
}

fn directory(name: &str) -> Value {
    event("project-directory-updated", json!({"projectDirectory": name}))
}

/// Returns the project directories that a device has received.
fn directories(times: &mut Times, at: At) -> Vec<String> {
    let told =
        times.hear(at).into_iter().filter_map(|frame| frame["payload"]["projectDirectory"].as_str().map(str::to_owned));
    told.collect()
}

/// Sends a project directory while the database is stalled.
fn say_unanswered(times: &mut Times, at: At, name: &str) {
    times.machine.socket(at).unwrap().inbox.push_back(directory(name).to_string().into_bytes());
    (0..8).for_each(|_| times.turn());
}

#[test]
fn what_waits_for_the_database_is_small() {
    let mut times = Times::new();
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    let mut frame = directory("/");
    frame["more"] = "x".repeat(64 << 10).into();
    times.say(phone, &frame);
    assert_eq!(times.hear(phone)[0]["code"], "invalidPayload");
}

#[test]
fn while_the_database_fails_a_value_is_tried_once_a_second_however_often_it_was_said() {
    let mut times = Times::new();
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    times.accounts.fail(Some(AccountFault::Query));
    (0..20).for_each(|number| times.say(phone, &directory(&number.to_string())));
    let (before, now) = (times.told, times.now());
    while times.now() < now + 10_000 {
        times.step();
    }
    assert!((8..=11).contains(&(times.told - before)), "{}", times.told - before);
    times.accounts.fail(None);
    times.go_to(now + 20_000);
    let saved = times.accounts.device(DeviceId(uuid::Uuid::from_u128(PHONE))).unwrap();
    assert_eq!(saved.project_directory.as_deref(), Some("19"));
}

#[test]
fn a_value_that_could_not_be_saved_at_once_is_not_followed_by_an_older_one() {
    let mut times = Times::new();
    let (witness, _) = times.connect_to(DESKTOP, WITNESS, None);
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    say_unanswered(&mut times, phone, "older");
    let handle = times.accounts.handle();
    let anybody = || AccountQuestion::Bearer(SecretHash::of(uuid::Uuid::new_v4().as_bytes()));
    while handle.ask(CoreId(0), 0, anybody()) {}
    say_unanswered(&mut times, phone, "newer");
    assert_eq!(directories(&mut times, witness), ["newer"]);
    times.rest();
    assert_eq!(directories(&mut times, witness), [""; 0]);
}

#[test]
fn once_the_database_has_not_answered_the_others_are_told_at_once() {
    let mut times = Times::new();
    let (witness, _) = times.connect_to(DESKTOP, WITNESS, None);
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    say_unanswered(&mut times, phone, "first");
    assert_eq!(directories(&mut times, witness), [""; 0], "it is not saved yet");
    times.machine.cores[0].out.pass(5_000);
    times.turn();
    assert_eq!(directories(&mut times, witness), ["first"]);
    say_unanswered(&mut times, phone, "second");
    assert_eq!(directories(&mut times, witness), ["second"]);
    times.go_to(times.now() + 2_000);
    assert_eq!(directories(&mut times, witness), [""; 0]);
    let saved = times.accounts.device(DeviceId(uuid::Uuid::from_u128(PHONE))).unwrap();
    assert_eq!(saved.project_directory.as_deref(), Some("second"));
}

#[test]
fn changes_leave_room_for_look_ups() {
    let times = Times::new();
    let handle = times.accounts.handle();
    let change = || AccountQuestion::Revoke(CredentialId(uuid::Uuid::new_v4()));
    while handle.ask(CoreId(0), 0, change()) {}
    assert!(handle.ask(CoreId(0), 0, AccountQuestion::Bearer(SecretHash::of(b"anybody"))));
}

#[test]
fn a_phone_that_is_taken_for_a_desktop_is_told_nothing() {
    let mut times = Times::new();
    let (witness, _) = times.connect_to(DESKTOP, WITNESS, None);
    let (phone, _) = times.connect_to(WITNESS, PHONE, None);
    times.show(phone);
    times.say(phone, &json!({"type": "rpc.request", "id": 1, "method": "m"}));
    assert_eq!(times.hear(phone)[0]["error"]["code"], -32010);
    assert_eq!(times.hear(witness), [Value::Null; 0]);
}

#[test]
fn a_large_frame_does_not_wait_for_a_larger_one() {
    let mut times = Times::new();
    let (witness, _) = times.connect_to(DESKTOP, WITNESS, None);
    let (desktop, _) = times.connect_to(DESKTOP, DESKTOP, None);
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    times.hear(witness);
    for (from, bytes) in [(desktop, 24 << 20), (phone, 300 << 10)] {
        let text = event("any", json!("x".repeat(bytes))).to_string();
        times.machine.socket(from).unwrap().inbox.push_back(text.into_bytes());
    }
    let mut first = Vec::new();
    while first.is_empty() {
        times.turn();
        first = std::mem::take(&mut times.machine.socket(witness).unwrap().received);
    }
    assert!(first.len() < 1 << 20, "{}", first.len());
}

#[test]
fn an_update_that_just_finds_no_room_waits() {
    const FRAME: usize = 100_000;
    let mut times = Times::with(|limits| limits.frame_bytes_max = FRAME);
    let (desktop, _) = times.connect_to(DESKTOP, DESKTOP, None);
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    times.show(phone);
    let authorization = times.hear(desktop).pop().unwrap()["payload"]["authorizationGeneration"].clone();
    times.hear(phone);
    times.machine.socket(phone).unwrap().window = 0;
    let payload = json!({"appSessionId": "s", "threadId": null, "authorizationGeneration": authorization,
                         "settlementEpoch": 0, "revision": 1, "snapshot": "x".repeat(90_000)});
    let update = event("chat:timeline-updated", payload);
    let left = update.to_string().len() - authorization.to_string().len() - r#""authorizationGeneration":,"#.len();
    // Leave space for the update's text, but not for its WebSocket header.
    let room = FRAME + (64 << 10) - left;
    let filler = |bytes: usize| event("any", json!("x".repeat(bytes - event("any", json!("")).to_string().len() - 10)));
    times.say(desktop, &filler(room));
    assert_eq!(times.machine.socket(phone).unwrap().queued, room);
    times.say(desktop, &update);
    times.go_to(times.now() + 2_000);
    let socket = times.machine.socket(phone).unwrap();
    assert!(!socket.is_closing());
    socket.window = usize::MAX;
    (0..2).for_each(|_| times.go_to(times.now() + 1_000));
    assert_eq!(times.hear_large(phone), 2);
}

#[test]
fn nothing_is_kept_of_a_device_that_was_forgotten() {
    let mut times = Times::new();
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    times.forget(PHONE);
    assert!(times.machine.socket(phone).unwrap().is_closing());
    let _unseen = times.machine.disconnect(phone);
    times.rest();
    assert_eq!(times.machine.cores[0].protocol.owner.device_count(), 0);
}

#[test]
fn a_newer_state_takes_the_place_of_the_waiting_one_however_little_room_there_is() {
    let mut times = Times::with(|limits| (limits.event_bytes, limits.waiting_bytes_max) = (100, 1_000));
    let (desktop, _) = times.connect_to(DESKTOP, DESKTOP, None);
    let phones = [PHONE, WITNESS].map(|phone| times.connect_to(DESKTOP, phone, None).0);
    phones.iter().for_each(|phone| times.show(*phone));
    let told = times.hear(desktop).pop().unwrap();
    phones.iter().for_each(|phone| drop(times.hear(*phone)));
    // Together these updates exceed `waiting_bytes_max`.
    for revision in 1..=3 {
        let payload = json!({"appSessionId": "s", "threadId": null, "settlementEpoch": 0, "revision": revision,
                             "authorizationGeneration": told["payload"]["authorizationGeneration"], "snapshot": "x".repeat(250)});
        times
            .machine
            .socket(desktop)
            .unwrap()
            .inbox
            .push_back(event("chat:timeline-updated", payload).to_string().into());
    }
    times.rest();
    times.go_to(times.now() + 1_000);
    for phone in phones {
        assert_eq!(times.hear(phone).pop().unwrap()["payload"]["revision"], 3);
    }
    assert_eq!(times.machine.cores[0].protocol.shared.waiting_bytes.get(), 0);
}

/// Sends 16 updates of different threads to a phone that does not read, and returns the phone's connection.
fn flood_stalled_phone(times: &mut Times) -> At {
    let (desktop, _) = times.connect_to(DESKTOP, DESKTOP, None);
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    times.show(phone);
    let told = times.hear(desktop).pop().unwrap();
    times.machine.socket(phone).unwrap().window = 0;
    for thread in 0..16 {
        let payload = json!({"appSessionId": "s", "threadId": thread.to_string(), "settlementEpoch": 0, "revision": 1,
                             "authorizationGeneration": told["payload"]["authorizationGeneration"], "snapshot": "x".repeat(850)});
        times.say(desktop, &event("chat:timeline-updated", payload));
    }
    phone
}

#[test]
fn one_account_cannot_fill_the_memory_for_queued_updates() {
    let mut times = Times::with(|limits| limits.waiting_bytes_max = 10_000);
    flood_stalled_phone(&mut times);
    let queued = times.machine.cores[0].protocol.shared.waiting_bytes.get();
    assert!((7_000..=8_500).contains(&queued), "{queued}");
}

#[test]
fn updates_that_do_not_fit_in_memory_are_counted_as_dropped() {
    // The first size reaches the account's share of the memory, and the second reaches the phone's share.
    for event_bytes in [100_000, 2_000] {
        let mut times = Times::with(|limits| (limits.event_bytes, limits.waiting_bytes_max) = (event_bytes, 10_000));
        let phone = flood_stalled_phone(&mut times);
        times.machine.socket(phone).unwrap().window = usize::MAX;
        (0..40).for_each(|_| times.go_to(times.now() + 250));
        let frames = times.hear(phone);
        let delivered = frames.iter().filter(|frame| frame["eventType"] == "chat:timeline-updated").count() as u64;
        let dropped = times.machine.cores[0].protocol.shared.metrics.sum(|core| core.device_updates_dropped.value());
        assert!(dropped > 0);
        assert_eq!(delivered + dropped, 16);
    }
}

#[test]
fn a_reply_after_the_call_timeout_is_ignored_before_the_next_sweep() {
    let mut times = Times::with(|limits| limits.call_time = std::time::Duration::from_secs(10));
    let (desktop, _) = times.connect_to(DESKTOP, DESKTOP, None);
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    times.say(phone, &json!({"type": "rpc.request", "id": 1, "method": "m"}));
    let called_at = times.now();
    for (delay_ms, forwarded) in [(9_000, 1), (11_000, 0)] {
        times.go_to(called_at + delay_ms);
        times.say(desktop, &json!({"type": "rpc.response", "id": 1, "final": false}));
        assert_eq!(times.hear(phone).len(), forwarded, "after {delay_ms} ms");
    }
}

#[test]
fn a_desktop_disconnect_fails_only_calls_that_have_not_timed_out() {
    let mut times = Times::with(|limits| limits.call_time = std::time::Duration::from_secs(10));
    let (desktop, _) = times.connect_to(DESKTOP, DESKTOP, None);
    let (phone, _) = times.connect_to(DESKTOP, PHONE, None);
    for id in [1, 2] {
        times.say(phone, &json!({"type": "rpc.request", "id": id, "method": "m"}));
        times.go_to(times.now() + 6_000);
    }
    let _unseen = times.machine.disconnect(desktop);
    times.rest();
    let frames = times.hear(phone);
    let failed: Vec<_> =
        frames.iter().filter(|frame| frame["type"] == "rpc.response").map(|frame| &frame["id"]).collect();
    assert_eq!(failed, [2]);
}
