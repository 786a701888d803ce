//! Lists the sessions that may have a wanted event, by their last arrival number.
//!
//! A *zone* is a range of arrival numbers. Its digest covers every session whose row has ended in it, so that a search
//! skips the zones without a match.

use std::cmp::Reverse;
use std::sync::Arc;

use super::read::IndexReader;
use crate::store::history::blob_encoding::blob_column;
use crate::store::history::event_digest::EventDigest;
use crate::store::history::query::IndexQuery;
use crate::store::history::rows::{HistoryResult, StoredSession, clamp_to_i64, read_u64_column, select_sessions};

pub(crate) const ZONE_ARRIVALS: u64 = if cfg!(test) { 8 } else { 4096 };
/// The work after which a search pauses, in skipped zones.
const SEARCH_COST_MAX: u64 = if cfg!(test) { 24 } else { 4096 };
/// The cost of examining a session. Each [`NAME_BYTES_PER_COST`] bytes of its name add one.
const SESSION_COST: u64 = 4;
const NAME_BYTES_PER_COST: u64 = 256;
/// A walk finds sessions ahead until they take this many bytes, counting [`QUEUED_BYTES`] and the name for each.
const QUEUE_BYTES_MAX: usize = if cfg!(test) { 160 } else { 32 << 10 };
const QUEUED_BYTES: usize = 48;

/// Session names with their ranks, the highest first.
pub(crate) type RankedNames = Vec<(u64, Arc<str>)>;

/// The progress of a search for the sessions with the lowest ranks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OldestSessionsSearch {
    /// The rows have been examined up to this last arrival number.
    reached: u64,
    /// Sessions from this rank on are left to the next search.
    ceiling: u64,
    /// The database's last arrival number at the pause.
    paused_at: u64,
}

impl OldestSessionsSearch {
    /// Sorts `found`, and shortens it to its limit.
    fn sort_and_truncate_results(&mut self, found: &mut RankedNames) {
        found.retain(|(rank, _)| *rank < self.ceiling);
        found.sort_unstable_by_key(|(rank, _)| *rank);
        found.dedup_by_key(|(rank, _)| *rank);
        let mut bytes = 0;
        let excess = found.iter().position(|(_, name)| {
            let is_full = bytes >= QUEUE_BYTES_MAX;
            bytes += QUEUED_BYTES + name.len();
            is_full
        });
        if let Some(excess) = excess {
            self.ceiling = found[excess].0;
            found.truncate(excess);
        }
        found.reverse();
        found.shrink_to_fit();
    }
}

