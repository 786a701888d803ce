//! Checks that this relay reads every record exactly once, without relying on NATS sequence numbers. A NATS replica
//! that has diverged can lack records although its sequence numbers are consecutive.
//!
//! - Each relay numbers its records. The numbers reveal a missing record at its writer's next heartbeat.
//! - Each record links to its predecessors: the newest records of its topic that its writer had read. The links reveal
//!   a missing record before the session's next event is delivered, and also to a reader of a single session.
//!
//! The numbers also identify the copies that retries leave. JetStream could reject those by `Nats-Msg-Id`, but only
//! within a time window. And in nats-server 2.9.10, the count of rejected messages can drift between replicas, which
//! then skip records (nats-io/nats-server pull request 4365).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::record::{LINKS_MAX, ParsedRecord, RecordLink, RecordTopic};

/// Above this many writers, the longest silent one is forgotten. Writers outlive their membership here, because a relay
/// that was declared gone is the most likely to retry.
const WRITERS_MAX: usize = 4096;
/// Links are kept for at least this many recently written topics, and for at most twice as many.
const TOPICS_KEPT: usize = 25_000;

/// How a record relates to the records read before it.
pub(super) enum RecordOrder {
    Next,
    /// A retry stored the record again.
    Repeat,
    /// A record that was stored earlier has not been read.
    AfterGap,
}

/// The record numbers read from one writer.
#[derive(Default)]
struct SeenRecords {
    /// Every lower number is earlier in the stream.
    floor: u64,
    /// The numbers seen from `floor` on. The writer's backpressure limits them.
    numbers: BTreeSet<u64>,
    /// Records from this number on are known to be stored after the point where this relay began to read.
    expected_from: Option<u64>,
    last_sequence: u64,
}

impl SeenRecords {
    /// Returns whether a number in `from..until` should have been read, but was not.
    fn is_missing_any_in_range(&self, from: u64, until: u64) -> bool {
        let Some(expected) = self.expected_from else { return false };
        (from.max(expected).max(self.floor)..until).any(|number| !self.numbers.contains(&number))
    }
}

#[derive(Default)]
pub(super) struct ContinuityCheck {
    writers: BTreeMap<u64, SeenRecords>,
    /// Each topic's records that no later record links to yet. When `recent` is full, it replaces `older`.
    recent: HashMap<RecordTopic, Vec<RecordLink>>,
    older: HashMap<RecordTopic, Vec<RecordLink>>,
    /// The sequence number of the last erased record that was not read.
    skipped: u64,
}

impl ContinuityCheck {
    /// Returns the records that the next record of `topic` must link to.
    pub(super) fn expected_predecessor_links(&self, topic: RecordTopic) -> &[RecordLink] {
        self.recent.get(&topic).or_else(|| self.older.get(&topic)).map_or(&[], Vec::as_slice)
    }

    /// Excuses the erased records up to `sequence`, whose writers and numbers are unknown. Repeats are still found.
    pub(super) fn skip_erased_records(&mut self, sequence: u64) {
        self.skipped = sequence;
        self.writers.values_mut().for_each(|seen| seen.expected_from = None);
    }

    /// Checks and remembers the record stored at `sequence`.
    pub(super) fn check_record_order(
        &mut self,
        record: &ParsedRecord<'_>,
        topic: Option<RecordTopic>,
        sequence: u64,
    ) -> RecordOrder {
        let lacks = |instance, from, until| {
            self.writers.get(&instance).is_some_and(|seen| seen.is_missing_any_in_range(from, until))
        };
        if lacks(record.instance, 0, record.floor)
            || record.predecessor_links().any(|link| lacks(link.instance, link.number, link.number.saturating_add(1)))
        {
            return RecordOrder::AfterGap;
        }
        if !self.is_first_copy(record, sequence) {
            return RecordOrder::Repeat;
        }
        if topic.is_some_and(|topic| self.replace_predecessors_with_record(topic, record, sequence)) {
            self.writers.entry(record.instance).or_default().expected_from.get_or_insert(record.number);
        }
        RecordOrder::Next
    }

    fn is_first_copy(&mut self, record: &ParsedRecord<'_>, sequence: u64) -> bool {
        if self.writers.len() > WRITERS_MAX
            && let Some((&oldest, _)) = self.writers.iter().min_by_key(|(_, seen)| seen.last_sequence)
        {
            self.writers.remove(&oldest);
        }
        let seen = self.writers.entry(record.instance).or_default();
        seen.floor = seen.floor.max(record.floor);
        seen.last_sequence = sequence;
        while seen.numbers.first().is_some_and(|number| *number < seen.floor) {
            seen.numbers.pop_first();
        }
        record.number >= seen.floor && seen.numbers.insert(record.number)
    }

    /// Puts a record in the place of its predecessors. Returns whether the links prove that it was written after
    /// this relay's starting point. A link with a lower sequence number proves nothing: it may be to an earlier copy.
    fn replace_predecessors_with_record(
        &mut self,
        topic: RecordTopic,
        record: &ParsedRecord<'_>,
        sequence: u64,
    ) -> bool {
        if self.recent.len() >= TOPICS_KEPT {
            self.older = std::mem::take(&mut self.recent);
        }
        let newest = self.recent.entry(topic).or_insert_with(|| self.older.remove(&topic).unwrap_or_default());
        let mut is_later = false;
        for link in record.predecessor_links() {
            if let Some(at) = newest.iter().position(|known| known.id() == link.id()) {
                is_later |= newest.remove(at).sequence <= link.sequence && link.sequence > self.skipped;
            }
        }
        if newest.len() == LINKS_MAX {
            newest.remove(0);
        }
        newest.reserve_exact(1);
        newest.push(RecordLink { sequence, instance: record.instance, number: record.number });
        is_later
    }
}
