//! A log of event positions by their offsets in one byte stream (protocol §6.6).
//!
//! Given how many bytes a connection has sent, the log yields the last position of each session. A partly sent frame
//! counts as sent, because the engine always finishes it.
//!
//! Records that every connection has sent are *compacted* into a map from key to latest position. Finding them requires
//! checking every connection, so it is done only when the log has doubled ([`PositionLog::needs_compaction`]).
//!
//! Positions adopted from another log all get the same offset, and a counter keeps their order.
//!
//! Invariants:
//! - Records are sorted by offset, and follow all compacted entries.
//! - Only the entries of one frame share a [`LogOrder`], so the order is deterministic.
//! - The map holds at most twice `keys_max` keys, and keeps the latest.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::ops::Range;

use crate::base::memory_footprint;
use crate::relay::event::Position;

/// A log is compacted from this many records per connection, so that the log of a single consumer stays small.
const RECORDS_PER_CONNECTION: usize = 4;
/// The smallest log that is compacted if it has many connections. It is small in tests, so that the simulation reaches
/// it.
const COMPACTION_RECORDS_MIN: usize = if cfg!(test) { 8 } else { 128 };

/// The order of a position in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogOrder {
    /// The offset at which the frame ended, or at which the position was adopted.
    pub(crate) end: u64,
    /// The serial number of an adopted position, otherwise 0.
    adopted: u64,
}

#[derive(Debug, Clone)]
struct PositionRecord<K> {
    frame: Range<u64>,
    key: K,
    position: Position,
}

#[derive(Debug)]
pub(crate) struct PositionLog<K> {
    records: VecDeque<PositionRecord<K>>,
    compacted: HashMap<K, (LogOrder, Position)>,
    adopted: u64,
    keys_max: usize,
    /// The highest offset at which a dropped key was last sent, or 0.
    dropped_until: u64,
    /// The number of records that the last compaction left.
    uncompacted: usize,
}

impl<K: Hash + Ord + Clone> PositionLog<K> {
    /// Creates an empty log that retains at least the latest `keys_max` keys.
    #[must_use]
    pub(crate) fn new(keys_max: usize) -> Self {
        Self {
            records: VecDeque::new(),
            compacted: HashMap::new(),
            adopted: 0,
            keys_max,
            dropped_until: 0,
            uncompacted: 0,
        }
    }

    /// Records that the bytes `frame` of the stream hold the event at `position`.
    pub(crate) fn push(&mut self, frame: Range<u64>, key: K, position: Position) {
        debug_assert!(self.records.back().is_none_or(|last| last.frame.start <= frame.start));
        self.records.push_back(PositionRecord { frame, key, position });
    }

    /// Returns whether it is time to check how far the log's `connections` have got, and to compact it.
    #[must_use]
    pub(crate) fn needs_compaction(&self, connections: usize) -> bool {
        let least = COMPACTION_RECORDS_MIN.min(RECORDS_PER_CONNECTION * connections.max(1));
        self.records.len() >= least.max(2 * self.uncompacted)
    }

    /// Returns the memory used in bytes, excluding what the keys point to.
    #[must_use]
    pub(crate) fn footprint(&self) -> usize {
        self.records.capacity() * size_of::<PositionRecord<K>>()
            + memory_footprint::hash_table_bytes::<(K, (LogOrder, Position))>(self.compacted.capacity())
    }

    /// Compacts the records that end at or before `offset`, which every connection must have sent.
    pub(crate) fn compact(&mut self, offset: u64) {
        while self.records.front().is_some_and(|record| record.frame.end <= offset) {
            let Some(PositionRecord { frame, key, position }) = self.records.pop_front() else { break };
            let is_superseded = self.records.front().is_some_and(|next| next.frame.end <= offset && next.key == key);
            if !is_superseded {
                self.insert_compacted_position(LogOrder { end: frame.end, adopted: 0 }, key, position);
            }
        }
        self.finish_compaction();
    }

    /// Compacts a log whose records all have the same key. The last sent record stays, so the log needs no map.
    pub(crate) fn compact_single_key(&mut self, offset: u64) {
        while self.records.get(1).is_some_and(|next| next.frame.end <= offset) {
            self.records.pop_front();
        }
        self.finish_compaction();
    }

    fn finish_compaction(&mut self) {
        self.records.shrink_to(COMPACTION_RECORDS_MIN.max(4 * self.records.len()));
        self.uncompacted = self.records.len();
    }

