//! Finds the sessions of a query's names and prefixes in the order of their names, in steps.
//!
//! A search by recency (`sessions_by_recency.rs`) is fast if most sessions are wanted, and a search by name if few are.
//! If counting shows that the wanted sessions are few, only the search by name runs, unless a list needs only the newest
//! of them and finds those sooner by recency. Otherwise the search by recency runs first, and each unwanted session that
//! it reads earns the search by name as much work. The first to finish supplies the result. A prefix therefore costs
//! about as much as its own sessions, and never much more than a search by recency alone.

use std::collections::HashSet;
use std::sync::Arc;

use super::read::IndexReader;
use super::sessions::SELECTED_MAX;
use crate::base::memory_footprint;
use crate::store::history::query::{IndexQuery, NamePattern, PATTERNS_MAX};
use crate::store::history::rows::{SessionRowId, StoredSession};

/// The most sessions that one step reads.
const STEP_SESSIONS: usize = if cfg!(test) { 6 } else { 2048 };
/// Each this many bytes of a name count as another session.
const NAME_BYTES_PER_SESSION: usize = 256;
/// Reading a session by recency takes as long as reading this many by name.
const SESSIONS_PER_RECENCY_ROW: usize = 2;
/// The wanted sessions are few if they are at most one in this many.
const FEW_SESSIONS_RATIO: usize = 8;
/// A search by recency examines every session that has waiting entries. This many take as long as reading one by name.
const WAITING_SESSIONS_PER_NAME: usize = 4;

/// The names that begin with `?1`. No UTF-8 text has the byte FF.
macro_rules! names_with_prefix {
    () => {
        "name_order WHERE name >= ?1 AND name < ?1 || CAST(X'FF' AS TEXT)"
    };
}

/// The progress of a search by name.
#[derive(Debug, Clone)]
pub(super) struct NameSearch {
    /// The lowest name that has not been read, or `None` once the search is finished.
    next: Option<Arc<str>>,
    /// The sessions that the next step may read, or `None` if no search by recency runs beside this one.
    earned: Option<usize>,
}

impl NameSearch {
    /// Returns whether the next step belongs to this search, and not to the search by recency.
    pub(super) fn is_due(&self) -> bool {
        self.earned != Some(0)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.next.is_none()
    }

    /// Records that a step of the search by recency has read `unwanted` sessions in vain.
    pub(super) fn earn_step(&mut self, unwanted: usize) {
        self.earned = Some(SESSIONS_PER_RECENCY_ROW * unwanted);
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.next.as_ref().map_or(0, |name| memory_footprint::arc_str_bytes(name.len()))
    }
}

