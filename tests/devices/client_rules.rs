//! Tests the reference client's watchdog, reconnect backoff, event queue and leases in virtual time.

use std::cell::Cell;
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::{
    Desktop, Device, EventQueue, FRAME_MAX, Link, PENDING_MAX, Phone, QueueOutcome, Snapshot, SocketAction, Update,
};

fn duration_from_ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Runs a device, and returns its actions with their times in milliseconds. A disconnect completes immediately.
fn run_device_until_ms(device: &mut impl Device, now: &mut Duration, until: u64) -> Vec<(u64, SocketAction)> {
    let mut wishes = Vec::new();
    while *now <= duration_from_ms(until) {
        while let Some(wish) = device.next_action(*now) {
            if wish == SocketAction::Drop {
                device.relay_link_mut().on_disconnected(*now);
            }
            wishes.push((u64::try_from(now.as_millis()).unwrap(), wish));
        }
        *now = device.next_deadline();
    }
    *now = duration_from_ms(until);
    wishes
}

fn connect_and_register(device: &mut impl Device, now: Duration, response: &Value) {
    assert_eq!(device.next_action(now), Some(SocketAction::Connect));
    device.relay_link_mut().on_connected(now);
    assert!(matches!(device.next_action(now), Some(SocketAction::Send(frame)) if frame.contains("\"register\"")));
    device.on_frame(now, response);
}

fn registered_frame() -> Value {
    json!({"type": "registered", "resumeToken": "token"})
}

/// Returns a desktop that registered at time 0.
fn registered_desktop() -> Desktop {
    let mut desktop = Desktop::new("d", || 1.0);
    connect_and_register(&mut desktop, Duration::ZERO, &registered_frame());
    desktop
}

/// Notifies the desktop of a lease that expires at `until` milliseconds. `None` ends the lease.
fn deliver_interest_update(desktop: &mut Desktop, session: &str, instance: &str, revision: u64, until: Option<u64>) {
    let payload = json!({
        "appSessionId": session, "active": until.is_some(), "expiresAt": until, "revision": revision,
        "authorizationGeneration": format!("{instance}-{revision}"), "relayInstanceId": instance,
    });
    let event = json!({"type": "event", "eventType": "chat:timeline-interest-updated", "payload": payload});
    desktop.on_frame(Duration::ZERO, &event);
}

fn queue_snapshot(
    desktop: &mut Desktop,
    now: Duration,
    session: &str,
    revision: u64,
    snapshot: &Value,
) -> QueueOutcome {
    let update = Update { session, thread: None, settlement_epoch: 0, revision };
    desktop.queue_snapshot(now, update, || snapshot.clone())
}

/// Returns the time and revision of each snapshot that was sent.
fn sent_revisions(wishes: &[(u64, SocketAction)]) -> Vec<(u64, u64)> {
    let revision = |(at, wish): &(u64, SocketAction)| {
        let SocketAction::Send(frame) = wish else { return None };
        let frame: Value = serde_json::from_str(frame).unwrap();
        Some((*at, frame["payload"]["revision"].as_u64()?))
    };
    wishes.iter().filter_map(revision).collect()
}

#[test]
fn a_link_is_dropped_at_the_first_heartbeat_after_45_s_of_silence() {
    let heartbeat = |at| (at, SocketAction::Send(json!({"type": "heartbeat"}).to_string()));
    let actions = run_device_until_ms(&mut registered_desktop(), &mut duration_from_ms(0), 60_000);
    assert_eq!(actions, [heartbeat(15_000), heartbeat(30_000), heartbeat(45_000), (60_000, SocketAction::Drop)]);
}

#[test]
fn a_phone_keeps_its_link_while_each_reply_takes_45_s() {
    let mut phone = Phone::new("p", "d", || 1.0);
    let mut now = Duration::ZERO;
    connect_and_register(&mut phone, now, &registered_frame());

    for until in [45_000, 90_000, 135_000] {
        run_device_until_ms(&mut phone, &mut now, until);
        assert!(phone.relay_link_mut().is_registered(), "at {until} ms");
        phone.on_frame(now, &json!({"type": "rpc.response"}));
    }
}

#[test]
fn reconnect_backoff_doubles_from_half_a_second_to_thirty() {
    let waits = |chance: fn() -> f64| {
        let mut link = Link::new("d", None, chance);
        let now = duration_from_ms(1_000_000);
        [(); 9].map(|()| {
            link.on_disconnected(now);
            u64::try_from((link.next_deadline() - now).as_millis()).unwrap()
        })
    };
    assert_eq!(waits(|| 1.0), [500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000, 30_000]);
    assert_eq!(waits(|| 0.0), [100; 9]);
}

