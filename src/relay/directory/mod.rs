//! The index of one core's sessions, by name and by recency, with tombstones for evicted ones (protocol §3).
//!
//! The directory performs evictions but does not choose them, because the session limit and the memory budget span all
//! cores.
//!
//! - [`Directory::write`] either succeeds or returns [`PoolFull`] and changes nothing. The caller then evicts the
//!   process's least recently written session ([`Directory::evict`]) and retries. If no other session is left, it
//!   evicts the written session's lowest events ([`Directory::trim_lowest`]). The last resort is
//!   [`Directory::record_event_as_evicted`], which cannot fail. Each step frees memory, so the loop ends.
//! - A duplicate event does not refresh a session's recency.
//! - A [`SessionId`] is never reused, even if a session with the same name is created again.
//!
//! Invariants: both name maps, the occupied slots and the recency lists contain the same sessions, and none of them has
//! a tombstone. The pool is charged for the buffers, the sessions' overhead and the tombstones.

mod defragmentation;
mod eviction;
pub(crate) mod forgotten_events;
mod principal_sessions;
mod principal_usage;
mod recency;
mod session_stages;
mod tombstones;

use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;

use crate::base::recent_rate::RecentRate;
use crate::base::segment_pool::{PoolFull, SegmentPool};
use crate::base::time::Now;
use crate::limits::{TOMBSTONES_MAX, TOMBSTONES_SHARE};
use crate::relay::buffer::{Admission, BlockCache, Marks, NewEvent, ScanOrder, SessionBuffer, StoredEvent};
use crate::relay::cursor::CursorTimeline;
use crate::relay::directory::principal_sessions::{HOLDING_BYTES, PrincipalSessions};
use crate::relay::directory::recency::RecencyList;
use crate::relay::directory::tombstones::Tombstones;
use crate::relay::questions::snapshot::SavedQuestions;

/// A session's overhead in bytes, excluding its name and buffer: its slot, list links, map entries and reference
/// counts, with the spare capacity of growing tables.
const SESSION_BYTES: usize = 2 * (size_of::<Option<Session>>() + 2 * size_of::<(Arc<str>, SessionId)>() + 40) + 16;

/// Identifies a session on this core. The id of an evicted session never matches a later session in the same slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId {
    slot: u32,
    generation: u64,
}

impl SessionId {
    /// Returns the id as numbers, for a message that comes back to this directory.
    pub(crate) fn parts(self) -> (u32, u64) {
        (self.slot, self.generation)
    }

    pub(crate) fn from_parts((slot, generation): (u32, u64)) -> Self {
        Self { slot, generation }
    }
}

/// The outcome of writing an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteOutcome {
    /// The session, or `None` if there was no memory to create it ([`Directory::record_event_as_evicted`]).
    pub session: Option<SessionId>,
    /// Whether this write created the session.
    pub(crate) created: bool,
    /// Whether the event was placed or was a duplicate.
    pub admission: Admission,
}

/// A session's buffer or tombstone.
#[derive(Debug)]
pub(crate) enum BufferOrTombstone<'a> {
    /// The session is in memory.
    Held(SessionId, &'a SessionBuffer),
    /// The session was evicted, and only its marks remain.
    Gone(&'a Marks),
}

impl<'a> BufferOrTombstone<'a> {
    pub(crate) fn watermarks(&self) -> &'a Marks {
        match self {
            Self::Held(_, buffer) => buffer.marks(),
            Self::Gone(marks) => marks,
        }
    }
}

#[derive(Debug)]
struct Session {
    generation: u64,
    name: Arc<str>,
    buffer: SessionBuffer,
    event_rate: RecentRate,
}

/// The sessions of one owner core.
#[derive(Debug)]
pub struct Directory {
    pool: SegmentPool,
    /// Its buffers are identified by their sessions' generations.
    block_cache: BlockCache,
    /// The slot of the session, and the number of its segment, at which defragmentation continues.
    next_packed: (usize, u32),
    events_max: usize,
    names: HashMap<Arc<str>, SessionId>,
    slots: Vec<Option<Session>>,
    vacant: Vec<u32>,
    /// The entries of `names` in sorted order, for replays. Writes use the faster hash map.
    by_name: BTreeMap<Arc<str>, SessionId>,
    generation: u64,
    recency: RecencyList,
    /// The sessions by their last arrival number, duplicates included. After a restore, a number may be too high.
    changes: RecencyList,
    tombstones: Tombstones,
    /// `None` without scoped tokens or live sessions.
    holdings: Option<Box<PrincipalSessions>>,
    /// Sessions from this generation on are charged for their entry in `holdings`.
    charged_from: u64,
    /// Set when the core ends, for the snapshot: the timeline of the arrival numbers, and the newest one.
    ending: Option<(Arc<CursorTimeline>, u64)>,
    /// Set when the core ends, for the snapshot.
    questions: SavedQuestions,
}

