//! Kills, pauses, partitions and database crashes under load, with two relays behind HAProxy. `FAILOVER_ROUNDS` and
//! `FAILOVER_SEED` choose the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::link::Link;
use super::proxies::{Balancer, Client};
use super::{active, database, records, relay};
use crate::client::{ack, event, nack, tracked, with};
use crate::support::postgres::{Postgres, find, free_port};
use crate::support::wait_until;

/// The clients' pause before a retry and between two batches.
const PAUSE: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// An event id and its sequence. If a post's commit fails, the event may already have been sent to a worker, and the
/// retried post then rightly delivers it with a new sequence.
type Delivery = (String, u64);

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn delivery(task: &Value) -> Delivery {
    (text(&task["id"]), task["delivery"]["sequence"].as_u64().unwrap())
}

/// What the clients know.
#[derive(Default)]
struct Ledger {
    /// The ids of the events whose post got 202.
    accepted: BTreeSet<String>,
    /// The ids of the tasks for which a worker has sent an ack.
    answered: BTreeSet<String>,
    /// When each ack got 202.
    acknowledged: BTreeMap<Delivery, Instant>,
    /// Tasks that arrived on a stream which was opened after their ack got 202.
    returned: Vec<Delivery>,
}

/// Producers and workers that retry every request until it gets 202.
struct Workload {
    client: Client,
    ledger: Mutex<Ledger>,
    stopped: AtomicBool,
}

/// Stops the workload when dropped, also if the test fails.
struct Running(Arc<Workload>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.stopped.store(true, Ordering::SeqCst);
    }
}

impl Workload {
    fn spawn_clients(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let mut threads = Vec::new();
        for worker in 0..2 {
            let (sender, tasks) = mpsc::channel();
            let [producer, reader, answerer] = [(); 3].map(|()| Arc::clone(self));
            threads.push(thread::spawn(move || producer.produce()));
            threads.push(thread::spawn(move || reader.receive(worker, &sender)));
            threads.push(thread::spawn(move || answerer.answer(&tasks)));
        }
        threads
    }

    fn is_running(&self) -> bool {
        !self.stopped.load(Ordering::SeqCst)
    }

    /// Posts until the response is 202. Returns false if the workload stops first.
    fn post(&self, session: &str, events: &[Value]) -> bool {
        while self.is_running() {
            if self.client.submit(session, events) {
                return true;
            }
            sleep(PAUSE);
        }
        false
    }

    /// Posts tasks to acknowledge, tasks to reject, and events for a subscriber that never connects.
    fn produce(&self) {
        loop {
            let mut batch = ["ack", "ack", "ack", "reject"].map(|fate| event("task.submitted", json!(fate))).to_vec();
            batch.push(event("task.output", json!({})));
            if !self.post("boss", &batch) {
                return;
            }
            self.ledger.lock().unwrap().accepted.extend(batch.iter().map(|event| text(&event["id"])));
            sleep(PAUSE);
        }
    }

    fn receive(&self, worker: u32, tasks: &mpsc::Sender<Value>) {
        while self.is_running() {
            let opened = Instant::now();
            for task in self.client.tasks(&format!("session_id=queue&worker_id=w{worker}")).into_iter().flatten() {
                let mut ledger = self.ledger.lock().unwrap();
                if ledger.acknowledged.get(&delivery(&task)).is_some_and(|time| *time < opened) {
                    ledger.returned.push(delivery(&task));
                }
                let _ = tasks.send(task);
            }
            sleep(PAUSE);
        }
    }

