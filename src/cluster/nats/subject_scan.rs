//! Reads one subject to its end. NATS may place a reader on a replica that lags, so the leader must confirm the end.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::{DeliverPolicy, pull};
use futures_util::TryStreamExt;
use tokio::time::timeout;

use super::reader::{READ_TIMEOUT, StoredRecord, StreamReader};
use super::{NatsStream, error_text};
use crate::cluster::record::RecordTopic;
use crate::cluster::sequence_set::SequenceSet;

/// How long a reader waits for an expected record that its NATS server lacks, before it checks that the record exists.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);
/// How often in a row the leader is asked while a subject's records keep expiring. The scan then waits and asks again.
const CONFIRMATIONS_MAX: u32 = 4;

/// The leader's count of a subject's records, with the bounds of its whole stream.
#[derive(Clone, Copy)]
struct LeaderCount {
    records: u64,
    first_sequence: u64,
    last_sequence: u64,
    /// How many records the stream lacks between those bounds.
    deleted: u64,
}

/// The progress of a reader that began at the first record of a subject.
pub(in crate::cluster) struct SubjectScan<'a> {
    stream: &'a NatsStream,
    subject: &'a str,
    /// A sequence number that the stream is known to have reached.
    reached: u64,
    delivered: SequenceSet,
    /// The reply that ended the scan.
    confirmation: Option<LeaderCount>,
}

impl<'a> SubjectScan<'a> {
    pub(in crate::cluster) fn new(stream: &'a NatsStream, subject: &'a str, reached: u64) -> Self {
        Self { stream, subject, reached, delivered: SequenceSet::default(), confirmation: None }
    }

    /// Returns the next record, or `None` once `reader` has delivered the records that the leader has. A replica that
    /// lags for longer than [`READ_TIMEOUT`] causes an error.
    pub(in crate::cluster) async fn next_record(
        &mut self,
        reader: &mut StreamReader,
    ) -> Result<Option<StoredRecord>, String> {
        let next = match reader.next_stored_record().await? {
            Some(stored) => Some(stored),
            None => self.wait_for_late_record(reader).await?,
        };

        if let Some(stored) = &next {
            self.delivered.insert(stored.sequence);
        }
        Ok(next)
    }

    /// Returns the sequence number of the subject's last record up to `reached`, by reading all its records' headers.
    ///
    /// `STREAM.MSG.GET` would need only one request, but its reply can exceed `max_payload` and disconnect a leaf node.
    pub(in crate::cluster) async fn find_last_sequence(&mut self) -> Result<Option<u64>, String> {
        let headers =
            pull::Config { filter_subject: self.subject.to_owned(), headers_only: true, ..pull::Config::default() };
        let mut reader = self.stream.create_reader(headers).await?;

        let mut last = None;
        while let Some(stored) = self.next_record(&mut reader).await?
            && stored.sequence <= self.reached
        {
            last = Some(stored.sequence);
            tokio::task::consume_budget().await;
        }

        reader.close().await;
        Ok(last)
    }

    async fn wait_for_late_record(&mut self, reader: &mut StreamReader) -> Result<Option<StoredRecord>, String> {
        let started = Instant::now();

        // The leader is asked repeatedly, because it may discard the records that the replica lacks.
        while !self.confirm_end().await? {
            if started.elapsed() >= READ_TIMEOUT {
                return Err("a NATS replica does not have the same records as the stream's leader".to_owned());
            }
            if let Ok(stored) = timeout(REPLICA_TIMEOUT, reader.next_record()).await {
                return stored.map(Some);
            }
        }
        Ok(None)
    }

    /// Asks the leader whether the reader has delivered all records, and remembers a reply that says so.
    pub(in crate::cluster) async fn confirm_end(&mut self) -> Result<bool, String> {
        let mut previous_records = None;

        // NATS reads its first sequence number before it counts, so records that expire in between can hide a lag.
        // If the next reply has the same count, none did.
        for _ in 0..CONFIRMATIONS_MAX {
            let leader = self.stream.count_records_on_leader(self.subject).await?;
            if !self.matches(leader) {
                return Ok(false);
            }

            let is_stable = previous_records.replace(leader.records) == Some(leader.records);
            if is_stable || leader.records == 0 || !self.stream.is_replicated() {
                self.confirmation = Some(leader);
                return Ok(true);
            }
        }

        Ok(false)
    }

