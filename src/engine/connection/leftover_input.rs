//! Input that was read but not yet consumed, such as a partial head or the messages after a pause.
//!
//! Invariant: *partial* input, which cannot be decoded until more arrives, starts at the beginning of the buffer. Its
//! length is therefore the buffer's length.

#[derive(Debug)]
pub(in crate::engine) struct LeftoverInput {
    bytes: Vec<u8>,
    /// The offset of the first unconsumed byte.
    start: usize,
    partial: bool,
}

impl LeftoverInput {
    pub(in crate::engine) fn new(rest: &[u8], partial: bool) -> Self {
        Self { bytes: rest.to_vec(), start: 0, partial }
    }

    /// Returns whether decoding needs more input.
    pub(in crate::engine) const fn needs_more_input(&self) -> bool {
        self.partial
    }

    pub(in crate::engine) fn extend(&mut self, input: &[u8]) {
        self.bytes.extend_from_slice(input);
    }

    /// Returns the unconsumed bytes.
    pub(in crate::engine) fn unconsumed(&mut self) -> &mut [u8] {
        self.bytes.get_mut(self.start..).unwrap_or_default()
    }

    /// Consumes `used` bytes and records whether the rest is `partial`. Returns whether any bytes remain.
    pub(in crate::engine) fn consume(&mut self, used: usize, partial: bool) -> bool {
        self.start += used;
        self.partial = partial;
        let is_left = self.start < self.bytes.len();
        if is_left && partial {
            self.bytes.drain(..std::mem::take(&mut self.start));
        }
        is_left
    }

    /// Returns the buffer's length, including consumed bytes that are still in it.
    pub(in crate::engine) const fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(in crate::engine) const fn held_bytes(&self) -> usize {
        self.bytes.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumed_bytes_are_freed_once_the_remainder_needs_more_input() {
        let mut leftover = LeftoverInput::new(b"GET / ...GET", false);
        assert!(leftover.consume(6, false));
        assert!(!leftover.needs_more_input());
        assert_eq!(leftover.unconsumed(), b"...GET");
        assert!(leftover.consume(3, true));
        assert_eq!((leftover.len(), leftover.needs_more_input()), (3, true));
        leftover.extend(b" /");
        assert_eq!(leftover.unconsumed(), b"GET /");
        assert!(!leftover.consume(5, true));
    }
}
