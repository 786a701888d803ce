//! What producers can rely on: retries, shared ids and full subscriptions (protocol §2, §5).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, nack_event, new_event, new_task_event,
    run_on_one_and_four_cores, to_ndjson, with_json_member,
};
use crate::support::wait_until;

fn pending_count_per_subscription(server: &Server) -> Vec<Value> {
    server.list_subscriptions().iter().map(|subscription| subscription["pending"].clone()).collect()
}

fn task_with_id_1(source: &str) -> Value {
    with_json_member(with_json_member(new_task_event(), "id", "1"), "source", source)
}

#[test]
fn a_retried_post_is_delivered_once_even_after_an_ack_and_a_crash() {
    run_on_one_and_four_cores(|cores| {
        let mut server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        let mut stream = Stream::open_for_new_session(&server, "s");
        server.subscribe("s", &mut stream, at_least_once_subscription());
        let [sent, next] = [new_task_event(), new_task_event()];
        (0..3).for_each(|_| server.post_from_publisher_session(&[sent.clone(), sent.clone()]));
        server.post_expecting_accepted("s", &[sent.clone(), next.clone()]);
        stream.expect_events(&[sent.clone(), next.clone()]);
        server.post_expecting_accepted("s", &[ack_event(&sent), ack_event(&next)]);
        server.crash_and_restart();
        server.post_from_publisher_session(from_ref(&sent));
        assert_eq!(server.fetch_stats_counter("pending"), 0);
        server.post_from_publisher_session(&[
            with_json_member(sent.clone(), "payload", 2),
            with_json_member(sent.clone(), "source", "agent:other"),
        ]);
        assert_eq!(server.fetch_stats_counter("pending"), 2, "other content is another event");
        let body = to_ndjson(&[
            new_event("session.opened", json!({})),
            new_event("subscription.requested", at_least_once_subscription()),
            sent,
        ]);
        server.post_with_parameters(&[("session_id", "t"), ("tenant_id", "t")], body);
        assert_eq!(server.fetch_stats_counter("pending"), 3, "another tenant gets its own copy");
    });
}

#[test]
fn deduplication_ends_after_its_window_or_when_memory_is_full() {
    let sent = [new_task_event()];
    for window in ["0", "0.2"] {
        let server = Server::start(|options| _ = options.env("AEP_SESSION_DEDUP_WINDOW", window));
        server.open_session_and_subscribe("s", at_least_once_subscription());
        wait_until("a second copy is delivered", || {
            server.post_from_publisher_session(&sent);
            server.fetch_stats_counter("pending") == 2
        });
    }
    let server = Server::start(|options| _ = options.env("AEP_CORES", 1).env("AEP_SESSION_DEDUP_BYTES", 32 * 128));
    server.open_session_and_subscribe("s", at_least_once_subscription());
    let tasks = [(); 33].map(|()| new_task_event());
    server.post_from_publisher_session(&tasks);
    server.post_from_publisher_session(&tasks[1..]);
    assert_eq!(server.fetch_stats_counter("pending"), 33);
    server.post_from_publisher_session(&tasks[..1]);
    assert_eq!(server.fetch_stats_counter("pending"), 34);
    wait_until("it is logged", || server.stderr().contains("AEP_SESSION_DEDUP_BYTES"));
}

