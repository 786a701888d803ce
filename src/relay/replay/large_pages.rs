//! Limits the bytes of the large replay pages that one thread has read and that no core has delivered yet.
//!
//! A page holds at least one event, so it can be far larger than `Limits::page_bytes`. The requesting core cannot know
//! that in advance, and limits only the number of its pages (`relay/fanout/page_limiter.rs`). Each thread that reads
//! pages therefore pauses while too many bytes are in flight. Delivery never waits for a client, so a pause is short.

use std::time::Duration;

use crate::limits::Limits;
use crate::relay::mail::SharedByteCount;
use crate::relay::mail::replay_page::{Page, PageRequester};

/// How often a paused thread checks whether it may continue. Delivering a large page takes about as long.
pub(crate) const LARGE_PAGE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// One thread's large pages in flight.
#[derive(Debug, Default)]
pub(crate) struct LargePages(SharedByteCount);

impl LargePages {
    /// Counts a replay's page until it is dropped. Ordinary pages are not counted, so a mass resume never pauses.
    pub(crate) fn count(&self, page: &mut Page, limits: &Limits) {
        let is_replay = matches!(page.requester, PageRequester::Subscription(_));
        if is_replay && page.bytes.len() > 2 * limits.page_bytes() {
            page.charge = Some(self.0.add_until_dropped(page.bytes.len()));
        }
    }

    /// Returns whether the thread must not read another page yet.
    pub(crate) fn is_full(&self, limits: &Limits) -> bool {
        self.0.get() >= limits.body_bytes_max
    }
}
