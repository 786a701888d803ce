//! Recovers from records that are missing from the stream.
//!
//! No gap notice is sent from here. Live consumers are disconnected and the cores' buffers are emptied, so that a
//! resume from before the gap reaches the archive. `cluster/archive/store.rs` describes what it is told there.

use std::sync::atomic::Ordering;

use super::{ClusterNode, StreamView};
use crate::cluster::record::first_arrival_of_record;
use crate::cluster::stream_follower::GapKind;
use crate::relay::mail::cluster::FeedItem;

impl ClusterNode {
    /// Starts over like a new relay. The sessions that lost events are unknown, so every consumer must resume, and is
    /// then notified of its own gaps.
    pub(super) async fn on_stream_gap(&mut self, kind: GapKind) {
        tracing::error!(
            after_sequence = self.view.sequence,
            "unread records are missing from the NATS stream, so consumers must reconnect; raise \
             AEP_CLUSTER_BYTES or AEP_CLUSTER_AGE if they expired, or check the NATS servers' logs for data loss"
        );
        // A starting relay cannot tell a loss from a purged session. After other gaps, it builds the tables again.
        if self.view.has_joined && matches!(kind, GapKind::Interior) {
            let arrival = first_arrival_of_record(self.view.base + self.view.sequence + 1);
            self.cores.queue_for_all_cores(|| FeedItem::QuestionsLost(arrival));
        }

        self.view.has_joined = false;
        // The missing records may have shown a move.
        self.membership.map_standing_mut().on_absence(true);
        self.health.check(&self.writer, &self.view, &self.cores);
        self.context.metrics.cluster_gaps.increment();
        self.context.link.is_available.store(false, Ordering::Relaxed);
        self.cores.disconnect_all_clients();
        self.cores.wait_until_cores_applied_all().await;
        self.cores.queue_for_all_cores(|| FeedItem::Clear);
        self.cores.wait_until_cores_applied_all().await;

        self.reset_view(kind);
        self.commands.on_stream_gap();
        self.writer.resend_lost_records(u64::MAX);
        self.join();
        self.health.check(&self.writer, &self.view, &self.cores);
    }

    /// Begins the refill again after a gap that the stream had before this relay started. No client can have read the
    /// buffers yet, so none is disconnected.
    pub(super) async fn on_old_gap(&mut self) {
        if self.view.has_read_join {
            return self.on_stream_gap(GapKind::Interior).await;
        }
        if !self.view.follows_gap {
            tracing::warn!(
                after_sequence = self.view.sequence,
                "the NATS stream lacks records that were purged or lost before this relay started, so older cursors \
                 get a gap notice"
            );
        }

        self.cores.queue_for_all_cores(|| FeedItem::Clear);
        self.reset_view(GapKind::Interior);
    }

    fn reset_view(&mut self, kind: GapKind) {
        let StreamView { base, sequence, origin, copy, issuers, witnesses, .. } = std::mem::take(&mut self.view);
        let empty = StreamView { follows_gap: true, ..StreamView::default() };
        self.view = match kind {
            GapKind::Interior => StreamView { base, sequence, origin, copy, issuers, witnesses, ..empty },
            GapKind::Restart => StreamView { base: base + sequence, ..empty },
        };
    }

    /// Starts over after the stream has lost records that this relay had read, and reports that to the others.
    pub(super) async fn on_stream_rewind(&mut self) {
        self.membership.record_loss(self.view.time_ms);
        self.on_stream_gap(GapKind::Restart).await;
    }
}
