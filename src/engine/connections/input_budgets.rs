//! Decides how much a connection may read, given the two process-wide limits on memory for input. `input_queues.rs`
//! holds the connections that must wait. Anonymous clients follow the rules of `anonymous_input.rs` instead.
//!
//! # The receive budget
//!
//! The budget counts incomplete heads, bodies and messages. Below the limit, all connections are read. At the limit:
//!
//! - The first [`RECEIVE_BYTES_FREE`] of each head, body or message are still read, so small requests never wait.
//! - One connection in the process has *priority* and is still read, which prevents deadlock and lets any permitted
//!   body be received. It *borrows* memory beyond the limit. It keeps priority until its upload is complete, or until
//!   it falls below [`FAVOUR_BYTES_PER_SECOND_MIN`] and a waiting connection takes over. Other cores get the first
//!   chance to take over.
//! - At most [`BORROWERS_MAX`] connections hold borrowed memory. If the connection with priority would exceed that
//!   number, an earlier borrower is rejected.
//! - Other connections wait in FIFO order, and are rejected if a wait exceeds the body timeout.
//!
//! A stalled upload times out and frees its memory (`connection/upload_timer.rs`). Total memory is at most the limit, plus
//! one read per core, [`BORROWERS_MAX`] bodies, and each connection's exempt bytes.
//!
//! # Waiting input
//!
//! Complete bodies and messages count as their source's waiting input (`engine/waiting_input.rs`). The large uploads of
//! a source that has too much of it are paused.
//!
//! A paused upload stays unread, so TCP slows its sender down. It does not compete for the receive budget's priority,
//! which remains available to the other sources. The first [`RECEIVE_BYTES_FREE`] of a body or message are always read.
//!
//! An upload is refused once its source has made no progress for the body timeout. A burst can therefore take longer
//! than that timeout, which matters to clients that never retry.
//!
//! Sizes count after decompression. Principals above their rate limits do not block other principals' messages.
//!
//! [`BORROWERS_MAX`]: crate::limits::BORROWERS_MAX
//! [`RECEIVE_BYTES_FREE`]: crate::limits::RECEIVE_BYTES_FREE
//! [`FAVOUR_BYTES_PER_SECOND_MIN`]: crate::limits::FAVOUR_BYTES_PER_SECOND_MIN

use std::io;

use crate::base::time::Deadline;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::upload_timer::{CONNECTION_BYTES_MAX, UploadStatus, UploadTimer};
use crate::engine::connections::ConnectionMut;
use crate::engine::limit_warnings::ProcessLimit;
use crate::engine::process_state::ReceiveGrant;
use crate::engine::socket::Received;
use crate::engine::waiting_input::InputSource;
use crate::limits::{ALLOWANCE_BYTES, RECEIVE_BYTES_FREE};

/// If more uploads than this wait in the process, their source's progress does not extend their timeouts. Each holds
/// about 128 KiB in the kernel, also after its client has given up, so a lasting overload must shed some.
const EXTENDED_WAITS_MAX: usize = 1024;
/// The smallest share of [`EXTENDED_WAITS_MAX`] for one core, because uploads are not spread evenly.
const EXTENDED_WAITS_PER_CORE_MIN: usize = 64;

/// Whether a connection may be read now.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) enum ReadPermit {
    /// It may read up to this number of bytes, which is not 0.
    Bytes(usize),
    Wait(MemoryShortage),
}

/// The limit that keeps an upload from being read.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) enum MemoryShortage {
    ReceiveBudget,
    WaitingInput(InputSource),
}

