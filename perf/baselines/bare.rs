//! `aep-bare`: a minimal fan-out server, the baseline for the relay's benchmarks.
//!
//! A single thread frames each event posted to `/events` once, and writes it to every consumer of `/stream` (SSE) and
//! `/socket` (WebSocket) with one `send` each. It has no validation, replay buffers or timers.
//!
//! A consumer whose `filter` parameter lists sessions gets only their events, each at once. A WebSocket at `/publish`
//! publishes events, and gets a pong for each ping.
//!
//! A slow consumer's backlog grows without limit, so run `aep-load` with `--window`.

#[cfg_attr(target_os = "linux", path = "../../src/engine/socket/ring.rs")]
#[cfg_attr(not(target_os = "linux"), path = "../../src/engine/socket/no_ring.rs")]
#[cfg_attr(test, allow(clippy::unwrap_used, reason = "its unit test reports by panicking"))]
mod ring;
mod socket;

use std::collections::HashMap;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::Parser;
use memchr::memmem::{self, Finder};
use mio::event::Event;
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token};

use ring::SendRing;
use socket::{BareSocket, header_value, push_text, take_frame, upgrade_response};

/// Baseline server for fan-out benchmarks. Writes each event to every consumer without parsing it.
#[derive(Debug, Parser)]
#[command(
    name = "aep-bare",
    after_help = "Example (start this baseline server, then measure its fan-out):\n  aep-bare --port 8787 &\n  \
                  aep-load fanout --kind bare --window 1"
)]
struct Arguments {
    /// Port to listen on at 127.0.0.1; 0 picks a free port
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Combine all events from one event loop iteration into one write per consumer
    #[arg(long)]
    coalesce: bool,
    /// Keep all events in memory for replay through `/stream?from=all`
    #[arg(long)]
    keep: bool,
    /// Submit the sends in batches through io_uring, instead of one system call each
    #[arg(long, conflicts_with = "keep")]
    ring: bool,
}

const LISTENER: Token = Token(usize::MAX);
const READ_BYTES: usize = 1 << 20;
/// Maximum size of an incomplete request. A larger one closes the connection.
const REQUEST_BYTES_MAX: usize = 64 << 20;
const STREAM_HEAD: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nCache-Control: no-cache\r\n\
                             Transfer-Encoding: chunked\r\n\r\n8\r\n: open\n\n\r\n";

/// Searchers for the end of a request head and for an event's attributes. Building one costs more than using it.
static HEAD_END: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\r\n\r\n"));
static SESSION: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"session\":\""));
static TYPE: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"type\":\""));
static SEQ: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"seq\":"));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Http,
    EventStream,
    WebSocket,
    WebSocketPublisher,
}

#[derive(Debug)]
struct Connection {
    socket: BareSocket,
    role: Role,
    /// Bytes of an unfinished request or frame.
    input: Vec<u8>,
    /// The offset sent so far in the stored events, if the consumer asked for a replay.
    replayed: Option<usize>,
}

/// Frames for both bindings, ready to be written.
#[derive(Debug, Default)]
struct Frames {
    event_stream: Vec<u8>,
    websocket: Vec<u8>,
}

