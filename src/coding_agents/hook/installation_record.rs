//! Records the hook commands that `hook install`, `hook uninstall` and `setup` have replaced or removed.
//!
//! Most agents keep the commands they have loaded, so `effective_settings/mod.rs` looks each command up here. Entries
//! never expire, because a session can stay open for any time. Of the oldest ones, only a digest stays.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::HookResult;
use super::backlog::{CommandChange, restrict_backlogs};
use super::content_filter::short_hash;
use super::private_files::record_directories;
use super::settings_file::{HookSettingsFile, command_arguments};
use crate::base::time::whole_ms;
use crate::cli::{CodingAgent, HookCommand};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::print_notice;
use crate::client::user_files::{create_directory, read_text};
use crate::ops::clock::now_ms;

/// The most replaced commands that are recorded in full per agent, and the most installed ones of deleted files.
const COMMANDS_MAX: usize = 64;
/// The most digests of older commands. Above it, one entry for all commands takes their place.
const DIGESTS_MAX: usize = 4096;

/// A command that is or was installed.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RecordedCommand {
    settings_file: PathBuf,
    /// The first hook that had the command.
    hook: String,
    /// The command's arguments. `None` stands for commands whose entries are lost.
    arguments: Option<Vec<String>>,
    /// The digests of those commands' arguments. Without any, they can be any command.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    digests: Vec<String>,
    /// The arguments of the command that the hook has now, if it has one.
    successor: Option<Vec<String>>,
    /// When the command was replaced or removed, or 0 while it is installed.
    replaced_ms: u64,
    /// When a successor last allowed less than the one before it.
    restricted_ms: u64,
    /// Whether the backlogs' restrictions cover this entry's changes. Release 0.9.0 kept no such restrictions.
    #[serde(default)]
    has_restricted_backlog: bool,
}

impl RecordedCommand {
    /// Returns an entry that disconnects all sessions from before `time_ms`.
    fn for_lost_entries(time_ms: u64) -> Self {
        Self { replaced_ms: time_ms, restricted_ms: time_ms, ..Self::default() }
    }

    pub(super) fn settings_file(&self) -> &Path {
        &self.settings_file
    }

    pub(super) fn arguments(&self) -> Option<&[String]> {
        self.arguments.as_deref()
    }

    pub(super) const fn is_replaced(&self) -> bool {
        self.replaced_ms > 0
    }

    pub(super) fn successor(&self) -> Option<&[String]> {
        self.successor.as_deref()
    }

    pub(super) const fn is_removed(&self) -> bool {
        self.arguments.is_some() && self.successor.is_none()
    }

    pub(super) const fn replaced_ms(&self) -> u64 {
        self.replaced_ms
    }

    pub(super) const fn restricted_ms(&self) -> u64 {
        self.restricted_ms
    }

    /// Returns whether a process with these arguments runs this command, or was started by it.
    pub(super) fn matches(&self, arguments: &[String]) -> bool {
        const BACKGROUND_FLAGS: [&str; 4] = ["--monitor=", "--listen-for=", "--share-question", "--send-backlog"];

        let mut given = arguments.to_vec();
        given.retain(|word| !BACKGROUND_FLAGS.iter().any(|flag| word.starts_with(flag)));
        self.names(&given) || (self.arguments.is_none() && self.digests.is_empty())
    }

    /// Returns whether this entry was made for a command with these arguments.
    pub(super) fn names(&self, arguments: &[String]) -> bool {
        match &self.arguments {
            Some(recorded) => may_expand_to(recorded, arguments),
            None => self.digests.contains(&digest(arguments)),
        }
    }

    /// Returns the arguments, unless a shell may change them.
    fn literal_arguments(&self) -> Option<&[String]> {
        self.arguments().filter(|words| !words.iter().any(|word| may_expand(word)))
    }

    /// Returns the changes that release 0.9.0 has recorded here. It kept only the latest successor, so each change that
    /// allowed less also counts as a removal.
    pub(super) fn unapplied_changes(&self) -> Vec<CommandChange> {
        let is_unapplied = self.restricted_ms > 0 && !self.has_restricted_backlog;
        let Some(old) = self.arguments().filter(|_| is_unapplied) else { return Vec::new() };

        let time_ms = self.restricted_ms;
        let change = |new_arguments| CommandChange { old_arguments: old.to_vec(), new_arguments, time_ms };
        vec![change(None), change(self.successor.clone())]
    }

