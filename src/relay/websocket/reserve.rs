//! Limits an operator's WebSocket above the connection limit to the roster, commands and their acknowledgements.
//!
//! The gateway admits a connection to the reserve by its token (`gateway/publisher_reserve.rs`), but consumers often
//! have the same token as operators. A connection that watches is therefore closed. An idle one is closed only to free
//! a slot, because the SDK's `ControlClient` neither reconnects nor reliably notices that it was closed.
//!
//! These rules apply to a WebSocket with the role `consumer`, or whose token may not publish, for as long as it lasts.
//! It is closed with code 1013 and the reason `busy` if:
//!
//! - Its token may not send commands, or such WebSockets already hold a quarter of the reserve.
//! - It subscribes to a replay, or to types other than `control.accepted` and `control.rejected`. A live subscription
//!   to one session is allowed if it has no cursor and its `id` is the session's name.
//! - It has a subscription but has sent no command, at two checks that are `AEP_HELLO_TIME` apart.
//! - Another was refused for lack of a slot, and it is the next to be found idle: without a command for
//!   `AEP_HELLO_TIME` since its hello, or for 60 seconds since its last.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, Outbox, WebSocketClose};
use crate::ops::metrics::CoreMetrics;
use crate::protocol::principal::Principal;
use crate::relay::event::Attribute;
use crate::relay::fanout::Fanout;
use crate::relay::fanout::consumers::SubscriptionSpec;
use crate::relay::fanout::subscription::SubscriptionStart;
use crate::relay::filter::NamePatterns;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::shared::Shared;
use crate::relay::websocket::clients::WebSocketClients;
use crate::relay::websocket::hello::Hello;
use crate::relay::websocket::request::FrameRequest;
use crate::wire::json::{self, Value};
use crate::wire::websocket::close::CloseCode;

/// How long after its latest command an operator keeps its slot, even if another needs it.
const ACK_TIMEOUT: Duration = Duration::from_secs(60);

const ACK_TYPES: [&str; 2] = ["control.accepted", "control.rejected"];

/// An operator's WebSocket in the reserve.
#[derive(Debug, Clone, Copy)]
struct Operator {
    /// The time from which the connection counts as idle.
    idle_at: Deadline,
    has_sent_command: bool,
    /// Whether it had a subscription, but had sent no command, at the last check.
    was_watching: bool,
}

/// One core's operators above the connection limit.
#[derive(Debug)]
pub(in crate::relay) struct OperatorReserve {
    operators: BTreeMap<ConnId, Operator>,
    /// Shortens the wait for the first command, but not the wait for the hello. Only tests change the timeouts.
    idle_max: Duration,
    ack_timeout: Duration,
}

impl Default for OperatorReserve {
    fn default() -> Self {
        Self { operators: BTreeMap::new(), idle_max: Duration::MAX, ack_timeout: ACK_TIMEOUT }
    }
}

impl OperatorReserve {
    /// Replaces each timeout with the result of `lookup` for its name and its default.
    pub(in crate::relay) fn override_timeouts(&mut self, lookup: fn(&str, Duration) -> Duration) {
        self.idle_max = lookup("OPERATOR_IDLE", self.idle_max);
        self.ack_timeout = lookup("OPERATOR_ACK", self.ack_timeout);
    }

    /// Returns whether a client above the connection limit may stay after its hello.
    #[cold]
    pub(super) fn admit_hello(
        &mut self,
        out: &mut dyn Outbox,
        shared: &Shared,
        clients: &mut WebSocketClients,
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
        if !is_operator || !shared.counts.operator_slots.try_take() {
            return false;
        }

        // The deadline would not follow the connection to another core.
        clients.pin_to_core(conn);
        let idle_at = self.next_check(out, shared);
        self.track(out, conn, Operator { idle_at, has_sent_command: false, was_watching: false });
        true
    }

    /// Frees the slot of a closed connection, if it was an operator's in the reserve.
    pub(in crate::relay) fn release_slot(&mut self, shared: &Shared, conn: ConnId) {
        if self.operators.remove(&conn).is_some() {
            shared.counts.operator_slots.release();
        }
    }

    /// Gives an operator in the reserve time to receive the acknowledgement of the command that it has just sent.
    pub(super) fn extend_timeout(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        if self.operators.contains_key(&conn) {
            let idle_at = out.now().after(self.ack_timeout);
            self.track(out, conn, Operator { idle_at, has_sent_command: true, was_watching: false });
        }
    }

    fn track(&mut self, out: &mut dyn Outbox, conn: ConnId, operator: Operator) {
        self.operators.insert(conn, operator);
        out.arm(conn, operator.idle_at);
    }

    fn next_check(&self, out: &dyn Outbox, shared: &Shared) -> Deadline {
        out.now().after(shared.limits.hello_time.min(self.idle_max))
    }

    /// Closes the connection of an idle operator in the reserve if it only watches, or if another needs its slot.
    pub(in crate::relay) fn check_timeout(
        &mut self,
        out: &mut dyn Outbox,
        shared: &Shared,
        metrics: &CoreMetrics,
        fanout: &Fanout,
        conn: ConnId,
    ) {
        let Some(operator) = self.operators.get_mut(&conn) else { return };
        if !operator.idle_at.is_due(out.now()) {
            // The connection's only timer has fired for another reason.
            return out.arm(conn, operator.idle_at);
        }

        // A sender subscribes just before its first command, so it must be seen watching twice.
        let is_watching = !operator.has_sent_command && !fanout.subscriptions().for_connection(conn).is_empty();
        let was_watching = std::mem::replace(&mut operator.was_watching, is_watching);

        if (was_watching && is_watching) || shared.counts.operator_slots.take_request_for_slot() {
            close_as_busy(out, metrics, conn);
        } else {
            out.arm(conn, self.next_check(out, shared));
        }
    }

    /// Returns whether an operator in the reserve subscribes to more than its commands need.
    pub(super) fn is_watching(&self, conn: ConnId, request: &FrameRequest) -> bool {
        let FrameRequest::Subscribe { spec, .. } = request else { return false };

        self.operators.contains_key(&conn) && !is_ack_subscription(spec) && !is_sdk_control_subscription(spec)
    }
}

pub(super) fn close_as_busy(out: &mut dyn Outbox, metrics: &CoreMetrics, conn: ConnId) {
    metrics.refused.increment();
    out.close_websocket(conn, WebSocketClose { code: CloseCode::TRY_AGAIN_LATER.value(), reason: "busy" });
}

fn is_ack_subscription(spec: &SubscriptionSpec) -> bool {
    spec.from.starts_at_next_event() && spec.filter.kinds().is_some_and(matches_only_acks)
}

/// Recognizes the SDK's `ControlClient`, which subscribes to its whole target session, with that name as the `id`.
///
/// The `id` distinguishes it from other consumers of one session. They would take the operators' slots, and miss events
/// between each timeout and their reconnect.
fn is_sdk_control_subscription(spec: &SubscriptionSpec) -> bool {
    let Some([session]) = spec.filter.texts(Attribute::Session) else { return false };
    let id = spec.id.as_deref().and_then(|id| json::value_at(id, 0)).and_then(Value::string);

    spec.from == SubscriptionStart::Now && id.as_deref() == Some(&**session)
}

fn matches_only_acks(types: &NamePatterns) -> bool {
    types.prefixes().is_empty() && types.exact().iter().all(|name| ACK_TYPES.contains(&&**name))
}
