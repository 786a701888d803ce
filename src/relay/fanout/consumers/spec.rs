//! The description of a subscription that a client has asked for.

use std::sync::Arc;

use crate::ops::principals::ReadLimit;
use crate::protocol::principal::Principal;
use crate::relay::event::Capture;
use crate::relay::fanout::delivery_class::DeliveryClasses;
use crate::relay::fanout::subscription::{self, SubscriptionFootprint, SubscriptionStart};
use crate::relay::filter::Filter;
use crate::relay::filter::grants::GrantList;
use crate::relay::query_warnings::QueryWarnings;
use crate::relay::withheld_keys::names_its_keys;

/// A subscription before it is registered: what the client asks for, and the client's limits.
#[derive(Debug)]
pub(crate) struct SubscriptionSpec {
    pub(crate) filter: Filter,
    pub(crate) ceiling: Capture,
    pub(crate) from: SubscriptionStart,
    /// Whether live delivery follows the replay.
    pub(crate) live: bool,
    /// The JSON text of the client's `id`, on a WebSocket.
    pub(crate) id: Option<Arc<str>>,
    /// Whether the request had a `Last-Event-ID` header that could not be used.
    pub(crate) ignores_last_event_id: bool,
    pub(crate) warnings: QueryWarnings,
    /// The rates that limit the replay. `None` for a client without a principal.
    pub(crate) read_limit: Option<ReadLimit>,
    pub(crate) is_anonymous: bool,
    /// Whether the relay has a map, and the request has named every key that it can match (`relay/withheld_keys.rs`).
    pub(crate) names_its_keys: bool,
}

impl SubscriptionSpec {
    /// Applies the client's grants and the request's `prefix`. The caller must check that the client may name its keys.
    pub(crate) fn restricted(self, principal: Option<&Principal>, prefix: Option<&str>, is_in_cell: bool) -> Self {
        let Self { mut filter, mut ceiling, .. } = self;
        if let Some(readable) = GrantList::for_read_request(principal, prefix) {
            readable.restrict_filter_and_ceiling(&mut filter, &mut ceiling);
        }
        let names_its_keys = is_in_cell && names_its_keys(&filter, prefix);
        Self { filter, ceiling, names_its_keys, ..self }
    }

    pub(crate) fn uses_cursors(&self) -> bool {
        matches!(self.from, SubscriptionStart::Cursor(_))
    }

    /// Returns the bytes that the subscription would use.
    pub(super) fn footprint(&self, cores: usize) -> SubscriptionFootprint {
        let watched = self.filter.max_matching_owner_count(cores);
        let is_socket = self.id.is_some();
        let own = subscription::base_footprint(self.id.as_deref(), watched);
        let resume = subscription::resume_footprint(&self.from, self.live, is_socket, watched);
        SubscriptionFootprint {
            whole: own + resume.kept + DeliveryClasses::footprint(&self.filter, cores),
            own,
            resume,
        }
    }
}
