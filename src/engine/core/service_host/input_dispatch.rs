//! Feeds input to a connection's protocol state, and passes the decoded requests and messages to the service.
//!
//! Decoding stops when [`Connection::accepts_input`] is false. A closing connection's input is discarded, up to a limit.

use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::http::{Http, HttpStep};
use crate::engine::connection::timers::NEVER;
use crate::engine::connection::websocket::WebSocketStep;
use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::connections::publish_ordering;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::limit_warnings::ProcessLimit;
use crate::engine::service::{ConnId, Ending, Flow, HttpError, LateInput, Message, Service, Verdict};
use crate::engine::waiting_input::InputSource;
use crate::ops::metrics::Endpoint;
use crate::wire::deflate::negotiation::CompressionOffer;
use crate::wire::http1::RequestHead;
use crate::wire::http1::head::HeadLimits;
use crate::wire::http1::response::encode_interim_continue;

/// The result of [`ServiceHost::consume_input`].
pub(in crate::engine::core) struct FeedProgress {
    /// The bytes consumed.
    pub(in crate::engine::core) used: usize,
    /// The rest cannot be decoded until more input arrives.
    pub(in crate::engine::core) partial: bool,
}

impl<S: Service> ServiceHost<S> {
    /// Consumes as much of `input` as possible.
    pub(in crate::engine::core) fn consume_input(&mut self, id: ConnId, input: &mut [u8]) -> FeedProgress {
        let all = FeedProgress { used: input.len(), partial: false };
        let mut used = 0;
        loop {
            let rest = input.get_mut(used..).unwrap_or_default();
            let Some(mut conn) = self.find_connection(id) else { return all };
            if conn.close_state.phase() == ClosePhase::Over {
                return all;
            }
            if let Some(linger) = conn.close_state.linger_mut() {
                if !linger.count_discarded_input(rest.len()) {
                    conn.close_immediately(Ending::Complete);
                }
                return all;
            }
            if !conn.accepts_input() {
                return FeedProgress { used, partial: false };
            }
            // Inflating is costly: the caller checks the time and memory budgets before each step.
            if used > 0 && conn.protocol.is_inflating() {
                return FeedProgress { used, partial: false };
            }

            let (bytes, needs_more) = match &mut conn.protocol {
                ProtocolState::Http(_) => self.run_http_decode_step(id, rest),
                ProtocolState::WebSocket(_) => self.run_websocket_decode_step(id, rest),
                ProtocolState::EventStream(protocol) => {
                    if !protocol.count_discarded_input(rest.len()) {
                        conn.close_immediately(Ending::ProtocolError);
                    }
                    (rest.len(), true)
                }
            };

            used += bytes;
            if needs_more {
                return FeedProgress { used, partial: true };
            }
        }
    }

    /// Asks the service whether a client is above its rate limit, which selects the source of its messages.
    #[cold]
    pub(in crate::engine::core) fn update_throttled_flag(&mut self, id: ConnId) {
        let is_throttled = self.service().is_throttled(id, self.now());
        if let Some(mut conn) = self.find_connection(id) {
            conn.flags.throttled = is_throttled;
        }
    }

