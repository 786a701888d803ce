//! The session transport: publish and subscribe with acknowledgements (`docs/reference/protocol-sessions.md`).
//!
//! Clients post events into sessions and subscribe to them by pattern. An event that matches a tracked subscription
//! stays on disk until it is acknowledged. An unacknowledged event is retried with backoff, and becomes a dead letter
//! if every attempt fails.
//!
//! Each core runs three components, which communicate only through the messages defined in [`mail`]. [`intake`] parses
//! request bodies, [`owner`] holds the sessions whose names hash to this core, and [`streams`] writes to this core's
//! event streams.
//!
//! [`Sessions`] implements [`Protocol`] and runs each component once per event loop iteration. The module is a state
//! machine that uses no sockets, clocks or files. `docs/contributing/architecture.md#the-session-transport` follows an
//! event through the components. Section numbers such as "protocol §2" refer to `docs/reference/protocol-sessions.md`.

pub mod admin;
pub mod announce;
pub mod endpoints;
pub mod error;
pub mod event;
pub mod filter;
pub mod intake;
pub mod mail;
pub mod mode;
pub mod owner;
pub mod pending;
pub mod recovery;
pub mod shared;
#[cfg(test)]
mod simulation;
pub mod streams;

use std::sync::{Arc, LazyLock};

use tracing::warn;

use crate::base::time::Deadline;
use crate::engine::service::{
    Admits, ConnId, CoreId, Ending, Group, Mail, Outbox, Post, Response, Undone, Verdict, Work,
};
use crate::limits::Limits;
use crate::protocol::body::BodyKind;
use crate::protocol::inflow::{Inflow, InflowLimits};
use crate::protocol::leased::{LEASE_LOST, Leasable, LeasedRoutes};
use crate::protocol::moment::Moment;
use crate::protocol::principal::{Principal, TokenLapse};
use crate::protocol::routes::Path;
use crate::protocol::shares::SESSIONS;
use crate::protocol::{AccessRefusal, Protocol, Refused, Request};
use crate::store::StoreHandle;
use crate::wire::http1::StreamFraming;
use crate::wire::http1::answer::json_response;
use crate::wire::json::ObjectWriter;

use admin::Admin;
use admin::lists::{AdminList, ListAsk};
use endpoints::{SessionEndpoint, SessionRoute};
use event::EventReader;
use intake::{Overflow, PostIntake};
use mail::decoded::{DecodedMail, ForClients, ForOwner, WeighedMessage};
use mail::notice::{SessionNotice, StreamOptions};
use mail::{Attach, Outbound, PostRef, RoutedEvents, SessionMail};
use owner::SessionOwner;
use owner::ledger::CommitWaiter;
use shared::SessionsShared;
use streams::Streams;

/// The work limit per event loop iteration. It counts events that the owner handles and streams that receive text.
const PACE: InflowLimits = InflowLimits { work_per_iteration: 4096, large_bytes: 1 << 20 };

/// Caps `AEP_MAX_BODY`, because an event may have to be stored and SQLite limits a value to 10⁹ bytes.
const BODY_BYTES_MAX: usize = 512 << 20;

/// The session transport of one core.
#[derive(Debug)]
pub struct Sessions {
    shared: Arc<SessionsShared>,
    reader: EventReader,
    intake: PostIntake,
    owner: SessionOwner,
    streams: Streams,
    admin: Admin,
    for_owner: Inflow<WeighedMessage<ForOwner>>,
    /// Unprocessed messages for this core's streams, POSTs and admin requests.
    for_clients: Inflow<WeighedMessage<ForClients>>,
    sent: Outbound,
}

impl Sessions {
    /// Creates the session transport of `core`.
    #[must_use]
    pub fn new(core: CoreId, shared: Arc<SessionsShared>, store: StoreHandle) -> Self {
        Self {
            reader: EventReader::new(shared.types),
            intake: PostIntake::default(),
            admin: Admin::new(core, &shared, store.clone()),
            owner: SessionOwner::new(core, Arc::clone(&shared), store),
            streams: Streams::default(),
            for_owner: Inflow::new(PACE),
            for_clients: Inflow::new(PACE),
            sent: Outbound::new(),
            shared,
        }
    }

