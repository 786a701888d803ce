//! Lists the sessions that may have a wanted event, by their last arrival number.
//!
//! A search reads the sessions' rows zone by zone (`zones.rs`), and pauses when its budget is spent. A row does not
//! include the session's waiting entries, so the sessions in memory are examined separately.

use std::cmp::Reverse;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::read::IndexReader;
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

/// Session names with their ranks, the highest first.
pub(crate) type RankedNames = Vec<(u64, Arc<str>)>;

#[derive(Debug, Clone, Copy)]
enum Direction {
    OldestFirst,
    NewestFirst,
}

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
    /// Sorts `found`, and keeps the lowest ranks up to [`QUEUE_BYTES_MAX`]. The first rank dropped becomes the ceiling.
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
            let range = self.index.bounds.removed + 1..=before.saturating_sub(1);
            let flow =
                self.search_session_rows(range, Direction::NewestFirst, SEARCH_COST_MAX, query, &mut |session| {
                    if !self.index.has_waiting_entries(session) {
                        found.push(ranked(session));
                    }
                    Ok(if found.len() < count { Continue(()) } else { Break(()) })
                })?;
            reached = flow.break_value();
        }

        // A session below `reached` must wait for the next call, because unread rows may rank above it.
        let ranks = reached.unwrap_or(0)..before;
        let matcher = self.index_matcher(query, None);
        let mut others = self.selected_sessions_or_else_unindexed(selected.as_deref());
        others.retain(|session| ranks.contains(&session.last_arrival()) && matcher.may_match_digest(&session.digest));
        others.sort_unstable_by_key(|session| Reverse(session.last_arrival()));
        let wanted = others.into_iter().filter(|session| self.session_may_match_query(session, query));
        // One extra session shows whether the list continues.
        found.extend(wanted.take(count + 1).map(ranked));

        found.sort_unstable_by_key(|(rank, _)| Reverse(*rank));
        if found.len() > count {
            found.truncate(count);
            reached = found.last().map(|(rank, _)| *rank);
        }
        Ok((found, reached))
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

        let mut search = paused.unwrap_or(OldestSessionsSearch { reached: after, ceiling: u64::MAX, paused_at: last });
        if paused.is_none() {
            // Rows only move up, so the ascending search finds every session that does not rank above its row.
            let ranks_above_row = |session: &StoredSession| {
                let Some(first) = self.index.unindexed_entries(session).first() else { return false };
                query.last_wanted_arrival(&session.name).is_some_and(|until| first.arrival <= until)
            };
            let selected = self.sessions_named_by_query(query)?;
            let matcher = self.index_matcher(query, None);
            for session in self.selected_sessions_or_else_unindexed(selected.as_deref()) {
                let is_candidate = session.last_arrival() > after && matcher.may_match_digest(&session.digest);
                if is_candidate && (selected.is_some() || ranks_above_row(session)) {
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
        let range = search.reached + 1..=last;
        let flow = self.search_session_rows(range, Direction::OldestFirst, budget, query, &mut |session| {
            add(found, session)?;
            Ok(Continue(()))
        })?;
        search.sort_and_truncate_results(found);
        Ok(flow.break_value().map(|reached| OldestSessionsSearch { reached, paused_at: last, ..search }))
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

    /// Visits the matching rows whose last arrival number is in `range`. If `visit` or the budget ends the
    /// search, returns `Break` with the number that it has reached.
    fn search_session_rows(
        &self,
        range: RangeInclusive<u64>,
        direction: Direction,
        budget: u64,
        query: &dyn IndexQuery,
        visit: &mut dyn FnMut(&StoredSession) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<ControlFlow<u64>> {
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
        while let Some(zone_row) = zones.next()? {
            let zone = Zone::from_column(zone_row, 0)?;
            let first = zone.first_arrival().max(low);
            let last = zone.last_arrival().min(high);

            if matcher.may_match_digest(&zone.decode_digest(blob_column(zone_row, 1))) {
                let mut rows = rows.query([first, last].map(clamp_to_i64))?;
                while let Some(row) = rows.next()? {
                    let session = StoredSession::from_row(row)?;
                    cost += SESSION_COST + session.name.len() as u64 / NAME_BYTES_PER_COST;
                    let is_match =
                        matcher.may_match_digest(&session.digest) && self.session_may_match_query(&session, query);
                    if (is_match && visit(&session)?.is_break()) || cost >= budget {
                        return read_u64_column(row, StoredSession::LAST_ARRIVAL_COLUMN).map(Break);
                    }
                }
            }

            cost += 1;
            if cost >= budget {
                return Ok(Break(match direction {
                    Direction::OldestFirst => last,
                    Direction::NewestFirst => first,
                }));
            }
        }
        Ok(Continue(()))
    }
}
