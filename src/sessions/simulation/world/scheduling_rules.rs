//! Random fleets on several shared queues. After every step, the five rules of the scheduler are checked against what
//! the workers saw, the database and the admin API.

use serde_json::{Value, json};

use super::World;
use super::fleet::worker_event_json;
use crate::limits::Limits;
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::simulation::sse_client::SseClient;

const TASKS: usize = 40;
const POISON: usize = 7;
/// How long last attempts may wait after a worker's first answer.
const EXIT_MS: u64 = 3000;
const UNLIMITED: usize = usize::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkerBehavior {
    Fast,
    Slow,
    Frozen,
    Rejects,
    /// Crashes on every task, and returns under the same name.
    Restarts,
    /// Crashes on every task, and returns under a new name.
    IsReplaced,
    ExitsAfterOne,
}

const FAULTS: [WorkerBehavior; 5] = [
    WorkerBehavior::Frozen,
    WorkerBehavior::Rejects,
    WorkerBehavior::Restarts,
    WorkerBehavior::IsReplaced,
    WorkerBehavior::ExitsAfterOne,
];

#[derive(Debug, Default)]
struct ModelTask {
    queue: usize,
    max_attempts: u64,
    starts: u64,
    /// The number of its latest attempt.
    attempt: u64,
    is_done: bool,
    /// A worker crashed or froze while it held the task.
    was_abandoned: bool,
    /// Its last attempt ran beside the poison task's first, when nothing marked that task as dangerous.
    met_unknown_poison: bool,
    /// Its last attempt went to a worker that runs one task, but has a larger `prefetch`.
    met_false_prefetch: bool,
    /// The worker that has restarted under the same name while it held the task, until the task is sent again.
    restarted_holder: Option<usize>,
}

struct RunningTask {
    task: usize,
    sequence: u64,
    ends_at: u64,
}

struct ModelWorker {
    conduct: WorkerBehavior,
    name: String,
    stream: SseClient,
    running: Vec<RunningTask>,
    /// The times of this process's acks.
    acks: Vec<u64>,
    /// This process has reported progress on two tasks at once.
    is_parallel: bool,
    has_reported: bool,
    restarts: usize,
}

impl ModelWorker {
    /// Returns whether the relay takes the queue's `prefetch` as proof that this worker can start the task.
    fn is_prefetch_trusted(&self, task: &ModelTask, prefetch: &[usize]) -> bool {
        self.has_reported && task.max_attempts == 1 && (2..UNLIMITED).contains(&prefetch[task.queue])
    }
}

struct RuleCheck<'a> {
    world: &'a mut World,
    /// By queue.
    prefetch: Vec<usize>,
    workers: Vec<ModelWorker>,
    tasks: Vec<ModelTask>,
    has_poison: bool,
    /// Only named queues resend their tasks to a worker that restarts.
    has_named_queues: bool,
}

impl World {
    /// Runs healthy workers beside one bad worker, one bad task, or all faults at once.
    pub(in crate::sessions::simulation) fn check_scheduling_rules(&mut self, has_named_queues: bool) {
        self.limits = Limits::default();
        self.crash_and_restart();

        let (faults, has_poison) = match self.random.index_below(FAULTS.len() + 4) {
            0 => (&FAULTS[..0], false),
            1 | 2 => (&FAULTS[..0], true),
            3 => (&FAULTS[..], true),
            fault => (&FAULTS[fault - 4..=fault - 4], false),
        };
        // A task can survive a fault only if it has attempts left when the fault shows.
        let attempts_min = match faults {
            [WorkerBehavior::Frozen | WorkerBehavior::Rejects] => 2,
            [WorkerBehavior::Restarts | WorkerBehavior::IsReplaced] => 3,
            _ => 1,
        };

        let mut check = RuleCheck::new(self, faults, has_poison, has_named_queues);
        for _ in 0..1000 {
            check.step(attempts_min);
            let pending = check.check_stored_tasks(faults.len() <= 1);
            check.check_no_task_waits_needlessly();
            if pending == 0 && check.tasks.len() == TASKS {
                return;
            }
        }

        panic!("rule 4: some tasks never ended: {:?}", check.tasks);
    }
}

