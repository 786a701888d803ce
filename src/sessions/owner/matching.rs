//! Finds this core's subscriptions that match an event (protocol §4).
//!
//! Invariant: this core is in `SessionsShared::subscribing` while it has a subscription, from before the first one is
//! confirmed.

use std::sync::Arc;

use crate::engine::service::CoreId;

use super::session_table::SessionTable;
use super::session_table::admin_indexes::TenantIndex;
pub use crate::sessions::compat::owner_matching::*;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{EventMember, SessionEvent};
use crate::sessions::filter::index::FilterIndex;
use crate::sessions::filter::{SessionFilter, Subject};
use crate::sessions::mail::SessionRef;
use crate::sessions::shared::SessionsShared;

/// A handle to a subscription on this core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubscriptionRef {
    /// The session.
    pub session: SessionRef,
    /// Its number within the session.
    pub number: u32,
}

/// Where an event comes from.
#[derive(Debug, Clone)]
pub struct Origin {
    /// Its session, if this core owns that.
    pub session: Option<SessionRef>,
    /// Its tenant.
    pub tenant: Option<Arc<str>>,
    /// Whether it is appended to its own session's log.
    pub is_logged: bool,
}

/// A subscription that matches an event.
#[derive(Debug, Clone, Copy)]
pub struct MatchedSubscription {
    /// The subscription.
    pub by: SubscriptionRef,
    /// The delivery mode for this event.
    pub mode: DeliveryMode,
}

/// The index of one core's subscriptions.
#[derive(Debug)]
pub struct Subscribers {
    core: CoreId,
    shared: Arc<SessionsShared>,
    index: FilterIndex<SubscriptionRef>,
    /// The same subscriptions by id, including the ids of their superseded requests. Ids sort by age.
    by_id: TenantIndex<Arc<str>, SubscriptionRef>,
    /// A reused buffer for index lookups.
    candidates: Vec<SubscriptionRef>,
}

impl Subscribers {
    /// Creates an empty index.
    #[must_use]
    pub fn new(core: CoreId, shared: Arc<SessionsShared>) -> Self {
        Self { core, shared, index: FilterIndex::default(), by_id: TenantIndex::default(), candidates: Vec::new() }
    }

    /// Adds a subscription, which from now on matches events posted on any core.
    pub fn insert(&mut self, table: &SessionTable, of: SubscriptionRef) {
        let Some(session) = table.get(of.session) else { return };
        let Some(subscription) = session.subscriptions.get(&of.number) else { return };
        self.update_id_index(table, of, true);
        self.index.insert(&subscription.filter, of);
        self.shared.subscribing.set(self.core, true);
    }

    /// Removes a subscription, so that it matches no more events.
    pub fn remove(&mut self, table: &SessionTable, of: SubscriptionRef) {
        let Some(session) = table.get(of.session) else { return };
        let Some(subscription) = session.subscriptions.get(&of.number) else { return };
        self.update_id_index(table, of, false);
        self.index.remove(&subscription.filter, of);
        if self.index.is_empty() {
            self.shared.subscribing.set(self.core, false);
        }
    }

    /// Replaces a subscription's filter. Other cores keep sending their events to this one meanwhile.
    pub(crate) fn replace_filter(&mut self, of: SubscriptionRef, current: &mut SessionFilter, new: SessionFilter) {
        self.index.remove(current, of);
        self.index.insert(&new, of);
        *current = new;
    }

    /// Adds all ids of a subscription to the index, or removes them.
    pub(crate) fn update_id_index(&mut self, table: &SessionTable, of: SubscriptionRef, is_present: bool) {
        let Some(session) = table.get(of.session) else { return };
        let current = session.subscriptions.get(&of.number).map(|subscription| &subscription.id);
        let superseded = session.superseded.iter().filter(|request| request.subscription == of.number);
        for id in superseded.map(|request| &request.id).chain(current) {
            self.by_id.insert_or_remove(session.tenant.as_ref(), &Arc::from(&**id), is_present.then_some(of));
        }
    }

    pub(crate) const fn subscription_id_index(&self) -> &TenantIndex<Arc<str>, SubscriptionRef> {
        &self.by_id
    }

    /// Returns the subscriptions that match an event, sorted by session.
    pub fn matching(
        &mut self,
        table: &SessionTable,
        event: &SessionEvent,
        origin: &Origin,
    ) -> Vec<MatchedSubscription> {
        if self.index.is_empty() {
            return Vec::new();
        }
        let subject = subject(event);
        self.candidates.clear();
        self.index.candidates(&subject, &mut self.candidates);
        let is_trackable = event.is_trackable();
        let matches = |&by: &SubscriptionRef| {
            let session = table.get(by.session).filter(|session| session.tenant == origin.tenant)?;
            let subscription = session.subscriptions.get(&by.number)?;
            let is_for_it = origin.is_logged || origin.session != Some(by.session);
            let mode = if is_trackable { subscription.mode } else { DeliveryMode::BestEffort };
            (is_for_it && subscription.filter.matches(&subject)).then_some(MatchedSubscription { by, mode })
        };
        self.candidates.iter().filter_map(matches).collect()
    }

    #[cfg(test)]
    pub(super) fn assert_empty(&self) {
        assert!(self.index.is_empty(), "{self:?}");
    }
}

/// Returns the members of an event that filters test.
#[must_use]
pub fn subject(event: &SessionEvent) -> Subject<'_> {
    Subject {
        kind: event.kind(),
        source: event.source(),
        target: event.member(EventMember::Target),
        topic: event.member(EventMember::Topic),
        session_id: event.member(EventMember::SessionId),
        conversation_id: event.member(EventMember::ConversationId),
        task_id: event.member(EventMember::TaskId),
    }
}