    #[cfg(test)]
    fn check_empty(&self) {
        assert!(self.is_quiescent() && self.shared.sessions() == 0 && self.shared.subscribing.get().is_empty());
        assert!(self.streams.is_empty(), "{:?}", self.streams);
        self.owner.check_empty();
    }

    /// Tells a stream's owner that the relay itself is ending the stream, so that this is no worker failure.
    fn report_dismissal(&self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        if let Some((owner, session)) = self.streams.session_of(conn) {
            send(out, owner, SessionNotice::Dismissed { conn, session }.into());
        }
    }

    fn run_owner(&mut self, at: Moment) {
        while let Some((from, WeighedMessage(message, weight), slice)) = self.for_owner.take() {
            let rest = self.owner.handle(at, &mut self.sent, from, message);
            slice.spend(1 + self.owner.spent());
            if let Some(rest) = rest {
                self.for_owner.put_back(from, WeighedMessage(rest, weight));
                return;
            }
        }
    }

    /// Handles messages for this core's clients, up to this iteration's work limit.
    fn run_clients(&mut self, out: &mut dyn Outbox) {
        while let Some((from, WeighedMessage(message, _), slice)) = self.for_clients.take() {
            slice.spend(1);
            match message {
                ForClients::Live { session, text, is_paced } => {
                    slice.spend(self.streams.hear(out, from, session, &text));
                    if is_paced {
                        self.streams.pace(out, &mut self.sent, from, session);
                    }
                }
                ForClients::Page { conn, page } => self.streams.read(out, conn, page),
                ForClients::Attached { conn, attached: Ok(to) } => {
                    self.streams.attach(out, &mut self.sent, from, conn, to);
                }
                ForClients::Attached { conn, attached: Err(refusal) } => {
                    if self.streams.refuse(conn) {
                        out.respond(conn, error::refusal(refusal.status, refusal.message));
                    }
                }
                ForClients::Heartbeat { session, interval } => {
                    slice.spend(self.streams.set_heartbeat(out, from, session, interval));
                }
                ForClients::Pause { session, from: place } => {
                    self.streams.pause(out, &mut self.sent, from, session, place)
                }
                ForClients::Stream { conn, order } => self.streams.apply_order(out, &mut self.sent, conn, order),
                ForClients::Over { session } => self.streams.end(out, from, session),
                ForClients::Posted { post, outcome } => respond(out, self.intake.on_posted(post, outcome)),
                ForClients::Stored { post: Some(post), failed } => respond(out, self.intake.on_stored(post, failed)),
                ForClients::Stored { post: None, .. } => self.owner.on_heard(),
                ForClients::Part(part) => respond(out, self.admin.on_part(&mut self.sent, part)),
                ForClients::Found { token, found } => {
                    respond(out, self.admin.on_found(token, found));
                }
            }
        }
    }

    /// Sends accepted events back to the cores whose subscriptions were full, which store them as dead letters.
    fn send_overflows(&mut self) {
        let here = self.owner.desk().core;
        for Overflow { core, post, events } in self.intake.take_overflows() {
            let post = PostRef { core: here, post: Some(post) };
            let routed = RoutedEvents { post, tenant: None, events, stored: Vec::new(), failed: Vec::new() };
            self.sent.push_back((core, SessionMail::Routed(Box::new(routed))));
        }
    }

