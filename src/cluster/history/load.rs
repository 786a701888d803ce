//! Reads one session from the stream into a directory.
//!
//! If a record is missing, only the events after it are loaded. A resume from an earlier position then gets a gap
//! notice, as it does after an eviction.

use std::collections::{HashSet, VecDeque};

use super::HistoryJob;
use crate::base::segment_pool::{PoolBudget, SegmentPool};
use crate::cluster::ClusterContext;
use crate::cluster::nats::RETRY_DELAY;
use crate::cluster::record::{ClusterNote, ParsedRecord, RecordLine, RecordLink, RecordTopic};
use crate::relay::Directory;
use crate::relay::buffer::NewEvent;
use crate::relay::event::{Event, Parser, Position, Scope};

/// NATS may place a consumer on a server that has just failed or lacks records. Each attempt gets a new consumer.
const READ_ATTEMPTS: u32 = 4;
/// The memory that a record takes in addition to its payload.
const RECORD_OVERHEAD_BYTES: usize = 96;

/// A session's events from the stream.
pub(super) struct SessionHistory {
    pub directory: Directory,
    /// No record from this sequence number on was left out.
    pub complete_from: u64,
    /// The highest position, if a gap in the stream may hide later events.
    pub uncertain_after: Option<Position>,
}

/// A session's records with their sequence numbers.
struct SessionRecords {
    records: VecDeque<(u64, Vec<u8>)>,
    complete_from: u64,
}

