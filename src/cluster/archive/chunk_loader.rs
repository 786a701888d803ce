//! Reads a chunk from the stream, and checks that no record of it is missing.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use super::catalog::{StreamCatalog, StreamNumbering};
use super::chunk::{ChunkEvent, ChunkKey, ChunkKind, ChunkRequest, StreamChunk, drop_erased_events};
use crate::cluster::nats::{RETRY_DELAY, SubjectScan};
use crate::cluster::record::{ParsedRecord, RecordTopic};
use crate::cluster::{ClusterContext, erasure};
use crate::relay::buffer::{EventSortKey, agent_hash};
use crate::relay::event::{Parser, Position, Scope};

/// NATS may place a consumer on a server that has just failed or lacks records. Each attempt gets a new consumer.
const READ_ATTEMPTS: u32 = 4;
/// A read fails after this many losses that erasures may have caused.
const OVERTAKEN_READS_MAX: u32 = 32;
/// A window ends after this many bytes.
const WINDOW_BYTES_MAX: usize = 4 << 20;
/// The memory that a record or a duplicate takes while it is being checked.
const RECORD_BYTES: usize = 48;

/// Tells the catalog which records NATS has discarded.
pub(super) async fn update_catalog_expiry(context: &ClusterContext) -> Result<(), String> {
    let numbering = context.catalog().stream_numbering();
    let first = context.stream.first_sequence().await?;
    let mut catalog = context.catalog();
    if catalog.stream_numbering() == numbering {
        catalog.expire_before(first);
        context.erasures().expire_before(first);
    }
    Ok(())
}

/// Loads the chunk for `request`, or the parts in `batch`. Returns nothing if the catalog has changed meanwhile.
pub(super) async fn load_chunks(
    context: &ClusterContext,
    request: &ChunkRequest,
    batch: Option<&ChunkRequest>,
) -> Result<Vec<(ChunkKey, StreamChunk)>, String> {
    let version = context.catalog().chunk_cache_version();
    let erasures = context.catalog().erased_sessions().len();

    let mut chunks = match batch {
        Some(batch) => split_batch_by_session(read_chunk(context, batch).await?),
        None => Vec::new(),
    };
    if chunks.iter().all(|(key, _)| key.0 != request.key.0) {
        chunks.push((request.key.clone(), read_chunk(context, request).await?));
    }

    let mut catalog = context.catalog();
    chunks.retain(|_| catalog.chunk_cache_version() == version);
    chunks.retain_mut(|((kind, _), chunk)| drop_erased_events(chunk, kind, &catalog.erased_sessions()[erasures..]));

    for (key, chunk) in &mut chunks {
        if let (ChunkKind::Part(name), after) = key {
            drop_events_before_last_loss(chunk, catalog.arrival_after_last_gap());
            sort_session_part_by_position(chunk, &catalog, name);
            catalog.verify_session_part(name, *after, chunk);
        }
        chunk.duplicates = Vec::new();
    }

    Ok(chunks)
}

/// Returns a part for each session that a batch has in full.
fn split_batch_by_session(batch: StreamChunk) -> Vec<(ChunkKey, StreamChunk)> {
    let empty = || StreamChunk { until: batch.until, ..StreamChunk::default() };
    let mut parts = HashMap::new();
    for event in batch.events.into_iter().filter(|_| !batch.is_oversized) {
        parts.entry(Arc::clone(&event.session)).or_insert_with(empty).events.push(event);
    }
    for duplicate in batch.duplicates {
        if let Some(part) = parts.get_mut(&duplicate.0) {
            part.duplicates.push(duplicate);
        }
    }
    parts.into_iter().map(|(name, part)| ((ChunkKind::Part(name), 0), part)).collect()
}

