//! The server under test: builds the requests for each kind of server, and makes blocking setup and preflight requests.

use std::collections::HashMap;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use aep_relay::internals::{ListenAddress, explain_certificate_error, unix_path};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};

use super::arguments::{CommonArgs, PublishTransport, ServerKind};
use super::decode::Decoder;
use super::decode::event_stream::{MARKER_SESSION, SseDecoder, SseDialect};
use super::decode::http::HeadReader;
use super::decode::nats::NatsDecoder;
use super::decode::websocket::{WebSocketDecoder, push_masked_text_frame};
use super::delivery_check::FollowedSessions;
use super::event::session_workload::publishing_session_name;
use super::failure::Failure;
use super::source_addresses::SourceAddresses;
use super::transport::{TlsClient, Transport};
use super::url::{ServerUrl, split_list};

/// The timeout for blocking connects and reads.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the response to a single request. A page of history holds at least two events.
const RESPONSE_BYTES_MAX: u64 = 128 << 20;
/// Any 16 bytes will do, since the key only ties the response to the request.
pub(crate) const WEBSOCKET_KEY: &str = "YWVwLWxvYWQtd2Vic29jaw==";
/// The permessage-deflate offer that browsers send.
const DEFLATE_OFFER: &str = "Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n";
/// The reference relay rejects a publish request without this header.
const VERSION_HEADER: &str = "AEP-Version: 0.1\r\n";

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

/// The parameters of a consumer's request.
#[derive(Debug)]
pub(crate) struct Subscription<'a> {
    pub(crate) websocket: bool,
    /// `attr-match` filters, one per subscription. SSE uses only the first.
    pub(crate) filters: &'a [String],
    pub(crate) follows: FollowedSessions,
    /// Session names and the positions to resume them from; the session's beginning is 0.
    pub(crate) from: Option<Vec<(String, u64)>>,
    pub(crate) cursor: Option<CursorRequest>,
    /// Whether to offer compression.
    pub(crate) compress: bool,
    /// Whether to ask for `capture=full`, so that the relay delivers recorded events unchanged.
    pub(crate) full_capture: bool,
    pub(crate) run: u32,
    /// The session to read, on the session transport.
    pub(crate) session: Option<&'a str>,
}

/// Where a consumer with a cursor starts.
#[derive(Debug)]
pub(crate) struct CursorRequest {
    /// `now` or `start`.
    pub(crate) initial: &'static str,
    /// The last cursor received. Like a browser, an SSE consumer keeps its URL and sends this as `Last-Event-ID`.
    pub(crate) latest: Option<String>,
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
                let tls = url.is_secure.then(|| TlsClient::new(&url.host, common.tls_ca.as_deref()));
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

    /// Checks that the server is reachable and, if it has a health endpoint, of the expected kind.
    pub(crate) fn check_reachable_and_kind(&self) -> Result<(), Failure> {
        match self.kind {
            ServerKind::Nchan | ServerKind::Nats => {
                self.connect()?;
            }
            ServerKind::Bare => {
                self.get_body_containing("GET /healthz", "/healthz", "\"ok\":true")?;
            }
            ServerKind::Sessions => {
                self.get_body_containing("GET /healthz", "/healthz", "\"ok\":true")?;
                self.pending_delivery_count().map_err(|failure| match failure {
                    Failure::WrongProtocol(_) => {
                        Failure::Usage("the session transport is disabled; start the relay with --sessions".into())
                    }
                    other => other,
                })?;
            }
            ServerKind::Aep | ServerKind::Reference => {
                self.get_body_containing("GET /healthz", "/healthz", "\"ok\":true")?;
                self.fetch_discovery_document()?;
            }
        }
        Ok(())
    }

    /// Returns how long the server takes to answer `GET /healthz` on an open connection, if it has that route.
    pub(crate) fn health_check_time(&self) -> Option<Duration> {
        if matches!(self.kind, ServerKind::Nchan | ServerKind::Nats) {
            return None;
        }
        let mut stream = self.blocking_transport().ok()?;
        stream.handshake().ok()?;
        let began = Instant::now();
        stream.write_all(&self.build_request("GET", "/healthz", "Connection: close\r\n")).ok()?;
        stream.read_exact(&mut [0]).ok().map(|()| began.elapsed())
    }

