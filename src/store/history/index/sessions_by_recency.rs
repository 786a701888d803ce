//! Lists the sessions that may have a wanted event, by their last arrival number.
//!
//! A search reads the sessions' rows zone by zone (`zones.rs`), and pauses when its budget is spent. A row does not
//! include the session's waiting entries, so the sessions in memory are examined separately.
//!
//! If the query has names or prefixes, each call takes a step either of that search or of one by name
//! (`sessions_by_name.rs`).

use std::cmp::Reverse;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use super::read::IndexReader;
use super::sessions_by_name::NameSearch;
use super::zones::Zone;
use crate::store::history::blob_encoding::blob_column;
use crate::store::history::query::IndexQuery;
use crate::store::history::rows::{HistoryResult, StoredSession, clamp_to_i64, read_u64_column, select_sessions};

/// The work after which a search pauses, in skipped zones.
const SEARCH_COST_MAX: u64 = if cfg!(test) { 24 } else { 4096 };
/// The cost of examining a session. Each [`NAME_BYTES_PER_COST`] bytes of its name add one.
const SESSION_COST: u64 = 4;
const NAME_BYTES_PER_COST: u64 = 256;
/// A walk finds sessions ahead until they take this many bytes, counting [`QUEUED_BYTES`] and the name for each.
const QUEUE_BYTES_MAX: usize = if cfg!(test) { 160 } else { 32 << 10 };
const QUEUED_BYTES: usize = 48;
/// A list's search by name keeps the newest sessions until they take this many bytes.
const LISTED_BYTES_MAX: usize = 1 << 20;
/// To estimate whether some rows can fill a list, a search reads one in this many of them.
const SAMPLE_RATIO: usize = if cfg!(test) { 2 } else { 8 };

/// Session names with their ranks, the highest first.
pub(crate) type RankedNames = Vec<(u64, Arc<str>)>;

#[derive(Debug, Clone, Copy)]
enum Direction {
    OldestFirst,
    NewestFirst,
}

/// The result of one step through the sessions' rows.
struct RowSearchStep {
    /// The last arrival number that the step has reached, unless it has read its whole range.
    reached: Option<u64>,
    /// The rows that it has read although the query does not want their sessions.
    unwanted: usize,
}

/// The progress of a list's search by name.
#[derive(Debug)]
pub(crate) struct LatestSessionsSearch {
    by_name: NameSearch,
    found: RankedNames,
    /// Sessions below this rank are left to the next search.
    floor: Option<u64>,
}

/// The progress of a search for the sessions with the lowest ranks.
#[derive(Debug, Clone)]
pub(crate) struct OldestSessionsSearch {
    /// The rows have been examined up to this last arrival number.
    reached: u64,
    /// Sessions from this rank on are left to the next search.
    ceiling: u64,
    /// The database's last arrival number at the pause.
    paused_at: u64,
    by_name: Option<NameSearch>,
}

impl OldestSessionsSearch {
    pub(crate) fn heap_bytes(&self) -> usize {
        self.by_name.as_ref().map_or(0, NameSearch::heap_bytes)
    }

    /// Sorts `found`, and keeps the lowest ranks up to [`QUEUE_BYTES_MAX`]. The first rank dropped becomes the ceiling.
    fn sort_and_truncate_results(&mut self, found: &mut RankedNames) {
        found.retain(|(rank, _)| *rank < self.ceiling);
        found.sort_unstable_by_key(|(rank, _)| *rank);
        found.dedup_by_key(|(rank, _)| *rank);
        if let Some(excess) = first_beyond_bytes(found, QUEUE_BYTES_MAX) {
            self.ceiling = found[excess].0;
            found.truncate(excess);
        }
        found.reverse();
        found.shrink_to_fit();
    }
}

