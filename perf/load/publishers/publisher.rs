//! One publisher: a connection with at most one batch in flight, and the sessions that only it writes.

use std::io::{self, Read as _, Write as _};
use std::sync::Arc;

use hdrhistogram::Histogram;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

use super::timetable::Timetable;
use crate::load::arguments::Publishing;
use crate::load::decode::http::{Body, HeadReader};
use crate::load::decode::{Decoder, ProtocolError, ServerMessage};
use crate::load::event::replay::Replay;
use crate::load::failure::Failure;
use crate::load::target::Target;
use crate::load::transport::Transport;

const BUFFER_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct Publisher {
    stream: Transport,
    /// The index of this publisher's server among the targets.
    pub(crate) server: usize,
    responses: ResponseDecoder,
    /// Queued output, of which `sent` bytes have been written.
    out: Vec<u8>,
    sent: usize,
    /// The sessions that this publisher writes, in rotation.
    sessions: Vec<u32>,
    rotation: usize,
    /// Replaces the rotation and the fixed rate while a trace is replayed with its recorded timing.
    timetable: Option<Timetable>,
    /// Responses still expected.
    awaited: usize,
    sent_at: u64,
    /// When the next batch is due, in nanoseconds of the run. `due_exact` avoids accumulating rounding errors.
    pub(crate) due: u64,
    due_exact: f64,
    /// Events that this publisher may still send in the current phase.
    pub(crate) share: u64,
    /// When the last response arrived.
    pub(crate) ready_since: u64,
}

#[derive(Debug)]
enum ResponseDecoder {
    Http(HttpResponses),
    Stream(Decoder),
}

/// A decoder for pipelined HTTP responses.
#[derive(Debug, Default)]
struct HttpResponses {
    head: HeadReader,
    /// The current response: its status, its body's framing and the start of its text.
    response: Option<(u16, Body, Vec<u8>)>,
}

/// A publisher's state after a readiness event.
#[derive(Debug)]
pub(crate) enum PublisherStatus {
    Open,
    Refused(u16, String),
    Ended(String),
}

