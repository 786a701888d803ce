//! The device relay, which connects the desktops and phones of an account (`docs/reference/protocol-devices.md`).
//!
//! Desktops run agents, and phones watch and control them. The relay registers devices, routes calls and replies,
//! reports presence, and sends each phone the updates of the session that it displays.
//!
//! Every core runs two components. [`sockets`] holds the core's connections. [`owner`] holds the state of the accounts
//! whose ids hash to the core. The two components exchange the messages defined in [`mail`]. A message between
//! components on the same core is handled immediately, without queueing. HTTP requests ([`api`]) and registrations
//! query the account database ([`pending_queries`]) without blocking.
//!
//! This file implements [`Protocol`] and passes each message to its component.

pub(crate) mod api;
pub(crate) mod context;
pub(crate) mod error;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod mail;
pub(crate) mod message;
pub(crate) mod owner;
pub(crate) mod pending_queries;
mod refusal_log;
pub(crate) mod secrets;
pub(crate) mod shared;
#[cfg(test)]
mod simulation;
pub(crate) mod sockets;
pub(crate) mod update_queue;
mod websocket_input;

use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock};

use crate::base::time::Deadline;
use crate::engine::service::{
    ClientIdentity, ConnId, CoreId, Ending, Flow, Group, HttpError, LateInput, Message, Outbox, Post, Response,
    UnprocessedBytes, Verdict, Work,
};
use crate::limits::DEVICE_BODY_BYTES_MAX;
use crate::ops::auth::presented_token;
use crate::ops::metrics::{CoreMetrics, PushOutcome};
use crate::protocol::body::{BodyKind, BodyRejection};
use crate::protocol::conn_map::ConnMap;
use crate::protocol::inbound_queue::{InboundQueue, IterationLimits};
use crate::protocol::leased_protocol::{LEASE_LOST, Leasable, LeasedRoutes};
use crate::protocol::moment::Moment;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::protocol::routes::Path;
use crate::protocol::shares::DEVICES;
use crate::protocol::transport_binding::accept_websocket;
use crate::protocol::{AccessRefusal, Protocol, Refused, Request};
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::query::{AccountQuery, AccountQueryResult, AccountsMessage, VerifiedJwt};
use crate::store::accounts::rows::{Caller, DeletedDevice};
use crate::store::accounts::secret::SecretHash;
use crate::store::push::{Push, PushContent};
use crate::wire::json::{MemberSpan, ObjectWriter};
use crate::wire::url::Target;

use api::{ApiRoute, UncheckedRequest};
use context::OwnerContext;
use error::DeviceClose;
use frame::Sender;
use frame::large::LargeFrame;
use handshake::ClientHeaders;
use mail::{AccountRequest, Address, DeviceMail, DeviceOutput, OutgoingMail};
use owner::AccountOwner;
use pending_queries::{PendingQueries, PendingQuery};
use shared::DevicesShared;
use sockets::Sockets;

/// Limits the deliveries to connections per event loop iteration.
const PACE: IterationLimits = IterationLimits { work_per_iteration: 8192, large_bytes: 1 << 20 };

