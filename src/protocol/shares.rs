//! Assigns each protocol its own output buffers (lanes) and backpressure group.
//!
//! A compile-time check ensures that no two protocols share a lane or a group.

use crate::engine::service::{GROUPS, Group, LANES, Lane};

/// One protocol's output buffers and backpressure group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// The backpressure group.
    pub group: Group,
    first_lane: u8,
    lanes: u8,
}

/// The activity relay's share.
pub const ACTIVITY: Share = Share { group: Group(0), first_lane: 0, lanes: 24 };

/// The session transport's share, with one lane for each SSE framing.
pub const SESSIONS: Share = Share { group: Group(1), first_lane: 24, lanes: 2 };

/// The device relay's share.
pub const DEVICES: Share = Share { group: Group(2), first_lane: 26, lanes: 2 };

const TABLE: &[Share] = &[ACTIVITY, SESSIONS, DEVICES];

const _: () = {
    let mut next_lane = 0;
    let mut row = 0;
    while row < TABLE.len() {
        assert!(
            TABLE[row].group.0 as usize == row && row < GROUPS,
            "each protocol needs its own group, in table order"
        );
        assert!(TABLE[row].first_lane as usize == next_lane, "the protocols' lanes must be consecutive");
        next_lane += TABLE[row].lanes as usize;
        assert!(next_lane <= LANES, "the protocols need more lanes than a core has");
        row += 1;
    }
};

impl Share {
    /// Returns the number of lanes.
    #[must_use]
    pub const fn lanes(self) -> usize {
        self.lanes as usize
    }

    /// Returns the lane with index `number`, which must be below [`Share::lanes`].
    #[must_use]
    pub fn lane(self, number: usize) -> Lane {
        debug_assert!(number < self.lanes(), "the protocol does not have this lane");
        Lane(self.first_lane + u8::try_from(number).unwrap_or(0).min(self.lanes - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_numbers_are_offset_by_the_first_lane() {
        let share = Share { group: Group(1), first_lane: 12, lanes: 2 };
        assert_eq!((share.lane(0), share.lane(1)), (Lane(12), Lane(13)));
    }

    #[test]
    #[should_panic(expected = "the protocol does not have this lane")]
    fn lane_outside_the_share_panics() {
        let _ = Share { group: Group(1), first_lane: 12, lanes: 2 }.lane(2);
    }
}
