//! Logging to standard error.
//!
//! Standard output is reserved for the startup message, so that a supervisor can wait for it. Callers must not log
//! tokens, payloads, queries or headers. Text from peers is truncated (`base/excerpt.rs`) and escaped to stay on one
//! line. Each level is rate-limited (`log/rate_limit.rs`).
//!
//! Logging never blocks on the reader ([`LogQueue`]), so call [`flush`] before exiting.

mod format;
mod queue;
mod rate_limit;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::Display;
use std::io::{self, IsTerminal as _};
use std::panic;
use std::sync::OnceLock;
use std::time::Duration;

pub(crate) use format::LogFormat;
pub(crate) use queue::LogQueue;

use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Describes a valid filter, for error messages.
pub(crate) const FILTER_ACCEPTED: &str =
    "error, warn, info, debug, trace, off, or filter directives such as info,aep_relay::engine=debug";

/// How long an operator's temporary filter lasts by default.
pub(crate) const TEMPORARY_FILTER_TIME: Duration = Duration::from_secs(600);

/// Returns whether `text` is a valid log filter.
#[must_use]
pub(crate) fn is_filter(text: &str) -> bool {
    parse_filter(text).is_some()
}

/// Parses a filter so that a mistake cannot silence the log: modules that it does not name stay at `info`, unless it
/// has a default level. Whatever the default level, operators' actions are logged and `async_nats` is off.
fn parse_filter(text: &str) -> Option<EnvFilter> {
    // Module paths spell the program's name with an underscore.
    let text = text.replace("aep-relay", "aep_relay");
    let parts: Vec<&str> = text.split(',').map(str::trim).collect();
    // Any other bare word is probably a misspelt level, but would be read as a module name.
    let is_valid = |part: &&str| {
        let is_level = !part.is_empty() && part.parse::<LevelFilter>().is_ok();
        is_level || part.contains(['=', '[']) || part.starts_with("aep_relay")
    };
    let filter = EnvFilter::try_new(format!("info,aep_relay::admin=info,async_nats=off,{}", parts.join(",")));
    if parts.iter().all(is_valid) { filter.ok() } else { None }
}

/// The queue for standard error, set by [`start`].
static LINES: OnceLock<LogQueue> = OnceLock::new();
/// Replaces the subscriber's filter.
static REFILTER: OnceLock<Box<dyn Fn(EnvFilter) + Send + Sync>> = OnceLock::new();

/// Installs a subscriber with a reloadable filter. This is a macro because each format has its own type.
macro_rules! begin {
    ($lines:expr) => {{
        let lines = $lines.with_filter_reloading();
        let filters = lines.reload_handle();
        // `reload` fails only after the subscriber is dropped, which never happens.
        let _first = REFILTER.set(Box::new(move |filter| drop(filters.reload(filter))));
        lines.try_init()
    }};
}

/// Starts logging. Does nothing if logging has started or the filter is invalid.
///
/// Also logs panics, whatever the filter. The default panic hook would block on a full pipe, and so would any thread
/// that joins the panicking one.
///
/// # Errors
/// The writer thread cannot be started.
pub(crate) fn start(filter: &str, format: LogFormat) -> io::Result<()> {
    let Some(filter) = parse_filter(filter) else { return Ok(()) };
    let lines = LogQueue::spawn(io::stderr(), "log")?;
    if LINES.set(lines).is_err() {
        return Ok(());
    }
    let _first = format::FORMAT.set(format);
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(QueuedStderr)
        // A failed write would be reported on the stream that just failed, and panic there.
        .log_internal_errors(false);
    // Colours are the default, unless `NO_COLOR` is set.
    let lines = if io::stderr().is_terminal() { lines } else { lines.with_ansi(false) };
    let started = match format {
        LogFormat::Text => begin!(lines),
        LogFormat::Json => begin!(lines.event_format(format::JsonFormatter)),
    };
    // Keep a subscriber that is already installed, as in tests.
    drop(started);
    panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let thread = std::thread::current();
        write_unfiltered(format_args!("thread '{}' {panic}", thread.name().unwrap_or("unnamed")));
        if backtrace.status() == BacktraceStatus::Captured {
            write_unfiltered(backtrace);
        }
        flush();
    }));
    Ok(())
}

/// Replaces the log filter. Ignores an invalid one.
pub(crate) fn set_filter(filter: &str) {
    if let (Some(refilter), Some(filter)) = (REFILTER.get(), parse_filter(filter)) {
        refilter(filter);
    }
}

/// Logs a message, bypassing the filter and the rate limit. Does nothing before [`start`].
pub(crate) fn write_unfiltered(what: impl Display) {
    if let Some(lines) = LINES.get() {
        lines.push(format::format_line(Level::ERROR, &what.to_string()).as_bytes());
    }
}

/// Waits briefly for queued lines to be written; see [`LogQueue::flush`].
pub(crate) fn flush() {
    if let Some(lines) = LINES.get() {
        lines.flush();
    }
}

/// Returns the number of lines dropped by the queue or the rate limit.
#[must_use]
pub(crate) fn dropped_lines() -> u64 {
    LINES.get().map_or(0, LogQueue::dropped_lines) + rate_limit::dropped_lines()
}

struct QueuedStderr;

/// Receives one whole line per `write`. Holds the line's level, and whether it has the audit target.
struct LogLineWriter(Level, bool);

impl<'a> MakeWriter<'a> for QueuedStderr {
    type Writer = LogLineWriter;

    fn make_writer(&'a self) -> LogLineWriter {
        LogLineWriter(Level::INFO, false)
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> LogLineWriter {
        LogLineWriter(*meta.level(), meta.target() == super::auth::AUDIT_TARGET)
    }
}

impl io::Write for LogLineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(lines) = LINES.get()
            && let Some(gap) =
                rate_limit::limiter_for_level_or_audit(self.0, self.1).try_admit_line(line.len(), rate_limit::now())
        {
            if gap > 0 {
                let notice =
                    format!("{gap} lines of level {} were left out of the log: the rate limit was exceeded", self.0);
                lines.push(format::format_line(Level::WARN, &notice).as_bytes());
            }
            lines.push(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::Stdio;

    use super::*;
    use crate::subprocess;

    #[test]
    fn log_filter_accepts_levels_and_directives_and_rejects_invalid_text() {
        for text in ["info", "off", "warn,aep_relay::engine=debug", "aep_relay=trace"] {
            assert!(is_filter(text), "{text}");
        }
        for text in ["aep_relay=loud", "=", "a=b=c", "info,[x", "inof", "verbose", "info,verbose"] {
            assert!(!is_filter(text), "{text}");
        }
    }

    #[test]
    fn panic_does_not_block_on_a_pipe_and_is_logged_at_any_level() {
        if subprocess::is_child_process() {
            start("off", LogFormat::Text).unwrap();
            panic!("on purpose");
        }
        let panics =
            |stderr: Stdio| subprocess::current_test_command(&["timeout", "60"]).stderr(stderr).output().unwrap();

        let (_unread, mut full_pipe) = io::pipe().unwrap();
        let stderr = Stdio::from(full_pipe.try_clone().unwrap());
        std::thread::spawn(move || while full_pipe.write_all(&[b'x'; 4096]).is_ok() {});
        assert_eq!(panics(stderr).status.code(), Some(101));

        let logged = String::from_utf8(panics(Stdio::piped()).stderr).unwrap();
        assert!(logged.contains("panicked at") && logged.contains("on purpose"), "{logged}");
    }
}
