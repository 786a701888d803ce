//! Races between connections and cores. Each delivery must have exactly one outcome, and none may be lost
//! (protocol §5).

use std::slice::from_ref;
use std::thread;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, StreamMessage, ack_event, nack_event, new_event, new_task_event, run_on_one_and_four_cores,
    task_with_retry_policy,
};
use crate::support::random::Random;
use crate::support::wait_until;

#[test]
fn racing_ack_nack_cancel_and_retry_produce_exactly_one_outcome() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        const ROUNDS: u64 = 40;
        for _ in 0..ROUNDS {
            let mut stream = Stream::open_at_log_end(&server, "s");
            let filter = json!({"types": ["task.*"], "delivery_mode": "at_least_once"});
            let subscription = server.subscribe("s", &mut stream, filter);
            let sent = task_with_retry_policy(json!({"ack_timeout_ms": 10, "backoff_ms": 0, "max_attempts": 2}));
            server.post_expecting_accepted("s", from_ref(&sent));
            let cancel = new_event("subscription.cancelled", json!({"subscription_id": subscription}));
            thread::scope(|scope| {
                for posted in [ack_event(&sent), nack_event(&sent, false), cancel, ack_event(&sent)] {
                    let server = &server;
                    scope.spawn(move || server.post_expecting_accepted("s", from_ref(&posted)));
                }
            });
        }
        let stats = || server.get("/aep/api/stats").json();
        let count = |stats: &Value, name: &str| stats[name].as_u64().expect("a count");
        wait_until("every delivery has its outcome", || count(&stats(), "pending") == 0);
        wait_until("every dead letter is held", || {
            let stats = stats();
            count(&stats, "acknowledged") + count(&stats, "deadLettered") >= ROUNDS
        });
        let stats = stats();
        assert_eq!(count(&stats, "acknowledged") + count(&stats, "deadLettered"), ROUNDS, "{stats}");
    });
}

#[test]
fn concurrent_publishers_are_all_delivered_in_per_publisher_order() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut streams = ["a", "b"].map(|session| Stream::open_for_new_session(&server, session));
        server.subscribe("b", &mut streams[1], json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
        let sent: Vec<Vec<Value>> = (0..6).map(|_| (0..60).map(|_| new_task_event()).collect()).collect();
        thread::scope(|scope| {
            for events in &sent {
                let server = &server;
                scope.spawn(move || events.chunks(7).for_each(|batch| server.post_expecting_accepted("a", batch)));
            }
        });
        for stream in &mut streams {
            let received_ids: Vec<Value> = (0..360).map(|_| stream.expect_event("task.submitted")).collect();
            let sequences: Vec<u64> =
                received_ids.iter().map(|event| event["delivery"]["sequence"].as_u64().unwrap()).collect();
            assert!(sequences.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{sequences:?}");
            for events in &sent {
                let of = |id: &Value| events.iter().position(|event| event["id"] == *id);
                let order: Vec<usize> = received_ids.iter().filter_map(|event| of(&event["id"])).collect();
                assert!(order.into_iter().eq(0..60), "in the order they were posted");
            }
        }
    });
}

#[test]
fn an_untracked_stream_that_stops_reading_is_ended_and_misses_nothing_when_it_resumes() {
    let server = Server::start(|options| {
        options.env("AEP_MAX_BODY", 1 << 16);
    });
    let mut slow = Stream::open_for_new_session(&server, "s");
    let filler = "x".repeat(60_000);
    let sent: Vec<Value> = (0..400).map(|_| new_event("task.output", json!(filler))).collect();
    for event in &sent {
        server.post_expecting_accepted("s", from_ref(event));
    }
    let last = slow.read_to_end_for_last_event_id();
    let read = sent.iter().position(|event| event["id"] == *last).map_or(0, |at| at + 1);
    assert!(read < sent.len(), "it was cut");
    let mut resumed = Stream::resume(&server, "s", &last);
    let mut missing = sent.iter().map(|event| &event["id"]).collect::<Vec<_>>();
    while missing.len() > read {
        match resumed.expect_message() {
            StreamMessage::Event { placed: true, data } => {
                let event: Value = serde_json::from_str(&data).unwrap();
                assert_eq!(*missing.remove(read), event["id"]);
            }
            received => assert!(matches!(received, StreamMessage::Event { .. }), "{received:?}"),
        }
    }
}

#[test]
fn a_repeatedly_disconnected_client_sees_the_log_without_gaps_or_duplicates() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut first = Stream::open(&server, "s");
        let ready = first.expect_event("session.ready");
        server.subscribe("s", &mut first, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
        drop(first);
        server.open_session("source");
        let sent: Vec<Value> = (0..1500)
            .map(|n| if n % 3 == 0 { new_event("tool.call.started", json!({})) } else { new_task_event() })
            .collect();
        let (own, foreign): (Vec<Value>, Vec<Value>) =
            sent.into_iter().partition(|event| event["type"] != "task.submitted");
        let mut last = ready["id"].as_str().unwrap().to_owned();
        let mut sequences = vec![1];
        let mut received_ids = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| own.chunks(9).for_each(|batch| server.post_expecting_accepted("s", batch)));
            scope.spawn(|| foreign.chunks(7).for_each(|batch| server.post_expecting_accepted("source", batch)));
            let mut random = Random::new(7);
            while received_ids.len() < 1501 {
                let mut stream = Stream::resume(&server, "s", &last);
                let until = 1501.min(received_ids.len() + random.number_below(150) as usize);
                while received_ids.len() < until {
                    // Each resume redelivers the unacknowledged events out of order. Skip those.
                    let event = stream.next_event_in_log_order();
                    last = event["id"].as_str().unwrap().to_owned();
                    sequences.push(event["delivery"]["sequence"].as_u64().unwrap());
                    received_ids.push(event["id"].clone());
                }
            }
        });
        assert!(sequences.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{sequences:?}");
        for events in [own, foreign] {
            let ids: Vec<&Value> = events.iter().map(|event| &event["id"]).collect();
            assert!(
                received_ids.iter().filter(|id| ids.contains(id)).eq(ids.iter().copied()),
                "each publisher's order"
            );
        }
    });
}
