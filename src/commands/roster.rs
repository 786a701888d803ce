//! `aep-relay roster`: lists each claimed session's agent and the commands that it accepts.

use std::error::Error;
use std::io::Write;

use crate::client::event_output::OutputFormat;
use crate::client::print_notice;
use crate::client::relay_link::RelayLink;
use crate::commands::table::TextTable;
use crate::wire::json::{Value, value_at};

const HEAD: [&str; 4] = ["SESSION", "AGENT", "INSTANCE", "ACCEPTS"];

pub(super) fn run(link: &RelayLink, format: OutputFormat, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    let mut socket = link.open_websocket()?;
    socket.send(r#"{"type":"roster","id":"roster"}"#)?;
    let response = socket.expect_frame("roster")?;
    let roster = value_at(&response, 0).ok_or("the relay's list of agents is not valid JSON")?;
    let entries = roster.member("entries").ok_or("the response has no list of agents; check the URL")?.elements();
    let text = match format {
        OutputFormat::Json => entries.map(|entry| format!("{}\n", entry.text)).collect(),
        OutputFormat::Readable { .. } => TextTable::new(HEAD).format_page(entries.map(roster_table_cells)),
    };
    out.write_all(text.as_bytes())?;
    out.flush()?;
    if roster.member("truncated").is_some() {
        print_notice("the list of agents is incomplete because it exceeds the relay's size limit");
    }
    Ok(0)
}

fn roster_table_cells(entry: Value<'_>) -> [String; HEAD.len()] {
    let word = |value: Option<Value<'_>>| value.and_then(Value::string_lossy).unwrap_or_default().into_owned();
    let accepts = entry.member("control").and_then(|control| control.member("accepts"));
    let accepts: Vec<String> =
        accepts.into_iter().flat_map(|list| list.elements()).map(|kind| word(Some(kind))).collect();
    [word(entry.member("session")), word(entry.member("agent")), word(entry.member("instance")), accepts.join(" ")]
}
