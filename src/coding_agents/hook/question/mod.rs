//! Maps the hooks that ask the user something to `attention.requested` (AEP-0002 Annex A, AEP-0006).
//!
//! All content belongs in `prompt` and `label`. A relay passes other members on to consumers limited to `metadata`.

pub(super) mod daemon_requests;
pub(super) mod mcp_form;
mod text;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Number};
use simd_json::json;
use simd_json::prelude::Writable;

use super::content_filter::ContentPolicy;
use super::event_mapping::{DraftEvent, HookInput, finish_json, read_display_text_member};
use super::host_and_branch;
use super::redaction::{TextKind, has_mask, is_patch};
use super::user_presence::PresenceSnapshot;
use crate::cli::CodingAgent;
use crate::client::event_attributes::string_value_lossy;
use crate::relay::event::Capture;
use crate::wire::json::{Kind, ObjectWriter, Value, unescape};
use mcp_form::{McpField, elicitation_form};
use text::QuestionText;

/// A longer request cannot be shown in full, so it cannot be approved through the relay.
const PROMPT_BYTES_MAX: usize = 256 << 10;
/// A prompt that cannot be shown in full is truncated to this.
const SHORT_PROMPT_BYTES_MAX: usize = PROMPT_BYTES_MAX / 8;

pub(super) const NO_DECISION: &str = "the agent takes this answer only in its terminal";
const TOO_LARGE: &str = "the request is too large to show in full";

const OPTIONS: &str = r#"[{"id":"allow","label":"Allow"},{"id":"deny","label":"Deny"}]"#;

pub(super) struct AgentQuestion {
    /// The event, whose payload still lacks `respond_via` and `expires_at`.
    pub(super) event: DraftEvent,
    /// Why the question can be answered only in the agent's terminal, if that is so.
    pub(super) terminal_only: Option<&'static str>,
    /// Missing if the agent has no terminal.
    pub(super) presence: Option<PresenceSnapshot>,
    /// What the ids in an MCP server's form stand for.
    pub(super) mcp_fields: Vec<McpField>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FormField {
    pub(super) id: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    label: String,
    pub(super) required: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) other: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) multi: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) choices: Vec<FormChoice>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) min: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max: Option<Number>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) integer: bool,
    /// The limits of a value's size, and a text's `format` and `single_line`.
    #[serde(flatten)]
    pub(super) constraints: Map<String, serde_json::Value>,
    /// The field's part of the form's [`mcp_form::ChoiceAliases`].
    #[serde(skip)]
    pub(super) aliases: BTreeMap<String, String>,
}

