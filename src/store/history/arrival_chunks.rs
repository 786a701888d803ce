//! The index by arrival: the session and label of every event, in *chunks* of consecutive events.
//!
//! A chunk's key is the last arrival number of the chunk before it, which shows a scan that one is missing. The scan
//! then reads the segments instead. The newest chunk is in memory, and is saved whenever a session's entries are.
//!
//! For example, chunks with the keys 0, 5 and 10 cover `(0, 5]`, `(5, 10]` and `(10, 15]`. If the second is lost, a
//! scan that has reached 5 finds the key 10 next, and rebuilds the entries after 5 from the events' own rows.

use std::ops::ControlFlow::{self, Break, Continue};

use rusqlite::{Connection, OptionalExtension, params};

use super::blob_encoding::{BlobReader, BlobWriter, blob_column};
use super::event_digest::EventDigest;
use super::labels::{LabelId, UNLABELLED};
use super::query::IndexMatcher;
use super::rows::{SessionRowId, clamp_to_i64, read_u64_column};
use super::segments::{SegmentItem, Segments};

pub(super) const CHUNK_EVENTS: usize = if cfg!(test) { 5 } else { 1024 };

#[derive(Debug, Clone, Copy)]
pub(super) struct ChunkEntry {
    pub(super) arrival: u64,
    pub(super) session: SessionRowId,
    pub(super) label: LabelId,
}

impl ChunkEntry {
    /// Returns the entry for rows that are missing up to `arrival`.
    pub(super) fn for_missing_rows(arrival: u64) -> Self {
        Self { arrival, session: SessionRowId::UNKNOWN, label: UNLABELLED }
    }
}

/// Receives entries, and the arrival number up to which they are complete.
type ChunkVisitor<'a> = dyn FnMut(&[ChunkEntry], u64) -> rusqlite::Result<ControlFlow<()>> + 'a;
/// Returns whether an entry stays in the index.
pub(super) type EntryFilter<'a> = dyn FnMut(&ChunkEntry) -> rusqlite::Result<bool> + 'a;

#[derive(Debug, Default)]
pub(super) struct ArrivalChunk {
    /// The chunk's key, which is the column `follows`.
    after: u64,
    digest: EventDigest,
    entries: Vec<ChunkEntry>,
}

impl ArrivalChunk {
    pub(super) fn new(after: u64) -> Self {
        Self { after, digest: EventDigest::EMPTY, entries: Vec::new() }
    }

    pub(super) fn last_arrival(&self) -> u64 {
        self.after.max(self.digest.last_arrival())
    }

    /// Adds an entry, unless the index already has it.
    pub(super) fn add_entry_if_new(&mut self, entry: ChunkEntry, time_ms: i64) {
        if entry.arrival > self.last_arrival() {
            self.digest.add_event(entry.arrival, time_ms, entry.label);
            self.entries.push(entry);
        }
    }

    /// Loads the newest chunk, which must reach `indexed_until`.
    pub(super) fn load_newest(connection: &Connection, indexed_until: u64) -> rusqlite::Result<Self> {
        let select = "SELECT follows, digest FROM chunk ORDER BY follows DESC LIMIT 1";
        let newest =
            connection.query_row(select, [], |row| Ok((read_u64_column(row, 0)?, blob_column(row, 1).to_vec())));

        if let Some((after, digest)) = newest.optional()?
            && let Some(digest) = EventDigest::unpack(&digest, after)
            && digest.last_arrival() >= indexed_until
            && let Some(entries) = chunk_entries(connection, after)?
        {
            return Ok(Self { after, digest, entries });
        }
        Ok(Self::new(indexed_until))
    }

    /// Begins a new chunk if the newest is full.
    pub(super) fn start_new_chunk_if_full(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        if self.entries.len() >= CHUNK_EVENTS {
            self.write_chunk_row(connection)?;
            *self = ArrivalChunk::new(self.last_arrival());
        }
        Ok(())
    }

