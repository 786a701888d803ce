//! A phone's queue of session updates, which keeps the newest update per thread and paces sending
//! (`docs/reference/protocol-devices.md` §5). Performs no I/O.
//!
//! An update is normally held for 250 ms, or longer while the previous one is being written. The pause grows with the
//! size of the last update: 250 ms after up to 512 KiB, 500 ms after up to 1 MiB, and so on.
//!
//! Invariants:
//! - A newer update of a thread takes over the queued one's position.
//! - Small updates stay within `updates_max` and `updates_bytes_max`. At most one large update is queued in addition.
//! - Ending or changing the lease empties the queue.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::limits::{DeviceLimits, TIMER_TICK_MS};

use super::frame::event::UpdateMetadata;

/// A shared counter of the bytes of updates in flight or queued. An update counts once, however many phones it is for.
#[derive(Debug, Clone, Default)]
pub(crate) struct QueuedByteCounter(Arc<AtomicUsize>);

impl QueuedByteCounter {
    /// Returns the current count.
    #[must_use]
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A session update to send to phones.
#[derive(Debug)]
pub(crate) struct TimelineUpdate {
    counted: QueuedByteCounter,
    /// The account's part of `counted`.
    account_bytes: Option<QueuedByteCounter>,
    session: Box<str>,
    thread: Option<Box<str>>,
    order: (u64, u64),
    snapshot: Range<usize>,
    text: Vec<u8>,
}

impl TimelineUpdate {
    /// Creates an update, which counts in `counted` until it is dropped.
    #[must_use]
    pub(crate) fn new(head: UpdateMetadata, text: Vec<u8>, counted: QueuedByteCounter) -> Self {
        let UpdateMetadata { session, thread, order, snapshot, .. } = head;
        counted.0.fetch_add(text.len(), Ordering::Relaxed);
        Self { counted, account_bytes: None, session, thread, order, snapshot, text }
    }

    /// Counts the update against its account's share until it is dropped.
    pub(super) fn with_account_counter(mut self, account_bytes: &QueuedByteCounter) -> Self {
        account_bytes.0.fetch_add(self.text.len(), Ordering::Relaxed);
        self.account_bytes = Some(account_bytes.clone());
        self
    }

    /// Returns the frame's text.
    #[must_use]
    pub(crate) fn text(&self) -> &[u8] {
        &self.text
    }

    fn snapshot_bytes(&self) -> Option<&[u8]> {
        self.text.get(self.snapshot.clone())
    }

    fn is_same_thread(&self, other: &Self) -> bool {
        self.session == other.session && self.thread == other.thread
    }
}

impl Drop for TimelineUpdate {
    fn drop(&mut self) {
        for counter in self.account_bytes.iter().chain([&self.counted]) {
            counter.0.fetch_sub(self.text.len(), Ordering::Relaxed);
        }
    }
}

/// The error for two updates with the same revision but different snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Conflict;

/// A phone's update queue.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// The leased session and the lease's expiry.
    lease: Option<(Box<str>, Deadline)>,
    /// In sending order.
    waiting: Vec<Arc<TimelineUpdate>>,
    /// When to send the next update, if any is queued.
    due: Option<Deadline>,
    /// The end of the pause after the last update sent.
    pause_until: Option<Deadline>,
}

impl Timeline {
    /// Sets or ends the lease. A change of session empties the queue.
    pub(crate) fn set_lease(&mut self, lease: Option<(Box<str>, Deadline)>) {
        if self.lease.as_ref().map(|(session, _)| session) != lease.as_ref().map(|(session, _)| session) {
            self.clear();
        }
        self.lease = lease;
    }

    pub(super) fn leased_session(&self) -> Option<&str> {
        self.lease.as_ref().map(|(session, _)| &**session)
    }

    fn clear(&mut self) {
        self.waiting.clear();
        self.due = None;
    }

