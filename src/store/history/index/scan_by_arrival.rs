//! Reads the wanted events of all sessions in order of arrival.
//!
//! A scan normally reads the chunks, which list every event. If the query names a few ordered sessions whose events are
//! far apart, it merges those sessions' blocks instead.
//!
//! Invariant: when the visitor receives an item, it has received every wanted event up to that item's arrival number.
//! It can therefore stop at any item, and pass that number as `after` to the next scan.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::ops::ControlFlow::{self, Break, Continue};

use super::read::IndexReader;
use crate::store::history::arrival_chunks::{CHUNK_EVENTS, ChunkEntry};
use crate::store::history::checksum::StoredText;
use crate::store::history::query::{IndexMatcher, IndexQuery};
use crate::store::history::rows::{HistoryResult, IndexEntry, SessionRowId, StoredSession};

/// Sessions that have less than one in this many events are read through their blocks instead of the chunks.
const SPARSE_RATIO: u64 = if cfg!(test) { 2 } else { 64 };
/// A scan that has looked up this many unwanted sessions reads the ids of the wanted ones instead.
const UNWANTED_LOOKUPS_MAX: usize = if cfg!(test) { 2 } else { 512 };
/// The cost of decoding a block or a chunk, in skipped events.
pub(super) const DECODING_COST: usize = 16;

/// What a read in order of arrival finds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ScannedEvent<'a> {
    /// An event that may be wanted, with its session's name.
    Wanted(&'a str, IndexEntry, StoredText<'a>),
    /// No wanted event remains up to `arrival`. Finding that out took as long as skipping `cost` events.
    Skipped { arrival: u64, cost: usize },
    /// The event with this arrival number is damaged so badly that its position is unknown.
    Missing(u64),
}

pub(crate) type ScanVisitor<'a> = dyn FnMut(ScannedEvent<'_>) -> ControlFlow<()> + 'a;

/// The entries that a merge has loaded from one session.
struct SessionQueue {
    /// The next wanted entries, in descending order of arrival.
    entries: Vec<IndexEntry>,
    /// The session has no other unvisited, wanted entry up to this arrival number.
    complete_until: u64,
}

impl SessionQueue {
    fn next_step(&self, session_index: usize) -> MergeStep {
        match self.entries.last() {
            Some(next) => MergeStep { arrival: next.arrival, is_refill: false, session_index },
            None => MergeStep { arrival: self.complete_until, is_refill: true, session_index },
        }
    }
}

/// The next step for one session of a merge: visiting an event, or refilling its queue. The lowest step runs first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MergeStep {
    arrival: u64,
    /// Sorts a refill after an event with the same number, because a refill reports that number as visited.
    is_refill: bool,
    session_index: usize,
}

