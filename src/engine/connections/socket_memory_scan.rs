//! Measures the kernel memory of a core's sockets for `socket_budget.rs`, a limited number per iteration.
//!
//! A scan also resumes the writes that waited for the budget, and chooses the stalled sockets to reset.
//!
//! The kernel goes on sending a closed socket's output, which can no longer be measured. It counts until the kernel's
//! timeout has passed.
//!
//! While socket memory is short, the relay resets the slow or silent consumers that it disconnects, and WebSockets that
//! their clients have closed. Near the limit, it also resets heavily buffered connections that have delivered nothing
//! for `socket_budget::RESET_TIME`, except session workers that still acknowledge packets.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::slab::Slab;
use crate::base::time::{Deadline, Now};
use crate::engine::connection::socket_memory::SocketMemory;
use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::connections::ConnectionMut;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::socket_budget::{SOCKET_BYTES_FREE, SocketBudget};
use crate::engine::connections::work_lists::WorkLists;
use crate::engine::service::{ConnId, Ending};
use crate::limits::PEER_SILENCE_MAX;

/// Sockets examined per iteration: well under a millisecond.
const SOCKETS_PER_ITERATION: usize = 512;
/// The time between two scans while sockets hold memory but no write waits.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// While a write waits, the pause between two scans is a millisecond for this many sockets, and one more.
const SOCKETS_PER_MS: usize = 100;

#[derive(Debug, Default)]
pub(super) struct SocketScan {
    progress: Option<ScanProgress>,
    next_at: Option<Deadline>,
    /// The budget's used bytes when the last scan ended.
    used_before: usize,
    /// What closed sockets held, and until when that counts. Oldest first.
    closed: VecDeque<(Deadline, SocketMemory)>,
    closed_bytes: usize,
}

/// The state of the scan that is running.
#[derive(Debug, Clone, Copy)]
struct ScanProgress {
    next_slot: u32,
    /// The sum of the measurements so far.
    held_bytes: usize,
}

impl SocketScan {
    /// Continues or starts a scan if one is due. Returns the connections that must be disconnected. Their sockets are
    /// no longer counted, and will be reset when they are closed.
    #[inline]
    pub(super) fn run_if_due(
        &mut self,
        all: &mut Slab<ConnId, Connection>,
        lists: &mut WorkLists,
        resources: &mut CoreResources,
    ) -> Vec<ConnId> {
        let growth = resources.socket_budget.used_bytes().saturating_sub(self.used_before);
        let is_large = growth > resources.socket_budget.limit() / 4;
        if self.next_at.is_none() && growth < SOCKET_BYTES_FREE && !is_large {
            return Vec::new();
        }
        let now = resources.clock.now();
        let at = *self.next_at.get_or_insert(now.after(SCAN_INTERVAL));
        let is_due = self.progress.is_some() || is_large || at.is_due(now);
        let stalled = if is_due { self.continue_scan(all, lists, resources, now) } else { Vec::new() };
        if let Some(at) = self.next_at {
            resources.next_wakeup.request_no_later_than(if self.progress.is_some() { Deadline(now.0) } else { at });
        }
        stalled
    }

    /// Makes sure that a scan follows soon, because a write waits for it.
    pub(super) fn request_scan(&mut self, slot_count: u32, now: Now) {
        let pause = 1 + slot_count as usize / SOCKETS_PER_MS;
        self.schedule(Deadline(now.0 + pause as u64));
    }

