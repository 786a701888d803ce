//! The handbook's rules for desktops and phones, in virtual time: watchdog, waits, event queue, leases.

use std::cell::Cell;
use std::time::Duration;

use serde_json::{Value, json};

use crate::client::{Desktop, Device, EventQueue, FRAME_MAX, Link, PENDING_MAX, Phone, Queued, Snapshot, Update, Wish};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Runs a device up to a time, and answers what it wished for and when, in ms. What it drops is lost at once.
fn run(device: &mut impl Device, now: &mut Duration, until: u64) -> Vec<(u64, Wish)> {
    let mut wishes = Vec::new();
    while *now <= ms(until) {
        while let Some(wish) = device.step(*now) {
            if wish == Wish::Drop {
                device.link().lost(*now);
            }
            wishes.push((u64::try_from(now.as_millis()).unwrap(), wish));
        }
        *now = device.due();
    }
    *now = ms(until);
    wishes
}

/// Connects and registers a device at this time.
fn register(device: &mut impl Device, now: Duration, answer: &Value) {
    assert_eq!(device.step(now), Some(Wish::Connect));
    device.link().opened(now);
    assert!(matches!(device.step(now), Some(Wish::Send(frame)) if frame.contains("\"register\"")));
    device.heard(now, answer);
}

fn registered() -> Value {
    json!({"type": "registered", "resumeToken": "token"})
}

/// A desktop that is registered at the time 0.
fn desktop() -> Desktop {
    let mut desktop = Desktop::new("d", || 1.0);
    register(&mut desktop, Duration::ZERO, &registered());
    desktop
}

/// The relay tells who is watched, until a time in ms.
fn tell(desktop: &mut Desktop, session: &str, instance: &str, revision: u64, until: Option<u64>) {
    let payload = json!({
        "appSessionId": session, "active": until.is_some(), "expiresAt": until, "revision": revision,
        "authorizationGeneration": format!("{instance}-{revision}"), "relayInstanceId": instance,
    });
    let event = json!({"type": "event", "eventType": "chat:timeline-interest-updated", "payload": payload});
    desktop.heard(Duration::ZERO, &event);
}

fn show(desktop: &mut Desktop, now: Duration, session: &str, revision: u64, snapshot: &Value) -> Queued {
    let update = Update { session, thread: None, settlement_epoch: 0, revision };
    desktop.show(now, update, || snapshot.clone())
}

/// When which revisions left.
fn revisions(wishes: &[(u64, Wish)]) -> Vec<(u64, u64)> {
    let revision = |(at, wish): &(u64, Wish)| {
        let Wish::Send(frame) = wish else { return None };
        let frame: Value = serde_json::from_str(frame).unwrap();
        Some((*at, frame["payload"]["revision"].as_u64()?))
    };
    wishes.iter().filter_map(revision).collect()
}

#[test]
fn a_link_is_dropped_if_no_byte_follows_a_heartbeat_within_10_s() {
    let mut desktop = desktop();
    let heartbeat = || Wish::Send(json!({"type": "heartbeat"}).to_string());
    let wishes = run(&mut desktop, &mut ms(0), 25_000);
    assert_eq!(wishes, [(15_000, heartbeat()), (25_000, Wish::Drop)]);
    // Any input counts, also a ping or part of a frame.
    let mut desktop = self::desktop();
    run(&mut desktop, &mut ms(0), 24_999);
    desktop.heard(ms(24_999), &Value::Null);
    assert_eq!(run(&mut desktop, &mut ms(24_999), 40_000), [(30_000, heartbeat()), (40_000, Wish::Drop)]);
}

#[test]
fn reconnect_backoff_doubles_from_half_a_second_to_thirty() {
    let waits = |chance: fn() -> f64| {
        let mut link = Link::new("d", None, chance);
        let now = ms(1_000_000);
        [(); 9].map(|()| {
            link.lost(now);
            u64::try_from((link.due() - now).as_millis()).unwrap()
        })
    };
    assert_eq!(waits(|| 1.0), [500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000, 30_000]);
    assert_eq!(waits(|| 0.0), [100; 9]);
}

