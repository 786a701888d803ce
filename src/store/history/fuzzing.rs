//! The `stored_history` fuzz target. Each line is an operation on a database in memory: a letter, then one byte for
//! each argument.
//!
//! | Line | Operation |
//! |---|---|
//! | `a SESSION POSITION TEXT…` | Appends an event |
//! | `e SESSION` | Erases a session |
//! | `b SESSION` | Begins an erasure |
//! | `x TIME` | Lets time pass, and only marks events as expired |
//! | `s` | Takes one step of removal |
//! | `w TIME` | Lets time pass, and applies retention |
//! | `i` | Updates the index |
//! | `r` | Restarts after a crash |
//! | `d TABLE ROW COLUMN BIT` | Flips a bit in a value, or deletes the row |

use std::ops::ControlFlow::Continue;
use std::time::Duration;

use rusqlite::types::Value;
use rusqlite::{Connection, params_from_iter};

use super::query::AllEventsQuery;
use super::{
    HistoryDatabase, HistoryResult, IncomingEvent, RetentionLimits, ScanOrder, ScannedEntry, ScannedEvent, StoredText,
};

const LIMITS: RetentionLimits = RetentionLimits { bytes: 1 << 30, age: Duration::from_millis(640) };
const SESSIONS: [&str; 3] = ["s0", "s1", "s2"];
const TABLES: [&str; 12] = [
    "state",
    "segment",
    "session",
    "block",
    "block_content",
    "chunk",
    "chunk_content",
    "name",
    "name_order",
    "zone",
    "label",
    "erasure",
];
const OPERATIONS_MAX: usize = 48;

/// A database, and a record of what was done to it.
struct FuzzedHistory {
    database: HistoryDatabase,
    /// Every appended text, with its session unless that was erased. An event's identity is its index here, and its
    /// arrival number is one more.
    appended: Vec<(Vec<u8>, Option<&'static str>)>,
    now_ms: u64,
    is_damaged: bool,
}

/// Checks that an intact database returns exactly the retained events, that damage to an event is reported, and that no
/// damage makes the database return a changed text, panic or hang.
pub fn fuzz_stored_history(input: &[u8]) {
    let database = HistoryDatabase::in_memory(LIMITS);
    let mut history = FuzzedHistory { database, appended: Vec::new(), now_ms: 0, is_damaged: false };
    let mut lines = input.split(|byte| *byte == b'\n').take(OPERATIONS_MAX);
    let result =
        lines.try_for_each(|line| history.apply_operation(line)).and_then(|()| history.check_reads_match_expected());
    assert!(result.is_ok() || history.is_damaged, "{result:?}");
}

impl FuzzedHistory {
    fn apply_operation(&mut self, line: &[u8]) -> HistoryResult<()> {
        let name = |session: u8| SESSIONS[usize::from(session) % SESSIONS.len()];
        match *line {
            // No event is empty, and erasure relies on that.
            [b'a', session, position, ref json @ ..] if !json.is_empty() => {
                let seq = if position == u8::MAX { i64::MAX } else { i64::from(position % 64) };
                let position = (position != b'-').then_some((i64::from(position / 64), seq));
                let session = name(session);
                let identity = self.appended.len() as i64;
                let event = IncomingEvent {
                    session,
                    agent: 1,
                    principal: session.len() as u64 % 3,
                    position,
                    identity,
                    time_ms: seq,
                    label: name(json[0]),
                    outline: 1,
                    is_question: false,
                    json,
                };

                self.appended.push((json.to_vec(), Some(session)));
                self.database.run_urgent_maintenance()?;
                self.database.in_write_transaction(|database| database.append(&event, self.now_ms))?;
            }
            [kind @ (b'e' | b'b'), session, ..] => {
                let erase = if kind == b'e' {
                    HistoryDatabase::erase_session_to_completion
                } else {
                    HistoryDatabase::begin_erasure_with_default_owner
                };
                erase(&mut self.database, name(session))?;
                self.appended.iter_mut().for_each(|(_, of)| *of = of.filter(|of| *of != name(session)));
            }
            [b'w', time, ..] => {
                self.now_ms += 4 * u64::from(time);
                self.database.enforce_limits(self.now_ms)?;
            }
            [b'x', time, ..] => {
                self.now_ms += 4 * u64::from(time);
                self.database.expire_by_age(self.now_ms)?;
            }
            [b's', ..] => _ = self.database.run_removal_step()?,
            [b'i', ..] => while self.database.run_idle_maintenance()? {},
            [b'r', ..] => self.database.load_state_from_file()?,
            [b'd', table, row, column, bit, ..] => {
                self.corrupt_cell_and_check([table, row, column, bit].map(usize::from))?
            }
            _ => {}
        }
        Ok(())
    }

