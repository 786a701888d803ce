//! Scripted fleets on shared queues. Each test states the exact attempts that every worker receives.

use std::iter::repeat;
use std::ops::Range;

use serde_json::{Value, json};

use super::World;
use super::fleet::worker_event_json;
use crate::limits::Limits;
use crate::protocol::moment::format_rfc3339;
use crate::sessions::simulation::sse_client::SseClient;

struct FleetScript(World);

impl FleetScript {
    fn new(prefetch: Option<u32>) -> Self {
        Self::with_queue_name(None, prefetch)
    }

    fn with_queue_name(name: Option<&str>, prefetch: Option<u32>) -> Self {
        let mut world = World::new(1);
        world.limits = Limits::default();
        world.crash_and_restart();
        let options = json!({
            "types": "task.submitted", "delivery_mode": "at_least_once", "distribution": "shared",
            "queue": name, "prefetch": prefetch, "ack_timeout_ms": 600_000
        });
        assert_eq!(
            world.post_and_await_status("fleet", &[worker_event_json("subscription.requested", "s", options)]),
            202
        );
        Self(world)
    }

    /// Adds a second queue, whose tasks [`Self::expect_attempts`] ignores.
    fn with_second_queue(mut self, prefetch: u32) -> Self {
        let calls = json!({
            "types": "tool.call.requested", "delivery_mode": "at_least_once", "distribution": "shared",
            "prefetch": prefetch
        });
        assert_eq!(
            self.0.post_and_await_status("fleet", &[worker_event_json("subscription.requested", "s", calls)]),
            202
        );
        self
    }

    fn connect_worker(&mut self, name: &str) -> SseClient {
        self.0.open_stream(name)
    }

    /// Ends a stream, and waits for the reconnect time.
    fn kill_worker(&mut self, worker: &SseClient) {
        let _unseen = self.0.machine.disconnect(worker.at);
        self.0.run_due_work();
        self.advance_seconds(6);
    }

    /// Disconnects the worker `name` as often as `disconnects` says. Each time, it opens a new stream two seconds
    /// later.
    fn reconnect_without_resume(&mut self, name: &str, mut worker: SseClient, disconnects: u32) -> SseClient {
        for _ in 0..disconnects {
            let _unseen = self.0.machine.disconnect(worker.at);
            self.advance_seconds(2);
            worker = self.connect_worker(name);
        }
        worker
    }

    fn advance_seconds(&mut self, seconds: u64) {
        self.0.clock += seconds * 1000;
        self.0.run_due_work();
    }

    fn submit_tasks(&mut self, tasks: Range<u64>, max_attempts: u32) {
        self.submit_with_type("task.submitted", tasks, max_attempts);
    }

    fn submit_with_type(&mut self, kind: &str, tasks: Range<u64>, max_attempts: u32) {
        for number in tasks {
            let mut task = worker_event_json(kind, &number.to_string(), json!({}));
            task["delivery"] = json!({"retry": {"max_attempts": max_attempts, "backoff_ms": 0}});
            assert_eq!(self.0.post_and_await_status("boss", &[task]), 202);
        }
    }

    fn post_event_for_each_task(&mut self, kind: &str, tasks: Range<u64>, payload: &Value) {
        for number in tasks {
            let mut report = worker_event_json(kind, "r", payload.clone());
            report["causation_id"] = json!(number.to_string());
            assert_eq!(self.0.post_and_await_status("fleet", &[report]), 202);
        }
    }

    fn ack(&mut self, tasks: Range<u64>) {
        self.post_event_for_each_task("event.acknowledged", tasks, &json!({}));
    }

    fn nack(&mut self, tasks: Range<u64>) {
        self.post_event_for_each_task("event.rejected", tasks, &json!({}));
    }

    /// Checks that the worker has received exactly this attempt of these tasks since the last check.
    #[track_caller]
    fn expect_attempts(&mut self, worker: &mut SseClient, tasks: Range<u64>, attempt: u64) {
        let received = std::mem::take(&mut self.0.machine.socket(worker.at).unwrap().received);
        let attempt_of = |data: &str| serde_json::from_str::<Value>(data).unwrap()["delivery"]["attempt"].as_u64();
        let messages = worker.parse(&received).into_iter().filter(|message| message.kind == "task.submitted");
        let seen: Vec<_> = messages.map(|task| (task.id.parse::<u64>().unwrap(), attempt_of(&task.data))).collect();
        assert_eq!(seen, tasks.map(|task| (task, Some(attempt))).collect::<Vec<_>>());
    }