    fn answer(&self, received: &mpsc::Receiver<Value>) {
        while let Ok(first) = received.recv() {
            let tasks: Vec<Value> = [first].into_iter().chain(received.try_iter()).collect();
            let answer = |task: &Value| {
                let mut answer = if task["payload"] == "ack" { ack(task) } else { nack(task, false) };
                answer["payload"]["sequence"] = task["delivery"]["sequence"].clone();
                answer
            };
            let acks = || tasks.iter().filter(|task| task["payload"] == "ack").map(delivery);
            self.ledger.lock().unwrap().answered.extend(acks().map(|(id, _)| id));
            if !self.post("queue", &tasks.iter().map(answer).collect::<Vec<_>>()) {
                return;
            }
            let mut ledger = self.ledger.lock().unwrap();
            for delivery in acks() {
                ledger.acknowledged.entry(delivery).or_insert_with(Instant::now);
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
enum Fault {
    Kill,
    Pause,
    Terminate,
    Partition,
    CrashDatabase,
}

#[test]
fn seeded_faults_lose_no_accepted_task_and_return_no_acknowledged_one() {
    use Fault::*;
    const FAULTS: [Fault; 5] = [Kill, Pause, Terminate, Partition, CrashDatabase];
    let Some(postgres) = find("haproxy").and_then(|_| Postgres::start()) else { return };
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let (rounds, seed): (u64, u64) = (setting("FAILOVER_ROUNDS", 5), setting("FAILOVER_SEED", 1));
    let mut state = seed;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };

    let links = [(); 2].map(|()| Link::to(postgres.port));
    let addresses = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let spawn = |index: usize| {
        relay(&database(links[index].port), |options| {
            options.env("AEP_PORT", addresses[index].port()).env("AEP_LEASE_TIME", 1);
        })
    };
    let is_active = |index: usize| {
        let health = Client::new(addresses[index], REQUEST_TIMEOUT).get("/healthz/active");
        health.is_some_and(|response| response.status() == 200)
    };
    let mut relays = [0, 1].map(spawn);
    let faster_checks = [("inter 500ms", "inter 200ms"), ("timeout check 2s", "timeout check 500ms")];
    let balancer = Balancer::start("haproxy", addresses, &faster_checks).unwrap();
    let client = Client::new(balancer.address, REQUEST_TIMEOUT);
    let queue = with(with(with(tracked(), "types", "task.submitted"), "prefetch", 20), "ack_timeout_ms", 1000);
    for (session, filter) in [("queue", queue), ("absent", with(tracked(), "types", "task.output"))] {
        let request = [event("subscription.requested", filter)];
        wait_until("the subscription is stored", || client.submit(session, &request));
    }
    let workload = Arc::new(Workload { client, ledger: Mutex::default(), stopped: AtomicBool::new(false) });
    let (running, threads) = (Running(Arc::clone(&workload)), workload.spawn_clients());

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
        let fault = FAULTS[if is_first_cycle { round } else { random(FAULTS.len() as u64) } as usize];
        let awaits_takeover = (is_first_cycle || random(3) == 0) && fault != CrashDatabase;
        let victim = holder.unwrap() ^ usize::from(random(6) == 0 && !awaits_takeover);
        let (time, directions) = (Duration::from_millis(random(1500)), random(3));
        let length = if awaits_takeover { "until the takeover".to_owned() } else { format!("for {time:?}") };
        eprintln!("seed {seed}, round {round}: {fault:?} (relay {victim}) {length}");
        match fault {
            Kill => relays[victim].kill(),
            Terminate => assert!(relays[victim].term().success()),
            Pause => relays[victim].signal("STOP"),
            Partition => links[victim].hold(directions != 0, directions != 1),
            CrashDatabase => postgres.control("stop -m immediate -D primary"),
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
            Partition => links[victim].release(),
            CrashDatabase => postgres.control(&format!("start -D primary -o -p{}", postgres.port)),
        }
    }
    workload.await_progress();
    relays.iter_mut().for_each(|server| server.kill());
    drop((running, balancer));
    threads.into_iter().for_each(|thread| thread.join().unwrap());

    // A new relay knows only what is in the database.
    let server = active(&database(postgres.port), |_| {});
    let (pending, dead) = (records(&server, "pending"), records(&server, "dlq"));
    let stored = |record: &Value, id: &str| (text(&record[id]), record["sequence"].as_u64().unwrap());
    let pending: Vec<Delivery> = pending.iter().map(|record| stored(record, "event_id")).collect();
    let dead: Vec<Delivery> = dead.iter().map(|record| stored(record, "original_event_id")).collect();
    let ledger = workload.ledger.lock().unwrap();
    let mut kept = BTreeSet::new();
    for delivery in pending.iter().chain(&dead) {
        assert!(kept.insert(&delivery.0), "{delivery:?} is stored twice");
        assert!(!ledger.acknowledged.contains_key(delivery), "{delivery:?} was acknowledged and is still stored");
    }
    let lost: Vec<_> =
        ledger.accepted.iter().filter(|id| !kept.contains(id) && !ledger.answered.contains(*id)).collect();
    assert!(lost.is_empty(), "accepted and lost: {lost:?}");
    assert!(ledger.returned.is_empty(), "acknowledged and delivered again: {:?}", ledger.returned);
    eprintln!(
        "{rounds} rounds: {} accepted, {} acknowledged, {} pending, {} dead letters",
        ledger.accepted.len(),
        ledger.acknowledged.len(),
        pending.len(),
        dead.len()
    );
}
