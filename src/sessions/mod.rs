//! The session transport: publish and subscribe with acknowledgements (`docs/reference/protocol-sessions.md`).
//!
//! Clients post events into sessions and subscribe to them by pattern. An event that matches a tracked subscription
//! stays on disk until it is acknowledged. An unacknowledged event is retried with backoff, and becomes a dead letter
//! if every attempt fails.
//!
//! Each core runs three components, which communicate only through the messages defined in [`mail`]. [`post_intake`] parses
//! request bodies, [`owner`] holds the sessions whose names hash to this core, and [`streams`] writes to this core's
//! event streams.
//!
//! [`Sessions`] implements [`Protocol`] and runs each component once per event loop iteration. The module is a state
//! machine that uses no sockets, clocks or files. `docs/contributing/architecture.md#the-session-transport` follows an
//! event through the components. Section numbers such as "protocol §2" refer to `docs/reference/protocol-sessions.md`.

pub(crate) mod admin;
mod core_output;
pub(crate) mod delivery_mode;
pub(crate) mod endpoints;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod filter;
pub(crate) mod mail;
mod output_window;
pub(crate) mod owner;
pub(crate) mod pending;
pub(crate) mod post_intake;
pub(crate) mod recovery;
pub(crate) mod relay_events;
pub(crate) mod shared;
#[cfg(test)]
mod simulation;
pub(crate) mod streams;
mod waiting_events;

use std::sync::{Arc, LazyLock};

use tracing::warn;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, ClientIdentity, ConnId, CoreId, Ending, Group, Mail, Outbox, Post, Response, UnprocessedBytes, Verdict,
    Work,
};
use crate::limits::Limits;
use crate::protocol::body::BodyKind;
use crate::protocol::inbound_queue::{InboundQueue, IterationLimits};
use crate::protocol::leased_protocol::{LEASE_LOST, Leasable, LeasedRoutes};
use crate::protocol::moment::Moment;
use crate::protocol::principal::{Principal, TokenLapse};
use crate::protocol::routes::Path;
use crate::protocol::shares::SESSIONS;
use crate::protocol::{AccessRefusal, Protocol, Refused, Request, session_filter_excerpt};
use crate::store::StoreHandle;
use crate::wire::http1::StreamFraming;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

use admin::Admin;
use admin::lists::{AdminList, ListRequest};
use endpoints::SessionRoute;
use event::EventReader;
use mail::{
    AttachRequest, MailForClients, MailForOwner, Outbound, PostRef, RoutedEvents, SessionMail, SizedMessage,
    StreamOrder,
};
use output_window::{CHECK_INTERVAL, UnwrittenTexts};
use owner::SessionOwner;
use owner::ledger::CommitWaiter;
use post_intake::{LetterCause, LetterWork, PartEvents, PostIntake};
use shared::SessionsShared;
use streams::Streams;

/// The work limit per event loop iteration. It counts events that the owner handles and streams that receive text.
const PACE: IterationLimits = IterationLimits { work_per_iteration: 4096, large_bytes: 1 << 20 };

/// Caps `AEP_MAX_BODY`, because an event may have to be stored and SQLite limits a value to 10⁹ bytes.
const BODY_BYTES_MAX: usize = 512 << 20;

/// The session transport of one core.
#[derive(Debug)]
pub(crate) struct Sessions {
    shared: Arc<SessionsShared>,
    reader: EventReader,
    intake: PostIntake,
    /// When to retry the POSTs that would add to the events that wait for output grants.
    held_posts_check_at: Option<Deadline>,
    owner: SessionOwner,
    streams: Streams,
    unwritten: UnwrittenTexts,
    admin: Admin,
    for_owner: InboundQueue<SizedMessage<MailForOwner>>,
    /// Unprocessed messages for this core's streams, POSTs and admin requests.
    for_clients: InboundQueue<SizedMessage<MailForClients>>,
    sent: Outbound,
}