    #[track_caller]
    fn expect_no_attempts(&mut self, worker: &mut SseClient) {
        self.expect_attempts(worker, 0..0, 0);
    }
}

#[test]
fn a_slow_worker_that_exits_after_one_task_gets_only_one_last_attempt() {
    run_one_task_workers(&mut FleetScript::new(None));
    run_one_task_workers(&mut FleetScript::new(Some(1)));
    run_one_task_workers(&mut fleet_after_one_task_worker_exits(4));
}

/// Returns a fleet whose first worker took two tasks, answered one and exited.
fn fleet_after_one_task_worker_exits(prefetch: u32) -> FleetScript {
    let mut fleet = FleetScript::new(Some(prefetch));
    let worker = fleet.connect_worker("worker");
    fleet.submit_tasks(100..102, 1);
    fleet.ack(100..101);
    fleet.kill_worker(&worker);
    fleet
}

fn run_one_task_workers(fleet: &mut FleetScript) {
    fleet.submit_tasks(0..8, 1);
    for task in 0..8 {
        let mut worker = fleet.connect_worker("worker");
        fleet.advance_seconds(60);
        fleet.ack(task..task + 1);
        fleet.expect_attempts(&mut worker, task..task + 1, 1);
        fleet.kill_worker(&worker);
    }
}

#[test]
fn a_task_suspected_of_a_crash_never_shares_a_worker_with_a_last_attempt() {
    let mut fleet = FleetScript::new(Some(4));
    let mut worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..2, 3);
    fleet.ack(0..1);
    fleet.expect_attempts(&mut worker, 0..2, 1);
    fleet.kill_worker(&worker);
    let mut next = fleet.connect_worker("next");
    fleet.expect_attempts(&mut next, 1..2, 2);
    fleet.submit_tasks(2..4, 3);
    fleet.ack(2..4);
    fleet.submit_tasks(4..8, 1);
    fleet.advance_seconds(60);
    fleet.expect_attempts(&mut next, 2..4, 1);
    fleet.ack(1..2);
    fleet.expect_attempts(&mut next, 4..8, 1);
}

#[test]
fn a_flow_of_last_attempts_does_not_starve_a_crash_suspect_task() {
    let mut fleet = FleetScript::new(Some(2));
    let mut busy = fleet.connect_worker("busy");
    fleet.submit_tasks(0..2, 3);
    fleet.ack(0..2);
    fleet.submit_tasks(2..4, 1);
    fleet.expect_attempts(&mut busy, 0..4, 1);
    let mut crashing = fleet.connect_worker("crashing");
    fleet.submit_tasks(4..5, 3);
    fleet.expect_attempts(&mut crashing, 4..5, 1);
    fleet.kill_worker(&crashing);
    fleet.submit_tasks(5..9, 1);
    fleet.ack(2..4);
    fleet.expect_attempts(&mut busy, 4..5, 2);
}

#[test]
fn last_attempts_of_another_queue_do_not_starve_a_crash_suspect_task() {
    let mut fleet = FleetScript::new(Some(1)).with_second_queue(4);
    let mut busy = fleet.connect_worker("busy");
    fleet.submit_tasks(0..2, 3);
    fleet.ack(0..2);
    fleet.expect_attempts(&mut busy, 0..2, 1);
    fleet.submit_with_type("tool.call.requested", 2..3, 1);
    let crashing = fleet.connect_worker("crashing");
    fleet.submit_tasks(3..4, 3);
    fleet.kill_worker(&crashing);
    fleet.submit_tasks(4..6, 3);
    fleet.expect_attempts(&mut busy, 4..5, 1);
    fleet.submit_with_type("tool.call.requested", 6..7, 1);
    fleet.ack(2..3);
    fleet.ack(4..5);
    fleet.expect_attempts(&mut busy, 3..4, 2);
}

