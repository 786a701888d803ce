//! Simulated stream clients that connect, stall, disconnect and resume.

use super::{Logged, World};
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::simulation::listener::{Listener, Mark, SseMessage, first};

impl World {
    /// Opens a stream, either new or from a disconnected listener's position.
    pub(super) fn watch(&mut self) {
        if self.listeners.len() < 10 {
            let session = self.any_session();
            let left: Vec<usize> = (0..self.gone.len()).filter(|gone| self.gone[*gone].session == session).collect();
            let last_id = (!left.is_empty() && self.random.chance(2, 3))
                .then(|| self.gone[self.random.pick(&left)].last_id.clone())
                .flatten();
            self.listen(session, last_id);
        }
    }

    pub(super) fn listen(&mut self, session: usize, last_id: Option<String>) {
        let line = format!("GET /aep/events?{}", self.sessions[session].query());
        let field = last_id.as_ref().map_or(String::new(), |id| format!("Last-Event-ID: {id}\r\n"));
        let at = self.connect(SimRequest::new(&line, &field));
        self.listeners.push(Listener::new(at, session, last_id));
    }

    pub(super) fn any_listener(&mut self) -> Option<usize> {
        (!self.listeners.is_empty()).then(|| self.random.index(self.listeners.len()))
    }

    pub(super) fn leave(&mut self) {
        let Some(listener) = self.any_listener() else { return };
        let at = self.listeners[listener].at;
        self.wake(at.core);
        match self.random.below(3) {
            0 => self.machine.overflow(at),
            1 => self.machine.hang_up(at),
            _ => self.disconnect_listener(listener),
        }
    }

    pub(super) fn disconnect_listener(&mut self, listener: usize) {
        let listener = self.listeners.swap_remove(listener);
        self.wake(listener.at.core);
        let _unseen = self.machine.disconnect(listener.at);
        self.gone.push(listener);
    }

    pub(super) fn move_window(&mut self) {
        if let Some(listener) = self.any_listener() {
            let window = self.random.pick(&[0, 200, 2000, usize::MAX, usize::MAX]);
            self.machine.socket(self.listeners[listener].at).unwrap().window = window;
        }
    }

    /// Collects the received responses and messages, and removes closed streams.
    pub(super) fn receive_all(&mut self) {
        self.collect_responses();
        for listener in (0..self.listeners.len()).rev() {
            let at = self.listeners[listener].at;
            let socket = self.machine.socket(at).unwrap();
            let (received, answer) = (std::mem::take(&mut socket.received), socket.answers.pop_front());
            let is_over = answer.is_some() || (socket.is_closing() && socket.queued == 0);
            let session = self.listeners[listener].session;
            for message in self.listeners[listener].parse(&received) {
                self.record_message(session, message);
            }
            if is_over {
                self.disconnect_listener(listener);
            }
        }
    }

    pub(super) fn record_message(&mut self, session: usize, message: SseMessage) {
        self.learn(session, &message);
        let Some(place) = message.place else { return };
        let of = first(&message.data, "\"session_id\":\"").map(str::to_owned);
        let logged = Logged { id: message.id, kind: message.kind, of, heard: self.clock };
        let known = self.logs[session].entry(place).or_insert_with(|| logged.clone());
        assert_eq!((&known.id, &known.kind), (&logged.id, &logged.kind), "a sequence was used for two events");
    }

    /// Iterates over every listener's session and marks, and whether it is still connected.
    pub(in crate::sessions::simulation) fn all_marks(&self) -> impl Iterator<Item = (usize, &[Mark], bool)> {
        let here = self.listeners.iter().map(|listener| (listener.session, &*listener.marks, true));
        here.chain(self.gone.iter().map(|listener| (listener.session, &*listener.marks, false)))
    }
}
