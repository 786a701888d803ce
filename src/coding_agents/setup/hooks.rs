//! Plans the changes to the hooks of the user's coding agents.
//!
//! Hooks that publish to another relay are left alone. Existing hooks keep their flags unless `--hook-flags` is given,
//! and their restricting flags even then. Each flag that is removed is named.

use std::path::{Path, PathBuf};

use super::SetupResult;
use super::arguments::parse_command;
use super::connected_agents::{
    self, chosen_settings_files, is_connected, is_new_hook, known_settings_files, may_have_hooks,
};
use super::plan::SetupPlan;
use crate::cli::{CodingAgent, Command, HookCommand, SetupCommand};
use crate::client::installation::{Installation, SetupChoices};
use crate::client::user_files::{shell_join, shell_quote_path};
use crate::coding_agents::hook::agent_differences::post_install_advice;
use crate::coding_agents::hook::command_builder::CommandBuilder;
use crate::coding_agents::hook::flag_list::{InstalledFlag, edit_flags, replace_flags};
use crate::coding_agents::hook::installed_hook::{InstalledHook, flags_of_hook};
use crate::coding_agents::hook::settings_file::HookSettingsFile;

pub(super) const NO_AGENT: &str =
    "found none of claude, codex, qwen and gemini. Install one, and run `aep-relay setup` again";
/// The flags of new hooks. Existing hooks keep theirs.
const DEFAULT_FLAGS: [&str; 4] = ["--capture", "redacted", "--wait-while-away", "--interactive-only"];
/// A further flag of new hooks for Codex. Adding it to existing hooks would end Codex's trust in them.
const CANCEL_FLAG: &str = "--allow-cancel";

