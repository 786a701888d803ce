//! State that all cores share.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;
use uuid::Uuid;

use crate::limits::DeviceLimits;
use crate::ops::metrics::Metrics;
use crate::protocol::core_ownership::Owners;
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::push::PushHandle;

use super::frame::RouteTag;
use super::refusal_log::RefusalLog;
use super::secrets::Secrets;
use super::update_queue::QueuedByteCounter;

/// The device relay's process-wide settings and counters.
#[derive(Debug)]
pub(crate) struct DevicesShared {
    /// The configured limits.
    pub limits: DeviceLimits,
    /// The metrics of all cores.
    pub metrics: Metrics,
    /// Maps accounts to owner cores.
    pub owners: Owners,
    /// The `relayInstanceId` of this process.
    pub(crate) instance: Uuid,
    /// The push queue, if push is enabled.
    pub push: Option<PushHandle>,
    /// The random source.
    pub(crate) secrets: Secrets,
    /// The total size of the updates queued for phones.
    pub(crate) waiting_bytes: QueuedByteCounter,
    pub(super) refusals: RefusalLog,
    /// Hash keys for route tags.
    tag_keys: (u64, u64),
}

impl DevicesShared {
    /// Creates the state for `cores` cores.
    #[must_use]
    pub(crate) fn new(
        limits: DeviceLimits,
        cores: usize,
        metrics: Metrics,
        push: Option<PushHandle>,
        secrets: Secrets,
    ) -> Self {
        let key = || u64::from_le_bytes(secrets.random_bytes());
        let owners = Owners::with_keys(cores, (key(), key()));
        let tag_keys = (key(), key());
        let instance = secrets.uuid();
        let waiting_bytes = QueuedByteCounter::default();
        Self {
            limits,
            metrics,
            owners,
            instance,
            push,
            secrets,
            waiting_bytes,
            refusals: RefusalLog::default(),
            tag_keys,
        }
    }

    /// Returns whether a phone's queue may grow to `bytes`. Above `event_bytes` it may grow only while total usage is
    /// within half the limit, so that stalled phones leave space for others.
    #[must_use]
    pub(crate) fn has_queue_capacity(&self, bytes: usize) -> bool {
        let share = if bytes > self.limits.event_bytes { 2 } else { 1 };
        self.waiting_bytes.get() <= self.limits.waiting_bytes_max / share
    }

    /// Returns a phone's route tag, a keyed hash that is stable within this process.
    #[must_use]
    pub(crate) fn route_tag(&self, user: UserId, phone: DeviceId) -> RouteTag {
        let mut hasher = SipHasher13::new_with_keys(self.tag_keys.0, self.tag_keys.1);
        hasher.write(user.0.as_bytes());
        hasher.write(phone.0.as_bytes());
        // 0 is reserved for invalid tags.
        RouteTag(hasher.finish().max(1))
    }
}
