//! Finds this core's subscriptions that match an event (protocol §4).
//!
//! Invariant: this core is in `SessionsShared::subscribing` while it has a subscription, from before the first one is
//! confirmed.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::engine::service::CoreId;

use super::session_table::SessionTable;
use super::session_table::admin_indexes::TenantIndex;
use super::session_table::session::OpenSession;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{EventMember, SessionEvent};
use crate::sessions::filter::index::FilterIndex;
use crate::sessions::filter::{SessionFilter, Subject};
use crate::sessions::mail::SessionRef;
use crate::sessions::shared::SessionsShared;

#[cfg(test)]
thread_local! {
    /// This thread's calls of [`Subscribers::matching`], by which tests measure work.
    pub(in crate::sessions) static MATCHED_EVENTS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// A handle to a subscription on this core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SubscriptionRef {
    /// The session.
    pub session: SessionRef,
    /// Its number within the session.
    pub number: u32,
}

/// Where an event comes from.
#[derive(Debug, Clone)]
pub(crate) struct Origin {
    /// Its session, if this core owns that.
    pub session: Option<SessionRef>,
    /// Its tenant.
    pub(crate) tenant: Option<Arc<str>>,
    /// Whether it is appended to its own session's log.
    pub(crate) is_logged: bool,
}

/// A subscription that matches an event.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MatchedSubscription {
    /// The subscription.
    pub by: SubscriptionRef,
    /// The delivery mode for this event.
    pub mode: DeliveryMode,
}

/// The index of one core's subscriptions.
#[derive(Debug)]
pub(crate) struct Subscribers {
    core: CoreId,
    shared: Arc<SessionsShared>,
    /// The subscriptions of each tenant that has any.
    by_tenant: BTreeMap<Option<Arc<str>>, FilterIndex<SubscriptionRef>>,
    /// The same subscriptions by id, including the ids of their superseded requests. Ids sort by age.
    by_id: TenantIndex<Arc<str>, SubscriptionRef>,
    /// A reused buffer for index lookups.
    candidates: Vec<SubscriptionRef>,
    /// The index lookups and candidates of the last event.
    steps: usize,
}

