//! `aep-relay top`: shows a relay's statistics every second, as a screen on a terminal and as JSON lines otherwise.

use std::error::Error;
use std::io::Write;

use super::entry_lists::{CONNECTIONS, format_cell, format_number_with_unit};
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
const BAR_WIDTH: usize = 10;

/// Shows live statistics until the relay stops or the output is closed.
pub(super) fn run(link: &RelayLink, format: OutputFormat, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    interrupt::exit_when_output_closes()?;
    let mut seconds = link.open_stream("/live", DEFAULT_TIMEOUT)?;

    while seconds.fill_buffer().map_err(|error| format!("the connection failed: {error}"))? {
        let mut newest = None;
        while let Some(message) = seconds.next_message() {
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
        let screen = format!("{}\n{}", render_screen(second), largest_queues_table(link));
        let lines: String = screen.lines().map(|line| format!("{}\u{1b}[K\n", escape_unprintable(line))).collect();

        // Draw from the top without line wrapping, and clear the rest of the screen.
        let _deferred = interrupt::defer_exit();
        write!(out, "\u{1b}[H\u{1b}[?7l{lines}\u{1b}[J\u{1b}[?7h")?;
        out.flush()?;
    }

    Err("the relay has stopped".into())
}

/// Returns a table of the connections with the largest queues, or the error.
fn largest_queues_table(link: &RelayLink) -> String {
    let answer = link.get("/connections?sort=queue&limit=10").map_err(|error| error.to_string());
    let rows = |answer| {
        CONNECTIONS
            .entries_in_response(answer)
            .map(|entry| CONNECTIONS.table_cells_for_entry(entry))
            .collect::<Vec<_>>()
    };
    match answer.as_ref().map(|answer| value_at(answer, 0).map(rows).unwrap_or_default()) {
        Ok(rows) if rows.is_empty() => "no connection has queued data".to_owned(),
        Ok(rows) => CONNECTIONS.new_text_table().format_page(rows.into_iter()),
        Err(why) => why.clone(),
    }
}

fn render_screen(second: Value<'_>) -> String {
    let elements = |name| second.member(name).into_iter().flat_map(|list| list.elements());
    let kinds = second.member("connections").into_iter().flat_map(|kinds| kinds.members());
    let kinds: String = kinds.map(|kind| format!("   {} {}", kind.value.text, kind.name)).collect();
    let ready = if format_cell(second, "ready") == "true" { "ready" } else { "not ready" };
    let rates = RATES.map(|(word, member)| format!("{word} {}/s", format_cell(second, member))).join("   ");
    let hanging: Vec<&str> = elements("hanging").map(|core| core.text).collect();
    let cores = elements("cores").enumerate().map(|(index, core)| {
        let busy = core.member("busy_percent").and_then(|busy| busy.text.parse().ok()).unwrap_or(0).min(100);
        let full = (busy * BAR_WIDTH).div_ceil(100);
        let load = if hanging.contains(&&*index.to_string()) { "stuck".to_owned() } else { format!("{busy:>3} %") };
        let end = if (index + 1) % CORES_IN_LINE == 0 { "\n" } else { "   " };
        format!("core {index:<2} {}{} {load}{end}", "█".repeat(full), "░".repeat(BAR_WIDTH - full))
    });
    let cores: String = cores.collect();
    let mut limits = elements("budget").filter_map(limit_row_if_over_half_used).peekable();
    let limits = match limits.peek() {
        Some(_) => TextTable::new(["LIMIT", "USED", "MAX", ""]).format_page(limits),
        None => "no limit is more than half used\n".to_owned(),
    };
    format!("{}, {ready}{kinds}\n{rates}\n\n{}\n\n{limits}", format_cell(second, "phase"), cores.trim_end())
}

/// Returns the table row of a limit that is more than half used.
fn limit_row_if_over_half_used(row: Value<'_>) -> Option<[String; 4]> {
    let number = |name| row.member(name)?.text.parse::<f64>().ok();
    let used = number("used")?;
    let max = number("max")?;
    let what = format_cell(row, "what");
    let percent = 100.0 * used / max;
    (percent > 50.0).then(|| {
        [
            what.clone(),
            format_number_with_unit(&what, used),
            format_number_with_unit(&what, max),
            format!("{percent:.0} %"),
        ]
    })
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
}
