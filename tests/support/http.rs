//! An HTTP client that sends literal bytes and parses responses strictly.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};

use serde_json::Value;

use super::buffered_connection::BufferedConnection;
use super::relay::Relay;

/// A connection that speaks HTTP/1.1.
#[derive(Debug)]
pub struct Http {
    wire: BufferedConnection,
}

#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    /// All headers except `Date`.
    pub fields: Vec<(String, String)>,
    /// The `Date` header, which is empty for an interim response.
    pub date: String,
    pub body: Vec<u8>,
}

impl Http {
    #[track_caller]
    pub fn connect(relay: &Relay) -> Self {
        Self::connect_to(relay.address())
    }

    #[track_caller]
    pub fn connect_to(address: SocketAddr) -> Self {
        Self { wire: BufferedConnection::connect(address) }
    }

    /// Connects with [`BufferedConnection::connect_with_small_buffer`].
    #[track_caller]
    pub fn connect_with_small_buffer(relay: &Relay) -> Self {
        Self { wire: BufferedConnection::connect_with_small_buffer(relay.address()) }
    }

    /// Connects, sends `bytes` and reads the response.
    #[track_caller]
    pub fn send_on_new_connection(relay: &Relay, bytes: impl AsRef<[u8]>) -> (Self, Response) {
        let mut http = Self::connect(relay);
        http.send(bytes);
        let response = http.read_response();
        (http, response)
    }

    /// Connects, sends the headers of a POST of events, and waits for `100 Continue`.
    #[track_caller]
    pub fn begin_upload(relay: &Relay, length: usize) -> Self {
        let authorization = relay.token().map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
        let mut http = Self::connect(relay);
        http.send(format!(
            "POST /events HTTP/1.1\r\nHost: r\r\n{authorization}Content-Type: application/json\r\n\
             Content-Length: {length}\r\nExpect: 100-continue\r\n\r\n"
        ));
        assert_eq!(http.read_response_head().status, 100);
        http
    }

    /// Reads a response, including its body.
    #[track_caller]
    pub fn read_response(&mut self) -> Response {
        let mut response = self.read_response_head();
        if response.status >= 200 && response.status != 204 && response.status != 304 {
            response.body = self.read_body(&response);
        }
        response
    }

    /// Reads a response to HEAD, which has no body regardless of its `Content-Length`.
    #[track_caller]
    pub fn read_response_to_head_request(&mut self) -> Response {
        self.read_response_head()
    }

    /// Reads the status line and headers, and leaves any body unread.
    #[track_caller]
    pub fn read_response_head(&mut self) -> Response {
        let head = self.wire.read_until_inclusive(b"\r\n\r\n").expect("an answer before the end of the connection");
        let head = String::from_utf8(head).expect("an answer's head is text");
        let mut lines = head.strip_suffix("\r\n\r\n").unwrap().split("\r\n");
        let status_line = lines.next().unwrap();
        let (version, rest) = status_line.split_once(' ').expect("a status line");
        let (status, reason) = rest.split_once(' ').expect("a status line with a reason, possibly empty");
        assert!(version == "HTTP/1.1" && status.len() == 3 && !reason.contains(['\r', '\n']), "{status_line:?}");
        let fields = lines.map(|line| {
            assert!(!line.contains(['\r', '\n']), "a bare line break in {line:?}");
            let (name, value) = line.split_once(':').expect("a field line");
            assert!(!name.is_empty() && !name.contains([' ', '\t']), "{line:?}");
            (name.to_owned(), value.trim_matches([' ', '\t']).to_owned())
        });
        let (dates, fields): (Vec<_>, Vec<_>) = fields.partition(|(name, _)| name.eq_ignore_ascii_case("date"));
        let date = dates.first().map(|(_, value)| value.clone()).unwrap_or_default();
        assert_eq!(
            dates.len(),
            usize::from(status != "100"),
            "every answer but the interim one has one date: {head:?}"
        );
        assert!(dates.is_empty() || is_imf_fixdate(&date), "{date:?}");
        Response { status: status.parse().expect("a status code"), fields, date, body: Vec::new() }
    }

    #[track_caller]
    fn read_body(&mut self, response: &Response) -> Vec<u8> {
        if let Some(length) = response.header("content-length") {
            assert!(response.header("transfer-encoding").is_none(), "two framings in one answer");
            return self.wire.read_exact(length.parse().expect("a length"));
        }
        if response.header("transfer-encoding").is_some() {
            let mut body = Vec::new();
            while let Some(chunk) = self.read_chunk() {
                body.extend(chunk);
            }
            return body;
        }
        self.wire.read_to_end()
    }