impl IndexReader<'_> {
    /// Begins a search, unless the query has no patterns. `is_recency_faster` decides whether a search by recency would
    /// finish within a given number of rows.
    pub(super) fn begin_name_search(
        &self,
        query: &dyn IndexQuery,
        is_recency_faster: impl FnOnce(usize) -> rusqlite::Result<bool>,
    ) -> rusqlite::Result<Option<NameSearch>> {
        let Some(patterns) = query.session_patterns(PATTERNS_MAX) else { return Ok(None) };

        let stored = usize::try_from(self.index.session_count).unwrap_or(usize::MAX);
        let few = (stored / FEW_SESSIONS_RATIO).clamp(SELECTED_MAX, STEP_SESSIONS);
        let cheaper_than_waiting = self.index.unindexed.len() / WAITING_SESSIONS_PER_NAME;
        let runs_alone = match self.count_covered_sessions(few.max(cheaper_than_waiting), &patterns)? {
            Some(covered) => covered <= SELECTED_MAX.max(cheaper_than_waiting) || !is_recency_faster(covered)?,
            None => false,
        };
        Ok(Some(NameSearch { next: Some("".into()), earned: (!runs_alone).then_some(0) }))
    }

    /// Takes one step, and returns the sessions that it has read. Their summaries may include expired events.
    pub(super) fn continue_name_search(
        &self,
        search: &mut NameSearch,
        query: &dyn IndexQuery,
    ) -> rusqlite::Result<Vec<StoredSession>> {
        let mut sessions = Vec::new();
        let Some(start) = search.next.clone() else { return Ok(sessions) };
        let budget = search.earned.as_mut().map_or(STEP_SESSIONS, std::mem::take).min(STEP_SESSIONS);
        let select = "SELECT session.*, name FROM name_order CROSS JOIN session USING (id) \
                      WHERE name >= ?2 AND name < ?1 || CAST(X'FF' AS TEXT) ORDER BY name";
        let mut cost = 0;

        for pattern in query.session_patterns(PATTERNS_MAX).unwrap_or_default() {
            match pattern {
                NamePattern::Exact(name) if name < &*start => {}
                NamePattern::Exact(name) if cost >= budget => {
                    search.next = Some(name.into());
                    return Ok(sessions);
                }
                NamePattern::Exact(name) => {
                    cost += session_cost(name);
                    sessions.extend(self.session_including_expired(name)?);
                }
                NamePattern::Prefix(prefix) if prefix < &*start && !start.starts_with(prefix) => {}
                NamePattern::Prefix(prefix) => {
                    let mut select = self.connection.prepare_cached(select)?;
                    for row in select.query_map([prefix, prefix.max(&start)], StoredSession::from_row)? {
                        let row = row?;
                        if cost >= budget {
                            search.next = Some(row.name);
                            return Ok(sessions);
                        }
                        cost += session_cost(&row.name);
                        sessions.push(self.index.unindexed.get(&row.name).map_or(row, |open| open.session().clone()));
                    }
                }
            }
        }

        search.next = None;
        Ok(sessions)
    }

    /// Returns the ids of the sessions that the query's patterns cover, if one step can read them.
    pub(super) fn ids_of_named_sessions(
        &self,
        query: &dyn IndexQuery,
    ) -> rusqlite::Result<Option<HashSet<SessionRowId>>> {
        // An id is read without its session's row, which takes most of the time.
        let count_max = 4 * STEP_SESSIONS;
        let Some(patterns) = query.session_patterns(PATTERNS_MAX) else { return Ok(None) };
        if self.count_covered_sessions(count_max, &patterns)?.is_none() {
            return Ok(None);
        }

        let mut ids = HashSet::new();
        for pattern in patterns {
            let mut select = self.connection.prepare_cached(match pattern {
                NamePattern::Exact(_) => "SELECT id FROM name_order WHERE name = ?1",
                NamePattern::Prefix(_) => concat!("SELECT id FROM ", names_with_prefix!()),
            })?;
            for id in select.query_map([pattern.text()], |row| row.get(0))? {
                ids.insert(id?);
            }
        }
        Ok(Some(ids))
    }

    /// Counts the sessions that the patterns cover, unless they exceed `count_max`. A pattern counts as at least one.
    fn count_covered_sessions(
        &self,
        count_max: usize,
        patterns: &[NamePattern<'_>],
    ) -> rusqlite::Result<Option<usize>> {
        let count = concat!("SELECT count(*) FROM (SELECT 1 FROM ", names_with_prefix!(), " LIMIT ?2)");
        let count_max = u32::try_from(count_max).unwrap_or(u32::MAX);
        let mut remaining = count_max;

        for pattern in patterns {
            let sessions: u32 = match pattern {
                NamePattern::Exact(_) => 1,
                NamePattern::Prefix(prefix) => {
                    let values = (prefix, remaining.saturating_add(1));
                    self.connection.prepare_cached(count)?.query_row(values, |row| row.get(0))?
                }
            };
            let Some(rest) = remaining.checked_sub(sessions.max(1)) else { return Ok(None) };
            remaining = rest;
        }
        Ok(Some((count_max - remaining) as usize))
    }
}

fn session_cost(name: &str) -> usize {
    1 + name.len() / NAME_BYTES_PER_SESSION
}
