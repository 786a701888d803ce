//! The HTTP state machine of a connection, which decodes requests and bodies. It does no I/O.
//!
//! `core/service_host/input_dispatch.rs` drives it, calls the service and sets the timeouts.
//!
//! ```text
//! Head ──request──▶ Answer ──read body──▶ Body ──complete──▶ Answer ──answer──▶ Head
//!                     └──────answer, content unread──────▶ Discard ──complete──┘
//! ```
//! - No input is read in `Answer`. Responses are therefore in order, and buffered pipelined input is limited to one
//!   read.
//! - `complete_request` succeeds once per request, and only in `Answer`.
//! - An unwanted body is discarded up to [`DISCARD_BYTES_MAX`]. A longer one closes the connection after the response.

use std::time::Duration;

use crate::base::time::Now;
use crate::engine::connection::upload_timer::UploadTimer;
use crate::engine::service::{Group, HttpError, ResponseContext};
use crate::limits::{DISCARD_BYTES_MAX, RECEIVE_BYTES_FREE};
use crate::wire::Decoded;
use crate::wire::deflate::negotiation::CompressionOffer;
use crate::wire::http1::HeadError;
use crate::wire::http1::body::{BodyDecoder, BodyError};
use crate::wire::http1::gzip::{Inflater, has_content_encoding};
use crate::wire::http1::head::{HeadLimits, HeadSearch};
use crate::wire::http1::response::ReplyTo;
use crate::wire::http1::{Framing, RequestHead, Version};

/// A body's largest initial capacity. The buffer grows as bytes arrive, because a client can declare any length for
/// free.
const BODY_INITIAL_CAPACITY_MAX: usize = RECEIVE_BYTES_FREE;

#[derive(Debug, Default)]
pub(in crate::engine) struct Http {
    state: HttpState,
    search: HeadSearch,
}

#[derive(Debug, Default)]
enum HttpState {
    #[default]
    Head,
    /// A complete head is still in the input, to be decoded again.
    Deferred,
    Answer(Exchange),
    Body(IncomingBody),
    Discard {
        decoder: BodyDecoder,
        bytes: usize,
    },
}

/// The request that is being answered.
#[derive(Debug)]
struct Exchange {
    to: ReplyTo,
    /// The framing of a body that the service has not asked for.
    unread: Framing,
    expect_continue: bool,
    /// Whether its body is labelled as gzip.
    gzip: bool,
    /// The compression that the response may use. Empty if compression is off.
    offer: CompressionOffer,
    response_context: Option<ResponseContext>,
    /// The request has been passed to the service.
    passed_on: bool,
    /// An interim response has been sent, to find out whether the client has left.
    is_probed: bool,
    /// The start of the status line has been sent, for the same purpose.
    has_begun_status_line: bool,
    /// The group whose waiting input includes the body.
    body_group: Option<Group>,
    /// When the body was first left unread for lack of memory.
    paused_at: Option<Now>,
    /// When the body was complete, for the publish latency metric.
    read_at: Option<Duration>,
}

#[derive(Debug)]
struct IncomingBody {
    exchange: Exchange,
    decoder: BodyDecoder,
    inflater: Inflater,
    bytes: Vec<u8>,
    bytes_max: usize,
    tag: u32,
    upload: UploadTimer,
    framing: Framing,
}

/// The result of one decoding step.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "boxing the head would allocate for every request")]
pub(in crate::engine) enum HttpStep<'a> {
    /// More input is needed.
    Need,
    /// A request head, which now needs a response.
    Request(RequestHead<'a>),
    /// A complete body. Its request now needs a response.
    Body {
        /// The tag given to [`Http::begin_receiving_body`].
        tag: u32,
        body: Vec<u8>,
    },
    /// The request is invalid. It needs an error response, which closes the connection.
    Invalid(HttpError),
    /// An unwanted body has ended. The next request follows.
    Discarded,
    /// An unwanted body is too long or malformed, so the connection must close.
    Abandon,
}

/// What an HTTP connection waits for, which selects its timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum WaitingFor {
    /// The first byte of a request.
    Request,
    /// The rest of the head.
    Head,
    /// The service's response.
    Answer,
    /// The rest of the body.
    Body,
    /// The end of an unwanted body.
    Discard,
}

