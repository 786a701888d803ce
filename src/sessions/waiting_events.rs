//! Tells every core which events wait for output turns, so that backpressure stops only the POSTs that would add to
//! them (protocol §3).
//!
//! The core that serves a POST does not know its subscribers. It therefore holds the events that have the tenant and the
//! type of a waiting event. Any other event may turn out to wait too, so it passes only while every owner has memory
//! for it.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::event::{EventMember, SessionEvent};
use super::mail::SessionName;
use super::post_intake::PartEvents;
use crate::base::mutex::lock;
use crate::engine::service::CoreId;

/// The spare memory of an owner that needs no backpressure.
const UNLIMITED: usize = usize::MAX;

/// The hashes of an event's type and tenant.
type EventKey = (u64, u64);

/// The waiting events of all owners.
#[derive(Debug)]
pub(super) struct WaitingEvents {
    counts: Mutex<BTreeMap<EventKey, usize>>,
    /// The tenant of each open session that has one, by session name. A POST need not name its tenant.
    tenants: Mutex<HashMap<Arc<str>, Arc<str>>>,
    hasher: RandomState,
    /// For each owner, how many more bytes of events it can hold.
    spare_bytes: Box<[AtomicUsize]>,
}

/// Counts one waiting event until it is dropped.
#[derive(Debug)]
pub(super) struct WaitingMark {
    events: Arc<WaitingEvents>,
    key: EventKey,
}

impl WaitingEvents {
    pub(super) fn new(cores: usize) -> Self {
        let spare_bytes = (0..cores).map(|_| AtomicUsize::new(UNLIMITED)).collect();
        Self { counts: Mutex::default(), tenants: Mutex::default(), hasher: RandomState::new(), spare_bytes }
    }

    pub(super) fn on_session_opened(&self, name: &Arc<str>, tenant: Option<&Arc<str>>) {
        if let Some(tenant) = tenant {
            lock(&self.tenants).insert(Arc::clone(name), Arc::clone(tenant));
        }
    }

    pub(super) fn on_session_name_freed(&self, name: &str) {
        lock(&self.tenants).remove(name);
    }

    pub(super) fn mark(self: &Arc<Self>, tenant: Option<&str>, event: &SessionEvent) -> WaitingMark {
        let key = self.key(tenant, event);
        *lock(&self.counts).entry(key).or_default() += 1;
        WaitingMark { events: Arc::clone(self), key }
    }

    /// Publishes an owner's spare memory. `None` means that it needs no backpressure.
    pub(super) fn set_spare_bytes(&self, core: CoreId, bytes: Option<usize>) {
        let bytes = bytes.unwrap_or(UNLIMITED);
        if let Some(spare) = self.spare_bytes.get(usize::from(core.0))
            && spare.load(Ordering::Relaxed) != bytes
        {
            spare.store(bytes, Ordering::Relaxed);
        }
    }

    /// Returns whether backpressure applies to a POST's next part.
    /// `passed_bytes` adds up the parts that this core has let pass in this iteration.
    pub(super) fn must_hold(&self, session: &SessionName, part: PartEvents<'_>, passed_bytes: &mut usize) -> bool {
        let Some(spare_bytes) = self.spare_bytes() else { return false };
        let bytes = *passed_bytes + part.iter().map(SessionEvent::weight).sum::<usize>();
        let tenant = session.tenant.clone().or_else(|| lock(&self.tenants).get(&session.name).cloned());

        // The other half is for small events, and for the parts that are already on their way.
        if bytes > spare_bytes / 2 || part.iter().any(|event| self.has_similar(tenant.as_deref(), event)) {
            return true;
        }

        *passed_bytes = bytes;
        false
    }

    /// Returns the least spare memory of the owners that need backpressure, if there are any.
    fn spare_bytes(&self) -> Option<usize> {
        self.spare_bytes.iter().map(|spare| spare.load(Ordering::Relaxed)).min().filter(|bytes| *bytes != UNLIMITED)
    }

    /// Returns whether an event of the same type and tenant is waiting.
    fn has_similar(&self, tenant: Option<&str>, event: &SessionEvent) -> bool {
        let tenant = tenant.or_else(|| event.member(EventMember::TenantId));
        let key = self.key(tenant, event);
        lock(&self.counts).contains_key(&key)
    }

    fn key(&self, tenant: Option<&str>, event: &SessionEvent) -> EventKey {
        (self.hasher.hash_one(event.kind()), self.hasher.hash_one(tenant))
    }
}

impl Drop for WaitingMark {
    fn drop(&mut self) {
        let mut counts = lock(&self.events.counts);
        match counts.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.remove(&self.key),
        }
    }
}
