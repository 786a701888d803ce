//! Finds the user's coding agents, and plans the changes to their hooks.
//!
//! By default, every agent whose program or settings directory exists is connected. Hooks that publish to another relay
//! are left alone. Existing hooks keep their flags unless `--hook-flags` is given, and each flag that is removed is
//! named, because it may have kept something private.

use std::path::{self, Path, PathBuf};

use super::SetupResult;
use super::arguments::parse_command;
use super::plan::SetupPlan;
use crate::client::installation::{Installation, SetupChoices, find_programs_in_path};
use crate::client::user_files::{shell_join, shell_quote_path};
use crate::coding_agents::hook::agent_differences::{post_install_advice, program_name, settings_path};
use crate::coding_agents::hook::flag_list::{InstalledFlag, edit_flags};
use crate::coding_agents::hook::settings_file::{HookSettingsFile, command_words};
use crate::ops::config::{CodingAgent, Command, HookCommand, SetupCommand};
use crate::ops::relay_url::RelayUrl;

pub(super) const NO_AGENT: &str =
    "found none of claude, codex, qwen and gemini. Install one, and run `aep-relay setup` again";
/// The flags of new hooks. Existing hooks keep theirs.
const DEFAULT_FLAGS: [&str; 4] = ["--capture", "redacted", "--wait-while-away", "--interactive-only"];
/// A further flag of new hooks for Codex. Adding it to existing hooks would end Codex's trust in them.
const CANCEL_FLAG: &str = "--allow-cancel";

/// The command of a hook that an agent has now.
pub(super) struct InstalledHook {
    /// The whole shell command.
    pub(super) line: String,
    program: String,
    pub(super) url: String,
    /// The flags other than `--url` and `--token-file`.
    flags: Vec<String>,
}

impl InstalledHook {
    /// Returns the first of the agent's hooks.
    pub(super) fn find(file: &HookSettingsFile) -> SetupResult<Option<Self>> {
        Ok(file.installed_commands()?.into_iter().find_map(|(_, line)| line).map(Self::parse))
    }

    fn parse(line: String) -> Self {
        let mut words = command_words(&line).into_iter();
        let program = words.next().unwrap_or_default();
        let mut hook = Self { line, program, url: RelayUrl::DEFAULT.to_owned(), flags: Vec::new() };
        let mut words = words.skip(["hook", "AGENT"].len());
        while let Some(word) = words.next() {
            let (name, value) = word.split_once('=').map_or((word.as_str(), None), |(name, value)| (name, Some(value)));
            let mut value = || value.map(str::to_owned).or_else(|| words.next()).unwrap_or_default();
            match name {
                "--url" => hook.url = value(),
                "--token-file" => drop(value()),
                _ => hook.flags.push(word),
            }
        }
        hook
    }

    /// Returns whether the hooks depend on what `setup` installs, or publish to its relay.
    pub(super) fn belongs_to_installation(&self, installation: &Installation, choices: Option<&SetupChoices>) -> bool {
        Path::new(&self.program) == installation.launcher
            || choices.is_some_and(|choices| choices.is_relay_url(&self.url))
    }
}

/// Returns each agent's settings file according to this environment, and the other files that still have our hooks.
fn known_settings_files(choices: Option<&SetupChoices>) -> Vec<(CodingAgent, PathBuf)> {
    let usual = |agent| Some((agent, path::absolute(settings_path(agent).ok()?).ok()?));
    let mut files: Vec<_> = CodingAgent::ALL.into_iter().filter_map(usual).collect();
    for (name, path) in choices.iter().flat_map(|choices| &choices.settings_files) {
        let Some(agent) = CodingAgent::from_name(name) else { continue };
        let is_listed = files.iter().any(|(_, listed)| listed.canonicalize().ok() == path.canonicalize().ok());
        let hook = HookSettingsFile::read(agent, Some(path.clone())).and_then(|file| InstalledHook::find(&file));
        if !is_listed && !matches!(hook, Ok(None)) {
            files.push((agent, path.clone()));
        }
    }
    files
}

/// Returns the settings files of the agents that the user has named, or else of those that have a program or a
/// settings directory.
pub(super) fn chosen_settings_files(choices: &SetupChoices) -> Vec<(CodingAgent, PathBuf)> {
    let is_chosen = |(agent, path): &(CodingAgent, PathBuf)| match choices.agents.as_slice() {
        [] => path.parent().is_some_and(Path::is_dir) || !find_programs_in_path(program_name(*agent)).is_empty(),
        names => names.iter().any(|name| name == agent.name()),
    };
    known_settings_files(Some(choices)).into_iter().filter(is_chosen).collect()
}