impl Sessions {
    /// Creates the session transport of `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<SessionsShared>, store: StoreHandle) -> Self {
        Self {
            reader: EventReader::new(shared.types),
            intake: PostIntake::new(store.clone()),
            held_posts_check_at: None,
            admin: Admin::new(core, &shared, store.clone()),
            owner: SessionOwner::new(core, Arc::clone(&shared), store),
            streams: Streams::default(),
            unwritten: UnwrittenTexts::new(core, Arc::clone(&shared.output_window)),
            for_owner: InboundQueue::new(PACE),
            for_clients: InboundQueue::new(PACE),
            sent: Outbound::new(),
            shared,
        }
    }

    #[cfg(test)]
    fn assert_empty(&self) {
        assert!(self.is_quiescent() && self.shared.sessions() == 0 && self.shared.subscribing.get().is_empty());
        assert!(self.streams.is_empty(), "{:?}", self.streams);
        self.owner.assert_empty();
    }

    /// Notifies a stream's owner that the relay itself is ending the stream, so that this is no worker failure.
    fn report_relay_initiated_disconnect(&self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        if let Some((owner, session)) = self.streams.attached_session(conn) {
            send_mail(out, owner, MailForOwner::Dismissed { conn, session }.into());
        }
    }

    fn process_owner_mail(&mut self, at: Moment) {
        while !self.owner.is_full_of_held_events()
            && let Some((from, SizedMessage(message, weight), slice)) = self.for_owner.take()
        {
            let rest = self.owner.handle_mail(at, &mut self.sent, from, message);
            slice.spend(1 + self.owner.last_message_work_cost());
            if let Some(rest) = rest {
                self.for_owner.put_back(from, SizedMessage(rest, weight));
                return;
            }
        }
    }

    /// Handles messages for this core's clients, up to this iteration's work limit.
    fn handle_client_mail(&mut self, out: &mut dyn Outbox, now: Now) {
        while let Some((from, SizedMessage(message, _), slice)) = self.for_clients.take() {
            slice.spend(1);
            match message {
                MailForClients::Live { session, text, is_paced, is_report } => {
                    // A session's live streams share the text, so one of them stands for all.
                    self.unwritten.on_text_received(&text, now, || self.streams.first_live_stream(from, session));
                    slice.spend(self.streams.frame_sse_text_for_live_streams(out, from, session, &text, is_report));
                    if is_paced {
                        self.streams.confirm_when_drained(out, &mut self.sent, from, session);
                    }
                }
                MailForClients::OwnReport { conn, text } => self.streams.write_own_report(out, conn, &text),
                MailForClients::Page { conn, page } => {
                    self.unwritten.on_text_received(&page.text, now, || Some(conn));
                    self.streams.write_page(out, conn, page);
                }
                MailForClients::Attached { conn, attached: Ok(to) } => {
                    self.streams.attach(out, &mut self.sent, from, conn, to);
                }
                MailForClients::Attached { conn, attached: Err(refusal) } => {
                    if self.streams.remove_rejected_stream(conn) {
                        out.respond(conn, error::error_response(refusal.status, refusal.message));
                    }
                }
                MailForClients::Heartbeat { session, interval } => {
                    slice.spend(self.streams.set_heartbeat(out, from, session, interval));
                }
                MailForClients::Pause { session, from: place } => {
                    self.streams.pause(out, &mut self.sent, from, session, place)
                }
                MailForClients::Stream { conn, order } => {
                    if let StreamOrder::Send(text) = &order {
                        self.unwritten.on_text_received(text, now, || Some(conn));
                    }
                    self.streams.apply_owner_instruction(out, &mut self.sent, conn, order)
                }
                MailForClients::Over { session } => self.streams.end(out, from, session),
                MailForClients::Posted { post, outcome } => {
                    send_response_if_any(out, self.intake.on_posted(post, outcome))
                }
                MailForClients::Stored { post: Some(post), failed } => {
                    send_response_if_any(out, self.intake.on_stored(post, failed))
                }
                MailForClients::Stored { post: None, .. } => self.owner.on_relay_event_handled(),
                MailForClients::Part(part) => send_response_if_any(out, self.admin.on_part(&mut self.sent, part)),
                MailForClients::Found { token, found } => {
                    send_response_if_any(out, self.admin.on_query_result(token, found));
                }
            }
        }
    }

    /// Sends accepted events back to the owners that must store, announce or delete their dead letters.
    fn send_letter_work(&mut self) {
        let here = self.owner.state_mut().core;
        for LetterWork { cause, post, events } in self.intake.take_letter_work() {
            let (core, letters_of) = match cause {
                LetterCause::Overflow(core) => (core, None),
                LetterCause::NoSubscriber(session) => {
                    (self.shared.owners.owner_of(session.name.as_bytes()), Some(session))
                }
            };
            let routed = RoutedEvents::new(PostRef { core: here, post: Some(post) }, None, events);
            self.sent.push_back((core, MailForOwner::Routed(Box::new(RoutedEvents { letters_of, ..routed })).into()));
        }
    }

    /// Counts and logs the events that were rejected because their subscriptions were full.
    fn report_full_subscription_rejections(&mut self, out: &mut dyn Outbox, at: Moment) {
        for full in self.intake.take_full_subscription_rejections() {
            out.metrics().session_queue_full.increment();
            if let Some(count) = self.shared.queue_full_log.record_and_count_if_due(at.now) {
                warn!(
                    "subscription {} of session {:?} is full, so an event was rejected and its producer must post it \
                     again ({count} since the last such message); add workers, or raise AEP_SESSION_MAX_PENDING or \
                     AEP_SESSION_BYTES",
                    full.id, full.session
                );
            }
        }
    }

    /// Commits the deletions of dead letters, and responds to the requests whose deletion has finished.
    fn advance_dead_letter_deletions(&mut self, out: &mut dyn Outbox) {
        let ledger = &mut self.owner.state_mut().ledger;
        for edit in self.admin.take_dead_letter_deletions() {
            ledger.add_edit(edit, None);
            ledger.add_commit_waiter(CommitWaiter::LetterDeletion);
        }
        for is_stored in self.owner.take_deletion_results() {
            send_response_if_any(out, self.admin.on_deletion_committed(is_stored));
        }
    }

    /// Queues the next part of each POST for its owner, subject to backpressure. Returns whether the engine's
    /// backpressure blocks a POST.
    fn queue_post_parts(&mut self, out: &mut dyn Post<SessionMail>) -> bool {
        let owners = &self.shared.owners;
        let sent = &mut self.sent;
        let admits = out.out().admits(SESSIONS.group);

        let mut is_engine_limiting = false;
        let mut is_held = false;
        let mut passed_bytes = 0;
        let mut capacity = |session: &mail::SessionName, part: PartEvents<'_>| {
            let capacity = out.ingest_capacity(owners.owner_of(session.name.as_bytes()), SESSIONS.group).min(admits);
            if capacity != Admits::Everything {
                is_engine_limiting = true;
            } else if self.shared.waiting_events.must_hold(session, part, &mut passed_bytes) {
                is_held = true;
                return Admits::Little;
            }
            capacity
        };

        let now = out.out().now();
        let mut bytes = 0;
        let waits = self.intake.send_ready_parts(now, &mut capacity, &mut |part| {
            bytes += part.events.iter().map(|(_, event)| event.weight()).sum::<usize>();
            sent.push_back((owners.owner_of(part.session.name.as_bytes()), MailForOwner::Post(Box::new(part)).into()));
        });
        out.outbox().admitted(SESSIONS.group, bytes);

        self.held_posts_check_at = is_held.then(|| now.after(CHECK_INTERVAL));
        waits && is_engine_limiting
    }

    fn send_outgoing_mail(&mut self, out: &mut dyn Post<SessionMail>) {
        for (to, mail) in self.sent.drain(..) {
            self.shared.output_window.on_mail_sent(to, &mail);
            send_mail(out, to, mail);
        }
    }

    fn handle_publish_request(
        &mut self,
        conn: ConnId,
        request: &Request<'_>,
        tenant: Option<&str>,
    ) -> Result<Verdict, Response> {
        let session = endpoints::parse_session_in_tenant(request.target, tenant)?;
        let bytes_max = self.shared.limits.body_bytes_max.min(BODY_BYTES_MAX);
        let kind = endpoints::check_body_headers(request, bytes_max)?;
        self.intake.register_request(conn, session);
        Ok(Verdict::ReadBody { tag: kind.to_body_callback_tag(), bytes_max })
    }

    fn handle_stream_request(
        &mut self,
        out: &mut dyn Post<SessionMail>,
        conn: ConnId,
        request: &Request<'_>,
        tenant: Option<&str>,
    ) -> Result<Verdict, Response> {
        let session = endpoints::parse_session_in_tenant(request.target, tenant)?;
        let heartbeat = endpoints::parse_heartbeat_parameter(request.target)?;
        let options = endpoints::parse_stream_options(request.target)?;
        let framing = StreamFraming::for_version(request.head.version);
        self.streams.register_unattached_stream(conn, framing, &session.name, options.own_reports_only);

        let last_event_id = request.head.field("last-event-id").map(Box::from);
        let to = self.shared.owners.owner_of(session.name.as_bytes());
        let attach = AttachRequest { conn, session, heartbeat, last_event_id, options };
        send_mail(out, to, MailForOwner::Attach(Box::new(attach)).into());
        Ok(Verdict::Later)
    }

    fn stats_response(&self) -> Response {
        let metrics = &self.shared.metrics;
        let mut stats = ObjectWriter::with_capacity(96);
        stats.number("totalSequences", metrics.sum(|core| core.session_entries.value()));
        stats.number("pending", metrics.sum(|core| core.session_pending.value()));
        stats.number("acknowledged", metrics.sum(|core| core.session_acknowledged.value()));
        stats.number("deadLettered", self.admin.dead_letters());
        json_response(200, Vec::new(), stats.finish())
    }

    fn report_backlog(&self, out: &mut dyn Outbox) {
        let fanout = self.for_clients.bytes().max(self.owner.backpressure_bytes());
        let unprocessed = UnprocessedBytes { ingest: self.for_owner.bytes(), fanout };
        out.report_unprocessed(SESSIONS.group, unprocessed);
    }
}

