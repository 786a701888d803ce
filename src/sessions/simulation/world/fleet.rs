//! Workers that hold leases on tasks of up to six minutes, with the default timeouts. They are redeployed and lose
//! their streams, the relay restarts, producers retry and share ids, and one task may crash every worker that starts
//! it.

use std::collections::VecDeque;

use serde_json::{Value, json};

use super::World;
use crate::limits::Limits;
use crate::protocol::Protocol;
use crate::protocol::principal::TokenLapse;
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::simulation::sse_client::SseClient;

const WORKERS: usize = 3;
const TASKS: usize = 24;
const POISON: u64 = 5;
/// The longest step of the clock. Workers report progress after each.
const STEP_MS: u64 = 20_000;
const RECONNECT_MS: u64 = 5000;

struct FleetWorker {
    name: String,
    stream: SseClient,
    /// The tasks that it holds. It runs the first.
    tasks: VecDeque<Value>,
    /// When the running task ends.
    busy_until: Option<u64>,
    is_draining: bool,
}

struct Fleet {
    workers: Vec<FleetWorker>,
    started: usize,
    has_prefetch: bool,
    /// How often each task was started.
    runs: [usize; TASKS],
    /// Tasks that their producers will post again, each with the time of its first POST.
    retries: Vec<(u64, Value)>,
}

pub(super) fn worker_event_json(kind: &str, id: &str, payload: Value) -> Value {
    json!({
        "aep_version": "0.1", "id": id, "type": kind, "source": "worker", "created_at": "2026-01-01T00:00:00Z",
        "payload": payload
    })
}

impl World {
    /// Checks that every task runs exactly once. With `has_poison`, one task must instead run three times and become
    /// the only dead letter.
    pub(in crate::sessions::simulation) fn run_workers_and_check_task_runs(&mut self, has_poison: bool) {
        let Limits { write_queue_bytes_max, buffer_events_max, .. } = self.limits;
        self.limits = Limits { write_queue_bytes_max, buffer_events_max, ..Limits::default() };
        self.crash_and_restart();

        let has_prefetch = self.random.is_true_with_odds(1, 2);
        let mut fleet = Fleet { workers: Vec::new(), started: 0, has_prefetch, runs: [0; TASKS], retries: Vec::new() };
        let mut posted = 0;
        for _ in 0..1000 {
            while fleet.workers.iter().filter(|worker| !worker.is_draining).count() < WORKERS {
                self.start_worker(&mut fleet);
            }

            for _ in 0..self.random.index_below(5).min(TASKS - posted) {
                self.post_random_task(&mut fleet, posted);
                posted += 1;
            }
            self.retry_posts(&mut fleet);

            match self.random.number_below(16) {
                0 | 1 => self.drain_worker(&mut fleet),
                2 => self.restart_with_busy_workers(&mut fleet),
                3 | 4 => self.disconnect_worker_streams(&mut fleet),
                _ => {}
            }

            let mut step_ms = self.random.number_below(STEP_MS);
            for mut worker in std::mem::take(&mut fleet.workers) {
                if self.step_worker(&mut worker, &mut fleet.runs, has_poison) {
                    fleet.workers.push(worker);
                } else {
                    let _unseen = self.machine.disconnect(worker.stream.at);
                    self.run_due_work();
                    // The relay notices a crash only after the reconnect time, and a restart before that would hide it.
                    step_ms = step_ms.max(RECONNECT_MS);
                }
            }

            if posted == TASKS && self.store.count_rows("pending") == 0 {
                break;
            }
            self.clock += step_ms;
            self.run_due_work();
        }

        let expected = std::array::from_fn(|task| if has_poison && task as u64 == POISON { 3 } else { 1 });
        let subscriptions = self.store.query_strings("SELECT id FROM subscription WHERE mode != 'superseded'").len();
        assert_eq!((fleet.runs, self.store.count_rows("pending"), subscriptions), (expected, 0, 1));
        let dead = self.store.query_strings("SELECT payload -> '$.original_event.payload.task' FROM dead_letter");
        assert_eq!(dead, has_poison.then(|| POISON.to_string()).into_iter().collect());
    }

    /// Checks that a worker whose stream the relay closes keeps its task for one ack timeout, and loses no attempt.
    pub(in crate::sessions::simulation) fn disconnect_a_busy_worker(&mut self, lapse: Option<TokenLapse>) {
        self.limits = Limits::default();
        self.crash_and_restart();
        let mut fleet =
            Fleet { workers: Vec::new(), started: 0, has_prefetch: false, runs: [0; TASKS], retries: Vec::new() };
        self.start_worker(&mut fleet);
        assert_eq!(self.post_and_await_status("boss", &[worker_event_json("task.submitted", "task", json!({}))]), 202);
        self.start_worker(&mut fleet);
        let [busy, idle] = &mut fleet.workers[..] else { unreachable!() };
        self.receive_tasks(busy);
        assert_eq!(busy.tasks.len(), 1);

        let core = &mut self.machine.cores[busy.stream.at.core];
        match lapse {
            Some(lapse) => core.protocol.on_token_lapse(&mut core.out, busy.stream.at.conn, lapse),
            None => core.protocol.dismiss(&mut core.out, busy.stream.at.conn),
        }
        let _unseen = self.machine.disconnect(busy.stream.at);
        self.run_due_work();
        self.receive_tasks(idle);
        assert!(idle.tasks.is_empty(), "the task may still be running");

        self.clock += 31_000;
        self.run_due_work();
        self.receive_tasks(idle);
        let attempts: Vec<_> = idle.tasks.iter().map(|task| task["delivery"]["attempt"].as_u64()).collect();
        assert_eq!(attempts, [Some(1)]);
    }