/// Plans the hooks of the chosen agents, and removes those of the others. Returns advice for the user.
pub(super) fn plan_hook_changes(
    command: &SetupCommand,
    installation: &Installation,
    choices: &SetupChoices,
    earlier: Option<&SetupChoices>,
    plan: &mut SetupPlan,
) -> SetupResult<Vec<String>> {
    let files = chosen_settings_files(choices);
    for (agent, path) in known_settings_files(earlier).into_iter().filter(|file| !files.contains(file)) {
        // Hooks that the user has installed for a left-out agent are not ours to remove.
        plan_agent_removal(agent, path, installation, None, plan)?;
    }

    let mut advice = Vec::from_iter(files.is_empty().then(|| format!("setup {NO_AGENT}.")));

    advice.extend(advice_on_absent_flags(command, &files));

    for (agent, path) in files {
        let name = agent.name();
        let file = HookSettingsFile::read(agent, Some(path))?;
        let alternative = if may_have_hooks(&file) { "" } else { ", or name the other agents with --agent" };
        let advise = |error| format!("{error}. Correct that{alternative}");
        let is_local =
            |url: &str| choices.is_relay_url(url) || earlier.is_some_and(|earlier| earlier.is_relay_url(url));
        check_hooks_use_same_relay(&file, is_local).map_err(advise)?;

        // Without the earlier choices, any port on loopback may have been this relay's.
        let may_be_earlier = |hook: &InstalledHook| {
            earlier.is_none()
                && hook.belongs_to_installation(installation, None)
                && hook.url.starts_with("http://127.0.0.1:")
        };
        let chosen_flags = choices.hook_flags.clone().unwrap_or_else(|| default_flags(agent));
        let flags = match InstalledHook::find(&file).map_err(advise)? {
            Some(hook) if !is_local(&hook.url) && !may_be_earlier(&hook) => {
                advice.push(advice_on_other_relay(&file, &hook, choices)?);
                continue;
            }
            Some(hook) if command.hook_flags.is_none() => apply_flag_edits(command, &hook.flags),
            _ => chosen_flags.clone(),
        };

        advice.extend(advice_on_kept_flags(agent, &flags, &chosen_flags));
        advice.extend(file.note_on_user_wrapped_hooks()?);

        // The user may have edited single hooks.
        let installed = if command.hook_flags.is_none() { file.installed_commands()? } else { Vec::new() };
        let command_of = |hook: &str| {
            let line = installed.iter().find(|(name, _)| *name == hook).and_then(|(_, line)| line.clone());
            build_hook_install_command(
                agent,
                &line
                    .map_or_else(|| flags.clone(), |line| apply_flag_edits(command, &InstalledHook::parse(line).flags)),
                choices,
            )
        };
        if let Some(text) = file.text_with_hooks(&installation.launcher, &installation.token, command_of)? {
            let removed_flags = file.note_on_removed_flags(&text)?;
            plan.plan_settings_edit(file, text, &format!("hooks for {name}")).map_err(advise)?;
            if let Some(note) = removed_flags {
                plan.add_description(format!("  warning: {note}"));
            }
            advice.push(post_install_advice(agent).to_owned());
        }
    }

    Ok(advice)
}

fn default_flags(agent: CodingAgent) -> Vec<String> {
    let cancel = (agent == CodingAgent::Codex).then_some(CANCEL_FLAG);
    DEFAULT_FLAGS.into_iter().chain(cancel).map(str::to_owned).collect()
}

fn apply_flag_edits(command: &SetupCommand, flags: &[String]) -> Vec<String> {
    edit_flags(flags, &command.removed_hook_flags, &command.added_hook_flags)
}

/// Returns the flags for agents that have no hooks yet, or `None` for the defaults.
pub(super) fn flags_for_new_hooks(command: &SetupCommand, earlier: Option<Vec<String>>) -> Option<Vec<String>> {
    let chosen = command.hook_flags.clone().or(earlier);
    // The other agents ignore Codex's further flag.
    let flags = chosen.clone().unwrap_or_else(|| default_flags(CodingAgent::Codex));

    let edited = apply_flag_edits(command, &flags);
    if edited == flags { chosen } else { Some(edited) }
}

/// Explains that an agent's hooks keep their flags, if those differ from the `chosen` ones.
fn advice_on_kept_flags(agent: CodingAgent, kept: &[String], chosen: &[String]) -> Option<String> {
    let includes = |all: &[String], some: &[String]| {
        let all = InstalledFlag::parse_all(all);
        InstalledFlag::parse_all(some).iter().all(|flag| flag.name == CANCEL_FLAG || all.contains(flag))
    };
    let allows_cancel = |flags: &[String]| flags.iter().any(|flag| flag == CANCEL_FLAG);

    let remedy = if agent == CodingAgent::Codex && allows_cancel(chosen) && !allows_cancel(kept) {
        format!(", so you cannot cancel its runs. To allow that, add --add-hook-flags={CANCEL_FLAG}")
    } else if includes(kept, chosen) && includes(chosen, kept) {
        return None;
    } else {
        ". To change them, use --add-hook-flags or --remove-hook-flags".to_owned()
    };

    let kept = if kept.is_empty() { "none".to_owned() } else { shell_join(kept) };
    Some(format!("{} keeps its hooks' flags ({kept}){remedy}.", agent.name()))
}

