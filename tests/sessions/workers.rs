//! Slow workers, `max_in_flight` and shared queues (protocol §5).

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, nack_event, new_event, new_task_event,
    run_on_one_and_four_cores, task_with_retry_policy, with_json_member,
};
use crate::support::wait_until;

fn pending_attempt_counts(server: &Server) -> Vec<Value> {
    crate::task_leases::member_of_each_pending_record(server, "attempts")
}

#[test]
#[ignore = "slow"]
fn a_backlog_larger_than_the_write_queue_does_not_disconnect_the_worker() {
    for filter in
        [at_least_once_subscription(), with_json_member(at_least_once_subscription(), "distribution", "shared")]
    {
        let server = Server::start(|options| _ = options.env("AEP_MAX_BODY", 1 << 16).env("AEP_BUFFER", 20));
        let mut stream = Stream::open_for_new_session(&server, "s");
        server.subscribe("s", &mut stream, filter);
        let large = |_| {
            with_json_member(task_with_retry_policy(json!({"ack_timeout_ms": 600_000})), "payload", "x".repeat(60_000))
        };
        let sent: Vec<Value> = (0..400).map(large).collect();
        sent.chunks(1).for_each(|task| server.post_from_publisher_session(task));
        let pending = server.get("/aep/api/pending?limit=400").json();
        assert_eq!(pending["records"][399]["attempts"], 0, "an unsent task uses no attempt");
        stream.expect_tasks(&sent);
        let live = [new_task_event()];
        server.post_from_publisher_session(&live);
        stream.expect_tasks(&live);
    }
}

#[test]
fn max_in_flight_holds_back_tasks_until_an_ack_also_after_a_restart() {
    let mut server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, with_json_member(at_least_once_subscription(), "max_in_flight", 2));
    let sent = [(); 5].map(|()| new_task_event());
    server.post_from_publisher_session(&sent);
    stream.expect_events(&sent[..2]);
    assert_eq!(pending_attempt_counts(&server), [1, 1, 0, 0, 0]);
    server.post_expecting_accepted("s", &[ack_event(&sent[0])]);
    stream.expect_events(&sent[2..3]);
    server.crash_and_restart();
    let mut stream = Stream::open(&server, "s");
    stream.expect_tasks(&sent[1..3]);
    assert_eq!(pending_attempt_counts(&server), [1, 1, 0, 0]);
    server.post_expecting_accepted("s", &[ack_event(&sent[1]), nack_event(&sent[2], false)]);
    stream.expect_tasks(&sent[3..]);
}

#[test]
fn shared_workers_split_the_tasks_and_take_over_from_each_other() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        let mut first = Stream::open_for_new_session(&server, "s");
        server.subscribe("s", &mut first, with_json_member(at_least_once_subscription(), "distribution", "shared"));
        let mut second = Stream::open_for_existing_session(&server, "s");
        let [a, b, c, d] = [(); 4].map(|()| task_with_retry_policy(json!({"backoff_ms": 0})));
        server.post_from_publisher_session(&[a.clone(), b.clone(), c.clone(), d.clone()]);
        first.expect_events(&[a.clone(), c.clone()]);
        second.expect_events(&[b, d]);
        server.post_expecting_accepted("s", &[nack_event(&a, true)]);
        second.expect_redelivery(&a, 2);
        drop(first);
        second.expect_redelivery(&c, 2);
        assert_eq!(server.metric_sum("session_retries", ""), 2, "a worker's failure uses an attempt");
        let mut third = Stream::resume(&server, "s", a["id"].as_str().unwrap());
        let mark = [new_event("tool.call.started", json!({}))];
        server.post_expecting_accepted("s", &mark);
        [&mut second, &mut third].into_iter().for_each(|stream| stream.expect_events(&mark));
    });
}

#[test]
fn the_age_of_the_oldest_waiting_task_survives_a_restart_and_ends_when_it_is_sent() {
    let mut server = Server::start(|options| _ = options.env("AEP_CORES", 4));
    let age = |server: &Server| server.metric_sum("session_oldest_waiting_seconds", "");
    let sessions = ["a", "b", "c", "d", "e", "f"];
    sessions.iter().for_each(|session| {
        server.open_session_and_subscribe(session, with_json_member(at_least_once_subscription(), "prefetch", 1))
    });
    assert_eq!(age(&server), 0);
    let start = std::time::Instant::now();
    let tasks = [new_task_event()];
    server.post_from_publisher_session(&tasks);
    wait_until("the task ages", || age(&server) >= 2);
    assert!(age(&server) <= start.elapsed().as_secs() + 1, "the ages of the cores must not add up");
    server.crash_and_restart();
    server.open_session("a");
    assert!(age(&server) >= 2);
    let mut streams = sessions.map(|session| Stream::open(&server, session));
    streams.iter_mut().for_each(|stream| stream.expect_tasks(&tasks));
    wait_until("no task waits", || age(&server) == 0);
}
