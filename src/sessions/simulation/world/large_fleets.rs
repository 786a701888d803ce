//! Fleets of up to 1,000 workers. The tests count the workers and buckets that the relay examines.

use std::ops::Range;

use serde_json::{Value, json};

use super::World;
use super::fleet::worker_event_json;
use crate::limits::Limits;
use crate::protocol::simulation::machine::SimConn;
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::mail::SessionName;
use crate::sessions::owner::matching::MATCHED_EVENTS;
use crate::sessions::pending::Deliveries;

const ACK_TIMEOUT_MS: u64 = 600_000;

struct LargeFleet {
    world: World,
    streams: Vec<SimConn>,
}

impl LargeFleet {
    /// Starts a relay of one core, whose workers each hold one task of the first queue and can take no other.
    fn busy(queues: usize, workers: usize) -> Self {
        let mut world = World::new(0);
        world.limits = Limits::default();
        world.crash_and_restart();
        // Each restart draws the number of cores.
        while world.machine.cores.len() > 1 {
            world.crash_and_restart();
        }

        let requests: Vec<_> = (0..queues).map(subscription_request).collect();
        assert_eq!(world.post_and_await_status("fleet", &requests), 202);

        let stream = |number| SimRequest::new(&format!("GET /aep/events?session_id=fleet&worker_id=w{number}"), "");
        let streams = (0..workers).map(|number| world.connect(stream(number))).collect();
        world.run_due_work();

        let mut fleet = Self { world, streams };
        fleet.post("boss", &tasks(0..workers, 1));
        assert_eq!(fleet.take_received_task_count(), workers);
        fleet
    }

    fn post(&mut self, session: &str, events: &[Value]) {
        assert_eq!(self.world.post_and_await_status(session, events), 202);
    }

    fn deliveries(&mut self) -> &Deliveries {
        let table = &self.world.machine.protocol_mut(0).owner.state_mut().table;
        let of = table.find_by_exact_name_and_tenant(&SessionName { name: "fleet".into(), tenant: None }).unwrap();
        &table.get(of).unwrap().deliveries
    }

    fn examined_during(&mut self, action: impl FnOnce(&mut Self)) -> usize {
        let before = self.deliveries().examined();
        action(self);
        self.deliveries().examined() - before
    }

    /// Runs 200 iterations, and returns the most that one of them examined.
    fn most_examined_per_iteration(&mut self) -> usize {
        let iterate = |fleet: &mut Self| {
            fleet.world.machine.run_iteration(0, &mut fleet.world.random);
            fleet.world.step_store(usize::MAX);
        };
        (0..200).map(|_| self.examined_during(iterate)).max().unwrap()
    }

    fn take_received_task_count(&mut self) -> usize {
        let mut count = 0;
        for &at in &self.streams {
            let received = std::mem::take(&mut self.world.machine.socket(at).unwrap().received);
            count += String::from_utf8(received).unwrap().matches("event: task.submitted").count();
        }
        count
    }

    fn disconnect_all(&mut self) {
        for at in std::mem::take(&mut self.streams) {
            let _unseen = self.world.machine.disconnect(at);
        }
        self.world.run_due_work();
    }

    fn advance_ms(&mut self, ms: u64) {
        self.world.clock += ms;
        self.world.run_due_work();
    }
}

fn subscription_request(queue: usize) -> Value {
    let options = json!({
        "types": "task.submitted", "topic": format!("q{queue}"), "delivery_mode": "at_least_once",
        "distribution": "shared", "prefetch": 1, "ack_timeout_ms": ACK_TIMEOUT_MS
    });
    worker_event_json("subscription.requested", &format!("s{queue}"), options)
}

/// Returns tasks that are spread over the first `queues` queues.
fn tasks(numbers: Range<usize>, queues: usize) -> Vec<Value> {
    let task = |number: usize| {
        let mut task = worker_event_json("task.submitted", &number.to_string(), json!({}));
        task["topic"] = json!(format!("q{}", number % queues));
        task
    };
    numbers.map(task).collect()
}

fn acks(numbers: Range<usize>) -> Vec<Value> {
    let ack = |number: usize| {
        worker_event_json("event.acknowledged", "ack", json!({"acknowledged_event_id": number.to_string()}))
    };
    numbers.map(ack).collect()
}

#[test]
fn a_post_of_1000_tasks_to_busy_workers_examines_each_queue_only_a_few_times() {
    for (queues, workers) in [(5, 50), (50, 500), (250, 1000)] {
        let mut fleet = LargeFleet::busy(queues, workers);
        let examined = fleet.examined_during(|fleet| fleet.post("boss", &tasks(1000..2000, queues)));

        assert_eq!((fleet.deliveries().len(), fleet.take_received_task_count()), (workers + 1000, 0));
        assert!(examined <= 10 * queues, "{examined} for {queues} queues and {workers} workers");
    }
}

