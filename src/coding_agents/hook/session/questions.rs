//! A session's questions, from the hook that asks one to the events that end it.

use std::mem;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use simd_json::json;
use simd_json::prelude::Writable;
use uuid::Uuid;

use super::presence::{PresenceStage, UserPresence};
use super::{CallAwaitingPermission, LockedSession};
use crate::base::time::whole_ms;
use crate::cli::CodingAgent;
use crate::coding_agents::hook::codex_input::{self, ASYNC_INPUT_TOOL, INPUT_TOOL, MESSAGE_TOOL};
use crate::coding_agents::hook::content_filter::ContentFilter;
use crate::coding_agents::hook::event_mapping::{DraftEvent, ELICITATION_PREFIX, HookInput, finish_json, join_objects};
use crate::coding_agents::hook::question::AgentQuestion;
use crate::coding_agents::hook::question::mcp_form::{ChoiceAliases, choice_aliases};
use crate::coding_agents::hook::{claude_transcript, codex_transcript};
use crate::ops::clock::now_ms;
use crate::wire::json::ObjectWriter;

const NO_LONGER_ASKED: &str = "the agent no longer waits for this answer";
/// How long a message of Codex that asks nothing stays open while Codex keeps working.
const STATEMENT_MS: u64 = 5 * 60 * 1000;
/// The end of the year 9999, after which a time cannot be formatted.
const RFC_3339_MS_MAX: u64 = 253_402_300_799_999;

/// Returns an object whose members say that only the agent's terminal takes the answer, and why. Consumers at any
/// capture level see the `reason`.
fn terminal_only_json(reason: &str) -> String {
    let (first, rest) = reason.split_at(reason.ceil_char_boundary(1));
    json!({"respond_via": ["oob"], "terminal_reason": format!("{}{rest}.", first.to_uppercase())}).encode()
}

/// Returns the payload of `attention.resolved`.
fn resolution_json(resolution: &str, latency_ms: u64) -> String {
    json!({"resolution": resolution, "latency_ms": latency_ms}).encode()
}