    /// Returns the queue's size in bytes with `update` added, or 0 if `update` replaces another.
    #[must_use]
    pub(crate) fn bytes_with(&self, update: &TimelineUpdate) -> usize {
        let others = self.waiting.iter().map(|waiting| waiting.text.len()).sum::<usize>();
        let replaces = self.waiting.iter().any(|waiting| waiting.is_same_thread(update));
        if replaces { 0 } else { others + update.text.len() }
    }

    /// Returns when to call [`Timeline::next`].
    #[must_use]
    pub(crate) const fn next_deadline(&self) -> Option<Deadline> {
        self.due
    }

    /// Queues an update, replacing an older version of the same thread. Returns how many updates were dropped to stay
    /// within the limits. Fails, and empties the queue, if a queued update has the same version but another snapshot.
    pub(super) fn push(
        &mut self,
        update: Arc<TimelineUpdate>,
        now: Now,
        limits: &DeviceLimits,
    ) -> Result<usize, Conflict> {
        if self.lease.as_ref().is_none_or(|(session, _)| *session != update.session) {
            return Ok(0);
        }

        let is_large = |update: &Arc<TimelineUpdate>| update.text.len() > limits.event_bytes;
        let index = self.waiting.iter().position(|waiting| waiting.is_same_thread(&update));
        if let Some(waiting) = index.and_then(|index| self.waiting.get_mut(index)) {
            if update.order == waiting.order && update.snapshot_bytes() != waiting.snapshot_bytes() {
                self.clear();
                return Err(Conflict);
            }
            if update.order <= waiting.order {
                return Ok(0);
            }
            *waiting = Arc::clone(&update);
        } else {
            self.waiting.push(Arc::clone(&update));
        }

        let queued = self.waiting.len();
        if is_large(&update) {
            // Only the newest large update is kept.
            self.waiting.retain(|waiting| !is_large(waiting) || Arc::ptr_eq(waiting, &update));
        }
        self.evict_oldest_over_limits(limits);

        let pause_until = self.pause_until.filter(|until| !until.is_due(now));
        self.due.get_or_insert(pause_until.unwrap_or(now.after(limits.flush_interval)));
        Ok(queued - self.waiting.len())
    }

    /// Drops the oldest small updates until the rest are within the limits.
    fn evict_oldest_over_limits(&mut self, limits: &DeviceLimits) {
        let is_small = |update: &Arc<TimelineUpdate>| update.text.len() <= limits.event_bytes;
        let mut small = self.waiting.iter().filter(|update| is_small(update)).count();
        let mut bytes: usize =
            self.waiting.iter().filter(|update| is_small(update)).map(|update| update.text.len()).sum();
        while small > limits.updates_max || bytes > limits.updates_bytes_max {
            let Some(oldest) = self.waiting.iter().position(is_small) else { return };
            bytes -= self.waiting.remove(oldest).text.len();
            small -= 1;
        }
    }