impl FormField {
    /// Returns the id of the choice that an answer names by its id or its alias.
    pub(super) fn choice_id(&self, given: &str) -> Option<&str> {
        let mut ids = self.choices.iter().map(|choice| &choice.id);
        ids.find(|id| *id == given).or_else(|| self.aliases.get(given)).map(String::as_str)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FormChoice {
    pub(super) id: String,
    /// The choice's name on one line, followed by its description if it has one.
    label: String,
}

impl FormChoice {
    fn new(text: &mut QuestionText<'_>, id: String, name: Option<String>, description: Option<String>) -> Self {
        let mut label = text.filter_label(name, &id).replace('\n', " ");
        label.extend(
            description.and_then(|description| text.filter_description(&description)).map(|shown| format!("\n{shown}")),
        );
        Self { id, label }
    }

    fn name(&self) -> &str {
        first_line(&self.label)
    }

    /// Returns whether an answer's text equals this choice's name or its whole label.
    pub(super) fn matches_answer(&self, answer: &str, equals: fn(&str, &str) -> bool) -> bool {
        equals(self.name(), answer) || equals(&self.label, answer)
    }
}

fn first_line(label: &str) -> &str {
    label.split_once('\n').map_or(label, |(name, _)| name)
}

/// Appends its position in the list to each label's first line that masking has made equal to another.
fn number_equal_names<'a>(labels: impl Iterator<Item = &'a mut String>) {
    let mut by_name = HashMap::<String, Vec<_>>::new();
    for (label, number) in labels.zip(1_usize..).filter(|(label, _)| has_mask(first_line(label))) {
        by_name.entry(first_line(label).to_owned()).or_default().push((label, number));
    }

    for (name, equal) in by_name.into_iter().filter(|(_, equal)| equal.len() > 1) {
        equal.into_iter().for_each(|(label, number)| label.insert_str(name.len(), &format!(" ({number})")));
    }
}

/// A question's prompt, without the warning.
struct QuestionPrompt {
    text: String,
    /// The position of the shell command within `text`, in code points.
    command: Option<Range<usize>>,
}

impl QuestionPrompt {
    /// Appends the command or the file that the question is about.
    fn append_command_or_file(&mut self, target: &str, is_command: bool) {
        self.text += " — ";
        self.command = is_command.then(|| {
            let start = self.text.chars().count();
            start..start + target.chars().count()
        });
        self.text += target;
    }
}

impl From<String> for QuestionPrompt {
    fn from(text: String) -> Self {
        Self { text, command: None }
    }
}

impl AgentQuestion {
    /// Returns the question that a hook asks, if it asks one.
    pub(super) fn from_hook(input: &HookInput<'_>, policy: &ContentPolicy) -> Option<Self> {
        let mut text = QuestionText::new(policy.question_filter());
        match input.name.as_str() {
            "PermissionRequest" if is_user_question(input) => Some(ask_user_question_form(input, text)),
            // A decision cannot carry the user's choices to Qwen Code.
            "PermissionRequest" if input.agent == CodingAgent::QwenCode && input.tool_name() == "ask_user_question" => {
                let question = Self::new(input, &text, "input", Some(input.tool_name()), None, None);
                Some(question.into_terminal_only("only the terminal can answer this tool"))
            }
            "PermissionRequest" => Some(permission_question(input, text)),
            "Elicitation" if input.agent == CodingAgent::ClaudeCode => Some(elicitation_form(input, text)),
            // Other notifications do not block the agent.
            "Notification" => {
                let kind = match input.identifier_member("notification_type")?.as_str() {
                    "ToolPermission" if input.agent == CodingAgent::GeminiCli => {
                        return Some(confirmation_question(input, text));
                    }
                    "permission_prompt" => "permission",
                    "elicitation_dialog" if input.agent != CodingAgent::QwenCode => "input",
                    _ => return None,
                };

                let prompt =
                    input.text_member("message").and_then(|message| text.filter_prose(&message)).map(Into::into);
                Some(Self::new(input, &text, kind, None, prompt, None).into_terminal_only(NO_DECISION))
            }
            _ => None,
        }
    }

    /// Builds the form for a tool's multiple-choice questions.
    pub(super) fn from_user_questions(input: &HookInput<'_>, policy: &ContentPolicy) -> Self {
        ask_user_question_form(input, QuestionText::new(policy.question_filter()))
    }

    /// Builds a question of the kind `input` that shows `prompt`, as far as the capture level allows.
    pub(super) fn new_input_question(
        input: &HookInput<'_>,
        policy: &ContentPolicy,
        subject: Option<String>,
        prompt: Option<String>,
    ) -> Self {
        let mut text = QuestionText::new(policy.question_filter());
        let prompt = prompt.and_then(|prompt| text.filter_prose(&prompt)).map(Into::into);
        Self::new(input, &text, "input", subject, prompt, None)
    }

    /// Builds a question. Without a `prompt`, it gets one that reveals no content. `answers` is one more member of
    /// the payload, with its JSON. `text` must have filtered all of the question's content.
    fn new(
        input: &HookInput<'_>,
        text: &QuestionText<'_>,
        kind: &str,
        subject: Option<String>,
        prompt: Option<QuestionPrompt>,
        answers: Option<(&str, &str)>,
    ) -> Self {
        let about = subject.as_ref().map(|subject| format!(": {subject}")).unwrap_or_default();
        let mut prompt = prompt.unwrap_or_else(|| format!("{} requests {kind}{about}", input.agent.name()).into());
        prompt.text.extend(text.masking_warning().map(|warning| format!("\n{warning}")));
        let mut data = ObjectWriter::default();
        data.string("kind", kind);
        data.string("prompt", &prompt.text);
        if let Some(Range { start, end }) = prompt.command {
            data.raw("command_range", json!([start, end]).encode().as_bytes());
        }
        if let Some((name, answers)) = answers {
            data.raw(name, answers.as_bytes());
        }
        let event =
            DraftEvent { subject, ..DraftEvent::new("attention.requested", text.content_filter(), finish_json(data)) };
        Self { event, terminal_only: None, presence: None, mcp_fields: Vec::new() }
    }

