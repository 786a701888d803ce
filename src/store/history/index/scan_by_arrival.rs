//! Reads the wanted events of all sessions in order of arrival.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BinaryHeap, HashMap};

use super::read::IndexReader;
use crate::store::history::arrival_chunks::CHUNK_EVENTS;
use crate::store::history::checksum::StoredText;
use crate::store::history::query::{IndexMatcher, IndexQuery};
use crate::store::history::rows::{HistoryResult, IndexEntry, StoredSession};

/// Sessions that have less than one in this many events are read through their blocks instead of the chunks.
const SPARSE_RATIO: u64 = if cfg!(test) { 2 } else { 64 };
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

pub(crate) type ScanVisitor<'a> = dyn FnMut(ScannedEvent<'_>) -> bool + 'a;

impl IndexReader<'_> {
    /// Visits the wanted events above `after`, until `visit` returns false. Returns whether all were visited.
    pub(crate) fn scan_events_by_arrival(
        &self,
        after: u64,
        query: &dyn IndexQuery,
        visit: &mut ScanVisitor<'_>,
    ) -> HistoryResult<bool> {
        let mut after = after.max(self.index.bounds.removed);
        let mut until = self.index.bounds.last.min(*query.last_wanted_arrival_range().end());

        if until.saturating_sub(after) > 2 * CHUNK_EVENTS as u64
            && let Some(mut sessions) = self.sessions_named_by_query(query)?
        {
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

        Ok(after >= until || self.scan_chunks((after, until), query, visit)?)
    }

    fn scan_chunks(
        &self,
        (after, until): (u64, u64),
        query: &dyn IndexQuery,
        visit: &mut ScanVisitor<'_>,
    ) -> rusqlite::Result<bool> {
        let matcher = self.index_matcher(query, None);
        let mut untils = HashMap::new();
        let mut is_finished = false;

        self.index.chunk.visit_chunks(
            self.connection,
            &self.index.segments,
            after,
            &matcher,
            &mut |entries, end| {
                let mut cost = if entries.is_empty() { 1 } else { DECODING_COST };
                for entry in
                    entries.iter().filter(|entry| entry.arrival <= until && matcher.may_match_label(entry.label))
                {
                    let own_until = match untils.entry(entry.session) {
                        Entry::Occupied(known) => *known.get(),
                        Entry::Vacant(vacant) => {
                            cost += 1;
                            *vacant.insert(self.arrival_limit_for_session(entry.session, query)?)
                        }
                    };
                    if Some(entry.arrival) <= own_until && !self.visit_event_row(entry.session, entry.arrival, visit)? {
                        return Ok(false);
                    }
                }

                is_finished = end >= until;
                Ok(!is_finished && visit(ScannedEvent::Skipped { arrival: end, cost }))
            },
        )?;
        Ok(is_finished)
    }

    /// Returns the last arrival number to read of the session with this id.
    fn arrival_limit_for_session(&self, id: u64, query: &dyn IndexQuery) -> rusqlite::Result<Option<u64>> {
        Ok(match self.index.names.session_name(self.connection, id)? {
            Some(name) => query.last_wanted_arrival(&name),
            None if self.is_erased(id)? => None,
            None => Some(u64::MAX),
        })
    }

    fn visit_event_row(&self, session: u64, arrival: u64, visit: &mut ScanVisitor<'_>) -> rusqlite::Result<bool> {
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

    /// Merges the blocks of sessions that are in order.
    fn merge_sessions_by_arrival(
        &self,
        sessions: &[StoredSession],
        after: u64,
        query: &dyn IndexQuery,
        visit: &mut ScanVisitor<'_>,
    ) -> rusqlite::Result<bool> {
        // A session's queue has its next wanted entries, and the arrival number up to which those are complete.
        let before = |session: &StoredSession| session.digest.first_arrival().saturating_sub(1).max(after);
        let mut queues: Vec<(Vec<IndexEntry>, u64)> = sessions.iter().map(|one| (Vec::new(), before(one))).collect();
        let mut heap: BinaryHeap<_> =
            (0..sessions.len()).map(|index| Reverse((queues[index].1, true, index))).collect();

        while let Some(Reverse((arrival, _, index))) = heap.pop() {
            let session = &sessions[index];
            let (places, end) = &mut queues[index];
            let continues = match places.pop() {
                Some(place) => {
                    self.read_event(session, place, |text| visit(ScannedEvent::Wanted(&session.name, place, text)))?
                }
                None if arrival >= session.last_arrival() => continue,
                None => {
                    (*places, *end) = self.next_entries_by_arrival(
                        session,
                        arrival,
                        &self.index_matcher(query, Some(&session.name)),
                    )?;
                    // A call must get beyond `after`, however many sessions it has to open for that.
                    arrival == after || visit(ScannedEvent::Skipped { arrival, cost: DECODING_COST })
                }
            };
            if !continues {
                return Ok(false);
            }

            // An event sorts before an empty queue with the same number, which would report that number as visited.
            heap.push(Reverse((places.last().map_or(*end, |place| place.arrival), places.is_empty(), index)));
        }
        Ok(true)
    }

    /// Returns a session's next wanted entries, the first one last, and the number up to which they are complete.
    fn next_entries_by_arrival(
        &self,
        session: &StoredSession,
        after: u64,
        matcher: &IndexMatcher<'_>,
    ) -> rusqlite::Result<(Vec<IndexEntry>, u64)> {
        let (places, end) = match self
            .blocks()
            .first_block_after_arrival(session.id, after, |digest| matcher.may_match_digest(digest))?
        {
            Some(block) => (self.blocks().block_entries(&block)?, block.last.1),
            None => (self.index.unindexed_entries(session).to_vec(), u64::MAX),
        };
        Ok((
            places
                .iter()
                .rev()
                .filter(|place| place.arrival > after && matcher.may_match_entry(place))
                .copied()
                .collect(),
            end,
        ))
    }

    /// Returns whether the session with this id was erased. Its row in `erasure` stays until its events expire.
    fn is_erased(&self, id: u64) -> rusqlite::Result<bool> {
        self.connection.prepare_cached("SELECT 1 FROM erasure WHERE session = ?1")?.exists([id.cast_signed()])
    }
}
