//! The history thread as the simulation runs it: step by step, on a database in memory that can be slow or fail.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::{publish_request, simulated_relays};
use crate::engine::service::{Admits, CoreId};
use crate::limits::Limits;
use crate::protocol::simulation::machine::{BackgroundThread, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::relay::archive::ArchiveWorker;
use crate::relay::archive::expiry_clock::ClockReading;
use crate::relay::{Relay, RelayMail};
use crate::store::history::{HistoryDatabase, RetentionLimits};

/// An age limit that no simulation reaches.
pub(super) const FOREVER: Duration = Duration::from_secs(1 << 30);

pub(super) struct SimulatedDisk {
    worker: ArchiveWorker,
    now_ms: u64,
    /// The iterations of any core that pass before the thread runs again.
    pause: u64,
    /// The answers that the cores get after the pause.
    answers: Vec<(CoreId, RelayMail)>,
}

impl SimulatedDisk {
    pub(super) fn empty_database(age: Duration) -> HistoryDatabase {
        HistoryDatabase::in_memory(RetentionLimits { bytes: 1 << 30, age })
    }

    /// Gives the relays of a new machine the history in `database`.
    pub(super) fn attach_to_relays(
        machine: &mut SimEngine<Relay>,
        database: HistoryDatabase,
        now_ms: u64,
    ) -> Rc<RefCell<Self>> {
        let shared = Arc::clone(&machine.cores[0].protocol.shared);
        let relays = machine.cores.iter_mut().map(|core| &mut core.protocol);
        let worker = ArchiveWorker::attach_to_relays(database, relays, shared, Arc::default()).unwrap();
        let disk = Rc::new(RefCell::new(Self { worker, now_ms, pause: 0, answers: Vec::new() }));
        machine.set_background_thread(disk.clone());
        disk
    }

    /// Ends the thread as a crash does, so that the requests which it has not handled are lost. Returns the database
    /// and the time.
    pub(super) fn crash(disk: Rc<RefCell<Self>>) -> (HistoryDatabase, u64) {
        let Self { worker, now_ms, .. } = Rc::into_inner(disk).expect("the machine should be gone").into_inner();
        let mut database = worker.into_database();
        database.discard_memory_state();
        (database, now_ms)
    }

    pub(super) fn advance_time(&mut self, milliseconds: u64) {
        self.now_ms += milliseconds;
    }

    pub(super) fn set_failing(&mut self, fails: bool) {
        self.worker.database().set_commits_failing(fails);
    }

    /// Handles the waiting requests, even during a stall.
    pub(super) fn handle_requests(&mut self) {
        let now = ClockReading { wall_ms: self.now_ms, monotonic_ms: self.now_ms };
        self.worker.step(now, &mut |core, mail| self.answers.push((core, mail)));
    }

    pub(super) fn stall_for_iterations(&mut self, iterations: u64) {
        self.pause = iterations;
    }
}

impl BackgroundThread<RelayMail> for SimulatedDisk {
    fn step(&mut self, random: &mut Random) -> Vec<(CoreId, RelayMail)> {
        if self.pause > 0 {
            self.pause -= 1;
            return Vec::new();
        }

        self.handle_requests();
        self.pause = if random.is_true_with_odds(1, 20) { random.number_below(30) } else { random.number_below(2) };
        std::mem::take(&mut self.answers)
    }

    fn has_work(&self) -> bool {
        self.worker.waiting_request_count() > 0 || !self.answers.is_empty()
    }
}

#[test]
fn a_stalled_disk_holds_publishers_back_and_lets_consumers_subscribe() {
    let mut random = Random(1);
    let limits = Limits { write_queue_bytes_max: 64 << 10, ..Limits::default() };
    let mut machine = simulated_relays(2, &limits, &mut random);
    let disk = SimulatedDisk::attach_to_relays(&mut machine, SimulatedDisk::empty_database(FOREVER), 1);
    disk.borrow_mut().stall_for_iterations(u64::MAX);

    let mut run = |machine: &mut SimEngine<Relay>| {
        (0..100).for_each(|iteration| machine.run_iteration(iteration % 2, &mut random))
    };
    let event = |seq: usize| {
        let envelope = r#""aep":"0.1","type":"run.started","time":"2026-01-01T00:00:00Z","source":"x","agent":"a""#;
        format!(r#"{{{envelope},"id":"e{seq}","session":"s{}","seq":{seq}}}"#, seq % 7)
    };

    let posts: Vec<_> = (0..200).map(|seq| machine.connect(seq % 2, publish_request(event(seq).into()))).collect();
    run(&mut machine);
    let stream = machine.connect(0, SimRequest::new("GET /stream?cursor=now", ""));
    run(&mut machine);

    let received = |machine: &mut SimEngine<Relay>| String::from_utf8(machine.socket(stream).unwrap().received.clone());
    let opening = received(&mut machine).unwrap();
    let count_events = |text: &str| text.matches(r#"data: {"aep""#).count();
    assert!(opening.contains(r#""live":true"#) && count_events(&opening) == 0, "{opening}");
    assert!(posts.iter().all(|post| machine.socket(*post).unwrap().answers.is_empty()));
    assert!(machine.cores.iter().all(|core| core.protocol.ingest.has_batches_to_send()), "there is no backpressure");

    disk.borrow_mut().stall_for_iterations(0);
    machine.run_until_idle(&mut random);
    assert!(posts.iter().all(|post| machine.socket(*post).unwrap().answers[0].status == 202));
    assert_eq!(count_events(&received(&mut machine).unwrap()), posts.len());
}

#[test]
fn clients_that_hang_up_cannot_queue_unlimited_work_for_a_stalled_disk() {
    for line in ["DELETE /history?session=s", "GET /history"] {
        let mut random = Random(1);
        let mut machine = simulated_relays(1, &Limits::default(), &mut random);
        let disk = SimulatedDisk::attach_to_relays(&mut machine, SimulatedDisk::empty_database(FOREVER), 1);
        disk.borrow_mut().stall_for_iterations(u64::MAX);
        let mut refused = 0;
        for _ in 0..20 {
            let client = machine.connect(0, SimRequest::new(line, ""));
            (0..20).for_each(|_| machine.run_iteration(0, &mut random));
            refused += machine.socket(client).unwrap().answers.iter().filter(|answer| answer.status == 503).count();
            machine.disconnect(client);
        }
        assert_eq!(disk.borrow().worker.waiting_request_count(), 8, "{line}");
        assert_eq!(refused, if line.starts_with("DELETE") { 12 } else { 0 });
        disk.borrow_mut().stall_for_iterations(0);
        machine.run_until_idle(&mut random);
        let client = machine.connect(0, SimRequest::new(line, ""));
        machine.run_until_idle(&mut random);
        assert_eq!(machine.socket(client).unwrap().answers[0].status, 200, "{line}");
    }
}

#[test]
fn an_agent_that_lags_while_its_command_is_stored_gets_the_command_once() {
    let mut random = Random(1);
    let limits = Limits { write_queue_bytes_max: 64 << 10, ..Limits::default() };
    let mut machine = simulated_relays(1, &limits, &mut random);
    let disk = SimulatedDisk::attach_to_relays(&mut machine, SimulatedDisk::empty_database(FOREVER), 1);
    let envelope = r#""aep":"0.1","time":"2026-01-01T00:00:00Z","source":"x","agent":"a","session":"s""#;
    let event = |seq: usize, bytes: usize| {
        format!(r#"{{{envelope},"type":"run.started","id":"e{seq}","seq":{seq},"pad":"{}"}}"#, "x".repeat(bytes))
    };
    let hello = r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"a"},
                    "capabilities":{"control":{"accepts":["control.cancel"]}}}"#;
    let subscribe = r#"{"type":"subscribe","id":"all","filter":{},"cursor":"now"}"#;
    let [agent, sender] = [0, 0].map(|core| machine.connect(core, SimRequest::websocket_upgrade("/socket")));
    machine.socket(agent).unwrap().inbox.extend([hello.into(), event(0, 1).into(), subscribe.into()]);
    machine.socket(sender).unwrap().inbox.push_back(hello.into());
    machine.run_until_idle(&mut random);

    // Runs the core for a while, and returns the bytes in the agent's write queue.
    let mut run = |machine: &mut SimEngine<Relay>| {
        for _ in 0..200 {
            machine.cores[0].out.admits = Admits::Everything;
            machine.run_iteration(0, &mut random);
        }
        machine.socket(agent).unwrap().queued
    };
    // The agent stops reading. Events may use half of its queue, so the first fits and the second does not.
    let first = event(1, 31 << 10);
    let second = event(2, 1 << 10);
    machine.socket(agent).unwrap().window = 0;
    machine.connect(0, publish_request(first.clone().into()));
    assert!(run(&mut machine) > first.len(), "the agent fell behind too early");
    disk.borrow_mut().stall_for_iterations(u64::MAX);
    machine.connect(0, publish_request(second.clone().into()));
    let queued = run(&mut machine);
    let command = format!(r#"{{{envelope},"type":"control.cancel","id":"c"}}"#);
    machine.socket(sender).unwrap().inbox.push_back(command.clone().into());
    assert!(run(&mut machine) > queued + command.len(), "the command waits for the disk");
    disk.borrow_mut().stall_for_iterations(0);
    assert!(run(&mut machine) < queued + second.len(), "the agent did not fall behind");
    machine.run_until_idle(&mut random);
    let received = String::from_utf8_lossy(&machine.socket(agent).unwrap().received);
    assert_eq!([first, second, command].map(|text| received.matches(&text).count()), [1, 1, 1]);
}

#[test]
fn erasures_that_do_not_wait_pause_the_overwriting_until_a_tick_or_a_client_that_waits() {
    let mut random = Random(1);
    let mut machine = simulated_relays(1, &Limits::default(), &mut random);
    let disk = SimulatedDisk::attach_to_relays(&mut machine, SimulatedDisk::empty_database(FOREVER), 1000);
    let envelope = r#""aep":"0.1","type":"run.started","time":"2026-01-01T00:00:00Z","source":"x","agent":"a""#;
    for name in ["a", "b", "c"] {
        let event = format!(r#"{{{envelope},"id":"{name}","session":"{name}","seq":0}}"#);
        machine.connect(0, publish_request(event.into()));
    }
    machine.run_until_idle(&mut random);
    assert_eq!(disk.borrow_mut().worker.database().session_count(), 3);

    // The history thread's ticks are at 1,000 and 2,000 ms.
    for (elapsed_ms, query, status, is_paused) in [
        (500, "a&wait=0", 202, true),
        (0, "unknown", 200, false),
        (0, "b&wait=0", 202, true),
        (500, "c&wait=0", 202, false),
    ] {
        disk.borrow_mut().advance_time(elapsed_ms);
        let client = machine.connect(0, SimRequest::new(&format!("DELETE /history?session={query}"), ""));
        machine.run_until_idle(&mut random);
        (0..100).for_each(|_| disk.borrow_mut().handle_requests());

        assert_eq!(machine.socket(client).unwrap().answers[0].status, status, "{query}");
        assert_eq!(disk.borrow_mut().worker.database().is_erasing(), is_paused, "{query}");
    }
}

#[test]
fn a_session_takes_new_events_while_its_old_ones_are_being_erased() {
    let mut random = Random(1);
    let mut machine = simulated_relays(2, &Limits::default(), &mut random);
    let disk = SimulatedDisk::attach_to_relays(&mut machine, SimulatedDisk::empty_database(FOREVER), 1);
    let event = |seq: usize| {
        let envelope = r#""aep":"0.1","type":"run.started","time":"2026-01-01T00:00:00Z","source":"x","agent":"a""#;
        format!(r#"{{{envelope},"id":"e{seq}","session":"s","seq":{seq}}}"#)
    };
    (0..400).for_each(|seq| _ = machine.connect(0, publish_request(event(seq).into())));
    machine.run_until_idle(&mut random);

    let eraser = machine.connect(1, SimRequest::new("DELETE /history?session=s", ""));
    while disk.borrow_mut().worker.database().session_count() > 0 {
        (0..2).for_each(|core| machine.run_iteration(core, &mut random));
    }
    assert!(disk.borrow_mut().worker.database().is_erasing());

    let publisher = machine.connect(0, publish_request(event(0).into()));
    while machine.socket(publisher).unwrap().answers.is_empty() {
        (0..2).for_each(|core| machine.run_iteration(core, &mut random));
    }
    assert!(machine.socket(eraser).unwrap().answers.is_empty(), "the publisher waited for the erasure");

    machine.run_until_idle(&mut random);
    assert_eq!([publisher, eraser].map(|client| machine.socket(client).unwrap().answers[0].status), [202, 200]);

    let stream = machine.connect(0, SimRequest::new("GET /stream?from=all", ""));
    machine.run_until_idle(&mut random);
    assert_eq!(String::from_utf8_lossy(&machine.socket(stream).unwrap().received).matches("data:").count(), 1);
}