    /// Builds a form. `fields` is missing if one of them cannot be represented.
    fn new_form_question(
        input: &HookInput<'_>,
        text: &QuestionText<'_>,
        subject: Option<String>,
        prompt: String,
        mut fields: Option<Vec<FormField>>,
    ) -> Self {
        number_equal_names(fields.iter_mut().flatten().map(|field| &mut field.label));
        let reason = match fields.and_then(|all| simd_json::to_string(&all).ok()) {
            Some(json) if prompt.len() + json.len() > PROMPT_BYTES_MAX => TOO_LARGE,
            Some(json) => return Self::new(input, text, "form", subject, Some(prompt.into()), Some(("fields", &json))),
            None => "the request cannot be shown as a form",
        };
        Self::new(input, text, "input", subject, Some(prompt.into()), None).into_terminal_only(reason)
    }

    pub(super) fn into_terminal_only(self, reason: &'static str) -> Self {
        Self { terminal_only: Some(reason), ..self }
    }
}

/// Returns whether a permission request is Claude Code's way of asking the user multiple-choice questions.
pub(super) fn is_user_question(input: &HookInput<'_>) -> bool {
    input.agent == CodingAgent::ClaudeCode && input.tool_name() == "AskUserQuestion"
}

/// Builds a permission request whose prompt shows every argument of the tool.
fn permission_question(input: &HookInput<'_>, mut text: QuestionText<'_>) -> AgentQuestion {
    let tool = input.tool_name();
    if text.content_filter().level < Capture::Redacted {
        return AgentQuestion::new(input, &text, "permission", Some(tool), None, Some(("options", OPTIONS)));
    }

    let mut prompt = QuestionPrompt::from(format!("Permission requested: {tool}"));
    match input.root.non_null_member("tool_input") {
        Some(arguments) if arguments.kind == Kind::Object => {
            let mut rest: Vec<_> = arguments.members().filter(|member| member.value.kind != Kind::Null).collect();
            let mut take = |name: &str| Some(rest.remove(rest.iter().position(|member| member.name == name)?));
            if let Some(main) = take("command").or_else(|| take("file_path")) {
                let target = text.format_argument(arguments, main.name, main.value);
                prompt.append_command_or_file(&target, is_shell_command(main.name, main.value));
                let description =
                    take("description").map(|member| text.format_value(member.value, Some(TextKind::Prose)));
                prompt.text.extend(description.map(|description| format!(" ({description})")));
            }

            for member in rest {
                let name = unescape(member.name).unwrap_or(member.name.into());
                let value = text.format_argument(arguments, &name, member.value);
                prompt.text +=
                    &format!("\n{}: {value}", text.format_permission_request_part(&name, TextKind::Argument));
            }
        }
        Some(arguments) => {
            prompt.append_command_or_file(&text.format_value(arguments, Some(TextKind::Argument)), false)
        }
        None => {}
    }

    if let Some(directory) = &input.directory {
        prompt.text +=
            &format!("\nWorking directory: {}", text.format_permission_request_part(directory, TextKind::Argument));
        let branch = host_and_branch::git_branch(directory);
        prompt.text.extend(branch.map(|branch| {
            format!("\nGit branch: {}", text.format_permission_request_part(&branch, TextKind::Argument))
        }));
    }

    if text.was_truncated() || prompt.text.len() > PROMPT_BYTES_MAX {
        let prompt =
            format!("{}… [truncated]", &prompt.text[..prompt.text.floor_char_boundary(SHORT_PROMPT_BYTES_MAX)]);
        return AgentQuestion::new(input, &text, "permission", Some(tool), Some(prompt.into()), None)
            .into_terminal_only(TOO_LARGE);
    }

    AgentQuestion::new(input, &text, "permission", Some(tool), Some(prompt), Some(("options", OPTIONS)))
}

/// Builds the question for a confirmation that Gemini CLI shows in its terminal.
fn confirmation_question(input: &HookInput<'_>, mut text: QuestionText<'_>) -> AgentQuestion {
    let details = input.root.non_null_member("details");
    let title =
        details.and_then(|details| read_display_text_member(details, "title")).or_else(|| input.text_member("message"));
    let prompt = title.and_then(|title| text.filter_prose(&title)).map(|title| {
        let target = ["command", "filePath"].into_iter().find_map(|name| {
            let value = details?.non_null_member(name).filter(|value| value.text.len() <= SHORT_PROMPT_BYTES_MAX)?;
            Some((text.format_argument(details?, name, value), is_shell_command(name, value)))
        });
        let mut prompt = QuestionPrompt::from(title);
        if let Some((target, is_command)) = target {
            prompt.append_command_or_file(&target, is_command);
        }
        prompt
    });
    AgentQuestion::new(input, &text, "permission", None, prompt, None).into_terminal_only(NO_DECISION)
}

/// Returns whether a tool's argument is a command, as text or as a list of words.
fn is_shell_command(name: &str, value: Value<'_>) -> bool {
    name == "command" && matches!(value.kind, Kind::String | Kind::Array) && !is_patch(&string_value_lossy(value))
}

pub(super) fn array_elements<'a>(object: Value<'a>, name: &str) -> impl Iterator<Item = Value<'a>> + use<'a> {
    object.member(name).into_iter().flat_map(|list| list.elements())
}

