//! Decides whether a client may publish a parsed event, by POST or over a WebSocket. The first failed check refuses it:
//!
//! 1. The event's key belongs to this cell, and its type is not reserved (`relay/cell_access.rs`).
//! 2. If the event is a command in a POST, the POST may carry commands and the sender's grants allow this one.
//! 3. The store accepts an event of its size.
//! 4. Unless the event is a command for an agent, the sender's grants allow publishing it.
//!
//! A WebSocket may check a message again after it has held the message back, so only a refusal is logged here. The
//! grant for a WebSocket's command is checked when the command is sent, after the connection's pending replies.

use crate::engine::service::ConnName;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::Refusal;
use crate::relay::cell_access;
use crate::relay::command_access::{ClientLookup, check_command_grant, log_command};
use crate::relay::error::ErrorCode;
use crate::relay::event::{Event, Scope};
use crate::relay::filter::grant_refusal::publish_refusal_detail;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::shared::Shared;

const DISABLED: &str = "commands by POST are disabled; send them over the WebSocket at /socket, or set \
                        AEP_POST_COMMANDS=on on the relay";
const FOREIGN: &str = "a page of another origin may not send commands with an Authorization header, which a proxy may \
                       have added; send the token only in the access_token parameter, or add the origin to AEP_ORIGINS";

/// Whether a POST may carry commands, as far as its headers and the settings decide.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum CommandPolicy {
    #[default]
    Disabled,
    ForeignOrigin,
    Enabled,
    /// The commands were delivered in another cell. They are stored like other events, and reach no agent.
    Copied,
}

impl CommandPolicy {
    /// Returns whether the POST asks to store copies of another cell's events (`copy=1`).
    pub(super) const fn is_copy(self) -> bool {
        matches!(self, Self::Copied)
    }
}

/// How an event has arrived.
#[derive(Debug, Clone, Copy)]
pub(in crate::relay) enum Transport {
    Post(CommandPolicy),
    WebSocket,
}

/// What the relay does with an admitted event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::relay) enum Admitted {
    /// It is stored and delivered to consumers.
    Event,
    /// It is sent to the agent that claims its session.
    Command,
}

/// The client that has sent an event.
#[derive(Clone, Copy)]
pub(in crate::relay) struct Publisher<'a> {
    pub(in crate::relay) conn: ConnName,
    /// `None` for a client with full access.
    pub(in crate::relay) principal: Option<&'a Principal>,
    pub(in crate::relay) transport: Transport,
    pub(in crate::relay) client_of: ClientLookup<'a>,
}

/// Runs the module's checks on an event. `bytes_max` is the size of the largest event that the store accepts.
// Inlining removes the other transport's branches, and keeps `publisher` in registers.
#[inline(always)]
pub(in crate::relay) fn admit(
    shared: &Shared,
    publisher: Publisher<'_>,
    event: &Event<'_>,
    bytes_max: usize,
) -> Result<Admitted, Refusal<ErrorCode>> {
    let Publisher { conn, principal, transport, client_of } = publisher;
    let is_copy = matches!(transport, Transport::Post(CommandPolicy::Copied));
    cell_access::check_event(shared, event, principal, is_copy)?;

    let is_command = event.scope() == Scope::Command;
    if is_command && let Transport::Post(policy) = transport {
        check_posted_command(shared, conn, client_of, policy, event, principal)?;
    }

    if event.raw().len() > bytes_max {
        return Err(event_too_large_refusal(bytes_max));
    }
    if is_command && !is_copy {
        return Ok(Admitted::Command);
    }

    let Some(principal) = principal else { return Ok(Admitted::Event) };
    // The main token's dismissals can have attributes that a scoped token could not give its own.
    let is_allowed_copy = is_copy && event.is_dismissal() && check_command_grant(event, Some(principal)).is_ok();
    if is_allowed_copy || ActivityGrants::for_principal(principal).may_publish(event) {
        Ok(Admitted::Event)
    } else {
        Err(refuse_ungranted_event(shared, conn, client_of, event, principal))
    }
}

