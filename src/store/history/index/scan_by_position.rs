//! Reads and counts the wanted entries of one session, merging its blocks with the entries that wait in memory.
//!
//! Invariant: keys are visited strictly in the order of the scan, so a caller can stop at any item and resume from its
//! key. A waiting entry can sort anywhere: with the blocks `[1, 2]` and `[5, 6]`, a waiting 4 is visited before 5. A
//! block without a wanted entry is reported as skipped, so that a read that matches nothing can still end its page.

use std::ops::ControlFlow::{self, Break, Continue};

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
    /// No wanted event remains up to `key`. Finding that out took as long as skipping `cost` events.
    Skipped {
        key: IndexKey,
        cost: usize,
    },
}

impl ScannedEntry {
    fn key(&self) -> IndexKey {
        match self {
            Self::Wanted(place) => place.key(),
            Self::Skipped { key, .. } => *key,
        }
    }
}

impl IndexReader<'_> {
    /// Visits a session's wanted events until `visit` breaks, with the text of each. Returns `Continue` if it
    /// reached the end. A skipped range has the text of an erased event.
    pub(crate) fn visit_session_events(
        &self,
        session: &StoredSession,
        order: ScanOrder,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(ScannedEntry, StoredText<'_>) -> ControlFlow<()>,
    ) -> HistoryResult<ControlFlow<()>> {
        Ok(self.visit_session_entries(session, order, query, &mut |found| match found {
            ScannedEntry::Wanted(place) => self.read_event(session, place, |text| visit(found, text)),
            ScannedEntry::Skipped { .. } => Ok(visit(found, StoredText::Erased)),
        })?)
    }

    /// Visits a session's wanted entries, until `visit` breaks. Returns `Continue` if it reached the end.
    fn visit_session_entries(
        &self,
        session: &StoredSession,
        order: ScanOrder,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(ScannedEntry) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<ControlFlow<()>> {
        let matcher = self.index_matcher(query, Some(&session.name));
        if !matcher.may_match_digest(&session.digest) {
            return Ok(Continue(()));
        }

        let wanted = |mut places: Vec<IndexEntry>| {
            places.retain(|place| order.is_key_past_start(place.key()) && matcher.may_match_entry(place));
            places.sort_by(|one, other| order.compare(one.key(), other.key()));
            places.into_iter().map(ScannedEntry::Wanted)
        };
        let mut waiting = wanted(self.index.unindexed_entries(session).to_vec()).peekable();

        // Visits the waiting entries that precede `next`, and then `next`. `None` stands for the end of the blocks.
        let mut merge = |next: Option<ScannedEntry>| {
            let precedes = |own: &ScannedEntry| next.is_none_or(|next| order.compare(own.key(), next.key()).is_lt());
            while let Some(own) = waiting.next_if(precedes) {
                if visit(own)?.is_break() {
                    return Ok(Break(()));
                }
            }
            next.map_or(Ok(Continue(())), &mut *visit)
        };

        let flow = self.blocks().visit_index_blocks(session.id, order, &mut |block| {
            let is_read = matcher.may_match_digest(&block.digest);
            let places = wanted(if is_read { self.blocks().block_entries(&block)? } else { Vec::new() });
            let can_resume_from_block =
                order.is_key_past_start(block.last) && block.last.arrival > self.index.bounds.removed;
            if places.len() == 0 && can_resume_from_block {
                let cost = if is_read { DECODING_COST } else { 1 };
                return merge(Some(ScannedEntry::Skipped { key: block.last, cost }));
            }
            for place in places {
                if merge(Some(place))?.is_break() {
                    return Ok(Break(()));
                }
            }
            Ok(Continue(()))
        })?;
        if flow.is_break() {
            return Ok(Break(()));
        }
        merge(None)
    }

    /// Returns the lowest position that a session still holds.
    pub(crate) fn earliest_position(&self, session: &StoredSession) -> HistoryResult<Option<SortPosition>> {
        let start = match session.removed {
            // Retention removes by arrival, so only an ordered session holds nothing below a removed position.
            Some((placement, _)) if !session.is_disordered => Some(IndexKey { placement, arrival: 0 }),
            _ => None,
        };
        let mut earliest = None;
        _ = self.visit_session_entries(session, ScanOrder::After(start), &AllEventsQuery, &mut |found| {
            if let ScannedEntry::Wanted(place) = found
                && place.is_sequenced
            {
                earliest = Some(place.placement);
                return Ok(Break(()));
            }
            Ok(Continue(()))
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
        let flow = self.blocks().visit_index_blocks(session.id, ScanOrder::After(None), &mut |block| {
            if let Some(known) = matcher.count_from_digest(&block.digest) {
                cost += 1;
                count += known;
            } else {
                cost += DECODING_COST;
                count += count_in(&self.blocks().block_entries(&block)?);
            }
            // A damaged block reads as one entry, which would make the count wrong.
            let must_give_up = cost >= COUNTING_COST_MAX || self.index.kept.has_met_damage.get();
            Ok(if must_give_up { Break(()) } else { Continue(()) })
        })?;
        Ok(if flow.is_continue() { Some(count) } else { None })
    }

    /// Returns the highest arrival number up to `until` among a session's entries, or 0.
    pub(super) fn highest_session_arrival_up_to(&self, session: &StoredSession, until: u64) -> rusqlite::Result<u64> {
        let last_in =
            |places: &[IndexEntry]| places.iter().map(|place| place.arrival).filter(|own| *own <= until).max();
        if let Some(last) = last_in(self.index.unindexed_entries(session)) {
            return Ok(last);
        }
        if session.last_arrival() <= until {
            return Ok(session.last_arrival());
        }

        let mut last = 0;
        _ = self.blocks().visit_index_blocks(session.id, ScanOrder::Before(None), &mut |block| {
            if block.digest.last_arrival() <= until {
                last = last.max(block.digest.last_arrival());
            } else if block.digest.first_arrival() <= until {
                last = last.max(last_in(&self.blocks().block_entries(&block)?).unwrap_or(0));
            }
            // In an ordered session, earlier blocks have only lower numbers.
            Ok(if last > 0 && !session.is_disordered { Break(()) } else { Continue(()) })
        })?;
        Ok(last)
    }
}
