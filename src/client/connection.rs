//! Opens the commands' connections over TCP or a Unix socket, and makes them usable for HTTP.
//!
//! Every timeout here measures the time without progress, so a large transfer on a slow link never reaches one.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, SockAddr, SockRef, Socket, TcpKeepalive, Type};
use ureq::Error;
use ureq::http::Uri;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, Transport,
};

use super::address_race::connect_to_first_reachable;
use crate::limits::RECEIVE_BYTES_FREE;
use crate::ops::relay_url::RelayUrl;

/// The default timeout for connecting, and for each read and write.
/// It allows for a distant relay: over TLS, the first response takes three round trips.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The kernel probes a connection that has been silent for this long, and repeats the probe at this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// The connection fails after this many unanswered probes, which is after 15 seconds of silence.
const KEEPALIVE_PROBES: u32 = 4;
/// The kernel sends no probes while data is undelivered, so that needs a timeout of the same length.
const DELIVERY_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(KEEPALIVE_PROBES + 1);

/// Replaces [`DELIVERY_TIMEOUT`] for a request above [`RECEIVE_BYTES_FREE`]. A busy relay may pause that, by default
/// for up to 30 seconds, and the kernel also applies the timeout to a peer that does not read.
const UPLOAD_DELIVERY_TIMEOUT: Duration = Duration::from_secs(35);

/// Ignores the error with which macOS refuses to set an option once the peer has closed the socket. Its remaining input
/// can still be read, and no call on it blocks.
pub(super) fn ignore_peer_closed_error(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if Errno::from_io_error(&error) == Some(Errno::INVAL) { Ok(()) } else { Err(error) })
}

/// Connects to a relay's host or Unix socket, and sets the default timeout for reads and writes.
pub(super) fn connect_to_relay(url: &RelayUrl) -> io::Result<TcpStream> {
    let stream = match url.socket() {
        Some(path) => connect_unix(path)?,
        None => connect_tcp(&resolve_host(url)?, DEFAULT_TIMEOUT)?,
    };

    ignore_peer_closed_error(stream.set_read_timeout(Some(DEFAULT_TIMEOUT)))?;
    ignore_peer_closed_error(stream.set_write_timeout(Some(DEFAULT_TIMEOUT)))?;
    Ok(stream)
}

fn resolve_host(url: &RelayUrl) -> io::Result<Vec<SocketAddr>> {
    let uri: Uri = url.join("/").parse().map_err(io::Error::other)?;
    let port = uri.port_u16().unwrap_or(if url.is_secure() { 443 } else { 80 });
    Ok(format!("{}:{port}", uri.host().unwrap_or_default()).to_socket_addrs()?.collect())
}

/// Returns whether a URL's host is a loopback address or `localhost`.
#[cfg(feature = "client")]
pub(crate) fn has_loopback_host(url: &RelayUrl) -> bool {
    let Ok(uri) = url.to_string().parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = |ip: std::net::IpAddr| ip.to_canonical().is_loopback();
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(is_loopback)
}

/// Connects to a Unix socket. `TcpStream`'s reads, writes and timeouts work on any stream socket.
pub(crate) fn connect_unix(path: &Path) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The write timeout also limits `connect` when the relay's accept queue is full.
    socket.set_write_timeout(Some(DEFAULT_TIMEOUT))?;
    socket.connect(&SockAddr::unix(path)?).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => io::Error::new(ErrorKind::TimedOut, "the connection timed out"),
        _ => error,
    })?;
    Ok(OwnedFd::from(socket).into())
}

/// Connects to the first reachable address within `timeout`.
///
/// The kernel fails the connection when its peer has vanished. That needs no help from the relay, and never mistakes a
/// relay that takes long to respond for a dead link.
pub(crate) fn connect_tcp(addresses: &[SocketAddr], timeout: Duration) -> io::Result<TcpStream> {
    let stream = connect_to_first_reachable(addresses, timeout)?;
    ignore_peer_closed_error(stream.set_nodelay(true))?;
    let socket = SockRef::from(&stream);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
    ignore_peer_closed_error(socket.set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES)))?;
    try_set_tcp_user_timeout(&stream, DELIVERY_TIMEOUT);
    // Otherwise a write returns with megabytes unsent, and their transfer counts as waiting for the response.
    #[cfg(target_os = "linux")]
    let _unsupported = socket.set_tcp_notsent_lowat(32 << 10);
    Ok(stream)
}

