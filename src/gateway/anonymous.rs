//! Admits a client without a token as the principal `anonymous`, if `[auth.anonymous]` allows the route.
//!
//! Anonymous clients together hold at most half of the connections. A connection counts from its first anonymous
//! request until it closes or presents a valid token, so an idle keep-alive connection counts too.

use std::sync::{Arc, Once};

use tracing::warn;

use super::Gateway;
use crate::auth::policy::ScopedToken;
use crate::engine::service::{ConnId, Outbox, Response};
use crate::protocol::Protocol;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{HttpCode, Refusal, retry_after_header};
use crate::protocol::routes::Auth;
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

const HALF_FULL: &str = "AEP_MAX_CONNECTIONS: clients without a token hold their half of the connections; retry later";

/// The query parameters that carry a token, or that ask for what only erasing or moving sessions needs.
const TOKEN_PARAMETERS: [&str; 4] = ["access_token", "erasable", "copy", "old_copy"];
/// The schemes with which a browser signs in to a proxy. Any other `Authorization` header is meant as a token.
const PROXY_SCHEMES: [&str; 4] = ["basic", "digest", "negotiate", "ntlm"];

impl<A: Protocol, B: Protocol, C: Protocol> Gateway<A, B, C> {
    /// Returns the grants of anonymous clients, if they apply to the request. They never replace an invalid token.
    pub(super) fn anonymous_token(
        &mut self,
        head: &RequestHead<'_>,
        target: Target<'_>,
        auth: Auth,
    ) -> Option<Arc<ScopedToken>> {
        if auth != Auth::TokenOrAnonymous || !self.config.access.has_token() {
            return None;
        }
        let token = self.guard.as_mut()?.anonymous_token()?;
        let is_anonymous = head.fields_named("authorization").all(is_for_proxy)
            && TOKEN_PARAMETERS.iter().all(|name| target.first_query_value_lossy(name).is_none());
        is_anonymous.then_some(token)
    }

    /// Counts the connection as anonymous, and returns its principal, which has the read rate of the client's address.
    /// Fails with the response to send if anonymous clients hold their half of the connections.
    pub(super) fn admit_anonymous(
        &mut self,
        out: &dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        token: &ScopedToken,
    ) -> Result<Arc<Principal>, Response> {
        let usage = self.auth.as_ref().map(|link| &link.authority.usage).ok_or_else(|| refuse_connection(out))?;
        let connections_max = out.limits().connections_max;
        if self.anonymous_connections.get(conn).is_none() {
            let permit =
                usage.try_acquire_anonymous_permit(connections_max / 2).ok_or_else(|| refuse_connection(out))?;
            self.anonymous_connections.insert(conn, permit);
        }

        let (proxies, peer) = (&usage.limits.proxies, out.peer(conn).map(|peer| peer.ip()));
        if proxies.is_empty() && head.field("x-forwarded-for").is_some() {
            warn_of_untrusted_proxy();
        }
        let address = proxies.client_address(peer, head.fields_named("x-forwarded-for"));
        // Every connected address fits, beside as many that have left with a debt.
        let address_rate = Some(usage.address_rates.rate_for_address(address, connections_max, out.now()));
        Ok(Arc::new(Principal { address_rate, ..Principal::clone(&token.principal) }))
    }
}

fn is_for_proxy(authorization: &[u8]) -> bool {
    let scheme = authorization.split(|byte| *byte == b' ').next().unwrap_or_default();
    PROXY_SCHEMES.iter().any(|known| scheme.eq_ignore_ascii_case(known.as_bytes()))
}

fn refuse_connection(out: &dyn Outbox) -> Response {
    out.count_refused();
    Response { close: true, ..Refusal::new(HttpCode::Busy, HALF_FULL).response(retry_after_header()) }
}

#[cold]
fn warn_of_untrusted_proxy() {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        warn!(
            "an anonymous request has X-Forwarded-For, but AEP_TRUSTED_PROXIES is not set, so all clients of a proxy \
             share one AEP_ANONYMOUS_READ_RATE; list your proxy in AEP_TRUSTED_PROXIES"
        );
    });
}
