//! Inter-core messages. Each core has two FIFO queues (*lanes*), and messages are sent in one batch per destination.
//!
//! - The *ingest* lane carries client input. Its senders check [`Mailbox::lane_depths`] and pause the client if the
//!   lane is full. Senders on the *fan-out* lane never wait, so cores cannot deadlock.
//! - Messages from one core to another keep their order within a lane. A core's messages to itself take the same path.
//! - A lane's depth is its unprocessed bytes. A message counts with its weight at sending until the service has
//!   received it. After that, only what the service reports counts ([`Mailbox::set_unprocessed_bytes`]). Messages are never
//!   rejected.
//! - Each core ends each lane once ([`Mailbox::send_ingest_end_marker`], [`Mailbox::send_fanout_end_marker`]). Only replies may follow.
//! - A sender sets the receiver's mail flag after each send. A core clears its flag before it reads its lanes, and sets
//!   it again if it leaves messages there. So a core whose flag is clear need not read its lanes.
//! - Only a sleeping core is woken. The sleeper sets its flag and then checks its lanes; the sender fills the lane and
//!   then checks the flag. With a fence on both sides, at least one sees the other.

pub(super) mod external_sender;
pub(super) mod lane_depths;
pub(super) mod wakeup;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering, fence};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mio::Waker;
use smallvec::SmallVec;

use crate::engine::mailbox::lane_depths::MailDepths;
use crate::engine::mailbox::wakeup::{WakeCondition, wake_waiting_cores};
use crate::engine::service::{CoreId, GROUPS, Group, Mail, UnprocessedBytes};

/// The storage of a batch. An event and its acknowledgement fit without an allocation.
type InlineMessages<M> = [WeightedMail<M>; 2];

/// The part of a core's mailbox that other threads see: its flags. It is aligned so that neighbouring cores do
/// not write to the same cache line.
#[derive(Debug)]
#[repr(align(128))]
pub(in crate::engine) struct Inbox {
    waker: Waker,
    sleeping: AtomicBool,
    /// The mail flag: the core's lanes may have messages.
    may_have_mail: AtomicBool,
    /// The core has exited.
    ended: AtomicBool,
    /// The [`WakeCondition`] bits that the core waits for.
    awaited: AtomicU8,
    /// An awaited condition has occurred since the core's iteration began.
    notified: AtomicBool,
}

impl Inbox {
    pub(in crate::engine) const fn new(waker: Waker) -> Self {
        Self {
            waker,
            sleeping: AtomicBool::new(false),
            may_have_mail: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            awaited: AtomicU8::new(0),
            notified: AtomicBool::new(false),
        }
    }

    /// Sets the mail flag after a send, and wakes the core if it sleeps.
    fn announce_mail(&self) {
        // Unlike a store, a swap lets the core that clears the flag also see the batches of earlier senders.
        self.may_have_mail.swap(true, Ordering::Release);
        self.wake_if_sleeping();
    }

    /// Wakes the core if it sleeps. The caller must first store the data that the core should see.
    pub(in crate::engine) fn wake_if_sleeping(&self) {
        fence(Ordering::SeqCst);
        if self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::AcqRel) {
            // Writing to the eventfd fails only for reasons that end the process anyway.
            let _cannot_fail = self.waker.wake();
        }
    }

    /// Interrupts the core's current or next sleep. Needed for conditions that the core does not check before sleeping.
    pub(in crate::engine) fn force_wake(&self) {
        let _cannot_fail = self.waker.wake();
    }

    pub(in crate::engine) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// Marks the core as sleeping. The core must then check for work once more.
    pub(in crate::engine) fn before_sleep(&self) {
        self.sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    pub(in crate::engine) fn after_sleep(&self) {
        self.sleeping.store(false, Ordering::Relaxed);
    }
}

