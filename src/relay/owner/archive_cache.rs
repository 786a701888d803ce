//! Keeps an owner's memory within what its archive holds.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread attaches a core"))]

use std::sync::Arc;

use super::Owner;
use crate::base::segment_pool::SegmentPool;
use crate::ops::metrics::EvictionCause;
use crate::relay::cursor::CursorTimeline;
use crate::relay::directory::Directory;
use crate::relay::mail::cluster::ClusterLink;
use crate::relay::shared::Shared;
use crate::store::history::StoreRemoval;

impl Owner {
    pub(in crate::relay) fn attach_cluster(&mut self, link: Arc<ClusterLink>) {
        self.store.attach_cluster(link);
        self.directory.stop_tracking_principals();
    }

    pub(crate) fn set_timeline(&mut self, timeline: Arc<CursorTimeline>) {
        self.directory.raise_forgotten_arrival(timeline.last_unbuffered_arrival());
        self.timeline = timeline;
    }

    /// Drops every session and tombstone, so that resumes are checked against the stream alone.
    pub(in crate::relay) fn drop_all_sessions_and_tombstones(&mut self) {
        while let Some((_, session)) = self.directory.oldest() {
            self.evict_session(session, EvictionCause::Bytes);
        }
        let Shared { replay_budget, limits, owners, .. } = &*self.shared;
        self.directory =
            Directory::new(SegmentPool::new(Arc::clone(replay_budget)), limits.buffer_events_max, owners.cores());
        self.publish_metrics_and_oldest_tick();
    }

    /// Drops the events up to `arrival`, which the archive has removed.
    #[cold]
    pub(super) fn expire_events_up_to(&mut self, arrival: u64, removal: StoreRemoval) {
        self.questions.apply_store_removal(arrival, removal);
        let sessions = self.directory.evict_up_to_arrival(arrival);
        self.publish_metrics_and_oldest_tick();
        (0..sessions).for_each(|_| self.shared.session_evicted());
    }
}