async fn read_chunk(context: &ClusterContext, request: &ChunkRequest) -> Result<StreamChunk, String> {
    let parser = &mut Parser::lenient(context.shared.fingerprinter.clone());
    let mut attempts = 0;
    let mut overtaken = 0;
    // The latest erasure note before the previous read that found a loss.
    let mut quiet_since = None;
    let confirmed_losses = &mut HashSet::new();
    let chunk = loop {
        let last_note = context.erasures().last_purge_sequence();
        let was_replicated = context.stream.is_replicated();
        let result = ChunkLoader::new(context, parser, request, confirmed_losses).read_unique_events().await;

        // A read ends by asking NATS about the stream. If that reveals new replicas, it may have trusted an empty one.
        if !was_replicated && context.stream.is_replicated() {
            continue;
        }

        if result.as_ref().is_ok_and(|chunk| !chunk.holes.is_empty()) {
            let _loss_is_reported_instead = erasure::read_ahead(context).await;
            // A purge follows its notes, so it can overtake one read although no note is new.
            let latest = Some(context.erasures().last_purge_sequence());
            if quiet_since.replace(last_note) != latest {
                overtaken += 1;
                if overtaken == OVERTAKEN_READS_MAX {
                    return Err("erasures keep interrupting the read".to_owned());
                }
                continue;
            }
        }

        attempts += 1;
        match result {
            Ok(chunk) if chunk.holes.is_empty() || attempts == READ_ATTEMPTS || !context.stream.is_replicated() => {
                break chunk;
            }
            Err(error) if attempts == READ_ATTEMPTS => return Err(error),
            Ok(_) | Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };

    if let Some(hole) = chunk.holes.last() {
        context.metrics.cluster_gaps.increment();
        tracing::error!(
            before_sequence = context.catalog().stream_numbering().sequence_of_arrival(*hole),
            "the NATS stream has lost part of a session's history, so consumers that need that part get a \
             notice instead; check the NATS servers' logs for storage or replication errors"
        );
    }
    context.metrics.cluster_cold_reads.add(u64::from(!chunk.events.is_empty()));
    Ok(chunk)
}

/// Drops a part's events before its last loss. A resume from there then gets a notice, as it does after an eviction.
fn drop_events_before_last_loss(chunk: &mut StreamChunk, gap: u64) {
    // A relay cannot link to a record that it never read. So up to the feed's gap, positions are checked too.
    let mut uncertain_after: Option<Position> = None;
    for event in &chunk.events {
        let Some(position) = event.position.filter(|_| event.position > uncertain_after) else { continue };
        if uncertain_after.is_some_and(|highest| !position.follows(highest)) {
            chunk.certain_from = Some(position);
        }
        uncertain_after = (event.key.arrival() < gap).then_some(position);
    }
    chunk.has_uncertain_end = uncertain_after.is_some();
    chunk.events.retain(|event| Some(&event.key.arrival()) > chunk.holes.last());
    if chunk.is_truncated() {
        // A late or repeated event would make the part seem to reach back across the cut.
        let first = chunk.earliest_position();
        chunk
            .events
            .retain(|event| event.position.is_none() || (event.position >= first && event.position > chunk.dropped));
    }
}

/// Places a part's events that have no position, and sorts it.
fn sort_session_part_by_position(chunk: &mut StreamChunk, catalog: &StreamCatalog, name: &str) {
    let session = catalog.session(name);
    let mut highest = None;
    chunk.events.retain(|event| session.is_none_or(|session| !session.is_duplicate(event.key.arrival())));
    for event in &mut chunk.events {
        highest = highest.max(event.position);
        let placement =
            event.position.or_else(|| highest.max(session.and_then(|session| session.highest_position_before(event))));
        event.key = EventSortKey::new(placement, event.key.arrival());
    }
    chunk.events.sort_unstable_by_key(|event| event.key);
}

struct ChunkLoader<'a> {
    context: &'a ClusterContext,
    parser: &'a mut Parser,
    request: &'a ChunkRequest,
    /// The first and last sequence numbers of expected records that the leader lacks. Later attempts do not ask again.
    confirmed_losses: &'a mut HashSet<(u64, u64)>,
    numbering: StreamNumbering,
    is_part: bool,
    /// The sessions of a batch that have shown no loss, each with the sequence number of its newest record until that
    /// has been read.
    topics: Option<HashMap<RecordTopic, Option<u64>>>,
    bytes_max: usize,
    chunk: StreamChunk,
    /// The sequence number of each missing record, and the arrival number before which it is missing.
    missing: Vec<(u64, u64)>,
    /// The session and fingerprint of each event in the chunk.
    identities: HashSet<(Arc<str>, u128)>,
}

impl<'a> ChunkLoader<'a> {
    fn new(
        context: &'a ClusterContext,
        parser: &'a mut Parser,
        request: &'a ChunkRequest,
        confirmed_losses: &'a mut HashSet<(u64, u64)>,
    ) -> Self {
        let catalog = context.catalog();
        let is_part = !matches!(request.key.0, ChunkKind::Window(_));
        let bytes_max = if is_part { catalog.bytes_max() } else { WINDOW_BYTES_MAX.min(catalog.bytes_max() / 4) };
        let chunk =
            StreamChunk { until: request.until.unwrap_or(catalog.last_read_arrival()), ..StreamChunk::default() };
        Self {
            context,
            parser,
            request,
            confirmed_losses,
            numbering: catalog.stream_numbering(),
            is_part,
            topics: None,
            bytes_max,
            chunk,
            missing: Vec::new(),
            identities: HashSet::new(),
        }
    }

