//! A WebSocket's window of pending replies: their order, what a pong confirms, and the limits.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use serde_json::{Value, json};

use super::disk::{FOREVER, SimulatedDisk};
use super::{SEEDS, simulated_relays};
use crate::engine::service::Admits;
use crate::limits::Limits;
use crate::protocol::simulation::for_each_seed;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::relay::Relay;
use crate::relay::websocket::flow_control::WINDOW_REPLIES;
use crate::wire::websocket::frame::frame_len;

struct ReplyWindowFixture {
    machine: SimEngine<Relay>,
    random: Random,
}

impl ReplyWindowFixture {
    fn new(seed: u64, cores: usize, write_queue_bytes_max: usize) -> Self {
        let mut random = Random(seed);
        let limits = Limits { write_queue_bytes_max, ..Limits::default() };
        Self { machine: simulated_relays(cores, &limits, &mut random), random }
    }

    fn add_disk(&mut self) -> Rc<RefCell<SimulatedDisk>> {
        SimulatedDisk::attach_to_relays(&mut self.machine, SimulatedDisk::empty_database(FOREVER), 1)
    }

    fn connect(&mut self) -> SimConn {
        let client = self.machine.connect(0, SimRequest::websocket_upgrade("/socket"));
        self.send(client, &json!({"type": "hello", "versions": ["0.1"], "role": "both", "identity": {"agent": "a"}}));
        self.run_until_idle();
        assert_eq!(self.receive(client).len(), 1);
        client
    }

    fn send(&mut self, client: SimConn, message: &Value) {
        self.machine.socket(client).unwrap().inbox.push_back(message.to_string().into());
    }

    /// Takes the complete frames that a client has received.
    fn receive(&mut self, client: SimConn) -> Vec<Value> {
        let received = &mut self.machine.socket(client).unwrap().received;
        let mut messages = Vec::new();
        while let Some(len) = frame_len(received).filter(|len| *len <= received.len()) {
            let head = if received[1] == 126 { 4 } else { 2 };
            messages.push(serde_json::from_slice(&received[head..len]).unwrap());
            received.drain(..len);
        }
        messages
    }

    fn unread_message_count(&mut self, client: SimConn) -> usize {
        self.machine.socket(client).unwrap().inbox.len()
    }

    fn run(&mut self, iterations: usize) {
        (0..iterations).for_each(|_| self.machine.run_iteration(0, &mut self.random));
    }

    fn run_until_idle(&mut self) {
        self.machine.run_until_idle(&mut self.random);
    }

    fn disconnect_and_assert_empty(&mut self, clients: &[SimConn]) {
        clients.iter().for_each(|client| _ = self.machine.disconnect(*client));
        self.run_until_idle();
        self.machine.cores.iter().for_each(|core| core.protocol.check_empty());
    }
}

fn event_json(id: usize, session: usize) -> Value {
    json!({
        "aep": "0.1", "id": id.to_string(), "type": "progress.step", "time": "2026-01-01T00:00:00Z",
        "source": "x", "agent": "a", "session": format!("s{session}"), "seq": id,
    })
}

fn ping_json(id: usize) -> Value {
    json!({"type": "ping", "t": id})
}

/// Returns a random message, and the type of its reply. A valid event has none, and starts a session.
fn random_message(random: &mut Random, id: usize) -> (Value, Option<&'static str>) {
    let request = |kind| json!({"type": kind, "id": id.to_string(), "filter": {"session": "none"}});
    let mut event = event_json(id, id);
    if random.is_true_with_odds(1, 10) {
        // Large enough to be parsed in a later iteration.
        event["data"] = json!({"text": "x".repeat(3000)});
    }
    match random.number_below(24) {
        0 => (request("subscribe"), Some("subscribed")),
        1 => (request("unsubscribe"), Some("unsubscribed")),
        2 => (request("roster"), Some("roster")),
        3 => {
            event["type"] = "control.cancel".into();
            event.as_object_mut().unwrap().remove("seq");
            (event, Some("error"))
        }
        4 => {
            event["aep"] = Value::Null;
            (event, Some("error"))
        }
        5..=13 => (ping_json(id), Some("pong")),
        _ => (event, None),
    }
}

