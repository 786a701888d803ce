//! The timeouts of one request body or WebSocket message that is being received. `connections/input_budgets.rs` acts on
//! them.
//!
//! - An upload always gets its initial timeout. Each [`QUOTA_BYTES`] received extend the deadline to [`QUOTA_TIME`]
//!   from then, and no further, so an early burst does not pay for a later stall. The first quota is smaller if the
//!   initial timeout is short.
//! - While an upload waits for memory, its rate is not checked. Each wait has its own timeout.
//! - An upload that has borrowed memory beyond the receive budget is checked every [`FAVOUR_TIME`].

use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::limits::{BODY_BYTES_PER_SECOND_MIN, BODY_RATE_TIME, FAVOUR_TIME};
use crate::ops::test_timeouts::test_override_or_default;

/// The size of the read buffer, and the limit on one connection's input per iteration.
pub(in crate::engine) const CONNECTION_BYTES_MAX: usize = 256 << 10;
/// The bytes that must arrive within [`QUOTA_TIME`].
const QUOTA_BYTES: usize = BODY_BYTES_PER_SECOND_MIN * BODY_RATE_TIME.as_secs() as usize;
/// One second longer than the rate's window, so that a sender at exactly the minimum rate survives a delayed packet.
const QUOTA_TIME: Duration = Duration::from_secs(BODY_RATE_TIME.as_secs() + 1);

#[derive(Debug)]
pub(in crate::engine) struct UploadTimer {
    /// The content received so far.
    bytes: usize,
    /// The value of `bytes` that completes the current quota.
    quota_at: usize,
    /// When the sender counts as too slow, unless the upload is waiting for memory.
    until: Deadline,
    /// Set exactly while the upload waits for memory.
    waits_until: Option<Deadline>,
    /// The next check of whether borrowed memory is needed elsewhere.
    borrow_check_at: Option<Deadline>,
}

/// The result of checking an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum UploadStatus {
    Good,
    TooSlow,
    /// The upload waited too long for memory, or must give up what it borrowed.
    OutOfMemory,
}

impl UploadTimer {
    /// Starts an upload with the initial timeout `time`.
    pub(in crate::engine) fn new(now: Now, time: Duration) -> Self {
        let first = BODY_BYTES_PER_SECOND_MIN * time.min(BODY_RATE_TIME).as_millis() as usize / 1000;
        Self { bytes: 0, quota_at: first.max(1), until: now.after(time), waits_until: None, borrow_check_at: None }
    }

    /// Records the total content received.
    pub(in crate::engine) fn record_total_received(&mut self, bytes: usize, now: Now) {
        if bytes == self.bytes {
            return;
        }
        self.bytes = bytes;
        // A wait for memory is not caused by the sender, so a new quota begins.
        let waited = self.waits_until.take().is_some();
        if waited || bytes >= self.quota_at {
            self.quota_at = bytes + QUOTA_BYTES;
            self.until = self.until.max(now.after(test_override_or_default("UPLOAD_QUOTA", QUOTA_TIME)));
        }
    }

    /// Starts a wait for memory with the timeout `time`, unless one is in progress.
    pub(in crate::engine) fn on_memory_wait(&mut self, now: Now, time: Duration) {
        self.waits_until.get_or_insert(now.after(time));
    }

    /// Lets a wait for memory last at least until `until`, if one is in progress.
    pub(in crate::engine) fn extend_memory_wait(&mut self, until: Deadline) {
        self.waits_until = self.waits_until.map(|current| current.max(until));
    }

    /// Records that the upload is read beyond the receive budget.
    pub(in crate::engine) fn on_read_over_budget(&mut self, now: Now) {
        self.borrow_check_at.get_or_insert(now.after(FAVOUR_TIME));
    }

    pub(in crate::engine) const fn is_over_budget(&self) -> bool {
        self.borrow_check_at.is_some()
    }

    /// Returns the time of the next check.
    pub(in crate::engine) fn deadline(&self) -> Deadline {
        let end = self.waits_until.unwrap_or(self.until);
        self.borrow_check_at.map_or(end, |check_at| check_at.min(end))
    }

