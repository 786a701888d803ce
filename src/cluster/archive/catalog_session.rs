//! What the catalog knows of one session, without its events.
//!
//! An entry says which part of the stream holds a position (`session_parts.rs`), which events are duplicates, and which
//! positions have expired (`irregular_events.rs`). In the methods, the events up to the arrival number `floor` have
//! expired.
//!
//! # Duplicates
//!
//! The stream also holds the copies that publishers' retries leave. A recent one is recognized at once
//! (`recent_fingerprints.rs`). An event whose original would be too old for that is *unverified*, until its part has
//! been loaded. If `seq` 3 arrives after 1 to 100, for example, only the part can show whether it is the same event.
//!
//! Invariant: an unverified event does not raise the session's rank, because it may be a copy. It does count as lost
//! when it expires, because it may be new.
//!
//! With the default `AEP_CLUSTER_COLD_BYTES`, an entry knows about 130,000 duplicates. Beyond that, a cursor can get
//! all but the newest 65,000 again. A cursor from before the stream's first record can get a needless `gap` if NATS
//! discarded a retry that was still unverified.

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::attribute_summary::AttributeSummary;
use super::chunk::{ChunkEvent, StreamChunk};
use super::irregular_events::IrregularEvents;
use super::recent_fingerprints::RecentFingerprints;
use super::session_parts::{ArrivalSpan, SessionPart};
use crate::base::memory_footprint;
use crate::relay::buffer::{EventSortKey, Marks, agent_hash};
use crate::relay::event::{Event, Position, Scope};
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::GroupMatch;
use crate::relay::replay::event_store::SessionMetadata;

/// A larger first or latest event is not kept.
const END_BYTES_MAX: usize = 4 << 10;

/// How an event relates to the earlier events of its session.
#[derive(PartialEq, Eq)]
pub(super) enum EventOrder {
    NewAndInOrder,
    LateOrRepeated,
}

/// A session's first and latest event by position, as they were published. One that is not kept is empty.
#[derive(Debug, Default, Clone)]
pub(super) struct SessionEnds {
    pub(super) first: Vec<u8>,
    pub(super) latest: Vec<u8>,
}

impl SessionEnds {
    pub(super) fn has_both(&self) -> bool {
        !self.first.is_empty() && !self.latest.is_empty()
    }
}

/// The memory that a session takes in the catalog.
pub(super) struct SessionBytes {
    /// Everything but the [`SessionEnds`], which the catalog can free separately.
    pub(super) entry: usize,
    pub(super) ends: usize,
}

/// A session's entry. Relays exchange it (`cluster/index_copy/`), so the names of its fields, and of theirs, are part
/// of a wire format.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(in crate::cluster) struct CatalogSession {
    #[serde(skip)]
    name: Arc<str>,
    /// Whether the stream can have no events of the session before `known_since`.
    is_whole: bool,
    known_since: u64,
    /// The arrival number of the last event that is certainly not a duplicate, and that of the last event of any kind.
    rank: u64,
    last: u64,
    /// A bound on the arrival numbers of the events that expired unverified, once no part describes them.
    last_unverified_expired: u64,
    /// The arrival numbers before and after the last pause in which all of the session's events expired.
    expired_rank: u64,
    revived: u64,
    lowest: Option<Position>,
    highest: Option<Position>,
    is_disordered: bool,
    /// The hash of the agent that began the session.
    agent: u64,
    attributes: AttributeSummary,
    /// Never empty.
    parts: Vec<SessionPart>,
    last_part_bytes: usize,
    recent: RecentFingerprints,
    /// The arrival numbers of the known duplicates, in ascending order.
    duplicates: Vec<u64>,
    irregular: IrregularEvents,
    /// The highest position that an eviction mark has reported as lost, whether events without `seq` were lost after
    /// it, and that mark's arrival number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    marked_loss: Option<(Option<Position>, bool, u64)>,
    #[serde(skip)]
    ends: SessionEnds,
}

