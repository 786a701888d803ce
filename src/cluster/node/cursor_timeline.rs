//! Keeps the cores' cursor timeline current: which stream they read, this relay's tag, and the tags that are valid.

use std::sync::Arc;

use super::ClusterNode;
use crate::cluster::cursor_issuers;
use crate::cluster::record::first_arrival_of_record;
use crate::cluster::stream_follower::GapKind;
use crate::relay::cursor::{CursorTags, CursorTimeline};
use crate::relay::mail::cluster::FeedItem;

impl ClusterNode {
    /// Sends the cores the timeline that maps cursors to the records from `view.first` on.
    pub(super) fn send_cursor_timeline_to_cores(&mut self) {
        let view = &self.view;
        let (id, lost_until) = view.origin;
        let unseen = if view.first > 1 { view.first } else { 0 };
        let entry = |sequence| first_arrival_of_record(sequence) - 1;
        // Until this relay's report of a loss has come back, the table lacks its revocations.
        let valid = if self.lost_until_ms.is_none() { view.issuers.valid_tags().collect() } else { Vec::new() };
        let tags = CursorTags { own: self.tag, valid, aliases: view.issuers.stream_aliases(), unseen: entry(unseen) };
        let owners = self.context.shared.owners;
        let timeline = CursorTimeline::for_stream(id, owners, entry(view.base), entry(lost_until.max(unseen)));
        let timeline = Arc::new(timeline.with_tags(tags));
        self.cores.queue_for_all_cores(|| FeedItem::Timeline(Arc::clone(&timeline)));
    }

    /// Passes changes in the valid tags to the cores. If this relay's own tag was revoked, its consumers may have
    /// missed the lost events too, so they must resume and get a gap notice.
    pub(super) async fn propagate_cursor_tag_changes(&mut self) {
        if !self.view.issuers.take_changed_flag() {
            return;
        }
        self.send_cursor_timeline_to_cores();
        if self.view.issuers.is_revoked(self.context.instance, self.tag) {
            tracing::warn!("the NATS stream was restored or has lost records, so consumers must reconnect");
            self.cores.wait_until_cores_applied_all().await;
            self.cores.disconnect_all_clients();
            self.cores.wait_until_cores_applied_all().await;
            self.tag = cursor_issuers::new_random_cursor_tag(self.tag);
            self.send_cursor_timeline_to_cores();
            self.join();
        }
    }

    /// Starts over after the stream has lost records that this relay had read, and reports that to the others.
    pub(super) async fn on_stream_rewind(&mut self) {
        self.lost_until_ms = self.lost_until_ms.max(Some(self.view.time_ms));
        self.tag = cursor_issuers::new_random_cursor_tag(self.tag);
        self.on_stream_gap(GapKind::Restart).await;
    }
}
