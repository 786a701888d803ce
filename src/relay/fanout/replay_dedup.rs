//! Lets a replay skip events that another subscription on the same connection delivers (protocol §3, §6.3).
//!
//! A connection may have thousands of subscriptions and a page thousands of events, so checking every pair would be too
//! slow. A [`ReplayDedup`] is built once per page and groups the subscriptions by class. Each group's filter is matched
//! once per event, and its lowest resume position is looked up once per session. If there are many groups, the class
//! index selects the candidates.
//!
//! Invariant: while a page is being delivered, no subscription of its connection begins, ends or goes live.

use std::collections::HashMap;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::engine::service::{ConnId, CoreId};

use crate::relay::cursor::ResumePoint;
use crate::relay::event::{Event, Position};
use crate::relay::fanout::consumer::Consumer;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::{ClassId, ClassKey};
use crate::relay::fanout::subscription::{CoveredEvents, ReplayedEvents};
use crate::relay::fanout::subscriptions::Subscriptions;
use crate::relay::filter::Filter;
use crate::relay::mail::SubRef;

/// Up to this many groups are scanned without the index. It is small in tests, so that they cover both paths.
const LINEAR_SCAN_GROUPS_MAX: usize = if cfg!(test) { 1 } else { 8 };

/// An event's place in its owner's order and in its session's order.
#[derive(Debug, Clone, Copy)]
pub struct EventOrder {
    pub arrival: u64,
    /// The event's position or, if it has none, the position that it was placed after.
    pub placement: Option<Position>,
}

/// The events of one owner that a connection's other subscriptions deliver.
#[derive(Debug)]
pub struct ReplayDedup {
    /// A class has several groups if its subscriptions have fallen behind at different events.
    groups: HashMap<ClassId, SmallVec<[FilterGroup; 1]>>,
    /// The number of the page's current session.
    session: u64,
    candidates: Vec<ClassId>,
}

#[derive(Debug)]
struct FilterGroup {
    filter: Arc<Filter>,
    /// Events with a higher arrival number are covered.
    since: u64,
    /// Events with a higher arrival number are not covered, because the subscriptions have fallen behind there.
    until: u64,
    /// Whether all earlier events are covered too.
    everything: bool,
    /// The subscriptions that replayed from positions.
    resumed: Vec<SubRef>,
    /// The cursors that the group's subscriptions replayed from, each with the owner whose sessions are being read.
    cursors: Vec<(Arc<ResumePoint>, CoreId)>,
    /// A cache: a session's number, and the lowest position that `resumed` requested in it.
    lowest: (u64, Option<Option<Position>>),
}

impl ReplayDedup {
    /// Collects the connection's subscriptions, other than `except`, that are or were live on this owner. One that has
    /// yet to replay some of this owner's events will itself skip those delivered now.
    #[must_use]
    pub fn new(consumers: &Consumers, conn: ConnId, except: SubRef, owner: CoreId) -> Self {
        let subscriptions = consumers.subscriptions();
        // A cursor subscription must not rely on one that may have dropped the event.
        let needs_cursors =
            consumers.uses_cursors(except) && subscriptions.consumer(conn).is_some_and(Consumer::has_dropped_events);
        // An event that would have been delivered live is due at the highest ceiling of the matching subscriptions.
        let was_live = subscriptions.get(except).filter(|own| own.last_delivered_arrival(owner).is_some());
        let ceiling_min = was_live
            .and_then(|own| consumers.delivery_classes().class(own.delivery_class_id()))
            .map(|own| own.key().ceiling);
        let is_reliable =
            |key: &ClassKey| (key.cursors.is_some() || !needs_cursors) && Some(key.ceiling) >= ceiling_min;

        let mut groups: HashMap<ClassId, SmallVec<[FilterGroup; 1]>> = HashMap::new();
        for &sub in subscriptions.for_connection(conn).iter().filter(|sub| **sub != except) {
            let Some(other) = subscriptions.get(sub) else { continue };
            let Some((until, covered)) = other.last_delivered_arrival(owner).zip(other.covered_events_for_dedup())
            else {
                continue;
            };
            let class = consumers.delivery_classes().class(other.delivery_class_id());
            let Some(class) = class.filter(|class| is_reliable(class.key())) else { continue };

            let of_class = groups.entry(other.delivery_class_id()).or_default();
            let at = of_class.iter().position(|group| group.until == until).unwrap_or(of_class.len());
            if at == of_class.len() {
                of_class.push(FilterGroup::new(&class.key().filter, until));
            }
            of_class[at].add_subscription(sub, covered, owner);
        }

        Self { groups, session: 0, candidates: Vec::new() }
    }

    pub fn begin_next_session(&mut self) {
        self.session += 1;
    }

    /// Returns whether another subscription has delivered this event or will deliver it.
    pub fn is_duplicate(&mut self, consumers: &Consumers, event: &Event<'_>, stored: EventOrder) -> bool {
        let Self { groups, session, candidates } = self;
        let mut covers = |of_class: &mut SmallVec<[FilterGroup; 1]>| {
            of_class
                .iter_mut()
                .any(|group| group.any_subscription_delivers(consumers.subscriptions(), *session, event, stored))
        };
        if groups.len() <= LINEAR_SCAN_GROUPS_MAX {
            return groups.values_mut().any(covers);
        }
        candidates.clear();
        consumers.delivery_classes().collect_candidate_classes(event, candidates);
        candidates.iter().any(|class| groups.get_mut(class).is_some_and(&mut covers))
    }
}

impl FilterGroup {
    fn new(filter: &Arc<Filter>, until: u64) -> Self {
        let filter = Arc::clone(filter);
        let resumed = Vec::new();
        let cursors = Vec::new();
        Self { filter, since: u64::MAX, until, everything: false, resumed, cursors, lowest: (0, None) }
    }

    fn add_subscription(&mut self, sub: SubRef, covered: &CoveredEvents, owner: CoreId) {
        if let Some(since) = covered.since.get(owner) {
            self.since = self.since.min(since);
        }
        match &covered.past {
            ReplayedEvents::Nothing => {}
            ReplayedEvents::Everything => self.everything = true,
            ReplayedEvents::After(_) => self.resumed.push(sub),
            ReplayedEvents::Cursor(point) => self.cursors.push((Arc::clone(point), owner)),
        }
    }

    fn any_subscription_delivers(
        &mut self,
        all: &Subscriptions,
        session: u64,
        event: &Event<'_>,
        stored: EventOrder,
    ) -> bool {
        let name = event.session().unwrap_or_default();
        let is_past = self.everything
            || stored.arrival > self.since
            || self.cursors.iter().any(|(point, owner)| stored.arrival > point.last_read_arrival(*owner, name))
            || self.any_resume_covers_event(all, session, event, stored);
        is_past && stored.arrival <= self.until && self.filter.matches(event)
    }

    fn any_resume_covers_event(
        &mut self,
        all: &Subscriptions,
        session: u64,
        event: &Event<'_>,
        stored: EventOrder,
    ) -> bool {
        if self.resumed.is_empty() {
            return false;
        }

        if self.lowest.0 != session {
            let name = event.session().unwrap_or_default();
            let asked = self
                .resumed
                .iter()
                .filter_map(|sub| all.get(*sub)?.covered_events_for_dedup()?.past.resume_position(name));
            self.lowest = (session, asked.map(|asked| asked.position).min());
        }

        match (self.lowest.1, event.position()) {
            (None, _) => false,
            (Some(asked), Some(own)) => Some(own) > asked,
            // An event without a position is replayed if it was placed at or after the requested one.
            (Some(asked), None) => stored.placement >= asked,
        }
    }
}
