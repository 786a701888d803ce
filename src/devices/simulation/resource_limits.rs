//! Tests of resource limits, on one core with a simulated clock.

use serde_json::{Value, json};

use super::timeouts::{DESKTOP, DeviceScenario, OBSERVER, PHONE};
use crate::engine::service::CoreId;
use crate::protocol::simulation::machine::SimConn;
use crate::store::accounts::handle::SlotPool;
use crate::store::accounts::ids::{CredentialId, DeviceId};
use crate::store::accounts::query::{AccountQuery, AccountQueryError};
use crate::store::accounts::secret::SecretHash;

fn event_frame(kind: &str, payload: Value) -> Value {
    json!({"type": "event", "eventType": kind, "payload": payload})
}

fn project_directory_event(name: &str) -> Value {
    event_frame("project-directory-updated", json!({"projectDirectory": name}))
}

/// Returns the project directories that a device has received.
fn received_directories(scenario: &mut DeviceScenario, at: SimConn) -> Vec<String> {
    let received = scenario
        .receive(at)
        .into_iter()
        .filter_map(|frame| frame["payload"]["projectDirectory"].as_str().map(str::to_owned));
    received.collect()
}

/// Sends a project directory while the database is stalled.
fn send_while_database_stalls(scenario: &mut DeviceScenario, at: SimConn, name: &str) {
    scenario.machine.socket(at).unwrap().inbox.push_back(project_directory_event(name).to_string().into_bytes());
    (0..8).for_each(|_| scenario.step_without_database());
}

#[test]
fn an_oversized_state_change_is_rejected() {
    let mut scenario = DeviceScenario::new();
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    let mut frame = project_directory_event("/");
    frame["more"] = "x".repeat(64 << 10).into();
    scenario.send(phone, &frame);
    assert_eq!(scenario.receive(phone)[0]["code"], "invalidPayload");
}

#[test]
fn repeated_failed_saves_are_retried_once_a_second() {
    let mut scenario = DeviceScenario::new();
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    scenario.accounts.inject_error(Some(AccountQueryError::Query));
    (0..20).for_each(|number| scenario.send(phone, &project_directory_event(&number.to_string())));
    let before = scenario.db_messages;
    let now = scenario.now();
    while scenario.now() < now + 10_000 {
        scenario.step();
    }
    assert!((8..=11).contains(&(scenario.db_messages - before)), "{}", scenario.db_messages - before);
    scenario.accounts.inject_error(None);
    scenario.advance_to(now + 20_000);
    let saved = scenario.accounts.device(DeviceId(uuid::Uuid::from_u128(PHONE))).unwrap();
    assert_eq!(saved.project_directory.as_deref(), Some("19"));
}

#[test]
fn an_older_value_is_never_broadcast_after_a_newer_one_when_saves_fail() {
    let mut scenario = DeviceScenario::new();
    let (observer, _) = scenario.register_with_target_desktop(DESKTOP, OBSERVER, None);
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    send_while_database_stalls(&mut scenario, phone, "older");
    let handle = scenario.accounts.accounts_handle();
    let random_login = || AccountQuery::Authenticate(SecretHash::from_secret(uuid::Uuid::new_v4().as_bytes()));
    while handle.submit_query(CoreId(0), 0, random_login(), SlotPool::General) {}
    send_while_database_stalls(&mut scenario, phone, "newer");
    assert_eq!(received_directories(&mut scenario, observer), ["newer"]);
    scenario.run_until_idle();
    assert_eq!(received_directories(&mut scenario, observer), [""; 0]);
}

#[test]
fn changes_are_broadcast_at_once_after_a_database_timeout() {
    let mut scenario = DeviceScenario::new();
    let (observer, _) = scenario.register_with_target_desktop(DESKTOP, OBSERVER, None);
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    send_while_database_stalls(&mut scenario, phone, "first");
    assert_eq!(received_directories(&mut scenario, observer), [""; 0], "the change is not saved yet");
    scenario.machine.cores[0].out.advance_time(5_000);
    scenario.step_without_database();
    assert_eq!(received_directories(&mut scenario, observer), ["first"]);
    send_while_database_stalls(&mut scenario, phone, "second");
    assert_eq!(received_directories(&mut scenario, observer), ["second"]);
    scenario.advance_to(scenario.now() + 2_000);
    assert_eq!(received_directories(&mut scenario, observer), [""; 0]);
    let saved = scenario.accounts.device(DeviceId(uuid::Uuid::from_u128(PHONE))).unwrap();
    assert_eq!(saved.project_directory.as_deref(), Some("second"));
}

