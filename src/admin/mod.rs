//! The admin listener: health checks, live state, operator actions and the account API (`docs/reference/admin-api.md`).
//!
//! The admin listener runs [`AdminListener`] on a dedicated event loop with its own port. The relay's clients cannot
//! use up the admin listener's connections, so it responds even while the relay is overloaded, shutting down or hung.
//! The admin listener is disabled by default. The admin thread reads the cores' counters directly. To list connections
//! or sessions, the admin thread asks one core at a time for a few entries ([`admin_queries`](crate::gateway::admin_queries)).
//!
//! Lists are limited in size, and contain no event payloads or secrets. No admin request blocks the admin thread or a
//! core. An admin client that does not read its stream misses messages and is then disconnected.

mod accounts;
pub(crate) mod endpoints;
mod list_collector;
mod live_stats;
mod operator_actions;
mod page;
mod principals;
pub(crate) mod relay_handles;
mod state_endpoint;
mod store_failures;
mod tail;

use std::sync::Arc;
use std::time::Duration;

use crate::base::time::Deadline;
use crate::engine::service::{
    ConnId, CoreId, Ending, Group, Mail, Outbox, Post, Response, Verdict, WebSocketClose, Work,
};
use crate::engine::spawn;
use crate::gateway::admin_queries::QueryResult;
use crate::ops::metrics::{AdminAction, AdminOutcome};
use crate::protocol::conn_map::ConnMap;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::protocol::routes::Path;
use crate::protocol::{Protocol, Refused, Request, transport_binding};
use crate::store::accounts::handle::AccountsHandle;
use crate::wire::http1::StreamFraming;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::ObjectWriter;

use accounts::AccountCall;
use endpoints::{AccountRoute, AdminEndpoint, PATHS};
use list_collector::{ListCollector, ListStep};
use live_stats::StatsHistory;
use operator_actions::Action;
use relay_handles::RelayHandles;
use store_failures::StoreFailures;
use tail::TailStream;

/// The timeout for a core's reply, after which the core is skipped.
const CORE_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const BODY_BYTES_MAX: usize = 4 << 10;
/// The heartbeat interval of SSE streams.
const HEARTBEAT: Duration = Duration::from_secs(15);
/// The limit on concurrent `/tail` streams, each of which needs a thread.
const TAILS_MAX: usize = 8;
/// A stream with queued output is disconnected once its socket has accepted nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The body of a 401.
const UNAUTHORIZED: &str = concat!(
    r#"{"error":"unauthorized","detail":"send AEP_ADMIN_TOKEN as a bearer token, or AEP_TOKEN if the relay has no "#,
    r#"admin token; a relay with only [auth] must be started with AEP_ADMIN_TOKEN"}"#
);

/// A message from another thread to the admin listener.
#[derive(Debug)]
pub(crate) enum AdminMail {
    /// A core's reply to the numbered query that was made for a connection.
    Report(ConnId, u64, QueryResult),
    /// The response to a connection's request.
    Answer(ConnId, Response),
    /// SSE messages for a `/tail` stream, or `None` at its end.
    Tail(ConnId, Option<Vec<u8>>),
}

impl Mail for AdminMail {
    fn weight(&self) -> usize {
        match self {
            Self::Report(..) | Self::Answer(..) | Self::Tail(_, None) => 0,
            Self::Tail(_, Some(messages)) => messages.len(),
        }
    }

    fn group(&self) -> Group {
        GROUP
    }
}

/// The admin event loop's only backpressure group.
const GROUP: Group = Group(0);

/// The protocol that serves the admin API.
#[derive(Debug)]
pub(crate) struct AdminListener {
    watched: Arc<RelayHandles>,
    listings: ConnMap<ListCollector>,
    /// Actions whose body is being read.
    actions: ConnMap<Action>,
    /// The account database, if the device relay is on.
    accounts: Option<AccountsHandle>,
    /// Account requests whose body is being read.
    account_calls: ConnMap<AccountCall>,
    history: StatsHistory,
    store_failures: StoreFailures,
    /// The `/live` streams.
    live_streams: Vec<(ConnId, StreamFraming)>,
    tails: ConnMap<TailStream>,
    next_second: Deadline,
    /// When the temporary log filter expires, if one is set.
    log_until: Option<Deadline>,
}

