//! Writes many connections' queues with one io_uring submission.
//!
//! A batch is staged, submitted and settled within one flush, and nothing else touches its connections in between. It
//! takes only queues that fit into one small send. For larger ones, the overhead of the system call is negligible.

use std::io;
use std::ops::Range;
use std::os::fd::RawFd;

use smallvec::SmallVec;

use super::write::{may_lend, store_unsent_remainder};
use crate::engine::connection::Connection;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::{ConnectionMut, Connections};
use crate::engine::service::ConnId;
use crate::engine::socket::ring::SendRing;
use crate::engine::socket::tls::{OVERHEAD_BYTES_MAX, PLAINTEXT_BYTES_MAX};

/// A batch is submitted once it has copied or encrypted this much, while the bytes are still in the cache.
const STAGED_BYTES_MAX: usize = 128 << 10;
/// The largest plaintext queue of several parts that is copied into one send.
const JOINED_BYTES_MAX: usize = 4 << 10;
/// The sends that are submitted without an allocation: those of a few events with one consumer each.
const INLINE_SENDS: usize = 8;

/// A core's ring and the sends that wait for it.
#[derive(Debug)]
pub(in crate::engine) struct SendBatch {
    ring: SendRing,
    sends: Vec<StagedSend>,
    /// Ciphertext and joined parts, in the first `staged_bytes` bytes.
    staged: Vec<u8>,
    staged_bytes: usize,
    joined: Vec<u8>,
    results: Vec<i32>,
}

/// The result of offering a connection's queue to a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchOutcome {
    Added,
    /// The connection no longer waits for a flush. It may be in the batch already.
    Stale,
    /// Encryption failed, and the connection is closing.
    Failed,
    /// The caller must write the queue.
    NeedsOwnWrite,
}

/// A send of a connection's whole queue, or of the encoded start of a compressed connection's queue.
#[derive(Debug)]
struct StagedSend {
    id: ConnId,
    socket: RawFd,
    /// Where its bytes are staged; `None` if they are sent straight from the queue.
    staged: Option<Range<usize>>,
}

impl SendBatch {
    pub(in crate::engine) fn new(ring: SendRing) -> Self {
        let staged = vec![0; STAGED_BYTES_MAX + PLAINTEXT_BYTES_MAX + OVERHEAD_BYTES_MAX];
        Self { ring, sends: Vec::new(), staged, staged_bytes: 0, joined: Vec::new(), results: Vec::new() }
    }

    /// Returns whether the batch must be submitted before more is staged.
    pub(super) const fn is_full(&self) -> bool {
        self.staged_bytes >= STAGED_BYTES_MAX
    }

    /// Adds a connection's queue to the batch, if it fits into one small send.
    pub(super) fn try_add_connection_queue(&mut self, of: &mut ConnectionMut<'_>) -> BatchOutcome {
        let conn = &mut *of.conn;
        let blocks = of.resources.output.delivery_blocks();
        if !conn.membership.leave(WorkList::Flush) {
            return BatchOutcome::Stale;
        }

        let len = conn.queue.bytes();
        let is_ready = conn.flags.writable
            && conn.close_state.phase() != ClosePhase::Over
            && conn.queue.encrypted_or_compressed_bytes() == 0;
        if !is_ready || !(1..=PLAINTEXT_BYTES_MAX).contains(&len) {
            return BatchOutcome::NeedsOwnWrite;
        }

        if may_lend(conn) && conn.queue.first_slice_to_lend(blocks, 1).is_some() {
            return BatchOutcome::NeedsOwnWrite;
        }

        let start = self.staged_bytes;
        let free = &mut self.staged[self.staged_bytes..];
        if let Some(tls) = conn.socket.tls_mut() {
            match tls.encrypt(conn.queue.contiguous_prefix(blocks, len, &mut self.joined), free) {
                Ok(encrypted) => self.staged_bytes += encrypted,
                Err(error) => {
                    of.on_write_error(&error);
                    return BatchOutcome::Failed;
                }
            }
        } else if conn.queue.first_unsent_slice(blocks).len() < len {
            if len > JOINED_BYTES_MAX {
                return BatchOutcome::NeedsOwnWrite;
            }
            free[..len].copy_from_slice(conn.queue.contiguous_prefix(blocks, len, &mut self.joined));
            self.staged_bytes += len;
        }

        let staged = (self.staged_bytes > start).then_some(start..self.staged_bytes);
        self.sends.push(StagedSend { id: of.id, socket: conn.socket.descriptor(), staged });
        BatchOutcome::Added
    }

    /// Adds bytes that have already left a compressed connection's queue to the batch.
    pub(super) fn add_compressed_bytes(&mut self, id: ConnId, conn: &mut Connection, bytes: &[u8]) -> io::Result<()> {
        let start = self.staged_bytes;
        let free = &mut self.staged[self.staged_bytes..];
        self.staged_bytes += match conn.socket.tls_mut() {
            Some(tls) => tls.encrypt(bytes, free)?,
            None => {
                free[..bytes.len()].copy_from_slice(bytes);
                bytes.len()
            }
        };
        self.sends.push(StagedSend { id, socket: conn.socket.descriptor(), staged: Some(start..self.staged_bytes) });
        Ok(())
    }

    /// Sends everything that is staged, and advances each queue by what its socket took.
    pub(super) fn submit(&mut self, connections: &mut Connections, resources: &mut CoreResources) {
        if self.sends.is_empty() {
            return;
        }
        let blocks = &*resources.output.delivery_blocks();
        let bytes = |send: &StagedSend| match &send.staged {
            Some(range) => &self.staged[range.clone()],
            None => connections.get(send.id).map_or(&[][..], |conn| conn.queue.first_unsent_slice(blocks)),
        };
        let sends: SmallVec<[_; INLINE_SENDS]> = self.sends.iter().map(|send| (send.socket, bytes(send))).collect();
        self.ring.send_all(&sends, &mut self.results);
        drop(sends);

        for (send, &result) in self.sends.drain(..).zip(&self.results) {
            let Some(mut conn) = connections.get_mut_with_resources(send.id, resources) else { continue };
            let staged = &self.staged[send.staged.unwrap_or_default()];
            match usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result)) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => conn.on_write_error(&error),
                taken => complete_send(&mut conn, staged, taken.unwrap_or(0)),
            }
        }
        self.staged_bytes = 0;
    }
}

/// Accounts for a send of which the socket took `taken` bytes.
fn complete_send(of: &mut ConnectionMut<'_>, staged: &[u8], taken: usize) {
    let conn = &mut *of.conn;
    let resources = &mut *of.resources;
    let backlog_before = conn.queue.backlog_bytes();
    if conn.compression.is_some() {
        store_unsent_remainder(conn, &staged[taken..]);
    } else {
        // TLS has encrypted the whole queue, so what the socket did not take remains as ciphertext.
        let done = if conn.socket.tls().is_some() { conn.queue.bytes() } else { taken };
        conn.queue.discard_sent_bytes(resources.output.delivery_blocks(), done);
        if let Some(tls) = conn.socket.tls_mut()
            && taken < staged.len()
        {
            tls.store_unsent(&staged[taken..]);
            conn.queue.set_encrypted_or_compressed_bytes(staged.len() - taken);
        }
        conn.flags.writable = conn.queue.is_empty();
    }
    resources.update_backlog_totals(conn, backlog_before);
    of.count_write_and_resume_waiting_work(taken);
}
