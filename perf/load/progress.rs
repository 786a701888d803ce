//! The progress bar, shown only if stderr is a terminal.
//!
//! A run consists of phases. The remaining time is extrapolated for the current phase, and taken from the planned
//! durations for later ones.

use std::io::{IsTerminal as _, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// The bar's number of steps.
const WHOLE: u64 = 1000;

/// A shared handle to the progress bar.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    bar: ProgressBar,
    began: Instant,
    state: Arc<Mutex<ProgressState>>,
}

#[derive(Debug)]
struct ProgressState {
    /// When the current phase started.
    since: Instant,
    /// The planned duration of the later phases.
    ahead: Duration,
    last_redraw: Instant,
}

impl Default for Progress {
    fn default() -> Self {
        let bar = ProgressBar::hidden();
        let now = Instant::now();
        Self {
            bar,
            began: now,
            state: Arc::new(Mutex::new(ProgressState { since: now, ahead: Duration::ZERO, last_redraw: now })),
        }
    }
}

impl Progress {
    /// Shows the bar for a run whose phases are `planned` to take this long in total.
    pub(crate) fn start(&mut self, planned: Duration) {
        if std::io::stderr().is_terminal() {
            self.bar = ProgressBar::new(WHOLE);
        }
        if let Ok(style) = ProgressStyle::with_template("{bar:24.green/black.bright} {percent:>3} %, {wide_msg}") {
            self.bar.set_style(style.progress_chars("━╸━"));
        }
        self.state.lock().ahead = planned;
    }

    /// Starts the next phase, which accounts for `planned` of the total.
    pub(crate) fn start_next_phase(&self, planned: Duration) {
        let mut state = self.state.lock();
        state.since = Instant::now();
        state.ahead = state.ahead.saturating_sub(planned);
    }

    /// Updates the bar with the completed fraction of the phase and a status text.
    pub(crate) fn update(&self, share: f64, doing: impl FnOnce() -> String) {
        let mut state = self.state.lock();
        if self.bar.is_hidden() || state.last_redraw.elapsed() < REDRAW_INTERVAL {
            return;
        }
        state.last_redraw = Instant::now();
        let left = estimate_time_left(state.since.elapsed(), share) + state.ahead;
        let passed = self.began.elapsed().as_secs_f64();
        self.bar.set_message(format!("{} left: {}", format_rounded_duration(left), doing()));
        self.bar.set_position((passed / (passed + left.as_secs_f64()) * WHOLE as f64) as u64);
    }

    /// Prints a line to stderr, above the bar if it is shown.
    pub(crate) fn print(&self, line: &str) {
        let _unread = self.bar.suspend(|| writeln!(std::io::stderr(), "{line}"));
    }

    /// Removes the bar.
    pub(crate) fn remove_bar(&self) {
        self.bar.finish_and_clear();
    }
}

/// Extrapolates the remaining time from the time `passed` for the fraction `share`. Returns zero if `share` is 0.
fn estimate_time_left(passed: Duration, share: f64) -> Duration {
    let left = passed.as_secs_f64() * (1.0 - share) / share;
    Duration::try_from_secs_f64(left).unwrap_or_default()
}

/// Formats a duration as "25 s" or "4 min".
fn format_rounded_duration(time: Duration) -> String {
    let seconds = time.as_secs_f64().ceil();
    if seconds < 100.0 { format!("{seconds} s") } else { format!("{} min", (seconds / 60.0).round()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_is_extrapolated_from_the_completed_fraction() {
        let seconds = Duration::from_secs;
        assert_eq!(estimate_time_left(seconds(3), 0.25), seconds(9));
        assert_eq!(
            [
                estimate_time_left(seconds(3), 0.0),
                estimate_time_left(seconds(3), 1.0),
                estimate_time_left(seconds(0), 0.0)
            ],
            [Duration::ZERO; 3]
        );
        assert_eq!(
            [format_rounded_duration(Duration::from_millis(24_100)), format_rounded_duration(seconds(230))],
            ["25 s", "4 min"]
        );
    }

    #[test]
    fn planned_time_shrinks_as_phases_start() {
        let mut progress = Progress::default();
        progress.start(Duration::from_secs(10));
        progress.start_next_phase(Duration::from_secs(4));
        assert_eq!(progress.state.lock().ahead, Duration::from_secs(6));
        // A phase without a time limit.
        progress.start_next_phase(Duration::ZERO);
        progress.start_next_phase(Duration::from_secs(60));
        assert_eq!(progress.state.lock().ahead, Duration::ZERO);
    }
}