    fn corrupt_cell_and_check(&mut self, [table, row, column, bit]: [usize; 4]) -> HistoryResult<()> {
        self.check_reads_match_expected()?;
        let segments = self.database.index.segments().tables().keys().map(|first| format!("event_{first}"));
        let tables: Vec<_> = segments.chain(TABLES.map(String::from)).collect();
        let table = &tables[table % tables.len()];
        let was_damaged = std::mem::replace(&mut self.is_damaged, true);
        damage_row(&self.database.connection, table, row, column, bit)?;
        self.database.index.clear_row_cache();
        // Two changes can cancel out in a short checksum.
        if table.starts_with("event_") && !was_damaged {
            let is_complete = self.scan_event_identities()? == self.expected_event_identities(|_| true);
            assert!(is_complete || self.database.take_found_damaged_event_flag(), "an event was lost without a report");
        }
        Ok(())
    }

    /// Returns the identities of the events that an intact database must have.
    fn expected_event_identities(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<i64> {
        let events = (0..).zip(&self.appended).skip(self.database.arrival_bounds().removed as usize);
        events.filter(|(_, (_, session))| session.is_some_and(&is_wanted)).map(|(identity, _)| identity).collect()
    }

    /// Returns the identity of an event that was read as intact, and checks its text.
    fn verify_event(&self, identity: i64, text: StoredText<'_>) -> Option<i64> {
        let StoredText::Intact(text, _) = text else { return None };
        assert_eq!(text, self.appended[identity as usize].0, "a changed text was read as intact");
        Some(identity)
    }

    fn scan_event_identities(&self) -> HistoryResult<Vec<i64>> {
        let mut found = Vec::new();
        _ = self.database.reader().scan_events_by_arrival(0, &AllEventsQuery, &mut |event| {
            if let ScannedEvent::Wanted(_, place, text) = event {
                found.extend(self.verify_event(place.identity, text));
            }
            Continue(())
        })?;
        Ok(found)
    }

    /// Reads all events in order of arrival, and then through each session's index.
    fn check_reads_match_expected(&mut self) -> HistoryResult<()> {
        self.database.reload_if_stale()?;
        assert!(
            self.scan_event_identities()? == self.expected_event_identities(|_| true) || self.is_damaged,
            "the scan returns the wrong events"
        );

        let (listed, _) =
            self.database.reader().latest_sessions(u64::MAX, SESSIONS.len(), &mut None, &AllEventsQuery)?;
        for name in SESSIONS {
            let mut found = Vec::new();
            let mut count = 0;
            if let Some(session) = self.database.reader().session(name)? {
                count = self.database.reader().count_matching_events(&session, &AllEventsQuery)?.unwrap_or(0);
                _ = self.database.reader().visit_session_events(
                    &session,
                    ScanOrder::After(None),
                    &AllEventsQuery,
                    &mut |item, text| {
                        if let ScannedEntry::Wanted(place) = item {
                            found.extend(self.verify_event(place.identity, text));
                        }
                        Continue(())
                    },
                )?;
            }

            if !self.is_damaged {
                found.sort_unstable();
                assert_eq!(found, self.expected_event_identities(|of| of == name));
                assert_eq!(count, found.len() as u64);
                assert_eq!(listed.iter().any(|(_, listed)| **listed == *name), count > 0);
            }
        }

        assert!(!self.database.take_found_damaged_event_flag() || self.is_damaged, "an intact database reports damage");
        Ok(())
    }
}

/// Rewrites a table with one bit of one value flipped. A `column` past the last one deletes the row.
fn damage_row(connection: &Connection, table: &str, row: usize, column: usize, bit: usize) -> rusqlite::Result<()> {
    let mut select = connection.prepare(&format!("SELECT * FROM {table}"))?;
    let columns = select.column_count();
    let rows = select.query_map([], |row| (0..columns).map(|column| row.get(column)).collect())?;
    let mut rows: Vec<Vec<Value>> = rows.collect::<rusqlite::Result<_>>()?;
    let Some(row) = row.checked_rem(rows.len()) else { return Ok(()) };
    match rows[row].get_mut(column % (columns + 1)) {
        Some(Value::Integer(number)) => *number ^= 1 << (bit % 64),
        Some(Value::Blob(bytes)) => match bytes.get_mut(bit / 8) {
            Some(byte) => *byte ^= 1 << (bit % 8),
            None => bytes.push(0),
        },
        Some(Value::Text(text)) => text.push('x'),
        Some(other) => *other = Value::Integer(1 << (bit % 64)),
        None => drop(rows.remove(row)),
    }
    connection.execute(&format!("DELETE FROM {table}"), [])?;
    let mut insert = connection.prepare(&format!("REPLACE INTO {table} VALUES ({})", vec!["?"; columns].join(",")))?;
    rows.iter().try_for_each(|row| insert.execute(params_from_iter(row)).map(drop))
}
