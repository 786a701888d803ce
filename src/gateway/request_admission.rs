//! Admits an HTTP request and passes it to its handler.
//!
//! The checks run in this order: host, origin, path, method, token and connection limits. Scoped tokens and connection
//! limits apply only if the gateway has a [`ClientGuard`](super::client_guard::ClientGuard).
//!
//! A 405 has `Allow`, and a 401 has `WWW-Authenticate: Bearer`.

use std::borrow::Cow;
use std::sync::Arc;

use super::client_guard::{Denial, client_policy};
use super::protocol_dispatch::MailOf;
use super::{Gateway, Handler, HandlerOf, cross_origin, page, publisher_reserve, routes};
use crate::auth::policy::ScopedToken;
use crate::engine::service::{ConnId, HttpError, Outbox, Post, Response, Service, Verdict};
use crate::ops::auth::{OWN_PROCESS_HEADER, is_own_process, presented_token};
use crate::ops::metrics::Endpoint;
use crate::ops::origins::Origins;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::protocol::routes::{Auth, Match, Route};
use crate::protocol::{Protocol, Refused, Request};
use crate::wire::http1::RequestHead;
use crate::wire::url::{Target, authority};

const FOREIGN_ORIGIN: &str = "AEP_ORIGINS: the request's Origin is not in the allowed list";
const FOREIGN_SITE: &str = "a relay without a token accepts no requests from other websites or from local files; serve \
                            the page from localhost, list its origin and the relay's in AEP_ORIGINS, or set AEP_TOKEN";
const FOREIGN_ORIGIN_ADMIN: &str = "the admin listener accepts no requests from pages of other origins";
const MISDIRECTED: &str = "AEP_HOSTS: the request's Host is not in the allowed list";
const PUBLIC_HOST: &str = "a relay without a token accepts only local names in the Host header; set AEP_TOKEN, or \
                           list every name that clients use in AEP_HOSTS";
const FORWARDED_HOST: &str = "a relay without a token checks X-Forwarded-Host and Forwarded like Host; set AEP_TOKEN, \
                              or list every name that clients use in AEP_HOSTS";
const FORWARDED_HOST_ADMIN: &str = "an admin listener without a token checks X-Forwarded-Host and Forwarded like Host; \
                                    set AEP_ADMIN_TOKEN, or list every name that clients use in AEP_ADMIN_HOSTS";
const MISDIRECTED_ADMIN: &str = "AEP_ADMIN_HOSTS: the request's Host is not in the allowed list";
const AMBIENT_TOKEN: &str = "the request looks like one from a page of another origin, which may not use a token that a \
                             proxy adds for the user; send your own token in the access_token parameter, or send an \
                             Origin that AEP_ORIGINS lists";

/// A client's scoped or anonymous token, and its principal.
type IdentifiedClient = (Arc<ScopedToken>, Arc<Principal>);

/// A request that has passed every check.
struct AdmittedRequest<'a, H> {
    handler: H,
    /// The path parameter, still percent-encoded.
    segment: Option<&'a str>,
    /// Set if the request carries a valid scoped token, or is admitted as anonymous.
    principal: Option<Arc<Principal>>,
}

impl<A: Protocol, B: Protocol, C: Protocol> Gateway<A, B, C> {
    /// Checks a request, and then refuses it, serves it or passes it to a protocol.
    pub(super) fn handle_request(
        &mut self,
        out: &mut dyn Post<MailOf<A, B, C>>,
        conn: ConnId,
        head: &RequestHead<'_>,
    ) -> Verdict {
        if let Some(guard) = &mut self.guard {
            guard.release_request(conn);
        }

        let target = Target::parse(head.target);
        let stripped = self.must_ignore_auth_header(head).then(|| head.without_header("authorization"));
        let head = stripped.as_ref().unwrap_or(head);

        let mut admitted = self.run_admission_checks(out, conn, head, target, stripped.is_some());
        if out.out().is_above_limit(conn) && self.route_may_use_publisher_reserve(head) {
            let may_continue = match &admitted {
                Ok(request) => self.admit_from_reserve(out.outbox(), conn, head, request.principal.as_deref()),
                // A browser asks for permission before it publishes.
                Err(verdict) => matches!(verdict, Verdict::Defer) || head.method == "OPTIONS",
            };
            if !may_continue {
                admitted = Err(Verdict::Respond(publisher_reserve::reject_connection(out.out())));
            }
        }

        let mut verdict = match admitted {
            Ok(AdmittedRequest { handler: Handler::Protocol(endpoint), segment, principal }) => {
                let request = Request { head, target, segment, is_foreign: self.is_foreign(out.out(), head) };
                let verdict = self.protocols.on_request(out, conn, endpoint, &request, principal.as_ref());
                if let (Some(guard), Verdict::Defer) = (&mut self.guard, &verdict) {
                    guard.keep_token_for_repeated_request(conn);
                }
                verdict
            }
            Ok(AdmittedRequest { handler: Handler::Own(endpoint), principal, .. }) => {
                self.protocols.detach_connection(conn);
                Verdict::Respond(self.serve_gateway_endpoint(out.out(), endpoint, head, target, principal.as_deref()))
            }
            Err(verdict) => {
                self.protocols.detach_connection(conn);
                verdict
            }
        };

        if let (Some(guard), Verdict::Respond(response)) = (&mut self.guard, &mut verdict) {
            // An answered request no longer counts toward the connection limits.
            guard.release_request(conn);
            // An `EventSource` never reconnects after an error status, so a stream may need a retry message instead.
            if matches!(response.status, 429 | 503)
                && let Some(retry) = self.temporary_refusal(HttpError::Busy, head)
            {
                *response = retry;
            }
        }

        verdict
    }