#[test]
fn reconnect_backoff_resets_only_after_a_link_was_ready_for_30_s() {
    for (ready, wait) in [(29_999, 2000), (30_000, 500)] {
        let mut desktop = Desktop::new("d", || 1.0);
        desktop.relay_link_mut().on_disconnected(duration_from_ms(0));
        desktop.relay_link_mut().on_disconnected(duration_from_ms(0));
        connect_and_register(&mut desktop, duration_from_ms(1000), &registered_frame());
        desktop.relay_link_mut().on_disconnected(duration_from_ms(1000 + ready));
        assert_eq!(desktop.relay_link_mut().next_deadline(), duration_from_ms(1000 + ready + wait));
    }
}

#[test]
fn connecting_and_registering_each_time_out_after_10_s() {
    let mut desktop = Desktop::new("d", || 1.0);
    let mut now = duration_from_ms(0);
    assert_eq!(
        run_device_until_ms(&mut desktop, &mut now, 10_000),
        [(0, SocketAction::Connect), (10_000, SocketAction::Drop)]
    );
    assert_eq!(run_device_until_ms(&mut desktop, &mut now, 10_500), [(10_500, SocketAction::Connect)]);
    desktop.relay_link_mut().on_connected(duration_from_ms(12_000));
    let wishes = run_device_until_ms(&mut desktop, &mut duration_from_ms(12_000), 22_000);
    assert!(matches!(wishes[..], [(12_000, SocketAction::Send(_)), (22_000, SocketAction::Drop)]), "{wishes:?}");
}

#[test]
fn a_resume_token_is_reused_until_the_relay_rejects_it() {
    let mut desktop = registered_desktop();
    let mut now = duration_from_ms(0);
    let mut first_frame = |response: Value| {
        desktop.relay_link_mut().on_disconnected(now);
        now = desktop.next_deadline();
        assert_eq!(desktop.next_action(now), Some(SocketAction::Connect));
        desktop.relay_link_mut().on_connected(now);
        let Some(SocketAction::Send(frame)) = desktop.next_action(now) else { panic!("it registers") };
        desktop.on_frame(now, &response);
        serde_json::from_str::<Value>(&frame).unwrap()["resumeToken"].take()
    };
    assert_eq!(first_frame(json!({"type": "resumed"})), "token");
    assert_eq!(first_frame(json!({"type": "error", "code": "relayDraining"})), "token");
    assert_eq!(first_frame(json!({"type": "error", "code": "invalidResume"})), "token");
    assert_eq!(first_frame(json!({"type": "registered", "resumeToken": "next"})), Value::Null);
    assert_eq!(first_frame(json!({"type": "resumed"})), "next");
}

#[test]
fn two_clients_competing_for_one_device_back_off() {
    let mut clients = [(); 2].map(|()| Desktop::new("d", || 0.5));
    let mut registrations = 0;
    for now in (0..60_000).map(duration_from_ms) {
        for at in 0..2 {
            if clients[at].next_action(now) != Some(SocketAction::Connect) {
                continue;
            }
            clients[at].relay_link_mut().on_connected(now);
            clients[at].next_action(now);
            clients[at].on_frame(now, &registered_frame());
            registrations += 1;
            if clients[1 - at].relay_link_mut().is_registered() {
                clients[1 - at].relay_link_mut().on_disconnected(now);
            }
        }
    }
    assert!((5..20).contains(&registrations), "{registrations} in a minute");
}

#[test]
fn snapshots_are_coalesced_to_the_newest_revision_every_350_ms() {
    let mut desktop = registered_desktop();
    deliver_interest_update(&mut desktop, "s", "relay", 1, Some(60_000));
    let mut now = duration_from_ms(0);
    let mut wishes = run_device_until_ms(&mut desktop, &mut now, 0);
    for (at, revision) in [(50, 1), (130, 2), (210, 3), (290, 4), (450, 5), (600, 6), (900, 7)] {
        wishes.extend(run_device_until_ms(&mut desktop, &mut now, at));
        assert_eq!(queue_snapshot(&mut desktop, now, "s", revision, &json!(revision)), QueueOutcome::Waits);
    }
    wishes.extend(run_device_until_ms(&mut desktop, &mut now, 1400));
    assert_eq!(sent_revisions(&wishes), [(350, 4), (700, 6), (1050, 7)]);
}

