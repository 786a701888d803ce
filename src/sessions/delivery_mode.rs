//! Delivery modes (protocol §4).

/// A delivery guarantee. The variants ascend from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) enum DeliveryMode {
    /// Sent without acknowledgement or retries.
    #[default]
    BestEffort,
    /// Retried until it is acknowledged or becomes a dead letter.
    AtLeastOnce,
    /// Like `AtLeastOnce`, and the session's whole log is stored.
    Replayable,
}

impl DeliveryMode {
    /// All modes.
    pub(crate) const ALL: [Self; 3] = [Self::BestEffort, Self::AtLeastOnce, Self::Replayable];

    /// Returns the wire name.
    #[must_use]
    pub(crate) const fn wire_name(self) -> &'static str {
        match self {
            Self::BestEffort => "best_effort",
            Self::AtLeastOnce => "at_least_once",
            Self::Replayable => "replayable",
        }
    }

    /// Parses a wire name.
    #[must_use]
    pub(crate) fn from_wire_name(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.wire_name() == word)
    }

    /// Returns whether deliveries are pending until they are acknowledged.
    #[must_use]
    pub(crate) fn is_tracked(self) -> bool {
        self > Self::BestEffort
    }
}
