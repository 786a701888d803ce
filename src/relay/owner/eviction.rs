//! Chooses and evicts sessions when the replay buffers reach a limit.
//!
//! The least recently written session goes first. If there are several groups of sessions, only those of the heaviest
//! one are considered, and older ones that yield to them (`ops/principals/`).
//!
//! `AEP_MAX_SESSIONS` evicts sessions after the whole batch is stored, and before it is confirmed.

use std::sync::Arc;
use std::time::Duration;

use super::{Owner, RemoteEviction};
use crate::base::time::Deadline;
use crate::engine::service::{CoreId, Outbox};
use crate::limits::SessionKind;
use crate::ops::metrics::EvictionCause;
use crate::ops::principals::{BufferLimit, PrincipalUsage, SessionGroup};
use crate::relay::directory::SessionId;

impl Owner {
    /// Begins to record the principal of each session, once the relay has scoped tokens or live sessions.
    pub(super) fn track_principals(&mut self) {
        let table = self.shared.principals();
        if table.is_enabled() && self.store.preserves_principals() {
            self.directory.track_principals(table, usize::from(self.core.0), self.shared.owners.cores());
        }
    }

    /// Makes all owners record their sessions if `session` is a live one, so that it yields to the others. Buffers
    /// that only cache an archive lose nothing, and are spared that work.
    pub(super) fn track_principals_if_live(&mut self, session: &str) {
        if !self.directory.tracks_principals()
            && SessionKind::from_name(session) == SessionKind::Live
            && !self.store.keeps_evicted_events()
        {
            self.shared.principals().enable();
            self.track_principals();
        }
    }

    /// Replaces the abandoned sweep's grace period with the result of `lookup` for its name and its default.
    pub(crate) fn override_abandoned_grace(&mut self, lookup: fn(&str, Duration) -> Duration) {
        self.abandoned_sweep.override_grace(lookup);
    }

    pub(in crate::relay) fn abandoned_sweep_deadline(&self) -> Option<Deadline> {
        self.abandoned_sweep.deadline(&self.directory)
    }

    /// Frees memory for `needed` bytes of the session `name` by evicting another session. If none may be evicted,
    /// evicts its own lowest positions. Returns whether the write should be tried again.
    pub(super) fn free_memory(
        &mut self,
        name: &str,
        needed: usize,
        publisher: Option<&Arc<PrincipalUsage>>,
    ) -> Result<bool, RemoteEviction> {
        self.track_principals_if_live(name);

        let writer = self.directory.session(name);
        let table = self.shared.principals();
        let payer = writer.and_then(|id| self.directory.session_principal(id)).or(publisher).unwrap_or(table.main());
        let payer = SessionGroup::for_session(payer, name);
        let capacity = self.shared.replay_budget.capacity_bytes();
        let heaviest = table.group_to_evict_from(BufferLimit::Bytes, capacity, Some((&payer, needed)));

        // A cache loses nothing, and serves running answers best if it keeps their deltas.
        let is_cache = self.store.keeps_evicted_events();
        let live = if is_cache { None } else { table.live_session_to_evict_first(heaviest.as_ref(), capacity) };
        let older = || table.older_session_to_evict_first(heaviest.as_ref()?, BufferLimit::Bytes, capacity);
        if let Some((core, tick)) = live.or_else(older) {
            if core != usize::from(self.core.0) {
                return Err(RemoteEviction(CoreId(core as u16), tick));
            }
            if let Some(session) =
                self.directory.eviction_candidate_with_tick(tick).filter(|session| Some(*session) != writer)
            {
                self.evict_session(session, EvictionCause::Bytes);
                return Ok(true);
            }
        }

        let here = match (&heaviest, writer) {
            (Some(heaviest), _) => self.directory.oldest_session_of_group(heaviest, writer),
            (None, Some(writer)) => self.directory.oldest_except(writer),
            (None, None) => self.directory.oldest(),
        };
        let elsewhere = self.shared.oldest_session_of_group(heaviest.as_ref(), Some(self.core));

        match (here, elsewhere) {
            (Some((tick, session)), _) if elsewhere.is_none_or(|(_, other)| tick < other) => {
                self.evict_session(session, EvictionCause::Bytes);
                Ok(true)
            }
            (_, Some((core, tick))) => Err(RemoteEviction(core, tick)),
            // Another core has just evicted that group's last session.
            _ if heaviest.is_some_and(|heaviest| heaviest.key() != payer.key()) => Ok(true),
            _ => {
                let Some(writer) = writer else { return Ok(false) };
                self.record_eviction(writer, EvictionCause::Bytes);

                let held_before = self.directory.held_bytes();
                let trimmed = self.directory.trim_lowest(writer, needed);
                self.repay_snapshot_overdraft(held_before);
                Ok(trimmed > 0)
            }
        }
    }

    pub(super) fn evict_session(&mut self, session: SessionId, cause: EvictionCause) {
        self.metrics.sessions_evicted.increment(cause);
        self.record_eviction(session, cause);

        let held_before = self.directory.held_bytes();
        // Without an archive, this loses the session's events. The directory records the loss, so that a consumer that
        // resumes from before it gets a gap notice.
        self.directory.evict(session);
        self.repay_snapshot_overdraft(held_before);

        self.publish_metrics_and_oldest_tick();
        match cause {
            EvictionCause::Bytes => self.shared.session_evicted(),
            // Reserving the eviction has already lowered the count.
            EvictionCause::Sessions => {}
        }
    }

    /// Evicts the session whose tick is `tick`, if it is this core's oldest of all, of its group or of its stage.
    /// Returns whether it was evicted.
    pub(crate) fn evict_session_if_still_oldest(&mut self, tick: u64, cause: EvictionCause) -> bool {
        // An idle core learns only now that sessions are recorded, so the choice was made without its sessions.
        let was_tracking = self.directory.tracks_principals();
        self.track_principals();
        if self.directory.tracks_principals() != was_tracking {
            return false;
        }

        let Some(session) = self.directory.eviction_candidate_with_tick(tick) else { return false };
        self.evict_session(session, cause);
        if cause == EvictionCause::Sessions {
            self.evictions.on_evicted(tick);
        }
        true
    }

    /// Counts an eviction for the session's principal, if it loses events.
    fn record_eviction(&mut self, session: SessionId, cause: EvictionCause) {
        if let Some(principal) = self.directory.session_principal(session)
            && !self.store.keeps_evicted_events()
        {
            self.evictions.on_principal_lost_events(principal, cause);
        }
    }

    pub(crate) fn has_evictions_to_report(&self) -> bool {
        !self.evictions.is_empty()
    }

    pub(crate) fn report_evictions(&mut self, out: &dyn Outbox) {
        self.evictions.publish(out, &self.shared, &self.store);
    }

    /// Repays the overdraft with half of the memory that an eviction has freed. New events get the other half.
    fn repay_snapshot_overdraft(&self, held_before: usize) {
        let freed = held_before.saturating_sub(self.directory.held_bytes());
        self.shared.replay_budget.repay_overdraft(freed / 2);
    }
}