    /// Accounts for the socket of a removed connection, which is about to be closed.
    pub(super) fn account_for_closing_socket(&mut self, conn: &mut Connection, resources: &mut CoreResources) {
        let now = resources.clock.now();
        let budget = &mut resources.socket_budget;
        if !budget.measure_socket(&conn.socket, &mut conn.socket_use, now) {
            return budget.release_socket(&mut conn.socket_use);
        }

        let is_given_up = match conn.close_state.reason() {
            Some(Ending::SlowConsumer | Ending::Silent | Ending::Timeout) => true,
            // An HTTP client that has only shut down its sending side still reads its response.
            Some(Ending::Peer) => matches!(conn.protocol, ProtocolState::WebSocket(_)),
            _ => false,
        };
        // A Unix socket's output is already with its peer, so a reset would free nothing.
        if is_given_up && budget.is_over_half_used() && conn.socket.unacknowledged_time().is_some() {
            conn.socket.reset_on_close();
            return budget.release_socket(&mut conn.socket_use);
        }

        if conn.flags.may_stall {
            conn.socket.set_stall_timeout(Some(PEER_SILENCE_MAX));
        }
        self.closed_bytes += conn.socket_use.bytes();
        self.closed.push_back((now.after(PEER_SILENCE_MAX), std::mem::take(&mut conn.socket_use)));
        self.schedule(now.after(SCAN_INTERVAL));
        resources.next_wakeup.request_no_later_than(now.after(SCAN_INTERVAL));
    }

    #[inline(never)]
    fn continue_scan(
        &mut self,
        all: &mut Slab<ConnId, Connection>,
        lists: &mut WorkLists,
        resources: &mut CoreResources,
        now: Now,
    ) -> Vec<ConnId> {
        let mut progress = self.progress.take().unwrap_or_else(|| {
            self.next_at = None;
            resources.socket_budget.update_limit(&resources.process);
            self.expire_closed_sockets(&mut resources.socket_budget, now);
            ScanProgress { next_slot: 0, held_bytes: self.closed_bytes }
        });

        let mut stalled = Vec::new();
        for _ in 0..SOCKETS_PER_ITERATION {
            if progress.next_slot < all.slot_count() {
                let id = all.key_in_slot(progress.next_slot);
                progress.next_slot += 1;
                progress.held_bytes +=
                    id.map_or(0, |id| self.measure_and_handle_socket(id, all, lists, resources, &mut stalled));
            } else {
                self.used_before = resources.socket_budget.used_bytes();
                resources.metrics.socket_bytes.set(progress.held_bytes as u64);
                if progress.held_bytes > 0 {
                    self.schedule(now.after(SCAN_INTERVAL));
                }
                return stalled;
            }
        }

        self.progress = Some(progress);
        self.schedule(now.after(SCAN_INTERVAL));
        stalled
    }

    /// Measures an open connection's socket and acts on the result. Returns the bytes that it still holds.
    fn measure_and_handle_socket(
        &mut self,
        id: ConnId,
        all: &mut Slab<ConnId, Connection>,
        lists: &mut WorkLists,
        resources: &mut CoreResources,
        stalled: &mut Vec<ConnId>,
    ) -> usize {
        let now = resources.clock.now();
        let sockets = all.len();
        let Some(conn) = all.get_mut(id) else { return 0 };
        let budget = &mut resources.socket_budget;
        let holds_memory = budget.measure_socket(&conn.socket, &mut conn.socket_use, now);
        if holds_memory && budget.must_reset(conn, sockets, now) {
            budget.release_socket(&mut conn.socket_use);
            conn.socket.reset_on_close();
            stalled.push(id);
            return 0;
        }

        let held_bytes = if holds_memory { conn.socket_use.bytes() } else { 0 };
        if !conn.flags.awaits_socket_budget {
            return held_bytes;
        }

        if conn.socket_use.had_progress_at_last_measurement()
            && budget.writable_bytes_for_socket(conn.socket_use, conn.policy(), now) > 0
        {
            conn.flags.awaits_socket_budget = false;
            ConnectionMut { id, conn, lists, resources }.on_writable();
        } else if !conn.socket_use.is_stalled_for(SCAN_INTERVAL, now) {
            self.request_scan(all.slot_count(), now);
        }
        held_bytes
    }

    /// Stops counting the closed sockets that the kernel has given up by now.
    fn expire_closed_sockets(&mut self, budget: &mut SocketBudget, now: Now) {
        while let Some((_, mut socket_use)) = self.closed.pop_front_if(|(until, _)| until.is_due(now)) {
            self.closed_bytes -= socket_use.bytes();
            budget.release_socket(&mut socket_use);
        }
    }

    /// Requests a scan no later than `at`.
    fn schedule(&mut self, at: Deadline) {
        self.next_at = Some(self.next_at.map_or(at, |before| before.min(at)));
    }
}