    /// Counts and logs the events that were rejected because their subscriptions were full.
    fn report_full_queues(&mut self, out: &mut dyn Outbox, at: Moment) {
        for full in self.intake.take_full_queues() {
            out.extra_metrics().session_queue_full.increment();
            if let Some(count) = self.shared.queue_full_log.record(at.now) {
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
    fn advance_deletions(&mut self, out: &mut dyn Outbox) {
        let ledger = &mut self.owner.desk().ledger;
        for edit in self.admin.settled() {
            ledger.post(edit, None);
            ledger.await_commit(CommitWaiter::LetterDeletion);
        }
        for is_stored in self.owner.take_deletion_results() {
            respond(out, self.admin.on_deleted(is_stored));
        }
    }

    /// Queues the next part of each POST for its owner, subject to backpressure. Returns whether a POST is blocked.
    fn hand_over(&mut self, out: &mut dyn Post<SessionMail>) -> bool {
        let (owners, sent) = (&self.shared.owners, &mut self.sent);
        let admits = out.out().admits(SESSIONS.group);
        let mut bytes = 0;
        let room = |session: &mail::SessionName| {
            out.ingest_room(owners.owner_of(session.name.as_bytes()), SESSIONS.group).min(admits)
        };
        let waits = self.intake.hand_over(&room, &mut |part| {
            bytes += part.events.iter().map(|(_, event)| event.weight()).sum::<usize>();
            sent.push_back((owners.owner_of(part.session.name.as_bytes()), SessionMail::Post(Box::new(part))));
        });
        out.outbox().admitted(SESSIONS.group, bytes);
        waits
    }

    fn send_messages(&mut self, out: &mut dyn Post<SessionMail>) {
        for (to, mail) in self.sent.drain(..) {
            send(out, to, mail);
        }
    }

    fn publish(&mut self, conn: ConnId, request: &Request<'_>, tenant: Option<&str>) -> Result<Verdict, Response> {
        let session = endpoints::session_within(request.target, tenant)?;
        let bytes_max = self.shared.limits.body_bytes_max.min(BODY_BYTES_MAX);
        let kind = endpoints::body_of(request, bytes_max)?;
        self.intake.ask(conn, session);
        Ok(Verdict::ReadBody { tag: kind.tag(), bytes_max })
    }

    fn stream(
        &mut self,
        out: &mut dyn Post<SessionMail>,
        conn: ConnId,
        request: &Request<'_>,
        tenant: Option<&str>,
    ) -> Result<Verdict, Response> {
        let session = endpoints::session_within(request.target, tenant)?;
        let heartbeat = endpoints::heartbeat_of(request.target)?;
        let options = endpoints::stream_options(request.target)?;
        self.streams.ask(conn, StreamFraming::of(request.head.version));
        let last_event_id = request.head.field("last-event-id").map(Box::from);
        let to = self.shared.owners.owner_of(session.name.as_bytes());
        if options != StreamOptions::default() {
            send(out, to, SessionNotice::Options { conn, options }.into());
        }
        let attach = Attach { conn, session, heartbeat, last_event_id };
        send(out, to, SessionMail::Attach(Box::new(attach)));
        Ok(Verdict::Later)
    }

    fn stats(&self) -> Response {
        let metrics = &self.shared.metrics;
        let mut stats = ObjectWriter::with_capacity(96);
        stats.number("totalSequences", metrics.sum(|core| core.session_entries.value()));
        stats.number("pending", metrics.sum(|core| core.session_pending.value()));
        stats.number("acknowledged", metrics.sum(|core| core.session_acknowledged.value()));
        stats.number("deadLettered", self.admin.dead_letters());
        json_response(200, Vec::new(), stats.finish())
    }

    fn report_backlog(&self, out: &mut dyn Outbox) {
        let undone = Undone { ingest: self.for_owner.bytes(), fanout: self.for_clients.bytes() };
        out.tell_undone(SESSIONS.group, undone);
    }
}

fn send(out: &mut dyn Post<SessionMail>, to: CoreId, mail: SessionMail) {
    mail.lane().send(out, to, mail);
}

fn respond(out: &mut dyn Outbox, answer: Option<(ConnId, Response)>) {
    if let Some((conn, response)) = answer {
        out.respond(conn, response);
    }
}

impl Protocol for Sessions {
    type Mail = SessionMail;
    type Endpoint = SessionEndpoint;

    fn paths(&self) -> &'static [Path<SessionEndpoint>] {
        &endpoints::released::PATHS
    }

    fn on_request(
        &mut self,
        out: &mut dyn Post<SessionMail>,
        conn: ConnId,
        endpoint: SessionEndpoint,
        request: &Request<'_>,
    ) -> Verdict {
        self.serve(out, conn, endpoint.into(), request, None)
    }

    fn on_scoped_request(
        &mut self,
        out: &mut dyn Post<SessionMail>,
        conn: ConnId,
        endpoint: SessionEndpoint,
        request: &Request<'_>,
        principal: &Arc<Principal>,
    ) -> Verdict {
        self.serve(out, conn, endpoint.into(), request, Some(principal))
    }

    fn refusal(&self, refused: Refused) -> Response {
        error::refused(refused)
    }

    fn access_refusal(&self, refused: AccessRefusal) -> Response {
        error::access_refused(refused)
    }

    fn health(&self, members: &mut ObjectWriter) {
        members.number("open_sessions", self.shared.sessions() as u64);
    }

    fn group(&self) -> Group {
        SESSIONS.group
    }

    fn on_body(&mut self, _out: &mut dyn Post<SessionMail>, conn: ConnId, tag: u32, body: Vec<u8>) {
        self.intake.begin(conn, BodyKind::of_tag(tag), body);
    }

    fn on_drained(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        self.streams.on_drained(&mut self.sent, conn);
        self.send_messages(out);
    }

    fn on_overflow(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        streams::cut(out.outbox(), conn);
    }

    fn on_mail(&mut self, out: &mut dyn Post<SessionMail>, from: CoreId, mail: SessionMail) {
        let weight = mail.weight();
        match mail.decode() {
            DecodedMail::Owner(message) => self.for_owner.push(from, WeighedMessage(message, weight)),
            DecodedMail::Clients(message) => self.for_clients.push(from, WeighedMessage(message, weight)),
        }
        self.report_backlog(out.outbox());
    }

    fn on_token_lapse(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId, lapse: TokenLapse) {
        self.report_dismissal(out, conn);
        lapse.close(out.outbox(), conn);
    }

    fn dismiss(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        self.report_dismissal(out, conn);
        out.outbox().end_event_stream(conn, b"");
    }

    fn on_reload(&mut self, limits: &Limits, _control: bool) {
        self.shared = Arc::new(self.shared.reloaded(limits));
        let desk = self.owner.desk();
        desk.shared = Arc::clone(&self.shared);
        desk.book.reload(&self.shared);
    }

    fn on_turn(&mut self, out: &mut dyn Post<SessionMail>) -> Work {
        let at = Moment { now: out.out().now(), time: out.out().time_of_day() };
        self.run_clients(out.outbox());
        self.send_overflows();
        self.owner.desk().metrics.session_unmatched.add(self.intake.take_unmatched());
        self.report_full_queues(out.outbox(), at);
        self.streams.settle_all(out.outbox());
        for (conn, response) in self.intake.read(&mut self.reader, self.shared.limits.batch_events_max) {
            out.outbox().respond(conn, response);
        }
        let waits = self.hand_over(out);
        self.owner.set_reconnect_time(out.out().extra_limits().session_reconnect_time);
        self.run_owner(at);
        self.advance_deletions(out.outbox());
        let work = self.owner.run(at, &mut self.sent);
        out.outbox()
            .extra_metrics()
            .session_oldest_waiting_seconds
            .set_start(self.owner.desk().book.waiting_since_ms());
        self.admin.go_on(&mut self.sent);
        self.send_messages(out);
        self.for_owner.begin_turn();
        self.for_clients.begin_turn();
        self.report_backlog(out.outbox());
        let has_more_work = self.admin.has_work()
            || self.intake.has_work()
            || !self.for_owner.is_empty()
            || !self.for_clients.is_empty();
        // Run again if backpressure has already ended. Otherwise its end wakes this core.
        let has_room = waits && out.out().admits(SESSIONS.group) == Admits::Everything;
        if has_more_work || has_room { Work::Left } else { work }
    }

    fn next_deadline(&self) -> Option<Deadline> {
        self.owner.next_at()
    }

    fn on_closing(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId) {
        self.intake.forget(conn);
        self.admin.forget(conn);
        self.streams.leave(out.outbox(), &mut self.sent, conn);
        self.send_messages(out);
    }

    fn on_gone(&mut self, out: &mut dyn Post<SessionMail>, conn: ConnId, _ending: Ending) {
        self.on_closing(out, conn);
    }

    fn on_drain(&mut self, _out: &mut dyn Post<SessionMail>) {
        self.owner.drain();
    }

    fn is_quiescent(&self) -> bool {
        self.intake.is_idle()
            && self.for_owner.is_empty()
            && self.for_clients.is_empty()
            && self.owner.is_idle()
            && self.sent.is_empty()
            && self.admin.is_idle()
            && !self.streams.is_asking()
    }

    fn on_goodbye(&mut self, out: &mut dyn Post<SessionMail>) -> Work {
        let work = self.streams.say_goodbye(out.outbox());
        if matches!(work, Work::Idle) {
            recovery::save_positions(self.owner.desk());
        }
        work
    }
}

impl Leasable for Sessions {
    type Route = SessionRoute;
    const GROUP: Group = SESSIONS.group;

    fn routes() -> &'static LeasedRoutes<SessionRoute> {
        static ROUTES: LazyLock<LeasedRoutes<SessionRoute>> = LazyLock::new(|| LeasedRoutes::new(endpoints::ROUTES));
        &ROUTES
    }

    fn serve(
        &mut self,
        out: &mut dyn Post<SessionMail>,
        conn: ConnId,
        route: SessionRoute,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        // With a tenant, the request cannot read or change the data of other tenants.
        let tenant = match principal.map_or(Ok(None), |who| endpoints::granted_tenant(route, request.target, who)) {
            Ok(tenant) => tenant,
            Err(refused) => return Verdict::Respond(error::access_refused(refused)),
        };
        let verdict = match route {
            SessionRoute::Publish => self.publish(conn, request, tenant),
            SessionRoute::Stream => self.stream(out, conn, request, tenant),
            SessionRoute::Stats => Ok(match tenant {
                None => Verdict::Respond(self.stats()),
                Some(tenant) => {
                    self.admin.count_for(conn, tenant, None);
                    Verdict::Later
                }
            }),
            SessionRoute::List(of) => ListAsk::read(of, request.target).and_then(|ask| {
                let ask = ListAsk { tenant: tenant.map(str::to_owned).or(ask.tenant), ..ask };
                if of == AdminList::DeadLetters
                    && let Some(session) = endpoints::name_in(request.target, "session_id")?
                {
                    self.admin.list_session_letters(conn, &session, ask);
                    return Ok(Verdict::Later);
                }
                match (of, tenant) {
                    (AdminList::DeadLetters, Some(tenant)) => self.admin.count_for(conn, tenant, Some(ask)),
                    (AdminList::DeadLetters, None) => self.admin.list_dead_letters(conn, ask),
                    (AdminList::Pending | AdminList::Subscriptions, _) => self.admin.list(conn, ask),
                }
                Ok(Verdict::Later)
            }),
            SessionRoute::Redrive => endpoints::redrives_to_all(request.target)
                .and_then(|to_all| self.admin.redrive_to(conn, request.segment.unwrap_or_default(), to_all, tenant))
                .map(|()| Verdict::Later),
            SessionRoute::Unsubscribe => {
                self.admin.unsubscribe(conn, request.segment.unwrap_or_default(), tenant);
                Ok(Verdict::Later)
            }
            SessionRoute::Drop => {
                self.admin.drop_within(conn, request.segment.unwrap_or_default(), tenant).map(|()| Verdict::Later)
            }
        };
        verdict.unwrap_or_else(Verdict::Respond)
    }

    fn refused(refused: Refused) -> Response {
        error::refused(refused)
    }

    fn access_refused(refused: AccessRefusal) -> Response {
        error::access_refused(refused)
    }

    fn unavailable(message: &'static str) -> Response {
        error::refusal(503, message)
    }

    fn end_connections(&mut self, out: &mut dyn Outbox) {
        out.extra_metrics().session_oldest_waiting_seconds.set_start(None);
        let attaching = self.streams.abandon(out);
        for conn in attaching.into_iter().chain(self.intake.abandon()).chain(self.admin.abandon()) {
            out.respond(conn, Self::unavailable(LEASE_LOST));
        }
    }
}
