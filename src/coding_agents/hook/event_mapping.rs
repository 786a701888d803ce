//! Maps hooks to events (AEP-0002 Annex A). Hooks that ask the user something are in `question/mod.rs` and
//! `terminal_question.rs`.
//!
//! The next turn's prompt, an `idle_prompt` notification or the session's end also cancels an open run. `ElicitationResult`
//! closes its question, and `PreCompact` has no event. A dialog's notification is no new question if one is already
//! open. A question's `cause` is its call's `tool.requested`, if the agent has announced the call. A denial through the
//! relay ends the call with `tool.denied`.
//!
//! In Claude Code and Qwen Code, a subagent's `run` is its id, and has no `run.started`. A Codex subagent's run ends
//! with `run.finished`. If Claude Code has used subagents and calls a tool without a prompt, a run starts with
//! `"trigger":"agent"`.

use serde::{Deserialize, Serialize};
use simd_json::json;
use simd_json::prelude::Writable;

use super::content_filter::{ContentFilter, ContentPolicy, canonical_json_digest};
use super::{agent_differences, host_and_branch};
use crate::cli::{CodingAgent, HookCommand};
use crate::client::event_attributes::{attribute_text, string_value_lossy};
use crate::relay::event::Capture;
use crate::wire::json::{Kind, ObjectWriter, Value, integer, value_at};

/// A longer identifier, such as a tool's name, is truncated.
const NAME_BYTES_MAX: usize = 256;
/// The start of an elicitation's [`HookInput::question_match_key`]. The name of its MCP server follows.
pub(super) const ELICITATION_PREFIX: &str = "elicitation ";

/// The JSON object that an agent passes to a hook.
pub(super) struct HookInput<'a> {
    pub(super) agent: CodingAgent,
    /// The hook's [common name](agents::common_name).
    pub(super) name: String,
    /// The session's name on the relay: the prefix and the agent's session id.
    pub(super) session: String,
    has_prefix: bool,
    /// The digest of a tool's command, or else of its arguments. It links the hooks of a call that carry no call id.
    pub(super) call_digest: Option<String>,
    /// The working directory.
    pub(super) directory: Option<String>,
    pub(super) root: Value<'a>,
}

impl<'a> HookInput<'a> {
    pub(super) fn new(command: &HookCommand, root: Value<'a>) -> Result<Self, String> {
        let required = |name: &str| {
            read_text_member(root, name)
                .ok_or_else(|| format!("the input is not a hook's payload: it has no string {name}"))
        };
        let name = required("hook_event_name")?;
        let prefix = &command.session_prefix;
        let session = format!("{prefix}{}", required("session_id")?);
        let name = agent_differences::canonical_hook_name(command.agent, &name, root).to_owned();
        // Codex adds a description to the arguments when it asks, and Gemini CLI's question has only the command.
        let arguments = root.non_null_member("tool_input").or_else(|| root.non_null_member("details"));
        let is_result_with_id = || name.starts_with("Post") && root.non_null_member("tool_use_id").is_some();
        let call_digest = match arguments {
            Some(arguments) if !is_result_with_id() => {
                Some(canonical_json_digest(arguments.non_null_member("command").unwrap_or(arguments)))
            }
            _ => None,
        };
        let directory = read_display_text_member(root, "cwd");
        Ok(Self { agent: command.agent, name, session, has_prefix: !prefix.is_empty(), call_digest, directory, root })
    }

    /// Returns a member that holds free text.
    pub(super) fn text_member(&self, name: &str) -> Option<String> {
        read_display_text_member(self.root, name)
    }

    /// Returns a member that holds an identifier.
    pub(super) fn identifier_member(&self, name: &str) -> Option<String> {
        read_identifier_member(self.root, name)
    }

    fn keyword_member(&self, name: &str) -> Option<String> {
        read_keyword_member(self.root, name)
    }

    pub(super) fn tool_name(&self) -> String {
        self.identifier_member("tool_name").unwrap_or_else(|| "unknown".to_owned())
    }

