//! The changes that `setup` will make to files, with a line for the user about each.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::{SetupResult, print_lines};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::user_files::read_text;
use crate::coding_agents::hook::installation_record::{record_change, record_paths};
use crate::coding_agents::hook::settings_file::HookSettingsFile;

#[derive(Default)]
pub(super) struct SetupPlan {
    changes: Vec<FileChange>,
    lines: Vec<String>,
}

enum FileChange {
    Write {
        path: PathBuf,
        /// The text that the change was computed from.
        before: Option<String>,
        text: String,
        mode: Option<u32>,
    },
    Delete(PathBuf),
    /// Makes the change to this settings file reach the open sessions.
    RecordHooks(HookSettingsFile),
}

impl SetupPlan {
    pub(super) fn description_lines(&self) -> &[String] {
        &self.lines
    }

    /// Lists a step that the caller takes itself.
    pub(super) fn add_description(&mut self, line: String) {
        self.lines.push(line);
    }

    /// Replaces the text of an agent's settings file, which keeps its permissions. Fails if its directory is read-only.
    pub(super) fn plan_settings_edit(&mut self, file: HookSettingsFile, text: String, what: &str) -> SetupResult<()> {
        let path = &file.path;
        let resolved = fs::canonicalize(path).unwrap_or_else(|_| path.clone());
        if let Some(directory) = resolved.ancestors().find(|ancestor| ancestor.is_dir()) {
            access(directory, Access::WRITE_OK).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        }

        self.push_write_change(path, file.text.clone(), text, None, what);
        if let Some(record) = record_paths(file.agent).first() {
            self.lines.push(format!("update {}: what open sessions may still publish", record.display()));
        }
        self.changes.push(FileChange::RecordHooks(file));
        Ok(())
    }

    /// Writes a private file, unless it has this text already.
    pub(super) fn plan_private_file_write(&mut self, path: &Path, text: &str, what: &str) -> Result<(), String> {
        self.plan_file_write_with_mode(path, text, 0o600, what)
    }

    pub(super) fn plan_file_write_with_mode(
        &mut self,
        path: &Path,
        text: &str,
        mode: u32,
        what: &str,
    ) -> Result<(), String> {
        let before = read_existing_text(path)?;
        if before.as_deref() != Some(text) {
            self.push_write_change(path, before, text.to_owned(), Some(mode), what);
        }
        Ok(())
    }

    /// Writes a private file only if it is missing.
    pub(super) fn plan_file_if_missing(&mut self, path: &Path, text: &str, what: &str) -> Result<(), String> {
        if path.exists() { Ok(()) } else { self.plan_private_file_write(path, text, what) }
    }

    pub(super) fn plan_file_deletion(&mut self, path: &Path, what: &str) {
        if path.symlink_metadata().is_ok() {
            self.lines.push(format!("delete {}: {what}", path.display()));
            self.changes.push(FileChange::Delete(path.to_owned()));
        }
    }

    fn push_write_change(&mut self, path: &Path, before: Option<String>, text: String, mode: Option<u32>, what: &str) {
        let verb = if before.is_some() { "change" } else { "create" };
        self.lines.push(format!("{verb} {}: {what}", path.display()));
        self.changes.push(FileChange::Write { path: path.to_owned(), before, text, mode });
    }

    pub(super) fn apply(&self) -> Result<(), String> {
        self.changes.iter().try_for_each(|change| match change {
            // An agent can rewrite its settings while the user reads the plan.
            FileChange::Write { path, before, .. } if read_existing_text(path)? != *before => {
                Err(format!("{} has changed in the meantime; run the command again", path.display()))
            }
            FileChange::Write { path, text, mode, .. } => {
                replace_atomically(path, text, FileKind::Settings { mode: *mode })
                    .map_err(|error| format!("cannot write {}: {error}", path.display()))
            }
            FileChange::RecordHooks(before) => {
                record_change(before, None).map_or(Ok(()), |note| print_lines(&note)).map_err(|error| error.to_string())
            }
            // Disabling a service may have deleted its file.
            FileChange::Delete(path) if path.symlink_metadata().is_err() => Ok(()),
            FileChange::Delete(path) => {
                fs::remove_file(path).map_err(|error| format!("cannot delete {}: {error}", path.display()))
            }
        })
    }
}

fn read_existing_text(path: &Path) -> Result<Option<String>, String> {
    read_text(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}
