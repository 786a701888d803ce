//! Finds the agent's process and the terminals in which its user types.
//!
//! Agents start their hooks without a controlling terminal, so the hook checks its ancestors. Codex normally runs
//! the sessions of all its terminals in one daemon, which does not give a hook the terminal of its session.

mod table;

use std::path::{Path, PathBuf};
use std::{env, fs, iter, slice};

use serde::{Deserialize, Serialize};

use super::event_mapping::HookInput;
use super::{agent_differences, codex_transcript, directory_from_env_or_home};
use crate::cli::CodingAgent;
use crate::ops::platform::{is_linux, read_proc};
use table::{ProcessEntry, ProcessIdentity};

/// How many of the hook's ancestors may be the agent. A shell, the launcher and two wrappers can lie between the two.
const ANCESTORS_MAX: usize = 5;
/// The default socket of Codex's daemon, within Codex's home.
const CODEX_SOCKET: &str = "app-server-control/app-server-control.sock";

/// The process that runs a session.
pub(super) struct AgentProcess {
    process: ProcessEntry,
    /// Whether the process is Codex's daemon, and any Codex terminal can show the session.
    has_clients: bool,
}

/// What a session needs in order to continue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SessionProcesses {
    agent: ProcessIdentity,
    /// Whether the agent is Codex's daemon and was used from a terminal.
    has_clients: bool,
    /// The result of [`AgentProcess::daemon_socket`].
    pub(super) daemon_socket: Option<PathBuf>,
}

impl AgentProcess {
    /// Returns the agent that has started this hook, if it is recognized.
    pub(super) fn find(input: &HookInput<'_>) -> Option<Self> {
        let parent = table::read_process(std::os::unix::process::parent_id());
        let mut ancestors = iter::successors(parent, |child| table::read_process(child.parent)).take(ANCESTORS_MAX);
        let process = ancestors.find(|ancestor| is_agent_command_line(&ancestor.arguments, input.agent))?;
        let is_daemon = input.agent == CodingAgent::Codex
            && process.has_argument("app-server")
            && process.arguments.iter().any(|argument| argument.starts_with("--listen"));
        let has_clients = is_daemon && codex_transcript::session_began_in_terminal(input) != Some(false);
        Some(Self { process, has_clients })
    }

    /// Returns whether the agent is `codex exec`, which refuses a command instead of asking its user.
    pub(super) fn is_non_interactive(&self, input: &HookInput<'_>) -> bool {
        // The word can also be a flag's value, or part of a prompt that `ps` has split.
        input.agent == CodingAgent::Codex
            && (self.process.has_argument("exec") || self.process.has_argument("e"))
            && codex_transcript::session_began_in_terminal(input) != Some(true)
    }

    /// Returns whether the agent is `claude -p`, and no program that has started it asks the user instead.
    pub(super) fn is_claude_print_mode(&self, input: &HookInput<'_>) -> bool {
        let flags = || self.process.arguments.iter().take_while(|argument| *argument != "--");
        if input.agent != CodingAgent::ClaudeCode || flags().any(|flag| flag.starts_with("--permission-prompt-tool")) {
            return false;
        }

        match env::var("CLAUDE_CODE_ENTRYPOINT").as_deref() {
            // This also works if the process's title has replaced its arguments.
            Ok("sdk-cli") => true,
            // `ps` splits a prompt such as "run mkdir -p" into words.
            Ok("cli") if !is_linux() => false,
            _ => flags().any(|flag| matches!(flag.as_str(), "-p" | "--print" | "-cp" | "-pc")),
        }
    }

    /// Returns whether the agent is `qwen -p PROMPT` or `qwen PROMPT`, which refuse a call that no hook approves.
    pub(super) fn is_qwen_one_shot(&self, input: &HookInput<'_>) -> bool {
        let words = &self.process.arguments;
        let has_flag = |names: [&str; 2]| {
            words.iter().any(|word| word.split('=').next().is_some_and(|name| names.contains(&name)))
        };
        // A later word may be a flag's value.
        let first_argument =
            words.iter().skip_while(|word| !is_agent_command_line(slice::from_ref(word), input.agent)).nth(1);

        input.agent == CodingAgent::QwenCode
            && !has_flag(["-i", "--prompt-interactive"])
            && (has_flag(["-p", "--prompt"]) || first_argument.is_some_and(|word| !word.starts_with('-')))
    }

    /// Returns the devices of the terminals in which the agent may ask.
    pub(super) fn terminals(&self) -> Vec<PathBuf> {
        if self.has_clients { codex_terminals() } else { Vec::from_iter(self.process.terminal.clone()) }
    }

    /// Returns whether the agent is Codex's daemon and was used from a terminal.
    pub(super) const fn is_codex_daemon_with_terminal(&self) -> bool {
        self.has_clients
    }

    /// Returns whether the agent is Codex's daemon, or the server of an editor.
    pub(super) fn is_codex_server(&self) -> bool {
        self.process.has_argument("app-server")
    }

