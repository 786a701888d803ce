//! The notes that an erasure leaves in the stream, by which relays tell erased records from lost ones.

use std::collections::HashMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::cluster::nats::StoredRecord;
use crate::cluster::record::{self, ParsedRecord, RecordTopic};
use crate::cluster::sequence_set::SequenceSet;

/// With this many blocks, a note fits in 4 KiB.
const BLOCKS_PER_NOTE: usize = 80;

/// The only line of a record of [`RecordTopic::Erasures`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::cluster) enum ErasureNote {
    /// Every relay forgets the session's earlier records here.
    Forget {
        session: String,
        /// Whether the stream was at its size limit, which the purge hides.
        #[serde(default)]
        was_full: bool,
    },
    /// These entries of a [`SequenceSet`] are about to be purged.
    Purge { blocks: Vec<(u64, u64)> },
}

impl ErasureNote {
    /// Returns the notes that announce the purge of these records.
    pub(super) fn for_purge(sequences: SequenceSet) -> Vec<Self> {
        sequences.into_blocks().chunks(BLOCKS_PER_NOTE).map(|blocks| Self::Purge { blocks: blocks.to_vec() }).collect()
    }

    /// Returns the whole record. Its number is 0, because it is not one of the writer's numbered records.
    pub(super) fn encode_record(&self, instance: u64) -> Vec<u8> {
        let mut payload = Vec::new();
        record::write_record_header(&mut payload, instance, 0, 1, &[]);
        payload.push(b'!');
        simd_json::to_writer(&mut payload, self).expect("a note has only strings and integers");
        payload
    }

    pub(in crate::cluster) fn from_record(stored: &StoredRecord) -> Option<Self> {
        if stored.topic != Some(RecordTopic::Erasures) {
            return None;
        }
        record::decode_json(ParsedRecord::parse(&stored.payload).ok()?.body().strip_prefix(b"!")?)
    }
}

/// The erasures that this relay knows of. It can be ahead of the feed.
#[derive(Default)]
pub(in crate::cluster) struct ErasureLog {
    purged: SequenceSet,
    /// The sequence number of each session's latest [`ErasureNote::Forget`], with the session's name.
    forgotten: HashMap<RecordTopic, (u64, String)>,
    /// The notes of that kind whose purge this relay has seen to be complete.
    finished: SequenceSet,
    /// The sequence numbers of the latest note, and of the latest [`ErasureNote::Purge`].
    last: u64,
    last_purge: u64,
}

impl ErasureLog {
    /// Applies a note. Notes must come in stream order.
    pub(super) fn add_note(&mut self, note: ErasureNote, sequence: u64) {
        self.last = sequence;

        match note {
            ErasureNote::Forget { session, .. } => {
                _ = self.forgotten.insert(RecordTopic::for_session(&session), (sequence, session))
            }
            ErasureNote::Purge { blocks } => {
                self.last_purge = sequence;
                for (block, bits) in blocks.into_iter().filter(|(block, _)| *block <= sequence / 64) {
                    self.purged.insert_block(block, bits);
                }
            }
        }
    }

    pub(in crate::cluster) fn last_note_sequence(&self) -> u64 {
        self.last
    }

    pub(in crate::cluster) fn last_purge_sequence(&self) -> u64 {
        self.last_purge
    }

    /// Returns whether erasures account for all of these records.
    pub(in crate::cluster) fn covers(&self, mut sequences: Range<u64>) -> bool {
        sequences.all(|sequence| self.purged.contains(sequence))
    }

    /// Returns the sequence numbers of the records whose purge was announced.
    pub(in crate::cluster) fn purged(&self) -> &SequenceSet {
        &self.purged
    }

    /// Returns the sequence number of a topic's latest erasure, or 0.
    pub(in crate::cluster) fn erased_at(&self, topic: RecordTopic) -> u64 {
        self.forgotten.get(&topic).map_or(0, |(sequence, _)| *sequence)
    }

    /// Returns whether a topic's record has been erased, even if NATS still has it.
    pub(in crate::cluster) fn is_forgotten(&self, topic: Option<RecordTopic>, sequence: u64) -> bool {
        topic.is_some_and(|topic| sequence < self.erased_at(topic))
    }

    /// Frees what concerns only the records before the sequence number `first`.
    pub(in crate::cluster) fn expire_before(&mut self, first: u64) {
        self.purged.drop_blocks_before(first);
        self.finished.drop_blocks_before(first);
        self.forgotten.retain(|_, (until, _)| *until >= first);
    }

    /// Returns the topic and the note's sequence number of each erasure with the prefix that may have been interrupted.
    pub(super) fn unfinished_erasures(&self, prefix: &str) -> Vec<(RecordTopic, u64)> {
        let all = self.forgotten.iter().filter(|(_, (_, session))| session.starts_with(prefix));
        all.map(|(topic, (end, _))| (*topic, *end)).filter(|(_, end)| !self.finished.contains(*end)).collect()
    }

    pub(super) fn mark_finished(&mut self, note_sequence: u64) {
        self.finished.insert(note_sequence);
    }
}