#[test]
fn a_batch_is_matched_once_although_that_takes_more_than_one_iterations_budget() {
    let mut fleet = LargeFleet::busy(1, 1);
    let topics = ["jobs", "a", "b", "c", "d"];
    for session in 0..4 {
        // The index leaves out the targets, so every event is checked against these filters in vain.
        let filter = |number: usize| {
            let targets = topics.map(|topic| format!("{topic}-{number}"));
            worker_event_json("subscription.requested", "s", json!({"topic": topics, "target": targets}))
        };
        let matching = worker_event_json("subscription.requested", "s", json!({"topic": "jobs"}));
        fleet.post(&format!("other{session}"), &(0..200).map(filter).chain([matching]).collect::<Vec<_>>());
    }

    let event = |number: usize| {
        let mut event = worker_event_json("context.updated", &number.to_string(), json!({}));
        event["topic"] = json!("jobs");
        event["task_id"] = json!(number.to_string());
        event
    };
    MATCHED_EVENTS.take();
    fleet.post("boss", &(0..200).map(event).collect::<Vec<_>>());
    assert!((200..220).contains(&MATCHED_EVENTS.get()), "{}", MATCHED_EVENTS.get());
}

#[test]
fn a_task_costs_the_same_with_100_and_1000_workers() {
    for backlog in [0, 40] {
        let [small, large] = [100, 1000].map(|workers| {
            let mut fleet = LargeFleet::busy(1, workers);
            fleet.post("boss", &tasks(1000..1000 + backlog, 1));
            if backlog == 0 {
                fleet.post("fleet", &acks(20..workers));
            }

            let examined = fleet.examined_during(|fleet| {
                for number in 0..20 {
                    fleet.post("fleet", &acks(number..number + 1));
                    fleet.post("boss", &tasks(2000 + number..2001 + number, 1));
                }
            });
            assert_eq!(fleet.take_received_task_count(), 20);
            examined
        });
        assert!(large <= 2 * small, "{small} and {large}, with {backlog} waiting tasks");
    }
}

#[test]
fn disconnecting_and_removing_a_whole_fleet_takes_linear_work() {
    let mut fleet = LargeFleet::busy(1, 1000);
    let examined = fleet.examined_during(|fleet| {
        fleet.disconnect_all();
        fleet.advance_ms(6000);
    });

    assert_eq!(fleet.deliveries().next_worker_removal(), None);
    assert!(examined <= 50 * 1000, "{examined}");
}

#[test]
fn retrying_the_tasks_of_a_frozen_fleet_examines_few_workers_for_each() {
    let mut fleet = LargeFleet::busy(1, 1000);
    let examined = fleet.examined_during(|fleet| fleet.advance_ms(ACK_TIMEOUT_MS + 10_000));

    assert_eq!(fleet.take_received_task_count(), 1000);
    assert!(examined <= 200 * 1000, "{examined}");
}

#[test]
fn searches_past_500_frozen_workers_are_spread_over_iterations() {
    let mut fleet = LargeFleet::busy(1, 1000);
    fleet.post("fleet", &acks(500..1000));
    fleet.world.clock += ACK_TIMEOUT_MS + 10_000;
    fleet.world.advance_core_clock(0);
    let most = fleet.most_examined_per_iteration();
    assert!(most <= 50_000, "{most}");

    fleet.advance_ms(1000);
    assert_eq!(fleet.take_received_task_count(), 500);
}

#[test]
fn ending_the_streams_of_a_frozen_fleet_takes_linear_work() {
    let mut fleet = LargeFleet::busy(1, 1000);
    // The first worker's ack keeps it healthy, so the others get no retries.
    fleet.post("fleet", &acks(0..1));
    fleet.advance_ms(ACK_TIMEOUT_MS + 10_000);

    let examined = fleet.examined_during(|fleet| fleet.advance_ms(31_000));
    let ended = fleet.streams.iter().filter(|at| fleet.world.machine.socket(**at).unwrap().is_closing());
    assert_eq!(ended.count(), 999);
    assert!(examined <= 50 * 1000, "{examined}");
}

#[test]
fn acks_beside_1000_disconnected_workers_are_spread_over_iterations() {
    let mut fleet = LargeFleet::busy(1, 1000);
    fleet.disconnect_all();

    let body: Vec<_> = acks(0..1000).iter().flat_map(|ack| format!("{ack}\n").into_bytes()).collect();
    let line = "POST /aep/events?session_id=fleet";
    let at = fleet.world.connect(SimRequest::with_body(line, "Content-Type: application/x-ndjson\r\n", [body]));
    let most = fleet.most_examined_per_iteration();

    let response = fleet.world.machine.socket(at).unwrap().answers.pop_front().unwrap();
    assert_eq!((response.status, fleet.deliveries().len()), (202, 0));
    assert!(most <= 100_000, "{most}");
}
