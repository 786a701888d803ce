//! Limits the replay pages that a core has requested and not yet received, and queues further replays.
//!
//! Each page in flight holds a buffer, so thousands of consumers that resume at once would otherwise need gigabytes. A
//! slot is held only until the owner has answered. A client that reads slowly holds none, so it cannot stall the
//! others.
//!
//! Invariant: connections wait only while a page is in flight, whose arrival lets the next one continue.

use std::collections::{HashSet, VecDeque};

use crate::engine::service::ConnId;
use crate::relay::mail::SubRef;

#[derive(Debug)]
pub(super) struct PageRequestLimiter {
    in_flight_max: usize,
    in_flight: Vec<SubRef>,
    /// The waiting connections in order. Some may have closed.
    queue: VecDeque<ConnId>,
    queued: HashSet<ConnId>,
    /// The connection that [`PageRequestLimiter::admit_next_waiting_connection`] has just taken from the queue.
    called: Option<ConnId>,
}

impl PageRequestLimiter {
    pub(super) fn new(in_flight_max: usize) -> Self {
        Self { in_flight_max, in_flight: Vec::new(), queue: VecDeque::new(), queued: HashSet::new(), called: None }
    }

    /// Returns whether a subscription may request a page now. If not, its connection joins the queue.
    pub(super) fn acquire_or_queue(&mut self, conn: ConnId, sub: SubRef) -> bool {
        let is_next = self.called.take() == Some(conn) || self.queue.is_empty();
        if is_next && self.in_flight.len() < self.in_flight_max {
            self.in_flight.push(sub);
            return true;
        }
        if self.queued.insert(conn) {
            self.queue.push_back(conn);
        }
        false
    }

    /// Records that a subscription's page has arrived, even if the subscription has ended since.
    pub(super) fn release(&mut self, sub: SubRef) {
        self.in_flight.retain(|other| *other != sub);
    }

    /// Returns the next connection that may request a page. Call this after [`PageRequestLimiter::release`] until it
    /// returns `None`.
    pub(super) fn admit_next_waiting_connection(&mut self) -> Option<ConnId> {
        self.called = if self.in_flight.len() < self.in_flight_max { self.queue.pop_front() } else { None };
        self.queued.remove(&self.called?);
        if self.queue.is_empty() {
            self.queue.shrink_to(self.in_flight_max);
            self.queued.shrink_to(self.in_flight_max);
        }
        self.called
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_acquire(limiter: &mut PageRequestLimiter, slot: u32) -> bool {
        limiter.acquire_or_queue(ConnId { slot, generation: 0 }, SubRef { slot, generation: 0 })
    }

    #[test]
    fn a_replay_that_got_a_page_queues_behind_those_that_wait() {
        let mut limiter = PageRequestLimiter::new(3);
        assert_eq!(
            [0, 1, 2, 3, 4, 3].map(|slot| try_acquire(&mut limiter, slot)),
            [true, true, true, false, false, false]
        );
        let mut served = Vec::new();
        for slot in 0..3 {
            limiter.release(SubRef { slot, generation: 0 });
            assert!(!try_acquire(&mut limiter, slot));
            while let Some(conn) = limiter.admit_next_waiting_connection() {
                assert!(try_acquire(&mut limiter, conn.slot));
                served.push(conn.slot);
            }
        }
        assert_eq!(served, [3, 4, 0]);
    }
}
