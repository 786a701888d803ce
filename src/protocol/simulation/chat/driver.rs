//! The chat protocol's test driver: clients that send, read slowly or disconnect, and checks of what they receive.

use std::collections::BTreeMap;

use super::{Chat, ChatMail, ChatMessage};
use crate::engine::service::{Admits, ConnId, CoreId};
use crate::limits::Limits;
use crate::protocol::simulation::machine::drain::ShutdownStage;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::outbox::{FANOUT, INGEST};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::rule_checks::OrderChecker;
use crate::protocol::simulation::run_seeds;
use crate::protocol::simulation::socket::SimRequest;
use crate::wire::websocket::frame::frame_len;

const SEEDS: u64 = 300;
const STEPS: usize = 250;
/// The size that each archive reply reports to its queue.
const ARCHIVE_REPLY_BYTES: usize = 900;

struct Peer {
    at: SimConn,
    name: usize,
    sent: u64,
    /// The bytes of an incomplete frame.
    rest: Vec<u8>,
    /// The last sequence number received from each sender.
    last: BTreeMap<usize, u64>,
    received_messages: u64,
}

/// A simulated background thread that confirms messages in random order.
#[derive(Default)]
struct Archive {
    order: OrderChecker,
    to_archive: Vec<(usize, ConnId, ChatMessage)>,
}

struct ChatDriver {
    machine: SimEngine<Chat>,
    random: Random,
    archive: Archive,
    peers: Vec<Peer>,
    names: usize,
}

/// The index of the client that is never slow.
const WITNESS: usize = 0;

impl ChatDriver {
    fn new(seed: u64) -> Self {
        let limits = Limits { write_queue_bytes_max: 150, ..Limits::default() };
        let cores = [1, 2, 4][usize::try_from(seed % 3).unwrap()];
        let machine = SimEngine::new(cores, &limits, |_| {}, |_| Chat::default());
        let mut world =
            Self { machine, random: Random(seed), archive: Archive::default(), peers: Vec::new(), names: 0 };
        world.connect(0);
        world.machine.socket(world.peers[WITNESS].at).unwrap().unbounded = true;
        world
    }

    fn connect(&mut self, core: usize) {
        let at = self.machine.connect(core, SimRequest::websocket_upgrade("/chat"));
        self.peers.push(Peer {
            at,
            name: self.names,
            sent: 0,
            rest: Vec::new(),
            last: BTreeMap::new(),
            received_messages: 0,
        });
        self.names += 1;
    }

    fn run_random_step(&mut self) {
        let core = self.random.index_below(self.machine.cores.len());
        let peer = self.random.index_below(self.peers.len());
        let other = if peer == WITNESS { None } else { Some(self.peers[peer].at) };
        match (self.random.number_below(20), other) {
            (0 | 1, _) if self.peers.len() < 10 => self.connect(core),
            (2..=6, _) => self.send_messages(peer),
            (7, Some(at)) => {
                let _unseen = self.machine.disconnect(at);
                self.peers.swap_remove(peer);
            }
            (8, Some(at)) => self.machine.hang_up(at),
            (9, Some(at)) => self.machine.report_queue_overflow(at),
            (10, Some(at)) => {
                self.machine.socket(at).unwrap().window = self.random.pick_one(&[0, 3, 20, usize::MAX]);
            }
            (11..=13, _) => self.archive.confirm_some_messages(&mut self.machine, &mut self.random),
            (14, _) => self.machine.sleep_until_next_timer(core, &mut self.random),
            _ => self.machine.run_iteration(core, &mut self.random),
        }
        self.read_client_sockets();
    }

    fn send_messages(&mut self, peer: usize) {
        let peer = &mut self.peers[peer];
        let Some(socket) = self.machine.socket(peer.at).filter(|socket| !socket.is_closing()) else { return };
        for _ in 0..=self.random.number_below(3) {
            let how = self.random.pick_one(&["say", "say", "blink", "file"]);
            socket.inbox.push_back(format!("{} {} {how}", peer.name, peer.sent).into_bytes());
            peer.sent += 1;
        }
    }

    /// Processes what the clients have received, and removes closed connections.
    fn read_client_sockets(&mut self) {
        let machine = &mut self.machine;
        self.peers.retain_mut(|peer| {
            let socket = machine.socket(peer.at).unwrap();
            let received = std::mem::take(&mut socket.received);
            let is_over = socket.is_closing() && socket.queued == 0;
            peer.receive(&received);
            if is_over {
                let _unseen = machine.disconnect(peer.at);
            }
            !is_over
        });
    }