    /// Returns whether the server answers 413 when a request announces a body of this size. The body is not sent.
    pub(crate) fn refuses_body(&self, bytes: u64) -> bool {
        let headers = format!(
            "{VERSION_HEADER}Content-Type: application/x-ndjson\r\nContent-Length: {bytes}\r\nExpect: 100-continue\r\n"
        );
        let Ok(mut stream) = self.blocking_transport() else { return false };
        let mut status = [0; "HTTP/1.1 413".len()];
        let sent = stream.write_all(&self.build_request("POST", "/events", &headers));
        sent.and_then(|()| stream.read_exact(&mut status)).is_ok() && status.ends_with(b" 413")
    }

    /// Makes the reference relay confirm new SSE subscriptions. Does nothing for other servers.
    ///
    /// The reference sends no bytes on a stream, not even headers, until it has something to deliver. This publishes
    /// an event with `seq` 2 in [`MARKER_SESSION`]. Each stream resumes that session from 0 and so gets a gap notice
    /// immediately, whatever its filter.
    pub(crate) fn publish_marker_for_reference_relay(&self) -> Result<(), Failure> {
        if self.kind != ServerKind::Reference {
            return Ok(());
        }
        let event = serde_json::json!({
            "aep": "0.1", "id": "marker", "type": "run.started", "time": "2026-01-01T00:00:00Z",
            "source": "aep://aep-load", "agent": "aep-load", "session": MARKER_SESSION, "seq": 2,
        })
        .to_string();
        let headers = format!(
            "{VERSION_HEADER}Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n",
            event.len()
        );
        let request = [self.build_request("POST", "/events", &headers), event.into_bytes()].concat();
        self.send_blocking_request("POST /events", &request, "").map(|_| ())
    }

    /// Returns the replay buffer size per session, if the server advertises it.
    pub(crate) fn replay_events_max(&self) -> Result<Option<u64>, Failure> {
        if !self.is_relay() {
            return Ok(None);
        }
        let document: serde_json::Value = serde_json::from_str(&self.fetch_discovery_document()?).unwrap_or_default();
        Ok(document["capabilities"]["replay"]["buffer"].as_u64())
    }

    /// Fails unless the server advertises cursors.
    pub(crate) fn require_cursors(&self) -> Result<(), Failure> {
        let text = if self.is_relay() { self.fetch_discovery_document()? } else { String::new() };
        let document: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        if document["capabilities"]["experimental"]["cursor"].is_null() {
            return Err(Failure::Usage(format!("--cursor: the server at {} does not support cursors", self.authority)));
        }
        Ok(())
    }

    /// Returns the number of events that the relay holds for each session.
    pub(crate) fn buffered_counts_per_session(&self) -> Result<HashMap<String, u64>, Failure> {
        let mut counts = HashMap::new();
        let mut path = "/history".to_owned();
        loop {
            let page = self.get_body_containing("GET /history", &path, "\"sessions\":")?;
            let page: serde_json::Value = serde_json::from_str(&page)
                .map_err(|error| Failure::WrongProtocol(format!("GET /history returned invalid JSON: {error}")))?;
            let entries = page["sessions"].as_array().into_iter().flatten();
            counts.extend(
                entries.filter_map(|entry| Some((entry["session"].as_str()?.into(), entry["events"].as_u64()?))),
            );
            let Some(next) = page["next"].as_str() else { return Ok(counts) };
            path = format!("/history?before={}", percent_encoded(next));
        }
    }

    /// Returns the event stream that replays a session from `cursor`, without live events.
    pub(crate) fn fetch_replay(&self, session: &str, cursor: &str) -> Result<String, Failure> {
        let filter = percent_encoded(&serde_json::json!({ "session": session }).to_string());
        let path = format!("/stream?live=0&filter={filter}&cursor_events=1&cursor={}", percent_encoded(cursor));
        self.get_body_containing("GET /stream", &path, "replay-complete")
    }

