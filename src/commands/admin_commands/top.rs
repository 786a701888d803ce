//! `aep-relay top`: shows a relay's statistics every second, as a screen on a terminal and as JSON lines otherwise.
//!
//! The screen has the stores that refused writes in the last minute, traffic, load per core, the history's size, the
//! free disk, and limits that are over half used. It then lists lagging and past slow consumers, the busiest sessions,
//! and the principals and connections with the most input. A small terminal gets shorter lists.

use std::error::Error;
use std::io::{self, Write};

use rustix::termios::tcgetwinsize;

use super::entry_lists::{
    BUSIEST_SESSIONS, EntryList, TOP_CONNECTIONS, TOP_PRINCIPALS, TOP_QUEUES, TOP_SLOW, format_cell,
    format_number_with_unit,
};
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::event_output::OutputFormat;
use crate::client::interrupt;
use crate::client::relay_link::RelayLink;
use crate::client::terminal_escaping::escape_unprintable;
use crate::commands::table::TextTable;
use crate::wire::json::{Value, value_at};

/// The label and JSON member of each per-second rate.
const RATES: [(&str, &str); 6] = [
    ("events", "events_in"),
    ("deliveries", "deliveries"),
    ("in", "bytes_in"),
    ("out", "bytes_out"),
    ("dropped", "dropped"),
    ("slow disconnects", "cut"),
];

/// Cores shown per line.
const CORES_IN_LINE: usize = 4;
const PRINCIPALS_MAX: usize = 3;
const BAR_WIDTH: usize = 10;
/// The lines that a list keeps on a small screen: its title, its headings and its first row.
const LIST_LINES_MIN: usize = 3;

/// Shows live statistics until the relay stops or the output is closed.
pub(super) fn run(link: &RelayLink, format: OutputFormat, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    interrupt::exit_when_output_closes()?;
    let mut seconds = link.open_stream("/live", DEFAULT_TIMEOUT)?;

    while seconds.fill_buffer().map_err(|error| format!("the connection failed: {error}"))? {
        let mut newest = None;
        while let Some(message) = seconds.next_message() {
            if message.starts_with(b": token-revoked") {
                return Err("the relay's token has changed; run the command again with the new one".into());
            }
            // Skip other messages, such as the initial history.
            let Some(second) = message.strip_prefix(b"event: second\ndata: ") else { continue };
            let second = String::from_utf8_lossy(second.trim_ascii_end()).into_owned();
            if format == OutputFormat::Json {
                writeln!(out, "{second}")?;
                out.flush()?;
            } else {
                newest = Some(second);
            }
        }

        let Some(second) = newest.as_ref().and_then(|second| value_at(second, 0)) else { continue };
        let summary = render_screen(second);
        let lists = render_lists(link);
        let lines = fit_to_height(&summary, &lists, terminal_height());

        // Unlike a line feed, "next line" never scrolls the first lines off a screen of unknown height.
        let lines = lines.into_iter().map(escape_unprintable).collect::<Vec<_>>().join("\u{1b}[K\u{1b}[E");

        // Draw from the top without line wrapping, and clear the rest of the screen.
        let _deferred = interrupt::defer_exit();
        write!(out, "\u{1b}[H\u{1b}[?7l{lines}\u{1b}[J\u{1b}[?7h")?;
        out.flush()?;
    }

    Err("the relay has stopped".into())
}

/// Returns the terminal's number of lines, or no limit if that is unknown.
fn terminal_height() -> usize {
    match tcgetwinsize(io::stdout()) {
        Ok(size) if size.ws_row > 0 => size.ws_row.into(),
        _ => usize::MAX,
    }
}