    fn set_successor(&mut self, successor: Option<Vec<String>>, now_ms: u64) {
        if allows_less(self.successor.as_deref(), successor.as_deref()) {
            self.restricted_ms = now_ms;
        }

        if successor == self.arguments {
            self.replaced_ms = 0;
        } else if self.replaced_ms == 0 {
            self.replaced_ms = now_ms;
        }
        self.successor = successor;
    }
}

fn digest(arguments: &[String]) -> String {
    format!("{:.12}", short_hash(arguments.join("\0").as_bytes()))
}

fn may_expand(word: &str) -> bool {
    word.contains('$') || word.starts_with('~')
}

/// Returns whether a shell may turn the `words` of a command that the user has edited into the `given` arguments.
fn may_expand_to(words: &[String], given: &[String]) -> bool {
    let Some((word, later_words)) = words.split_first() else { return given.is_empty() };

    let may_be_list = word.starts_with('$') && !word.contains('/');
    if may_be_list {
        return (0..=given.len()).any(|count| may_expand_to(later_words, &given[count..]));
    }

    let Some((argument, later_arguments)) = given.split_first() else { return false };
    (word == argument || may_expand(word)) && may_expand_to(later_words, later_arguments)
}

/// Returns whether the command `new` may forbid something that `old` allows.
fn allows_less(old: Option<&[String]>, new: Option<&[String]>) -> bool {
    let parse = |arguments: Option<&[String]>| Some(HookCommand::parse_installed(arguments?)?.0);
    let allows_all = || {
        let old = parse(old)?;
        Some(old.restricted_by(&parse(new)?)?.privacy_flags() == old.privacy_flags())
    };
    old != new && allows_all() != Some(true)
}

/// Returns the places of an agent's record.
pub(in crate::coding_agents) fn record_paths(agent: CodingAgent) -> Vec<PathBuf> {
    record_directories().iter().map(|directory| directory.join(format!("{}.json", agent.name()))).collect()
}

/// Reads a record. An unreadable one counts as the removal of every command, at the time when it was written.
fn read_record(path: &Path) -> Vec<RecordedCommand> {
    let metadata = match (fs::metadata(path), path.parent()) {
        (Err(error), Some(directory)) if error.kind() == ErrorKind::PermissionDenied => fs::metadata(directory),
        (result, _) => result,
    };
    let Ok(modified) = metadata.and_then(|file| file.modified()) else { return Vec::new() };
    let modified_ms = modified.duration_since(UNIX_EPOCH).map_or(0, whole_ms).min(now_ms());

    let text = read_text(path).ok().flatten().unwrap_or_default();
    simd_json::from_slice(&mut text.into_bytes())
        .unwrap_or_else(|_| vec![RecordedCommand::for_lost_entries(modified_ms.max(1))])
}

/// Returns the commands that an agent's settings files have or had.
pub(super) fn recorded_commands(agent: CodingAgent) -> Vec<RecordedCommand> {
    record_paths(agent).iter().flat_map(|path| read_record(path)).collect()
}

/// Records how a settings file has changed since it was read, and returns the note for the user if a command was
/// replaced. The file must be written first, or an agent could load the old commands after the recorded time.
///
/// `requested` holds the arguments that the user has asked to install. They succeed the old ones if the file has none
/// of our commands, because the user's own commands run every hook.
pub(in crate::coding_agents) fn record_change(
    before: &HookSettingsFile,
    requested: Option<&[String]>,
) -> Option<String> {
    let name = before.agent.name();
    let mut failure = "there is no home directory".to_owned();

    for path in record_paths(before.agent) {
        match update_record(&path, before, requested) {
            Ok(false) => return None,
            Ok(true) if before.agent == CodingAgent::ClaudeCode => {
                return Some(format!("Open {name} sessions follow this change within seconds, even to reveal more."));
            }
            Ok(true) => {
                return Some(format!(
                    "Open {name} sessions now reveal only what both their old and the new settings allow. Restart \
                     them for the rest of this change."
                ));
            }
            Err(error) => failure = format!("cannot update {}: {error}", path.display()),
        }
    }

    print_notice(&format!("warning: {failure}. Open {name} sessions may keep their old hooks until you restart them"));
    None
}

