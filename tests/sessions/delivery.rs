//! Tracked delivery: acks, nacks, retries and dead letters (protocol §5).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, StreamMessage, ack_event, nack_event, new_event, new_task_event, run_on_one_and_four_cores,
    task_with_retry_policy, to_ndjson, with_json_member,
};

fn task_with_two_quick_attempts() -> Value {
    task_with_retry_policy(json!({"max_attempts": 2, "ack_timeout_ms": 30, "backoff_ms": 10}))
}

fn task_with_many_retries() -> Value {
    task_with_retry_policy(json!({"max_attempts": 100, "ack_timeout_ms": 20, "backoff_ms": 5, "backoff_multiplier": 1}))
}

fn task_with_immediate_retry() -> Value {
    task_with_retry_policy(json!({"backoff_ms": 0}))
}

/// Opens session `s` with an `at_least_once` subscription to tasks. Returns the stream and the subscription's id.
#[track_caller]
fn open_tracked_stream(server: &Server) -> (Stream, String) {
    let mut stream = Stream::open_for_new_session(server, "s");
    let id = server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    (stream, id)
}

/// Posts a task to session `s`, and returns it as delivered.
#[track_caller]
fn post_and_receive(server: &Server, stream: &mut Stream, event: &Value) -> Value {
    server.post_expecting_accepted("s", from_ref(event));
    let received = stream.expect_event("task.submitted");
    assert_eq!((&received["id"], &received["delivery"]["mode"]), (&event["id"], &json!("at_least_once")));
    received
}

/// Reads the next message, which must be the dead letter for the event `of`, and returns its payload.
#[track_caller]
fn expect_dead_letter(stream: &mut Stream, of: &Value, attempts: u32, code: &str) -> Value {
    let letter = stream.expect_event("event.dead_lettered");
    let payload = &letter["payload"];
    assert_eq!((&payload["original_event_id"], &payload["attempts"]), (&of["id"], &json!(attempts)), "{letter}");
    assert_eq!(payload["last_error"]["code"], code, "{letter}");
    assert_eq!((&payload["error"], &payload["original_event"]), (&payload["last_error"], of));
    payload.clone()
}

/// Asserts that `event` is not pending, by checking that nacks cause neither a retry nor a dead letter.
#[track_caller]
fn expect_not_pending(server: &Server, stream: &mut Stream, event: &Value) {
    let mark = new_task_event();
    server.post_expecting_accepted("s", &[nack_event(event, true), nack_event(event, false), mark.clone()]);
    stream.expect_events(&[mark]);
}

#[test]
fn an_unacknowledged_event_is_retried_until_it_becomes_a_dead_letter() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, subscription) = open_tracked_stream(&server);
        let event = task_with_two_quick_attempts();
        let first = post_and_receive(&server, &mut stream, &event);
        let second = stream.expect_redelivery(&event, 2);
        assert_eq!(second["delivery"]["sequence"], first["delivery"]["sequence"]);
        let letter = expect_dead_letter(&mut stream, &event, 2, "session_timeout");
        assert_eq!((&letter["subscription_id"], &letter["target"]), (&json!(subscription), &json!("agent:tester")));
        assert!(letter["last_attempt_at"].is_string());
    });
}

#[test]
fn no_retry_is_sent_after_an_ack_is_accepted() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = open_tracked_stream(&server);
        let event = task_with_many_retries();
        post_and_receive(&server, &mut stream, &event);
        stream.expect_redelivery(&event, 2);
        server.post_expecting_accepted("s", &[ack_event(&event)]);
        // A second event with the same retry policy serves as a clock. While it is retried, the first must not be.
        let [mark, witness] = [new_task_event(), task_with_many_retries()];
        server.post_expecting_accepted("s", &[mark.clone(), witness.clone()]);
        let mut received_ids = Vec::new();
        while received_ids.iter().filter(|id| **id == witness["id"]).count() < 4 {
            let StreamMessage::Event { data, .. } = stream.expect_message() else { panic!("an event") };
            let event: Value = serde_json::from_str(&data).unwrap();
            received_ids.push(event["id"].clone());
        }
        let settled = received_ids.iter().position(|id| *id == mark["id"]).expect("posted before the witness");
        assert!(!received_ids[settled..].contains(&event["id"]), "{received_ids:?}");
    });
}