    /// Returns whether the request's origin could not open a WebSocket with the same credentials.
    fn is_foreign(&self, out: &dyn Outbox, head: &RequestHead<'_>) -> bool {
        let may_carry_commands = out.limits().post_commands && head.method == "POST";
        // `origin_refusal` has applied the default without authentication to every route that it protects.
        (self.config.origins != Origins::Local && !self.cors.allows_write_or_upgrade(head))
            || (may_carry_commands && cross_origin::is_token_refused_on_websocket(head, &self.config.origins))
    }

    /// Returns whether the request's bearer header must not count, because a proxy added it for another origin's page.
    fn must_ignore_auth_header(&self, head: &RequestHead<'_>) -> bool {
        let opens_session = || self.metric_label(head) == Some(Endpoint::SessionEvents);
        cross_origin::has_proxy_added_cross_origin_token(head, &self.config.origins, opens_session)
    }

    /// Runs all checks. Fails with the response to send, or with [`Verdict::Defer`] while a JWT is being verified.
    fn run_admission_checks<'a>(
        &mut self,
        out: &mut dyn Post<MailOf<A, B, C>>,
        conn: ConnId,
        head: &RequestHead<'_>,
        target: Target<'a>,
        is_header_ignored: bool,
    ) -> Result<AdmittedRequest<'a, HandlerOf<A, B, C>>, Verdict> {
        let refused =
            |code, detail: &'static str| Err(Verdict::Respond(Refusal::new(code, detail).response(Vec::new())));
        if let Some(detail) = self.host_refusal(head) {
            return refused(HttpCode::Misdirected, detail);
        }
        if let Some(detail) = self.origin_refusal(head, target) {
            return refused(HttpCode::ForbiddenOrigin, detail);
        }
        let Some(Match { segment, route }) = self.find_route(target.path, head) else {
            return refused(HttpCode::NotFound, routes::not_found_detail(target.path));
        };
        let (auth, handler) = match route {
            Route::To(auth, handler) => (auth, handler),
            Route::Preflight(allow) => return Err(Verdict::Respond(self.cors.preflight_response(allow, head))),
            Route::NotAllowed(allow) => {
                return Err(Verdict::Respond(self.error_response_with_header(
                    target.path,
                    Refused::Method,
                    ("allow", Cow::Owned(allow)),
                )));
            }
        };

        if is_header_ignored && self.needs_auth_header(head, target, auth) {
            return refused(HttpCode::ForbiddenOrigin, AMBIENT_TOKEN);
        }
        if matches!(handler, Handler::Own(routes::OwnEndpoint::Metrics))
            && self.config.access.opens_metrics(head.field("authorization"))
        {
            return Ok(AdmittedRequest { handler, segment, principal: None });
        }

        let (token, principal) =
            if self.guard.is_some() { self.identify_client(out.outbox(), conn, head, target, auth)? } else { None }
                .unzip();
        if token.is_none() {
            self.check_shared_token(head, target, auth).map_err(Verdict::Respond)?;
            if head.method == "GET" && is_own_process(head.field(OWN_PROCESS_HEADER)) {
                // The subscription behind `/tail` ends with its client's token, not with the shared token.
                out.outbox().record_admin_tail(conn);
            } else {
                self.shared_token_users.record_request(conn, auth);
            }
        }
        if self.guard.is_some() && principal.as_ref().map_or(auth != Auth::Open, |client| !client.is_anonymous()) {
            // A proxy uses one connection for clients with and without a token.
            self.anonymous_connections.remove(conn);
        }
        if self.guard.is_some() && matches!(handler, Handler::Protocol(_)) {
            self.check_connection_limits(out.out(), conn, head, target, token)?;
        }
        Ok(AdmittedRequest { handler, segment, principal })
    }

    /// Returns whether the route needs a token, and the request has none in its query.
    fn needs_auth_header(&self, head: &RequestHead<'_>, target: Target<'_>, auth: Auth) -> bool {
        let needs_token = match auth {
            Auth::Open => false,
            Auth::Own => true,
            Auth::Token | Auth::TokenOrAnonymous | Auth::TokenOrForbidden => self.config.access.control_enabled(),
        };
        needs_token
            && !(self.accepts_query_token(head.method, target.path)
                && target.first_query_value_lossy("access_token").is_some())
    }

    /// Returns why the request's host is refused, if it is. A request without `Host` (HTTP/1.0) passes, because
    /// browsers always send that header. Without a token, the hosts that a proxy reports must be allowed too.
    fn host_refusal(&self, head: &RequestHead<'_>) -> Option<&'static str> {
        let hosts = self.config.hosts.as_ref()?;
        // Only the admin listener is limited to its own origin.
        let is_admin = || self.config.origins == Origins::Own;
        // An absolute-form target overrides `Host` (RFC 9112 §3.2.2).
        let host = authority(head.target).map(str::as_bytes).or_else(|| head.field("host"));
        if host.is_none_or(|host| hosts.allows(host)) {
            let is_refused = !self.config.access.has_token()
                && has_forwarded_host(head, |host| !hosts.allows(host))
                && !self.needs_no_default_protection(head);
            is_refused.then(|| if is_admin() { FORWARDED_HOST_ADMIN } else { FORWARDED_HOST })
        } else if hosts.is_default() {
            (!self.needs_no_default_protection(head)).then_some(PUBLIC_HOST)
        } else if is_admin() {
            Some(MISDIRECTED_ADMIN)
        } else {
            Some(MISDIRECTED)
        }
    }

    /// Returns why the request's origin is refused, if it is.
    fn origin_refusal(&self, head: &RequestHead<'_>, target: Target<'_>) -> Option<&'static str> {
        match self.config.origins {
            Origins::Any => None,
            Origins::Local => self.is_from_other_website(head, target).then_some(FOREIGN_SITE),
            Origins::Own => (!self.cors.allows_write_or_upgrade(head)).then_some(FOREIGN_ORIGIN_ADMIN),
            // CORS hides the response to a read, and a WebSocket upgrade checks the origin itself.
            Origins::Listed(_) if matches!(head.method, "GET" | "HEAD" | "OPTIONS") => None,
            Origins::Listed(_) => (!self.cors.allows_write_or_upgrade(head)).then_some(FOREIGN_ORIGIN),
        }
    }

    /// Returns whether another website asks for something that a relay without authentication must keep from it.
    fn is_from_other_website(&self, head: &RequestHead<'_>, target: Target<'_>) -> bool {
        if head.field("origin").is_none() {
            // The page cannot read this response, but opening a session's stream affects its deliveries.
            return head.method == "GET"
                && cross_origin::is_embedded_by_other_origin(head)
                && self.metric_label(head) == Some(Endpoint::SessionEvents);
        }
        // A page needs the preflight and the client to get as far as the refusal, which names the remedy.
        let is_public = head.method == "OPTIONS" || page::is_script_path(target.path);
        !(self.cors.allows_write_or_upgrade(head) || is_public || self.needs_no_default_protection(head))
    }

    /// Returns whether the route is the health check, or authenticates its clients even if the relay has no token.
    #[cold]
    fn needs_no_default_protection(&self, head: &RequestHead<'_>) -> bool {
        matches!(self.metric_label(head), Some(Endpoint::Health | Endpoint::Devices | Endpoint::DeviceSocket))
    }

    /// Returns the request's scoped or anonymous token and its principal, and reports that principal to the engine.
    #[inline(never)]
    fn identify_client(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        target: Target<'_>,
        auth: Auth,
    ) -> Result<Option<IdentifiedClient>, Verdict> {
        let (principal, token) = if let Some(token) = self.verify_scoped_token(out, conn, head, target, auth)? {
            (Arc::clone(&token.principal), token)
        } else if let Some(token) = self.anonymous_token(head, target, auth) {
            (self.admit_anonymous(out, conn, head, &token).map_err(Verdict::Respond)?, token)
        } else {
            return Ok(None);
        };
        // Only a GET reads events, so publishing needs no lookup.
        let endpoint = if head.method == "GET" { self.metric_label(head) } else { None };
        client_policy::record_principal(out, conn, &principal, endpoint);
        Ok(Some((token, principal)))
    }

    /// Verifies the request's scoped token, which a client may present instead of `AEP_TOKEN`.
    ///
    /// Returns `None` if the request has no scoped token or needs none. An open route ignores an invalid token. A route
    /// that authenticates clients itself takes only the JWTs that sign in to an account.
    ///
    /// If a request has a token in both `Authorization` and `access_token`, `AEP_TOKEN` is accepted in either place,
    /// and otherwise the header decides.
    fn verify_scoped_token(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        target: Target<'_>,
        auth: Auth,
    ) -> Result<Option<Arc<ScopedToken>>, Verdict> {
        let accepts_query =
            self.accepts_query_token(head.method, target.path) && self.metric_label(head) != Some(Endpoint::Devices);
        let query = if accepts_query { target.first_query_value_lossy("access_token") } else { None };
        let Some(text) = presented_token(head.field("authorization"), query.as_deref()) else { return Ok(None) };

        if auth != Auth::Own && self.is_authorized(head, target) {
            return Ok(None);
        }
        let Some(guard) = &mut self.guard else { return Ok(None) };
        if auth == Auth::Own && !guard.is_sign_in_jwt(text) {
            return Ok(None);
        }

        match guard.authenticate(out, conn, text).ok_or(Verdict::Defer)? {
            Ok(token) => Ok(Some(token)),
            Err(_) if auth == Auth::Open => Ok(None),
            Err(denial) => Err(self.deny_access(conn, target, denial)),
        }
    }

    /// Checks `AEP_TOKEN`, if the route requires it.
    fn check_shared_token(&self, head: &RequestHead<'_>, target: Target<'_>, auth: Auth) -> Result<(), Response> {
        match auth {
            Auth::TokenOrForbidden if !self.config.access.control_enabled() => {
                Err(self.error_response_for_path(target.path, Refused::Forbidden))
            }
            Auth::Token | Auth::TokenOrAnonymous | Auth::TokenOrForbidden if !self.is_authorized(head, target) => {
                Err(self.error_response_with_header(
                    target.path,
                    Refused::Unauthorized,
                    ("www-authenticate", Cow::Borrowed("Bearer")),
                ))
            }
            Auth::Open | Auth::Own | Auth::Token | Auth::TokenOrAnonymous | Auth::TokenOrForbidden => Ok(()),
        }
    }

    /// Returns whether the request carries `AEP_TOKEN`, or none is configured.
    pub(super) fn is_authorized(&self, head: &RequestHead<'_>, target: Target<'_>) -> bool {
        let access = &self.config.access;
        access.permits(head.field("authorization"), None)
            || (self.accepts_query_token(head.method, target.path)
                && access.permits(None, target.first_query_value_lossy("access_token").as_deref()))
    }

    /// Returns whether the token may be in the query. Browsers cannot set headers on EventSource and WebSocket, and
    /// the reference relay also allows the query when publishing.
    pub(super) fn accepts_query_token(&self, method: &str, path: &str) -> bool {
        (method == "GET" || path == "/events") && self.config.origins != Origins::Own
    }

    /// Registers the request and its token with the guard, unless it exceeds a per-client connection limit.
    #[inline(never)]
    fn check_connection_limits(
        &mut self,
        out: &dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        target: Target<'_>,
        token: Option<Arc<ScopedToken>>,
    ) -> Result<(), Verdict> {
        let label = self.metric_label(head);
        let Some(guard) = &mut self.guard else { return Ok(()) };
        guard.register_request(out, conn, head, label, token).map_err(|denial| self.deny_access(conn, target, denial))
    }

    /// Builds an error response in the format of the path's protocol, with `field` as its first header.
    fn error_response_with_header(
        &self,
        path: &str,
        refused: Refused,
        field: (&'static str, Cow<'static, str>),
    ) -> Response {
        let mut response = self.error_response_for_path(path, refused);
        response.fields.insert(0, field);
        response
    }

    fn error_response_for_path(&self, path: &str, refused: Refused) -> Response {
        self.protocols.error_response_for_path(path, refused).unwrap_or_else(|| refusal::rejection_response(refused))
    }

    fn deny_access(&self, conn: ConnId, target: Target<'_>, denial: Denial) -> Verdict {
        Verdict::Respond(
            denial.into_response(|refused| self.protocols.access_error_response(conn, Some(target.path), refused)),
        )
    }
}

/// Returns whether a proxy reports a host that satisfies `predicate`, in `X-Forwarded-Host` or `Forwarded` (RFC 7239).
///
/// Separators count even within quotes, so that a client's unclosed quote cannot hide what a proxy appends.
fn has_forwarded_host(head: &RequestHead<'_>, predicate: impl Fn(&[u8]) -> bool) -> bool {
    let matches = |host: &[u8]| !host.trim_ascii().is_empty() && predicate(host.trim_ascii());
    let names_match = |parameter: &[u8]| {
        let Some((name, value)) = parameter.trim_ascii().split_at_checked("host=".len()) else { return false };
        let unquoted = value.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
        name.eq_ignore_ascii_case(b"host=") && matches(unquoted.unwrap_or(value))
    };
    head.fields_named("x-forwarded-host").any(|list| list.split(|byte| *byte == b',').any(matches))
        || head.fields_named("forwarded").any(|list| list.split(|byte| b",;".contains(byte)).any(names_match))
}
