//! Finds the machine and the Git branch that a hook runs on. Git's files are read directly, because starting `git`
//! would take a large part of a hook's time.
//!
//! The machine appears in `source`, as in `aep://laptop/agent/codex`, or `aep://localhost/aep-relay` at `none`. The
//! branch, or else the commit, appears in permission requests and in the `label` of `session.started`, as in
//! `api (fix-login)`.

use std::fs::File;
use std::path::Path;

use crate::base::text_encoding;
use crate::cli::HookCommand;
use crate::client::event_builder::GENERIC_SOURCE;
use crate::client::http_client::percent_encode;

/// A larger `.git` or `HEAD` file is ignored.
const GIT_FILE_BYTES_MAX: u64 = 4096;
/// Digits of a commit's id that are shown when no branch is checked out.
const COMMIT_DIGITS: usize = 7;

/// Returns the `source` of the hook's events. It names the machine, except at the capture level `none`.
pub(super) fn event_source(command: &HookCommand) -> String {
    let host_name = || rustix::system::uname().nodename().to_string_lossy().into_owned();
    let machine = command.machine.clone().unwrap_or_else(host_name);
    if machine.is_empty() || command.capture.as_deref() == Some("none") {
        return GENERIC_SOURCE.to_owned();
    }
    format!("aep://{}/agent/{}", percent_encode(&machine), command.agent.name())
}

/// Returns the branch of the checkout that contains `directory`, or its commit if no branch is checked out.
pub(super) fn git_branch(directory: &str) -> Option<String> {
    let directory = Some(Path::new(directory)).filter(|directory| directory.is_absolute())?;
    let checkout = directory.ancestors().find(|ancestor| ancestor.join(".git").exists())?;
    let mut repository = checkout.join(".git");
    // In a linked worktree or a submodule, `.git` is a file that names the real directory.
    if let Some(link) = read_one_line_file(&repository) {
        repository = checkout.join(link.strip_prefix("gitdir: ")?);
    }
    let head = read_one_line_file(&repository.join("HEAD"))?;
    match head.strip_prefix("ref: refs/heads/") {
        // A repository in the reftable format keeps its branch elsewhere, and has this placeholder.
        Some(".invalid") => None,
        Some(branch) => Some(branch.to_owned()).filter(|branch| !branch.contains(' ')),
        None if matches!(head.len(), 40 | 64) && head.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            Some(format!("detached at {}", &head[..COMMIT_DIGITS]))
        }
        None => None,
    }
}

/// Reads a regular file that holds one line.
fn read_one_line_file(path: &Path) -> Option<String> {
    let file = path.is_file().then(|| File::open(path).ok())??;
    let content = text_encoding::read_and_decode(file, GIT_FILE_BYTES_MAX).ok()?;
    Some(content.trim_end().to_owned()).filter(|line| !line.contains(char::is_control))
}
