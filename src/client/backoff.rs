//! Exponential backoff with jitter, so that clients do not all reconnect at once, and how long they retry.

use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use super::error::LinkError;
use crate::ops::test_timeouts::test_override_or_default;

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

/// Returns how long a command that can give up repeats a failing request, from its first failure.
pub(crate) fn retry_time() -> Duration {
    test_override_or_default("CLIENT_RETRY", Duration::from_secs(60))
}

/// Ends the reconnects of a command whose every attempt has reached the wrong cell for [`retry_time`].
#[derive(Debug, Default)]
pub(crate) struct WrongCellTimeout {
    refused_since: Option<Instant>,
}

impl WrongCellTimeout {
    /// Returns the result of an attempt. A lasting `wrong-cell` is no longer a [`LinkError`], which callers retry.
    pub(crate) fn check<T>(&mut self, attempt: Result<T, Box<dyn Error>>) -> Result<T, Box<dyn Error>> {
        let link_error = attempt.as_ref().err().and_then(|error| error.downcast_ref());
        if !matches!(link_error, Some(LinkError::Refused(refusal)) if refusal.is_wrong_cell()) {
            self.refused_since = None;
        } else if self.refused_since.get_or_insert_with(Instant::now).elapsed() > retry_time() {
            return attempt.map_err(|error| error.to_string().into());
        }
        attempt
    }
}
