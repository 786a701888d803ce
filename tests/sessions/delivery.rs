//! Tracked delivery: acks, nacks, retries and dead letters (contract §5).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::client::{Server, Stream, Told, ack, event, lines, nack, on_cores, task, task_with, with};

/// Two attempts, soon after one another.
fn hasty() -> Value {
    task_with(json!({"max_attempts": 2, "ack_timeout_ms": 30, "backoff_ms": 10}))
}

/// Attempts without end, soon after one another.
fn stubborn() -> Value {
    task_with(json!({"max_attempts": 100, "ack_timeout_ms": 20, "backoff_ms": 5, "backoff_multiplier": 1}))
}

/// The next attempt follows a nack at once.
fn eager() -> Value {
    task_with(json!({"backoff_ms": 0}))
}

/// A session with a stream that has subscribed to tasks, tracked.
#[track_caller]
fn tracked(server: &Server) -> (Stream, String) {
    let mut stream = Stream::first(server, "s");
    let id = server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    (stream, id)
}

/// Posts an event to the session, which its stream tells.
#[track_caller]
fn deliver(server: &Server, stream: &mut Stream, event: &Value) -> Value {
    server.accept("s", from_ref(event));
    let told = stream.event("task.submitted");
    assert_eq!((&told["id"], &told["delivery"]["mode"]), (&event["id"], &json!("at_least_once")));
    told
}

/// The next message is the dead letter of that event.
#[track_caller]
fn dead_letter(stream: &mut Stream, of: &Value, attempts: u32, code: &str) -> Value {
    let letter = stream.event("event.dead_lettered");
    let payload = &letter["payload"];
    assert_eq!((&payload["original_event_id"], &payload["attempts"]), (&of["id"], &json!(attempts)), "{letter}");
    assert_eq!(payload["last_error"]["code"], code, "{letter}");
    assert_eq!((&payload["error"], &payload["original_event"]), (&payload["last_error"], of));
    payload.clone()
}

/// Nothing is pending of that event: to refuse it for good makes no dead letter.
#[track_caller]
fn expect_settled(server: &Server, stream: &mut Stream, event: &Value) {
    let mark = task();
    server.accept("s", &[nack(event, true), nack(event, false), mark.clone()]);
    stream.expect(&[mark]);
}

#[test]
fn an_event_is_sent_again_until_it_is_given_up() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, subscription) = tracked(&server);
        let event = hasty();
        let first = deliver(&server, &mut stream, &event);
        let second = stream.redelivery(&event, 2);
        assert_eq!(second["delivery"]["sequence"], first["delivery"]["sequence"]);
        let letter = dead_letter(&mut stream, &event, 2, "session_timeout");
        assert_eq!((&letter["subscription_id"], &letter["target"]), (&json!(subscription), &json!("agent:tester")));
        assert!(letter["last_attempt_at"].is_string());
    });
}

#[test]
fn after_the_202_of_an_ack_no_attempt_starts() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = tracked(&server);
        let event = stubborn();
        deliver(&server, &mut stream, &event);
        stream.redelivery(&event, 2);
        server.accept("s", &[ack(&event)]);
        // An event with the same times comes back often enough to show that the first does not.
        let [mark, witness] = [task(), stubborn()];
        server.accept("s", &[mark.clone(), witness.clone()]);
        let mut heard = Vec::new();
        while heard.iter().filter(|id| **id == witness["id"]).count() < 4 {
            let Told::Event { data, .. } = stream.told() else { panic!("an event") };
            let event: Value = serde_json::from_str(&data).unwrap();
            heard.push(event["id"].clone());
        }
        let settled = heard.iter().position(|id| *id == mark["id"]).expect("posted before the witness");
        assert!(!heard[settled..].contains(&event["id"]), "{heard:?}");
    });
}

#[test]
fn an_ack_of_an_earlier_attempt_settles_and_further_acks_change_nothing() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let event = eager();
    deliver(&server, &mut stream, &event);
    server.accept("s", &[nack(&event, true)]);
    stream.redelivery(&event, 2);
    server.accept("s", &std::array::from_fn::<Value, 10, _>(|_| ack(&event)));
    server.accept("s", &[ack(&task())]);
    expect_settled(&server, &mut stream, &event);
}

#[test]
fn an_ack_names_its_event_by_payload_or_by_cause() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let sent = eager();
    deliver(&server, &mut stream, &sent);
    let nameless = event("event.acknowledged", json!({"cursor": "x"}));
    let outcome = server.outcome("s", lines(&[nameless.clone(), event("event.rejected", json!({}))]));
    let codes = [0, 1].map(|n: usize| outcome["errors"][n]["error"]["code"].clone());
    assert_eq!(codes, ["protocol_error", "protocol_error"], "{outcome}");
    server.accept("s", &[with(nameless, "causation_id", sent["id"].clone())]);
    expect_settled(&server, &mut stream, &sent);
}

