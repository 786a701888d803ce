//! A blocking WebSocket client for the activity relay.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use tungstenite::client::IntoClientRequest;
use tungstenite::error::Error;
use tungstenite::handshake::HandshakeError;
use tungstenite::http::{HeaderValue, Uri};
use tungstenite::protocol::WebSocketConfig;
use tungstenite::stream::MaybeTlsStream;
use tungstenite::{Connector, Message, Utf8Bytes, WebSocket, client_tls_with_config};

use super::error::{LinkError, RelayRefusal};
use super::stream::MESSAGE_BYTES_MAX;
use crate::commands::http::{self, DEFAULT_TIMEOUT, ignore_closed};
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::{ObjectWriter, value_at};

pub(super) const CONSUMER_HELLO: &str =
    r#"{"type":"hello","versions":["0.1"],"role":"consumer","identity":{"agent":"aep-relay"},"capabilities":{}}"#;

/// A WebSocket that has exchanged `hello` with the relay.
#[derive(Debug)]
pub(super) struct RelaySocket {
    socket: WebSocket<MaybeTlsStream<TcpStream>>,
    /// A second handle to the socket, for setting timeouts and blocking mode.
    connection: TcpStream,
}

impl RelaySocket {
    pub(super) fn connect(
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
        let stream = match url.socket() {
            // `TcpStream`'s reads, writes and timeouts also work on a Unix stream socket.
            Some(path) => http::connect(path).map(|stream| OwnedFd::from(stream).into()),
            None => connect_tcp(request.uri(), if url.is_secure() { 443 } else { 80 }),
        };
        let stream = stream.map_err(|error| failed(&error))?;
        let connection = stream.try_clone().map_err(|error| failed(&error))?;
        ignore_closed(connection.set_read_timeout(Some(DEFAULT_TIMEOUT))).map_err(|error| failed(&error))?;
        ignore_closed(connection.set_write_timeout(Some(DEFAULT_TIMEOUT))).map_err(|error| failed(&error))?;
        let bounds = WebSocketConfig::default().max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(None);
        let mut trusted = RootCertStore::empty();
        trusted.add_parsable_certificates(roots.iter().cloned());
        #[expect(deprecated, reason = "selects ring, the only provider that is built")]
        let tls = ClientConfig::builder().with_root_certificates(trusted).with_no_client_auth();
        let tls = Some(Connector::Rustls(Arc::new(tls)));
        let (socket, _) = client_tls_with_config(request, stream, Some(bounds), tls).map_err(|error| match error {
            HandshakeError::Failure(Error::Http(answer)) => {
                let text = answer.body().as_deref().map(String::from_utf8_lossy).unwrap_or_default();
                LinkError::Refused(RelayRefusal::read(answer.status().as_u16(), &text))
            }
            HandshakeError::Failure(error) => failed(&error),
            HandshakeError::Interrupted(_) => failed(&"the WebSocket handshake timed out"),
        })?;
        let mut this = Self { socket, connection };
        this.send(hello)?;
        this.expect_frame("hello")?;
        Ok(this)
    }

    pub(super) fn send(&mut self, text: &str) -> Result<(), LinkError> {
        self.socket.send(Message::text(text)).map_err(|error| connection_error(&error))
    }

    /// Subscribes and waits for the confirmation. `members` holds names with JSON values.
    pub(super) fn subscribe(&mut self, members: &[(&str, &str)]) -> Result<(), LinkError> {
        let mut frame = ObjectWriter::default();
        frame.string("type", "subscribe");
        frame.string("id", "aep-relay");
        for (name, value) in members {
            frame.raw(name, value.as_bytes());
        }
        self.send(&String::from_utf8_lossy(&frame.finish()))?;
        self.expect_frame("subscribed").map(|_| ())
    }

    /// Waits for a frame of type `kind`, skipping others. Fails on an `error` frame.
    pub(super) fn expect_frame(&mut self, kind: &str) -> Result<Utf8Bytes, LinkError> {
        loop {
            let text = self
                .receive(DEFAULT_TIMEOUT)?
                .ok_or_else(|| LinkError::Failed("the relay closed the connection".to_owned()))?;
            match value_at(&text, 0).and_then(|frame| frame.member("type")?.string()).as_deref() {
                Some("error") => return Err(LinkError::Refused(RelayRefusal::read(0, &text))),
                Some(found) if found == kind => return Ok(text),
                _ => {}
            }
        }
    }

    /// Returns the next message, or `None` if the relay has closed the connection. Fails after `read_timeout`.
    pub(super) fn receive(&mut self, read_timeout: Duration) -> Result<Option<Utf8Bytes>, LinkError> {
        let bounded = ignore_closed(self.connection.set_read_timeout(Some(read_timeout.max(Duration::from_millis(1)))));
        bounded.map_err(|error| LinkError::Failed(error.to_string()))?;
        loop {
            match self.socket.read() {
                Ok(Message::Text(text)) => return Ok(Some(text)),
                Ok(_) => {}
                // The process was suspended and has resumed.
                Err(Error::Io(error)) if error.kind() == ErrorKind::Interrupted => {}
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => return Ok(None),
                Err(error) => return Err(connection_error(&error)),
            }
        }
    }

    /// Returns the next message, or `None` at the deadline. Pings from the relay do not extend the wait.
    pub(super) fn receive_until(&mut self, deadline: Instant) -> Result<Option<Utf8Bytes>, LinkError> {
        use ErrorKind::{Interrupted, TimedOut, WouldBlock};
        while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            ignore_closed(self.connection.set_read_timeout(Some(left)))
                .map_err(|error| connection_error(&error.into()))?;
            match self.socket.read() {
                Ok(Message::Text(text)) => return Ok(Some(text)),
                Ok(_) => {}
                Err(Error::Io(error)) if matches!(error.kind(), Interrupted | TimedOut | WouldBlock) => {}
                Err(error) => return Err(connection_error(&error)),
            }
        }
        Ok(None)
    }

    /// Closes the connection, and waits until the relay has confirmed it or `timeout` has passed without a message.
    pub(super) fn close(mut self, timeout: Duration) {
        if self.socket.close(None).is_ok() {
            while matches!(self.receive(timeout), Ok(Some(_))) {}
        }
    }

    /// Returns a message without blocking. Errors are left for the next blocking read to report.
    pub(super) fn try_receive(&mut self) -> Option<Utf8Bytes> {
        self.connection.set_nonblocking(true).ok()?;
        let text = loop {
            match self.socket.read() {
                Ok(Message::Text(text)) => break Some(text),
                Ok(_) => {}
                Err(_) => break None,
            }
        };
        self.connection.set_nonblocking(false).ok()?;
        text
    }
}

/// Connects to the first reachable address of the host. `port` applies if the URI has none.
fn connect_tcp(uri: &Uri, port: u16) -> io::Result<TcpStream> {
    let host = format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(port));
    let mut connected = Err(io::Error::other("the host name does not resolve"));
    for address in host.to_socket_addrs()? {
        connected = TcpStream::connect_timeout(&address, DEFAULT_TIMEOUT);
        if connected.is_ok() {
            break;
        }
    }
    let stream = connected?;
    ignore_closed(stream.set_nodelay(true))?;
    Ok(stream)
}

fn connection_error(error: &Error) -> LinkError {
    LinkError::Failed(match error {
        Error::Io(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            "timed out waiting for the relay".to_owned()
        }
        Error::ConnectionClosed => "the relay closed the connection".to_owned(),
        error => format!("the connection failed: {error}"),
    })
}
