//! Slow workers, `max_in_flight` and shared queues (contract §5).

use serde_json::{Value, json};

use crate::client::{Server, Stream, ack, event, nack, on_cores, task, task_with, tracked, with};
use crate::support::wait_until;

fn attempts(server: &Server) -> Vec<Value> {
    crate::leases::pending(server, "attempts")
}

#[test]
#[ignore = "slow"]
fn a_backlog_larger_than_the_write_queue_does_not_disconnect_the_worker() {
    for filter in [tracked(), with(tracked(), "distribution", "shared")] {
        let server = Server::start(|options| _ = options.env("AEP_MAX_BODY", 1 << 16).env("AEP_BUFFER", 20));
        let mut stream = Stream::first(&server, "s");
        server.subscribe("s", &mut stream, filter);
        let large = |_| with(task_with(json!({"ack_timeout_ms": 600_000})), "payload", "x".repeat(60_000));
        let sent: Vec<Value> = (0..400).map(large).collect();
        sent.chunks(1).for_each(|task| server.submit(task));
        let pending = server.get("/aep/api/pending?limit=400").json();
        assert_eq!(pending["records"][399]["attempts"], 0, "an unsent task uses no attempt");
        stream.expect_tasks(&sent);
        let live = [task()];
        server.submit(&live);
        stream.expect_tasks(&live);
    }
}

#[test]
fn max_in_flight_holds_back_tasks_until_an_ack_also_after_a_restart() {
    let mut server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, with(tracked(), "max_in_flight", 2));
    let sent = [(); 5].map(|()| task());
    server.submit(&sent);
    stream.expect(&sent[..2]);
    assert_eq!(attempts(&server), [1, 1, 0, 0, 0]);
    server.accept("s", &[ack(&sent[0])]);
    stream.expect(&sent[2..3]);
    server.crash();
    let mut stream = Stream::open(&server, "s");
    stream.expect_tasks(&sent[1..3]);
    assert_eq!(attempts(&server), [1, 1, 0, 0]);
    server.accept("s", &[ack(&sent[1]), nack(&sent[2], false)]);
    stream.expect_tasks(&sent[3..]);
}

#[test]
fn shared_workers_split_the_tasks_and_take_over_from_each_other() {
    on_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        let mut first = Stream::first(&server, "s");
        server.subscribe("s", &mut first, with(tracked(), "distribution", "shared"));
        let mut second = Stream::join(&server, "s");
        let [a, b, c, d] = [(); 4].map(|()| task_with(json!({"backoff_ms": 0})));
        server.submit(&[a.clone(), b.clone(), c.clone(), d.clone()]);
        first.expect(&[a.clone(), c.clone()]);
        second.expect(&[b, d]);
        server.accept("s", &[nack(&a, true)]);
        second.redelivery(&a, 2);
        drop(first);
        second.redelivery(&c, 2);
        assert_eq!(server.metric("session_retries", ""), 2, "a worker's failure uses an attempt");
        let mut third = Stream::resume(&server, "s", a["id"].as_str().unwrap());
        let mark = [event("tool.call.started", json!({}))];
        server.accept("s", &mark);
        [&mut second, &mut third].into_iter().for_each(|stream| stream.expect(&mark));
    });
}

#[test]
fn the_age_of_the_oldest_waiting_task_survives_a_restart_and_ends_when_it_is_sent() {
    let mut server = Server::start(|options| _ = options.env("AEP_CORES", 4));
    let age = |server: &Server| server.metric("session_oldest_waiting_seconds", "");
    let sessions = ["a", "b", "c", "d", "e", "f"];
    sessions.iter().for_each(|session| server.enrol(session, with(tracked(), "prefetch", 1)));
    assert_eq!(age(&server), 0);
    let (start, tasks) = (std::time::Instant::now(), [task()]);
    server.submit(&tasks);
    wait_until("the task ages", || age(&server) >= 2);
    assert!(age(&server) <= start.elapsed().as_secs() + 1, "the ages of the cores must not add up");
    server.crash();
    server.open("a");
    assert!(age(&server) >= 2);
    let mut streams = sessions.map(|session| Stream::open(&server, session));
    streams.iter_mut().for_each(|stream| stream.expect_tasks(&tasks));
    wait_until("no task waits", || age(&server) == 0);
}
