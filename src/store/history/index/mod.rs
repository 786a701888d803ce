//! Stores events in the segments, and finds them again.
//!
//! Three indexes lead to the events: by session and position (`index_blocks.rs`), by arrival (`arrival_chunks.rs`) and
//! by a session's last event (`sessions_by_recency.rs`). Each groups its entries under digests, by which a query skips
//! what it does not want.
//!
//! Updating the indexes with every commit would rewrite one page per session, so the newest entries wait in memory and
//! are written in bulk (`unindexed.rs`). Reads merge both parts, and startup rebuilds the part in memory from the
//! newest events.
//!
//! # Numbers
//!
//! - An *arrival number* orders the events of all sessions. The database gives them out from 1 on. They are plain
//!   `u64`s. A bound named `after` excludes its number, and one named `until` includes it.
//! - A *position* is the publisher's `epoch` and `seq`, which order the events of one session. A session is *ordered*
//!   if each position was above all earlier ones, so that both orders agree. Otherwise it is *disordered*, and a search
//!   for arrival numbers may have to read all of its blocks.
//! - [`SessionRowId`](super::rows::SessionRowId) and [`Zone`] are derived from arrival numbers, and have their own
//!   types so that neither is taken for one.

mod append;
mod expired_index_sweep;
mod migrate;
mod read;
mod scan_by_arrival;
mod scan_by_position;
mod sessions;
mod sessions_by_name;
mod sessions_by_recency;
mod unindexed;
mod zones;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use rusqlite::Connection;

use super::arrival_chunks::{ArrivalChunk, EntryFilter};
use super::event_digest::EventDigest;
use super::index_blocks::BlockTables;
use super::labels::LabelTable;
use super::rows::{ArrivalBounds, HistoryResult, IndexEntry, RemovalCause, read_u64_column};
use super::schema::corruption_error;
use super::segments::Segments;
use super::session_names::SessionNames;
use super::transaction::{begin_read_transaction, end_read_transaction};
pub(crate) use append::AppendedEvent;
pub(crate) use expired_index_sweep::Sweep;
pub(crate) use migrate::EventLabeller;
pub(crate) use read::IndexReader;
use read::RowCache;
pub(crate) use scan_by_arrival::ScannedEvent;
pub(crate) use scan_by_position::ScannedEntry;
pub(crate) use sessions::{query_first_session, session_row};
pub(crate) use sessions_by_recency::{LatestSessionsSearch, OldestSessionsSearch};
pub(crate) use unindexed::INDEX_LAG;
use unindexed::UnindexedSession;
pub(crate) use zones::ZONE_ARRIVALS;
use zones::Zone;

const CONTRADICTION: &str = "its arrival numbers contradict each other";

/// The segments and their indexes. [`EventIndex::reload`] replaces every field but `kept` after a rollback.
#[derive(Debug, Default)]
pub(super) struct EventIndex {
    bounds: ArrivalBounds,
    segments: Segments,
    names: SessionNames,
    labels: LabelTable,
    /// The newest chunk.
    chunk: ArrivalChunk,
    unindexed: HashMap<Arc<str>, UnindexedSession>,
    /// The keys of `unindexed`, by the arrival number that added each.
    index_queue: BTreeMap<u64, Arc<str>>,
    /// The memory of `unindexed`, without the waiting entries.
    open_bytes: usize,
    /// What the next commit must add to each zone.
    unsaved_zones: BTreeMap<Zone, EventDigest>,
    /// The arrival number that an unfinished migration has reached.
    migrated_until: Option<u64>,
    tombstone_bytes: u64,
    /// The rows of sessions that are not tombstones.
    session_count: u64,
    cache: RefCell<RowCache>,
    kept: Bookkeeping,
}

