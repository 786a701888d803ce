//! Recognizes records that were stored more than once because their writer retried.
//!
//! JetStream could reject them by `Nats-Msg-Id`, but only within a time window. And in nats-server 2.9.10, the count of
//! rejected messages can drift between replicas, which then skip records (nats-io/nats-server pull request 4365).

use std::collections::{BTreeMap, BTreeSet};

use super::record::ParsedRecord;

/// Above this many writers, the longest silent one is forgotten. Writers outlive their membership here, because a relay
/// that was declared gone is the most likely to retry.
const WRITERS_MAX: usize = 4096;

#[derive(Default)]
struct SeenRecords {
    /// Every lower number has been seen.
    floor: u64,
    /// The numbers seen from `floor` on. The writer's backpressure limits them.
    numbers: BTreeSet<u64>,
    last_sequence: u64,
}

#[derive(Default)]
pub(super) struct RepeatFilter {
    writers: BTreeMap<u64, SeenRecords>,
}

impl RepeatFilter {
    /// Remembers the record stored at `sequence`, and returns whether this is its first copy.
    pub(super) fn is_first(&mut self, record: &ParsedRecord<'_>, sequence: u64) -> bool {
        if self.writers.len() > WRITERS_MAX
            && let Some((&oldest, _)) = self.writers.iter().min_by_key(|(_, seen)| seen.last_sequence)
        {
            self.writers.remove(&oldest);
        }
        let seen = self.writers.entry(record.instance).or_default();
        (seen.floor, seen.last_sequence) = (seen.floor.max(record.floor), sequence);
        while seen.numbers.first().is_some_and(|number| *number < seen.floor) {
            seen.numbers.pop_first();
        }
        record.number >= seen.floor && seen.numbers.insert(record.number)
    }
}
