//! Counts the large texts that are on their way from the owners to the sockets (protocol §3).
//!
//! Each session gets its own copy of an event, because its `delivery` member differs. The copies for many sessions
//! would overflow the write queues together, so owners make them only while the *output window* has capacity
//! (`owner/session_table/pacing.rs`).
//!
//! The window is small enough for any placement of the streams. Beyond it, a copy may still be made if it fits on the
//! cores of its streams (`core_output.rs`).
//!
//! A text counts while it is mail, and then until its stream has written it. A stream that stalls stops counting, so
//! that it cannot block the others. The engine's backlog limit then bounds its memory.
//!
//! A stream stalls if it reads nothing for 2 s, or does not catch up in 15 s, which a burst extends to at most two
//! minutes. These times shrink when many streams stall, and the wait ends if the waiting events fill their part of
//! `AEP_SESSION_BYTES`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use super::core_output::CoreOutput;
use super::mail::{MailForClients, SessionMail, StreamOrder};
use crate::base::time::{Deadline, Now};
use crate::engine::service::{ConnId, CoreId};
use crate::limits::{CATCH_UP_TIME, HEAVY_BYTES, Limits, READING_TIME};

/// Smaller events never wait for the window, and smaller texts are not counted.
pub(super) const LARGE_BYTES: usize = 4 << 10;
/// The interval at which counted write queues, and a full window, are checked.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(4);
/// A shutdown has only a few seconds, so it gives up on a stalled stream this many times sooner.
const SHUTDOWN_HASTE: u32 = 8;
/// The most by which claims multiply the time that a reading stream keeps counting.
const CATCH_UP_FACTOR_MAX: usize = 4;
/// A stream that never catches up stops counting after this time, even if it keeps getting grants.
const COUNTED_TIME_MAX: Duration = CATCH_UP_TIME.saturating_mul(8);

/// The unwritten bytes of all cores, and their limit.
#[derive(Debug)]
pub(super) struct OutputWindow {
    bytes: AtomicUsize,
    bytes_max: usize,
    by_core: CoreOutput,
    /// The [`Deadline`] of the latest grant that claimed memory beyond the window.
    claim_expires_at: AtomicU64,
}

impl OutputWindow {
    /// Creates a window of half the backlog limit, which leaves the rest to slow consumers and the other protocols.
    pub(super) fn new(limits: &Limits, cores: usize) -> Self {
        let bytes_max = (limits.backlog_bytes_max / 2).max(HEAVY_BYTES);
        Self {
            bytes: AtomicUsize::new(0),
            bytes_max,
            by_core: CoreOutput::new(limits, cores),
            claim_expires_at: AtomicU64::new(0),
        }
    }

    pub(super) const fn by_core(&self) -> &CoreOutput {
        &self.by_core
    }

    /// Records that a copy is made beyond the window.
    pub(super) fn on_claimed(&self, now: Now) {
        self.claim_expires_at.fetch_max(now.after(READING_TIME).0, Ordering::Relaxed);
    }

    /// Returns how many windows the unwritten texts would need, if a recent text of `text_bytes` may belong to a claim.
    /// Its stream gets the catch-up time once for each, as it would with one grant after another. Otherwise all streams
    /// would stop counting at once, and further copies would overflow their queues.
    fn catch_up_factor(&self, text_bytes: usize, now: Now) -> u32 {
        if Deadline(self.claim_expires_at.load(Ordering::Relaxed)).is_due(now) {
            return 1;
        }

        // The last text of a grant may exceed the window without a claim.
        let full_windows = self.bytes.load(Ordering::Relaxed).saturating_sub(text_bytes) / self.bytes_max;
        (1 + full_windows).min(CATCH_UP_FACTOR_MAX) as u32
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes.load(Ordering::Relaxed))
    }

    /// Returns the free bytes if the window were a quarter larger. That reserve is for events of moderate size.
    pub(super) fn free_bytes_with_reserve(&self) -> usize {
        (self.bytes_max + self.bytes_max / 4).saturating_sub(self.bytes.load(Ordering::Relaxed))
    }

    /// Counts the text of a message that an owner sends. Its receiver must call [`UnwrittenTexts::on_text_received`].
    pub(super) fn on_mail_sent(&self, to: CoreId, mail: &SessionMail) {
        let bytes = match mail {
            SessionMail::Clients(MailForClients::Live { text, .. }) => text.len(),
            SessionMail::Clients(MailForClients::Page { page, .. }) => page.text.len(),
            SessionMail::Clients(MailForClients::Stream { order: StreamOrder::Send(text), .. }) => text.len(),
            _ => 0,
        };
        if bytes >= LARGE_BYTES {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.by_core.add_unwritten(to, bytes);
        }
    }

    fn release(&self, core: CoreId, bytes: usize) {
        self.by_core.subtract_unwritten(core, bytes);
        // An embedding program may deliver mail that was never counted.
        _ = self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |all| Some(all.saturating_sub(bytes)));
    }
}