/// The part of the index that survives a rollback.
#[derive(Debug, Default)]
struct Bookkeeping {
    /// `session_count` at the last commit. Counting the rows again would take too long.
    committed_sessions: u64,
    /// The sessions that have begun since the last step of a scrub.
    new_sessions: i64,
    /// Whether the next commit must write `bounds`, because they cannot be derived from the events.
    has_unsaved_bounds: bool,
    /// Whether a query has met a damaged event since [`EventIndex::take_found_damaged_event_flag`].
    has_met_damage: Cell<bool>,
}

impl EventIndex {
    /// Replaces the index with the one that the file describes. Only [`Bookkeeping`] is kept.
    pub(super) fn reload(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let select = "SELECT last_arrival, removed_until, erased_until, disordered_until, forgotten_until, \
                      indexed_until, last_stored, tombstone_bytes, needs_scrub FROM state";
        let (bounds, indexed_until, last_stored, tombstone_bytes, needs_scrub) =
            connection.query_row(select, [], |row| {
                let number = |column| read_u64_column(row, column);
                let bounds = ArrivalBounds {
                    last: number(0)?,
                    removed: number(1)?,
                    unattributed: number(2)?,
                    disordered: number(3)?,
                    forgotten: number(4)?,
                };
                Ok((bounds, number(5)?, number(6)?, number(7)?, row.get(8)?))
            })?;
        if bounds.removed > bounds.last || i64::try_from(bounds.last).is_err() {
            return Err(corruption_error(CONTRADICTION));
        }

        *self = Self {
            bounds,
            tombstone_bytes,
            labels: LabelTable::load(connection)?,
            segments: Segments::load(connection, last_stored)?,
            names: SessionNames::load(connection, needs_scrub)?,
            chunk: ArrivalChunk::load_newest(connection, indexed_until.min(last_stored))?,
            migrated_until: connection.table_exists(None, "place")?.then_some(indexed_until),
            session_count: self.kept.committed_sessions,
            // This must come last, because a failed load must leave it in place.
            kept: std::mem::take(&mut self.kept),
            ..Self::default()
        };

        if self.migrated_until.is_some() {
            // After a crash, `state` can be older than the newest segments.
            self.bounds.last = self.segments.tables().keys().copied().fold(self.bounds.last, u64::max);
        } else {
            begin_read_transaction(connection)?;
            let unindexed = self.load_unindexed_entries(connection, indexed_until);
            end_read_transaction(connection)?;
            unindexed?;
        }

        if !self.has_consistent_arrival_bounds(indexed_until) {
            return Err(corruption_error(CONTRADICTION));
        }
        Ok(())
    }

    /// Checks the numbers from `state` and `segment`, which have no checksum. Retention relies on their order.
    fn has_consistent_arrival_bounds(&self, indexed_until: u64) -> bool {
        let ArrivalBounds { last, removed, .. } = self.bounds;
        i64::try_from(last).is_ok()
            && removed.max(indexed_until).max(self.segments.last_stored()) <= last
            && self.segments.tables().iter().all(|(first, segment)| {
                let is_placed = if segment.removal_cause.is_some() { *first <= removed + 1 } else { removed < *first };
                is_placed && *first <= last
            })
    }

    pub(super) fn save_bounds_with_next_commit(&mut self) {
        self.kept.has_unsaved_bounds = true;
    }

    /// Writes what the transaction has changed only in memory. The commit must follow.
    pub(super) fn save(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        self.labels.save(connection)?;
        if !self.unsaved_zones.is_empty() {
            self.save_arrival_zone_digests(connection)?;
            self.chunk.write_chunk_row(connection)?;
        }

        if self.kept.has_unsaved_bounds {
            let ArrivalBounds { last, removed, unattributed, disordered, forgotten } = self.bounds;
            let update = "UPDATE state SET last_arrival = ?1, removed_until = ?2, erased_until = ?3, \
                          disordered_until = ?4, forgotten_until = ?5, indexed_until = ?6, last_stored = ?7, \
                          tombstone_bytes = ?8, needs_scrub = ?9";
            let indexed = self.last_indexed_arrival();
            let stored = self.segments.last_stored();
            let tombstones = self.tombstone_bytes;
            let scrub = self.names.needs_scrub().into();
            let numbers = [last, removed, unattributed, disordered, forgotten, indexed, stored, tombstones, scrub]
                .map(u64::cast_signed);
            connection.prepare_cached(update)?.execute(numbers)?;
        }
        Ok(())
    }

