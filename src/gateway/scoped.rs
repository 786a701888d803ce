//! The gateway's handling of requests when scoped tokens or per-client limits are configured.

use std::sync::Arc;

use tracing::info;

use super::guard::{ClientGuard, Denial};
use super::protocols::MailOf;
use super::routes::OwnEndpoint;
use super::watch::Watchable;
use super::{Gateway, Handler, HandlerOf};
use crate::auth::policy::ScopedToken;
use crate::engine::service::{ConnId, ConnName, Outbox, Post, Verdict};
use crate::ops::auth::presented;
use crate::ops::metrics::Endpoint;
use crate::protocol::routes::{Auth, Route};
use crate::protocol::{AccessRefusal, Protocol, Request, refusal};
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

impl<A: Protocol, B: Protocol, C: Protocol> Gateway<A, B, C> {
    /// Authenticates a request, applies the limits and routes it.
    #[inline(never)]
    pub(super) fn on_guarded_request(
        &mut self,
        guard: &mut ClientGuard,
        out: &mut dyn Post<MailOf<A, B, C>>,
        conn: ConnId,
        head: &RequestHead<'_>,
    ) -> Verdict {
        guard.leave(conn);
        self.protocols.release(conn);
        let (target, label) = (Target::parse(head.target), self.label(head));
        let (segment, route) = self.find(target.path, head).map(|found| (found.segment, found.route)).unzip();
        let (handler, token) = match self.identify(guard, out.out(), conn, head, route) {
            Ok(admitted) => admitted,
            Err(verdict) => return verdict,
        };
        let principal = token.as_ref().map(|token| Arc::clone(&token.principal));
        let endpoint = match (handler, principal.as_ref().map(|principal| principal.inspect)) {
            (Handler::Protocol(endpoint), _) => endpoint,
            (Handler::Own(OwnEndpoint::Health), Some(inspect)) => {
                return Verdict::Respond(self.health(out.out(), inspect));
            }
            (Handler::Own(OwnEndpoint::Metrics), Some(false)) => {
                return Verdict::Respond(refusal::access_response(AccessRefusal::NO_INSPECT));
            }
            (Handler::Own(endpoint), _) => return Verdict::Respond(self.serve(out.out(), endpoint, head, target)),
        };
        if let Err(denial) = guard.enter(out.out(), conn, head, label, token) {
            return self.deny(conn, target, denial);
        }
        let request = Request { head, target, segment: segment.flatten(), is_foreign: !self.cors.admits(head) };
        let verdict = self.protocols.on_request(out, conn, endpoint, &request, principal.as_ref());
        if matches!(verdict, Verdict::Respond(_)) {
            guard.leave(conn);
        }
        verdict
    }

    /// Runs the usual checks, but lets a valid scoped token stand in for `AEP_TOKEN`. Returns that token, if any.
    #[expect(clippy::type_complexity, reason = "the handler's type depends on all three protocols")]
    fn identify(
        &self,
        guard: &mut ClientGuard,
        out: &dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        route: Option<Route<HandlerOf<A, B, C>>>,
    ) -> Result<(HandlerOf<A, B, C>, Option<Arc<ScopedToken>>), Verdict> {
        let (target, label) = (Target::parse(head.target), self.label(head));
        let accepts_query_token = self.accepts_query_token(head, target) && label != Some(Endpoint::Devices);
        let query = target.first_lossy("access_token").filter(|_| accepts_query_token);
        let scoped = match (&route, presented(head.field("authorization"), query.as_deref())) {
            (Some(Route::To(Auth::Own, handler)), Some(text)) => {
                guard.is_sign_in_jwt(text).then_some((Auth::Own, *handler, text))
            }
            (Some(Route::To(auth, handler)), Some(text)) if !self.is_authorized(head, target) => {
                Some((*auth, *handler, text))
            }
            _ => None,
        };
        let Some((auth, handler, text)) = scoped else {
            return self.admit(head, target, route).map(|handler| (handler, None)).map_err(Verdict::Respond);
        };
        // The host and origin checks come before the token.
        self.admit(head, target, Some(Route::To(Auth::Open, handler))).map_err(Verdict::Respond)?;
        match guard.authenticate(out, conn, text).ok_or(Verdict::Defer)? {
            Ok(token) => Ok((handler, Some(token))),
            Err(_) if auth == Auth::Open => Ok((handler, None)),
            Err(denial) => Err(self.deny(conn, target, denial)),
        }
    }

    fn deny(&self, conn: ConnId, target: Target<'_>, denial: Denial) -> Verdict {
        Verdict::Respond(denial.response(|refused| self.protocols.refuse_access(conn, Some(target.path), refused)))
    }

    /// Resumes deferred requests, and ends the connections whose tokens have lapsed.
    #[inline(never)]
    pub(super) fn run_guard(&mut self, out: &mut dyn Post<MailOf<A, B, C>>) {
        let Some(guard) = &mut self.guard else { return };
        for (conn, lapse) in guard.on_turn(out.outbox()) {
            let name = ConnName(out.out().core(), conn);
            info!(
                conn = %name,
                principal = guard.principal(conn),
                reason = lapse.word(),
                "closing a connection because its token expired, was revoked or lost permissions"
            );
            self.protocols.end_access(out, conn, lapse);
        }
    }
}