    /// Returns how many replays and catch-ups the relays have begun, or `None` if their metrics are not available.
    pub(crate) fn fetch_started_replay_count(&self) -> Option<u64> {
        self.servers().map(|server| metric_sum(&server.fetch_metrics().ok()?, "aep_relay_replays_total")).sum()
    }

    pub(crate) fn fetch_metrics(&self) -> Result<String, Failure> {
        self.get_body_containing("GET /metrics", "/metrics", "aep_relay_")
    }

    /// Returns the relay's number of pending tracked deliveries.
    pub(crate) fn pending_delivery_count(&self) -> Result<u64, Failure> {
        let stats = self.get_body_containing("GET /aep/api/stats", "/aep/api/stats", "\"pending\":")?;
        let stats: serde_json::Value = serde_json::from_str(&stats).unwrap_or_default();
        Ok(stats["pending"].as_u64().unwrap_or_default())
    }

    fn fetch_discovery_document(&self) -> Result<String, Failure> {
        self.get_body_containing("GET /.well-known/aep", "/.well-known/aep", "\"aep\":")
    }

    /// Returns the failure for an error response.
    pub(crate) fn failure_from_response(&self, request: &'static str, status: u16, answer: String) -> Failure {
        match status {
            401 => Failure::Unauthorized { request, with_token: self.token.is_some() },
            _ => Failure::Refused { request, status, answer },
        }
    }

    pub(crate) fn post_session_events(&self, session: &str, events: &[Vec<u8>]) -> Result<(), Failure> {
        let body = events.join(&b'\n');
        let headers =
            format!("Content-Type: application/x-ndjson\r\nContent-Length: {}\r\nConnection: close\r\n", body.len());
        let request = [self.build_request("POST", &session_path(session), &headers), body].concat();
        self.send_blocking_request("opening a session", &request, "\"rejected\":0,").map(|_| ())
    }

    /// Returns this target with a different token.
    pub(crate) fn with_token(self, token: String) -> Self {
        Self { token: Some(token), ..self }
    }

