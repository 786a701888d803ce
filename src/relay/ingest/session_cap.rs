//! Enforces the session limit, `AEP_MAX_SESSIONS`, on the core that received the events (protocol §3).
//!
//! A POST's events go to several owners. One owner may create a session before another has refreshed the oldest
//! session, so owners do not evict for this limit on their own. They count new sessions ([`Shared::session_created`])
//! and report how many exceeded the limit. The receiving core evicts, and then responds, once *every* owner has
//! buffered its part. Until then, the limit may be exceeded by the sessions that batches in flight have created. The
//! same sessions remain as with immediate eviction, except that a session written again in the same batch keeps its
//! history.
//!
//! ```text
//! Limit 2; sessions x (oldest) and y. One POST has an event of the new session z and one of x.
//!
//! owner of z     creates z, counts one above the limit ─┐
//! owner of x     writes x, so y is now the oldest      ─┤
//! receiving core                     both acknowledged ─┴─▶ evicts y ─▶ 202
//! ```
//!
//! Each eviction is first reserved ([`Shared::claim_eviction`]), so that two cores cannot evict for the same excess.
//! The victim is the session with the lowest published tick, of all principals or of the heaviest one. Its owner evicts
//! it only if it still has that tick. Otherwise the reservation is cancelled and the check repeats, since the excess
//! may be gone.
//!
//! Invariants:
//! - A core reserves at most one eviction at a time, and only while the request is in flight.
//! - The evictions owed by all cores are never fewer than the sessions above the limit.
//! - Replies are sent in the order in which they were queued.

use std::collections::VecDeque;

use smallvec::SmallVec;

use crate::engine::service::{ConnId, CoreId, Response};

use crate::relay::shared::Shared;

/// The connections of the POSTs that shared a batch.
pub(crate) type PublisherConns = SmallVec<[ConnId; 4]>;

/// A deferred reply to a client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DeferredReply {
    Response(ConnId, Response),
    /// The 202 for each of several POSTs of one event.
    Accepted(PublisherConns),
    /// A WebSocket frame, after which reading from the connection resumes.
    Frame(ConnId, Vec<u8>),
    /// A WebSocket frame that counts towards its connection's window (`websocket/flow_control.rs`).
    Windowed(ConnId, Vec<u8>),
}

/// The evictions that buffered events require, and the reply that waits for them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PendingEvictions {
    /// The number of sessions created above the limit.
    pub(crate) owed: usize,
    pub(crate) answer: Option<DeferredReply>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SessionCapAction {
    /// Ask the core to evict its oldest session if that has this tick, then call [`SessionCap::on_eviction_result`].
    Evict(CoreId, u64),
    Answer(DeferredReply),
}

/// One core's queue of evictions and of the replies that wait for them.
#[derive(Debug, Default)]
pub(crate) struct SessionCap {
    due: VecDeque<PendingEvictions>,
    /// Whether an eviction for the first entry is reserved and in flight.
    claimed: bool,
}

