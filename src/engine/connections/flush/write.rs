//! Writes one connection's queue, and continues the work that waited for the write.
//!
//! After a short write, a socket is full. It is not written again until its next writable event.

use std::io;

use tracing::debug;

use super::FlushBudget;
use super::budget::CONNECTION_BYTES_MAX;
use crate::engine::connection::close_state::ClosePhase;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::{Connection, MoveState, ProtocolState};
use crate::engine::connections::ConnectionMut;
use crate::engine::delivery_blocks::lending::LENT_BYTES_MIN;
use crate::engine::service::Ending;

impl FlushBudget {
    /// Takes a connection off its flush list and writes its queue.
    pub(super) fn write_connection(&mut self, of: &mut ConnectionMut<'_>) {
        let conn = &mut *of.conn;
        let resources = &mut *of.resources;
        conn.membership.leave(WorkList::Flush);
        if conn.close_state.phase() == ClosePhase::Over {
            return;
        }

        let backlog_before = conn.queue.backlog_bytes();
        let calls_before = self.calls;
        let mut sent = 0;
        let mut result = Ok(());
        while !conn.queue.is_empty()
            && conn.flags.writable
            && sent < CONNECTION_BYTES_MAX
            && self.has_calls_and_bytes_left()
        {
            // The budget's last call is a plain write, which is not limited to one slice.
            let written = if may_lend(conn) && self.calls > 1 {
                let lent_bytes = &resources.metrics.sendfile_bytes;
                resources.output.lend_or_write_once(&mut conn.socket, &mut conn.queue, lent_bytes)
            } else {
                resources.output.write_queue_once(&mut conn.socket, &mut conn.queue)
            };

            match written {
                Ok((taken, offered)) => {
                    conn.flags.writable = taken == offered;
                    sent += taken;
                    self.bytes = self.bytes.saturating_sub(taken);
                    self.calls -= 1;
                }
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }

        resources.update_backlog_totals(conn, backlog_before);
        resources.metrics.writes.add((calls_before - self.calls) as u64);
        resources.metrics.network_transmit_bytes.add(sent as u64);
        resources.log.record_bytes_written(of.id, sent);

        match result {
            Ok(()) => of.resume_work_waiting_for_write(sent),
            Err(error) => of.on_write_error(&error),
        }
    }
}

impl ConnectionMut<'_> {
    /// Ends a connection whose write failed.
    pub(super) fn on_write_error(&mut self, error: &io::Error) {
        // Input that waits for a move must be handled first. The next read or write fails too.
        if matches!(self.conn.move_state, MoveState::Requested(_)) {
            return;
        }
        debug!(
            slot = self.id.slot,
            %error,
            client = self.client_report().address_for_log(),
            principal = self.client_report().principal.as_deref(),
            "cannot write to a client's socket"
        );
        self.close_immediately(if self.conn.flags.peer_ended { Ending::Peer } else { Ending::SocketError });
    }

    /// Accounts for records that a TLS session produced itself, such as handshake replies, and schedules their write.
    pub(in crate::engine) fn schedule_pending_ciphertext(&mut self) {
        let unsent = self.conn.socket.unsent_bytes();
        if unsent > 0 {
            let before = self.conn.queue.backlog_bytes();
            self.enqueue_and_schedule_flush(|queue, _| queue.set_encrypted_or_compressed_bytes(unsent));
            self.resources.update_backlog_totals(self.conn, before);
        }
    }

    /// Counts one write call of which the socket took `sent` bytes, and continues whatever waited for it.
    #[inline(always)]
    pub(super) fn count_write_and_resume_waiting_work(&mut self, sent: usize) {
        self.resources.metrics.writes.increment();
        self.resources.metrics.network_transmit_bytes.add(sent as u64);
        self.resources.log.record_bytes_written(self.id, sent);
        self.resume_work_waiting_for_write(sent);
    }

    /// Continues whatever waited for a write, after the socket has taken `sent` bytes.
    #[inline(always)]
    pub(super) fn resume_work_waiting_for_write(&mut self, sent: usize) {
        if let Some(tls) = self.conn.socket.tls_mut()
            && matches!(self.conn.close_state.phase(), ClosePhase::Finishing(_))
            && self.conn.queue.is_empty()
        {
            tls.close();
            self.schedule_pending_ciphertext();
        }

        let conn = &mut *self.conn;
        conn.delayed_bytes = 0;
        if sent > 0 {
            self.resources.socket_budget.add_sent_bytes(&mut conn.socket_use, sent);
            conn.progress_at = self.resources.clock.now();
            if let ProtocolState::WebSocket(protocol) = &mut conn.protocol {
                protocol.on_bytes_sent(sent);
            }
        }

        if conn.queue.is_empty() {
            if std::mem::take(&mut conn.flags.notify_drained) {
                self.lists.add_drained_connection(self.id);
            }
            if conn.close_state.on_queue_emptied() {
                conn.socket.shutdown_write();
                if conn.flags.peer_ended && !conn.flags.readable {
                    return self.close_after_delivery(Ending::Complete);
                }
            }
        } else if conn.flags.writable {
            self.lists.schedule_flush(self.id, conn);
        } else {
            self.lists.add_lagging_consumer(self.id, conn);
        }

        // Input may have been paused until the queue shrank.
        self.lists.input_mut().schedule(self.id, self.conn);
    }
}

/// Returns whether an uncompressed connection's queue should be searched for a slice to lend.
#[inline(always)]
pub(super) fn may_lend(conn: &Connection) -> bool {
    conn.queue.bytes() >= LENT_BYTES_MIN && conn.socket.tls().is_none()
}

/// Stores the `rest` of an encoded write, which the socket did not take.
pub(super) fn store_unsent_remainder(conn: &mut Connection, rest: &[u8]) {
    if rest.is_empty() {
        return;
    }
    if let Some(tls) = conn.socket.tls_mut() {
        tls.store_unsent(rest);
    } else if let Some(state) = &mut conn.compression {
        state.set_unsent_output(rest.into());
    }
    conn.queue.set_encrypted_or_compressed_bytes(rest.len());
    conn.flags.writable = false;
}
