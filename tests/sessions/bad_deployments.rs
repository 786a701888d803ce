//! Pins how a shared queue treats tasks while its good workers are busy and others reject everything (protocol §5).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{Server, Stream, ack_event, nack_event, new_task_event, task_with_retry_policy, with_json_member};
use crate::support::wait_until;
use crate::task_leases::{
    expect_no_task, expect_task_attempt, member_of_each_pending_record, open_worker_stream, prefetch_subscription,
};

const GOOD_WORKERS: usize = 4;

struct Deployment {
    server: Server,
    /// Each good worker, and the long task that it holds.
    good: Vec<(Stream, Value)>,
    _bad: Vec<Stream>,
}

impl Deployment {
    fn start(bad_workers: usize) -> Self {
        let server = Server::start_default();
        server.open_session_and_subscribe("s", with_json_member(prefetch_subscription(1), "ack_timeout_ms", 600_000));

        let start_busy_worker = |number| {
            let mut worker = open_worker_stream(&server, &format!("good{number}"));
            let task = new_task_event();
            server.post_from_publisher_session(from_ref(&task));
            expect_task_attempt(&mut worker, &task, 1);
            (worker, task)
        };
        let good = (0..GOOD_WORKERS).map(start_busy_worker).collect();
        let bad = (0..bad_workers).map(|number| open_worker_stream(&server, &format!("bad{number}"))).collect();

        Self { server, good, _bad: bad }
    }

    /// Posts `count` tasks, and rejects the first `rejections` attempts of each.
    fn post_and_reject(&self, count: usize, retry: &Value, rejections: u32) -> Vec<Value> {
        let tasks: Vec<_> = (0..count).map(|_| task_with_retry_policy(retry.clone())).collect();
        self.server.post_from_publisher_session(&tasks);

        for attempt in 1..=rejections {
            wait_until("the bad workers have the tasks", || self.attempts() == vec![attempt; count]);
            self.reject(&tasks);
        }
        tasks
    }

    fn reject(&self, tasks: &[Value]) {
        self.server.post_expecting_accepted("s", &Vec::from_iter(tasks.iter().map(|task| nack_event(task, true))));
    }

    /// Returns the attempts of the pending tasks, except the long ones.
    fn attempts(&self) -> Vec<Value> {
        member_of_each_pending_record(&self.server, "attempts").split_off(GOOD_WORKERS)
    }

    /// Finishes a good worker's long task, and returns that worker.
    fn free_good_worker(&mut self) -> Stream {
        let (worker, long) = self.good.pop().unwrap();
        self.server.post_expecting_accepted("s", &[ack_event(&long)]);
        worker
    }
}

#[test]
fn a_majority_of_rejecting_workers_turns_a_few_tasks_into_dead_letters() {
    let deployment = Deployment::start(6);

    deployment.post_and_reject(5, &json!({"backoff_ms": 0}), 3);

    wait_until("all five are dead letters", || deployment.server.fetch_stats_counter("deadLettered") == 5);
}

#[test]
fn last_attempts_wait_for_a_good_worker_unless_rejecting_workers_are_the_majority() {
    let mut deployment = Deployment::start(GOOD_WORKERS);
    let tasks = deployment.post_and_reject(GOOD_WORKERS, &json!({"backoff_ms": 0}), 2);

    expect_no_task(&deployment.server, &mut deployment.good[0].0);
    assert_eq!(deployment.attempts(), [2; GOOD_WORKERS]);

    let mut worker = deployment.free_good_worker();
    for task in &tasks {
        expect_task_attempt(&mut worker, task, 3);
        deployment.server.post_expecting_accepted("s", &[ack_event(task)]);
    }
}

#[test]
fn rejections_of_one_task_count_as_one_failure_so_it_can_use_all_its_attempts() {
    let deployment = Deployment::start(6);

    deployment.post_and_reject(1, &json!({"backoff_ms": 0, "max_attempts": 30}), 30);

    wait_until("the task is a dead letter", || deployment.server.fetch_stats_counter("deadLettered") == 1);
}

#[test]
fn tasks_with_attempts_to_spare_go_to_the_first_good_worker_that_is_free() {
    let mut deployment = Deployment::start(6);
    let tasks = deployment.post_and_reject(5, &json!({"backoff_ms": 0, "max_attempts": 100}), 3);
    wait_until("the bad workers have the tasks again", || deployment.attempts() == [4; 5]);

    let mut worker = deployment.free_good_worker();
    for task in &tasks {
        deployment.reject(from_ref(task));
        expect_task_attempt(&mut worker, task, 5);
        deployment.server.post_expecting_accepted("s", &[ack_event(task)]);
    }

    assert_eq!(deployment.server.fetch_stats_counter("deadLettered"), 0);
}
