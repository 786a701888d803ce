//! Reads an agent's settings file, and computes its text with or without our hooks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::flag_list::InstalledFlag;
use super::settings::AgentSettings;
use super::settings::shell_command::{FAILURE_GUARD, command_without_comments_or_guard};
use super::{HookResult, agent_differences};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::installation::stable_program_path;
use crate::client::user_files::{absolute_path_string, read_text, shell_join, shell_quote, shell_quote_path};
use crate::ops::config::{CodingAgent, HookAction, HookCommand};
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::quoted;

pub(in crate::coding_agents) use super::settings::shell_command::{command_words, has_exit_status_guard};

/// What the agent allows a question's hook beyond the hook's own limits, before it kills the hook.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// An agent's settings file, as it was when it was read.
pub(in crate::coding_agents) struct HookSettingsFile {
    pub(in crate::coding_agents) agent: CodingAgent,
    pub(in crate::coding_agents) path: PathBuf,
    /// `None` if the file is missing.
    pub(in crate::coding_agents) text: Option<String>,
}

impl HookSettingsFile {
    /// Reads the file at `path`, or else in the agent's usual place.
    pub(in crate::coding_agents) fn read(agent: CodingAgent, path: Option<PathBuf>) -> HookResult<Self> {
        let path = path.map_or_else(|| agent_differences::settings_path(agent), Ok)?;
        let missing = Self { agent, path, text: None };
        Ok(Self {
            text: read_text(&missing.path).map_err(|error| missing.error_message(&error.to_string()))?,
            ..missing
        })
    }

    fn error_message(&self, reason: &str) -> String {
        format!("cannot edit {}: {reason}; the file is unchanged", self.path.display())
    }