    /// Adds a device to the token's account.
    pub(crate) fn add_device(&self, id: &str, kind: &str) -> Result<(), Failure> {
        let body = format!(r#"{{"id":"{id}","type":"{kind}","name":"aep-load"}}"#);
        let headers =
            format!("Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n", body.len());
        let request = [self.build_request("POST", "/api/devices", &headers), body.into_bytes()].concat();
        self.send_blocking_request("adding a device", &request, id).map(|_| ())
    }

    /// Returns the account's device list as JSON.
    pub(crate) fn fetch_device_list(&self) -> Result<String, Failure> {
        self.get_body_containing("GET /api/devices", "/api/devices", "\"devices\":")
    }

    /// Returns a device's upgrade request and decoder. The decoder sends `first` after the upgrade.
    pub(crate) fn device_handshake(&self, kind: &str, first: String) -> (Vec<u8>, Decoder) {
        let request = self.upgrade_request("/devices/socket", &format!("X-Client-Type: {kind}\r\n"));
        (request, Decoder::WebSocket(WebSocketDecoder::without_subscriptions(WEBSOCKET_KEY, vec![first])))
    }

    /// Sends a GET request and returns the response body, which must contain `expected`.
    fn get_body_containing(&self, request: &'static str, path: &str, expected: &str) -> Result<String, Failure> {
        self.send_blocking_request(request, &self.build_request("GET", path, "Connection: close\r\n"), expected)
    }

    fn blocking_transport(&self) -> Result<Transport<TcpStream>, Failure> {
        let stream = self.connect()?;
        let transport = stream.set_read_timeout(Some(PREFLIGHT_TIMEOUT));
        transport
            .and_then(|()| Transport::new(stream, self.tls.as_ref()))
            .map_err(|error| self.connection_failure(error))
    }

    fn send_blocking_request(&self, request: &'static str, bytes: &[u8], expected: &str) -> Result<String, Failure> {
        let absent = |error| self.connection_failure(error);
        let mut stream = self.blocking_transport()?;
        stream.write_all(bytes).map_err(absent)?;
        let mut answer = Vec::new();
        stream.take(RESPONSE_BYTES_MAX + 1).read_to_end(&mut answer).map_err(absent)?;
        if answer.len() as u64 > RESPONSE_BYTES_MAX {
            let limit = RESPONSE_BYTES_MAX >> 20;
            return Err(Failure::WrongProtocol(format!("the response to {request} exceeds the limit of {limit} MiB")));
        }
        let wrong_protocol =
            || Failure::WrongProtocol(format!("{} sent an unexpected response to {request}", self.authority));
        let (head, mut rest) = HeadReader::default().feed(&answer).ok().flatten().ok_or_else(wrong_protocol)?;
        let mut framing = head.body_decoder().map_err(|_| wrong_protocol())?;
        let mut body = Vec::new();
        while !rest.is_empty() && !framing.is_done() {
            body.extend_from_slice(framing.next_content(&mut rest).map_err(|_| wrong_protocol())?);
        }
        if (200..300).contains(&head.status) {
            head.check_not_intercepted(&body)
                .map_err(|error| Failure::WrongProtocol(format!("{request}: {}", error.0)))?;
        }
        let body = String::from_utf8_lossy(&body);
        match head.status {
            200..=202 if body.contains(expected) => Ok(body.into_owned()),
            200..=202 | 404 => Err(wrong_protocol()),
            status => Err(self.failure_from_response(request, status, body.trim().to_owned())),
        }
    }

    pub(crate) fn build_request(&self, method: &str, path: &str, headers: &str) -> Vec<u8> {
        let token = self.token.as_ref().map_or(String::new(), |token| format!("Authorization: Bearer {token}\r\n"));
        let Self { authority, base_path, .. } = self;
        format!("{method} {base_path}{path} HTTP/1.1\r\nHost: {authority}\r\n{token}{headers}\r\n").into_bytes()
    }

    /// Returns a consumer's initial request and its decoder.
    pub(crate) fn consumer_handshake(&self, subscription: &Subscription<'_>) -> (Vec<u8>, Decoder) {
        if self.kind == ServerKind::Nats {
            return (self.nats_subscribe_commands(subscription), Decoder::Nats(NatsDecoder::default()));
        }

        if subscription.websocket {
            let (greeting, awaited) = if self.is_relay() { subscription.handshake_messages() } else { (Vec::new(), 0) };
            let path = match self.kind {
                ServerKind::Nchan => "/sub/load".to_owned(),
                ServerKind::Bare => format!("/socket{}", subscription.query_for_baseline_server()),
                _ => "/socket".to_owned(),
            };
            let offer = if subscription.compress { DEFLATE_OFFER } else { "" };
            return (
                self.upgrade_request(&path, offer),
                Decoder::WebSocket(WebSocketDecoder::new(WEBSOCKET_KEY, greeting, awaited)),
            );
        }

        let path = match self.kind {
            ServerKind::Nchan => "/sub/load".to_owned(),
            ServerKind::Sessions => session_path(subscription.session.unwrap_or_default()),
            ServerKind::Bare if subscription.from.is_some() => "/stream?from=all".to_owned(),
            ServerKind::Bare => format!("/stream{}", subscription.query_for_baseline_server()),
            ServerKind::Reference => subscription.sse_request_path(Some(MARKER_SESSION)),
            _ => subscription.sse_request_path(None),
        };

        let offer = if subscription.compress { "Accept-Encoding: gzip\r\n" } else { "" };
        let latest = subscription.cursor.as_ref().and_then(|cursor| cursor.latest.as_ref());
        let resume = latest.map_or(String::new(), |cursor| format!("Last-Event-ID: {cursor}\r\n"));
        let request = self.build_request("GET", &path, &format!("Accept: text/event-stream\r\n{offer}{resume}"));

        let dialect = match self.kind {
            ServerKind::Nchan => SseDialect::Any,
            ServerKind::Sessions => SseDialect::Sessions,
            _ if subscription.cursor.is_some() => SseDialect::Cursors,
            _ => SseDialect::Relay,
        };
        (request, Decoder::EventStream(SseDecoder::new(dialect)))
    }

    /// Returns a publisher's handshake and decoder, or `None` for HTTP.
    pub(crate) fn publisher_handshake(
        &self,
        publishing: PublishTransport,
    ) -> Result<Option<(Vec<u8>, Decoder)>, Failure> {
        match (self.kind, publishing) {
            (ServerKind::Nats, _) => {
                Ok(Some((self.nats_connect_command("PING\r\n"), Decoder::Nats(NatsDecoder::default()))))
            }
            (_, PublishTransport::Http) => Ok(None),
            (ServerKind::Aep | ServerKind::Reference, PublishTransport::Ws) => {
                let greeting = vec![hello_message("emitter"), PING.to_owned()];
                let decoder = Decoder::WebSocket(WebSocketDecoder::new(WEBSOCKET_KEY, greeting, 1));
                Ok(Some((self.upgrade_request("/socket", ""), decoder)))
            }
            (ServerKind::Bare, PublishTransport::Ws) => {
                let decoder = Decoder::WebSocket(WebSocketDecoder::new(WEBSOCKET_KEY, vec![PING.to_owned()], 1));
                Ok(Some((self.upgrade_request("/publish", ""), decoder)))
            }
            _ => Err(Failure::Usage(
                "--publish ws requires an AEP relay or a baseline server; use --publish http".into(),
            )),
        }
    }

    /// Appends the requests for a batch of events. Returns the number of responses to expect.
    pub(crate) fn push_batch_requests(
        &self,
        out: &mut Vec<u8>,
        publishing: PublishTransport,
        run: u32,
        events: &[SerializedEvent],
    ) -> usize {
        match (self.kind, publishing) {
            (ServerKind::Nats, _) => {
                for event in events {
                    let command = format!("PUB load.{run:08x}.{} {}\r\n", event.session, event.text.len());
                    out.extend_from_slice(command.as_bytes());
                    out.extend_from_slice(&event.text);
                    out.extend_from_slice(b"\r\n");
                }
                out.extend_from_slice(b"PING\r\n");
                1
            }
            (ServerKind::Nchan, _) => {
                // nchan has no batches, so pipeline one request per event.
                for event in events {
                    self.push_post_head(out, "/pub/load", "application/json", event.text.len());
                    out.extend_from_slice(&event.text);
                }
                events.len()
            }
            (_, PublishTransport::Ws) => {
                for event in events {
                    push_masked_text_frame(out, &event.text);
                }
                push_masked_text_frame(out, PING.as_bytes());
                1
            }
            (ServerKind::Sessions, PublishTransport::Http) => {
                self.push_ndjson_post(
                    out,
                    &session_path(&publishing_session_name(run)),
                    events.iter().map(|event| &event.text[..]),
                );
                1
            }
            (_, PublishTransport::Http) => {
                self.push_ndjson_post(out, "/events", events.iter().map(|event| &event.text[..]));
                1
            }
        }
    }

    /// Appends a request that posts a session's events.
    pub(crate) fn push_session_post<'a>(
        &self,
        out: &mut Vec<u8>,
        session: &str,
        events: impl Iterator<Item = &'a [u8]> + Clone,
    ) {
        self.push_ndjson_post(out, &session_path(session), events);
    }

