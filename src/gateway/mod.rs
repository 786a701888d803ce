//! Checks each HTTP request and routes it to a protocol (`docs/reference/protocol-activity.md` §4).
//!
//! [`Gateway`] is the service that the engine runs. The gateway combines up to three protocols ([`Protocols`]). The
//! gateway checks a request's host and origin, path, method and token, in that order (`request_admission.rs`), and chooses the
//! response's CORS headers.
//!
//! The gateway itself serves `/healthz`, `/metrics`, `/cells`, `/openapi.json`, the watch page and CORS preflights. The
//! gateway also sends the error response for a request that fails before it is routed. Once a request is routed, errors
//! use the format of the protocol that serves the path.
//!
//! For each connection, the gateway remembers which protocol serves it and which token it used
//! (`client_guard/mod.rs`, `shared_token_users.rs`, `anonymous.rs`).

pub(crate) mod admin_queries;
mod anonymous;
pub(crate) mod client_guard;
mod cors;
mod cross_origin;
mod disabled_protocol;
mod live_settings;
pub(crate) mod openapi;
pub(crate) mod page;
mod protocol_dispatch;
mod publisher_reserve;
mod request_admission;
pub(crate) mod routes;
mod shared_token_users;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use crossbeam_channel::Receiver;
use tracing::info;

use crate::auth::client_usage::AnonymousPermit;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    ClientIdentity, ConnId, ConnName, CoreId, Ending, Flow, HttpError, LateInput, Message, MovedState, Outbox, Post,
    Response, ResponseContext, Service, Verdict, Work,
};
use crate::limits::Limits;
use crate::ops::allowed_hosts::Hosts;
use crate::ops::auth::{Access, hash_token};
use crate::ops::cells::{Cell, key_of_prefix};
use crate::ops::metrics::{self, Metrics};
use crate::ops::origins::Origins;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::principal::{Principal, TokenLapse};
use crate::protocol::refusal::{HttpCode, Refusal};
use crate::protocol::routes::{self as route_table, Match, Path};
use crate::protocol::{AccessRefusal, Protocol, refusal};
use crate::wire::http1::RequestHead;
use crate::wire::http1::response_value::{Fields, NO_STORE, json_response};
use crate::wire::json::ObjectWriter;
use crate::wire::url::Target;

pub(crate) use disabled_protocol::{DisabledProtocol, NoMail};
pub(crate) use live_settings::LiveSettings;
pub(crate) use protocol_dispatch::{OneOf, Protocols};

use admin_queries::{AdminQuery, Inspectable};
use client_guard::ClientGuard;
use client_guard::token_resolver::SharedAuth;
use cors::Cors;
use openapi::ApiDescription;
use protocol_dispatch::{EndpointOf, MailOf};
use shared_token_users::{SharedTokenUsers, TokenVersion};

/// The header of `/healthz` by which the watch page notices that a sign-on proxy has switched to another user's token.
const PRINCIPAL_DIGEST_HEADER: &str = "aep-principal-digest";

/// The gateway settings that all cores share.
#[derive(Debug)]
pub(crate) struct GatewayConfig {
    /// The token, and the access that it grants.
    pub(crate) access: Access,
    /// The browser origins that are allowed.
    pub(crate) origins: Origins,
    /// The allowed hosts, or `None` to allow all.
    pub hosts: Option<Hosts>,
    /// The source for `/metrics`, or `None` to disable that path.
    pub(crate) exposition: Option<Metrics>,
    /// Whether to serve the watch page.
    pub page: bool,
    /// This relay's cell, if it has a map.
    pub(crate) cell: Option<Arc<Cell>>,
}

/// One core's HTTP router and its protocols.
#[derive(Debug)]
pub(crate) struct Gateway<A, B, C> {
    live: Arc<LiveSettings>,
    config: Arc<GatewayConfig>,
    cors: Cors,
    protocols: Protocols<A, B, C>,
    /// Queries from the admin listener, if it is enabled.
    queries: Option<Receiver<AdminQuery>>,
    /// The state for verifying scoped tokens. `None` on the admin listener, which accepts none.
    auth: Option<Arc<SharedAuth>>,
    guard: Option<Box<ClientGuard>>,
    shared_token_users: SharedTokenUsers,
    anonymous_connections: ConnMap<AnonymousPermit>,
    /// The source of `/openapi.json`. `None` disables that path.
    description: Option<Box<ApiDescription>>,
}