#[test]
fn a_crash_suspect_task_waiting_for_a_long_task_blocks_no_other_queue() {
    let mut fleet = FleetScript::new(Some(8)).with_second_queue(1);
    let mut busy = fleet.connect_worker("busy");
    fleet.submit_tasks(0..2, 3);
    fleet.ack(0..2);
    fleet.expect_attempts(&mut busy, 0..2, 1);
    let crashing = fleet.connect_worker("crashing");
    fleet.submit_with_type("tool.call.requested", 2..4, 3);
    fleet.kill_worker(&crashing);
    fleet.submit_tasks(4..9, 1);
    fleet.expect_attempts(&mut busy, 4..9, 1);
}

#[test]
fn a_restarted_pod_runs_its_last_attempts_one_by_one() {
    let mut fleet = FleetScript::with_queue_name(Some("tasks"), Some(8));
    let mut pod = fleet.connect_worker("pod");
    fleet.submit_tasks(0..8, 2);
    fleet.expect_attempts(&mut pod, 0..8, 1);
    let mut pod = fleet.connect_worker("pod");
    for task in 0..8 {
        fleet.expect_attempts(&mut pod, task..task + 1, 2);
        fleet.ack(task..task + 1);
        fleet.advance_seconds(4);
    }
}

#[test]
fn a_twice_restarted_worker_gets_new_tasks_and_its_old_task_moves_on_lease_expiry() {
    let mut fleet = FleetScript::with_queue_name(Some("tasks"), Some(1));
    let mut pod = fleet.connect_worker("pod");
    fleet.submit_tasks(0..1, 3);
    fleet.expect_attempts(&mut pod, 0..1, 1);
    let mut idle = fleet.connect_worker("idle");
    let mut pod = fleet.connect_worker("pod");
    fleet.expect_attempts(&mut pod, 0..1, 2);
    let mut pod = fleet.connect_worker("pod");
    fleet.advance_seconds(590);
    fleet.submit_tasks(1..3, 3);
    fleet.expect_attempts(&mut idle, 1..2, 1);
    fleet.expect_attempts(&mut pod, 2..3, 1);
    fleet.ack(1..2);
    fleet.advance_seconds(11);
    fleet.expect_attempts(&mut idle, 0..1, 3);
}

/// Workers of earlier releases reconnect without `resume`, so the relay cannot tell their reconnects from restarts.
#[test]
fn no_other_worker_gets_a_running_task_after_reconnects_without_resume() {
    assert_running_tasks_not_reassigned(None);
    assert_running_tasks_not_reassigned(Some("tasks"));
}

fn assert_running_tasks_not_reassigned(queue: Option<&str>) {
    let reports = [json!({}), json!({"worker_id": "worker", "attempt": 1})];
    let histories = (2..=4).flat_map(|max_attempts| (1..=4).map(move |disconnects| (max_attempts, disconnects)));
    for (prefetch, tasks) in [(Some(1), 1), (Some(8), 3), (Some(8), 8), (None, 6)] {
        for ((max_attempts, disconnects), report) in histories.clone().flat_map(|one| repeat(one).zip(&reports)) {
            eprintln!(
                "prefetch {prefetch:?}, max_attempts {max_attempts}, {disconnects} disconnects, progress {report}"
            );
            let mut fleet = FleetScript::with_queue_name(queue, prefetch);
            let mut worker = fleet.connect_worker("worker");
            fleet.submit_tasks(0..tasks, max_attempts);
            fleet.expect_attempts(&mut worker, 0..tasks, 1);
            let mut idle = fleet.connect_worker("idle");
            fleet.reconnect_without_resume("worker", worker, disconnects);
            for _ in 0..4 {
                fleet.advance_seconds(200);
                fleet.post_event_for_each_task("task.progress", 0..tasks, report);
            }
            fleet.ack(0..tasks);
            fleet.expect_no_attempts(&mut idle);
            assert_eq!(["pending", "dead_letter"].map(|table| fleet.0.store.count_rows(table)), [0, 0]);
        }
    }
}

/// The worker runs one task at a time, so it reports progress only on the first.
#[test]
fn tasks_that_wait_in_a_worker_stay_there_after_reconnects_without_resume() {
    assert_prefetched_tasks_not_reassigned(None);
    assert_prefetched_tasks_not_reassigned(Some("tasks"));
}

