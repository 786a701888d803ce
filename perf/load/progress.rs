//! The line on the terminal while a run goes on: a bar, per cent, time left, and what is being done.
//!
//! A run is a row of stretches. How long the present one still takes follows from the share of it that is done; of those
//! to come it is known how long they were asked to take. Where standard error is no terminal there is no line.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

/// How often the line is written anew.
const REDRAWN: Duration = Duration::from_millis(100);
/// Steps of the bar.
const WHOLE: u64 = 1000;

/// The line. Clones are the same one.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    bar: ProgressBar,
    began: Instant,
    course: Arc<Mutex<Course>>,
}

/// Where the run is.
#[derive(Debug)]
struct Course {
    /// Since when the present stretch goes on.
    since: Instant,
    /// How long those behind it are to take.
    ahead: Duration,
    told: Instant,
}

impl Default for Progress {
    fn default() -> Self {
        let (bar, now) = (ProgressBar::hidden(), Instant::now());
        Self { bar, began: now, course: Arc::new(Mutex::new(Course { since: now, ahead: Duration::ZERO, told: now })) }
    }
}

impl Progress {
    /// A run whose stretches are to take so long together.
    pub(crate) fn start(&mut self, planned: Duration) {
        if std::io::stderr().is_terminal() {
            self.bar = ProgressBar::new(WHOLE);
        }
        if let Ok(style) = ProgressStyle::with_template("{bar:24.green/black.bright} {percent:>3} %, {wide_msg}") {
            self.bar.set_style(style.progress_chars("━╸━"));
        }
        self.course.lock().ahead = planned;
    }

    /// The next stretch begins, which of the time planned takes so much.
    pub(crate) fn next(&self, planned: Duration) {
        let mut course = self.course.lock();
        course.since = Instant::now();
        course.ahead = course.ahead.saturating_sub(planned);
    }

    /// Tells how much of the stretch is done, and what it is.
    pub(crate) fn tell(&self, share: f64, doing: impl FnOnce() -> String) {
        let mut course = self.course.lock();
        if self.bar.is_hidden() || course.told.elapsed() < REDRAWN {
            return;
        }
        course.told = Instant::now();
        let left = left(course.since.elapsed(), share) + course.ahead;
        let passed = self.began.elapsed().as_secs_f64();
        self.bar.set_message(format!("{} left: {}", rounded(left), doing()));
        self.bar.set_position((passed / (passed + left.as_secs_f64()) * WHOLE as f64) as u64);
    }

    /// Takes the line away.
    pub(crate) fn end(&self) {
        self.bar.finish_and_clear();
    }
}

/// How long what took so long for this share of it still takes; nothing is known of what has not begun.
fn left(passed: Duration, share: f64) -> Duration {
    let left = passed.as_secs_f64() * (1.0 - share) / share;
    Duration::try_from_secs_f64(left).unwrap_or_default()
}

/// "25 s", "4 min".
fn rounded(time: Duration) -> String {
    let seconds = time.as_secs_f64().ceil();
    if seconds < 100.0 { format!("{seconds} s") } else { format!("{} min", (seconds / 60.0).round()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_follows_from_the_share_that_is_done() {
        let seconds = Duration::from_secs;
        assert_eq!(left(seconds(3), 0.25), seconds(9));
        assert_eq!([left(seconds(3), 0.0), left(seconds(3), 1.0), left(seconds(0), 0.0)], [Duration::ZERO; 3]);
        assert_eq!([rounded(Duration::from_millis(24_100)), rounded(seconds(230))], ["25 s", "4 min"]);
    }

    #[test]
    fn stretches_to_come_are_counted_until_they_begin() {
        let mut progress = Progress::default();
        progress.start(Duration::from_secs(10));
        progress.next(Duration::from_secs(4));
        assert_eq!(progress.course.lock().ahead, Duration::from_secs(6));
        // One that ends by something else than the clock.
        progress.next(Duration::ZERO);
        progress.next(Duration::from_secs(60));
        assert_eq!(progress.course.lock().ahead, Duration::ZERO);
    }
}