    /// Checks that the relay ends the stream of a worker that stays silent, and that reconnecting gets it tasks again.
    pub(in crate::sessions::simulation) fn freeze_the_only_worker(&mut self) {
        self.limits = Limits::default();
        self.crash_and_restart();
        let mut fleet =
            Fleet { workers: Vec::new(), started: 0, has_prefetch: true, runs: [0; TASKS], retries: Vec::new() };
        self.start_worker(&mut fleet);
        let tasks: Vec<_> =
            (0..9).map(|number| worker_event_json("task.submitted", &number.to_string(), json!({}))).collect();
        assert_eq!(self.post_and_await_status("boss", &tasks), 202);
        let frozen = &mut fleet.workers[0];
        for _ in 0..20 {
            self.clock += 10_000;
            self.run_due_work();
        }
        self.receive_tasks(frozen);
        assert_eq!(frozen.tasks.len(), 3, "its prefetch, and one task that tests whether it is alive");
        assert!(self.machine.socket(frozen.stream.at).unwrap().is_closing());
        assert_eq!(self.store.count_rows("dead_letter"), 0);

        let _unseen = self.machine.disconnect(frozen.stream.at);
        frozen.tasks.clear();
        frozen.stream = self.open_stream(&frozen.name);
        self.receive_tasks(frozen);
        assert_eq!(frozen.tasks.len(), 2);
    }

    /// Posts events and returns the status, after the relay has done everything that is due.
    pub(super) fn post_and_await_status(&mut self, session: &str, events: &[Value]) -> u16 {
        let opened = worker_event_json("session.opened", "open", json!({}));
        let body: String = std::iter::once(&opened).chain(events).map(|event| format!("{event}\n")).collect();
        let line = format!("POST /aep/events?session_id={session}");
        let at =
            self.connect(SimRequest::with_body(&line, "Content-Type: application/x-ndjson\r\n", [body.into_bytes()]));
        self.run_due_work();
        let response = self.machine.socket(at).unwrap().answers.pop_front().unwrap();
        let _unseen = self.machine.disconnect(at);
        response.status
    }

    pub(super) fn open_stream(&mut self, name: &str) -> SseClient {
        let at = self.connect(SimRequest::new(&format!("GET /aep/events?session_id=fleet&worker_id={name}"), ""));
        self.run_due_work();
        SseClient::new(at, 0, None)
    }

    /// Starts a worker, whose options differ from those of the last one.
    fn start_worker(&mut self, fleet: &mut Fleet) {
        fleet.started += 1;
        let name = format!("w{}", fleet.started);
        let options = json!({
            "types": "task.submitted", "delivery_mode": "at_least_once", "distribution": "shared",
            "max_in_flight": 8 + fleet.started, "prefetch": fleet.has_prefetch.then_some(1 + fleet.started % 2)
        });
        assert_eq!(
            self.post_and_await_status("fleet", &[worker_event_json("subscription.requested", &name, options)]),
            202
        );
        let stream = self.open_stream(&name);
        fleet.workers.push(FleetWorker { name, stream, tasks: VecDeque::new(), busy_until: None, is_draining: false });
    }

    /// Posts a task. Two producers use the same ids, and the first POST may fail.
    fn post_random_task(&mut self, fleet: &mut Fleet, number: usize) {
        let duration = if self.random.is_true_with_odds(1, 5) { 60_000 + self.random.number_below(300_000) } else { 0 };
        let mut task =
            worker_event_json("task.submitted", &(number / 2).to_string(), json!({"task": number, "ms": duration}));
        task["source"] = json!(format!("p{}", number % 2));
        task["task_id"] = json!(format!("job{number}"));
        fleet.retries.push((self.clock, task.clone()));
        if self.random.is_true_with_odds(1, 4) {
            self.post_to_a_failing_store(&task);
        }
        assert_eq!(self.post_and_await_status("boss", &[task]), 202);
    }

