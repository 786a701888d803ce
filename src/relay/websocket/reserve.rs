//! Limits an operator's WebSocket above the connection limit to commands and their acknowledgements.
//!
//! The gateway admits a connection to the reserve by its token (`gateway/publisher_reserve.rs`), but viewers often have
//! the same token as operators. A connection that watches or idles is therefore closed, so that its place is free again.

use std::time::Duration;

use crate::engine::service::{ConnId, Outbox, WebSocketClose};
use crate::protocol::principal::Principal;
use crate::relay::Relay;
use crate::relay::fanout::subscription::SubscriptionStart;
use crate::relay::filter::NamePatterns;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::websocket::hello::Hello;
use crate::relay::websocket::request::FrameRequest;
use crate::wire::websocket::close::CloseCode;

/// How long an operator may wait for an acknowledgement after its latest command.
const ACK_TIMEOUT: Duration = Duration::from_secs(600);

const ACK_TYPES: [&str; 2] = ["control.accepted", "control.rejected"];

impl Relay {
    /// Returns whether a client above the connection limit may stay after its hello. An operator then has
    /// `AEP_HELLO_TIME` to send its first command.
    #[cold]
    pub(super) fn admit_hello_to_reserve(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        hello: &Hello,
        principal: Option<&Principal>,
    ) -> bool {
        let grants = principal.map(ActivityGrants::for_principal);
        let is_publisher = hello.role.is_emitter() && grants.is_none_or(|grants| !grants.publish.is_empty());
        if is_publisher {
            return true;
        }

        let is_operator = grants.is_none_or(|grants| !grants.command.is_empty());
        if is_operator {
            // The deadline would not follow the connection to another core.
            self.clients.pin_to_core(conn);
            self.set_operator_timeout(out, conn, self.shared.limits.hello_time);
        }
        is_operator
    }

    /// Gives an operator in the reserve time to receive the acknowledgement of the command that it has just sent.
    pub(super) fn extend_operator_timeout(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        if self.operator_deadlines.contains_key(&conn) {
            self.set_operator_timeout(out, conn, ACK_TIMEOUT);
        }
    }

    fn set_operator_timeout(&mut self, out: &mut dyn Outbox, conn: ConnId, timeout: Duration) {
        let deadline = out.now().after(timeout);
        self.operator_deadlines.insert(conn, deadline);
        out.arm(conn, deadline);
    }

    /// Closes the connection of an operator in the reserve if it has timed out.
    pub(in crate::relay) fn check_operator_timeout(&self, out: &mut dyn Outbox, conn: ConnId) {
        match self.operator_deadlines.get(&conn) {
            Some(deadline) if deadline.is_due(out.now()) => self.close_as_busy(out, conn),
            // The connection's only timer has fired for another reason.
            Some(deadline) => out.arm(conn, *deadline),
            None => {}
        }
    }

    /// Returns whether an operator in the reserve asks for more than live acknowledgements.
    pub(super) fn is_watching_from_reserve(&self, conn: ConnId, request: &FrameRequest) -> bool {
        let is_watching = match request {
            FrameRequest::Subscribe(spec) => {
                spec.from != SubscriptionStart::Now || !spec.filter.kinds().is_some_and(matches_only_acks)
            }
            FrameRequest::Roster(_) => true,
            _ => false,
        };
        is_watching && self.operator_deadlines.contains_key(&conn)
    }

    pub(super) fn close_as_busy(&self, out: &mut dyn Outbox, conn: ConnId) {
        self.metrics.refused.increment();
        out.close_websocket(conn, WebSocketClose { code: CloseCode::TRY_AGAIN_LATER.value(), reason: "busy" });
    }
}

fn matches_only_acks(types: &NamePatterns) -> bool {
    types.prefixes().is_empty() && types.exact().iter().all(|name| ACK_TYPES.contains(&&**name))
}
