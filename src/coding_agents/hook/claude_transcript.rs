//! Reads from Claude Code's transcript whether the user has pressed Esc. The `Interrupt` hook may not be installed.
//!
//! The format is not documented, so a transcript in another format shows nothing.

use serde::Deserialize;

use super::transcript::{TAIL_BYTES, find_last_line};
use crate::wire::timestamp;

/// The start of the message that Claude Code adds in the user's name.
const INTERRUPT_TEXT: &str = "[Request interrupted by user";

#[derive(Deserialize)]
struct MessageRecord {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default, rename = "isSidechain")]
    is_from_subagent: bool,
    timestamp: String,
    message: RecordedMessage,
}

#[derive(Deserialize)]
struct RecordedMessage {
    content: Vec<MessagePart>,
}

#[derive(Deserialize)]
struct MessagePart {
    #[serde(default)]
    text: String,
}

/// Returns when the user last interrupted the main agent, in Unix milliseconds.
pub(super) fn last_interrupt_ms(path: &str) -> Option<u64> {
    find_last_line(path, TAIL_BYTES, INTERRUPT_TEXT, |line| {
        let record: MessageRecord = simd_json::from_slice(&mut line.to_vec()).ok()?;
        let is_interrupt = record.message.content.iter().any(|part| part.text.starts_with(INTERRUPT_TEXT));
        if !is_interrupt || record.kind != "user" || record.is_from_subagent {
            return None;
        }
        u64::try_from(timestamp::parse_deadline_unix_ms(&record.timestamp)?).ok()
    })
}