impl ConnectionMut<'_> {
    /// Reads the socket once, and keeps the growth of its receive buffer within the budget for that.
    #[inline]
    pub(in crate::engine) fn read_socket(&mut self, into: &mut [u8]) -> io::Result<Received> {
        let conn = &mut *self.conn;
        let budget = &self.resources.process.receive_buffers;
        if conn.policy().is_anonymous() && matches!(conn.protocol, ProtocolState::WebSocket(_)) {
            conn.receive_buffer.set_frozen(&conn.socket, true);
        } else {
            conn.receive_buffer.before_read(&conn.socket, budget);
        }
        let received = conn.socket.read(into)?;
        if let Received::Bytes(bytes) = received
            && conn.receive_buffer.count_read(bytes, bytes == into.len())
        {
            let now = self.resources.clock.now();
            conn.receive_buffer.measure_and_charge_growth(&conn.socket, budget, now);
            if conn.receive_buffer.is_starved(budget) && budget.request_shrinking_for(&conn.socket, now) {
                self.resources.process.wake_sleeping_cores();
            }
        }
        Ok(received)
    }

    /// Checks the limits on waiting and on incomplete input. An anonymous connection that exceeds them is closed.
    #[inline]
    pub(in crate::engine) fn request_read_permit(&mut self) -> ReadPermit {
        let process = &self.resources.process;
        if !self.conn.policy().is_anonymous() && !process.waiting_bytes.is_at_limit() && process.has_receive_capacity()
        {
            return ReadPermit::Bytes(CONNECTION_BYTES_MAX);
        }
        self.request_limited_read_permit()
    }

    #[inline(never)]
    fn request_limited_read_permit(&mut self) -> ReadPermit {
        if self.conn.policy().is_anonymous() {
            self.enforce_anonymous_input_limit(0);
            return ReadPermit::Bytes(RECEIVE_BYTES_FREE);
        }

        // This check comes first, so that a paused upload does not take the priority.
        let waiting_limit = self.read_limit_from_waiting_input();
        if waiting_limit == 0
            && let Some(source) = self.conn.input_source()
        {
            return ReadPermit::Wait(MemoryShortage::WaitingInput(source));
        }

        match self.read_limit_from_receive_budget() {
            0 => ReadPermit::Wait(MemoryShortage::ReceiveBudget),
            budget_limit => ReadPermit::Bytes(budget_limit.min(waiting_limit)),
        }
    }

    /// Returns how many bytes the receive budget lets the connection read, or 0 if it must wait.
    fn read_limit_from_receive_budget(&mut self) -> usize {
        let Some(received) = self.conn.received_bytes() else { return CONNECTION_BYTES_MAX };
        let global_id = self.resources.global_conn_id(self.id);
        let now = self.resources.clock.now();
        let process = &self.resources.process;
        let borrows = self.conn.flags.borrows;

        if process.has_guaranteed_receive_capacity(self.conn.input_source()) {
            return CONNECTION_BYTES_MAX;
        }

        let mut grant = process.grant_receive_budget(received, borrows, global_id, now);
        if grant == ReceiveGrant::Nothing {
            process.wait_for_receive_budget(self.resources.core);
            grant = process.grant_receive_budget(received, borrows, global_id, now);
        }

        match grant {
            ReceiveGrant::All => CONNECTION_BYTES_MAX,
            ReceiveGrant::Exempt(bytes) => bytes,
            ReceiveGrant::Borrowed => {
                if let Some(upload) = self.conn.protocol.upload_timer_mut() {
                    upload.on_read_over_budget(now);
                }
                // What is read beyond the upload's end stays in memory after the borrowing is over, for as long as the
                // connection is paused. Keep that small in proportion to the upload, which is then waiting input.
                (received / 4).clamp(RECEIVE_BYTES_FREE, CONNECTION_BYTES_MAX)
            }
            ReceiveGrant::Nothing => {
                if let Some(free_at) = process.upload_priority_free_at(global_id) {
                    self.resources.next_wakeup.request_no_later_than(free_at);
                }
                0
            }
        }
    }

    /// Pauses input until the shortage ends or the wait times out.
    pub(in crate::engine) fn wait_for_memory(&mut self, shortage: MemoryShortage) {
        if let Some(upload) = self.conn.protocol.upload_timer_mut() {
            upload.on_memory_wait(self.resources.clock.now(), self.resources.limits.body_time);
        }
        if let ProtocolState::Http(http) = &mut self.conn.protocol {
            http.record_body_pause(self.resources.clock.now());
        }

        match shortage {
            MemoryShortage::ReceiveBudget => self.lists.input_mut().wait_for_receive_budget(self.id, self.conn),
            MemoryShortage::WaitingInput(source) => self.pause_upload(source),
        }
    }

    /// Records upload progress after decoding. `read` is the number of bytes just read from the socket.
    pub(in crate::engine) fn record_upload_progress(&mut self, read: usize) {
        let now = self.resources.clock.now();
        match &mut self.conn.protocol {
            ProtocolState::Http(protocol) => protocol.record_upload_progress(now),
            ProtocolState::WebSocket(protocol) => protocol.record_upload_progress(now, self.resources.limits.body_time),
            ProtocolState::EventStream(_) => {}
        }
        if self.conn.upload_timer().is_some_and(UploadTimer::is_over_budget) {
            self.resources.process.extend_upload_priority(self.resources.global_conn_id(self.id), read, now);
        }
    }

    /// Updates the connection's share of the receive budget, and releases its priority if it no longer needs it.
    pub(in crate::engine) fn update_receive_usage(&mut self) {
        let borrows = self.conn.upload_timer().is_some_and(UploadTimer::is_over_budget);
        self.resources.set_receive_usage(self.conn, self.conn.held_bytes(), borrows);
        if self.conn.received_bytes().is_none_or(|received| received < RECEIVE_BYTES_FREE) {
            self.resources
                .process
                .release_upload_priority(self.resources.global_conn_id(self.id), self.resources.clock.now());
        }
    }

    /// Brings the connection's deadline forward to its upload's next check.
    #[inline]
    pub(in crate::engine) fn schedule_upload_check(&mut self) {
        let deadline = Deadline::earliest([
            self.conn.upload_timer().map(UploadTimer::deadline),
            self.next_anonymous_input_check(),
        ]);
        if let Some(deadline) = deadline.filter(|deadline| *deadline < self.conn.timers.deadline()) {
            self.set_deadline(deadline);
        }
    }

    /// Checks the timeouts of the current upload, if there is one.
    pub(in crate::engine) fn check_upload_timeouts(&mut self) -> Option<UploadStatus> {
        self.extend_wait_after_progress();

        let now = self.resources.clock.now();
        let process = &self.resources.process;
        let has_budget =
            process.has_receive_capacity() || process.has_guaranteed_receive_capacity(self.conn.input_source());
        let has_capacity = has_budget && self.read_limit_from_waiting_input() > 0;

        let upload = self.conn.protocol.upload_timer_mut()?;
        let must_give_back =
            upload.is_over_budget() && process.must_release_memory(self.resources.global_conn_id(self.id));
        let status = upload.check_timeouts(now, has_capacity, must_give_back);
        if status == UploadStatus::Good {
            self.update_receive_usage();
        } else if status == UploadStatus::OutOfMemory {
            process.limit_warnings.record_limit_hit(ProcessLimit::Receiving, now);
        }
        Some(status)
    }

    /// Returns how many bytes the waiting input lets the connection read, or 0 if its upload must pause.
    #[inline]
    fn read_limit_from_waiting_input(&self) -> usize {
        let waiting = &self.resources.process.waiting_bytes;
        if !waiting.is_at_limit() {
            return CONNECTION_BYTES_MAX;
        }
        let Some(received) = self.conn.received_bytes() else { return CONNECTION_BYTES_MAX };

        // A request's source is unknown until its head is decoded. A longer read could include a whole large body.
        let Some(source) = self.conn.input_source() else { return RECEIVE_BYTES_FREE };

        // A borrower must finish, or the next upload of another source would make the relay reject it.
        let is_borrower = self.conn.upload_timer().is_some_and(UploadTimer::is_over_budget);
        if is_borrower || !waiting.is_full_for(source) {
            return CONNECTION_BYTES_MAX;
        }

        // Backpressure lets a light publisher's short events pass, so they must not queue behind a flood here. That
        // includes compressed ones, until inflating shows that they are large.
        if let Some(content_bytes) = self.content_bytes_of_short_upload()
            && !waiting.is_overfull_for(source)
        {
            return ALLOWANCE_BYTES.saturating_sub(content_bytes).min(RECEIVE_BYTES_FREE);
        }

        RECEIVE_BYTES_FREE.saturating_sub(received)
    }

    /// Returns the decoded bytes of the current upload, if its declared length is at most [`ALLOWANCE_BYTES`].
    /// That needs a `Content-Length` or an unfragmented message.
    fn content_bytes_of_short_upload(&self) -> Option<usize> {
        match &self.conn.protocol {
            ProtocolState::Http(http) if http.is_receiving_short_body(ALLOWANCE_BYTES) => Some(http.body_bytes()),
            ProtocolState::WebSocket(websocket) if websocket.is_receiving_short_frame(ALLOWANCE_BYTES) => {
                Some(websocket.current_message_bytes())
            }
            _ => None,
        }
    }

    /// Stops reading until `source` has capacity or the wait times out.
    fn pause_upload(&mut self, source: InputSource) {
        let now = self.resources.clock.now();
        self.lists.input_mut().pause_upload(self.id, self.conn, source);
        self.resources.process.release_upload_priority(self.resources.global_conn_id(self.id), now);

        // The next iteration registers for a wakeup. It also retries further waiters of the receive budget, which
        // this connection may have been ahead of.
        self.resources.next_wakeup.request_no_later_than(Deadline(now.0));
    }

    /// Restarts the timeout of an upload that waits for memory, from its source's last progress.
    fn extend_wait_after_progress(&mut self) {
        let Some(source) = self.conn.input_source() else { return };
        let process = &self.resources.process;

        let waits_max = (EXTENDED_WAITS_MAX / process.cores()).max(EXTENDED_WAITS_PER_CORE_MIN);
        if self.lists.input().waiting_upload_count(source) > waits_max {
            return;
        }

        if let Some(upload) = self.conn.protocol.upload_timer_mut() {
            let progress_at = process.waiting_bytes.last_progress(source);
            upload.extend_memory_wait(progress_at.after(self.resources.limits.body_time));
        }
    }
}
