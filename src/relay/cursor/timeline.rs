//! Decides whether this relay can resume a cursor, and translates it into this relay's arrival numbers.
//!
//! [`CursorTimeline::resolve_to_resume_point`] has three outcomes:
//!
//! - The cursor is *unknown*. The consumer gets the gap notice `unknown-cursor`, then all retained events.
//! - It is *doubtful*: it may cover numbers that now belong to other events, or precede a lost end of a cluster's
//!   stream. The consumer gets the gap notice `evicted`, then the events after the resume point.
//! - It is sound. Whether an event after it was lost is then decided in `relay/replay/gap.rs`.
//!
//! For example, a process sends the cursor `[90, 120]`, and a power failure cuts its stored history off at 100. The
//! numbers above 100 can now belong to the next process. That process therefore resumes the cursor at `[90, 100]`, so
//! that none of its own events is skipped, and finds it doubtful.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::numbers::{ArrivalOffset, Entry, NO_TAG, TaggedId};
use super::resume_point::{ResumePoint, UncheckedTag};
use super::{CursorStart, OwnerId, StreamCursor};
use crate::limits::CORES_MAX;
use crate::protocol::core_ownership::Owners;
use crate::store::history::LostEnd;

/// How many earlier processes a snapshot remembers. A cursor from an older one gets a gap notice.
const PREDECESSORS_MAX: usize = 64;

/// Identifies the cursors that a relay of the cluster has made from the same NATS stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread reads a stream"))]
pub(crate) enum StreamAlias {
    Id(u64),
    /// For a relay that does not state its timeline id.
    AnyIdWithTag(u16),
}

/// Shows which cursors of a NATS stream were made from the records that it holds now (`cluster/cursor_issuers.rs`).
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread reads a stream"))]
pub(crate) struct CursorTags {
    /// The tag of this relay's cursors.
    pub(crate) own: u16,
    /// Each valid tag, with the lowest entry that its cursors cannot have.
    pub(crate) valid: Vec<(u16, u64)>,
    pub(crate) aliases: BTreeSet<StreamAlias>,
    /// This relay has not seen the records up to this cursor entry.
    pub(crate) unseen: u64,
    /// The stream may have lost events that followed any cursor below this entry (`cluster/end_witnesses.rs`).
    pub(crate) unvouched: u64,
}

impl CursorTags {
    fn is_valid(&self, tag: u16, highest: Entry) -> bool {
        self.valid.iter().any(|(valid, end)| *valid == tag && highest < Entry(*end))
    }
}

/// An earlier process whose events are in the stored history or in a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ArchivedProcess {
    pub(crate) id: u64,
    pub(crate) owners: Owners,
    /// The history lacks the process's events above this arrival number, as after a power failure.
    pub(crate) end: u64,
    /// Whether its events came from a snapshot, and were renumbered as [`stored_range_for_snapshot_arrival`] describes.
    pub(crate) is_imported: bool,
}

impl ArchivedProcess {
    /// Returns the id of the cursors whose entries are arrival numbers of the stored history.
    fn stored_history_timeline_id(self) -> u64 {
        // A renumbered cursor goes back to the client. With the same id, it would be renumbered twice.
        self.id ^ u64::from(self.is_imported)
    }
}

/// Returns the range `(after, until]` of stored arrival numbers that replaces one number of a snapshot, which each core
/// may have used.
pub(crate) fn stored_range_for_snapshot_arrival(arrival: u64) -> (u64, u64) {
    let until = arrival.saturating_mul(CORES_MAX as u64).min(1 << 62);
    (until.saturating_sub(CORES_MAX as u64), until)
}

/// A numbering of events: that of one process and the processes whose snapshots or stored history it continues, or that
/// of a NATS stream.
#[derive(Debug, Clone)]
pub(crate) struct CursorTimeline {
    /// Includes this relay's tag, if it has one.
    pub(super) id: TaggedId,
    pub(super) owners: Owners,
    /// The earlier processes of a snapshot, oldest first.
    predecessors: Vec<ArchivedProcess>,
    /// The earlier processes of a stored history, which take the place of `predecessors`.
    archived: Vec<ArchivedProcess>,
    lost_end: Option<LostEnd>,
    /// Whether other relays, with any number of cores, use the same id and the same keys for their owners.
    is_shared: bool,
    /// Whether the disk or NATS holds the events, with arrival numbers that are unique across owners.
    has_archive: bool,
    pub(super) offset: ArrivalOffset,
    /// This relay has not seen the events up to this cursor entry.
    unseen: Entry,
    tags: Option<CursorTags>,
}