#[test]
fn an_ack_settles_only_for_its_own_session() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = tracked(&server);
        let event = hasty();
        deliver(&server, &mut stream, &event);
        server.open("other");
        server.accept("other", &[ack(&event)]);
        stream.redelivery(&event, 2);
        dead_letter(&mut stream, &event, 2, "session_timeout");
    });
}

#[test]
fn a_nack_brings_the_next_attempt_and_the_last_one_its_error() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let event = task_with(json!({"max_attempts": 2, "backoff_ms": 20}));
    deliver(&server, &mut stream, &event);
    server.accept("s", &[nack(&event, true), nack(&event, true)]);
    stream.redelivery(&event, 2);
    server.accept("s", &[nack(&event, true)]);
    let letter = dead_letter(&mut stream, &event, 2, "internal_error");
    assert_eq!(letter["last_error"]["message"], "no room");
}

#[test]
fn a_final_nack_gives_up_at_once() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let refused = task();
    deliver(&server, &mut stream, &refused);
    server.accept("s", &[nack(&refused, false)]);
    dead_letter(&mut stream, &refused, 1, "internal_error");
    let told = task();
    deliver(&server, &mut stream, &told);
    let posted =
        event("event.dead_lettered", json!({"original_event_id": told["id"], "error": {"code": "session_error"}}));
    server.accept("s", from_ref(&posted));
    let mut letters = [stream.event("event.dead_lettered"), stream.event("event.dead_lettered")];
    letters.sort_by_key(|letter| letter["id"] != posted["id"]);
    assert_eq!(
        letters.map(|letter| letter["payload"]["original_event_id"].clone()),
        [told["id"].clone(), told["id"].clone()]
    );
}

#[test]
fn a_posted_redelivery_counts_as_a_nack() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let sent = eager();
    deliver(&server, &mut stream, &sent);
    let posted = event("event.redelivered", json!({"original_event_id": sent["id"], "attempt": 2}));
    server.accept("s", from_ref(&posted));
    stream.expect(&[posted]);
    stream.redelivery(&sent, 2);
}

#[test]
fn one_events_retries_hold_up_no_other() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let bad = task_with(json!({"max_attempts": 2, "backoff_ms": 1000}));
    let good: [Value; 50] = std::array::from_fn(|_| task());
    deliver(&server, &mut stream, &bad);
    server.accept("s", &[nack(&bad, true)]);
    server.accept("s", &good);
    stream.expect(&good);
    stream.redelivery(&bad, 2);
}

#[test]
fn what_expires_is_a_dead_letter_and_what_has_expired_is_not_delivered() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let past = with(task(), "expires_at", "2020-01-01T00:00:00Z");
    server.accept("s", from_ref(&past));
    let letter = dead_letter(&mut stream, &past, 0, "session_error");
    assert_eq!((&letter["last_error"]["message"], &letter["last_attempt_at"]), (&json!("expired"), &Value::Null));
}

#[test]
fn with_its_subscription_a_delivery_ends() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, subscription) = tracked(&server);
        let event_sent = task();
        deliver(&server, &mut stream, &event_sent);
        server.accept("s", &[event("subscription.cancelled", json!({"subscription_id": subscription}))]);
        dead_letter(&mut stream, &event_sent, 1, "session_closed");
        let mut watcher = Stream::first(&server, "watcher");
        server.subscribe("watcher", &mut watcher, json!({"types": ["event.dead_lettered"]}));
        server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
        let last = task();
        deliver(&server, &mut stream, &last);
        server.accept("s", &[event("session.closed", json!({}))]);
        dead_letter(&mut watcher, &last, 1, "session_closed");
    });
}

#[test]
fn a_stream_that_attaches_gets_what_is_pending_first() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = tracked(&server);
        let sent = [task(), task()];
        deliver(&server, &mut stream, &sent[0]);
        drop(stream);
        // The relay may not have noticed yet that nobody listens: the second is sent into the void, or waits.
        server.accept("s", &sent[1..]);
        let mut next = Stream::open(&server, "s");
        assert!(matches!(next.told(), Told::Place(_)));
        next.copy("session.ready");
        next.redelivery(&sent[0], 1);
        let Told::Event { data, placed: false } = next.told() else { panic!("an event out of order") };
        if data.contains("event.redelivered") {
            assert_eq!(next.copy("task.submitted")["id"], sent[1]["id"]);
        } else {
            assert!(data.contains(sent[1]["id"].as_str().unwrap()));
        }
        let live = task();
        server.accept("s", from_ref(&live));
        next.expect(&[live]);
    });
}

#[test]
fn a_dead_letter_notice_is_tracked_and_its_own_death_creates_no_notice() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let mut other = Stream::first(&server, "other");
    server.subscribe("other", &mut other, json!({"types": ["*.dead_lettered"], "delivery_mode": "at_least_once"}));
    let event = hasty();
    deliver(&server, &mut stream, &event);
    stream.redelivery(&event, 2);
    dead_letter(&mut stream, &event, 2, "session_timeout");
    let heard = other.event("event.dead_lettered");
    assert_eq!(heard["delivery"]["mode"], "at_least_once");
    assert_eq!(server.stat("pending"), 1);
    server.accept("other", &[nack(&heard, false)]);
    crate::support::wait_until("both dead letters are stored", || server.stat("deadLettered") == 2);
    let mark = task();
    server.accept("other", from_ref(&mark));
    other.expect(&[mark]);
}