/// One core's end of all lanes.
#[derive(Debug)]
pub(in crate::engine) struct Mailbox<M> {
    core: CoreId,
    inboxes: Arc<[Inbox]>,
    ingest: MailLane<M>,
    fanout: MailLane<M>,
    /// The cores that have an unsent batch in either lane, so that sending does not visit the others.
    destinations: Vec<CoreId>,
    /// The group and weight of the last received message, until it is subtracted from its lane's depth.
    taken: Option<(Group, UnprocessedBytes)>,
    /// The bytes that the service has reported as unprocessed, by group.
    unprocessed: [UnprocessedBytes; GROUPS],
    depths: Arc<MailDepths>,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::engine) enum LaneItem<M> {
    /// A message and its sender.
    Mail(CoreId, M),
    /// One core has ended the lane, and will send only replies.
    End,
}

/// A received item that still has its weight.
#[derive(Debug)]
enum WeightedItem<M> {
    Mail(CoreId, WeightedMail<M>),
    End,
}

#[derive(Debug)]
struct MailLane<M> {
    outgoing: Vec<Outgoing<M>>,
    incoming: Receiver<MailBatch<M>>,
    /// This core has sent its end marker.
    ended: bool,
    /// The batch that is being read.
    open: Option<(CoreId, smallvec::IntoIter<InlineMessages<M>>)>,
}

#[derive(Debug)]
struct Outgoing<M> {
    channel: Sender<MailBatch<M>>,
    filling: SmallVec<InlineMessages<M>>,
}

/// A message with its weight at sending. Exactly that weight is subtracted later, even if the message has changed.
#[derive(Debug)]
pub(in crate::engine) struct WeightedMail<M> {
    pub(in crate::engine) mail: M,
    pub(in crate::engine) bytes: usize,
}

/// An entry of a lane's channel.
#[derive(Debug)]
pub(in crate::engine) enum MailBatch<M> {
    /// A sender and its messages.
    Mail(CoreId, SmallVec<InlineMessages<M>>),
    /// A core's end marker.
    End,
}

/// Senders into one lane of every core.
pub(in crate::engine) type Senders<M> = Arc<[Sender<MailBatch<M>>]>;

/// Creates a connected mailbox for each core. Also returns senders into the fan-out lanes, for other threads.
pub(in crate::engine) fn create_mailboxes<M: Mail>(
    inboxes: &Arc<[Inbox]>,
    depths: &Arc<MailDepths>,
) -> (Vec<Mailbox<M>>, Senders<M>) {
    let (_, ingest) = create_lanes(inboxes.len());
    let (to_fanout, fanout) = create_lanes(inboxes.len());
    let cores = (0..).map(CoreId);
    let both = ingest.into_iter().zip(fanout);
    let mailboxes = cores.zip(both).map(|(core, (ingest, fanout))| Mailbox {
        core,
        inboxes: inboxes.clone(),
        ingest,
        fanout,
        destinations: Vec::new(),
        taken: None,
        unprocessed: [UnprocessedBytes::default(); GROUPS],
        depths: Arc::clone(depths),
    });
    (mailboxes.collect(), to_fanout)
}

/// Creates one lane for each core. Returns the senders, and each core's end.
fn create_lanes<M>(cores: usize) -> (Senders<M>, Vec<MailLane<M>>) {
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| unbounded()).unzip();
    let outgoing =
        || senders.iter().map(|channel| Outgoing { channel: channel.clone(), filling: SmallVec::new() }).collect();
    let lanes = receivers
        .into_iter()
        .map(|incoming| MailLane { outgoing: outgoing(), incoming, ended: false, open: None })
        .collect();
    (senders.into(), lanes)
}

impl<M: Mail> Mailbox<M> {
    pub(in crate::engine) fn inbox(&self) -> &Inbox {
        &self.inboxes[usize::from(self.core.0)]
    }

