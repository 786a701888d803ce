//! Maps the hooks that ask the user something to `attention.requested` (AEP-0002 Annex A, AEP-0006).

use serde::{Deserialize, Serialize};

use super::content::{ContentFilter, ContentPolicy};
use super::mapping::{DraftEvent, HookInput, json, text_of};
use super::origin;
use super::redaction::{SECRET, TextKind};
use crate::commands::client::attributes::attribute_text;
use crate::ops::config::CodingAgent;
use crate::relay::event::Capture;
use crate::wire::json::{Kind, ObjectWriter, Value, unescape};

/// A longer request cannot be shown in full, so it cannot be approved through the relay.
const PROMPT_BYTES_MAX: usize = 256 << 10;

const OPTIONS: &str = r#"[{"id":"allow","label":"Allow"},{"id":"deny","label":"Deny"}]"#;
const DOUBTFUL_MASK: &str = "Warning: a masked part of this request may be a command or a target rather than a \
                             secret, so the request may do more than is shown.";

pub(super) struct AgentQuestion {
    /// The event, whose payload still lacks `respond_via` and `expires_at`.
    pub(super) event: DraftEvent,
    /// Why the question can be answered only in the agent's terminal, if that is so.
    pub(super) terminal_only: Option<&'static str>,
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
    pub(super) min: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max: Option<f64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FormChoice {
    pub(super) id: String,
    pub(super) label: String,
}

impl AgentQuestion {
    /// Returns the question that a hook asks, if it asks one.
    pub(super) fn of(input: &HookInput<'_>, policy: &ContentPolicy) -> Option<Self> {
        let filter = policy.questions();
        match input.name.as_str() {
            "PermissionRequest" if is_user_question(input) => Some(user_questions(input, filter)),
            // A decision cannot carry the user's choices to Qwen Code.
            "PermissionRequest" if input.agent == CodingAgent::QwenCode && input.tool() == "ask_user_question" => {
                let question = Self::new(input, filter, "input", Some(input.tool()), None, None);
                Some(question.in_terminal("only the terminal can answer this tool"))
            }
            "PermissionRequest" => Some(permission(input, filter)),
            "Elicitation" if input.agent == CodingAgent::ClaudeCode => Some(elicitation(input, filter)),
            // Other notifications do not block the agent.
            "Notification" => {
                let kind = match input.word("notification_type")?.as_str() {
                    "ToolPermission" if input.agent == CodingAgent::GeminiCli => {
                        return Some(confirmation(input, filter));
                    }
                    _ if input.agent == CodingAgent::QwenCode => return None,
                    "permission_prompt" => "permission",
                    "elicitation_dialog" => "input",
                    _ => return None,
                };
                let prompt = input.text("message").and_then(|message| filter.text(&message));
                Some(Self::new(input, filter, kind, None, prompt, None).in_terminal("a notification takes no answer"))
            }
            _ => None,
        }
    }

    /// Builds a question. Without a `prompt`, it gets one that reveals no content. `answers` is one more member of
    /// the payload, with its JSON.
    fn new(
        input: &HookInput<'_>,
        filter: ContentFilter<'_>,
        kind: &str,
        subject: Option<String>,
        prompt: Option<String>,
        answers: Option<(&str, &str)>,
    ) -> Self {
        let about = subject.as_ref().map(|subject| format!(": {subject}")).unwrap_or_default();
        let mut data = ObjectWriter::default();
        data.string("kind", kind);
        data.string("prompt", &prompt.unwrap_or_else(|| format!("{} requests {kind}{about}", input.agent.name())));
        if let Some((name, answers)) = answers {
            data.raw(name, answers.as_bytes());
        }
        let event = DraftEvent { subject, ..DraftEvent::new("attention.requested", filter, json(data)) };
        Self { event, terminal_only: None }
    }

    fn form(input: &HookInput<'_>, filter: ContentFilter<'_>, subject: Option<String>, form: FormContent) -> Self {
        let FormContent { prompt, fields } = form;
        match fields.filter(|fields| !fields.is_empty()).and_then(|fields| simd_json::to_string(&fields).ok()) {
            Some(fields) => Self::new(input, filter, "form", subject, Some(prompt), Some(("fields", &fields))),
            None => Self::new(input, filter, "input", subject, Some(prompt), None)
                .in_terminal("the request cannot be shown as a form"),
        }
    }

