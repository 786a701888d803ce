//! Parses the records that Codex has appended to its transcript: goals, the limits of turns, and the agent's messages.
//!
//! Only `event_msg` records count, which are what the terminal shows. The other records hold the model's context, with
//! its inherited history and the summaries of compactions.

use std::collections::HashMap;
use std::iter;

use memchr::{memchr_iter, memmem};
use serde::Deserialize;

use super::codex_transcript::{TurnFailure, parse_payload};
use super::transcript::read_tail;

/// If more than this is unread, the older records are omitted, so that the hook ends within its timeout.
const UNREAD_BYTES_MAX: u64 = 8 << 20;
/// How much of a transcript's end is searched for a turn that is already in progress.
const RUNNING_TURN_BYTES_MAX: u64 = 2 << 20;
/// Messages that one read returns, because masking them holds the session's lock. Older ones are skipped.
const MESSAGES_MAX: usize = 8;
/// A line is parsed only if it contains one of these.
const MARKERS: [&str; 5] =
    [r#""thread_goal_updated""#, r#""task_"#, r#""turn_aborted""#, r#""AgentMessage""#, r#""HookPrompt""#];
/// A goal that is older than its first turn by more seconds than this was not the command that began that turn.
const GOAL_START_SECONDS_MAX: u64 = 30;

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum CodexActivity {
    ThreadGoalUpdated {
        goal: CodexGoal,
    },
    TaskStarted(TurnStart),
    TaskComplete {
        turn_id: String,
        error: Option<ReportedError>,
    },
    TurnAborted {
        turn_id: String,
    },
    ItemCompleted {
        turn_id: String,
        item: CompletedItem,
    },
    /// Stands for the records before a limited read, which may have set a goal and begun a turn.
    #[serde(skip)]
    Omitted,
}

impl CodexActivity {
    pub(super) const fn is_message(&self) -> bool {
        matches!(self, Self::ItemCompleted { item: CompletedItem::AgentMessage(_), .. })
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum ReportedError {
    Failure(TurnFailure),
    /// A value in another format, which must not hide the end of its turn.
    Unknown(serde::de::IgnoredAny),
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
    root_turn_id: Option<String>,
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
        self.trigger() == Some("goal")
    }

    /// Returns the ids that the turn's later records can carry. A `/review` has no trigger, and ends under its root's id.
    pub(super) fn ids(&self) -> impl Iterator<Item = &str> {
        let outer_turn = self.root_turn_id.as_deref().filter(|_| self.trigger().is_none());
        iter::once(self.turn_id.as_str()).chain(outer_turn)
    }

    fn trigger(&self) -> Option<&str> {
        self.turn_attribution.as_ref()?.turn_trigger.as_deref()
    }
}

/// Any other item, such as reasoning, does not parse.
#[derive(Deserialize)]
#[serde(tag = "type")]
pub(super) enum CompletedItem {
    AgentMessage(AgentMessage),
    /// The instruction with which one of the user's `Stop` hooks has made the turn continue.
    HookPrompt {},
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
    read_limited(path, 0, RUNNING_TURN_BYTES_MAX)
}

/// Returns the activity in the complete lines after `offset`, grouped by turn, and the offset of their end. Returns
/// `None` if the file is unreadable or shorter than `offset`.
pub(super) fn read_activity(path: &str, offset: u64) -> Option<(Vec<CodexActivity>, u64)> {
    read_limited(path, offset, UNREAD_BYTES_MAX)
}

fn read_limited(path: &str, offset: u64, bytes_max: u64) -> Option<(Vec<CodexActivity>, u64)> {
    let (start, bytes) = read_tail(path, offset, bytes_max)?;
    let markers = MARKERS.map(memmem::Finder::new);

    let mut activity = Vec::from_iter((start > offset).then_some(CodexActivity::Omitted));
    let mut line_start = 0;
    for line_end in memchr_iter(b'\n', &bytes) {
        let line = &bytes[line_start..line_end];
        if markers.iter().any(|marker| marker.find(line).is_some()) {
            activity.extend(parse_payload::<CodexActivity>(line, "event_msg"));
        }
        line_start = line_end + 1;
    }

    let excess = activity.iter().filter(|record| record.is_message()).count().saturating_sub(MESSAGES_MAX);
    activity.extract_if(.., |record| record.is_message()).take(excess).for_each(drop);
    Some((order_by_turn(activity), start + line_start as u64))
}

/// Moves each turn's messages and end before the next turn's start. The records of a turn whose start is not in
/// `activity` precede the first start.
///
/// A prompt can start a turn before Codex has written the end of a failed one. A goal's turn waits for that end.
fn order_by_turn(activity: Vec<CodexActivity>) -> Vec<CodexActivity> {
    let mut turns = vec![Vec::new()];
    let mut indexes = HashMap::new();

    for record in activity {
        let index = match &record {
            CodexActivity::TaskStarted(turn) => {
                indexes.extend(turn.ids().map(|id| (id.to_owned(), turns.len())));
                turns.push(Vec::new());
                turns.len() - 1
            }
            CodexActivity::TaskComplete { turn_id, .. }
            | CodexActivity::TurnAborted { turn_id }
            | CodexActivity::ItemCompleted { turn_id, .. } => indexes.get(turn_id).copied().unwrap_or(0),
            CodexActivity::ThreadGoalUpdated { .. } | CodexActivity::Omitted => turns.len() - 1,
        };
        turns[index].push(record);
    }

    turns.into_iter().flatten().collect()
}
