//! Handles the messages of `/socket` in order: first the hello, then events and requests (protocol §6).
//!
//! A message whose reply depends on other cores (`subscribe`, `roster` or a command) pauses reading until the reply is
//! queued, so that replies keep the order of the messages. A `ping` after events does not (`flow_control.rs`). A large
//! message pauses reading while it is parsed over several event loop iterations. It is handled even if its connection
//! closes meanwhile, unless a write to the history has failed.

use tracing::{debug, warn};

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, ConnName, Flow, Message, Outbox, Post, WebSocketClose};
use crate::limits::CONNECTION_BYTES;
use crate::ops::metrics::{CommandOutcome, RejectionCode};
use crate::protocol::body::BatchFormatError;
use crate::protocol::moment::unix_millis;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::Refusal;
use crate::protocol::transport_binding::Binding;
use crate::wire::json;
use crate::wire::websocket::close::CloseCode;

use crate::relay::Relay;
use crate::relay::cell_access;
use crate::relay::command_access::{WATCH_ONLY, check_command_grant, log_command};
use crate::relay::error::ErrorCode;
use crate::relay::event::Batch;
use crate::relay::event::{EventError, IncrementalParse};
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::frames::{discovery, message, ping};
use crate::relay::ingest::admission::{Admitted, Publisher, Transport, admit};
use crate::relay::mail::{OwnerInput, RelayMail};
use crate::relay::shared::{MemoryAdmission, SUBSCRIPTION_MEMORY_FULL};
use crate::relay::sibling_connections::SiblingTable;
use crate::relay::websocket::flow_control::DeferredMessage;
use crate::relay::websocket::hello::{Hello, HelloError};
use crate::relay::websocket::request::{FrameRequest, RequestContext};
use crate::relay::websocket::reserve::close_as_busy;
use crate::relay::websocket::roster::ListRequest;

pub(in crate::relay) const HELLO_TIMEOUT: HelloError = HelloError {
    code: ErrorCode::HelloRequired,
    detail: "AEP_HELLO_TIME: the WebSocket's first message (hello) did not arrive in time",
};

impl Relay {
    /// Handles a WebSocket message, or queues it if it is large.
    pub(in crate::relay) fn handle_message(
        &mut self,
        out: &mut dyn Post<RelayMail>,
        conn: ConnId,
        message: Message<'_>,
    ) -> Flow {
        let Some(client) = self.clients.get(conn) else { return Flow::Continue };
        let awaits_hello = client.hello.is_none();
        if !client.suspended.is_empty() {
            self.resume_claims(conn);
        }

        let principal = self.principals.get(conn).cloned();
        match message {
            Message::Text(text) if awaits_hello => {
                return self.handle_hello(out.outbox(), conn, &text, principal.as_deref());
            }
            Message::Text(text) if text.len() >= self.shared.budgets.large_bytes => {
                self.clients.pin_to_core(conn);
                self.flow.defer(self.new_deferred_message(conn, text.into_vec()));
                self.clients.set_awaiting_reply(conn);
                return Flow::Park;
            }
            Message::Text(text) => {
                return match ping::compact_ping_number(&text) {
                    Some(t) => self.send_pong(out.outbox(), conn, ping::encode_pong(Some(t))),
                    None => self.handle_text(out, conn, &text, None, principal.as_deref(), false),
                };
            }
            Message::TooLarge => {
                let detail = "AEP_HELLO_BYTES: the WebSocket's first message (hello) is too large; shorten it";
                reject_hello(out.outbox(), conn, HelloError { code: ErrorCode::InvalidHello, detail });
            }
        }
        Flow::Continue
    }

    /// Continues parsing the first deferred message, and handles it once it is complete.
    #[inline(never)]
    pub(in crate::relay) fn parse_deferred_message(&mut self, out: &mut dyn Post<RelayMail>, budget: &mut usize) {
        // `handle_text` reports a parse error to the client.
        let Some(message) = self.flow.scan_deferred_message(budget) else { return };
        let DeferredMessage { conn, text, parse, principal, is_charged } = message;
        self.clients.take_awaiting_reply(conn);
        self.inflow.record_processed_bytes(text.len());
        if self.handle_text(out, conn, &text, Some(parse), principal.as_deref(), is_charged) == Flow::Continue {
            out.outbox().resume(conn);
        }
    }

