//! Tracks which scoped token each connection uses, applies the per-client limits, and finds tokens that have lapsed
//! (expired, been revoked or lost grants).
//!
//! A gateway has a [`ClientGuard`] only once scoped tokens, anonymous clients or an address limit are configured.

pub(super) mod client_policy;
#[cfg(test)]
mod tests;
pub(crate) mod token_resolver;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use crate::auth::client_usage::{ClientUsage, ConnectionPermit};
use crate::auth::jwt::{TokenError, is_jwt};
use crate::auth::policy::ScopedToken;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{ConnId, ConnName, ConnectionKind, Outbox, Response};
use crate::ops::metrics::Endpoint;
use crate::ops::principals::{LimitScope, PrincipalPermit};
use crate::protocol::AccessRefusal;
use crate::protocol::body::BodyKind;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::moment::unix_millis;
use crate::protocol::principal::TokenLapse;
use crate::wire::http1::RequestHead;

use token_resolver::{DeferredToken, SharedAuth, TokenResolver};

/// How often a core compares the wall clock, which may jump, with the earliest expiry.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The number of connection slots that one event loop iteration checks.
pub(super) const CHECKS_PER_ITERATION: u32 = 1024;

const ADDRESS_FULL: &str = "AEP_ADDRESS_CONNECTIONS: too many connections from this IP address; close one and retry";
const PRINCIPAL_FULL: &str =
    "AEP_PRINCIPAL_CONNECTIONS: too many connections for this token or JWT subject; close one and retry";
const SHARED_LIMIT_FULL: &str =
    "[[auth.limit]]: the clients that share this limit have too many connections; retry later";

/// Counts a connection for its principal, and for its address if that has a limit.
type Permits = (PrincipalPermit, Option<ConnectionPermit>);

