//! Writes the queue of a compressed connection: one encoded write per visit.
//!
//! Encoded bytes that the socket does not take stay with the connection. The queue counts them as it counts waiting
//! ciphertext, so an empty queue still means that the socket has taken everything.

use std::io;

use super::FlushBudget;
use super::batch::SendBatch;
use super::write::store_unsent_remainder;
use crate::engine::compression::EncodeJob;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::connections::ConnectionMut;
use crate::engine::connections::core_resources::{CoreResources, leave_shared_stream};
use crate::engine::connections::output::CompressedOutput;
use crate::engine::socket::tls::{OVERHEAD_BYTES_MAX, PLAINTEXT_BYTES_MAX};

/// Compressing a byte of a shared stream uses as much of a flush's budget as writing this many bytes. It is an
/// estimate, which ends a flush after about 128 KiB. Replays and responses have a separate compression budget.
const COMPRESSION_COST: usize = 64;

impl FlushBudget {
    /// Writes the start of a compressed connection's queue, through `batch` if there is one.
    #[inline(never)]
    pub(super) fn write_compressed(&mut self, of: &mut ConnectionMut<'_>, batch: Option<&mut SendBatch>) {
        let is_stale = !of.conn.membership.leave(WorkList::Flush) && batch.is_some();
        if is_stale || of.conn.close_state.phase() == ClosePhase::Over {
            return;
        }
        if of.conn.queue.encrypted_or_compressed_bytes() == 0
            && of.conn.compression.as_ref().is_none_or(|state| state.is_finished())
        {
            leave_shared_stream(of.resources, of.conn);
            of.conn.compression = None;
            return self.write_connection(of);
        }
        if of.conn.queue.is_empty() || !of.conn.flags.writable {
            return of.resume_work_waiting_for_write(0);
        }

        let conn = &mut *of.conn;
        let resources = &mut *of.resources;
        let backlog_before = conn.queue.backlog_bytes();
        self.calls = self.calls.saturating_sub(1);
        let result = if conn.queue.encrypted_or_compressed_bytes() > 0 {
            write_unsent_remainder(conn)
        } else {
            let work = compress_queue_front(conn, resources);
            let encoded = &resources.compression.encoded;
            self.bytes = self.bytes.saturating_sub(work * COMPRESSION_COST + encoded.len());
            if encoded.is_empty() {
                // A long live event takes several visits to compress, and does not wait behind replays.
                return if work > 0 {
                    of.resume_work_waiting_for_write(0)
                } else {
                    of.lists.wait_for_compressor(of.id, conn)
                };
            }

            match batch.map(|batch| batch.add_compressed_bytes(of.id, conn, encoded)) {
                Some(Ok(())) => return resources.update_backlog_totals(conn, backlog_before),
                Some(Err(error)) => Err(error),
                None => write_compressed_output(conn, &mut resources.compression),
            }
        };

        resources.update_backlog_totals(conn, backlog_before);
        match result {
            Ok(taken) => of.count_write_and_resume_waiting_work(taken),
            Err(error) => of.on_write_error(&error),
        }
    }
}

/// Moves the start of the queue into the core's buffer. Returns the work that was spent on a shared stream.
fn compress_queue_front(conn: &mut Connection, resources: &mut CoreResources) -> usize {
    let CompressedOutput { compressors, encoded, .. } = &mut resources.compression;
    encoded.clear();
    let Some(state) = &mut conn.compression else { return 0 };
    let heartbeat =
        if let ProtocolState::EventStream(protocol) = &conn.protocol { protocol.heartbeat_message() } else { &[] };
    let queued = conn.queue.bytes();
    let job = EncodeJob { state, queue: &mut conn.queue, heartbeat, now: resources.clock.now() };
    let work = compressors.encode_queue_front(job, resources.output.delivery_blocks(), encoded);
    let used = queued - conn.queue.bytes();
    if let ProtocolState::WebSocket(protocol) = &mut conn.protocol {
        // The socket will report only the encoded length.
        protocol.on_bytes_sent(used.saturating_sub(encoded.len()));
    }
    resources.metrics.compression_input_bytes.add(used as u64);
    resources.metrics.compression_output_bytes.add(encoded.len() as u64);
    if work > 0 {
        resources.metrics.compressors.set(compressors.active_compressor_count() as u64);
    }
    work
}

/// Writes the core's buffer. Returns the bytes that the socket took.
fn write_compressed_output(conn: &mut Connection, output: &mut CompressedOutput) -> io::Result<usize> {
    let bytes = match conn.socket.tls_mut() {
        Some(tls) => {
            output.ciphertext.resize(PLAINTEXT_BYTES_MAX + OVERHEAD_BYTES_MAX, 0);
            let len = tls.encrypt(&output.encoded, &mut output.ciphertext)?;
            &output.ciphertext[..len]
        }
        None => &output.encoded[..],
    };
    let taken = conn.socket.write(bytes)?;
    store_unsent_remainder(conn, &bytes[taken..]);
    Ok(taken)
}

/// Writes what the socket did not take earlier. Returns the bytes that it took now.
fn write_unsent_remainder(conn: &mut Connection) -> io::Result<usize> {
    // With TLS, the remainder is ciphertext, which the socket holds.
    let taken = match &mut conn.compression {
        Some(state) if conn.socket.tls().is_none() => {
            let taken = conn.socket.write(state.unsent_output())?;
            state.set_unsent_output(state.unsent_output()[taken..].into());
            taken
        }
        _ => conn.socket.write_unsent()?,
    };
    let left = conn.queue.encrypted_or_compressed_bytes() - taken;
    conn.queue.set_encrypted_or_compressed_bytes(left);
    conn.flags.writable = left == 0;
    Ok(taken)
}
