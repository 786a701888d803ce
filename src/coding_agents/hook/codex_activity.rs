//! Parses the records that Codex has appended to its transcript: goals, the limits of turns, and the agent's messages.
//!
//! Only `event_msg` records count, which are what the terminal shows. The other records hold the model's context, with
//! its inherited history and the summaries of compactions.

use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};

use memchr::memmem;
use serde::Deserialize;

use super::codex_transcript::parse_payload;
use super::transcript::open_regular_file;

/// A longer line, such as a tool's output, is not parsed.
const LINE_BYTES_MAX: u64 = 2 << 20;
/// How much of a transcript's end is searched for a turn that is already in progress.
const TAIL_BYTES: u64 = 2 << 20;
/// Messages that one read returns, because masking them holds the session's lock. Older ones are skipped.
const MESSAGES_MAX: usize = 8;
/// A line is parsed only if it contains one of these.
const MARKERS: [&str; 4] = [r#""thread_goal_updated""#, r#""task_"#, r#""turn_aborted""#, r#""AgentMessage""#];
/// A goal that is older than its first turn by more seconds than this was not the command that began that turn.
const GOAL_START_SECONDS_MAX: u64 = 30;

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum CodexActivity {
    ThreadGoalUpdated { goal: CodexGoal },
    TaskStarted(TurnStart),
    TaskComplete { turn_id: String },
    TurnAborted { turn_id: String },
    ItemCompleted { turn_id: String, item: CompletedItem },
}

impl CodexActivity {
    pub(super) const fn is_message(&self) -> bool {
        matches!(self, Self::ItemCompleted { .. })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CodexGoal {
    pub(super) objective: String,
    pub(super) status: String,
    /// In Unix seconds. It identifies the goal across pauses and edits.
    pub(super) created_at: u64,
    updated_at: u64,
}

impl CodexGoal {
    pub(super) const fn is_new(&self) -> bool {
        self.created_at == self.updated_at
    }

    pub(super) const fn was_set_for(&self, turn: &TurnStart) -> bool {
        turn.started_at.abs_diff(self.created_at) <= GOAL_START_SECONDS_MAX
    }
}

#[derive(Deserialize)]
pub(super) struct TurnStart {
    pub(super) turn_id: String,
    #[serde(default)]
    started_at: u64,
    turn_attribution: Option<TurnAttribution>,
}

#[derive(Deserialize)]
struct TurnAttribution {
    turn_trigger: Option<String>,
}

impl TurnStart {
    pub(super) fn is_for_goal(&self) -> bool {
        self.turn_attribution.as_ref().is_some_and(|origin| origin.turn_trigger.as_deref() == Some("goal"))
    }
}

/// Any other item, such as reasoning, does not parse.
#[derive(Deserialize)]
#[serde(tag = "type")]
pub(super) enum CompletedItem {
    AgentMessage(AgentMessage),
}

#[derive(Deserialize)]
pub(super) struct AgentMessage {
    content: Vec<MessagePart>,
    /// `commentary` or `final_answer`. Not every model provides it.
    pub(super) phase: Option<String>,
}

#[derive(Deserialize)]
struct MessagePart {
    #[serde(default)]
    text: String,
}

impl AgentMessage {
    pub(super) fn text(&self) -> String {
        self.content.iter().map(|part| part.text.as_str()).collect()
    }
}

/// Returns the activity near the end of a transcript, and the offset of that end.
pub(super) fn read_latest_activity(path: &str) -> Option<(Vec<CodexActivity>, u64)> {
    let length = std::fs::metadata(path).ok()?.len();
    read_activity(path, length.saturating_sub(TAIL_BYTES))
}

/// Returns the activity in the complete lines after `offset`, and the offset of their end. Returns `None` if the file
/// is unreadable or shorter than `offset`.
///
/// It reads all of those lines, because the start of a turn decides whether the turn's text may be published.
pub(super) fn read_activity(path: &str, offset: u64) -> Option<(Vec<CodexActivity>, u64)> {
    let mut file = open_regular_file(path)?;
    let unread_bytes = file.metadata().ok()?.len().checked_sub(offset)?;
    file.seek(SeekFrom::Start(offset)).ok()?;
    let mut reader = BufReader::new(file.take(unread_bytes));
    let markers = MARKERS.map(memmem::Finder::new);

    let mut activity = Vec::new();
    let mut piece = Vec::new();
    let mut line_start = offset;
    let mut position = offset;
    loop {
        let is_whole_line = position == line_start;
        piece.clear();
        position += reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut piece).ok()? as u64;

        match piece.split_last() {
            None => return Some((activity, line_start)),
            Some((b'\n', line)) => {
                line_start = position;
                if is_whole_line && markers.iter().any(|marker| marker.find(line).is_some()) {
                    activity.extend(parse_payload::<CodexActivity>(line, "event_msg"));
                    remove_excess_message(&mut activity);
                }
            }
            Some(_) => {}
        }
    }
}

fn remove_excess_message(activity: &mut Vec<CodexActivity>) {
    let mut newest_messages = activity.iter().enumerate().rev().filter(|(_, record)| record.is_message());
    if let Some((index, _)) = newest_messages.nth(MESSAGES_MAX) {
        activity.remove(index);
    }
}