impl CursorTimeline {
    /// Returns the timeline of a single relay. Only the low 48 bits of `id` are used.
    pub(crate) fn for_process(id: u64, owners: Owners) -> Self {
        Self {
            id: TaggedId::untagged(id),
            owners,
            predecessors: Vec::new(),
            archived: Vec::new(),
            lost_end: None,
            is_shared: false,
            has_archive: false,
            offset: ArrivalOffset::default(),
            unseen: Entry::START,
            tags: None,
        }
    }

    /// Returns the timeline of a relay that has read a NATS stream from after the cursor entry `unseen`.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread reads a stream"))]
    pub(crate) fn for_stream(id: u64, owners: Owners, offset: u64, unseen: u64) -> Self {
        Self {
            is_shared: true,
            has_archive: true,
            offset: ArrivalOffset(offset),
            unseen: Entry(unseen),
            ..Self::for_process(id, owners)
        }
    }

    /// Returns a stream's timeline that tags its cursors, and checks the tags of the cursors that it resolves.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread reads a stream"))]
    pub(crate) fn with_tags(self, tags: CursorTags) -> Self {
        Self { id: self.id.with_tag(tags.own), tags: Some(tags), ..self }
    }

    /// Returns this timeline as the continuation of earlier processes, given oldest first.
    pub(crate) fn with_predecessors(&self, mut predecessors: Vec<ArchivedProcess>) -> Self {
        predecessors.drain(..predecessors.len().saturating_sub(PREDECESSORS_MAX));
        Self { predecessors, ..self.clone() }
    }

    /// Returns this timeline as the continuation of a stored history.
    pub(crate) fn with_archived_processes(&self, archived: Vec<ArchivedProcess>) -> Self {
        Self { archived, has_archive: true, ..self.clone() }
    }

    /// Returns this timeline with the last point at which its stored history may have been cut off.
    pub(crate) fn with_lost_end(self, lost_end: Option<LostEnd>) -> Self {
        Self { lost_end, ..self }
    }

    pub(crate) fn lost_end(&self) -> Option<LostEnd> {
        self.lost_end
    }

    /// Returns whether a timeline id, with its cursor's tag or 0, stands for this timeline.
    pub(crate) fn is_named_by(&self, id: u64, tag: u16) -> bool {
        let matches = |alias: &StreamAlias| match *alias {
            StreamAlias::Id(alias) => alias != 0 && TaggedId::untagged(alias).id() == id,
            StreamAlias::AnyIdWithTag(alias) => alias == tag,
        };
        id == self.id() || self.tags.iter().flat_map(|tags| &tags.aliases).any(matches)
    }

    /// Returns `start`, with a cursor from an imported snapshot or with a [`StreamAlias`] replaced by its equivalent.
    pub(crate) fn translate_imported_cursor(&self, start: &CursorStart) -> CursorStart {
        let CursorStart::After(cursor) = start else { return start.clone() };
        let id = cursor.timeline.id();
        let tag = cursor.timeline.tag();
        if self.is_named_by(id, tag) {
            let timeline = self.id.with_tag(tag);
            return CursorStart::After(StreamCursor { timeline, entries: cursor.entries.clone() });
        }

        let Some(process) = self.archived.iter().find(|process| process.is_imported && process.id == id) else {
            return start.clone();
        };
        let renumber = |entry: &Entry| {
            let (_, until) = stored_range_for_snapshot_arrival(entry.0);
            Entry(until)
        };
        let timeline = TaggedId::untagged(process.stored_history_timeline_id());
        CursorStart::After(StreamCursor { timeline, entries: cursor.entries.iter().map(renumber).collect() })
    }

    /// Returns the ids and owners of all processes, oldest first.
    pub(crate) fn process_ids_and_owners(&self) -> impl Iterator<Item = (u64, Owners)> {
        self.predecessors.iter().map(|process| (process.id, process.owners)).chain([(self.id(), self.owners)])
    }

