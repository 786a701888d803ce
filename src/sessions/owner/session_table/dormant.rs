//! The index of dormant sessions: those that timed out and are kept for their tracked subscriptions.
//!
//! A dormant session neither counts as open nor reserves its name, so several tenants may have one of the same name.
//!
//! Dormant sessions may fill seven eighths of a core's memory, so that connected workers can continue. Beyond that,
//! their subscriptions count as full. Above `AEP_SESSION_MAX_DORMANT`, each core expires those of its own subscriptions
//! that have been dormant longest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::SessionTable;
use super::session::{Dormancy, OpenSession};
use crate::sessions::mail::{SessionName, SessionRef};

#[derive(Debug, Default)]
pub(super) struct DormantIndex {
    by_name: BTreeMap<(Arc<str>, Option<Arc<str>>), SessionRef>,
    by_age: BTreeSet<(u64, SessionRef)>,
    /// Memory of all dormant sessions, without their logs.
    bytes: usize,
}

impl DormantIndex {
    /// Takes a session out of the index. Returns whether it was dormant.
    pub(super) fn remove(&mut self, of: SessionRef, session: &mut OpenSession) -> bool {
        let Some(dormancy) = session.dormancy.take() else { return false };
        self.by_name.remove(&(Arc::clone(&session.name), session.tenant.clone()));
        self.by_age.remove(&(dormancy.since_ms, of))
    }
}

impl SessionTable {
    pub(crate) fn make_dormant(&mut self, of: SessionRef, dormancy: Dormancy) {
        let Some(session) = self.sessions.get_mut(of) else { return };
        session.dormancy = Some(dormancy);
        self.shared.end_session();
        self.names.remove(&session.name);
        self.shared.waiting_events.on_session_name_freed(&session.name);
        self.dormant.by_name.insert((Arc::clone(&session.name), session.tenant.clone()), of);
        self.dormant.by_age.insert((dormancy.since_ms, of));
        self.refresh_session_timer_and_accounting(of);
    }

    /// Gives a dormant session its name back. The caller has counted it as open.
    pub(crate) fn reopen_dormant_session(&mut self, of: SessionRef) {
        let Some(session) = self.sessions.get_mut(of) else { return };
        self.dormant.remove(of, session);
        self.ended.remove(&session.name);
        self.names.insert(Arc::clone(&session.name), of);
        self.shared.waiting_events.on_session_opened(&session.name, session.tenant.as_ref());
        self.refresh_session_timer_and_accounting(of);
    }

    /// Returns the open or dormant session with exactly this name and tenant.
    pub(crate) fn find_by_exact_name_and_tenant(&self, wanted: &SessionName) -> Option<SessionRef> {
        let open =
            self.names.get(&wanted.name).filter(|of| self.get(**of).is_some_and(|one| one.tenant == wanted.tenant));
        open.or_else(|| self.dormant.by_name.get(&(Arc::clone(&wanted.name), wanted.tenant.clone()))).copied()
    }

    /// Returns up to two dormant sessions that a request could mean. As with open sessions, a request without a tenant
    /// may mean the session of any tenant. The one without a tenant takes precedence, and two results mean 400.
    pub(crate) fn dormant_sessions_matching(&self, wanted: &SessionName) -> Vec<SessionRef> {
        let key = (Arc::clone(&wanted.name), wanted.tenant.clone());
        let exact = self.dormant.by_name.get(&key);
        if exact.is_some() || wanted.tenant.is_some() {
            return exact.copied().into_iter().collect();
        }
        let named = self.dormant.by_name.range(key..).take_while(|((name, _), _)| *name == wanted.name);
        named.map(|(_, of)| *of).take(2).collect()
    }

    /// Returns this core's oldest dormant session if the process has too many dormant subscriptions.
    pub(crate) fn oldest_dormant_over_limit(&self) -> Option<SessionRef> {
        let is_over = self.shared.dormant.load(Ordering::Relaxed) > self.shared.limits.dormant_subscriptions_max;
        if is_over { self.dormant.by_age.first().map(|(_, of)| *of) } else { None }
    }

    /// Returns whether a session may collect another delivery. Dormant sessions leave an eighth of the memory to open
    /// ones.
    pub(crate) fn can_add_delivery(&self, of: SessionRef) -> bool {
        let share = self.shared.limits.session_bytes_max / self.shared.owners.cores();
        self.dormant.bytes < share / 8 * 7 || self.get(of).is_some_and(|session| session.dormancy.is_none())
    }

    /// Updates the number of dormant subscriptions after a session has changed.
    pub(super) fn recount_dormant_subscriptions(&mut self, of: SessionRef) {
        let Some(session) = self.sessions.get_mut(of) else { return };
        let (after, bytes) =
            session.dormancy.map_or((0, 0), |_| (session.subscriptions.len(), session.retained_bytes()));
        let (before, bytes_before) = std::mem::replace(&mut session.recorded.dormant, (after, bytes));
        self.dormant.bytes = self.dormant.bytes + bytes - bytes_before;
        if after > before {
            self.shared.dormant.fetch_add(after - before, Ordering::Relaxed);
            self.metrics.session_dormant_subscriptions.raise((after - before) as u64);
        } else if after < before {
            self.shared.dormant.fetch_sub(before - after, Ordering::Relaxed);
            self.metrics.session_dormant_subscriptions.lower((before - after) as u64);
        }
    }
}