    /// Adds a message to the ingest batch for core `to`.
    pub(in crate::engine) fn queue_ingest_message(&mut self, to: CoreId, mail: M) {
        if usize::from(to.0) < self.inboxes.len() {
            let bytes = mail.weight();
            self.depths.ingest.add(to, mail.group(), bytes);
            self.mark_core_for_dispatch(to);
            self.ingest.add_to_batch(to, WeightedMail { mail, bytes });
        }
    }

    /// Adds a message to the fan-out batch for core `to`.
    pub(in crate::engine) fn queue_fanout_message(&mut self, to: CoreId, mail: M) {
        if usize::from(to.0) < self.inboxes.len() {
            let bytes = mail.weight();
            self.depths.fanout.add(to, mail.group(), bytes);
            self.mark_core_for_dispatch(to);
            self.fanout.add_to_batch(to, WeightedMail { mail, bytes });
        }
    }

    /// Lists `to` for the next dispatch. Call this before adding a message for it.
    fn mark_core_for_dispatch(&mut self, to: CoreId) {
        if !self.ingest.has_batch_for(to) && !self.fanout.has_batch_for(to) {
            self.destinations.push(to);
        }
    }

    /// Returns the depths of all cores' lanes. Senders read them, because a busy core cannot report them.
    pub(in crate::engine) fn lane_depths(&self) -> &MailDepths {
        &self.depths
    }

    /// Returns the unprocessed bytes in both of this core's lanes.
    pub(in crate::engine) fn unprocessed_bytes(&self) -> usize {
        let MailDepths { ingest, fanout } = &*self.depths;
        Group::all().map(|group| ingest.bytes(self.core, group) + fanout.bytes(self.core, group)).sum()
    }

    /// Sets the bytes that the service has received for `group` but not yet processed.
    pub(in crate::engine) fn set_unprocessed_bytes(&mut self, group: Group, unprocessed: UnprocessedBytes) {
        let before = std::mem::replace(&mut self.unprocessed[group.index()], unprocessed);
        if before != unprocessed {
            self.update_depths(group, before, unprocessed);
        }
    }

    /// Subtracts the last received message from its lane's depth, now that the service has handled it.
    fn subtract_handled_mail(&mut self) {
        if let Some((group, taken)) = self.taken.take() {
            self.update_depths(group, taken, UnprocessedBytes::default());
        }
    }

    fn update_depths(&self, group: Group, before: UnprocessedBytes, now: UnprocessedBytes) {
        let ingest_eased = self.depths.ingest.adjust_own_lane_bytes(self.core, group, before.ingest, now.ingest);
        let fanout_eased = self.depths.fanout.adjust_own_lane_bytes(self.core, group, before.fanout, now.fanout);
        if ingest_eased || fanout_eased {
            wake_waiting_cores(&self.inboxes, WakeCondition::backpressure_eased(group));
        }
    }

    /// Sends all non-empty batches and wakes their receivers.
    #[inline]
    pub(in crate::engine) fn send_batches(&mut self) {
        self.subtract_handled_mail();
        if !self.destinations.is_empty() {
            self.send_to_destinations();
        }
    }

    #[inline(never)]
    fn send_to_destinations(&mut self) {
        for to in self.destinations.drain(..) {
            let ingest = self.ingest.send_batch(self.core, to);
            let fanout = self.fanout.send_batch(self.core, to);
            if ingest || fanout {
                self.inboxes[usize::from(to.0)].announce_mail();
            }
        }
    }

    /// Clears the mail flag, and returns whether it was set. If so, read the lanes and call [`Self::end_receiving`].
    #[inline]
    pub(in crate::engine) fn begin_receiving(&self) -> bool {
        let flag = &self.inbox().may_have_mail;
        flag.load(Ordering::Relaxed) && flag.swap(false, Ordering::Acquire)
    }

    /// Sets the mail flag again if messages are left for the next iteration.
    pub(in crate::engine) fn end_receiving(&self) {
        if self.lanes_have_mail() {
            self.inbox().announce_mail();
        }
    }