impl Http {
    /// Returns the state of a connection whose request the service has deferred.
    pub(in crate::engine) fn for_deferred_request() -> Self {
        Self { state: HttpState::Deferred, search: HeadSearch::default() }
    }

    /// Decodes one step. Returns the bytes consumed; the rest must be passed again.
    pub(in crate::engine) fn decode_next<'a>(&mut self, input: &'a [u8], limits: &HeadLimits) -> (usize, HttpStep<'a>) {
        match &mut self.state {
            HttpState::Head | HttpState::Deferred => self.decode_head(input, limits),
            HttpState::Answer(_) => (0, HttpStep::Need),
            HttpState::Body(_) => self.decode_body(input),
            HttpState::Discard { .. } => self.discard_body(input),
        }
    }

    pub(in crate::engine) const fn accepts_input(&self) -> bool {
        !matches!(self.state, HttpState::Answer(_))
    }

    pub(in crate::engine) const fn has_partial_head(&self) -> bool {
        matches!(self.state, HttpState::Head) && self.search.is_begun()
    }

    pub(in crate::engine) const fn awaited_stage(&self) -> WaitingFor {
        match &self.state {
            HttpState::Head if self.search.is_begun() => WaitingFor::Head,
            HttpState::Head => WaitingFor::Request,
            HttpState::Deferred => WaitingFor::Head,
            HttpState::Answer(_) => WaitingFor::Answer,
            HttpState::Body(_) => WaitingFor::Body,
            HttpState::Discard { .. } => WaitingFor::Discard,
        }
    }

    /// Sets the CORS headers and metric label for the pending response.
    pub(in crate::engine) fn set_response_metadata(&mut self, response_context: ResponseContext) {
        if let HttpState::Answer(exchange) = &mut self.state {
            exchange.response_context = Some(response_context);
        }
    }

    /// Records the compression that the response to the current request may use.
    pub(in crate::engine) fn set_compression_offer(&mut self, offer: CompressionOffer) {
        if let HttpState::Answer(exchange) = &mut self.state {
            exchange.offer = offer;
        }
    }

    /// Returns the compression that the response to the current request may use.
    pub(in crate::engine) fn compression_offer(&self) -> CompressionOffer {
        if let HttpState::Answer(exchange) = &self.state { exchange.offer } else { CompressionOffer::NONE }
    }

    pub(in crate::engine) const fn has_response_metadata(&self) -> bool {
        matches!(&self.state, HttpState::Answer(Exchange { response_context: Some(_), .. }))
    }

    /// Records that the current request is being passed to the service.
    pub(in crate::engine) fn mark_request_dispatched(&mut self) {
        if let HttpState::Answer(exchange) = &mut self.state {
            exchange.passed_on = true;
        }
    }

    /// Returns true once for each unanswered request that may get an interim response.
    pub(in crate::engine) fn try_begin_interim_response(&mut self) -> bool {
        let HttpState::Answer(exchange) = &mut self.state else { return false };
        exchange.to.version == Version::Http11 && !std::mem::replace(&mut exchange.is_probed, true)
    }

    pub(in crate::engine) const fn has_begun_status_line(&self) -> bool {
        matches!(&self.state, HttpState::Answer(Exchange { has_begun_status_line: true, .. }))
    }

    pub(in crate::engine) const fn mark_status_line_begun(&mut self) {
        if let HttpState::Answer(exchange) = &mut self.state {
            exchange.has_begun_status_line = true;
        }
    }

    pub(in crate::engine) const fn set_body_group(&mut self, group: Group) {
        if let HttpState::Answer(exchange) = &mut self.state {
            exchange.body_group = Some(group);
        }
    }

    /// Returns the group that the service has named for the current request's body.
    pub(in crate::engine) const fn body_group(&self) -> Option<Group> {
        match &self.state {
            HttpState::Answer(exchange) | HttpState::Body(IncomingBody { exchange, .. }) => exchange.body_group,
            _ => None,
        }
    }

    /// Returns [`Http::body_group`] if the body is complete and has no response yet.
    pub(in crate::engine) fn waiting_body_group(&self) -> Option<Group> {
        self.body_completed_at().and(self.body_group())
    }

    /// Records that the body that is being received must wait for memory.
    pub(in crate::engine) fn record_body_pause(&mut self, now: Now) {
        if let HttpState::Body(body) = &mut self.state {
            body.exchange.paused_at.get_or_insert(now);
        }
    }

    /// Returns when the current request's complete body first waited for memory.
    pub(in crate::engine) const fn body_paused_at(&self) -> Option<Now> {
        match &self.state {
            HttpState::Answer(exchange) => exchange.paused_at,
            _ => None,
        }
    }

    /// Records when the current request's body was complete.
    pub(in crate::engine) fn record_body_complete(&mut self, now: Duration) {
        if let HttpState::Answer(exchange) = &mut self.state {
            exchange.read_at = Some(now);
        }
    }

    pub(in crate::engine) const fn body_completed_at(&self) -> Option<Duration> {
        match &self.state {
            HttpState::Answer(exchange) => exchange.read_at,
            _ => None,
        }
    }

    pub(in crate::engine) const fn is_request_dispatched(&self) -> bool {
        matches!(&self.state, HttpState::Answer(Exchange { passed_on: true, .. }))
    }

    /// Starts receiving the current request's body into the empty `buffer`, with the timeout `time`. Returns whether
    /// the client waits for `100 Continue`.
    ///
    /// # Errors
    /// The declared length exceeds `bytes_max`.
    pub(in crate::engine) fn begin_receiving_body(
        &mut self,
        tag: u32,
        mut buffer: Vec<u8>,
        bytes_max: usize,
        now: Now,
        time: Duration,
    ) -> Result<bool, HttpError> {
        let HttpState::Answer(exchange) = &mut self.state else { return Ok(false) };
        let unread = exchange.unread;
        if let Framing::Length(length) = unread
            && usize::try_from(length).map_or(true, |length| length > bytes_max)
        {
            return Err(HttpError::BodyTooLarge(bytes_max));
        }

        let HttpState::Answer(mut exchange) = std::mem::take(&mut self.state) else { return Ok(false) };
        exchange.unread = Framing::None;
        let sends_continue = exchange.expect_continue && unread != Framing::None;
        buffer.reserve_exact(initial_body_capacity(unread).min(bytes_max));
        self.state = HttpState::Body(IncomingBody {
            exchange,
            decoder: BodyDecoder::new(unread),
            inflater: Inflater::default(),
            bytes: buffer,
            bytes_max,
            tag,
            upload: UploadTimer::new(now, time),
            framing: unread,
        });
        Ok(sends_continue)
    }

    /// Prepares for an error response that closes the connection. Must not be called while a body is being discarded,
    /// because that request already has its response.
    pub(in crate::engine) fn prepare_error_response(&mut self) {
        self.enter_awaiting_response_state();
        if let HttpState::Answer(exchange) = &mut self.state {
            exchange.to.keep_alive = false;
        }
    }

    /// Completes the current request. Returns how to encode the response, including whether the connection stays open,
    /// or `None` if no request awaits a response.
    #[inline]
    pub(in crate::engine) fn complete_request(&mut self, close: bool) -> Option<(ReplyTo, Option<ResponseContext>)> {
        if !matches!(self.state, HttpState::Answer(_)) {
            return None;
        }
        let HttpState::Answer(exchange) = std::mem::take(&mut self.state) else { return None };
        // A client that expects `100 Continue` may or may not send its body after a final response (RFC 9110 §10.1.1),
        // so the start of the next request is unknown.
        let readable = match exchange.unread {
            Framing::None => true,
            Framing::Length(length) => !exchange.expect_continue && length <= DISCARD_BYTES_MAX as u64,
            Framing::Chunked => !exchange.expect_continue,
        };
        let to = ReplyTo { keep_alive: exchange.to.keep_alive && readable && !close, ..exchange.to };
        if to.keep_alive && exchange.unread != Framing::None {
            self.state = HttpState::Discard { decoder: BodyDecoder::new(exchange.unread), bytes: 0 };
        }
        Some((to, exchange.response_context))
    }

    /// Returns whether the current request has a body that the service has not asked for.
    pub(in crate::engine) fn has_unread_body(&self) -> bool {
        matches!(&self.state, HttpState::Answer(exchange) if exchange.unread != Framing::None)
    }

    /// Returns the memory held for the body being received.
    pub(in crate::engine) fn body_memory_bytes(&self) -> usize {
        match &self.state {
            HttpState::Body(body) => body.bytes.capacity() + body.inflater.decoder_memory_bytes(),
            _ => 0,
        }
    }

    pub(in crate::engine) fn body_bytes(&self) -> usize {
        match &self.state {
            HttpState::Body(body) => body.bytes.len(),
            _ => 0,
        }
    }

    /// Reports the body's progress to its timer.
    pub(in crate::engine) fn record_upload_progress(&mut self, now: Now) {
        if let HttpState::Body(body) = &mut self.state {
            body.upload.record_total_received(body.bytes.len(), now);
        }
    }

    pub(in crate::engine) const fn upload_timer(&self) -> Option<&UploadTimer> {
        match &self.state {
            HttpState::Body(body) => Some(&body.upload),
            _ => None,
        }
    }

    pub(in crate::engine) const fn upload_timer_mut(&mut self) -> Option<&mut UploadTimer> {
        match &mut self.state {
            HttpState::Body(body) => Some(&mut body.upload),
            _ => None,
        }
    }

    pub(in crate::engine) const fn is_receiving_body(&self) -> bool {
        matches!(self.state, HttpState::Body(_))
    }

    /// Returns whether a gzip body is being received. Each call of [`Http::decode_next`] then uses only part of its input.
    pub(in crate::engine) const fn is_inflating(&self) -> bool {
        matches!(&self.state, HttpState::Body(body) if body.exchange.gzip)
    }

    /// Returns whether a body is being received whose `Content-Length` is at most `bytes_max`.
    pub(in crate::engine) const fn is_receiving_short_body(&self, bytes_max: usize) -> bool {
        let HttpState::Body(body) = &self.state else { return false };
        matches!(body.framing, Framing::Length(length) if length <= bytes_max as u64)
    }

    fn enter_awaiting_response_state(&mut self) {
        self.state = HttpState::Answer(match std::mem::take(&mut self.state) {
            HttpState::Answer(exchange) => exchange,
            HttpState::Body(body) => body.exchange,
            HttpState::Head | HttpState::Deferred | HttpState::Discard { .. } => Exchange::for_invalid_request(),
        });
    }

    fn decode_head<'a>(&mut self, input: &'a [u8], limits: &HeadLimits) -> (usize, HttpStep<'a>) {
        if input.is_empty() {
            return (0, HttpStep::Need);
        }
        match self.search.decode(input, limits) {
            Decoded::Need => (0, HttpStep::Need),
            Decoded::Done { value, consumed } => {
                self.state = HttpState::Answer(Exchange::from_head(&value));
                (consumed, HttpStep::Request(value))
            }
            Decoded::Invalid(error) => {
                self.state = HttpState::Answer(Exchange::for_invalid_request());
                (0, HttpStep::Invalid(head_error_to_http_error(error)))
            }
        }
    }

    fn decode_body<'a>(&mut self, input: &'a [u8]) -> (usize, HttpStep<'a>) {
        let HttpState::Body(body) = &mut self.state else { return (0, HttpStep::Need) };
        let decoded = if body.exchange.gzip {
            body.inflater.inflate_next_input(&mut body.decoder, input, body.bytes_max, &mut body.bytes)
        } else {
            body.decoder.decode(input, body.bytes_max, &mut body.bytes)
        };

        match decoded {
            Ok(progress) if !progress.done => (progress.consumed, HttpStep::Need),
            Ok(progress) => {
                let tag = body.tag;
                let content = std::mem::take(&mut body.bytes);
                self.enter_awaiting_response_state();
                (progress.consumed, HttpStep::Body { tag, body: content })
            }
            Err(error) => {
                let error = match error {
                    BodyError::Malformed(rule) => HttpError::Malformed(rule),
                    BodyError::TooLarge => HttpError::BodyTooLarge(body.bytes_max),
                };
                self.prepare_error_response();
                (0, HttpStep::Invalid(error))
            }
        }
    }

    fn discard_body<'a>(&mut self, input: &'a [u8]) -> (usize, HttpStep<'a>) {
        let HttpState::Discard { decoder, bytes } = &mut self.state else { return (0, HttpStep::Need) };
        match decoder.skip(input) {
            Ok(progress) if progress.done => {
                self.state = HttpState::Head;
                (progress.consumed, HttpStep::Discarded)
            }
            Ok(progress) => {
                *bytes += progress.consumed;
                let step = if *bytes > DISCARD_BYTES_MAX { HttpStep::Abandon } else { HttpStep::Need };
                (progress.consumed, step)
            }
            Err(_) => (0, HttpStep::Abandon),
        }
    }
}