impl Directory {
    /// Creates an empty directory with one core's share of the tombstone limits. A session keeps at most `events_max`
    /// events, which must be at least 1.
    #[must_use]
    pub fn new(pool: SegmentPool, events_max: usize, cores: usize) -> Self {
        let cores = cores.max(1);
        let budget_share = pool.budget().capacity_bytes() / cores;
        Self {
            pool,
            block_cache: BlockCache::new(budget_share),
            next_packed: (0, 0),
            events_max,
            names: HashMap::new(),
            slots: Vec::new(),
            vacant: Vec::new(),
            by_name: BTreeMap::new(),
            generation: 0,
            recency: RecencyList::default(),
            tombstones: Tombstones::new(TOMBSTONES_MAX.div_ceil(cores), budget_share / TOMBSTONES_SHARE),
            changes: RecencyList::default(),
            holdings: None,
            charged_from: u64::MAX,
            ending: None,
            questions: SavedQuestions::default(),
        }
    }

    /// Sets the maximum events per session, at least 1. A longer session is trimmed on its next write.
    pub(crate) fn set_events_per_session_max(&mut self, events_max: usize) {
        self.events_max = events_max;
    }

    // ── Writing ──

    /// Writes an event, creating its session if needed. Unless the event is a duplicate, raises the session's tick to
    /// at least `tick`.
    pub fn write(&mut self, name: &str, event: &NewEvent<'_>, tick: u64) -> Result<WriteOutcome, PoolFull> {
        let (id, created) = match self.session(name) {
            Some(id) => (id, false),
            None => (self.create_session(name, tick)?, true),
        };
        let Some(session) = session_in_slot(&mut self.slots, id) else {
            return Err(PoolFull);
        };
        match session.buffer.admit(&mut self.pool, event, self.events_max) {
            Ok(admission) => {
                self.changes.make_newest(id.slot, event.arrival);
                self.on_written(id, name, created, admission, tick);
                Ok(WriteOutcome { session: Some(id), created, admission })
            }
            Err(pool_full) => {
                if created && let Some(session) = self.take_session(id) {
                    // Release any tables that grew. The session's marks are still in its tombstone.
                    let _ = session.buffer.close(&mut self.pool);
                }
                Err(pool_full)
            }
        }
    }

    /// Records an event that does not fit in memory as evicted on arrival, so that resuming consumers get a gap notice.
    pub(crate) fn record_event_as_evicted(&mut self, name: &str, event: &NewEvent<'_>, tick: u64) -> WriteOutcome {
        let (id, created) = match self.session(name) {
            Some(id) => (Some(id), false),
            None => (self.create_session(name, tick).ok(), true),
        };
        if let Some((id, session)) = id.and_then(|id| Some((id, session_in_slot(&mut self.slots, id)?))) {
            let admission = session.buffer.record_as_evicted_unless_duplicate(event);
            self.changes.make_newest(id.slot, event.arrival);
            self.on_written(id, name, created, admission, tick);
            return WriteOutcome { session: Some(id), created, admission };
        }
        // There is no memory even for the session, so record the event in a tombstone.
        let mut buffer = SessionBuffer::new(self.tombstone(name).copied().unwrap_or_default());
        let admission = buffer.record_as_evicted_unless_duplicate(event);
        let marks = buffer.close(&mut self.pool);
        self.tombstones.insert(&mut self.pool, name.into(), marks);
        WriteOutcome { session: None, created: false, admission }
    }

    /// Prepares a session for its next event from a snapshot ([`SessionBuffer::prepare_restored_event`]).
    pub(crate) fn prepare_restored_event(&mut self, name: &str, begins_block: bool) {
        if let Some(session) = self.session(name).and_then(|id| session_in_slot(&mut self.slots, id)) {
            session.buffer.prepare_restored_event(&mut self.pool, begins_block);
        }
    }

    /// Records which agent began a session, so that a token whose grants name that agent can be notified of the
    /// session's gaps.
    pub(crate) fn set_agent(&mut self, id: SessionId, agent: &str) {
        if let Some(session) = session_in_slot(&mut self.slots, id) {
            session.buffer.set_agent(agent);
        }
    }

