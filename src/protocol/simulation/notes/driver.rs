//! The notes protocol's test driver: keep-alive clients, slow streams, oversized and aborted bodies, and checks of what
//! each client receives.

use std::collections::{BTreeMap, VecDeque};

use super::{BODY_BYTES_MAX, NotesProtocol};
use crate::limits::Limits;
use crate::protocol::simulation::machine::drain::ShutdownStage;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::run_seeds;
use crate::protocol::simulation::socket::SimRequest;
use crate::wire::http1::chunk::chunk_len;

const SEEDS: u64 = 300;
const STEPS: usize = 250;

struct Peer {
    at: SimConn,
    is_stream: bool,
    /// The expected responses in order: the status, and the body if it is known.
    expected: VecDeque<(u16, Option<&'static str>)>,
    /// The bytes of an incomplete chunk.
    rest: Vec<u8>,
    /// The last note number received from each owner.
    last: BTreeMap<usize, u64>,
    /// The number of notes received.
    notes: u64,
    beats: u64,
}

struct NotesDriver {
    machine: SimEngine<NotesProtocol>,
    random: Random,
    peers: Vec<Peer>,
}

/// The index of the stream that is never slow.
const WITNESS: usize = 0;

impl NotesDriver {
    fn new(seed: u64) -> Self {
        let limits = Limits { write_queue_bytes_max: 600, ..Limits::default() };
        let cores = [1, 2, 4][usize::try_from(seed % 3).unwrap()];
        let machine = SimEngine::new(cores, &limits, |_| {}, |_| NotesProtocol::default());
        let mut world = Self { machine, random: Random(seed), peers: Vec::new() };
        world.connect(0, SimRequest::new("GET /notes", ""), true);
        world.machine.socket(world.peers[WITNESS].at).unwrap().unbounded = true;
        world
    }

    fn connect(&mut self, core: usize, request: SimRequest, is_stream: bool) {
        let at = self.machine.connect(core, request);
        let expected = VecDeque::new();
        let last = BTreeMap::new();
        self.peers.push(Peer { at, is_stream, expected, rest: Vec::new(), last, notes: 0, beats: 0 });
    }

