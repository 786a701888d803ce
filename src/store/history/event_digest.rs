//! A summary of a group of events, by which a query skips or counts the group without reading it.

use super::blob_encoding::{BlobReader, BlobWriter};
use super::labels::{LabelId, UNLABELLED};

/// The time of the entry that stands for a damaged block. Every range of times admits it.
pub(super) const UNKNOWN_TIME: i64 = i64::MIN;

/// The bounds of a group's arrival numbers and times, and its number of events with each label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EventDigest {
    arrivals: (u64, u64),
    times: (i64, i64),
    /// Sorted by label. No count is 0.
    counts: Vec<(LabelId, u64)>,
}

impl Default for EventDigest {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl EventDigest {
    /// The first arrival number of an empty group. It is the highest number that SQLite stores.
    pub(super) const NO_ARRIVAL: u64 = i64::MAX.cast_unsigned();
    pub(super) const EMPTY: Self =
        Self { arrivals: (Self::NO_ARRIVAL, 0), times: (i64::MAX, i64::MIN), counts: Vec::new() };

    /// Returns the substitute for a damaged digest. No query skips it, and no removal uses up its count.
    pub(super) fn matching_every_query(arrivals: (u64, u64)) -> Self {
        Self { arrivals, times: (i64::MIN, i64::MAX), counts: vec![(UNLABELLED, 1 << 48)] }
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.times == (i64::MIN, i64::MAX)
    }

    pub(super) fn first_arrival(&self) -> u64 {
        self.arrivals.0
    }

    pub(super) fn last_arrival(&self) -> u64 {
        self.arrivals.1
    }

    pub(super) fn time_range(&self) -> (i64, i64) {
        self.times
    }

    pub(super) fn label_counts(&self) -> &[(LabelId, u64)] {
        &self.counts
    }

    pub(super) fn event_count(&self) -> u64 {
        self.counts.iter().map(|(_, count)| count).sum()
    }

    pub(super) fn add_event(&mut self, arrival: u64, time_ms: i64, label: LabelId) {
        let latest_ms = if time_ms == UNKNOWN_TIME { i64::MAX } else { time_ms };
        self.widen_arrival_and_time_ranges((arrival, arrival), (time_ms, latest_ms));
        *self.label_count_mut(label) += 1;
    }

    /// Makes this digest match every query that `other` matches. Its counts then only show which labels occur.
    pub(super) fn extend_to_cover(&mut self, other: &Self) {
        self.widen_arrival_and_time_ranges(other.arrivals, other.times);
        other.counts.iter().for_each(|(label, _)| *self.label_count_mut(*label) = 1);
    }

    /// Returns a digest with the same bounds that counts only the given labels.
    pub(super) fn with_recounted_labels(&self, labels: impl Iterator<Item = LabelId>) -> Self {
        let mut digest = Self { counts: Vec::new(), ..*self };
        labels.for_each(|label| *digest.label_count_mut(label) += 1);
        digest
    }

    fn widen_arrival_and_time_ranges(&mut self, arrivals: (u64, u64), times: (i64, i64)) {
        self.arrivals = (self.arrivals.0.min(arrivals.0), self.arrivals.1.max(arrivals.1));
        self.times = (self.times.0.min(times.0), self.times.1.max(times.1));
    }

    fn label_count_mut(&mut self, label: LabelId) -> &mut u64 {
        let found = self.counts.binary_search_by_key(&label, |(label, _)| *label);
        let index = found.unwrap_or_else(|index| {
            self.counts.insert(index, (label, 0));
            index
        });
        &mut self.counts[index].1
    }

    /// Lowers a count. The bounds stay as they are.
    pub(super) fn subtract_from_label_count(&mut self, label: LabelId, events: u64) {
        match self.counts.binary_search_by_key(&label, |(label, _)| *label) {
            Ok(index) if self.counts[index].1 > events => self.counts[index].1 -= events,
            Ok(index) => _ = self.counts.remove(index),
            Err(_) => {}
        }
    }

    /// Sets the first arrival number after a removal. [`EventDigest::NO_ARRIVAL`] empties the digest.
    pub(super) fn set_first_arrival(&mut self, arrival: u64) {
        self.arrivals.0 = arrival;
        if arrival == Self::NO_ARRIVAL {
            *self = Self::EMPTY;
        }
    }

    pub(super) fn pack(&self, key: u64) -> Vec<u8> {
        let mut writer = BlobWriter::with_capacity(64);
        writer.write_varint(self.arrivals.0);
        writer.write_varint(self.arrivals.1);
        writer.write_delta(self.times.0, 0);
        writer.write_delta(self.times.1, self.times.0);
        for (label, count) in &self.counts {
            writer.write_varint((*label).into());
            writer.write_varint(*count);
        }
        writer.finish(key)
    }

    /// Returns `None` if the blob is damaged.
    pub(super) fn unpack(blob: &[u8], key: u64) -> Option<Self> {
        let mut reader = BlobReader::new(blob, key)?;
        let arrivals = (reader.read_varint()?, reader.read_varint()?);
        let earliest = reader.read_delta(0)?;
        let times = (earliest, reader.read_delta(earliest)?);
        let mut counts = Vec::with_capacity(reader.remaining().len() / 2);
        while !reader.remaining().is_empty() {
            counts.push((reader.read_varint()?.try_into().ok()?, reader.read_varint()?));
        }
        Some(Self { arrivals, times, counts })
    }
}
