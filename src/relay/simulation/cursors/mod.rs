//! Cursor consumers stall and are disconnected at random points while events are evicted and the relay restarts or
//! crashes. Every event that the relay still holds must be delivered, and every other must be delivered or covered by a
//! gap notice. No event may repeat once a cursor has covered it.

mod catch_up;
mod stored_history;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use serde_json::Value;

use super::disk::SimulatedDisk;
use super::{percent_encode, publish_request, simulated_relays};
use crate::engine::service::Admits;
use crate::limits::Limits;
use crate::protocol::Protocol;
use crate::protocol::simulation::machine::drain::ShutdownStage;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::protocol::simulation::{for_each_seed, runs_every_seed};
use crate::relay::Relay;
use crate::relay::owner::{Owner, snapshot};
use crate::wire::http1::chunk::chunk_len;
use crate::wire::websocket::frame::frame_len;

const SEEDS: u64 = 160;
const SESSIONS: usize = 8;
const FILTERS: [&str; 5] =
    ["{}", r#"{"session":["s0","s1"]}"#, r#"{"agent":"a0"}"#, r#"{"type":"tool.*"}"#, r#"{"session":"s0"}"#];
/// The index of the filter that names one session.
const ONE_SESSION: usize = 4;

/// A published event. Its index in the list of all events is its id and its `seq`.
struct PublishedCursorEvent {
    session: usize,
    agent: u64,
    is_tool: bool,
    /// Whether it was published again after a crash.
    is_resent: bool,
}

impl PublishedCursorEvent {
    fn matches(&self, filter: usize) -> bool {
        [true, self.session < 2, self.agent == 0, self.is_tool, self.session == 0][filter]
    }
}

#[derive(Debug, Default)]
struct CursorConsumer {
    filter: usize,
    is_socket: bool,
    cursor: String,
    /// How many events had been published when the cursor was first received.
    published_before_cursor: usize,
    at: Option<SimConn>,
    unparsed: Vec<u8>,
    is_live: bool,
    /// Events received on this connection before it was live.
    replayed: usize,
    /// Matching events from this index on must be delivered. `None` until the first stream has opened.
    owed_from: Option<usize>,
    /// Whether the stream that is being opened must also deliver all earlier events.
    is_owed_all: bool,
    received: BTreeSet<usize>,
    /// Events that no cursor covers yet, and those that a disconnection left uncovered. Only the latter may repeat.
    uncovered: BTreeSet<usize>,
    repeatable: BTreeSet<usize>,
    /// Events below this index were published before a `gap` notice.
    gap_until: usize,
    gaps: usize,
}

impl CursorConsumer {
    /// Checks that all events in `indices` that the watcher is owed were delivered or covered by a notice.
    fn check_delivered_or_reported(&self, published: &[PublishedCursorEvent], indices: impl Iterator<Item = usize>) {
        for index in indices.filter(|index| self.owed_from.is_some_and(|from| *index >= from.max(self.gap_until))) {
            self.assert_received_if_matching(published, index);
        }
    }

    fn assert_received_if_matching(&self, published: &[PublishedCursorEvent], index: usize) {
        assert!(
            !published[index].matches(self.filter) || self.received.contains(&index),
            "lost event {index}: {self:?}"
        );
    }

    fn on_event(&mut self, text: &str, published: &[PublishedCursorEvent]) {
        let index = serde_json::from_str::<Value>(text).unwrap()["seq"].as_u64().unwrap() as usize;
        assert!(published[index].matches(self.filter));
        let is_expected = self.received.insert(index) || self.repeatable.remove(&index) || published[index].is_resent;
        assert!(is_expected, "event {index} was repeated: {self:?}");
        self.uncovered.insert(index);
        self.replayed += usize::from(!self.is_live);
        self.check_delivered_or_reported(
            published,
            (0..index).filter(|earlier| published[*earlier].session == published[index].session),
        );
    }

    fn on_cursor(&mut self, cursor: &str, published: &[PublishedCursorEvent]) {
        self.owed_from.get_or_insert(if self.is_owed_all { 0 } else { published.len() });
        assert!(self.filter != ONE_SESSION || cursor.len() == 24, "{cursor} has more than one entry");
        if self.cursor != cursor {
            self.cursor = cursor.to_owned();
            self.published_before_cursor = published.len();
        }
        self.uncovered.clear();
        if self.is_live {
            self.repeatable.clear();
        }
    }

    fn on_notice(&mut self, name: &str, published: &[PublishedCursorEvent]) {
        match name {
            "gap" => (self.gap_until, self.gaps) = (published.len(), self.gaps + 1),
            _ => assert!(["hello", "subscribed", "cursor", "closing"].contains(&name), "unexpected {name}"),
        }
    }

    fn on_frame(&mut self, frame: &[u8], published: &[PublishedCursorEvent]) {
        let text = std::str::from_utf8(&frame[if frame[1] == 126 { 4 } else { 2 }..]).unwrap();
        let frame: Value = serde_json::from_str(text).unwrap();
        match frame["type"].as_str().unwrap() {
            "cursor" => {
                self.is_live |= frame["live"] == true;
                assert!(self.is_live || frame["sub"] == "c", "a replaying consumer got the shared cursor");
                self.on_cursor(frame["cursor"].as_str().unwrap(), published);
            }
            "closing" => assert_eq!(frame["reason"], "shutting-down"),
            kind if kind.contains('.') => self.on_event(text, published),
            name => self.on_notice(name, published),
        }
    }

    fn on_chunk(&mut self, chunk: &[u8], published: &[PublishedCursorEvent]) {
        let text = std::str::from_utf8(chunk).unwrap();
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
        self.is_live |= field("data: ").is_some_and(|data| data.ends_with("\"live\":true}"));
        match (field("event: "), field("data: ")) {
            (Some(name), _) => self.on_notice(name, published),
            (None, Some(data)) => self.on_event(data, published),
            (None, None) => {}
        }
        if let Some(cursor) = field("id: ") {
            self.on_cursor(cursor, published);
        }
    }

    fn receive(&mut self, bytes: &[u8], published: &[PublishedCursorEvent]) {
        self.unparsed.extend_from_slice(bytes);
        let message_len = if self.is_socket { frame_len } else { chunk_len };
        while let Some(len) = message_len(&self.unparsed).filter(|len| *len <= self.unparsed.len()) {
            let message: Vec<u8> = self.unparsed.drain(..len).collect();
            if self.is_socket { self.on_frame(&message, published) } else { self.on_chunk(&message, published) }
        }
    }

    fn on_disconnect(&mut self) {
        self.at = None;
        self.is_live = false;
        self.replayed = 0;
        self.unparsed.clear();
        self.repeatable.append(&mut self.uncovered);
    }
}

struct CursorWorld {
    random: Random,
    limits: Limits,
    machine: SimEngine<Relay>,
    published: Vec<PublishedCursorEvent>,
    /// The unanswered POST of each session. One at a time keeps a session's events in order.
    posts: BTreeMap<usize, (SimConn, String)>,
    /// The stored history, if the relay has one.
    disk: Option<Rc<RefCell<SimulatedDisk>>>,
    /// The POSTs that were refused because the disk failed.
    refusals: usize,
    /// The lines of refused POSTs by session, which are sent again before the session continues.
    refused: BTreeMap<usize, String>,
    watchers: Vec<CursorConsumer>,
    is_roomy: bool,
    is_cramped: bool,
    /// Whether consumers are disconnected at random. If not, they stay connected long enough to fill their queues.
    has_disconnects: bool,
    crashes: usize,
    disconnects_in_replay: usize,
    /// How often a live consumer was found to be catching up.
    stalls: usize,
}

impl CursorWorld {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let is_roomy = random.is_true_with_odds(1, 3);
        let is_cramped = !is_roomy && random.is_true_with_odds(1, 3);
        let limits = Limits {
            write_queue_bytes_max: 900 + random.index_below(6000),
            buffer_events_max: if is_roomy { 10_000 } else { 2 + random.index_below(20) },
            sessions_max: if is_roomy { 100 } else { 3 + random.index_below(8) },
            replay_bytes_max: if is_cramped { (12 + random.index_below(40)) << 10 } else { 1 << 30 },
            heartbeat_interval: std::time::Duration::from_millis(200),
            ..Limits::default()
        };
        let machine = simulated_relays([1, 2, 4][(seed % 3) as usize], &limits, &mut random);

        let watcher = |index: usize| CursorConsumer {
            filter: index % FILTERS.len(),
            is_socket: index >= FILTERS.len(),
            cursor: random.pick_one(&["now", "start"]).to_owned(),
            ..CursorConsumer::default()
        };
        let watchers = (0..2 * FILTERS.len()).map(watcher).collect();

        let published = Vec::new();
        let posts = BTreeMap::new();
        Self {
            random,
            limits,
            machine,
            published,
            posts,
            disk: None,
            refusals: 0,
            refused: BTreeMap::new(),
            watchers,
            is_roomy,
            is_cramped,
            has_disconnects: seed % 4 != 3,
            crashes: 0,
            disconnects_in_replay: 0,
            stalls: 0,
        }
    }

    fn post_random_events(&mut self) {
        let session = self.random.index_below(SESSIONS);
        if self.posts.contains_key(&session) {
            return;
        }
        if let Some(lines) = self.refused.remove(&session) {
            return self.send_post(session, lines);
        }

        let mut lines = String::new();
        // A failing disk could store only the later batch of a longer POST.
        for _ in 0..=self.random.number_below(if self.disk.is_some() { 4 } else { 8 }) {
            let agent = self.random.number_below(2);
            let is_tool = self.random.is_true_with_odds(1, 3);
            let is_droppable = self.random.is_true_with_odds(1, 4);
            let seq = self.published.len();
            let kind = if is_tool { "tool.started" } else { "progress.step" };
            let severity = if is_droppable { "info" } else { "notice" };
            lines += &format!(
                r#"{{"aep":"0.1","id":"e{seq}","type":"{kind}","time":"2026-01-01T00:00:00Z","source":"x","agent":"a{agent}","session":"s{session}","seq":{seq},"severity":"{severity}"}}"#
            );
            lines.push('\n');
            self.published.push(PublishedCursorEvent { session, agent, is_tool, is_resent: false });
        }

        self.send_post(session, lines);
    }

    fn send_post(&mut self, session: usize, lines: String) {
        let core = self.random.index_below(self.machine.cores.len());
        self.posts.insert(session, (self.machine.connect(core, publish_request(lines.clone().into())), lines));
    }

    fn connect(&mut self, index: usize) {
        let watcher = &mut self.watchers[index];
        let core = self.random.index_below(self.machine.cores.len());
        let filter = FILTERS[watcher.filter];
        let cursor = &watcher.cursor;
        if watcher.at.is_some() {
            return;
        }
        watcher.is_owed_all = cursor == "start" && self.is_roomy && self.crashes == 0;
        let at = if watcher.is_socket {
            let at = self.machine.connect(core, SimRequest::websocket_upgrade("/socket"));
            let subscribe = format!(r#"{{"type":"subscribe","id":"c","filter":{filter},"cursor":"{cursor}"}}"#);
            let hello = r#"{"type":"hello","versions":["0.1"]}"#;
            self.machine.socket(at).unwrap().inbox.extend([hello.into(), subscribe.into()]);
            at
        } else {
            let line = format!("GET /stream?cursor=now&filter={}", percent_encode(filter));
            self.machine.connect(core, SimRequest::new(&line, &format!("Last-Event-ID: {cursor}\r\n")))
        };
        self.machine.socket(at).unwrap().window = self.random.pick_one(&[300, 1500, usize::MAX]);
        watcher.at = Some(at);
    }

    fn disconnect(&mut self, index: usize) {
        let watcher = &mut self.watchers[index];
        let Some(at) = watcher.at else { return };
        self.disconnects_in_replay += usize::from(!watcher.is_live && watcher.replayed > 0);
        self.machine.disconnect(at);
        watcher.on_disconnect();
    }

    /// Makes a watcher of one session reconnect without a filter. It is owed all events that follow its cursor.
    fn reconnect_without_filter(&mut self, index: usize) {
        if self.watchers[index].filter == ONE_SESSION && self.watchers[index].owed_from.is_some() {
            self.disconnect(index);
            let watcher = &mut self.watchers[index];
            watcher.filter = 0;
            watcher.owed_from = Some(watcher.published_before_cursor);
        }
    }

    /// Passes received bytes and responses to the clients.
    fn receive(&mut self) {
        for index in 0..self.watchers.len() {
            let Some(socket) = self.watchers[index].at.and_then(|at| self.machine.socket(at)) else { continue };
            self.watchers[index].receive(&std::mem::take(&mut socket.received), &self.published);
            if socket.is_closing() && socket.queued == 0 {
                self.disconnect(index);
            }
        }
        let mut refused = Vec::new();
        self.posts.retain(|session, (at, lines)| {
            let Some(response) = self.machine.socket(*at).unwrap().answers.pop_front() else { return true };
            if response.status == 503 && self.disk.is_some() {
                refused.push((*session, std::mem::take(lines)));
            } else {
                assert_eq!(response.status, 202);
            }
            self.machine.disconnect(*at);
            false
        });
        self.refusals += refused.len();
        self.refused.extend(refused);
    }

    /// Returns the events that the relay holds.
    fn retained_events(&mut self) -> Vec<usize> {
        let at = self.machine.connect(0, SimRequest::new("GET /stream?live=0", ""));
        self.machine.run_until_idle(&mut self.random);
        let text = String::from_utf8(std::mem::take(&mut self.machine.socket(at).unwrap().received)).unwrap();
        self.machine.disconnect(at);
        self.machine.run_until_idle(&mut self.random);
        let events = text.lines().filter_map(|line| line.strip_prefix("data: "));
        events.map(|event| serde_json::from_str::<Value>(event).unwrap()["seq"].as_u64().unwrap() as usize).collect()
    }

    fn count_catching_up_subscriptions(&mut self) {
        let subscriptions = self.machine.cores.iter().flat_map(|core| core.protocol.fanout.subscriptions().iter());
        self.stalls += subscriptions.filter(|(_, subscription)| subscription.is_catching_up()).count();
    }

    /// Runs until every watcher is connected and up to date, and checks that none lacks an event.
    fn catch_up_and_check_consumers(&mut self) {
        for _ in 0..100 {
            if let Some(disk) = &self.disk {
                disk.borrow_mut().set_failing(false);
                disk.borrow_mut().advance_time(100);
            }
            std::mem::take(&mut self.refused).into_iter().for_each(|(session, lines)| self.send_post(session, lines));
            (0..self.watchers.len()).for_each(|index| self.connect(index));
            self.machine.run_until_idle(&mut self.random);
            self.receive();
            if self.refused.is_empty() && self.watchers.iter().all(|watcher| watcher.is_live) {
                let held = self.retained_events();
                for watcher in &self.watchers {
                    watcher.check_delivered_or_reported(&self.published, 0..self.published.len());
                    // A gap notice does not excuse an event that is still buffered.
                    for index in held.iter().filter(|index| watcher.owed_from.is_some_and(|from| **index >= from)) {
                        watcher.assert_received_if_matching(&self.published, *index);
                    }
                }
                return;
            }
        }
        panic!("the watchers do not catch up");
    }

    /// Replaces the relay with one that has a random number of cores. A crash leaves no snapshot.
    fn restart(&mut self, is_crash: bool) {
        if !is_crash {
            self.machine.run_until_shut_down(&mut self.random, |machine, random, core| {
                machine.cores[core].out.admits = Admits::Everything;
                for socket in machine.cores[core].out.sockets.values_mut() {
                    if random.is_true_with_odds(1, 4) {
                        socket.window = usize::MAX;
                    }
                }
                if machine.cores[core].shutdown_stage() == ShutdownStage::Serve && random.is_true_with_odds(1, 2) {
                    machine.begin_drain(core);
                }
            });
            (0..self.machine.cores.len()).for_each(|core| self.machine.run_iteration(core, &mut self.random));
            self.receive();
        }

        self.watchers.iter_mut().for_each(CursorConsumer::on_disconnect);
        let unanswered = std::mem::take(&mut self.posts).into_iter().map(|(session, (_, lines))| (session, lines));
        let next = simulated_relays(self.random.pick_one(&[1, 2, 4]), &self.limits, &mut self.random);
        let ended = std::mem::replace(&mut self.machine, next);

        if let Some(disk) = self.disk.take() {
            drop(ended);
            return self.resume_stored_history(disk, unanswered.collect());
        }
        if is_crash {
            self.crashes += 1;
            return;
        }

        let (heir, left) = crossbeam_channel::unbounded();
        let mut saved = Vec::new();
        for mut core in ended.cores {
            core.protocol.owner_mut().set_snapshot_sender(heir.clone());
            core.protocol.on_end();
        }
        snapshot::write(&left.try_iter().collect::<Vec<_>>(), &mut saved).unwrap();

        let mut owners: Vec<&mut Owner> = self.machine.cores.iter_mut().map(|core| core.protocol.owner_mut()).collect();
        snapshot::read(&mut &saved[..], &mut owners, true).unwrap();
    }

    /// Restarts the relay while every watcher is up to date, which must not cause a gap.
    fn restart_when_caught_up(&mut self) {
        self.catch_up_and_check_consumers();
        let gaps = |world: &Self| world.watchers.iter().map(|watcher| watcher.gaps).sum::<usize>();
        let before = gaps(self);
        self.restart(false);
        self.catch_up_and_check_consumers();
        // With little memory, tombstones do not fit, so the relay must assume a gap.
        assert!(self.is_cramped || gaps(self) == before, "a clean restart caused a gap");
    }

    fn step(&mut self) {
        self.randomize_disk_condition();

        let watcher = self.random.index_below(self.watchers.len());
        match self.random.number_below(400) {
            0 | 1 => self.restart(false),
            2 => self.restart_when_caught_up(),
            3 if self.random.is_true_with_odds(1, 2) => self.restart(true),
            4..=69 => self.post_random_events(),
            70..=129 => self.connect(watcher),
            130..=169 if self.has_disconnects => self.disconnect(watcher),
            130..=209 => {
                if let Some(socket) = self.watchers[watcher].at.and_then(|at| self.machine.socket(at)) {
                    socket.window = self.random.pick_one(&[0, 100, 700, usize::MAX]);
                }
            }
            210..=215 => self.reconnect_without_filter(watcher),
            _ => {
                let core = self.random.index_below(self.machine.cores.len());
                self.machine.cores[core].out.admits = Admits::Everything;
                self.machine.run_iteration_under_load(core, &mut self.random);
                self.machine.check_invariants();
                self.count_catching_up_subscriptions();
            }
        }

        self.receive();
    }

    fn run(&mut self) {
        (0..400).for_each(|_| self.step());
        self.catch_up_and_check_consumers();
        if self.is_roomy && self.crashes == 0 {
            assert!(self.watchers.iter().all(|watcher| watcher.gaps == 0), "a gap although nothing was lost");
        }
        (0..self.watchers.len()).for_each(|index| self.disconnect(index));
        self.machine.run_until_idle(&mut self.random);
        self.machine.cores.iter().for_each(|core| core.protocol.check_empty());
    }
}

#[test]
fn every_event_is_delivered_or_covered_by_a_gap_notice() {
    let mut disconnects_in_replay = 0;
    let mut gaps = 0;
    let mut stalls = 0;
    for_each_seed(SEEDS, |seed| {
        let mut world = CursorWorld::new(seed);
        world.run();
        disconnects_in_replay += world.disconnects_in_replay;
        stalls += world.stalls;
        gaps += world.watchers.iter().map(|watcher| watcher.gaps).sum::<usize>();
    });
    assert!(
        !runs_every_seed() || (disconnects_in_replay > 100 && gaps > 100 && stalls > 1000),
        "{disconnects_in_replay} disconnects in replays, {gaps} gaps, {stalls} stalls"
    );
}
