//! Defines how live sessions count at the limits that all sessions share (`docs/reference/access-control.md`).
//!
//! A *live session* holds the deltas of a streamed answer, which are worth less than the answer. Each principal's
//! sessions therefore form two *groups*, the live ones and the others, and a limit of memory evicts from the heaviest
//! group. The history has other rules (`store/history/retention/eviction_choice.rs`).

use super::LIVE_SUFFIX;

/// In memory, live sessions and their bytes count this many times, so a principal's full buffers keep about 1/9 for them.
const LIVE_WEIGHT: u64 = 8;
/// Turns a principal's key into that of its live group. `history.db` stores the result, so this must not change.
const LIVE_KEY_MASK: u64 = 0x7e6c_6976_6500_0001;

/// The group of its principal to which a session belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionKind {
    Ordinary,
    Live,
}

impl SessionKind {
    pub(crate) const ALL: [Self; 2] = [Self::Ordinary, Self::Live];

    pub(crate) fn from_name(session: &str) -> Self {
        if session.ends_with(LIVE_SUFFIX) { Self::Live } else { Self::Ordinary }
    }

    pub(crate) const fn weight(self) -> u64 {
        match self {
            Self::Ordinary => 1,
            Self::Live => LIVE_WEIGHT,
        }
    }

    /// Returns the key of a principal's group. It is not derived from a name, which another principal could have.
    pub(crate) const fn group_key(self, principal_key: u64) -> u64 {
        match self {
            Self::Ordinary => principal_key,
            Self::Live => Self::other_group_key(principal_key),
        }
    }

    /// Returns the key of a principal's other group, given the key of either.
    pub(crate) const fn other_group_key(key: u64) -> u64 {
        key ^ LIVE_KEY_MASK
    }
}