    /// Records the timeline and its newest arrival number when the core ends.
    pub(crate) fn set_timeline_at_shutdown(&mut self, timeline: Arc<CursorTimeline>, arrival: u64) {
        self.ending = Some((timeline, arrival));
    }

    pub(crate) fn set_questions(&mut self, questions: SavedQuestions) {
        self.questions = questions;
    }

    pub(crate) fn questions(&self) -> &SavedQuestions {
        &self.questions
    }

    pub(crate) fn timeline_at_shutdown(&self) -> Option<&(Arc<CursorTimeline>, u64)> {
        self.ending.as_ref()
    }

    // ── Rates ──

    /// Counts an event toward its session's rate.
    #[inline]
    pub(crate) fn count_event(&mut self, id: Option<SessionId>, now: Now) {
        if let Some(session) = id.and_then(|id| session_in_slot(&mut self.slots, id)) {
            session.event_rate.add(1, now);
        }
    }

    /// Returns the events per second, id and name of each session in `slots` that has had an event recently.
    pub(crate) fn active_sessions(&self, slots: Range<u32>, now: Now) -> impl Iterator<Item = (u64, SessionId, &str)> {
        slots.filter_map(move |slot| {
            let session = self.slots.get(slot as usize)?.as_ref()?;
            let rate = session.event_rate.per_second(now);
            (rate > 0).then(|| (rate, SessionId { slot, generation: session.generation }, &*session.name))
        })
    }

    pub(crate) fn has_slot(&self, slot: u32) -> bool {
        (slot as usize) < self.slots.len()
    }

    // ── Lookup ──

    /// Looks up a session by name.
    #[must_use]
    pub fn session(&self, name: &str) -> Option<SessionId> {
        self.names.get(name).copied()
    }

    /// Returns a session's name.
    #[cfg(test)]
    pub fn session_name(&self, id: SessionId) -> Option<&Arc<str>> {
        self.find_session(id).map(|session| &session.name)
    }

    /// Returns each session's tick, name and buffer, most recently written first.
    pub(crate) fn sessions_newest_first(&self) -> impl Iterator<Item = (u64, &str, &SessionBuffer)> {
        self.recency.slots_newest_first().filter_map(|(tick, slot)| {
            let session = self.slots.get(slot as usize)?.as_ref()?;
            Some((tick, &*session.name, &session.buffer))
        })
    }

    /// Returns each session's tick and id, least recently written first.
    pub(crate) fn session_ids_oldest_first(&self) -> impl Iterator<Item = (u64, SessionId)> {
        self.recency.slots_oldest_first().map(|(tick, slot)| (tick, self.session_id_for_slot(slot)))
    }

    /// Returns a session's name and buffer.
    #[must_use]
    pub(crate) fn name_and_buffer(&self, id: SessionId) -> Option<(&str, &SessionBuffer)> {
        self.find_session(id).map(|session| (&*session.name, &session.buffer))
    }

    /// Returns the names and marks of all tombstones.
    pub(crate) fn all_tombstones(&self) -> impl Iterator<Item = (&str, &Marks)> {
        self.tombstones.iter_from(Bound::Unbounded).map(|(name, marks)| (&**name, marks))
    }

    /// Adds a tombstone, unless the session exists. The session inherits the marks when it is next written.
    pub(crate) fn add_tombstone(&mut self, name: &str, marks: Marks) {
        if self.session(name).is_none() {
            self.tombstones.insert(&mut self.pool, name.into(), marks);
        }
    }

    /// Returns a session's buffer.
    #[must_use]
    pub fn buffer(&self, id: SessionId) -> Option<&SessionBuffer> {
        self.find_session(id).map(|session| &session.buffer)
    }

    /// Returns the marks of an evicted session.
    #[must_use]
    pub(crate) fn tombstone(&self, name: &str) -> Option<&Marks> {
        self.tombstones.find(name)
    }

    /// Returns sessions and tombstones in name order, starting at `from`. A walk that resumes after the last name it
    /// saw visits each lasting session exactly once, whatever changes in between. A session evicted before the walk
    /// reaches it is visited as its tombstone, if it has one.
    pub(crate) fn sessions_and_tombstones(
        &self,
        from: Bound<&str>,
    ) -> impl Iterator<Item = (&Arc<str>, BufferOrTombstone<'_>)> {
        let mut gone = self.tombstones.iter_from(from).peekable();
        let mut held = self.by_name.range::<str, _>((from, Bound::Unbounded)).peekable();
        std::iter::from_fn(move || {
            if let Some((name, _)) = held.peek()
                && gone.peek().is_none_or(|(other, _)| name < other)
            {
                let (name, id) = held.next()?;
                return Some((name, BufferOrTombstone::Held(*id, self.buffer(*id)?)));
            }
            gone.next().map(|(name, marks)| (name, BufferOrTombstone::Gone(marks)))
        })
    }

