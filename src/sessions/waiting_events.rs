//! Reports to every core which events wait for output grants, so that backpressure stops only the POSTs that would add
//! to them (protocol §3).
//!
//! The core that serves a POST does not know its subscribers. It therefore holds the events that have the tenant and the
//! type of a waiting event. It also holds the large events of a publisher whose earlier ones wait, because that
//! publisher could otherwise queue one event of each type. Any other event may turn out to wait too, so it passes only
//! while every owner has memory for it.
//!
//! A publisher is a `source` in a session. Its rule spares workers, so that they keep their leases: it holds no POST
//! with an ack, a nack, progress, `task.completed` or `task.failed`, and counts no event of a session with a work queue
//! or a pending delivery. The price is that many large events in such POSTs or sessions can make others' events expire.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::event::{EventMember, SessionEvent};
use super::mail::SessionName;
use super::output_window::LARGE_BYTES;
use super::post_intake::PartEvents;
use crate::base::mutex::lock;
use crate::engine::service::CoreId;
use crate::limits::HEAVY_BYTES;

/// The spare memory of an owner that needs no backpressure.
const UNLIMITED: usize = usize::MAX;

/// An event is held if its size times the number of its publisher's waiting events exceeds this. Ordinary tasks, which
/// add little to the wait, therefore pass a few huge events.
const PUBLISHER_BYTES: usize = HEAVY_BYTES / 2;

/// The hashes of a group of events, and of a member of that group.
type EventKey = (u64, u64);

/// One way to recognize the events of a publisher.
struct PublisherKey {
    key: EventKey,
    /// How many members of the group may wait without counting.
    free_members: usize,
}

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
    keys: Vec<EventKey>,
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

    /// Makes the large ones of a session's posted events count for their publisher if they have to wait.
    pub(super) fn record_publisher<'a>(&self, session: &str, events: impl Iterator<Item = &'a SessionEvent>) {
        for event in events.filter(|event| event.json().len() >= LARGE_BYTES) {
            event.set_publisher_session(self.session_hash(session));
        }
    }

    pub(super) fn mark(self: &Arc<Self>, tenant: Option<&str>, event: &SessionEvent) -> WaitingMark {
        let mut keys = vec![self.type_key(tenant, event)];
        if let Some(session) = event.publisher_session() {
            keys.extend(self.publisher_keys(tenant, session, event).map(|publisher| publisher.key));
        }

        let mut counts = lock(&self.counts);
        for key in &keys {
            *counts.entry(*key).or_default() += 1;
        }
        WaitingMark { events: Arc::clone(self), keys }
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

        // The copies of a worker share their source, and one's large output must not cost the others their leases.
        let is_from_worker = part.is_from_worker();
        let would_wait = |event: &SessionEvent| {
            let tenant = tenant.as_deref().or_else(|| event.member(EventMember::TenantId));
            self.has_waiting_type(tenant, event)
                || (!is_from_worker && self.has_waiting_publisher(tenant, &session.name, event))
        };

        // The other half is for small events, and for the parts that are already on their way.
        if bytes > spare_bytes / 2 || part.iter().any(would_wait) {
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
    fn has_waiting_type(&self, tenant: Option<&str>, event: &SessionEvent) -> bool {
        let key = self.type_key(tenant, event);
        lock(&self.counts).contains_key(&key)
    }

    /// Returns whether an event is large, and its publisher has too many waiting events for one of that size.
    fn has_waiting_publisher(&self, tenant: Option<&str>, session: &str, event: &SessionEvent) -> bool {
        let bytes = event.json().len();
        if bytes < LARGE_BYTES {
            return false;
        }

        let keys = self.publisher_keys(tenant, self.session_hash(session), event);
        let counts = lock(&self.counts);
        keys.into_iter().any(|PublisherKey { key: (group, _), free_members }| {
            let members_max = free_members + PUBLISHER_BYTES / bytes;
            counts.range((group, 0)..=(group, u64::MAX)).nth(members_max).is_some()
        })
    }

    fn type_key(&self, tenant: Option<&str>, event: &SessionEvent) -> EventKey {
        (self.hasher.hash_one(("type", tenant, event.kind())), 0)
    }

    /// Returns the keys for the events of a source in a session, the sources of a session, and the sessions of a source.
    ///
    /// The last two find a publisher that keeps changing one of its names. Unrelated publishers may share a session or
    /// a source, so one waiting member does not count there.
    fn publisher_keys(&self, tenant: Option<&str>, session: u32, event: &SessionEvent) -> [PublisherKey; 3] {
        let source = self.hasher.hash_one(event.source());
        let id = self.hasher.hash_one(event.id());
        let group = |session: Option<u32>, source: Option<u64>| self.hasher.hash_one((tenant, session, source));
        [
            PublisherKey { key: (group(Some(session), Some(source)), id), free_members: 0 },
            PublisherKey { key: (group(Some(session), None), source), free_members: 1 },
            PublisherKey { key: (group(None, Some(source)), session.into()), free_members: 1 },
        ]
    }

    fn session_hash(&self, name: &str) -> u32 {
        self.hasher.hash_one(name) as u32
    }
}

impl Drop for WaitingMark {
    fn drop(&mut self) {
        let mut counts = lock(&self.events.counts);
        for key in &self.keys {
            match counts.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = counts.remove(key),
            }
        }
    }
}
