//! Makes a client command's authenticated requests to a relay.

use std::io::Read;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use ureq::http::{HeaderValue, Response};
use ureq::{Body, BodyReader};

use super::connection::DEFAULT_TIMEOUT;
use super::error::{LinkError, RejectionKind, RelayRejection};
use super::http_client::{HttpClient, HttpSendError, IDLE_MAX, RelayRequest};
use super::installation::read_token;
use super::relay_access::RelayAccess;
use super::relay_response::{
    describe_foreign_success, is_challenge_or_page, is_event_stream, is_firewall_challenge, is_relay_success,
};
use super::socket::{CONSUMER_HELLO, RelaySocket};
use super::sse_reader::{MESSAGE_BYTES_MAX, SseReader};
use crate::ops::auth::Token;
use crate::ops::https_client_tls;

/// The read timeout of an SSE stream. A relay sends a heartbeat at least every 25 seconds.
pub(crate) const FEED_READ_TIMEOUT: Duration = Duration::from_secs(35);

/// Maximum bytes that are read of an error response.
const REFUSAL_BYTES_MAX: u64 = 64 << 10;
/// The longest URL that the `http` crate accepts.
const URL_BYTES_MAX: usize = 65_534;

#[derive(Debug)]
pub(crate) struct RelayLink {
    http: HttpClient,
    /// The `Authorization` header, if there is a token.
    authorization: Mutex<Option<String>>,
    /// The file to read again when the relay refuses the token.
    token_file: Option<PathBuf>,
    /// The trusted CAs; empty without TLS.
    roots: Vec<CertificateDer<'static>>,
    /// How far the `Date` of the latest response was ahead of this machine's clock.
    clock_lead: Mutex<Duration>,
    /// The latest `aep-cell` header.
    cell: Mutex<Option<String>>,
}

impl RelayLink {
    pub(crate) fn new(access: RelayAccess) -> Self {
        Self::with_idle_max(access, IDLE_MAX)
    }

    /// Creates a link that reuses a connection unless it has been idle for `idle_max`.
    pub(crate) fn with_idle_max(access: RelayAccess, idle_max: Duration) -> Self {
        let roots = access.load_roots();
        let http =
            HttpClient::with_idle_max(access.url, https_client_tls::tls_config_with_roots(&roots), None, idle_max);
        let authorization = Mutex::new(access.token.as_ref().map(Token::authorization));
        let (clock_lead, cell) = Default::default();
        Self { http, authorization, token_file: access.token_file, roots, clock_lead, cell }
    }

    /// Returns a link to the same relay that sends no token.
    pub(crate) fn without_token(&self) -> Self {
        Self::new(RelayAccess { ca: Some(self.roots.clone()), ..RelayAccess::new(self.http.url(), None) })
    }

    /// Returns a copy of this link that shares no connections with it.
    pub(super) fn with_separate_connections(&self) -> Self {
        let authorization = Mutex::new(self.lock_authorization_header().clone());
        Self { authorization, token_file: self.token_file.clone(), ..self.without_token() }
    }

    /// Returns whether this link sends a token.
    pub(crate) fn has_token(&self) -> bool {
        self.lock_authorization_header().is_some()
    }