impl<'a> RuleCheck<'a> {
    fn new(world: &'a mut World, faults: &[WorkerBehavior], has_poison: bool, has_named_queues: bool) -> Self {
        let prefetch: Vec<_> =
            (0..=world.random.index_below(3)).map(|_| world.random.pick_one(&[1, 1, 2, 8, UNLIMITED])).collect();
        eprintln!("prefetch {prefetch:?}, faults {faults:?}, poison {has_poison}");

        for (queue, &prefetch) in prefetch.iter().enumerate() {
            let options = json!({
                "topic": queue.to_string(), "delivery_mode": "at_least_once", "distribution": "shared",
                "prefetch": (prefetch != UNLIMITED).then_some(prefetch),
                "queue": has_named_queues.then(|| queue.to_string())
            });
            assert_eq!(
                world.post_and_await_status("fleet", &[worker_event_json("subscription.requested", "s", options)]),
                202
            );
        }

        let healthy: Vec<_> = (0..=world.random.index_below(4))
            .map(|_| world.random.pick_one(&[WorkerBehavior::Fast, WorkerBehavior::Slow]))
            .collect();
        let start = |(index, &conduct)| {
            let name = format!("{conduct:?}{index}");
            let stream = world.open_stream(&name);
            ModelWorker {
                conduct,
                name,
                stream,
                running: Vec::new(),
                acks: Vec::new(),
                is_parallel: false,
                has_reported: false,
                restarts: 0,
            }
        };
        let workers = healthy.iter().chain(faults).enumerate().map(start).collect();

        Self { world, prefetch, workers, tasks: Vec::new(), has_poison, has_named_queues }
    }

    fn step(&mut self, attempts_min: u64) {
        for _ in 0..self.world.random.index_below(8).min(TASKS - self.tasks.len()) {
            self.submit_task(attempts_min);
        }
        (0..self.workers.len()).for_each(|worker| self.step_worker(worker));
        self.world.clock += self.world.random.number_below(4000);
        self.world.run_due_work();
        self.receive_tasks();
    }

    /// Posts a task. Sometimes the first worker's connection breaks and loses what was sent on it.
    fn submit_task(&mut self, attempts_min: u64) {
        let queue = self.world.random.index_below(self.prefetch.len());
        let max_attempts = attempts_min + self.world.random.number_below(3);
        let mut task = worker_event_json("task.submitted", &self.tasks.len().to_string(), json!({}));
        task["topic"] = json!(queue.to_string());
        task["delivery"] = json!({"retry": {"max_attempts": max_attempts}});
        self.tasks.push(ModelTask { queue, max_attempts, ..ModelTask::default() });
        assert_eq!(self.world.post_and_await_status("boss", &[task]), 202);
        if self.world.random.is_true_with_odds(1, 10) {
            let held: Vec<_> = self.workers[0].running.iter().map(|run| run.sequence.to_string()).collect();
            self.reconnect(0, &format!("&resume={}", held.join(",")));
            let newest = self.tasks.len() - 1;
            assert!(
                self.tasks[newest].attempt > 0 || self.ready_tasks().contains(&newest),
                "rule 5: {newest} was not resent"
            );
        }
        self.receive_tasks();
    }

    fn reconnect(&mut self, worker: usize, parameters: &str) {
        let worker = &mut self.workers[worker];
        eprintln!("{} ms: {}{parameters} connects", self.world.clock, worker.name);
        let _unseen = self.world.machine.disconnect(worker.stream.at);
        self.world.run_due_work();
        worker.stream = self.world.open_stream(&format!("{}{parameters}", worker.name));
        self.receive_tasks();
    }

    fn crash_worker(&mut self, index: usize, keeps_name: bool) {
        let worker = &mut self.workers[index];
        let held: Vec<_> = worker.running.drain(..).map(|run| run.task).collect();
        let is_first_poisoning = self.has_poison && held.contains(&POISON) && self.tasks[POISON].attempt == 1;
        let gets_tasks_again = keeps_name && self.has_named_queues;
        for &number in &held {
            let task = &mut self.tasks[number];
            let was_suspect = std::mem::replace(&mut task.was_abandoned, true);
            task.met_unknown_poison = is_first_poisoning && task.attempt == task.max_attempts;
            let has_several_slots = (2..UNLIMITED).contains(&self.prefetch[task.queue]);
            task.met_false_prefetch =
                worker.conduct == WorkerBehavior::ExitsAfterOne && has_several_slots && !was_suspect;
            task.restarted_holder = (gets_tasks_again && task.attempt < task.max_attempts).then_some(index);
        }

        worker.acks.clear();
        worker.is_parallel = false;
        worker.has_reported = false;
        worker.restarts += 1;
        if !keeps_name {
            worker.name = format!("{:?}{index}-{}", worker.conduct, worker.restarts);
            for task in &mut self.tasks {
                task.restarted_holder.take_if(|holder| *holder == index);
            }
        }

        let has_attempts = |task: &usize| self.tasks[*task].attempt + 1 < self.tasks[*task].max_attempts;
        let expects_resend = gets_tasks_again && worker.restarts == 1 && held.iter().all(has_attempts);
        self.reconnect(index, "");
        let is_resent = |task: &usize| self.workers[index].running.iter().any(|run| run.task == *task);
        assert!(!expects_resend || held.iter().all(is_resent), "rule 5: {held:?} were not resent");
    }

