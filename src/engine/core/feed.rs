//! Feeds input to a connection's protocol state, and passes the decoded requests and messages to the service.
//!
//! Decoding stops when [`Connection::takes_input`] is false. A closing connection's input is discarded, up to a limit.
//!
//! [`Connection::takes_input`]: crate::engine::connection::Connection::takes_input

use crate::engine::connection::Half;
use crate::engine::connection::course::Phase;
use crate::engine::connection::http::{self, HttpStep};
use crate::engine::connection::timers::NEVER;
use crate::engine::connection::websocket::WebSocketStep;
use crate::engine::connections::opening;
use crate::engine::core::hosted::Hosted;
use crate::engine::service::{ConnId, Ending, Flow, HttpFault, LateInput, Message, Service, Verdict};
use crate::ops::metrics::Endpoint;
use crate::wire::deflate::offer::CompressionOffer;
use crate::wire::http1::RequestHead;
use crate::wire::http1::head::HeadLimits;
use crate::wire::http1::response::encode_interim_continue;

/// The result of [`feed`].
pub(super) struct Fed {
    /// The bytes consumed.
    pub(super) used: usize,
    /// The rest cannot be decoded until more input arrives.
    pub(super) partial: bool,
}

/// Consumes as much of `input` as possible.
pub(super) fn feed<S: Service>(hosted: &mut Hosted<S>, id: ConnId, input: &mut [u8]) -> Fed {
    let all = Fed { used: input.len(), partial: false };
    let mut used = 0;
    loop {
        let rest = input.get_mut(used..).unwrap_or_default();
        let Some(mut conn) = hosted.find(id) else { return all };
        if conn.course.phase() == Phase::Over {
            return all;
        }
        if let Some(linger) = conn.course.linger_mut() {
            if !linger.discard(rest.len()) {
                conn.end(Ending::Complete);
            }
            return all;
        }
        if !conn.takes_input() {
            return Fed { used, partial: false };
        }
        // Inflating is costly: the caller checks the time and memory budgets before each step.
        if used > 0 && conn.half.is_inflating() {
            return Fed { used, partial: false };
        }
        let (bytes, needs_more) = match &mut conn.half {
            Half::Http(_) => feed_http(hosted, id, rest),
            Half::WebSocket(_) => feed_websocket(hosted, id, rest),
            Half::EventStream(half) => {
                if !half.discard(rest.len()) {
                    conn.end(Ending::ProtocolError);
                }
                (rest.len(), true)
            }
        };
        used += bytes;
        if needs_more {
            return Fed { used, partial: true };
        }
    }
}

/// Runs one HTTP decoding step. Returns the bytes consumed, and whether more input is needed.
fn feed_http<S: Service>(hosted: &mut Hosted<S>, id: ConnId, input: &[u8]) -> (usize, bool) {
    let limits = &*hosted.context().means.limits;
    let (head_limits, head_until) = (HeadLimits::from(limits), hosted.now().after(limits.head_time));
    let turn_began = hosted.context().means.clock.exactly();
    let Some(mut conn) = hosted.find(id) else { return (input.len(), false) };
    let Half::Http(half) = &mut conn.half else { return (0, false) };
    let had_begun = half.has_partial_head();
    let (used, step) = half.next(input, &head_limits);
    match step {
        HttpStep::Need if half.is_inflating() => return (used, used == input.len()),
        HttpStep::Need => {
            // The head timeout starts at the first byte. A guest keeps the timeout that started when it was accepted.
            if !had_begun && half.has_partial_head() && conn.flags.counted {
                conn.set_deadline(head_until);
            }
            return (used, true);
        }
        HttpStep::Discarded => conn.await_request(),
        HttpStep::Request(head) => {
            if let Some(verdict) = decide_request(hosted, id, &head)
                && apply(hosted, id, verdict, used < input.len()) == Flow::Park
            {
                // A deferred head stays in the input.
                return (0, false);
            }
        }
        HttpStep::Body { tag, body } => {
            half.note_read(turn_began);
            conn.set_deadline(NEVER);
            hosted.call(|service, context| service.on_body(context, id, tag, body));
        }
        HttpStep::Fault(fault) => {
            hosted.explain_proxy_header(id, input);
            hosted.refuse(id, fault);
        }
        HttpStep::Abandon => conn.finish(Ending::ProtocolError),
    }
    (used, false)
}

