//! Reads a batch's records from NATS, and groups them by session.

use std::collections::HashMap;

use bytes::Bytes;

use super::{Batch, Delivery, SessionSpan, bounds_of, spans_of};
use crate::base::memory_footprint;
use crate::cluster::ClusterContext;
use crate::cluster::archive::numbering::Sequence;
use crate::cluster::nats::{StoredRecord, StreamReader};
use crate::cluster::record::RecordTopic;

/// A session's records from `first` to `last`, in order.
struct SessionRecords {
    first: Sequence,
    last: Sequence,
    records: Vec<StoredRecord>,
}

pub(in crate::cluster::archive) struct BatchRecords {
    sessions: HashMap<RecordTopic, SessionRecords>,
    /// The first record of any subject that was neither delivered nor erased.
    first_skipped: Sequence,
}

impl BatchRecords {
    /// Makes one attempt to read the records. Stops early once they take `bytes_max` of memory.
    pub(in crate::cluster::archive) async fn read(
        context: &ClusterContext,
        batch: &Batch,
        bytes_max: usize,
    ) -> Result<Self, String> {
        let mut sessions = HashMap::new();
        for span in spans_of(&batch.members) {
            let empty = SessionRecords { first: span.first, last: span.last, records: Vec::new() };
            let session = sessions.entry(RecordTopic::for_session(&span.name)).or_insert(empty);
            session.first = session.first.min(span.first);
            session.last = session.last.max(span.last);
        }

        let (first, last) = bounds_of(&batch.members).ok_or("the batch is empty")?;
        let mut reader = match batch.delivery {
            Delivery::AllSubjects => context.stream.open_reader(first.get(), String::new()).await?,
            Delivery::OwnSubjects => {
                let subjects = sessions.keys().map(|topic| topic.subject(&context.settings.name)).collect();
                context.stream.open_reader_of_subjects(first.get(), subjects).await?
            }
        };
        reader.enable_slow_start(context.stream.round_trip_time());

        let mut this = Self { sessions, first_skipped: first };
        let result = this.receive(context, &mut reader, batch.delivery, last, bytes_max).await;
        reader.close().await;
        result.map(|()| this)
    }

    async fn receive(
        &mut self,
        context: &ClusterContext,
        reader: &mut StreamReader,
        delivery: Delivery,
        last: Sequence,
        bytes_max: usize,
    ) -> Result<(), String> {
        let mut next = self.first_skipped;
        let mut bytes = 0;

        while next <= last && bytes < bytes_max {
            let stored = match delivery {
                // A heartbeat soon follows any record.
                Delivery::AllSubjects => Some(reader.next_record().await?),
                Delivery::OwnSubjects => reader.next_stored_record().await?,
            };
            let Some(stored) = stored else { break };

            // A replica that is still catching up starts earlier than requested.
            let sequence = Sequence::new(stored.sequence);
            if sequence < next {
                continue;
            }

            if self.first_skipped == next && context.erasures().covers(next.get()..sequence.get()) {
                self.first_skipped = sequence + 1;
            }
            next = sequence + 1;
            bytes += self.keep_if_needed(stored);
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Keeps a record if a span includes it. Returns the memory that this takes.
    fn keep_if_needed(&mut self, stored: StoredRecord) -> usize {
        let Some(session) = stored.topic.and_then(|topic| self.sessions.get_mut(&topic)) else { return 0 };
        if !(session.first..=session.last).contains(&Sequence::new(stored.sequence)) {
            return 0;
        }

        // The original shares the connection's read buffer, and would keep all of that allocated.
        let payload = Bytes::copy_from_slice(&stored.payload);
        let bytes = memory_footprint::allocation_bytes(payload.len());
        session.records.push(StoredRecord { payload, ..stored });
        bytes + memory_footprint::collection_item_bytes::<StoredRecord>()
    }

    /// Returns a span's records, unless its end may be missing. Their links show any other loss.
    pub(in crate::cluster::archive) fn of_span(&self, span: &SessionSpan) -> Option<&[StoredRecord]> {
        let all = &self.sessions.get(&RecordTopic::for_session(&span.name))?.records;
        let start = all.partition_point(|record| record.sequence < span.first.get());
        let end = all.partition_point(|record| record.sequence <= span.last.get());
        let records = all.get(start..end)?;

        let has_last = records.last().is_some_and(|record| record.sequence == span.last.get());
        (has_last || span.last < self.first_skipped).then_some(records)
    }
}
