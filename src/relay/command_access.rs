//! Checks and logs who sends a command, over a WebSocket or by POST (protocol §7). A dismissal is logged like one.

use tracing::info;

use crate::base::excerpt::excerpt;
use crate::engine::service::{ClientReport, ConnId, ConnName};
use crate::ops::auth::AUDIT_TARGET;
use crate::protocol::principal::Principal;
use crate::relay::event::Event;
use crate::relay::filter::grant_refusal::command_refusal_detail;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::shared::Shared;

pub(super) const WATCH_ONLY: &str = "this relay is watch-only; set AEP_TOKEN on the relay to enable commands";

/// Returns a connection's client. It is called only for a line of the log.
pub(super) type ClientLookup<'a> = &'a dyn Fn(ConnId) -> ClientReport;

/// Checks that the sender's grants allow a command. The error is the refusal's detail.
pub(super) fn check_command_grant(event: &Event<'_>, principal: Option<&Principal>) -> Result<(), String> {
    match principal.map(ActivityGrants::for_principal) {
        Some(grants) if !grants.command.allows_event(event) => Err(command_refusal_detail(grants, event)),
        _ => Ok(()),
    }
}

/// Logs who sent a command or a dismissal. Allowed ones have their own log rate limit, which other lines cannot use up.
///
/// Only the sender's relay logs, and only with `[auth]`. In a POST, an allowed command is logged when it is routed, and
/// a dismissal once the whole body is valid, before it is stored. A dismissal's line has `command="dismissal"` and the
/// event's `id`, not the question's.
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