fn store_boundary_event(end: &mut Vec<u8>, raw: &[u8]) {
    end.clear();
    if raw.len() <= END_BYTES_MAX {
        end.extend_from_slice(raw);
    }
}

impl CatalogSession {
    /// Creates the entry for a session's first known event, which must be added next.
    pub(super) fn new(name: Arc<str>, event: &Event<'_>, arrival: u64, is_whole: bool) -> Self {
        // A command's `agent` names its sender, not the session's agent.
        let agent = if event.scope() == Scope::Command { 0 } else { agent_hash(event.agent()) };
        Self { name, is_whole, known_since: arrival, agent, ..Self::default() }
    }

    /// Returns the form in which another relay receives the entry.
    pub(in crate::cluster) fn to_copy(&self) -> impl Serialize {
        (&*self.name, [&self.ends.first, &self.ends.latest].map(|end| String::from_utf8_lossy(end)), self)
    }

    /// Reverses [`CatalogSession::to_copy`]. Returns `None` if the parts are invalid.
    pub(in crate::cluster) fn from_copy((name, ends, entry): (String, [String; 2], Self)) -> Option<Self> {
        let is_valid = entry.parts.first()?.after == 0 && entry.parts.is_sorted_by_key(|part| part.after);
        let [first, latest] = ends.map(String::into_bytes);
        is_valid.then(|| Self { name: name.into(), ends: SessionEnds { first, latest }, ..entry })
    }

    /// Adds an event. The last part is full once it has `part_bytes` bytes.
    pub(super) fn add_event(
        &mut self,
        event: &Event<'_>,
        fingerprint: u64,
        arrival: u64,
        floor: u64,
        part_bytes: usize,
    ) -> EventOrder {
        let is_only_retained_event = self.last <= floor;
        self.last = arrival;
        if is_only_retained_event {
            self.begin_with_event(event, arrival, floor);
        }
        if event.is_eviction_mark() {
            self.add_eviction_mark(event, arrival, is_only_retained_event);
            return EventOrder::NewAndInOrder;
        }

        self.trim_duplicates(part_bytes / size_of::<u64>());
        self.irregular.trim_to_limit();

        let position = event.position();
        let is_copy = self.recent.contains(fingerprint);
        if is_copy && !self.has_expired_events(floor) {
            self.duplicates.push(arrival);
            return EventOrder::LateOrRepeated;
        }

        let is_late = position.is_some() && position <= self.highest;
        // A copy counts as new if the original has expired.
        let is_unverified = is_copy || (is_late && self.recent.may_have_forgotten(position));
        self.irregular.note_if_irregular(position, arrival, self.highest);
        if is_late {
            self.merge_parts_after_position(position);
        } else if position.is_some() && self.last_part_bytes >= part_bytes {
            self.begin_part(position, arrival, floor);
        }

        let unverified = is_unverified.then_some(ArrivalSpan { first: arrival, last: arrival });
        self.extend_last_part(SessionPart { events: 1, unverified, ..SessionPart::default() });
        self.last_part_bytes = self.last_part_bytes.saturating_add(event.raw().len());
        if !is_unverified {
            self.rank = arrival;
            self.is_disordered |= is_late;
            self.update_first_and_latest_events(event, is_late && !is_only_retained_event);
        }

        self.lowest = self.lowest.into_iter().chain(position).min();
        self.highest = self.highest.max(position);
        self.recent.add(fingerprint, self.highest);
        self.attributes.add(event);
        if is_late || is_copy { EventOrder::LateOrRepeated } else { EventOrder::NewAndInOrder }
    }