#[derive(Debug)]
struct BareServer {
    arguments: Arguments,
    poll: Poll,
    ring: Option<SendRing>,
    connections: Vec<Option<Connection>>,
    /// The indices in `connections` of the consumers that get every event.
    consumers: Vec<usize>,
    /// The indices of the other consumers, by session.
    watchers: HashMap<Box<[u8]>, Vec<usize>>,
    /// Reused for each event that is written at once.
    frames: Frames,
    /// Reused for each response.
    response: Vec<u8>,
    /// With `--coalesce`: the frames of this event loop iteration.
    coalesced: Frames,
    /// With `--keep`: the SSE frames of all events.
    stored: Vec<u8>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    match serve(arguments) {
        Ok(never) => match never {},
        Err(error) => {
            let _ = writeln!(io::stderr(), "aep-bare: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(arguments: Arguments) -> io::Result<std::convert::Infallible> {
    let mut listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], arguments.port)))?;
    let poll = Poll::new()?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;

    let mut stdout = io::stdout();
    writeln!(stdout, "aep-bare on http://{}", listener.local_addr()?)?;
    stdout.flush()?;

    let mut bare = BareServer {
        ring: arguments.ring.then(|| SendRing::new()?.enable()).transpose()?,
        arguments,
        poll,
        connections: Vec::new(),
        consumers: Vec::new(),
        watchers: HashMap::new(),
        frames: Frames::default(),
        response: Vec::new(),
        coalesced: Frames::default(),
        stored: Vec::new(),
    };

    let mut events = Events::with_capacity(1024);
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match bare.poll.poll(&mut events, None) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }

        for event in &events {
            if event.token() == LISTENER {
                bare.accept(&listener)?;
            } else {
                bare.on_ready(event, &mut buffer);
            }
        }

        if !bare.coalesced.event_stream.is_empty() {
            let mut coalesced = std::mem::take(&mut bare.coalesced);
            bare.write_to_all(&coalesced);
            coalesced.clear();
            bare.coalesced = coalesced;
        }
    }
}

impl BareServer {
    fn accept(&mut self, listener: &TcpListener) -> io::Result<()> {
        loop {
            let (mut stream, _) = match listener.accept() {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            stream.set_nodelay(true)?;
            let index = self.connections.iter().position(Option::is_none).unwrap_or(self.connections.len());
            if index == self.connections.len() {
                self.connections.push(None);
            }
            self.poll.registry().register(&mut stream, Token(index), Interest::READABLE | Interest::WRITABLE)?;
            let socket = BareSocket::new(stream);
            self.connections[index] = Some(Connection { socket, role: Role::Http, input: Vec::new(), replayed: None });
        }
    }

    fn on_ready(&mut self, event: &Event, buffer: &mut [u8]) {
        let index = event.token().0;
        let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return };

        let mut alive = connection.flush(&self.stored).is_ok();
        while alive && event.is_readable() {
            let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return };
            match connection.socket.stream.read(buffer) {
                Ok(0) => alive = false,
                Ok(count) => {
                    alive = self.on_input(index, &mut buffer[..count]);
                    // A short read has emptied the socket, but no further event will announce a pending EOF.
                    if count < buffer.len() && !event.is_read_closed() {
                        break;
                    }
                }
                Err(error) => {
                    alive = error.kind() == io::ErrorKind::WouldBlock;
                    break;
                }
            }
        }

