//! The owner's record of a session's streams, and the text that is queued for the live ones.
//!
//! Invariants: `live` counts the live streams. `queued_text` is empty if no stream is live.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::wait_clock::WaitReading;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{ConnId, CoreId};
use crate::protocol::core_ownership::CoreMask;
use crate::sessions::pending::worker_eligibility::WorkerId;

/// The minimum interval between two `TolerateStalls(true)` instructions to a session's streams.
const BACKLOG_NOTICE_TIME: Duration = Duration::from_secs(10);
const LARGE_WRITE_BYTES: usize = 32 << 10;

pub(crate) type StreamAddress = (CoreId, ConnId);

#[derive(Debug)]
pub(crate) struct AttachedStream {
    is_live: bool,
    /// Its worker has asked for no more shared deliveries.
    pub(crate) is_draining: bool,
    /// The relay is closing it, for a gradual shutdown or at an administrator's request.
    pub(crate) is_dismissed: bool,
    /// Its `worker_id` parameter.
    pub(crate) name: Option<Arc<str>>,
    pub(crate) worker: WorkerId,
    /// It has `worker_events=own`.
    pub(crate) own_reports_only: bool,
    /// Tracked events below this sequence are sent to it only if they are still pending.
    pub(crate) skips_settled_below: u64,
    /// The first sequence that became readable after it attached.
    pub(crate) attached_at_sequence: u64,
    /// The start of its delay (`wait_clock.rs`), while it reads pages.
    pub(crate) delayed_from: WaitReading,
}

/// The streams that are attached to one session.
#[derive(Debug, Default)]
pub(crate) struct AttachedStreams {
    streams: HashMap<StreamAddress, AttachedStream>,
    /// The keys of `streams`, by worker.
    addresses: BTreeMap<WorkerId, StreamAddress>,
    /// The named workers and their streams. A worker that keeps leases while it is disconnected has none.
    names: HashMap<Arc<str>, (WorkerId, Option<StreamAddress>)>,
    /// The number of live streams on each core that has any.
    live: Vec<(CoreId, usize)>,
    /// The start of the live streams' delay, which they share because they get the same text.
    live_delayed_from: WaitReading,
    queued_text: Vec<u8>,
    /// The last size of `queued_text`, which is reserved next time to avoid reallocation.
    expected_bytes: usize,
    /// Whether `queued_text` owes its size to one large write, which says nothing about the next size.
    has_large_write: bool,
    is_paced: bool,
    /// The counter from which worker ids are made.
    worker_id_counter: u32,
    /// Bytes given to live streams that may still be in their write queues.
    unconfirmed: usize,
    /// The cores that have yet to confirm, and how many of the unconfirmed bytes their answer covers.
    pending_drain_confirmation: Option<(CoreMask, usize)>,
    has_backlog: bool,
    next_backlog_notice: Option<Deadline>,
}

/// Text that is ready for a session's live streams.
#[derive(Debug)]
pub(crate) struct LiveText {
    /// Whole messages.
    pub text: Vec<u8>,
    /// The cores that have live streams.
    pub cores: CoreMask,
    /// Whether the cores must confirm when their streams have written the text.
    pub(crate) is_paced: bool,
}

impl AttachedStreams {
    /// Attaches a stream that may have a name. If a worker of that name is known, the stream takes over its id. Returns
    /// the id and the worker's previous stream, which is no longer attached.
    pub(crate) fn attach(
        &mut self,
        stream: StreamAddress,
        name: Option<Arc<str>>,
        delayed_from: WaitReading,
    ) -> (WorkerId, Option<StreamAddress>) {
        let known = name.as_ref().and_then(|name| self.names.get(name)).copied();
        if let Some((_, Some((core, conn)))) = known {
            self.detach(core, conn);
        }
        let worker = known.map_or_else(|| self.allocate_worker_id(), |(worker, _)| worker);
        self.names.extend(name.clone().map(|name| (name, (worker, Some(stream)))));
        let attached = AttachedStream {
            is_live: false,
            is_draining: false,
            is_dismissed: false,
            name,
            worker,
            own_reports_only: false,
            skips_settled_below: 0,
            attached_at_sequence: 0,
            delayed_from,
        };
        self.streams.insert(stream, attached);
        self.addresses.insert(worker, stream);
        (worker, known.and_then(|(_, replaced)| replaced))
    }

