//! Compresses pieces without history, and caches them for other consumers that need the same bytes.
//!
//! In these cases the relay compresses each write on its own, which shrinks a single event only to about two thirds:
//!
//! - The subscription has no compressor.
//! - The WebSocket has several subscriptions, or asked for `server_no_context_takeover`.
//! - The consumer is replaying or far behind the others. Its events are compressed in pieces of up to 32 KiB.
//! - The consumer has just connected, finished a replay or had events dropped. This lasts for up to 64 KiB of events.
//!
//! Under load, the relay sends some of these live events uncompressed. On a fast network, a compressed replay is slower
//! than an uncompressed one. Queue limits count uncompressed bytes.

use std::collections::HashMap;

use flate2::Compress;

use crate::base::memory_footprint;
use crate::wire::deflate::{Coding, PieceEncoder, PieceInput, PieceSummary, deflate, new_compressor};

/// The cache's memory limit. The cache is emptied when a new piece would exceed it.
const CACHE_BYTES_MAX: usize = 1 << 20;

/// A compressor that is reset for each piece, and the pieces that it made recently.
#[derive(Debug, Default)]
pub(super) struct StandalonePieces {
    /// Allocated on first use.
    compressor: Option<Compress>,
    /// Keyed by the CRC-32 of the input.
    cache: HashMap<u32, CachedPiece>,
    cache_bytes: usize,
    deflated: Vec<u8>,
}

#[derive(Debug)]
struct CachedPiece {
    coding: Coding,
    message_left: u32,
    input: Box<[u8]>,
    encoded: Box<[u8]>,
    summary: PieceSummary,
}

impl StandalonePieces {
    /// Appends the cached piece for `input` to `out`, if there is one.
    pub(super) fn append_piece_if_cached(&self, input: PieceInput<'_>, out: &mut Vec<u8>) -> Option<PieceSummary> {
        let piece = self.cache.get(&crc32fast::hash(input.bytes)).filter(|piece| {
            piece.coding == input.coding && piece.message_left == input.message_left && *piece.input == *input.bytes
        })?;
        out.extend_from_slice(&piece.encoded);
        Some(piece.summary)
    }

    /// Returns `content` as deflate blocks that end with a sync flush. The result is not cached.
    pub(super) fn deflate_uncached(&mut self, content: &[u8]) -> &[u8] {
        let compressor = self.compressor.get_or_insert_with(new_compressor);
        compressor.reset();
        deflate(Some(compressor), content, &mut self.deflated);
        &self.deflated
    }

    /// Compresses `input`, appends the piece to `out` and caches it.
    pub(super) fn compress_and_cache(
        &mut self,
        encoder: &mut PieceEncoder,
        input: PieceInput<'_>,
        out: &mut Vec<u8>,
    ) -> PieceSummary {
        let compressor = self.compressor.get_or_insert_with(new_compressor);
        let start = out.len();
        compressor.reset();
        let summary = encoder.encode(input, Some(compressor), 0, out);
        let PieceInput { coding, bytes, message_left } = input;
        let encoded: Box<[u8]> = out[start..].into();
        let weight = memory_footprint::table_entry_bytes::<(u32, CachedPiece)>()
            + memory_footprint::allocation_bytes(bytes.len())
            + memory_footprint::allocation_bytes(encoded.len());
        if self.cache_bytes + weight > CACHE_BYTES_MAX {
            self.cache.clear();
            self.cache_bytes = 0;
        }
        self.cache_bytes += weight;
        let piece = CachedPiece { coding, message_left, input: bytes.into(), encoded, summary };
        self.cache.insert(crc32fast::hash(bytes), piece);
        summary
    }
}