    fn in_terminal(self, reason: &'static str) -> Self {
        Self { terminal_only: Some(reason), ..self }
    }
}

/// A form's title, and its fields unless one of them cannot be represented.
struct FormContent {
    prompt: String,
    fields: Option<Vec<FormField>>,
}

/// Returns whether a permission request is Claude Code's way of asking the user multiple-choice questions.
pub(super) fn is_user_question(input: &HookInput<'_>) -> bool {
    input.agent == CodingAgent::ClaudeCode && input.tool() == "AskUserQuestion"
}

/// Builds a permission request whose prompt shows every argument of the tool.
fn permission(input: &HookInput<'_>, filter: ContentFilter<'_>) -> AgentQuestion {
    let tool = input.tool();
    let mut request = RequestText { filter, is_too_long: false, is_doubtful: false };
    let mut prompt = format!("Permission requested: {tool}");
    match input.root.present("tool_input") {
        _ if filter.level < Capture::Redacted => {}
        Some(arguments) if arguments.kind == Kind::Object => {
            let mut rest: Vec<_> = arguments.members().filter(|member| member.value.kind != Kind::Null).collect();
            let mut take = |name: &str| Some(rest.remove(rest.iter().position(|member| member.name == name)?));
            if let Some(main) = take("command").or_else(|| take("file_path")) {
                prompt += &format!(" — {}", request.argument(arguments, main.name, main.value));
                let description = take("description").map(|member| request.value(member.value, Some(TextKind::Prose)));
                prompt.extend(description.map(|description| format!(" ({description})")));
            }
            for member in rest {
                let name = unescape(member.name).unwrap_or(member.name.into());
                let value = request.argument(arguments, &name, member.value);
                prompt += &format!("\n{}: {value}", request.text(&name, TextKind::Argument));
            }
        }
        Some(arguments) => prompt += &format!(" — {}", request.value(arguments, Some(TextKind::Argument))),
        None => {}
    }
    if let Some(directory) = input.text("cwd") {
        prompt += &format!("\nWorking directory: {}", request.text(&directory, TextKind::Argument));
        prompt.extend(
            origin::git_branch(&directory)
                .map(|branch| format!("\nGit branch: {}", request.text(&branch, TextKind::Argument))),
        );
    }
    if request.is_doubtful {
        prompt += &format!("\n{DOUBTFUL_MASK}");
    }
    if request.is_too_long || prompt.len() > PROMPT_BYTES_MAX {
        let prompt = format!("{}… [truncated]", &prompt[..prompt.floor_char_boundary(PROMPT_BYTES_MAX / 8)]);
        return AgentQuestion::new(input, filter, "permission", Some(tool), Some(prompt), None)
            .in_terminal("the request is too large to show in full");
    }
    let prompt = (filter.level >= Capture::Redacted).then_some(prompt);
    AgentQuestion::new(input, filter, "permission", Some(tool), prompt, Some(("options", OPTIONS)))
}

/// Builds the question for a confirmation that Gemini CLI shows in its terminal.
fn confirmation(input: &HookInput<'_>, filter: ContentFilter<'_>) -> AgentQuestion {
    let details = input.root.present("details");
    let title = details.and_then(|details| text_of(details, "title")).or_else(|| input.text("message"));
    let prompt = title.and_then(|title| filter.text(&title)).map(|title| {
        let mut request = RequestText { filter, is_too_long: false, is_doubtful: false };
        let target = ["command", "filePath"].into_iter().find_map(|name| {
            let value = details?.present(name).filter(|value| value.text.len() <= PROMPT_BYTES_MAX / 8)?;
            Some(format!(" — {}", request.argument(details?, name, value)))
        });
        let warning = if request.is_doubtful { format!("\n{DOUBTFUL_MASK}") } else { String::new() };
        format!("{title}{}{warning}", target.unwrap_or_default())
    });
    AgentQuestion::new(input, filter, "permission", None, prompt, None).in_terminal("a notification takes no answer")
}

/// Filters the parts of a permission request one by one, so that a mask cannot extend into the next part.
struct RequestText<'a> {
    filter: ContentFilter<'a>,
    is_too_long: bool,
    is_doubtful: bool,
}

impl RequestText<'_> {
    fn text(&mut self, text: &str, kind: TextKind) -> String {
        self.is_too_long |= text.len() > PROMPT_BYTES_MAX;
        let shown = self.filter.text_within(text, kind, PROMPT_BYTES_MAX).unwrap_or_default();
        self.is_doubtful |= shown.is_doubtful;
        shown.text
    }

    /// Formats a value of this `kind`. Without a kind, the value is a secret.
    fn value(&mut self, value: Value<'_>, kind: Option<TextKind>) -> String {
        let Some(kind) = self.filter.unless_masked(kind) else {
            // A whole structure may hold more than a secret.
            self.is_doubtful |= matches!(value.kind, Kind::Array | Kind::Object);
            return SECRET.to_owned();
        };
        match value.kind {
            Kind::String => self.text(&attribute_text(value), kind),
            Kind::Array => {
                let mut previous = None;
                let elements = value
                    .elements()
                    .map(|element| self.nested(element, kind.of_element(previous.replace(element), element)));
                format!("[{}]", elements.collect::<Vec<_>>().join(", "))
            }
            Kind::Object => {
                let members = value.members().map(|member| {
                    let name = unescape(member.name).unwrap_or(member.name.into());
                    let shown = self.nested(member.value, kind.of_member(value, &name, member.value));
                    format!("{}: {shown}", self.text(&name, TextKind::Argument))
                });
                format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
            }
            _ => value.text.to_owned(),
        }
    }

    /// Formats a value within an array or object, where strings need quotes to show where they end.
    fn nested(&mut self, value: Value<'_>, kind: Option<TextKind>) -> String {
        let text = self.value(value, kind);
        if value.kind == Kind::String { format!("{text:?}") } else { text }
    }

    /// Formats the tool's argument `name`.
    fn argument(&mut self, arguments: Value<'_>, name: &str, value: Value<'_>) -> String {
        self.value(value, TextKind::Argument.of_member(arguments, name, value))
    }
}