    fn matches(&self, leader: LeaderCount) -> bool {
        // Records that the leader has discarded must not make up for newer ones that the replica lacks.
        let delivered = self.delivered.count_from(leader.first_sequence);
        if !self.stream.is_replicated() {
            return delivered >= leader.records;
        }

        // A deposed leader can answer with an old state.
        let is_current = leader.last_sequence >= self.reached;
        // A replica with more records than the leader has yet to apply a purge, and whatever followed it.
        is_current && (leader.records == 0 || delivered == leader.records)
    }

    /// Fails if the scan reached the leader's count only because its replica has yet to apply an erasure. `erased_at`
    /// is the sequence number of the latest erasure of the subject's `topic`, or 0.
    pub(in crate::cluster) async fn check_against_erasure(
        &self,
        topic: RecordTopic,
        erased_at: u64,
    ) -> Result<(), String> {
        let Some(leader) = self.confirmation else { return Ok(()) };

        let has_counted_erased =
            self.delivered.count_from(leader.first_sequence) > self.delivered.count_from(erased_at);
        let may_be_purged = leader.deleted > 0 && leader.records > 0;
        let start_sequence = self.delivered.last().max(erased_at) + 1;
        if !(self.stream.is_replicated() && has_counted_erased && may_be_purged) || start_sequence > self.reached {
            return Ok(());
        }

        // After an interrupted erasure, the leader has those records too, so counts cannot decide. A reader of all
        // subjects can, because it sees whether its replica has got as far as `reached`.
        let deliver_policy = DeliverPolicy::ByStartSequence { start_sequence };
        let headers = pull::Config { deliver_policy, headers_only: true, ..pull::Config::default() };
        let mut reader = self.stream.create_reader(headers).await?;

        let result = loop {
            let stored = reader.next_record().await?;
            if stored.topic == Some(topic) && (start_sequence..=self.reached).contains(&stored.sequence) {
                break Err("a NATS replica has yet to apply an erasure".to_owned());
            }
            if stored.sequence >= self.reached {
                break Ok(());
            }
            tokio::task::consume_budget().await;
        };

        reader.close().await;
        result
    }
}

impl NatsStream {
    /// Returns the next record for a reader of `subject` that expects one with a sequence number in `expected`.
    ///
    /// Returns `None` only if the leader has no such record either. The reader must then be closed. A replica that lags
    /// for longer than [`READ_TIMEOUT`] causes an error.
    pub(in crate::cluster) async fn next_expected_record(
        &self,
        reader: &mut StreamReader,
        subject: &str,
        expected: RangeInclusive<u64>,
    ) -> Result<Option<StoredRecord>, String> {
        if let Some(stored) = reader.next_stored_record().await? {
            return Ok(Some(stored));
        }

        // These two checks spare most reads the search below.
        if !self.has_records(subject).await? {
            return Ok(None);
        }
        if let Ok(stored) = timeout(REPLICA_TIMEOUT, reader.next_record()).await {
            return stored.map(Some);
        }

        reader.release_consumer().await;
        if SubjectScan::new(self, subject, *expected.end()).find_last_sequence().await? < Some(*expected.start()) {
            return Ok(None);
        }

        *reader = self.open_reader(*expected.start(), subject.to_owned()).await?;
        reader.next_record().await.map(Some)
    }

    pub(in crate::cluster) async fn has_records(&self, subject: &str) -> Result<bool, String> {
        Ok(self.count_records_on_leader(subject).await?.records > 0)
    }

    async fn count_records_on_leader(&self, subject: &str) -> Result<LeaderCount, String> {
        let stream = self.jetstream.get_stream_no_info(&self.config.name).await.map_err(error_text)?;
        let mut subjects = stream.info_with_subjects(subject).await.map_err(error_text)?;
        let records = subjects.try_next().await.map_err(error_text)?.map_or(0, |(_, count)| count as u64);

        let state = &subjects.info.state;
        let deleted = (state.last_sequence + 1).saturating_sub(state.first_sequence + state.messages);
        Ok(LeaderCount { records, first_sequence: state.first_sequence, last_sequence: state.last_sequence, deleted })
    }
}