    /// Runs one HTTP decoding step. Returns the bytes consumed, and whether more input is needed.
    fn run_http_decode_step(&mut self, id: ConnId, input: &[u8]) -> (usize, bool) {
        let limits = &*self.context().resources.limits;
        let head_limits = HeadLimits::from(limits);
        let head_until = self.now().after(limits.head_time);
        let iteration_began = self.context().resources.clock.precise_now();
        let Some(mut conn) = self.find_connection(id) else { return (input.len(), false) };
        let ProtocolState::Http(protocol) = &mut conn.protocol else { return (0, false) };

        let had_begun = protocol.has_partial_head();
        let (used, step) = protocol.decode_next(input, &head_limits);
        match step {
            HttpStep::Need if protocol.is_inflating() => return (used, used == input.len()),
            HttpStep::Need => {
                // The head timeout starts at the first byte. An excess connection keeps the timeout that started when
                // it was accepted.
                if !had_begun && protocol.has_partial_head() && conn.flags.counted {
                    conn.set_deadline(head_until);
                }
                return (used, true);
            }
            HttpStep::Discarded => conn.start_next_request_timeout(),
            HttpStep::Request(head) => {
                if let Some(verdict) = self.dispatch_request(id, &head)
                    && self.apply_request_verdict(id, verdict, used < input.len()) == Flow::Park
                {
                    // A deferred head stays in the input.
                    return (0, false);
                }
            }
            HttpStep::Body { tag, body } => {
                protocol.record_body_complete(iteration_began);
                let group = protocol.body_group();
                conn.set_deadline(NEVER);
                if conn.flags.peer_ended {
                    conn.schedule_abandonment_check();
                }

                if let Some(group) = group {
                    self.context_mut().resources.input_charges.on_body(id, group, body.len());
                }
                self.call_service(|service, context| service.on_body(context, id, tag, body));
            }
            HttpStep::Invalid(error) => {
                self.log_unexpected_proxy_header(id, input);
                self.reject_request(id, error);
            }
            HttpStep::Abandon => conn.close_gracefully(Ending::ProtocolError),
        }
        (used, false)
    }

    /// Passes a request to the service, unless it must wait. Returns `None` if the engine has refused the request.
    fn dispatch_request(&mut self, id: ConnId, head: &RequestHead<'_>) -> Option<Verdict> {
        let fields = self.context_mut().resources.spare.take_headers();
        let response_context = self.service().response_context(Some(head), fields);
        let is_passed_on = self.should_pass_to_service(LateInput::Request(head));
        let compresses = self.context().resources.limits.compression;

        let mut conn = self.find_connection(id)?;
        conn.record_request(head);
        let is_excess = !conn.flags.counted;
        let ProtocolState::Http(protocol) = &mut conn.protocol else { return None };
        if compresses {
            protocol.set_compression_offer(CompressionOffer::from_head(head));
        }
        let endpoint = response_context.endpoint;
        protocol.set_response_metadata(response_context);

        if head.expect_other {
            self.reject_request(id, HttpError::Expectation);
            return None;
        }
        if !is_passed_on {
            let response = self.service().temporary_refusal(HttpError::Draining, head);
            self.reject_with_response(id, HttpError::Draining, response);
            return None;
        }
        if is_excess && !self.service().serves_excess_connection(head) {
            self.context_mut().resources.metrics.refused.increment();
            let response = self.service().temporary_refusal(HttpError::Busy, head);
            self.reject_with_response(id, HttpError::Busy, response);
            return None;
        }

        let mut conn = self.find_connection(id)?;
        let is_first = !std::mem::replace(&mut conn.flags.known, true);
        if let ProtocolState::Http(protocol) = &mut conn.protocol {
            protocol.mark_request_dispatched();
        }
        conn.set_deadline(NEVER);

        if is_first {
            let resources = &mut self.context_mut().resources;
            resources.opening.unread -= 1;
            if endpoint == Endpoint::Stream {
                publish_ordering::on_stream_request(resources, id);
            } else if endpoint == Endpoint::Events
                && head.method == "POST"
                && publish_ordering::hold_publish_if_needed(resources, id)
            {
                return Some(Verdict::Defer);
            }
        }

        Some(self.call_service(|service, context| service.on_request(context, id, head)))
    }

    /// Applies the verdict on a request. Returns [`Flow::Park`] if the request is deferred.
    fn apply_request_verdict(&mut self, id: ConnId, verdict: Verdict, body_has_begun: bool) -> Flow {
        let Some(mut conn) = self.find_connection(id) else { return Flow::Continue };
        match verdict {
            Verdict::Respond(response) => conn.respond(&response, Ending::Complete),
            Verdict::ReadBody { tag, bytes_max } => self.read_body(id, tag, bytes_max, body_has_begun),
            Verdict::Later => {}
            Verdict::Defer => {
                if let ProtocolState::Http(protocol) = &mut conn.protocol {
                    **protocol = Http::for_deferred_request();
                }
                conn.flags.parked = true;
                return Flow::Park;
            }
            Verdict::Upgrade(upgrade) => conn.upgrade_to_websocket(upgrade),
        }
        Flow::Continue
    }