impl SessionCap {
    pub(crate) fn push(&mut self, evictions: PendingEvictions) {
        self.due.push_back(evictions);
    }

    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.due.is_empty()
    }

    #[must_use]
    pub(crate) fn has_work(&self) -> bool {
        !self.due.is_empty() && !self.claimed
    }

    /// Returns the next action. Returns `None` if nothing is due, if an eviction is in flight, or if another core has
    /// evicted a session but not yet counted it, in which case the next iteration retries.
    pub(crate) fn next_action(&mut self, shared: &Shared) -> Option<SessionCapAction> {
        while !self.claimed {
            let first = self.due.front_mut()?;
            if first.owed > 0 && shared.claim_eviction() {
                let Some((core, tick)) = shared.next_session_to_evict() else {
                    shared.release_eviction();
                    return None;
                };
                self.claimed = true;
                return Some(SessionCapAction::Evict(core, tick));
            }
            // No eviction is owed, or the memory budget or other cores have already brought the count within the limit.
            if let Some(answer) = self.due.pop_front().and_then(|evictions| evictions.answer) {
                return Some(SessionCapAction::Answer(answer));
            }
        }
        None
    }

    /// Records whether the requested eviction took place.
    pub(crate) fn on_eviction_result(&mut self, shared: &Shared, done: bool) {
        debug_assert!(self.claimed, "an eviction was reported that was not requested");
        self.claimed = false;
        if !done {
            shared.release_eviction();
        } else if let Some(first) = self.due.front_mut() {
            first.owed -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Mutex;
    use std::thread;

    use crate::limits::Limits;

    use super::*;

    fn shared_state(sessions_max: usize, cores: usize) -> Shared {
        Shared::new(Limits { sessions_max, ..Limits::default() }, cores, false)
    }

    fn test_deferred_reply(n: u32) -> DeferredReply {
        DeferredReply::Frame(ConnId { slot: n, generation: 0 }, Vec::new())
    }

    fn pending_evictions(owed: usize, n: u32) -> PendingEvictions {
        PendingEvictions { owed, answer: Some(test_deferred_reply(n)) }
    }

    #[test]
    fn a_reply_waits_for_its_own_and_all_earlier_evictions() {
        let shared = shared_state(2, 2);
        let over: Vec<bool> = (0..5).map(|_| shared.session_created()).collect();
        assert_eq!(over, [false, false, true, true, true]);
        shared.publish_oldest(CoreId(0), Some(7));
        shared.publish_oldest(CoreId(1), Some(5));

        let mut cap = SessionCap::default();
        cap.push(pending_evictions(2, 1));
        cap.push(pending_evictions(1, 2));
        cap.push(pending_evictions(0, 3));

        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Evict(CoreId(1), 5)));
        assert_eq!(cap.next_action(&shared), None, "only one eviction may run at a time");
        assert!(!cap.has_work());

        shared.publish_oldest(CoreId(1), Some(9));
        cap.on_eviction_result(&shared, true);
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Evict(CoreId(0), 7)));

        shared.publish_oldest(CoreId(0), None);
        cap.on_eviction_result(&shared, true);
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Answer(test_deferred_reply(1))));
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Evict(CoreId(1), 9)));

        cap.on_eviction_result(&shared, true);
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Answer(test_deferred_reply(2))));
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Answer(test_deferred_reply(3))));
        assert_eq!(cap.next_action(&shared), None);
        assert!(cap.is_idle());
        assert_eq!(shared.sessions(), 2);
    }

    /// Sets up one core with two sessions and a limit of one, whose eviction request is in flight.
    fn session_cap_with_pending_eviction() -> (Shared, SessionCap) {
        let shared = shared_state(1, 1);
        assert_eq!((shared.session_created(), shared.session_created()), (false, true));
        shared.publish_oldest(CoreId(0), Some(1));
        let mut cap = SessionCap::default();
        cap.push(pending_evictions(1, 1));
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Evict(CoreId(0), 1)));
        (shared, cap)
    }

    #[test]
    fn another_session_is_evicted_if_the_chosen_one_was_written_again() {
        let (shared, mut cap) = session_cap_with_pending_eviction();
        assert_eq!(shared.sessions(), 1, "a session that is being evicted should not be counted");
        shared.publish_oldest(CoreId(0), Some(2));
        cap.on_eviction_result(&shared, false);
        assert_eq!(shared.sessions(), 2);
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Evict(CoreId(0), 2)));
    }

    #[test]
    fn an_eviction_for_memory_also_satisfies_the_session_limit() {
        let (shared, mut cap) = session_cap_with_pending_eviction();
        // The memory budget evicts both sessions before the request is handled, so the count is briefly negative.
        shared.session_evicted();
        shared.session_evicted();
        assert!(!shared.claim_eviction());
        cap.on_eviction_result(&shared, false);
        assert_eq!(cap.next_action(&shared), Some(SessionCapAction::Answer(test_deferred_reply(1))));
        assert_eq!(shared.sessions(), 0);
    }

    /// Cores create and evict sessions concurrently, and the memory budget evicts some in between.
    #[test]
    fn concurrent_evictions_leave_exactly_the_session_limit() {
        const CORES: u16 = 4;
        const MAX: usize = 16;
        const ROUNDS: u64 = 2000;
        let shared = shared_state(MAX, usize::from(CORES));
        let held: Vec<Mutex<BTreeSet<u64>>> = (0..CORES).map(|_| Mutex::default()).collect();

        // Like an owner, change the sessions and publish the oldest tick before counting.
        let evict = |core: CoreId, tick: u64| {
            let mut held = held[usize::from(core.0)].lock().unwrap();
            let done = held.first() == Some(&tick) && held.remove(&tick);
            shared.publish_oldest(core, held.first().copied());
            done
        };

        let run = |core: CoreId| {
            let mut cap = SessionCap::default();
            for round in 0..ROUNDS {
                let mut owed = 0;
                for _ in 0..=round % 3 {
                    let tick = shared.take_ticks(1);
                    let mut held = held[usize::from(core.0)].lock().unwrap();
                    held.insert(tick);
                    shared.publish_oldest(core, held.first().copied());
                    owed += usize::from(shared.session_created());
                }
                cap.push(PendingEvictions { owed, answer: None });

                if round % 50 == 0
                    && let Some((core, tick)) = shared.oldest_session_of_group(None, None)
                    && evict(core, tick)
                {
                    shared.session_evicted();
                }

                while !cap.is_idle() {
                    if let Some(SessionCapAction::Evict(core, tick)) = cap.next_action(&shared) {
                        let done = evict(core, tick);
                        cap.on_eviction_result(&shared, done);
                    }
                }
            }
        };

        thread::scope(|scope| {
            for core in (0..CORES).map(CoreId) {
                scope.spawn(move || run(core));
            }
        });

        let left: usize = held.iter().map(|held| held.lock().unwrap().len()).sum();
        assert_eq!(left, shared.sessions());
        // The last core to evict for memory creates more than enough sessions afterwards.
        assert_eq!(left, MAX);
    }
}