    /// Returns whether the hook is about a tool with which Claude Code asks its user for more than a permission.
    pub(super) fn is_interactive_tool(&self) -> bool {
        self.agent == CodingAgent::ClaudeCode && matches!(self.tool_name().as_str(), "AskUserQuestion" | "ExitPlanMode")
    }

    /// Returns whether the hook asks to apply a patch of Codex. Its `cwd` is then the session's, and not the patch's.
    pub(super) fn is_codex_patch(&self) -> bool {
        self.agent == CodingAgent::Codex && self.name == "PermissionRequest" && self.tool_name() == "apply_patch"
    }

    /// Returns the agent's id for the current turn, if the hook has one.
    pub(super) fn turn_id(&self) -> Option<String> {
        // Consumers close questions by their run, so a subagent needs its own. Only Codex gives it one.
        if self.agent != CodingAgent::Codex
            && self.name != "SubagentStart"
            && let Some(subagent) = self.identifier_member("agent_id")
        {
            return Some(subagent);
        }

        self.identifier_member(if self.agent == CodingAgent::QwenCode { "prompt_id" } else { "turn_id" })
    }

    /// Returns whether the hook says that the agent waits for the next prompt.
    pub(super) fn is_idle_notice(&self) -> bool {
        self.name == "Notification" && self.identifier_member("notification_type").as_deref() == Some("idle_prompt")
    }

    /// Returns whether the hook says that the user has pressed Esc in Claude Code.
    pub(super) fn is_claude_interrupt(&self) -> bool {
        self.agent == CodingAgent::ClaudeCode && self.name == "Interrupt"
    }

    /// Returns whether the hook ends a turn of Claude Code after which no subagent is running.
    pub(super) fn ends_all_work(&self) -> bool {
        let is_empty = |tasks: Value<'_>| tasks.kind == Kind::Array && tasks.elements().next().is_none();
        self.name == "Stop" && self.root.member("background_tasks").is_some_and(is_empty)
    }

    /// Returns the id of the subagent that caused the hook, or "" for the main agent.
    pub(super) fn subagent_id(&self) -> String {
        self.identifier_member("agent_id").unwrap_or_default()
    }

    /// Identifies what a question is about, so that the hook that reports its outcome can be matched with it. A
    /// permission request has no call id.
    pub(super) fn question_match_key(&self) -> String {
        match (self.identifier_member("mcp_server_name"), self.root.non_null_member("tool_input")) {
            (server, _) if self.name.starts_with("Elicitation") => {
                format!("{ELICITATION_PREFIX}{}", server.unwrap_or_default())
            }
            // The user's response changes the input of an interactive tool.
            (_, Some(input)) if !self.is_interactive_tool() => {
                format!("{} {}", self.tool_name(), canonical_json_digest(input))
            }
            _ => self.identifier_member("notification_type").unwrap_or_else(|| self.tool_name()),
        }
    }

    /// Returns whether the hook announces a running session again, after its context was compacted.
    pub(super) fn is_compaction(&self) -> bool {
        self.name == "SessionStart" && self.identifier_member("source").as_deref() == Some("compact")
    }

    /// Returns whether the session certainly has no earlier events.
    pub(super) fn starts_new_session(&self) -> bool {
        self.name == "SessionStart" && matches!(self.identifier_member("source").as_deref(), Some("startup" | "clear"))
    }

    /// Returns whether this hook begins the first session of an agent's process.
    pub(super) fn is_startup(&self) -> bool {
        self.name == "SessionStart" && matches!(self.identifier_member("source").as_deref(), Some("startup") | None)
    }
}

/// Returns a member that is a non-empty string.
pub(super) fn read_text_member(object: Value<'_>, name: &str) -> Option<String> {
    object.member(name).map(|value| attribute_text(value).into_owned()).filter(|text| !text.is_empty())
}

/// Returns a member that is a non-empty string for people to read.
pub(super) fn read_display_text_member(object: Value<'_>, name: &str) -> Option<String> {
    object.member(name).map(|value| string_value_lossy(value).into_owned()).filter(|text| !text.is_empty())
}