#[test]
fn replies_are_sent_at_once_while_events_wait_for_the_send_interval() {
    let mut desktop = registered_desktop();
    let mut now = duration_from_ms(0);
    run_device_until_ms(&mut desktop, &mut now, 10);
    desktop.queue_event("x:y", &json!({}));
    for id in 0..3 {
        desktop.send_final_reply(&json!({"id": id, "route": "r"}), &Value::Null);
    }
    let wishes = run_device_until_ms(&mut desktop, &mut now, 350);
    let at: Vec<u64> = wishes.iter().map(|(at, _)| *at).collect();
    assert_eq!(at, [10, 10, 10, 350]);
}

#[test]
fn without_a_current_lease_an_event_is_refused_before_it_is_serialized() {
    let mut desktop = registered_desktop();
    let made = Cell::new(0);
    let show = |desktop: &mut Desktop, now| {
        let update = Update { session: " s:skills-agent", thread: None, settlement_epoch: 0, revision: 1 };
        desktop.queue_snapshot(duration_from_ms(now), update, || {
            made.set(made.get() + 1);
            json!(1)
        })
    };
    assert_eq!(show(&mut desktop, 0), QueueOutcome::Unwatched);
    deliver_interest_update(&mut desktop, "s", "relay", 2, Some(1000));
    assert_eq!(
        [show(&mut desktop, 1000), show(&mut desktop, 999)],
        [QueueOutcome::Unwatched, QueueOutcome::Waits],
        "a deadline"
    );
    deliver_interest_update(&mut desktop, "s", "relay", 1, None);
    assert_eq!(show(&mut desktop, 999), QueueOutcome::Ignored, "what is stale changes nothing");
    deliver_interest_update(&mut desktop, "other", "next relay", 1, Some(1000));
    assert_eq!(show(&mut desktop, 999), QueueOutcome::Unwatched, "another relay has forgotten everybody");
    assert_eq!(made.get(), 2);
}

#[test]
fn queued_snapshots_are_discarded_when_the_lease_ends() {
    let mut desktop = registered_desktop();
    let mut now = duration_from_ms(0);
    run_device_until_ms(&mut desktop, &mut now, 10);
    deliver_interest_update(&mut desktop, "s", "relay", 1, Some(60_000));
    queue_snapshot(&mut desktop, now, "s", 1, &json!(1));
    deliver_interest_update(&mut desktop, "s", "relay", 2, None);
    deliver_interest_update(&mut desktop, "s", "relay", 3, Some(60_000));
    assert_eq!(sent_revisions(&run_device_until_ms(&mut desktop, &mut now, 350)), []);
    assert_eq!(queue_snapshot(&mut desktop, now, "s", 1, &json!(1)), QueueOutcome::Waits);
}

/// Queues a snapshot whose frame is `bytes` long.
fn push_sized_snapshot(
    queue: &mut EventQueue,
    thread: usize,
    revision: u64,
    bytes: usize,
    filler: &str,
) -> QueueOutcome {
    let session = "s".to_owned();
    let thread = Some(thread.to_string());
    queue.push_snapshot(Snapshot { session, thread, version: (0, revision), at: 0 }, filler.repeat(bytes))
}

fn queued_frame_lengths(mut queue: EventQueue) -> Vec<usize> {
    std::iter::from_fn(|| queue.pop()).map(|frame| frame.len()).collect()
}

#[test]
fn a_snapshot_frame_above_32_mib_less_16_kib_is_dropped_and_the_next_one_can_still_pass() {
    let mut queue = EventQueue::default();
    assert_eq!(push_sized_snapshot(&mut queue, 1, 1, FRAME_MAX + 1, "x"), QueueOutcome::Dropped);
    assert_eq!(push_sized_snapshot(&mut queue, 1, 2, FRAME_MAX, "x"), QueueOutcome::Waits);
    assert_eq!(queued_frame_lengths(queue), [FRAME_MAX]);
}

#[test]
fn a_non_snapshot_event_that_overflows_the_queue_ends_the_connection() {
    let mut desktop = registered_desktop();
    let mut now = duration_from_ms(0);
    run_device_until_ms(&mut desktop, &mut now, 10);
    for _ in 0..64 {
        assert_eq!(desktop.queue_event("x:y", &json!({})), QueueOutcome::Waits);
    }
    assert_eq!(desktop.queue_event("x:y", &json!({})), QueueOutcome::Closed);
    assert_eq!(
        run_device_until_ms(&mut desktop, &mut now, 510),
        [(10, SocketAction::Drop), (510, SocketAction::Connect)]
    );
    assert_eq!(EventQueue::default().push("x".repeat(PENDING_MAX + 1)), QueueOutcome::Closed);
}

