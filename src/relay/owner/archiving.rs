//! The owner's side of an archive, which is the stored history or a cluster's stream. Events are stored before they are
//! buffered, and memory is a cache that stays within what the archive holds.
//!
//! With `AEP_HISTORY`, a batch goes to the history thread when it reaches the owner, and joins the owner's queue when
//! it comes back with its arrival numbers. No consumer therefore sees an event that a crash of the relay could lose.
//! Other inputs overtake the waiting batches, unless a WebSocket's messages must stay in order, or a query would miss
//! events that only wait for a shared commit.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Owner;
use crate::base::segment_pool::SegmentPool;
use crate::engine::service::CoreId;
use crate::ops::metrics::EvictionCause;
use crate::relay::cursor::CursorTimeline;
use crate::relay::directory::Directory;
use crate::relay::mail::archive::{ArchiveLink, ArchiveRequest};
use crate::relay::mail::cluster::ClusterLink;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::{BatchReceipt, OwnerBatch, OwnerInput, RelayMailQueue};
use crate::relay::shared::Shared;
use crate::relay::shared::owner_status::OwnerProgress;
use crate::store::history::StoreRemoval;

/// An entry in the queue in front of the owner's own.
#[derive(Debug)]
enum HeldInput {
    /// A batch or an erasure that the history thread has not answered.
    Sent { from: CoreId, bytes: usize, keeps_order: bool },
    /// An input that must not overtake an earlier entry.
    Waiting(CoreId, OwnerInput),
}

/// One owner's inputs that wait for the disk.
#[derive(Debug)]
pub(super) struct OwnerArchive {
    link: ArchiveLink,
    /// The first entry is never `Waiting`.
    held: VecDeque<HeldInput>,
    /// The entries of `held` that later inputs must not overtake.
    ordered: usize,
    /// The batches that were sent to the thread and have not begun to be buffered.
    unbuffered: usize,
    /// Whether the last batch that was sent may wait for a shared commit, and nothing has ended that wait since.
    is_commit_deferred: bool,
}

impl OwnerArchive {
    pub(super) fn is_idle(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the highest arrival number that is certainly below those of all batches still to be buffered.
    pub(super) fn arrival_below_pending_batches(&self) -> u64 {
        // A pending batch may be committed already. A cursor at the last commit would then skip its events.
        if self.unbuffered == 0 { self.link.status.last_committed_arrival() } else { 0 }
    }

    pub(super) fn last_out_of_order_arrival(&self) -> u64 {
        self.link.status.last_out_of_order_arrival()
    }

    pub(super) fn on_batch_started(&mut self) {
        self.unbuffered -= 1;
    }

    pub(super) fn send_to_history_thread(&self, owner: CoreId, request: ArchiveRequest) {
        let may_wait = request.may_wait();
        // The thread outlives the cores, or its panic stops the relay.
        let _stopping = self.link.requests.send((owner, request));
        if !may_wait {
            let _already_woken = self.link.wake.try_send(());
        }
    }

    /// Returns whether `input` begins a query that should see the events whose commit it has requested. Only one query
    /// waits at a time, so that a stalled disk does not stop reads from memory.
    fn should_hold_query(&self, input: &OwnerInput) -> bool {
        let OwnerInput::ReadPage(request) = input else { return false };
        matches!(&request.progress.phase, ReplayPhase::History(query) if query.until.is_none())
            && !self.held.iter().any(|held| matches!(held, HeldInput::Waiting(_, OwnerInput::ReadPage(_))))
    }

    #[cfg(test)]
    pub(super) fn held_input_bytes(&self) -> usize {
        let bytes = |held: &HeldInput| match held {
            HeldInput::Sent { bytes, .. } => *bytes,
            HeldInput::Waiting(_, input) => input.event_bytes(),
        };
        self.held.iter().map(bytes).sum()
    }
}

impl Owner {
    /// Makes the owner continue the stored history. Memory has none of its events yet.
    pub(in crate::relay) fn attach_archive(&mut self, link: ArchiveLink, timeline: Arc<CursorTimeline>) {
        let arrival = link.status.last_committed_arrival();
        self.arrival = arrival;
        self.timeline = timeline;
        // Otherwise memory would seem complete, and replays would skip the stored events.
        self.directory.raise_forgotten_arrival(arrival);
        self.shared.owner_status(self.core).publish_progress(OwnerProgress { arrival, newest_event: arrival });
        let archive =
            OwnerArchive { link, held: VecDeque::new(), ordered: 0, unbuffered: 0, is_commit_deferred: false };
        self.store.attach_history(archive);
    }

