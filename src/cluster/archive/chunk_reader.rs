//! Makes one attempt to read a chunk from the stream, and finds the records that it lacks.
//!
//! Three checks reveal a missing record:
//!
//! 1. A read of the whole stream must see consecutive sequence numbers.
//! 2. Each record links to its predecessors in the session (`cluster/record_continuity.rs`), and those within the range
//!    must have been read. This also works for a single subject, whose sequence numbers have jumps anyway.
//! 3. No record links to a session's newest, and some others lack a link too (`unlinked_records.rs`). A read of a
//!    subject must include those that the catalog knows.
//!
//! Suppose that a session has the records 10, 14 and 19. If 14 is lost, the link in 19 shows it. If 19 is lost, only
//! the catalog does.
//!
//! A missing record becomes a *hole* of the chunk, unless it was erased or has expired by the end of the read.

use std::collections::{HashSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::batch::SessionSpan;
use super::batch::records::BatchRecords;
use super::catalog_session::CatalogSession;
use super::chunk::{ChunkEvent, ChunkKind, ChunkRequest, DuplicateEvent, StreamChunk};
use super::numbering::{Sequence, StreamNumbering};
use crate::cluster::ClusterContext;
use crate::cluster::nats::{StoredRecord, StreamReader, SubjectScan};
use crate::cluster::record::{ParsedRecord, RecordTopic};
use crate::relay::buffer::{EventSortKey, agent_hash};
use crate::relay::event::{Parser, Scope};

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
        catalog.expire_before(Sequence::new(first));
        context.erasures().expire_before(first);
    }
    Ok(())
}

struct MissingRecord {
    sequence: Sequence,
    /// A bound on the arrival numbers of the record's events.
    lost_until: u64,
}

/// The state of a pass over one session's subject, or over the whole stream.
struct Pass<'a> {
    session: Option<&'a Arc<str>>,
    first: Sequence,
    /// Follows the last record that was read.
    next: Sequence,
    /// The writer and the number of each record that was read. Links identify a record by these.
    seen: HashSet<(u64, u64)>,
    /// The records of which a later copy was skipped. Their first copy may precede the pass, or be lost.
    repeats: HashSet<(u64, u64)>,
    /// The last arrival number of each record ahead whose loss no link may show.
    unlinked: VecDeque<u64>,
    events: VecDeque<ChunkEvent>,
    bytes: usize,
}

pub(super) struct ChunkReader<'a> {
    context: &'a ClusterContext,
    parser: &'a mut Parser,
    request: &'a ChunkRequest,
    /// The ranges in which the leader lacks an expected record. Later attempts do not ask again.
    confirmed_losses: &'a mut HashSet<RangeInclusive<Sequence>>,
    numbering: StreamNumbering,
    is_part: bool,
    bytes_max: usize,
    chunk: StreamChunk,
    missing: Vec<MissingRecord>,
    /// The session and fingerprint of each event in the chunk.
    identities: HashSet<(Arc<str>, u128)>,
}

impl<'a> ChunkReader<'a> {
    pub(super) fn new(
        context: &'a ClusterContext,
        parser: &'a mut Parser,
        request: &'a ChunkRequest,
        confirmed_losses: &'a mut HashSet<RangeInclusive<Sequence>>,
    ) -> Self {
        let catalog = context.catalog();
        let is_part = !matches!(request.key.kind, ChunkKind::Window(_));
        let bytes_max = if is_part { catalog.bytes_max() } else { WINDOW_BYTES_MAX.min(catalog.bytes_max() / 4) };
        let until = request.until.unwrap_or(catalog.last_read_arrival());
        let session = if let ChunkKind::Part(name) = &request.key.kind { catalog.session(name) } else { None };
        let session_end =
            session.filter(|session| session.last_arrival() <= until).and_then(CatalogSession::highest_position);
        let chunk = StreamChunk { until, session_end, ..StreamChunk::default() };
        Self {
            context,
            parser,
            request,
            confirmed_losses,
            numbering: catalog.stream_numbering(),
            is_part,
            bytes_max,
            chunk,
            missing: Vec::new(),
            identities: HashSet::new(),
        }
    }

