//! Consumer actions: subscribing, slowing down, disconnecting and resuming.

use std::collections::HashSet;

use super::{AGENTS, WITNESS, World, disconnect_client};
use crate::engine::service::Work;
use crate::protocol::Protocol;
use crate::protocol::simulation::machine::SimConn;
use crate::protocol::simulation::socket::SimRequest;
use crate::protocol::simulation::socket::SocketKind;
use crate::relay::simulation::client::{Client, ModelFilter, ModelStart, ModelSubscription, ReceivedItem};
use crate::relay::simulation::percent_encode;

impl World {
    pub(super) fn random_filter(&mut self) -> ModelFilter {
        match self.random.number_below(8) {
            0..=2 => ModelFilter::Everything,
            3 => ModelFilter::Agent(self.random.number_below(AGENTS)),
            4 | 5 => ModelFilter::Session(self.random.index_below(self.sessions.len())),
            6 => ModelFilter::Notices,
            _ => ModelFilter::Progress,
        }
    }

    pub(super) fn random_start(&mut self) -> ModelStart {
        match self.random.number_below(4) {
            0 | 1 => ModelStart::Now,
            2 => ModelStart::All,
            _ => {
                let mut asked = Vec::new();
                for session in 0..self.sessions.len() {
                    if self.random.is_true_with_odds(1, 3) {
                        let of = &self.sessions[session];
                        let first = of.first_seq;
                        let next = of.next_seq;
                        // Pick a position far before the first event, just before it, or within the session.
                        asked.push((session, self.random.pick_one(&[0, 3, first - 1, first, (first + next) / 2])));
                    }
                }
                ModelStart::Positions(asked)
            }
        }
    }

    pub(super) fn random_core(&mut self) -> usize {
        self.random.index_below(self.machine.cores.len())
    }

    pub(super) fn connect_random_stream(&mut self) {
        if self.clients.iter().filter(|client| client.alive).count() > 12 {
            return;
        }
        let core = self.random_core();
        let want = self.random_filter();
        let start = self.random_start();
        let live = !self.random.is_true_with_odds(1, 4);
        self.open_stream(core, want, start, live);
    }

    pub(in crate::relay::simulation) fn open_stream(
        &mut self,
        core: usize,
        want: ModelFilter,
        start: ModelStart,
        live: bool,
    ) -> usize {
        let from = match &start {
            ModelStart::Now => String::new(),
            ModelStart::All => "all".to_owned(),
            ModelStart::Positions(asked) => percent_encode(&positions_json(asked)),
        };
        let filter = percent_encode(&want.json());
        let live_is = u8::from(live);
        let line = format!("GET /stream?filter={filter}&from={from}&live={live_is}");
        let at = self.machine.connect(core, SimRequest::new(&line, ""));

        let mut client = Client::new(at, false);
        client.subs.push(ModelSubscription {
            id: String::new(),
            want,
            start,
            live,
            asked: self.step,
            answered: None,
            ended: false,
        });
        self.clients.push(client);
        self.clients.len() - 1
    }

