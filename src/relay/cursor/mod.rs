//! Stream cursors: one value that says how far a consumer has read every session
//! (`docs/reference/protocol-activity.md` §10).
//!
//! Each owner core numbers its events in order of arrival, and every other core receives them in that order. A cursor
//! is therefore a vector with one arrival number per owner, and the id of the [`CursorTimeline`] that those numbers
//! belong to. A session's entry is that of the core that owned the session when the cursor was made. The cursor can be
//! resumed with any number of cores, as long as the relay can still compute that owner.
//!
//! All owners take their arrival numbers from one sequence, so an event has a higher number than every event that was
//! buffered before it arrived. A cursor with a single entry is therefore valid with any number of cores, and precedes
//! the later events of every session. A consumer that watches one owner gets only that owner's entry ([`CursorScope`]).
//!
//! The text of a cursor consists of base64url digits:
//!
//! ```text
//! c | entries - 1 (1 digit) | width (1) | timeline (8) | base (11) | each entry minus base (width digits)
//! ```
//!
//! In a cluster, the low 16 bits of the base are the tag of the relay that made the cursor ([`CursorTags`]). The base
//! can be any number up to the lowest entry, so a relay that knows no tags reads the same entries.

#[cfg(fuzzing)]
pub(super) mod fuzzing;
mod live;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::engine::service::CoreId;
use crate::limits::CORES_MAX;
use crate::protocol::core_ownership::Owners;
pub(crate) use crate::store::history::OwnerId;

pub(crate) use live::{CursorScope, LiveCursor};

const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const FORMAT: u8 = b'c';
const TIMELINE_DIGITS: usize = 8;
const BASE_DIGITS: usize = 11;
const HEAD_DIGITS: usize = 3 + TIMELINE_DIGITS + BASE_DIGITS;
/// Maximum digits per entry. An entry that is 2^42 or more above the lowest is lowered to fit, which repeats events but
/// never loses one.
const WIDTH_MAX: usize = 7;
/// The entries of a cursor are exact if they differ by less than this. A tag can lower the base by up to 2^16.
pub(crate) const SPREAD_MAX: u64 = (1 << (6 * WIDTH_MAX)) - (1 << u16::BITS);
/// How many earlier processes a snapshot remembers. A cursor from an older one gets a gap notice.
const PREDECESSORS_MAX: usize = 64;
/// The lowest tag. An untagged cursor of a cluster has a line number in the tag's place, which is always lower.
pub(crate) const TAG_MIN: u16 = 1 << 14;
/// In memory, a cursor's tag is stored above the bits of its timeline id.
const TAG_SHIFT: usize = 6 * TIMELINE_DIGITS;

pub(crate) const CURSOR_RULE: &str = "cursor: must be now, start, or a cursor from an earlier stream or /history";

/// Where a cursor subscription begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CursorStart {
    /// With the next event.
    Now,
    /// With all retained events.
    Start,
    /// After this cursor.
    After(StreamCursor),
}

impl CursorStart {
    /// Parses a `cursor` parameter. Returns `None` if it is malformed.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        match text {
            b"now" => Some(Self::Now),
            b"start" => Some(Self::Start),
            _ => StreamCursor::parse(text).map(Self::After),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamCursor {
    timeline: u64,
    arrivals: Box<[u64]>,
}

impl StreamCursor {
    fn parse(text: &[u8]) -> Option<Self> {
        let ([FORMAT, cores, width], rest) = text.split_first_chunk::<3>().map(|(head, rest)| (*head, rest))? else {
            return None;
        };
        let cores = read_number(&[cores])? as usize + 1;
        let width = read_number(&[width])? as usize;
        if !(1..=WIDTH_MAX).contains(&width) || text.len() != HEAD_DIGITS + cores * width {
            return None;
        }
        let (timeline, rest) = rest.split_at(TIMELINE_DIGITS);
        let (base, entries) = rest.split_at(BASE_DIGITS);
        let base = read_number(base)?;
        let arrivals = entries.chunks(width).map(|entry| base.checked_add(read_number(entry)?));
        let tag = if base as u16 >= TAG_MIN { base << TAG_SHIFT } else { 0 };
        Some(Self { timeline: read_number(timeline)? | tag, arrivals: arrivals.collect::<Option<_>>()? })
    }

    /// Returns the cursor as it is sent to clients.
    pub(crate) fn text(&self) -> String {
        let mut text = Vec::new();
        encode_cursor(&mut text, self.timeline, self.arrivals.iter().copied());
        text.into_iter().map(char::from).collect()
    }

