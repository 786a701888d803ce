//! Writes a queue to its socket with as few system calls and copies as possible.
//!
//! A contiguous queue needs one `write`. Several parts use one vectored write. Parts shorter than [`COPY_BYTES_MAX`]
//! are joined first, because an iovec costs more than such a copy. A slice that is lent takes a call of its own.

mod tls;

use std::io::{self, IoSlice};

use self::tls::TlsWriter;
use crate::engine::compression::Compressors;
use crate::engine::delivery_blocks::DeliveryBlocks;
use crate::engine::service::Run;
use crate::engine::socket::Socket;
use crate::engine::write_queue::WriteQueue;
use crate::limits::Limits;
use crate::ops::metrics::Counter;

/// The maximum number of iovecs per call.
const PARTS_MAX: usize = 64;
const COPY_BYTES_MAX: usize = 1 << 10;
/// A call gets no further part once it has this many bytes. Larger calls save almost nothing, and under BBR more of
/// their segments wait for a pacing timer. Benchmark: `large-900k`.
const GATHER_BYTES_MAX: usize = 256 << 10;
/// The capacity that `scratch` keeps between uses.
const SCRATCH_BYTES_KEPT: usize = 64 << 10;

/// A core's delivery blocks and output buffers.
#[derive(Debug, Default)]
pub(in crate::engine) struct Output {
    blocks: DeliveryBlocks,
    /// Holds the engine's own output while it is encoded. Empty between calls.
    scratch: Vec<u8>,
    /// Holds the joined small parts of one write.
    gathered: Vec<u8>,
    tls: TlsWriter,
}

/// A core's compressors and the buffers for their output.
#[derive(Debug)]
pub(in crate::engine) struct CompressedOutput {
    pub(in crate::engine) compressors: Compressors,
    pub(super) encoded: Vec<u8>,
    pub(super) ciphertext: Vec<u8>,
}

impl CompressedOutput {
    pub(in crate::engine) fn new(settings: &Limits) -> Self {
        Self { compressors: Compressors::new(settings), encoded: Vec::new(), ciphertext: Vec::new() }
    }
}

impl Output {
    #[inline]
    pub(in crate::engine) const fn delivery_blocks(&mut self) -> &mut DeliveryBlocks {
        &mut self.blocks
    }

    /// Stores what `encode` writes, for a single connection. The run is `None` if nothing was written.
    pub(super) fn encode_for_one_connection<R>(&mut self, encode: impl FnOnce(&mut Vec<u8>) -> R) -> (R, Option<Run>) {
        let result = encode(&mut self.scratch);
        let run = (!self.scratch.is_empty()).then(|| self.blocks.append_for_one_connection(&self.scratch));
        self.scratch.clear();
        self.scratch.shrink_to(SCRATCH_BYTES_KEPT);
        (result, run)
    }

    /// Sends what `encode` writes directly to a new socket. Returns the bytes written, and whether the write was
    /// complete.
    pub(super) fn write_bypassing_queue(
        &mut self,
        socket: &mut Socket,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> (usize, bool) {
        encode(&mut self.scratch);
        let taken = socket.write(&self.scratch).unwrap_or(0);
        let all = taken == self.scratch.len();
        self.scratch.clear();
        (taken, all)
    }

    /// Makes one write call and advances the queue. Returns the bytes written and the bytes offered.
    #[inline]
    pub(super) fn write_queue_once(
        &mut self,
        socket: &mut Socket,
        queue: &mut WriteQueue,
    ) -> io::Result<(usize, usize)> {
        if socket.tls().is_some() {
            return self.tls.write(socket, queue, &mut self.blocks, usize::MAX);
        }
        let (taken, offered) = self.write_without_tls(socket, queue)?;
        queue.discard_sent_bytes(&mut self.blocks, taken);
        Ok((taken, offered))
    }

    /// Makes one write call like [`Output::write_queue_once`] on a socket without TLS. It lends the first slice, or
    /// ends before a later slice that is worth lending.
    #[inline(never)]
    pub(super) fn lend_or_write_once(
        &mut self,
        socket: &mut Socket,
        queue: &mut WriteQueue,
        lent_bytes: &Counter,
    ) -> io::Result<(usize, usize)> {
        let (taken, offered) = match queue.first_slice_to_lend(&self.blocks, PARTS_MAX) {
            None => self.write_without_tls(socket, queue)?,
            Some((0, slice)) => match self.blocks.lend(slice, |file, offset| socket.send_file(file, offset, slice.len))
            {
                None => self.write_without_tls(socket, queue)?,
                Some(0) => (0, slice.len as usize),
                // A signal can end `sendfile` early, so a short write does not show that the socket is full.
                Some(taken) => {
                    lent_bytes.add(taken as u64);
                    (taken, taken)
                }
            },
            Some((index, _)) => {
                write_parts(socket, queue.unsent_byte_slices(&self.blocks).take(index), &mut self.gathered)?
            }
        };

        queue.discard_sent_bytes(&mut self.blocks, taken);
        Ok((taken, offered))
    }

    /// Makes one write call like [`Output::write_queue_once`], with at most `bytes_max` bytes from the queue.
    pub(super) fn write_at_most(
        &mut self,
        socket: &mut Socket,
        queue: &mut WriteQueue,
        bytes_max: usize,
    ) -> io::Result<(usize, usize)> {
        if socket.tls().is_some() {
            return self.tls.write(socket, queue, &mut self.blocks, bytes_max);
        }
        let bytes = queue.contiguous_prefix(&self.blocks, bytes_max.min(SCRATCH_BYTES_KEPT), &mut self.gathered);
        let taken = socket.write(bytes)?;
        let offered = bytes.len();
        queue.discard_sent_bytes(&mut self.blocks, taken);
        Ok((taken, offered))
    }

    #[inline(always)]
    fn write_without_tls(&mut self, socket: &mut Socket, queue: &WriteQueue) -> io::Result<(usize, usize)> {
        let mut parts = queue.unsent_byte_slices(&self.blocks);
        let Some(first) = parts.next() else { return Ok((0, 0)) };
        let Some(second) = parts.next() else { return Ok((socket.write(first)?, first.len())) };
        write_parts(socket, [first, second].into_iter().chain(parts), &mut self.gathered)
    }
}

/// Makes one write call. Returns the bytes written and the bytes offered.
#[inline(always)]
fn write_parts<'a>(
    socket: &mut Socket,
    parts: impl Iterator<Item = &'a [u8]>,
    gathered: &mut Vec<u8>,
) -> io::Result<(usize, usize)> {
    with_io_slices(parts, gathered, |slices, offered| {
        let taken = match slices {
            [only] => socket.write(only)?,
            several => socket.write_vectored(several)?,
        };
        Ok((taken, offered))
    })
}

