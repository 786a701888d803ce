//! Delivers client input to the protocol: request headers, body fragments and WebSocket messages.

use std::hash::Hash;

use crate::engine::service::{Ending, Flow, HttpError, Message, Outbox, Payload, Verdict};
use crate::protocol::routes::{self, Match, Route};
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::socket::{RequestState, SimRequest, SocketKind};
use crate::protocol::{Protocol, Refused, Request};
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

impl<P: Protocol> SimEngine<P> {
    /// Delivers a connection's next input. Returns whether there was any to deliver.
    pub(crate) fn deliver_next_input(&mut self, at: SimConn) -> bool {
        let core = &mut self.cores[at.core];
        let Some(socket) = core.out.sockets.get(&at.conn) else { return false };
        let is_blocked = core.shutdown_blocks_input_of(at.conn, socket);
        let Some(socket) = core.out.sockets.get_mut(&at.conn).filter(|socket| socket.has_deliverable_input(is_blocked))
        else {
            return false;
        };
        match (socket.kind, &mut socket.exchange) {
            (SocketKind::WebSocket, _) => self.read_message(at),
            (_, RequestState::Body { bytes, to_come, .. }) => {
                bytes.extend(to_come.pop_front().unwrap_or_default());
                self.read_body(at);
            }
            _ => self.read_request(at),
        }
        self.begin_requested_migration(at);
        true
    }

    fn read_message(&mut self, at: SimConn) {
        let core = &mut self.cores[at.core];
        let Some(socket) = core.out.sockets.get_mut(&at.conn) else { return };
        let Some(text) = socket.inbox.pop_front() else { return };
        (at.conn, &text).hash(&mut core.out.trace);
        socket.on_peer_activity(core.out.now);
        // Pause first, so that a `resume` during the callback cancels the pause.
        socket.parked = true;
        let flow = core.protocol.on_message(&mut core.out, at.conn, Message::Text(Payload::Joined(text)));
        if let (Flow::Continue, Some(socket)) = (flow, core.out.sockets.get_mut(&at.conn)) {
            socket.parked = false;
        }
    }

    fn read_request(&mut self, at: SimConn) {
        let core = &mut self.cores[at.core];
        let Some(socket) = core.out.sockets.get_mut(&at.conn) else { return };
        let Some(SimRequest { head: text, mut body, principal }) = socket.requests.pop_front() else { return };
        socket.exchange = RequestState::Answer;
        (at.conn, &text).hash(&mut core.out.trace);

        let head = RequestHead::decode_whole(text.as_bytes()).expect("the request head should be valid");
        let target = Target::parse(head.target);
        let found = routes::find(core.protocol.paths(), target.path, head.method);
        let Some(Match { segment, route: Route::To(_, endpoint) }) = found else {
            panic!("no protocol handles {} {}", head.method, head.target)
        };

        let request = Request { head: &head, target, segment, is_foreign: false };
        assert!(principal.is_none() || P::ENFORCES_GRANTS, "the gateway would refuse this request");
        let verdict = core.protocol.on_request(&mut core.out, at.conn, endpoint, &request, principal.as_ref());

        match verdict {
            Verdict::Defer => {
                let socket = core.out.sockets.get_mut(&at.conn).filter(|socket| socket.moves_to.is_some());
                let socket = socket.expect("a protocol may defer a request only to move its connection");
                socket.requests.push_front(SimRequest { head: text.clone(), body, principal });
                socket.exchange = RequestState::Idle;
                socket.parked = true;
            }
            Verdict::Respond(response) => core.out.respond(at.conn, response),
            Verdict::ReadBody { tag, bytes_max } => {
                let exchange = core.request_state_mut(at.conn);
                assert!(matches!(exchange, RequestState::Answer), "a request must be answered exactly once");
                let bytes = body.pop_front().unwrap_or_default();
                *exchange = RequestState::Body { tag, bytes_max, bytes, to_come: body };
                self.read_body(at);
            }
            Verdict::Later => {}
            Verdict::Upgrade(upgrade) => core.out.upgrade(at.conn, upgrade),
        }
    }

    /// Refuses a body that has grown too large, or delivers it if it is complete.
    fn read_body(&mut self, at: SimConn) {
        let core = &mut self.cores[at.core];
        let exchange = core.request_state_mut(at.conn);
        let RequestState::Body { tag, bytes_max, bytes, to_come } = exchange else { return };
        let tag = *tag;
        let bytes_max = *bytes_max;
        if bytes.len() > bytes_max {
            *exchange = RequestState::Answer;
            let refusal = core.protocol.refusal(Refused::Http(HttpError::BodyTooLarge(bytes_max)));
            core.out.respond(at.conn, refusal);
            core.out
                .sockets
                .get_mut(&at.conn)
                .expect("the connection should be open")
                .begin_close(Ending::ProtocolError);
        } else if to_come.is_empty() {
            let body = std::mem::take(bytes);
            *exchange = RequestState::Answer;
            (at.conn, &body).hash(&mut core.out.trace);
            core.protocol.on_body(&mut core.out, at.conn, tag, body);
        }
    }
}
