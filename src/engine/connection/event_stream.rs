//! The state of an SSE connection: heartbeats and body framing. It does no I/O.
//!
//! Input from the client is discarded, up to a limit, so that a client cannot keep a core busy.
//!
//! A FIN may mean a half-close or a client that has gone. Only a write shows which, by provoking a reset, so an idle
//! stream gets a heartbeat at once.
//!
//! A delivery only records its time. The heartbeat timer is moved when it fires.

use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::connection::timers::Jitter;
use crate::engine::service::{EventStreamOpen, Group};
use crate::limits::{DISCARD_BYTES_MAX, STANDSTILL_MIN};
use crate::wire::http1::StreamFraming;
use crate::wire::http1::chunk::chunk_len;

#[derive(Debug)]
pub(in crate::engine) struct EventStream {
    group: Group,
    framing: StreamFraming,
    heartbeat: &'static [u8],
    heartbeat_interval: Duration,
    sent_at: Now,
    /// The time of the last heartbeat, unless it was far too late. If this equals `sent_at`, no message has followed
    /// it.
    heartbeat_at: Option<Now>,
    stagger: Jitter,
    discarded_bytes: usize,
    /// The client's FIN has been handled.
    probed: bool,
}

impl EventStream {
    /// Creates a stream that opens now. The first heartbeat after any message comes up to half an interval early,
    /// depending on `seed`. That spreads the heartbeats of streams that opened together or received the same event.
    pub(in crate::engine) fn new(open: &EventStreamOpen, framing: StreamFraming, now: Now, seed: u32) -> Self {
        Self {
            group: open.group,
            framing,
            heartbeat: open.heartbeat,
            heartbeat_interval: open.heartbeat_interval,
            sent_at: now,
            heartbeat_at: None,
            stagger: Jitter::for_slot(seed),
            discarded_bytes: 0,
            probed: false,
        }
    }

    pub(in crate::engine) const fn backpressure_group(&self) -> Group {
        self.group
    }

    pub(in crate::engine) const fn framing(&self) -> StreamFraming {
        self.framing
    }

    /// Returns the heartbeat message, without framing.
    pub(in crate::engine) const fn heartbeat_message(&self) -> &'static [u8] {
        self.heartbeat
    }

    pub(in crate::engine) const fn on_message_queued(&mut self, now: Now) {
        self.sent_at = now;
    }

    pub(in crate::engine) const fn set_heartbeat_interval(&mut self, interval: Duration) {
        self.heartbeat_interval = interval;
    }

    /// Returns when the next heartbeat is due.
    pub(in crate::engine) fn deadline(&self) -> Deadline {
        let interval = self.heartbeat_interval;
        let follows_heartbeat = self.heartbeat_at == Some(self.sent_at);
        self.sent_at.after(if follows_heartbeat { interval } else { self.stagger.shorten_interval(interval) })
    }

    /// Appends a heartbeat to `out` if one is due. If bytes are still queued (`idle` is false), only restarts the
    /// interval.
    pub(in crate::engine) fn on_deadline(&mut self, now: Now, idle: bool, out: &mut Vec<u8>) {
        if self.deadline().is_due(now) {
            if idle {
                self.framing.encode(out, self.heartbeat);
            }
            // After a pause of the process, all streams send their heartbeats together, so they must be staggered
            // again.
            let is_on_time = !Now(self.deadline().0).after(STANDSTILL_MIN).is_due(now);
            self.sent_at = now;
            self.heartbeat_at = is_on_time.then_some(now);
        }
    }

    /// Handles the client's FIN. The first call appends a heartbeat to `out` if the queue is empty (`idle`).
    pub(in crate::engine) fn on_client_eof(&mut self, now: Now, idle: bool, out: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.probed, true) && idle {
            self.framing.encode(out, self.heartbeat);
            self.sent_at = now;
        }
    }

    /// Counts discarded input. Returns whether it is within the limit.
    pub(in crate::engine) const fn count_discarded_input(&mut self, bytes: usize) -> bool {
        self.discarded_bytes = self.discarded_bytes.saturating_add(bytes);
        self.discarded_bytes <= DISCARD_BYTES_MAX
    }
}

/// Returns the function that measures the first message in bytes with this framing.
pub(in crate::engine) const fn message_length_parser(framing: StreamFraming) -> fn(&[u8]) -> Option<usize> {
    match framing {
        StreamFraming::Chunked => chunk_len,
        StreamFraming::UntilClose => sse_message_len,
    }
}