/// The source of one iovec.
#[derive(Clone, Copy)]
enum IoPart<'a> {
    Part(&'a [u8]),
    /// A range of the buffer of joined parts.
    Copied {
        start: usize,
        end: usize,
    },
}

/// Builds the iovecs for one call, and passes them to `write` with their total length. Joins adjacent small parts.
fn with_io_slices<'a, R>(
    parts: impl Iterator<Item = &'a [u8]>,
    gathered: &mut Vec<u8>,
    write: impl FnOnce(&[IoSlice<'_>], usize) -> R,
) -> R {
    gathered.clear();
    let mut pieces = [IoPart::Copied { start: 0, end: 0 }; PARTS_MAX];
    let mut count = 0;
    let mut offered = 0;

    for part in parts {
        if offered >= GATHER_BYTES_MAX {
            break;
        }
        if part.len() >= COPY_BYTES_MAX {
            let Some(free) = pieces.get_mut(count) else { break };
            *free = IoPart::Part(part);
            count += 1;
        } else {
            let start = gathered.len();
            let end = start + part.len();
            match count.checked_sub(1).and_then(|last| pieces.get_mut(last)) {
                Some(IoPart::Copied { end: last_end, .. }) => *last_end = end,
                _ => {
                    let Some(free) = pieces.get_mut(count) else { break };
                    *free = IoPart::Copied { start, end };
                    count += 1;
                }
            }
            gathered.extend_from_slice(part);
        }
        offered += part.len();
    }

    let mut slices = [IoSlice::new(&[]); PARTS_MAX];
    for (slice, piece) in slices.iter_mut().zip(pieces).take(count) {
        *slice = IoSlice::new(match piece {
            IoPart::Part(part) => part,
            IoPart::Copied { start, end } => gathered.get(start..end).unwrap_or_default(),
        });
    }
    write(slices.get(..count).unwrap_or_default(), offered)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gathered_slice_lengths_and_bytes(parts: &[&[u8]]) -> (Vec<usize>, Vec<u8>, usize) {
        let mut gathered = Vec::new();
        with_io_slices(parts.iter().copied(), &mut gathered, |slices, offered| {
            (
                slices.iter().map(|slice| slice.len()).collect(),
                slices.iter().flat_map(|s| s.to_vec()).collect(),
                offered,
            )
        })
    }

    #[test]
    fn adjacent_small_parts_are_copied_into_one_slice() {
        let large = vec![b'L'; COPY_BYTES_MAX];
        let (lens, bytes, offered) =
            gathered_slice_lengths_and_bytes(&[b"a", b"bc", &large, b"d", b"e", &large, &large]);
        assert_eq!(lens, [3, COPY_BYTES_MAX, 2, COPY_BYTES_MAX, COPY_BYTES_MAX]);
        assert_eq!(bytes, [b"abc".as_slice(), &large, b"de", &large, &large].concat());
        assert_eq!(offered, bytes.len());
    }

    #[test]
    fn one_write_call_takes_a_limited_number_of_parts() {
        let large = vec![b'L'; COPY_BYTES_MAX];
        let (lens, bytes, offered) = gathered_slice_lengths_and_bytes(&vec![large.as_slice(); PARTS_MAX + 1]);
        assert_eq!(lens.len(), PARTS_MAX);
        assert_eq!((bytes.len(), offered), (PARTS_MAX * COPY_BYTES_MAX, PARTS_MAX * COPY_BYTES_MAX));
        let (lens, _, offered) = gathered_slice_lengths_and_bytes(&vec![b"small".as_slice(); 1000]);
        assert_eq!((lens.as_slice(), offered), ([5000].as_slice(), 5000));
    }

    #[test]
    fn a_write_call_ends_with_the_part_that_reaches_its_byte_limit() {
        let large = vec![b'L'; GATHER_BYTES_MAX];
        let (lens, _, offered) = gathered_slice_lengths_and_bytes(&[b"head", &large, &large]);
        assert_eq!((lens, offered), (vec![4, GATHER_BYTES_MAX], 4 + GATHER_BYTES_MAX));
    }
}