impl AdminListener {
    /// Creates the admin protocol for a relay.
    #[must_use]
    pub(crate) fn new(watched: Arc<RelayHandles>) -> Self {
        let history = StatsHistory::new(&watched);
        Self {
            watched,
            listings: ConnMap::default(),
            actions: ConnMap::default(),
            accounts: None,
            account_calls: ConnMap::default(),
            history,
            store_failures: StoreFailures::default(),
            live_streams: Vec::new(),
            tails: ConnMap::default(),
            next_second: Deadline(0),
            log_until: None,
        }
    }

    /// Enables the account API.
    pub(crate) fn with_accounts(self, accounts: Option<AccountsHandle>) -> Self {
        Self { accounts, ..self }
    }

    /// Starts a request to the account API.
    fn start_account_request(
        &mut self,
        conn: ConnId,
        route: AccountRoute,
        request: &Request<'_>,
    ) -> Result<Verdict, Response> {
        let call = AccountCall::new(route, request)?;
        if matches!(route, AccountRoute::Add | AccountRoute::IssueToken | AccountRoute::IssueKey) {
            return Ok(read_body_if_json(request, || self.account_calls.insert(conn, call)));
        }
        call.submit(Vec::new(), conn, self.accounts.as_ref(), &self.watched).map(|()| Verdict::Later)
    }

    /// Sends a list's next query, or responds if the list is complete.
    fn send_list_query_or_respond(&mut self, out: &mut dyn Outbox, conn: ConnId, step: ListStep) {
        match step {
            ListStep::Query(core, number, subject) => {
                out.arm(conn, out.now().after(CORE_REPLY_TIMEOUT));
                self.watched.query_core(core, subject, conn, number);
            }
            ListStep::Done => {
                let Some(listing) = self.listings.remove(conn) else { return };
                out.disarm(conn);
                if let Some(ended) = listing.disconnected_count() {
                    self.watched.record_action(
                        AdminAction::Disconnect,
                        &format!("{ended} connections"),
                        AdminOutcome::Done,
                    );
                }
                out.respond(conn, listing.into_response());
            }
        }
    }

    fn start_list_request(&mut self, out: &mut dyn Outbox, conn: ConnId, listing: ListCollector) {
        let step = listing.first_step();
        self.listings.insert(conn, listing);
        self.send_list_query_or_respond(out, conn, step);
    }

    /// Performs an action whose body has arrived.
    fn perform_action(&mut self, out: &mut dyn Outbox, conn: ConnId, action: Action, body: &[u8]) {
        match action.parse_and_start(body, &self.watched) {
            Ok(operator_actions::ActionStep::Disconnect(listing)) => self.start_list_request(out, conn, listing),
            Ok(operator_actions::ActionStep::Reload) => self.reload_settings_in_background(out, conn),
            Ok(operator_actions::ActionStep::Log(time, response)) => {
                self.log_until = Some(out.now().after(time));
                out.respond(conn, response);
            }
            Ok(operator_actions::ActionStep::Answer(response)) | Err(response) => out.respond(conn, response),
        }
    }

    /// Reloads the settings on a separate thread, because reading files blocks.
    fn reload_settings_in_background(&self, out: &mut dyn Outbox, conn: ConnId) {
        let watched = Arc::clone(&self.watched);
        let send = self.watched.admin_message_sender();
        let work = move || {
            let outcome = watched.steering.reload();
            let done = if outcome.is_ok() { AdminOutcome::Done } else { AdminOutcome::Refused };
            watched.record_action(AdminAction::Reload, "the settings", done);
            send(AdminMail::Answer(conn, operator_actions::reload_response(outcome)));
        };
        if spawn("admin-reload", work).is_err() {
            let refusal = Refusal::new(HttpCode::Busy, "cannot start a thread; retry later");
            out.respond(conn, refusal.response(refusal::retry_after_header()));
        }
    }

    fn open_live_stream(&mut self, out: &mut dyn Outbox, conn: ConnId, framing: StreamFraming) {
        out.open_event_stream(conn, transport_binding::sse_response_start(GROUP, b": \n\n", HEARTBEAT));
        let mut first = Vec::new();
        framing.encode(&mut first, &self.history.initial_sse_message());
        out.push_always(conn, &first, 0);
        self.live_streams.push((conn, framing));
    }

