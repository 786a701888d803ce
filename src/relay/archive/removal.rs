//! Runs erasures and retention in steps between the commits of new events, and reports what they remove.
//!
//! An erasure is answered twice. The owner gets its answer at once and in order, and drops the session from memory. It
//! then asks for the client to be answered, which happens when the files no longer hold the session.

use tracing::{error, info, warn};

use super::expiry_clock::{ClockReading, ExpiryClock};
use super::{ArchivePost, ArchiveWorker, WaitingErasure, should_log_error};
use crate::engine::service::CoreId;
use crate::ops::metrics::RemovalReason;
use crate::relay::mail::archive::ArchiveResponse;
use crate::relay::mail::history::EraseRequest;
use crate::relay::mail::notice::RelayNotice;
use crate::store::history::{HistoryError, HistoryResult, RemovalCause, RemovedAmount};

/// Each step is synced unless publishers have lately written this many bytes, so that no sync has much to write. Above
/// it, their own commits fill the write-ahead log, and more syncs would only slow them down.
const BUSY_BYTES: u64 = 4 << 20;
/// Milliseconds after each tick in which erasures do not pause the steps, so that no client can starve those.
const UNPAUSED_MS: u64 = 100;
const STOP_ERASING_MS: u64 = 1000;

/// Each cause with its metric label and its text in the log.
const CAUSES: [(RemovalCause, RemovalReason, &str); 3] = [
    (RemovalCause::Age, RemovalReason::Age, "they were older than AEP_HISTORY_AGE"),
    (RemovalCause::Size, RemovalReason::Size, "it had reached AEP_HISTORY_BYTES"),
    (RemovalCause::Erasure, RemovalReason::Erasure, "their session was erased"),
];

/// The next step of the work in the background.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalStep {
    Idle,
    Remove,
    Sync,
}

/// What has been removed for one cause since it was last logged.
#[derive(Debug, Default)]
pub(super) struct UnloggedRemoval {
    amount: RemovedAmount,
    logged_ms: Option<u64>,
}

impl ArchiveWorker {
    pub(super) fn begin_erasure(
        &mut self,
        owner: CoreId,
        mut erasure: Box<EraseRequest>,
        now_ms: u64,
        post: &mut ArchivePost<'_>,
    ) {
        let owner_at = |arrival| self.timeline.session_owner_at_arrival(&erasure.session, arrival);
        match self.database.begin_session_erasure(&erasure.session, owner_at) {
            Ok(was_found) => erasure.was_found = was_found,
            Err(error) => mark_erasure_failed(&mut erasure, &error),
        }
        self.is_untidy = true;

        // While no client waits for the files, the steps pause until the next tick. Otherwise each request of
        // `erase --prefix` would wait for a sync. A request's last erasure decides this for the whole request.
        let may_pause = now_ms.abs_diff(self.ticked_ms) >= UNPAUSED_MS && self.erasures.is_empty();
        match erasure.next {
            Some(_) => {}
            None if may_pause && erasure.has_found_events() && !erasure.awaits_files => {
                self.removal = RemovalStep::Idle
            }
            None => self.resume_removal(),
        }
        post(owner, RelayNotice::Archive(ArchiveResponse::Erased(erasure)).into());
    }

    /// Expires the events that are too old. Warns if others only seem so because the clock has jumped.
    pub(super) fn expire_by_age(&mut self, now: ClockReading) -> HistoryResult<()> {
        let clock = self.expiry_clock.get_or_insert_with(|| {
            let wall_ms = self.database.time_confirmed_by_events(now.wall_ms, self.clock_confirmation_ms);
            ExpiryClock::new(ClockReading { wall_ms, ..now }, self.clock_confirmation_ms)
        });
        let confirmed_ms = clock.confirmed_ms(now);
        self.database.expire_by_confirmed_age(now.wall_ms, confirmed_ms)?;

        let is_delayed = self.database.has_events_over_age_limit(now.wall_ms);
        let was_delayed = std::mem::replace(&mut self.is_expiry_delayed, is_delayed);
        if is_delayed && !was_delayed {
            warn!(
                seconds = (now.wall_ms - confirmed_ms) / 1000,
                "the system clock has jumped ahead, or the relay was stopped or suspended; events that are now older \
                 than AEP_HISTORY_AGE will be deleted once the relay has run for an hour, so correct the clock if it \
                 is wrong"
            );
        }
        Ok(())
    }