/// Returns the query that authenticates a request's user token or API key, if it has one.
fn token_login_query(route: ApiRoute, request: &Request<'_>) -> Option<AccountQuery> {
    // Browsers cannot set headers on a WebSocket.
    let query = (route == ApiRoute::Socket).then(|| request.target.first("access_token")).flatten();
    let query = query.and_then(Result::ok).filter(|token: &Cow<'_, str>| !token.is_empty());
    let token = presented_token(request.head.field("authorization"), query.as_deref())?;
    Some(AccountQuery::Authenticate(SecretHash::from_secret(token)))
}

/// Returns the query that signs in to the account that a JWT names, if any.
fn jwt_login_query(principal: &Principal) -> Option<AccountQuery> {
    let account = principal.account.as_ref()?;
    Some(AccountQuery::SignIn(Box::new(VerifiedJwt {
        account: account.name.clone(),
        credential: CredentialId(uuid::Uuid::from_bytes(account.token_id)),
        expires_ms: account.expires_ms,
        issued_ms: account.issued_ms,
        id: account.jwt_id.clone(),
    })))
}

/// The device relay of one core.
#[derive(Debug)]
pub(crate) struct Devices {
    core: CoreId,
    shared: Arc<DevicesShared>,
    sockets: Sockets,
    owner: AccountOwner,
    queries: PendingQueries,
    /// Requests whose body is being read, with the query that identifies their caller.
    bodies: ConnMap<(AccountQuery, UncheckedRequest)>,
    /// Requests that await a response.
    requests: BTreeSet<ConnId>,
    /// Frames that are parsed over several event loop iterations.
    large_frames: VecDeque<LargeFrame>,
    /// Connections with a frame that is held back by backpressure.
    held: VecDeque<ConnId>,
    /// Output for this core's connections, in order.
    inflow: InboundQueue<DeviceOutput>,
    outgoing: OutgoingMail,
    /// Scratch space for parsing frames.
    members: Vec<MemberSpan>,
    /// When shutdown stops waiting for database queries.
    drain_deadline: Option<Deadline>,
    is_draining: bool,
}

impl Devices {
    /// Creates the device relay of `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<DevicesShared>, accounts: AccountsHandle) -> Self {
        let limits = &shared.limits;
        Self {
            core,
            sockets: Sockets::new(core, Arc::clone(&shared)),
            owner: AccountOwner::default(),
            queries: PendingQueries::new(core, accounts, limits.query_timeout),
            bodies: ConnMap::default(),
            requests: BTreeSet::new(),
            large_frames: VecDeque::new(),
            held: VecDeque::new(),
            inflow: InboundQueue::new(PACE),
            outgoing: OutgoingMail::new(),
            members: Vec::new(),
            drain_deadline: None,
            is_draining: false,
            shared,
        }
    }

    /// Prepares for one term of the lease. Its query tokens are unique, so that late results of an earlier term's
    /// queries are ignored.
    pub(crate) fn for_lease_term(mut self, term: u64) -> Self {
        self.queries.set_next_query_token(term << 40);
        self.owner.mark_successor_expected();
        self
    }

    #[cfg(test)]
    fn assert_empty(&self) {
        assert!(self.is_quiescent() && self.sockets.is_empty(), "{:?}", self.sockets);
        self.owner.assert_empty();
    }

    fn owner_and_context(&mut self, out: &dyn Outbox) -> (&mut AccountOwner, OwnerContext<'_>) {
        let at = Moment { now: out.now(), time: out.time_of_day() };
        (&mut self.owner, OwnerContext::new(at, &self.shared, &mut self.queries, &mut self.outgoing))
    }

    fn metrics(&self) -> Arc<CoreMetrics> {
        self.shared.metrics.core(usize::from(self.core.0))
    }

    /// Sends outgoing messages and handles those for this core, until none are left or the work budget is spent.
    fn process_mail(&mut self, out: &mut dyn Post<DeviceMail>) {
        loop {
            while let Some((to, mail)) = self.outgoing.pop_front() {
                if to == self.core {
                    self.handle_mail(out.outbox(), to, mail);
                } else {
                    mail.lane().send(out, to, mail);
                }
            }
            self.deliver_queued_output(out.outbox());
            if self.outgoing.is_empty() {
                break;
            }
        }
        let unprocessed = UnprocessedBytes { ingest: 0, fanout: self.inflow.bytes() };
        out.outbox().report_unprocessed(DEVICES.group, unprocessed);
    }

    /// Handles an inter-core message. Output for connections is queued in `inflow`.
    fn handle_mail(&mut self, out: &mut dyn Outbox, from: CoreId, mail: DeviceMail) {
        let address = |conn| Address { core: from, conn };
        match mail {
            DeviceMail::Register(registration) => {
                let (owner, mut context) = self.owner_and_context(out);
                owner.register(&mut context, registration);
            }
            DeviceMail::Frame { conn, user, device, content, text } => {
                let (owner, mut context) = self.owner_and_context(out);
                if !owner.handle_frame(&mut context, (user, device), address(conn), content, text) {
                    self.metrics().device_replies_ignored.increment();
                }
            }
            DeviceMail::Leave { conn, user, device } => {
                let (owner, mut context) = self.owner_and_context(out);
                owner.handle_disconnect(&mut context, user, device, address(conn));
            }
            DeviceMail::Request(request) => {
                let (owner, mut context) = self.owner_and_context(out);
                owner.start_http_request_query(&mut context, *request);
            }
            DeviceMail::Accounts(message) => match *message {
                AccountsMessage::QueryResult(_, token, result) => {
                    if let Some(pending) = self.queries.take_pending(token) {
                        self.on_query_result(out, pending, result);
                    }
                }
                AccountsMessage::Revoked(user, credential) => {
                    let (owner, mut context) = self.owner_and_context(out);
                    owner.revoke(&mut context, user, credential);
                }
                AccountsMessage::DeviceDeleted(_, DeletedDevice { user, device }) => {
                    let (owner, mut context) = self.owner_and_context(out);
                    owner.unlink_device(&mut context, user, device);
                }
            },
            DeviceMail::Listed(token, response) => {
                if let Some(PendingQuery::Request(_, Some(to), _)) = self.queries.take_pending(token) {
                    self.outgoing.push_back((to.core, DeviceMail::Output(DeviceOutput::Respond(to.conn, response))));
                }
            }
            DeviceMail::Output(output) => self.inflow.push(from, output),
        }
    }

    /// Delivers queued output within the work budget. Stops as soon as that produces outgoing messages.
    fn deliver_queued_output(&mut self, out: &mut dyn Outbox) {
        while let Some((_, output, slice)) = self.inflow.take() {
            slice.spend(1);
            match output {
                DeviceOutput::Command(conn, command) => {
                    let bytes = command.weight();
                    self.sockets.apply_command(out, conn, command);
                    self.inflow.record_processed_bytes(bytes);
                }
                DeviceOutput::Broadcast(user, except, text) => {
                    let except = except.filter(|except| except.core == self.core).map(|except| except.conn);
                    let recipients = self.sockets.broadcast(out, user, except, &text);
                    slice.spend(recipients);
                    self.inflow.record_processed_bytes(text.len());
                }
                DeviceOutput::Respond(conn, response) => self.respond_if_request_pending(out, conn, *response),
            }
            if !self.outgoing.is_empty() {
                return;
            }
        }
    }

    fn respond_if_request_pending(&mut self, out: &mut dyn Outbox, conn: ConnId, response: Response) {
        if response.status == 409 {
            self.shared.refusals.log_conflict(out, conn);
        }
        if self.requests.remove(&conn) {
            out.respond(conn, response);
        }
    }

    fn on_query_result(&mut self, out: &mut dyn Outbox, pending: PendingQuery, result: AccountQueryResult) {
        match pending {
            PendingQuery::Upgrade(conn) => match result {
                AccountQueryResult::Caller(None) => {
                    self.shared.refusals.record_invalid_credential(out, conn);
                    self.sockets.refuse_upgrade(conn);
                    self.respond_if_request_pending(out, conn, api::unauthorized());
                }
                AccountQueryResult::Caller(Some(caller)) => self.open_websocket(out, conn, caller),
                AccountQueryResult::Failed(_) => self.open_websocket(out, conn, Caller::UNKNOWN),
                _ => {}
            },
            PendingQuery::RequestLogin(conn, request) => match result {
                AccountQueryResult::Caller(Some(caller)) => match request.check(&caller) {
                    Ok(query) => {
                        let at = Address { core: self.core, conn };
                        let owner = self.shared.owners.owner_of(caller.user.0.as_bytes());
                        let query = query.with_credential(caller.credential);
                        let request = AccountRequest { at, user: caller.user, query };
                        self.outgoing.push_back((owner, DeviceMail::Request(Box::new(request))));
                    }
                    Err(refusal) => self.respond_if_request_pending(out, conn, refusal),
                },
                AccountQueryResult::Caller(None) => {
                    self.shared.refusals.record_invalid_credential(out, conn);
                    self.respond_if_request_pending(out, conn, api::unauthorized());
                }
                _ => self.respond_if_request_pending(out, conn, api::unavailable_response()),
            },
            PendingQuery::Registration(at) => {
                let (owner, mut context) = self.owner_and_context(out);
                owner.validate(&mut context, at, result);
            }
            PendingQuery::Request(user, to, kind) => {
                if let AccountQueryResult::Conflict(reason) = result {
                    self.shared.refusals.record_conflict(out, to, user, reason);
                }
                let (owner, mut context) = self.owner_and_context(out);
                owner.respond_to_request(&mut context, user, to, kind, &result);
            }
            PendingQuery::StateChange(user, ticket) => {
                let (owner, mut context) = self.owner_and_context(out);
                owner.on_save_result(&mut context, user, &ticket, &result);
            }
            PendingQuery::Push(user, desktop, content) => self.queue_push_notification(user, desktop, content, result),
            PendingQuery::AllOffline => {}
        }
    }

    /// Queues a push for the tokens that the database has returned.
    fn queue_push_notification(
        &self,
        user: UserId,
        desktop: DeviceId,
        content: PushContent,
        result: AccountQueryResult,
    ) {
        match (result, &self.shared.push) {
            (AccountQueryResult::PushTokens(to), Some(push)) if !to.is_empty() => {
                push.send(user, desktop, &Push { to, content })
            }
            // The number of phones is unknown, so the failed lookup counts as one dropped push.
            (AccountQueryResult::Failed(_), _) => self.metrics().pushes.add(PushOutcome::Dropped, 1),
            _ => {}
        }
    }

    fn open_websocket(&mut self, out: &mut dyn Outbox, conn: ConnId, caller: Caller) {
        self.requests.remove(&conn);
        self.sockets.open(out, conn, caller);
    }

    fn submit_login_query(&mut self, out: &dyn Outbox, conn: ConnId, login: AccountQuery, pending: PendingQuery) {
        self.requests.insert(conn);
        self.queries.submit(out.now(), pending, login);
    }

    /// Checks the handshake and starts the lookup of the credential.
    ///
    /// Here and in the gateway, an upgrade is refused for the first of these errors: a credential that a proxy added
    /// for a page of another origin (403), no credential (401), an invalid handshake (426 or 400), a disallowed
    /// `Origin` (403) and an invalid credential (401).
    fn begin_upgrade(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        login: AccountQuery,
        request: &Request<'_>,
    ) -> Result<Verdict, Response> {
        let accept = accept_websocket(request)?;
        self.sockets.begin_upgrade(conn, ClientHeaders::from_request(request), accept);
        if self.is_draining {
            // No lookup is needed: the registration will be refused with `relayDraining`.
            self.sockets.open(out, conn, Caller::UNKNOWN);
            return Ok(Verdict::Later);
        }
        self.submit_login_query(out, conn, login, PendingQuery::Upgrade(conn));
        Ok(Verdict::Later)
    }
}

