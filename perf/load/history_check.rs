//! Finds out whether a relay has kept its history through a restart. Consumers that were up to date do not show that.
//!
//! A count of the stored events cannot tell a loss from ordinary eviction. The check therefore resumes a cursor from
//! before the restart, for a session without events. Eviction from other sessions causes no gap notice there.

use super::consumers::ConsumerStats;
use super::run_state::RunState;
use super::target_server::Target;

/// What became of the events that the relay held before a restart.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HistoryOutcome {
    Kept,
    /// `missing` counts the run's events that the relay no longer holds, if it lists its sessions.
    Lost {
        missing: Option<u64>,
    },
    /// The check gave no result, for this reason.
    Unknown(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResumeResult {
    NoGap,
    /// The relay was restored from a backup, or no longer knows which sessions it has evicted.
    Evicted,
    UnknownCursor,
}

#[derive(Debug)]
pub(crate) struct HistoryCheck<'a> {
    target: &'a Target,
    shared: &'a RunState,
    unused_session: String,
    cursor: Option<String>,
}

impl<'a> HistoryCheck<'a> {
    /// Fetches a cursor. Call it before the restart.
    pub(crate) fn start(target: &'a Target, shared: &'a RunState) -> Self {
        let unused_session = format!("{}{:08x}", shared.session_prefix, shared.run);
        let replay = target.require_cursors().and_then(|()| target.fetch_replay(&unused_session, "now"));
        let cursor = replay.unwrap_or_default().lines().find_map(|line| line.strip_prefix("id: ")).map(str::to_owned);
        Self { target, shared, unused_session, cursor }
    }

    /// Queries the relay. Call it after a complete run.
    pub(crate) fn finish(self, seen: &ConsumerStats, consumers_use_cursors: bool) -> HistoryOutcome {
        if consumers_use_cursors && seen.gaps == 0 {
            return HistoryOutcome::Kept;
        }

        let resume = self.resume_cursor();
        // If a volume was rolled back in place, only the cursors that cover a lost event get a notice.
        let has_unexplained_gaps = seen.gaps > 0 && seen.tally.covered_by_gaps == 0;
        if resume == Some(ResumeResult::NoGap) && !has_unexplained_gaps {
            return HistoryOutcome::Kept;
        }

        match (resume, self.count_missing_events()) {
            // A gap notice says only that events may be missing.
            (_, Some(0)) => HistoryOutcome::Kept,
            (Some(ResumeResult::UnknownCursor), missing) => HistoryOutcome::Lost { missing },
            (None, _) if seen.gaps == 0 => HistoryOutcome::Unknown("aep-load could not check it with a cursor"),
            _ => HistoryOutcome::Unknown("cursors from before the restart get gap notices"),
        }
    }

    /// Resumes the cursor on the first relay that answers.
    fn resume_cursor(&self) -> Option<ResumeResult> {
        let cursor = self.cursor.as_ref()?;
        let replay = self.target.servers().find_map(|server| server.fetch_replay(&self.unused_session, cursor).ok())?;
        Some(if replay.contains("\"unknown-cursor\"") {
            ResumeResult::UnknownCursor
        } else if replay.contains("event: gap") {
            ResumeResult::Evicted
        } else {
            ResumeResult::NoGap
        })
    }

    fn count_missing_events(&self) -> Option<u64> {
        let held = self.target.servers().find_map(|server| server.buffered_counts_per_session().ok())?;
        let missing = (0..).zip(self.shared.published_counts()).map(|(session, published)| {
            published.saturating_sub(held.get(&self.shared.session_name(session)).copied().unwrap_or(0))
        });
        Some(missing.sum())
    }
}
