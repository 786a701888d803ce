//! What the catalog knows of one session, without its events.
//!
//! A session is divided into *parts* that can be loaded separately. Invariant: every event of a part both arrived and
//! sorts after all events of the parts before it. A late event therefore joins the parts from its position on.
//!
//! The stream also holds the copies that publishers' retries leave. A recent one is recognized at once. Any other event
//! at a position that the session has passed is *unverified*, until its part has been loaded.

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::attribute_summary::AttributeSummary;
use super::chunk::{CHUNK_BYTES, ChunkEvent, StreamChunk};
use crate::base::memory_footprint;
use crate::relay::buffer::{Marks, agent_hash};
use crate::relay::event::{Event, Position, Scope};
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::GroupMatch;
use crate::relay::mail::read_progress::ResumePosition;
use crate::relay::replay::event_store::SessionMetadata;

/// An event is compared with this many of its session's latest.
const RECENT_EVENTS: usize = 32;
/// The most irregular events that are noted for a session.
const NOTED_EVENTS_MAX: usize = 4096;
/// A larger first or latest event is not kept.
const END_BYTES_MAX: usize = 4 << 10;
/// With this many irregular events, further jumps in `seq` are not noted. Their expiry can then cause a needless
/// notice.
const NOTED_JUMPS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct SessionPart {
    /// The arrival number after which the part begins, and its lowest possible position: 0 and `None` at first.
    pub after: u64,
    pub position: Option<Position>,
    /// Includes the unverified events and those that have expired.
    pub events: u64,
    /// The arrival numbers of the first and the last unverified event.
    pub unverified: Option<(u64, u64)>,
}

impl SessionPart {
    fn merged_with(self, later: Self) -> Self {
        let first = self.unverified.or(later.unverified).map(|(first, _)| first);
        let last = later.unverified.or(self.unverified).map(|(_, last)| last);
        Self { events: self.events + later.events, unverified: first.zip(last), ..self }
    }
}

/// An event whose position does not show the session's highest before it. Only the first of similar ones is noted.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct IrregularEvent {
    arrival: u64,
    highest_before: Option<Position>,
    is_sequenced: bool,
}

/// Recognizes the copies of a session's latest events.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
struct RecentFingerprints {
    fingerprints: [u64; RECENT_EVENTS],
    count: usize,
    /// The session's highest position half a cycle ago, and a bound on those of the events that were overwritten.
    halfway: Option<Position>,
    overwritten: Option<Position>,
}

impl RecentFingerprints {
    fn add(&mut self, fingerprint: u64, highest: Option<Position>) {
        self.fingerprints[self.count % RECENT_EVENTS] = fingerprint;
        self.count += 1;
        if self.count.is_multiple_of(RECENT_EVENTS / 2) {
            self.overwritten = self.overwritten.max(std::mem::replace(&mut self.halfway, highest));
        }
    }
}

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
    /// Both in order of arrival.
    duplicates: Vec<u64>,
    irregular: Vec<IrregularEvent>,
    /// The first and the latest event by position. One that is not kept is empty.
    #[serde(skip)]
    ends: [Vec<u8>; 2],
}

/// Returns a position that no lower one exceeds.
pub(super) fn preceding_position(Position { epoch, seq }: Position) -> Option<Position> {
    seq.checked_sub(1).map(|seq| Position { epoch, seq }).or_else(|| ResumePosition::position_before_epoch(epoch))
}

