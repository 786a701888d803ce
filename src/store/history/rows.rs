//! The values that are written to and read from `history.db`.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Add;
use std::sync::Arc;

use rusqlite::Row;
use rusqlite::types::{Assign, FromSql, FromSqlResult, ToSql, ValueRef};

use super::blob_encoding::blob_column;
use super::event_digest::EventDigest;
use super::labels::{LabelId, UNLABELLED};
use crate::store::StoreError;

/// The `epoch` and `seq` by which an event is sorted: its own, or the session's highest when it arrived.
pub(crate) type SortPosition = (i64, i64);
/// The placement of an event that arrived before its session had any position.
pub(crate) const NO_PLACEMENT: SortPosition = (-1, -1);

/// The placement and arrival number by which a session's events are sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IndexKey {
    pub(crate) placement: SortPosition,
    pub(crate) arrival: u64,
}

/// The id by which other tables refer to a session's row. A name that is used again after its row was deleted gets a
/// new id.
///
/// Its value is the arrival number of the event that began the session. As a plain number, it would therefore pass for
/// the arrival number of a real event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct SessionRowId(u64);

impl SessionRowId {
    /// An id that no session has, because arrival numbers begin at 1.
    pub(super) const UNKNOWN: Self = Self(0);

    pub(super) fn beginning_at(arrival: u64) -> Self {
        Self(arrival)
    }

    /// Returns the arrival number of the event that began the session.
    pub(crate) fn began_at(self) -> u64 {
        self.0
    }

    pub(super) fn from_stored(number: i64) -> Self {
        Self(number.cast_unsigned())
    }

    pub(super) fn to_stored(self) -> i64 {
        self.0.cast_signed()
    }
}

impl ToSql for SessionRowId {
    fn to_sql(&self, parameter: Assign<'_>) -> rusqlite::Result<()> {
        self.to_stored().to_sql(parameter)
    }
}

impl FromSql for SessionRowId {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        i64::column_result(value).map(Self::from_stored)
    }
}

/// The part of a session to read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ScanOrder {
    /// The events above this key, or all, in ascending order.
    After(Option<IndexKey>),
    /// The events below this key, or all, in descending order.
    Before(Option<IndexKey>),
}

impl ScanOrder {
    pub(super) fn compare(self, one: IndexKey, other: IndexKey) -> Ordering {
        match self {
            Self::After(_) => one.cmp(&other),
            Self::Before(_) => other.cmp(&one),
        }
    }

    pub(super) fn is_key_past_start(self, key: IndexKey) -> bool {
        let (Self::After(start) | Self::Before(start)) = self;
        start.is_none_or(|start| self.compare(start, key).is_lt())
    }
}

/// Why events were removed. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemovalCause {
    Age = 0,
    Size = 1,
    Erasure = 2,
}

/// A number of events, and the bytes of their JSON text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RemovedAmount {
    pub(crate) events: u64,
    pub(crate) bytes: u64,
}

impl Add for RemovedAmount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { events: self.events + other.events, bytes: self.bytes + other.bytes }
    }
}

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
    /// No session that was erased, or whose tombstone was dropped, had a higher number.
    pub(crate) forgotten: u64,
    /// Any session may have lost events up to this number. The column is named `erased_until`.
    pub(crate) unattributed: u64,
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
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IncomingEvent<'a> {
    pub(crate) session: &'a str,
    /// The hash of the event's agent, or 0. It is kept if the event begins its session.
    pub(crate) agent: u64,
    /// The key of the scoped principal that published the event, or 0. It is kept if the event begins its session.
    pub(crate) principal: u64,
    pub(crate) position: Option<SortPosition>,
    /// A hash of `source` and `id`.
    pub(crate) identity: i64,
    /// The event's `time` in milliseconds since 1970.
    pub(crate) time_ms: i64,
    /// The attributes by which queries can select the event (`labels.rs`). Empty if they are unknown.
    pub(crate) label: &'a str,
    /// A value that reads return with the text.
    pub(crate) outline: u32,
    pub(crate) json: &'a [u8],
    /// Whether the event asks a question (`questions.rs`).
    pub(crate) is_question: bool,
}

/// An event's entry in its session's index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    pub(crate) placement: SortPosition,
    pub(crate) arrival: u64,
    /// Whether `placement` is the event's own position.
    pub(crate) is_sequenced: bool,
    pub(super) identity: i64,
    pub(super) time_ms: i64,
    pub(super) label: LabelId,
}