/// Loads the job's session up to the sequence number `until`. The records and the result may each use `bytes_max`.
pub(super) async fn load(
    context: &ClusterContext,
    parser: &mut Parser,
    job: &HistoryJob,
    until: u64,
    bytes_max: usize,
) -> Result<SessionHistory, String> {
    let mut attempts = 0;
    let (read, has_gap) = loop {
        attempts += 1;
        match SessionRecords::read(context, job, until, bytes_max).await {
            Ok(mut read) => {
                let has_gap = read.drop_before_gap(job);
                if !has_gap || attempts == READ_ATTEMPTS || !context.stream.is_replicated() {
                    break (read, has_gap);
                }
            }
            Err(error) if attempts == READ_ATTEMPTS => return Err(error),
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    if has_gap {
        context.metrics.cluster_gaps.increment();
        tracing::error!(
            session = ?crate::base::excerpt::excerpt(&job.request.session),
            before_sequence = read.complete_from,
            "the NATS stream has lost part of a session's history, so consumers that need that part get a \
             replay-exhausted notice instead; check the NATS servers' logs for storage or replication errors"
        );
    }
    context.metrics.cluster_cold_reads.add(u64::from(!read.records.is_empty()));
    Ok(read.into_history(parser, job, bytes_max).await)
}

impl SessionRecords {
    /// Returns the newest `bytes_max` bytes of the records that a job needs, up to the sequence number `until`.
    async fn read(context: &ClusterContext, job: &HistoryJob, until: u64, bytes_max: usize) -> Result<Self, String> {
        let subject = RecordTopic::session(&job.request.session).subject(&context.settings.name);
        let (mut records, mut bytes, mut complete_from) = (VecDeque::new(), 0, job.first_needed());
        let last = context.stream.last_of(&subject).await?.filter(|last| *last >= complete_from);
        // nats-server 2.9 finds no last record if that record was deleted, even though older ones remain.
        if last.is_none() && job.base == 0 && job.newest.is_empty() && !job.is_catching_up() {
            complete_from = complete_from.max(context.stream.ensure().await?.state.first_sequence);
            return Ok(Self { records, complete_from });
        }
        let mut reader = context.stream.read(complete_from, subject).await?;
        let mut is_done = last.is_none() && reader.is_empty();
        while !is_done {
            let record = reader.next().await?;
            is_done = record.sequence >= until || last.map_or(record.pending == 0, |last| record.sequence >= last);
            if record.sequence <= until {
                bytes += record.payload.len() + RECORD_OVERHEAD_BYTES;
                // The copy releases the connection's read buffer, which also holds other records.
                records.push_back((record.sequence, record.payload.to_vec()));
            }
            while let Some((dropped, payload)) = records.pop_front_if(|_| bytes > bytes_max) {
                bytes -= payload.len() + RECORD_OVERHEAD_BYTES;
                complete_from = dropped + 1;
            }
        }
        // Retention may have overtaken the reader. Only the records that are still stored are certain to be contiguous.
        complete_from = complete_from.max(context.stream.ensure().await?.state.first_sequence);
        records.retain(|(sequence, _)| *sequence >= complete_from);
        Ok(Self { records, complete_from })
    }

    /// Drops repeated records, and every record before the last link to a missing one. Returns whether one is missing.
    fn drop_before_gap(&mut self, job: &HistoryJob) -> bool {
        let (mut seen, mut cut, from) = (HashSet::new(), None, self.complete_from);
        let is_missing = |link: &RecordLink, seen: &HashSet<_>| link.sequence >= from && !seen.contains(&link.id());
        self.records.retain(|(sequence, payload)| {
            let Ok(record) = ParsedRecord::parse(payload) else { return false };
            let is_first_copy = seen.insert((record.instance, record.number));
            if is_first_copy && record.links().any(|link| is_missing(link, &seen)) {
                cut = Some(*sequence);
            }
            is_first_copy
        });
        // No record links to the session's newest records, but this relay remembers them.
        if job.newest.iter().any(|link| is_missing(link, &seen)) {
            cut = cut.max(Some(job.sequence + 1));
        }
        self.complete_from = cut.unwrap_or(from);
        self.records.retain(|(sequence, _)| *sequence >= self.complete_from);
        cut.is_some()
    }

    async fn into_history(self, parser: &mut Parser, job: &HistoryJob, bytes_max: usize) -> SessionHistory {
        let empty = || Directory::new(SegmentPool::new(PoolBudget::new(bytes_max)), u32::MAX as usize, 1);
        let (mut directory, mut uncertain_after, name) = (empty(), None, &*job.request.session);
        for (sequence, payload) in self.records {
            let Ok(record) = ParsedRecord::parse(&payload) else { continue };
            for (arrival, line) in record.lines(job.base + sequence) {
                let (raw, is_command) = match line {
                    RecordLine::Event(raw) => (raw, false),
                    RecordLine::Note(ClusterNote::Settled { .. }, raw) => (raw, true),
                    _ => continue,
                };
                let Ok(event) = parser.parse(raw) else { continue };
                if event.session() != Some(name) || (event.scope() == Scope::Command) != is_command {
                    continue;
                }
                // A relay cannot link to a record that it never read. So up to a known gap, positions are checked too.
                if let Some(position) = event.position().filter(|position| Some(*position) > uncertain_after) {
                    if uncertain_after.is_some_and(|highest| !position.follows(highest)) {
                        directory = empty();
                    }
                    uncertain_after = job.is_before_gap(sequence).then_some(position);
                }
                admit(&mut directory, name, &event, arrival);
            }
            tokio::task::consume_budget().await;
        }
        SessionHistory { directory, complete_from: self.complete_from, uncertain_after }
    }
}

/// Adds an event, evicting the session's lowest positions if memory is short.
fn admit(directory: &mut Directory, session: &str, event: &Event<'_>, arrival: u64) {
    let new = NewEvent {
        raw: event.raw(),
        position: event.position(),
        fingerprint: event.fingerprint(),
        arrival,
        outline: event.outline(),
    };
    loop {
        if let Ok(written) = directory.write(session, &new, arrival) {
            if let Some(id) = written.session.filter(|_| written.created && event.scope() != Scope::Command) {
                directory.set_agent(id, event.agent());
            }
            return;
        }
        if directory.session(session).is_none_or(|id| directory.trim_lowest(id, new.raw.len()) == 0) {
            directory.write_unkept(session, &new, arrival);
            return;
        }
    }
}