/// Where a question that is being published takes its answer.
#[derive(Clone, Copy)]
pub(crate) enum AnswerChannel<'a> {
    Relay {
        needs_hold: bool,
        /// How far the relay's clock is ahead. The relay compares `expires_at` with that clock.
        clock_lead: Duration,
    },
    /// Only in the terminal, for this reason.
    Terminal(&'a str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QuestionStage {
    /// The listener has yet to publish it.
    Queued,
    Published,
    /// Published, but it can be answered only in the agent's terminal.
    InTerminal,
    /// Ended, or moved to the terminal. It stays in the state until its hook has exited and the agent has continued.
    Closed,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OpenQuestion {
    /// The id of its `attention.requested` event.
    pub(crate) id: String,
    pub(crate) stage: QuestionStage,
    /// The `attention.requested` event. Its payload is removed once it is published.
    pub(super) event: DraftEvent,
    /// What the listener needs besides the payload to validate an answer. It is removed with the payload.
    #[serde(default)]
    aliases: ChoiceAliases,
    pub(super) topic: String,
    pub(super) subagent: String,
    pub(super) asked_ms: u64,
    pub(crate) expires_ms: u64,
    /// The answer for the agent, as JSON.
    pub(crate) answer: Option<String>,
    /// Why there is no answer.
    pub(crate) reason: String,
    /// Whether Codex's terminal asks it too, and its daemon reports an answer there.
    #[serde(default)]
    pub(crate) is_shared: bool,
    /// Whether it has moved to the terminal, and the agent has not continued since.
    #[serde(default)]
    pub(crate) has_moved: bool,
    /// Whether it is a message of Codex without a question mark.
    #[serde(default)]
    pub(super) is_statement: bool,
    /// The path of the transcript that shows whether its agent was interrupted.
    pub(super) transcript: Option<String>,
    /// Missing if the agent has no terminal.
    pub(super) presence: Option<UserPresence>,
}

impl OpenQuestion {
    /// Returns whether the listener is responsible for it.
    pub(crate) fn awaits_answer(&self) -> bool {
        matches!(self.stage, QuestionStage::Queued | QuestionStage::Published)
    }

    /// Returns whether the agent may still be waiting for the answer, here or in its terminal.
    pub(crate) fn is_unanswered(&self) -> bool {
        self.stage != QuestionStage::Closed || self.has_moved
    }

    /// Returns whether Codex keeps working while the question is open.
    pub(super) fn is_async(&self) -> bool {
        matches!(self.event.subject.as_deref(), Some(ASYNC_INPUT_TOOL | MESSAGE_TOOL))
    }

    pub(super) fn run(&self) -> Option<&str> {
        self.event.run.as_deref()
    }

    /// Returns whether this subagent waits for the answer. The main agent's id is empty.
    pub(crate) fn blocks_subagent(&self, subagent: &str) -> bool {
        self.is_unanswered() && !self.is_async() && self.subagent == subagent
    }

    /// Returns an event that names this question.
    pub(super) fn draft_event_about_question(&self, kind: &str, data: String) -> DraftEvent {
        DraftEvent {
            kind: kind.to_owned(),
            capture: self.event.capture.clone(),
            run: self.event.run.clone(),
            subject: Some(self.id.clone()),
            cause: Some(self.id.clone()),
            data,
        }
    }
}

pub(crate) enum QuestionEnd<'a> {
    /// Answered. Holds the JSON of the recorded answer, and the command's id unless the answer came from the terminal.
    Answered(&'a str, Option<&'a str>),
    /// Codex's terminal has taken an answer, which its daemon does not reveal.
    AnsweredInTerminal,
    /// No answer arrived within `--wait`.
    TimedOut,
    /// No client held the question within `--wait-unattended`.
    Unattended,
    /// The user has returned to the terminal, with `--wait-while-away`.
    UserReturned,
    /// The agent cannot take an answer from the relay any more, for this reason.
    HandedOver(&'a str),
    /// The relay cannot deliver an answer, for this reason.
    Unreachable(&'a str),
    /// The agent no longer waits for an answer, for this reason.
    Dismissed(&'a str),
}

impl QuestionEnd<'_> {
    /// Returns whether the agent asks in its terminal afterwards.
    const fn moves_to_terminal(&self) -> bool {
        !matches!(self, Self::Answered(..) | Self::AnsweredInTerminal | Self::Dismissed(_))
    }

    /// Returns why the hook has no answer.
    const fn reason(&self) -> &str {
        match self {
            Self::Answered(..) | Self::AnsweredInTerminal => "the question was answered there",
            Self::TimedOut => "no answer arrived in time",
            Self::Unattended => "no watch page or notifier was there to answer",
            Self::UserReturned => "the user has returned to the terminal",
            Self::HandedOver(reason) | Self::Unreachable(reason) | Self::Dismissed(reason) => reason,
        }
    }
}

impl LockedSession<'_> {
    pub(crate) fn questions(&self) -> &[OpenQuestion] {
        &self.state.questions
    }

    pub(crate) fn question(&self, id: &str) -> Option<&OpenQuestion> {
        self.state.questions.iter().find(|open| open.id == id)
    }

    pub(crate) fn question_mut(&mut self, id: &str) -> Option<&mut OpenQuestion> {
        self.state.questions.iter_mut().find(|open| open.id == id)
    }

    /// Returns whether the text of a denial can reach the agent. An MCP server takes none, and Codex's daemon takes it
    /// only as a message in the main agent's turn.
    pub(crate) fn takes_denial_text(&self, open: &OpenQuestion) -> bool {
        let lacks_turn = open.is_shared && !open.subagent.is_empty() && self.state.run.is_none();
        !lacks_turn && !open.topic.starts_with(ELICITATION_PREFIX)
    }

    /// Adds a question for the listener to publish, and returns its id.
    pub(crate) fn queue_question(&mut self, input: &HookInput<'_>, question: &AgentQuestion, wait: Duration) -> String {
        let id = Uuid::now_v7().to_string();
        let now = now_ms();

        let has_question = |call: &str| {
            self.questions().iter().any(|open| open.awaits_answer() && open.event.cause.as_deref() == Some(call))
        };
        let call = self.state.calls.iter().rfind(|call| call.matches_hook(input) && !has_question(&call.event));

        let event = DraftEvent {
            run: self.current_run(input),
            subject: question.event.subject.clone().or_else(|| call.map(|call| call.tool.clone())),
            cause: call.map(|call| call.event.clone()),
            ..question.event.clone()
        };

        self.state.questions.push(OpenQuestion {
            id: id.clone(),
            stage: QuestionStage::Queued,
            event,
            aliases: choice_aliases(&question.mcp_fields),
            topic: codex_input::async_call_id(input).unwrap_or_else(|| input.question_match_key()),
            subagent: input.subagent_id(),
            asked_ms: now,
            expires_ms: now.saturating_add(whole_ms(wait)),
            answer: None,
            reason: String::new(),
            is_shared: false,
            has_moved: false,
            is_statement: codex_input::message_to_user(input).is_some_and(|text| !text.contains(['?', '？', '؟'])),
            transcript: input.text_member("transcript_path"),
            presence: question.presence.clone().map(|asked| UserPresence { asked, stage: PresenceStage::NoReaction }),
        });
        id
    }

    /// Like [`Self::queue_question`], for a question that Codex's terminal asks too.
    pub(crate) fn queue_question_also_in_terminal(
        &mut self,
        input: &HookInput<'_>,
        question: &AgentQuestion,
        call: Option<&CallAwaitingPermission>,
        wait: Duration,
    ) -> String {
        self.dismiss_moved_question(input);

        let id = self.queue_question(input, question, wait);
        if let Some(open) = self.question_mut(&id) {
            open.is_shared = true;
            open.event.cause = call.map(|call| call.event.clone()).or(open.event.cause.take());
        }
        id
    }

    /// Ends the question that this hook has left to the terminal, if there is one, because a shared one replaces it.
    fn dismiss_moved_question(&mut self, input: &HookInput<'_>) {
        let (topic, subagent) = (input.question_match_key(), input.subagent_id());
        let mut moved = self.questions().iter().filter(|open| open.has_moved && !open.is_shared);
        let Some(open) = moved.find(|open| open.topic == topic && open.subagent == subagent) else { return };
        self.dismiss_question(&open.id.clone());
    }

    /// Ends the questions that meet a `condition`, wherever they wait.
    pub(super) fn dismiss_questions(&mut self, condition: impl Fn(&OpenQuestion) -> bool) {
        let found = self.questions().iter().filter(|open| condition(open));
        for id in found.map(|open| open.id.clone()).collect::<Vec<_>>() {
            self.dismiss_question(&id);
        }
    }

    fn dismiss_question(&mut self, id: &str) {
        let Some(open) = self.question_mut(id).filter(|open| open.has_moved) else {
            return self.close_question(id, &QuestionEnd::Dismissed(NO_LONGER_ASKED));
        };
        open.has_moved = false;

        let waited = now_ms().saturating_sub(open.asked_ms);
        let data = resolution_json("dismissed", waited);
        let event = open.draft_event_about_question("attention.resolved", data);
        self.emit_event(&event);
    }

    /// Adds the event of a question that only the agent's terminal can answer, for this `reason`.
    pub(crate) fn ask_in_terminal(&mut self, input: &HookInput<'_>, question: &AgentQuestion, reason: &str) {
        // Claude Code also sends a notification about a request that is already shown. Consumers take it for the same
        // question only directly after the move to the terminal, and the user's reaction may lie between the two.
        // The notification may not name a subagent, so the main agent's next step would close that one's question.
        let may_repeat_request = input.question_match_key() != "agent_needs_input";
        let is_shown = |open: &OpenQuestion| {
            let must_stay_separate = open.has_user_reacted() || (may_repeat_request && !open.subagent.is_empty());
            open.stage != QuestionStage::Closed || (open.has_moved && must_stay_separate)
        };
        let is_repeated = || match input.agent {
            CodingAgent::QwenCode => !self.is_unreported_prompt(input),
            _ => self.questions().iter().any(is_shown),
        };
        if input.name == "Notification" && is_repeated() {
            return;
        }
        let id = self.queue_question(input, question, Duration::ZERO);
        self.publish_question(&id, AnswerChannel::Terminal(reason));
    }

    /// Adds the event of a queued question. Returns the event, its payload and the aliases of its choices.
    pub(crate) fn publish_question(
        &mut self,
        id: &str,
        channel: AnswerChannel<'_>,
    ) -> Option<(String, String, ChoiceAliases)> {
        let open = self.question_mut(id)?;
        let (data, aliases) = (mem::take(&mut open.event.data), mem::take(&mut open.aliases));
        let members = match channel {
            AnswerChannel::Terminal(reason) => {
                open.stage = QuestionStage::InTerminal;
                reason.clone_into(&mut open.reason);
                terminal_only_json(reason)
            }
            AnswerChannel::Relay { needs_hold, clock_lead } => {
                open.stage = QuestionStage::Published;
                let channels = if open.is_shared { vec!["control", "oob"] } else { vec!["control"] };
                let expiry_ms = open.expires_ms.saturating_add(whole_ms(clock_lead)).min(RFC_3339_MS_MAX);
                let expiry = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(expiry_ms));
                let members = json!({"respond_via": channels, "expires_at": expiry.to_string()}).encode();
                if needs_hold { join_objects(&members, r#"{"needs_hold":true}"#) } else { members }
            }
        };
        // A question that was published or closed before has no payload.
        if data.is_empty() {
            return None;
        }
        let draft = DraftEvent { data: join_objects(&data, &members), ..open.event.clone() };
        Some((self.emit_event_with_id(id, &draft), data, aliases))
    }

    /// Closes a question. If it was published, adds the events that end it. A question that could not reach the relay
    /// is recorded as one that expired at once.
    pub(crate) fn close_question(&mut self, id: &str, end: &QuestionEnd<'_>) {
        // Codex's daemon withdraws the request of a cancelled turn just as it withdraws an answered one.
        if matches!(end, QuestionEnd::AnsweredInTerminal)
            && self.state.turns.is_cancelled_by_command(self.question(id).and_then(OpenQuestion::run))
        {
            return self.dismiss_question(id);
        }

        if end.moves_to_terminal()
            && let Some(open) = self.question_mut(id).filter(|open| open.stage == QuestionStage::Queued)
        {
            open.expires_ms = open.asked_ms;
            self.publish_question(id, AnswerChannel::Relay { needs_hold: false, clock_lead: Duration::ZERO });
        }
        if let QuestionEnd::UserReturned = end {
            self.report_user_reaction(id);
        }

        let Some(open) = self.question_mut(id) else { return };
        let ends_move = open.has_moved && matches!(end, QuestionEnd::AnsweredInTerminal);
        if open.stage == QuestionStage::Closed && !ends_move {
            return;
        }

        let was_published = mem::replace(&mut open.stage, QuestionStage::Closed) != QuestionStage::Queued;
        open.event.data.clear();
        open.aliases.clear();
        open.has_moved = end.moves_to_terminal();
        end.reason().clone_into(&mut open.reason);

        let waited = now_ms().saturating_sub(open.asked_ms);
        let about = open.draft_event_about_question("", String::new());
        if !open.has_moved
            && let Some(call) = open.event.cause.clone()
        {
            self.state.calls.release_call_reservation(&call);
        }

        let event = |kind: &str, data: String| DraftEvent { kind: kind.to_owned(), data, ..about.clone() };
        let resolved = |how: &str| event("attention.resolved", resolution_json(how, waited));
        let resolved_with =
            |how: &str, more: &str| event("attention.resolved", join_objects(&resolution_json(how, waited), more));

        let last = match *end {
            _ if !was_published => return,
            QuestionEnd::Answered(answer, command) => {
                let mut data = ObjectWriter::default();
                data.raw("answer", answer.as_bytes());
                data.string("via", if command.is_some() { "control" } else { "oob" });
                let cause = Some(command.unwrap_or(id).to_owned());
                let (answered, _) =
                    self.emit_event(&DraftEvent { cause, ..event("attention.answered", finish_json(data)) });
                DraftEvent { cause: Some(answered), ..resolved("answered") }
            }
            QuestionEnd::AnsweredInTerminal => resolved_with("answered", r#"{"via":"oob"}"#),
            QuestionEnd::TimedOut | QuestionEnd::Unattended | QuestionEnd::UserReturned => event(
                "attention.timeout",
                join_objects(&json!({"after_ms": waited}).encode(), &terminal_only_json(end.reason())),
            ),
            QuestionEnd::HandedOver(reason) => resolved_with("dismissed", &terminal_only_json(reason)),
            // The reason may name the relay's address or quote its response.
            QuestionEnd::Unreachable(_) => {
                resolved_with("dismissed", &terminal_only_json("the hook could not reach the relay"))
            }
            QuestionEnd::Dismissed(_) => resolved("dismissed"),
        };

        self.emit_event(&last);
    }

    /// Forgets the questions that have moved to the terminal, because their agent has continued with this hook. A
    /// shared question stays, because the daemon reports its end.
    pub(super) fn remove_questions_moved_to_terminal(&mut self, input: &HookInput<'_>) {
        let subagent = input.subagent_id();
        for open in self.state.questions.iter_mut().filter(|open| open.subagent == subagent && !open.is_shared) {
            open.has_moved = false;
        }
    }

    /// Ends the tool call that a denied question was about. No agent has a hook for that.
    pub(crate) fn end_denied_tool_call(&mut self, id: &str, filter: ContentFilter<'_>) {
        let Some(DraftEvent { run, cause, .. }) = self.question(id).map(|open| open.event.clone()) else { return };
        let Some(call) = cause.as_ref().and_then(|event| self.state.calls.take_by_event(event)) else { return };
        let mut data = ObjectWriter::default();
        let mut tool = ObjectWriter::default();
        tool.string("name", &call.tool);
        tool.optional("call_id", Some(call.id.as_str()).filter(|id| !id.is_empty()));
        data.raw("tool", &tool.finish());
        data.string("by", "user_setting");
        let denied = DraftEvent::new("tool.denied", filter, finish_json(data));
        self.emit_event(&DraftEvent { run, cause, subject: Some(call.tool), ..denied });
    }

    /// Returns whether Qwen Code's notice of a prompt is about a call that no question shows as waiting in the terminal.
    /// Qwen Code ignores a hook's approval of some calls, for example if the user's own `PreToolUse` hook has returned
    /// `ask`. A new question then points to the terminal.
    fn is_unreported_prompt(&self, input: &HookInput<'_>) -> bool {
        let (turn, subagent) = (input.turn_id(), input.subagent_id());
        let is_reported = |open: &OpenQuestion| {
            open.subagent == subagent && (open.has_moved || open.stage == QuestionStage::InTerminal)
        };

        self.state.calls.has_call_in_turn(turn.as_deref()) && !self.questions().iter().any(is_reported)
    }

    /// Closes the questions that a hook shows to be over, because the agent has moved on. A step of one agent says
    /// nothing about another agent's question.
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
                "UserPromptSubmit" | "SessionStart" => is_own && is_in_terminal && !self.is_prompt_during_turn(input),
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
    /// Unless Claude Code's transcript shows the interrupt first, the main agent's question closes with `Interrupt`, the
    /// `idle_prompt` notification or the next prompt. An interrupted subagent's question closes with `idle_prompt`,
    /// when a turn ends without background tasks, or in [`Self::close_questions_of_stopped_subagents`].
    fn close_interrupted_questions(&mut self, input: &HookInput<'_>) {
        if input.is_idle_notice() || input.is_claude_interrupt() {
            let subagent = input.subagent_id();
            // `agent_needs_input` is about another session.
            self.dismiss_questions(|open| open.subagent == subagent && open.topic != "agent_needs_input");
        }

        // A subagent that is interrupted with its parent may send no `SubagentStop`.
        let was_interrupted = input.is_idle_notice() && self.state.run.is_some();
        if input.subagent_id().is_empty() && (was_interrupted || input.ends_all_work()) {
            self.dismiss_questions(|open| !open.subagent.is_empty() && !open.awaits_answer());
        }
    }

    /// Closes the terminal questions of interrupted subagents at `Interrupt`, `idle_prompt` or the user's next prompt.
    /// No hook alone proves anything, because a subagent in the background outlasts them all.
    fn close_questions_of_stopped_subagents(&mut self, input: &HookInput<'_>) {
        let may_follow_interrupt =
            input.name == "UserPromptSubmit" || input.is_claude_interrupt() || input.is_idle_notice();
        if !may_follow_interrupt || !input.subagent_id().is_empty() {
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