impl Protocol for Devices {
    type Mail = DeviceMail;
    type Endpoint = ApiRoute;
    const GROUP: Group = DEVICES.group;
    const ENFORCES_GRANTS: bool = true;

    fn paths(&self) -> &'static [Path<ApiRoute>] {
        api::ROUTES
    }

    fn on_request(
        &mut self,
        out: &mut dyn Post<DeviceMail>,
        conn: ConnId,
        route: ApiRoute,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        let login = principal.map_or_else(|| token_login_query(route, request), |principal| jwt_login_query(principal));
        let Some(login) = login else { return Verdict::Respond(api::unauthorized()) };
        if route == ApiRoute::Socket {
            return self.begin_upgrade(out.outbox(), conn, login, request).unwrap_or_else(Verdict::Respond);
        }

        let unchecked = UncheckedRequest::for_route(route, request);
        if !route.has_body() {
            self.submit_login_query(out.out(), conn, login, PendingQuery::RequestLogin(conn, unchecked));
            return Verdict::Later;
        }

        let bytes_max = DEVICE_BODY_BYTES_MAX;
        match BodyKind::from_headers(request.head, bytes_max) {
            Ok(BodyKind::Single) => {
                self.bodies.insert(conn, (login, unchecked));
                Verdict::ReadBody { tag: 0, bytes_max }
            }
            Ok(BodyKind::Lines) | Err(BodyRejection::Unsupported(_)) => {
                let rule = "send an uncompressed body with Content-Type: application/json";
                Verdict::Respond(Refusal::new(HttpCode::UnsupportedMediaType, rule).response(Vec::new()))
            }
            Err(BodyRejection::TooLarge) => {
                Verdict::Respond(refusal::http_error_response(HttpError::BodyTooLarge(bytes_max)))
            }
        }
    }

    fn refusal(&self, refused: Refused) -> Response {
        refusal::rejection_response(refused)
    }

    fn health(&self, members: &mut ObjectWriter) {
        let mut devices = ObjectWriter::with_capacity(48);
        devices.number("routes", self.shared.metrics.sum(|core| core.device_routes.value()));
        devices.raw("draining", if self.is_draining { b"true" } else { b"false" });
        members.raw("devices", &devices.finish());
    }

    fn on_body(&mut self, out: &mut dyn Post<DeviceMail>, conn: ConnId, _tag: u32, body: Vec<u8>) {
        if let Some((login, request)) = self.bodies.remove(conn) {
            self.submit_login_query(out.out(), conn, login, PendingQuery::RequestLogin(conn, request.with_body(body)));
        }
    }

    fn on_message(&mut self, out: &mut dyn Post<DeviceMail>, conn: ConnId, message: Message<'_>) -> Flow {
        self.handle_websocket_message(out, conn, message)
    }

    fn on_overflow(&mut self, out: &mut dyn Post<DeviceMail>, conn: ConnId) {
        self.sockets.close(out.outbox(), conn, DeviceClose::Slow);
    }

    fn on_alarm(&mut self, out: &mut dyn Post<DeviceMail>, conn: ConnId) {
        self.sockets.on_alarm(out.outbox(), conn);
    }

    fn on_mail(&mut self, out: &mut dyn Post<DeviceMail>, from: CoreId, mail: DeviceMail) {
        self.handle_mail(out.outbox(), from, mail);
        self.process_mail(out);
    }

    fn on_iteration(&mut self, out: &mut dyn Post<DeviceMail>) -> Work {
        let now = out.out().now();
        if self.drain_deadline.take_if(|at| at.is_due(now)).is_some() {
            self.queries.fail_all();
        }
        let (owner, mut context) = self.owner_and_context(out.out());
        let has_more = owner.run_due_timers(&mut context);
        while let Some((pending, result)) = self.queries.next_failed(now) {
            self.on_query_result(out.outbox(), pending, result);
        }
        self.parse_large_frames(out);
        self.retry_held_frames(out);
        self.process_mail(out);
        self.inflow.begin_iteration();
        let is_idle = !has_more && self.large_frames.is_empty() && self.inflow.is_empty() && !self.queries.has_failed();
        if is_idle { Work::Idle } else { Work::Left }
    }

    fn next_deadline(&self) -> Option<Deadline> {
        Deadline::earliest([self.owner.next_deadline(), self.queries.next_deadline(), self.drain_deadline])
    }

    fn on_closing(&mut self, out: &mut dyn Post<DeviceMail>, conn: ConnId) {
        self.bodies.remove(conn);
        self.requests.remove(&conn);
        if let Some((Sender { user, device, .. }, held)) = self.sockets.remove(conn) {
            let owner = self.shared.owners.owner_of(user.0.as_bytes());
            if let Some((content, text)) = held {
                // The held frame must precede `Leave`, so it bypasses backpressure.
                let mail = DeviceMail::Frame { conn, user, device, content, text };
                if owner == self.core {
                    self.outgoing.push_back((owner, mail))
                } else {
                    out.mail_ingest_reserved(owner, mail)
                }
            }
            self.outgoing.push_back((owner, DeviceMail::Leave { conn, user, device }));
            self.process_mail(out);
        }
    }

    fn on_gone(&mut self, _out: &mut dyn Post<DeviceMail>, _conn: ConnId, _ending: Ending) {}

    fn on_drain(&mut self, out: &mut dyn Post<DeviceMail>) {
        self.is_draining = true;
        self.drain_deadline = Some(out.out().now().after(self.shared.limits.drain_time));
        let (owner, mut context) = self.owner_and_context(out.out());
        owner.drain(&mut context);
        // Complete pending upgrades without authentication, so that the devices can receive `relayDraining`.
        for conn in self.sockets.pending_upgrades() {
            self.open_websocket(out.outbox(), conn, Caller::UNKNOWN);
        }
        self.process_mail(out);
    }

    fn accepts_during_drain(&self, input: LateInput<'_>) -> bool {
        match input {
            LateInput::Request(head) => Target::parse(head.target).path == api::SOCKET,
            LateInput::Message(conn) => self.sockets.headers_and_caller_if_unregistered(conn).is_some(),
        }
    }

    fn declared_identity(&self, _conn: ConnId) -> ClientIdentity {
        ClientIdentity::default()
    }

    fn find_named_session<'a>(&'a self, conn: ConnId, text: &'a str, _compared: &mut usize) -> Option<&'a str> {
        self.sockets.watched_session(conn).filter(|name| name.contains(text))
    }

    fn identity(&self, conn: ConnId) -> ClientIdentity {
        // A listen-only connection has a private id, which would mean nothing to an operator.
        let agent = self.sockets.sender(conn).map(|Sender { user, device, may_send, .. }| {
            if may_send { format!("device {device} of account {user}") } else { format!("account {user}") }
        });
        ClientIdentity { agent, filter: None }
    }

    fn is_quiescent(&self) -> bool {
        self.requests.is_empty()
            && self.queries.is_idle()
            && self.large_frames.is_empty()
            && self.held.is_empty()
            && self.inflow.is_empty()
            && self.outgoing.is_empty()
            && !self.sockets.is_registering()
    }

    fn on_goodbye(&mut self, out: &mut dyn Post<DeviceMail>) -> Work {
        self.sockets.close_all(out.outbox());
        Work::Idle
    }
}

impl Leasable for Devices {
    fn routes() -> &'static LeasedRoutes<ApiRoute> {
        static ROUTES: LazyLock<LeasedRoutes<ApiRoute>> = LazyLock::new(|| LeasedRoutes::new(api::ROUTES));
        &ROUTES
    }

    fn rejection_response(refused: Refused) -> Response {
        refusal::rejection_response(refused)
    }

    fn access_denied_response(refused: AccessRefusal) -> Response {
        refusal::access_denied_response(refused)
    }

    fn unavailable_response(message: &'static str) -> Response {
        Refusal::new(HttpCode::Busy, message).response(refusal::retry_after_header())
    }

    fn end_connections(&mut self, out: &mut dyn Outbox) {
        for conn in std::mem::take(&mut self.requests) {
            out.respond(conn, Self::unavailable_response(LEASE_LOST));
        }
        self.sockets.close_all(out);
    }
}