#[test]
fn an_ack_or_nack_affects_only_one_sent_event_when_ids_are_shared() {
    let server = Server::start_default();
    server.open_session_and_subscribe("s", with_json_member(at_least_once_subscription(), "max_in_flight", 2));
    let tasks = ["a", "b", "c", "d"].map(task_with_id_1);
    server.post_from_publisher_session(&tasks);
    server.post_expecting_accepted("s", &[ack_event(&tasks[0]), nack_event(&tasks[0], true)]);
    assert_eq!(server.fetch_stats_counter("pending"), 4, "nothing was sent");
    let mut stream = Stream::open(&server, "s");
    let mut expect = |source: &str| {
        let received = stream.skip_to_event_type("task.submitted");
        assert_eq!(received["source"], source);
        received["delivery"]["sequence"].clone()
    };
    let [a, b] = ["a", "b"].map(&mut expect);
    server.post_expecting_accepted("s", &[nack_event(&tasks[0], false)]);
    let c = expect("c");
    let exact = |sequence| new_event("event.acknowledged", json!({"acknowledged_event_id": "1", "sequence": sequence}));
    server.post_expecting_accepted("s", &[exact(&c), exact(&c)]);
    let d = expect("d");
    let sequences = || {
        let records = server.get("/aep/api/pending").json()["records"].clone();
        records.as_array().unwrap().iter().map(|record| record["sequence"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(sequences(), [b, d.clone()]);
    server.post_expecting_accepted("s", &[ack_event(&tasks[1])]);
    assert_eq!(sequences(), [d]);
    assert_eq!(server.get("/aep/api/dlq").json()["records"][0]["original_event"]["source"], "a");
    server.post_expecting_accepted("s", &[exact(&a)]);
    assert_eq!(
        (server.fetch_stats_counter("pending"), server.fetch_stats_counter("deadLettered")),
        (1, 0),
        "a late ack removes the dead letter"
    );
}

#[test]
fn one_ack_completes_the_deliveries_of_identical_copies_of_an_event() {
    let server = Server::start(|options| _ = options.env("AEP_SESSION_DEDUP_WINDOW", 0));
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let copies = [task_with_id_1("a"), task_with_id_1("a"), task_with_id_1("b")];
    server.post_from_publisher_session(&copies);
    stream.expect_events(&copies);
    server.post_expecting_accepted("s", &[ack_event(&copies[0])]);
    assert_eq!(server.fetch_stats_counter("pending"), 1);
}

#[test]
fn an_event_is_rejected_when_all_subscriptions_are_full_and_can_be_retried() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores).env("AEP_SESSION_MAX_PENDING", 2));
        let mut stream = Stream::open_for_new_session(&server, "s");
        let id = server.subscribe("s", &mut stream, at_least_once_subscription());
        server.open_session("publisher");
        let tasks = [new_task_event(), new_task_event(), new_task_event()];
        for session in ["publisher", "s"] {
            let outcome = server.post_and_read_result_json(session, to_ndjson(&tasks));
            assert_eq!((&outcome["accepted"], &outcome["errors"][0]["event_index"]), (&json!(2), &json!(2)));
            let error = &outcome["errors"][0]["error"];
            assert_eq!((&error["code"], &error["retryable"]), (&json!("rate_limited"), &json!(true)));
            assert_eq!(error["details"]["full_subscriptions"], json!([{"subscription_id": id, "session_id": "s"}]));
        }
        stream.expect_events(&tasks[..2]);
        server.post_expecting_accepted("s", &[ack_event(&tasks[0])]);
        server.post_from_publisher_session(&tasks);
        stream.expect_events(&tasks[2..]);
        assert_eq!((server.fetch_stats_counter("pending"), server.fetch_stats_counter("deadLettered")), (2, 0));
        assert_eq!(server.metric_sum("session_queue_full", ""), 2);
        wait_until("it is logged", || server.stderr().contains(&format!("subscription {id} of session \"s\" is full")));
    });
}

#[test]
fn a_full_subscription_is_named_in_the_response_gets_a_dead_letter_and_blocks_no_other() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores).env("AEP_SESSION_MAX_PENDING", 2));
        server.open_session_and_subscribe("forgotten", at_least_once_subscription());
        let id = server.list_subscriptions()[0]["id"].clone();
        server.post_from_publisher_session(&[new_task_event(), new_task_event()]);
        server.open_session_and_subscribe(
            "forgotten",
            with_json_member(at_least_once_subscription(), "types", "task.submitted"),
        );
        server.open_session_and_subscribe("other", at_least_once_subscription());
        let sent = new_task_event();
        let full =
            json!([{"event_index": 0, "full_subscriptions": [{"subscription_id": id, "session_id": "forgotten"}]}]);
        let expected = json!({"accepted": 1, "rejected": 0, "errors": [], "overflowed": full});
        assert_eq!(server.post_and_read_result_json("publisher", sent.to_string()), expected);
        assert_eq!(
            server.post_and_read_result_json("publisher", sent.to_string()),
            with_json_member(expected, "duplicates", json!([{"event_index": 0}]))
        );
        server.post_expecting_accepted("forgotten", &[ack_event(&sent)]);
        assert_eq!(pending_count_per_subscription(&server), [2, 1, 1]);
        let letters = server.get("/aep/api/dlq?session_id=forgotten").json();
        assert_eq!((&letters["deadLettered"], &letters["records"][0]["subscription_id"]), (&json!(1), &id));
        assert_eq!(letters["records"][0]["error"]["message"], "too many pending");
        assert_eq!(server.get("/aep/api/dlq?session_id=other").json(), json!({"deadLettered": 0, "records": []}));
    });
}

