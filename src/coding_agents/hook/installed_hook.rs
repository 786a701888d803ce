//! Splits the shell command of an installed hook into its program, its relay and its flags.

use super::flag_list::{InstalledFlag, edit_flags};
use super::settings::shell_command::hook_words;
use crate::cli::CodingAgent;
use crate::ops::relay_url::RelayUrl;

/// The command of a hook that an agent has now.
pub(in crate::coding_agents) struct InstalledHook {
    /// The agent's name for the hook, such as `Stop`.
    pub(in crate::coding_agents) name: String,
    /// The whole shell command.
    pub(in crate::coding_agents) line: String,
    pub(in crate::coding_agents) program: String,
    /// All words after the program.
    pub(super) arguments: Vec<String>,
    pub(in crate::coding_agents) url: String,
    pub(super) token_file: Option<String>,
    /// Whether the command has `--settings`.
    pub(super) names_settings_file: bool,
    /// The flags other than `--url`, `--token-file` and `--settings`.
    pub(in crate::coding_agents) flags: Vec<String>,
}

impl InstalledHook {
    /// Parses the part of `line` that runs the hook of `agent`, if the shell runs it directly.
    pub(super) fn parse(name: &str, line: String, agent: CodingAgent) -> Option<Self> {
        let mut arguments = hook_words(&line, agent)?;
        let mut hook = Self {
            name: name.to_owned(),
            line,
            program: arguments.remove(0),
            arguments: arguments.clone(),
            url: RelayUrl::DEFAULT.to_owned(),
            token_file: None,
            names_settings_file: false,
            flags: Vec::new(),
        };

        let mut words = arguments.into_iter().skip(["hook", "AGENT"].len());
        while let Some(word) = words.next() {
            let (name, value) = word.split_once('=').map_or((word.as_str(), None), |(name, value)| (name, Some(value)));
            let mut value = || value.map(str::to_owned).or_else(|| words.next());
            match name {
                "--url" => hook.url = value().unwrap_or_default(),
                "--token-file" => hook.token_file = value(),
                "--settings" => hook.names_settings_file = value().is_some(),
                _ => hook.flags.push(word),
            }
        }
        Some(hook)
    }
}

/// Returns the flags of the hook `name` among the `installed` ones. A missing hook gets those of the first, with the
/// lowest capture level and every `--secret-env` of the others.
pub(in crate::coding_agents) fn flags_of_hook(installed: &[InstalledHook], name: &str) -> Option<Vec<String>> {
    if let Some(hook) = installed.iter().find(|hook| hook.name == name) {
        return Some(hook.flags.clone());
    }

    let mut limits: Vec<_> = installed.iter().flat_map(|hook| InstalledFlag::parse_all(&hook.flags)).collect();
    limits.retain(InstalledFlag::limits_content);
    // The last level counts.
    limits.sort_by_key(|flag| flag.value() == Some("none"));
    let limits: Vec<_> = limits.iter().flat_map(InstalledFlag::to_words).collect();
    Some(edit_flags(&installed.first()?.flags, &[], &limits))
}
