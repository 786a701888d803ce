//! The kinds of number in a cursor, and their conversion to and from this relay's arrival numbers.
//!
//! | Store | An arrival number is | The entry for it is |
//! |---|---|---|
//! | memory | a tick of the counter that all owners share | the same number |
//! | disk | the event's number in `history.db` | the same number |
//! | NATS | the entry plus this relay's [`ArrivalOffset`] | `(NATS sequence << 16) + line in the record`, from 1 |
//!
//! The rest of the relay passes arrival numbers as plain `u64`. An [`Entry`] has its own type because confusing the two
//! has no effect until a cluster's stream has gone back.

/// The bits of a timeline's id.
pub(super) const TIMELINE_ID_BITS: usize = 48;
/// The lowest tag. An untagged cursor of a cluster has a line number in the tag's place, which is always lower.
pub(crate) const TAG_MIN: u16 = 1 << 14;
/// Stands for the tag of a cursor that has none.
pub(super) const NO_TAG: u16 = 0;

/// How far a consumer has read one owner's events. It means the same on every relay of its timeline.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry(pub(super) u64);

impl Entry {
    /// Precedes all events.
    pub(super) const START: Self = Self(0);
    pub(super) const MAX: Self = Self(u64::MAX);
}

/// The difference between this relay's arrival numbers and cursor entries.
///
/// A NATS stream that was recreated or restored uses its sequence numbers again, but a running relay's arrival numbers
/// must keep rising. The offset makes up for that, and is 0 outside a cluster.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ArrivalOffset(pub(super) u64);

impl ArrivalOffset {
    /// Returns the entry for an arrival number. One from before the current stream becomes [`Entry::START`].
    pub(super) fn entry_for(self, arrival: u64) -> Entry {
        Entry(arrival.saturating_sub(self.0))
    }

    /// Returns the arrival number for an entry. It saturates, because a client can send any entry.
    pub(super) fn arrival_for(self, entry: Entry) -> u64 {
        entry.0.saturating_add(self.0)
    }
}

/// A timeline's id together with the tag of the relay that made a cursor, in one word.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct TaggedId(u64);

impl TaggedId {
    /// Keeps only the low [`TIMELINE_ID_BITS`] of `id`.
    pub(super) fn untagged(id: u64) -> Self {
        Self(id % (1 << TIMELINE_ID_BITS))
    }

    pub(super) fn with_tag(self, tag: u16) -> Self {
        Self(self.id() | (u64::from(tag) << TIMELINE_ID_BITS))
    }

    pub(super) fn id(self) -> u64 {
        self.0 % (1 << TIMELINE_ID_BITS)
    }

    /// Returns the tag, or [`NO_TAG`].
    pub(super) fn tag(self) -> u16 {
        (self.0 >> TIMELINE_ID_BITS) as u16
    }
}