#[test]
fn an_ack_of_an_earlier_attempt_completes_the_delivery_and_further_acks_change_nothing() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let event = task_with_immediate_retry();
    post_and_receive(&server, &mut stream, &event);
    server.post_expecting_accepted("s", &[nack_event(&event, true)]);
    stream.expect_redelivery(&event, 2);
    server.post_expecting_accepted("s", &std::array::from_fn::<Value, 10, _>(|_| ack_event(&event)));
    server.post_expecting_accepted("s", &[ack_event(&new_task_event())]);
    expect_not_pending(&server, &mut stream, &event);
}

#[test]
fn an_ack_names_its_event_in_the_payload_or_by_causation_id() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let sent = task_with_immediate_retry();
    post_and_receive(&server, &mut stream, &sent);
    let nameless = new_event("event.acknowledged", json!({"cursor": "x"}));
    let outcome =
        server.post_and_read_result_json("s", to_ndjson(&[nameless.clone(), new_event("event.rejected", json!({}))]));
    let codes = [0, 1].map(|n: usize| outcome["errors"][n]["error"]["code"].clone());
    assert_eq!(codes, ["protocol_error", "protocol_error"], "{outcome}");
    server.post_expecting_accepted("s", &[with_json_member(nameless, "causation_id", sent["id"].clone())]);
    expect_not_pending(&server, &mut stream, &sent);
}

#[test]
fn an_ack_completes_only_the_delivery_to_its_own_session() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = open_tracked_stream(&server);
        let event = task_with_two_quick_attempts();
        post_and_receive(&server, &mut stream, &event);
        server.open_session("other");
        server.post_expecting_accepted("other", &[ack_event(&event)]);
        stream.expect_redelivery(&event, 2);
        expect_dead_letter(&mut stream, &event, 2, "session_timeout");
    });
}

#[test]
fn a_nack_triggers_a_retry_and_the_dead_letter_has_the_last_nacks_error() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let event = task_with_retry_policy(json!({"max_attempts": 2, "backoff_ms": 20}));
    post_and_receive(&server, &mut stream, &event);
    server.post_expecting_accepted("s", &[nack_event(&event, true), nack_event(&event, true)]);
    stream.expect_redelivery(&event, 2);
    server.post_expecting_accepted("s", &[nack_event(&event, true)]);
    let letter = expect_dead_letter(&mut stream, &event, 2, "internal_error");
    assert_eq!(letter["last_error"]["message"], "no room");
}

#[test]
fn a_non_retryable_nack_creates_a_dead_letter_at_once() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let refused = new_task_event();
    post_and_receive(&server, &mut stream, &refused);
    server.post_expecting_accepted("s", &[nack_event(&refused, false)]);
    expect_dead_letter(&mut stream, &refused, 1, "internal_error");
    let received = new_task_event();
    post_and_receive(&server, &mut stream, &received);
    let posted = new_event(
        "event.dead_lettered",
        json!({"original_event_id": received["id"], "error": {"code": "session_error"}}),
    );
    server.post_expecting_accepted("s", from_ref(&posted));
    let mut letters = [stream.expect_event("event.dead_lettered"), stream.expect_event("event.dead_lettered")];
    letters.sort_by_key(|letter| letter["id"] != posted["id"]);
    assert_eq!(
        letters.map(|letter| letter["payload"]["original_event_id"].clone()),
        [received["id"].clone(), received["id"].clone()]
    );
}

#[test]
fn a_client_posted_redelivered_event_triggers_a_retry_like_a_nack() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let sent = task_with_immediate_retry();
    post_and_receive(&server, &mut stream, &sent);
    let posted = new_event("event.redelivered", json!({"original_event_id": sent["id"], "attempt": 2}));
    server.post_expecting_accepted("s", from_ref(&posted));
    stream.expect_events(&[posted]);
    stream.expect_redelivery(&sent, 2);
}

#[test]
fn retries_of_one_event_do_not_delay_other_events() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let bad = task_with_retry_policy(json!({"max_attempts": 2, "backoff_ms": 1000}));
    let good: [Value; 50] = std::array::from_fn(|_| new_task_event());
    post_and_receive(&server, &mut stream, &bad);
    server.post_expecting_accepted("s", &[nack_event(&bad, true)]);
    server.post_expecting_accepted("s", &good);
    stream.expect_events(&good);
    stream.expect_redelivery(&bad, 2);
}