#[test]
fn replies_keep_their_order_and_a_pong_follows_the_buffering_of_all_earlier_events() {
    for_each_seed(SEEDS, |seed| {
        let cores = [1, 2, 4][seed as usize % 3];
        let mut setup = ReplyWindowFixture::new(seed, cores, if seed % 2 == 0 { 8 << 20 } else { 64 << 10 });
        let _disk = (seed % 5 == 1).then(|| setup.add_disk());
        // One client's pong can cover the other's events. The client of a message is its id modulo 2.
        let clients = [setup.connect(), setup.connect()];
        let ids_of = |client: usize, end: usize| (client..end).step_by(clients.len());

        let script: Vec<_> = (0..160).map(|id| random_message(&mut setup.random, id)).collect();
        let mut expected = [0, 1].map(|client| {
            ids_of(client, script.len()).filter_map(|id| Some((id, script[id].1?))).collect::<VecDeque<_>>()
        });
        let mut unsent = script.iter().enumerate();
        // With few messages per iteration, a ping often arrives after its events have been buffered.
        let messages_per_iteration = setup.random.pick_one(&[1, 3, script.len()]);
        for _ in 0..100_000 {
            for (id, (message, _)) in unsent.by_ref().take(messages_per_iteration) {
                setup.send(clients[id % clients.len()], message);
            }
            if expected.iter().all(VecDeque::is_empty) {
                break;
            }

            let core = setup.random.index_below(cores);
            let admits =
                setup.random.pick_one(&[Admits::Nothing, Admits::Little, Admits::Everything, Admits::Everything]);
            setup.machine.cores[core].out.admits = admits;
            setup.machine.run_iteration_under_load(core, &mut setup.random);

            for (client, expected) in expected.iter_mut().enumerate() {
                for reply in setup.receive(clients[client]) {
                    let (id, kind) = expected.pop_front().expect("there are more replies than requests");
                    let named = ["t", "cause", "id"].iter().find_map(|name| reply.get(name)).unwrap().to_string();
                    assert_eq!((reply["type"].as_str(), named.trim_matches('"')), (Some(kind), &*id.to_string()));
                    for earlier in ids_of(client, id).filter(|earlier| kind == "pong" && script[*earlier].1.is_none()) {
                        let mut owners = setup.machine.cores.iter().map(|core| &core.protocol.owner);
                        let is_buffered = owners.any(|owner| owner.describe_session(&format!("s{earlier}")).is_some());
                        assert!(is_buffered, "pong {id} overtook event {earlier}");
                    }
                }
            }
        }

        assert!(expected.iter().all(VecDeque::is_empty), "a request got no reply");
        setup.disconnect_and_assert_empty(&clients);
    });
}

#[test]
fn a_publisher_is_read_until_its_reply_window_is_full() {
    let mut setup = ReplyWindowFixture::new(1, 1, 8 << 20);
    let disk = setup.add_disk();
    let client = setup.connect();
    disk.borrow_mut().stall_for_iterations(u64::MAX);
    let count = WINDOW_REPLIES as usize + 10;
    for id in 0..count {
        setup.send(client, &event_json(id, 0));
        setup.send(client, &ping_json(id));
    }
    setup.run(1000);
    assert_eq!((setup.unread_message_count(client), setup.receive(client).len()), (2 * 10, 0));
    disk.borrow_mut().stall_for_iterations(0);
    setup.run_until_idle();
    let pongs: Vec<_> = (0..count).map(|id| json!({"type": "pong", "t": id})).collect();
    assert_eq!(setup.receive(client), pongs);
}

#[test]
fn each_publisher_gets_one_pending_reply_when_the_cores_reply_window_is_full() {
    let mut setup = ReplyWindowFixture::new(1, 1, 64 << 10);
    let disk = setup.add_disk();
    let clients = [setup.connect(), setup.connect()];
    disk.borrow_mut().stall_for_iterations(u64::MAX);
    for (session, client) in clients.into_iter().enumerate() {
        setup.send(client, &event_json(session, session));
        (0..100).for_each(|id| setup.send(client, &ping_json(id)));
        setup.run(200);
    }
    assert!((70..90).contains(&setup.unread_message_count(clients[0])), "4 KiB hold about 20 pongs");
    assert_eq!(setup.unread_message_count(clients[1]), 99);
    setup.machine.disconnect(clients[0]);
    disk.borrow_mut().stall_for_iterations(0);
    setup.run_until_idle();
    assert_eq!(setup.receive(clients[1]).len(), 100);
    setup.disconnect_and_assert_empty(&clients[1..]);
}