/// A request's handler: the gateway itself, or a protocol.
#[derive(Debug, Clone, Copy)]
enum Handler<E> {
    Own(routes::OwnEndpoint),
    Protocol(E),
}

/// The gateway's state for a connection that is on its way to another core.
struct MovedClient {
    access: Option<client_guard::MovedAccess>,
    token_version: Option<TokenVersion>,
    anonymous: Option<AnonymousPermit>,
    protocol: Option<protocol_dispatch::MovedProtocol>,
}

type HandlerOf<A, B, C> = Handler<EndpointOf<A, B, C>>;

impl<A: Protocol, B: Protocol, C: Protocol> Gateway<A, B, C> {
    /// Creates a core's gateway.
    #[must_use]
    pub(crate) fn new(live: Arc<LiveSettings>, mut protocols: Protocols<A, B, C>) -> Self {
        let (config, _, token_version) = live.current();
        protocols.set_cell(config.cell.as_ref());
        let shared_token_users = SharedTokenUsers::new(token_version);
        let cors = Cors::new(config.origins.clone());
        Self {
            live,
            config,
            cors,
            protocols,
            queries: None,
            auth: None,
            guard: None,
            shared_token_users,
            anonymous_connections: ConnMap::default(),
            description: None,
        }
    }

    /// Makes the gateway accept scoped tokens and apply the per-client limits.
    pub(crate) fn with_auth(self, link: &Arc<SharedAuth>) -> Self {
        Self { guard: ClientGuard::new_if_needed(link), auth: Some(Arc::clone(link)), ..self }
    }

    /// Makes the gateway answer the admin listener's queries.
    #[must_use]
    pub(crate) fn with_admin_queries(self, queries: Option<Receiver<AdminQuery>>) -> Self {
        Self { queries, ..self }
    }

    /// Answers the next admin query, if any.
    fn handle_admin_query(&mut self, out: &mut dyn Post<MailOf<A, B, C>>) -> Work {
        let Some(queries) = &self.queries else { return Work::Idle };
        let Ok(AdminQuery { subject, reply }) = queries.try_recv() else { return Work::Idle };
        let work = if queries.is_empty() { Work::Idle } else { Work::Left };
        reply(admin_queries::run_admin_query(&mut self.protocols, out, subject));
        work
    }

    fn find_route<'a>(&self, path: &'a str, head: &RequestHead<'_>) -> Option<Match<'a, HandlerOf<A, B, C>>> {
        if let Some(found) = routes::find_route(path, head.method, self.config.exposition.is_some()) {
            return Some(found.map(Handler::Own));
        }
        let found = self.protocols.find_route(path, head.method).map(|found| found.map(Handler::Protocol));
        found.or_else(|| self.find_file_route(path, head).map(|found| found.map(Handler::Own)))
    }

    /// Looks up the watch page, its client script, `/cells` or `/openapi.json`, for a path that no protocol serves.
    #[cold]
    fn find_file_route<'a>(&self, path: &'a str, head: &RequestHead<'_>) -> Option<Match<'a, routes::OwnEndpoint>> {
        route_table::find(self.file_routes(head, path), path, head.method)
    }

    #[cold]
    fn file_metric_label(&self, path: &str, head: &RequestHead<'_>) -> Option<metrics::Endpoint> {
        route_table::metric_label(self.file_routes(head, path), path)
    }

