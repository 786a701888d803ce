//! Recognizes the questions that a hook reports, but for which the agent takes no answer from that hook.

use super::codex_input;
use super::content_filter::ContentPolicy;
use super::event_mapping::HookInput;
use super::question::{AgentQuestion, NO_DECISION};
use crate::cli::CodingAgent;

/// The tools whose `requiresUserInteraction` always makes Qwen Code ignore a hook's approval.
const QWEN_CODE_INTERACTIVE_TOOLS: [&str; 5] =
    ["ask_user_question", "exit_plan_mode", "propose_goal", "subscribe_mcp_event", "video_gen"];

/// Returns the question that a hook asks, if it asks one. Extends [`AgentQuestion::from_hook`] by this module's
/// questions.
pub(super) fn question_from_hook(input: &HookInput<'_>, policy: &ContentPolicy) -> Option<AgentQuestion> {
    let notification = input.identifier_member("notification_type");
    match (input.agent, input.name.as_str(), notification.as_deref()) {
        (CodingAgent::Codex, ..) if codex_input::is_question(input) => Some(
            AgentQuestion::new_input_question(
                input,
                policy,
                Some(input.tool_name()),
                codex_input::format_questions(input),
            )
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