        if !alive && self.connections[index].take().is_some_and(|connection| connection.is_consumer()) {
            for consumers in std::iter::once(&mut self.consumers).chain(self.watchers.values_mut()) {
                consumers.retain(|&consumer| consumer != index);
            }
        }
    }

    /// Handles a connection's complete requests or frames, and keeps the rest. Returns false if it must be closed.
    fn on_input(&mut self, index: usize, bytes: &mut [u8]) -> bool {
        let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return false };
        let role = connection.role;
        let mut kept = std::mem::take(&mut connection.input);
        let mut handle = |input: &mut [u8]| match role {
            Role::Http => self.handle_requests(index, input),
            Role::WebSocketPublisher => self.handle_frames(index, input),
            Role::EventStream | Role::WebSocket => input.len(),
        };
        if kept.is_empty() {
            let used = handle(bytes);
            kept.extend_from_slice(&bytes[used..]);
        } else {
            kept.extend_from_slice(bytes);
            let used = handle(&mut kept);
            kept.drain(..used);
        }
        let fits = kept.len() <= REQUEST_BYTES_MAX;
        if let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) {
            connection.input = kept;
        }
        fits
    }

    /// Handles complete requests. Returns the number of bytes consumed.
    fn handle_requests(&mut self, index: usize, input: &[u8]) -> usize {
        let mut rest = input;
        while let Some(end) = HEAD_END.find(rest) {
            let (head, after) = rest.split_at(end + 4);
            let length = header_value(head, b"content-length: ").and_then(|digits| digits.parse().ok()).unwrap_or(0);
            let Some((body, next)) = after.split_at_checked(length) else { break };
            if head.starts_with(b"POST /events") {
                self.handle_post(index, body);
            } else {
                self.handle_get(index, head);
            }
            rest = next;
        }
        input.len() - rest.len()
    }

    /// Handles a publisher's complete frames. Returns the number of bytes consumed.
    fn handle_frames(&mut self, index: usize, input: &mut [u8]) -> usize {
        let mut used = 0;
        while let Some((first_byte, payload, length)) = take_frame(&mut input[used..]) {
            used += length;
            if payload.starts_with(br#"{"type":"ping""#) {
                push_text(&mut self.response, br#"{"type":"pong","t":0}"#);
            } else if first_byte == 0x81 {
                self.publish(payload);
            }
        }
        self.send_response(index);
        used
    }

    fn handle_post(&mut self, index: usize, body: &[u8]) {
        let mut accepted = 0usize;
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', body).chain([body.len()]) {
            if end > start {
                self.publish(&body[start..end]);
                accepted += 1;
            }
            start = end + 1;
        }
        let length = r#"{"accepted":}"#.len() + accepted.max(1).ilog10() as usize + 1;
        // Writing to a `Vec` cannot fail.
        let _ = write!(
            self.response,
            "HTTP/1.1 202 Accepted\r\nContent-Length: {length}\r\n\r\n{{\"accepted\":{accepted}}}"
        );
        self.send_response(index);
    }

    fn send_response(&mut self, index: usize) {
        if let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut)
            && !self.response.is_empty()
        {
            connection.socket.write(&self.response);
        }
        self.response.clear();
    }

    fn handle_get(&mut self, index: usize, head: &[u8]) {
        let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return };
        let answer = if head.starts_with(b"GET /stream") {
            connection.role = Role::EventStream;
            connection.replayed = head.starts_with(b"GET /stream?from").then_some(0);
            STREAM_HEAD.to_vec()
        } else if head.starts_with(b"GET /socket") {
            connection.role = Role::WebSocket;
            upgrade_response(head)
        } else if head.starts_with(b"GET /publish") {
            connection.role = Role::WebSocketPublisher;
            upgrade_response(head)
        } else {
            b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: 11\r\n\r\n{\"ok\":true}"
                .to_vec()
        };

        if connection.is_consumer() {
            match watched_sessions(head) {
                Some(sessions) => {
                    sessions.into_iter().for_each(|name| self.watchers.entry(name).or_default().push(index))
                }
                None => self.consumers.push(index),
            }
        }

        connection.socket.write(&answer);
        if connection.replayed.is_some() {
            // An error recurs on the socket's next readiness event.
            let _ = connection.flush(&self.stored);
        }
        if memmem::find(head, b"Connection: close").is_some() {
            let _ = connection.socket.stream.shutdown(std::net::Shutdown::Write);
        }
    }

    /// Writes an event to its session's watchers and to all other consumers. `--coalesce` defers the latter.
    fn publish(&mut self, event: &[u8]) {
        let session = bytes_between(event, &SESSION, b'"').unwrap_or_default();
        for &index in self.watchers.get(session).into_iter().flatten() {
            let Some(connection) = &mut self.connections[index] else { continue };
            self.frames.clear();
            if connection.role == Role::WebSocket {
                push_text(&mut self.frames.websocket, event);
                connection.socket.write(&self.frames.websocket);
            } else {
                push_event(&mut self.frames.event_stream, event, session);
                connection.socket.write(&self.frames.event_stream);
            }
        }
        if self.arguments.coalesce {
            self.coalesced.push(event, session);
        } else if !self.consumers.is_empty() || self.arguments.keep {
            let mut frames = std::mem::take(&mut self.frames);
            frames.clear();
            frames.push(event, session);
            self.write_to_all(&frames);
            self.frames = frames;
        }
    }

    /// Writes to all consumers through io_uring.
    fn submit_to_all(&mut self, frames: &Frames) {
        let Some(ring) = &mut self.ring else { return };

        let mut indices = Vec::new();
        let mut sends = Vec::new();
        let mut results = Vec::new();
        for &index in &self.consumers {
            let Some(connection) = &mut self.connections[index] else { continue };
            let bytes = if connection.role == Role::WebSocket { &frames.websocket } else { &frames.event_stream };
            if connection.socket.flush().unwrap_or(false) {
                indices.push(index);
                sends.push((connection.socket.stream.as_raw_fd(), &bytes[..]));
            } else {
                connection.socket.write(bytes);
            }
        }

        ring.send_all(&sends, &mut results);
        for ((index, (_, bytes)), taken) in indices.into_iter().zip(sends).zip(results) {
            let rest = &bytes[usize::try_from(taken).unwrap_or(0)..];
            if !rest.is_empty()
                && let Some(connection) = &mut self.connections[index]
            {
                connection.socket.write(rest);
            }
        }
    }

    fn write_to_all(&mut self, frames: &Frames) {
        if self.ring.is_some() {
            return self.submit_to_all(frames);
        }
        if self.arguments.keep {
            self.stored.extend_from_slice(&frames.event_stream);
        }
        for &index in &self.consumers {
            let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { continue };
            match connection.role {
                // A replaying consumer reads the event from `stored`.
                Role::EventStream if connection.replayed.is_some() => {
                    let _ = connection.flush(&self.stored);
                }
                Role::EventStream => connection.socket.write(&frames.event_stream),
                Role::WebSocket => connection.socket.write(&frames.websocket),
                Role::Http | Role::WebSocketPublisher => {}
            }
        }
    }
}

