//! `GET /tail`: a thread subscribes to the relay as an ordinary client, and forwards events to an admin client.
//!
//! The thread always reads, so a slow client never causes backpressure in the relay. Events that the client cannot keep
//! up with are dropped here, whatever their severity, and an SSE comment reports how many.
//!
//! Invariant: the thread forwards nothing while more than [`WAITING_BYTES_MAX`] bytes are queued for the admin
//! listener.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::base::listen_address::ListenAddress;
use crate::engine::service::{ConnId, Outbox, Pushed};
use crate::engine::{EngineHandle, spawn};
use crate::ops::auth::{OWN_PROCESS_HEADER, Token};
use crate::ops::platform;
use crate::protocol::Request;
use crate::wire::http1::StreamFraming;

use super::AdminMail;
use super::relay_handles::RelayHandles;

/// The byte limit for one message, for the queue between the two threads, and for the client's write queue. Events
/// above it are dropped.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// The connect and read timeout, and so the longest time until the thread notices that its client has left.
const IO_TIMEOUT: Duration = Duration::from_secs(1);
/// The capture levels, from least to most sensitive.
const LEVELS: [&str; 4] = ["none", "metadata", "redacted", "full"];

/// What the relay has sent to all subscriber threads since it started. `/live` leaves it out of its rates.
#[derive(Debug, Default)]
pub(super) struct TailTraffic {
    events: AtomicU64,
    bytes: AtomicU64,
}

impl TailTraffic {
    pub(super) fn events(&self) -> u64 {
        self.events.load(Ordering::Relaxed)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// The state that the subscriber thread shares with the listener.
#[derive(Debug, Default)]
struct TailState {
    /// Whether the client has disconnected.
    is_closed: AtomicBool,
    /// Bytes forwarded by the thread that the listener has not handled yet.
    waiting: AtomicUsize,
    /// The number of dropped events not yet reported to the client.
    dropped: AtomicU64,
    traffic: Arc<TailTraffic>,
}

/// The listener's handle for one stream. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct TailStream {
    framing: StreamFraming,
    state: Arc<TailState>,
}

impl TailStream {
    /// Starts the subscriber thread for `GET /tail?filter=&capture=&sample=`.
    pub(super) fn start(
        watched: &RelayHandles,
        conn: ConnId,
        request: &Request<'_>,
        traffic: Arc<TailTraffic>,
    ) -> io::Result<Self> {
        let parameter = |name| request.target.first(name).and_then(Result::ok);
        // The configured capture ceiling caps the requested level.
        let level = |word: &str| LEVELS.iter().position(|level| *level == word);
        let ceiling = level(watched.capture).unwrap_or(0);
        let asked = parameter("capture").and_then(|word| level(&word)).unwrap_or(ceiling);
        let sample = parameter("sample").and_then(|sample| sample.parse().ok()).unwrap_or(1).max(1);

        // Forward the filter undecoded, for the relay to parse.
        let filter = request.target.query.split('&').find(|pair| pair.starts_with("filter="));
        let mut head = format!("GET /stream?capture={}", LEVELS[asked.min(ceiling)]);
        filter.into_iter().for_each(|filter| head.extend(["&", filter]));
        head.push_str(" HTTP/1.0\r\n");
        if let Some(authorization) = watched.steering.authorization() {
            head.extend(["Authorization: ", &authorization, "\r\n"]);
        }
        // This keeps the subscription open when `AEP_TOKEN` changes.
        head.extend([OWN_PROCESS_HEADER, ": ", &Token::random_process_token().authorization(), "\r\n\r\n"]);

        let state = Arc::new(TailState { traffic, ..TailState::default() });
        let send = watched.admin_message_sender();
        let address = watched.address.clone();
        let shared = Arc::clone(&state);
        let engine = watched.engine.clone();
        spawn("admin-tail", move || {
            let forward = |messages: Vec<u8>| {
                shared.waiting.fetch_add(messages.len(), Ordering::Relaxed);
                send(AdminMail::Tail(conn, Some(messages)));
            };
            let mut splitter = SseSplitter::default();
            // The client's stream ends the same way after an error as after a normal close.
            let _ended = connect_to_client_listener(&engine, &address)
                .and_then(|stream| forward_events(stream, &head, sample, &shared, &mut splitter, forward));
            if let Some(comment) = splitter.refusal_comment() {
                forward(comment);
            }
            send(AdminMail::Tail(conn, None));
        })?;

        Ok(Self { framing: StreamFraming::for_version(request.head.version), state })
    }