#[test]
fn a_failed_write_confirms_nothing_and_disconnects_only_publishers_with_unconfirmed_events() {
    let mut setup = ReplyWindowFixture::new(1, 1, 8 << 20);
    let disk = setup.add_disk();
    let [confirmed, unconfirmed] = [setup.connect(), setup.connect()];
    setup.send(confirmed, &event_json(0, 0));
    setup.send(confirmed, &ping_json(0));
    setup.run_until_idle();
    disk.borrow_mut().stall_for_iterations(u64::MAX);
    for id in 1..5 {
        setup.send(unconfirmed, &event_json(id, 1));
        setup.send(unconfirmed, &ping_json(id));
    }
    setup.send(unconfirmed, &json!({"type": "subscribe", "id": "held"}));
    setup.run(100);
    disk.borrow_mut().set_failing(true);
    disk.borrow_mut().stall_for_iterations(0);
    setup.run_until_idle();
    let kinds: Vec<_> = setup.receive(unconfirmed).iter().map(|message| message["type"].clone()).collect();
    assert_eq!(kinds, ["closing"]);
    assert!(!setup.machine.socket(confirmed).unwrap().is_closing());
    setup.disconnect_and_assert_empty(&[confirmed, unconfirmed]);
}

#[test]
fn a_failed_write_refuses_no_batch_of_another_connection() {
    let mut setup = ReplyWindowFixture::new(1, 1, 8 << 20);
    let disk = setup.add_disk();
    let [consumer, failed, other] = [setup.connect(), setup.connect(), setup.connect()];
    setup.send(consumer, &json!({"type": "subscribe", "id": "all"}));
    setup.run_until_idle();
    assert_eq!(setup.receive(consumer)[0]["type"], "subscribed");

    // The core learns of the first event's failure only after it has sent all three.
    disk.borrow_mut().stall_for_iterations(u64::MAX);
    for (id, sender) in [failed, failed, other].into_iter().enumerate() {
        setup.send(sender, &event_json(id, id));
        setup.run(20);

        let mut disk = disk.borrow_mut();
        disk.set_failing(id == 0);
        disk.advance_time(200);
        disk.handle_requests();
    }
    disk.borrow_mut().stall_for_iterations(0);
    setup.run_until_idle();

    assert_eq!(setup.receive(consumer), [event_json(2, 2)]);
    setup.disconnect_and_assert_empty(&[consumer, failed, other]);
}

#[test]
fn no_event_overtakes_a_failed_write_of_its_session() {
    const SESSIONS: usize = 3;
    let mut disconnects = 0;

    for_each_seed(SEEDS, |seed| {
        let cores = 1 + seed as usize % 3;
        let mut setup = ReplyWindowFixture::new(seed, cores, 8 << 20);
        let disk = setup.add_disk();
        let [consumer, publisher] = [setup.connect(), setup.connect()];
        setup.send(consumer, &json!({"type": "subscribe", "id": "all"}));
        setup.run_until_idle();
        assert_eq!(setup.receive(consumer)[0]["type"], "subscribed");

        for id in 0..60 {
            let mut event = event_json(id, id % SESSIONS);
            if setup.random.is_true_with_odds(1, 3) {
                // Large enough to be parsed in a later iteration.
                event["data"] = json!({"text": "x".repeat(3000)});
            }
            setup.send(publisher, &event);
        }

        for _ in 0..200 {
            disk.borrow_mut().set_failing(setup.random.is_true_with_odds(1, 4));
            disk.borrow_mut().advance_time(200);
            setup.machine.run_iteration(setup.random.index_below(cores), &mut setup.random);
        }
        disk.borrow_mut().set_failing(false);
        setup.run_until_idle();

        let mut expected: [usize; SESSIONS] = std::array::from_fn(|session| session);
        for event in setup.receive(consumer) {
            let seq = event["seq"].as_u64().unwrap() as usize;
            assert_eq!(seq, expected[seq % SESSIONS]);
            expected[seq % SESSIONS] += SESSIONS;
        }
        disconnects += usize::from(setup.machine.socket(publisher).is_none_or(|socket| socket.is_closing()));
        setup.disconnect_and_assert_empty(&[consumer, publisher]);
    });
    assert!(disconnects > 0, "no write has failed");
}