    fn file_routes(&self, head: &RequestHead<'_>, path: &str) -> &'static [Path<routes::OwnEndpoint>] {
        if path == "/cells" && self.config.cell.is_some() {
            return routes::CELLS;
        }
        if self.config.page && page::is_page_or_script_request(head, path) { page::PATHS } else { self.openapi_route() }
    }

    /// Returns the metric label of a request, or `None` for an unknown path.
    fn metric_label(&self, head: &RequestHead<'_>) -> Option<metrics::Endpoint> {
        let path = Target::parse(head.target).path;
        let known =
            routes::metric_label(path, self.config.exposition.is_some()).or_else(|| self.protocols.metric_label(path));
        known.or_else(|| self.file_metric_label(path, head))
    }

    /// Resumes deferred requests, and closes the connections whose tokens have lapsed.
    #[inline(never)]
    fn poll_client_guard(&mut self, out: &mut dyn Post<MailOf<A, B, C>>) {
        let Some(guard) = &mut self.guard else { return };
        for (conn, lapse) in guard.resume_deferred_and_find_lapsed(out.outbox()) {
            self.close_for_lapsed_token(out, conn, lapse);
        }
    }

    /// Closes the connections whose shared token has been replaced.
    #[cold]
    fn poll_shared_token_users(&mut self, out: &mut dyn Post<MailOf<A, B, C>>) {
        for conn in self.shared_token_users.take_revoked(out.out()) {
            self.close_for_lapsed_token(out, conn, TokenLapse::Revoked);
        }
    }

    fn close_for_lapsed_token(&mut self, out: &mut dyn Post<MailOf<A, B, C>>, conn: ConnId, lapse: TokenLapse) {
        let name = ConnName(out.out().core(), conn);
        info!(
            conn = %name,
            principal = self.guard.as_ref().and_then(|guard| guard.principal(conn)),
            reason = lapse.as_str(),
            client = out.out().client_report(conn).address_for_log(),
            "closing a connection because its token expired, was revoked or lost permissions"
        );
        self.protocols.close_for_lapsed_token(out, conn, lapse);
    }

    /// Refuses an upload whose shared token was replaced while its body arrived.
    #[cold]
    fn refuse_revoked_upload(&self, out: &mut dyn Outbox, conn: ConnId) {
        let mut response = self.protocols.access_error_response(conn, None, AccessRefusal::InvalidToken);
        response.fields.push(("www-authenticate", Cow::Borrowed("Bearer")));
        // Closing makes the protocol forget the request that it has begun.
        out.respond(conn, Response { close: true, ..response });
    }

    /// Responds to an admitted request for one of the gateway's own paths.
    fn serve_gateway_endpoint(
        &self,
        out: &dyn Outbox,
        endpoint: routes::OwnEndpoint,
        head: &RequestHead<'_>,
        target: Target<'_>,
        principal: Option<&Principal>,
    ) -> Response {
        match (endpoint, principal.map(|principal| principal.inspect)) {
            (routes::OwnEndpoint::Health, _) if principal.is_some() || self.is_authorized(head, target) => {
                self.health_response(out, head, principal)
            }
            (routes::OwnEndpoint::Health, _) => json_response(200, Vec::new(), self.public_health_members().finish()),
            (routes::OwnEndpoint::Cells, _) => self.key_response(target, principal),
            (routes::OwnEndpoint::Metrics, Some(false)) => refusal::access_denied_response(AccessRefusal::NO_INSPECT),
            (routes::OwnEndpoint::Metrics, _) => self.metrics_response(head),
            (routes::OwnEndpoint::Page, _) => page::file_response(head),
            (routes::OwnEndpoint::OpenApi, _) => self.openapi_response(),
        }
    }

    /// Builds `/cells`, which reports where this relay's map places a key. A `/` ends the key, as in a session's name.
    fn key_response(&self, target: Target<'_>, principal: Option<&Principal>) -> Response {
        let key = target.first_query_value_lossy("key");
        let report = key.and_then(|key| self.protocols.report_key(key_of_prefix(&key).unwrap_or(&key), principal));
        let Some(report) = report else {
            return Refusal::new(HttpCode::BadRequest, "key: name the key to look up").response(Vec::new());
        };
        json_response(200, Vec::new(), simd_json::to_vec(&report).unwrap_or_default())
    }

    /// Begins `/healthz` with the members that need no token.
    fn public_health_members(&self) -> ObjectWriter {
        let mut members = ObjectWriter::with_capacity(128);
        members.raw("ok", b"true");
        members.optional("cell", self.config.cell.as_ref().map(|cell| &*cell.name));
        members
    }

    /// Builds `/healthz` for an authorized client. The web pages detect a valid token by the presence of `uptime_s`.
    fn health_response(&self, out: &dyn Outbox, head: &RequestHead<'_>, principal: Option<&Principal>) -> Response {
        let mut members = self.public_health_members();
        if principal.is_none_or(|principal| principal.inspect) {
            self.protocols.write_health(&mut members);
        }
        members.number("uptime_s", out.now().0 / 1000);
        let key =
            cross_origin::derive_same_origin_proof(head).map(|key| (cross_origin::PAGE_KEY_HEADER, Cow::Owned(key)));
        let digest = principal.map(|principal| URL_SAFE_NO_PAD.encode(hash_token(principal.name.as_bytes())));
        let digest = digest.map(|digest| (PRINCIPAL_DIGEST_HEADER, Cow::Owned(digest)));
        json_response(200, key.into_iter().chain(digest).collect(), members.finish())
    }

    fn metrics_response(&self, head: &RequestHead<'_>) -> Response {
        let format = metrics::Format::from_accept_headers(head.fields_named("accept"));
        let text = self.config.exposition.as_ref().map(|metrics| metrics.exposition(format)).unwrap_or_default();
        let fields = vec![("content-type", Cow::Borrowed(format.content_type())), NO_STORE];
        Response { status: 200, fields, body: text.into_bytes().into(), close: false }
    }
}

/// Returns the first WebSocket subprotocol that the client offers. Browsers close the connection if none is selected.
fn first_subprotocol(head: &RequestHead<'_>) -> Option<String> {
    let name = head.field("sec-websocket-protocol")?.split(|byte| *byte == b',').next()?.trim_ascii();
    (!name.is_empty() && name.iter().all(u8::is_ascii_graphic)).then(|| String::from_utf8_lossy(name).into_owned())
}

impl<A: Protocol, B: Protocol, C: Protocol> Service for Gateway<A, B, C> {
    type Mail = OneOf<A::Mail, B::Mail, C::Mail>;