    pub(in crate::engine) fn next_ingest_item(&mut self) -> Option<LaneItem<M>> {
        self.subtract_handled_mail();
        // The caller limits the number of messages, not of batches.
        let next = self.ingest.next_item(&mut { usize::MAX })?;
        Some(self.track_received_item(next, |bytes| UnprocessedBytes { ingest: bytes, fanout: 0 }))
    }

    /// Returns the number of unopened batches in the fan-out lane.
    pub(in crate::engine) fn fanout_batch_count(&self) -> usize {
        self.fanout.incoming.len()
    }

    /// Returns the next fan-out item. Opens at most `batches` further batches, and counts them down.
    pub(in crate::engine) fn next_fanout_item(&mut self, batches: &mut usize) -> Option<LaneItem<M>> {
        self.subtract_handled_mail();
        let next = self.fanout.next_item(batches)?;
        Some(self.track_received_item(next, |bytes| UnprocessedBytes { ingest: 0, fanout: bytes }))
    }

    fn track_received_item(&mut self, next: WeightedItem<M>, of_lane: fn(usize) -> UnprocessedBytes) -> LaneItem<M> {
        match next {
            WeightedItem::End => LaneItem::End,
            WeightedItem::Mail(from, WeightedMail { mail, bytes }) => {
                self.taken = Some((mail.group(), of_lane(bytes)));
                LaneItem::Mail(from, mail)
            }
        }
    }

    #[inline]
    pub(in crate::engine) fn has_mail(&self) -> bool {
        self.inbox().may_have_mail.load(Ordering::Acquire) && self.lanes_have_mail()
    }

    #[inline(never)]
    fn lanes_have_mail(&self) -> bool {
        self.ingest.has_mail() || self.fanout.has_mail()
    }

    pub(in crate::engine) const fn has_sent_ingest_end_marker(&self) -> bool {
        self.ingest.ended
    }

    pub(in crate::engine) const fn has_sent_fanout_end_marker(&self) -> bool {
        self.fanout.ended
    }

    /// Sends the ingest lane's end marker to every core, after all earlier messages.
    pub(in crate::engine) fn send_ingest_end_marker(&mut self) {
        self.send_batches();
        self.ingest.send_end_marker();
        self.inboxes.iter().for_each(Inbox::announce_mail);
    }

    /// Sends the fan-out lane's end marker to every core, after all earlier messages.
    pub(in crate::engine) fn send_fanout_end_marker(&mut self) {
        self.send_batches();
        self.fanout.send_end_marker();
        self.inboxes.iter().for_each(Inbox::announce_mail);
    }
}

impl<M> Drop for Mailbox<M> {
    fn drop(&mut self) {
        self.inboxes[usize::from(self.core.0)].ended.store(true, Ordering::Relaxed);
    }
}

impl<M> MailLane<M> {
    fn add_to_batch(&mut self, to: CoreId, mail: WeightedMail<M>) {
        if let Some(outgoing) = self.outgoing.get_mut(usize::from(to.0)) {
            outgoing.filling.push(mail);
        }
    }

    fn has_batch_for(&self, to: CoreId) -> bool {
        self.outgoing.get(usize::from(to.0)).is_some_and(|outgoing| !outgoing.filling.is_empty())
    }

    /// Sends the batch for core `to`. Returns false if it is empty or the core has exited.
    fn send_batch(&mut self, from: CoreId, to: CoreId) -> bool {
        let outgoing = self.outgoing.get_mut(usize::from(to.0));
        let Some(outgoing) = outgoing.filter(|outgoing| !outgoing.filling.is_empty()) else { return false };
        outgoing.channel.send(MailBatch::Mail(from, std::mem::take(&mut outgoing.filling))).is_ok()
    }