/// Fails if the POST may not carry this command. An allowed command is logged later, when it is sent.
#[cold]
fn check_posted_command(
    shared: &Shared,
    conn: ConnName,
    client_of: ClientLookup<'_>,
    policy: CommandPolicy,
    command: &Event<'_>,
    principal: Option<&Principal>,
) -> Result<(), Refusal<ErrorCode>> {
    match policy {
        CommandPolicy::Copied => Ok(()),
        CommandPolicy::Disabled => Err(Refusal::new(ErrorCode::ControlRequiresDuplex, DISABLED)),
        CommandPolicy::ForeignOrigin => Err(Refusal::new(ErrorCode::NotGranted, FOREIGN)),
        CommandPolicy::Enabled => check_command_grant(command, principal).map_err(|detail| {
            log_command(shared, conn, client_of, command, principal, false);
            Refusal::new(ErrorCode::NotGranted, detail)
        }),
    }
}

/// Builds the refusal of an event that the principal may not publish, and logs it if the event is a dismissal.
#[cold]
fn refuse_ungranted_event(
    shared: &Shared,
    conn: ConnName,
    client_of: ClientLookup<'_>,
    event: &Event<'_>,
    principal: &Principal,
) -> Refusal<ErrorCode> {
    if event.is_dismissal() {
        log_command(shared, conn, client_of, event, Some(principal), false);
    }
    Refusal::new(ErrorCode::NotGranted, publish_refusal_detail(ActivityGrants::for_principal(principal), event))
}

#[cold]
pub(in crate::relay) fn event_too_large_refusal(bytes_max: usize) -> Refusal<ErrorCode> {
    let detail = format!("NATS (max_payload or max_msg_size) limits one event to {bytes_max} bytes");
    Refusal::new(ErrorCode::EventTooLarge, detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::service::{ConnId, CoreId};
    use crate::limits::Limits;
    use crate::relay::event::testing::with_event_from_members;

    #[test]
    fn the_first_failed_check_decides_the_refusal_on_each_transport() {
        use CommandPolicy::{Copied, Disabled, Enabled, ForeignOrigin};
        use Transport::{Post, WebSocket};
        const ANY_SIZE: usize = usize::MAX;

        let shared = Shared::new(Limits::default(), 1, true);
        let conn = ConnName(CoreId(0), ConnId { slot: 0, generation: 0 });
        for (kind, transport, bytes_max, expected) in [
            ("tool.completed", WebSocket, ANY_SIZE, Ok(Admitted::Event)),
            ("tool.completed", Post(Disabled), ANY_SIZE, Ok(Admitted::Event)),
            ("tool.completed", WebSocket, 10, Err(ErrorCode::EventTooLarge)),
            ("tool.completed", Post(Disabled), 10, Err(ErrorCode::EventTooLarge)),
            ("tool.completed", Post(Copied), 10, Err(ErrorCode::NotGranted)),
            ("x.aep-relay.session.evicted", WebSocket, 10, Err(ErrorCode::NotGranted)),
            ("x.aep-relay.session.evicted", Post(Enabled), 10, Err(ErrorCode::NotGranted)),
            ("control.cancel", WebSocket, ANY_SIZE, Ok(Admitted::Command)),
            ("control.cancel", Post(Enabled), ANY_SIZE, Ok(Admitted::Command)),
            ("control.cancel", WebSocket, 10, Err(ErrorCode::EventTooLarge)),
            ("control.cancel", Post(Enabled), 10, Err(ErrorCode::EventTooLarge)),
            ("control.cancel", Post(Disabled), 10, Err(ErrorCode::ControlRequiresDuplex)),
            ("control.cancel", Post(ForeignOrigin), 10, Err(ErrorCode::NotGranted)),
        ] {
            let publisher = Publisher { conn, principal: None, transport, client_of: &|_| Default::default() };
            let seq = if kind == "control.cancel" { "" } else { r#","seq":1"# };
            let outcome = with_event_from_members(&format!(r#""type":"{kind}","session":"a"{seq}"#), |event| {
                admit(&shared, publisher, &event, bytes_max).map_err(|refusal| refusal.code)
            });
            assert_eq!(outcome, expected, "{kind} by {transport:?}");
        }
    }
}
