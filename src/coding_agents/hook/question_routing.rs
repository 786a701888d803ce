//! Decides where a question can be answered: through the relay, in the agent's terminal, or in both places.
//!
//! While our hook waits, Codex does not yet apply a decision of the user's own `PermissionRequest` hook.

use std::time::SystemTime;

use super::agent_differences::asks_while_hook_waits;
use super::event_mapping::HookInput;
use super::process::AgentProcess;
use super::question::AgentQuestion;
use super::session::SessionFiles;
use super::user_presence::{AgentTerminals, PresenceSnapshot};
use super::{codex_input, codex_shared_question, codex_subagent};
use crate::cli::HookCommand;

const AT_DESK: &str = "the user is at the terminal, and this agent can ask in only one place at a time";
const NO_TERMINAL: &str = "the agent has no terminal that would show whether the user is away";
const SCRIPTED: &str = "a scripted run does not wait for answers with --interactive-only";

pub(super) enum QuestionRoute {
    /// The agent asks at once and only by itself, for this reason.
    Terminal(&'static str),
    /// The hook waits for an answer through the relay. With `--wait-while-away`, it waits only during this absence.
    Relay(Option<UserAbsence>),
    /// A background process takes an answer through the relay while the agent asks.
    Shared,
    /// The agent neither waits nor shows the question, so it is not published.
    Unasked,
}

/// The time until the user's next input in the agent's terminal.
pub(super) struct UserAbsence {
    terminals: AgentTerminals,
    since: SystemTime,
}

impl UserAbsence {
    pub(super) fn has_user_returned(&mut self) -> bool {
        self.terminals.last_input_time().is_some_and(|input| input > self.since)
    }
}

/// Chooses a question's route, and notes the state of the desk in the question.
pub(super) fn choose_question_route(
    command: &HookCommand,
    input: &HookInput<'_>,
    question: &mut AgentQuestion,
    files: &SessionFiles,
) -> QuestionRoute {
    let agent = AgentProcess::find(input);
    let is_scripted = agent.as_ref().is_some_and(|agent| {
        // Without the flag, these follow the rules of their terminal, so that a key can end the wait.
        let is_one_shot = || agent.is_claude_print_mode(input) || agent.is_qwen_one_shot(input);
        agent.is_non_interactive(input) || (command.is_interactive_only && is_one_shot())
    });
    let interactive = if is_scripted { None } else { agent };
    let mut terminals =
        interactive.as_ref().map(|agent| AgentTerminals::new(agent.terminals(), agent.is_codex_daemon_with_terminal()));
    let last_input = terminals.as_mut().and_then(AgentTerminals::record_input_baseline);
    let terminal_state = last_input.zip(interactive.as_ref());
    question.presence =
        terminal_state.map(|(last_input, agent)| PresenceSnapshot { last_input, children: agent.children() });

    if is_scripted && codex_input::async_call_id(input).is_some() {
        return QuestionRoute::Unasked;
    }

    // Codex's daemon takes answers to multiple-choice questions, although its hooks do not.
    let is_answerable = question.terminal_only.is_none() || codex_input::is_question(input);
    let route = route_without_daemon(command, input, question, is_scripted, terminals.zip(last_input));
    let waits_first = matches!(route, QuestionRoute::Relay(_)) && codex_subagent::is_subagent_hook(input);
    if let Some(agent) = interactive
        && is_answerable
        && !command.wait.is_zero()
        && !waits_first
        && codex_shared_question::hand_over_to_background(command, input, &agent, question, files)
    {
        return QuestionRoute::Shared;
    }

    route
}

/// Chooses between the terminal and a hook that waits. `desk` holds the agent's terminals and their last input.
fn route_without_daemon(
    command: &HookCommand,
    input: &HookInput<'_>,
    question: &AgentQuestion,
    is_scripted: bool,
    desk: Option<(AgentTerminals, SystemTime)>,
) -> QuestionRoute {
    if let Some(reason) = question.terminal_only {
        return QuestionRoute::Terminal(reason);
    }
    if command.wait.is_zero() {
        return QuestionRoute::Terminal("the hook's --wait is 0");
    }
    if is_scripted && command.is_interactive_only {
        return QuestionRoute::Terminal(SCRIPTED);
    }

    if is_scripted || !command.waits_while_away {
        return QuestionRoute::Relay(None);
    }

    let Some((terminals, since)) = desk else {
        return QuestionRoute::Terminal(NO_TERMINAL);
    };
    let is_at_desk = since.elapsed().unwrap_or_default() < command.away_after;
    if is_at_desk && !asks_while_hook_waits(input.agent, &input.subagent_id()) {
        return QuestionRoute::Terminal(AT_DESK);
    }

    QuestionRoute::Relay(Some(UserAbsence { terminals, since }))
}
