//! Decides what a subscriber's filter and grants let it see of buffered and evicted sessions.

use crate::relay::buffer::{StoredEvent, agent_hash};
use crate::relay::event::Attribute;
use crate::relay::filter::Filter;
use crate::relay::filter::grants::GrantList;

/// Returns whether a token may be told about a session without having received one of its events. `agent` is the
/// [`agent_hash`] of the agent that began the session, or 0 if that is unknown.
///
/// A grant must name the session, or allow all events of that agent. Otherwise a notice such as `replay-exhausted`
/// would reveal that the session exists.
pub(crate) fn grants_reveal_session(grants: &GrantList, session: &str, agent: u64) -> bool {
    let mut agents = grants.filters().filter_map(|entry| entry.texts(Attribute::Agent)).flatten();
    grants.may_reveal_session(session, None)
        || agents
            .find(|name| agent_hash(name) == agent)
            .is_some_and(|name| grants.may_reveal_session(session, Some(name)))
}

/// Returns whether a subscriber with this filter may be told about a session, as in [`grants_reveal_session`].
///
/// If not, the session's notices wait until the client receives one of its events. Waiting notices count towards
/// `AEP_SUBSCRIPTION_BYTES`, above which the client is disconnected as `slow-consumer`.
pub(crate) fn filter_reveals_session(filter: &Filter, session: &str, agent: u64) -> bool {
    filter.grants().is_none_or(|grants| grants_reveal_session(grants, session, agent))
}

/// Returns whether the filter excludes an event by its type, which is known without parsing the event.
pub(super) fn excludes_type(filter: &Filter, stored: &StoredEvent<'_>) -> bool {
    let Some((kinds, kind)) = filter.kinds().and_then(|kinds| Some((kinds, stored.outline.kind(stored.raw)?))) else {
        return false;
    };
    // The prefixes are sorted and none covers another, so only the last one that is not above the type can match.
    let prefixes = &kinds.prefixes()[..kinds.prefixes().partition_point(|prefix| **prefix <= *kind)];
    kinds.exact().binary_search_by(|exact| (**exact).cmp(kind)).is_err()
        && prefixes.last().is_none_or(|prefix| !kind.starts_with(&**prefix))
}
