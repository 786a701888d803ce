//! The user's task, which a session remembers from a prompt and repeats in later events.

use serde::{Deserialize, Serialize};

use crate::coding_agents::hook::event_mapping::{DraftEvent, finish_json, join_objects};
use crate::coding_agents::hook::task_privacy::{origin_key, task_key};
use crate::relay::event::Position;
use crate::wire::json::ObjectWriter;

/// A longer task is truncated.
const TASK_BYTES_MAX: usize = 200;
/// A shorter prompt, such as "yes, go on", continues the previous task.
const NEW_TASK_BYTES_MIN: usize = 30;
/// A prompt that starts with one of these states a task, however short it is.
const TASK_COMMANDS: [&str; 2] = ["/goal ", "/review"];

/// The start of the prompt that says what the session is working on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SessionTask {
    excerpt: String,
    /// The level at which the prompt was published.
    capture: String,
    /// The position of the event that carried the prompt, as `EPOCH:SEQ`. Releases up to 0.11.0 did not store it,
    /// and `SessionFiles::lock` drops their tasks.
    #[serde(default)]
    origin: String,
}

impl SessionTask {
    /// Returns an event's payload with the task, if that event should have it.
    pub(super) fn add_to_payload(&self, draft: &DraftEvent) -> Option<String> {
        let name = task_key(&draft.kind)?;
        if draft.capture != self.capture {
            return None;
        }

        let mut members = ObjectWriter::default();
        members.string(name, &self.excerpt);
        members.string(&origin_key(name), &self.origin);
        Some(join_objects(&draft.data, &finish_json(members)))
    }

    pub(super) fn origin(&self) -> Option<Position> {
        Position::parse(&self.origin)
    }
}

/// Takes the task from the `run.started` event at `origin`, whose prompt is already masked. Returns whether it has one.
pub(super) fn update(task: &mut Option<SessionTask>, started: &DraftEvent, origin: Position) -> bool {
    task.take_if(|task| task.capture != started.capture);

    let mut excerpt = started.prompt().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
    let is_command = TASK_COMMANDS.iter().any(|command| excerpt.starts_with(command));
    // Agents submit their own messages in tags, such as `<task-notification>`.
    let continues_task = (excerpt.len() < NEW_TASK_BYTES_MIN && !is_command) || excerpt.starts_with('<');
    if excerpt.is_empty() || (continues_task && task.is_some()) {
        return false;
    }

    if excerpt.len() > TASK_BYTES_MAX {
        excerpt.truncate(excerpt.floor_char_boundary(TASK_BYTES_MAX - '…'.len_utf8()));
        excerpt.push('…');
    }
    *task = Some(SessionTask { excerpt, capture: started.capture.clone(), origin: origin.to_string() });
    true
}
