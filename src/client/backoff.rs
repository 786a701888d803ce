//! Exponential backoff with jitter, so that clients do not all reconnect at once.

use std::thread;
use std::time::Duration;

const FIRST: Duration = Duration::from_millis(50);
const LONGEST: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Backoff {
    tries: u32,
}

impl Backoff {
    pub(crate) fn reset(&mut self) {
        self.tries = 0;
    }

    /// Sleeps for the next delay, plus any delay that the relay `asked` for.
    pub(crate) fn sleep(&mut self, asked: Option<Duration>) {
        let whole = LONGEST.min(FIRST * (1 << self.tries.min(16)));
        self.tries += 1;
        // Wait 50 to 100 % of the delay, or 50 % if randomness is unavailable.
        let jitter = getrandom::u32().unwrap_or(0) % 1000;
        let wait = whole / 2 + whole * jitter / 2000;
        thread::sleep(asked.map_or(wait, |asked| asked + wait));
    }
}