fn read_identifier_member(object: Value<'_>, name: &str) -> Option<String> {
    read_text_member(object, name).map(|word| word[..word.floor_char_boundary(NAME_BYTES_MAX)].to_owned())
}

/// Returns a member only if it is a machine token such as `rate_limit`, which is safe at any capture level.
fn read_keyword_member(object: Value<'_>, name: &str) -> Option<String> {
    read_identifier_member(object, name)
        .filter(|word| word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte)))
}

/// Completes an object and returns its JSON.
pub(super) fn finish_json(object: ObjectWriter) -> String {
    String::from_utf8_lossy(&object.finish()).into_owned()
}

/// Returns an object with one member, whose value is already JSON and keeps its bytes.
pub(super) fn object_with_member(name: &str, json: &[u8]) -> String {
    let mut object = ObjectWriter::default();
    object.raw(name, json);
    finish_json(object)
}

/// Returns an object with the members of `first` and then those of `second`, which has at least one.
pub(super) fn join_objects(first: &str, second: &str) -> String {
    match first.strip_suffix('}').zip(second.strip_prefix('{')) {
        Some((start, end)) if start != "{" => [start, ",", end].concat(),
        _ => second.to_owned(),
    }
}

/// An event that has no id or position yet.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct DraftEvent {
    pub(super) kind: String,
    pub(super) capture: String,
    pub(super) run: Option<String>,
    pub(super) subject: Option<String>,
    pub(super) cause: Option<String>,
    /// A JSON object.
    pub(super) data: String,
}

impl DraftEvent {
    pub(super) fn new(kind: &str, filter: ContentFilter<'_>, data: String) -> Self {
        Self { kind: kind.to_owned(), capture: filter.level.as_str().to_owned(), data, ..Self::default() }
    }

    /// Returns the prompt of a `run.started` event, which is already masked.
    pub(super) fn prompt(&self) -> Option<String> {
        value_at(&self.data, 0).and_then(|data| read_display_text_member(data, "prompt"))
    }

    /// Returns the payload with one more member, whose value is already JSON.
    pub(super) fn payload_with_member(&self, name: &str, json: &str) -> String {
        join_objects(&self.data, &object_with_member(name, json.as_bytes()))
    }
}