    /// Queues messages for the client, after a comment that counts any dropped events.
    pub(super) fn queue_messages(&self, out: &mut dyn Outbox, conn: ConnId, messages: &[u8]) {
        self.state.waiting.fetch_sub(messages.len(), Ordering::Relaxed);
        let dropped = self.state.dropped.swap(0, Ordering::Relaxed);
        let mut framed = Vec::with_capacity(messages.len() + 64);
        if dropped > 0 {
            self.framing.encode(&mut framed, format!(": dropped {dropped}\n\n").as_bytes());
        }
        self.framing.encode(&mut framed, messages);
        if out.queued_bytes(conn) > WAITING_BYTES_MAX || out.push(conn, &framed, 0) == Pushed::Full {
            self.state.dropped.fetch_add(dropped + 1, Ordering::Relaxed);
        }
    }
}

impl Drop for TailStream {
    fn drop(&mut self) {
        self.state.is_closed.store(true, Ordering::Relaxed);
    }
}

/// Connects to this relay's client listener.
fn connect_to_client_listener(engine: &EngineHandle, address: &ListenAddress) -> io::Result<TcpStream> {
    match platform::local_address_of(address.clone()) {
        // Bypass TLS, because the certificate may be invalid for a local address.
        _ if engine.uses_tls() => Ok(OwnedFd::from(engine.connect_in_process()?).into()),
        ListenAddress::Inet(address) => TcpStream::connect_timeout(&address, IO_TIMEOUT),
        ListenAddress::Unix(path) => Ok(OwnedFd::from(UnixStream::connect(path)?).into()),
    }
}

/// Requests the event stream and forwards its messages until the client or the relay closes.
fn forward_events(
    mut stream: TcpStream,
    head: &str,
    sample: u64,
    state: &TailState,
    messages: &mut SseSplitter,
    forward: impl Fn(Vec<u8>),
) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(head.as_bytes())?;

    let mut buffer = vec![0; 64 << 10];
    let mut events = 0;
    while !state.is_closed.load(Ordering::Relaxed) {
        let read = match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(read) => read,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            // Pausing and resuming the process interrupts a read that has a timeout.
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };

        state.traffic.bytes.fetch_add(read as u64, Ordering::Relaxed);

        for message in messages.feed(buffer.get(..read).unwrap_or_default()) {
            let is_delivery = message.as_ref().is_none_or(|text| memchr::memmem::find(text, b"\ndata:").is_some());
            state.traffic.events.fetch_add(u64::from(is_delivery), Ordering::Relaxed);

            let Some(message) = message else {
                state.dropped.fetch_add(1, Ordering::Relaxed);
                continue;
            };

            let is_event = !message.starts_with(b":");
            events += u64::from(is_event);
            if is_event && (events - 1) % sample != 0 {
                continue;
            }

            if state.waiting.load(Ordering::Relaxed) > WAITING_BYTES_MAX {
                state.dropped.fetch_add(u64::from(is_event), Ordering::Relaxed);
            } else {
                forward(message);
            }
        }
    }
    Ok(())
}

/// Splits an HTTP/1.0 response into SSE messages. Skips the headers, and keeps the body of an error response.
#[derive(Debug, Default)]
struct SseSplitter {
    partial: Vec<u8>,
    is_after_head: bool,
    /// Whether the response's status is not 200.
    is_refused: bool,
    /// Whether the current message exceeds [`WAITING_BYTES_MAX`] and is being discarded.
    is_large: bool,
}

impl SseSplitter {
    /// Returns the SSE comment that reports an error response, with its body on one line.
    fn refusal_comment(&self) -> Option<Vec<u8>> {
        let body = String::from_utf8_lossy(&self.partial).replace(['\r', '\n'], " ");
        self.is_refused.then(|| format!(": refused {}\n\n", body.trim()).into_bytes())
    }

    /// Returns the messages that `bytes` complete, with `None` in place of each oversized one.
    fn feed(&mut self, mut bytes: &[u8]) -> Vec<Option<Vec<u8>>> {
        let mut complete = Vec::new();
        while !bytes.is_empty() {
            let line = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |at| at + 1);
            let (line, rest) = bytes.split_at(line);
            self.partial.extend_from_slice(line);
            bytes = rest;
            if self.partial.ends_with(b"\n\n") || self.partial.ends_with(b"\n\r\n") {
                let message = std::mem::take(&mut self.partial);
                if !std::mem::replace(&mut self.is_after_head, true) {
                    self.is_refused = message.split(|byte| *byte == b' ').nth(1) != Some(b"200".as_slice());
                    continue;
                }
                complete.push((!std::mem::take(&mut self.is_large)).then_some(message));
            } else if self.partial.len() > WAITING_BYTES_MAX {
                // Keep two bytes, which may begin the message's terminator.
                let end = self.partial.split_off(self.partial.len() - 2);
                self.partial = end;
                self.is_large = true;
            }
        }
        complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_messages(stream: &[u8], split: usize) -> Vec<Option<String>> {
        let mut messages = SseSplitter::default();
        let taken = stream.chunks(split).flat_map(|bytes| messages.feed(bytes)).collect::<Vec<_>>();
        taken.into_iter().map(|message| message.map(|message| String::from_utf8(message).unwrap())).collect()
    }

    #[test]
    fn messages_are_whole_however_the_input_is_split() {
        let stream =
            b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n: open\n\nid: a\nevent: b\ndata: {}\n\n";
        let expected = vec![Some(": open\n\n".to_owned()), Some("id: a\nevent: b\ndata: {}\n\n".to_owned())];
        for split in 1..stream.len() {
            assert_eq!(split_messages(stream, split), expected, "split at {split}");
        }
    }

    #[test]
    fn only_the_oversized_message_is_dropped() {
        let large = format!("data: {}\n\n", "x".repeat(3 * WAITING_BYTES_MAX));
        let stream = format!("HTTP/1.1 200 OK\r\n\r\ndata: 1\n\n{large}data: 2\n\n");
        let expected = vec![Some("data: 1\n\n".to_owned()), None, Some("data: 2\n\n".to_owned())];
        assert_eq!(split_messages(stream.as_bytes(), 64 << 10), expected);
        assert_eq!(split_messages(stream.as_bytes(), 1000), expected);
    }
}
