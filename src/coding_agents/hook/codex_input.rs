//! The tools with which Codex asks its user questions or reports a blocker. None has a `PermissionRequest`.
//!
//! The default model asks with `request_user_input_async`, and keeps working. That question closes at its first answer,
//! the next prompt or the end of the turn, and is not published for `codex exec`. A value that is not a choice's id
//! reaches Codex as typed.
//!
//! `send_message_to_user_async` becomes a question of the kind `input`, whose `text` answer reaches Codex as a user
//! message. It closes in the same way. `session/questions.rs` also closes old messages that ask nothing.

use std::collections::BTreeMap;

use simd_json::{OwnedValue, json};

use super::answer_validation::{DENIED, chosen_labels};
use super::event_mapping::{HookInput, read_display_text_member, read_text_member};
use super::question::{array_elements, option_label, question_wording, user_questions};
use crate::cli::CodingAgent;
use crate::wire::json::Value;

/// The tool that waits for the answers, and returns them as its result.
pub(super) const INPUT_TOOL: &str = "request_user_input";
/// The tool that returns at once. Its answers are a message of the user, which Codex offers until the turn ends.
pub(super) const ASYNC_INPUT_TOOL: &str = "request_user_input_async";
/// The tool that shows a blocker, a question or a status, and returns at once. A reply is an ordinary message.
pub(super) const MESSAGE_TOOL: &str = "send_message_to_user_async";
/// The tag that encloses the answers to [`ASYNC_INPUT_TOOL`] in a message.
const REPLY_TAG: &str = "send_user_message_question_reply";

/// Returns whether a hook reports the questions of any of these tools.
pub(super) fn is_question(input: &HookInput<'_>) -> bool {
    is_tool_hook(input, "PreToolUse", INPUT_TOOL) || async_call_id(input).is_some()
}

/// Returns the call's id if a hook reports that Codex has accepted a call of [`ASYNC_INPUT_TOOL`] or [`MESSAGE_TOOL`].
pub(super) fn async_call_id(input: &HookInput<'_>) -> Option<String> {
    let is_async = is_tool_hook(input, "PostToolUse", ASYNC_INPUT_TOOL) || message_to_user(input).is_some();
    is_async.then(|| input.identifier_member("tool_use_id"))?
}

/// Returns the text if a hook reports that Codex has accepted a call of [`MESSAGE_TOOL`].
pub(super) fn message_to_user(input: &HookInput<'_>) -> Option<String> {
    if !is_tool_hook(input, "PostToolUse", MESSAGE_TOOL) {
        return None;
    }
    read_display_text_member(input.root.member("tool_input")?, "message")
}

fn is_tool_hook(input: &HookInput<'_>, hook: &str, tool: &str) -> bool {
    input.agent == CodingAgent::Codex && input.name == hook && input.tool_name() == tool
}

/// Returns whether a hook is a reply to this `call`, or an ordinary prompt, which makes Codex drop all such questions.
pub(super) fn settles_async_question(input: &HookInput<'_>, call: &str) -> bool {
    let prompt = input.text_member("prompt").unwrap_or_default();
    let answers_other_call = prompt.contains(REPLY_TAG) && !prompt.contains(&format!(r#"\"{call}\""#));

    input.name == "UserPromptSubmit" && !answers_other_call
}

/// Returns a call's questions as text, with one line for each choice.
pub(super) fn format_questions(input: &HookInput<'_>) -> Option<String> {
    let mut lines = Vec::from_iter(message_to_user(input));
    for question in user_questions(input) {
        lines.push(question_wording(question)?);
        for option in array_elements(question, "options") {
            let description = read_display_text_member(option, "description").map(|text| format!(" — {text}"));
            lines.push(format!("• {}{}", option_label(option)?, description.unwrap_or_default()));
        }
    }

    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Returns the daemon's form of an `answer` to [`INPUT_TOOL`].
pub(super) fn answer_as_result(input: &HookInput<'_>, answer: Value<'_>) -> OwnedValue {
    let answers = user_questions(input).enumerate().map(|(index, question)| {
        let id = read_text_member(question, "id").unwrap_or_default();
        (id, json!({"answers": [answer_text(question, index, answer)]}))
    });

    json!({"answers": answers.collect::<BTreeMap<_, _>>()})
}

/// Returns the message that Codex's terminal would send for an `answer` to [`ASYNC_INPUT_TOOL`] or [`MESSAGE_TOOL`].
pub(super) fn answer_as_message(input: &HookInput<'_>, answer: Value<'_>) -> simd_json::Result<String> {
    if message_to_user(input).is_some() {
        return Ok(read_display_text_member(answer, "text").unwrap_or_default());
    }

    let mut replies = Vec::new();
    for (index, question) in user_questions(input).enumerate() {
        let item = simd_json::to_string(&(ASYNC_INPUT_TOOL, async_call_id(input), index))?;
        let text = answer_text(question, index, answer);
        replies.push(json!({"answer": text, "question": question_wording(question), "questionItemId": item}));
    }

    Ok(format!("<{REPLY_TAG}>\n{}\n</{REPLY_TAG}>", simd_json::to_string(&replies)?))
}

/// Returns what the user has chosen or typed for one question, or else why the user has declined the form.
fn answer_text(question: Value<'_>, index: usize, answer: Value<'_>) -> String {
    match answer.member("values").and_then(|values| values.member(&(index + 1).to_string())) {
        Some(value) => chosen_labels(question, value),
        None => read_display_text_member(answer, "text").unwrap_or_else(|| DENIED.to_owned()),
    }
}
