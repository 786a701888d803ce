//! Enforces the receive budget: the process-wide limit on memory for incomplete input.
//!
//! The budget counts incomplete heads, bodies and messages, and the message that paused a WebSocket, which the service
//! holds until it resumes. Below the limit, all connections are read. At the limit:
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
//! A stalled upload times out and frees its memory (`connection/reception.rs`). Total memory is at most the limit, plus
//! one read per core, [`BORROWERS_MAX`] bodies, and each connection's exempt bytes.
//!
//! [`BORROWERS_MAX`]: crate::limits::BORROWERS_MAX
//! [`RECEIVE_BYTES_FREE`]: crate::limits::RECEIVE_BYTES_FREE
//! [`FAVOUR_BYTES_PER_SECOND_MIN`]: crate::limits::FAVOUR_BYTES_PER_SECOND_MIN

use crate::engine::connection::Half;
use crate::engine::connection::membership::OnList;
use crate::engine::connection::reception::{CONNECTION_BYTES_MAX, Reception, Standing};
use crate::engine::connections::means::Means;
use crate::engine::connections::{ConnectionMut, Connections};
use crate::engine::process::Grant;
use crate::engine::reached::Limit;
use crate::limits::RECEIVE_BYTES_FREE;

/// The waiting connections that are retried per iteration. Many may wait, and most retries fail.
const WOKEN_MAX: usize = 64;

impl Connections {
    /// Retries the connections that have waited longest for the receive budget.
    pub(in crate::engine) fn wake_waiting(&mut self, means: &mut Means) {
        let mut left = WOKEN_MAX;
        while left > 0
            && let Some(id) = self.lists.next_starved()
        {
            if let Some(mut conn) = self.find(id, means)
                && conn.membership.leave(OnList::Starved)
            {
                conn.schedule_input();
                left -= 1;
            }
        }
    }
}

impl ConnectionMut<'_> {
    /// Returns how many bytes the connection may read now, or 0 if it must wait.
    pub(in crate::engine) fn room(&mut self) -> usize {
        let Some(received) = self.conn.received_bytes() else { return CONNECTION_BYTES_MAX };
        let (favour, now) = (self.means.favour(self.id), self.means.clock.now());
        let (process, borrows) = (&self.means.process, self.conn.flags.borrows);
        let mut grant = process.may_receive(received, borrows, favour, now);
        if grant == Grant::Nothing {
            process.wait_to_receive(self.means.core);
            grant = process.may_receive(received, borrows, favour, now);
        }
        match grant {
            Grant::All => CONNECTION_BYTES_MAX,
            Grant::Few(bytes) => bytes,
            Grant::Lent => {
                if let Some(reception) = self.conn.half.reception_mut() {
                    reception.on_borrowing(now);
                }
                CONNECTION_BYTES_MAX
            }
            Grant::Nothing => {
                if let Some(free_at) = process.favour_free_at(favour) {
                    self.means.look_at.note(free_at);
                }
                0
            }
        }
    }

    /// Pauses input until the receive budget has capacity or the wait times out.
    pub(in crate::engine) fn wait_for_room(&mut self) {
        if let Some(reception) = self.conn.half.reception_mut() {
            reception.on_waiting(self.means.clock.now(), self.means.limits.body_time);
        }
        self.lists.note_starved(self.id, self.conn);
    }

    /// Records upload progress after decoding. `read` is the number of bytes just read from the socket.
    pub(in crate::engine) fn note_received(&mut self, read: usize) {
        let now = self.means.clock.now();
        match &mut self.conn.half {
            Half::Http(half) => half.note_received(now),
            Half::WebSocket(half) => half.note_received(now, self.means.limits.body_time),
            Half::EventStream(_) => {}
        }
        if self.conn.reception().is_some_and(Reception::is_borrowing) {
            self.means.process.extend_favour(self.means.favour(self.id), read, now);
        }
    }

    /// Updates the connection's share of the receive budget, and releases its priority if it no longer needs it.
    pub(in crate::engine) fn count_receiving(&mut self) {
        let keeps = self.conn.flags.parked && self.conn.flags.borrows;
        let borrows = keeps || self.conn.reception().is_some_and(Reception::is_borrowing);
        self.means.count_receiving(self.conn, self.conn.held_bytes(), borrows);
        if self.conn.received_bytes().is_none_or(|received| received < RECEIVE_BYTES_FREE) {
            self.means.process.unfavour(self.means.favour(self.id), self.means.clock.now());
        }
    }

    /// Brings the connection's deadline forward to its upload's next check.
    pub(in crate::engine) fn watch_reception(&mut self) {
        let deadline = self.conn.reception().map(Reception::deadline);
        if let Some(deadline) = deadline.filter(|deadline| *deadline < self.conn.timers.deadline()) {
            self.set_deadline(deadline);
        }
    }

    /// Checks the timeouts of the current upload, if there is one.
    pub(in crate::engine) fn judge_reception(&mut self) -> Option<Standing> {
        let (now, process) = (self.means.clock.now(), &self.means.process);
        let reception = self.conn.half.reception_mut()?;
        let takes_back = reception.is_borrowing() && process.takes_back(self.means.favour(self.id));
        let standing = reception.judge(now, process.has_room(), takes_back);
        if standing == Standing::Good {
            self.count_receiving();
        } else if standing == Standing::NoRoom {
            process.reached.note(Limit::Receiving, now);
        }
        Some(standing)
    }
}
