//! Identifies the settings under which text from Codex's transcript may be published.
//!
//! A transcript also holds what was said without hooks or with other flags, and a monitor keeps the flags with which
//! it was started. Comparing these digests with the latest hook's keeps both from publishing more than a hook would.

use std::fs;

use super::agent_differences;
use super::content_filter::{ContentPolicy, short_hash};
use crate::ops::config::HookCommand;

/// Returns a digest of the flags that decide what text reveals.
pub(super) fn content_flags_digest(command: &HookCommand) -> String {
    short_hash(format!("{:?}", (&command.capture, command.keeps_pii, &command.secret_variables)).as_bytes())
}

/// Returns a digest of everything in which a monitor can differ from the next hook. Codex's settings count by their
/// modification times, because a hook that is removed or disabled there cannot report that.
pub(super) fn settings_digest(command: &HookCommand, policy: &ContentPolicy) -> String {
    let hooks = agent_differences::settings_path(command.agent).unwrap_or_default();
    let modified = [hooks.with_file_name("config.toml"), hooks].map(|path| fs::metadata(path).ok()?.modified().ok());

    let flags = (content_flags_digest(command), command.allows_cancel);
    short_hash(format!("{:?}", (env!("CARGO_PKG_VERSION"), flags, policy.known_secrets(), modified)).as_bytes())
}
