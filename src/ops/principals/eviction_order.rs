//! Decides when an older session of any principal is evicted in place of the heaviest principal's.
//!
//! A memory limit normally evicts the least recently written session of the principal with the most sessions
//! (`AEP_MAX_SESSIONS`) or bytes (`AEP_BUFFER_BYTES`). If that session is being written, the byte limit takes its
//! lowest positions instead. No request is refused, and a principal that is alone can use the whole capacity. While no
//! principal exceeds 1/64 of the limit, the least recently written session of all is evicted.
//!
//! A principal's live sessions compete as if they were another principal's, with a higher weight
//! (`limits/live_sessions.rs`). While they are the heaviest, no older session is evicted in their place. Many principals'
//! live sessions can fill the bytes although none is the heaviest, so above a quarter of them the oldest goes first.
//!
//! A session keeps its principal after a restart. In a cluster these limits lose nothing, because NATS has the events.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

/// The tick of a core that has no such session.
const NO_SESSION: u64 = u64::MAX;

/// What a session's events say about its agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionStage {
    Ended,
    Open,
    /// A question waits for its answer.
    Asking,
}

impl SessionStage {
    pub(crate) const ALL: [Self; 3] = [Self::Ended, Self::Open, Self::Asking];

    /// Returns whether a session in this stage goes before a newer one of the heaviest principal, which holds `held` of
    /// `capacity`. The shares keep a flood of sessions from displacing everything that the other principals have.
    ///
    /// An ended session yields to one that has not ended, while that principal holds up to three quarters. A session
    /// without an open question yields to one with a question, while it holds up to half.
    pub(crate) const fn is_evicted_before(self, newer: Self, held: u64, capacity: u64) -> bool {
        match (self, newer) {
            (Self::Ended, Self::Open | Self::Asking) => held <= capacity - capacity / 4,
            (Self::Open, Self::Asking) => held <= capacity / 2,
            _ => false,
        }
    }
}

/// For each core, the tick and the stage of the least recently written session of some group.
///
/// A reader may see a tick with the stage of the next session. That affects only which session is evicted.
#[derive(Debug, Default)]
pub(crate) struct OldestSessions(OnceLock<Box<[(AtomicU64, AtomicU8)]>>);

impl OldestSessions {
    /// Publishes the session of one of `cores` cores. Returns the previous tick.
    pub(crate) fn replace_for_core(
        &self,
        core: usize,
        cores: usize,
        oldest: Option<(u64, SessionStage)>,
    ) -> Option<u64> {
        let all = self.0.get_or_init(|| (0..cores).map(|_| (AtomicU64::new(NO_SESSION), AtomicU8::new(0))).collect());
        let (tick, stage) = all.get(core)?;
        let (new_tick, new_stage) = oldest.unwrap_or((NO_SESSION, SessionStage::Ended));
        stage.store(new_stage as u8, Ordering::Relaxed);
        Some(tick.swap(new_tick, Ordering::AcqRel)).filter(|tick| *tick != NO_SESSION)
    }

    pub(crate) fn oldest_on_core(&self, core: usize) -> Option<(u64, SessionStage)> {
        let (tick, stage) = self.0.get()?.get(core)?;
        let tick = Some(tick.load(Ordering::Acquire)).filter(|tick| *tick != NO_SESSION)?;
        Some((tick, SessionStage::ALL[usize::from(stage.load(Ordering::Relaxed))]))
    }

    /// Returns the core, tick and stage of the oldest session of all cores.
    pub(super) fn oldest_across_cores(&self) -> Option<(usize, u64, SessionStage)> {
        let cores = 0..self.0.get()?.len();
        let sessions = cores.filter_map(|core| self.oldest_on_core(core).map(|(tick, stage)| (core, tick, stage)));
        sessions.min_by_key(|(_, tick, _)| *tick)
    }
}
