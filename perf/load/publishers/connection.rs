//! A publisher's connection, with any number of batches in flight.
//!
//! Requests are pipelined, which keeps a session's events in order. Proxies close an HTTP connection after a number of
//! requests or when it is idle. The connection is then opened again, and unanswered requests are sent again.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::sync::Arc;

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

use super::responses::{HttpResponseDecoder, ResponseSummary};
use crate::load::arguments::PublishTransport;
use crate::load::decode::{Decoder, ProtocolError, ServerMessage};
use crate::load::failure::Failure;
use crate::load::target_server::Target;
use crate::load::transport::Transport;

const BUFFER_BYTES: usize = 16 << 10;
/// A write takes no further batch once it has this many bytes.
const SHARED_WRITE_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct PublisherConnection {
    target: Arc<Target>,
    /// Also selects the server among the targets.
    token: Token,
    /// `None` after the server has closed an idle connection.
    stream: Option<Transport>,
    decoder: ResponseDecoder,
    /// Queued output, of which `written` bytes are written. HTTP requests stay here until they are answered.
    out: Vec<u8>,
    written: usize,
    write_error: Option<io::Error>,
    /// The first reason that the server has given for closing the connection.
    close_reason: Option<String>,
    in_flight: VecDeque<InFlightBatch>,
    /// Whether the first connection has completed its handshakes.
    is_established: bool,
    /// Set from a reconnect until its first response, so that a server that accepts nothing is not tried forever.
    is_on_trial: bool,
    /// Cleared if the owner repeats unanswered requests itself, on a new connection.
    pub(super) repeats_requests: bool,
    pub(super) reconnects: u64,
}

#[derive(Debug)]
enum ResponseDecoder {
    Http(HttpResponseDecoder),
    Stream(Decoder),
}

/// Events that are sent together.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Batch {
    pub(crate) events: u64,
    /// When the batch was due, in nanoseconds of the run.
    pub(crate) due: u64,
}

#[derive(Debug)]
struct InFlightBatch {
    /// `None` for the protocol's handshake.
    batch: Option<Batch>,
    bytes: usize,
    /// Responses still expected.
    responses: usize,
}

/// The reason why a connection cannot continue.
#[derive(Debug)]
pub(crate) enum ConnectionError {
    Refused(u16, String),
    Ended(String),
}

impl ConnectionError {
    /// Converts the error of a connection that is used for `activity`, such as "publishing".
    pub(crate) fn into_failure(self, target: &Target, activity: &'static str) -> Failure {
        match self {
            Self::Refused(status, answer) => target.failure_from_response(activity, status, answer),
            Self::Ended(why) => Failure::Stuck(format!("the server ended a connection used for {activity}: {why}")),
        }
    }
}

impl PublisherConnection {
    /// Takes over a non-blocking socket, which may still be connecting.
    pub(crate) fn new(
        target: &Arc<Target>,
        publishing: PublishTransport,
        socket: TcpStream,
        registry: &Registry,
        token: Token,
    ) -> Result<Self, Failure> {
        let (out, decoder, handshake) = match target.server_at_index(token.0).publisher_handshake(publishing)? {
            None => (Vec::new(), ResponseDecoder::Http(HttpResponseDecoder::default()), None),
            // The handshake ends with a ping, whose reply is awaited.
            Some((opening, decoder)) => {
                (opening, ResponseDecoder::Stream(decoder), Some(InFlightBatch { batch: None, bytes: 0, responses: 1 }))
            }
        };

        let mut connection = Self {
            target: Arc::clone(target),
            token,
            stream: None,
            decoder,
            out,
            written: 0,
            write_error: None,
            close_reason: None,
            in_flight: handshake.into_iter().collect(),
            is_established: false,
            is_on_trial: false,
            repeats_requests: true,
            reconnects: 0,
        };
        connection
            .attach_socket(socket, registry)
            .map_err(|error| Failure::Local("a publisher's connection", error))?;
        Ok(connection)
    }

    fn attach_socket(&mut self, mut socket: TcpStream, registry: &Registry) -> io::Result<()> {
        registry.register(&mut socket, self.token, Interest::READABLE | Interest::WRITABLE)?;
        self.stream = Some(Transport::new(socket, self.target.server_at_index(self.token.0).tls.as_ref())?);
        Ok(())
    }

    pub(crate) fn is_established(&self) -> bool {
        self.is_established
    }

    /// Returns whether the server has closed this HTTP connection. The next batch opens it again.
    pub(super) fn is_closed(&self) -> bool {
        self.stream.is_none()
    }

    /// Closes the connection for good.
    pub(super) fn abandon(&mut self) {
        self.stream = None;
        self.is_established = false;
    }

