//! Decides what a principal's connection may cost other clients.

use crate::engine::service::{ClientPolicy, ConnId, Outbox};
use crate::ops::metrics::Endpoint;
use crate::protocol::principal::Principal;
use crate::relay::filter::grants::ActivityGrants;

/// Reports the principal of a connection's request to the engine, with its policy.
pub(in crate::gateway) fn record_principal(
    out: &mut dyn Outbox,
    conn: ConnId,
    principal: &Principal,
    endpoint: Option<Endpoint>,
) {
    out.record_principal(conn, &principal.usage, policy_for_request(principal, endpoint));
}

pub(super) fn policy_for_request(principal: &Principal, endpoint: Option<Endpoint>) -> ClientPolicy {
    // The `read` grants say nothing about publishing, or about the other protocols.
    let reads_activity = matches!(
        endpoint,
        Some(Endpoint::Stream | Endpoint::Socket | Endpoint::History | Endpoint::Questions | Endpoint::Viewers)
    );
    if principal.is_anonymous() {
        ClientPolicy::Anonymous
    } else if reads_activity && !causes_backpressure(principal) {
        ClientPolicy::Limited
    } else {
        ClientPolicy::Trusted
    }
}

/// Returns whether all publishers are slowed while one of the principal's streams or WebSockets reads too slowly.
///
/// A reader of one tenant's events must not slow the other tenants. A token without `read` receives only commands and
/// replies, which no cursor could recover.
fn causes_backpressure(principal: &Principal) -> bool {
    let read = &ActivityGrants::for_principal(principal).read;
    principal.usage.configured_backpressure().unwrap_or_else(|| read.is_empty() || read.spans_all_publishers())
}