#[test]
fn state_changes_cannot_use_the_query_slots_reserved_for_logins() {
    let scenario = DeviceScenario::new();
    let handle = scenario.accounts.accounts_handle();
    let change = || AccountQuery::Revoke(CredentialId(uuid::Uuid::new_v4()));
    while handle.submit_query(CoreId(0), 0, change(), SlotPool::General) {}
    assert!(handle.submit_query(
        CoreId(0),
        0,
        AccountQuery::Authenticate(SecretHash::from_secret(b"anybody")),
        SlotPool::General
    ));
}

#[test]
fn a_phone_named_as_target_receives_no_calls_or_leases() {
    let mut scenario = DeviceScenario::new();
    let (observer, _) = scenario.register_with_target_desktop(DESKTOP, OBSERVER, None);
    let (phone, _) = scenario.register_with_target_desktop(OBSERVER, PHONE, None);
    scenario.request_session_lease(phone);
    scenario.send(phone, &json!({"type": "rpc.request", "id": 1, "method": "m"}));
    assert_eq!(scenario.receive(phone)[0]["error"]["code"], -32010);
    assert_eq!(scenario.receive(observer), [Value::Null; 0]);
}

#[test]
fn a_large_frame_does_not_wait_for_a_larger_one() {
    let mut scenario = DeviceScenario::new();
    let (observer, _) = scenario.register_with_target_desktop(DESKTOP, OBSERVER, None);
    let (desktop, _) = scenario.register_with_target_desktop(DESKTOP, DESKTOP, None);
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    scenario.receive(observer);
    for (from, bytes) in [(desktop, 24 << 20), (phone, 300 << 10)] {
        let text = event_frame("any", json!("x".repeat(bytes))).to_string();
        scenario.machine.socket(from).unwrap().inbox.push_back(text.into_bytes());
    }
    let mut first = Vec::new();
    while first.is_empty() {
        scenario.step_without_database();
        first = std::mem::take(&mut scenario.machine.socket(observer).unwrap().received);
    }
    assert!(first.len() < 1 << 20, "{}", first.len());
}

#[test]
fn an_update_waits_if_its_header_would_overflow_the_queue() {
    const FRAME: usize = 100_000;
    let mut scenario = DeviceScenario::with_limits(|limits| limits.frame_bytes_max = FRAME);
    let (desktop, _) = scenario.register_with_target_desktop(DESKTOP, DESKTOP, None);
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    scenario.request_session_lease(phone);
    let authorization = scenario.receive(desktop).pop().unwrap()["payload"]["authorizationGeneration"].clone();
    scenario.receive(phone);
    scenario.machine.socket(phone).unwrap().window = 0;

    let payload = json!({"appSessionId": "s", "threadId": null, "authorizationGeneration": authorization,
                         "settlementEpoch": 0, "revision": 1, "snapshot": "x".repeat(90_000)});
    let update = event_frame("chat:timeline-updated", payload);
    let left = update.to_string().len() - authorization.to_string().len() - r#""authorizationGeneration":,"#.len();

    // Leave space for the update's text, but not for its WebSocket header.
    let capacity = FRAME + (64 << 10) - left;
    let filler = |bytes: usize| {
        event_frame("any", json!("x".repeat(bytes - event_frame("any", json!("")).to_string().len() - 10)))
    };
    scenario.send(desktop, &filler(capacity));
    assert_eq!(scenario.machine.socket(phone).unwrap().queued, capacity);

    scenario.send(desktop, &update);
    scenario.advance_to(scenario.now() + 2_000);
    let socket = scenario.machine.socket(phone).unwrap();
    assert!(!socket.is_closing());

    socket.window = usize::MAX;
    (0..2).for_each(|_| scenario.advance_to(scenario.now() + 1_000));
    assert_eq!(scenario.count_frames(phone), 2);
}

#[test]
fn a_deleted_device_is_removed_from_memory() {
    let mut scenario = DeviceScenario::new();
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    scenario.delete_device(PHONE);
    assert!(scenario.machine.socket(phone).unwrap().is_closing());
    let _unseen = scenario.machine.disconnect(phone);
    scenario.run_until_idle();
    assert_eq!(scenario.machine.protocol(0).owner.device_count(), 0);
}