    fn response_context(&self, head: Option<&RequestHead<'_>>, mut fields: Fields) -> ResponseContext {
        let label = head.and_then(|head| self.metric_label(head));
        self.cors.add_headers(head, &mut fields);
        if label == Some(metrics::Endpoint::Socket) {
            fields.extend(head.and_then(first_subprotocol).map(|name| ("sec-websocket-protocol", Cow::Owned(name))));
        }
        if let Some(cell) = &self.config.cell
            && matches!(label, Some(metrics::Endpoint::Stream | metrics::Endpoint::Socket | metrics::Endpoint::History))
        {
            fields.push(("aep-cell", Cow::Owned(cell.name.clone())));
        }
        ResponseContext { fields, endpoint: label.unwrap_or(metrics::Endpoint::Other) }
    }

    fn on_request(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, head: &RequestHead<'_>) -> Verdict {
        self.shared_token_users.release(conn);
        self.handle_request(out, conn, head)
    }

    fn temporary_refusal(&self, error: HttpError, head: &RequestHead<'_>) -> Option<Response> {
        let is_stream = self.metric_label(head) == Some(metrics::Endpoint::Stream) && head.method == "GET";
        (is_stream && crate::relay::stream_params::has_cursor(Target::parse(head.target)))
            .then(|| crate::relay::stream_params::retry_later_response(error == HttpError::Draining))
    }

    fn is_throttled(&self, conn: ConnId, now: Now) -> bool {
        self.guard.as_ref().is_some_and(|guard| guard.is_over_rate(conn, now))
    }

    fn serves_excess_connection(&self, head: &RequestHead<'_>) -> bool {
        // Monitoring must keep working at the connection limit.
        matches!(self.metric_label(head), Some(metrics::Endpoint::Health | metrics::Endpoint::Metrics))
            || self.route_may_use_publisher_reserve(head)
    }

    fn on_body(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, tag: u32, body: Vec<u8>) {
        if self.shared_token_users.is_revoked(conn) {
            return self.refuse_revoked_upload(out.outbox(), conn);
        }
        if let Some(guard) = &mut self.guard
            && let Err(denial) = guard.recheck_token_and_charge_body(out.out(), conn, tag, &body)
        {
            let format = |refused| self.protocols.access_error_response(conn, None, refused);
            return out.outbox().respond(conn, denial.into_response(format));
        }
        self.protocols.on_body(out, conn, tag, body);
    }

    fn refusal(&self, found: HttpError, conn: Option<ConnId>) -> Response {
        conn.and_then(|conn| self.protocols.error_response_for_connection(conn, found))
            .unwrap_or_else(|| refusal::http_error_response(found))
    }

    fn on_message(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, message: Message<'_>) -> Flow {
        self.protocols.on_message(out, conn, message)
    }