/// Returns the event for a hook that asks no question, or `None` if the hook has no event.
pub(super) fn map_hook_to_event(input: &HookInput<'_>, policy: &ContentPolicy) -> Option<DraftEvent> {
    let mut data = PayloadWriter { input, filter: policy.event_filter(), data: ObjectWriter::default(), subject: None };
    let is_qwen = input.agent == CodingAgent::QwenCode;
    let is_gemini = input.agent == CodingAgent::GeminiCli;

    let vendor_type;
    let kind = match input.name.as_str() {
        // Compaction is reported once, when it is complete. An elicitation's result only closes its question.
        "PreCompact" | "ElicitationResult" => return None,
        // Qwen Code reports a task once more after it has saved it.
        "TaskCreated" | "TaskCompleted"
            if is_qwen && input.identifier_member("phase").as_deref() == Some("validation") =>
        {
            return None;
        }
        "SessionStart" => {
            data.data.raw("client", json!({"name": input.agent.name()}).encode().as_bytes());
            data.copy_keyword_member("trigger", "source");
            data.data.optional("gen_ai.request.model", input.identifier_member("model").as_deref());
            if is_qwen {
                data.copy_keyword_member("permission_mode", "permission_mode");
            }
            data.copy_text_member("cwd", "cwd");
            data.write_session_label();
            "session.started"
        }
        "SessionEnd" => {
            data.data.string("reason", "normal");
            "session.ended"
        }
        "UserPromptSubmit" => {
            data.data.string("trigger", "user");
            let prompt = input.text_member("prompt").and_then(|prompt| data.filter.filter_prompt(&prompt));
            data.data.optional("prompt", prompt.as_deref());
            "run.started"
        }
        "Stop" => {
            data.copy_text_member("summary", if is_gemini { "prompt_response" } else { "last_assistant_message" });
            if is_qwen {
                data.copy_count_member("gen_ai.usage.input_tokens", "input_tokens");
            }
            "run.finished"
        }
        "StopFailure" => {
            let reason = input.keyword_member("error").unwrap_or_else(|| "error".to_owned());
            data.data.string("reason", &reason);
            let message = data.filtered_text("error_details").or_else(|| data.filtered_text("last_assistant_message"));
            if !is_qwen || message.is_some() {
                data.write_error(&reason, message.as_deref());
            }
            "run.failed"
        }
        "Interrupt" => {
            data.data.string("by", "user");
            "run.cancelled"
        }
        "PreToolUse" => {
            data.write_tool_fields();
            if let Some(arguments) = input.root.non_null_member("tool_input") {
                data.filter.write_arguments(&mut data.data, arguments);
            }
            "tool.requested"
        }
        "PostToolUse" => {
            data.write_tool_fields();
            if let Some(result) = input.root.non_null_member("tool_response") {
                data.filter.write_result(&mut data.data, result);
            }
            "tool.completed"
        }
        "PostToolUseFailure" if is_gemini => {
            data.write_tool_fields();
            let error = input.root.member("tool_response").and_then(|response| response.member("error"));
            let kind = error.and_then(|error| read_keyword_member(error, "type"));
            let message =
                error.and_then(|error| data.filter.filter_tool_output(&read_display_text_member(error, "message")?));
            data.write_error(kind.as_deref().unwrap_or("tool_error"), message.as_deref());
            "tool.failed"
        }
        "PostToolUseFailure" => {
            data.write_tool_fields();
            let is_interrupt = input.root.member("is_interrupt").is_some_and(|flag| flag.kind == Kind::True);
            let interrupt = if is_qwen { "interrupt" } else { "interrupted" };
            let message = input.text_member("error").and_then(|output| data.filter.filter_tool_output(&output));
            data.write_error(if is_interrupt { interrupt } else { "tool_error" }, message.as_deref());
            "tool.failed"
        }
        "PermissionDenied" => {
            // The hook's `reason` is free text, and this type has no field that may hold any.
            data.write_tool_fields();
            data.data.string("by", "policy");
            "tool.denied"
        }
        "SubagentStart" | "SubagentStop" => {
            data.subject = input.identifier_member("agent_id");
            data.data.optional("agent_type", input.identifier_member("agent_type").as_deref());
            if input.name == "SubagentStart" { "delegation.subagent.started" } else { "delegation.subagent.stopped" }
        }
        "PostCompact" => {
            data.copy_keyword_member("trigger", "trigger");
            "session.compacted"
        }
        "TaskCreated" | "TaskCompleted" => {
            data.write_task_fields();
            if input.name == "TaskCreated" { "progress.task.planned" } else { "progress.task.completed" }
        }
        "Notification" => {
            if is_qwen || is_gemini {
                data.subject = input.keyword_member("notification_type");
            } else {
                data.copy_keyword_member("phase", "notification_type");
            }
            data.copy_text_member("message", "message");
            "progress.status"
        }
        // `agent.idle` has no session, so a token that is limited to a prefix may not publish it.
        "TeammateIdle" if !input.has_prefix => "agent.idle",
        name => {
            if is_gemini && let Some(request) = input.root.member("llm_request") {
                data.data.optional("model", read_identifier_member(request, "model").as_deref());
            }
            vendor_type = format!("x.{}.session.{}", input.agent.name(), to_snake_case(name));
            &vendor_type
        }
    };

    Some(DraftEvent { subject: data.subject, ..DraftEvent::new(kind, data.filter, finish_json(data.data)) })
}

/// Returns the event for a message of the user that the agent has read during a turn. `message` is already masked.
pub(super) fn user_message_event(message: Option<&str>, filter: ContentFilter<'_>) -> DraftEvent {
    let mut data = ObjectWriter::default();
    data.string("phase", "user_message");
    data.optional("message", message);
    DraftEvent::new("progress.status", filter, finish_json(data))
}