    /// Records a loss in the cell that the session was moved from. The mark does not count among the events.
    fn add_eviction_mark(&mut self, mark: &Event<'_>, arrival: u64, begins_session: bool) {
        let position = mark.position();
        if begins_session {
            self.rank = arrival;
            self.drop_first_and_latest_events();
        }
        self.lowest = self.lowest.into_iter().chain(position).min();
        self.highest = self.highest.max(position);
        self.marked_loss = self.marked_loss.max(Some((position, mark.marks_unsequenced_loss(), arrival)));
    }

    /// Returns the position and the arrival number of the highest eviction mark. Without one, the number is 0.
    pub(super) fn marked_loss(&self) -> (Option<Position>, u64) {
        self.marked_loss.map_or((None, 0), |(position, _, arrival)| (position, arrival))
    }

    /// Returns whether the session's losses may end later than just before its lowest retained position.
    pub(super) fn may_have_irregular_losses(&self, floor: u64) -> bool {
        let is_irregular = self.irregular.has_unsequenced_event() || !self.has_no_late_or_duplicate_events();
        (is_irregular && self.known_since <= floor) || matches!(self.marked_loss, Some((_, true, _)))
    }

    /// Returns false only if the session has lost no event.
    pub(super) fn may_have_lost_events(&self, floor: u64) -> bool {
        self.known_since <= floor || self.marked_loss.is_some()
    }

    /// Resets what describes the retained events, for a session that is new or has expired whole. The lowest and the
    /// highest position stay, because a resume is still checked against them.
    fn begin_with_event(&mut self, event: &Event<'_>, arrival: u64, floor: u64) {
        self.expired_rank = self.last_expired_arrival(floor);
        self.revived = arrival;
        self.attributes = AttributeSummary::default();
        self.is_disordered = false;
        self.parts = vec![SessionPart::default()];
        self.last_part_bytes = 0;
        self.recent = RecentFingerprints::default();
        self.drop_expired(floor);
        store_boundary_event(&mut self.ends.first, event.raw());
    }

    fn begin_part(&mut self, position: Option<Position>, arrival: u64, floor: u64) {
        // Positions that the event has skipped belong to the new part, in case they come late.
        let position = self.highest.map(|highest| Position { seq: highest.seq + 1, ..highest }).or(position);
        self.parts.push(SessionPart { after: arrival - 1, position, ..SessionPart::default() });
        self.last_part_bytes = 0;
        self.drop_expired(floor);
    }

    /// Forgets the older duplicates if there are more than `count_max`. A cursor can then get those again.
    fn trim_duplicates(&mut self, count_max: usize) {
        if self.duplicates.len() > count_max {
            self.duplicates = self.duplicates.split_off(self.duplicates.len() - count_max / 2);
        }
    }

    fn update_first_and_latest_events(&mut self, event: &Event<'_>, is_late: bool) {
        if !is_late || event.position() == self.highest {
            store_boundary_event(&mut self.ends.latest, event.raw());
        } else if self.expired_rank > 0 {
            // The lowest and the highest position may have expired.
            self.drop_first_and_latest_events();
        } else if event.position() < self.lowest {
            self.ends.first.clear();
        }
    }

    fn extend_last_part(&mut self, later: SessionPart) {
        let last = self.parts.pop().unwrap_or_default();
        self.parts.push(last.merged_with(later));
    }

    /// Restores the invariant of `session_parts.rs` for a late event at `position`.
    fn merge_parts_after_position(&mut self, position: Option<Position>) {
        while let Some(later) = self.parts.pop_if(|last| last.position > position) {
            self.extend_last_part(later);
            // The joined part is full.
            self.last_part_bytes = usize::MAX;
        }
    }

    /// Frees what describes only expired events.
    fn drop_expired(&mut self, floor: u64) {
        self.parts.drain(..self.parts.len() - self.unexpired_parts(floor).len());
        self.parts[0].after = 0;
        self.parts[0].position = None;
        self.duplicates.retain(|arrival| *arrival > floor);
        self.irregular.drop_expired(floor);
    }

