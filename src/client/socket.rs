//! A blocking WebSocket client for the activity relay.
//!
//! A caller that waits for events or commands also checks the link: it pings the relay, and fails if not even one byte
//! follows a ping. The pings also keep the relay from closing the connection during a long download.

use std::fmt::Display;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use tungstenite::client::IntoClientRequest;
use tungstenite::error::Error;
use tungstenite::handshake::HandshakeError;
use tungstenite::http::HeaderValue;
use tungstenite::protocol::WebSocketConfig;
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::stream::MaybeTlsStream;
use tungstenite::{Bytes, Connector, Message, Utf8Bytes, WebSocket, client_tls_with_config};

use super::connection::{DEFAULT_TIMEOUT, connect_to_relay, ignore_peer_closed_error};
use super::error::{LinkError, RelayRejection, is_timeout};
use super::http_client::RelayRequest;
use super::relay_response::{describe_foreign_success, is_firewall_challenge};
use super::sse_reader::MESSAGE_BYTES_MAX;
use crate::ops::https_client_tls::rustls_config_with_roots;
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::{ObjectWriter, value_at};

pub(super) const CONSUMER_HELLO: &str =
    r#"{"type":"hello","versions":["0.1"],"role":"consumer","identity":{"agent":"aep-relay"},"capabilities":{}}"#;

const PING_INTERVAL: Duration = Duration::from_secs(3);
/// The link is dead if no byte arrives for this long after a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(7);

/// A WebSocket that has exchanged `hello` with the relay.
#[derive(Debug)]
pub(crate) struct RelaySocket {
    socket: WebSocket<MaybeTlsStream<ReportingStream>>,
    /// A second handle to the socket, for setting timeouts and blocking mode.
    connection: TcpStream,
    has_read: Arc<AtomicBool>,
    next_ping: Instant,
    /// When the link counts as dead, unless a byte arrives.
    dead_at: Option<Instant>,
    relay_hello: Utf8Bytes,
    /// The `aep-cell` header of the handshake.
    cell: Option<HeaderValue>,
    /// An error that [`Self::try_receive`] has left for the next read.
    unreported: Option<Error>,
}

/// A socket that reports when it has read bytes, and then reads no more until its owner has cleared `has_read`. That
/// lets the owner see progress, and send pings, in the middle of a large message.
#[derive(Debug)]
struct ReportingStream {
    stream: TcpStream,
    has_read: Arc<AtomicBool>,
}

impl Read for ReportingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.has_read.load(Ordering::Relaxed) {
            return Err(ErrorKind::WouldBlock.into());
        }
        self.stream.read(buffer).inspect(|count| self.has_read.store(*count > 0, Ordering::Relaxed))
    }
}

impl Write for ReportingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// The result of one read from a [`RelaySocket`].
enum SocketInput {
    Message(Utf8Bytes),
    /// A control frame or part of a message has arrived, or a signal has interrupted the read.
    Incomplete,
    TimedOut,
}