    /// Returns how far the relay's clock is at least ahead of this machine's. It is zero before the first response.
    pub(crate) fn clock_lead(&self) -> Duration {
        *self.clock_lead.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_clock_lead(&self, response: &Response<Body>) {
        let date = response.headers().get("date").and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let lead = date.and_then(|date| date.duration_since(SystemTime::now()).ok());

        *self.clock_lead.lock().unwrap_or_else(PoisonError::into_inner) = lead.unwrap_or_default();
    }

    /// Returns the cell that has responded to the latest read of events, if the relay has a map of cells.
    pub(crate) fn cell(&self) -> Option<String> {
        self.cell.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn record_cell(&self, header: Option<&HeaderValue>) {
        if let Some(cell) = header.and_then(|cell| cell.to_str().ok()) {
            *self.cell.lock().unwrap_or_else(PoisonError::into_inner) = Some(cell.to_owned());
        }
    }

    fn lock_authorization_header(&self) -> MutexGuard<'_, Option<String>> {
        self.authorization.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a request. After a 401, repeats it once if the token file now holds a different token.
    fn request_with_token_retry<T>(
        &self,
        request: impl Fn(Option<&str>) -> Result<T, LinkError>,
    ) -> Result<T, LinkError> {
        let sent = self.lock_authorization_header().clone();
        let result = request(sent.as_deref());
        if !matches!(&result, Err(LinkError::Refused(refusal)) if refusal.status == 401) {
            return result;
        }
        let Some(renewed) = self.read_token_file().filter(|renewed| Some(renewed) != sent.as_ref()) else {
            return result;
        };
        *self.lock_authorization_header() = Some(renewed.clone());
        request(Some(&renewed))
    }

    fn read_token_file(&self) -> Option<String> {
        read_token(self.token_file.as_ref()?).as_ref().map(Token::authorization)
    }

    /// Sends a `GET` and returns the response body.
    pub(crate) fn get(&self, target: &str) -> Result<String, LinkError> {
        self.fetch(RelayRequest::new("GET", target))
    }

    /// Sends a `GET` like [`Self::get`], but fails only if the relay is silent for `read_timeout`.
    pub(crate) fn get_with_timeout(&self, target: &str, read_timeout: Duration) -> Result<String, LinkError> {
        self.fetch(RelayRequest { read_timeout, ..RelayRequest::new("GET", target) })
    }

    /// Publishes one event or an NDJSON batch. `kind` is the media type.
    pub(crate) fn publish(&self, events: &[u8], kind: &str) -> Result<String, LinkError> {
        self.post("/events", events, kind)
    }

    /// Publishes like [`Self::publish`], but fails if the relay is silent for `read_timeout`.
    pub(crate) fn publish_with_timeout(
        &self,
        events: &[u8],
        kind: &str,
        read_timeout: Duration,
    ) -> Result<String, LinkError> {
        let body = Some((kind, events));
        self.fetch(RelayRequest { body, read_timeout, ..RelayRequest::new("POST", "/events") })
    }

    /// Sends a `POST` with the media type `kind` and returns the response body.
    pub(crate) fn post(&self, target: &str, body: &[u8], kind: &str) -> Result<String, LinkError> {
        let body = Some((kind, body));
        let read_timeout = DEFAULT_TIMEOUT * 6;
        self.fetch(RelayRequest { body, read_timeout, ..RelayRequest::new("POST", target) })
    }

    /// Sends a `DELETE` and returns the response body.
    pub(crate) fn delete(&self, target: &str) -> Result<String, LinkError> {
        self.fetch(RelayRequest { read_timeout: DEFAULT_TIMEOUT * 6, ..RelayRequest::new("DELETE", target) })
    }

    /// Opens an SSE stream.
    pub(crate) fn open_stream(
        &self,
        target: &str,
        read_timeout: Duration,
    ) -> Result<SseReader<BodyReader<'static>>, LinkError> {
        let request = RelayRequest { read_timeout, ..RelayRequest::new("GET", target) };
        let response = self.send(request)?;

        if !is_event_stream(&response) {
            // The body stays unread, because it may never end.
            return Err(LinkError::Failed(describe_foreign_success(self.http.url(), &request, &response, None)));
        }
        Ok(SseReader::new(response.into_body().into_reader()))
    }

    /// Opens a WebSocket as a consumer.
    pub(crate) fn open_websocket(&self) -> Result<RelaySocket, LinkError> {
        self.open_websocket_with_hello(CONSUMER_HELLO)
    }

    /// Opens a WebSocket with the given `hello` frame.
    pub(crate) fn open_websocket_with_hello(&self, hello: &str) -> Result<RelaySocket, LinkError> {
        self.request_with_token_retry(|authorization| {
            RelaySocket::connect(self.http.url(), &self.roots, authorization, hello)
                .inspect(|socket| self.record_cell(socket.cell()))
        })
    }

    /// Sends a request. Any status other than 2xx is an error, except that of a firewall's challenge.
    fn send(&self, request: RelayRequest<'_>) -> Result<Response<Body>, LinkError> {
        self.request_with_token_retry(|authorization| self.send_with_authorization(request, authorization))
    }

    fn send_with_authorization(
        &self,
        request: RelayRequest<'_>,
        authorization: Option<&str>,
    ) -> Result<Response<Body>, LinkError> {
        let mut response = self.http.send(request, authorization).map_err(|error| match error {
            HttpSendError::Invalid(_) if self.http.url().join(request.target).len() > URL_BYTES_MAX => {
                LinkError::too_large(format!("the request's URL is above the limit of {URL_BYTES_MAX} bytes"))
            }
            HttpSendError::Invalid(error) => LinkError::Failed(error.to_string()),
            HttpSendError::Transport(error) => self.unreachable_error(&error),
        })?;
        self.record_clock_lead(&response);
        self.record_cell(response.headers().get("aep-cell"));

        if response.status().is_success() || is_firewall_challenge(response.headers()) {
            return Ok(response);
        }
        let field = response.headers().get("retry-after").and_then(|value| value.to_str().ok()?.trim().parse().ok());
        let mut text = Vec::new();
        // After a read error, report the part that arrived.
        let _incomplete = response.body_mut().as_reader().take(REFUSAL_BYTES_MAX).read_to_end(&mut text);
        let refusal = RelayRejection::from_response(&response, &text);
        Err(LinkError::Refused(RelayRejection { retry_after: field.map(Duration::from_secs), ..refusal }))
    }

    /// Sends a request, and returns the body of the relay's own 2xx response.
    fn fetch(&self, request: RelayRequest<'_>) -> Result<String, LinkError> {
        let mut response = self.send(request)?;
        let status = response.status().as_u16();

        let bytes = response.body_mut().with_config().limit(MESSAGE_BYTES_MAX as u64).read_to_vec();
        let body = String::from_utf8(bytes.map_err(|error| self.unreachable_error(&error))?)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned());
        if is_relay_success(&request, status, &body) && !is_challenge_or_page(response.headers(), &body) {
            return Ok(body);
        }

        let detail = describe_foreign_success(self.http.url(), &request, &response, Some(&body));
        let kind = RejectionKind::ForeignSuccess;
        Err(match request.method {
            "GET" => LinkError::Refused(RelayRejection { status, detail, kind, ..RelayRejection::default() }),
            _ => LinkError::Failed(detail),
        })
    }

    fn unreachable_error(&self, error: &ureq::Error) -> LinkError {
        match error {
            ureq::Error::Io(error) => LinkError::from_io(self.http.url(), error),
            ureq::Error::BodyExceedsLimit(_) => LinkError::received_too_much(),
            ureq::Error::Timeout(_) => LinkError::timed_out(self.http.url(), error),
            error => LinkError::unreachable(self.http.url(), error),
        }
    }
}