/// Returns the event for a turn that the user has begun with a `slash_command` and its `argument`.
pub(super) fn slash_command_event(slash_command: &str, argument: &str, filter: ContentFilter<'_>) -> DraftEvent {
    let prompt = filter.filter_text(argument).map(|argument| format!("{slash_command} {argument}"));

    let mut data = ObjectWriter::default();
    data.string("trigger", "user");
    data.optional("prompt", prompt.as_deref());
    DraftEvent::new("run.started", filter, finish_json(data))
}

/// Copies members of a hook's input into an event's payload. Missing members are left out.
struct PayloadWriter<'a> {
    input: &'a HookInput<'a>,
    filter: ContentFilter<'a>,
    data: ObjectWriter,
    subject: Option<String>,
}

impl PayloadWriter<'_> {
    fn copy_keyword_member(&mut self, field: &str, member: &str) {
        self.data.optional(field, self.input.keyword_member(member).as_deref());
    }

    fn filtered_text(&self, member: &str) -> Option<String> {
        self.filter.filter_text(&self.input.text_member(member)?)
    }

    fn copy_text_member(&mut self, field: &str, member: &str) {
        let text = self.filtered_text(member);
        self.data.optional(field, text.as_deref());
    }

    /// Writes the session's title or the name of its directory, with the Git branch. The branch needs a field that the
    /// schema marks as sensitive: a relay would deliver any other field to consumers that may read only metadata.
    fn write_session_label(&mut self) {
        let directory = if self.filter.level >= Capture::Redacted { self.input.text_member("cwd") } else { None };
        let branch = directory.and_then(|directory| self.filter.filter_text(&host_and_branch::git_branch(&directory)?));
        let title = self.filtered_text("session_title");
        let label = branch.and_then(|branch| {
            let directory = || Some(self.filtered_text("cwd")?.rsplit('/').find(|name| !name.is_empty())?.to_owned());
            Some(format!("{} ({branch})", title.clone().or_else(directory)?))
        });
        self.data.optional("label", label.or(title).as_deref());
    }

    fn write_tool_fields(&mut self) {
        let mut tool = ObjectWriter::default();
        tool.string("name", &self.input.tool_name());
        tool.optional("call_id", self.input.identifier_member("tool_use_id").as_deref());
        self.data.raw("tool", &tool.finish());
        self.subject = Some(self.input.tool_name());
        self.copy_count_member("duration_ms", "duration_ms");
    }

    fn copy_count_member(&mut self, field: &str, member: &str) {
        let count = self.input.root.member(member).and_then(|value| integer(value.text));
        if let Some(count) = count.and_then(|count| u64::try_from(count).ok()) {
            self.data.number(field, count);
        }
    }

    fn write_error(&mut self, kind: &str, message: Option<&str>) {
        let mut error = ObjectWriter::default();
        error.string("type", kind);
        error.optional("message", message);
        self.data.raw("error", &error.finish());
    }

    fn write_task_fields(&mut self) {
        let is_qwen = self.input.agent == CodingAgent::QwenCode;
        self.subject = self.input.identifier_member(if is_qwen { "todo_id" } else { "task_id" });
        let title = self.filtered_text(if is_qwen { "todo_content" } else { "task_subject" });
        if is_qwen && title.is_none() {
            return;
        }
        let mut task = ObjectWriter::default();
        task.optional("id", self.subject.as_deref());
        task.optional("title", title.as_deref());
        self.data.raw("task", &task.finish());
    }
}

/// Turns a hook's name into a valid part of an event type.
fn to_snake_case(name: &str) -> String {
    let mut snake = String::new();
    let mut follows_word = false;
    for character in name.chars().take(NAME_BYTES_MAX) {
        snake.extend((follows_word && character.is_ascii_uppercase()).then_some('_'));
        snake.push(if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { '_' });
        follows_word = character.is_ascii_lowercase() || character.is_ascii_digit();
    }
    snake
}
