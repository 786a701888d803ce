//! Reads and counts the wanted entries of one session, merging its blocks with the entries that wait in memory.

use super::read::IndexReader;
use super::scan_by_arrival::DECODING_COST;
use crate::store::history::checksum::StoredText;
use crate::store::history::query::{AllEventsQuery, IndexQuery};
use crate::store::history::rows::{HistoryResult, IndexEntry, IndexKey, ScanOrder, SortPosition, StoredSession};

/// Counting gives up after this much work, in skipped blocks.
const COUNTING_COST_MAX: usize = 8192;

/// What a read of a session's index finds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ScannedEntry {
    Wanted(IndexEntry),
    /// No wanted event remains up to this key. The number is the cost of finding that out, in skipped events.
    Skipped(IndexKey, usize),
}

impl ScannedEntry {
    fn key(&self) -> IndexKey {
        match self {
            Self::Wanted(place) => place.key(),
            Self::Skipped(key, _) => *key,
        }
    }
}

impl IndexReader<'_> {
    /// Visits a session's wanted events until `visit` returns false, with the text of each. Returns whether all were
    /// visited. A skipped range has the text of an erased event.
    pub(crate) fn visit_session_events(
        &self,
        session: &StoredSession,
        order: ScanOrder,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(ScannedEntry, StoredText<'_>) -> bool,
    ) -> HistoryResult<bool> {
        Ok(self.visit_session_entries(session, order, query, &mut |found| match found {
            ScannedEntry::Wanted(place) => self.read_event(session, place, |text| visit(found, text)),
            ScannedEntry::Skipped(..) => Ok(visit(found, StoredText::Erased)),
        })?)
    }

    /// Visits a session's wanted entries, until `visit` returns false. Returns whether all were visited.
    fn visit_session_entries(
        &self,
        session: &StoredSession,
        order: ScanOrder,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(ScannedEntry) -> rusqlite::Result<bool>,
    ) -> rusqlite::Result<bool> {
        let matcher = self.index_matcher(query, Some(&session.name));
        if !matcher.may_match_digest(&session.digest) {
            return Ok(true);
        }

        let wanted = |mut places: Vec<IndexEntry>| {
            places.retain(|place| order.is_key_past_start(place.key()) && matcher.may_match_entry(place));
            places.sort_by(|one, other| order.compare(one.key(), other.key()));
            places.into_iter().map(ScannedEntry::Wanted)
        };
        let mut waiting = wanted(self.index.unindexed_entries(session).to_vec()).peekable();

        // Visits the waiting entries that precede `next`, and then `next`.
        let mut merge = |next: Option<ScannedEntry>| {
            let precedes = |own: &ScannedEntry| next.is_none_or(|next| order.compare(own.key(), next.key()).is_lt());
            while let Some(own) = waiting.next_if(precedes) {
                if !visit(own)? {
                    return Ok(false);
                }
            }
            next.map_or(Ok(true), &mut *visit)
        };

        let is_finished = self.blocks().visit_index_blocks(session.id, order, &mut |block| {
            let is_read = matcher.may_match_digest(&block.digest);
            let places = wanted(if is_read { self.blocks().block_entries(&block)? } else { Vec::new() });
            if places.len() == 0 && order.is_key_past_start(block.last) && block.last.1 > self.index.bounds.removed {
                return merge(Some(ScannedEntry::Skipped(block.last, if is_read { DECODING_COST } else { 1 })));
            }
            for place in places {
                if !merge(Some(place))? {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;
        Ok(is_finished && merge(None)?)
    }

    /// Returns the lowest position that a session still holds.
    pub(crate) fn earliest_position(&self, session: &StoredSession) -> HistoryResult<Option<SortPosition>> {
        let start = match session.removed {
            // Retention removes by arrival, so only an ordered session holds nothing below a removed position.
            Some((placement, _)) if !session.is_disordered => Some((placement, 0)),
            _ => None,
        };
        let mut earliest = None;
        self.visit_session_entries(session, ScanOrder::After(start), &AllEventsQuery, &mut |found| {
            if let ScannedEntry::Wanted(place) = found {
                earliest = place.is_sequenced.then_some(place.placement);
            }
            Ok(earliest.is_none())
        })?;
        Ok(earliest)
    }

    /// Counts a session's wanted events. Returns `None` if the index cannot tell, or not within one page's time.
    pub(crate) fn count_matching_events(
        &self,
        session: &StoredSession,
        query: &dyn IndexQuery,
    ) -> HistoryResult<Option<u64>> {
        let matcher = self.index_matcher(query, Some(&session.name));
        if !matcher.are_all_label_matches_certain(&session.digest) || session.digest.is_unknown() {
            return Ok(None);
        }
        if let Some(count) = matcher.count_from_digest(&session.digest) {
            return Ok(Some(count));
        }
        let count_in =
            |places: &[IndexEntry]| places.iter().filter(|place| matcher.may_match_entry(place)).count() as u64;
        let mut count = count_in(self.index.unindexed_entries(session));
        let mut cost = 0;
        let is_finished = self.blocks().visit_index_blocks(session.id, ScanOrder::After(None), &mut |block| {
            let known = matcher.count_from_digest(&block.digest);
            cost += if known.is_some() { 1 } else { DECODING_COST };
            count += known.map_or_else(|| self.blocks().block_entries(&block).map(|places| count_in(&places)), Ok)?;
            Ok(cost < COUNTING_COST_MAX && !self.index.kept.has_met_damage.get())
        })?;
        Ok(is_finished.then_some(count))
    }

    /// Returns the highest arrival number up to `until` among a session's entries, or 0.
    pub(super) fn highest_session_arrival_up_to(&self, session: &StoredSession, until: u64) -> rusqlite::Result<u64> {
        let last_in =
            |places: &[IndexEntry]| places.iter().map(|place| place.arrival).filter(|own| *own <= until).max();
        let indexed = Some(session.last_arrival()).filter(|last| *last <= until);
        if let Some(last) = last_in(self.index.unindexed_entries(session)).or(indexed) {
            return Ok(last);
        }
        let mut last = 0;
        self.blocks().visit_index_blocks(session.id, ScanOrder::Before(None), &mut |block| {
            if block.digest.last_arrival() <= until {
                last = last.max(block.digest.last_arrival());
            } else if block.digest.first_arrival() <= until {
                last = last.max(last_in(&self.blocks().block_entries(&block)?).unwrap_or(0));
            }
            Ok(last == 0 || session.is_disordered)
        })?;
        Ok(last)
    }
}
