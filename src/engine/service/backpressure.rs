//! The groups and levels of backpressure.

/// The bytes of inter-core messages that a service has received for one backpressure group but has not yet processed.
/// Includes work that the service passed directly to its own core.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnprocessedBytes {
    /// Bytes of client input that have not yet been ordered.
    pub ingest: usize,
    /// Bytes of events that have not yet been added to consumers' write queues.
    pub fanout: usize,
}

/// A backpressure group. Slow consumers pause only the publishers of their own group. Each protocol has one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Group(pub u8);

/// The number of backpressure groups.
pub(crate) const GROUPS: usize = 4;

impl Group {
    /// Returns all backpressure groups.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..).map(Self).take(GROUPS)
    }

    /// Returns the group's number, for use as an array index.
    #[must_use]
    pub fn index(self) -> usize {
        debug_assert!(usize::from(self.0) < GROUPS, "the backpressure group does not exist");
        usize::from(self.0) % GROUPS
    }
}

/// A level of backpressure: which publishers may continue. The variants are ordered from most to least restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Admits {
    /// All publishers must wait.
    Nothing,
    /// Only low-volume publishers may continue.
    Little,
    /// All publishers may continue.
    Everything,
}

impl Admits {
    /// Returns the backpressure for a queue that holds `bytes` and may hold `bytes_max`. High-volume publishers must
    /// wait once the queue is half full, which reserves the other half for low-volume publishers.
    #[must_use]
    pub(crate) const fn for_queue_size(bytes: usize, bytes_max: usize) -> Self {
        if bytes < bytes_max / 2 {
            Self::Everything
        } else if bytes < bytes_max {
            Self::Little
        } else {
            Self::Nothing
        }
    }
}