/// Returns whether a hook depends on what `setup` installs, or publishes to its relay.
pub(super) fn belongs_to_installation(
    hook: &InstalledHook,
    installation: &Installation,
    choices: Option<&SetupChoices>,
) -> bool {
    Path::new(&hook.program) == installation.launcher || choices.is_some_and(|choices| choices.is_relay_url(&hook.url))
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

    let may_connect = connected_agents::may_connect(command, installation, earlier);
    for (agent, path) in files {
        let name = agent.name();
        let was_connected = is_connected(agent, &path);
        if !may_connect && !was_connected {
            advice.push(connected_agents::advice_on_connecting(agent, &path, choices));
            continue;
        }
        let file = HookSettingsFile::read(agent, Some(path))?;
        let alternative = if may_have_hooks(&file) { "" } else { ", or name the other agents with --agent" };
        let advise = |error| format!("{error}. Correct that{alternative}");
        let is_local =
            |url: &str| choices.is_relay_url(url) || earlier.is_some_and(|earlier| earlier.is_relay_url(url));
        let installed = file.installed_hooks().map_err(advise)?;
        check_hooks_use_same_relay(&file, &installed, is_local).map_err(advise)?;

        // Without the earlier choices, any port on loopback may have been this relay's.
        let may_be_earlier = |hook: &InstalledHook| {
            earlier.is_none()
                && belongs_to_installation(hook, installation, None)
                && hook.url.starts_with("http://127.0.0.1:")
        };
        let chosen_flags = choices.hook_flags.clone().unwrap_or_else(|| default_flags(agent));
        if let Some(hook) = installed.first() {
            if !is_local(&hook.url) && !may_be_earlier(hook) {
                advice.push(advice_on_other_relay(&file, hook, choices)?);
                continue;
            }
            advice.extend(advice_on_kept_flags(agent, &change_flags(command, &hook.flags), &chosen_flags));
        }
        advice.extend(file.note_on_user_wrapped_hooks()?);
        advice.extend(file.note_on_version()?);

        // `--agent` must also name the agents that are to stay as they are.
        let adds_all = !was_connected || !connected_agents::has_connected(installation, earlier);
        let is_added = |hook: &&str| adds_all || (!installed.is_empty() && is_new_hook(agent, hook, earlier));
        let (added, left_out): (Vec<_>, Vec<_>) = file.missing_hooks()?.into_iter().partition(is_added);
        advice.extend(advice_on_missing_hooks(&file, &left_out, choices)?);

        let builder =
            CommandBuilder::new(&file, &installation.launcher, &installation.token)?.keeping_installed_commands();
        let command_of = |hook: &str| {
            if left_out.contains(&hook) {
                return Ok(None);
            }
            // The user may have edited single hooks.
            let flags = flags_of_hook(&installed, hook).map(|flags| change_flags(command, &flags));
            let install = build_hook_install_command(agent, flags.as_ref().unwrap_or(&chosen_flags), choices)?;
            let line = builder.line(&install)?;
            Ok(Some((install, line)))
        };
        if let Some(text) = file.text_with_hooks(command_of)? {
            let removed_flags = file.note_on_removed_flags(&text)?;
            plan.plan_settings_edit(file, text, &format!("hooks for {name}")).map_err(advise)?;
            if let Some(note) = removed_flags {
                plan.add_description(format!("  warning: {note}"));
            }
            if !installed.is_empty() && !added.is_empty() {
                plan.add_description(format!("  warning: {name} gets these hooks: {}", added.join(", ")));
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

/// Returns `flags` after the command's `--hook-flags`, `--remove-hook-flags` and `--add-hook-flags`.
fn change_flags(command: &SetupCommand, flags: &[String]) -> Vec<String> {
    let replaced = command.hook_flags.as_ref().map(|given| replace_flags(flags, given));
    edit_flags(replaced.as_deref().unwrap_or(flags), &command.removed_hook_flags, &command.added_hook_flags)
}

/// Returns the flags for agents that have no hooks yet, or `None` for the defaults.
pub(super) fn flags_for_new_hooks(command: &SetupCommand, earlier: Option<Vec<String>>) -> Option<Vec<String>> {
    // The other agents ignore Codex's further flag.
    let flags = earlier.clone().unwrap_or_else(|| default_flags(CodingAgent::Codex));

    let changed = change_flags(command, &flags);
    if changed == flags && command.hook_flags.is_none() { earlier } else { Some(changed) }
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
    let hooks = files.flat_map(|file| file.installed_hooks().unwrap_or_default());
    let installed: Vec<_> = hooks.flat_map(|hook| InstalledFlag::parse_all(&hook.flags)).collect();

    let mut absent = InstalledFlag::parse_all(&command.removed_hook_flags);
    absent.retain(|unwanted| !installed.iter().any(|flag| flag.matches(unwanted)));
    absent.iter().map(|flag| format!("No installed hook had {}.", shell_join(&flag.to_words()))).collect()
}

/// Explains how to move hooks from another relay to this one, with their flags.
fn advice_on_other_relay(file: &HookSettingsFile, hook: &InstalledHook, choices: &SetupChoices) -> SetupResult<String> {
    let name = file.agent.name();
    let install = hook_install_line(file, &hook.flags, choices)?;
    Ok(format!("{name} still publishes to {}. To move it, run `{install}` and setup.", hook.url))
}

/// Explains how to add the `missing` hooks of a connected agent, if there are any.
pub(super) fn advice_on_missing_hooks(
    file: &HookSettingsFile,
    missing: &[&str],
    choices: &SetupChoices,
) -> SetupResult<Option<String>> {
    let Some(first) = missing.first() else { return Ok(None) };
    let flags = flags_of_hook(&file.installed_or_wrapped_hooks()?, first).unwrap_or_default();

    let (name, install) = (file.agent.name(), hook_install_line(file, &flags, choices)?);
    Ok(Some(format!("{name} lacks these hooks: {}. To add them, run `{install}` and setup.", missing.join(", "))))
}

fn hook_install_line(file: &HookSettingsFile, flags: &[String], choices: &SetupChoices) -> SetupResult<String> {
    let install = shell_join(&hook_install_words(file.agent, flags, choices));
    Ok(format!("{install} --settings {}", shell_quote_path(&file.path)?))
}

fn hook_install_words(agent: CodingAgent, flags: &[String], choices: &SetupChoices) -> Vec<String> {
    let url = choices.url().to_string();
    [&["aep-relay", "hook", "install", agent.name(), "--url", &url].map(str::to_owned), flags].concat()
}

/// Fails if only some of an agent's hooks publish to another relay. Moving all or none of them would lose that choice.
fn check_hooks_use_same_relay(
    file: &HookSettingsFile,
    installed: &[InstalledHook],
    is_local: impl Fn(&str) -> bool,
) -> SetupResult<()> {
    if let Some(InstalledHook { url, .. }) = installed.iter().find(|hook| !is_local(&hook.url))
        && installed.iter().any(|hook| is_local(&hook.url))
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
    let is_ours =
        file.installed_hooks()?.first().is_some_and(|hook| belongs_to_installation(hook, installation, choices));
    let Some(text) = file.text_without_hooks()? else { return Ok(()) };
    if !is_ours {
        return Ok(());
    }
    plan.plan_settings_edit(file, text, &format!("remove the hooks for {}", agent.name()))
}