impl IndexReader<'_> {
    /// Visits the wanted events above `after`, until `visit` breaks. Returns `Continue` if it reached the end.
    pub(crate) fn scan_events_by_arrival(
        &self,
        after: u64,
        query: &dyn IndexQuery,
        visit: &mut ScanVisitor<'_>,
    ) -> HistoryResult<ControlFlow<()>> {
        let mut after = after.max(self.index.bounds.removed);
        let mut until = self.index.bounds.last.min(*query.last_wanted_arrival_range().end());

        let is_long_scan = until.saturating_sub(after) > 2 * CHUNK_EVENTS as u64;
        if is_long_scan && let Some(mut sessions) = self.sessions_named_by_query(query)? {
            let matcher = self.index_matcher(query, None);
            sessions.retain(|session| session.last_arrival() > after && matcher.may_match_digest(&session.digest));

            let digests = || sessions.iter().map(|session| &session.digest);
            let first = digests().map(|digest| digest.first_arrival()).min().unwrap_or(0);
            let last = digests().map(|digest| digest.last_arrival()).max().unwrap_or(0);
            let events: u64 = digests().map(|digest| digest.event_count()).sum();
            let is_sparse = events < last.saturating_sub(first) / SPARSE_RATIO;
            if is_sparse && sessions.iter().all(|session| !session.is_disordered) {
                return Ok(self.merge_sessions_by_arrival(&sessions, after, query, visit)?);
            }

            after = after.max(first.saturating_sub(1));
            until = until.min(last);
        }

        if after >= until {
            return Ok(Continue(()));
        }
        Ok(self.scan_chunks(after, until, query, visit)?)
    }

    fn scan_chunks(
        &self,
        after: u64,
        until: u64,
        query: &dyn IndexQuery,
        visit: &mut ScanVisitor<'_>,
    ) -> rusqlite::Result<ControlFlow<()>> {
        let matcher = self.index_matcher(query, None);
        let mut session_limits = HashMap::new();
        let mut unwanted_lookups = 0;
        let mut named: Option<HashSet<SessionRowId>> = None;
        let mut has_reached_end = false;

        let mut visit_chunk = |entries: &[ChunkEntry], complete_until: u64| {
            let mut cost = if entries.is_empty() { 1 } else { DECODING_COST };
            for entry in entries.iter().filter(|entry| entry.arrival <= until && matcher.may_match_label(entry.label)) {
                if named.as_ref().is_some_and(|named| !named.contains(&entry.session)) {
                    continue;
                }
                let limit = match session_limits.entry(entry.session) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(vacant) => {
                        cost += 1;
                        let limit = *vacant.insert(self.arrival_limit_for_session(entry.session, query)?);
                        if limit.is_none() {
                            unwanted_lookups += 1;
                            if unwanted_lookups == UNWANTED_LOOKUPS_MAX {
                                named = self.ids_of_named_sessions(query)?;
                            }
                        }
                        limit
                    }
                };
                let is_wanted = limit.is_some_and(|limit| entry.arrival <= limit);
                if is_wanted && self.visit_event_row(entry.session, entry.arrival, visit)?.is_break() {
                    return Ok(Break(()));
                }
            }

            if complete_until >= until {
                has_reached_end = true;
                return Ok(Break(()));
            }
            Ok(visit(ScannedEvent::Skipped { arrival: complete_until, cost }))
        };

        self.index.chunk.visit_chunks(self.connection, &self.index.segments, after, &matcher, &mut visit_chunk)?;
        Ok(if has_reached_end { Continue(()) } else { Break(()) })
    }

    /// Returns the last arrival number to read of the session with this id, or `None` if it is not wanted.
    fn arrival_limit_for_session(&self, id: SessionRowId, query: &dyn IndexQuery) -> rusqlite::Result<Option<u64>> {
        Ok(match self.index.names.session_name(self.connection, id)? {
            Some(name) => query.last_wanted_arrival(&name),
            None if self.is_erased(id)? => None,
            // Without a name, any query may want the session. Its events are reported as missing.
            None => Some(u64::MAX),
        })
    }

    fn visit_event_row(
        &self,
        session: SessionRowId,
        arrival: u64,
        visit: &mut ScanVisitor<'_>,
    ) -> rusqlite::Result<ControlFlow<()>> {
        let name = self.index.names.session_name(self.connection, session)?;
        self.read_row(session, arrival, |row| match (row, name) {
            (Some((_, StoredText::Erased)), _) => visit(ScannedEvent::Skipped { arrival, cost: 2 }),
            (Some((place, text)), Some(name)) => visit(ScannedEvent::Wanted(&name, place, text)),
            _ => {
                self.index.kept.has_met_damage.set(true);
                visit(ScannedEvent::Missing(arrival))
            }
        })
    }

    /// Merges the blocks of ordered sessions, loading one block of a session at a time.
    ///
    /// A heap has each session's next [`MergeStep`]. Suppose A has loaded event 90, and B's queue is empty and complete
    /// up to 40. B may have an event between them, so its refill runs first. No session has a step below 40, so the
    /// visitor also learns that the scan has reached 40.
    fn merge_sessions_by_arrival(
        &self,
        sessions: &[StoredSession],
        after: u64,
        query: &dyn IndexQuery,
        visit: &mut ScanVisitor<'_>,
    ) -> rusqlite::Result<ControlFlow<()>> {
        let empty_queue = |session: &StoredSession| SessionQueue {
            entries: Vec::new(),
            complete_until: session.digest.first_arrival().saturating_sub(1).max(after),
        };
        let mut queues: Vec<_> = sessions.iter().map(empty_queue).collect();
        let mut steps: BinaryHeap<_> =
            queues.iter().enumerate().map(|(index, queue)| Reverse(queue.next_step(index))).collect();

        while let Some(Reverse(MergeStep { arrival, session_index, .. })) = steps.pop() {
            let session = &sessions[session_index];
            let queue = &mut queues[session_index];
            let flow = match queue.entries.pop() {
                Some(place) => {
                    self.read_event(session, place, |text| visit(ScannedEvent::Wanted(&session.name, place, text)))?
                }
                None if arrival >= session.last_arrival() => continue,
                None => {
                    let matcher = self.index_matcher(query, Some(&session.name));
                    *queue = self.next_entries_by_arrival(session, arrival, &matcher)?;
                    // A call must get beyond `after`, however many sessions it has to open for that.
                    if arrival == after {
                        Continue(())
                    } else {
                        visit(ScannedEvent::Skipped { arrival, cost: DECODING_COST })
                    }
                }
            };
            if flow.is_break() {
                return Ok(Break(()));
            }

            steps.push(Reverse(queue.next_step(session_index)));
        }
        Ok(Continue(()))
    }

    /// Loads a session's wanted entries above `after` from the next block that may have any, or else from memory.
    fn next_entries_by_arrival(
        &self,
        session: &StoredSession,
        after: u64,
        matcher: &IndexMatcher<'_>,
    ) -> rusqlite::Result<SessionQueue> {
        let block =
            self.blocks().first_block_after_arrival(session.id, after, |digest| matcher.may_match_digest(digest))?;
        let (places, complete_until) = match block {
            Some(block) => (self.blocks().block_entries(&block)?, block.last.arrival),
            None => (self.index.unindexed_entries(session).to_vec(), u64::MAX),
        };

        let wanted = places.iter().rev().filter(|place| place.arrival > after && matcher.may_match_entry(place));
        Ok(SessionQueue { entries: wanted.copied().collect(), complete_until })
    }

    /// Returns whether the session with this id was erased. Its row in `erasure` stays until its events expire.
    fn is_erased(&self, id: SessionRowId) -> rusqlite::Result<bool> {
        self.connection.prepare_cached("SELECT 1 FROM erasure WHERE session = ?1")?.exists([id])
    }
}
