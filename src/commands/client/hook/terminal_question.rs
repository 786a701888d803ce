//! Recognizes the questions that an agent lets its user answer only in the terminal, although a hook reports them.

use serde::Deserialize;

use super::content_filter::ContentPolicy;
use super::event_mapping::HookInput;
use super::question::{AgentQuestion, NO_DECISION};
use crate::ops::config::CodingAgent;

/// The tool with which Codex asks its user. It has no `PermissionRequest`.
pub(super) const CODEX_INPUT_TOOL: &str = "request_user_input";
/// The tools whose `requiresUserInteraction` makes Qwen Code ignore a hook's approval.
const QWEN_CODE_INTERACTIVE_TOOLS: [&str; 3] = ["ask_user_question", "exit_plan_mode", "propose_goal"];

/// Returns the question that a hook asks, if it asks one. Extends [`AgentQuestion::from_hook`] by this module's questions.
pub(super) fn question_from_hook(input: &HookInput<'_>, policy: &ContentPolicy) -> Option<AgentQuestion> {
    let notification = input.identifier_member("notification_type");
    match (input.agent, input.name.as_str(), notification.as_deref()) {
        (CodingAgent::Codex, "PreToolUse", _) if input.tool_name() == CODEX_INPUT_TOOL => Some(
            AgentQuestion::new_input_question(input, policy, Some(input.tool_name()), format_codex_questions(input))
                .into_terminal_only(NO_DECISION),
        ),
        (CodingAgent::ClaudeCode, "Notification", Some("agent_needs_input" | "elicitation_url_dialog")) => Some(
            AgentQuestion::new_input_question(input, policy, None, input.text_member("message"))
                .into_terminal_only(NO_DECISION),
        ),
        (CodingAgent::QwenCode, "PermissionRequest", _)
            if QWEN_CODE_INTERACTIVE_TOOLS.contains(&&*input.tool_name()) =>
        {
            let mut question = AgentQuestion::from_hook(input, policy)?;
            question.terminal_only.get_or_insert(NO_DECISION);
            Some(question)
        }
        _ => AgentQuestion::from_hook(input, policy),
    }
}

/// Returns the questions of a [`CODEX_INPUT_TOOL`] call as text, with one line for each choice.
fn format_codex_questions(input: &HookInput<'_>) -> Option<String> {
    #[derive(Deserialize)]
    struct CodexQuestions {
        questions: Vec<CodexQuestion>,
    }
    #[derive(Deserialize)]
    struct CodexQuestion {
        question: String,
        options: Option<Vec<CodexChoice>>,
    }
    #[derive(Deserialize)]
    struct CodexChoice {
        label: String,
        description: Option<String>,
    }
    let mut arguments = input.root.member("tool_input")?.text.as_bytes().to_vec();
    let CodexQuestions { questions } = simd_json::from_slice(&mut arguments).ok()?;
    let mut lines = Vec::new();
    for CodexQuestion { question, options } in questions {
        lines.push(question);
        for CodexChoice { label, description } in options.into_iter().flatten() {
            lines.push(format!("• {label}{}", description.map(|text| format!(" — {text}")).unwrap_or_default()));
        }
    }
    (!lines.is_empty()).then(|| lines.join("\n"))
}
