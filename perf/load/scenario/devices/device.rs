//! One device as the run knows it, and what all of them have seen.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::text::Number;
use crate::load::check::Tally;
use crate::load::consumers::Link;
use crate::load::span::nanoseconds;

/// Updates of which it is remembered when they were sent.
const UPDATES_REMEMBERED: usize = 64;

/// See the module.
#[derive(Debug)]
pub(super) struct Device {
    pub(super) account: usize,
    /// Of a phone: the desktop that it calls, and whose session it shows.
    pub(super) desktop: Option<usize>,
    pub(super) link: Option<Link>,
    /// When its connection was begun.
    pub(super) began: Instant,
    /// Since when it is registered; none: it is not.
    pub(super) since: Option<Instant>,
    pub(super) resume_token: Option<String>,
    /// How much it has said.
    pub(super) count: u64,
    pub(super) calling: Calling,
    /// The call that was under way when its connection was dropped: its reply may come, or not.
    pub(super) dropped_call: Option<Number>,
    /// The last of a phone's calls that its desktop has heard.
    pub(super) heard: u64,
    /// The last of its account's events that it was told.
    pub(super) told: u64,
    /// Of a desktop: what an update has to bear, while a phone shows its session.
    pub(super) authorization: Option<Vec<u8>>,
    /// Of a desktop: the last updates that it sent, and when.
    pub(super) updates: VecDeque<(u64, Instant)>,
    /// Of a phone: the last update that came, and when.
    pub(super) shown: Option<(u64, Instant)>,
    /// How many have come.
    pub(super) updates_seen: u64,
}

/// How far a phone is with its calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Calling {
    Not,
    /// It calls then.
    Due(Instant),
    Open {
        number: Number,
        /// When it should have been made.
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
            since: None,
            resume_token: None,
            count: 0,
            calling: Calling::Not,
            dropped_call: None,
            heard: 0,
            told: 0,
            authorization: None,
            updates: VecDeque::new(),
            shown: None,
            updates_seen: 0,
        }
    }

    pub(super) fn is_phone(&self) -> bool {
        self.desktop.is_some()
    }

    pub(super) fn is_calling(&self) -> bool {
        matches!(self.calling, Calling::Open { .. })
    }

    /// What it says next is called so.
    pub(super) fn next_number(&mut self, device: usize) -> Number {
        self.count += 1;
        Number { device, count: self.count }
    }

    pub(super) fn remember_update(&mut self, number: Number, at: Instant) {
        self.updates.push_back((number.count, at));
        if self.updates.len() > UPDATES_REMEMBERED {
            self.updates.pop_front();
        }
    }

    /// How long there has been a newer update than that one.
    pub(super) fn outdated(&self, count: u64, now: Instant) -> Duration {
        let newer = self.updates.iter().find(|(newer, _)| *newer > count);
        newer.map_or(Duration::ZERO, |(_, sent)| now - *sent)
    }
}

/// What all devices have seen.
#[derive(Debug)]
pub(super) struct Seen {
    /// Calls, updates, events, and frames of the flood.
    pub(super) sent: u64,
    /// Replies, updates and events that came.
    pub(super) tally: Tally,
    /// Calls that were not carried out, as they may where connections are dropped.
    pub(super) refused: u64,
    pub(super) drops: u64,
    /// Nanoseconds from when a call was due to its reply, or from an event's sending to its receipt.
    pub(super) latency: Histogram<u64>,
    /// From when something was due to its sending.
    pub(super) own_lag: Histogram<u64>,
    /// From connecting to being registered.
    pub(super) registering: Histogram<u64>,
    /// Between two updates of a phone, less the pause that the relay makes.
    pub(super) lateness: Histogram<u64>,
    /// How long there had been a newer update than the one that came.
    pub(super) outdated: Histogram<u64>,
}

impl Seen {
    pub(super) fn new() -> Self {
        Self {
            sent: 0,
            tally: Tally::default(),
            refused: 0,
            drops: 0,
            latency: nanoseconds(),
            own_lag: nanoseconds(),
            registering: nanoseconds(),
            lateness: nanoseconds(),
            outdated: nanoseconds(),
        }
    }
}

pub(super) fn record(histogram: &mut Histogram<u64>, time: Duration) {
    // It grows by itself: nothing is out of range.
    let recorded = histogram.record(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    debug_assert!(recorded.is_ok());
}