#[test]
fn an_overflowing_ordered_event_or_conflicting_snapshots_close_the_queue() {
    let mut queue = EventQueue::default();
    assert_eq!(queue.push("x".repeat(PENDING_MAX)), QueueOutcome::Waits);
    assert_eq!(push_sized_snapshot(&mut queue, 1, 1, 1, "x"), QueueOutcome::Closed);
    let mut queue = EventQueue::default();
    assert_eq!(
        [push_sized_snapshot(&mut queue, 1, 1, 1, "x"), push_sized_snapshot(&mut queue, 1, 1, 1, "y")],
        [QueueOutcome::Waits, QueueOutcome::Closed]
    );
    assert_eq!(
        [queue.push(String::new()), push_sized_snapshot(&mut queue, 2, 1, 1, "x")],
        [QueueOutcome::Closed, QueueOutcome::Closed]
    );
    assert_eq!(queue.pop(), None, "cleared, and closed");
}

#[test]
fn the_queue_drops_the_oldest_snapshot_above_64_threads_or_4_mib() {
    let mut queue = EventQueue::default();
    for thread in 1..=66 {
        assert_eq!(push_sized_snapshot(&mut queue, thread, 1, thread, "x"), QueueOutcome::Waits);
    }
    assert_eq!(
        [push_sized_snapshot(&mut queue, 9, 0, 1, "y"), push_sized_snapshot(&mut queue, 9, 1, 9, "x")],
        [QueueOutcome::Ignored, QueueOutcome::Ignored]
    );
    assert_eq!(push_sized_snapshot(&mut queue, 4, 2, 400, "x"), QueueOutcome::Waits);
    assert_eq!(queued_frame_lengths(queue), [vec![3, 400], (5..=66).collect()].concat(), "a newer one keeps the place");
    let mut queue = EventQueue::default();
    let part = PENDING_MAX / 2;
    assert_eq!(queue.push("x".repeat(part)), QueueOutcome::Waits);
    for (thread, bytes) in [(1, part), (2, part - 1), (3, 1)] {
        assert_eq!(push_sized_snapshot(&mut queue, thread, 1, bytes, "x"), QueueOutcome::Waits);
    }
    assert_eq!(queued_frame_lengths(queue), [part, part - 1, 1]);
}

#[test]
fn one_snapshot_above_4_mib_is_queued_in_a_dedicated_slot() {
    let mut queue = EventQueue::default();
    let oversized = PENDING_MAX + 1;
    for (thread, bytes) in [(1, PENDING_MAX), (2, oversized), (3, oversized + 1)] {
        assert_eq!(push_sized_snapshot(&mut queue, thread, 1, bytes, "x"), QueueOutcome::Waits);
    }
    assert_eq!(queued_frame_lengths(queue), [PENDING_MAX, oversized + 1]);
}

#[test]
fn a_phone_renews_its_lease_every_20_s_and_requests_it_again_after_a_reconnect() {
    let mut phone = Phone::new("p", "d", || 0.0);
    phone.watch_session(Some("s"));
    connect_and_register(&mut phone, duration_from_ms(0), &registered_frame());
    let renewals = |wishes: &[(u64, SocketAction)]| -> Vec<u64> {
        let renewal =
            |wish: &SocketAction| matches!(wish, SocketAction::Send(frame) if frame.contains("\"active\":true"));
        wishes.iter().filter(|(_, wish)| renewal(wish)).map(|(at, _)| *at).collect()
    };
    let mut now = duration_from_ms(0);
    let mut wishes = Vec::new();
    for until in [15_000, 30_000, 45_000] {
        wishes.extend(run_device_until_ms(&mut phone, &mut now, until));
        phone.on_frame(now, &json!({"type": "pong"}));
    }
    assert_eq!(renewals(&wishes), [0, 20_000, 40_000]);
    phone.relay_link_mut().on_disconnected(duration_from_ms(45_000));
    connect_and_register(&mut phone, duration_from_ms(45_100), &json!({"type": "resumed"}));
    assert_eq!(renewals(&run_device_until_ms(&mut phone, &mut duration_from_ms(45_100), 50_000)), [45_100]);
    phone.watch_session(None);
    let wishes = run_device_until_ms(&mut phone, &mut duration_from_ms(50_000), 59_000);
    assert!(
        matches!(&wishes[..], [(_, SocketAction::Send(frame))] if frame.contains("\"active\":false")),
        "{wishes:?}"
    );
}