/// Returns at most `height` lines, with an empty one before each list.
///
/// The later lists lose their rows first. The summary is truncated only if it would hide the first list.
fn fit_to_height<'a>(summary: &'a str, lists: &'a [String], height: usize) -> Vec<&'a str> {
    let mut lines: Vec<&str> = summary.lines().collect();
    let mut lists: Vec<Vec<&str>> = lists.iter().map(|list| list.lines().collect()).collect();

    while lines.len() + lists.iter().map(|list| 1 + list.len()).sum::<usize>() > height
        && let Some(list) = lists.iter_mut().rfind(|list| list.len() > LIST_LINES_MIN)
    {
        list.pop();
    }

    let first_list_lines = lists.first().map_or(0, |list| 1 + list.len());
    lines.truncate(height.saturating_sub(first_list_lines).max(1));

    for list in lists {
        lines.push("");
        lines.extend(list);
    }
    lines.truncate(height);
    lines
}

/// Returns the lists, the most urgent first.
fn render_lists(link: &RelayLink) -> Vec<String> {
    let slow = render_list(link, &TOP_SLOW, "/slow?limit=3", "slow consumers, latest first");
    let senders = render_list(link, &TOP_CONNECTIONS, "/connections?sort=in&limit=3", "most input since connecting");
    let queues = render_list(link, &TOP_QUEUES, "/connections?sort=queue&limit=10", "largest queues")
        .unwrap_or_else(|| "no connection has queued data".to_owned());

    let target = "/sessions?sort=events_per_second&limit=3";
    let sessions = render_list(link, &BUSIEST_SESSIONS, target, "busiest sessions");

    [Some(queues), slow, sessions, render_principals(link), senders].into_iter().flatten().collect()
}

/// Returns the table of the principals that publish the most now, and then of those that have sent the most in total.
/// Returns `None` if none has sent anything.
fn render_principals(link: &RelayLink) -> Option<String> {
    let mut rows: Vec<[String; 5]> = Vec::new();

    for key in ["events_per_second", "bytes"] {
        let response = link.get(&format!("/principals?sort={key}&limit={PRINCIPALS_MAX}")).ok()?;

        for entry in TOP_PRINCIPALS.entries_in_response(value_at(&response, 0)?) {
            let row = TOP_PRINCIPALS.table_cells_for_entry(entry);
            let has_sent = entry.member(key).is_some_and(|amount| amount.text != "0");
            if has_sent && rows.iter().all(|listed| listed[0] != row[0]) {
                rows.push(row);
            }
        }
    }

    rows.truncate(PRINCIPALS_MAX);
    (!rows.is_empty()).then(|| TOP_PRINCIPALS.new_text_table().format_page(rows.into_iter()))
}

/// Returns `title` with the table of a list, or with the error. Returns `None` if the list is empty.
fn render_list<const N: usize>(link: &RelayLink, list: &EntryList<N>, target: &str, title: &str) -> Option<String> {
    let response = match link.get(target) {
        Ok(response) => response,
        Err(error) => return Some(format!("{title}: {error}\n")),
    };

    let mut entries = list.entries_in_response(value_at(&response, 0)?).peekable();
    entries.peek()?;
    let table = list.new_text_table().format_page(entries.map(|entry| list.table_cells_for_entry(entry)));
    Some(format!("{title}\n{table}"))
}

fn failing_store_line(store: Value<'_>) -> String {
    let line = format!("the {} store refuses writes: {}", format_cell(store, "store"), format_cell(store, "error"));
    format!("FAILING: {}\n", escape_unprintable(&line))
}

fn recent_failure_line(failure: Value<'_>) -> String {
    let age = failure.member("age_s").map_or("", |age| age.text);
    let [store, error] = ["store", "error"].map(|name| format_cell(failure, name));

    let line = format!("{age} s ago: the {store} store refused writes: {error}");
    format!("FAILED {}\n", escape_unprintable(&line))
}

