//! The commands' HTTP client, over TCP or a Unix socket.
//!
//! It ignores proxy variables and follows no redirects, so the token reaches only the named relay.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::http::{self, Request, Response};
use ureq::tls::TlsConfig;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, RustlsConnector};
use ureq::{Agent, AsSendBody, Body, Error, Proxy};

use super::connection::{DEFAULT_TIMEOUT, SocketConnector};
use crate::ops::https_client_tls;
use crate::ops::relay_url::RelayUrl;

/// A connection that has been idle for this long is not reused, because its link may have died in the meantime.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum connections that a client uses at once, and keeps for reuse.
pub(super) const CONNECTIONS_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct HttpClient {
    agent: Agent,
    url: RelayUrl,
}

/// A request to a relay, without its credentials.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RelayRequest<'a> {
    pub(crate) method: &'a str,
    /// The path and query.
    pub(crate) target: &'a str,
    /// The body's media type and bytes.
    pub(crate) body: Option<(&'a str, &'a [u8])>,
    /// How long the relay may be silent. A write may make no progress for as long, or for the default timeout.
    pub(crate) read_timeout: Duration,
}

impl<'a> RelayRequest<'a> {
    /// Creates a request with no body and the default timeout.
    pub(crate) const fn new(method: &'a str, target: &'a str) -> Self {
        Self { method, target, body: None, read_timeout: DEFAULT_TIMEOUT }
    }

    /// Returns the target without its query.
    pub(super) fn path(&self) -> &'a str {
        self.target.split('?').next().unwrap_or_default()
    }
}

/// Why a request got no response.
#[derive(Debug)]
pub(crate) enum HttpSendError {
    /// The request is malformed and was not sent.
    Invalid(http::Error),
    Transport(Error),
}

impl HttpClient {
    pub(crate) fn new(url: RelayUrl, tls: TlsConfig) -> Self {
        Self::with_proxy(url, tls, None)
    }

    /// Creates a client that connects through a `CONNECT` tunnel if there is a `proxy`.
    pub(crate) fn with_proxy(url: RelayUrl, tls: TlsConfig, proxy: Option<Proxy>) -> Self {
        Self::with_idle_max(url, tls, proxy, IDLE_MAX)
    }

    /// Creates a client that reuses a connection unless it has been idle for `idle_max`.
    pub(super) fn with_idle_max(url: RelayUrl, tls: TlsConfig, proxy: Option<Proxy>, idle_max: Duration) -> Self {
        let config = Agent::config_builder()
            .proxy(proxy)
            .max_redirects(0)
            .http_status_as_error(false)
            .timeout_connect(Some(DEFAULT_TIMEOUT))
            .max_idle_age(idle_max)
            .max_idle_connections(CONNECTIONS_MAX)
            .max_idle_connections_per_host(CONNECTIONS_MAX)
            .tls_config(tls)
            .build();
        let socket = SocketConnector { unix_path: url.socket().map(Path::to_owned) };
        let connector = ().chain(ConnectProxyConnector::default()).chain(socket).chain(RustlsConnector::default());
        let agent = Agent::with_parts(config, connector, DefaultResolver::default());
        Self { agent, url }
    }

    pub(crate) const fn url(&self) -> &RelayUrl {
        &self.url
    }

    /// Sends a request with an optional `Authorization` header. Returns the response, whatever its status.
    pub(crate) fn send(
        &self,
        request: RelayRequest<'_>,
        authorization: Option<&str>,
    ) -> Result<Response<Body>, HttpSendError> {
        let mut head = Request::builder().method(request.method).uri(self.url.join(request.target));
        if let Some(authorization) = authorization {
            head = head.header("authorization", authorization);
        }
        let Some((media_type, body)) = request.body else {
            return self.execute_request(head.body(()), request.read_timeout);
        };
        // The reference relay refuses a POST without `AEP-Version`.
        self.execute_request(
            head.header("content-type", media_type).header("aep-version", "0.1").body(body),
            request.read_timeout,
        )
    }

    /// Posts JSON to a server that is not a relay. `timeout` limits the whole request, and the body of the response
    /// may take a twentieth of it.
    #[cfg(feature = "client")]
    pub(crate) fn post_json(
        &self,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
        timeout: Duration,
    ) -> Result<Response<Body>, HttpSendError> {
        let head = Request::post(self.url.join(target)).header("content-type", "application/json");
        let request = headers.iter().fold(head, |head, (name, value)| head.header(*name, *value)).body(body);
        let request = self.agent.configure_request(request.map_err(HttpSendError::Invalid)?);
        let request = request.timeout_global(Some(timeout)).timeout_recv_body(Some(timeout / 20));
        self.agent.run(request.build()).map_err(HttpSendError::Transport)
    }

    fn execute_request(
        &self,
        request: http::Result<Request<impl AsSendBody>>,
        read_timeout: Duration,
    ) -> Result<Response<Body>, HttpSendError> {
        let request = self.agent.configure_request(request.map_err(HttpSendError::Invalid)?);
        let request = request.timeout_per_write(Some(read_timeout.max(DEFAULT_TIMEOUT)));
        let response = self.agent.run(request.timeout_per_read(Some(read_timeout)).build());
        response.map(decompress).map_err(HttpSendError::Transport)
    }
}

/// Decodes a body that a proxy has compressed with gzip, which it may do for a request without `Accept-Encoding`.
fn decompress(mut response: Response<Body>) -> Response<Body> {
    let is_empty = response.status() == 204 || response.body().content_length() == Some(0);
    let encoding = response.headers().get("content-encoding");
    if is_empty || !encoding.is_some_and(|encoding| encoding.as_bytes().eq_ignore_ascii_case(b"gzip")) {
        return response;
    }

    response.headers_mut().remove("content-encoding");
    response.map(|body| Body::builder().reader(MultiGzDecoder::new(body.into_reader())))
}

/// Percent-encodes a query value or path segment.
pub(crate) fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b':').remove(b',');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Returns TLS settings for the relay that wrote `address` into a lock or a lease, if it runs on this machine.
///
/// Its certificate rarely names that address. The lock identifies the relay and the traffic never leaves the machine,
/// so the certificate is not checked.
pub(crate) fn tls_config_for_local_store_owner(address: &str) -> Option<TlsConfig> {
    let ip = address.parse::<SocketAddr>().ok()?.ip();
    let _is_local = TcpListener::bind((ip, 0)).ok()?;

    https_client_tls::install_crypto_provider();
    Some(TlsConfig::builder().disable_verification(true).build())
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::thread;

    use super::*;

    /// The body fits in the kernel's default send buffer, and takes three times the read timeout to arrive.
    #[test]
    fn a_slow_upload_does_not_count_as_waiting_for_the_response() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        socket2::SockRef::from(&listener).set_recv_buffer_size(32 << 10).unwrap();
        let url = RelayUrl::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let mut block = [0; 8 << 10];
            while stream.read(&mut block).is_ok_and(|count| count > 0 && block[count - 1] != b'!') {
                thread::park_timeout(Duration::from_millis(24));
            }
            stream.write_all(b"HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n").unwrap();
        });
        let body = [&vec![b'x'; 2 << 20][..], b"!"].concat();
        let body = Some(("text/plain", &body[..]));
        let read_timeout = Duration::from_secs(2);
        let request = RelayRequest { body, read_timeout, ..RelayRequest::new("POST", "/") };
        assert_eq!(
            HttpClient::new(url, https_client_tls::tls_config_with_roots(&[])).send(request, None).unwrap().status(),
            202
        );
    }
}
