//! `aep-bare`: a minimal fan-out server, the baseline for the relay's benchmarks.
//!
//! A single thread frames each event posted to `/events` once, and writes it to every consumer of `/stream` (SSE) and
//! `/socket` (WebSocket) with one `send` each. It has no validation, filters, sessions or timers.
//!
//! A slow consumer's backlog grows without limit, so run `aep-load` with `--window`.

#[cfg_attr(target_os = "linux", path = "../src/engine/socket/ring.rs")]
#[cfg_attr(not(target_os = "linux"), path = "../src/engine/socket/no_ring.rs")]
#[cfg_attr(test, allow(clippy::unwrap_used, reason = "its unit test reports by panicking"))]
mod ring;
mod socket;

use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::process::ExitCode;

use clap::Parser;
use memchr::memmem;
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token};

use ring::SendRing;
use socket::{BareSocket, header, push_text, upgrade};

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Http,
    EventStream,
    WebSocket,
}

#[derive(Debug)]
struct Connection {
    socket: BareSocket,
    role: Role,
    /// Bytes of an unfinished request.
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
struct Bare {
    arguments: Arguments,
    poll: Poll,
    ring: Option<SendRing>,
    connections: Vec<Option<Connection>>,
    /// The consumers' indices in `connections`.
    consumers: Vec<usize>,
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
    let mut bare = Bare {
        ring: arguments.ring.then(|| SendRing::new()?.enable()).transpose()?,
        arguments,
        poll,
        connections: Vec::new(),
        consumers: Vec::new(),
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
                bare.on_ready(event.token().0, event.is_readable(), &mut buffer);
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

impl Bare {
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

    fn on_ready(&mut self, index: usize, readable: bool, buffer: &mut [u8]) {
        let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return };
        let mut alive = connection.flush(&self.stored).is_ok();
        while alive && readable {
            let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return };
            match connection.socket.stream.read(buffer) {
                Ok(count @ 1..) if connection.role == Role::Http => {
                    connection.input.extend_from_slice(&buffer[..count]);
                    alive = self.handle_requests(index);
                }
                // Ignore input from consumers.
                Ok(1..) => {}
                Ok(0) => alive = false,
                Err(error) => {
                    alive = error.kind() == io::ErrorKind::WouldBlock;
                    break;
                }
            }
        }
        if !alive {
            self.connections[index] = None;
            self.consumers.retain(|&consumer| consumer != index);
        }
    }

    /// Handles a connection's complete requests. Returns false if it must be closed.
    fn handle_requests(&mut self, index: usize) -> bool {
        let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return false };
        let input = std::mem::take(&mut connection.input);
        let mut rest = &input[..];
        while let Some(end) = memmem::find(rest, b"\r\n\r\n") {
            let (head, after) = rest.split_at(end + 4);
            let length = header(head, b"content-length: ").and_then(|digits| digits.parse().ok()).unwrap_or(0);
            if after.len() < length {
                break;
            }
            let (body, next) = after.split_at(length);
            self.respond(index, head, body);
            rest = next;
        }
        let rest = rest.to_vec();
        let fits = rest.len() <= REQUEST_BYTES_MAX;
        if let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) {
            connection.input = rest;
        }
        fits
    }

    fn respond(&mut self, index: usize, head: &[u8], body: &[u8]) {
        let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return };
        let answer = if head.starts_with(b"POST /events") {
            let accepted = self.publish(body);
            let accepted = format!("{{\"accepted\":{accepted}}}");
            format!("HTTP/1.1 202 Accepted\r\nContent-Length: {}\r\n\r\n{accepted}", accepted.len()).into_bytes()
        } else if head.starts_with(b"GET /stream") {
            connection.role = Role::EventStream;
            connection.replayed = head.starts_with(b"GET /stream?from").then_some(0);
            self.consumers.push(index);
            STREAM_HEAD.to_vec()
        } else if head.starts_with(b"GET /socket") {
            connection.role = Role::WebSocket;
            self.consumers.push(index);
            upgrade(head)
        } else {
            b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: 11\r\n\r\n{\"ok\":true}"
                .to_vec()
        };
        let close = memmem::find(head, b"Connection: close").is_some();
        let Some(connection) = self.connections.get_mut(index).and_then(Option::as_mut) else { return };
        connection.socket.write(&answer);
        if connection.replayed.is_some() {
            // An error recurs on the socket's next readiness event.
            let _ = connection.flush(&self.stored);
        }
        if close {
            let _ = connection.socket.stream.shutdown(std::net::Shutdown::Write);
        }
    }

    /// Writes each line of `body` to all consumers, or defers them with `--coalesce`. Returns the number of events.
    fn publish(&mut self, body: &[u8]) -> usize {
        let mut accepted = 0;
        let mut alone = Frames::default();
        for line in body.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()) {
            accepted += 1;
            if self.arguments.coalesce {
                self.coalesced.push(line);
                continue;
            }
            alone.clear();
            alone.push(line);
            self.write_to_all(&alone);
        }
        accepted
    }

    /// Writes to all consumers through io_uring.
    fn submit_to_all(&mut self, frames: &Frames) {
        let Some(ring) = &mut self.ring else { return };
        let (mut indices, mut sends, mut results) = (Vec::new(), Vec::new(), Vec::new());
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
                Role::Http => {}
            }
        }
    }
}

impl Connection {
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

    fn push(&mut self, event: &[u8]) {
        let text = |name: &[u8]| between(event, name, b"\"").unwrap_or_default();
        let (session, kind) = (text(b"\"session\":\""), text(b"\"type\":\""));
        let seq = between(event, b"\"seq\":", b",").unwrap_or_default();
        let pieces: [&[u8]; 9] = [b"id: ", session, b":0:", seq, b"\nevent: ", kind, b"\ndata: ", event, b"\n\n"];
        let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
        let out = &mut self.event_stream;
        out.extend_from_slice(format!("{bytes:x}\r\n").as_bytes());
        pieces.iter().for_each(|piece| out.extend_from_slice(piece));
        out.extend_from_slice(b"\r\n");
        push_text(&mut self.websocket, event);
    }
}

/// Returns the bytes between two delimiters.
fn between<'a>(text: &'a [u8], before: &[u8], after: &[u8]) -> Option<&'a [u8]> {
    let rest = text.get(memmem::find(text, before)? + before.len()..)?;
    rest.get(..memmem::find(rest, after)?)
}