    /// Settles the unverified events that `chunk` covers. It is a part that begins after the arrival number `after`.
    pub(super) fn identify_duplicates_from_chunk(&mut self, after: u64, floor: u64, chunk: &StreamChunk) {
        for part in self.parts.iter_mut().filter(|part| part.after >= after) {
            let Some(ArrivalSpan { first, last }) = part.unverified else { continue };
            if first > chunk.until {
                continue;
            }

            // An event that has expired can no longer be verified, so it stays a possible loss.
            if first <= floor {
                self.last_unverified_expired = self.last_unverified_expired.max(last.min(floor));
            }
            part.unverified = (last > chunk.until).then_some(ArrivalSpan { first: chunk.until + 1, last });

            let is_in_range = |arrival: &u64| (first..=last).contains(arrival);
            let known = self.duplicates.len();
            self.duplicates.extend(chunk.duplicates.iter().map(|duplicate| duplicate.arrival).filter(is_in_range));
            self.duplicates.sort_unstable();
            self.duplicates.dedup();
            part.events = part.events.saturating_sub((self.duplicates.len() - known) as u64);

            // The events that remain in the chunk are new, and one of them may be the first or the latest by position.
            if let Some(newest) = chunk.events.iter().map(|event| event.key.arrival()).filter(is_in_range).max() {
                self.rank = self.rank.max(newest);
                self.is_disordered |= !chunk.events.is_sorted_by_key(|event| event.key.arrival());
                self.ends = SessionEnds::default();
            }
        }
    }

    /// Returns whether every event after the rank is known to be a duplicate, and no retained event is unverified.
    pub(super) fn are_duplicates_identified(&self) -> bool {
        self.last_unverified_expired <= self.rank && self.parts.iter().all(|part| part.unverified.is_none())
    }

    /// Returns a bound on the arrival numbers of the expired events. An unverified event counts, because it may be new.
    fn last_expired_arrival(&self, floor: u64) -> u64 {
        let unverified = self.parts.iter().filter_map(|part| part.unverified).filter(|span| span.first <= floor);
        unverified.map(|span| span.last).fold(self.rank.max(self.last_unverified_expired), u64::max).min(floor)
    }

    pub(super) fn drop_first_and_latest_events(&mut self) {
        self.ends = SessionEnds::default();
    }

    pub(super) fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub(super) fn attributes(&self) -> &AttributeSummary {
        &self.attributes
    }

    pub(super) fn is_fully_indexed(&self) -> bool {
        self.is_whole
    }

    pub(super) fn highest_position(&self) -> Option<Position> {
        self.highest
    }

    pub(super) fn last_unique_arrival(&self) -> u64 {
        self.rank
    }

    pub(super) fn first_known_arrival(&self) -> u64 {
        self.known_since
    }

    pub(super) fn last_arrival(&self) -> u64 {
        self.last
    }

    pub(super) fn is_undivided(&self) -> bool {
        self.parts.len() == 1 && self.last_part_bytes != usize::MAX
    }

    /// Returns about how much memory the events in `(after, until]` take once they are loaded. Assumes that a full part
    /// has `part_bytes`, and that a part's events arrived evenly.
    pub(super) fn estimate_loaded_bytes(&self, after: u64, until: u64, part_bytes: usize) -> u64 {
        let overhead =
            memory_footprint::collection_item_bytes::<ChunkEvent>() + memory_footprint::arc_str_bytes(self.name.len());
        let parts = self.unexpired_parts(after);
        let mut total = 0.0;

        for (index, part) in parts.iter().enumerate().take_while(|(_, part)| part.after < until) {
            let (end, raw_bytes) = match parts.get(index + 1) {
                Some(next) => (next.after, part_bytes),
                None if self.last_part_bytes == usize::MAX => (self.last, 2 * part_bytes),
                None => (self.last, self.last_part_bytes),
            };

            let start = part.after.max(self.revived.saturating_sub(1));
            let share =
                end.min(until).saturating_sub(start.max(after)) as f64 / end.saturating_sub(start).max(1) as f64;
            total += share * (raw_bytes as f64 + part.events as f64 * overhead as f64);
        }
        total as u64
    }

