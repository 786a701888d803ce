//! State shared by the threads of a run that continues through restarts of the server (`resume --restart`).
//!
//! Consumers reconnect and resume. Publishers reconnect and repeat what the server has not confirmed, so every event
//! of a complete run has been confirmed, and a missing one is the server's loss.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::failure::Failure;

/// The pause between two attempts to connect.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct RestartState {
    /// How long a client may try to reconnect before the run ends.
    timeout: Duration,
    session_numbers: HashMap<String, u32>,
    /// The session and `seq` of each event that was unconfirmed when its publisher's connection ended.
    unconfirmed: Mutex<HashSet<(u32, u64)>>,
    outages: Mutex<Outages>,
}

/// The periods in which at least one consumer was disconnected against its will.
#[derive(Debug, Default)]
struct Outages {
    disconnected: u64,
    began: Option<Instant>,
    longest: Option<Duration>,
}

impl RestartState {
    pub(crate) fn new(session_names: impl Iterator<Item = String>, timeout: Duration) -> Self {
        let session_numbers = session_names.zip(0..).collect();
        Self { timeout, session_numbers, unconfirmed: Mutex::default(), outages: Mutex::default() }
    }

    pub(crate) fn session_number(&self, name: &str) -> Option<u32> {
        self.session_numbers.get(name).copied()
    }

    /// Fails if a client that lost its connection at `since` must give up.
    pub(crate) fn check_timeout(&self, since: Instant) -> Result<(), Failure> {
        if since.elapsed() <= self.timeout {
            return Ok(());
        }
        let timeout = humantime::format_duration(self.timeout);
        Err(Failure::Stuck(format!("not every client could reconnect within {timeout} (--restart)")))
    }

    pub(crate) fn add_unconfirmed(&self, events: impl Iterator<Item = (u32, u64)>) {
        self.unconfirmed.lock().extend(events);
    }

    /// Returns whether a publisher may have sent this event more than once.
    pub(crate) fn was_unconfirmed(&self, session: u32, seq: u64) -> bool {
        self.unconfirmed.lock().contains(&(session, seq))
    }

    pub(crate) fn unconfirmed_count(&self) -> usize {
        self.unconfirmed.lock().len()
    }

    pub(crate) fn on_consumer_disconnected(&self) {
        let mut outages = self.outages.lock();
        outages.disconnected += 1;
        outages.began.get_or_insert_with(Instant::now);
    }

    pub(crate) fn on_consumer_resumed(&self) {
        let mut outages = self.outages.lock();
        outages.disconnected -= 1;
        if outages.disconnected == 0 {
            let length = outages.began.take().map(|began| began.elapsed());
            outages.longest = outages.longest.max(length);
        }
    }

    pub(crate) fn disconnected_consumer_count(&self) -> u64 {
        self.outages.lock().disconnected
    }

    /// Returns when the current outage began, if there is one.
    pub(crate) fn outage_start(&self) -> Option<Instant> {
        self.outages.lock().began
    }

    /// Returns the length of the longest outage that has ended.
    pub(crate) fn longest_outage(&self) -> Option<Duration> {
        self.outages.lock().longest
    }
}

/// Returns whether a server or its proxy may answer with this status during a restart.
pub(crate) fn is_temporary_refusal(status: u16) -> bool {
    matches!(status, 429 | 502..=504)
}
