//! Reads connections within the budget of one iteration.
//!
//! Each read checks the receive budget (`connections/receiving.rs`), decodes the bytes (`feed.rs`) and updates the
//! timeout.
//!
//! - Buffered input is processed before the next read. A connection whose [`Connection::takes_input`] is false is
//!   skipped and keeps its readiness flag.
//! - Reading stops at [`CONNECTION_BYTES_MAX`] per connection and [`TURN_BYTES_MAX`] in total. Connections with more
//!   input stay on the list.
//!
//! [`Connection::takes_input`]: crate::engine::connection::Connection::takes_input

mod proxy;
mod tls;

use std::time::Duration;

use tracing::debug;

use self::tls::TlsReader;
use crate::engine::connection::Half;
use crate::engine::connection::course::Phase;
use crate::engine::connection::leftover::Leftover;
use crate::engine::connection::membership::OnList;
use crate::engine::connection::reception::CONNECTION_BYTES_MAX;
use crate::engine::core::feed::feed;
use crate::engine::core::hosted::Hosted;
use crate::engine::service::{ConnId, Ending, Service};
use crate::engine::socket::{Received, Socket};

/// The input budget of one iteration, for all connections together.
const TURN_BYTES_MAX: usize = 4 << 20;
/// The time per iteration for TLS handshakes. Their cost depends on the key type, so a count would not limit it.
const HANDSHAKE_TIME: Duration = Duration::from_millis(1);

/// A core's read buffers.
#[derive(Debug)]
pub(super) struct Intake {
    buffer: Vec<u8>,
    tls: TlsReader,
}

impl Intake {
    pub(super) fn new() -> Self {
        Self { buffer: vec![0; CONNECTION_BYTES_MAX], tls: TlsReader::default() }
    }

    /// Processes the connections that have input, within the budget of one iteration.
    pub(super) fn read<S: Service>(&mut self, hosted: &mut Hosted<S>) {
        let context = hosted.context_mut();
        context.connections.wake_waiting(&mut context.means);
        let mut left = TURN_BYTES_MAX;
        let (established, _) = context.connections.lists().inputs();
        for _ in 0..established {
            if left == 0 {
                break;
            }
            let Some(id) = hosted.context_mut().connections.lists_mut().next_input() else { break };
            left = left.saturating_sub(self.read_one(hosted, id));
        }
        let mut began = None;
        while let Some(id) = hosted.context_mut().connections.lists_mut().next_handshake() {
            let began = *began.get_or_insert_with(|| hosted.context().means.clock.since(Duration::ZERO));
            self.read_one(hosted, id);
            if hosted.context().means.clock.since(began) >= HANDSHAKE_TIME {
                break;
            }
        }
    }

    /// Processes a connection's input, within its budget. Returns the cost in bytes: those read, plus a whole budget
    /// for a step of inflating.
    pub(super) fn read_one<S: Service>(&mut self, hosted: &mut Hosted<S>, id: ConnId) -> usize {
        let Some(mut conn) = hosted.find(id) else { return 0 };
        conn.membership.leave(OnList::Input);
        conn.flags.unread = false;
        let (mut read, mut inflating_cost) = (0, 0);
        loop {
            let Some(mut conn) = hosted.find(id) else { return read };
            let room = conn.room();
            if !conn.has_input() || !conn.takes_input() {
                break;
            }
            if read + inflating_cost >= CONNECTION_BYTES_MAX {
                conn.schedule_input();
                break;
            }
            if room == 0 {
                conn.wait_for_room();
                break;
            }
            if conn.half.is_inflating() {
                inflating_cost = CONNECTION_BYTES_MAX;
            }
            if let Some(leftover) = conn.leftover.take_if(|leftover| !leftover.is_partial()) {
                use_leftover(hosted, id, leftover);
                note_received(hosted, id, 0);
                continue;
            }
            let bytes = if conn.socket.awaits_proxy_header() {
                proxy::read_header(hosted, id, &mut self.buffer)
            } else if conn.socket.tls().is_some() {
                self.tls.read_once(hosted, id, room)
            } else {
                read_once(hosted, id, self.buffer.get_mut(..room).unwrap_or_default())
            };
            match bytes {
                Some(bytes) => read += bytes,
                None => break,
            }
        }
        let means = &mut hosted.context_mut().means;
        means.metrics.bytes_in.add(read as u64);
        means.trails.note_read(id, read);
        if let Some(mut conn) = hosted.find(id) {
            conn.count_receiving();
            conn.watch_reception();
        }
        read + inflating_cost
    }