    /// Returns the parts that have not expired whole, or else the last.
    pub(super) fn unexpired_parts(&self, floor: u64) -> &[SessionPart] {
        &self.parts[self.parts.partition_point(|part| part.after <= floor) - 1..]
    }

    /// Returns whether events that `parts` counts have expired.
    pub(super) fn has_expired_events(&self, floor: u64) -> bool {
        self.revived <= floor
    }

    pub(super) fn is_disordered(&self) -> bool {
        self.is_disordered
    }

    /// Returns whether no event was late or a duplicate.
    pub(super) fn has_no_late_or_duplicate_events(&self) -> bool {
        !self.is_disordered && self.duplicates.is_empty() && self.are_duplicates_identified()
    }

    pub(super) fn is_duplicate(&self, arrival: u64) -> bool {
        self.duplicates.binary_search(&arrival).is_ok()
    }

    pub(super) fn first_and_latest_events(&self) -> &SessionEnds {
        &self.ends
    }

    /// Returns the session's highest position before an event, or a bound on it.
    pub(super) fn highest_position_before(&self, event: &ChunkEvent) -> Option<Position> {
        self.irregular.highest_position_before(event.position, event.key.arrival())
    }

    /// Returns the session's facts. They are exact if the first retained part is given, or if no event has expired.
    pub(super) fn session_metadata(&self, floor: u64, first_part: Option<&StreamChunk>) -> SessionMetadata {
        let lost_until =
            if self.has_expired_events(floor) { self.last_expired_arrival(floor) } else { self.expired_rank };
        let has_lost = lost_until > 0;
        let removed = has_lost.then(|| {
            let highest = self.highest_expired_position(first_part);
            let is_own_position = !self.irregular.has_expired_unsequenced_event_after(highest, floor);
            (highest, is_own_position)
        });
        let mut marks =
            Marks::from_archive(self.lowest, self.highest, removed, self.agent).with_evicted_arrival(lost_until);
        if let Some((position, is_unsequenced, arrival)) = self.marked_loss {
            marks = marks.with_evicted_event(EventSortKey::new(position, arrival), !is_unsequenced);
        }

        let earliest = match first_part {
            Some(part) => part.earliest_position().or(marks.next_expected_position()),
            None if self.last <= floor => marks.next_expected_position(),
            // Only the first part can show where the retained events begin.
            None if marks.has_evicted_any_event() => None,
            None => self.lowest,
        };
        SessionMetadata { marks, earliest, known_since: self.known_since, rank: self.rank, has_uncertain_end: false }
    }

    /// Returns the highest position before the oldest retained event. Without that event, any position may have
    /// expired.
    fn highest_expired_position(&self, first_part: Option<&StreamChunk>) -> Option<Position> {
        let oldest = first_part.and_then(|part| part.events.iter().min_by_key(|event| event.key.arrival()));
        oldest.map_or(self.highest, |oldest| self.highest_position_before(oldest))
    }

    /// Returns which of the session's events match.
    pub(super) fn match_against_filter(&self, filter: &Filter, times: &RangeInclusive<i64>) -> GroupMatch {
        if self.is_whole { self.attributes.matches(Some(&self.name), filter, times) } else { GroupMatch::Unknown }
    }

    pub(super) fn memory_bytes(&self) -> SessionBytes {
        let lists = size_of_val(&self.parts[..]) + size_of_val(&self.duplicates[..]) + self.irregular.used_bytes();
        let entry = size_of::<Self>()
            + memory_footprint::arc_str_bytes(self.name.len())
            + 2 * lists
            + self.attributes.heap_bytes();
        SessionBytes { entry, ends: self.ends.first.capacity() + self.ends.latest.capacity() }
    }
}