    /// Returns the number of unanswered batches.
    pub(crate) fn in_flight_batch_count(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn unanswered_batches(&self) -> impl Iterator<Item = Batch> {
        self.in_flight.iter().filter_map(|request| request.batch)
    }

    /// Returns whether the socket has taken all queued output.
    pub(crate) fn is_flushed(&self) -> bool {
        self.written == self.out.len()
    }

    /// Sends a batch. `write` appends its requests for the given server, and returns how many responses they get.
    pub(crate) fn send(
        &mut self,
        batch: Batch,
        registry: &Registry,
        write: impl FnOnce(&Target, &mut Vec<u8>) -> usize,
    ) -> Result<(), ConnectionError> {
        self.queue_batch(batch, write);
        self.send_queued(registry)
    }

    /// Queues a batch for [`Self::send_queued`]. `write` is as for [`Self::send`].
    pub(super) fn queue_batch(&mut self, batch: Batch, write: impl FnOnce(&Target, &mut Vec<u8>) -> usize) {
        let before = self.out.len();
        let responses = write(self.target.server_at_index(self.token.0), &mut self.out);
        self.in_flight.push_back(InFlightBatch { batch: Some(batch), bytes: self.out.len() - before, responses });
    }

    /// Returns whether another batch may share a write with those that are queued. HTTP requests never do.
    pub(super) fn can_extend_write(&self) -> bool {
        matches!(self.decoder, ResponseDecoder::Stream(_)) && self.out.len() - self.written < SHARED_WRITE_BYTES
    }

    /// Sends the queued batches, on a new connection if the server has closed this one.
    pub(super) fn send_queued(&mut self, registry: &Registry) -> Result<(), ConnectionError> {
        if self.stream.is_none() {
            return self.reconnect(registry);
        }
        self.flush();
        Ok(())
    }

    /// Writes queued bytes until the socket is full. An error is kept for the readiness event that it causes, because
    /// a response may explain it.
    fn flush(&mut self) {
        let Some(stream) = &mut self.stream else { return };
        while self.written < self.out.len() && self.write_error.is_none() {
            match stream.write(&self.out[self.written..]) {
                Ok(count) => self.written += count,
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::NotConnected) => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => self.write_error = Some(error),
            }
        }
        if matches!(self.decoder, ResponseDecoder::Stream(_)) {
            self.out.drain(..std::mem::take(&mut self.written));
        }
    }

    /// Sends queued bytes, and passes each batch that is answered to `on_answer`. If the server has `closed`, reads to
    /// the end.
    pub(crate) fn on_ready(
        &mut self,
        closed: bool,
        registry: &Registry,
        on_answer: &mut dyn FnMut(Batch),
    ) -> Result<(), ConnectionError> {
        self.flush();

        let mut buffer = [0; BUFFER_BYTES];
        while let Some(stream) = &mut self.stream {
            let count = match stream.read(&mut buffer) {
                Ok(0) => return self.on_closed("end of stream".into(), registry),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return self.on_closed(error.to_string(), registry),
            };

            let answers = self.decode_responses(&buffer[..count]).map_err(|error| ConnectionError::Ended(error.0))?;
            // The accepted responses may follow the refusal, and must not confirm the refused batch.
            if answers.refused.is_none() || self.repeats_requests {
                self.on_success_responses(answers.accepted, on_answer);
            }
            if let Some((status, text)) = answers.refused {
                return Err(ConnectionError::Refused(status, text));
            }
            if answers.is_closing {
                return self.on_closed("it closes the connection without accepting a request".into(), registry);
            }

            self.flush();
            if count < buffer.len() && !closed {
                break;
            }
        }

        let has_tls_session = self.stream.as_ref().is_some_and(|stream| !stream.is_handshaking());
        self.is_established |= has_tls_session && self.in_flight.is_empty();
        Ok(())
    }

    fn decode_responses(&mut self, input: &[u8]) -> Result<ResponseSummary, ProtocolError> {
        let mut answers = ResponseSummary::default();
        match &mut self.decoder {
            ResponseDecoder::Http(responses) => responses.feed(input, &mut answers)?,
            ResponseDecoder::Stream(decoder) => decoder.feed(input, &mut self.out, &mut |message| match message {
                ServerMessage::Open => answers.accepted += 1,
                ServerMessage::Refused(status, text) => answers.refused = Some((status, text)),
                ServerMessage::Closing(reason) if !reason.is_empty() => {
                    self.close_reason.get_or_insert_with(|| reason.to_owned());
                }
                _ => {}
            })?,
        }
        Ok(answers)
    }

    fn on_success_responses(&mut self, responses: usize, on_answer: &mut dyn FnMut(Batch)) {
        let mut bytes = 0;
        for _ in 0..responses {
            let Some(oldest) = self.in_flight.front_mut() else { break };
            self.is_on_trial = false;
            oldest.responses -= 1;
            if oldest.responses == 0 {
                bytes += oldest.bytes;
                oldest.batch.into_iter().for_each(&mut *on_answer);
                self.in_flight.pop_front();
            }
        }
        if matches!(self.decoder, ResponseDecoder::Http(_)) {
            self.out.drain(..bytes);
            self.written = self.written.saturating_sub(bytes);
        }
    }

    fn on_closed(&mut self, reason: String, registry: &Registry) -> Result<(), ConnectionError> {
        let reason = self.write_error.take().map_or(reason, |error| error.to_string());
        let reason = self.close_reason.take().unwrap_or(reason);
        if !matches!(self.decoder, ResponseDecoder::Http(_)) || !self.is_established || self.is_on_trial {
            return Err(ConnectionError::Ended(reason));
        }
        if !self.repeats_requests && !self.in_flight.is_empty() {
            return Err(ConnectionError::Ended(reason));
        }

        self.stream = None;
        self.decoder = ResponseDecoder::Http(HttpResponseDecoder::default());
        self.written = 0;
        if self.in_flight.is_empty() { Ok(()) } else { self.reconnect(registry) }
    }

    fn reconnect(&mut self, registry: &Registry) -> Result<(), ConnectionError> {
        self.is_on_trial = true;
        self.reconnects += 1;
        let socket = self.target.server_at_index(self.token.0).start_connecting(None);
        let attached = socket.and_then(|socket| self.attach_socket(socket, registry));
        attached.map_err(|error| ConnectionError::Ended(format!("cannot reconnect: {error}")))
    }
}
