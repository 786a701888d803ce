//! Lets a replay skip events that another subscription on the same connection delivers (protocol §3, §6.3).
//!
//! A connection may have thousands of subscriptions and a page thousands of events, so checking every pair would be too
//! slow. A [`ReplayDedup`] lasts for one page and groups the subscriptions by class. A class's filter is matched once
//! per event, and a group's lowest resume position is looked up once per session. If there are many classes, the class
//! index selects the candidates.
//!
//! A class's subscriptions are collected only when an event matches it, and only until one of them delivers that event.
//! The subscriptions that match no event of the page therefore cost nothing.
//!
//! Invariant: while a page is being delivered, no subscription of its connection begins, ends or goes live.
//!
//! After a `dropped` notice, a subscription with a cursor may repeat events that one without a cursor delivered.

use std::collections::BTreeMap;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::engine::service::{ConnId, CoreId};

use crate::relay::cursor::ResumePoint;
use crate::relay::event::{Capture, Event, Position};
use crate::relay::fanout::consumer::Consumer;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::{ClassId, ClassKey, DeliveryClass};
use crate::relay::fanout::subscription::{CoveredEvents, ReplayedEvents};
use crate::relay::fanout::subscriptions::Subscriptions;
use crate::relay::mail::SubRef;

/// Up to this many classes are scanned without the index. It is small in tests, so that they cover both paths.
const LINEAR_SCAN_CLASSES_MAX: usize = if cfg!(test) { 2 } else { 8 };

/// An event's place in its owner's order and in its session's order.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EventOrder {
    pub(crate) arrival: u64,
    /// The event's position or, if it has none, the position that it was placed after.
    pub(crate) placement: Option<Position>,
}

/// The events of one owner that a connection's other subscriptions deliver.
#[derive(Debug)]
pub(crate) struct ReplayDedup {
    scope: DedupScope,
    classes: BTreeMap<ClassId, ClassCoverage>,
    /// The number of the page's current session.
    session: u64,
    /// The classes to check for an event. If `uses_index` is false, these are always the connection's classes.
    candidates: Vec<ClassId>,
    uses_index: bool,
    work: usize,
}

/// The subscriptions that a replay may rely on.
#[derive(Debug)]
struct DedupScope {
    conn: ConnId,
    except: SubRef,
    owner: CoreId,
    needs_cursors: bool,
    ceiling_min: Option<Capture>,
}

/// The events that the connection's oldest subscriptions in one class deliver.
#[derive(Debug, Default)]
struct ClassCoverage {
    /// A class has several groups if its subscriptions have fallen behind at different events.
    groups: SmallVec<[FilterGroup; 1]>,
    /// The number of subscriptions that have been collected.
    collected: usize,
    is_complete: bool,
}

#[derive(Debug)]
struct FilterGroup {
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
    /// A cache: a session's number, and the lowest position that `resumed` requested in it. No session has number 0.
    lowest: (u64, Option<Option<Position>>),
}

impl ReplayDedup {
    /// Prepares to check an owner's events against the connection's subscriptions other than `except`.
    #[must_use]
    pub(crate) fn new(consumers: &Consumers, conn: ConnId, except: SubRef, owner: CoreId) -> Self {
        let subscriptions = consumers.subscriptions();
        // A cursor subscription must not rely on one that may have dropped the event.
        let needs_cursors =
            consumers.uses_cursors(except) && subscriptions.consumer(conn).is_some_and(Consumer::has_dropped_events);
        // An event that would have been delivered live is due at the highest ceiling of the matching subscriptions.
        let was_live = subscriptions.get(except).filter(|own| own.last_delivered_arrival(owner).is_some());
        let ceiling_min = was_live
            .and_then(|own| consumers.delivery_classes().class(own.delivery_class_id()))
            .map(|own| own.key().ceiling);
        let scope = DedupScope { conn, except, owner, needs_cursors, ceiling_min };

        let candidates = subscriptions.classes(conn, LINEAR_SCAN_CLASSES_MAX + 1);
        let uses_index = candidates.len() > LINEAR_SCAN_CLASSES_MAX;
        Self { scope, classes: BTreeMap::new(), session: 0, candidates, uses_index, work: 0 }
    }