    /// Handles an event, command or request. `sliced` is the finished scan of a deferred message.
    fn handle_text(
        &mut self,
        out: &mut dyn Post<RelayMail>,
        conn: ConnId,
        text: &[u8],
        sliced: Option<IncrementalParse>,
        principal: Option<&Principal>,
        is_charged: bool,
    ) -> Flow {
        let parsed = match &sliced {
            Some(sliced) => self.parser.finish(text, sliced),
            None => self.parser.parse(text),
        };

        let event = match parsed {
            Ok(event) => event,
            Err(EventError::Undotted) => {
                return match self.handle_request(out, conn, text, principal) {
                    Flow::Park => Flow::Park,
                    Flow::Continue => self.park_if_awaiting_reply(conn),
                };
            }
            Err(error) => {
                let (code, error) = invalid_event_error(&error, text, sliced.is_none());
                self.metrics.rejected.increment(code.into());
                return self.reject_message(out.outbox(), conn, code, error);
            }
        };

        let (name, client_of) = (ConnName(self.core, conn), |conn| out.out().client_report(conn));
        let publisher = Publisher { conn: name, principal, transport: Transport::WebSocket, client_of: &client_of };
        match admit(&self.shared, publisher, &event, self.ingest.event_bytes_max()) {
            Ok(Admitted::Event) => {
                if self.clients.pin_to_core(conn) {
                    let home = event.session().map(|session| self.shared.owners.owner_and_short_key(session));
                    if self.affinity.move_to_owner_core(out.outbox(), conn, home, Some(text)) {
                        return Flow::Park;
                    }
                }

                if let Some(principal) = principal
                    && !is_charged
                    && let Some(at) = principal.usage.force_charge_one_event(text.len(), out.out().now())
                {
                    return self.throttle_event(out.outbox(), conn, text, at);
                }

                // A moved or throttled event is handled again, so logging it any earlier would repeat the line.
                if event.is_dismissal() {
                    let client_of = |conn| out.out().client_report(conn);
                    log_command(&self.shared, name, &client_of, &event, principal, true);
                }

                let claim = self.clients.record_published_event(conn, &event);
                let bytes = event.raw().len();
                self.ingest.push_websocket_event(&self.shared, conn, event, claim, principal);

                // Check the backpressure before `end_claims_over_limit` can send the event.
                self.report_backlog(out.outbox());
                let admits = self.websocket_admission_level(out);
                self.end_claims_over_limit(out, conn);
                if !self.allowances.charge_for_accepted_item(admits, conn, bytes, out.out().now()) {
                    self.flow.park(conn);
                    return Flow::Park;
                }
            }
            Ok(Admitted::Command) => {
                if self.flow.has_pending_replies(conn) {
                    return self.hold_message_until_replies_sent(conn, text);
                }

                self.clients.pin_to_core(conn);
                let mut batch = Batch::default();
                batch.push(event);
                self.handle_command(out.outbox(), conn, batch, principal);
            }
            Err(refusal) => {
                let error = message::encode_event_error(Some(event.id()), refusal.code, &refusal.detail);
                return self.reject_event(out.outbox(), conn, &refusal, error);
            }
        }
        self.park_if_awaiting_reply(conn)
    }

    #[inline]
    fn park_if_awaiting_reply(&self, conn: ConnId) -> Flow {
        match self.clients.get(conn) {
            Some(client) if client.awaiting => Flow::Park,
            _ => Flow::Continue,
        }
    }

    /// Counts an event that was not admitted, and sends `error`. If the event's key is in another cell or is moving,
    /// closes the connection instead, so that the client sends the event again after it reconnects.
    #[cold]
    fn reject_event(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        refusal: &Refusal<ErrorCode>,
        error: Vec<u8>,
    ) -> Flow {
        if refusal.code != ErrorCode::KeyMoving {
            self.metrics.rejected.increment(refusal.code.into());
        }
        if matches!(refusal.code, ErrorCode::WrongCell | ErrorCode::KeyMoving) {
            self.close_for_cell(out, conn, refusal);
            return Flow::Continue;
        }
        self.reject_message(out, conn, refusal.code, error)
    }