    fn allocate_worker_id(&mut self) -> WorkerId {
        self.worker_id_counter = self.worker_id_counter.wrapping_add(1);
        WorkerId::MIN.saturating_add(self.worker_id_counter)
    }

    /// Returns the id that the worker of this name gets when it reconnects after a restart.
    pub(crate) fn reserve_worker_id(&mut self, name: &str) -> WorkerId {
        let worker = self.allocate_worker_id();
        self.names.entry(name.into()).or_insert((worker, None)).0
    }

    /// Removes a stream, but keeps its worker's id for the next stream of the same name.
    pub(crate) fn detach_keeping_worker_id(&mut self, stream: StreamAddress) {
        let named =
            self.streams.get(&stream).and_then(|attached| Some((attached.name.clone()?, (attached.worker, None))));
        self.detach(stream.0, stream.1);
        self.names.extend(named);
    }

    /// Forgets the names of disconnected workers.
    pub(crate) fn forget_worker_names(&mut self, gone: &BTreeSet<WorkerId>) {
        self.names.retain(|_, (worker, _)| !gone.contains(worker));
    }

    /// Returns the id of the worker with this name, whether or not it is connected.
    pub(crate) fn worker_id_by_name(&self, name: &str) -> Option<WorkerId> {
        self.names.get(name).map(|(worker, _)| *worker)
    }

    /// Returns a worker's stream, and whether the worker has a name.
    pub(crate) fn worker_stream(&self, worker: WorkerId) -> Option<(StreamAddress, bool)> {
        let stream = self.addresses.get(&worker)?;
        Some((*stream, self.streams.get(stream)?.name.is_some()))
    }

    /// Iterates over the workers that take tasks, or will once their streams have caught up.
    pub(crate) fn assignable_workers(&self) -> impl Iterator<Item = WorkerId> + Clone {
        self.streams
            .values()
            .filter(|attached| !attached.is_draining && !attached.is_dismissed)
            .map(|attached| attached.worker)
    }

    pub(crate) fn stream_by_name_mut(&mut self, name: &str) -> Option<&mut AttachedStream> {
        self.streams.get_mut(&self.names.get(name)?.1?)
    }

    /// Returns a stream's `worker_id`, if the stream has `worker_events=own`.
    pub(crate) fn name_if_own_reports_only(&self, stream: StreamAddress) -> Option<&str> {
        self.streams.get(&stream).filter(|attached| attached.own_reports_only)?.name.as_deref()
    }

    /// Returns a named worker's stream, if it is live and has `worker_events=own`.
    pub(super) fn live_stream_if_own_reports_only(&self, name: &str) -> Option<StreamAddress> {
        let stream = self.names.get(name)?.1?;
        self.streams.get(&stream).is_some_and(|one| one.is_live && one.own_reports_only).then_some(stream)
    }

    /// Returns whether a worker takes tasks and its stream has caught up.
    pub(crate) fn is_live_worker(&self, worker: WorkerId) -> bool {
        let attached = self.addresses.get(&worker).and_then(|stream| self.streams.get(stream));
        attached.is_some_and(|one| one.is_live && !one.is_draining && !one.is_dismissed)
    }

    pub(crate) fn get_mut(&mut self, stream: StreamAddress) -> Option<&mut AttachedStream> {
        self.streams.get_mut(&stream)
    }

    /// Returns all streams, sorted by worker id.
    pub(crate) fn streams_sorted_by_worker(&self) -> Vec<(StreamAddress, WorkerId)> {
        self.addresses.iter().map(|(worker, stream)| (*stream, *worker)).collect()
    }

