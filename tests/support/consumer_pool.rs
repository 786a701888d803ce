//! Reads thousands of event streams and WebSockets on one thread.
//!
//! The pool validates the framing, and passes on slices of its buffers so that it does not become a test's bottleneck.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use super::http::{path_with_query, request_bytes};
use super::relay::Relay;
use super::tcp_or_tls::Transport;
use super::websocket::{frame_bytes, opcode, upgrade_request};

/// The time without input on any connection after which the test fails.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The number of bytes to read from one consumer before moving on to the next.
const TURN_BYTES: usize = 1 << 20;

/// One unit of a consumer's input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkOrFrame<'a> {
    /// One HTTP chunk of an event stream: whole messages. The last chunk of the body is empty.
    Chunk(&'a [u8]),
    /// The opcode and payload of one WebSocket frame.
    Frame(u8, &'a [u8]),
    /// The connection has closed at a chunk or frame boundary.
    End,
}

impl<'a> ChunkOrFrame<'a> {
    /// Returns the data of each SSE event, or the payload of a text frame. Skips SSE comments.
    pub fn events(self) -> impl Iterator<Item = &'a [u8]> {
        let (mut chunk, frame): (&[u8], _) = match self {
            Self::Chunk(chunk) => (chunk, None),
            Self::Frame(opcode::TEXT, text) => (b"", Some(text)),
            Self::Frame(..) | Self::End => (b"", None),
        };
        let messages = std::iter::from_fn(move || {
            let length = memchr::memmem::find(chunk, b"\n\n")?;
            let (message, rest) = chunk.split_at(length);
            chunk = &rest[2..];
            Some(message)
        });
        let data = messages.filter(|message| !message.starts_with(b": ")).map(|message| {
            let at = memchr::memmem::find(message, b"\ndata: ").expect("an event has data");
            &message[at + 7..]
        });
        data.chain(frame)
    }
}

#[derive(Debug)]
pub struct ConsumerPool {
    poll: Poll,
    members: Vec<PooledConsumer>,
    /// The indexes of the consumers that may have more input to read.
    again: VecDeque<usize>,
    scratch: Vec<u8>,
}

#[derive(Debug)]
struct PooledConsumer {
    stream: Transport,
    kind: ConsumerKind,
    in_head: bool,
    unread: Vec<u8>,
    ended: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConsumerKind {
    EventStream,
    WebSocket,
}

impl ConsumerPool {
    pub fn new() -> Self {
        Self {
            poll: Poll::new().expect("a poll"),
            members: Vec::new(),
            again: VecDeque::new(),
            scratch: vec![0; 256 << 10],
        }
    }

