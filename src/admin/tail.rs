//! Events for a viewer of the admin listener: a thread subscribes to the relay like any client, always reads what
//! comes, and hands on what the viewer can take.
//!
//! So a viewer is never a slow consumer: events that it is too slow for are dropped here, whatever their severity, and
//! it is told how many. The relay needs no way to watch itself beside the one that everybody uses, and sees one more
//! consumer while somebody looks.
//!
//! Invariant: at most [`WAITING_BYTES_MAX`] wait between thread and viewer, and one message in the thread.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::base::listen_address::ListenAddress;
use crate::engine::service::{ConnId, Outbox, Pushed};
use crate::engine::{EngineHandle, spawn};
use crate::protocol::Request;
use crate::wire::http1::StreamFraming;

use super::AdminMail;
use super::watched::WatchedRelay;

/// Bytes that may wait for a viewer.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// How soon the thread finds out that its viewer has gone.
const LOOK: Duration = Duration::from_secs(1);
/// Capture levels, the least telling first.
const LEVELS: [&str; 4] = ["none", "metadata", "redacted", "full"];

/// What thread and viewer share.
#[derive(Debug, Default)]
struct Between {
    /// The viewer has gone.
    over: AtomicBool,
    /// Bytes handed on that the viewer's queue has not been offered.
    waiting: AtomicUsize,
    /// Events that it was too slow for and has not been told of.
    dropped: AtomicU64,
}

/// A viewer's end of it.
#[derive(Debug)]
pub(super) struct Tail {
    framing: StreamFraming,
    between: Arc<Between>,
}

impl Tail {
    /// Subscribes as the request asks: `GET /tail?filter=&capture=&sample=`.
    pub(super) fn start(watched: &WatchedRelay, conn: ConnId, request: &Request<'_>) -> io::Result<Self> {
        let parameter = |name| request.target.first(name).and_then(Result::ok);
        // Whatever is asked for, an operator is shown no more than the setting allows.
        let level = |word: &str| LEVELS.iter().position(|level| *level == word);
        let ceiling = level(watched.capture).unwrap_or(0);
        let asked = parameter("capture").and_then(|word| level(&word)).unwrap_or(ceiling);
        let sample = parameter("sample").and_then(|sample| sample.parse().ok()).unwrap_or(1).max(1);
        // As it came: it is the relay that knows what it means.
        let filter = request.target.query.split('&').find(|pair| pair.starts_with("filter="));
        let mut head = format!("GET /stream?capture={}", LEVELS[asked.min(ceiling)]);
        filter.into_iter().for_each(|filter| head.extend(["&", filter]));
        head.push_str(" HTTP/1.0\r\n");
        if let Some(authorization) = watched.steering.authorization() {
            head.extend(["Authorization: ", &authorization, "\r\n"]);
        }
        head.push_str("\r\n");
        let between = Arc::<Between>::default();
        let (tell, address, shared) = (watched.teller(), watched.address.clone(), Arc::clone(&between));
        let engine = watched.engine.clone();
        spawn("admin-tail", move || {
            let hand_on = |messages: Vec<u8>| {
                shared.waiting.fetch_add(messages.len(), Ordering::Relaxed);
                tell(AdminMail::Tail(conn, Some(messages)));
            };
            // However it ended, the viewer learns that there is no more.
            let _ended = connect(&engine, &address).and_then(|stream| follow(stream, &head, sample, &shared, hand_on));
            tell(AdminMail::Tail(conn, None));
        })?;
        Ok(Self { framing: StreamFraming::of(request.head.version), between })
    }

    /// Queues messages for the viewer, behind a word on what it has missed.
    pub(super) fn show(&self, out: &mut dyn Outbox, conn: ConnId, messages: &[u8]) {
        self.between.waiting.fetch_sub(messages.len(), Ordering::Relaxed);
        let dropped = self.between.dropped.swap(0, Ordering::Relaxed);
        let mut framed = Vec::with_capacity(messages.len() + 64);
        if dropped > 0 {
            self.framing.encode(&mut framed, format!(": dropped {dropped}\n\n").as_bytes());
        }
        self.framing.encode(&mut framed, messages);
        if out.queued_bytes(conn) > WAITING_BYTES_MAX || out.push(conn, &framed, 0) == Pushed::Full {
            self.between.dropped.fetch_add(dropped + 1, Ordering::Relaxed);
        }
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.between.over.store(true, Ordering::Relaxed);
    }
}