/// One stream's part of the window.
#[derive(Debug)]
struct CountedStream {
    bytes: usize,
    /// The size of its largest text, whose memory is freed only when all of it is written.
    largest: usize,
    /// The size that its write queue has if nothing was written since the last check.
    queued: usize,
    /// When it began to count, and when its catch-up time last started.
    began: Now,
    since: Now,
    /// The highest [`OutputWindow::catch_up_factor`] shortly after `since`. Later claims for others give it no time.
    factor: u32,
    progress_at: Now,
}

/// The part of the window that is in one core's write queues.
#[derive(Debug)]
pub(super) struct UnwrittenTexts {
    core: CoreId,
    window: Arc<OutputWindow>,
    streams: HashMap<ConnId, CountedStream>,
    checked_at: Now,
    /// The bytes of the streams that have stalled in short succession, and when the last of them did.
    stalled_bytes: usize,
    stalled_at: Now,
    is_draining: bool,
}

impl UnwrittenTexts {
    pub(super) fn new(core: CoreId, window: Arc<OutputWindow>) -> Self {
        let streams = HashMap::new();
        Self { core, window, streams, checked_at: Now(0), stalled_bytes: 0, stalled_at: Now(0), is_draining: false }
    }

    /// Keeps counting a message's text until the stream that `find_stream` returns has written it.
    pub(super) fn on_text_received(&mut self, text: &[u8], now: Now, find_stream: impl FnOnce() -> Option<ConnId>) {
        if text.len() < LARGE_BYTES {
            return;
        }
        let Some(conn) = find_stream() else { return self.window.release(self.core, text.len()) };

        let new =
            CountedStream { bytes: 0, largest: 0, queued: 0, began: now, since: now, factor: 1, progress_at: now };
        let stream = self.streams.entry(conn).or_insert(new);
        stream.bytes += text.len();
        stream.queued += text.len();

        // A claim can give a stream its next grant before it has finished the last one. Small texts extend nothing.
        let factor = self.window.catch_up_factor(text.len(), now);
        if text.len() > stream.largest / 2 && factor > 1 {
            stream.since = now;
            stream.factor = stream.factor.max(factor);
        }
        stream.largest = stream.largest.max(text.len());
    }

    /// Releases the bytes that have been written and those of stalled streams, if a check is due.
    pub(super) fn check_write_queues(&mut self, now: Now, queued_bytes: impl Fn(ConnId) -> usize) {
        if !self.next_check_at().is_some_and(|at| at.is_due(now)) {
            return;
        }
        self.checked_at = now;
        if self.stalled_at.after(CATCH_UP_TIME).is_due(now) {
            self.stalled_bytes = 0;
        }

        let divisor = self.timeout_divisor();
        let reading_time = READING_TIME / divisor;
        let mut released = 0;
        self.streams.retain(|conn, stream| {
            let queued = queued_bytes(*conn);
            if queued < std::mem::replace(&mut stream.queued, queued) {
                stream.progress_at = now;
            }

            // The first copies of an event arrive before the claims for its other copies.
            if !stream.since.after(READING_TIME).is_due(now) {
                stream.factor = stream.factor.max(self.window.catch_up_factor(stream.largest, now));
            }

            let factor = if self.is_draining { 1 } else { stream.factor };
            let caught_up_by = stream.since.after(CATCH_UP_TIME * factor / divisor);
            let stalls_at =
                stream.progress_at.after(reading_time).min(caught_up_by).min(stream.began.after(COUNTED_TIME_MAX));

            let counted = if queued == 0 {
                0
            } else if stalls_at.is_due(now) {
                self.stalled_bytes += stream.bytes;
                self.stalled_at = now;
                0
            } else {
                stream.bytes.min(queued + stream.largest)
            };
            released += std::mem::replace(&mut stream.bytes, counted) - counted;
            counted > 0
        });
        self.window.release(self.core, released);
    }

    /// Returns by how much the timeouts are shortened. Without that, each further window of stalled streams would delay
    /// the reading ones by a whole timeout.
    fn timeout_divisor(&self) -> u32 {
        let stalled_windows = u32::from(u8::try_from(self.stalled_bytes / self.window.bytes_max).unwrap_or(u8::MAX));
        let base = if self.is_draining { SHUTDOWN_HASTE } else { 1 };
        base * (1 + stalled_windows)
    }

    pub(super) fn next_check_at(&self) -> Option<Deadline> {
        (!self.streams.is_empty()).then(|| self.checked_at.after(CHECK_INTERVAL))
    }