#[test]
fn expiring_events_become_dead_letters_and_expired_ones_are_not_delivered() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let past = with_json_member(new_task_event(), "expires_at", "2020-01-01T00:00:00Z");
    server.post_expecting_accepted("s", from_ref(&past));
    let letter = expect_dead_letter(&mut stream, &past, 0, "session_error");
    assert_eq!((&letter["last_error"]["message"], &letter["last_attempt_at"]), (&json!("expired"), &Value::Null));
}

#[test]
fn ending_a_subscription_dead_letters_its_pending_deliveries() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, subscription) = open_tracked_stream(&server);
        let event_sent = new_task_event();
        post_and_receive(&server, &mut stream, &event_sent);
        server.post_expecting_accepted(
            "s",
            &[new_event("subscription.cancelled", json!({"subscription_id": subscription}))],
        );
        expect_dead_letter(&mut stream, &event_sent, 1, "session_closed");
        let mut watcher = Stream::open_for_new_session(&server, "watcher");
        server.subscribe("watcher", &mut watcher, json!({"types": ["event.dead_lettered"]}));
        server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
        let last = new_task_event();
        post_and_receive(&server, &mut stream, &last);
        server.post_expecting_accepted("s", &[new_event("session.closed", json!({}))]);
        expect_dead_letter(&mut watcher, &last, 1, "session_closed");
    });
}

#[test]
fn a_new_stream_gets_pending_deliveries_first() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = open_tracked_stream(&server);
        let sent = [new_task_event(), new_task_event()];
        post_and_receive(&server, &mut stream, &sent[0]);
        drop(stream);
        // The relay may not have noticed the disconnect yet, so this event is either queued or sent to the dead stream.
        server.post_expecting_accepted("s", &sent[1..]);
        let mut next = Stream::open(&server, "s");
        assert!(matches!(next.expect_message(), StreamMessage::Place(_)));
        next.expect_out_of_order_event("session.ready");
        next.expect_redelivery(&sent[0], 1);
        let StreamMessage::Event { data, placed: false } = next.expect_message() else {
            panic!("an event out of order")
        };
        if data.contains("event.redelivered") {
            assert_eq!(next.expect_out_of_order_event("task.submitted")["id"], sent[1]["id"]);
        } else {
            assert!(data.contains(sent[1]["id"].as_str().unwrap()));
        }
        let live = new_task_event();
        server.post_expecting_accepted("s", from_ref(&live));
        next.expect_events(&[live]);
    });
}

#[test]
fn a_dead_letter_notice_is_tracked_and_its_failure_creates_no_further_notice() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let mut other = Stream::open_for_new_session(&server, "other");
    server.subscribe("other", &mut other, json!({"types": ["*.dead_lettered"], "delivery_mode": "at_least_once"}));
    let event = task_with_two_quick_attempts();
    post_and_receive(&server, &mut stream, &event);
    stream.expect_redelivery(&event, 2);
    expect_dead_letter(&mut stream, &event, 2, "session_timeout");
    let received_ids = other.expect_event("event.dead_lettered");
    assert_eq!(received_ids["delivery"]["mode"], "at_least_once");
    assert_eq!(server.fetch_stats_counter("pending"), 1);
    server.post_expecting_accepted("other", &[nack_event(&received_ids, false)]);
    crate::support::wait_until("both dead letters are stored", || server.fetch_stats_counter("deadLettered") == 2);
    let mark = new_task_event();
    server.post_expecting_accepted("other", from_ref(&mark));
    other.expect_events(&[mark]);
}

#[test]
fn pending_deliveries_and_acks_survive_a_crash() {
    let mut server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let sent = [new_task_event(), new_task_event(), new_task_event()];
    server.post_expecting_accepted("s", &sent);
    stream.expect_events(&sent);
    server.post_expecting_accepted("s", &[ack_event(&sent[1])]);
    server.crash_and_restart();
    let mut again = Stream::open(&server, "s");
    let mut received_ids = Vec::new();
    let mark = new_event("tool.call.started", json!({}));
    server.post_expecting_accepted("s", from_ref(&mark));
    while received_ids.last() != Some(&mark["id"]) {
        if let StreamMessage::Event { data, .. } = again.expect_message() {
            received_ids.push(serde_json::from_str::<Value>(&data).unwrap()["id"].clone());
        }
    }
    let count = |event: &Value| received_ids.iter().filter(|id| **id == event["id"]).count();
    assert_eq!(sent.each_ref().map(count), [1, 0, 1], "{received_ids:?}");
}