fn assert_prefetched_tasks_not_reassigned(queue: Option<&str>) {
    for (max_attempts, disconnects) in
        (1..=4).flat_map(|max_attempts| (1..=4).map(move |disconnects| (max_attempts, disconnects)))
    {
        eprintln!("max_attempts {max_attempts}, {disconnects} disconnects");
        let report = json!({"worker_id": "worker", "attempt": 1});
        let mut fleet = FleetScript::with_queue_name(queue, Some(4));
        let mut worker = fleet.connect_worker("worker");
        fleet.submit_tasks(0..4, max_attempts);
        fleet.post_event_for_each_task("task.progress", 0..1, &report);
        fleet.expect_attempts(&mut worker, 0..4, 1);
        let mut idle = fleet.connect_worker("idle");
        fleet.reconnect_without_resume("worker", worker, disconnects);
        for _ in 0..4 {
            fleet.advance_seconds(200);
            fleet.post_event_for_each_task("task.progress", 0..1, &report);
        }
        fleet.ack(0..4);
        fleet.expect_no_attempts(&mut idle);
        assert_eq!(["pending", "dead_letter"].map(|table| fleet.0.store.count_rows(table)), [0, 0]);
    }
}

#[test]
fn progress_on_an_earlier_attempt_shows_that_a_reconnect_was_no_crash() {
    let mut fleet = FleetScript::with_queue_name(Some("tasks"), Some(1));
    let mut worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..1, 3);
    fleet.expect_attempts(&mut worker, 0..1, 1);
    let mut idle = fleet.connect_worker("idle");
    for attempt in 2..=3 {
        let mut worker = fleet.connect_worker("worker");
        fleet.expect_attempts(&mut worker, 0..1, attempt);
        fleet.post_event_for_each_task("task.progress", 0..1, &json!({"worker_id": "worker", "attempt": 1}));
    }
    fleet.expect_no_attempts(&mut idle);
}

#[test]
fn a_worker_that_rejected_a_task_gets_its_last_attempt_only_after_a_success() {
    let mut fleet = FleetScript::new(Some(1));
    let mut busy = fleet.connect_worker("busy");
    fleet.submit_tasks(0..2, 6);
    fleet.expect_attempts(&mut busy, 0..1, 1);
    let mut idle = fleet.connect_worker("idle");
    for attempt in 1..6 {
        fleet.expect_attempts(&mut idle, 1..2, attempt);
        fleet.nack(1..2);
    }
    fleet.advance_seconds(300);
    fleet.submit_tasks(2..3, 6);
    fleet.expect_attempts(&mut idle, 2..3, 1);
    fleet.ack(2..3);
    fleet.expect_attempts(&mut idle, 1..2, 6);
}

#[test]
fn last_attempts_run_in_parallel_without_prefetch() {
    let mut fleet = FleetScript::new(None);
    let mut worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..40, 1);
    fleet.ack(0..1);
    fleet.advance_seconds(4);
    fleet.expect_attempts(&mut worker, 0..33, 1);
}

#[test]
fn a_new_worker_gets_parallel_last_attempts_after_progress_on_two_tasks() {
    let mut fleet = FleetScript::new(None);
    let mut worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..2, 3);
    fleet.submit_tasks(2..8, 1);
    fleet.post_event_for_each_task("task.progress", 0..1, &json!({}));
    fleet.expect_attempts(&mut worker, 0..2, 1);
    fleet.post_event_for_each_task("task.progress", 1..2, &json!({}));
    fleet.expect_attempts(&mut worker, 2..8, 1);
}

#[test]
fn long_tasks_with_one_attempt_fill_the_prefetch_after_the_first_progress() {
    let mut fleet = fleet_after_one_task_worker_exits(8);
    let mut worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..9, 1);
    fleet.post_event_for_each_task("task.progress", 0..1, &json!({}));
    fleet.expect_attempts(&mut worker, 0..8, 1);
}

#[test]
fn retries_from_a_killed_worker_leave_one_worker_free_for_last_attempts() {
    let mut fleet = FleetScript::new(Some(8));
    let killed = fleet.connect_worker("killed");
    fleet.submit_tasks(0..3, 3);
    let [mut first, mut second] = ["first", "second"].map(|name| fleet.connect_worker(name));
    fleet.kill_worker(&killed);
    fleet.submit_tasks(3..4, 1);
    fleet.expect_attempts(&mut first, 0..3, 2);
    fleet.expect_attempts(&mut second, 3..4, 1);
}

