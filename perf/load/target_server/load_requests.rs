//! Builds the requests of consumers, publishers and devices, for each kind of server.

use super::{Identity, Target, VERSION_HEADER, percent_encoded, session_path};
use crate::load::arguments::{PublishTransport, ServerKind};
use crate::load::decode::Decoder;
use crate::load::decode::event_stream::{MARKER_SESSION, SseDecoder, SseDialect};
use crate::load::decode::nats::NatsDecoder;
use crate::load::decode::websocket::{WebSocketDecoder, push_masked_text_frame};
use crate::load::delivery_check::FollowedSessions;
use crate::load::event::session_workload::publishing_session_name;
use crate::load::failure::Failure;

/// Any 16 bytes will do, since the key only ties the response to the request.
pub(crate) const WEBSOCKET_KEY: &str = "YWVwLWxvYWQtd2Vic29jaw==";
/// The permessage-deflate offer that browsers send.
const DEFLATE_OFFER: &str = "Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n";

/// The parameters of a consumer's request.
#[derive(Debug)]
pub(crate) struct Subscription<'a> {
    pub(crate) websocket: bool,
    pub(crate) identity: &'a Identity,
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
    /// `now`, `start` or `last-N`.
    pub(crate) initial: String,
    /// The last cursor received. Like a browser, an SSE consumer keeps its URL and sends this as `Last-Event-ID`.
    pub(crate) latest: Option<String>,
}

impl Target {
    /// Returns a device's upgrade request and decoder. The decoder sends `first` after the upgrade.
    pub(crate) fn device_handshake(&self, kind: &str, first: String) -> (Vec<u8>, Decoder) {
        let request = self.upgrade_request("/devices/socket", &format!("X-Client-Type: {kind}\r\n"));
        (request, Decoder::WebSocket(WebSocketDecoder::without_subscriptions(WEBSOCKET_KEY, vec![first])))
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
                self.build_request_as(subscription.identity, "GET", &path, &upgrade_headers(offer)),
                Decoder::WebSocket(WebSocketDecoder::new(WEBSOCKET_KEY, greeting, awaited)),
            );
        }

        let path = match self.kind {
            ServerKind::Nchan => "/sub/load".to_owned(),
            ServerKind::Sessions => session_path(subscription.session.unwrap_or_default()),
            ServerKind::Bare if subscription.cursor.is_some() => subscription.sse_request_path(None),
            ServerKind::Bare if subscription.from.is_some() => "/stream?from=all".to_owned(),
            ServerKind::Bare => format!("/stream{}", subscription.query_for_baseline_server()),
            ServerKind::Reference => subscription.sse_request_path(Some(MARKER_SESSION)),
            _ => subscription.sse_request_path(None),
        };

        let offer = if subscription.compress { "Accept-Encoding: gzip\r\n" } else { "" };
        let latest = subscription.cursor.as_ref().and_then(|cursor| cursor.latest.as_ref());
        let resume = latest.map_or(String::new(), |cursor| format!("Last-Event-ID: {cursor}\r\n"));
        let headers = format!("Accept: text/event-stream\r\n{offer}{resume}");
        let request = self.build_request_as(subscription.identity, "GET", &path, &headers);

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
        self.build_request("GET", path, &upgrade_headers(more))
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

/// An event ready to be sent.
#[derive(Debug, Default, Clone)]
pub(crate) struct SerializedEvent {
    pub(crate) session: u32,
    pub(crate) seq: u64,
    pub(crate) text: Vec<u8>,
}

/// The reply to this ping confirms that the relay has read all earlier messages.
pub(crate) const PING: &str = r#"{"type":"ping","t":0}"#;

fn upgrade_headers(more: &str) -> String {
    format!(
        "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: {WEBSOCKET_KEY}\r\n{more}"
    )
}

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
        let cursor = self.cursor.as_ref().map(|cursor| cursor.initial.clone());
        let parameters = [
            ("filter", filter.cloned()),
            ("from", self.positions_json(marker)),
            ("cursor", cursor),
            // A 0.11.0 relay needs `cursor_events` to send cursor notices with data. Later relays ignore it.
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
            Some(cursor) => format!(r#","cursor":"{}""#, cursor.latest.as_deref().unwrap_or(&cursor.initial)),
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

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::load::arguments::{Arguments, CommonArgs};
    use crate::load::event::session_name;

    fn test_target(kind: ServerKind) -> Target {
        let common = CommonArgs { kind, ..Arguments::parse_from(["aep-load", "ingest"]).common };
        Target::new("http://127.0.0.1:1", &common, 0).unwrap()
    }

    fn test_sse_subscription(filters: &[String]) -> Subscription<'_> {
        Subscription {
            websocket: false,
            identity: &Identity::Shared,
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