#[test]
fn dead_letters_are_logged_once_a_minute() {
    let mut server = Server::start_default();
    server.open_session_and_subscribe("s", at_least_once_subscription());
    server.post_from_publisher_session(
        &[(); 20].map(|()| with_json_member(new_task_event(), "expires_at", "2020-01-01T00:00:00Z")),
    );
    wait_until("all have expired", || server.fetch_stats_counter("deadLettered") == 20);
    assert!(server.terminate().success());
    assert_eq!(server.stderr().matches("became a dead letter").count(), 1, "{}", server.stderr());
}

#[test]
fn the_post_response_lists_the_indexes_of_duplicate_events() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        server.open_session_and_subscribe("s", at_least_once_subscription());
        server.open_session("publisher");
        let [first, second] = [new_task_event(), new_task_event()];
        assert_eq!(
            server.post_and_read_result_json("publisher", first.to_string()),
            json!({"accepted": 1, "rejected": 0, "errors": []})
        );
        let duplicates = json!([{"event_index": 0}, {"event_index": 2}]);
        let expected = json!({"accepted": 3, "rejected": 0, "errors": [], "duplicates": duplicates});
        assert_eq!(
            server.post_and_read_result_json("publisher", to_ndjson(&[first, second.clone(), second])),
            expected
        );
    });
}

#[test]
fn a_dead_letters_event_is_delivered_when_it_is_posted_again() {
    for restarts in [false, true] {
        let mut server = Server::start_default();
        server.open_session_and_subscribe("s", at_least_once_subscription());
        server.open_session_and_subscribe("other", at_least_once_subscription());
        let sent = new_task_event();
        server.post_from_publisher_session(from_ref(&sent));
        server.post_expecting_accepted("s", &[nack_event(&sent, false)]);
        wait_until("it becomes a dead letter", || server.fetch_stats_counter("deadLettered") == 1);
        if restarts {
            server.crash_and_restart();
        }
        let original = server.get("/aep/api/dlq").json()["records"][0]["original_event"].clone();
        (0..2).for_each(|_| server.post_from_publisher_session(from_ref(&original)));
        assert_eq!(pending_count_per_subscription(&server), [1, 1]);
    }
}

#[test]
fn an_event_that_was_redriven_and_acknowledged_is_a_duplicate() {
    for restarts in [false, true] {
        let mut server = Server::start(|options| _ = options.token("sesame"));
        server.open_session_and_subscribe("s", at_least_once_subscription());
        let sent = new_task_event();
        server.post_from_publisher_session(from_ref(&sent));
        server.post_expecting_accepted("s", &[nack_event(&sent, false)]);
        wait_until("it becomes a dead letter", || server.fetch_stats_counter("deadLettered") == 1);
        let letters = server.get("/aep/api/dlq").json();
        let path = format!("/aep/api/dlq/{}/redrive", letters["records"][0]["id"].as_str().unwrap());
        assert_eq!(server.request("POST", &path, &[], b"").status, 202);
        let mut stream = Stream::open(&server, "s");
        // The stream may first replay the original event, which is no longer an attempt.
        while stream.skip_to_event_type("task.submitted")["delivery"]["attempt"].is_null() {}
        server.post_expecting_accepted("s", &[ack_event(&sent)]);
        if restarts {
            server.crash_and_restart_with(|options| _ = options.token("sesame"));
        }
        server.post_from_publisher_session(from_ref(&sent));
        assert_eq!((server.fetch_stats_counter("pending"), server.fetch_stats_counter("deadLettered")), (0, 0));
    }
}

#[test]
fn an_overflowed_event_is_delivered_when_reposted_after_capacity_frees_up() {
    let server = Server::start(|options| _ = options.env("AEP_SESSION_MAX_PENDING", 1));
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let [first, second] = [new_task_event(), new_task_event()];
    server.post_from_publisher_session(from_ref(&first));
    server.open_session_and_subscribe("other", at_least_once_subscription());
    assert!(server.post_and_read_result_json("publisher", second.to_string())["overflowed"].is_array());
    stream.expect_tasks(from_ref(&first));
    server.post_expecting_accepted("s", &[ack_event(&first)]);
    server.post_from_publisher_session(from_ref(&second));
    stream.expect_tasks(&[second]);
}