impl Connection {
    fn is_consumer(&self) -> bool {
        matches!(self.role, Role::EventStream | Role::WebSocket)
    }

    /// Writes the backlog, then the stored events that a replay has not sent yet.
    fn flush(&mut self, stored: &[u8]) -> io::Result<()> {
        if !self.socket.flush()? {
            return Ok(());
        }
        while let Some(from) = self.replayed.filter(|&from| from < stored.len()) {
            match self.socket.stream.write(&stored[from..]) {
                Ok(taken) => self.replayed = Some(from + taken),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Frames {
    fn clear(&mut self) {
        self.event_stream.clear();
        self.websocket.clear();
    }

    fn push(&mut self, event: &[u8], session: &[u8]) {
        push_event(&mut self.event_stream, event, session);
        push_text(&mut self.websocket, event);
    }
}

/// Appends an SSE event as one HTTP chunk.
fn push_event(out: &mut Vec<u8>, event: &[u8], session: &[u8]) {
    let kind = bytes_between(event, &TYPE, b'"').unwrap_or_default();
    let seq = bytes_between(event, &SEQ, b',').unwrap_or_default();
    let pieces: [&[u8]; 9] = [b"id: ", session, b":0:", seq, b"\nevent: ", kind, b"\ndata: ", event, b"\n\n"];
    let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
    // Writing to a `Vec` cannot fail.
    let _ = write!(out, "{bytes:x}\r\n");
    pieces.iter().for_each(|piece| out.extend_from_slice(piece));
    out.extend_from_slice(b"\r\n");
}

/// Returns the sessions that a request's `filter` parameter lists, or `None` if it has no such list.
fn watched_sessions(head: &[u8]) -> Option<Vec<Box<[u8]>>> {
    let query = head.split(|&byte| byte == b' ').nth(1)?.split(|&byte| byte == b'?').nth(1)?;
    let (_, filter) = form_urlencoded::parse(query).find(|(name, _)| name == "filter")?;
    let filter: serde_json::Value = serde_json::from_str(&filter).ok()?;
    filter["session"].as_array()?.iter().map(|name| Some(name.as_str()?.as_bytes().into())).collect()
}

/// Returns the bytes between two delimiters.
fn bytes_between<'a>(text: &'a [u8], before: &Finder<'_>, after: u8) -> Option<&'a [u8]> {
    let rest = text.get(before.find(text)? + before.needle().len()..)?;
    rest.get(..memchr::memchr(after, rest)?)
}