fn send_mail(out: &mut dyn Post<SessionMail>, to: CoreId, mail: SessionMail) {
    mail.lane().send(out, to, mail);
}

fn send_response_if_any(out: &mut dyn Outbox, answer: Option<(ConnId, Response)>) {
    if let Some((conn, response)) = answer {
        out.respond(conn, response);
    }
}

impl Protocol for Sessions {
    type Mail = SessionMail;
    type Endpoint = SessionRoute;
    const GROUP: Group = SESSIONS.group;
    const ENFORCES_GRANTS: bool = true;

    fn paths(&self) -> &'static [Path<SessionRoute>] {
        endpoints::ROUTES
    }

    fn on_request(
        &mut self,
        out: &mut dyn Post<SessionMail>,
        conn: ConnId,
        route: SessionRoute,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        // With a tenant, the request cannot read or change the data of other tenants.
        let tenant = match principal
            .map_or(Ok(None), |caller| endpoints::tenant_required_by_token(route, request.target, caller))
        {
            Ok(tenant) => tenant,
            Err(refused) => return Verdict::Respond(error::access_denied_response(refused)),
        };

        let verdict = match route {
            SessionRoute::Publish => {
                out.outbox().count_body_as_waiting(conn, SESSIONS.group);
                self.handle_publish_request(conn, request, tenant)
            }
            SessionRoute::Stream => self.handle_stream_request(out, conn, request, tenant),
            SessionRoute::Stats => Ok(match tenant {
                None => Verdict::Respond(self.stats_response()),
                Some(tenant) => {
                    self.admin.count_tenant_dead_letters(conn, tenant, None);
                    Verdict::Later
                }
            }),
            SessionRoute::List(of) => ListRequest::read(of, request.target).and_then(|query| {
                let query = ListRequest { tenant: tenant.map(str::to_owned).or(query.tenant), ..query };
                if of == AdminList::DeadLetters
                    && let Some(session) = endpoints::parse_name_parameter(request.target, "session_id")?
                {
                    self.admin.list_session_dead_letters(conn, &session, query);
                    return Ok(Verdict::Later);
                }

                match (of, tenant) {
                    (AdminList::DeadLetters, Some(tenant)) => {
                        self.admin.count_tenant_dead_letters(conn, tenant, Some(query))
                    }
                    (AdminList::DeadLetters, None) => self.admin.list_dead_letters(conn, query),
                    (AdminList::Pending | AdminList::Subscriptions, _) => self.admin.list(conn, query),
                }
                Ok(Verdict::Later)
            }),
            SessionRoute::Redrive => endpoints::is_redrive_to_all_subscriptions(request.target)
                .and_then(|to_all| self.admin.start_redrive(conn, request.segment.unwrap_or_default(), to_all, tenant))
                .map(|()| Verdict::Later),
            SessionRoute::Unsubscribe => {
                self.admin.start_subscription_deletion(conn, request.segment.unwrap_or_default(), tenant);
                Ok(Verdict::Later)
            }
            SessionRoute::Drop => self
                .admin
                .drop_tenant_dead_letter(conn, request.segment.unwrap_or_default(), tenant)
                .map(|()| Verdict::Later),
        };

        verdict.unwrap_or_else(Verdict::Respond)
    }

    fn refusal(&self, refused: Refused) -> Response {
        error::rejection_response(refused)
    }

    fn access_refusal(&self, refused: AccessRefusal) -> Response {
        error::access_denied_response(refused)
    }

    fn health(&self, members: &mut ObjectWriter) {
        members.number("open_sessions", self.shared.sessions() as u64);
    }

    fn on_body(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId, tag: u32, body: Vec<u8>) {
        let paused_at = out.out().body_paused_at(conn);
        self.intake.queue_body(conn, BodyKind::from_body_callback_tag(tag), body, paused_at);
    }

    fn on_drained(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        self.streams.on_drained(&mut self.sent, conn);
        self.send_outgoing_mail(out);
    }

    fn on_overflow(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        streams::disconnect_slow_stream(out.outbox(), conn);
    }

    fn on_mail(&mut self, out: &mut dyn Post<SessionMail>, from: CoreId, mail: SessionMail) {
        let weight = mail.weight();
        match mail {
            SessionMail::Owner(message) => self.for_owner.push(from, SizedMessage(message, weight)),
            SessionMail::Clients(message) => self.for_clients.push(from, SizedMessage(message, weight)),
        }
        self.report_backlog(out.outbox());
    }

    fn on_token_lapse(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId, lapse: TokenLapse) {
        self.report_relay_initiated_disconnect(out, conn);
        lapse.close_connection(out.outbox(), conn);
    }

    fn dismiss(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        self.report_relay_initiated_disconnect(out, conn);
        out.outbox().end_event_stream(conn, b"");
    }

    fn on_reload(&mut self, limits: &Limits, _control: bool) {
        self.shared = Arc::new(self.shared.reloaded(limits));
        let state = self.owner.state_mut();
        state.shared = Arc::clone(&self.shared);
        state.table.reload(&self.shared);
    }

    fn on_iteration(&mut self, out: &mut dyn Post<SessionMail>) -> Work {
        let at = Moment { now: out.out().now(), time: out.out().time_of_day() };
        self.unwritten.check_write_queues(at.now, |conn| out.out().queued_bytes(conn));
        self.handle_client_mail(out.outbox(), at.now);
        self.send_letter_work();
        self.owner.state_mut().metrics.session_unmatched.add(self.intake.take_unmatched_tracked_event_count());
        self.report_full_subscription_rejections(out.outbox(), at);
        self.streams.flush_sse_text_of_all_sessions(out.outbox());

        for (conn, response) in self.intake.parse_bodies(&mut self.reader, self.shared.limits.batch_events_max) {
            out.outbox().respond(conn, response);
        }
        let waits = self.queue_post_parts(out);

        self.owner.set_reconnect_time(out.out().limits().session_reconnect_time);
        self.process_owner_mail(at);
        self.advance_dead_letter_deletions(out.outbox());
        let work = self.owner.run(at, &mut self.sent);
        out.outbox()
            .metrics()
            .session_oldest_waiting_seconds
            .set_start_time(self.owner.state_mut().table.oldest_task_waiting_since_ms());

        self.admin.start_next_query(&mut self.sent);
        self.send_outgoing_mail(out);

        self.for_owner.begin_iteration();
        self.for_clients.begin_iteration();
        self.report_backlog(out.outbox());

        let has_more_work = self.admin.has_work()
            || self.intake.has_work()
            || !(self.for_owner.is_empty() || self.owner.is_full_of_held_events())
            || !self.for_clients.is_empty();
        // Run again if backpressure has already ended. Otherwise its end wakes this core.
        let has_capacity = waits && out.out().admits(SESSIONS.group) == Admits::Everything;
        if has_more_work || has_capacity { Work::Left } else { work }
    }

    fn next_deadline(&self) -> Option<Deadline> {
        Deadline::earliest([self.owner.next_at(), self.unwritten.next_check_at(), self.held_posts_check_at])
    }

    fn on_closing(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        self.intake.cancel_request(conn);
        self.admin.cancel_query(conn);
        self.streams.remove(out.outbox(), &mut self.sent, conn);
        self.send_outgoing_mail(out);
    }

    fn on_gone(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId, _ending: Ending) {
        self.on_closing(out, conn);
    }

    fn on_drain(&mut self, _out: &mut dyn Post<SessionMail>) {
        self.owner.drain();
        self.unwritten.drain();
    }

    fn declared_identity(&self, _conn: ConnId) -> ClientIdentity {
        ClientIdentity::default()
    }

    fn find_named_session<'a>(&'a self, conn: ConnId, text: &'a str, _compared: &mut usize) -> Option<&'a str> {
        self.streams.session_name(conn).filter(|name| name.contains(text))
    }

    fn identity(&self, conn: ConnId) -> ClientIdentity {
        ClientIdentity { agent: None, filter: self.streams.session_name(conn).map(session_filter_excerpt) }
    }

    fn is_quiescent(&self) -> bool {
        self.intake.is_idle()
            && self.for_owner.is_empty()
            && self.for_clients.is_empty()
            && self.owner.is_idle()
            && self.sent.is_empty()
            && self.admin.is_idle()
            && !self.streams.has_pending_attach()
    }

    fn on_goodbye(&mut self, out: &mut dyn Post<SessionMail>) -> Work {
        let work = self.streams.close_for_shutdown(out.outbox());
        if matches!(work, Work::Idle) {
            recovery::save_sequences_at_shutdown(self.owner.state_mut());
        }
        work
    }
}

impl Leasable for Sessions {
    fn routes() -> &'static LeasedRoutes<SessionRoute> {
        static ROUTES: LazyLock<LeasedRoutes<SessionRoute>> = LazyLock::new(|| LeasedRoutes::new(endpoints::ROUTES));
        &ROUTES
    }

    fn rejection_response(refused: Refused) -> Response {
        error::rejection_response(refused)
    }

    fn access_denied_response(refused: AccessRefusal) -> Response {
        error::access_denied_response(refused)
    }

    fn unavailable_response(message: &'static str) -> Response {
        // Closing keeps a pipelined POST from overtaking a refused one when the next term begins.
        Response { close: true, ..error::error_response(503, message) }
    }

    fn end_connections(&mut self, out: &mut dyn Outbox) {
        out.metrics().session_oldest_waiting_seconds.set_start_time(None);
        let attaching = self.streams.close_all_without_notifying_owners(out);
        for conn in
            attaching.into_iter().chain(self.intake.abandon_all_posts()).chain(self.admin.take_waiting_clients())
        {
            out.respond(conn, Self::unavailable_response(LEASE_LOST));
        }
    }
}