    /// Removes the next update if it is due and has at most `capacity` bytes. A larger one stays queued and can still
    /// be replaced. Empties the queue if the lease has expired.
    pub(crate) fn next(&mut self, now: Now, capacity: usize, limits: &DeviceLimits) -> Option<Arc<TimelineUpdate>> {
        self.due.filter(|due| due.is_due(now))?;
        if self.lease.as_ref().is_none_or(|(_, until)| until.is_due(now)) {
            self.clear();
            return None;
        }
        if self.waiting.first().is_none_or(|first| first.text.len() > capacity) {
            self.due = Some(now.after(limits.flush_interval));
            return None;
        }
        let update = self.waiting.remove(0);
        let started = u32::try_from(update.text.len().div_ceil(limits.event_bytes.max(1))).unwrap_or(u32::MAX);
        // A timer fires up to a tick late. Measuring from the due time keeps these delays from accumulating.
        let sent_at = self.due.filter(|due| now.0 - due.0 <= TIMER_TICK_MS).map_or(now, |due| Now(due.0));
        let pause_until = sent_at.after(limits.flush_interval.saturating_mul(started).max(Duration::from_millis(1)));
        self.pause_until = Some(pause_until);
        self.due = (!self.waiting.is_empty()).then_some(pause_until);
        Some(update)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: Deadline = Deadline(u64::MAX);

    struct TestPhone {
        timeline: Timeline,
        limits: DeviceLimits,
    }

    /// Thread, revision, snapshot and total size.
    type UpdateFields<'a> = (&'a str, u64, &'a str, usize);

    impl TestPhone {
        fn new() -> Self {
            let mut timeline = Timeline::default();
            timeline.set_lease(Some(("s".into(), NEVER)));
            Self { timeline, limits: DeviceLimits::default() }
        }

        fn queue_update(
            &mut self,
            (thread, revision, snapshot, bytes): UpdateFields<'_>,
            at: u64,
        ) -> Result<(), Conflict> {
            let mut text = snapshot.as_bytes().to_vec();
            text.resize(bytes.max(text.len()), b' ');
            let head = UpdateMetadata {
                session: "s".into(),
                thread: Some(thread.into()),
                authorization: "g".into(),
                order: (0, revision),
                snapshot: 0..snapshot.len(),
            };
            self.timeline
                .push(Arc::new(TimelineUpdate::new(head, text, QueuedByteCounter::default())), Now(at), &self.limits)
                .map(drop)
        }

        /// Sends the next update when it is due. Returns the time, thread and revision.
        fn take_next_update(&mut self) -> Option<(u64, String, u64)> {
            let at = self.timeline.next_deadline()?.0;
            let update = self.timeline.next(Now(at), usize::MAX, &self.limits)?;
            Some((at, update.thread.as_deref().unwrap().to_owned(), update.order.1))
        }

        fn take_all_updates(&mut self) -> Vec<(String, u64)> {
            std::iter::from_fn(|| self.take_next_update()).map(|(_, thread, revision)| (thread, revision)).collect()
        }
    }

    fn threads_at_revision_one(threads: impl IntoIterator<Item = u64>) -> Vec<(String, u64)> {
        threads.into_iter().map(|number| (number.to_string(), 1)).collect()
    }

    #[test]
    fn updates_are_paced_250_ms_apart() {
        let mut phone = TestPhone::new();
        phone.queue_update(("t", 4, "4", 0), 350).unwrap();
        assert_eq!(phone.take_next_update(), Some((600, "t".to_owned(), 4)));
        phone.queue_update(("t", 6, "6", 0), 700).unwrap();
        assert_eq!(phone.take_next_update(), Some((850, "t".to_owned(), 6)));
        phone.queue_update(("t", 7, "7", 0), 1050).unwrap();
        assert_eq!(phone.take_next_update(), Some((1100, "t".to_owned(), 7)));
        assert_eq!(phone.take_next_update(), None);
    }

    #[test]
    fn a_newer_revision_replaces_the_queued_one_and_an_older_is_ignored() {
        let mut phone = TestPhone::new();
        for (thread, revision) in [("a", 2), ("b", 1), ("a", 1), ("a", 3), ("a", 3)] {
            phone.queue_update((thread, revision, &revision.to_string(), 0), 0).unwrap();
        }
        assert_eq!(phone.take_all_updates(), [("a".to_owned(), 3), ("b".to_owned(), 1)]);
    }

    #[test]
    fn conflicting_snapshots_empty_the_queue() {
        let mut phone = TestPhone::new();
        phone.queue_update(("a", 1, "x", 0), 0).unwrap();
        phone.queue_update(("b", 1, "x", 0), 0).unwrap();
        assert_eq!(phone.queue_update(("a", 1, "y", 0), 0), Err(Conflict));
        assert_eq!(phone.timeline.next_deadline(), None);
        // An update that was already sent cannot conflict.
        phone.queue_update(("a", 1, "x", 0), 0).unwrap();
        assert_eq!(phone.take_all_updates().len(), 1);
        assert_eq!(phone.queue_update(("a", 1, "y", 0), 0), Ok(()));
    }

    #[test]
    fn the_oldest_update_is_evicted_above_16_threads_or_1_mib() {
        let mut phone = TestPhone::new();
        (1..=17_u64).for_each(|thread| phone.queue_update((&thread.to_string(), 1, "", 1), 0).unwrap());
        assert_eq!(phone.take_all_updates(), threads_at_revision_one(2..=17));
        let half = 512 << 10;
        for (thread, bytes) in [("1", half), ("2", half), ("3", 1)] {
            phone.queue_update((thread, 1, "", bytes), 0).unwrap();
        }
        assert_eq!(phone.take_all_updates(), threads_at_revision_one([2, 3]));
    }

    #[test]
    fn one_large_update_is_queued_and_lengthens_the_pause() {
        let mut phone = TestPhone::new();
        let large = (512 << 10) + 1;
        for (thread, bytes) in [("1", 1 << 19), ("2", large), ("3", 1 << 19), ("4", large)] {
            phone.queue_update((thread, 1, "", bytes), 0).unwrap();
        }
        // A thread keeps its position when its update changes between large and small.
        phone.queue_update(("4", 2, "", 0), 0).unwrap();
        phone.queue_update(("4", 3, "", large), 0).unwrap();
        let left: Vec<_> = std::iter::from_fn(|| phone.take_next_update()).collect();
        let times: Vec<u64> = left.iter().map(|(at, ..)| *at).collect();
        assert_eq!(times, [250, 500, 750]);
        assert_eq!(left.last().unwrap().1, "4");
        phone.queue_update(("5", 1, "", 0), 800).unwrap();
        assert_eq!(phone.take_next_update().unwrap().0, 1250, "each started 512 KiB should add one interval");
    }

    #[test]
    fn a_blocked_update_stays_queued_and_can_be_replaced() {
        let mut phone = TestPhone::new();
        phone.queue_update(("t", 1, "", 1), 0).unwrap();
        let limits = phone.limits.clone();
        assert!(phone.timeline.next(Now(250), 0, &limits).is_none());
        phone.queue_update(("t", 2, "", 0), 300).unwrap();
        assert_eq!(phone.take_next_update(), Some((500, "t".to_owned(), 2)));
    }

    #[test]
    fn late_timers_do_not_accumulate_delay_or_skip_pauses() {
        let mut phone = TestPhone::new();
        let limits = phone.limits.clone();
        for (revision, comes, leaves, next_at) in [(1, 0, 257, 500), (2, 300, 900, 1150)] {
            phone.queue_update(("t", revision, "", 1), comes).unwrap();
            assert!(phone.timeline.next(Now(leaves), usize::MAX, &limits).is_some());
            phone.queue_update(("t", revision + 10, "", 1), leaves + 1).unwrap();
            assert_eq!(phone.timeline.next_deadline(), Some(Deadline(next_at)));
            phone.timeline.clear();
        }
    }

    #[test]
    fn changing_or_losing_the_lease_empties_the_queue() {
        let mut phone = TestPhone::new();
        phone.queue_update(("t", 1, "", 0), 0).unwrap();
        phone.timeline.set_lease(Some(("s".into(), Deadline(260))));
        assert!(phone.timeline.next_deadline().is_some(), "renewing the lease should keep the queue");
        phone.timeline.set_lease(Some(("other".into(), NEVER)));
        assert_eq!(phone.timeline.next_deadline(), None);
        phone.queue_update(("t", 1, "", 0), 0).unwrap();
        assert_eq!(phone.timeline.next_deadline(), None, "an update for a session without a lease should be dropped");
        phone.timeline.set_lease(Some(("s".into(), Deadline(250))));
        phone.queue_update(("t", 1, "", 0), 0).unwrap();
        assert_eq!(phone.take_next_update(), None, "the lease expires at the time of sending");
    }
}