/// Makes the kernel fail the connection if its peer accepts no data for `timeout`. Unix sockets, other systems and
/// some sandboxes lack this option. The read and write timeouts still apply there.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
fn try_set_tcp_user_timeout(stream: &TcpStream, timeout: Duration) {
    #[cfg(target_os = "linux")]
    let _unsupported = SockRef::from(stream).set_tcp_user_timeout(Some(timeout));
}

/// Connects an HTTP client to the request's host, or to a Unix socket whatever the host. Passes on a proxy's tunnel.
#[derive(Debug)]
pub(crate) struct SocketConnector {
    pub(super) unix_path: Option<PathBuf>,
}

#[derive(Debug)]
pub(crate) struct SocketTransport {
    stream: TcpStream,
    buffers: LazyBuffers,
    /// The bytes of the current request that have been written.
    request_bytes: usize,
}

impl<In: Transport> Connector<In> for SocketConnector {
    type Out = Either<In, SocketTransport>;

    fn connect(&self, details: &ConnectionDetails<'_>, tunnel: Option<In>) -> Result<Option<Self::Out>, Error> {
        if let Some(tunnel) = tunnel {
            return Ok(Some(Either::A(tunnel)));
        }

        let stream = match &self.unix_path {
            Some(path) => connect_unix(path)?,
            None => connect_tcp(&details.addrs, details.timeout.not_zero().map_or(DEFAULT_TIMEOUT, |time| *time))
                .map_err(|error| transport_error(error, details.timeout))?,
        };
        let buffers = LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(Either::B(SocketTransport { stream, buffers, request_bytes: 0 })))
    }
}

impl Transport for SocketTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        ignore_peer_closed_error(self.stream.set_write_timeout(timeout.for_write().not_zero().map(|time| *time)))?;
        if self.request_bytes <= RECEIVE_BYTES_FREE && self.request_bytes + amount > RECEIVE_BYTES_FREE {
            try_set_tcp_user_timeout(&self.stream, UPLOAD_DELIVERY_TIMEOUT);
        }
        self.request_bytes += amount;
        let output = self.buffers.output().get(..amount).unwrap_or_default();
        match self.stream.write_all(output) {
            // A server that refuses an upload may close the connection before its end. The response says why, and the
            // HTTP client reads it only if the writes succeed.
            Err(error)
                if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
                    && self.stream.peek(&mut [0]).is_ok_and(|count| count > 0) =>
            {
                Ok(())
            }
            written => written.map_err(|error| transport_error(error, timeout.for_write())),
        }
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        ignore_peer_closed_error(self.stream.set_read_timeout(timeout.for_read().not_zero().map(|time| *time)))?;
        let read = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                read => break read.map_err(|error| transport_error(error, timeout.for_read()))?,
            }
        };
        self.buffers.input_appended(read);
        Ok(read > 0)
    }

    /// Returns whether the connection can carry another request: it has not ended, and has no unread input.
    fn is_open(&mut self) -> bool {
        if std::mem::take(&mut self.request_bytes) > RECEIVE_BYTES_FREE {
            try_set_tcp_user_timeout(&self.stream, DELIVERY_TIMEOUT);
        }
        self.stream.set_nonblocking(true).is_ok()
            && self.stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
            && self.stream.set_nonblocking(false).is_ok()
    }
}

fn transport_error(error: io::Error, timeout: NextTimeout) -> Error {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => Error::Timeout(timeout.reason),
        _ => error.into(),
    }
}

#[cfg(all(test, feature = "client"))]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_and_localhost_are_loopback_hosts() {
        let is_loopback = |url| has_loopback_host(&RelayUrl::parse(url).unwrap());
        for url in ["http://127.0.0.1:8788", "https://127.1.2.3/admin", "http://[::1]:1", "http://LocalHost"] {
            assert!(is_loopback(url), "{url}");
        }
        for url in ["http://192.0.2.1", "http://127.0.0.1.example", "http://localhost.example", "http://a/localhost"] {
            assert!(!is_loopback(url), "{url}");
        }
    }
}
