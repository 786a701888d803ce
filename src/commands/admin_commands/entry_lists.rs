//! Prints the admin API's lists of connections and sessions.

use std::error::Error;
use std::io::Write;

use crate::client::event_output::{OutputFormat, format_duration};
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::relay_link::RelayLink;
use crate::commands::table::TextTable;
use crate::wire::json::{Kind, Value, value_at};

/// Maximum entries per request.
const PAGE_MAX: u64 = 1000;

/// A list's name, its column headings, and the JSON member shown in each column.
pub(super) struct EntryList<const N: usize>(&'static str, [&'static str; N], [&'static str; N]);

pub(super) const CONNECTIONS: EntryList<11> = EntryList(
    "connections",
    ["ID", "KIND", "ADDRESS", "AGE", "IN", "OUT", "QUEUED", "LAG", "AGENT", "CLIENT", "PRINCIPAL"],
    [
        "id",
        "kind",
        "address",
        "age_s",
        "bytes_in",
        "bytes_out",
        "queue_bytes",
        "lag_ms",
        "agent",
        "client",
        "principal",
    ],
);

pub(super) const SLOW: EntryList<14> = EntryList(
    "slow",
    [
        "ID",
        "DISCONNECTED",
        "KIND",
        "ADDRESS",
        "QUEUED",
        "LAG",
        "IDLE",
        "AGENT",
        "CLIENT",
        "PRINCIPAL",
        "DROPPED",
        "LAST DROP",
        "STATE",
        "FILTER",
    ],
    [
        "id",
        "disconnected_at",
        "kind",
        "address",
        "queue_bytes",
        "lag_ms",
        "quiet_ms",
        "agent",
        "client",
        "principal",
        "dropped",
        "dropped_at",
        "state",
        "filter",
    ],
);

// The lists of `top` name the client first, because its lines are truncated at the edge of the screen.
pub(super) const TOP_SLOW: EntryList<8> = EntryList(
    "slow",
    ["ID", "CLIENT", "PRINCIPAL", "DROPPED", "STATE", "TIME", "KIND", "AGENT"],
    ["id", "client", "principal", "dropped", "state", "at", "kind", "agent"],
);

pub(super) const TOP_QUEUES: EntryList<11> = EntryList(
    "connections",
    ["ID", "CLIENT", "QUEUED", "LAG", "PRINCIPAL", "AGENT", "KIND", "AGE", "IN", "OUT", "ADDRESS"],
    [
        "id",
        "client",
        "queue_bytes",
        "lag_ms",
        "principal",
        "agent",
        "kind",
        "age_s",
        "bytes_in",
        "bytes_out",
        "address",
    ],
);

pub(super) const TOP_CONNECTIONS: EntryList<11> = EntryList(
    "connections",
    ["ID", "CLIENT", "PRINCIPAL", "KIND", "AGE", "IN", "OUT", "QUEUED", "LAG", "AGENT", "ADDRESS"],
    [
        "id",
        "client",
        "principal",
        "kind",
        "age_s",
        "bytes_in",
        "bytes_out",
        "queue_bytes",
        "lag_ms",
        "agent",
        "address",
    ],
);

pub(super) const TOP_PRINCIPALS: EntryList<5> = EntryList(
    "principals",
    ["PRINCIPAL", "EVENTS/S", "EVENTS", "IN/S", "IN"],
    ["principal", "events_per_second", "events", "bytes_per_second", "bytes"],
);

pub(super) const SESSIONS: EntryList<6> = EntryList(
    "sessions",
    ["SESSION", "CORE", "EVENTS", "SIZE", "LOWEST", "HIGHEST"],
    ["session", "core", "events", "bytes", "lowest", "highest"],
);

pub(super) const BUSIEST_SESSIONS: EntryList<3> =
    EntryList("sessions", ["EVENTS/S", "AGENT", "SESSION"], ["events_per_second", "agent", "session"]);

impl<const N: usize> EntryList<N> {
    pub(super) fn new_text_table(&self) -> TextTable<N> {
        TextTable::new(self.1)
    }

    pub(super) fn entries_in_response<'a>(&self, response: Value<'a>) -> impl Iterator<Item = Value<'a>> + use<'a, N> {
        response.member(self.0).into_iter().flat_map(|list| list.elements())
    }

    pub(super) fn table_cells_for_entry(&self, entry: Value<'_>) -> [String; N] {
        self.2.map(|member| match member {
            "disconnected_at" if slow_consumer_state(entry) == "disconnected" => format_cell(entry, "at"),
            "dropped_at" if slow_consumer_state(entry) != "disconnected" => format_cell(entry, "at"),
            "state" => slow_consumer_state(entry).to_owned(),
            "bytes_in" if entry.member("shared").is_some() => {
                format!("{} (several clients)", format_cell(entry, member))
            }
            _ => format_cell(entry, member),
        })
    }
}

