//! The index by session and position: each session's [`IndexEntry`]s in *blocks* of consecutive keys.
//!
//! The table `block` has each block's highest key and its digest. The entries are in `block_content`, so that skipping
//! a block does not read them.
//!
//! Invariant: the key ranges of a session's blocks do not overlap. A key therefore belongs to the first block whose
//! highest key is not below it.

use std::cell::Cell;
use std::ops::ControlFlow::{self, Break, Continue};

use rusqlite::{Connection, OptionalExtension, Params, params};

use super::blob_encoding::{BlobReader, BlobWriter, blob_column};
use super::event_digest::{EventDigest, UNKNOWN_TIME};
use super::rows::{IndexEntry, IndexKey, ScanOrder, SessionRowId, StoredSession, clamp_to_i64, read_u64_column};

const BLOCK_EVENTS: usize = if cfg!(test) { 4 } else { 480 };
/// New events join a session's last block while it has fewer than this.
const SMALL_BLOCK_EVENTS: u64 = if cfg!(test) { 3 } else { 96 };
const ENTRY_BYTES_MIN: usize = 13;
const LOWEST_KEY: IndexKey = IndexKey { placement: (i64::MIN, 0), arrival: 0 };
const HIGHEST_KEY: IndexKey = IndexKey { placement: (i64::MAX, i64::MAX), arrival: u64::MAX };

const ASCENDING: &str = "SELECT epoch, seq, arrival, content, digest FROM block \
    WHERE session = ?1 AND (epoch, seq, arrival) >= (?2, ?3, ?4) ORDER BY epoch, seq, arrival";
const DESCENDING: &str = "SELECT epoch, seq, arrival, content, digest FROM block \
    WHERE session = ?1 AND (epoch, seq, arrival) < (?2, ?3, ?4) ORDER BY epoch DESC, seq DESC, arrival DESC";
const ARRIVED: &str = "SELECT epoch, seq, arrival, content, digest FROM block \
    WHERE session = ?1 AND arrival > ?2 ORDER BY epoch, seq, arrival";

#[derive(Debug)]
pub(super) struct IndexBlock {
    pub(super) last: IndexKey,
    pub(super) digest: EventDigest,
    /// The id of the row in `block_content`.
    content: i64,
}

type BlockVisitor<'a> = dyn FnMut(IndexBlock) -> rusqlite::Result<ControlFlow<()>> + 'a;

fn index_key_sql_parameters(session: SessionRowId, key: IndexKey) -> [i64; 4] {
    let IndexKey { placement: (epoch, seq), arrival } = key;
    [session.to_stored(), epoch, seq, clamp_to_i64(arrival)]
}

/// Access to the tables `block` and `block_content`.
pub(super) struct BlockTables<'a> {
    pub(super) connection: &'a Connection,
    /// Set when a block's entries are damaged.
    pub(super) has_met_damage: &'a Cell<bool>,
}

