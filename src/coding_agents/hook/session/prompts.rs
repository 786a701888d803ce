//! What a session remembers about prompts: the user's task, and the messages that only look like the user's prompts.
//!
//! An answer that is forwarded to Codex as a user message closes no other question and starts no run.
//! `attention.answered` has the answer, and `progress.status` with the `phase` `user_message` follows when Codex reads
//! it.

use serde::{Deserialize, Serialize};

use super::LockedSession;
use crate::coding_agents::hook::content_filter::short_hash;
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput, read_display_text_member};
use crate::coding_agents::hook::task_privacy::task_key;
use crate::wire::json::{quoted, value_at};

/// A longer task is truncated.
const TASK_BYTES_MAX: usize = 200;
/// A shorter prompt, such as "yes, go on", continues the previous task.
const NEW_TASK_BYTES_MIN: usize = 30;
/// A prompt that starts with one of these states a task, however short it is.
const TASK_COMMANDS: [&str; 2] = ["/goal ", "/review"];
/// Forwarded messages that are remembered until Codex reports them. The oldest is forgotten first.
const FORWARDED_MESSAGES_MAX: usize = 64;

/// The start of the prompt that says what the session is working on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SessionTask {
    excerpt: String,
    /// The level at which the prompt was published.
    capture: String,
}

impl SessionTask {
    /// Returns an event's payload with the task, if that event should have it.
    pub(super) fn add_to_payload(&self, draft: &DraftEvent) -> Option<String> {
        let name = task_key(&draft.kind)?;
        if draft.capture != self.capture {
            return None;
        }

        Some(draft.payload_with_member(name, &String::from_utf8_lossy(&quoted(&self.excerpt))))
    }
}

impl LockedSession<'_> {
    /// Takes the task from a `run.started` event, whose prompt is already masked.
    pub(super) fn update_task(&mut self, started: &DraftEvent) {
        self.state.task.take_if(|task| task.capture != started.capture);

        let prompt = value_at(&started.data, 0).and_then(|data| read_display_text_member(data, "prompt"));
        let mut excerpt = prompt.unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
        let is_command = TASK_COMMANDS.iter().any(|command| excerpt.starts_with(command));
        // Agents submit their own messages in tags, such as `<task-notification>`.
        let continues_task = (excerpt.len() < NEW_TASK_BYTES_MIN && !is_command) || excerpt.starts_with('<');
        if excerpt.is_empty() || (continues_task && self.state.task.is_some()) {
            return;
        }

        if excerpt.len() > TASK_BYTES_MAX {
            excerpt.truncate(excerpt.floor_char_boundary(TASK_BYTES_MAX - '…'.len_utf8()));
            excerpt.push('…');
        }
        self.state.task = Some(SessionTask { excerpt, capture: started.capture.clone() });
        self.state.masks.clone_from(&self.own_masks);
    }

    /// Remembers an answer that Codex will receive as a message, and report as a prompt of this `turn`.
    pub(crate) fn expect_forwarded_message(&mut self, turn: &str, text: &str) {
        let messages = &mut self.state.forwarded_messages;
        messages.drain(..messages.len().saturating_sub(FORWARDED_MESSAGES_MAX - 1));
        messages.push(message_digest(turn, text));
    }

    /// Returns whether a hook reports a forwarded message, and forgets that message.
    pub(crate) fn take_forwarded_message(&mut self, input: &HookInput<'_>) -> bool {
        let messages = &mut self.state.forwarded_messages;
        if input.name != "UserPromptSubmit" || messages.is_empty() {
            return false;
        }

        let prompt = input.text_member("prompt").unwrap_or_default();
        let digest = message_digest(&input.turn_id().unwrap_or_default(), &prompt);
        messages.extract_if(.., |expected| *expected == digest).next().is_some()
    }
}

fn message_digest(turn: &str, text: &str) -> String {
    short_hash(format!("{turn} {}", text.trim()).as_bytes())
}