/// Passes a request to the service, unless it must wait. Returns `None` if the engine has refused the request.
fn decide_request<S: Service>(hosted: &mut Hosted<S>, id: ConnId, head: &RequestHead<'_>) -> Option<Verdict> {
    hosted.context_mut().means.trails.note_request(id, head);
    let terms = hosted.service().terms(Some(head));
    let is_heard = hosted.hears(LateInput::Request(head));
    let compresses = hosted.context().means.extra_limits.compression;
    let mut conn = hosted.find(id)?;
    let is_guest = !conn.flags.counted;
    let Half::Http(half) = &mut conn.half else { return None };
    if compresses {
        half.set_offer(CompressionOffer::of(head));
    }
    let endpoint = terms.endpoint;
    half.set_terms(terms);
    if head.expect_other {
        hosted.refuse(id, HttpFault::Expectation);
        return None;
    }
    if !is_heard {
        let response = hosted.service().temporary_refusal(HttpFault::Draining, head);
        hosted.refuse_with(id, HttpFault::Draining, response);
        return None;
    }
    if is_guest && !hosted.service().answers_guests(head) {
        hosted.context_mut().means.metrics.refused.increment();
        let response = hosted.service().temporary_refusal(HttpFault::Busy, head);
        hosted.refuse_with(id, HttpFault::Busy, response);
        return None;
    }
    let mut conn = hosted.find(id)?;
    let is_first = !std::mem::replace(&mut conn.flags.known, true);
    if let Half::Http(half) = &mut conn.half {
        half.note_heard();
    }
    conn.set_deadline(NEVER);
    if is_first {
        let means = &mut hosted.context_mut().means;
        means.opening.unread -= 1;
        if endpoint == Endpoint::Stream {
            opening::on_stream_request(means, id);
        } else if endpoint == Endpoint::Events && head.method == "POST" && opening::holds_publish(means, id) {
            return Some(Verdict::Defer);
        }
    }
    Some(hosted.call(|service, context| service.on_request(context, id, head)))
}

/// Applies the verdict on a request. Returns [`Flow::Park`] if the request is deferred.
fn apply<S: Service>(hosted: &mut Hosted<S>, id: ConnId, verdict: Verdict, content_has_come: bool) -> Flow {
    let Some(mut conn) = hosted.find(id) else { return Flow::Continue };
    match verdict {
        Verdict::Respond(response) => conn.answer(&response, Ending::Complete),
        Verdict::ReadBody { tag, bytes_max } => read_body(hosted, id, tag, bytes_max, content_has_come),
        Verdict::Later => {}
        Verdict::Defer => {
            if let Half::Http(half) = &mut conn.half {
                **half = http::deferred();
            }
            conn.flags.parked = true;
            return Flow::Park;
        }
        Verdict::Upgrade(upgrade) => conn.upgrade(upgrade),
    }
    Flow::Continue
}

fn read_body<S: Service>(hosted: &mut Hosted<S>, id: ConnId, tag: u32, bytes_max: usize, content_has_come: bool) {
    let (now, body_time) = (hosted.now(), hosted.context().means.limits.body_time);
    let Some(mut conn) = hosted.find(id) else { return };
    let Half::Http(half) = &mut conn.half else { return };
    match half.read_body(tag, bytes_max, now, body_time) {
        Ok(client_waits) => {
            conn.set_deadline(now.after(body_time));
            if client_waits && !content_has_come {
                conn.queue(|_, out| encode_interim_continue(out));
            }
        }
        Err(fault) => hosted.refuse(id, fault),
    }
}

/// Runs one WebSocket decoding step. Returns the bytes consumed, and whether more input is needed.
fn feed_websocket<S: Service>(hosted: &mut Hosted<S>, id: ConnId, input: &mut [u8]) -> (usize, bool) {
    let is_heard = hosted.hears(LateInput::Message(id));
    let means = &hosted.context().means;
    let (is_memory_scarce, input_bytes) = (means.extra_limits.compression && !means.process.has_room(), input.len());
    let Some(mut conn) = hosted.find(id) else { return (input_bytes, false) };
    let queued = conn.queue.bytes();
    let decoded = conn.queue(|conn, out| match &mut conn.half {
        Half::WebSocket(half) => {
            half.set_memory_scarce(is_memory_scarce);
            Some(half.next(input, out))
        }
        Half::Http(_) | Half::EventStream(_) => None,
    });
    let Some((used, step)) = decoded else { return (0, false) };
    let replied = conn.queue.bytes();
    if replied > queued
        && let Half::WebSocket(half) = &mut conn.half
    {
        half.on_replies_queued(replied);
    }
    conn.flags.resumed = false;
    let message = match step {
        WebSocketStep::Need => return (used, used == input_bytes),
        WebSocketStep::Text(text) if is_heard => Message::Text(text),
        WebSocketStep::TooLarge if is_heard => Message::TooLarge,
        WebSocketStep::Text(_) | WebSocketStep::TooLarge | WebSocketStep::Done => return (used, false),
        WebSocketStep::Closed(ending) => {
            conn.finish(ending);
            return (used, false);
        }
    };
    let message_bytes = if let Message::Text(text) = &message { text.len() } else { 0 };
    conn.flags.has_spoken = true;
    let flow = hosted.call(|service, context| service.on_message(context, id, message));
    if flow == Flow::Park
        && let Some(mut conn) = hosted.find(id).filter(|conn| conn.takes_pushes() && !conn.flags.resumed)
    {
        conn.flags.parked = true;
        if let Half::WebSocket(half) = &mut conn.half {
            half.on_parked(message_bytes);
        }
    }
    (used, false)
}
