//! Keeps the kernel memory of a core's socket output within the memory budget.
//!
//! Sockets may use the memory that the budget reserves for connections, and the part of `AEP_BACKLOG_BYTES` that no
//! backlog uses. Each core has an equal share.
//!
//! Writes only add to an estimate, so that they cost no further system call. *Scans* (`socket_memory_scan.rs`) replace the
//! estimates with measurements. While more than half of the share is in use, the budget is *tight*:
//!
//! - A socket may hold no more than is still free. Competing sockets thus converge on equal parts, and leave one part
//!   for the next.
//! - A socket that has delivered nothing for [`READING_TIME`] gets nothing more.
//! - Any socket may hold [`SOCKET_BYTES_FREE`], so a reading consumer always makes progress.
//! - For a limited client, the last quarter of the share does not count as free, and for an anonymous one the last half.
//!   Viewers would otherwise shrink a trusted consumer's socket until that consumer slows the publishers.
//!
//! What a socket may not take waits in its write queue, where consumers share their bytes.

use std::time::Duration;

use crate::base::time::Now;
use crate::engine::connection::Connection;
use crate::engine::connection::socket_memory::SocketMemory;
use crate::engine::process_state::ProcessState;
use crate::engine::service::ClientPolicy;
use crate::engine::socket::Socket;
use crate::limits::{READING_TIME, RECEIVE_BYTES_FREE};
use crate::ops::test_timeouts::test_override_or_default;

/// The kernel memory that each socket may hold, however full the budget is. Less than this is never measured.
pub(super) const SOCKET_BYTES_FREE: usize = 8 << 10;

/// How long a socket must deliver nothing before it may be reset. A healthy peer can pause for many seconds: TCP
/// reopens a slow reader's window in large steps, and backs off when a burst congests the network.
const RESET_TIME: Duration = Duration::from_secs(30);

/// One core's share of the budget.
///
/// Invariant: `used` is the sum of [`SocketMemory::bytes`] over the core's open and closed sockets.
#[derive(Debug)]
pub(in crate::engine) struct SocketBudget {
    limit: usize,
    used: usize,
}

impl SocketBudget {
    pub(in crate::engine) fn new(process: &ProcessState) -> Self {
        Self { limit: per_core_budget(process), used: 0 }
    }

    /// Updates the share, which shrinks as backlogs grow.
    pub(super) fn update_limit(&mut self, process: &ProcessState) {
        self.limit = per_core_budget(process);
    }

    pub(super) const fn limit(&self) -> usize {
        self.limit
    }

    pub(super) const fn used_bytes(&self) -> usize {
        self.used
    }

    #[inline]
    pub(super) const fn is_over_half_used(&self) -> bool {
        self.used > self.limit / 2
    }

    /// Counts bytes that a socket has accepted.
    #[inline]
    pub(super) fn add_sent_bytes(&mut self, of: &mut SocketMemory, sent: usize) {
        self.used += of.add_sent_bytes(sent);
    }

    /// Stops counting a socket.
    pub(super) fn release_socket(&mut self, of: &mut SocketMemory) {
        self.used -= std::mem::take(of).bytes();
    }

    /// Replaces a socket's estimate with a measurement. Returns whether it holds [`SOCKET_BYTES_FREE`] or more.
    pub(super) fn measure_socket(&mut self, socket: &Socket, of: &mut SocketMemory, now: Now) -> bool {
        if of.bytes() >= SOCKET_BYTES_FREE {
            self.used -= of.bytes();
            of.set_measured_bytes(socket.kernel_output_memory_bytes(), now);
            self.used += of.bytes();
        }
        of.bytes() >= SOCKET_BYTES_FREE
    }

    /// Returns the usage up to which the sockets with `policy` may fill the budget.
    const fn limit_for(&self, policy: ClientPolicy) -> usize {
        match policy {
            ClientPolicy::Trusted => self.limit,
            ClientPolicy::Limited => self.limit - self.limit / 4,
            ClientPolicy::Anonymous => self.limit / 2,
        }
    }

    /// Returns how many bytes a socket may be given now.
    pub(super) fn writable_bytes_for_socket(&self, of: SocketMemory, policy: ClientPolicy, now: Now) -> usize {
        if !self.is_over_half_used() {
            return usize::MAX;
        }
        let free =
            if of.is_stalled_for(READING_TIME, now) { 0 } else { self.limit_for(policy).saturating_sub(self.used) };
        free.max(SOCKET_BYTES_FREE).saturating_sub(of.bytes())
    }