#[test]
fn reconnect_backoff_begins_anew_only_after_a_link_was_ready_for_30_s() {
    for (ready, wait) in [(29_999, 2000), (30_000, 500)] {
        let mut desktop = Desktop::new("d", || 1.0);
        desktop.link().lost(ms(0));
        desktop.link().lost(ms(0));
        register(&mut desktop, ms(1000), &registered());
        desktop.link().lost(ms(1000 + ready));
        assert_eq!(desktop.link().due(), ms(1000 + ready + wait));
    }
}

#[test]
fn connecting_and_registering_have_ten_seconds_each() {
    let mut desktop = Desktop::new("d", || 1.0);
    let mut now = ms(0);
    assert_eq!(run(&mut desktop, &mut now, 10_000), [(0, Wish::Connect), (10_000, Wish::Drop)]);
    assert_eq!(run(&mut desktop, &mut now, 10_500), [(10_500, Wish::Connect)]);
    desktop.link().opened(ms(12_000));
    let wishes = run(&mut desktop, &mut ms(12_000), 22_000);
    assert!(matches!(wishes[..], [(12_000, Wish::Send(_)), (22_000, Wish::Drop)]), "{wishes:?}");
}

#[test]
fn a_resume_token_is_used_until_the_relay_does_not_know_it() {
    let mut desktop = desktop();
    let mut now = ms(0);
    let mut first_frame = |answer: Value| {
        desktop.link().lost(now);
        now = desktop.due();
        assert_eq!(desktop.step(now), Some(Wish::Connect));
        desktop.link().opened(now);
        let Some(Wish::Send(frame)) = desktop.step(now) else { panic!("it registers") };
        desktop.heard(now, &answer);
        serde_json::from_str::<Value>(&frame).unwrap()["resumeToken"].take()
    };
    assert_eq!(first_frame(json!({"type": "resumed"})), "token");
    assert_eq!(first_frame(json!({"type": "error", "code": "relayDraining"})), "token");
    assert_eq!(first_frame(json!({"type": "error", "code": "invalidResume"})), "token");
    assert_eq!(first_frame(json!({"type": "registered", "resumeToken": "next"})), Value::Null);
    assert_eq!(first_frame(json!({"type": "resumed"})), "next");
}

#[test]
fn two_clients_that_fight_for_one_device_settle() {
    let mut clients = [(); 2].map(|()| Desktop::new("d", || 0.5));
    let mut registrations = 0;
    for now in (0..60_000).map(ms) {
        for at in 0..2 {
            if clients[at].step(now) != Some(Wish::Connect) {
                continue;
            }
            clients[at].link().opened(now);
            clients[at].step(now);
            clients[at].heard(now, &registered());
            registrations += 1;
            if clients[1 - at].link().is_ready() {
                clients[1 - at].link().lost(now);
            }
        }
    }
    assert!((5..20).contains(&registrations), "{registrations} in a minute");
}

#[test]
fn of_seven_revisions_three_leave_one_per_350_ms() {
    let mut desktop = desktop();
    tell(&mut desktop, "s", "relay", 1, Some(60_000));
    let mut now = ms(0);
    let mut wishes = run(&mut desktop, &mut now, 0);
    for (at, revision) in [(50, 1), (130, 2), (210, 3), (290, 4), (450, 5), (600, 6), (900, 7)] {
        wishes.extend(run(&mut desktop, &mut now, at));
        assert_eq!(show(&mut desktop, now, "s", revision, &json!(revision)), Queued::Waits);
    }
    wishes.extend(run(&mut desktop, &mut now, 1400));
    assert_eq!(revisions(&wishes), [(350, 4), (700, 6), (1050, 7)]);
}