    #[inline(never)]
    fn handle_hello(&mut self, out: &mut dyn Outbox, conn: ConnId, text: &[u8], principal: Option<&Principal>) -> Flow {
        if let Some(cell) = &self.shared.cell
            && let Err(refusal) = self.cells.check_routed_key(cell, conn, principal)
        {
            self.close_for_cell(out, conn, &refusal);
            return Flow::Continue;
        }

        let name = principal.map(|principal| &*principal.name);
        let now_ms = unix_millis(out.time_of_day());
        let is_anonymous = principal.is_some_and(Principal::is_anonymous);
        let admitted =
            |hello: Hello| if is_anonymous { Hello::anonymous() } else { hello.with_client_tag(name, now_ms) };
        match Hello::parse(text).map(admitted) {
            Ok(hello) => {
                let home = self.affinity.home_core_for_reconnect(&self.shared, &hello);
                if self.affinity.move_to_owner_core(out, conn, home, Some(text)) {
                    return Flow::Park;
                }
                self.accept_hello(out, conn, hello, principal);
            }
            Err(error) => reject_hello(out, conn, error),
        }
        Flow::Continue
    }

    fn accept_hello(&mut self, out: &mut dyn Outbox, conn: ConnId, hello: Hello, principal: Option<&Principal>) {
        out.disarm(conn);
        if out.is_above_limit(conn)
            && !self.reserve.admit_hello(out, &self.shared, &mut self.clients, conn, &hello, principal)
        {
            return close_as_busy(out, &self.metrics, conn);
        }
        let bytes = hello.footprint();
        // The client cannot shorten its entry in the sibling table, so that does not make its hello a large one.
        let sibling_bytes = hello.client_tag().map_or(0, |_| SiblingTable::CLIENT_BYTES);
        let is_anonymous = principal.is_some_and(Principal::is_anonymous);
        let admission = MemoryAdmission { is_anonymous, may_use_headroom: false };
        if bytes - sibling_bytes > CONNECTION_BYTES
            && self.shared.should_reject_memory_reservation(admission, bytes, out.now())
        {
            return reject_hello(
                out,
                conn,
                HelloError { code: ErrorCode::LimitExceeded, detail: SUBSCRIPTION_MEMORY_FULL },
            );
        }
        out.tolerate_silence(conn, hello.role.is_emitter());
        self.clients.set_hello(conn, hello);
        self.fanout.add_consumer(conn, Binding::WebSocket);
        let hello = discovery::hello_json(&self.shared.instance, self.store().advertisement(&self.shared.limits));
        self.fanout.push_frame(out, conn, &message::encode_hello(&hello));
        self.on_client_connected(out, conn);
    }

    #[inline(never)]
    fn handle_command(&mut self, out: &mut dyn Outbox, conn: ConnId, batch: Batch, principal: Option<&Principal>) {
        let event = batch.event(0);
        let refusal = check_command_grant(&event, principal).err();
        let allowed = refusal.is_none();
        let client_of = |conn| out.client_report(conn);
        log_command(&self.shared, ConnName(out.core(), conn), &client_of, &event, principal, allowed);
        if !self.shared.control || !allowed {
            self.metrics.commands.increment(CommandOutcome::Unauthorized);
            let detail = refusal.as_deref().unwrap_or(WATCH_ONLY);
            let error = message::encode_event_error(Some(event.id()), ErrorCode::Unauthorized, detail);
            // No reply is pending before a command, so this one cannot fill the window.
            let _continues = self.reject_message(out, conn, ErrorCode::Unauthorized, error);
            return;
        }
        self.reserve.extend_timeout(out, conn);
        self.clients.set_awaiting_reply(conn);
        self.commands.queue(&self.shared, conn, batch);
    }

    /// Ends the claims above a limit. The withdrawals follow the events that displaced the claims, and precede any
    /// event that claims the same session again.
    fn end_claims_over_limit(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) {
        let Some(mut session) = self.clients.pop_excess_claim(conn) else { return };
        self.flush_websocket_events(out);
        loop {
            let sessions = vec![Box::from(&*session)];
            let owner = self.shared.owners.owner_of(session.as_bytes());
            self.sent.push_back((owner, RelayMail::Owner(OwnerInput::Unclaim { conn, sessions })));
            let Some(next) = self.clients.pop_excess_claim(conn) else { return };
            session = next;
        }
    }