pub(super) fn elements<'a>(object: Value<'a>, name: &str) -> impl Iterator<Item = Value<'a>> + use<'a> {
    object.member(name).into_iter().flat_map(|list| list.elements())
}

/// Returns a label as the capture level allows it. Below `redacted`, the id stands in for it.
fn label(filter: ContentFilter<'_>, text: Option<String>, id: &str) -> String {
    text.and_then(|text| filter.text(&text)).unwrap_or_else(|| id.to_owned())
}

/// Builds one form for all questions of an `AskUserQuestion` call. Fields and choices are numbered from 1.
fn user_questions(input: &HookInput<'_>, filter: ContentFilter<'_>) -> AgentQuestion {
    let questions = input.root.member("tool_input").into_iter().flat_map(|arguments| elements(arguments, "questions"));
    let field = |(question, number): (Value<'_>, usize)| {
        let id = number.to_string();
        let text = text_of(question, "question")?;
        let text = text_of(question, "header").map_or_else(|| text.clone(), |header| format!("{header}: {text}"));
        let choices = elements(question, "options").zip(1_usize..).map(|(option, number)| {
            let id = number.to_string();
            FormChoice { label: label(filter, text_of(option, "label"), &id), id }
        });
        let choices: Vec<FormChoice> = choices.collect();
        let is_select = !choices.is_empty();
        Some(FormField {
            label: label(filter, Some(text), &id),
            id,
            kind: if is_select { "select" } else { "string" }.to_owned(),
            required: true,
            other: is_select,
            multi: is_select && question.member("multiSelect").is_some_and(|flag| flag.kind == Kind::True),
            choices,
            ..FormField::default()
        })
    };
    let fields: Option<Vec<FormField>> = questions.zip(1_usize..).map(field).collect();
    let prompt = match fields.as_ref().map_or(0, Vec::len) {
        0 | 1 => format!("{} asks a question", input.agent.name()),
        count => format!("{} asks {count} questions", input.agent.name()),
    };
    AgentQuestion::form(input, filter, Some(input.tool()), FormContent { prompt, fields })
}

/// Builds a form from the schema that an MCP server asks the user to fill in.
fn elicitation(input: &HookInput<'_>, filter: ContentFilter<'_>) -> AgentQuestion {
    let schema = input.root.present("requested_schema").or_else(|| input.root.present("requestedSchema"));
    let fields: Option<Vec<FormField>> = schema.and_then(|schema| {
        let properties = schema.member("properties")?.members();
        let field = |name: &str, property| {
            let id = unescape(name).ok()?.into_owned();
            let required = elements(schema, "required").any(|name| attribute_text(name) == id);
            elicited_field(id, required, property, filter)
        };
        properties.map(|property| field(property.name, property.value)).collect()
    });
    let prompt = input.text("message").and_then(|message| filter.text(&message)).unwrap_or_else(|| {
        let count = fields.as_ref().map_or(0, Vec::len);
        format!("{} requests input ({count} field{})", input.agent.name(), if count == 1 { "" } else { "s" })
    });
    AgentQuestion::form(input, filter, input.word("mcp_server_name"), FormContent { prompt, fields })
}

fn elicited_field(id: String, required: bool, property: Value<'_>, filter: ContentFilter<'_>) -> Option<FormField> {
    let kind = text_of(property, "type").unwrap_or_else(|| "string".to_owned());
    let multi = kind == "array";
    let item = if multi { property.member("items")? } else { property };
    let mut names = elements(item, "enumNames").map(|name| attribute_text(name).into_owned());
    let plain = elements(item, "enum").map(|value| (Some(value), names.next()));
    let titled = elements(item, "oneOf").chain(elements(item, "anyOf"));
    let choices = plain.chain(titled.map(|choice| (choice.member("const"), text_of(choice, "title"))));
    let choices = choices.map(|(value, title)| {
        let id = value?.string()?.into_owned();
        Some(FormChoice { label: label(filter, title, &id), id })
    });
    let choices: Vec<FormChoice> = choices.collect::<Option<_>>()?;
    let kind = match kind.as_str() {
        _ if !choices.is_empty() => "select",
        "integer" | "number" => "number",
        "boolean" => "boolean",
        "string" => "string",
        _ => return None,
    };
    let limit = |name: &str| property.member(name)?.text.parse::<f64>().ok().filter(|limit| limit.is_finite());
    Some(FormField {
        label: label(filter, text_of(property, "title"), &id),
        id,
        kind: kind.to_owned(),
        required,
        other: false,
        multi,
        choices,
        min: limit("minimum"),
        max: limit("maximum"),
    })
}