fn slow_consumer_state(entry: Value<'_>) -> &'static str {
    match (&*format_cell(entry, "connected"), &*format_cell(entry, "reason")) {
        ("true", _) => "connected",
        (_, "dropped-events") => "left",
        _ => "disconnected",
    }
}

/// Prints a list page by page, up to `limit` entries. `query` holds the parameters that select and sort them.
pub(super) fn print_list<const N: usize>(
    link: &RelayLink,
    list: &EntryList<N>,
    query: &[(&str, Option<&str>)],
    limit: Option<u64>,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let query: String =
        query.iter().filter_map(|(name, value)| Some(format!("&{name}={}", percent_encode((*value)?)))).collect();
    let mut table = list.new_text_table();
    let mut left = limit.unwrap_or(u64::MAX);
    let mut after = String::new();

    loop {
        let response = link.get(&format!("/{}?limit={}{query}{after}", list.0, left.min(PAGE_MAX)))?;
        let page = value_at(&response, 0)
            .ok_or("the response is not JSON; check that --admin-url points to an admin listener")?;

        let text = match format {
            OutputFormat::Json => list.entries_in_response(page).map(|entry| format!("{}\n", entry.text)).collect(),
            OutputFormat::Readable { .. } => {
                table.format_page(list.entries_in_response(page).map(|entry| list.table_cells_for_entry(entry)))
            }
        };
        out.write_all(text.as_bytes())?;
        out.flush()?;

        if let Some(cores) = page.member("unanswered") {
            print_notice(&format!(
                "the list is incomplete because these relay threads did not respond: {}",
                cores.text
            ));
        }

        left = left.saturating_sub(list.entries_in_response(page).count() as u64);
        match page.member("next").and_then(Value::string) {
            Some(next) if left > 0 => after = format!("&after={}", percent_encode(&next)),
            _ => return Ok(()),
        }
    }
}

/// Formats a member as a table cell, which is empty if the member is absent.
pub(super) fn format_cell(of: Value<'_>, name: &str) -> String {
    let Some(value) = of.member(name) else { return String::new() };
    match value.kind {
        Kind::Number => format_number_with_unit(name, value.text.parse().unwrap_or(0.0)),
        _ => value.string().unwrap_or_else(|| value.text.into()).into_owned(),
    }
}

/// Formats a number in the unit that `name` implies.
pub(super) fn format_number_with_unit(name: &str, number: f64) -> String {
    match name {
        name if name.contains("bytes") => format_size(number),
        name if name.ends_with("_ms") => format_duration(number),
        name if name.ends_with("_s") => format_duration(number * 1000.0),
        _ => number.to_string(),
    }
}

fn format_size(bytes: f64) -> String {
    match bytes {
        ..1024.0 => format!("{bytes} B"),
        ..1_048_576.0 => format!("{:.1} KiB", bytes / 1024.0),
        ..1_073_741_824.0 => format!("{:.1} MiB", bytes / 1_048_576.0),
        _ => format!("{:.1} GiB", bytes / 1_073_741_824.0),
    }
}
