//! Reads and writes the rows of sessions. Names have their own tables (`session_names.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;

use rusqlite::{Connection, OptionalExtension, Params, params};

use super::EventIndex;
use super::read::IndexReader;
use crate::limits::SessionKind;
use crate::store::history::query::{IndexQuery, NamePattern};
use crate::store::history::rows::{
    HistoryResult, IncomingEvent, SessionRowId, StoredSession, read_u64_column, select_sessions,
};

/// If a query's patterns cover more sessions than this, or more bytes of names, the sessions are searched for instead.
pub(super) const SELECTED_MAX: usize = if cfg!(test) { 3 } else { 256 };
const SELECTED_BYTES_MAX: usize = 1 << 20;

const SELECT_NAMES_FROM: &str = "SELECT name FROM name_order WHERE name >= ?1 ORDER BY name";

impl IndexReader<'_> {
    /// Returns the summary of a session, even if all of its events have expired.
    pub(crate) fn session(&self, name: &str) -> HistoryResult<Option<StoredSession>> {
        Ok(self
            .session_including_expired(name)?
            .map(|session| self.session_without_expired_events(session))
            .transpose()?)
    }

    /// Returns a summary that may still include expired events.
    pub(super) fn session_including_expired(&self, name: &str) -> rusqlite::Result<Option<StoredSession>> {
        match self.index.unindexed.get(name) {
            Some(open) => Ok(Some(open.session().clone())),
            None => session_row(self.connection, name),
        }
    }

    pub(super) fn sessions_with_waiting_entries(&self) -> impl Iterator<Item = &StoredSession> {
        self.index.unindexed.values().map(|open| open.session())
    }

    /// Visits the stored names in ascending order from `start`, until `visit` returns false. Tombstones are included.
    pub(crate) fn visit_names_from(&self, start: &str, mut visit: impl FnMut(&str) -> bool) -> HistoryResult<()> {
        let mut select = self.connection.prepare_cached(SELECT_NAMES_FROM)?;
        let mut names = select.query_map([start], |row| row.get::<_, String>(0))?;
        while names.next().transpose()?.is_some_and(|name| visit(&name)) {}
        Ok(())
    }

    /// Returns the first stored name from `start` on, and whether its session has an event that has not expired.
    pub(crate) fn first_name_from(&self, start: &str) -> HistoryResult<Option<(Arc<str>, bool)>> {
        let mut select = self.connection.prepare_cached(SELECT_NAMES_FROM)?;
        let Some(name) = select.query_row([start], |row| row.get::<_, Arc<str>>(0)).optional()? else {
            return Ok(None);
        };
        let session = self.session_including_expired(&name)?;
        Ok(Some((name, session.is_some_and(|session| session.digest.last_arrival() > self.index.bounds.removed))))
    }

    /// Returns the wanted sessions, if the query names only a few. Their summaries may include expired events.
    pub(super) fn sessions_named_by_query(
        &self,
        query: &dyn IndexQuery,
    ) -> rusqlite::Result<Option<Vec<StoredSession>>> {
        self.sessions_named_by_query_up_to(SELECTED_MAX, query)
    }

    /// Returns the wanted sessions, unless the query's patterns cover more than `count_max`.
    pub(super) fn sessions_named_by_query_up_to(
        &self,
        count_max: usize,
        query: &dyn IndexQuery,
    ) -> rusqlite::Result<Option<Vec<StoredSession>>> {
        let Some(patterns) = query.session_patterns(count_max) else { return Ok(None) };

        let mut names = BTreeSet::new();
        let mut bytes = 0;
        let mut select = self.connection.prepare_cached(SELECT_NAMES_FROM)?;
        for pattern in patterns {
            match pattern {
                NamePattern::Exact(name) => _ = names.insert(name.to_owned()),
                NamePattern::Prefix(prefix) => {
                    let mut rows = select.query_map([prefix], |row| row.get::<_, String>(0))?;
                    while let Some(name) = rows.next().transpose()?.filter(|name| name.starts_with(prefix)) {
                        bytes += name.len();
                        names.insert(name);
                        if names.len() > count_max || bytes > SELECTED_BYTES_MAX {
                            return Ok(None);
                        }
                    }
                }
            }
        }

        let wanted = names.iter().filter(|name| query.last_wanted_arrival(name).is_some());
        wanted.filter_map(|name| self.session_including_expired(name).transpose()).collect::<Result<_, _>>().map(Some)
    }

    /// Returns true only if each wanted session's events arrived in the order of their positions.
    pub(crate) fn did_events_arrive_in_position_order(&self, query: &dyn IndexQuery) -> HistoryResult<bool> {
        let are_in_order = |sessions: Vec<StoredSession>| sessions.iter().all(|session| !session.is_disordered);
        Ok(self.index.bounds.disordered <= self.index.bounds.removed
            || self.sessions_named_by_query(query)?.is_some_and(are_in_order))
    }
}

impl EventIndex {
    /// Returns the number of sessions with events. It follows expiry, and a session that begins again, after a delay.
    pub(crate) fn session_count(&self) -> u64 {
        self.kept.committed_sessions
    }

