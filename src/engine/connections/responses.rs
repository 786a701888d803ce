//! Sends HTTP responses, including those that turn a connection into an SSE stream or a WebSocket.
//!
//! Each request gets one response. If the connection stays HTTP, the keep-alive timeout starts.

use std::borrow::Cow;

use crate::engine::compression::CompressionState;
use crate::engine::connection::event_stream::EventStream;
use crate::engine::connection::http::WaitingFor;
use crate::engine::connection::timers::Jitter;
use crate::engine::connection::websocket::WebSocket;
use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::connections::ConnectionMut;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::service::{Ending, EventStreamOpen, Response, ResponseContext, WebSocketUpgrade};
use crate::engine::socket::Socket;
use crate::limits::DISCARD_TIME;
use crate::ops::metrics::Endpoint;
use crate::wire::deflate::negotiation::CompressionOffer;
use crate::wire::deflate::{Coding, GzipChecksum};
use crate::wire::http1::response::{
    Field, ReplyTo, STATUS_LINE_START, encode_event_stream_head, encode_response, encode_switch_to_websocket,
};
use crate::wire::http1::{StreamFraming, Version};

/// The status of a successful publish request. `publish_seconds` times the requests that have a body and get this
/// status.
const ACCEPTED: u16 = 202;
/// A protocol adds this header to a response that the engine may compress.
const VARY: Field = ("vary", Cow::Borrowed("accept-encoding"));
const GZIP: Field = ("content-encoding", Cow::Borrowed("gzip"));
/// A shorter response body is not compressed.
const COMPRESSED_BODY_BYTES_MIN: usize = 1 << 10;

impl ConnectionMut<'_> {
    /// Responds to the pending request. `ending` is the recorded reason if the response closes the connection.
    pub(in crate::engine) fn respond(&mut self, response: &Response, ending: Ending) {
        let draining = self.resources.draining;
        let date = self.resources.clock.http_date();
        // A proxy may abandon a refused upload and reuse the connection. The next client's request would then be
        // discarded as the rest of the body.
        let leaves_body = response.status >= 400
            && matches!(&self.conn.protocol, ProtocolState::Http(protocol) if protocol.has_unread_body());
        let close = response.close || leaves_body || draining || self.conn.flags.is_above_limit;
        if response.status >= 400 {
            self.resources.log.log_error_response(self.resources.core, self.id, &self.conn.socket, response);
        }

        let read_at =
            if let ProtocolState::Http(protocol) = &self.conn.protocol { protocol.body_completed_at() } else { None };
        let has_begun =
            matches!(&self.conn.protocol, ProtocolState::Http(protocol) if protocol.has_begun_status_line());
        let compresses = response.body.len() >= COMPRESSED_BODY_BYTES_MIN
            && !has_begun
            && response.status == 200
            && compression_offer(self.conn).gzip
            && response.fields.contains(&VARY);

        let Some((mut to, response_context)) = complete_request(self.conn, close) else { return };
        let fields = [self.resources.record_response(response_context.as_ref(), response.status), &response.fields];
        if compresses && !to.head {
            // The length is not known in advance, and HTTP/1.0 has no chunks.
            to.keep_alive &= to.version == Version::Http11;
            self.queue_gzip_head(to, fields, StreamFraming::UntilClose, b"");
            self.queue_ignoring_limit_and_close(|_, out| out.extend_from_slice(&response.body));
            self.queue_body_end(StreamFraming::for_version(to.version));
        } else {
            self.queue_ignoring_limit_and_close(|_, out| {
                encode_response(out, to, date, response.status, fields, &response.body);
                // The probe of `abandoned_requests.rs` has sent these bytes.
                if has_begun {
                    out.drain(..STATUS_LINE_START.len());
                }
            });
        }

        if let Some(response_context) = response_context {
            self.resources.spare.recycle_headers(response_context.fields);
        }
        if let Some(read_at) = read_at
            && response.status == ACCEPTED
        {
            self.resources.metrics.publish_seconds.observe(self.resources.clock.elapsed_since(read_at));
        }

        if to.keep_alive {
            self.start_next_request_timeout();
        } else {
            self.close_gracefully(if draining { Ending::Drain } else { ending });
        }
    }

    /// Starts the timeout for the next request, or for discarding the rest of the body.
    pub(in crate::engine) fn start_next_request_timeout(&mut self) {
        let discarding = matches!(&self.conn.protocol, ProtocolState::Http(protocol) if protocol.awaited_stage() == WaitingFor::Discard);
        let time = if discarding { DISCARD_TIME } else { self.resources.limits.keep_alive_time };
        self.set_deadline(self.resources.clock.now().after(time));
        self.schedule_input_processing();
    }

    /// Responds with 101 and switches to WebSocket. A request with a body gets 400, because the body would be read as
    /// frames.
    pub(in crate::engine) fn upgrade_to_websocket(&mut self, upgrade: WebSocketUpgrade) {
        let now = self.resources.clock.now();
        let date = self.resources.clock.http_date();
        if matches!(&self.conn.protocol, ProtocolState::Http(protocol) if protocol.has_unread_body()) {
            let refusal = Response { status: 400, fields: Vec::new(), body: (&b""[..]).into(), close: true };
            return self.respond(&refusal, Ending::ProtocolError);
        }

        let offer = compression_offer(self.conn);
        let Some((_, response_context)) = complete_request(self.conn, true) else { return };
        // The device relay's frames carry secrets, so they are neither compressed nor delayed.
        let is_activity =
            response_context.as_ref().is_some_and(|response_context| response_context.endpoint == Endpoint::Socket);
        let deflate = if is_activity { offer.deflate } else { None };

        let mut fields = Cow::Borrowed(self.resources.record_response(response_context.as_ref(), 101));
        if let Some(deflate) = deflate {
            fields.to_mut().push(("sec-websocket-extensions", deflate.response_header_value().into()));
        }
        self.queue_http_head(|out| encode_switch_to_websocket(out, &upgrade.accept, date, &fields));

        let mut protocol = WebSocket::new(upgrade, now);
        protocol.set_ping_jitter(Jitter::for_slot(self.id.slot));
        if let Some(deflate) = deflate {
            protocol.enable_compressed_input();
            let coding = Coding::WebSocket { takeover: deflate.takeover };
            self.conn.compression = Some(CompressionState::new(coding, GzipChecksum::default()));
        }

        self.conn.flags.delays = is_activity;
        let check_at = protocol.next_liveness_check(now);
        self.switch_protocol(ProtocolState::WebSocket(protocol));
        self.set_deadline(check_at);
        self.schedule_input_processing();
    }

    /// Responds with an SSE stream. Further input is discarded.
    pub(super) fn open_event_stream(&mut self, open: &EventStreamOpen) {
        let now = self.resources.clock.now();
        let date = self.resources.clock.http_date();
        let offer = compression_offer(self.conn);
        let Some((to, response_context)) = complete_request(self.conn, true) else { return };

        let endpoint = response_context.as_ref().map(|response_context| response_context.endpoint);
        let may_compress =
            self.resources.limits.compression && matches!(endpoint, Some(Endpoint::Stream | Endpoint::SessionEvents));
        let mut own_fields = Cow::Borrowed(&open.fields[..]);
        if may_compress {
            own_fields.to_mut().push(VARY);
        }

        let fields = [self.resources.record_response(response_context.as_ref(), 200), &own_fields];
        let framing = StreamFraming::for_version(to.version);
        if may_compress && offer.gzip {
            self.queue_gzip_head(to, fields, framing, open.first);
        } else {
            self.queue_http_head(|out| {
                encode_event_stream_head(out, to, date, fields);
                framing.encode(out, open.first);
            });
        }

        self.conn.flags.delays = endpoint == Some(Endpoint::Stream);
        let protocol = EventStream::new(open, framing, now, self.id.slot);
        let deadline = protocol.deadline();
        self.switch_protocol(ProtocolState::EventStream(protocol));
        self.set_deadline(deadline);
        self.schedule_input_processing();
    }

    /// Queues the head of a gzip response and its `first` content. Further content must be queued framed as `input`.
    fn queue_gzip_head(&mut self, to: ReplyTo, fields: [&[Field]; 2], input: StreamFraming, first: &[u8]) {
        let date = self.resources.clock.http_date();
        let output = StreamFraming::for_version(to.version);
        let mut checksum = GzipChecksum::default();
        self.queue_http_head(|out| {
            encode_event_stream_head(out, to, date, [fields[0], &[fields[1], &[GZIP]].concat()]);
            checksum = GzipChecksum::write_gzip_header(output, first, out);
        });
        self.conn.compression = Some(CompressionState::new(Coding::Gzip { input, output }, checksum));
    }

    /// Switches the connection's protocol, and transfers its counts in the connection gauge and the backlog totals.
    fn switch_protocol(&mut self, protocol: ProtocolState) {
        self.resources.metrics.connections.lower(self.conn.kind());
        self.change_and_recount_backlog(|conn| conn.protocol = protocol);
        self.resources.metrics.connections.raise(self.conn.kind());
    }
}