    pub(super) fn start_time_ms(&self) -> Option<u64> {
        self.process.identity.start_time_ms()
    }

    /// Returns the Unix socket of Codex's daemon, if the agent is that daemon.
    pub(super) fn daemon_socket(&self) -> Option<PathBuf> {
        if !self.is_codex_server() {
            return None;
        }

        let mut arguments = self.process.arguments.iter();
        let path = arguments.find_map(|argument| argument.trim_start_matches("--listen=").strip_prefix("unix://"))?;
        if path.is_empty() {
            // This path can be too long for a socket's address. It is a link to a shorter one.
            return fs::canonicalize(directory_from_env_or_home("CODEX_HOME", ".codex").ok()?.join(CODEX_SOCKET)).ok();
        }
        // A relative path starts at the daemon's working directory, which is not the hook's.
        Some(PathBuf::from(path)).filter(|path| path.is_absolute())
    }

    pub(super) fn children(&self) -> Vec<u32> {
        children_except_hooks(self.process.identity.pid)
    }

    pub(super) fn into_session_processes(self) -> SessionProcesses {
        SessionProcesses {
            daemon_socket: self.daemon_socket(),
            has_clients: self.has_clients,
            agent: self.process.identity,
        }
    }
}

impl SessionProcesses {
    /// Returns the devices of the terminals in which the agent may ask.
    pub(super) fn terminals(&self) -> Vec<PathBuf> {
        if self.has_clients {
            return codex_terminals();
        }
        let agent = table::read_process(self.agent.pid).filter(|process| process.identity == self.agent);
        agent.and_then(|process| process.terminal).into_iter().collect()
    }

    /// Returns whether the agent is Codex's daemon and was used from a terminal.
    pub(super) const fn is_codex_daemon_with_terminal(&self) -> bool {
        self.has_clients
    }

    pub(super) fn children(&self) -> Vec<u32> {
        children_except_hooks(self.agent.pid)
    }

    pub(super) fn has_agent_exited(&self) -> bool {
        self.agent.has_exited()
    }
}

/// Returns the ids of an agent's child processes that do not run `aep-relay hook`.
fn children_except_hooks(agent: u32) -> Vec<u32> {
    let hooks = CodingAgent::ALL.map(|agent| format!(" hook {} ", agent.name()));
    let is_hook = |child: &ProcessEntry| hooks.iter().any(|words| child.arguments.join(" ").contains(words));
    table::children(agent).into_iter().filter(|child| !is_hook(child)).map(|child| child.identity.pid).collect()
}

/// Returns whether a command line starts the agent, directly or through a JavaScript runtime.
fn is_agent_command_line(arguments: &[String], agent: CodingAgent) -> bool {
    let file_name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_lowercase();
    let mut words = arguments.iter().filter(|word| !word.starts_with('-'));
    let program = match words.next() {
        Some(runtime) if ["node", "nodejs", "bun"].contains(&file_name(runtime).as_str()) => words.next(),
        program => program,
    };
    let name = agent_differences::program_name(agent);
    // A wrapper such as `claude-hook.js` must not match, because its exit would end the session.
    program.is_some_and(|path| {
        // A background session of Claude Code replaces its name with a title, which may hold its arguments too.
        let path = if path.starts_with("claude bg-spare") { "claude" } else { path };
        let file = file_name(path);
        let stem = file.split('.').next().unwrap_or_default();
        let is_named = stem.strip_prefix(name).is_some_and(|rest| {
            rest.is_empty() || ["-x86_64-", "-aarch64-"].iter().any(|target| rest.starts_with(target))
        });
        let is_entry_point = ["cli", "cli-entry", "index"].contains(&stem);
        let is_in_package = path.contains(&format!("/{}/", agent.name()))
            || (agent == CodingAgent::ClaudeCode && path.ends_with("/claude-agent-sdk/cli.js"));
        is_named || (is_entry_point && is_in_package) || path.contains(&format!("/{name}/versions/"))
    })
}

/// Returns the terminals of the clients of this hook's Codex daemon.
pub(super) fn codex_terminals() -> Vec<PathBuf> {
    let own_home = codex_home("self");
    let mut clients = table::terminal_processes();
    clients.retain(|client| is_agent_command_line(&client.arguments, CodingAgent::Codex));
    clients.retain(|client| codex_home(&client.identity.pid.to_string()).is_none_or(|home| Some(home) == own_home));
    clients.into_iter().filter_map(|client| client.terminal).collect()
}

/// Returns the `CODEX_HOME` of a process below `/proc`, if its environment is readable. Each home has its own daemon.
fn codex_home(process: &str) -> Option<PathBuf> {
    let environment = read_proc(&format!("{process}/environ"))?;
    let variable = |prefix: &str| environment.split('\0').find_map(|entry| entry.strip_prefix(prefix));
    let named = variable("CODEX_HOME=").map(PathBuf::from);
    let home = named.or_else(|| Some(Path::new(variable("HOME=")?).join(".codex")))?;
    Some(fs::canonicalize(&home).unwrap_or(home))
}