    fn push_ndjson_post<'a>(&self, out: &mut Vec<u8>, path: &str, events: impl Iterator<Item = &'a [u8]> + Clone) {
        let (count, bytes) = events.clone().fold((0, 0), |(count, bytes), event| (count + 1, bytes + event.len() + 1));
        let kind = if count == 1 { "application/json" } else { "application/x-ndjson" };
        self.push_post_head(out, path, kind, bytes - 1);
        for (index, event) in events.enumerate() {
            if index > 0 {
                out.push(b'\n');
            }
            out.extend_from_slice(event);
        }
    }

    fn push_post_head(&self, out: &mut Vec<u8>, path: &str, kind: &str, bytes: usize) {
        let version = if self.is_relay() { VERSION_HEADER } else { "" };
        let headers = format!("{version}Content-Type: {kind}\r\nContent-Length: {bytes}\r\n");
        out.extend_from_slice(&self.build_request("POST", path, &headers));
    }

    pub(crate) fn upgrade_request(&self, path: &str, more: &str) -> Vec<u8> {
        let headers = format!(
            "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: {WEBSOCKET_KEY}\r\n{more}"
        );
        self.build_request("GET", path, &headers)
    }

    fn nats_connect_command(&self, then: &str) -> Vec<u8> {
        let token = self.token.as_ref().map_or(String::new(), |token| format!(",\"auth_token\":\"{token}\""));
        format!("CONNECT {{\"verbose\":false,\"pedantic\":false{token}}}\r\n{then}").into_bytes()
    }

    fn nats_subscribe_commands(&self, subscription: &Subscription<'_>) -> Vec<u8> {
        let Subscription { follows, run, .. } = *subscription;
        let mut then = String::new();
        if follows.count == follows.of {
            then.push_str(&format!("SUB load.{run:08x}.> 1\r\n"));
        } else {
            for (index, session) in follows.session_numbers().enumerate() {
                then.push_str(&format!("SUB load.{run:08x}.{session} {index}\r\n"));
            }
        }
        then.push_str("PING\r\n");
        self.nats_connect_command(&then)
    }
}