    /// Raises this process's file descriptor limit as far as possible, and returns the new limit.
    pub fn raise_descriptor_limit() -> u64 {
        rlimit::increase_nofile_limit(u64::MAX).expect("the descriptor limit can be asked for")
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Adds event streams, each with these parameters.
    #[track_caller]
    pub fn add_streams(&mut self, relay: &Relay, count: usize, parameters: &[(&str, &str)]) {
        let authorization = relay.token().map(|token| format!("Bearer {token}"));
        let fields: Vec<(&str, &str)> = authorization.iter().map(|value| ("Authorization", value.as_str())).collect();
        let request = request_bytes("GET", &path_with_query("/stream", parameters), &fields, b"");
        for _ in 0..count {
            self.add_consumer(relay.address(), ConsumerKind::EventStream, &request);
        }
        let opened = ChunkOrFrame::Chunk(b": open\n\n");
        self.read_until_goal(count, |_, piece| {
            assert_eq!(piece, opened, "a stream opens");
            1
        });
    }

    /// Adds WebSocket consumers, each with one subscription `s` to this filter.
    #[track_caller]
    pub fn add_websockets(&mut self, relay: &Relay, count: usize, filter: &str) {
        let hello = br#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#;
        let subscribe = format!(r#"{{"type":"subscribe","id":"s","filter":{filter}}}"#);
        let mut bytes = upgrade_request(relay, &[]);
        bytes.extend(frame_bytes(true, opcode::TEXT, hello));
        bytes.extend(frame_bytes(true, opcode::TEXT, subscribe.as_bytes()));
        for _ in 0..count {
            self.add_consumer(relay.address(), ConsumerKind::WebSocket, &bytes);
        }
        self.read_until_goal(count, |_, piece| match piece {
            ChunkOrFrame::Frame(opcode::TEXT, br#"{"type":"subscribed","id":"s"}"#) => 1,
            ChunkOrFrame::Frame(opcode::TEXT, text) if text.starts_with(br#"{"type":"hello""#) => 0,
            other => panic!("a subscription is answered, not {other:?}"),
        });
    }

    #[track_caller]
    fn add_consumer(&mut self, address: SocketAddr, kind: ConsumerKind, request: &[u8]) {
        let mut stream = Transport::new(TcpStream::connect(address).expect("the relay accepts connections"));
        stream.write_all(request).expect("the relay takes the request");
        stream.set_nonblocking(true).unwrap();
        let token = Token(self.members.len());
        self.poll
            .registry()
            .register(&mut SourceFd(&stream.as_raw_fd()), token, Interest::READABLE)
            .expect("registered");
        self.members.push(PooledConsumer { stream, kind, in_head: true, unread: Vec::new(), ended: false });
    }

    /// Sends bytes, which must fit in the socket's buffer. Returns whether the write succeeded.
    pub fn send_if_open(&mut self, member: usize, bytes: &[u8]) -> bool {
        self.members[member].stream.write_all(bytes).is_ok()
    }

    /// Reads from all consumers, and calls `on` with the consumer's index for each chunk or frame. Stops when the
    /// values that `on` returns add up to `goal`.
    #[track_caller]
    pub fn read_until_goal(&mut self, goal: usize, mut on: impl FnMut(usize, ChunkOrFrame) -> usize) {
        let mut events = Events::with_capacity(1024);
        let mut reached = 0;
        let mut quiet_since = Instant::now();
        while reached < goal {
            let timeout = if self.again.is_empty() { Duration::from_millis(200) } else { Duration::ZERO };
            self.poll.poll(&mut events, Some(timeout)).expect("a poll");
            self.again.extend(events.iter().map(|event| event.token().0));
            let ready = self.again.len();
            assert!(
                ready > 0 || quiet_since.elapsed() < SILENCE_MAX,
                "nothing came within {SILENCE_MAX:?}; reached {reached} of {goal}"
            );
            for _ in 0..ready {
                let index = self.again.pop_front().expect("a member is ready");
                let member = &mut self.members[index];
                if member.read_and_dispatch(&mut self.scratch, |piece| reached += on(index, piece)) {
                    self.again.push_back(index);
                }
            }
            if ready > 0 {
                quiet_since = Instant::now();
            }
        }
    }
}

impl PooledConsumer {
    /// Reads up to about [`TURN_BYTES`], and passes each complete chunk or frame to `on`. Returns whether input may
    /// remain.
    #[track_caller]
    fn read_and_dispatch(&mut self, scratch: &mut [u8], mut on: impl FnMut(ChunkOrFrame)) -> bool {
        let mut taken = 0;
        while taken < TURN_BYTES && !self.ended {
            match self.stream.read(scratch) {
                Ok(0) => {
                    assert!(self.unread.is_empty(), "ended within a message: {:?}", self.unread_text_excerpt());
                    self.ended = true;
                    on(ChunkOrFrame::End);
                }
                Ok(count) => {
                    taken += count;
                    self.unread.extend_from_slice(&scratch[..count]);
                    self.dispatch_complete_chunks_or_frames(&mut on);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("the connection broke ({error}) at {:?}", self.unread_text_excerpt()),
            }
        }
        !self.ended
    }

    #[track_caller]
    fn dispatch_complete_chunks_or_frames(&mut self, on: &mut impl FnMut(ChunkOrFrame)) {
        let mut at = 0;
        if self.in_head {
            let Some(end) = self.unread.windows(4).position(|window| window == b"\r\n\r\n") else { return };
            let expected: &[u8] =
                if self.kind == ConsumerKind::EventStream { b"HTTP/1.1 200 " } else { b"HTTP/1.1 101 " };
            assert!(self.unread.starts_with(expected), "{:?}", self.unread_text_excerpt());
            self.in_head = false;
            at = end + 4;
        }
        let split = if self.kind == ConsumerKind::EventStream { parse_chunk } else { parse_frame };
        while let Some((piece, length)) = split(&self.unread[at..]) {
            on(piece);
            at += length;
        }
        self.unread.drain(..at);
    }

    fn unread_text_excerpt(&self) -> String {
        String::from_utf8_lossy(&self.unread[..self.unread.len().min(500)]).into_owned()
    }
}

/// Returns the first chunk and its length with framing, or `None` if it is incomplete.
#[track_caller]
fn parse_chunk(bytes: &[u8]) -> Option<(ChunkOrFrame<'_>, usize)> {
    let line = bytes.iter().position(|byte| *byte == b'\n')?;
    let size = std::str::from_utf8(&bytes[..line]).ok().and_then(|size| size.strip_suffix('\r'));
    let size = size.and_then(|size| usize::from_str_radix(size, 16).ok()).expect("a chunk size");
    let end = line + 1 + size;
    let chunk = bytes.get(line + 1..end)?;
    let close = bytes.get(end..end + 2)?;
    assert_eq!(close, b"\r\n", "a chunk ends in CR LF");
    assert!(chunk.is_empty() || chunk.ends_with(b"\n\n"), "a chunk holds whole messages");
    Some((ChunkOrFrame::Chunk(chunk), end + 2))
}

/// Returns the first frame and its length with the header, or `None` if it is incomplete.
#[track_caller]
fn parse_frame(bytes: &[u8]) -> Option<(ChunkOrFrame<'_>, usize)> {
    let &first = bytes.first()?;
    let &second = bytes.get(1)?;
    assert!(first & 0xF0 == 0x80 && second & 0x80 == 0, "whole and unmasked: {first:x} {second:x}");
    let (head, length) = match second {
        126 => (4, usize::from(u16::from_be_bytes(bytes.get(2..4)?.try_into().unwrap()))),
        127 => (10, u64::from_be_bytes(bytes.get(2..10)?.try_into().unwrap()) as usize),
        short => (2, usize::from(short)),
    };
    let payload = bytes.get(head..head + length)?;
    Some((ChunkOrFrame::Frame(first & 0x0F, payload), head + length))
}