impl RelaySocket {
    pub(crate) fn connect(
        url: &RelayUrl,
        roots: &[CertificateDer<'_>],
        authorization: Option<&str>,
        hello: &str,
    ) -> Result<Self, LinkError> {
        let failed = |error: &dyn Display| LinkError::unreachable(url, error);
        let request = url.join("/socket").replacen("http", "ws", 1);
        let mut request = request.into_client_request().map_err(|error| failed(&error))?;
        if let Some(token) = authorization.and_then(|field| HeaderValue::from_str(field).ok()) {
            request.headers_mut().insert("authorization", token);
        }

        let stream = connect_to_relay(url).map_err(|error| LinkError::from_io(url, &error))?;

        let connection = stream.try_clone().map_err(|error| failed(&error))?;

        let bytes_max = Some(MESSAGE_BYTES_MAX);
        let bounds = WebSocketConfig::default().max_message_size(bytes_max).max_frame_size(bytes_max);
        let tls = Some(Connector::Rustls(rustls_config_with_roots(roots).map_err(|error| failed(&error))?));

        let has_read = Arc::new(AtomicBool::new(false));
        let stream = ReportingStream { stream, has_read: Arc::clone(&has_read) };
        let mut handshake = client_tls_with_config(request, stream, Some(bounds), tls);
        let handshake = loop {
            handshake = match handshake {
                Err(HandshakeError::Interrupted(rest)) if has_read.swap(false, Ordering::Relaxed) => rest.handshake(),
                finished => break finished,
            };
        };

        let (socket, response) = handshake.map_err(|error| match error {
            HandshakeError::Failure(Error::Http(answer))
                if answer.status().is_success() || is_firewall_challenge(answer.headers()) =>
            {
                LinkError::Failed(describe_foreign_success(url, &RelayRequest::new("GET", "/socket"), &answer, None))
            }
            HandshakeError::Failure(Error::Http(answer)) => {
                LinkError::Refused(RelayRejection::from_response(&answer, answer.body().as_deref().unwrap_or_default()))
            }
            HandshakeError::Failure(Error::Io(cause)) if is_timeout(&cause) => LinkError::timed_out(url, &cause),
            HandshakeError::Failure(error) => failed(&error),
            HandshakeError::Interrupted(_) => LinkError::timed_out(url, &"the WebSocket handshake timed out"),
        })?;

        let mut this = Self {
            socket,
            connection,
            has_read,
            next_ping: Instant::now() + PING_INTERVAL,
            dead_at: None,
            relay_hello: Utf8Bytes::default(),
            cell: response.headers().get("aep-cell").cloned(),
            unreported: None,
        };
        this.send(hello)?;
        this.relay_hello = this.expect_frame("hello")?;
        Ok(this)
    }

    /// Returns the relay's `hello` frame, which lists its capabilities.
    pub(crate) fn relay_hello(&self) -> &str {
        &self.relay_hello
    }

    pub(super) fn cell(&self) -> Option<&HeaderValue> {
        self.cell.as_ref()
    }

    pub(crate) fn send(&mut self, text: &str) -> Result<(), LinkError> {
        self.socket.send(Message::text(text)).map_err(|error| connection_error(&error))
    }

    /// Subscribes and waits for the confirmation. `members` holds names with JSON values.
    pub(crate) fn subscribe(&mut self, members: &[(&str, &str)]) -> Result<(), LinkError> {
        let mut frame = ObjectWriter::default();
        frame.string("type", "subscribe");
        frame.string("id", "aep-relay");
        for (name, value) in members {
            frame.raw(name, value.as_bytes());
        }
        self.send(&String::from_utf8_lossy(&frame.finish()))?;
        self.expect_frame("subscribed").map(|_| ())
    }

    /// Waits for a frame of type `kind`, skipping others. Fails on an `error` frame or another refusal.
    pub(crate) fn expect_frame(&mut self, kind: &str) -> Result<Utf8Bytes, LinkError> {
        loop {
            let text = self
                .receive(DEFAULT_TIMEOUT)?
                .ok_or_else(|| LinkError::Failed("the relay closed the connection".to_owned()))?;
            match value_at(&text, 0).and_then(|frame| frame.member("type")?.string()).as_deref() {
                Some("error") => return Err(LinkError::Refused(RelayRejection::parse(0, &text))),
                Some(found) if found == kind => return Ok(text),
                _ => {}
            }
        }
    }

    /// Returns the next message, or `None` if the relay has closed the connection. Fails if no byte arrives for
    /// `read_timeout`. Sends no pings, because their pongs would extend the wait.
    fn receive(&mut self, read_timeout: Duration) -> Result<Option<Utf8Bytes>, LinkError> {
        loop {
            match self.read_with_timeout(read_timeout) {
                Ok(SocketInput::Message(text)) => return fail_if_closing_refusal(text).map(Some),
                Ok(SocketInput::Incomplete) => {}
                Ok(SocketInput::TimedOut) => return Err(connection_error(&Error::Io(ErrorKind::TimedOut.into()))),
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => return Ok(None),
                Err(error) => return Err(connection_error(&error)),
            }
        }
    }

    /// Returns the next message, or `None` if the relay has closed the connection. Fails if the link is dead.
    pub(super) fn wait_for_message(&mut self) -> Result<Option<Utf8Bytes>, LinkError> {
        loop {
            match self.read_with_liveness_check(PING_INTERVAL) {
                Ok(SocketInput::Message(text)) => return Ok(Some(text)),
                Ok(_) => {}
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => return Ok(None),
                Err(error) => return Err(connection_error(&error)),
            }
        }
    }

    /// Returns the next message, or `None` at the deadline. Fails if the connection is closed or the link is dead.
    pub(crate) fn receive_until(&mut self, deadline: Instant) -> Result<Option<Utf8Bytes>, LinkError> {
        while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            if let SocketInput::Message(text) =
                self.read_with_liveness_check(left).map_err(|error| connection_error(&error))?
            {
                return fail_if_closing_refusal(text).map(Some);
            }
        }
        Ok(None)
    }