    /// Returns the next item. Opens at most `batches` further batches.
    fn next_item(&mut self, batches: &mut usize) -> Option<WeightedItem<M>> {
        loop {
            if let Some((from, batch)) = &mut self.open {
                if let Some(weighted) = batch.next() {
                    return Some(WeightedItem::Mail(*from, weighted));
                }
                self.open = None;
            }
            *batches = batches.checked_sub(1)?;
            match self.incoming.try_recv().ok()? {
                MailBatch::Mail(from, batch) => self.open = Some((from, batch.into_iter())),
                MailBatch::End => return Some(WeightedItem::End),
            }
        }
    }

    fn has_mail(&self) -> bool {
        self.open.as_ref().is_some_and(|(_, batch)| batch.len() > 0) || !self.incoming.is_empty()
    }

    fn send_end_marker(&mut self) {
        self.ended = true;
        for outgoing in &self.outgoing {
            let _gone = outgoing.channel.send(MailBatch::End);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mio::{Events, Poll, Token};

    use super::*;

    #[derive(Debug, PartialEq, Eq)]
    struct TestMail(usize);

    impl Mail for TestMail {
        fn weight(&self) -> usize {
            self.0
        }

        fn group(&self) -> Group {
            Group((self.0 % 2) as u8)
        }
    }

    /// A message whose weight doubles with each query.
    #[derive(Debug)]
    struct GrowingMail(Cell<usize>);

    impl Mail for GrowingMail {
        fn weight(&self) -> usize {
            self.0.replace(self.0.get() * 2)
        }

        fn group(&self) -> Group {
            Group(0)
        }
    }

    fn mailbox_pair<M: Mail>() -> (Vec<Poll>, Vec<Mailbox<M>>) {
        let polls: Vec<Poll> = (0..2).map(|_| Poll::new().unwrap()).collect();
        let inboxes: Arc<[Inbox]> =
            polls.iter().map(|poll| Inbox::new(Waker::new(poll.registry(), Token(0)).unwrap())).collect();
        (
            polls,
            create_mailboxes(&inboxes, &Arc::new(MailDepths::new(2, UnprocessedBytes { ingest: 1000, fanout: 1000 })))
                .0,
        )
    }

    const ONE: CoreId = CoreId(1);

    #[test]
    fn messages_and_end_marker_arrive_in_order() {
        let (_polls, mut cores) = mailbox_pair::<TestMail>();
        cores[0].queue_ingest_message(ONE, TestMail(1));
        cores[0].queue_ingest_message(ONE, TestMail(2));
        assert_eq!(cores[1].next_ingest_item(), None, "a batch must not arrive before it is dispatched");
        cores[0].send_batches();
        cores[0].queue_ingest_message(ONE, TestMail(3));
        cores[0].send_ingest_end_marker();
        for weight in 1..=3 {
            assert_eq!(cores[1].next_ingest_item(), Some(LaneItem::Mail(CoreId(0), TestMail(weight))));
        }
        assert_eq!(cores[1].next_ingest_item(), Some(LaneItem::End));
        assert_eq!(cores[0].next_ingest_item(), Some(LaneItem::End), "the end goes to every core");
    }

    #[test]
    fn lane_depth_counts_unprocessed_messages() {
        let (_polls, mut cores) = mailbox_pair();
        cores[0].queue_ingest_message(ONE, TestMail(100));
        assert_eq!(
            (cores[0].depths.ingest.bytes(CoreId(0), Group(0)), cores[0].depths.ingest.bytes(ONE, Group(0))),
            (0, 100)
        );
        cores[0].send_batches();
        assert_eq!(cores[0].depths.ingest.bytes(ONE, Group(0)), 100);
        cores[1].next_ingest_item();
        assert_eq!(cores[0].depths.ingest.bytes(ONE, Group(0)), 100, "a message counts while the service handles it");
        cores[1].set_unprocessed_bytes(Group(0), UnprocessedBytes { ingest: 90, fanout: 7 });
        assert_eq!(cores[1].next_ingest_item(), None);
        assert_eq!((cores[0].depths.ingest.bytes(ONE, Group(0)), cores[0].depths.fanout.bytes(ONE, Group(0))), (90, 7));
        cores[1].set_unprocessed_bytes(Group(0), UnprocessedBytes::default());
        assert_eq!(cores[1].unprocessed_bytes(), 0);
    }

    #[test]
    fn later_batches_wait_for_the_next_iteration() {
        let (_polls, mut cores) = mailbox_pair();
        for batch in [[1, 2], [3, 4]] {
            batch.into_iter().for_each(|weight| cores[0].queue_fanout_message(ONE, TestMail(weight)));
            cores[0].send_batches();
        }
        let mut batches = cores[1].fanout_batch_count();
        for weight in 1..=4 {
            assert_eq!(cores[1].next_fanout_item(&mut batches), Some(LaneItem::Mail(CoreId(0), TestMail(weight))));
            // Messages arrive as fast as they are received.
            cores[0].queue_fanout_message(ONE, TestMail(5));
            cores[0].send_batches();
        }
        assert_eq!(cores[1].next_fanout_item(&mut batches), None, "later messages should wait for the next iteration");
        assert!(cores[1].has_mail() && cores[1].fanout_batch_count() == 4);
    }

    #[test]
    fn lane_depth_uses_the_size_that_a_message_had_when_sent() {
        let (_polls, mut cores) = mailbox_pair();
        cores[0].queue_ingest_message(ONE, GrowingMail(Cell::new(100)));
        cores[0].queue_fanout_message(ONE, GrowingMail(Cell::new(100)));
        cores[0].send_batches();
        assert_eq!(cores[1].unprocessed_bytes(), 200);
        assert!(cores[1].next_ingest_item().is_some() && cores[1].next_fanout_item(&mut 1).is_some());
        cores[1].send_batches();
        assert_eq!(cores[1].unprocessed_bytes(), 0);
    }

    #[test]
    fn mail_flag_stays_set_until_every_message_is_received() {
        let (_polls, mut cores) = mailbox_pair();
        assert!(!cores[1].begin_receiving());
        [1, 2].into_iter().for_each(|weight| cores[0].queue_ingest_message(ONE, TestMail(weight)));
        cores[0].send_batches();

        for weight in [1, 2] {
            assert!(cores[1].has_mail() && cores[1].begin_receiving());
            assert_eq!(cores[1].next_ingest_item(), Some(LaneItem::Mail(CoreId(0), TestMail(weight))));
            cores[1].end_receiving();
        }
        assert!(!cores[1].has_mail() && !cores[1].begin_receiving());
    }

    #[test]
    fn end_markers_and_messages_to_the_same_core_set_the_mail_flag() {
        let (_polls, mut cores) = mailbox_pair();
        cores[1].queue_fanout_message(ONE, TestMail(1));
        cores[1].send_batches();
        assert!(cores[1].begin_receiving() && !cores[0].begin_receiving());

        cores[0].send_ingest_end_marker();
        assert!(cores.iter().all(Mailbox::begin_receiving));
        cores[0].send_fanout_end_marker();
        assert!(cores.iter().all(Mailbox::begin_receiving));
    }

    #[test]
    fn only_a_sleeping_core_is_woken() {
        let (mut polls, mut cores) = mailbox_pair();
        let mut events = Events::with_capacity(4);
        let zero = Some(std::time::Duration::ZERO);
        cores[0].queue_fanout_message(ONE, TestMail(1));
        cores[0].send_batches();
        polls[1].poll(&mut events, zero).unwrap();
        assert!(events.is_empty(), "core 1 is awake");
        cores[1].inbox().before_sleep();
        assert!(cores[1].has_mail(), "the check before sleeping should find the message");
        cores[0].queue_fanout_message(ONE, TestMail(1));
        cores[0].send_batches();
        polls[1].poll(&mut events, zero).unwrap();
        assert!(!events.is_empty());
    }
}
