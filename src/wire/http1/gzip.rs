//! Inflates a request body sent with `Content-Encoding: gzip`, in steps of bounded cost.
//!
//! Deflate expands input by up to 1,032 times, so the input is inflated in small pieces and the size limit is checked
//! after each one. A body that is labelled gzip but is not compressed passes through unchanged.

use std::io::Write;

use flate2::write::MultiGzDecoder;

use super::body::{BodyDecoder, BodyError, BodyProgress};
use super::head::RequestHead;

/// Input bytes inflated at once. They yield at most about 128 KiB.
const PIECE_BYTES: usize = 128;
/// A step ends after this many input bytes.
const STEP_INPUT_BYTES: usize = 8 << 10;
/// A step also ends after this many output bytes.
const STEP_OUTPUT_BYTES: usize = 64 << 10;
/// Memory of a decoder: its window, tables and output buffer, and three header fields of up to 64 KiB.
const DECODER_BYTES: usize = 272 << 10;
/// First byte of a gzip stream. No JSON text begins with it.
const MAGIC: u8 = 0x1f;
const CORRUPT: BodyError = BodyError::Malformed("content-encoding: the gzip data is corrupt or incomplete");

/// Returns whether the request's `Content-Encoding` lists one of `codings`.
pub(crate) fn has_content_encoding(head: &RequestHead<'_>, codings: &[&str]) -> bool {
    let mut listed = head.fields_named("content-encoding").flat_map(|field| field.split(|byte| *byte == b','));
    listed.any(|listed| codings.iter().any(|coding| listed.trim_ascii().eq_ignore_ascii_case(coding.as_bytes())))
}

/// The decompression state of one request body.
#[derive(Debug, Default)]
pub(crate) struct Inflater {
    /// Allocated when the first byte shows that the body is compressed.
    decoder: Option<Box<MultiGzDecoder<Vec<u8>>>>,
}

impl Inflater {
    /// Takes one step: removes the HTTP framing from a prefix of `input` and appends the inflated bytes to `out`.
    ///
    /// # Errors
    /// The framing or the gzip data is invalid, or the body exceeds `bytes_max` before or after inflating.
    pub(crate) fn inflate_next_input(
        &mut self,
        framing: &mut BodyDecoder,
        input: &[u8],
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<BodyProgress, BodyError> {
        let output_end = out.len() + STEP_OUTPUT_BYTES;
        let mut consumed = 0;
        let mut compressed = Vec::new();
        loop {
            let piece = input.get(consumed..input.len().min(consumed + PIECE_BYTES)).unwrap_or_default();
            compressed.clear();
            let progress = framing.decode(piece, bytes_max, &mut compressed)?;
            consumed += progress.consumed;
            if out.is_empty() && self.decoder.is_none() && compressed.first() == Some(&MAGIC) {
                self.decoder = Some(Box::new(MultiGzDecoder::new(Vec::new())));
            }
            append_within_limit(out, &self.inflate(&compressed, progress.done).map_err(|_| CORRUPT)?, bytes_max)?;
            if progress.done || consumed >= input.len().min(STEP_INPUT_BYTES) || out.len() >= output_end {
                return Ok(BodyProgress { consumed, done: progress.done });
            }
        }
    }

    /// Returns the memory that the decoder may hold, in bytes.
    pub(crate) const fn decoder_memory_bytes(&self) -> usize {
        if self.decoder.is_some() { DECODER_BYTES } else { 0 }
    }

    fn inflate(&mut self, compressed: &[u8], is_last: bool) -> std::io::Result<Vec<u8>> {
        let Some(decoder) = &mut self.decoder else { return Ok(compressed.to_vec()) };
        decoder.write_all(compressed)?;
        if is_last {
            decoder.try_finish()?;
        }
        Ok(std::mem::take(decoder.get_mut()))
    }
}

/// Appends `bytes` without letting the length or the capacity of `out` exceed `bytes_max`.
fn append_within_limit(out: &mut Vec<u8>, bytes: &[u8], bytes_max: usize) -> Result<(), BodyError> {
    let length = out.len() + bytes.len();
    if length > bytes_max {
        return Err(BodyError::TooLarge);
    }
    if length > out.capacity() {
        out.reserve_exact((2 * length).min(bytes_max) - out.len());
    }
    out.extend_from_slice(bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::http1::Framing;

    #[test]
    fn highly_compressed_input_is_inflated_in_small_steps() {
        let plain = vec![b' '; 2 << 20];
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(&plain).unwrap();
        let input = encoder.finish().unwrap();
        let mut framing = BodyDecoder::new(Framing::Length(input.len() as u64));
        let mut inflater = Inflater::default();
        let mut out = Vec::new();
        let mut at = 0;
        while at < input.len() {
            let before = out.len();
            at += inflater.inflate_next_input(&mut framing, &input[at..], plain.len(), &mut out).unwrap().consumed;
            assert!(out.len() - before <= 256 << 10);
        }
        assert!(out == plain && out.capacity() == plain.len());
    }
}