    pub(super) fn write_chunk_row(&self, connection: &Connection) -> rusqlite::Result<()> {
        let Self { after, digest, entries } = self;
        let mut writer = BlobWriter::default();
        let mut previous = ChunkEntry::for_missing_rows(*after);
        for entry in entries {
            writer.write_varint(entry.arrival - previous.arrival);
            writer.write_delta(entry.session.to_stored(), previous.session.to_stored());
            writer.write_varint(entry.label.into());
            previous = *entry;
        }
        for (replace, blob) in [
            ("REPLACE INTO chunk VALUES (?1, ?2)", digest.pack(*after)),
            ("REPLACE INTO chunk_content VALUES (?1, ?2)", writer.finish(*after)),
        ] {
            connection.prepare_cached(replace)?.execute(params![after.cast_signed(), blob])?;
        }
        Ok(())
    }

    /// Removes the entries in `[first, last]` that `keep` rejects, and joins the chunks that then fit in one. Each
    /// chunk keeps its bounds, so that the next one still follows it.
    pub(super) fn retain_chunk_entries(
        &mut self,
        connection: &Connection,
        first: u64,
        last: u64,
        keep: &mut EntryFilter<'_>,
    ) -> rusqlite::Result<()> {
        let mut retained = |chunk: &ArrivalChunk| {
            let mut entries = Vec::new();
            for entry in &chunk.entries {
                if !(first..=last).contains(&entry.arrival) || keep(entry)? {
                    entries.push(*entry);
                }
            }
            let digest = chunk.digest.with_recounted_labels(entries.iter().map(|entry| entry.label));
            Ok::<_, rusqlite::Error>(ArrivalChunk { after: chunk.after, digest, entries })
        };

        // This begins one chunk early, which can take what remains of the next.
        let select = "SELECT follows, digest FROM chunk WHERE follows < ?2 AND follows >= coalesce((SELECT follows \
                      FROM chunk WHERE follows < ?1 ORDER BY follows DESC LIMIT 1 OFFSET 1), 0) ORDER BY follows";
        let stored: Vec<_> = connection
            .prepare_cached(select)?
            .query_map([first, last.min(self.after)].map(clamp_to_i64), |row| {
                let after = read_u64_column(row, 0)?;
                Ok(EventDigest::unpack(blob_column(row, 1), after).map(|digest| (after, digest)))
            })?
            .collect::<Result<_, _>>()?;

        let mut previous: Option<ArrivalChunk> = None;
        // A scan reads the segments instead of a damaged chunk.
        for (after, digest) in stored.into_iter().flatten() {
            let Some(entries) = chunk_entries(connection, after)? else { continue };
            let mut chunk = retained(&ArrivalChunk { after, digest, entries })?;
            let fits = |other: &mut ArrivalChunk| {
                other.last_arrival() == after && other.entries.len() + chunk.entries.len() <= CHUNK_EVENTS
            };
            if let Some(mut joined) = previous.take_if(fits) {
                for delete in ["DELETE FROM chunk WHERE follows = ?1", "DELETE FROM chunk_content WHERE follows = ?1"] {
                    connection.prepare_cached(delete)?.execute([after.cast_signed()])?;
                }
                joined.entries.append(&mut chunk.entries);
                joined.digest.extend_to_cover(&chunk.digest);
                chunk = joined;
            }

            chunk.write_chunk_row(connection)?;
            previous = Some(chunk);
        }

        if self.after < last {
            *self = retained(self)?;
            self.write_chunk_row(connection)?;
        }
        Ok(())
    }

