//! Simulated stream clients that connect, stall, disconnect and resume.

use super::{ReceivedLogEntry, World};
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::simulation::sse_client::{SseClient, SseMessage, StreamProgress, text_after_first};

impl World {
    /// Opens a stream, either new or from a disconnected listener's position.
    pub(super) fn open_random_stream(&mut self) {
        if self.listeners.len() < 10 {
            let session = self.pick_session();
            let left: Vec<usize> = (0..self.gone.len()).filter(|gone| self.gone[*gone].session == session).collect();
            let last_id = (!left.is_empty() && self.random.is_true_with_odds(2, 3))
                .then(|| self.gone[self.random.pick_one(&left)].last_id.clone())
                .flatten();
            self.open_session_stream(session, last_id);
        }
    }

    pub(super) fn open_session_stream(&mut self, session: usize, last_id: Option<String>) {
        let line = format!("GET /aep/events?{}", self.sessions[session].query_string());
        let field = last_id.as_ref().map_or(String::new(), |id| format!("Last-Event-ID: {id}\r\n"));
        let at = self.connect(SimRequest::new(&line, &field));
        self.listeners.push(SseClient::new(at, session, last_id));
    }

    pub(super) fn pick_sse_client(&mut self) -> Option<usize> {
        (!self.listeners.is_empty()).then(|| self.random.index_below(self.listeners.len()))
    }

    pub(super) fn end_random_stream(&mut self) {
        let Some(listener) = self.pick_sse_client() else { return };
        let at = self.listeners[listener].at;
        self.advance_core_clock(at.core);
        match self.random.number_below(3) {
            0 => self.machine.report_queue_overflow(at),
            1 => self.machine.hang_up(at),
            _ => self.disconnect_sse_client(listener),
        }
    }

    pub(super) fn disconnect_sse_client(&mut self, listener: usize) {
        let listener = self.listeners.swap_remove(listener);
        self.advance_core_clock(listener.at.core);
        let _unseen = self.machine.disconnect(listener.at);
        self.gone.push(listener);
    }

    pub(super) fn randomize_socket_window(&mut self) {
        if let Some(listener) = self.pick_sse_client() {
            let window = self.random.pick_one(&[0, 200, 2000, usize::MAX, usize::MAX]);
            self.machine.socket(self.listeners[listener].at).unwrap().window = window;
        }
    }

    /// Collects the received responses and messages, and removes closed streams.
    pub(super) fn receive_all(&mut self) {
        self.collect_responses();
        for listener in (0..self.listeners.len()).rev() {
            let at = self.listeners[listener].at;
            let socket = self.machine.socket(at).unwrap();
            let received = std::mem::take(&mut socket.received);
            let answer = socket.answers.pop_front();
            let is_over = answer.is_some() || (socket.is_closing() && socket.queued == 0);
            let session = self.listeners[listener].session;
            for message in self.listeners[listener].parse(&received) {
                self.record_message(session, message);
            }
            if is_over {
                self.disconnect_sse_client(listener);
            }
        }
    }

    pub(super) fn record_message(&mut self, session: usize, message: SseMessage) {
        self.handle_stream_message(session, &message);
        let Some(place) = message.place else { return };
        let of = text_after_first(&message.data, "\"session_id\":\"").map(str::to_owned);
        let logged = ReceivedLogEntry { id: message.id, kind: message.kind, of, received_at: self.clock };
        let known = self.logs[session].entry(place).or_insert_with(|| logged.clone());
        assert_eq!((&known.id, &known.kind), (&logged.id, &logged.kind), "a sequence was used for two events");
    }

    /// Iterates over every listener's session and marks, and whether it is still connected.
    pub(in crate::sessions::simulation) fn all_stream_progress(
        &self,
    ) -> impl Iterator<Item = (usize, &[StreamProgress], bool)> {
        let here = self.listeners.iter().map(|listener| (listener.session, &*listener.marks, true));
        here.chain(self.gone.iter().map(|listener| (listener.session, &*listener.marks, false)))
    }
}