impl BlockTables<'_> {
    /// Visits the blocks that may have keys in `order`. Returns `Continue` if it reached the end.
    pub(super) fn visit_index_blocks(
        &self,
        session: SessionRowId,
        order: ScanOrder,
        visit: &mut BlockVisitor<'_>,
    ) -> rusqlite::Result<ControlFlow<()>> {
        // `DESCENDING` compares highest keys, so it misses the block to which the starting key belongs.
        if let ScanOrder::Before(Some(key)) = order
            && let Some(block) = self.first_index_block(session, ScanOrder::After(Some(key)))?
            && visit(block)?.is_break()
        {
            return Ok(Break(()));
        }
        let (select, key) = match order {
            ScanOrder::After(key) => (ASCENDING, key.unwrap_or(LOWEST_KEY)),
            ScanOrder::Before(key) => (DESCENDING, key.unwrap_or(HIGHEST_KEY)),
        };
        self.visit_selected_blocks(select, index_key_sql_parameters(session, key), visit)
    }

    pub(super) fn first_index_block(
        &self,
        session: SessionRowId,
        order: ScanOrder,
    ) -> rusqlite::Result<Option<IndexBlock>> {
        let mut first = None;
        _ = self.visit_index_blocks(session, order, &mut |block| {
            first = Some(block);
            Ok(Break(()))
        })?;
        Ok(first)
    }

    /// Returns the first wanted block with an arrival number above `after`. The session must be in order.
    pub(super) fn first_block_after_arrival(
        &self,
        session: SessionRowId,
        after: u64,
        is_wanted: impl Fn(&EventDigest) -> bool,
    ) -> rusqlite::Result<Option<IndexBlock>> {
        let found = self.visit_selected_blocks(ARRIVED, [session.to_stored(), clamp_to_i64(after)], |block| {
            Ok(if is_wanted(&block.digest) { Break(block) } else { Continue(()) })
        })?;
        Ok(found.break_value())
    }

    fn visit_selected_blocks<T>(
        &self,
        select: &str,
        values: impl Params,
        mut visit: impl FnMut(IndexBlock) -> rusqlite::Result<ControlFlow<T>>,
    ) -> rusqlite::Result<ControlFlow<T>> {
        let mut statement = self.connection.prepare_cached(select)?;
        let mut rows = statement.query(values)?;
        while let Some(row) = rows.next()? {
            let last = IndexKey { placement: (row.get(0)?, row.get(1)?), arrival: read_u64_column(row, 2)? };
            let mut block = IndexBlock { last, content: row.get(3)?, digest: EventDigest::EMPTY };
            block.digest = match EventDigest::unpack(blob_column(row, 4), last.arrival) {
                Some(digest) => digest,
                None => summarize_entries(&self.block_entries(&block)?),
            };
            if let Break(found) = visit(block)? {
                return Ok(Break(found));
            }
        }
        Ok(Continue(()))
    }

    /// Returns a block's entries. If they are damaged, returns one entry that reads as a damaged event.
    pub(super) fn block_entries(&self, block: &IndexBlock) -> rusqlite::Result<Vec<IndexEntry>> {
        let mut select = self.connection.prepare_cached("SELECT places FROM block_content WHERE id = ?1")?;
        let places = select
            .query_row([block.content], |row| Ok(decode_index_entries(blob_column(row, 0), block.last.arrival)))
            .optional()?;
        Ok(places.flatten().unwrap_or_else(|| {
            self.has_met_damage.set(true);
            let IndexKey { placement, arrival } = block.last;
            vec![IndexEntry { placement, arrival, is_sequenced: true, time_ms: UNKNOWN_TIME, ..IndexEntry::default() }]
        }))
    }

    /// Deletes a block, and returns its entries.
    pub(super) fn delete_block_and_return_entries(
        &self,
        session: SessionRowId,
        block: &IndexBlock,
    ) -> rusqlite::Result<Vec<IndexEntry>> {
        let places = self.block_entries(block)?;
        let IndexKey { placement: (epoch, seq), arrival } = block.last;
        let delete = "DELETE FROM block WHERE session = ?1 AND epoch = ?2 AND seq = ?3 AND arrival = ?4";
        self.connection.prepare_cached(delete)?.execute([session.to_stored(), epoch, seq, arrival.cast_signed()])?;
        self.connection.prepare_cached("DELETE FROM block_content WHERE id = ?1")?.execute([block.content])?;
        Ok(places)
    }

    /// Stores sorted entries, in whose range the session has no block.
    pub(super) fn store_entries_as_blocks(&self, session: SessionRowId, places: &[IndexEntry]) -> rusqlite::Result<()> {
        if places.is_empty() {
            return Ok(());
        }

        let block_count = places.len().div_ceil(BLOCK_EVENTS);
        let entries_per_block = places.len().div_ceil(block_count);
        for part in places.chunks(entries_per_block) {
            let IndexKey { placement: (epoch, seq), arrival } = part[part.len() - 1].key();
            let mut insert = self.connection.prepare_cached("INSERT INTO block_content VALUES (NULL, ?1)")?;
            let content = insert.insert([encode_index_entries(part, arrival)])?;
            let digest = summarize_entries(part).pack(arrival);
            let values = params![session, epoch, seq, arrival.cast_signed(), content, digest];
            self.connection.prepare_cached("REPLACE INTO block VALUES (?1, ?2, ?3, ?4, ?5, ?6)")?.execute(values)?;
        }
        Ok(())
    }

    /// Adds entries to a session's blocks. Returns how many entries it wrote, including those that it rewrote.
    ///
    /// Each round rewrites one block together with the new entries that belong to it. If the blocks end at the keys 10
    /// and 20, the new keys 4 and 7 go into the first block. The key 25 is above all blocks: it joins the last block if
    /// that is small, and otherwise begins a new one.
    pub(super) fn merge_index_entries(
        &self,
        session: &StoredSession,
        mut places: Vec<IndexEntry>,
    ) -> rusqlite::Result<usize> {
        let is_disordered = session.is_disordered;
        let session = session.id;
        places.sort_by_key(IndexEntry::key);

        let mut rest = &places[..];
        let mut written = 0;
        while let Some(first) = rest.first() {
            // In an ordered session, new entries follow all stored ones, so only the last block matters.
            let start = if is_disordered { Some(first.key()) } else { None };
            let (rewritten, end) = match self.first_index_block(session, ScanOrder::Before(start))? {
                Some(block @ IndexBlock { last, .. }) if last >= first.key() => (Some(block), Some(last)),
                Some(block) if block.digest.event_count() < SMALL_BLOCK_EVENTS => (Some(block), None),
                _ => (None, None),
            };
            let mut merged = match rewritten {
                Some(block) => self.delete_block_and_return_entries(session, &block)?,
                None => Vec::new(),
            };

            let count = rest.partition_point(|place| end.is_none_or(|end| place.key() <= end));
            merged.extend_from_slice(&rest[..count]);
            merged.sort_by_key(IndexEntry::key);
            self.store_entries_as_blocks(session, &merged)?;

            written += merged.len();
            rest = &rest[count..];
        }
        Ok(written)
    }
}