    fn read_body(&mut self, id: ConnId, tag: u32, bytes_max: usize, body_has_begun: bool) {
        let now = self.now();
        let process = &self.context().resources.process;
        if let Some(InputSource::Bodies(group)) = self.context().connections.get(id).and_then(Connection::input_source)
            && process.has_too_many_abandoned_requests(group)
        {
            process.limit_warnings.record_limit_hit(ProcessLimit::AbandonedRequests, now);
            return self.reject_at_connection_limit(id);
        }

        let body_time = self.context().resources.limits.body_time;
        let buffer = self.context_mut().resources.spare.take_body();
        let Some(mut conn) = self.find_connection(id) else { return };
        let ProtocolState::Http(protocol) = &mut conn.protocol else { return };
        match protocol.begin_receiving_body(tag, buffer, bytes_max, now, body_time) {
            Ok(client_waits) => {
                conn.set_deadline(now.after(body_time));
                if client_waits && !body_has_begun {
                    conn.queue_ignoring_limit_and_close(|_, out| encode_interim_continue(out));
                }
            }
            Err(error) => self.reject_request(id, error),
        }
    }

    /// Runs one WebSocket decoding step. Returns the bytes consumed, and whether more input is needed.
    fn run_websocket_decode_step(&mut self, id: ConnId, input: &mut [u8]) -> (usize, bool) {
        let is_passed_on = self.should_pass_to_service(LateInput::Message(id));
        let resources = &self.context().resources;
        let is_memory_scarce = resources.limits.compression
            && (!resources.process.has_receive_capacity() || resources.process.waiting_bytes.is_at_limit());
        let input_bytes = input.len();
        let Some(mut conn) = self.find_connection(id) else { return (input_bytes, false) };

        let queued = conn.queue.bytes();
        let decoded = conn.queue_ignoring_limit_and_close(|conn, out| match &mut conn.protocol {
            ProtocolState::WebSocket(protocol) => {
                protocol.set_memory_scarce(is_memory_scarce);
                Some(protocol.decode_next(input, out))
            }
            ProtocolState::Http(_) | ProtocolState::EventStream(_) => None,
        });
        let Some((used, step)) = decoded else { return (0, false) };

        let replied = conn.queue.bytes();
        if replied > queued
            && let ProtocolState::WebSocket(protocol) = &mut conn.protocol
        {
            protocol.on_replies_queued(replied);
        }

        conn.flags.resumed = false;
        let message = match step {
            WebSocketStep::Need => return (used, used == input_bytes),
            WebSocketStep::Text(text) if is_passed_on => Message::Text(text),
            WebSocketStep::TooLarge if is_passed_on => Message::TooLarge,
            WebSocketStep::Text(_) | WebSocketStep::TooLarge | WebSocketStep::Done => return (used, false),
            WebSocketStep::Invalid(error, ending) => {
                if let ProtocolState::WebSocket(protocol) = &conn.protocol {
                    protocol.log_error(*error, conn.name(), &conn.client_report());
                }
                if let Some(ending) = ending {
                    conn.close_gracefully(ending);
                }
                return (used, false);
            }
            WebSocketStep::Closed(ending) => {
                conn.close_gracefully(ending);
                return (used, false);
            }
        };

        let message_bytes = if let Message::Text(text) = &message { text.len() } else { 0 };
        if conn.enforce_anonymous_input_limit(message_bytes) {
            return (used, false);
        }
        conn.flags.has_sent_message = true;
        let flow = self.call_service(|service, context| service.on_message(context, id, message));
        if flow == Flow::Park
            && let Some(mut conn) =
                self.find_connection(id).filter(|conn| conn.accepts_outgoing_messages() && !conn.flags.resumed)
        {
            conn.flags.parked = true;
            let is_throttled = conn.flags.throttled;
            if let Some(group) = conn.backpressure_group() {
                let source =
                    if conn.policy().is_anonymous() { InputSource::Anonymous } else { InputSource::Messages(group) };
                let resources = &mut self.context_mut().resources;
                resources.input_charges.on_websocket_paused(id, source, message_bytes);
                if is_throttled {
                    resources.input_charges.on_websocket_throttled(id, resources.clock.now());
                }
            }
        }
        (used, false)
    }
}
