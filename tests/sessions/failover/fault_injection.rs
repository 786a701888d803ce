//! Kills, pauses, partitions and database crashes under load, with two relays behind HAProxy and workers that
//! reconnect and freeze. `FAILOVER_ROUNDS` and `FAILOVER_SEED` choose the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::database_proxy::DatabaseProxy;
use super::proxies::{Balancer, Client};
use super::{database_url, list_all_records, start_active_relay, start_relay};
use crate::harness::{ack_event, at_least_once_subscription, nack_event, new_event, with_json_member};
use crate::support::port::free_address;
use crate::support::postgres::Postgres;
use crate::support::random::{Random, number_from_env};
use crate::support::{require, wait_until};

/// The clients' pause before a retry and between two batches.
const PAUSE: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

const WORKERS: usize = 3;
const ACK_TIMEOUT_MS: u64 = 1000;

/// An event id and its sequence.
type Delivery = (String, u64);

fn json_string(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn task_id_and_sequence(task: &Value) -> Delivery {
    (json_string(&task["id"]), task["delivery"]["sequence"].as_u64().unwrap())
}

/// What the clients know.
#[derive(Default)]
struct ClientObservations {
    /// The ids of the events whose post got 202.
    accepted: BTreeSet<String>,
    /// The ids of the tasks for which a worker has sent an ack.
    answered: BTreeSet<String>,
    /// When each task's first ack got 202, by its id.
    acknowledged: BTreeMap<String, Instant>,
    /// The sequence with which each task first arrived, by its id.
    sequences: BTreeMap<String, u64>,
    /// Tasks that arrived on a stream which was opened after their ack got 202, and tasks to acknowledge that the queue
    /// took twice.
    returned: Vec<Delivery>,
    /// How many streams the workers have closed on purpose.
    reconnects: usize,
}

/// Producers and workers that retry every request until it gets 202.
struct Workload {
    client: Client,
    ledger: Mutex<ClientObservations>,
    stopped: AtomicBool,
    /// For each worker, whether it neither reads nor answers.
    frozen: [AtomicBool; WORKERS],
    /// For each worker, whether it must close its stream after the next task.
    reconnecting: [AtomicBool; WORKERS],
}

/// Stops the workload when dropped, also if the test fails.
struct WorkloadGuard(Arc<Workload>);

impl Drop for WorkloadGuard {
    fn drop(&mut self) {
        self.0.stopped.store(true, Ordering::SeqCst);
    }
}

impl Workload {
    fn spawn_clients(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let mut threads = Vec::new();
        for worker in 0..WORKERS {
            let (sender, tasks) = mpsc::channel();
            let [producer, reader, answerer] = [(); 3].map(|()| Arc::clone(self));
            threads.push(thread::spawn(move || producer.post_tasks_until_stopped()));
            threads.push(thread::spawn(move || reader.receive_tasks_until_stopped(worker, &sender)));
            threads.push(thread::spawn(move || answerer.ack_or_nack_tasks(worker, &tasks)));
        }
        threads
    }

    fn is_running(&self) -> bool {
        !self.stopped.load(Ordering::SeqCst)
    }

    fn wait_while_worker_is_frozen(&self, worker: usize) {
        while self.is_running() && self.frozen[worker].load(Ordering::SeqCst) {
            sleep(PAUSE);
        }
    }

    /// Posts until the response is 202. Returns false if the workload stops first.
    fn post_until_accepted(&self, session: &str, events: &[Value]) -> bool {
        while self.is_running() {
            if self.client.open_session_and_post(session, events) {
                return true;
            }
            sleep(PAUSE);
        }
        false
    }

    /// Posts tasks to acknowledge, tasks to reject, and events for a subscriber that never connects.
    fn post_tasks_until_stopped(&self) {
        loop {
            let mut batch =
                ["ack", "ack", "ack", "reject"].map(|fate| new_event("task.submitted", json!(fate))).to_vec();
            batch.push(new_event("task.output", json!({})));
            if !self.post_until_accepted("boss", &batch) {
                return;
            }
            self.ledger.lock().unwrap().accepted.extend(batch.iter().map(|event| json_string(&event["id"])));
            sleep(PAUSE);
        }
    }

    fn receive_tasks_until_stopped(&self, worker: usize, tasks: &mpsc::Sender<Value>) {
        while self.is_running() {
            let opened = Instant::now();
            for task in
                self.client.open_task_stream(&format!("session_id=queue&worker_id=w{worker}")).into_iter().flatten()
            {
                self.wait_while_worker_is_frozen(worker);
                let mut ledger = self.ledger.lock().unwrap();
                let (id, sequence) = task_id_and_sequence(&task);
                // A rejected task becomes a dead letter, and a late retry of its post then rightly delivers it again.
                let is_copy =
                    *ledger.sequences.entry(id.clone()).or_insert(sequence) != sequence && task["payload"] == "ack";
                if is_copy || ledger.acknowledged.get(&id).is_some_and(|time| *time < opened) {
                    ledger.returned.push((id, sequence));
                }
                let _ = tasks.send(task);
                if self.reconnecting[worker].swap(false, Ordering::SeqCst) {
                    ledger.reconnects += 1;
                    break;
                }
            }
            sleep(PAUSE);
        }
    }

    fn ack_or_nack_tasks(&self, worker: usize, received: &mpsc::Receiver<Value>) {
        while let Ok(first) = received.recv() {
            self.wait_while_worker_is_frozen(worker);
            let tasks: Vec<Value> = [first].into_iter().chain(received.try_iter()).collect();
            let answer = |task: &Value| {
                let mut answer = if task["payload"] == "ack" { ack_event(task) } else { nack_event(task, false) };
                answer["payload"]["sequence"] = task["delivery"]["sequence"].clone();
                answer
            };
            let acks = || tasks.iter().filter(|task| task["payload"] == "ack").map(task_id_and_sequence);
            self.ledger.lock().unwrap().answered.extend(acks().map(|(id, _)| id));
            if !self.post_until_accepted("queue", &tasks.iter().map(answer).collect::<Vec<_>>()) {
                return;
            }
            let mut ledger = self.ledger.lock().unwrap();
            for (id, _) in acks() {
                ledger.acknowledged.entry(id).or_insert_with(Instant::now);
            }
        }
    }

    /// Waits until more posts and acks have got 202 than could have been in flight.
    #[track_caller]
    fn await_progress(&self) {
        let counts = || {
            let ledger = self.ledger.lock().unwrap();
            (ledger.accepted.len(), ledger.acknowledged.len())
        };
        let before = counts();
        wait_until("tasks are accepted and acknowledged", || {
            let now = counts();
            now.0 > before.0 + 20 && now.1 > before.1 + 20
        });
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum InjectedFault {
    Kill,
    Pause,
    Terminate,
    Partition,
    CrashDatabase,
    FreezeWorker,
}

#[test]
#[ignore = "needs PostgreSQL"]
fn seeded_faults_lose_no_accepted_task_and_redeliver_no_acknowledged_one() {
    use InjectedFault::*;
    const FAULTS: [InjectedFault; 6] = [Kill, Pause, Terminate, Partition, CrashDatabase, FreezeWorker];
    require::program_path("haproxy");
    let postgres = Postgres::start();
    let rounds = number_from_env("FAILOVER_ROUNDS", 6);
    let seed = number_from_env("FAILOVER_SEED", 1);
    let mut random = Random::new(seed);

    let links = [(); 2].map(|()| DatabaseProxy::start(postgres.port));
    let addresses = [(); 2].map(|()| free_address());
    let spawn = |index: usize| {
        start_relay(&database_url(links[index].port), |options| {
            options.env("AEP_PORT", addresses[index].port()).env("AEP_LEASE_TIME", 1);
        })
    };
    let is_active = |index: usize| {
        let health = Client::new(addresses[index], REQUEST_TIMEOUT).get("/healthz/active");
        health.is_some_and(|response| response.status() == 200)
    };
    let mut relays = [0, 1].map(spawn);
    let faster_checks = [("inter 500ms", "inter 200ms"), ("timeout check 2s", "timeout check 500ms")];
    let balancer = Balancer::start("haproxy", addresses, &faster_checks);
    let client = Client::new(balancer.address, REQUEST_TIMEOUT);
    let queue = with_json_member(
        with_json_member(with_json_member(at_least_once_subscription(), "types", "task.submitted"), "prefetch", 20),
        "ack_timeout_ms",
        ACK_TIMEOUT_MS,
    );
    for (session, filter) in
        [("queue", queue), ("absent", with_json_member(at_least_once_subscription(), "types", "task.output"))]
    {
        let request = [new_event("subscription.requested", filter)];
        wait_until("the subscription is stored", || client.open_session_and_post(session, &request));
    }
    let (stopped, frozen, reconnecting) = Default::default();
    let workload = Arc::new(Workload { client, ledger: Mutex::default(), stopped, frozen, reconnecting });
    let running = WorkloadGuard(Arc::clone(&workload));
    let threads = workload.spawn_clients();

    for round in 0..rounds {
        workload.await_progress();
        let mut holder = None;
        wait_until("a relay is active", || {
            holder = (0..2).find(|index| is_active(*index));
            holder.is_some()
        });
        // Each fault first lasts until the standby has taken over. Later ones also end at random times around the end
        // of the lease, and some hit the standby.
        let is_first_cycle = round < FAULTS.len() as u64;
        let fault = FAULTS[if is_first_cycle { round } else { random.number_below(FAULTS.len() as u64) } as usize];
        let awaits_takeover =
            (is_first_cycle || random.number_below(3) == 0) && !matches!(fault, CrashDatabase | FreezeWorker);
        let victim = holder.unwrap() ^ usize::from(random.number_below(6) == 0 && !awaits_takeover);
        let time = Duration::from_millis(random.number_below(1500));
        let directions = random.number_below(3);
        let length = if awaits_takeover { "until the takeover".to_owned() } else { format!("for {time:?}") };
        eprintln!("seed {seed}, round {round}: {fault:?} (relay {victim}) {length}");
        // In every round one worker reconnects. In some, one is also frozen during the relay's fault.
        let [reconnecting, frozen] = [(); 2].map(|()| random.number_below(WORKERS as u64) as usize);
        workload.reconnecting[reconnecting].store(true, Ordering::SeqCst);
        workload.frozen[frozen].store(fault == FreezeWorker || random.number_below(3) == 0, Ordering::SeqCst);
        match fault {
            // Its leases run out, and the other workers go on.
            FreezeWorker => {
                sleep(Duration::from_millis(2 * ACK_TIMEOUT_MS));
                workload.await_progress();
            }
            Kill => relays[victim].kill(),
            Terminate => assert!(relays[victim].terminate().success()),
            Pause => relays[victim].signal("STOP"),
            Partition => links[victim].hold_traffic(directions != 0, directions != 1),
            CrashDatabase => postgres.run_pg_ctl("stop -m immediate -D primary"),
        }
        if awaits_takeover {
            wait_until("the standby takes over", || is_active(1 - victim));
            workload.await_progress();
        } else {
            sleep(time);
        }
        match fault {
            Kill | Terminate => relays[victim] = spawn(victim),
            Pause => relays[victim].signal("CONT"),
            Partition => links[victim].release_traffic(),
            CrashDatabase => postgres.run_pg_ctl(&format!("start -D primary -o -p{}", postgres.port)),
            FreezeWorker => {}
        }
        workload.frozen[frozen].store(false, Ordering::SeqCst);
    }
    workload.await_progress();
    relays.iter_mut().for_each(|server| server.kill());
    drop((running, balancer));
    threads.into_iter().for_each(|thread| thread.join().unwrap());

    // A new relay knows only what is in the database.
    let server = start_active_relay(&database_url(postgres.port), |_| {});
    let pending = list_all_records(&server, "pending");
    let dead = list_all_records(&server, "dlq");
    let stored = |record: &Value, id: &str| (json_string(&record[id]), record["sequence"].as_u64().unwrap());
    let pending: Vec<Delivery> = pending.iter().map(|record| stored(record, "event_id")).collect();
    let dead: Vec<Delivery> = dead.iter().map(|record| stored(record, "original_event_id")).collect();
    let ledger = workload.ledger.lock().unwrap();
    let mut kept = BTreeSet::new();
    for delivery in pending.iter().chain(&dead) {
        // A late retry of a post delivers a dead letter's event again. Any other second copy is an error.
        let follows_dead_letter = dead.iter().any(|(id, sequence)| *id == delivery.0 && *sequence < delivery.1);
        assert!(follows_dead_letter || kept.insert(&delivery.0), "{delivery:?} is stored twice");
        assert!(!ledger.acknowledged.contains_key(&delivery.0), "{delivery:?} was acknowledged and is still stored");
    }
    let lost: Vec<_> =
        ledger.accepted.iter().filter(|id| !kept.contains(id) && !ledger.answered.contains(*id)).collect();
    assert!(lost.is_empty(), "accepted and lost: {lost:?}");
    assert!(ledger.returned.is_empty(), "acknowledged and delivered again: {:?}", ledger.returned);
    assert!(ledger.reconnects > 0);
    eprintln!(
        "{rounds} rounds: {} accepted, {} acknowledged, {} pending, {} dead letters",
        ledger.accepted.len(),
        ledger.acknowledged.len(),
        pending.len(),
        dead.len()
    );
}