    /// Reads a socket once and discards the bytes.
    pub(super) fn discard(&mut self, socket: &mut Socket) {
        let _thrown_away = socket.read(&mut self.buffer);
    }
}

/// Reads once and processes the bytes. Returns their number, or `None` if no more will come.
fn read_once<S: Service>(hosted: &mut Hosted<S>, id: ConnId, buffer: &mut [u8]) -> Option<usize> {
    let bytes = receive(hosted, id, buffer)?;
    if bytes > 0 {
        on_bytes(hosted, id, buffer.get_mut(..bytes).unwrap_or_default());
        note_received(hosted, id, bytes);
    }
    Some(bytes)
}

/// Reads the socket once and handles its end or failure. Returns how many bytes; `None` when no more will come.
fn receive<S: Service>(hosted: &mut Hosted<S>, id: ConnId, buffer: &mut [u8]) -> Option<usize> {
    let mut conn = hosted.find(id)?;
    match conn.socket.read(buffer) {
        Ok(Received::Bytes(bytes)) => {
            // A short read has emptied the socket. A pending EOF needs another read, because no further event will
            // announce it.
            conn.flags.readable = bytes == buffer.len() || conn.flags.peer_ended;
            Some(bytes)
        }
        Ok(Received::WouldBlock) => {
            conn.flags.readable = false;
            Some(0)
        }
        Ok(Received::End) => {
            on_end(hosted, id);
            None
        }
        Err(error) => {
            debug!(slot = id.slot, %error, "cannot read from a client's socket");
            conn.end(Ending::SocketError);
            None
        }
    }
}

fn note_received<S: Service>(hosted: &mut Hosted<S>, id: ConnId, bytes: usize) {
    if let Some(mut conn) = hosted.find(id) {
        conn.note_received(bytes);
    }
}

fn on_bytes<S: Service>(hosted: &mut Hosted<S>, id: ConnId, input: &mut [u8]) {
    let now = hosted.now();
    let Some(mut conn) = hosted.find(id) else { return };
    if let Half::WebSocket(half) = &mut conn.half {
        half.on_heard(now);
    }
    if let Some(mut leftover) = conn.leftover.take() {
        leftover.extend(input);
        use_leftover(hosted, id, leftover);
        return;
    }
    let fed = feed(hosted, id, input);
    let rest = input.get(fed.used..).unwrap_or_default();
    if !rest.is_empty()
        && let Some(mut conn) = hosted.find(id)
    {
        conn.leftover = Some(Box::new(Leftover::new(rest, fed.partial)));
    }
}

fn use_leftover<S: Service>(hosted: &mut Hosted<S>, id: ConnId, mut leftover: Box<Leftover>) {
    let fed = feed(hosted, id, leftover.rest());
    if leftover.use_up(fed.used, fed.partial)
        && let Some(mut conn) = hosted.find(id)
    {
        conn.leftover = Some(leftover);
    }
}

/// Handles EOF.
fn on_end<S: Service>(hosted: &mut Hosted<S>, id: ConnId) {
    let now = hosted.now();
    let Some(mut conn) = hosted.find(id) else { return };
    conn.flags.readable = false;
    conn.flags.peer_ended = true;
    match (&conn.half, conn.course.phase()) {
        (_, Phase::Lingering(_)) => conn.end(Ending::Complete),
        (_, Phase::Finishing(_) | Phase::Over) => {}
        // An incomplete request is dropped, but queued responses are still sent.
        (Half::Http(_), Phase::Open) if conn.queue.is_empty() => conn.end(Ending::Peer),
        (Half::Http(_), Phase::Open) => conn.finish(Ending::Peer),
        // EOF without a close frame is an abnormal closure.
        (Half::WebSocket(_), Phase::Open) => conn.end(Ending::Peer),
        (Half::EventStream(_), Phase::Open) if conn.socket.has_failed() => conn.end(Ending::Peer),
        // A half-closed SSE client is served until a write meets a reset or times out. That causes another EOF event.
        (Half::EventStream(_), Phase::Open) => conn.queue(|conn, out| {
            if let Half::EventStream(half) = &mut conn.half {
                half.on_client_end(now, conn.queue.is_empty(), out);
            }
        }),
    }
}