/// Returns the multiple-choice questions in a tool's arguments.
pub(super) fn user_questions<'a>(input: &HookInput<'a>) -> impl Iterator<Item = Value<'a>> + use<'a> {
    input.root.member("tool_input").into_iter().flat_map(|arguments| array_elements(arguments, "questions"))
}

/// Returns the text of one of the [`user_questions`].
pub(super) fn question_wording(question: Value<'_>) -> Option<String> {
    read_display_text_member(question, "question").or_else(|| read_display_text_member(question, "title"))
}

/// Returns the name of an option, which is an object or a string.
pub(super) fn option_label(option: Value<'_>) -> Option<String> {
    option.string_lossy().map(String::from).or_else(|| read_display_text_member(option, "label"))
}

/// Returns the id of an option. An answer carries ids and typed text alike, so the id must differ from a typed number,
/// although the protocol's mapping fixture has plain numbers.
pub(super) fn option_id(number: usize) -> String {
    format!("option-{number}")
}

/// Builds one form for all [`user_questions`] of a call. Fields and choices are numbered from 1.
fn ask_user_question_form(input: &HookInput<'_>, mut text: QuestionText<'_>) -> AgentQuestion {
    let field = |(question, number): (Value<'_>, usize)| {
        let id = number.to_string();
        let asked = question_wording(question)?;
        let asked = read_display_text_member(question, "header")
            .map_or_else(|| asked.clone(), |header| format!("{header}: {asked}"));
        let choices = array_elements(question, "options").zip(1_usize..).map(|(option, number)| {
            FormChoice::new(
                &mut text,
                option_id(number),
                option_label(option),
                read_display_text_member(option, "description"),
            )
        });
        let mut choices: Vec<FormChoice> = choices.collect();
        number_equal_names(choices.iter_mut().map(|choice| &mut choice.label));
        let is_select = !choices.is_empty();
        Some(FormField {
            label: text.filter_label(Some(asked), &id),
            id,
            kind: if is_select { "select" } else { "string" }.to_owned(),
            required: true,
            other: is_select,
            multi: is_select && question.member("multiSelect").is_some_and(|flag| flag.kind == Kind::True),
            choices,
            ..FormField::default()
        })
    };
    let fields: Option<Vec<FormField>> = user_questions(input).zip(1_usize..).map(field).collect();
    let fields = fields.filter(|all| !all.is_empty());
    let prompt = match fields.as_ref().map_or(0, Vec::len) {
        0 | 1 => format!("{} asks a question", input.agent.name()),
        count => format!("{} asks {count} questions", input.agent.name()),
    };

    // A notification shows only the prompt.
    let wordings: Vec<String> = user_questions(input).filter_map(question_wording).collect();
    let shows_wordings = input.agent == CodingAgent::Codex && !wordings.is_empty();
    let prompt = shows_wordings.then(|| text.filter_prose(&wordings.join("\n"))).flatten().unwrap_or(prompt);

    AgentQuestion::new_form_question(input, &text, Some(input.tool_name()), prompt, fields)
}