impl IndexReader<'_> {
    /// Lists up to `count` sessions whose last arrival number is below `before`. Also returns the number below which
    /// the list continues, unless it is complete.
    pub(crate) fn latest_sessions(
        &self,
        before: u64,
        count: usize,
        query: &dyn IndexQuery,
    ) -> HistoryResult<(RankedNames, Option<u64>)> {
        let ranked = |session: &StoredSession| (session.last_arrival(), Arc::clone(&session.name));
        let mut found = Vec::new();
        let mut reached = None;

        let selected = self.sessions_named_by_query(query)?;
        if selected.is_none() {
            let range = (self.index.bounds.removed + 1, before.saturating_sub(1));
            reached = self.search_session_rows(range, true, SEARCH_COST_MAX, query, &mut |session| {
                if !self.index.has_waiting_entries(session) {
                    found.push(ranked(session));
                }
                Ok(found.len() < count)
            })?;
        }

        let ranks = reached.unwrap_or(0)..before;
        let matcher = self.index_matcher(query, None);
        let mut others = self.selected_sessions_or_else_unindexed(selected.as_deref());
        others.retain(|session| ranks.contains(&session.last_arrival()) && matcher.may_match_digest(&session.digest));
        others.sort_unstable_by_key(|session| Reverse(session.last_arrival()));
        found.extend(
            others
                .into_iter()
                .filter(|session| self.session_may_match_query(session, query))
                .take(count + 1)
                .map(ranked),
        );

        found.sort_unstable_by_key(|(rank, _)| Reverse(*rank));
        if found.len() > count {
            found.truncate(count);
            reached = found.last().map(|(rank, _)| *rank);
        }
        Ok((found, reached))
    }

    /// Fills `found` with the next sessions above the rank `after`. A session's rank is its last wanted arrival number,
    /// which later events do not change. If this returns a search, `found` is incomplete: call it again with both.
    pub(crate) fn oldest_sessions(
        &self,
        after: u64,
        paused: Option<OldestSessionsSearch>,
        found: &mut RankedNames,
        query: &dyn IndexQuery,
    ) -> HistoryResult<Option<OldestSessionsSearch>> {
        let after = after.max(self.index.bounds.removed);
        let last = self.index.bounds.last;
        let add = |found: &mut RankedNames, session: &StoredSession| {
            let rank =
                self.highest_session_arrival_up_to(session, query.last_wanted_arrival(&session.name).unwrap_or(0))?;
            found.extend((rank > after).then(|| (rank, Arc::clone(&session.name))));
            rusqlite::Result::Ok(true)
        };

        let mut search = paused.unwrap_or(OldestSessionsSearch { reached: after, ceiling: u64::MAX, paused_at: last });
        if paused.is_none() {
            // These sessions rank above their rows. Any other row only moves up, so that an ascending search finds it.
            let is_ahead = |session: &StoredSession| {
                self.index
                    .unindexed_entries(session)
                    .first()
                    .is_some_and(|first| Some(first.arrival) <= query.last_wanted_arrival(&session.name))
            };
            let selected = self.sessions_named_by_query(query)?;
            let matcher = self.index_matcher(query, None);
            for session in self.selected_sessions_or_else_unindexed(selected.as_deref()) {
                let is_candidate = session.last_arrival() > after && matcher.may_match_digest(&session.digest);
                if is_candidate && (selected.is_some() || is_ahead(session)) {
                    add(found, session)?;
                }
            }

            search.sort_and_truncate_results(found);
            if selected.is_some() {
                return Ok(None);
            }
        }

        if search.reached >= search.ceiling {
            // Only a session that has got events since the read began can rank below its row.
            search.reached = search.reached.max(last.min(*query.last_wanted_arrival_range().start()));
        }

        // The search must outrun the rows that publishers add.
        let budget = SEARCH_COST_MAX / 2 + SESSION_COST * last.saturating_sub(search.paused_at);
        let range = (search.reached + 1, last);
        let reached = self.search_session_rows(range, false, budget, query, &mut |session| add(found, session))?;
        search.sort_and_truncate_results(found);
        Ok(reached.map(|reached| OldestSessionsSearch { reached, paused_at: last, ..search }))
    }

    pub(super) fn selected_sessions_or_else_unindexed<'a>(
        &'a self,
        selected: Option<&'a [StoredSession]>,
    ) -> Vec<&'a StoredSession> {
        match selected {
            Some(selected) => selected.iter().collect(),
            None => self.index.unindexed.values().map(|open| open.session()).collect(),
        }
    }

    fn session_may_match_query(&self, session: &StoredSession, query: &dyn IndexQuery) -> bool {
        self.index_matcher(query, Some(&session.name)).may_match_digest(&session.digest)
    }

    /// Visits the matching rows whose last arrival number is in `[low, high]`. If `visit` or the budget ends the
    /// search, returns the number that it has reached.
    fn search_session_rows(
        &self,
        (low, high): (u64, u64),
        is_descending: bool,
        budget: u64,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(&StoredSession) -> rusqlite::Result<bool>,
    ) -> rusqlite::Result<Option<u64>> {
        let order = if is_descending { "DESC" } else { "ASC" };
        let zones = format!("SELECT number, digest FROM zone WHERE number BETWEEN ?1 AND ?2 ORDER BY number {order}");
        let rows = format!("{} {order}", select_sessions!("last_arrival BETWEEN ?1 AND ?2 ORDER BY last_arrival"));
        let mut zones = self.connection.prepare_cached(&zones)?;
        let mut rows = self.connection.prepare_cached(&rows)?;
        let mut zones = zones.query([low, high].map(|arrival| clamp_to_i64(arrival / ZONE_ARRIVALS)))?;

        let matcher = self.index_matcher(query, None);
        let mut cost = 0;
        while let Some(zone) = zones.next()? {
            let number = read_u64_column(zone, 0)?;
            let start = number * ZONE_ARRIVALS;
            let first = start.max(low);
            let last = (start + (ZONE_ARRIVALS - 1)).min(high);

            if matcher.may_match_digest(&decode_arrival_zone_digest(blob_column(zone, 1), number)) {
                let mut rows = rows.query([first, last].map(clamp_to_i64))?;
                while let Some(row) = rows.next()? {
                    let session = StoredSession::from_row(row)?;
                    cost += SESSION_COST + session.name.len() as u64 / NAME_BYTES_PER_COST;
                    let is_match =
                        matcher.may_match_digest(&session.digest) && self.session_may_match_query(&session, query);
                    if (is_match && !visit(&session)?) || cost >= budget {
                        return read_u64_column(row, StoredSession::LAST_ARRIVAL_COLUMN).map(Some);
                    }
                }
            }

            cost += 1;
            if cost >= budget {
                return Ok(Some(if is_descending { first } else { last }));
            }
        }
        Ok(None)
    }
}

pub(super) fn decode_arrival_zone_digest(blob: &[u8], zone: u64) -> EventDigest {
    EventDigest::unpack(blob, zone).unwrap_or_else(|| EventDigest::matching_every_query((0, u64::MAX)))
}
