//! Log lines: one a line on standard error, with time, level and module.
//!
//! Standard output carries the boot line alone, so that a supervisor can wait for it. Callers keep tokens, payloads,
//! queries and header fields out of what they log; the filter (`AEP_LOG`) only chooses how much is shown.
//!
//! Text that peers chose is cut (`base/excerpt.rs`), and escaped by the format: one line remains one line. How much may
//! be logged is bounded, too (`log/allowance.rs`).
//!
//! Invariant: who logs never waits for who reads ([`Lines`]). What ends the process calls [`flush`] first, so that its
//! last lines come out wherever somebody does read.

mod allowance;
mod format;
mod lines;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::Display;
use std::io::{self, IsTerminal as _};
use std::panic;
use std::sync::OnceLock;

pub use format::LogFormat;
pub use lines::Lines;

use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;

/// What a filter may be, for the line that refuses anything else.
pub const FILTER_ACCEPTED: &str =
    "error, warn, info, debug, trace, off, or filter directives such as info,aep_relay::engine=debug";

/// Whether a filter can be understood.
#[must_use]
pub fn is_filter(text: &str) -> bool {
    parse_filter(text).is_some()
}

/// Parses a filter so that a mistake cannot silence the log: modules that it does not name stay at `info`, unless it
/// has a default level. Operators' actions are logged whatever the default level.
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
    filter.ok().filter(|_| parts.iter().all(is_valid))
}

/// The lines of standard error, from [`start`] on.
static LINES: OnceLock<Lines> = OnceLock::new();
/// What replaces the filter, from then on.
static REFILTER: OnceLock<Box<dyn Fn(EnvFilter) + Send + Sync>> = OnceLock::new();

/// Begins with these lines, whose filter can be replaced. Each format is a type of its own.
macro_rules! begin {
    ($lines:expr) => {{
        let lines = $lines.with_filter_reloading();
        let filters = lines.reload_handle();
        // It fails for a subscriber that is gone; this one stays.
        let _first = REFILTER.set(Box::new(move |filter| drop(filters.reload(filter))));
        lines.try_init()
    }};
}

/// Starts logging in that format through that filter for the rest of the process; a second call changes nothing. Panics
/// are logged too, whatever the filter: the default would wait for a full pipe, and with it whoever waits for the
/// thread that panicked.
///
/// # Errors
/// The process may have no further thread.
pub fn start(filter: &str, format: LogFormat) -> io::Result<()> {
    let Some(filter) = parse_filter(filter) else { return Ok(()) };
    let lines = Lines::to(io::stderr(), "log")?;
    if LINES.set(lines).is_err() {
        return Ok(());
    }
    let _first = format::FORMAT.set(format);
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Stderr)
        // A failed write would be reported on the stream that just failed, and panic there.
        .log_internal_errors(false);
    // Colours are the default, unless `NO_COLOR` is set.
    let lines = if io::stderr().is_terminal() { lines } else { lines.with_ansi(false) };
    let started = match format {
        LogFormat::Text => begin!(lines),
        LogFormat::Json => begin!(lines.event_format(format::Json)),
    };
    // Someone else in this process logs already (a test): theirs stays.
    drop(started);
    panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let thread = std::thread::current();
        say(format_args!("thread '{}' {panic}", thread.name().unwrap_or("unnamed")));
        if backtrace.status() == BacktraceStatus::Captured {
            say(backtrace);
        }
        flush();
    }));
    Ok(())
}

/// From now on lines go through that filter, if it is one.
pub fn refilter(filter: &str) {
    if let (Some(refilter), Some(filter)) = (REFILTER.get(), parse_filter(filter)) {
        refilter(filter);
    }
}

/// A line for whoever has to see it whatever the filter; before [`start`] nobody does.
pub fn say(what: impl Display) {
    if let Some(lines) = LINES.get() {
        lines.push(format::line(Level::ERROR, &what.to_string()).as_bytes());
    }
}

/// Waits, not for long, until everything logged so far is written: see [`Lines::flush`].
pub fn flush() {
    if let Some(lines) = LINES.get() {
        lines.flush();
    }
}

/// How many lines were left out so far, because nobody read those before or because there were too many.
#[must_use]
pub fn left_out() -> u64 {
    LINES.get().map_or(0, Lines::left_out) + allowance::left_out()
}

/// Where `tracing` writes to.
struct Stderr;

/// Takes a line of that level that `tracing` formats, whole in one call.
/// The flag marks a line of the audit target.
struct Line(Level, bool);

impl<'a> MakeWriter<'a> for Stderr {
    type Writer = Line;

    fn make_writer(&'a self) -> Line {
        Line(Level::INFO, false)
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Line {
        Line(*meta.level(), meta.target() == super::auth::AUDIT_TARGET)
    }
}

impl io::Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(lines) = LINES.get()
            && let Some(gap) = allowance::of(self.0, self.1).admit(line.len(), allowance::now())
        {
            if gap > 0 {
                let notice =
                    format!("{gap} lines of level {} were left out of the log: the rate limit was exceeded", self.0);
                lines.push(format::line(Level::WARN, &notice).as_bytes());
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
    use super::*;

    #[test]
    fn levels_and_directives_are_filters_and_nonsense_is_not() {
        for text in ["info", "off", "warn,aep_relay::engine=debug", "aep_relay=trace"] {
            assert!(is_filter(text), "{text}");
        }
        for text in ["aep_relay=loud", "=", "a=b=c", "info,[x", "inof", "verbose", "info,verbose"] {
            assert!(!is_filter(text), "{text}");
        }
    }
}
