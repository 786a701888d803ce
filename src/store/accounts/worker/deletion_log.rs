//! Logs the deletions of devices, with a rate limit.

use std::time::Instant;

use tracing::{info, warn};

use crate::base::time::{Now, whole_ms};
use crate::base::token_bucket::{TokenBucket, TokenRate};
use crate::store::accounts::rows::{DeletedDevice, DeletionOutcome};

/// Deletions above this rate are only counted, as `skipped` in the next line.
const RATE: TokenRate = TokenRate { per_second: 1, burst: 20 };
/// Maximum token ids per line. Further tokens are only counted.
const TOKENS_MAX: usize = 10;

pub(super) struct DeletionLog {
    started: Instant,
    requests: LineLimit,
    /// A separate limit, so that clients cannot hide an operator's deletion.
    commands: LineLimit,
}

impl DeletionLog {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), requests: LineLimit::default(), commands: LineLimit::default() }
    }

    fn now(&self) -> Now {
        Now(whole_ms(self.started.elapsed()))
    }

    pub(super) fn record_command(&mut self, DeletedDevice { user, device }: DeletedDevice) {
        if let Some(skipped) = self.commands.take_line(self.now()) {
            info!(account = %user, %device, skipped, "an operator deleted a device");
        }
    }

    pub(super) fn record_request(&mut self, outcome: &DeletionOutcome) {
        let Some(skipped) = self.requests.take_line(self.now()) else { return };

        let DeletedDevice { user, device } = outcome.deleted;
        info!(account = %user, %device, revoked_tokens = outcome.revoked.len(), skipped, "a client deleted a device");

        if !outcome.shared.is_empty() {
            let tokens: Vec<_> = outcome.shared.iter().take(TOKENS_MAX).map(ToString::to_string).collect();
            warn!(
                %device,
                count = outcome.shared.len(),
                "a deleted device's tokens stay valid, because another device or the deleting client uses them; if \
                 the device is lost, revoke {}",
                tokens.join(", ")
            );
        }
    }
}

#[derive(Default)]
struct LineLimit {
    lines: TokenBucket,
    skipped: u64,
}

impl LineLimit {
    /// Returns the number of deletions that were skipped since the last line, or `None` if this one is skipped too.
    fn take_line(&mut self, now: Now) -> Option<u64> {
        if self.lines.try_take(RATE, now) {
            return Some(std::mem::take(&mut self.skipped));
        }
        self.skipped += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletions_above_the_rate_are_counted_in_the_next_line() {
        let mut log = LineLimit::default();
        assert_eq!((0..100).filter_map(|_| log.take_line(Now(0))).count(), 20);
        assert_eq!([1000, 1000, 2000].map(|at| log.take_line(Now(at))), [Some(80), None, Some(1)]);
    }
}