    /// Returns the last arrival number of an earlier process of a snapshot.
    pub(crate) fn last_arrival_of_process(&self, id: u64) -> Option<u64> {
        self.predecessors.iter().find(|process| process.id == id).map(|process| process.end)
    }

    /// Returns the owner that gave an event of `session` the number `arrival`.
    pub(crate) fn session_owner_at_arrival(&self, session: &str, arrival: u64) -> OwnerId {
        let earlier = self.predecessors.iter().chain(&self.archived).find(|process| arrival <= process.end);
        let owners = earlier.map_or(self.owners, |process| process.owners);
        (owners.hash_keys().0, owners.owner_of(session).0)
    }

    pub(crate) fn id(&self) -> u64 {
        self.id.id()
    }

    pub(crate) fn arrival_offset(&self) -> u64 {
        self.offset.0
    }

    /// Returns whether a cluster's stream may have lost its end after this arrival number.
    pub(crate) fn is_unvouched(&self, arrival: u64) -> bool {
        self.tags.as_ref().is_some_and(|tags| arrival < self.offset.0 + tags.unvouched)
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.has_archive
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the arrival number up to which this relay has not buffered the stream's events, or 0.
    pub(crate) fn last_unbuffered_arrival(&self) -> u64 {
        let unseen = self.tags.as_ref().map_or(self.unseen, |tags| Entry(tags.unseen));
        self.offset.arrival_for(unseen)
    }

    /// Returns the cursor that follows these arrival numbers, one for each owner.
    pub(crate) fn cursor_after_arrivals(&self, arrivals: impl Iterator<Item = u64>) -> StreamCursor {
        StreamCursor { timeline: self.id, entries: arrivals.map(|arrival| self.offset.entry_for(arrival)).collect() }
    }

    /// Returns the cursor that precedes all events.
    #[cfg(test)]
    pub(crate) fn initial_cursor(&self) -> StreamCursor {
        self.cursor_after_arrivals(self.owners.all_cores().map(|_| 0))
    }

    /// Translates a cursor into this relay's arrival numbers. Returns `None` if the cursor is unknown.
    ///
    /// A client's cursor must pass through [`CursorTimeline::translate_imported_cursor`] first.
    pub(crate) fn resolve_to_resume_point(&self, cursor: &StreamCursor) -> Option<Arc<ResumePoint>> {
        let issuer = self.find_issuer(cursor.timeline.id())?;
        let owners = self.owners_of_entries(issuer, cursor.entries.len())?;
        let lowest = *cursor.entries.iter().min()?;
        let highest = *cursor.entries.iter().max()?;

        let tag_check = self.check_tag(cursor.timeline.tag(), highest);
        let unchecked = match tag_check {
            TagCheck::Invalid => return None,
            TagCheck::LeftToArchive(unchecked) => Some(unchecked),
            TagCheck::Untagged | TagCheck::Valid => None,
        };

        let covers_lost_tail = highest > issuer.last_entry;
        // Without a tag, nothing shows whether the records that this relay has not seen were replaced.
        let is_among_unseen_records = highest > Entry::START && lowest < self.unseen;
        let may_cover_replaced_records = tag_check == TagCheck::Untagged && is_among_unseen_records;
        // The archive sends its own notice for an unchecked tag.
        let may_precede_lost_end =
            unchecked.is_none() && self.tags.as_ref().is_some_and(|tags| (1..tags.unvouched).contains(&highest.0));

        let arrival_for = |entry: Entry| self.offset.arrival_for(entry.min(issuer.last_entry));
        Some(Arc::new(ResumePoint {
            owners,
            arrivals: cursor.entries.iter().copied().map(arrival_for).collect(),
            range: (arrival_for(lowest), arrival_for(highest)),
            has_same_owners: cursor.timeline.id() == self.id() && cursor.entries.len() == self.owners.cores(),
            is_doubtful: covers_lost_tail || may_cover_replaced_records || may_precede_lost_end,
            unchecked,
        }))
    }

    /// Finds the process or stream that made the cursors with this timeline id.
    fn find_issuer(&self, id: u64) -> Option<Issuer> {
        // Neither this process nor one that ended with a snapshot has lost its newest events.
        if let Some((_, owners)) = self.process_ids_and_owners().find(|(known, _)| *known == id) {
            return Some(Issuer { owners, last_entry: Entry::MAX });
        }

        let process = self.archived.iter().rfind(|process| process.stored_history_timeline_id() == id)?;
        Some(Issuer { owners: process.owners, last_entry: Entry(process.end) })
    }

    /// Returns the assignment of sessions to a cursor's `count` entries, or `None` if `issuer` makes no such cursor.
    fn owners_of_entries(&self, issuer: Issuer, count: usize) -> Option<Owners> {
        // The relays of a cluster can have any number of cores.
        let is_possible = self.is_shared || count == 1 || count == issuer.owners.cores();
        is_possible.then(|| Owners::with_keys(count, issuer.owners.hash_keys()))
    }

    fn check_tag(&self, tag: u16, highest: Entry) -> TagCheck {
        // Outside a cluster, the bits that were parsed as a tag are just part of the cursor's base.
        let Some(tags) = &self.tags else { return TagCheck::Untagged };

        if tag == NO_TAG {
            TagCheck::Untagged
        } else if tags.is_valid(tag, highest) {
            TagCheck::Valid
        } else if highest < Entry(tags.unseen) {
            TagCheck::LeftToArchive((tag, highest.0))
        } else {
            TagCheck::Invalid
        }
    }
}

/// The process, or the NATS stream, that made a cursor.
#[derive(Debug, Clone, Copy)]
struct Issuer {
    owners: Owners,
    /// The issuer's events above this entry are lost.
    last_entry: Entry,
}

/// What a cursor's tag shows about the NATS records that the cursor was made from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TagCheck {
    /// The cursor has no tag, or this relay is not in a cluster.
    Untagged,
    /// The records are those of the current stream.
    Valid,
    /// The tag may have been stated in the older records that this relay has not seen.
    LeftToArchive(UncheckedTag),
    /// This relay has seen that part of the stream, and the tag is not valid there.
    Invalid,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::service::CoreId;
    use crate::relay::cursor::tests::test_timeline;