#[test]
fn the_only_worker_keeps_getting_last_attempts_after_replacing_a_killed_worker() {
    let mut fleet = FleetScript::new(Some(1));
    let old = fleet.connect_worker("old");
    fleet.submit_tasks(0..1, 1);
    fleet.ack(0..1);
    let mut new = fleet.connect_worker("new");
    fleet.kill_worker(&old);
    fleet.submit_tasks(1..5, 1);
    fleet.nack(1..2);
    fleet.advance_seconds(4);
    fleet.nack(2..4);
    fleet.expect_attempts(&mut new, 1..5, 1);
}

#[test]
fn two_crashes_without_prefetch_use_a_second_attempt_of_only_a_few_tasks() {
    let mut fleet = FleetScript::new(None);
    fleet.submit_tasks(0..30, 3);
    for (tasks, attempt) in [(0..30, 1), (0..4, 2)] {
        let mut worker = fleet.connect_worker("worker");
        fleet.expect_attempts(&mut worker, tasks, attempt);
        fleet.kill_worker(&worker);
    }
    let mut worker = fleet.connect_worker("worker");
    fleet.expect_attempts(&mut worker, 0..1, 3);
    fleet.ack(0..1);
    fleet.advance_seconds(4);
    fleet.expect_attempts(&mut worker, 4..30, 2);
    fleet.ack(4..30);
    fleet.expect_attempts(&mut worker, 1..2, 3);
}

#[test]
fn a_rejecting_worker_leaves_last_attempts_to_a_healthy_workers_replacement() {
    let mut fleet = FleetScript::new(Some(1));
    let mut good = fleet.connect_worker("good");
    fleet.submit_tasks(0..2, 2);
    fleet.ack(0..1);
    fleet.expect_attempts(&mut good, 0..2, 1);
    let mut bad = fleet.connect_worker("bad");
    fleet.submit_tasks(2..8, 2);
    fleet.nack(2..8);
    fleet.expect_attempts(&mut bad, 2..8, 1);
    fleet.post_event_for_each_task("session.heartbeat", 0..1, &json!({"worker_id": "good", "draining": true}));
    fleet.ack(1..2);
    fleet.kill_worker(&good);
    fleet.expect_no_attempts(&mut bad);
    let mut next = fleet.connect_worker("next");
    fleet.expect_attempts(&mut next, 2..3, 2);
}

#[test]
fn tasks_queued_behind_a_frozen_workers_first_task_use_no_attempt() {
    let mut fleet = FleetScript::new(None);
    let mut frozen = fleet.connect_worker("frozen");
    fleet.submit_tasks(0..8, 1);
    fleet.advance_seconds(590);
    let mut healthy = fleet.connect_worker("healthy");
    fleet.advance_seconds(11);
    fleet.ack(1..2);
    fleet.advance_seconds(4);
    fleet.expect_attempts(&mut frozen, 0..1, 1);
    fleet.expect_attempts(&mut healthy, 1..8, 1);
    assert_eq!(fleet.0.store.count_rows("dead_letter"), 1);
}

#[test]
fn a_restarted_worker_of_an_unnamed_queue_gets_new_tasks_and_its_old_one_times_out() {
    let mut fleet = FleetScript::new(Some(1));
    let pod = fleet.connect_worker("pod");
    fleet.submit_tasks(0..2, 3);
    let mut pod = fleet.reconnect_without_resume("pod", pod, 1);
    fleet.expect_attempts(&mut pod, 1..2, 1);
    let mut idle = fleet.connect_worker("idle");
    fleet.advance_seconds(590);
    // Neither progress on the new task nor further restarts extend the old lease.
    fleet.post_event_for_each_task("task.progress", 1..2, &json!({"worker_id": "pod", "attempt": 1}));
    fleet.expect_no_attempts(&mut idle);
    fleet.reconnect_without_resume("pod", pod, 5);
    fleet.expect_attempts(&mut idle, 0..1, 2);
}

