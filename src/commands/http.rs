//! The commands' HTTP client, over TCP or a Unix socket.
//!
//! It uses no proxy and follows no redirects, so the token reaches only the named relay.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};
use ureq::http::{self, Request, Response};
use ureq::tls::TlsConfig;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport};
use ureq::{Agent, AsSendBody, Body, Error};

use crate::ops::https;
use crate::ops::relay_url::RelayUrl;

/// The default timeout for connecting and for each read.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Ignores the error with which macOS refuses to set an option once the peer has closed the socket. Its remaining input
/// can still be read, and no call on it blocks.
pub(super) fn ignore_closed(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if Errno::from_io_error(&error) == Some(Errno::INVAL) { Ok(()) } else { Err(error) })
}

#[derive(Debug)]
pub(super) struct HttpClient {
    agent: Agent,
    url: RelayUrl,
}

/// A request to a relay, without its credentials.
#[derive(Debug, Clone, Copy)]
pub(super) struct RelayRequest<'a> {
    pub(super) method: &'a str,
    /// The path and query.
    pub(super) target: &'a str,
    /// The body's media type and bytes.
    pub(super) body: Option<(&'a str, &'a [u8])>,
    pub(super) read_timeout: Duration,
}

impl<'a> RelayRequest<'a> {
    /// Creates a request with no body and the default timeout.
    pub(super) const fn new(method: &'a str, target: &'a str) -> Self {
        Self { method, target, body: None, read_timeout: DEFAULT_TIMEOUT }
    }
}

/// Why a request got no response.
#[derive(Debug)]
pub(super) enum HttpSendError {
    /// The request is malformed and was not sent.
    Invalid(http::Error),
    Transport(Error),
}

impl HttpClient {
    pub(super) fn new(url: RelayUrl, tls: TlsConfig) -> Self {
        let config = Agent::config_builder()
            .proxy(None)
            .max_redirects(0)
            .http_status_as_error(false)
            .timeout_connect(Some(DEFAULT_TIMEOUT))
            .tls_config(tls)
            .build();
        let agent = match url.socket() {
            Some(path) => Agent::with_parts(config, UnixConnector(path.to_owned()), DefaultResolver::default()),
            None => config.into(),
        };
        Self { agent, url }
    }

    pub(super) const fn url(&self) -> &RelayUrl {
        &self.url
    }

    /// Sends a request with an optional `Authorization` header. Returns the response, whatever its status.
    pub(super) fn send(
        &self,
        request: RelayRequest<'_>,
        authorization: Option<&str>,
    ) -> Result<Response<Body>, HttpSendError> {
        let mut head = Request::builder().method(request.method).uri(self.url.join(request.target));
        if let Some(authorization) = authorization {
            head = head.header("authorization", authorization);
        }
        let Some((media_type, body)) = request.body else { return self.run(head.body(()), request.read_timeout) };
        // The reference relay refuses a POST without `AEP-Version`.
        self.run(head.header("content-type", media_type).header("aep-version", "0.1").body(body), request.read_timeout)
    }

    /// Posts JSON to a server that is not a relay. `timeout` limits the whole request.
    #[cfg(feature = "client")]
    pub(super) fn post_json(
        &self,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
        timeout: Duration,
    ) -> Result<Response<Body>, HttpSendError> {
        let head = Request::post(self.url.join(target)).header("content-type", "application/json");
        let request = headers.iter().fold(head, |head, (name, value)| head.header(*name, *value)).body(body);
        let request = self.agent.configure_request(request.map_err(HttpSendError::Invalid)?);
        self.agent.run(request.timeout_global(Some(timeout)).build()).map_err(HttpSendError::Transport)
    }

    fn run(
        &self,
        request: http::Result<Request<impl AsSendBody>>,
        read_timeout: Duration,
    ) -> Result<Response<Body>, HttpSendError> {
        let request = self.agent.configure_request(request.map_err(HttpSendError::Invalid)?);
        self.agent.run(request.timeout_per_read(Some(read_timeout)).build()).map_err(HttpSendError::Transport)
    }
}

/// Percent-encodes a query value or path segment.
pub(super) fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len() * 2);
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~:,".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// Returns TLS settings for the relay that holds a data directory's lock and wrote `address` into it.
///
/// Its certificate rarely names that address. If the address belongs to this machine, the lock identifies the relay
/// and the traffic never leaves the machine, so the certificate is not checked.
pub(super) fn tls_for_lock_holder(address: &str) -> TlsConfig {
    if !address.parse::<SocketAddr>().is_ok_and(|address| TcpListener::bind((address.ip(), 0)).is_ok()) {
        return https::trusting_system();
    }
    https::install_provider();
    TlsConfig::builder().disable_verification(true).build()
}

pub(super) fn connect(path: &Path) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The write timeout also limits `connect` when the relay's accept queue is full.
    socket.set_write_timeout(Some(DEFAULT_TIMEOUT))?;
    socket.connect(&SockAddr::unix(path)?).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => io::Error::new(ErrorKind::TimedOut, "the connection timed out"),
        _ => error,
    })?;
    Ok(socket.into())
}

/// Connects to a Unix socket, whatever the request's host.
#[derive(Debug)]
struct UnixConnector(PathBuf);

#[derive(Debug)]
struct UnixTransport {
    stream: UnixStream,
    buffers: LazyBuffers,
}

impl<In: Transport> Connector<In> for UnixConnector {
    type Out = UnixTransport;

    fn connect(&self, details: &ConnectionDetails<'_>, _: Option<In>) -> Result<Option<UnixTransport>, Error> {
        let buffers = LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(UnixTransport { stream: connect(&self.0)?, buffers }))
    }
}

impl Transport for UnixTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        ignore_closed(self.stream.set_write_timeout(timeout.for_write().not_zero().map(|time| *time)))?;
        let output = self.buffers.output().get(..amount).unwrap_or_default();
        self.stream.write_all(output).map_err(|error| transport_error(error, timeout.for_write()))
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        ignore_closed(self.stream.set_read_timeout(timeout.for_read().not_zero().map(|time| *time)))?;
        let read = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                read => break read.map_err(|error| transport_error(error, timeout.for_read()))?,
            }
        };
        self.buffers.input_appended(read);
        Ok(read > 0)
    }

    /// Prevents connection reuse.
    fn is_open(&mut self) -> bool {
        false
    }
}

fn transport_error(error: io::Error, timeout: NextTimeout) -> Error {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => Error::Timeout(timeout.reason),
        _ => error.into(),
    }
}
