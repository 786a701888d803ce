//! Admits publishers and operators beyond the connection limit, so that consumers who fill the relay lock neither out.
//!
//! A publisher is a client whose token may publish, which includes the session transport's workers. An operator is a
//! client whose token may send commands. `relay/websocket/reserve.rs` keeps an operator's WebSocket from watching.

use super::Gateway;
use crate::engine::service::{ConnId, HttpError, Outbox, Response};
use crate::ops::metrics::Endpoint;
use crate::protocol::principal::{Principal, TenantGrant};
use crate::protocol::{Protocol, refusal};
use crate::relay::filter::grants::ActivityGrants;
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

impl<A: Protocol, B: Protocol, C: Protocol> Gateway<A, B, C> {
    /// Returns whether publishers or operators need this route, and the relay has tokens by which to recognize them.
    pub(super) fn route_may_use_publisher_reserve(&self, head: &RequestHead<'_>) -> bool {
        use Endpoint::{Discovery, Events, History, Questions, SessionEvents, Socket};
        let is_needed =
            matches!(self.metric_label(head), Some(Events | Socket | Discovery | SessionEvents | History | Questions));
        is_needed && self.config.access.control_enabled()
    }

    /// Admits a request from the reserve if its client needs the route as a publisher or an operator.
    /// Returns whether it did.
    ///
    /// An HTTP connection gets one request. One scoped principal can keep only half of the reserve open.
    pub(super) fn admit_from_reserve(
        &self,
        out: &mut dyn Outbox,
        conn: ConnId,
        head: &RequestHead<'_>,
        principal: Option<&Principal>,
    ) -> bool {
        let is_entitled = match (principal, self.metric_label(head)) {
            (None, _) => self.is_authorized(head, Target::parse(head.target)),
            (Some(principal), Some(Endpoint::SessionEvents)) => principal.tenants != TenantGrant::NONE,
            (Some(principal), label) => {
                let grants = ActivityGrants::for_principal(principal);
                match label {
                    // A publisher reads a session's last position from `/history`.
                    Some(Endpoint::History) => !grants.publish.is_empty(),
                    Some(Endpoint::Questions) => !grants.command.is_empty(),
                    _ => !grants.publish.is_empty() || !grants.command.is_empty(),
                }
            }
        };
        // A token that leaks streams or WebSockets must leave capacity for other tokens.
        let held = principal.map_or(0, |principal| principal.usage.reserved_connections_in_use());
        is_entitled && out.admit_above_limit(conn, held as usize)
    }
}

/// Counts a refused connection, and returns its response.
pub(super) fn reject_connection(out: &dyn Outbox) -> Response {
    out.count_refused();
    refusal::http_error_response(HttpError::Busy)
}