#[test]
fn a_task_kept_after_reconnect_becomes_a_crash_suspect_only_if_it_times_out() {
    for has_restarted in [false, true] {
        let mut fleet = FleetScript::new(Some(4));
        let worker = fleet.connect_worker("worker");
        fleet.submit_tasks(0..3, 3);
        let mut worker = fleet.reconnect_without_resume("worker", worker, 1);
        fleet.ack(1..3);
        if has_restarted {
            fleet.advance_seconds(600);
            fleet.expect_attempts(&mut worker, 0..1, 2);
        }
        fleet.post_event_for_each_task("task.progress", 0..1, &json!({}));
        fleet.submit_tasks(3..4, 1);
        fleet.expect_attempts(&mut worker, if has_restarted { 0..0 } else { 3..4 }, 1);
    }
}

#[test]
fn reconnects_without_resume_leave_a_worker_of_an_unnamed_queue_healthy() {
    for reports_progress in [false, true] {
        let mut fleet = FleetScript::new(Some(2));
        let mut worker = fleet.connect_worker("worker");
        fleet.submit_tasks(0..1, 3);
        let _rejecting = fleet.connect_worker("rejecting");
        fleet.submit_tasks(1..2, 2);
        for _ in 0..5 {
            if reports_progress {
                fleet.post_event_for_each_task("task.progress", 0..1, &json!({}));
            }
            worker = fleet.reconnect_without_resume("worker", worker, 1);
        }
        fleet.nack(1..2);
        fleet.expect_attempts(&mut worker, 1..2, 2);
    }
}

#[test]
fn a_waiting_task_kept_after_reconnect_survives_a_disconnect_at_its_timeout() {
    let mut fleet = FleetScript::new(Some(2));
    let worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..2, 3);
    let mut idle = fleet.connect_worker("idle");
    let worker = fleet.reconnect_without_resume("worker", worker, 1);
    fleet.post_event_for_each_task("task.progress", 0..1, &json!({}));
    fleet.advance_seconds(599);
    fleet.reconnect_without_resume("worker", worker, 1);
    fleet.expect_no_attempts(&mut idle);
}

#[test]
fn draining_returns_a_task_kept_after_reconnect_without_using_an_attempt() {
    let mut fleet = FleetScript::new(Some(2));
    let worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..2, 3);
    let worker = fleet.reconnect_without_resume("worker", worker, 1);
    fleet.post_event_for_each_task("session.heartbeat", 0..1, &json!({"worker_id": "worker", "draining": true}));
    fleet.ack(0..1);
    fleet.kill_worker(&worker);
    let mut next = fleet.connect_worker("next");
    fleet.expect_attempts(&mut next, 1..2, 1);
}

#[test]
fn a_task_kept_after_reconnect_becomes_a_dead_letter_when_it_expires() {
    let mut fleet = FleetScript::new(Some(1));
    let mut worker = fleet.connect_worker("worker");
    let mut task = worker_event_json("task.submitted", "0", json!({}));
    task["expires_at"] = json!(format_rfc3339(super::WALL_MS + fleet.0.clock + 30_000));
    assert_eq!(fleet.0.post_and_await_status("boss", &[task]), 202);
    fleet.expect_attempts(&mut worker, 0..1, 1);
    let mut worker = fleet.reconnect_without_resume("worker", worker, 1);
    fleet.advance_seconds(60);
    fleet.expect_no_attempts(&mut worker);
    assert_eq!(["pending", "dead_letter"].map(|table| fleet.0.store.count_rows(table)), [0, 1]);
}

#[test]
fn a_task_kept_after_reconnect_is_retried_without_backoff_on_timeout() {
    let mut fleet = FleetScript::new(Some(1));
    let pod = fleet.connect_worker("pod");
    let mut task = worker_event_json("task.submitted", "0", json!({}));
    task["delivery"] = json!({"retry": {"backoff_ms": 30_000}});
    assert_eq!(fleet.0.post_and_await_status("boss", &[task]), 202);
    let mut pod = fleet.reconnect_without_resume("pod", pod, 1);
    fleet.advance_seconds(600);
    fleet.expect_attempts(&mut pod, 0..1, 2);
}