/// Returns the length of an SSE event or comment, including its blank line.
fn sse_message_len(bytes: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, b"\n\n").map(|end| end + 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_stream(framing: StreamFraming, seed: u32) -> EventStream {
        let open = EventStreamOpen {
            group: Group(0),
            fields: Vec::new(),
            first: b": open\n\n",
            heartbeat: b": ping\n\n",
            heartbeat_interval: Duration::from_secs(10),
        };
        EventStream::new(&open, framing, Now(100_000), seed)
    }

    #[test]
    fn first_heartbeats_are_spread_over_half_an_interval() {
        let firsts: Vec<u64> = (0..100).map(|seed| test_stream(StreamFraming::Chunked, seed).deadline().0).collect();
        assert!(firsts.iter().all(|at| (105_000..=110_000).contains(at)));
        let early = firsts.iter().filter(|at| **at < 107_500).count();
        assert!((30..70).contains(&early), "{early} of 100 in the first half");
    }

    /// Returns the most of 1,000 streams' deadlines that fall into the same 100 ms. An even spread gives 20.
    fn most_heartbeats_in_100_ms(streams: &[EventStream]) -> usize {
        let mut slots: Vec<u64> = streams.iter().map(|sse| sse.deadline().0 / 100).collect();
        slots.sort_unstable();
        slots.chunk_by(|a, b| a == b).map(<[u64]>::len).max().unwrap()
    }

    #[test]
    fn heartbeats_stay_spread_at_startup_after_a_common_event_and_after_a_pause() {
        let open = |seed| EventStream { sent_at: Now(0), ..test_stream(StreamFraming::Chunked, seed) };
        let mut streams: Vec<EventStream> = (0..1000).map(open).collect();
        assert!(most_heartbeats_in_100_ms(&streams) <= 25);
        for sse in &mut streams {
            let due = sse.deadline().0;
            sse.on_deadline(Now(due), true, &mut Vec::new());
            assert_eq!(sse.deadline().0, due + 10_000, "further heartbeats keep the whole interval");
            sse.on_message_queued(Now(12_000));
            assert!((17_000..=22_000).contains(&sse.deadline().0));
        }
        assert!(most_heartbeats_in_100_ms(&streams) <= 25);
        streams.iter_mut().for_each(|sse| sse.on_deadline(Now(60_000), true, &mut Vec::new()));
        assert!(most_heartbeats_in_100_ms(&streams) <= 25);
    }

    #[test]
    fn idle_stream_gets_a_heartbeat_and_a_delivery_postpones_it() {
        let mut sse = test_stream(StreamFraming::Chunked, 0);
        let mut out = Vec::new();
        sse.on_message_queued(Now(104_000));
        sse.on_deadline(Now(110_000), true, &mut out);
        assert!(out.is_empty());
        assert_eq!(sse.deadline(), Deadline(114_000));
        sse.on_deadline(Now(114_000), true, &mut out);
        assert_eq!(out, b"8\r\n: ping\n\n\r\n");
        assert_eq!(sse.deadline(), Deadline(124_000));
    }

    #[test]
    fn changed_interval_counts_from_the_last_message() {
        let mut sse = test_stream(StreamFraming::UntilClose, 0);
        let mut out = Vec::new();
        sse.on_message_queued(Now(104_000));
        sse.set_heartbeat_interval(Duration::from_secs(2));
        assert_eq!(sse.deadline(), Deadline(106_000));
        sse.set_heartbeat_interval(Duration::from_secs(60));
        sse.on_deadline(Now(106_000), true, &mut out);
        assert!(out.is_empty());
        assert_eq!(sse.deadline(), Deadline(164_000));
    }

    #[test]
    fn no_heartbeat_is_added_to_a_non_empty_queue() {
        let mut sse = test_stream(StreamFraming::UntilClose, 0);
        let mut out = Vec::new();
        sse.on_deadline(Now(120_000), false, &mut out);
        assert!(out.is_empty());
        assert_eq!(sse.deadline(), Deadline(130_000));
    }

    #[test]
    fn half_closed_client_is_probed_once() {
        let mut sse = test_stream(StreamFraming::UntilClose, 0);
        let mut out = Vec::new();
        sse.on_client_eof(Now(101_000), true, &mut out);
        assert_eq!(out, b": ping\n\n");
        assert_eq!(sse.deadline(), Deadline(111_000));
        sse.on_client_eof(Now(102_000), true, &mut out);
        assert_eq!(out, b": ping\n\n");
        let mut sse = test_stream(StreamFraming::UntilClose, 0);
        let mut out = Vec::new();
        sse.on_client_eof(Now(101_000), false, &mut out);
        assert!(out.is_empty(), "no ping is needed while output is queued");
    }

    #[test]
    fn the_end_of_a_message_is_found_in_either_framing() {
        assert_eq!(message_length_parser(StreamFraming::UntilClose)(b"data: 1\n\ndata: 2\n\n"), Some(9));
        assert_eq!(message_length_parser(StreamFraming::UntilClose)(b"data: 1\n"), None);
        assert_eq!(message_length_parser(StreamFraming::Chunked)(b"3\r\nabc\r\n3\r\n"), Some(8));
    }
}