    /// Returns the size of the entries in bytes.
    pub(crate) fn footprint(&self) -> usize {
        size_of_val(&*self.arrivals)
    }
}

fn read_number(digits: &[u8]) -> Option<u64> {
    digits.iter().try_fold(0_u64, |number, digit| {
        let value = match digit {
            b'A'..=b'Z' => digit - b'A',
            b'a'..=b'z' => digit - b'a' + 26,
            b'0'..=b'9' => digit - b'0' + 52,
            b'-' => 62,
            b'_' => 63,
            _ => return None,
        };
        number.checked_mul(64)?.checked_add(value.into())
    })
}

fn write_number(digits: &mut [u8], mut number: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = DIGITS[(number % 64) as usize];
        number /= 64;
    }
}

/// Returns a timeline's id, and its tag or 0.
fn split_timeline_id_and_tag(timeline: u64) -> (u64, u16) {
    (timeline % (1 << TAG_SHIFT), (timeline >> TAG_SHIFT) as u16)
}

/// Replaces `text` with a cursor. Returns the cursor's base and width.
fn encode_cursor(
    text: &mut Vec<u8>,
    timeline: u64,
    arrivals: impl ExactSizeIterator<Item = u64> + Clone,
) -> (u64, usize) {
    let lowest = arrivals.clone().min().unwrap_or(0);
    let highest = arrivals.clone().max().unwrap_or(0);
    let (_, tag) = split_timeline_id_and_tag(timeline);
    let base = if tag == 0 || highest < tag.into() {
        lowest
    } else {
        // An entry below the tag is raised to it. That skips nothing: a stream's first event is above every tag.
        lowest.saturating_sub((lowest as u16).wrapping_sub(tag).into()).max(tag.into())
    };

    let spread = highest - base;
    // The spare bit lets entries grow for a while before the cursor must be encoded again.
    let width = ((u64::BITS - spread.leading_zeros()) as usize / 6 + 1).clamp(2, WIDTH_MAX);

    text.clear();
    text.extend([FORMAT, DIGITS[arrivals.len().saturating_sub(1) % 64], DIGITS[width]]);
    text.resize(HEAD_DIGITS + arrivals.len() * width, 0);
    write_number(&mut text[3..3 + TIMELINE_DIGITS], timeline);
    write_number(&mut text[3 + TIMELINE_DIGITS..HEAD_DIGITS], base);
    for (digits, arrival) in text[HEAD_DIGITS..].chunks_mut(width).zip(arrivals) {
        write_number(digits, arrival.saturating_sub(base).min((1 << (6 * width)) - 1));
    }
    (base, width)
}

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
    pub own: u16,
    /// Each valid tag, with the lowest entry that its cursors cannot have.
    pub valid: Vec<(u16, u64)>,
    pub aliases: BTreeSet<StreamAlias>,
    /// This relay has not seen the records up to this cursor entry.
    pub unseen: u64,
}

impl CursorTags {
    fn is_valid(&self, tag: u16, highest: u64) -> bool {
        self.valid.iter().any(|(valid, end)| *valid == tag && highest < *end)
    }
}

/// The tag and the highest entry of a cursor whose tag is not known to be valid, and which precedes the records that
/// the cores have seen. Only the archive can tell whether it also precedes every retained record.
pub(crate) type UncheckedTag = (u16, u64);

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
pub struct CursorTimeline {
    /// Includes this relay's tag, if it has one.
    id: u64,
    owners: Owners,
    /// The earlier processes of a snapshot, oldest first.
    predecessors: Vec<ArchivedProcess>,
    /// The earlier processes of a stored history, which take the place of `predecessors`.
    archived: Vec<ArchivedProcess>,
    /// Whether other relays, with any number of cores, use the same id and the same keys for their owners.
    is_shared: bool,
    /// Whether the disk or NATS holds the events, with arrival numbers that are unique across owners.
    has_archive: bool,
    /// Added to a cursor's entry, this gives this relay's arrival number.
    offset: u64,
    /// This relay has not seen the events up to this cursor entry.
    unseen: u64,
    tags: Option<CursorTags>,
}

impl CursorTimeline {
    /// Returns the timeline of a single relay. Only the low 48 bits of `id` are used.
    pub(crate) fn for_process(id: u64, owners: Owners) -> Self {
        let (id, _) = split_timeline_id_and_tag(id);
        Self {
            id,
            owners,
            predecessors: Vec::new(),
            archived: Vec::new(),
            is_shared: false,
            has_archive: false,
            offset: 0,
            unseen: 0,
            tags: None,
        }
    }

    /// Returns the timeline of a relay that has read a NATS stream from after the cursor entry `unseen`.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread reads a stream"))]
    pub(crate) fn for_stream(id: u64, owners: Owners, offset: u64, unseen: u64) -> Self {
        Self { is_shared: true, has_archive: true, offset, unseen, ..Self::for_process(id, owners) }
    }

