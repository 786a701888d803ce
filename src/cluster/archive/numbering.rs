//! Converts between the two kinds of number that locate an event in the stream.
//!
//! NATS gives each record a [`Sequence`]. The relay gives each line of a record an *arrival number*. Arrival numbers
//! are plain `u64` throughout the archive, as they are in the `EventStore` interface.
//!
//! A record's *feed index* is its sequence number plus a base. The base grows when the relay starts over on a stream,
//! so arrival numbers keep rising even if sequence numbers are reused. Each feed index owns 65,536 arrival numbers.
//! With the base 0, record 2 has these:
//!
//! ```text
//! 131,072      arrival_before_sequence(2), which belongs to no line
//! 131,073...   the record's lines
//! 196,607      arrival_at_end_of(2)
//! ```

use std::ops::Add;

use serde::{Deserialize, Serialize};

use crate::cluster::record::{feed_index_of_arrival, first_arrival_of_record};

/// A record's sequence number in the NATS stream. 0 precedes every record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::cluster) struct Sequence(u64);

impl Sequence {
    pub(super) const FIRST: Self = Self(1);

    pub(in crate::cluster) fn new(number: u64) -> Self {
        Self(number)
    }

    pub(super) fn get(self) -> u64 {
        self.0
    }

    pub(super) fn previous(self) -> Self {
        Self(self.0 - 1)
    }

    pub(super) fn saturating_sub(self, records: u64) -> Self {
        Self(self.0.saturating_sub(records))
    }
}

impl Add<u64> for Sequence {
    type Output = Self;

    fn add(self, records: u64) -> Self {
        Self(self.0 + records)
    }
}

/// The feed's base, which relates sequence numbers to arrival numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cluster) struct StreamNumbering(u64);

impl StreamNumbering {
    pub(in crate::cluster) fn with_base(base: u64) -> Self {
        Self(base)
    }

    pub(in crate::cluster) fn base(self) -> u64 {
        self.0
    }

    pub(super) fn feed_index(self, sequence: Sequence) -> u64 {
        self.base() + sequence.get()
    }

    pub(super) fn sequence_of_arrival(self, arrival: u64) -> Sequence {
        Sequence(feed_index_of_arrival(arrival).saturating_sub(self.base()))
    }

    /// Returns whether an arrival number belongs to an earlier numbering.
    pub(super) fn is_outdated(self, arrival: u64) -> bool {
        self.base() > 0 && self.sequence_of_arrival(arrival) < Sequence::FIRST
    }

    /// Returns the arrival number between a record's lines and those of the record before it.
    pub(super) fn arrival_before_sequence(self, sequence: Sequence) -> u64 {
        first_arrival_of_record(self.feed_index(sequence)) - 1
    }

    /// Returns the highest arrival number that a line of a record can have.
    pub(super) fn arrival_at_end_of(self, sequence: Sequence) -> u64 {
        self.arrival_before_sequence(sequence + 1) - 1
    }
}