/// Returns the compression that the response to the current request may use.
fn compression_offer(conn: &Connection) -> CompressionOffer {
    match &conn.protocol {
        ProtocolState::Http(protocol) => protocol.compression_offer(),
        ProtocolState::WebSocket(_) | ProtocolState::EventStream(_) => CompressionOffer::NONE,
    }
}

/// Completes the pending request. Returns how to encode its response, or `None` if no request is pending.
fn complete_request(conn: &mut Connection, close: bool) -> Option<(ReplyTo, Option<ResponseContext>)> {
    let ProtocolState::Http(protocol) = &mut conn.protocol else { return None };
    let request = protocol.complete_request(close);
    debug_assert!(request.is_some(), "a request must be answered exactly once");
    request
}

/// Writes a response directly to a new socket, without reading a request. Returns whether all of it was written, which
/// holds unless the socket is broken.
pub(in crate::engine) fn write_rejection(
    socket: &mut Socket,
    resources: &mut CoreResources,
    response_context: ResponseContext,
    response: &Response,
) -> bool {
    // The client's HTTP version is unknown.
    let to = ReplyTo { version: Version::Http11, keep_alive: false, head: false };
    let date = resources.clock.http_date();
    let fields = [resources.record_response(Some(&response_context), response.status), &response.fields];
    let encode = |out: &mut Vec<u8>| encode_response(out, to, date, response.status, fields, &response.body);
    let (taken, all) = resources.output.write_bypassing_queue(socket, encode);
    resources.metrics.writes.increment();
    resources.metrics.network_transmit_bytes.add(taken as u64);
    socket.shutdown_write();
    all
}