/// Returns the index of the first session that is preceded by at least `bytes_max` bytes.
fn first_beyond_bytes(sessions: &RankedNames, bytes_max: usize) -> Option<usize> {
    let mut bytes = 0;
    sessions.iter().position(|(_, name)| {
        let is_full = bytes >= bytes_max;
        bytes += QUEUED_BYTES + name.len();
        is_full
    })
}

/// Sorts `found`, and keeps the `count` highest ranks. Returns the lowest of them if it has dropped any.
fn keep_highest_ranks(found: &mut RankedNames, count: usize) -> Option<u64> {
    found.sort_unstable_by_key(|(rank, _)| Reverse(*rank));
    let has_excess = found.len() > count;
    found.truncate(count);
    found.last().filter(|_| has_excess).map(|(rank, _)| *rank)
}

fn rank_and_name(session: &StoredSession) -> (u64, Arc<str>) {
    (session.last_arrival(), Arc::clone(&session.name))
}

impl IndexReader<'_> {
    /// Lists up to `count` sessions whose last arrival number is below `before`. Also returns the number below which
    /// the list continues, unless it is complete. The next call must get that number and the same `search`.
    pub(crate) fn latest_sessions(
        &self,
        before: u64,
        count: usize,
        search: &mut Option<LatestSessionsSearch>,
        query: &dyn IndexQuery,
    ) -> HistoryResult<(RankedNames, Option<u64>)> {
        if search.is_none() {
            let by_name =
                self.begin_name_search(query, |rows| self.newest_rows_may_fill_list(before, rows, count, query))?;
            *search = by_name.map(|by_name| LatestSessionsSearch { by_name, found: Vec::new(), floor: None });
        }

        let Some(mut due) = search.take_if(|search| search.by_name.is_due()) else {
            let (found, RowSearchStep { reached, unwanted }) = self.latest_sessions_by_recency(before, count, query)?;
            // After a step that has found half of the list, one more is likely to complete it.
            if let Some(search) = search.as_mut().filter(|_| 2 * found.len() < count) {
                search.by_name.earn_step(unwanted);
            }
            return Ok((found, reached));
        };

        // The search by recency may have listed some of them since the last step.
        due.found.retain(|(rank, _)| *rank < before);
        let sessions = self.continue_name_search(&mut due.by_name, query)?;
        due.found.extend(self.latest_matching_among(sessions.iter(), due.floor.unwrap_or(0)..before, count, query));
        due.floor = keep_highest_ranks(&mut due.found, count).or(due.floor);
        if let Some(excess) = first_beyond_bytes(&due.found, LISTED_BYTES_MAX) {
            due.floor = keep_highest_ranks(&mut due.found, excess);
        }

        if due.by_name.is_finished() {
            return Ok((due.found, due.floor.map(|floor| floor.min(before))));
        }
        *search = Some(due);
        Ok((Vec::new(), Some(before)))
    }

    /// Estimates from the newest of them whether `rows` rows below `before` have `count` matching sessions.
    fn newest_rows_may_fill_list(
        &self,
        before: u64,
        rows: usize,
        count: usize,
        query: &dyn IndexQuery,
    ) -> rusqlite::Result<bool> {
        let range = self.index.bounds.removed + 1..=before.saturating_sub(1);
        let budget = SESSION_COST * (rows / SAMPLE_RATIO) as u64;
        let needed = count.div_ceil(SAMPLE_RATIO);
        let mut found = 0;
        self.search_session_rows(range, Direction::NewestFirst, budget, query, &mut |_| {
            found += 1;
            Ok(if found < needed { Continue(()) } else { Break(()) })
        })?;
        Ok(found >= needed)
    }

    fn latest_sessions_by_recency(
        &self,
        before: u64,
        count: usize,
        query: &dyn IndexQuery,
    ) -> rusqlite::Result<(RankedNames, RowSearchStep)> {
        let mut found = Vec::new();
        let range = self.index.bounds.removed + 1..=before.saturating_sub(1);
        let mut step =
            self.search_session_rows(range, Direction::NewestFirst, SEARCH_COST_MAX, query, &mut |session| {
                if !self.index.has_waiting_entries(session) {
                    found.push(rank_and_name(session));
                }
                Ok(if found.len() < count { Continue(()) } else { Break(()) })
            })?;

        // A session below `reached` must wait for the next call, because unread rows may rank above it.
        let ranks = step.reached.unwrap_or(0)..before;
        found.extend(self.latest_matching_among(self.sessions_with_waiting_entries(), ranks, count, query));
        step.reached = keep_highest_ranks(&mut found, count).or(step.reached);
        Ok((found, step))
    }

    /// Returns the `count` newest matching sessions within `ranks`, and one more to show whether the list continues.
    fn latest_matching_among<'s>(
        &self,
        sessions: impl Iterator<Item = &'s StoredSession>,
        ranks: Range<u64>,
        count: usize,
        query: &dyn IndexQuery,
    ) -> RankedNames {
        let matcher = self.index_matcher(query, None);
        let mut candidates =
            Vec::from_iter(sessions.filter(|session| {
                ranks.contains(&session.last_arrival()) && matcher.may_match_digest(&session.digest)
            }));
        candidates.sort_unstable_by_key(|session| Reverse(session.last_arrival()));

        let wanted = candidates.into_iter().filter(|session| self.session_may_match_query(session, query));
        wanted.take(count + 1).map(rank_and_name).collect()
    }

    /// Fills `found` with the next sessions above the rank `after`. A session's rank is its last wanted arrival number,
    /// which later events do not change. If this returns a search, `found` is incomplete: call it again with both.
    ///
    /// Rows are sorted by their last *indexed* event, which need not be the rank. For a read that wants events up to
    /// 100:
    ///
    /// | Indexed events | Waiting events | Row | Rank | Found |
    /// |---|---|---|---|---|
    /// | 40 | | 40 | 40 | at its rank |
    /// | 10 | 50 | 10 | 50 | in memory, because its row may be below `after` |
    /// | 30, 120 | | 120 | 30 | among the rows above 100 |
    ///
    /// Because of the last case, a search must reach the newest row even if `found` is already full.
    ///
    /// Invariant: a finished search has found every wanted session that ranks between `after` and the search's ceiling.
    pub(crate) fn oldest_sessions(
        &self,
        after: u64,
        paused: Option<OldestSessionsSearch>,
        found: &mut RankedNames,
        query: &dyn IndexQuery,
    ) -> HistoryResult<Option<OldestSessionsSearch>> {
        let after = after.max(self.index.bounds.removed);
        let last = self.index.bounds.last;
        let add = |found: &mut RankedNames, session: &StoredSession| -> rusqlite::Result<()> {
            let until = query.last_wanted_arrival(&session.name).unwrap_or(0);
            let rank = self.highest_session_arrival_up_to(session, until)?;
            if rank > after {
                found.push((rank, Arc::clone(&session.name)));
            }
            Ok(())
        };

        let matcher = self.index_matcher(query, None);
        let is_candidate =
            |session: &StoredSession| session.last_arrival() > after && matcher.may_match_digest(&session.digest);

        let is_first_step = paused.is_none();
        let mut search = match paused {
            Some(search) => search,
            None => {
                // A walk needs every wanted session.
                let by_name = self.begin_name_search(query, |_| Ok(false))?;
                OldestSessionsSearch { reached: after, ceiling: u64::MAX, paused_at: last, by_name }
            }
        };

        if let Some(by_name) = search.by_name.as_mut().filter(|by_name| by_name.is_due()) {
            for session in &self.continue_name_search(by_name, query)? {
                if is_candidate(session) && self.session_may_match_query(session, query) {
                    add(found, session)?;
                }
            }
            let is_finished = by_name.is_finished();
            search.sort_and_truncate_results(found);
            return Ok((!is_finished).then_some(search));
        }

        if is_first_step {
            // Rows only move up, so the ascending search finds every session that does not rank above its row.
            let ranks_above_row = |session: &StoredSession| {
                let Some(first) = self.index.unindexed_entries(session).first() else { return false };
                query.last_wanted_arrival(&session.name).is_some_and(|until| first.arrival <= until)
            };
            for session in self.sessions_with_waiting_entries() {
                if is_candidate(session) && ranks_above_row(session) {
                    add(found, session)?;
                }
            }
            search.sort_and_truncate_results(found);
        }

        if search.reached >= search.ceiling {
            // Only a session that has got events since the read began can rank below its row.
            search.reached = search.reached.max(last.min(*query.last_wanted_arrival_range().start()));
        }

        // The search must outrun the rows that publishers add.
        let budget = SEARCH_COST_MAX / 2 + SESSION_COST * last.saturating_sub(search.paused_at);
        let range = search.reached + 1..=last;
        let step = self.search_session_rows(range, Direction::OldestFirst, budget, query, &mut |session| {
            add(found, session)?;
            Ok(Continue(()))
        })?;
        search.sort_and_truncate_results(found);
        if let Some(by_name) = &mut search.by_name {
            by_name.earn_step(step.unwanted);
        }
        Ok(step.reached.map(|reached| OldestSessionsSearch { reached, paused_at: last, ..search }))
    }

    fn session_may_match_query(&self, session: &StoredSession, query: &dyn IndexQuery) -> bool {
        self.index_matcher(query, Some(&session.name)).may_match_digest(&session.digest)
    }

    /// Visits the matching rows whose last arrival number is in `range`, until `visit` or the budget ends the step.
    fn search_session_rows(
        &self,
        range: RangeInclusive<u64>,
        direction: Direction,
        budget: u64,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(&StoredSession) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<RowSearchStep> {
        let (low, high) = range.into_inner();
        let order = match direction {
            Direction::OldestFirst => "ASC",
            Direction::NewestFirst => "DESC",
        };
        let zones = format!("SELECT number, digest FROM zone WHERE number BETWEEN ?1 AND ?2 ORDER BY number {order}");
        let rows = format!("{} {order}", select_sessions!("last_arrival BETWEEN ?1 AND ?2 ORDER BY last_arrival"));
        let mut zones = self.connection.prepare_cached(&zones)?;
        let mut rows = self.connection.prepare_cached(&rows)?;
        let mut zones = zones.query([low, high].map(|arrival| Zone::containing(arrival).to_stored()))?;

        let matcher = self.index_matcher(query, None);
        let mut cost = 0;
        let mut unwanted = 0;
        while let Some(zone_row) = zones.next()? {
            let zone = Zone::from_column(zone_row, 0)?;
            let first = zone.first_arrival().max(low);
            let last = zone.last_arrival().min(high);

            if matcher.may_match_digest(&zone.decode_digest(blob_column(zone_row, 1))) {
                let mut rows = rows.query([first, last].map(clamp_to_i64))?;
                while let Some(row) = rows.next()? {
                    let session = StoredSession::from_row(row)?;
                    cost += SESSION_COST + session.name.len() as u64 / NAME_BYTES_PER_COST;
                    let is_wanted = query.last_wanted_arrival(&session.name).is_some();
                    unwanted += usize::from(!is_wanted);
                    let is_match = is_wanted
                        && matcher.may_match_digest(&session.digest)
                        && self.session_may_match_query(&session, query);
                    if (is_match && visit(&session)?.is_break()) || cost >= budget {
                        let reached = read_u64_column(row, StoredSession::LAST_ARRIVAL_COLUMN)?;
                        return Ok(RowSearchStep { reached: Some(reached), unwanted });
                    }
                }
            }

            cost += 1;
            if cost >= budget {
                let reached = match direction {
                    Direction::OldestFirst => last,
                    Direction::NewestFirst => first,
                };
                return Ok(RowSearchStep { reached: Some(reached), unwanted });
            }
        }
        Ok(RowSearchStep { reached: None, unwanted })
    }
}
