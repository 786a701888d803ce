//! Publisher actions: POSTs, WebSocket events and commands.

use super::{AGENTS, PendingPost, World};
use crate::relay::simulation::client::PublishedEvent;
use crate::relay::simulation::publish_request;

impl World {
    pub(super) fn create_event(&mut self, session: Option<usize>, kind: &'static str, seq: bool) -> usize {
        let event = self.sent.len();
        let agent = self.random.number_below(AGENTS);
        let severity = self.random.pick_one(&["debug", "info", "info", "notice", "error"]);
        let pad = "x".repeat(self.random.index_below(200));
        let mut raw = format!(
            r#"{{"aep":"0.1","id":"e{event}","type":"{kind}","time":"2026-01-01T00:00:00Z","source":"sim","agent":"a{agent}","severity":"{severity}","data":{{"p":"{pad}"}}"#
        );

        let mut position = None;
        if let Some(session) = session {
            raw.push_str(&format!(r#","session":"s{session}""#));
            let of = &mut self.sessions[session];
            if seq {
                raw.push_str(&format!(r#","seq":{}"#, of.next_seq));
                position = Some(of.next_seq);
                of.next_seq += 1;
            }
            of.events.push(event);
        }
        raw.push('}');

        let droppable = matches!(severity, "debug" | "info");
        let command = kind.starts_with("control.");
        self.sent.push(PublishedEvent {
            raw,
            kind,
            agent,
            session,
            seq: position,
            droppable,
            command,
            sends: 0,
            step: self.step,
            accepted: None,
            resent: false,
        });
        event
    }

    /// Returns a new event of a session or, sometimes if `again` is set, an earlier one.
    pub(super) fn next_event(&mut self, session: usize, again: bool) -> usize {
        let events = &self.sessions[session].events;
        if again && !events.is_empty() && self.random.is_true_with_odds(1, 8) {
            let event = events[self.random.index_below(events.len())];
            if !self.sent[event].command {
                self.sent[event].resent = true;
                return event;
            }
        }
        match self.random.number_below(8) {
            0 => self.create_event(Some(session), "attention.routed", false),
            1 | 2 => self.create_event(Some(session), "tool.call", true),
            3 if !again => self.create_event(Some(session), "session.ended", true),
            _ => self.create_event(Some(session), "progress.step", true),
        }
    }

    pub(super) fn post_random_events(&mut self) {
        let free: Vec<usize> = (0..self.sessions.len())
            .filter(|session| !self.sessions[*session].busy && self.sessions[*session].emitter.is_none())
            .collect();
        let mut events = Vec::new();
        let further_events = if self.random.is_true_with_odds(1, 4) { 0 } else { self.random.index_below(20) };
        for _ in 0..=further_events {
            let event = if free.is_empty() || self.random.is_true_with_odds(1, 10) {
                self.create_event(None, "agent.online", false)
            } else {
                let session = self.random.pick_one(&free);
                self.next_event(session, true)
            };
            self.sent[event].sends += 1;
            events.push(event);
        }
        self.post_events(events);
    }

    /// Publishes one event by POST.
    pub(in crate::relay::simulation) fn post_one_event(&mut self, session: usize) {
        let event = self.create_event(Some(session), "progress.step", true);
        self.sent[event].sends += 1;
        self.post_events(vec![event]);
    }

    pub(super) fn post_events(&mut self, events: Vec<usize>) {
        let mut body = Vec::new();
        for event in &events {
            body.extend_from_slice(self.sent[*event].raw.as_bytes());
            body.push(b'\n');
            if let Some(session) = self.sent[*event].session {
                self.sessions[session].busy = true;
            }
        }
        let core = self.random.index_below(self.machine.cores.len());
        let reused = if self.is_even_step() { self.kept_alive.take() } else { None };
        let at = match reused {
            Some(at) => {
                self.machine.socket(at).unwrap().requests.push_back(publish_request(body));
                at
            }
            None => self.machine.connect(core, publish_request(body)),
        };
        self.posts.push(PendingPost { at, events });
    }

    pub(super) fn websocket_clients(&self) -> Vec<usize> {
        (0..self.clients.len()).filter(|index| self.clients[*index].alive && self.clients[*index].socket).collect()
    }

    /// Picks a random WebSocket client. Returns `None` if it is closing.
    fn random_open_websocket(&mut self) -> Option<usize> {
        let websockets = self.websocket_clients();
        if websockets.is_empty() {
            return None;
        }
        let client_index = self.random.pick_one(&websockets);
        self.is_client_connected(client_index).then_some(client_index)
    }

    pub(super) fn send_websocket_text(&mut self, client_index: usize, text: &str) {
        let at = self.clients[client_index].at;
        if let Some(socket) = self.machine.socket(at).filter(|socket| !socket.is_closing()) {
            socket.inbox.push_back(text.as_bytes().to_vec());
        }
    }

    pub(super) fn is_client_connected(&mut self, client_index: usize) -> bool {
        let at = self.clients[client_index].at;
        self.machine.socket(at).is_some_and(|socket| !socket.is_closing())
    }

    /// Makes a WebSocket client publish events to its own session.
    pub(super) fn publish_over_websocket(&mut self) {
        let Some(client_index) = self.random_open_websocket() else { return };
        let owned = self.sessions.iter().position(|session| session.emitter == Some(client_index));
        // Only an unused session is certain to have no events in flight from another source.
        let fresh = self.sessions.iter().rposition(|session| session.emitter.is_none() && session.events.is_empty());
        let Some(session) = owned.or(fresh) else { return };
        self.sessions[session].emitter = Some(client_index);
        for _ in 0..=self.random.index_below(4) {
            let event = self.next_event(session, self.is_even_step());
            self.sent[event].sends += 1;
            let raw = self.sent[event].raw.clone();
            self.send_websocket_text(client_index, &raw);
        }
    }

    pub(super) fn is_even_step(&self) -> bool {
        self.step.is_multiple_of(2)
    }

    /// Sends a command for a random session from a random WebSocket client.
    pub(super) fn send_random_command(&mut self) {
        let Some(client_index) = self.random_open_websocket() else { return };
        let session = self.random.index_below(self.sessions.len());
        let kind = self.random.pick_one(&["control.cancel", "control.cancel", "control.pause"]);
        let event = self.create_event(Some(session), kind, false);
        let copies = if self.random.is_true_with_odds(1, 4) { 2 } else { 1 };
        self.sent[event].resent = copies > 1;
        for _ in 0..copies {
            self.sent[event].sends += 1;
            let raw = self.sent[event].raw.clone();
            self.send_websocket_text(client_index, &raw);
        }
    }
}