/// Names the flags of `--remove-hook-flags` that no hook has, which may be misspelled.
fn advice_on_absent_flags(command: &SetupCommand, files: &[(CodingAgent, PathBuf)]) -> Vec<String> {
    let files = files.iter().filter_map(|(agent, path)| HookSettingsFile::read(*agent, Some(path.clone())).ok());
    let lines = files.flat_map(|file| file.installed_commands().unwrap_or_default()).filter_map(|(_, line)| line);
    let installed: Vec<_> =
        lines.flat_map(|line| InstalledFlag::parse_all(&InstalledHook::parse(line).flags)).collect();

    let mut absent = InstalledFlag::parse_all(&command.removed_hook_flags);
    absent.retain(|unwanted| !installed.iter().any(|flag| flag.matches(unwanted)));
    absent.iter().map(|flag| format!("No installed hook had {}.", shell_join(&flag.to_words()))).collect()
}

/// Explains how to move hooks from another relay to this one, with their flags.
fn advice_on_other_relay(file: &HookSettingsFile, hook: &InstalledHook, choices: &SetupChoices) -> SetupResult<String> {
    let name = file.agent.name();
    let install = shell_join(&hook_install_words(file.agent, &hook.flags, choices));
    let settings = shell_quote_path(&file.path)?;

    Ok(format!("{name} still publishes to {}. To move it, run `{install} --settings {settings}` and setup.", hook.url))
}

fn hook_install_words(agent: CodingAgent, flags: &[String], choices: &SetupChoices) -> Vec<String> {
    let url = choices.url().to_string();
    [&["aep-relay", "hook", "install", agent.name(), "--url", &url].map(str::to_owned), flags].concat()
}

/// Returns whether a file seems to have our hooks, even if it cannot be parsed.
fn may_have_hooks(file: &HookSettingsFile) -> bool {
    file.text.as_ref().is_some_and(|text| text.contains(&format!(" hook {} ", file.agent.name())))
}

/// Fails if only some of an agent's hooks publish to another relay. Moving all or none of them would lose that choice.
fn check_hooks_use_same_relay(file: &HookSettingsFile, is_local: impl Fn(&str) -> bool) -> SetupResult<()> {
    let lines = file.installed_commands()?.into_iter().filter_map(|(_, line)| line);
    let urls: Vec<String> = lines.map(|line| InstalledHook::parse(line).url).collect();
    if let Some(url) = urls.iter().find(|url| !is_local(url))
        && urls.iter().any(|url| is_local(url))
    {
        return Err(format!("only some hooks in {} publish to {url}", file.path.display()).into());
    }
    Ok(())
}

/// Returns the `hook install` command for this relay with `flags`.
fn build_hook_install_command(
    agent: CodingAgent,
    flags: &[String],
    choices: &SetupChoices,
) -> SetupResult<HookCommand> {
    let name = agent.name();
    let why = match parse_command(&hook_install_words(agent, flags, choices)) {
        Ok(Command::Hook(command)) => return Ok(command),
        Ok(_) => "they name another command".to_owned(),
        Err(why) => why,
    };

    let remedy = "correct this command, or change installed flags with --add-hook-flags or --remove-hook-flags";
    Err(format!("the flags of the hooks for {name} are invalid: {why}; {remedy}").into())
}

pub(super) fn plan_removal(
    installation: &Installation,
    choices: Option<&SetupChoices>,
    plan: &mut SetupPlan,
) -> SetupResult<()> {
    let mut files = known_settings_files(choices).into_iter();
    files.try_for_each(|(agent, path)| plan_agent_removal(agent, path, installation, choices, plan))
}

/// Plans to remove an agent's hooks if they belong to this installation.
fn plan_agent_removal(
    agent: CodingAgent,
    path: PathBuf,
    installation: &Installation,
    choices: Option<&SetupChoices>,
    plan: &mut SetupPlan,
) -> SetupResult<()> {
    // A damaged file of an agent that was never connected must stop nothing.
    let Some(file) = HookSettingsFile::read(agent, Some(path)).ok().filter(may_have_hooks) else { return Ok(()) };
    let is_ours = InstalledHook::find(&file)?.is_some_and(|hook| hook.belongs_to_installation(installation, choices));
    let Some(text) = file.text_without_hooks()? else { return Ok(()) };
    if !is_ours {
        return Ok(());
    }
    plan.plan_settings_edit(file, text, &format!("remove the hooks for {}", agent.name()))
}