    fn step_worker(&mut self, index: usize) {
        let ModelWorker { conduct, ref running, .. } = self.workers[index];
        let runs: Vec<_> = running.iter().map(|run| (run.task, run.ends_at)).collect();
        let is_poisoned = self.has_poison && runs.iter().any(|(task, _)| *task == POISON);
        let unfinished = runs.iter().filter(|(_, ends_at)| *ends_at > self.world.clock).count();
        self.workers[index].is_parallel |= conduct == WorkerBehavior::Slow && unfinished > 1;
        self.workers[index].has_reported |= conduct == WorkerBehavior::Slow && unfinished > 0;

        for (task, ends_at) in runs {
            match conduct {
                WorkerBehavior::Frozen => self.tasks[task].was_abandoned = true,
                WorkerBehavior::Rejects => self.ack_or_nack_task(index, task, "event.rejected"),
                WorkerBehavior::Restarts | WorkerBehavior::IsReplaced => {
                    return self.crash_worker(index, conduct == WorkerBehavior::Restarts);
                }
                _ if is_poisoned => {
                    let keeps_name = self.world.random.is_true_with_odds(1, 2);
                    return self.crash_worker(index, keeps_name);
                }
                WorkerBehavior::ExitsAfterOne if ends_at > self.world.clock => {
                    self.workers[index].has_reported = true;
                    return self.post_worker_event_for_task(index, task, "task.progress");
                }
                WorkerBehavior::ExitsAfterOne => {
                    self.ack_or_nack_task(index, task, "event.acknowledged");
                    return self.crash_worker(index, false);
                }
                WorkerBehavior::Slow if ends_at > self.world.clock => {
                    self.post_worker_event_for_task(index, task, "task.progress")
                }
                WorkerBehavior::Fast | WorkerBehavior::Slow => self.ack_or_nack_task(index, task, "event.acknowledged"),
            }
        }
    }

    fn ack_or_nack_task(&mut self, worker: usize, task: usize, kind: &str) {
        self.workers[worker].running.retain(|run| run.task != task);
        self.post_worker_event_for_task(worker, task, kind);
        if kind == "event.acknowledged" {
            self.tasks[task].is_done = true;
            self.workers[worker].acks.push(self.world.clock);
        }
    }

    fn post_worker_event_for_task(&mut self, worker: usize, task: usize, kind: &str) {
        let mut report = worker_event_json(
            kind,
            "r",
            json!({"worker_id": self.workers[worker].name, "attempt": self.tasks[task].attempt}),
        );
        report["causation_id"] = json!(task.to_string());
        assert_eq!(self.world.post_and_await_status("fleet", &[report]), 202);
        self.receive_tasks();
    }

    /// Starts every task that has arrived. Checks rule 2, and that no task overtakes an older one of any queue.
    fn receive_tasks(&mut self) {
        let mut first_attempts = Vec::new();
        for (index, worker) in self.workers.iter_mut().enumerate() {
            let Some(socket) = self.world.machine.socket(worker.stream.at) else { continue };
            let messages = worker.stream.parse(&std::mem::take(&mut socket.received));
            for message in messages.iter().filter(|message| message.kind == "task.submitted") {
                let delivery = serde_json::from_str::<Value>(&message.data).unwrap()["delivery"].take();
                let number: usize = message.id.parse().unwrap();
                let task = &mut self.tasks[number];
                task.starts += 1;
                task.attempt = delivery["attempt"].as_u64().unwrap();
                eprintln!("{} ms: {} starts {number}: {task:?}", self.world.clock, worker.name);
                assert!(task.starts == task.attempt && task.starts <= task.max_attempts && !task.is_done, "rule 2");

                task.restarted_holder = None;
                let ends_at = self.world.clock + self.world.random.pick_one(&[3000, 8000, 45_000]);
                worker.running.push(RunningTask {
                    task: number,
                    sequence: delivery["sequence"].as_u64().unwrap(),
                    ends_at,
                });
                first_attempts.extend((task.attempt == 1).then_some((index, number)));
            }
        }

        for (worker, number) in first_attempts {
            let mut older = self.tasks[..number].iter().filter(|task| task.attempt == 0 && task.max_attempts > 1);
            let overtaken = older
                .find(|task| self.running_task_count(&self.workers[worker], task.queue) < self.prefetch[task.queue]);
            assert!(overtaken.is_none(), "rule 4: {number} overtook {overtaken:?}");
        }
    }

    fn running_task_count(&self, worker: &ModelWorker, queue: usize) -> usize {
        worker.running.iter().filter(|run| self.tasks[run.task].queue == queue).count()
    }