    /// Returns the chunk's events in order of arrival, without duplicates.
    async fn read_unique_events(mut self) -> Result<StreamChunk, String> {
        match &self.request.key.0 {
            ChunkKind::Part(name) => self.read_subject_records(Some(name)).await?,
            ChunkKind::Batch(names) => self.read_batch(names).await?,
            ChunkKind::Window(None) => self.read_subject_records(None).await?,
            ChunkKind::Window(Some(names)) => {
                for name in names {
                    self.read_subject_records(Some(name)).await?;
                    self.sort_and_truncate_window();
                }
            }
        }

        // Retention may have overtaken the reader. Only the records that are still stored are certain to be contiguous.
        update_catalog_expiry(self.context).await?;
        let floor = self.context.catalog().last_expired_arrival();

        let mut chunk = self.chunk;
        let lost =
            self.missing.iter().filter(|(sequence, _)| self.numbering.arrival_before_sequence(*sequence) > floor);
        chunk.holes = lost.map(|(_, before)| chunk.until.min(*before)).collect();
        chunk.holes.sort_unstable();
        // The horizon already tells cursors of the losses that the feed has found.
        let reported = self.context.catalog().loss_watermarks().unattributed;
        chunk.holes.retain(|hole| self.is_part || *hole > reported);

        chunk.events.retain(|event| event.key.arrival() > floor);
        Ok(chunk)
    }

    /// Reads several sessions in one pass. One that lacks a record is left out, so that a loss spoils no other.
    async fn read_batch(&mut self, names: &[Arc<str>]) -> Result<(), String> {
        let with_newest = |name: &Arc<str>| {
            let newest = self.context.catalog().session(name)?.last_arrival();
            Some((RecordTopic::for_session(name), Some(self.numbering.sequence_of_arrival(newest))))
        };
        self.topics = Some(names.iter().filter_map(with_newest).collect());
        self.read_subject_records(None).await?;
        let topics = self.topics.take().unwrap_or_default();
        let is_whole = |name: &&Arc<str>| topics.get(&RecordTopic::for_session(name)) == Some(&None);
        let whole: HashSet<_> = names.iter().filter(is_whole).collect();
        self.chunk.events.retain(|event| whole.contains(&event.session));
        self.missing.clear();
        Ok(())
    }

    /// Sorts the events of several sessions, and ends the window where it is full or one of them has ended.
    fn sort_and_truncate_window(&mut self) {
        let StreamChunk { events, until, .. } = &mut self.chunk;
        let mut bytes = 0;
        events.sort_by_key(|event| event.key.arrival());
        let last = events.iter().find(|event| {
            bytes += event.memory_bytes();
            bytes >= self.bytes_max
        });
        *until = last.map_or(*until, |last| last.key.arrival().min(*until));
        events.retain(|event| event.key.arrival() <= *until);
    }

    /// Returns whether the chunk may need records of a dropped session from a replicated stream, where a server can lag.
    fn may_need_dropped_session_from_replica(&self, name: &str) -> bool {
        let catalog = self.context.catalog();
        self.context.stream.is_replicated()
            && catalog.session(name).is_none()
            && self.request.key.1 < catalog.last_dropped_arrival()
            && catalog.may_have_dropped_session(name)
    }

