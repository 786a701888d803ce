//! The server under test: its address, its token and the connections to it.

mod blocking_requests;
mod load_requests;

use std::io;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use aep_relay::internals::{ListenAddress, explain_certificate_error, unix_path};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};

pub(crate) use self::blocking_requests::{metric_samples, metric_sum, metric_total};
pub(crate) use self::load_requests::{CursorRequest, PING, SerializedEvent, Subscription, WEBSOCKET_KEY};
use super::arguments::{CommonArgs, ServerKind};
use super::failure::Failure;
use super::jwt::refused_jwt_failure;
use super::source_addresses::SourceAddresses;
use super::transport::TlsClient;
use super::url::{ServerUrl, split_list};

/// The timeout for blocking connects and reads.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(5);
/// The reference relay rejects a publish request without this header.
const VERSION_HEADER: &str = "AEP-Version: 0.1\r\n";

/// The token that a consumer sends.
#[derive(Debug, Clone)]
pub(crate) enum Identity {
    /// The run's token, if it has one.
    Shared,
    Anonymous,
    Jwt(String),
}

#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) kind: ServerKind,
    pub(crate) address: ListenAddress,
    pub(crate) tls: Option<TlsClient>,
    sources: SourceAddresses,
    /// The host and port as given, or `localhost` for a Unix socket.
    authority: String,
    /// Precedes the path of every request.
    base_path: String,
    token: Option<String>,
    /// The remaining servers, if `--target` lists several.
    others: Vec<Self>,
    /// Number of consumers that have been assigned a server, across all threads.
    assigned: AtomicUsize,
}

impl Target {
    /// Parses a `--target` that may be a comma-separated list.
    pub(crate) fn parse_list(common: &CommonArgs) -> Result<Self, Failure> {
        match split_list(common.target()).split_first() {
            Some((first, rest)) if common.kind != ServerKind::Sessions => {
                let others = rest.iter().map(|url| Self::new(url, common, 0));
                Ok(Self { others: others.collect::<Result<_, _>>()?, ..Self::new(first, common, 0)? })
            }
            _ => Self::new(common.target(), common, 0),
        }
    }

    /// Returns all listed servers, starting with this one.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }

    /// Returns the server at `index` in the list, wrapping around at its end.
    pub(crate) fn server_at_index(&self, index: usize) -> &Self {
        self.servers().nth(index % (self.others.len() + 1)).unwrap_or(self)
    }

    /// Returns the index of the server on which a new consumer starts, in rotation.
    pub(crate) fn next_server_index(&self) -> usize {
        self.assigned.fetch_add(1, Ordering::Relaxed)
    }

    /// Parses the address of one server. Connections start from `--source`, in rotation from index `first_source`.
    pub(crate) fn new(url: &str, common: &CommonArgs, first_source: usize) -> Result<Self, Failure> {
        let sources = &common.source;
        let usage = |what: String| Failure::Usage(format!("--target: {what}"));
        let (address, tls, authority, base_path) = match unix_path(url) {
            Some(path) => (ListenAddress::Unix(path.into()), None, "localhost".to_owned(), String::new()),
            None if url.contains(',') => return Err(usage("this scenario tests a single server; give one URL".into())),
            None => {
                let url = ServerUrl::parse(url).map_err(usage)?;
                let tls = url
                    .is_secure
                    .then(|| TlsClient::new(&url.host, common.trusted_cas.get_or_read(common.tls_ca.as_deref())?));
                let tls = tls.transpose().map_err(Failure::Usage)?;
                (url.resolve(sources).map_err(usage)?.into(), tls, url.authority, url.base_path)
            }
        };

        Ok(Self {
            kind: common.kind,
            sources: SourceAddresses::new(sources, &address, first_source)?,
            address,
            tls,
            authority,
            base_path,
            token: common.token.clone(),
            others: Vec::new(),
            assigned: AtomicUsize::new(0),
        })
    }

    /// Opens a blocking connection.
    pub(crate) fn connect(&self) -> Result<TcpStream, Failure> {
        self.connect_with_timeout(PREFLIGHT_TIMEOUT)
    }

