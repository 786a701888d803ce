//! The state of one simulated device, and the statistics of all devices.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::template::MessageId;
use crate::load::consumers::BufferedConnection;
use crate::load::delivery_check::DeliveryCounts;
use crate::load::latencies::{self, Latencies};
use crate::load::phase_stats::nanosecond_histogram;

/// The number of latest updates whose send times each desktop remembers.
const UPDATES_REMEMBERED: usize = 64;

#[derive(Debug)]
pub(super) struct Device {
    pub(super) account: usize,
    /// For a phone, the index of its desktop.
    pub(super) desktop: Option<usize>,
    pub(super) link: Option<BufferedConnection>,
    /// When its connection was started.
    pub(super) began: Instant,
    /// When it registered, if it is registered.
    pub(super) registered_at: Option<Instant>,
    pub(super) resume_token: Option<String>,
    /// The number of its latest message.
    pub(super) count: u64,
    pub(super) calling: CallState,
    /// When its next call was scheduled. The call cannot be sent earlier, even if it is overdue.
    pub(super) scheduled_at: Instant,
    /// The call that was in flight when its connection was dropped. The reply may or may not arrive.
    pub(super) dropped_call: Option<MessageId>,
    /// For a phone, the latest call that its desktop received.
    pub(super) last_call: u64,
    /// The latest account event received.
    pub(super) last_broadcast: u64,
    /// For a desktop, the member that its updates must carry while a phone is subscribed.
    pub(super) authorization: Option<Vec<u8>>,
    /// For a desktop, its latest updates and their send times.
    pub(super) updates: VecDeque<(u64, Instant)>,
    /// For a phone, the latest update and its arrival time.
    pub(super) last_update: Option<(u64, Instant)>,
    pub(super) updates_seen: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallState {
    Idle,
    /// The next call is scheduled for this time.
    Due(Instant),
    Open {
        number: MessageId,
        /// The scheduled send time.
        due: Instant,
        sent: Instant,
    },
}

impl Device {
    pub(super) fn new(account: usize, desktop: Option<usize>) -> Self {
        Self {
            account,
            desktop,
            link: None,
            began: Instant::now(),
            registered_at: None,
            resume_token: None,
            count: 0,
            calling: CallState::Idle,
            scheduled_at: Instant::now(),
            dropped_call: None,
            last_call: 0,
            last_broadcast: 0,
            authorization: None,
            updates: VecDeque::new(),
            last_update: None,
            updates_seen: 0,
        }
    }

    pub(super) fn is_phone(&self) -> bool {
        self.desktop.is_some()
    }

    pub(super) fn has_open_call(&self) -> bool {
        matches!(self.calling, CallState::Open { .. })
    }

    /// Returns the id for the device's next message.
    pub(super) fn next_message_id(&mut self, device: usize) -> MessageId {
        self.count += 1;
        MessageId { device, count: self.count }
    }

    pub(super) fn record_update(&mut self, number: MessageId, at: Instant) {
        self.updates.push_back((number.count, at));
        if self.updates.len() > UPDATES_REMEMBERED {
            self.updates.pop_front();
        }
    }

    /// Returns how long ago the first update after number `count` was sent, or zero.
    pub(super) fn age_of_first_update_after(&self, count: u64, now: Instant) -> Duration {
        let newer = self.updates.iter().find(|(newer, _)| *newer > count);
        newer.map_or(Duration::ZERO, |(_, sent)| now - *sent)
    }
}

/// The statistics of all devices. Histograms are in nanoseconds.
#[derive(Debug)]
pub(super) struct DeviceStats {
    /// Calls, updates, events and flood frames sent.
    pub(super) sent: u64,
    pub(super) calls_answered: u64,
    pub(super) updates_sent: u64,
    pub(super) events_sent: u64,
    /// Replies, updates and events received.
    pub(super) tally: DeliveryCounts,
    /// Calls refused because the desktop was disconnected or the rate limit was exceeded.
    pub(super) refused: u64,
    pub(super) drops: u64,
    /// From a call's or event's scheduled time to the reply or the event's receipt.
    pub(super) latency: Latencies,
    /// When measuring began, and the shortest time from sending a call to its reply.
    began: Instant,
    pub(super) round_trip: Option<Duration>,
    /// Calls and events that were due but never sent.
    pub(super) not_sent: u64,
    /// From when a message could be sent until it was sent.
    pub(super) send_delay: Histogram<u64>,
    /// From connecting to being registered.
    pub(super) registering: Histogram<u64>,
    /// The time between two updates to a phone, minus the relay's pause.
    pub(super) lateness: Histogram<u64>,
    /// How long a received update had already been superseded.
    pub(super) outdated: Histogram<u64>,
}

impl DeviceStats {
    pub(super) fn new() -> Self {
        Self {
            sent: 0,
            calls_answered: 0,
            updates_sent: 0,
            events_sent: 0,
            tally: DeliveryCounts::default(),
            refused: 0,
            drops: 0,
            latency: Latencies::new(),
            began: Instant::now(),
            round_trip: None,
            not_sent: 0,
            send_delay: nanosecond_histogram(),
            registering: nanosecond_histogram(),
            lateness: nanosecond_histogram(),
            outdated: nanosecond_histogram(),
        }
    }

    /// Records the latency of a call or an event that was `due`, and arrives `now`.
    pub(super) fn record_latency(&mut self, due: Instant, now: Instant) {
        let [since_start, latency] = [due.saturating_duration_since(self.began), now.saturating_duration_since(due)];
        self.latency.record(since_start.as_nanos() as u64, latency.as_nanos() as u64);
    }
}

pub(super) fn record_duration(histogram: &mut Histogram<u64>, time: Duration) {
    latencies::record_nanoseconds(histogram, u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
}