#[test]
fn a_new_worker_fills_its_prefetch_and_pauses_after_its_first_response() {
    let mut fleet = FleetScript::new(Some(8));
    let mut worker = fleet.connect_worker("worker");
    fleet.submit_tasks(0..9, 1);
    fleet.ack(0..1);
    fleet.expect_attempts(&mut worker, 0..8, 1);
    fleet.advance_seconds(4);
    fleet.expect_attempts(&mut worker, 8..9, 1);
}

#[test]
fn a_new_worker_fills_its_prefetch_with_last_retries() {
    let mut fleet = FleetScript::new(Some(4));
    let _rejecting = fleet.connect_worker("rejecting");
    fleet.submit_tasks(0..4, 2);
    let mut worker = fleet.connect_worker("worker");
    fleet.nack(0..4);
    fleet.expect_attempts(&mut worker, 0..4, 2);
}

#[test]
fn prefetch_is_honoured_after_one_crash_but_not_in_a_crash_loop() {
    let mut fleet = FleetScript::new(Some(4));
    fleet.submit_tasks(0..12, 1);
    for tasks in [0..4, 4..8, 8..9] {
        let mut worker = fleet.connect_worker("worker");
        fleet.expect_attempts(&mut worker, tasks, 1);
        fleet.kill_worker(&worker);
    }
}

#[test]
fn prefetch_is_honoured_again_once_a_new_worker_starts_two_tasks() {
    for report in ["event.acknowledged", "task.progress"] {
        let mut fleet = fleet_after_one_task_worker_exits(4);
        let _first = fleet.connect_worker("first");
        fleet.submit_tasks(0..4, 3);
        fleet.post_event_for_each_task(report, 0..2, &json!({}));
        fleet.post_event_for_each_task("session.heartbeat", 0..1, &json!({"worker_id": "first", "draining": true}));
        let mut second = fleet.connect_worker("second");
        fleet.submit_tasks(4..8, 1);
        fleet.expect_attempts(&mut second, 4..8, 1);
    }
}

/// Returns a fleet in which `busy` workers run long tasks, and the streams of two idle workers.
fn fleet_with_two_idle_workers(busy: u64) -> (FleetScript, [SseClient; 2]) {
    let mut fleet = FleetScript::new(Some(1));
    for number in 0..busy {
        fleet.connect_worker(&format!("busy{number}"));
    }
    fleet.submit_tasks(100..100 + busy, 3);
    let idle = ["first", "second"].map(|name| fleet.connect_worker(name));
    (fleet, idle)
}

#[test]
fn rejecting_workers_get_a_last_retry_only_if_they_outnumber_the_healthy_ones() {
    for (busy, retried) in [(1, 0..1), (2, 0..0), (3, 0..0)] {
        let (mut fleet, [mut first, mut second]) = fleet_with_two_idle_workers(busy);
        fleet.submit_tasks(0..1, 3);
        fleet.expect_attempts(&mut first, 0..1, 1);
        fleet.nack(0..1);
        fleet.expect_attempts(&mut second, 0..1, 2);
        fleet.nack(0..1);
        fleet.advance_seconds(60);
        fleet.expect_attempts(&mut first, retried, 3);
        fleet.expect_no_attempts(&mut second);
    }
}

#[test]
fn a_long_outage_leaves_last_retries_to_the_healthy_worker() {
    let (mut fleet, _rejecting) = fleet_with_two_idle_workers(1);
    for task in 0..20 {
        fleet.submit_tasks(task..task + 1, 3);
        for _ in 0..3 {
            fleet.nack(task..task + 1);
            fleet.advance_seconds(4);
        }
    }
    assert_eq!(fleet.0.store.count_rows("dead_letter"), 2, "only two failures of a worker are excused");
}

#[test]
fn workers_that_time_out_get_no_last_attempts_even_if_they_are_the_majority() {
    let (mut fleet, _frozen) = fleet_with_two_idle_workers(1);
    fleet.submit_tasks(0..2, 2);
    for _ in 0..2 {
        fleet.advance_seconds(301);
        fleet.post_event_for_each_task("task.progress", 100..101, &json!({}));
    }
    for name in ["first", "second"] {
        let mut reconnected = fleet.connect_worker(name);
        fleet.expect_no_attempts(&mut reconnected);
    }
}