    /// Reads once, for at most `timeout`. Fails if a ping has gone unanswered for too long.
    fn read_with_liveness_check(&mut self, timeout: Duration) -> Result<SocketInput, Error> {
        self.ping_if_due();
        let due = self.dead_at.map_or(self.next_ping, |dead_at| dead_at.min(self.next_ping));
        // Reading comes first, because the pong may have arrived while the caller was busy or suspended.
        match self.read_with_timeout(timeout.min(due.saturating_duration_since(Instant::now())))? {
            SocketInput::TimedOut if self.dead_at.is_some_and(|dead_at| Instant::now() >= dead_at) => {
                Err(Error::Io(ErrorKind::TimedOut.into()))
            }
            input => Ok(input),
        }
    }

    fn ping_if_due(&mut self) {
        if Instant::now() >= self.next_ping {
            // A read reports a failed connection, after the messages that preceded the failure.
            let _left_to_read = self.socket.send(Message::Ping(Bytes::new()));
            self.next_ping = Instant::now() + PING_INTERVAL;
            self.dead_at.get_or_insert(Instant::now() + PING_TIMEOUT);
        }
    }

    fn read_with_timeout(&mut self, timeout: Duration) -> Result<SocketInput, Error> {
        ignore_peer_closed_error(self.connection.set_read_timeout(Some(timeout.max(Duration::from_millis(1)))))?;
        self.read()
    }

    fn read(&mut self) -> Result<SocketInput, Error> {
        let result = self.unreported.take().map_or_else(|| self.socket.read(), Err);
        let has_read = self.has_read.swap(false, Ordering::Relaxed);
        if has_read {
            self.dead_at = None;
        }
        match result {
            Ok(Message::Text(text)) => Ok(SocketInput::Message(text)),
            Ok(Message::Close(Some(close))) if close.reason == "busy" => {
                Err(Error::Io(io::Error::other("the relay has reached AEP_MAX_CONNECTIONS; retry later")))
            }
            Ok(Message::Close(Some(close))) if close.code == CloseCode::Size => {
                Err(Error::Io(ErrorKind::FileTooLarge.into()))
            }
            Ok(_) => Ok(SocketInput::Incomplete),
            Err(Error::Io(error)) if error.kind() == ErrorKind::Interrupted => Ok(SocketInput::Incomplete),
            Err(Error::Io(error)) if error.kind() == ErrorKind::WouldBlock => {
                Ok(if has_read { SocketInput::Incomplete } else { SocketInput::TimedOut })
            }
            Err(error) => Err(error),
        }
    }

    /// Closes the connection, and waits until the relay has confirmed it or `timeout` has passed without a message.
    pub(crate) fn close(mut self, timeout: Duration) {
        if self.socket.close(None).is_ok() {
            while matches!(self.receive(timeout), Ok(Some(_))) {}
        }
    }

    /// Returns a message without blocking. Errors are left for the next blocking read to report.
    pub(super) fn try_receive(&mut self) -> Option<Utf8Bytes> {
        self.connection.set_nonblocking(true).ok()?;
        let text = loop {
            self.ping_if_due();
            match self.read() {
                Ok(SocketInput::Message(text)) => break Some(text),
                Ok(SocketInput::Incomplete) => {}
                Ok(SocketInput::TimedOut) => break None,
                Err(error) => {
                    self.unreported = Some(error);
                    break None;
                }
            }
        };
        self.connection.set_nonblocking(false).ok()?;
        text
    }
}

/// Returns a message, unless it says that the relay closes the connection because it is busy or the wrong cell.
fn fail_if_closing_refusal(text: Utf8Bytes) -> Result<Utf8Bytes, LinkError> {
    let is_closing = value_at(&text, 0).and_then(|frame| frame.member("type")?.string()).as_deref() == Some("closing");
    let refusal = if is_closing { RelayRejection::from_closing(&text) } else { None };
    refusal.map_or(Ok(text), |refusal| Err(LinkError::Refused(refusal)))
}

fn connection_error(error: &Error) -> LinkError {
    LinkError::Failed(match error {
        Error::Io(error) if is_timeout(error) => {
            return LinkError::Timeout("timed out waiting for the relay".to_owned());
        }
        Error::Io(error) if error.kind() == ErrorKind::FileTooLarge => {
            return LinkError::too_large("the relay refused a message above its size limit, AEP_MAX_BODY".to_owned());
        }
        Error::Capacity(_) => return LinkError::received_too_much(),
        Error::ConnectionClosed => "the relay closed the connection".to_owned(),
        error => format!("the connection failed: {error}"),
    })
}
