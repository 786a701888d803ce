//! Reassembles a message that is fragmented or spans reads. One buffer holds it, so tiny fragments add no overhead.
//!
//! - The bytes before `checked` are valid UTF-8. At most three bytes of an incomplete character follow. An invalid byte
//!   fails at once.
//! - Memory is at most twice the bytes actually received (plus [`GROWTH_MIN`]) and never above the message limit,
//!   whatever lengths the peer declares. A compressed message is inflated as it arrives, so its inflated bytes count
//!   instead.

use flate2::{Decompress, FlushDecompress, Status};

use super::close::WebSocketError;

/// The memory of a decompressor: its window and tables.
const INFLATER_BYTES: usize = 48 << 10;
const CORRUPT: WebSocketError = WebSocketError::invalid_utf8("the compressed message is corrupt");

/// The smallest allocation, in bytes.
const GROWTH_MIN: usize = 64;

pub(super) const NOT_UTF8: WebSocketError = WebSocketError::invalid_utf8("text is not UTF-8");

#[derive(Debug)]
pub(super) struct ReassemblyBuffer {
    bytes: Vec<u8>,
    checked: usize,
    /// The number of frames begun so far.
    fragments: u32,
    is_compressed: bool,
    /// Allocated for the first compressed bytes.
    inflater: Option<Box<Decompress>>,
}

impl ReassemblyBuffer {
    pub(super) const fn new() -> Self {
        Self { bytes: Vec::new(), checked: 0, fragments: 1, is_compressed: false, inflater: None }
    }

    /// Begins a message whose pieces go to [`Self::inflate`].
    pub(super) fn new_compressed() -> Self {
        Self { is_compressed: true, ..Self::new() }
    }

    pub(super) const fn is_compressed(&self) -> bool {
        self.is_compressed
    }

    /// Inflates an unmasked piece and appends the result. Returns false if the message would exceed `bytes_max`.
    pub(super) fn inflate(&mut self, mut piece: &[u8], bytes_max: usize) -> Result<bool, WebSocketError> {
        let mut buffer = [0; 2 << 10];
        loop {
            let inflater = self.inflater.get_or_insert_with(|| Box::new(Decompress::new(false)));
            let read = inflater.total_in();
            let written = inflater.total_out();
            let status = inflater.decompress(piece, &mut buffer, FlushDecompress::None).map_err(|_| CORRUPT);
            let read = (inflater.total_in() - read) as usize;
            let written = (inflater.total_out() - written) as usize;
            if status == Ok(Status::StreamEnd) {
                // More blocks may follow one that is marked as the last (RFC 7692 §7.2.3.4).
                inflater.reset(false);
            }

            // The earliest error in the message counts, however much of it was inflated at once.
            let fitting = written.min(bytes_max.saturating_sub(self.bytes.len()));
            self.push(&buffer[..fitting], bytes_max)?;
            if fitting < written {
                return Ok(false);
            }

            let status = status?;
            piece = &piece[read..];
            if piece.is_empty() && written < buffer.len() {
                return Ok(true);
            }
            if read == 0 && written == 0 && status != Status::StreamEnd {
                return Err(CORRUPT);
            }
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) const fn allocated_bytes(&self) -> usize {
        self.bytes.capacity() + if self.inflater.is_some() { INFLATER_BYTES } else { 0 }
    }

    /// Counts another frame, and returns the total.
    pub(super) const fn increment_fragment_count(&mut self) -> u32 {
        self.fragments = self.fragments.saturating_add(1);
        self.fragments
    }

    /// Appends an unmasked piece. `bytes_max` is the message's largest possible final size, and caps the allocation.
    pub(super) fn push(&mut self, piece: &[u8], bytes_max: usize) -> Result<(), WebSocketError> {
        let needed = self.bytes.len() + piece.len();
        if needed > self.bytes.capacity() {
            let doubled = self.bytes.capacity().saturating_mul(2).max(GROWTH_MIN).min(bytes_max);
            self.bytes.reserve_exact(doubled.max(needed) - self.bytes.len());
        }
        self.bytes.extend_from_slice(piece);
        self.validate_utf8()
    }

    /// Returns the message, unless it ends within a character.
    pub(super) fn finish(self) -> Result<Vec<u8>, WebSocketError> {
        if self.checked < self.bytes.len() {
            return Err(NOT_UTF8);
        }
        Ok(self.bytes)
    }

    fn validate_utf8(&mut self) -> Result<(), WebSocketError> {
        let unchecked = self.bytes.get(self.checked..).unwrap_or_default();
        match simdutf8::compat::from_utf8(unchecked) {
            Ok(text) => self.checked += text.len(),
            // With an `error_len`, the sequence is invalid rather than incomplete.
            Err(error) if error.error_len().is_some() => return Err(NOT_UTF8),
            Err(error) => self.checked += error.valid_up_to(),
        }
        debug_assert!(self.bytes.len() - self.checked <= 3, "at most one incomplete character may be unchecked");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_grows_with_received_bytes_not_declared_length() {
        let mut assembly = ReassemblyBuffer::new();
        assembly.push(b"a", 16 << 20).unwrap();
        assert_eq!(assembly.allocated_bytes(), GROWTH_MIN);
        for _ in 0..10_000 {
            assembly.push(b"a", 16 << 20).unwrap();
            assert!(assembly.allocated_bytes() <= (2 * assembly.len()).max(GROWTH_MIN));
        }
    }

    #[test]
    fn memory_never_exceeds_the_message_limit() {
        let mut assembly = ReassemblyBuffer::new();
        for _ in 0..1_000 {
            assembly.push(b"a", 1_000).unwrap();
        }
        assert_eq!((assembly.len(), assembly.allocated_bytes()), (1_000, 1_000));
    }

    #[test]
    fn invalid_utf8_fails_at_the_first_invalid_byte() {
        let cases: [(&[u8], usize); 8] = [
            (b"\xed\xa0\x80", 2),
            (b"\xf4\x90\x80\x80", 2),
            (b"\xc0\xaf", 1),
            (b"\xf5", 1),
            (b"\xe2\x82A", 3),
            (b"\x80", 1),
            (b"ab\xf0\x80", 4),
            (b"\xe0\x9f", 2),
        ];
        for (text, fails_at) in cases {
            let mut assembly = ReassemblyBuffer::new();
            let failed = text.iter().position(|byte| assembly.push(&[*byte], 100).is_err());
            assert_eq!(failed, Some(fails_at - 1), "{text:02x?}");
        }
    }

    #[test]
    fn compressed_message_fails_with_its_earliest_error_however_it_is_split() {
        let cases = [(b"abc", 3, Err(CORRUPT)), (b"ab\xff", 2, Ok(false)), (b"a\xffc", 2, Err(NOT_UTF8))];
        for (text, bytes_max, expected) in cases {
            // A stored block, and then a block of the reserved type.
            let deflated = [&[0, 3, 0, 0xfc, 0xff][..], text, &[6]].concat();
            for size in 1..=deflated.len() {
                let mut assembly = ReassemblyBuffer::new_compressed();
                let mut results = deflated.chunks(size).map(|piece| assembly.inflate(piece, bytes_max));
                assert_eq!(results.find(|result| *result != Ok(true)), Some(expected), "{text:?} in pieces of {size}");
            }
        }
    }

    #[test]
    fn text_ending_within_a_character_is_rejected() {
        let mut assembly = ReassemblyBuffer::new();
        assembly.push(b"\xe2\x82", 100).unwrap();
        assert_eq!(assembly.finish().unwrap_err(), NOT_UTF8);
    }
}