#[test]
fn what_was_promised_survives_a_crash() {
    let mut server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let sent = [task(), task(), task()];
    server.accept("s", &sent);
    stream.expect(&sent);
    server.accept("s", &[ack(&sent[1])]);
    server.crash();
    let mut again = Stream::open(&server, "s");
    let mut heard = Vec::new();
    let mark = event("tool.call.started", json!({}));
    server.accept("s", from_ref(&mark));
    while heard.last() != Some(&mark["id"]) {
        if let Told::Event { data, .. } = again.told() {
            heard.push(serde_json::from_str::<Value>(&data).unwrap()["id"].clone());
        }
    }
    let count = |event: &Value| heard.iter().filter(|id| **id == event["id"]).count();
    assert_eq!(sent.each_ref().map(count), [1, 0, 1], "{heard:?}");
}

#[test]
fn what_is_pending_expires_in_its_time() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let soon = std::time::SystemTime::now() + std::time::Duration::from_millis(700);
    let event = with(task(), "expires_at", humantime::format_rfc3339_millis(soon).to_string());
    deliver(&server, &mut stream, &event);
    let letter = dead_letter(&mut stream, &event, 1, "session_error");
    assert_eq!(letter["last_error"]["message"], "expired");
}

#[test]
fn an_ack_in_the_same_body_settles() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = tracked(&server);
        let event = eager();
        server.accept("s", &[event.clone(), ack(&event)]);
        stream.expect(from_ref(&event));
        expect_settled(&server, &mut stream, &event);
    });
}

#[test]
fn the_strongest_mode_counts_and_one_ack_settles_for_all() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    for mode in ["best_effort", "at_least_once", "replayable", "best_effort"] {
        server.subscribe("s", &mut stream, json!({"source": "agent:tester", "delivery_mode": mode}));
    }
    let event = task();
    server.accept("s", from_ref(&event));
    assert_eq!(stream.event("task.submitted")["delivery"]["mode"], "replayable");
    let pending = || server.get("/aep/api/stats").json()["pending"].clone();
    assert_eq!(pending(), 3);
    server.accept("s", &[ack(&event)]);
    assert_eq!(pending(), 0);
}

#[test]
fn both_clients_of_a_session_hear_every_attempt() {
    let server = Server::plain();
    let (mut first, _) = tracked(&server);
    let event = eager();
    deliver(&server, &mut first, &event);
    let mut second = Stream::join(&server, "s");
    second.redelivery(&event, 1);
    server.accept("s", &[nack(&event, true)]);
    first.redelivery(&event, 2);
    second.redelivery(&event, 2);
    server.accept("s", &[nack(&event, false)]);
    for stream in [&mut first, &mut second] {
        dead_letter(stream, &event, 2, "internal_error");
    }
}

#[test]
fn neither_a_reconnect_nor_a_restart_skips_the_backoff() {
    let mut server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let sent = task_with(json!({"backoff_ms": 600_000, "max_backoff_ms": 600_000}));
    deliver(&server, &mut stream, &sent);
    for round in 0..3 {
        server.accept("s", &[nack(&sent, true)]);
        if round == 2 {
            server.crash();
        }
        stream = Stream::join(&server, "s");
        let mark = event("tool.call.started", json!({}));
        server.accept("s", from_ref(&mark));
        stream.expect(&[mark]);
    }
    assert_eq!(server.get("/aep/api/pending").json()["records"][0]["attempts"], 1);
}

#[test]
fn resuming_from_the_id_of_an_unlogged_event_sends_only_pending_and_new_events() {
    let server = Server::plain();
    let _first = tracked(&server);
    let [done, pending, done_later, new] = [(); 4].map(|()| task());
    server.accept("s", &[done.clone(), ack(&done), pending.clone()]);
    let mut second = Stream::open(&server, "s");
    let unlogged = ["session.ready", "event.redelivered"].map(|kind| second.skip_to(kind));
    server.accept("s", &[done_later.clone(), ack(&done_later), new.clone()]);
    for last in unlogged {
        let mut resumed = Stream::resume(&server, "s", last["id"].as_str().unwrap());
        resumed.redelivery(&pending, 1);
        assert_eq!(resumed.next_placed()["id"], new["id"]);
    }
}

#[test]
fn a_nack_message_that_is_cut_inside_an_emoji_is_kept() {
    let server = Server::plain();
    let (mut stream, _) = tracked(&server);
    let event = eager();
    deliver(&server, &mut stream, &event);
    server.outcome("s", nack(&event, false).to_string().replace("no room", r"no room \ud83d"));
    assert_eq!(dead_letter(&mut stream, &event, 1, "internal_error")["last_error"]["message"], "no room \u{fffd}");
}
