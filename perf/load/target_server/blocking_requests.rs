//! Makes the blocking requests that check the server, prepare a run and read its results.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::str::FromStr;
use std::time::{Duration, Instant};

use super::{PREFLIGHT_TIMEOUT, Target, VERSION_HEADER, percent_encoded, session_path};
use crate::load::arguments::ServerKind;
use crate::load::decode::event_stream::MARKER_SESSION;
use crate::load::decode::http::HeadReader;
use crate::load::failure::Failure;
use crate::load::transport::Transport;

/// Maximum size of the response to a single request. A page of history holds at least two events.
const RESPONSE_BYTES_MAX: u64 = 128 << 20;

impl Target {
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

    pub(crate) fn post_session_events(&self, session: &str, events: &[Vec<u8>]) -> Result<(), Failure> {
        let body = events.join(&b'\n');
        let headers =
            format!("Content-Type: application/x-ndjson\r\nContent-Length: {}\r\nConnection: close\r\n", body.len());
        let request = [self.build_request("POST", &session_path(session), &headers), body].concat();
        self.send_blocking_request("opening a session", &request, "\"rejected\":0,").map(|_| ())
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
}

/// Returns the sum of the samples in `metrics` that start with `name`, if there are any.
pub(crate) fn metric_sum(metrics: &str, name: &str) -> Option<u64> {
    metric_samples(metrics, name).reduce(u64::saturating_add)
}

/// Returns the sum of the samples in `metrics` that start with `name` and may have fractions, if there are any.
pub(crate) fn metric_total(metrics: &str, name: &str) -> Option<f64> {
    metric_samples(metrics, name).reduce(|sum: f64, sample| sum + sample)
}

/// Returns the values of the samples in `metrics` that start with `name`.
pub(crate) fn metric_samples<T: FromStr>(metrics: &str, name: &str) -> impl Iterator<Item = T> {
    let samples = metrics.lines().filter(move |line| line.starts_with(name));
    samples.filter_map(|line| line.rsplit(' ').next()?.parse().ok())
}