    /// Returns whether a socket is worth resetting: the budget is tight, less than a quarter of `policy`'s limit is
    /// free, and the socket has long been stalled with more than half of an equal part among `sockets`.
    fn is_stalled_socket_worth_resetting(
        &self,
        of: SocketMemory,
        policy: ClientPolicy,
        sockets: usize,
        now: Now,
    ) -> bool {
        let limit = self.limit_for(policy);
        self.is_over_half_used()
            && self.used > limit - limit / 4
            && of.bytes() > limit / 2 / sockets.max(1)
            && of.is_stalled_for(stall_reset_timeout(), now)
    }

    /// Returns whether a connection must be reset to free its socket's memory. `Flags::may_stall` protects a peer that
    /// still answers.
    pub(super) fn must_reset(&self, conn: &Connection, sockets: usize, now: Now) -> bool {
        let is_unprotected = |unanswered| !conn.flags.may_stall || unanswered >= stall_reset_timeout();
        // A Unix socket's output is already with its peer, so a reset would free nothing.
        self.is_stalled_socket_worth_resetting(conn.socket_use, conn.policy(), sockets, now)
            && conn.socket.unacknowledged_time().is_some_and(is_unprotected)
    }
}

fn per_core_budget(process: &ProcessState) -> usize {
    let reserved = process.limits.connections_max.saturating_mul(RECEIVE_BYTES_FREE);
    reserved.saturating_add(process.backlogs.unused_bytes()) / process.cores()
}

fn stall_reset_timeout() -> Duration {
    test_override_or_default("SOCKET_RESET", RESET_TIME)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: usize = 8 << 20;
    /// The most that the kernel accepts for one socket.
    const SOCKET_BYTES_MAX: usize = 256 << 10;

    fn write_within_budget(budget: &mut SocketBudget, socket: &mut SocketMemory, bytes: usize, now: Now) -> usize {
        let taken = bytes
            .min(budget.writable_bytes_for_socket(*socket, ClientPolicy::Trusted, now))
            .min(SOCKET_BYTES_MAX - socket.bytes());
        budget.add_sent_bytes(socket, taken);
        taken
    }

    #[test]
    fn viewers_that_fill_their_part_of_the_budget_leave_the_next_class_a_full_buffer() {
        let mut budget = SocketBudget { limit: LIMIT, used: 0 };
        let mut open_socket = |policy| {
            let mut socket = SocketMemory::default();
            let taken = budget.writable_bytes_for_socket(socket, policy, Now(1)).min(SOCKET_BYTES_MAX);
            budget.add_sent_bytes(&mut socket, taken);
            taken
        };

        for (policy, next) in
            [(ClientPolicy::Anonymous, ClientPolicy::Limited), (ClientPolicy::Limited, ClientPolicy::Trusted)]
        {
            let taken: Vec<_> = (0..50).map(|_| open_socket(policy)).collect();
            assert_eq!(taken.last(), Some(&SOCKET_BYTES_FREE));
            assert_eq!(open_socket(next), SOCKET_BYTES_MAX);
        }
    }

    proptest! {
        /// However writes to peers that read nothing are interleaved, the total is bounded, and resetting the sockets
        /// that the budget names leaves a new consumer its full buffer.
        #[test]
        fn stalled_sockets_stay_within_the_budget_and_become_eligible_for_reset(
            count in 1..400_usize,
            writes in proptest::collection::vec((any::<usize>(), 1..400_000_usize), 1..2000),
        ) {
            let mut budget = SocketBudget { limit: LIMIT, used: 0 };
            let mut sockets = vec![SocketMemory::default(); count];
            for &(index, bytes) in &writes {
                write_within_budget(&mut budget, &mut sockets[index % count], bytes, Now(1));
                prop_assert!(budget.used_bytes() <= LIMIT + count * SOCKET_BYTES_FREE);
            }
            let later = Now(1 + RESET_TIME.as_millis() as u64);
            for socket in &mut sockets {
                socket.set_measured_bytes(socket.bytes() as u32, Now(1));
                if budget.is_stalled_socket_worth_resetting(*socket, ClientPolicy::Trusted, count, later) {
                    budget.release_socket(socket);
                }
            }
            prop_assert_eq!(budget.used_bytes(), sockets.iter().map(|socket| socket.bytes()).sum::<usize>());
            prop_assert!(budget.used_bytes() <= LIMIT - LIMIT / 4);
            let taken = write_within_budget(&mut budget, &mut SocketMemory::default(), usize::MAX, later);
            prop_assert_eq!(taken, SOCKET_BYTES_MAX);
        }
    }
}
