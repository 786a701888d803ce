//! Finds the sessions of the records that NATS lost before this relay could read them.
//!
//! The feed shows only which sequence numbers are missing. A later record that links to one of them shows its session.
//! `relay/mail/suspect_jumps.rs` explains what follows for that session's resumes.

use std::collections::HashMap;
use std::ops::Range;

use super::numbering::Sequence;
use crate::cluster::record::RecordTopic;

/// Limits the ranges and the sessions, which then take about 1 MiB together. A further range is merged with the last
/// one, and a further session is not tracked.
const ENTRIES_MAX: usize = 16 << 10;

/// The missing sequence numbers, and the topics that link to them. In the methods, NATS has discarded the records up to
/// `expired`.
#[derive(Default)]
pub(super) struct LostRecords {
    /// In ascending order.
    missing: Vec<Range<Sequence>>,
    /// A lost record of each topic, from the latest link to one.
    by_topic: HashMap<RecordTopic, Sequence>,
}

impl LostRecords {
    pub(super) fn add_missing(&mut self, range: Range<Sequence>, expired: Sequence) {
        self.drop_expired(expired);

        let is_full = self.missing.len() == ENTRIES_MAX;
        match self.missing.last_mut() {
            Some(last) if is_full => last.end = range.end,
            _ => self.missing.push(range),
        }
    }

    fn drop_expired(&mut self, expired: Sequence) {
        let count = self.missing.partition_point(|range| range.end <= expired + 1);
        if count > 0 {
            self.missing.drain(..count);
            self.by_topic.retain(|_, lost| *lost > expired);
        }
    }

    pub(super) fn has_any(&self, expired: Sequence) -> bool {
        self.missing.last().is_some_and(|range| range.end > expired + 1)
    }

    /// Notes that a record of `topic` names `linked` as its predecessor.
    pub(super) fn on_link(&mut self, topic: RecordTopic, linked: Sequence) {
        let index = self.missing.partition_point(|range| range.end <= linked);
        let is_lost = self.missing.get(index).is_some_and(|range| range.contains(&linked));

        if is_lost && (self.by_topic.len() < ENTRIES_MAX || self.by_topic.contains_key(&topic)) {
            self.by_topic.insert(topic, linked);
        }
    }

    pub(super) fn includes_topic(&self, topic: RecordTopic, expired: Sequence) -> bool {
        self.by_topic.get(&topic).is_some_and(|lost| *lost > expired)
    }

    pub(super) fn remove_topic(&mut self, topic: RecordTopic) {
        self.by_topic.remove(&topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(number: u64) -> RecordTopic {
        RecordTopic::Session(u128::from(number).to_le_bytes())
    }

    fn add_missing(lost: &mut LostRecords, range: Range<u64>, expired: u64) {
        lost.add_missing(Sequence::new(range.start)..Sequence::new(range.end), Sequence::new(expired));
    }

    #[test]
    fn a_link_to_a_missing_record_marks_its_topic_until_that_record_expires() {
        let mut lost = LostRecords::default();
        add_missing(&mut lost, 3..5, 0);
        add_missing(&mut lost, 7..8, 0);
        for number in 1..10 {
            lost.on_link(topic(number), Sequence::new(number));
        }

        let marked = |expired| -> Vec<u64> {
            (1..10).filter(|number| lost.includes_topic(topic(*number), Sequence::new(expired))).collect()
        };
        assert_eq!(marked(2), [3, 4, 7]);
        assert_eq!(marked(3), [4, 7]);
        assert!(lost.has_any(Sequence::new(6)));
        assert!(!lost.has_any(Sequence::new(7)));
    }

    #[test]
    fn the_tables_are_bounded_and_expiry_frees_capacity() {
        let mut lost = LostRecords::default();
        let end = 3 * ENTRIES_MAX as u64;
        for number in (1..end).step_by(2) {
            add_missing(&mut lost, number..number + 1, 0);
            lost.on_link(topic(number), Sequence::new(number));
        }
        assert_eq!((lost.missing.len(), lost.by_topic.len()), (ENTRIES_MAX, ENTRIES_MAX));

        add_missing(&mut lost, end + 1..end + 2, end);
        assert_eq!((lost.missing.len(), lost.by_topic.len()), (1, 0));
    }
}