    /// Handles a frame that is not an event. Returns [`Flow::Park`] if the connection moves to another core first, or
    /// waits for its pending replies or for its subscriptions to end.
    #[inline(never)]
    fn handle_request(
        &mut self,
        out: &mut dyn Post<RelayMail>,
        conn: ConnId,
        text: &[u8],
        principal: Option<&Principal>,
    ) -> Flow {
        let Some(client) = self.clients.get(conn) else { return Flow::Continue };
        let consumers = self.fanout.consumers();
        let now = out.out().now();
        let may_command =
            principal.is_none_or(|principal| !ActivityGrants::for_principal(principal).command.is_empty());
        let roster_grants =
            || principal.map(|principal| ActivityGrants::for_principal(principal).grants_for_roster_visibility());

        match (RequestContext { shared: &self.shared, consumers, client, conn, now, principal, may_command })
            .parse_request(text)
        {
            FrameRequest::Nothing => {}
            FrameRequest::Refused(code, error) => return self.reject_message(out.outbox(), conn, code, error),
            FrameRequest::Pong(pong) => return self.send_pong(out.outbox(), conn, pong),
            FrameRequest::Roster(id) if principal.is_some_and(Principal::is_anonymous) => {
                let error = message::encode_error(&id, ErrorCode::Unauthorized, "the roster requires a token");
                return self.reject_message(out.outbox(), conn, ErrorCode::Unauthorized, error);
            }
            _ if self.flow.has_pending_replies(conn) => return self.hold_message_until_replies_sent(conn, text),
            request if self.reserve.is_watching(conn, &request) => close_as_busy(out.outbox(), &self.metrics, conn),
            FrameRequest::Subscribe { spec, prefix_key } => {
                let keys = Vec::from_iter(prefix_key.as_deref());
                if let Some(cell) = &self.shared.cell
                    && let Err(refusal) = cell_access::check_read(cell, keys, &spec.filter, &spec.from, principal)
                {
                    self.close_for_cell(out.outbox(), conn, &refusal);
                    return Flow::Continue;
                }

                if self.clients.pin_to_core(conn)
                    && self.affinity.move_subscriber(out.outbox(), &self.shared, &self.clients, conn, &spec, Some(text))
                {
                    return Flow::Park;
                }

                self.affinity.count_subscriber_on_this_core(conn);
                self.flush_websocket_events(out);
                self.clients.set_awaiting_reply(conn);
                self.subscribe(out.outbox(), conn, spec);
            }
            FrameRequest::Unsubscribe(subs, answer) => {
                return self.fanout.unsubscribe(out.outbox(), &mut self.sent, conn, subs, answer);
            }
            FrameRequest::Roster(id) if self.store().tracks_claims() => {
                self.flush_websocket_events(out);
                self.clients.set_awaiting_reply(conn);
                self.request_cluster_roster(conn, id, roster_grants());
            }
            FrameRequest::Roster(id) => {
                self.clients.set_awaiting_reply(conn);
                self.lists.queue_request(conn, ListRequest::Roster(id), roster_grants());
            }
        }
        Flow::Continue
    }

    /// Answers a ping. A pong after events confirms that they are buffered and that the resulting evictions are done.
    fn send_pong(&mut self, out: &mut dyn Outbox, conn: ConnId, pong: Vec<u8>) -> Flow {
        if self.clients.take_unconfirmed_events_flag(conn) {
            self.reply_after_events_are_buffered(out, conn, pong)
        } else {
            self.reply_in_order(out, conn, pong)
        }
    }

    /// Sends a reply now, or after the connection's pending replies.
    fn reply_in_order(&mut self, out: &mut dyn Outbox, conn: ConnId, frame: Vec<u8>) -> Flow {
        if self.flow.has_pending_replies(conn) {
            return self.reply_after_events_are_buffered(out, conn, frame);
        }
        self.fanout.push_frame(out, conn, &frame);
        Flow::Continue
    }