/// Returns the sum of the samples in `metrics` that start with `name`, if there are any.
pub(crate) fn metric_sum(metrics: &str, name: &str) -> Option<u64> {
    metric_samples(metrics, name).reduce(u64::saturating_add)
}

/// Returns the values of the samples in `metrics` that start with `name`.
pub(crate) fn metric_samples<T: FromStr>(metrics: &str, name: &str) -> impl Iterator<Item = T> {
    let samples = metrics.lines().filter(move |line| line.starts_with(name));
    samples.filter_map(|line| line.rsplit(' ').next()?.parse().ok())
}

fn session_path(session: &str) -> String {
    format!("/aep/events?session_id={session}")
}

/// An event ready to be sent.
#[derive(Debug, Default, Clone)]
pub(crate) struct SerializedEvent {
    pub(crate) session: u32,
    pub(crate) seq: u64,
    pub(crate) text: Vec<u8>,
}

/// The reply to this ping confirms that the relay has read all earlier messages.
pub(crate) const PING: &str = r#"{"type":"ping","t":0}"#;

fn hello_message(role: &str) -> String {
    format!(
        r#"{{"type":"hello","versions":["0.1"],"role":"{role}","identity":{{"agent":"aep-load"}},"capabilities":{{}}}}"#
    )
}