    fn insert_compacted_position(&mut self, when: LogOrder, key: K, position: Position) {
        self.compacted.insert(key, (when, position));
        if self.compacted.len() > 2 * self.keys_max {
            let mut all: Vec<LogOrder> = self.compacted.values().map(|(when, _)| *when).collect();
            let oldest_kept = all.len() - self.keys_max;
            let (dropped, limit, _) = all.select_nth_unstable(oldest_kept);
            self.dropped_until = dropped.iter().map(|when| when.end).fold(self.dropped_until, u64::max);
            let limit = *limit;
            self.compacted.retain(|_, (when, _)| *when >= limit);
        }
    }

    /// Returns whether the log may have dropped a key that was sent after the offset `since`.
    pub(crate) fn may_lack_keys_after(&self, since: u64) -> bool {
        self.dropped_until > since
    }

    /// Adds sent positions from another log, as if they had been sent at `offset` of this stream.
    pub(crate) fn import_sent_positions(
        &mut self,
        offset: u64,
        sent_to: impl IntoIterator<Item = (K, (LogOrder, Position))>,
    ) {
        let mut sent_to: Vec<_> = sent_to.into_iter().collect();
        sent_to.sort_unstable_by(|(key, (when, _)), (other, (then, _))| when.cmp(then).then_with(|| key.cmp(other)));
        for (key, (_, position)) in sent_to {
            if self.compacted.get(&key).is_none_or(|(when, _)| when.end <= offset) {
                self.adopted += 1;
                self.insert_compacted_position(LogOrder { end: offset, adopted: self.adopted }, key, position);
            }
        }
    }

    /// Returns each key's latest position among the frames that end after `since` and begin before `sent_to`.
    #[must_use]
    pub(crate) fn sent_positions(&self, since: u64, sent_to: u64) -> HashMap<K, (LogOrder, Position)> {
        let mut newest: HashMap<K, (LogOrder, Position)> = self
            .compacted
            .iter()
            .filter(|(_, (when, _))| when.end > since && when.end <= sent_to)
            .map(|(key, at)| (key.clone(), *at))
            .collect();
        let begun = self.records.iter().take_while(|record| record.frame.start < sent_to);
        for record in begun.filter(|record| record.frame.end > since) {
            newest.insert(record.key.clone(), (LogOrder { end: record.frame.end, adopted: 0 }, record.position));
        }
        newest
    }

