//! The values that are written to and read from `history.db`.

use std::fmt;
use std::sync::Arc;

use rusqlite::Row;

use crate::store::StoreError;

/// The `epoch` and `seq` by which an event is sorted: its own, or the session's highest when it arrived.
pub(crate) type Placement = (i64, i64);
/// The placement of an event that arrived before its session had any position.
pub(crate) const NO_PLACEMENT: Placement = (-1, -1);

pub(crate) type HistoryResult<T> = Result<T, HistoryError>;

/// The reason why the database could not be read or written. It contains no text of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HistoryError(String);

impl HistoryError {
    pub(super) fn new(reason: &str) -> Self {
        Self(reason.to_owned())
    }
}

impl fmt::Display for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for HistoryError {}

impl From<rusqlite::Error> for HistoryError {
    fn from(error: rusqlite::Error) -> Self {
        Self(error.to_string())
    }
}

impl From<StoreError> for HistoryError {
    fn from(error: StoreError) -> Self {
        Self(error.to_string())
    }
}

/// The arrival numbers that describe the whole database. Each is 0 if there has been no such event.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ArrivalBounds {
    /// The highest number given out.
    pub(crate) last: u64,
    /// Retention has removed all events up to this number.
    pub(crate) removed: u64,
    /// No erased event had a higher number.
    pub(crate) erased: u64,
    /// The last event whose position was not above all earlier ones of its session.
    pub(crate) disordered: u64,
}

/// A relay process, whose cursors later processes resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessRow {
    pub(crate) id: u64,
    pub(crate) cores: u16,
    /// The keys of the hash that assigned sessions to cores.
    pub(crate) keys: (u64, u64),
    /// The last stored arrival number when the process began. The previous process's later events are lost.
    pub(crate) began_after: u64,
    /// Whether the process wrote a snapshot, whose events got new arrival numbers.
    pub(crate) is_imported: bool,
}

/// An event to store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IncomingEvent<'a> {
    pub(crate) session: &'a str,
    /// The hash of the event's agent, or 0. It is kept if the event begins its session.
    pub(crate) agent: u64,
    pub(crate) position: Option<Placement>,
    /// A hash of `source` and `id`.
    pub(crate) identity: i64,
    /// The event's `time` in milliseconds since 1970.
    pub(crate) time_ms: i64,
    pub(crate) json: &'a [u8],
}

/// An event's entry in its session's index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventPlace {
    pub(crate) placement: Placement,
    pub(crate) arrival: u64,
    /// Whether `placement` is the event's own position.
    pub(crate) is_sequenced: bool,
    pub(super) identity: i64,
    pub(crate) time_ms: i64,
}

impl EventPlace {
    /// The columns that [`EventPlace::of_row`] reads, in a segment or in `place`.
    pub(super) const COLUMNS: &str = "epoch, seq, arrival, is_sequenced, identity, time_ms";

    pub(super) fn of_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            placement: (row.get(0)?, row.get(1)?),
            arrival: unsigned(row, 2)?,
            is_sequenced: row.get(3)?,
            identity: row.get(4)?,
            time_ms: row.get(5)?,
        })
    }

    /// Returns the key by which a session's events are sorted.
    pub(crate) fn key(&self) -> (Placement, u64) {
        (self.placement, self.arrival)
    }
}

/// A summary of one session's stored events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredSession {
    /// The arrival number of the event that began the session.
    pub(crate) id: u64,
    pub(crate) name: Arc<str>,
    /// The hash of the agent that began the session, or 0.
    pub(crate) agent: u64,
    pub(crate) events: u64,
    /// The lowest and the highest arrival number of the events.
    pub(crate) first_arrival: u64,
    pub(crate) last_arrival: u64,
    /// No event has an earlier `time`.
    pub(crate) earliest_ms: i64,
    /// The lowest and the highest position ever stored, or [`NO_PLACEMENT`].
    pub(crate) lowest: Placement,
    pub(crate) highest: Placement,
    /// The highest placement that retention has removed, and whether that event had no position of its own.
    pub(crate) removed: Option<(Placement, bool)>,
    /// Whether the order of positions may differ from the order of arrival.
    pub(crate) is_disordered: bool,
}

impl StoredSession {
    /// The columns of `session`, in the order that [`StoredSession::of_row`] reads.
    pub(super) const COLUMNS: &str = "id, name, agent, events, first_arrival, last_arrival, earliest_ms, lowest_epoch, \
         lowest_seq, highest_epoch, highest_seq, removed_epoch, removed_seq, removed_unsequenced, is_disordered";

    pub(super) fn of_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        let removed = row.get::<_, Option<i64>>(11)?.zip(row.get(12)?).zip(row.get(13)?);
        Ok(Self {
            id: unsigned(row, 0)?,
            name: row.get(1)?,
            agent: unsigned(row, 2)?,
            events: unsigned(row, 3)?,
            first_arrival: unsigned(row, 4)?,
            last_arrival: unsigned(row, 5)?,
            earliest_ms: row.get(6)?,
            lowest: (row.get(7)?, row.get(8)?),
            highest: (row.get(9)?, row.get(10)?),
            removed,
            is_disordered: row.get(14)?,
        })
    }
}

/// Reads a number that was stored with `cast_signed`.
pub(super) fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}
