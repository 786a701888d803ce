//! Finds the user's coding agents, and decides which of them `setup` connects.
//!
//! The first run connects every agent whose program or settings directory exists. After that, an agent or a single hook
//! may be missing because the user has removed it, so only `--agent` adds an agent, and only `hook install` a hook.

use std::path::{self, Path, PathBuf};

use crate::cli::{CodingAgent, SetupCommand};
use crate::client::installation::{Installation, SetupChoices, find_programs_in_path};
use crate::coding_agents::hook::agent_differences::{hooks_to_install, program_name, settings_path};
use crate::coding_agents::hook::claude_version::{depends_on_version, may_have};
use crate::coding_agents::hook::settings_file::HookSettingsFile;

/// Returns whether this run connects the chosen agents that have no hooks.
pub(super) fn may_connect(command: &SetupCommand, installation: &Installation, earlier: Option<&SetupChoices>) -> bool {
    command.agents.is_some() || !has_connected(installation, earlier)
}

/// Returns whether an earlier run has connected an agent.
pub(super) fn has_connected(installation: &Installation, earlier: Option<&SetupChoices>) -> bool {
    match earlier {
        Some(earlier) => earlier.has_connected || !earlier.settings_files.is_empty(),
        // The user may have deleted damaged choices. `--remove` deletes the link too.
        None => installation.program_link.is_symlink(),
    }
}

/// Stores in `choices` which agents are connected after this run.
pub(super) fn update_choices(choices: &mut SetupChoices, may_connect: bool) {
    let mut files = chosen_settings_files(choices);
    files.retain(|(agent, path)| may_connect || is_connected(*agent, path));
    choices.has_connected |= !may_connect || !files.is_empty() || !choices.settings_files.is_empty();

    // A hook that the agent's version rules out stays new, so that a run after the agent's upgrade adds it.
    let is_known = |agent, hook| !is_new_hook(agent, hook, Some(choices)) || may_have(agent, hook, false);
    let known = |agent| hooks_to_install(agent).into_iter().filter(move |hook| is_known(agent, *hook));
    let hooks = |agent| known(agent).map(str::to_owned).collect();
    choices.known_hooks = files.iter().map(|(agent, _)| (agent.name().to_owned(), hooks(*agent))).collect();
    choices.settings_files = files.into_iter().map(|(agent, path)| (agent.name().to_owned(), path)).collect();
}

/// Returns whether the run that saved the `earlier` choices could not have installed this hook.
pub(super) fn is_new_hook(agent: CodingAgent, hook: &str, earlier: Option<&SetupChoices>) -> bool {
    let Some(earlier) = earlier else { return false };
    let known = earlier.known_hooks.get(agent.name());
    known.map_or(depends_on_version(agent, hook), |known| !known.iter().any(|name| name == hook))
}

/// Returns whether a settings file runs any of our hooks. A file that cannot be read counts, so that it is reported.
pub(super) fn is_connected(agent: CodingAgent, path: &Path) -> bool {
    let Ok(file) = HookSettingsFile::read(agent, Some(path.to_owned())) else { return true };
    let Ok(commands) = file.installed_commands() else { return may_have_hooks(&file) };
    commands.iter().filter(|(_, line)| line.is_none()).count() < hooks_to_install(agent).len()
}

/// Returns whether a file seems to have our hooks, even if it cannot be parsed.
pub(super) fn may_have_hooks(file: &HookSettingsFile) -> bool {
    file.text.as_ref().is_some_and(|text| text.contains(&format!(" hook {} ", file.agent.name())))
}

/// Returns each agent's settings file according to this environment, and the other files that still have our hooks.
pub(super) fn known_settings_files(choices: Option<&SetupChoices>) -> Vec<(CodingAgent, PathBuf)> {
    let usual = |agent| Some((agent, path::absolute(settings_path(agent).ok()?).ok()?));
    let mut files: Vec<_> = CodingAgent::ALL.into_iter().filter_map(usual).collect();
    for (name, path) in choices.iter().flat_map(|choices| &choices.settings_files) {
        let Some(agent) = CodingAgent::from_name(name) else { continue };
        let is_listed = files.iter().any(|(_, listed)| listed.canonicalize().ok() == path.canonicalize().ok());
        let hooks = HookSettingsFile::read(agent, Some(path.clone())).and_then(|file| file.installed_hooks());
        if !is_listed && !hooks.is_ok_and(|hooks| hooks.is_empty()) {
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

/// Explains how to add the hooks to an agent's settings file.
pub(super) fn advice_on_connecting(agent: CodingAgent, path: &Path, choices: &SetupChoices) -> String {
    let command = connecting_command(agent, choices);
    format!("{} is not connected in {}. To connect it, run `{command}`.", agent.name(), path.display())
}

/// Returns the command that connects `agent`. It names the connected agents too, because `--agent` removes the others.
fn connecting_command(agent: CodingAgent, choices: &SetupChoices) -> String {
    let files = chosen_settings_files(choices);
    let is_named = |named: &CodingAgent| {
        *named == agent || files.iter().any(|(other, path)| other == named && is_connected(*other, path))
    };
    let flags: Vec<_> =
        CodingAgent::ALL.into_iter().filter(is_named).map(|named| format!("--agent {}", named.name())).collect();
    format!("aep-relay setup {}", flags.join(" "))
}