    /// Adds the sessions that this transaction has indexed to their zones.
    fn save_arrival_zone_digests(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        while let Some((zone, digest)) = self.unsaved_zones.pop_first() {
            zone.extend_digest(connection, digest)?;
        }
        Ok(())
    }

    /// Notes that the commit after [`EventIndex::save`] has succeeded.
    pub(super) fn on_commit(&mut self) {
        self.kept.has_unsaved_bounds = false;
        self.kept.committed_sessions = self.session_count;
    }

    pub(super) fn bounds(&self) -> ArrivalBounds {
        self.bounds
    }

    pub(super) fn segments(&self) -> &Segments {
        &self.segments
    }

    pub(super) fn segments_mut(&mut self) -> &mut Segments {
        &mut self.segments
    }

    pub(super) fn names(&self) -> &SessionNames {
        &self.names
    }

    pub(super) fn names_mut(&mut self) -> &mut SessionNames {
        &mut self.names
    }

    pub(super) fn blocks<'a>(&'a self, connection: &'a Connection) -> BlockTables<'a> {
        BlockTables { connection, has_met_damage: &self.kept.has_met_damage }
    }

    pub(super) fn reader<'a>(&'a self, connection: &'a Connection) -> IndexReader<'a> {
        IndexReader { connection, index: self }
    }

    /// Returns the highest arrival number that the segment `first` can have.
    pub(super) fn segment_last_arrival(&self, first: u64) -> u64 {
        self.segments.tables().range(first + 1..).next().map_or(self.bounds.last, |(next, _)| next - 1)
    }

    /// Hides the segments up to the one that begins at `last` from every query.
    pub(super) fn hide_segments_through(
        &mut self,
        connection: &Connection,
        last: u64,
        cause: RemovalCause,
    ) -> rusqlite::Result<()> {
        self.segments.mark_expired(connection, last, cause)?;

        // Numbers without an event may follow the segment's last one. A cursor there has missed nothing.
        let select = format!("SELECT coalesce(max(arrival), {last} - 1) FROM event_{last}");
        let arrival = connection.query_row(&select, [], |row| read_u64_column(row, 0))?;
        self.bounds.removed = self.bounds.removed.max(arrival.min(self.segment_last_arrival(last)));
        Ok(())
    }

    /// Removes the events in `[first, last]` that `keep` rejects from the index by arrival.
    pub(super) fn retain_arrivals(
        &mut self,
        connection: &Connection,
        first: u64,
        last: u64,
        keep: &mut EntryFilter<'_>,
    ) -> rusqlite::Result<()> {
        self.chunk.retain_chunk_entries(connection, first, last, keep)
    }

    /// Releases the label of an entry that has been taken out of its block.
    pub(super) fn on_entry_deleted(&mut self, place: &IndexEntry) {
        self.labels.on_event_removed(place.label);
    }

    /// Drops the cached events, because some of them are being removed.
    pub(super) fn clear_row_cache(&mut self) {
        self.cache.get_mut().clear();
    }

    pub(super) fn run_name_scrub_step(&mut self, connection: &Connection) -> HistoryResult<()> {
        self.names.run_scrub_step(connection, self.kept.new_sessions)?;
        self.kept.new_sessions = 0;
        Ok(())
    }

    /// Returns whether a query has met a damaged event since the last call.
    pub(super) fn take_found_damaged_event_flag(&mut self) -> bool {
        self.kept.has_met_damage.take()
    }
}