    pub(crate) fn load_session_count(&mut self, connection: &Connection) {
        let select = "SELECT (SELECT count(*) FROM session) - count(*) FROM session \
                      WHERE last_arrival = 0 AND removed_arrival > 0";
        // A damaged index must not keep the relay from starting. The reads that need it report the damage.
        self.session_count = connection.query_row(select, [], |row| read_u64_column(row, 0)).unwrap_or(0);
        self.kept.committed_sessions = self.session_count;
    }

    /// Removes a session's row from the totals.
    fn subtract_session_from_totals(&mut self, session: &StoredSession) {
        self.tombstone_bytes = self.tombstone_bytes.saturating_sub(session.counted_bytes);
        self.session_count = self.session_count.saturating_sub((session.counted_bytes == 0).into());
    }

    /// Stores the row and the name of the session that `event` begins.
    pub(super) fn begin_session(
        &mut self,
        connection: &Connection,
        event: &IncomingEvent<'_>,
        arrival: u64,
    ) -> rusqlite::Result<StoredSession> {
        let mut session = StoredSession::new(SessionRowId::beginning_at(arrival), event.session.into(), event.agent);
        session.principal = SessionKind::from_name(event.session).group_key(event.principal);
        self.create_session(connection, &mut session)?;
        self.kept.new_sessions += 1;
        Ok(session)
    }

    pub(super) fn create_session(
        &mut self,
        connection: &Connection,
        session: &mut StoredSession,
    ) -> rusqlite::Result<()> {
        self.names.insert_session_name(connection, session.id, &session.name)?;
        self.session_count += 1;
        self.save_session(connection, session)
    }

    pub(super) fn save_session(
        &mut self,
        connection: &Connection,
        session: &mut StoredSession,
    ) -> rusqlite::Result<()> {
        let StoredSession { id, agent, lowest, highest, removed, removed_arrival, is_disordered, .. } = *session;
        let digest = session.digest.pack(id.began_at());
        let numbers = [agent, session.digest.first_arrival(), session.digest.last_arrival(), removed_arrival];
        let [agent, first, last, lost] = numbers.map(u64::cast_signed);
        let (removed, unsequenced) = removed.unzip();
        let (epoch, seq) = removed.unzip();
        let (low_epoch, low_seq) = lowest;
        let (high_epoch, high_seq) = highest;

        let values = params![
            id,
            agent,
            first,
            last,
            lost,
            low_epoch,
            low_seq,
            high_epoch,
            high_seq,
            epoch,
            seq,
            unsequenced,
            is_disordered,
            digest,
            session.principal.cast_signed()
        ];
        let replace = "REPLACE INTO session VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15)";
        connection.prepare_cached(replace)?.execute(values)?;

        self.subtract_session_from_totals(session);
        session.counted_bytes = session.tombstone_bytes();
        self.session_count += u64::from(session.counted_bytes == 0);
        self.tombstone_bytes = self.tombstone_bytes.saturating_add(session.counted_bytes);
        Ok(())
    }

    /// Deletes the row and the name of a session that has no waiting entries.
    pub(crate) fn delete_session(&mut self, connection: &Connection, session: &StoredSession) -> rusqlite::Result<()> {
        connection.prepare_cached("DELETE FROM session WHERE id = ?1")?.execute([session.id])?;
        self.names.delete_session_name(connection, session.id, &session.name)?;
        self.names.remove_from_cache(session.id);
        self.subtract_session_from_totals(session);
        self.bounds.forgotten = self.bounds.forgotten.max(session.last_arrival());
        self.kept.has_unsaved_bounds = true;
        Ok(())
    }
}

/// Returns a session's row, which does not include its waiting entries.
pub(crate) fn session_row(connection: &Connection, name: &str) -> rusqlite::Result<Option<StoredSession>> {
    let select = select_sessions!("id = (SELECT id FROM name_order WHERE name = ?1) AND name = ?1");
    query_first_session(connection, select, [name])
}

pub(crate) fn query_first_session(
    connection: &Connection,
    select: &str,
    values: impl Params,
) -> rusqlite::Result<Option<StoredSession>> {
    connection.prepare_cached(select)?.query_row(values, StoredSession::from_row).optional()
}

/// Saves what new events change in the row of a session that already had events. This leaves two indexes alone.
pub(super) fn update_session_row_after_append(
    connection: &Connection,
    session: &StoredSession,
) -> rusqlite::Result<()> {
    let update = "UPDATE session SET last_arrival = ?2, lowest_epoch = ?3, lowest_seq = ?4, highest_epoch = ?5, \
                  highest_seq = ?6, is_disordered = ?7, digest = ?8 WHERE id = ?1";
    let StoredSession { id, lowest, highest, is_disordered, .. } = *session;
    let last = session.digest.last_arrival().cast_signed();
    let digest = session.digest.pack(id.began_at());
    let values = params![id, last, lowest.0, lowest.1, highest.0, highest.1, is_disordered, digest];
    connection.prepare_cached(update)?.execute(values).map(drop)
}