    /// Runs until every message has been read, archived and delivered.
    fn run_until_delivered(&mut self) {
        for _ in 0..500 {
            for core in 0..self.machine.cores.len() {
                self.archive.confirm_some_messages(&mut self.machine, &mut self.random);
                self.machine.run_iteration(core, &mut self.random);
            }
            self.read_client_sockets();
        }
        self.machine.run_until_idle(&mut self.random);
        self.read_client_sockets();
    }

    fn assert_all_messages_received(&self) {
        let taken: u64 = self.machine.cores.iter().map(|core| core.protocol.taken).sum();
        let witness = &self.peers[WITNESS];
        assert_eq!(witness.received_messages, taken, "every accepted message should be received");
        for peer in &self.peers {
            let last = witness.last.get(&peer.name).map_or(0, |last| last + 1);
            assert_eq!(last, peer.sent, "every message from {} should be received", peer.name);
            assert!(
                peer.last.iter().all(|(speaker, last)| witness.last[speaker] == *last),
                "every peer should receive each sender's last message"
            );
        }
    }

    fn shut_down_and_check(&mut self) {
        let archive = &mut self.archive;
        self.machine.run_until_shut_down(&mut self.random, |machine, random, core| {
            archive.confirm_some_messages(machine, random);
            if machine.cores[core].shutdown_stage() == ShutdownStage::Serve && random.is_true_with_odds(1, 3) {
                machine.begin_drain(core);
            }
        });
        let witness = &mut self.peers[WITNESS];
        let socket = self.machine.socket(witness.at).unwrap();
        socket.flush();
        witness.receive(&std::mem::take(&mut socket.received));
        let taken: u64 = self.machine.cores.iter().map(|core| core.protocol.taken).sum();
        assert_eq!(witness.received_messages, taken, "every accepted message should be received before the close");
    }

    fn disconnect_all(&mut self) {
        for peer in self.peers.drain(..) {
            let _unseen = self.machine.disconnect(peer.at);
        }
        self.machine.cores.iter().for_each(|core| core.protocol.lifecycles.assert_all_connections_closed());
    }
}

impl Archive {
    /// Collects the cores' messages, and confirms some of them.
    fn confirm_some_messages(&mut self, machine: &mut SimEngine<Chat>, random: &mut Random) {
        for (index, core) in machine.cores.iter_mut().enumerate() {
            self.to_archive
                .extend(core.protocol.to_archive.drain(..).map(|(conn, chat_message)| (index, conn, chat_message)));
        }
        for _ in 0..random.number_below(4) {
            if self.to_archive.is_empty() {
                return;
            }
            let at = random.index_below(self.to_archive.len());
            let (core, conn, chat_message) = self.to_archive[at];
            let lane = random.pick_one(&[INGEST, FANOUT]);
            if lane == INGEST && machine.ingest_backpressure(core) < Admits::Everything {
                continue;
            }
            self.to_archive.swap_remove(at);
            let to = CoreId(u16::try_from(core).unwrap());
            machine.post_from_background(
                core,
                lane,
                self.order.assign_sequence(lane, to, ARCHIVE_REPLY_BYTES, ChatMail::Archived(conn, chat_message)),
            );
        }
    }
}

impl Peer {
    fn receive(&mut self, received: &[u8]) {
        self.rest.extend_from_slice(received);
        while let Some(len) = frame_len(&self.rest).filter(|len| *len <= self.rest.len()) {
            let frame: Vec<u8> = self.rest.drain(..len).collect();
            let text = String::from_utf8(frame[2..].to_vec()).unwrap();
            let (speaker, number) = text.split_once(' ').unwrap();
            let number: u64 = number.parse().unwrap();
            let before = self.last.insert(speaker.parse().unwrap(), number);
            assert!(before.is_none_or(|before| before + 1 == number), "{before:?} is followed by {number}");
            self.received_messages += 1;
        }
    }
}

#[test]
fn websockets_and_background_messages_follow_the_protocol_rules() {
    run_seeds(SEEDS, |seed| {
        let mut world = ChatDriver::new(seed);
        (0..STEPS).for_each(|_| world.run_random_step());
        if seed.is_multiple_of(2) {
            world.run_until_delivered();
            world.assert_all_messages_received();
        } else {
            world.shut_down_and_check();
        }
        world.disconnect_all();
        world.machine.trace_hash()
    });
}
