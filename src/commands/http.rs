//! The commands' HTTP client, over TCP or a Unix socket.
//!
//! It uses no proxy and follows no redirects, so the token reaches only the named relay.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};
use ureq::config::{Config, ConfigBuilder};
use ureq::tls::TlsConfig;
use ureq::typestate::AgentScope;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport};
use ureq::{Agent, Error};

use crate::ops::https;

/// The default timeout for connecting and for each read.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn config() -> ConfigBuilder<AgentScope> {
    Agent::config_builder()
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .timeout_connect(Some(DEFAULT_TIMEOUT))
        .timeout_per_read(Some(DEFAULT_TIMEOUT))
}

pub(super) fn agent(config: Config, socket: Option<&Path>) -> Agent {
    match socket {
        Some(path) => Agent::with_parts(config, UnixConnector(path.to_owned()), DefaultResolver::default()),
        None => config.into(),
    }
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

/// Connects to a Unix socket.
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
        self.stream.set_write_timeout(timeout.for_write().not_zero().map(|time| *time))?;
        let output = self.buffers.output().get(..amount).unwrap_or_default();
        self.stream.write_all(output).map_err(|error| transport_error(error, timeout.for_write()))
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.set_read_timeout(timeout.for_read().not_zero().map(|time| *time))?;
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
