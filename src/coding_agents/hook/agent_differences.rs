//! How the coding agents differ in their settings and in the names of their hooks.
//!
//! Qwen Code's `TodoCreated` and `TodoCompleted` count as tasks. Its version 0.24 asks before it announces a call, so a
//! denied call has no `tool.*` event there.
//!
//! Gemini CLI's `BeforeAgent` and `AfterAgent` delimit a run, and `BeforeTool` and `AfterTool` a tool call. A denied
//! call has no end, and a repeated `SessionEnd` publishes nothing. Two mappings differ from the protocol's annex. A
//! `ToolPermission` notification becomes `attention.requested`, because the agent is blocked. Only a manual
//! `PreCompress` becomes `session.compacted`, because the automatic one precedes every model call.
//!
//! Claude Code shows the main agent's prompt while a hook waits, but not that of a subagent in the background. A payload
//! does not say where its subagent runs.
//!
//! Only Codex can be cancelled, because the other agents' hooks cannot stop a running command.

use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{HookResult, directory_from_env_or_home};
use crate::cli::CodingAgent;
use crate::wire::json::Value;

const COMMON_HOOKS: &[&str] = &[
    "SessionStart",
    "UserPromptSubmit",
    "PreToolUse",
    "PermissionRequest",
    "PostToolUse",
    "SubagentStart",
    "SubagentStop",
    "PostCompact",
    "Stop",
    "SessionEnd",
];
const CODEX_HOOKS: &[&str] = &["Interrupt"];
const CLAUDE_CODE_HOOKS: &[&str] = &[
    "PostToolUseFailure",
    "PermissionDenied",
    "StopFailure",
    "Notification",
    "Elicitation",
    "ElicitationResult",
    "TaskCreated",
    "TaskCompleted",
    "TeammateIdle",
    "Interrupt",
];
const QWEN_CODE_HOOKS: &[&str] = &["PostToolUseFailure", "StopFailure", "Notification", "TodoCreated", "TodoCompleted"];
/// The hooks around each model call are left out. `AfterModel` would start a process for every streamed chunk.
const GEMINI_CLI_HOOKS: &[&str] = &[
    "SessionStart",
    "BeforeAgent",
    "BeforeTool",
    "Notification",
    "AfterTool",
    "PreCompress",
    "AfterAgent",
    "SessionEnd",
];

/// Returns the hooks that `hook install` adds, if the agent's version allows them (`claude_version.rs`).
pub(in crate::coding_agents) fn hooks_to_install(agent: CodingAgent) -> Vec<&'static str> {
    match agent {
        CodingAgent::ClaudeCode => [COMMON_HOOKS, CLAUDE_CODE_HOOKS].concat(),
        CodingAgent::Codex => [COMMON_HOOKS, CODEX_HOOKS].concat(),
        CodingAgent::QwenCode => [COMMON_HOOKS, QWEN_CODE_HOOKS].concat(),
        CodingAgent::GeminiCli => GEMINI_CLI_HOOKS.to_vec(),
    }
}

/// Returns the name of the command that starts the agent.
pub(in crate::coding_agents) const fn program_name(agent: CodingAgent) -> &'static str {
    match agent {
        CodingAgent::ClaudeCode => "claude",
        CodingAgent::Codex => "codex",
        CodingAgent::QwenCode => "qwen",
        CodingAgent::GeminiCli => "gemini",
    }
}

/// Returns the file in which the agent looks for the user's hooks.
pub(in crate::coding_agents) fn settings_path(agent: CodingAgent) -> HookResult<PathBuf> {
    Ok(match agent {
        CodingAgent::ClaudeCode => directory_from_env_or_home("CLAUDE_CONFIG_DIR", ".claude")?.join("settings.json"),
        CodingAgent::Codex => directory_from_env_or_home("CODEX_HOME", ".codex")?.join("hooks.json"),
        CodingAgent::QwenCode => directory_from_env_or_home("QWEN_HOME", ".qwen")?.join("settings.json"),
        CodingAgent::GeminiCli => directory_from_env_or_home("GEMINI_CLI_HOME", "")?.join(".gemini/settings.json"),
    })
}

/// Returns whether `path` is a project's settings file. The agent reads it together with the user's file, and runs
/// a command that is in both only once.
pub(super) fn is_merged_project_file(agent: CodingAgent, path: &Path) -> bool {
    let home = env::home_dir().and_then(|home| home.canonicalize().ok());
    let directory = path.parent().filter(|directory| directory.ends_with(format!(".{}", program_name(agent))));
    agent != CodingAgent::Codex && directory.is_some_and(|directory| directory.parent() != home.as_deref())
}

/// Returns the `timeout` setting that gives a handler this much time.
pub(super) fn timeout_in_agent_units(agent: CodingAgent, time: Duration) -> u64 {
    match (agent, time.as_secs()) {
        // Qwen Code reads 1000 or more as milliseconds.
        (CodingAgent::GeminiCli, seconds) | (CodingAgent::QwenCode, seconds @ 1000..) => seconds * 1000,
        (_, seconds) => seconds,
    }
}

/// Returns whether an agent shows its prompt while the hook of this `subagent` waits. The main agent's id is empty.
pub(super) fn asks_while_hook_waits(agent: CodingAgent, subagent: &str) -> bool {
    agent == CodingAgent::ClaudeCode && subagent.is_empty()
}

/// Returns the last step of an installation.
pub(in crate::coding_agents) const fn post_install_advice(agent: CodingAgent) -> &'static str {
    match agent {
        CodingAgent::ClaudeCode => "Start claude, or continue an open session. Its /hooks command lists the hooks.",
        CodingAgent::Codex => "Start codex, and trust the hooks when it asks. Until then, `codex exec` skips them.",
        CodingAgent::QwenCode => "Start a new qwen session.",
        CodingAgent::GeminiCli => "Start a new gemini session. The page shows its questions; answer in the terminal.",
    }
}

/// Returns the name that Claude Code gives to the hook with this `name` and `payload`. The other modules use only
/// these names.
pub(super) fn canonical_hook_name<'a>(agent: CodingAgent, name: &'a str, payload: Value<'_>) -> &'a str {
    let has_failed =
        || payload.member("tool_response").and_then(|response| response.non_null_member("error")).is_some();
    let is_automatic = || payload.member("trigger").and_then(|trigger| trigger.raw_string()) == Some("auto");
    match (agent, name) {
        (CodingAgent::GeminiCli, "BeforeAgent") => "UserPromptSubmit",
        (CodingAgent::GeminiCli, "AfterAgent") => "Stop",
        (CodingAgent::GeminiCli, "BeforeTool") => "PreToolUse",
        (CodingAgent::GeminiCli, "AfterTool") if has_failed() => "PostToolUseFailure",
        (CodingAgent::GeminiCli, "AfterTool") => "PostToolUse",
        // The automatic one precedes every model call, whether or not anything is compressed.
        (CodingAgent::GeminiCli, "PreCompress") if is_automatic() => "PreCompact",
        (CodingAgent::GeminiCli, "PreCompress") => "PostCompact",
        (CodingAgent::QwenCode, "TodoCreated") => "TaskCreated",
        (CodingAgent::QwenCode, "TodoCompleted") => "TaskCompleted",
        _ => name,
    }
}
