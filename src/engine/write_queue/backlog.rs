//! A write queue's private memory, for a slow consumer's bytes that had to leave the delivery blocks.
//!
//! The bytes are stored in spans. Small pieces are copied into a span. A large piece brings its own memory, which
//! avoids a long copy.
//!
//! Invariants: `bytes` is the total length of the pieces. Each piece is within one span. A span ends with its last
//! piece, and is freed with it.

use std::collections::VecDeque;

/// The size up to which small pieces are appended to one span.
const SPAN_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    bytes: usize,
    spans: VecDeque<BacklogSpan>,
    /// The encrypted or compressed bytes stored with the connection. Counted here so that idle queues stay small.
    encrypted: usize,
}

#[derive(Debug, Default)]
struct BacklogSpan {
    bytes: Vec<u8>,
    /// Where the first piece begins in `bytes`.
    start: usize,
    pieces: VecDeque<QueuedPiece>,
}

/// Bytes of one or several pushes, with the mark of the last.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueuedPiece {
    pub(super) len: u32,
    pub(super) mark: u64,
}

impl Backlog {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn encoded_bytes(&self) -> usize {
        self.encrypted
    }

    pub(super) const fn set_encoded_bytes(&mut self, bytes: usize) {
        self.encrypted = bytes;
    }

    /// Returns whether there are no pieces, and no encrypted or compressed bytes.
    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0 && self.encrypted == 0
    }

    /// Appends a copy of a piece.
    pub(super) fn push_copy(&mut self, bytes: &[u8], mark: u64) {
        if self.spans.back().is_none_or(|last| last.bytes.len() + bytes.len() > SPAN_BYTES) {
            self.spans.push_back(BacklogSpan::default());
        }
        if let Some(last) = self.spans.back_mut() {
            last.bytes.extend_from_slice(bytes);
            last.pieces.push_back(QueuedPiece { len: bytes.len() as u32, mark });
            self.bytes += bytes.len();
        }
    }

    /// Appends the first `len` of `bytes` as a piece, without copying.
    pub(super) fn push_owned(&mut self, mut bytes: Vec<u8>, len: u32, mark: u64) {
        bytes.truncate(len as usize);
        self.bytes += len as usize;
        let pieces = VecDeque::from([QueuedPiece { len, mark }]);
        self.spans.push_back(BacklogSpan { bytes, start: 0, pieces });
    }

    /// Inserts a copy of a piece after the piece at `index`.
    pub(super) fn insert_copy_after_piece(&mut self, mut index: usize, bytes: &[u8], mark: u64) {
        let mut at = 0;
        while let Some(span) = self.spans.get(at).filter(|span| index >= span.pieces.len()) {
            index -= span.pieces.len();
            at += 1;
        }
        let Some(span) = self.spans.get_mut(at) else { return };
        let pieces = span.pieces.split_off(index + 1);
        let moved: usize = pieces.iter().map(|piece| piece.len as usize).sum();
        if moved > 0 {
            let rest = BacklogSpan { bytes: span.bytes.split_off(span.bytes.len() - moved), start: 0, pieces };
            self.spans.insert(at + 1, rest);
        }
        let pieces = VecDeque::from([QueuedPiece { len: bytes.len() as u32, mark }]);
        self.spans.insert(at + 1, BacklogSpan { bytes: bytes.to_vec(), start: 0, pieces });
        self.bytes += bytes.len();
    }

    pub(super) fn queued_pieces(&self) -> impl Iterator<Item = QueuedPiece> {
        self.spans.iter().flat_map(|span| &span.pieces).copied()
    }

    /// Returns the bytes of each span.
    pub(super) fn byte_slices(&self) -> impl Iterator<Item = &[u8]> {
        self.spans.iter().map(|span| span.bytes.get(span.start..).unwrap_or_default())
    }

    /// Returns the first piece.
    pub(super) fn front(&self) -> &[u8] {
        let front = self.spans.front().and_then(|span| {
            let len = span.pieces.front()?.len as usize;
            span.bytes.get(span.start..span.start + len)
        });
        front.unwrap_or_default()
    }

    pub(super) fn pop_front(&mut self) {
        let Some(span) = self.spans.front_mut() else { return };
        if let Some(piece) = span.pieces.pop_front() {
            span.start += piece.len as usize;
            self.bytes -= piece.len as usize;
        }
        if span.pieces.is_empty() {
            self.spans.pop_front();
        }
    }

    /// Keeps at most the first `bytes_max` bytes.
    pub(super) fn truncate(&mut self, bytes_max: usize) {
        let mut left = bytes_max;
        self.spans.retain_mut(|span| {
            let before = left;
            span.pieces.retain_mut(|piece| {
                piece.len = piece.len.min(u32::try_from(left).unwrap_or(u32::MAX));
                left -= piece.len as usize;
                piece.len > 0
            });
            span.bytes.truncate(span.start + before - left);
            // The truncated bytes are no longer counted, so their memory must go.
            span.bytes.shrink_to_fit();
            !span.pieces.is_empty()
        });
        self.bytes = bytes_max - left;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_pieces_are_freed_one_full_span_at_a_time() {
        let held = |backlog: &Backlog| backlog.spans.iter().map(|span| span.bytes.len()).sum::<usize>();
        let mut backlog = Backlog::default();
        (0..3).for_each(|mark| backlog.push_copy(&vec![0; SPAN_BYTES / 2], mark));

        backlog.pop_front();
        assert_eq!(held(&backlog), 3 * SPAN_BYTES / 2);

        backlog.pop_front();
        assert_eq!(held(&backlog), SPAN_BYTES / 2);
    }
}
