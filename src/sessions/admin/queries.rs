//! Inter-core queries and replies of the admin API.

use std::sync::Arc;

use super::lists::{ListPart, ListRequest};
use crate::store::DeadLetterRow;

/// The lowest store query token of the admin API. Lower tokens belong to the owner.
pub(crate) const FIRST_TOKEN: u64 = 1 << 63;

/// An admin query that is sent to every core.
#[derive(Debug, Clone)]
pub(crate) enum AdminQuery {
    /// List the core's records.
    List(Arc<ListRequest>),
    /// Deliver a dead letter again.
    Redrive {
        /// The dead letter.
        letter: Arc<DeadLetterRow>,
        /// Whether it goes to every matching tracked subscription of its tenant, instead of its own session.
        to_all_subscriptions: bool,
    },
    /// Delete the subscription with this id, if it belongs to this tenant or none is given.
    Unsubscribe(Arc<str>, Option<Arc<str>>),
}

/// One core's reply to an [`AdminQuery`].
#[derive(Debug)]
pub(crate) enum AdminPart {
    /// The core's records.
    List(ListPart),
    /// How many subscriptions received the event, or `None` if it cannot be stored.
    Redriven(Option<usize>),
    /// Whether this core had the subscription, or `None` if the deletion cannot be stored.
    Unsubscribed(Option<bool>),
}
