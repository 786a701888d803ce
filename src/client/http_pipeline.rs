//! Sends requests without a body back to back on one connection (HTTP/1.1 pipelining), which ureq cannot do.
//!
//! The relay handles them in order, and they share a round trip. After any failure the pipeline stays unused, and its
//! caller sends the unanswered requests singly. They must therefore be safe to repeat. If a proxy refuses the end of a
//! burst, the pipeline itself continues with single requests, at the proxy's pace.

use std::error::Error;
use std::io::{BufRead, BufReader, Read, Write};
use std::thread;
use std::time::{Duration, Instant};

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, StreamOwned};
use ureq::http::{Response, Uri};

use super::connection::{DEFAULT_TIMEOUT, connect_to_relay, ignore_peer_closed_error};
use crate::ops::https_client_tls::rustls_config_with_roots;
use crate::ops::relay_url::RelayUrl;

/// Maximum requests in flight. Their responses must fit in the socket buffers.
const REQUESTS_MAX: usize = 100;
/// Maximum bytes of a response's head, and of its body. A larger one ends the pipelining.
const PART_BYTES_MAX: usize = 64 << 10;
/// Maximum headers of a response. More end the pipelining.
const HEADERS_MAX: usize = 128;
/// How long the relay may be silent. Each request changes data, and may have to wait for a disk.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before a throttled request is repeated.
const THROTTLED_PAUSE: Duration = Duration::from_millis(100);

pub(crate) type BufferedResponse = Response<Vec<u8>>;

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

pub(crate) struct HttpPipeline {
    url: RelayUrl,
    roots: Vec<CertificateDer<'static>>,
    authorization: Option<String>,
    /// A connection that has stayed open after a response.
    connection: Option<BufReader<Box<dyn Stream>>>,
    has_failed: bool,
    /// Whether a request was refused with 429 or 503.
    is_throttled: bool,
    unanswered: usize,
}

impl HttpPipeline {
    pub(crate) fn new(url: RelayUrl, roots: Vec<CertificateDer<'static>>, authorization: Option<String>) -> Self {
        Self { url, roots, authorization, connection: None, has_failed: false, is_throttled: false, unanswered: 0 }
    }

    /// Returns how many requests may have taken effect without a response.
    pub(crate) const fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// Requests the first few of `targets`. Returns the responses that have arrived, which may be none.
    ///
    /// A throttled request is repeated for up to [`DEFAULT_TIMEOUT`], after which the pipeline has failed.
    pub(crate) fn send_some(
        &mut self,
        method: &str,
        targets: impl Iterator<Item = String> + Clone,
    ) -> Vec<BufferedResponse> {
        let began = Instant::now();
        let mut responses = Vec::new();

        while !self.has_failed {
            self.has_failed = self.exchange(method, targets.clone(), &mut responses).is_err();

            // Only the last requests can be repeated. Repeating an earlier one would change the order.
            while responses.pop_if(|last| matches!(last.status().as_u16(), 429 | 503)).is_some() {
                self.is_throttled = true;
            }
            if self.has_failed || !responses.is_empty() {
                break;
            }

            thread::sleep(THROTTLED_PAUSE);
            self.has_failed |= began.elapsed() >= DEFAULT_TIMEOUT;
        }

        if self.has_failed {
            self.connection = None;
        }
        responses
    }

    fn exchange(
        &mut self,
        method: &str,
        targets: impl Iterator<Item = String>,
        responses: &mut Vec<BufferedResponse>,
    ) -> Result<(), Box<dyn Error>> {
        // A single request shows whether the server keeps connections open.
        let (mut connection, count) = match self.connection.take() {
            Some(connection) if self.is_throttled => (connection, 1),
            Some(connection) => (connection, REQUESTS_MAX),
            None => (BufReader::new(self.connect()?), 1),
        };

        let requests = targets.take(count).map(|target| self.format_request(method, &target));
        let requests = requests.collect::<Result<Vec<_>, _>>()?;
        self.unanswered = requests.len();
        connection.get_mut().write_all(requests.concat().as_bytes())?;
        connection.get_mut().flush()?;

        for _ in &requests {
            let mut response = read_head(&mut connection)?;
            self.unanswered -= 1;
            let body = read_body(&mut connection, &mut response);
            let is_last = response
                .headers()
                .get("connection")
                .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));

            // The status gives the outcome even if the body is unreadable.
            responses.push(response);
            body?;
            if is_last {
                // The server handles no request after this response.
                self.unanswered = 0;
                return Ok(());
            }
        }

        self.connection = Some(connection);
        Ok(())
    }

    fn connect(&self) -> Result<Box<dyn Stream>, Box<dyn Error>> {
        let socket = connect_to_relay(&self.url)?;
        ignore_peer_closed_error(socket.set_read_timeout(Some(RESPONSE_TIMEOUT)))?;
        ignore_peer_closed_error(socket.set_write_timeout(Some(RESPONSE_TIMEOUT)))?;

        if !self.url.is_secure() {
            return Ok(Box::new(socket));
        }

        let uri: Uri = self.url.join("/").parse()?;
        let name = ServerName::try_from(uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned())?;
        let tls = ClientConnection::new(rustls_config_with_roots(&self.roots)?, name)?;
        Ok(Box::new(StreamOwned::new(tls, socket)))
    }

    fn format_request(&self, method: &str, target: &str) -> Result<String, Box<dyn Error>> {
        let uri: Uri = self.url.join(target).parse()?;
        let (host, target) = uri.authority().zip(uri.path_and_query()).ok_or("the URL is incomplete")?;
        let authorization =
            self.authorization.as_ref().map(|value| format!("authorization: {value}\r\n")).unwrap_or_default();

        Ok(format!(
            "{method} {target} HTTP/1.1\r\nhost: {host}\r\nuser-agent: aep-relay\r\n{authorization}content-length: 0\r\n\r\n"
        ))
    }
}

fn read_head(connection: &mut impl BufRead) -> Result<BufferedResponse, Box<dyn Error>> {
    let mut limited = connection.take(PART_BYTES_MAX as u64);
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if limited.read_until(b'\n', &mut head)? == 0 {
            return Err("the response is incomplete".into());
        }
    }

    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = httparse::Response::new(&mut headers);
    parsed.parse(&head)?;

    let response = Response::builder().status(parsed.code.unwrap_or_default());
    let response = parsed.headers.iter().fold(response, |response, header| response.header(header.name, header.value));
    Ok(response.body(Vec::new())?)
}

/// Reads the body of `response`. Fails unless the head gives its length, as a relay's does.
fn read_body(connection: &mut impl Read, response: &mut BufferedResponse) -> Result<(), Box<dyn Error>> {
    if response.status() == 204 {
        return Ok(());
    }

    let length: usize =
        response.headers().get("content-length").ok_or("the response has no length")?.to_str()?.parse()?;
    if length > PART_BYTES_MAX {
        return Err("the response is too large".into());
    }

    let mut body = vec![0; length];
    connection.read_exact(&mut body)?;
    *response.body_mut() = body;
    Ok(())
}
