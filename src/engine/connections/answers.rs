//! Answering requests: what goes out, and what the connection is afterwards.
//!
//! A request is answered once. Behind an answer that keeps the connection the next request has its time; an upgrade or
//! a stream is the last answer of its connection.

use crate::engine::connection::event_stream::EventStream;
use crate::engine::connection::http::WaitingFor;
use crate::engine::connection::websocket::WebSocket;
use crate::engine::connection::{Connection, Half};
use crate::engine::connections::ConnectionMut;
use crate::engine::connections::means::Means;
use crate::engine::service::{Ending, EventStreamOpen, Response, Terms, WebSocketUpgrade};
use crate::engine::socket::Socket;
use crate::limits::DISCARD_TIME;
use crate::wire::http1::response::{ReplyTo, encode_event_stream_head, encode_response, encode_switch_to_websocket};
use crate::wire::http1::{StreamFraming, Version};

/// What a publish is answered when it is done, and nothing else is.
const ACCEPTED: u16 = 202;

impl ConnectionMut<'_> {
    /// Answers the request that awaits it; nothing if none does. `ending` is the reason if the connection ends with it.
    pub(in crate::engine) fn answer(&mut self, response: &Response, ending: Ending) {
        let (draining, date) = (self.means.draining, self.means.clock.date());
        // A proxy may abandon a refused upload and reuse the connection. The next client's request would then be
        // discarded as the rest of the body.
        let leaves_body =
            response.status >= 400 && matches!(&self.conn.half, Half::Http(half) if half.has_unread_content());
        let close = response.close || leaves_body || draining || !self.conn.flags.counted;
        if response.status >= 400 {
            self.means.trails.tell_refusal(self.means.core, self.id, response);
        }
        let read_at = if let Half::Http(half) = &self.conn.half { half.read_at() } else { None };
        let Some((to, terms)) = take_request(self.conn, close) else { return };
        let fields = [self.means.count_answer(terms.as_ref(), response.status), &response.fields];
        self.queue(|_, out| encode_response(out, to, date, response.status, fields, &response.body));
        if let Some(read_at) = read_at.filter(|_| response.status == ACCEPTED) {
            self.means.metrics.publish_seconds.observe(self.means.clock.since(read_at));
        }
        if to.keep_alive {
            self.await_request();
        } else {
            self.finish(if draining { Ending::Drain } else { ending });
        }
    }

    /// An answer was given; the next request has its time.
    pub(in crate::engine) fn await_request(&mut self) {
        let discarding = matches!(&self.conn.half, Half::Http(half) if half.waiting() == WaitingFor::Discard);
        let time = if discarding { DISCARD_TIME } else { self.means.limits.keep_alive_time };
        self.set_deadline(self.means.clock.now().after(time));
        self.schedule_input();
    }

    /// Speaks WebSocket from now on. The request awaits its answer; one that came with content is refused, which would
    /// be read as frames.
    pub(in crate::engine) fn upgrade(&mut self, upgrade: WebSocketUpgrade) {
        let (now, date) = (self.means.clock.now(), self.means.clock.date());
        if matches!(&self.conn.half, Half::Http(half) if half.has_unread_content()) {
            let refusal = Response { status: 400, fields: Vec::new(), body: (&b""[..]).into(), close: true };
            return self.answer(&refusal, Ending::ProtocolError);
        }
        let Some((_, terms)) = take_request(self.conn, true) else { return };
        let fields = self.means.count_answer(terms.as_ref(), 101);
        self.queue_head(|out| encode_switch_to_websocket(out, &upgrade.accept, date, fields));
        let half = WebSocket::new(upgrade, now);
        let look_at = half.next_look(now);
        speak(self, Half::WebSocket(half));
        self.set_deadline(look_at);
        self.schedule_input();
    }

    /// Answers with an event stream. What came behind its request is read past.
    pub(super) fn open_event_stream(&mut self, open: &EventStreamOpen) {
        let (now, date) = (self.means.clock.now(), self.means.clock.date());
        let Some((to, terms)) = take_request(self.conn, true) else { return };
        let fields = [self.means.count_answer(terms.as_ref(), 200), &open.fields];
        let framing = StreamFraming::of(to.version);
        self.queue_head(|out| {
            encode_event_stream_head(out, to, date, fields);
            framing.encode(out, open.first);
        });
        let half = EventStream::new(open, framing, now, self.id.slot);
        let deadline = half.deadline();
        speak(self, Half::EventStream(half));
        self.set_deadline(deadline);
        self.schedule_input();
    }
}

/// The connection speaks something else from now on; its backlog counts there.
fn speak(conn: &mut ConnectionMut<'_>, half: Half) {
    let (process, metrics) = (&conn.means.process, &conn.means.metrics);
    metrics.connections.lower(conn.conn.kind());
    let backlog = conn.conn.queue.backlog_bytes();
    process.count_backlog(conn.conn.group(), backlog, 0);
    conn.conn.half = half;
    process.count_backlog(conn.conn.group(), 0, backlog);
    metrics.connections.raise(conn.conn.kind());
}

/// The request whose answer goes out now: how that is written, and under which terms. None if none awaits one.
fn take_request(conn: &mut Connection, close: bool) -> Option<(ReplyTo, Option<Terms>)> {
    let Half::Http(half) = &mut conn.half else { return None };
    let request = half.answer(close);
    debug_assert!(request.is_some(), "a request is answered once");
    request
}

/// Writes the one answer to a fresh connection that cannot be heard, here and now. Returns whether it was taken: a
/// socket that has taken nothing yet takes it whole, unless it is broken.
pub(in crate::engine) fn write_refusal(
    socket: &mut Socket,
    means: &mut Means,
    terms: &Terms,
    response: &Response,
) -> bool {
    // Nothing is known of its client.
    let to = ReplyTo { version: Version::Http11, keep_alive: false, head: false };
    let (date, fields) = (means.clock.date(), [means.count_answer(Some(terms), response.status), &response.fields]);
    let encode = |out: &mut Vec<u8>| encode_response(out, to, date, response.status, fields, &response.body);
    let (taken, all) = means.output.write_at_once(socket, encode);
    means.metrics.writes.increment();
    means.metrics.bytes_out.add(taken as u64);
    socket.shut_write();
    all
}