    /// Visits the entries above `done`. A chunk without a wanted event appears empty.
    pub(super) fn visit_chunks(
        &self,
        connection: &Connection,
        segments: &Segments,
        mut done: u64,
        matcher: &IndexMatcher<'_>,
        visit: &mut ChunkVisitor<'_>,
    ) -> rusqlite::Result<()> {
        let mut visit = |entries: &[ChunkEntry], done: &mut u64, end: u64| {
            let first = entries.partition_point(|entry| entry.arrival <= *done);
            *done = end;
            visit(&entries[first..], end)
        };

        while done < self.after {
            let select = "SELECT follows, digest FROM chunk WHERE follows < ?2 \
                          AND follows >= (SELECT max(follows) FROM chunk WHERE follows <= ?1) ORDER BY follows";
            let mut statement = connection.prepare_cached(select)?;
            let mut rows = statement.query([done, self.after].map(clamp_to_i64))?;
            while let Some(row) = rows.next()? {
                let after = read_u64_column(row, 0)?;
                let Some(digest) = EventDigest::unpack(blob_column(row, 1), after) else { break };
                let continues_scan = after <= done && done < digest.last_arrival();
                if !continues_scan {
                    break;
                }

                let entries = if matcher.may_match_digest(&digest) {
                    chunk_entries(connection, after)?
                } else {
                    Some(Vec::new())
                };
                let Some(entries) = entries else { break };
                if visit(&entries, &mut done, digest.last_arrival())?.is_break() {
                    return Ok(());
                }
            }

            if done < self.after {
                // The next chunk is missing or damaged.
                let entries = rebuild_entries_from_segments(connection, segments, done, self.after)?;
                let end = entries.last().map_or(self.after, |last| last.arrival);
                if visit(&entries, &mut done, end)?.is_break() {
                    return Ok(());
                }
            }
        }

        // Nothing follows the chunk in memory, so it is complete up to any number.
        visit(&self.entries, &mut done, u64::MAX).map(drop)
    }
}

/// Deletes the chunks that end at or before `arrival`, except the newest.
pub(super) fn delete_chunks(connection: &Connection, arrival: u64) -> rusqlite::Result<()> {
    for table in ["chunk_content", "chunk"] {
        let kept = "SELECT max(follows) FROM chunk WHERE follows <= ?1";
        let delete = format!("DELETE FROM {table} WHERE follows < ({kept})");
        connection.prepare_cached(&delete)?.execute([clamp_to_i64(arrival)])?;
    }
    Ok(())
}

fn chunk_entries(connection: &Connection, after: u64) -> rusqlite::Result<Option<Vec<ChunkEntry>>> {
    let mut select = connection.prepare_cached("SELECT entries FROM chunk_content WHERE follows = ?1")?;
    Ok(select
        .query_row([after.cast_signed()], |row| Ok(decode_chunk_entries(blob_column(row, 0), after)))
        .optional()?
        .flatten())
}

/// Returns about a chunk's worth of the first entries in `(after, until]`.
fn rebuild_entries_from_segments(
    connection: &Connection,
    segments: &Segments,
    after: u64,
    until: u64,
) -> rusqlite::Result<Vec<ChunkEntry>> {
    let mut entries = Vec::new();
    segments.scan_segments(connection, after, until, &mut |item| {
        entries.push(match item {
            SegmentItem::Row(row) => {
                ChunkEntry { arrival: row.head.place.arrival, session: row.head.session, label: row.head.place.label }
            }
            SegmentItem::Missing { until } => ChunkEntry::for_missing_rows(until),
        });
        Ok(if entries.len() < CHUNK_EVENTS { Continue(()) } else { Break(()) })
    })?;
    Ok(entries)
}

fn decode_chunk_entries(blob: &[u8], after: u64) -> Option<Vec<ChunkEntry>> {
    let mut reader = BlobReader::new(blob, after)?;
    let mut entry = ChunkEntry::for_missing_rows(after);
    let mut entries = Vec::with_capacity(CHUNK_EVENTS);
    while !reader.remaining().is_empty() {
        entry = ChunkEntry {
            arrival: entry.arrival.checked_add(reader.read_varint()?)?,
            session: SessionRowId::from_stored(reader.read_delta(entry.session.to_stored())?),
            label: reader.read_varint()?.try_into().ok()?,
        };
        entries.push(entry);
    }
    Some(entries)
}
