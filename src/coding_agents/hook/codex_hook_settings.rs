//! Notices when the user disables, removes or restricts our hooks in Codex's own settings.
//!
//! No hook reports that, and the transcript goes on. Codex also rewrites these files for other reasons, as for
//! `/model`, so only the parts count that decide whether our hooks run and what they reveal.

use std::fs;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use toml::de::{DeTable, DeValue};

use super::agent_differences;
use super::content_filter::short_hash;
use super::flag_list::InstalledFlag;
use crate::client::user_files::read_text;
use crate::ops::config::CodingAgent;

const PRIVACY_FLAGS: [&str; 5] = ["--url", "--session-prefix", "--capture", "--keep-pii", "--secret-env"];

/// Codex's settings at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CodexHookSettings {
    /// The result of [`digest`].
    hooks: String,
    /// A digest of the files' modification times, which also show a change that has been undone.
    modified: String,
}

impl CodexHookSettings {
    pub(super) fn read() -> Self {
        let modified = paths().map(|path| fs::metadata(path).ok()?.modified().ok());
        Self { hooks: digest(), modified: short_hash(format!("{modified:?}").as_bytes()) }
    }

    pub(super) fn has_same_hooks(&self, other: &Self) -> bool {
        self.hooks == other.hooks
    }
}

/// Returns the paths of `config.toml` and `hooks.json`.
fn paths() -> [PathBuf; 2] {
    let hooks = agent_differences::settings_path(CodingAgent::Codex).unwrap_or_default();
    [hooks.with_file_name("config.toml"), hooks]
}

/// Returns a digest of the parts that count.
pub(super) fn digest() -> String {
    let [config, hooks] = paths().map(|path| read_text(&path).ok().flatten().unwrap_or_default());

    let mut parts = Vec::new();
    // Both files can hold commands, and a user's command can wrap ours.
    for text in [&hooks, &config] {
        for command in text.split(" hook codex").skip(1) {
            let words = command.lines().next().unwrap_or_default().split([' ', '\'', '"', '\\']);
            let words: Vec<String> = words.filter(|word| !word.is_empty()).map(str::to_owned).collect();
            let flags = InstalledFlag::parse_all(&words).into_iter();
            parts.push(
                flags.filter(|flag| PRIVACY_FLAGS.contains(&&*flag.name)).flat_map(|flag| flag.to_words()).collect(),
            );
        }
    }

    let mut switches = Vec::new();
    if let Ok(table) = DeTable::parse(&config) {
        collect_hook_switches("", table.get_ref(), &mut switches);
    }
    switches.sort();
    parts.push(switches);

    short_hash(format!("{parts:?}").as_bytes())
}

/// Adds each boolean setting about hooks, such as `features.hooks` or a hook's `enabled`, and each trusted hook.
fn collect_hook_switches(parent: &str, table: &DeTable<'_>, switches: &mut Vec<String>) {
    for (key, value) in table {
        let name = format!("{parent}.{}", key.get_ref());
        match value.get_ref() {
            DeValue::Table(table) => collect_hook_switches(&name, table, switches),
            DeValue::Boolean(value) if name.contains("hooks") => switches.push(format!("{name}={value}")),
            _ if name.ends_with(".trusted_hash") => switches.push(name),
            _ => {}
        }
    }
}