impl Exchange {
    fn from_head(head: &RequestHead<'_>) -> Self {
        Self {
            to: ReplyTo { version: head.version, keep_alive: head.keep_alive, head: head.method == "HEAD" },
            unread: head.framing,
            expect_continue: head.expect_continue,
            gzip: !matches!(head.framing, Framing::None | Framing::Length(0))
                && has_content_encoding(head, &["gzip", "x-gzip"]),
            offer: CompressionOffer::NONE,
            response_context: None,
            passed_on: false,
            is_probed: false,
            has_begun_status_line: false,
            body_group: None,
            paused_at: None,
            read_at: None,
        }
    }

    /// Returns the state for a request that could not be parsed. Its response closes the connection.
    const fn for_invalid_request() -> Self {
        Self {
            to: ReplyTo { version: Version::Http11, keep_alive: false, head: false },
            unread: Framing::None,
            expect_continue: false,
            gzip: false,
            offer: CompressionOffer::NONE,
            response_context: None,
            passed_on: false,
            is_probed: false,
            has_begun_status_line: false,
            body_group: None,
            paused_at: None,
            read_at: None,
        }
    }
}

const fn initial_body_capacity(content: Framing) -> usize {
    match content {
        Framing::None => 0,
        Framing::Length(length) if length < BODY_INITIAL_CAPACITY_MAX as u64 => length as usize,
        Framing::Length(_) | Framing::Chunked => BODY_INITIAL_CAPACITY_MAX,
    }
}

