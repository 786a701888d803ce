//! Remembers the records whose loss no link may show to a reader of a single session.
//!
//! A writer links only to records that it has read and still remembers. After a restart, or beside another writer, it
//! can therefore continue a session without a link to the record that holds the previous event.
//!
//! Such a loss can go without a notice if the catalog has dropped the session, or if thousands of newer records have
//! displaced the lost one here.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// At this many records, which take about 0.5 MiB, the older half is forgotten.
const RECORDS_MAX: usize = 16 << 10;

/// Holds each record as the hash of its session's name, and the arrival number of its last event.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct UnlinkedRecords(BTreeSet<(u64, u64)>);

impl UnlinkedRecords {
    pub(super) fn add(&mut self, session_hash: u64, arrival: u64) {
        if self.0.len() >= RECORDS_MAX {
            let mut arrivals: Vec<u64> = self.0.iter().map(|(_, arrival)| *arrival).collect();
            let (_, median, _) = arrivals.select_nth_unstable(self.0.len() / 2);
            self.0.retain(|(_, arrival)| arrival >= median);
        }

        self.0.insert((session_hash, arrival));
    }

    /// Returns a session's arrival numbers, in ascending order.
    pub(super) fn of_session(&self, session_hash: u64) -> impl Iterator<Item = u64> {
        self.0.range((session_hash, 0)..=(session_hash, u64::MAX)).map(|(_, arrival)| *arrival)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_the_newer_records_of_each_session() {
        let end = RECORDS_MAX as u64;
        let mut records = UnlinkedRecords::default();
        for arrival in 0..=end {
            records.add(arrival % 2, arrival);
        }

        assert!(records.of_session(0).eq((end / 2..=end).step_by(2)));
        assert!(records.of_session(1).eq((end / 2 + 1..end).step_by(2)));
    }
}