impl Subscription<'_> {
    /// Returns the request target for an SSE stream. The stream also resumes the `marker` session, if one is given.
    fn sse_request_path(&self, marker: Option<&str>) -> String {
        let filter = self.filters.first().filter(|filter| *filter != "{}");
        let capture = self.full_capture.then(|| "full".to_owned());
        let cursor = self.cursor.as_ref().map(|cursor| cursor.initial.to_owned());
        let parameters = [
            ("filter", filter.cloned()),
            ("from", self.positions_json(marker)),
            ("cursor", cursor),
            ("cursor_events", self.cursor.is_some().then(|| "1".to_owned())),
            ("capture", capture),
        ];
        let query: Vec<String> = parameters
            .into_iter()
            .filter_map(|(name, value)| value.map(|value| format!("{name}={}", percent_encoded(&value))))
            .collect();
        if query.is_empty() { "/stream".into() } else { format!("/stream?{}", query.join("&")) }
    }

    /// Returns the query that selects the sessions that a baseline server sends. It is empty for all sessions.
    fn query_for_baseline_server(&self) -> String {
        match self.filters.first() {
            Some(filter) if self.follows.count < self.follows.of => format!("?filter={}", percent_encoded(filter)),
            _ => String::new(),
        }
    }

    /// Returns the `hello` and `subscribe` messages, and the number of `subscribed` replies to expect.
    fn handshake_messages(&self) -> (Vec<String>, usize) {
        let from = match &self.cursor {
            Some(cursor) => format!(r#","cursor":"{}""#, cursor.latest.as_deref().unwrap_or(cursor.initial)),
            None => self.positions_json(None).map_or(String::new(), |from| format!(",\"from\":{from}")),
        };
        let capture = if self.full_capture { r#","capture":"full""# } else { "" };
        let subscribe = |(index, filter): (usize, &String)| {
            format!(r#"{{"type":"subscribe","id":"{index}","filter":{filter}{from}{capture}}}"#)
        };
        let greeting = std::iter::once(hello_message("consumer")).chain(self.filters.iter().enumerate().map(subscribe));
        (greeting.collect(), self.filters.len())
    }

    fn positions_json(&self, marker: Option<&str>) -> Option<String> {
        let position = |session: &str, seq: u64| format!(r#"{{"session":"{session}","seq":{seq}}}"#);
        let followed = self.from.iter().flatten().map(|(session, seq)| position(session, *seq));
        let positions: Vec<String> = marker.map(|session| position(session, 0)).into_iter().chain(followed).collect();
        (!positions.is_empty()).then(|| format!("[{}]", positions.join(",")))
    }
}

pub(crate) fn percent_encoded(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::load::arguments::Arguments;
    use crate::load::event::session_name;

    fn test_target(kind: ServerKind) -> Target {
        let common = CommonArgs { kind, ..Arguments::parse_from(["aep-load", "ingest"]).common };
        Target::new("http://127.0.0.1:1", &common, 0).unwrap()
    }

    fn test_sse_subscription(filters: &[String]) -> Subscription<'_> {
        Subscription {
            websocket: false,
            filters,
            follows: FollowedSessions::all(1),
            from: None,
            cursor: None,
            compress: false,
            full_capture: false,
            run: 1,
            session: None,
        }
    }

    #[test]
    fn a_stream_request_includes_the_filter_and_positions() {
        let everything = ["{}".to_owned()];
        assert_eq!(test_sse_subscription(&everything).sse_request_path(None), "/stream");
        let filters = [r#"{"session":"a b"}"#.to_owned()];
        let subscription =
            Subscription { from: Some(vec![(session_name(1, 2), 7)]), ..test_sse_subscription(&filters) };
        assert_eq!(
            subscription.sse_request_path(None),
            "/stream?filter=%7B%22session%22%3A%22a%20b%22%7D\
             &from=%5B%7B%22session%22%3A%22load-00000001-2%22%2C%22seq%22%3A7%7D%5D"
        );
        let (greeting, awaited) = subscription.handshake_messages();
        assert_eq!(awaited, 1);
        for text in greeting {
            serde_json::from_str::<serde_json::Value>(&text).unwrap();
        }
    }

    #[test]
    fn a_batch_is_one_request_or_as_many_as_the_server_needs() {
        let events: Vec<SerializedEvent> =
            (0..2).map(|session| SerializedEvent { session, seq: 1, text: b"{}".to_vec() }).collect();
        let mut out = Vec::new();
        assert_eq!(test_target(ServerKind::Aep).push_batch_requests(&mut out, PublishTransport::Http, 1, &events), 1);
        let text = String::from_utf8(out).unwrap();
        assert!(text.starts_with("POST /events HTTP/1.1\r\nHost: 127.0.0.1:1\r\n"), "{text}");
        assert!(text.ends_with("Content-Type: application/x-ndjson\r\nContent-Length: 5\r\n\r\n{}\n{}"), "{text}");
        let mut out = Vec::new();
        assert_eq!(test_target(ServerKind::Nchan).push_batch_requests(&mut out, PublishTransport::Http, 1, &events), 2);
        let mut out = Vec::new();
        assert_eq!(test_target(ServerKind::Nats).push_batch_requests(&mut out, PublishTransport::Http, 1, &events), 1);
        let first = "PUB load.00000001.0 2\r\n{}\r\n";
        assert!(String::from_utf8(out).unwrap().starts_with(first));
    }
}
