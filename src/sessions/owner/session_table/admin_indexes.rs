//! Ordered indexes for the admin lists, so that the cost of a page depends only on its size.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::session::OpenSession;
use crate::sessions::mail::SessionRef;

/// An ordered map that can be walked for one tenant or for all.
#[derive(Debug)]
pub(crate) struct TenantIndex<K, V> {
    /// Every entry is stored under `None`, and again under its tenant if it has one.
    entries: BTreeMap<(Option<Arc<str>>, K), V>,
}

impl<K, V> Default for TenantIndex<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new() }
    }
}

impl<K: Clone + Ord, V: Copy> TenantIndex<K, V> {
    /// Adds an entry, or removes it if `value` is `None`.
    pub(crate) fn insert_or_remove(&mut self, tenant: Option<&Arc<str>>, key: &K, value: Option<V>) {
        for scope in global_and_tenant_scopes(tenant) {
            match value {
                Some(value) => self.entries.insert((scope, key.clone()), value),
                None => self.entries.remove(&(scope, key.clone())),
            };
        }
    }

    pub(crate) fn iter_from(&self, tenant: Option<&str>, from: K) -> impl Iterator<Item = (&K, V)> {
        let scope = tenant.map(Arc::from);
        let entries = self.entries.range((Bound::Included((scope.clone(), from)), Bound::Unbounded));
        entries.take_while(move |((other, _), _)| *other == scope).map(|((_, key), value)| (key, *value))
    }
}

fn global_and_tenant_scopes(tenant: Option<&Arc<str>>) -> impl Iterator<Item = Option<Arc<str>>> {
    std::iter::once(None).chain(tenant.cloned().map(Some))
}

/// The sessions that have pending deliveries.
#[derive(Debug, Default)]
pub(crate) struct SessionsWithPendingDeliveries {
    /// By creation time and incarnation.
    sessions: TenantIndex<(u64, u64), SessionRef>,
    totals: BTreeMap<Option<Arc<str>>, usize>,
}

impl SessionsWithPendingDeliveries {
    /// Records that a session's number of pending deliveries changed from `before` to `after`.
    pub(super) fn update_pending_count(&mut self, of: SessionRef, session: &OpenSession, before: usize, after: usize) {
        if before == after {
            return;
        }
        let tenant = session.tenant.as_ref();
        if before == 0 || after == 0 {
            self.sessions.insert_or_remove(
                tenant,
                &(session.created_at_ms, session.incarnation),
                (after > 0).then_some(of),
            );
        }
        for scope in global_and_tenant_scopes(tenant) {
            let total = self.totals.entry(scope.clone()).or_default();
            *total = *total + after - before;
            if *total == 0 {
                self.totals.remove(&scope);
            }
        }
    }

    pub(crate) fn pending_delivery_total(&self, tenant: Option<&str>) -> usize {
        self.totals.get(&tenant.map(Arc::from)).copied().unwrap_or(0)
    }

    pub(crate) const fn sessions_by_age(&self) -> &TenantIndex<(u64, u64), SessionRef> {
        &self.sessions
    }
}
