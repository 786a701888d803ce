//! Keeps the cores' cursor timeline current: which stream they read, this relay's tag, the tags that are valid, and
//! the records that are unvouched.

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
        let view = &mut self.view;
        let (id, lost_until) = view.origin;
        let unseen = if view.first > 1 { view.first } else { 0 };
        let entry = |sequence| first_arrival_of_record(sequence) - 1;
        // Until this relay's report of a loss has come back, the table lacks its revocations.
        let valid = if self.lost_until_ms.is_none() { view.issuers.valid_tags().collect() } else { Vec::new() };
        let aliases = view.issuers.stream_aliases();

        let unvouched = entry(view.witnesses.unvouched_until());
        let unvouched_arrival = entry(view.base) + unvouched;
        self.context.link.suspect_jumps.set_last_unvouched_arrival(unvouched_arrival);
        if view.sent_unvouched_until < view.witnesses.unvouched_until() {
            self.cores.queue_for_all_cores(|| FeedItem::QuestionsLost(unvouched_arrival));
        }
        view.sent_unvouched_until = view.witnesses.unvouched_until();

        let tags = CursorTags { own: self.tag, valid, aliases, unseen: entry(unseen), unvouched };
        let owners = self.context.shared.owners;
        let timeline = CursorTimeline::for_stream(id, owners, entry(view.base), entry(lost_until.max(unseen)));
        let timeline = Arc::new(timeline.with_tags(tags));
        self.cores.queue_for_all_cores(|| FeedItem::Timeline(Arc::clone(&timeline)));
    }

    /// Passes changes in the timeline to the cores. After a possible loss, this relay's consumers may have missed the
    /// lost events too, so they must resume and get a gap notice.
    pub(super) async fn propagate_cursor_timeline_changes(&mut self) {
        let has_new_doubt = self.view.witnesses.unvouched_until() > self.view.sent_unvouched_until;
        if !self.view.issuers.take_changed_flag() && !has_new_doubt {
            return;
        }
        self.send_cursor_timeline_to_cores();

        let is_revoked = self.view.issuers.is_revoked(self.context.instance, self.tag);
        if is_revoked {
            tracing::warn!("the NATS stream was restored or has lost records, so consumers must reconnect");
        } else if has_new_doubt && self.view.has_read_join {
            tracing::warn!(
                "no running relay can confirm that the NATS stream has kept its newest records, so consumers that \
                 resume from before now get a gap notice"
            );
        }
        if is_revoked || (has_new_doubt && self.view.has_joined) {
            self.cores.wait_until_cores_applied_all().await;
            self.cores.disconnect_all_clients();
            self.cores.wait_until_cores_applied_all().await;
        }
        if is_revoked {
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