    /// Returns the chunk's events in order of arrival, without duplicates.
    pub(super) async fn read_unique_events(mut self) -> Result<StreamChunk, String> {
        match &self.request.key.kind {
            ChunkKind::Part(name) => self.read_subject_records(Some(name)).await?,
            ChunkKind::Window(None) => self.read_subject_records(None).await?,
            ChunkKind::Window(Some(names)) => {
                for name in names {
                    if !self.context.catalog().may_have_events_after(name, self.request.key.after) {
                        continue;
                    }
                    self.read_subject_records(Some(name)).await?;
                    self.sort_and_truncate_window();
                }
            }
        }

        // Retention may have overtaken the reader. Only the records that are still stored are certain to be contiguous.
        update_catalog_expiry(self.context).await?;
        Ok(self.into_chunk())
    }

    /// Drops the expired events, and turns the other missing records into holes.
    fn into_chunk(mut self) -> StreamChunk {
        let floor = self.context.catalog().last_expired_arrival();
        // Several checks can find the same record.
        self.missing.dedup_by_key(|record| record.sequence);

        let mut chunk = self.chunk;
        let lost = self.missing.iter().filter(|record| self.numbering.arrival_before_sequence(record.sequence) > floor);
        chunk.first_lost = lost.clone().map(|record| self.numbering.arrival_at_end_of(record.sequence)).min();
        chunk.last_lost = lost.clone().map(|record| self.numbering.arrival_at_end_of(record.sequence)).max();
        chunk.holes = lost.map(|record| chunk.until.min(record.lost_until)).collect();
        chunk.holes.sort_unstable();
        // The loss watermarks already tell cursors of the losses that the feed has found.
        let reported = self.context.catalog().loss_watermarks().unattributed;
        chunk.holes.retain(|hole| self.is_part || *hole > reported);

        chunk.events.retain(|event| event.key.arrival() > floor);
        chunk
    }

