//! Indexes the records that are too old for the cores' buffers. Only their sessions, open questions and cursor tags
//! matter.

use super::ClusterNode;
use crate::cluster::archive::numbering::{Sequence, StreamNumbering};
use crate::cluster::end_witnesses::EndWitnesses;
use crate::cluster::erasure::log::ErasureNote;
use crate::cluster::nats::StoredRecord;
use crate::cluster::record::{ParsedRecord, RESTORED, RecordLine};
use crate::cluster::record_continuity::{ContinuityCheck, RecordOrder};

impl ClusterNode {
    pub(super) fn index_record(&mut self, stored: &StoredRecord) {
        self.advance_catalog(stored.sequence);
        self.view.sequence = stored.sequence;
        self.view.time_ms = stored.time_ms;
        self.context.metrics.cluster_lag_records.set(stored.pending);

        if stored.payload.trim_ascii_end() == RESTORED {
            self.view.witnesses.mark_unvouched_until(stored.sequence);
            return self.view.issuers.revoke(u64::MAX);
        }
        if let Some(ErasureNote::Forget { session, .. }) = ErasureNote::from_record(stored) {
            self.context.catalog().erase_session(&session);
            return self.view.questions.erase_session(&session);
        }

        let Ok(record) = ParsedRecord::parse(&stored.payload) else { return };
        let is_repeat = loop {
            match self.view.continuity.check_record_order(&record, stored.topic, stored.sequence) {
                // The hole resets the check, so the second pass accepts the record.
                RecordOrder::AfterGap => self.on_missing_record(stored.sequence),
                order => break matches!(order, RecordOrder::Repeat),
            }
        };

        let mut catalog = self.context.catalog();
        catalog.on_record(stored, Some(&record), is_repeat);
        if is_repeat {
            return;
        }

        self.view.issuers.on_record(record.instance, stored);
        self.view.witnesses.on_record(record.instance, stored.time_ms);
        for (arrival, line) in record.lines(self.view.base + stored.sequence) {
            if let RecordLine::Note(note, _) = &line {
                self.view.issuers.on_note(record.instance, note, (stored.sequence, stored.time_ms));
                self.view.witnesses.on_note(record.instance, note, stored.sequence);
                self.view.questions.track_asker_from_note(record.instance, stored, note);
            }
            if let Some(event) = line.event(&mut self.parser) {
                catalog.add_event(&event, arrival);
                self.view.questions.index_event(&self.context.shared, record.instance, stored, &event, arrival);
            }
        }
    }

    /// Makes the catalog begin again with the next record.
    pub(super) fn restart_catalog_indexing(&mut self) {
        self.view.sequence = 0;
        self.view.witnesses = EndWitnesses::default();
        self.view.continuity = ContinuityCheck::default();
    }

    /// Ends indexing, before the refill's first record, which has the sequence number `first`.
    pub(super) fn finish_catalog_indexing(&mut self, first: u64) {
        self.advance_catalog(first);
        self.send_question_tables();
        self.may_write = true;
        // The writer resends a record that was only indexed, and that copy must not count as a repeat.
        self.view.continuity = ContinuityCheck::default();
        if first > 1 && !self.view.follows_gap && self.view.copy.is_none() {
            tracing::info!("indexed the sessions in the NATS stream");
        }
    }

    /// Begins the catalog if `sequence` is the first record read. Otherwise notes any records that were skipped.
    fn advance_catalog(&mut self, sequence: u64) {
        if self.view.sequence == 0 {
            self.context
                .catalog()
                .reset_for_stream(StreamNumbering::with_base(self.view.base), Sequence::new(sequence));
            self.view.questions.reset_question_tables(&self.context.shared);
            if sequence > 1 {
                self.view.questions.record_unread_removal(self.context.stream.take_removal());
            }
        } else if sequence > self.view.sequence + 1 {
            self.on_missing_record(sequence);
        }
    }

    fn on_missing_record(&mut self, sequence: u64) {
        self.context.catalog().on_missing_record(Sequence::new(sequence));
        self.view.continuity = ContinuityCheck::default();
    }
}