    /// Returns how many bytes a live stream may still have to write.
    pub(crate) fn outstanding_bytes(&self) -> usize {
        self.unconfirmed + self.queued_text.len()
    }

    pub(crate) fn record_sent_bytes(&mut self, bytes: usize) {
        self.unconfirmed += bytes;
    }

    /// Asks the cores to confirm when their streams have written what is outstanding, unless they have been asked.
    pub(crate) fn request_drain_confirmation(&mut self) {
        self.request_drain_confirmation_including(0);
    }

    /// Asks for a confirmation that also covers `next_bytes`, which the caller is about to write.
    pub(crate) fn request_drain_confirmation_including(&mut self, next_bytes: usize) {
        if self.pending_drain_confirmation.is_none() {
            self.pending_drain_confirmation =
                Some((self.request_write_confirmation(), self.outstanding_bytes() + next_bytes));
        }
    }

    /// Records that the live streams of `core` have emptied their write queues.
    pub(crate) fn confirm_drained(&mut self, core: CoreId) {
        let Some((cores, bytes)) = &mut self.pending_drain_confirmation else { return };
        cores.remove(core);
        if cores.is_empty() {
            self.unconfirmed = self.unconfirmed.saturating_sub(*bytes);
            self.pending_drain_confirmation = None;
        }
    }

    /// Marks all streams as reading pages. Returns the cores that had live ones.
    pub(crate) fn switch_all_to_paged_reading(&mut self) -> CoreMask {
        let cores = self.cores_with_live_streams();
        for attached in self.streams.values_mut().filter(|attached| attached.is_live) {
            attached.is_live = false;
            attached.delayed_from = self.live_delayed_from;
        }

        self.live.clear();
        self.unconfirmed = 0;
        self.pending_drain_confirmation = None;
        cores
    }

    /// Records whether an ack left a backlog. Returns whether the streams must be notified.
    pub(crate) fn update_backlog_flag(&mut self, has_backlog: bool, now: Now) -> bool {
        if !has_backlog {
            return std::mem::take(&mut self.has_backlog);
        }
        let is_due = self.next_backlog_notice.is_none_or(|at| at.is_due(now));
        if is_due {
            self.has_backlog = true;
            self.next_backlog_notice = Some(now.after(BACKLOG_NOTICE_TIME));
        }
        is_due
    }

    /// Returns whether the stream is attached.
    #[must_use]
    pub(crate) fn has(&self, core: CoreId, conn: ConnId) -> bool {
        self.streams.contains_key(&(core, conn))
    }

    pub(crate) const fn live_delayed_from(&self) -> WaitReading {
        self.live_delayed_from
    }

    pub(super) fn reset_live_delay(&mut self, reading: WaitReading) {
        self.live_delayed_from = reading;
    }

    /// Marks a stream as live, after its last page.
    pub(crate) fn go_live(&mut self, core: CoreId, conn: ConnId) {
        let Some(AttachedStream { is_live, delayed_from, .. }) = self.streams.get_mut(&(core, conn)) else { return };
        if !std::mem::replace(is_live, true) {
            // Even without a live stream the earlier start stays, because a client may reconnect while its events are held.
            self.live_delayed_from = self.live_delayed_from.min(*delayed_from);

            match self.live.iter_mut().find(|(other, _)| *other == core) {
                Some((_, streams)) => *streams += 1,
                None => self.live.push((core, 1)),
            }
        }
    }

    /// Removes a stream. Returns whether it was attached.
    pub(crate) fn detach(&mut self, core: CoreId, conn: ConnId) -> bool {
        let Some(AttachedStream { is_live: was_live, name, worker, .. }) = self.streams.remove(&(core, conn)) else {
            return false;
        };
        self.addresses.remove(&worker);
        if let Some(name) = name {
            self.names.remove(&name);
        }
        if was_live && let Some(at) = self.live.iter().position(|(other, _)| *other == core) {
            self.live[at].1 -= 1;
            if self.live[at].1 == 0 {
                self.live.swap_remove(at);
            }
        }
        if self.live.is_empty() {
            self.queued_text = Vec::new();
            self.unconfirmed = 0;
            self.pending_drain_confirmation = None;
        }
        true
    }