    pub(crate) fn find_buffer_or_tombstone(&self, name: &str) -> Option<BufferOrTombstone<'_>> {
        match self.session(name) {
            Some(id) => Some(BufferOrTombstone::Held(id, self.buffer(id)?)),
            None => self.tombstone(name).map(BufferOrTombstone::Gone),
        }
    }

    /// Returns the names of at least those sessions that got an event after the arrival number `after`. Returns `None`
    /// if there are more than `count_max`, or if one of them may have been evicted whole.
    pub(crate) fn sessions_changed_since(&self, after: u64, count_max: usize) -> Option<Vec<&str>> {
        let changed = self.changes.slots_newest_first().take_while(|(arrival, _)| *arrival > after).take(count_max + 1);
        let names: Vec<&str> =
            changed.filter_map(|(_, slot)| Some(&*self.slots[slot as usize].as_ref()?.name)).collect();
        (names.len() <= count_max && self.tombstones.highest_evicted_arrival() <= after).then_some(names)
    }

    /// Returns each session's tick and name, most recently written first.
    pub(crate) fn names_newest_first(&self) -> impl Iterator<Item = (u64, &Arc<str>)> {
        self.recency
            .slots_newest_first()
            .filter_map(|(tick, slot)| Some((tick, &self.slots[slot as usize].as_ref()?.name)))
    }

    /// Returns each session's tick and name, in name order from `start` on.
    pub(crate) fn names_in_order_from<'a>(
        &'a self,
        start: &str,
    ) -> impl Iterator<Item = (u64, &'a Arc<str>)> + use<'a> {
        let sessions = self.by_name.range::<str, _>((Bound::Included(start), Bound::Unbounded));
        sessions.map(|(name, id)| (self.last_write_tick(*id), name))
    }

    /// Returns each session's tick, slot, name and buffer, least recently written first. The list begins at `slot` if
    /// that still has `tick`.
    pub(crate) fn sessions_oldest_first_from(
        &self,
        tick: u64,
        slot: u32,
    ) -> impl Iterator<Item = (u64, u32, &Arc<str>, &SessionBuffer)> {
        let is_unmoved =
            self.slots.get(slot as usize).is_some_and(Option::is_some) && self.recency.tick_of_slot(slot) == tick;
        self.recency.slots_oldest_first_from(is_unmoved.then_some(slot)).filter_map(|(tick, slot)| {
            let session = self.slots[slot as usize].as_ref()?;
            Some((tick, slot, &session.name, &session.buffer))
        })
    }

    /// Returns the tick of a session that is held.
    pub(crate) fn last_write_tick(&self, id: SessionId) -> u64 {
        self.recency.tick_of_slot(id.slot)
    }

    /// Returns the number of sessions.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.names.len()
    }

    /// Returns the bytes of the replay budget that this core uses.
    #[must_use]
    pub(crate) fn held_bytes(&self) -> usize {
        self.pool.held_bytes()
    }

    // ── Replay ──

    /// Visits a session's events until `visit` breaks. Returns `Continue` if the scan reached the end.
    pub(crate) fn scan_session_events(
        &self,
        id: SessionId,
        order: ScanOrder,
        visit: &mut dyn FnMut(StoredEvent<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.scan_session_events_until(id, order, u64::MAX, visit)
    }

    /// Visits those of a session's events whose arrival number is at most `arrived_until`, and reads no others.
    pub(crate) fn scan_session_events_until(
        &self,
        id: SessionId,
        order: ScanOrder,
        arrived_until: u64,
        visit: &mut dyn FnMut(StoredEvent<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let Some(buffer) = self.buffer(id) else { return ControlFlow::Continue(()) };
        buffer.scan_events(&self.pool, self.block_cache.reader(id.generation), order, arrived_until, visit)
    }

    // ── Slots ──

    fn session_id_for_slot(&self, slot: u32) -> SessionId {
        SessionId { slot, generation: self.slots[slot as usize].as_ref().map_or(0, |session| session.generation) }
    }

    fn find_session(&self, id: SessionId) -> Option<&Session> {
        self.slots.get(id.slot as usize)?.as_ref().filter(|session| session.generation == id.generation)
    }

    /// Returns the bytes that a session is charged in addition to its buffer.
    fn overhead_bytes(&self, name: &str, generation: u64) -> usize {
        session_overhead_bytes(name) + if generation >= self.charged_from { HOLDING_BYTES } else { 0 }
    }

    /// Creates an empty session that inherits its tombstone's marks. The tombstone stays until the write succeeds.
    fn create_session(&mut self, name: &str, tick: u64) -> Result<SessionId, PoolFull> {
        self.pool.charge(self.overhead_bytes(name, self.generation + 1))?;
        let name: Arc<str> = name.into();
        let buffer = SessionBuffer::new(self.tombstone(&name).copied().unwrap_or_default());
        let slot = self.vacant.pop().unwrap_or_else(|| {
            self.slots.push(None);
            // Every session is charged to the memory budget, which cannot hold 2³² of them.
            (self.slots.len() - 1) as u32
        });
        self.generation += 1;
        let id = SessionId { slot, generation: self.generation };
        let event_rate = RecentRate::default();
        self.slots[slot as usize] = Some(Session { generation: id.generation, name: name.clone(), buffer, event_rate });
        self.by_name.insert(name.clone(), id);
        self.names.insert(name, id);
        self.recency.insert(slot, tick);
        self.changes.insert(slot, self.changes.newest_tick());
        Ok(id)
    }

    fn on_written(&mut self, id: SessionId, name: &str, created: bool, admission: Admission, tick: u64) {
        if created {
            self.tombstones.remove(&mut self.pool, name);
        }
        if matches!(admission, Admission::Placed { .. }) {
            self.recency.touch(id.slot, tick);
        }
    }

    /// Removes a session from all indexes. The caller must close its buffer.
    fn take_session(&mut self, id: SessionId) -> Option<Session> {
        let slot = self.slots.get_mut(id.slot as usize)?;
        let session = slot.take_if(|session| session.generation == id.generation)?;
        self.vacant.push(id.slot);
        self.by_name.remove(&session.name);
        self.recency.remove(id.slot);
        self.changes.remove(id.slot);
        self.names.remove(&session.name);
        if let Some(holdings) = &mut self.holdings {
            holdings.remove(id.slot, &self.recency);
        }
        self.pool.release(self.overhead_bytes(&session.name, id.generation));
        Some(session)
    }

    /// Returns the marks that a session had each time it was forgotten, in order, and then its current ones, if any.
    #[cfg(test)]
    pub(crate) fn forgotten_and_current_marks(&self, name: &str) -> impl Iterator<Item = Marks> {
        let current = self.find_buffer_or_tombstone(name).map(|kept| *kept.watermarks());
        self.tombstones.forgotten_marks(name).chain(current)
    }

    /// Returns the bytes that a session counts for its principal.
    #[cfg(test)]
    pub(crate) fn charged_bytes(&self, id: SessionId) -> usize {
        self.find_session(id).map_or(0, |session| session_overhead_bytes(&session.name) + session.buffer.held_bytes())
    }

    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        self.pool.check_invariants();
        self.recency.check_invariants();
        self.changes.check_invariants();
        assert_eq!(self.changes.slots_oldest_first().count(), self.names.len());
        self.tombstones.check_invariants();
        let occupied = || self.slots.iter().flatten();
        assert_eq!(occupied().count() + self.vacant.len(), self.slots.len());
        assert_eq!(occupied().count(), self.names.len());
        assert_eq!(self.recency.slots_oldest_first().count(), self.names.len());
        assert_eq!(self.by_name.len(), self.names.len());
        assert!(self.by_name.iter().all(|(name, id)| self.names.get(name) == Some(id)));
        let mut bytes = self.tombstones.bytes();
        for session in occupied() {
            session.buffer.check_invariants();
            assert_eq!(self.session_name(self.names[&session.name]), Some(&session.name));
            assert!(self.tombstone(&session.name).is_none());
            bytes += session.buffer.held_bytes() + session_overhead_bytes(&session.name);
        }
        assert!(bytes <= self.held_bytes());
    }
}

/// Looks up a session, borrowing only the slots so that the caller can also borrow the pool.
fn session_in_slot(slots: &mut [Option<Session>], id: SessionId) -> Option<&mut Session> {
    slots.get_mut(id.slot as usize)?.as_mut().filter(|session| session.generation == id.generation)
}

fn session_overhead_bytes(name: &str) -> usize {
    SESSION_BYTES + name.len()
}

#[cfg(test)]
mod tests;
