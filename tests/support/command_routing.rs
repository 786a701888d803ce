//! Checks where a relay routes commands.

use serde_json::Value;

use super::{Ws, command_event};

/// Returns the roster's entries, sorted by session.
#[track_caller]
pub fn fetch_roster(client: &mut Ws) -> Vec<Value> {
    client.send_text(r#"{"type":"roster","id":"r"}"#);
    let mut entries = client.read_json()["entries"].as_array().unwrap().clone();
    entries.sort_by_key(|entry| entry["session"].to_string());
    entries
}

/// Sends a command to a session, and expects the agent `to` to receive it.
#[track_caller]
pub fn expect_routed(sender: &mut Ws, session: &str, to: &mut Ws) {
    let sent = command_event("control.cancel", session).build();
    sender.send_text(&sent);
    sender.sync_with_ping();
    to.expect_messages(&[sent]);
}

/// Sends a command to a session, and expects the error `code`.
#[track_caller]
pub fn expect_refused(sender: &mut Ws, session: &str, code: &str) {
    sender.send_text(command_event("control.cancel", session).build());
    sender.expect_error(code);
}
