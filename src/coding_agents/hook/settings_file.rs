//! Reads an agent's settings file, and computes its text with or without our hooks.

use std::path::{self, PathBuf};
use std::time::Duration;
use std::{fs, io};

use super::claude_version::{NO_INTERRUPT_HOOK, may_have};
use super::flag_list::InstalledFlag;
use super::installed_hook::InstalledHook;
use super::settings::AgentSettings;
use super::settings::shell_command::{FAILURE_GUARD, command_without_comments_or_guard};
use super::{HookResult, agent_differences};
use crate::cli::{CodingAgent, HookCommand};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::installation::stable_program_path;
use crate::client::user_files::{absolute_path_string, read_text, shell_join};
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::quoted;

pub(super) use super::settings::shell_command::command_arguments;
pub(in crate::coding_agents) use super::settings::shell_command::has_exit_status_guard;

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

    /// Returns the absolute path without symbolic links, as far as it exists.
    pub(super) fn resolved_path(&self) -> io::Result<PathBuf> {
        let path = path::absolute(&self.path)?;
        let resolve = |start: &path::Path| {
            let mut resolved = fs::canonicalize(start).ok()?;
            resolved.extend(path.strip_prefix(start).ok()?);
            Some(resolved)
        };
        Ok(path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone()))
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

    /// Returns the text with our hooks, or `None` if the file has them already. `command_of` returns the `hook install`
    /// command whose flags a hook gets with its shell command, or `None` to leave that hook out.
    pub(in crate::coding_agents) fn text_with_hooks(
        &self,
        command_of: impl Fn(&str) -> HookResult<Option<(HookCommand, String)>>,
    ) -> HookResult<Option<String>> {
        let mut handlers = Vec::new();
        for (hook, installed) in self.installed_commands()? {
            let is_allowed = may_have(self.agent, hook, installed.is_some());
            let Some((command, bare)) = command_of(hook)?.filter(|_| is_allowed) else { continue };
            // Codex stops trusting a command that changes. Of all failures, only status 2 blocks it.
            let is_safe = |line: &String| self.agent == CodingAgent::Codex || has_exit_status_guard(line);
            let kept = installed.filter(|line| command_without_comments_or_guard(line) == bare && is_safe(line));
            let line = kept.unwrap_or_else(|| bare + FAILURE_GUARD);
            handlers.push((hook, handler_json(hook, &command, &line)?));
        }
        self.edited_text_if_changed(|settings| {
            settings.remove_our_handlers(|hook| !may_have(self.agent, hook, true));
            handlers.iter().try_for_each(|(hook, handler)| settings.set_handler(hook, handler))
        })
    }

    /// Returns the text without our hooks, or `None` if the file has none.
    pub(in crate::coding_agents) fn text_without_hooks(&self) -> HookResult<Option<String>> {
        self.edited_text_if_changed(|settings| {
            settings.remove_our_handlers(|_| true);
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

    /// Returns those of the hooks that `hook install` adds which the file has.
    pub(in crate::coding_agents) fn installed_hooks(&self) -> HookResult<Vec<InstalledHook>> {
        let commands = self.installed_commands()?.into_iter();
        Ok(commands.filter_map(|(hook, line)| InstalledHook::parse(hook, line?, self.agent)).collect())
    }

    /// Returns the installed hooks, or if there are none, those that the user's own commands run.
    pub(in crate::coding_agents) fn installed_or_wrapped_hooks(&self) -> HookResult<Vec<InstalledHook>> {
        let installed = self.installed_hooks()?;
        if !installed.is_empty() {
            return Ok(installed);
        }
        let wrapping = self.with_parsed_settings(|settings| Ok(settings.wrapping_commands()))?;
        Ok(wrapping.into_iter().filter_map(|(hook, line)| InstalledHook::parse(&hook, line, self.agent)).collect())
    }

    /// Returns the hooks that the file lacks and `hook install` would add.
    pub(in crate::coding_agents) fn missing_hooks(&self) -> HookResult<Vec<&'static str>> {
        let missing = self.installed_commands()?.into_iter().filter(|(_, line)| line.is_none());
        Ok(missing.map(|(hook, _)| hook).filter(|hook| may_have(self.agent, hook, false)).collect())
    }

    /// Returns a sentence that explains why the agent's version keeps a hook out of the file, if it does.
    pub(in crate::coding_agents) fn note_on_version(&self) -> HookResult<Option<String>> {
        let mut commands = self.installed_commands()?.into_iter();
        Ok(commands.any(|(hook, line)| !may_have(self.agent, hook, line.is_some())).then(|| NO_INTERRUPT_HOOK.into()))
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

        let new_hooks = edited.installed_hooks()?;
        for old in self.installed_hooks()? {
            let kept = new_hooks.iter().filter(|new| new.name == old.name);
            let kept: Vec<_> = kept.flat_map(|new| InstalledFlag::parse_all(&new.flags)).collect();
            for flag in InstalledFlag::parse_all(&old.flags) {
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