#[test]
fn a_pending_delivery_becomes_a_dead_letter_at_its_expiry_time() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let soon = std::time::SystemTime::now() + std::time::Duration::from_millis(700);
    let event = with_json_member(new_task_event(), "expires_at", humantime::format_rfc3339_millis(soon).to_string());
    post_and_receive(&server, &mut stream, &event);
    let letter = expect_dead_letter(&mut stream, &event, 1, "session_error");
    assert_eq!(letter["last_error"]["message"], "expired");
}

#[test]
fn an_ack_in_the_same_post_as_its_event_settles_the_delivery() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let (mut stream, _) = open_tracked_stream(&server);
        let event = task_with_immediate_retry();
        server.post_expecting_accepted("s", &[event.clone(), ack_event(&event)]);
        stream.expect_events(from_ref(&event));
        expect_not_pending(&server, &mut stream, &event);
    });
}

#[test]
fn overlapping_subscriptions_use_the_strongest_mode_and_need_one_ack() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    for mode in ["best_effort", "at_least_once", "replayable", "best_effort"] {
        server.subscribe("s", &mut stream, json!({"source": "agent:tester", "delivery_mode": mode}));
    }
    let event = new_task_event();
    server.post_expecting_accepted("s", from_ref(&event));
    assert_eq!(stream.expect_event("task.submitted")["delivery"]["mode"], "replayable");
    let pending = || server.get("/aep/api/stats").json()["pending"].clone();
    assert_eq!(pending(), 3);
    server.post_expecting_accepted("s", &[ack_event(&event)]);
    assert_eq!(pending(), 0);
}

#[test]
fn both_clients_of_a_session_receive_every_attempt() {
    let server = Server::start_default();
    let (mut first, _) = open_tracked_stream(&server);
    let event = task_with_immediate_retry();
    post_and_receive(&server, &mut first, &event);
    let mut second = Stream::open_for_existing_session(&server, "s");
    second.expect_redelivery(&event, 1);
    server.post_expecting_accepted("s", &[nack_event(&event, true)]);
    first.expect_redelivery(&event, 2);
    second.expect_redelivery(&event, 2);
    server.post_expecting_accepted("s", &[nack_event(&event, false)]);
    for stream in [&mut first, &mut second] {
        expect_dead_letter(stream, &event, 2, "internal_error");
    }
}

#[test]
fn neither_a_reconnect_nor_a_restart_skips_the_backoff() {
    let mut server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let sent = task_with_retry_policy(json!({"backoff_ms": 600_000, "max_backoff_ms": 600_000}));
    post_and_receive(&server, &mut stream, &sent);
    for round in 0..3 {
        server.post_expecting_accepted("s", &[nack_event(&sent, true)]);
        if round == 2 {
            server.crash_and_restart();
        }
        stream = Stream::open_for_existing_session(&server, "s");
        let mark = new_event("tool.call.started", json!({}));
        server.post_expecting_accepted("s", from_ref(&mark));
        stream.expect_events(&[mark]);
    }
    assert_eq!(server.get("/aep/api/pending").json()["records"][0]["attempts"], 1);
}

#[test]
fn resuming_from_the_id_of_an_unlogged_event_sends_only_pending_and_new_events() {
    let server = Server::start_default();
    let _first = open_tracked_stream(&server);
    let [done, pending, done_later, new] = [(); 4].map(|()| new_task_event());
    server.post_expecting_accepted("s", &[done.clone(), ack_event(&done), pending.clone()]);
    let mut second = Stream::open(&server, "s");
    let unlogged = ["session.ready", "event.redelivered"].map(|kind| second.skip_to_event_type(kind));
    server.post_expecting_accepted("s", &[done_later.clone(), ack_event(&done_later), new.clone()]);
    for last in unlogged {
        let mut resumed = Stream::resume(&server, "s", last["id"].as_str().unwrap());
        resumed.expect_redelivery(&pending, 1);
        assert_eq!(resumed.next_event_in_log_order()["id"], new["id"]);
    }
}

#[test]
fn a_nack_message_truncated_inside_an_emoji_is_kept() {
    let server = Server::start_default();
    let (mut stream, _) = open_tracked_stream(&server);
    let event = task_with_immediate_retry();
    post_and_receive(&server, &mut stream, &event);
    server.post_and_read_result_json("s", nack_event(&event, false).to_string().replace("no room", r"no room \ud83d"));
    assert_eq!(
        expect_dead_letter(&mut stream, &event, 1, "internal_error")["last_error"]["message"],
        "no room \u{fffd}"
    );
}