#[test]
fn control_messages_do_not_wait_for_the_tick() {
    let mut desktop = desktop();
    let mut now = ms(0);
    run(&mut desktop, &mut now, 10);
    desktop.tell("x:y", &json!({}));
    for id in 0..3 {
        desktop.answer(&json!({"id": id, "route": "r"}), &Value::Null);
    }
    let wishes = run(&mut desktop, &mut now, 350);
    let at: Vec<u64> = wishes.iter().map(|(at, _)| *at).collect();
    assert_eq!(at, [10, 10, 10, 350]);
}

#[test]
fn without_a_current_lease_an_event_is_refused_before_it_is_serialized() {
    let mut desktop = desktop();
    let made = Cell::new(0);
    let show = |desktop: &mut Desktop, now| {
        let update = Update { session: " s:skills-agent", thread: None, settlement_epoch: 0, revision: 1 };
        desktop.show(ms(now), update, || {
            made.set(made.get() + 1);
            json!(1)
        })
    };
    assert_eq!(show(&mut desktop, 0), Queued::Unwatched);
    tell(&mut desktop, "s", "relay", 2, Some(1000));
    assert_eq!([show(&mut desktop, 1000), show(&mut desktop, 999)], [Queued::Unwatched, Queued::Waits], "a deadline");
    tell(&mut desktop, "s", "relay", 1, None);
    assert_eq!(show(&mut desktop, 999), Queued::Ignored, "what is stale changes nothing");
    tell(&mut desktop, "other", "next relay", 1, Some(1000));
    assert_eq!(show(&mut desktop, 999), Queued::Unwatched, "another relay has forgotten everybody");
    assert_eq!(made.get(), 2);
}

#[test]
fn what_waits_goes_with_the_lease() {
    let mut desktop = desktop();
    let mut now = ms(0);
    run(&mut desktop, &mut now, 10);
    tell(&mut desktop, "s", "relay", 1, Some(60_000));
    show(&mut desktop, now, "s", 1, &json!(1));
    tell(&mut desktop, "s", "relay", 2, None);
    tell(&mut desktop, "s", "relay", 3, Some(60_000));
    assert_eq!(revisions(&run(&mut desktop, &mut now, 350)), []);
    assert_eq!(show(&mut desktop, now, "s", 1, &json!(1)), Queued::Waits);
}

/// Queues a snapshot whose frame has so many bytes.
fn push(queue: &mut EventQueue, thread: usize, revision: u64, bytes: usize, filler: &str) -> Queued {
    let (session, thread) = ("s".to_owned(), Some(thread.to_string()));
    queue.push_snapshot(Snapshot { session, thread, version: (0, revision), at: 0 }, filler.repeat(bytes))
}

fn lengths(mut queue: EventQueue) -> Vec<usize> {
    std::iter::from_fn(|| queue.pop()).map(|frame| frame.len()).collect()
}

#[test]
fn a_snapshot_frame_above_32_mib_less_16_kib_is_dropped_and_the_next_one_can_still_pass() {
    let mut queue = EventQueue::default();
    assert_eq!(push(&mut queue, 1, 1, FRAME_MAX + 1, "x"), Queued::Dropped);
    assert_eq!(push(&mut queue, 1, 2, FRAME_MAX, "x"), Queued::Waits);
    assert_eq!(lengths(queue), [FRAME_MAX]);
}

#[test]
fn another_event_that_finds_no_room_ends_the_connection() {
    let mut desktop = desktop();
    let mut now = ms(0);
    run(&mut desktop, &mut now, 10);
    for _ in 0..64 {
        assert_eq!(desktop.tell("x:y", &json!({})), Queued::Waits);
    }
    assert_eq!(desktop.tell("x:y", &json!({})), Queued::Closed);
    assert_eq!(run(&mut desktop, &mut now, 510), [(10, Wish::Drop), (510, Wish::Connect)]);
    assert_eq!(EventQueue::default().push("x".repeat(PENDING_MAX + 1)), Queued::Closed);
}