    const VALID_TAG: u16 = 20_000;
    const OTHER_TAG: u16 = 30_000;

    fn cursor(id: u64, tag: u16, entries: &[u64]) -> StreamCursor {
        let entries = entries.iter().copied().map(Entry).collect();
        StreamCursor { timeline: TaggedId::untagged(id).with_tag(tag), entries }
    }

    /// Returns the timeline 9 of a stream, on two cores, whose arrival numbers are 1000 above its entries.
    fn stream_timeline(aliases: &[StreamAlias]) -> CursorTimeline {
        let aliases = aliases.iter().copied().collect();
        let tags = CursorTags { own: VALID_TAG, valid: vec![(VALID_TAG, 500)], aliases, unseen: 200, unvouched: 50 };
        CursorTimeline::for_stream(9, Owners::with_keys(2, (9, 2)), 1000, 100).with_tags(tags)
    }

    fn earlier_process(id: u64, end: u64, is_imported: bool) -> ArchivedProcess {
        ArchivedProcess { id, owners: test_timeline(id, 2).owners, end, is_imported }
    }

    fn resume(timeline: &CursorTimeline, cursor: StreamCursor) -> Option<Arc<ResumePoint>> {
        let CursorStart::After(cursor) = timeline.translate_imported_cursor(&CursorStart::After(cursor)) else {
            panic!("translation dropped the cursor");
        };
        timeline.resolve_to_resume_point(&cursor)
    }

    #[test]
    fn a_stream_cursor_is_sound_doubtful_or_unknown_depending_on_its_tag() {
        let sound = Some((false, None));
        let doubtful = Some((true, None));
        for (tag, entries, expected) in [
            (NO_TAG, [0, 0], sound),
            (NO_TAG, [99, 300], doubtful),
            (NO_TAG, [100, 300], sound),
            (VALID_TAG, [10, 49], doubtful),
            (VALID_TAG, [10, 50], sound),
            (VALID_TAG, [99, 499], sound),
            (VALID_TAG, [99, 500], None),
            (OTHER_TAG, [99, 199], Some((false, Some((OTHER_TAG, 199))))),
            (OTHER_TAG, [99, 200], None),
        ] {
            let point = resume(&stream_timeline(&[]), cursor(9, tag, &entries));
            let outcome = point.map(|point| (point.may_cover_lost_events(), point.unchecked_tag()));
            assert_eq!(outcome, expected, "{tag} {entries:?}");
        }
    }

