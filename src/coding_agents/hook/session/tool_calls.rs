//! The tool calls that have not ended, and which of them a permission request is about.

use serde::{Deserialize, Serialize};

use super::OpenQuestion;
use crate::cli::CodingAgent;
use crate::coding_agents::hook::codex_input::INPUT_TOOL;
use crate::coding_agents::hook::event_mapping::HookInput;

/// Unfinished tool calls that are remembered, to link each result to its request. The oldest is forgotten first.
const CALLS_MAX: usize = 64;

/// A tool call that has not ended.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenToolCall {
    /// The agent's id for the call. It is empty if the agent has none.
    pub(super) id: String,
    /// The id of its `tool.requested` event.
    pub(super) event: String,
    #[serde(default)]
    pub(super) tool: String,
    /// Its [`HookInput::call_digest`].
    #[serde(default)]
    digest: String,
    /// Codex only: the id of the shell command that contains this patch.
    parent: Option<String>,
    /// Codex only: the call's working directory.
    directory: Option<String>,
    /// Codex and Qwen Code only: the call's turn. A call that the user has cancelled never ends.
    turn: Option<String>,
    /// Whether a process waits for Codex's daemon to ask about the call.
    #[serde(default)]
    is_claimed: bool,
}

impl OpenToolCall {
    /// Returns whether a hook without a call id may be about this call.
    pub(super) fn matches_hook(&self, input: &HookInput<'_>) -> bool {
        // Qwen Code 0.24 asks before it announces a call, so another agent's equal call must not be taken for it.
        let is_other_turn = input.agent == CodingAgent::QwenCode && self.turn != input.turn_id();

        !is_other_turn
            && input.call_digest.as_ref() == Some(&self.digest)
            && input.identifier_member("tool_name").is_none_or(|tool| tool == self.tool)
    }

    /// Returns the id by which Codex's daemon names the call.
    fn codex_item_id(&self) -> &str {
        self.parent.as_ref().unwrap_or(&self.id)
    }

    /// Returns whether a permission request of Codex may be about this call.
    fn matches_permission_request(&self, input: &HookInput<'_>) -> bool {
        let is_same_place = input.is_codex_patch() || self.directory == input.directory;
        self.matches_hook(input) && self.turn == input.turn_id() && is_same_place
    }
}

/// The call that a permission request of Codex is about.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CallAwaitingPermission {
    /// The id of its `tool.requested` event.
    pub(super) event: String,
    /// The id by which Codex's daemon names the call.
    pub(crate) item: String,
    pub(crate) directory: Option<String>,
}

/// A session's open tool calls, the oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ToolCalls(Vec<OpenToolCall>);

impl ToolCalls {
    /// Remembers the call that a hook has announced with the event `event`.
    pub(super) fn add(&mut self, input: &HookInput<'_>, event: String) {
        let is_codex = input.agent == CodingAgent::Codex;
        let calls = &mut self.0;
        calls.drain(..calls.len().saturating_sub(CALLS_MAX - 1));
        calls.push(OpenToolCall {
            id: input.identifier_member("tool_use_id").unwrap_or_default(),
            event,
            tool: input.tool_name(),
            digest: input.call_digest.clone().unwrap_or_default(),
            parent: if is_codex { input.identifier_member("parent_tool_use_id") } else { None },
            directory: if is_codex { input.directory.clone() } else { None },
            turn: if is_codex || input.agent == CodingAgent::QwenCode { input.turn_id() } else { None },
            is_claimed: false,
        });
    }

    /// Removes the call whose end a hook reports.
    pub(super) fn take_ended(&mut self, input: &HookInput<'_>) -> Option<OpenToolCall> {
        let index = match input.identifier_member("tool_use_id") {
            Some(id) => self.0.iter().position(|open| open.id == id),
            // An older call with the same arguments may have been denied, and then never ends.
            None => self.0.iter().rposition(|open| open.id.is_empty() && open.matches_hook(input)),
        };
        Some(self.0.remove(index?))
    }

    /// Removes the call whose `tool.requested` has the id `event`.
    pub(super) fn take_by_event(&mut self, event: &str) -> Option<OpenToolCall> {
        self.0.extract_if(.., |call| call.event == event).next()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &OpenToolCall> {
        self.0.iter()
    }

    pub(super) fn has_call_in_turn(&self, turn: Option<&str>) -> bool {
        self.0.iter().any(|call| call.turn.as_deref() == turn)
    }

    /// Returns the working directory of the latest call that a permission request of Codex may be about.
    pub(crate) fn call_working_directory(&self, input: &HookInput<'_>) -> Option<String> {
        self.0.iter().rfind(|call| call.matches_permission_request(input))?.directory.clone()
    }

    /// Reserves the latest call that a permission request of Codex may be about, so that an equal request gets another.
    /// With `must_be_alone`, fails if an equal call is reserved.
    pub(crate) fn reserve_call_for_permission_request(
        &mut self,
        input: &HookInput<'_>,
        must_be_alone: bool,
    ) -> Option<CallAwaitingPermission> {
        let calls = &mut self.0;
        if must_be_alone && calls.iter().any(|call| call.is_claimed && call.matches_permission_request(input)) {
            return None;
        }
        let call = calls.iter_mut().rfind(|call| !call.is_claimed && call.matches_permission_request(input))?;
        call.is_claimed = true;
        Some(CallAwaitingPermission {
            event: call.event.clone(),
            item: call.codex_item_id().to_owned(),
            directory: call.directory.clone(),
        })
    }

    /// Ends a reservation. Codex asks about a call again if its sandbox has made it fail.
    pub(super) fn release_call_reservation(&mut self, event: &str) {
        self.0.iter_mut().filter(|call| call.event == event).for_each(|call| call.is_claimed = false);
    }

    /// Returns whether Codex's daemon names an open call by this id.
    pub(crate) fn has_codex_item(&self, item: &str) -> bool {
        self.0.iter().any(|call| call.codex_item_id() == item)
    }

    /// Returns whether a call after this `item`, in the same turn, may ask and has no question yet.
    pub(crate) fn has_later_call_awaiting_question(&self, item: &str, questions: &[OpenQuestion]) -> bool {
        let calls = &self.0;
        let Some(index) = calls.iter().rposition(|call| call.codex_item_id() == item) else { return false };
        let has_question =
            |call: &OpenToolCall| questions.iter().any(|open| open.event.cause.as_ref() == Some(&call.event));

        let mut later = calls[index + 1..].iter().filter(|call| call.turn == calls[index].turn);
        later.any(|call| (call.is_claimed || call.tool == INPUT_TOOL) && !has_question(call))
    }

    /// Returns the ids by which Codex's daemon names the open calls of a turn.
    pub(crate) fn codex_items_of_turn(&self, turn: &str) -> Vec<String> {
        let calls = self.0.iter().filter(|call| call.turn.as_deref() == Some(turn));
        calls.flat_map(|call| call.parent.iter().chain([&call.id])).cloned().collect()
    }

    pub(crate) fn has_open_tool_call(&self, asked: &CallAwaitingPermission) -> bool {
        self.0.iter().any(|call| call.event == asked.event)
    }
}