    pub(crate) fn connect_with_timeout(&self, timeout: Duration) -> Result<TcpStream, Failure> {
        let connected = match &self.address {
            ListenAddress::Inet(address) => self.sources.next_socket(*address).and_then(|socket| {
                socket.connect_timeout(&(*address).into(), timeout)?;
                socket.set_tcp_nodelay(true)?;
                Ok(socket.into())
            }),
            // `TcpStream`'s reads and writes work on any stream socket.
            ListenAddress::Unix(path) => UnixStream::connect(path).map(|stream| OwnedFd::from(stream).into()),
        };
        connected.map_err(|error| self.connection_failure(error))
    }

    /// Starts a non-blocking connection, with a receive buffer of `receive_bytes` if that is given.
    pub(crate) fn start_connecting(&self, receive_bytes: Option<usize>) -> io::Result<mio::net::TcpStream> {
        let (socket, server) = match &self.address {
            ListenAddress::Inet(address) => (self.sources.next_socket(*address)?, SockAddr::from(*address)),
            ListenAddress::Unix(path) => (Socket::new(Domain::UNIX, Type::STREAM, None)?, SockAddr::unix(path)?),
        };
        if let Some(bytes) = receive_bytes {
            // The SYN advertises the window, so set the buffer size before connecting.
            socket.set_recv_buffer_size(bytes)?;
        }
        // A Unix socket connects at once, or must block until the accept backlog has space.
        socket.set_nonblocking(!server.is_unix())?;
        match socket.connect(&server) {
            Err(error) if error.raw_os_error() != Some(Errno::INPROGRESS.raw_os_error()) => return Err(error),
            _ => socket.set_nonblocking(true)?,
        }
        if !server.is_unix() {
            socket.set_tcp_nodelay(true)?;
        }
        Ok(mio::net::TcpStream::from_std(socket.into()))
    }

    pub(crate) fn connection_failure(&self, error: io::Error) -> Failure {
        match explain_certificate_error(&format!("https://{}", self.authority), &error.to_string()) {
            Some(message) => Failure::Certificate(message),
            None => Failure::Unreachable(self.address.clone(), error),
        }
    }

    /// Returns whether the server speaks the activity relay's protocol.
    pub(crate) fn is_relay(&self) -> bool {
        matches!(self.kind, ServerKind::Aep | ServerKind::Reference)
    }

    /// Returns the failure for an error response.
    pub(crate) fn failure_from_response(&self, request: &'static str, status: u16, answer: String) -> Failure {
        match status {
            401 => Failure::Unauthorized { request, with_token: self.token.is_some() },
            _ => Failure::Refused { request, status, answer },
        }
    }

    /// Returns the failure for an error response to the subscription of a consumer with this `identity`.
    pub(crate) fn subscription_failure(&self, identity: &Identity, status: u16, answer: String) -> Failure {
        match (identity, status) {
            (Identity::Jwt(_), 401) => refused_jwt_failure("a subscription"),
            (Identity::Anonymous, 401) => Failure::Usage(
                "an anonymous subscription was refused with 401: the relay needs [auth.anonymous] for these sessions"
                    .into(),
            ),
            _ => self.failure_from_response("a subscription", status, answer),
        }
    }

    /// Returns this target with a different token.
    pub(crate) fn with_token(self, token: String) -> Self {
        Self { token: Some(token), ..self }
    }

    pub(crate) fn build_request(&self, method: &str, path: &str, headers: &str) -> Vec<u8> {
        self.build_request_as(&Identity::Shared, method, path, headers)
    }

    fn build_request_as(&self, identity: &Identity, method: &str, path: &str, headers: &str) -> Vec<u8> {
        let token = match identity {
            Identity::Shared => self.token.as_ref(),
            Identity::Anonymous => None,
            Identity::Jwt(token) => Some(token),
        };
        let token = token.map_or(String::new(), |token| format!("Authorization: Bearer {token}\r\n"));
        let Self { authority, base_path, .. } = self;
        format!("{method} {base_path}{path} HTTP/1.1\r\nHost: {authority}\r\n{token}{headers}\r\n").into_bytes()
    }
}

fn session_path(session: &str) -> String {
    format!("/aep/events?session_id={session}")
}

pub(crate) fn percent_encoded(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}
