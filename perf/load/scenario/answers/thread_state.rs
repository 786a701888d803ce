//! The timers and the results that the users of one thread share.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use hdrhistogram::Histogram;
use mio::Poll;

use crate::load::delivery_check::DeliveryCounts;
use crate::load::latencies::{Latencies, add_histogram};
use crate::load::phase_stats::nanosecond_histogram;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    Delta,
    /// Asks the relay to confirm the deltas so far.
    Confirm,
    /// Pings both WebSockets, and checks that the user is not stuck.
    Keepalive,
}

/// The results of one thread, or of all. Histograms are in nanoseconds, and cover only the measured phase.
#[derive(Debug)]
pub(super) struct AnswerStats {
    pub(super) tally: DeliveryCounts,
    pub(super) turns: u64,
    /// Stored events that were compared with the history. Each counts again at every later turn of its conversation.
    pub(super) read_back: u64,
    /// The deltas that were due in the measured phase.
    pub(super) deltas: u64,
    /// From when an event was due until its viewer received it.
    pub(super) latency: Latencies,
    pub(super) send_delay: Histogram<u64>,
    /// From the start of a turn until the relay had confirmed its user message.
    pub(super) turn_start: Histogram<u64>,
}

impl AnswerStats {
    pub(super) fn new() -> Self {
        Self {
            tally: DeliveryCounts::default(),
            turns: 0,
            read_back: 0,
            deltas: 0,
            latency: Latencies::new(),
            send_delay: nanosecond_histogram(),
            turn_start: nanosecond_histogram(),
        }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.tally.add(&other.tally);
        self.turns += other.turns;
        self.read_back += other.read_back;
        self.deltas += other.deltas;
        self.latency.add(&other.latency);
        add_histogram(&mut self.send_delay, &other.send_delay);
        add_histogram(&mut self.turn_start, &other.turn_start);
    }
}

/// What the users of one thread share.
#[derive(Debug)]
pub(super) struct ThreadState {
    pub(super) poll: Poll,
    /// The tasks, with their times in nanoseconds of the run, and their users' indexes.
    pub(super) tasks: BinaryHeap<Reverse<(u64, usize, Task)>>,
    pub(super) stats: AnswerStats,
    /// The users whose first answer has begun to stream, and those who have finished.
    pub(super) started: usize,
    pub(super) finished: usize,
}