fn head_error_to_http_error(error: HeadError) -> HttpError {
    match error {
        HeadError::Malformed(rule) => HttpError::Malformed(rule),
        HeadError::Version => HttpError::Version,
        HeadError::UriTooLong => HttpError::UriTooLong,
        HeadError::HeadTooLarge => HttpError::HeadTooLarge,
        HeadError::TooManyFields => HttpError::TooManyFields,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::ops::metrics::Endpoint;

    const LIMIT: usize = 20;
    const TIME: Duration = Duration::from_secs(30);

    /// Feeds the input in two parts, split at `split`. Reads each POST body and responds to every request.
    fn feed_split_input(input: &[u8], split: usize) -> Vec<String> {
        let mut http = Http::default();
        let limits = HeadLimits::from(&Limits::default());
        let mut log = Vec::new();
        let mut kept: Vec<u8> = Vec::new();

        for piece in [&input[..split], &input[split..]] {
            kept.extend_from_slice(piece);
            loop {
                let bytes = std::mem::take(&mut kept);
                let (used, step) = http.decode_next(&bytes, &limits);
                let mut answer = |http: &mut Http, what: String| {
                    let (to, _) = http.complete_request(false).expect("a request should be waiting for its response");
                    let keep_alive = to.keep_alive;
                    log.push(format!("{what} {keep_alive}"));
                    keep_alive
                };

                let goes_on = match step {
                    HttpStep::Need => {
                        kept = bytes[used..].to_vec();
                        break;
                    }
                    HttpStep::Request(head) if head.method == "POST" => {
                        let method = head.method.to_owned();
                        match http.begin_receiving_body(7, Vec::new(), LIMIT, Now(0), TIME) {
                            Ok(_) => true,
                            Err(error) => {
                                http.prepare_error_response();
                                answer(&mut http, format!("{method} {error:?}"))
                            }
                        }
                    }
                    HttpStep::Request(head) => {
                        let what = format!("{} {}", head.method, head.target);
                        answer(&mut http, what)
                    }
                    HttpStep::Body { tag, body } => {
                        answer(&mut http, format!("{tag} {}", String::from_utf8_lossy(&body)))
                    }
                    HttpStep::Invalid(error) => answer(&mut http, format!("{error:?}")),
                    HttpStep::Discarded => true,
                    HttpStep::Abandon => {
                        log.push("abandon".to_owned());
                        false
                    }
                };

                if !goes_on {
                    return log;
                }
                kept = bytes[used..].to_vec();
            }
        }
        log
    }

    #[track_caller]
    fn assert_decode_steps_at_any_split(input: &str, expected: &[&str]) {
        for split in 0..=input.len() {
            assert_eq!(feed_split_input(input.as_bytes(), split), expected, "split at {split}");
        }
    }

    #[test]
    fn pipelined_requests_are_decoded_one_at_a_time() {
        assert_decode_steps_at_any_split(
            "GET /a HTTP/1.1\r\nHost: x\r\n\r\nPOST /b HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello\
             POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n\
             GET /d HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
            &["GET /a true", "7 hello true", "7 hello true", "GET /d false"],
        );
    }

    #[test]
    fn oversized_body_closes_the_connection() {
        assert_decode_steps_at_any_split(
            "POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 21\r\n\r\n012345678901234567890",
            &["POST BodyTooLarge(20) false"],
        );
        assert_decode_steps_at_any_split(
            "POST /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n14\r\n01234567890123456789\r\n1\r\n0",
            &["BodyTooLarge(20) false"],
        );
    }

    #[test]
    fn invalid_request_closes_the_connection() {
        assert_decode_steps_at_any_split("GET / HTTP/2.0\r\n\r\n", &["Version false"]);
    }

    #[test]
    fn unwanted_body_is_discarded_up_to_a_limit() {
        assert_decode_steps_at_any_split(
            "GET /a HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabcGET /b HTTP/1.1\r\nHost: x\r\n\r\n",
            &["GET /a true", "GET /b true"],
        );
        assert_decode_steps_at_any_split(
            "GET /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nzz\r\n",
            &["GET /a true", "abandon"],
        );
        let endless = format!("GET /a HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", DISCARD_BYTES_MAX + 1);
        assert_decode_steps_at_any_split(&endless, &["GET /a false"]);
    }

    #[test]
    fn response_instead_of_100_continue_closes_the_connection() {
        assert_decode_steps_at_any_split(
            "GET /a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n",
            &["GET /a false"],
        );
    }

    #[test]
    fn each_request_is_answered_once() {
        let mut http = Http::default();
        let limits = HeadLimits::from(&Limits::default());
        assert!(http.complete_request(false).is_none());
        http.decode_next(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", &limits);
        assert!(!http.accepts_input());
        assert!(http.complete_request(false).is_some_and(|(to, _)| to.keep_alive && to.version == Version::Http10));
        assert!(http.complete_request(false).is_none());
    }

    #[test]
    fn only_content_bytes_extend_the_body_timeout() {
        let mut http = Http::default();
        let limits = HeadLimits::from(&Limits::default());
        http.decode_next(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n", &limits);
        assert!(http.upload_timer_mut().is_none());
        http.begin_receiving_body(0, Vec::new(), 90_000, Now(500), TIME).unwrap();
        let mut deadline = |input: &[u8], now| {
            http.decode_next(input, &limits);
            http.record_upload_progress(Now(now));
            http.upload_timer_mut().unwrap().deadline().0
        };
        assert_eq!(deadline(b"4e20\r\n", 20_000), 30_500);
        assert_eq!(deadline(&[b'x'; 20_000], 25_000), 36_000);
        // Chunk framing does not count as progress.
        assert_eq!(deadline(b"\r\n0\r\n", 35_000), 36_000);
    }

    #[test]
    fn response_metadata_is_kept_until_the_response() {
        let mut http = Http::default();
        let limits = HeadLimits::from(&Limits::default());
        http.decode_next(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n", &limits);
        assert!(!http.has_response_metadata() && !http.is_request_dispatched());
        http.set_response_metadata(ResponseContext {
            fields: vec![("vary", "origin".into())],
            endpoint: Endpoint::Events,
        });
        http.mark_request_dispatched();
        http.begin_receiving_body(0, Vec::new(), 9, Now(0), TIME).unwrap();
        http.prepare_error_response();
        assert!(http.has_response_metadata() && http.is_request_dispatched());
        let (to, response_context) = http.complete_request(false).unwrap();
        assert!(
            !to.keep_alive
                && response_context
                    .is_some_and(|response_context| response_context.fields == [("vary", "origin".into())])
        );
        assert!(!http.has_response_metadata());
    }
}
