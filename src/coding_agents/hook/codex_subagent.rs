//! Keeps the permission request of a subagent in Codex's daemon answerable, during its hook's wait and afterwards.
//!
//! The daemon passes no denial's text to a subagent, and the terminal keeps a subagent's prompt open after another
//! client has answered it. So the hook itself waits first, and only a request that moves to the terminal is shared.
//! It is then published as a new question.

use std::time::Instant;

use super::codex_daemon::CodexDaemon;
use super::codex_shared_question::hand_over_to_background;
use super::event_mapping::HookInput;
use super::process::AgentProcess;
use super::question::AgentQuestion;
use super::session::SessionFiles;
use crate::cli::{CodingAgent, HookCommand};

/// Returns whether a subagent of Codex has started the hook.
pub(super) fn is_subagent_hook(input: &HookInput<'_>) -> bool {
    input.agent == CodingAgent::Codex && !input.subagent_id().is_empty()
}

/// The wait of a subagent's hook. It is a client of the daemon, which would end an idle main agent that has none.
pub(super) struct SubagentWait {
    agent: AgentProcess,
    daemon: CodexDaemon,
    started: Instant,
}

impl SubagentWait {
    /// Connects to the daemon, if one of its subagents has started the hook.
    pub(super) fn start(command: &HookCommand, input: &HookInput<'_>) -> Option<Self> {
        let started = Instant::now();
        let agent = is_subagent_hook(input).then(|| AgentProcess::find(input))??;

        let socket = agent.daemon_socket()?;
        let daemon = CodexDaemon::connect_and_subscribe_to_thread(&socket, input, command.timeout / 2).ok()?;
        Some(Self { agent, daemon, started })
    }

    /// Reads the daemon's messages, so that they do not fill the connection.
    pub(super) fn drain_daemon(&mut self) {
        let _exit_is_reported_by_the_monitor = self.daemon.read_available_messages();
    }

    /// Shares the question with this `id` through the daemon, if it has moved to the terminal before `--wait` ended.
    pub(super) fn share_moved_question(
        &self,
        command: &HookCommand,
        input: &HookInput<'_>,
        question: &AgentQuestion,
        files: &SessionFiles,
        id: &str,
    ) {
        let has_moved = files.lock(false).is_ok_and(|session| session.question(id).is_some_and(|open| open.has_moved));
        if has_moved && self.started.elapsed() < command.shared_wait {
            hand_over_to_background(command, input, &self.agent, question, files);
        }
    }
}
