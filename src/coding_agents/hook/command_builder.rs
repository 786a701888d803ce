//! Builds the shell commands that `hook install` and `setup` write to a settings file.
//!
//! A hook finds its entry in `installation_record.rs` by its arguments, and an agent does not say which file it took
//! them from. If another file has or had the same arguments, the command therefore also names its own file in
//! `--settings`. A change to one of the files then reaches only that file's sessions. The exception is a
//! command that both a project's and the user's file have, because the agent would run two different ones twice.

use std::path::Path;

use super::HookResult;
use super::agent_differences::is_merged_project_file;
use super::installation_record::{RecordedCommand, recorded_commands};
use super::installed_hook::InstalledHook;
use super::settings_file::{HookSettingsFile, command_arguments};
use crate::cli::{HookAction, HookCommand};
use crate::client::user_files::{shell_quote, shell_quote_path};

/// Builds the commands for one settings file.
pub(in crate::coding_agents) struct CommandBuilder {
    // These three paths are quoted for the shell.
    program: String,
    token_file: String,
    settings_file: String,
    installed: Vec<InstalledHook>,
    /// The commands of the other settings files.
    elsewhere: Vec<RecordedCommand>,
}

impl CommandBuilder {
    pub(in crate::coding_agents) fn new(file: &HookSettingsFile, program: &Path, token: &Path) -> HookResult<Self> {
        let settings_file = file.resolved_path()?;
        let mut elsewhere = recorded_commands(file.agent);
        let user_file = HookSettingsFile::read(file.agent, None).ok().and_then(|user| user.resolved_path().ok());
        let is_pair = |user: &Path, project: &Path| {
            user_file.as_deref() == Some(user) && is_merged_project_file(file.agent, project)
        };
        elsewhere.retain(|entry| {
            let other = entry.settings_file();
            let is_merged = is_pair(other, &settings_file) || is_pair(&settings_file, other);
            other != settings_file && (entry.is_replaced() || !is_merged)
        });

        Ok(Self {
            program: shell_quote_path(program)?,
            token_file: shell_quote_path(token)?,
            settings_file: shell_quote_path(&settings_file)?,
            installed: file.installed_or_wrapped_hooks()?,
            elsewhere,
        })
    }

    /// Returns a builder that adds `--settings` to no installed command, so that an upgrade keeps Codex's trust.
    pub(in crate::coding_agents) fn keeping_installed_commands(mut self) -> Self {
        self.elsewhere.retain(|entry| !self.installed.iter().any(|hook| entry.names(&hook.arguments)));
        self
    }

    /// Returns the shell command that `command` installs, without its guard.
    pub(in crate::coding_agents) fn line(&self, command: &HookCommand) -> HookResult<String> {
        let Self { program, token_file, settings_file, .. } = self;
        let url = shell_quote(&command.url.to_string());

        let mut line = format!("{program} hook {} --url {url} --token-file {token_file}", command.agent.name());
        if let Some(file) = &command.tls_ca {
            line += &format!(" --tls-ca {}", shell_quote_path(file)?);
        }
        if let HookAction::Install(flags) = &command.action {
            line.extend(flags.iter().map(|word| format!(" {}", shell_quote(word))));
        }
        if self.needs_file_name(&command_arguments(&line)) {
            line += &format!(" --settings {settings_file}");
        }
        Ok(line)
    }

    fn needs_file_name(&self, arguments: &[String]) -> bool {
        // Codex stops trusting a command that changes, so an installed one changes only if it is restricted by mistake.
        let is_installed = self.installed.iter().any(|hook| hook.arguments == arguments);
        let is_mistaken_for =
            |entry: &RecordedCommand| entry.names(arguments) && (entry.is_replaced() || !is_installed);

        self.installed.iter().any(|hook| hook.names_settings_file) || self.elsewhere.iter().any(is_mistaken_for)
    }
}