    /// Checks the timeouts. `has_capacity` means that the receive budget has capacity. `must_give_back` means that
    /// another upload needs the memory that this one has borrowed.
    pub(in crate::engine) fn check_timeouts(
        &mut self,
        now: Now,
        has_capacity: bool,
        must_give_back: bool,
    ) -> UploadStatus {
        if has_capacity {
            self.borrow_check_at = None;
            // Memory has just become free, so the upload is about to be read.
            if self.waits_until.is_some_and(|until| until.is_due(now)) {
                self.waits_until = Some(now.after(FAVOUR_TIME));
            }
        }
        let is_over = self.waits_until.unwrap_or(self.until).is_due(now);
        if (must_give_back && self.is_over_budget()) || (is_over && self.waits_until.is_some()) {
            return UploadStatus::OutOfMemory;
        }
        if is_over {
            return UploadStatus::TooSlow;
        }
        if let Some(check_at) = &mut self.borrow_check_at {
            *check_at = now.after(FAVOUR_TIME);
        }
        UploadStatus::Good
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_secs(30);

    fn status_at_second(upload: &mut UploadTimer, second: u64) -> UploadStatus {
        upload.check_timeouts(Now(second * 1000), false, false)
    }

    #[test]
    fn an_upload_with_too_few_bytes_for_an_extension_expires_at_its_initial_timeout() {
        let mut upload = UploadTimer::new(Now(500), TIME);
        upload.record_total_received(QUOTA_BYTES - 1, Now(29_000));
        assert_eq!(upload.deadline(), Deadline(30_500));
        assert_eq!(status_at_second(&mut upload, 30), UploadStatus::Good);
        assert_eq!(status_at_second(&mut upload, 31), UploadStatus::TooSlow);
    }

    #[test]
    fn short_timeout_requires_the_same_minimum_rate() {
        let passes = |bytes| {
            let mut upload = UploadTimer::new(Now(0), Duration::from_secs(2));
            upload.record_total_received(bytes, Now(1_900));
            status_at_second(&mut upload, 2) == UploadStatus::Good
        };
        assert!(passes(2048) && !passes(2047));
    }

    #[test]
    fn early_burst_does_not_pay_for_a_later_stall() {
        let mut upload = UploadTimer::new(Now(0), TIME);
        for second in 0..30 {
            upload.record_total_received((second + 1) << 20, Now(second as u64 * 1000));
        }
        assert_eq!(upload.deadline(), Deadline(29_000 + 11_000));
        assert_eq!(status_at_second(&mut upload, 39), UploadStatus::Good);
        assert_eq!(status_at_second(&mut upload, 40), UploadStatus::TooSlow);
    }

    #[test]
    fn steady_sender_passes_at_the_minimum_rate_and_not_below() {
        for (bytes_per_second, passes) in [(1024, true), (100 << 10, true), (900, false)] {
            let mut upload = UploadTimer::new(Now(0), TIME);
            let status = (1..16_384).map(|second| {
                // Some packets are 0.9 s late.
                let late = if second % 7 == 0 { 900 } else { 0 };
                let now = Now(second * 1000 + late);
                let before = upload.check_timeouts(now, false, false);
                upload.record_total_received(second as usize * bytes_per_second, now);
                before
            });
            assert_eq!(status.into_iter().all(|status| status == UploadStatus::Good), passes, "{bytes_per_second}");
        }
    }

    #[test]
    fn wait_for_memory_has_a_separate_timeout() {
        let mut upload = UploadTimer::new(Now(0), TIME);
        upload.record_total_received(100, Now(0));
        upload.on_memory_wait(Now(2_000), TIME);
        upload.on_memory_wait(Now(20_000), TIME);
        assert_eq!(upload.deadline(), Deadline(32_000));
        assert_eq!(status_at_second(&mut upload, 31), UploadStatus::Good);
        assert_eq!(status_at_second(&mut upload, 32), UploadStatus::OutOfMemory);
        // The wait does not time out if memory has become free.
        assert_eq!(upload.check_timeouts(Now(32_000), true, false), UploadStatus::Good);
        assert_eq!(upload.deadline(), Deadline(33_000));
        // A new quota begins after the wait.
        upload.record_total_received(101, Now(33_000));
        assert_eq!(upload.deadline(), Deadline(44_000));
        assert_eq!(status_at_second(&mut upload, 44), UploadStatus::TooSlow);
    }

    #[test]
    fn over_budget_upload_is_rejected_only_when_its_memory_is_needed() {
        let mut upload = UploadTimer::new(Now(0), TIME);
        assert_eq!(upload.check_timeouts(Now(0), false, true), UploadStatus::Good, "nothing was borrowed");
        upload.record_total_received(1 << 20, Now(0));
        upload.on_read_over_budget(Now(0));
        assert_eq!(upload.deadline(), Deadline(1_000));
        assert_eq!(upload.check_timeouts(Now(1_000), false, false), UploadStatus::Good);
        assert_eq!(upload.deadline(), Deadline(2_000));
        assert_eq!(upload.check_timeouts(Now(2_000), false, true), UploadStatus::OutOfMemory);
        // Borrowing ends once the budget has capacity.
        assert_eq!(upload.check_timeouts(Now(3_000), true, false), UploadStatus::Good);
        assert!(!upload.is_over_budget());
        assert_eq!(upload.deadline(), Deadline(30_000));
    }
}
