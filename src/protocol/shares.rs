//! Assigns each protocol its own output buffers and backpressure group.
//!
//! A compile-time check ensures that no two protocols share a buffer or a group.

use crate::engine::service::{GROUPS, Group, OUTPUT_BUFFERS, OutputBuffer};

/// One protocol's output buffers and backpressure group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Share {
    /// The backpressure group.
    pub group: Group,
    first_buffer: u8,
    buffers: u8,
}

/// The activity relay's share.
pub(crate) const ACTIVITY: Share = Share { group: Group(0), first_buffer: 0, buffers: 24 };

/// The session transport's share, with one buffer for each SSE framing.
pub(crate) const SESSIONS: Share = Share { group: Group(1), first_buffer: 24, buffers: 2 };

/// The device relay's share.
pub(crate) const DEVICES: Share = Share { group: Group(2), first_buffer: 26, buffers: 2 };

const TABLE: &[Share] = &[ACTIVITY, SESSIONS, DEVICES];

const _: () = {
    let mut next_buffer = 0;
    let mut row = 0;
    while row < TABLE.len() {
        assert!(
            TABLE[row].group.0 as usize == row && row < GROUPS,
            "each protocol needs its own group, in table order"
        );
        assert!(TABLE[row].first_buffer as usize == next_buffer, "the protocols' buffers must be consecutive");
        next_buffer += TABLE[row].buffers as usize;
        assert!(next_buffer <= OUTPUT_BUFFERS, "the protocols need more buffers than a core has");
        row += 1;
    }
};

impl Share {
    /// Returns the number of buffers.
    #[must_use]
    pub(crate) const fn buffers(self) -> usize {
        self.buffers as usize
    }

    /// Returns the buffer with index `number`, which must be below [`Share::buffers`].
    #[must_use]
    pub(crate) fn buffer(self, number: usize) -> OutputBuffer {
        debug_assert!(number < self.buffers(), "the protocol does not have this buffer");
        OutputBuffer(self.first_buffer + u8::try_from(number).unwrap_or(0).min(self.buffers - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_numbers_are_offset_by_the_first_buffer() {
        let share = Share { group: Group(1), first_buffer: 12, buffers: 2 };
        assert_eq!((share.buffer(0), share.buffer(1)), (OutputBuffer(12), OutputBuffer(13)));
    }

    #[test]
    #[should_panic(expected = "the protocol does not have this buffer")]
    fn buffer_outside_the_share_panics() {
        let _ = Share { group: Group(1), first_buffer: 12, buffers: 2 }.buffer(2);
    }
}