    /// Returns whether no stream is attached.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Returns whether any stream is live.
    #[must_use]
    pub(crate) fn has_live(&self) -> bool {
        !self.live.is_empty()
    }

    /// Returns whether no stream reads pages.
    pub(super) fn are_all_live(&self) -> bool {
        self.live.iter().map(|(_, streams)| streams).sum::<usize>() == self.streams.len()
    }

    /// Calls `write` to queue text, if any stream is live. Returns whether this made the queue non-empty.
    pub(crate) fn write(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        if !self.has_live() {
            return false;
        }
        let is_first = self.queued_text.is_empty();
        if is_first {
            self.queued_text.reserve(self.expected_bytes);
        }
        let before = self.queued_text.len();
        write(&mut self.queued_text);
        self.has_large_write |= self.queued_text.len() > before + LARGE_WRITE_BYTES;
        is_first && !self.queued_text.is_empty()
    }

    /// Requests a confirmation once the queued text has been written. Returns the cores that will confirm.
    pub(crate) fn request_write_confirmation(&mut self) -> CoreMask {
        self.is_paced = true;
        self.cores_with_live_streams()
    }

    pub(super) fn has_queued_text(&self) -> bool {
        !self.queued_text.is_empty()
    }

    pub(super) fn cores_with_live_streams(&self) -> CoreMask {
        let mut cores = CoreMask::NONE;
        self.live.iter().for_each(|(core, _)| cores.insert(*core));
        cores
    }

    /// Takes the queued text, if there is any.
    pub(crate) fn take_queued_sse_text(&mut self) -> Option<LiveText> {
        let text = std::mem::take(&mut self.queued_text);
        let is_paced = std::mem::take(&mut self.is_paced);
        self.expected_bytes = if std::mem::take(&mut self.has_large_write) { 0 } else { text.len() };
        self.unconfirmed += text.len();
        (!text.is_empty()).then(|| LiveText { text, cores: self.cores_with_live_streams(), is_paced })
    }

    /// Returns the cores that have streams, live or not.
    #[must_use]
    pub(crate) fn cores(&self) -> CoreMask {
        let mut cores = CoreMask::NONE;
        self.streams.keys().for_each(|(core, _)| cores.insert(*core));
        cores
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_sse_text_goes_only_to_cores_with_live_streams() {
        let conn = |slot| ConnId { slot, generation: 0 };
        let one = CoreId(1);
        let two = CoreId(2);
        let mut streams = AttachedStreams::default();
        streams.attach((one, conn(1)), None, WaitReading::default());
        assert!(!streams.write(|text| text.push(b'a')), "no stream is live");
        streams.go_live(one, conn(1));
        streams.go_live(one, conn(1));
        streams.attach((two, conn(1)), None, WaitReading::default());
        streams.attach((one, conn(2)), None, WaitReading::default());
        streams.go_live(one, conn(2));
        assert!(streams.write(|text| text.push(b'b')) && !streams.write(|text| text.push(b'c')));
        let queued = streams.take_queued_sse_text().unwrap();
        assert_eq!((queued.text, queued.cores, queued.is_paced), (b"bc".to_vec(), CoreMask::single(one), false));
        assert!(streams.take_queued_sse_text().is_none());
        assert_eq!(streams.cores().iter().collect::<Vec<_>>(), [one, two]);
        assert!(streams.detach(one, conn(1)) && streams.has_live() && !streams.detach(one, conn(1)));
        streams.write(|text| text.push(b'd'));
        assert!(streams.detach(one, conn(2)) && !streams.has_live() && streams.take_queued_sse_text().is_none());
        assert!(streams.detach(two, conn(1)) && streams.is_empty());
    }
}
