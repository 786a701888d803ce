//! Decides which questions a hook shows to be over. A step of one agent says nothing about another agent's question.

use simd_json::json;
use simd_json::prelude::Writable;

use super::questions::NO_LONGER_ASKED;
use super::{LockedSession, OpenQuestion, QuestionEnd, QuestionStage};
use crate::coding_agents::hook::codex_input::{self, INPUT_TOOL, MESSAGE_TOOL};
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput};
use crate::coding_agents::hook::{claude_transcript, codex_transcript};
use crate::ops::clock::now_ms;
use crate::ops::config::CodingAgent;

/// How long a message of Codex that asks nothing stays open while Codex keeps working.
const STATEMENT_MS: u64 = 5 * 60 * 1000;

impl LockedSession<'_> {
    /// Closes the questions that a hook shows to be over, because the agent has moved on.
    pub(crate) fn close_obsolete_questions(&mut self, input: &HookInput<'_>) {
        if self.state.questions.is_empty() {
            return;
        }

        // A hook that timed out before its question was published has left that question behind.
        let queued = self.questions().iter().filter(|open| open.stage == QuestionStage::Queued);
        let abandoned =
            queued.filter(|open| !self.files.is_hook_waiting_for_answer(&open.id)).map(|open| open.id.clone());
        for id in abandoned.collect::<Vec<_>>() {
            self.close_question(&id, &QuestionEnd::Unreachable("the relay was too slow"));
        }

        self.close_interrupted_questions(input);
        self.close_questions_of_stopped_subagents(input);
        self.close_old_statements(input);

        let topic = input.question_match_key();
        let subagent = input.subagent_id();
        let call =
            input.identifier_member("tool_use_id").and_then(|id| self.state.calls.iter().find(|call| call.id == id));

        let is_settled = |open: &&OpenQuestion| {
            let is_own = open.subagent == subagent;
            let is_in_terminal = open.stage == QuestionStage::InTerminal;
            match input.name.as_str() {
                "SessionEnd" => true,
                "Stop" | "StopFailure" | "Interrupt" | "SubagentStop" => is_own,
                _ if open.is_async() => is_own && codex_input::settles_async_question(input, &open.topic),
                "SessionStart" if !input.is_compaction() => is_in_terminal,
                "UserPromptSubmit" | "SessionStart" => is_own && is_in_terminal,
                "ElicitationResult" => is_own && (open.topic == topic || is_in_terminal),
                // Codex runs calls in parallel, so one can finish while the user is asked about another.
                "PostToolUse" if input.agent == CodingAgent::Codex => {
                    let is_other_call = call.zip(open.event.cause.as_ref()).is_some_and(|(call, id)| call.event != *id);
                    let is_own_call = call.is_some() && open.event.cause.is_some() && !is_other_call;
                    is_own && ((is_in_terminal && !is_other_call) || (open.is_shared && is_own_call))
                }
                // A request for input that Codex refuses has no result.
                "PreToolUse" if input.agent == CodingAgent::Codex => {
                    is_own && is_in_terminal && open.event.subject.as_deref() == Some(INPUT_TOOL)
                }
                // Claude Code can show its own dialog while the hook waits. Other agents cannot, so there a finished
                // call with the same arguments is a different call.
                "PostToolUse" | "PostToolUseFailure" | "PermissionDenied" => {
                    is_own && (is_in_terminal || (open.topic == topic && input.agent == CodingAgent::ClaudeCode))
                }
                // Qwen Code 0.24 announces a call once it is approved. In later versions, this repeats a denied call.
                "PreToolUse" if input.agent == CodingAgent::QwenCode => is_own && is_in_terminal && open.topic == topic,
                "Notification"
                    if input.identifier_member("notification_type").as_deref() == Some("agent_completed") =>
                {
                    open.topic == "agent_needs_input"
                }
                // Gemini CLI asks one question at a time, and calls its model only when none is open.
                "Notification" | "PreCompact" => input.agent == CodingAgent::GeminiCli,
                _ => false,
            }
        };
        let settled: Vec<String> = self.questions().iter().filter(is_settled).map(|open| open.id.clone()).collect();

        let action = input
            .identifier_member("action")
            .filter(|action| ["accept", "decline", "cancel"].contains(&action.as_str()));
        let answer = match action {
            Some(word) if input.name == "ElicitationResult" => Some(json!({"option": word}).encode()),
            _ => None,
        };
        let end = match &answer {
            Some(answer) => QuestionEnd::Answered(answer, None),
            None => QuestionEnd::Dismissed(NO_LONGER_ASKED),
        };

        for id in &settled {
            // The daemon reports such an answer too, but this hook may come first.
            let is_answered = self.question(id).is_some_and(|open| {
                if open.is_async() {
                    input.name == "UserPromptSubmit"
                } else {
                    open.is_shared && input.name != "SessionEnd"
                }
            });
            self.close_question(id, if is_answered { &QuestionEnd::AnsweredInTerminal } else { &end });
        }
    }

    /// Closes the questions that the user has left with Esc, if a hook shows that their agent has stopped.
    ///
    /// Unless Claude Code's transcript shows the interrupt first, the main agent's question closes with the
    /// `idle_prompt` notification or the next prompt. An interrupted subagent's question closes with `idle_prompt`,
    /// when a turn ends without background tasks, or in [`Self::close_questions_of_stopped_subagents`].
    fn close_interrupted_questions(&mut self, input: &HookInput<'_>) {
        let is_idle = input.is_idle_notice();
        if is_idle {
            let subagent = input.subagent_id();
            // `agent_needs_input` is about another session.
            self.dismiss_questions(|open| open.subagent == subagent && open.topic != "agent_needs_input");
        }

        // A subagent that is interrupted with its parent may send no `SubagentStop`.
        let was_interrupted = is_idle && self.state.run.is_some();
        if input.subagent_id().is_empty() && (was_interrupted || input.ends_all_work()) {
            self.dismiss_questions(|open| !open.subagent.is_empty() && !open.awaits_answer());
        }
    }

    /// Closes the terminal questions of interrupted subagents at the user's next prompt. The prompt alone proves
    /// nothing, because a subagent in the background outlasts it.
    fn close_questions_of_stopped_subagents(&mut self, input: &HookInput<'_>) {
        if input.name != "UserPromptSubmit" || !input.subagent_id().is_empty() {
            return;
        }

        let replaces_open_run = self.main_run().zip(input.turn_id()).is_some_and(|(open, new)| open != new);
        let was_interrupted = |open: &OpenQuestion| match (input.agent, &open.transcript) {
            (CodingAgent::ClaudeCode, Some(path)) => claude_transcript::last_interrupt_ms(path) >= Some(open.asked_ms),
            (CodingAgent::Codex, Some(path)) => {
                open.run().is_some_and(|run| codex_transcript::has_turn_ended(path, run))
            }
            (CodingAgent::QwenCode, _) => replaces_open_run,
            _ => false,
        };
        self.dismiss_questions(|open| !open.subagent.is_empty() && !open.awaits_answer() && was_interrupted(open));
    }

    /// Marks a `run.finished` that closes a message which the user has not reacted to. That message may be a blocker,
    /// and closing it withdraws its notification, so `notify` reports the run's end instead.
    pub(crate) fn mark_unread_message(&self, event: &mut DraftEvent) {
        let is_unread = |open: &OpenQuestion| {
            let is_message = open.event.subject.as_deref() == Some(MESSAGE_TOOL);
            is_message && open.subagent.is_empty() && open.is_unanswered() && !open.has_user_reacted()
        };

        if event.kind == "run.finished" && self.questions().iter().any(is_unread) {
            event.data = event.payload_with_member("unread_message", "true");
        }
    }

    /// Closes Codex's old messages that ask nothing, if a hook shows that they have not blocked it.
    /// A message without a question mark counts as asking nothing.
    fn close_old_statements(&mut self, input: &HookInput<'_>) {
        // Codex calls its tool `sleep` to wait for a reply.
        if input.name != "PreToolUse" || input.tool_name().ends_with("sleep") {
            return;
        }

        let subagent = input.subagent_id();
        let is_old = |open: &OpenQuestion| now_ms().saturating_sub(open.asked_ms) >= STATEMENT_MS;
        self.dismiss_questions(|open| open.is_statement && open.subagent == subagent && is_old(open));
    }
}