    /// Parses the text and passes it to `work`.
    fn with_parsed_settings<T>(&self, work: impl FnOnce(&mut AgentSettings<'_>) -> Result<T, String>) -> HookResult<T> {
        let program = absolute_path_string(&stable_program_path()?)?;
        let settings = AgentSettings::parse(self.text.as_deref().unwrap_or_default(), self.agent, &program);
        Ok(settings.and_then(|mut settings| work(&mut settings)).map_err(|reason| self.error_message(&reason))?)
    }

    /// Returns the text after `change`, or `None` if that changes nothing.
    fn edited_text_if_changed(
        &self,
        change: impl FnOnce(&mut AgentSettings<'_>) -> Result<(), String>,
    ) -> HookResult<Option<String>> {
        self.with_parsed_settings(|settings| {
            let before = settings.text().to_owned();
            change(settings)?;
            Ok((settings.text() != before).then(|| settings.text().to_owned()))
        })
    }

    /// Returns the text with hooks that run `program`, or `None` if the file has them already. `command_of` returns the
    /// `hook install` command whose flags a hook gets.
    pub(in crate::coding_agents) fn text_with_hooks(
        &self,
        program: &Path,
        token: &Path,
        command_of: impl Fn(&str) -> HookResult<HookCommand>,
    ) -> HookResult<Option<String>> {
        let handlers = self.installed_commands()?.into_iter().map(|(hook, installed)| {
            let command = command_of(hook)?;
            let bare = command_line(&command, program, token)?;
            // Codex stops trusting a command that changes. Of all failures, only status 2 blocks it.
            let is_safe = |line: &String| self.agent == CodingAgent::Codex || has_exit_status_guard(line);
            let kept = installed.filter(|line| command_without_comments_or_guard(line) == bare && is_safe(line));
            let line = kept.unwrap_or_else(|| bare + FAILURE_GUARD);
            Ok((hook, handler_json(hook, &command, &line)?))
        });
        let handlers: Vec<_> = handlers.collect::<HookResult<_>>()?;
        self.edited_text_if_changed(|settings| {
            handlers.iter().try_for_each(|(hook, handler)| settings.set_handler(hook, handler))
        })
    }

    /// Returns the text without our hooks, or `None` if the file has none.
    pub(in crate::coding_agents) fn text_without_hooks(&self) -> HookResult<Option<String>> {
        self.edited_text_if_changed(|settings| {
            settings.remove_our_handlers();
            Ok(())
        })
    }

    /// Returns each hook that `hook install` adds, with its installed shell command. A hook that the user's own command
    /// runs is left out, because a second handler would ask each question twice.
    pub(in crate::coding_agents) fn installed_commands(&self) -> HookResult<Vec<(&'static str, Option<String>)>> {
        let hooks = agent_differences::hooks_to_install(self.agent).into_iter();
        self.with_parsed_settings(|settings| {
            Ok(hooks
                .filter(|hook| !settings.is_wrapped_by_user_command(hook))
                .map(|hook| (hook, settings.handler_command(hook)))
                .collect())
        })
    }

    /// Returns the hook and the command of each of our handlers, including those that the user has added.
    pub(super) fn all_our_commands(&self) -> HookResult<Vec<(String, String)>> {
        self.with_parsed_settings(|settings| Ok(settings.all_our_commands()))
    }

    /// Returns a sentence that names the hooks which the user's own commands run, if there are any.
    pub(in crate::coding_agents) fn note_on_user_wrapped_hooks(&self) -> HookResult<Option<String>> {
        let hooks = agent_differences::hooks_to_install(self.agent).into_iter();
        let wrapped: Vec<_> = self.with_parsed_settings(|settings| {
            Ok(hooks.filter(|hook| settings.is_wrapped_by_user_command(hook)).collect())
        })?;
        let path = self.path.display();
        let note =
            format!("Your own commands in {path} run aep-relay for {}, and stay as they are.", wrapped.join(", "));
        Ok((!wrapped.is_empty()).then_some(note))
    }

    /// Returns a phrase that names the flags which any hook would lose if the file had `new_text`.
    pub(in crate::coding_agents) fn note_on_removed_flags(&self, new_text: &str) -> HookResult<Option<String>> {
        let edited = Self { agent: self.agent, path: self.path.clone(), text: Some(new_text.to_owned()) };
        let mut removed = Vec::new();

        for ((_, old), (_, new)) in self.installed_commands()?.into_iter().zip(edited.installed_commands()?) {
            let kept = optional_flags(&new.unwrap_or_default());
            for flag in optional_flags(&old.unwrap_or_default()) {
                if !kept.contains(&flag) && !removed.contains(&flag) {
                    removed.push(flag);
                }
            }
        }

        let words: Vec<String> = removed.iter().flat_map(InstalledFlag::to_words).collect();
        let note = format!("the hooks for {} lose these flags: {}", self.agent.name(), shell_join(&words));
        Ok((!words.is_empty()).then_some(note))
    }

    /// Returns the setting that turns all hooks off, if the file has one.
    pub(in crate::coding_agents) fn setting_that_disables_hooks(&self) -> HookResult<Option<&'static str>> {
        self.with_parsed_settings(|settings| Ok(settings.setting_that_disables_hooks()))
    }

    /// Writes `text`, and returns whether there was any.
    pub(super) fn write(&self, text: Option<&str>) -> Result<bool, String> {
        let written =
            text.map(|text| replace_atomically(&self.path, text, FileKind::Settings { mode: None })).transpose();
        written.map(|written| written.is_some()).map_err(|error| self.error_message(&error.to_string()))
    }
}

/// Returns the flags of an installed command, except those that every installation sets.
fn optional_flags(line: &str) -> Vec<InstalledFlag> {
    let words: Vec<String> = command_words(line).into_iter().skip(["PROGRAM", "hook", "AGENT"].len()).collect();
    let mut flags = InstalledFlag::parse_all(&words);
    flags.retain(|flag| !matches!(flag.name.as_str(), "--url" | "--token-file"));
    flags
}

/// Returns the shell command that `command` installs, without its guard.
fn command_line(command: &HookCommand, program: &Path, token: &Path) -> HookResult<String> {
    let mut line = format!("{} hook {}", shell_quote_path(program)?, command.agent.name());
    line += &format!(" --url {} --token-file {}", shell_quote(&command.url.to_string()), shell_quote_path(token)?);
    if let Some(file) = &command.tls_ca {
        line += &format!(" --tls-ca {}", shell_quote_path(file)?);
    }
    if let HookAction::Install(flags) = &command.action {
        line.extend(flags.iter().map(|word| format!(" {}", shell_quote(word))));
    }
    Ok(line)
}

/// Returns the JSON of the handler that runs `line` for `hook`.
fn handler_json(hook: &str, command: &HookCommand, line: &str) -> HookResult<String> {
    let mut members = format!(r#""type": "command", "command": {}"#, String::from_utf8(quoted(line))?);
    if matches!(hook, "PermissionRequest" | "Elicitation") {
        let timeout = agent_differences::timeout_in_agent_units(
            command.agent,
            command.wait + command.timeout * 2 + TIMEOUT_MARGIN,
        );
        // The agent shows this message while the hook runs.
        let release = if command.waits_while_away { ", or press a key to answer here" } else { "" };
        let status = quoted(&format!("Waiting for an answer on {}{release}", describe_where_to_answer(&command.url)));
        members += &format!(r#", "timeout": {timeout}, "statusMessage": {}"#, String::from_utf8(status)?);
    }
    Ok(format!("{{ {members} }}"))
}

/// Describes where a user answers questions.
pub(super) fn describe_where_to_answer(url: &RelayUrl) -> String {
    if url.socket().is_some() { "the relay's watch page".to_owned() } else { url.join("/") }
}