    /// Builds the chunk from a batch's records, and subtracts its size from `bytes_left`. Returns `None` if it lacks a
    /// record or does not fit.
    pub(super) async fn read_from_batch(
        mut self,
        records: &BatchRecords,
        spans: &[SessionSpan],
        bytes_left: &mut usize,
    ) -> Option<StreamChunk> {
        let mut bytes = 0;
        for span in spans {
            let mut pass = self.begin_pass(Some(&span.name), span.checked_from);
            for stored in records.of_span(span)? {
                self.add_record(&mut pass, stored);
                if bytes + pass.bytes > *bytes_left {
                    return None;
                }
                tokio::task::consume_budget().await;
            }

            bytes += pass.bytes;
            self.chunk.events.extend(pass.events);
        }

        *bytes_left -= bytes;
        self.chunk.events.sort_by_key(|event| event.key.arrival());
        Some(self.into_chunk()).filter(|chunk| chunk.holes.is_empty())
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

    /// Returns whether the chunk may need records of a dropped session from a replica, which can lag.
    fn may_need_dropped_session_from_replica(&self, name: &str) -> bool {
        let catalog = self.context.catalog();
        self.context.stream.is_replicated()
            && catalog.session(name).is_none()
            && self.request.key.after < catalog.last_dropped_arrival()
            && catalog.may_have_dropped_session(name)
    }

    /// Reads the records of one session, or all. A session's next record is read too, because it links to the last.
    async fn read_subject_records(&mut self, name: Option<&Arc<str>>) -> Result<(), String> {
        let context = self.context;
        let numbering = self.numbering;
        let after = self.request.key.after;
        let first = numbering.sequence_of_arrival(after + 1).max(Sequence::FIRST);
        let end = numbering.sequence_of_arrival(self.chunk.until);
        let topic = name.map(|name| RecordTopic::for_session(name));

        let is_dropped = name.is_some_and(|name| self.may_need_dropped_session_from_replica(name));
        let newest = match topic {
            // The leader's count of records shows the end only to a reader that begins at the first record.
            Some(topic) if is_dropped && first > Sequence::FIRST => {
                Some(context.dropped_session_ends.find(context, topic, self.chunk.until).await?)
            }
            _ => name.and_then(|name| Some(context.catalog().session(name)?.last_arrival())),
        };
        if newest.is_some_and(|newest| newest <= after) {
            return Ok(());
        }

        let subject = topic.map(|topic| topic.subject(&context.settings.name)).unwrap_or_default();
        let last = newest.map(|newest| numbering.sequence_of_arrival(newest));
        let is_retained = || newest > Some(context.catalog().last_expired_arrival());
        // After a loss, a record beyond the last known event may link to an event that the catalog lacks.
        let is_last_certain = newest > Some(context.catalog().loss_watermarks().unattributed);

        let mut reader = context.stream.open_reader(first.get(), subject.clone()).await?;
        let mut scan = SubjectScan::new(&context.stream, &subject, end.get());
        let mut pass = self.begin_pass(name, first);
        let mut is_done = false;
        while !is_done {
            let stored = match (name, last) {
                // A heartbeat soon follows any record.
                (None, _) => Some(reader.next_record().await?),
                (_, None) if is_dropped => scan.next_record(&mut reader).await?,
                (_, Some(last)) if pass.next <= last && is_retained() => {
                    self.next_expected_record(&mut reader, &subject, pass.next..=last).await?
                }
                _ => reader.next_stored_record().await?,
            };
            let Some(stored) = stored else {
                is_done = true;
                break;
            };

            let sequence = Sequence::new(stored.sequence);
            is_done = sequence >= end || (is_last_certain && Some(sequence) >= last);
            // A replica that is still catching up starts earlier than requested.
            if sequence < pass.next {
                continue;
            }
            self.advance_past(&mut pass, sequence);
            self.add_record(&mut pass, &stored);

            // The next window continues where this one ends. A part must be sorted as a whole, so it cannot end early.
            if pass.bytes > self.bytes_max && !self.is_part {
                self.chunk.until = self.chunk.until.min(numbering.arrival_at_end_of(sequence));
                break;
            }
            self.drop_oldest_events_over_limit(&mut pass);
            tokio::task::consume_budget().await;
        }
        reader.close().await;
        if let Some(topic) = topic {
            let erased_at = context.erasures().erased_at(topic);
            scan.check_against_erasure(topic, erased_at).await?;
        }

        if is_done && let Some(newest) = newest {
            let sequence = numbering.sequence_of_arrival(newest);
            let has_ended_early = pass.next <= end.min(sequence);
            if has_ended_early && !self.is_erased(topic, sequence) {
                self.missing.push(MissingRecord { sequence, lost_until: newest });
            }
        }
        self.chunk.events.extend(pass.events);
        Ok(())
    }

    /// Returns the next record of a subject that should have one in `expected`. Waits for a replica that lags, unless
    /// an earlier attempt has found that the leader lacks the record too.
    async fn next_expected_record(
        &mut self,
        reader: &mut StreamReader,
        subject: &str,
        expected: RangeInclusive<Sequence>,
    ) -> Result<Option<StoredRecord>, String> {
        if self.confirmed_losses.contains(&expected) {
            return reader.next_stored_record().await;
        }

        let numbers = expected.start().get()..=expected.end().get();
        let stored = self.context.stream.next_expected_record(reader, subject, numbers).await?;
        if stored.is_none() {
            self.confirmed_losses.insert(expected);
        }
        Ok(stored)
    }

    fn is_erased(&self, topic: Option<RecordTopic>, sequence: Sequence) -> bool {
        self.context.erasures().is_forgotten(topic, sequence.get())
    }

    fn begin_pass<'name>(&self, session: Option<&'name Arc<str>>, first: Sequence) -> Pass<'name> {
        let unlinked = session
            .map(|name| self.context.catalog().unlinked_records(name, self.request.key.after, self.chunk.until))
            .unwrap_or_default();
        Pass {
            session,
            first,
            next: first,
            seen: HashSet::new(),
            repeats: HashSet::new(),
            unlinked,
            events: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Moves a pass beyond a record. In the whole stream, skipped records are missing unless they were erased.
    fn advance_past(&mut self, pass: &mut Pass<'_>, sequence: Sequence) {
        let has_skipped_records = pass.session.is_none() && sequence > pass.next;
        if has_skipped_records && !self.context.erasures().covers(pass.next.get()..sequence.get()) {
            let lost_until = self.numbering.arrival_before_sequence(sequence);
            self.missing.push(MissingRecord { sequence: sequence.previous(), lost_until });
        }
        pass.next = sequence + 1;
    }

    /// Notes the unlinked records that a pass has skipped to reach this one.
    fn check_unlinked_records(&mut self, pass: &mut Pass<'_>, stored: &StoredRecord) {
        let reached = Sequence::new(stored.sequence);
        let passed = pass.unlinked.partition_point(|arrival| *arrival <= self.numbering.arrival_at_end_of(reached));

        for arrival in pass.unlinked.drain(..passed) {
            let sequence = self.numbering.sequence_of_arrival(arrival);
            if sequence < reached && !self.is_erased(stored.topic, sequence) {
                self.missing.push(MissingRecord { sequence, lost_until: arrival });
            }
        }
    }

    /// Checks a record's links and adds its events, unless it is erased, invalid or repeated.
    fn add_record(&mut self, pass: &mut Pass<'_>, stored: &StoredRecord) {
        self.check_unlinked_records(pass, stored);

        let sequence = Sequence::new(stored.sequence);
        if self.is_erased(stored.topic, sequence) {
            return;
        }

        let Ok(record) = ParsedRecord::parse(&stored.payload) else { return };
        let id = (record.instance, record.number);
        let is_known_repeat = |sequence| self.context.catalog().is_duplicate_record(sequence);
        if is_known_repeat(sequence) {
            pass.repeats.insert(id);
        }
        if pass.repeats.contains(&id) || !pass.seen.insert(id) {
            return;
        }

        let lost_until = self.numbering.arrival_before_sequence(sequence);
        for link in record.predecessor_links() {
            let linked = Sequence::new(link.sequence);
            let is_skipped_repeat = pass.repeats.contains(&link.id()) && is_known_repeat(linked);
            let is_read = pass.seen.contains(&link.id()) || is_skipped_repeat;
            if linked >= pass.first && !is_read && !self.is_erased(stored.topic, linked) {
                self.missing.push(MissingRecord { sequence: linked, lost_until });
            }
        }

        pass.bytes += RECORD_BYTES + self.add_events(&record, sequence, pass.session, &mut pass.events);
    }

    fn drop_oldest_events_over_limit(&mut self, pass: &mut Pass<'_>) {
        while pass.bytes > self.bytes_max
            && let Some(dropped) = pass.events.pop_front()
        {
            pass.bytes -= dropped.memory_bytes();
            self.chunk.is_oversized = true;
            self.chunk.dropped = self.chunk.dropped.max(dropped.position);
            self.identities.remove(&(dropped.session, dropped.fingerprint));
        }
    }

    /// Adds a record's events that belong in the chunk. Returns their size in bytes.
    fn add_events(
        &mut self,
        record: &ParsedRecord<'_>,
        sequence: Sequence,
        wanted: Option<&Arc<str>>,
        events: &mut VecDeque<ChunkEvent>,
    ) -> usize {
        let range = self.request.key.after + 1..=self.chunk.until;
        let lines = record.lines(self.numbering.feed_index(sequence));
        let mut bytes = 0;

        for (arrival, line) in lines.filter(|(arrival, _)| range.contains(arrival)) {
            let Some(event) = line.event(self.parser) else { continue };
            let Some(name) = event.session().filter(|name| wanted.is_none_or(|wanted| **wanted == **name)) else {
                continue;
            };
            if event.is_eviction_mark() {
                let loss = event.position().map(|position| (position, event.marks_unsequenced_loss()));
                self.chunk.marked_loss = self.chunk.marked_loss.max(loss);
                continue;
            }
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
                self.chunk.duplicates.push(DuplicateEvent { arrival });
            }
        }

        bytes
    }
}