    /// Sends a reply once the events received so far are buffered, and their evictions are done.
    fn reply_after_events_are_buffered(&mut self, out: &mut dyn Outbox, conn: ConnId, frame: Vec<u8>) -> Flow {
        let flow = self.flow.add_pending_reply(out, &self.shared, conn, &frame);
        self.clients.on_reply_begun();
        self.ingest.reply_after_websocket_events(conn, frame);
        flow
    }

    #[cold]
    fn reject_message(&mut self, out: &mut dyn Outbox, conn: ConnId, code: ErrorCode, error: Vec<u8>) -> Flow {
        debug!(
            conn = %ConnName(out.core(), conn),
            code = code.as_str(),
            client = out.client_report(conn).address_for_log(),
            principal = out.client_report(conn).principal.as_deref(),
            "WebSocket message refused"
        );
        self.reply_in_order(out, conn, error)
    }

    fn new_deferred_message(&self, conn: ConnId, text: Vec<u8>) -> DeferredMessage {
        let principal = self.principals.get(conn).cloned();
        DeferredMessage { conn, text, parse: IncrementalParse::default(), principal, is_charged: false }
    }

    /// Holds back a message, and its connection, until the pending replies have been sent.
    #[cold]
    fn hold_message_until_replies_sent(&mut self, conn: ConnId, text: &[u8]) -> Flow {
        self.flow.hold_message_until_replies_sent(self.new_deferred_message(conn, text.to_vec()));
        Flow::Park
    }

    /// Holds back a permitted event, and its connection, until the principal's rate allows the event.
    #[cold]
    fn throttle_event(&mut self, out: &mut dyn Outbox, conn: ConnId, text: &[u8], until: Deadline) -> Flow {
        if self.clients.get(conn).is_some() {
            self.flow.throttle(self.new_deferred_message(conn, text.to_vec()));
            out.arm(conn, until);
            out.count_message_as_throttled(conn);
        } else {
            self.report_dropped_throttled_event(out, conn);
        }
        Flow::Park
    }

    /// Counts and logs a throttled event whose connection has ended. Publishing it would let a client exceed its rate
    /// by reconnecting, and keeping it would take memory that no connection accounts for.
    #[cold]
    pub(in crate::relay) fn report_dropped_throttled_event(&self, out: &dyn Outbox, conn: ConnId) {
        self.metrics.rejected.increment(RejectionCode::RateLimited);
        let client = out.client_report(conn);
        let conn = ConnName(self.core, conn);
        warn!(
            %conn,
            client = client.address_for_log(),
            principal = client.principal.as_deref(),
            "event not published: the publisher disconnected while being rate-limited by \
             AEP_PRINCIPAL_RATE or AEP_PRINCIPAL_BYTE_RATE"
        );
    }
}

/// Sends the error for an invalid or missing hello, and closes the connection (§6.1).
pub(in crate::relay) fn reject_hello(out: &mut dyn Outbox, conn: ConnId, error: HelloError) {
    let HelloError { code, detail } = error;
    let error = match code {
        ErrorCode::VersionUnsupported => message::encode_version_unsupported(detail),
        _ => message::encode_error("", code, detail),
    };
    out.push_always(conn, &error, 0);
    out.close_websocket(conn, WebSocketClose { code: CloseCode::POLICY_VIOLATION.value(), reason: code.as_str() });
}

/// Returns the code and the `error` frame for a message that is not a valid event.
#[cold]
fn invalid_event_error(error: &EventError, text: &[u8], is_small: bool) -> (ErrorCode, Vec<u8>) {
    let (id, code) = match error {
        EventError::Json(_) | EventError::NotAnObject => (None, ErrorCode::InvalidJson),
        EventError::Undotted => (None, ErrorCode::InvalidEvent),
        EventError::Invalid { id, .. } => (id.as_deref(), ErrorCode::InvalidEvent),
    };
    let detail = match BatchFormatError::detect_in_event(text, error.json_error()) {
        Some(_) => format!("{error}; send exactly one event per WebSocket message"),
        None => error.to_string(),
    };
    // An id that is itself invalid is repeated as it was sent.
    let error = match (id.is_none() && is_small).then(|| json::scan(text)) {
        Some(Ok(event)) => message::encode_error_with_id("cause", &message::request_id(event.root), code, &detail),
        _ => message::encode_event_error(id, code, &detail),
    };
    (code, error)
}