    /// Reads the records of one session, or all. A session's next record is read too, because it links to the last.
    async fn read_subject_records(&mut self, name: Option<&Arc<str>>) -> Result<(), String> {
        let context = self.context;
        let numbering = self.numbering;
        let after = self.request.key.1;
        let first = numbering.sequence_of_arrival(after + 1).max(1);
        let end = numbering.sequence_of_arrival(self.chunk.until);
        let topic = name.map(|name| RecordTopic::for_session(name));

        let is_dropped = name.is_some_and(|name| self.may_need_dropped_session_from_replica(name));
        let newest = match topic {
            // The leader's count of records shows the end only to a reader that begins at the first record.
            Some(topic) if is_dropped && first > 1 => {
                Some(context.dropped_session_ends.find(context, topic, self.chunk.until).await?)
            }
            _ => name.and_then(|name| Some(context.catalog().session(name)?.last_arrival())),
        };
        if newest.is_some_and(|newest| newest <= after) {
            return Ok(());
        }

        let subject = topic.map(|topic| topic.subject(&context.settings.name)).unwrap_or_default();
        let is_erased = |topic, sequence| context.erasures().is_forgotten(topic, sequence);
        let last = newest.map(|newest| numbering.sequence_of_arrival(newest));
        let is_retained = || newest > Some(context.catalog().last_expired_arrival());
        // After a loss, a record beyond the last known event may link to an event that the catalog lacks.
        let is_last_certain = newest > Some(context.catalog().loss_watermarks().unattributed);

        let mut reader = context.stream.open_reader(first, subject.clone()).await?;
        let mut scan = SubjectScan::new(&context.stream, &subject, end);
        let mut events = VecDeque::new();
        let mut bytes = 0;
        let mut seen = HashSet::new();
        let mut next = first;
        let mut is_done = false;
        while !is_done {
            let stored = match (name, last) {
                // A heartbeat soon follows any record.
                (None, _) => Some(reader.next_record().await?),
                (_, None) if is_dropped => scan.next_record(&mut reader).await?,
                (_, Some(last)) if next <= last && is_retained() && !self.confirmed_losses.contains(&(next, last)) => {
                    let stored = context.stream.next_expected_record(&mut reader, &subject, next..=last).await?;
                    if stored.is_none() {
                        self.confirmed_losses.insert((next, last));
                    }
                    stored
                }
                _ => reader.next_stored_record().await?,
            };
            let Some(stored) = stored else {
                is_done = true;
                break;
            };
            let sequence = stored.sequence;
            let before = numbering.arrival_before_sequence(stored.sequence);
            is_done = sequence >= end || (is_last_certain && Some(sequence) >= last);
            if sequence < next {
                continue;
            }
            if name.is_none() && sequence > next && !context.erasures().covers(next..sequence) {
                self.missing.push((sequence - 1, before));
            }
            next = sequence + 1;
            if self.topics.as_ref().is_none_or(|wanted| stored.topic.is_some_and(|topic| wanted.contains_key(&topic)))
                && !is_erased(stored.topic, sequence)
                && let Ok(record) = ParsedRecord::parse(&stored.payload)
                && seen.insert((record.instance, record.number))
                && !context.catalog().is_duplicate_record(sequence)
            {
                let lost =
                    record.predecessor_links().filter(|link| link.sequence >= first && !seen.contains(&link.id()));
                let lost = lost.filter(|link| !is_erased(stored.topic, link.sequence));
                let known = self.missing.len();
                self.missing.extend(lost.map(|link| (link.sequence, before)));
                if let Some((topics, topic)) = self.topics.as_mut().zip(stored.topic)
                    && let Some(newest) = topics.remove(&topic).filter(|_| self.missing.len() == known)
                {
                    topics.insert(topic, newest.filter(|newest| *newest != sequence));
                }
                bytes += RECORD_BYTES + self.add_events(&record, sequence, name, &mut events);
            }
            if bytes > self.bytes_max && !self.is_part {
                self.chunk.until = self.chunk.until.min(numbering.arrival_before_sequence(next) - 1);
                break;
            }
            while let Some(dropped) = events.pop_front_if(|_| bytes > self.bytes_max) {
                bytes -= dropped.memory_bytes();
                self.chunk.is_oversized = true;
                self.chunk.dropped = self.chunk.dropped.max(dropped.position);
                self.identities.remove(&(dropped.session, dropped.fingerprint));
            }
            tokio::task::consume_budget().await;
        }
        reader.close().await;
        if let Some(topic) = topic {
            let erased_at = context.erasures().erased_at(topic);
            scan.check_against_erasure(topic, erased_at).await?;
        }

        // No record links to a session's newest, but the catalog remembers it.
        if let Some(newest) = newest.filter(|newest| is_done && next <= end.min(numbering.sequence_of_arrival(*newest)))
            && !is_erased(topic, numbering.sequence_of_arrival(newest))
        {
            self.missing.push((numbering.sequence_of_arrival(newest), newest));
        }
        self.chunk.events.extend(events);
        Ok(())
    }

    /// Adds a record's events that belong in the chunk. Returns their size in bytes.
    fn add_events(
        &mut self,
        record: &ParsedRecord<'_>,
        sequence: u64,
        wanted: Option<&Arc<str>>,
        events: &mut VecDeque<ChunkEvent>,
    ) -> usize {
        let range = self.request.key.1 + 1..=self.chunk.until;
        let mut bytes = 0;

        for (arrival, line) in record.lines(self.numbering.0 + sequence).filter(|(arrival, _)| range.contains(arrival))
        {
            let Some(event) = line.event(self.parser) else { continue };
            let Some(name) = event.session().filter(|name| wanted.is_none_or(|wanted| **wanted == **name)) else {
                continue;
            };
            if events.is_empty() && event.scope() != Scope::Command {
                self.chunk.agent = agent_hash(event.agent());
            }

            let previous = events.back().map(|previous| &previous.session).filter(|previous| ***previous == *name);
            let loaded = ChunkEvent {
                session: previous.map_or_else(|| name.into(), Arc::clone),
                key: EventSortKey::new(event.position(), arrival),
                position: event.position(),
                fingerprint: event.fingerprint(),
                outline: event.outline(),
                raw: event.raw().into(),
            };

            if self.identities.insert((Arc::clone(&loaded.session), loaded.fingerprint)) {
                bytes += loaded.memory_bytes();
                events.push_back(loaded);
            } else {
                bytes += RECORD_BYTES;
                self.chunk.duplicates.push((loaded.session, arrival));
            }
        }

        bytes
    }
}