    pub(super) const fn drain(&mut self) {
        self.is_draining = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::mail::LogPage;

    const CONN: ConnId = ConnId { slot: 1, generation: 0 };

    fn empty_window() -> UnwrittenTexts {
        let window = OutputWindow { bytes_max: LARGE_BYTES, ..OutputWindow::new(&Limits::default(), 1) };
        UnwrittenTexts::new(CoreId(0), Arc::new(window))
    }

    fn fill_window(texts: &mut UnwrittenTexts, now: u64) {
        let text = vec![0; LARGE_BYTES];
        texts.window.on_mail_sent(
            CoreId(0),
            &MailForClients::Page { conn: CONN, page: LogPage { text: text.clone(), next: None } }.into(),
        );
        texts.on_text_received(&text, Now(now), || Some(CONN));
    }

    fn is_full_after_check(texts: &mut UnwrittenTexts, now: u64, queued: usize) -> bool {
        texts.check_write_queues(Now(now), |_| queued);
        texts.window.free_bytes() == 0
    }

    #[test]
    fn reading_stream_counts_until_its_text_is_written() {
        let mut texts = empty_window();
        fill_window(&mut texts, 0);

        assert!(is_full_after_check(&mut texts, 1500, 2000));
        assert!(is_full_after_check(&mut texts, 3000, 1000));
        assert!(!is_full_after_check(&mut texts, 3010, 0));
        assert_eq!(texts.next_check_at(), None);
    }

    #[test]
    fn reading_stream_counts_for_longer_only_while_claims_exceed_the_window() {
        for (is_claimed, seconds) in [(false, CATCH_UP_TIME.as_secs()), (true, 1 + 3 * CATCH_UP_TIME.as_secs())] {
            let mut texts = empty_window();
            fill_window(&mut texts, 0);
            if is_claimed {
                texts.window.on_claimed(Now(1000));
            }
            fill_window(&mut texts, 1000);
            fill_window(&mut texts, 1000);

            let released_at = (1..100)
                .find(|second| !is_full_after_check(&mut texts, second * 1000, 3 * LARGE_BYTES - *second as usize));
            assert_eq!(released_at, Some(seconds));
        }
    }

    #[test]
    fn reading_keeps_the_time_of_claims_and_further_grants_extend_it_only_to_a_limit() {
        for (gets_grants, time) in [(false, CATCH_UP_TIME * 3), (true, COUNTED_TIME_MAX)] {
            let mut texts = empty_window();
            texts.window.on_claimed(Now(0));
            (0..3).for_each(|_| fill_window(&mut texts, 0));

            let released_at = (1..200).find(|second| {
                if gets_grants {
                    texts.window.on_claimed(Now(second * 1000));
                    fill_window(&mut texts, second * 1000);
                }
                !is_full_after_check(&mut texts, second * 1000, LARGE_BYTES - *second as usize)
            });
            assert_eq!(released_at, Some(time.as_secs()));
        }
    }

    #[test]
    fn later_claim_for_another_stream_gives_a_reading_stream_no_more_time() {
        for gets_later_text in [false, true] {
            let mut texts = empty_window();
            (0..2).for_each(|_| fill_window(&mut texts, 0));

            let released_at = (1..200).find(|second| {
                match second {
                    3 => texts.window.on_claimed(Now(3000)),
                    7 if gets_later_text => fill_window(&mut texts, 7000),
                    _ => {}
                }
                !is_full_after_check(&mut texts, second * 1000, 2 * LARGE_BYTES - *second as usize)
            });
            assert_eq!(released_at, Some(CATCH_UP_TIME.as_secs()));
        }
    }

    #[test]
    fn claim_right_after_a_text_gives_its_stream_more_time() {
        let mut texts = empty_window();
        (0..2).for_each(|_| fill_window(&mut texts, 0));
        texts.window.on_claimed(Now(100));

        let released_at =
            (1..200).find(|second| !is_full_after_check(&mut texts, second * 1000, 2 * LARGE_BYTES - *second as usize));
        assert_eq!(released_at, Some(2 * CATCH_UP_TIME.as_secs()));
    }

    #[test]
    fn window_that_is_exceeded_by_less_than_one_text_adds_no_time() {
        let window = empty_window().window;
        window.on_claimed(Now(0));

        for (bytes, factor) in [(1, 1), (LARGE_BYTES + 99, 1), (LARGE_BYTES + 100, 2), (9 * LARGE_BYTES, 4)] {
            window.bytes.store(bytes, Ordering::Relaxed);
            assert_eq!(window.catch_up_factor(100, Now(0)), factor, "{bytes} bytes");
        }
    }

    #[test]
    fn each_further_window_of_stalled_streams_is_released_sooner() {
        let mut texts = empty_window();
        for (filled, released) in [(0, 2000), (2000, 3000), (60_000, 62_000)] {
            fill_window(&mut texts, filled);
            assert!(is_full_after_check(&mut texts, released - 10, LARGE_BYTES));
            assert!(!is_full_after_check(&mut texts, released, LARGE_BYTES));
        }
    }
}
