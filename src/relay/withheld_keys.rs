//! The keys whose events a cell may hold without owning them: the old copy of a moved key, and the copy of an arriving
//! one. A read gets those events only if it names their key, which `cell_access.rs` allows for `old_copy=1` and the mover.
//!
//! This rule is not part of a filter, because a subscription outlives the map that it began with. Lists apply it where
//! they are built, and subscriptions where their events are queued (`fanout/consumers/withheld_events.rs`).

use crate::ops::cells::{Cell, KeyAccess, key_of_prefix, key_of_session};
use crate::relay::event::Attribute;
use crate::relay::filter::Filter;

/// Why a cell does not own a key. The source of a marked key owns it until the key is assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnownedKey {
    /// The key is moving to this cell, and its source still serves its events.
    Arriving,
    Elsewhere,
}

impl UnownedKey {
    /// Returns `None` if the cell owns the key.
    pub(super) fn classify(cell: &Cell, key: &str) -> Option<Self> {
        let placement = cell.map.placement(key);
        if *placement.owner == cell.name {
            None
        } else if cell.is_destination(placement) {
            Some(Self::Arriving)
        } else {
            // Every cell accepts the session of `aep-relay check`.
            matches!(cell.access(key, None), KeyAccess::Elsewhere(_)).then_some(Self::Elsewhere)
        }
    }
}

/// Returns whether there is a cell, and it does not own the session's key.
pub(super) fn is_unowned_session(cell: Option<&Cell>, session: &str) -> bool {
    cell.is_some_and(|cell| UnownedKey::classify(cell, key_of_session(session)).is_some())
}

/// Returns the keys of the sessions that a filter names, apart from those in its grants.
pub(super) fn keys_of_filter(filter: &Filter) -> impl Iterator<Item = &str> {
    filter.texts(Attribute::Session).unwrap_or_default().iter().map(|session| key_of_session(session))
}

/// Returns whether a read's filter or `prefix` names every key that it can match. Nothing is withheld from such a read,
/// because the relay refuses or closes it if the client may not use one of them.
pub(super) fn names_its_keys(filter: &Filter, prefix: Option<&str>) -> bool {
    filter.texts(Attribute::Session).is_some() || prefix.and_then(key_of_prefix).is_some()
}