#[test]
fn an_ordered_timeline_event_without_room_and_two_snapshots_with_one_revision_close_the_queue() {
    let mut queue = EventQueue::default();
    assert_eq!(queue.push("x".repeat(PENDING_MAX)), Queued::Waits);
    assert_eq!(push(&mut queue, 1, 1, 1, "x"), Queued::Closed);
    let mut queue = EventQueue::default();
    assert_eq!([push(&mut queue, 1, 1, 1, "x"), push(&mut queue, 1, 1, 1, "y")], [Queued::Waits, Queued::Closed]);
    assert_eq!([queue.push(String::new()), push(&mut queue, 2, 1, 1, "x")], [Queued::Closed, Queued::Closed]);
    assert_eq!(queue.pop(), None, "cleared, and closed");
}

#[test]
fn the_queue_has_64_keys_and_4_mib_and_drops_the_oldest_snapshot_for_more() {
    let mut queue = EventQueue::default();
    for thread in 1..=66 {
        assert_eq!(push(&mut queue, thread, 1, thread, "x"), Queued::Waits);
    }
    assert_eq!([push(&mut queue, 9, 0, 1, "y"), push(&mut queue, 9, 1, 9, "x")], [Queued::Ignored, Queued::Ignored]);
    assert_eq!(push(&mut queue, 4, 2, 400, "x"), Queued::Waits);
    assert_eq!(lengths(queue), [vec![3, 400], (5..=66).collect()].concat(), "a newer one keeps the place");
    let mut queue = EventQueue::default();
    let part = PENDING_MAX / 2;
    assert_eq!(queue.push("x".repeat(part)), Queued::Waits);
    for (thread, bytes) in [(1, part), (2, part - 1), (3, 1)] {
        assert_eq!(push(&mut queue, thread, 1, bytes, "x"), Queued::Waits);
    }
    assert_eq!(lengths(queue), [part, part - 1, 1]);
}

#[test]
fn one_snapshot_above_4_mib_waits_in_a_slot_of_its_own() {
    let mut queue = EventQueue::default();
    let oversized = PENDING_MAX + 1;
    for (thread, bytes) in [(1, PENDING_MAX), (2, oversized), (3, oversized + 1)] {
        assert_eq!(push(&mut queue, thread, 1, bytes, "x"), Queued::Waits);
    }
    assert_eq!(lengths(queue), [PENDING_MAX, oversized + 1]);
}

#[test]
fn a_phone_renews_its_lease_every_20_s_and_takes_it_again_on_a_new_connection() {
    let mut phone = Phone::new("p", "d", || 0.0);
    phone.watch(Some("s"));
    register(&mut phone, ms(0), &registered());
    let renewals = |wishes: &[(u64, Wish)]| -> Vec<u64> {
        let renewal = |wish: &Wish| matches!(wish, Wish::Send(frame) if frame.contains("\"active\":true"));
        wishes.iter().filter(|(_, wish)| renewal(wish)).map(|(at, _)| *at).collect()
    };
    let (mut now, mut wishes) = (ms(0), Vec::new());
    for until in [15_000, 30_000, 45_000] {
        wishes.extend(run(&mut phone, &mut now, until));
        phone.heard(now, &json!({"type": "pong"}));
    }
    assert_eq!(renewals(&wishes), [0, 20_000, 40_000]);
    phone.link().lost(ms(45_000));
    register(&mut phone, ms(45_100), &json!({"type": "resumed"}));
    assert_eq!(renewals(&run(&mut phone, &mut ms(45_100), 50_000)), [45_100]);
    phone.watch(None);
    let wishes = run(&mut phone, &mut ms(50_000), 59_000);
    assert!(matches!(&wishes[..], [(_, Wish::Send(frame))] if frame.contains("\"active\":false")), "{wishes:?}");
}
