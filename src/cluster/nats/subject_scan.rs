//! Reads one subject to its end. NATS may place a reader on a replica that lags, so the leader must confirm the end.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::pull;
use futures_util::TryStreamExt;
use tokio::time::timeout;

use super::reader::{READ_TIMEOUT, StoredRecord, StreamReader};
use super::{NatsStream, error_text};
use crate::cluster::sequence_set::SequenceSet;

/// How long a reader waits for an expected record that its NATS server lacks, before it checks that the record exists.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

/// The leader's count of a subject's records, with the bounds of its whole stream.
struct LeaderCount {
    records: u64,
    first_sequence: u64,
    last_sequence: u64,
}

/// The progress of a reader that began at the first record of a subject.
pub(in crate::cluster) struct SubjectScan<'a> {
    stream: &'a NatsStream,
    subject: &'a str,
    /// A sequence number that the stream is known to have reached.
    reached: u64,
    delivered: SequenceSet,
}

impl<'a> SubjectScan<'a> {
    pub(in crate::cluster) fn new(stream: &'a NatsStream, subject: &'a str, reached: u64) -> Self {
        Self { stream, subject, reached, delivered: SequenceSet::default() }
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

    async fn wait_for_late_record(&self, reader: &mut StreamReader) -> Result<Option<StoredRecord>, String> {
        let started = Instant::now();

        // The leader is asked repeatedly, because it may discard the records that the replica lacks.
        while !self.matches_leader().await? {
            if started.elapsed() >= READ_TIMEOUT {
                return Err("a NATS replica does not have the same records as the stream's leader".to_owned());
            }
            if let Ok(stored) = timeout(REPLICA_TIMEOUT, reader.next_record()).await {
                return stored.map(Some);
            }
        }
        Ok(None)
    }

    async fn matches_leader(&self) -> Result<bool, String> {
        let leader = self.stream.count_records_on_leader(self.subject).await?;
        // Records that the leader has discarded must not make up for newer ones that the replica lacks.
        let delivered = self.delivered.count_from(leader.first_sequence);
        if !self.stream.is_replicated() {
            return Ok(delivered >= leader.records);
        }

        // A deposed leader can answer with an old state.
        let is_current = leader.last_sequence >= self.reached;
        // A replica with more records than the leader has yet to apply a purge, and whatever followed it.
        Ok(is_current && (leader.records == 0 || delivered == leader.records))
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
        if self.count_records_on_leader(subject).await?.records == 0 {
            return Ok(None);
        }
        if let Ok(stored) = timeout(REPLICA_TIMEOUT, reader.next_record()).await {
            return stored.map(Some);
        }

        reader.release_consumer().await;
        if self.find_last_sequence(subject, *expected.end()).await? < Some(*expected.start()) {
            return Ok(None);
        }

        *reader = self.open_reader(*expected.start(), subject.to_owned()).await?;
        reader.next_record().await.map(Some)
    }

    /// Returns the sequence number of a subject's last record up to `end`, by reading the headers of all its records.
    ///
    /// `STREAM.MSG.GET` would need only one request, but its reply can exceed `max_payload` and disconnect a leaf node.
    pub(in crate::cluster) async fn find_last_sequence(&self, subject: &str, end: u64) -> Result<Option<u64>, String> {
        let headers =
            pull::Config { filter_subject: subject.to_owned(), headers_only: true, ..pull::Config::default() };
        let mut reader = self.create_reader(headers).await?;
        let mut scan = SubjectScan::new(self, subject, end);

        let mut last = None;
        while let Some(stored) = scan.next_record(&mut reader).await?
            && stored.sequence <= end
        {
            last = Some(stored.sequence);
            tokio::task::consume_budget().await;
        }

        reader.close().await;
        Ok(last)
    }

    async fn count_records_on_leader(&self, subject: &str) -> Result<LeaderCount, String> {
        let stream = self.jetstream.get_stream_no_info(&self.config.name).await.map_err(error_text)?;
        let mut subjects = stream.info_with_subjects(subject).await.map_err(error_text)?;
        let records = subjects.try_next().await.map_err(error_text)?.map_or(0, |(_, count)| count as u64);

        let state = &subjects.info.state;
        Ok(LeaderCount { records, first_sequence: state.first_sequence, last_sequence: state.last_sequence })
    }
}