fn render_screen(second: Value<'_>) -> String {
    let elements = |name| second.member(name).into_iter().flat_map(|list| list.elements());
    let kinds = second.member("connections").into_iter().flat_map(|kinds| kinds.members());
    let kinds: String = kinds.map(|kind| format!("   {} {}", kind.value.text, kind.name)).collect();
    let ready = if format_cell(second, "ready") == "true" { "ready" } else { "not ready" };
    let rates = RATES.map(|(word, member)| format!("{word} {}/s", format_cell(second, member))).join("   ");
    let stuck: Vec<&str> = elements("hanging").map(|core| core.text).collect();
    let cores = elements("cores").enumerate().map(|(index, core)| {
        let busy = core.member("busy_percent").and_then(|busy| busy.text.parse().ok()).unwrap_or(0).min(100);
        let full = (busy * BAR_WIDTH).div_ceil(100);
        let load = if stuck.contains(&&*index.to_string()) { "stuck".to_owned() } else { format!("{busy:>3} %") };
        let end = if (index + 1) % CORES_IN_LINE == 0 { "\n" } else { "   " };
        format!("core {index:<2} {}{} {load}{end}", "█".repeat(full), "░".repeat(BAR_WIDTH - full))
    });
    let cores: String = cores.collect();
    let mut limits = elements("budget").filter_map(notable_limit_row).peekable();
    let limits = match limits.peek() {
        Some(_) => TextTable::new(["LIMIT", "USED", "MAX", ""]).format_page(limits),
        None => "no limit is more than half used\n".to_owned(),
    };
    let failing = elements("failing_stores").map(failing_store_line);
    let failures: String = failing.chain(elements("recent_failures").map(recent_failure_line)).collect();
    format!("{failures}{}, {ready}{kinds}\n{rates}\n\n{}\n\n{limits}", format_cell(second, "phase"), cores.trim_end())
}

/// Returns the table row of the history, of the disk, or of a limit that is more than half used.
fn notable_limit_row(row: Value<'_>) -> Option<[String; 4]> {
    let number = |name| row.member(name)?.text.parse::<f64>().ok();
    let used = number("used")?;
    let max = number("max")?;
    let what = format_cell(row, "what");
    let percent = 100.0 * used / max;
    let with_unit = |number| format_number_with_unit(&what, number);

    let share = match what.as_str() {
        "disk-bytes" => {
            let reserve = number("reserved").map(|bytes| format!(", {} must stay free", with_unit(bytes)));
            format!("{percent:.0} %, {} free{}", with_unit(max - used), reserve.unwrap_or_default())
        }
        what if what == "history-bytes" || percent > 50.0 => format!("{percent:.0} %"),
        _ => return None,
    };
    Some([what.clone(), with_unit(used), with_unit(max), share])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_sample_is_rendered_as_a_screen() {
        let second = r#"{"events_in":7,"deliveries":21,"bytes_in":2048,"bytes_out":3145728,"dropped":0,"cut":1,
            "connections":{"http":1,"sse":3},"cores":[{"busy_percent":71},{"busy_percent":0}],"hanging":[1],
            "budget":[{"what":"max-sessions","used":3,"max":4},{"what":"buffer-bytes","used":1,"max":2}],
            "ready":false,"phase":"draining"}"#;
        let expected = "draining, not ready   1 http   3 sse\n\
                        events 7/s   deliveries 21/s   in 2.0 KiB/s   out 3.0 MiB/s   dropped 0/s   \
                        slow disconnects 1/s\n\n\
                        core 0  ████████░░  71 %   core 1  ░░░░░░░░░░ stuck\n\n\
                        LIMIT         USED  MAX\nmax-sessions  3     4    75 %\n";
        assert_eq!(render_screen(value_at(second, 0).unwrap()), expected);
    }

    #[test]
    fn a_recent_failure_is_escaped_and_storage_is_shown_below_half_use() {
        let second = r#"{"recent_failures":[{"store":"history","error":"full\n\u001b[2J","age_s":12}],
            "budget":[{"what":"history-bytes","used":1,"max":100},{"what":"disk-bytes","used":50,"max":200}]}"#;
        let screen = render_screen(value_at(second, 0).unwrap());
        let lines: Vec<&str> = screen.lines().collect();

        assert_eq!(lines[0], r"FAILED 12 s ago: the history store refused writes: full\n\u001b[2J");
        assert!(screen.ends_with("history-bytes  1 B   100 B  1 %\ndisk-bytes     50 B  200 B  25 %, 150 B free\n"));
    }
}