    /// Checks rule 1, and rule 3 if there is at most one fault. Returns the number of pending tasks.
    fn check_stored_tasks(&self, has_one_fault: bool) -> usize {
        let [pending, dead] = ["pending", "dead_letter"]
            .map(|table| self.world.store.query_strings(&format!("SELECT event_id FROM {table}")));
        for (number, task) in self.tasks.iter().enumerate() {
            let [is_pending, is_dead] = [&pending, &dead].map(|ids| ids.contains(&number.to_string()));
            assert!(task.is_done || is_pending || is_dead, "rule 1: {number} is lost");
            assert!(!is_dead || task.starts == task.max_attempts, "{number} had attempts left");
            let is_doomed = task.met_unknown_poison || task.met_false_prefetch || (self.has_poison && number == POISON);
            assert!(!is_dead || !has_one_fault || is_doomed, "rule 3: {number} is dead");
        }
        pending.len()
    }

    /// Returns the tasks that are neither leased nor in their backoff.
    fn ready_tasks(&mut self) -> Vec<usize> {
        let at = self.world.connect(SimRequest::new("GET /aep/api/pending", ""));
        self.world.run_due_work();
        let response = self.world.machine.socket(at).unwrap().answers.pop_front().unwrap();
        let _unseen = self.world.machine.disconnect(at);
        let list: Value = serde_json::from_slice(&response.body).unwrap();
        let ready = list["records"].as_array().unwrap().iter().filter(|record| record["next_retry_at"].is_null());
        ready.map(|record| record["event_id"].as_str().unwrap().parse().unwrap()).collect()
    }

    /// Checks rule 4, and that no worker exceeds its credit.
    fn check_no_task_waits_needlessly(&mut self) {
        let now = self.world.clock;
        let mut ready = self.ready_tasks();
        let before: Vec<_> = self.tasks.iter().map(|task| task.attempt).collect();
        self.receive_tasks();
        ready.retain(|number| self.tasks[*number].attempt == before[*number]);

        let total = *self.prefetch.iter().max().unwrap();
        let mut reserved = None;
        for (index, worker) in self.workers.iter().enumerate().filter(|(_, one)| !FAULTS.contains(&one.conduct)) {
            let own = (0..self.tasks.len()).filter(|number| self.tasks[*number].restarted_holder == Some(index));
            let ready: Vec<_> = ready.iter().copied().chain(own).collect();
            assert!(worker.running.len() <= total);
            assert!(
                self.prefetch.iter().enumerate().all(|(queue, limit)| self.running_task_count(worker, queue) <= *limit)
            );

            let fits = |task: &ModelTask| self.running_task_count(worker, task.queue) < self.prefetch[task.queue];
            let suspects = ready.iter().filter(|number| self.tasks[**number].was_abandoned);
            let has_place = |number: &&usize| {
                let queue = self.tasks[**number].queue;
                let is_older = |run: &&RunningTask| run.task < **number && self.tasks[run.task].queue == queue;
                worker.running.iter().filter(is_older).count() < self.prefetch[queue]
            };
            let oldest_suspect = suspects.filter(has_place).min();

            for &number in &ready {
                let task = &self.tasks[number];
                let has_capacity = worker.running.len() < total && fits(task);
                if has_capacity && !self.is_risky_assignment(task, worker, now) {
                    // One busy worker may be kept free of last attempts, so that an older suspect does not starve.
                    let yields =
                        task.attempt + 1 == task.max_attempts && oldest_suspect.is_some_and(|one| *one < number);
                    let is_reserved =
                        !worker.running.is_empty() && *reserved.get_or_insert(&worker.name) == &worker.name;
                    assert!(yields && is_reserved, "rule 4: {number} waits beside {}", worker.name);
                }
            }
        }
    }

    /// Returns whether rule 3 allows keeping a task from a worker that has capacity.
    fn is_risky_assignment(&self, task: &ModelTask, worker: &ModelWorker, now: u64) -> bool {
        let is_last = task.attempt + 1 == task.max_attempts;
        let held = || worker.running.iter().map(|run| &self.tasks[run.task]);
        let is_final = |other: &ModelTask| other.attempt == other.max_attempts;
        let may_meet_poison =
            held().any(|other| (is_last && other.was_abandoned) || (task.was_abandoned && is_final(other)));
        let may_be_crash_loop = worker.restarts > 0 && worker.acks.is_empty() && (is_last || task.attempt > 0);
        let may_exit = match worker.acks[..] {
            _ if worker.is_parallel || worker.is_prefetch_trusted(task, &self.prefetch) => false,
            [] => !worker.running.is_empty(),
            [first] => now <= first + EXIT_MS,
            _ => false,
        };
        let at_risk = held().filter(|other| other.was_abandoned || is_final(other)).count();
        let is_full = self.prefetch[task.queue] == UNLIMITED && at_risk >= if may_exit { 4 } else { 32 };
        may_meet_poison || may_be_crash_loop || (is_last && may_exit) || (is_full && (is_last || task.was_abandoned))
    }
}