    /// Returns a stream's timeline that tags its cursors, and checks the tags of the cursors that it resolves.
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread reads a stream"))]
    pub(crate) fn with_tags(self, tags: CursorTags) -> Self {
        Self { id: self.id() | (u64::from(tags.own) << TAG_SHIFT), tags: Some(tags), ..self }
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

    /// Returns whether a timeline id, with its cursor's tag or 0, stands for this timeline.
    pub(crate) fn is_named_by(&self, id: u64, tag: u16) -> bool {
        let matches = |alias: &StreamAlias| match *alias {
            StreamAlias::Id(alias) => alias != 0 && split_timeline_id_and_tag(alias).0 == id,
            StreamAlias::AnyIdWithTag(alias) => alias == tag,
        };
        id == self.id() || self.tags.iter().flat_map(|tags| &tags.aliases).any(matches)
    }

    /// Returns `start`, with a cursor from an imported snapshot or with a [`StreamAlias`] replaced by its equivalent.
    pub(crate) fn translate_imported_cursor(&self, start: &CursorStart) -> CursorStart {
        let CursorStart::After(cursor) = start else { return start.clone() };
        let (id, tag) = split_timeline_id_and_tag(cursor.timeline);
        if self.is_named_by(id, tag) {
            let timeline = self.id() | (u64::from(tag) << TAG_SHIFT);
            return CursorStart::After(StreamCursor { timeline, arrivals: cursor.arrivals.clone() });
        }

        let Some(process) = self.archived.iter().find(|process| process.is_imported && process.id == id) else {
            return start.clone();
        };
        let arrivals = cursor.arrivals.iter().map(|entry| stored_range_for_snapshot_arrival(*entry).1).collect();
        CursorStart::After(StreamCursor { timeline: process.stored_history_timeline_id(), arrivals })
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
        split_timeline_id_and_tag(self.id).0
    }

    pub(crate) fn arrival_offset(&self) -> u64 {
        self.offset
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.has_archive
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the arrival number up to which this relay has not buffered the stream's events, or 0.
    pub(crate) fn last_unbuffered_arrival(&self) -> u64 {
        self.offset + self.tags.as_ref().map_or(self.unseen, |tags| tags.unseen)
    }

    /// Returns the cursor that follows these arrival numbers, one for each owner.
    pub(crate) fn cursor_after_arrivals(&self, arrivals: impl Iterator<Item = u64>) -> StreamCursor {
        StreamCursor { timeline: self.id, arrivals: arrivals.map(|at| at.saturating_sub(self.offset)).collect() }
    }

    /// Returns the cursor that precedes all events.
    #[cfg(test)]
    pub(crate) fn initial_cursor(&self) -> StreamCursor {
        self.cursor_after_arrivals(self.owners.all_cores().map(|_| 0))
    }

    /// Translates a cursor into this relay's arrival numbers. Returns `None` for a cursor of another timeline.
    pub(crate) fn resolve_to_resume_point(&self, cursor: &StreamCursor) -> Option<Arc<ResumePoint>> {
        let cores = cursor.arrivals.len();
        let (timeline, tag) = split_timeline_id_and_tag(cursor.timeline);
        let (owners, end) = match self.process_ids_and_owners().find(|(id, _)| *id == timeline) {
            Some((_, owners)) => (owners, u64::MAX),
            None => self
                .archived
                .iter()
                .rfind(|process| process.stored_history_timeline_id() == timeline)
                .map(|at| (at.owners, at.end))?,
        };
        if !self.is_shared && ![1, owners.cores()].contains(&cores) {
            return None;
        }

        let lowest = *cursor.arrivals.iter().min()?;
        let highest = *cursor.arrivals.iter().max()?;
        let tags = self.tags.as_ref().filter(|_| tag != 0);
        let unchecked = tags.filter(|tags| !tags.is_valid(tag, highest));
        if unchecked.is_some_and(|tags| highest >= tags.unseen) {
            return None;
        }

        let local = |entry: u64| entry.min(end).saturating_add(self.offset);
        Some(Arc::new(ResumePoint {
            owners: Owners::with_keys(cores, owners.hash_keys()),
            arrivals: cursor.arrivals.iter().copied().map(local).collect(),
            range: (local(lowest), local(highest)),
            has_same_owners: timeline == self.id() && cores == self.owners.cores(),
            // Without a tag, nothing shows whether the records that this relay has not seen were replaced.
            is_doubtful: highest > end || (tags.is_none() && highest > 0 && lowest < self.unseen),
            unchecked: unchecked.map(|_| (tag, highest)),
        }))
    }
}

/// A cursor in terms of this relay's arrival numbers.
#[derive(Debug)]
pub struct ResumePoint {
    /// The owners at the time when the cursor was made.
    owners: Owners,
    arrivals: Box<[u64]>,
    /// The lowest and the highest of `arrivals`.
    range: (u64, u64),
    has_same_owners: bool,
    is_doubtful: bool,
    unchecked: Option<UncheckedTag>,
}

impl ResumePoint {
    /// Returns the arrival number up to which the consumer has read a session that `owner` holds now.
    pub(crate) fn last_read_arrival(&self, owner: CoreId, session: &str) -> u64 {
        let owner = if self.has_same_owners { owner } else { self.owners.owner_of(session) };
        self.arrivals.get(usize::from(owner.0)).copied().unwrap_or(0)
    }

    /// Returns an owner's entry, if the cursor has one for it.
    pub(crate) fn arrival_for_owner(&self, (key, core): OwnerId) -> Option<u64> {
        self.arrivals.get(usize::from(core)).copied().filter(|_| key == self.owners.hash_keys().0)
    }

    /// Returns the lowest and the highest value of [`ResumePoint::last_read_arrival`] among the sessions of `owner`.
    pub(crate) fn last_read_arrival_range(&self, owner: CoreId) -> (u64, u64) {
        let own = self.arrivals.get(usize::from(owner.0)).filter(|_| self.has_same_owners);
        own.map_or(self.range, |own| (*own, *own))
    }

    /// Returns whether the cursor may cover events that were lost, and whose arrival numbers were used again.
    pub(crate) fn may_cover_lost_events(&self) -> bool {
        self.is_doubtful
    }

    pub(crate) fn unchecked_tag(&self) -> Option<UncheckedTag> {
        self.unchecked
    }
}

/// Why a consumer may have missed events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapReason {
    /// The events are no longer buffered.
    Evicted,
    /// The cursor is not from this relay's timeline.
    UnknownCursor,
}

impl GapReason {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Evicted => "evicted",
            Self::UnknownCursor => "unknown-cursor",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn test_timeline(id: u64, cores: usize) -> CursorTimeline {
        CursorTimeline::for_process(id, Owners::with_keys(cores, (id, 2)))
    }