impl Subscribers {
    /// Creates an empty index.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<SessionsShared>) -> Self {
        Self {
            core,
            shared,
            by_tenant: BTreeMap::new(),
            by_id: TenantIndex::default(),
            candidates: Vec::new(),
            steps: 0,
        }
    }

    /// Adds a subscription, which from now on matches events posted on any core.
    pub(crate) fn insert(&mut self, table: &SessionTable, of: SubscriptionRef) {
        let Some(session) = table.get(of.session) else { return };
        let Some(subscription) = session.subscriptions.get(&of.number) else { return };
        self.update_id_index(table, of, true);
        self.by_tenant.entry(session.tenant.clone()).or_default().insert(&subscription.filter, of);
        self.shared.subscribing.set(self.core, true);
    }

    /// Removes a subscription, so that it matches no more events.
    pub(crate) fn remove(&mut self, table: &SessionTable, of: SubscriptionRef) {
        let Some(session) = table.get(of.session) else { return };
        let Some(subscription) = session.subscriptions.get(&of.number) else { return };
        self.update_id_index(table, of, false);

        let Some(index) = self.by_tenant.get_mut(&session.tenant) else { return };
        index.remove(&subscription.filter, of);
        if index.is_empty() {
            self.by_tenant.remove(&session.tenant);
        }
        if self.by_tenant.is_empty() {
            self.shared.subscribing.set(self.core, false);
        }
    }

    /// Replaces a subscription's filter. Other cores keep sending their events to this one meanwhile.
    pub(crate) fn replace_filter(&mut self, of: SubscriptionRef, session: &mut OpenSession, new: SessionFilter) {
        let Some(subscription) = session.subscriptions.get_mut(&of.number) else { return };
        let index = self.by_tenant.entry(session.tenant.clone()).or_default();
        index.remove(&subscription.filter, of);
        index.insert(&new, of);
        subscription.filter = new;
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
    pub(crate) fn matching(
        &mut self,
        table: &SessionTable,
        event: &SessionEvent,
        origin: &Origin,
    ) -> Vec<MatchedSubscription> {
        #[cfg(test)]
        MATCHED_EVENTS.set(MATCHED_EVENTS.get() + 1);
        self.candidates.clear();
        self.steps = 0;
        let Some(index) = self.by_tenant.get(&origin.tenant) else { return Vec::new() };
        let subject = subject(event);
        index.candidates(&subject, &mut self.candidates);
        self.steps = index.lookup_count() + self.candidates.len();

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

    /// Returns the number of index lookups and candidates in the last call of [`Self::matching`].
    pub(super) const fn last_step_count(&self) -> usize {
        self.steps
    }

    #[cfg(test)]
    pub(super) fn assert_empty(&self) {
        assert!(self.by_tenant.is_empty(), "{self:?}");
    }
}

/// Returns the members of an event that filters test.
#[must_use]
pub(crate) fn subject(event: &SessionEvent) -> Subject<'_> {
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

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use serde_json::{Value as Json, json};

    use super::*;
    use crate::base::time::Now;
    use crate::limits::Limits;
    use crate::ops::metrics::Metrics;
    use crate::protocol::moment::Moment;
    use crate::sessions::event::{EventReader, TypeRule};
    use crate::sessions::mail::SessionName;
    use crate::sessions::owner::session_table::session::SessionSubscription;
    use crate::sessions::owner::state::{OwnerState, match_subscriptions};
    use crate::store::SteppedStore;
    use crate::wire::json::scan;

    struct Core {
        state: OwnerState,
    }

    fn parse_filter(filter: &Json) -> SessionFilter {
        SessionFilter::read(scan(filter.to_string().as_bytes()).unwrap().root).unwrap()
    }

    impl Core {
        fn new() -> Self {
            let shared = Arc::new(SessionsShared::new(Limits::default(), TypeRule::Standard, 1, Metrics::new(1)));
            Self { state: OwnerState::new(CoreId(0), shared, SteppedStore::new().store_handle()) }
        }

        /// Opens a session with one subscription.
        fn subscribe(&mut self, name: &str, tenant: Option<&str>, filter: &Json) -> SubscriptionRef {
            let at = Moment { now: Now(0), time: SystemTime::UNIX_EPOCH };
            let wanted = SessionName { name: name.into(), tenant: tenant.map(Arc::from) };
            let mut session = OpenSession::new(wanted, Duration::from_secs(30), 1, at);
            let subscription = SessionSubscription {
                id: name.into(),
                source: "agent:worker".into(),
                filter: parse_filter(filter),
                posted: filter.to_string().into(),
                mode: DeliveryMode::BestEffort,
                created_at_ms: 0,
                last_sequence: 0,
                is_over: false,
            };
            session.subscriptions.insert(1, subscription);

            let of = SubscriptionRef { session: self.state.table.insert(session), number: 1 };
            self.state.subscribers.insert(&self.state.table, of);
            of
        }

        /// Returns the subscriptions that get a job for `target`, and the number of filters that were examined.
        fn match_job(&mut self, tenant: Option<&str>, target: &str) -> (Vec<SubscriptionRef>, usize) {
            let line = json!({
                "aep_version": "0.1", "id": "e1", "type": "task.submitted", "source": "agent:planner",
                "created_at": "2026-07-09T10:00:00Z", "payload": {}, "topic": "jobs", "target": target,
            });
            let event = EventReader::new(TypeRule::Standard).read(line.to_string().as_bytes()).unwrap();
            let origin = Origin { session: None, tenant: tenant.map(Arc::from), is_logged: true };

            let matched = match_subscriptions(&mut self.state, &event, &origin);
            (matched.iter().map(|one| one.by).collect(), self.state.subscribers.candidates.len())
        }
    }

    #[test]
    fn an_event_examines_no_filter_of_another_tenant() {
        let mut core = Core::new();
        let filter = json!({ "topic": "jobs" });
        let without_tenant = core.subscribe("plain", None, &filter);
        let names = (0..500).map(|number| format!("t{number}"));
        let all: Vec<_> = names.map(|name| core.subscribe(&name, Some(&name), &filter)).collect();

        assert_eq!(core.match_job(Some("t7"), "a"), (vec![all[7]], 1));
        assert_eq!(core.match_job(None, "a"), (vec![without_tenant], 1));
        assert_eq!(core.match_job(Some("unknown"), "a"), (vec![], 0));
    }

    #[test]
    fn an_event_examines_no_filter_of_another_agent_on_its_topic() {
        let mut core = Core::new();
        let names = (0..500).map(|number| format!("a{number}"));
        let all: Vec<_> =
            names.map(|name| core.subscribe(&name, None, &json!({ "topic": "jobs", "target": name }))).collect();

        assert_eq!(core.match_job(None, "a7"), (vec![all[7]], 1));
        assert_eq!(core.match_job(None, "unknown"), (vec![], 0));
    }

    #[test]
    fn only_filters_that_are_examined_in_vain_are_charged_to_the_iteration() {
        let mut core = Core::new();
        // The index leaves out the targets, because there are too many combinations.
        let values = ["jobs", "a", "b", "c", "d", "e", "f", "g", "h"];
        for number in 0..80 {
            core.subscribe(&format!("s{number}"), None, &json!({ "topic": values, "target": values }));
        }

        assert_eq!(core.match_job(None, "a").0.len(), 80);
        assert_eq!(core.state.spent, 0);
        assert_eq!(core.match_job(None, "unknown"), (vec![], 80));
        assert_eq!(core.state.spent, 2);
    }

    #[test]
    fn replacing_or_removing_a_filter_affects_only_its_tenant() {
        let mut core = Core::new();
        let [one, other] = ["one", "other"].map(|name| core.subscribe(name, Some(name), &json!({ "target": "a" })));

        let session = core.state.table.get_mut(one.session).unwrap();
        core.state.subscribers.replace_filter(one, session, parse_filter(&json!({ "target": "b" })));
        assert_eq!(core.match_job(Some("one"), "a"), (vec![], 0));
        assert_eq!(core.match_job(Some("one"), "b"), (vec![one], 1));

        core.state.subscribers.remove(&core.state.table, one);
        assert_eq!(core.match_job(Some("one"), "b"), (vec![], 0));
        assert_eq!(core.match_job(Some("other"), "a"), (vec![other], 1));
        assert!(!core.state.subscribers.shared.subscribing.get().is_empty());

        core.state.subscribers.remove(&core.state.table, other);
        core.state.subscribers.assert_empty();
        assert!(core.state.subscribers.shared.subscribing.get().is_empty());
    }
}
