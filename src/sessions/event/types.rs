//! The accepted event types (protocol §1).

use super::EnvelopeVersion;

/// Which values of `type` are accepted (`AEP_SESSION_TYPES`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum TypeRule {
    /// One of the standard types.
    #[default]
    Standard,
    /// Any type that matches `^[a-z][a-z0-9]*(\.[a-z][a-z0-9_]*)+$`, as all standard types do.
    Open,
}

impl TypeRule {
    /// Returns whether events of this type are accepted.
    #[must_use]
    pub(crate) fn admits(self, kind: &str) -> bool {
        match self {
            Self::Standard => STANDARD.binary_search(&kind).is_ok(),
            Self::Open => is_well_formed_type(kind),
        }
    }
}

/// Returns whether a type is a standard type of the event's version.
pub(super) fn is_standard_type(kind: &str, version: EnvelopeVersion) -> bool {
    TypeRule::Standard.admits(kind) || version == EnvelopeVersion::V02 && ADDED_IN_V02.contains(&kind)
}

/// Returns whether events of a type may ask for work, which a subscriber that only watches would leave undone. The
/// relay cannot know what a custom type means, so every custom type counts.
pub(super) fn may_request_work(kind: &str, version: EnvelopeVersion) -> bool {
    matches!(kind, "task.submitted" | "agent.request.created")
        || kind.ends_with(".requested")
        || !is_standard_type(kind, version)
}

fn is_well_formed_type(kind: &str) -> bool {
    let is_token = |token: &str, may_have_underscores: bool| {
        token.starts_with(|first: char| first.is_ascii_lowercase())
            && token
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9') || may_have_underscores && byte == b'_')
    };
    kind.split_once('.')
        .is_some_and(|(family, rest)| is_token(family, false) && rest.split('.').all(|token| is_token(token, true)))
}

/// The standard types, sorted.
pub(super) const STANDARD: [&str; 84] = [
    "agent.decision.recorded",
    "agent.message.failed",
    "agent.message.received",
    "agent.message.sent",
    "agent.request.created",
    "agent.response.created",
    "belief.conflict.detected",
    "belief.revised",
    "capabilities.changed",
    "capabilities.declared",
    "capabilities.requested",
    "compensation.completed",
    "compensation.requested",
    "context.invalidated",
    "context.retrieval.completed",
    "context.retrieval.failed",
    "context.retrieval.started",
    "context.snapshot.ready",
    "context.snapshot.requested",
    "context.updated",
    "delegation.accepted",
    "delegation.escalated",
    "delegation.handoff.completed",
    "delegation.rejected",
    "delegation.requested",
    "environment.alerted",
    "environment.changed",
    "environment.error",
    "environment.observed",
    "event.acknowledged",
    "event.dead_lettered",
    "event.redelivered",
    "event.rejected",
    "event.replayed",
    "freshness.expired",
    "freshness.window.changed",
    "interruption.acknowledged",
    "interruption.cancelled",
    "interruption.requested",
    "interruption.resumed",
    "interruption.saved",
    "memory.constraint.updated",
    "memory.episode.stored",
    "memory.fact.added",
    "memory.fact.invalidated",
    "memory.fact.updated",
    "memory.preference.updated",
    "memory.retrieval.ready",
    "memory.summary.ready",
    "provenance.attestation.added",
    "provenance.attestation.revoked",
    "provenance.chain.truncated",
    "session.closed",
    "session.error",
    "session.heartbeat",
    "session.opened",
    "session.ready",
    "subscription.cancelled",
    "subscription.created",
    "subscription.expired",
    "subscription.rejected",
    "subscription.requested",
    "task.accepted",
    "task.blocked",
    "task.cancel.requested",
    "task.cancelled",
    "task.completed",
    "task.failed",
    "task.output",
    "task.progress",
    "task.started",
    "task.submitted",
    "task.timed_out",
    "tool.call.accepted",
    "tool.call.cancel.requested",
    "tool.call.cancelled",
    "tool.call.completed",
    "tool.call.failed",
    "tool.call.output",
    "tool.call.progress",
    "tool.call.rejected",
    "tool.call.requested",
    "tool.call.started",
    "tool.call.timed_out",
];

/// The further standard types of version 0.2.
const ADDED_IN_V02: [&str; 31] = [
    "adaptation.budget.adjusted",
    "adaptation.budget.established",
    "adaptation.budget.exhausted",
    "adaptation.budget.limit_approaching",
    "adaptation.budget.limit_exceeded",
    "adaptation.cost.exceeded",
    "adaptation.goal.abandoned",
    "adaptation.goal.achieved",
    "adaptation.goal.blocked",
    "adaptation.goal.created",
    "adaptation.goal.updated",
    "adaptation.outcome.correlated",
    "capability.composed",
    "capability.deprecated",
    "capability.registered",
    "capability.updated",
    "capability.validated",
    "command.accepted",
    "command.completed",
    "command.failed",
    "command.rejected",
    "command.requested",
    "memory.updated",
    "query.error",
    "query.rejected",
    "query.requested",
    "query.response",
    "state.delta.applied",
    "state.invalidated",
    "state.snapshot.ready",
    "state.snapshot.requested",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_types_are_sorted_and_accepted_by_both_type_rules() {
        assert!(STANDARD.is_sorted_by(|one, next| one < next));
        for kind in STANDARD {
            assert!(TypeRule::Standard.admits(kind) && TypeRule::Open.admits(kind), "{kind}");
        }
    }

    #[test]
    fn open_type_rule_accepts_only_lowercase_dotted_custom_types() {
        for kind in ["custom.foo", "a.b", "a1.b_2.c", "x.y.z9_"] {
            assert!(TypeRule::Open.admits(kind) && !TypeRule::Standard.admits(kind), "{kind}");
        }
        for kind in
            ["", "custom", "custom.", ".foo", "a..b", "A.b", "a.B", "a_b.c", "1a.b", "a.1b", "a._b", "a.b ", "ä.b"]
        {
            assert!(!TypeRule::Open.admits(kind), "{kind}");
        }
    }
}