    /// Overwrites erased events before a stop. It begins no step after [`STOP_ERASING_MS`], and none at all if a
    /// client still waits, because the drain has then run out of time.
    pub(super) fn finish_erasing(&mut self, monotonic_ms: impl Fn() -> u64, post: &mut ArchivePost<'_>) {
        let until = monotonic_ms() + if self.erasures.is_empty() { STOP_ERASING_MS } else { 0 };
        self.resume_removal();
        while self.database.is_erasing() && self.removal != RemovalStep::Idle && monotonic_ms() < until {
            self.run_removal_step(self.ticked_ms, post);
        }
        // After a rollback, `is_erasing` is true until a transaction reloads the state.
        if self.database.in_read_transaction(|database| Ok(database.is_erasing())) == Ok(true) {
            warn!("history.db still holds events of an erased session; the next start overwrites them");
        }
    }

    pub(super) fn resume_removal(&mut self) {
        if self.removal == RemovalStep::Idle {
            self.removal = RemovalStep::Remove;
        }
    }

    /// Takes one step, if there is work.
    pub(super) fn run_removal_step(&mut self, now_ms: u64, post: &mut ArchivePost<'_>) {
        let next = match self.removal {
            RemovalStep::Idle => return,
            RemovalStep::Sync => self.database.sync().map(|()| RemovalStep::Remove),
            RemovalStep::Remove => self.database.run_removal_step().map(|has_worked| match has_worked {
                true if self.recent_bytes < BUSY_BYTES => RemovalStep::Sync,
                true => RemovalStep::Remove,
                false => RemovalStep::Idle,
            }),
        };

        // After a failure, the next tick tries again.
        self.removal = *next.as_ref().unwrap_or(&RemovalStep::Idle);
        self.count_and_log_removals(Some(now_ms));
        if let Err(error) = next {
            self.reply_to_erasures(self.erasures.len(), &Err(error.clone()), post);
            return self.report_write_result(Err(error), now_ms);
        }

        let scrubbed = self
            .erasures
            .iter()
            .take_while(|waiting| self.database.is_scrub_round_finished(waiting.scrub_round))
            .count();
        if scrubbed > 0 || !self.database.is_erasing() {
            let result = self.database.finish_erasures();
            self.reply_to_erasures(scrubbed, &result, post);
        }
    }

    /// Answers the `count` erasures that have waited longest.
    fn reply_to_erasures(&mut self, count: usize, result: &HistoryResult<()>, post: &mut ArchivePost<'_>) {
        for WaitingErasure { client, mut erasure, .. } in self.erasures.drain(..count) {
            if let Err(error) = result {
                mark_erasure_failed(&mut erasure, error);
                if erasure.has_found_events() {
                    self.database.remember_erasure_for_retry(&erasure.session);
                }
            }
            post(client, RelayNotice::Erased(erasure).into());
        }
    }

    /// Counts what has been removed, and logs the removals that have ended. Without a time, logs all that is left.
    pub(super) fn count_and_log_removals(&mut self, now_ms: Option<u64>) {
        for ((cause, label, reason), unlogged) in CAUSES.into_iter().zip(&mut self.unlogged) {
            let amount = self.database.take_removed_amount(cause);
            self.metrics.history_events_removed.add(label, amount.events);
            self.metrics.history_removed_bytes.add(label, amount.bytes);
            unlogged.amount = unlogged.amount + amount;
            let is_time = |now_ms| match cause {
                RemovalCause::Erasure => !self.database.is_erasing(),
                _ => !self.database.has_expired_rows() && should_log_error(&mut unlogged.logged_ms, now_ms),
            };
            if unlogged.amount.events > 0 && now_ms.is_none_or(is_time) {
                let RemovedAmount { events, bytes } = std::mem::take(&mut unlogged.amount);
                let heaviest = if cause == RemovalCause::Size {
                    self.database.heaviest_principal_at_last_eviction()
                } else {
                    None
                };
                let heaviest = heaviest.and_then(|key| self.shared.principals().find(key));
                let principal = heaviest.as_ref().map(|heaviest| heaviest.name());
                info!(events, bytes, principal, "removed events from the history because {reason}");
            }
        }
    }
}

fn mark_erasure_failed(erasure: &mut EraseRequest, error: &HistoryError) {
    erasure.has_failed = true;
    error!(%error, "cannot erase a session from history.db completely; repeat the request");
}