impl Publisher {
    pub(crate) fn connect(
        target: &Target,
        publishing: Publishing,
        sessions: Vec<u32>,
        registry: &Registry,
        token: Token,
        now: u64,
    ) -> Result<Self, Failure> {
        let target = target.server(token.0);
        let (out, responses, awaited) = match target.emitter(publishing)? {
            None => (Vec::new(), ResponseDecoder::Http(HttpResponses::default()), 0),
            // The handshake ends with a ping, whose reply is awaited.
            Some((opening, decoder)) => (opening, ResponseDecoder::Stream(decoder), 1),
        };
        let stream = target.connect()?;
        let local = |error| Failure::Local("a publisher's connection", error);
        stream.set_nonblocking(true).map_err(local)?;
        let mut stream = TcpStream::from_std(stream);
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE).map_err(local)?;
        Ok(Self {
            stream: Transport::new(stream, target.tls.as_ref()).map_err(local)?,
            server: token.0,
            responses,
            out,
            sent: 0,
            sessions,
            rotation: 0,
            timetable: None,
            awaited,
            sent_at: now,
            due: 0,
            due_exact: 0.0,
            share: 0,
            ready_since: now,
        })
    }

    /// Starts a phase with its first batch at `due` and at most `share` events.
    pub(crate) fn begin(&mut self, due: u64, share: u64) {
        self.due = due;
        self.due_exact = due as f64;
        self.share = share;
        self.timetable = None;
    }

    /// Makes the current phase follow the recorded timing, `speed` times as fast.
    pub(crate) fn follow_recording(&mut self, replay: Arc<Replay>, speed: f64) {
        let timetable = Timetable::new(replay, speed, &self.sessions, self.due);
        self.due = timetable.next().0;
        self.timetable = Some(timetable);
    }

    /// Returns this publisher's share if `events` are divided evenly among all `sessions`. The lowest sessions get the
    /// remainder.
    pub(crate) fn share_of(&self, events: u64, sessions: u32) -> u64 {
        let sessions = u64::from(sessions);
        let more = self.sessions.iter().filter(|&&session| u64::from(session) < events % sessions).count();
        events / sessions * self.sessions.len() as u64 + more as u64
    }

    /// Returns whether the last batch has been answered.
    pub(crate) fn is_ready(&self) -> bool {
        self.awaited == 0
    }

    /// Returns the session of the next event, and the number that `next_seq` assigns to that event.
    pub(crate) fn next_event(&mut self, next_seq: impl FnOnce(u32) -> u64) -> (u32, u64) {
        if let Some(timetable) = &mut self.timetable {
            let (_, session) = timetable.next();
            let seq = next_seq(session);
            timetable.advance(seq);
            return (session, seq);
        }
        self.rotation = if self.rotation + 1 < self.sessions.len() { self.rotation + 1 } else { 0 };
        let session = self.sessions.get(self.rotation).copied().unwrap_or(0);
        (session, next_seq(session))
    }

    pub(crate) fn out(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    /// Records that a batch was appended to [`out`](Self::out), and schedules the next one.
    pub(crate) fn on_sent(&mut self, now: u64, events: u64, responses: usize, interval: Option<f64>) {
        self.awaited += responses;
        self.share = self.share.saturating_sub(events);
        self.sent_at = now;
        self.due_exact += interval.unwrap_or(0.0);
        self.due = self.timetable.as_ref().map_or(self.due_exact as u64, |timetable| timetable.next().0);
    }

    /// Writes queued bytes until the socket is full.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        while let Some(rest) = self.out.get(self.sent..).filter(|rest| !rest.is_empty()) {
            match self.stream.write(rest) {
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.out.clear();
        self.sent = 0;
        Ok(())
    }

    /// Sends queued bytes and reads responses. If the server has `closed`, reads to the end.
    pub(crate) fn on_ready(&mut self, now: u64, closed: bool, response_times: &mut Histogram<u64>) -> PublisherStatus {
        if let Err(error) = self.flush() {
            return PublisherStatus::Ended(error.to_string());
        }
        let mut buffer = [0; BUFFER_BYTES];
        loop {
            let count = match self.stream.read(&mut buffer) {
                Ok(0) => return PublisherStatus::Ended("end of stream".into()),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return PublisherStatus::Open,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return PublisherStatus::Ended(error.to_string()),
            };
            let input = buffer.get(..count).unwrap_or_default();
            let mut refused = None;
            let taken = match &mut self.responses {
                ResponseDecoder::Http(responses) => responses.feed(input, &mut refused),
                ResponseDecoder::Stream(decoder) => {
                    let mut taken = 0;
                    let fed = decoder.feed(input, &mut self.out, &mut |message| match message {
                        ServerMessage::Open => taken += 1,
                        ServerMessage::Refused(status, answer) => refused = Some((status, answer)),
                        _ => {}
                    });
                    fed.map(|()| taken)
                }
            };
            if let Some((status, answer)) = refused {
                return PublisherStatus::Refused(status, answer);
            }
            match taken {
                Err(fault) => return PublisherStatus::Ended(fault.0),
                Ok(0) => {}
                Ok(taken) => {
                    self.awaited = self.awaited.saturating_sub(taken);
                    if self.awaited == 0 {
                        self.ready_since = now;
                        // The histogram resizes automatically, so this cannot fail.
                        let recorded = response_times.record(now.saturating_sub(self.sent_at));
                        debug_assert!(recorded.is_ok());
                    }
                }
            }
            if let Err(error) = self.flush() {
                return PublisherStatus::Ended(error.to_string());
            }
            if count < buffer.len() && !closed {
                return PublisherStatus::Open;
            }
        }
    }
}

impl HttpResponses {
    /// Returns the number of complete 2xx responses, and stores the first other response in `refused`.
    fn feed(&mut self, input: &[u8], refused: &mut Option<(u16, String)>) -> Result<usize, ProtocolError> {
        let mut rest = input;
        let mut taken = 0;
        while !rest.is_empty() {
            if self.response.is_none() {
                let Some((head, after)) = self.head.feed(rest)? else { break };
                rest = after;
                self.response = Some((head.status, head.body()?, Vec::new()));
            }
            let Some((status, body, text)) = &mut self.response else { break };
            while !rest.is_empty() && !body.is_done() {
                let piece = body.next(&mut rest)?;
                if text.len() < 1024 {
                    text.extend_from_slice(piece);
                }
            }
            if body.is_done() {
                if (200..300).contains(status) {
                    taken += 1;
                } else if refused.is_none() {
                    *refused = Some((*status, String::from_utf8_lossy(text).trim().to_owned()));
                }
                self.response = None;
            }
        }
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_counted_at_any_split_and_the_first_refusal_is_kept() {
        let ok = "HTTP/1.1 202 Accepted\r\nContent-Length: 14\r\n\r\n{\"accepted\":1}";
        let no = "HTTP/1.1 400 Bad Request\r\nContent-Length: 5\r\n\r\nwrong";
        let empty = "HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n";
        let input = [ok, empty, no, ok].concat().into_bytes();
        for piece in 1..=input.len() {
            let (mut responses, mut refused, mut taken) = (HttpResponses::default(), None, 0);
            for cut in input.chunks(piece) {
                taken += responses.feed(cut, &mut refused).unwrap();
            }
            assert_eq!((taken, refused), (3, Some((400, "wrong".to_owned()))), "pieces of {piece}");
        }
    }
}
