//! Erases a session, so that neither its events nor its name remain in the database or its write-ahead log.
//!
//! `secure_delete` alone is not enough: when SQLite moves rows between pages, it leaves copies in their unused space.
//! Rows of a segment never move, because they are only appended, and overwritten with zeros of the same length. The
//! rows of `session` do move, so that table is rebuilt.

use rusqlite::params;

use super::HistoryDatabase;
use super::checksum::ERASED_SUM;
use super::read::PlaceOrder;
use super::rows::{HistoryResult, StoredSession};

/// The events that one commit overwrites, which limits the growth of the write-ahead log.
const STEP_EVENTS: u32 = if cfg!(test) { 3 } else { 512 };
/// A commit also ends once it has overwritten this many bytes of events.
const STEP_EVENT_BYTES: i64 = 2 << 20;
/// The columns of an erased event. The parameter is [`ERASED_SUM`].
const ZEROED: &str = "json = zeroblob(length(json)), text_sum = ?2";
/// How many failed erasures are remembered.
const HALF_ERASED_MAX: usize = 16;

impl HistoryDatabase {
    /// Erases a session. Returns whether it had stored events. After an error, part of it may be left.
    pub(crate) fn erase(&mut self, name: &str) -> HistoryResult<bool> {
        let session = self.read(|database| database.session(name))?;
        let is_repeated = self.half_erased.extract_if(.., |other| **other == *name).count() > 0;
        if session.is_none() && !self.has_remains {
            return Ok(is_repeated);
        }
        self.has_remains = true;
        let had_events = is_repeated || session.as_ref().is_some_and(|session| session.events > 0);
        let result = self.erase_stored(name, session.as_ref());
        if result.is_ok() {
            self.has_remains = false;
        } else if had_events {
            self.half_erased.insert(0, name.into());
            self.half_erased.truncate(HALF_ERASED_MAX);
        }
        result.map(|()| had_events)
    }

    fn erase_stored(&mut self, name: &str, session: Option<&StoredSession>) -> HistoryResult<()> {
        match session {
            Some(session) => self.overwrite_events(session)?,
            // While a backup is reading, a repeated request fails here, before it costs anything.
            None => self.empty_log()?,
        }
        self.free_log();
        self.write(|database| {
            if let Some(session) = session {
                database.index_session(name)?;
                database.connection.execute("DELETE FROM place WHERE session = ?1", [session.id.cast_signed()])?;
                database.connection.execute("DELETE FROM session WHERE id = ?1", [session.id.cast_signed()])?;
            }
            database.names.get_mut().clear();
            // The name of a session that retention has removed may be left too.
            Ok(database.connection.execute_batch(
                "CREATE TABLE remaining AS SELECT * FROM session;
                 DELETE FROM session;
                 INSERT INTO session SELECT * FROM remaining;
                 DROP TABLE remaining;",
            )?)
        })?;
        self.empty_log()
    }

    fn overwrite_events(&mut self, session: &StoredSession) -> HistoryResult<()> {
        let (mut done, mut overwritten) = (None, 0);
        loop {
            self.free_log();
            done = self.write(|database| {
                database.record_loss(session.last_arrival);
                let places = database.places(session, PlaceOrder::After(done), STEP_EVENTS)?;
                let mut bytes = 0;
                for place in &places {
                    let Some((first, _)) = database.segments.range(..=place.arrival).next_back() else { continue };
                    // A damaged index must not erase another event, and one damaged column must not save this one.
                    let condition = "arrival = ?1 AND (session = ?3 OR identity = ?4)";
                    let update = format!("UPDATE event_{first} SET {ZEROED} WHERE {condition}");
                    let values =
                        params![place.arrival.cast_signed(), ERASED_SUM, session.id.cast_signed(), place.identity];
                    overwritten += database.connection.prepare_cached(&update)?.execute(values)? as u64;
                    let select = format!("SELECT coalesce(sum(length(json)), 0) FROM event_{first} WHERE arrival = ?1");
                    let mut select = database.connection.prepare_cached(&select)?;
                    bytes += select.query_row([place.arrival.cast_signed()], |row| row.get::<_, i64>(0))?;
                    if bytes >= STEP_EVENT_BYTES {
                        return Ok(Some(place.key()));
                    }
                }
                Ok(places.last().map(|place| place.key()))
            })?;
            if done.is_none() {
                return if overwritten == session.events { Ok(()) } else { self.overwrite_unlisted(session) };
            }
        }
    }

    /// Searches every segment for the events of a session whose index is damaged.
    fn overwrite_unlisted(&mut self, session: &StoredSession) -> HistoryResult<()> {
        for first in self.segments.keys().copied().collect::<Vec<_>>() {
            self.free_log();
            let update = format!("UPDATE event_{first} SET {ZEROED} WHERE session = ?1");
            let values = params![session.id.cast_signed(), ERASED_SUM];
            self.write(|database| Ok(database.connection.execute(&update, values)?))?;
        }
        Ok(())
    }
}