    /// Returns the records of the frames that begin at or after `sent_to`.
    pub(crate) fn unsent_records(&self, sent_to: u64) -> impl Iterator<Item = (Range<u64>, &K, Position)> {
        let first = self.records.partition_point(|record| record.frame.start < sent_to);
        self.records.iter().skip(first).map(|record| (record.frame.clone(), &record.key, record.position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position_with_seq(seq: u64) -> Position {
        Position { epoch: 0, seq }
    }

    fn expected_log_entry(end: u64, seq: u64) -> (LogOrder, Position) {
        (LogOrder { end, adopted: 0 }, position_with_seq(seq))
    }

    #[test]
    fn log_returns_each_keys_last_position_up_to_the_sent_byte_offset() {
        let mut log = PositionLog::new(10);
        log.push(0..100, "a", position_with_seq(1));
        log.push(100..200, "b", position_with_seq(7));
        // Bytes 200 to 250 have no position.
        log.push(250..300, "a", position_with_seq(2));
        assert_eq!(
            log.sent_positions(0, 250),
            HashMap::from([("a", expected_log_entry(100, 1)), ("b", expected_log_entry(200, 7))])
        );

        log.compact(200);
        assert_eq!(log.records.len(), 1);
        assert_eq!(
            log.sent_positions(0, 250),
            HashMap::from([("a", expected_log_entry(100, 1)), ("b", expected_log_entry(200, 7))])
        );

        let begun = log.sent_positions(0, 251);
        assert_eq!(
            begun,
            HashMap::from([("a", expected_log_entry(300, 2)), ("b", expected_log_entry(200, 7))]),
            "a partly sent frame should count as sent"
        );
        assert_eq!(
            log.sent_positions(0, 300),
            HashMap::from([("a", expected_log_entry(300, 2)), ("b", expected_log_entry(200, 7))])
        );

        assert_eq!(
            log.sent_positions(150, 250),
            HashMap::from([("b", expected_log_entry(200, 7))]),
            "only frames after the consumer joined should count"
        );

        assert_eq!(log.unsent_records(200).map(|(frame, ..)| frame).collect::<Vec<_>>(), vec![250..300; 1]);
        assert_eq!(log.unsent_records(251).count(), 0, "a partly sent frame should not count as unsent");
    }

    #[test]
    fn compaction_changes_no_position_from_its_offset_on() {
        let filled = || {
            let mut log = PositionLog::new(10);
            for (seq, key) in (0..).zip(["a", "a", "b", "a", "a"]) {
                log.push(10 * seq..10 * seq + 10, key, position_with_seq(seq));
            }
            log
        };

        for offset in (0..=50).step_by(10) {
            let mut compacted = filled();
            compacted.compact(offset);

            for (since, sent_to) in [(0, offset), (0, 50), (30, 50)] {
                assert_eq!(compacted.sent_positions(since, sent_to), filled().sent_positions(since, sent_to));
            }
            assert!(compacted.sent_positions(0, 0).is_empty());
        }
    }

    #[test]
    fn an_imported_position_replaces_only_an_earlier_one() {
        for (offset, expected) in [(99, 1), (100, 2)] {
            let mut log = PositionLog::new(10);
            log.push(0..100, "a", position_with_seq(1));
            log.compact(100);

            log.import_sent_positions(offset, [("a", expected_log_entry(7, 2))]);

            assert_eq!(log.sent_positions(0, u64::MAX)["a"].1.seq, expected);
        }
    }

    #[test]
    fn the_log_stays_small_if_its_only_connection_keeps_up() {
        let mut log = PositionLog::new(10);
        for seq in 0..100 {
            log.push(seq * 10..seq * 10 + 10, "a", position_with_seq(seq));
            if log.needs_compaction(1) {
                log.compact(seq * 10);
            }
            assert!(log.records.len() < RECORDS_PER_CONNECTION, "{} records", log.records.len());
            assert_eq!(log.sent_positions(0, seq * 10).get("a").map(|(_, at)| at.seq), seq.checked_sub(1));
        }
    }

    #[test]
    fn compaction_is_due_only_after_the_log_doubles() {
        let mut log = PositionLog::new(4);
        let mut ends = Vec::new();
        for end in 1..=1000 {
            log.push(end - 1..end, "a", position_with_seq(end));
            if log.needs_compaction(1000) {
                ends.push(end);
                log.compact(0);
            }
        }
        assert_eq!(ends, [8, 16, 32, 64, 128, 256, 512]);
        log.compact(u64::MAX);
        assert_eq!((log.records.len(), log.needs_compaction(1000)), (0, false));
        assert_eq!(log.sent_positions(0, u64::MAX), HashMap::from([("a", expected_log_entry(1000, 1000))]));
    }

    #[test]
    fn compaction_keeps_the_most_recent_keys() {
        let mut log = PositionLog::new(4);
        for key in 0..100u64 {
            log.push(key..key + 1, key, position_with_seq(key));
        }
        log.compact(u64::MAX);
        let sent_to = log.sent_positions(0, u64::MAX);
        assert!(sent_to.len() <= 8);
        assert!((96..100).all(|key| sent_to.contains_key(&key)));
        for since in 0..100 {
            assert_eq!(log.may_lack_keys_after(since), !sent_to.contains_key(&since), "{since}");
        }
    }

    #[test]
    fn importing_too_many_positions_keeps_the_most_recent() {
        let mut class = PositionLog::new(100);
        for key in 0..100u64 {
            // Shuffle the keys, so that the most recent are not also the highest.
            class.push(key..key + 1, key * 37 % 100, position_with_seq(key));
        }
        let mut own = PositionLog::new(4);
        own.import_sent_positions(7, class.sent_positions(0, u64::MAX));
        let mut sent_to: Vec<(LogOrder, Position)> = own.sent_positions(0, u64::MAX).into_values().collect();
        sent_to.sort_unstable();
        assert!((4..=8).contains(&sent_to.len()));
        let newest: Vec<Position> = sent_to.iter().rev().take(4).map(|(_, position)| *position).collect();
        assert_eq!(
            newest,
            [position_with_seq(99), position_with_seq(98), position_with_seq(97), position_with_seq(96)]
        );
    }

    #[test]
    fn both_compactions_report_the_same_positions_for_a_single_key() {
        for offset in 0..=55 {
            let mut logs = [PositionLog::new(1), PositionLog::new(1)];
            for seq in 0..5 {
                for log in &mut logs {
                    log.push(10 * seq..10 * seq + 8, "a", Position { epoch: 0, seq });
                }
            }

            let [general, single] = &mut logs;
            general.compact(offset);
            single.compact_single_key(offset);

            assert!(single.records.len() <= general.records.len() + 1);
            for sent_to in offset..=55 {
                assert!(single.unsent_records(sent_to).eq(general.unsent_records(sent_to)));
                for since in [0, 8, 20, 48] {
                    assert_eq!(single.sent_positions(since, sent_to), general.sent_positions(since, sent_to));
                }
            }
        }
    }
}