    fn on_drained(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) {
        self.protocols.on_write_queue_emptied(out, conn);
    }

    fn on_alarm(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) {
        self.protocols.on_alarm(out, conn);
    }

    fn on_overflow(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) {
        self.protocols.on_total_queue_limit_exceeded(out, conn);
    }

    fn on_mail(&mut self, out: &mut dyn Post<Self::Mail>, from: CoreId, mail: Self::Mail) {
        self.protocols.on_inter_core_message(out, from, mail);
    }

    fn on_iteration(&mut self, out: &mut dyn Post<Self::Mail>) -> Work {
        if self.guard.is_some() {
            self.poll_client_guard(out);
        }
        if self.shared_token_users.next_deadline().is_some() {
            self.poll_shared_token_users(out);
        }
        let work = self.handle_admin_query(out);
        self.protocols.on_loop_iteration(out).and(work)
    }

    fn next_deadline(&self) -> Option<Deadline> {
        let guard = self.guard.as_ref().and_then(|guard| guard.next_deadline());
        Deadline::earliest([self.protocols.next_deadline(), guard, self.shared_token_users.next_deadline()])
    }

    fn on_reload(&mut self) -> Option<Arc<Limits>> {
        let (config, limits, token_version) = self.live.current();
        self.shared_token_users.on_reload(token_version);
        self.cors = Cors::new(config.origins.clone());
        self.protocols.on_reload(&limits, config.access.control_enabled());
        self.protocols.set_cell(config.cell.as_ref());
        self.config = config;
        if let Some(description) = &mut self.description {
            description.invalidate();
        }
        self.guard = self.guard.take().or_else(|| ClientGuard::new_if_needed(self.auth.as_ref()?));
        if let Some(guard) = &mut self.guard {
            guard.on_reload();
        }
        Some(limits)
    }

    fn on_closing(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) {
        if let Some(guard) = &mut self.guard {
            guard.on_closing(conn);
        }
        self.anonymous_connections.remove(conn);
        self.shared_token_users.release(conn);
        self.protocols.on_closing(out, conn);
    }

    fn on_gone(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, ending: Ending) {
        self.protocols.on_connection_ended(out, conn, ending);
    }

    fn on_move_out(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) -> MovedState {
        let access = self.guard.as_mut().and_then(|guard| guard.detach_for_move(conn));
        let token_version = self.shared_token_users.release(conn);
        let anonymous = self.anonymous_connections.remove(conn);
        let protocol = self.protocols.on_connection_move_out(out, conn);
        Box::new(MovedClient { access, token_version, anonymous, protocol })
    }

    fn on_move_in(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, state: MovedState) {
        let Ok(client) = state.downcast::<MovedClient>() else { return };
        if let Some((access, link)) = client.access.zip(self.auth.as_ref()) {
            // This core may not have seen the reload that added scoped tokens yet.
            self.guard.get_or_insert_with(|| ClientGuard::new(link)).attach_after_move(out.outbox(), conn, access);
        }
        if let Some(permit) = client.anonymous {
            self.anonymous_connections.insert(conn, permit);
        }
        if let Some(version) = client.token_version {
            self.shared_token_users.attach_after_move(conn, version);
        }
        if let Some(protocol) = client.protocol {
            self.protocols.on_connection_move_in(out, conn, protocol);
        }
    }

    fn on_drain(&mut self, out: &mut dyn Post<Self::Mail>) {
        self.protocols.on_drain(out);
    }

    fn accepts_during_drain(&self, input: LateInput<'_>) -> bool {
        let path = match input {
            LateInput::Request(head) => Some(Target::parse(head.target).path),
            LateInput::Message(_) => None,
        };
        // Health checks are answered throughout the grace period.
        path.and_then(|path| routes::metric_label(path, false)) == Some(metrics::Endpoint::Health)
            || self.protocols.accepts_input_during_shutdown(input)
    }

    fn identity(&self, conn: ConnId) -> ClientIdentity {
        self.protocols.client_identity(conn)
    }

    fn is_quiescent(&self) -> bool {
        self.protocols.is_quiescent()
    }

    fn on_end(self) {
        self.protocols.on_core_stopped();
    }

    fn on_goodbye(&mut self, out: &mut dyn Post<Self::Mail>) -> Work {
        self.protocols.send_closing_messages(out)
    }
}