impl IndexEntry {
    /// The columns that [`IndexEntry::from_row`] reads.
    pub(super) const COLUMNS: &str = "epoch, seq, arrival, is_sequenced, identity, time_ms";

    pub(super) fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            placement: (row.get(0)?, row.get(1)?),
            arrival: read_u64_column(row, 2)?,
            is_sequenced: row.get(3)?,
            identity: row.get(4)?,
            time_ms: row.get(5)?,
            label: UNLABELLED,
        })
    }

    /// Returns the key by which a session's events are sorted.
    pub(crate) fn key(&self) -> IndexKey {
        IndexKey { placement: self.placement, arrival: self.arrival }
    }
}

/// A summary of one session's stored events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredSession {
    pub(crate) id: SessionRowId,
    pub(crate) name: Arc<str>,
    /// The hash of the agent that began the session, or 0.
    pub(crate) agent: u64,
    /// The key of the scoped principal that began the session, or 0. A live session has the key of that principal's
    /// live group instead (`limits/live_sessions.rs`).
    pub(super) principal: u64,
    pub(super) digest: EventDigest,
    /// The lowest and the highest position ever stored, or [`NO_PLACEMENT`].
    pub(crate) lowest: SortPosition,
    pub(crate) highest: SortPosition,
    /// The highest placement that retention has removed, and whether that event had no position of its own.
    pub(crate) removed: Option<(SortPosition, bool)>,
    /// The highest arrival number that retention has removed, or 0.
    pub(crate) removed_arrival: u64,
    /// What the stored row contributes to the size of all tombstones.
    pub(super) counted_bytes: u64,
    /// Whether the order of positions may differ from the order of arrival.
    pub(crate) is_disordered: bool,
}

/// Makes a statement whose rows [`StoredSession::from_row`] reads.
macro_rules! select_sessions {
    ($condition:literal) => {
        concat!("SELECT session.*, name FROM session JOIN name USING (id) WHERE ", $condition)
    };
}
pub(super) use select_sessions;

impl StoredSession {
    pub(super) const LAST_ARRIVAL_COLUMN: usize = 3;
    /// The bytes of a tombstone on disk, in addition to two copies of its name.
    const TOMBSTONE_BYTES: u64 = 128;

    pub(super) fn new(id: SessionRowId, name: Arc<str>, agent: u64) -> Self {
        Self {
            id,
            name,
            agent,
            principal: 0,
            digest: EventDigest::EMPTY,
            lowest: NO_PLACEMENT,
            highest: NO_PLACEMENT,
            removed: None,
            removed_arrival: 0,
            counted_bytes: 0,
            is_disordered: false,
        }
    }

    pub(super) fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        let id: SessionRowId = row.get(0)?;
        let arrivals = (read_u64_column(row, 2)?, read_u64_column(row, Self::LAST_ARRIVAL_COLUMN)?);
        let session = Self {
            removed_arrival: read_u64_column(row, 4)?,
            lowest: (row.get(5)?, row.get(6)?),
            highest: (row.get(7)?, row.get(8)?),
            removed: row.get::<_, Option<i64>>(9)?.zip(row.get(10)?).zip(row.get(11)?),
            is_disordered: row.get(12)?,
            digest: EventDigest::unpack(blob_column(row, 13), id.began_at())
                .unwrap_or_else(|| EventDigest::matching_every_query(arrivals)),
            principal: read_u64_column(row, 14)?,
            ..Self::new(id, row.get(15)?, read_u64_column(row, 1)?)
        };
        Ok(Self { counted_bytes: session.tombstone_bytes(), ..session })
    }

    pub(super) fn has_events(&self) -> bool {
        self.digest.last_arrival() > 0
    }

    /// Returns the arrival number of the last event, even if that has expired.
    pub(crate) fn last_arrival(&self) -> u64 {
        self.digest.last_arrival().max(self.removed_arrival)
    }

    pub(super) fn tombstone_bytes(&self) -> u64 {
        let is_tombstone = self.removed_arrival > 0 && !self.has_events();
        if is_tombstone { Self::TOMBSTONE_BYTES + 2 * self.name.len() as u64 } else { 0 }
    }
}

/// Converts a bound on arrival numbers, which may come from a client.
pub(super) fn clamp_to_i64(arrival: u64) -> i64 {
    i64::try_from(arrival).unwrap_or(i64::MAX)
}

/// Reads a number that was stored with `cast_signed`.
pub(super) fn read_u64_column(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}