    /// Returns the number of classes and subscriptions that the events so far were checked against.
    pub(super) fn work(&self) -> usize {
        self.work
    }

    pub(crate) fn begin_next_session(&mut self) {
        self.session += 1;
    }

    /// Asks the index for an event's candidates. It has the classes of all connections, so the rest of the page scans
    /// the connection's own classes if those are fewer.
    fn select_candidates(&mut self, consumers: &Consumers, event: &Event<'_>) {
        self.candidates.clear();
        consumers.delivery_classes().collect_candidate_classes(event, &mut self.candidates);

        let subscriptions = consumers.subscriptions();
        if subscriptions.for_connection(self.scope.conn).len() < self.candidates.len() {
            self.candidates = subscriptions.classes(self.scope.conn, usize::MAX);
            self.uses_index = false;
        }
    }

    /// Returns whether another subscription has delivered this event or will deliver it.
    pub(crate) fn is_duplicate(&mut self, consumers: &Consumers, event: &Event<'_>, stored: EventOrder) -> bool {
        if self.uses_index {
            self.select_candidates(consumers, event);
        }
        self.work += self.candidates.len();

        self.candidates.iter().any(|&id| {
            let coverage = self.classes.entry(id).or_default();
            if coverage.is_complete && coverage.groups.is_empty() {
                return false;
            }

            let Some(key) = consumers.delivery_classes().class(id).map(DeliveryClass::key) else { return false };
            if !self.scope.can_rely_on(key) || !key.filter.matches(event) {
                return false;
            }

            let all = consumers.subscriptions();
            loop {
                self.work += coverage.collected;
                if coverage
                    .groups
                    .iter_mut()
                    .any(|group| group.any_subscription_delivers(all, self.session, event, stored))
                {
                    return true;
                }
                if coverage.is_complete {
                    return false;
                }
                coverage.collect_more(all, &self.scope, id);
            }
        })
    }
}

impl DedupScope {
    fn can_rely_on(&self, key: &ClassKey) -> bool {
        (key.cursors.is_some() || !self.needs_cursors) && Some(key.ceiling) >= self.ceiling_min
    }
}

impl ClassCoverage {
    /// Doubles the collected subscriptions, and groups those that are or were live on the owner. One that has yet to
    /// replay some of the owner's events will itself skip those delivered now.
    fn collect_more(&mut self, all: &Subscriptions, scope: &DedupScope, class: ClassId) {
        let count = 2 * self.collected.max(1);
        let oldest = all.oldest_in_class(scope.conn, class, count);

        for &sub in oldest.iter().skip(self.collected).filter(|sub| **sub != scope.except) {
            let Some(other) = all.get(sub) else { continue };
            let Some(until) = other.last_delivered_arrival(scope.owner) else { continue };
            let Some(covered) = other.covered_events_for_dedup() else { continue };

            let at = self.groups.iter().position(|group| group.until == until).unwrap_or(self.groups.len());
            if at == self.groups.len() {
                self.groups.push(FilterGroup::new(until));
            }
            self.groups[at].add_subscription(sub, covered, scope.owner);
        }

        self.collected = oldest.len();
        self.is_complete = oldest.len() < count;
    }
}

impl FilterGroup {
    fn new(until: u64) -> Self {
        let resumed = Vec::new();
        let cursors = Vec::new();
        Self { since: u64::MAX, until, everything: false, resumed, cursors, lowest: (0, None) }
    }

    fn add_subscription(&mut self, sub: SubRef, covered: &CoveredEvents, owner: CoreId) {
        if let Some(since) = covered.since.get(owner) {
            self.since = self.since.min(since);
        }
        match &covered.past {
            ReplayedEvents::Nothing => {}
            ReplayedEvents::Everything => self.everything = true,
            ReplayedEvents::After(_) => {
                self.resumed.push(sub);
                self.lowest = (0, None);
            }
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
        is_past && stored.arrival <= self.until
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