    /// Sends an input to the history thread, holds it back, or queues it.
    #[inline(never)]
    pub(super) fn push_to_archive(&mut self, from: CoreId, input: OwnerInput) {
        let Some(archive) = self.store.disk_queue_mut() else { return };
        let (from, input) = match input {
            // The command is stored now, so that it precedes the agent's reply.
            OwnerInput::HandedOver { token, taken: true } => {
                let Some((from, batch)) = self.commands.on_delivery_result(&mut RelayMailQueue::new(), token, true)
                else {
                    return;
                };
                (from, OwnerInput::Events(Box::new(batch)))
            }
            input => (from, input),
        };

        let bytes = input.event_bytes();
        self.waiting_bytes += bytes;

        // Any other input is a read, or may have to follow the events that wait.
        let ends_wait = !matches!(input, OwnerInput::Events(_))
            && std::mem::take(&mut archive.is_commit_deferred)
            && !archive.is_idle();
        if ends_wait {
            archive.send_to_history_thread(self.core, ArchiveRequest::CommitNow);
        }

        let (keeps_order, request) = match input {
            OwnerInput::Events(mut batch) => {
                // Waiting must not cause backpressure, and this many bytes are worth a commit.
                batch.is_urgent |= self.waiting_bytes > self.shared.limits.stage_bytes() / 4;
                archive.is_commit_deferred = batch.may_wait();
                archive.unbuffered += 1;
                // A WebSocket's later inputs, such as the end of a claim, must follow its events and commands.
                (!matches!(batch.acknowledge, Some(BatchReceipt::Post(_))), ArchiveRequest::Write(batch))
            }
            OwnerInput::Erase(erasure) => (false, ArchiveRequest::Erase(erasure)),
            OwnerInput::CommitNow => return,
            OwnerInput::ReadPage(_) | OwnerInput::ReportArrival | OwnerInput::Expire(..)
                if !(ends_wait && archive.should_hold_query(&input)) =>
            {
                return self.inputs.push_back((from, input));
            }
            _ if archive.ordered == 0 => return self.inputs.push_back((from, input)),
            _ => {
                archive.ordered += 1;
                return archive.held.push_back(HeldInput::Waiting(from, input));
            }
        };

        archive.ordered += usize::from(keeps_order);
        archive.held.push_back(HeldInput::Sent { from, bytes, keeps_order });
        archive.send_to_history_thread(self.core, request);
    }

    /// Queues the answer to the oldest request that was sent to the history thread, and the inputs that waited for it.
    pub(in crate::relay) fn on_archive_response(&mut self, answer: OwnerInput) {
        let Some(archive) = self.store.disk_queue_mut() else { return };
        let Some(HeldInput::Sent { from, bytes, keeps_order }) = archive.held.pop_front() else {
            return debug_assert!(false, "the history thread answered a request that was not sent");
        };
        archive.ordered -= usize::from(keeps_order);
        self.waiting_bytes = self.waiting_bytes - bytes + answer.event_bytes();
        // A failed batch takes the same queue as a stored one, so that acknowledgements keep their order.
        self.inputs.push_back((from, answer));
        while let Some(HeldInput::Waiting(from, input)) =
            archive.held.pop_front_if(|held| matches!(held, HeldInput::Waiting(..)))
        {
            archive.ordered -= 1;
            self.inputs.push_back((from, input));
        }
    }

    /// Drops the events of a batch that could not be stored, and tells the publisher's core before acknowledging it.
    #[cold]
    pub(super) fn drop_unstored_batch(&mut self, sent: &mut RelayMailQueue, from: CoreId, owned: &OwnerBatch) {
        // The publisher's core has already begun and ended these claims.
        for (index, event) in owned.batch.events().enumerate() {
            self.commands.apply_claim_changes(sent, from, &owned.claims, index, &event);
        }
        sent.extend(owned.acknowledge.map(|receipt| (from, RelayNotice::Unstored(receipt).into())));

        // The publisher's core counts acknowledgements, so an empty batch takes the place of the failed one. Consumers
        // need no gap notice, because the events were neither delivered nor confirmed to their publisher.
        let OwnerBatch { acknowledge, routed, .. } = *owned;
        self.begin_batch(from, Box::new(OwnerBatch { acknowledge, routed, ..OwnerBatch::default() }));
    }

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