    /// Posts a task twice. The commit of the first copy fails, and the next succeeds. No worker may get either.
    fn post_to_a_failing_store(&mut self, task: &Value) {
        assert_eq!(self.post_and_await_status("boss", &[]), 202);
        let posts = [(); 2].map(|()| {
            let body = [task.to_string().into_bytes()];
            let at = self.connect(SimRequest::with_body(
                "POST /aep/events?session_id=boss",
                "Content-Type: application/json\r\n",
                body,
            ));
            self.machine.run_until_idle(&mut self.random);
            at
        });
        self.store.set_failing(true);
        self.step_store(1);
        self.run_due_work();
        for at in posts {
            assert_eq!(self.machine.socket(at).unwrap().answers.pop_front().unwrap().status, 500);
            let _unseen = self.machine.disconnect(at);
        }
    }

    fn retry_posts(&mut self, fleet: &mut Fleet) {
        // A task that has become a dead letter would rightly be delivered again.
        let is_dead = |task: &Value| task["payload"]["task"] == POISON && fleet.runs[POISON as usize] >= 3;
        fleet.retries.retain(|(first, task)| self.clock < first + 110_000 && !is_dead(task));
        let mut again = Vec::new();
        for (_, task) in &fleet.retries {
            if self.random.is_true_with_odds(1, 4) {
                again.push(task.clone());
            }
        }
        assert_eq!(self.post_and_await_status("boss", &again), 202);
    }

    fn drain_worker(&mut self, fleet: &mut Fleet) {
        let Some(worker) = fleet.workers.iter_mut().find(|worker| !worker.is_draining) else { return };
        worker.is_draining = true;
        let drain =
            worker_event_json("session.heartbeat", "drain", json!({"worker_id": worker.name, "draining": true}));
        assert_eq!(self.post_and_await_status("fleet", &[drain]), 202);
    }

    /// Restarts the relay while the workers keep running. They reconnect in reverse order.
    fn restart_with_busy_workers(&mut self, fleet: &mut Fleet) {
        fleet.workers.iter_mut().for_each(|worker| self.receive_tasks(worker));
        eprintln!("{} ms: the relay restarts", self.clock);
        self.restart();
        self.clock += self.random.number_below(5000);
        for worker in fleet.workers.iter_mut().rev() {
            worker.stream = self.open_stream(&worker.name);
            worker.is_draining = false;
        }
    }

    /// Cuts the streams of the workers that are not draining. They reconnect within the reconnect time.
    fn disconnect_worker_streams(&mut self, fleet: &mut Fleet) {
        fleet.workers.iter_mut().for_each(|worker| self.receive_tasks(worker));
        eprintln!("{} ms: the streams are cut", self.clock);
        for worker in fleet.workers.iter().filter(|worker| !worker.is_draining) {
            let _unseen = self.machine.disconnect(worker.stream.at);
        }
        self.run_due_work();
        self.clock += self.random.number_below(RECONNECT_MS - 1000);
        for worker in fleet.workers.iter_mut().filter(|worker| !worker.is_draining) {
            let held: Vec<_> = worker.tasks.iter().map(|task| task["delivery"]["sequence"].to_string()).collect();
            worker.stream = self.open_stream(&format!("{}&resume={}", worker.name, held.join(",")));
        }
    }

    fn receive_tasks(&mut self, worker: &mut FleetWorker) {
        let received = std::mem::take(&mut self.machine.socket(worker.stream.at).unwrap().received);
        let tasks = worker.stream.parse(&received).into_iter().filter(|message| message.kind == "task.submitted");
        for task in tasks.map(|message| serde_json::from_str::<Value>(&message.data).unwrap()) {
            eprintln!("{} ms: {} gets {} as {}", self.clock, worker.name, task["payload"], task["delivery"]);
            worker.tasks.push_back(task);
        }
    }

    /// Lets a worker finish, start or report on tasks. Returns false if it exits or crashes.
    fn step_worker(&mut self, worker: &mut FleetWorker, runs: &mut [usize], has_poison: bool) -> bool {
        loop {
            self.receive_tasks(worker);
            if worker.is_draining && worker.busy_until.is_none() {
                return false;
            }

            let Some(task) = worker.tasks.front() else { return true };
            let [number, duration] = ["task", "ms"].map(|name| task["payload"][name].as_u64().unwrap());
            if worker.busy_until.is_none() {
                eprintln!("{} ms: {} starts task {number}", self.clock, worker.name);
                runs[usize::try_from(number).unwrap()] += 1;
                if has_poison && number == POISON {
                    return false;
                }
            }

            if *worker.busy_until.get_or_insert(self.clock + duration) > self.clock {
                let mut progress = worker_event_json("task.progress", "progress", json!({}));
                let (member, name) = self.random.pick_one(&[("causation_id", "id"), ("task_id", "task_id")]);
                progress[member] = task[name].clone();
                assert_eq!(self.post_and_await_status("fleet", &[progress]), 202);
                return true;
            }

            let ack = json!({"acknowledged_event_id": task["id"], "sequence": task["delivery"]["sequence"]});
            assert_eq!(
                self.post_and_await_status("fleet", &[worker_event_json("event.acknowledged", "ack", ack)]),
                202
            );
            worker.tasks.pop_front();
            worker.busy_until = None;
        }
    }
}