/// A refusal, and the header that explains it.
#[derive(Debug)]
pub(super) struct Denial(AccessRefusal, Option<(&'static str, String)>);

impl Denial {
    /// Counts a refused token, and returns its denial.
    fn from_token_error(out: &dyn Outbox, error: TokenError) -> Self {
        out.metrics().tokens_refused.increment(error.metric_label());
        if let TokenError::Unavailable(reason, seconds) = error {
            return Self(AccessRefusal::Unverifiable(reason), Some(("retry-after", seconds.to_string())));
        }
        let challenge = format!("Bearer error=\"invalid_token\", error_description=\"{}\"", error.reason());
        Self(AccessRefusal::InvalidToken, Some(("www-authenticate", challenge)))
    }

    fn over_limit(detail: &'static str, wait_ms: u64) -> Self {
        Self(AccessRefusal::OverLimit(detail), Some(("retry-after", wait_ms.div_ceil(1000).max(1).to_string())))
    }

    /// Builds the response. `format` builds a refusal in the error format of the request's protocol.
    pub(super) fn into_response(self, format: impl FnOnce(AccessRefusal) -> Response) -> Response {
        let mut response = format(self.0);
        if let Some((name, value)) = self.1 {
            response.fields.retain(|(other, _)| *other != name);
            response.fields.extend([(name, Cow::Owned(value)), ("access-control-expose-headers", Cow::Borrowed(name))]);
        }
        response
    }
}

/// The token and connection permits of a connection's latest request.
#[derive(Debug)]
struct GuardedRequest {
    token: Option<Arc<ScopedToken>>,
    endpoint: Option<Endpoint>,
    /// Whether the request opens a stream or a WebSocket.
    is_long_lived: bool,
    /// Whether the request's body, if any, consists of events.
    has_events: bool,
    _permits: Option<Permits>,
}

impl GuardedRequest {
    /// Gives an open stream or WebSocket the policy that follows from the current `[[auth.limit]]` entries.
    fn renew_client_policy(&self, out: &mut dyn Outbox, conn: ConnId) {
        if let Some(token) = self.token.as_ref().filter(|_| self.is_long_lived) {
            client_policy::record_principal(out, conn, &token.principal, self.endpoint);
        }
    }
}

/// A connection's token and permits, on their way to another core.
#[derive(Debug)]
pub(super) struct MovedAccess {
    request: GuardedRequest,
    /// Set for an HTTP request, so that the other core need not verify its JWT again.
    verified: Option<DeferredToken>,
}

#[derive(Debug)]
pub(super) struct ClientGuard {
    tokens: TokenResolver,
    usage: Arc<ClientUsage>,
    requests: ConnMap<GuardedRequest>,
    check_at: Deadline,
    /// No token of a stream or WebSocket expires before this time, in milliseconds since 1970.
    earliest_expiry: u64,
    /// The policy version at the start of the last scan for lapsed tokens.
    scanned_version: u64,
    /// The next slot of the scan in progress.
    scan: Option<u32>,
    /// Whether that scan follows a reload, and so renews the connections' policies.
    renews_policies: bool,
}

impl ClientGuard {
    /// Creates a guard if the current settings need one.
    pub(super) fn new_if_needed(link: &Arc<SharedAuth>) -> Option<Box<Self>> {
        let authority = &link.authority;
        (!authority.policy().is_empty() || authority.usage.limits.address_connections.is_some())
            .then(|| Self::new(link))
    }

    pub(super) fn new(link: &Arc<SharedAuth>) -> Box<Self> {
        Box::new(Self {
            tokens: TokenResolver::new(Arc::clone(link)),
            usage: Arc::clone(&link.authority.usage),
            requests: ConnMap::default(),
            check_at: Deadline(0),
            earliest_expiry: u64::MAX,
            scanned_version: 0,
            scan: None,
            renews_policies: false,
        })
    }

    /// Begins a scan that applies a changed `backpressure` to the open connections.
    pub(super) fn on_reload(&mut self) {
        (self.scan, self.renews_policies) = (Some(0), true);
    }

    /// Returns the grants of clients without a token, if `[auth.anonymous]` is configured.
    pub(super) fn anonymous_token(&mut self) -> Option<Arc<ScopedToken>> {
        self.tokens.policy().0.anonymous_token().cloned()
    }

    /// Returns whether `token` looks like a JWT and some issuer may sign clients in to device relay accounts.
    pub(super) fn is_sign_in_jwt(&mut self, token: &[u8]) -> bool {
        is_jwt(token) && self.tokens.policy().0.issuers().iter().any(|issuer| issuer.settings.account_prefix.is_some())
    }

    /// Resolves a scoped token. Returns `None` if the request must be deferred.
    pub(super) fn authenticate(
        &mut self,
        out: &dyn Outbox,
        conn: ConnId,
        token: &[u8],
    ) -> Option<Result<Arc<ScopedToken>, Denial>> {
        Some(self.tokens.resolve(out, conn, token)?.map_err(|error| {
            debug!(
                conn = %ConnName(out.core(), conn),
                reason = error.reason(),
                client = out.client_report(conn).address_for_log(),
                "token refused"
            );
            Denial::from_token_error(out, error)
        }))
    }

    /// Records a request that goes to a protocol, unless it exceeds a connection limit.
    pub(super) fn register_request(
        &mut self,
        out: &dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        endpoint: Option<Endpoint>,
        token: Option<Arc<ScopedToken>>,
    ) -> Result<(), Denial> {
        let has_events = matches!(endpoint, Some(Endpoint::Events | Endpoint::SessionEvents));
        let is_long_lived = head.method == "GET"
            && matches!(
                endpoint,
                Some(Endpoint::Stream | Endpoint::Socket | Endpoint::SessionEvents | Endpoint::DeviceSocket)
            );
        let permits = is_long_lived.then(|| self.acquire_permits(out, conn, head, token.as_deref())).transpose()?;
        if is_long_lived || token.is_some() {
            self.requests
                .insert(conn, GuardedRequest { token, endpoint, is_long_lived, has_events, _permits: permits });
        }
        Ok(())
    }

    /// Counts a stream or WebSocket for its address and its principal.
    ///
    /// An issuer's JWTs without `sub` count as one principal.
    fn acquire_permits(
        &mut self,
        out: &dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        token: Option<&ScopedToken>,
    ) -> Result<Permits, Denial> {
        let limits = &self.usage.limits;
        let mut by_address = None;
        if let Some(max) = limits.address_connections
            && let Some(address) = limits
                .proxies
                .client_address(out.peer(conn).map(|peer| peer.ip()), head.fields_named("x-forwarded-for"))
        {
            by_address =
                Some(self.usage.try_acquire_permit(address, max).ok_or_else(|| Denial::over_limit(ADDRESS_FULL, 0))?);
        }

        let principal = token.map_or(self.usage.principals.main(), |token| &token.principal.usage);
        let by_principal = principal.try_acquire_permit(out.is_above_limit(conn)).map_err(|scope| {
            let is_shared = scope == LimitScope::Shared || token.is_some_and(|token| token.principal.is_anonymous());
            Denial::over_limit(if is_shared { SHARED_LIMIT_FULL } else { PRINCIPAL_FULL }, 0)
        })?;

        if let Some(token) = token {
            self.earliest_expiry = self.earliest_expiry.min(token.expires_ms);
        }
        Ok((by_principal, by_address))
    }

    /// Checks that the token is still valid after an upload, and charges the body's lines and bytes to its principal.
    ///
    /// A token that has lapsed during the upload gets 401.
    pub(super) fn recheck_token_and_charge_body(
        &mut self,
        out: &dyn Outbox,
        conn: ConnId,
        tag: u32,
        body: &[u8],
    ) -> Result<(), Denial> {
        let Some(GuardedRequest { token: Some(token), has_events, .. }) = self.requests.get(conn) else {
            return Ok(());
        };

        let checked = self.tokens.policy().0.check_token_still_valid(token, unix_millis(out.time_of_day()));
        checked.map_err(|lapse| Denial::from_token_error(out, lapse.into()))?;

        if !has_events {
            return Ok(());
        }
        let events = match BodyKind::from_body_callback_tag(tag) {
            BodyKind::Single => 1,
            BodyKind::Lines => memchr::memchr_iter(b'\n', body).count() + usize::from(!body.ends_with(b"\n")),
        };

        token.principal.usage.try_charge_rate_limits(events, body.len(), out.now()).map_err(|at| {
            Denial::over_limit(
                if token.principal.usage.shared_rates_blocked_until(out.now()).is_some() {
                    "[[auth.limit]]: the clients that share this limit are publishing too fast; retry later"
                } else if token.principal.usage.is_over_byte_rate(out.now()) {
                    "AEP_PRINCIPAL_BYTE_RATE: this token or JWT subject is publishing too many bytes; retry later"
                } else {
                    "AEP_PRINCIPAL_RATE: this token or JWT subject is publishing too fast; retry later"
                },
                at.0 - out.now().0,
            )
        })
    }

    /// Returns whether the principal of a connection's latest request is above one of its rate limits.
    pub(super) fn is_over_rate(&self, conn: ConnId, now: Now) -> bool {
        let token = self.requests.get(conn).and_then(|request| request.token.as_ref());
        token.is_some_and(|token| token.principal.usage.is_over_rate(now))
    }

    /// Forgets a connection's latest request, and releases its connection permits.
    pub(super) fn release_request(&mut self, conn: ConnId) {
        self.requests.remove(conn);
    }

    pub(super) fn on_closing(&mut self, conn: ConnId) {
        self.release_request(conn);
        self.tokens.remove_deferred_token(conn);
    }

    /// Keeps the token that has just admitted a request, because the request will be presented again.
    pub(super) fn keep_token_for_repeated_request(&mut self, conn: ConnId) {
        let token = self.requests.get(conn).and_then(|request| request.token.as_ref());
        // An anonymous request has resolved no token, so its grants would be kept for another client's.
        if let Some(token) = token.filter(|token| !token.principal.is_anonymous()) {
            self.tokens.keep_token_for_next_resolve(conn, token);
        }
    }

    /// Forgets a connection that leaves this core. It keeps its connection permits.
    pub(super) fn detach_for_move(&mut self, conn: ConnId) -> Option<MovedAccess> {
        let verified = self.tokens.remove_deferred_token(conn);
        Some(MovedAccess { request: self.requests.remove(conn)?, verified })
    }

    pub(super) fn attach_after_move(&mut self, out: &mut dyn Outbox, conn: ConnId, access: MovedAccess) {
        let MovedAccess { request, verified } = access;
        if request.is_long_lived
            && let Some(token) = &request.token
        {
            // The scans of both cores may have missed the connection, so a lapsed token needs another one.
            let is_valid =
                self.tokens.policy().0.check_token_still_valid(token, unix_millis(out.time_of_day())).is_ok();
            self.earliest_expiry = self.earliest_expiry.min(if is_valid { token.expires_ms } else { 0 });
        }
        request.renew_client_policy(out, conn);
        if let Some(verified) = verified {
            self.tokens.insert_deferred_token(conn, verified);
        }
        self.requests.insert(conn, request);
    }

    pub(super) fn principal(&self, conn: ConnId) -> Option<&str> {
        Some(&self.requests.get(conn)?.token.as_ref()?.principal.name)
    }

    pub(super) fn next_deadline(&self) -> Option<Deadline> {
        if self.scan.is_some() { Some(Deadline(0)) } else { (!self.requests.is_empty()).then_some(self.check_at) }
    }

    /// Resumes deferred requests. Returns the streams and WebSockets to end because their tokens have lapsed.
    ///
    /// A lapsed token's connection closes after the data that is already queued. On `/socket`, a `closing` frame says
    /// where to resume with a new token.
    pub(super) fn resume_deferred_and_find_lapsed(&mut self, out: &mut dyn Outbox) -> Vec<(ConnId, TokenLapse)> {
        self.tokens.resume_verified_requests(out);

        let (policy, version) = self.tokens.policy();
        if self.scan.is_none() && (self.check_at.is_due(out.now()) || version != self.scanned_version) {
            self.check_at = out.now().after(CHECK_INTERVAL);
            if version != self.scanned_version || self.earliest_expiry <= unix_millis(out.time_of_day()) {
                self.scan = Some(0);
                self.scanned_version = version;
                self.earliest_expiry = u64::MAX;
            }
        }

        let Some(first) = self.scan else { return Vec::new() };
        let end = first + CHECKS_PER_ITERATION;
        let now_ms = unix_millis(out.time_of_day());
        let mut lapsed = Vec::new();
        self.scan = (end < self.requests.slot_count()).then_some(end);

        for (conn, request) in (first..end).filter_map(|slot| self.requests.get_by_slot(slot)) {
            if !request.is_long_lived {
                continue;
            }
            let Some(token) = &request.token else { continue };
            if self.renews_policies {
                request.renew_client_policy(out, conn);
            }
            let kind = || Some(out.survey().facts(conn)?.kind);
            match policy.check_token_still_valid(token, now_ms) {
                Ok(()) => self.earliest_expiry = self.earliest_expiry.min(token.expires_ms),
                // A stream can only be ended once its response has begun, so the next scan tries again.
                Err(_) if kind() == Some(ConnectionKind::Http) => self.earliest_expiry = 0,
                Err(lapse) => lapsed.push((conn, lapse)),
            }
        }

        self.renews_policies &= self.scan.is_some();
        lapsed
    }
}