    fn open_tail_stream(&mut self, out: &mut dyn Outbox, conn: ConnId, request: &Request<'_>) -> Result<(), Response> {
        if self.tails.iter().count() >= TAILS_MAX {
            return Err(Refusal::new(HttpCode::Busy, "too many /tail streams are open; close one and retry")
                .response(refusal::retry_after_header()));
        }
        let tail = TailStream::start(&self.watched, conn, request, self.history.tail_traffic()).map_err(|_| {
            Refusal::new(HttpCode::Busy, "cannot start a thread; retry later").response(refusal::retry_after_header())
        })?;
        out.open_event_stream(conn, transport_binding::sse_response_start(GROUP, b": \n\n", HEARTBEAT));
        self.tails.insert(conn, tail);
        Ok(())
    }

    /// Runs once a second to expire the log filter, send statistics to `/live` and disconnect stalled streams.
    fn run_per_second_tasks(&mut self, out: &mut dyn Outbox) {
        if self.log_until.is_some_and(|until| until.is_due(out.now())) {
            self.log_until = None;
            self.watched.steering.log_through(None);
        }
        self.watched.own_metrics.not_ready.set(u64::from(!self.watched.health.is_ready()));

        self.store_failures.update(&self.watched, out.now());

        let second = self.history.record_sample(&self.watched, &self.store_failures, out.now(), out.time_of_day());
        let mut message = b"event: second\ndata: ".to_vec();
        message.extend_from_slice(second);
        message.extend_from_slice(b"\n\n");
        for (conn, framing) in &self.live_streams {
            let mut framed = Vec::new();
            framing.encode(&mut framed, &message);
            // A client whose queue is full misses this sample.
            let _missed = out.push(*conn, &framed, 0);
        }

        let is_quiet = |conn: &ConnId| {
            let facts = out.survey().facts(*conn);
            facts.is_some_and(|facts| facts.queued_bytes > 0 && facts.quiet > STALL_TIMEOUT)
        };
        let streams = self.live_streams.iter().map(|(conn, _)| *conn).chain(self.tails.iter().map(|(conn, _)| conn));
        let quiet: Vec<ConnId> = streams.filter(is_quiet).collect();
        for conn in quiet {
            out.disconnect(conn, b"", WebSocketClose { code: 1013, reason: "" }, Ending::SlowConsumer);
        }
    }
}

/// Reads the body if it is declared as JSON, after calling `remember` to store what it is for.
fn read_body_if_json<T>(request: &Request<'_>, remember: impl FnOnce() -> T) -> Verdict {
    if !operator_actions::has_json_content_type(request.head) {
        let refusal = Refusal::new(HttpCode::UnsupportedMediaType, "content-type: must be application/json");
        return Verdict::Respond(refusal.response(Vec::new()));
    }
    remember();
    Verdict::ReadBody { tag: 0, bytes_max: BODY_BYTES_MAX }
}

impl Protocol for AdminListener {
    type Mail = AdminMail;
    type Endpoint = AdminEndpoint;
    const GROUP: Group = GROUP;