    pub(super) fn connect_websocket(&mut self) {
        if self.clients.iter().filter(|client| client.alive).count() > 12 {
            return;
        }
        let core = self.random_core();
        let at = self.machine.connect(core, SimRequest::websocket_upgrade("/socket"));
        self.clients.push(Client::new(at, true));
        let hello = r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"a"},"capabilities":{"control":{"accepts":["control.cancel"]}}}"#;
        self.send_websocket_text(self.clients.len() - 1, hello);
    }

    pub(super) fn subscribe_random_client(&mut self) {
        let websockets = self.websocket_clients();
        if websockets.is_empty() {
            return;
        }
        let client_index = self.random.pick_one(&websockets);
        let want = self.random_filter();
        let start = self.random_start();
        self.send_subscribe(client_index, want, start);
    }

    pub(super) fn send_subscribe(&mut self, client_index: usize, want: ModelFilter, start: ModelStart) {
        if !self.is_client_connected(client_index) || self.clients[client_index].subs.len() > 4 {
            return;
        }
        let step = self.step;
        let client = &mut self.clients[client_index];
        let id = format!("sub{}", client.next_sub);
        client.next_sub += 1;
        let from = match &start {
            ModelStart::Now => String::new(),
            ModelStart::All => r#","from":"all""#.into(),
            ModelStart::Positions(asked) => format!(r#","from":{}"#, positions_json(asked)),
        };
        let text = format!(r#"{{"type":"subscribe","id":"{id}","filter":{}{from}}}"#, want.json());
        client.subs.push(ModelSubscription { id, want, start, live: true, asked: step, answered: None, ended: false });
        self.send_websocket_text(client_index, &text);
    }

    pub(super) fn unsubscribe(&mut self) {
        let websockets = self.websocket_clients();
        if websockets.is_empty() {
            return;
        }
        let client_index = self.random.pick_one(&websockets);
        if !self.is_client_connected(client_index) {
            return;
        }

        let client = &mut self.clients[client_index];
        let Some(sub) = client.subs.iter_mut().find(|sub| !sub.ended && sub.answered.is_some()) else {
            return;
        };
        sub.ended = true;
        let text = format!(r#"{{"type":"unsubscribe","id":"{}"}}"#, sub.id);
        self.send_websocket_text(client_index, &text);
    }

    pub(super) fn send_roster_or_ping(&mut self) {
        let websockets = self.websocket_clients();
        if !websockets.is_empty() {
            let client_index = self.random.pick_one(&websockets);
            let text = self.random.pick_one(&[r#"{"type":"roster","id":"r"}"#, r#"{"type":"ping","t":1}"#]);
            self.send_websocket_text(client_index, text);
        }
    }

    pub(super) fn disconnect_random_client(&mut self) {
        let alive: Vec<usize> = (1..self.clients.len()).filter(|index| self.clients[*index].alive).collect();
        if !alive.is_empty() {
            let index = self.random.pick_one(&alive);
            disconnect_client(&mut self.clients[index], &mut self.machine, &mut self.sent);
        }
    }

    /// Reconnects a client from the positions in its `closing` frame, or else from the last events that it saw.
    pub(super) fn resume_client(&mut self) {
        let gone: Vec<usize> = (1..self.clients.len())
            .filter(|index| {
                let client = &self.clients[*index];
                !client.alive && client.subs.len() == 1 && client.subs[0].live
            })
            .collect();
        if gone.is_empty() || self.clients.iter().filter(|client| client.alive).count() > 12 {
            return;
        }

        let index = self.random.pick_one(&gone);
        let mut seen: Vec<(usize, u64)> = Vec::new();
        let closing = self.clients[index].log.iter().find_map(|item| match item {
            ReceivedItem::Closing(delivered) => {
                Some(delivered.iter().map(|(_, session, seq)| (*session, *seq)).collect())
            }
            _ => None,
        });
        match closing {
            Some(delivered) => seen = delivered,
            None => {
                for event in self.clients[index].received_events() {
                    if let (Some(session), Some(seq)) = (self.sent[event].session, self.sent[event].seq) {
                        seen.retain(|(other, _)| *other != session);
                        seen.push((session, seq));
                    }
                }
            }
        }

        let core = self.random_core();
        let want = self.clients[index].subs[0].want;
        if self.random.is_true_with_odds(1, 2) {
            self.open_stream(core, want, ModelStart::Positions(seen), true);
        } else {
            self.connect_websocket();
            let client_index = self.clients.len() - 1;
            self.send_subscribe(client_index, want, ModelStart::Positions(seen));
        }
    }

    pub(super) fn resize_random_socket_window(&mut self) {
        let alive: Vec<usize> = (1..self.clients.len()).filter(|index| self.clients[*index].alive).collect();
        if alive.is_empty() {
            return;
        }
        let at = self.clients[self.random.pick_one(&alive)].at;
        let window = match self.random.number_below(4) {
            0 => 0,
            1 => usize::MAX,
            _ => self.random.index_below(3000),
        };
        if let Some(socket) = self.machine.socket(at) {
            socket.window = window;
        }
    }

    /// Simulates exceeding the budget of all write queues, which disconnects the client with the largest queue.
    pub(super) fn overflow_write_queues(&mut self) {
        let core = self.random_core();
        let witness = self.clients[WITNESS].at;
        let node = &self.machine.cores[core];
        let queued = node.out.sockets.iter().filter(|(conn, socket)| {
            socket.queued > 0 && socket.kind != SocketKind::Http && SimConn { core, conn: **conn } != witness
        });
        if let Some((&conn, _)) = queued.max_by_key(|(_, socket)| socket.queued)
            && self.random.is_true_with_odds(1, 3)
        {
            self.machine.report_queue_overflow(SimConn { core, conn });
        }
    }

    /// Closes all consumers for shutdown in the middle of a run, and checks their `closing` frames.
    pub(in crate::relay::simulation) fn close_for_shutdown(&mut self) {
        self.machine.finish_and_forbid_migrations();
        for node in &mut self.machine.cores {
            while node.protocol.on_goodbye(&mut node.out) == Work::Left {}
        }
        self.run_until_idle();
        for (index, client) in self.clients.iter().enumerate() {
            self.check_closing_frame(index, client);
        }
    }

    pub(in crate::relay::simulation) fn disconnect_all(&mut self) {
        for client in self.clients.iter_mut().filter(|client| client.alive) {
            disconnect_client(client, &mut self.machine, &mut self.sent);
        }
        if let Some(at) = self.kept_alive.take() {
            self.machine.disconnect(at);
        }
        self.machine.run_until_idle(&mut self.random);
    }

    /// Returns the buffered events, read through a stream with `live=0`.
    pub(in crate::relay::simulation) fn buffered_events(&mut self) -> HashSet<usize> {
        let core = self.random_core();
        let index = self.open_stream(core, ModelFilter::Everything, ModelStart::Now, false);
        self.machine.socket(self.clients[index].at).unwrap().unbounded = true;
        self.run_until_idle();
        assert_eq!(
            self.clients[index].log.last(),
            Some(&ReceivedItem::Complete),
            "a subscription with live=0 should complete"
        );
        self.clients[index].received_events().collect()
    }
}

fn positions_json(asked: &[(usize, u64)]) -> String {
    let position = |(session, seq): &(usize, u64)| format!(r#"{{"session":"s{session}","seq":{seq}}}"#);
    format!("[{}]", asked.iter().map(position).collect::<Vec<_>>().join(","))
}