fn trim_oldest_entries<T>(notes: &mut Vec<T>, count_max: usize) {
    if notes.len() > count_max {
        *notes = notes.split_off(notes.len() - count_max / 2);
    }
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
        (&*self.name, self.ends.each_ref().map(|end| String::from_utf8_lossy(end)), self)
    }

    /// Reverses [`CatalogSession::to_copy`]. Returns `None` if the parts are invalid.
    pub(in crate::cluster) fn from_copy((name, ends, entry): (String, [String; 2], Self)) -> Option<Self> {
        let is_valid = entry.parts.first()?.after == 0 && entry.parts.is_sorted_by_key(|part| part.after);
        is_valid.then(|| Self { name: name.into(), ends: ends.map(String::into_bytes), ..entry })
    }

    /// Adds an event. Returns whether it is new and in order. The events up to the arrival number `floor` have expired.
    pub(super) fn add_event(
        &mut self,
        event: &Event<'_>,
        fingerprint: u64,
        arrival: u64,
        floor: u64,
        part_bytes: usize,
    ) -> bool {
        let is_first = std::mem::replace(&mut self.last, arrival) <= floor;
        if is_first {
            self.expired_rank = self.last_expired_arrival(floor);
            self.revived = arrival;
            self.attributes = AttributeSummary::default();
            self.is_disordered = false;
            self.parts = vec![SessionPart::default()];
            self.last_part_bytes = 0;
            self.recent = RecentFingerprints::default();
            self.drop_expired(floor);
            store_boundary_event(&mut self.ends[0], event.raw());
        }

        // A cursor can get an older duplicate again.
        trim_oldest_entries(&mut self.duplicates, part_bytes / size_of::<u64>());
        trim_oldest_entries(&mut self.irregular, NOTED_EVENTS_MAX);

        let position = event.position();
        let is_copy = self.recent.fingerprints.contains(&fingerprint);
        if is_copy && self.revived > floor {
            self.duplicates.push(arrival);
            return false;
        }

        let is_late = position.is_some() && position <= self.highest;
        // A copy counts as new if the original has expired.
        let is_unverified = is_copy || (is_late && position <= self.recent.overwritten);
        self.record_if_position_irregular(position, arrival);
        if is_late {
            self.merge_parts_after_position(position);
        } else if position.is_some() && self.last_part_bytes >= part_bytes {
            // Positions that the event has skipped belong to the new part, in case they come late.
            let position = self.highest.map(|highest| Position { seq: highest.seq + 1, ..highest }).or(position);
            self.parts.push(SessionPart { after: arrival - 1, position, ..SessionPart::default() });
            self.last_part_bytes = 0;
            self.drop_expired(floor);
        }

        let unverified = is_unverified.then_some((arrival, arrival));
        self.extend_last_part(SessionPart { events: 1, unverified, ..SessionPart::default() });
        self.last_part_bytes = self.last_part_bytes.saturating_add(event.raw().len());
        if !is_unverified {
            self.rank = arrival;
            self.is_disordered |= is_late;
            self.update_first_and_latest_events(event, is_late && !is_first);
        }

        self.lowest = self.lowest.into_iter().chain(position).min();
        self.highest = self.highest.max(position);
        self.recent.add(fingerprint, self.highest);
        self.attributes.add(event);
        !is_late && !is_copy
    }

    fn update_first_and_latest_events(&mut self, event: &Event<'_>, is_late: bool) {
        if !is_late || event.position() == self.highest {
            store_boundary_event(&mut self.ends[1], event.raw());
        } else if self.expired_rank > 0 {
            // The lowest and the highest position may have expired.
            self.drop_first_and_latest_events();
        } else if event.position() < self.lowest {
            self.ends[0].clear();
        }
    }

    fn record_if_position_irregular(&mut self, position: Option<Position>, arrival: u64) {
        let highest_before = self.highest;
        let is_sequenced = position.is_some();
        let is_irregular = match position.filter(|_| position > highest_before) {
            Some(position) => preceding_position(position) != highest_before && self.irregular.len() < NOTED_JUMPS_MAX,
            None => self
                .irregular
                .last()
                .is_none_or(|last| (last.highest_before, last.is_sequenced) != (highest_before, is_sequenced)),
        };
        if is_irregular {
            self.irregular.push(IrregularEvent { arrival, highest_before, is_sequenced });
        }
    }

    fn extend_last_part(&mut self, later: SessionPart) {
        let last = self.parts.pop().unwrap_or_default();
        self.parts.push(last.merged_with(later));
    }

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
        // The last event without a position may be followed by a late one, and both still matter.
        self.irregular.drain(..self.irregular.partition_point(|event| event.arrival <= floor).saturating_sub(2));
    }

    /// Learns from a part that was loaded from the arrival number `after` on which events are duplicates.
    pub(super) fn identify_duplicates_from_chunk(&mut self, after: u64, floor: u64, chunk: &StreamChunk) {
        for part in self.parts.iter_mut().filter(|part| part.after >= after) {
            let Some((first, last)) = part.unverified.filter(|(first, _)| *first <= chunk.until) else { continue };
            if first <= floor {
                self.last_unverified_expired = self.last_unverified_expired.max(last.min(floor));
            }
            part.unverified = (last > chunk.until).then_some((chunk.until + 1, last));
            let is_in_range = |arrival: &u64| (first..=last).contains(arrival);
            let known = self.duplicates.len();
            self.duplicates.extend(chunk.duplicates.iter().map(|(_, arrival)| *arrival).filter(is_in_range));
            self.duplicates.sort_unstable();
            self.duplicates.dedup();
            part.events = part.events.saturating_sub((self.duplicates.len() - known) as u64);
            if let Some(newest) = chunk.events.iter().map(|event| event.key.arrival()).filter(is_in_range).max() {
                self.rank = self.rank.max(newest);
                self.is_disordered |= !chunk.events.is_sorted_by_key(|event| event.key.arrival());
                self.ends = Default::default();
            }
        }
    }

    /// Returns whether every event after the rank is known to be a duplicate, and no retained event is unverified.
    pub(super) fn are_duplicates_identified(&self) -> bool {
        self.last_unverified_expired <= self.rank && self.parts.iter().all(|part| part.unverified.is_none())
    }

    /// Returns a bound on the arrival numbers of the expired events. An unverified event counts, because it may be new.
    fn last_expired_arrival(&self, floor: u64) -> u64 {
        let unverified = self.parts.iter().filter_map(|part| part.unverified).filter(|(first, _)| *first <= floor);
        unverified.map(|(_, last)| last).fold(self.rank.max(self.last_unverified_expired), u64::max).min(floor)
    }

    pub(super) fn drop_first_and_latest_events(&mut self) {
        self.ends = Default::default();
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

    pub(super) fn last_unique_arrival(&self) -> u64 {
        self.rank
    }

    pub(super) fn first_known_arrival(&self) -> u64 {
        self.known_since
    }

    pub(super) fn last_arrival(&self) -> u64 {
        self.last
    }

    /// Returns about how much memory the session takes once it is loaded, if it has only one part.
    pub(super) fn loaded_bytes_if_single_part(&self) -> Option<usize> {
        let [part] = self.parts[..] else { return None };
        let overhead =
            memory_footprint::collection_item_bytes::<ChunkEvent>() + memory_footprint::arc_str_bytes(self.name.len());
        self.last_part_bytes.checked_add(CHUNK_BYTES + part.events as usize * overhead)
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

    pub(super) fn first_and_latest_events(&self) -> &[Vec<u8>; 2] {
        &self.ends
    }

    /// Returns the session's highest position before an event, or a bound on it.
    pub(super) fn highest_position_before(&self, event: &ChunkEvent) -> Option<Position> {
        let arrival = event.key.arrival();
        let noted = self.irregular[..self.irregular.partition_point(|noted| noted.arrival <= arrival)].last();
        let implied =
            event.position.filter(|_| noted.is_none_or(|noted| noted.arrival < arrival)).and_then(preceding_position);
        implied.max(noted.and_then(|noted| noted.highest_before))
    }

    /// Returns the session's facts. They are exact if the first retained part is given, or if no event has expired.
    pub(super) fn session_metadata(&self, floor: u64, first_part: Option<&StreamChunk>) -> SessionMetadata {
        let lost = if self.has_expired_events(floor) { self.last_expired_arrival(floor) } else { self.expired_rank };
        let removed = (lost > 0).then(|| {
            let oldest = first_part.and_then(|part| part.events.iter().min_by_key(|event| event.key.arrival()));
            let highest = oldest.map_or(self.highest, |oldest| self.highest_position_before(oldest));
            let mut expired = self.irregular.iter().take_while(|event| event.arrival <= floor);
            (highest, expired.all(|event| event.is_sequenced || event.highest_before < highest))
        });
        let marks = Marks::from_archive(self.lowest, self.highest, removed, self.agent).with_evicted_arrival(lost);
        let earliest = match first_part {
            Some(part) => part.earliest_position().or(marks.next_expected_position()),
            None if self.last <= floor => marks.next_expected_position(),
            None => self.lowest.filter(|_| lost == 0),
        };
        SessionMetadata { marks, earliest, known_since: self.known_since, rank: self.rank, has_uncertain_end: false }
    }

    /// Returns which of the session's events match.
    pub(super) fn match_against_filter(&self, filter: &Filter, times: &RangeInclusive<i64>) -> GroupMatch {
        if self.is_whole { self.attributes.matches(Some(&self.name), filter, times) } else { GroupMatch::Unknown }
    }

    /// Returns the bytes of the entry without its first and latest event, and the bytes of those two.
    pub(super) fn entry_and_boundary_event_bytes(&self) -> (usize, usize) {
        let lists = size_of_val(&self.parts[..]) + size_of_val(&self.duplicates[..]) + size_of_val(&self.irregular[..]);
        let own = size_of::<Self>()
            + memory_footprint::arc_str_bytes(self.name.len())
            + 2 * lists
            + self.attributes.heap_bytes();
        (own, self.ends.iter().map(Vec::capacity).sum())
    }
}