    fn paths(&self) -> &'static [Path<AdminEndpoint>] {
        PATHS
    }

    fn on_request(
        &mut self,
        out: &mut dyn Post<AdminMail>,
        conn: ConnId,
        endpoint: AdminEndpoint,
        request: &Request<'_>,
        _principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        let watched = &self.watched;
        let probe = |is_healthy: bool| {
            let body: &[u8] = if is_healthy { b"{\"ok\":true}" } else { b"{\"ok\":false}" };
            Verdict::Respond(json_response(if is_healthy { 200 } else { 503 }, Vec::new(), body.to_vec()))
        };

        let listing = match endpoint {
            AdminEndpoint::Page(file) => return Verdict::Respond(page::file_response(file, request.head)),
            AdminEndpoint::Livez => return probe(watched.health.is_live()),
            AdminEndpoint::Readyz => return probe(watched.health.is_ready()),
            AdminEndpoint::State if request.target.path == principals::PATH => {
                let (Ok(response) | Err(response)) = principals::list_response(watched, request.target);
                return Verdict::Respond(response);
            }
            AdminEndpoint::State => {
                let now = out.out().now();
                return Verdict::Respond(json_response(
                    200,
                    Vec::new(),
                    state_endpoint::state_json(watched, &self.store_failures, now, self.history.busy_percent()),
                ));
            }
            AdminEndpoint::Live => {
                self.open_live_stream(out.outbox(), conn, StreamFraming::for_version(request.head.version));
                return Verdict::Later;
            }
            AdminEndpoint::Tail => {
                return match self.open_tail_stream(out.outbox(), conn, request) {
                    Ok(()) => Verdict::Later,
                    Err(response) => Verdict::Respond(response),
                };
            }
            AdminEndpoint::Act(kind) => {
                return read_body_if_json(request, || self.actions.insert(conn, Action::new(kind, request.segment)));
            }
            AdminEndpoint::Accounts(route) => {
                return self.start_account_request(conn, route, request).unwrap_or_else(Verdict::Respond);
            }
            AdminEndpoint::Connections => ListCollector::for_connections(request.target, watched.cores),
            AdminEndpoint::Connection => {
                ListCollector::for_connection(request.segment.unwrap_or_default(), watched.cores)
            }
            AdminEndpoint::Sessions => ListCollector::for_sessions(request.target, watched.cores),
            AdminEndpoint::Session => ListCollector::for_session(request.segment.unwrap_or_default(), watched.cores),
            AdminEndpoint::Slow => ListCollector::for_slow_consumers(request.target, watched.cores),
        };

        match listing {
            Ok(listing) => {
                self.start_list_request(out.outbox(), conn, listing);
                Verdict::Later
            }
            Err(response) => Verdict::Respond(response),
        }
    }

    fn refusal(&self, refused: Refused) -> Response {
        match refused {
            Refused::Unauthorized => json_response(401, Vec::new(), UNAUTHORIZED.as_bytes()),
            _ => refusal::rejection_response(refused),
        }
    }

    fn health(&self, _: &mut ObjectWriter) {}

    fn on_body(&mut self, out: &mut dyn Post<AdminMail>, conn: ConnId, _: u32, body: Vec<u8>) {
        if let Some(action) = self.actions.remove(conn) {
            self.perform_action(out.outbox(), conn, action, &body);
        } else if let Some(call) = self.account_calls.remove(conn)
            && let Err(response) = call.submit(body, conn, self.accounts.as_ref(), &self.watched)
        {
            out.outbox().respond(conn, response);
        }
    }

    /// Skips a core whose reply has timed out.
    fn on_alarm(&mut self, out: &mut dyn Post<AdminMail>, conn: ConnId) {
        if let Some(step) = self.listings.get_mut(conn).map(ListCollector::skip_core) {
            self.send_list_query_or_respond(out.outbox(), conn, step);
        }
    }

    fn on_mail(&mut self, out: &mut dyn Post<AdminMail>, _: CoreId, mail: AdminMail) {
        match mail {
            AdminMail::Report(conn, number, answer) => {
                let step = self.listings.get_mut(conn).and_then(|listing| listing.add_reply(number, answer));
                if let Some(step) = step {
                    self.send_list_query_or_respond(out.outbox(), conn, step);
                }
            }
            AdminMail::Answer(conn, response) => out.outbox().respond(conn, response),
            AdminMail::Tail(conn, Some(messages)) => {
                if let Some(tail) = self.tails.get(conn) {
                    tail.queue_messages(out.outbox(), conn, &messages);
                }
            }
            AdminMail::Tail(conn, None) => out.outbox().end_event_stream(conn, b": the relay ended the stream\n\n"),
        }
    }

    fn on_iteration(&mut self, out: &mut dyn Post<AdminMail>) -> Work {
        if self.next_second.is_due(out.out().now()) {
            self.next_second = out.out().now().after(Duration::from_secs(1));
            self.run_per_second_tasks(out.outbox());
        }
        Work::Idle
    }

    fn next_deadline(&self) -> Option<Deadline> {
        Some(self.next_second)
    }

    fn on_gone(&mut self, _: &mut dyn Post<AdminMail>, conn: ConnId, _: Ending) {
        self.listings.remove(conn);
        self.actions.remove(conn);
        self.account_calls.remove(conn);
        self.tails.remove(conn);
        self.live_streams.retain(|(client, _)| *client != conn);
    }

    /// Responds with partial lists, so that waiting for a core does not delay the shutdown.
    fn on_drain(&mut self, out: &mut dyn Post<AdminMail>) {
        let waiting: Vec<ConnId> = self.listings.iter().map(|(conn, _)| conn).collect();
        waiting.into_iter().for_each(|conn| self.send_list_query_or_respond(out.outbox(), conn, ListStep::Done));
    }

    fn is_quiescent(&self) -> bool {
        self.listings.is_empty()
    }

    fn on_goodbye(&mut self, out: &mut dyn Post<AdminMail>) -> Work {
        for (conn, _) in self.live_streams.drain(..) {
            out.outbox().end_event_stream(conn, b": shutting-down\n\n");
        }
        Work::Idle
    }
}