#[test]
fn a_newer_update_replaces_the_queued_one_when_memory_is_short() {
    let mut scenario =
        DeviceScenario::with_limits(|limits| (limits.event_bytes, limits.waiting_bytes_max) = (100, 1_000));
    let (desktop, _) = scenario.register_with_target_desktop(DESKTOP, DESKTOP, None);
    let phones = [PHONE, OBSERVER].map(|phone| scenario.register_with_target_desktop(DESKTOP, phone, None).0);
    phones.iter().for_each(|phone| scenario.request_session_lease(*phone));
    let received = scenario.receive(desktop).pop().unwrap();
    phones.iter().for_each(|phone| drop(scenario.receive(*phone)));

    // Together these updates exceed `waiting_bytes_max`.
    for revision in 1..=3 {
        let payload = json!({"appSessionId": "s", "threadId": null, "settlementEpoch": 0, "revision": revision,
                             "authorizationGeneration": received["payload"]["authorizationGeneration"], "snapshot": "x".repeat(250)});
        scenario
            .machine
            .socket(desktop)
            .unwrap()
            .inbox
            .push_back(event_frame("chat:timeline-updated", payload).to_string().into());
    }
    scenario.run_until_idle();
    scenario.advance_to(scenario.now() + 1_000);

    for phone in phones {
        assert_eq!(scenario.receive(phone).pop().unwrap()["payload"]["revision"], 3);
    }
    assert_eq!(scenario.machine.protocol(0).shared.waiting_bytes.get(), 0);
}

/// Sends 16 updates of different threads to a phone that does not read, and returns the phone's connection.
fn flood_stalled_phone(scenario: &mut DeviceScenario) -> SimConn {
    let (desktop, _) = scenario.register_with_target_desktop(DESKTOP, DESKTOP, None);
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    scenario.request_session_lease(phone);
    let received = scenario.receive(desktop).pop().unwrap();
    scenario.machine.socket(phone).unwrap().window = 0;
    for thread in 0..16 {
        let payload = json!({"appSessionId": "s", "threadId": thread.to_string(), "settlementEpoch": 0, "revision": 1,
                             "authorizationGeneration": received["payload"]["authorizationGeneration"], "snapshot": "x".repeat(850)});
        scenario.send(desktop, &event_frame("chat:timeline-updated", payload));
    }
    phone
}

#[test]
fn one_account_cannot_fill_the_memory_for_queued_updates() {
    let mut scenario = DeviceScenario::with_limits(|limits| limits.waiting_bytes_max = 10_000);
    flood_stalled_phone(&mut scenario);
    let queued = scenario.machine.protocol(0).shared.waiting_bytes.get();
    assert!((7_000..=8_500).contains(&queued), "{queued}");
}

#[test]
fn updates_that_do_not_fit_in_memory_are_counted_as_dropped() {
    // The first size reaches the account's share of the memory, and the second reaches the phone's share.
    for event_bytes in [100_000, 2_000] {
        let mut scenario = DeviceScenario::with_limits(|limits| {
            limits.event_bytes = event_bytes;
            limits.waiting_bytes_max = 10_000;
        });
        let phone = flood_stalled_phone(&mut scenario);
        scenario.machine.socket(phone).unwrap().window = usize::MAX;
        (0..40).for_each(|_| scenario.advance_to(scenario.now() + 250));
        let frames = scenario.receive(phone);
        let delivered = frames.iter().filter(|frame| frame["eventType"] == "chat:timeline-updated").count() as u64;
        let dropped = scenario.machine.protocol(0).shared.metrics.sum(|core| core.device_updates_dropped.value());
        assert!(dropped > 0);
        assert_eq!(delivered + dropped, 16);
    }
}

#[test]
fn a_reply_after_the_call_timeout_is_ignored_before_the_next_sweep() {
    let mut scenario = DeviceScenario::with_limits(|limits| limits.call_time = std::time::Duration::from_secs(10));
    let (desktop, _) = scenario.register_with_target_desktop(DESKTOP, DESKTOP, None);
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    scenario.send(phone, &json!({"type": "rpc.request", "id": 1, "method": "m"}));
    let called_at = scenario.now();
    for (delay_ms, forwarded) in [(9_000, 1), (11_000, 0)] {
        scenario.advance_to(called_at + delay_ms);
        scenario.send(desktop, &json!({"type": "rpc.response", "id": 1, "final": false}));
        assert_eq!(scenario.receive(phone).len(), forwarded, "after {delay_ms} ms");
    }
}

#[test]
fn a_desktop_disconnect_fails_only_calls_that_have_not_timed_out() {
    let mut scenario = DeviceScenario::with_limits(|limits| limits.call_time = std::time::Duration::from_secs(10));
    let (desktop, _) = scenario.register_with_target_desktop(DESKTOP, DESKTOP, None);
    let (phone, _) = scenario.register_with_target_desktop(DESKTOP, PHONE, None);
    for id in [1, 2] {
        scenario.send(phone, &json!({"type": "rpc.request", "id": id, "method": "m"}));
        scenario.advance_to(scenario.now() + 6_000);
    }
    let _unseen = scenario.machine.disconnect(desktop);
    scenario.run_until_idle();
    let frames = scenario.receive(phone);
    let failed: Vec<_> =
        frames.iter().filter(|frame| frame["type"] == "rpc.response").map(|frame| &frame["id"]).collect();
    assert_eq!(failed, [2]);
}
