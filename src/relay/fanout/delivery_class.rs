//! Delivery classes: groups of subscriptions with the same filter, capture ceiling and framing (protocol §8).
//!
//! Each event is matched once per class. The class's *members* ([`BroadcastGroup`]) all receive the same bytes,
//! normally with one push per event loop iteration. Its *individual* subscriptions are checked event by event, because
//! they share a connection, are replaying, or have a gap check or a `dropped` notice pending.
//!
//! Invariants:
//! - A subscription is in at most one of its class's two lists.
//! - Membership changes only while the class has no pending frames.
//! - Every class has a subscription, and the index contains exactly the filters of existing classes.
//!
//! Consumers share a compressor only if they have the same filter, grants and capture ceiling. An event therefore never
//! affects the bytes sent to a consumer that may not read it. Headers and tokens are never compressed.

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::filter_buckets::shrink_if_sparse;
use crate::base::memory_footprint;
use crate::base::slab::{Slab, slab_key};
use crate::engine::service::{ConnId, CoreId, Outbox, Run};
use crate::limits::QueueShare;
use crate::protocol::broadcast_group::{BroadcastGroup, GroupFlushResult, GroupMember};
use crate::protocol::transport_binding::Binding;

use crate::relay::capture::Ceiling;
use crate::relay::cursor::CursorScope;
use crate::relay::event::{Capture, Event, Position};
use crate::relay::fanout::positions::PositionLog;
use crate::relay::filter::Filter;
use crate::relay::filter::index::Index;
use crate::relay::frames::EventArrival;
use crate::relay::mail::SubRef;
use crate::relay::viewer_counts::ViewerCounts;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ClassKey {
    pub(crate) filter: Arc<Filter>,
    /// The highest capture level to deliver.
    pub(crate) ceiling: Capture,
    pub(crate) binding: Binding,
    /// The scope that follows from the filter, or `None` for a class without cursors.
    pub(crate) cursors: Option<CursorScope>,
    /// Whether the consumers' `closing` frames list the positions that they were sent.
    pub(crate) logs_positions: bool,
    /// Whether the relay has a map, and the requests have named every key that they can match.
    pub(crate) names_its_keys: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClassId {
    slot: u32,
    generation: u32,
}

slab_key!(ClassId);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClassMembership {
    /// In neither list, because it is still registering or is being moved.
    Unlisted,
    /// Receives the class's shared frames.
    Member {
        at: u32,
        /// The offset in the class's byte stream at which it joined.
        joined: u64,
    },
    /// Is checked for each event. The value is its index in the list of individual subscriptions.
    Individual(u32),
}

/// The owner and arrival number of an event that can be replayed, or `None` for an event without a session.
pub(crate) type EventOrigin = Option<EventArrival>;

#[derive(Debug)]
pub(crate) struct DeliveryClass {
    key: ClassKey,
    /// See [`Filter::whole_session`]. In a fleet, each event has a different class, so reading the filter and looking
    /// up the session's interned name would miss the CPU cache several times. The index has just compared this name.
    whole_session: Option<Arc<str>>,
    /// The members and their pending frames.
    group: BroadcastGroup<SubRef>,
    /// For a class with cursors, the origin of each pending event.
    origins: Vec<EventOrigin>,
    individuals: Vec<SubRef>,
    /// The event positions in the byte stream of `group`, for the `closing` frame. Only WebSocket classes have a log.
    log: Option<Box<PositionLog<Arc<str>>>>,
    subscriptions: u32,
    /// Whether the owners have confirmed a subscription of this class, and so know its filter.
    is_registered: bool,
    footprint: usize,
    /// The part of `footprint` that is charged for the log's contents.
    log_footprint: usize,
}

impl DeliveryClass {
    #[must_use]
    pub(crate) fn key(&self) -> &ClassKey {
        &self.key
    }

    pub(super) fn subscription_count(&self) -> u32 {
        self.subscriptions
    }

    pub(super) fn whole_session(&self) -> Option<&Arc<str>> {
        self.whole_session.as_ref()
    }

    /// Returns the capture ceiling at which the class receives an event, or `None` if the event does not match.
    #[inline]
    pub(super) fn ceiling_if_matches(&self, event: &Event<'_>) -> Option<Ceiling> {
        let ClassKey { filter, ceiling, .. } = &self.key;
        match self.whole_session.as_deref() {
            Some(session) => (event.session() == Some(session)).then_some(Ceiling::asked(*ceiling)),
            None => filter.matches(event).then(|| filter.granted_capture_ceiling(event, *ceiling)),
        }
    }

    pub(super) fn is_registered(&self) -> bool {
        self.is_registered
    }

    #[must_use]
    pub(crate) fn members(&self) -> &[GroupMember<SubRef>] {
        self.group.members()
    }

    #[must_use]
    pub(crate) fn individual_subscriptions(&self) -> &[SubRef] {
        &self.individuals
    }

    #[must_use]
    pub(crate) fn position_log(&self) -> Option<&PositionLog<Arc<str>>> {
        self.log.as_deref()
    }

    /// Returns the origins of the frames that are pending or being pushed. Empty for a class without cursors.
    pub(super) fn pending_event_origins(&self) -> &[EventOrigin] {
        &self.origins
    }

    /// Returns the offset in the class's byte stream up to which frames have been pushed to the members.
    #[must_use]
    pub(crate) fn flushed_stream_offset(&self) -> u64 {
        self.group.flushed_offset()
    }

    /// Compacts the log records whose frames every member has sent.
    fn compact_position_log(&mut self, out: &dyn Outbox) {
        let Some(log) = &mut self.log else { return };
        if log.needs_compaction(self.group.members().len()) {
            let most = self.group.members().iter().map(|member| out.queued_bytes(member.conn)).max().unwrap_or(0);
            // Queued bytes from other sources only make the log keep more records than needed.
            let sent = self.group.end_offset().saturating_sub(most as u64);

            if self.whole_session.is_some() {
                log.compact_single_key(sent);
            } else {
                log.compact(sent);
            }
        }
    }
}

/// The capacity of a `Vec` after its first push.
const INDIVIDUALS_CAPACITY: usize = 4;
/// The capacity of `origins` that is retained between iterations.
const ORIGINS_CAPACITY: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct DeliveryClasses {
    slab: Slab<ClassId, DeliveryClass>,
    by_key: HashMap<ClassKey, ClassId>,
    index: Index<ClassId>,
    /// The number of classes with each filter. The owners know these filters as this core's interests.
    interests: HashMap<Arc<Filter>, usize>,
    unflushed: Vec<ClassId>,
    /// The number of classes with read grants, which the index may return more than once.
    restricted: usize,
    bytes: usize,
}

impl DeliveryClasses {
    /// Returns the bytes that a class with this filter uses on all cores, including its table and index entries.
    #[must_use]
    pub(crate) fn footprint(filter: &Filter, cores: usize) -> usize {
        const FIXED: usize = size_of::<DeliveryClass>()
            + 2 * size_of::<usize>()
            + memory_footprint::table_entry_bytes::<(ClassKey, ClassId)>()
            + memory_footprint::table_entry_bytes::<(Arc<Filter>, usize)>()
            + BroadcastGroup::<SubRef>::FOOTPRINT
            + memory_footprint::allocation_bytes(INDIVIDUALS_CAPACITY * size_of::<SubRef>())
            + memory_footprint::allocation_bytes(ORIGINS_CAPACITY * size_of::<EventOrigin>())
            + memory_footprint::allocation_bytes(size_of::<PositionLog<Arc<str>>>());
        let owners = if cores > 1 { Index::<CoreId>::footprint_on_all_owners(filter, cores) } else { 0 };
        FIXED + filter.footprint() + Index::<ClassId>::footprint(filter) + ViewerCounts::footprint(filter) + owners
    }

    /// Adds a subscription to the class for `key`. Returns the class, and its filter if that is new on this core.
    pub(crate) fn join(&mut self, key: ClassKey, sessions_max: usize, cores: usize) -> (ClassId, Option<Arc<Filter>>) {
        if let Some(&id) = self.by_key.get(&key) {
            if let Some(class) = self.class_mut(id) {
                class.subscriptions += 1;
            }
            return (id, None);
        }

        let log = key.logs_positions.then(|| Box::new(PositionLog::new(sessions_max)));
        let footprint = Self::footprint(&key.filter, cores);
        self.bytes += footprint;
        self.restricted += usize::from(key.filter.grants().is_some());
        let id = self.slab.insert(DeliveryClass {
            key: key.clone(),
            whole_session: key.filter.whole_session().cloned(),
            group: BroadcastGroup::default(),
            origins: Vec::new(),
            individuals: Vec::new(),
            log,
            subscriptions: 1,
            is_registered: false,
            footprint,
            log_footprint: 0,
        });

        self.index.insert_only_filter(&key.filter, id);
        let count = self.interests.entry(Arc::clone(&key.filter)).or_insert(0);
        *count += 1;
        let new = (*count == 1).then(|| Arc::clone(&key.filter));
        self.by_key.insert(key, id);
        (id, new)
    }

    /// Removes a subscription that is in neither list. Returns the filter if no class uses it any more.
    pub(crate) fn leave(&mut self, id: ClassId) -> Option<Arc<Filter>> {
        let class = self.class_mut(id)?;
        class.subscriptions -= 1;
        if class.subscriptions > 0 {
            return None;
        }
        let class = self.slab.remove(id)?;
        debug_assert!(class.group.members().is_empty() && class.individuals.is_empty());
        self.bytes -= class.footprint;
        self.restricted -= usize::from(class.key.filter.grants().is_some());
        self.by_key.remove(&class.key);
        shrink_if_sparse(&mut self.by_key);
        self.index.remove_only_filter(&class.key.filter, id);
        let count = self.interests.get_mut(&class.key.filter)?;
        *count -= 1;
        if *count > 0 {
            return None;
        }
        self.interests.remove(&class.key.filter);
        shrink_if_sparse(&mut self.interests);
        Some(class.key.filter)
    }

    /// Lists a registered subscription as a member or as an individual. The class must have no pending frames.
    pub(crate) fn add_subscription_to_class(
        &mut self,
        id: ClassId,
        conn: ConnId,
        sub: SubRef,
        member: bool,
    ) -> ClassMembership {
        let Some(class) = self.class_mut(id) else { return ClassMembership::Unlisted };
        class.is_registered = true;
        if member {
            return ClassMembership::Member { joined: class.group.end_offset(), at: class.group.join(conn, sub) };
        }
        class.individuals.push(sub);
        ClassMembership::Individual(u32::try_from(class.individuals.len() - 1).unwrap_or(u32::MAX))
    }

    /// Removes a subscription from its list. The class must have no pending frames. Returns the subscription that moved
    /// into the freed index, and that index.
    pub(crate) fn remove_subscription_from_class(
        &mut self,
        id: ClassId,
        membership: ClassMembership,
    ) -> Option<(SubRef, u32)> {
        let class = self.class_mut(id)?;
        match membership {
            ClassMembership::Unlisted => None,
            ClassMembership::Member { at, .. } => class.group.leave(at).map(|sub| (sub, at)),
            ClassMembership::Individual(at) => {
                class.individuals.swap_remove(at as usize);
                class.individuals.get(at as usize).map(|sub| (*sub, at))
            }
        }
    }

    /// Adds a pending frame for a class's members, and logs the event's session and position `at`.
    pub(crate) fn add_pending_frame(
        &mut self,
        id: ClassId,
        run: Run,
        share: QueueShare,
        at: Option<(Arc<str>, Position)>,
    ) {
        let Some(class) = self.slab.get_mut(id) else { return };
        if class.group.is_flushed() {
            self.unflushed.push(id);
        }
        let frame = class.group.add_frame(run, share);
        if let (Some(log), Some((name, position))) = (&mut class.log, at) {
            log.push(frame, name, position);
        }
    }

    /// Records the origin of the event that was just added to a class with cursors.
    pub(super) fn record_pending_event_origin(&mut self, id: ClassId, origin: EventOrigin) {
        if let Some(class) = self.slab.get_mut(id) {
            class.origins.push(origin);
        }
    }

    /// Returns the length of the list of classes with pending frames.
    pub(super) fn unflushed_class_count(&self) -> usize {
        self.unflushed.len()
    }

    /// Records an event's number of consumers for the classes that joined that list after its first `since`.
    pub(super) fn set_consumer_count(&mut self, since: usize, consumers: usize) {
        for id in self.unflushed.iter().skip(since) {
            if let Some(class) = self.slab.get_mut(*id) {
                class.group.set_consumer_count(consumers);
            }
        }
    }

    /// Returns the next class that had pending frames. They may have been pushed since.
    pub(crate) fn pop_unflushed_class(&mut self) -> Option<ClassId> {
        self.unflushed.pop()
    }

    /// Pushes a class's pending frames, if any, to its members. The result must be passed to
    /// [`DeliveryClasses::recycle_flushed_frames`].
    pub(crate) fn flush(&mut self, id: ClassId, out: &mut dyn Outbox) -> Option<GroupFlushResult<SubRef>> {
        let class = self.class_mut(id)?;
        (!class.group.is_flushed()).then(|| class.group.flush(out))
    }

    /// Takes back the memory of pushed frames and compacts the log. Returns the log's size in bytes before and after.
    pub(crate) fn recycle_flushed_frames(
        &mut self,
        id: ClassId,
        settled: GroupFlushResult<SubRef>,
        out: &dyn Outbox,
    ) -> (usize, usize) {
        let Some(class) = self.slab.get_mut(id) else { return (0, 0) };
        class.group.recycle_frame_vector(settled.pieces);
        if !class.origins.is_empty() {
            class.origins.clear();
            class.origins.shrink_to(ORIGINS_CAPACITY);
        }
        class.compact_position_log(out);
        let now = class.log.as_ref().map_or(0, |log| log.footprint());
        let before = std::mem::replace(&mut class.log_footprint, now);
        class.footprint = class.footprint - before + now;
        self.bytes = self.bytes - before + now;
        (before, now)
    }

    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub(crate) fn class(&self, id: ClassId) -> Option<&DeliveryClass> {
        self.slab.get(id)
    }

    fn class_mut(&mut self, id: ClassId) -> Option<&mut DeliveryClass> {
        self.slab.get_mut(id)
    }

    /// Collects the classes whose filter may match the event, without duplicates.
    #[inline]
    pub(crate) fn collect_candidate_classes(&self, event: &Event<'_>, into: &mut Vec<ClassId>) {
        if self.slab.len() == 0 {
            return;
        }
        self.index.candidates(event, &mut |id| into.push(id));
        if self.restricted > 0 {
            into.sort_unstable();
            into.dedup();
        }
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_empty(&self) {
        assert_eq!(
            (self.slab.iter().count(), self.by_key.len(), self.interests.len()),
            (0, 0, 0),
            "classes remain after all clients left"
        );
        assert!(self.index.is_empty(), "filters remain after all clients left");
    }

    #[cfg(test)]
    pub(in crate::relay) fn assert_all_flushed(&self) {
        assert!(self.unflushed.is_empty(), "frames are still pending after the iteration");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class_key(filter: &str) -> ClassKey {
        let filter = Arc::new(Filter::parse(filter.as_bytes(), 100).unwrap());
        ClassKey {
            filter,
            ceiling: Capture::Full,
            binding: Binding::WebSocket,
            cursors: None,
            logs_positions: true,
            names_its_keys: false,
        }
    }

    #[test]
    fn a_class_is_counted_once_and_until_its_last_subscription_leaves() {
        let mut classes = DeliveryClasses::default();
        let (first, _) = classes.join(class_key(r#"{"agent":"a"}"#), 10, 2);
        let one = classes.bytes();
        assert_eq!(classes.join(class_key(r#"{"agent":"a"}"#), 10, 2).0, first);
        assert_eq!(classes.bytes(), one);
        let (other, _) = classes.join(class_key(r#"{"agent":["b","c","d"]}"#), 10, 2);
        assert!(classes.bytes() > 2 * one);
        classes.leave(first);
        classes.leave(other);
        assert_eq!(classes.bytes(), one);
        classes.leave(first);
        assert_eq!(classes.bytes(), 0);
    }

    #[test]
    fn only_a_filter_with_one_session_and_no_other_rule_is_matched_by_name() {
        let whole_session = |filter: &str| class_key(filter).filter.whole_session().cloned();

        for filter in [r#"{"session":"a"}"#, r#"{"session":["a","a"]}"#] {
            assert_eq!(whole_session(filter).as_deref(), Some("a"));
        }
        for filter in ["{}", r#"{"agent":"a"}"#, r#"{"session":["a","b"]}"#] {
            assert_eq!(whole_session(filter), None, "{filter}");
        }
        for rule in [
            r#""type":"run.*""#,
            r#""severity":"info""#,
            r#""capture":"full""#,
            r#""epoch":1"#,
            r#""run":"r""#,
            r#""x":1"#,
        ] {
            assert_eq!(whole_session(&format!(r#"{{"session":"a",{rule}}}"#)), None, "{rule}");
        }
    }

    #[test]
    fn a_class_footprint_grows_with_its_filter_and_the_core_count() {
        let footprint = |filter: &str, cores| DeliveryClasses::footprint(&class_key(filter).filter, cores);
        let lists = [r#"{}"#, r#"{"type":"a.b"}"#, r#"{"type":["a.b","c.*"]}"#];
        assert!(lists.map(|filter| footprint(filter, 1)).is_sorted());
        let long = format!(r#"{{"agent":"{}"}}"#, "x".repeat(10_000));
        // The text is stored once, however many cores refer to it.
        assert!((10_000..12_000).contains(&footprint(&long, 1)), "{}", footprint(&long, 1));
        assert!((10_000..20_000).contains(&footprint(&long, 64)), "{}", footprint(&long, 64));
        let named = r#"{"session":["a","b","c"]}"#;
        assert_eq!(footprint(named, 64), footprint(named, 2), "only a session's owner indexes its name");
    }
}