    /// Returns a random request and its expected response.
    fn random_request(&mut self) -> (SimRequest, (u16, Option<&'static str>)) {
        let bytes = match self.random.number_below(8) {
            0 => return (SimRequest::new("GET /notes/later", ""), (200, Some("later"))),
            1 => return (SimRequest::new("GET /notes/one%20two", ""), (200, Some("one%20two"))),
            2 => BODY_BYTES_MAX + self.random.index_below(50),
            _ => 1 + self.random.index_below(BODY_BYTES_MAX),
        };
        let first = b'a' + u8::try_from(self.random.number_below(8)).unwrap();
        let mut body: VecDeque<Vec<u8>> = VecDeque::new();
        for _ in 0..bytes {
            if body.is_empty() || self.random.is_true_with_odds(1, 40) {
                body.push_back(Vec::new());
            }
            body.back_mut().unwrap().push(first);
        }
        let status = if bytes > BODY_BYTES_MAX { 413 } else { 202 };
        (SimRequest::with_body("POST /notes", "", body), (status, None))
    }

    fn run_random_step(&mut self) {
        let core = self.random.index_below(self.machine.cores.len());
        match self.random.number_below(20) {
            0 if self.peers.len() < 12 => self.connect(core, SimRequest::new("GET /notes", ""), true),
            1..=3 if self.peers.len() < 12 => {
                let (request, answer) = self.random_request();
                self.connect(core, request, false);
                self.peers.last_mut().unwrap().expected.push_back(answer);
            }
            4..=7 => {
                let (request, answer) = self.random_request();
                if let Some(index) = self.pick_random_client(false) {
                    let at = self.peers[index].at;
                    self.machine.socket(at).unwrap().requests.push_back(request);
                    self.peers[index].expected.push_back(answer);
                }
            }
            8 => {
                let is_stream = self.random.is_true_with_odds(1, 2);
                if let Some(index) = self.pick_random_client(is_stream) {
                    let peer = self.peers.swap_remove(index);
                    let _unseen = self.machine.disconnect(peer.at);
                }
            }
            9 => {
                let is_stream = self.random.is_true_with_odds(1, 2);
                if let Some(index) = self.pick_random_client(is_stream) {
                    self.machine.hang_up(self.peers[index].at);
                }
            }
            10 | 11 => {
                if let Some(index) = self.pick_random_client(true) {
                    let window = self.random.pick_one(&[0, 50, 300, usize::MAX]);
                    self.machine.socket(self.peers[index].at).unwrap().window = window;
                }
            }
            12 => {
                if let Some(index) = self.pick_random_client(true) {
                    self.machine.report_queue_overflow(self.peers[index].at);
                }
            }
            13 => self.machine.sleep_until_next_timer(core, &mut self.random),
            _ => self.machine.run_iteration(core, &mut self.random),
        }

        self.read_client_sockets();
    }

    /// Picks a random stream or non-stream client other than [`WITNESS`].
    fn pick_random_client(&mut self, is_stream: bool) -> Option<usize> {
        let some: Vec<usize> =
            (WITNESS + 1..self.peers.len()).filter(|index| self.peers[*index].is_stream == is_stream).collect();
        (!some.is_empty()).then(|| self.random.pick_one(&some))
    }

    /// Processes what the clients have received, and removes closed connections.
    fn read_client_sockets(&mut self) {
        let machine = &mut self.machine;
        self.peers.retain_mut(|peer| {
            let socket = machine.socket(peer.at).unwrap();
            let received = std::mem::take(&mut socket.received);
            let answers = std::mem::take(&mut socket.answers);
            let is_over = socket.is_closing() && socket.queued == 0;
            peer.receive(&received);
            for answer in answers {
                let (status, body) = peer.expected.pop_front().expect("a response arrived without a request");
                assert_eq!(answer.status, status);
                assert!(body.is_none_or(|body| answer.body == body.as_bytes()), "responses must arrive in order");
            }
            if is_over {
                let _unseen = machine.disconnect(peer.at);
            }
            !is_over
        });
    }

    /// Runs until every request is answered and every accepted note is delivered.
    fn run_until_delivered(&mut self) {
        for _ in 0..50 {
            self.machine.run_until_idle(&mut self.random);
            self.read_client_sockets();
            if self.peers.iter().all(|peer| peer.expected.is_empty()) {
                return;
            }
            for core in 0..self.machine.cores.len() {
                self.machine.sleep_until_next_timer(core, &mut self.random);
            }
        }
        panic!("requests were never answered");
    }

    fn assert_all_notes_received(&mut self) {
        let taken: Vec<u64> = self.machine.cores.iter().map(|core| core.protocol.taken).collect();
        assert_eq!(self.peers[WITNESS].notes, taken.iter().sum::<u64>());
        for peer in self.peers.iter().filter(|peer| peer.is_stream) {
            assert!(
                peer.last.iter().all(|(owner, last)| last + 1 == taken[*owner]),
                "the last notes received are {:?}, but the accepted counts are {taken:?}",
                peer.last
            );
        }
        let beats = self.peers[WITNESS].beats;
        (0..20).for_each(|_| self.machine.sleep_until_next_timer(0, &mut self.random));
        self.read_client_sockets();
        assert!(self.peers[WITNESS].beats > beats, "an alarm should wake a sleeping core");
    }

    fn shut_down_and_check(&mut self) {
        self.machine.run_until_shut_down(&mut self.random, |machine, random, core| {
            if machine.cores[core].shutdown_stage() == ShutdownStage::Serve && random.is_true_with_odds(1, 3) {
                machine.begin_drain(core);
            }
        });
        for peer in &mut self.peers {
            let socket = self.machine.socket(peer.at).unwrap();
            socket.window = usize::MAX;
            socket.flush();
            peer.receive(&std::mem::take(&mut socket.received));
        }
        let taken: u64 = self.machine.cores.iter().map(|core| core.protocol.taken).sum();
        assert_eq!(self.peers[WITNESS].notes, taken, "every accepted note should be delivered before the close");
    }

    fn disconnect_all(&mut self) {
        for peer in self.peers.drain(..) {
            let _unseen = self.machine.disconnect(peer.at);
        }
        self.machine.cores.iter().for_each(|core| core.protocol.lifecycles.assert_all_connections_closed());
    }
}

impl Peer {
    fn receive(&mut self, received: &[u8]) {
        self.rest.extend_from_slice(received);
        while let Some(len) = chunk_len(&self.rest).filter(|len| *len <= self.rest.len()) {
            let chunk: Vec<u8> = self.rest.drain(..len).collect();
            let text = String::from_utf8(chunk).unwrap();
            let message = text.split_once("\r\n").unwrap().1;
            self.beats += u64::from(message.starts_with(": beat"));
            if let Some(note) = message.strip_prefix("data: ") {
                let mut words = note.split(' ').map(|word| word.parse::<u64>());
                let owner = words.next().unwrap().unwrap();
                let number = words.next().unwrap().unwrap();
                let before = self.last.insert(usize::try_from(owner).unwrap(), number);
                assert!(before.is_none_or(|before| before + 1 == number), "{before:?} is followed by {number}");
                self.notes += 1;
            }
        }
    }
}

#[test]
fn streams_bodies_and_timers_follow_the_protocol_rules() {
    run_seeds(SEEDS, |seed| {
        let mut world = NotesDriver::new(seed);
        (0..STEPS).for_each(|_| world.run_random_step());
        if seed.is_multiple_of(2) {
            world.run_until_delivered();
            world.assert_all_notes_received();
        } else {
            world.shut_down_and_check();
        }
        world.disconnect_all();
        world.machine.trace_hash()
    });
}