    /// Reads one chunk of a chunked body. Returns `None` for the terminating chunk.
    #[track_caller]
    pub fn read_chunk(&mut self) -> Option<Vec<u8>> {
        let line = self.wire.read_until_inclusive(b"\r\n").expect("a chunk, not the end of the connection");
        let size = std::str::from_utf8(&line[..line.len() - 2]).expect("a chunk size");
        let size = usize::from_str_radix(size, 16).unwrap_or_else(|_| panic!("a chunk size, not {size:?}"));
        let mut chunk = self.wire.read_exact(size + 2);
        assert!(chunk.ends_with(b"\r\n"), "a chunk ends in CR LF");
        chunk.truncate(size);
        (size > 0).then_some(chunk)
    }

    #[track_caller]
    pub fn expect_still_serves_requests(&mut self) {
        self.send("GET /healthz HTTP/1.1\r\nHost: r\r\n\r\n");
        let response = self.read_response();
        assert_eq!(response.status, 200, "the connection still serves: {response:?}");
    }
}

impl Deref for Http {
    type Target = BufferedConnection;

    fn deref(&self) -> &BufferedConnection {
        &self.wire
    }
}

impl DerefMut for Http {
    fn deref_mut(&mut self) -> &mut BufferedConnection {
        &mut self.wire
    }
}

impl Response {
    /// Returns a header's value, ignoring the case of its name. Panics if the header occurs twice.
    #[track_caller]
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut found = self.fields.iter().filter(|(other, _)| other.eq_ignore_ascii_case(name));
        let first = found.next();
        assert!(found.next().is_none(), "{name} comes twice: {self:?}");
        first.map(|(_, value)| value.as_str())
    }

    /// Returns the items of a list header, in lower case.
    #[track_caller]
    pub fn comma_separated_header_values(&self, name: &str) -> Vec<String> {
        let value = self.header(name).unwrap_or_else(|| panic!("{name} is missing: {self:?}"));
        value.split(',').map(|item| item.trim().to_ascii_lowercase()).collect()
    }

    #[track_caller]
    pub fn text(&self) -> String {
        String::from_utf8(self.body.clone()).expect("a text body")
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), Some("application/json"), "{self:?}");
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("a JSON body: {self:?}"))
    }

    /// Asserts that the response has `status` and the body `{"error": code, "detail": text}`. Returns the body.
    #[track_caller]
    pub fn expect_error(&self, status: u16, code: &str) -> Value {
        assert_eq!(self.status, status, "{code} expected: {self:?} {}", String::from_utf8_lossy(&self.body));
        let body = self.json();
        assert_eq!(body["error"], code, "{body}");
        assert!(body["detail"].as_str().is_some_and(|detail| !detail.is_empty()), "a detail in {body}");
        assert_eq!(self.header("access-control-allow-origin"), Some("*"), "refusals are readable by browsers");
        body
    }

    #[track_caller]
    pub fn expect_status_and_body(&self, status: u16, body: &str) {
        assert_eq!((self.status, self.text().as_str()), (status, body), "{self:?}");
    }

    pub fn closes_connection(&self) -> bool {
        self.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"))
    }
}

/// Returns whether `date` has the form `Sun, 06 Nov 1994 08:49:37 GMT` (RFC 9110 §5.6.7).
fn is_imf_fixdate(date: &str) -> bool {
    const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
    let form: String = date.chars().skip(3).map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    let month = form.get(5..8).unwrap_or_default();
    DAYS.contains(&date.get(..3).unwrap_or_default())
        && month.bytes().all(|b| b.is_ascii_alphabetic())
        && form.replacen(month, "Nov", 1) == ", 00 Nov 0000 00:00:00 GMT"
}

/// Builds a request. Adds `Host`, and `Content-Length` for a POST or a non-empty body.
pub fn request_bytes(method: &str, target: &str, fields: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
    let mut bytes = format!("{method} {target} HTTP/1.1\r\nHost: relay.internal\r\n").into_bytes();
    for (name, value) in fields {
        bytes.extend(format!("{name}: {value}\r\n").bytes());
    }
    if method == "POST" || !body.is_empty() {
        bytes.extend(format!("Content-Length: {}\r\n", body.len()).bytes());
    }
    bytes.extend(b"\r\n");
    bytes.extend(body);
    bytes
}

/// Percent-encodes everything but unreserved characters.
pub fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// Builds `path?name=value&…`, with the values percent-encoded.
pub fn path_with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let pairs: Vec<String> =
        parameters.iter().map(|(name, value)| format!("{name}={}", percent_encode(value))).collect();
    format!("{path}?{}", pairs.join("&"))
}
