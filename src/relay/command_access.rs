//! Checks and logs who sends a command, over a WebSocket or by POST (protocol §7). A dismissal is logged like one.

use tracing::info;

use crate::base::excerpt::excerpt;
use crate::engine::service::{ClientReport, ConnId, ConnName};
use crate::ops::auth::AUDIT_TARGET;
use crate::protocol::principal::Principal;
use crate::relay::event::Event;
use crate::relay::filter::grants::{ActivityGrants, publish_refusal_detail};
use crate::relay::shared::Shared;

pub(super) const WATCH_ONLY: &str = "this relay is watch-only; set AEP_TOKEN on the relay to enable commands";
pub(super) const NOT_GRANTED: &str = "the token does not have permission to send this command";

/// Returns a connection's client. It is called only for a line of the log.
pub(super) type ClientLookup<'a> = &'a dyn Fn(ConnId) -> ClientReport;

/// Returns whether the sender's grants allow a command.
pub(super) fn is_command_granted(event: &Event<'_>, principal: Option<&Principal>) -> bool {
    principal.is_none_or(|principal| ActivityGrants::for_principal(principal).command.allows_event(event))
}

/// Checks that a principal may publish an event, and logs a refused dismissal. The error is the refusal's detail.
///
/// The caller logs an allowed dismissal, because it may still refuse the POST or handle the message again.
#[inline]
pub(super) fn check_publish_grant(
    shared: &Shared,
    conn: ConnName,
    client_of: ClientLookup<'_>,
    event: &Event<'_>,
    principal: &Principal,
) -> Result<(), &'static str> {
    if ActivityGrants::for_principal(principal).may_publish(event) {
        return Ok(());
    }

    if event.is_dismissal() {
        log_command(shared, conn, client_of, event, Some(principal), false);
    }
    Err(publish_refusal_detail(event))
}

/// Logs who sent a command or a dismissal. Allowed ones have their own log rate limit, which other lines cannot use up.
#[cold]
pub(super) fn log_command(
    shared: &Shared,
    conn: ConnName,
    client_of: ClientLookup<'_>,
    event: &Event<'_>,
    principal: Option<&Principal>,
    allowed: bool,
) {
    if !shared.limits.logs_commands {
        return;
    }

    let principal = principal.map_or("AEP_TOKEN", |principal| &principal.name);
    let command = excerpt(if event.is_dismissal() { "dismissal" } else { event.kind() });
    let session = event.session().map(excerpt);
    let id = excerpt(event.id());
    let client = client_of(conn.1).address_for_log();
    if allowed {
        info!(target: AUDIT_TARGET, %conn, principal, command, session, id, allowed, client, "command received");
    } else {
        info!(%conn, principal, command, session, id, allowed, client, "command received");
    }
}