    #[test]
    fn a_stream_cursor_with_another_timeline_id_resumes_only_through_an_alias() {
        let timeline = stream_timeline(&[StreamAlias::Id(0), StreamAlias::Id(7), StreamAlias::AnyIdWithTag(VALID_TAG)]);
        for (id, tag, expected) in
            [(9, NO_TAG, true), (7, NO_TAG, true), (8, VALID_TAG, true), (8, NO_TAG, false), (0, NO_TAG, false)]
        {
            assert_eq!(timeline.is_named_by(id, tag), expected, "{id} {tag}");
            assert_eq!(resume(&timeline, cursor(id, tag, &[300])).is_some(), expected, "{id} {tag}");
        }
    }

    #[test]
    fn a_core_resumes_at_its_own_entry_only_if_the_cursor_has_the_current_owners() {
        let stream = stream_timeline(&[]);
        let restarted = test_timeline(2, 2).with_predecessors(vec![earlier_process(4, 30, false)]);
        for (timeline, cursor, expected) in [
            (&stream, cursor(9, NO_TAG, &[10, 20]), (1020, 1020)),
            (&stream, cursor(9, NO_TAG, &[10, 20, 30]), (1010, 1030)),
            (&restarted, cursor(4, NO_TAG, &[10, 20]), (10, 20)),
        ] {
            assert_eq!(resume(timeline, cursor).unwrap().last_read_arrival_range(CoreId(1)), expected);
        }
    }

    #[test]
    fn a_cursor_has_no_entry_for_an_owner_of_another_process() {
        let point = resume(&test_timeline(2, 2), cursor(2, NO_TAG, &[10, 20])).unwrap();
        assert_eq!([(2, 1), (2, 2), (4, 1)].map(|owner| point.arrival_for_owner(owner)), [Some(20), None, None]);
    }

    #[test]
    fn a_cursor_of_the_stored_history_is_renumbered_if_imported_and_doubtful_beyond_its_end() {
        let (_, renumbered) = stored_range_for_snapshot_arrival(3);
        let processes = vec![earlier_process(4, renumbered, true), earlier_process(6, 1000, false)];
        let timeline = test_timeline(2, 2).with_archived_processes(processes);

        for (id, entry, expected) in [
            (4, 3, Some((renumbered, false))),
            (4, 4, Some((renumbered, true))),
            (6, 3, Some((3, false))),
            (6, 1000, Some((1000, false))),
            (6, 1001, Some((1000, true))),
            (8, 3, None),
        ] {
            let point = resume(&timeline, cursor(id, NO_TAG, &[entry]));
            let outcome = point.map(|point| (point.last_read_arrival(CoreId(0), "s"), point.may_cover_lost_events()));
            assert_eq!(outcome, expected, "{id} {entry}");
        }
    }

    #[test]
    fn each_arrival_number_belongs_to_the_first_process_that_reached_it() {
        let processes = vec![earlier_process(4, 10, false), earlier_process(6, 20, false)];
        let timeline = test_timeline(2, 2).with_predecessors(processes);

        assert_eq!([10, 11, 20, 21].map(|arrival| timeline.session_owner_at_arrival("s", arrival).0), [4, 6, 6, 2]);
        assert_eq!([4, 6, 2].map(|id| timeline.last_arrival_of_process(id)), [Some(10), Some(20), None]);
    }

    #[test]
    fn only_the_cursors_of_the_last_64_processes_resume() {
        let processes = (1..=65).map(|id| earlier_process(id, id, false)).collect();
        let timeline = test_timeline(99, 2).with_predecessors(processes);
        assert_eq!([1, 2].map(|id| resume(&timeline, cursor(id, NO_TAG, &[1])).is_some()), [false, true]);
    }
}