    #[test]
    fn a_cursor_takes_at_most_40_bytes_on_two_cores_and_512_on_64() {
        for (cores, bytes_max) in [(2, 40), (64, 512)] {
            let widest = (0..cores).map(|core| if core == 0 { 0 } else { u64::MAX });
            let text = test_timeline(u64::MAX, cores).cursor_after_arrivals(widest).text();
            assert!(text.len() <= bytes_max, "{} bytes on {cores} cores", text.len());
            assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
        }
    }

    #[test]
    fn a_truncated_or_extended_cursor_is_malformed() {
        let text = test_timeline(7, 4).cursor_after_arrivals([5, 6, 7, 8].into_iter()).text();
        assert!((0..text.len()).all(|len| CursorStart::parse(&text.as_bytes()[..len]).is_none()));
        assert_eq!(CursorStart::parse(format!("{text}AA").as_bytes()), None);
        assert_eq!(CursorStart::parse(format!("cAC{}", "_".repeat(21)).as_bytes()), None, "the base overflows");
    }

    #[test]
    fn cursor_from_an_earlier_process_resumes_each_session_at_its_former_owners_entry() {
        let earlier = test_timeline(1, 4);
        let other = test_timeline(3, 4);
        let process = ArchivedProcess { id: earlier.id(), owners: earlier.owners, end: 13, is_imported: false };
        let later = test_timeline(2, 3).with_predecessors(vec![process]);
        let point =
            later.resolve_to_resume_point(&earlier.cursor_after_arrivals([10, 11, 12, 13].into_iter())).unwrap();
        for name in ["a", "b", "c", "d", "e"] {
            assert_eq!(point.last_read_arrival(CoreId(0), name), 10 + u64::from(earlier.owners.owner_of(name).0));
        }
        assert!(later.resolve_to_resume_point(&other.initial_cursor()).is_none());
    }

    #[test]
    fn a_single_relay_accepts_only_cursors_with_one_entry_or_one_per_core() {
        let timeline = test_timeline(1, 4);
        let is_accepted = |entries| {
            timeline.resolve_to_resume_point(&timeline.cursor_after_arrivals(std::iter::repeat_n(7, entries))).is_some()
        };
        assert_eq!([1, 2, 4, 5].map(is_accepted), [true, false, true, false]);
    }

    #[test]
    fn an_invalid_tag_rejects_a_cursor_with_a_zero_entry_but_not_the_initial_cursor() {
        let timeline = test_timeline(9, 2).with_tags(CursorTags {
            own: 50_000,
            valid: Vec::new(),
            aliases: BTreeSet::new(),
            unseen: 0,
        });
        let resolve = |cursor: StreamCursor| {
            timeline.resolve_to_resume_point(&StreamCursor::parse(cursor.text().as_bytes()).unwrap())
        };
        assert!(resolve(timeline.cursor_after_arrivals([0, 1 << 20].into_iter())).is_none(), "the tag is not valid");
        assert!(resolve(timeline.initial_cursor()).is_some());
    }
}