/// A connection to what listens there, on this machine.
fn connect(engine: &EngineHandle, address: &ListenAddress) -> io::Result<TcpStream> {
    match address {
        // The certificate need not be valid for a local address.
        _ if engine.uses_tls() => Ok(OwnedFd::from(engine.connect()?).into()),
        ListenAddress::Inet(address) => TcpStream::connect_timeout(&reachable(*address), LOOK),
        ListenAddress::Unix(path) => Ok(OwnedFd::from(UnixStream::connect(path)?).into()),
    }
}

/// The address under which this machine reaches a port bound to it.
fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

/// Requests the event stream and forwards its messages until the viewer or the relay closes.
fn follow(
    mut stream: TcpStream,
    head: &str,
    sample: u64,
    between: &Between,
    hand_on: impl Fn(Vec<u8>),
) -> io::Result<()> {
    stream.set_read_timeout(Some(LOOK))?;
    stream.write_all(head.as_bytes())?;
    let mut messages = Messages::default();
    let mut buffer = vec![0; 64 << 10];
    let mut events = 0;
    while !between.over.load(Ordering::Relaxed) {
        let read = match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(read) => read,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            // Pausing and resuming the process interrupts a read that has a timeout.
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        for message in messages.take(buffer.get(..read).unwrap_or_default()) {
            let Some(message) = message else {
                between.dropped.fetch_add(1, Ordering::Relaxed);
                continue;
            };
            let is_event = !message.starts_with(b":");
            events += u64::from(is_event);
            if is_event && (events - 1) % sample != 0 {
                continue;
            }
            if between.waiting.load(Ordering::Relaxed) > WAITING_BYTES_MAX {
                between.dropped.fetch_add(u64::from(is_event), Ordering::Relaxed);
            } else {
                hand_on(message);
            }
        }
    }
    Ok(())
}

/// An answer to HTTP/1.0 on its way to whole messages. The head is one that is not handed on; that of a refusal is
/// followed by none.
#[derive(Debug, Default)]
struct Messages {
    begun: Vec<u8>,
    is_behind_head: bool,
    /// The message begun is larger than may wait: it goes.
    is_large: bool,
}

impl Messages {
    /// The messages that these bytes complete; in place of one that is too large, none.
    fn take(&mut self, mut bytes: &[u8]) -> Vec<Option<Vec<u8>>> {
        let mut complete = Vec::new();
        while !bytes.is_empty() {
            let line = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |at| at + 1);
            let (line, rest) = bytes.split_at(line);
            self.begun.extend_from_slice(line);
            bytes = rest;
            if self.begun.ends_with(b"\n\n") || self.begun.ends_with(b"\n\r\n") {
                let message = std::mem::take(&mut self.begun);
                if !std::mem::replace(&mut self.is_behind_head, true) {
                    continue;
                }
                complete.push((!std::mem::take(&mut self.is_large)).then_some(message));
            } else if self.begun.len() > WAITING_BYTES_MAX {
                // What may be the beginning of its end stays.
                let end = self.begun.split_off(self.begun.len() - 2);
                self.begun = end;
                self.is_large = true;
            }
        }
        complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(stream: &[u8], cut: usize) -> Vec<Option<String>> {
        let mut messages = Messages::default();
        let taken = stream.chunks(cut).flat_map(|bytes| messages.take(bytes)).collect::<Vec<_>>();
        taken.into_iter().map(|message| message.map(|message| String::from_utf8(message).unwrap())).collect()
    }

    #[test]
    fn messages_are_whole_wherever_the_stream_is_cut() {
        let stream =
            b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n: open\n\nid: a\nevent: b\ndata: {}\n\n";
        let expected = vec![Some(": open\n\n".to_owned()), Some("id: a\nevent: b\ndata: {}\n\n".to_owned())];
        for cut in 1..stream.len() {
            assert_eq!(messages(stream, cut), expected, "cut at {cut}");
        }
    }

    #[test]
    fn one_that_is_too_large_is_counted_and_no_other() {
        let large = format!("data: {}\n\n", "x".repeat(3 * WAITING_BYTES_MAX));
        let stream = format!("HTTP/1.1 200 OK\r\n\r\ndata: 1\n\n{large}data: 2\n\n");
        let expected = vec![Some("data: 1\n\n".to_owned()), None, Some("data: 2\n\n".to_owned())];
        assert_eq!(messages(stream.as_bytes(), 64 << 10), expected);
        assert_eq!(messages(stream.as_bytes(), 1000), expected);
    }
}