fn summarize_entries(places: &[IndexEntry]) -> EventDigest {
    let mut digest = EventDigest::EMPTY;
    places.iter().for_each(|place| digest.add_event(place.arrival, place.time_ms, place.label));
    digest
}

fn encode_index_entries(places: &[IndexEntry], key: u64) -> Vec<u8> {
    let mut writer = BlobWriter::with_capacity(2 * ENTRY_BYTES_MIN * places.len());
    let mut previous = IndexEntry::default();
    for place in places {
        writer.write_varint(u64::from(place.label) << 1 | u64::from(place.is_sequenced));
        writer.write_delta(place.placement.0, previous.placement.0);
        writer.write_delta(place.placement.1, previous.placement.1);
        writer.write_delta(place.arrival.cast_signed(), previous.arrival.cast_signed());
        writer.write_delta(place.time_ms, previous.time_ms);
        writer.write_bytes(&place.identity.to_le_bytes());
        previous = *place;
    }
    writer.finish(key)
}

fn decode_index_entries(blob: &[u8], key: u64) -> Option<Vec<IndexEntry>> {
    let mut reader = BlobReader::new(blob, key)?;
    let mut place = IndexEntry::default();
    let mut places = Vec::with_capacity(blob.len() / ENTRY_BYTES_MIN);
    while !reader.remaining().is_empty() {
        let flagged = reader.read_varint()?;
        place = IndexEntry {
            label: (flagged >> 1).try_into().ok()?,
            is_sequenced: flagged & 1 == 1,
            placement: (reader.read_delta(place.placement.0)?, reader.read_delta(place.placement.1)?),
            arrival: reader.read_delta(place.arrival.cast_signed())?.cast_unsigned(),
            time_ms: reader.read_delta(place.time_ms)?,
            identity: i64::from_le_bytes(reader.read_bytes()?),
        };
        places.push(place);
    }
    Some(places)
}
