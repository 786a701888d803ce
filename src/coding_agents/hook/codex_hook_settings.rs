//! Notices when the user disables, removes or restricts our hooks in Codex's own settings.
//!
//! No hook reports that, and the transcript goes on. Codex also rewrites these files for other reasons, as for
//! `/model`, so the digest ignores the settings that cannot affect whether our hooks run or what they reveal.
//!
//! After a change that could stop a hook, goals and commentary wait for the next hook, and a review ends without its
//! verdict. A turn that begins and ends in that time is published only if the next hook belongs to it, because the
//! hooks may have been disabled. Earlier text that still waits is skipped with it. If the next hook is `SessionEnd`,
//! all waiting text is skipped. The model and the theme count only if the session has no monitor.

use std::fs;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use simd_json::OwnedValue;
use toml::de::{DeTable, DeValue};

use super::agent_differences;
use super::content_filter::short_hash;
use super::flag_list::InstalledFlag;
use super::settings::shell_command::FAILURE_GUARD;
use crate::cli::CodingAgent;
use crate::client::user_files::read_text;

/// Our flags that change neither what is published nor who can read it.
const HARMLESS_FLAGS: [&str; 10] = [
    "--allow-cancel",
    "--away-after",
    "--interactive-only",
    "--machine",
    "--send-in-background",
    "--timeout",
    "--tls-ca",
    "--wait",
    "--wait-unattended",
    "--wait-while-away",
];
/// The members of a hook in `hooks.json` that follow the flags about waiting.
const WAITING_KEYS: [&str; 2] = ["timeout", "statusMessage"];
/// The characters with which a shell can end a command, or hide or add one of its flags.
const SHELL_SYNTAX: [char; 9] = ['\n', '#', ';', '&', '|', '<', '>', '$', '`'];
/// The settings that `/model` and similar commands write, also within a profile.
const MODEL_KEYS: [&str; 5] =
    ["model", "model_reasoning_effort", "plan_mode_reasoning_effort", "service_tier", "personality"];
/// The tables in which Codex remembers its theme, and the notices that it has shown.
const INTERFACE_TABLES: [&str; 2] = [".tui", ".notice"];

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

    let mut settings = Vec::new();
    match simd_json::to_owned_value(&mut hooks.clone().into_bytes()) {
        Ok(value) => collect_hooks("hooks.json", &value, &mut settings),
        Err(_) => settings.push(hooks),
    }
    match DeTable::parse(&config) {
        Ok(table) => collect_settings("", &DeValue::Table(table.into_inner()), &mut settings),
        Err(_) => settings.push(config.clone()),
    }
    settings.sort();

    short_hash(format!("{settings:?}").as_bytes())
}

/// Adds every member of `hooks.json` within `value`, except [`WAITING_KEYS`] and [`HARMLESS_FLAGS`].
fn collect_hooks(name: &str, value: &OwnedValue, settings: &mut Vec<String>) {
    match value {
        OwnedValue::Object(members) => {
            for (key, value) in members.iter().filter(|(key, _)| !WAITING_KEYS.contains(&key.as_str())) {
                collect_hooks(&format!("{name}.{key}"), value, settings);
            }
        }
        OwnedValue::Array(items) => items.iter().for_each(|item| collect_hooks(name, item, settings)),
        OwnedValue::String(text) => {
            // A user's command can wrap ours.
            let mut parts = text.split(" hook codex");
            let program = parts.next().unwrap_or_default();
            let flags: Vec<_> = parts.map(relevant_words).collect();
            settings.push(format!("{name}={program} {flags:?}"));
        }
        OwnedValue::Static(value) => settings.push(format!("{name}={value}")),
    }
}

/// Returns the words of `text` without [`HARMLESS_FLAGS`], or all of `text` if it is more than a list of flags.
fn relevant_words(text: &str) -> Vec<String> {
    let text = text.strip_suffix(FAILURE_GUARD).unwrap_or(text);
    if text.contains(SHELL_SYNTAX) {
        return vec![text.to_owned()];
    }

    let words = text.split([' ', '\t', '\'', '"', '\\']);
    let words: Vec<String> = words.filter(|word| !word.is_empty()).map(str::to_owned).collect();

    let flags = InstalledFlag::parse_all(&words).into_iter();
    flags.filter(|flag| !HARMLESS_FLAGS.contains(&&*flag.name)).flat_map(|flag| flag.to_words()).collect()
}

/// Adds every setting of `config.toml` within `value`, except those that are known not to stop a hook.
fn collect_settings(name: &str, value: &DeValue<'_>, settings: &mut Vec<String>) {
    let key = name.rsplit('.').next().unwrap_or_default();

    match value {
        _ if INTERFACE_TABLES.contains(&name) => {}
        DeValue::Table(table) => {
            for (key, value) in table {
                collect_settings(&format!("{name}.{}", key.get_ref()), value.get_ref(), settings);
            }
        }
        DeValue::Array(items) => items.iter().for_each(|item| collect_settings(name, item.get_ref(), settings)),
        _ if MODEL_KEYS.contains(&key) => {}
        // Any change to a command changes its hash.
        DeValue::String(hash) if key == "trusted_hash" && !hash.is_empty() => settings.push(name.to_owned()),
        _ => settings.push(format!("{name}={value:?}")),
    }
}