/// Updates the entries of one settings file. Returns whether any command has a new successor.
fn update_record(path: &Path, before: &HookSettingsFile, requested: Option<&[String]>) -> HookResult<bool> {
    let old = arguments_by_hook(before)?;
    let new = arguments_by_hook(&HookSettingsFile::read(before.agent, Some(before.path.clone()))?)?;
    if old.is_empty() && new.is_empty() && !path.exists() {
        return Ok(false);
    }

    let directory = path.parent().unwrap_or(path);
    create_directory(directory)?;
    let lock = File::open(directory)?;
    let _unsupported_on_nfs = lock.lock();
    let mut entries = read_record(path);
    let mut changes: Vec<_> = entries.iter().flat_map(RecordedCommand::unapplied_changes).collect();

    // Installed commands are recorded too, because a session may still have one after the user has edited the file.
    let settings_file = before.resolved_path()?;
    for (hook, arguments) in old.iter().chain(&new) {
        let arguments = Some(arguments.clone());
        match entries.iter_mut().find(|entry| entry.settings_file == settings_file && entry.arguments == arguments) {
            // The user may have put a replaced command back.
            Some(entry) => (entry.successor, entry.replaced_ms) = (arguments, 0),
            None => entries.push(RecordedCommand {
                settings_file: settings_file.clone(),
                hook: hook.clone(),
                successor: arguments.clone(),
                arguments,
                ..RecordedCommand::default()
            }),
        }
    }

    let now = now_ms();
    let mut is_changed = false;
    let mut replacements = Vec::new();
    for entry in entries.iter_mut().filter(|entry| entry.settings_file == settings_file) {
        let same_hook = || new.iter().filter(|(hook, _)| *hook == entry.hook).map(|(_, arguments)| arguments);
        let kept = same_hook().find(|arguments| Some(*arguments) == entry.arguments.as_ref());
        let successor = kept.or_else(|| same_hook().next()).or(new.first().map(|(_, arguments)| arguments));
        let successor = successor.map(Vec::as_slice).or(requested).map(<[String]>::to_vec);

        is_changed |= successor != entry.successor;
        replacements.extend(entry.successor.clone().map(|old| (old, successor.clone())));
        entry.set_successor(successor, now);
    }

    entries.iter_mut().for_each(|entry| entry.has_restricted_backlog = true);
    let text = simd_json::to_string(&limit_entries(entries))?;
    replace_atomically(path, text, FileKind::Settings { mode: None })?;

    // A hook that has found the old record after creating its events has created them before this time.
    let time_ms = now_ms();
    let change = |(old_arguments, new_arguments)| CommandChange { old_arguments, new_arguments, time_ms };
    changes.extend(replacements.into_iter().map(change));
    restrict_backlogs(before.agent, directory, &changes)?;
    Ok(is_changed)
}

/// Drops the oldest entries above [`COMMANDS_MAX`]. A replaced command leaves its digest, which disconnects only its
/// own sessions. If a digest cannot stand for it, all sessions from before its replacement are disconnected.
fn limit_entries(entries: Vec<RecordedCommand>) -> Vec<RecordedCommand> {
    let (mut replaced, installed): (Vec<_>, Vec<_>) = entries.into_iter().partition(RecordedCommand::is_replaced);
    let (installed, mut deleted): (Vec<_>, Vec<_>) =
        installed.into_iter().partition(|entry| entry.settings_file.exists());
    deleted.drain(..deleted.len().saturating_sub(COMMANDS_MAX));

    let digested = replaced.iter().position(|entry| !entry.digests.is_empty());
    let mut digested = digested.map(|index| replaced.remove(index)).unwrap_or_default();
    let mut lost_ms = 0;

    replaced.sort_by_key(|entry| (entry.literal_arguments().is_none(), entry.replaced_ms));
    for entry in replaced.drain(..replaced.len().saturating_sub(COMMANDS_MAX)) {
        if let Some(arguments) = entry.literal_arguments() {
            digested.digests.push(digest(arguments));
            digested.replaced_ms = digested.replaced_ms.max(entry.replaced_ms);
            digested.restricted_ms = digested.replaced_ms;
        } else {
            lost_ms = lost_ms.max(entry.replaced_ms);
        }
    }

    if digested.digests.len() > DIGESTS_MAX {
        lost_ms = lost_ms.max(digested.replaced_ms);
    } else if !digested.digests.is_empty() {
        replaced.push(digested);
    }
    replaced.extend((lost_ms > 0).then(|| RecordedCommand::for_lost_entries(lost_ms)));
    replaced.into_iter().chain(deleted).chain(installed).collect()
}

fn arguments_by_hook(file: &HookSettingsFile) -> HookResult<Vec<(String, Vec<String>)>> {
    let commands = file.all_our_commands()?.into_iter();
    Ok(commands.map(|(hook, line)| (hook, command_arguments(&line))).collect())
}
